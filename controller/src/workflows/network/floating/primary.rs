//! Primary addresses: ordinary addresses of a domain's public interface that have a row of their own,
//! and so outlive the domain.
//!
//! The row names a domain exactly while that domain's interface lists the address, because one
//! transaction changes both. The domain's contract then has the reverse DNS name too. An address leaves
//! only a stopped domain, or one whose node has confirmed its deletion or is dead (I9).
//!
//! Anti-spoofing does not restrict an interface without addresses, so an interface leaves the
//! specification with its last address. The guest's network settings name its MAC address or slot, so
//! the row keeps both for the next assignment.

use drover_proto::v1::{FloatingAddress, NetworkInterface, OperationKind, Platform};
use drover_types::{
    ADDRESSES_MAX, DomainId, INTERFACES_MAX, InterfaceAddress, LocationId, OperationId, Reason,
    Rejection, is_ipv6_text,
};

use super::moves::{check_holder, direct, moved, target, unfit};
use super::reverse_dns_event;
use crate::model::{
    AddressUser, DomainRecord, FloatingAddressRecord, World, domain_number, has_memory, is_at_rest,
    is_primary, nat, provider_addresses, removed_interfaces, tenant_of,
};
use crate::store::{Txn, Versioned};
use crate::workflows::base::checks::{check_not_importing, require_hardware, require_idle_domain};
use crate::workflows::base::context::Context;
use crate::workflows::base::refusal::Refusal;
use crate::workflows::network::interface::{add_to_interface, is_public, take_from_interface};
use crate::workflows::network::{Addressing, prefixes};

const FIELD: &str = "floating_address.domain";

/// The domain and its address, if the request is for keeping an address that the domain has.
pub(crate) fn kept_from<'a>(
    world: &'a World,
    given: &FloatingAddress,
) -> Option<(&'a DomainRecord, InterfaceAddress)> {
    let id = DomainId::from_name(&given.domain).ok().filter(|_| given.primary)?;
    let (domain, address) = (&world.domains.get(&id)?.value, given.address.parse().ok()?);
    nat::dedicated_addresses(domain)
        .any(|own| own.parse() == Ok(address))
        .then_some((domain, address))
}

/// The network from which a domain has an address.
pub(crate) fn network_of(domain: &DomainRecord, address: InterfaceAddress) -> Option<&String> {
    let text = address.to_string();
    let nic = interfaces(domain).find(|nic| is_public(nic) && nic.addresses.contains(&text))?;
    let other = nic.from_other_networks.iter().find(|other| other.address == text);
    Some(other.map_or(&nic.network, |other| &other.network))
}

/// Completes the new row of an address that the domain has already.
pub(super) fn keep(
    world: &World,
    record: &mut FloatingAddressRecord,
    domain: &DomainRecord,
) -> Result<(), Refusal> {
    let floating = content(record);
    check_holder(&floating, domain)?;
    let refuse = |expected: String| {
        Refusal::from(Rejection::new(&floating.address, expected).at("floating_address.address"))
    };
    let address = floating.address.parse().map_err(|why: Rejection| refuse(why.accepted))?;
    let first = nat::dedicated_addresses(domain).find(|own| is_ipv6_text(own) == floating.ipv6);
    if first != Some(&floating.address) || network_of(domain, address) != Some(&floating.network) {
        let expected = "the domain's first public address of its IP version, with its own network";
        return Err(refuse(expected.into()));
    }
    let users = world.addresses.users((&*record).into(), address).iter();
    if let Some(other) = users.filter(|user| user.domain().is_none()).find_map(AddressUser::owner) {
        return Err(refuse(format!("an address that is not kept yet: {other} has this one")));
    }
    if world.network(&floating.network).is_some_and(|it| it.macs.contains_key(&floating.address)) {
        return Err(refuse("an address without a fixed MAC address".into()));
    }
    // The compatible API has shown the address under this number, unless an earlier one took it along.
    let number = domain_number(domain) ^ u64::from(floating.ipv6);
    if world.floating_addresses_owned_by(&floating.tenant).all(|other| other.number != number) {
        record.number = number;
    }
    record.floating_address.get_or_insert_default().reverse_dns =
        name_in(domain, &floating.address);
    bind(world, record, domain);
    Ok(())
}

