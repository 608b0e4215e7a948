//! Snapshots that follow their domain, and migrations into another pool.

use drover_proto::agent::v1::{MigrationProgress, MigrationRole, ObservedState};
use drover_proto::v1::{DrainState, OperationState, VolumeState};
use drover_types::{DomainId, NodeId, SnapshotId};

use super::harness::{Observe, ended, limits, split};
use super::obedient::{HOUR_MS, Obedient};
use crate::model::{DomainRecord, OperationRecord, SnapshotRecord};
use crate::store::Txn;
use crate::workflows::Refusal;
use crate::workflows::domain::snapshot::{
    create_snapshot, delete_snapshot, relocate, restore_snapshot,
};
use crate::workflows::domain::stop::stop_domain;
use crate::workflows::migration::{PoolChange, migrate_to_pool};
use crate::workflows::node::drain::{begin_drain, end_maintenance};

/// A stopped domain on `a`, with the snapshots `old` and `new`.
fn cluster() -> Obedient {
    cluster_of(&["a", "b"])
}

fn cluster_of(nodes: &[&'static str]) -> Obedient {
    let (mut cluster, web) = (Obedient::new(nodes), DomainId::trusted("web"));
    cluster.domain("web", "a", "ssd", |_| {});
    for id in ["old", "new"] {
        cluster
            .sim
            .with(|cx| create_snapshot(cx, &SnapshotId::trusted(id), &web).map(split))
            .unwrap();
        cluster.work();
    }
    cluster.sim.with(|cx| stop_domain(cx, &web, 0).map(split)).unwrap();
    cluster.work();
    cluster
}

fn drain(cluster: &mut Obedient, maintenance: bool) -> OperationRecord {
    drain_node(cluster, "a", maintenance)
}

fn drain_node(cluster: &mut Obedient, node: &str, maintenance: bool) -> OperationRecord {
    let node = NodeId::trusted(node);
    let begun =
        cluster.sim.with(|cx| begin_drain(cx, &node, &limits(), None, maintenance).map(split));
    cluster.work();
    begun.unwrap()
}

fn snapshot(cluster: &Obedient, id: &str) -> SnapshotRecord {
    cluster.sim.view().get::<SnapshotRecord>(id).unwrap().value
}

fn move_to_ceph(cluster: &mut Obedient) -> OperationRecord {
    let change = PoolChange { pool: "ceph".into(), disks: vec![] };
    let web = DomainId::trusted("web");
    cluster.sim.with(|cx| migrate_to_pool(cx, &web, None, &limits(), change).map(split)).unwrap()
}

#[test]
fn a_drain_waits_for_snapshots_which_are_copied_newest_first_onto_each_other() {
    let mut cluster = cluster();
    cluster.copies = VolumeState::Creating;
    let operation = drain(&mut cluster, false);
    assert!(operation.moves[0].r#move.as_ref().unwrap().reason.contains("2 snapshots are copied"));
    assert_eq!(
        (cluster.sim.domain("web").node.as_str(), cluster.sim.node("a").drain_state()),
        ("b", DrainState::Draining)
    );
    let copy = |cluster: &Obedient| {
        let wanted = relocate::wanted(&cluster.sim.world(), &NodeId::trusted("b"));
        assert_eq!(wanted.len(), 1);
        wanted[0].parts[0].copy_from.clone().unwrap()
    };
    let first = copy(&cluster);
    assert_eq!(first.source.unwrap().snapshot_uid, snapshot(&cluster, "new").parts[0].uid);
    assert_eq!(first.base.unwrap().snapshot_uid, "", "the disk itself");
    assert_eq!(relocate::readers(&cluster.sim.world(), &NodeId::trusted("a"))[0].node, "b");

    cluster.copies = VolumeState::Ready;
    cluster.round();
    assert_eq!(copy(&cluster).base.unwrap().snapshot_uid, snapshot(&cluster, "new").parts[0].uid);
    cluster.work();
    assert_eq!(cluster.sim.operation(&operation.id).state(), OperationState::Succeeded);
    assert_eq!(cluster.sim.level("a"), Default::default());
}

#[test]
fn a_failed_copy_keeps_the_snapshot_ends_the_drain_and_is_retried() {
    let mut cluster = cluster();
    let before = snapshot(&cluster, "old").parts;
    cluster.copies = VolumeState::Failed;
    let operation = drain(&mut cluster, false);
    assert_eq!(ended(&cluster.sim.operation(&operation.id)).1, "BLOCKED");
    assert_eq!(
        (snapshot(&cluster, "old").node.as_str(), snapshot(&cluster, "old").parts),
        ("a", before)
    );

    cluster.copies = VolumeState::Creating;
    cluster.wait(5 * 60_000);
    let copy = snapshot(&cluster, "new").relocation.unwrap().parts[0].uid.clone();
    cluster.sim.with(|cx| Ok((delete_snapshot(cx, &SnapshotId::trusted("new"), "")?, ()))).unwrap();
    assert!(cluster.sim.level("b").garbage.iter().any(|garbage| garbage.snapshot_uid == copy));
    cluster.copies = VolumeState::Ready;
    cluster.work();
    assert_eq!(snapshot(&cluster, "old").node, "b");
}

#[test]
fn snapshots_stay_on_a_node_in_maintenance() {
    let mut cluster = cluster();
    let operation = drain(&mut cluster, true);
    assert_eq!(cluster.sim.operation(&operation.id).state(), OperationState::Succeeded);
    assert_eq!(
        (cluster.sim.domain("web").node.as_str(), cluster.sim.level("a").snapshots.len()),
        ("b", 2)
    );
}

fn end(cluster: &mut Obedient, leave_domains: bool) -> Result<OperationRecord, Refusal> {
    let node = NodeId::trusted("a");
    cluster.sim.with(|cx| end_maintenance(cx, &node, &limits(), "", leave_domains).map(split))
}

/// Ends the maintenance of `a`, and cancels the return before it has begun.
fn cancel_return(cluster: &mut Obedient) {
    let operation = end(cluster, false).unwrap();
    cluster.sim.cancel(&operation.id).unwrap();
    cluster.work();
}

#[test]
fn a_home_ends_with_its_maintenance() {
    for ending in ["leave", "drain", "cancel"] {
        let mut cluster = cluster();
        drain(&mut cluster, true);
        assert_eq!(cluster.sim.domain("web").home, "a");
        match ending {
            "leave" => drop(end(&mut cluster, true).unwrap()),
            "drain" => drop(drain(&mut cluster, false)),
            _ => {
                cancel_return(&mut cluster);
                cluster.sim.pass_time(25 * HOUR_MS);
            }
        }
        cluster.work();
        let web = cluster.sim.domain("web");
        assert_eq!((web.node.as_str(), web.home.as_str()), ("b", ""), "{ending}");
        assert!(web.bases.is_empty(), "{ending}");
        assert_eq!(snapshot(&cluster, "old").node, "b", "{ending}");
        assert!(end(&mut cluster, false).is_err(), "{ending}");
    }
}

#[test]
fn a_stored_home_without_a_maintenance_is_removed() {
    for home in ["b", "deleted"] {
        let mut cluster = cluster();
        cluster.sim.raise_version();
        let stale = DomainRecord { home: home.into(), ..cluster.sim.domain("web") };
        assert!(cluster.sim.commit(&Txn::new().put(&stale)));
        cluster.work();
        assert_eq!(cluster.sim.domain("web").home, "");
    }
}

#[test]
fn a_home_outlasts_a_drain_of_the_interim_node_and_a_cancelled_return() {
    let mut cluster = cluster_of(&["a", "b", "d"]);
    drain(&mut cluster, true);
    let interim = cluster.sim.domain("web").node;
    drain_node(&mut cluster, &interim, false);
    cancel_return(&mut cluster);
    let web = cluster.sim.domain("web");
    assert!(web.node != interim && web.node != "a" && web.home == "a", "{web:?}");
    end(&mut cluster, false).unwrap();
    cluster.work();
    let web = cluster.sim.domain("web");
    assert_eq!((web.node.as_str(), web.home.as_str()), ("a", ""));
}

#[test]
fn a_drain_fails_while_a_snapshot_cannot_leave() {
    let mut cluster = cluster();
    drain(&mut cluster, true);
    cluster.lose("b");
    let operation = drain(&mut cluster, false);
    let error = cluster.sim.operation(&operation.id).error.unwrap();
    assert!(error.message.contains("snapshots/old: its domain is on nodes/b"), "{error:?}");
}

#[test]
fn a_stopped_domain_moves_into_another_pool_and_its_snapshots_follow() {
    let mut cluster = cluster();
    let old = cluster.volume("web-0");
    cluster.copies = VolumeState::Creating;
    move_to_ceph(&mut cluster);
    let wanted = cluster.sim.level("b").volumes.remove(0);
    assert_eq!((wanted.pool.as_str(), wanted.copy_source.unwrap().volume_uid), ("ceph", old.uid));
    cluster.work();
    let new = cluster.volume("web-0");
    assert_eq!((new.pool.as_str(), new.uid, new.serial), ("ceph", wanted.uid, old.serial));
    let restore = |cluster: &mut Obedient| {
        cluster.sim.with(|cx| restore_snapshot(cx, &SnapshotId::trusted("old"), &[]).map(split))
    };
    assert!(restore(&mut cluster).unwrap_err().to_string().contains("has not followed"));
    cluster.copies = VolumeState::Ready;
    cluster.work();
    assert_eq!(snapshot(&cluster, "old").parts[0].pool, "ceph");
    restore(&mut cluster).unwrap();
}

#[test]
fn a_live_pool_change_discards_exactly_the_volume_that_is_not_used() {
    for outcome in [MigrationProgress::Succeeded, MigrationProgress::Failed] {
        let mut cluster = Obedient::new(&["a", "b"]);
        cluster.domain("web", "a", "ssd", |_| {});
        let operation = move_to_ceph(&mut cluster);
        let sim = &mut cluster.sim;
        let [from, to] =
            ["a", "b"].map(|node| sim.assignment(node, "web").unwrap().disks.remove(0));
        assert!(
            from.copied
                && to.copied
                && from.serial == to.serial
                && from.volume_uid != to.volume_uid
        );
        assert!(sim.level("b").volumes[0].create);

        let mut report = |node, epoch, state, role, progress| {
            let domain = sim.observed("web", epoch, state).migrating(&operation.id, role, progress);
            sim.report(node, vec![domain]);
            sim.settle();
        };
        report(
            "b",
            2,
            ObservedState::Incoming,
            MigrationRole::Destination,
            MigrationProgress::Listening,
        );
        let (kept, discarded, node) = match outcome {
            MigrationProgress::Succeeded => {
                report("b", 2, ObservedState::Running, MigrationRole::Destination, outcome);
                report("a", 1, ObservedState::HandedOver, MigrationRole::Source, outcome);
                (to, from, "a")
            }
            _ => {
                report("a", 1, ObservedState::Running, MigrationRole::Source, outcome);
                (from, to, "b")
            }
        };
        let garbage =
            cluster.sim.world().garbage.values().map(|row| row.value.clone()).collect::<Vec<_>>();
        let garbage: Vec<_> =
            garbage.iter().map(|row| (row.node.as_str(), &row.pool, &row.volume_uid)).collect();
        assert_eq!(garbage, [(node, &discarded.pool, &discarded.volume_uid)]);
        assert_eq!(cluster.volume("web-0").uid, kept.volume_uid);
        assert_eq!(cluster.sim.domain("web").spec.unwrap().disks[0].pool, kept.pool);
    }
}
