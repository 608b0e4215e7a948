//! The lifecycle of an operation: acceptance, deadline and completion.
//!
//! Each kind has a function that accepts it. That function reads a [`Context`] and returns a
//! transaction or a [`Refusal`](super::refusal::Refusal). The transaction guards every row that the
//! decision depends on, so only one of two concurrent requests commits and the other is retried.
//!
//! An operation on a domain holds that domain exclusively. Drains and balance operations hold no
//! domain; their migrations do.

use drover_proto::v1::{OperationError, OperationKind, OperationState};
use drover_types::Reason;

use super::context::{Context, Now};
use super::time::timestamp;
use crate::model::{DomainRecord, OperationRecord};
use crate::store::{Txn, Versioned};

/// The timeout for creating or starting a domain. A VMM starts in seconds unless the host is busy.
pub(crate) const START_WAIT_MS: i64 = 5 * 60_000;
/// How long the creation of a volume, possibly from an image on another node, may not advance.
pub(crate) const FILL_WAIT_MS: i64 = 60 * 60_000;

/// An operation that is accepted once its transaction is committed.
#[derive(Clone, Debug)]
pub struct AcceptedOperation {
    /// Writes the operation and all related rows.
    pub txn: Txn,
    /// The row that the transaction writes.
    pub operation: OperationRecord,
}

/// Builds the record of a new RUNNING operation.
pub(crate) fn new_operation(
    cx: &Context<'_>,
    kind: OperationKind,
    target: String,
    wait_ms: i64,
) -> OperationRecord {
    let now = Some(timestamp(cx.now.wall_ms));
    let mut operation = OperationRecord {
        id: cx.ids.uuid(),
        kind: kind.into(),
        target,
        state: OperationState::Running.into(),
        create_time: now,
        update_time: now,
        term: cx.term,
        ..OperationRecord::default()
    };
    set_deadline(cx, &mut operation, wait_ms);
    operation
}

/// Sets the deadline to `wait_ms` from now.
pub(crate) fn set_deadline(cx: &Context<'_>, operation: &mut OperationRecord, wait_ms: i64) {
    operation.deadline = Some(timestamp(cx.now.wall_ms.saturating_add(wait_ms)));
    operation.deadline_clock_ms = cx.clock_ms().saturating_add(wait_ms);
}

/// Moves the deadline to `wait_ms` from now, unless it is already earlier.
pub(crate) fn shorten_deadline(cx: &Context<'_>, operation: &mut OperationRecord, wait_ms: i64) {
    if operation.deadline_clock_ms > cx.clock_ms().saturating_add(wait_ms) {
        set_deadline(cx, operation, wait_ms);
    }
}

/// Postpones the deadline of an operation that is making progress. To save writes, this happens
/// only when the deadline is near.
pub(crate) fn extend_deadline(cx: &Context<'_>, operation: &mut OperationRecord) {
    if is_overdue(operation, cx.now, -START_WAIT_MS / 2) {
        set_deadline(cx, operation, START_WAIT_MS);
    }
}

/// Whether the operation's deadline passed more than `grace_ms` ago.
pub(crate) fn is_overdue(operation: &OperationRecord, now: Now, grace_ms: i64) -> bool {
    let deadline_ms = operation.deadline_clock_ms;
    deadline_ms != 0 && now.clock_ms > deadline_ms.saturating_add(grace_ms)
}

/// Locks the domain for the operation, and adds both rows to `txn`.
pub(crate) fn hold(
    cx: &Context<'_>,
    txn: Txn,
    row: &Versioned<DomainRecord>,
    mut domain: DomainRecord,
    operation: OperationRecord,
) -> AcceptedOperation {
    domain.operation.clone_from(&operation.id);
    let txn = txn.term_is(cx.term).unchanged(row).put(&domain).put(&operation);
    AcceptedOperation { txn, operation }
}

/// Lets an operation hold the domain that its transaction writes, even if its first part needed no wait
/// and has ended it. `change` adds the further work.
pub(crate) fn continued(
    AcceptedOperation { txn, mut operation }: AcceptedOperation,
    change: impl FnOnce(&mut OperationRecord),
) -> AcceptedOperation {
    operation.set_state(OperationState::Running);
    (operation.finish_time, operation.finish_clock_ms) = (None, 0);
    change(&mut operation);
    let txn = txn.amend(|domain: &mut DomainRecord| {
        if domain.name() == operation.target {
            domain.operation.clone_from(&operation.id);
        }
    });
    let txn = txn.amend(|written: &mut OperationRecord| {
        if written.id == operation.id {
            written.clone_from(&operation);
        }
    });
    AcceptedOperation { txn, operation }
}

/// Ends an operation.
pub(crate) fn end(
    operation: &mut OperationRecord,
    state: OperationState,
    error: Option<OperationError>,
    now: Now,
) {
    operation.set_state(state);
    operation.status_message = match (state, &error) {
        (OperationState::Succeeded, _) => "done".into(),
        (_, Some(error)) => error.message.clone(),
        (OperationState::Cancelled, None) => "cancelled".into(),
        _ => operation.status_message.clone(),
    };
    operation.error = error;
    operation.finish_time = Some(timestamp(now.wall_ms));
    operation.finish_clock_ms = now.clock_ms;
    operation.update_time = operation.finish_time;
}

/// Builds an operation's error.
#[must_use]
pub(crate) fn error(reason: Reason, message: impl Into<String>) -> OperationError {
    OperationError { reason: reason.into(), message: message.into() }
}

/// CANCELLED for an operation that was cancelled, FAILED for any other error.
pub(crate) fn state_after(error: &OperationError) -> OperationState {
    if error.reason == Reason::Cancelled {
        OperationState::Cancelled
    } else {
        OperationState::Failed
    }
}

/// The error of an operation whose resource has gone. That happens only when a row was changed by
/// hand.
pub(crate) fn resource_is_gone() -> OperationError {
    error(Reason::Internal, "the operation's target no longer exists")
}
