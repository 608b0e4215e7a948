//! Networks: their creation, change and deletion.
//!
//! - `allocate`: chooses and checks the addresses of interfaces
//! - `admit`: the checks of every transaction that changes a domain's networking
//! - [`floating`]: addresses that move between domains
//! - `interface`: the gateways and routes that follow an interface's addresses
//! - `overlap`: subnets that collide on one domain
//! - `prefixes`: the IPv6 prefixes and NAT ranges of routed interfaces
//! - `shared_addresses`, `port_forwards`: NAT networks, whose mapping is in `model/nat.rs`
//! - `private`: the VNIs, members and encryption of private networks
//! - [`history`]: who had an address at which time
//! - `refresh`: passes a network's changes on to its domains

mod admit;
mod allocate;
pub mod floating;
pub mod history;
pub(crate) mod interface;
mod node_addresses;
pub(crate) mod overlap;
pub(crate) mod port_forwards;
pub(crate) mod prefixes;
pub(crate) mod private;
pub(crate) mod refresh;
mod shared_addresses;

use std::collections::BTreeSet;

use drover_proto::v1::{Finding, Network, NetworkMode, NodeState, Upstream};
use drover_types::{
    DomainId, InterfaceAddress, ManagedBridge, NetworkId, NodeId, Reason, Rejection, Subnet,
    is_ipv6_text,
};

pub use self::admit::admit;
pub use self::allocate::Addressing;
pub(crate) use self::allocate::{FreeAddresses, requested_pools};
use super::base::checks::{check_resource_etag, etag, known_node};
use super::base::context::Context;
use super::base::quota;
use super::base::refusal::Refusal;
use super::base::time::timestamp;
use super::base::version_gate::require_version;
use crate::model::{
    AddressUser, AgentFeature, Amounts, CLUSTER_KEY, ClusterRecord, Forwarder, NetworkPool,
    NetworkRecord, NodeRecord, ResourceRow, World, nat, network_pools,
};
use crate::scheduler::listed;
use crate::store::{Txn, Versioned};
use crate::version::ClusterVersion;

/// The maximum number of domains named in an error.
const NAMED_MAX: usize = 20;

/// Rewrites the cluster's row unchanged, so that concurrent transactions that guard it are retried.
pub(super) fn write_cluster(cx: &Context<'_>, txn: Txn) -> Txn {
    match &cx.world.cluster {
        Some(row) => txn.unchanged(row).put(&row.value),
        None => txn.absent::<ClusterRecord>(CLUSTER_KEY).put(&ClusterRecord::default()),
    }
}

/// Creates a network from a validated request.
///
/// # Errors
/// The name is taken, another network has some of the addresses, its node or tenant does not exist,
/// or the tenant's quota is exceeded.
pub fn create(cx: &Context<'_>, id: &NetworkId, network: &Network) -> Result<Txn, Refusal> {
    if cx.world.networks.contains_key(id.as_str()) {
        return Err(Refusal::AlreadyExists { name: id.name() });
    }
    let bridge = match network.mode() {
        NetworkMode::Routed => ManagedBridge::Routed.to_string(),
        NetworkMode::Private => (cx.world.forgotten_bridge(id, &network.tenant))
            .map_or_else(|| private::new_bridge(cx), str::to_owned),
        NetworkMode::Unspecified | NetworkMode::Bridged => network.bridge.clone(),
    };
    let network = Network {
        name: id.name(),
        bridge,
        create_time: Some(timestamp(cx.now.wall_ms)),
        ..network.clone()
    };
    let guards = check(cx, &Network::default(), &network)?;
    let version = version_of(&network);
    let guards = quota::claim(cx, guards, &network.tenant, Amounts::PRIVATE_NETWORK)?;
    let record = NetworkRecord {
        id: id.as_str().to_owned(),
        network: Some(network),
        ..NetworkRecord::default()
    };
    let txn = Txn::new().term_is(cx.term).absent::<NetworkRecord>(id.as_str()).put(&record);
    require_version(cx, version, write_cluster(cx, txn.and(guards)))
}

/// Checks a network's settings against the cluster, and returns the guards. `stored` is empty for a
/// new network. Conflicts that it has already do not prevent other changes.
fn check(cx: &Context<'_>, stored: &Network, network: &Network) -> Result<Txn, Refusal> {
    for NetworkPool { pool, .. } in network_pools(network) {
        let subnet = pool.subnet();
        let stored_subnet = if subnet.is_ipv4() { &stored.subnet } else { &stored.ipv6_subnet };
        if stored_subnet.is_empty() {
            check_overlap(cx.world, network, subnet)?;
        }
    }
    node_addresses::check_ranges(cx.world, stored, network)?;
    check_holders(cx.world, stored, network)?;
    shared_addresses::check_network(cx.world, network)?;
    check_agents(cx, network)?;
    let guards = private::check_conversion(cx, stored, network)?;
    match routing_node(stored) == routing_node(network) {
        true => Ok(guards),
        false => Ok(require_routing_node(cx, network)?.and(guards)),
    }
}

