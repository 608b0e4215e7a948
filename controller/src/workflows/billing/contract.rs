//! Suspension and termination of a VPS.
//!
//! Suspension and termination are states, not operations, because a billing system must be able to
//! set them while the domain is migrating or its node is unreachable. A reconcile step adjusts the
//! desired power state to match, so drains, balancing and restarts see an ordinary stopped domain.

use drover_proto::v1::{
    Contract, DomainState, EventSeverity, OperationKind, PowerState, SuspensionCause,
};
use drover_types::{DomainId, Reason};

use super::{address, ledger, suspension};
use crate::model::{DomainRecord, OperationRecord, has_memory, is_at_rest, is_out_of_service};
use crate::store::Txn;
use crate::workflows::base::checks::{known_domain, wrong_state};
use crate::workflows::base::context::Context;
use crate::workflows::base::refusal::Refusal;
use crate::workflows::base::time::timestamp;
use crate::workflows::domain::changes::DomainUpdate;
use crate::workflows::domain::{power, stop};
use crate::workflows::migration::interrupt::interrupt_now;
use crate::workflows::network::floating::primary;
use crate::workflows::storage::stranded::check_disks_available;

/// How long the guest of a suspended or terminated domain may take to shut down.
const GRACE_MS: u64 = 30_000;

/// Suspends a domain for billing, or updates the reason of that suspension.
///
/// # Errors
/// The domain does not exist, or is being deleted.
pub fn suspend(cx: &Context<'_>, id: &DomainId, reason: &str) -> Result<(Txn, Contract), Refusal> {
    impose(cx, id, SuspensionCause::Billing, reason)
}

/// Like [`suspend`], for abuse.
///
/// # Errors
/// Those of [`suspend`].
pub fn suspend_for_abuse(
    cx: &Context<'_>,
    id: &DomainId,
    reason: &str,
) -> Result<(Txn, Contract), Refusal> {
    impose(cx, id, SuspensionCause::Abuse, reason)
}

fn impose(
    cx: &Context<'_>,
    id: &DomainId,
    cause: SuspensionCause,
    reason: &str,
) -> Result<(Txn, Contract), Refusal> {
    change(cx, id, Reason::DomainSuspended, |domain| {
        suspension::impose(domain.contract.get_or_insert_default(), cause, reason, cx.now);
        reason.to_owned()
    })
}

/// Lifts a domain's suspension for billing, or that for traffic if it is the only one.
///
/// # Errors
/// The domain does not exist, or is being deleted.
pub fn unsuspend(cx: &Context<'_>, id: &DomainId) -> Result<(Txn, Contract), Refusal> {
    let contract = known_domain(cx, id)?.value.contract.as_ref();
    // Traffic has the lowest precedence.
    match contract.and_then(|contract| contract.suspension.as_ref()).map(suspension::cause_of) {
        Some(SuspensionCause::Traffic) => lift(cx, id, SuspensionCause::Traffic),
        _ => lift(cx, id, SuspensionCause::Billing),
    }
}

/// Lifts a domain's suspension with this cause, if any.
///
/// # Errors
/// The domain does not exist, or is being deleted.
pub fn lift(
    cx: &Context<'_>,
    id: &DomainId,
    cause: SuspensionCause,
) -> Result<(Txn, Contract), Refusal> {
    let mut contract = known_domain(cx, id)?.value.contract.clone().unwrap_or_default();
    let Some((reason, message)) = suspension::lift(&mut contract, cause) else {
        return Ok((Txn::new(), *contract));
    };
    change(cx, id, reason, |domain| {
        domain.contract = Some(contract);
        message
    })
}

/// The isolation and the suspension for abuse, which pass to every domain that is made from a backup.
pub(crate) fn restrictions(contract: Option<&Contract>) -> Contract {
    let Contract { isolation, suspension, .. } = contract.cloned().unwrap_or_default();
    // Abuse has the highest precedence, so it is never among the other suspensions.
    let suspension = suspension.filter(|it| it.cause() == SuspensionCause::Abuse);
    Contract { isolation, suspension, ..Contract::default() }
}

/// Schedules the domain's deletion in `undo_ms` at the latest.
///
/// # Errors
/// The domain does not exist.
pub fn terminate(
    cx: &Context<'_>,
    id: &DomainId,
    undo_ms: i64,
) -> Result<(Txn, Contract), Refusal> {
    let delete_time = timestamp((cx.now.wall_ms + undo_ms) / 1000 * 1000);
    change(cx, id, Reason::DomainTerminated, |domain| {
        let due = (cx.clock_ms() + undo_ms).max(1);
        if (domain.delete_clock_ms == 0 || due < domain.delete_clock_ms)
            && domain.state() != DomainState::Deleting
        {
            domain.delete_clock_ms = due;
            let contract = domain.contract.get_or_insert_default();
            contract.terminate_time.get_or_insert_with(|| timestamp(cx.now.wall_ms));
            contract.delete_time = Some(delete_time);
        }
        format!("the domain will be deleted at {delete_time} unless the termination is undone")
    })
}

