//! Adds and removes a domain's IP addresses, and sets their reverse DNS names.

use drover_proto::v1::{AddAddressRequest, Address, Contract, EventSeverity};
use drover_types::{
    ADDRESSES_MAX, DomainId, FieldError, InterfaceAddress, ManagedBridge, NetworkId, Reason,
    Rejection, is_ipv6_text,
};

use crate::model::{DomainRecord, EventRecord, ip_addresses, nat};
use crate::store::Txn;
use crate::workflows::base::checks::{known_domain, require_idle_domain};
use crate::workflows::base::context::{Context, event_data};
use crate::workflows::base::refusal::Refusal;
pub(crate) use crate::workflows::network::interface::add_to_interface;
use crate::workflows::network::interface::take_from_interface;
use crate::workflows::network::{Addressing, prefixes};

/// The reverse DNS names of one domain. An IPv6 prefix has too many addresses to be the limit.
const NAMES_MAX: usize = 128;

/// Adds an address to one of a domain's interfaces.
///
/// # Errors
/// The domain is busy, the interface or network does not exist, or the address is unavailable.
pub fn add(
    cx: &Context<'_>,
    id: &DomainId,
    request: &AddAddressRequest,
) -> Result<(Txn, Address), Refusal> {
    let wanted = Some(&request.address)
        .filter(|text| !text.is_empty())
        .map(|text| parse(text))
        .transpose()?;
    let row = require_idle_domain(cx, id)?;
    let mut domain = row.value.clone();
    let interfaces = &mut domain.spec.get_or_insert_default().interfaces;
    let accepted = format!(
        "the zero-based index of one of the domain's {} interfaces; it must belong to a network \
         and have fewer than {ADDRESSES_MAX} addresses",
        interfaces.len()
    );
    let nic = interfaces.get_mut(request.interface as usize);
    let nic = nic.filter(|nic| !nic.network.is_empty() && nic.addresses.len() < ADDRESSES_MAX);
    let nic = nic.ok_or_else(|| FieldError::new("interface", request.interface, accepted))?;
    let network = if request.network.is_empty() { &nic.network } else { &request.network };
    let network = NetworkId::from_name(network).map_err(|rejection| rejection.at("network"))?;
    let mut addressing = Addressing::new(cx);
    let added = addressing.another(nic, &network, wanted, request.ipv6)?;
    add_to_interface(cx.world, nic, &added);
    let event = added_event(cx, &domain, &added.address);
    Ok((
        Txn::new()
            .unchanged(row)
            .put(&domain)
            .put(&event)
            .and(addressing.finish())
            .term_is(cx.term),
        added,
    ))
}

/// Replaces a domain's addresses in a private network, except for the first of each IP version.
///
/// # Errors
/// The domain is busy or has no interface in that network, or an address is unavailable.
pub fn set_aliases(
    cx: &Context<'_>,
    id: &DomainId,
    network: &NetworkId,
    wanted: &[InterfaceAddress],
) -> Result<Txn, Refusal> {
    let row = require_idle_domain(cx, id)?;
    let (mut domain, name) = (row.value.clone(), network.name());
    let mut nics = domain.spec.iter_mut().flat_map(|spec| &mut spec.interfaces);
    let nic = nics.find(|nic| nic.network == name && ManagedBridge::is_private(&nic.bridge));
    let expected = "a PRIVATE network in which the domain has an interface";
    let nic = nic.ok_or_else(|| FieldError::new("network", &name, expected))?;
    let first = |ipv6| nic.addresses.iter().find(|own| is_ipv6_text(own) == ipv6);
    let aliases = nic.addresses.iter().filter(|own| first(is_ipv6_text(own)) != Some(*own));
    let aliases: Vec<InterfaceAddress> = aliases.flat_map(|own| own.parse()).collect();
    let most = ADDRESSES_MAX - (nic.addresses.len() - aliases.len());
    if wanted.len() > most {
        return Err(FieldError::new("addresses", wanted.len(), format!("at most {most}")).into());
    }
    let (mut txn, mut addressing) = (Txn::new(), Addressing::new(cx));
    for old in aliases.iter().filter(|old| !wanted.contains(old)).map(ToString::to_string) {
        take_from_interface(cx.world, nic, &old);
        txn =
            txn.put(&event(cx, &row.value, Reason::AddressRemoved, &old, format!("removed {old}")));
    }
    for new in wanted.iter().filter(|new| !aliases.contains(new)) {
        let added =
            addressing.another(nic, network, Some(*new), false).map_err(|mut refusal| {
                if let Refusal::Invalid { field, .. } = &mut refusal {
                    "addresses".clone_into(field);
                }
                refusal
            })?;
        add_to_interface(cx.world, nic, &added);
        txn = txn.put(&added_event(cx, &row.value, &added.address));
    }
    if domain == row.value {
        return Ok(Txn::new());
    }
    Ok(Txn::new().term_is(cx.term).unchanged(row).put(&domain).and(txn).and(addressing.finish()))
}

