//! The cluster as the scheduler sees it.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::load::{MeasuredLoad, NodeLoad};
use super::place::{PlaceOptions, Strategy};
use super::rules::{Group, Rules};
use drover_types::{CopySize, DomainId, NodeId};

/// The link bandwidth until one has been observed: 1 Gbit/s.
pub const LINK_BYTES_PER_SECOND: u64 = 125_000_000;

/// The node label whose value is the id of the node's location.
pub const LOCATION_LABEL: &str = "location";

/// An amount of vCPUs and memory.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Resources {
    /// Virtual CPUs.
    pub vcpus: u32,
    /// Bytes of memory.
    pub memory_bytes: u64,
}

impl Resources {
    /// Whether `self` holds at least `needs`.
    #[must_use]
    pub fn holds(self, needs: Resources) -> bool {
        self.vcpus >= needs.vcpus && self.memory_bytes >= needs.memory_bytes
    }

    /// Saturating subtraction.
    #[must_use]
    pub fn less(self, other: Resources) -> Resources {
        Resources {
            vcpus: self.vcpus.saturating_sub(other.vcpus),
            memory_bytes: self.memory_bytes.saturating_sub(other.memory_bytes),
        }
    }

    /// Saturating addition.
    #[must_use]
    pub fn plus(self, other: Resources) -> Resources {
        Resources {
            vcpus: self.vcpus.saturating_add(other.vcpus),
            memory_bytes: self.memory_bytes.saturating_add(other.memory_bytes),
        }
    }
}

/// Bytes by pool id. A disk that names no pool is under the empty id: the node's first pool.
pub type PoolNeeds = BTreeMap<String, u64>;

/// A node's pool and its allocation.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PoolView {
    /// The pool's size times its overcommit ratio, less images, foreign data and headroom.
    pub capacity_bytes: u64,
    /// The total size of the pool's volumes and snapshots, including incoming migrations.
    pub allocated_bytes: u64,
    /// The part of the capacity that is kept for backups: the size of the largest domain that has at
    /// most `reserve_bytes_max`.
    pub reserve_bytes: u64,
    /// Half of the capacity, since a larger domain's copy could never fit. 0 with overcommit.
    pub reserve_bytes_max: u64,
    /// Its real size; 0 if unknown.
    pub size_bytes: u64,
    /// The space that holds data.
    pub used_bytes: u64,
    /// The data that incoming migrations have yet to write.
    pub incoming_bytes: u64,
    /// The reason why it accepts no new volumes, if any.
    pub closed: Option<String>,
    /// Whether existing volumes are unusable too.
    pub broken: bool,
    /// The uid of a shared pool; empty for a local one.
    pub shared_uid: String,
    /// Whether it can send and receive replicas.
    pub replicates: bool,
}

impl PoolView {
    /// The space that is neither allocated nor kept for backups.
    #[must_use]
    pub fn free_bytes(&self) -> u64 {
        self.free_for(0)
    }

    /// Like [`Self::free_bytes`], if the pool also had to back up a domain of this size.
    #[must_use]
    pub fn free_for(&self, domain_bytes: u64) -> u64 {
        self.unallocated_bytes().saturating_sub(self.reserve_for(domain_bytes))
    }

    /// The free space and the reserve.
    #[must_use]
    pub fn unallocated_bytes(&self) -> u64 {
        self.capacity_bytes.saturating_sub(self.allocated_bytes)
    }

    /// The reserve of the pool with a domain of this size.
    pub(crate) fn reserve_for(&self, domain_bytes: u64) -> u64 {
        match domain_bytes <= self.reserve_bytes_max {
            true => self.reserve_bytes.max(domain_bytes),
            false => self.reserve_bytes,
        }
    }
}

/// The space that is allocated to a domain's replicas.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ReplicaSpace {
    /// The nodes that hold one.
    pub nodes: BTreeSet<NodeId>,
    /// The one to which a migration sends only the latest changes.
    pub current: Option<NodeId>,
    /// The pool's id.
    pub pool: String,
    /// The size of each replica.
    pub bytes: u64,
}

/// The current location of a migrating domain's volumes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Origin {
    /// The uids of its shared pools, by pool id.
    pub shared: BTreeMap<String, String>,
    /// Whether this is a live migration, in which both VMMs must agree on which disks are shared.
    pub live: bool,
    /// Set if the domain is replicated.
    pub replica: Option<ReplicaSpace>,
}

