//! Parsers for backup, replica and failover policies, and for the periods of a backup target.

use std::{ops::RangeInclusive, time::Duration};

use drover_proto::v1::{BackupPolicy, FailoverMode, FailoverPolicy, ReplicaPolicy};
use drover_types::DayHours;

use super::{
    Change, backup_target, bytes,
    change::{Apply, unless_none},
    lifetime,
    settings::{checked, count, of_key},
};
use crate::args::proto_duration;

const MINUTE: u64 = 60;
const HOUR: u64 = 60 * MINUTE;
const DAY: u64 = 24 * HOUR;
/// The API's retention for a policy without rules.
const KEEP_DAILY_DEFAULT: u32 = 7;

/// `--verify-interval`.
pub(crate) fn verify_interval(text: &str) -> Result<Duration, String> {
    period(text, HOUR..=365 * DAY, "1h to 365d")
}

/// `--keep-deleted`.
pub(crate) fn keep_deleted(text: &str) -> Result<Duration, String> {
    period(text, HOUR..=3650 * DAY, "1h to 3650d")
}

/// A duration within the API's range, which `accepted` gives in the units that are typed.
fn period(text: &str, seconds: RangeInclusive<u64>, accepted: &str) -> Result<Duration, String> {
    let period = lifetime(text).ok().filter(|period| seconds.contains(&period.as_secs()));
    period.ok_or_else(|| format!("accepted: {accepted}, as a number with m, h or d"))
}

/// A backup, replica or failover policy.
pub(crate) trait Policy: Default {
    const FLAG: &'static str;

    /// Checks the policy that has resulted from these settings.
    fn check(&self, settings: &str) -> Result<(), String>;
}

/// The value of `--backup`, `--replica` or `--failover`.
#[derive(Clone, Debug)]
pub(crate) enum PolicyChoice<T> {
    Off,
    /// The domain follows its plan's policy.
    Plan,
    Own(Change<T>),
}

impl<T: Policy> PolicyChoice<T> {
    /// A domain's field, in which an empty policy overrides the plan's. `current` is the policy in force.
    pub(crate) fn for_domain(&self, current: Option<T>) -> Result<Option<T>, String> {
        match self {
            Self::Off => Ok(Some(T::default())),
            Self::Plan => Ok(None),
            Self::Own(change) => {
                let policy = change.applied_to(current)?;
                of_key(T::FLAG, policy.check(change.text()))?;
                Ok(Some(policy))
            }
        }
    }

    /// A plan's field, in which an absent policy would keep the previous version's.
    pub(crate) fn for_plan(&self, current: Option<T>) -> Result<T, String> {
        self.for_domain(current)?
            .ok_or_else(|| format!("{}: \"plan\" applies only to a domain; use off", T::FLAG))
    }
}

fn choice<T: Default>(text: &str, apply: Apply<T>) -> Result<PolicyChoice<T>, String> {
    match text {
        "off" => Ok(PolicyChoice::Off),
        "plan" => Ok(PolicyChoice::Plan),
        text => Change::new(text, apply).map(PolicyChoice::Own),
    }
}

/// `off`, `plan`, or settings such as `target=offsite,every=1d,daily=7`.
pub(crate) fn backup(text: &str) -> Result<PolicyChoice<BackupPolicy>, String> {
    choice(text, apply_backup)
}

/// `off`, `plan`, or a mode, a priority or both, such as `restart,priority=10`.
pub(crate) fn failover(text: &str) -> Result<PolicyChoice<FailoverPolicy>, String> {
    choice(text, apply_failover)
}

/// `off`, `plan`, or settings such as `every=1m,bandwidth=50MiB,max-age=1h`.
pub(crate) fn replica(text: &str) -> Result<PolicyChoice<ReplicaPolicy>, String> {
    choice(text, apply_replica)
}

fn optional_period(
    key: &str,
    value: &str,
    seconds: RangeInclusive<u64>,
    accepted: &str,
) -> Result<Option<prost_types::Duration>, String> {
    of_key(key, unless_none(value, |value| period(value, seconds, accepted).map(proto_duration)))
}