/// The bare id of `routing.node`; empty without one.
fn routing_node(network: &Network) -> &str {
    network.routing.as_ref().map_or("", |routing| NodeId::bare(&routing.node))
}

fn require_routing_node(cx: &Context<'_>, network: &Network) -> Result<Txn, Refusal> {
    let id = NodeId::trusted(routing_node(network));
    if id.as_str().is_empty() {
        return Ok(Txn::new());
    }
    let missing = AgentFeature::Nat.missing_on(&known_node(cx, &id)?.value);
    if let Some(why) = missing.filter(|_| network.nat.is_some()) {
        let message = format!("{} {why}", id.name());
        return Err(Refusal::precondition(id.name(), Reason::AgentTooOld, message));
    }
    Ok(Txn::new().present::<NodeRecord>(id.as_str()))
}

/// Subnets must not overlap on one segment, and public ones nowhere. All routed networks are one
/// segment. Private networks are exempt.
fn check_overlap(world: &World, network: &Network, subnet: Subnet) -> Result<(), Refusal> {
    if network.mode() == NetworkMode::Private {
        return Ok(());
    }
    let others = world.networks.values().filter_map(|row| row.value.network.as_ref());
    for other in others.filter(|other| other.mode() != NetworkMode::Private) {
        let is_same_segment = world.addresses.is_same_segment(other.into(), network.into());
        let mut stored =
            [&other.subnet, &other.ipv6_subnet].into_iter().flat_map(|text| text.parse());
        let Some(stored) = stored.find(|stored: &Subnet| stored.overlaps(subnet)) else { continue };
        if is_same_segment || subnet.is_public() {
            let field = if subnet.is_ipv4() { "network.subnet" } else { "network.ipv6_subnet" };
            let place = match network.mode() {
                _ if !is_same_segment => "public one",
                NetworkMode::Routed => "routed one",
                _ => "on the same bridge and VLAN",
            };
            let expected = format!(
                "a subnet that overlaps no other {place}: {} has {stored}, and can be given more ranges",
                other.name
            );
            return Err(Rejection::new(subnet, expected).at(field).into());
        }
    }
    Ok(())
}

/// The cluster version that the values of a new network's ranges need.
fn version_of(network: &Network) -> ClusterVersion {
    // Older controllers cannot read a range that includes the subnet's first or last address.
    let has_edges = network_pools(network).iter().any(|NetworkPool { pool, .. }| {
        let (usual, own) = (pool.subnet().interface_addresses(), pool.addresses());
        !usual.contains(own.start()) || !usual.contains(own.end())
    });
    if has_edges { ClusterVersion::Networks } else { ClusterVersion::Initial }
}

/// Extends the default IPv4 range of a new network to all addresses that its gateway allows, unless
/// a controller is too old for that.
#[must_use]
pub fn with_whole_subnet(cx: &Context<'_>, mut network: Network) -> Network {
    let pools = network_pools(&network);
    let Some(NetworkPool { pool, .. }) = pools.iter().find(|pool| pool.is_ipv4()) else {
        return network;
    };
    if pool.assignable() == pool.subnet().interface_addresses()
        || network.ranges.iter().any(|range| !is_ipv6_text(range))
        || require_version(cx, ClusterVersion::Networks, Txn::new()).is_err()
    {
        return network;
    }
    let (first, last) = pool.assignable().into_inner();
    for (field, number) in [(&mut network.first_address, first), (&mut network.last_address, last)]
    {
        if let Some(address) = InterfaceAddress::from_number(number).filter(|_| field.is_empty()) {
            *field = address.to_string();
        }
    }
    network
}

