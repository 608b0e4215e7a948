//! Invalid requests that need real hosts. Each must give one clear error and change nothing.

use drover_e2e::Result;
use drover_e2e::client::Watch;
use drover_e2e::cluster::{CLUSTER_ID, controller_address, list};
use drover_e2e::guests::Guest;
use drover_e2e::process::wait_for;

use crate::ensure;
use crate::scenario::{Scenario, scenario};
use crate::world::{TIMEOUT, World, slow_bandwidth};

/// An exit code of vpsctl.
const CONFLICT: i32 = 4;

pub(crate) const SCENARIOS: &[Scenario] = &[
    scenario!(an_invalid_kernel_fails_the_start),
    scenario!(conflicting_requests_change_nothing, on_shared_guest),
    scenario!(an_agent_of_another_cluster),
];

const KERNEL: [&str; 2] = ["--kernel", "/var/lib/drover/boot/vmlinuz"];

fn no_domain_is_there(world: &World) -> Result<()> {
    let domains = world.cluster.domains()?;
    ensure!(domains.is_empty(), "something was made after all: {domains:?}");
    Ok(())
}

fn create<'a>(name: &'a str, more: &[&'a str]) -> Vec<&'a str> {
    let mut line = vec!["domain", "create", name];
    line.extend(KERNEL);
    line.extend(more);
    line
}

/// The start fails on the node, with an error that names the file.
fn an_invalid_kernel_fails_the_start(world: &mut World) -> Result<()> {
    let ssh = world.lab().ssh("host1")?;
    ssh.run("head -c 100000 /var/lib/drover/boot/vmlinuz > /root/short; echo text > /root/text")?;
    for kernel in ["/root/short", "/root/text", "/root/missing"] {
        let line = ["domain", "create", "odd", "--memory", "128MiB", "--kernel", kernel];
        let mut line = line.to_vec();
        line.extend(["--node", "host1"]);
        let operation = world.vpsctl().start(&line)?;
        let ended = world.fails(&operation)?;
        let message = ended["error"]["message"].as_str().unwrap_or_default();
        ensure!(message.contains(kernel), "the reason should name {kernel}: {ended:#}");
        if let Ok(domain) = world.cluster.domain("odd") {
            ensure!(!domain.is_running(), "it runs: {domain:?}");
            let delete = world.vpsctl().start(&["domain", "delete", "odd", "--force"])?;
            world.succeeds(&delete)?;
        }
        ensure!(world.cluster.vmm_pids("host1")?.is_empty(), "a VMM is left");
    }
    no_domain_is_there(world)
}

fn conflicting_requests_change_nothing(
    world: &mut World,
    guest: Guest,
    watch: Watch,
) -> Result<()> {
    let before = world.cluster.domain(&guest.name)?;

    world.refuses(&["domain", "migrate", "web1", "--to", "host1"], CONFLICT, &["host1"])?;
    world.refuses(&create("web1", &["--memory", "128MiB"]), CONFLICT, &["web1"])?;
    world.refuses(&["domain", "delete", "web1"], CONFLICT, &["web1"])?;
    world.refuses(&["node", "delete", "host1"], CONFLICT, &["host1"])?;
    let after = world.cluster.domain("web1")?;
    ensure!(
        after.is_running() && (&after.node, after.epoch) == (&before.node, before.epoch),
        "something changed: {before:?}, {after:?}"
    );

    // A second drain is refused, and the first continues.
    let vpsctl = world.vpsctl();
    let drain = vpsctl.start(&["node", "drain", "host1", "--bandwidth-max", &slow_bandwidth()])?;
    world.refuses(&["node", "drain", "host1"], CONFLICT, &["host1"])?;
    let ended = world.succeeds(&drain)?;
    world.refuses(&["operation", "cancel", &drain], CONFLICT, &[])?;
    ensure!(list(&ended["moves"]).count() == 1, "{ended:#}");
    world.unnoticed(watch).map(drop)
}

fn an_agent_of_another_cluster(world: &mut World) -> Result<()> {
    let ssh = world.lab().ssh("host1")?;
    let controller = controller_address(1);
    let token = world.vpsctl().run(&["node", "token", "stranger"])?;
    // Whether the agent exits or retries, it must log the mismatch and never become a node.
    let script = format!(
        "export DROVER_JOIN_TOKEN={}; \
         timeout 15 /usr/local/bin/drover-agent --node stranger --cluster-id other \
         --controller {controller} --listen {1}:7499 --migration-address {1} --bridge br0 \
         --state-dir /root/other --run-dir /run/other > /root/other.log 2>&1; cat /root/other.log",
        token.trim(),
        ssh.address
    );
    let printed = ssh.run(&script)?;
    ensure!(
        printed.contains("other") && printed.contains(CLUSTER_ID),
        "it should name both clusters: {printed}"
    );
    let nodes = world.vpsctl().json(&["node", "list"])?;
    let names: Vec<&str> = list(&nodes).filter_map(|n| n["name"].as_str()).collect();
    ensure!(!names.contains(&"nodes/stranger"), "it was taken in: {names:?}");
    wait_for("three ready nodes", TIMEOUT, || {
        let nodes = world.vpsctl().json(&["node", "list"])?;
        Ok((list(&nodes).filter(|n| n["state"] == "ready").count() == 3).then_some(()))
    })
}
