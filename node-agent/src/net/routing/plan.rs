//! Derives the kernel's routes, neighbours and forwarding entries from the desired state. Does no
//! I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::{IpAddr, Ipv6Addr};

use drover_proto::agent::v1::{Overlay, Overlays, Peers, Route, RoutePlace, RoutedPrefix};
use drover_proto::v1::Upstream;
use drover_types::MacAddress;
use ipnet::IpNet;

use super::links::{ROUTED_TUNNEL, tunnel_name};
use super::nat::UNSTEERED_MAC;
use super::wireguard;
use crate::net::tap_name;

/// An announcement's metric is this minus the route's precedence. The manual's BGP guide relies on it.
const METRIC_BASE: u32 = 4_000_000_000;
/// The address of a VXLAN entry that lists a recipient of broadcasts.
pub(super) const FLOOD: Mac = [0; 6];

pub(super) type Mac = [u8; 6];

/// The routing state that the controller has sent, and what the agent keeps of earlier states.
#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct DesiredRouting {
    #[prost(message, required, tag = "1")]
    pub(super) peers: Peers,
    #[prost(message, required, tag = "2")]
    pub(super) overlays: Overlays,
    #[prost(message, repeated, tag = "3")]
    pub(super) routes: Vec<Route>,
    /// The VNIs of the overlays that the controller no longer lists, but which still have taps.
    #[prost(uint32, repeated, tag = "4")]
    pub(super) unlisted: Vec<u32>,
    /// The interfaces that have been uplinks since the host started. They still forward, so they stay
    /// filtered.
    #[prost(string, repeated, tag = "5")]
    pub(super) forwarding_interfaces: Vec<String>,
    /// The largest MTU of this node's guests in each private network, by VNI.
    #[prost(btree_map = "uint32, uint32", tag = "17")]
    pub(super) guest_mtus: BTreeMap<u32, u32>,
}

/// An object in the kernel that belongs to the agent. They are added in this order, so that nothing
/// is announced before it is reachable, and removed in the reverse order.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Entry {
    /// A VXLAN device sends the frames for `mac` to this node.
    Remote { tunnel: String, mac: Mac, node: IpAddr },
    /// The routed bridge sends the frames for `mac` to this port. Unless the entry is sticky, a frame
    /// from `mac` on another port moves it there.
    Port { mac: Mac, port: String, is_sticky: bool },
    /// A permanent neighbour on the routed bridge.
    Neighbour { address: IpAddr, mac: Mac },
    /// A route to the routed bridge.
    Route { prefix: IpNet, next_hop: Option<Ipv6Addr> },
    /// The node answers ARP or NDP for this address on an uplink.
    Proxy { uplink: String, address: IpAddr },
    /// A route in the table that the BGP daemon exports.
    Announcement { prefix: IpNet, metric: u32 },
}

impl Entry {
    /// The entry without the fields that the kernel overwrites when an entry is added again.
    pub(super) fn key(&self) -> Self {
        let mut key = self.clone();
        match &mut key {
            Self::Remote { mac, node, .. } if *mac != FLOOD => *node = Ipv6Addr::UNSPECIFIED.into(),
            Self::Port { port, is_sticky, .. } => (*port, *is_sticky) = (String::new(), false),
            Self::Neighbour { mac, .. } => *mac = FLOOD,
            Self::Route { next_hop, .. } => *next_hop = None,
            Self::Remote { .. } | Self::Proxy { .. } | Self::Announcement { .. } => {}
        }
        key
    }
}

impl fmt::Display for Entry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Remote { tunnel, node, .. } => write!(f, "the tunnel {tunnel} to {node}"),
            Self::Port { port, .. } => write!(f, "a forwarding entry on {port}"),
            Self::Neighbour { address, .. } => write!(f, "the neighbour {address}"),
            Self::Route { prefix, .. } => write!(f, "the route to {prefix}"),
            Self::Proxy { uplink, address } => {
                write!(f, "the proxy entry for {address} on {uplink}")
            }
            Self::Announcement { prefix, .. } => write!(f, "the announcement of {prefix}"),
        }
    }
}

