//! The holders of addresses over time.
//!
//! A current holder is found in its domain's row. The transaction that takes an address from a domain,
//! or the domain from its tenant, writes the period that has ended as an [`AddressRecord`].

use std::collections::{BTreeMap, BTreeSet};

use drover_proto::v1::{AddressHolder, NetworkInterface};
use drover_types::InterfaceAddress;

use crate::model::{
    AddressRecord, AddressUser, DomainRecord, World, domain_id, ip_addresses, tenant_name,
    tenant_of,
};
use crate::store::{Txn, View};
use crate::workflows::base::context::Context;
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
    if is_same_tenant && ip_addresses(before).eq(ip_addresses(now)) {
        return txn;
    }
    let is_kept = |address: &String| {
        is_same_tenant
            && [before, now].iter().all(|row| ip_addresses(row).any(|own| own == address))
    };
    let since = ip_addresses(now).filter_map(|address| match is_kept(address) {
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

/// Records the end of a deleted domain's periods.
pub(crate) fn note_deletion(cx: &Context<'_>, txn: Txn, domain: &DomainRecord) -> Txn {
    release(cx, txn, domain, |_| true)
}

fn release(
    cx: &Context<'_>,
    txn: Txn,
    domain: &DomainRecord,
    has_ended: impl Fn(&String) -> bool,
) -> Txn {
    let ended = periods(cx.world, domain).filter(|(_, holder)| has_ended(&holder.address));
    ended.enumerate().fold(txn, |txn, (index, (nic, holder))| {
        txn.put(&AddressRecord {
            id: format!("{:015}-{}-{}-{index}", cx.clock_ms(), domain.uid, cx.world.revision),
            holder: Some(AddressHolder { end_time: Some(timestamp(cx.now.wall_ms)), ..holder }),
            bridge: nic.bridge.clone(),
            vlan: nic.vlan,
        })
    })
}

/// The open period of each of the domain's addresses.
fn periods<'a>(
    world: &'a World,
    domain: &'a DomainRecord,
) -> impl Iterator<Item = (&'a NetworkInterface, AddressHolder)> {
    let nics = domain.spec.iter().flat_map(|spec| &spec.interfaces);
    let addresses = nics.flat_map(|nic| nic.addresses.iter().map(move |text| (nic, text)));
    addresses.filter_map(move |(nic, text)| {
        let address = text.parse().ok()?;
        let network = world.addresses.networks_of(nic.into(), address).next();
        let since = domain.address_since_ms.get(text).map(|since| timestamp(*since));
        let holder = AddressHolder {
            address: text.clone(),
            network: network.map(|id| id.name()).unwrap_or_default(),
            domain: domain_id(domain).name(),
            domain_uid: domain.uid.clone(),
            tenant: tenant_name(domain),
            external_id: domain.external_id.clone(),
            mac: nic.mac.clone(),
            start_time: since.or(domain.create_time),
            end_time: None,
        };
        Some((nic, holder))
    })
}

/// The holders of an address, newest first: all, or those in the second that begins at `time_ms`.
#[must_use]
pub fn holders(
    world: &World,
    view: &View,
    address: InterfaceAddress,
    time_ms: Option<i64>,
) -> Vec<AddressHolder> {
    let ids: BTreeSet<_> =
        world.addresses.users_anywhere(address).filter_map(AddressUser::domain).collect();
    let domains = ids.into_iter().filter_map(|id| world.domains.get(id));
    let open = domains.flat_map(|row| periods(world, &row.value)).map(|(_, holder)| holder);
    let rows =
        world.addresses.releases_of(address).filter_map(|key| view.get::<AddressRecord>(key));
    let covers = |holder: &AddressHolder, time_ms: i64| {
        holder.start_time.as_ref().map_or(0, millis) < time_ms.saturating_add(1000)
            && holder.end_time.as_ref().is_none_or(|end| millis(end) >= time_ms)
    };
    let mut all: Vec<_> = (open.filter(|holder| holder.address.parse() == Ok(address)))
        .chain(rows.filter_map(|row| row.value.holder))
        .filter(|holder| time_ms.is_none_or(|time_ms| covers(holder, time_ms)))
        .collect();
    all.sort_by_cached_key(|holder| std::cmp::Reverse(sort_key(holder)));
    all
}

/// Ascends with the start of a period.
#[must_use]
pub fn sort_key(holder: &AddressHolder) -> String {
    let start_ms = holder.start_time.as_ref().map_or(0, millis);
    format!("{start_ms:015}-{}-{}-{}", holder.domain_uid, holder.tenant, holder.mac)
}
