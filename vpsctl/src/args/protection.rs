//! The backup, replica and failover policies of `vpsctl domain` and `vpsctl plan`.

use clap::Args;
use drover_proto::v1::{BackupPolicy, FailoverPolicy, ReplicaPolicy};

use crate::parse::protection::{self, PolicyChoice};

#[derive(Args, Debug)]
pub(crate) struct ProtectionArgs {
    /// The backup policy, replaced as a whole: target=… with comma-separated every=…, window=…,
    /// last=…, daily=…, weekly=…, monthly=…, manual=…; or off; or plan, to follow the domain's plan
    ///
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
    /// restart applies if all disks are in Ceph pools. rebuild also replaces local disks from the
    /// replica or the newest backup, if that is recent, which loses later writes. A higher priority (0 to 1000)
    /// restarts first. Such a guest is paused whenever its node has not reached the controllers for
    /// 30 seconds.
    #[arg(long, value_name = "MODE", value_parser = protection::failover)]
    pub(crate) failover: Option<PolicyChoice<FailoverPolicy>>,
    /// A replica in the ZFS pool of another node: every=… with optional bandwidth=… and max-age=…; or
    /// off, which deletes the replica; or plan, to follow the domain's plan
    ///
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
}
