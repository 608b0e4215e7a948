//! What a provider sells, and what its customers use.
//!
//! - [`tenant`], [`plan`], [`external_id`]: the rows that a billing system keeps here
//! - [`contract`]: a sold domain is suspended, terminated, or gets another plan
//! - [`address`]: more addresses, and their reverse DNS names
//! - [`ledger`]: usage is booked once, and hours are closed
//! - [`traffic`]: what a month's traffic does to a domain

pub mod address;
pub mod contract;
pub mod external_id;
pub mod ledger;
pub mod plan;
pub mod tenant;
pub mod traffic;

use super::{Context, Refusal, version};
use crate::model::{Collection, DomainRecord, VolumeRecord, domain_id, tenant_of};
use crate::store::Txn;

/// The transaction, with the cluster version that all of this needs.
pub(super) fn needs_version(cx: &Context<'_>, txn: Txn) -> Result<Txn, Refusal> {
    version::needs(cx, 5, txn.term_is(cx.term))
}

/// Checks what a call is about to write, whichever call it is: no tenant gets more than its quota, nor two domains
/// or volumes with one external id. The transaction comes back with the guards that keep it so.
///
/// # Errors
/// It would break one of these.
pub fn admit(cx: &Context<'_>, mut txn: Txn) -> Result<Txn, Refusal> {
    for domain in txn.records::<DomainRecord>().collect::<Vec<_>>() {
        let before = cx.world.domains.get(&domain_id(&domain)).map(|row| &row.value);
        txn = tenant::use_quota(cx, txn, before, &domain)?;
        txn = external_id::claim(
            cx,
            txn,
            (Collection::Domains, &domain.id),
            tenant_of(&domain),
            &domain.external_id,
        )?;
    }
    for volume in txn
        .records::<VolumeRecord>()
        .filter(|volume| !volume.external_id.is_empty())
        .collect::<Vec<_>>()
    {
        let tenant = cx.world.owner(Collection::Domains, &volume.domain);
        txn = external_id::claim(
            cx,
            txn,
            (Collection::Volumes, &volume.id),
            tenant,
            &volume.external_id,
        )?;
    }
    Ok(txn)
}
