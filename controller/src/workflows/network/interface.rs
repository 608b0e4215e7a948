//! Changes an interface's addresses, with the gateways and routes that depend on them.

use drover_proto::v1::{Address, NetworkInterface, Route};
use drover_types::{InterfaceAddress, ManagedBridge, is_ipv6_text};

use super::prefixes;
use crate::model::World;

/// Lists an allocated address in an interface.
pub(crate) fn add_to_interface(world: &World, nic: &mut NetworkInterface, added: &Address) {
    let is_ipv6 = is_ipv6_text(&added.address);
    let (is_first, is_own) = (!has_version(nic, is_ipv6), added.network == nic.network);
    let (prefix_length, gateway) = match is_ipv6 {
        true => (&mut nic.ipv6_prefix_length, &mut nic.ipv6_gateway),
        false => (&mut nic.prefix_length, &mut nic.gateway),
    };
    // The first address of an IP version determines the route.
    if is_first {
        gateway.clone_from(&added.gateway);
    }
    if is_first || is_own {
        *prefix_length = added.prefix_length;
    }
    nic.addresses.push(added.address.clone());
    nic.addresses.sort_by_key(|address| is_ipv6_text(address));
    if !is_own {
        nic.from_other_networks.push(added.clone());
    }
    prefixes::update(world, nic);
    copy_routes(world, nic);
}

/// The reverse of [`add_to_interface`].
pub(crate) fn take_from_interface(world: &World, nic: &mut NetworkInterface, address: &str) {
    nic.addresses.retain(|stored| stored != address);
    nic.from_other_networks.retain(|other| other.address != address);
    prefixes::update(world, nic);
    copy_routes(world, nic);
    // The first remaining address of this IP version determines the route.
    let is_ipv6 = is_ipv6_text(address);
    let first = nic.addresses.iter().find(|stored| is_ipv6_text(stored) == is_ipv6);
    let other = nic.from_other_networks.iter().find(|other| Some(&other.address) == first);
    if let Some(other) = other {
        let gateway = if is_ipv6 { &mut nic.ipv6_gateway } else { &mut nic.gateway };
        gateway.clone_from(&other.gateway);
    }
    drop_unused_gateways(nic);
}

/// Removes the gateway of an IP version that the interface has no address of.
///
/// A link-local gateway on a bridge stays. Anti-spoofing allows a guest every other link-local
/// address, so without it the guest could pose as its neighbours' router.
pub(super) fn drop_unused_gateways(nic: &mut NetworkInterface) {
    if !has_version(nic, false) {
        nic.gateway.clear();
    }
    let is_protected = !ManagedBridge::is_routed(&nic.bridge)
        && nic.ipv6_gateway.parse().is_ok_and(InterfaceAddress::is_ipv6_link_local);
    if !has_version(nic, true) && !is_protected {
        nic.ipv6_gateway.clear();
    }
}

/// Gives the interface those routes of its network that it can use. It keeps its routes if the
/// network is unknown after a restore.
pub(super) fn copy_routes(world: &World, nic: &mut NetworkInterface) {
    let Some(network) = world.network(&nic.network) else { return };
    let is_usable = |route: &&Route| {
        has_version(nic, is_ipv6_text(&route.gateway)) && !nic.addresses.contains(&route.gateway)
    };
    nic.routes = network.routes.iter().filter(is_usable).cloned().collect();
}

/// Whether the interface is in one of the provider's networks.
pub(crate) fn is_public(nic: &NetworkInterface) -> bool {
    !nic.network.is_empty() && !ManagedBridge::is_private(&nic.bridge)
}

fn has_version(nic: &NetworkInterface, is_ipv6: bool) -> bool {
    nic.addresses.iter().any(|address| is_ipv6_text(address) == is_ipv6)
}
