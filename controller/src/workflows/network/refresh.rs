//! Copies a changed network's gateways, name servers, routes and MTU into its domains' interfaces.

use drover_proto::v1::{Network, NetworkInterface};
use drover_types::is_ipv6_text;

use super::{interface, prefixes};
use crate::model::{DomainRecord, World, nat, network_pools};

/// The MTU is part of a guest's device state, so it changes only if the guest `is_cold`.
pub(crate) fn interfaces(world: &World, domain: &mut DomainRecord, is_cold: bool) {
    let changed = |name: &str| world.network(name).filter(|network| network.update_time.is_some());
    for nic in domain.spec.iter_mut().flat_map(|spec| &mut spec.interfaces) {
        if let Some(network) = changed(&nic.network) {
            nic.name_servers.clone_from(&network.name_servers);
            if is_cold {
                nic.mtu = network.mtu;
            }
        }
        // Recovery after a restore may have replaced an address.
        prefixes::update(world, nic);
        for address in nic.addresses.clone() {
            let other = nic.from_other_networks.iter().find(|other| other.address == address);
            if let Some(network) = changed(other.map_or(&nic.network, |other| &other.network)) {
                route(nic, &address, network);
            }
        }
        interface::copy_routes(world, nic);
        // Earlier releases stored such gateways, which kept the guest from starting.
        if is_cold && !nic.network.is_empty() {
            interface::drop_unused_gateways(nic);
        }
    }
    if let Some(spec) = &mut domain.spec {
        // A copy of a domain starts with the public ports of the original.
        spec.port_forwards = nat::own_forwards(spec);
    }
}

/// Applies the prefix length and gateway of one address.
fn route(nic: &mut NetworkInterface, address: &str, network: &Network) {
    let is_ipv4 = |address: &str| !is_ipv6_text(address);
    let pool = network_pools(network).into_iter().find(|pool| pool.is_ipv4() == is_ipv4(address));
    let Some((prefix_length, gateway)) = pool.map(|pool| pool.route()) else { return };
    let (own_prefix_length, own_gateway) = match is_ipv4(address) {
        true => (&mut nic.prefix_length, &mut nic.gateway),
        false => (&mut nic.ipv6_prefix_length, &mut nic.ipv6_gateway),
    };
    // The first address of an IP version determines the route.
    let first = nic.addresses.iter().find(|stored| is_ipv4(stored) == is_ipv4(address));
    if first.is_some_and(|first| first == address) {
        own_gateway.clone_from(&gateway);
    }
    match nic.from_other_networks.iter_mut().find(|other| other.address == address) {
        Some(other) => (other.prefix_length, other.gateway) = (prefix_length, gateway),
        None => *own_prefix_length = prefix_length,
    }
}
