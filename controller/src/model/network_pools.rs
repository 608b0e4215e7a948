//! A network's addresses, parsed for allocation.

use std::net::Ipv6Addr;

use drover_proto::v1::Network;
use drover_types::{AddressPool, AddressRange, InterfaceAddress, Subnet};

/// The addresses of one IP version in a network.
///
/// A routed network allocates IPv6 by the prefix. Its ranges then consist of the prefixes that lie
/// completely within the configured ones, and a reserved or blocked address withholds its prefix.
/// The IPv4 ranges of a NAT network end with the last address that has ports.
#[derive(Clone, Debug)]
pub struct NetworkPool {
    /// The subnet and gateway.
    pub pool: AddressPool,
    /// The addresses that can be requested, unless they are blocked. Sorted.
    pub ranges: Vec<AddressRange>,
    /// The addresses that are not assigned again.
    pub blocked: Vec<AddressRange>,
    /// The ranges without reserved and blocked addresses. Sorted.
    pub automatic: Vec<AddressRange>,
    /// Each allocation takes 2 to this power addresses. 0 except for IPv6 prefixes.
    pub host_bits: u32,
    is_routed: bool,
}

/// The pools of a validated network, IPv4 first.
#[must_use]
pub fn network_pools(network: &Network) -> Vec<NetworkPool> {
    let ipv4 = AddressPool::new(
        &network.subnet,
        &network.gateway,
        &network.first_address,
        &network.last_address,
    );
    let ipv6 = AddressPool::new(
        &network.ipv6_subnet,
        &network.ipv6_gateway,
        &network.ipv6_first_address,
        &network.ipv6_last_address,
    );
    [ipv4, ipv6].into_iter().flatten().map(|pool| NetworkPool::new(pool, network)).collect()
}

/// See [`NetworkPool::host_bits`].
pub(super) fn ipv6_host_bits(network: &Network) -> u32 {
    let length = network.routing.as_ref().map(|routing| routing.ipv6_prefix_length);
    length.filter(|length| (1..128).contains(length)).map_or(0, |length| 128 - length)
}

impl NetworkPool {
    fn new(pool: AddressPool, network: &Network) -> Self {
        let parse = |texts: &[String]| -> Vec<AddressRange> {
            let ranges = texts.iter().filter_map(|text| text.parse::<AddressRange>().ok());
            ranges.filter_map(|range| range.within(&pool.assignable())).collect()
        };
        let host_bits = if pool.subnet().is_ipv4() { 0 } else { ipv6_host_bits(network) };
        let (mut ranges, mut blocked) = (parse(&network.ranges), parse(&network.blocked));
        let mut reserved = parse(&network.reserved);
        if ranges.is_empty() {
            ranges.push((&pool).into());
        }
        if let Some(nat) = network.nat.as_ref().filter(|_| pool.subnet().is_ipv4()) {
            let mapped = super::nat::mapped(nat, pool.subnet());
            ranges = ranges.iter().filter_map(|range| range.within(&mapped)).collect();
        }
        if host_bits > 0 {
            let (subnet, mask) = (pool.subnet(), (1 << host_bits) - 1);
            // No interface lists a prefix's first address, so a range need not include it.
            ranges = aligned(subnet, &ranges, |first, last| {
                ((first - 1 + mask) & !mask, ((last + 1) & !mask) - 1)
            });
            for withheld in [&mut blocked, &mut reserved] {
                *withheld = aligned(subnet, withheld, |first, last| (first & !mask, last | mask));
            }
        }
        let mut automatic = ranges.clone();
        for withheld in reserved.iter().chain(&blocked) {
            automatic = automatic.iter().flat_map(|range| range.without(*withheld)).collect();
        }
        Self { pool, ranges, blocked, automatic, host_bits, is_routed: network.routing.is_some() }
    }

    /// The IPv6 prefix that is routed to an interface with this address of the pool.
    #[must_use]
    pub fn prefix_of(&self, address: InterfaceAddress) -> Option<Subnet> {
        if !self.is_routed || self.is_ipv4() {
            return None;
        }
        let first = Ipv6Addr::from(address.number() >> self.host_bits << self.host_bits);
        format!("{first}/{}", 128 - self.host_bits).parse().ok()
    }

    /// Whether the addresses are IPv4 addresses.
    #[must_use]
    pub fn is_ipv4(&self) -> bool {
        self.pool.subnet().is_ipv4()
    }

    /// The prefix length and gateway for interfaces.
    #[must_use]
    pub fn route(&self) -> (u32, String) {
        let gateway = self.pool.gateway().map(|gateway| gateway.to_string());
        let prefix_length = match self.is_routed {
            false => self.pool.interface_prefix_length().into(),
            true if self.is_ipv4() => 32,
            true => 128 - self.host_bits,
        };
        (prefix_length, gateway.unwrap_or_default())
    }

    /// Whether the address is in a range, and is not the gateway.
    #[must_use]
    pub fn offers(&self, address: InterfaceAddress) -> bool {
        contains(&self.ranges, address) && self.pool.gateway() != Some(address)
    }

    /// Whether the address is blocked.
    #[must_use]
    pub fn blocks(&self, address: InterfaceAddress) -> bool {
        contains(&self.blocked, address)
    }

    /// Whether the address may be assigned without a request for it.
    #[must_use]
    pub fn allocates(&self, address: InterfaceAddress) -> bool {
        contains(&self.automatic, address)
    }

    /// The ranges, for a message.
    #[must_use]
    pub fn describe(&self) -> String {
        let ends = self.ranges.iter().map(|range| range.ends());
        ends.map(|[first, last]| format!("from {first} to {last}")).collect::<Vec<_>>().join(" or ")
    }
}

/// Moves the ends of each range, and drops those that become empty.
fn aligned(
    subnet: Subnet,
    ranges: &[AddressRange],
    align: impl Fn(u128, u128) -> (u128, u128),
) -> Vec<AddressRange> {
    let Ok(whole) = subnet.to_string().parse::<AddressRange>() else { return Vec::new() };
    let ends = ranges.iter().map(|range| range.numbers().into_inner());
    let ends = ends.map(|(first, last)| align(first, last));
    ends.filter_map(|(first, last)| whole.within(&(first..=last))).collect()
}

fn contains(ranges: &[AddressRange], address: InterfaceAddress) -> bool {
    ranges.iter().any(|range| range.numbers().contains(&address.number()))
}
