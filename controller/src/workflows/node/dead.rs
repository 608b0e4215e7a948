//! Declaring nodes dead, and readmitting them.
//!
//! Without fencing, the cluster cannot know that an unreachable node has stopped its guests (I1),
//! so an administrator must confirm it. After that:
//!
//! - A domain without disks on the node restarts on another node under a new epoch.
//! - A domain with local disks is reassigned as FAILED, with FAILED volumes, so that it can be
//!   deleted, reinstalled or restored from a backup. The disks on the dead node may be the only
//!   copy of its data and are kept.
//! - If the node's agent reconnects, it stops all guests and keeps its volumes.
//!
//! When the node is readmitted, domains whose disks exist only there return to it first.

use std::collections::{BTreeMap, BTreeSet};

use drover_proto::v1::{DomainState, EventSeverity, NodeState, PowerState, VolumeState};
use drover_types::{DomainId, NodeId, Reason};

use super::drain::MovesStep;
use super::recovery;
use crate::model::{DomainRecord, NodeRecord, VolumeRecord, has_memory, is_at_rest, needs};
use crate::scheduler::{ClusterView, Origin, PlaceOptions, place};
use crate::store::{TXN_BYTES_ENOUGH, Txn, Versioned};
use crate::version::ClusterVersion;
use crate::workflows::base::checks::known_node;
use crate::workflows::base::context::{Context, Step};
use crate::workflows::base::ownership;
use crate::workflows::base::placement::{placement, reserve};
use crate::workflows::base::refusal::Refusal;
use crate::workflows::base::time::timestamp;
use crate::workflows::base::version_gate::require_version;
use crate::workflows::domain::changes::DomainUpdate;
use crate::workflows::domain::power::starts;
use crate::workflows::storage::content::discard;
use crate::workflows::storage::garbage::gone_volume;

/// Declares a lost node dead.
///
/// # Errors
/// The node does not exist or is reachable, or `is_off` is false.
pub fn declare(cx: &Context<'_>, id: &NodeId, is_off: bool) -> Result<Txn, Refusal> {
    let row = known_node(cx, id)?;
    let refuse = |reason, message| Refusal::Precondition { subject: id.name(), reason, message };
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
    require_version(cx, ClusterVersion::ClusterManagement, txn)
}

/// Readmits a node that was declared dead.
///
/// # Errors
/// The node does not exist, was not declared dead, or is unreachable.
pub fn readmit(cx: &Context<'_>, id: &NodeId) -> Result<Txn, Refusal> {
    let row = known_node(cx, id)?;
    let refuse = |reason, message| Refusal::Precondition { subject: id.name(), reason, message };
    // A dead node that was deleted and has registered again still holds the disks that were left on
    // it.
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

/// The reassignments collected in one transaction.
struct Moves<'a> {
    txn: Txn,
    view: ClusterView,
    destinations: BTreeMap<NodeId, &'a Versioned<NodeRecord>>,
    claimed: BTreeSet<DomainId>,
}

impl Moves<'_> {
    fn finish(self, node: &NodeId) -> Option<MovesStep> {
        let txn = self.destinations.into_values().fold(self.txn, reserve);
        let step = Step { subject: node.name(), txn };
        (!self.claimed.is_empty()).then_some(MovesStep { step, claimed: self.claimed })
    }
}

fn take(cx: &Context<'_>, node: &NodeId) -> Option<MovesStep> {
    // If the node has reconnected, wait until it has removed the domain.
    let is_there = |row: &Versioned<DomainRecord>| {
        is_reachable(cx, node) && cx.observed.domain(node.as_str(), &row.value.uid).is_some()
    };
    let rows: Vec<_> = cx
        .world
        .owned(node)
        .filter(|row| row.value.migration.is_none() && row.value.state() != DomainState::Deleting)
        .filter(|row| !is_there(row))
        .collect();
    if rows.is_empty() {
        return None;
    }
    let mut moves = Moves {
        txn: Txn::new().term_is(cx.term),
        view: cx.cluster_view_with(rows.iter().copied()),
        destinations: BTreeMap::new(),
        claimed: BTreeSet::new(),
    };
    for row in rows {
        if moves.txn.bytes() > TXN_BYTES_ENOUGH {
            break;
        }
        reassign_domain(cx, node, row, &mut moves);
    }
    moves.finish(node)
}

