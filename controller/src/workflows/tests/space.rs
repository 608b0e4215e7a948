//! Pool space: whatever is admitted can be written, and one tenant leaves space for the others.

use drover_proto::agent::v1::{JobState, ObservedPool};
use drover_proto::v1::{
    BackupState, Disk, DiskResize, OperationState, PoolKind, PoolState, Quota, Tenant, Verdict,
};
use drover_types::{BackupId, DomainId, NodeId, SnapshotId, TenantId, VolumeId};

use super::harness::{MIB, new_domain, split};
use super::obedient::{HOUR_MS, Obedient, policy};
use crate::model::{Amounts, ImageRecord, OperationRecord, TENANT_LABEL};
use crate::store::Txn;
use crate::workflows::backup::create::{Requester, create_backup};
use crate::workflows::backup::restore::restore_backup;
use crate::workflows::base::quota;
use crate::workflows::base::refusal::Refusal;
use crate::workflows::billing::tenant;
use crate::workflows::domain::attach::{AttachOptions, attach_volume};
use crate::workflows::domain::create::create_domain;
use crate::workflows::domain::delete::delete_domain;
use crate::workflows::domain::resize::{Resize, resize_domain};
use crate::workflows::domain::snapshot;
use crate::workflows::domain::stop::stop_domain;
use crate::workflows::storage::space;
use crate::workflows::storage::volumes::{NewVolume, create_volume};

