//! Compares the interruption that a live migration causes in each kind of network.
//!
//! Each topology has a lab of its own, in which one idle guest moves back and forth. A probe runs
//! from before each migration until the upstream router has followed and forwarding has ended.

use std::time::Duration;

use drover_guest::probe::{Probe, Report};
use serde_json::{Map, Value, json};

use super::stats::{Spread, heading, row};
use crate::guests::Guest;
use crate::lab::{Lab, LabOptions};
use crate::process::wait_for;
use crate::topology::{self, Block, Landlord, Mode, Topology, private};
use crate::{Cluster, Error, Result, paths, tools};

const TIMEOUT: Duration = Duration::from_secs(300);
/// The guest alternates between these hosts.
const HOSTS: [&str; 2] = ["host1", "host2"];
/// The time for which probing continues after a migration and its forwarding have ended.
const AFTERMATH: Duration = Duration::from_secs(1);
/// One subnet, so that each move needs one switch.
pub(super) const BLOCK: Block = Block { index: 0, is_dual_stack: false };

/// The number of migrations in each network.
#[derive(Clone, Copy)]
struct Rounds {
    warm_up: u32,
    runs: u32,
}

pub(super) fn measure(name: &str, [warm_up, runs]: [u32; 2], switch: Duration) -> Result<()> {
    let rounds = Rounds { warm_up, runs };
    let [bridged, private] = in_cluster(name, 3, |cluster| unrouted(cluster, rounds))?;
    let rented = in_cluster(name, 2, |cluster| rented(cluster, rounds, switch))?;
    let racks = in_cluster(name, 2, |cluster| racks(cluster, rounds))?;

    let gap_ms = |report: &Report| report.longest_gap.as_secs_f64() * 1e3;
    let baseline = Spread::of(bridged.iter().map(gap_ms)).p50;
    let mut line = Map::from_iter([
        ("bench".to_owned(), "routing".into()),
        ("runs".to_owned(), runs.into()),
        ("switch_seconds".to_owned(), switch.as_secs().into()),
    ]);
    println!("{}", heading());
    let all = [("bridged", bridged), ("routed", rented), ("bgp", racks), ("private", private)];
    for (label, reports) in all {
        let gaps = Spread::of(reports.iter().map(gap_ms));
        let ratio = Spread::of(reports.iter().map(|report| gap_ms(report) / baseline));
        let survived = reports.iter().filter(|report| report.tcp_error.is_none()).count();
        println!("{label}: TCP survived {survived} of {runs} migrations");
        println!("{}", row("  longest gap (ms)", &gaps));
        println!("{}", row("  ratio to bridged p50", &ratio));
        let figures =
            json!({ "gap_ms": gaps.json(), "gap_ratio": ratio.json(), "tcp_survived": survived });
        line.insert(label.to_owned(), figures);
    }
    println!("private is probed by an emulated guest, and the others by this machine");
    println!("{}", Value::from(line));
    Ok(())
}

/// Runs `work` on a new cluster, and saves the logs if it fails.
pub(super) fn in_cluster<T>(
    name: &str,
    hosts: usize,
    work: impl FnOnce(&Cluster) -> Result<T>,
) -> Result<T> {
    let lab = Lab::up(&LabOptions { name: name.to_owned(), hosts, ..Default::default() }, |_| {})?;
    let result = Cluster::start(&lab, 4, false, |_| {}).and_then(|cluster| work(&cluster));
    let result = result.or_else(|error| {
        let logs = paths::cache_dir().join("logs/bench");
        lab.save_logs(&logs)?;
        println!("{}", topology::describe(&lab, &logs)?);
        Err(Error::other(format!("{error}; see {}", logs.display())))
    });
    lab.down()?;
    result
}

