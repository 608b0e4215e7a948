//! Finds the backups, deletions and verifications that are due.
//!
//! This scans all domains, so the leader runs it in slices beside the reconcile loop. It starts work
//! only where a node has a free job; the rest is found again by a later round.

use std::collections::BTreeSet;
use std::ops::Bound;

use drover_proto::v1::{
    BackupPolicy, BackupState, BackupTarget, DomainSpec, DomainState, EventSeverity,
};
use drover_types::{DayHours, DomainId, OperationId, Reason};

use super::create::{FULL_READ_MS, Requester, create_backup};
use super::jobs::{JobSlots, RETRY_MS, failed};
use super::manage::{begin_deletion, is_in_use};
use super::{DAY_MS, duration_ms, expiry, series, source};
use crate::model::{
    AgentFeature, BackupContent, BackupRecord, BackupSeriesRecord, BackupSummary, DomainRecord,
    OperationRecord, World, content_of, is_future, is_importing, is_refused,
};
use crate::store::{Txn, Versioned};
use crate::workflows::base::context::{Context, Step};
use crate::workflows::base::refusal::Refusal;
use crate::workflows::base::time::{millis, timestamp};
use crate::workflows::storage::garbage::discard_snapshot;
use crate::workflows::storage::space::{self, backup_snapshot_id};

/// The number of domains, and of series, that one slice examines.
const SLICE: usize = 2000;
/// Providers charge for downloads, and Wasabi allows only the stored volume each month.
const VERIFY_INTERVAL_DEFAULT_MS: i64 = 60 * DAY_MS;

type Row = Versioned<BackupRecord>;

/// The position of the scan.
#[derive(Debug, Default)]
pub struct BackupScheduler {
    last_domain: String,
    last_series: String,
}

impl BackupScheduler {
    /// Examines the next slice.
    pub fn steps(&mut self, cx: &Context<'_>) -> Vec<Step> {
        let backups = &cx.world.backups;
        if backups.targets.is_empty() && backups.series.is_empty() {
            return Vec::new();
        }
        let mut slots = JobSlots::new(cx);
        // Backups that have no job yet are about to need one.
        let waiting = backups
            .active()
            .filter(|row| row.value.job.as_ref().is_none_or(|job| job.node.is_empty()));
        for backup in waiting.map(|row| &row.value) {
            if let Some(snapshot) = cx.world.snapshots.get(&backup_snapshot_id(&backup.id))
                && slots.take_turn(&snapshot.value.node, backup)
            {
                slots.count(&snapshot.value.node);
            }
        }
        let mut scarce = BTreeSet::new();
        let after = Bound::Excluded(DomainId::trusted(&self.last_domain));
        let domains: Vec<_> =
            cx.world.domains.range((after, Bound::Unbounded)).take(SLICE).collect();
        self.last_domain = domains.get(SLICE - 1).map(|(id, _)| id.to_string()).unwrap_or_default();
        let mut steps: Vec<Step> = domains
            .into_iter()
            .filter_map(|(id, row)| {
                let txn = back_up(cx, id, &row.value, &mut slots, &mut scarce)?;
                Some(Step { subject: id.name(), txn })
            })
            .collect();

        let after = Bound::Excluded(std::mem::take(&mut self.last_series));
        let all: Vec<_> = backups.series.range((after, Bound::Unbounded)).take(SLICE).collect();
        self.last_series = all.get(SLICE - 1).map(|(id, _)| (*id).clone()).unwrap_or_default();
        for (_, row) in all {
            let subject = row.value.domain_id().name();
            if steps.iter().all(|step| step.subject != subject) {
                steps.extend(maintain(cx, row, &mut slots).map(|txn| Step { subject, txn }));
            }
        }
        steps
    }
}

/// The domain's policy, if its schedule applies.
pub(crate) fn schedule_of<'a>(
    world: &'a World,
    domain: &'a DomainRecord,
) -> Option<&'a BackupPolicy> {
    let is_terminated =
        domain.contract.as_ref().is_some_and(|contract| contract.terminate_time.is_some());
    let applies =
        !is_terminated && !is_importing(domain) && domain.state() != DomainState::Deleting;
    world.backup_policy(domain).filter(|policy| applies && policy.interval.is_some())
}

