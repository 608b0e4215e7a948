//! Hosts, agents and links fail during a migration. The operation must end, and the guest must run
//! on exactly one host.

use std::time::Duration;

use drover_e2e::Result;
use drover_e2e::client::Watch;
use drover_e2e::guests::Guest;
use drover_e2e::process::wait_for;
use drover_e2e::switch::Segment;

use crate::ensure;
use crate::scenario::{Scenario, scenario};
use crate::world::{TIMEOUT, World, slow_bandwidth};

pub(crate) const SCENARIOS: &[Scenario] = &[
    scenario!(the_destination_is_killed, on_shared_guest),
    scenario!(the_sources_agent_is_killed, on_shared_guest),
    scenario!(the_network_is_cut_for_ten_seconds, on_shared_guest),
    scenario!(the_source_is_killed_after_the_hand_over, on_shared_guest),
];

/// Starts a slow migration of web1 and waits until it copies.
pub(crate) fn start_slowly(world: &World, to: &str) -> Result<String> {
    let arguments = ["domain", "migrate", "web1", "--to", to, "--bandwidth-max", &slow_bandwidth()];
    let operation = world.vpsctl().start(&arguments)?;
    world.wait_shown(&operation, "copying", |o| {
        (o["migration"]["phase"] == "copying" && o["migration"]["bytes_sent"].as_u64() > Some(0))
            .then_some(())
    })?;
    Ok(operation)
}

fn the_destination_is_killed(world: &mut World, guest: Guest, watch: Watch) -> Result<()> {
    let operation = start_slowly(world, "host3")?;
    world.lab().kill("host3")?;
    let ended = world.fails(&operation)?;
    ensure!(
        ended["error"]["message"].as_str().is_some_and(|m| m.contains("host3")),
        "the reason should name host3: {ended:#}"
    );
    world.wait_domain("web1", "runs on host1", |d| d.is_running() && d.host() == "host1")?;
    world.unnoticed(watch)?;
    world.ran_only_on(&guest, &["host1"])?;
    world.revive("host3")
}

fn the_sources_agent_is_killed(world: &mut World, guest: Guest, watch: Watch) -> Result<()> {
    let operation = start_slowly(world, "host2")?;
    let agent = world.cluster.agent_pid("host1")?;
    world.cluster.kill_agent("host1")?;
    world.cluster.wait_agent("host1", agent)?;
    let ended = world.ends(&operation)?;
    let domain = world.wait_domain("web1", "runs", |d| d.is_running())?;
    let moved = ended["state"] == "succeeded";
    let expected = if moved { "host2" } else { "host1" };
    ensure!(domain.host() == expected, "{domain:?} after {ended:#}");
    world.unnoticed(watch)?;
    let hosts: &[&str] = if moved { &["host1", "host2"] } else { &["host1"] };
    world.ran_only_on(&guest, hosts)
}

fn the_network_is_cut_for_ten_seconds(world: &mut World, guest: Guest, watch: Watch) -> Result<()> {
    let operation = start_slowly(world, "host2")?;
    world.lab().set_cut("host2", &[Segment::Mgmt], true)?;
    // This sleep sets the duration of the partition.
    std::thread::sleep(Duration::from_secs(10));
    world.lab().set_cut("host2", &[Segment::Mgmt], false)?;
    let ended = world.ends(&operation)?;
    let domain = world.wait_domain("web1", "runs", |d| d.is_running())?;
    let moved = ended["state"] == "succeeded";
    ensure!(domain.host() == if moved { "host2" } else { "host1" }, "{domain:?} after {ended:#}");
    world.unnoticed(watch)?;
    let hosts: &[&str] = if moved { &["host1", "host2"] } else { &["host1"] };
    world.ran_only_on(&guest, hosts)?;
    world.cluster.wait_nodes_ready(3, TIMEOUT)
}

/// The source loses power at the destination's first frame, before it can report the result.
fn the_source_is_killed_after_the_hand_over(
    world: &mut World,
    guest: Guest,
    watch: Watch,
) -> Result<()> {
    let operation = world.vpsctl().start(&["domain", "migrate", "web1", "--to", "host2"])?;
    let mac = guest.mac();
    wait_for("the destination's first frame", TIMEOUT, || {
        let hosts = world.lab().hosts_of_address(&mac)?;
        Ok((hosts.last().is_some_and(|h| h == "host2")).then_some(()))
    })?;
    world.lab().kill("host1")?;
    let ended = world.ends(&operation)?;
    let domain =
        world.wait_domain("web1", "runs on host2", |d| d.is_running() && d.host() == "host2")?;
    ensure!(ended["state"] == "succeeded", "the guest moved: {ended:#}, {domain:?}");
    // The host restarts with a stale record of the domain, and must not run it.
    world.revive("host1")?;
    ensure!(world.cluster.vmm_pids("host1")?.is_empty(), "host1 runs a domain that it handed over");
    world.unnoticed(watch)?;
    world.ran_only_on(&guest, &["host1", "host2"])
}
