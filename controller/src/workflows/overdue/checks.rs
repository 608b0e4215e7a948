//! Finds the work of each task that is due and not done.

use drover_proto::v1::DomainState;
use drover_types::TenantId;

use super::{Overdue, Task};
use crate::model::{
    AuditRecord, BackupSeriesRecord, CLUSTER_KEY, DomainRecord, EventRecord, WebhookRecord,
    is_withdrawn,
};
use crate::store::View;
use crate::workflows::backup::target::require_writable;
use crate::workflows::backup::{health, takeover};
use crate::workflows::base::context::Context;
use crate::workflows::base::delay::Delay;
use crate::workflows::base::time::timestamp;
use crate::workflows::billing::{charges, ledger_time, periods, traffic};
use crate::workflows::domain::replica;
use crate::workflows::engine::housekeeping::{AUDIT_MAX, EVENTS_MAX};
use crate::workflows::node::failover::health::restart_delay;
use crate::workflows::storage::catalog;
use crate::workflows::webhook;

const MINUTE_MS: i64 = 60_000;
const HOUR_MS: i64 = 60 * MINUTE_MS;
/// Far more than the age of a node's last report.
const CLOCK_SKEW_SECONDS: u64 = 10 * 60;

pub(super) fn find(cx: &Context<'_>, view: &View, task: Task) -> Vec<Overdue> {
    let of_cluster =
        |delay: Option<Delay>| Vec::from_iter(delay.map(|one| (CLUSTER_KEY.into(), one)));
    let delays = match task {
        Task::Backup => of_domains(cx, |domain| health::backup_delay(cx, domain)),
        Task::Verification => of_series(cx, health::verification_delay),
        Task::Pruning => of_series(cx, health::deletion_delay),
        Task::BackupDates => of_series(cx, health::future_dates),
        Task::ClusterState => cluster_states(cx),
        Task::UsageHour => of_cluster(ledger_time::delay(cx, view)),
        Task::Charges => unrecorded_charges(cx, view),
        Task::Webhook => webhooks(cx, view),
        Task::CatalogRefresh => refreshes(cx, view),
        Task::Deletion => of_domains(cx, |domain| deletion(cx, domain)),
        Task::Garbage => return garbage(cx),
        Task::TrafficAction => of_domains(cx, |domain| traffic_action(cx, view, domain)),
        Task::Restart => of_domains(cx, |domain| restart_delay(cx, domain)),
        Task::Replica => of_domains(cx, |domain| replica::health::delay(cx, domain)),
        Task::PlanPolicy => of_domains(cx, |domain| unknown_plan(cx, domain)),
        Task::Clock => of_cluster(clock(cx)),
        Task::Cleanup => of_cluster(cleanup(view)),
    };
    delays.into_iter().map(|(subject, delay)| Overdue::new(task, subject, delay)).collect()
}

/// Delays with their subjects.
type Delays = Vec<(String, Delay)>;

fn of_domains(cx: &Context<'_>, check: impl Fn(&DomainRecord) -> Option<Delay>) -> Delays {
    let domains = cx.world.domains.values().map(|row| &row.value);
    domains.filter_map(|domain| check(domain).map(|delay| (domain.id().name(), delay))).collect()
}

fn unrecorded_charges(cx: &Context<'_>, view: &View) -> Delays {
    if cx.world.version() < crate::version::ClusterVersion::Ordering {
        return Vec::new();
    }
    let is_behind = |id: &&String| {
        let account = charges::account_key(cx.world, id);
        account.is_some_and(|key| charges::is_behind(cx, view, &key))
    };
    let delay = || Delay::waiting("its charges differ from its resources", 10 * MINUTE_MS);
    cx.world
        .sales
        .tenants
        .keys()
        .filter(is_behind)
        .map(|id| (TenantId::name_of(id), delay()))
        .collect()
}

