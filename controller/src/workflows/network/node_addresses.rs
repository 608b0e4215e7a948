//! Keeps the nodes' own addresses from guests, which would cut those nodes off.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use drover_proto::v1::{Finding, Network, NetworkMode};
use drover_types::{InterfaceAddress, ManagedBridge, NodeId, Rejection, Subnet};

use super::NAMED_MAX;
use crate::model::{AddressUser, Segment, World, network_pools};
use crate::scheduler::listed;
use crate::workflows::base::refusal::Refusal;

/// The addresses of the nodes' agents and tunnels.
pub(super) fn all(world: &World) -> impl Iterator<Item = (&NodeId, InterfaceAddress)> {
    world.nodes.iter().flat_map(|(id, row)| {
        let agent = row.value.address.parse().ok().map(|address: SocketAddr| address.ip());
        let tunnel = row.value.tunnel.as_ref().and_then(|tunnel| tunnel.address.parse().ok());
        let both = agent.into_iter().chain(tunnel.filter(|tunnel| Some(*tunnel) != agent));
        both.flat_map(InterfaceAddress::try_from).map(move |address| (id, address))
    })
}

/// Whether guests share an address space with the nodes. Other bridges and VLANs may be isolated.
pub(super) fn is_shared_with(world: &World, segment: Segment<'_>) -> bool {
    ManagedBridge::is_routed(segment.bridge)
        || world.addresses.is_same_segment(segment, Segment::default())
}

/// Refuses a routed network whose ranges would newly contain a node's address.
pub(super) fn check_ranges(
    world: &World,
    stored: &Network,
    network: &Network,
) -> Result<(), Refusal> {
    let known = in_ranges(world, stored);
    let mut conflicts = in_ranges(world, network).into_iter();
    let Some((id, address, subnet)) = conflicts.find(|conflict| !known.contains(conflict)) else {
        return Ok(());
    };
    let field = if subnet.is_ipv4() { "network.subnet" } else { "network.ipv6_subnet" };
    let expected =
        format!("ranges with no node's address, unless it is blocked: {} has {address}", id.name());
    Err(Rejection::new(subnet, expected).at(field).into())
}

fn in_ranges<'a>(
    world: &'a World,
    network: &Network,
) -> Vec<(&'a NodeId, InterfaceAddress, Subnet)> {
    if network.mode() != NetworkMode::Routed {
        return Vec::new();
    }
    // Further shared addresses will extend the ranges of a NAT network.
    let pools = network_pools(&Network { nat: None, ..network.clone() });
    let conflict = |(id, address)| {
        let pool = pools.iter().find(|pool| pool.allocates(address))?;
        Some((id, address, pool.pool.subnet()))
    };
    all(world).filter_map(conflict).collect()
}

/// A node can join with a guest's address, and 0.4.0 could give a node's address to a guest.
pub(super) fn finding(world: &World) -> Finding {
    let networks = world.networks.values().filter_map(|row| row.value.network.as_ref());
    let routed =
        networks.map(Segment::from).find(|segment| ManagedBridge::is_routed(segment.bridge));
    let mut conflicts = BTreeSet::new();
    for (id, address) in all(world) {
        for segment in routed.into_iter().chain([Segment::default()]) {
            let users = world.addresses.users(segment, address);
            if let Some(holder) = users.iter().find_map(AddressUser::owner) {
                conflicts.insert(format!("{holder} has {address}, the address of {}", id.name()));
            }
        }
    }
    if conflicts.is_empty() {
        return Finding::new("addresses", "no address is assigned twice");
    }
    Finding::new("addresses", listed(conflicts.into_iter(), NAMED_MAX, "; "))
        .fail("renumber the domain: vpsctl vps add-address, then vpsctl vps remove-address")
}
