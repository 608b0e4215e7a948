//! Backup, replica and failover policies, as their flags take them.

use std::time::Duration;

use drover_proto::v1::{
    BackupPolicy, DomainSpec, FailoverMode, FailoverPolicy, Plan, ReplicaPolicy, ReplicaStatus,
};
use drover_types::format_size;

use crate::out::human::{enum_name, period, short, time};

/// `target=offsite,every=1d,daily=7`, or `off`. Tenants do not see the target.
pub(super) fn backup(policy: &BackupPolicy) -> String {
    if *policy == BackupPolicy::default() {
        return "off".to_owned();
    }
    let kept = |count: u32| (count > 0).then(|| count.to_string());
    let settings = [
        ("target", Some(short(&policy.target).to_owned()).filter(|target| !target.is_empty())),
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

/// The domain's backup policy or else its plan's; empty if it has neither.
pub(super) fn domain_backup(spec: &DomainSpec, plan: Option<&Plan>) -> String {
    match (&spec.backup, plan.and_then(|plan| plan.backup.as_ref())) {
        (Some(own), _) => backup(own),
        // Its only setting is the target.
        (None, Some(inherited)) if *inherited == BackupPolicy::default() => {
            "as in its plan".to_owned()
        }
        (None, Some(inherited)) => format!("{} (from its plan)", backup(inherited)),
        (None, None) => String::new(),
    }
}

/// The domain's failover policy or else its plan's, and whether automatic restart is in force.
pub(super) fn domain_failover(spec: &DomainSpec, plan: Option<&Plan>, is_ready: bool) -> String {
    let Some(policy) = spec.failover.or_else(|| plan?.failover) else {
        // The caller may not read the plan.
        return if is_ready { "as in its plan: ready" } else { "" }.to_owned();
    };
    let source = if spec.failover.is_none() { " (from its plan)" } else { "" };
    let state = match policy.mode() {
        FailoverMode::Unspecified => "",
        _ if is_ready => ": ready",
        _ => ": not ready (see vpsctl doctor)",
    };
    format!("{}{source}{state}", failover(policy))
}

/// `every=1m,max-age=1h`, or `off`.
pub(super) fn replica(policy: &ReplicaPolicy) -> String {
    let Some(interval) = &policy.interval else { return "off".to_owned() };
    let bandwidth = match policy.bytes_per_second {
        0 => String::new(),
        bytes => format!(",bandwidth={}", format_size(bytes).replace(' ', "")),
    };
    let max_age = policy.max_age.map(|age| format!(",max-age={}", period(&age)));
    format!("every={}{bandwidth}{}", period(interval), max_age.unwrap_or_default())
}

/// The domain's replica policy or else its plan's; empty if it has neither.
pub(super) fn domain_replication(spec: &DomainSpec, plan: Option<&Plan>) -> String {
    let inherited = || Some(format!("{} (from its plan)", replica(&plan?.replica?)));
    spec.replica.as_deref().map(replica).or_else(inherited).unwrap_or_default()
}

/// The state, node and age of a domain's replica.
pub(super) fn replica_status(status: &ReplicaStatus) -> String {
    let node = match (short(&status.previous_node), short(&status.node)) {
        (_, "") => None,
        ("", node) => Some(format!("on {node}")),
        (previous, node) => Some(format!("moving from {previous} to {node}")),
    };
    let size = |bytes: u64| (bytes > 0).then(|| format_size(bytes));
    let parts = [
        Some(if status.ready { "ready" } else { "not ready" }.to_owned()),
        node,
        status
            .age_seconds
            .map(|age| format!("{} old", time(Duration::from_secs(age.max(1).into())))),
        size(status.sent_bytes).map(|size| format!("last update {size}")),
        size(status.copied_bytes).map(|size| format!("{size} of the next received")),
        Some(status.error.clone()).filter(|error| !error.is_empty()),
    ];
    parts.into_iter().flatten().collect::<Vec<_>>().join(", ")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::parse::protection as parse;

    /// Users copy a policy from the page to another domain or plan.
    #[test]
    fn a_policy_is_shown_as_it_is_typed() {
        for text in [
            "off",
            "target=nas",
            "target=nas,every=90m,last=3",
            "target=nas,every=1d,window=01:00-06:00,last=1,daily=2,weekly=3,monthly=4,manual=0",
        ] {
            assert_eq!(backup(&parse::backup(text).unwrap().for_plan(None).unwrap()), text);
        }
        for text in ["off", "every=1m", "every=5m,bandwidth=50MiB,max-age=2h"] {
            assert_eq!(replica(&parse::replica(text).unwrap().for_plan(None).unwrap()), text);
        }
        for text in ["off", "restart", "rebuild,priority=10"] {
            assert_eq!(failover(parse::failover(text).unwrap().for_plan(None).unwrap()), text);
        }
    }

    #[test]
    fn a_plans_policies_are_shown_unless_the_domain_has_its_own() {
        let plan = Plan {
            backup: parse::backup("target=nas").unwrap().for_domain(None).unwrap(),
            failover: parse::failover("rebuild").unwrap().for_domain(None).unwrap(),
            ..Plan::default()
        };
        let (plan, mut spec) = (Some(&plan), DomainSpec::default());
        assert_eq!(domain_backup(&spec, plan), "target=nas (from its plan)");
        assert!(
            domain_failover(&spec, plan, false).starts_with("rebuild (from its plan): not ready")
        );
        let redacted = Plan { backup: Some(<_>::default()), ..Plan::default() };
        assert_eq!(domain_backup(&spec, Some(&redacted)), "as in its plan");
        assert_eq!(domain_failover(&spec, None, true), "as in its plan: ready");
        assert_eq!(domain_failover(&spec, None, false), "");
        spec.backup = Some(Box::default());
        spec.failover = parse::failover("restart").unwrap().for_domain(None).unwrap();
        assert_eq!(domain_backup(&spec, plan), "off");
        assert_eq!(domain_failover(&spec, plan, true), "restart: ready");
    }
}
