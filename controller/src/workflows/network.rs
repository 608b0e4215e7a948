//! Networks and address allocation.
//!
//! A domain holds an address for as long as its row lists it. Addresses are unique per bridge,
//! whether allocated or specified by the user; [`AddressIndex`](crate::model::AddressIndex) tracks
//! those in use. The gateways and name servers of all networks on the bridge are never allocated.
//!
//! # Concurrent allocation
//!
//! Transactions can guard rows, but not addresses. A transaction that assigns an address therefore
//! also writes rows that any competing transaction would write:
//!
//! - the rows of all networks on the bridge whose subnet contains the address;
//! - the cluster's row, if there is no such network or the user specified a MAC address.
//!
//! Creating a network also writes the cluster's row, which invalidates decisions made without it.
//! If two transactions assign the same address, the second fails its guard and is retried on the
//! updated rows.

use std::collections::BTreeSet;

use drover_proto::v1::{Address, Finding, Network, NetworkInterface};
use drover_types::{
    ADDRESSES_MAX, AddressPool, DomainId, InterfaceAddress, MacAddress, NetworkId, Reason,
    Rejection,
};

use super::base::checks::{check_etag, etag};
use super::base::context::Context;
use super::base::refusal::Refusal;
use super::base::time::timestamp;
use super::base::version_gate::require_version;
use crate::model::{AddressUser, CLUSTER_KEY, ClusterRecord, NetworkRecord, World};
use crate::scheduler::listed;
use crate::store::{Txn, Versioned};
use crate::version::ClusterVersion;

/// The maximum number of domains named in an error.
const NAMED_MAX: usize = 20;

/// The address pools of a validated network, IPv4 first.
#[must_use]
pub fn pools(network: &Network) -> Vec<AddressPool> {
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
    [ipv4, ipv6].into_iter().flatten().collect()
}

/// Allocates addresses for a domain's interfaces, one interface at a time.
pub struct Addressing<'a> {
    cx: Context<'a>,
    macs: BTreeSet<MacAddress>,
    /// The bridges and addresses assigned to this domain so far.
    given: Vec<(String, InterfaceAddress)>,
    /// The interfaces of orphans, which hold addresses without a record.
    orphans: Vec<&'a NetworkInterface>,
    /// The networks whose rows the transaction writes.
    networks: BTreeSet<NetworkId>,
    /// Whether the transaction writes the cluster's row.
    writes_cluster: bool,
}

impl<'a> Addressing<'a> {
    /// Creates an allocator with no pending allocations.
    #[must_use]
    pub fn new(cx: &Context<'a>) -> Self {
        Self {
            cx: *cx,
            macs: BTreeSet::new(),
            given: Vec::new(),
            orphans: cx
                .observed
                .nodes
                .values()
                .flat_map(|node| node.unassigned_specs())
                .flat_map(|spec| &spec.interfaces)
                .collect(),
            networks: BTreeSet::new(),
            writes_cluster: false,
        }
    }

