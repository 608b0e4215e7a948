//! After a restore: the rows learn from the agents what has become of the domains since the backup.
//!
//! The backup is older than what runs. Domains have moved, were made and deleted, and have greater epochs than
//! the rows say. A node that were told what the rows have would end guests that the rows do not know there. So
//! each node is **awaited** at first (`NodeRecord.awaited`): its agent is told nothing, and says in full what is
//! on the node, with the assignments that it was given last. Nothing else is decided until all nodes have
//! spoken, as only then it is known where each domain is (I1). One that is gone for good has to be declared dead.
//!
//! Then the rows take over what the agents say:
//!
//! - A domain belongs to the node that runs it, or has run it under the greatest epoch.
//! - Its specification, tenant and contract are those that the node stores (`adopt`, `metadata`).
//! - One that no node has was deleted since, or has never run: it stays stopped until an operator decides, and loses
//!   the addresses that other domains use (`conflicts`).
//! - No guest is stopped and no data is deleted because of the backup. Pending deletions are put on hold.
//!
//! A node that registers later, and that the backup does not know either, is awaited likewise.

mod adopt;
mod conflicts;
pub(super) mod metadata;

use std::collections::BTreeMap;

use drover_proto::agent::v1::{ObservedDomain, ObservedState};
use drover_proto::v1::{DomainState, EventSeverity, NodeState, PowerState, VolumeState};

use super::context::{Context, Step, event_data};
use super::nodes;
use crate::model::{
    DomainRecord, EventRecord, NodeRecord, VolumeRecord, World, domain_id, is_at_rest,
};
use crate::store::{TXN_BYTES_ENOUGH, Txn, Versioned};
use drover_types::{DomainId, NodeId};

/// How long a new leader waits for nodes that the backup does not know, unless a lease is shorter.
const OTHERS_WAIT_MS: u64 = 10_000;

/// The nodes that have yet to say what is on them.
pub fn awaited(world: &World) -> impl Iterator<Item = (&NodeId, &Versioned<NodeRecord>)> {
    world.awaited().filter_map(|id| world.nodes.get_key_value(id))
}

/// What can be done while nodes are awaited: all steps there are; None when none is awaited.
pub(super) fn steps(cx: &Context<'_>) -> Option<Vec<Step>> {
    awaited(cx.world).next()?;
    let seen: Vec<Step> = cx
        .world
        .nodes
        .iter()
        .filter_map(|(id, row)| nodes::step(cx, id, row).or_else(|| review_dead(cx, id, row)))
        .collect();
    let has_spoken = |(id, _): (&NodeId, _)| {
        cx.observed.nodes.get(id).is_some_and(|seen| seen.connected && seen.reported)
    };
    let waits = cx.now.mono_ms.saturating_sub(cx.leader_since_ms)
        < OTHERS_WAIT_MS.min(cx.settings.lease_ms);
    if !seen.is_empty() || waits || !awaited(cx.world).all(has_spoken) {
        return Some(seen);
    }
    Some(vec![Step { subject: "recovery".into(), txn: take_over(cx).term_is(cx.term) }])
}

/// Cancels the scheduled deletion of a terminated domain, which stays terminated.
pub(crate) fn hold_deletion(domain: &mut DomainRecord) {
    domain.delete_clock_ms = 0;
    if let Some(contract) = &mut domain.contract {
        contract.delete_time = None;
    }
}

/// Decides on a node that is dead in the backup, at its first report. A dead node must end its guests, but this one
/// may have been readmitted since: then it has domains that are newer than the rows, and is recovered like the rest.
pub(super) fn review_dead(
    cx: &Context<'_>,
    id: &NodeId,
    row: &Versioned<NodeRecord>,
) -> Option<Step> {
    let is_due = row.value.awaited && row.value.state() == NodeState::Dead;
    let seen =
        cx.observed.nodes.get(id).filter(|seen| is_due && seen.connected && seen.reported)?;
    let is_readmitted = seen.domains.values().any(|report| {
        let found = Found { node: id, report, greatest: 0 };
        let held = DomainId::from_name(found.name()).ok().and_then(|id| cx.world.domains.get(&id));
        held.is_none_or(|held| held.value.uid != report.uid || held.value.epoch < found.epoch())
    });
    let mut node = NodeRecord { awaited: is_readmitted, ..row.value.clone() };
    let mut txn = Txn::new().term_is(cx.term).unchanged(row);
    if is_readmitted {
        node.set_state(NodeState::Ready);
        (node.readmitted, node.state_reason) = (false, String::new());
        let message =
            "it is dead in the backup, but has domains that the backup does not place there".into();
        txn = txn.put(&cx.event(EventSeverity::Warning, id.name(), "NODE_READMITTED", message));
    }
    Some(Step { subject: id.name(), txn: txn.put(&node) })
}

