//! An index of the addresses on each segment, built from domain, network and address rows.
//!
//! Guests on one segment, a bridge or one of its VLANs, reach each other directly, so addresses must
//! be unique there. The agents' default bridge counts as one bridge, whether its name is omitted or
//! given. This holds even if nodes name it differently, because domains migrate between them.
//!
//! The IPv6 prefixes of routed networks are indexed a second time, in one index per prefix length,
//! in which each prefix is a single number. Finding a free prefix is then the same as finding a free
//! address.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;

use drover_proto::v1::{Network, NetworkInterface};
use drover_types::{
    AddressRange, DomainId, FloatingAddressId, InterfaceAddress, MacAddress, ManagedBridge,
    NetworkId, Subnet,
};
use rpds::{RedBlackTreeMapSync, RedBlackTreeSetSync};
use smol_str::SmolStr;

use super::network_pools::ipv6_host_bits;
use super::runs::Runs;
use super::{AddressRecord, DomainRecord, FloatingAddressRecord, NetworkRecord, NodeRecord};

/// Assumed for an agent that is too old to report its default bridge: the default of `--bridge`.
const UNREPORTED_BRIDGE: &str = "br0";

/// The host bits of the shortest prefix that an interface can get, a /48.
const HOST_BITS_MAX: u32 = 80;

/// The holder of an address.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum AddressUser {
    /// An interface of this domain.
    Domain(DomainId),
    /// This network's gateway or one of its name servers.
    Network(NetworkId),
    /// This floating address, whether or not a domain has it.
    Floating(FloatingAddressId),
}

impl AddressUser {
    /// The domain, if the holder is one.
    #[must_use]
    pub fn domain(&self) -> Option<&DomainId> {
        match self {
            Self::Domain(id) => Some(id),
            Self::Network(_) | Self::Floating(_) => None,
        }
    }

    /// The name of the domain or floating address. A network only keeps an address from being chosen.
    #[must_use]
    pub fn owner(&self) -> Option<String> {
        match self {
            Self::Domain(id) => Some(id.name()),
            Self::Floating(id) => Some(id.name()),
            Self::Network(_) => None,
        }
    }
}

/// A bridge, or a VLAN on it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Segment<'a> {
    /// Empty for the default bridge.
    pub bridge: &'a str,
    /// 0 for none.
    pub vlan: u32,
}

impl<'a> From<&'a NetworkInterface> for Segment<'a> {
    fn from(nic: &'a NetworkInterface) -> Self {
        Self { bridge: &nic.bridge, vlan: nic.vlan }
    }
}

impl<'a> From<&'a Network> for Segment<'a> {
    fn from(network: &'a Network) -> Self {
        Self { bridge: &network.bridge, vlan: network.vlan }
    }
}

impl<'a> From<&'a FloatingAddressRecord> for Segment<'a> {
    fn from(record: &'a FloatingAddressRecord) -> Self {
        Self { bridge: &record.bridge, vlan: record.vlan }
    }
}

/// Addresses in use and released ones, kept up to date with the rows.
///
/// Two domains may use the same address: earlier releases allowed it.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct AddressIndex {
    /// By [canonical name](Self::canonical), VLAN and the host bits of the slots.
    segments: RedBlackTreeMapSync<(SmolStr, u32, u32), SegmentIndex>,
    /// The names of the nodes' default bridges.
    default_bridges: BTreeSet<String>,
    /// Nearly always one domain.
    macs: RedBlackTreeMapSync<MacAddress, Vec<DomainId>>,
    /// The address rows, by key.
    releases: RedBlackTreeMapSync<SmolStr, Release>,
    /// The keys of the address rows, by address.
    release_keys: RedBlackTreeSetSync<(Slot, SmolStr)>,
    /// The domains with a port range of each shared address.
    sharers: RedBlackTreeSetSync<(Slot, DomainId)>,
}

/// An address, or an IPv6 prefix.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Slot {
    host_bits: u32,
    /// The address's number, without its host bits.
    number: u128,
    is_ipv4: bool,
}

impl Slot {
    fn around(address: InterfaceAddress, host_bits: u32) -> Self {
        Self { host_bits, number: address.number() >> host_bits, is_ipv4: address.is_ipv4() }
    }