fn apply_replica(policy: &mut ReplicaPolicy, text: &str) -> Result<(), String> {
    let mut seen = Vec::new();
    for part in text.split(',') {
        let (key, value) = part.split_once('=').unwrap_or_default();
        match key {
            _ if seen.contains(&key) => return Err(format!("\"{key}\" is given twice")),
            "every" => policy.interval = optional_period(key, value, MINUTE..=DAY, "1m to 1d")?,
            "max-age" => {
                policy.max_age = optional_period(key, value, 2 * MINUTE..=31 * DAY, "2m to 31d")?;
            }
            "bandwidth" => {
                policy.bytes_per_second = of_key(key, unless_none(value, bytes))?.unwrap_or(0);
            }
            _ => {
                return Err(format!(
                    "unknown setting \"{part}\"; accepted: off, plan, or every=, bandwidth= and \
                     max-age=, such as every=1m"
                ));
            }
        }
        seen.push(key);
    }
    Ok(())
}

impl Policy for ReplicaPolicy {
    const FLAG: &'static str = "--replica";

    fn check(&self, _: &str) -> Result<(), String> {
        match self.interval {
            Some(_) => Ok(()),
            None => Err("every: is required, such as every=1m".to_owned()),
        }
    }
}

fn has_retention(policy: &BackupPolicy) -> bool {
    [policy.keep_last, policy.keep_daily, policy.keep_weekly, policy.keep_monthly] != [0; 4]
}

fn names_retention(settings: &str) -> bool {
    let mut keys = settings.split(',').filter_map(|part| part.split_once('='));
    keys.any(|(key, _)| matches!(key, "last" | "daily" | "weekly" | "monthly"))
}

fn apply_backup(policy: &mut BackupPolicy, text: &str) -> Result<(), String> {
    // An existing policy's first rule would otherwise end its default.
    if !policy.target.is_empty() && !has_retention(policy) && names_retention(text) {
        policy.keep_daily = KEEP_DAILY_DEFAULT;
    }
    let mut seen = Vec::new();
    for part in text.split(',') {
        let (key, value) = part.split_once('=').unwrap_or_default();
        let kept = || unless_none(value, |value| count(key, value));
        match key {
            _ if seen.contains(&key) => return Err(format!("\"{key}\" is given twice")),
            "target" => policy.target = of_key(key, backup_target(value))?,
            "every" => {
                policy.interval = optional_period(key, value, MINUTE..=31 * DAY, "1m to 31d")?;
            }
            "window" => {
                let hours = unless_none(value, |value| checked(value.parse::<DayHours>()));
                policy.window =
                    of_key(key, hours)?.map(|hours| hours.to_string()).unwrap_or_default();
            }
            "last" => policy.keep_last = kept()?.unwrap_or(0),
            "daily" => policy.keep_daily = kept()?.unwrap_or(0),
            "weekly" => policy.keep_weekly = kept()?.unwrap_or(0),
            "monthly" => policy.keep_monthly = kept()?.unwrap_or(0),
            "manual" => policy.keep_manual = kept()?,
            _ => {
                return Err(format!(
                    "unknown setting \"{part}\"; accepted: off, plan, or target=, every=, window=, \
                     last=, daily=, weekly=, monthly= and manual=, such as target=offsite,every=1d"
                ));
            }
        }
        seen.push(key);
    }
    Ok(())
}

impl Policy for BackupPolicy {
    const FLAG: &'static str = "--backup";

    fn check(&self, settings: &str) -> Result<(), String> {
        if self.target.is_empty() {
            return Err("target: is required, such as target=offsite".to_owned());
        }
        // The API would read this as the default.
        if !has_retention(self) && names_retention(settings) {
            return Err("one of last=, daily=, weekly= and monthly= must be at least 1".to_owned());
        }
        if !self.window.is_empty() && self.interval.is_none() {
            return Err(
                "window: needs a schedule, such as every=1d; or pass window=none".to_owned()
            );
        }
        Ok(())
    }
}

