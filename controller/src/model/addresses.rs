//! An index of the addresses on each segment, built from domain, network and address rows.
//!
//! Guests on one segment, a bridge or one of its VLANs, reach each other directly, so addresses must
//! be unique there. The agents' default bridge counts as one bridge, whether its name is omitted or
//! given. This holds even if nodes name it differently, because domains migrate between them.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;

use drover_proto::v1::{Network, NetworkInterface};
use drover_types::{DomainId, FloatingAddressId, InterfaceAddress, MacAddress, NetworkId, Subnet};
use rpds::{RedBlackTreeMapSync, RedBlackTreeSetSync};
use smol_str::SmolStr;

use super::runs::Runs;
use super::{
    AddressRecord, DomainRecord, FloatingAddressRecord, NetworkRecord, NodeRecord, records,
};

/// Assumed for an agent that is too old to report its default bridge: the default of `--bridge`.
const UNREPORTED_BRIDGE: &str = "br0";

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
    /// By [canonical name](Self::canonical) and VLAN.
    segments: RedBlackTreeMapSync<(SmolStr, u32), SegmentIndex>,
    /// The names of the nodes' default bridges.
    default_bridges: BTreeSet<String>,
    /// Nearly always one domain.
    macs: RedBlackTreeMapSync<MacAddress, Vec<DomainId>>,
    /// The address rows, by key.
    releases: RedBlackTreeMapSync<SmolStr, Release>,
    /// The keys of the address rows, by address.
    release_keys: RedBlackTreeSetSync<(u128, SmolStr)>,
}

/// The indexed part of an address row.
#[derive(Clone, Debug, PartialEq)]
struct Release {
    address: InterfaceAddress,
    bridge: SmolStr,
    vlan: u32,
    /// The revision orders releases, because the clocks of leaders differ.
    when: (u64, NetworkId),
}

/// A released address: its network, whether it is IPv4, its release's revision, and its number.
type QueueEntry = (NetworkId, bool, u64, u128);

/// All maps are keyed by the address as an integer.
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
    networks: RedBlackTreeMapSync<NetworkId, Vec<Subnet>>,
}

impl AddressIndex {
    /// Whether both are the same bridge and VLAN.
    #[must_use]
    pub fn is_same_segment(&self, one: Segment<'_>, other: Segment<'_>) -> bool {
        self.canonical(one) == self.canonical(other)
    }

    /// The groups of domains that hold the same address on one segment. Reads the whole index.
    pub fn conflicts(&self) -> impl Iterator<Item = BTreeSet<&DomainId>> {
        let users = self.segments.values().flat_map(|segment| segment.users.values());
        users.filter(|users| users.len() > 1).filter_map(|users| {
            let domains = BTreeSet::from_iter(users.iter().filter_map(AddressUser::domain));
            (domains.len() > 1).then_some(domains)
        })
    }

    /// The holders of the address on the segment.
    #[must_use]
    pub fn users(&self, segment: Segment<'_>, address: InterfaceAddress) -> &[AddressUser] {
        let users = self.get(segment).and_then(|held| held.users.get(&address.number()));
        users.map_or(&[], Vec::as_slice)
    }

    /// The holders of the address on all segments.
    pub fn users_anywhere(&self, address: InterfaceAddress) -> impl Iterator<Item = &AddressUser> {
        self.segments.values().filter_map(move |held| held.users.get(&address.number())).flatten()
    }

    /// The keys of the address's rows.
    pub fn releases_of(&self, address: InterfaceAddress) -> impl Iterator<Item = &str> {
        let keys = self.release_keys.range((address.number(), SmolStr::default())..);
        keys.take_while(move |(number, _)| *number == address.number()).map(|(_, key)| key.as_str())
    }

    /// If the address with this [number](InterfaceAddress::number) is in use on the segment,
    /// returns the end of the contiguous range of used addresses that contains it.
    #[must_use]
    pub fn run_end(&self, segment: Segment<'_>, number: u128) -> Option<u128> {
        self.get(segment)?.in_use.end_of(number)
    }

    /// Like [`Self::run_end`], for addresses that are in use or were released.
    #[must_use]
    pub fn known_run_end(&self, segment: Segment<'_>, number: u128) -> Option<u128> {
        self.get(segment)?.known.end_of(number)
    }

