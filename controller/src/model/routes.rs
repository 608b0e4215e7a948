//! The routes that each node has for the domains of routed networks, derived from the rows.
//!
//! A node has routes for a domain in up to three roles, and the first that applies gives the place:
//!
//! 1. It owns the domain, or is an end of its live migration.
//! 2. It is one of the domain's `forwarders`: the source of a recent live migration.
//! 3. It is a *gateway* of one of the domain's STATIC or FAILOVER networks: it has the subnets, is
//!    getting them, or is one of the network's `forwarders`. A NAT network has gateways with any
//!    upstream, because each shared address arrives at one node, its *ingress*.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::net::Ipv6Addr;

use drover_proto::agent::v1::{Route, RoutePlace, RoutedPrefix};
use drover_proto::store::v1::Forwarder;
use drover_proto::v1::{DomainSpec, DomainState, NetworkMode, NodeState, Routing, Upstream};
use drover_types::{DomainId, ManagedBridge, NodeId, is_ipv6_text};

use super::apply::nodes_of;
use super::{DomainRecord, MigrationStage, NetworkRecord, World, nat};
use crate::scheduler::SubnetAffinity;
use crate::store::Versioned;

/// The quiet period for a domain whose network is unknown, as after a restore.
const FORWARD_SECONDS_UNKNOWN: u32 = 30;
/// The origin of `RoutedPrefix.held_since_seconds`, in Unix time.
const YEAR_2020_SECONDS: i64 = 1_577_836_800;
/// The maximum number of nodes that a placement prefers.
const PREFERRED_MAX: usize = 4;

/// A prefix that is routed to an interface.
pub(super) struct Prefix<'a> {
    interface: usize,
    text: String,
    /// It is a shared address, which takes the place of the private one.
    is_shared: bool,
    /// The wall time at which the domain got it.
    since_ms: i64,
    /// A bare id.
    pub(super) network: &'a str,
}

/// Whether the domain has an interface in a routed network.
pub(crate) fn has_routes(domain: &DomainRecord) -> bool {
    let mut nics = domain.spec.iter().flat_map(|spec| &spec.interfaces);
    nics.any(|nic| ManagedBridge::is_routed(&nic.bridge))
}

/// The domain's routed prefixes, including its floating addresses.
pub(super) fn prefixes_of(domain: &DomainRecord) -> Vec<Prefix<'_>> {
    let mut prefixes: Vec<Prefix<'_>> = Vec::new();
    let created_ms = domain.create_time.map_or(0, |time| time.seconds.saturating_mul(1000));
    let nics = domain.spec.iter().flat_map(|spec| &spec.interfaces).enumerate();
    for (interface, nic) in nics.filter(|(_, nic)| ManagedBridge::is_routed(&nic.bridge)) {
        let own = nic.addresses.iter().map(|address| {
            let other = nic.from_other_networks.iter().find(|other| other.address == *address);
            let prefix = nic.ipv6_prefixes.iter().find(|prefix| contains(prefix, address));
            let range = nic.nat.as_ref().filter(|range| range.private_address == *address);
            let public = range.map_or(address, |range| &range.address);
            let text = prefix.cloned().unwrap_or_else(|| host_prefix(public));
            let since_ms = domain.address_since_ms.get(address).copied().unwrap_or(created_ms);
            (text, range.is_some(), since_ms, other.map_or(&nic.network, |other| &other.network))
        });
        let floating = domain.floating_addresses.iter();
        let floating = floating.filter(|stored| stored.interface as usize == interface);
        let floating = floating
            .map(|stored| (host_prefix(&stored.address), false, stored.since_ms, &stored.network));
        for (text, is_shared, since_ms, network) in own.chain(floating) {
            if prefixes.iter().all(|known| known.text != text) {
                prefixes.push(Prefix {
                    interface,
                    text,
                    is_shared,
                    since_ms,
                    network: bare(network),
                });
            }
        }
    }
    prefixes
}

fn host_prefix(address: &str) -> String {
    format!("{address}/{}", if is_ipv6_text(address) { 128 } else { 32 })
}

