//! Recovery after a cluster restore or a rollback of the store: updates the rows from the agents' reports.
//!
//! Since the backup, domains may have been migrated, created or deleted, and their epochs may have
//! grown. Sending the backup's desired state could stop running guests. Each node therefore starts
//! as **awaited** (`NodeRecord.awaited`): its agent receives no desired state, and reports all its
//! domains with their last assignments. Nothing else is decided until every node has reported,
//! because only then is each domain's location known (I1). A node that will not return must be
//! declared dead.
//!
//! The rows are then updated:
//!
//! - A domain belongs to the node that runs it, or ran it under the greatest epoch (`reports`).
//! - Its specification, tenant and contract are taken from that node (`adopt`, `metadata`), and so
//!   are its floating addresses and shared firewalls (`resources`).
//! - A domain that no node reports was deleted or has never run. It stays stopped until an operator
//!   decides, and loses any addresses that other domains use (`conflicts`).
//! - No guest is stopped and no data is deleted because of the backup. Pending deletions are put on
//!   hold.
//!
//! A node that registers later and is not in the backup is awaited in the same way.

mod adopt;
mod conflicts;
pub(crate) mod metadata;
pub(crate) mod prepare;
mod reports;
pub(crate) mod resources;

use std::collections::BTreeMap;

use drover_proto::agent::v1::ObservedDomain;
use drover_proto::v1::{DomainState, EventSeverity, NodeState, PowerState};
use drover_types::{DomainId, NodeId, Reason};

use super::registry;
use crate::model::{DomainRecord, MISSING_AFTER_RESTORE, NodeRecord, World, is_at_rest};
use crate::store::{TXN_BYTES_ENOUGH, Txn, Versioned};
use crate::version::ClusterVersion;
use crate::workflows::base::context::{Context, Step};
use crate::workflows::base::version_gate::require_row_versions;
use reports::{
    ReportedDomain, ReportedDomains, found, is_absent, is_unconfirmed, mark_absent, warning,
};

/// How long a new leader waits for nodes that are not in the backup, capped at the lease duration.
const OTHERS_WAIT_MS: u64 = 10_000;

/// The nodes that have not completed recovery.
pub fn awaited(world: &World) -> impl Iterator<Item = (&NodeId, &Versioned<NodeRecord>)> {
    world.awaited().filter_map(|id| world.nodes.get_key_value(id))
}

/// The only steps allowed while nodes are awaited; `None` if no node is awaited.
pub(crate) fn steps(cx: &Context<'_>) -> Option<Vec<Step>> {
    awaited(cx.world).next()?;
    let seen: Vec<Step> = cx
        .world
        .nodes
        .iter()
        .filter_map(|(id, row)| registry::step(cx, id, row).or_else(|| review_dead(cx, id, row)))
        .collect();
    let has_reported = |(id, _): (&NodeId, _)| {
        cx.observed.nodes.get(id).is_some_and(|seen| seen.connected && seen.reported)
    };
    let waits = cx.now.mono_ms.saturating_sub(cx.leader_since_ms)
        < OTHERS_WAIT_MS.min(cx.settings.lease_ms);
    if !seen.is_empty() || waits || !awaited(cx.world).all(has_reported) {
        return Some(seen);
    }
    // The nodes' state may use features that the backup does not.
    let txn = recover(cx).term_is(cx.term);
    let txn = require_row_versions(cx, txn.clone()).unwrap_or(txn);
    Some(vec![Step { subject: "recovery".into(), txn }])
}

/// Handles the first report of a node that is dead in the backup. A dead node must stop its guests.
/// If it has domains newer than the rows, however, it was readmitted after the backup and is
/// recovered normally.
pub(super) fn review_dead(
    cx: &Context<'_>,
    id: &NodeId,
    row: &Versioned<NodeRecord>,
) -> Option<Step> {
    let is_due = row.value.awaited && row.value.state() == NodeState::Dead;
    let seen =
        cx.observed.nodes.get(id).filter(|seen| is_due && seen.connected && seen.reported)?;
    let is_readmitted = seen.domains.values().any(|report| {
        let found = ReportedDomain { node: id, report, greatest: 0 };
        let stored =
            DomainId::from_name(found.name()).ok().and_then(|id| cx.world.domains.get(&id));
        stored.is_none_or(|stored| {
            stored.value.uid != report.uid || stored.value.epoch < found.epoch()
        })
    });
    let mut node = NodeRecord { awaited: is_readmitted, ..row.value.clone() };
    let mut txn = Txn::new().term_is(cx.term).unchanged(row);
    if is_readmitted {
        node.set_state(NodeState::Ready);
        (node.readmitted, node.state_reason) = (false, String::new());
        let message =
            "it is dead in the backup, but has domains that the backup does not place there".into();
        txn =
            txn.put(&cx.event(EventSeverity::Warning, id.name(), Reason::NodeReadmitted, message));
    }
    Some(Step { subject: id.name(), txn: txn.put(&node) })
}

/// The next transaction of the first phase that has work left. After the last phase no node is
/// awaited.
fn recover(cx: &Context<'_>) -> Txn {
    let found = found(cx);
    let rows = || cx.world.domains.values();
    let is_missing = |row: &&Versioned<DomainRecord>| {
        is_unconfirmed(cx, &row.value) && !found.contains_key(row.value.uid.as_str())
    };
    // A transaction must not create one row twice, so each name has one domain: a running one, if
    // any.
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
        // A rebuild starts it again.
        domain.was_running |= cx.is_dead(&domain.node)
            && cx.world.should_run(&domain)
            && cx.world.version() >= ClusterVersion::Failover;
        domain.set_desired_power(PowerState::Stopped);
        domain.set_state(DomainState::Stopped);
    }
    domain.state_reason = MISSING_AFTER_RESTORE.into();
    if domain == row.value {
        return Txn::new();
    }
    let event = warning(cx, &domain, Reason::DomainNotFound, domain.state_reason.clone());
    let mut txn = Txn::new().unchanged(row).put(&domain).put(&event);
    for volume in cx.world.volumes_of(&row.value).map(|row| &row.value) {
        if volume.domain == domain.id && is_absent(cx, &domain.node, volume) {
            txn = txn.put(&mark_absent(volume.clone()));
        }
    }
    txn
}

/// Ends the recovery of a node, with an event for each decision that is left to an operator.
fn complete(cx: &Context<'_>, id: &NodeId, row: &Versioned<NodeRecord>) -> Txn {
    let events = cx.world.owned(id).map(|row| &row.value).flat_map(|domain| {
        let terminated = domain.contract.as_ref().and_then(|contract| contract.terminate_time);
        let message = "it is terminated, but the restore cancelled its deletion: terminate it again, or undo the \
                       termination";
        let on_hold = terminated.map(|_| warning(cx, domain, Reason::DeletionOnHold, message.into()));
        conflicts::unresolved(cx, domain).into_iter().chain(on_hold)
    });
    let txn = batch(events.map(|event| Txn::new().put(&event))).unwrap_or_default();
    let event = cx.event(
        EventSeverity::Info,
        id.name(),
        Reason::NodeRecovered,
        "the node's domains have been recovered".into(),
    );
    txn.unchanged(row).put(&NodeRecord { awaited: false, ..row.value.clone() }).put(&event)
}

/// Creates the rows of one orphan from its node's report.
pub(super) fn adopt_orphan(cx: &Context<'_>, node: &NodeId, report: &ObservedDomain) -> Txn {
    adopt::adopt(cx, &ReportedDomains::new(), &ReportedDomain { node, report, greatest: 0 })
        .term_is(cx.term)
}
