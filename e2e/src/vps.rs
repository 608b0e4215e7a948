//! A realistic VPS: Debian from a cloud image, reached over SSH.

use std::fs;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use serde_json::Value;

use crate::cluster::{Cluster, list};
use crate::image::GuestImage;
use crate::process::{run, wait_for};
use crate::vpsctl::Vpsctl;
use crate::{Error, Result, paths};

/// The default image for a VPS.
pub const IMAGE: &str = "debian13";
/// The default network for a VPS.
pub const NETWORK: &str = "lan";
/// Every lab host's pool.
pub const POOL: &str = "ssd";
/// Timeout for agents to scan their pools at startup.
const POOL_TIMEOUT: Duration = Duration::from_secs(120);
/// Timeout for a guest's first boot on an emulated core.
pub const BOOT_TIMEOUT: Duration = Duration::from_secs(600);

/// Waits until every host's pool is ready.
pub fn wait_pools(cluster: &Cluster) -> Result<()> {
    let vpsctl = cluster.vpsctl();
    let hosts = cluster.lab().hosts()?.len();
    wait_for("the hosts' pools", POOL_TIMEOUT, || {
        let pools = vpsctl.json(&["pool", "list"])?;
        Ok((list(&pools).filter(|pool| pool["state"] == "ready").count() >= hosts).then_some(()))
    })
}

/// Imports the image onto a node and creates the network, unless they already exist.
pub fn prepare(cluster: &Cluster, node: &str, mut progress: impl FnMut(&str)) -> Result<()> {
    wait_pools(cluster)?;
    let vpsctl = cluster.vpsctl();
    if vpsctl.call(&["network", "show", NETWORK])?.code != 0 {
        let range = ["--first", "10.78.0.100", "--last", "10.78.0.199"];
        let mut arguments = vec!["network", "create", NETWORK, "--subnet", "10.78.0.0/24"];
        arguments.extend(range);
        vpsctl.run(&arguments)?;
    }
    if vpsctl.call(&["image", "show", IMAGE])?.code == 0 {
        return Ok(());
    }
    let file = GuestImage::ensure()?.qcow2();
    let begin = std::time::Instant::now();
    let file = file.to_string_lossy().into_owned();
    let format = ["--format", "qcow2", "--visibility", "public", "--node", node];
    let mut arguments = vec!["image", "import", IMAGE, "--file", &file];
    arguments.extend(format);
    vpsctl.run(&arguments)?;
    progress(&format!("imported image {IMAGE} in {:.0} s", begin.elapsed().as_secs_f64()));
    Ok(())
}

/// A VPS.
#[derive(Debug, Clone)]
pub struct Vps {
    /// The domain's name.
    pub name: String,
    /// Memory, in MiB.
    pub memory_mib: u32,
    /// Size of its disk, in GiB.
    pub disk_gib: u32,
    /// The cloud-init user data.
    pub user_data: Option<PathBuf>,
    /// The network that assigns the addresses.
    pub network: String,
    /// The image of its disk.
    pub image: String,
    /// The pool of its disk.
    pub pool: String,
    /// Extra flags for `vpsctl domain create`.
    pub flags: Vec<String>,
    /// The account that receives the SSH keys: Debian's default user, unless the user data
    /// overrides it.
    pub user: String,
    /// Whether it boots without systemd and cloud-init.
    pub is_quick: bool,
    lab: String,
}

impl Vps {
    /// Small: 512 MiB, 1 GiB of disk.
    pub fn new(cluster: &Cluster, name: &str) -> Self {
        let lab = cluster.lab().name().to_owned();
        Self {
            name: name.to_owned(),
            memory_mib: 512,
            disk_gib: 1,
            user_data: None,
            network: NETWORK.to_owned(),
            image: IMAGE.to_owned(),
            pool: POOL.to_owned(),
            flags: vec![],
            user: "debian".to_owned(),
            is_quick: false,
            lab,
        }
    }

