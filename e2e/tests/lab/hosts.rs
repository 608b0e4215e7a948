//! Permanent loss of hosts and controllers, maintenance, balancing, and throttled or encrypted
//! migration.

use std::time::{Duration, Instant};

use drover_e2e::client::Watch;
use drover_e2e::cluster::{CONTROLLERS, list};
use drover_e2e::guests::Guest;
use drover_e2e::process::wait_for;
use drover_e2e::switch::Segment;
use drover_e2e::{Error, Result, paths};

use crate::ensure;
use crate::scenario::{Scenario, scenario};
use crate::world::{TIMEOUT, World, encrypts};

/// Timeout for draining, rebooting and repopulating three hosts in turn.
const MAINTENANCE_TIMEOUT: Duration = Duration::from_mins(25);
/// Contention must last seven minutes, and a saturated core copies slowly.
const BALANCE_TIMEOUT: Duration = Duration::from_mins(30);
/// Timeout for several pre-copy rounds at 1 MiB/s.
const SLOW_MOVE_TIMEOUT: Duration = Duration::from_secs(600);
/// The period in which no further migration may start. The balancer pauses for a minute.
const QUIET_PERIOD: Duration = Duration::from_secs(90);

pub(crate) const SCENARIOS: &[Scenario] = &[
    scenario!(a_controller_and_a_host_are_lost_for_good).long().exact_timers(),
    scenario!(a_busy_guest_is_throttled_and_migrates).long().exact_timers(),
    scenario!(migration_traffic_is_encrypted, on_shared_guest).exact_timers(),
    scenario!(rolling_maintenance).long().exact_timers(),
    scenario!(automatic_balancing_converges).long().exact_timers(),
];

/// A controller loses its disk and a host its power, while a node is drained and domains are created.
fn a_controller_and_a_host_are_lost_for_good(world: &mut World) -> Result<()> {
    let stay: Vec<Guest> = (1..=2).map(|n| Guest::new(format!("web{n}"), 10 + n)).collect();
    let vpsctl = world.vpsctl();
    let lost = Guest::new("web3", 13);
    let mut created: Vec<String> =
        stay.iter().map(|guest| guest.create(&vpsctl, Some("host1"))).collect::<Result<_>>()?;
    created.push(lost.create(&vpsctl, Some("host3"))?);
    for operation in &created {
        world.succeeds(operation)?;
    }
    let targets: Vec<_> = stay.iter().map(|g| (g.name.clone(), g.address())).collect();
    let watch = Watch::start(&world.lab().netns(), &targets)?;
    watch.wait_all_answer(TIMEOUT)?;
    watch.forget();

    vpsctl.run(&["node", "cordon", "host3"])?;
    let drain = vpsctl.start(&["node", "drain", "host1"])?;
    let leader = world.cluster.wait_leader(TIMEOUT)?;
    let member = leader % 3 + 1;
    world.cluster.lose_controller(member)?;
    world.lab().kill("host3")?;

    let number = member.to_string();
    wait_for("the member's silence", TIMEOUT, || {
        let answer = vpsctl.call(&["cluster", "member", "replace", &number, "--detach"])?;
        Ok((answer.code == 0).then_some(()))
    })?;
    world.cluster.start_controller(member)?;
    let next = Guest::new("web4", 14);
    let created = next.create(&vpsctl, None)?;

    wait_for("host3 being lost", TIMEOUT, || {
        Ok((vpsctl.json(&["node", "show", "host3"])?["state"] == "lost").then_some(()))
    })?;
    world.refuses(&["node", "declare-dead", "host3"], 2, &["--is-off"])?;
    vpsctl.run(&["node", "declare-dead", "host3", "--is-off", "host3"])?;
    world.wait_domain("web3", "runs elsewhere", |d| d.is_running() && d.host() != "host3")?;
    world.succeeds(&created)?;
    world.succeeds(&drain)?;
    wait_for("three members with a vote", TIMEOUT, || {
        let members = vpsctl.json(&["cluster", "member", "list"])?;
        let votes = |m: &&serde_json::Value| {
            m["reachable"] == true && (m["role"] == "follower" || m["role"] == "leader")
        };
        Ok((list(&members).filter(votes).count() == CONTROLLERS.len()).then_some(()))
    })?;

    // The host restarts with a stale record of web3, and must not run it before or after
    // readmission.
    world.lab().start("host3")?;
    world.cluster.wait_agent("host3", None)?;
    ensure!(world.cluster.vmm_pids("host3")?.is_empty(), "host3 runs what it has lost");
    wait_for("host3 to reconnect", TIMEOUT, || {
        Ok((vpsctl.call(&["node", "readmit", "host3"])?.code == 0).then_some(()))
    })?;
    world.cluster.wait_nodes_ready(3, TIMEOUT)?;
    ensure!(world.cluster.vmm_pids("host3")?.is_empty(), "host3 runs what it has lost");
    world.wait_domain("web3", "stays elsewhere", |d| d.is_running() && d.host() != "host3")?;

    watch.check_unnoticed().map(drop)
}

