//! Live migration: the controller's side of the protocol.
//!
//! The two VMMs copy the guest and switch over directly. The controller starts the migration, and
//! decides which node runs the domain when the VMMs cannot. It decides from the rows and both
//! agents' reports, never from a timeout alone, and ignores reports with another migration id or
//! epoch. These rules keep the domain from running twice (I1):
//!
//! - A source that has reported `HANDED_OVER` does not resume by itself, and a destination that has
//!   not received COMMIT does not run by itself. Either continues only as the owner under a new,
//!   greater epoch. That epoch is granted to **one** of them, once the other is known not to run
//!   the guest.
//! - A grant is final: the node's agent may start the guest at any moment.
//! - The destination is dropped only when the source has reported that it keeps the guest
//!   (`FAILED`), or when the destination has reported that it exited without running it.
//! - A volume in a shared pool (`shared_volumes`) is not a copy. The node that runs the domain has
//!   it open, and a failure of either node removes nothing.
//! - While the reports are inconclusive, nothing is granted. The domain is LOST, with the reason,
//!   until a later report decides.
//!
//! ```text
//!            source                    controller                      destination
//!               │           begin: reserve `to`, to_epoch = epoch_max+1     │
//!  owner(e)     │                     PREPARING  ── incoming(to_epoch) ───► │ VMM that waits
//!               │                         │ ◄── LISTENING, address ──────── │
//!  owner(e)+    │ ◄── outgoing(address) ── COPYING                          │
//!  outgoing     │ ═══════════════ memory, pass by pass ═══════════════════► │
//!               │ ═══ pause, last pass, device state ═════════════════════► │ READY
//!               │ hand-over on disk ── COMMIT ────────────────────────────► │ runs under to_epoch
//!               │ ── HANDED_OVER ──► HANDED_OVER ◄────── RUNNING ────────── │
//!               │           owner = to, epoch = to_epoch: SETTLING          │
//!               │ ── SUCCEEDED, figures ──► done; the source is not listed  │
//!               ▼ ends                                       any more       ▼
//! ```
//!
//! A node that was declared dead (`node/dead.rs`) runs nothing. A dead source counts as having
//! handed over if the destination has received everything. A destination that died after the
//! handover may have run the guest, which makes the source's memory and disks stale, so the domain
//! is treated like the dead node's other domains.
//!
//! The table lists all other cases. "Gone": the destination reports that it exited without running
//! the guest. "Stays": the source reports FAILED or, when cancelled, that it never began.
//! "Forward": the destination becomes the owner. "Over": the migration ends.
//!
//! | stage | ran at `to` | source handed over | source stays | destination gone or its node lost, cancel, deadline |
//! | --- | --- | --- | --- | --- |
//! | CLEARING, PREPARING | | | | over at once: the source has received no instructions |
//! | COPYING | forward | HANDED_OVER | over | CANCELLING: `outgoing.cancel`, the destination is kept |
//! | CANCELLING | forward | HANDED_OVER | over | waits for the source; over when it is lost *and* the destination is gone |
//! | HANDED_OVER | forward | READY for [`COMMIT_WAIT_MS`]: GRANTED, owner = to under a new epoch | (no more) | gone: owner = from under a new epoch; lost: LOST, wait; declared dead: owner = to |
//! | GRANTED | forward | | | gone: forward, its agent starts the guest anew; lost: LOST, wait; declared dead: owner = to |
//! | SETTLING | | over | over | over after [`SETTLE_WAIT_MS`] |
//!
//! The stage is stored in the domain's row. The operation always ends at its deadline (I3), while
//! the migration remains until the reports resolve it.

use drover_proto::agent::v1::{
    MigrationProgress, MigrationRole, ObservedDomain, ObservedMigration, ObservedState,
};
use drover_proto::v1::{
    DomainState, EventSeverity, MigrationPhase, MigrationReport, OperationError, OperationState,
};
use drover_types::{NodeId, Reason};

