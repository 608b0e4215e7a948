//! Backups: increments, schedules, retention, failures, and the three kinds of restore.

use drover_proto::agent::v1::{CreateBackupJob, JobState, job::Work};
use drover_proto::v1::{
    BackupState, DiskLimits, DomainState, OperationState, RestoreAsDomain, VolumeState,
};
use drover_types::{BackupId, BackupTargetId, DomainId, VolumeId};

use super::harness::{ended, new_domain, split};
use super::obedient::{HOUR_MS, Obedient, policy};
use crate::model::{OperationRecord, backup_ms, disk_bytes};
use crate::store::Txn;
use crate::workflows::backup::create::{Requester, create_backup};
use crate::workflows::backup::health::BackupHealth;
use crate::workflows::backup::manage::{complete, delete_backup, verify_backup};
use crate::workflows::backup::{recreate, restore, target};
use crate::workflows::domain::create::NewDomain;
use crate::workflows::domain::delete::delete_domain;
use crate::workflows::storage::volumes::delete_volume;

fn cluster(hours: u64) -> Obedient {
    let mut cluster = Obedient::new(&["a", "b"]);
    cluster.domain("web", "a", "ssd", |spec| spec.backup = policy(hours));
    cluster
}

fn last_upload(cluster: &Obedient) -> CreateBackupJob {
    let upload = |work: &Work| match work {
        Work::CreateBackup(job) => Some(job.clone()),
        _ => None,
    };
    cluster.seen.iter().rev().find_map(|job| upload(job.work.as_ref()?)).unwrap()
}

fn id_of(operation: &OperationRecord) -> BackupId {
    BackupId::trusted(&operation.backup)
}

fn states(cluster: &Obedient) -> Vec<BackupState> {
    cluster.backups().iter().map(|backup| backup.state()).collect()
}

fn delete_web(cluster: &mut Obedient) {
    cluster
        .sim
        .with(|cx| delete_domain(cx, &DomainId::trusted("web"), "", true).map(split))
        .unwrap();
    cluster.work();
}

#[test]
fn a_backup_builds_on_the_last_one_and_keeps_one_hidden_snapshot() {
    let mut cluster = cluster(0);
    let first = cluster.back_up("web");
    assert_eq!(first.state(), OperationState::Succeeded);
    let full = last_upload(&cluster);
    assert_eq!((full.base.as_str(), full.disks[0].base_snapshot_uid.as_str()), ("", ""));

    cluster.back_up("web");
    let next = last_upload(&cluster);
    assert_eq!(
        (&next.base, &next.disks[0].base_snapshot_uid),
        (&first.backup, &full.disks[0].snapshot_uid)
    );
    assert_eq!(next.location.unwrap().key, full.location.unwrap().key);
    let world = cluster.sim.world();
    assert_eq!(
        (world.snapshots.size(), world.visible_snapshots_of(&cluster.sim.domain("web")).count()),
        (1, 0)
    );

    // After a month everything is read again, but unchanged blocks are still reused.
    cluster.wait(31 * 24 * HOUR_MS);
    cluster.back_up("web");
    let monthly = last_upload(&cluster);
    assert!(!monthly.base.is_empty() && monthly.disks[0].base_snapshot_uid.is_empty());
}

#[test]
fn an_upload_holds_its_base_but_not_its_domain() {
    let mut cluster = cluster(0);
    let first = cluster.back_up("web");
    cluster.jobs = JobState::Running;
    let second = cluster.back_up("web");
    assert_eq!(
        (second.state(), cluster.sim.domain("web").operation.as_str()),
        (OperationState::Running, "")
    );
    for stored in [&first, &second] {
        let refusal =
            cluster.sim.with(|cx| Ok((delete_backup(cx, &id_of(stored))?, ()))).unwrap_err();
        assert!(refusal.to_string().contains("try again"), "{refusal}");
    }
    cluster.sim.another_leader(0);
    cluster.jobs = JobState::Succeeded;
    cluster.work();
    cluster.sim.with(|cx| Ok((delete_backup(cx, &id_of(&first))?, ()))).unwrap();
    cluster.work();
    assert_eq!(
        cluster.backups().iter().map(|backup| &backup.id).collect::<Vec<_>>(),
        [&second.backup]
    );
}

#[test]
fn a_deletion_and_a_backup_on_the_same_base_cannot_both_commit() {
    let mut cluster = cluster(0);
    let first = cluster.back_up("web");
    let world = cluster.sim.world();
    let cx = cluster.sim.context(&world);
    let deletion = delete_backup(&cx, &id_of(&first)).unwrap();
    let creation =
        create_backup(&cx, &DomainId::trusted("web"), "", Requester::Provider).unwrap().txn;
    assert!(cluster.sim.commit(&creation) && !cluster.sim.commit(&deletion));
}

