//! The resources that the provider has lost, and which are therefore free until they are usable again.

use drover_proto::v1::{DomainState, NodeState, VolumeState};

use crate::model::{DomainRecord, MISSING_AFTER_RESTORE, ResourceRow, VolumeRecord, World};
use crate::workflows::storage::stranded::is_left_behind;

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
