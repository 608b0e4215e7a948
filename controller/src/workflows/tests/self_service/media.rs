//! ISO images in CD drives.

use drover_proto::v1::{Disk, Quota, Tenant};
use drover_types::{SnapshotId, TenantId, VolumeId};

use super::*;
use crate::model::TENANT_LABEL;
use crate::workflows::billing::{ledger, tenant};
use crate::workflows::domain::attach::{AttachOptions, attach_volume};
use crate::workflows::domain::delete::delete_domain;
use crate::workflows::domain::media::{eject_medium, in_drives, insert_medium};
use crate::workflows::domain::snapshot::create_snapshot;
use crate::workflows::storage::volumes::{NewVolume, create_volume};

fn insert(cluster: &mut Obedient, name: &str, drive: u32) -> Result<OperationRecord, Reason> {
    cluster.begin(|cx, id| insert_medium(cx, id, &image(name), drive))
}

fn drives(cluster: &Obedient) -> Vec<String> {
    in_drives(&cluster.vm()).map(|(drive, disk)| format!("{drive} {}", disk.image)).collect()
}

#[test]
fn media_are_replaced_and_leave_no_volume() {
    for is_stopped in [false, true] {
        let mut cluster = cluster();
        if is_stopped {
            cluster.stop();
        }
        for (name, drive) in [("installer", 2), ("installer", 1), ("drivers", 2)] {
            cluster.run(|cx, id| insert_medium(cx, id, &image(name), drive));
        }
        assert_eq!(drives(&cluster), ["1 images/installer", "2 images/drivers"]);
        let disks = cluster.assigned().disks;
        let places: Vec<_> = disks.iter().map(|disk| (disk.cd_drive, disk.read_only)).collect();
        assert_eq!(places, [(0, false), (1, true), (2, true)]);
        assert_eq!(cluster.volume_ids().len(), 3);

        cluster.run(|cx, id| create_snapshot(cx, &SnapshotId::trusted("monday"), id));
        assert_eq!(cluster.sim.world().snapshots["monday"].value.parts.len(), 1);
        for _ in 0..2 {
            cluster.run(|cx, id| eject_medium(cx, id, 1));
            assert_eq!(drives(&cluster), ["2 images/drivers"]);
            assert_eq!(cluster.volume_ids().len(), 2);
        }
        cluster.run(|cx, id| delete_domain(cx, id, "", true));
        assert_eq!(cluster.volume_ids(), [""; 0]);
    }
}

#[test]
fn a_failed_insertion_keeps_the_old_medium_and_leaves_no_volume() {
    let mut cluster = cluster();
    cluster.run(|cx, id| insert_medium(cx, id, &image("installer"), 1));
    let (before, disks) = (cluster.volume_ids(), cluster.assigned().disks);
    assert_eq!(insert(&mut cluster, "debian", 1), Err(Reason::InvalidField));

    let cancelled = insert(&mut cluster, "drivers", 1).unwrap();
    cluster.sim.cancel(&cancelled.id).unwrap();
    cluster.assert_ends(&cancelled, (OperationState::Cancelled, "CANCELLED"));

    let not_copied = insert(&mut cluster, "drivers", 1).unwrap();
    cluster.fail_new_volumes(ObservedState::Running);
    cluster.assert_ends(&not_copied, (OperationState::Failed, "VOLUME_FAILED"));

    // The guest does not release the old medium.
    let locked = insert(&mut cluster, "drivers", 1).unwrap();
    cluster.round();
    assert_eq!(cluster.assigned().disks.len(), 1);
    cluster.sim.pass_time(61_000);
    ["a", "b"].into_iter().for_each(|node| cluster.sim.beat(node));
    cluster.sim.settle();
    cluster.assert_ends(&locked, (OperationState::Failed, "DEADLINE_EXCEEDED"));

    assert_eq!((cluster.volume_ids(), cluster.assigned().disks), (before, disks));
}

#[test]
fn ejecting_deletes_the_domains_own_cd_and_keeps_an_attached_volume() {
    let mut cluster = cluster();
    cluster.run(|cx, id| delete_domain(cx, id, "", true));
    cluster.domain("vm", "a", "ssd", |spec| {
        let image = "images/installer".into();
        spec.disks.push(Disk { image, pool: "ssd".into(), cdrom: true, ..Disk::default() });
    });
    let new = NewVolume {
        id: VolumeId::trusted("tools"),
        pool: "ssd".into(),
        size_bytes: 0,
        image: "images/drivers".into(),
        node: None,
        domain: Some(DomainId::trusted("vm")),
    };
    cluster.run(|cx, _| create_volume(cx, &new));
    let (vm, how) = (DomainId::trusted("vm"), AttachOptions { cdrom: true, ..<_>::default() });
    cluster.sim.with(|cx| Ok((attach_volume(cx, &new.id, &vm, &how, "")?, ()))).unwrap();
    cluster.work();
    assert_eq!(drives(&cluster), ["1 images/installer", "2 images/drivers"]);
    for drive in [2, 1] {
        cluster.run(|cx, id| eject_medium(cx, id, drive));
    }
    assert_eq!(cluster.volume_ids(), ["tools", "vm-0"]);
}

#[test]
fn copies_of_a_tenants_own_iso_use_its_quota_while_they_exist() {
    let mut cluster = cluster();
    let quota = Some(Quota { image_bytes: Some(20 * MIB), ..Quota::default() });
    let given = Tenant { quota, ..Tenant::default() };
    cluster.sim.with(|cx| tenant::create(cx, &TenantId::trusted("acme"), &given)).unwrap();
    cluster.edit(|domain| {
        domain.spec.get_or_insert_default().labels.insert(TENANT_LABEL.into(), "acme".into());
    });
    let own = ImageRecord {
        id: "own".into(),
        digest: "1".repeat(64),
        owner: "acme".into(),
        size_bytes: 8 * MIB,
        ..ImageRecord::default()
    };
    assert!(cluster.sim.commit(&Txn::new().put(&own)));
    let used_mib =
        |cluster: &Obedient| cluster.sim.world().sales.used_by("acme").image_bytes() / MIB;

    let failing = insert(&mut cluster, "own", 1).unwrap();
    assert_eq!(used_mib(&cluster), 16, "an unfinished copy counts");
    cluster.fail_new_volumes(ObservedState::Running);
    cluster.assert_ends(&failing, (OperationState::Failed, "VOLUME_FAILED"));
    assert_eq!(used_mib(&cluster), 8);

    // A replacement needs no more, and the provider's ISOs are free.
    for (name, drive) in [("own", 1), ("own", 1), ("installer", 2)] {
        cluster.run(|cx, id| insert_medium(cx, id, &image(name), drive));
    }
    let second = cluster
        .sim
        .with(|cx| insert_medium(cx, &DomainId::trusted("vm"), &image("own"), 2).map(split));
    assert!(second.unwrap_err().to_string().contains("quota.image_bytes of tenants/acme"));
    let (world, view) = (cluster.sim.world(), cluster.sim.view());
    let hours = ledger::last_hours(&world, &view, &cluster.vm(), 1, cluster.sim.now).unwrap();
    assert_eq!(hours[0].provisioned.as_ref().unwrap().temporary_bytes, 9 * MIB);

    assert!(cluster.sim.commit(&Txn::new().delete::<ImageRecord>("own")));
    assert_eq!(used_mib(&cluster), 8);
    cluster.run(|cx, id| eject_medium(cx, id, 1));
    assert_eq!(used_mib(&cluster), 0);
}
