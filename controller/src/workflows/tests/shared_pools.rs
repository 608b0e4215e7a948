//! Shared pools: volumes are not copied, survive a node's cleanup, and are counted once.

use drover_proto::agent::v1::{
    MigrationProgress as P, MigrationRole, ObservedPool, ObservedState as S,
};
use drover_proto::v1::{Disk, DomainState, OperationState, PoolState, SnapshotState, VolumeState};
use drover_types::{DomainId, NodeId};

use super::disks::{garbage, pool, says, volume};
use super::harness::{MIB, Observe, SimCluster, new_domain, split};
use crate::model::{SnapshotPart, SnapshotRecord, VolumeRecord};
use crate::scheduler::{DrainOptions, plan_drain};
use crate::store::Txn;
use crate::workflows::domain::create::create_domain;
use crate::workflows::domain::delete::delete_domain;
use crate::workflows::domain::stop::stop_domain;

const GIB: u64 = 1 << 30;
const UID: &str = "0b6c9c0e-0000-4000-8000-000000000001";

fn shared() -> ObservedPool {
    ObservedPool { shared_uid: UID.into(), ..pool(PoolState::Ready) }
}

/// Nodes `a` and `b` share a pool of 10 GiB, `c` has one of its own by the same id; `vm` runs on
/// `a` with a volume of 2 GiB.
pub(super) fn running() -> SimCluster {
    let mut sim = SimCluster::new();
    for name in ["a", "b", "c"] {
        let its = if name == "c" { pool(PoolState::Ready) } else { shared() };
        sim.pools.insert(name.into(), vec![its]);
        sim.hello(name, "boot-1");
    }
    // Nothing is placed in the pool until its shared uid is recorded.
    let refused = create(&mut sim, "vm").unwrap_err();
    assert!(refused.contains("pool ssd is still being registered"), "{refused}");
    sim.settle();
    assert_eq!(sim.node("a").shared_pools["ssd"], UID);
    assert!(sim.node("c").shared_pools.is_empty());
    create(&mut sim, "vm").unwrap();
    says(&mut sim, "a", VolumeState::Ready);
    let domain = sim.observed("vm", 1, S::Running);
    sim.report("a", vec![domain]);
    sim.settle();
    assert_eq!(sim.domain("vm").state(), DomainState::Running);
    sim
}

fn create(sim: &mut SimCluster, id: &str) -> Result<(), String> {
    let mut new = new_domain(id, Some("a"));
    new.spec.disks = vec![Disk { size_bytes: 2 * GIB, ..Disk::default() }];
    let created = sim.with(|cx| create_domain(cx, &new).map(split));
    created.map(|_| ()).map_err(|err| err.to_string())
}

fn stopped() -> SimCluster {
    let mut sim = running();
    let id = DomainId::trusted("vm");
    sim.with(|cx| stop_domain(cx, &id, 0).map(split)).unwrap();
    let stopped = sim.observed("vm", 1, S::Stopped);
    sim.report("a", vec![stopped]);
    sim.settle();
    sim
}

/// A snapshot of its volume, on `a`.
fn with_snapshot(sim: &mut SimCluster) {
    let (domain, volume) = (sim.domain("vm"), volume(sim));
    let part = SnapshotPart {
        uid: "part".into(),
        volume: volume.id,
        volume_uid: volume.uid,
        pool: volume.pool,
        size_bytes: volume.size_bytes,
        ..SnapshotPart::default()
    };
    let row = SnapshotRecord {
        id: "one".into(),
        domain: domain.id,
        domain_uid: domain.uid,
        node: "a".into(),
        state: SnapshotState::Ready.into(),
        parts: vec![part],
        ..SnapshotRecord::default()
    };
    assert!(sim.commit(&Txn::new().put(&row)));
}

fn allocated_gib(sim: &SimCluster) -> [u64; 3] {
    let view = sim.cluster_view();
    ["a", "b", "c"]
        .map(|node| view.nodes[&NodeId::trusted(node)].pools["ssd"].allocated_bytes / GIB)
}