fn contains(ipv6_prefix: &str, address: &str) -> bool {
    let number = |text: &str| text.parse::<Ipv6Addr>().ok().map(u128::from);
    let is_inside = || {
        let (first, length) = ipv6_prefix.split_once('/')?;
        Some((number(first)? ^ number(address)?).leading_zeros() >= length.parse().ok()?)
    };
    is_inside() == Some(true)
}

/// The id in a resource name.
fn bare(name: &str) -> &str {
    name.split_once('/').map_or(name, |(_, id)| id)
}

/// The settings of a ROUTED network.
pub(super) fn routing(record: &NetworkRecord) -> Option<&Routing> {
    let network =
        record.network.as_ref().filter(|network| network.mode() == NetworkMode::Routed)?;
    network.routing.as_ref()
}

/// The settings of a STATIC, FAILOVER or NAT network, whose subnets arrive at one node.
pub(crate) fn one_node_routing(record: &NetworkRecord) -> Option<&Routing> {
    routing(record).filter(|stored| {
        nat::has_chosen_ingress(record)
            || !matches!(stored.upstream(), Upstream::Bgp | Upstream::OnLink)
    })
}

/// The bare id of the node at which a STATIC, FAILOVER or NAT network's subnets arrive.
pub(crate) fn subnets_node(record: &NetworkRecord) -> Option<&str> {
    one_node_routing(record).map(|stored| bare(&stored.node)).filter(|id| !id.is_empty())
}

/// The network's subnets that arrive at one node, IPv4 first. With NAT, the shared addresses replace
/// the private subnet.
pub(crate) fn subnets(record: &NetworkRecord) -> Vec<String> {
    let Some(network) = &record.network else { return Vec::new() };
    let mut all = match &network.nat {
        Some(nat) => nat.addresses.iter().map(|address| host_prefix(address)).collect(),
        None => vec![network.subnet.clone()],
    };
    all.extend(moves_as_whole(record).then(|| network.ipv6_subnet.clone()));
    all.retain(|subnet| !subnet.is_empty());
    all
}

/// Whether all of the network's prefixes arrive at one node: it is STATIC or FAILOVER.
fn moves_as_whole(record: &NetworkRecord) -> bool {
    one_node_routing(record).is_some() && !nat::has_chosen_ingress(record)
}

/// The nodes that have routes for all of the network's prefixes.
pub(super) fn gateways(record: &NetworkRecord) -> BTreeSet<NodeId> {
    let next = record.subnet_move.iter().map(|next| next.to.as_str());
    let former = record.forwarders.iter().map(|forwarder| forwarder.node.as_str());
    subnets_node(record).into_iter().chain(next).chain(former).map(NodeId::trusted).collect()
}

/// Whether the upstream router sends the subnets to the node, is about to, or may do so.
pub(crate) fn receives_subnets(record: &NetworkRecord, node: &str) -> bool {
    subnets_node(record) == Some(node)
        || record.subnet_move.as_ref().is_some_and(|next| next.to == node)
        || record
            .forwarders
            .iter()
            .any(|forwarder| forwarder.node == node && forwarder.confirmed_clock_ms == 0)
}

/// Whether two versions of a network's row give the same routes.
pub(super) fn has_same_routes(before: Option<&NetworkRecord>, now: Option<&NetworkRecord>) -> bool {
    let [before, now] = [before, now].map(|record| {
        let record = record?;
        let next = record.subnet_move.as_ref().map(|next| &next.to);
        Some((routing(record)?, next, &record.forwarders))
    });
    before == now
}

