//! The reconciliation rules for one domain, as a pure function of its on-disk record, the VMM's
//! status and the controller's assignment. The domain's task ([`crate::domain`]) executes the
//! returned action, observes the domain and decides again until the result is [`Action::Nothing`].
//! The tests are a table of inputs and actions, and check the rules below for every combination of
//! inputs.
//!
//! The rules that keep a domain from running twice (I1):
//!
//! - an assignment with an epoch below the record's is refused;
//! - a VMM that has handed its guest over is resumed, and a domain that was handed over is started,
//!   only under an epoch greater than the one that it was handed over *to*;
//! - a VMM whose lease has expired is killed if the domain may have run elsewhere since;
//! - no VMM is started while the previous VMM process exists, even if it is unresponsive;
//! - nothing is started without an assignment, and nothing is stopped before the agent process has
//!   received its first `Desired` (I4).
//!
//! A VMM is started, to boot a guest or to receive a migration, only when all disks are ready
//! ([`Disks`]). Until then the record marks the start as pending, so that the reported wait belongs
//! to the current epoch and start generation.
//!
//! ```text
//!                          Start            StartMigration
//!            nothing  ───────────►  RUNNING ──────────────► HANDED_OVER
//!               │  ▲                  ▲  ▲                       │
//! StartIncoming │  └── Settle ─ ended │  └─────── TakeOver ──────┘ greater epoch
//!               ▼                     │
//!           INCOMING ─ COMMIT / TakeOver
//! ```

mod boot;
mod hardware;
mod lease;
mod plug;
mod saving;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::time::Duration;

use drover_proto::agent::v1::{MigrationProgress, MigrationRole};
use drover_proto::v1::RestartPolicy;
use drover_proto::vmm::v1::{DiskStatus, VmmState};

use crate::desired::{DesiredDomain, DomainAssignment, Outgoing, Owner, Power, Role};
use crate::state::records::{DomainRecord, End, EndReason};
pub use boot::{ClockOffset, cd_generation, final_clock_offset};
pub use hardware::{adjust_hardware, is_settled, lacks_hardware};
pub use plug::{LiveDisk, SEED_SERIAL, plug};
use saving::decide_saving;
pub use saving::{restores, save_failed};

/// Maximum number of consecutive restarts after crashes.
pub const CRASH_RESTARTS_MAX: u32 = 5;
/// A VMM that runs this long resets the count of consecutive crashes.
pub const CRASH_FORGIVEN_AFTER: Duration = Duration::from_secs(600);
/// Initial delay before a restart after a crash. Doubles with each consecutive crash.
pub const CRASH_BACKOFF: Duration = Duration::from_secs(1);
/// Timeout for a new VMM to respond on its socket. It restarts whenever a restore makes progress.
pub const START_TIMEOUT: Duration = Duration::from_secs(60);
/// Timeout for a VMM to exit after Quit, or after its guest has stopped.
pub const QUIT_TIMEOUT: Duration = Duration::from_secs(10);

/// The domain's VMM, as the agent sees it. Times are milliseconds of the agent's monotonic clock.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Vmm {
    /// No process.
    Gone,
    /// The process exists, but does not respond on its socket.
    Unresponsive {
        /// The time at which it became unresponsive.
        since_ms: u64,
        /// The destination's epoch after a handover; 0 otherwise.
        handed_to: u64,
    },
    /// The VMM responds.
    Live {
        /// The reported state.
        state: VmmState,
        /// The VMM's migration, if any.
        migration: Option<Migration>,
        /// The destination's epoch after a handover; 0 otherwise.
        handed_to: u64,
    },
}

impl Vmm {
    /// The destination's epoch after a handover; 0 otherwise.
    pub fn handed_to(&self) -> u64 {
        match self {
            Self::Gone => 0,
            Self::Unresponsive { handed_to, .. } | Self::Live { handed_to, .. } => *handed_to,
        }
    }
}