fn reassign_domain<'a>(
    cx: &Context<'a>,
    node: &NodeId,
    row: &Versioned<DomainRecord>,
    moves: &mut Moves<'a>,
) {
    let id = DomainId::trusted(&row.value.id);
    let mut domain = row.value.clone();
    let seen = moves.view.domains.get(&id);
    let origin = Origin { live: false, ..cx.world.origin(&row.value) };
    let copies = older_copies(cx, node, &row.value);
    let mut excluded = seen.map(|seen| seen.excluded.clone()).unwrap_or_default();
    excluded.extend(copies.iter().map(|id| (id.clone(), "has an older copy of its disks".into())));
    let options = PlaceOptions {
        disks: cx.world.pool_needs(&row.value),
        origin: Some(origin.clone()),
        excluded,
        rules: cx.world.rules_of(&row.value),
        ..PlaceOptions::default()
    };
    let decision = match place(&moves.view, needs(&row.value), &options) {
        Ok(decision) => decision,
        Err(no_room) => {
            // A stopped domain keeps its state, and can start in place if the node returns.
            if !is_at_rest(&domain) {
                domain.set_state(DomainState::Lost);
            }
            domain.state_reason =
                format!("{} is dead, and no node can take it: {}", node.name(), no_room.reasons());
            if domain != row.value {
                moves.txn = std::mem::take(&mut moves.txn).unchanged(row).put(&domain);
                moves.claimed.insert(id);
            }
            return;
        }
    };
    let Some(target) = cx.world.nodes.get(&decision.node) else { return };
    let to = decision.node.clone();
    moves.view.allocate(&to, needs(&row.value), &options.disks, &origin);
    moves.view.note(options.rules.as_deref(), &to);
    moves.destinations.insert(to.clone(), target);
    domain.placement = Some(placement(cx, &decision));
    ownership::assign(&mut domain, &to);
    let mut txn = std::mem::take(&mut moves.txn).unchanged(row);
    for snapshot in cx.world.goes_along(&row.value, node.as_str(), to.as_str()) {
        let mut record = snapshot.value.clone();
        to.as_str().clone_into(&mut record.node);
        txn = txn.unchanged(snapshot).put(&record);
    }
    let lies_there = |volume: &&Versioned<VolumeRecord>| {
        !cx.world.is_shared(&volume.value.pool, node.as_str(), to.as_str())
    };
    let left: Vec<_> = cx.world.volumes_of(&row.value).filter(lies_there).collect();
    let event = if left.is_empty() {
        let runs = domain.desired_power() == PowerState::Running;
        if runs {
            starts(cx, &mut domain);
        }
        let what = if runs { "starts" } else { "stays stopped" };
        let message = format!(
            "{} is dead: the domain {what} on {}, epoch {}",
            node.name(),
            to.name(),
            domain.epoch
        );
        cx.event(EventSeverity::Warning, id.name(), Reason::DomainRestarted, message)
    } else {
        let why = format!("its data is on {}, which was declared dead", node.name());
        let rescue = cx.world.rescue_of(&row.value);
        let unsaved = cx.world.memory_of(&row.value).filter(|volume| is_filling(volume));
        let gone: Vec<&String> = rescue.iter().chain(&unsaved).map(|row| &row.value.id).collect();
        // Rescue mode and unfinished saves do not survive the loss of the node.
        for volume in left.iter().filter(|volume| gone.contains(&&volume.value.id)) {
            txn = discard(cx, txn, node.as_str(), volume);
        }
        if rescue.is_some() {
            domain.rescue_image.clear();
        }
        if unsaved.is_some() {
            domain.memory_volume.clear();
        }
        for volume in left.iter().filter(|volume| !gone.contains(&&volume.value.id)) {
            let mut record = volume.value.clone();
            record.unfilled |= is_filling(volume);
            record.set_state(VolumeState::Failed);
            record.state_reason.clone_from(&why);
            txn = txn.unchanged(volume).put(&record);
        }
        for left in copies.iter().chain([node]).map(NodeId::as_str) {
            if !domain.left_on.iter().any(|held| held == left) {
                domain.left_on.push(left.to_owned());
            }
        }
        domain.set_desired_power(PowerState::Stopped);
        domain.set_state(DomainState::Failed);
        domain.state_reason = format!(
            "{why}: restore a snapshot from another node, restore a backup onto it, reinstall it, or delete it"
        );
        cx.event(EventSeverity::Error, id.name(), Reason::DomainFailed, domain.state_reason.clone())
    };
    moves.txn = txn.put(&domain).put(&event);
    moves.claimed.insert(id);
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
        if row.state() == DomainState::Failed && is_at_rest(&update.domain) {
            update.set_state(DomainState::Stopped, "");
        }
    }
}

