//! Validates networks and the network interfaces of domains.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use drover_proto::v1::{Network, NetworkInterface, NetworkMode, Route};
use drover_types::{
    ADDRESSES_MAX, AddressPool, AddressRange, BridgeName, INTERFACES_MAX, InterfaceAddress,
    MacAddress, ManagedBridge, Mtu, ROUTED_GATEWAY, ROUTED_IPV6_GATEWAY, Subnet, Vlan,
    is_ipv6_text,
};

use super::super::errors::{excerpt, invalid};
use super::at;
use super::domain::required_labels;
use super::firewall::{at_most, provider_rules};
use super::{nat, network_mode};
use crate::model::{NetworkPool, network_pools};
use crate::store::Txn;
use crate::workflows::domain::hotplug::SLOTS;
use crate::workflows::network::Addressing;
use crate::workflows::{Context, Refusal};

const NAME_SERVERS_MAX: usize = 4;
/// Each allocation rewrites the network's row, so its lists must stay small.
const RANGES_MAX: usize = 64;
const EXCEPTIONS_MAX: usize = 256;
const ROUTES_MAX: usize = 100;

/// Validates a new domain's interfaces and assigns addresses, which the returned transaction
/// guards.
pub(super) fn interfaces(
    cx: &Context<'_>,
    given: &mut [NetworkInterface],
    is_used: impl Fn(usize, &NetworkPool) -> bool,
) -> Result<Txn, Refusal> {
    if given.len() > INTERFACES_MAX {
        let expected = format!("at most {INTERFACES_MAX}");
        return Err(invalid("domain.spec.interfaces", &given.len().to_string(), &expected));
    }
    let (mut addressing, mut slots) = (Addressing::new(cx), BTreeSet::new());
    // An imported guest keeps its interfaces' names only in their old slots, which begin at 3.
    let first = if cx.world.machine_version().has_pc_devices() { 3 } else { *SLOTS.start() };
    let last = *SLOTS.end();
    for (index, nic) in given.iter_mut().enumerate() {
        let field = format!("domain.spec.interfaces[{index}]");
        let exists = nic.pci_bus != 0 || (first..=last).contains(&nic.slot);
        if !(nic.has_default_slot() || exists && slots.insert((nic.pci_bus, nic.slot))) {
            let expected = match nic.pci_bus {
                0 => format!(
                    "0 for the default, or a slot from {first} to {last} that is not used twice"
                ),
                _ => "a slot that no other interface on this PCI bus has".to_owned(),
            };
            return Err(invalid(&format!("{field}.slot"), &nic.slot.to_string(), &expected));
        }
        interface_bridge(&field, nic)?;
        Vlan::optional(nic.vlan).map_err(at(&format!("{field}.vlan")))?;
        addressing.interface_from(&field, nic, |pool| is_used(index, pool))?;
    }
    Ok(addressing.finish())
}