    /// An address, or a prefix in CIDR notation.
    fn parse(text: &str) -> Option<Self> {
        let (address, length) = text.split_once('/').unwrap_or((text, "128"));
        let host_bits =
            128_u32.checked_sub(length.parse().ok()?).filter(|bits| *bits <= HOST_BITS_MAX)?;
        Some(Self::around(address.parse().ok()?, host_bits))
    }

    /// The address and, if its network allocates prefixes, its prefix.
    fn both(address: InterfaceAddress, ipv6_host_bits: u32) -> impl Iterator<Item = Self> {
        let has_prefix = ipv6_host_bits > 0 && !address.is_ipv4();
        let prefix = has_prefix.then(|| Self::around(address, ipv6_host_bits));
        prefix.into_iter().chain([Self::around(address, 0)])
    }
}

/// The indexed part of an address row.
#[derive(Clone, Debug, PartialEq)]
struct Release {
    slot: Slot,
    /// The shared address, under which the row is found too.
    shared: Option<Slot>,
    bridge: SmolStr,
    vlan: u32,
    /// The revision orders releases, because the clocks of leaders differ.
    when: (u64, NetworkId),
}

/// A released address: its network, whether it is IPv4, its release's revision, and its number.
type QueueEntry = (NetworkId, bool, u64, u128);

/// All maps are keyed by the number of a [`Slot`].
#[derive(Clone, Debug, Default, PartialEq)]
struct SegmentIndex {
    /// A domain or network appears once per use.
    users: RedBlackTreeMapSync<u128, Vec<AddressUser>>,
    /// The revisions and networks of each address's releases, in ascending order.
    released: RedBlackTreeMapSync<u128, Vec<(u64, NetworkId)>>,
    /// The keys of `users`, to find a free address without a linear scan.
    in_use: Runs,
    /// The keys of `users` and `released`.
    known: Runs,
    /// The released addresses that have no user.
    queue: RedBlackTreeSetSync<QueueEntry>,
    /// Each network's subnets, and the host bits of its IPv6 prefixes.
    networks: RedBlackTreeMapSync<NetworkId, (Vec<Subnet>, u32)>,
}

impl AddressIndex {
    /// Whether both are the same bridge and VLAN.
    #[must_use]
    pub fn is_same_segment(&self, one: Segment<'_>, other: Segment<'_>) -> bool {
        self.canonical(one, 0) == self.canonical(other, 0)
    }

    /// The groups of domains that hold the same address on one segment. Reads the whole index.
    pub fn conflicts(&self) -> impl Iterator<Item = BTreeSet<&DomainId>> {
        let users = self.segments.values().flat_map(|segment| segment.users.values());
        users.filter(|users| users.len() > 1).filter_map(|users| {
            let domains = BTreeSet::from_iter(users.iter().filter_map(AddressUser::domain));
            (domains.len() > 1).then_some(domains)
        })
    }

    /// Whether a network, an interface with an address or an address row is on the segment.
    #[must_use]
    pub fn is_segment_known(&self, segment: Segment<'_>) -> bool {
        self.get(segment, 0).is_some()
    }

    /// The holders of the address on the segment.
    #[must_use]
    pub fn users(&self, segment: Segment<'_>, address: InterfaceAddress) -> &[AddressUser] {
        self.users_around(segment, 0, address)
    }

    /// The holders of the prefix with this many host bits that contains the address.
    #[must_use]
    pub fn users_around(
        &self,
        segment: Segment<'_>,
        host_bits: u32,
        address: InterfaceAddress,
    ) -> &[AddressUser] {
        let number = address.number() >> host_bits;
        let users = self.get(segment, host_bits).and_then(|stored| stored.users.get(&number));
        users.map_or(&[], Vec::as_slice)
    }

    /// The holders of the address, or of a prefix that contains it, outside private networks.
    pub fn users_anywhere(&self, address: InterfaceAddress) -> impl Iterator<Item = &AddressUser> {
        let public =
            self.segments.iter().filter(|((bridge, ..), _)| !ManagedBridge::is_private(bridge));
        public
            .filter_map(move |((.., host_bits), stored)| {
                stored.users.get(&(address.number() >> host_bits))
            })
            .flatten()
    }

