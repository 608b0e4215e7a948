//! Updates the state of a domain that is not migrating from its owner's reports.
//!
//! A report that the domain is *running* applies immediately. A report that it is stopped may
//! predate the last start, so it applies only under the current epoch, which every start renews.

use drover_proto::agent::v1::{ObservedDomain, ObservedState};
use drover_proto::v1::{
    DomainState, EventSeverity, ExitReason, OperationKind, PowerState, RestartPolicy,
};
use drover_types::Reason;
use drover_types::StablePhrase::NetworkDown;

use super::changes::DomainUpdate;
use super::resize::{has_next_size, size_of, take_next};
use super::{cd_drives, devices, save, uefi};
use crate::model::{
    DomainRecord, DomainReport, boots_cd_first, has_memory, is_at_rest, is_rescued,
};
use crate::workflows::base::context::Context;
use crate::workflows::base::operation::{error, extend_deadline};
use crate::workflows::base::ownership;
use crate::workflows::network::refresh;

/// Smaller changes of the clock offset are not stored: they are rounding, or drift that the guest
/// corrects.
const CLOCK_CHANGE_MIN_SECONDS: u64 = 2;

/// Starts an inactive domain under a new epoch, so that reports of earlier runs are ignored.
pub(crate) fn starts(cx: &Context<'_>, domain: &mut DomainRecord) {
    // A saved guest is restored with the size and hardware that it had.
    if !has_memory(domain) {
        take_next(domain);
        devices::take_next(domain);
        domain.boot_size = None;
        domain.removed_interfaces.clear();
        refresh::interfaces(cx.world, domain, true);
        if let Some(node) = cx.node(&domain.node) {
            cx.world.choose_hardware(cx.observed, &node.value, domain);
        }
        cd_drives::fill(cx, domain);
    }
    domain.boot_from_cd = false;
    domain.has_booted_directly |=
        domain.firmware == 0 && domain.last_exit() != ExitReason::Unspecified;
    ownership::renew(domain);
    domain.start_generation += 1;
    domain.set_desired_power(PowerState::Running);
    domain.grace_ms = 0;
    domain.boot_id = cx.boot_id(&domain.node);
    domain.set_state(DomainState::Starting);
    domain.state_reason.clear();
}

/// Applies the owner's latest report.
pub(crate) fn step(update: &mut DomainUpdate<'_>) {
    let node = update.domain.node.clone();
    let side = update.cx.side(&node, &update.domain.uid, update.row.mod_revision);
    if update.domain.state() == DomainState::Deleting {
        if side == DomainReport::Absent && nothing_left_elsewhere(update) {
            update.remove();
        }
        return;
    }
    if is_at_rest(&update.domain) && !matches!(side, DomainReport::Present(_)) {
        return;
    }
    if update.cx.is_dead(&node) || update.domain.failover.is_some() {
        // Handled by the modules `dead` and `failover`.
        return;
    }
    if update.cx.is_lost(&node) {
        return mark_lost(update);
    }
    match side {
        DomainReport::Unknown => {}
        DomainReport::Absent => absent(update),
        DomainReport::Present(domain) => present(update, domain),
    }
}

/// Whether the domain is absent from both nodes of an unfinished migration.
fn nothing_left_elsewhere(update: &DomainUpdate<'_>) -> bool {
    let ends = update.domain.migration.iter().flat_map(|m| [&m.from, &m.to]);
    let (uid, revision) = (&update.domain.uid, update.row.mod_revision);
    ends.into_iter().all(|node| {
        update.cx.node(node).is_none()
            || update.cx.side(node, uid, revision) == DomainReport::Absent
    })
}