use crate::model::{AgentFeature, DomainReport, Migration, MigrationStage};
use crate::workflows::base::operation::error;
use crate::workflows::base::ownership;
use crate::workflows::base::time::timestamp;
use crate::workflows::domain::changes::DomainUpdate;

/// The timeout for the destination to start listening.
pub const PREPARE_WAIT_MS: i64 = 60_000;
/// A destination that has been READY for this long has lost COMMIT.
pub const COMMIT_WAIT_MS: i64 = 3_000;
/// How long a finished migration waits for the source's final statistics.
pub const SETTLE_WAIT_MS: i64 = 3_000;
/// How long after its deadline the operation waits for the source to confirm the cancellation.
pub const CANCEL_WAIT_MS: i64 = 30_000;

/// The source's state in this migration.
enum SourceReport {
    /// Nothing conclusive.
    Unknown,
    /// The source has handed the guest over. `settled` is set once it has confirmation that the
    /// guest runs on the destination.
    HandedOver { settled: bool },
    /// The source keeps the guest, for the given reason.
    Stays(String),
}

/// The destination's state in this migration.
enum DestinationReport {
    /// Nothing conclusive.
    Unknown,
    /// The destination is listening at this address.
    Listens(String),
    /// The destination has received everything except COMMIT.
    Ready,
    /// The guest is running or has run on the destination.
    Ran,
    /// The destination exited without running the guest, for the given reason.
    Gone(String),
    /// The node was declared dead. It may or may not have run the guest.
    Dead,
}

/// Advances the domain's migration as far as the reports allow.
pub(super) fn step(update: &mut DomainUpdate<'_>) {
    let Some(mut migration) = update.domain.migration.as_deref().cloned() else { return };
    if migration.stage_clock_ms == 0 {
        // The stage was entered by 0.1.0, without the cluster clock: restart the wait.
        migration.stage_clock_ms = update.cx.clock_ms();
        update.domain.migration = Some(Box::new(migration.clone()));
    }
    let source = source_report(update, &migration);
    let destination = destination_report(update, &migration);
    match migration.stage() {
        MigrationStage::Clearing if !removes_earlier_copies(update, &migration) => {
            enter(update, migration, MigrationStage::Preparing);
        }
        MigrationStage::Clearing | MigrationStage::Preparing => {
            preparing(update, migration, &source, &destination);
        }
        MigrationStage::Copying | MigrationStage::Cancelling => {
            copying(update, migration, source, destination);
        }
        MigrationStage::HandedOver | MigrationStage::Granted => {
            handed_over(update, migration, &source, &destination);
        }
        MigrationStage::Settling => settling(update, &migration, &source),
        MigrationStage::ColdCopying | MigrationStage::Unspecified => {}
    }
    if update.domain.migration.is_some() {
        report_progress(update);
    }
}

fn preparing(
    update: &mut DomainUpdate<'_>,
    mut m: Migration,
    source: &SourceReport,
    destination: &DestinationReport,
) {
    let Migration { from, to, .. } = &m;
    // An older agent would take a volume that was made from a base for a blank one.
    if m.uses_bases && !update.cx.world.supports(to, AgentFeature::Bases) {
        let message = format!("the agent of nodes/{to} was downgraded during the migration");
        return over(update, &m, Some(error(Reason::DestinationFailed, message)), false);
    }
    if let DestinationReport::Listens(address) = destination {
        m.address.clone_from(address);
        return enter(update, m, MigrationStage::Copying);
    }
    let why = match destination {
        DestinationReport::Gone(why) => {
            Some(error(Reason::DestinationFailed, format!("nodes/{to}: {why}")))
        }
        DestinationReport::Dead => Some(declared_dead(to)),
        _ if update.is_cancelled() => return over(update, &m, None, true),
        _ if update.operation.is_none() || update.is_overdue(0) => Some(deadline()),
        _ if update.cx.is_lost(to) => Some(error(
            Reason::DestinationLost,
            format!("nodes/{to} became unreachable before any data was sent"),
        )),
        _ if update.cx.is_lost(from) => Some(error(
            Reason::SourceLost,
            format!("nodes/{from} became unreachable before any data was sent"),
        )),
        _ if stage_elapsed_ms(update, &m) > PREPARE_WAIT_MS => {
            let what = match m.stage() {
                MigrationStage::Clearing => "did not remove an earlier copy of the disks",
                _ => "did not become ready",
            };
            let message = format!("nodes/{to} {what} within {} s", PREPARE_WAIT_MS / 1000);
            Some(error(Reason::DestinationFailed, message))
        }
        _ => match source {
            SourceReport::Stays(why) => {
                Some(error(Reason::SourceFailed, format!("nodes/{from}: {why}")))
            }
            _ => None,
        },
    };
    if why.is_some() {
        over(update, &m, why, false);
    }
}

