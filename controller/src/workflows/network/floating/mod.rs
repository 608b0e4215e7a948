//! Floating addresses: their creation, change and deletion. `moves` passes them between domains.
//!
//! A floating address has a row of its own, which keeps it allocated. That row names the domain that
//! is to have the address, and the domain's row lists it from the moment that it does. A
//! `primary` one has the same row, but is an ordinary address of its domain.

mod moves;
pub(crate) mod primary;

use drover_proto::v1::{EventSeverity, FloatingAddress, FloatingAddressState, NetworkMode};
use drover_types::{DomainId, FloatingAddressId, Reason, Rejection};

pub(crate) use self::moves::steps;
pub(crate) use self::moves::{is_foreign, take};
pub(super) use self::moves::{take_all, target};
use super::Addressing;
use crate::model::{Amounts, EventRecord, FloatingAddressRecord, is_primary};
use crate::store::{Txn, Versioned};
use crate::workflows::base::checks::{check_etag, etag};
use crate::workflows::base::context::Context;
use crate::workflows::base::quota;
use crate::workflows::base::refusal::{Explanation, Refusal};
use crate::workflows::base::time::timestamp;

/// The validated fields of an update. `None` keeps a field.
#[derive(Clone, Debug, Default)]
pub struct Change {
    /// `domains/{id}`, or empty to unassign the address.
    pub domain: Option<String>,
    /// Empty to remove the name.
    pub reverse_dns: Option<String>,
    /// Only for a primary address.
    pub delete_with_domain: Option<bool>,
}

/// Allocates a floating address from a validated request.
///
/// # Errors
/// The name is taken; the network, tenant or domain does not exist or does not fit; the address is
/// unavailable; or the tenant's quota is exceeded.
pub fn create(
    cx: &Context<'_>,
    id: &FloatingAddressId,
    given: &FloatingAddress,
) -> Result<Txn, Refusal> {
    if cx.world.floating_addresses.contains_key(id.as_str()) {
        return Err(Refusal::AlreadyExists { name: id.name() });
    }
    let network = cx.world.network(&given.network);
    let network = network.ok_or_else(|| Refusal::NotFound { name: given.network.clone() })?;
    if network.mode() == NetworkMode::Private {
        let rejection = Rejection::new(&given.network, "a BRIDGED or ROUTED network");
        return Err(rejection.at("floating_address.network").into());
    }
    let mut addressing = Addressing::new(cx);
    let kept = primary::kept_from(cx.world, given);
    let address = match kept {
        Some((_, address)) => address,
        None => addressing.floating(network, given.address.parse().ok(), given.ipv6)?,
    };
    let is_counted = address.is_ipv4() && kept.is_none();
    let amounts = if is_counted { Amounts::IPV4_ADDRESS } else { Amounts::default() };
    let guards = quota::claim(cx, addressing.finish(), &given.tenant, amounts)?;
    let mut record = FloatingAddressRecord {
        id: id.to_string(),
        floating_address: Some(FloatingAddress {
            name: id.name(),
            network: network.name.clone(),
            address: address.to_string(),
            ipv6: !address.is_ipv4(),
            tenant: given.tenant.clone(),
            primary: given.primary,
            create_time: Some(timestamp(cx.now.wall_ms)),
            ..FloatingAddress::default()
        }),
        bridge: network.bridge.clone(),
        vlan: network.vlan,
        ..FloatingAddressRecord::default()
    };
    if let Some((domain, _)) = kept {
        primary::keep(cx.world, &mut record, domain)?;
    }
    let change = Change {
        domain: Some(given.domain.clone()),
        reverse_dns: Some(given.reverse_dns.clone()).filter(|name| !name.is_empty()),
        delete_with_domain: Some(given.delete_with_domain),
    };
    let txn = write(cx, record, &change)?.absent::<FloatingAddressRecord>(id.as_str());
    Ok(txn.and(guards))
}

/// Moves a floating address, or sets its reverse DNS name.
///
/// # Errors
/// It does not exist, the etag is stale, or the domain cannot have the address.
pub fn update(
    cx: &Context<'_>,
    id: &FloatingAddressId,
    given_etag: &str,
    change: &Change,
) -> Result<Txn, Refusal> {
    let row = known(cx, id, given_etag)?;
    let txn = write(cx, row.value.clone(), change)?;
    let is_same = txn.records::<FloatingAddressRecord>().eq([row.value.clone()]);
    Ok(if is_same { Txn::new() } else { txn.unchanged(row) })
}

