//! Deadlines that follow the progress of a copy.

use drover_proto::agent::v1::{MigrationProgress, MigrationRole, ObservedState};
use drover_proto::v1::{MigrationLimits, MigrationReport, OperationState, VolumeState};
use drover_types::{DomainId, NodeId};

use super::harness::{Observe as _, SimCluster, limits, split};
use super::{cold_migrations, disks};
use crate::model::MigrationStage;
use crate::workflows::migration::migrate_domain;
use crate::workflows::node::drain::{begin_drain, default_deadline};

const MINUTE_MS: u64 = 60_000;

/// Runs for some minutes, and calls `report` with the minute's number at the start of each.
fn run(sim: &mut SimCluster, minutes: u64, mut report: impl FnMut(&mut SimCluster, u64)) {
    for minute in 0..minutes {
        sim.pass_time(MINUTE_MS);
        ["a", "b"].into_iter().for_each(|node| sim.beat(node));
        report(sim, minute);
        sim.settle();
    }
}

/// Reports one more percent of the volume every 20 minutes.
fn fill_slowly(node: &'static str) -> impl FnMut(&mut SimCluster, u64) {
    move |sim, minute| {
        disks::says(sim, node, VolumeState::Creating);
        sim.volumes.get_mut(node).unwrap()[0].state_reason = format!("copying, {} %", minute / 20);
        sim.report(node, vec![]);
    }
}

fn assert_lasts_until_it_stalls(sim: &mut SimCluster, operation: &str, node: &'static str) {
    run(sim, 300, fill_slowly(node));
    assert_eq!(sim.operation(operation).state(), OperationState::Running);
    run(sim, 65, |_, _| {});
    assert_eq!(sim.operation(operation).error.unwrap().reason, "DEADLINE_EXCEEDED");
}

#[test]
fn a_slow_image_copy_continues_until_it_stalls() {
    let mut sim = disks::sim();
    let operation = disks::create(&mut sim, "vm", Some("b"), 2).unwrap();
    assert_lasts_until_it_stalls(&mut sim, &operation, "b");
}

#[test]
fn a_slow_cold_migration_continues_until_it_stalls() {
    let mut sim = cold_migrations::stopped();
    let (id, limits) = (DomainId::trusted("vm"), MigrationLimits::default());
    let operation = sim.with(|cx| migrate_domain(cx, &id, None, &limits).map(split)).unwrap();
    // The first percent must arrive within the deadline that the size gives.
    run(&mut sim, 2, |sim, minute| fill_slowly("b")(sim, 20 * (minute + 50)));
    assert_lasts_until_it_stalls(&mut sim, &operation.id, "b");
}

/// Drains `a`, and lets its domain's live migration send a byte a minute for three hours. Returns
/// the drain's id.
fn drain_slowly(sim: &mut SimCluster, limits: MigrationLimits, wait_ms: Option<i64>) -> String {
    sim.running("vm", "a");
    let node = NodeId::trusted("a");
    let drain = sim.with(|cx| begin_drain(cx, &node, &limits, wait_ms, false).map(split));
    sim.settle();
    let id = sim.domain("vm").migration.unwrap().id;
    let listening = sim.observed("vm", 2, ObservedState::Incoming);
    let listening =
        listening.migrating(&id, MigrationRole::Destination, MigrationProgress::Listening);
    sim.report("b", vec![listening]);
    sim.settle();
    run(sim, 180, |sim, bytes_sent| {
        let source = sim.observed("vm", 1, ObservedState::Running);
        let mut source = source.migrating(&id, MigrationRole::Source, MigrationProgress::Copying);
        source.migration.as_mut().unwrap().report =
            Some(MigrationReport { bytes_sent, ..MigrationReport::default() });
        sim.report("a", vec![source]);
    });
    drain.unwrap().id
}

fn stage(sim: &SimCluster) -> MigrationStage {
    sim.domain("vm").migration.unwrap().stage()
}

#[test]
fn a_slow_drain_continues_until_its_migration_stalls() {
    let mut sim = SimCluster::with_nodes(&["a", "b"]);
    let drain = drain_slowly(&mut sim, MigrationLimits::default(), None);
    assert_eq!(sim.operation(&drain).state(), OperationState::Running);
    assert_eq!(stage(&sim), MigrationStage::Copying);
    run(&mut sim, 11, |_, _| {});
    assert_eq!(stage(&sim), MigrationStage::Cancelling);
    run(&mut sim, 3, |_, _| {});
    assert_eq!(sim.operation(&drain).state(), OperationState::Failed);
}

#[test]
fn progress_does_not_move_a_deadline_that_the_caller_chose() {
    for (limits, wait_ms) in [(limits(), None), (MigrationLimits::default(), Some(3_600_000))] {
        let mut sim = SimCluster::with_nodes(&["a", "b"]);
        let drain = drain_slowly(&mut sim, limits, wait_ms);
        assert_eq!(sim.operation(&drain).state(), OperationState::Failed);
        assert_eq!(stage(&sim), MigrationStage::Cancelling);
    }
}

#[test]
fn a_drains_first_deadline_grows_with_its_plan() {
    let hours =
        |minutes| default_deadline(std::time::Duration::from_mins(minutes)).as_secs() / 3600;
    assert_eq!([0, 15, 270, 6000].map(hours), [1, 1, 18, 24]);
}
