//! Address allocation.
//!
//! A domain holds an address for as long as its row lists it. Addresses are unique per segment,
//! whether allocated or specified by the user; [`AddressIndex`](crate::model::AddressIndex) tracks
//! those in use. The gateways and name servers of all networks on the segment are never allocated,
//! nor are the nodes' addresses.
//! A routed network allocates IPv6 by the prefix, and the interface lists one address of it.
//!
//! # Concurrent allocation
//!
//! Transactions can guard rows, but not addresses. A transaction that assigns an address therefore
//! also writes rows that any competing transaction would write:
//!
//! - the rows of all networks on the segment whose subnet contains the address;
//! - the cluster's row, if there is no such network or the user specified a MAC address.
//!
//! Creating a network also writes the cluster's row, which invalidates decisions made without it.
//! If two transactions assign the same address, the second fails its guard and is retried on the
//! updated rows.

use std::cell::OnceCell;
use std::collections::{BTreeMap, BTreeSet};

use drover_proto::v1::{
    Address, CreateDomainRequest, DomainSpec, FloatingAddress, Network, NetworkInterface,
};
use drover_types::{
    ADDRESSES_MAX, InterfaceAddress, MacAddress, ManagedBridge, NetworkId, Reason, Rejection,
};

use super::{interface, node_addresses, prefixes, write_cluster};
use crate::model::{AddressUser, NetworkPool, Segment, network_pools};
use crate::store::Txn;
use crate::workflows::base::context::Context;
use crate::workflows::base::refusal::Refusal;

/// The MAC address with which an IP address will be used.
#[derive(Clone, Copy, PartialEq)]
enum Mac {
    /// It can still become the one that the network prescribes.
    Open,
    Given(MacAddress),
    /// A floating address has no fixed one.
    Changing,
}

/// The free addresses of a pool.
#[derive(Clone, Copy, Debug)]
pub(crate) struct FreeAddresses {
    /// Those that any interface can get.
    pub(crate) for_any_mac: u64,
    /// The unused MAC addresses to which the others are fixed. Each allows one more interface.
    pub(crate) fixed_macs: u64,
}