impl Origin {
    /// The node to which a migration sends only the latest changes.
    #[must_use]
    pub fn replica_node(&self) -> Option<&NodeId> {
        self.replica.as_ref()?.current.as_ref()
    }

    /// The space that the disks need on a node, beyond that of a replica there.
    #[must_use]
    pub fn beyond_replica<'a>(&self, node: &NodeId, disks: &'a PoolNeeds) -> Cow<'a, PoolNeeds> {
        let mut disks = Cow::Borrowed(disks);
        if let Some(replica) = self.replica.as_ref().filter(|replica| replica.nodes.contains(node))
            && let Some(bytes) = disks.to_mut().get_mut(&replica.pool)
        {
            *bytes = bytes.saturating_sub(replica.bytes);
        }
        disks
    }

    /// The uid of this pool on the source node; empty for a local pool.
    #[must_use]
    pub fn uid(&self, pool: &str) -> &str {
        self.shared.get(pool).map_or("", String::as_str)
    }

    /// Whether the destination's pool is the same shared pool.
    #[must_use]
    pub fn shares(&self, id: &str, there: &PoolView) -> bool {
        !there.shared_uid.is_empty() && self.uid(id) == there.shared_uid
    }
}

/// A node and its allocation.
#[derive(Clone, Debug, PartialEq)]
pub struct NodeView {
    /// The node is reachable.
    pub ready: bool,
    /// The node accepts no new domains.
    pub cordoned: bool,
    /// The node has a fault, and could not start a domain.
    pub impaired: bool,
    /// The node is draining or drained.
    pub draining: bool,
    /// The allocatable resources.
    pub capacity: Resources,
    /// The resources allocated to its domains and to incoming migrations.
    pub reserved: Resources,
    /// Its pools, by id. Empty until its agent has reported them.
    pub pools: BTreeMap<String, PoolView>,
    /// The bandwidth available for migrations.
    pub link_bytes_per_second: u64,
    /// The number of incoming and outgoing migrations in progress.
    pub migrations: u32,
    /// Its measured load.
    pub load: NodeLoad,
    /// The node's labels, for placement rules.
    pub labels: Arc<BTreeMap<String, String>>,
}

impl NodeView {
    /// The unallocated capacity.
    #[must_use]
    pub fn free(&self) -> Resources {
        self.capacity.less(self.reserved)
    }

    /// The value of its label [`LOCATION_LABEL`].
    #[must_use]
    pub fn location(&self) -> Option<&str> {
        self.labels.get(LOCATION_LABEL).map(String::as_str)
    }

    /// The disks that must be copied to this node, by pool.
    #[must_use]
    pub fn copied(&self, disks: &PoolNeeds, origin: &Origin) -> PoolNeeds {
        let stays = |id: &str| self.pools.get(id).is_some_and(|pool| origin.shares(id, pool));
        let copied = disks.iter().filter(|(id, _)| !stays(id));
        copied.map(|(id, bytes)| (id.clone(), *bytes)).collect()
    }

    /// Looks up a pool and its id. An empty id selects the node's first pool.
    #[must_use]
    pub fn pool(&self, id: &str) -> Option<(&String, &PoolView)> {
        match id {
            "" => self.pools.first_key_value(),
            id => self.pools.get_key_value(id),
        }
    }

    /// Whether it has this pool, and can send and receive replicas with it.
    #[must_use]
    pub fn replicates(&self, id: &str) -> bool {
        self.pool(id).is_some_and(|(_, pool)| pool.replicates)
    }

    /// Resolves a pool id on this node; `None` if there is no such pool.
    #[must_use]
    pub fn pool_id(&self, id: &str) -> Option<String> {
        self.pool(id).map(|(id, _)| id.clone())
    }
}

/// Whether and how a domain can be migrated now.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Mobility {
    /// The domain is running and can be migrated live.
    Live,
    /// The domain is not running: a migration copies its disks, if any, and reassigns it.
    Cold,
    /// Temporarily blocked, for example by another operation.
    Busy(String),
    /// Blocked until its node is reachable.
    Unreachable(String),
    /// Blocked until an operator acts, with the reason and a suggested fix.
    Fixed(String),
}