fn copying(
    update: &mut DomainUpdate<'_>,
    m: Migration,
    source: SourceReport,
    destination: DestinationReport,
) {
    let (from, to) = (m.from.clone(), m.to.clone());
    if let DestinationReport::Ran = destination {
        return forward(update, m, &source);
    }
    match source {
        SourceReport::HandedOver { .. } => return enter(update, m, MigrationStage::HandedOver),
        SourceReport::Stays(why) => {
            let failed = error(Reason::MigrationFailed, format!("nodes/{from}: {why}"));
            let why = if m.cancelled { None } else { m.error.clone().or(Some(failed)) };
            return over(update, &m, why, m.cancelled);
        }
        SourceReport::Unknown => {}
    }
    let given_up = match &destination {
        DestinationReport::Gone(why) if update.cx.is_lost(&from) => Some(why.as_str()),
        // A source that is merely unreachable may have handed over.
        DestinationReport::Dead if update.cx.is_dead(&from) => Some("it was declared dead, too"),
        _ => None,
    };
    if let Some(why) = given_up {
        let message =
            format!("nodes/{from} is unreachable, and nodes/{to} aborted the migration: {why}");
        return over(update, &m, Some(error(Reason::SourceLost, message)), false);
    }
    if m.stage() == MigrationStage::Copying {
        let why = match destination {
            DestinationReport::Gone(why) => {
                Some(error(Reason::DestinationFailed, format!("nodes/{to}: {why}")))
            }
            DestinationReport::Dead => Some(declared_dead(&to)),
            _ if update.is_cancelled() => None,
            _ if update.operation.is_none() || update.is_overdue(0) => Some(deadline()),
            _ if update.cx.is_lost(&to) => {
                Some(error(Reason::DestinationLost, format!("nodes/{to} is unreachable")))
            }
            _ => match super::pool_guard::check(update, &m) {
                None => return,
                full => full,
            },
        };
        let cancelled = why.is_none();
        return enter(update, Migration { error: why, cancelled, ..m }, MigrationStage::Cancelling);
    }
    if update.is_overdue(CANCEL_WAIT_MS) {
        let message = format!(
            "nodes/{from} has not reported whether it still runs the domain; the migration will \
             be resolved when its agent reports"
        );
        update.end(
            OperationState::Failed,
            Some(m.error.unwrap_or_else(|| error(Reason::SourceLost, message))),
        );
    }
}

fn handed_over(
    update: &mut DomainUpdate<'_>,
    mut m: Migration,
    source: &SourceReport,
    destination: &DestinationReport,
) {
    match destination {
        DestinationReport::Ran => forward(update, m, source),
        DestinationReport::Gone(why) if m.stage() == MigrationStage::Granted => {
            reboot_on_destination(update, &m, why);
        }
        DestinationReport::Gone(why) => grant_back(update, &m, why),
        DestinationReport::Dead => handle_dead_destination(update, &m),
        DestinationReport::Ready
            if m.stage() == MigrationStage::HandedOver
                && stage_elapsed_ms(update, &m) >= COMMIT_WAIT_MS
                && is_reachable(update, &m.to) =>
        {
            // The source does not resume by itself, and the destination has received everything.
            m.granted_epoch = ownership::reserve_epoch(&mut update.domain);
            let message = format!(
                "nodes/{} did not receive COMMIT from the source and is taking over the domain",
                m.to
            );
            update.event(EventSeverity::Warning, Reason::DomainTakeOver, message);
            enter(update, m, MigrationStage::Granted);
        }
        _ if update.is_overdue(CANCEL_WAIT_MS) => {
            let message = format!(
                "nodes/{} has handed the domain over, but nodes/{} has not reported whether it \
                 is running; the migration will be resolved when its agent reports",
                m.from, m.to
            );
            update.end(OperationState::Failed, Some(error(Reason::DestinationLost, message)));
        }
        _ => {}
    }
}