/// A migration, as a VMM reports it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Migration {
    /// The operation's UUID.
    pub id: String,
    /// Whether this VMM is the source or the destination.
    pub role: MigrationRole,
    /// The current phase.
    pub progress: MigrationProgress,
}

/// Readiness of a domain's disks on this node. A domain without disks is always ready.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum Disks {
    /// All of them can be opened.
    #[default]
    Ready,
    /// The disks are being prepared; holds a progress message.
    Waiting(String),
    /// A disk's pool cannot be used at present; holds the reason.
    Unavailable(String),
    /// A disk cannot be opened; holds the reason.
    Failed(String),
}

/// Requests that this agent process has sent to the VMM, and events that it has observed. Not
/// persisted: after a restart the agent repeats the requests.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct VmmHistory {
    /// When the power button was pressed.
    pub button_ms: Option<u64>,
    /// When Quit was sent.
    pub quit_ms: Option<u64>,
    /// When the VMM reported that its guest had stopped.
    pub exited_ms: Option<u64>,
    /// Whether SIGKILL was sent.
    pub killed: bool,
    /// When the previous VMM exited, or when its exit was detected.
    pub ended_ms: u64,
    /// The epoch of the last TakeOver request, which the status may not reflect yet.
    pub taken_over: Option<u64>,
    /// The outgoing migration whose cancellation was requested.
    pub cancelled: Option<String>,
    /// The migration of the last PrepareIncoming request, which the status may not reflect yet.
    pub prepared: Option<String>,
    /// The incoming migration for which the VMM could not listen, and why.
    pub prepare_failed: Option<(String, String)>,
    /// The disk limits and sizes last sent to the VMM; `None` before the first update.
    pub applied_disks: Option<Vec<LiveDisk>>,
    /// The reboot behaviour last sent to the VMM.
    pub on_reboot: OnReboot,
    /// Disks that have grown while the guest runs, by serial number.
    pub growth: BTreeMap<String, Growth>,
    /// When the guest was last asked to release a disk.
    pub detach_ms: Option<u64>,
    /// The error of the last disk attach or detach.
    pub disk_error: String,
    /// The VMM is saving the guest, or has saved it and is about to exit.
    pub saving: bool,
    /// When to retry a Save request whose outcome is unknown.
    pub save_again_ms: u64,
    /// When to retry a failed hot-add.
    pub grow_again_ms: u64,
    /// The progress of the current save or restore.
    pub transfer: Option<Transfer>,
    /// The guest stands still because its lease has expired, or has not been granted yet.
    pub lease_expired: bool,
    /// The offset of the guest's hardware clock, as it is reported to the controller.
    pub clock_offset: Option<ClockOffset>,
}

/// The latest progress of a save or restore.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Transfer {
    /// The amount that the VMM has read and written.
    pub mib: u64,
    /// When that amount was first observed.
    pub at_ms: u64,
}

impl Transfer {
    /// The time at which the transfer counts as stalled, unless it makes more progress.
    pub fn stalls_at_ms(self) -> u64 {
        self.at_ms + millis(START_TIMEOUT)
    }
}

/// The reboot behaviour that was configured in a VMM.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum OnReboot {
    /// This agent process has not configured it yet.
    #[default]
    Unconfigured,
    /// The VMM either exits or resets the machine in the same process.
    Configured {
        /// Whether the VMM exits, with reason REBOOT.
        ends: bool,
    },
    /// The VMM is too old to support SetOnReboot.
    Unsupported,
}

/// A disk that has grown while its guest runs, and the filesystem on it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Growth {
    /// The size announced to the guest, in bytes.
    pub disk_bytes: u64,
    /// The success or failure message; `None` while the guest agent is growing the filesystem.
    pub outcome: Option<Result<String, String>>,
}