/// Whether a scheduled backup of the domain should begin now.
pub(crate) fn is_due(cx: &Context<'_>, domain: &DomainRecord) -> bool {
    let (policy, now_ms) = (schedule_of(cx.world, domain), cx.now.wall_ms);
    let Some(due_ms) = policy.and_then(|policy| last_due_ms(policy, &domain.uid, now_ms)) else {
        return false;
    };
    let is_after = |time_ms: i64| time_ms > due_ms && !is_future(time_ms, now_ms);
    // A transferred domain waits like a new one, because its disks may be about to be reinstalled.
    let transfer_ms = (domain.transfer_clock_ms != 0)
        .then(|| now_ms - (cx.clock_ms() - domain.transfer_clock_ms));
    if domain.create_time.as_ref().map(millis).into_iter().chain(transfer_ms).any(is_after) {
        return false;
    }
    let backups = cx.world.backups.summaries(&domain.id, &domain.uid);
    let past = backups.iter().filter(|it| it.scheduled && !is_future(it.time_ms, now_ms));
    let last = past.rev().find(|last| !last.is_refused && cx.world.is_owners_summary(last, domain));
    last.is_none_or(|last| match last.state {
        BackupState::Failed => {
            cx.clock_ms() >= last.retry_clock_ms - RETRY_MS + retry_wait_ms(&backups)
        }
        BackupState::Damaged => true,
        _ => last.time_ms < due_ms,
    })
}

/// Begins the domain's backup if it is due, or records why it cannot begin. `scarce` has the pools
/// with little space in which this slice has begun one, which `cx` does not show yet.
fn back_up(
    cx: &Context<'_>,
    id: &DomainId,
    domain: &DomainRecord,
    slots: &mut JobSlots<'_>,
    scarce: &mut BTreeSet<String>,
) -> Option<Txn> {
    let node = &domain.node;
    let is_queued =
        !slots.is_free(node) && !cx.is_lost(node) && cx.world.supports(node, AgentFeature::Backups);
    if is_queued || !is_due(cx, domain) {
        return None;
    }
    let pools = space::scarce_pools(cx, domain);
    if pools.iter().any(|pool| scarce.contains(pool)) {
        return None;
    }
    let rows = cx.world.backups.of(&domain.id, &domain.uid);
    let refused = rows.iter().rfind(|row| is_refused(&row.value));
    match create_backup(cx, id, "", Requester::Schedule) {
        Ok(begun) => {
            slots.count(node);
            scarce.extend(pools);
            let txn = refused.into_iter().fold(begun.txn, forget);
            Some(forget_operations(cx, txn, id, &rows))
        }
        // The next scan retries, and `overdue` reports a domain that stays busy.
        Err(Refusal::Busy { .. } | Refusal::Precondition { reason: Reason::BackupInUse, .. }) => {
            None
        }
        Err(Refusal::Precondition { reason: Reason::WrongState, .. }) if !cx.is_lost(node) => None,
        Err(refusal) => record_refusal(cx, domain, refused, &refusal),
    }
}

/// In a long history, deletes the operations of the domain's earlier successful scheduled backups.
/// Thirty days of them would take more memory than all other rows, and the backups say the same.
fn forget_operations(cx: &Context<'_>, txn: Txn, domain: &DomainId, backups: &[Row]) -> Txn {
    let history = &cx.world.history;
    if history.count() <= cx.settings.long_history {
        return txn;
    }
    // An imported backup has no chain, and no operation.
    let made = backups.iter().filter(|row| {
        let backup = &row.value;
        content_of(backup).scheduled && backup.state() == BackupState::Ready && backup.chain_ms != 0
    });
    // The schedule's transactions begin no other operation on the domain.
    let operations = made.flat_map(|row| {
        let end = (row.create_revision + 1, OperationId::trusted(""));
        history.on(&domain.name(), row.create_revision, end)
    });
    operations.fold(txn, |txn, (_, id)| txn.delete::<OperationRecord>(id.as_str()))
}

/// Deletes the row of a refused backup, which needs no job.
fn forget(txn: Txn, refused: &Row) -> Txn {
    txn.unchanged(refused).delete::<BackupRecord>(refused.value.id.clone())
}

