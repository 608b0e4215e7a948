//! The holders of addresses over time.
//!
//! A current holder is found in its domain's row. The transaction that takes an address from a domain,
//! or the domain from its tenant, writes the period that has ended as an [`AddressRecord`]. An IPv6
//! prefix has one period for all of its addresses. Private networks have no history, because many
//! tenants use the same addresses in them. The period of an address behind NAT includes its port
//! range, and is found under the shared address too.
//!
//! The same records give the order in which released addresses are reused.

use std::collections::{BTreeMap, BTreeSet};

use drover_proto::v1::{AddressHolder, NetworkInterface};
use drover_types::{InterfaceAddress, ManagedBridge, Subnet};

use super::{floating, port_forwards, prefixes};
use crate::model::{
    AddressRecord, AddressUser, DomainRecord, HeldFloatingAddress, World, nat, provider_addresses,
    tenant_name, tenant_of,
};
use crate::store::{Txn, View};
use crate::workflows::base::context::Context;
use crate::workflows::base::refusal::Refusal;
use crate::workflows::base::time::{millis, timestamp};

/// The default of `ClusterPolicy.address_history_days`.
pub const DAYS_DEFAULT: u32 = 180;
/// The maximum number of address rows. Beyond it, the oldest are removed early.
pub const ROWS_MAX: usize = 500_000;

/// Records the addresses that a domain gains and loses in `txn`, which writes `now`.
pub(super) fn note_change(
    cx: &Context<'_>,
    txn: Txn,
    before: &DomainRecord,
    now: &DomainRecord,
) -> Txn {
    let is_same_tenant = tenant_of(before) == tenant_of(now);
    if is_same_tenant && provider_addresses(before).eq(provider_addresses(now)) {
        return txn;
    }
    let is_kept = |address: &String| {
        is_same_tenant
            && [before, now].iter().all(|row| provider_addresses(row).any(|own| own == address))
    };
    let since = provider_addresses(now).filter_map(|address| match is_kept(address) {
        true => Some((address.clone(), *before.address_since_ms.get(address)?)),
        false => Some((address.clone(), cx.now.wall_ms)),
    });
    let since: BTreeMap<_, _> = since.collect();
    let txn = txn.amend(|domain: &mut DomainRecord| {
        if domain.id == now.id {
            domain.address_since_ms.clone_from(&since);
        }
    });
    release(cx, txn, before, |address| !is_kept(address))
}

/// Records the end of a deleted domain's periods, and unassigns its floating addresses.
pub(crate) fn note_deletion(cx: &Context<'_>, txn: Txn, domain: &DomainRecord) -> Txn {
    release(cx, floating::take_all(cx, txn, domain), domain, |_| true)
}

/// Records that the domain no longer has a floating address.
pub(super) fn note_floating_end(
    cx: &Context<'_>,
    txn: Txn,
    domain: &DomainRecord,
    stored: &HeldFloatingAddress,
) -> Txn {
    match floating_period(cx.world, domain, stored) {
        Some(period) => txn.put(&ended(cx, period, &format!("floating-{}", stored.id))),
        None => txn,
    }
}

fn release(
    cx: &Context<'_>,
    txn: Txn,
    domain: &DomainRecord,
    has_ended: impl Fn(&String) -> bool,
) -> Txn {
    let periods = periods(cx.world, domain).filter(|period| has_ended(period.address));
    periods
        .enumerate()
        .fold(txn, |txn, (index, period)| txn.put(&ended(cx, period, &index.to_string())))
}

/// An address that a domain has now.
struct Period<'a> {
    nic: &'a NetworkInterface,
    /// As the domain lists it. The holder has its prefix instead, if there is one.
    address: &'a String,
    holder: AddressHolder,
}

/// `suffix` distinguishes the rows that one transaction writes for one domain.
fn ended(cx: &Context<'_>, Period { nic, holder, .. }: Period<'_>, suffix: &str) -> AddressRecord {
    AddressRecord {
        id: format!("{:015}-{}-{}-{suffix}", cx.clock_ms(), holder.domain_uid, cx.world.revision),
        holder: Some(AddressHolder { end_time: Some(timestamp(cx.now.wall_ms)), ..holder }),
        bridge: nic.bridge.clone(),
        vlan: nic.vlan,
    }
}

