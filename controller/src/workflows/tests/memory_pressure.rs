//! Migrations off overcommitted nodes that are short of memory.

use drover_proto::agent::v1::{ObservedDomain, ObservedState};
use drover_proto::v1::DomainUsage;

use super::harness::{MIB, SimCluster};

/// Runs a minute in which three nodes, which can each allocate 4 GiB, have this much physical
/// memory and use these shares of it. Returns where the domain on `a` is migrating to.
fn destination(total_mib: u64, used_percent: [u64; 3]) -> Option<String> {
    let nodes = ["a", "b", "c"];
    let mut sim = SimCluster::with_nodes(&nodes);
    sim.running("vm", "a");
    let usage = Some(DomainUsage { memory_resident_bytes: 200 * MIB, ..Default::default() });
    sim.report(
        "a",
        vec![ObservedDomain { usage, ..sim.observed("vm", 1, ObservedState::Running) }],
    );
    for (node, percent) in nodes.into_iter().zip(used_percent) {
        sim.observe(node, |seen| {
            seen.usage.memory_total_bytes = total_mib * MIB;
            seen.usage.memory_used_bytes = total_mib * MIB / 100 * percent;
        });
    }
    (0..60).find_map(|_| {
        sim.pass_time(1000);
        nodes.iter().for_each(|node| sim.beat(node));
        sim.settle();
        sim.domain("vm").migration.map(|migration| migration.to)
    })
}

#[test]
fn a_domain_leaves_for_the_node_that_really_has_free_memory() {
    assert_eq!(destination(2048, [90, 70, 20]).as_deref(), Some("c"));
    assert_eq!(destination(2048, [90, 20, 70]).as_deref(), Some("b"));
}

#[test]
fn starting_domains_count_against_the_measured_memory() {
    let mut sim = SimCluster::with_nodes(&["a"]);
    sim.observe("a", |seen| {
        (seen.usage.memory_total_bytes, seen.usage.memory_used_bytes) = (2048 * MIB, 900 * MIB);
    });
    assert_eq!(["x", "y", "z"].map(|name| sim.create(name, "a").is_ok()), [true, true, false]);
}

#[test]
fn nothing_moves_without_pressure_overcommit_or_a_destination() {
    assert_eq!(destination(2048, [80, 20, 20]), None);
    assert_eq!(destination(4608, [90, 20, 20]), None);
    assert_eq!(destination(2048, [90, 70, 70]), None);
}
