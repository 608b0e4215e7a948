//! Automatic restart while hosts are killed, cut off and paused at seeded moments.
//!
//! The guest broadcasts five frames a second, so the switch sees every host on which it runs.
//! `DROVER_FAILOVER_ROUNDS` and `DROVER_FAILOVER_SEED` change the number and order of the rounds.

use std::time::{Duration, Instant};

use drover_e2e::client::fetch_path;
use drover_e2e::guests::{DiskFigures, Guest};
use drover_e2e::process::wait_for;
use drover_e2e::switch::{Segment, Traffic};
use drover_e2e::{Error, Result, ceph, pools};

use crate::ceph::with_pool;
use crate::ensure;
use crate::scenario::{Scenario, scenario, setting};
use crate::world::{TIMEOUT, World};

pub(crate) const SCENARIOS: &[Scenario] = &[scenario!(no_guest_runs_twice).long()];

const RECOVERY_TIMEOUT: Duration = Duration::from_secs(300);
/// About as long as a migration of the guest takes in the lab.
const DELAY_MAX: Duration = Duration::from_secs(10);
/// A beacon this soon after a host's previous one was sent before the pause, which lasts over a
/// minute on the guest's clock as well.
const QUEUED_MS_MAX: u64 = 5000;
/// Lets the guest close a connection, so that a paused host holds no frames other than beacons.
const CONNECTION_END: Duration = Duration::from_millis(300);
/// Drops a host's traffic to the controllers. Ceph stays reachable, so only fencing stops writes.
pub(crate) const BLOCK_CONTROLLERS: &str = "nft 'add table ip lab; \
    add chain ip lab out { type filter hook output priority 0; }; \
    add rule ip lab out ip daddr 10.77.0.11-10.77.0.13 drop'";

