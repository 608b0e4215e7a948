//! Replicas in the rows and in the agents' reports. `workflows/domain/replica` explains them.

use std::collections::BTreeSet;
use std::sync::Arc;

use drover_proto::agent::v1::ObservedReplica;
use drover_proto::store::v1::Replica;
use drover_proto::v1::ReplicaPolicy;
use drover_types::{DomainId, NodeId};
use rpds::RedBlackTreeSetSync;

use super::apply::nodes_of;
use super::index::Index;
use super::loads::{Share, SharedVolume};
use super::{DomainRecord, GarbageRecord, Observed, VolumeRecord, World, needs};
use crate::scheduler::ReplicaSpace;
use crate::store::Versioned;

/// A round that is dated further in the future has an unknown age: its node's clock was set back.
const CLOCK_STEP_SECONDS: i64 = 60;

/// The domain's replicas. The one that is updated comes first.
pub(crate) fn replicas_of(domain: &DomainRecord) -> impl Iterator<Item = &Replica> {
    domain.replication.iter().flat_map(|stored| stored.target.iter().chain(&stored.previous))
}

/// The nodes that hold a replica of the domain.
pub(crate) fn replica_nodes(domain: &DomainRecord) -> impl Iterator<Item = NodeId> {
    replicas_of(domain).map(|replica| replica.node_id())
}

/// Whether the node holds a replica of the domain.
pub(crate) fn has_replica_on(domain: &DomainRecord, node: &str) -> bool {
    replicas_of(domain).any(|replica| replica.node == node)
}

/// A garbage row: `node` has to remove a domain's replica.
pub(crate) fn replica_garbage(node: &str, pool: &str, domain_uid: &str) -> GarbageRecord {
    GarbageRecord {
        id: format!("{node}/{domain_uid}"),
        node: node.to_owned(),
        pool: pool.to_owned(),
        replica_domain_uid: domain_uid.to_owned(),
        ..GarbageRecord::default()
    }
}

/// The indexes of replicated domains. Cheap to clone.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct ReplicaIndex {
    by_node: Index<NodeId, DomainId>,
    by_uid: Index<String, DomainId>,
    lacking_node: RedBlackTreeSetSync<DomainId>,
}

impl ReplicaIndex {
    pub(super) fn put(&mut self, domain: &DomainRecord) {
        let Some(stored) = &domain.replication else { return };
        let id = domain.id();
        replica_nodes(domain).for_each(|node| self.by_node.put(node, id.clone()));
        self.by_uid.put(domain.uid.clone(), id.clone());
        if stored.lacks_node {
            self.lacking_node.insert_mut(id);
        }
    }

    pub(super) fn remove(&mut self, id: &DomainId, domain: &DomainRecord) {
        if domain.replication.is_some() {
            replica_nodes(domain).for_each(|node| self.by_node.remove(&node, id));
            self.by_uid.remove(&domain.uid, id);
            self.lacking_node.remove_mut(id);
        }
    }
}

impl World {
    /// The replica policy of the domain or else of its plan; `None` if it is off.
    pub(crate) fn replica_policy(&self, domain: &DomainRecord) -> Option<ReplicaPolicy> {
        let own = domain.spec.as_ref().and_then(|spec| spec.replica.as_deref().copied());
        let policy = own.or_else(|| self.nearest_plan(domain)?.replica);
        policy.filter(|policy| policy.interval.is_some())
    }

    /// The domains of which the node holds a replica.
    pub(crate) fn replicas_on(
        &self,
        node: &NodeId,
    ) -> impl Iterator<Item = (&DomainId, &Versioned<DomainRecord>)> {
        self.replicas.by_node.of(node).filter_map(|id| self.domains.get_key_value(id))
    }

    /// The replicated domain with this uid.
    pub(crate) fn replicated_by_uid(&self, uid: &str) -> Option<&DomainId> {
        self.replicas.by_uid.slice(uid).first()
    }

    /// The domains that wait for a node for their replica.
    pub(crate) fn lacking_replica_node(&self) -> impl Iterator<Item = &DomainId> {
        self.replicas.lacking_node.iter()
    }

