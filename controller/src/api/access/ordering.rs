//! The limits of a tenant that orders for itself. Staff pass every check.

use drover_proto::v1::{
    AttachVolumeRequest, ChangePlanRequest, CreateVolumeRequest, OrderDomainRequest, Plan,
};
use drover_types::{DomainId, Reason, TenantId};

use super::caller::{Identity, current};
use super::tenancy::{self, is_tenant};
use super::tenant_networks::{check_namespace, forbid};
use crate::api::errors::invalid;
use crate::api::validate;
use crate::model::{TenantRecord, World, is_at_rest, is_isolated};
use crate::store::{Txn, View};
use crate::workflows::account::{action, metadata};
use crate::workflows::billing::charges::statement;
use crate::workflows::{Context, Refusal};

/// Why a tenant's token or link cannot order; `None` if it can.
pub(in crate::api) fn obstacle(view: &View, identity: &Identity) -> Option<&'static str> {
    let (tenant, may_order) = match identity {
        Identity::Token(token) => (token.tenant.as_str(), token.may_order),
        Identity::Console(link) => (link.tenant.as_str(), link.domain.is_empty()),
        Identity::Anonymous | Identity::Configured => ("", false),
    };
    if !view
        .get::<TenantRecord>(tenant)
        .and_then(|row| row.value.tenant)
        .is_some_and(|it| it.ordering)
    {
        return Some("the provider has not enabled ordering for this account");
    }
    (!may_order).then_some("create an API token that may order")
}

/// Whether the caller is a tenant that can order.
pub(in crate::api) fn may_order(view: &View) -> bool {
    current().is_some_and(|caller| obstacle(view, &caller.identity).is_none())
}

/// Refuses a field that only staff and tenants that can order may set.
pub(in crate::api) fn check_field(view: &View, field: &str, is_set: bool) -> Result<(), Refusal> {
    let caller = current().filter(|_| is_set && is_tenant());
    match caller.and_then(|caller| obstacle(view, &caller.identity)) {
        Some(why) => Err(Refusal::Forbidden {
            field: field.into(),
            message: format!("the caller cannot order: {why}"),
        }),
        None => Ok(()),
    }
}

/// Checks and completes the transaction of any call by a tenant.
pub(in crate::api) fn admit(cx: &Context<'_>, view: &View, txn: Txn) -> Result<Txn, Refusal> {
    let Some((caller, tenant)) = current().zip(tenancy::tenant()).filter(|_| !txn.is_empty())
    else {
        return Ok(txn);
    };
    metadata::check_protections(cx, view, &tenant, &txn)?;
    statement::check_limit(cx, view, &tenant, &txn)?;
    Ok(if may_order(view) { action::record(cx, view, txn, &tenant, &caller.command) } else { txn })
}

/// Refuses a tenant's request to replace the data of these volumes, if one is protected.
pub(in crate::api) fn check_overwrite(world: &World, volumes: &[String]) -> Result<(), Refusal> {
    let Some(tenant) = tenancy::tenant() else { return Ok(()) };
    volumes.iter().try_for_each(|volume| metadata::check_overwrite(world, &tenant, volume))
}

/// The tenant that a request names, by default the caller's. To a tenant, other tenants do not exist.
pub(in crate::api) fn account(field: &str, name: &str) -> Result<TenantId, Refusal> {
    match tenancy::tenant().map(|id| TenantId::trusted(&id)) {
        Some(own) if name.is_empty() => Ok(own),
        own => match validate::tenant_id(field, name)? {
            named if own.as_ref().is_none_or(|own| *own == named) => Ok(named),
            named => Err(Refusal::NotFound { name: named.name() }),
        },
    }
}

/// To a tenant, a resource that it does not own does not exist.
pub(in crate::api) fn check_own(world: &World, name: &str) -> Result<(), Refusal> {
    match tenancy::tenant() {
        Some(own) if world.named(name).is_none_or(|row| row.tenant() != own) => {
            Err(Refusal::NotFound { name: name.to_owned() })
        }
        _ => Ok(()),
    }
}

/// Checks an order, and sets its tenant.
pub(in crate::api) fn claim_order(order: &mut OrderDomainRequest) -> Result<(), Refusal> {
    let tenant = account("tenant", &order.tenant)?;
    order.tenant = tenant.name();
    if !is_tenant() {
        return Ok(());
    }
    forbid("external_id", !order.external_id.is_empty())?;
    forbid("network", !order.network.is_empty())?;
    forbid("labels", !order.labels.is_empty())?;
    forbid("add_ons", order.add_ons.unwrap_or_default() != Default::default())?;
    if order.name.is_empty() {
        Ok(())
    } else {
        check_namespace("name", &order.name, tenant.as_str())
    }
}

