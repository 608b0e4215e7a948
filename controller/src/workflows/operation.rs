//! Operations: how one is accepted, what it waits for, and how it ends.
//!
//! Each kind has a function that accepts it. It reads a [`Context`] and returns a transaction or a
//! [`Refusal`](super::Refusal). The transaction is guarded by every row that the decision rests on,
//! so of two callers at the same time only one is accepted; the other one's call is decided again.
//!
//! An operation on a domain holds that domain, and a domain is held by one at a time. Drains and
//! balances hold none: their migrations do.

use drover_proto::v1::{DomainState, OperationError, OperationKind, OperationState};

use super::context::{Context, Now, timestamp};
use super::domain_update::DomainUpdate;
use super::{create, delete, plug, reinstall, resize, save, snapshot, start, stop};
use crate::model::{DomainRecord, OperationRecord, Side};
use crate::store::{Txn, Versioned};

/// Creating or starting a domain: its VMM is up in seconds, on a busy host it takes longer.
pub(super) const START_WAIT_MS: i64 = 5 * 60_000;
/// The same where volumes are filled first: the image may have to come from another node.
pub(super) const FILL_WAIT_MS: i64 = 60 * 60_000;

/// An operation that is accepted once its transaction is committed.
#[derive(Clone, Debug)]
pub struct Begun {
    /// Writes the operation's row and all that changes with it.
    pub txn: Txn,
    /// The row that the transaction writes.
    pub operation: OperationRecord,
}

/// The row of a new operation, which runs.
pub(super) fn new_operation(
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

/// The operation ends in `wait_ms` from now at the latest.
fn set_deadline(cx: &Context<'_>, operation: &mut OperationRecord, wait_ms: i64) {
    operation.deadline = Some(timestamp(cx.now.wall_ms.saturating_add(wait_ms)));
    operation.deadline_clock_ms = cx.clock_ms().saturating_add(wait_ms);
}

/// The same for an operation that may end later than that; an earlier deadline stays.
pub(super) fn shorten_deadline(cx: &Context<'_>, operation: &mut OperationRecord, wait_ms: i64) {
    if operation.deadline_clock_ms > cx.clock_ms().saturating_add(wait_ms) {
        set_deadline(cx, operation, wait_ms);
    }
}

/// Whether the operation's deadline passed more than `grace_ms` ago.
pub(super) fn is_overdue(operation: &OperationRecord, now: Now, grace_ms: i64) -> bool {
    let deadline_ms = operation.deadline_clock_ms;
    deadline_ms != 0 && now.clock_ms > deadline_ms.saturating_add(grace_ms)
}

/// The operation holds the domain from now on. `txn` has what else is written with it.
pub(super) fn hold(
    cx: &Context<'_>,
    txn: Txn,
    row: &Versioned<DomainRecord>,
    mut domain: DomainRecord,
    operation: OperationRecord,
) -> Begun {
    domain.operation.clone_from(&operation.id);
    let txn = txn.term_is(cx.term).unchanged(row).put(&domain).put(&operation);
    Begun { txn, operation }
}

/// Ends the operation that holds the domain when its goal is reached, or cannot be. `removed`: the
/// domain's row is deleted in this pass.
pub(super) fn step(update: &mut DomainUpdate<'_>, removed: bool) {
    let Some(operation) = &update.operation else { return };
    match operation.kind() {
        OperationKind::CreateDomain => create::step(update, removed),
        kind @ (OperationKind::StartDomain | OperationKind::RescueDomain) => {
            start::step(update, kind);
        }
        OperationKind::StopDomain => stop::step(update),
        OperationKind::DeleteDomain => delete::step(update, removed),
        OperationKind::CreateSnapshot => snapshot::step_create(update),
        OperationKind::RestoreSnapshot => snapshot::step_restore(update),
        OperationKind::ReinstallDomain => reinstall::step(update),
        OperationKind::ResizeDomain => resize::step(update),
        OperationKind::SaveDomain => save::step(update),
        kind @ (OperationKind::AttachVolume | OperationKind::DetachVolume) => {
            plug::step(update, kind);
        }
        // A migration ends its own operation. Drains and balances hold no domain.
        _ => {}
    }
}

/// Ends an operation.
pub(super) fn end(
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

/// An operation's error: a reason for programs, in UPPER_SNAKE, and a message for people.
#[must_use]
pub(super) fn error(reason: &str, message: impl Into<String>) -> OperationError {
    OperationError { reason: reason.into(), message: message.into() }
}

/// CANCELLED for an operation that was cancelled, FAILED for any other error.
pub(super) fn state_after(error: &OperationError) -> OperationState {
    match error.reason.as_str() {
        "CANCELLED" => OperationState::Cancelled,
        _ => OperationState::Failed,
    }
}

/// The error of an operation whose resource has gone. That happens only when a row was changed by
/// hand.
pub(super) fn resource_is_gone() -> OperationError {
    error("INTERNAL", "the resource that the operation works on does not exist any more")
}

/// Why the operation that starts the domain ends without it running; None while it may still start.
pub(super) fn why_not_started(update: &DomainUpdate<'_>) -> Option<OperationError> {
    if update.domain.state() == DomainState::Failed {
        return Some(error("START_FAILED", update.domain.state_reason.clone()));
    }
    if update.is_cancelled() {
        return Some(error("CANCELLED", "cancelled on request"));
    }
    if !update.is_overdue(0) {
        return None;
    }
    let node = &update.domain.node;
    let why = match update.cx.side(node, &update.domain.uid, 0) {
        _ if update.cx.is_lost(node) => "the node is lost".to_owned(),
        Side::Present(domain) => {
            let state = domain.state().as_str_name().trim_start_matches("OBSERVED_STATE_");
            format!("its agent reports {state} {}", domain.state_reason)
        }
        Side::Absent | Side::Unknown => "its agent reports nothing about the domain".into(),
    };
    let message = format!("it did not start in time on nodes/{node}: {}", why.trim());
    Some(error("DEADLINE_EXCEEDED", message))
}

/// Sets the operation's status message to what the domain's node does at the moment.
pub(super) fn report_progress(update: &mut DomainUpdate<'_>) {
    let node = update.domain.node.clone();
    let lost = if update.cx.is_lost(&node) { " (lost)" } else { "" };
    let message = match update.domain.state() {
        DomainState::Starting if !update.domain.state_reason.is_empty() => {
            format!("nodes/{node}{lost}: {}", update.domain.state_reason)
        }
        DomainState::Pending => format!("waits for nodes/{node}{lost}"),
        DomainState::Stopping => format!("stops on nodes/{node}{lost}"),
        _ => format!("starts on nodes/{node}{lost}"),
    };
    update.status(message);
}
