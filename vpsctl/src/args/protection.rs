//! The backup, replica and failover policies of `vpsctl domain` and `vpsctl plan`.

use clap::Args;
use drover_proto::v1::{BackupPolicy, DomainSpec, FailoverPolicy, Plan, ReplicaPolicy};

use crate::parse::protection::{self, PolicyChoice};

#[derive(Args, Debug)]
pub(crate) struct ProtectionArgs {
    /// The backup policy: target=… with comma-separated every=…, window=…,
    /// last=…, daily=…, weekly=…, monthly=…, manual=…; or off; or plan, to follow the domain's plan
    ///
    /// An omitted setting is kept, and the value none removes one.
    /// every= is the time between backups, such as 6h or 1d; without it there is no schedule.
    /// window= is a daily period in UTC in which they start, such as 01:00-06:00. last= keeps that
    /// many of the newest backups; daily=, weekly= and monthly= keep the last backup of that many
    /// days, weeks and months. Without any of these four, daily=7 applies. manual= is the number of
    /// unscheduled backups that a tenant may keep, 3 by default. Backups that a new policy no longer
    /// keeps are deleted after 7 days.
    #[arg(long, value_name = "SETTINGS", value_parser = protection::backup)]
    pub(crate) backup: Option<PolicyChoice<BackupPolicy>>,
    /// Automatic restart after the loss of a node: restart or rebuild, optionally with ,priority=N;
    /// or off; or plan, to follow the domain's plan
    ///
    /// An omitted mode or priority is kept.
    /// restart applies if all disks are in Ceph pools. rebuild also replaces local disks from the
    /// replica or the newest backup, if that is recent, which loses later writes. A higher priority (0 to 1000)
    /// restarts first. Such a guest is paused whenever its node has not reached the controllers for
    /// 30 seconds.
    #[arg(long, value_name = "MODE", value_parser = protection::failover)]
    pub(crate) failover: Option<PolicyChoice<FailoverPolicy>>,
    /// A replica in the ZFS pool of another node: every=… with optional bandwidth=… and max-age=…; or
    /// off, which deletes the replica; or plan, to follow the domain's plan
    ///
    /// An omitted setting is kept, and the value none removes one.
    /// every= is the time between updates, from 1m to 1d. bandwidth= limits them to a size per
    /// second, such as 50MiB. With --failover rebuild, the domain restarts from a replica that is
    /// younger than max-age=: by default 1h, or three intervals if that is longer.
    #[arg(long, value_name = "SETTINGS", value_parser = protection::replica)]
    pub(crate) replica: Option<PolicyChoice<ReplicaPolicy>>,
}

impl ProtectionArgs {
    /// The first flag that is given.
    pub(crate) fn given(&self) -> Option<&'static str> {
        let backup = self.backup.as_ref().map(|_| "--backup");
        let replica = self.replica.as_ref().map(|_| "--replica");
        backup.or(replica).or_else(|| self.failover.as_ref().map(|_| "--failover"))
    }

    /// Changes a domain's policies, and returns their paths. A domain that has followed its plan starts
    /// from the plan's policy.
    pub(crate) fn apply(
        &self,
        spec: &mut DomainSpec,
        plan: Option<&Plan>,
    ) -> Result<Vec<&'static str>, String> {
        let mut paths = Vec::new();
        if let Some(choice) = &self.backup {
            let current = spec.backup.as_deref().or_else(|| plan?.backup.as_ref()).cloned();
            spec.backup = choice.for_domain(current)?.map(Box::new);
            paths.push("spec.backup");
        }
        if let Some(choice) = &self.replica {
            let current = spec.replica.as_deref().copied().or_else(|| plan?.replica);
            spec.replica = choice.for_domain(current)?.map(Box::new);
            paths.push("spec.replica");
        }
        if let Some(choice) = &self.failover {
            spec.failover = choice.for_domain(spec.failover.or_else(|| plan?.failover))?;
            paths.push("spec.failover");
        }
        Ok(paths)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_domains_first_policy_starts_from_its_plans() {
        let backup = protection::backup("target=nas,monthly=12").unwrap().for_plan(None).ok();
        let (plan, mut spec) = (Plan { backup, ..Plan::default() }, DomainSpec::default());
        let args = ProtectionArgs {
            backup: protection::backup("last=2").ok(),
            failover: None,
            replica: None,
        };
        assert_eq!(args.apply(&mut spec, Some(&plan)).unwrap(), ["spec.backup"]);
        assert_eq!(spec.backup.map(|own| (own.keep_last, own.keep_monthly)), Some((2, 12)));
    }
}