/// A new network, checked and in its canonical form.
pub(crate) fn network(given: Option<&Network>) -> Result<Network, Refusal> {
    let given = network_mode::settings(given.cloned().unwrap_or_default())?;
    if given.name_servers.len() > NAME_SERVERS_MAX {
        let expected = format!("at most {NAME_SERVERS_MAX}");
        let value = given.name_servers.len().to_string();
        return Err(invalid("network.name_servers", &value, &expected));
    }
    let mut name_servers = Vec::new();
    for text in &given.name_servers {
        match text.trim().parse::<IpAddr>() {
            Ok(address) => name_servers.push(address.to_canonical()),
            Err(_) => return Err(invalid("network.name_servers", &excerpt(text), "IP addresses")),
        }
    }
    bridge("network.bridge", &given.bridge)?;
    Mtu::optional(given.mtu).map_err(|rejection| rejection.at("network.mtu"))?;
    Vlan::optional(given.vlan).map_err(at("network.vlan"))?;
    required_labels("network", &given.node_labels)?;
    let [mut ipv4, mut ipv6] = by_version(&given)?;
    for (fields, is_ipv6) in [(&mut ipv4, false), (&mut ipv6, true)] {
        if has_ranges(&given, is_ipv6) {
            fields[FIRST..].iter_mut().for_each(|field| field.value = "");
        }
    }
    if ipv4[SUBNET].value.is_empty() && ipv6[SUBNET].value.is_empty() {
        let expected = "a subnet such as 10.0.0.0/24 or 2001:db8::/64";
        return Err(invalid("network.subnet", "", expected));
    }
    let gateways = [ROUTED_GATEWAY.to_string(), ROUTED_IPV6_GATEWAY.to_string()];
    for (fields, gateway) in [&mut ipv4, &mut ipv6].into_iter().zip(&gateways) {
        if given.routing.is_some()
            && !fields[SUBNET].value.is_empty()
            && fields[GATEWAY].value.is_empty()
        {
            fields[GATEWAY].value = gateway;
        }
    }
    let [subnet, gateway, first_address, last_address] = pool(&ipv4, &name_servers)?;
    let [ipv6_subnet, ipv6_gateway, ipv6_first_address, ipv6_last_address] =
        pool(&ipv6, &name_servers)?;
    let network = Network {
        nat: given.nat.as_ref().map(|given| nat::settings(given, &subnet)).transpose()?,
        subnet,
        gateway,
        first_address,
        last_address,
        ipv6_subnet,
        ipv6_gateway,
        ipv6_first_address,
        ipv6_last_address,
        name_servers: name_servers.iter().map(ToString::to_string).collect(),
        bridge: given.bridge,
        mtu: given.mtu,
        vlan: given.vlan,
        dhcp: given.dhcp,
        node_labels: given.node_labels,
        provider_rules: provider_rules("network", given.provider_rules)?,
        mode: given.mode,
        routing: given.routing,
        tenant: given.tenant,
        encrypted: given.encrypted,
        allow_any_source: given.allow_any_source,
        ..Network::default()
    };
    let pools = network_pools(&network);
    let network = Network {
        ranges: ranges("network.ranges", &given.ranges, RANGES_MAX, &pools)?,
        reserved: ranges("network.reserved", &given.reserved, EXCEPTIONS_MAX, &pools)?,
        blocked: ranges("network.blocked", &given.blocked, EXCEPTIONS_MAX, &pools)?,
        macs: macs(&given.macs, &pools)?,
        routes: routes(&given.routes, &pools)?,
        ..network
    };
    network_mode::check_routed_ipv6(&network)?;
    Ok(network)
}

/// The stored network with the fields of `given` that `paths` names, checked and in its canonical
/// form.
pub(crate) fn network_update(
    stored: &Network,
    given: &Network,
    paths: &[String],
) -> Result<Network, Refusal> {
    let mut next = stored.clone();
    macro_rules! replace {
        ($($field:ident)+; $($routing:ident)+) => {
            let accepted = [$(stringify!($field),)+ $(concat!("routing.", stringify!($routing))),+];
            let accepted = format!("one or more of {}, nat.addresses", accepted.join(", "));
            if paths.is_empty() {
                return Err(invalid("update_mask", "", &accepted));
            }
            let routing = given.routing.clone().unwrap_or_default();
            for path in paths {
                match path.as_str() {
                    $(stringify!($field) => next.$field.clone_from(&given.$field),)+
                    $(concat!("routing.", stringify!($routing)) => {
                        next.routing.get_or_insert_default().$routing.clone_from(&routing.$routing);
                    })+
                    "nat.addresses" => {
                        let addresses = given.nat.clone().unwrap_or_default().addresses;
                        next.nat.get_or_insert_default().addresses = addresses;
                    }
                    _ => return Err(invalid("update_mask", &excerpt(path), &accepted)),
                }
            }
        };
    }
    replace! {
        subnet gateway first_address last_address ipv6_subnet ipv6_gateway ipv6_first_address
        ipv6_last_address name_servers mtu ranges reserved blocked macs node_labels dhcp provider_rules
        allow_any_source routes encrypted; node allow_forwarding forward_seconds
    }
    nat::check_update(stored, &next)?;
    // An IPv6 value in an unprefixed field replaces its counterpart.
    for (either, ipv6) in [
        (&mut next.gateway, &mut next.ipv6_gateway),
        (&mut next.first_address, &mut next.ipv6_first_address),
        (&mut next.last_address, &mut next.ipv6_last_address),
    ] {
        if is_ipv6_text(either) && stored.subnet.is_empty() {
            *ipv6 = std::mem::take(either);
        }
    }
    let keeps_ranges = !paths.iter().any(|path| path == "ranges");
    for field in by_version(&next)?.iter().flat_map(|fields| &fields[FIRST..]) {
        if keeps_ranges && !field.value.is_empty() && has_ranges(stored, is_ipv6(field)) {
            let expected = "an empty value, because the network has ranges: change those";
            return Err(invalid(field.name, &excerpt(field.value), expected));
        }
    }
    // The bridge cannot change, and may be one that no request can name.
    let bridge = std::mem::take(&mut next.bridge);
    let next = Network { bridge, ..network(Some(&next))? };
    let is_private = stored.mode() == NetworkMode::Private;
    for (field, stored, now) in [
        ("network.subnet", &stored.subnet, &next.subnet),
        ("network.ipv6_subnet", &stored.ipv6_subnet, &next.ipv6_subnet),
    ] {
        let subnets = stored.parse::<Subnet>().ok().zip(now.parse::<Subnet>().ok());
        let is_wider = subnets.is_some_and(|(old, new)| {
            new.overlaps(old) && new.prefix_length() < old.prefix_length()
        });
        if !(stored.is_empty() || stored == now || is_private && is_wider) {
            let rule = if is_private {
                " or a subnet that contains it"
            } else {
                ": a subnet cannot be changed"
            };
            return Err(invalid(field, now, &format!("{stored}{rule}")));
        }
    }
    Ok(next)
}