fn is_filling(volume: &Versioned<VolumeRecord>) -> bool {
    volume.value.state() == VolumeState::Creating
}

/// Other nodes with stale copies of the domain's disks, from an interrupted or earlier migration.
/// The domain must not boot from these copies.
fn older_copies(cx: &Context<'_>, dead: &NodeId, domain: &DomainRecord) -> Vec<NodeId> {
    let has_one = |node: &&NodeId| {
        cx.world.volumes_of(domain).any(|volume| {
            let VolumeRecord { uid, pool, .. } = &volume.value;
            cx.observed.volume(node.as_str(), uid).is_some()
                && !cx.world.is_shared(pool, dead.as_str(), node.as_str())
        })
    };
    cx.world.nodes.keys().filter(|id| *id != dead).filter(has_one).cloned().collect()
}

/// Returns domains to a readmitted node that has the only copy of their disks. Marks the node READY
/// once none remain.
fn return_domains(cx: &Context<'_>, id: &NodeId, row: &Versioned<NodeRecord>) -> Option<MovesStep> {
    if !is_reachable(cx, id) {
        return None;
    }
    let mut txn = Txn::new().term_is(cx.term);
    let mut claimed = BTreeSet::new();
    // In a shared pool, an agent reports only the volumes assigned to it.
    let has = |volume: &&Versioned<VolumeRecord>| {
        !volume.value.unfilled
            && (cx.observed.volume(id.as_str(), &volume.value.uid).is_some()
                || !cx.world.shared_uid(id.as_str(), &volume.value.pool).is_empty())
    };
    for (domain_id, held) in cx.world.domains.iter() {
        if !held.value.left_on.iter().any(|node| node == id.as_str()) {
            continue;
        }
        // Retry when the operation has ended.
        if !held.value.operation.is_empty() {
            return None;
        }
        if txn.bytes() > TXN_BYTES_ENOUGH {
            break;
        }
        let mut domain = held.value.clone();
        let volumes: Vec<_> = cx.world.volumes_of(&held.value).collect();
        let is_lost =
            |volume: &&Versioned<VolumeRecord>| volume.value.state() == VolumeState::Failed;
        let are_there = volumes.iter().any(|volume| is_lost(volume) && has(volume));
        // A domain that was reinstalled meanwhile, even in part, stays.
        let goes_home = are_there && is_at_rest(&domain) && volumes.iter().all(is_lost);
        if are_there && !goes_home {
            continue;
        }
        txn = txn.unchanged(held);
        domain.left_on.retain(|node| node != id.as_str());
        if goes_home {
            domain.left_on.clear();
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
