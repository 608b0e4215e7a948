//! Subnets, interface addresses and address allocation.
//!
//! IPv4 and IPv6 share one 128-bit number space: an IPv4 address is represented by its IPv4-mapped
//! IPv6 address (`::ffff:10.0.0.1`), which is never assigned to an interface. The same code
//! therefore handles ranges and sets of both versions.

use std::fmt;
use std::net::{IpAddr, Ipv6Addr};
use std::ops::RangeInclusive;
use std::str::FromStr;

use crate::{AddressRange, FieldError, Rejection, cidr};

const ADDRESS_SYNTAX: &str = "an IPv4 or IPv6 unicast address, such as 10.0.0.5 or 2001:db8::5";

/// An address assignable to an interface: not multicast, loopback or unspecified.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct InterfaceAddress(IpAddr);

impl InterfaceAddress {
    /// The address as an `IpAddr`.
    #[must_use]
    pub const fn ip(self) -> IpAddr {
        self.0
    }

    /// Whether it is an IPv4 address.
    #[must_use]
    pub const fn is_ipv4(self) -> bool {
        self.0.is_ipv4()
    }

    /// Whether the address is in `fe80::/10`.
    #[must_use]
    pub const fn is_ipv6_link_local(self) -> bool {
        matches!(self.0, IpAddr::V6(address) if address.is_unicast_link_local())
    }

    /// The address in the number space shared by IPv4 and IPv6.
    #[must_use]
    pub fn number(self) -> u128 {
        number(self.0)
    }

    /// The inverse of [`Self::number`].
    #[must_use]
    pub fn from_number(number: u128) -> Option<Self> {
        address(number).try_into().ok()
    }
}

impl TryFrom<IpAddr> for InterfaceAddress {
    type Error = Rejection;

    fn try_from(address: IpAddr) -> Result<Self, Rejection> {
        let address = address.to_canonical();
        if is_assignable(address) {
            return Ok(Self(address));
        }
        Err(Rejection::new(address, ADDRESS_SYNTAX))
    }
}

impl FromStr for InterfaceAddress {
    type Err = Rejection;

    fn from_str(text: &str) -> Result<Self, Rejection> {
        let plain = text.trim();
        if let Some((address, _)) = plain.split_once('/')
            && let Ok(address) = address.parse::<Self>()
        {
            return Err(Rejection::new(text, format!("{address} without a prefix length")));
        }
        let address: IpAddr = plain.parse().map_err(|_| Rejection::new(text, ADDRESS_SYNTAX))?;
        address.try_into()
    }
}

impl fmt::Display for InterfaceAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// A subnet of IPv4 or IPv6.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Subnet {
    /// The network address, with all host bits zero.
    network: IpAddr,
    prefix_length: u8,
}

impl Subnet {
    /// Shortest prefix of an IPv4 subnet: 10.0.0.0/8 is the largest private one.
    pub const IPV4_PREFIX_MIN: u8 = 8;
    /// Shortest prefix of an IPv6 subnet: registries allocate no more to one provider.
    pub const IPV6_PREFIX_MIN: u8 = 16;

    /// Whether it is an IPv4 subnet.
    #[must_use]
    pub const fn is_ipv4(self) -> bool {
        self.network.is_ipv4()
    }

    /// The prefix length in bits.
    #[must_use]
    pub const fn prefix_length(self) -> u8 {
        self.prefix_length
    }

    /// The [numbers](InterfaceAddress::number) of all its addresses.
    #[must_use]
    pub fn addresses(self) -> RangeInclusive<u128> {
        let first = number(self.network);
        first..=first | host_bits(self.network, self.prefix_length)
    }

    /// The assignable addresses, as numbers. Excludes the IPv4 network and broadcast addresses and
    /// the IPv6 subnet-router anycast address (RFC 4291, 2.6.1). Subnets of one or two addresses
    /// reserve none (RFC 3021, RFC 6164).
    #[must_use]
    pub fn interface_addresses(self) -> RangeInclusive<u128> {
        let (first, last) = self.addresses().into_inner();
        match last - first {
            0 | 1 => first..=last,
            _ if self.is_ipv4() => first + 1..=last - 1,
            _ => first + 1..=last,
        }
    }