fn of_series(
    cx: &Context<'_>,
    check: fn(&Context<'_>, &BackupSeriesRecord) -> Option<Delay>,
) -> Delays {
    let found = |series: &BackupSeriesRecord| {
        let delay = check(cx, series)?;
        // Another tenant's domain may have the name by now.
        let subject = match cx.world.same_domain(&series.domain, &series.id) {
            Some(row) => row.value.id().name(),
            None => CLUSTER_KEY.to_owned(),
        };
        Some((subject, delay))
    };
    cx.world.backups.series.values().filter_map(|row| found(&row.value)).collect()
}

fn cluster_states(cx: &Context<'_>) -> Delays {
    let rows = cx.world.backups.targets.values().map(|row| &row.value);
    // A target that this cluster must not write has its own event and finding.
    let rows = rows.filter(|row| require_writable(cx.world, &row.id).is_ok());
    let delays = rows.filter_map(|row| {
        let target = row.target.as_ref().filter(|target| !target.skip_cluster_state)?;
        let delay = match target.cluster_state_error.as_str() {
            "" if row.cluster_state_clock_ms > cx.clock_ms() => return None,
            "" => Delay::waiting("the upload has not begun or finished", 30 * MINUTE_MS),
            error => Delay::blocked(error),
        };
        Some((target.name.clone(), delay))
    });
    delays.collect()
}

fn webhooks(cx: &Context<'_>, view: &View) -> Delays {
    // Posts wait for the takeover, which has its own finding.
    if takeover::is_awaited(cx.world) {
        return Vec::new();
    }
    let failing = webhook::failing(view, cx.clock_ms());
    let delays = view.all::<WebhookRecord>().map(|row| row.value).filter_map(|hook| {
        let delay = match failing.iter().find(|(id, _)| *id == hook.id) {
            Some((_, error)) => Delay::blocked(error),
            None if webhook::due(view, &hook, cx.clock_ms() - 15 * MINUTE_MS).is_empty() => {
                return None;
            }
            None => Delay::waiting("deliveries have been due for 15 minutes", MINUTE_MS),
        };
        Some((hook.name(), delay))
    });
    delays.collect()
}

fn refreshes(cx: &Context<'_>, view: &View) -> Delays {
    if catalog::settings(view).refresh_interval.is_none_or(|interval| interval.seconds <= 0) {
        return Vec::new();
    }
    let due = catalog::due(cx, view);
    let delays = catalog::ids(view).into_iter().filter_map(|id| {
        let entry = catalog::entry(cx.world, view, &id).ok().filter(|one| !one.image.is_empty())?;
        let delay = match entry.error.as_str() {
            "" if !due.contains(&id) => return None,
            // Entries are refreshed one at a time, each within six hours.
            "" => Delay::waiting("the download has not begun or finished", 12 * HOUR_MS),
            error => Delay::blocked(error),
        };
        Some((id.name(), delay))
    });
    delays.collect()
}

fn deletion(cx: &Context<'_>, domain: &DomainRecord) -> Option<Delay> {
    let is_terminated =
        domain.contract.as_ref().is_some_and(|contract| contract.terminate_time.is_some());
    let is_deleting = domain.state() == DomainState::Deleting;
    if is_terminated && domain.delete_clock_ms == 0 && !is_deleting {
        return Some(Delay::blocked(
            "it is terminated, but a restore has put its deletion on hold",
        ));
    }
    if !is_deleting && !(1..=cx.clock_ms()).contains(&domain.delete_clock_ms) {
        return None;
    }
    let (node, operation) = (&domain.node, &domain.operation);
    if cx.is_lost(node) && !cx.is_dead(node) {
        return Some(Delay::blocked(format!("nodes/{node} is unreachable")));
    }
    let why = match is_deleting || operation.is_empty() {
        true => format!("nodes/{node} has not removed it"),
        false => format!("it waits for operations/{operation}"),
    };
    Some(Delay::waiting(why, 10 * MINUTE_MS))
}

fn garbage(cx: &Context<'_>) -> Vec<Overdue> {
    let rows = cx.world.garbage.values().map(|row| &row.value);
    let late = rows.filter(|row| !cx.is_lost(&row.node) && !is_withdrawn(row)).map(|row| {
        let delay = Delay::waiting(format!("{} has not been removed", row.id), 6 * HOUR_MS);
        let subject = row.node_id().name();
        Overdue { item: row.id.clone(), ..Overdue::new(Task::Garbage, subject, delay) }
    });
    late.collect()
}

fn traffic_action(cx: &Context<'_>, view: &View, domain: &DomainRecord) -> Option<Delay> {
    let plan = cx.world.sales.plan_of(domain).filter(|plan| !plan.thresholds.is_empty())?;
    let bytes = traffic::counted(Some(plan), periods::so_far(view, domain, cx.now));
    let reached = plan.thresholds.iter().map(|at| at.percent).filter(|percent| {
        u128::from(bytes) * 100 >= u128::from(plan.traffic_bytes) * u128::from(*percent)
    });
    let (reached, applied) =
        (reached.max().unwrap_or(0), domain.contract.as_ref()?.traffic_percent);
    // Closing an hour applies the thresholds of all domains.
    (reached != applied).then(|| {
        let why =
            format!("its traffic has reached {reached} %, but the limits of {applied} % apply");
        Delay::waiting(why, 90 * MINUTE_MS)
    })
}

fn unknown_plan(cx: &Context<'_>, domain: &DomainRecord) -> Option<Delay> {
    let contract = domain.contract.as_ref().filter(|contract| !contract.plan.is_empty())?;
    if cx.world.sales.plan_of(domain).is_some() {
        return None;
    }
    let (plan, version) = (&contract.plan, contract.plan_version);
    Some(Delay::blocked(match cx.world.nearest_plan(domain) {
        Some(known) => format!(
            "{plan} has no version {version}: backups and automatic restart follow version {}, and \
             no traffic threshold applies",
            known.version
        ),
        None => format!(
            "{plan} does not exist: its backups, automatic restart and traffic thresholds do not \
             apply"
        ),
    }))
}

fn clock(cx: &Context<'_>) -> Option<Delay> {
    let nodes =
        cx.observed.nodes.iter().filter(|(id, seen)| {
            seen.connected && seen.wall_seconds != 0 && !cx.is_lost(id.as_str())
        });
    let now_seconds = cx.now.wall_ms / 1000;
    let (skew, id) = nodes.map(|(id, seen)| (seen.wall_seconds.abs_diff(now_seconds), id)).min()?;
    (skew > CLOCK_SKEW_SECONDS).then(|| {
        let time = timestamp(now_seconds * 1000);
        Delay::blocked(format!("it shows {time}, which differs from {} by {skew} s", id.name()))
    })
}

fn cleanup(view: &View) -> Option<Delay> {
    let (events, entries) = (view.count::<EventRecord>(), view.count::<AuditRecord>());
    (events > 2 * EVENTS_MAX || entries > 2 * AUDIT_MAX).then(|| {
        Delay::waiting(format!("{events} events and {entries} audit entries"), 10 * MINUTE_MS)
    })
}
