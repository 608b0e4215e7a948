//! Background work that is due and does not happen has a reason, one event and a finding.

use std::collections::BTreeSet;
use std::path::Path;

use drover_proto::agent::v1::{JobState, UsageEntry};
use drover_proto::v1::{
    BackupState, Consumed, Contract, Finding, Plan, PoolState, TrafficThreshold, Webhook,
};
use drover_types::{BackupId, DomainId, WebhookId};

use super::harness::SimCluster;
use super::obedient::{HOUR_MS, Obedient, policy};
use crate::model::{
    BackupRecord, DeliveryRecord, DomainRecord, EventRecord, LedgerPageRecord, MeterRecord,
    PlanRecord, WebhookRecord,
};
use crate::store::Txn;
use crate::workflows::backup::health::BackupHealth;
use crate::workflows::backup::manage::delete_backup;
use crate::workflows::billing::{contract, ledger};
use crate::workflows::overdue::{self, OverdueMonitor, Task};
use crate::workflows::webhook;

pub(super) const DAY_MS: u64 = 24 * HOUR_MS;
pub(super) const YEAR_MS: i64 = 365 * DAY_MS.cast_signed();

/// Runs the monitor, and returns the messages of the findings of one check.
pub(super) fn watch(sim: &mut SimCluster, monitor: &mut OverdueMonitor, check: &str) -> String {
    let view = sim.view();
    let found = sim.with(|cx| {
        let found = overdue::find(cx, &view);
        Ok((monitor.step(cx, &view, &found), found))
    });
    let findings = overdue::findings(&sim.view(), &found.unwrap());
    let message = |one: Finding| (one.check == check).then_some(one.message);
    findings.into_iter().filter_map(message).collect::<Vec<_>>().join("\n")
}

/// Like [`watch`], as a new leader.
pub(super) fn doctor(sim: &mut SimCluster, check: &str) -> String {
    watch(sim, &mut OverdueMonitor::default(), check)
}

pub(super) fn count(sim: &SimCluster, reason: &str) -> usize {
    sim.events().iter().filter(|one| *one == reason).count()
}

fn reported(sim: &SimCluster, task: &str) -> usize {
    let is_about = |event: &EventRecord| event.data.get("task").is_some_and(|name| name == task);
    sim.view().all::<EventRecord>().filter(|row| is_about(&row.value)).count()
}

fn cluster(hours: u64) -> Obedient {
    let mut cluster = Obedient::new(&["a", "b"]);
    cluster.domain("web", "a", "ssd", |spec| spec.backup = policy(hours));
    cluster
}

fn set_pool(cluster: &mut Obedient, state: PoolState) {
    cluster.sim.pools.get_mut("a").unwrap()[1].set_state(state);
}

fn states(cluster: &Obedient) -> Vec<BackupState> {
    cluster.backups().iter().map(BackupRecord::state).collect()
}

#[test]
fn a_refused_backup_is_one_failed_row_until_a_backup_begins() {
    type Fault = fn(&mut Obedient);
    let faults: [(&str, Fault); 2] = [
        ("threshold", |cluster| set_pool(cluster, PoolState::Filling)),
        ("nodes/a", |cluster| cluster.lose("a")),
    ];
    for (reason, fault) in faults {
        let mut cluster = cluster(7 * 24);
        fault(&mut cluster);
        for _ in 0..6 {
            cluster.wait(4 * DAY_MS);
            doctor(&mut cluster.sim, "backups");
        }
        assert_eq!(states(&cluster), [BackupState::Failed]);
        assert!(cluster.backups()[0].state_reason.contains(reason));
        assert!(doctor(&mut cluster.sim, "backups").contains(reason));
        assert_eq!(
            (count(&cluster.sim, "BACKUP_FAILED"), reported(&cluster.sim, "backup")),
            (1, 1)
        );

        set_pool(&mut cluster, PoolState::Ready);
        cluster.reconnect("a");
        cluster.wait(0);
        assert_eq!(states(&cluster), [BackupState::Ready]);
        assert!(!doctor(&mut cluster.sim, "backups").contains("domains/web"));
    }
}

