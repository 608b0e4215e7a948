//! Indexes of routed and private networks: their members, and the nodes that forward for them.
//!
//! Domains and networks of other modes have no entries, so they cost nothing here.

use std::collections::BTreeSet;

use drover_proto::v1::{DomainState, NetworkMode};
use drover_types::{DomainId, ManagedBridge, NetworkId, NodeId};
use rpds::{RedBlackTreeMapSync, RedBlackTreeSetSync};

use super::apply::nodes_of;
use super::routes::{gateways, has_routes, one_node_routing, prefixes_of};
use super::{DomainRecord, NetworkRecord};

/// The indexes. Networks are given by their bare ids. Cheap to clone.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct RoutingIndex {
    /// The routed networks.
    pub(super) routed: RedBlackTreeSetSync<String>,
    /// The STATIC, FAILOVER and NAT networks.
    pub(super) on_one_node: RedBlackTreeSetSync<String>,
    /// Whether each private network is encrypted, by VNI.
    pub(super) private: RedBlackTreeMapSync<u32, bool>,
    /// The networks whose subnets each node has, is getting, or has had recently.
    pub(super) gateways: Counts<NodeId, String>,
    /// The domains with a prefix in each routed network.
    pub(super) members: Counts<String, DomainId>,
    /// The prefixes of each routed network, by owner.
    pub(super) prefixes: Counts<String, NodeId>,
    /// Like `prefixes`, but a migrating domain counts on its destination.
    pub(super) heading: Counts<String, NodeId>,
    /// The domains whose `forwarders` list each node.
    pub(super) forwarded: Counts<NodeId, DomainId>,
    /// The domains with an interface in each private network, even if its row is missing.
    pub(super) private_members: Counts<String, DomainId>,
    /// The nodes with an interface in each private network.
    pub(super) overlay_nodes: Counts<u32, NodeId>,
    /// The reverse of `overlay_nodes`.
    pub(super) overlays: Counts<NodeId, u32>,
}

/// One domain's contribution to the indexes.
#[derive(PartialEq)]
struct Entries {
    id: DomainId,
    owner: NodeId,
    heading: NodeId,
    /// The network of each prefix.
    networks: Vec<String>,
    forwarders: Vec<NodeId>,
    overlays: Vec<(u32, NodeId)>,
    private_networks: Vec<String>,
}

impl Entries {
    fn of(domain: &DomainRecord) -> Option<Self> {
        let nics = domain.spec.iter().flat_map(|spec| &spec.interfaces);
        let private = nics.clone().filter(|nic| ManagedBridge::is_private(&nic.bridge));
        let private = private.map(|nic| NetworkId::bare(&nic.network).to_owned());
        let vnis = nics.filter_map(|nic| vni(&nic.bridge));
        let overlays: Vec<_> =
            vnis.flat_map(|vni| nodes_of(domain).into_iter().map(move |id| (vni, id))).collect();
        if overlays.is_empty() && domain.forwarders.is_empty() && !has_routes(domain) {
            return None;
        }
        let prefixes = prefixes_of(domain).into_iter();
        let prefixes = prefixes.filter(|_| domain.state() != DomainState::Deleting);
        Some(Self {
            id: domain.id(),
            owner: domain.node_id(),
            heading: NodeId::trusted(domain.migration.as_ref().map_or(&domain.node, |m| &m.to)),
            networks: prefixes.map(|prefix| prefix.network.to_owned()).collect(),
            forwarders: domain.forwarders.iter().map(|forwarder| forwarder.node_id()).collect(),
            overlays,
            private_networks: private.collect(),
        })
    }
}

impl RoutingIndex {
    /// Replaces a domain's entries. Returns the nodes whose overlays may have changed.
    pub(super) fn change_domain(
        &mut self,
        before: Option<&DomainRecord>,
        now: Option<&DomainRecord>,
    ) -> BTreeSet<NodeId> {
        let [before, now] = [before, now].map(|domain| domain.and_then(Entries::of));
        if before == now {
            return BTreeSet::new();
        }
        before.iter().for_each(|entries| self.count(entries, -1));
        now.iter().for_each(|entries| self.count(entries, 1));
        let overlays = before.iter().chain(&now).flat_map(|entries| &entries.overlays);
        let members = overlays.flat_map(|(vni, node)| self.overlay_nodes.keys(vni).chain([node]));
        members.cloned().collect()
    }

