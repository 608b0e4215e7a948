//! Selects the scheduled backups that a policy keeps.

use std::collections::BTreeSet;

use drover_proto::v1::BackupPolicy;
use jiff::Timestamp;
use jiff::tz::Offset;

use super::{DAY_MS, duration_ms};

const KEEP_DAILY_DEFAULT: u32 = 7;

/// Only the `keep_` rules of a policy, with the default applied. All are 0 without a policy.
pub(super) fn rules(policy: Option<&BackupPolicy>) -> BackupPolicy {
    let Some(&BackupPolicy { keep_last, keep_daily, keep_weekly, keep_monthly, .. }) = policy
    else {
        return BackupPolicy::default();
    };
    let is_default = [keep_last, keep_daily, keep_weekly, keep_monthly] == [0; 4];
    let keep_daily = if is_default { KEEP_DAILY_DEFAULT } else { keep_daily };
    BackupPolicy { keep_last, keep_daily, keep_weekly, keep_monthly, ..BackupPolicy::default() }
}

/// The rules while optional backups are switched off: they keep none. [`rules`] never returns these.
pub(super) fn keep_none() -> BackupPolicy {
    BackupPolicy { keep_manual: Some(0), ..BackupPolicy::default() }
}

fn counts(rules: &BackupPolicy) -> [u32; 4] {
    [rules.keep_last, rules.keep_daily, rules.keep_weekly, rules.keep_monthly]
}

/// Whether the new [`rules`] may drop a backup that the old ones keep. Those of no policy keep all.
pub(super) fn is_stricter(new: &BackupPolicy, old: &BackupPolicy) -> bool {
    counts(old) == [0; 4] || counts(new).iter().zip(counts(old)).any(|(new, old)| *new < old)
}

/// The greatest age of a kept backup while the policy's schedule runs, if it has one.
pub(super) fn span_ms(policy: &BackupPolicy) -> Option<i64> {
    let interval_ms = duration_ms(policy.interval?);
    let periods = counts(&rules(Some(policy))).into_iter().zip([0, 1, 7, 31]);
    periods.map(|(count, days)| i64::from(count) * interval_ms.max(days * DAY_MS)).max()
}

/// The indexes of the kept backups, given their ascending times in Unix milliseconds.
///
/// Only periods that have a backup count, so an outage of any length expires nothing.
pub(super) fn kept(policy: &BackupPolicy, times_ms: &[i64]) -> BTreeSet<usize> {
    let BackupPolicy { keep_last, keep_daily, keep_weekly, keep_monthly, .. } = rules(Some(policy));
    let mut kept: BTreeSet<usize> = (0..times_ms.len()).rev().take(keep_last as usize).collect();
    let periods: [fn(i64) -> i64; 3] = [day, week, month];
    for (count, period) in [keep_daily, keep_weekly, keep_monthly].into_iter().zip(periods) {
        let mut seen = BTreeSet::new();
        let newest = times_ms.iter().enumerate().rev().filter(|(_, ms)| seen.insert(period(**ms)));
        kept.extend(newest.take(count as usize).map(|(index, _)| index));
    }
    kept
}

fn day(ms: i64) -> i64 {
    ms.div_euclid(DAY_MS)
}

/// Weeks begin on Monday, and 1 January 1970 was a Thursday.
fn week(ms: i64) -> i64 {
    (day(ms) + 3).div_euclid(7)
}

fn month(ms: i64) -> i64 {
    let date = Offset::UTC.to_datetime(Timestamp::from_millisecond(ms).unwrap_or_default());
    i64::from(date.year()) * 12 + i64::from(date.month())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pruning_after_each_backup_keeps_the_last_of_each_day_week_and_month() {
        let policy =
            BackupPolicy { keep_daily: 3, keep_weekly: 2, keep_monthly: 3, ..Default::default() };
        let start = "2026-01-01T02:00:00Z".parse::<Timestamp>().unwrap().as_millisecond();
        let (mut all, mut stored) = (Vec::new(), Vec::new());
        // Twice a day until Wednesday, 15 April.
        for number in 0..2 * 105 {
            all.push(start + number * DAY_MS / 2);
            stored.extend(all.last());
            stored = kept(&policy, &stored).into_iter().map(|index| stored[index]).collect();
            let at_once: Vec<_> = kept(&policy, &all).into_iter().map(|index| all[index]).collect();
            assert_eq!(stored, at_once);
        }
        let text =
            |ms: &i64| Timestamp::from_millisecond(*ms).unwrap().to_string()[5..13].to_owned();
        let expected = ["02-28T14", "03-31T14", "04-12T14", "04-13T14", "04-14T14", "04-15T14"];
        assert_eq!(stored.iter().map(text).collect::<Vec<_>>(), expected);
    }

    #[test]
    fn an_empty_policy_keeps_seven_days_even_after_an_outage() {
        let times: Vec<i64> = (0..9).chain([500]).map(|day| day * DAY_MS).collect();
        assert_eq!(kept(&BackupPolicy::default(), &times), (3..10).collect());
    }
}