/// A domain on an awaited node.
struct Found<'a> {
    node: &'a NodeId,
    report: &'a ObservedDomain,
    /// The greatest epoch that any node has reported.
    greatest: u64,
}

/// By uid.
type FoundDomains<'a> = BTreeMap<&'a str, Found<'a>>;

impl Found<'_> {
    /// An agent that has just started may report only the uid and the assignment.
    fn name(&self) -> &str {
        self.report.assignment.as_ref().map_or(&self.report.name, |assignment| &assignment.name)
    }

    fn epoch(&self) -> u64 {
        self.report
            .assignment
            .as_ref()
            .map_or(0, |assignment| assignment.epoch)
            .max(self.report.epoch)
    }

    fn runs(&self) -> bool {
        use ObservedState::{Paused, Running, Starting, Stopping};
        matches!(self.report.state(), Running | Paused | Starting | Stopping)
    }

    /// Of two reports of a domain, the one with the higher rank counts. One that is between two nodes ranks last.
    fn rank(&self) -> (bool, bool, u64) {
        let rests = matches!(self.report.state(), ObservedState::Stopped | ObservedState::Failed);
        (self.runs(), rests, self.epoch())
    }
}

fn found<'a>(cx: &Context<'a>) -> FoundDomains<'a> {
    let mut all = FoundDomains::new();
    for (node, seen) in cx.observed.nodes.iter() {
        if cx.node(node.as_str()).is_none() || cx.is_dead(node.as_str()) {
            continue;
        }
        for report in seen.domains.values() {
            let outgoing =
                report.assignment.as_ref().and_then(|assignment| assignment.outgoing.as_ref());
            let mut found = Found { node, report, greatest: 0 };
            found.greatest = found.epoch().max(outgoing.map_or(0, |outgoing| outgoing.to_epoch));
            if let Some(held) = all.remove(report.uid.as_str()) {
                let greatest = held.greatest.max(found.greatest);
                let best = if held.rank() >= found.rank() { held } else { found };
                found = Found { greatest, ..best };
            }
            all.insert(&report.uid, found);
        }
    }
    // The rows of the other nodes' domains are newer than any report.
    all.retain(|_, found| cx.node(found.node.as_str()).is_some_and(|row| row.value.awaited));
    all
}

/// Whether the row may still be the backup's: its node has not completed the recovery.
fn is_unconfirmed(cx: &Context<'_>, domain: &DomainRecord) -> bool {
    cx.is_dead(&domain.node) || cx.node(&domain.node).is_none_or(|row| row.value.awaited)
}

/// The next transaction of the first phase that has work left. After the last phase no node is awaited.
fn take_over(cx: &Context<'_>) -> Txn {
    let found = found(cx);
    let rows = || cx.world.domains.values();
    let is_missing = |row: &&Versioned<DomainRecord>| {
        is_unconfirmed(cx, &row.value) && !found.contains_key(row.value.uid.as_str())
    };
    // A transaction must not create one row twice, so each name has one domain: a running one, if any.
    let mut ranked: Vec<_> = found.values().collect();
    ranked.sort_by_key(|one| {
        let row = DomainId::from_name(one.name()).ok().and_then(|id| cx.world.domains.get(&id));
        (row.is_some_and(|row| row.value.uid == one.report.uid), one.rank())
    });
    let named: BTreeMap<_, _> = ranked.into_iter().map(|one| (one.name(), one)).collect();
    batch(named.values().map(|one| adopt::adopt(cx, &found, one)))
        .or_else(|| batch(rows().filter(is_missing).map(|row| mark_missing(cx, row))))
        .or_else(|| {
            let mut claims = conflicts::Claims::new(cx, &found);
            batch(rows().map(|row| claims.release(row)))
        })
        .or_else(|| batch(awaited(cx.world).map(|(id, row)| complete(cx, id, row))))
        .unwrap_or_default()
}

