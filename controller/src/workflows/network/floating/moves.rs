//! Moves of floating addresses. Two guests must never have one at the same time, so there are two steps:
//!
//! 1. The address leaves its holder's row, and that domain's nodes become `withdrawing_nodes`.
//! 2. Once each of them has confirmed this or is dead, [`steps`] adds it to the next holder's row.

use std::collections::BTreeSet;

use drover_proto::v1::{DomainState, EventSeverity, FloatingAddress};
use drover_types::{DomainId, NodeId, Reason, Rejection};

use super::{event, primary};
use crate::model::{
    DomainRecord, EventRecord, FloatingAddressRecord, HeldFloatingAddress, World, is_primary,
    provider_addresses, tenant_name,
};
use crate::store::{Txn, Versioned};
use crate::workflows::base::checks::{known_domain, wrong_state};
use crate::workflows::base::context::{Context, Step};
use crate::workflows::base::refusal::Refusal;
use crate::workflows::network::{admit, history, overlap};

/// The floating addresses of one domain. Each is a route and a firewall entry on its node.
const PER_DOMAIN_MAX: usize = 16;

/// The domain that has the address, or is about to get it.
pub(crate) fn target<'a>(
    world: &'a World,
    record: &FloatingAddressRecord,
) -> Option<&'a Versioned<DomainRecord>> {
    let id = DomainId::from_name(&record.floating_address.as_ref()?.domain).ok()?;
    world.domains.get(&id).filter(|row| row.value.uid == record.domain_uid)
}

/// Takes the address from its holder, and directs it to another domain or to none. The caller writes
/// `record`.
pub(super) fn begin(
    cx: &Context<'_>,
    mut txn: Txn,
    record: &mut FloatingAddressRecord,
    to: Option<&DomainId>,
) -> Result<Txn, Refusal> {
    if let Some(row) = target(cx.world, record) {
        let mut holder = row.value.clone();
        holder.floating_addresses.retain(|floating_address| floating_address.id != record.id);
        txn = take(cx, txn.unchanged(row).put(&holder), record, &row.value);
    }
    let Some(id) = to else {
        direct(record, None);
        return Ok(txn);
    };
    let row = known_domain(cx, id)?;
    let holder = with_address(cx, record, &row.value)?;
    let others = cx.world.floating_addresses_of(&row.value);
    if others.filter(|other| !is_primary(&other.value)).count() >= PER_DOMAIN_MAX {
        return Err(unfit(
            id,
            format!("a domain with fewer than {PER_DOMAIN_MAX} floating addresses"),
        ));
    }
    direct(record, Some(&holder));
    Ok(match record.withdrawing_nodes.is_empty() {
        true => txn.unchanged(row).put(&holder).put(&moved(cx, record)),
        // The write makes a concurrent deletion or change of tenant see this address.
        false => txn.unchanged(row).put(&row.value),
    })
}

/// Unassigns the addresses of a domain that is deleted or leaves its tenant, and releases the primary
/// ones that end with it. The caller writes the domain's row.
pub(crate) fn take_all(cx: &Context<'_>, txn: Txn, domain: &DomainRecord) -> Txn {
    cx.world.floating_addresses_of(domain).fold(txn, |txn, row| {
        if primary::ends_with(cx.world, &row.value, domain) {
            return txn.unchanged(row).delete::<FloatingAddressRecord>(row.value.id.clone());
        }
        let mut record = row.value.clone();
        take(cx, txn, &mut record, domain).unchanged(row).put(&record)
    })
}

/// Whether a cluster restore has made the domain's address another tenant's or domain's. Recovery takes
/// the tenants and addresses of domains from the nodes, but floating addresses from the backup.
pub(crate) fn is_foreign(
    world: &World,
    record: &FloatingAddressRecord,
    domain: &DomainRecord,
) -> bool {
    let Some(floating) = &record.floating_address else { return true };
    floating.tenant != tenant_name(domain)
        || match floating.primary {
            true => provider_addresses(domain).all(|own| *own != floating.address),
            false => is_claimed(world, record),
        }
}

/// Whether an interface has the address as its own.
fn is_claimed(world: &World, record: &FloatingAddressRecord) -> bool {
    let address =
        record.floating_address.as_ref().and_then(|floating| floating.address.parse().ok());
    let mut users =
        address.into_iter().flat_map(|address| world.addresses.users(record.into(), address));
    users.any(|user| user.domain().is_some())
}

/// The first step, for an address that `domain` has or is about to get.
pub(crate) fn take(
    cx: &Context<'_>,
    txn: Txn,
    record: &mut FloatingAddressRecord,
    domain: &DomainRecord,
) -> Txn {
    direct(record, None);
    if is_primary(record) {
        return txn.put(&moved(cx, record));
    }
    let Some(stored) =
        domain.floating_addresses.iter().find(|floating_address| floating_address.id == record.id)
    else {
        return txn;
    };
    let ends = domain.migration.iter().flat_map(|migration| [&migration.from, &migration.to]);
    let announcing = domain.forwarders.iter().filter(|old| old.announces).map(|old| &old.node);
    let nodes: BTreeSet<&String> = ends.chain(announcing).chain([&domain.node]).collect();
    // A domain that awaits its automatic restart has no node.
    record.withdrawing_nodes = nodes.into_iter().filter(|node| !node.is_empty()).cloned().collect();
    history::note_floating_end(cx, txn, domain, stored).put(&moved(cx, record))
}