#[test]
fn every_failure_of_an_upload_ends_it_and_keeps_the_last_backup() {
    type Fault = fn(&mut Obedient, &OperationRecord);
    let faults: [(&str, Fault); 4] = [
        ("BACKUP_FAILED", |cluster, _| cluster.jobs = JobState::Failed),
        ("DEADLINE_EXCEEDED", |cluster, _| cluster.sim.pass_time(HOUR_MS)),
        ("CANCELLED", |cluster, operation| cluster.sim.cancel(&operation.id).unwrap()),
        ("NODE_LOST", |cluster, _| cluster.lose("a")),
    ];
    for (reason, fault) in faults {
        let mut cluster = cluster(0);
        let first = cluster.back_up("web");
        cluster.jobs = JobState::Running;
        let second = cluster.back_up("web");
        fault(&mut cluster, &second);
        cluster.work();
        assert_eq!(ended(&cluster.sim.operation(&second.id)).1, reason);
        assert_eq!(states(&cluster), [BackupState::Ready, BackupState::Failed]);
        assert_eq!(cluster.sim.world().snapshots.size(), 1, "{reason}");

        cluster.jobs = JobState::Succeeded;
        cluster.reconnect("a");
        cluster.back_up("web");
        assert_eq!(last_upload(&cluster).base, first.backup);
        cluster.wait(HOUR_MS);
        assert_eq!(states(&cluster), [BackupState::Ready; 2], "its objects were removed");
    }
}

#[test]
fn a_long_history_keeps_only_the_last_scheduled_backups_operation() {
    for (long_history, expected) in [(100, 4), (0, 2)] {
        let mut cluster = cluster(24);
        cluster.sim.settings.long_history = long_history;
        let manual = cluster.back_up("web");
        (0..3 * 2).for_each(|_| cluster.wait(12 * HOUR_MS));
        let view = cluster.sim.view();
        let all = view.all::<crate::model::OperationRecord>().map(|row| row.value.backup);
        let kept: Vec<_> = all.filter(|backup| !backup.is_empty()).collect();
        assert_eq!(kept.len(), expected);
        assert!(kept.contains(&manual.backup) && kept.contains(&cluster.backups()[3].id));
    }
}

#[test]
fn the_schedule_backs_up_and_prunes_but_spares_manual_backups() {
    let mut cluster = cluster(24);
    let manual = cluster.back_up("web");
    (0..6 * 2).for_each(|_| cluster.wait(12 * HOUR_MS));
    let uploads = cluster.seen.iter().filter(|job| matches!(job.work, Some(Work::CreateBackup(_))));
    assert_eq!(uploads.count(), 7);
    let backups = cluster.backups();
    assert_eq!(backups[0].id, manual.backup);
    let days = |index: usize| {
        (cluster.sim.now.wall_ms - backup_ms(&backups[index])) / (24 * HOUR_MS).cast_signed()
    };
    assert_eq!([1, 2, 3].map(|back| days(backups.len() - back)), [0, 1, 2]);
    assert_eq!(backups.len(), 4);
    assert_eq!(BackupHealth::of(&cluster.sim.world(), cluster.sim.now.wall_ms).overdue, []);

    cluster.jobs = JobState::Failed;
    (0..20).for_each(|_| cluster.wait(4 * HOUR_MS));
    let ready = states(&cluster).into_iter().filter(|state| *state == BackupState::Ready).count();
    assert_eq!(ready, backups.len(), "an outage expires nothing");
    assert_eq!(BackupHealth::of(&cluster.sim.world(), cluster.sim.now.wall_ms).overdue.len(), 1);
    assert!(cluster.backups().len() <= backups.len() + 10, "failed attempts do not pile up");

    cluster.jobs = JobState::Succeeded;
    (0..2).for_each(|_| cluster.wait(HOUR_MS));
    assert!(states(&cluster).iter().all(|state| *state == BackupState::Ready));
    assert_eq!(BackupHealth::of(&cluster.sim.world(), cluster.sim.now.wall_ms).overdue, []);
}

#[test]
fn the_last_verified_backup_outlives_its_retention() {
    let mut cluster = cluster(24);
    let verified = |cluster: &Obedient| {
        cluster.backups().iter().map(|one| one.verify_time.is_some()).collect::<Vec<_>>()
    };
    (0..6).for_each(|_| cluster.wait(24 * HOUR_MS));
    assert_eq!(verified(&cluster), [true, false, false, false]);
    (0..2).for_each(|_| cluster.wait(24 * HOUR_MS));
    assert_eq!(verified(&cluster), [false, false, true]);
}

