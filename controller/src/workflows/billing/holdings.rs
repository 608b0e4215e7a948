//! The hourly records of the resources that tenants have outside their domains.
//!
//! The ledger closes an hour in the order of its keys. A tenant's key sorts after those of all meters.

use std::ops::RangeInclusive;

use drover_proto::v1::{FloatingAddress, TenantUsageRecord};
use drover_types::TenantId;

use super::ledger::HOUR_MS;
use crate::model::World;
use crate::workflows::base::time::{millis, timestamp};

/// Sorts after every character of a domain's id.
const KEY_PREFIX: char = '~';

/// The id of the tenant, if this is a tenant's key.
pub(super) fn tenant_in(key: &str) -> Option<&str> {
    key.strip_prefix(KEY_PREFIX)
}

/// The next `count` keys of tenants. `after` may be a meter's key.
pub(super) fn keys_after(world: &World, after: &str, count: usize) -> Vec<String> {
    let ids = world.sales.tenants_after(tenant_in(after).unwrap_or_default(), count);
    ids.map(|id| format!("{KEY_PREFIX}{id}")).collect()
}

/// The tenant's records of those hours in which it had anything.
pub(super) fn records(
    world: &World,
    id: &str,
    hours: RangeInclusive<i64>,
) -> Vec<TenantUsageRecord> {
    let (name, used) = (TenantId::name_of(id), world.sales.used_by(id));
    let tenant = world.sales.tenants.get(id).and_then(|row| row.value.tenant.as_ref());
    let unassigned: Vec<&FloatingAddress> = world.unassigned_floating_addresses(&name).collect();
    let hour_of = |time: Option<&prost_types::Timestamp>| time.map_or(0, millis) / HOUR_MS;
    let first = hour_of(tenant.and_then(|tenant| tenant.create_time.as_ref()));
    let record = |hour: i64| {
        let stored =
            unassigned.iter().filter(|stored| hour_of(stored.create_time.as_ref()) <= hour);
        let count = |ipv6| stored.clone().filter(|stored| stored.ipv6 == ipv6).count() as u32;
        let amounts = TenantUsageRecord {
            unassigned_ipv4_addresses: count(false),
            unassigned_ipv6_addresses: count(true),
            private_networks: used.private_networks(),
            images: used.images(),
            image_bytes: used.image_bytes(),
            ..TenantUsageRecord::default()
        };
        (amounts != TenantUsageRecord::default()).then(|| TenantUsageRecord {
            tenant: name.clone(),
            external_id: tenant.map(|tenant| tenant.external_id.clone()).unwrap_or_default(),
            hour: Some(timestamp(hour * HOUR_MS)),
            ..amounts
        })
    };
    hours.filter(|hour| *hour >= first).filter_map(record).collect()
}
