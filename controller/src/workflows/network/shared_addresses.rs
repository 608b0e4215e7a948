//! The checks that give each port of a shared address at most one holder (I9).

use drover_proto::v1::{Network, Upstream};
use drover_types::{FieldError, InterfaceAddress, ManagedBridge, Subnet, is_ipv6_text};

use super::node_addresses;
use crate::model::{AddressUser, DomainRecord, World, nat, network_pools};

/// Refuses a new or changed network that shares an address in use, or offers a shared one.
pub(super) fn check_network(world: &World, network: &Network) -> Result<(), FieldError> {
    let is_public = |network: &&Network| !ManagedBridge::is_private(&network.bridge);
    if !is_public(&network) {
        return Ok(());
    }
    let all = world.networks.values().filter_map(|row| row.value.network.as_ref());
    let others: Vec<_> = all.filter(is_public).filter(|other| other.name != network.name).collect();
    for other in &others {
        if let Some(address) = shared_by(other).find(|address| moves(network, *address)) {
            let expected =
                format!("a subnet without {address}, which {} shares by NAT", other.name);
            return Err(FieldError::new("network.subnet", &network.subnet, expected));
        }
        if let Some(address) = shared_by(other).find(|address| offers(network, *address)) {
            let expected = format!("a list with {address}, which {} shares by NAT", other.name);
            return Err(FieldError::new("network.blocked", network.blocked.join(","), expected));
        }
    }
    let known = world.network(&network.name).map_or(0, |stored| shared_by(stored).count());
    for (index, address) in shared_by(network).enumerate().skip(known) {
        if let Some(conflict) = conflict(world, network, &others, address) {
            let field = format!("network.nat.addresses[{index}]");
            return Err(FieldError::new(field, address, format!("an unused address: {conflict}")));
        }
    }
    Ok(())
}

/// The reason why the network cannot begin to share an address.
fn conflict(
    world: &World,
    network: &Network,
    others: &[&Network],
    address: InterfaceAddress,
) -> Option<String> {
    let name = |user: &AddressUser| match user {
        AddressUser::Network(id) => Some(id.name()),
        _ => user.owner(),
    };
    let node = node_addresses::all(world).find(|(_, own)| *own == address).map(|(id, _)| id.name());
    let mut nodes = world.nodes.iter();
    if let Some((id, _)) =
        nodes.find(|(_, row)| row.value.uplink_addresses.contains(&address.to_string()))
    {
        return Some(format!("an uplink of {} had this one when its agent started", id.name()));
    }
    let sharing = others.iter().find(|other| shared_by(other).any(|own| own == address));
    let holder = world.addresses.users_anywhere(address).find_map(name);
    if let Some(holder) = holder.or(node).or_else(|| Some(sharing?.name.clone())) {
        return Some(format!("{holder} has this one"));
    }
    if let Some(other) = others.iter().find(|other| moves(other, address)) {
        return Some(format!("this one moves with the failover subnet of {}", other.name));
    }
    if let Some(other) = others.iter().find(|other| offers(other, address)) {
        return Some(format!("block this one in {} first", other.name));
    }
    // After a cluster restore, domains may have ranges of settings that the backup did not have.
    world.addresses.sharers(address).find_map(|id| {
        let range = nat::range_of(world.domains.get(id)?.value.spec.as_ref()?)?;
        let (name, private, first, last) =
            (id.name(), &range.private_address, range.first_port, range.last_port);
        (nat::range_in(network, private).as_ref() != Some(range)).then(|| {
            format!("{name} has its ports {first}-{last} for {private}: use the earlier settings")
        })
    })
}

fn shared_by(network: &Network) -> impl Iterator<Item = InterfaceAddress> {
    network.nat.iter().flat_map(|nat| &nat.addresses).flat_map(|text| text.parse())
}

/// Whether the address is in the network's failover subnet, which moves only as a whole.
fn moves(network: &Network, address: InterfaceAddress) -> bool {
    network.routing.iter().any(|routing| routing.upstream() == Upstream::Failover)
        && network.subnet.parse().is_ok_and(|subnet: Subnet| subnet.contains(address))
}

fn offers(network: &Network, address: InterfaceAddress) -> bool {
    network_pools(network).iter().any(|pool| pool.offers(address) && !pool.blocks(address))
}

/// A domain has at most one private address behind NAT, from its interface's own network.
pub(super) fn check_domain(world: &World, domain: &DomainRecord) -> Result<(), FieldError> {
    let mut count = 0;
    for nic in domain.spec.iter().flat_map(|spec| &spec.interfaces) {
        for address in nic.addresses.iter().filter(|address| !is_ipv6_text(address)) {
            let other = nic.from_other_networks.iter().find(|other| other.address == *address);
            let name = other.map_or(&nic.network, |other| &other.network);
            if world.network(name).is_none_or(|network| network.nat.is_none()) {
                continue;
            }
            count += 1;
            if count > 1 || other.is_some() {
                let domain = domain.id().name();
                let expected = format!("a network without NAT for more IPv4 addresses of {domain}");
                return Err(FieldError::new("network", name, expected));
            }
        }
    }
    Ok(())
}