    /// The same with the lab's own init, which boots several times faster and starts the guest
    /// agent. Use it unless systemd or cloud-init is the subject.
    pub fn quick(cluster: &Cluster, name: &str) -> Self {
        Self { is_quick: true, ..Self::new(cluster, name) }
    }

    /// Starts creating the VPS and returns the operation's name.
    pub fn create(&self, vpsctl: &Vpsctl, node: Option<&str>) -> Result<String> {
        match node {
            Some(node) => self.create_with(vpsctl, &["--node", node]),
            None => self.create_with(vpsctl, &[]),
        }
    }

    /// As [`create`](Self::create) on a node of the scheduler's choice, without starting it.
    pub fn create_stopped(&self, vpsctl: &Vpsctl) -> Result<String> {
        self.create_with(vpsctl, &["--stopped"])
    }

    /// The file with its owner's public key, whose comment selects the image's init.
    pub fn public_key(&self) -> Result<String> {
        let path = key(&self.lab)?.with_extension("pub");
        if !self.is_quick {
            return Ok(path.display().to_string());
        }
        let text = fs::read_to_string(&path).map_err(Error::io("cannot read", &path))?;
        let quick = path.with_extension("quick.pub");
        let written = fs::write(&quick, text.replace(" owner", " quick-boot"));
        written.map_err(Error::io("cannot write", &quick))?;
        Ok(quick.display().to_string())
    }

    fn create_with(&self, vpsctl: &Vpsctl, how: &[&str]) -> Result<String> {
        // An earlier VPS may have had the same name.
        self.disconnect();
        let public = self.public_key()?;
        let memory = format!("{}MiB", self.memory_mib);
        let disk = format!("image={},size={}GiB,pool={}", self.image, self.disk_gib, self.pool);
        let mut arguments = vec!["domain", "create", &self.name, "--memory", &memory];
        arguments.extend(["--disk", &disk, "--network", &self.network, "--ssh-key", &public]);
        let user_data = self.user_data.as_ref().map(|path| path.to_string_lossy().into_owned());
        if let Some(file) = &user_data {
            arguments.extend(["--user-data", file]);
        }
        arguments.extend(self.flags.iter().map(String::as_str));
        arguments.extend(how);
        vpsctl.start(&arguments)
    }

    /// The VPS's assigned IPv4 address.
    pub fn address(&self, vpsctl: &Vpsctl) -> Result<Ipv4Addr> {
        self.of_interface(vpsctl, |domain| domain["addresses"].get(0))
    }

    /// The address and port of its SSH server. With NAT, that is the first port of its range.
    pub fn ssh_endpoint(&self, vpsctl: &Vpsctl) -> Result<(String, u64)> {
        let domain = vpsctl.json(&["domain", "show", &self.name])?;
        let shared = domain["nat"]["address"].as_str().zip(domain["nat"]["first_port"].as_u64());
        let (address, port) = shared
            .or_else(|| Some((domain["addresses"][0].as_str()?, 22)))
            .ok_or_else(|| Error::other(format!("{} has no address: {domain:#}", self.name)))?;
        Ok((address.to_owned(), port))
    }

    /// The VPS's MAC address.
    pub fn mac(&self, vpsctl: &Vpsctl) -> Result<String> {
        self.of_interface(vpsctl, |domain| domain["spec"]["interfaces"].get(0)?.get("mac"))
    }

    fn of_interface<T: std::str::FromStr>(
        &self,
        vpsctl: &Vpsctl,
        find: impl FnOnce(&Value) -> Option<&Value>,
    ) -> Result<T> {
        let domain = vpsctl.json(&["domain", "show", &self.name])?;
        find(&domain)
            .and_then(Value::as_str)
            .and_then(|text| text.parse().ok())
            .ok_or_else(|| Error::other(format!("{} has no address: {domain:#}", self.name)))
    }

