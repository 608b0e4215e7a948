//! The part of a node's desired state that concerns replicas.

use drover_proto::agent::v1::{Reader, ReplicaSource, WantedReplica};
use drover_proto::v1::{DomainState, VolumeState};
use drover_types::NodeId;

use crate::model::replicas::{has_replica_on, replica_nodes};
use crate::model::{DomainRecord, VolumeRecord, World};

/// The node that sends, and its epoch. The roles change only when a migration has ended.
fn sender(domain: &DomainRecord) -> (&str, u64) {
    domain.migration.as_ref().map_or((&domain.node, domain.epoch), |m| (&m.from, m.from_epoch))
}

/// The node's role in the domain's replication, if it has one.
pub(crate) fn wanted(world: &World, node: &NodeId, domain: &DomainRecord) -> Option<WantedReplica> {
    let stored = domain.replication.as_ref()?;
    let ((sender, epoch), target) = (sender(domain), stored.target.as_ref()?.node.as_str());
    let is_source = !has_replica_on(domain, node.as_str());
    let peer = match node.as_str() {
        node if node == sender => Some(target),
        node if node == target => Some(sender),
        _ if is_source => return None,
        _ => None,
    };
    let is_updated = sender != target
        && domain.failover.is_none()
        && domain.state() != DomainState::Deleting
        && world.replicated_disks(domain).all(|disk| disk.state() == VolumeState::Ready);
    let peer = peer.filter(|_| is_updated).and_then(|id| world.nodes.get(&NodeId::trusted(id)));
    let mut volume_uids: Vec<_> =
        world.replicated_disks(domain).map(|disk| disk.uid.clone()).collect();
    volume_uids.sort();
    (!volume_uids.is_empty()).then(|| WantedReplica {
        domain_uid: domain.uid.clone(),
        epoch,
        owner_generation: domain.transfer_clock_ms,
        is_source,
        peer_address: peer.map(|row| row.value.address.clone()).unwrap_or_default(),
        pool: stored.pool.clone(),
        volume_uids,
        interval_seconds: u32::try_from(super::interval_seconds(stored)).unwrap_or(u32::MAX),
        bytes_per_second: stored.policy.map_or(0, |policy| policy.bytes_per_second),
    })
}

/// The replica from which a migration's destination creates this volume.
pub(crate) fn migration_source(
    world: &World,
    domain: &DomainRecord,
    volume: &VolumeRecord,
) -> Option<ReplicaSource> {
    let (target, migration) = (replica_nodes(domain).next()?, domain.migration.as_ref()?);
    let is_replicated = world.replicated_disks(domain).any(|disk| disk.uid == volume.uid);
    (target.as_str() == migration.to && migration.new_uids.is_empty() && is_replicated)
        .then(|| ReplicaSource { domain_uid: domain.uid.clone(), volume_uid: volume.uid.clone() })
}

/// The nodes that may read this node's volumes to update their replicas.
pub(crate) fn readers(world: &World, node: &NodeId) -> Vec<Reader> {
    let mut readers = Vec::new();
    for domain in world.concerning(node).map(|row| &row.value) {
        let target = replica_nodes(domain).next().filter(|_| sender(domain).0 == node.as_str());
        let Some(target) = target else { continue };
        let uids = world.replicated_disks(domain).map(|disk| disk.uid.clone());
        readers.extend(uids.map(|volume_uid| Reader { volume_uid, node: target.to_string() }));
    }
    readers
}