impl World {
    /// The node's routes for a domain: one for each routed interface that it delivers or forwards.
    pub(crate) fn routes(&self, node: &NodeId, domain: &DomainRecord) -> Vec<Route> {
        if !has_routes(domain) || domain.state() == DomainState::Deleting {
            return Vec::new();
        }
        let forwarder = domain.forwarders.iter().find(|forwarder| forwarder.node == node.as_str());
        let Some(mut route) = placed(domain, node.as_str(), forwarder) else { return Vec::new() };
        let is_remote = route.place() == RoutePlace::Remote;
        let mut prefixes = prefixes_of(domain);
        if is_remote && forwarder.is_none() {
            prefixes.retain(|prefix| {
                let record = self.networks.get(prefix.network).map(|row| &row.value);
                let record = record.filter(|record| prefix.is_shared || moves_as_whole(record));
                record.is_some_and(|record| gateways(record).contains(node))
            });
        }
        if is_remote
            && forwarder.is_none_or(|forwarder| !forwarder.announces)
            && !self.receives_subnets_of(domain, node.as_str())
        {
            route.quiet_seconds = self.forward_seconds(domain);
        }
        let nics = domain.spec.iter().flat_map(|spec| &spec.interfaces).zip(0_u32..);
        let nics = nics.filter(|(nic, _)| ManagedBridge::is_routed(&nic.bridge));
        let routes = nics.map(|(nic, interface)| {
            let own = prefixes.iter().filter(|prefix| prefix.interface == interface as usize);
            let range = nic.nat.as_ref().filter(|_| own.clone().any(|prefix| prefix.is_shared));
            let nat = range.map(|range| self.nat_mapping(domain, range, &route));
            let own = own.map(|prefix| match prefix.is_shared {
                true => self.shared_prefix(node, prefix),
                false => self.routed_prefix(node, domain, &route, prefix),
            });
            let interface = super::removed_interfaces::machine_index(domain, interface);
            Route { interface, mac: nic.mac.clone(), prefixes: own.collect(), nat, ..route.clone() }
        });
        routes.filter(|route| !is_remote || !route.prefixes.is_empty()).collect()
    }

    fn routed_prefix(
        &self,
        node: &NodeId,
        domain: &DomainRecord,
        route: &Route,
        prefix: &Prefix<'_>,
    ) -> RoutedPrefix {
        let record = self.networks.get(prefix.network).map(|row| &row.value);
        let upstream = record.and_then(routing).map(Routing::upstream).unwrap_or_default();
        let is_announced = matches!(upstream, Upstream::Bgp | Upstream::OnLink);
        let mut announcers = domain.forwarders.iter().rev().filter(|forwarder| forwarder.announces);
        let announces = match route.place() {
            RoutePlace::Local | RoutePlace::Leaving => is_announced,
            RoutePlace::Remote if upstream == Upstream::Bgp => {
                announcers.clone().any(|announcer| announcer.node == node.as_str())
            }
            _ => false,
        };
        let is_ready = |id: &&str| self.node_state(id) == NodeState::Ready;
        let via = match (route.place(), upstream) {
            (RoutePlace::Remote, _) => None,
            (RoutePlace::Arriving, _) if is_announced => Some(route.peer.as_str()),
            (_, Upstream::Bgp) => announcers.find_map(|announcer| {
                Some(announcer.node.as_str()).filter(|id| *id != node.as_str()).filter(is_ready)
            }),
            (_, Upstream::OnLink) => None,
            _ => record.and_then(|record| self.other_gateway(record, node)),
        };
        RoutedPrefix {
            prefix: prefix.text.clone(),
            announce: if announces { upstream } else { Upstream::Unspecified }.into(),
            via: via.unwrap_or_default().to_owned(),
            held_since_seconds: u32::try_from(prefix.since_ms / 1000 - YEAR_2020_SECONDS)
                .unwrap_or(0),
        }
    }

    /// A shared address, which is the same in all of a node's routes.
    fn shared_prefix(&self, node: &NodeId, prefix: &Prefix<'_>) -> RoutedPrefix {
        let plain = RoutedPrefix { prefix: prefix.text.clone(), ..RoutedPrefix::default() };
        let Some(record) = self.networks.get(prefix.network).map(|row| &row.value) else {
            return plain;
        };
        let upstream = routing(record).map(Routing::upstream).unwrap_or_default();
        let is_ingress = subnets_node(record) == Some(node.as_str());
        let overlaps = |former: &Forwarder| {
            former.node == node.as_str() && (former.announces || former.confirmed_clock_ms == 0)
        };
        let announces = match upstream {
            Upstream::Bgp => is_ingress || record.forwarders.iter().any(overlaps),
            Upstream::OnLink => is_ingress,
            _ => false,
        };
        let generation = u32::try_from(record.move_generation + u64::from(is_ingress));
        RoutedPrefix {
            announce: if announces { upstream } else { Upstream::Unspecified }.into(),
            via: self.other_gateway(record, node).unwrap_or_default().to_owned(),
            held_since_seconds: generation.ok().filter(|_| announces).unwrap_or(0),
            ..plain
        }
    }