fn settling(update: &mut DomainUpdate<'_>, m: &Migration, source: &SourceReport) {
    let source_is_done =
        matches!(source, SourceReport::HandedOver { settled: true } | SourceReport::Stays(_));
    if source_is_done || stage_elapsed_ms(update, m) >= SETTLE_WAIT_MS || update.cx.is_lost(&m.from)
    {
        store_report(update, m);
        succeed(update);
    }
}

/// Makes the destination the owner because the guest has run there, even if the migration was being
/// cancelled.
fn forward(update: &mut DomainUpdate<'_>, m: Migration, source: &SourceReport) {
    let epoch = destination_epoch(&m);
    ownership::hand_over(&mut update.domain, &m.to, epoch);
    update.domain.boot_id = update.cx.boot_id(&m.to);
    update.set_state(DomainState::Running, "");
    let message = format!("from nodes/{} to nodes/{}, epoch {epoch}", m.from, m.to);
    update.event(EventSeverity::Info, Reason::DomainMigrated, message);
    store_report(update, &m);
    if matches!(source, SourceReport::HandedOver { settled: true }) || update.cx.is_lost(&m.from) {
        succeed(update);
    } else {
        enter(update, m, MigrationStage::Settling);
    }
}

fn succeed(update: &mut DomainUpdate<'_>) {
    if let Some(m) = update.domain.migration.take() {
        update.discard_volumes(&m.from);
        super::arrive(update, &m);
    }
    if let Some(report) = update.operation.as_mut().and_then(|op| op.migration.as_mut()) {
        report.set_phase(MigrationPhase::Done);
        report.remaining_bytes = 0;
    }
    update.end(OperationState::Succeeded, None);
}

/// Lets the paused source resume the guest after the destination exited without running it.
fn grant_back(update: &mut DomainUpdate<'_>, m: &Migration, why: &str) {
    // The source is still the owner.
    ownership::renew(&mut update.domain);
    let message = format!("nodes/{} failed after the handover ({why})", m.to);
    let failed = error(
        Reason::DestinationFailed,
        format!("{message}; the guest resumes on nodes/{}", m.from),
    );
    over(update, m, m.error.clone().or(Some(failed)), false);
    update.set_state(DomainState::Starting, format!("resuming on nodes/{}: {message}", m.from));
}

/// Handles a destination that was declared dead after the handover and may have run the guest. The
/// domain is treated like that node's other domains. The source's disk copies are kept but never
/// booted.
fn handle_dead_destination(update: &mut DomainUpdate<'_>, m: &Migration) {
    ownership::hand_over(&mut update.domain, &m.to, destination_epoch(m));
    store_report(update, m);
    update.domain.migration = None;
    update.domain.left_on = vec![m.from.clone()];
    super::arrive(update, m);
    let why = declared_dead(&m.to);
    let message = format!("{} after nodes/{} had handed the domain over", why.message, m.from);
    update.event(EventSeverity::Error, Reason::MigrationFailed, message.clone());
    update.set_state(DomainState::Lost, message);
    update.end(OperationState::Failed, Some(why));
}

fn declared_dead(node: &str) -> OperationError {
    error(Reason::DestinationLost, format!("nodes/{node} was declared dead"))
}