/// Shows a refusal as a failed backup. Later ones only update that row, and make no event.
fn record_refusal(
    cx: &Context<'_>,
    domain: &DomainRecord,
    earlier: Option<&Row>,
    refusal: &Refusal,
) -> Option<Txn> {
    if earlier.is_some_and(|row| cx.clock_ms() < row.value.retry_clock_ms) {
        return None;
    }
    // The labels and identities decide which tenant sees the row.
    let labels = domain.spec.as_ref().map(|spec| spec.labels.clone()).unwrap_or_default();
    let (tenant_identity, _) = cx.world.identities(domain);
    let content = BackupContent {
        tenant_identity,
        transfer_clock_ms: domain.transfer_clock_ms,
        domain: domain.id.clone(),
        domain_uid: domain.uid.clone(),
        time: Some(timestamp(cx.now.wall_ms)),
        scheduled: true,
        spec: Some(DomainSpec { labels, ..DomainSpec::default() }),
        ..BackupContent::default()
    };
    let series = series::of(cx, &content);
    let backup = BackupRecord {
        id: earlier.map_or_else(|| cx.ids.uuid(), |row| row.value.id.clone()),
        target: drover_types::BackupTargetId::bare(&cx.world.backup_policy(domain)?.target).into(),
        key: series.key.clone(),
        content: Some(content),
        ..BackupRecord::default()
    };
    let txn = Txn::new().term_is(cx.term).put(&failed(cx, &backup, &refusal.to_string()));
    let txn = series::write(cx, txn, &series);
    if let Some(row) = earlier {
        return Some(txn.unchanged(row));
    }
    let (subject, name) = (domain.id().name(), backup.name());
    let message = format!("{name}: {refusal}");
    let mut event = cx.event(EventSeverity::Error, subject, Reason::BackupFailed, message);
    event.data.insert("backup".into(), name);
    Some(txn.put(&event))
}

/// The pause after a failed backup. It doubles with each attempt whose objects could not be deleted
/// either, which bounds their rows while the target is down, and shrinks as soon as it is back.
fn retry_wait_ms(backups: &[BackupSummary]) -> i64 {
    let is_stuck =
        |it: &&BackupSummary| it.state == BackupState::Deleting && it.read().value.read_bytes == 0;
    (RETRY_MS << backups.iter().filter(is_stuck).count().min(7)).min(DAY_MS)
}

/// The domain's latest scheduled time; `None` without a schedule, or outside its window.
fn last_due_ms(policy: &BackupPolicy, uid: &str, now_ms: i64) -> Option<i64> {
    const MINUTE_MS: i64 = 60_000;
    let interval_ms = duration_ms(policy.interval?).max(MINUTE_MS);
    // FNV-1a, which stays the same in every release.
    let hash = uid.bytes().fold(0xcbf2_9ce4_8422_2325_u64, |hash, byte| {
        (hash ^ u64::from(byte)).wrapping_mul(0x100_0000_01b3)
    });
    let mut offset_ms = (hash >> 8).cast_signed();
    if let Ok(window) = policy.window.parse::<DayHours>() {
        if !window.contains(now_ms.rem_euclid(DAY_MS) / MINUTE_MS) {
            return None;
        }
        // The last quarter of the window is left for backups that had to wait.
        let (start, minutes) = window.span();
        let in_day_ms = start * MINUTE_MS + offset_ms % (minutes * MINUTE_MS * 3 / 4);
        offset_ms = offset_ms / DAY_MS * DAY_MS + in_day_ms;
    }
    Some(now_ms - (now_ms - offset_ms).rem_euclid(interval_ms))
}

/// The next deletion or verification in a series. A series has one job at a time.
fn maintain(
    cx: &Context<'_>,
    series: &Versioned<BackupSeriesRecord>,
    slots: &mut JobSlots<'_>,
) -> Option<Txn> {
    let world = cx.world;
    let rows = world.backups.summaries(&series.value.domain, &series.value.id);
    let txn = Txn::new().term_is(cx.term);
    if rows.is_empty() {
        return Some(txn.unchanged(series).delete::<BackupSeriesRecord>(series.value.id.clone()));
    }
    if let Some(txn) = refresh(cx, &series.value, &rows) {
        return Some(txn);
    }
    if rows.iter().any(|row| row.is_active) {
        return None;
    }
    // The snapshot keeps old blocks allocated. After a month the next backup reads everything anyway.
    let made = rows.iter().filter(|row| row.state == BackupState::Ready);
    if let Some(last) = made.max_by_key(|row| row.create_revision)
        && let Some(snapshot) = world.snapshots.get(&backup_snapshot_id(&last.id))
        && (cx.now.wall_ms - last.time_ms > FULL_READ_MS + 5 * DAY_MS
            || space::must_give_way(cx, &snapshot.value))
    {
        return Some(discard_snapshot(cx, txn, snapshot));
    }
    let may_retry = |row: &&BackupSummary| row.retry_clock_ms <= cx.clock_ms();
    let expired = expiry::expired(cx, &series.value, &rows).into_iter().filter(may_retry);
    let mut expired = expired.map(BackupSummary::read);
    // A target that this cluster only reads is still verified.
    let may_delete = |backup: &BackupRecord| {
        is_refused(backup) || super::target::require_writable(world, &backup.target).is_ok()
    };
    if let Some(row) = &expired.find(|row| may_delete(&row.value) && !is_in_use(world, &row.value))
    {
        if is_refused(&row.value) {
            return Some(forget(txn, row));
        }
        return Some(begin_deletion(cx, row, slots.take_deletion(&row.value)?));
    }
    let newest = newest_ready(cx, &rows)?;
    if !may_retry(&newest) || !needs_verification(cx, &series.value, &rows) {
        return None;
    }
    let newest = &newest.read();
    let backup = BackupRecord { job: Some(slots.take_for(&newest.value)?), ..newest.value.clone() };
    Some(series::touch(cx, txn.unchanged(newest).put(&backup), content_of(&backup)))
}