pub(super) fn added_event(cx: &Context<'_>, domain: &DomainRecord, address: &str) -> EventRecord {
    event(cx, domain, Reason::AddressAdded, address, format!("added {address}"))
}

/// Removes an address from a domain, with its IPv6 prefix and their reverse DNS names.
///
/// # Errors
/// The domain is busy or does not have the address, or the address is the interface's last one from
/// its primary network.
pub fn remove(cx: &Context<'_>, id: &DomainId, address: &str) -> Result<Txn, Refusal> {
    let row = require_idle_domain(cx, id)?;
    let address = find_address(&row.value, address)?;
    let mut domain = row.value.clone();
    let events = release(cx, &mut domain, &address)?;
    Ok(events.term_is(cx.term).unchanged(row).put(&domain))
}

/// Takes one of its addresses from a domain, and returns the events.
pub(super) fn release(
    cx: &Context<'_>,
    domain: &mut DomainRecord,
    address: &String,
) -> Result<Txn, Refusal> {
    let before = domain.clone();
    for nic in domain
        .spec
        .iter_mut()
        .flat_map(|spec| &mut spec.interfaces)
        .filter(|nic| nic.addresses.contains(address))
    {
        take_from_interface(cx.world, nic, address);
        // Anti-spoofing does not check an interface without addresses.
        if nic.addresses.len() == nic.from_other_networks.len() {
            let message = format!(
                "{address} is the interface's last address from its primary network: add another \
                 one first"
            );
            return Err(Refusal::precondition(before.id().name(), Reason::LastAddress, message));
        }
    }
    Ok(note_removal(cx, &before, domain, address))
}

/// Drops the reverse DNS names that went with an address, and returns the events.
pub(super) fn note_removal(
    cx: &Context<'_>,
    before: &DomainRecord,
    domain: &mut DomainRecord,
    address: &String,
) -> Txn {
    let mut txn = Txn::new();
    let names = domain.contract.iter().flat_map(|contract| contract.reverse_dns.keys());
    let is_gone = |named: &&String| {
        *named == address
            || parse(named)
                .is_ok_and(|named| is_in_prefix(before, named) && !is_in_prefix(domain, named))
    };
    for named in names.filter(is_gone).cloned().collect::<Vec<_>>() {
        domain.contract.get_or_insert_default().reverse_dns.remove(&named);
        txn = txn.put(&reverse_dns_event(cx, domain, &named, ""));
    }
    txn.put(&event(cx, domain, Reason::AddressRemoved, address, format!("removed {address}")))
}

