//! The version gate for transactions that store newer fields. See [`crate::version`].

use drover_types::Reason;

use super::context::Context;
use super::refusal::Refusal;
use crate::model::{CLUSTER_KEY, GroupRecord, MemberRecord};
use crate::raft::GROUP_KEY;
use crate::store::Txn;
use crate::version::{ClusterVersion, required};

/// Extends the transaction to raise the cluster version as far as its rows need. The API applies this
/// to every decision.
///
/// # Errors
/// A member does not support that version.
pub fn require_row_versions(cx: &Context<'_>, txn: Txn) -> Result<Txn, Refusal> {
    match cx.world.version() < ClusterVersion::LATEST {
        true => require_version(cx, required(&txn), txn),
        false => Ok(txn),
    }
}

/// Raises the cluster version for a change that [`require_row_versions`] cannot see: one that gives existing fields a
/// value or a meaning that older controllers do not know.
///
/// # Errors
/// A member does not support that version.
pub fn require_version(
    cx: &Context<'_>,
    version: ClusterVersion,
    txn: Txn,
) -> Result<Txn, Refusal> {
    if cx.world.version() >= version {
        return Ok(txn);
    }
    let version = version.number();
    // The last write of a row wins, so a second feature must not lower what the first has raised.
    if txn.records::<GroupRecord>().any(|group| group.version >= version) {
        return Ok(txn);
    }
    let lacks =
        |row: &&MemberRecord| !row.removed && !row.storage_id.is_empty() && row.version < version;
    if let Some(member) = cx.world.members.values().map(|row| &row.value).find(lacks) {
        return Err(Refusal::precondition(
            CLUSTER_KEY.into(),
            Reason::ClusterVersion,
            format!(
                "controller {} runs an older release that does not support this feature: upgrade \
                 it first, or remove it if it no longer exists (vpsctl cluster member remove {})",
                member.id, member.id
            ),
        ));
    }
    Ok(match &cx.world.group {
        None => txn
            .absent::<GroupRecord>(GROUP_KEY)
            .put(&GroupRecord { version, ..GroupRecord::default() }),
        Some(row) => txn.unchanged(row).put(&GroupRecord { version, ..row.value.clone() }),
    })
}
