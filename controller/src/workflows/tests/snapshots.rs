//! Snapshots: atomic creation, restore, migration and deletion.

use drover_proto::agent::v1::{ObservedSnapshot, ObservedState as S, ObservedVolume};
use drover_proto::v1::{
    DomainState, OperationState, PoolState, PowerState, SnapshotState, VolumeState,
};
use drover_types::{DomainId, NodeId, SnapshotId};

use super::cold_migrations::stopped;
use super::disks::{garbage, pool, running, says, volume};
use super::harness::{SimCluster, ended, limits, split};
use super::node_management::{declare, falls_silent};
use crate::model::{OperationRecord, SnapshotRecord, VolumeRecord};
use crate::store::Txn;
use crate::workflows::base::refusal::Refusal;
use crate::workflows::domain::attach::detach_volume;
use crate::workflows::domain::delete::delete_domain;
use crate::workflows::domain::snapshot;
use crate::workflows::domain::start::start_domain;
use crate::workflows::node::{drain, orphans, registry};
use crate::workflows::storage::unknown_data;

fn take(sim: &mut SimCluster, id: &str) -> Result<OperationRecord, Refusal> {
    let (id, domain) = (SnapshotId::trusted(id), DomainId::trusted("vm"));
    sim.with(|cx| snapshot::create_snapshot(cx, &id, &domain).map(split))
}

fn restore(sim: &mut SimCluster, id: &str) -> Result<OperationRecord, Refusal> {
    let id = SnapshotId::trusted(id);
    sim.with(|cx| snapshot::restore_snapshot(cx, &id, &[]).map(split))
}

fn delete(sim: &mut SimCluster, id: &str) -> Result<(), Refusal> {
    let id = SnapshotId::trusted(id);
    sim.with(|cx| snapshot::delete_snapshot(cx, &id, "").map(|txn| (txn, ())))
}

fn row(sim: &SimCluster, id: &str) -> Option<SnapshotRecord> {
    sim.view().get::<SnapshotRecord>(id).map(|row| row.value)
}

/// Reports all parts of the snapshot in this state from node `a`, with the domain unchanged.
fn report_parts(sim: &mut SimCluster, id: &str, state: SnapshotState, quiesced: bool) {
    let parts = row(sim, id).unwrap().parts.into_iter().map(|part| ObservedSnapshot {
        uid: part.uid,
        volume_uid: part.volume_uid,
        pool: part.pool,
        state: state.into(),
        state_reason: "said so".into(),
        quiesced,
        ..ObservedSnapshot::default()
    });
    sim.snapshots.insert("a".into(), parts.collect());
    again(sim);
}

/// Node `a` reports once more.
fn again(sim: &mut SimCluster) {
    let domain = sim.domain("vm");
    let state = match domain.desired_power() {
        PowerState::Running => S::Running,
        _ => S::Stopped,
    };
    let said = sim.observed("vm", domain.epoch, state);
    sim.report("a", vec![said]);
    sim.settle();
}

fn taken(sim: &mut SimCluster, id: &str) {
    let operation = take(sim, id).unwrap();
    sim.settle();
    report_parts(sim, id, SnapshotState::Ready, false);
    assert_eq!(sim.operation(&operation.id).state(), OperationState::Succeeded);
}

/// Asserts that only the snapshot's garbage rows remain, until the node removes the parts.
fn is_gone(sim: &mut SimCluster, parts: &[String]) {
    assert!(sim.level("a").snapshots.is_empty());
    let expected: Vec<String> = parts.iter().map(|uid| format!("a/{uid}")).collect();
    assert_eq!(garbage(sim), expected);
    let listed: Vec<String> =
        sim.level("a").garbage.into_iter().map(|garbage| garbage.snapshot_uid).collect();
    assert_eq!(listed, parts);
    // The first report still lists the parts; the second does not.
    again(sim);
    assert_eq!(garbage(sim), expected);
    sim.snapshots.clear();
    again(sim);
    assert!(garbage(sim).is_empty());
}

