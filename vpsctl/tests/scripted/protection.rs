//! Backup and failover policies of domains, pool changes, and `node rebuild`.

use std::time::{Duration, SystemTime};

use drover_proto::v1::{
    Backup, BackupDisk, BackupPolicy, Disk, DomainSpec, FailoverMode, FailoverPolicy,
    OperationKind, OperationState, RebuiltDomain, Volume,
};

use crate::{
    common::{Ended, run},
    fake_controller::{Member, Script},
    operation, running_domain,
};

fn script() -> Script {
    let accepted = operation(OperationKind::CreateDomain, OperationState::Succeeded, "");
    Script { accepted, domain: running_domain(), has_backups: true, ..Script::default() }
}

fn vpsctl(member: &Member, line: &str) -> Ended {
    run(member.address(), &line.split(' ').collect::<Vec<_>>())
}

const CREATE: &str = "domain create web1 --memory=1GiB --disk=image=debian13";

#[test]
fn policies_and_pools_are_sent() {
    let member = Member::start(script());
    let flags = "--backup target=nas,every=6h,last=4 --failover restart,priority=9";
    vpsctl(&member, &format!("{CREATE} {flags}")).says(0, "");
    let spec = member.asked().domains.remove(0).domain.unwrap().spec.unwrap();
    let backup = BackupPolicy {
        target: "backupTargets/nas".to_owned(),
        interval: Some(prost_types::Duration { seconds: 6 * 3600, nanos: 0 }),
        keep_last: 4,
        ..BackupPolicy::default()
    };
    assert_eq!(spec.backup.as_deref(), Some(&backup));
    let failover = FailoverPolicy { mode: FailoverMode::Restart.into(), priority: 9 };
    assert_eq!(spec.failover, Some(failover));

    vpsctl(&member, "domain set web1 --backup plan").says(0, "");
    vpsctl(&member, "domain set web1 --failover off").says(0, "");
    vpsctl(&member, "domain migrate web1 --disk 1").says(2, "--pool");
    vpsctl(&member, "domain migrate web1 --pool ceph --disk 0 --disk 2").says(0, "");
    let expected = [
        "update [\"spec.backup\"]: None, None",
        "update [\"spec.failover\"]: None, Some(Unspecified)",
        "migrate disks [0, 2] to \"ceph\"",
    ];
    assert_eq!(member.asked().did, expected);
}

/// An older controller would ignore the new fields, and report success.
#[test]
fn an_older_controller_gets_no_policy_and_no_pool_change() {
    let member = Member::start(Script { has_backups: false, ..script() });
    for line in [
        &format!("{CREATE} --failover restart"),
        "domain set web1 --backup target=nas",
        "domain migrate web1 --pool ceph",
        "plan create small --memory 1GiB --disk 9GiB --backup target=nas",
    ] {
        vpsctl(&member, line).says(1, "upgrade the controllers first");
    }
    assert!(member.asked().domains.is_empty() && member.asked().did.is_empty());
}

#[test]
fn a_rebuild_lists_each_domain_with_the_age_of_its_backup() {
    let taken = SystemTime::now() - Duration::from_secs(5 * 3600);
    let rebuilt = vec![
        RebuiltDomain {
            domain: "domains/web1".to_owned(),
            backup: "backups/6f1c".to_owned(),
            backup_time: Some(taken.into()),
            ..RebuiltDomain::default()
        },
        RebuiltDomain { domain: "domains/db1".to_owned(), ..RebuiltDomain::default() },
    ];
    let member = Member::start(Script { rebuilt, ..script() });
    let dry = vpsctl(&member, "node rebuild host3 --dry-run");
    dry.says(7, "1 domain cannot be rebuilt: there is no backup, or the newest one lacks");
    assert_eq!(
        dry.stdout,
        "DOMAIN   BACKUP        AGE\nweb1     6f1c          5h\ndb1      none usable   -\n"
    );
    vpsctl(&member, "node rebuild host3").says(2, "--yes is required");
    assert!(member.asked().did.is_empty());
    let real = vpsctl(&member, "node rebuild host3 --yes -o json");
    assert_eq!(real.says(7, "in the background").json()[0]["backup"], "backups/6f1c");
    assert_eq!(member.asked().did, ["rebuild nodes/host3"]);
}

/// Disk 0 is unchanged, a later volume has taken the name of disk 1, and disk 2 is detached.
#[test]
fn restores_and_rebuilds_warn_of_the_disks_that_they_skip() {
    let (name, mut script) = (|index| format!("volumes/web1-{index}"), script());
    let disks = (0..2).map(|index| Disk { volume: name(index), ..Disk::default() }).collect();
    script.domain.spec = Some(DomainSpec { disks, ..DomainSpec::default() });
    let create_time = Some((SystemTime::now() + Duration::from_secs(3600)).into());
    script.volumes = vec![Volume { name: name(1), create_time, ..Volume::default() }];
    let disk = |index| BackupDisk { volume: name(index), ..BackupDisk::default() };
    script.backup = Backup {
        domain: script.domain.name.clone(),
        disks: (0..3).map(disk).collect(),
        create_time: Some(SystemTime::now().into()),
        ..Backup::default()
    };
    script.rebuilt = vec![RebuiltDomain { backup: "backups/6f1c".into(), ..Default::default() }];
    let member = Member::start(script);
    member.node().snapshots.insert("snapshots/before".into(), vec![Vec::new(); 3]);
    for line in [
        "backup restore 9a0747ea-f3ac-4fe7-b54d-8892c1a0f590",
        "snapshot restore before",
        "node rebuild host3",
    ] {
        let ended = vpsctl(&member, line);
        ended.says(2, "--yes is required");
        let (warnings, prompt) = ended.stderr.split_once("error:").unwrap();
        assert!(line.starts_with("node") || prompt.contains("will be lost: web1-0\n"), "{prompt}");
        let is_named = ["web1-0", "web1-1", "web1-2"].map(|id| warnings.contains(id));
        assert_eq!(is_named, [false, true, true], "{line}: {}", ended.stderr);
    }
}

/// A script's unset variable must not turn a local backup into one of the cluster's.
#[test]
fn local_and_cluster_arguments_are_not_mixed() {
    let (member, folder) = (Member::start(script()), tempfile::tempdir().unwrap());
    let dir = folder.path().display();
    for (line, expected) in [
        ("backup create web1 ".to_owned(), "a directory's path is expected"),
        ("backup create web1 --name one".to_owned(), "<DIR>"),
        (format!("backup create web1 {dir} --target nas"), "cannot be used with"),
        (format!("backup list {dir} --domain web1"), "cannot be used with"),
        (format!("backup restore {dir}"), "a local directory followed by a BACKUP"),
        (format!("backup delete {dir}"), "a local directory followed by a BACKUP"),
        (format!("backup verify {dir} --detach"), "only to the cluster's backups"),
    ] {
        vpsctl(&member, &line).says(2, expected);
    }
}
