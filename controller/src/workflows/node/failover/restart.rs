//! Takes domains from fenced nodes, and restarts them elsewhere in the order of their priority.
//!
//! A domain is taken only if some node has capacity for it; otherwise it can still continue when its
//! node returns. Once taken (`DomainRecord.failover`), it is in no node's desired state, so no node
//! extends its lease again. It gets its new owner when every node that may have run it is fenced or
//! reports it absent, and the storage has blocked their writes.
//!
//! A domain that was migrating is taken from both nodes, and boots again.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use drover_proto::store::v1::Failover;
use drover_proto::v1::{DomainState, EventSeverity, NodeState, OperationState};
use drover_types::StablePhrase::AwaitsCapacity;
use drover_types::{NodeId, Reason};

use super::fence::{hold, is_fenced};
use super::{blocklist, lease};
use crate::model::{DomainRecord, DomainReport, MigrationStage, NodeRecord, World, is_at_rest};
use crate::scheduler::{Decision, Strategy};
use crate::store::{Txn, Versioned};
use crate::workflows::backup::source;
use crate::workflows::base::context::{Context, MovesStep};
use crate::workflows::base::operation::error;
use crate::workflows::base::version_gate::require_row_versions;
use crate::workflows::domain::changes::DomainUpdate;
use crate::workflows::node::dead;
use crate::workflows::node::reassign::Reassignments;

/// The number of domains that are taken but not yet placed, which bounds the fence jobs.
const TAKEN_MAX: usize = 32;

type Row = Versioned<DomainRecord>;

/// The nodes that may run the domain. The last is the one that is supposed to.
fn runners(domain: &DomainRecord) -> Vec<String> {
    let Some(m) = &domain.migration else { return vec![domain.node.clone()] };
    match m.stage() {
        MigrationStage::HandedOver | MigrationStage::Granted | MigrationStage::Settling => {
            vec![m.from.clone(), m.to.clone()]
        }
        _ => vec![m.to.clone(), m.from.clone()],
    }
}

/// Whether a domain of this fenced node may restart automatically.
pub(super) fn may_take(cx: &Context<'_>, node: &NodeId, domain: &DomainRecord) -> bool {
    let world = cx.world;
    // Other migrations end by themselves. One into another pool has two sets of disks.
    let is_stuck = domain
        .migration
        .as_ref()
        .is_none_or(|m| domain.state() == DomainState::Lost && m.new_uids.is_empty());
    // A rebuild loses writes, which is not worth it for a stopped domain.
    let is_shared =
        world.disks_of(domain).all(|(_, row)| world.can_fence(&domain.node, &row.value.pool));
    domain.lease_confirmed
        && domain.failover.is_none()
        && !crate::model::is_importing(domain)
        && domain.state() != DomainState::Deleting
        && is_stuck
        && runners(domain).last().is_some_and(|last| last == node.as_str())
        && lease::obstacle(cx, domain).is_none()
        && (is_shared || world.should_run(domain))
}

/// The domains that can be taken from this node now.
fn candidates<'a>(cx: &Context<'a>, id: &NodeId, node: &NodeRecord) -> Vec<&'a Row> {
    let world: &'a World = cx.world;
    if node.state() == NodeState::Dead && !node.readmitted {
        let needs_fence =
            |row: &&Row| blocklist::fenced_volumes(world, &row.value).next().is_some();
        world
            .owned(id)
            .filter(needs_fence)
            .filter(|row| dead::may_leave(cx, id, &row.value))
            .collect()
    } else if is_fenced(node) && hold(world, node).is_none() {
        world.concerning(id).filter(|row| may_take(cx, id, &row.value)).collect()
    } else {
        Vec::new()
    }
}

/// One pass over all domains that are taken or can be.
pub(crate) fn step(cx: &Context<'_>) -> Option<MovesStep> {
    let world = cx.world;
    let mut rows: Vec<&Row> = world.failing_over().collect();
    rows.retain(|row| row.value.state() != DomainState::Deleting);
    let mut taken = rows.len();
    rows.extend(world.nodes.iter().flat_map(|(id, row)| candidates(cx, id, &row.value)));
    if rows.is_empty() {
        return None;
    }
    let rank = |domain: &DomainRecord| {
        (is_at_rest(domain), Reverse(world.failover_policy(domain).priority))
    };
    rows.sort_by_key(|row| (rank(&row.value), &row.value.id));
    // Spreading the domains lets them boot in parallel.
    let mut moves = Reassignments::new(cx, &rows, Strategy::Spread);
    let mut starting = starting(world);
    let starts_max = world.failover_limits().starts_per_node;
    for row in rows {
        if moves.is_full() {
            break;
        }
        let domain = &row.value;
        let from = domain
            .failover
            .as_ref()
            .map_or_else(|| runners(domain), |failover| failover.from.clone());
        let Some(last) = from.last().map(|node| NodeId::trusted(node)) else { continue };
        let mut excluded = still_present(cx, row, &from);
        let all = excluded.clone();
        let home = way_home(cx, domain, &all);
        let is_busy = |(_, count): &(&NodeId, &u32)| **count >= starts_max;
        excluded.extend(starting.iter().filter(is_busy).map(|(id, _)| (id.clone(), String::new())));
        // A domain that must wait for a busy node still keeps its capacity from lower priorities.
        let placed = moves.place(&last, domain, excluded).map(|decision| (decision, true));
        let placed =
            placed.or_else(|_| moves.place(&last, domain, all).map(|decision| (decision, false)));
        let placed = placed.or_else(|no_room| home.map(|home| (home, true)).ok_or(no_room));
        match (&domain.failover, placed) {
            (Some(stored), _) if !stored.fenced => {
                if let Some(txn) = isolate(cx, row, stored) {
                    moves.add(domain, txn);
                }
            }
            (Some(_), Ok((decision, true))) => {
                *starting.entry(decision.node.clone()).or_default() +=
                    u32::from(!is_at_rest(domain));
                moves.reassign(&last, row, &decision);
            }
            (None, Ok(_)) if taken < TAKEN_MAX => {
                taken += 1;
                if let Some(txn) = take(cx, row, from) {
                    moves.add(domain, txn);
                }
            }
            (_, Ok(_)) => {}
            (_, Err(_)) if domain.migration.is_some() => {}
            (_, Err(no_room)) => {
                let (node, reasons) = (last.name(), no_room.reasons());
                moves.explain(row, format!("{node} is lost, and {AwaitsCapacity}: {reasons}"));
            }
        }
    }
    moves.finish("failover".into())
}

