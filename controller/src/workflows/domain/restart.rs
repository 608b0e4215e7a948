//! Restarts a domain in a new VMM, which gets a new seed, optionally with a change in between: a
//! reinstall, a snapshot restore, the start or end of a rescue, or new system settings.
//!
//! One operation, of the change's kind, passes through these stages:
//!
//! 1. The change is decided on a stopped copy of the row and discarded, so that a request that
//!    cannot work leaves the guest running.
//! 2. `awaits_stop`: the guest shuts down, and the change waits in `after_stop`.
//! 3. The change is decided again, and committed. If it is refused now, the domain starts unchanged.
//! 4. The kind's own step waits for new disk content, and calls `finish`.
//! 5. `awaits_start`: the operation ends like an ordinary start.

pub use drover_proto::store::v1::pending_change::Change;
use drover_proto::store::v1::{PendingChange, PendingRestore};
use drover_proto::v1::{
    DomainState, OperationError, OperationKind, OperationState, PowerState, VolumeState,
};
use drover_types::{DomainId, ImageId, Reason, SnapshotId};

use super::changes::DomainUpdate;
use super::progress::report_progress;
use super::start::{self, StartOptions};
use super::{reinstall, rescue, set_system, snapshot};
use crate::model::{DomainRecord, OperationRecord, has_memory, is_at_rest, is_out_of_service};
use crate::store::{Txn, Versioned};
use crate::version::ClusterVersion;
use crate::workflows::base::checks::{
    check_in_service, known_domain, require_idle_domain, wrong_state,
};
use crate::workflows::base::context::Context;
use crate::workflows::base::operation::{
    AcceptedOperation, START_WAIT_MS, error, hold, new_operation, set_deadline, state_after,
};
use crate::workflows::base::ownership;
use crate::workflows::base::refusal::Refusal;
use crate::workflows::base::version_gate::require_version;
use crate::workflows::storage::content::{not_saved, resting};

/// How long the guest may take to shut down; the default of a stop.
const GRACE_MS: u64 = drover_types::GRACE_DEFAULT.as_secs() * 1000;

/// A decided change of a stopped domain.
pub(super) struct Prepared {
    /// The guards and writes of rows other than the domain's and the operation's.
    pub(super) txn: Txn,
    /// A capacity reservation. A reconcile step omits it, because the steps of a pass must not
    /// write the same node's row.
    pub(super) reservation: Txn,
    pub(super) domain: DomainRecord,
    /// The operation that waits for the change.
    pub(super) operation: OperationRecord,
}

impl Prepared {
    pub(super) fn new(txn: Txn, domain: DomainRecord, operation: OperationRecord) -> Self {
        Self { txn, reservation: Txn::new(), domain, operation }
    }

    /// Makes the change in a new operation.
    pub(super) fn accept(
        self,
        cx: &Context<'_>,
        row: &Versioned<DomainRecord>,
    ) -> AcceptedOperation {
        hold(cx, self.reservation.and(self.txn), row, self.domain, self.operation)
    }

    /// Makes the change in the operation that already holds the domain.
    fn continue_in(self, update: &mut DomainUpdate<'_>) {
        update.domain = self.domain;
        update.write(|txn| txn.and(self.txn));
        if let Some(operation) = &mut update.operation {
            operation.deadline = self.operation.deadline;
            operation.deadline_clock_ms = self.operation.deadline_clock_ms;
            operation.status_message = self.operation.status_message;
            operation.awaits_start = self.operation.awaits_start;
            operation.undo = self.operation.undo;
            operation.warnings = self.operation.warnings;
        }
    }
}

/// An accepted restart with a change.
#[derive(Clone, Debug)]
pub struct Restart {
    /// The operation and its first transaction.
    pub accepted: AcceptedOperation,
    /// The writes that are expected after the stop. They are committed without a caller, so the API
    /// has to authorise them now.
    pub preview: Txn,
}