fn mark_lost(update: &mut DomainUpdate<'_>) {
    if is_at_rest(&update.domain) {
        return;
    }
    let reason = format!("nodes/{} is unreachable", update.domain.node);
    if update.domain.state() != DomainState::Lost {
        let message = format!("{reason}: the state of the guest is unknown");
        update.event(EventSeverity::Error, Reason::DomainLost, message);
    }
    // A fenced node's domain may have a reason why it does not restart.
    let is_explained =
        update.cx.node(&update.domain.node).is_some_and(|row| row.value.fence.is_some());
    if update.domain.state() != DomainState::Lost || !is_explained {
        update.set_state(DomainState::Lost, reason);
    }
}

/// Handles an agent that has acknowledged the assignment but does not report the domain yet.
fn absent(update: &mut DomainUpdate<'_>) {
    if update.domain.desired_power() == PowerState::Saved {
        save::fail_not_running(update, "the node's agent does not report the domain");
    }
    match update.domain.desired_power() {
        PowerState::Stopped => stopped(update, None),
        _ if update.domain.state() == DomainState::Pending => {}
        _ => update.set_state(DomainState::Starting, ""),
    }
}

fn present(update: &mut DomainUpdate<'_>, domain: &ObservedDomain) {
    if let Some(operation) = update.operation.as_mut().filter(|_| domain.transfers_memory) {
        extend_deadline(&update.cx, operation);
    }
    let wanted = update.domain.desired_power();
    let about_this_start = domain.epoch >= update.domain.epoch;
    let knows = update.cx.observed.knows(&update.domain.node, update.row.mod_revision);
    if about_this_start {
        keep_clock_offset(update, domain);
    }
    match domain.state() {
        ObservedState::Running | ObservedState::Paused => handle_running(update, domain),
        ObservedState::Starting if wanted == PowerState::Running => {
            update.set_state(DomainState::Starting, domain.state_reason.clone());
        }
        ObservedState::Starting | ObservedState::Stopping if wanted == PowerState::Stopped => {
            update.set_state(DomainState::Stopping, "");
        }
        // An agent that has not acknowledged the stop may be about to start the domain.
        ObservedState::Stopped | ObservedState::Failed
            if wanted == PowerState::Stopped && knows =>
        {
            stopped(update, Some(domain));
        }
        ObservedState::Stopped | ObservedState::Failed if wanted == PowerState::Stopped => {}
        ObservedState::Stopped | ObservedState::Failed
            if update.domain.state() == DomainState::Saved => {}
        ObservedState::Failed if about_this_start && waits_for_host(update, domain) => {
            if update.domain.state_reason != domain.state_reason {
                let message = format!("{}; the node keeps trying", domain.state_reason);
                update.event(EventSeverity::Error, Reason::DomainStartFailed, message);
            }
            update.set_state(DomainState::Starting, domain.state_reason.clone());
        }
        ObservedState::Stopped | ObservedState::Failed if about_this_start => {
            handle_unrequested_exit(update, domain);
        }
        // The migration failed after the handover. The source resumes the guest under an epoch
        // greater than the destination's.
        ObservedState::HandedOver if domain.epoch == update.domain.epoch && knows => {
            ownership::renew(&mut update.domain);
            let message =
                format!("resuming on nodes/{}, epoch {}", update.domain.node, update.domain.epoch);
            update.event(EventSeverity::Warning, Reason::DomainResumed, message);
            update.set_state(DomainState::Starting, "resuming after a failed migration");
        }
        _ => {}
    }
}

/// Whether the domain should start once a fault of its host has ended. A caller that waits for the
/// start gets the failure instead, and the domain then stays stopped.
fn waits_for_host(update: &DomainUpdate<'_>, domain: &ObservedDomain) -> bool {
    let is_awaited = update.operation.as_ref().is_some_and(|operation| {
        use OperationKind::{CreateDomain, RescueDomain, StartDomain};
        operation.awaits_start
            || [CreateDomain, StartDomain, RescueDomain].contains(&operation.kind())
    });
    domain.is_temporary_failure
        && update.domain.desired_power() == PowerState::Running
        && !is_awaited
}

