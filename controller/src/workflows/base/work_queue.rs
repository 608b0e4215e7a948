//! The work queue: resources that the next reconcile pass must examine.
//!
//! A new leader examines everything once. After that, each changed row and each changed report
//! queues the resources that it may affect. A pass over the queue must find the same steps as a
//! full scan; the simulations compare the two in every pass.

use std::collections::BTreeSet;

use drover_proto::agent::v1::{ObservedDomain, ObservedState};
use drover_proto::v1::{DomainState, DrainState, NodeState, OperationKind, SnapshotState};
use drover_types::{DomainId, NodeId};

use crate::model::{
    BackupRecord, BackupSeriesRecord, DomainRecord, GarbageRecord, ImageRecord, NetworkRecord,
    NodeRecord, Observed, OperationRecord, PlanRecord, ReportChanges, Rows, SnapshotRecord,
    VolumeRecord, World, content_of, is_settled, moves_many,
};
use crate::store::{Change, ChangeSet, Versioned};

/// The resources that the next reconcile pass examines.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct WorkQueue {
    /// Examine all resources.
    pub(crate) all: bool,
    /// Check deadlines and leases of operations, unsettled domains, nodes and garbage.
    pub(crate) time: bool,
    /// Drains and balances.
    pub(crate) drains: bool,
    /// Operations that create volumes.
    pub(crate) volume_creations: bool,
    pub(crate) nodes: BTreeSet<NodeId>,
    pub(crate) domains: BTreeSet<DomainId>,
    /// Detached volumes.
    pub(crate) volumes: BTreeSet<String>,
    pub(crate) snapshots: BTreeSet<String>,
    pub(crate) garbage: BTreeSet<String>,
    /// Images whose rows are compared with all reports.
    pub(crate) images: BTreeSet<String>,
    /// Nodes whose images are compared with all rows.
    pub(crate) image_nodes: BTreeSet<NodeId>,
    /// Nodes that may have stale volume copies.
    pub(crate) strays: BTreeSet<NodeId>,
}

impl WorkQueue {
    /// A queue that requests a full scan.
    #[must_use]
    pub fn everything() -> Self {
        Self { all: true, time: true, ..Self::default() }
    }

    /// Whether a full scan is requested, which makes further entries redundant.
    #[must_use]
    pub fn is_everything(&self) -> bool {
        self.all
    }

    /// Whether its pass may take longer than a few milliseconds. A search for stale copies
    /// examines a whole node, so it counts as a hundred rows.
    pub(crate) fn is_long(&self) -> bool {
        self.all || self.domains.len() + self.snapshots.len() + self.strays.len() * 100 > 500
    }

    /// Requests a check of deadlines and leases.
    pub fn pass_time(&mut self) {
        self.time = true;
    }

    /// Whether the queue is empty.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// Merges another queue into this one.
    pub fn add(&mut self, other: Self) {
        self.all |= other.all;
        self.time |= other.time;
        self.drains |= other.drains;
        self.volume_creations |= other.volume_creations;
        self.nodes.extend(other.nodes);
        self.domains.extend(other.domains);
        self.volumes.extend(other.volumes);
        self.snapshots.extend(other.snapshots);
        self.garbage.extend(other.garbage);
        self.images.extend(other.images);
        self.image_nodes.extend(other.image_nodes);
        self.strays.extend(other.strays);
    }

    /// Queues the resources affected by one revision's changes.
    pub fn add_row_changes(&mut self, before: &World, set: &ChangeSet, now: &World) {
        if self.all {
            return;
        }
        for change in &set.changes {
            let key = change.key.as_str();
            if change.is::<DomainRecord>() {
                let id = DomainId::trusted(key);
                let rows = [before.domains.get(&id), now.domains.get(&id)];
                self.add_domain(now, rows.map(|row| row.map(|row| &row.value)));
                self.domains.insert(id);
            } else if let Some(operation) = change.record::<OperationRecord>() {
                self.domains.extend(DomainId::from_name(&operation.target));
                self.drains |= moves_many(&operation) || !operation.parent.is_empty();
                self.volume_creations |= operation.kind() == OperationKind::CreateVolume;
                if operation.kind() == OperationKind::CaptureImage {
                    self.snapshots.insert(crate::model::capture_snapshot_id(&operation.id));
                }
            } else if change.is::<VolumeRecord>() {
                for row in [before, now].into_iter().filter_map(|world| world.volumes.get(key)) {
                    self.add_volume(&row.value);
                    self.add_snapshots_of(now, &row.value.domain);
                }
            } else if change.is::<BackupRecord>() {
                for row in [before, now].into_iter().filter_map(|world| world.backups.get(key)) {
                    self.add_snapshots_of(now, &content_of(&row.value).domain);
                    // Its lease depends on its newest backup.
                    self.domains.insert(DomainId::trusted(&content_of(&row.value).domain));
                }
            } else if let Some(series) = change.record::<BackupSeriesRecord>() {
                self.domains.insert(series.domain_id());
            } else if change.is::<crate::model::ClusterRecord>() {
                // Domains that would be rebuilt get no lease until a restored cluster takes over.
                let [was, is] = [before, now].map(|world| {
                    world.cluster.as_ref().is_some_and(|row| row.value.awaits_takeover)
                });
                if was != is {
                    self.add(Self::everything());
                }
            } else if change.is::<PlanRecord>() {
                // Domains whose plan version was lost in a restore follow the plan's newest one.
                if now.cluster.as_ref().is_some_and(|row| row.value.restored) {
                    self.add(Self::everything());
                }
            } else if change.is::<SnapshotRecord>() {
                for row in [before, now].into_iter().filter_map(|world| world.snapshots.get(key)) {
                    self.domains.insert(row.value.domain_id());
                }
                self.snapshots.insert(key.to_owned());
            } else if change.is::<GarbageRecord>() {
                self.add_garbage(now, change);
            } else if change.is::<NetworkRecord>() {
                let [stored, network] =
                    [before, now].map(|world| world.networks.get(key)?.value.network.as_ref());
                if let Some(network) = network.filter(|_| stored.is_some() && stored != network) {
                    self.domains.extend(now.domains_in(network).into_iter().cloned());
                }
            } else if change.is::<ImageRecord>() {
                self.images.insert(key.to_owned());
                self.drains = true;
            } else if change.is::<NodeRecord>() {
                let id = NodeId::trusted(key);
                self.add_node(now, &id, before.nodes.get(&id), now.nodes.get(&id));
            }
        }
    }