/// Restarts a domain, or starts a stopped one. A zero grace period is a hard reset.
///
/// # Errors
/// The domain does not exist, is busy, suspended or saved, or could not start again.
pub fn restart_domain(
    cx: &Context<'_>,
    id: &DomainId,
    grace_ms: u64,
    from_cd: bool,
) -> Result<AcceptedOperation, Refusal> {
    let row = known_domain(cx, id)?;
    check_in_service(&row.value)?;
    let change = from_cd.then_some(Change::BootFromCd(true));
    if grace_ms == 0
        && let Some(accepted) = force_pending_restart(cx, row, change.as_ref())
    {
        return Ok(accepted);
    }
    require_idle_domain(cx, id)?;
    if is_at_rest(&row.value) {
        if grace_ms != 0 {
            not_saved(&row.value)?;
        }
        return start::start_domain_with(cx, id, StartOptions { discard_saved: true, from_cd });
    }
    prepare(cx, &as_stopped(id, &row.value)?, change.as_ref())?;
    let mut domain = row.value.clone();
    let operation = stop_first(cx, OperationKind::StartDomain, &mut domain, grace_ms, change);
    Ok(hold(cx, Txn::new(), row, domain, operation))
}

/// Cancels the grace period of an equal restart in progress; `None` if there is none.
fn force_pending_restart(
    cx: &Context<'_>,
    row: &Versioned<DomainRecord>,
    change: Option<&Change>,
) -> Option<AcceptedOperation> {
    let stored = cx.world.operations.get(&row.value.operation_id())?;
    let pending = stored.value.after_stop.as_ref().and_then(|pending| pending.change.as_ref());
    (stored.value.awaits_stop && pending == change).then(|| {
        let domain = DomainRecord { grace_ms: 0, ..row.value.clone() };
        let txn = Txn::new().term_is(cx.term).unchanged(row).put(&domain).unchanged(stored);
        AcceptedOperation { txn, operation: stored.value.clone() }
    })
}

/// Stops the domain if it runs, makes the change, and starts the domain.
///
/// # Errors
/// The domain does not exist, or is busy, suspended or saved; the change is refused; or a
/// controller is too old.
pub(super) fn with_change(
    cx: &Context<'_>,
    id: &DomainId,
    change: Change,
) -> Result<Restart, Refusal> {
    check_in_service(&known_domain(cx, id)?.value)?;
    let row = require_idle_domain(cx, id)?;
    let (mut accepted, preview) = if is_at_rest(&row.value) {
        let mut prepared = prepare(cx, &resting(cx, id)?.value, Some(&change))?;
        prepared.operation.starts_domain = matches!(change, Change::Reinstall(_));
        (prepared.accept(cx, row), Txn::new())
    } else {
        let prepared = prepare(cx, &as_stopped(id, &row.value)?, Some(&change))?;
        let (kind, grace_ms) = (prepared.operation.kind(), grace_ms(&row.value, &change));
        let mut domain = row.value.clone();
        let mut operation = stop_first(cx, kind, &mut domain, grace_ms, Some(change));
        operation.starts_domain = true;
        (hold(cx, Txn::new(), row, domain, operation), prepared.txn)
    };
    accepted.txn = require_version(cx, ClusterVersion::SelfService, accepted.txn)?;
    Ok(Restart { accepted, preview })
}

/// A guest whose only disk is about to be overwritten has nothing to flush.
fn grace_ms(domain: &DomainRecord, change: &Change) -> u64 {
    let disks = domain.spec.iter().flat_map(|spec| &spec.disks).enumerate();
    let writable: Vec<_> =
        disks.filter(|(_, disk)| !disk.read_only && !disk.uefi_variables).collect();
    match (change, writable.as_slice()) {
        (Change::Reinstall(reinstall), [(index, _)]) if *index == reinstall.disk as usize => 0,
        (Change::RestoreSnapshot(_), [_]) => 0,
        _ => GRACE_MS,
    }
}

/// The row that a running domain will have once it has stopped.
fn as_stopped(id: &DomainId, domain: &DomainRecord) -> Result<DomainRecord, Refusal> {
    let runs = matches!(
        domain.state(),
        DomainState::Running | DomainState::Starting | DomainState::Stopping
    );
    if !runs || domain.migration.is_some() || domain.failover.is_some() {
        return Err(wrong_state(id, domain, "try again when it is RUNNING or STOPPED"));
    }
    let mut stopped = DomainRecord { memory_volume: String::new(), ..domain.clone() };
    stopped.set_desired_power(PowerState::Stopped);
    stopped.set_state(DomainState::Stopped);
    Ok(stopped)
}