#[test]
fn retries_of_uploads_verifications_and_deletions_repeat_no_event() {
    let mut cluster = cluster(24);
    let first = BackupId::trusted(&cluster.back_up("web").backup);
    cluster.back_up("web");
    cluster.jobs = JobState::Failed;
    cluster.sim.with(|cx| Ok((delete_backup(cx, &first)?, ()))).unwrap();
    cluster.wait(DAY_MS);
    let findings = doctor(&mut cluster.sim, "backups");
    for title in ["was not made", "not verified", "cannot be deleted"] {
        let line = findings.lines().find(|line| line.contains(title));
        assert!(line.is_some_and(|line| line.contains("the bucket is full")), "{findings}");
    }
    let events = cluster.sim.events().len();
    for _ in 0..5 {
        cluster.wait(HOUR_MS);
        doctor(&mut cluster.sim, "backups");
    }
    assert_eq!(
        cluster.sim.events()[events..].iter().filter(|one| *one != "SNAPSHOT_TAKEN").count(),
        0
    );
}

#[test]
fn the_row_limit_is_reported_and_ends_with_one_deletion() {
    let mut cluster = cluster(24);
    cluster.back_up("web");
    let row = cluster.backups().remove(0);
    let copies = (1..500).map(|n| BackupRecord { id: format!("copy-{n}"), ..row.clone() });
    assert!(cluster.sim.commit(&copies.fold(Txn::new(), |txn, copy| txn.put(&copy))));
    cluster.wait(DAY_MS);
    assert!(doctor(&mut cluster.sim, "backups").contains("has 500 backups"));
    assert!(cluster.sim.commit(&Txn::new().delete::<BackupRecord>("copy-1")));
    cluster.wait(0);
    assert_eq!(states(&cluster), [BackupState::Ready; 500]);
}

#[test]
fn an_hourly_schedule_is_not_overdue_outside_its_window() {
    let mut cluster = Obedient::new(&["a"]);
    cluster.domain("web", "a", "ssd", |spec| {
        spec.backup = policy(1);
        spec.backup.as_mut().unwrap().window = "01:00-06:00".into();
    });
    let overdue = |cluster: &Obedient| {
        BackupHealth::of(&cluster.sim.world(), cluster.sim.now.wall_ms).overdue
    };
    for _ in 0..30 {
        cluster.wait(HOUR_MS);
        assert_eq!(overdue(&cluster), []);
    }
    cluster.sim.pass_time(DAY_MS);
    assert_eq!(overdue(&cluster).len(), 1);
}

#[test]
fn a_deletion_that_waits_for_its_node_is_reported() {
    let mut cluster = cluster(0);
    let id = DomainId::trusted("web");
    cluster.sim.with(|cx| contract::terminate(cx, &id, HOUR_MS.cast_signed())).unwrap();
    cluster.work();
    cluster.lose("a");
    assert_eq!(doctor(&mut cluster.sim, "deletions"), "");
    cluster.wait(HOUR_MS);
    assert!(doctor(&mut cluster.sim, "deletions").contains("nodes/a is unreachable"));
    cluster.reconnect("a");
    assert_eq!(doctor(&mut cluster.sim, "deletions"), "");
    assert_eq!(reported(&cluster.sim, "deletion"), 1);
}

/// Puts `web` on a plan version, as a node's report does after a restore.
fn put_on_plan(cluster: &mut Obedient, plan_version: u32, known: &[Plan]) {
    cluster.sim.raise_version();
    let contract = Contract { plan: "plans/small".into(), plan_version, ..Contract::default() };
    let mut domain = DomainRecord { contract: Some(contract.into()), ..cluster.sim.domain("web") };
    domain.spec.as_mut().unwrap().backup = None;
    let plan = PlanRecord { id: "small".into(), versions: known.into(), ..PlanRecord::default() };
    let txn = Txn::new().put(&domain);
    assert!(cluster.sim.commit(&if known.is_empty() { txn } else { txn.put(&plan) }));
}