fn apply_failover(policy: &mut FailoverPolicy, text: &str) -> Result<(), String> {
    for (index, part) in text.split(',').enumerate() {
        match (index, part, part.strip_prefix("priority=")) {
            (0, "restart", _) => policy.set_mode(FailoverMode::Restart),
            (0, "rebuild", _) => policy.set_mode(FailoverMode::Rebuild),
            (_, _, Some(value)) => {
                policy.priority =
                    unless_none(value, |value| count("priority", value))?.unwrap_or(0);
            }
            _ => {
                return Err(
                    "accepted: off, plan, restart or rebuild; the last two optionally with a \
                            priority, such as restart,priority=10"
                        .to_owned(),
                );
            }
        }
    }
    Ok(())
}

impl Policy for FailoverPolicy {
    const FLAG: &'static str = "--failover";

    fn check(&self, _: &str) -> Result<(), String> {
        match self.mode() {
            FailoverMode::Unspecified => {
                Err("priority: needs a mode, such as restart,priority=10".to_owned())
            }
            _ => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The policy of a new plan.
    fn new<T: Policy>(choice: Result<PolicyChoice<T>, String>) -> Result<T, String> {
        choice?.for_plan(None)
    }

    #[test]
    fn off_is_an_empty_policy_and_plan_an_absent_one() {
        assert_eq!(backup("off").unwrap().for_domain(None), Ok(Some(BackupPolicy::default())));
        assert_eq!(new(backup("off")), Ok(BackupPolicy::default()));
        assert_eq!(failover("plan").unwrap().for_domain(None), Ok(None));
        assert!(new(failover("plan")).is_err());
    }

    #[test]
    fn a_policy_keeps_the_settings_that_are_not_named() {
        for (stored, given, expected) in [
            ("target=a,every=1d,monthly=12", "every=6h", "target=a,every=6h,monthly=12"),
            ("target=a,last=2,manual=0", "target=b,manual=none", "target=b,last=2"),
            ("target=a,every=1d", "weekly=4", "target=a,every=1d,daily=7,weekly=4"),
            ("target=a,daily=3,weekly=4", "daily=none", "target=a,weekly=4"),
            ("off", "target=a,last=2", "target=a,last=2"),
        ] {
            let changed = backup(given).unwrap().for_plan(new(backup(stored)).ok());
            assert_eq!(changed.unwrap(), new(backup(expected)).unwrap(), "{given}");
        }
        let stored = new(replica("every=1m,bandwidth=9MiB,max-age=2h")).ok();
        let changed = replica("every=5m,bandwidth=none").unwrap().for_plan(stored);
        assert_eq!(changed, new(replica("every=5m,max-age=2h")));
        let stored = new(failover("restart,priority=9")).ok();
        for (given, expected) in [("rebuild", "rebuild,priority=9"), ("priority=none", "restart")] {
            assert_eq!(failover(given).unwrap().for_plan(stored), new(failover(expected)));
        }
    }

    #[test]
    fn a_refused_policy_says_why() {
        for (text, expected) in [
            ("", "unknown setting \"\""),
            ("offsite", "unknown setting \"offsite\""),
            ("every=1d", "--backup: target: is required"),
            ("target=", "target: is empty"),
            ("target=a,every=1w", "every: accepted: 1m to 31d"),
            ("target=a,every=32d", "every: accepted: 1m to 31d"),
            ("target=a,daily=0", "--backup: one of last=, daily="),
            ("target=a,daily=-1", "daily: a whole number"),
            ("target=a,daily=1,daily=2", "\"daily\" is given twice"),
            ("target=a,every=1d,window=night", "window: accepted: "),
            ("target=a,window=01:00-06:00", "--backup: window: needs a schedule"),
        ] {
            let refused = new(backup(text)).unwrap_err();
            assert!(refused.starts_with(expected), "\"{text}\": {refused}");
        }
        for text in
            ["", "1m", "every=30s", "max-age=1h", "every=1m,every=2m", "every=1m,bandwidth=x"]
        {
            assert!(new(replica(text)).is_err(), "{text}");
        }
        for text in
            ["", "on", "off,priority=1", "priority=1", "restart,first", "rebuild,priority=high"]
        {
            assert!(new(failover(text)).is_err(), "{text}");
        }
    }
}
