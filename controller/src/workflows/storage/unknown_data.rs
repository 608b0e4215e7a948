//! Volumes and snapshot data that a node reports and no record names, for example after a cluster
//! restore.
//!
//! A missing record deletes nothing (I4): they stay until an administrator deletes them.

use std::collections::BTreeSet;

use drover_proto::v1::{NodeState, SnapshotState, VolumeState};
use drover_types::{NodeId, format_size};

use crate::model::replicas::{has_replica_on, replica_garbage};
use crate::model::{GarbageRecord, Observed, SnapshotPart, World, garbage, snapshot_garbage};

/// One volume, replica or part of a snapshot.
pub(crate) struct UnknownData {
    pub(crate) uid: String,
    pub(crate) description: String,
    /// The garbage row that would delete the data.
    pub(crate) garbage: GarbageRecord,
}

/// The unknown data in a node's pools.
pub(crate) fn find(world: &World, observed: &Observed, node: &NodeId) -> Vec<UnknownData> {
    let Some(report) = observed.nodes.get(node).filter(|_| is_settled(world, observed, node))
    else {
        return Vec::new();
    };
    let shared = |pool: &str| world.shared_uid(node.as_str(), pool);
    let pools: BTreeSet<&str> = report
        .pools
        .keys()
        .filter(|pool| {
            let uid = shared(pool);
            uid.is_empty() || world.sharers(uid).all(|other| is_settled(world, observed, other))
        })
        .collect();
    let copies =
        world.relocating().flat_map(|row| &row.value.relocation).flat_map(|stored| &stored.parts);
    let parts = world.snapshots.values().flat_map(|row| &row.value.parts).chain(copies);
    let mut known: BTreeSet<&String> = parts.map(|part| &part.uid).collect();
    known.extend(
        world.garbage.values().flat_map(|row| [&row.value.volume_uid, &row.value.snapshot_uid]),
    );
    let migrations =
        world.unsettled().filter_map(|id| world.domains.get(id)?.value.migration.as_ref());
    known.extend(migrations.flat_map(|migration| migration.new_uids.values()));
    let is_unknown = |pool: &str, uid: &String| {
        pools.contains(pool) && !known.contains(uid) && world.volume_by_uid(uid).is_none()
    };
    let entry = |kind: &str, uid: &str, bytes: u64, garbage: GarbageRecord| UnknownData {
        uid: uid.to_owned(),
        description: format!("{kind} {uid} ({} in pool {})", format_size(bytes), garbage.pool),
        garbage,
    };
    // The copies that a snapshot transfer makes have no volume record yet.
    let is_copying = world.snapshots.values().any(|row| row.value.transfer.is_some());
    let mut found = Vec::new();
    for volume in report.volumes.values().filter(|_| !is_copying) {
        if volume.state() == VolumeState::Ready && is_unknown(&volume.pool, &volume.uid) {
            let row = garbage(
                node.as_str(),
                (volume.pool.as_str(), shared(&volume.pool)),
                &volume.uid,
                "",
            );
            found.push(entry("volume", &volume.uid, volume.allocated_bytes, row));
        }
    }
    for data in report.snapshots.values() {
        if data.state() == SnapshotState::Ready && is_unknown(&data.pool, &data.uid) {
            let part = SnapshotPart {
                uid: data.uid.clone(),
                pool: data.pool.clone(),
                ..SnapshotPart::default()
            };
            let row = snapshot_garbage(node.as_str(), shared(&data.pool), &part);
            found.push(entry("snapshot data", &data.uid, data.allocated_bytes, row));
        }
    }
    for replica in report.replicas.all() {
        let (uid, pool) = (&replica.domain_uid, &replica.pool);
        let garbage = replica_garbage(node.as_str(), pool, uid);
        let domain = world.replicated_by_uid(uid).and_then(|id| world.domains.get(id));
        let is_known = domain.is_some_and(|row| {
            row.value.node == node.as_str() || has_replica_on(&row.value, node.as_str())
        });
        if !is_known && !world.garbage.contains_key(&garbage.id) {
            let description = format!("replica {uid} (in pool {pool})");
            found.push(UnknownData { uid: uid.clone(), description, garbage });
        }
    }
    found
}

/// Whether all data in use on the node has a record. Orphans' data has none.
fn is_settled(world: &World, observed: &Observed, node: &NodeId) -> bool {
    world.nodes.get(node).is_some_and(|row| row.value.state() == NodeState::Ready)
        && observed
            .nodes
            .get(node)
            .is_some_and(|report| report.reported && report.unassigned().next().is_none())
        && world.awaited().next().is_none()
}