/// Sets the reverse DNS name of one of a domain's addresses, or of any address of its IPv6 prefixes.
/// An empty name removes it.
///
/// # Errors
/// The domain does not exist, does not have the address outside private networks, or has too many
/// names.
pub fn set_reverse_dns(
    cx: &Context<'_>,
    id: &DomainId,
    address: &str,
    host_name: &str,
) -> Result<(Txn, Contract), Refusal> {
    let row = known_domain(cx, id)?;
    let parsed = parse(address)?;
    let mut floating = row.value.floating_addresses.iter();
    if let Some(stored) = floating.find(|stored| stored.address.parse() == Ok(parsed)) {
        let expected = format!(
            "an address that is not floating: set reverse_dns of floatingAddresses/{0} with \
             UpdateFloatingAddress (vpsctl floating reverse-dns {0} NAME)",
            stored.id
        );
        return Err(FieldError::new("address", address, expected).into());
    }
    let address = match parsed {
        address if is_in_prefix(&row.value, address) => address.to_string(),
        _ => find_address(&row.value, address)?,
    };
    let is_private = ip_addresses(&row.value).any(|stored| *stored == address)
        && nat::dedicated_addresses(&row.value).all(|stored| *stored != address);
    if is_private {
        return Err(FieldError::new(
            "address",
            address,
            "an address outside private networks and NAT",
        )
        .into());
    }
    let event = reverse_dns_event(cx, &row.value, &address, host_name);
    let mut contract = row.value.contract.clone().unwrap_or_default();
    let is_new = !host_name.is_empty() && !contract.reverse_dns.contains_key(&address);
    if is_new && contract.reverse_dns.len() >= NAMES_MAX {
        let message = format!("{} has {NAMES_MAX} reverse DNS names: remove one first", id.name());
        return Err(Refusal::Quota { subject: id.name(), message });
    }
    match host_name {
        "" => contract.reverse_dns.remove(&address),
        name => contract.reverse_dns.insert(address, name.to_owned()),
    };
    let domain = DomainRecord { contract: Some(contract.clone()), ..row.value.clone() };
    Ok((Txn::new().unchanged(row).put(&domain).put(&event).term_is(cx.term), *contract))
}

/// Adds an event for each reverse DNS name of the domain that the transaction creates.
pub(crate) fn announce_reverse_dns(cx: &Context<'_>, mut txn: Txn) -> Txn {
    let Some(domain) = txn.records::<DomainRecord>().next() else { return txn };
    for (address, name) in domain.contract.iter().flat_map(|contract| &contract.reverse_dns) {
        let mut event = reverse_dns_event(cx, &domain, address, name);
        event.data.extend(event_data(&domain));
        txn = txn.put(&event);
    }
    txn
}

pub(super) fn reverse_dns_event(
    cx: &Context<'_>,
    domain: &DomainRecord,
    address: &str,
    host_name: &str,
) -> EventRecord {
    let message = match host_name {
        "" => format!("removed the reverse DNS name of {address}"),
        name => format!("set the reverse DNS name of {address} to {name}"),
    };
    let mut event = event(cx, domain, Reason::ReverseDnsChanged, address, message);
    event.data.insert("host_name".into(), host_name.to_owned());
    event
}

fn event(
    cx: &Context<'_>,
    domain: &DomainRecord,
    reason: Reason,
    address: &str,
    message: String,
) -> EventRecord {
    let mut event = cx.event(EventSeverity::Info, domain.id().name(), reason, message);
    event.data.insert("address".into(), address.to_owned());
    event
}

/// Finds the address among the domain's addresses, and returns its stored form.
fn find_address(domain: &DomainRecord, text: &str) -> Result<String, FieldError> {
    let address = parse(text)?;
    let stored = ip_addresses(domain).find(|stored| stored.parse() == Ok(address));
    stored.cloned().ok_or_else(|| FieldError::new("address", text, "one of the domain's addresses"))
}

fn is_in_prefix(domain: &DomainRecord, address: InterfaceAddress) -> bool {
    let mut nics = domain.spec.iter().flat_map(|spec| &spec.interfaces);
    nics.any(|nic| prefixes::around(nic, address).is_some())
}

fn parse(text: &str) -> Result<InterfaceAddress, FieldError> {
    text.parse().map_err(|rejection: Rejection| rejection.at("address"))
}
