//! The progress of running migrations and plans. It comes from the agents' reports, because it
//! changes too often to be stored.

use std::time::Duration;

use drover_proto::v1::{
    MigrationPhase, MigrationReport, MoveState, OperationKind, OperationState, PlannedMove,
};
use drover_types::{DomainId, NodeId, OperationId, VolumeId};

use crate::model::{
    DomainRecord, MigrationStage, MoveRecord, Observed, OperationRecord, VolumeRecord, is_active,
};
use crate::store::View;
use crate::workflows::migration::{cold, figures, merge_report};
use crate::workflows::node::drain::prepare;

/// The share of a migration's progress bar for the first pre-copy round, which takes most of the
/// time.
const COPIED_PERCENT: u64 = 90;
const PAGE_BYTES: u64 = 4096;

fn domain(name: &str, view: &View) -> Option<DomainRecord> {
    Some(view.get::<DomainRecord>(DomainId::in_name(name)?)?.value)
}

pub(super) fn volumes_of(domain: &DomainRecord, view: &View) -> Vec<VolumeRecord> {
    let disks = domain.spec.iter().flat_map(|spec| &spec.disks);
    let ids = disks.filter_map(|disk| VolumeId::in_name(&disk.volume));
    ids.filter_map(|id| Some(view.get::<VolumeRecord>(id)?.value)).collect()
}

pub(super) fn live_report(
    record: &OperationRecord,
    view: &View,
    observed: &Observed,
) -> Option<MigrationReport> {
    let stored = record.migration.clone();
    if record.kind() != OperationKind::MigrateDomain || !is_active(record) {
        return stored;
    }
    let Some(domain) = domain(&record.target, view) else { return stored };
    let Some(migration) = domain.migration.as_deref().filter(|m| m.id == record.id) else {
        return stored;
    };
    let reported = figures(observed, migration, &domain.uid);
    let mut report = merge_report(stored.unwrap_or_default(), reported, migration);
    if migration.stage() == MigrationStage::ColdCopying {
        cold::add_counters(&mut report, observed, migration, volumes_of(&domain, view).iter());
    }
    Some(report)
}

pub(super) fn live_move(row: &MoveRecord, view: &View, observed: &Observed) -> Option<PlannedMove> {
    let mut line = row.r#move.clone()?;
    if line.state() != MoveState::Moving {
        return Some(line);
    }
    if let Some(child) = OperationId::in_name(&line.operation).and_then(|id| view.get(id)) {
        let report = live_report(&child.value, view, observed);
        line.progress_percent = progress(&child.value, report.as_ref(), &[]);
        if let Some(report) = report {
            (line.pause_us, line.total_us) = (report.pause_us, report.total_us);
        }
    } else if let Some(domain) = domain(&line.domain, view) {
        // A copy in advance has no operation of its own.
        let uids = Vec::from_iter(volumes_of(&domain, view).into_iter().map(|volume| volume.uid));
        let copy = prepare::counters(observed, NodeId::bare(&line.to_node), uids.iter());
        let done = copy.sent_bytes + copy.compression_saved_bytes + copy.reused_bytes;
        let percent = done.saturating_mul(100) / (line.copied_bytes + line.saved_bytes).max(1);
        line.progress_percent = percent.min(99) as u32;
    }
    Some(line)
}

pub(super) fn progress(
    record: &OperationRecord,
    migration: Option<&MigrationReport>,
    moves: &[PlannedMove],
) -> u32 {
    let percent = match record.state() {
        OperationState::Succeeded => 100,
        _ if !moves.is_empty() => {
            let done = |line: &PlannedMove| match line.state() {
                MoveState::Moved | MoveState::Skipped => 100,
                _ => u64::from(line.progress_percent),
            };
            moves.iter().map(done).sum::<u64>() / moves.len() as u64
        }
        _ => migration.map_or(0, copied),
    };
    u32::try_from(percent.min(100)).unwrap_or(100)
}

/// The share of the memory and disk data that has been sent or found equal, if the total is known.
fn share_done(report: &MigrationReport) -> Option<f64> {
    let pages = report.pages_sent.saturating_add(report.zero_pages);
    let memory = pages.saturating_mul(PAGE_BYTES).min(report.memory_bytes);
    let done = memory as f64 + report.disk_bytes_sent as f64 + report.disk_reused_bytes as f64;
    (report.data_bytes > 0 && done > 0.0).then(|| (done / report.data_bytes as f64).min(1.0))
}

fn copied(report: &MigrationReport) -> u64 {
    let of =
        |left: u64, all: u64| (all - left.min(all)).saturating_mul(COPIED_PERCENT) / all.max(1);
    match (report.phase(), share_done(report)) {
        (MigrationPhase::Unspecified | MigrationPhase::Preparing, _) => 0,
        (MigrationPhase::HandedOver, _) => 95,
        (MigrationPhase::Done, _) => 100,
        _ if report.rounds > 1 => COPIED_PERCENT,
        (_, Some(share)) => (share * COPIED_PERCENT as f64) as u64,
        (MigrationPhase::CopyingDisks, None) => {
            of(report.disk_remaining_bytes, report.disk_bytes_total)
        }
        (_, None) => of(report.remaining_bytes, report.memory_bytes),
    }
}

/// Extrapolates a migration from its speed so far, and a plan from the estimates of its open moves.
pub(super) fn time_left(
    record: &OperationRecord,
    migration: Option<&MigrationReport>,
    moves: &[PlannedMove],
) -> Option<prost_types::Duration> {
    let seconds = match migration {
        _ if !is_active(record) => return None,
        Some(report) if report.total_us > 0 => {
            let share = share_done(report)?;
            report.total_us as f64 / 1e6 * (1.0 - share) / share
        }
        _ => plan_seconds_left(moves)?,
    };
    Some(prost_types::Duration { seconds: seconds.ceil() as i64, nanos: 0 })
}

fn plan_seconds_left(moves: &[PlannedMove]) -> Option<f64> {
    let expected = |line: &PlannedMove| {
        line.expected_time
            .and_then(|time| Duration::try_from(time).ok())
            .unwrap_or_default()
            .as_secs_f64()
    };
    let with = |state| moves.iter().filter(move |line| line.state() == state);
    let open = with(MoveState::Planned).chain(with(MoveState::Moving));
    let left =
        open.map(|line| expected(line) * f64::from(100 - line.progress_percent.min(100)) / 100.0);
    Some(left.reduce(|sum, one| sum + one)? / with(MoveState::Moving).count().max(1) as f64)
}
