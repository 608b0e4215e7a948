//! The job that makes the Intel host a node, and verifies it.

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use super::{WORK, create_dir, ensure};
use crate::child::ChildProcess;
use crate::cluster::list;
use crate::process::{run, wait_for};
use crate::{Error, Result};

const CONTROLLER: &str = "127.0.0.1:7400";
const POOL: &str = "/var/lib/pool";
const START_TIMEOUT: Duration = Duration::from_secs(60);
/// Each call of `vpsctl` costs the emulator seconds.
const POLL_INTERVAL: Duration = Duration::from_secs(2);

pub(super) fn verify() -> Result<()> {
    create_dir(Path::new(POOL))?;
    run(&mut command("modprobe -a tun vhost_net"))?;
    let log = |name| Path::new(WORK).join("jobs").join(name);
    let mut controller = command(&format!(
        "drover-controller --id 1 --data-dir /tmp/controller --listen {CONTROLLER} --cluster-id intel"
    ));
    controller.env("LD_LIBRARY_PATH", format!("{WORK}/lib"));
    let mut controller = ChildProcess::start(controller, &log("controller.log"))?;
    let agent = command(&format!(
        "drover-agent --node n1 --cluster-id intel --controller {CONTROLLER} --listen 127.0.0.1:7401 \
         --state-dir /tmp/agent --vmm {WORK}/bin/drover-vmm --pool main=dir:{POOL}"
    ));
    let mut agent = ChildProcess::start(agent, &log("agent.log"))?;
    wait_for("the node's pool", START_TIMEOUT, || {
        std::thread::sleep(POLL_INTERVAL);
        controller.still_runs().and_then(|()| agent.still_runs())?;
        let pools = run(&mut vpsctl("pool list -o json")).unwrap_or_default();
        let pools = serde_json::from_str(&pools).unwrap_or_default();
        Ok(list(&pools).any(|pool| pool["state"] == "ready").then_some(()))
    })?;

    let findings = report("doctor --all");
    report("node verify n1")?;
    let has_ept = findings?.lines().any(|line| line.starts_with("ok") && line.contains(", ept: "));
    ensure(has_ept, "doctor does not report EPT")
}

/// Prints the output of `vpsctl`, whose progress also goes to the console, and returns it.
fn report(arguments: &str) -> Result<String> {
    let output = vpsctl(arguments).stderr(std::io::stdout()).output();
    let output = output.map_err(Error::io("cannot run", "vpsctl"))?;
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    print!("{text}");
    ensure(output.status.success(), format!("vpsctl {arguments}: {}", output.status))?;
    Ok(text)
}

fn vpsctl(arguments: &str) -> Command {
    command(&format!("vpsctl --server {CONTROLLER} {arguments}"))
}

fn command(line: &str) -> Command {
    let mut words = line.split_whitespace();
    let mut command = Command::new(words.next().unwrap_or_default());
    command.args(words);
    command
}
