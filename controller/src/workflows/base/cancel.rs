//! Cancelling an operation, and why some cannot be cancelled.

use drover_proto::v1::{DomainState, OperationKind};
use drover_types::{DomainId, Reason};

use super::context::Context;
use super::operation::AcceptedOperation;
use super::refusal::Refusal;
use super::time::timestamp;
use crate::model::{DomainRecord, MigrationStage, OperationRecord, has_memory, is_active};
use crate::store::{Txn, Versioned};

/// Requests cancellation. The operation becomes CANCELLED once it has stopped.
///
/// # Errors
/// The operation has already ended, or can no longer be undone.
pub fn cancel_operation(
    cx: &Context<'_>,
    row: &Versioned<OperationRecord>,
) -> Result<AcceptedOperation, Refusal> {
    let mut operation = row.value.clone();
    let name = operation.name();
    let refuse = |reason, message: String| {
        Refusal::precondition(name.clone(), reason, format!("{name}: {message}"))
    };
    if !is_active(&operation) {
        let state = operation.state().as_str_name().trim_start_matches("OPERATION_STATE_");
        return Err(refuse(
            Reason::AlreadyDone,
            format!("the operation has already ended as {state}"),
        ));
    }
    if let Some((reason, why)) = cancel_blocker(&operation, target(cx, &operation)) {
        return Err(refuse(reason, why.to_owned()));
    }
    operation.cancel_requested = true;
    operation.update_time = Some(timestamp(cx.now.wall_ms));
    let txn = Txn::new().term_is(cx.term).unchanged(row).put(&operation);
    Ok(AcceptedOperation { txn, operation })
}

/// Adds the cancellation of the operation's migrations, as far as they can still be cancelled.
pub fn cancel_migrations(cx: &Context<'_>, txn: Txn, parent: &OperationRecord) -> Txn {
    let children = cx.world.operations.values().filter(|row| row.value.parent == parent.id);
    let cancelled = children.filter_map(|row| cancel_operation(cx, row).ok());
    cancelled.fold(txn, |txn, child| txn.and(child.txn))
}

/// Whether [`cancel_operation`] would be accepted now. `domain` is the row of the operation's
/// target, where that is a domain.
#[must_use]
pub fn is_cancellable(operation: &OperationRecord, domain: Option<&DomainRecord>) -> bool {
    is_active(operation) && cancel_blocker(operation, domain).is_none()
}

/// The row of the domain that an operation works on.
pub(super) fn target<'a>(
    cx: &Context<'a>,
    operation: &OperationRecord,
) -> Option<&'a DomainRecord> {
    let id = DomainId::from_name(&operation.target).ok()?;
    cx.world.domains.get(&id).map(|row| &row.value)
}

/// The reason and message if a running operation cannot be cancelled.
#[deny(clippy::wildcard_enum_match_arm)]
fn cancel_blocker(
    operation: &OperationRecord,
    domain: Option<&DomainRecord>,
) -> Option<(Reason, &'static str)> {
    let stage = || domain.and_then(|domain| domain.migration.as_ref()).map(|m| m.stage());
    Some(match operation.kind() {
        // The change of a restart, or the size of a plan, has not been applied yet.
        _ if operation.awaits_stop || operation.pending_size.is_some() => return None,
        OperationKind::StopDomain | OperationKind::DeleteDomain => {
            (Reason::NotCancellable, "a stop or a deletion cannot be cancelled")
        }
        OperationKind::CreateDomain
            if domain.is_some_and(|domain| domain.state() == DomainState::Deleting) =>
        {
            (Reason::NotCancellable, "the creation has already failed and is being rolled back")
        }
        OperationKind::StartDomain if domain.is_some_and(has_memory) => (
            Reason::NotCancellable,
            "the guest may already be running, and its saved memory can be restored only once",
        ),
        OperationKind::RestoreSnapshot => {
            (Reason::NotCancellable, "the previous content of the disks may already be deleted")
        }
        OperationKind::ReinstallDomain => {
            (Reason::NotCancellable, "the previous content of the disk is already deleted")
        }
        OperationKind::RestoreBackup if operation.staged.is_empty() => {
            (Reason::NotCancellable, "the disk is already being attached: eject it afterwards")
        }
        OperationKind::ResizeDomain => {
            (Reason::NotCancellable, "the new size is already in effect, and volumes cannot shrink")
        }
        OperationKind::MigrateDomain
            if matches!(
                stage(),
                Some(
                    MigrationStage::HandedOver | MigrationStage::Granted | MigrationStage::Settling
                )
            ) =>
        {
            (Reason::PointOfNoReturn, "the domain has already been handed over to the destination")
        }
        OperationKind::CreateDomain
        | OperationKind::StartDomain
        | OperationKind::MigrateDomain
        | OperationKind::RescueDomain
        | OperationKind::EndRescue
        | OperationKind::SaveDomain
        | OperationKind::CreateSnapshot
        | OperationKind::CreateBackup
        | OperationKind::RestoreBackup
        | OperationKind::VerifyBackup
        | OperationKind::UpdateResource
        | OperationKind::CreateVolume
        | OperationKind::AttachVolume
        | OperationKind::DetachVolume
        | OperationKind::DrainNode
        | OperationKind::BalanceCluster
        | OperationKind::PrepareMaintenance
        | OperationKind::CaptureImage
        | OperationKind::EndMaintenance
        | OperationKind::Unspecified => return None,
    })
}
