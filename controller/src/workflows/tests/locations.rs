//! Locations: placement and every automatic move keep a domain within one.

use drover_proto::agent::v1::{ObservedDomain, ObservedState};
use drover_proto::v1::{
    DomainSpec, DomainState, DomainUsage, FailoverMode, FailoverPolicy, Location, Verdict,
};
use drover_types::{DomainId, LocationId, NodeId};

use super::harness::{MIB, SimCluster, limits, new_domain, split};
use super::obedient::Obedient;
use super::routed_addresses::{call, refused};
use super::version_gates::assert_gate;
use crate::scheduler::{DrainOptions, LOCATION_LABEL, ProposedMove, plan_drain, plan_relief};
use crate::version::ClusterVersion;
use crate::workflows::billing::location;
use crate::workflows::domain::create::create_domain;
use crate::workflows::domain::update::{Fields, update_domain};
use crate::workflows::migration::migrate_domain;
use crate::workflows::node::balance::propose_balance;
use crate::workflows::node::failover::health::FailoverHealth;
use crate::workflows::node::registry::{set_cordon, set_labels};

pub(super) fn label(sim: &mut SimCluster, node: &str, location: &str) {
    let labels = [(LOCATION_LABEL.to_owned(), location.to_owned())].into();
    call(sim, |cx| set_labels(cx, &NodeId::trusted(node), &labels, "")).unwrap();
}

pub(super) fn define(sim: &mut SimCluster, id: &str, network: &str) {
    let given = Location { network: network.into(), ..Location::default() };
    call(sim, |cx| location::create(cx, &LocationId::trusted(id), &given)).unwrap();
}

/// Nodes `a` and `d` are labelled `fra`, and `b` and `c` are labelled `ams`. No location exists.
fn labelled() -> Obedient {
    let mut cluster = Obedient::new(&["a", "b", "c", "d"]);
    for (node, location) in [("a", "fra"), ("b", "ams"), ("c", "ams"), ("d", "fra")] {
        label(&mut cluster.sim, node, location);
    }
    cluster
}

fn cluster() -> Obedient {
    let mut cluster = labelled();
    define(&mut cluster.sim, "fra", "");
    define(&mut cluster.sim, "ams", "");
    cluster
}

fn in_fra(spec: &mut DomainSpec) {
    spec.location = "locations/fra".into();
}

fn cordon(sim: &mut SimCluster, node: &str, cordoned: bool) {
    sim.with(|cx| set_cordon(cx, &NodeId::trusted(node), cordoned)).unwrap();
}

fn drain_plan(sim: &SimCluster) -> Vec<ProposedMove> {
    plan_drain(&sim.cluster_view(), &NodeId::trusted("a"), &DrainOptions::default()).moves
}

fn set_location(sim: &mut SimCluster, name: &str) -> Result<(), String> {
    let spec = DomainSpec { location: name.into(), ..DomainSpec::default() };
    let fields = Fields { location: true, ..Fields::default() };
    call(sim, |cx| update_domain(cx, &DomainId::trusted("web"), &spec, fields, ""))
}

#[test]
fn a_new_domain_is_placed_in_its_location_or_nowhere() {
    let mut sim = cluster().sim;
    define(&mut sim, "empty", "");
    let mut create = |id: &str, location: &str, node, mib: u64| {
        let mut new = new_domain(id, node);
        (new.spec.location, new.spec.memory_bytes) = (format!("locations/{location}"), mib * MIB);
        call(&mut sim, |cx| Ok(create_domain(cx, &new)?.txn)).map(|()| sim.domain(id).node)
    };
    assert_eq!(create("one", "ams", None, 4096).unwrap(), "b");
    assert_eq!(create("two", "ams", None, 4096).unwrap(), "c");
    let full = create("three", "ams", None, 64).unwrap_err();
    assert!(full.ends_with("locations/ams has no other node") && !full.contains(" a:"), "{full}");
    refused(create("three", "ams", Some("a"), 64), "a: is not in locations/ams");
    refused(create("three", "empty", None, 64), "no node has the label location=empty");
    refused(create("three", "nyc", None, 64), "locations/nyc does not exist");
}

#[test]
fn drains_and_relief_stay_in_the_location_once_it_is_defined() {
    let mut cluster = labelled();
    cluster.domain("web", "a", "ssd", |_| {});
    let sim = &mut cluster.sim;
    let relief = |sim: &SimCluster| {
        let resident = [(DomainId::trusted("web"), MIB)].into();
        let (from, tried) = (NodeId::trusted("a"), [].into());
        plan_relief(&mut sim.cluster_view(), &from, &resident, &tried, MIB).pop().map(|one| one.to)
    };
    cordon(sim, "d", true);
    assert_eq!(drain_plan(sim)[0].to, Some(NodeId::trusted("b")), "a label alone has no effect");
    assert_eq!(relief(sim), Some(NodeId::trusted("b")));

    define(sim, "fra", "");
    let blocked = drain_plan(sim).remove(0);
    assert!(blocked.is_blocked() && relief(sim).is_none());
    assert_eq!(blocked.reason, "no node in locations/fra fits (d: cordoned); uncordon d");
    cordon(sim, "d", false);
    let d = Some(NodeId::trusted("d"));
    assert_eq!((&drain_plan(sim)[0].to, &relief(sim)), (&d, &d));
    label(sim, "d", "ams");
    let reason = drain_plan(sim).remove(0).reason;
    let expected =
        "there is no other node in locations/fra; add a node with the label location=fra";
    assert!(reason.starts_with(expected), "{reason}");
}