#[derive(Debug, Clone, Copy)]
enum Fault {
    PowerFailure,
    /// From the controllers and Ceph. Customers still reach the guest.
    CutOff,
    CutOffFromControllers,
    /// SIGSTOP to the host's QEMU. Its clock jumps when it continues.
    Pause,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Victim {
    Owner,
    MigrationSource,
    MigrationDestination,
}

#[derive(Debug, Clone, Copy)]
struct Round {
    fault: Fault,
    victim: Victim,
    /// From the start of the round or migration to the fault.
    delay: Duration,
}

impl Round {
    /// Any twelve consecutive numbers give all combinations of fault and victim.
    fn numbered(number: u64) -> Self {
        use {Fault::*, Victim::*};
        // The fractional parts of the multiples of the golden ratio are evenly spread.
        let fraction = (number as f64 * 0.618_034).fract();
        Self {
            fault: [PowerFailure, CutOff, Pause, CutOffFromControllers][(number % 4) as usize],
            victim: [Owner, MigrationSource, MigrationDestination][(number % 3) as usize],
            delay: DELAY_MAX.mul_f64(fraction),
        }
    }
}

/// The guest's latest status report.
#[derive(Debug, Clone)]
struct Report {
    boot_id: String,
    disk: DiskFigures,
}

fn no_guest_runs_twice(world: &mut World) -> Result<()> {
    let (rounds, seed) =
        (setting("DROVER_FAILOVER_ROUNDS", 12)?, setting("DROVER_FAILOVER_SEED", 0)?);
    with_pool(world, |world, _| {
        let vpsctl = world.vpsctl();
        vpsctl.run(&["cluster", "policy", "set", "failover.lost-nodes-max=3"])?;
        let guest = Guest {
            disk: Some(format!("size=16MiB,pool={}", ceph::POOL)),
            disk_kib: 256,
            has_beacon: true,
            flags: &["--failover", "restart"],
            ..Guest::new("web1", 11)
        };
        world.succeeds(&guest.create(&vpsctl, Some("host1"))?)?;
        for number in seed..seed + rounds {
            let round = Round::numbered(number);
            play(world, &guest, round).map_err(|error| {
                Error::other(format!("DROVER_FAILOVER_SEED={number}, {round:?}: {error}"))
            })?;
        }
        vpsctl.run(&["cluster", "policy", "set", "failover.lost-nodes-max=0"]).map(drop)
    })
}

fn play(world: &World, guest: &Guest, round: Round) -> Result<()> {
    let (lab, vpsctl) = (world.lab(), world.vpsctl());
    let mut last = wait_for("the guest's report", TIMEOUT, || report(world, guest))?;
    wait_for("the domain's protection", TIMEOUT, || {
        Ok((vpsctl.json(&["domain", "show", &guest.name])?["failover_ready"] == true).then_some(()))
    })?;
    let owner = world.cluster.domain(&guest.name)?.host().to_owned();
    let moves_before = lab.hosts_of_address(&guest.mac())?.len();
    let others: Vec<_> = lab.hosts()?.into_iter().filter(|host| *host != owner).collect();
    let destination = &others[round.delay.as_millis() as usize % others.len()];
    let migrate = ["domain", "migrate", &guest.name, "--to", destination];
    let migration = (round.victim != Victim::Owner).then(|| vpsctl.start(&migrate)).transpose()?;
    let victim = if round.victim == Victim::MigrationDestination { destination } else { &owner };
    std::thread::sleep(round.delay);
    observe(world, guest, &mut last)?;
    std::thread::sleep(CONNECTION_END);

    let begin = Instant::now();
    set_fault(world, victim, round.fault, true)?;
    let survivor = wait_for("the guest on a healthy host", RECOVERY_TIMEOUT, || {
        observe(world, guest, &mut last)?;
        let domain = world.cluster.domain(&guest.name)?;
        Ok((domain.is_running() && domain.host() != victim).then(|| domain.host().to_owned()))
    })?;
    let recovered = begin.elapsed();
    // Once the guest has sent frames from its new host, the old one would be noticed.
    wait_more_writes(world, guest, &mut last)?;
    set_fault(world, victim, round.fault, false)?;
    migration.iter().try_for_each(|operation| world.ends(operation).map(drop))?;
    readmit(world, victim)?;
    wait_more_writes(world, guest, &mut last)?;

    let traffic = lab.traffic_of_address(&guest.mac())?.split_off(moves_before - 1);
    let seen = hosts_that_ran(&traffic, matches!(round.fault, Fault::Pause).then_some(victim));
    println!("  {round:?}: {owner} to {seen:?}, running after {recovered:.0?}; {traffic:?}");
    // Only a completed migration adds a host between the first and the last.
    let allowed = match &seen[..] {
        [] => survivor == owner,
        [only] => *only == survivor,
        [first, second] => {
            migration.is_some() && first == destination && victim == first && *second == survivor
        }
        _ => false,
    };
    ensure!(allowed, "frames came from {owner}, then {seen:?}, but the domain is on {survivor}");
    Ok(())
}

/// Returns the hosts on which the guest ran after the first entry of `traffic`. A paused host may
/// deliver beacons that were queued before the pause; any other frame counts.
fn hosts_that_ran(traffic: &[(String, Traffic)], paused: Option<&String>) -> Vec<String> {
    let (mut hosts, mut before_pause) = (Vec::new(), None);
    for (host, sent) in traffic {
        if Some(host) == paused {
            let age =
                sent.last_beacon_ms.zip(before_pause).and_then(|(now, then)| now.checked_sub(then));
            if sent.other_frames == 0 && age.is_some_and(|age| age <= QUEUED_MS_MAX) {
                continue;
            }
            before_pause = sent.last_beacon_ms;
        }
        hosts.push(host.clone());
    }
    hosts.dedup();
    hosts.split_off(1)
}

fn set_fault(world: &World, host: &str, fault: Fault, is_on: bool) -> Result<()> {
    let lab = world.lab();
    match fault {
        Fault::PowerFailure if is_on => lab.kill(host),
        Fault::PowerFailure => lab.start(host),
        Fault::CutOff => lab.set_cut(host, &[Segment::Mgmt], is_on),
        Fault::CutOffFromControllers => lab
            .ssh(host)?
            .run(if is_on { BLOCK_CONTROLLERS } else { "nft delete table ip lab" })
            .map(drop),
        Fault::Pause => lab.set_paused(host, is_on),
    }
}

/// Waits until a host is back in the cluster, and has ended its copy of the guest.
fn readmit(world: &World, host: &str) -> Result<()> {
    world.lab().wait_ready(host)?;
    world.cluster.wait_nodes_ready(world.lab().hosts()?.len(), TIMEOUT)?;
    pools::wait(&world.cluster, host, ceph::POOL, "ready")?;
    wait_for(&format!("{host} without VMMs"), TIMEOUT, || {
        Ok(world.cluster.vmm_pids(host)?.is_empty().then_some(()))
    })
}

fn report(world: &World, guest: &Guest) -> Result<Option<Report>> {
    let page =
        world.lab().netns().run(|| Ok(fetch_path(guest.address(), "/").unwrap_or_default()))?;
    let boot_id = page.lines().find_map(|line| line.strip_prefix("boot_id ")).map(str::to_owned);
    Ok(boot_id.zip(DiskFigures::parse(&page)).map(|(boot_id, disk)| Report { boot_id, disk }))
}

/// Reads the guest's report, if it answers, and checks that no flushed write is lost.
fn observe(world: &World, guest: &Guest, last: &mut Report) -> Result<bool> {
    let Some(now) = report(world, guest)? else { return Ok(false) };
    ensure!(now.disk.wrong == 0, "the guest has seen wrong data or an I/O error: {now:?}");
    let is_kept = now.boot_id == last.boot_id || now.disk.kept >= last.disk.flushed;
    ensure!(is_kept, "flushed writes were lost: {last:?}, then {now:?}");
    *last = now;
    Ok(true)
}

fn wait_more_writes(world: &World, guest: &Guest, last: &mut Report) -> Result<()> {
    wait_for("the guest's answer", TIMEOUT, || Ok(observe(world, guest, last)?.then_some(())))?;
    let writes = last.disk.writes;
    wait_for("more writes", TIMEOUT, || {
        Ok((observe(world, guest, last)? && last.disk.writes >= writes + 8).then_some(()))
    })
}