    /// The domain's disks that hold user data and are in no shared pool.
    pub(crate) fn local_data_disks<'a>(
        &'a self,
        domain: &'a DomainRecord,
    ) -> impl Iterator<Item = &'a VolumeRecord> {
        let disks = self.disks_of(domain).filter(|(disk, _)| disk.is_some_and(|disk| !disk.cdrom));
        disks.map(|(_, row)| &row.value).filter(|volume| {
            !volume.temporary && self.shared_uid(&domain.node, &volume.pool).is_empty()
        })
    }

    /// The disks that belong in the domain's replica.
    pub(crate) fn replicated_disks<'a>(
        &'a self,
        domain: &'a DomainRecord,
    ) -> impl Iterator<Item = &'a VolumeRecord> {
        domain.replication.iter().flat_map(|stored| {
            self.local_data_disks(domain).filter(|volume| volume.pool == stored.pool)
        })
    }

    /// The space that is allocated to the domain's replicas.
    pub(super) fn replica_space(&self, domain: &DomainRecord) -> Option<ReplicaSpace> {
        let stored = domain.replication.as_ref()?;
        let complete = stored.target.as_ref().filter(|target| target.complete);
        Some(ReplicaSpace {
            nodes: replica_nodes(domain).collect(),
            current: complete.map(|target| target.node_id()),
            pool: stored.pool.clone(),
            bytes: self.replicated_disks(domain).map(|volume| volume.size_bytes).sum(),
        })
    }

    /// The replicas' contribution to the totals. Volumes that are created from a replica share its
    /// space.
    pub(super) fn share_of_replicas(&self, domain: &DomainRecord) -> Option<Share> {
        let ReplicaSpace { nodes, pool, bytes, .. } = self.replica_space(domain)?;
        Some(Share {
            nodes: &nodes - &nodes_of(domain),
            standby: needs(domain),
            volumes: vec![SharedVolume { pool, bytes, uids: BTreeSet::new() }],
            ..Share::default()
        })
    }
}

/// The replicas in a node's last report. Cheap to clone.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct ReportedReplicas {
    /// Sorted by domain and pool.
    entries: Option<Arc<[ObservedReplica]>>,
    wall_seconds: i64,
}

impl ReportedReplicas {
    pub(super) fn new(mut entries: Vec<ObservedReplica>, wall_seconds: i64) -> Self {
        entries.sort_by(|a, b| key(a).cmp(&key(b)));
        Self { entries: (!entries.is_empty()).then(|| entries.into()), wall_seconds }
    }

    pub(crate) fn all(&self) -> &[ObservedReplica] {
        self.entries.as_deref().unwrap_or_default()
    }

    /// A replica, and the age of its newest complete round in seconds.
    pub(super) fn get(&self, wanted: (&str, &str)) -> Option<(&ObservedReplica, u32)> {
        let entry = &self.all()[self.all().binary_search_by(|one| key(one).cmp(&wanted)).ok()?];
        let age = self.wall_seconds.saturating_sub(entry.wall_seconds);
        let known = u32::try_from(age.max(0)).ok().filter(|_| age >= -CLOCK_STEP_SECONDS);
        Some((entry, known.unwrap_or(u32::MAX)))
    }

    /// The uids of the domains whose replica has another round, or has become a minute older. Age
    /// limits are whole minutes, so no replica has to be examined more often.
    pub(super) fn changes(&self, before: &Self) -> BTreeSet<String> {
        let differs = |entry: &&ObservedReplica| {
            let [was, is] = [before, self].map(|report| {
                let (entry, age) = report.get(key(entry))?;
                Some((&entry.volume_uids, entry.wall_seconds, age / 60))
            });
            was != is
        };
        let changed = self.all().iter().chain(before.all()).filter(differs);
        changed.map(|entry| entry.domain_uid.clone()).collect()
    }
}

fn key(entry: &ObservedReplica) -> (&str, &str) {
    (&entry.domain_uid, &entry.pool)
}

impl Observed {
    /// A node's latest report of the domain's replica, and its age in seconds at that time.
    pub(crate) fn replica(
        &self,
        node: &str,
        domain: &DomainRecord,
    ) -> Option<(&ObservedReplica, u32)> {
        let pool = &domain.replication.as_ref()?.pool;
        self.nodes.get(&NodeId::trusted(node))?.replicas.get((&domain.uid, pool))
    }
}
