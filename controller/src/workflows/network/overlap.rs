//! Subnets that overlap on two interfaces of one domain.
//!
//! The guest could get the same address twice, and reaches only one of the subnets. An interface
//! cannot be removed, so every change that would add an overlap is refused. Those that earlier
//! releases accepted do not block other changes; the diagnosis reports them.

use drover_proto::v1::{Network, NetworkInterface};
use drover_types::{FieldError, ManagedBridge, Rejection, Subnet, is_ipv6_text};

use crate::model::{DomainRecord, World};

/// A subnet that an interface has addresses from.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct InterfaceSubnet {
    /// The interface's zero-based index.
    pub(crate) interface: usize,
    pub(crate) subnet: Subnet,
    /// `networks/{id}`; empty for an address outside all networks.
    network: String,
}

/// The subnets of two interfaces, in the order of those.
pub(crate) type Overlap = [InterfaceSubnet; 2];

/// The domain's overlaps. `changed` takes the place of the stored network with its name.
///
/// Two interfaces may be in the same network of the provider, as those of imported guests often are.
pub(crate) fn overlaps(
    world: &World,
    domain: &DomainRecord,
    changed: Option<&Network>,
) -> Vec<Overlap> {
    let nics = domain.spec.as_ref().map_or(&[][..], |spec| &spec.interfaces);
    if nics.len() < 2 {
        return Vec::new();
    }
    let network =
        |name: &str| changed.filter(|new| new.name == name).or_else(|| world.network(name));
    let mut all = Vec::new();
    for (interface, nic) in nics.iter().enumerate() {
        let floating = domain
            .floating_addresses
            .iter()
            .filter(|floating_address| floating_address.interface as usize == interface);
        let others = nic.from_other_networks.iter().map(|other| &other.network);
        let names =
            [&nic.network].into_iter().chain(others).chain(floating.map(|stored| &stored.network));
        for Network { name, subnet, ipv6_subnet, .. } in names.filter_map(|name| network(name)) {
            let subnets = [subnet, ipv6_subnet].into_iter().flat_map(|text| text.parse());
            all.extend(subnets.map(|subnet| InterfaceSubnet {
                interface,
                subnet,
                network: name.clone(),
            }));
        }
        let own = without_network(nic);
        all.extend(own.map(|subnet| InterfaceSubnet { interface, subnet, network: String::new() }));
    }
    let is_private = |own: &InterfaceSubnet| ManagedBridge::is_private(&nics[own.interface].bridge);
    let collide = |[a, b]: &[&InterfaceSubnet; 2]| {
        // An address without a network may belong to the other interface's segment.
        let is_shared = a.network == b.network || a.network.is_empty() || b.network.is_empty();
        a.interface < b.interface
            && a.subnet.overlaps(b.subnet)
            && (!is_shared || is_private(a) || is_private(b))
    };
    let pairs = all.iter().flat_map(|a| all.iter().map(move |b| [a, b]));
    pairs.filter(collide).map(|pair| pair.map(InterfaceSubnet::clone)).collect()
}

/// The addresses of an interface that has no network, each as a subnet.
fn without_network(nic: &NetworkInterface) -> impl Iterator<Item = Subnet> {
    let addresses = nic.addresses.iter().filter(|_| nic.network.is_empty());
    addresses
        .flat_map(|text| format!("{text}/{}", if is_ipv6_text(text) { 128 } else { 32 }).parse())
}

/// Refuses a change of a domain that adds an overlap. `field` names the request's field for the later
/// of the two interfaces.
pub(super) fn check_domain(
    world: &World,
    before: Option<&DomainRecord>,
    now: &DomainRecord,
    field: impl FnOnce(usize) -> String,
) -> Result<(), FieldError> {
    let Some([first, second]) = added(world, before, now, None) else { return Ok(()) };
    let expected = format!(
        "subnets that do not overlap on the domain's interfaces: interface {} would have {}, and \
         interface {} {}; choose a network with another subnet",
        first.interface, first.subnet, second.interface, second.subnet
    );
    let value = if second.network.is_empty() { &first.network } else { &second.network };
    Err(Rejection::new(value, expected).at(field(second.interface)))
}

/// Refuses a network's new subnets if they add an overlap to one of its domains.
pub(super) fn check_network(
    world: &World,
    stored: &Network,
    new: &Network,
) -> Result<(), FieldError> {
    for id in world.domains_in(stored) {
        let Some(domain) = world.domains.get(id).map(|row| &row.value) else { continue };
        let Some([a, b]) = added(world, Some(domain), domain, Some(new)) else { continue };
        let (own, other) = if a.network == new.name { (a, b) } else { (b, a) };
        let expected = format!(
            "a subnet that does not overlap {}, which {} has on interface {}",
            other.subnet,
            id.name(),
            other.interface
        );
        let field = if own.subnet.is_ipv4() { "network.subnet" } else { "network.ipv6_subnet" };
        return Err(Rejection::new(own.subnet, expected).at(field));
    }
    Ok(())
}

/// The first overlap that a change of the domain or of a network adds.
fn added(
    world: &World,
    before: Option<&DomainRecord>,
    now: &DomainRecord,
    changed: Option<&Network>,
) -> Option<Overlap> {
    let known = before.map(|before| overlaps(world, before, None)).unwrap_or_default();
    overlaps(world, now, changed).into_iter().find(|overlap| !known.contains(overlap))
}