    /// Checks an interface's addresses, and completes it from its network if it has one. `field` is
    /// the interface's path in the request.
    ///
    /// # Errors
    /// An address is not accepted or in use, there is no such network, or it has no address left.
    pub fn interface(&mut self, field: &str, nic: &mut NetworkInterface) -> Result<(), Refusal> {
        let mac = self.mac(&format!("{field}.mac"), &nic.mac)?;
        let field_of = |index: usize| format!("{field}.addresses[{index}]");
        let parse = |(index, text): (usize, &String)| {
            text.parse::<InterfaceAddress>().map_err(|error| error.at(field_of(index)))
        };
        let mut addresses: Vec<InterfaceAddress> =
            nic.addresses.iter().enumerate().map(parse).collect::<Result<_, _>>()?;
        let mut completed = NetworkInterface {
            mac: mac.to_string(),
            bridge: nic.bridge.clone(),
            network: nic.network.clone(),
            slot: nic.slot,
            ..NetworkInterface::default()
        };
        let pools = match completed.network.is_empty() {
            true => Vec::new(),
            false => self.complete(field, &mut completed)?,
        };
        for (index, address) in addresses.iter().enumerate() {
            if !completed.network.is_empty() {
                check_in_range(&pools, &field_of(index), *address)?;
            }
            self.check_unused(&field_of(index), &completed.bridge, *address)?;
            self.take(&completed.bridge, *address);
        }
        for pool in &pools {
            if !addresses.iter().any(|address| address.is_ipv4() == pool.subnet().is_ipv4()) {
                let address = self.choose(&completed, pool)?;
                self.take(&completed.bridge, address);
                addresses.push(address);
            }
        }
        if addresses.len() > ADDRESSES_MAX {
            return Err(Refusal::Invalid {
                field: format!("{field}.addresses"),
                value: addresses.len().to_string(),
                expected: format!(
                    "at most {ADDRESSES_MAX}, including those that the network allocates"
                ),
            });
        }
        addresses.sort_by_key(|address| !address.is_ipv4());
        completed.addresses = addresses.iter().map(ToString::to_string).collect();
        *nic = completed;
        Ok(())
    }

    /// Allocates an additional address on `bridge` from `network`: the requested one, or else the
    /// lowest free one of the IP version.
    ///
    /// # Errors
    /// There is no such network on the bridge, or it does not have the address free.
    pub fn another(
        &mut self,
        bridge: &str,
        network: &NetworkId,
        wanted: Option<InterfaceAddress>,
        ipv6: bool,
    ) -> Result<Address, Refusal> {
        let mut nic = NetworkInterface { network: network.name(), ..NetworkInterface::default() };
        let pools = self.complete("interface", &mut nic)?;
        let refuse =
            |expected: &str| Refusal::from(Rejection::new(network.name(), expected).at("network"));
        if !self.is_same_bridge(&nic.bridge, bridge) {
            return Err(refuse("a network on the interface's bridge"));
        }
        let is_ipv4 = wanted.map_or(!ipv6, |address| address.is_ipv4());
        let pool = pools.iter().find(|pool| pool.subnet().is_ipv4() == is_ipv4);
        let pool = pool.ok_or_else(|| {
            refuse(if is_ipv4 { "a network with IPv4" } else { "a network with IPv6" })
        })?;
        let address = wanted.map_or_else(|| self.choose(&nic, pool), Ok)?;
        check_in_range(&pools, "address", address)?;
        self.check_unused("address", bridge, address)?;
        self.take(bridge, address);
        Ok(Address {
            address: address.to_string(),
            network: nic.network,
            prefix_length: pool.interface_prefix_length().into(),
            gateway: pool.gateway().map(|gateway| gateway.to_string()).unwrap_or_default(),
        })
    }

    /// Returns the guards and writes that prevent concurrent allocation of the same addresses. The
    /// caller adds them to the transaction that writes the domain.
    pub fn finish(self) -> Txn {
        let mut txn = Txn::new();
        for id in &self.networks {
            if let Some(row) = self.cx.world.networks.get(id.as_str()) {
                let mut record = row.value.clone();
                record.address_generation += 1;
                txn = txn.unchanged(row).put(&record);
            }
        }
        if self.writes_cluster { write_cluster(&self.cx, txn) } else { txn }
    }

    /// Validates the specified MAC address, or generates an unused one.
    fn mac(&mut self, field: &str, typed: &str) -> Result<MacAddress, Refusal> {
        let used = &self.cx.world.addresses;
        if typed.is_empty() {
            loop {
                // Random, so that concurrent decisions need no coordination.
                let uuid: uuid::Uuid = self.cx.ids.uuid().parse().unwrap_or_default();
                let [.., a, b, c] = uuid.into_bytes();
                let mac = MacAddress::of_kvm([a, b, c]);
                if used.mac_user(mac).is_none() && !self.is_orphan_mac(mac) && self.macs.insert(mac)
                {
                    return Ok(mac);
                }
            }
        }
        self.writes_cluster = true;
        let mac: MacAddress = typed.parse().map_err(|error: Rejection| error.at(field))?;
        let user = match used.mac_user(mac) {
            Some(domain) => domain.name(),
            None if self.is_orphan_mac(mac) => "an orphan".to_owned(),
            None if !self.macs.insert(mac) => "another interface of this domain".to_owned(),
            None => return Ok(mac),
        };
        Err(Refusal::Invalid {
            field: field.to_owned(),
            value: mac.to_string(),
            expected: format!(
                "an unused MAC address ({user} has this one), or empty to generate one"
            ),
        })
    }

