//! Validates networks and the network interfaces of domains.

use std::collections::BTreeSet;
use std::net::IpAddr;

use drover_proto::v1::{Network, NetworkInterface};
use drover_types::{AddressPool, BridgeName, INTERFACES_MAX, InterfaceAddress, Mtu};

use super::super::errors::{excerpt, invalid};
use super::at;
use crate::store::Txn;
use crate::workflows::domain::hot_add::INTERFACE_SLOTS;
use crate::workflows::network::Addressing;
use crate::workflows::{Context, Refusal};

const NAME_SERVERS_MAX: usize = 4;

/// Validates a new domain's interfaces and assigns addresses, which the returned transaction
/// guards.
pub(super) fn interfaces(cx: &Context<'_>, given: &mut [NetworkInterface]) -> Result<Txn, Refusal> {
    if given.len() > INTERFACES_MAX {
        let expected = format!("at most {INTERFACES_MAX}");
        return Err(invalid("domain.spec.interfaces", &given.len().to_string(), &expected));
    }
    let (mut addressing, mut slots) = (Addressing::new(cx), BTreeSet::new());
    for (index, nic) in given.iter_mut().enumerate() {
        let field = format!("domain.spec.interfaces[{index}]");
        if nic.slot != 0 && !(INTERFACE_SLOTS.contains(&nic.slot) && slots.insert(nic.slot)) {
            let (first, last) = INTERFACE_SLOTS.into_inner();
            let expected = format!("0, or a slot from {first} to {last} that is not used twice");
            return Err(invalid(&format!("{field}.slot"), &nic.slot.to_string(), &expected));
        }
        bridge(&format!("{field}.bridge"), &nic.bridge)?;
        addressing.interface(&field, nic)?;
    }
    Ok(addressing.finish())
}

/// A new network, checked and in its canonical form.
pub(in crate::api) fn network(given: Option<&Network>) -> Result<Network, Refusal> {
    let given = given.cloned().unwrap_or_default();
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
    let [ipv4, ipv6] = by_version(&given)?;
    if ipv4[SUBNET].value.is_empty() && ipv6[SUBNET].value.is_empty() {
        let expected = "a subnet such as 10.0.0.0/24 or 2001:db8::/64";
        return Err(invalid("network.subnet", "", expected));
    }
    let [subnet, gateway, first_address, last_address] = pool(&ipv4, &name_servers)?;
    let [ipv6_subnet, ipv6_gateway, ipv6_first_address, ipv6_last_address] =
        pool(&ipv6, &name_servers)?;
    Ok(Network {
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
        ..Network::default()
    })
}

/// The name and value of a request field.
#[derive(Clone, Copy)]
struct Field<'a> {
    name: &'static str,
    value: &'a str,
}

/// Index of the subnet among a pool's fields.
const SUBNET: usize = 0;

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
    field.value.contains(':')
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

/// An empty name selects the agent's default bridge.
pub(in crate::api) fn bridge(field: &str, name: &str) -> Result<(), Refusal> {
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
