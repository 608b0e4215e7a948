//! Garbage: volumes, images and parts of snapshots that nodes have to remove.
//!
//! What a node has to remove is a row ([`GarbageRecord`]), written by the transaction that made it
//! garbage. The row stays until the node reports that it does not have it. So nothing is removed
//! because a row is missing, and nothing is forgotten because a node was away.
//!
//! # Pools that several nodes share
//! The nodes' rows say which of their pools are one pool (`shared_pools`, as their agents read it
//! from the pools), because that must be known while an agent is silent, too. A volume in such a
//! pool is not a copy on each of the nodes, and any of them can remove it. While the node that was
//! told is lost, another one is told as well. Any of them may be about to make the volume, as it was
//! told before: so the rows stay for a while, and until each has heard of something else.

use super::agenda::Agenda;
use super::context::{Context, Step, timestamp};
use crate::model::{DomainRecord, GarbageRecord, VolumeRecord, garbage};
use crate::store::{Txn, Versioned};
use drover_proto::v1::VolumeState;
use drover_types::{DomainId, NodeId};

/// A node that was told to make something may still make it this long after it was told otherwise.
const LATE_MS_MAX: i64 = 5 * 60_000;

/// For garbage that the node may not have made yet: the row outlives reports without it for a
/// while.
pub(super) fn may_come_late(cx: &Context<'_>, garbage: GarbageRecord) -> GarbageRecord {
    GarbageRecord {
        keep_until: Some(timestamp(cx.now.wall_ms.saturating_add(LATE_MS_MAX))),
        keep_until_clock_ms: cx.clock_ms().saturating_add(LATE_MS_MAX),
        ..garbage
    }
}

/// The data of a volume that is no more, on this node. Another node that shares the pool may still make it: it
/// was told to, and has not heard of anything else since.
pub(super) fn gone_volume(cx: &Context<'_>, node: &str, volume: &VolumeRecord) -> GarbageRecord {
    let shared_uid = cx.world.shared_uid(node, &volume.pool);
    let row = garbage(node, (volume.pool.as_str(), shared_uid), &volume.uid, "");
    if shared_uid.is_empty() { row } else { may_come_late(cx, row) }
}

/// Deletes the rows of garbage that is gone, and finds volumes that are garbage without a row.
pub(super) fn steps(cx: &Context<'_>, agenda: &Agenda, rest: &mut Agenda) -> Vec<Step> {
    let nodes = cx.observed.nodes.keys().filter(|id| agenda.all || agenda.strays.contains(*id));
    let mut steps: Vec<Step> = nodes.flat_map(|node| stray_copies(cx, node, rest)).collect();
    let rows = agenda.rows(&agenda.garbage, &cx.world.garbage).map(|(_, row)| row);
    steps.extend(rows.filter_map(|row| removed(cx, row).or_else(|| tell_another(cx, row))));
    steps
}

/// Copies of domains' volumes on a node where the domains neither are nor go to. A node has them
/// that was deleted and has registered again, for example. `rest` gets the node while it does not know
/// yet that a domain has left.
fn stray_copies(cx: &Context<'_>, node: &NodeId, rest: &mut Agenda) -> Vec<Step> {
    // What is left on a node that was declared dead may be the only copy.
    let takes_part = cx.world.nodes.contains_key(node) && !cx.is_dead(node.as_str());
    let seen = cx.observed.nodes.get(node).filter(|_| takes_part);
    let uids = seen.into_iter().flat_map(|seen| seen.volumes.keys());
    let mut steps = Vec::new();
    for volume in uids.filter_map(|uid| cx.world.volume_by_uid(uid)).map(|row| &row.value) {
        let Some(row) = cx.world.domains.get(&DomainId::trusted(&volume.domain)) else { continue };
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
        // If the controllers have lost the record of a migration, this copy is the only one.
        let at_owner = cx.observed.volume(&row.value.node, &volume.uid);
        let is_duplicate = at_owner.is_some_and(|copy| copy.state() == VolumeState::Ready);
        if !is_duplicate || !cx.observed.knows(node.as_str(), row.mod_revision) {
            rest.strays.insert(node.clone());
            continue;
        }
        // Not guarded by the domain's row: a migration to a node removes such copies first.
        let txn = Txn::new().term_is(cx.term).put(&listed);
        steps.push(Step { subject: node.name(), txn });
    }
    steps
}

/// Garbage in a shared pool whose node is lost: another node that shares the pool is told, too.
fn tell_another(cx: &Context<'_>, row: &Versioned<GarbageRecord>) -> Option<Step> {
    let GarbageRecord { id, node, shared_uid, passed_on, .. } = &row.value;
    if *passed_on || shared_uid.is_empty() || !cx.is_lost(node) {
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
    let told = GarbageRecord { passed_on: true, ..row.value.clone() };
    let txn = Txn::new().term_is(cx.term).unchanged(row).put(&told).put(&other);
    Some(Step { subject: NodeId::trusted(&other.node).name(), txn })
}

/// Deletes the row when the node has reported without the garbage, or does not exist any more and
/// no other node can remove it.
fn removed(cx: &Context<'_>, row: &Versioned<GarbageRecord>) -> Option<Step> {
    let garbage = &row.value;
    let node = NodeId::trusted(&garbage.node);
    let txn = Txn::new().term_is(cx.term).unchanged(row);
    if garbage.keep_until.is_some() && garbage.keep_until_clock_ms == 0 {
        // Written by a release without the cluster's clock: the wait begins anew.
        let txn = txn.put(&may_come_late(cx, garbage.clone()));
        return Some(Step { subject: node.name(), txn });
    }
    let has_heard = |node: &NodeId| {
        cx.is_dead(node.as_str()) || cx.observed.knows(node.as_str(), row.mod_revision)
    };
    let may_come = garbage.keep_until_clock_ms > cx.clock_ms()
        || garbage.keep_until.is_some() && !cx.world.sharers(&garbage.shared_uid).all(has_heard);
    let nobody_can = !cx.world.nodes.contains_key(&node)
        && (garbage.passed_on || cx.world.sharers(&garbage.shared_uid).next().is_none());
    // One that was declared dead is told of no garbage, and speaks of none.
    let speaks = !may_come && !cx.is_dead(&garbage.node);
    let gone = nobody_can || speaks && cx.observed.is_without(garbage, row.mod_revision);
    let txn = txn.delete::<GarbageRecord>(garbage.id.clone());
    gone.then(|| Step { subject: node.name(), txn })
}

/// Garbage rows for copies of the domain's volumes that a migration's destination still has from
/// before, and that have no row yet.
pub(super) fn earlier_copies(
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
