//! Reads and changes the kernel's [`Entry`] objects through netlink. All calls block.
//!
//! Routes and neighbours carry the agent's protocol number, and forwarding entries are on its own
//! devices. Nothing else is listed, and so nothing else is ever removed.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;

use drover_types::ManagedBridge;
use ipnet::IpNet;
use netlink_packet_core::{NLM_F_ACK, NLM_F_APPEND, NLM_F_CREATE, NLM_F_DUMP, NLM_F_REPLACE};
use netlink_packet_route::neighbour::{
    NeighbourAddress, NeighbourAttribute, NeighbourFlags, NeighbourMessage, NeighbourState,
};
use netlink_packet_route::route::{
    RouteAddress, RouteAttribute, RouteHeader, RouteMessage, RouteProtocol, RouteScope, RouteType,
};
use netlink_packet_route::{AddressFamily, RouteNetlinkMessage as Message};

use super::links::ROUTED_TUNNEL;
use super::plan::{Entry, FLOOD, Mac};
use crate::net::netlink::Netlink;
use crate::net::{index_of, ioctl};

const PROTOCOL: RouteProtocol = RouteProtocol::Other(74);
/// No rule refers to this table, so it forwards nothing.
const ANNOUNCEMENTS: u32 = 7400;
/// Preferred to the routes that a BGP daemon learns for the same prefix.
const METRIC: u32 = 1;

/// The agent's view of the kernel's tables.
pub(super) struct Tables {
    netlink: Netlink,
    /// The devices whose entries are listed, by index.
    devices: BTreeMap<u32, String>,
    routed_bridge: Option<u32>,
}

impl Tables {
    /// `devices` are the uplinks, the tunnels, and the ports of the routed bridge.
    pub(super) fn open(devices: &BTreeSet<String>) -> io::Result<Self> {
        let indexed =
            |name: &String| Some((ioctl::index(name).ok()?.cast_unsigned(), name.clone()));
        Ok(Self {
            netlink: Netlink::with_filters()?,
            devices: devices.iter().filter_map(indexed).collect(),
            routed_bridge: index_of(&ManagedBridge::Routed.to_string()).ok(),
        })
    }

    pub(super) fn list(&self) -> io::Result<BTreeSet<Entry>> {
        let mut requests = Vec::new();
        for family in [AddressFamily::Inet, AddressFamily::Inet6] {
            let mut routes = RouteMessage::default();
            (routes.header.address_family, routes.header.protocol) = (family, PROTOCOL);
            requests.push(Message::GetRoute(routes));
            let mut neighbours = NeighbourMessage::default();
            neighbours.header.family = family;
            let mut proxies = neighbours.clone();
            proxies.header.flags = NeighbourFlags::Proxy;
            requests.push(Message::GetNeighbour(proxies));
            if let Some(bridge) = self.routed_bridge {
                neighbours.attributes.push(NeighbourAttribute::IfIndex(bridge));
                requests.push(Message::GetNeighbour(neighbours));
            }
        }
        let mut forwarding = NeighbourMessage::default();
        forwarding.header.family = AddressFamily::Bridge;
        for (index, _) in
            self.devices.iter().filter(|(_, name)| super::links::vni_of(name).is_some())
        {
            let mut of_tunnel = forwarding.clone();
            of_tunnel.header.ifindex = *index;
            requests.push(Message::GetNeighbour(of_tunnel));
        }
        if let Some(bridge) = self.routed_bridge {
            forwarding.attributes.push(NeighbourAttribute::Controller(bridge));
            requests.push(Message::GetNeighbour(forwarding));
        }
        let mut entries = BTreeSet::new();
        for request in requests {
            let found = self.netlink.request(request, NLM_F_DUMP)?;
            entries.extend(found.into_iter().filter_map(|message| match message {
                Message::NewRoute(route) => parse_route(&route),
                Message::NewNeighbour(neighbour) => self.parse_neighbour(&neighbour),
                _ => None,
            }));
        }
        Ok(entries)
    }

    /// Adds an entry, or replaces the one with the same [key](Entry::key).
    pub(super) fn add(&self, entry: &Entry) -> io::Result<()> {
        let is_one_of_many = matches!(entry, Entry::Remote { mac: FLOOD, .. });
        let flags = if is_one_of_many { NLM_F_APPEND } else { NLM_F_REPLACE };
        self.netlink.request(self.message(entry)?, NLM_F_ACK | NLM_F_CREATE | flags).map(drop)
    }

    pub(super) fn remove(&self, entry: &Entry) -> io::Result<()> {
        let message = match self.message(entry)? {
            Message::NewRoute(route) => Message::DelRoute(route),
            Message::NewNeighbour(neighbour) => Message::DelNeighbour(neighbour),
            other => other,
        };
        self.netlink.request(message, NLM_F_ACK).map(drop)
    }