/// Reports a successful switchover to `b` from both nodes.
fn switches_over(sim: &mut SimCluster, id: &str, epoch: u64) {
    says(sim, "b", VolumeState::Ready);
    let listening = sim.observed("vm", epoch, S::Incoming);
    let listening = listening.migrating(id, MigrationRole::Destination, P::Listening);
    sim.report("b", vec![listening]);
    sim.settle();
    let ran = sim.observed("vm", epoch, S::Running);
    sim.report("b", vec![ran.migrating(id, MigrationRole::Destination, P::Succeeded)]);
    let over = sim.observed("vm", 1, S::HandedOver);
    sim.report("a", vec![over.migrating(id, MigrationRole::Source, P::Succeeded)]);
    sim.settle();
}

#[test]
fn a_running_domain_moves_without_its_volume() {
    let mut sim = running();
    with_snapshot(&mut sim);
    assert_eq!(allocated_gib(&sim), [4, 4, 0], "the volume and its snapshot");
    let operation = sim.migrate("vm", "b").unwrap();
    assert_eq!(operation.status_message, "preparing nodes/b", "nothing stays behind");
    sim.settle();
    assert_eq!(allocated_gib(&sim), [4, 4, 0], "once, on its way too");
    let there = sim.level("b").volumes;
    assert!(!there[0].create && there[0].copy_from.is_empty(), "{there:?}");
    assert_eq!(there[0].shared_uid, UID);
    switches_over(&mut sim, &operation.id, 2);
    assert_eq!(sim.operation(&operation.id).state(), OperationState::Succeeded);
    assert_eq!(sim.domain("vm").node, "b");
    assert!(garbage(&sim).is_empty());
    assert_eq!((sim.level("a").snapshots.len(), sim.level("b").snapshots.len()), (0, 1));
    // A late report of the source makes nothing garbage either.
    says(&mut sim, "a", VolumeState::Ready);
    sim.report("a", vec![]);
    sim.settle();
    assert!(garbage(&sim).is_empty());
}

/// Holds even if the source is lost and a new leader has no pool reports.
#[test]
fn pool_sharing_is_persisted() {
    let mut sim = running();
    let id = sim.migrate("vm", "b").unwrap().id;
    sim.settle();
    sim.term += 1;
    sim.leader_since_ms = sim.now.mono_ms;
    sim.forget_reports();
    sim.pools.clear();
    for name in ["a", "b"] {
        sim.hello(name, "boot-1");
    }
    switches_over(&mut sim, &id, 2);
    assert_eq!(sim.domain("vm").node, "b");
    assert!(garbage(&sim).is_empty());
    assert_eq!(sim.node("a").shared_pools["ssd"], UID);
}

#[test]
fn a_move_that_fails_removes_nothing() {
    let mut sim = running();
    let id = sim.migrate("vm", "b").unwrap().id;
    sim.settle();
    // Later changes to the pool's identity do not affect the migration.
    sim.pools.insert("b".into(), vec![pool(PoolState::Ready)]);
    let failed =
        sim.observed("vm", 2, S::Failed).migrating(&id, MigrationRole::Destination, P::Failed);
    sim.report("b", vec![failed]);
    sim.settle();
    assert_eq!(sim.operation(&id).state(), OperationState::Failed);
    assert!(garbage(&sim).is_empty());
    assert_eq!(sim.domain("vm").node, "a");
}

