//! Declaring nodes dead, and readmitting them.
//!
//! The cluster cannot know that an unreachable node has stopped the guests that have no lease (I1),
//! so an administrator must confirm it. After that:
//!
//! - A domain without disks on the node restarts on another node under a new epoch.
//! - A domain with local disks is reassigned as FAILED, with FAILED volumes, so that it can be
//!   deleted, reinstalled or restored from a backup. The disks on the dead node may be the only
//!   copy of its data and are kept.
//! - If the node's agent reconnects, it stops all guests and keeps its volumes.
//!
//! When the node is readmitted, domains whose newest disks are there return to it first.

use std::collections::{BTreeMap, BTreeSet};

use drover_proto::v1::{DomainState, EventSeverity, NodeState, PoolState, VolumeState};
use drover_types::StablePhrase::AwaitsCapacity;
use drover_types::{NodeId, Reason};

use super::failover::blocklist::fenced_volumes;
use super::reassign::Reassignments;
use super::recovery;
use crate::model::{DomainRecord, NodeRecord, VolumeRecord, has_memory, is_at_rest};
use crate::store::{TXN_BYTES_ENOUGH, Txn, Versioned};
use crate::workflows::base::checks::known_node;
use crate::workflows::base::context::{Context, MovesStep, Step};
use crate::workflows::base::ownership;
use crate::workflows::base::refusal::Refusal;
use crate::workflows::base::time::timestamp;
use crate::workflows::domain::changes::DomainUpdate;
use crate::workflows::storage::garbage::gone_volume;
use crate::workflows::storage::stranded;

/// Declares a lost node dead.
///
/// # Errors
/// The node does not exist or is reachable, or `is_off` is false.
pub fn declare(cx: &Context<'_>, id: &NodeId, is_off: bool) -> Result<Txn, Refusal> {
    let row = known_node(cx, id)?;
    let refuse = |reason, message| Refusal::precondition(id.name(), reason, message);
    if row.value.state() == NodeState::Dead && !row.value.readmitted {
        return Ok(Txn::new());
    }
    if cx.observed.nodes.get(id).is_some_and(|seen| seen.connected) || !cx.is_lost(id.as_str()) {
        let message = format!(
            "{} is still reachable: only a LOST node can be declared dead. To move its domains \
             away, run vpsctl node drain {id}",
            id.name()
        );
        return Err(refuse(Reason::NodeConnected, message));
    }
    if !is_off {
        return Err(Refusal::Invalid {
            field: "is_off".into(),
            value: "false".into(),
            expected:
                "true, after you have verified that the node is powered off: otherwise its domains \
             will run twice"
                    .into(),
        });
    }
    let mut node = row.value.clone();
    node.set_state(NodeState::Dead);
    node.state_reason = "declared dead".into();
    node.state_time = Some(timestamp(cx.now.wall_ms));
    (node.readmitted, node.awaited) = (false, false);
    let message = format!("reassigning its {} domains to other nodes", cx.world.owned(id).count());
    let event = cx.event(EventSeverity::Warning, id.name(), Reason::NodeDead, message);
    let txn = Txn::new().term_is(cx.term).unchanged(row).put(&node).put(&event);
    Ok(txn)
}

/// Readmits a node that was declared dead.
///
/// # Errors
/// The node does not exist, was not declared dead, or is unreachable.
pub fn readmit(cx: &Context<'_>, id: &NodeId) -> Result<Txn, Refusal> {
    let row = known_node(cx, id)?;
    let refuse = |reason, message| Refusal::precondition(id.name(), reason, message);
    // A node may still hold disks that were left on it: it was deleted and has registered again, or
    // their domains could not return when it was readmitted.
    let holds_disks = || {
        cx.world.domains.values().flat_map(|row| &row.value.left_on).any(|node| node == id.as_str())
    };
    if row.value.state() != NodeState::Dead && !holds_disks() {
        let message =
            format!("{} was not declared dead, so it does not need to be readmitted", id.name());
        return Err(refuse(Reason::NodeNotDead, message));
    }
    if !is_reachable(cx, id) {
        let message = format!("{} is unreachable: start drover-agent on it first", id.name());
        return Err(refuse(Reason::NodeLost, message));
    }
    let node = NodeRecord { readmitted: true, ..row.value.clone() };
    Ok(Txn::new().term_is(cx.term).unchanged(row).put(&node))
}

