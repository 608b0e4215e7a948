//! The resources that the provider has lost, and which are therefore free until they are usable again.
//!
//! The guests of an unreachable node may still run, so their charges stay open, and the row notes the
//! time. If the resource is then lost, moved or deleted, its charges end at that time.

use drover_proto::v1::{DomainState, NodeState, VolumeState};

use crate::model::{
    ChargeRecord, DomainRecord, MISSING_AFTER_RESTORE, ResourceRow, VolumeRecord, World,
};
use crate::workflows::storage::stranded::is_left_behind;

/// The time during which a resource's node has been unreachable.
pub(super) struct Outage {
    pub since_ms: i64,
    /// The resource is gone or on another node, so all its charges end.
    pub has_left: bool,
}

/// Notes in the row whether the resource's present node is unreachable. Returns the outage that was
/// noted before, unless the node has returned with the resource.
pub(super) fn follow(
    record: &mut ChargeRecord,
    node: &str,
    is_unreachable: bool,
    now_ms: i64,
) -> Option<Outage> {
    let (since_ms, was_unreachable) =
        (record.unreachable_since_ms, !record.unreachable_node.is_empty());
    let has_left = record.unreachable_node != node;
    if !is_unreachable {
        (record.unreachable_node, record.unreachable_since_ms) = (String::new(), 0);
    } else if has_left {
        (record.unreachable_node, record.unreachable_since_ms) = (node.to_owned(), now_ms);
    }
    (was_unreachable && (has_left || is_unreachable)).then_some(Outage { since_ms, has_left })
}

/// Whether the resource's data is on a node that was declared dead, or on no node.
pub(crate) fn is_lost(world: &World, resource: &ResourceRow<'_>) -> bool {
    match resource {
        ResourceRow::Domain(row) => is_domain_lost(world, &row.value),
        ResourceRow::Volume(row) => is_volume_lost(world, &row.value),
        ResourceRow::Image(row) => {
            !row.value.nodes.is_empty() && row.value.nodes.iter().all(|node| is_gone(world, node))
        }
        _ => false,
    }
}

/// The node without which a domain or volume cannot be used; empty if there is none.
pub(super) fn node_of<'a>(world: &'a World, resource: &ResourceRow<'a>) -> &'a str {
    match *resource {
        ResourceRow::Domain(row) => &row.value.node,
        ResourceRow::Volume(row) => {
            let domain = world.domains.get(&row.value.domain_id());
            let node = domain.map_or(&row.value.node, |domain| &domain.value.node);
            if world.shared_uid(node, &row.value.pool).is_empty() { node.as_str() } else { "" }
        }
        _ => "",
    }
}

fn is_domain_lost(world: &World, domain: &DomainRecord) -> bool {
    is_gone(world, &domain.node)
        || domain.state_reason == MISSING_AFTER_RESTORE
        || world.volumes_of(domain).any(|volume| lacks(domain, &volume.value))
}

fn is_volume_lost(world: &World, volume: &VolumeRecord) -> bool {
    let domain = world.domains.get(&volume.domain_id()).map(|row| &row.value);
    let node = domain.map_or(&volume.node, |domain| &domain.node);
    is_gone(world, node) && world.shared_uid(node, &volume.pool).is_empty()
        || domain.is_some_and(|domain| lacks(domain, volume))
}

/// A node that is readmitted without the data leaves the volume FAILED, but no longer left behind.
fn lacks(domain: &DomainRecord, volume: &VolumeRecord) -> bool {
    let has_failed = volume.state() == VolumeState::Failed && !volume.unfilled;
    is_left_behind(domain, volume) || has_failed && domain.state() != DomainState::Running
}

fn is_gone(world: &World, node: &str) -> bool {
    !node.is_empty() && matches!(world.node_state(node), NodeState::Dead | NodeState::Unspecified)
}