/// Decides the change for a stopped domain. Without one, the domain only starts.
fn prepare(
    cx: &Context<'_>,
    domain: &DomainRecord,
    change: Option<&Change>,
) -> Result<Prepared, Refusal> {
    let start =
        |from_cd| start::prepare(cx, domain, StartOptions { discard_saved: false, from_cd });
    match change {
        None | Some(Change::Failure(_)) => start(false),
        Some(Change::BootFromCd(_)) => start(true),
        Some(Change::Reinstall(pending)) => reinstall::prepare_pending(cx, domain, pending),
        Some(Change::RestoreSnapshot(id)) => {
            snapshot::prepare_restore(cx, domain, &SnapshotId::trusted(id), &[])
        }
        Some(Change::RestoreWithVolumes(PendingRestore { snapshot: id, volumes })) => {
            snapshot::prepare_restore(cx, domain, &SnapshotId::trusted(id), volumes)
        }
        Some(Change::EnterRescue(pending)) => rescue::prepare(cx, domain, pending),
        Some(Change::EndRescue(_)) => rescue::prepare_end(cx, domain),
        Some(Change::SetSystem(pending)) => set_system::prepare(cx, domain, pending),
    }
}

/// Requests the stop, and returns the operation that waits for it.
fn stop_first(
    cx: &Context<'_>,
    kind: OperationKind,
    domain: &mut DomainRecord,
    grace_ms: u64,
    change: Option<Change>,
) -> OperationRecord {
    let wait_ms = START_WAIT_MS.saturating_add_unsigned(grace_ms);
    let mut operation = new_operation(cx, kind, domain.name(), wait_ms);
    operation.awaits_stop = true;
    operation.after_stop = change.map(|change| Box::new(PendingChange { change: Some(change) }));
    domain.set_desired_power(PowerState::Stopped);
    domain.grace_ms = grace_ms;
    domain.set_state(DomainState::Stopping);
    domain.state_reason.clear();
    operation
}

/// Begins the restart of a running domain. `txn` must require cluster version 6.
pub(super) fn begin(
    cx: &Context<'_>,
    txn: Txn,
    row: &Versioned<DomainRecord>,
    mut domain: DomainRecord,
) -> AcceptedOperation {
    let operation = stop_first(cx, OperationKind::StartDomain, &mut domain, GRACE_MS, None);
    hold(cx, txn, row, domain, operation)
}

/// Makes the pending change once the domain has stopped.
///
/// A cancellation also waits for the stop, because a guest's shutdown cannot be called off.
pub(crate) fn step(update: &mut DomainUpdate<'_>) {
    let has_stopped = is_at_rest(&update.domain) && update.domain.failover.is_none();
    if !has_stopped && !update.is_overdue(0) {
        return report_progress(update);
    }
    let Some(operation) = &mut update.operation else { return };
    operation.awaits_stop = false;
    // The change may hold user data and a password hash, which the operation's history must not.
    let change = operation.after_stop.take().and_then(|pending| pending.change);
    if !has_stopped {
        return give_up(update);
    }
    // Left over from a cancelled save: the guest must boot.
    if has_memory(&update.domain) {
        update.drop_memory();
    }
    let decided = match change {
        Some(Change::Failure(why)) => Err(why),
        _ if update.is_cancelled() => Err(error(Reason::Cancelled, "cancelled on request")),
        change => check_in_service(&update.domain)
            .and_then(|()| check_source(update, change.as_ref()))
            .and_then(|()| prepare(&update.cx, &update.domain, change.as_ref()))
            .map_err(as_error),
    };
    match decided {
        Ok(prepared) => prepared.continue_in(update),
        Err(why) => fail(update, why),
    }
}

/// Refuses an image or snapshot that has taken the name of the requested one during the stop.
fn check_source(update: &DomainUpdate<'_>, change: Option<&Change>) -> Result<(), Refusal> {
    let world = update.cx.world;
    let image =
        |id: &String| (ImageId::name_of(id), world.images.get(id).map(|row| row.create_revision));
    let (name, created) = match change {
        Some(Change::Reinstall(pending)) => image(&pending.image),
        Some(Change::EnterRescue(pending)) => image(&pending.image),
        Some(
            Change::RestoreSnapshot(id)
            | Change::RestoreWithVolumes(PendingRestore { snapshot: id, .. }),
        ) => (SnapshotId::name_of(id), world.snapshots.get(id).map(|row| row.create_revision)),
        None
        | Some(
            Change::EndRescue(_)
            | Change::BootFromCd(_)
            | Change::SetSystem(_)
            | Change::Failure(_),
        ) => {
            return Ok(());
        }
    };
    let request = world.operations.get(&update.domain.operation_id());
    match created.zip(request) {
        Some((created, request)) if created <= request.create_revision => Ok(()),
        _ => Err(Refusal::NotFound { name }),
    }
}