    /// Applies the network's settings to the interface, and returns the network's address pools.
    fn complete(
        &mut self,
        field: &str,
        nic: &mut NetworkInterface,
    ) -> Result<Vec<AddressPool>, Refusal> {
        let id = NetworkId::from_name(&nic.network)
            .map_err(|error| error.at(format!("{field}.network")))?;
        let not_found = || Refusal::NotFound { name: id.name() };
        let row = self.cx.world.networks.get(id.as_str()).ok_or_else(not_found)?;
        let network = row.value.network.as_ref().ok_or_else(not_found)?;
        if !nic.bridge.is_empty() && !self.is_same_bridge(&nic.bridge, &network.bridge) {
            return Err(Refusal::Invalid {
                field: format!("{field}.bridge"),
                value: nic.bridge.clone(),
                expected: format!("empty, because {} determines the bridge", id.name()),
            });
        }
        nic.bridge.clone_from(&network.bridge);
        nic.mtu = network.mtu;
        nic.name_servers.clone_from(&network.name_servers);
        let pools = pools(network);
        if pools.is_empty() {
            return Err(not_found());
        }
        for pool in &pools {
            let prefix_length = pool.interface_prefix_length().into();
            let gateway = pool.gateway().map(|gateway| gateway.to_string()).unwrap_or_default();
            match pool.subnet().is_ipv4() {
                true => (nic.prefix_length, nic.gateway) = (prefix_length, gateway),
                false => (nic.ipv6_prefix_length, nic.ipv6_gateway) = (prefix_length, gateway),
            }
        }
        self.networks.insert(id);
        Ok(pools)
    }

    fn check_unused(
        &self,
        field: &str,
        bridge: &str,
        address: InterfaceAddress,
    ) -> Result<(), Refusal> {
        let users = self.cx.world.addresses.users(bridge, address);
        let user = match users.iter().find_map(domain_of) {
            Some(domain) => domain.name(),
            None if self.is_orphan_address(bridge, address.number()) => "an orphan".to_owned(),
            None if self.is_allocated(bridge, address.number()) => "this domain".to_owned(),
            None => return Ok(()),
        };
        Err(Refusal::Invalid {
            field: field.to_owned(),
            value: address.to_string(),
            expected: format!("an address that is free on its bridge: {user} has this one"),
        })
    }

    /// The lowest address that is unused on the bridge.
    fn choose(
        &self,
        nic: &NetworkInterface,
        pool: &AddressPool,
    ) -> Result<InterfaceAddress, Refusal> {
        let free = pool.lowest_free(|number| {
            let given = || {
                (self.is_allocated(&nic.bridge, number)
                    || self.is_orphan_address(&nic.bridge, number))
                .then_some(number)
            };
            self.cx.world.addresses.run_end(&nic.bridge, number).or_else(given)
        });
        free.ok_or_else(|| Refusal::Precondition {
            subject: nic.network.clone(),
            reason: Reason::NoAddress,
            message: format!(
                "{} has no address left from {} to {}",
                nic.network,
                pool.first(),
                pool.last()
            ),
        })
    }

    fn is_orphan_mac(&self, mac: MacAddress) -> bool {
        self.orphans.iter().any(|nic| nic.mac.parse().ok() == Some(mac))
    }

    fn is_orphan_address(&self, bridge: &str, number: u128) -> bool {
        let nics = self.orphans.iter().filter(|nic| self.is_same_bridge(&nic.bridge, bridge));
        nics.flat_map(|nic| &nic.addresses).any(|text| {
            text.parse::<InterfaceAddress>().is_ok_and(|address| address.number() == number)
        })
    }