/// The next reconciliation step.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Action {
    /// No action is needed.
    Nothing,
    /// Re-evaluate at this time, or when an input changes.
    WaitUntil(u64),
    /// Do nothing, and report why.
    Refuse(String),
    /// Write the assignment's epoch and start generation into the record.
    RecordAssignment,
    /// Record the VMM's exit.
    RecordEnd,
    /// Record that the domain will start once its disks are ready.
    AwaitDisks,
    /// Start a VMM that boots the guest.
    Start,
    /// Start a VMM that receives a migration.
    StartIncoming,
    /// Have the destination VMM listen for the source.
    PrepareIncoming,
    /// Have the VMM migrate the guest to another node.
    StartMigration,
    /// Cancel the outgoing migration.
    CancelMigration,
    /// Run the guest here, under the assignment's epoch.
    TakeOver,
    /// Send new disk limits and sizes to the VMM.
    UpdateDisks,
    /// Configure whether the VMM exits when its guest reboots.
    SetOnReboot(bool),
    /// Send the VMM this CPU cap.
    SetCpuCap(u32),
    /// Tell the guest that the interface with this index was removed.
    RemoveInterface(u32),
    /// Hand the guest to a new VMM that has the assignment's vCPUs, memory and interfaces.
    Grow,
    /// Attach the assignment's disk at this index.
    AttachDisk(usize),
    /// Have the guest release the disk with this serial number.
    DetachDisk(String),
    /// Write the guest to its memory volume.
    Save,
    /// Press the guest's power button.
    PowerButton,
    /// Request that the VMM exit.
    Quit,
    /// Kill the VMM's process.
    Kill,
    /// Remove all that is left of the domain: taps, files, record.
    Remove,
}

/// The inputs of a decision.
#[derive(Debug, Clone, Copy)]
pub struct Facts<'a> {
    /// The domain's record on disk.
    pub record: Option<&'a DomainRecord>,
    /// The domain's VMM.
    pub vmm: &'a Vmm,
    /// The desired state.
    pub desired: &'a DesiredDomain,
    /// Requests already sent to the VMM.
    pub history: &'a VmmHistory,
    /// Readiness of the assigned disks.
    pub disks: &'a Disks,
    /// Readiness of the memory volume.
    pub memory: &'a Disks,
    /// The limits and sizes of the assignment's disks.
    pub live_disks: &'a [LiveDisk],
    /// The disks that the VMM reports as attached.
    pub plugged: &'a [DiskStatus],
    /// The current monotonic time.
    pub now_ms: u64,
}

/// Returns the next action for a domain.
pub fn decide(facts: Facts<'_>) -> Action {
    if *facts.vmm == Vmm::Gone && facts.record.is_some_and(|record| record.run.is_some()) {
        return Action::RecordEnd;
    }
    if lease::is_superseded(facts) {
        return if facts.history.killed { Action::Nothing } else { Action::Kill };
    }
    match facts.desired {
        DesiredDomain::Unknown => Action::Nothing,
        DesiredDomain::Invalid(reason) => Action::Refuse(reason.clone()),
        DesiredDomain::Absent if *facts.vmm == Vmm::Gone => Action::Remove,
        DesiredDomain::Absent => end_vmm(facts),
        DesiredDomain::Assigned(assigned) => {
            let seen = facts.record.map_or(0, |record| record.epoch);
            if let Err(reason) = crate::desired::check_epoch(assigned.epoch, seen) {
                return Action::Refuse(reason);
            }
            match &assigned.role {
                Role::Owner(owner) => decide_owner(facts, assigned, owner),
                Role::Incoming { migration_id, .. } => {
                    decide_incoming(facts, assigned, migration_id)
                }
            }
        }
    }
}

