//! An index of the addresses in use on each bridge, built from domain and network rows.
//!
//! Guests on one bridge reach each other directly, so addresses must be unique per bridge. The
//! agents' default bridge counts as one bridge, whether its name is omitted or given. This holds
//! even if nodes name it differently, because domains migrate between them.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

use drover_types::{DomainId, InterfaceAddress, MacAddress, NetworkId, Subnet};
use rpds::RedBlackTreeMapSync;

use super::{DomainRecord, NetworkRecord, NodeRecord, records};

/// Assumed for an agent that is too old to report its default bridge: the default of `--bridge`.
const UNREPORTED_BRIDGE: &str = "br0";

/// The holder of an address.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum AddressUser {
    /// An interface of this domain.
    Domain(DomainId),
    /// This network's gateway or one of its name servers.
    Network(NetworkId),
}

/// Addresses in use, kept up to date with the rows.
///
/// Two domains may use the same address: earlier releases allowed it.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct AddressIndex {
    /// By [canonical name](Self::canonical).
    bridges: BTreeMap<String, Bridge>,
    /// The names of the nodes' default bridges.
    default_bridges: BTreeSet<String>,
    /// Nearly always one domain.
    macs: RedBlackTreeMapSync<MacAddress, Vec<DomainId>>,
}

#[derive(Clone, Debug, Default, PartialEq)]
struct Bridge {
    /// Keyed by the address as an integer. A domain or network appears once per use.
    users: RedBlackTreeMapSync<u128, Vec<AddressUser>>,
    /// The keys of `users` as contiguous ranges, to find a free address without a linear scan.
    in_use: Runs,
    networks: RedBlackTreeMapSync<NetworkId, Vec<Subnet>>,
}

impl AddressIndex {
    /// Whether two names refer to the same bridge.
    #[must_use]
    pub fn is_same_bridge(&self, one: &str, other: &str) -> bool {
        self.canonical(one) == self.canonical(other)
    }

    /// The groups of domains that hold the same address on one bridge. Reads the whole index.
    pub fn conflicts(&self) -> impl Iterator<Item = BTreeSet<&DomainId>> {
        let users = self.bridges.values().flat_map(|bridge| bridge.users.values());
        users.filter(|users| users.len() > 1).filter_map(|users| {
            let domains = BTreeSet::from_iter(users.iter().filter_map(|user| match user {
                AddressUser::Domain(id) => Some(id),
                AddressUser::Network(_) => None,
            }));
            (domains.len() > 1).then_some(domains)
        })
    }

    /// The holders of the address on the bridge.
    #[must_use]
    pub fn users(&self, bridge: &str, address: InterfaceAddress) -> &[AddressUser] {
        let users = self.get(bridge).and_then(|held| held.users.get(&address.number()));
        users.map_or(&[], Vec::as_slice)
    }

    /// If the address with this [number](InterfaceAddress::number) is in use on the bridge, returns
    /// the end of the contiguous range of used addresses that contains it.
    #[must_use]
    pub fn run_end(&self, bridge: &str, number: u128) -> Option<u128> {
        self.get(bridge)?.in_use.end_of(number)
    }

    /// The users of each address in use in this range of numbers.
    pub fn users_within(
        &self,
        bridge: &str,
        numbers: RangeInclusive<u128>,
    ) -> impl Iterator<Item = &[AddressUser]> {
        let users = self.get(bridge).map(|held| held.users.range(numbers));
        users.into_iter().flatten().map(|(_, users)| users.as_slice())
    }

    /// The subnets on the bridge, each with its network.
    pub fn subnets(&self, bridge: &str) -> impl Iterator<Item = (&NetworkId, Subnet)> {
        let networks = self.get(bridge).into_iter().flat_map(|held| &held.networks);
        networks.flat_map(|(id, subnets)| subnets.iter().map(move |subnet| (id, *subnet)))
    }

    /// A domain that has an interface with this Ethernet address.
    #[must_use]
    pub fn mac_user(&self, mac: MacAddress) -> Option<&DomainId> {
        self.macs.get(&mac)?.first()
    }

    pub(super) fn put_domain(&mut self, domain: &DomainRecord) {
        let id = records::domain_id(domain);
        for (bridge, address) in addresses_of(domain) {
            self.bridge(bridge).put(address, AddressUser::Domain(id.clone()));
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
        for (bridge, address) in addresses_of(domain) {
            self.bridge(bridge).remove(address, &user);
            self.forget_if_empty(bridge);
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
        let (bridge, id) = (self.bridge(bridge_of(record)), NetworkId::trusted(&record.id));
        for address in reserved_by(record) {
            bridge.put(address, AddressUser::Network(id.clone()));
        }
        bridge.networks.insert_mut(id, subnets_of(record));
    }

    pub(super) fn remove_network(&mut self, record: &NetworkRecord) {
        let (bridge, id) = (self.bridge(bridge_of(record)), NetworkId::trusted(&record.id));
        bridge.networks.remove_mut(&id);
        let user = AddressUser::Network(id);
        for address in reserved_by(record) {
            bridge.remove(address, &user);
        }
        self.forget_if_empty(bridge_of(record));
    }

    /// Empties the index and returns true if the set of default bridges has changed: the caller
    /// then adds all rows again.
    pub(super) fn reset_for<'a>(&mut self, nodes: impl Iterator<Item = &'a NodeRecord>) -> bool {
        let names = BTreeSet::from_iter(nodes.map(|node| match node.default_bridge.as_str() {
            "" => UNREPORTED_BRIDGE,
            name => name,
        }));
        let default_bridges = names.into_iter().map(str::to_owned).collect();
        let has_changed = self.default_bridges != default_bridges;
        if has_changed {
            *self = Self { default_bridges, ..Self::default() };
        }
        has_changed
    }

    /// Empty for the default bridge.
    fn canonical<'a>(&self, name: &'a str) -> &'a str {
        if self.default_bridges.contains(name) { "" } else { name }
    }

    fn get(&self, name: &str) -> Option<&Bridge> {
        self.bridges.get(self.canonical(name))
    }

    fn bridge(&mut self, name: &str) -> &mut Bridge {
        let name = self.canonical(name);
        self.bridges.entry(name.to_owned()).or_default()
    }

    fn forget_if_empty(&mut self, name: &str) {
        let name = self.canonical(name);
        let is_empty = |held: &Bridge| held.users.is_empty() && held.networks.is_empty();
        if self.bridges.get(name).is_some_and(is_empty) {
            self.bridges.remove(name);
        }
    }
}