    /// The node with the subnets, unless it is this one. A node whose agent is unreachable may still
    /// forward, and no other gets these subnets.
    fn other_gateway<'a>(&self, record: &'a NetworkRecord, node: &NodeId) -> Option<&'a str> {
        subnets_node(record).filter(|id| {
            *id != node.as_str()
                && matches!(self.node_state(id), NodeState::Ready | NodeState::Lost)
        })
    }

    /// A node's state; unspecified if it does not exist.
    pub(crate) fn node_state(&self, id: &str) -> NodeState {
        self.nodes.get(&NodeId::trusted(id)).map(|row| row.value.state()).unwrap_or_default()
    }

    /// The routed networks in which the domain has a prefix.
    pub(crate) fn routed_networks_of(&self, domain: &DomainRecord) -> Vec<&NetworkRecord> {
        let ids: BTreeSet<&str> = prefixes_of(domain).iter().map(|one| one.network).collect();
        ids.into_iter().filter_map(|id| self.networks.get(id)).map(|row| &row.value).collect()
    }

    /// Whether traffic for the domain keeps arriving at the node, which then cannot become quiet.
    pub(crate) fn receives_subnets_of(&self, domain: &DomainRecord, node: &str) -> bool {
        self.routed_networks_of(domain).into_iter().any(|record| receives_subnets(record, node))
    }

    /// How long a node must have forwarded nothing to the domain before it may stop.
    pub(crate) fn forward_seconds(&self, domain: &DomainRecord) -> u32 {
        let all = self.routed_networks_of(domain).into_iter().filter_map(routing);
        all.map(|stored| stored.forward_seconds.max(1)).max().unwrap_or(FORWARD_SECONDS_UNKNOWN)
    }

    /// The nodes that have routes for the domain in the roles of forwarder and gateway.
    pub(crate) fn forwarders_of(&self, domain: &DomainRecord) -> BTreeSet<NodeId> {
        let former = domain.forwarders.iter().map(|forwarder| forwarder.node_id());
        let gateways = self.routed_networks_of(domain).into_iter().flat_map(gateways);
        former.chain(gateways).filter(|id| id.as_str() != domain.node).collect()
    }

    /// The nodes whose desired state may have a part for the domain.
    pub(super) fn desiring_nodes(&self, domain: &DomainRecord) -> BTreeSet<NodeId> {
        let mut nodes = nodes_of(domain);
        if has_routes(domain) {
            nodes.extend(self.forwarders_of(domain));
        }
        nodes
    }

    /// The domains for which the node is a forwarder or gateway, including its own.
    pub(super) fn routed_through(&self, node: &NodeId) -> BTreeSet<&DomainId> {
        let index = &self.routing;
        let members = index.gateways.keys(node).flat_map(|network| index.members.keys(network));
        index.forwarded.keys(node).chain(members).collect()
    }

    /// The domains of other nodes to which this node forwards.
    pub(crate) fn forwarded_by(&self, node: &NodeId) -> Vec<&DomainRecord> {
        let rows = self.routed_through(node).into_iter().filter_map(|id| self.domains.get(id));
        rows.map(|row| &row.value).filter(|domain| domain.node != node.as_str()).collect()
    }

    /// The domains with a part in the node's desired state: those of [`World::concerning`], and
    /// then those that it only forwards to.
    pub(crate) fn desired_domains<'a>(
        &'a self,
        node: &'a NodeId,
    ) -> impl Iterator<Item = (&'a DomainId, &'a Versioned<DomainRecord>)> {
        let others = self.routed_through(node).into_iter();
        let others = others.filter_map(|id| self.domains.get_key_value(id));
        let others = others.filter(|(_, row)| !nodes_of(&row.value).contains(node));
        self.concerning_by_id(node).chain(others)
    }

    /// Looks up one of the [`World::desired_domains`].
    pub(crate) fn desired_domain(
        &self,
        node: &NodeId,
        id: &DomainId,
    ) -> Option<&Versioned<DomainRecord>> {
        self.domains.get(id).filter(|row| self.desiring_nodes(&row.value).contains(node))
    }

    /// The domains that have `forwarders`. A domain is listed once for each.
    pub(crate) fn with_forwarders(&self) -> impl Iterator<Item = &DomainId> {
        self.routing.forwarded.all_keys()
    }

    /// The STATIC, FAILOVER and NAT networks.
    pub(crate) fn one_node_networks(&self) -> impl Iterator<Item = &Versioned<NetworkRecord>> {
        self.routing.on_one_node.iter().filter_map(|id| self.networks.get(id))
    }

    /// The networks of which the node is a gateway.
    pub(crate) fn gateway_of(&self, node: &NodeId) -> impl Iterator<Item = &NetworkRecord> {
        let rows = self.routing.gateways.keys(node).filter_map(|id| self.networks.get(id));
        rows.map(|row| &row.value)
    }

    /// The domains with a prefix in a routed network.
    pub(crate) fn routed_domains(
        &self,
        record: &NetworkRecord,
    ) -> impl Iterator<Item = &Versioned<DomainRecord>> {
        self.routing.members.keys(&record.id).filter_map(|id| self.domains.get(id))
    }

    /// The number of a routed network's prefixes on each node that has any.
    pub(crate) fn prefix_counts(
        &self,
        record: &NetworkRecord,
    ) -> impl Iterator<Item = (&NodeId, u32)> {
        self.routing.prefixes.counts(&record.id)
    }

    /// Where the domain's traffic needs no forwarding, if it is in a STATIC or FAILOVER network.
    pub(crate) fn subnet_affinity(&self, domain: &DomainRecord) -> Option<SubnetAffinity> {
        let mut networks = self.routed_networks_of(domain).into_iter();
        let record = networks.find(|record| moves_as_whole(record))?;
        let nodes = self.near_subnets(record, &domain.node);
        let follow = one_node_routing(record)?.upstream() == Upstream::Failover;
        Some(SubnetAffinity { network: record.id.clone(), follow, nodes })
    }

    /// The nodes that a new domain prefers because of its networks.
    pub(crate) fn preferred_nodes(&self, spec: &DomainSpec) -> Vec<NodeId> {
        let mut rows =
            spec.interfaces.iter().filter_map(|nic| self.networks.get(bare(&nic.network)));
        let row = rows.find(|row| moves_as_whole(&row.value));
        row.map(|row| self.near_subnets(&row.value, "")).unwrap_or_default()
    }

    /// The node with the subnets, and then those with the most prefixes, without `except`.
    fn near_subnets(&self, record: &NetworkRecord, except: &str) -> Vec<NodeId> {
        let mut holders: Vec<_> = self.routing.heading.counts(&record.id).collect();
        holders.sort_by_key(|(_, count)| Reverse(*count));
        let first = subnets_node(record);
        let others = holders.into_iter().map(|(id, _)| id.as_str()).filter(|id| Some(*id) != first);
        let nodes = first.into_iter().chain(others).filter(|id| *id != except);
        nodes.take(PREFERRED_MAX).map(NodeId::trusted).collect()
    }
}

/// The fields that all of the domain's routes on the node share. `None` on an owner that is being
/// replaced by an automatic restart.
fn placed(domain: &DomainRecord, node: &str, forwarder: Option<&Forwarder>) -> Option<Route> {
    use MigrationStage as S;
    let live = domain.migration.as_deref();
    let live = live.filter(|m| !matches!(m.stage(), S::Clearing | S::ColdCopying | S::Settling));
    let (place, peer, epoch) = match live {
        Some(m) if m.from == node => (RoutePlace::Leaving, m.to.as_str(), m.from_epoch),
        Some(m) if m.to == node => (RoutePlace::Arriving, m.from.as_str(), m.to_epoch),
        _ if domain.node == node && domain.failover.is_some() => return None,
        _ if domain.node == node => (RoutePlace::Local, "", domain.epoch),
        // A gateway has no epoch, so a restart of the guest does not restart its quiet period.
        _ => (
            RoutePlace::Remote,
            domain.node.as_str(),
            forwarder.map_or(0, |forwarder| forwarder.epoch),
        ),
    };
    let (domain_uid, peer) = (domain.uid.clone(), peer.to_owned());
    Some(Route { domain_uid, epoch, place: place.into(), peer, ..Route::default() })
}