/// The changes of the domain for a changed row, which the caller writes. `to` is the next domain's
/// name, or empty to unassign the address.
pub(super) fn change(
    cx: &Context<'_>,
    record: &mut FloatingAddressRecord,
    to: Option<&String>,
) -> Result<Txn, Refusal> {
    let to = to.map(|name| DomainId::from_name(name).ok());
    match (target(cx.world, record), to) {
        (None, None) => Ok(Txn::new()),
        (None, Some(None)) => {
            direct(record, None);
            Ok(Txn::new())
        }
        (None, Some(Some(id))) => assign(cx, record, &id),
        (Some(holder), Some(None)) => unassign(cx, record, holder),
        (Some(_), Some(Some(_))) => Err(unavailable(record)),
        // The write also makes a concurrent deletion or change of tenant see a new row.
        (Some(holder), None) => {
            let mut domain = holder.value.clone();
            copy_name(record, &mut domain);
            Ok(Txn::new().unchanged(holder).put(&domain))
        }
    }
}

fn assign(
    cx: &Context<'_>,
    record: &mut FloatingAddressRecord,
    id: &DomainId,
) -> Result<Txn, Refusal> {
    let (row, floating) = (stopped(cx, id)?, content(record));
    if provider_addresses(&row.value).any(|own| is_ipv6_text(own) == floating.ipv6) {
        let version = if floating.ipv6 { 6 } else { 4 };
        return Err(unfit(
            id,
            format!(
                "a domain without a public IPv{version} address; to make its current address a primary \
                 address, name that address in the request"
            ),
        ));
    }
    let (mut domain, mut addressing) = (row.value.clone(), Addressing::new(cx));
    domain.removed_interfaces.clear();
    let index = interfaces(&domain).position(is_public);
    let nics = &domain.spec.get_or_insert_default().interfaces;
    if index.map_or(nics.len() >= INTERFACES_MAX, |at| nics[at].addresses.len() >= ADDRESSES_MAX) {
        return Err(unfit(id, "a domain that can take another interface or address".into()));
    }
    let index = index.unwrap_or_else(|| insert_interface(&mut domain));
    let nic = &mut domain.spec.get_or_insert_default().interfaces[index];
    add(cx, &mut addressing, FIELD, nic, record)?;
    give(cx, FIELD, record, &mut domain)?;
    Ok(addressing.finish().unchanged(row).put(&domain).put(&moved(cx, record)))
}

/// Inserts the parked interface, or else a new first one, without addresses. Returns its index.
fn insert_interface(domain: &mut DomainRecord) -> usize {
    let mut parked = *domain.parked_interface.take().unwrap_or_default();
    let (nic, spec) =
        (parked.interface.get_or_insert_default(), domain.spec.get_or_insert_default());
    if nic.mac.is_empty() {
        nic.set_model(spec.interface_model());
        nic.next_model = spec.interfaces.first().map_or(0, |first| first.next_model);
    }
    // AddInterface can name any slot on a further PCI bus.
    if spec.interfaces.iter().any(|other| (other.pci_bus, other.slot) == (nic.pci_bus, nic.slot)) {
        (nic.pci_bus, nic.slot) = (0, 0);
    }
    let index = removed_interfaces::put_back(&mut spec.interfaces, &parked);
    for held in &mut domain.floating_addresses {
        held.interface += u32::from(held.interface as usize >= index);
    }
    index
}

/// Lists an unassigned primary address in an interface. One without addresses takes its network.
pub(crate) fn add(
    cx: &Context<'_>,
    addressing: &mut Addressing<'_>,
    field: &str,
    nic: &mut NetworkInterface,
    record: &FloatingAddressRecord,
) -> Result<(), Refusal> {
    if target(cx.world, record).is_some() || !record.withdrawing_nodes.is_empty() {
        return Err(unavailable(record));
    }
    let floating = content(record);
    if nic.addresses.is_empty() {
        connect(addressing, field, nic, &floating.network)?;
    }
    let added = addressing.primary(field, nic, &floating)?;
    add_to_interface(cx.world, nic, &added);
    Ok(())
}

/// Assigns the addresses that [`add`] has listed in the domain that `txn` creates.
pub(crate) fn give_to_new(
    cx: &Context<'_>,
    field: &str,
    mut txn: Txn,
    rows: &[&Versioned<FloatingAddressRecord>],
) -> Result<Txn, Refusal> {
    for row in rows {
        let (mut record, mut given) = (row.value.clone(), Ok(()));
        txn = txn.amend(|domain: &mut DomainRecord| given = give(cx, field, &mut record, domain));
        given?;
        txn = txn.unchanged(*row).put(&record).put(&moved(cx, &record));
    }
    Ok(txn)
}

