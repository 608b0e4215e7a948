//! Decides which backups are deleted, and when.
//!
//! A backup that ages out of its policy is deleted at once. One that is dropped because the policy
//! has changed, or because the wall clock has jumped, first stays for a week. Both are detected
//! by comparison with the series row, so they are noticed whatever has caused them. Switching
//! optional backups off is such a change, and drops all scheduled backups.

use std::collections::BTreeSet;

use drover_proto::v1::{BackupPolicy, BackupState, EventSeverity};
use drover_types::Reason;

use super::schedule::target_of;
use super::{DAY_MS, duration_ms, retention, series};
use crate::model::{
    BackupRecord, BackupSeriesRecord, BackupSummary, DomainRecord, content_of, is_future,
};
use crate::store::Txn;
use crate::workflows::base::context::Context;

/// Long enough to notice a mistake after a week's absence. It runs on the cluster clock.
const GRACE_MS: i64 = 7 * DAY_MS;
/// The cluster clock stands still while all controllers are down, so a shorter jump is ordinary.
const JUMP_MS: u64 = 2 * DAY_MS.unsigned_abs();
/// How long the row of a failed backup stays if no other backup follows.
const KEEP_FAILED_MS: i64 = 7 * DAY_MS;
const KEEP_DELETED_DEFAULT_MS: i64 = 30 * DAY_MS;

/// Begins the grace period for the backups that the transaction's change of a domain drops, and
/// counts them.
pub fn announce(cx: &Context<'_>, txn: Txn) -> (Txn, u32) {
    let change = txn.records::<DomainRecord>().next().and_then(|domain| {
        let before = &cx.world.same_domain(&domain.id, &domain.uid)?.value;
        let old = rules_for(cx, before);
        let mut series = cx.world.backups.series.get(&domain.uid)?.value.clone();
        series.retention.get_or_insert_with(|| old.clone());
        (old != rules_for(cx, &domain)).then_some((series, domain))
    });
    let Some((mut series, domain)) = change else { return (txn, 0) };
    let (txn, count) = change_rules(cx, txn, &mut series, Some(&domain));
    (series::write(cx, txn, &series), count)
}

/// Updates the series' grace periods. Returns the event of a changed policy, if any.
pub(super) fn refresh(
    cx: &Context<'_>,
    series: &mut BackupSeriesRecord,
    rows: &[BackupSummary],
) -> Txn {
    series.kept_until_clock_ms.retain(|_, until_ms| *until_ms > cx.clock_ms());
    let offset_ms = cx.now.wall_ms - cx.clock_ms();
    if series.clock_offset_ms == 0 {
        series.clock_offset_ms = offset_ms;
    } else if series.clock_offset_ms.abs_diff(offset_ms) > JUMP_MS {
        series.clock_offset_ms = offset_ms;
        let stored = ready(rows).map(|row| (row.id.clone(), cx.clock_ms() + GRACE_MS));
        series.kept_until_clock_ms.extend(stored);
    }
    // The clock has been steady for a whole grace period, so this time is the wrong one.
    if series.kept_until_clock_ms.is_empty() && is_future(series.damaged_ms, cx.now.wall_ms) {
        series.damaged_ms = cx.now.wall_ms;
    }
    let rules = rules_of(cx, series);
    if *series.retention.get_or_insert_with(|| rules.clone()) == rules {
        return Txn::new();
    }
    let domain = domain_of(cx, series);
    change_rules(cx, Txn::new(), series, domain).0
}

/// Stores new rules in the series. Returns the number of backups that are in a grace period for them.
fn change_rules(
    cx: &Context<'_>,
    txn: Txn,
    series: &mut BackupSeriesRecord,
    domain: Option<&DomainRecord>,
) -> (Txn, u32) {
    let rows = cx.world.backups.summaries(&series.domain, &series.id);
    let policy = domain.and_then(|domain| cx.world.backup_policy(domain));
    let rules = domain.map(|domain| rules_for(cx, domain)).unwrap_or_default();
    let mut dropped = surplus(cx, &rules, &rows);
    let old = series.retention.replace(rules.clone()).unwrap_or_default();
    // Backups that the new rules still select may be displaced by the next ones, so all are held.
    if retention::is_stricter(&rules, &old) {
        let expired = surplus(cx, &old, &rows);
        let span_ms = policy.and_then(retention::span_ms).unwrap_or(i64::MAX);
        for backup in ready(&rows).filter(|it| it.scheduled) {
            if !expired.contains(backup.id.as_str()) {
                series.kept_until_clock_ms.insert(backup.id.clone(), cx.clock_ms() + GRACE_MS);
            }
            if cx.now.wall_ms - backup.time_ms > span_ms {
                dropped.insert(&backup.id);
            }
        }
    }
    let count = dropped.iter().filter(|id| series.kept_until_clock_ms.contains_key(**id)).count();
    if count == 0 {
        return (txn, 0);
    }
    let message = format!(
        "the backup policy no longer keeps {count} of its backups: they are deleted after {} \
         days, unless the policy is changed back",
        GRACE_MS / DAY_MS
    );
    let subject = series.domain_id().name();
    let event = cx.event(EventSeverity::Warning, subject, Reason::BackupsExpiring, message);
    (txn.put(&event), u32::try_from(count).unwrap_or(u32::MAX))
}

