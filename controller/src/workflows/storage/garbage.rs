//! Garbage collection of volumes, images and snapshot parts on nodes.
//!
//! The transaction that makes data obsolete also writes a [`GarbageRecord`], which remains until
//! the node reports that the data is gone. Data is therefore never deleted because a row is
//! missing, and never leaked because a node was unreachable.
//!
//! # Shared pools
//!
//! Node rows record which pools are shared (`shared_pools`), so this is known even while an agent
//! is unreachable. A volume in a shared pool exists once, and any of the nodes can remove it. If
//! the assigned node is unreachable, the removal is also assigned to another one. A node may still
//! be creating the volume from an older desired state, so the rows are kept for a minimum time and
//! until every node has acknowledged the change.
//!
//! # Data that returns
//!
//! A volume that migrated out of a shared pool can return with the same uid, and a deleted image
//! can be imported again with the same digest. A node with an outdated desired state would delete
//! it again. After the removal, its row is therefore first [withdrawn](is_withdrawn), and deleted
//! only when the node has acknowledged that. Until then the data is not accepted.

use drover_proto::v1::{SnapshotState, VolumeState};
use drover_types::NodeId;

use crate::model::{
    DomainRecord, GarbageRecord, SnapshotRecord, VolumeRecord, garbage, is_withdrawn,
    snapshot_garbage,
};
use crate::store::{Txn, Versioned};
use crate::workflows::base::context::{Context, Step};
use crate::workflows::base::time::timestamp;
use crate::workflows::base::work_queue::WorkQueue;

/// A node may still create data this long after it was removed from the desired state.
const LATE_MS_MAX: i64 = 5 * 60_000;

/// Keeps a garbage row for a minimum time, because the node may not have created the data yet.
pub(crate) fn may_come_late(cx: &Context<'_>, garbage: GarbageRecord) -> GarbageRecord {
    GarbageRecord {
        keep_until: Some(timestamp(cx.now.wall_ms.saturating_add(LATE_MS_MAX))),
        keep_until_clock_ms: cx.clock_ms().saturating_add(LATE_MS_MAX),
        ..garbage
    }
}

/// The garbage row for a deleted volume. In a shared pool, a node with an outdated desired state
/// may still create the volume.
pub(crate) fn gone_volume(cx: &Context<'_>, node: &str, volume: &VolumeRecord) -> GarbageRecord {
    let shared_uid = cx.world.shared_uid(node, &volume.pool);
    let row = garbage(node, (volume.pool.as_str(), shared_uid), &volume.uid, "");
    if shared_uid.is_empty() { row } else { may_come_late(cx, row) }
}

/// Deletes the rows of garbage that is gone, and finds volumes that are garbage without a row.
pub(crate) fn steps(cx: &Context<'_>, queue: &WorkQueue, rest: &mut WorkQueue) -> Vec<Step> {
    let nodes = cx.observed.nodes.keys().filter(|id| queue.all || queue.strays.contains(*id));
    let mut steps: Vec<Step> = nodes.flat_map(|node| stray_copies(cx, node, rest)).collect();
    let rows = queue.rows(&queue.garbage, &cx.world.garbage).map(|(_, row)| row);
    steps.extend(rows.filter_map(|row| removed(cx, row).or_else(|| delegate(cx, row))));
    steps
}

/// Finds copies of volumes on a node that neither owns nor receives their domain, for example after
/// the node was deleted and registered again. Requeues the node in `rest` until it has acknowledged
/// that the domain left.
fn stray_copies(cx: &Context<'_>, node: &NodeId, rest: &mut WorkQueue) -> Vec<Step> {
    // Data on a dead node may be the only copy.
    let takes_part = cx.world.nodes.contains_key(node) && !cx.is_dead(node.as_str());
    let seen = cx.observed.nodes.get(node).filter(|_| takes_part);
    let uids = seen.into_iter().flat_map(|seen| seen.volumes.keys());
    let mut steps = Vec::new();
    for volume in uids.filter_map(|uid| cx.world.volume_by_uid(uid)).map(|row| &row.value) {
        let Some(row) = cx.world.domains.get(&volume.domain_id()) else { continue };
        let pool = (volume.pool.as_str(), cx.world.shared_uid(node.as_str(), &volume.pool));
        let listed = garbage(node.as_str(), pool, &volume.uid, "");
        let is_stray = node.as_str() != row.value.node
            && row.value.migration.is_none()
            && volume.state() == VolumeState::Ready
            && !cx.world.is_shared(&volume.pool, node.as_str(), &row.value.node)
            && !cx.world.garbage.contains_key(&listed.id);
        if !is_stray {
            continue;
        }
        // This copy may be the only one: the controllers may have lost the record of a migration, or
        // the owner may have failed since its last report.
        let owner = row.value.node.as_str();
        let at_owner = cx.observed.volume(owner, &volume.uid).filter(|_| !cx.is_lost(owner));
        let is_duplicate = at_owner.is_some_and(|copy| copy.state() == VolumeState::Ready);
        let is_kept = row.value.left_on.iter().any(|kept| kept == node.as_str());
        if !is_duplicate || is_kept || !cx.observed.knows(node.as_str(), row.mod_revision) {
            rest.strays.insert(node.clone());
            continue;
        }
        // Not guarded by the domain's row: a migration to a node removes such copies first.
        let txn = Txn::new().term_is(cx.term).put(&listed);
        steps.push(Step { subject: node.name(), txn });
    }
    steps
}

