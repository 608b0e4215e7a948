//! Plans and their versions. A version never changes.

use drover_proto::v1::Plan;
use drover_types::{PlanId, Reason, format_size};
use prost::Message;

use super::{external_id, needs_version};
use crate::model::{Collection, PlanRecord, World};
use crate::store::{TXN_BYTES_ENOUGH, Txn, Versioned};
use crate::version::ClusterVersion;
use crate::workflows::base::checks::{check_etag, etag};
use crate::workflows::base::context::Context;
use crate::workflows::base::operation::AcceptedOperation;
use crate::workflows::base::policies::admit_policies;
use crate::workflows::base::refusal::Refusal;
use crate::workflows::base::time::timestamp;
use crate::workflows::base::version_gate::require_version;
use crate::workflows::domain::create::{NewDomain, create_domain};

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

/// Creates a domain that is billed by a version of a plan (the newest when 0), with the sizes of
/// its own specification.
///
/// # Errors
/// There is no such plan or version, or the domain cannot be created.
pub fn create_domain_on(
    cx: &Context<'_>,
    new: NewDomain,
    id: &PlanId,
    version: u32,
) -> Result<AcceptedOperation, Refusal> {
    let plan = get(cx.world, id, version)?;
    let contract = drover_proto::v1::Contract {
        plan: plan.name,
        plan_version: plan.version,
        bits_per_second: plan.bits_per_second,
        ..Default::default()
    };
    let accepted = create_domain(cx, &NewDomain { contract: Some(contract), ..new })?;
    Ok(AcceptedOperation { txn: accepted.txn.present::<PlanRecord>(id.as_str()), ..accepted })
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

/// Adds a validated version to a plan.
///
/// # Errors
/// The plan does not exist, the etag is stale, or the plan has reached its size limit.
pub fn update(
    cx: &Context<'_>,
    id: &PlanId,
    given: &Plan,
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
        return Err(Refusal::Precondition {
            subject: id.name(),
            reason: Reason::TooManyVersions,
            message,
        });
    }
    add_version(cx, Txn::new().unchanged(row), row.value.clone(), given)
}

fn add_version(
    cx: &Context<'_>,
    txn: Txn,
    mut record: PlanRecord,
    given: &Plan,
) -> Result<(Txn, Plan), Refusal> {
    if given.network.strip_prefix("networks/").is_some_and(|id| !cx.world.networks.contains_key(id))
    {
        return Err(Refusal::NotFound { name: given.network.clone() });
    }
    if cx.world.network(&given.network).is_some_and(|network| !network.tenant.is_empty()) {
        let expected = "a network without a tenant, because every tenant can order the plan";
        return Err(drover_types::Rejection::new(&given.network, expected)
            .at("plan.network")
            .into());
    }
    if !given.external_id.is_empty() {
        record.external_id.clone_from(&given.external_id);
    }
    let version = record.versions.last().map_or(1, |last| last.version + 1);
    // A client that does not know these protections must not remove them.
    let last = record.versions.last();
    let backup = given.backup.clone().or_else(|| last?.backup.clone());
    let failover = given.failover.or_else(|| last?.failover);
    let rules = given.provider_rules.clone().or_else(|| last?.provider_rules.clone());
    let plan = Plan {
        version,
        provider_rules: rules.filter(|held| !held.rules.is_empty()),
        backup,
        failover,
        external_id: record.external_id.clone(),
        create_time: Some(timestamp(cx.now.wall_ms)),
        etag: etag(version.into()),
        ..given.clone()
    };
    record.versions.push(plan.clone());
    let txn = needs_version(cx, txn.put(&record))?;
    let mut txn = admit_policies(cx, txn, plan.backup.as_ref(), plan.failover)?;
    if plan.provider_rules.is_some() {
        txn = require_version(cx, ClusterVersion::Networks, txn)?;
    }
    Ok((
        external_id::claim(cx, txn, (Collection::Plans, &record.id), "", &record.external_id)?,
        plan,
    ))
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
        return Err(Refusal::Precondition {
            subject: id.name(),
            reason: Reason::PlanInUse,
            message,
        });
    }
    Ok(Txn::new().term_is(cx.term).unchanged(row).delete::<PlanRecord>(id.as_str()))
}