/// A set of integers stored as contiguous ranges, mapping each start to its inclusive end. Cheap to
/// clone.
#[derive(Clone, Debug, Default, PartialEq)]
struct Runs(RedBlackTreeMapSync<u128, u128>);

impl Runs {
    /// The range that contains `number`.
    fn of(&self, number: u128) -> Option<(u128, u128)> {
        let (first, last) = self.0.range(..=number).next_back()?;
        (*last >= number).then_some((*first, *last))
    }

    /// The end of the range that contains `number`.
    fn end_of(&self, number: u128) -> Option<u128> {
        self.of(number).map(|(_, last)| last)
    }

    fn insert(&mut self, number: u128) {
        if self.of(number).is_some() {
            return;
        }
        let before = number.checked_sub(1).and_then(|number| self.of(number));
        let behind = number.checked_add(1).and_then(|number| self.of(number));
        if let Some((first, _)) = behind {
            self.0.remove_mut(&first);
        }
        let first = before.map_or(number, |(first, _)| first);
        self.0.insert_mut(first, behind.map_or(number, |(_, last)| last));
    }

    fn remove(&mut self, number: u128) {
        let Some((first, last)) = self.of(number) else { return };
        self.0.remove_mut(&first);
        if first < number {
            self.0.insert_mut(first, number - 1);
        }
        if number < last {
            self.0.insert_mut(number + 1, last);
        }
    }
}

impl Bridge {
    fn put(&mut self, address: InterfaceAddress, user: AddressUser) {
        let number = address.number();
        let mut users = self.users.get(&number).cloned().unwrap_or_default();
        if users.is_empty() {
            self.in_use.insert(number);
        }
        let place = users.partition_point(|other| *other <= user);
        users.reserve_exact(1);
        users.insert(place, user);
        self.users.insert_mut(number, users);
    }

    fn remove(&mut self, address: InterfaceAddress, user: &AddressUser) {
        let number = address.number();
        let Some(users) = self.users.get_mut(&number) else { return };
        if let Some(place) = users.iter().position(|other| other == user) {
            users.remove(place);
        }
        if users.is_empty() {
            self.users.remove_mut(&number);
            self.in_use.remove(number);
        }
    }
}

/// The addresses of a domain's interfaces, each with its bridge. Invalid ones, which earlier
/// releases accepted, are skipped.
fn addresses_of(domain: &DomainRecord) -> impl Iterator<Item = (&str, InterfaceAddress)> {
    let interfaces = domain.spec.iter().flat_map(|spec| &spec.interfaces);
    interfaces.flat_map(|nic| {
        let addresses = nic.addresses.iter().filter_map(|text| text.parse().ok());
        addresses.map(|address| (nic.bridge.as_str(), address))
    })
}

fn macs_of(domain: &DomainRecord) -> impl Iterator<Item = MacAddress> {
    let interfaces = domain.spec.iter().flat_map(|spec| &spec.interfaces);
    interfaces.filter_map(|nic| nic.mac.parse().ok())
}

fn bridge_of(record: &NetworkRecord) -> &str {
    record.network.as_ref().map_or("", |network| &network.bridge)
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

#[cfg(test)]
mod tests {
    use super::*;

    /// After random inserts and removals, the ranges match a reference set.
    #[test]
    fn ranges_match_a_reference_set() {
        let (mut runs, mut numbers, mut random) = (Runs::default(), BTreeSet::new(), 1_u32);
        for _ in 0..2_000 {
            random = random.wrapping_mul(1_664_525).wrapping_add(1_013_904_223);
            let number = u128::from(random >> 16) % 40;
            if random >> 8 & 1 == 0 {
                runs.insert(number);
                numbers.insert(number);
            } else {
                runs.remove(number);
                numbers.remove(&number);
            }
            for number in 0..42 {
                let end = (number..).take_while(|number| numbers.contains(number)).last();
                assert_eq!(runs.end_of(number), end);
            }
            let gaps = numbers.iter().filter(|number| !numbers.contains(&(**number + 1))).count();
            assert_eq!(runs.0.size(), gaps);
        }
        runs.insert(u128::MAX);
        assert_eq!(runs.end_of(u128::MAX), Some(u128::MAX));
    }
}