/// Withdraws a stop that the node has not confirmed.
fn give_up(update: &mut DomainUpdate<'_>) {
    match is_out_of_service(&update.domain) {
        true => update.domain.resumes = true,
        false => {
            // A new start, because the guest may have shut down while its node was unreachable. The
            // report of that must not count as the guest's own decision.
            ownership::renew(&mut update.domain);
            update.domain.start_generation += 1;
            update.domain.set_desired_power(PowerState::Running);
        }
    }
    let node = &update.domain.node;
    let message = format!("nodes/{node} did not stop the domain in time; nothing was changed");
    update.end(OperationState::Failed, Some(error(Reason::DeadlineExceeded, message)));
}

/// Ends an operation that has stopped its domain in vain, and starts the domain if it can start.
pub(super) fn fail(update: &mut DomainUpdate<'_>, why: OperationError) {
    if let Ok(prepared) = prepare_start(update) {
        update.domain = prepared.domain;
    }
    update.end(state_after(&why), Some(why));
}

/// Like [`fail`], for a domain that has yet to stop.
pub(super) fn fail_after_stop(update: &mut DomainUpdate<'_>, why: OperationError) {
    if let Some(operation) = &mut update.operation {
        operation.awaits_stop = true;
        operation.after_stop = Some(Box::new(PendingChange { change: Some(Change::Failure(why)) }));
        set_deadline(&update.cx, operation, START_WAIT_MS);
    }
}

/// Whether the domain's operation has to leave the domain running.
pub(super) fn is_restart(update: &DomainUpdate<'_>) -> bool {
    update.operation.as_ref().is_some_and(|operation| operation.starts_domain)
}

/// Ends an operation whose disks are complete, or continues it with the start.
pub(super) fn finish(update: &mut DomainUpdate<'_>) {
    if !is_restart(update) {
        return update.end(OperationState::Succeeded, None);
    }
    start_after(update, "the disks were replaced");
}

/// Continues an operation with the start. `done` describes its change in an error.
pub(super) fn start_after(update: &mut DomainUpdate<'_>, done: &str) {
    match prepare_start(update).and_then(|start| check_other_disks(update).map(|()| start)) {
        Ok(mut prepared) => {
            prepared.operation.awaits_start = true;
            prepared.continue_in(update);
        }
        Err(refusal) => {
            let mut why = as_error(refusal);
            why.message.insert_str(0, &format!("{done}, but "));
            update.end(OperationState::Failed, Some(why));
        }
    }
}

/// A failed start would not tell the caller that the disks have been replaced.
fn check_other_disks(update: &DomainUpdate<'_>) -> Result<(), Refusal> {
    let mut volumes = update.cx.world.disks_of(&update.domain).map(|(_, row)| &row.value);
    let Some(failed) = volumes.find(|volume| volume.state() == VolumeState::Failed) else {
        return Ok(());
    };
    let subject = failed.name();
    let message = format!("{subject} has failed: restore or detach it, then start the domain");
    Err(Refusal::precondition(subject, Reason::VolumeFailed, message))
}

/// A domain that was suspended or terminated meanwhile starts when billing undoes that.
fn prepare_start(update: &mut DomainUpdate<'_>) -> Result<Prepared, Refusal> {
    update.domain.resumes |= is_out_of_service(&update.domain);
    check_in_service(&update.domain)?;
    prepare(&update.cx, &update.domain, None)
}

pub(crate) fn as_error(refusal: Refusal) -> OperationError {
    let reason = match refusal {
        Refusal::Precondition { reason, .. } => reason,
        Refusal::NotFound { .. } => Reason::NotFound,
        Refusal::AlreadyExists { .. } => Reason::AlreadyExists,
        Refusal::NoRoom { .. } | Refusal::NoRoomThere { .. } => Reason::NoRoom,
        Refusal::Invalid { .. } => Reason::InvalidField,
        Refusal::Quota { .. } => Reason::QuotaExceeded,
        _ => Reason::Internal,
    };
    error(reason, refusal.to_string())
}