fn give(
    cx: &Context<'_>,
    field: &str,
    record: &mut FloatingAddressRecord,
    domain: &mut DomainRecord,
) -> Result<(), Refusal> {
    let floating = content(record);
    check_holder(&floating, domain)?;
    let refuse = |expected: &str| Err(Rejection::new(&floating.name, expected).at(field).into());
    let locations = LocationId::in_name(&record.location).zip(cx.world.location_of(domain));
    if let Some((own, other)) = locations.filter(|(own, other)| own != other) {
        return refuse(&format!("an address in the domain's location {other}, not in {own}"));
    }
    // An assigned address is part of the plan, and such a plan's price includes none.
    if !floating.ipv6 && cx.world.sales.plan_of(domain).is_some_and(|plan| plan.nat_ports != 0) {
        return refuse("an IPv6 address, because the plan has a shared IPv4 address");
    }
    copy_name(record, domain);
    bind(cx.world, record, domain);
    Ok(())
}

fn unassign(
    cx: &Context<'_>,
    record: &mut FloatingAddressRecord,
    holder: &Versioned<DomainRecord>,
) -> Result<Txn, Refusal> {
    let (id, floating) = (holder.value.id(), content(record));
    let (mut domain, mut txn) = (stopped(cx, &id)?.value.clone(), Txn::new());
    domain.removed_interfaces.clear();
    let index = interfaces(&domain)
        .position(|nic| is_public(nic) && nic.addresses.contains(&floating.address));
    if let Some((index, spec)) = index.zip(domain.spec.as_mut()) {
        let nic = &mut spec.interfaces[index];
        let prefix = floating.address.parse().ok().and_then(|own| prefixes::around(nic, own));
        take_from_interface(cx.world, nic, &floating.address);
        txn = leave_network(cx, nic)?;
        if nic.addresses.is_empty() {
            remove_interface(cx, &mut domain, index)?;
        }
        // The row has only the name of the address itself, and the rest of its prefix loses theirs.
        let names = &mut domain.contract.get_or_insert_default().reverse_dns;
        names.remove(&floating.address);
        let is_inside = |named: &String| {
            prefix.zip(named.parse().ok()).is_some_and(|(prefix, named)| prefix.contains(named))
        };
        for address in names.keys().filter(|named| is_inside(named)).cloned() {
            txn = txn.put(&reverse_dns_event(
                cx,
                &FloatingAddress { address, ..floating.clone() },
                "",
            ));
        }
        names.retain(|named, _| !is_inside(named));
        domain.contract.take_if(|_| holder.value.contract.is_none());
    }
    direct(record, None);
    // An unreachable node may still announce the address of its stopped domain.
    if cx.node(&domain.node).is_some() && cx.is_lost(&domain.node) && !cx.is_dead(&domain.node) {
        record.withdrawing_nodes = vec![domain.node.clone()];
    }
    Ok(txn.unchanged(holder).put(&domain).put(&moved(cx, record)))
}

/// An interface needs an address from its own network, so it changes to that of its remaining ones.
fn leave_network(cx: &Context<'_>, nic: &mut NetworkInterface) -> Result<Txn, Refusal> {
    let (others, mut addressing) = (nic.from_other_networks.clone(), Addressing::new(cx));
    if let Some(first) = others.first().filter(|_| others.len() == nic.addresses.len()) {
        connect(&mut addressing, FIELD, nic, &first.network)?;
        others.iter().for_each(|other| add_to_interface(cx.world, nic, other));
    }
    Ok(addressing.finish())
}

/// Moves an interface into a network, without addresses. The guest's device stays the same.
fn connect(
    addressing: &mut Addressing<'_>,
    field: &str,
    nic: &mut NetworkInterface,
    network: &str,
) -> Result<(), Refusal> {
    let mut empty = NetworkInterface { network: network.to_owned(), ..NetworkInterface::default() };
    addressing.interface_from(field, &mut empty, |_| false)?;
    let NetworkInterface { mac, model, next_model, pci_bus, slot, slot_gap, .. } = nic.clone();
    if !mac.is_empty() {
        empty.mac = mac;
    }
    *nic = NetworkInterface { model, next_model, pci_bus, slot, slot_gap, ..empty };
    Ok(())
}

fn remove_interface(
    cx: &Context<'_>,
    domain: &mut DomainRecord,
    index: usize,
) -> Result<(), Refusal> {
    if let Some(held) = domain.floating_addresses.iter().find(|it| it.interface as usize == index) {
        let message = format!(
            "the floating address {} needs a public address on its interface: unassign it first",
            held.address
        );
        return Err(Refusal::for_everyone(domain.name(), Reason::LastAddress, message));
    }
    let spec = domain.spec.get_or_insert_default();
    domain.parked_interface = Some(Box::new(removed_interfaces::take(&mut spec.interfaces, index)));
    if spec.platform() == Platform::Xen {
        // Xen numbers its devices without gaps.
        spec.interfaces.iter_mut().for_each(|nic| nic.slot_gap = 0);
    }
    for held in &mut domain.floating_addresses {
        held.interface -= u32::from(held.interface as usize > index);
    }
    require_hardware(cx, domain)
}

