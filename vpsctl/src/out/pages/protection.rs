//! Backup and failover policies, as the flags `--backup` and `--failover` take them.

use drover_proto::v1::{BackupPolicy, FailoverMode, FailoverPolicy};

use crate::out::human::{enum_name, period, short};

/// `target=offsite,every=1d,daily=7`, or `off`.
pub(super) fn backup(policy: &BackupPolicy) -> String {
    if policy.target.is_empty() {
        return "off".to_owned();
    }
    let kept = |count: u32| (count > 0).then(|| count.to_string());
    let settings = [
        ("target", Some(short(&policy.target).to_owned())),
        ("every", policy.interval.as_ref().map(period)),
        ("window", Some(policy.window.clone()).filter(|window| !window.is_empty())),
        ("last", kept(policy.keep_last)),
        ("daily", kept(policy.keep_daily)),
        ("weekly", kept(policy.keep_weekly)),
        ("monthly", kept(policy.keep_monthly)),
        ("manual", policy.keep_manual.map(|count| count.to_string())),
    ];
    let given = settings.into_iter().filter_map(|(key, value)| Some(format!("{key}={}", value?)));
    given.collect::<Vec<_>>().join(",")
}

/// `restart,priority=10`, or `off`.
pub(super) fn failover(policy: FailoverPolicy) -> String {
    let mode = enum_name(policy.mode().as_str_name(), "FAILOVER_MODE_");
    match (policy.mode(), policy.priority) {
        (FailoverMode::Unspecified, _) => "off".to_owned(),
        (_, 0) => mode,
        (_, priority) => format!("{mode},priority={priority}"),
    }
}

/// A domain's own policy, and whether automatic restart is in force; empty if it has neither.
pub(super) fn domain_failover(policy: Option<FailoverPolicy>, is_ready: bool) -> String {
    let Some(policy) = policy else {
        return if is_ready { "as in its plan: ready" } else { "" }.to_owned();
    };
    let state = match policy.mode() {
        FailoverMode::Unspecified => "",
        _ if is_ready => ": ready",
        _ => ": not ready (see vpsctl doctor)",
    };
    failover(policy) + state
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::parse::protection as parse;

    /// A flag replaces the whole policy, so users copy it from the page and edit it.
    #[test]
    fn a_policy_is_shown_as_it_is_typed() {
        for text in [
            "off",
            "target=nas",
            "target=nas,every=90m,last=3",
            "target=nas,every=1d,window=01:00-06:00,last=1,daily=2,weekly=3,monthly=4,manual=0",
        ] {
            assert_eq!(backup(&parse::backup(text).unwrap().for_domain().unwrap()), text);
        }
        for text in ["off", "restart", "rebuild,priority=10"] {
            assert_eq!(failover(parse::failover(text).unwrap().for_domain().unwrap()), text);
        }
    }

    #[test]
    fn readiness_is_shown_also_for_a_plans_policy() {
        let own = parse::failover("restart").unwrap().for_domain();
        assert_eq!(domain_failover(own, true), "restart: ready");
        assert!(domain_failover(own, false).starts_with("restart: not ready"));
        assert_eq!(domain_failover(None, true), "as in its plan: ready");
        assert_eq!(domain_failover(None, false), "");
    }
}