fn has_ranges(network: &Network, is_ipv6: bool) -> bool {
    network.ranges.iter().any(|range| is_ipv6_text(range) == is_ipv6)
}

/// Ranges within the network's subnets, sorted and joined. Addresses that no interface can have,
/// such as the broadcast address, are left out.
fn ranges(
    field: &str,
    given: &[String],
    count_max: usize,
    pools: &[NetworkPool],
) -> Result<Vec<String>, Refusal> {
    at_most(field, given.len(), count_max)?;
    let parse = |(index, text): (usize, &String)| {
        let field = format!("{field}[{index}]");
        let range: AddressRange = text.parse().map_err(at(&field))?;
        let mut pools = pools.iter().map(|pool| pool.pool);
        let pool = pools.find(|pool| range.within(&pool.subnet().addresses()) == Some(range));
        let usable = pool.and_then(|pool| range.within(&pool.assignable()));
        usable.ok_or_else(|| {
            invalid(&field, &excerpt(text), "host addresses of the network's subnets")
        })
    };
    let ranges = given.iter().enumerate().map(parse).collect::<Result<_, _>>()?;
    Ok(AddressRange::merged(ranges).iter().map(ToString::to_string).collect())
}

fn macs(
    given: &BTreeMap<String, String>,
    pools: &[NetworkPool],
) -> Result<BTreeMap<String, String>, Refusal> {
    const FIELD: &str = "network.macs";
    at_most(FIELD, given.len(), EXCEPTIONS_MAX)?;
    let parse = |(address, mac): (&String, &String)| {
        let address: InterfaceAddress = address.parse().map_err(at(FIELD))?;
        if !pools.iter().any(|pool| pool.pool.subnet().contains(address)) {
            return Err(invalid(
                FIELD,
                &address.to_string(),
                "an address of the network's subnets",
            ));
        }
        Ok((address.to_string(), mac.parse::<MacAddress>().map_err(at(FIELD))?.to_string()))
    };
    given.iter().map(parse).collect()
}

/// The routes of a private network, in their canonical form.
fn routes(given: &[Route], pools: &[NetworkPool]) -> Result<Vec<Route>, Refusal> {
    at_most("network.routes", given.len(), ROUTES_MAX)?;
    let mut routes: Vec<Route> = Vec::new();
    for (index, route) in given.iter().enumerate() {
        let refuse = |field: &str, value: &str, expected: &str| {
            Err(invalid(&format!("network.routes[{index}].{field}"), &excerpt(value), expected))
        };
        let Some((first, length)) = route_destination(&route.destination) else {
            let expected = "a unicast subnet without host bits, such as 10.100.0.0/16 or 0.0.0.0/0";
            return refuse("destination", &route.destination, expected);
        };
        let gateway = route.gateway.parse::<InterfaceAddress>().ok();
        let pool = pools
            .iter()
            .map(|pool| pool.pool)
            .find(|pool| pool.subnet().is_ipv4() == first.is_ipv4());
        let is_inside = |(gateway, pool): &(InterfaceAddress, AddressPool)| {
            pool.assignable().contains(&gateway.number())
        };
        let Some((gateway, pool)) = gateway.zip(pool).filter(is_inside) else {
            let expected = "a host address of the network, with the IP version of the destination";
            return refuse("gateway", &route.gateway, expected);
        };
        let destination = format!("{first}/{length}");
        // A route at least as specific as the subnet's own would make its gateway unreachable.
        if length >= pool.subnet().prefix_length().into()
            && first_address(gateway.ip(), length) == first
        {
            return refuse(
                "destination",
                &destination,
                "a subnet that does not contain the gateway",
            );
        }
        if routes.iter().any(|other| other.destination == destination) {
            return refuse("destination", &destination, "each destination once");
        }
        routes.push(Route { destination, gateway: gateway.to_string() });
    }
    Ok(routes)
}

