//! Runs Drover in a lab: three controllers in the lab's network namespace and an agent on each
//! host.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use serde::Deserialize;
use serde_json::Value;

use crate::process::{Process, run, start_detached, wait_for};
use crate::secrets::Secrets;
use crate::ssh::quote;
use crate::vpsctl::Vpsctl;
use crate::{Error, Lab, Result, paths};

/// Members of the Raft group.
pub const CONTROLLERS: [u64; 3] = [1, 2, 3];
const PORT: u16 = 7400;
const WEB_PORT: u16 = 7443;
/// The cluster ID. Agents of other clusters are rejected.
pub const CLUSTER_ID: &str = "lab";
const START_TIMEOUT: Duration = Duration::from_secs(120);
/// Number of console lines printed after a failure.
const LAST_LINES: usize = 12;

/// A cluster that runs in a lab.
#[derive(Debug)]
pub struct Cluster {
    lab: Lab,
    controllers: [Option<Process>; 3],
    /// The cluster uses plaintext connections.
    is_plain: bool,
    /// Hosts encrypt live migrations.
    encrypts: bool,
}

/// `host:port` of a controller's API.
pub fn controller_address(id: u64) -> String {
    format!("10.77.0.{}:{PORT}", 10 + id)
}

/// `host:port` of a controller's REST API and web UI (HTTPS).
pub fn web_address(id: u64) -> String {
    format!("10.77.0.{}:{WEB_PORT}", 10 + id)
}

/// All controllers, as `vpsctl --server` takes them.
pub fn servers() -> String {
    CONTROLLERS.map(controller_address).join(",")
}

impl Cluster {
    /// Starts controllers and agents, and waits until every node is ready. `overcommit` is the
    /// number of vCPUs per core, and `encrypts` enables migration encryption.
    pub fn start(
        lab: &Lab,
        overcommit: u32,
        encrypts: bool,
        mut progress: impl FnMut(&str),
    ) -> Result<Self> {
        let mut cluster =
            Self { lab: lab.clone(), controllers: [None; 3], is_plain: false, encrypts };
        cluster.secrets().ensure()?;
        for id in CONTROLLERS {
            cluster.start_controller(id)?;
        }
        let leader = cluster.wait_leader(START_TIMEOUT)?;
        progress(&format!("controllers 1, 2 and 3 are running; {leader} is the leader"));
        let hosts = lab.hosts()?;
        lab.on_each_host(|_, host| cluster.join(host, overcommit))?;
        cluster.wait_nodes_ready(hosts.len(), START_TIMEOUT)?;
        progress(&format!("nodes {} are ready", hosts.join(", ")));
        Ok(cluster)
    }

    /// Starts the programs in the folder `release`, requiring TLS and tokens unless `is_plain`.
    pub fn start_released(lab: &Lab, release: &Path, is_plain: bool) -> Result<Self> {
        let mut cluster =
            Self { lab: lab.clone(), controllers: [None; 3], is_plain, encrypts: true };
        cluster.secrets().ensure()?;
        for id in CONTROLLERS {
            cluster.replace_controller(id, release.join("drover-controller"), !is_plain)?;
        }
        cluster.wait_leader(START_TIMEOUT)?;
        let hosts = lab.hosts()?;
        for host in &hosts {
            let ssh = lab.ssh(host)?;
            ssh.run("mkdir -p /opt/released")?;
            for program in ["drover-agent", "drover-vmm"] {
                let stripped = lab_file(lab, program);
                run(Command::new("strip").arg("-o").arg(&stripped).arg(release.join(program)))?;
                ssh.push(&stripped, &format!("/opt/released/{program}"))?;
            }
            let unit = release.join("drover-agent.service");
            let unit = fs::read_to_string(&unit).map_err(Error::io("cannot read", &unit))?;
            let unit = unit.replace("/usr/local/bin/", "/opt/released/");
            let mut settings = "DROVER_VMM=/opt/released/drover-vmm\n".to_owned();
            let mut token = None;
            if !is_plain {
                settings.push_str("DROVER_JOIN_TOKEN_FILE=/etc/drover/join-token\n");
                token = Some(cluster.vpsctl().run(&["node", "token", host])?);
            }
            cluster.install_agent(host, 4, &settings, token.as_deref(), unit.as_bytes())?;
        }
        cluster.wait_nodes_ready(hosts.len(), START_TIMEOUT)?;
        Ok(cluster)
    }