    /// The domains with a port range of the address.
    pub fn sharers(&self, address: InterfaceAddress) -> impl Iterator<Item = &DomainId> {
        let slot = Slot::around(address, 0);
        let all = self.sharers.range((slot, DomainId::trusted(""))..);
        all.take_while(move |(own, _)| *own == slot).map(|(_, id)| id)
    }

    /// The keys of the rows of the address, and of the prefixes that contain it.
    pub fn releases_of(&self, address: InterfaceAddress) -> impl Iterator<Item = &str> {
        (0..=HOST_BITS_MAX).flat_map(move |host_bits| {
            let slot = Slot::around(address, host_bits);
            let keys = self.release_keys.range((slot, SmolStr::default())..);
            keys.take_while(move |(own, _)| *own == slot).map(|(_, key)| key.as_str())
        })
    }

    /// If the address with this [number](InterfaceAddress::number) is in use on the segment,
    /// returns the end of the contiguous range of used addresses that contains it. With `host_bits`,
    /// that is the range of used prefixes.
    #[must_use]
    pub fn run_end(&self, segment: Segment<'_>, host_bits: u32, number: u128) -> Option<u128> {
        let last = self.get(segment, host_bits)?.in_use.end_of(number >> host_bits)?;
        Some(((last + 1) << host_bits) - 1)
    }

    /// Like [`Self::run_end`], for addresses that are in use or were released.
    #[must_use]
    pub fn known_run_end(
        &self,
        segment: Segment<'_>,
        host_bits: u32,
        number: u128,
    ) -> Option<u128> {
        let last = self.get(segment, host_bits)?.known.end_of(number >> host_bits)?;
        Some(((last + 1) << host_bits) - 1)
    }