/// To a tenant, a plan that it cannot order does not exist.
pub(in crate::api) fn check_plan(plan: &Plan) -> Result<(), Refusal> {
    match is_tenant() && !plan.orderable() {
        true => Err(Refusal::NotFound { name: plan.name.clone() }),
        false => Ok(()),
    }
}

/// A domain that the billing system sold stays under its control, and an isolated one is evidence.
pub(in crate::api) fn check_ordered(world: &World, id: &DomainId) -> Result<(), Refusal> {
    let message = match world.domains.get(id).filter(|_| is_tenant()).map(|row| &row.value) {
        Some(domain) if !domain.contract.iter().any(|contract| contract.ordered_by_tenant) => {
            "this server was sold by the provider: change or cancel it there"
        }
        Some(domain) if is_isolated(domain) => "this server is isolated: ask the provider",
        _ => return Ok(()),
    };
    Err(Refusal::Forbidden { field: "name".into(), message: message.into() })
}

/// A tenant gets a plan's latest version, at its price.
pub(in crate::api) fn check_plan_options(request: &ChangePlanRequest) -> Result<(), Refusal> {
    forbid("version", is_tenant() && request.version != 0)?;
    forbid("keep_price", is_tenant() && request.keep_price)
}

pub(in crate::api) fn check_plan_change(
    world: &World,
    id: &DomainId,
    plan: &Plan,
    request: &ChangePlanRequest,
) -> Result<(), Refusal> {
    check_plan(plan)?;
    check_ordered(world, id)?;
    let Some(domain) = world.domains.get(id).filter(|_| is_tenant()).map(|row| &row.value) else {
        return Ok(());
    };
    forbid("add_ons", request.add_ons.is_some())?;
    let added = domain.contract.as_ref().and_then(|contract| contract.add_ons).unwrap_or_default();
    let disk = domain.spec.as_ref().and_then(|spec| spec.disks.first());
    let least = disk.map_or(0, |disk| disk.size_bytes).saturating_sub(added.disk_bytes);
    // Otherwise the tenant could keep a large disk at the price of a small plan.
    if plan.disk_bytes < least {
        let least = drover_types::format_size(least);
        let expected = format!("a plan with a disk of at least {least}: disks cannot shrink");
        return Err(invalid("plan", &plan.name, &expected));
    }
    // Likewise, a running guest keeps its vCPUs and memory until it restarts.
    let shrinks = domain.spec.iter().any(|spec| {
        plan.vcpus < spec.vcpus || plan.memory_bytes + added.memory_bytes < spec.memory_bytes
    });
    if shrinks && !is_at_rest(domain) {
        let message = "the plan has fewer vCPUs or less memory: stop the server first".into();
        return Err(Refusal::for_everyone(id.name(), Reason::WrongState, message));
    }
    Ok(())
}

/// Checks a request for a volume, and returns its tenant.
pub(in crate::api) fn claim_volume(
    request: &CreateVolumeRequest,
) -> Result<Option<TenantId>, Refusal> {
    let given = request.volume.clone().unwrap_or_default();
    if let Some(own) = tenancy::tenant() {
        check_namespace("volume.name", &given.name, &own)?;
        // A domain in this namespace may have been transferred, and needs these names.
        if ["-rescue", "-memory", "-backup"].iter().any(|suffix| {
            given.name.ends_with(suffix) && !given.name.ends_with(&format!("{own}-{suffix}"))
        }) {
            return Err(invalid(
                "volume.name",
                &given.name,
                "an id that does not end in -rescue, -memory or -backup",
            ));
        }
        forbid("volume.pool", !given.pool.is_empty())?;
        forbid("volume.image", !given.image.is_empty())?;
        forbid("volume.external_id", !given.external_id.is_empty())?;
    } else if given.tenant.is_empty() && request.location.is_empty() {
        return Ok(None);
    }
    account("volume.tenant", &given.tenant).map(Some)
}

pub(in crate::api) fn check_attachment(request: &AttachVolumeRequest) -> Result<(), Refusal> {
    forbid("limits", is_tenant() && request.limits.is_some())?;
    forbid("cdrom", is_tenant() && request.cdrom)?;
    forbid("read_only", is_tenant() && request.read_only)
}