/// Updates the fields of a series that depend on the time and on its domain's policies.
fn refresh(cx: &Context<'_>, stored: &BackupSeriesRecord, rows: &[BackupSummary]) -> Option<Txn> {
    let mut series = stored.clone();
    let txn = expiry::refresh(cx, &mut series, rows).term_is(cx.term);
    // A lost node could not confirm a new lease, so a passing obstacle must not withdraw the old one.
    let domain = cx.world.same_domain(&stored.domain, &stored.id);
    if let Some(row) = domain.filter(|row| !cx.is_lost(&row.value.node)) {
        series.blocks_rebuild = source::is_blocked(cx, &row.value);
    }
    (series != *stored).then(|| series::write(cx, txn, &series))
}

/// The backup that the schedule verifies.
pub(super) fn newest_ready<'a>(
    cx: &Context<'_>,
    rows: &'a [BackupSummary],
) -> Option<&'a BackupSummary> {
    rows.iter()
        .rfind(|row| row.state == BackupState::Ready && !is_future(row.time_ms, cx.now.wall_ms))
}

/// Whether no backup of the series was verified within its target's interval.
pub(super) fn needs_verification(
    cx: &Context<'_>,
    series: &BackupSeriesRecord,
    rows: &[BackupSummary],
) -> bool {
    let Some(target) = newest_ready(cx, rows).and_then(|row| target_of(cx, &row.origin.target))
    else {
        return false;
    };
    let now_ms = cx.now.wall_ms;
    let mut since_ms =
        now_ms - target.verify_interval.map_or(VERIFY_INTERVAL_DEFAULT_MS, duration_ms);
    // Other backups may share the damaged block.
    if series.damaged_ms <= now_ms {
        since_ms = since_ms.max(series.damaged_ms - 1);
    }
    let is_recent = |row: &BackupSummary| {
        let verified = row.verify_ms.filter(|_| row.state == BackupState::Ready);
        verified.is_some_and(|time_ms| time_ms > since_ms && !is_future(time_ms, now_ms))
    };
    series.deleted_clock_ms == 0 && !rows.iter().any(is_recent)
}

pub(super) fn target_of<'a>(cx: &Context<'a>, id: &str) -> Option<&'a BackupTarget> {
    cx.world.backups.targets.get(id)?.value.target.as_ref()
}

#[cfg(test)]
mod tests {
    use super::super::HOUR_MS;
    use super::*;
    use crate::workflows::duration;

    #[test]
    fn daily_backups_are_spread_over_their_window_across_midnight() {
        let interval = Some(duration(DAY_MS.unsigned_abs()));
        let policy = BackupPolicy { interval, window: "22:00-06:00".into(), ..Default::default() };
        let (morning_ms, mut by_hour) = (20_000 * DAY_MS + 5 * HOUR_MS, [0; 6]);
        for number in 0..6000 {
            let uid = format!("{number:08x}-0000-4000-8000-000000000000");
            let due_ms = last_due_ms(&policy, &uid, morning_ms).unwrap();
            by_hour[usize::try_from((due_ms - (morning_ms - 7 * HOUR_MS)) / HOUR_MS).unwrap()] += 1;
            assert_eq!(last_due_ms(&policy, &uid, morning_ms + DAY_MS), Some(due_ms + DAY_MS));
            assert_eq!(last_due_ms(&policy, &uid, morning_ms + 2 * HOUR_MS), None);
        }
        assert!(by_hour.iter().all(|count| (800..1200).contains(count)), "{by_hour:?}");
    }
}
