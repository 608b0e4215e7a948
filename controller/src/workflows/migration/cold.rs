//! Cold migration: copies the volumes of a domain that is not running, then changes its owner.
//!
//! ```text
//!            source                    controller                      destination
//!               │        begin: reserve `to`: COLD_COPYING                  │
//!    owner(e),  │                         ── volumes: create, copy_from ──► │
//!    stopped    │ ◄═══════════════════ AgentService.PullVolume ════════════ │
//!               │                         ◄── all volumes READY ─────────── │
//!               │     owner = to, epoch = to_epoch, source's copies garbage │
//! ```
//!
//! One transaction changes the owner. Until then the source owns the domain, and a failure only turns
//! the destination's copies into bases. The operation holds the domain so that it cannot be started. The
//! domain keeps its state: STOPPED, FAILED or SAVED.
//!
//! Volumes in a pool that both nodes share are not copied. The destination confirms that it can
//! access them, and they stay in place whatever the outcome.
//!
//! An agent retries an interrupted copy a few times, for example after either agent restarts. The
//! migration ends without moving the domain if the destination reports FAILED, a node is lost, its
//! pool is nearly full, it is cancelled, or the deadline passes.

use drover_proto::v1::{
    EventSeverity, MigrationPhase, MigrationReport, OperationError, OperationState, VolumeState,
};
use drover_types::Reason;

use super::live;
use crate::model::{Migration, MigrationStage, Observed, VolumeRecord, on_node};
use crate::workflows::base::operation::{error, resource_is_gone};
use crate::workflows::base::ownership;
use crate::workflows::domain::changes::DomainUpdate;

/// Advances the migration as far as the destination's report allows.
pub(super) fn step(update: &mut DomainUpdate<'_>) {
    let Some(m) = update.domain.migration.as_deref().cloned() else { return };
    let cx = update.cx;
    if update.is_cancelled() {
        return abort(update, &m, None);
    }
    let why = match &update.operation {
        None => Some(resource_is_gone()),
        _ if cx.is_lost(&m.to) => {
            Some(error(Reason::DestinationLost, format!("nodes/{} is unreachable", m.to)))
        }
        _ if cx.is_lost(&m.from) => {
            Some(error(Reason::SourceLost, format!("nodes/{} is unreachable", m.from)))
        }
        _ if update.is_overdue(0) => {
            let left = remaining(update, &m);
            let message = format!(
                "the migration did not finish by its deadline; {}",
                progress_message(&m, &left)
            );
            Some(error(Reason::DeadlineExceeded, message))
        }
        _ => None,
    };
    if why.is_some() {
        return abort(update, &m, why);
    }
    if m.stage() == MigrationStage::Clearing {
        if cx.world.removes_copies_of(&update.row.value, &m.destination_id()) {
            let message = format!("removing an earlier copy of the disks from nodes/{}", m.to);
            return update.status(message);
        }
        return live::enter(update, m, MigrationStage::ColdCopying);
    }
    // Reports older than this row do not describe this migration's copies.
    if !cx.observed.knows(&m.to, update.row.mod_revision) {
        return;
    }
    let left = remaining(update, &m);
    if let Some((volume, why)) = left.failed {
        let message = format!("nodes/{}: volumes/{volume}: {why}", m.to);
        return abort(update, &m, Some(error(Reason::DestinationFailed, message)));
    }
    if left.volumes == 0 {
        return complete(update, &m);
    }
    if let Some(full) = super::pool_guard::check(update, &m) {
        return abort(update, &m, Some(full));
    }
    let snapshots = cx.world.snapshots_follow(&update.row.value, &m.from, &m.to);
    update.status(format!("{}{snapshots}", progress_message(&m, &left)));
    if let Some(report) = update.operation.as_mut().and_then(|op| op.migration.as_mut()) {
        report.set_phase(MigrationPhase::CopyingDisks);
        report.disk_remaining_bytes = left.bytes;
    }
}

/// Volumes that the destination does not have yet.
#[derive(Default)]
struct Remaining {
    volumes: usize,
    of: usize,
    bytes: u64,
    /// A volume that could not be copied, and why.
    failed: Option<(String, String)>,
}