#[test]
fn a_node_runs_no_more_jobs_than_the_limit() {
    let mut cluster = cluster(1);
    (0..4).for_each(|n| {
        cluster.domain(&format!("vm{n}"), "a", "ssd", |spec| spec.backup = policy(1))
    });
    cluster.jobs = JobState::Running;
    cluster.sim.pass_time(HOUR_MS);
    cluster.wait(0);
    assert_eq!((cluster.sim.level("a").jobs.len(), cluster.backups().len()), (2, 2));
    cluster.jobs = JobState::Succeeded;
    cluster.wait(0);
    assert_eq!(states(&cluster), [BackupState::Ready; 5]);
}

#[test]
fn after_damage_the_next_backup_reuses_nothing() {
    let mut cluster = cluster(0);
    cluster.back_up("web");
    let second = cluster.back_up("web");
    cluster.jobs = JobState::Damaged;
    let verify = cluster.sim.with(|cx| verify_backup(cx, &id_of(&second)).map(split)).unwrap();
    cluster.work();
    assert_eq!(ended(&cluster.sim.operation(&verify.id)).1, "BACKUP_DAMAGED");
    cluster.jobs = JobState::Succeeded;
    cluster.sim.with(|cx| Ok((delete_backup(cx, &id_of(&second))?, ()))).unwrap();
    cluster.work();
    let third = cluster.back_up("web");
    assert_eq!(last_upload(&cluster).base, "");
    cluster.back_up("web");
    assert_eq!(last_upload(&cluster).base, third.backup);
}

#[test]
fn a_restore_replaces_the_disk_only_after_the_whole_backup_was_read() {
    let mut cluster = cluster(0);
    let backup = id_of(&cluster.back_up("web"));
    let before = cluster.volume("web-0");
    let restore = |cluster: &mut Obedient, allow| {
        cluster.sim.with(|cx| restore::restore_backup(cx, &backup, allow, &[]).map(split))
    };
    assert!(restore(&mut cluster, false).unwrap_err().to_string().contains("allow a restart"));

    cluster.copies = VolumeState::Creating;
    let failing = restore(&mut cluster, true).unwrap();
    cluster.work();
    let staged = VolumeId::trusted(failing.staged.keys().next().unwrap());
    assert!(cluster.sim.with(|cx| Ok((delete_volume(cx, &staged, "")?, ()))).is_err());
    assert!(cluster.sim.with(|cx| Ok((delete_backup(cx, &backup)?, ()))).is_err());
    cluster.copies = VolumeState::Failed;
    cluster.work();
    assert_eq!(ended(&cluster.sim.operation(&failing.id)).1, "RESTORE_FAILED");
    assert_eq!((cluster.volume("web-0"), cluster.sim.domain("web").epoch), (before.clone(), 1));

    cluster.copies = VolumeState::Ready;
    let working = restore(&mut cluster, true).unwrap();
    cluster.work();
    assert_eq!(cluster.sim.operation(&working.id).state(), OperationState::Succeeded);
    let after = cluster.volume("web-0");
    assert!(after.uid != before.uid && after.serial == before.serial && !after.temporary);
    assert_eq!(
        (cluster.sim.domain("web").state(), cluster.sim.world().volumes.size()),
        (DomainState::Running, 1)
    );
}

#[test]
fn a_failed_restore_has_the_backup_verified_and_no_backup_builds_on_it_meanwhile() {
    let mut cluster = cluster(0);
    let backups = [id_of(&cluster.back_up("web")), id_of(&cluster.back_up("web"))];
    (cluster.copies, cluster.jobs) = (VolumeState::Failed, JobState::Running);
    cluster.sim.with(|cx| restore::restore_backup(cx, &backups[1], true, &[]).map(split)).unwrap();
    cluster.work();
    let third = cluster.back_up("web");
    assert_eq!(last_upload(&cluster).base, "");
    cluster.sim.cancel(&third.id).unwrap();
    cluster.work();
    cluster.jobs = JobState::Damaged;
    cluster.work();
    assert_eq!(states(&cluster)[..2], [BackupState::Ready, BackupState::Damaged]);
}