/// Unlike a network's subnet, a destination may have any prefix length.
fn route_destination(text: &str) -> Option<(IpAddr, u32)> {
    let (address, length) = text.trim().split_once('/')?;
    let (address, length): (IpAddr, u32) = (address.parse().ok()?, length.parse().ok()?);
    let is_valid = length <= if address.is_ipv4() { 32 } else { 128 }
        && first_address(address, length) == address
        && !address.is_loopback()
        && !address.is_multicast();
    is_valid.then_some((address, length))
}

/// The first address of the prefix with this length.
fn first_address(address: IpAddr, length: u32) -> IpAddr {
    match address {
        IpAddr::V4(ip) => IpAddr::V4((ip.to_bits() & !u32::MAX.unbounded_shr(length)).into()),
        IpAddr::V6(ip) => IpAddr::V6((ip.to_bits() & !u128::MAX.unbounded_shr(length)).into()),
    }
}

/// The addresses of SetAliasAddresses.
pub(in crate::api) fn alias_addresses(given: &[String]) -> Result<Vec<InterfaceAddress>, Refusal> {
    at_most("addresses", given.len(), ADDRESSES_MAX - 1)?;
    let mut addresses = Vec::new();
    for text in given {
        let address = text.parse().map_err(at("addresses"))?;
        if addresses.contains(&address) {
            return Err(invalid("addresses", &excerpt(text), "each address once"));
        }
        addresses.push(address);
    }
    Ok(addresses)
}

/// The name and value of a request field.
#[derive(Clone, Copy)]
struct Field<'a> {
    name: &'static str,
    value: &'a str,
}

/// Index of the subnet among a pool's fields.
const SUBNET: usize = 0;
const GATEWAY: usize = 1;
/// Index of the first address, which the last one follows.
const FIRST: usize = 2;