/// Writes the changed row. It comes first, which makes it the target of the audit entry.
fn write(
    cx: &Context<'_>,
    mut record: FloatingAddressRecord,
    change: &Change,
) -> Result<Txn, Refusal> {
    let mut others = Txn::new();
    // Recovery after a cluster restore may have replaced the domain by one with the same name.
    let is_stale = !record.domain_uid.is_empty() && target(cx.world, &record).is_none();
    let floating = record.floating_address.get_or_insert_default();
    if let Some(name) = change.reverse_dns.as_ref().filter(|name| **name != floating.reverse_dns) {
        floating.reverse_dns.clone_from(name);
        others = others.put(&reverse_dns_event(cx, floating, name));
    }
    floating.delete_with_domain = change.delete_with_domain.unwrap_or(floating.delete_with_domain);
    if floating.delete_with_domain && !floating.primary {
        let rejection = Rejection::new(true, "false, unless the address is primary");
        return Err(rejection.at("floating_address.delete_with_domain").into());
    }
    let moves_to = change.domain.as_ref().filter(|name| is_stale || **name != floating.domain);
    if is_primary(&record) {
        others = others.and(primary::change(cx, &mut record, moves_to)?);
    } else if let Some(name) = moves_to {
        others = moves::begin(cx, others, &mut record, DomainId::from_name(name).ok().as_ref())?;
    }
    Ok(Txn::new().term_is(cx.term).put(&record).and(others))
}

/// Releases an unassigned floating address.
///
/// # Errors
/// It does not exist or is not UNASSIGNED, or the etag is stale.
pub fn delete(cx: &Context<'_>, id: &FloatingAddressId, given_etag: &str) -> Result<Txn, Refusal> {
    let row = known(cx, id, given_etag)?;
    let floating = present(row);
    let why = match floating.state() {
        FloatingAddressState::Moving => Some(format!("is MOVING ({})", floating.state_reason)),
        FloatingAddressState::Assigned => {
            Some(format!("is assigned to {}: unassign it first", floating.domain))
        }
        FloatingAddressState::Unassigned | FloatingAddressState::Unspecified => None,
    };
    if let Some(why) = why {
        let for_tenants = (floating.state() == FloatingAddressState::Assigned)
            .then(|| format!("{} is assigned: unassign it first", id.name()));
        let message = Explanation { text: format!("{} {why}", id.name()), for_tenants };
        return Err(Refusal::Precondition {
            subject: id.name(),
            reason: Reason::WrongState,
            message,
        });
    }
    let txn =
        Txn::new().term_is(cx.term).unchanged(row).delete::<FloatingAddressRecord>(id.as_str());
    Ok(match floating.reverse_dns.as_str() {
        "" => txn,
        _ => txn.put(&reverse_dns_event(cx, &floating, "")),
    })
}

/// The floating address's API representation.
#[must_use]
pub fn present(row: &Versioned<FloatingAddressRecord>) -> FloatingAddress {
    let mut floating = row.value.floating_address.clone().unwrap_or_default();
    let state = match row.value.withdrawing_nodes.first() {
        Some(node) => {
            floating.state_reason =
                format!("waiting for nodes/{node} to withdraw the address, or to be declared dead");
            FloatingAddressState::Moving
        }
        None if floating.domain.is_empty() => FloatingAddressState::Unassigned,
        None => FloatingAddressState::Assigned,
    };
    FloatingAddress { state: state.into(), etag: etag(row.mod_revision), ..floating }
}

fn known<'a>(
    cx: &Context<'a>,
    id: &FloatingAddressId,
    given_etag: &str,
) -> Result<&'a Versioned<FloatingAddressRecord>, Refusal> {
    let row = cx.world.floating_addresses.get(id.as_str());
    let row = row.ok_or_else(|| Refusal::NotFound { name: id.name() })?;
    check_etag(&id.name(), given_etag, row.mod_revision)?;
    Ok(row)
}

fn reverse_dns_event(cx: &Context<'_>, floating: &FloatingAddress, host_name: &str) -> EventRecord {
    let message = match host_name {
        "" => format!("removed the reverse DNS name of {}", floating.address),
        name => format!("set the reverse DNS name of {} to {name}", floating.address),
    };
    let mut event = event(cx, floating, Reason::ReverseDnsChanged, message);
    event.data.insert("host_name".into(), host_name.to_owned());
    event
}

fn event(
    cx: &Context<'_>,
    floating: &FloatingAddress,
    reason: Reason,
    message: String,
) -> EventRecord {
    let mut event = cx.event(EventSeverity::Info, floating.name.clone(), reason, message);
    event.data.insert("address".into(), floating.address.clone());
    if !floating.tenant.is_empty() {
        event.data.insert("tenant".into(), floating.tenant.clone());
    }
    event
}