    /// The message that adds the entry.
    fn message(&self, entry: &Entry) -> io::Result<Message> {
        let bridge = || self.routed_bridge.ok_or(io::ErrorKind::NotFound);
        let link_layer = |mac: &Mac| NeighbourAttribute::LinkLayerAddress(mac.to_vec());
        let destination = |address: &IpAddr| NeighbourAttribute::Destination((*address).into());
        let mut neighbour = NeighbourMessage::default();
        let header = &mut neighbour.header;
        (header.family, header.state) = (AddressFamily::Bridge, NeighbourState::Permanent);
        neighbour.attributes = match entry {
            Entry::Route { prefix, next_hop } => {
                let mut route = route(*prefix, RouteHeader::RT_TABLE_MAIN.into(), METRIC);
                route.attributes.push(RouteAttribute::Oif(bridge()?));
                match next_hop {
                    Some(address) => {
                        route.attributes.push(RouteAttribute::Gateway((*address).into()))
                    }
                    None => route.header.scope = RouteScope::Link,
                }
                return Ok(Message::NewRoute(route));
            }
            Entry::Announcement { prefix, metric } => {
                let mut route = route(*prefix, ANNOUNCEMENTS, *metric);
                route.header.kind = RouteType::BlackHole;
                return Ok(Message::NewRoute(route));
            }
            Entry::Remote { tunnel, mac, node } => {
                (header.ifindex, header.flags) = (index_of(tunnel)?, NeighbourFlags::Own);
                vec![link_layer(mac), destination(node)]
            }
            Entry::Port { mac, port, is_sticky } => {
                // A permanent entry would be one of the bridge's own addresses.
                (header.ifindex, header.state) = (index_of(port)?, NeighbourState::NoArp);
                header.flags = NeighbourFlags::Controller;
                header.flags.set(NeighbourFlags::Sticky, *is_sticky);
                vec![link_layer(mac)]
            }
            Entry::Neighbour { address, mac } => {
                (header.family, header.ifindex) = (family_of(*address), bridge()?);
                vec![destination(address), link_layer(mac), NeighbourAttribute::Protocol(PROTOCOL)]
            }
            Entry::Proxy { uplink, address } => {
                (header.family, header.ifindex) = (family_of(*address), index_of(uplink)?);
                header.flags = NeighbourFlags::Proxy;
                vec![destination(address), NeighbourAttribute::Protocol(PROTOCOL)]
            }
        };
        Ok(Message::NewNeighbour(neighbour))
    }

    fn parse_neighbour(&self, neighbour: &NeighbourMessage) -> Option<Entry> {
        let (mut address, mut mac, mut is_ours) = (None, None, false);
        for attribute in &neighbour.attributes {
            match attribute {
                NeighbourAttribute::Destination(destination) => address = ip_of(destination),
                NeighbourAttribute::LinkLayerAddress(bytes) => mac = Mac::try_from(&bytes[..]).ok(),
                // The kernel keeps an unused copy of each entry in the default VLAN.
                NeighbourAttribute::Vlan(_) => return None,
                NeighbourAttribute::Protocol(protocol) => is_ours = *protocol == PROTOCOL,
                _ => {}
            }
        }
        let header = &neighbour.header;
        let device = || self.devices.get(&header.ifindex).cloned();
        let is_permanent = header.state == NeighbourState::Permanent;
        match header.family {
            AddressFamily::Bridge if header.flags.contains(NeighbourFlags::Own) => is_permanent
                .then_some(Entry::Remote { tunnel: device()?, mac: mac?, node: address? }),
            AddressFamily::Bridge if header.state == NeighbourState::NoArp => {
                let port = device()
                    .filter(|port| port == ROUTED_TUNNEL || super::links::vni_of(port).is_none())?;
                let is_sticky = header.flags.contains(NeighbourFlags::Sticky);
                Some(Entry::Port { mac: mac?, port, is_sticky })
            }
            _ if !is_ours => None,
            _ if header.flags.contains(NeighbourFlags::Proxy) => {
                Some(Entry::Proxy { uplink: device()?, address: address? })
            }
            _ => is_permanent.then_some(Entry::Neighbour { address: address?, mac: mac? }),
        }
    }
}

fn family_of(address: IpAddr) -> AddressFamily {
    if address.is_ipv4() { AddressFamily::Inet } else { AddressFamily::Inet6 }
}

/// In a forwarding entry, only the length of an address gives its family.
fn ip_of(address: &NeighbourAddress) -> Option<IpAddr> {
    match address {
        NeighbourAddress::Inet(address) => Some((*address).into()),
        NeighbourAddress::Inet6(address) => Some((*address).into()),
        NeighbourAddress::Other(bytes) => (<[u8; 4]>::try_from(&bytes[..]).map(IpAddr::from))
            .or_else(|_| <[u8; 16]>::try_from(&bytes[..]).map(IpAddr::from))
            .ok(),
        _ => None,
    }
}

fn route(prefix: IpNet, table: u32, metric: u32) -> RouteMessage {
    let mut route = RouteMessage::default();
    route.header.address_family = family_of(prefix.addr());
    route.header.destination_prefix_length = prefix.prefix_len();
    (route.header.protocol, route.header.kind) = (PROTOCOL, RouteType::Unicast);
    route.attributes = vec![
        RouteAttribute::Destination(prefix.addr().into()),
        RouteAttribute::Table(table),
        RouteAttribute::Priority(metric),
    ];
    route
}

fn parse_route(route: &RouteMessage) -> Option<Entry> {
    let (mut address, mut next_hop, mut table, mut metric) = (None, None, 0, 0);
    for attribute in &route.attributes {
        match attribute {
            RouteAttribute::Destination(RouteAddress::Inet(own)) => address = Some((*own).into()),
            RouteAttribute::Destination(RouteAddress::Inet6(own)) => address = Some((*own).into()),
            RouteAttribute::Gateway(RouteAddress::Inet6(own)) => next_hop = Some(*own),
            RouteAttribute::Table(own) => table = *own,
            RouteAttribute::Priority(own) => metric = *own,
            _ => {}
        }
    }
    let prefix = IpNet::new(address?, route.header.destination_prefix_length).ok()?;
    match table {
        _ if route.header.protocol != PROTOCOL => None,
        ANNOUNCEMENTS => Some(Entry::Announcement { prefix, metric }),
        _ => (table == u32::from(RouteHeader::RT_TABLE_MAIN) && metric == METRIC)
            .then_some(Entry::Route { prefix, next_hop }),
    }
}
