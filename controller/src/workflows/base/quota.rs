//! Tenants' quotas.

use drover_proto::v1::Tenant;
use drover_types::TenantId;

use super::context::Context;
use super::refusal::Refusal;
use crate::model::{Amounts, World};
use crate::store::Txn;

/// The limits of the tenant with this id. A tenant without a row has the default quota.
pub(crate) fn allowed(world: &World, id: &str) -> Amounts {
    let tenant = world.sales.tenants.get(id).and_then(|row| row.value.tenant.as_ref());
    Amounts::allowed_by(tenant.map(Tenant::effective_quota).unwrap_or_default())
}

/// Checks that the tenant with this id may use `more`.
pub(crate) fn check(world: &World, id: &str, more: Amounts) -> Result<(), Refusal> {
    let (allowed, used) = (allowed(world, id), world.sales.used_by(id));
    for (at, name) in Amounts::NAMES.iter().enumerate() {
        let (more, used, allowed) = (more.0[at], used.0[at], allowed.0[at]);
        if more > 0 && used.saturating_add(more) > allowed {
            let message = format!(
                "quota.{name} of tenants/{id} is {allowed}: {used} in use, and the request needs \
                 {more} more"
            );
            return Err(Refusal::Quota { subject: TenantId::name_of(id), message });
        }
    }
    Ok(())
}

/// Checks a new resource of `tenants/{id}` against its quota, and rewrites the tenant's row so that
/// concurrent claims and its deletion are retried. An empty name stands for the provider.
pub(crate) fn claim(
    cx: &Context<'_>,
    txn: Txn,
    tenant: &str,
    more: Amounts,
) -> Result<Txn, Refusal> {
    let Ok(id) = TenantId::from_name(tenant) else { return Ok(txn) };
    check(cx.world, id.as_str(), more)?;
    match cx.world.sales.tenants.get(id.as_str()) {
        Some(row) => Ok(txn.unchanged(row).put(&row.value)),
        // A tenant can exist as a mere label of domains.
        None if cx.world.sales.used_by(id.as_str()).domains() > 0 => Ok(txn),
        None => Err(Refusal::NotFound { name: id.name() }),
    }
}