    /// The numbers of a network's released and unused addresses, the one free longest first. With
    /// `host_bits`, each is the first address of a prefix.
    pub fn released<'a>(
        &'a self,
        segment: Segment<'_>,
        host_bits: u32,
        network: &NetworkId,
        is_ipv4: bool,
    ) -> impl Iterator<Item = u128> + use<'a> {
        let (first, last) =
            ((network.clone(), is_ipv4, 0, 0), (network.clone(), is_ipv4, u64::MAX, u128::MAX));
        let entries = self.get(segment, host_bits).map(|stored| stored.queue.range(first..=last));
        entries.into_iter().flatten().map(move |(.., number)| number << host_bits)
    }

    /// The users of each address in use in this range of numbers.
    pub fn users_within<'a>(
        &'a self,
        segment: Segment<'_>,
        numbers: RangeInclusive<u128>,
    ) -> impl Iterator<Item = &'a [AddressUser]> + use<'a> {
        let users = self.get(segment, 0).map(|stored| stored.users.range(numbers));
        users.into_iter().flatten().map(|(_, users)| users.as_slice())
    }

    /// The number of addresses in use in this range of numbers or, with `host_bits`, of prefixes.
    #[must_use]
    pub fn count_used(
        &self,
        segment: Segment<'_>,
        host_bits: u32,
        numbers: &RangeInclusive<u128>,
    ) -> u128 {
        let slots = numbers.start() >> host_bits..=numbers.end() >> host_bits;
        self.get(segment, host_bits).map_or(0, |stored| stored.in_use.count_within(slots))
    }

    /// The segments with networks or addresses on the operator's bridges. The default bridge has an empty name.
    pub(super) fn bridged_segments(&self) -> impl Iterator<Item = Segment<'_>> {
        let used = self.segments.iter().filter(|((bridge, _, host_bits), stored)| {
            let is_empty = stored.users.is_empty() && stored.networks.is_empty();
            *host_bits == 0 && ManagedBridge::from_name(bridge).is_none() && !is_empty
        });
        let others = used.map(|((bridge, vlan, _), _)| Segment { bridge, vlan: *vlan });
        let default = Segment { bridge: "", vlan: 1 };
        [default].into_iter().chain(others.filter(move |segment| *segment != default))
    }

    /// The names that the nodes give their default bridges.
    pub(super) fn default_bridges(&self) -> impl Iterator<Item = &String> {
        self.default_bridges.iter()
    }

    /// The addresses in use on the segment.
    pub(super) fn used_ranges<'a>(
        &'a self,
        segment: Segment<'_>,
    ) -> impl Iterator<Item = AddressRange> + use<'a> {
        let runs = self.get(segment, 0).into_iter().flat_map(|stored| stored.in_use.ranges());
        runs.filter_map(AddressRange::from_numbers)
    }

    /// The networks on the segment.
    pub fn networks_on<'a>(
        &'a self,
        segment: Segment<'_>,
    ) -> impl Iterator<Item = &'a NetworkId> + use<'a> {
        self.get(segment, 0).into_iter().flat_map(|stored| stored.networks.keys())
    }

    /// The networks on the segment whose subnet contains the address.
    pub fn networks_of<'a>(
        &'a self,
        segment: Segment<'_>,
        address: InterfaceAddress,
    ) -> impl Iterator<Item = &'a NetworkId> + use<'a> {
        let networks = self.get(segment, 0).into_iter().flat_map(|stored| &stored.networks);
        let contains = move |subnets: &[Subnet]| subnets.iter().any(|own| own.contains(address));
        networks.filter(move |(_, (subnets, _))| contains(subnets)).map(|(id, _)| id)
    }

    /// A domain that has an interface with this Ethernet address.
    #[must_use]
    pub fn mac_user(&self, mac: MacAddress) -> Option<&DomainId> {
        self.macs.get(&mac)?.first()
    }

    pub(super) fn put_domain(&mut self, domain: &DomainRecord) {
        let id = domain.id();
        for (segment, slot) in slots_of(domain) {
            self.put_user(segment, slot, AddressUser::Domain(id.clone()));
        }
        if let Some(slot) = shared_slot(domain) {
            self.sharers.insert_mut((slot, id.clone()));
        }
        for mac in macs_of(domain) {
            let mut users = self.macs.get(&mac).cloned().unwrap_or_default();
            if let Err(place) = users.binary_search(&id) {
                users.reserve_exact(1);
                users.insert(place, id.clone());
            }
            self.macs.insert_mut(mac, users);
        }
    }

    pub(super) fn remove_domain(&mut self, domain: &DomainRecord) {
        let id = domain.id();
        let user = AddressUser::Domain(id.clone());
        for (segment, slot) in slots_of(domain) {
            self.remove_user(segment, slot, &user);
        }
        if let Some(slot) = shared_slot(domain) {
            self.sharers.remove_mut(&(slot, id.clone()));
        }
        for mac in macs_of(domain) {
            if let Some(users) = self.macs.get_mut(&mac) {
                users.retain(|user| *user != id);
                if users.is_empty() {
                    self.macs.remove_mut(&mac);
                }
            }
        }
    }

    pub(super) fn put_network(&mut self, record: &NetworkRecord) {
        let Some(network) = &record.network else { return };
        let id = record.id();
        for slot in reserved_by(network) {
            self.put_user(network.into(), slot, AddressUser::Network(id.clone()));
        }
        let entry = (subnets_of(network), ipv6_host_bits(network));
        self.segment(network.into(), 0).networks.insert_mut(id, entry);
    }

    pub(super) fn remove_network(&mut self, record: &NetworkRecord) {
        let Some(network) = &record.network else { return };
        let id = record.id();
        self.segment(network.into(), 0).networks.remove_mut(&id);
        self.forget_if_empty(network.into(), 0);
        let user = AddressUser::Network(id);
        for slot in reserved_by(network) {
            self.remove_user(network.into(), slot, &user);
        }
    }

    /// An IPv6 address takes a whole prefix of its network, which must be indexed already.
    pub(super) fn put_floating(&mut self, record: &FloatingAddressRecord) {
        let Some(floating) = &record.floating_address else { return };
        let Ok(address) = floating.address.parse() else { return };
        let network = NetworkId::trusted(NetworkId::bare(&floating.network));
        let network = self.get(record.into(), 0).and_then(|stored| stored.networks.get(&network));
        for slot in Slot::both(address, network.map_or(0, |(_, host_bits)| *host_bits)) {
            let user = AddressUser::Floating(record.id());
            self.put_user(record.into(), slot, user);
        }
    }

    /// Tries every prefix length, because the same revision may have deleted the network.
    pub(super) fn remove_floating(&mut self, record: &FloatingAddressRecord) {
        let Some(floating) = &record.floating_address else { return };
        let Ok(address) = floating.address.parse() else { return };
        let user = AddressUser::Floating(record.id());
        let keys = self.canonical(record.into(), 0)..=self.canonical(record.into(), HOST_BITS_MAX);
        let lengths: Vec<u32> = self.segments.range(keys).map(|((.., bits), _)| *bits).collect();
        for host_bits in lengths {
            self.remove_user(record.into(), Slot::around(address, host_bits), &user);
        }
    }

    fn put_user(&mut self, segment: Segment<'_>, slot: Slot, user: AddressUser) {
        self.change(segment, slot, |stored| insert_sorted(&mut stored.users, slot.number, user));
    }

    fn remove_user(&mut self, segment: Segment<'_>, slot: Slot, user: &AddressUser) {
        self.change(segment, slot, |stored| remove_one(&mut stored.users, slot.number, user));
    }

    fn change(&mut self, segment: Segment<'_>, slot: Slot, change: impl FnOnce(&mut SegmentIndex)) {
        self.segment(segment, slot.host_bits).change(slot, change);
        self.forget_if_empty(segment, slot.host_bits);
    }

    /// Adds an address row that was written at `revision`.
    pub(super) fn put_release(&mut self, record: &AddressRecord, revision: u64) {
        let Some(holder) = &record.holder else { return };
        let Some(slot) = Slot::parse(&holder.address) else { return };
        let network = NetworkId::trusted(NetworkId::bare(&holder.network));
        let (bridge, vlan) = (SmolStr::new(&record.bridge), record.vlan);
        let shared = holder.nat.as_ref().and_then(|range| Slot::parse(&range.address));
        let release = Release { slot, shared, bridge, vlan, when: (revision, network) };
        self.index_release(SmolStr::new(&record.id), release);
    }

    fn index_release(&mut self, key: SmolStr, release: Release) {
        let Release { slot, shared, bridge, vlan, when } = &release;
        self.change(Segment { bridge, vlan: *vlan }, *slot, |stored| {
            insert_sorted(&mut stored.released, slot.number, when.clone());
        });
        for slot in shared.iter().chain([slot]) {
            self.release_keys.insert_mut((*slot, key.clone()));
        }
        self.releases.insert_mut(key, release);
    }

    pub(super) fn remove_release(&mut self, key: &str) {
        let Some(Release { slot, shared, bridge, vlan, when }) = self.releases.get(key).cloned()
        else {
            return;
        };
        let segment = Segment { bridge: &bridge, vlan };
        self.change(segment, slot, |stored| remove_one(&mut stored.released, slot.number, &when));
        for slot in shared.into_iter().chain([slot]) {
            self.release_keys.remove_mut(&(slot, SmolStr::new(key)));
        }
        self.releases.remove_mut(key);
    }

    /// Returns true if the set of default bridges has changed. The index then keeps only the
    /// releases, and the caller adds all domains, networks and floating addresses again.
    pub(super) fn reset_for<'a>(&mut self, nodes: impl Iterator<Item = &'a NodeRecord>) -> bool {
        let names = BTreeSet::from_iter(nodes.map(|node| match node.default_bridge.as_str() {
            "" => UNREPORTED_BRIDGE,
            name => name,
        }));
        let default_bridges = names.into_iter().map(str::to_owned).collect();
        let has_changed = self.default_bridges != default_bridges;
        if has_changed {
            let before = std::mem::replace(self, Self { default_bridges, ..Self::default() });
            for (key, release) in &before.releases {
                self.index_release(key.clone(), release.clone());
            }
        }
        has_changed
    }

    /// The default bridge has an empty name. Untagged ports of a filtering bridge are in VLAN 1.
    fn canonical(
        &self,
        Segment { bridge, vlan }: Segment<'_>,
        host_bits: u32,
    ) -> (SmolStr, u32, u32) {
        let bridge = if self.default_bridges.contains(bridge) { "" } else { bridge };
        (SmolStr::new(bridge), vlan.max(1), host_bits)
    }

    fn get(&self, segment: Segment<'_>, host_bits: u32) -> Option<&SegmentIndex> {
        self.segments.get(&self.canonical(segment, host_bits))
    }

    fn segment(&mut self, segment: Segment<'_>, host_bits: u32) -> &mut SegmentIndex {
        let key = self.canonical(segment, host_bits);
        if !self.segments.contains_key(&key) {
            self.segments.insert_mut(key.clone(), SegmentIndex::default());
        }
        // The entry was inserted above if it was missing.
        self.segments.get_mut(&key).unwrap_or_else(|| unreachable!())
    }

    fn forget_if_empty(&mut self, segment: Segment<'_>, host_bits: u32) {
        let is_empty = |stored: &SegmentIndex| {
            stored.users.is_empty() && stored.released.is_empty() && stored.networks.is_empty()
        };
        if self.get(segment, host_bits).is_some_and(is_empty) {
            let key = self.canonical(segment, host_bits);
            self.segments.remove_mut(&key);
        }
    }
}

