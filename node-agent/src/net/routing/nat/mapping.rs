//! The validated NAT settings of an interface. Does no I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};
use std::ops::RangeInclusive;

use drover_proto::agent::v1::{NatForward, NatMapping, Route, RoutePlace};
use drover_types::MacAddress;

use crate::net::routing::plan::{DesiredRouting, is_shared};
use crate::net::tap_name;

const CONNECTIONS_DEFAULT: u32 = 8192;
/// That many fit into one gRPC message.
const CONNECTIONS_MAX: u32 = 65_536;
const PORTS: RangeInclusive<u32> = 1..=65_535;
/// Each port for outgoing connections is an element of a map.
const OUTGOING_PORTS_MAX: usize = 4096;

#[derive(Clone, Debug)]
pub(super) struct Mapping {
    pub(super) domain_uid: String,
    pub(super) interface: u32,
    pub(super) tap: String,
    pub(super) mac: MacAddress,
    pub(super) private: Ipv4Addr,
    pub(super) public: Ipv4Addr,
    pub(super) ports: RangeInclusive<u32>,
    pub(super) forwards: Vec<NatForward>,
    pub(super) max_connections: u32,
    /// The tunnel address of the node at which the public address arrives, unless that is this node.
    pub(super) ingress: Option<IpAddr>,
    pub(super) place: RoutePlace,
    pub(super) peer: String,
    pub(super) epoch: u64,
    pub(super) source_agent: String,
}

impl Mapping {
    /// The valid mappings, and the first error.
    ///
    /// Of two ranges that overlap, the first applies (I9). The routes of unassigned domains come last,
    /// and their ranges may have new holders.
    pub(super) fn all(desired: &DesiredRouting) -> (Vec<Self>, Option<String>) {
        let (mut all, mut error) = (BTreeMap::<_, Self>::new(), None);
        for route in &desired.routes {
            match route.nat.as_ref().map(|nat| Self::parse(route, nat, desired)) {
                Some(Ok(new)) => {
                    let (first, last) = new.ports.clone().into_inner();
                    let below = all.range((new.public, 0)..=(new.public, last)).next_back();
                    if below.is_none_or(|(_, other)| *other.ports.end() < first) {
                        all.insert((new.public, first), new);
                    }
                }
                Some(Err(why)) => {
                    error.get_or_insert_with(|| format!("domain {}: {why}", route.domain_uid));
                }
                None => {}
            }
        }
        (all.into_values().collect(), error)
    }

    fn parse(route: &Route, nat: &NatMapping, desired: &DesiredRouting) -> Result<Self, String> {
        let address = |field: &str, text: &str| {
            text.parse::<Ipv4Addr>().map_err(|_| format!("nat.{field}: expected an IPv4 address"))
        };
        let ports = nat.first_port..=nat.last_port;
        if ports.is_empty() || !PORTS.contains(ports.start()) || !PORTS.contains(ports.end()) {
            return Err("nat.first_port, nat.last_port: expected a range within 1 to 65535".into());
        }
        let (mut public_ports, mut guest_ports) = (BTreeSet::new(), BTreeSet::new());
        let is_valid = |forward: &NatForward| {
            ports.contains(&forward.public_port)
                && PORTS.contains(&forward.guest_port)
                && public_ports.insert((forward.udp, forward.public_port))
                && guest_ports.insert((forward.udp, forward.guest_port))
        };
        if !nat.forwards.iter().all(is_valid) {
            return Err("nat.forwards: expected ports of the range, and no port twice".into());
        }
        let shared = route.prefixes.iter().find(|routed| is_shared(route, routed));
        Ok(Self {
            domain_uid: route.domain_uid.clone(),
            interface: route.interface,
            tap: tap_name(&route.domain_uid, route.interface as usize),
            mac: route.mac.parse().map_err(|_| "mac: expected a MAC address")?,
            private: address("private_address", &nat.private_address)?,
            public: address("public_address", &nat.public_address)?,
            ports,
            forwards: nat.forwards.clone(),
            max_connections: match nat.max_connections {
                0 => CONNECTIONS_DEFAULT,
                count => count.min(CONNECTIONS_MAX),
            },
            ingress: shared.and_then(|routed| desired.address_of(&routed.via)),
            place: route.place(),
            peer: route.peer.clone(),
            epoch: route.epoch,
            source_agent: nat.source_agent_address.clone(),
        })
    }

    /// The suffix of the interface's chains and maps. With another range it starts without connections.
    pub(super) fn name(&self) -> String {
        let (first, last) = (self.ports.start(), self.ports.end());
        format!("{}-{}-{first}-{last}", self.tap, self.public)
    }

    /// Whether the guest may run on this node.
    pub(super) fn is_local(&self) -> bool {
        matches!(self.place, RoutePlace::Local | RoutePlace::Leaving | RoutePlace::Arriving)
    }

    /// Whether two mappings of the same name translate alike.
    pub(super) fn has_rules_of(&self, other: &Self) -> bool {
        self.private == other.private && self.forwards == other.forwards
    }

    /// The ports that are not forwarded. A reply that finds no connection is then dropped, whereas a
    /// guest would answer it with a reset.
    pub(super) fn outgoing_ports(&self) -> Vec<u32> {
        let forwarded =
            BTreeSet::from_iter(self.forwards.iter().map(|forward| forward.public_port));
        let free = self.ports.clone().filter(|port| !forwarded.contains(port));
        free.take(OUTGOING_PORTS_MAX).collect()
    }
}
