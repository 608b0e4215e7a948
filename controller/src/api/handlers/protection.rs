//! Findings and metrics about backups, replicas and automatic restart.

use drover_proto::v1::Finding;
use drover_telemetry::metrics::Scrape;
use drover_types::BackupId;

use crate::api::pipeline::service::Service;
use crate::model::CLUSTER_KEY;
use crate::scheduler::listed;
use crate::session::{ClusterSnapshot, run_blocking};
use crate::workflows::Delay;
use crate::workflows::backup::health::BackupHealth;
use crate::workflows::domain::replica::health::ReplicaHealth;
use crate::workflows::node::failover::health::FailoverHealth;
use crate::workflows::overdue::{self, Overdue, Task};

const NAMED_MAX: usize = 5;

impl Service {
    /// The findings of `doctor`. A cluster that uses neither feature has none.
    pub(in crate::api) fn protection_findings(&self, cluster: &ClusterSnapshot) -> Vec<Finding> {
        let cx = self.context(cluster);
        let backups = backup_findings(BackupHealth::of(cx.world, cx.now.wall_ms));
        [Self::target_findings(cx.world), backups, failover_findings(FailoverHealth::of(&cx))]
            .concat()
    }

    /// Adds the leader's gauges.
    pub(crate) fn protection_metrics(&self, cluster: &ClusterSnapshot, scrape: &mut Scrape) {
        let cx = self.context(cluster);
        let (backups, failover) =
            run_blocking(|| (BackupHealth::of(cx.world, cx.now.wall_ms), FailoverHealth::of(&cx)));
        let replicas = run_blocking(|| ReplicaHealth::of(&cx));
        let help = "The age of the oldest complete replica on a reachable node";
        scrape.add(
            "drover_cluster_replica_age_seconds",
            help,
            &[],
            f64::from(replicas.age_max_seconds),
        );
        let counts = [
            (
                "drover_cluster_replicated_domains",
                "Domains with a replica policy and local disks",
                replicas.domains,
            ),
            (
                "drover_cluster_late_replicas",
                "Domains whose replica cannot be updated, or is older than two intervals",
                replicas.late,
            ),
            (
                "drover_cluster_overdue_backups",
                "Domains whose last good backup is older than two intervals of their schedule",
                backups.overdue.len(),
            ),
            (
                "drover_cluster_damaged_backups",
                "Backups that have failed verification",
                backups.damaged.len(),
            ),
            (
                "drover_cluster_failover_held",
                "Lost nodes whose automatic restart holds",
                failover.held.len(),
            ),
            (
                "drover_cluster_failover_waiting_domains",
                "Domains of fenced nodes that have not restarted yet",
                failover.waiting,
            ),
            (
                "drover_cluster_failover_unplaceable_domains",
                "Domains with automatic restart that would not fit after the loss of the largest node",
                failover.unplaceable.map_or(0, |(_, count)| count),
            ),
        ];
        for (name, help, count) in counts {
            scrape.add(name, help, &[], count as f64);
        }
        let help = "The greatest age of a scheduled domain's last good backup";
        scrape.add(
            "drover_cluster_backup_age_seconds",
            help,
            &[],
            backups.age_max_ms as f64 / 1000.0,
        );
        for (id, row) in &cx.world.backups.targets {
            let fails = row
                .value
                .target
                .as_ref()
                .is_some_and(|target| !target.cluster_state_error.is_empty());
            let help =
                "1 if the last attempt to store the cluster's state in the target has failed";
            scrape.add("drover_backup_target_failing", help, &[("drover_target_name", id)], fails);
        }
    }
}

fn backup_findings(health: BackupHealth) -> Vec<Finding> {
    let mut findings = Vec::new();
    if !health.overdue.is_empty() {
        let names = listed(health.overdue.iter().map(|id| id.name()), NAMED_MAX, ", ");
        let advice =
            "see why with vpsctl backup list --domain NAME, and try vpsctl backup create NAME";
        findings.push(
            Finding::new("backups", format!("no good backup for two intervals: {names}"))
                .fail(advice),
        );
    } else if health.scheduled > 0 {
        let message =
            format!("none of the {} domains with a schedule is overdue", health.scheduled);
        findings.push(Finding::new("backups", message));
    }
    if !health.damaged.is_empty() {
        let names = listed(health.damaged.iter().map(|id| BackupId::name_of(id)), NAMED_MAX, ", ");
        let advice = "make new backups of their domains, then delete the damaged ones";
        findings.push(Finding::new("backups", format!("damaged: {names}")).fail(advice));
    }
    findings
}

fn failover_findings(health: FailoverHealth) -> Vec<Finding> {
    let mut findings = Vec::new();
    if !health.held.is_empty() {
        let names = listed(health.held.iter().map(|id| id.name()), NAMED_MAX, ", ");
        let advice = "repair the network; if the nodes are really down, raise failover.lost-nodes-max or clear \
                      failover.paused with vpsctl cluster policy set";
        findings.push(
            Finding::new("failover", format!("automatic restart holds for {names}")).fail(advice),
        );
    }
    if !health.unprotected.is_empty() {
        let lines = health.unprotected.iter().map(|(id, why)| format!("{} ({why})", id.name()));
        let message =
            format!("would not restart automatically: {}", listed(lines, NAMED_MAX, ", "));
        let advice = "move their disks to Ceph, or give them the failover mode rebuild and either \
             a replica, or a backup schedule and a current backup (vpsctl backup create NAME)";
        findings.push(Finding::new("failover", message).warn_if(true, advice));
    }
    match health.unplaceable {
        Some((node, count)) => {
            let message = format!(
                "the loss of {} would leave {count} of its domains without capacity",
                node.name()
            );
            findings
                .push(Finding::new("failover", message).warn_if(true, "add or uncordon a node"));
        }
        None if health.opted_in > health.unprotected.len() => {
            findings.push(Finding::new(
                "failover",
                "the cluster can absorb the loss of its largest node",
            ));
        }
        None => {}
    }
    findings
}

impl Service {
    /// All work that is due and not done.
    pub(in crate::api) fn overdue_work(&self, cluster: &ClusterSnapshot) -> Vec<Overdue> {
        let mut found = overdue::find(&self.context(cluster), &cluster.view);
        // This stops the schedule before it can record a refusal.
        if let Err(refusal) = self.check_disk_space()
            && !cluster.world.backups.targets.is_empty()
        {
            let delay = Delay::blocked(refusal.to_string());
            found.push(Overdue::new(Task::Backup, CLUSTER_KEY.into(), delay));
        }
        found
    }
}