/// Completes the moves whose nodes have withdrawn the address. Other steps of this pass write the
/// rows of busy domains.
pub(crate) fn steps(cx: &Context<'_>, is_busy: impl Fn(&DomainId) -> bool) -> Vec<Step> {
    let mut written = BTreeSet::new();
    let steps = cx.world.moving_floating_addresses().filter_map(|row| {
        let mut record = row.value.clone();
        record.withdrawing_nodes.retain(|node| !has_withdrawn(cx, node, row.mod_revision));
        if record == row.value {
            return None;
        }
        let next = target(cx.world, &record);
        if next.map(|next| next.value.id()).is_some_and(|id| is_busy(&id) || !written.insert(id)) {
            return None;
        }
        let mut txn = Txn::new().term_is(cx.term).unchanged(row);
        match next {
            Some(next) if record.withdrawing_nodes.is_empty() => {
                txn = give(cx, txn, &mut record, next)
            }
            Some(_) => {}
            None => direct(&mut record, None),
        }
        Some(Step { subject: record.name(), txn: txn.put(&record) })
    });
    steps.collect()
}

fn has_withdrawn(cx: &Context<'_>, node: &str, revision: u64) -> bool {
    let seen = cx.observed.nodes.get(&NodeId::trusted(node));
    let is_applied = seen.is_some_and(|seen| seen.routing_error.is_empty());
    cx.node(node).is_none() || cx.is_dead(node) || is_applied && cx.observed.knows(node, revision)
}

/// The second step. The domain may have become unfit meanwhile, for example by migrating.
fn give(
    cx: &Context<'_>,
    txn: Txn,
    record: &mut FloatingAddressRecord,
    next: &Versioned<DomainRecord>,
) -> Txn {
    match with_address(cx, record, &next.value) {
        Ok(holder) => txn.unchanged(next).put(&holder).put(&moved(cx, record)),
        Err(refusal) => {
            direct(record, None);
            let mut event = moved(cx, record);
            event.set_severity(EventSeverity::Warning);
            event.message = format!("{}: {refusal}", event.message);
            txn.put(&event)
        }
    }
}

/// The domain's row with the address, if the domain and its nodes can have it.
fn with_address(
    cx: &Context<'_>,
    record: &FloatingAddressRecord,
    domain: &DomainRecord,
) -> Result<DomainRecord, Refusal> {
    let (floating, id) = (record.floating_address.clone().unwrap_or_default(), domain.id());
    check_holder(&floating, domain)?;
    if is_claimed(cx.world, record) {
        let message = format!(
            "{} went to a domain before a cluster restore: delete {}",
            floating.address, floating.name
        );
        return Err(Refusal::precondition(floating.name, Reason::WrongState, message));
    }
    let mut nics = (0..).zip(domain.spec.iter().flat_map(|spec| &spec.interfaces));
    let Some((interface, _)) =
        nics.find(|(_, nic)| cx.world.addresses.is_same_segment((*nic).into(), record.into()))
    else {
        return Err(unfit(
            &id,
            format!("a domain with an interface on the bridge and VLAN of {}", floating.network),
        ));
    };
    let mut holder = domain.clone();
    holder.floating_addresses.push(HeldFloatingAddress {
        id: record.id.clone(),
        address: floating.address,
        network: floating.network,
        interface,
        since_ms: cx.now.wall_ms,
    });
    overlap::check_domain(cx.world, Some(domain), &holder, |_| "floating_address.domain".into())?;
    admit::check_nodes(cx, domain, &holder)?;
    Ok(holder)
}

/// Only a domain of the address's owner can have it.
pub(super) fn check_holder(
    floating: &FloatingAddress,
    domain: &DomainRecord,
) -> Result<(), Refusal> {
    let id = domain.id();
    if tenant_name(domain) != floating.tenant {
        return Err(unfit(
            &id,
            match floating.tenant.as_str() {
                "" => "a domain without a tenant, because the address has none".to_owned(),
                tenant => format!("a domain of {tenant}, which owns the address"),
            },
        ));
    }
    if domain.state() == DomainState::Deleting {
        return Err(wrong_state(&id, domain, ""));
    }
    Ok(())
}

pub(super) fn unfit(id: &DomainId, expected: String) -> Refusal {
    Rejection::new(id.name(), expected).at("floating_address.domain").into()
}

pub(super) fn direct(record: &mut FloatingAddressRecord, to: Option<&DomainRecord>) {
    let (name, uid) = to.map(|domain| (domain.id().name(), domain.uid.clone())).unwrap_or_default();
    (record.floating_address.get_or_insert_default().domain, record.domain_uid) = (name, uid);
}

/// The event for an address that has left a domain, or has reached the one that `record` names.
pub(super) fn moved(cx: &Context<'_>, record: &FloatingAddressRecord) -> EventRecord {
    let floating = record.floating_address.clone().unwrap_or_default();
    let message = match floating.domain.as_str() {
        "" => format!("no domain has {}", floating.address),
        domain => format!("{domain} has {}", floating.address),
    };
    let mut event = event(cx, &floating, Reason::FloatingAddressMoved, message);
    event.data.insert("domain".into(), floating.domain);
    event
}
