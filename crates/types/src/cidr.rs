//! The `ADDRESS/LENGTH` notation, shared by subnets and firewall rules. Unlike `ipnet`'s parser, these
//! accept spaces around the parts. Host bits may be set.

use std::net::{IpAddr, Ipv4Addr};

use ipnet::{IpNet, Ipv4Net};

/// Parses `ADDRESS[/LENGTH]`. Without a length, the prefix is the whole address.
pub(crate) fn parse(text: &str) -> Option<IpNet> {
    let mut parts = text.splitn(2, '/').map(str::trim);
    let address: IpAddr = parts.next()?.parse().ok()?;
    match parts.next() {
        Some(length) => IpNet::new(address, length.parse().ok()?).ok(),
        None => Some(address.into()),
    }
}

/// Parses `ADDRESS/LENGTH` or, for IPv4, `ADDRESS/NETMASK`.
pub(crate) fn parse_subnet(text: &str) -> Option<IpNet> {
    let (address, suffix) = text.split_once('/')?;
    let Ok(mask) = suffix.trim().parse::<Ipv4Addr>() else {
        return parse(text).filter(|_| suffix.trim().bytes().all(|byte| byte.is_ascii_digit()));
    };
    Ipv4Net::with_netmask(address.trim().parse().ok()?, mask).ok().map(IpNet::V4)
}