/// Like `is_gone`, for a cancelled snapshot whose parts may appear after a report that omits them.
fn is_gone_also_late(sim: &mut SimCluster, parts: &[String]) {
    let late = sim.snapshots.remove("a").unwrap_or_default();
    assert!(sim.level("a").snapshots.is_empty());
    let expected: Vec<String> = parts.iter().map(|uid| format!("a/{uid}")).collect();
    again(sim);
    assert_eq!(garbage(sim), expected, "nothing is there yet");
    sim.snapshots.insert("a".into(), late);
    sim.pass_time(20 * 60_000);
    again(sim);
    assert_eq!(garbage(sim), expected, "it has come");
    sim.snapshots.clear();
    again(sim);
    assert!(garbage(sim).is_empty());
}

fn parts(sim: &SimCluster, id: &str) -> Vec<String> {
    row(sim, id).unwrap().parts.into_iter().map(|part| part.uid).collect()
}

#[test]
fn snapshot_is_taken_once_and_kept() {
    let mut sim = running();
    let operation = take(&mut sim, "one").unwrap();
    sim.settle();
    let wanted = sim.level("a").snapshots;
    assert!(wanted[0].create);
    assert_eq!(wanted[0].domain_uid, sim.domain("vm").uid);
    assert_eq!(wanted[0].parts[0].volume_uid, volume(&sim).uid);
    // The domain is locked, and the snapshot's name is taken.
    assert!(
        sim.migrate("vm", "b").unwrap_err().to_string().contains("is in progress on domains/vm")
    );
    std::assert_matches!(take(&mut sim, "one"), Err(Refusal::AlreadyExists { .. }));
    let busy = delete(&mut sim, "one").unwrap_err();
    assert!(matches!(&busy, Refusal::Busy { name, .. } if name == "snapshots/one"), "{busy}");

    report_parts(&mut sim, "one", SnapshotState::Creating, false);
    assert_eq!(sim.operation(&operation.id).state(), OperationState::Running);
    report_parts(&mut sim, "one", SnapshotState::Ready, true);
    assert_eq!(sim.operation(&operation.id).state(), OperationState::Succeeded);
    let stored = row(&sim, "one").unwrap();
    assert_eq!((stored.state(), stored.quiesced), (SnapshotState::Ready, true));
    assert!(!sim.level("a").snapshots[0].create, "one that is missing now is lost");

    // The agent reports the snapshot as missing, and later finds it again.
    report_parts(&mut sim, "one", SnapshotState::Failed, false);
    let stored = row(&sim, "one").unwrap();
    assert_eq!(stored.state(), SnapshotState::Failed);
    assert_eq!(stored.state_reason, "volumes/vm-0: said so");
    assert!(restore(&mut sim, "one").unwrap_err().to_string().contains("stop it first"));
    report_parts(&mut sim, "one", SnapshotState::Ready, false);
    let stored = row(&sim, "one").unwrap();
    assert_eq!((stored.state(), stored.quiesced), (SnapshotState::Ready, true));

    let uids = parts(&sim, "one");
    delete(&mut sim, "one").unwrap();
    is_gone(&mut sim, &uids);
}

#[test]
fn a_snapshot_that_copies_continues_until_it_stalls() {
    let mut sim = running();
    let operation = take(&mut sim, "one").unwrap();
    sim.settle();
    report_parts(&mut sim, "one", SnapshotState::Creating, false);
    let minute = |sim: &mut SimCluster, bytes: u64| {
        sim.pass_time(60_000);
        let part = &mut sim.snapshots.get_mut("a").unwrap()[0];
        part.copied_bytes += bytes;
        part.state_reason = "copying the disks, 3 %".into();
        again(sim);
    };
    (0..60).for_each(|_| minute(&mut sim, 1));
    let stored = sim.operation(&operation.id);
    assert_eq!(stored.state(), OperationState::Running);
    assert!(stored.status_message.ends_with("copying the disks, 3 %"), "{}", stored.status_message);
    (0..11).for_each(|_| minute(&mut sim, 0));
    assert_eq!(sim.operation(&operation.id).error.unwrap().reason, "DEADLINE_EXCEEDED");
}