/// Splits the fields into IPv4 and IPv6. An IPv6 value in an unprefixed field is treated as the
/// value of its `ipv6_` counterpart.
fn by_version(given: &Network) -> Result<[[Field<'_>; 4]; 2], Refusal> {
    let field = |name, value| Field { name, value };
    let mut ipv4 = [
        field("network.subnet", given.subnet.as_str()),
        field("network.gateway", &given.gateway),
        field("network.first_address", &given.first_address),
        field("network.last_address", &given.last_address),
    ];
    let mut ipv6 = [
        field("network.ipv6_subnet", given.ipv6_subnet.as_str()),
        field("network.ipv6_gateway", &given.ipv6_gateway),
        field("network.ipv6_first_address", &given.ipv6_first_address),
        field("network.ipv6_last_address", &given.ipv6_last_address),
    ];
    for (either, ipv6) in ipv4.iter_mut().zip(&mut ipv6) {
        if !ipv6.value.is_empty() {
            let expected = match (is_ipv6(ipv6), is_ipv6(either)) {
                (true, false) => continue,
                (true, true) => {
                    format!("an empty value, because {} already has an IPv6 value", either.name)
                }
                (false, _) => format!("an IPv6 value (use {} for IPv4)", either.name),
            };
            return Err(invalid(ipv6.name, &excerpt(ipv6.value), &expected));
        }
        if is_ipv6(either) {
            *ipv6 = *either;
            either.value = "";
        }
    }
    Ok([ipv4, ipv6])
}

/// Only IPv6 is written with colons.
fn is_ipv6(field: &Field<'_>) -> bool {
    is_ipv6_text(field.value)
}

/// The canonical subnet, gateway, first and last address of one IP version; empty without a subnet.
fn pool(fields: &[Field<'_>; 4], name_servers: &[IpAddr]) -> Result<[String; 4], Refusal> {
    let [subnet, gateway, first, last] = fields.map(|field| field.value);
    if subnet.is_empty() {
        return match fields.iter().find(|field| !field.value.is_empty()) {
            Some(field) => {
                let expected = match is_ipv6(field) {
                    true => "an IPv4 address, because the network has no IPv6 subnet",
                    false => "an IPv6 address, because the network has no IPv4 subnet",
                };
                Err(invalid(field.name, &excerpt(field.value), expected))
            }
            None => Ok(Default::default()),
        };
    }
    let pool = AddressPool::new(subnet, gateway, first, last).map_err(|error| {
        let names = ["subnet", "gateway", "first_address", "last_address"];
        let index = names.iter().position(|name| *name == error.field).unwrap_or(SUBNET);
        invalid(fields[index].name, &error.value, &error.accepted)
    })?;
    let name_servers = name_servers.iter().filter_map(|ip| InterfaceAddress::try_from(*ip).ok());
    let reserved: BTreeSet<u128> =
        name_servers.chain(pool.gateway()).map(InterfaceAddress::number).collect();
    if pool.lowest_free(|number| reserved.get(&number).copied()).is_none() {
        let expected = "a subnet with a free address besides the gateway and the name servers";
        return Err(invalid(fields[SUBNET].name, &excerpt(subnet), expected));
    }
    let canonical = |text: &str, address: IpAddr| match text {
        "" => String::new(),
        _ => address.to_string(),
    };
    Ok([
        pool.subnet().to_string(),
        pool.gateway().map(|gateway| gateway.to_string()).unwrap_or_default(),
        canonical(first, pool.first()),
        canonical(last, pool.last()),
    ])
}

/// An interface in a network may repeat that network's bridge, as a domain's specification does.
pub(in crate::api) fn interface_bridge(field: &str, nic: &NetworkInterface) -> Result<(), Refusal> {
    match !nic.network.is_empty() && ManagedBridge::from_name(&nic.bridge).is_some() {
        true => Ok(()),
        false => bridge(&format!("{field}.bridge"), &nic.bridge),
    }
}

/// An empty name selects the agent's default bridge.
fn bridge(field: &str, name: &str) -> Result<(), Refusal> {
    if ManagedBridge::from_name(name).is_some() {
        return Err(invalid(
            field,
            name,
            "another name: the agents use this one for routed or private networks",
        ));
    }
    if !name.is_empty() {
        BridgeName::parse(name).map_err(at(field))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A network from pairs of fields and values.
    fn given(fields: &[(&str, &str)]) -> Network {
        let mut network = Network::default();
        for (name, value) in fields {
            let value = (*value).to_owned();
            match *name {
                "subnet" => network.subnet = value,
                "gateway" => network.gateway = value,
                "first" => network.first_address = value,
                "last" => network.last_address = value,
                "subnet6" => network.ipv6_subnet = value,
                "gateway6" => network.ipv6_gateway = value,
                "first6" => network.ipv6_first_address = value,
                "server" => network.name_servers.push(value),
                name => panic!("{name}"),
            }
        }
        network
    }

    #[test]
    fn ipv6_values_move_to_the_ipv6_fields() {
        let ipv6 = given(&[("subnet6", "2001:db8::/64"), ("gateway6", "fe80::1")]);
        let typed = given(&[("subnet", "2001:DB8::/64"), ("gateway", "FE80::1")]);
        assert_eq!(network(Some(&typed)), Ok(ipv6.clone()));
        let mixed = given(&[("subnet", "2001:db8:0:0::/64"), ("gateway6", "fe80::1")]);
        assert_eq!(network(Some(&mixed)), Ok(ipv6));
        let both = given(&[
            ("subnet", "10.0.0.0/24"),
            ("gateway", "fe80::1"),
            ("subnet6", "2001:db8::/64"),
            ("server", " 9.9.9.9"),
        ]);
        let sorted = given(&[
            ("subnet", "10.0.0.0/24"),
            ("subnet6", "2001:db8::/64"),
            ("gateway6", "fe80::1"),
            ("server", "9.9.9.9"),
        ]);
        assert_eq!(network(Some(&both)), Ok(sorted));
    }

    fn texts(texts: &[&str]) -> Vec<String> {
        texts.iter().map(|text| (*text).to_owned()).collect()
    }

    #[test]
    fn an_update_replaces_only_the_masked_fields() {
        let stored =
            given(&[("subnet", "10.0.0.0/24"), ("gateway", "10.0.0.1"), ("last", "10.0.0.9")]);
        let change = Network {
            ranges: texts(&["10.0.0.128/25", "10.0.0.20-10.0.0.29", "10.0.0.30"]),
            ..given(&[("gateway", "10.0.0.2"), ("last", "10.0.0.50"), ("subnet", "10.0.1.0/24")])
        };
        let update = |stored, path| network_update(stored, &change, &texts(&[path]));
        let expected = Network { last_address: "10.0.0.50".into(), ..stored.clone() };
        assert_eq!(update(&stored, "last_address"), Ok(expected));
        let ranged = update(&stored, "ranges").unwrap();
        assert_eq!(ranged.ranges, ["10.0.0.20-10.0.0.30", "10.0.0.128-10.0.0.254"]);
        assert_eq!((ranged.gateway.as_str(), ranged.last_address.as_str()), ("10.0.0.1", ""));
        for (path, field) in [
            ("last_address", "network.last_address"),
            ("subnet", "network."),
            ("vlan", "update_mask"),
        ] {
            let refused = update(&ranged, path).unwrap_err().to_string();
            assert!(refused.starts_with(field), "{refused}");
        }
    }

    #[test]
    fn lists_must_be_within_the_subnets() {
        let base = given(&[("subnet", "10.0.0.0/24")]);
        let mac = |address: &str, mac: &str| [(address.to_owned(), mac.to_owned())].into();
        for (wrong, field) in [
            (Network { ranges: texts(&["10.0.0.9-10.0.1.9"]), ..base.clone() }, "ranges[0]"),
            (Network { reserved: texts(&["10.0.0.255"]), ..base.clone() }, "reserved[0]"),
            (Network { blocked: texts(&["10.0.0.5", "fd00::1"]), ..base.clone() }, "blocked[1]"),
            (Network { macs: mac("10.0.1.5", "02:00:00:00:00:01"), ..base.clone() }, "macs"),
            (Network { macs: mac("10.0.0.5", "virtual"), ..base.clone() }, "macs"),
            (Network { vlan: 4095, ..base.clone() }, "vlan"),
            (Network { node_labels: texts(&["fra"]), ..base }, "node_labels[0]"),
        ] {
            let refused = network(Some(&wrong)).unwrap_err().to_string();
            assert!(refused.starts_with(&format!("network.{field}: ")), "{refused}");
        }
    }

    /// Each error names the field that the request used.
    #[test]
    fn networks_that_cannot_work_are_refused() {
        for (fields, refusal) in [
            (&[][..], "network.subnet: \"\""),
            (
                &[("subnet", "10.0.0.5/24")],
                "network.subnet: \"10.0.0.5/24\" is not accepted: expected 10.0.0.0/24",
            ),
            (
                &[("subnet6", "10.0.0.0/24")],
                "network.ipv6_subnet: \"10.0.0.0/24\" is not accepted: expected an IPv6",
            ),
            (
                &[("subnet", "2001:db8::/64"), ("subnet6", "2001:db8:1::/64")],
                "network.ipv6_subnet: \"2001:db8:1::/64\" is not accepted: expected an empty value",
            ),
            (
                &[("subnet", "10.0.0.0/24"), ("gateway", "fe80::1")],
                "network.gateway: \"fe80::1\" is not accepted: expected an IPv4",
            ),
            (
                &[("subnet", "2001:db8::/64"), ("first", "10.0.0.9")],
                "network.first_address: \"10.0.0.9\" is not accepted: expected an IPv6",
            ),
            (
                &[("subnet", "2001:db8::/64"), ("first", "2001:db8:1::1")],
                "network.first_address: \"2001:db8:1::1\" is not accepted: expected an address from 2001:db8::1",
            ),
            (
                &[("subnet", "10.0.0.0/30"), ("gateway", "10.0.0.1"), ("server", "10.0.0.2")],
                "network.subnet: \"10.0.0.0/30\" is not accepted: expected a subnet with a free address besides",
            ),
            (&[("subnet", "10.0.0.0/24"), ("server", "dns")], "network.name_servers: \"dns\""),
        ] {
            let refused = network(Some(&given(fields))).unwrap_err().to_string();
            assert!(refused.starts_with(refusal), "{fields:?}: {refused}");
        }
    }
}