fn is_reachable(cx: &Context<'_>, id: &NodeId) -> bool {
    cx.observed.nodes.get(id).is_some_and(|seen| seen.connected && seen.reported)
}

/// Reassigns a dead node's domains, or returns them to a readmitted node: as many as fit in one
/// transaction.
pub(crate) fn step(cx: &Context<'_>) -> Option<MovesStep> {
    let dead = cx
        .world
        .nodes
        .iter()
        .filter(|(_, row)| row.value.state() == NodeState::Dead || row.value.readmitted);
    let mut dead = dead.map(|(id, row)| match recovery::review_dead(cx, id, row) {
        Some(step) => Some(MovesStep { step, claimed: BTreeSet::new() }),
        None if row.value.readmitted => return_domains(cx, id, row),
        None => take(cx, id),
    });
    dead.find_map(|step| step)
}

fn take(cx: &Context<'_>, node: &NodeId) -> Option<MovesStep> {
    let rows = cx.world.owned(node).filter(|row| may_leave(cx, node, &row.value));
    // Disks in Ceph are fenced first.
    let rows: Vec<_> =
        rows.filter(|row| fenced_volumes(cx.world, &row.value).next().is_none()).collect();
    if rows.is_empty() {
        return None;
    }
    let mut moves = Reassignments::new(cx, &rows, cx.world.strategy());
    for row in rows {
        if moves.is_full() {
            break;
        }
        match moves.place(node, &row.value, BTreeMap::new()) {
            Ok(decision) => moves.reassign(node, row, &decision),
            Err(no_room) => {
                let reasons = no_room.reasons();
                moves.explain(
                    row,
                    format!("{} is dead, and {AwaitsCapacity}: {reasons}", node.name()),
                );
            }
        }
    }
    moves.finish(node.name())
}

/// Whether a dead node's domain may be given to another node. If the node has reconnected, it must
/// remove the domain first.
pub(super) fn may_leave(cx: &Context<'_>, node: &NodeId, domain: &DomainRecord) -> bool {
    let is_there =
        is_reachable(cx, node) && cx.observed.domain(node.as_str(), &domain.uid).is_some();
    domain.migration.is_none()
        && domain.failover.is_none()
        && domain.state() != DomainState::Deleting
        && !is_there
}

/// Clears `left_on` once all of the domain's disks are READY again, so that the domain is never
/// returned to a node with outdated copies.
pub(crate) fn forget_copies(update: &mut DomainUpdate<'_>) {
    let (cx, row) = (&update.cx, &update.row.value);
    let is_ready = |volume: &Versioned<VolumeRecord>| volume.value.state() == VolumeState::Ready;
    let is_settled = row.migration.is_none() && update.domain.migration.is_none();
    if !row.left_on.is_empty()
        && is_settled
        && !cx.is_dead(&row.node)
        && cx.world.volumes_of(row).all(is_ready)
    {
        update.domain.left_on.clear();
        (update.domain.was_running, update.domain.rebuild) = (false, false);
        if row.state() == DomainState::Failed && is_at_rest(&update.domain) {
            update.set_state(DomainState::Stopped, "");
        }
    }
}

/// Clears the traces of waiting for another node, once the domain's own is reachable.
pub(crate) fn forget_waiting(update: &mut DomainUpdate<'_>) {
    let (cx, domain) = (update.cx, &mut update.domain);
    let is_back = !cx.is_lost(&domain.node) && !cx.is_dead(&domain.node);
    if is_back && domain.left_on.is_empty() {
        domain.was_running = false;
    }
    if is_back
        && domain.failover.is_none()
        && is_at_rest(domain)
        && AwaitsCapacity.is_in(&domain.state_reason)
    {
        domain.state_reason.clear();
    }
}