impl Mobility {
    /// Why the domain cannot be migrated now.
    #[must_use]
    pub fn obstacle(&self) -> Option<&str> {
        match self {
            Self::Live | Self::Cold => None,
            Self::Busy(why) | Self::Unreachable(why) | Self::Fixed(why) => Some(why),
        }
    }
}

/// A domain's network whose subnets arrive at one node. Traffic to any other node is forwarded, so
/// the network's domains are kept together.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SubnetAffinity {
    /// The network's id.
    pub network: String,
    /// Whether the subnets follow the domains to another node without an operator.
    pub follow: bool,
    /// The other nodes that have the subnets or domains of the network, best first.
    pub nodes: Vec<NodeId>,
}

/// The properties of a domain that affect placement.
#[derive(Clone, Debug, PartialEq)]
pub struct DomainView {
    /// The domain's current node, if any.
    pub node: Option<NodeId>,
    /// Its allocated vCPUs and memory.
    pub needs: Resources,
    /// Its allocated space in each pool.
    pub disks: PoolNeeds,
    /// The data in each pool: the disks' used space if known, otherwise their sizes.
    pub data: PoolNeeds,
    /// The nodes that have bases of its disks, with the data in them, the largest first.
    pub bases: Vec<(NodeId, u64)>,
    /// Whether it can be moved.
    pub mobility: Mobility,
    /// Nodes that cannot accept it regardless of capacity, with the reasons.
    pub excluded: BTreeMap<NodeId, String>,
    /// The location of its volumes.
    pub origin: Origin,
    /// The number of its snapshots on its node.
    pub snapshots: usize,
    /// The number of those that are entirely in shared pools, and can follow a migration.
    pub snapshots_shared: usize,
    /// Its measured load.
    pub load: MeasuredLoad,
    /// Its placement rules, if any.
    pub rules: Option<Arc<Rules>>,
    /// Set in a STATIC or FAILOVER network.
    pub subnets: Option<SubnetAffinity>,
}

/// The scheduler's input. Maps are ordered, so that every member iterates in the same order.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct ClusterView {
    /// All nodes.
    pub nodes: BTreeMap<NodeId, NodeView>,
    /// All domains.
    pub domains: BTreeMap<DomainId, DomainView>,
    /// The placement groups that these domains' rules refer to, with all their members.
    pub groups: BTreeMap<String, Group>,
    /// The ratio of recent migrations' duration to the estimate for an idle link; 0 without any.
    pub slower: f64,
    /// The bytes that recent migrations have sent for each byte of memory and disk data.
    pub sent_share: Option<f64>,
    /// The provider's choice between packing and spreading.
    pub strategy: Strategy,
}

impl ClusterView {
    /// A copy without the domains, in which a plan records its moves.
    #[must_use]
    pub(super) fn projection(&self) -> Self {
        let (nodes, groups) = (self.nodes.clone(), self.groups.clone());
        Self { nodes, groups, domains: BTreeMap::new(), ..*self }
    }

    /// Counts a domain that was placed with these options on its new node. Space in a shared pool
    /// counts on all nodes that share it, unless the disks are already in that pool.
    pub fn allocate(&mut self, to: &NodeId, needs: Resources, options: &PlaceOptions) {
        if let Some(rules) = &options.rules {
            rules.note(&mut self.groups, to);
        }
        let Some(node) = self.nodes.get_mut(to) else { return };
        node.reserved = node.reserved.plus(needs);
        node.load.measured += options.load;
        let data = options.data_on(to);
        let origin = options.origin.clone().unwrap_or_default();
        for (id, bytes) in node.copied(&options.disks_on(to), &origin) {
            let grow = |pool: &mut PoolView| {
                pool.allocated_bytes = pool.allocated_bytes.saturating_add(bytes);
                pool.reserve_bytes = pool.reserve_for(bytes);
                pool.incoming_bytes += data.get(&id).copied().unwrap_or(0);
            };
            let Some(node) = self.nodes.get_mut(to) else { return };
            match node.pool_id(&id).and_then(|id| node.pools.get_mut(&id)) {
                Some(pool) if pool.shared_uid.is_empty() => grow(pool),
                Some(pool) => {
                    let uid = pool.shared_uid.clone();
                    let all = self.nodes.values_mut().flat_map(|node| node.pools.values_mut());
                    all.filter(|pool| pool.shared_uid == uid).for_each(grow);
                }
                None => {}
            }
        }
    }

