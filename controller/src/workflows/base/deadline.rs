//! Postpones the deadlines of operations that copy data for as long as the copy advances.
//!
//! A fixed limit that suits 1 TiB on a slow link would let a stalled copy block a drain for days. A
//! deadline that the caller chose is not postponed.

use drover_proto::v1::{OperationKind, SnapshotState};
use drover_types::NodeId;

use super::context::Context;
use super::operation::{FILL_WAIT_MS, is_overdue, set_deadline};
use crate::model::{BASE_UPDATES, DomainRecord, OperationRecord, on_node};

/// How long a live migration may send nothing. Its first step can sync a large cache.
const MIGRATION_STALL_MS: i64 = 10 * 60_000;
/// How long a snapshot that copies its volumes may report no progress. It ends with a sync.
const SNAPSHOT_STALL_MS: i64 = 10 * 60_000;

/// Follows the copies that a domain's operation waits for.
pub(crate) fn follow_domain(cx: &Context<'_>, operation: &mut OperationRecord, row: &DomainRecord) {
    use OperationKind as K;
    let node = match (operation.kind(), &row.migration) {
        (K::MigrateDomain, Some(migration)) if operation.follows_progress => {
            follow(cx, operation, (&migration.from, &row.uid), MIGRATION_STALL_MS);
            &migration.to
        }
        (K::CreateDomain | K::StartDomain | K::RescueDomain | K::ReinstallDomain, _) => &row.node,
        (K::CreateSnapshot | K::CreateBackup | K::CaptureImage, _) => {
            return follow_snapshot(cx, operation, row);
        }
        _ => return,
    };
    for volume in cx.world.volumes_of(row) {
        let volume = on_node(row.migration.as_deref(), &volume.value, node);
        follow_volume(cx, operation, node, &volume.uid);
    }
}

/// Follows a snapshot in a pool that must copy the volumes, and shows its percentage.
fn follow_snapshot(cx: &Context<'_>, operation: &mut OperationRecord, row: &DomainRecord) {
    let snapshots = cx.world.snapshots_of(row).map(|row| &row.value);
    for snapshot in snapshots.filter(|snapshot| snapshot.state() == SnapshotState::Creating) {
        for part in &snapshot.parts {
            follow(cx, operation, (&snapshot.node, &part.uid), SNAPSHOT_STALL_MS);
            let seen = cx.observed.snapshot(&snapshot.node, &part.uid);
            if let Some(seen) = seen.filter(|seen| seen.state_reason.ends_with('%')) {
                operation.status_message =
                    format!("taking a snapshot on nodes/{}: {}", snapshot.node, seen.state_reason);
            }
        }
    }
}

/// Follows a volume that a node fills. Agents report whole percents, which can take half an hour
/// on the largest volumes.
pub(crate) fn follow_volume(
    cx: &Context<'_>,
    operation: &mut OperationRecord,
    node: &str,
    uid: &str,
) {
    follow(cx, operation, (node, uid), FILL_WAIT_MS);
}

/// Follows the bases that a node updates.
pub(crate) fn follow_bases(cx: &Context<'_>, operation: &mut OperationRecord, node: &str) {
    follow(cx, operation, (node, BASE_UPDATES), FILL_WAIT_MS);
}

/// Lets a drain or a balance outlast one of its migrations.
pub(crate) fn follow_child(
    cx: &Context<'_>,
    parent: &mut OperationRecord,
    child: &OperationRecord,
) {
    if parent.follows_progress && child.deadline_clock_ms > parent.deadline_clock_ms {
        postpone(cx, parent, child.deadline_clock_ms - cx.clock_ms());
    }
}

/// Moves the deadline to `stall_ms` after the transfer's last advance. To save writes, it moves in
/// steps of a quarter of that.
fn follow(
    cx: &Context<'_>,
    operation: &mut OperationRecord,
    (node, uid): (&str, &str),
    stall_ms: i64,
) {
    let seen = cx.observed.nodes.get(&NodeId::trusted(node));
    let Some(advanced_ms) = seen.and_then(|seen| seen.transfers.advanced_ms(uid)) else { return };
    let wait_ms = stall_ms.saturating_sub_unsigned(cx.now.mono_ms.saturating_sub(advanced_ms));
    if wait_ms - (operation.deadline_clock_ms - cx.clock_ms()) > stall_ms / 4 {
        postpone(cx, operation, wait_ms);
    }
}

/// An overdue operation may already be undoing its work, so it is not revived.
fn postpone(cx: &Context<'_>, operation: &mut OperationRecord, wait_ms: i64) {
    if !is_overdue(operation, cx.now, 0) && !operation.cancel_requested {
        set_deadline(cx, operation, wait_ms);
    }
}
