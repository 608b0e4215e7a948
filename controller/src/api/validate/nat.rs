//! Validates the NAT settings of networks, and the port forwards of new domains.

use drover_proto::v1::{NatSettings, Network, PortForward};
use drover_types::{InterfaceAddress, Subnet};

use super::super::errors::{excerpt, invalid};
use super::at;
use super::firewall::at_most;
use super::network_mode::number;
use crate::model::nat::{FORWARDS_MAX, PORT_MAX, mapped, ranges_per_address};
use crate::workflows::Refusal;
use crate::workflows::network::port_forwards::check_port;

const ADDRESSES: &str = "network.nat.addresses";
/// One node receives them all, and a failover calls the hook once for each.
const ADDRESSES_MAX: usize = 16;
/// Some servers trust connections from lower ports.
const FIRST_PORT_MIN: u32 = 1024;
const FIRST_PORT_DEFAULT: u32 = 10_000;
/// Each outgoing connection to the same server, such as a DNS query, needs a port of its own.
const PORTS_MIN: u32 = 20;
const PORTS_DEFAULT: u32 = 1000;

/// The settings for a validated IPv4 subnet, in their canonical form.
pub(super) fn settings(given: &NatSettings, subnet: &str) -> Result<NatSettings, Refusal> {
    let Some(private) = subnet.parse().ok().filter(|subnet: &Subnet| !subnet.is_public()) else {
        let expected = "a private IPv4 subnet in a NAT network, such as 100.64.0.0/16";
        return Err(invalid("network.subnet", subnet, expected));
    };
    let count = given.addresses.len();
    if !(1..=ADDRESSES_MAX).contains(&count) {
        let expected = format!("1 to {ADDRESSES_MAX} addresses");
        return Err(invalid(ADDRESSES, &count.to_string(), &expected));
    }
    let mut addresses = Vec::new();
    for (index, text) in given.addresses.iter().enumerate() {
        let field = format!("{ADDRESSES}[{index}]");
        let address: InterfaceAddress = text.parse().map_err(at(&field))?;
        let canonical = address.to_string();
        if !address.is_ipv4() || private.contains(address) || addresses.contains(&canonical) {
            let expected = format!("an IPv4 address outside {subnet} that is listed once");
            return Err(invalid(&field, &excerpt(text), &expected));
        }
        addresses.push(canonical);
    }
    let firsts = FIRST_PORT_MIN..=PORT_MAX + 1 - PORTS_DEFAULT;
    let first_port = number("nat.first_port", given.first_port, FIRST_PORT_DEFAULT, firsts)?;
    let sizes = PORTS_MIN..=PORT_MAX + 1 - first_port;
    let ports_per_domain =
        number("nat.ports_per_domain", given.ports_per_domain, PORTS_DEFAULT, sizes)?;
    let nat = NatSettings { addresses, first_port, ports_per_domain };
    let (each, (first, last)) = (ranges_per_address(&nat), mapped(&nat, private).into_inner());
    let usable = (last - first) / u128::from(each) + 1;
    if usable < count as u128 {
        let expected =
            format!("at most {usable}, because each takes {each} private addresses of {subnet}");
        return Err(invalid(ADDRESSES, &count.to_string(), &expected));
    }
    Ok(nat)
}

/// Removing or reordering shared addresses would change the ranges of private ones.
pub(super) fn check_update(stored: &Network, next: &Network) -> Result<(), Refusal> {
    let Some(now) = &next.nat else { return Ok(()) };
    let expected = match &stored.nat {
        Some(had) if now.addresses.starts_with(&had.addresses) => return Ok(()),
        Some(had) => format!("{}, followed by any new addresses", had.addresses.join(",")),
        None => "none, because only a new network can get NAT".to_owned(),
    };
    Err(invalid(ADDRESSES, &excerpt(&now.addresses.join(",")), &expected))
}

/// The forwards of a new domain, which may be those of another range.
pub(super) fn forwards(given: &[PortForward]) -> Result<(), Refusal> {
    const FIELD: &str = "domain.spec.port_forwards";
    at_most(FIELD, given.len(), FORWARDS_MAX)?;
    for (index, forward) in given.iter().enumerate() {
        check_port(&format!("{FIELD}[{index}].public_port"), forward.public_port)?;
        check_port(&format!("{FIELD}[{index}].guest_port"), forward.guest_port)?;
    }
    Ok(())
}
