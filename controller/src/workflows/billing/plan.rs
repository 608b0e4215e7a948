//! Plans and their versions. A version never changes.

use drover_proto::v1::Plan;
use drover_types::{NetworkId, PlanId, Reason, Rejection, format_size};
use prost::Message;

use super::external_id;
use crate::model::{Collection, PlanRecord, World};
use crate::store::{TXN_BYTES_ENOUGH, Txn, Versioned};
use crate::workflows::base::checks::{check_etag, etag};
use crate::workflows::base::context::Context;
use crate::workflows::base::placement::admit_location;
use crate::workflows::base::policies::admit_backup_policy;
use crate::workflows::base::refusal::Refusal;
use crate::workflows::base::time::timestamp;

fn find_plan<'a>(world: &'a World, id: &PlanId) -> Result<&'a Versioned<PlanRecord>, Refusal> {
    world.sales.plans.get(id.as_str()).ok_or_else(|| Refusal::NotFound { name: id.name() })
}

/// Returns a plan version in its API form. Version 0 selects the latest.
///
/// # Errors
/// The plan or version does not exist.
pub fn get(world: &World, id: &PlanId, version: u32) -> Result<Plan, Refusal> {
    let record = &find_plan(world, id)?.value;
    let plan = record.versions.iter().rfind(|plan| version == 0 || plan.version == version);
    let plan =
        plan.ok_or_else(|| Refusal::NotFound { name: format!("{} version {version}", id.name()) })?;
    Ok(Plan { external_id: record.external_id.clone(), ..plan.clone() })
}

/// Whether the plan can be ordered in `locations/{id}`.
pub(crate) fn is_sold_in(plan: &Plan, location: &str) -> bool {
    plan.locations.is_empty() || plan.locations.iter().any(|own| own == location)
}

/// Checks the default network of a plan or location, which may be empty.
pub(super) fn check_network(world: &World, field: &str, name: &str) -> Result<(), Refusal> {
    if NetworkId::in_name(name).is_some_and(|id| !world.networks.contains_key(id)) {
        return Err(Refusal::NotFound { name: name.to_owned() });
    }
    if world.network(name).is_some_and(|network| !network.tenant.is_empty()) {
        let expected = "a network without a tenant, because every tenant can order the plan";
        return Err(Rejection::new(name, expected).at(field).into());
    }
    Ok(())
}

/// Creates a plan from a validated request.
///
/// # Errors
/// Its id or its external id is taken, or its network does not exist.
pub fn create(cx: &Context<'_>, id: &PlanId, given: &Plan) -> Result<(Txn, Plan), Refusal> {
    if find_plan(cx.world, id).is_ok() {
        return Err(Refusal::AlreadyExists { name: id.name() });
    }
    let record = PlanRecord { id: id.to_string(), ..PlanRecord::default() };
    add_version(cx, Txn::new().absent::<PlanRecord>(id.as_str()), record, given)
}

/// Adds a validated version to a plan. Without `clear_locations`, an empty list keeps its locations.
///
/// # Errors
/// The plan does not exist, the etag is stale, or the plan has reached its size limit.
pub fn update(
    cx: &Context<'_>,
    id: &PlanId,
    given: &Plan,
    clear_locations: bool,
    etag: &str,
) -> Result<(Txn, Plan), Refusal> {
    let row = find_plan(cx.world, id)?;
    check_etag(&id.name(), etag, row.value.versions.len() as u64)?;
    if row.value.encoded_len() > TXN_BYTES_ENOUGH {
        let message = format!(
            "the versions of {} exceed the limit of {} per plan: create a new plan",
            id.name(),
            format_size(TXN_BYTES_ENOUGH as u64)
        );
        return Err(Refusal::precondition(id.name(), Reason::TooManyVersions, message));
    }
    let mut given = given.clone();
    if let Some(last) = row.value.versions.last()
        && given.locations.is_empty()
        && !clear_locations
    {
        given.locations.clone_from(&last.locations);
    }
    add_version(cx, Txn::new().unchanged(row), row.value.clone(), &given)
}