/// Measures the bridged and the private interface of one guest, in alternating order.
fn unrouted(cluster: &Cluster, rounds: Rounds) -> Result<[Vec<Report>; 2]> {
    let lab = cluster.lab();
    private::add_tunnels(cluster)?;
    tools::install_busybox(lab)?;
    let create = format!("network create inner --subnet {} --mode private", private::SUBNET);
    cluster.vpsctl().run_line(&format!("{create} --dhcp on"))?;
    let guests = [Guest::with_busybox("web1", 11), Guest::with_busybox("prober", 12)];
    let [guest, prober] = &guests;
    let inner = |guest: &Guest| private::address(guest.number);
    let flags = [guest, prober].map(|one| format!("--net network=inner,address={}", inner(one)));
    boot(cluster, &[(guest, HOSTS[0], &flags[0]), (prober, "host3", &flags[1])])?;
    guests.iter().try_for_each(|guest| private::take_lease(lab, guest, inner(guest)))?;

    let mut reports = [Vec::new(), Vec::new()];
    // One warm-up serves both.
    for _ in 0..rounds.warm_up {
        migrate(cluster, guest)?;
    }
    for run in 0..rounds.runs {
        for is_private in if run % 2 == 0 { [false, true] } else { [true, false] } {
            let report = if is_private {
                private::start_probe(lab, prober, inner(guest))?;
                migrate(cluster, guest)?;
                std::thread::sleep(AFTERMATH);
                private::finish_probe(lab, prober)?
            } else {
                probe_a_move(cluster, guest, |_| Ok(()))?
            };
            println!("{} {}: {report}", if is_private { "private" } else { "bridged" }, run + 1);
            reports[usize::from(is_private)].push(report);
        }
    }
    Ok(reports)
}

fn rented(cluster: &Cluster, rounds: Rounds, switch: Duration) -> Result<Vec<Report>> {
    let guest = routed_guest(cluster, Topology::Rented)?;
    let landlord = Landlord::of(cluster.lab());
    repeat("routed", rounds, |is_warm_up| {
        landlord.set(Mode::Work, if is_warm_up { Duration::ZERO } else { switch })?;
        probe_a_move(cluster, &guest, |host| {
            wait_for("the upstream switch", TIMEOUT + switch, || {
                // Frequent polls would take CPU time from the hosts.
                std::thread::sleep(Duration::from_millis(500));
                Ok(landlord.routes_to(BLOCK, host)?.then_some(()))
            })
        })
    })
}

fn racks(cluster: &Cluster, rounds: Rounds) -> Result<Vec<Report>> {
    let guest = routed_guest(cluster, Topology::Racks)?;
    repeat("bgp", rounds, |_| probe_a_move(cluster, &guest, |_| Ok(())))
}

fn routed_guest(cluster: &Cluster, topology: Topology) -> Result<Guest> {
    topology.build(cluster)?;
    tools::install_busybox(cluster.lab())?;
    topology.create_network(cluster, BLOCK, HOSTS[0])?;
    let guest = BLOCK.guest("web1", 1);
    boot(cluster, &[(&guest, HOSTS[0], "")]).map(|()| guest)
}

/// Boots guests with timer slack, which is off afterwards.
pub(super) fn boot(cluster: &Cluster, guests: &[(&Guest, &str, &str)]) -> Result<()> {
    cluster.lab().set_timers_late(true)?;
    topology::boot(cluster, guests)?;
    cluster.lab().set_timers_late(false)
}

fn repeat(
    label: &str,
    rounds: Rounds,
    round: impl Fn(bool) -> Result<Report>,
) -> Result<Vec<Report>> {
    for _ in 0..rounds.warm_up {
        round(true)?;
    }
    let measure = |run| round(false).inspect(|report| println!("{label} {run}: {report}"));
    (1..=rounds.runs).map(measure).collect()
}

/// `followed` waits until the upstream router sends the guest's traffic to its new host.
fn probe_a_move(
    cluster: &Cluster,
    guest: &Guest,
    followed: impl Fn(&str) -> Result<()>,
) -> Result<Report> {
    let probe =
        cluster.lab().netns().run(|| Probe::start(guest.address()).map_err(Error::probe))?;
    followed(migrate(cluster, guest)?)?;
    topology::wait_unforwarded(cluster, &guest.name)?;
    std::thread::sleep(AFTERMATH);
    probe.finish().map_err(Error::probe)
}

/// Moves the guest to the other host, and returns that host.
fn migrate(cluster: &Cluster, guest: &Guest) -> Result<&'static str> {
    let to = HOSTS[usize::from(cluster.domain(&guest.name)?.host() == HOSTS[0])];
    let operation = cluster.vpsctl().start(&["domain", "migrate", &guest.name, "--to", to])?;
    cluster.wait_success(&operation, TIMEOUT).map(|()| to)
}