/// Allocates addresses for a domain's interfaces, one interface at a time.
#[derive(Clone)]
pub struct Addressing<'a> {
    cx: Context<'a>,
    macs: BTreeSet<MacAddress>,
    /// The bridges, VLANs and addresses assigned to this domain so far.
    given: Vec<(String, u32, InterfaceAddress)>,
    /// The interfaces of orphans, which hold addresses without a record.
    orphans: Vec<&'a NetworkInterface>,
    /// The nodes' addresses, read when they are first needed.
    nodes: OnceCell<Vec<InterfaceAddress>>,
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
            nodes: OnceCell::new(),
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
        self.interface_from(field, nic, |_| true)
    }

    /// Like [`Self::interface`], and allocates only from the pools that `is_used` selects.
    pub(crate) fn interface_from(
        &mut self,
        field: &str,
        nic: &mut NetworkInterface,
        is_used: impl Fn(&NetworkPool) -> bool,
    ) -> Result<(), Refusal> {
        let mac_field = format!("{field}.mac");
        let typed = (!nic.mac.is_empty()).then(|| self.claim_mac(&mac_field, &nic.mac));
        let mut mac = typed.transpose()?;
        let field_of = |index: usize| format!("{field}.addresses[{index}]");
        let parse = |(index, text): (usize, &String)| {
            text.parse::<InterfaceAddress>().map_err(|error| error.at(field_of(index)))
        };
        let mut addresses: Vec<InterfaceAddress> =
            nic.addresses.iter().enumerate().map(parse).collect::<Result<_, _>>()?;
        let mut completed = NetworkInterface {
            bridge: nic.bridge.clone(),
            vlan: nic.vlan,
            network: nic.network.clone(),
            slot: nic.slot,
            pci_bus: nic.pci_bus,
            model: nic.model,
            ..NetworkInterface::default()
        };
        let has_network = !completed.network.is_empty();
        let network = has_network.then(|| self.complete(field, &mut completed)).transpose()?;
        let segment = Segment::from(&completed);
        for (index, address) in addresses.iter_mut().enumerate() {
            let mut host_bits = 0;
            if let Some((network, pools)) = &network {
                host_bits = check_in_range(pools, &field_of(index), address)?.host_bits;
                self.follow_fixed_mac(&field_of(index), network, *address, &mut mac)?;
            }
            self.check_unused(&field_of(index), segment, host_bits, *address)?;
            self.take(segment, *address);
        }
        if let Some((network, pools)) = &network {
            for pool in pools.iter().filter(|pool| is_used(pool)) {
                if addresses.iter().all(|address| address.is_ipv4() != pool.is_ipv4()) {
                    let address = self.choose(network, pool, mac.map_or(Mac::Open, Mac::Given))?;
                    self.follow_fixed_mac(&mac_field, network, address, &mut mac)?;
                    self.take(segment, address);
                    addresses.push(address);
                }
            }
        }
        completed.mac = mac.unwrap_or_else(|| self.new_mac()).to_string();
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
        prefixes::update(self.cx.world, &mut completed);
        interface::drop_unused_gateways(&mut completed);
        interface::copy_routes(self.cx.world, &mut completed);
        *nic = completed;
        Ok(())
    }

    /// Allocates an additional address for an interface from `network`: the requested one, or else
    /// a free one of the IP version.
    ///
    /// # Errors
    /// There is no such network on the interface's segment, or it does not have the address free.
    pub fn another(
        &mut self,
        nic: &NetworkInterface,
        network: &NetworkId,
        wanted: Option<InterfaceAddress>,
        ipv6: bool,
    ) -> Result<Address, Refusal> {
        let name = network.name();
        let mut blank = NetworkInterface { network: name.clone(), ..NetworkInterface::default() };
        let (network, pools) = self.complete("interface", &mut blank)?;
        let refuse = |expected: &str| Refusal::from(Rejection::new(&name, expected).at("network"));
        if !self.is_same_segment(network.into(), nic.into()) {
            return Err(refuse("a network on the interface's bridge and VLAN"));
        }
        let pool = pool_for(&pools, wanted, ipv6).map_err(refuse)?;
        let mut mac = nic.mac.parse().ok();
        let choose = || self.choose(network, pool, mac.map_or(Mac::Open, Mac::Given));
        let mut address = wanted.map_or_else(choose, Ok)?;
        check_in_range(&pools, "address", &mut address)?;
        self.follow_fixed_mac("address", network, address, &mut mac)?;
        self.check_unused("address", nic.into(), pool.host_bits, address)?;
        self.take(nic.into(), address);
        let (prefix_length, gateway) = pool.route();
        Ok(Address { address: address.to_string(), network: name, prefix_length, gateway })
    }

    /// Allocates a floating address: the requested one, or else a free one of the IP version.
    pub(super) fn floating(
        &mut self,
        network: &Network,
        wanted: Option<InterfaceAddress>,
        ipv6: bool,
    ) -> Result<InterfaceAddress, Refusal> {
        const FIELD: &str = "floating_address.address";
        let pools = network_pools(network);
        let pool = pool_for(&pools, wanted, ipv6).map_err(|expected| {
            Rejection::new(&network.name, expected).at("floating_address.network")
        })?;
        if pool.is_ipv4() && network.nat.is_some() {
            let rejection =
                Rejection::new(&network.name, "a network without NAT for an IPv4 address");
            return Err(rejection.at("floating_address.network").into());
        }
        let mut address = wanted.map_or_else(|| self.choose(network, pool, Mac::Changing), Ok)?;
        check_in_range(&pools, FIELD, &mut address)?;
        if network.macs.contains_key(&address.to_string()) {
            return Err(Rejection::new(address, "an address without a fixed MAC address")
                .at(FIELD)
                .into());
        }
        self.check_unused(FIELD, network.into(), pool.host_bits, address)?;
        self.take(network.into(), address);
        Ok(address)
    }

    /// Checks that an interface can get a primary address, and returns that with its route.
    pub(super) fn primary(
        &mut self,
        field: &str,
        nic: &NetworkInterface,
        primary: &FloatingAddress,
    ) -> Result<Address, Refusal> {
        let name = primary.network.clone();
        let mut blank = NetworkInterface { network: name.clone(), ..NetworkInterface::default() };
        let (network, pools) = self.complete(field, &mut blank)?;
        let refuse = |expected: &str| Rejection::new(&primary.name, expected).at(field);
        if !self.is_same_segment(network.into(), nic.into()) {
            return Err(
                refuse(&format!("an address on the bridge and VLAN of {}", nic.network)).into()
            );
        }
        let address = primary.address.parse().map_err(|why: Rejection| why.at(field))?;
        let pool = pool_for(&pools, Some(address), false).map_err(refuse)?;
        self.follow_fixed_mac(field, network, address, &mut nic.mac.parse().ok())?;
        self.check_only_user(field, nic.into(), pool.host_bits, address, &primary.name)?;
        self.take(nic.into(), address);
        let (prefix_length, gateway) = pool.route();
        Ok(Address { address: address.to_string(), network: name, prefix_length, gateway })
    }

    /// The number of addresses or IPv6 prefixes of a pool that can be allocated automatically.
    pub(crate) fn count_free(&self, network: &Network, pool: &NetworkPool) -> FreeAddresses {
        let (index, segment) = (&self.cx.world.addresses, Segment::from(network));
        let bits = pool.host_bits;
        let free = pool.automatic.iter().map(|range| range.numbers()).map(|numbers| {
            let total = ((numbers.end() - numbers.start()) >> bits) + 1;
            total - index.count_used(segment, bits, &numbers)
        });
        let unused_slot = |address: InterfaceAddress| {
            let is_unused =
                pool.allocates(address) && index.run_end(segment, bits, address.number()).is_none();
            is_unused.then(|| address.number() >> bits)
        };
        let unused = |text: &String| unused_slot(text.parse().ok()?);
        let orphans =
            self.orphans.iter().filter(|nic| self.is_same_segment((**nic).into(), segment));
        let mut withheld: BTreeSet<u128> =
            orphans.flat_map(|nic| &nic.addresses).filter_map(unused).collect();
        withheld.extend(self.node_addresses(segment).iter().copied().filter_map(unused_slot));
        let mut macs = BTreeSet::new();
        for (address, mac) in &network.macs {
            if unused(address).is_some_and(|slot| withheld.insert(slot)) {
                macs.extend(mac.parse::<MacAddress>().ok().filter(|mac| self.is_mac_unused(*mac)));
            }
        }
        let for_any_mac = free.sum::<u128>().saturating_sub(withheld.len() as u128);
        FreeAddresses {
            for_any_mac: u64::try_from(for_any_mac).unwrap_or(u64::MAX),
            fixed_macs: macs.len() as u64,
        }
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

    /// Random, so that concurrent decisions need no coordination.
    fn new_mac(&mut self) -> MacAddress {
        loop {
            let uuid: uuid::Uuid = self.cx.ids.uuid().parse().unwrap_or_default();
            let [.., a, b, c] = uuid.into_bytes();
            let mac = MacAddress::of_kvm([a, b, c]);
            if self.is_mac_unused(mac) {
                self.macs.insert(mac);
                return mac;
            }
        }
    }

    fn is_mac_unused(&self, mac: MacAddress) -> bool {
        self.cx.world.addresses.mac_user(mac).is_none()
            && !self.is_orphan_mac(mac)
            && !self.macs.contains(&mac)
    }

    /// If the address has a fixed MAC address, the interface must have or get it.
    fn follow_fixed_mac(
        &mut self,
        field: &str,
        network: &Network,
        address: InterfaceAddress,
        mac: &mut Option<MacAddress>,
    ) -> Result<(), Refusal> {
        let Some(fixed) = network.macs.get(&address.to_string()) else { return Ok(()) };
        match mac {
            None => *mac = Some(self.claim_mac(field, fixed)?),
            Some(own) if own.to_string() == *fixed => {}
            Some(own) => {
                let expected =
                    format!("an address for the MAC address {own}: this one needs {fixed}");
                return Err(Rejection::new(address, expected).at(field).into());
            }
        }
        Ok(())
    }

    /// Validates a specified MAC address.
    fn claim_mac(&mut self, field: &str, typed: &str) -> Result<MacAddress, Refusal> {
        let used = &self.cx.world.addresses;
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

    /// Applies the network's settings to the interface, and returns the network with its pools.
    fn complete(
        &mut self,
        field: &str,
        nic: &mut NetworkInterface,
    ) -> Result<(&'a Network, Vec<NetworkPool>), Refusal> {
        let id = NetworkId::from_name(&nic.network)
            .map_err(|error| error.at(format!("{field}.network")))?;
        let not_found = || Refusal::NotFound { name: id.name() };
        let row = self.cx.world.networks.get(id.as_str()).ok_or_else(not_found)?;
        let network = row.value.network.as_ref().ok_or_else(not_found)?;
        let typed = Segment { bridge: &nic.bridge, vlan: network.vlan };
        if !nic.bridge.is_empty() && !self.is_same_segment(typed, network.into()) {
            let expected = format!("empty, because {} determines the bridge", id.name());
            return Err(Rejection::new(&nic.bridge, expected).at(format!("{field}.bridge")).into());
        }
        if nic.vlan != 0 && nic.vlan != network.vlan {
            let expected = format!("0, because {} determines the VLAN", id.name());
            return Err(Rejection::new(nic.vlan, expected).at(format!("{field}.vlan")).into());
        }
        nic.bridge.clone_from(&network.bridge);
        (nic.vlan, nic.mtu) = (network.vlan, network.mtu);
        nic.name_servers.clone_from(&network.name_servers);
        let pools = network_pools(network);
        if pools.is_empty() {
            return Err(not_found());
        }
        for pool in &pools {
            match pool.is_ipv4() {
                true => (nic.prefix_length, nic.gateway) = pool.route(),
                false => (nic.ipv6_prefix_length, nic.ipv6_gateway) = pool.route(),
            }
        }
        self.networks.insert(id);
        Ok((network, pools))
    }

    fn check_unused(
        &self,
        field: &str,
        segment: Segment<'_>,
        host_bits: u32,
        address: InterfaceAddress,
    ) -> Result<(), Refusal> {
        self.check_only_user(field, segment, host_bits, address, "")
    }

    /// Checks that nothing but the resource with the name `own` has the address.
    fn check_only_user(
        &self,
        field: &str,
        segment: Segment<'_>,
        host_bits: u32,
        address: InterfaceAddress,
        own: &str,
    ) -> Result<(), Refusal> {
        let world = self.cx.world;
        let blocks = |id: &&NetworkId| {
            let network = world.network(&id.name()).filter(|network| !network.blocked.is_empty());
            network.into_iter().flat_map(network_pools).any(|pool| pool.blocks(address))
        };
        if let Some(id) = world.addresses.networks_of(segment, address).find(blocks) {
            let expected = format!("an address that is not blocked in {}", id.name());
            return Err(Rejection::new(address, expected).at(field).into());
        }
        let (users, number) =
            (world.addresses.users_around(segment, host_bits, address), address.number());
        let user = match users.iter().filter_map(AddressUser::owner).find(|name| name != own) {
            Some(owner) => owner,
            None if self.is_orphan_address(segment, host_bits, number) => "an orphan".to_owned(),
            None if self.is_node_address(segment, host_bits, number) => "a node".to_owned(),
            None if self.is_shared(segment, number) => "a domain behind NAT".to_owned(),
            None if self.is_allocated(segment, host_bits, number) => "this domain".to_owned(),
            None => return Ok(()),
        };
        let expected = match host_bits {
            0 => format!("an address that is free on its bridge: {user} has this one"),
            _ => format!("an address in a free /{}: {user} has this one", 128 - host_bits),
        };
        Err(Rejection::new(address, expected).at(field).into())
    }

    /// Chooses a free address for an interface whose MAC address is `mac`.
    ///
    /// An address that is fixed to that MAC address comes first. Then come addresses that no domain
    /// is known to have had, and then the one that has been free longest, so that a customer rarely
    /// inherits a blacklisting.
    fn choose(
        &self,
        network: &Network,
        pool: &NetworkPool,
        mac: Mac,
    ) -> Result<InterfaceAddress, Refusal> {
        let (index, segment) = (&self.cx.world.addresses, Segment::from(network));
        let fixed: BTreeMap<u128, MacAddress> = (network.macs.iter())
            .filter_map(|(ip, mac)| {
                Some((ip.parse::<InterfaceAddress>().ok()?.number(), mac.parse().ok()?))
            })
            .collect();
        let bits = pool.host_bits;
        let fits = |number: u128| {
            let is_right = |own: &MacAddress| match mac {
                Mac::Open => self.is_mac_unused(*own),
                Mac::Given(mac) => mac == *own,
                Mac::Changing => false,
            };
            fixed.get(&number).is_none_or(is_right)
                && !self.is_allocated(segment, bits, number)
                && !self.is_orphan_address(segment, bits, number)
                && !self.is_node_address(segment, bits, number)
                && !self.is_shared(segment, number)
        };
        let if_free = |number: u128| {
            let is_free = index.run_end(segment, bits, number).is_none() && fits(number);
            InterfaceAddress::from_number(number)
                .filter(|address| is_free && pool.allocates(*address))
        };
        let lowest_outside = |run_end: &dyn Fn(u128) -> Option<u128>| {
            let prefix_end = |number| number | ((1 << bits) - 1);
            let skip =
                |number| run_end(number).or_else(|| (!fits(number)).then(|| prefix_end(number)));
            pool.automatic.iter().find_map(|range| range.lowest_free(skip))
        };
        let id = NetworkId::trusted(NetworkId::bare(&network.name));
        let mut own = fixed.iter().filter(|(_, own)| Mac::Given(**own) == mac);
        let free = own
            .find_map(|(number, _)| if_free(*number))
            .or_else(|| lowest_outside(&|number| index.known_run_end(segment, bits, number)))
            .or_else(|| index.released(segment, bits, &id, pool.is_ipv4()).find_map(if_free))
            // Released from a network that no longer exists.
            .or_else(|| lowest_outside(&|number| index.run_end(segment, bits, number)))
            .map(|first| skip_anycast(pool, first));
        free.ok_or_else(|| {
            let for_mac = match mac {
                Mac::Given(mac) if !fixed.is_empty() => format!(" for the MAC address {mac}"),
                _ => String::new(),
            };
            let ranges = pool.describe();
            let prefixes = match pool.host_bits {
                0 if pool.is_ipv4() && network.nat.is_some() => {
                    ": each needs a port range of a shared address".to_owned()
                }
                0 => String::new(),
                bits => format!(": each interface takes a /{}", 128 - bits),
            };
            Refusal::precondition(
                network.name.clone(),
                Reason::NoAddress,
                format!("{} has no address left {ranges}{for_mac}{prefixes}", network.name),
            )
        })
    }

    fn is_orphan_mac(&self, mac: MacAddress) -> bool {
        self.orphans.iter().any(|nic| nic.mac.parse().ok() == Some(mac))
    }

    fn is_orphan_address(&self, segment: Segment<'_>, host_bits: u32, number: u128) -> bool {
        let nics = self.orphans.iter().filter(|nic| self.is_same_segment((**nic).into(), segment));
        nics.flat_map(|nic| &nic.addresses).any(|text| {
            text.parse::<InterfaceAddress>()
                .is_ok_and(|address| address.number() >> host_bits == number >> host_bits)
        })
    }

    fn node_addresses(&self, segment: Segment<'_>) -> &[InterfaceAddress] {
        let world = self.cx.world;
        if !node_addresses::is_shared_with(world, segment) {
            return &[];
        }
        self.nodes.get_or_init(|| node_addresses::all(world).map(|(_, address)| address).collect())
    }

    fn is_node_address(&self, segment: Segment<'_>, host_bits: u32, number: u128) -> bool {
        let mut addresses = self.node_addresses(segment).iter();
        addresses.any(|address| address.number() >> host_bits == number >> host_bits)
    }

    /// A shared address is blocked in other networks, unless a cluster restore has undone that.
    fn is_shared(&self, segment: Segment<'_>, number: u128) -> bool {
        let mut ranges = self.orphans.iter().filter_map(|nic| nic.nat.as_deref());
        !ManagedBridge::is_private(segment.bridge)
            && InterfaceAddress::from_number(number).is_some_and(|address| {
                self.cx.world.addresses.sharers(address).next().is_some()
                    || ranges.any(|range| range.address.parse().ok() == Some(address))
            })
    }

    fn is_allocated(&self, segment: Segment<'_>, host_bits: u32, number: u128) -> bool {
        self.given.iter().any(|(bridge, vlan, address)| {
            address.number() >> host_bits == number >> host_bits
                && self.is_same_segment(Segment { bridge, vlan: *vlan }, segment)
        })
    }

    fn is_same_segment(&self, one: Segment<'_>, other: Segment<'_>) -> bool {
        self.cx.world.addresses.is_same_segment(one, other)
    }

    /// Marks the address as allocated, and records the rows that must guard it.
    fn take(&mut self, segment: Segment<'_>, address: InterfaceAddress) {
        let networks: Vec<_> = self.cx.world.addresses.networks_of(segment, address).collect();
        self.writes_cluster |= networks.is_empty();
        self.networks.extend(networks.into_iter().cloned());
        self.given.push((segment.bridge.to_owned(), segment.vlan, address));
    }
}

/// The specification of a new domain, and a test for the pools from which the interface with an
/// index may get an address.
///
/// An imported guest gets no address beside those that it lists: the free ones may belong to guests
/// that have not moved yet. It lists `0.0.0.0` or `::` to request one, and these are removed here.
pub(crate) fn requested_pools(
    request: &CreateDomainRequest,
) -> (Option<DomainSpec>, impl Fn(usize, &NetworkPool) -> bool + use<>) {
    let domain = request.domain.as_ref();
    let is_import = domain.is_some_and(|domain| !domain.import_source.is_empty());
    let mut spec = domain.and_then(|domain| domain.spec.clone());
    let mut withheld = BTreeSet::new();
    for (index, nic) in spec.iter_mut().flat_map(|spec| &mut spec.interfaces).enumerate() {
        let is_exact = is_import || request.only_listed_addresses;
        if !is_exact || nic.addresses.is_empty() || nic.network.is_empty() {
            continue;
        }
        for (is_ipv4, any) in [(true, "0.0.0.0"), (false, "::")] {
            if nic.addresses.extract_if(.., |address| *address == any).count() == 0 {
                withheld.insert((index, is_ipv4));
            }
        }
    }
    (spec, move |index: usize, pool: &NetworkPool| !withheld.contains(&(index, pool.is_ipv4())))
}

/// The pool of the requested address or IP version, or else the kind of network that is needed.
fn pool_for(
    pools: &[NetworkPool],
    wanted: Option<InterfaceAddress>,
    ipv6: bool,
) -> Result<&NetworkPool, &'static str> {
    let is_ipv4 = wanted.map_or(!ipv6, InterfaceAddress::is_ipv4);
    let pool = pools.iter().find(|pool| pool.is_ipv4() == is_ipv4);
    pool.ok_or(if is_ipv4 { "a network with IPv4" } else { "a network with IPv6" })
}