/// Pools with the same id are not necessarily shared.
#[test]
fn leaving_a_shared_pool_requires_a_stopped_domain() {
    let mut sim = running();
    let refused = sim.migrate("vm", "c").unwrap_err().to_string();
    assert!(
        refused.contains("pool ssd is local, but the domain's is shared; stop the domain"),
        "{refused}"
    );

    let mut sim = stopped();
    with_snapshot(&mut sim);
    let uid = volume(&sim).uid;
    let operation = sim.migrate("vm", "c").unwrap();
    let text = "nodes/c is copying the volumes; its snapshot is copied afterwards";
    assert_eq!(operation.status_message, text);
    sim.settle();
    assert_eq!(sim.level("c").volumes[0].copy_from, "a:7401");
    assert_eq!(allocated_gib(&sim), [4, 4, 2]);
    says(&mut sim, "c", VolumeState::Ready);
    sim.report("c", vec![]);
    sim.settle();
    assert_eq!(sim.domain("vm").node, "c");
    assert_eq!(garbage(&sim), [format!("a/{uid}")]);
    assert_eq!(sim.level("a").garbage[0].shared_uid, UID);
    assert_eq!(sim.level("a").snapshots.len(), 1);
}

/// Otherwise `a`, if it is cut off, deletes the volume again after `b` has copied it back.
#[test]
fn a_volume_returns_only_after_the_node_that_removed_it_has_dropped_the_order() {
    let mut sim = stopped();
    sim.migrate("vm", "c").unwrap();
    sim.settle();
    says(&mut sim, "c", VolumeState::Ready);
    sim.report("c", vec![]);
    sim.settle();
    sim.volumes.remove("a");
    sim.report("a", vec![]);
    sim.settle();
    assert!(sim.level("a").garbage.is_empty());

    sim.migrate("vm", "b").unwrap();
    sim.settle();
    assert!(sim.level("b").volumes.is_empty());
    sim.report("a", vec![]);
    sim.settle();
    assert_eq!(sim.level("b").volumes[0].copy_from, "c:7401");
}

#[test]
fn a_stopped_domain_moves_when_its_volume_was_seen_there() {
    let mut sim = stopped();
    with_snapshot(&mut sim);
    let operation = sim.migrate("vm", "b").unwrap();
    assert_eq!(operation.status_message, "nodes/b is checking access to the shared volumes");
    sim.settle();
    let there = sim.level("b").volumes;
    assert!(!there[0].create && there[0].copy_from.is_empty(), "{there:?}");
    says(&mut sim, "b", VolumeState::Ready);
    sim.report("b", vec![]);
    sim.settle();
    assert_eq!(sim.operation(&operation.id).state(), OperationState::Succeeded);
    assert_eq!(sim.domain("vm").node, "b");
    assert!(garbage(&sim).is_empty());
    assert_eq!(sim.level("b").snapshots.len(), 1);

    // Migrating back fails, because the destination cannot find the volume.
    let operation = sim.migrate("vm", "a").unwrap();
    sim.settle();
    says(&mut sim, "a", VolumeState::Failed);
    sim.report("a", vec![]);
    sim.settle();
    assert_eq!(sim.operation(&operation.id).state(), OperationState::Failed);
    assert_eq!(sim.domain("vm").node, "b");
    assert!(garbage(&sim).is_empty());
}

