//! The addresses of an order: the networks that supply them, their allocation and their stock.
//!
//! An interface gets one address from each IP version of its network, and any additional IPv4
//! addresses from there too. If that network does not have the plan's IPv6 prefix length, the prefix
//! comes from another routed network instead. A network has only one length, so that prefixes cannot
//! overlap (I9).

use drover_proto::v1::{Address, Network, NetworkInterface, NetworkMode, NodeState};
use drover_types::{NetworkId, Rejection};

use super::address::add_to_interface;
use super::order::PRIMARY_FIELD;
use crate::model::{FloatingAddressRecord, NetworkNeeds, NetworkPool, NodeRecord, network_pools};
use crate::store::Versioned;
use crate::workflows::base::context::Context;
use crate::workflows::base::refusal::Refusal;
use crate::workflows::network::{Addressing, FreeAddresses, floating};

/// The networks from which an interface gets its addresses.
pub(super) struct Supply<'a> {
    network: &'a Network,
    /// Tried in this order for the IPv6 prefix. Empty if `network` suffices.
    prefix_networks: Vec<&'a Network>,
}

impl<'a> Supply<'a> {
    /// Finds the networks for an interface in `networks/{id}` on one of `nodes`, with a prefix of
    /// this length unless that is 0.
    ///
    /// # Errors
    /// The network does not exist, or none has such prefixes.
    pub(super) fn find<'n>(
        cx: &Context<'a>,
        name: &str,
        prefix_length: u32,
        nodes: impl Iterator<Item = &'n NodeRecord>,
    ) -> Result<Self, Refusal> {
        let world = cx.world;
        let network = world.network(name).ok_or_else(|| Refusal::NotFound { name: name.into() })?;
        if prefix_length == 0 || has_prefixes(network, prefix_length) {
            return Ok(Self { network, prefix_networks: Vec::new() });
        }
        let others = world.addresses.networks_on(network.into());
        let others = others.filter_map(|id| world.network(&id.name()));
        let mut others: Vec<_> =
            others.filter(|other| has_prefixes(other, prefix_length)).collect();
        // The prefix must not keep the domain from any node that its own network allows.
        let own = NetworkNeeds::of_network(network);
        let nodes: Vec<_> = nodes
            .filter(|node| node.state() != NodeState::Dead)
            .filter(|node| own.unmet_by(node, cx.observed).is_none())
            .collect();
        others.retain(|other| {
            let needs = NetworkNeeds::of_network(other);
            nodes.iter().all(|node| needs.unmet_by(node, cx.observed).is_none())
        });
        if others.is_empty() {
            let expected = format!(
                "a ROUTED network with the plan's ipv6_prefix_length of {prefix_length}, or a ROUTED \
                 network whose nodes in this location are all in another one with that length"
            );
            return Err(Rejection::new(name, expected).at("network").into());
        }
        Ok(Self { network, prefix_networks: others })
    }

    /// Whether a new interface gets an address from this pool of its own network. It always needs one.
    fn uses(&self, pool: &NetworkPool) -> bool {
        pool.is_ipv4() || self.prefix_networks.is_empty() || self.network.subnet.is_empty()
    }

    /// An interface without addresses, which has the same needs of a node as an allocated one.
    pub(super) fn template(&self) -> NetworkInterface {
        let Network { name, bridge, vlan, mtu, .. } = self.network;
        let other =
            |other: &&Network| Address { network: other.name.clone(), ..Address::default() };
        NetworkInterface {
            network: name.clone(),
            bridge: bridge.clone(),
            vlan: *vlan,
            mtu: *mtu,
            from_other_networks: self.prefix_networks.first().map(other).into_iter().collect(),
            ..NetworkInterface::default()
        }
    }

    /// Allocates a new interface. Primary addresses take the place of new ones.
    pub(super) fn interface(
        &self,
        cx: &Context<'_>,
        addressing: &mut Addressing<'_>,
        choices: &super::order::Choices,
        primary: &[&Versioned<FloatingAddressRecord>],
    ) -> Result<NetworkInterface, Refusal> {
        let network = self.network.name.clone();
        let mut nic = NetworkInterface { network, ..NetworkInterface::default() };
        let allocates = |ipv6: bool| {
            let mut given = primary.iter().flat_map(|row| &row.value.floating_address);
            given.all(|given| given.ipv6 != ipv6) && !choices.is_without(ipv6)
        };
        addressing.interface_from("domain.spec.interfaces[0]", &mut nic, |pool| {
            self.uses(pool) && allocates(!pool.is_ipv4())
        })?;
        for row in primary {
            floating::primary::add(cx, addressing, PRIMARY_FIELD, &mut nic, &row.value)?;
        }
        for _ in 0..choices.add_ons.ipv4_addresses {
            self.add_ipv4(cx, addressing, &mut nic)?;
        }
        if !self.prefix_networks.is_empty() && allocates(true) {
            self.add_prefix(cx, addressing, &mut nic)?;
        }
        // Anti-spoofing does not restrict an interface without addresses.
        if nic.addresses.is_empty() {
            let field = if choices.without_ipv4 { "without_ipv4" } else { "without_ipv6" };
            let expected = "false, because the network has no other IP version: for a server without a \
                            public address, set both without_ipv4 and without_ipv6";
            return Err(drover_types::Rejection::new(true, expected).at(field).into());
        }
        Ok(nic)
    }

    /// Adds an IPv4 address to an interface, and returns it.
    pub(super) fn add_ipv4(
        &self,
        cx: &Context<'_>,
        addressing: &mut Addressing<'_>,
        nic: &mut NetworkInterface,
    ) -> Result<String, Refusal> {
        if self.network.nat.is_some() {
            let expected = "0 for a domain that shares its IPv4 address";
            return Err(Rejection::new("more", expected).at("add_ons.ipv4_addresses").into());
        }
        let added = addressing.another(nic, &id_of(self.network), None, false)?;
        add_to_interface(cx.world, nic, &added);
        Ok(added.address)
    }

    /// Adds an IPv6 prefix to an interface, and returns its address in that prefix.
    pub(super) fn add_prefix(
        &self,
        cx: &Context<'_>,
        addressing: &mut Addressing<'_>,
        nic: &mut NetworkInterface,
    ) -> Result<String, Refusal> {
        let (last, earlier) = self.prefix_networks.split_last().unwrap_or((&self.network, &[]));
        let mut take = |network: &Network| addressing.another(nic, &id_of(network), None, true);
        let found = earlier.iter().find_map(|network| take(network).ok());
        let added = found.map_or_else(|| take(last), Ok)?;
        add_to_interface(cx.world, nic, &added);
        Ok(added.address)
    }

    /// The number of times that [`Self::interface`] can succeed.
    pub(super) fn count(
        &self,
        more_ipv4: u32,
        mut free: impl FnMut(&'a Network, &NetworkPool) -> FreeAddresses,
    ) -> u64 {
        if more_ipv4 > 0 && (self.network.subnet.is_empty() || self.network.nat.is_some()) {
            return 0;
        }
        let mut count = u64::MAX;
        let pools = network_pools(self.network);
        for (index, pool) in pools.iter().filter(|pool| self.uses(pool)).enumerate() {
            let FreeAddresses { for_any_mac, fixed_macs } = free(self.network, pool);
            let each = if pool.is_ipv4() { 1 + u64::from(more_ipv4) } else { 1 };
            // Only an interface's first address can still choose its MAC address.
            let fixed = if index == 0 && each == 1 { fixed_macs } else { 0 };
            count = count.min((for_any_mac / each).saturating_add(fixed));
        }
        let prefixes = self
            .prefix_networks
            .iter()
            .filter_map(|network| Some(free(network, network_pools(network).last()?).for_any_mac));
        prefixes.reduce(u64::saturating_add).map_or(count, |prefixes| prefixes.min(count))
    }
}

fn has_prefixes(network: &Network, length: u32) -> bool {
    network.mode() == NetworkMode::Routed
        && network_pools(network).iter().any(|pool| !pool.is_ipv4() && pool.route().0 == length)
}

fn id_of(network: &Network) -> NetworkId {
    NetworkId::trusted(NetworkId::bare(&network.name))
}
