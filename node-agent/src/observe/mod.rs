//! Builds the report of one domain, as a pure function of the same inputs as [`crate::decide`].

use std::collections::BTreeMap;

use drover_proto::agent::v1::{
    FilesystemGrowth, MigrationProgress, MigrationRole, ObservedDisk, ObservedDomain,
    ObservedMigration, ObservedState,
};
use drover_proto::v1::{ExitReason, RestartPolicy};
use drover_proto::vmm::v1::{DiskStatus, VmmState, VmmStatus};

use crate::decide::{
    CRASH_RESTARTS_MAX, Disks, Facts, LiveDisk, OnReboot, Vmm, final_clock_offset, plug,
    restart_at, save_failed,
};
use crate::desired::{Outgoing, Owner, Power, Role};
use crate::state::records::{DomainRecord, End, EndReason, Handover};

/// Maximum length of VMM or guest text in a report.
const REASON_CHARS_MAX: usize = 500;

/// Builds the domain's report, without usage; `None` if the domain has no record. `status` comes
/// from a responsive VMM, `failure` is the last action's error, and `refused` is the reason for
/// rejecting the assignment.
pub fn observe(
    facts: Facts<'_>,
    status: Option<&VmmStatus>,
    failure: Option<&str>,
    refused: Option<&str>,
) -> Option<ObservedDomain> {
    let record = facts.record?;
    let (state, reason) = state(facts, record, status);
    let reason = failure.or(refused).map_or(reason, str::to_owned);
    let epoch = record.run.as_ref().map_or(record.epoch, |run| run.epoch);
    let mut observed = ObservedDomain {
        uid: record.uid.clone(),
        name: record.name.clone(),
        epoch,
        state: state.into(),
        state_reason: shorten(reason),
        migration: migration(facts, record, status).map(Box::new),
        reboot_count: status.map_or(0, |status| status.reboot_count),
        disks: status.map(|status| disks(facts, status)).unwrap_or_default(),
        disks_known: matches!(facts.vmm, Vmm::Live { state: VmmState::Running, .. }),
        can_end_at_reboot: status.is_some()
            && matches!(facts.history.on_reboot, OnReboot::Configured { .. }),
        transfers_memory: facts
            .history
            .transfer
            .is_some_and(|last| facts.now_ms < last.stalls_at_ms()),
        firmware: status.map_or(0, |status| status.firmware),
        seals_migrations: status.is_some_and(|status| status.seals_migrations),
        firmware_reason: status.map(|s| shorten(s.firmware_reason.clone())).unwrap_or_default(),
        ..ObservedDomain::default()
    };
    let disks = facts.desired.assigned().map(|assigned| facts.to_start(assigned));
    observed.is_temporary_failure = state == ObservedState::Failed
        && record.end.is_none()
        && matches!(disks, Some(Disks::Unavailable(_)));
    if let Some(status) = status.filter(|status| status.can_hand_off) {
        observed.vcpus = status.vcpus;
        observed.memory_bytes = status.memory_bytes;
        observed.interface_count = status.interface_count;
    }
    if record.run.is_none()
        && let Some(end) = &record.end
    {
        observed.exit_reason = exit_reason(end.reason).into();
        observed.clock_offset_seconds = final_clock_offset(record, epoch);
    }
    if record.run.is_some() {
        observed.clock_offset_seconds = facts.history.clock_offset.map(|offset| offset.seconds);
        observed.save_error = shorten(save_error(facts, record).unwrap_or_default());
        if plug(facts).is_some() {
            observed.disk_error = shorten(facts.history.disk_error.clone());
        }
    }
    Some(observed)
}

fn disks(facts: Facts<'_>, status: &VmmStatus) -> Vec<ObservedDisk> {
    let disk = |disk: &DiskStatus| {
        let (growth, growth_message) = growth(facts, &disk.serial);
        ObservedDisk {
            serial: disk.serial.clone(),
            detaching: disk.detaching,
            growth: growth.into(),
            growth_message,
        }
    };
    status.disks.iter().map(disk).collect()
}