/// The wanted entries, and the first reason why some are missing.
#[derive(Debug, Default)]
pub(super) struct Plan {
    pub(super) entries: BTreeSet<Entry>,
    pub(super) error: Option<String>,
}

impl DesiredRouting {
    /// The tunnel address of another node.
    pub(super) fn address_of(&self, node: &str) -> Option<IpAddr> {
        self.peers.nodes.get(node)?.address.parse().ok()
    }

    /// The largest MTU of this node's guests in encrypted, or else in unencrypted, private networks.
    pub(super) fn guest_mtu(&self, is_encrypted: bool) -> Option<u32> {
        let overlays = self.overlays.overlays.iter().filter(|own| own.encrypted == is_encrypted);
        overlays.filter_map(|overlay| self.guest_mtus.get(&overlay.vni)).max().copied()
    }

    /// The prefixes whose outgoing packets return through another node, with that node's address.
    pub(super) fn return_paths(&self) -> impl Iterator<Item = (IpNet, IpAddr)> {
        let prefixes = self.routes.iter().flat_map(|route| &route.prefixes);
        prefixes.filter_map(|own| Some((own.prefix.parse().ok()?, self.address_of(&own.via)?)))
    }

    /// The new routes, if nothing else differs from `before` and they need no tunnel, uplink or
    /// NAT.
    pub(super) fn additions_to(&self, before: &Self) -> Option<Self> {
        let mut kept = before.routes.iter().peekable();
        let routes = self.routes.iter().filter(|route| kept.next_if_eq(route).is_none());
        let routes: Vec<_> = routes.cloned().collect();
        let is_plain = |route: &Route| {
            let mut prefixes = route.prefixes.iter();
            route.place() == RoutePlace::Local
                && route.nat.is_none()
                && prefixes.all(|own| own.via.is_empty() && own.announce() != Upstream::OnLink)
        };
        let is_rest_same = kept.next().is_none()
            && self.peers == before.peers
            && self.overlays == before.overlays
            && self.guest_mtus == before.guest_mtus;
        (is_rest_same && routes.iter().all(is_plain)).then(|| Self { routes, ..Self::default() })
    }

    /// `current` has the kernel's entries, and `taps` the ports of the routed bridge.
    pub(super) fn plan(
        &self,
        uplinks: &[String],
        taps: &BTreeSet<String>,
        current: &BTreeSet<Entry>,
    ) -> Plan {
        let ports = current.iter().filter_map(|entry| match entry {
            Entry::Port { mac, port, is_sticky: false } => Some((*mac, port.as_str())),
            _ => None,
        });
        let movable_ports: BTreeMap<Mac, &str> = ports.collect();
        let mut plan = Plan::default();
        for route in self.routes.iter().take_while(|_| !uplinks.is_empty()) {
            let Ok(mac) = route.mac.parse().map(MacAddress::bytes) else { continue };
            let tap = tap_name(&route.domain_uid, route.interface as usize);
            let (port, is_sticky) = match (route.place(), movable_ports.get(&mac)) {
                (RoutePlace::Local, _) => (tap.as_str(), true),
                (RoutePlace::Remote | RoutePlace::Unspecified, _) => (ROUTED_TUNNEL, true),
                // During a migration, the guest's own frames decide.
                (_, Some(port)) => (*port, false),
                (RoutePlace::Leaving, None) => (tap.as_str(), false),
                (RoutePlace::Arriving, None) => (ROUTED_TUNNEL, false),
            };
            if taps.contains(port) {
                plan.entries.insert(Entry::Port { mac, port: port.to_owned(), is_sticky });
            }
            self.add_peer(&mut plan, route, mac);
            add_prefixes(&mut plan.entries, route, mac, uplinks);
        }
        for (_, node) in self.return_paths().take_while(|_| !uplinks.is_empty()) {
            let (mac, tunnel) = (node_mac(node), ROUTED_TUNNEL.to_owned());
            plan.entries.insert(Entry::Port { mac, port: tunnel.clone(), is_sticky: true });
            plan.entries.insert(Entry::Remote { tunnel, mac, node });
        }
        for overlay in &self.overlays.overlays {
            self.add_overlay(&mut plan, overlay);
        }
        plan
    }