    fn add_domain(&mut self, now: &World, rows: [Option<&DomainRecord>; 2]) {
        for row in rows.into_iter().flatten() {
            self.snapshots.extend(now.snapshots_of(row).map(|row| row.value.id.clone()));
        }
        // Copies that were kept for its return may no longer be needed.
        if let [Some(before), Some(now)] = rows
            && before.left_on != now.left_on
        {
            self.strays.extend(before.left_on.iter().map(|node| NodeId::trusted(node)));
        }
        // The source or the destination may have a leftover copy of its volumes.
        if let [Some(before), Some(now)] = rows
            && (before.node != now.node || before.migration.is_some() != now.migration.is_some())
        {
            let ends = before.migration.iter().chain(&now.migration).flat_map(|m| [&m.from, &m.to]);
            let nodes = ends.chain([&before.node, &now.node]);
            self.strays.extend(nodes.map(|node| NodeId::trusted(node)));
        }
    }

    fn add_snapshots_of(&mut self, now: &World, domain: &str) {
        if let Some(row) = now.domains.get(&DomainId::trusted(domain)) {
            self.snapshots.extend(now.snapshots_of(&row.value).map(|row| row.value.id.clone()));
        }
    }

    fn add_volume(&mut self, volume: &VolumeRecord) {
        if !volume.domain.is_empty() {
            self.domains.insert(volume.domain_id());
        }
        if !volume.node.is_empty() {
            self.volumes.insert(volume.id.clone());
            self.volume_creations = true;
        }
    }

    fn add_garbage(&mut self, now: &World, change: &Change) {
        self.garbage.insert(change.key.clone());
        let node = change.key.split_once('/').map_or("", |(node, _)| node);
        let node = NodeId::trusted(node);
        // A migration to the node may be waiting for this garbage to be removed.
        self.unsettled_on(now, &node);
        self.strays.insert(node);
    }

    fn unsettled_on(&mut self, now: &World, node: &NodeId) {
        let open = now.concerning(node).filter(|row| !is_settled(&row.value));
        self.domains.extend(open.map(|row| row.value.id()));
    }

    fn add_node(
        &mut self,
        now: &World,
        id: &NodeId,
        before: Option<&Versioned<NodeRecord>>,
        after: Option<&Versioned<NodeRecord>>,
    ) {
        // Every placement increments this counter, and no step depends on it.
        let row = |row: Option<&Versioned<NodeRecord>>| {
            row.map(|row| NodeRecord { placement_generation: 0, ..row.value.clone() })
        };
        if row(before) == row(after) {
            return;
        }
        if before.is_none() || after.is_none() {
            self.images.extend(now.images.keys().cloned());
        }
        // Copies on a dead node are left alone until it is readmitted.
        let is_dead = |row: Option<&Versioned<NodeRecord>>| {
            row.is_none_or(|row| row.value.state() == NodeState::Dead)
        };
        if is_dead(before) != is_dead(after) {
            self.strays.insert(id.clone());
        }
        self.drains = true;
        self.nodes.insert(id.clone());
        self.domains.extend(now.concerning(id).map(|row| row.value.id()));
        self.domains.extend(now.replicas_on(id).chain(now.bases_on(id)).map(|(id, _)| id.clone()));
        self.domains.extend(now.with_home(id).iter().cloned());
        now.owned(id).for_each(|row| self.add_snapshots_of(now, &row.value.id));
        self.volumes.extend(now.left_on(id).map(|row| row.value.id.clone()));
        self.snapshots.extend(now.snapshots_on(id).map(|row| row.value.id.clone()));
        self.garbage.extend(now.garbage_on(id).map(|row| row.value.id.clone()));
    }