    /// Starts the current build on the controllers' data and the agents' state that are in place.
    pub fn start_on_data(lab: &Lab, is_plain: bool) -> Result<Self> {
        let mut cluster =
            Self { lab: lab.clone(), controllers: [None; 3], is_plain, encrypts: true };
        for id in CONTROLLERS {
            cluster.replace_controller(id, paths::program("drover-controller"), !is_plain)?;
        }
        cluster.wait_leader(START_TIMEOUT)?;
        lab.on_each_host(|_, host| cluster.upgrade_agent(host))?;
        cluster.wait_nodes_ready(lab.hosts()?.len(), START_TIMEOUT)?;
        Ok(cluster)
    }

    /// Replaces a host's agent with the current build, keeping its TLS mode.
    pub fn upgrade_agent(&self, host: &str) -> Result<()> {
        self.install_agent(host, 4, "", None, &unit()?)
    }

    /// Runs a controller from `program`, on the data that it had. With the CA, a controller of a
    /// plaintext cluster accepts both TLS and plaintext connections.
    pub fn replace_controller(&mut self, id: u64, program: PathBuf, has_ca: bool) -> Result<()> {
        if let Some(process) = self.slot(id)?.take() {
            process.stop(START_TIMEOUT)?;
        }
        let data_dir = self.data_dir(id);
        fs::create_dir_all(&data_dir).map_err(Error::io("cannot create", &data_dir))?;
        let mut command = self.plain_command(program, id, &data_dir)?;
        if has_ca {
            let secrets = self.secrets();
            command.arg("--tls-dir").arg(secrets.tls_dir());
            command.arg("--admin-token-file").arg(secrets.admin_token());
        }
        if !self.is_plain {
            command.arg("--require-tls");
        }
        *self.slot(id)? = Some(start_detached(command, &self.controller_log(id))?);
        Ok(())
    }

    /// Makes [`vpsctl`](Self::vpsctl) use TLS.
    pub fn use_tls(&mut self) {
        self.is_plain = false;
    }

    /// The lab it runs in.
    pub fn lab(&self) -> &Lab {
        &self.lab
    }

    /// A `vpsctl` client configured with all controllers.
    pub fn vpsctl(&self) -> Vpsctl {
        let secrets = (!self.is_plain).then(|| self.secrets());
        Vpsctl::new(self.lab.netns(), servers(), secrets)
    }

    fn secrets(&self) -> Secrets {
        Secrets::of(self.lab.name())
    }

    /// A controller's data directory.
    pub fn data_dir(&self, id: u64) -> PathBuf {
        paths::disk_dir(self.lab.name()).join(format!("controller{id}"))
    }

    /// The path of a controller's log.
    pub fn controller_log(&self, id: u64) -> PathBuf {
        paths::run_dir(self.lab.name()).join(format!("controller{id}.log"))
    }

    /// The command line of a controller, with this data folder.
    pub fn controller_command(&self, id: u64, data_dir: &Path) -> Result<Command> {
        let program = paths::program("drover-controller");
        let mut command = self.plain_command(program, id, data_dir)?;
        let secrets = self.secrets();
        command.args(["--web-listen", &web_address(id), "--web-name", "localhost"]);
        // Released controllers would refuse the flag.
        command.env("DROVER_HETZNER_API", "true");
        command.arg("--require-tls").arg("--tls-dir").arg(secrets.tls_dir());
        command.arg("--admin-token-file").arg(secrets.admin_token());
        Ok(command)
    }

    /// Builds a controller command with only the flags that every release supports.
    fn plain_command(&self, program: PathBuf, id: u64, data_dir: &Path) -> Result<Command> {
        let address = controller_address(id);
        let mut command = self.lab.netns().command(program)?;
        command.arg("--id").arg(id.to_string()).arg("--data-dir").arg(data_dir);
        command.args(["--listen", &address, "--advertise", &address, "--cluster-id", CLUSTER_ID]);
        for member in CONTROLLERS {
            command.args(["--member", &format!("{member}={}", controller_address(member))]);
        }
        Ok(command)
    }

    /// Starts a controller on its existing data.
    pub fn start_controller(&mut self, id: u64) -> Result<()> {
        let data_dir = self.data_dir(id);
        fs::create_dir_all(&data_dir).map_err(Error::io("cannot create", &data_dir))?;
        let command = self.controller_command(id, &data_dir)?;
        let process = start_detached(command, &self.controller_log(id))?;
        *self.slot(id)? = Some(process);
        Ok(())
    }

