//! The port ranges of NAT networks, and the forwards within a range.
//!
//! The mapping is deterministic, as in RFC 7422: the nth host address of the private subnet has the
//! nth range, counted through the shared addresses in order. Allocating a private address therefore
//! allocates a range, and no two domains have the same port (I9).

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

use drover_proto::agent::v1::{NatForward, NatMapping, Route, RoutePlace};
use drover_proto::v1::{
    DomainSpec, GuestSystem, NatRange, NatSettings, Network, PortForward, Upstream,
};
use drover_types::{InterfaceAddress, NodeId, Subnet};

use super::{DomainRecord, NetworkRecord, World, provider_addresses};

pub(crate) const PORT_MAX: u32 = 65_535;
/// The forwards of one domain. They are part of its row, and of its routes on several nodes.
pub(crate) const FORWARDS_MAX: usize = 64;
const SSH_PORT: u32 = 22;
const REMOTE_DESKTOP_PORT: u32 = 3389;

/// The number of ranges in each shared address.
pub(crate) fn ranges_per_address(nat: &NatSettings) -> u32 {
    (PORT_MAX + 1).saturating_sub(nat.first_port).checked_div(nat.ports_per_domain).unwrap_or(0)
}

/// The numbers of the private addresses that have a range.
pub(crate) fn mapped(nat: &NatSettings, subnet: Subnet) -> RangeInclusive<u128> {
    let (first, last) = subnet.interface_addresses().into_inner();
    let count = nat.addresses.len() as u128 * u128::from(ranges_per_address(nat));
    first..=last.min(first + count - 1)
}

/// The range that the network gives to a private address.
pub(crate) fn range_in(network: &Network, private_address: &str) -> Option<NatRange> {
    let nat = network.nat.as_ref()?;
    let numbers = mapped(nat, network.subnet.parse().ok()?);
    let number = private_address.parse::<InterfaceAddress>().ok()?.number();
    let index = u32::try_from(numbers.contains(&number).then(|| number - numbers.start())?).ok()?;
    let each = ranges_per_address(nat);
    let first_port = nat.first_port + index % each * nat.ports_per_domain;
    Some(NatRange {
        address: nat.addresses.get((index / each) as usize)?.clone(),
        first_port,
        last_port: first_port + nat.ports_per_domain - 1,
        private_address: private_address.to_owned(),
    })
}

/// Whether the controller chooses the node that receives the network's shared addresses.
pub(crate) fn has_chosen_ingress(record: &NetworkRecord) -> bool {
    let with_nat = record.network.iter().filter(|network| network.nat.is_some());
    let mut routing = with_nat.flat_map(|network| &network.routing);
    routing.any(|routing| matches!(routing.upstream(), Upstream::Bgp | Upstream::OnLink))
}

/// The range of a domain in a NAT network.
pub(crate) fn range_of(spec: &DomainSpec) -> Option<&NatRange> {
    spec.interfaces.iter().find_map(|nic| nic.nat.as_deref())
}

pub(crate) fn ports(range: &NatRange) -> RangeInclusive<u32> {
    range.first_port..=range.last_port
}

pub(crate) fn port_count(range: &NatRange) -> u32 {
    range.last_port.saturating_sub(range.first_port).saturating_add(1)
}

/// The addresses that count in quotas and usage: the provider's, without the one behind NAT.
pub(crate) fn dedicated_addresses(domain: &DomainRecord) -> impl Iterator<Item = &String> {
    let private = domain.spec.as_ref().and_then(range_of).map(|range| &range.private_address);
    provider_addresses(domain).filter(move |address| Some(*address) != private)
}

/// The limit for a range's forwards, including that of SSH. Outgoing connections need the rest.
pub(crate) fn forwards_max(range: &NatRange) -> usize {
    FORWARDS_MAX.min(port_count(range) as usize / 2)
}

/// The forward of the range's first TCP port, unless the owner has added another.
pub(crate) fn default_forward(spec: &DomainSpec, range: &NatRange) -> PortForward {
    let is_windows = spec.guest_system() == GuestSystem::Windows;
    let guest_port = if is_windows { REMOTE_DESKTOP_PORT } else { SSH_PORT };
    PortForward { public_port: range.first_port, guest_port, udp: false }
}

/// The owner's forwards and the default one, sorted by public port.
///
/// Those of an earlier range, as in a copy of a domain, have the same positions in the current one.
/// If two lead to one port, as they may after a change of the guest system, only the first applies.
pub(crate) fn forwards(spec: &DomainSpec) -> Vec<PortForward> {
    let Some(range) = range_of(spec) else { return Vec::new() };
    let default = default_forward(spec, range);
    let moved = [&default].into_iter().chain(&spec.port_forwards).map(|forward| {
        let distance = i64::from(forward.public_port) - i64::from(range.first_port);
        let position = u32::try_from(distance.rem_euclid(port_count(range).into())).unwrap_or(0);
        let public_port = range.first_port + position;
        ((public_port, forward.udp), PortForward { public_port, ..*forward })
    });
    let (sorted, mut targets) = (BTreeMap::from_iter(moved).into_values(), BTreeSet::new());
    let distinct = sorted.filter(|forward| targets.insert((forward.guest_port, forward.udp)));
    distinct.take(forwards_max(range)).collect()
}

/// Like [`forwards`], without the default one.
pub(crate) fn own_forwards(spec: &DomainSpec) -> Vec<PortForward> {
    let default = range_of(spec).map(|range| default_forward(spec, range));
    forwards(spec).into_iter().filter(|own| Some(*own) != default).collect()
}

/// Like [`forwards`], but in rescue mode the first port always leads to SSH.
pub(crate) fn forwards_in_force(domain: &DomainRecord) -> Vec<PortForward> {
    let mut all = domain.spec.as_ref().map(forwards).unwrap_or_default();
    if let Some(&first) = all.first().filter(|_| !domain.rescue_image.is_empty()) {
        all.retain(|other| *other != first && (other.udp || other.guest_port != SSH_PORT));
        all.insert(0, PortForward { guest_port: SSH_PORT, ..first });
    }
    all
}

impl World {
    /// The translation in a route of the domain's interface with this range.
    pub(super) fn nat_mapping(
        &self,
        domain: &DomainRecord,
        range: &NatRange,
        route: &Route,
    ) -> NatMapping {
        let forwards = (route.place() != RoutePlace::Remote).then(|| forwards_in_force(domain));
        let forwards =
            forwards.into_iter().flatten().map(|PortForward { public_port, guest_port, udp }| {
                NatForward { udp, public_port, guest_port }
            });
        let peer = self.nodes.get(&NodeId::trusted(&route.peer));
        let source = peer.filter(|_| route.place() == RoutePlace::Arriving);
        NatMapping {
            private_address: range.private_address.clone(),
            public_address: range.address.clone(),
            first_port: range.first_port,
            last_port: range.last_port,
            forwards: forwards.collect(),
            source_agent_address: source.map(|row| row.value.address.clone()).unwrap_or_default(),
            ..NatMapping::default()
        }
    }
}
