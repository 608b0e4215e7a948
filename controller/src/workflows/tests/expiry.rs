//! Retention after a change of policy, under a wrong clock, and after a domain's deletion.

use std::collections::BTreeSet;

use drover_proto::agent::v1::job::Work;
use drover_proto::v1::{BackupPolicy, Contract, DomainSpec, Plan, Price};
use drover_types::{DomainId, PlanId};

use super::harness::split;
use super::obedient::{Obedient, policy};
use super::overdue::{DAY_MS, YEAR_MS, count, doctor};
use crate::model::backup_ms;
use crate::store::Txn;
use crate::workflows::backup::expiry::{announce, expire_ms};
use crate::workflows::backup::health::BackupHealth;
use crate::workflows::backup::optional::switch;
use crate::workflows::billing::plan;
use crate::workflows::domain::delete::delete_domain;
use crate::workflows::domain::update::{Fields, update_domain};

/// A daily schedule that has filled its retention of three days. The newest backup is verified.
fn cluster() -> Obedient {
    let mut cluster = Obedient::new(&["a"]);
    cluster.domain("web", "a", "ssd", |spec| spec.backup = policy(24));
    (0..8).for_each(|_| cluster.wait(DAY_MS));
    assert_eq!(cluster.backups().len(), 3);
    cluster
}

fn ids(cluster: &Obedient) -> BTreeSet<String> {
    cluster.backups().into_iter().map(|backup| backup.id).collect()
}

/// The days until each backup expires.
fn expiries(cluster: &Obedient) -> Vec<Option<i64>> {
    let world = cluster.sim.world();
    let cx = cluster.sim.context(&world);
    let days = |ms: i64| (ms - cx.now.wall_ms) / DAY_MS.cast_signed();
    cluster.backups().iter().map(|backup| expire_ms(&cx, backup).map(days)).collect()
}

/// Ends the schedule and changes the retention. Returns the count if the change is announced.
fn keep_daily(cluster: &mut Obedient, keep_daily: u32, is_announced: bool) -> u32 {
    let backup = policy(0).map(|old| Box::new(BackupPolicy { keep_daily, ..*old }));
    let spec = DomainSpec { backup, ..DomainSpec::default() };
    let fields = Fields { backup: true, ..Fields::default() };
    let changed = cluster.sim.with(|cx| {
        let txn = update_domain(cx, &DomainId::trusted("web"), &spec, fields, "")?;
        Ok(if is_announced { announce(cx, txn) } else { (txn, 0) })
    });
    cluster.wait(0);
    changed.unwrap()
}

#[test]
fn backups_that_a_change_drops_stay_a_week_however_the_policy_has_changed() {
    for is_announced in [true, false] {
        let mut cluster = cluster();
        assert_eq!(keep_daily(&mut cluster, 1, is_announced), 2 * u32::from(is_announced));
        assert_eq!(count(&cluster.sim, "BACKUPS_EXPIRING"), 1);
        cluster.wait(6 * DAY_MS);
        assert_eq!(expiries(&cluster), [Some(1), Some(1), None]);

        assert_eq!(keep_daily(&mut cluster, 2, is_announced), u32::from(is_announced));
        assert_eq!(expiries(&cluster), [Some(1), None, None]);
        cluster.wait(DAY_MS);
        assert_eq!(expiries(&cluster), [None, None]);
    }
}