/// A failure, cancellation, timeout or lost node removes the row and any parts.
#[test]
fn failed_snapshot_is_cleaned_up() {
    for how in ["failed", "cancelled", "late", "lost"] {
        let mut sim = running();
        let operation = take(&mut sim, "one").unwrap();
        sim.settle();
        let uids = parts(&sim, "one");
        let (state, reason) = match how {
            "failed" => {
                report_parts(&mut sim, "one", SnapshotState::Failed, false);
                (OperationState::Failed, "SNAPSHOT_FAILED")
            }
            "cancelled" => {
                report_parts(&mut sim, "one", SnapshotState::Creating, false);
                sim.cancel(&operation.id).unwrap();
                sim.settle();
                (OperationState::Cancelled, "CANCELLED")
            }
            "late" => {
                for _ in 0..13 {
                    sim.pass_time(10_000);
                    sim.beat("a");
                    sim.beat("b");
                    sim.settle();
                }
                (OperationState::Failed, "DEADLINE_EXCEEDED")
            }
            _ => {
                sim.pass_time(20_000);
                sim.settle();
                (OperationState::Failed, "NODE_LOST")
            }
        };
        let stored = sim.operation(&operation.id);
        assert_eq!(ended(&stored), (state, reason.to_owned()), "{how}: {stored:?}");
        assert!(row(&sim, "one").is_none(), "{how}");
        assert_eq!(sim.domain("vm").operation, "", "{how}");
        // Whatever was made has to be removed.
        let parts = uids.iter().map(|uid| ObservedSnapshot {
            uid: uid.clone(),
            pool: "ssd".into(),
            ..ObservedSnapshot::default()
        });
        sim.snapshots.insert("a".into(), parts.collect());
        is_gone_also_late(&mut sim, &uids);
    }
}

/// A report that predates the request does not fail the snapshot.
#[test]
fn stale_reports_are_ignored() {
    let mut sim = running();
    let before = sim.state.revision();
    let operation = take(&mut sim, "one").unwrap();
    let part = row(&sim, "one").unwrap().parts.remove(0);
    let said = ObservedSnapshot {
        uid: part.uid,
        state: SnapshotState::Failed.into(),
        ..ObservedSnapshot::default()
    };
    sim.snapshots.insert("a".into(), vec![said]);
    let runs = sim.observed("vm", 1, S::Running);
    sim.report_knowing("a", before, vec![runs]);
    sim.settle();
    assert_eq!(sim.operation(&operation.id).state(), OperationState::Running);
}

#[test]
fn invalid_snapshot_requests_are_rejected() {
    let mut sim = running();
    let none = DomainId::trusted("none");
    let id = SnapshotId::trusted("one");
    let refused = sim.with(|cx| snapshot::create_snapshot(cx, &id, &none).map(split));
    assert_eq!(refused.unwrap_err(), Refusal::NotFound { name: "domains/none".into() });

    sim.pools.insert("a".into(), vec![pool(PoolState::Filling)]);
    again(&mut sim);
    let refused = take(&mut sim, "one").unwrap_err().to_string();
    assert!(refused.contains("pool ssd of nodes/a accepts no new volumes"), "{refused}");
    sim.pools.insert("a".into(), vec![pool(PoolState::Ready)]);
    again(&mut sim);

    for n in 0..snapshot::SNAPSHOTS_MAX {
        let stored = SnapshotRecord {
            id: format!("s{n}"),
            domain: "vm".into(),
            domain_uid: sim.domain("vm").uid,
            node: "a".into(),
            state: SnapshotState::Ready.into(),
            ..SnapshotRecord::default()
        };
        assert!(sim.commit(&Txn::new().put(&stored)));
    }
    let refused = take(&mut sim, "one").unwrap_err().to_string();
    assert!(refused.contains("has 64 snapshots"), "{refused}");
    // A node that is lost.
    sim.pass_time(20_000);
    sim.settle();
    let refused = take(&mut sim, "one").unwrap_err().to_string();
    assert!(refused.contains("domains/vm is LOST"), "{refused}");
}