impl SegmentIndex {
    /// Changes a slot's users or releases, and updates the other indexes.
    fn change(&mut self, slot: Slot, change: impl FnOnce(&mut Self)) {
        let number = slot.number;
        if let Some(entry) = self.queue_entry(slot) {
            self.queue.remove_mut(&entry);
        }
        change(self);
        if let Some(entry) = self.queue_entry(slot) {
            self.queue.insert_mut(entry);
        }
        let is_used = self.users.contains_key(&number);
        let is_known = is_used || self.released.contains_key(&number);
        for (runs, has) in [(&mut self.in_use, is_used), (&mut self.known, is_known)] {
            if has { runs.insert(number) } else { runs.remove(number) }
        }
    }

    fn queue_entry(&self, Slot { number, is_ipv4, .. }: Slot) -> Option<QueueEntry> {
        let (revision, network) = self.released.get(&number)?.last()?;
        let entry = || (network.clone(), is_ipv4, *revision, number);
        (!self.users.contains_key(&number)).then(entry)
    }
}

fn insert_sorted<T: Clone + Ord>(map: &mut RedBlackTreeMapSync<u128, Vec<T>>, key: u128, item: T) {
    let mut items = map.get(&key).cloned().unwrap_or_default();
    items.reserve_exact(1);
    items.insert(items.partition_point(|other| *other <= item), item);
    map.insert_mut(key, items);
}

