//! Parsers for backup, replica and failover policies, and for the periods of a backup target.

use std::{ops::RangeInclusive, time::Duration};

use drover_proto::v1::{BackupPolicy, FailoverMode, FailoverPolicy, ReplicaPolicy};
use drover_types::DayHours;

use super::{
    backup_target, bytes, lifetime,
    settings::{checked, count, of_key},
};
use crate::args::proto_duration;

const MINUTE: u64 = 60;
const HOUR: u64 = 60 * MINUTE;
const DAY: u64 = 24 * HOUR;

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

/// The value of `--backup`, `--replica` or `--failover`.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum PolicyChoice<T> {
    Off,
    /// The domain follows its plan's policy.
    Plan,
    Own(T),
}

impl<T: Default> PolicyChoice<T> {
    /// A domain's field, in which an empty policy overrides the plan's.
    pub(crate) fn for_domain(self) -> Option<T> {
        match self {
            Self::Off => Some(T::default()),
            Self::Plan => None,
            Self::Own(policy) => Some(policy),
        }
    }

    /// A plan's field, in which an absent policy would keep the previous version's.
    pub(crate) fn for_plan(self, flag: &str) -> Result<T, String> {
        self.for_domain()
            .ok_or_else(|| format!("{flag}: \"plan\" applies only to a domain; use off"))
    }
}

fn choice<T>(text: &str, own: fn(&str) -> Result<T, String>) -> Result<PolicyChoice<T>, String> {
    match text {
        "off" => Ok(PolicyChoice::Off),
        "plan" => Ok(PolicyChoice::Plan),
        text => own(text).map(PolicyChoice::Own),
    }
}

/// `off`, `plan`, or settings such as `target=offsite,every=1d,daily=7`.
pub(crate) fn backup(text: &str) -> Result<PolicyChoice<BackupPolicy>, String> {
    choice(text, backup_settings)
}

/// `off`, `plan`, or a mode with an optional priority, such as `restart,priority=10`.
pub(crate) fn failover(text: &str) -> Result<PolicyChoice<FailoverPolicy>, String> {
    choice(text, failover_settings)
}

/// `off`, `plan`, or settings such as `every=1m,bandwidth=50MiB,max-age=1h`.
pub(crate) fn replica(text: &str) -> Result<PolicyChoice<ReplicaPolicy>, String> {
    choice(text, replica_settings)
}

fn replica_settings(text: &str) -> Result<ReplicaPolicy, String> {
    let (mut policy, mut seen) = (ReplicaPolicy::default(), Vec::new());
    for part in text.split(',') {
        let (key, value) = part.split_once('=').unwrap_or_default();
        let time =
            |range, accepted| of_key(key, period(value, range, accepted)).map(proto_duration);
        match key {
            _ if seen.contains(&key) => return Err(format!("\"{key}\" is given twice")),
            "every" => policy.interval = Some(time(MINUTE..=DAY, "1m to 1d")?),
            "max-age" => policy.max_age = Some(time(2 * MINUTE..=31 * DAY, "2m to 31d")?),
            "bandwidth" => policy.bytes_per_second = of_key(key, bytes(value))?,
            _ => {
                return Err(format!(
                    "unknown setting \"{part}\"; accepted: off, plan, or every=, bandwidth= and \
                     max-age=, such as every=1m"
                ));
            }
        }
        seen.push(key);
    }
    policy.interval.map(|_| policy).ok_or_else(|| "every: is required, such as every=1m".to_owned())
}

fn backup_settings(text: &str) -> Result<BackupPolicy, String> {
    let (mut policy, mut seen) = (BackupPolicy::default(), Vec::new());
    for part in text.split(',') {
        let (key, value) = part.split_once('=').unwrap_or_default();
        match key {
            _ if seen.contains(&key) => return Err(format!("\"{key}\" is given twice")),
            "target" => policy.target = of_key(key, backup_target(value))?,
            "every" => {
                policy.interval = Some(proto_duration(of_key(
                    key,
                    period(value, MINUTE..=31 * DAY, "1m to 31d"),
                )?))
            }
            "window" => {
                policy.window = of_key(key, checked(value.parse::<DayHours>()))?.to_string();
            }
            "last" => policy.keep_last = count(key, value)?,
            "daily" => policy.keep_daily = count(key, value)?,
            "weekly" => policy.keep_weekly = count(key, value)?,
            "monthly" => policy.keep_monthly = count(key, value)?,
            "manual" => policy.keep_manual = Some(count(key, value)?),
            _ => {
                return Err(format!(
                    "unknown setting \"{part}\"; accepted: off, plan, or target=, every=, window=, \
                     last=, daily=, weekly=, monthly= and manual=, such as target=offsite,every=1d"
                ));
            }
        }
        seen.push(key);
    }
    if policy.target.is_empty() {
        return Err("target: is required, such as target=offsite".to_owned());
    }
    // The API would read this as the default, daily=7.
    let kept = [policy.keep_last, policy.keep_daily, policy.keep_weekly, policy.keep_monthly];
    let is_rule = |key: &&str| ["last", "daily", "weekly", "monthly"].contains(key);
    if kept == [0; 4] && seen.iter().any(is_rule) {
        return Err("one of last=, daily=, weekly= and monthly= must be at least 1".to_owned());
    }
    if !policy.window.is_empty() && policy.interval.is_none() {
        return Err("window: needs a schedule, such as every=1d".to_owned());
    }
    Ok(policy)
}

fn failover_settings(text: &str) -> Result<FailoverPolicy, String> {
    let (mode, priority) = text.split_once(",priority=").unwrap_or((text, "0"));
    let mode = match mode {
        "restart" => FailoverMode::Restart,
        "rebuild" => FailoverMode::Rebuild,
        _ => {
            return Err("accepted: off, plan, restart or rebuild; the last two optionally with a \
                        priority, such as restart,priority=10"
                .to_owned());
        }
    };
    Ok(FailoverPolicy { mode: mode.into(), priority: count("priority", priority)? })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn off_is_an_empty_policy_and_plan_an_absent_one() {
        let off = || backup("off").unwrap();
        assert_eq!(off().for_domain(), Some(BackupPolicy::default()));
        assert_eq!(off().for_plan("--backup"), Ok(BackupPolicy::default()));
        assert_eq!(failover("plan").unwrap().for_domain(), None);
        assert!(failover("plan").unwrap().for_plan("--failover").is_err());
    }

    #[test]
    fn a_refused_policy_says_why() {
        for (text, expected) in [
            ("", "unknown setting \"\""),
            ("offsite", "unknown setting \"offsite\""),
            ("every=1d", "target: is required"),
            ("target=", "target: is empty"),
            ("target=a,every=1w", "every: accepted: 1m to 31d"),
            ("target=a,every=32d", "every: accepted: 1m to 31d"),
            ("target=a,daily=0", "one of last=, daily="),
            ("target=a,daily=-1", "daily: a whole number"),
            ("target=a,daily=1,daily=2", "\"daily\" is given twice"),
            ("target=a,every=1d,window=night", "window: accepted: "),
            ("target=a,window=01:00-06:00", "window: needs a schedule"),
        ] {
            let refused = backup(text).unwrap_err();
            assert!(refused.starts_with(expected), "\"{text}\": {refused}");
        }
        for text in
            ["", "1m", "every=30s", "max-age=1h", "every=1m,every=2m", "every=1m,bandwidth=x"]
        {
            assert!(replica(text).is_err(), "{text}");
        }
        for text in ["", "on", "off,priority=1", "restart,first", "rebuild,priority=high"] {
            assert!(failover(text).is_err(), "{text}");
        }
    }
}