/// A guest that dirties memory faster than the link's bandwidth migrates only with throttling.
fn a_busy_guest_is_throttled_and_migrates(world: &mut World) -> Result<()> {
    let guest = Guest { dirty_mib: 16, dirty_interval_ms: 1, ..Guest::new("busy", 15) };
    let watch = world.domain_with_client(&guest, "host1")?;
    let vpsctl = world.vpsctl();
    let ends =
        |words: &[&str]| world.cluster.wait_operation(&vpsctl.start(words)?, SLOW_MOVE_TIMEOUT);
    let mut hosts = vec!["host1"];
    // The dirty rate depends on this machine's speed, and may be below the first bandwidth limit.
    for (bandwidth, to) in [("4MiB", "host2"), ("1MiB", "host3")] {
        hosts.push(to);
        let slowly = ["domain", "migrate", "busy", "--to", to, "--bandwidth-max", bandwidth];
        let stayed = ends(&[&slowly[..], &["--no-throttle", "--rounds-max", "4"]].concat())?;
        if stayed["state"] == "succeeded" {
            continue;
        }
        let why = stayed["error"]["message"].as_str().unwrap_or_default();
        ensure!(why.contains("writes faster than"), "{stayed:#}");
        let moved = ends(&slowly)?;
        ensure!(moved["state"] == "succeeded", "it should move slowed down: {moved:#}");
        ensure!(moved["migration"]["throttle_percent"].as_u64() > Some(0), "{moved:#}");
        world.unnoticed(watch)?;
        return world.ran_only_on(&guest, &hosts);
    }
    Err(Error::other("the guest moved over each link without being slowed down"))
}

/// Guest memory is readable on the wire only when encryption is off on both nodes.
fn migration_traffic_is_encrypted(world: &mut World, guest: Guest, watch: Watch) -> Result<()> {
    let vpsctl = world.vpsctl();
    let frames_read = |to: &str| -> Result<u64> {
        let marked = || -> Result<u64> {
            let links = world.lab().links()?;
            let between = links.iter().filter(|link| link.port.segment() == Segment::Mgmt);
            Ok(between.map(|link| link.frames_marked).sum())
        };
        let before = marked()?;
        world.succeeds(&vpsctl.start(&["domain", "migrate", &guest.name, "--to", to])?)?;
        Ok(marked()? - before)
    };
    for host in ["host1", "host2"] {
        world.cluster.encrypt_migrations(host, false)?;
    }
    let plain = frames_read("host2")?;
    ensure!(plain > 0, "the switch should see the memory where nobody encrypts it");
    let events = vpsctl.run(&["events", "--limit", "20"])?;
    let warning = "not encrypted: encryption is off on both nodes";
    ensure!(events.contains(warning), "no event reports the unencrypted migration: {events}");
    world.cluster.encrypt_migrations("host1", true)?;
    let encrypted = frames_read("host1")?;
    ensure!(encrypted == 0, "{encrypted} frames of the memory crossed the network readable");
    for host in ["host1", "host2"] {
        world.cluster.encrypt_migrations(host, encrypts())?;
    }
    world.unnoticed(watch)?;
    world.ran_only_on(&guest, &["host1", "host2", "host1"])
}