    /// Kills a controller with SIGKILL.
    pub fn kill_controller(&mut self, id: u64) -> Result<()> {
        match self.slot(id)?.take() {
            Some(process) => process.kill(),
            None => Err(Error::other(format!("controller {id} does not run"))),
        }
    }

    /// Sends a signal to a controller.
    pub fn signal_controller(&mut self, id: u64, signal: rustix::process::Signal) -> Result<()> {
        let is_sent = self.slot(id)?.as_ref().is_some_and(|process| process.signal(signal));
        is_sent.then_some(()).ok_or_else(|| Error::other(format!("controller {id} does not run")))
    }

    /// Kills a controller and deletes its data.
    pub fn lose_controller(&mut self, id: u64) -> Result<()> {
        self.kill_controller(id)?;
        let data_dir = self.data_dir(id);
        fs::remove_dir_all(&data_dir).map_err(Error::io("cannot remove", &data_dir))
    }

    fn slot(&mut self, id: u64) -> Result<&mut Option<Process>> {
        usize::try_from(id)
            .ok()
            .and_then(|id| self.controllers.get_mut(id.checked_sub(1)?))
            .ok_or_else(|| Error::other(format!("controller {id}: there are 1, 2 and 3")))
    }

    /// Waits for an elected leader and returns its ID.
    pub fn wait_leader(&self, timeout: Duration) -> Result<u64> {
        wait_for("a leading controller", timeout, || {
            let status = self.vpsctl().json(&["cluster", "status"]);
            Ok(status.ok().and_then(|s| s["leader_id"].as_u64()).filter(|id| *id != 0))
        })
        .map_err(|e| self.with_logs(e))
    }

    /// The average number of vCPUs that wait for a core of this host, in thousandths.
    pub fn cpu_wait_millicores(&self, host: &str) -> Result<u64> {
        let node = self.vpsctl().json(&["node", "show", host])?;
        Ok(node["usage"]["contention"]["cpu_wait_millicores"].as_u64().unwrap_or(0))
    }

    /// Waits until `count` nodes are ready, and have reported their state to the leader.
    pub fn wait_nodes_ready(&self, count: usize, timeout: Duration) -> Result<()> {
        wait_for(&format!("readiness of {count} nodes"), timeout, || {
            let Ok(nodes) = self.vpsctl().json(&["node", "list"]) else { return Ok(None) };
            let ready =
                list(&nodes).filter(|n| n["state"] == "ready" && n["usage"].is_object()).count();
            Ok((ready >= count).then_some(()))
        })
        .map_err(|e| self.with_logs(e))
    }

    /// Appends the last lines of the controllers' logs to an error.
    fn with_logs(&self, error: Error) -> Error {
        let tail = |id: u64| {
            let text = fs::read_to_string(self.controller_log(id)).unwrap_or_default();
            let lines: Vec<&str> = text.lines().rev().take(5).collect();
            let tail: Vec<&str> = lines.into_iter().rev().collect();
            format!("controller {id}:\n{}", tail.join("\n"))
        };
        Error::other(format!("{error}\n{}", CONTROLLERS.map(tail).join("\n")))
    }

    /// Installs or reconfigures a host's agent with a new join token.
    pub fn join(&self, host: &str, overcommit: u32) -> Result<()> {
        let token = self.vpsctl().run(&["node", "token", host])?;
        let settings = "DROVER_JOIN_TOKEN_FILE=/etc/drover/join-token\n";
        self.install_agent(host, overcommit, settings, Some(&token), &unit()?)
    }