fn decide_owner(facts: Facts<'_>, assigned: &DomainAssignment, owner: &Owner) -> Action {
    let run_epoch = facts.run_epoch();
    let later = assigned.epoch > run_epoch.max(facts.handed_to());
    match facts.vmm {
        Vmm::Gone => decide_owner_without_vmm(facts, assigned, owner),
        Vmm::Unresponsive { .. } if owner.power == Power::Stopped => end_vmm(facts),
        Vmm::Unresponsive { since_ms, .. } => wait_for_start(facts, *since_ms),
        Vmm::Live { state, migration, .. } => match state {
            // After a handover, only a later epoch returns the guest to this node.
            VmmState::HandedOver if !later => Action::Nothing,
            VmmState::HandedOver
                if owner.power != Power::Stopped && !was_started_again(facts, owner) =>
            {
                take_over(facts, assigned)
            }
            VmmState::HandedOver => end_vmm(facts),
            // Wait for the source's COMMIT or the controller's decision.
            VmmState::Incoming if !later => Action::Nothing,
            VmmState::Incoming if owner.power != Power::Stopped && is_ready(migration.as_ref()) => {
                take_over(facts, assigned)
            }
            // The migration did not complete: stop this VMM, so that a new one can start afresh.
            VmmState::Incoming => end_vmm(facts),
            VmmState::Exited => wait_for_end(facts),
            // The outcome of a save is unknown until the VMM responds. Do not adopt a later epoch
            // before that: once the guest runs under it, the controller deletes the saved state.
            VmmState::Running | VmmState::Paused
                if facts.history.saving && owner.power == Power::Running =>
            {
                Action::Nothing
            }
            VmmState::Running | VmmState::Paused => {
                if facts.record.is_none_or(|record| assigned.epoch > record.epoch) {
                    return Action::RecordAssignment;
                }
                if assigned.epoch > run_epoch {
                    return take_over(facts, assigned);
                }
                match owner.power {
                    Power::Running => decide_running(facts, assigned, owner, migration.as_ref()),
                    Power::Saved => decide_saving(facts, assigned, owner, migration.as_ref()),
                    Power::Stopped => decide_stopping(facts, owner, migration.as_ref()),
                }
            }
            VmmState::Unspecified => Action::Nothing,
        },
    }
}

/// Decides for a running guest that should keep running, here or on another node.
fn decide_running(
    facts: Facts<'_>,
    assigned: &DomainAssignment,
    owner: &Owner,
    migration: Option<&Migration>,
) -> Action {
    if is_new_start(facts, owner) {
        return Action::RecordAssignment;
    }
    let Some(outgoing) = &owner.outgoing else {
        return match migration.is_some_and(is_leaving) {
            true => Action::Nothing,
            false => plug(facts)
                .or_else(|| update_disks(facts))
                .or_else(|| set_on_reboot(facts, assigned))
                .unwrap_or(Action::Nothing),
        };
    };
    let begun =
        facts.has_begun(outgoing) || migration.is_some_and(|m| m.id == outgoing.migration_id);
    if outgoing.cancel {
        return if in_flight(migration, outgoing) {
            cancel(facts, outgoing)
        } else {
            Action::Nothing
        };
    }
    if begun { Action::Nothing } else { Action::StartMigration }
}

/// Whether a running domain was started again, which only updates its record. A guest that is
/// already shutting down stops first and is then restarted.
fn is_new_start(facts: Facts<'_>, owner: &Owner) -> bool {
    let seen = facts.record.and_then(|record| record.start_generation);
    facts.history.button_ms.is_none() && seen != Some(owner.start_generation)
}

/// Whether the domain was started again after this VMM handed it over or lost its lease, because a
/// node was lost. This VMM's memory may then be older than the disks.
fn was_started_again(facts: Facts<'_>, owner: &Owner) -> bool {
    let seen = facts.record.and_then(|record| record.start_generation);
    seen.is_some_and(|seen| owner.start_generation > seen)
}

/// Detects changed disk sizes and limits. After an agent restart all of them are sent again, which
/// is idempotent.
fn update_disks(facts: Facts<'_>) -> Option<Action> {
    let last_applied = facts.history.applied_disks.as_deref();
    let known = last_applied == Some(facts.live_disks)
        || last_applied.is_none() && facts.live_disks.is_empty();
    (!known).then_some(Action::UpdateDisks)
}