fn remove_one<T: Clone + Ord>(map: &mut RedBlackTreeMapSync<u128, Vec<T>>, key: u128, item: &T) {
    let Some(items) = map.get_mut(&key) else { return };
    if let Ok(place) = items.binary_search(item) {
        items.remove(place);
    }
    if items.is_empty() {
        map.remove_mut(&key);
    }
}

/// The addresses and prefixes of a domain's interfaces, each with its segment. Invalid addresses,
/// which earlier releases accepted, are skipped.
fn slots_of(domain: &DomainRecord) -> impl Iterator<Item = (Segment<'_>, Slot)> {
    let interfaces = domain.spec.iter().flat_map(|spec| &spec.interfaces);
    interfaces.flat_map(|nic| {
        let addresses =
            nic.addresses.iter().filter_map(|text| Some(Slot::around(text.parse().ok()?, 0)));
        let prefixes = nic.ipv6_prefixes.iter().filter_map(|text| Slot::parse(text));
        let prefixes = prefixes.filter(|slot| slot.host_bits > 0);
        addresses.chain(prefixes).map(move |slot| (nic.into(), slot))
    })
}

fn shared_slot(domain: &DomainRecord) -> Option<Slot> {
    Slot::parse(&super::nat::range_of(domain.spec.as_ref()?)?.address)
}

fn macs_of(domain: &DomainRecord) -> impl Iterator<Item = MacAddress> {
    let interfaces = domain.spec.iter().flat_map(|spec| &spec.interfaces);
    interfaces
        .chain(super::removed_interfaces::parked(domain))
        .filter_map(|nic| nic.mac.parse().ok())
}

fn subnets_of(network: &Network) -> Vec<Subnet> {
    [&network.subnet, &network.ipv6_subnet]
        .into_iter()
        .filter_map(|text| text.parse().ok())
        .collect()
}

/// The slots reserved for a network's gateways and name servers.
fn reserved_by(network: &Network) -> impl Iterator<Item = Slot> {
    let all = [&network.gateway, &network.ipv6_gateway].into_iter().chain(&network.name_servers);
    let addresses = all.filter_map(|text| text.parse().ok());
    addresses.flat_map(|address| Slot::both(address, ipv6_host_bits(network)))
}