/// The filesystem growth status of a resized disk.
fn growth(facts: Facts<'_>, serial: &str) -> (FilesystemGrowth, String) {
    let bytes = |disks: &[LiveDisk]| {
        disks.iter().find(|disk| disk.serial == serial).map_or(0, |disk| disk.size_bytes)
    };
    let applied_bytes = facts.history.applied_disks.as_deref().map_or(0, bytes);
    if bytes(facts.live_disks) > applied_bytes {
        // The VMM and the guest have not been notified yet.
        return (FilesystemGrowth::Asking, String::new());
    }
    match facts.history.growth.get(serial).map(|growth| &growth.outcome) {
        None => (FilesystemGrowth::Unspecified, String::new()),
        Some(None) => (FilesystemGrowth::Asking, String::new()),
        Some(Some(Ok(grown))) => (FilesystemGrowth::Grown, shorten(grown.clone())),
        Some(Some(Err(reason))) => (FilesystemGrowth::NotGrown, shorten(reason.clone())),
    }
}

/// Marks filesystem growth as pending for volumes that have grown since the report was built.
pub(crate) fn note_newer_sizes(
    observed: &mut ObservedDomain,
    known: &[LiveDisk],
    volumes: &BTreeMap<&str, u64>,
) {
    let has_grown = |disk: &&LiveDisk| {
        volumes.get(disk.volume.as_str()).is_some_and(|bytes| *bytes > disk.size_bytes)
    };
    for grown in known.iter().filter(has_grown) {
        for disk in observed.disks.iter_mut().filter(|disk| disk.serial == grown.serial) {
            disk.set_growth(FilesystemGrowth::Asking);
            disk.growth_message.clear();
        }
    }
}

/// The reason why a guest that should be saved is still running.
fn save_error(facts: Facts<'_>, record: &DomainRecord) -> Option<String> {
    let assigned = facts.desired.assigned()?;
    if facts.desired.owner()?.power != Power::Saved {
        return None;
    }
    if let Some(error) = save_failed(record, assigned) {
        return Some(error.to_owned());
    }
    match facts.memory {
        Disks::Failed(reason) | Disks::Unavailable(reason) => Some(reason.clone()),
        _ if assigned.memory.is_none() => Some("no memory volume was assigned".into()),
        _ => None,
    }
}

fn state(
    facts: Facts<'_>,
    record: &DomainRecord,
    status: Option<&VmmStatus>,
) -> (ObservedState, String) {
    let stopping = facts.history.button_ms.is_some() || facts.history.quit_ms.is_some();
    let reported = status.map(|status| status.state_reason.clone()).unwrap_or_default();
    match facts.vmm {
        Vmm::Live { state, .. } => match state {
            VmmState::Running if stopping && facts.desired.wants_end() => {
                (ObservedState::Stopping, reported)
            }
            VmmState::Running => (ObservedState::Running, reported),
            VmmState::Paused => (ObservedState::Paused, reported),
            VmmState::Incoming => (ObservedState::Incoming, reported),
            VmmState::HandedOver => (ObservedState::HandedOver, reported),
            VmmState::Exited => (transitional_state(record, ObservedState::Stopping), reported),
            VmmState::Unspecified => (ObservedState::Starting, reported),
        },
        // Whatever the VMM is doing now, its guest does not run here.
        Vmm::Unresponsive { handed_to, .. } if *handed_to > 0 => {
            (ObservedState::HandedOver, String::new())
        }
        Vmm::Unresponsive { .. } if facts.history.exited_ms.is_some() || stopping => {
            (transitional_state(record, ObservedState::Stopping), String::new())
        }
        Vmm::Unresponsive { .. } => match &record.run {
            // The guest may have been saved just now. The controller keeps the saved state of a
            // paused one.
            Some(run) if run.ran && facts.has_memory() => {
                (ObservedState::Paused, "the VMM is not responding on its socket".into())
            }
            Some(run) if run.ran => {
                (ObservedState::Running, "the VMM is not responding on its socket".into())
            }
            _ => (transitional_state(record, ObservedState::Starting), String::new()),
        },
        Vmm::Gone if record.run.is_some() => {
            (transitional_state(record, ObservedState::Stopping), String::new())
        }
        Vmm::Gone => match &record.end {
            Some(end) => ended(facts, record, end),
            None if facts.desired.owner().is_some_and(Owner::runs) => {
                match facts.desired.assigned().map_or(facts.disks, |a| facts.to_start(a)) {
                    Disks::Ready => (ObservedState::Starting, String::new()),
                    Disks::Waiting(reason) => (ObservedState::Starting, reason.clone()),
                    Disks::Failed(reason) | Disks::Unavailable(reason) => {
                        (ObservedState::Failed, reason.clone())
                    }
                }
            }
            None if is_incoming(facts) => match facts.disks {
                Disks::Ready => (ObservedState::Incoming, String::new()),
                Disks::Waiting(reason) | Disks::Failed(reason) | Disks::Unavailable(reason) => {
                    (ObservedState::Incoming, reason.clone())
                }
            },
            None => (ObservedState::Stopped, String::new()),
        },
    }
}