/// Cancels the termination of a domain.
///
/// # Errors
/// The domain does not exist, or is being deleted.
pub fn undo_termination(cx: &Context<'_>, id: &DomainId) -> Result<(Txn, Contract), Refusal> {
    change(cx, id, Reason::DomainTerminationUndone, |domain| {
        domain.delete_clock_ms = 0;
        if let Some(contract) = &mut domain.contract {
            (contract.terminate_time, contract.delete_time) = (None, None);
        }
        "the scheduled deletion was cancelled".to_owned()
    })
}

/// Writes the changes made by `edit`, if any, and an event with the message that it returns.
pub(super) fn change(
    cx: &Context<'_>,
    id: &DomainId,
    reason: Reason,
    edit: impl FnOnce(&mut DomainRecord) -> String,
) -> Result<(Txn, Contract), Refusal> {
    let row = known_domain(cx, id)?;
    let mut domain = row.value.clone();
    let message = edit(&mut domain);
    let contract = domain.contract.as_deref().cloned().unwrap_or_default();
    if domain == row.value {
        return Ok((Txn::new(), contract));
    }
    if domain.state() == DomainState::Deleting {
        return Err(wrong_state(
            id,
            &row.value,
            "a domain that is being deleted cannot be changed",
        ));
    }
    let event = cx.event(EventSeverity::Info, id.name(), reason, message);
    Ok((Txn::new().unchanged(row).put(&domain).put(&event).term_is(cx.term), contract))
}

/// Reconciles the power state with the contract, and records a deletion for billing.
pub(crate) fn step(update: &mut DomainUpdate<'_>) {
    let (cx, row) = (update.cx, &update.row.value);
    if update.is_removed() {
        let names = row.contract.iter().flat_map(|contract| contract.reverse_dns.keys());
        let names = names.filter(|address| !primary::outlives(cx.world, row, address));
        let events = names.map(|address| address::reverse_dns_event(&cx, row, address, ""));
        return update.write(|txn| {
            events.fold(txn.put(&ledger::deleted(&cx, row)), |txn, event| txn.put(&event))
        });
    }
    // The tenant chooses the grace period of its own stop, and must not delay a suspension with it.
    if is_out_of_service(row) {
        stop::limit_grace(update, GRACE_MS);
        if row.delete_clock_ms != 0 && row.delete_clock_ms <= cx.clock_ms() {
            interrupt_now(update, "deletion");
        } else if row.desired_power() == PowerState::Running {
            interrupt_now(update, "suspension");
        }
    }
    let is_idle = row.operation.is_empty();
    let is_free = (is_idle || update.operation.as_ref().is_some_and(is_copying))
        && row.migration.is_none()
        && row.state() != DomainState::Deleting;
    // A domain that changed in this pass is queued for the next one.
    if row.contract.is_none() || !is_free || update.domain != *row {
        return;
    }
    let shall_run = row.desired_power() == PowerState::Running;
    if is_idle && row.delete_clock_ms != 0 && row.delete_clock_ms <= cx.clock_ms() {
        update.set_state(DomainState::Deleting, "it was terminated");
    } else if is_out_of_service(row) {
        if shall_run {
            update.domain.set_desired_power(PowerState::Stopped);
            (update.domain.grace_ms, update.domain.resumes) = (GRACE_MS, true);
            if has_memory(row) {
                update.drop_memory();
            }
        }
    } else if row.resumes && (shall_run || check_disks_available(&cx, row).is_err()) {
        // A restore in progress may bring the disks back.
        update.domain.resumes = !shall_run && !is_idle;
    } else if row.resumes && is_at_rest(row) && !cx.is_lost(&row.node) {
        update.domain.resumes = false;
        power::starts(&cx, &mut update.domain);
    }
}

/// Whether the operation only waits for a copy, during which the guest may stop and start. A tenant can
/// begin one that takes hours.
fn is_copying(operation: &OperationRecord) -> bool {
    match operation.kind() {
        OperationKind::CreateSnapshot
        | OperationKind::CreateBackup
        | OperationKind::CaptureImage => true,
        OperationKind::RestoreBackup
        | OperationKind::AttachVolume
        | OperationKind::CreateVolume => {
            !operation.staged.is_empty() && operation.volume.is_empty() && !operation.starts_domain
        }
        _ => false,
    }
}