fn remaining(update: &DomainUpdate<'_>, m: &Migration) -> Remaining {
    let mut left = Remaining::default();
    for row in update.cx.world.volumes_of(&update.row.value) {
        left.of += 1;
        let reported = update.cx.observed.volume(&m.to, &on_node(Some(m), &row.value, &m.to).uid);
        match reported.map(|reported| reported.state()) {
            Some(VolumeState::Ready) => continue,
            Some(VolumeState::Failed) => {
                let why =
                    reported.map(|reported| reported.state_reason.clone()).unwrap_or_default();
                left.failed = Some((row.value.id.clone(), why));
            }
            _ => {}
        }
        left.volumes += 1;
        if !m.shared_volumes.contains(&row.value.uid) {
            left.bytes += row.value.size_bytes;
        }
    }
    left
}

fn progress_message(m: &Migration, left: &Remaining) -> String {
    let there = left.of - left.volumes;
    format!("copying volumes to nodes/{}: {there} of {} done", m.to, left.of)
}

/// Formats the reported progress of each volume copy for the API, if there is any. Progress changes
/// too often to be stored.
#[must_use]
pub fn progress<'a>(
    observed: &Observed,
    m: &Migration,
    volumes: impl Iterator<Item = &'a VolumeRecord>,
) -> Option<String> {
    let lines = volumes.filter_map(|volume| {
        let reported = observed.volume(&m.to, &on_node(Some(m), volume, &m.to).uid)?;
        let open = reported.state() == VolumeState::Creating && !reported.state_reason.is_empty();
        open.then(|| format!("volumes/{}: {}", volume.id, reported.state_reason))
    });
    let text = lines.collect::<Vec<_>>().join("; ");
    (!text.is_empty()).then_some(text)
}

/// Adds the destination's counters to a report. They change too often to be stored before the end.
pub fn add_counters<'a>(
    report: &mut MigrationReport,
    observed: &Observed,
    m: &Migration,
    volumes: impl Iterator<Item = &'a VolumeRecord>,
) {
    let copy = super::bases::total(volumes.filter_map(|volume| {
        observed.volume(&m.to, &on_node(Some(m), volume, &m.to).uid)?.copy.as_deref().copied()
    }));
    report.bytes_sent = copy.sent_bytes;
    report.disk_bytes_sent = copy.sent_bytes.saturating_add(copy.compression_saved_bytes);
    report.disk_reused_bytes = copy.reused_bytes;
    report.compression_saved_bytes = copy.compression_saved_bytes;
    let left = report.disk_bytes_total.saturating_sub(copy.done_bytes);
    report.disk_remaining_bytes = report.disk_remaining_bytes.min(left);
}

/// Makes the destination the owner once it has all volumes.
fn complete(update: &mut DomainUpdate<'_>, m: &Migration) {
    ownership::hand_over(&mut update.domain, &m.to, m.to_epoch);
    update.domain.boot_id = update.cx.boot_id(&m.to);
    update.domain.migration = None;
    update.discard_volumes(&m.from);
    super::arrive(update, m);
    let message = format!("cold migration from nodes/{} to nodes/{}", m.from, m.to);
    update.event(EventSeverity::Info, Reason::DomainMigrated, message);
    if let Some(report) = update.operation.as_mut().and_then(|op| op.migration.as_mut()) {
        let volumes = update.cx.world.volumes_of(&update.row.value).map(|row| &row.value);
        add_counters(report, update.cx.observed, m, volumes);
        report.set_phase(MigrationPhase::Done);
        report.disk_remaining_bytes = 0;
    }
    update.end(OperationState::Succeeded, None);
}

/// Aborts the migration, leaving the domain on the source. `why` is `None` for a cancellation.
fn abort(update: &mut DomainUpdate<'_>, m: &Migration, why: Option<OperationError>) {
    let message = super::stay(update, m, why.as_ref());
    if why.is_some() {
        update.event(EventSeverity::Warning, Reason::MigrationFailed, message);
        update.end(OperationState::Failed, why);
    } else {
        update.event(EventSeverity::Info, Reason::MigrationCancelled, message);
        update
            .end(OperationState::Cancelled, Some(error(Reason::Cancelled, "cancelled on request")));
    }
}
