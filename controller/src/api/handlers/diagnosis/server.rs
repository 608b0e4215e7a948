//! The checks of a domain's contract, node, storage, power state, boot and CPU time.

use std::time::Duration;

use drover_proto::agent::v1::{BootProblem, ObservedPool, ObservedState};
use drover_proto::v1::{
    BootOrder, DomainState, ExitReason, OperationKind as Kind, PoolState, Remedy,
};
use drover_types::StablePhrase::{DiskErrors, NoBootableDisk};

use super::{ASK_PROVIDER, Advice, Facts, Outcome, error, passed, unknown, warning};
use crate::model::is_rescued;

/// A guest may need this long to start its services.
const BOOT_TIME: Duration = Duration::from_secs(60);
/// A pool with less free space rejects writes. LVM reports this as a fault; a filesystem does not.
const FREE_BYTES_MIN: u64 = 64 << 20;
/// Steal time from this percentage on makes a guest noticeably slower.
const STEAL_PERCENT_MIN: u32 = 10;

const WAIT: Advice<'static> = ("Wait a few minutes, then try again.", Remedy::Unspecified);

pub(super) fn account(facts: &Facts) -> Outcome {
    let contract = facts.domain.contract.as_ref()?;
    if contract.terminate_time.is_some() {
        let advice = "Contact your provider soon if you need the server or its data.";
        return error(
            "The server has been terminated and will be deleted.",
            (advice, Remedy::ContactProvider),
        );
    }
    match &contract.suspension {
        None => passed("The server is not suspended."),
        Some(suspension) if suspension.for_traffic => error(
            "The server is suspended because it has used up its traffic allowance.",
            (
                "Wait until the allowance resets, or ask your provider for a larger plan.",
                Remedy::ContactProvider,
            ),
        ),
        Some(suspension) => {
            let mut message =
                with_reason("Your provider has suspended the server.", &suspension.reason);
            for other in &contract.other_suspensions {
                message += &match other.for_traffic {
                    true => " It has also used up its traffic allowance.".to_owned(),
                    false => with_reason(" It has a second suspension.", &other.reason),
                };
            }
            error(&message, ASK_PROVIDER)
        }
    }
}

pub(super) fn isolation(facts: &Facts) -> Outcome {
    let isolation = facts.domain.contract.as_ref()?.isolation.as_ref()?;
    let message = "Your provider has disconnected the server from the network.";
    let advice = "Contact your provider. You can still use the server's console.";
    error(&with_reason(message, &isolation.reason), (advice, Remedy::ContactProvider))
}

/// Appends a reason that the provider has written for the tenant.
fn with_reason(message: &str, reason: &str) -> String {
    match reason.trim().trim_end_matches('.') {
        "" => message.to_owned(),
        reason => format!("{message} The reason given is \"{reason}\"."),
    }
}

pub(super) fn host(facts: &Facts) -> Outcome {
    let report = facts.report.as_ref().filter(|_| facts.is_running());
    let message = if facts.is_node_lost {
        "The machine that hosts the server is not responding."
    } else if report.is_some_and(|report| report.lease_expired) {
        "The server is paused because of a problem in your provider's infrastructure."
    } else if report.is_some_and(|report| !report.network_error.is_empty()) {
        "The machine that hosts the server cannot connect it to the network."
    } else if facts.has_routing_error {
        return warning("The machine that hosts the server has a network problem.", ASK_PROVIDER);
    } else if facts.domain.node.is_empty() {
        return None;
    } else {
        return passed("The machine that hosts the server is working.");
    };
    error(message, ASK_PROVIDER)
}