/// One of the domain's disks is in a local pool.
#[test]
fn only_local_volumes_are_copied() {
    let mut sim = SimCluster::new();
    for name in ["a", "b"] {
        let own = ObservedPool { id: "own".into(), ..pool(PoolState::Ready) };
        sim.pools.insert(name.into(), vec![own, shared()]);
        sim.hello(name, "boot-1");
    }
    sim.settle();
    let mut new = new_domain("vm", Some("a"));
    let disk = |pool: &str| Disk { size_bytes: GIB, pool: pool.into(), ..Disk::default() };
    new.spec.disks = vec![disk("own"), disk("ssd")];
    sim.with(|cx| create_domain(cx, &new).map(split)).unwrap();
    let rows = ["vm-0", "vm-1"].map(|id| sim.view().get::<VolumeRecord>(id).unwrap().value);
    let said = rows.iter().map(|row| drover_proto::agent::v1::ObservedVolume {
        uid: row.uid.clone(),
        pool: row.pool.clone(),
        state: VolumeState::Ready.into(),
        ..Default::default()
    });
    let said: Vec<_> = said.collect();
    sim.volumes.insert("a".into(), said.clone());
    let domain = sim.observed("vm", 1, S::Running);
    sim.report("a", vec![domain]);
    sim.settle();

    let plan = plan_drain(&sim.cluster_view(), &NodeId::trusted("a"), &DrainOptions::default());
    let line = &plan.moves[0].reason;
    assert!(line.ends_with("; some of its disks are shared and not copied"), "{line}");
    let id = sim.migrate("vm", "b").unwrap().id;
    sim.settle();
    let made: Vec<bool> = sim.level("b").volumes.iter().map(|volume| volume.create).collect();
    assert_eq!(made, [true, false]);
    sim.volumes.insert("b".into(), said);
    let listening = sim.observed("vm", 2, S::Incoming);
    let listening = listening.migrating(&id, MigrationRole::Destination, P::Listening);
    sim.report("b", vec![listening]);
    sim.settle();
    let ran = sim.observed("vm", 2, S::Running);
    sim.report("b", vec![ran.migrating(&id, MigrationRole::Destination, P::Succeeded)]);
    let over = sim.observed("vm", 1, S::HandedOver);
    sim.report("a", vec![over.migrating(&id, MigrationRole::Source, P::Succeeded)]);
    sim.settle();
    assert_eq!(garbage(&sim), [format!("a/{}", rows[0].uid)]);
}

/// The node that should remove a volume is lost: another one that shares the pool removes it. The
/// garbage's rows stay until the lost node reports again, and for a while: it might be about to
/// create the volume.
#[test]
fn any_node_that_shares_the_pool_can_remove_garbage() {
    let mut sim = stopped();
    let uid = volume(&sim).uid;
    let id = DomainId::trusted("vm");
    sim.with(|cx| delete_domain(cx, &id, "", true).map(split)).unwrap();
    sim.report("a", vec![]);
    sim.settle();
    assert_eq!(garbage(&sim), [format!("a/{uid}")]);
    let lease_ms = sim.settings.lease_ms + 1000;
    sim.pass_time(lease_ms);
    for name in ["b", "c"] {
        sim.beat(name);
    }
    sim.settle();
    assert_eq!(garbage(&sim), [format!("a/{uid}"), format!("b/{uid}")]);
    assert_eq!(sim.level("b").garbage[0].shared_uid, UID);
    sim.volumes.remove("a");
    let both = [format!("a/{uid}"), format!("b/{uid}")];
    sim.pass_time(10 * 60_000);
    for name in ["b", "c"] {
        sim.report(name, vec![]);
    }
    sim.settle();
    assert_eq!(garbage(&sim), both, "the lost node has yet to hear of it");
    // The first report makes the node READY, and the second acknowledges that.
    for _ in 0..2 {
        sim.report("a", vec![]);
        sim.settle();
    }
    assert!(garbage(&sim).is_empty());
}

/// Capacity is accounted once across all nodes that share the pool.
#[test]
fn a_shared_pool_is_full_for_all() {
    let mut sim = running();
    for id in ["vm2", "vm3", "vm4"] {
        create(&mut sim, id).unwrap();
    }
    // The rest is the reserve for backups.
    assert_eq!(allocated_gib(&sim), [8, 8, 0]);
    let mut new = new_domain("vm6", Some("b"));
    new.spec.disks = vec![Disk { size_bytes: MIB, ..Disk::default() }];
    let refused = sim.with(|cx| create_domain(cx, &new).map(split)).unwrap_err();
    assert!(refused.to_string().contains("needs 1 MiB in pool ssd, 0 B of"), "{refused}");
    // A domain already in the pool needs no additional space to migrate.
    let plan = plan_drain(&sim.cluster_view(), &NodeId::trusted("a"), &DrainOptions::default());
    let line = plan.moves.iter().find(|line| line.domain.as_str() == "vm").unwrap();
    assert_eq!(line.to, Some(NodeId::trusted("b")));
    assert!(line.reason.ends_with("; its disks are shared and not copied"), "{}", line.reason);
}