/// The epoch under which the destination runs the guest.
fn destination_epoch(m: &Migration) -> u64 {
    if m.granted_epoch == 0 { m.to_epoch } else { m.granted_epoch }
}

/// Handles a destination that exited after being granted the domain. A grant is final, so the guest
/// reboots there.
fn reboot_on_destination(update: &mut DomainUpdate<'_>, m: &Migration, why: &str) {
    ownership::hand_over(&mut update.domain, &m.to, m.granted_epoch);
    update.domain.boot_id = update.cx.boot_id(&m.to);
    update.domain.migration = None;
    // Both nodes have all writes from before the hand-over. Only the owner may have later ones.
    update.discard_volumes(&m.from);
    super::arrive(update, m);
    let message = format!(
        "nodes/{} failed while taking over ({why}); the guest is rebooting on that node",
        m.to
    );
    update.event(EventSeverity::Error, Reason::MigrationFailed, message.clone());
    update.set_state(DomainState::Starting, message.clone());
    update.end(OperationState::Failed, Some(error(Reason::DestinationFailed, message)));
}

/// Ends the migration: the domain stays on the source.
fn over(
    update: &mut DomainUpdate<'_>,
    m: &Migration,
    why: Option<OperationError>,
    cancelled: bool,
) {
    store_report(update, m);
    let message = super::stay(update, m, why.as_ref());
    if cancelled {
        update.event(EventSeverity::Info, Reason::MigrationCancelled, message);
        update
            .end(OperationState::Cancelled, Some(error(Reason::Cancelled, "cancelled on request")));
    } else {
        update.event(EventSeverity::Warning, Reason::MigrationFailed, message);
        update.end(OperationState::Failed, why);
    }
    if update.cx.is_lost(&m.from) {
        update.set_state(DomainState::Lost, format!("nodes/{} is unreachable", m.from));
    } else {
        update.set_state(DomainState::Running, "");
    }
}

pub(super) fn enter(update: &mut DomainUpdate<'_>, mut m: Migration, stage: MigrationStage) {
    m.set_stage(stage);
    m.stage_time = Some(timestamp(update.cx.now.wall_ms));
    m.stage_clock_ms = update.cx.clock_ms();
    store_report(update, &m);
    update.domain.migration = Some(Box::new(m));
}

/// Updates the domain's state and the operation's status message during the migration.
fn report_progress(update: &mut DomainUpdate<'_>) {
    let Some(m) = update.domain.migration.clone() else { return };
    let (from_lost, to_lost) = (update.cx.is_lost(&m.from), update.cx.is_lost(&m.to));
    let mut disks = update.cx.world.disks_of(&update.row.value);
    let copies_disks = disks.any(|(_, disk)| !m.shared_volumes.contains(&disk.value.uid));
    let words = match m.stage() {
        MigrationStage::Clearing => {
            format!("removing an earlier copy of the disks from nodes/{}", m.to)
        }
        MigrationStage::Preparing => format!("preparing nodes/{}", m.to),
        MigrationStage::Copying if copies_disks => "copying disks and memory".into(),
        MigrationStage::Copying => "copying memory".into(),
        MigrationStage::Cancelling => {
            format!("cancelling; waiting for nodes/{} to confirm", m.from)
        }
        MigrationStage::HandedOver => {
            format!("handed over; waiting for nodes/{} to resume the guest", m.to)
        }
        MigrationStage::Granted => format!("nodes/{} is taking over", m.to),
        MigrationStage::Settling => {
            "running on the destination; waiting for final statistics".into()
        }
        MigrationStage::ColdCopying => "copying volumes".into(),
        MigrationStage::Unspecified => String::new(),
    };
    let snapshots = update.cx.world.snapshots_follow(&update.row.value, &m.from, &m.to);
    update.status(format!("{words}{snapshots}"));
    if m.stage() == MigrationStage::Settling {
        return;
    }
    let after = matches!(m.stage(), MigrationStage::HandedOver | MigrationStage::Granted);
    let lost = match (after, from_lost, to_lost) {
        (true, _, true) => Some(format!(
            "handed over to nodes/{}, which became unreachable before it confirmed that the \
             guest is running",
            m.to
        )),
        (false, true, _) => Some(format!(
            "nodes/{} became unreachable during the migration to nodes/{}",
            m.from, m.to
        )),
        _ => None,
    };
    match lost {
        Some(reason) => {
            if update.domain.state() != DomainState::Lost {
                update.event(EventSeverity::Error, Reason::DomainLost, reason.clone());
            }
            update.set_state(DomainState::Lost, reason);
        }
        None => {
            let reason = format!("to nodes/{}", m.to);
            update.set_state(DomainState::Migrating, reason);
        }
    }
}

