//! The IPv6 prefixes and NAT ranges of interfaces in routed networks.

use drover_proto::v1::NetworkInterface;
use drover_types::{InterfaceAddress, ManagedBridge, Subnet};

use crate::model::{World, nat, network_pools};

/// Derives the interface's prefixes and NAT range from its addresses. An address keeps those that it
/// has, even if its network is unknown after a restore.
pub(crate) fn update(world: &World, nic: &mut NetworkInterface) {
    if !ManagedBridge::is_routed(&nic.bridge) {
        return;
    }
    let prefix = |text: &String| {
        let address = text.parse().ok().filter(|address: &InterfaceAddress| !address.is_ipv4())?;
        let other = nic.from_other_networks.iter().find(|other| other.address == *text);
        let network = other.map_or(&nic.network, |other| &other.network);
        around(nic, address).or_else(|| in_network(world, network, address))
    };
    nic.ipv6_prefixes =
        nic.addresses.iter().filter_map(prefix).map(|prefix| prefix.to_string()).collect();
    if nic.nat.as_ref().is_none_or(|range| !nic.addresses.contains(&range.private_address)) {
        let network = world.network(&nic.network);
        nic.nat = nic.addresses.iter().find_map(|own| nat::range_in(network?, own)).map(Box::new);
    }
}

/// The interface's prefix that contains the address.
pub(crate) fn around(nic: &NetworkInterface, address: InterfaceAddress) -> Option<Subnet> {
    let mut prefixes = nic.ipv6_prefixes.iter().filter_map(|text| text.parse::<Subnet>().ok());
    prefixes.find(|prefix| prefix.contains(address))
}

/// The prefix that an address takes from `networks/{id}`.
pub(crate) fn in_network(
    world: &World,
    network: &str,
    address: InterfaceAddress,
) -> Option<Subnet> {
    let pools = network_pools(world.network(network)?);
    pools.iter().find(|pool| pool.pool.subnet().contains(address))?.prefix_of(address)
}