    /// Installs the agent as an operator would: a settings file and an enabled systemd unit.
    fn install_agent(
        &self,
        host: &str,
        overcommit: u32,
        settings: &str,
        token: Option<&str>,
        unit: &[u8],
    ) -> Result<()> {
        let ssh = self.lab.ssh(host)?;
        // A join token includes the controllers' addresses.
        let controllers = match token {
            Some(_) => String::new(),
            None => format!("DROVER_CONTROLLERS={}\n", servers()),
        };
        let encryption = if self.encrypts { "on" } else { "off" };
        // An emulated CPU compresses more slowly than the link sends.
        let settings = format!(
            "DROVER_NODE={host}\nDROVER_CLUSTER_ID={CLUSTER_ID}\n{settings}{controllers}\
             DROVER_MIGRATION_ADDRESS={}\nDROVER_VCPU_OVERCOMMIT={overcommit}\n\
             DROVER_MIGRATION_ENCRYPTION={encryption}\nDROVER_MIGRATION_COMPRESSION=off\n\
             DROVER_POOLS={}=lvm:drover/thin\n",
            ssh.address,
            crate::vps::POOL
        );
        // On a normal host, udev would already have loaded the AES-NI module.
        let script = format!(
            "set -e; umask 077; mkdir -p /etc/drover; printf %s {} > /etc/drover/agent.env; \
             printf %s {} > /etc/drover/join-token; \
             printf %s {} > /etc/udev/rules.d/59-drover.rules; udevadm control --reload; \
             modprobe --quiet aesni_intel || true; \
             cat > /etc/systemd/system/drover-agent.service; systemctl daemon-reload; \
             systemctl enable --quiet drover-agent; systemctl restart drover-agent",
            quote(&settings),
            quote(token.unwrap_or_default()),
            quote(include_str!("../../node-agent/59-drover.rules"))
        );
        let output = ssh.run_with_input(&script, unit)?;
        if output.status.success() {
            return Ok(());
        }
        Err(Error::other(format!(
            "{host}: the agent did not start: {}",
            String::from_utf8_lossy(&output.stderr).trim_end()
        )))
    }

    /// Switches migration encryption and compression on a host, and waits until the API reports it.
    pub fn encrypt_migrations(&self, host: &str, on: bool) -> Result<()> {
        let word = if on { "on" } else { "off" };
        let change = format!(
            "sed -i -E 's/^(DROVER_MIGRATION_(ENCRYPTION|COMPRESSION))=.*/\\1={word}/' \
             /etc/drover/agent.env && systemctl restart drover-agent"
        );
        self.lab.ssh(host)?.run(&change)?;
        wait_for(&format!("{host} with encryption {word}"), START_TIMEOUT, || {
            let node = self.vpsctl().json(&["node", "show", host])?;
            let key = if on { "encrypts_migrations" } else { "allows_unencrypted_migrations" };
            Ok((node[key] == true).then_some(()))
        })
    }

    /// Adds lines to a host's `agent.env`, and waits until the restarted agent has reported.
    pub fn configure_agent(&self, host: &str, settings: &str) -> Result<()> {
        let (ssh, settings) = (self.lab.ssh(host)?, quote(settings));
        ssh.run(&format!(
            "printf %s {settings} >> /etc/drover/agent.env && systemctl restart drover-agent"
        ))?;
        self.wait_report(host)
    }

    /// Waits until the leader has a newer report of a node than it has now. Each report has a new
    /// measurement of the host's load.
    pub fn wait_report(&self, host: &str) -> Result<()> {
        let mut first = None;
        wait_for(&format!("a report from the agent of {host}"), START_TIMEOUT, || {
            let Ok(node) = self.vpsctl().json(&["node", "show", host]) else { return Ok(None) };
            let usage = &node["usage"];
            let is_new = first.get_or_insert_with(|| usage.clone()) != usage;
            Ok((is_new && usage.is_object()).then_some(()))
        })
        .map_err(|e| self.with_logs(e))
    }

    /// Kills a host's agent with SIGKILL, leaving its VMMs running. systemd restarts it after a
    /// second.
    pub fn kill_agent(&self, host: &str) -> Result<()> {
        self.lab
            .ssh(host)?
            .run("systemctl kill --kill-whom=main --signal=KILL drover-agent")
            .map(|_| ())
    }

    /// Waits until a host's agent is running with a PID other than `before`.
    pub fn wait_agent(&self, host: &str, before: Option<u32>) -> Result<u32> {
        wait_for(&format!("the agent of {host}"), START_TIMEOUT, || {
            let pid = self.agent_pid(host)?;
            Ok(pid.filter(|pid| Some(*pid) != before))
        })
    }

    /// The PID of a host's agent.
    pub fn agent_pid(&self, host: &str) -> Result<Option<u32>> {
        let pid = self.lab.ssh(host)?.run("systemctl show -P MainPID drover-agent")?;
        Ok(pid.trim().parse().ok().filter(|pid| *pid != 0))
    }