/// The open period of each address of the domain's interfaces.
fn periods<'a>(world: &'a World, domain: &'a DomainRecord) -> impl Iterator<Item = Period<'a>> {
    let nics = domain.spec.iter().flat_map(|spec| &spec.interfaces);
    let nics = nics.filter(|nic| !ManagedBridge::is_private(&nic.bridge));
    let addresses = nics.flat_map(|nic| nic.addresses.iter().map(move |text| (nic, text)));
    addresses.filter_map(move |(nic, text)| {
        let address = text.parse().ok()?;
        let network = world.addresses.networks_of(nic.into(), address).next();
        let since = domain.address_since_ms.get(text).map(|since| timestamp(*since));
        let holder = AddressHolder {
            network: network.map(|id| id.name()).unwrap_or_default(),
            start_time: since.or(domain.create_time),
            ..holder(domain, nic, text, prefixes::around(nic, address))
        };
        Some(Period { nic, address: text, holder })
    })
}

fn floating_period<'a>(
    world: &World,
    domain: &'a DomainRecord,
    stored: &'a HeldFloatingAddress,
) -> Option<Period<'a>> {
    let nic = domain.spec.as_ref()?.interfaces.get(stored.interface as usize)?;
    let prefix = prefixes::in_network(world, &stored.network, stored.address.parse().ok()?);
    let holder = AddressHolder {
        network: stored.network.clone(),
        start_time: Some(timestamp(stored.since_ms)),
        ..holder(domain, nic, &stored.address, prefix)
    };
    Some(Period { nic, address: &stored.address, holder })
}

fn holder(
    domain: &DomainRecord,
    nic: &NetworkInterface,
    address: &str,
    prefix: Option<Subnet>,
) -> AddressHolder {
    let prefix = prefix.filter(|prefix| prefix.prefix_length() < 128);
    AddressHolder {
        address: prefix.map_or_else(|| address.to_owned(), |prefix| prefix.to_string()),
        domain: domain.id().name(),
        domain_uid: domain.uid.clone(),
        tenant: tenant_name(domain),
        external_id: domain.external_id.clone(),
        mac: nic.mac.clone(),
        nat: nic.nat.as_deref().filter(|range| range.private_address == address).cloned(),
        ..AddressHolder::default()
    }
}

/// The holders of an address, newest first: all, or those in the second that begins at `time_ms`.
#[must_use]
pub fn holders(
    world: &World,
    view: &View,
    address: InterfaceAddress,
    time_ms: Option<i64>,
) -> Vec<AddressHolder> {
    let domain_of = |user: &AddressUser| match user {
        AddressUser::Domain(id) => Some(id.clone()),
        AddressUser::Floating(id) => {
            floating::target(world, &world.floating_addresses.get(id.as_str())?.value)
                .map(|row| row.value.id())
        }
        AddressUser::Network(_) => None,
    };
    let users = world.addresses.users_anywhere(address).filter_map(domain_of);
    let ids: BTreeSet<_> = users.chain(world.addresses.sharers(address).cloned()).collect();
    let domains = ids.iter().filter_map(|id| world.domains.get(id)).map(|row| &row.value);
    let open = domains.flat_map(|domain| {
        let floating = domain.floating_addresses.iter();
        periods(world, domain)
            .chain(floating.filter_map(|stored| floating_period(world, domain, stored)))
    });
    let includes = |holder: &AddressHolder| match holder.address.parse::<Subnet>() {
        Ok(prefix) if holder.address.contains('/') => prefix.contains(address),
        _ => {
            let shared = holder.nat.iter().map(|range| &range.address);
            shared.chain([&holder.address]).any(|own| own.parse() == Ok(address))
        }
    };
    let rows =
        world.addresses.releases_of(address).filter_map(|key| view.get::<AddressRecord>(key));
    let covers = |holder: &AddressHolder, time_ms: i64| {
        holder.start_time.as_ref().map_or(0, millis) < time_ms.saturating_add(1000)
            && holder.end_time.as_ref().is_none_or(|end| millis(end) >= time_ms)
    };
    let mut all: Vec<_> = (open.map(|period| period.holder).filter(includes))
        .chain(rows.filter_map(|row| row.value.holder))
        .filter(|holder| time_ms.is_none_or(|time_ms| covers(holder, time_ms)))
        .collect();
    all.sort_by_cached_key(|holder| std::cmp::Reverse(sort_key(holder)));
    all
}

/// A test for the holders of a request's `port`. All pass if that is 0.
pub(crate) fn port_filter(port: u32) -> Result<impl Fn(&AddressHolder) -> bool, Refusal> {
    port_forwards::check_port("port", port.max(1))?;
    Ok(move |holder: &AddressHolder| {
        port == 0 || holder.nat.as_ref().is_none_or(|range| nat::ports(range).contains(&port))
    })
}

/// Ascends with the start of a period.
#[must_use]
pub fn sort_key(holder: &AddressHolder) -> String {
    let start_ms = holder.start_time.as_ref().map_or(0, millis);
    format!("{start_ms:015}-{}-{}-{}", holder.domain_uid, holder.tenant, holder.mac)
}