    /// An `ssh` command that runs a script as the VPS's owner.
    ///
    /// Commands share one connection, because a login takes an emulated guest several seconds. If
    /// that connection has died, `ssh` opens another.
    pub fn command(&self, cluster: &Cluster, script: &str) -> Result<Command> {
        let (address, port) = self.ssh_endpoint(&cluster.vpsctl())?;
        let mut command = cluster.lab().netns().command("ssh")?;
        command.arg("-p").arg(port.to_string());
        command.arg("-F").arg("none").arg("-i").arg(key(&self.lab)?);
        command.arg("-S").arg(self.control_socket());
        // The host key is generated at the first boot, so it cannot be verified.
        for option in [
            "ControlMaster=auto",
            "ControlPersist=120",
            "BatchMode=yes",
            // This includes the wait for the SSH banner, which is slow in a nested, emulated guest.
            "ConnectTimeout=60",
            "ServerAliveInterval=15",
            "ServerAliveCountMax=4",
            "LogLevel=ERROR",
            "StrictHostKeyChecking=no",
            "UserKnownHostsFile=/dev/null",
            "Ciphers=aes128-gcm@openssh.com,chacha20-poly1305@openssh.com",
            "KexAlgorithms=curve25519-sha256",
        ] {
            command.arg("-o").arg(option);
        }
        command.arg(format!("{}@{address}", self.user)).arg("--").arg(script).stdin(Stdio::null());
        Ok(command)
    }

    fn control_socket(&self) -> PathBuf {
        paths::run_dir(&self.lab).join(format!("vps-{}.ssh", self.name))
    }

    /// Closes the shared connection, if there is one, so that the next command logs in again.
    fn disconnect(&self) {
        let mut ssh = Command::new("ssh");
        ssh.args(["-F", "none", "-O", "exit", "-S"]).arg(self.control_socket()).arg(&self.name);
        let _ = run(&mut ssh);
    }

    /// Runs a shell command in the guest and returns its standard output.
    pub fn run(&self, cluster: &Cluster, script: &str) -> Result<String> {
        run(&mut self.command(cluster, script)?)
    }

    /// Copies a file into its owner's home.
    pub fn push(&self, cluster: &Cluster, file: &Path) -> Result<()> {
        let name = file.file_name().unwrap_or_default().to_string_lossy();
        let content = fs::File::open(file).map_err(Error::io("cannot open", file))?;
        run(self.command(cluster, &format!("cat > {name}"))?.stdin(content)).map(drop)
    }

    /// Waits until its owner can log in.
    pub fn wait_ssh(&self, cluster: &Cluster) -> Result<()> {
        self.disconnect();
        wait_for(&format!("SSH on {}", self.name), BOOT_TIMEOUT, || {
            Ok(self.run(cluster, "true").ok())
        })
        .map(|_| ())
    }

    /// Reboots the guest over SSH and waits until it accepts logins again.
    pub fn reboot(&self, cluster: &Cluster) -> Result<()> {
        const BOOT_ID: &str = "cat /proc/sys/kernel/random/boot_id";
        let before = self.run(cluster, BOOT_ID)?;
        // The guest may close the connection before the command has ended.
        let asked = self.run(cluster, "sudo systemctl reboot");
        wait_for(&format!("the next boot of {}", self.name), BOOT_TIMEOUT, || {
            self.disconnect();
            Ok(self.run(cluster, BOOT_ID).ok().filter(|now| *now != before).map(drop))
        })
        .map_err(|silent| asked.err().unwrap_or(silent))
    }
}

/// The SSH key for every VPS in a lab, generated on first use.
fn key(lab: &str) -> Result<PathBuf> {
    let path = paths::run_dir(lab).join("owner_key");
    if !path.exists() {
        let new = path.with_extension("new");
        let _ = fs::remove_file(&new);
        let mut keygen = Command::new("ssh-keygen");
        keygen.args(["-q", "-t", "ed25519", "-N", "", "-C", "owner", "-f"]).arg(&new);
        run(&mut keygen)?;
        let public = |path: &Path| PathBuf::from(format!("{}.pub", path.display()));
        fs::rename(public(&new), public(&path)).map_err(Error::io("cannot move", &new))?;
        fs::rename(&new, &path).map_err(Error::io("cannot move", &new))?;
    }
    Ok(path)
}