#[test]
fn a_clock_that_is_a_year_off_deletes_nothing_and_stops_nothing() {
    for ahead_ms in [YEAR_MS, -YEAR_MS] {
        let mut cluster = cluster();
        let before = ids(&cluster);
        cluster.sim.another_leader(ahead_ms);
        (0..2).for_each(|_| cluster.wait(DAY_MS));
        let misdated = &ids(&cluster) - &before;
        assert!(ids(&cluster).is_superset(&before) && misdated.len() == 2);

        cluster.sim.another_leader(-ahead_ms);
        cluster.seen.clear();
        (0..9).for_each(|_| cluster.wait(DAY_MS));
        let uploads = cluster.seen.iter().filter_map(|job| match &job.work {
            Some(Work::CreateBackup(upload)) => Some(upload),
            _ => None,
        });
        let uploads: Vec<_> = uploads.collect();
        assert!(uploads.len() == 9 && uploads.iter().all(|job| !misdated.contains(&job.base)));
        assert!(!uploads[8].disks[0].base_snapshot_uid.is_empty(), "it is incremental again");

        let (world, now_ms) = (cluster.sim.world(), cluster.sim.now.wall_ms);
        assert_eq!(BackupHealth::of(&world, now_ms).overdue, []);
        let mut past = cluster.backups();
        past.retain(|backup| backup_ms(backup) <= now_ms);
        assert!(past.len() <= 4 && past.iter().any(|backup| backup.verify_time.is_some()));
        assert_eq!(doctor(&mut cluster.sim, "backups").contains("in the future"), ahead_ms > 0);
    }
}

#[test]
fn the_backups_of_a_deleted_domain_show_their_expiry() {
    let mut cluster = cluster();
    assert_eq!(expiries(&cluster), [None; 3]);
    let id = DomainId::trusted("web");
    cluster.sim.with(|cx| delete_domain(cx, &id, "", true).map(split)).unwrap();
    cluster.wait(0);
    cluster.wait(DAY_MS);
    assert_eq!(expiries(&cluster), [Some(29); 3]);
}

#[test]
fn backups_that_the_new_schedule_will_displace_are_counted_and_stay_a_week() {
    let mut cluster = cluster();
    cluster.sim.pass_time(1000);
    let before = ids(&cluster);
    let backup =
        policy(1).map(|old| Box::new(BackupPolicy { keep_daily: 0, keep_last: 6, ..*old }));
    let spec = DomainSpec { backup, ..DomainSpec::default() };
    let fields = Fields { backup: true, ..Fields::default() };
    let count = cluster.sim.with(|cx| {
        Ok(announce(cx, update_domain(cx, &DomainId::trusted("web"), &spec, fields, "")?))
    });
    assert_eq!(count.unwrap(), 2, "all but today's");
    (0..10).for_each(|_| cluster.wait(DAY_MS / 2));
    assert!(ids(&cluster).is_superset(&before));
    (0..6).for_each(|_| cluster.wait(DAY_MS / 2));
    assert!((&ids(&cluster) & &before).len() <= 1, "the last verified backup may stay");
}

#[test]
fn optional_backups_run_only_while_they_are_on_and_outlast_that_by_a_week() {
    let mut cluster = Obedient::new(&["a"]);
    cluster.sim.raise_version();
    cluster.domain("web", "a", "ssd", |_| {});
    let sold = Plan {
        name: "plans/small".into(),
        backup: policy(24).map(|policy| *policy),
        backup_price: Some(Price { monthly: "1".into(), ..Price::default() }),
        ..Plan::default()
    };
    cluster.sim.with(|cx| plan::create(cx, &PlanId::trusted("small"), &sold)).unwrap();
    let mut web = cluster.sim.domain("web");
    web.contract =
        Some(Box::new(Contract { plan: sold.name, plan_version: 1, ..Contract::default() }));
    assert!(cluster.sim.commit(&Txn::new().put(&web)));
    let after = |cluster: &mut Obedient, enabled, days| {
        cluster.sim.with(|cx| Ok((switch(cx, &web.id(), enabled)?, ()))).unwrap();
        (0..days).for_each(|_| cluster.wait(DAY_MS));
        ids(cluster)
    };
    assert_eq!(after(&mut cluster, false, 2).len(), 0);
    let made = after(&mut cluster, true, 8);
    assert_eq!(made.len(), 3);
    assert_eq!(after(&mut cluster, false, 6), made);
    assert_eq!(expiries(&cluster), [Some(1); 3]);
    assert_eq!(count(&cluster.sim, "BACKUPS_EXPIRING"), 1);
    assert_eq!(after(&mut cluster, false, 2).len(), 0);
    assert!(!after(&mut cluster, true, 1).is_empty());
}
