//! Quota and external id checks that apply to the transaction of every API call.

use super::{external_id, tenant};
use crate::model::{Collection, DomainRecord, VolumeRecord, tenant_of};
use crate::store::Txn;
use crate::workflows::base::context::Context;
use crate::workflows::base::refusal::Refusal;

/// Checks that a transaction keeps each tenant within its quota and external ids unique. Returns it
/// with guards against concurrent violations.
///
/// # Errors
/// A quota is exceeded, or an external id is in use.
pub fn admit(cx: &Context<'_>, mut txn: Txn) -> Result<Txn, Refusal> {
    for domain in txn.records::<DomainRecord>().collect::<Vec<_>>() {
        let before = cx.world.domains.get(&domain.id()).map(|row| &row.value);
        txn = tenant::use_quota(cx, txn, before, &domain)?;
        txn = tenant::withdraw_reverse_dns(cx, txn, before, &domain);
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
