//! The `ADDRESS/LENGTH` notation, shared by subnets and firewall rules.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

/// An address with a prefix length. Host bits may be set.
#[derive(Clone, Copy)]
pub(crate) struct Cidr {
    pub(crate) address: IpAddr,
    pub(crate) prefix_length: u8,
}

impl Cidr {
    /// Parses `ADDRESS[/LENGTH]`. Without a length, the prefix is the whole address.
    pub(crate) fn parse(text: &str) -> Option<Self> {
        let mut parts = text.splitn(2, '/').map(str::trim);
        let address: IpAddr = parts.next()?.parse().ok()?;
        let bits = if address.is_ipv4() { 32 } else { 128 };
        let prefix_length = parts.next().map_or(Ok(bits), str::parse).ok()?;
        (prefix_length <= bits).then_some(Self { address, prefix_length })
    }

    /// Parses `ADDRESS/LENGTH` or, for IPv4, `ADDRESS/NETMASK`.
    pub(crate) fn parse_subnet(text: &str) -> Option<Self> {
        let (address, suffix) = text.split_once('/')?;
        if suffix.trim().bytes().all(|byte| byte.is_ascii_digit()) {
            return Self::parse(text);
        }
        let address = IpAddr::V4(address.trim().parse().ok()?);
        let mask = suffix.trim().parse::<Ipv4Addr>().ok()?.to_bits();
        let is_contiguous = mask.leading_ones() + mask.trailing_zeros() == u32::BITS;
        is_contiguous.then_some(Self { address, prefix_length: mask.leading_ones() as u8 })
    }

    /// The address with its host bits cleared.
    pub(crate) fn network(self) -> IpAddr {
        let length = u32::from(self.prefix_length);
        match self.address {
            IpAddr::V4(ip) => (ip & !Ipv4Addr::from(u32::MAX.unbounded_shr(length))).into(),
            IpAddr::V6(ip) => (ip & !Ipv6Addr::from(u128::MAX.unbounded_shr(length))).into(),
        }
    }
}