/// Returns domains to a readmitted node that has the newest copy of their disks. Marks the node READY
/// once none remain.
fn return_domains(cx: &Context<'_>, id: &NodeId, row: &Versioned<NodeRecord>) -> Option<MovesStep> {
    let mut pools = cx.observed.nodes.get(id)?.pools.values();
    if !is_reachable(cx, id) || pools.any(|pool| pool.state() == PoolState::Unspecified) {
        return None;
    }
    let mut txn = Txn::new().term_is(cx.term);
    let mut claimed = BTreeSet::new();
    // In a shared pool, an agent reports only the volumes assigned to it.
    let has = |volume: &&Versioned<VolumeRecord>| {
        !volume.value.unfilled
            && (cx.observed.holds(id.as_str(), &volume.value.uid)
                || !cx.world.shared_uid(id.as_str(), &volume.value.pool).is_empty())
    };
    for (domain_id, stored) in cx.world.domains.iter() {
        if !stored.value.left_on.iter().any(|node| node == id.as_str()) {
            continue;
        }
        // Retry when the operation has ended.
        if !stored.value.operation.is_empty() {
            return None;
        }
        if txn.bytes() > TXN_BYTES_ENOUGH {
            break;
        }
        let mut domain = stored.value.clone();
        let volumes: Vec<_> = cx.world.volumes_of(&stored.value).collect();
        let is_lost =
            |volume: &&Versioned<VolumeRecord>| volume.value.state() == VolumeState::Failed;
        let may_be_there = |volume: &&Versioned<VolumeRecord>| {
            is_lost(volume)
                && !volume.value.unfilled
                && stranded::may_hold(cx, id.as_str(), &volume.value)
        };
        let is_newest = |volume: &&Versioned<VolumeRecord>| {
            stranded::holder(cx, &stored.value, &volume.value).is_some_and(|node| {
                node == id.as_str() || cx.world.is_shared(&volume.value.pool, node, id.as_str())
            })
        };
        let are_there = volumes.iter().any(may_be_there);
        // A domain that was reinstalled meanwhile, even in part, stays. So does one with a disk in a
        // failed pool or a newer disk elsewhere, and the node can be readmitted again for it.
        let goes_home = are_there
            && is_at_rest(&domain)
            && volumes.iter().all(is_lost)
            && volumes.iter().copied().filter(may_be_there).all(|row| has(&row) && is_newest(&row));
        if are_there && !goes_home {
            continue;
        }
        txn = txn.unchanged(stored);
        domain.left_on.retain(|node| node != id.as_str());
        if goes_home {
            let others = std::mem::take(&mut domain.left_on);
            (domain.was_running, domain.rebuild) = (false, false);
            ownership::assign(&mut domain, id);
            let is_saved = has_memory(&domain);
            domain.set_state(if is_saved { DomainState::Saved } else { DomainState::Stopped });
            domain.state_reason =
                format!("{} was readmitted, and the domain's disks are available again", id.name());
            for volume in volumes.into_iter().filter(has) {
                let mut record = volume.value.clone();
                record.set_state(VolumeState::Ready);
                record.state_reason.clear();
                txn = txn.unchanged(volume).put(&record);
                // Their copies could not be recognised after a reinstall.
                let is_local = |node: &&String| cx.world.shared_uid(node, &record.pool).is_empty();
                for node in others.iter().filter(is_local).filter(|node| cx.is_dead(node)) {
                    txn = txn.put(&gone_volume(cx, node, &record));
                }
            }
            let message = domain.state_reason.clone();
            let event =
                cx.event(EventSeverity::Info, domain_id.name(), Reason::DomainFound, message);
            txn = txn.put(&event);
        } else {
            // Volumes that were still being created when the node died have no usable data.
            let partial = volumes.into_iter().map(|volume| &volume.value).filter(|volume| {
                let shared = cx.world.is_shared(&volume.pool, id.as_str(), &domain.node);
                volume.state() == VolumeState::Failed && volume.unfilled && !shared
            });
            txn = partial.fold(txn, |txn, volume| txn.put(&gone_volume(cx, id.as_str(), volume)));
        }
        txn = txn.put(&domain);
        claimed.insert(domain_id.clone());
    }
    if claimed.is_empty() {
        let mut node =
            NodeRecord { readmitted: false, state_reason: String::new(), ..row.value.clone() };
        node.set_state(NodeState::Ready);
        node.state_time = Some(timestamp(cx.now.wall_ms));
        let event = cx.event(EventSeverity::Info, id.name(), Reason::NodeReadmitted, String::new());
        txn = txn.put(&event).put(&node);
    }
    txn = txn.unchanged(row);
    Some(MovesStep { step: Step { subject: id.name(), txn }, claimed })
}