    fn is_allocated(&self, bridge: &str, number: u128) -> bool {
        self.given
            .iter()
            .any(|(on, address)| self.is_same_bridge(on, bridge) && address.number() == number)
    }

    fn is_same_bridge(&self, one: &str, other: &str) -> bool {
        self.cx.world.addresses.is_same_bridge(one, other)
    }

    /// Marks the address as allocated, and records the rows that must guard it.
    fn take(&mut self, bridge: &str, address: InterfaceAddress) {
        let subnets = self.cx.world.addresses.subnets(bridge);
        let networks: Vec<&NetworkId> = subnets
            .filter(|(_, subnet)| subnet.contains(address))
            .map(|(network, _)| network)
            .collect();
        self.writes_cluster |= networks.is_empty();
        self.networks.extend(networks.into_iter().cloned());
        self.given.push((bridge.to_owned(), address));
    }
}

/// Rejects an address outside the network's ranges. A name server's address may be requested
/// explicitly, for the domain that is the name server.
fn check_in_range(
    pools: &[AddressPool],
    field: &str,
    address: InterfaceAddress,
) -> Result<(), Refusal> {
    let gives = |pool: &AddressPool| {
        pool.addresses().contains(&address.number()) && pool.gateway() != Some(address)
    };
    if pools.iter().any(gives) {
        return Ok(());
    }
    let ranges = pools.iter().map(|pool| format!("from {} to {}", pool.first(), pool.last()));
    Err(Refusal::Invalid {
        field: field.to_owned(),
        value: address.to_string(),
        expected: format!(
            "an address {} other than the gateway",
            ranges.collect::<Vec<_>>().join(" or ")
        ),
    })
}

fn domain_of(user: &AddressUser) -> Option<&DomainId> {
    match user {
        AddressUser::Domain(id) => Some(id),
        AddressUser::Network(_) => None,
    }
}

/// Rewrites the cluster's row unchanged, so that concurrent transactions that guard it are retried.
pub(super) fn write_cluster(cx: &Context<'_>, txn: Txn) -> Txn {
    match &cx.world.cluster {
        Some(row) => txn.unchanged(row).put(&row.value),
        None => txn.absent::<ClusterRecord>(CLUSTER_KEY).put(&ClusterRecord::default()),
    }
}

/// Creates a network from a validated request.
///
/// # Errors
/// The name is taken, or another network on the bridge has some of the addresses.
pub fn create(cx: &Context<'_>, id: &NetworkId, network: &Network) -> Result<Txn, Refusal> {
    if cx.world.networks.contains_key(id.as_str()) {
        return Err(Refusal::AlreadyExists { name: id.name() });
    }
    for pool in pools(network) {
        let subnet = pool.subnet();
        let mut others = cx.world.addresses.subnets(&network.bridge);
        if let Some((other, held)) = others.find(|(_, held)| held.overlaps(subnet)) {
            let field = if subnet.is_ipv4() { "network.subnet" } else { "network.ipv6_subnet" };
            return Err(Refusal::Invalid {
                field: field.to_owned(),
                value: subnet.to_string(),
                expected: format!(
                    "a subnet that overlaps no other on the same bridge: {} has {held}",
                    other.name()
                ),
            });
        }
    }
    let version =
        if network.mtu == 0 { ClusterVersion::Initial } else { ClusterVersion::MachineVersions };
    let network = Network {
        name: id.name(),
        create_time: Some(timestamp(cx.now.wall_ms)),
        ..network.clone()
    };
    let record = NetworkRecord {
        id: id.as_str().to_owned(),
        network: Some(network),
        ..NetworkRecord::default()
    };
    let txn = Txn::new().term_is(cx.term).absent::<NetworkRecord>(id.as_str()).put(&record);
    require_version(cx, version, write_cluster(cx, txn))
}