/// Stores the agents' statistics in the operation at the end of a stage. During a stage, the API
/// reads them from the leader's memory.
fn store_report(update: &mut DomainUpdate<'_>, m: &Migration) {
    let reported = figures(update.cx.observed, m, &update.domain.uid);
    let Some(operation) = &mut update.operation else { return };
    let stored = operation.migration.take().unwrap_or_default();
    operation.migration = Some(merge_report(stored, reported, m));
}

/// The reported migration statistics. Prefers the source's, because it takes part in every stage.
#[must_use]
pub fn figures(
    observed: &crate::model::Observed,
    m: &Migration,
    uid: &str,
) -> Option<MigrationReport> {
    let side = |node: &str, role| {
        let migration = observed.domain(node, uid)?.migration.as_ref()?;
        (migration.id == m.id && migration.role() == role).then_some(migration)?.report.clone()
    };
    side(&m.from, MigrationRole::Source).or_else(|| side(&m.to, MigrationRole::Destination))
}

/// Replaces stored statistics with reported ones, and sets the nodes and phase from the migration
/// record.
#[must_use]
pub fn merge_report(
    stored: MigrationReport,
    reported: Option<MigrationReport>,
    m: &Migration,
) -> MigrationReport {
    let phase = match m.stage() {
        MigrationStage::Unspecified => MigrationPhase::Unspecified,
        MigrationStage::Clearing | MigrationStage::Preparing => MigrationPhase::Preparing,
        // Only the VMM knows whether it copies disks or memory.
        MigrationStage::Copying
            if reported.as_ref().is_some_and(|s| s.phase() == MigrationPhase::CopyingDisks) =>
        {
            MigrationPhase::CopyingDisks
        }
        MigrationStage::Copying => MigrationPhase::Copying,
        MigrationStage::Cancelling => MigrationPhase::Aborting,
        MigrationStage::HandedOver | MigrationStage::Granted => MigrationPhase::HandedOver,
        MigrationStage::ColdCopying => MigrationPhase::CopyingDisks,
        MigrationStage::Settling => MigrationPhase::Done,
    };
    let mut report =
        MigrationReport { data_bytes: stored.data_bytes, ..reported.unwrap_or(stored) };
    report.from_node = m.source_id().name();
    report.to_node = m.destination_id().name();
    report.set_phase(phase);
    report
}

