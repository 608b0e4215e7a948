//! Starting a domain that does not run. One that is saved continues from its saved memory.

use drover_proto::v1::{
    DomainState, EventSeverity, OperationError, OperationKind, OperationState, PowerState,
    VolumeState,
};
use drover_types::{DomainId, Reason};

use super::changes::DomainUpdate;
use super::create::{boots_from_blank, fill_first_disk};
use super::power::starts;
use super::progress::{report_progress, why_not_started};
use super::restart::{self, Prepared};
use super::{cd_drives, rescue, save};
use crate::model::{DomainRecord, VolumeRecord, has_memory, is_at_rest};
use crate::store::{Txn, Versioned};
use crate::workflows::base::checks::{
    check_in_service, check_not_importing, known_domain, require_idle_domain, wrong_state,
};
use crate::workflows::base::context::Context;
use crate::workflows::base::operation::{
    AcceptedOperation, FILL_WAIT_MS, new_operation, state_after,
};
use crate::workflows::base::refusal::Refusal;
use crate::workflows::storage::content;
use crate::workflows::storage::stranded::check_disks_available;

/// Starts a domain. With `discard_saved`, any saved state is deleted and the guest boots.
///
/// # Errors
/// The domain does not exist, is busy or running, its node is lost, or there is nothing to boot.
pub fn start_domain(
    cx: &Context<'_>,
    id: &DomainId,
    discard_saved: bool,
) -> Result<AcceptedOperation, Refusal> {
    start_domain_with(cx, id, StartOptions { discard_saved, from_cd: false })
}

/// The options of a start.
#[derive(Clone, Copy, Debug)]
pub struct StartOptions {
    /// Delete any saved state, so that the guest boots.
    pub discard_saved: bool,
    /// Try the CD drives before the disks, for this boot only.
    pub from_cd: bool,
}

/// Like [`start_domain`], with all options.
///
/// # Errors
/// Also if the domain cannot boot from a CD.
pub fn start_domain_with(
    cx: &Context<'_>,
    id: &DomainId,
    options: StartOptions,
) -> Result<AcceptedOperation, Refusal> {
    check_in_service(&known_domain(cx, id)?.value)?;
    let row = require_idle_domain(cx, id)?;
    Ok(prepare(cx, &row.value, options)?.accept(cx, row))
}

/// Decides the start of a domain that is in service.
pub(super) fn prepare(
    cx: &Context<'_>,
    before: &DomainRecord,
    StartOptions { discard_saved, from_cd }: StartOptions,
) -> Result<Prepared, Refusal> {
    let id = &before.id();
    check_not_importing(before)?;
    if !is_at_rest(before) {
        let accepted = "only a STOPPED, SAVED or FAILED domain can be started";
        return Err(wrong_state(id, before, accepted));
    }
    let refuse = |reason, message| Refusal::precondition(id.name(), reason, message);
    if cx.is_lost(&before.node) {
        let (name, node) = (id.name(), &before.node);
        let message = format!(
            "{name} is on nodes/{node}, which is unreachable: start it when the node is \
                 READY"
        );
        return Err(refuse(Reason::NodeLost, message));
    }
    if let Some(names) = cx.world.unmitigated_by(before).filter(|_| !discard_saved) {
        let message = format!(
            "{} cannot be resumed: its node's CPU is affected by {names}, which the saved guest does \
             not mitigate: start it with --discard-saved, or migrate it to a node with another CPU",
            id.name()
        );
        return Err(refuse(Reason::Saved, message));
    }
    check_disks_available(cx, before)?;
    let first_disk = cx.world.disks_of(before).next().map(|(_, volume)| &volume.value);
    if !from_cd && first_disk.is_some_and(|first| boots_from_blank(before, first)) {
        let message = format!("{} cannot start: {}", id.name(), fill_first_disk(id));
        return Err(refuse(Reason::DiskBlank, message));
    }
    let mut domain = before.clone();
    let mut txn = Txn::new();
    if discard_saved && let Some(volume) = cx.world.memory_of(before) {
        txn = content::discard(cx, txn, &domain.node, volume);
        domain.memory_volume.clear();
    }
    let is_filled =
        |volume: &Versioned<VolumeRecord>| volume.value.state() != VolumeState::Creating;
    let wait_ms = match cx.world.volumes_of(before).all(is_filled) {
        true => save::wait_ms(&domain),
        false => FILL_WAIT_MS,
    };
    let operation = new_operation(cx, OperationKind::StartDomain, id.name(), wait_ms);
    starts(cx, &mut domain);
    if from_cd {
        cd_drives::boot_once(&mut domain)?;
        txn = content::forget_blank(cx, txn, before);
    }
    Ok(Prepared::new(txn, domain, operation))
}

/// Succeeds once the domain has run. After a failure the domain stays stopped, so that it does not
/// start unexpectedly later.
pub(crate) fn step(update: &mut DomainUpdate<'_>, kind: OperationKind) {
    // STOPPED: it has run, and its guest has powered itself off.
    if matches!(update.domain.state(), DomainState::Running | DomainState::Stopped) {
        return update.end(OperationState::Succeeded, None);
    }
    let why = why_not_started(update).or_else(|| rescue::disk_failure(update));
    let Some(why) = why else { return report_progress(update) };
    // A FAILED domain already has an event with the cause.
    if update.domain.state() != DomainState::Failed && why.reason != Reason::Cancelled {
        update.event(EventSeverity::Error, Reason::DomainStartFailed, why.message.clone());
    }
    if has_memory(&update.domain) && update.domain.state() != DomainState::Failed {
        // The guest may already have resumed and consumed its saved state. A stop would lose that
        // state.
        let message = format!(
            "{}; the guest will resume from its saved memory when the node's agent can start it",
            why.message
        );
        return update.end(OperationState::Failed, Some(OperationError { message, ..why }));
    }
    update.domain.set_desired_power(PowerState::Stopped);
    update.domain.grace_ms = 0;
    if kind == OperationKind::RescueDomain {
        update.drop_rescue();
        if restart::is_restart(update) {
            return restart::fail_after_stop(update, why);
        }
    }
    update.end(state_after(&why), Some(why));
}
