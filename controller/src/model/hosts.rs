//! The addresses that nodes keep their guests from reaching or using: those of the cluster's machines,
//! and those that are held for someone on each segment.

use std::collections::BTreeSet;

use drover_proto::agent::v1::{self as pb, Hosts};
use drover_proto::v1::{Network, NetworkInterface, NetworkMode};
use drover_types::{AddressRange, HostPort, InterfaceAddress, ManagedBridge};

use super::{AddressUser, ClusterRecord, DomainRecord, NodeRecord, Segment, World, network_pools};

/// Machines have a few addresses, unless other software adds one for each of its services.
const MACHINE_ADDRESSES_MAX: usize = 64;

/// The addresses that a machine has reported, as they are stored.
pub(crate) fn machine_addresses(reported: &[String]) -> Vec<String> {
    let valid = reported.iter().filter_map(|text| text.parse::<InterfaceAddress>().ok());
    let sorted = BTreeSet::from_iter(valid.take(MACHINE_ADDRESSES_MAX));
    sorted.iter().map(ToString::to_string).collect()
}

impl World {
    /// Changes only with [`DesiredRevisions::hosts`](super::DesiredRevisions::hosts).
    #[must_use]
    pub fn hosts(&self) -> Hosts {
        let machines = BTreeSet::from_iter(self.machine_addresses());
        let networks = self.networks.values().filter_map(|row| row.value.network.as_ref());
        let routed = networks.filter(|network| network.mode() == NetworkMode::Routed);
        let routed = routed.flat_map(routed_prefixes).filter_map(|text| text.parse().ok());
        let routed = AddressRange::merged(routed.collect());
        let segments = self.addresses.bridged_segments();
        Hosts {
            addresses: machines.iter().map(ToString::to_string).collect(),
            is_complete: self.awaited.is_empty(),
            segments: segments.map(|segment| self.segment(segment, &machines, &routed)).collect(),
            routed: routed.iter().map(ToString::to_string).collect(),
        }
    }

    fn machine_addresses(&self) -> impl Iterator<Item = InterfaceAddress> {
        let members = self.members.values().map(|row| &row.value).filter(|row| !row.removed);
        let advertised = members.filter_map(|member| address_in(&member.address));
        let cluster = self.cluster.iter().flat_map(|row| row.value.controller_addresses.values());
        let reported = cluster.flat_map(|own| &own.addresses).filter_map(|text| text.parse().ok());
        let nodes = self.nodes.values().flat_map(|row| node_addresses(&row.value));
        nodes.chain(advertised).chain(reported)
    }

    fn segment(
        &self,
        segment: Segment<'_>,
        machines: &BTreeSet<InterfaceAddress>,
        routed: &[AddressRange],
    ) -> pb::Segment {
        let networks = self.addresses.networks_on(segment);
        let pools = networks.filter_map(|id| self.network(&id.name())).flat_map(network_pools);
        let mut held: Vec<_> = pools.flat_map(|pool| pool.ranges).collect();
        held.extend(self.addresses.used_ranges(segment));
        let is_guests = |address: &&InterfaceAddress| {
            let users = self.addresses.users(segment, **address);
            users.iter().any(|user| !matches!(user, AddressUser::Network(_)))
        };
        let (mut bridges, mut repeated_addresses) = (vec![segment.bridge.to_owned()], Vec::new());
        if segment.bridge.is_empty() {
            bridges.extend(self.addresses.default_bridges().cloned());
        }
        // Only the default segment shares its private addresses with the nodes and their uplinks.
        match self.addresses.is_same_segment(segment, Segment::default()) {
            true => held.extend(routed),
            false => repeated_addresses
                .extend(machines.iter().filter(is_guests).map(ToString::to_string)),
        }
        let held = AddressRange::merged(held).iter().map(ToString::to_string).collect();
        pb::Segment { bridges, vlan: segment.vlan, held, repeated_addresses }
    }

    /// Whether a change of a domain's row changes the [`hosts`](Self::hosts). Most domains have only
    /// addresses from their networks' ranges, which are held anyway.
    pub(super) fn changes_hosts(
        &self,
        before: Option<&DomainRecord>,
        now: Option<&DomainRecord>,
    ) -> bool {
        let [before, now] = [before, now].map(|row| {
            row.and_then(|row| row.spec.as_ref()).map_or(&[][..], |spec| &spec.interfaces)
        });
        let is_same = |one: &NetworkInterface, other: &NetworkInterface| {
            one.addresses == other.addresses && Segment::from(one) == Segment::from(other)
        };
        let differs = |nics: &[NetworkInterface], others: &[NetworkInterface]| {
            let mut changed = nics.iter().filter(|nic| !others.iter().any(|it| is_same(nic, it)));
            changed.any(|nic| self.has_unusual_address(nic))
        };
        differs(before, now) || differs(now, before)
    }

    fn has_unusual_address(&self, nic: &NetworkInterface) -> bool {
        if ManagedBridge::from_name(&nic.bridge).is_some() {
            return false;
        }
        let pools = self.network(&nic.network).map(network_pools).unwrap_or_default();
        let may_repeat = !self.addresses.is_same_segment(nic.into(), Segment::default());
        nic.addresses.iter().filter_map(|text| text.parse().ok()).any(|address| {
            !pools.iter().any(|pool| pool.offers(address))
                || may_repeat && self.machine_addresses().any(|machine| machine == address)
        })
    }
}

/// Whether two rows of a node give it the same addresses, and equally complete ones.
pub(super) fn has_same_addresses(one: Option<&NodeRecord>, other: Option<&NodeRecord>) -> bool {
    let [one, other] = [one, other].map(|row| {
        row.map(|row| {
            let state = (row.awaited, row.state(), &row.default_bridge);
            (&row.address, &row.tunnel, &row.host_addresses, state)
        })
    });
    one == other
}

/// Whether two rows of the cluster have the same addresses of the controllers.
pub(super) fn has_same_controllers(
    one: Option<&ClusterRecord>,
    other: Option<&ClusterRecord>,
) -> bool {
    one.map(|row| &row.controller_addresses) == other.map(|row| &row.controller_addresses)
}

fn node_addresses(node: &NodeRecord) -> impl Iterator<Item = InterfaceAddress> {
    let listed = node.host_addresses.iter().chain(node.tunnel.as_ref().map(|end| &end.address));
    listed.filter_map(|text| text.parse().ok()).chain(address_in(&node.address))
}

/// The IP address in `host:port`.
fn address_in(text: &str) -> Option<InterfaceAddress> {
    text.parse::<HostPort>().ok()?.host().trim_matches(['[', ']']).parse().ok()
}

/// The addresses that the upstream router sends to the nodes for a routed network. The private ones of
/// a NAT network end at its guests' taps.
pub(super) fn routed_prefixes(network: &Network) -> impl Iterator<Item = &String> {
    let ipv4 = network
        .nat
        .as_ref()
        .map_or_else(|| std::slice::from_ref(&network.subnet), |nat| &nat.addresses);
    ipv4.iter().chain([&network.ipv6_subnet]).filter(|text| !text.is_empty())
}