fn add_version(
    cx: &Context<'_>,
    txn: Txn,
    mut record: PlanRecord,
    given: &Plan,
) -> Result<(Txn, Plan), Refusal> {
    check_network(cx.world, "plan.network", &given.network)?;
    if !given.external_id.is_empty() {
        record.external_id.clone_from(&given.external_id);
    }
    let version = record.versions.last().map_or(1, |last| last.version + 1);
    // A client that does not know these protections must not remove them.
    let last = record.versions.last();
    let backup = given.backup.clone().or_else(|| last?.backup.clone());
    let failover = given.failover.or_else(|| last?.failover);
    let rules = given.provider_rules.clone().or_else(|| last?.provider_rules.clone());
    let nat = cx.world.network(&given.network).and_then(|network| network.nat.as_ref());
    // A customer cannot refuse incoming traffic, so it counts only if the provider asks for that.
    let incoming_is_free = match given.count_incoming {
        Some(counts) => !counts,
        None => given.incoming_is_free || last.is_none_or(|last| last.incoming_is_free),
    };
    let plan = Plan {
        version,
        incoming_is_free,
        count_incoming: None,
        nat_ports: nat.map_or(0, |nat| nat.ports_per_domain),
        provider_rules: rules.filter(|rules| !rules.rules.is_empty()),
        backup,
        failover,
        replica: given.replica.or_else(|| last?.replica),
        cpu_cap_percent: kept(given, last, |plan| plan.cpu_cap_percent),
        cpu_credits: kept(given, last, |plan| plan.cpu_credits),
        disk_limits: kept(given, last, |plan| plan.disk_limits),
        packets_per_second: kept(given, last, |plan| plan.packets_per_second),
        ipv6_prefix_length: kept(given, last, |plan| plan.ipv6_prefix_length),
        allows_system_change: kept(given, last, |plan| plan.allows_system_change),
        traffic_resets_on_order_day: kept(given, last, |plan| plan.traffic_resets_on_order_day),
        paravirtual: kept(given, last, |plan| plan.paravirtual),
        orderable: kept(given, last, |plan| plan.orderable),
        price: kept(given, last, |plan| plan.price.clone()),
        backup_price: kept(given, last, |plan| plan.backup_price.clone()),
        external_id: record.external_id.clone(),
        create_time: Some(timestamp(cx.now.wall_ms)),
        etag: etag(version.into()),
        ..given.clone()
    };
    let has_schedule = plan.backup.iter().any(|it| !it.target.is_empty() && it.interval.is_some());
    if plan.backup_price.is_some() && !has_schedule {
        let expected = "no price, because plan.backup has no target and interval: give the plan \
                        scheduled backups, or remove their price";
        return Err(Rejection::new("a price", expected).at("plan.backup_price").into());
    }
    record.versions.push(plan.clone());
    let txn = txn.put(&record).term_is(cx.term);
    let mut txn = admit_backup_policy(cx, txn, plan.backup.as_ref())?;
    for location in &plan.locations {
        txn = admit_location(cx, txn, location)?;
    }
    Ok((
        external_id::claim(cx, txn, (Collection::Plans, &record.id), "", &record.external_id)?,
        plan,
    ))
}

/// The value of a setting that an update keeps if it is absent, and removes if it is zero.
fn kept<T: Default + PartialEq>(
    given: &Plan,
    last: Option<&Plan>,
    setting: impl Fn(&Plan) -> Option<T>,
) -> Option<T> {
    setting(given).or_else(|| setting(last?)).filter(|value| *value != T::default())
}

/// Deletes a plan with all its versions.
///
/// # Errors
/// The plan does not exist or is in use, or the etag is stale.
pub fn delete(cx: &Context<'_>, id: &PlanId, etag: &str) -> Result<Txn, Refusal> {
    let row = find_plan(cx.world, id)?;
    check_etag(&id.name(), etag, row.value.versions.len() as u64)?;
    if let count @ 1.. = cx.world.sales.sold_of(&id.name()) {
        let message = format!(
            "{} is still used by domains ({count}): change their plan or delete them first",
            id.name()
        );
        return Err(Refusal::precondition(id.name(), Reason::PlanInUse, message));
    }
    Ok(Txn::new().term_is(cx.term).unchanged(row).delete::<PlanRecord>(id.as_str()))
}
