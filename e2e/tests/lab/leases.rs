//! Guests pause by themselves when their leases expire, and continue when the node is back.

use std::time::Duration;

use drover_e2e::Result;
use drover_e2e::guests::Guest;
use drover_e2e::process::wait_for;

use crate::ensure;
use crate::failover::BLOCK_CONTROLLERS;
use crate::handoff::upgrade;
use crate::scenario::{Scenario, scenario};
use crate::world::{TIMEOUT, World};

pub(crate) const SCENARIOS: &[Scenario] = &[scenario!(leased_guests_pause_and_continue).long()];

const HOST: &str = "host1";
/// The controller's lease, and a second for the last frame.
const LEASE: Duration = Duration::from_secs(31);
/// Longer than the watchdog's timeout.
const OBSERVATION: Duration = Duration::from_secs(12);
const WATCHDOG_STATE: &str = "cat /sys/class/watchdog/watchdog0/state";

fn leased_guests_pause_and_continue(world: &mut World) -> Result<()> {
    let pause = |value: &str| {
        world.vpsctl().run(&["cluster", "policy", "set", &format!("failover.paused={value}")])
    };
    pause("true")?;
    let result = play(world);
    run(
        world,
        "sed -i /^DROVER_WATCHDOG=/d /etc/drover/agent.env; systemctl restart drover-agent",
    )?;
    world.cluster.wait_report(HOST)?;
    let resumed = pause("false").map(drop);
    result.and(resumed)
}

fn play(world: &World) -> Result<()> {
    let guest =
        |name: &str, number, flags| Guest { has_beacon: true, flags, ..Guest::new(name, number) };
    let guests = [
        guest("virtio", 11, &["--failover", "restart"]),
        guest("xen", 12, &["--failover", "restart", "--platform", "xen"]),
        guest("unleased", 13, &[]),
    ];
    for guest in &guests {
        world.succeeds(&guest.create(&world.vpsctl(), Some(HOST))?)?;
    }
    let boots = boot_ids(world, &guests)?;
    upgrade(world, HOST)?;

    // The agent is stopped, and one VMM misses its deadline.
    let signal =
        |name: &str, signal: &str| run(world, &format!("{}; kill -{signal} $pid", find_vmm(name)));
    let agent = world.cluster.wait_agent(HOST, None)?;
    run(world, &format!("kill -STOP {agent}"))?;
    signal("xen", "STOP")?;
    std::thread::sleep(LEASE);
    let paused = only_unleased_runs(world, || signal("xen", "CONT").map(drop));
    run(world, &format!("kill -CONT {agent}"))?;
    paused?;
    ensure!(boot_ids(world, &guests)? == boots, "a guest has rebooted");

    // The watchdog spares a host whose guests stand still, and one whose agent is killed.
    run(
        world,
        "modprobe softdog && echo DROVER_WATCHDOG=/dev/watchdog >> /etc/drover/agent.env && \
         systemctl restart drover-agent",
    )?;
    wait_for("an armed watchdog", TIMEOUT, || {
        Ok((run(world, WATCHDOG_STATE)? == "active").then_some(()))
    })?;
    run(world, BLOCK_CONTROLLERS)?;
    std::thread::sleep(LEASE);
    let paused = only_unleased_runs(world, || Ok(()));
    let states = run(
        world,
        &format!(
            "{WATCHDOG_STATE}; kill -KILL $(systemctl show -P MainPID drover-agent); \
             systemctl stop drover-agent; {WATCHDOG_STATE}"
        ),
    );
    run(world, "nft delete table ip lab; systemctl start drover-agent")?;
    paused?;
    let states = states?;
    ensure!(states == "active\ninactive", "the watchdog before and after SIGKILL: {states}");
    ensure!(boot_ids(world, &guests)? == boots, "a guest has rebooted");
    Ok(())
}

/// Checks that the leased guests get no CPU time and send no frames, from before `event` on.
fn only_unleased_runs(world: &World, event: impl FnOnce() -> Result<()>) -> Result<()> {
    let counters = || -> Result<Vec<String>> {
        // Field 43 of a process's status is its time in guest mode.
        let read = "cut -d' ' -f43 /proc/$pid/stat; cat /sys/class/net/$tap/statistics/rx_packets";
        let of = |name| run(world, &format!("{}; {read}", find_vmm(name)));
        ["virtio", "xen", "unleased"].into_iter().map(of).collect()
    };
    let before = counters()?;
    event()?;
    std::thread::sleep(OBSERVATION);
    let after = counters()?;
    ensure!(
        before[..2] == after[..2] && before[2] != after[2],
        "guest time and frames went from {before:?} to {after:?}"
    );
    Ok(())
}

/// Shell commands that set `pid` and `tap` for a domain.
fn find_vmm(name: &str) -> String {
    format!(
        "config=$(grep -l '\"domains/{name}\"' /var/lib/drover/domains/*/config.json); \
         pid=$(pgrep -f \"drover-vmm run --config $config\"); \
         tap=$(grep '\"tap\"' $config | cut -d'\"' -f4)"
    )
}

/// Waits until all guests answer and the leased ones are protected.
fn boot_ids(world: &World, guests: &[Guest]) -> Result<Vec<String>> {
    let boot_id = |guest: &Guest| {
        wait_for(&format!("an answer from {}", guest.name), TIMEOUT, || {
            let domain = world.vpsctl().json(&["domain", "show", &guest.name])?;
            let is_ready = (domain["failover_ready"] == true) == (guest.name != "unleased");
            Ok(world.lab().netns().run(|| guest.boot_id()).ok().filter(|_| is_ready))
        })
    };
    guests.iter().map(boot_id).collect()
}

fn run(world: &World, script: &str) -> Result<String> {
    Ok(world.lab().ssh(HOST)?.run(script)?.trim().to_owned())
}