/// Replaces a network's settings. `change` derives the validated new ones from the stored ones.
///
/// # Errors
/// No such network, the etag is stale, a setting conflicts with a domain or another network, or a
/// controller or agent is too old.
pub fn update(
    cx: &Context<'_>,
    id: &NetworkId,
    given_etag: &str,
    change: impl FnOnce(&Network) -> Result<Network, Refusal>,
) -> Result<Txn, Refusal> {
    let row = cx.world.networks.get(id.as_str());
    let row = row.ok_or_else(|| Refusal::NotFound { name: id.name() })?;
    check_resource_etag(&ResourceRow::Network(row), given_etag)?;
    let stored = row.value.network.clone().unwrap_or_default();
    let (name, create_time, update_time) = (id.name(), stored.create_time, stored.update_time);
    let mut network = Network { name, create_time, update_time, ..change(&stored)? };
    if network.mode() == NetworkMode::Routed {
        network = with_whole_subnet(cx, network);
    }
    if network == stored {
        return Ok(Txn::new());
    }
    let txn = check(cx, &stored, &network)?;
    network.update_time = Some(timestamp(cx.now.wall_ms));
    let mut record = row.value.clone();
    let (before, now) = (routing_node(&stored), routing_node(&network));
    if before != now {
        record.move_generation += u64::from(nat::has_chosen_ingress(&record));
        // The upstream router may take a while to follow.
        record.forwarders.retain(|old| old.node != before && old.node != now);
        let previous = Forwarder { node: before.to_owned(), ..Forwarder::default() };
        record.forwarders.extend((!before.is_empty()).then_some(previous));
    }
    let has_new_subnet =
        (&stored.subnet, &stored.ipv6_subnet) != (&network.subnet, &network.ipv6_subnet);
    if has_new_subnet {
        overlap::check_network(cx.world, &stored, &network)?;
    }
    let has_hook = network.routing.as_ref().is_some_and(|own| own.upstream() == Upstream::Failover);
    let has_grown = has_new_subnet || stored.nat != network.nat;
    if has_grown && has_hook && !now.is_empty() && before == now {
        // Nobody knows where the new subnet arrives, which makes a call of the hook due.
        record.forwarders.retain(|old| old.node != now);
        record.forwarders.push(Forwarder {
            node: now.to_owned(),
            announces: true,
            ..Forwarder::default()
        });
    }
    record.network = Some(network);
    let txn = txn.term_is(cx.term).unchanged(row).put(&record);
    Ok(write_cluster(cx, txn))
}

/// A new gateway must not be a domain's address, and a new fixed MAC address must be the one that
/// the address's holder has.
fn check_holders(world: &World, stored: &Network, network: &Network) -> Result<(), Refusal> {
    let users = |address: &str| {
        address.parse().map_or(&[][..], |address| world.addresses.users(network.into(), address))
    };
    let holder = |address: &str| {
        world.domains.get_key_value(users(address).iter().find_map(AddressUser::domain)?)
    };
    for (field, before, now) in [
        ("network.gateway", &stored.gateway, &network.gateway),
        ("network.ipv6_gateway", &stored.ipv6_gateway, &network.ipv6_gateway),
    ] {
        if let Some(owner) =
            users(now).iter().find_map(AddressUser::owner).filter(|_| before != now)
        {
            let expected = format!("an address that no domain has: {owner} has this one");
            return Err(Rejection::new(now, expected).at(field).into());
        }
    }
    for (address, mac) in
        network.macs.iter().filter(|(key, mac)| stored.macs.get(*key) != Some(mac))
    {
        let Some((id, row)) = holder(address) else { continue };
        let mut nics = row.value.spec.iter().flat_map(|spec| &spec.interfaces);
        if let Some(nic) = nics.find(|nic| nic.addresses.contains(address) && nic.mac != *mac) {
            let expected = format!("{}, with which {} uses {address}", nic.mac, id.name());
            return Err(Rejection::new(mac, expected).at("network.macs").into());
        }
    }
    Ok(())
}

/// An older agent would silently ignore DHCP, provider rules and routes.
fn check_agents(cx: &Context<'_>, network: &Network) -> Result<(), Refusal> {
    let (feature, lack) = if !network.routes.is_empty() {
        (AgentFeature::GuestRoutes, "does not support routes")
    } else if network.dhcp || network.provider_rules.is_some() {
        (AgentFeature::NetworkSettings, "supports neither DHCP nor provider rules")
    } else {
        return Ok(());
    };
    let is_old = |id: &&String| {
        cx.node(id)
            .is_some_and(|row| !feature.is_on(&row.value) && row.value.state() != NodeState::Dead)
    };
    let domains =
        cx.world.domains_in(network).into_iter().filter_map(|id| cx.world.domains.get(id));
    let mut nodes =
        domains.flat_map(|row| row.value.migration.iter().map(|m| &m.to).chain([&row.value.node]));
    let Some(node) = nodes.find(is_old) else { return Ok(()) };
    Err(Refusal::precondition(
        NodeId::name_of(node),
        Reason::AgentTooOld,
        format!("nodes/{node} has domains in {}, but {lack}: upgrade its agent", network.name),
    ))
}

