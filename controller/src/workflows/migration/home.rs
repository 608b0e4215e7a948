//! A domain's home node: the node that it has left for a maintenance, and returns to afterwards.
//!
//! A home lasts for the maintenance and its return. An incomplete return can be repeated for
//! [`RETURN_WAIT_MS`]. The end of a home is derived from the node's row, so no way of ending a
//! maintenance has to update the domains. Their snapshots then follow them, and their bases go.

use drover_proto::v1::{DrainState, NodeState, OperationKind};
use drover_types::DomainId;

use crate::model::{NodeRecord, OperationRecord};
use crate::workflows::base::context::Context;
use crate::workflows::domain::changes::DomainUpdate;

/// The timeout for migrating domains back after maintenance, and the time in which that can be
/// repeated.
pub(crate) const RETURN_WAIT_MS: i64 = 24 * 60 * 60_000;

/// The operation that is migrating domains back to the node.
pub(crate) fn running_return<'a>(
    cx: &Context<'a>,
    node: &NodeRecord,
) -> Option<&'a OperationRecord> {
    let mut active = cx.world.operations.values().map(|row| &row.value);
    active.find(|one| one.kind() == OperationKind::EndMaintenance && one.target == node.name())
}

/// Whether the node is in maintenance, or its domains are migrating back.
pub(super) fn awaits_domains(cx: &Context<'_>, node: &str) -> bool {
    let node = cx.node(node).map(|row| &row.value);
    node.is_some_and(|node| node.in_maintenance || running_return(cx, node).is_some())
}

/// Whether the domains that have left the node for a maintenance can still return.
pub(crate) fn is_open(cx: &Context<'_>, id: &str) -> bool {
    let Some(node) = cx.node(id).map(|row| &row.value) else { return false };
    let is_drained = !node.in_maintenance && node.drain_state() != DrainState::Unspecified;
    node.state() != NodeState::Dead
        && !is_drained
        && (cx.clock_ms() < node.return_deadline_clock_ms || awaits_domains(cx, id))
}

/// The domains whose home has ended, and is still stored.
pub(crate) fn ended<'a>(cx: &Context<'a>) -> Vec<&'a DomainId> {
    let world = cx.world;
    let closed = world.homes().filter(|node| !is_open(cx, node.as_str()));
    closed.flat_map(|node| world.with_home(node)).collect()
}

/// Removes the home of a domain that is back, has failed to leave, or can no longer return.
pub(crate) fn step(update: &mut DomainUpdate<'_>) {
    let domain = &mut update.domain;
    let is_back = domain.home == domain.node && domain.migration.is_none();
    if !domain.home.is_empty() && (is_back || !is_open(&update.cx, &domain.home)) {
        domain.home.clear();
    }
}