/// Stores the offset of the guest's hardware clock. The agent limits how often it changes.
fn keep_clock_offset(update: &mut DomainUpdate<'_>, domain: &ObservedDomain) {
    // A stopped domain's last report would undo the reset of a reinstall.
    if let Some(seconds) = domain.clock_offset_seconds
        && seconds.abs_diff(update.domain.clock_offset_seconds) >= CLOCK_CHANGE_MIN_SECONDS
        && !is_at_rest(&update.domain)
        && cd_drives::has_pc_devices(&update.cx, &update.domain)
    {
        update.domain.clock_offset_seconds = seconds;
    }
}

fn handle_running(update: &mut DomainUpdate<'_>, domain: &ObservedDomain) {
    update.domain.boot_id = update.cx.boot_id(&update.domain.node);
    if domain.epoch >= update.domain.epoch {
        let once = std::mem::take(&mut update.domain.boot_from_cd);
        // An installer names the network interface after its slot in the machine with firmware, so
        // the installed system has to keep that machine.
        if domain.firmware != 0 && (once || update.domain.spec.iter().any(boots_cd_first)) {
            update.domain.has_booted_directly = false;
        }
    }
    let is_other = update.domain.firmware != domain.firmware || !domain.firmware_reason.is_empty();
    // The firmware of a rescue system does not apply to the domain's own disks.
    if is_other && !is_rescued(&update.domain) {
        update.domain.firmware = domain.firmware;
        update.domain.firmware_reason.clone_from(&domain.firmware_reason);
    }
    uefi::keep_variables(update);
    let knows = update.cx.observed.knows(&update.domain.node, update.row.mod_revision);
    let mut saves = false;
    match update.domain.desired_power() {
        PowerState::Stopped => return update.set_state(DomainState::Stopping, ""),
        PowerState::Saved if knows && !domain.save_error.is_empty() => {
            save::give_up(update, error(Reason::SaveFailed, domain.save_error.clone()));
        }
        PowerState::Saved => saves = true,
        // The saved state has been consumed, or the save never completed.
        _ if has_memory(&update.domain)
            && domain.epoch >= update.domain.epoch
            && domain.state() == ObservedState::Running =>
        {
            update.drop_memory();
        }
        _ => {}
    }
    match update.domain.state() {
        DomainState::Running | DomainState::Migrating => {}
        DomainState::Lost => {
            let message = format!("running on nodes/{}", update.domain.node);
            update.event(EventSeverity::Info, Reason::DomainFound, message);
        }
        _ => {
            let message = format!("on nodes/{}, epoch {}", update.domain.node, update.domain.epoch);
            update.event(EventSeverity::Info, Reason::DomainStarted, message);
        }
    }
    record_network_change(update, &domain.network_error);
    let reason = match domain.state() {
        _ if !domain.network_error.is_empty() => {
            format!("{NetworkDown}: {}", domain.network_error)
        }
        _ if domain.lease_expired => "paused until its lease is renewed".to_owned(),
        _ if saves => "its state is being saved".to_owned(),
        ObservedState::Paused => "paused".to_owned(),
        _ if !domain.state_reason.is_empty() => domain.state_reason.clone(),
        _ if has_next_size(&update.domain) && !domain.can_end_at_reboot => {
            "stop and start the domain to apply its new size: a reboot inside the guest keeps \
             the old one"
                .into()
        }
        _ => String::new(),
    };
    update.set_state(DomainState::Running, reason);
}

fn record_network_change(update: &mut DomainUpdate<'_>, error: &str) {
    let was_down = NetworkDown.is_in(&update.domain.state_reason);
    if was_down && error.is_empty() {
        let message = "all interfaces are connected again".to_owned();
        update.event(EventSeverity::Info, Reason::DomainNetworkRestored, message);
    } else if !was_down && !error.is_empty() {
        let message = format!("on nodes/{}: {error}", update.domain.node);
        update.event(EventSeverity::Error, Reason::DomainNetworkDown, message);
    }
}

