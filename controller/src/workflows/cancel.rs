//! Cancelling an operation, and why some cannot be cancelled.

use drover_proto::v1::{DomainState, OperationKind};

use super::context::{Context, timestamp};
use super::operation::Begun;
use super::refusal::Refusal;
use crate::model::{DomainRecord, MigrationStage, OperationRecord, has_memory, is_active};
use crate::store::{Txn, Versioned};
use drover_types::DomainId;

/// Asks an operation to end. It is CANCELLED once that is done.
///
/// # Errors
/// It has ended, or cannot be undone any more.
pub fn cancel_operation(
    cx: &Context<'_>,
    row: &Versioned<OperationRecord>,
) -> Result<Begun, Refusal> {
    let mut operation = row.value.clone();
    let name = format!("operations/{}", operation.id);
    let refuse = |reason, message: String| Refusal::Precondition {
        subject: name.clone(),
        reason,
        message: format!("{name}: {message}"),
    };
    if !is_active(&operation) {
        let state = operation.state().as_str_name().trim_start_matches("OPERATION_STATE_");
        return Err(refuse("ALREADY_DONE", format!("it is {state} already")));
    }
    if let Some((reason, why)) = why_not(&operation, target(cx, &operation)) {
        return Err(refuse(reason, why.to_owned()));
    }
    operation.cancel_requested = true;
    operation.update_time = Some(timestamp(cx.now.wall_ms));
    let txn = Txn::new().term_is(cx.term).unchanged(row).put(&operation);
    Ok(Begun { txn, operation })
}

/// Whether [`cancel_operation`] would be accepted now. `domain` is the row of the operation's
/// target, where that is a domain.
#[must_use]
pub fn is_cancellable(operation: &OperationRecord, domain: Option<&DomainRecord>) -> bool {
    is_active(operation) && why_not(operation, domain).is_none()
}

/// The row of the domain that an operation works on.
pub(super) fn target<'a>(
    cx: &Context<'a>,
    operation: &OperationRecord,
) -> Option<&'a DomainRecord> {
    let id = DomainId::from_name(&operation.target).ok()?;
    cx.world.domains.get(&id).map(|row| &row.value)
}

/// Why an operation that runs cannot be cancelled: a reason for programs and one for people.
fn why_not(
    operation: &OperationRecord,
    domain: Option<&DomainRecord>,
) -> Option<(&'static str, &'static str)> {
    let stage = || domain.and_then(|domain| domain.migration.as_ref()).map(|m| m.stage());
    Some(match operation.kind() {
        OperationKind::StopDomain | OperationKind::DeleteDomain => {
            ("NOT_CANCELLABLE", "stopping and deleting cannot be undone once begun")
        }
        OperationKind::CreateDomain
            if domain.is_some_and(|domain| domain.state() == DomainState::Deleting) =>
        {
            ("NOT_CANCELLABLE", "it has failed already, and removes what it made")
        }
        OperationKind::StartDomain if domain.is_some_and(has_memory) => (
            "NOT_CANCELLABLE",
            "the guest may run already, and its saved memory can be restored only once",
        ),
        OperationKind::RestoreSnapshot => {
            ("NOT_CANCELLABLE", "the disks' former content may be deleted already")
        }
        OperationKind::ReinstallDomain => {
            ("NOT_CANCELLABLE", "the disk's former content is deleted already")
        }
        OperationKind::ResizeDomain => {
            ("NOT_CANCELLABLE", "the new size is in force already, and a volume never shrinks")
        }
        OperationKind::MigrateDomain
            if matches!(
                stage(),
                Some(
                    MigrationStage::HandedOver | MigrationStage::Granted | MigrationStage::Settling
                )
            ) =>
        {
            ("POINT_OF_NO_RETURN", "the destination has taken the domain over")
        }
        _ => return None,
    })
}
