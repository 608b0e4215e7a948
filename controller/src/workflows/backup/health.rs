//! Overdue and damaged backups, and the reasons why scheduled work is not done.

use drover_proto::v1::BackupState;
use drover_types::{DayHours, DomainId};

use super::create::{Requester, create_backup};
use super::schedule::{is_due, needs_verification, newest_ready, schedule_of};
use super::{DAY_MS, HOUR_MS, duration_ms, expiry, target};
use crate::model::{
    BackupRecord, BackupSeriesRecord, BackupSummary, DomainRecord, World, content_of, is_future,
};
use crate::workflows::base::context::Context;
use crate::workflows::base::delay::Delay;
use crate::workflows::base::time::millis;

/// Deletions and verifications queue behind a night's backups.
const QUEUE_PATIENCE_MS: i64 = 12 * HOUR_MS;

/// The state of all backups.
#[derive(Debug, Default)]
pub struct BackupHealth {
    /// The number of domains with a schedule.
    pub scheduled: usize,
    /// Those whose last good backup is older than two intervals.
    pub overdue: Vec<DomainId>,
    /// The greatest age of their last good backups. A domain without any counts from its creation.
    pub age_max_ms: i64,
    /// The ids of the damaged backups.
    pub damaged: Vec<String>,
}

impl BackupHealth {
    /// Scans all domains and backups.
    #[must_use]
    pub fn of(world: &World, now_ms: i64) -> Self {
        let mut health = Self::default();
        if world.backups.targets.is_empty() {
            return health;
        }
        for (id, row) in &world.domains {
            let domain = &row.value;
            let Some(limit_ms) = age_limit_ms(world, domain) else { continue };
            let last_ms = world.backups.newest(domain, now_ms).map(|row| row.time_ms);
            let last_ms = last_ms.or_else(|| domain.create_time.as_ref().map(millis));
            let age_ms = now_ms - last_ms.unwrap_or(now_ms);
            health.scheduled += 1;
            health.age_max_ms = health.age_max_ms.max(age_ms);
            health.overdue.extend((age_ms > limit_ms).then(|| id.clone()));
        }
        health.damaged = world.backups.damaged().cloned().collect();
        health
    }
}

/// The age at which the newest backup of a scheduled domain is overdue: two intervals, and the hours
/// outside the window if they interrupt the schedule.
pub(super) fn age_limit_ms(world: &World, domain: &DomainRecord) -> Option<i64> {
    let policy = schedule_of(world, domain)?;
    let interval_ms = duration_ms(policy.interval?);
    let window = policy.window.parse::<DayHours>().ok().filter(|_| interval_ms < DAY_MS);
    Some(2 * interval_ms + window.map_or(0, |window| DAY_MS - window.span().1 * 60_000))
}

/// Whether the schedule is repeating work on this backup whose failure has had its event.
pub(super) fn is_retry(world: &World, backup: &BackupRecord) -> bool {
    let content = content_of(backup);
    if backup.state() != BackupState::Creating {
        let has_failed = backup.retry_clock_ms != 0 && !backup.state_reason.is_empty();
        return has_failed && backup.operation.is_empty();
    }
    let rows = world.backups.summaries(&content.domain, &content.domain_uid).into_iter();
    let earlier = rows.filter(|row| row.id != backup.id).max_by_key(|row| row.create_revision);
    content.scheduled && earlier.is_some_and(|row| is_failed_attempt(&row))
}

fn is_failed_attempt(backup: &BackupSummary) -> bool {
    backup.scheduled && backup.state == BackupState::Failed
}

/// Why the domain's scheduled backup was not made.
pub(crate) fn backup_delay(cx: &Context<'_>, domain: &DomainRecord) -> Option<Delay> {
    schedule_of(cx.world, domain)?;
    let rows = cx.world.backups.summaries(&domain.id, &domain.uid).into_iter();
    let past = rows.rev().filter(|backup| !is_future(backup.time_ms, cx.now.wall_ms));
    let mut since_good = past.take_while(|backup| backup.state != BackupState::Ready);
    if let Some(failed) = since_good.find(is_failed_attempt) {
        return Some(Delay::blocked(&failed.read().value.state_reason));
    }
    is_due(cx, domain).then(|| {
        let why = match create_backup(cx, &domain.id(), "", Requester::Schedule) {
            Ok(_) => format!("it waits for a free job on nodes/{}", domain.node),
            Err(refusal) => refusal.to_string(),
        };
        Delay::waiting(why, 3 * HOUR_MS)
    })
}

/// Why an expired or deleted backup of the series still exists.
pub(crate) fn deletion_delay(cx: &Context<'_>, series: &BackupSeriesRecord) -> Option<Delay> {
    let rows = cx.world.backups.summaries(&series.domain, &series.id);
    let delays = expiry::expired(cx, series, &rows).into_iter().map(|row| {
        match target::require_writable(cx.world, &row.origin.target) {
            Ok(()) => job_delay(&row.read().value, row.state == BackupState::Deleting),
            // The takeover has its own event and finding.
            Err(refusal) => Delay::waiting(refusal.to_string(), QUEUE_PATIENCE_MS),
        }
    });
    delays.min_by_key(|delay| delay.patience_ms)
}

/// Why the series was not verified in time.
pub(crate) fn verification_delay(cx: &Context<'_>, series: &BackupSeriesRecord) -> Option<Delay> {
    let rows = cx.world.backups.summaries(&series.domain, &series.id);
    let newest = newest_ready(cx, &rows).filter(|_| needs_verification(cx, series, &rows))?;
    Some(job_delay(&newest.read().value, true))
}

/// `was_tried` is false if the row's reason cannot be that of the job in question.
fn job_delay(backup: &BackupRecord, was_tried: bool) -> Delay {
    let name = backup.name();
    match was_tried && backup.job.is_none() && !backup.state_reason.is_empty() {
        true => Delay::blocked(format!("{name}: {}", backup.state_reason)),
        false => {
            let why = format!("{name} is in use, or its job has not begun or finished");
            Delay::waiting(why, QUEUE_PATIENCE_MS)
        }
    }
}

/// Names the series' backups that are dated in the future.
pub(crate) fn future_dates(cx: &Context<'_>, series: &BackupSeriesRecord) -> Option<Delay> {
    let rows = cx.world.backups.summaries(&series.domain, &series.id).into_iter();
    let mut future = rows.filter(|backup| {
        backup.state == BackupState::Ready && is_future(backup.time_ms, cx.now.wall_ms)
    });
    let first = future.next()?;
    let time = content_of(&first.read().value).time.unwrap_or_default();
    let more = match future.count() {
        0 => String::new(),
        count => format!(", and {count} more later"),
    };
    Some(Delay::blocked(format!("backups/{} is dated {time}{more}", first.id)))
}
