//! The resources of tenants that order for themselves.
//!
//! - [`metadata`]: display names, labels and protections
//! - [`firewall`], [`placement_group`]: settings that several domains share
//! - [`order`], `order_volumes`: the tenant's additions to an order
//! - [`volume`]: volumes that outlive their domains
//! - [`action`]: the operations that a tenant can follow

pub(crate) mod action;
pub(crate) mod firewall;
pub(crate) mod metadata;
pub(crate) mod order;
mod order_volumes;
pub(crate) mod placement_group;
pub(crate) mod volume;

use drover_types::{LocationId, Rejection, TenantId};

use crate::model::{Rows, World, rows_of};
use crate::store::{Record, Txn};
use crate::workflows::base::checks::known_tenant;
use crate::workflows::base::context::Context;
use crate::workflows::base::refusal::Refusal;

/// The most shared firewalls, and the most placement groups, of one tenant.
const ROWS_MAX: usize = 50;

/// The id for a tenant's new row, with guards against a concurrent creation or the tenant's deletion.
fn claim_id<T: Record>(
    cx: &Context<'_>,
    rows: &Rows<String, T>,
    tenant: &TenantId,
    plural: &str,
) -> Result<(Txn, String), Refusal> {
    let owner = known_tenant(cx.world, tenant)?;
    if rows_of(rows, tenant.as_str()).len() >= ROWS_MAX {
        let message = format!("an account can have {ROWS_MAX} {plural}: delete one first");
        return Err(Refusal::Quota { subject: tenant.name(), message });
    }
    let unique = cx.ids.uuid();
    let id = format!("{tenant}--{}", &unique[unique.len().saturating_sub(8)..]);
    Ok((Txn::new().term_is(cx.term).unchanged(owner).put(&owner.value).absent::<T>(&id), id))
}

/// The name of an existing location. The default is the only one, or empty if there is none.
pub(crate) fn location_or_default(world: &World, name: &str) -> Result<String, Refusal> {
    let all: Vec<_> = world.sales.locations.keys().map(|id| LocationId::name_of(id)).collect();
    match name {
        "" if all.len() <= 1 => Ok(all.concat()),
        "" => Err(Rejection::new("", format!("one of {}", all.join(", "))).at("location").into()),
        name if all.iter().any(|known| known == name) => Ok(name.to_owned()),
        name => Err(Refusal::NotFound { name: name.to_owned() }),
    }
}