#[test]
fn an_extra_disk_is_read_only_unbilled_left_out_of_backups_and_deleted_when_ejected() {
    let mut cluster = cluster(0);
    let backup = id_of(&cluster.back_up("web"));
    let billed = disk_bytes(&cluster.sim.domain("web"));
    let limits = Some(DiskLimits { requests_per_second: 500, ..DiskLimits::default() });
    let mut limited = cluster.sim.domain("web");
    limited.spec.get_or_insert_default().disks[0].limits = limits;
    assert!(cluster.sim.commit(&Txn::new().put(&limited)));
    let attach = |cluster: &mut Obedient, disk| {
        cluster.sim.with(|cx| restore::attach_backup(cx, &backup, disk).map(split))
    };
    assert!(attach(&mut cluster, 1).unwrap_err().to_string().starts_with("extra_disk.disk"));
    let operation = attach(&mut cluster, 0).unwrap();
    cluster.work();
    assert_eq!(cluster.sim.operation(&operation.id).state(), OperationState::Succeeded);
    assert!(cluster.sim.assignment("a", "web").unwrap().disks[1].read_only);
    assert_eq!(cluster.sim.assignment("a", "web").unwrap().disks[1].limits, limits);
    assert_eq!(disk_bytes(&cluster.sim.domain("web")), billed);
    assert!(attach(&mut cluster, 0).unwrap_err().to_string().contains("eject"));
    cluster.back_up("web");
    assert_eq!(last_upload(&cluster).disks.len(), 1);

    cluster.sim.with(|cx| Ok((restore::eject_backup(cx, &DomainId::trusted("web"))?, ()))).unwrap();
    cluster.work();
    assert_eq!((cluster.sim.world().volumes.size(), cluster.sim.level("a").volumes.len()), (1, 1));
}

#[test]
fn a_deleted_domain_returns_from_its_backup_until_that_expires() {
    let mut cluster = cluster(0);
    let backup = id_of(&cluster.back_up("web"));
    let (old, disk) = (cluster.sim.domain("web"), cluster.volume("web-0"));
    delete_web(&mut cluster);
    cluster.wait(29 * 24 * HOUR_MS);
    let recreate = |cluster: &mut Obedient, leave_stopped| {
        let begun = cluster.sim.with(|cx| {
            let backup = &complete(cx.world, &backup)?.value;
            let (_, spec) = recreate::request(cx.world, backup, &RestoreAsDomain::default())?;
            let new = NewDomain { spec, leave_stopped, ..new_domain("web", None) };
            recreate::recreate(cx, backup, new, false).map(split)
        });
        cluster.work();
        ended(&cluster.sim.operation(&begun.unwrap().id))
    };
    cluster.copies = VolumeState::Failed;
    assert_eq!(
        (recreate(&mut cluster, true).1.as_str(), cluster.sim.domain_count()),
        ("RESTORE_FAILED", 0)
    );
    cluster.copies = VolumeState::Ready;
    assert_eq!(recreate(&mut cluster, false).0, OperationState::Succeeded);
    let new = cluster.sim.domain("web");
    assert_eq!(
        (new.instance_id, new.spec, cluster.volume("web-0").serial),
        (old.uid, old.spec, disk.serial)
    );

    cluster.wait(2 * 24 * HOUR_MS);
    assert!(cluster.backups().is_empty() && cluster.sim.world().backups.series.is_empty());
}

#[test]
fn a_target_is_deleted_only_when_nothing_uses_it() {
    let mut cluster = cluster(0);
    cluster.back_up("web");
    let delete = |cluster: &mut Obedient, forget| {
        cluster.sim.with(|cx| target::delete(cx, &BackupTargetId::trusted("s3"), forget))
    };
    assert!(delete(&mut cluster, true).unwrap_err().to_string().contains("domains/web"));
    delete_web(&mut cluster);
    assert!(delete(&mut cluster, false).unwrap_err().to_string().contains("backups/"));
    assert!(delete(&mut cluster, true).unwrap());
    cluster.wait(0);
    assert_eq!(cluster.sim.world().backups, Default::default());
    assert!(cluster.seen.iter().all(|job| !matches!(job.work, Some(Work::DeleteBackup(_)))));
}

#[test]
fn a_target_with_another_master_key_gets_another_domain_key() {
    let mut cluster = cluster(0);
    let given = drover_proto::v1::BackupTarget {
        directory: "/new".into(),
        master_public_key: "another".into(),
        ..Default::default()
    };
    cluster
        .sim
        .with(|cx| Ok((target::create(cx, &BackupTargetId::trusted("new"), &given)?, ())))
        .unwrap();
    let keys = ["s3", "new", "new", "s3"].map(|target| {
        let mut domain = cluster.sim.domain("web");
        domain.spec.as_mut().unwrap().backup.as_mut().unwrap().target =
            format!("backupTargets/{target}");
        assert!(cluster.sim.commit(&Txn::new().put(&domain)));
        assert_eq!(cluster.back_up("web").state(), OperationState::Succeeded);
        last_upload(&cluster).location.unwrap().key
    });
    assert!(keys[0] != keys[1] && keys[1] == keys[2] && keys[0] == keys[3]);
}