#[test]
fn restoring_puts_new_volumes_in_the_place_of_the_old() {
    let mut sim = stopped();
    taken(&mut sim, "one");
    let (before, generation) = (volume(&sim), sim.domain("vm").generation_id);
    // The disk has grown since the snapshot.
    let grown = VolumeRecord { size_bytes: 2 * before.size_bytes, ..before.clone() };
    assert!(sim.commit(&Txn::new().put(&grown)));

    let operation = restore(&mut sim, "one").unwrap();
    sim.settle();
    let now = volume(&sim);
    assert_ne!(now.uid, before.uid);
    assert_eq!((now.state(), now.size_bytes), (VolumeState::Creating, grown.size_bytes));
    assert_ne!(sim.domain("vm").generation_id, generation);
    assert!(garbage(&sim).is_empty(), "the old content stays until the new one is complete");
    let wanted = sim.level("a").volumes.remove(0);
    let source = wanted.snapshot.unwrap();
    assert!(wanted.create && wanted.image_digest.is_empty());
    assert_eq!(source.snapshot_uid, parts(&sim, "one")[0]);
    assert_eq!(source.volume_uid, before.uid);
    // During a restore, the snapshot cannot be deleted and the operation cannot be cancelled.
    let refused = delete(&mut sim, "one").unwrap_err().to_string();
    assert!(refused.contains("is being restored to volumes/vm-0"), "{refused}");
    assert!(sim.cancel(&operation.id).is_err());
    let start = sim.with(|cx| start_domain(cx, &DomainId::trusted("vm"), false).map(split));
    std::assert_matches!(start, Err(Refusal::Busy { .. }));

    says(&mut sim, "a", VolumeState::Ready);
    again(&mut sim);
    let stored = sim.operation(&operation.id);
    assert_eq!(stored.state(), OperationState::Succeeded, "{stored:?}");
    assert_eq!((garbage(&sim), stored.undo), (vec![format!("a/{}", before.uid)], None));
    assert_eq!(sim.domain("vm").state(), DomainState::Stopped);
    assert_eq!(row(&sim, "one").unwrap().state(), SnapshotState::Ready);
    // A snapshot can be restored repeatedly.
    restore(&mut sim, "one").unwrap();
}

#[test]
fn a_failed_restore_puts_the_old_volumes_back() {
    for reason in ["RESTORE_FAILED", "NODE_LOST"] {
        let mut sim = stopped();
        taken(&mut sim, "one");
        let mut later = sim.domain("vm");
        later.instance_id = "later".into();
        assert!(sim.commit(&Txn::new().put(&later)));
        let before = volume(&sim);
        let operation = restore(&mut sim, "one").unwrap();
        sim.settle();
        let new = volume(&sim).uid;
        if reason == "NODE_LOST" {
            falls_silent(&mut sim, "a");
        } else {
            says(&mut sim, "a", VolumeState::Failed);
            again(&mut sim);
        }
        let stored = sim.operation(&operation.id);
        assert_eq!((ended(&stored), stored.undo), ((OperationState::Failed, reason.into()), None));
        assert_eq!((volume(&sim), sim.domain("vm").instance_id), (before, later.instance_id));
        assert_eq!(garbage(&sim), [format!("a/{new}")]);
    }
}

#[test]
fn local_snapshots_stay_behind_while_the_new_agent_cannot_copy_them() {
    let mut sim = stopped();
    taken(&mut sim, "one");
    taken(&mut sim, "two");
    let node = NodeId::trusted("a");
    let plan = {
        let world = sim.world();
        drain::propose_drain(&sim.context(&world), &node, &limits()).unwrap()
    };
    let reason = &plan.moves[0].reason;
    assert!(reason.ends_with("; its 2 snapshots are copied afterwards"), "{reason}");
    let operation = sim.migrate("vm", "b").unwrap();
    let text = "nodes/b is copying the volumes; its 2 snapshots are copied afterwards";
    assert_eq!(operation.status_message, text);
    sim.settle();
    says(&mut sim, "b", VolumeState::Ready);
    sim.report("b", vec![]);
    sim.settle();
    assert_eq!(sim.domain("vm").node, "b");
    // Only the snapshots remain in the source's desired state.
    assert_eq!(sim.level("a").snapshots.len(), 2);
    sim.volumes.remove("a");
    sim.report("a", vec![]);
    sim.settle();

    // A node with snapshots cannot be deleted.
    sim.observe(node.as_str(), |seen| seen.connected = false);
    let forget =
        |sim: &mut SimCluster| sim.with(|cx| registry::delete_node(cx, &node, "").map(|t| (t, ())));
    let refused = forget(&mut sim).unwrap_err().to_string();
    assert!(refused.contains("snapshots/one, snapshots/two"), "{refused}");

    // Deleting the domain deletes its snapshots on all nodes.
    let uids = [parts(&sim, "one"), parts(&sim, "two")].concat();
    let id = DomainId::trusted("vm");
    sim.with(|cx| delete_domain(cx, &id, "", false).map(split)).unwrap();
    sim.report("b", vec![]);
    sim.settle();
    assert!(row(&sim, "one").is_none() && row(&sim, "two").is_none());
    assert!(uids.iter().all(|uid| garbage(&sim).contains(&format!("a/{uid}"))));
    assert!(sim.level("a").snapshots.is_empty());
    // Deleting the node drops its garbage rows.
    sim.observe(node.as_str(), |seen| seen.connected = false);
    super::disks::add_image_copy(&mut sim, "b");
    forget(&mut sim).unwrap();
    sim.settle();
    assert!(garbage(&sim).iter().all(|id| !id.starts_with("a/")));
}