    /// Queues the resources affected by the changes in a node's report.
    pub fn add_report_changes(
        &mut self,
        world: &World,
        observed: &Observed,
        node: &NodeId,
        changes: &ReportChanges,
    ) {
        if self.all || changes.is_empty() {
            return;
        }
        let drains =
            |row: &Versioned<NodeRecord>| row.value.drain_state() != DrainState::Unspecified;
        self.drains |= changes.base_updates || world.nodes.get(node).is_some_and(drains);
        if changes.session_changed || changes.acked_since.is_some() {
            let since = changes.acked_since.filter(|_| !changes.session_changed);
            self.add_session_change(world, observed, node, since);
        }
        for uid in &changes.domains {
            let name = observed.domain(node.as_str(), uid).map_or("", |domain| &domain.name);
            let row = world.by_uid(node, uid, name);
            self.domains.extend(row.map(|row| row.value.id()));
        }
        for uid in &changes.volumes {
            let Some(row) = world.volume_by_uid(uid) else { continue };
            self.add_volume(&row.value);
            let domain = world.domains.get(&row.value.domain_id());
            if domain.is_some_and(|row| row.value.node != node.as_str()) {
                self.strays.insert(node.clone());
            }
        }
        self.domains.extend(
            changes.replicas.iter().filter_map(|uid| world.replicated_by_uid(uid)).cloned(),
        );
        if changes.session_changed || changes.pools {
            // Replication is unchanged while the domain's node does not report.
            let domains = world.concerning_by_id(node).filter(|(_, row)| {
                row.value.replication.is_some() || world.replica_policy(&row.value).is_some()
            });
            self.domains.extend(domains.map(|(id, _)| id.clone()));
        }
        let data = [&changes.volumes, &changes.snapshots, &changes.replicas];
        if data.iter().any(|uids| !uids.is_empty()) || changes.images {
            self.garbage.extend(world.garbage_on(node).map(|row| row.value.id.clone()));
        }
        if !changes.snapshots.is_empty() {
            for row in world.snapshots_on(node) {
                // A backup's snapshot is kept or discarded whatever its node reports.
                if row.value.backup.is_empty() {
                    self.snapshots.insert(row.value.id.clone());
                }
                if row.value.state() == SnapshotState::Creating {
                    self.domains.insert(row.value.domain_id());
                }
            }
        }
        if changes.images {
            self.image_nodes.insert(node.clone());
        }
        if changes.pools {
            self.nodes.insert(node.clone());
        }
    }

    /// Handles an opened or closed session, or an acknowledgement of the changes `since` a
    /// revision. From then on, a resource that is missing from the report counts as absent.
    fn add_session_change(
        &mut self,
        world: &World,
        observed: &Observed,
        node: &NodeId,
        since: Option<u64>,
    ) {
        let Some(seen) = observed.nodes.get(node) else { return };
        match since.and_then(|since| world.desired_revisions().since(node, since)) {
            Some(changed) => self.domains.extend(changed.into_iter().cloned()),
            None => {
                let is_open = |row: &&Versioned<DomainRecord>| {
                    let reported = seen.domains.get(&row.value.uid);
                    !is_settled(&row.value) || !is_expected(&row.value, reported)
                };
                let open = world.concerning(node).filter(is_open);
                self.domains.extend(open.map(|row| row.value.id()));
            }
        }
        self.garbage.extend(world.garbage_on(node).map(|row| row.value.id.clone()));
        if seen.snapshots.values().any(|part| part.state() == SnapshotState::Failed) {
            self.snapshots.extend(world.snapshots_on(node).map(|row| row.value.id.clone()));
        }
        self.volume_creations = true;
        self.image_nodes.insert(node.clone());
        self.nodes.insert(node.clone());
    }

    /// The queued rows of a table, in key order.
    pub(crate) fn rows<'a, K: Ord, T>(
        &'a self,
        keys: &'a BTreeSet<K>,
        rows: &'a Rows<K, T>,
    ) -> Box<dyn Iterator<Item = (&'a K, &'a Versioned<T>)> + 'a> {
        match self.all {
            true => Box::new(rows.iter()),
            false => Box::new(keys.iter().filter_map(|key| rows.get_key_value(key))),
        }
    }
}

/// Whether the report of a settled domain matches its row, regardless of the report's age.
fn is_expected(domain: &DomainRecord, reported: Option<&ObservedDomain>) -> bool {
    let runs = domain.state() == DomainState::Running;
    reported.is_some_and(|reported| match reported.state() {
        ObservedState::Running => runs,
        ObservedState::Stopped | ObservedState::Failed => !runs,
        _ => false,
    })
}