    fn count(&mut self, entries: &Entries, change: i32) {
        for network in &entries.networks {
            self.members.add(network, &entries.id, change);
            self.prefixes.add(network, &entries.owner, change);
            self.heading.add(network, &entries.heading, change);
        }
        for network in &entries.private_networks {
            self.private_members.add(network, &entries.id, change);
        }
        for node in &entries.forwarders {
            self.forwarded.add(node, &entries.id, change);
        }
        for (vni, node) in &entries.overlays {
            self.overlay_nodes.add(vni, node, change);
            self.overlays.add(node, vni, change);
        }
    }

    /// Replaces a network's entries.
    pub(super) fn change_network(
        &mut self,
        before: Option<&NetworkRecord>,
        now: Option<&NetworkRecord>,
    ) {
        if let Some(record) = before {
            self.routed.remove_mut(&record.id);
            self.on_one_node.remove_mut(&record.id);
            if let Some(vni) = record.network.as_ref().and_then(|network| vni(&network.bridge)) {
                self.private.remove_mut(&vni);
            }
            gateways(record).iter().for_each(|node| self.gateways.add(node, &record.id, -1));
        }
        let Some((record, network)) = now.and_then(|now| Some((now, now.network.as_ref()?))) else {
            return;
        };
        if network.mode() == NetworkMode::Routed {
            self.routed.insert_mut(record.id.clone());
        }
        if one_node_routing(record).is_some() {
            self.on_one_node.insert_mut(record.id.clone());
        }
        if let Some(vni) = vni(&network.bridge) {
            self.private.insert_mut(vni, network.encrypted);
        }
        gateways(record).iter().for_each(|node| self.gateways.add(node, &record.id, 1));
    }

    /// Whether any network needs tunnels between nodes.
    pub(super) fn has_tunnels(&self) -> bool {
        // After a restore, domains may be in networks that have no row.
        let has_members = !self.members.0.is_empty() || !self.private_members.0.is_empty();
        has_members || !self.routed.is_empty() || !self.private.is_empty()
    }
}

fn vni(bridge: &str) -> Option<u32> {
    match ManagedBridge::from_name(bridge)? {
        ManagedBridge::Private(vni) => Some(vni),
        ManagedBridge::Routed => None,
    }
}

/// A multiset of keys for each group. Unlike in an `Index`, a change does not copy its group, which
/// may hold all domains of the cluster.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Counts<G: Ord, K: Ord>(RedBlackTreeMapSync<G, RedBlackTreeMapSync<K, u32>>);

impl<G: Ord, K: Ord> Default for Counts<G, K> {
    fn default() -> Self {
        Self(RedBlackTreeMapSync::new_sync())
    }
}

impl<G: Ord + Clone, K: Ord + Clone> Counts<G, K> {
    fn add(&mut self, group: &G, key: &K, change: i32) {
        let mut keys = self.0.get(group).cloned().unwrap_or_default();
        match keys.get(key).copied().unwrap_or(0).saturating_add_signed(change) {
            0 => drop(keys.remove_mut(key)),
            count => keys.insert_mut(key.clone(), count),
        }
        match keys.is_empty() {
            true => drop(self.0.remove_mut(group)),
            false => self.0.insert_mut(group.clone(), keys),
        }
    }

    /// The group's keys in sorted order, with their counts.
    pub(super) fn counts<'a>(
        &'a self,
        group: &G,
    ) -> impl Iterator<Item = (&'a K, u32)> + use<'a, G, K> {
        self.0.get(group).into_iter().flatten().map(|(key, count)| (key, *count))
    }

    /// The group's keys in sorted order.
    pub(super) fn keys<'a>(&'a self, group: &G) -> impl Iterator<Item = &'a K> + use<'a, G, K> {
        self.counts(group).map(|(key, _)| key)
    }

    /// The keys of all groups, group by group.
    pub(super) fn all_keys(&self) -> impl Iterator<Item = &K> {
        self.0.values().flat_map(RedBlackTreeMapSync::keys)
    }
}