/// Sends the reboot behaviour once per agent process and VMM, and on each change: a destination VMM
/// knows only its initial configuration.
fn set_on_reboot(facts: Facts<'_>, assigned: &DomainAssignment) -> Option<Action> {
    let ends = assigned.ends_at_reboot();
    match facts.history.on_reboot {
        OnReboot::Unsupported => None,
        OnReboot::Configured { ends: last_applied } if last_applied == ends => None,
        _ => Some(Action::SetOnReboot(ends)),
    }
}

/// Decides for a running guest that should stop.
fn decide_stopping(facts: Facts<'_>, owner: &Owner, migration: Option<&Migration>) -> Action {
    if let Some(outgoing) = &owner.outgoing
        && in_flight(migration, outgoing)
        && facts.history.cancelled.as_ref() != Some(&outgoing.migration_id)
    {
        return Action::CancelMigration;
    }
    if owner.grace.is_zero() || facts.history.quit_ms.is_some() {
        return end_vmm(facts);
    }
    let Some(pressed) = facts.history.button_ms else { return Action::PowerButton };
    let until = pressed + millis(owner.grace);
    if facts.now_ms < until { Action::WaitUntil(until) } else { end_vmm(facts) }
}

fn decide_owner_without_vmm(
    facts: Facts<'_>,
    assigned: &DomainAssignment,
    owner: &Owner,
) -> Action {
    let Some(record) = facts.record else {
        return if owner.runs() {
            start(facts, assigned, Action::Start)
        } else {
            Action::RecordAssignment
        };
    };
    let Some(end) = &record.end else {
        return match owner.runs() {
            true => start(facts, assigned, Action::Start),
            false => adopt_if_new(record, assigned),
        };
    };
    if assigned.epoch <= facts.handed_to() {
        return Action::Nothing;
    }
    if !owner.runs() {
        return adopt_if_new(record, assigned);
    }
    // A guest that stopped itself stays off: a new epoch alone does not start it.
    let stays_off = match end.reason {
        EndReason::Shutdown => true,
        EndReason::Reboot => assigned.ends_at_reboot(),
        _ => false,
    };
    let not_asked = record.start_generation == Some(owner.start_generation);
    if stays_off && not_asked && !end.ordered && end.handover.is_none() {
        return adopt_if_new(record, assigned);
    }
    let decided_anew = assigned.epoch > end.epoch;
    let asked_again = record.start_generation.is_some_and(|seen| owner.start_generation > seen);
    if decided_anew || end.ordered || asked_again {
        return start(facts, assigned, Action::Start);
    }
    if record.start_generation.is_none() {
        return Action::RecordAssignment;
    }
    match end.reason {
        // Saved: the controller wants the domain running and has not yet seen the save.
        EndReason::HostRebooted | EndReason::Interrupted | EndReason::Saved => {
            start(facts, assigned, Action::Start)
        }
        EndReason::Shutdown => Action::Nothing,
        // Either the reboot policy keeps it off, or the controller restarts it resized.
        EndReason::Reboot if assigned.ends_at_reboot() => Action::Nothing,
        EndReason::Reboot => start(facts, assigned, Action::Start),
        EndReason::Crash | EndReason::Killed | EndReason::Error => {
            match restart_at(record, end, assigned, facts.history) {
                None => Action::Nothing,
                Some(at) if facts.now_ms < at => Action::WaitUntil(at),
                Some(_) => start(facts, assigned, Action::Start),
            }
        }
    }
}

/// Returns `action` if the disks are ready. Otherwise the pending start is recorded first, which
/// clears the previous VMM's exit.
fn start(facts: Facts<'_>, assigned: &DomainAssignment, action: Action) -> Action {
    if *facts.to_start(assigned) == Disks::Ready {
        return action;
    }
    let written = facts.record.is_some_and(|record| {
        let ordered = match &assigned.role {
            Role::Owner(owner) => record.start_generation == Some(owner.start_generation),
            Role::Incoming { .. } => true,
        };
        record.end.is_none() && record.epoch == assigned.epoch && ordered
    });
    if written { Action::Nothing } else { Action::AwaitDisks }
}