fn source_report(update: &DomainUpdate<'_>, m: &Migration) -> SourceReport {
    let row = update.row;
    let observed = update.cx.observed;
    // If the owner's agent does not report the domain, it has lost its records. That is no evidence
    // of where the guest runs.
    let side = update.cx.side(&m.from, &update.domain.uid, row.mod_revision);
    let DomainReport::Present(domain) = side else {
        // A dead source does not run the guest.
        let settled = true;
        let is_dead = side == DomainReport::Absent && update.cx.is_dead(&m.from);
        let has_all = matches!(m.stage(), MigrationStage::Copying | MigrationStage::Cancelling)
            && matches!(destination_report(update, m), DestinationReport::Ready);
        return match is_dead && has_all {
            true => SourceReport::HandedOver { settled },
            false => SourceReport::Unknown,
        };
    };
    let its = this_migration(domain, m, MigrationRole::Source);
    match its.map(ObservedMigration::progress) {
        Some(MigrationProgress::Succeeded) => return SourceReport::HandedOver { settled: true },
        Some(MigrationProgress::HandedOver) => return SourceReport::HandedOver { settled: false },
        Some(MigrationProgress::Failed) => {
            return SourceReport::Stays(its.map_or("", |m| m.error.as_str()).to_owned());
        }
        Some(_) => return SourceReport::Unknown,
        None => {}
    }
    if domain.state() == ObservedState::HandedOver {
        return SourceReport::HandedOver { settled: false };
    }
    // Epoch 0: the agent has not looked at the domain yet, or its record is damaged.
    if domain.epoch < m.from_epoch || !observed.knows(&m.from, row.mod_revision) {
        return SourceReport::Unknown;
    }
    match domain.state() {
        // The cancellation arrived before the source began.
        _ if m.stage() == MigrationStage::Cancelling => {
            SourceReport::Stays("cancelled before it began".into())
        }
        ObservedState::Stopped | ObservedState::Failed => {
            SourceReport::Stays(format!("the guest has stopped: {}", domain.state_reason))
        }
        _ => SourceReport::Unknown,
    }
}

fn destination_report(update: &DomainUpdate<'_>, m: &Migration) -> DestinationReport {
    let domain = match update.cx.side(&m.to, &update.domain.uid, update.row.mod_revision) {
        DomainReport::Unknown => return DestinationReport::Unknown,
        DomainReport::Absent if update.cx.is_dead(&m.to) => {
            return DestinationReport::Dead;
        }
        // The agent may not have begun yet.
        DomainReport::Absent
            if matches!(m.stage(), MigrationStage::Clearing | MigrationStage::Preparing) =>
        {
            return DestinationReport::Unknown;
        }
        DomainReport::Absent => {
            return DestinationReport::Gone("its agent does not report the domain".into());
        }
        DomainReport::Present(domain) => domain,
    };
    let its = this_migration(domain, m, MigrationRole::Destination);
    let progress = its.map_or(MigrationProgress::Unspecified, ObservedMigration::progress);
    let runs = matches!(
        domain.state(),
        ObservedState::Running | ObservedState::Paused | ObservedState::Stopping
    );
    if progress == MigrationProgress::Succeeded || (runs && domain.epoch >= m.to_epoch) {
        return DestinationReport::Ran;
    }
    match (progress, its) {
        (MigrationProgress::Failed, Some(its)) => DestinationReport::Gone(its.error.clone()),
        (MigrationProgress::Ready, _) => DestinationReport::Ready,
        (_, Some(its)) if !its.listen_address.is_empty() => {
            DestinationReport::Listens(its.listen_address.clone())
        }
        _ => DestinationReport::Unknown,
    }
}

fn this_migration<'a>(
    domain: &'a ObservedDomain,
    m: &Migration,
    role: MigrationRole,
) -> Option<&'a ObservedMigration> {
    domain.migration.as_deref().filter(|its| its.id == m.id && its.role() == role)
}

/// Whether the node's last report is recent. An older READY report may be stale.
fn is_reachable(update: &DomainUpdate<'_>, node: &str) -> bool {
    let seen = update.cx.observed.nodes.get(&NodeId::trusted(node));
    seen.is_some_and(|seen| {
        let silent_ms = update.cx.now.mono_ms.saturating_sub(seen.last_seen_ms);
        seen.connected && seen.reported && silent_ms < COMMIT_WAIT_MS.unsigned_abs()
    })
}

fn removes_earlier_copies(update: &DomainUpdate<'_>, m: &Migration) -> bool {
    update.cx.world.removes_copies_of(&update.row.value, &m.destination_id())
}

fn stage_elapsed_ms(update: &DomainUpdate<'_>, m: &Migration) -> i64 {
    update.cx.clock_ms() - m.stage_clock_ms
}

fn deadline() -> OperationError {
    error(Reason::DeadlineExceeded, "the migration did not finish by its deadline")
}