    /// The PIDs of the VMMs on a host.
    pub fn vmm_pids(&self, host: &str) -> Result<Vec<u32>> {
        let list = self.lab.ssh(host)?.run("pgrep -x drover-vmm || true")?;
        let mut pids: Vec<u32> = list.split_whitespace().filter_map(|p| p.parse().ok()).collect();
        pids.sort_unstable();
        Ok(pids)
    }

    /// A domain, as the API shows it.
    pub fn domain(&self, name: &str) -> Result<DomainView> {
        let value = self.vpsctl().json(&["domain", "show", name])?;
        serde_json::from_value(value).map_err(|e| Error::other(format!("domain {name}: {e}")))
    }

    /// All domains.
    pub fn domains(&self) -> Result<Vec<DomainView>> {
        let value = self.vpsctl().json(&["domain", "list"])?;
        serde_json::from_value(value).map_err(|e| Error::other(format!("domain list: {e}")))
    }

    /// Waits until an operation has ended and returns it.
    pub fn wait_operation(&self, name: &str, timeout: Duration) -> Result<Value> {
        wait_for(&format!("the end of {name}"), timeout, || {
            // One call that blocks costs less than many polls. Its status also reports a failure.
            self.vpsctl().call(&["operation", "wait", name, "--timeout", "20s"])?;
            // A leader may be missing for a moment.
            let Ok(operation) = self.vpsctl().json(&["operation", "show", name]) else {
                return Ok(None);
            };
            let done =
                matches!(operation["state"].as_str(), Some("succeeded" | "failed" | "cancelled"));
            Ok(done.then_some(operation))
        })
    }

    /// Waits until an operation has ended, and fails unless it has succeeded.
    pub fn wait_success(&self, name: &str, timeout: Duration) -> Result<Value> {
        let operation = self.wait_operation(name, timeout)?;
        match operation["state"] == "succeeded" {
            true => Ok(operation),
            false => Err(Error::other(format!("{name} should succeed: {operation:#}"))),
        }
    }

    /// Saves the lab's logs, the cluster's state and the serial consoles, and prints the end of
    /// each console.
    pub fn save_logs(&self, folder: &Path) -> Result<()> {
        self.lab.save_logs(folder)?;
        let save = |file: &str, arguments: &[&str]| -> Result<String> {
            let (answer, path) = (self.vpsctl().call(arguments)?, folder.join(file));
            let text = answer.out + &answer.err;
            fs::write(&path, &text).map_err(Error::io("cannot write", &path))?;
            Ok(text)
        };
        save("events.txt", &["events", "--limit", "500"])?;
        for kind in ["node", "domain", "operation"] {
            save(&format!("{kind}s.json"), &[kind, "list", "-o", "json"])?;
        }
        for host in self.lab.hosts()? {
            if !self.lab.is_running(&host)? {
                println!("    {host} is down");
            }
        }
        for domain in self.domains()? {
            let name = domain.name.trim_start_matches("domains/");
            let history = ["domain", "console", name, "--history-only"];
            let console = save(&format!("{name}.console"), &history)?;
            for line in console.lines().skip(console.lines().count().saturating_sub(LAST_LINES)) {
                println!("    {name}: {}", line.replace(char::is_control, ""));
            }
        }
        Ok(())
    }
}

/// The agent's unit, as it is installed.
fn unit() -> Result<Vec<u8>> {
    let path = paths::source_dir()?.join("node-agent/drover-agent.service");
    fs::read(&path).map_err(Error::io("cannot read", &path))
}

fn lab_file(lab: &Lab, name: &str) -> PathBuf {
    paths::disk_dir(lab.name()).join(format!("released-{name}"))
}

/// The fields of a domain that the lab reads.
#[derive(Debug, Clone, Deserialize)]
pub struct DomainView {
    /// `domains/web1`.
    pub name: String,
    /// "running" and so on.
    pub state: Option<String>,
    /// Why it is in that state.
    pub state_reason: String,
    /// `nodes/host1`, or empty.
    pub node: String,
    /// Incremented on each change of ownership.
    pub epoch: u64,
}

impl DomainView {
    /// The node's bare name.
    pub fn host(&self) -> &str {
        self.node.strip_prefix("nodes/").unwrap_or(&self.node)
    }

    /// Whether the API reports the domain as running.
    pub fn is_running(&self) -> bool {
        self.state.as_deref() == Some("running")
    }
}

/// The items of a JSON array.
pub fn list(value: &Value) -> impl Iterator<Item = &Value> {
    value.as_array().into_iter().flatten()
}