    /// The numbers of a network's released and unused addresses, the one free longest first.
    pub fn released<'a>(
        &'a self,
        segment: Segment<'_>,
        network: &NetworkId,
        is_ipv4: bool,
    ) -> impl Iterator<Item = u128> + use<'a> {
        let (first, last) =
            ((network.clone(), is_ipv4, 0, 0), (network.clone(), is_ipv4, u64::MAX, u128::MAX));
        let entries = self.get(segment).map(|held| held.queue.range(first..=last));
        entries.into_iter().flatten().map(|(.., number)| *number)
    }

    /// The users of each address in use in this range of numbers.
    pub fn users_within<'a>(
        &'a self,
        segment: Segment<'_>,
        numbers: RangeInclusive<u128>,
    ) -> impl Iterator<Item = &'a [AddressUser]> + use<'a> {
        let users = self.get(segment).map(|held| held.users.range(numbers));
        users.into_iter().flatten().map(|(_, users)| users.as_slice())
    }

    /// The networks on the segment whose subnet contains the address.
    pub fn networks_of<'a>(
        &'a self,
        segment: Segment<'_>,
        address: InterfaceAddress,
    ) -> impl Iterator<Item = &'a NetworkId> + use<'a> {
        let networks = self.get(segment).into_iter().flat_map(|held| &held.networks);
        let contains = move |subnets: &[Subnet]| subnets.iter().any(|own| own.contains(address));
        networks.filter(move |(_, subnets)| contains(subnets)).map(|(id, _)| id)
    }

    /// A domain that has an interface with this Ethernet address.
    #[must_use]
    pub fn mac_user(&self, mac: MacAddress) -> Option<&DomainId> {
        self.macs.get(&mac)?.first()
    }

    pub(super) fn put_domain(&mut self, domain: &DomainRecord) {
        let id = records::domain_id(domain);
        for (segment, address) in addresses_of(domain) {
            self.segment(segment).put(address, AddressUser::Domain(id.clone()));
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
        let id = records::domain_id(domain);
        let user = AddressUser::Domain(id.clone());
        for (segment, address) in addresses_of(domain) {
            self.segment(segment).remove(address, &user);
            self.forget_if_empty(segment);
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
        let (segment, id) = (self.segment(segment_of(record)), NetworkId::trusted(&record.id));
        for address in reserved_by(record) {
            segment.put(address, AddressUser::Network(id.clone()));
        }
        segment.networks.insert_mut(id, subnets_of(record));
    }

    pub(super) fn remove_network(&mut self, record: &NetworkRecord) {
        let (segment, id) = (self.segment(segment_of(record)), NetworkId::trusted(&record.id));
        segment.networks.remove_mut(&id);
        let user = AddressUser::Network(id);
        for address in reserved_by(record) {
            segment.remove(address, &user);
        }
        self.forget_if_empty(segment_of(record));
    }

    pub(super) fn put_floating(&mut self, record: &FloatingAddressRecord) {
        if let Some(address) = floating_address_of(record) {
            let user = AddressUser::Floating(FloatingAddressId::trusted(&record.id));
            self.segment(record.into()).put(address, user);
        }
    }

    pub(super) fn remove_floating(&mut self, record: &FloatingAddressRecord) {
        if let Some(address) = floating_address_of(record) {
            let user = AddressUser::Floating(FloatingAddressId::trusted(&record.id));
            self.segment(record.into()).remove(address, &user);
            self.forget_if_empty(record.into());
        }
    }

    /// Adds an address row that was written at `revision`.
    pub(super) fn put_release(&mut self, record: &AddressRecord, revision: u64) {
        let Some(holder) = &record.holder else { return };
        let Ok(address) = holder.address.parse() else { return };
        let network = NetworkId::trusted(holder.network.trim_start_matches("networks/"));
        let (bridge, vlan) = (SmolStr::new(&record.bridge), record.vlan);
        let release = Release { address, bridge, vlan, when: (revision, network) };
        self.index_release(SmolStr::new(&record.id), release);
    }

    fn index_release(&mut self, key: SmolStr, release: Release) {
        let Release { address, bridge, vlan, when } = &release;
        self.segment(Segment { bridge, vlan: *vlan }).change(*address, |segment, number| {
            insert_sorted(&mut segment.released, number, when.clone());
        });
        self.release_keys.insert_mut((address.number(), key.clone()));
        self.releases.insert_mut(key, release);
    }

    pub(super) fn remove_release(&mut self, key: &str) {
        let Some(Release { address, bridge, vlan, when }) = self.releases.get(key).cloned() else {
            return;
        };
        let segment = Segment { bridge: &bridge, vlan };
        self.segment(segment)
            .change(address, |segment, number| remove_one(&mut segment.released, number, &when));
        self.forget_if_empty(segment);
        self.release_keys.remove_mut(&(address.number(), SmolStr::new(key)));
        self.releases.remove_mut(key);
    }

    /// Returns true if the set of default bridges has changed. The index then keeps only the
    /// releases, and the caller adds all domains and networks again.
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
    fn canonical(&self, Segment { bridge, vlan }: Segment<'_>) -> (SmolStr, u32) {
        (SmolStr::new(if self.default_bridges.contains(bridge) { "" } else { bridge }), vlan.max(1))
    }

    fn get(&self, segment: Segment<'_>) -> Option<&SegmentIndex> {
        self.segments.get(&self.canonical(segment))
    }

    fn segment(&mut self, segment: Segment<'_>) -> &mut SegmentIndex {
        let key = self.canonical(segment);
        if !self.segments.contains_key(&key) {
            self.segments.insert_mut(key.clone(), SegmentIndex::default());
        }
        // The entry was inserted above if it was missing.
        self.segments.get_mut(&key).unwrap_or_else(|| unreachable!())
    }

    fn forget_if_empty(&mut self, segment: Segment<'_>) {
        let is_empty = |held: &SegmentIndex| {
            held.users.is_empty() && held.released.is_empty() && held.networks.is_empty()
        };
        if self.get(segment).is_some_and(is_empty) {
            let key = self.canonical(segment);
            self.segments.remove_mut(&key);
        }
    }
}

impl SegmentIndex {
    fn put(&mut self, address: InterfaceAddress, user: AddressUser) {
        self.change(address, |segment, number| insert_sorted(&mut segment.users, number, user));
    }

    fn remove(&mut self, address: InterfaceAddress, user: &AddressUser) {
        self.change(address, |segment, number| remove_one(&mut segment.users, number, user));
    }

    /// Changes an address's users or releases, and updates the other indexes.
    fn change(&mut self, address: InterfaceAddress, change: impl FnOnce(&mut Self, u128)) {
        let number = address.number();
        if let Some(entry) = self.queue_entry(address) {
            self.queue.remove_mut(&entry);
        }
        change(self, number);
        if let Some(entry) = self.queue_entry(address) {
            self.queue.insert_mut(entry);
        }
        let is_used = self.users.contains_key(&number);
        let is_known = is_used || self.released.contains_key(&number);
        for (runs, has) in [(&mut self.in_use, is_used), (&mut self.known, is_known)] {
            if has { runs.insert(number) } else { runs.remove(number) }
        }
    }

    fn queue_entry(&self, address: InterfaceAddress) -> Option<QueueEntry> {
        let number = address.number();
        let (revision, network) = self.released.get(&number)?.last()?;
        let entry = || (network.clone(), address.is_ipv4(), *revision, number);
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

/// The addresses of a domain's interfaces, each with its segment. Invalid ones, which earlier
/// releases accepted, are skipped.
fn addresses_of(domain: &DomainRecord) -> impl Iterator<Item = (Segment<'_>, InterfaceAddress)> {
    let interfaces = domain.spec.iter().flat_map(|spec| &spec.interfaces);
    interfaces.flat_map(|nic| {
        let addresses = nic.addresses.iter().filter_map(|text| text.parse().ok());
        addresses.map(move |address| (nic.into(), address))
    })
}

fn floating_address_of(record: &FloatingAddressRecord) -> Option<InterfaceAddress> {
    record.floating_address.as_ref()?.address.parse().ok()
}

fn macs_of(domain: &DomainRecord) -> impl Iterator<Item = MacAddress> {
    let interfaces = domain.spec.iter().flat_map(|spec| &spec.interfaces);
    interfaces.filter_map(|nic| nic.mac.parse().ok())
}

fn segment_of(record: &NetworkRecord) -> Segment<'_> {
    record.network.as_ref().map(Segment::from).unwrap_or_default()
}

fn subnets_of(record: &NetworkRecord) -> Vec<Subnet> {
    let network = record.network.iter();
    let subnets = network.flat_map(|network| [&network.subnet, &network.ipv6_subnet]);
    subnets.filter_map(|text| text.parse().ok()).collect()
}

/// The addresses reserved for a network's gateways and name servers.
fn reserved_by(record: &NetworkRecord) -> impl Iterator<Item = InterfaceAddress> {
    record.network.iter().flat_map(|network| {
        let gateways = [&network.gateway, &network.ipv6_gateway];
        let all = gateways.into_iter().chain(&network.name_servers);
        all.filter_map(|text| text.parse().ok())
    })
}
