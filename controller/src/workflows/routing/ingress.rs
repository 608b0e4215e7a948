//! Chooses the ingress of a BGP or ON_LINK NAT network: the node that announces its shared addresses.
//!
//! The ingress stays until its node is drained, lost or disconnected from the network. The next one
//! confirms its routes before it announces, and the previous one forwards until it is quiet. A lost
//! one may still answer ARP with outdated ranges, which `doctor` reports.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use drover_proto::store::v1::SubnetMove;
use drover_proto::v1::{DrainState, NodeState};
use drover_types::NodeId;

use super::forwarders::OVERLAP_MS;
use super::has_confirmed;
use super::subnets::State;
use crate::model::{EventRecord, NetworkNeeds, NetworkRecord, NodeRecord};
use crate::store::Versioned;
use crate::workflows::base::context::Context;

/// Advances a move of the ingress. Returns the event to publish.
pub(super) fn step(
    cx: &Context<'_>,
    row: &Versioned<NetworkRecord>,
    state: &mut State,
) -> Option<EventRecord> {
    let previous = state.next.take();
    state.next =
        target(cx, &row.value, &state.node).map(|to| SubnetMove { to, ..SubnetMove::default() });
    let is_prepared = |next: &SubnetMove| {
        Some(next) == previous.as_ref() && has_confirmed(cx, &next.to, row.mod_revision)
    };
    let due = state.next.clone().filter(|next| state.node.is_empty() || is_prepared(next));
    let event = due.map(|next| {
        // BGP prefers the greater one.
        state.generation += 1;
        state.finish_move(cx, &row.value, next.to)
    });
    for former in &mut state.forwarders {
        former.announces = cx.clock_ms() < former.confirmed_clock_ms + OVERLAP_MS;
    }
    event
}

/// The node that should replace the `current` ingress, if any.
fn target(cx: &Context<'_>, record: &NetworkRecord, current: &str) -> Option<String> {
    let needs = NetworkNeeds::of_network(record.network.as_ref()?);
    let is_able = |node: &NodeRecord| {
        node.state() == NodeState::Ready && needs.unmet_by(node, cx.observed).is_none()
    };
    let stays = |node: &NodeRecord| node.drain_state() == DrainState::Unspecified;
    if cx.node(current).is_some_and(|row| is_able(&row.value) && stays(&row.value)) {
        return None;
    }
    let counts: BTreeMap<&NodeId, u32> = cx.world.prefix_counts(record).collect();
    let able = cx.world.nodes.iter().map(|(id, row)| (id, &row.value));
    let (_, best) = able.filter(|(_, node)| is_able(node)).max_by_key(|(id, node)| {
        let works = cx.observed.nodes.get(*id).is_some_and(|seen| seen.routing_error.is_empty());
        let is_next = record.subnet_move.as_ref().is_some_and(|next| next.to == node.id);
        let fitness = (stays(node), node.id == current, works, !node.cordoned);
        (fitness, is_next, counts.get(id).copied(), Reverse(*id))
    })?;
    (best.id != current).then(|| best.id.clone())
}
