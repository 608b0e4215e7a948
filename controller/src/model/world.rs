//! All rows that decisions are made from, typed and indexed.

use std::collections::BTreeSet;
use std::sync::Arc;

use drover_proto::v1::{CpuFeatures, Disk, PowerState, VolumeState};
use drover_types::{DomainId, MachineVersion, NodeId, OperationId};
use rpds::{RedBlackTreeMapSync, RedBlackTreeSetSync};

use super::addresses::AddressIndex;
use super::agent_feature::AgentFeature;
use super::desired_revisions::DesiredRevisions;
use super::floating::FloatingIndex;
use super::index::Index;
use super::loads::{Load, Loads, PoolAllocation};
use super::migration_speeds::MigrationSpeeds;
use super::routing_index::RoutingIndex;
use super::{
    Backups, ClusterRecord, DomainRecord, FloatingAddressRecord, GarbageRecord, GroupRecord,
    History, ImageRecord, MemberRecord, NetworkRecord, NodeRecord, OperationRecord, Sales,
    SnapshotRecord, VolumeRecord, records,
};
use crate::scheduler::{Origin, PoolNeeds, snapshots_follow};
use crate::store::{MemberId, Versioned};
use crate::version::ClusterVersion;

/// A table's rows in a persistent map. Clones share their data until modified.
pub type Rows<K, T> = RedBlackTreeMapSync<K, Versioned<T>>;

/// The cluster at one revision, without finished operations and events. Cheap to clone.
///
/// [`World::load`] reads all rows, and [`World::apply`] applies one revision's changes.
#[derive(Clone, Debug, Default)]
pub struct World {
    /// The revision.
    pub revision: u64,
    /// All nodes.
    pub nodes: Rows<NodeId, NodeRecord>,
    /// All domains.
    pub domains: Rows<DomainId, DomainRecord>,
    /// Active operations.
    pub operations: Rows<OperationId, OperationRecord>,
    /// Finished migrations whose parent drain or balance is still active.
    pub(super) ended_moves: Rows<OperationId, OperationRecord>,
    /// The cluster's clock when it was last written, in milliseconds.
    pub clock_ms: i64,
    /// Current and former Raft members, by id.
    pub members: Rows<MemberId, MemberRecord>,
    /// The Raft group's row; absent until it is first needed.
    pub group: Option<Versioned<GroupRecord>>,
    /// The row of the cluster as a whole; absent until it is first needed.
    pub cluster: Option<Versioned<ClusterRecord>>,
    /// All volumes, by id.
    pub volumes: Rows<String, VolumeRecord>,
    /// All images, by id.
    pub images: Rows<String, ImageRecord>,
    /// Image ids by digest.
    pub(super) images_by_digest: Index<String, String>,
    /// Data that nodes must remove, by `{node}/{uid or digest}`.
    pub garbage: Rows<String, GarbageRecord>,
    /// All networks, by id.
    pub networks: Rows<String, NetworkRecord>,
    /// All floating addresses, by id.
    pub floating_addresses: Rows<String, FloatingAddressRecord>,
    pub(super) floating: FloatingIndex,
    /// All snapshots, by id.
    pub snapshots: Rows<String, SnapshotRecord>,
    /// Backups and their targets.
    pub backups: Backups,
    /// Tenants and plans.
    pub sales: Sales,
    pub(crate) accounts: super::accounts::Accounts,
    /// In a tenant's part of the world, the rows that it was selected from.
    pub(crate) whole: Option<Arc<World>>,
    /// An index of all operations, including finished ones.
    pub history: History,
    /// The addresses in use.
    pub addresses: AddressIndex,
    /// The domains that a node owns, or that are moving to it or away from it.
    pub(super) by_node: Index<NodeId, DomainId>,
    /// The domains that are to return to a node after its maintenance.
    pub(super) by_home: Index<NodeId, DomainId>,
    /// Detached volumes, by node.
    pub(super) left: Index<NodeId, String>,
    pub(super) snapshots_by_node: Index<NodeId, String>,
    /// The subset of those that have a transfer or a relocation.
    pub(super) outgoing_snapshots: Index<NodeId, String>,
    /// Snapshot ids by domain uid.
    pub(super) snapshots_by_domain: Index<String, String>,
    /// Ids of the snapshots that are to follow their domain.
    pub(super) relocating: RedBlackTreeSetSync<String>,
    /// Snapshot ids by the node that copies them.
    pub(super) snapshots_by_copier: Index<NodeId, String>,
    /// Domains that are assigned to no node until they restart.
    pub(super) failing_over: RedBlackTreeSetSync<DomainId>,
    /// Domain ids by label, as `key=value`.
    pub(super) by_label: Index<String, DomainId>,
    /// Domain ids by placement group.
    pub(super) by_group: Index<String, DomainId>,
    /// The number of running domains.
    pub(super) running: u32,
    /// Ids of the volumes, by uid.
    pub(super) volume_ids: RedBlackTreeMapSync<String, String>,
    /// Ids of the volumes that are being created.
    pub(super) creating: RedBlackTreeSetSync<String>,
    /// Domains that have an operation in progress or are not in their desired state.
    pub(super) unsettled: RedBlackTreeSetSync<DomainId>,
    pub(super) loads: Loads,
    pub(super) replicas: super::replicas::ReplicaIndex,
    pub(super) bases: super::bases::BaseIndex,
    pub(super) routing: RoutingIndex,
    pub(super) speeds: MigrationSpeeds,
    /// The CPU baselines of each machine version.
    pub(super) baselines: RedBlackTreeMapSync<MachineVersion, Arc<[CpuFeatures]>>,
    /// Nodes that have yet to complete recovery after a restore.
    pub(super) awaited: RedBlackTreeSetSync<NodeId>,
    /// The address of the metadata service, if it is enabled.
    pub(super) metadata_address: Option<String>,
    /// The revisions at which desired states last changed.
    pub(super) desired_revisions: DesiredRevisions,
}