/// The state of a domain whose VMM is unresponsive or exiting. A destination that never ran the
/// guest must not appear to have, or the controller would consider the migration successful.
fn transitional_state(record: &DomainRecord, otherwise: ObservedState) -> ObservedState {
    match &record.run {
        Some(run) if !run.ran && run.incoming.is_some() => ObservedState::Incoming,
        Some(run) if !run.ran => ObservedState::Starting,
        _ => otherwise,
    }
}

fn is_incoming(facts: Facts<'_>) -> bool {
    matches!(facts.desired.assigned().map(|a| &a.role), Some(Role::Incoming { .. }))
}

fn ended(facts: Facts<'_>, record: &DomainRecord, end: &End) -> (ObservedState, String) {
    let handed_to = end.handover.as_ref().map_or(0, |handover| handover.to_epoch);
    let decided_anew = record.epoch > end.epoch.max(handed_to);
    if end.handover.is_some() && !decided_anew {
        return (ObservedState::HandedOver, end.detail.clone());
    }
    let owner = facts.desired.owner();
    if owner.is_some_and(|owner| !owner.runs()) {
        return (ObservedState::Stopped, end.detail.clone());
    }
    match end.reason {
        EndReason::Shutdown | EndReason::Reboot => (ObservedState::Stopped, end.detail.clone()),
        EndReason::Killed if end.ordered => (ObservedState::Stopped, end.detail.clone()),
        // The agent restarts the domain once the controller confirms its ownership.
        EndReason::HostRebooted | EndReason::Interrupted | EndReason::Saved => {
            (ObservedState::Stopped, end.detail.clone())
        }
        EndReason::Crash | EndReason::Killed | EndReason::Error => {
            let assigned = facts.desired.assigned().filter(|_| owner.is_some());
            let Some(assigned) = assigned else {
                return (ObservedState::Failed, end.detail.clone());
            };
            match restart_at(record, end, assigned, facts.history) {
                Some(_) => (ObservedState::Starting, format!("restarting after: {}", end.detail)),
                None if end.ran && assigned.spec.on_crash() == RestartPolicy::Restart => (
                    ObservedState::Failed,
                    format!("{} (gave up after {CRASH_RESTARTS_MAX} restarts)", end.detail),
                ),
                None => (ObservedState::Failed, end.detail.clone()),
            }
        }
    }
}

/// The assignment's migration, or else the one that the VMM still has in its status.
fn migration(
    facts: Facts<'_>,
    record: &DomainRecord,
    status: Option<&VmmStatus>,
) -> Option<ObservedMigration> {
    let live = status.and_then(|status| status.migration.as_ref());
    match facts.desired.assigned().map(|assigned| &assigned.role) {
        Some(Role::Owner(owner)) => {
            if let Some(outgoing) = &owner.outgoing
                && live.is_none_or(|live| live.id != outgoing.migration_id)
                && let Some(reported) = outgoing_unseen(record, status, outgoing)
            {
                return Some(reported);
            }
        }
        Some(Role::Incoming { migration_id, .. }) => {
            if let Some((id, error)) = &facts.history.prepare_failed
                && id == migration_id
            {
                return Some(failed(id, MigrationRole::Destination, error.clone()));
            }
            if let Disks::Failed(reason) | Disks::Unavailable(reason) = facts.disks
                && record.run.is_none()
                && record.end.is_none()
            {
                return Some(failed(migration_id, MigrationRole::Destination, reason.clone()));
            }
        }
        None => {}
    }
    if live.is_some() || record.run.is_some() {
        return live.cloned();
    }
    migration_of_end(record.end.as_ref()?)
}