/// The domain's own node, if that has returned. It still has capacity reserved for the domain, so it
/// is the last resort even if it is full or cordoned.
fn way_home(
    cx: &Context<'_>,
    domain: &DomainRecord,
    excluded: &BTreeMap<NodeId, String>,
) -> Option<Decision> {
    let (node, last) = (domain.node_id(), domain.failover.as_ref()?.from.last()?);
    let is_back = !cx.is_lost(last) && !cx.is_dead(last) && !excluded.contains_key(&node);
    let decision = Decision::fixed(node);
    (is_back && *last == domain.node).then_some(decision)
}

/// The number of starting domains on each node.
fn starting(world: &World) -> BTreeMap<NodeId, u32> {
    let mut counts = BTreeMap::new();
    let domains = world.unsettled().filter_map(|id| world.domains.get(id)).map(|row| &row.value);
    for domain in domains.filter(|domain| domain.state() == DomainState::Starting) {
        *counts.entry(domain.node_id()).or_default() += 1;
    }
    counts
}

/// The earlier nodes that cannot be the new owner: they still have its VMM, or its local disks.
fn still_present(cx: &Context<'_>, row: &Row, from: &[String]) -> BTreeMap<NodeId, String> {
    let domain = &row.value;
    let is_shared =
        cx.world.volumes_of(domain).count() == blocklist::fenced_volumes(cx.world, domain).count();
    // A rebuild from a replica creates new volumes, so an interrupted migration's do no harm.
    let replica = source::replica(cx, domain).map(|round| round.node);
    let has_it = |node: &&String| {
        let has_disks = !is_shared && replica != Some(node.as_str());
        has_disks
            || domain.failover.is_some()
                && cx.side(node, &domain.uid, row.mod_revision) != DomainReport::Absent
    };
    from.iter()
        .filter(has_it)
        .map(|node| (NodeId::trusted(node), "has an older copy of it".into()))
        .collect()
}

/// Removes the domain from all desired states. The last of `from` is fenced or dead.
fn take(cx: &Context<'_>, row: &Row, from: Vec<String>) -> Option<Txn> {
    let node = cx.node(from.last()?)?;
    let (name, stopped) = (node.value.name(), vec![node.value.id.clone()]);
    let mut update = DomainUpdate::new(*cx, row);
    if update.domain.migration.take().is_some() {
        let why = error(Reason::NodeLost, format!("{name} was fenced, and the domain restarts"));
        update.end(OperationState::Failed, Some(why));
    }
    update.domain.failover = Some(Box::new(Failover { from, stopped, ..Failover::default() }));
    let message = format!("{name} no longer runs it: moving to another node");
    let state = if is_at_rest(&row.value) { row.value.state() } else { DomainState::Lost };
    update.set_state(state, message.clone());
    update.event(EventSeverity::Warning, Reason::FailoverStarted, message);
    // The node must not have returned, and received a lease, since this decision.
    require_row_versions(cx, update.finish()?.txn.unchanged(node)).ok()
}

/// Advances a taken domain until no earlier node can run it or write to its disks.
fn isolate(cx: &Context<'_>, row: &Row, stored: &Failover) -> Option<Txn> {
    let mut failover = stored.clone();
    let has_stopped = |node: &&String| {
        cx.node(node).is_none_or(|node| is_fenced(&node.value))
            || cx.side(node, &row.value.uid, row.mod_revision) == DomainReport::Absent
    };
    let others = stored.from.iter().filter(|node| !stored.stopped.contains(node));
    failover.stopped.extend(others.filter(has_stopped).cloned());
    let mut txn = Txn::new().unchanged(row);
    if failover.stopped.len() == failover.from.len()
        && let Some(event) = blocklist::step(cx, &row.value, &mut failover)
    {
        txn = txn.put(&event);
    }
    (failover != *stored)
        .then(|| txn.put(&DomainRecord { failover: Some(Box::new(failover)), ..row.value.clone() }))
}