/// Returns when to restart a crashed domain, or `None` for no restart. A domain whose guest never
/// ran is not restarted, since it would fail in the same way.
pub fn restart_at(
    record: &DomainRecord,
    end: &End,
    assigned: &DomainAssignment,
    history: &VmmHistory,
) -> Option<u64> {
    let desired = assigned.spec.on_crash() == RestartPolicy::Restart;
    if !desired || !end.ran || record.crash_restarts >= CRASH_RESTARTS_MAX {
        return None;
    }
    Some(history.ended_ms + (millis(CRASH_BACKOFF) << record.crash_restarts))
}

fn decide_incoming(facts: Facts<'_>, assigned: &DomainAssignment, migration_id: &str) -> Action {
    let run = facts.record.and_then(|record| record.run.as_ref());
    let is_its_vmm = run.is_some_and(|run| {
        run.incoming.as_deref() == Some(migration_id) && run.epoch == assigned.epoch
    });
    match facts.vmm {
        Vmm::Gone => {
            let end = facts.record.and_then(|record| record.end.as_ref());
            if assigned.epoch <= facts.handed_to() {
                return Action::Refuse(format!(
                    "rejected stale epoch {}: the domain was handed over to epoch {}",
                    assigned.epoch,
                    facts.handed_to()
                ));
            }
            let tried = end.is_some_and(|end| {
                end.incoming.as_deref() == Some(migration_id)
                    && end.epoch == assigned.epoch
                    && end.reason != EndReason::Interrupted
            });
            // Start only one VMM per incoming migration; its exit is reported to the controller.
            match tried {
                true => Action::Nothing,
                false => start(facts, assigned, Action::StartIncoming),
            }
        }
        Vmm::Unresponsive { since_ms, .. } if is_its_vmm => wait_for_start(facts, *since_ms),
        Vmm::Unresponsive { .. } => end_vmm(facts),
        Vmm::Live { state, migration, .. } => match state {
            VmmState::Exited => wait_for_end(facts),
            VmmState::Incoming if !is_its_vmm => end_vmm(facts),
            VmmState::Incoming => {
                let failed = facts.history.prepare_failed.as_ref();
                let done = failed.is_some_and(|(id, _)| id == migration_id)
                    || facts.history.prepared.as_deref() == Some(migration_id)
                    || migration.as_ref().is_some_and(|m| m.id == migration_id);
                if done { Action::Nothing } else { Action::PrepareIncoming }
            }
            // COMMIT was received from the source; the owner assignment will follow.
            VmmState::Running | VmmState::Paused if is_its_vmm => Action::Nothing,
            VmmState::Running | VmmState::Paused => Action::Refuse(format!(
                "cannot receive the migration: the domain already runs on this node with epoch {}",
                facts.run_epoch()
            )),
            // The guest left under an earlier epoch and is now migrating back.
            VmmState::HandedOver if assigned.epoch > facts.handed_to().max(facts.run_epoch()) => {
                end_vmm(facts)
            }
            VmmState::HandedOver | VmmState::Unspecified => Action::Nothing,
        },
    }
}

/// Sends TakeOver once; the VMM's status shows when the guest runs.
fn take_over(facts: Facts<'_>, assigned: &DomainAssignment) -> Action {
    let last_applied = facts.history.taken_over == Some(assigned.epoch);
    if last_applied { Action::Nothing } else { Action::TakeOver }
}

/// Stops the VMM through its API, or with SIGKILL after a timeout.
fn end_vmm(facts: Facts<'_>) -> Action {
    if facts.history.killed {
        return Action::Nothing;
    }
    let last_applied = match facts.vmm {
        Vmm::Gone => return Action::Nothing,
        Vmm::Live { .. } => facts.history.quit_ms,
        // The VMM may already be exiting and writing its exit record.
        Vmm::Unresponsive { since_ms, .. } => Some(facts.history.quit_ms.unwrap_or(*since_ms)),
    };
    let Some(last_applied) = last_applied else { return Action::Quit };
    let until = last_applied + millis(QUIT_TIMEOUT);
    if facts.now_ms < until { Action::WaitUntil(until) } else { Action::Kill }
}