/// Rejects an address outside the network's ranges. A name server's address may be requested
/// explicitly, for the domain that is the name server.
///
/// The first address of a prefix is its anycast address, and is replaced by the second.
fn check_in_range<'p>(
    pools: &'p [NetworkPool],
    field: &str,
    address: &mut InterfaceAddress,
) -> Result<&'p NetworkPool, Refusal> {
    if let Some(pool) = pools.iter().find(|pool| pool.offers(*address)) {
        *address = skip_anycast(pool, *address);
        return Ok(pool);
    }
    let ranges = pools.iter().map(NetworkPool::describe);
    Err(Refusal::Invalid {
        field: field.to_owned(),
        value: address.to_string(),
        expected: format!(
            "an address {} other than the gateway",
            ranges.collect::<Vec<_>>().join(" or ")
        ),
    })
}

fn skip_anycast(pool: &NetworkPool, address: InterfaceAddress) -> InterfaceAddress {
    let is_anycast = pool.host_bits > 0 && address.number().trailing_zeros() >= pool.host_bits;
    InterfaceAddress::from_number(address.number() + u128::from(is_anycast)).unwrap_or(address)
}

#[cfg(test)]
mod tests {
    use drover_proto::v1::Domain;

    use super::*;

    #[test]
    fn an_import_gets_only_the_addresses_that_it_requests() {
        let pools = network_pools(&Network {
            subnet: "192.0.2.0/24".into(),
            ipv6_subnet: "2001:db8::/64".into(),
            ..Network::default()
        });
        let both = &[true, false][..];
        for (source, only_listed_addresses, listed, kept, versions) in [
            ("", false, "192.0.2.7", "192.0.2.7", both),
            ("xl:old:web", false, "192.0.2.7", "192.0.2.7", &[]),
            ("", true, "2001:db8::7", "2001:db8::7", &[]),
            ("xl:old:web", false, "0.0.0.0 2001:db8::7", "2001:db8::7", &[true]),
            ("xl:old:web", false, "", "", both),
        ] {
            let nic = NetworkInterface {
                network: "networks/lan".into(),
                addresses: listed.split_whitespace().map(Into::into).collect(),
                ..NetworkInterface::default()
            };
            let spec = Some(DomainSpec { interfaces: vec![nic], ..DomainSpec::default() });
            let domain = Some(Domain { spec, import_source: source.into(), ..Domain::default() });
            let request =
                CreateDomainRequest { domain, only_listed_addresses, ..Default::default() };
            let (spec, is_used) = requested_pools(&request);
            let used = pools.iter().filter(|pool| is_used(0, pool)).map(NetworkPool::is_ipv4);
            assert_eq!(used.collect::<Vec<_>>(), versions, "{listed}");
            assert_eq!(spec.unwrap().interfaces[0].addresses.join(" "), kept);
        }
    }
}