    /// The work of moving the domain to that node.
    #[must_use]
    pub fn copy_size(&self, domain: &DomainView, to: &NodeId) -> CopySize {
        let disk_bytes = self.nodes.get(to).map_or(0, |node| domain.data_to_copy(to, node));
        let memory_bytes =
            if domain.mobility == Mobility::Live { domain.needs.memory_bytes } else { 0 };
        CopySize { memory_bytes, disk_bytes, base_bytes: domain.base_bytes(to).min(disk_bytes) }
    }

    /// The domains that a node owns, by id.
    pub fn on<'a>(
        &'a self,
        node: &'a NodeId,
    ) -> impl Iterator<Item = (&'a DomainId, &'a DomainView)> {
        self.domains.iter().filter(move |(_, domain)| domain.node.as_ref() == Some(node))
    }
}

impl DomainView {
    /// The options with which every kind of migration places the domain.
    #[must_use]
    pub fn place_options(&self) -> PlaceOptions {
        let mut excluded = self.excluded.clone();
        excluded.extend(self.node.clone().map(|node| (node, "the domain's current node".into())));
        PlaceOptions {
            excluded,
            disks: self.disks.clone(),
            data: self.data.clone(),
            load: self.load,
            origin: Some(self.origin.clone()),
            rules: self.rules.clone(),
            preferred: self.preferred(),
            ..PlaceOptions::default()
        }
    }

    /// Whether it can be migrated now.
    #[must_use]
    pub fn is_movable(&self) -> bool {
        self.mobility.obstacle().is_none()
    }

    /// The disk data that a migration to that node copies.
    #[must_use]
    pub fn data_to_copy(&self, id: &NodeId, to: &NodeView) -> u64 {
        match self.origin.replica_node() == Some(id) {
            true => to.copied(&self.origin.beyond_replica(id, &self.data), &self.origin),
            false => to.copied(&self.data, &self.origin),
        }
        .values()
        .sum()
    }

    /// The data in that node's bases of its disks.
    #[must_use]
    pub fn base_bytes(&self, node: &NodeId) -> u64 {
        self.bases.iter().find(|(id, _)| id == node).map_or(0, |(_, bytes)| *bytes)
    }

    /// The nodes that have a replica or most of its data, best first.
    pub fn nodes_with_data(&self) -> impl Iterator<Item = &NodeId> {
        let half = self.data.values().sum::<u64>() / 2;
        let bases = self.bases.iter().filter(move |(_, bytes)| *bytes >= half);
        self.origin.replica_node().into_iter().chain(bases.map(|(id, _)| id))
    }

    /// The nodes that it prefers because of its data or network, best first.
    #[must_use]
    pub fn preferred(&self) -> Vec<NodeId> {
        let subnets = self.subnets.iter().flat_map(|subnets| &subnets.nodes);
        self.nodes_with_data().chain(subnets).cloned().collect()
    }

    /// How many snapshots must be copied after a move to that node.
    #[must_use]
    pub fn snapshots_to_copy(&self, to: &NodeView) -> usize {
        let shares =
            |id: &String| to.pools.get(id).is_some_and(|pool| self.origin.shares(id, pool));
        match self.origin.shared.keys().all(shares) {
            true => self.snapshots.saturating_sub(self.snapshots_shared),
            false => self.snapshots,
        }
    }

    /// A message suffix about disks that need no copying to that node.
    #[must_use]
    pub fn disks_words(&self, to: &NodeView) -> &'static str {
        let copied = to.copied(&self.disks, &self.origin).len();
        match (self.disks.len(), copied) {
            (0, _) => "",
            (_, 0) => "; its disks are shared and not copied",
            (all, some) if some < all => "; some of its disks are shared and not copied",
            _ => "",
        }
    }
}

/// A message suffix about snapshots that are copied after a migration; empty if there are none.
pub(crate) fn snapshots_follow(snapshots: usize) -> String {
    match snapshots {
        0 => String::new(),
        1 => "; its snapshot is copied afterwards".into(),
        count => format!("; its {count} snapshots are copied afterwards"),
    }
}

/// Formats a number of vCPUs.
pub(crate) fn vcpus(count: u32) -> String {
    let plural = if count == 1 { "" } else { "s" };
    format!("{count} vCPU{plural}")
}
