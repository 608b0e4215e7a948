//! Reports background work that is due and does not happen.
//!
//! The checks compare the rows with what should have happened by now. They do not rely on the code
//! that does the work, so they also find work that was refused, whose transaction failed, or that was
//! never attempted. Each result becomes a `doctor` finding, and one event for as long as it lasts.
//!
//! New background work gets a [`Task`], for which the compiler requires a check and advice. A test
//! fails for a reconcile step or background loop that names neither a task nor its own report.
//!
//! - `checks`: finds the delays of each task
//! - `monitor`: writes the events

mod checks;
mod monitor;

use drover_proto::v1::Finding;
pub use monitor::OverdueMonitor;

use super::base::context::Context;
use super::base::delay::Delay;
use crate::model::OverdueRecord;
use crate::scheduler::listed;
use crate::store::View;

/// The number of subjects that a finding names.
const NAMED_MAX: usize = 5;

macro_rules! tasks {
    ($($task:ident: $name:literal, $check:literal, $is_error:literal, $title:literal, $advice:literal;)*) => {
        /// A kind of background work.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum Task {
            $(#[doc = $title] $task,)*
        }

        impl Task {
            const ALL: &[Self] = &[$(Self::$task,)*];

            const fn wording(self) -> Wording {
                match self {
                    $(Self::$task => Wording {
                        name: $name, check: $check, is_error: $is_error, title: $title, advice: $advice,
                    },)*
                }
            }
        }
    };
}

/// The texts of a task.
struct Wording {
    /// The event's `data.task`, which programs match.
    name: &'static str,
    /// The name of the finding's check.
    check: &'static str,
    is_error: bool,
    title: &'static str,
    /// `NAME` stands for the subject's id.
    advice: &'static str,
}

tasks! {
    Backup: "backup", "backups", false, "a scheduled backup was not made",
        "remove the cause; the schedule then retries, and vpsctl backup list shows the result";
    Verification: "verification", "backups", false, "backups were not verified in time",
        "check the target and the node, then run vpsctl backup verify BACKUP";
    Pruning: "pruning", "backups", false, "backups cannot be deleted",
        "repair the target, or delete the damaged backup that the reason names";
    BackupDates: "backup-dates", "backups", false, "backups that are dated in the future are ignored",
        "if the leader's clock is right, delete them with vpsctl backup delete BACKUP";
    ClusterState: "cluster-state", "backups", true, "the cluster's state was not stored",
        "repair the target, or correct it with vpsctl backup target update";
    UsageHour: "usage-hour", "usage", true, "usage hours are not being closed",
        "correct the clocks of the controllers and nodes, and check the leader's log";
    Charges: "charges", "usage", true, "changes of priced resources are not being recorded",
        "check the leader's log and disk, and review these tenants' statements";
    Webhook: "webhook", "webhooks", false, "a webhook has undelivered events",
        "fix the receiver, then run: vpsctl webhook retry NAME";
    CatalogRefresh: "catalog-refresh", "catalog", false, "a catalogue image was not refreshed",
        "remove the cause, then run: vpsctl image pull NAME";
    Deletion: "deletion", "deletions", false, "a domain was not deleted",
        "bring its node back or declare it dead; a deletion that is on hold needs a new termination";
    Garbage: "garbage", "deletions", false, "deleted data is still on a node",
        "read the log of the node's agent, and run: vpsctl doctor --node NAME";
    TrafficAction: "traffic-action", "traffic", false, "a traffic threshold was not applied",
        "check that usage hours are closed, and that the domain's node reports usage";
    Restart: "restart", "failover", true, "a domain was not restarted automatically",
        "bring its node back; if that is off, run vpsctl node declare-dead, then vpsctl node rebuild";
    Replica: "replica", "replicas", false, "a replica is not up to date",
        "check both nodes and their pools, or raise the policy's interval or bandwidth; updates resume by themselves";
    PlanPolicy: "plan", "plans", false, "the cluster does not know a domain's plan version",
        "create or update the plan as it was sold, then run: vpsctl vps change-plan NAME PLAN";
    Clock: "clock", "clock", true, "the leader's clock agrees with no node",
        "run an NTP client on all hosts and controllers: timedatectl set-ntp true";
    Cleanup: "cleanup", "cleanup", false, "old events and audit entries are not being removed",
        "check the leader's log and disk";
}

/// Work on one subject that is due and not done.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Overdue {
    /// The kind of work.
    pub task: Task,
    /// A resource name, or `cluster`.
    pub subject: String,
    /// Tells apart several pieces of work on the subject; usually empty.
    pub item: String,
    /// Why it is not done.
    pub delay: Delay,
}

impl Overdue {
    /// The only work of this task on the subject.
    #[must_use]
    pub fn new(task: Task, subject: String, delay: Delay) -> Self {
        Self { task, subject, item: String::new(), delay }
    }

    fn key(&self) -> String {
        format!("{} {} {}", self.task.wording().name, self.subject, self.item)
    }
}

/// All work that is due and not done, including work that is not late yet. Reads whole tables.
#[must_use]
pub fn find(cx: &Context<'_>, view: &View) -> Vec<Overdue> {
    Task::ALL.iter().flat_map(|task| checks::find(cx, view, *task)).collect()
}

/// One finding for each task that is blocked, or has had its event.
#[must_use]
pub fn findings(view: &View, found: &[Overdue]) -> Vec<Finding> {
    let is_late = |one: &&Overdue| {
        one.delay.patience_ms == 0 || view.get::<OverdueRecord>(&one.key()).is_some()
    };
    let finding = |task: &Task| {
        let late: Vec<_> = found.iter().filter(|one| one.task == *task).filter(is_late).collect();
        let Wording { check, is_error, title, advice, .. } = task.wording();
        let advice = match late.as_slice() {
            [] => return None,
            [one] => advice.replace("NAME", one.subject.rsplit('/').next().unwrap_or_default()),
            _ => advice.to_owned(),
        };
        let lines = late.iter().map(|one| format!("{} ({})", one.subject, one.delay.reason));
        let finding = Finding::new(check, format!("{title}: {}", listed(lines, NAMED_MAX, ", ")));
        Some(finding.warn_if(true, &advice).fail_if(is_error, &advice))
    };
    Task::ALL.iter().filter_map(finding).collect()
}