#[test]
fn an_unknown_plan_version_follows_the_newest_one_and_is_reported() {
    let mut cluster = cluster(0);
    put_on_plan(&mut cluster, 3, &[]);
    assert!(doctor(&mut cluster.sim, "plans").contains("plans/small does not exist"));
    let newest = Plan { version: 2, backup: policy(24).map(|boxed| *boxed), ..Plan::default() };
    put_on_plan(&mut cluster, 3, &[Plan { version: 1, ..Plan::default() }, newest]);
    cluster.wait(DAY_MS);
    assert_eq!(states(&cluster), [BackupState::Ready]);
    assert!(doctor(&mut cluster.sim, "plans").contains("follow version 2"));
}

fn book(sim: &mut SimCluster) {
    let entry = UsageEntry {
        domain: "domains/web".into(),
        domain_uid: sim.domain("web").uid,
        hour: ledger::hour_of(sim.now),
        consumed: Some(Consumed { net_out_bytes: 100, ..Consumed::default() }),
    };
    let view = sim.view();
    sim.with(|cx| Ok((ledger::add(cx, &view, &[entry])?, ()))).unwrap();
}

/// Returns whether there was anything to close.
fn close(sim: &mut SimCluster) -> bool {
    let view = sim.view();
    sim.with(|cx| Ok((ledger::close(cx, &view), ()))).unwrap();
    sim.view().revision() != view.revision()
}

#[test]
fn a_threshold_and_an_hour_are_reported_only_after_their_patience() {
    let (mut cluster, mut monitor) = (cluster(0), OverdueMonitor::default());
    close(&mut cluster.sim);
    book(&mut cluster.sim);
    let thresholds = vec![TrafficThreshold { percent: 80, ..TrafficThreshold::default() }];
    put_on_plan(
        &mut cluster,
        1,
        &[Plan { version: 1, traffic_bytes: 100, thresholds, ..Plan::default() }],
    );
    let sim = &mut cluster.sim;
    sim.pass_time(2 * HOUR_MS);
    assert_eq!(["traffic", "usage"].map(|check| watch(sim, &mut monitor, check)), ["", ""]);
    sim.pass_time(2 * HOUR_MS);
    assert!(watch(sim, &mut monitor, "traffic").contains("reached 80 %"));
    assert!(doctor(sim, "usage").contains("has ended"));
    while close(sim) {}
    assert_eq!(["traffic", "usage"].map(|check| watch(sim, &mut monitor, check)), ["", ""]);
}

#[test]
fn a_machine_that_is_a_year_ahead_closes_no_hour_and_books_into_the_present() {
    let mut cluster = cluster(0);
    let sim = &mut cluster.sim;
    close(sim);
    sim.pass_time(2 * HOUR_MS);
    while close(sim) {}
    let (pages, hour) = (sim.view().count::<LedgerPageRecord>(), ledger::hour_of(sim.now));

    sim.now.wall_ms += YEAR_MS;
    book(sim);
    assert!(!close(sim) && sim.view().count::<LedgerPageRecord>() == pages);
    assert!(doctor(sim, "usage").contains("over 100 days"));
    let meter = sim.view().all::<MeterRecord>().next().unwrap().value;
    assert_eq!(meter.open.keys().collect::<Vec<_>>(), [&hour]);

    sim.now.wall_ms -= 2 * YEAR_MS;
    sim.observe("a", |seen| seen.wall_seconds = hour * 3600);
    assert!(doctor(sim, "usage").contains("in the future"));
    assert!(doctor(sim, "clock").contains("nodes/a"));

    // A jump that lasts was an outage.
    sim.now.wall_ms += 2 * YEAR_MS;
    sim.pass_time(3 * DAY_MS);
    assert!(close(sim) && close(sim));
}