/// The state of an outgoing migration that no VMM reports. FAILED guarantees that the guest stays
/// on this node, so it is reported only when a handover is no longer possible.
fn outgoing_unseen(
    record: &DomainRecord,
    status: Option<&VmmStatus>,
    outgoing: &Outgoing,
) -> Option<ObservedMigration> {
    let id = &outgoing.migration_id;
    let source = MigrationRole::Source;
    let applied_bytes =
        record.outgoing.as_ref().filter(|applied_bytes| applied_bytes.migration_id == *id);
    if let Some(error) = applied_bytes.and_then(|applied_bytes| applied_bytes.error.clone()) {
        return Some(failed(id, source, error));
    }
    match (&record.run, status) {
        // The VMM may be migrating the guest, and does not answer.
        (Some(_), None) => Some(of(id, source, MigrationProgress::Unspecified)),
        (Some(run), Some(_)) => match applied_bytes {
            Some(applied_bytes) if applied_bytes.pid == run.pid => {
                Some(of(id, source, MigrationProgress::Unspecified))
            }
            Some(_) => {
                Some(failed(id, source, "the source VMM exited during the migration".into()))
            }
            None if outgoing.cancel => Some(failed(id, source, "cancelled before it began".into())),
            None => None,
        },
        (None, _) => {
            let end = record.end.as_ref()?;
            // A handover, by this or another migration, is reported from the recorded exit.
            if end.handover.is_some() {
                return None;
            }
            Some(failed(id, source, format!("the VMM exited: {}", end.detail)))
        }
    }
}

fn migration_of_end(end: &End) -> Option<ObservedMigration> {
    if let Some(handover) = &end.handover {
        return Some(handed_over(handover));
    }
    let id = end.incoming.as_ref()?;
    let destination = MigrationRole::Destination;
    match end.ran {
        true => Some(of(id, destination, MigrationProgress::Succeeded)),
        false => Some(failed(id, destination, end.detail.clone())),
    }
}

/// The report of a hand-over whose VMM has ended.
pub(crate) fn handed_over(handover: &Handover) -> ObservedMigration {
    of(&handover.migration_id, MigrationRole::Source, MigrationProgress::HandedOver)
}

fn of(id: &str, role: MigrationRole, progress: MigrationProgress) -> ObservedMigration {
    ObservedMigration {
        id: id.to_owned(),
        role: role.into(),
        progress: progress.into(),
        ..ObservedMigration::default()
    }
}

fn failed(id: &str, role: MigrationRole, error: String) -> ObservedMigration {
    ObservedMigration { error: shorten(error), ..of(id, role, MigrationProgress::Failed) }
}

fn exit_reason(reason: EndReason) -> ExitReason {
    match reason {
        EndReason::Shutdown => ExitReason::Shutdown,
        EndReason::Reboot => ExitReason::Reboot,
        EndReason::Crash => ExitReason::Crash,
        EndReason::Killed | EndReason::HostRebooted => ExitReason::Killed,
        EndReason::Error => ExitReason::Error,
        EndReason::Saved => ExitReason::Saved,
        EndReason::Interrupted => ExitReason::Unspecified,
    }
}

/// Truncates text to [`REASON_CHARS_MAX`] characters and replaces control characters.
pub(crate) fn shorten(text: String) -> String {
    let clean = |c: char| if c.is_control() { ' ' } else { c };
    text.trim().chars().take(REASON_CHARS_MAX).map(clean).collect()
}

/// Whether two reports of a domain differ in more than their counters.
pub fn differs(a: &ObservedDomain, b: &ObservedDomain) -> bool {
    fn key(observed: &ObservedDomain) -> ObservedDomain {
        let mut key = ObservedDomain { usage: None, ..observed.clone() };
        if let Some(migration) = &mut key.migration {
            migration.report = None;
        }
        key
    }
    key(a) != key(b)
}

#[cfg(test)]
mod tests;
