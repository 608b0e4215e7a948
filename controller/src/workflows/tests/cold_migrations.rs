//! Cold migration: the desired state of both nodes, and every outcome.

use drover_proto::agent::v1::{ObservedState as S, ObservedVolume};
use drover_proto::v1::{
    DomainState, MigrationLimits, MigrationPhase, MoveState, OperationState, VolumeState,
};
use drover_types::{DomainId, NodeId};

use super::disks::{garbage, running, says, volume};
use super::harness::{SimCluster, ended, limits, split};
use crate::model::OperationRecord;
use crate::workflows::domain::start::start_domain;
use crate::workflows::domain::stop::stop_domain;
use crate::workflows::migration::{cold, migrate_domain};
use crate::workflows::node::drain;

/// `vm` is stopped on `a`, with a volume of 2 GiB.
pub(super) fn stopped() -> SimCluster {
    let mut sim = running();
    let id = DomainId::trusted("vm");
    sim.with(|cx| stop_domain(cx, &id, 0).map(split)).unwrap();
    let stopped = sim.observed("vm", 1, S::Stopped);
    sim.report("a", vec![stopped]);
    sim.settle();
    assert_eq!(sim.domain("vm").state(), DomainState::Stopped);
    sim
}

/// Like `stopped`, with a migration to `b` in progress.
fn moving() -> (SimCluster, OperationRecord) {
    let mut sim = stopped();
    let operation = sim.migrate("vm", "b").unwrap();
    sim.settle();
    (sim, operation)
}

fn at_a(sim: &mut SimCluster) {
    let stopped = sim.observed("vm", 1, S::Stopped);
    sim.report("a", vec![stopped]);
}

#[test]
fn owner_changes_after_volumes_are_copied() {
    let (mut sim, operation) = moving();
    let uid = volume(&sim).uid;
    assert_eq!(operation.state(), OperationState::Running);
    assert_eq!(sim.domain("vm").state(), DomainState::Stopped);
    // The destination is assigned only the volume, and the source keeps the domain.
    assert!(sim.desired("b").is_empty());
    let coming = sim.level("b").volumes;
    assert_eq!((coming[0].uid.as_str(), coming[0].copy_from.as_str()), (uid.as_str(), "a:7401"));
    assert!(coming[0].create && coming[0].image_digest.is_empty());
    assert_eq!(sim.desired("a").len(), 1);
    assert!(!sim.level("a").volumes[0].create);
    // Capacity is reserved.
    assert_eq!(sim.world().load_of(&NodeId::trusted("b")).unwrap().pools["ssd"], 2 << 30);
    let start = sim.with(|cx| start_domain(cx, &DomainId::trusted("vm"), false).map(split));
    assert!(start.unwrap_err().to_string().contains("is in progress on domains/vm"));

    says(&mut sim, "b", VolumeState::Creating);
    sim.report("b", vec![]);
    sim.settle();
    let stored = sim.operation(&operation.id);
    assert_eq!(stored.status_message, "copying volumes to nodes/b: 0 of 1 done");
    let m = sim.domain("vm").migration.unwrap();
    let detail = cold::progress(&sim.observed, &m, [volume(&sim)].iter()).unwrap();
    assert_eq!(detail, "volumes/vm-0: said so");

    // A new leader without reports resumes from the rows.
    sim.term += 1;
    sim.leader_since_ms = sim.now.mono_ms;
    sim.forget_reports();
    sim.settle();
    for name in ["a", "b"] {
        sim.hello(name, "boot-1");
    }
    at_a(&mut sim);

    says(&mut sim, "b", VolumeState::Ready);
    sim.report("b", vec![]);
    sim.settle();
    let stored = sim.operation(&operation.id);
    assert_eq!(stored.state(), OperationState::Succeeded, "{stored:?}");
    assert_eq!(stored.migration.unwrap().phase(), MigrationPhase::Done);
    let domain = sim.domain("vm");
    assert_eq!((domain.node.as_str(), domain.epoch), ("b", 2));
    assert_eq!((domain.state(), domain.migration), (DomainState::Stopped, None));
    assert_eq!(garbage(&sim), [format!("a/{uid}")]);
    assert!(!sim.level("b").volumes[0].create);
    assert_eq!(sim.desired("b").len(), 1);
    assert!(sim.desired("a").is_empty());
}

/// A READY report from before the destination's assignment is ignored.
#[test]
fn stale_reports_are_ignored() {
    let mut sim = stopped();
    let before = sim.state.revision();
    let operation = sim.migrate("vm", "b").unwrap();
    says(&mut sim, "b", VolumeState::Ready);
    sim.report_knowing("b", before, vec![]);
    sim.settle();
    assert_eq!(sim.operation(&operation.id).state(), OperationState::Running);
    assert_eq!(sim.domain("vm").node, "a");
}

/// Asserts that the domain can start on the source, and that the destination's copy is garbage.
fn stays(sim: &mut SimCluster, operation: &OperationRecord, state: OperationState, reason: &str) {
    let stored = sim.operation(&operation.id);
    assert_eq!(ended(&stored), (state, reason.to_owned()), "{stored:?}");
    let domain = sim.domain("vm");
    assert_eq!((domain.node.as_str(), domain.epoch), ("a", 1));
    assert_eq!((domain.state(), domain.migration), (DomainState::Stopped, None));
    assert_eq!(domain.operation, "");
    assert_eq!(garbage(sim), [format!("b/{}", volume(sim).uid)]);
    assert!(sim.level("b").volumes.is_empty());
    assert_eq!(sim.level("a").volumes.len(), 1);
}

