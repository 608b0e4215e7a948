//! Stopping a domain that runs: its guest is asked to shut down, and ended after a grace period.

use drover_proto::v1::{DomainState, EventSeverity, OperationKind, OperationState, PowerState};

use super::checks::{free_domain, known_domain, wrong_state};
use super::content;
use super::context::{Context, timestamp};
use super::domain_update::DomainUpdate;
use super::operation::{Begun, error, hold, new_operation, report_progress, shorten_deadline};
use super::refusal::Refusal;
use crate::model::DomainRecord;
use crate::store::{Txn, Versioned};
use drover_types::{DomainId, OperationId};

/// What a stop may take beyond the grace period.
const STOP_WAIT_MS: i64 = 60_000;

/// Stops a domain. Without grace it also hurries a stop that is under way.
///
/// # Errors
/// It does not exist, another operation holds it, or it does not run.
pub fn stop_domain(cx: &Context<'_>, id: &DomainId, grace_ms: u64) -> Result<Begun, Refusal> {
    if grace_ms == 0
        && let Some(begun) = hurry_stop(cx, known_domain(cx, id)?)
    {
        return Ok(begun);
    }
    let row = free_domain(cx, id)?;
    let runs = matches!(
        row.value.state(),
        DomainState::Running | DomainState::Starting | DomainState::Stopping
    );
    if !runs || row.value.migration.is_some() {
        return Err(wrong_state(id, &row.value, "only a domain that runs is stopped"));
    }
    let wait_ms = STOP_WAIT_MS.saturating_add_unsigned(grace_ms);
    let operation = new_operation(cx, OperationKind::StopDomain, id.name(), wait_ms);
    let mut domain = row.value.clone();
    domain.set_desired_power(PowerState::Stopped);
    domain.grace_ms = grace_ms;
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

/// Takes the grace period from the stop that holds the domain; None when no stop does.
fn hurry_stop(cx: &Context<'_>, row: &Versioned<DomainRecord>) -> Option<Begun> {
    let held = cx.world.operations.get(&OperationId::trusted(&row.value.operation))?;
    if held.value.kind() != OperationKind::StopDomain {
        return None;
    }
    let mut operation = held.value.clone();
    let mut txn = Txn::new();
    if row.value.grace_ms > 0 {
        shorten_deadline(cx, &mut operation, STOP_WAIT_MS);
        operation.update_time = Some(timestamp(cx.now.wall_ms));
        let mut domain = row.value.clone();
        domain.grace_ms = 0;
        txn = txn.term_is(cx.term).unchanged(row).put(&domain).unchanged(held).put(&operation);
    }
    Some(Begun { txn, operation })
}

/// Limits the grace period of a guest that is shutting down. Its agent counts from the press of the power button.
pub(super) fn limit_grace(update: &mut DomainUpdate<'_>, grace_ms: u64) {
    if update.domain.grace_ms <= grace_ms {
        return;
    }
    update.domain.grace_ms = grace_ms;
    if let Some(stop) =
        update.operation.as_mut().filter(|held| held.kind() == OperationKind::StopDomain)
    {
        shorten_deadline(&update.cx, stop, STOP_WAIT_MS.saturating_add_unsigned(grace_ms));
    }
}

/// Succeeds when the domain's node reports that nothing of it runs.
pub(super) fn step(update: &mut DomainUpdate<'_>) {
    match update.domain.state() {
        DomainState::Stopped | DomainState::Failed => {
            update.domain.set_desired_power(PowerState::Stopped);
            update.end(OperationState::Succeeded, None);
        }
        _ if update.is_overdue(0) => {
            let message = format!(
                "nodes/{} has not reported that the domain has stopped; it stops when the node's \
                 agent is back",
                update.domain.node
            );
            update.event(EventSeverity::Warning, "DOMAIN_STOP_FAILED", message.clone());
            update.end(OperationState::Failed, Some(error("DEADLINE_EXCEEDED", message)));
        }
        _ => report_progress(update),
    }
}