pub(super) fn storage(facts: &Facts) -> Outcome {
    let is_unusable = |pool: &ObservedPool| match pool.state() {
        PoolState::Failed => true,
        PoolState::Filling => pool.size_bytes.saturating_sub(pool.used_bytes) < FREE_BYTES_MIN,
        PoolState::Ready | PoolState::Unspecified => false,
    };
    if facts.is_node_lost {
        None
    } else if facts.pools.iter().any(is_unusable) {
        let message = "Your provider's storage for the server is full or has failed, so the server \
                       may be unable to write to its disks.";
        error(message, ASK_PROVIDER)
    } else if facts.is_running() && DiskErrors.is_in(&facts.domain.state_reason) {
        let advice = "Stop and start the server. If the errors return, contact your provider.";
        let message = "Your provider's storage has reported errors for one of the server's disks.";
        warning(message, (advice, Remedy::ContactProvider))
    } else {
        facts.pools.first().and_then(|_| passed("The server's storage is working."))
    }
}

/// Operations that leave the guest reachable, such as backups and live migrations, are no cause.
pub(super) fn operation(facts: &Facts) -> Outcome {
    let activity = match facts.operation? {
        Kind::CreateDomain => "being set up",
        Kind::StartDomain => "starting",
        Kind::StopDomain => "shutting down",
        Kind::SaveDomain => "being put to sleep",
        Kind::ReinstallDomain => "being reinstalled",
        Kind::RescueDomain => "entering rescue mode",
        Kind::EndRescue => "leaving rescue mode",
        Kind::RestoreSnapshot => "being restored from a snapshot",
        Kind::RestoreBackup => "being restored from a backup",
        Kind::MigrateDomain if !facts.is_running() => "being moved to another machine",
        Kind::ResizeDomain if !facts.is_running() => "being resized",
        _ => return None,
    };
    let advice = ("Wait until this has finished, then try again.", Remedy::Unspecified);
    warning(&format!("The server is {activity}."), advice)
}

pub(super) fn power(facts: &Facts) -> Outcome {
    let domain = &facts.domain;
    let is_out_of_service = (domain.contract.as_ref())
        .is_some_and(|stored| stored.suspension.is_some() || stored.terminate_time.is_some());
    // The customer cannot start it, and another check gives the cause.
    let is_explained = is_out_of_service || operation(facts).is_some();
    if facts.is_node_lost || (is_explained && !facts.is_running()) {
        return None;
    }
    let start = ("Start the server.", Remedy::Start);
    let is_paused = facts.report.as_ref().is_some_and(|seen| seen.state() == ObservedState::Paused);
    match domain.state() {
        DomainState::Running if is_paused => warning("The server is paused.", WAIT),
        DomainState::Running | DomainState::Migrating => passed("The server is running."),
        DomainState::Pending | DomainState::Starting => warning("The server is starting.", WAIT),
        DomainState::Stopping => warning(
            "The server is shutting down.",
            ("Start the server again when it has stopped.", Remedy::Unspecified),
        ),
        DomainState::Stopped if !domain.import_source.is_empty() => warning(
            "The server's disks are still being imported.",
            ("Wait until the import has finished.", Remedy::Unspecified),
        ),
        DomainState::Stopped => error("The server is stopped.", start),
        DomainState::Saved => error("The server is asleep, with its memory saved to disk.", start),
        DomainState::Failed if domain.last_exit() == ExitReason::Crash => error(
            "The server's operating system has crashed.",
            ("Start the server. If it crashes again, look at its console.", Remedy::Start),
        ),
        DomainState::Failed => error(
            "The server could not start, or has stopped unexpectedly.",
            ("Start the server. If that fails, contact your provider.", Remedy::Start),
        ),
        DomainState::Deleting => error("The server is being deleted.", ASK_PROVIDER),
        DomainState::Lost | DomainState::Unspecified => None,
    }
}

pub(super) fn rescue(facts: &Facts) -> Outcome {
    if !is_rescued(&facts.domain) {
        return None;
    }
    warning(
        "The server is in rescue mode, so its own system, services and passwords are not in use.",
        ("Leave rescue mode when you have finished your repairs.", Remedy::EndRescue),
    )
}