/// Snapshot `one` is on `a`, and its stopped domain on `b`. Node `c` is empty, and `a` is cordoned.
fn migrated() -> SimCluster {
    let mut sim = stopped();
    sim.pools.insert("c".into(), vec![pool(PoolState::Ready)]);
    sim.hello("c", "boot-1");
    taken(&mut sim, "one");
    sim.migrate("vm", "b").unwrap();
    for node in ["b", "a"] {
        report_volumes(&mut sim, node, VolumeState::Ready);
    }
    sim.with(|cx| registry::set_cordon(cx, &NodeId::trusted("a"), true)).unwrap();
    sim
}

/// The node reports the volumes that it has to create in this state.
fn report_volumes(sim: &mut SimCluster, node: &str, state: VolumeState) {
    let wanted = sim.level(node).volumes.into_iter().filter(|wanted| wanted.create);
    let volumes = wanted.map(|wanted| ObservedVolume {
        uid: wanted.uid,
        state: state.into(),
        ..Default::default()
    });
    sim.volumes.insert(node.into(), volumes.collect());
    sim.report(node, vec![]);
    sim.settle();
}

#[test]
fn a_snapshot_is_restored_on_another_node_also_after_a_host_died() {
    for node in ["b", "c"] {
        let mut sim = migrated();
        if node == "c" {
            falls_silent(&mut sim, "b");
            let refused = restore(&mut sim, "one").unwrap_err().to_string();
            assert!(refused.contains("vpsctl node declare-dead b"), "{refused}");
            declare(&mut sim, "b", true).unwrap();
            sim.settle();
        }
        let before = volume(&sim).uid;
        let operation = restore(&mut sim, "one").unwrap();
        let clone = sim.level("a").volumes.remove(0);
        assert_eq!(clone.snapshot.unwrap().snapshot_uid, parts(&sim, "one")[0]);
        std::assert_matches!(delete(&mut sim, "one"), Err(Refusal::Busy { .. }));
        report_volumes(&mut sim, "a", VolumeState::Ready);

        let copy = sim.level(node).volumes.remove(1);
        assert_eq!((&copy.uid, copy.copy_from.as_str()), (&clone.uid, "a:7401"));
        let reader =
            snapshot::transfer::readers(&sim.world(), &NodeId::trusted("a")).next().unwrap();
        assert_eq!((&reader.volume_uid, reader.node.as_str()), (&clone.uid, node));
        assert_eq!(volume(&sim).uid, before);
        report_volumes(&mut sim, node, VolumeState::Ready);

        assert_eq!(sim.operation(&operation.id).state(), OperationState::Succeeded);
        assert_eq!(
            (volume(&sim).uid, sim.domain("vm").state()),
            (clone.uid.clone(), DomainState::Stopped)
        );
        assert!(garbage(&sim).contains(&format!("a/{}", clone.uid)));
        // A dead node keeps the previous data.
        assert_eq!(garbage(&sim).contains(&format!("b/{before}")), node == "b");
        sim.with(|cx| start_domain(cx, &DomainId::trusted("vm"), false).map(split)).unwrap();
    }
}