/// Records a requested stop.
fn stopped(update: &mut DomainUpdate<'_>, domain: Option<&ObservedDomain>) {
    if matches!(update.domain.state(), DomainState::Stopped | DomainState::Failed) {
        return;
    }
    if let Some(domain) = domain {
        update.domain.last_exit = domain.exit_reason;
    }
    update.event(EventSeverity::Info, Reason::DomainStopped, "stopped on request".into());
    // It was stopped before its agent reported that the saved guest was restored.
    let kept = if has_memory(&update.domain) { "its saved state is kept" } else { "" };
    update.set_state(DomainState::Stopped, kept);
}

/// Handles an unrequested VMM exit. The agent restarts the domain if its policies require it.
fn handle_unrequested_exit(update: &mut DomainUpdate<'_>, domain: &ObservedDomain) {
    if matches!(update.domain.state(), DomainState::Stopped | DomainState::Failed) {
        return;
    }
    if update.domain.desired_power() == PowerState::Saved {
        if domain.exit_reason() == ExitReason::Saved {
            return saved(update);
        }
        save::fail_not_running(update, &domain.state_reason);
    }
    let restarts_after_reboot =
        update.domain.spec.as_ref().is_some_and(|spec| spec.on_reboot() != RestartPolicy::Stop);
    let why = domain.state_reason.clone();
    update.domain.last_exit = domain.exit_reason;
    match domain.exit_reason() {
        ExitReason::Shutdown => powered_off(update, "the guest powered itself off"),
        ExitReason::Reboot if !restarts_after_reboot => {
            powered_off(update, "the guest rebooted; its policy is to stop");
        }
        // Until the agent acknowledges the new size, it may restart the domain with the old one.
        // The same applies to a new CPU.
        ExitReason::Reboot
            if has_next_size(&update.domain)
                || update.cx.world.unmitigated_by(&update.domain).is_some() =>
        {
            if update.cx.observed.knows(&update.domain.node, update.row.mod_revision) {
                start_resized(update);
            }
        }
        // The agent is about to restart the domain.
        ExitReason::Reboot => update.set_state(DomainState::Starting, why),
        _ if domain.state() == ObservedState::Stopped => {
            update.set_state(DomainState::Starting, why);
        }
        exit => {
            let reason = if exit == ExitReason::Crash {
                Reason::DomainCrashed
            } else {
                Reason::DomainFailed
            };
            // The agent would retry under a new epoch, but only the operator may request a retry.
            update.domain.set_desired_power(PowerState::Stopped);
            update.event(EventSeverity::Error, reason, why.clone());
            update.set_state(DomainState::Failed, why);
        }
    }
}

/// Restarts the domain with its new size after the VMM has exited on a guest reboot.
fn start_resized(update: &mut DomainUpdate<'_>) {
    // A fresh boot invalidates state left by a cancelled save.
    if has_memory(&update.domain) {
        update.drop_memory();
    }
    let cx = update.cx;
    starts(&cx, &mut update.domain);
    let message = format!("the guest rebooted: restarting with {}", size_of(&update.domain));
    update.event(EventSeverity::Info, Reason::DomainRestarted, message);
}

fn saved(update: &mut DomainUpdate<'_>) {
    update.domain.set_last_exit(ExitReason::Saved);
    let message = format!("to volumes/{}", update.domain.memory_volume);
    update.event(EventSeverity::Info, Reason::DomainSaved, message);
    update.set_state(DomainState::Saved, "");
}

/// Records a guest-initiated stop. The domain stays off until the operator starts it.
fn powered_off(update: &mut DomainUpdate<'_>, message: &str) {
    update.domain.set_desired_power(PowerState::Stopped);
    // State left by a cancelled save is stale, because the guest has run since.
    if has_memory(&update.domain) {
        update.drop_memory();
    }
    update.event(EventSeverity::Info, Reason::DomainStopped, message.into());
    update.set_state(DomainState::Stopped, message);
}