/// Nodes whose pools have 400 MiB, of which 100 MiB are unavailable.
fn cluster(nodes: &[&'static str]) -> Obedient {
    let mut cluster = Obedient::new(nodes);
    cluster.work();
    set_pools(&mut cluster, |pool| {
        (pool.size_bytes, pool.unavailable_bytes) = (400 * MIB, 100 * MIB)
    });
    cluster
}

fn set_pools(cluster: &mut Obedient, change: impl FnMut(&mut ObservedPool)) {
    cluster.sim.pools.values_mut().flatten().for_each(change);
    cluster.work();
}

fn fill(cluster: &mut Obedient, used_mib: u64) {
    set_pools(cluster, |pool| {
        pool.used_bytes = used_mib * MIB;
        pool.set_state(if used_mib < 320 { PoolState::Ready } else { PoolState::Filling });
    });
}

/// Creates a domain on node `a`. Its tenant is its id without the digits.
fn sell(cluster: &mut Obedient, id: &str, disk: Disk) -> Result<(), Refusal> {
    let mut new = new_domain(id, Some("a"));
    (new.spec.disks, new.spec.memory_bytes) = (vec![disk], 32 * MIB);
    new.spec.labels.insert(TENANT_LABEL.into(), id.trim_end_matches(char::is_numeric).into());
    cluster.sim.with(|cx| create_domain(cx, &new).map(split))?;
    cluster.work();
    Ok(())
}

fn disk(pool: &str, mib: u64) -> Disk {
    Disk { pool: pool.into(), size_bytes: mib * MIB, ..Disk::default() }
}

fn take(cluster: &mut Obedient, id: &str, domain: &str) -> Result<(), Refusal> {
    let (id, domain) = (SnapshotId::trusted(id), DomainId::trusted(domain));
    cluster.sim.with(|cx| snapshot::create_snapshot(cx, &id, &domain).map(split))?;
    cluster.work();
    Ok(())
}

fn back_up(
    cluster: &mut Obedient,
    domain: &str,
    by: Requester,
) -> Result<OperationRecord, Refusal> {
    let id = DomainId::trusted(domain);
    let begun = cluster.sim.with(|cx| create_backup(cx, &id, "", by).map(split))?;
    cluster.work();
    Ok(cluster.sim.operation(&begun.id))
}

#[track_caller]
fn assert_refused<T: std::fmt::Debug>(result: Result<T, Refusal>, expected: &str) {
    let refusal = result.unwrap_err().to_string();
    assert!(refusal.contains(expected), "{refusal}");
}

#[test]
fn a_tenants_snapshots_leave_space_for_its_neighbours_snapshot_and_backup() {
    for pool in ["ssd", "ceph"] {
        let cluster = &mut cluster(&["a"]);
        sell(cluster, "acme1", disk(pool, 20)).unwrap();
        sell(cluster, "bob1", disk(pool, 50)).unwrap();
        // 180 MiB are free beside the reserve of 50 MiB.
        (0..4).for_each(|n| take(cluster, &format!("acme--{n}"), "acme1").unwrap());
        assert_refused(take(cluster, "acme--4", "acme1"), "exceeds the share of tenants/acme");
        take(cluster, "bob--0", "bob1").unwrap();
        // Staff have no share, but they cannot take the reserve either.
        (0..2).for_each(|n| take(cluster, &format!("staff{n}"), "acme1").unwrap());
        assert_refused(take(cluster, "staff2", "acme1"), "needs 20 MiB in pool");
        assert_refused(sell(cluster, "eve1", disk(pool, 11)), "50 MiB that are kept for backups");

        // Everything that is allocated has been written.
        fill(cluster, 330);
        let backup = back_up(cluster, "bob1", Requester::Tenant).unwrap();
        assert_eq!(backup.state(), OperationState::Succeeded);
        let id = BackupId::trusted(&backup.backup);
        cluster.sim.with(|cx| restore_backup(cx, &id, true, &[]).map(split)).unwrap();
    }
}

#[test]
fn foreign_data_images_and_the_reserve_are_not_sold() {
    let cluster = &mut cluster(&["a"]);
    sell(cluster, "acme1", disk("ssd", 100)).unwrap();
    assert_refused(sell(cluster, "bob1", disk("ssd", 101)), "100 MiB of 300 MiB free");
    let grow = |cluster: &mut Obedient, mib: u64| {
        let disks = vec![DiskResize { disk: 0, size_bytes: mib * MIB, limits: None }];
        let (id, resize) = (DomainId::trusted("acme1"), Resize { disks, ..Resize::default() });
        cluster.sim.with(|cx| resize_domain(cx, &id, &resize).map(split))
    };
    let image = ImageRecord {
        id: "debian".into(),
        digest: "d".repeat(64),
        size_bytes: 40 * MIB,
        ..ImageRecord::default()
    };
    assert!(cluster.sim.commit(&Txn::new().put(&image)));
    let installed = Disk { image: image.name(), ..disk("ssd", 61) };
    assert_refused(sell(cluster, "bob1", installed), "needs 40 MiB for the image in pool ssd");
    sell(cluster, "bob1", disk("ssd", 60)).unwrap();
    assert_refused(grow(cluster, 121), "121 MiB that are kept for backups");
    grow(cluster, 120).unwrap();
}

#[test]
fn an_attached_volume_leaves_space_for_its_domains_backup() {
    let cluster = &mut cluster(&["a"]);
    sell(cluster, "acme1", disk("ssd", 80)).unwrap();
    for (id, mib) in [("large", 60), ("small", 10)] {
        let new = NewVolume {
            id: VolumeId::trusted(id),
            pool: "ssd".into(),
            size_bytes: mib * MIB,
            image: String::new(),
            node: Some(NodeId::trusted("a")),
            domain: None,
        };
        cluster.sim.with(|cx| create_volume(cx, &new).map(split)).unwrap();
        cluster.work();
    }
    sell(cluster, "bob1", disk("ssd", 50)).unwrap();
    // 100 MiB are unallocated.
    let mut attach = |id| {
        let (id, domain) = (VolumeId::trusted(id), DomainId::trusted("acme1"));
        let how = AttachOptions::default();
        cluster.sim.with(|cx| Ok((attach_volume(cx, &id, &domain, &how, "")?, ())))
    };
    assert_refused(attach("large"), "needs 140 MiB in pool ssd of nodes/a for its backups");
    attach("small").unwrap();
}

#[test]
fn a_snapshot_follows_its_domain_only_into_free_space() {
    let cluster = &mut cluster(&["a", "b"]);
    sell(cluster, "acme1", disk("ssd", 60)).unwrap();
    take(cluster, "one", "acme1").unwrap();
    cluster.sim.pools.get_mut("b").unwrap()[1].unavailable_bytes = 240 * MIB;
    cluster.work();
    cluster.sim.with(|cx| stop_domain(cx, &DomainId::trusted("acme1"), 0).map(split)).unwrap();
    cluster.work();
    cluster.sim.migrate("acme1", "b").unwrap();
    cluster.work();
    let stored = |cluster: &Obedient| cluster.sim.world().snapshots["one"].value.clone();
    let error = stored(cluster).relocation.unwrap().error;
    assert!(error.contains("needs 60 MiB in pool ssd of nodes/b"), "{error}");

    set_pools(cluster, |pool| pool.unavailable_bytes = 100 * MIB);
    cluster.wait(HOUR_MS);
    assert_eq!(stored(cluster).node, "b");
    let load = |node| cluster.sim.world().load_of(&NodeId::trusted(node)).cloned();
    assert_eq!((load("a"), load("b").unwrap().snapshots["ssd"]), (None, 60 * MIB));
}

#[test]
fn an_over_allocated_pool_keeps_everything_and_its_backups_take_turns() {
    let cluster = &mut cluster(&["a"]);
    for id in ["acme1", "bob1"] {
        cluster.domain(id, "a", "ssd", |spec| spec.backup = policy(24));
    }
    take(cluster, "one", "acme1").unwrap();
    set_pools(cluster, |pool| {
        pool.unavailable_bytes = 390 * MIB;
        pool.set_kind(PoolKind::Dir);
    });
    let world = cluster.sim.world();
    let findings = space::findings(&cluster.sim.context(&world), &NodeId::trusted("a"));
    assert_eq!(
        Vec::from_iter(findings.iter().map(|it| it.verdict())),
        [Verdict::Ok, Verdict::Warning]
    );
    assert_refused(take(cluster, "two", "acme1"), "raise its overcommit");

    let states = |cluster: &Obedient| Vec::from_iter(cluster.backups().iter().map(|it| it.state()));
    cluster.jobs = JobState::Running;
    cluster.wait(24 * HOUR_MS);
    assert_eq!(states(cluster), [BackupState::Creating]);
    assert_refused(back_up(cluster, "bob1", Requester::Provider), "when that has finished");
    cluster.jobs = JobState::Succeeded;
    cluster.wait(1000);
    assert_eq!(states(cluster), [BackupState::Ready; 2]);
    let world = cluster.sim.world();
    assert_eq!((world.running(), world.snapshots.size()), (2, 1));
}

#[test]
fn the_snapshots_of_backups_give_way_to_guests() {
    let cluster = &mut cluster(&["a"]);
    let kept = |cluster: &mut Obedient| {
        cluster.wait(1000);
        cluster.sim.world().snapshots.size()
    };
    for id in ["acme1", "bob1"] {
        sell(cluster, id, disk("ssd", 70)).unwrap();
        back_up(cluster, id, Requester::Provider).unwrap();
    }
    assert_eq!(kept(cluster), 2);
    sell(cluster, "eve1", disk("ssd", 70)).unwrap();
    assert!(kept(cluster) < 2);

    cluster.jobs = JobState::Running;
    let running = back_up(cluster, "eve1", Requester::Provider).unwrap();
    fill(cluster, 381);
    let error = cluster.sim.operation(&running.id).error.unwrap();
    assert!(error.message.contains("is almost full"), "{error:?}");
    assert_refused(back_up(cluster, "eve1", Requester::Provider), "accepts no new volumes");
}

#[test]
fn a_tenants_backups_take_one_job_while_its_neighbours_schedule_runs() {
    let mut cluster = Obedient::new(&["a"]);
    cluster.domain("bob1", "a", "ssd", |spec| spec.backup = policy(24));
    cluster.sim.pass_time(24 * HOUR_MS);
    cluster.work();
    cluster.jobs = JobState::Running;
    for id in ["acme1", "acme2", "acme3"] {
        sell(&mut cluster, id, disk("ssd", 8)).unwrap();
        back_up(&mut cluster, id, Requester::Tenant).unwrap();
    }
    cluster.wait(1000);
    let world = cluster.sim.world();
    let node = NodeId::trusted("a");
    let running = world.backups.jobs_on(&node).map(|row| row.value.content.clone());
    let mut domains = Vec::from_iter(running.map(|content| content.unwrap().domain));
    domains.sort();
    assert_eq!(domains, ["acme1", "bob1"]);

    cluster.jobs = JobState::Succeeded;
    cluster.wait(1000);
    assert!(cluster.backups().iter().all(|backup| backup.state() == BackupState::Ready));
}

#[test]
fn a_tenant_cannot_fill_the_target_with_backups_of_deleted_domains() {
    let cluster = &mut Obedient::new(&["a"]);
    cluster.sim.raise_version();
    let quota = Some(Quota { disk_bytes: Some(20 * MIB), ..Quota::default() });
    for id in ["acme", "acme2"] {
        let given = Tenant { quota, ..Tenant::default() };
        cluster.sim.with(|cx| tenant::create(cx, &TenantId::trusted(id), &given)).unwrap();
    }
    let order = |cluster: &mut Obedient, tenant: &str| {
        let id = format!("{tenant}--web");
        cluster.domain(&id, "a", "ssd", |spec| {
            spec.labels.insert(TENANT_LABEL.into(), tenant.into());
        });
        id
    };
    // Each disk has 8 MiB, and counts once.
    for _ in 0..3 {
        let id = order(cluster, "acme");
        (0..2).for_each(|_| drop(back_up(cluster, &id, Requester::Tenant).unwrap()));
        let id = DomainId::trusted(&id);
        cluster.sim.with(|cx| delete_domain(cx, &id, "", true).map(split)).unwrap();
        cluster.work();
    }
    let (own, neighbour) = (order(cluster, "acme"), order(cluster, "acme2"));
    assert_refused(back_up(cluster, &own, Requester::Tenant), "made of deleted domains");
    back_up(cluster, &own, Requester::Schedule).unwrap();
    back_up(cluster, &neighbour, Requester::Tenant).unwrap();

    cluster.wait(31 * 24 * HOUR_MS);
    back_up(cluster, &own, Requester::Tenant).unwrap();
}

#[test]
fn a_tenant_that_orders_has_a_default_quota_which_leaves_others_theirs() {
    let mut cluster = Obedient::new(&["a"]);
    cluster.sim.raise_version();
    let more = Some(Quota { domains: Some(101), disk_bytes: Some(11 << 40), ..Quota::default() });
    for (id, ordering, quota) in [("acme", true, None), ("bob", true, more), ("eve", false, None)] {
        let given = Tenant { ordering, quota, ..Tenant::default() };
        cluster.sim.with(|cx| tenant::create(cx, &TenantId::trusted(id), &given)).unwrap();
    }
    let world = cluster.sim.world();
    for too_much in [Amounts([101, 0, 0, 0, 0, 0, 0, 0]), Amounts::disk((10 << 40) + 1)] {
        let is_allowed = |id| quota::check(&world, id, too_much).is_ok();
        assert_eq!(["acme", "bob", "eve"].map(is_allowed), [false, true, true]);
    }
}
