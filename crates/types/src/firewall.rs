//! Protocols, port ranges, remote addresses and limits of a domain's firewall.

use std::fmt;
use std::net::IpAddr;
use std::str::FromStr;

use ipnet::IpNet;

use crate::{Rejection, cidr};

/// The ranges that providers use for their own networks: private (RFC 1918), shared (RFC 6598), unique
/// local (RFC 4193) and site-local addresses (RFC 3879).
pub const PRIVATE_RANGES: [&str; 6] =
    ["10.0.0.0/8", "100.64.0.0/10", "172.16.0.0/12", "192.168.0.0/16", "fc00::/7", "fec0::/10"];
/// Maximum number of rules per domain.
pub const FIREWALL_RULES_MAX: usize = 64;
/// Maximum number of port ranges per rule.
pub const FIREWALL_RULE_PARTS_MAX: usize = 32;
/// Lowest bandwidth limit of an interface, in bits per second.
pub const BITS_PER_SECOND_MIN: u64 = 64_000;
/// Highest bandwidth limit that the kernel can enforce.
pub const BITS_PER_SECOND_MAX: u64 = 100_000_000_000;
/// Lowest limit of an interface, in packets a second.
pub const PACKETS_PER_SECOND_MIN: u64 = 10;
/// Highest limit of an interface, in packets a second.
pub const PACKETS_PER_SECOND_MAX: u64 = 100_000_000;

/// A single port or an inclusive range.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PortRange {
    /// The first port, from 1.
    pub first: u16,
    /// The last port, at least the first.
    pub last: u16,
}

impl FromStr for PortRange {
    type Err = Rejection;

    /// Parses `443`, `8000-8010`, or the iptables form `8000:8010`.
    fn from_str(text: &str) -> Result<Self, Rejection> {
        let rejection =
            || Rejection::new(text, "a port from 1 to 65535, or a range such as 8000-8010");
        let port = |text: &str| text.trim().parse::<u16>().ok().filter(|port| *port > 0);
        let (first, last) = text.split_once(['-', ':']).unwrap_or((text, text));
        let (first, last) = port(first).zip(port(last)).ok_or_else(rejection)?;
        if first > last {
            return Err(rejection());
        }
        Ok(Self { first, last })
    }
}

impl fmt::Display for PortRange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.first == self.last {
            true => write!(f, "{}", self.first),
            false => write!(f, "{}-{}", self.first, self.last),
        }
    }
}

/// The remote side of a connection: one address, or a prefix of any length.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Remote {
    network: IpAddr,
    prefix_length: u8,
}

impl Remote {
    /// Whether this is an IPv4 prefix.
    #[must_use]
    pub const fn is_ipv4(self) -> bool {
        self.network.is_ipv4()
    }

    /// Whether the address is in this prefix.
    #[must_use]
    pub fn contains(self, address: IpAddr) -> bool {
        IpNet::new(self.network, self.prefix_length).is_ok_and(|own| own.contains(&address))
    }

    /// Whether the prefix lies within one of the [`PRIVATE_RANGES`].
    #[must_use]
    pub fn is_private(self) -> bool {
        let mut ranges = PRIVATE_RANGES.iter().filter_map(|range| range.parse::<IpNet>().ok());
        ranges
            .any(|range| range.contains(&self.network) && range.prefix_len() <= self.prefix_length)
    }

    /// Whether the prefix has all addresses of its IP version.
    #[must_use]
    pub const fn is_everywhere(self) -> bool {
        self.prefix_length == 0
    }
}

impl FromStr for Remote {
    type Err = Rejection;

    /// Parses `203.0.113.7`, `10.0.0.0/8` or `2001:db8::/32`. Host bits are ignored.
    fn from_str(text: &str) -> Result<Self, Rejection> {
        let rejection =
            || Rejection::new(text, "an address or a subnet, such as 203.0.113.7 or 10.0.0.0/8");
        let cidr = cidr::parse(text).ok_or_else(rejection)?;
        Ok(Self { network: cidr.network(), prefix_length: cidr.prefix_len() })
    }
}

impl fmt::Display for Remote {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.network, self.prefix_length)
    }
}

/// The protocol number of an IP packet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct IpProtocol(pub u8);

/// Names from IANA's registry and `/etc/protocols`. A number is displayed with its first name.
const PROTOCOL_NAMES: &[(&str, u8)] = &[
    ("icmp", 1),
    ("igmp", 2),
    ("ipip", 4),
    ("ipencap", 4),
    ("tcp", 6),
    ("udp", 17),
    ("dccp", 33),
    ("ipv6", 41),
    ("6in4", 41),
    ("rsvp", 46),
    ("gre", 47),
    ("esp", 50),
    ("ah", 51),
    ("icmpv6", 58),
    ("ipv6-icmp", 58),
    ("eigrp", 88),
    ("ospf", 89),
    ("etherip", 97),
    ("pim", 103),
    ("ipcomp", 108),
    ("vrrp", 112),
    ("l2tp", 115),
    ("sctp", 132),
    ("udplite", 136),
    ("mpls-in-ip", 137),
];

impl FromStr for IpProtocol {
    type Err = Rejection;

    fn from_str(text: &str) -> Result<Self, Rejection> {
        let named = PROTOCOL_NAMES.iter().find(|(name, _)| name.eq_ignore_ascii_case(text.trim()));
        let number = named.map(|(_, number)| *number).or_else(|| text.trim().parse().ok());
        number.map(Self).ok_or_else(|| {
            Rejection::new(text, "a protocol such as gre, esp, ah or sctp, or a number up to 255")
        })
    }
}

impl fmt::Display for IpProtocol {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match PROTOCOL_NAMES.iter().find(|(_, number)| *number == self.0) {
            Some((name, _)) => f.write_str(name),
            None => self.0.fmt(f),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ports_are_one_or_a_range() {
        for (text, canonical) in
            [("22", "22"), (" 8000 - 8010 ", "8000-8010"), ("1:65535", "1-65535"), ("7-7", "7")]
        {
            assert_eq!(text.parse::<PortRange>().unwrap().to_string(), canonical);
        }
        for text in ["", "0", "65536", "http", "9-8", "1-", "-1", "1-2-3"] {
            assert!(text.parse::<PortRange>().is_err(), "{text}");
        }
    }

    #[test]
    fn protocols_have_a_name_or_a_number() {
        for (text, canonical) in [(" GRE", "gre"), ("50", "esp"), ("6in4", "ipv6"), ("253", "253")]
        {
            assert_eq!(text.parse::<IpProtocol>().unwrap().to_string(), canonical);
        }
        for text in ["", "256", "http", "-1", "47 accept"] {
            assert!(text.parse::<IpProtocol>().is_err(), "{text}");
        }
    }

    #[test]
    fn remotes_are_addresses_or_subnets() {
        for (text, canonical) in [
            ("203.0.113.7", "203.0.113.7/32"),
            ("10.1.2.3/8", "10.0.0.0/8"),
            ("1.2.3.4/0", "0.0.0.0/0"),
            (" 2001:DB8::1 / 32", "2001:db8::/32"),
            ("::/0", "::/0"),
        ] {
            assert_eq!(text.parse::<Remote>().unwrap().to_string(), canonical);
        }
        for text in ["", "host", "10.0.0.0/33", "10.0.0/8", "::/129", "10.0.0.0/"] {
            assert!(text.parse::<Remote>().is_err(), "{text}");
        }
    }
}
