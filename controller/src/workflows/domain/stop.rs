//! Stops a running domain: requests a guest shutdown, and powers it off after a grace period.

use drover_proto::v1::{DomainState, EventSeverity, OperationKind, OperationState, PowerState};
use drover_types::{DomainId, Reason};

use super::changes::DomainUpdate;
use super::progress::report_progress;
use crate::model::{DomainRecord, is_out_of_service};
use crate::store::{Txn, Versioned};
use crate::workflows::base::checks::{known_domain, require_idle_domain, wrong_state};
use crate::workflows::base::context::Context;
use crate::workflows::base::operation::{
    AcceptedOperation, error, hold, new_operation, shorten_deadline,
};
use crate::workflows::base::refusal::Refusal;
use crate::workflows::base::time::timestamp;
use crate::workflows::storage::content;

/// The time allowed for a stop in addition to the grace period.
const STOP_WAIT_MS: i64 = 60_000;

/// Stops a domain. A zero grace period also forces a stop that is already in progress.
///
/// # Errors
/// The domain does not exist, is busy, or is not running.
pub fn stop_domain(
    cx: &Context<'_>,
    id: &DomainId,
    grace_ms: u64,
) -> Result<AcceptedOperation, Refusal> {
    if grace_ms == 0
        && let Some(accepted) = force_pending_stop(cx, known_domain(cx, id)?)
    {
        return Ok(accepted);
    }
    let row = require_idle_domain(cx, id)?;
    let runs = matches!(
        row.value.state(),
        DomainState::Running | DomainState::Starting | DomainState::Stopping
    );
    if !runs || row.value.migration.is_some() {
        return Err(wrong_state(id, &row.value, "only a running domain can be stopped"));
    }
    let wait_ms = STOP_WAIT_MS.saturating_add_unsigned(grace_ms);
    let operation = new_operation(cx, OperationKind::StopDomain, id.name(), wait_ms);
    let mut domain = row.value.clone();
    domain.set_desired_power(PowerState::Stopped);
    domain.grace_ms = grace_ms;
    // This stop is later than the end of a suspension, which would start the domain again.
    domain.resumes &= is_out_of_service(&domain);
    domain.set_state(DomainState::Stopping);
    domain.state_reason.clear();
    let mut txn = Txn::new();
    // A stopped domain boots at its next start: saved memory that is left over is of no use.
    if let Some(volume) = cx.world.memory_of(&row.value) {
        txn = content::discard(cx, txn, &domain.node, volume);
        domain.memory_volume.clear();
    }
    Ok(hold(cx, txn, row, domain, operation))
}

/// Cancels the grace period of a stop in progress; `None` if there is none.
fn force_pending_stop(
    cx: &Context<'_>,
    row: &Versioned<DomainRecord>,
) -> Option<AcceptedOperation> {
    let stored = cx.world.operations.get(&row.value.operation_id())?;
    if stored.value.kind() != OperationKind::StopDomain {
        return None;
    }
    let mut operation = stored.value.clone();
    let mut txn = Txn::new();
    if row.value.grace_ms > 0 {
        shorten_deadline(cx, &mut operation, STOP_WAIT_MS);
        operation.update_time = Some(timestamp(cx.now.wall_ms));
        let mut domain = row.value.clone();
        domain.grace_ms = 0;
        txn = txn.term_is(cx.term).unchanged(row).put(&domain).unchanged(stored).put(&operation);
    }
    Some(AcceptedOperation { txn, operation })
}

/// Limits the grace period of a guest that is shutting down. Its agent counts from the press of the
/// power button.
pub(crate) fn limit_grace(update: &mut DomainUpdate<'_>, grace_ms: u64) {
    if update.domain.grace_ms <= grace_ms {
        return;
    }
    update.domain.grace_ms = grace_ms;
    if let Some(stop) =
        update.operation.as_mut().filter(|operation| operation.kind() == OperationKind::StopDomain)
    {
        shorten_deadline(&update.cx, stop, STOP_WAIT_MS.saturating_add_unsigned(grace_ms));
    }
}

/// Succeeds when the node reports that the domain has stopped.
pub(crate) fn step(update: &mut DomainUpdate<'_>) {
    match update.domain.state() {
        DomainState::Stopped | DomainState::Failed => {
            update.domain.set_desired_power(PowerState::Stopped);
            update.end(OperationState::Succeeded, None);
        }
        _ if update.is_overdue(0) => {
            let message = format!(
                "nodes/{} has not confirmed the stop; the domain will stop when the node's agent \
                 reconnects",
                update.domain.node
            );
            update.event(EventSeverity::Warning, Reason::DomainStopFailed, message.clone());
            update.end(OperationState::Failed, Some(error(Reason::DeadlineExceeded, message)));
        }
        _ => report_progress(update),
    }
}