impl World {
    /// Completion time of the last successful live migration, by the wall clock of the leader at
    /// the time.
    pub(crate) fn last_move_end_ms(&self) -> Option<i64> {
        self.speeds.last_end_ms()
    }

    /// Names the fields that differ from `other`.
    #[cfg(test)]
    pub(crate) fn differences(&self, other: &Self) -> Vec<&'static str> {
        let same = [
            ("revision", self.revision == other.revision),
            ("nodes", self.nodes == other.nodes),
            ("domains", self.domains == other.domains),
            ("operations", self.operations == other.operations),
            ("ended_moves", self.ended_moves == other.ended_moves),
            ("clock_ms", self.clock_ms == other.clock_ms),
            ("members", self.members == other.members),
            ("group", self.group == other.group),
            ("cluster", self.cluster == other.cluster),
            ("volumes", self.volumes == other.volumes),
            ("images", self.images == other.images),
            ("images_by_digest", self.images_by_digest == other.images_by_digest),
            ("garbage", self.garbage == other.garbage),
            ("networks", self.networks == other.networks),
            ("floating_addresses", self.floating_addresses == other.floating_addresses),
            ("floating", self.floating == other.floating),
            ("snapshots", self.snapshots == other.snapshots),
            ("backups", self.backups == other.backups),
            ("relocating", self.relocating == other.relocating),
            ("snapshots_by_copier", self.snapshots_by_copier == other.snapshots_by_copier),
            ("failing_over", self.failing_over == other.failing_over),
            ("sales", self.sales == other.sales),
            ("accounts", self.accounts == other.accounts),
            ("history", self.history == other.history),
            ("addresses", self.addresses == other.addresses),
            ("by_node", self.by_node == other.by_node),
            ("by_home", self.by_home == other.by_home),
            ("left", self.left == other.left),
            ("snapshots_by_node", self.snapshots_by_node == other.snapshots_by_node),
            ("outgoing_snapshots", self.outgoing_snapshots == other.outgoing_snapshots),
            ("snapshots_by_domain", self.snapshots_by_domain == other.snapshots_by_domain),
            ("by_label", self.by_label == other.by_label),
            ("by_group", self.by_group == other.by_group),
            ("running", self.running == other.running),
            ("volume_ids", self.volume_ids == other.volume_ids),
            ("creating", self.creating == other.creating),
            ("unsettled", self.unsettled == other.unsettled),
            ("replicas", self.replicas == other.replicas),
            ("bases", self.bases == other.bases),
            ("loads", self.loads == other.loads),
            ("metadata_address", self.metadata_address == other.metadata_address),
            ("routing", self.routing == other.routing),
            ("baselines", self.baselines == other.baselines),
            ("awaited", self.awaited == other.awaited),
        ];
        same.into_iter().filter(|(_, same)| !same).map(|(name, _)| name).collect()
    }

    /// All rows, also if this is a tenant's part. Its content must not reach a response unchecked.
    pub(crate) fn whole(&self) -> &Self {
        self.whole.as_deref().unwrap_or(self)
    }

    /// The current cluster version.
    #[must_use]
    pub fn version(&self) -> ClusterVersion {
        self.group.as_ref().map_or(0, |row| row.value.version).into()
    }

    /// Looks up an active operation, or a finished migration of an active drain or balance.
    #[must_use]
    pub fn operation(&self, id: &OperationId) -> Option<&OperationRecord> {
        self.operations.get(id).or_else(|| self.ended_moves.get(id)).map(|row| &row.value)
    }

    /// Whether a domain is meant to run, which includes the shutdown phase of a restart.
    #[must_use]
    pub fn should_run(&self, domain: &DomainRecord) -> bool {
        let operation = self.operations.get(&domain.operation_id());
        domain.desired_power() == PowerState::Running
            || operation.is_some_and(|row| row.value.awaits_stop)
    }

    /// The span of the active operation with this bare id, as a W3C `traceparent`; empty without
    /// one.
    #[must_use]
    pub fn span_of(&self, operation: &str) -> String {
        self.operations
            .get(&OperationId::trusted(operation))
            .map(|row| super::span_of(&row.value))
            .unwrap_or_default()
    }

    /// The domains that a node owns, or that are moving to it or away from it.
    pub fn concerning(&self, node: &NodeId) -> impl Iterator<Item = &Versioned<DomainRecord>> {
        self.concerning_by_id(node).map(|(_, row)| row)
    }

    /// Like [`World::concerning`], with each domain's id.
    pub fn concerning_by_id(
        &self,
        node: &NodeId,
    ) -> impl Iterator<Item = (&DomainId, &Versioned<DomainRecord>)> {
        self.by_node.of(node).filter_map(|id| self.domains.get_key_value(id))
    }

    /// Looks up a domain that the node owns, or that is migrating to or from it.
    #[must_use]
    pub fn concerning_id(&self, node: &NodeId, id: &DomainId) -> Option<&Versioned<DomainRecord>> {
        self.domains.get(id).filter(|row| super::apply::nodes_of(&row.value).contains(node))
    }

    /// The domains that a node owns.
    pub fn owned(&self, node: &NodeId) -> impl Iterator<Item = &Versioned<DomainRecord>> {
        self.concerning(node).filter(move |row| row.value.node == node.as_str())
    }

    /// The nodes that are the home of a domain.
    pub(crate) fn homes(&self) -> impl Iterator<Item = &NodeId> {
        self.by_home.groups()
    }

    /// The domains whose home is this node.
    pub(crate) fn with_home(&self, node: &NodeId) -> &[DomainId] {
        self.by_home.slice(node)
    }

    /// Looks up one of the node's domains by uid. `name`, as reported by the node, is tried first.
    #[must_use]
    pub fn by_uid(&self, node: &NodeId, uid: &str, name: &str) -> Option<&Versioned<DomainRecord>> {
        let named = DomainId::from_name(name).ok().and_then(|id| self.concerning_id(node, &id));
        let named = named.filter(|row| row.value.uid == uid);
        named.or_else(|| self.concerning(node).find(|row| row.value.uid == uid))
    }

    /// The resources allocated on a node to the domains of [`World::concerning`], to detached
    /// volumes and to snapshots.
    #[must_use]
    pub fn load_of(&self, node: &NodeId) -> Option<&Load> {
        self.loads.on(node)
    }

    /// The space allocated in a shared pool. Each volume counts once.
    #[must_use]
    pub fn shared_allocation(&self, uid: &str) -> PoolAllocation {
        self.loads.shared(uid)
    }

    /// The domains that may match a label filter, `key=value` or `key`.
    #[must_use]
    pub fn labelled(&self, filter: &str) -> BTreeSet<DomainId> {
        let of_key = format!("{filter}=");
        let with_values = self.by_label.of_prefix(&of_key);
        self.by_label.of(filter).chain(with_values).cloned().collect()
    }

    /// The number of running domains.
    #[must_use]
    pub fn running(&self) -> u32 {
        self.running
    }

    /// A volume by its uid.
    #[must_use]
    pub fn volume_by_uid(&self, uid: &str) -> Option<&Versioned<VolumeRecord>> {
        self.volumes.get(self.volume_ids.get(uid)?)
    }

    /// The nodes that have yet to complete recovery after a restore.
    pub fn awaited(&self) -> impl Iterator<Item = &NodeId> {
        self.awaited.iter()
    }

    /// Domains that have an operation in progress or are not in their desired state.
    pub fn unsettled(&self) -> impl Iterator<Item = &DomainId> {
        self.unsettled.iter()
    }

    /// The revisions at which the nodes' desired states last changed.
    #[must_use]
    pub fn desired_revisions(&self) -> &DesiredRevisions {
        &self.desired_revisions
    }

    /// All of a domain's volumes: its disks in their order, and its saved memory.
    pub fn volumes_of<'a>(
        &'a self,
        domain: &'a DomainRecord,
    ) -> impl Iterator<Item = &'a Versioned<VolumeRecord>> {
        self.disks_of(domain).map(|(_, row)| row).chain(self.memory_of(domain))
    }

    /// A domain's disks in the order in which its guest finds them. A rescue disk comes first; it
    /// is not in the domain's specification.
    pub fn disks_of<'a>(
        &'a self,
        domain: &'a DomainRecord,
    ) -> impl Iterator<Item = (Option<&'a Disk>, &'a Versioned<VolumeRecord>)> {
        let own = domain.spec.iter().flat_map(|spec| &spec.disks);
        let own = own.filter_map(|disk| {
            let row = self.volumes.get(disk.volume_id()?.as_str())?;
            Some((Some(disk), row))
        });
        self.rescue_of(domain).map(|row| (None, row)).into_iter().chain(own)
    }

    /// A domain's rescue disk.
    #[must_use]
    pub fn rescue_of(&self, domain: &DomainRecord) -> Option<&Versioned<VolumeRecord>> {
        let volume = domain.id().rescue_volume();
        records::is_rescued(domain).then(|| self.volumes.get(volume.as_str())).flatten()
    }

    /// The volume of a domain's saved memory.
    #[must_use]
    pub fn memory_of(&self, domain: &DomainRecord) -> Option<&Versioned<VolumeRecord>> {
        self.volumes.get(&domain.memory_volume)
    }

    /// The detached volumes on a node.
    pub fn left_on(&self, node: &NodeId) -> impl Iterator<Item = &Versioned<VolumeRecord>> {
        self.left.of(node).filter_map(|id| self.volumes.get(id))
    }

    /// The data that a node must remove.
    pub fn garbage_on(&self, node: &NodeId) -> impl Iterator<Item = &Versioned<GarbageRecord>> {
        let of_node = format!("{node}/");
        let rows = self.garbage.range(of_node.clone()..);
        rows.take_while(move |(id, _)| id.starts_with(&of_node)).map(|(_, row)| row)
    }

    /// The snapshots on a node.
    pub fn snapshots_on(&self, node: &NodeId) -> impl Iterator<Item = &Versioned<SnapshotRecord>> {
        self.snapshots_by_node.of(node).filter_map(|id| self.snapshots.get(id))
    }

    /// The snapshots on a node that have a transfer or a relocation.
    pub fn outgoing_snapshots(
        &self,
        node: &NodeId,
    ) -> impl Iterator<Item = &Versioned<SnapshotRecord>> {
        self.outgoing_snapshots.of(node).filter_map(|id| self.snapshots.get(id))
    }

    /// A domain's snapshots, on whatever node.
    pub fn snapshots_of<'a>(
        &'a self,
        domain: &'a DomainRecord,
    ) -> impl Iterator<Item = &'a Versioned<SnapshotRecord>> {
        self.snapshots_by_domain.of(&domain.uid).filter_map(|id| self.snapshots.get(id))
    }

    /// A domain's snapshots, without those that were taken for a backup or a capture.
    pub fn visible_snapshots_of<'a>(
        &'a self,
        domain: &'a DomainRecord,
    ) -> impl Iterator<Item = &'a Versioned<SnapshotRecord>> {
        self.snapshots_of(domain).filter(|row| !super::is_hidden(&row.value))
    }

    /// The snapshots that are to follow their domain.
    pub fn relocating(&self) -> impl Iterator<Item = &Versioned<SnapshotRecord>> {
        self.relocating.iter().filter_map(|id| self.snapshots.get(id))
    }

    /// The snapshots that a node is copying.
    pub fn snapshots_copied_by(
        &self,
        node: &NodeId,
    ) -> impl Iterator<Item = &Versioned<SnapshotRecord>> {
        self.snapshots_by_copier.of(node).filter_map(|id| self.snapshots.get(id))
    }

    /// The domains that are assigned to no node until they restart.
    pub fn failing_over(&self) -> impl Iterator<Item = &Versioned<DomainRecord>> {
        self.failing_over.iter().filter_map(|id| self.domains.get(id))
    }

    /// The volumes that are being created.
    pub fn creating(&self) -> impl Iterator<Item = &Versioned<VolumeRecord>> {
        self.creating.iter().filter_map(|id| self.volumes.get(id))
    }

    /// Whether a node's pool can block the writes of other nodes.
    #[must_use]
    pub fn can_fence(&self, node: &str, pool: &str) -> bool {
        let row = self.nodes.get(&NodeId::trusted(node));
        row.is_some_and(|row| row.value.fencing_pools.iter().any(|id| id == pool))
    }

    /// Whether the node exists, and its agent has the feature.
    pub(crate) fn supports(&self, node: &str, feature: AgentFeature) -> bool {
        self.nodes.get(&NodeId::trusted(node)).is_some_and(|row| feature.is_on(&row.value))
    }

    /// How many snapshots must be copied after a migration, as a message; empty if none.
    #[must_use]
    pub fn snapshots_follow(&self, domain: &DomainRecord, from: &str, to: &str) -> String {
        let is_copied = |row: &&Versioned<SnapshotRecord>| {
            !super::is_hidden(&row.value) && !self.snapshot_is_shared(&row.value, from, to)
        };
        snapshots_follow(self.snapshots_at(domain, from).filter(is_copied).count())
    }

    /// The domain's snapshots in pools that both nodes share: they follow it without being copied.
    pub fn goes_along<'a>(
        &'a self,
        domain: &'a DomainRecord,
        from: &'a str,
        to: &'a str,
    ) -> impl Iterator<Item = &'a Versioned<SnapshotRecord>> {
        self.snapshots_at(domain, from)
            .filter(move |row| self.snapshot_is_shared(&row.value, from, to))
    }

    fn snapshots_at<'a>(
        &'a self,
        domain: &'a DomainRecord,
        from: &'a str,
    ) -> impl Iterator<Item = &'a Versioned<SnapshotRecord>> {
        self.snapshots_of(domain).filter(move |row| row.value.node == from)
    }

    /// Whether all of the snapshot's parts are in pools that both nodes share.
    pub(super) fn snapshot_is_shared(&self, snapshot: &SnapshotRecord, a: &str, b: &str) -> bool {
        snapshot.parts.iter().all(|part| self.is_shared(&part.pool, a, b))
    }

    /// The uid of a node's pool if other nodes share it; empty for the node's own pools.
    #[must_use]
    pub fn shared_uid(&self, node: &str, pool: &str) -> &str {
        let row = self.nodes.get(&NodeId::trusted(node));
        row.and_then(|row| row.value.shared_pools.get(pool)).map_or("", String::as_str)
    }

    /// The ids of the images with this content, including those that a tenant's world omits.
    pub fn images_with(&self, digest: &str) -> impl Iterator<Item = &String> {
        self.images_by_digest.of(digest)
    }

    /// Whether this pool id refers to the same shared pool on both nodes.
    #[must_use]
    pub fn is_shared(&self, pool: &str, a: &str, b: &str) -> bool {
        let uid = self.shared_uid(a, pool);
        !uid.is_empty() && uid == self.shared_uid(b, pool)
    }

    /// Which of the domain's pools are shared, for the scheduler.
    #[must_use]
    pub fn origin(&self, domain: &DomainRecord) -> Origin {
        let pools = self.volumes_of(domain).map(|row| row.value.pool.as_str());
        let shared = pools.filter_map(|pool| {
            let uid = self.shared_uid(&domain.node, pool);
            (!uid.is_empty()).then(|| (pool.to_owned(), uid.to_owned()))
        });
        Origin {
            shared: shared.collect(),
            live: !records::is_at_rest(domain),
            replica: self.replica_space(domain),
        }
    }

    /// The nodes that share a pool, sorted by id.
    pub fn sharers<'a>(&'a self, uid: &'a str) -> impl Iterator<Item = &'a NodeId> {
        let shares =
            move |row: &NodeRecord| row.shared_pools.values().any(|shared_pool| shared_pool == uid);
        self.nodes.iter().filter(move |(_, row)| shares(&row.value)).map(|(id, _)| id)
    }

    /// The sizes of the domain's volumes, by pool.
    #[must_use]
    pub fn pool_needs(&self, domain: &DomainRecord) -> PoolNeeds {
        let mut needs = PoolNeeds::new();
        for volume in self.volumes_of(domain).map(|row| &row.value) {
            *needs.entry(volume.pool.clone()).or_default() += volume.size_bytes;
        }
        needs
    }

    /// The first of the domain's volumes that is not READY.
    #[must_use]
    pub fn unready(&self, domain: &DomainRecord) -> Option<&VolumeRecord> {
        let ready = |row: &&Versioned<VolumeRecord>| row.value.state() != VolumeState::Ready;
        // Looked up again: the result must not borrow from `domain`.
        let id = self.volumes_of(domain).find(ready)?.value.id.clone();
        self.volumes.get(&id).map(|row| &row.value)
    }

    /// Whether the node has yet to remove earlier copies of the domain's volumes. Until then it
    /// must not receive the assignment, or it could confuse old and new copies.
    #[must_use]
    pub fn removes_copies_of(&self, domain: &DomainRecord, node: &NodeId) -> bool {
        self.volumes_of(domain).any(|row| self.is_garbage_on(&row.value.uid, node))
    }

    /// Whether the node, or another one in a pool that both share, has yet to remove a volume.
    fn is_garbage_on(&self, volume_uid: &str, node: &NodeId) -> bool {
        let listed = |node: &NodeId| {
            self.garbage.get(&records::garbage(node.as_str(), ("", ""), volume_uid, "").id)
        };
        let row = self.nodes.get(node);
        let mut shared = row.iter().flat_map(|row| row.value.shared_pools.values());
        listed(node).is_some()
            || shared.any(|uid| {
                let mut rows = self.sharers(uid).filter_map(listed);
                rows.any(|row| row.value.shared_uid == *uid)
            })
    }
}