/// Deletes a network in which no domain has an interface.
///
/// # Errors
/// No such network, the etag is stale, or domains are in it.
pub fn delete(cx: &Context<'_>, id: &NetworkId, given: &str) -> Result<Txn, Refusal> {
    let row = cx.world.networks.get(id.as_str());
    let row = row.ok_or_else(|| Refusal::NotFound { name: id.name() })?;
    check_etag(&id.name(), given, row.mod_revision)?;
    let name = id.name();
    let inside: Vec<String> =
        domains_in(cx.world, &name, row).into_iter().map(DomainId::name).collect();
    if !inside.is_empty() {
        return Err(Refusal::Precondition {
            subject: id.name(),
            reason: Reason::NetworkInUse,
            message: format!(
                "{name} is in use by {}: delete these domains first",
                listed(inside.into_iter(), NAMED_MAX, ", ")
            ),
        });
    }
    Ok(Txn::new().term_is(cx.term).unchanged(row).delete::<NetworkRecord>(id.as_str()))
}

/// The domains with an interface in the network: each has an address of its subnets.
fn domains_in<'a>(
    world: &'a World,
    name: &str,
    row: &Versioned<NetworkRecord>,
) -> BTreeSet<&'a DomainId> {
    let network = row.value.network.clone().unwrap_or_default();
    let numbers = pools(&network).into_iter().map(|pool| pool.subnet().addresses());
    let users = numbers.flat_map(|numbers| world.addresses.users_within(&network.bridge, numbers));
    let is_inside = |id: &&DomainId| {
        let spec = world.domains.get(*id).and_then(|row| row.value.spec.as_ref());
        spec.is_some_and(|spec| {
            spec.interfaces.iter().any(|nic| {
                nic.network == name
                    || nic.from_other_networks.iter().any(|other| other.network == name)
            })
        })
    };
    users.flatten().filter_map(domain_of).filter(is_inside).collect()
}

/// Reports addresses with two holders. Earlier releases allowed them, and changing a node's default
/// bridge can merge two bridges that use the same addresses.
#[must_use]
pub fn conflicts_finding(world: &World) -> Finding {
    let names = |domains: BTreeSet<&DomainId>| {
        listed(domains.into_iter().map(DomainId::name), NAMED_MAX, " and ")
    };
    let conflicts: Vec<String> = world.addresses.conflicts().map(names).collect();
    if conflicts.is_empty() {
        return Finding::new("addresses", "no address is assigned twice");
    }
    let conflicts = listed(conflicts.into_iter(), NAMED_MAX, "; ");
    Finding::new("addresses", format!("domains have the same address on one bridge: {conflicts}"))
        .fail("renumber the one that is in a network: vpsctl vps add-address, then vpsctl vps remove-address")
}

/// The network's API representation.
#[must_use]
pub fn present(world: &World, row: &Versioned<NetworkRecord>) -> Network {
    let mut network = row.value.network.clone().unwrap_or_default();
    let pools = pools(&network);
    if let Some(pool) = pools.first() {
        (network.addresses_used, network.addresses_total) = count(world, &network.bridge, pool);
    }
    for pool in &pools {
        let ends = (pool.first().to_string(), pool.last().to_string());
        match pool.subnet().is_ipv4() {
            true => (network.first_address, network.last_address) = ends,
            false => (network.ipv6_first_address, network.ipv6_last_address) = ends,
        }
    }
    network.external_id.clone_from(&row.value.external_id);
    network.etag = etag(row.mod_revision);
    network
}

/// The used and total number of allocatable addresses.
fn count(world: &World, bridge: &str, pool: &AddressPool) -> (u32, u32) {
    let (first, last) = pool.addresses().into_inner();
    let (mut used, mut total) = (0_u32, last - first + 1);
    for users in world.addresses.users_within(bridge, first..=last) {
        // A gateway or name server is never chosen.
        match users.iter().all(|user| domain_of(user).is_some()) {
            true => used = used.saturating_add(1),
            false => total -= 1,
        }
    }
    (used, u32::try_from(total).unwrap_or(u32::MAX))
}