#[test]
fn an_abandoned_delivery_is_reported() {
    let (mut sim, id) = (SimCluster::with_nodes(&["a"]), WebhookId::trusted("shop"));
    let view = sim.view();
    sim.with(|cx| webhook::create(cx, &view, &id, &Webhook::default(), b"secret")).unwrap();
    sim.running("web", "a");
    let view = sim.view();
    let hook = view.get::<WebhookRecord>("shop").unwrap();
    sim.with(|cx| Ok((webhook::enqueue(cx, &view, &hook), ()))).unwrap();
    assert_eq!(doctor(&mut sim, "webhooks"), "");

    let view = sim.view();
    let hook = view.get::<WebhookRecord>("shop").unwrap();
    let gone =
        webhook::Failure { message: "410 Gone".into(), is_permanent: true, ..Default::default() };
    let ends = [(view.all::<DeliveryRecord>().next().unwrap().value.id, Err(gone))];
    sim.with(|cx| Ok((webhook::settle(cx, &view, &hook, &ends), ()))).unwrap();
    (0..2).for_each(|_| assert!(doctor(&mut sim, "webhooks").contains("410 Gone")));
    assert_eq!(reported(&sim, "webhook"), 1);
}

/// Background work that `overdue` checks: a module of the reconcile pass, or a file with a loop.
const CHECKED: &[(&str, Task)] = &[
    ("api/background/backups.rs", Task::ClusterState),
    ("api/background/backup_jobs.rs", Task::Pruning),
    ("api/background/catalog.rs", Task::CatalogRefresh),
    ("api/background/billing.rs", Task::UsageHour),
    ("api/background/charges.rs", Task::Charges),
    ("api/background/webhooks.rs", Task::Webhook),
    ("contract", Task::Deletion),
    ("garbage", Task::Garbage),
    ("jobs", Task::Backup),
    ("rebuild", Task::Restart),
    ("replica", Task::Replica),
    ("restart", Task::Restart),
];

/// Other background work, and where its obstacles are visible.
const SELF_REPORTING: &[(&str, &str)] = &[
    (
        "They advance an operation, which has a deadline and an error.",
        "create delete drain hotplug media migration move_to_grow reinstall resize restore save \
         snapshot start stop volume_move volumes capture api/background/captures.rs",
    ),
    (
        "They set a state with a reason, or write an event of their own.",
        "dead fence floating health hot_add memory_pressure pool power recovery registry \
         volume_state",
    ),
    (
        "`doctor` has findings of its own for them.",
        "api/background/backup_writers.rs forwarders image_copies lease subnets",
    ),
    (
        "Nothing can refuse them, or nothing is due.",
        "addresses balance bases clock cpu_credits home network_changes test_guest",
    ),
    (
        "They are the mechanism.",
        "api/background/overdue.rs api/pipeline/decisions.rs api/pipeline/service.rs",
    ),
];

fn loops(src: &Path, folder: &Path, found: &mut BTreeSet<String>) {
    for path in folder.read_dir().unwrap().map(|entry| entry.unwrap().path()) {
        if path.is_dir() {
            loops(src, &path, found);
            continue;
        }
        let text = std::fs::read_to_string(&path).unwrap_or_default();
        if text.contains("commit_alone") || text.contains("snapshot_to_act_on") {
            found.insert(path.strip_prefix(src).unwrap().display().to_string());
        }
    }
}

#[test]
fn all_background_work_is_checked_or_reports_its_own_obstacles() {
    let words = include_str!("../engine/reconcile.rs").split('(');
    let modules = words.filter_map(|text| {
        let path = text.strip_suffix("::step").or_else(|| text.strip_suffix("::steps"))?;
        path.rsplit(|c: char| !c.is_alphanumeric() && c != '_').next()
    });
    let mut found: BTreeSet<String> = modules.map(str::to_owned).collect();
    let src = Path::new(env!("CARGO_MANIFEST_DIR")).join("src");
    loops(&src, &src.join("api"), &mut found);
    let others = SELF_REPORTING.iter().flat_map(|(_, names)| names.split_whitespace());
    let listed = CHECKED.iter().map(|(name, _)| *name).chain(others).map(str::to_owned).collect();
    let unlisted: Vec<_> = found.symmetric_difference(&listed).collect();
    assert!(
        unlisted.is_empty(),
        "{unlisted:?}: add a Task in overdue/mod.rs, and update the lists"
    );
}