/// After the guest has stopped, gives the VMM time to write its exit record, then kills it.
fn wait_for_end(facts: Facts<'_>) -> Action {
    let Some(exited) = facts.history.exited_ms else { return Action::Nothing };
    let until = exited + millis(QUIT_TIMEOUT);
    match facts.now_ms < until {
        true => Action::WaitUntil(until),
        false if facts.history.killed => Action::Nothing,
        false => Action::Kill,
    }
}

/// Kills a VMM that does not respond within the start timeout, unless its guest has run (I4).
fn wait_for_start(facts: Facts<'_>, since_ms: u64) -> Action {
    let known = facts.record.and_then(|record| record.run.as_ref()).is_none_or(|run| run.ran);
    if known || facts.history.killed {
        return Action::Nothing;
    }
    let stalls_at = facts.history.transfer.map_or(0, Transfer::stalls_at_ms);
    let until = stalls_at.max(since_ms + millis(START_TIMEOUT));
    if facts.now_ms < until { Action::WaitUntil(until) } else { Action::Kill }
}

fn adopt_if_new(record: &DomainRecord, assigned: &DomainAssignment) -> Action {
    let new_epoch = assigned.epoch > record.epoch;
    let new_owner = record.start_generation.is_none();
    if new_epoch || new_owner { Action::RecordAssignment } else { Action::Nothing }
}

fn cancel(facts: Facts<'_>, outgoing: &Outgoing) -> Action {
    let last_applied = facts.history.cancelled.as_ref() == Some(&outgoing.migration_id);
    if last_applied { Action::Nothing } else { Action::CancelMigration }
}

/// Whether this outgoing migration is in progress and has not reached the handover.
fn in_flight(migration: Option<&Migration>, outgoing: &Outgoing) -> bool {
    migration.is_some_and(|m| m.id == outgoing.migration_id && is_leaving(m))
}

fn is_leaving(migration: &Migration) -> bool {
    migration.role == MigrationRole::Source
        && !matches!(
            migration.progress,
            MigrationProgress::HandedOver
                | MigrationProgress::Succeeded
                | MigrationProgress::Failed
        )
}

fn is_ready(migration: Option<&Migration>) -> bool {
    migration.is_some_and(|m| m.progress == MigrationProgress::Ready)
}

fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

impl<'a> Facts<'a> {
    /// Readiness of the volumes required to start the domain.
    pub fn to_start(&self, assigned: &DomainAssignment) -> &'a Disks {
        let memory = restores(self.record, assigned).map(|_| self.memory);
        match self.disks {
            Disks::Ready => memory.unwrap_or(self.disks),
            _ => self.disks,
        }
    }

    /// Whether the assignment names a volume for the guest's memory.
    pub fn has_memory(&self) -> bool {
        self.desired.assigned().is_some_and(|assigned| assigned.memory.is_some())
    }

    /// The epoch that the VMM runs under.
    fn run_epoch(&self) -> u64 {
        self.record.map_or(0, |record| record.run.as_ref().map_or(record.epoch, |run| run.epoch))
    }

    /// The epoch that this node last handed the domain over to; 0 if it has not.
    fn handed_to(&self) -> u64 {
        if *self.vmm != Vmm::Gone {
            return self.vmm.handed_to();
        }
        self.record
            .and_then(|record| record.end.as_ref())
            .and_then(|end| end.handover.as_ref())
            .map_or(0, |handover| handover.to_epoch)
    }

    fn has_begun(&self, outgoing: &Outgoing) -> bool {
        self.record
            .and_then(|record| record.outgoing.as_ref())
            .is_some_and(|last| last.migration_id == outgoing.migration_id)
    }
}
