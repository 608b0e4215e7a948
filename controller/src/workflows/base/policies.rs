//! Checks the backup policy that a domain or plan stores.

use drover_proto::v1::BackupPolicy;
use drover_types::BackupTargetId;

use super::context::Context;
use super::refusal::Refusal;
use crate::model::BackupTargetRecord;
use crate::store::Txn;

/// Guards a transaction that stores this policy.
///
/// # Errors
/// The backup target does not exist.
pub(crate) fn admit_backup_policy(
    cx: &Context<'_>,
    mut txn: Txn,
    backup: Option<&BackupPolicy>,
) -> Result<Txn, Refusal> {
    if let Some(id) = backup.and_then(|policy| BackupTargetId::in_name(&policy.target)) {
        if !cx.world.backups.targets.contains_key(id) {
            return Err(Refusal::NotFound { name: BackupTargetId::name_of(id) });
        }
        txn = txn.present::<BackupTargetRecord>(id);
    }
    Ok(txn)
}