#[test]
fn a_failed_transfer_leaves_the_disks_unchanged() {
    for reason in ["NODE_LOST", "RESTORE_FAILED"] {
        let mut sim = migrated();
        let before = volume(&sim);
        let operation = restore(&mut sim, "one").unwrap();
        let clone = sim.level("a").volumes.remove(0).uid;
        report_volumes(&mut sim, "a", VolumeState::Ready);
        match reason {
            "NODE_LOST" => falls_silent(&mut sim, "a"),
            _ => report_volumes(&mut sim, "b", VolumeState::Failed),
        }
        assert_eq!(ended(&sim.operation(&operation.id)), (OperationState::Failed, reason.into()));
        assert_eq!(volume(&sim), before);
        assert_eq!(garbage(&sim), [format!("a/{clone}"), format!("b/{clone}")]);
        delete(&mut sim, "one").unwrap();
    }
}

#[test]
fn a_saved_domain_of_a_dead_host_can_be_restored() {
    let mut sim = migrated();
    let memory = VolumeRecord { id: "vm-memory".into(), uid: "memory".into(), ..volume(&sim) };
    let mut saved = sim.domain("vm");
    saved.memory_volume.clone_from(&memory.id);
    saved.set_desired_power(PowerState::Saved);
    saved.set_state(DomainState::Saved);
    assert!(sim.commit(&Txn::new().put(&saved).put(&memory)));
    falls_silent(&mut sim, "b");
    declare(&mut sim, "b", true).unwrap();
    sim.settle();
    restore(&mut sim, "one").unwrap();
    for node in ["a", "c"] {
        report_volumes(&mut sim, node, VolumeState::Ready);
    }
    assert_eq!(sim.domain("vm").memory_volume, "");
    sim.with(|cx| start_domain(cx, &DomainId::trusted("vm"), false).map(split)).unwrap();
}

#[test]
fn a_lost_domain_is_not_asked_to_stop() {
    let mut sim = running();
    taken(&mut sim, "one");
    falls_silent(&mut sim, "a");
    let forget =
        sim.with(|cx| registry::delete_node(cx, &NodeId::trusted("a"), "").map(|txn| (txn, ())));
    for refused in [restore(&mut sim, "one").unwrap_err(), forget.unwrap_err()] {
        assert!(refused.to_string().contains("vpsctl node declare-dead a"), "{refused}");
    }
}

/// A restore skips disks that are not in the snapshot or are no longer attached.
#[test]
fn only_attached_disks_are_restored() {
    let mut sim = stopped();
    taken(&mut sim, "one");
    let id = drover_types::VolumeId::trusted("vm-0");
    sim.with(|cx| detach_volume(cx, &id, "").map(|txn| (txn, ()))).unwrap();
    sim.settle();
    let before = volume(&sim);
    let refused = restore(&mut sim, "one").unwrap_err().to_string();
    assert!(
        refused.contains("contains volumes/vm-0, none of which is still attached"),
        "{refused}"
    );
    assert_eq!(volume(&sim), before);
}

/// A snapshot must not stay CREATING without its operation.
#[test]
fn abandoned_snapshot_is_removed() {
    let mut sim = running();
    let operation = take(&mut sim, "one").unwrap();
    sim.settle();
    let uids = parts(&sim, "one");
    assert!(sim.commit(&Txn::new().delete::<OperationRecord>(operation.id)));
    sim.settle();
    assert!(row(&sim, "one").is_none());
    let part = ObservedSnapshot { uid: uids[0].clone(), ..ObservedSnapshot::default() };
    sim.snapshots.insert("a".into(), vec![part]);
    is_gone_also_late(&mut sim, &uids);
}

#[test]
fn snapshot_data_without_a_record_is_found_and_can_be_deleted() {
    let mut sim = running();
    let node = NodeId::trusted("a");
    let unknown = |sim: &SimCluster| unknown_data::find(&sim.world(), &sim.observed, &node);
    taken(&mut sim, "one");
    assert!(unknown(&sim).is_empty());
    assert!(sim.commit(&Txn::new().delete::<SnapshotRecord>("one".to_owned())));
    let (uid, view) = (unknown(&sim).remove(0).uid, sim.view());
    sim.with(|cx| orphans::resolve(cx, &view, &node, &uid, true).map(|txn| (txn, ()))).unwrap();
    assert_eq!(garbage(&sim), [format!("a/{uid}")]);
    assert!(unknown(&sim).is_empty());
}
