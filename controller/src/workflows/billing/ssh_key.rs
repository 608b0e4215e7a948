//! Tenants' stored SSH keys.

use drover_proto::v1::SshKey;
use drover_types::{SSH_KEYS_MAX, SshKeyId, TenantId};

use crate::model::SshKeyRecord;
use crate::store::{Txn, Versioned, View};
use crate::workflows::base::checks::known_tenant;
use crate::workflows::base::context::Context;
use crate::workflows::base::refusal::Refusal;
use crate::workflows::base::time::timestamp;

fn rows(view: &View, tenant: &TenantId) -> Vec<Versioned<SshKeyRecord>> {
    view.list(&format!("{tenant}/"), "", usize::MAX)
}

/// The tenant's keys, oldest first.
#[must_use]
pub fn list(view: &View, tenant: &TenantId) -> Vec<SshKey> {
    let mut rows = rows(view, tenant);
    rows.sort_by_key(|row| row.create_revision);
    rows.into_iter().filter_map(|row| row.value.ssh_key).collect()
}

/// Stores a validated key.
///
/// # Errors
/// The tenant does not exist, already has this key, or has too many.
pub fn create(
    cx: &Context<'_>,
    view: &View,
    tenant: &TenantId,
    given: &SshKey,
) -> Result<(Txn, SshKey), Refusal> {
    let owner = known_tenant(cx.world, tenant)?;
    let stored = list(view, tenant);
    if let Some(same) = stored.iter().find(|key| key.fingerprint == given.fingerprint) {
        return Err(Refusal::AlreadyExists { name: same.name.clone() });
    }
    if stored.len() >= SSH_KEYS_MAX {
        let message = format!("an account can have {SSH_KEYS_MAX} SSH keys: delete one first");
        return Err(Refusal::Quota { subject: tenant.name(), message });
    }
    let id = cx.ids.uuid();
    let key = SshKey {
        name: SshKeyId::name_of(&id),
        tenant: tenant.name(),
        create_time: Some(timestamp(cx.now.wall_ms)),
        ..given.clone()
    };
    let record =
        SshKeyRecord { id: format!("{tenant}/{id}"), ssh_key: Some(key.clone()), metadata: None };
    // Rewriting the tenant's row conflicts with a concurrent creation or with its deletion.
    let txn = Txn::new().term_is(cx.term).put(&record).unchanged(owner).put(&owner.value);
    Ok((txn, key))
}

/// Deletes a key of `tenant`. Staff name no tenant, so their rare deletions scan the table.
///
/// # Errors
/// The key does not exist.
pub fn delete(
    cx: &Context<'_>,
    view: &View,
    tenant: Option<&TenantId>,
    id: &str,
) -> Result<Txn, Refusal> {
    let suffix = format!("/{id}");
    let row = match tenant {
        Some(tenant) => view.get(&format!("{tenant}{suffix}")),
        None => view.all::<SshKeyRecord>().find(|row| row.value.id.ends_with(&suffix)),
    };
    let row = row.ok_or_else(|| Refusal::NotFound { name: SshKeyId::name_of(id) })?;
    Ok(Txn::new().term_is(cx.term).unchanged(&row).delete::<SshKeyRecord>(row.value.id))
}

/// Adds the deletion of all the tenant's keys to a transaction.
pub(super) fn delete_all(view: &View, txn: Txn, tenant: &TenantId) -> Txn {
    rows(view, tenant).into_iter().fold(txn, |txn, row| txn.delete::<SshKeyRecord>(row.value.id))
}