    /// Whether the subnet contains the address.
    #[must_use]
    pub fn contains(self, address: InterfaceAddress) -> bool {
        self.addresses().contains(&address.number())
    }

    /// Whether its addresses are routable on the Internet, and so unique across bridges and VLANs.
    /// Private, shared, link-local, benchmarking and documentation blocks are not.
    #[must_use]
    pub fn is_public(self) -> bool {
        match self.network {
            IpAddr::V4(ip) => {
                let is_special = matches!(ip.octets(), [100, 64..=127, ..] | [198, 18..=19, ..]);
                !(is_special || ip.is_private() || ip.is_link_local() || ip.is_documentation())
            }
            IpAddr::V6(ip) => {
                let is_documentation = matches!(ip.segments(), [0x2001, 0xdb8, ..] | [0x3fff, ..]);
                ip.segments()[0] >> 13 == 1 && !is_documentation
            }
        }
    }

    /// Whether the two have an address in common.
    #[must_use]
    pub fn overlaps(self, other: Self) -> bool {
        self.addresses().contains(&number(other.network))
            || other.addresses().contains(&number(self.network))
    }
}

impl FromStr for Subnet {
    type Err = Rejection;

    /// `10.0.0.0/24`, `10.0.0.0/255.255.255.0` or `2001:db8::/64`.
    fn from_str(text: &str) -> Result<Self, Rejection> {
        let rejection = || {
            let accepted = format!(
                "a subnet such as 10.0.0.0/24 or 2001:db8::/64, with a prefix of {} to 32 (IPv4) or \
                 {} to 128 (IPv6)",
                Self::IPV4_PREFIX_MIN,
                Self::IPV6_PREFIX_MIN
            );
            Rejection::new(text, accepted)
        };
        let cidr = cidr::parse_subnet(text).ok_or_else(rejection)?;
        let (address, prefix_length) = (cidr.addr(), cidr.prefix_len());
        let shortest = match address {
            IpAddr::V4(_) => Self::IPV4_PREFIX_MIN,
            IpAddr::V6(_) => Self::IPV6_PREFIX_MIN,
        };
        if prefix_length < shortest || !is_assignable(address) || is_link_local(address) {
            return Err(rejection());
        }
        let network = cidr.network();
        let subnet = Self { network, prefix_length };
        if network != address {
            return Err(Rejection::new(text, subnet.to_string()));
        }
        Ok(subnet)
    }
}

impl fmt::Display for Subnet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.network, self.prefix_length)
    }
}

/// A network's allocation range and gateway for one IP version.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AddressPool {
    subnet: Subnet,
    gateway: Option<InterfaceAddress>,
    first: u128,
    last: u128,
}

impl AddressPool {
    /// Validates a network's settings. Empty strings mean no gateway and the whole subnet.
    ///
    /// # Errors
    /// `subnet`, `gateway`, `first_address` or `last_address` is invalid.
    pub fn new(
        subnet: &str,
        gateway: &str,
        first_address: &str,
        last_address: &str,
    ) -> Result<Self, FieldError> {
        let subnet: Subnet = subnet.parse().map_err(|error: Rejection| error.at("subnet"))?;
        let (lowest, highest) = subnet.interface_addresses().into_inner();
        let version = if subnet.is_ipv4() { "IPv4" } else { "IPv6" };
        let gateway = match gateway {
            "" => None,
            text => {
                let accepted = || {
                    let (lowest, highest) = (address(lowest), address(highest));
                    let accepted = format!(
                        "an {version} address: from {lowest} to {highest}, or outside of {subnet}"
                    );
                    Rejection::new(text, accepted).at("gateway")
                };
                let gateway: InterfaceAddress = text.parse().map_err(|_| accepted())?;
                let is_host = (lowest..=highest).contains(&gateway.number());
                if gateway.is_ipv4() != subnet.is_ipv4() || subnet.contains(gateway) != is_host {
                    return Err(accepted());
                }
                Some(gateway)
            }
        };
        if lowest == highest && gateway.is_none() {
            let accepted = format!("a gateway, because {subnet} has only one address");
            return Err(FieldError::new("gateway", "", accepted));
        }
        let whole = Self { subnet, gateway, first: lowest, last: highest };
        let (least, most) = whole.assignable().into_inner();
        let bound = |field: &str, text: &str, default: u128, from: u128| match text {
            "" => Ok(default),
            _ => match text.parse::<InterfaceAddress>() {
                Ok(bound) if (from..=most).contains(&bound.number()) => Ok(bound.number()),
                _ => {
                    let (from, to) = (address(from), address(most));
                    let accepted = format!("an address from {from} to {to}, or empty");
                    Err(FieldError::new(field, text, accepted))
                }
            },
        };
        let first = bound("first_address", first_address, lowest, least)?;
        let last = bound("last_address", last_address, highest.max(first), first)?;
        Ok(Self { first, last, ..whole })
    }