#[test]
fn only_a_domain_without_a_location_can_be_sent_to_another() {
    let mut cluster = cluster();
    cluster.domain("web", "a", "ssd", in_fra);
    cluster.domain("free", "a", "ssd", |_| {});
    let sim = &cluster.sim;
    let destination = |id: &str, to: Option<&str>| {
        let (world, to) = (sim.world(), to.map(NodeId::trusted));
        let begun =
            migrate_domain(&sim.context(&world), &DomainId::trusted(id), to.as_ref(), &limits());
        begun.map(|begun| split(begun).1.migration.unwrap().to_node).map_err(|why| why.to_string())
    };
    assert_eq!(destination("web", None).unwrap(), "nodes/d");
    assert_eq!(destination("free", None).unwrap(), "nodes/d");
    assert_eq!(destination("free", Some("b")).unwrap(), "nodes/b");
    refused(destination("web", Some("b")), "b: is not in locations/fra");
}

#[test]
fn a_domain_outside_its_location_is_reported_and_keeps_the_location_in_use() {
    let mut cluster = cluster();
    cluster.domain("web", "a", "ssd", in_fra);
    let sim = &mut cluster.sim;
    let warnings = |sim: &SimCluster| {
        let findings = location::findings(&sim.world()).into_iter();
        let warnings = findings.filter(|finding| finding.verdict() == Verdict::Warning);
        warnings.map(|finding| finding.message).collect::<Vec<_>>().join("\n")
    };
    let delete = |sim: &mut SimCluster, id| {
        call(sim, |cx| location::delete(cx, &LocationId::trusted(id), ""))
    };
    assert_eq!(warnings(sim), "");
    refused(delete(sim, "fra"), "still has domains (1)");
    refused(set_location(sim, "locations/nyc"), "does not exist");
    set_location(sim, "locations/ams").unwrap();
    assert_eq!(sim.domain("web").placement.unwrap().rejected[0].reason, "is not in locations/ams");
    assert!(warnings(sim).ends_with("domains/web (on nodes/a, not in ams)"), "{}", warnings(sim));
    assert_eq!(drain_plan(sim)[0].to, Some(NodeId::trusted("b")));
    set_location(sim, "").unwrap();
    cordon(sim, "d", true);
    assert!(warnings(sim).starts_with("256 MiB of memory is allocated in locations/fra;"));
    delete(sim, "ams").unwrap();
}

#[test]
fn automatic_restart_waits_for_capacity_in_the_location() {
    let mut cluster = cluster();
    let policy = Some(FailoverPolicy { mode: FailoverMode::Restart.into(), priority: 0 });
    cluster.domain("web", "a", "ceph", |spec| spec.failover = policy);
    cordon(&mut cluster.sim, "d", true);
    let health = FailoverHealth::of(&cluster.sim.context(&cluster.sim.world()));
    assert_eq!(health.unplaceable, Some((NodeId::trusted("a"), 1)));
    cluster.lose("a");
    cluster.wait(60_000);
    let waiting = cluster.sim.domain("web");
    assert!(waiting.state_reason.contains("locations/fra has no other node"), "{waiting:?}");
    cordon(&mut cluster.sim, "d", false);
    cluster.wait(1000);
    let restarted = cluster.sim.domain("web");
    assert_eq!((restarted.node.as_str(), restarted.state()), ("d", DomainState::Running));
}

#[test]
fn a_balance_stays_in_each_location() {
    let mut cluster = labelled();
    for (id, node) in [("a1", "a"), ("a2", "a"), ("d1", "d"), ("d2", "d"), ("b1", "b"), ("b2", "b")]
    {
        cluster.domain(id, node, "ssd", |_| {});
    }
    let sim = &mut cluster.sim;
    for (node, cpu_millicores) in [("a", 3000), ("d", 2900), ("b", 1800)] {
        let usage = Some(DomainUsage { cpu_millicores, ..DomainUsage::default() });
        let busy = |n| ObservedDomain {
            usage,
            ..sim.observed(&format!("{node}{n}"), 1, ObservedState::Running)
        };
        sim.report(node, vec![busy(1), busy(2)]);
    }
    let moves = |sim: &SimCluster| {
        let moves = propose_balance(&sim.context(&sim.world()), 5).moves;
        moves.iter().map(|one| format!("{}>{}", one.from, one.to)).collect::<Vec<_>>()
    };
    assert_eq!(moves(sim)[0], "a>c");
    define(sim, "fra", "");
    define(sim, "ams", "");
    assert_eq!(moves(sim), ["b>c"]);
}

#[test]
fn locations_are_gated() {
    assert_gate(SimCluster::new(), ClusterVersion::SelfService, |cx, _| {
        location::create(cx, &LocationId::trusted("fra"), &Location::default())
    });
}
