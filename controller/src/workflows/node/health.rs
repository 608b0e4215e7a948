//! Judges a connected node by its progress. A connection alone does not show that it can act.

use drover_proto::agent::v1::Hello;
use drover_proto::v1::{EventSeverity, NodeState};
use drover_types::{NodeId, Reason};

use crate::model::{NodeObservation, NodeRecord};
use crate::store::{Txn, Versioned};
use crate::workflows::base::context::{Context, Step};
use crate::workflows::base::refusal::cut;

/// Loading the rules of 1,000 domains on an overloaded host takes less.
const REPORT_LATE_MS: u64 = 60_000;
const FAULT_BYTES_MAX: usize = 500;

/// The time of the node's last message to this leader.
pub(super) fn contact_ms(seen: &NodeObservation) -> u64 {
    seen.last_seen_ms.max(seen.heartbeat_ms)
}

/// Whether the agent keeps connecting without accepting a desired state. It gets no leases then.
pub(super) fn rejects_states(cx: &Context<'_>, node: &NodeRecord) -> bool {
    let seen = cx.observed.nodes.get(&node.id()).filter(|_| !node.awaited);
    seen.is_some_and(|seen| seen.attempts.keep_failing(cx.settings.lease_ms, cx.now.mono_ms))
}

/// Whether an agent with another boot id must wait, because the registered machine may still run. It
/// could be a copy of that machine, and would start the same guests (I1).
pub(crate) fn may_be_duplicate(cx: &Context<'_>, id: &NodeId, hello: &Hello) -> bool {
    let Some(node) = cx.world.nodes.get(id).map(|row| &row.value) else { return false };
    if node.boot_id == hello.boot_id || node.uid != hello.node_uid {
        return false;
    }
    let host = |address: &str| address.rsplit_once(':').map(|(host, _)| host.to_owned());
    let seen = cx.observed.nodes.get(id);
    // The first machine's agent may be restarting, or looking for a new leader.
    let is_suspect = host(&node.address) != host(&hello.address)
        || seen.is_some_and(|seen| duplicate(cx, seen).is_some());
    seen.is_some_and(|seen| seen.connected) || is_suspect && node.state() == NodeState::Ready
}

fn duplicate<'a>(cx: &Context<'_>, seen: &'a NodeObservation) -> Option<&'a str> {
    seen.attempts.duplicate(contact_ms(seen), cx.now.mono_ms)
}

/// Why the node must get no new domains; `None` while that is unknown.
fn fault(cx: &Context<'_>, seen: &NodeObservation) -> Option<String> {
    if let Some(address) = duplicate(cx, seen) {
        return Some(format!(
            "a second machine at {address} has this node's identity, and is refused: stop its \
             agent, or remove its state directory and join it under another name"
        ));
    }
    if seen.heartbeat_ms > seen.last_seen_ms + REPORT_LATE_MS {
        let why = "its agent is connected, but has made no progress for a minute: check the \
                   node's system disk and dmesg";
        return Some(why.into());
    }
    seen.reported.then(|| cut(&seen.fault, FAULT_BYTES_MAX))
}

/// Stores a change of the node's fault.
pub(crate) fn step(cx: &Context<'_>, id: &NodeId, row: &Versioned<NodeRecord>) -> Option<Step> {
    let fault = match row.value.state() {
        NodeState::Ready => fault(cx, cx.observed.nodes.get(id)?)?,
        _ => String::new(),
    };
    if fault == row.value.fault {
        return None;
    }
    let mut txn = Txn::new().term_is(cx.term).unchanged(row);
    if !fault.is_empty() {
        txn = txn.put(&cx.event(
            EventSeverity::Error,
            id.name(),
            Reason::NodeImpaired,
            fault.clone(),
        ));
    } else if row.value.state() == NodeState::Ready {
        let message = "the node is healthy again".into();
        txn = txn.put(&cx.event(EventSeverity::Info, id.name(), Reason::NodeReady, message));
    }
    Some(Step { subject: id.name(), txn: txn.put(&NodeRecord { fault, ..row.value.clone() }) })
}