    /// The numbers that a range may include. Individually routed IPv4 addresses have no network or
    /// broadcast address.
    #[must_use]
    pub fn assignable(&self) -> RangeInclusive<u128> {
        match self.subnet.is_ipv4() && self.is_routed_singly() {
            true => self.subnet.addresses(),
            false => self.subnet.interface_addresses(),
        }
    }

    /// The subnet.
    #[must_use]
    pub const fn subnet(&self) -> Subnet {
        self.subnet
    }

    /// The default gateway.
    #[must_use]
    pub const fn gateway(&self) -> Option<InterfaceAddress> {
        self.gateway
    }

    /// The first allocatable address.
    #[must_use]
    pub fn first(&self) -> IpAddr {
        address(self.first)
    }

    /// The last allocatable address.
    #[must_use]
    pub fn last(&self) -> IpAddr {
        address(self.last)
    }

    /// The allocation range as [numbers](InterfaceAddress::number). It may include the gateway.
    #[must_use]
    pub const fn addresses(&self) -> RangeInclusive<u128> {
        self.first..=self.last
    }

    /// The lowest address that may be given to another interface; None when all are in use.
    ///
    /// For a used number, `in_use` returns the end of its run of used numbers, so that each run is
    /// skipped in one step.
    pub fn lowest_free(&self, in_use: impl Fn(u128) -> Option<u128>) -> Option<InterfaceAddress> {
        AddressRange::from(self).lowest_free(in_use)
    }

    /// Whether addresses are routed individually because the gateway is outside the subnet. A
    /// link-local IPv6 gateway counts as on-link.
    #[must_use]
    pub fn is_routed_singly(&self) -> bool {
        self.gateway
            .is_some_and(|gateway| !gateway.is_ipv6_link_local() && !self.subnet.contains(gateway))
    }

    /// The prefix length to configure on interfaces.
    #[must_use]
    pub fn interface_prefix_length(&self) -> u8 {
        match self.is_routed_singly() {
            false => self.subnet.prefix_length(),
            true if self.subnet.is_ipv4() => 32,
            true => 128,
        }
    }
}

pub(crate) fn number(address: IpAddr) -> u128 {
    let ip = match address {
        IpAddr::V4(ip) => ip.to_ipv6_mapped(),
        IpAddr::V6(ip) => ip,
    };
    ip.into()
}

/// The inverse of [`number`].
pub(crate) fn address(number: u128) -> IpAddr {
    IpAddr::V6(Ipv6Addr::from(number)).to_canonical()
}

/// The host mask. The prefix length must not be 0.
fn host_bits(address: IpAddr, prefix_length: u8) -> u128 {
    let length = if address.is_ipv4() { 32 } else { 128 };
    (1 << (length - prefix_length)) - 1
}

/// Whether the address is assignable: not in 0.0.0.0/8, 127.0.0.0/8, 224.0.0.0/3, ff00::/8 or ::/16
/// (loopback, unspecified, IPv4-mapped).
fn is_assignable(address: IpAddr) -> bool {
    match address {
        IpAddr::V4(ip) => matches!(ip.octets()[0], 1..=126 | 128..=223),
        IpAddr::V6(ip) => ip.segments()[0] != 0 && !ip.is_multicast(),
    }
}