/// A medium that is merely inserted is no cause.
pub(super) fn medium(facts: &Facts) -> Outcome {
    let spec = facts.domain.spec.as_ref()?;
    let is_first = spec.boot.as_ref().is_some_and(|boot| boot.order() == BootOrder::CdFirst)
        || facts.symptoms.is_some_and(|symptoms| symptoms.booted_from_cd);
    let has_medium = spec.disks.iter().any(|disk| disk.cdrom);
    if !(is_first && has_medium && facts.is_running()) || is_rescued(&facts.domain) {
        return None;
    }
    warning(
        "The server was set to boot from an ISO image, so it may be running an installer instead \
         of its own system.",
        ("Eject the ISO image and restart the server.", Remedy::EjectMedium),
    )
}

pub(super) fn boot(facts: &Facts) -> Outcome {
    let has_failed = facts.domain.state() == DomainState::Failed && !facts.is_node_lost;
    if !has_failed && !facts.is_running() {
        return None;
    }
    // A guest agent proves that the system is up, whatever the serial log shows.
    if facts.guest.is_some() {
        return passed("The server's operating system is responding.");
    }
    let problem = match has_failed && NoBootableDisk.is_in(&facts.domain.state_reason) {
        true => Some(BootProblem::NoBootableDevice),
        false => facts.symptoms.map(|symptoms| symptoms.boot_problem()),
    };
    let console = ("Open the console to see the error and repair it.", Remedy::OpenConsole);
    let repair = "Use rescue mode to repair the system, or restore a backup.";
    let repair = if is_rescued(&facts.domain) { console } else { (repair, Remedy::EnterRescue) };
    let (shown, advice) = match problem {
        Some(BootProblem::KernelPanic) => (
            "a kernel panic",
            (
                "Read the error on the console, then restart the server. If the panic returns, use \
                 rescue mode to repair the system.",
                Remedy::OpenConsole,
            ),
        ),
        Some(BootProblem::NoBootableDevice) => ("that no bootable disk was found", repair),
        Some(BootProblem::EmergencyMode) => ("that the system is in emergency mode", console),
        Some(BootProblem::InitramfsPrompt) => {
            ("that the boot stopped in the initramfs, before the system's disk was mounted", repair)
        }
        Some(BootProblem::GrubPrompt) => ("that the boot stopped in the GRUB boot loader", repair),
        _ if has_failed => return None,
        _ if facts.uptime() < BOOT_TIME && !facts.uptime().is_zero() => {
            return unknown("The server started less than a minute ago and may still be booting.");
        }
        Some(BootProblem::Unspecified) => return passed("No sign of a failed boot was found."),
        None => return unknown("The server's boot could not be checked."),
    };
    error(&format!("The last output on the server's console shows {shown}."), advice)
}

pub(super) fn cpu_credits(facts: &Facts) -> Outcome {
    let credits = facts.domain.spec.as_ref()?.cpu_credits.filter(|_| facts.is_running())?;
    let balance = facts.report.as_ref()?.usage?.cpu_credit_seconds?;
    let percent = (u64::from(balance) * 100).checked_div(credits.budget_seconds.into())?;
    if percent > 0 {
        return passed(&format!("The server has {percent} % of its CPU credits."));
    }
    let advice = "Stop busy programs, so that it earns credits again, or choose a larger plan.";
    warning(
        &format!(
            "The server has used up its CPU credits, which limits it to its baseline of {} % of one CPU.",
            credits.baseline_percent
        ),
        (advice, Remedy::OpenConsole),
    )
}

/// The percentage is of all vCPUs' time, like the `st` that `top` shows in the guest.
pub(super) fn steal_time(facts: &Facts) -> Outcome {
    let vcpus = facts.domain.spec.as_ref().filter(|_| facts.is_running())?.vcpus;
    let millicores = facts.report.as_ref()?.usage?.cpu_wait_millicores?;
    let percent = (millicores / 10).checked_div(vcpus)?.min(100);
    if percent < STEAL_PERCENT_MIN {
        return passed(&format!(
            "The server is not short of CPU time: its steal time is {percent} %."
        ));
    }
    let advice =
        "Check again in a few minutes. If the steal time stays high, contact your provider.";
    warning(
        &format!(
            "The server is waiting for CPU time {percent} % of the time (steal time), so it may \
             respond slowly."
        ),
        (advice, Remedy::ContactProvider),
    )
}