/// As many of the changes as one transaction holds; None when there are none.
fn batch(changes: impl Iterator<Item = Txn>) -> Option<Txn> {
    let mut txn = Txn::new();
    for change in changes.filter(|change| !change.is_empty()) {
        if !txn.is_empty() && txn.bytes() + change.bytes() > TXN_BYTES_ENOUGH {
            break;
        }
        txn = txn.and(change);
    }
    (!txn.is_empty()).then_some(txn)
}

/// Keeps a domain that no node reports from starting by itself.
fn mark_missing(cx: &Context<'_>, row: &Versioned<DomainRecord>) -> Txn {
    let mut domain = DomainRecord { resumes: false, ..row.value.clone() };
    if !is_at_rest(&domain) {
        domain.set_desired_power(PowerState::Stopped);
        domain.set_state(DomainState::Stopped);
    }
    domain.state_reason =
        "no node has it since the cluster was restored. If it was deleted after the backup, \
                           delete it again"
            .into();
    if domain == row.value {
        return Txn::new();
    }
    let event = warning(cx, &domain, "DOMAIN_NOT_FOUND", domain.state_reason.clone());
    let mut txn = Txn::new().unchanged(row).put(&domain).put(&event);
    for volume in cx.world.volumes_of(&row.value).map(|row| &row.value) {
        if volume.domain == domain.id && is_absent(cx, &domain.node, volume) {
            txn = txn.put(&mark_absent(volume.clone()));
        }
    }
    txn
}

/// Whether the node lacks the volume. Agents do not list the whole of a shared pool.
fn is_absent(cx: &Context<'_>, node: &str, volume: &VolumeRecord) -> bool {
    let report = cx.observed.volume(node, &volume.uid);
    cx.world.shared_uid(node, &volume.pool).is_empty()
        && report.is_none_or(|report| report.state() != VolumeState::Ready)
}

/// Such a volume must not be READY: its data on another node would be removed as a stray copy.
fn mark_absent(mut volume: VolumeRecord) -> VolumeRecord {
    if !matches!(volume.state(), VolumeState::Creating | VolumeState::Failed) {
        volume.set_state(VolumeState::Failed);
        volume.state_reason = "its node has not reported it since the cluster was restored".into();
    }
    volume
}

/// Ends the recovery of a node, with an event for each decision that is left to an operator.
fn complete(cx: &Context<'_>, id: &NodeId, row: &Versioned<NodeRecord>) -> Txn {
    let events = cx.world.owned(id).map(|row| &row.value).flat_map(|domain| {
        let terminated = domain.contract.as_ref().and_then(|contract| contract.terminate_time);
        let message = "it is terminated, but the restore cancelled its deletion: terminate it again, or undo the \
                       termination";
        let on_hold = terminated.map(|_| warning(cx, domain, "DELETION_ON_HOLD", message.into()));
        conflicts::unresolved(cx, domain).into_iter().chain(on_hold)
    });
    let txn = batch(events.map(|event| Txn::new().put(&event))).unwrap_or_default();
    let event = cx.event(
        EventSeverity::Info,
        id.name(),
        "NODE_RECOVERED",
        "its domains are known again".into(),
    );
    txn.unchanged(row).put(&NodeRecord { awaited: false, ..row.value.clone() }).put(&event)
}

/// An event with the tenant and the external id of the row as it is written, not as the backup has it.
fn warning(cx: &Context<'_>, domain: &DomainRecord, reason: &str, message: String) -> EventRecord {
    let event = cx.event(EventSeverity::Warning, domain_id(domain).name(), reason, message);
    EventRecord { data: event_data(domain), ..event }
}

/// Creates the rows of one orphan from its node's report.
pub(super) fn adopt_orphan(cx: &Context<'_>, node: &NodeId, report: &ObservedDomain) -> Txn {
    adopt::adopt(cx, &FoundDomains::new(), &Found { node, report, greatest: 0 }).term_is(cx.term)
}