#[test]
fn cancellation_leaves_the_domain_on_the_source() {
    let (mut sim, operation) = moving();
    sim.cancel(&operation.id).unwrap();
    sim.settle();
    stays(&mut sim, &operation, OperationState::Cancelled, "CANCELLED");

    // A second migration is accepted immediately, and does not reuse the first one's copy.
    let operation = sim.migrate("vm", "b").unwrap();
    says(&mut sim, "b", VolumeState::Ready);
    sim.report("b", vec![]);
    sim.settle();
    assert!(sim.level("b").volumes.is_empty());
    assert_eq!(sim.operation(&operation.id).state(), OperationState::Running);
    sim.volumes.remove("b");
    sim.report("b", vec![]);
    sim.settle();
    assert!(garbage(&sim).is_empty() && sim.level("b").volumes[0].create);
    says(&mut sim, "b", VolumeState::Ready);
    sim.report("b", vec![]);
    sim.settle();
    assert_eq!(sim.domain("vm").node, "b");
}

#[test]
fn failed_copy_aborts_the_migration() {
    let (mut sim, operation) = moving();
    says(&mut sim, "b", VolumeState::Failed);
    sim.report("b", vec![]);
    sim.settle();
    let error = sim.operation(&operation.id).error.unwrap();
    assert_eq!(error.message, "nodes/b: volumes/vm-0: said so");
    stays(&mut sim, &operation, OperationState::Failed, "DESTINATION_FAILED");
}

#[test]
fn timeout_leaves_the_domain_on_the_source() {
    let mut sim = stopped();
    let (id, to) = (DomainId::trusted("vm"), NodeId::trusted("b"));
    let limits = MigrationLimits::default();
    let operation = sim.with(|cx| migrate_domain(cx, &id, Some(&to), &limits).map(split)).unwrap();
    sim.settle();
    // 10 minutes and the disk's 2 GiB at 10 MiB/s, and a minute.
    let deadline = operation.deadline.unwrap().seconds * 1000;
    let wait = u64::try_from(deadline - sim.now.wall_ms).unwrap();
    assert!((860_000..870_000).contains(&wait), "{wait}");
    for _ in 0..wait / 10_000 {
        sim.pass_time(10_000);
        sim.beat("a");
        sim.beat("b");
        sim.settle();
    }
    assert_eq!(sim.operation(&operation.id).state(), OperationState::Running);
    sim.pass_time(10_000);
    sim.beat("a");
    sim.beat("b");
    sim.settle();
    stays(&mut sim, &operation, OperationState::Failed, "DEADLINE_EXCEEDED");
}

#[test]
fn lost_node_aborts_the_migration() {
    for (lost, other, reason) in [("a", "b", "SOURCE_LOST"), ("b", "a", "DESTINATION_LOST")] {
        let (mut sim, operation) = moving();
        // An agent restart does not make the node LOST.
        sim.pass_time(10_000);
        sim.settle();
        assert_eq!(sim.operation(&operation.id).state(), OperationState::Running);
        sim.pass_time(10_000);
        sim.beat(other);
        sim.settle();
        assert_eq!(sim.node(lost).state(), drover_proto::v1::NodeState::Lost);
        stays(&mut sim, &operation, OperationState::Failed, reason);
    }
}

#[test]
fn unready_volumes_are_not_copied() {
    let mut sim = stopped();
    let mut row = volume(&sim);
    row.set_state(VolumeState::Creating);
    assert!(sim.commit(&crate::store::Txn::new().put(&row)));
    let refused = sim.migrate("vm", "b").unwrap_err().to_string();
    assert!(refused.contains("volumes/vm-0 is being created: wait until it is READY"), "{refused}");
    row.set_state(VolumeState::Failed);
    row.state_reason = "lost".into();
    assert!(sim.commit(&crate::store::Txn::new().put(&row)));
    let refused = sim.migrate("vm", "b").unwrap_err().to_string();
    assert!(refused.contains("volumes/vm-0 has failed (lost)"), "{refused}");
}

#[test]
fn drain_migrates_stopped_domains() {
    let mut sim = stopped();
    let node = NodeId::trusted("a");
    let plan = {
        let world = sim.world();
        let cx = sim.context(&world);
        drain::propose_drain(&cx, &node, &limits()).unwrap()
    };
    assert!(plan.moves[0].reason.ends_with("cold migration, disks are copied"), "{plan:?}");
    assert!(plan.expected_time.as_secs() > 2, "{plan:?}");
    // The estimate uses the disk's allocated bytes, if known, instead of its size.
    let said = |allocated_bytes| ObservedVolume {
        uid: volume(&sim).uid,
        pool: "ssd".into(),
        state: VolumeState::Ready.into(),
        allocated_bytes,
        ..ObservedVolume::default()
    };
    let sparse = said(12 << 20);
    sim.volumes.insert("a".into(), vec![sparse]);
    sim.report("a", vec![]);
    let less = {
        let world = sim.world();
        let cx = sim.context(&world);
        drain::propose_drain(&cx, &node, &limits()).unwrap()
    };
    assert!(less.expected_time < plan.expected_time / 2, "{less:?}");
    let operation = sim
        .with(|cx| drain::begin_drain(cx, &node, &limits(), Some(3_600_000), false).map(split))
        .unwrap();
    sim.settle();
    let line = sim.operation(&operation.id).moves[0].r#move.clone().unwrap();
    assert_eq!(line.state(), MoveState::Moving);
    let said = ObservedVolume {
        uid: volume(&sim).uid,
        pool: "ssd".into(),
        state: VolumeState::Ready.into(),
        ..ObservedVolume::default()
    };
    sim.volumes.insert("b".into(), vec![said]);
    sim.report("b", vec![]);
    sim.settle();
    sim.report("a", vec![]);
    sim.settle();
    assert_eq!(sim.domain("vm").node, "b");
    assert_eq!(sim.operation(&operation.id).state(), OperationState::Succeeded);
}
