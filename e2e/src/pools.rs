//! Adds a pool to all agents of a lab, and removes it again.

use std::time::Duration;

use serde_json::Value;

use crate::cluster::{Cluster, list};
use crate::process::wait_for;
use crate::{Error, Lab, Result};

/// Timeout for agents to open their pools.
const TIMEOUT: Duration = Duration::from_secs(90);

/// Adds `name=spec` to every agent, and waits until the pool is ready.
pub fn add(cluster: &Cluster, name: &str, spec: &str) -> Result<()> {
    add_to(cluster, &cluster.lab().hosts()?, name, spec)
}

/// As [`add`], for these hosts.
pub(crate) fn add_to(
    cluster: &Cluster,
    hosts: &[impl AsRef<str>],
    name: &str,
    spec: &str,
) -> Result<()> {
    let script = format!(
        "grep -qF ';{name}=' /etc/drover/agent.env || \
         sed -i 's#^DROVER_POOLS=.*#&;{name}={spec}#' /etc/drover/agent.env; \
         sync; systemctl restart drover-agent"
    );
    on_hosts(cluster.lab(), hosts, &script)?;
    hosts.iter().try_for_each(|host| wait(cluster, host.as_ref(), name, "ready").map(drop))
}

/// Removes a pool from every agent, keeping its content.
pub fn remove(cluster: &Cluster, name: &str) -> Result<()> {
    let script = format!(
        "sed -i 's#;{name}=[^;]*##' /etc/drover/agent.env; systemctl restart drover-agent; \
         rm -f /var/lib/drover/shared-pools/{name} /var/lib/drover/local-pools/{name}; sync"
    );
    on_each_host(cluster, &script)?;
    cluster.lab().on_each_host(|_, host| cluster.wait_report(host))
}

/// Waits until a host's pool is in this state, and returns it.
pub fn wait(cluster: &Cluster, host: &str, pool: &str, state: &str) -> Result<Value> {
    let (name, mut last) = (format!("nodes/{host}/pools/{pool}"), None);
    wait_for(&format!("{name} is {state}"), TIMEOUT, || {
        // An agent that has just started may not have reported yet.
        let pools = cluster.vpsctl().json(&["pool", "list"]).unwrap_or_default();
        last = list(&pools).find(|pool| pool["name"] == name).cloned();
        Ok(last.clone().filter(|pool| pool["state"] == state))
    })
    .map_err(|error| Error::other(format!("{error}; it is {}", last.unwrap_or_default())))
}

/// Runs a script on all hosts in parallel.
pub fn on_each_host(cluster: &Cluster, script: &str) -> Result<()> {
    on_hosts(cluster.lab(), &cluster.lab().hosts()?, script)
}

pub(crate) fn on_hosts(lab: &Lab, hosts: &[impl AsRef<str>], script: &str) -> Result<()> {
    std::thread::scope(|scope| {
        let run = |host: &str| lab.ssh(host)?.run(script).map(drop);
        let threads: Vec<_> =
            hosts.iter().map(AsRef::as_ref).map(|host| scope.spawn(move || run(host))).collect();
        threads.into_iter().try_for_each(|thread| {
            thread.join().unwrap_or_else(|_| Err(Error::other("a thread panicked")))
        })
    })
}