/// Keeps the rows of a domain's primary addresses in step with a change that any other call makes.
///
/// # Errors
/// The domain would lose such an address, or take it to another tenant.
pub(in crate::workflows::network) fn follow(
    cx: &Context<'_>,
    mut txn: Txn,
    before: &DomainRecord,
    now: &DomainRecord,
) -> Result<Txn, Refusal> {
    for row in cx.world.floating_addresses_of(before).filter(|row| is_primary(&row.value)) {
        let mut floating = content(&row.value);
        let has = |domain| provider_addresses(domain).any(|own| *own == floating.address);
        if !has(before) || txn.records::<FloatingAddressRecord>().any(|it| it.id == row.value.id) {
            continue;
        }
        let is_transfer = tenant_of(before) != tenant_of(now);
        let remedy = match is_transfer {
            true if ends_with(cx.world, &row.value, before) => continue,
            true => {
                "unassign it, or set its delete_with_domain and remove any protection, so that it goes with the domain"
            }
            false => "stop the domain and unassign it",
        };
        if is_transfer || !has(now) {
            let message =
                format!("{} is the primary address {}: {remedy}", floating.address, floating.name);
            return Err(Refusal::for_everyone(now.name(), Reason::WrongState, message));
        }
        let name = name_in(now, &floating.address);
        if name != floating.reverse_dns {
            floating.reverse_dns = name;
            let record =
                FloatingAddressRecord { floating_address: Some(floating), ..row.value.clone() };
            txn = txn.unchanged(row).put(&record);
        }
    }
    Ok(txn)
}

/// Whether the row is deleted when the domain leaves its tenant. A failed order returns its addresses.
pub(super) fn ends_with(
    world: &World,
    record: &FloatingAddressRecord,
    domain: &DomainRecord,
) -> bool {
    let operation = world.operation(&OperationId::trusted(&domain.operation));
    record.floating_address.iter().any(|floating| floating.delete_with_domain)
        && record.metadata.iter().all(|metadata| !metadata.delete_protection)
        && operation.is_none_or(|operation| operation.kind() != OperationKind::CreateDomain)
}

/// Whether an address, and so its reverse DNS name, outlives the domain.
pub(crate) fn outlives(world: &World, domain: &DomainRecord, address: &str) -> bool {
    world.floating_addresses_of(domain).any(|row| {
        row.value.floating_address.iter().any(|it| it.primary && it.address == address)
            && !ends_with(world, &row.value, domain)
    })
}

/// A guest takes its addresses when it boots, and a saved one would resume with the previous ones.
fn stopped<'a>(cx: &Context<'a>, id: &DomainId) -> Result<&'a Versioned<DomainRecord>, Refusal> {
    let row = require_idle_domain(cx, id)?;
    check_not_importing(&row.value)?;
    if is_at_rest(&row.value) && !has_memory(&row.value) {
        return Ok(row);
    }
    let message = format!(
        "the primary addresses of {} change only while it is STOPPED: stop it first",
        id.name()
    );
    Err(Refusal::for_everyone(id.name(), Reason::WrongState, message))
}

fn unavailable(record: &FloatingAddressRecord) -> Refusal {
    let message = match record.withdrawing_nodes.is_empty() {
        true => format!("{} is assigned: unassign it first", record.name()),
        false => {
            format!("{} is MOVING: wait until its previous host has withdrawn it", record.name())
        }
    };
    Refusal::for_everyone(record.name(), Reason::WrongState, message)
}

/// The address stays in its first domain's location.
fn bind(world: &World, record: &mut FloatingAddressRecord, domain: &DomainRecord) {
    direct(record, Some(domain));
    if record.location.is_empty() {
        record.location = world.location_of(domain).map(LocationId::name_of).unwrap_or_default();
    }
}

fn copy_name(record: &FloatingAddressRecord, domain: &mut DomainRecord) {
    let FloatingAddress { address, reverse_dns, .. } = content(record);
    if !reverse_dns.is_empty() {
        domain.contract.get_or_insert_default().reverse_dns.insert(address, reverse_dns);
    } else if let Some(contract) = &mut domain.contract {
        contract.reverse_dns.remove(&address);
    }
}

fn name_in(domain: &DomainRecord, address: &str) -> String {
    let name = domain.contract.as_ref().and_then(|contract| contract.reverse_dns.get(address));
    name.cloned().unwrap_or_default()
}

fn content(record: &FloatingAddressRecord) -> FloatingAddress {
    record.floating_address.clone().unwrap_or_default()
}

fn interfaces(domain: &DomainRecord) -> impl Iterator<Item = &NetworkInterface> {
    domain.spec.iter().flat_map(|spec| &spec.interfaces)
}