/// Link-local IPv6 addresses are self-assigned, so they cannot be allocated.
fn is_link_local(address: IpAddr) -> bool {
    matches!(address, IpAddr::V6(ip) if ip.is_unicast_link_local())
}

/// Whether a validated address, range or subnet is of IPv6, without the cost of parsing it.
#[must_use]
pub fn is_ipv6_text(text: &str) -> bool {
    text.contains(':')
}

#[cfg(test)]
mod tests {
    use super::*;

    fn subnet(text: &str) -> Subnet {
        text.parse().unwrap()
    }

    fn ends(range: RangeInclusive<u128>) -> (String, String) {
        (address(*range.start()).to_string(), address(*range.end()).to_string())
    }

    #[test]
    fn subnets_are_read_as_people_write_them() {
        for (text, canonical) in [
            ("10.0.0.0/24", "10.0.0.0/24"),
            (" 10.0.0.0 / 24 ", "10.0.0.0/24"),
            ("10.0.0.0/255.255.255.0", "10.0.0.0/24"),
            ("203.0.113.7/32", "203.0.113.7/32"),
            ("2001:DB8:0::/64", "2001:db8::/64"),
            ("fd00:0:0:1:0:0:0:0/64", "fd00:0:0:1::/64"),
        ] {
            assert_eq!(subnet(text).to_string(), canonical, "{text}");
        }
        for (host, meant) in [
            ("10.0.0.5/24", "10.0.0.0/24"),
            ("10.0.0.5/255.255.0.0", "10.0.0.0/16"),
            ("2001:db8::1/64", "2001:db8::/64"),
        ] {
            assert_eq!(host.parse::<Subnet>().unwrap_err().accepted, meant, "{host}");
        }
        for bad in [
            "",
            "10.0.0.0",
            "10.0.0.0/",
            "10.0.0.0/33",
            "10.0.0.0/+8",
            "10.0.0.0/255.0.255.0",
            "10.0.0/24",
            "0.0.0.0/0",
            "12.0.0.0/7",
            "127.0.0.0/8",
            "224.0.0.0/24",
            "::/0",
            "::ffff:10.0.0.0/120",
            "2001::/15",
            "2001:db8::/129",
            "2001:db8::/255.255.0.0",
            "fe80::/64",
            "ff02::/64",
        ] {
            let error = bad.parse::<Subnet>().unwrap_err();
            assert!(error.accepted.starts_with("a subnet such as 10.0.0.0/24"), "{bad}: {error}");
        }
    }

    #[test]
    fn addresses_are_read_as_people_write_them() {
        for (text, canonical) in [
            (" 10.0.0.5", "10.0.0.5"),
            ("2001:DB8:0:0::5", "2001:db8::5"),
            ("::ffff:10.0.0.5", "10.0.0.5"),
            ("fe80::1", "fe80::1"),
        ] {
            let address: InterfaceAddress = text.parse().unwrap();
            assert_eq!(address.to_string(), canonical, "{text}");
            assert_eq!(super::address(address.number()), address.ip());
        }
        let error = "10.0.0.5/24".parse::<InterfaceAddress>().unwrap_err();
        assert_eq!(error.accepted, "10.0.0.5 without a prefix length");
        for bad in ["", "web", "10.0.0", "010.0.0.1", "0.0.0.0", "127.0.0.1", "255.255.255.255"]
            .into_iter()
            .chain(["::", "::1", "ff02::1", "fe80::1%eth0", "224.0.0.1", "a/24"])
        {
            let error = bad.parse::<InterfaceAddress>().unwrap_err();
            assert!(
                error.accepted.starts_with("an IPv4 or IPv6 unicast address"),
                "{bad}: {error}"
            );
        }
    }

    #[test]
    fn reserved_addresses_are_not_assignable() {
        for (text, first, last) in [
            ("10.0.0.0/24", "10.0.0.1", "10.0.0.254"),
            ("10.0.0.0/30", "10.0.0.1", "10.0.0.2"),
            ("10.0.0.0/31", "10.0.0.0", "10.0.0.1"),
            ("10.0.0.7/32", "10.0.0.7", "10.0.0.7"),
            ("2001:db8::/64", "2001:db8::1", "2001:db8::ffff:ffff:ffff:ffff"),
            ("2001:db8::/127", "2001:db8::", "2001:db8::1"),
        ] {
            assert_eq!(ends(subnet(text).interface_addresses()), (first.into(), last.into()));
        }
    }