fn domain_of<'a>(cx: &Context<'a>, series: &BackupSeriesRecord) -> Option<&'a DomainRecord> {
    cx.world.same_domain(&series.domain, &series.id).map(|row| &row.value)
}

fn rules_of(cx: &Context<'_>, series: &BackupSeriesRecord) -> BackupPolicy {
    domain_of(cx, series).map(|domain| rules_for(cx, domain)).unwrap_or_default()
}

fn rules_for(cx: &Context<'_>, domain: &DomainRecord) -> BackupPolicy {
    match cx.world.has_backups_off(domain) {
        true => retention::keep_none(),
        false => retention::rules(cx.world.backup_policy(domain)),
    }
}

fn ready(rows: &[BackupSummary]) -> impl DoubleEndedIterator<Item = &BackupSummary> {
    rows.iter().filter(|row| row.state == BackupState::Ready)
}

fn is_past(cx: &Context<'_>, row: &BackupSummary) -> bool {
    !is_future(row.time_ms, cx.now.wall_ms)
}

/// The ids of the scheduled backups that the rules do not keep. A backup that is dated in the future
/// neither is dropped nor displaces another.
fn surplus<'a>(
    cx: &Context<'_>,
    rules: &BackupPolicy,
    rows: &'a [BackupSummary],
) -> BTreeSet<&'a str> {
    if *rules == BackupPolicy::default() {
        return BTreeSet::new();
    }
    let scheduled: Vec<&'a BackupSummary> =
        ready(rows).filter(|row| row.scheduled && is_past(cx, row)).collect();
    let times: Vec<i64> = scheduled.iter().map(|row| row.time_ms).collect();
    let mut kept = retention::kept(rules, &times);
    kept.retain(|_| *rules != retention::keep_none());
    let dropped = scheduled.into_iter().enumerate().filter(|(index, _)| !kept.contains(index));
    dropped.map(|(_, row)| row.id.as_str()).collect()
}

/// The cluster time at which a backup of a deleted domain expires.
fn end_of_deleted(cx: &Context<'_>, series: &BackupSeriesRecord, target: &str) -> i64 {
    let keep = target_of(cx, target).and_then(|target| target.keep_deleted);
    series.deleted_clock_ms + keep.map_or(KEEP_DELETED_DEFAULT_MS, duration_ms)
}

/// When a backup will be deleted, in Unix milliseconds, if a deleted domain or a grace period decides
/// that.
#[must_use]
pub fn expire_ms(cx: &Context<'_>, backup: &BackupRecord) -> Option<i64> {
    let series = &cx.world.backups.series.get(&content_of(backup).domain_uid)?.value;
    let clock_ms = if series.deleted_clock_ms == 0 {
        let until_ms = *series.kept_until_clock_ms.get(&backup.id)?;
        let rows = cx.world.backups.summaries(&series.domain, &series.id);
        surplus(cx, &rules_of(cx, series), &rows)
            .contains(backup.id.as_str())
            .then_some(until_ms)?
    } else {
        end_of_deleted(cx, series, &backup.target)
    };
    Some(cx.now.wall_ms + (clock_ms - cx.clock_ms()).max(0))
}

/// The backups to delete, oldest first. The newest good one and the last verified one stay for as
/// long as the domain exists, unless its backups are switched off. The series must have been refreshed.
pub(super) fn expired<'a>(
    cx: &Context<'_>,
    series: &BackupSeriesRecord,
    rows: &'a [BackupSummary],
) -> Vec<&'a BackupSummary> {
    let verified = ready(rows).rfind(|row| row.verify_ms.is_some() && is_past(cx, row));
    let last = rows.iter().rfind(|row| is_past(cx, row));
    let rules = rules_of(cx, series);
    let (dropped, is_off) = (surplus(cx, &rules, rows), rules == retention::keep_none());
    let is_expired = |backup: &&BackupSummary| match backup.state {
        BackupState::Deleting => true,
        _ if series.deleted_clock_ms != 0 => {
            cx.clock_ms() >= end_of_deleted(cx, series, &backup.origin.target)
        }
        BackupState::Failed => {
            last.is_none_or(|last| last.id != backup.id)
                || cx.now.wall_ms - backup.time_ms > KEEP_FAILED_MS
        }
        _ if !backup.scheduled => false,
        BackupState::Damaged => {
            is_off || verified.is_some_and(|good| good.time_ms > backup.time_ms)
        }
        _ => {
            dropped.contains(backup.id.as_str())
                && !series.kept_until_clock_ms.contains_key(&backup.id)
                && (is_off || verified.is_none_or(|good| good.id != backup.id))
        }
    };
    rows.iter().filter(is_expired).collect()
}
