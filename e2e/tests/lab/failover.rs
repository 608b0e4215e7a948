//! Automatic restart while hosts are killed, cut off and paused at seeded moments.
//!
//! Each fault hits a host that runs one guest, sends another and receives a third. Each guest
//! broadcasts five frames a second, so the switch sees every host on which it runs.
//! `DROVER_FAILOVER_ROUNDS` and `DROVER_FAILOVER_SEED` change the number and order of the rounds.

use std::time::{Duration, Instant};

use drover_e2e::client::fetch_path;
use drover_e2e::guests::{DiskFigures, Guest};
use drover_e2e::process::wait_for;
use drover_e2e::switch::{Segment, Traffic};
use drover_e2e::{Error, Result, ceph, pools};

use crate::ceph::with_pool;
use crate::ensure;
use crate::moves::operate;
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

#[derive(Debug, Clone, Copy)]
struct Round {
    fault: Fault,
    /// From the start of the migrations to the fault.
    delay: Duration,
}

impl Round {
    /// Any four consecutive numbers give all faults.
    fn numbered(number: u64) -> Self {
        use Fault::*;
        // The fractional parts of the multiples of the golden ratio are evenly spread.
        let fraction = (number as f64 * 0.618_034).fract();
        Self {
            fault: [PowerFailure, CutOff, Pause, CutOffFromControllers][(number % 4) as usize],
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

/// A guest's part in a round.
struct Player<'a> {
    guest: &'a Guest,
    last: Report,
    owner: String,
    /// How many hosts the switch had seen for it before the round.
    moves_before: usize,
    destination: Option<String>,
}

fn no_guest_runs_twice(world: &mut World) -> Result<()> {
    let (rounds, seed) =
        (setting("DROVER_FAILOVER_ROUNDS", 4)?, setting("DROVER_FAILOVER_SEED", 0)?);
    with_pool(world, |world, _| {
        let vpsctl = world.vpsctl();
        vpsctl.run(&["cluster", "policy", "set", "failover.lost-nodes-max=3"])?;
        let guests = [1, 2, 3].map(|number| Guest {
            disk: Some(format!("size=16MiB,pool={}", ceph::POOL)),
            disk_kib: 256,
            has_beacon: true,
            flags: &["--failover", "restart"],
            ..Guest::new(format!("web{number}"), 10 + number)
        });
        let hosts = ["host1", "host1", "host2"];
        let create = |(guest, host): (&Guest, _)| guest.create(&vpsctl, Some(host));
        for operation in guests.iter().zip(hosts).map(create).collect::<Result<Vec<_>>>()? {
            world.succeeds(&operation)?;
        }
        for number in seed..seed + rounds {
            let round = Round::numbered(number);
            play(world, &guests, round).map_err(|error| {
                Error::other(format!("DROVER_FAILOVER_SEED={number}, {round:?}: {error}"))
            })?;
        }
        vpsctl.run(&["cluster", "policy", "set", "failover.lost-nodes-max=0"]).map(drop)
    })
}

/// Returns a guest that stays on a host, one that will leave it, and one that will move to it.
fn cast<'a>(world: &World, guests: &'a [Guest; 3]) -> Result<Vec<Player<'a>>> {
    let owner =
        |guest: &Guest| Ok::<_, Error>(world.cluster.domain(&guest.name)?.host().to_owned());
    let hosts = world.lab().hosts()?;
    let other_than = |used: &[&String]| hosts.iter().find(|host| !used.contains(host)).cloned();
    let mut owners = guests.iter().map(owner).collect::<Result<Vec<_>>>()?;
    // The last victim is empty, so at least two guests share a host.
    let victim = owners[usize::from(owners[1] == owners[2])].clone();
    if owners.iter().all(|owner| *owner == victim) {
        owners[2] = other_than(&[&victim]).unwrap_or_default();
        operate(world, &format!("domain migrate {} --to {}", guests[2].name, owners[2]))?;
    }
    let mut players = Vec::new();
    for (guest, owner) in guests.iter().zip(owners) {
        let last = wait_for("the guest's report", TIMEOUT, || report(world, guest))?;
        wait_for("the domain's protection", TIMEOUT, || {
            let domain = world.vpsctl().json(&["domain", "show", &guest.name])?;
            Ok((domain["failover_ready"] == true).then_some(()))
        })?;
        let moves_before = world.lab().hosts_of_address(&guest.mac())?.len();
        players.push(Player { guest, last, owner, moves_before, destination: None });
    }
    players.sort_by_key(|player| player.owner != victim);
    players[1].destination = other_than(&[&victim, &players[2].owner]);
    players[2].destination = Some(victim);
    Ok(players)
}

fn play(world: &World, guests: &[Guest; 3], round: Round) -> Result<()> {
    let mut players = cast(world, guests)?;
    let victim = players[0].owner.clone();
    let mut migrations = Vec::new();
    for Player { guest, destination, .. } in &players {
        if let Some(host) = destination {
            migrations.push(world.vpsctl().start(&[
                "domain",
                "migrate",
                &guest.name,
                "--to",
                host,
            ])?);
        }
    }
    std::thread::sleep(round.delay);
    for Player { guest, last, .. } in &mut players {
        observe(world, guest, last)?;
    }
    std::thread::sleep(CONNECTION_END);

    let begin = Instant::now();
    set_fault(world, &victim, round.fault, true)?;
    let mut survivors = Vec::new();
    for Player { guest, last, .. } in &mut players {
        survivors.push(wait_for("the guest on a healthy host", RECOVERY_TIMEOUT, || {
            observe(world, guest, last)?;
            let domain = world.cluster.domain(&guest.name)?;
            Ok((domain.is_running() && domain.host() != victim).then(|| domain.host().to_owned()))
        })?);
    }
    println!("  {round:?} on {victim}: all run after {:.0?}", begin.elapsed());
    // Once a guest has sent frames from its new host, the old one would be noticed.
    players.iter_mut().try_for_each(|it| wait_more_writes(world, it.guest, &mut it.last))?;
    set_fault(world, &victim, round.fault, false)?;
    migrations.iter().try_for_each(|operation| world.ends(operation).map(drop))?;
    readmit(world, &victim)?;

    for (player, survivor) in players.into_iter().zip(survivors) {
        let Player { guest, mut last, owner, moves_before, destination } = player;
        wait_more_writes(world, guest, &mut last)?;
        let traffic = world.lab().traffic_of_address(&guest.mac())?.split_off(moves_before - 1);
        let seen = hosts_that_ran(&traffic, matches!(round.fault, Fault::Pause).then_some(&victim));
        println!("    {}: {owner} to {seen:?}; {traffic:?}", guest.name);
        // Only a completed migration adds a host between the first and the last.
        let allowed = match &seen[..] {
            [] => survivor == owner,
            [only] => *only == survivor,
            [first, second] => {
                destination.as_ref() == Some(first) && victim == *first && *second == survivor
            }
            _ => false,
        };
        ensure!(allowed, "frames came from {owner}, then {seen:?}, but it is on {survivor}");
    }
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