    #[test]
    fn subnets_overlap_when_one_holds_the_other() {
        for (a, b, expected) in [
            ("10.0.0.0/24", "10.0.0.0/24", true),
            ("10.0.0.0/16", "10.0.5.0/24", true),
            ("10.0.0.0/24", "10.0.1.0/24", false),
            ("2001:db8::/32", "2001:db8:5::/64", true),
            ("2001:db8::/64", "2001:db8:0:1::/64", false),
            ("10.0.0.0/8", "2001:db8::/64", false),
        ] {
            let (a, b) = (subnet(a), subnet(b));
            assert_eq!((a.overlaps(b), b.overlaps(a)), (expected, expected), "{a} {b}");
        }
    }

    /// The gateway's location determines the on-link prefix.
    #[test]
    fn a_gateway_outside_the_subnet_gives_host_prefixes() {
        for (subnet, gateway, prefix_length) in [
            ("10.0.0.0/24", "", 24),
            ("10.0.0.0/24", "10.0.0.1", 24),
            ("203.0.113.0/29", "10.0.0.1", 32),
            ("203.0.113.7/32", "169.254.0.1", 32),
            ("10.0.0.0/31", "10.0.0.0", 31),
            ("2001:db8::/64", "2001:db8::1", 64),
            ("2001:db8::/64", "fe80::1", 64),
            ("2001:db8::/64", "2001:db8:1::1", 128),
        ] {
            let pool = AddressPool::new(subnet, gateway, "", "").unwrap();
            assert_eq!(pool.interface_prefix_length(), prefix_length, "{subnet} {gateway}");
        }
    }

    #[test]
    fn a_pool_that_is_refused_names_the_field() {
        for (parts, field, accepted) in [
            (["10.0.0.1/24", "", "", ""], "subnet", "10.0.0.0/24"),
            (["10.0.0.0/24", "10.0.0.0", "", ""], "gateway", "from 10.0.0.1 to 10.0.0.254, or"),
            (["10.0.0.0/24", "10.0.0.255", "", ""], "gateway", "outside of 10.0.0.0/24"),
            (["10.0.0.0/24", "fe80::1", "", ""], "gateway", "an IPv4 address"),
            (["2001:db8::/64", "10.0.0.1", "", ""], "gateway", "an IPv6 address"),
            (["10.0.0.7/32", "", "", ""], "gateway", "has only one address"),
            (["10.0.0.0/24", "", "10.0.1.1", ""], "first_address", "10.0.0.1 to 10.0.0.254"),
            (["10.0.0.0/24", "", "", "10.0.0.255"], "last_address", "10.0.0.1 to 10.0.0.254"),
            (["10.0.0.0/24", "", "10.0.0.9", "10.0.0.8"], "last_address", "10.0.0.9 to 10.0.0.254"),
        ] {
            let [subnet, gateway, first, last] = parts;
            let error = AddressPool::new(subnet, gateway, first, last).unwrap_err();
            assert_eq!(error.field, field, "{parts:?}: {error}");
            assert!(error.accepted.contains(accepted), "{parts:?}: {error}");
        }
    }

    /// A million used addresses in a /64 are skipped without a linear scan.
    #[test]
    fn the_lowest_free_address_is_found_in_few_steps() {
        let pool = AddressPool::new("2001:db8::/64", "", "", "").unwrap();
        let first = pool.first;
        let steps = std::cell::Cell::new(0);
        let free = pool.lowest_free(|number| {
            steps.set(steps.get() + 1);
            (number < first + 1_000_000).then_some(first + 999_999)
        });
        assert_eq!(free.unwrap().number(), first + 1_000_000);
        assert_eq!(steps.get(), 2);
        assert_eq!(pool.lowest_free(|_| Some(pool.last)), None);
    }
}
