//! Checks the backup and failover policies that a domain or plan stores.

use drover_proto::v1::{BackupPolicy, FailoverPolicy};

use super::context::Context;
use super::refusal::Refusal;
use super::version_gate::require_version;
use crate::model::BackupTargetRecord;
use crate::store::Txn;
use crate::version::ClusterVersion;

/// Guards a transaction that stores these policies.
///
/// # Errors
/// The backup target does not exist, or a controller is too old.
pub(crate) fn admit_policies(
    cx: &Context<'_>,
    mut txn: Txn,
    backup: Option<&BackupPolicy>,
    failover: Option<FailoverPolicy>,
) -> Result<Txn, Refusal> {
    if let Some(id) = backup.and_then(|policy| policy.target.strip_prefix("backupTargets/")) {
        if !cx.world.backups.targets.contains_key(id) {
            return Err(Refusal::NotFound { name: format!("backupTargets/{id}") });
        }
        txn = txn.present::<BackupTargetRecord>(id);
    }
    match backup.is_some() || failover.is_some() {
        true => require_version(cx, ClusterVersion::Failover, txn),
        false => Ok(txn),
    }
}