/// Each host is drained and power-cycled, and its domains migrate back.
fn rolling_maintenance(world: &mut World) -> Result<()> {
    let guests: Vec<Guest> = (1..=3).map(|n| Guest::new(format!("web{n}"), 10 + n)).collect();
    let vpsctl = world.vpsctl();
    let hosts = ["host1", "host2", "host3"];
    let created: Vec<String> = guests
        .iter()
        .zip(hosts)
        .map(|(guest, host)| guest.create(&vpsctl, Some(host)))
        .collect::<Result<_>>()?;
    for operation in &created {
        world.succeeds(operation)?;
    }
    let targets: Vec<_> = guests.iter().map(|g| (g.name.clone(), g.address())).collect();
    let watch = Watch::start(&world.lab().netns(), &targets)?;
    watch.wait_all_answer(TIMEOUT)?;
    watch.forget();

    let lab = format!("{} --name {}", paths::program("drover-lab").display(), world.lab().name());
    let reboot = format!("{lab} kill $DROVER_NODE && {lab} start $DROVER_NODE");
    let line = ["cluster", "maintenance", "--all", "--reboots", "--between", &reboot];
    let timeout = format!("{}s", drover_e2e::speed::scaled(MAINTENANCE_TIMEOUT).as_secs());
    let printed = vpsctl.run(&[&["--timeout", &timeout], &line[..]].concat())?;
    ensure!(printed.contains("3 nodes maintained"), "{printed}");
    for (guest, host) in guests.iter().zip(hosts) {
        world.wait_domain(&guest.name, "is home", |d| d.is_running() && d.host() == host)?;
    }
    watch.check_unnoticed().map(drop)
}

/// With default settings, the policy spreads busy guests until they no longer wait, gives its reasons
/// in events, and then stops.
fn automatic_balancing_converges(world: &mut World) -> Result<()> {
    let busy = |n: u8| Guest { dirty_interval_ms: 1, ..Guest::new(format!("busy{n}"), 20 + n) };
    let guests: Vec<Guest> = (1..=3).map(busy).collect();
    let vpsctl = world.vpsctl();
    for guest in &guests {
        world.succeeds(&guest.create(&vpsctl, Some("host1"))?)?;
    }
    let before = wait_for("two vCPUs that wait for host1's core", TIMEOUT, || {
        Ok(Some(world.cluster.cpu_wait_millicores("host1")?).filter(|waiting| *waiting > 1500))
    })?;
    vpsctl.run(&["cluster", "policy", "set", "balance=on"])?;
    let hosts = |world: &World| -> Result<Vec<String>> {
        let mut hosts: Vec<_> =
            world.cluster.domains()?.iter().map(|d| d.host().to_owned()).collect();
        hosts.sort();
        Ok(hosts)
    };
    wait_for("a busy guest on each host", BALANCE_TIMEOUT, || {
        Ok((hosts(world)? == ["host1", "host2", "host3"]).then_some(()))
    })?;
    let begun = Instant::now();
    while begun.elapsed() < QUIET_PERIOD {
        ensure!(hosts(world)? == ["host1", "host2", "host3"], "migrations continue");
        std::thread::sleep(Duration::from_secs(5));
    }
    for host in hosts(world)? {
        let after = world.cluster.cpu_wait_millicores(&host)?;
        println!(
            "  waiting vCPUs, in thousandths: {before} on host1 before, {after} on {host} now"
        );
        ensure!(after < before / 3, "the guest on {host} still waits");
    }
    vpsctl.run(&["cluster", "policy", "set", "balance=off"])?;
    let events = vpsctl.run(&["events", "--limit", "200"])?;
    let reasons = events.lines().filter(|line| line.contains("host1 is at "));
    ensure!(reasons.count() >= 2, "the events do not say why: {events}");
    Ok(())
}