/// Deletes a network in which no domain has an interface.
///
/// # Errors
/// No such network, the etag is stale, or domains or floating addresses are in it.
pub fn delete(cx: &Context<'_>, id: &NetworkId, given: &str) -> Result<Txn, Refusal> {
    let row = cx.world.networks.get(id.as_str());
    let row = row.ok_or_else(|| Refusal::NotFound { name: id.name() })?;
    check_resource_etag(&ResourceRow::Network(row), given)?;
    let name = id.name();
    let networks = row.value.network.iter();
    let inside: Vec<String> =
        networks.flat_map(|network| cx.world.domains_in(network)).map(DomainId::name).collect();
    if !inside.is_empty() {
        return Err(Refusal::precondition(
            id.name(),
            Reason::NetworkInUse,
            format!(
                "{name} is in use by {}: delete these domains first",
                listed(inside.into_iter(), NAMED_MAX, ", ")
            ),
        ));
    }
    let floating =
        cx.world.floating_addresses.values().filter_map(|row| row.value.floating_address.as_ref());
    let inside: Vec<String> = floating
        .filter(|stored| stored.network == name)
        .map(|stored| stored.name.clone())
        .collect();
    if !inside.is_empty() {
        let inside = listed(inside.into_iter(), NAMED_MAX, ", ");
        let message =
            format!("{name} is in use by {inside}: delete these floating addresses first");
        return Err(Refusal::precondition(name, Reason::NetworkInUse, message));
    }
    Ok(Txn::new().term_is(cx.term).unchanged(row).delete::<NetworkRecord>(id.as_str()))
}

/// Reports addresses with two holders. Earlier releases allowed them, and changing a node's default
/// bridge can merge two bridges that use the same addresses.
#[must_use]
pub fn conflicts_finding(world: &World) -> Finding {
    let names = |domains: BTreeSet<&DomainId>| {
        listed(domains.into_iter().map(DomainId::name), NAMED_MAX, " and ")
    };
    let conflicts: Vec<String> = world.addresses.conflicts().map(names).collect();
    if conflicts.is_empty() {
        return node_addresses::finding(world);
    }
    let conflicts = listed(conflicts.into_iter(), NAMED_MAX, "; ");
    Finding::new("addresses", format!("domains have the same address on one bridge: {conflicts}"))
        .fail("renumber the one that is in a network: vpsctl vps add-address, then vpsctl vps remove-address")
}

/// The network's API representation.
#[must_use]
pub fn present(world: &World, row: &Versioned<NetworkRecord>) -> Network {
    let mut network = row.value.network.clone().unwrap_or_default();
    let pools = network_pools(&network);
    // A routed network can run out of IPv6 prefixes before it runs out of IPv4 addresses.
    let counted = if network.mode() == NetworkMode::Routed { pools.len() } else { 1 };
    let counts = pools.iter().take(counted).map(|pool| count(world, &network, pool));
    let scarcest = counts.min_by_key(|(used, total)| total.saturating_sub(*used));
    (network.addresses_used, network.addresses_total) = scarcest.unwrap_or_default();
    for pool in &pools {
        let ranges = pool.ranges.iter().filter_map(|range| range.within(&pool.pool.assignable()));
        let mut ends = ranges.flat_map(|range| range.ends()).map(|ip| ip.to_string());
        let ends = (ends.next().unwrap_or_default(), ends.next_back().unwrap_or_default());
        match pool.is_ipv4() {
            true => (network.first_address, network.last_address) = ends,
            false => (network.ipv6_first_address, network.ipv6_last_address) = ends,
        }
    }
    if network.mode() == NetworkMode::Unspecified {
        network.set_mode(NetworkMode::Bridged);
    }
    if let Some((routing, pending)) = network.routing.as_mut().zip(row.value.subnet_move.as_ref()) {
        routing.next_node = NodeId::trusted(&pending.to).name();
        routing.hook_error.clone_from(&pending.error);
    }
    network.external_id.clone_from(&row.value.external_id);
    network.etag = etag(row.mod_revision);
    network
}

/// The used and total number of addresses or IPv6 prefixes that are allocated automatically.
fn count(world: &World, network: &Network, pool: &NetworkPool) -> (u32, u32) {
    let (mut used, mut total) = (0_u32, 0_u128);
    for numbers in pool.automatic.iter().map(|range| range.numbers()) {
        total += (numbers.end() - numbers.start() + 1) >> pool.host_bits;
        for users in world.addresses.users_within(network.into(), numbers) {
            // A gateway or name server is never chosen.
            match users.iter().all(|user| !matches!(user, AddressUser::Network(_))) {
                true => used = used.saturating_add(1),
                false => total = total.saturating_sub(1),
            }
        }
    }
    (used, u32::try_from(total).unwrap_or(u32::MAX))
}
