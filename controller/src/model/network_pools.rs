//! A network's addresses, parsed for allocation.

use drover_proto::v1::Network;
use drover_types::{AddressPool, AddressRange, InterfaceAddress};

/// The addresses of one IP version in a network.
#[derive(Clone, Debug)]
pub struct NetworkPool {
    /// The subnet and gateway.
    pub pool: AddressPool,
    /// The addresses that can be requested, unless they are blocked. Sorted, and never empty.
    pub ranges: Vec<AddressRange>,
    /// The addresses that are not assigned again.
    pub blocked: Vec<AddressRange>,
    /// The ranges without reserved and blocked addresses. Sorted.
    pub automatic: Vec<AddressRange>,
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

impl NetworkPool {
    fn new(pool: AddressPool, network: &Network) -> Self {
        let parse = |texts: &[String]| -> Vec<AddressRange> {
            let ranges = texts.iter().filter_map(|text| text.parse::<AddressRange>().ok());
            ranges.filter_map(|range| range.within(&pool.assignable())).collect()
        };
        let (mut ranges, blocked) = (parse(&network.ranges), parse(&network.blocked));
        if ranges.is_empty() {
            ranges.push((&pool).into());
        }
        let mut automatic = ranges.clone();
        for withheld in parse(&network.reserved).iter().chain(&blocked) {
            automatic = automatic.iter().flat_map(|range| range.without(*withheld)).collect();
        }
        Self { pool, ranges, blocked, automatic }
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
        (self.pool.interface_prefix_length().into(), gateway.unwrap_or_default())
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

fn contains(ranges: &[AddressRange], address: InterfaceAddress) -> bool {
    ranges.iter().any(|range| range.numbers().contains(&address.number()))
}