/// Assigns an unreachable node's garbage in a shared pool to another node as well.
fn delegate(cx: &Context<'_>, row: &Versioned<GarbageRecord>) -> Option<Step> {
    let GarbageRecord { id, node, shared_uid, passed_on, .. } = &row.value;
    if *passed_on || shared_uid.is_empty() || is_withdrawn(&row.value) || !cx.is_lost(node) {
        return None;
    }
    let mut ready = cx.world.sharers(shared_uid).filter(|node| !cx.is_lost(node.as_str()));
    let to = cx.node(ready.next()?.as_str())?;
    // The pool may have another id there.
    let pool = to.value.shared_pools.iter().find(|(_, uid)| *uid == shared_uid)?.0;
    let uid = id.strip_prefix(&format!("{node}/"))?;
    let mut other = row.value.clone();
    other.id = format!("{}/{uid}", to.value.id);
    other.node.clone_from(&to.value.id);
    other.pool.clone_from(pool);
    let forwarded = GarbageRecord { passed_on: true, ..row.value.clone() };
    let txn = Txn::new().term_is(cx.term).unchanged(row).put(&forwarded).put(&other);
    Some(Step { subject: other.node_id().name(), txn })
}

/// Deletes the row once the node no longer reports the data, or the node was deleted and no other
/// node can remove the data.
fn removed(cx: &Context<'_>, row: &Versioned<GarbageRecord>) -> Option<Step> {
    let garbage = &row.value;
    let node = garbage.node_id();
    let txn = Txn::new().term_is(cx.term).unchanged(row);
    if garbage.keep_until.is_some() && garbage.keep_until_clock_ms == 0 {
        // Written by 0.1.0, without the cluster clock: restart the wait.
        let txn = txn.put(&may_come_late(cx, garbage.clone()));
        return Some(Step { subject: node.name(), txn });
    }
    let has_acked = |node: &NodeId| {
        cx.is_dead(node.as_str()) || cx.observed.knows(node.as_str(), row.mod_revision)
    };
    if is_withdrawn(garbage) {
        let is_safe = has_acked(&node) || !cx.world.nodes.contains_key(&node);
        let txn = txn.delete::<GarbageRecord>(garbage.id.clone());
        return is_safe.then(|| Step { subject: node.name(), txn });
    }
    let may_come = garbage.keep_until_clock_ms > cx.clock_ms()
        || garbage.keep_until.is_some() && !cx.world.sharers(&garbage.shared_uid).all(has_acked);
    let nobody_can = !cx.world.nodes.contains_key(&node)
        && (garbage.passed_on || cx.world.sharers(&garbage.shared_uid).next().is_none());
    // A dead node receives no garbage list, so its reports prove nothing until it has seen its
    // readmission.
    let revision = cx.node(&garbage.node).map_or(0, |node| node.mod_revision).max(row.mod_revision);
    let speaks = !may_come && !cx.is_dead(&garbage.node);
    let gone = nobody_can || speaks && cx.observed.is_without(garbage, revision);
    let may_return = !garbage.image_digest.is_empty()
        || !garbage.volume_uid.is_empty()
            && !garbage.shared_uid.is_empty()
            && garbage.keep_until.is_none();
    let (pool, image_digest) = (String::new(), String::new());
    let txn = match may_return {
        true => txn.put(&GarbageRecord { pool, image_digest, ..garbage.clone() }),
        false => txn.delete::<GarbageRecord>(garbage.id.clone()),
    };
    gone.then(|| Step { subject: node.name(), txn })
}

/// Builds any missing garbage rows for old copies of the domain's volumes on a migration's
/// destination.
pub(crate) fn earlier_copies(
    cx: &Context<'_>,
    domain: &DomainRecord,
    to: &NodeId,
) -> Vec<GarbageRecord> {
    let volumes = cx.world.volumes_of(domain).map(|row| &row.value);
    let copies = volumes.filter(|volume| {
        cx.observed.volume(to.as_str(), &volume.uid).is_some()
            && !cx.world.is_shared(&volume.pool, to.as_str(), &domain.node)
    });
    let rows = copies.map(|volume| {
        let pool = (volume.pool.as_str(), cx.world.shared_uid(to.as_str(), &volume.pool));
        garbage(to.as_str(), pool, &volume.uid, "")
    });
    rows.filter(|row| !cx.world.garbage.contains_key(&row.id)).collect()
}

/// Deletes a snapshot's row, and schedules removal of its parts.
pub(crate) fn discard_snapshot(cx: &Context<'_>, txn: Txn, row: &Versioned<SnapshotRecord>) -> Txn {
    let SnapshotRecord { id, node, parts, .. } = &row.value;
    let txn =
        discard_copies(cx, txn.unchanged(row), &row.value).delete::<SnapshotRecord>(id.clone());
    if cx.node(node).is_none() {
        return txn;
    }
    // The agent may still create a part after a report that omits it.
    let is_open = row.value.state() == SnapshotState::Creating;
    parts.iter().fold(txn, |txn, part| {
        let garbage = snapshot_garbage(node, cx.world.shared_uid(node, &part.pool), part);
        txn.put(&if is_open { may_come_late(cx, garbage) } else { garbage })
    })
}

/// Schedules removal of the parts that another node is copying from the snapshot.
pub(crate) fn discard_copies(cx: &Context<'_>, txn: Txn, snapshot: &SnapshotRecord) -> Txn {
    let Some(stored) =
        snapshot.relocation.as_ref().filter(|relocation| cx.node(&relocation.to).is_some())
    else {
        return txn;
    };
    let copies =
        stored.parts.iter().filter(|new| snapshot.parts.iter().all(|old| old.uid != new.uid));
    copies.fold(txn, |txn, part| {
        let garbage =
            snapshot_garbage(&stored.to, cx.world.shared_uid(&stored.to, &part.pool), part);
        txn.put(&may_come_late(cx, garbage))
    })
}
