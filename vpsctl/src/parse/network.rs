//! Parsers for subnets and IP addresses, built on `drover_types`.

use std::net::IpAddr;

use drover_types::{AddressRange, InterfaceAddress, MacAddress, Rejection, Subnet, Vlan};

use super::accepted;

/// A subnet of either IP version, such as `10.0.0.0/24`.
pub(crate) fn subnet(text: &str) -> Result<String, String> {
    canonical(text.parse::<Subnet>())
}

/// An IPv6 subnet, such as `2001:db8::/64`.
pub(crate) fn ipv6_subnet(text: &str) -> Result<String, String> {
    match text.parse::<Subnet>() {
        Ok(subnet) if subnet.is_ipv4() => {
            Err("an IPv6 subnet is expected, such as 2001:db8::/64; use --subnet for IPv4"
                .to_owned())
        }
        subnet => canonical(subnet),
    }
}

/// An assignable IPv4 or IPv6 address.
pub(crate) fn interface_address(text: &str) -> Result<String, String> {
    canonical(text.parse::<InterfaceAddress>())
}

/// An assignable IPv6 address.
pub(crate) fn ipv6_address(text: &str) -> Result<String, String> {
    match text.parse::<InterfaceAddress>() {
        Ok(address) if address.is_ipv4() => {
            Err("an IPv6 address is expected, such as 2001:db8::1".to_owned())
        }
        address => canonical(address),
    }
}

/// An address, `FIRST-LAST` or a subnet.
pub(crate) fn address_range(text: &str) -> Result<AddressRange, String> {
    text.parse().map_err(|rejection| accepted(&rejection))
}

/// `ADDRESS=MAC`. The MAC address is empty for `ADDRESS=none`.
pub(crate) fn fixed_mac(text: &str) -> Result<(String, String), String> {
    let (address, mac) = text.split_once('=').ok_or("ADDRESS=MAC is expected")?;
    let mac = super::or_none(|mac| canonical(mac.parse::<MacAddress>()))(mac)?;
    Ok((interface_address(address)?, mac))
}

/// A VLAN id.
pub(crate) fn vlan(text: &str) -> Result<u32, String> {
    let id = super::number(text)?;
    Vlan::optional(id).map(|_| id).map_err(|rejection| accepted(&rejection))
}

fn canonical(parsed: Result<impl ToString, Rejection>) -> Result<String, String> {
    parsed.map(|value| value.to_string()).map_err(|rejection| accepted(&rejection))
}

/// Any address: a guest may be its own name server.
pub(crate) fn name_server(text: &str) -> Result<String, String> {
    let expected = |_| "an IP address is expected, such as 10.0.0.53".to_owned();
    text.trim().parse().map(|address: IpAddr| address.to_string()).map_err(expected)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn subnets_and_addresses() {
        assert_eq!(subnet(" 10.0.0.0/24"), Ok("10.0.0.0/24".to_owned()));
        assert_eq!(subnet("2001:DB8::/64"), Ok("2001:db8::/64".to_owned()));
        assert_eq!(subnet("10.0.0.5/24").unwrap_err(), "accepted: 10.0.0.0/24");
        for bad in ["10.0.0.0", "10.0.0.0/33", "10.0.0/24", "10.0.0.0/", "fe80::/64"] {
            assert!(subnet(bad).unwrap_err().contains("a subnet such as 10.0.0.0/24"), "{bad}");
        }
        assert_eq!(ipv6_subnet("2001:db8::/64"), Ok("2001:db8::/64".to_owned()));
        assert!(ipv6_subnet("10.0.0.0/24").unwrap_err().ends_with("use --subnet for IPv4"));
        assert_eq!(interface_address("fd00::1"), Ok("fd00::1".to_owned()));
        let error = interface_address("10.0.0.1/24").unwrap_err();
        assert_eq!(error, "accepted: 10.0.0.1 without a prefix length");
        assert_eq!(ipv6_address("FE80::1"), Ok("fe80::1".to_owned()));
        assert!(ipv6_address("10.0.0.1").unwrap_err().starts_with("an IPv6 address"));
        assert_eq!(name_server("127.0.0.1"), Ok("127.0.0.1".to_owned()));
        assert!(name_server("dns").unwrap_err().contains("an IP address is expected"));
    }
}