    fn add_peer(&self, plan: &mut Plan, route: &Route, mac: Mac) {
        if route.place() == RoutePlace::Local {
            return;
        }
        // A node that was declared dead is no peer, and nothing can be forwarded to it.
        let Some(node) = self.address_of(&route.peer) else { return };
        // Both ends of a migration receive the announcements of the other.
        let flood = (route.place() != RoutePlace::Remote).then_some(FLOOD);
        let remote = |mac| Entry::Remote { tunnel: ROUTED_TUNNEL.to_owned(), mac, node };
        plan.entries.extend([mac].into_iter().chain(flood).map(remote));
    }

    fn add_overlay(&self, plan: &mut Plan, overlay: &Overlay) {
        for id in overlay.nodes.iter().filter(|id| self.peers.nodes.contains_key(*id)) {
            let node = match overlay.encrypted {
                true => self
                    .peers
                    .nodes
                    .get(id)
                    .and_then(|peer| wireguard::address(&peer.wireguard_key)),
                false => self.address_of(id),
            };
            let Some(node) = node else {
                let missing = if overlay.encrypted { "WireGuard key" } else { "tunnel address" };
                plan.error.get_or_insert_with(|| format!("the {missing} of nodes/{id} is unknown"));
                continue;
            };
            let tunnel = tunnel_name(overlay.vni);
            plan.entries.insert(Entry::Remote { tunnel, mac: FLOOD, node });
        }
    }
}

fn add_prefixes(entries: &mut BTreeSet<Entry>, route: &Route, mac: Mac, uplinks: &[String]) {
    for routed in &route.prefixes {
        let Ok(prefix) = routed.prefix.parse().map(|prefix: IpNet| prefix.trunc()) else {
            continue;
        };
        let (mac, epoch) =
            if is_shared(route, routed) { (UNSTEERED_MAC, 0) } else { (mac, route.epoch) };
        // With one next hop for a whole prefix, a scan of it fills no neighbour table. The guest need
        // not have that address.
        let next_hop = prefix.addr().is_ipv6().then(|| MacAddress::from_bytes(mac).link_local());
        let address = next_hop.map_or_else(|| prefix.addr(), IpAddr::V6);
        entries.extend([Entry::Neighbour { address, mac }, Entry::Route { prefix, next_hop }]);
        match routed.announce() {
            Upstream::Bgp => {
                let epoch = u32::try_from(epoch).unwrap_or(u32::MAX);
                let precedence =
                    epoch.saturating_add(routed.held_since_seconds).min(METRIC_BASE - 1);
                entries.insert(Entry::Announcement { prefix, metric: METRIC_BASE - precedence });
            }
            Upstream::OnLink => {
                let address = prefix.addr();
                entries
                    .extend(uplinks.iter().cloned().map(|uplink| Entry::Proxy { uplink, address }));
            }
            Upstream::Unspecified | Upstream::Static | Upstream::Failover => {}
        }
    }
}

/// Whether the prefix is a public address that the interface shares through NAT.
pub(super) fn is_shared(route: &Route, routed: &RoutedPrefix) -> bool {
    let address = routed.prefix.strip_suffix("/32");
    route.nat.as_ref().is_some_and(|nat| address == Some(&nat.public_address))
}

/// The destination of frames that the node with this tunnel address is to route.
pub(super) fn node_mac(node: IpAddr) -> Mac {
    let number = match node {
        IpAddr::V4(address) => address.to_bits(),
        // FNV-1a. The top bit keeps it apart from the addresses that count hops.
        IpAddr::V6(address) => {
            let mix = |hash: u32, byte: &u8| (hash ^ u32::from(*byte)).wrapping_mul(0x0100_0193);
            address.octets().iter().fold(0x811c_9dc5, mix) | 1 << 31
        }
    };
    let mut mac = [0xfe, 0xff, 0, 0, 0, 0];
    mac[2..].copy_from_slice(&number.to_be_bytes());
    mac
}
