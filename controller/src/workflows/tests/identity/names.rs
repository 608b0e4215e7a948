//! No reference passes to a later object with the same name.

use drover_proto::v1::{Contract, Plan};
use drover_types::{PlanId, VolumeId};

use super::*;
use crate::model::{BackupRecord, NodeRecord, SnapshotRecord, VolumeRecord, tenant_of};
use crate::workflows::billing::plan;
use crate::workflows::domain::attach::{AttachOptions, attach_volume, detach_volume};
use crate::workflows::domain::delete::delete_domain;
use crate::workflows::storage::volumes::{NewVolume, create_volume, delete_volume};

impl Shop {
    fn add_data_disk(&mut self, mib: u64) {
        let id = VolumeId::trusted("data");
        let (pool, image) = ("ssd".into(), String::new());
        let size_bytes = mib * MIB;
        let new = NewVolume { id: id.clone(), pool, size_bytes, image, node: None, domain: None };
        self.run(|cx| create_volume(cx, &new)).unwrap();
        self.call(|cx| attach_volume(cx, &id, &vm(), &AttachOptions::default(), "")).unwrap();
        self.0.work();
    }

    /// Removes from the rows what older releases did not write.
    fn make_rows_old(&mut self) {
        let view = self.0.sim.view();
        let mut txn = Txn::new();
        for mut snapshot in view.all::<SnapshotRecord>().map(|row| row.value) {
            snapshot.system = None;
            for part in &mut snapshot.parts {
                (part.serial, part.image, part.origin_digest, part.is_system_disk) = <_>::default();
            }
            txn = txn.put(&snapshot);
        }
        for mut backup in view.backups().after(None).map(|row| row.1.read::<BackupRecord>().value) {
            let content = backup.content.as_mut().unwrap();
            (content.system, content.tenant_identity, content.plan_identity) = <_>::default();
            content.disks.iter_mut().for_each(|disk| disk.origin_digest.clear());
            txn = txn.put(&backup);
        }
        for volume in view.all::<VolumeRecord>() {
            txn = txn.put(&VolumeRecord { origin_digest: String::new(), ..volume.value });
        }
        self.commit(&txn);
    }

    fn add_plan(&mut self) {
        let given = Plan {
            name: "plans/small".into(),
            vcpus: 1,
            memory_bytes: 48 * MIB,
            ..Plan::default()
        };
        self.0.sim.with(|cx| plan::create(cx, &PlanId::trusted("small"), &given)).unwrap();
    }

    fn delete_acme(&mut self) {
        let (view, id) = (self.0.sim.view(), TenantId::trusted("acme"));
        self.call(|cx| tenant::delete(cx, &view, &id, "")).unwrap();
    }

    /// Backs up `vm` with the plan `small`, and deletes it.
    fn with_deleted_domain(is_old: bool) -> (Self, BackupId) {
        let mut shop = Self::new();
        shop.add_plan();
        let sold = Contract { plan: "plans/small".into(), plan_version: 1, ..Contract::default() };
        shop.edit(|vm| vm.contract = Some(Box::new(sold)));
        let backup = shop.back_up();
        if is_old {
            shop.make_rows_old();
        }
        shop.run(|cx| delete_domain(cx, &vm(), "", true)).unwrap();
        assert_eq!(tenant_of(&shop.recreate(&backup, &<_>::default()).unwrap()), "acme");
        (shop, backup)
    }
}

#[test]
fn a_restore_spares_a_new_volume_with_an_old_name() {
    for (is_old, mib) in [(false, 4), (true, 4), (true, 2)] {
        let mut shop = Shop::new();
        shop.add_data_disk(4);
        let all = shop.save();
        if is_old {
            shop.make_rows_old();
        }
        for saved in &all {
            let uid = shop.0.volume("data").uid;
            shop.restore(saved).unwrap();
            assert_ne!(shop.0.volume("data").uid, uid, "a restored volume is the same volume");
        }
        let id = VolumeId::trusted("data");
        shop.call(|cx| detach_volume(cx, &id, "")).unwrap();
        shop.0.work();
        shop.call(|cx| delete_volume(cx, &id, "")).unwrap();
        shop.add_data_disk(mib);
        for saved in &all {
            let (first, data) = (shop.0.volume("vm-0"), shop.0.volume("data"));
            shop.restore(saved).unwrap();
            assert_eq!(shop.0.volume("data"), data);
            assert_ne!(shop.0.volume("vm-0").uid, first.uid);
        }
    }
}

#[test]
fn a_new_domain_goes_to_a_later_tenant_only_on_request() {
    for is_old in [false, true] {
        let (mut shop, backup) = Shop::with_deleted_domain(is_old);
        shop.delete_acme();
        assert_eq!(shop.recreate(&backup, &<_>::default()), Err(Reason::OwnerChanged));
        shop.0.sim.another_leader(-86_400_000);
        shop.add_tenant("acme");
        assert_eq!(shop.recreate(&backup, &<_>::default()), Err(Reason::OwnerChanged));

        shop.add_tenant("bob");
        for id in ["acme", "bob"] {
            let how = RestoreAsDomain { tenant: format!("tenants/{id}"), ..<_>::default() };
            let new = shop.recreate(&backup, &how).unwrap();
            assert_eq!(tenant_of(&new), id);
            let spec = new.spec.unwrap();
            assert_eq!(spec.cloud_init, Some(CloudInit::default()));
            assert_eq!(spec.disks[0].image, "images/linux", "a public image keeps its name");
        }
    }
}

#[test]
fn a_new_domain_gets_a_later_plan_only_on_request() {
    for is_old in [false, true] {
        let (mut shop, backup) = Shop::with_deleted_domain(is_old);
        shop.call(|cx| plan::delete(cx, &PlanId::trusted("small"), "")).unwrap();
        assert_eq!(shop.recreate(&backup, &<_>::default()), Err(Reason::NotFound));
        shop.add_plan();
        assert_eq!(shop.recreate(&backup, &<_>::default()), Err(Reason::OwnerChanged));
        let how = RestoreAsDomain { plan: "plans/small".into(), ..<_>::default() };
        let new = shop.recreate(&backup, &how).unwrap();
        assert_eq!(new.contract.unwrap().plan, how.plan);
        assert_eq!(new.spec.unwrap().memory_bytes, 48 * MIB);
    }
}

#[test]
fn a_cluster_that_was_built_after_the_backup_matches_by_name() {
    let (mut shop, backup) = Shop::with_deleted_domain(false);
    shop.delete_acme();
    shop.add_tenant("acme");
    // Like an imported backup, whose domain the cluster has never known.
    let mut series = shop.0.sim.world().backups.series.values().next().unwrap().value.clone();
    series.deleted_clock_ms = 0;
    shop.commit(&Txn::new().put(&series));
    assert_eq!(shop.recreate(&backup, &<_>::default()), Err(Reason::OwnerChanged));
    let register_time = Some(crate::workflows::timestamp(shop.0.sim.now.wall_ms + 1));
    shop.commit(&Txn::new().put(&NodeRecord { register_time, ..shop.0.sim.node("a") }));
    assert_eq!(tenant_of(&shop.recreate(&backup, &<_>::default()).unwrap()), "acme");
}

#[test]
fn a_domain_that_returns_to_a_name_has_its_backups_only_if_the_tenant_is_the_same() {
    let mut shop = Shop::new();
    let saved = Saved::Backup(shop.back_up());
    shop.transfer("bob").unwrap();
    assert_eq!(shop.restore(&saved), Err(Reason::OwnerChanged));
    shop.transfer("acme").unwrap();
    shop.restore(&saved).unwrap();
    shop.transfer("").unwrap();
    shop.delete_acme();
    shop.add_tenant("acme");
    shop.transfer("acme").unwrap();
    assert_eq!(shop.restore(&saved), Err(Reason::OwnerChanged));
}

#[test]
fn a_later_image_is_not_the_default_of_a_reinstall() {
    for is_old in [false, true] {
        let mut shop = Shop::new();
        let all = shop.save();
        if is_old {
            shop.make_rows_old();
        }
        shop.restore(&all[0]).unwrap();
        shop.reinstall(None, Reinstall::default()).unwrap();
        shop.add_image("linux", "windows", Firmware::Uefi);
        for saved in &all {
            assert_eq!(shop.reinstall(None, Reinstall::default()), Err(Reason::InvalidField));
            shop.restore(saved).unwrap();
        }
        assert_eq!(shop.reinstall(None, Reinstall::default()), Err(Reason::InvalidField));
    }
}

#[test]
fn a_pending_reinstall_does_not_install_a_later_image() {
    let mut shop = Shop::new();
    let disk = shop.0.volume("vm-0");
    let how = Reinstall { image: Some(ImageId::trusted("win")), ..Reinstall::default() };
    let begun = shop.begin(|cx| Ok(reinstall_and_start(cx, &vm(), &how)?.accepted)).unwrap();
    shop.add_image("win", "linux", Firmware::Bios);
    shop.0.work();
    assert_eq!(ended(&shop.0.sim.operation(&begun.id)).1, "NOT_FOUND");
    assert_eq!(shop.0.volume("vm-0"), disk);
}

#[test]
fn a_domain_of_0_5_0_keeps_its_images_name_until_it_gets_another_image() {
    let mut shop = Shop::new();
    let kept = |shop: &Shop, title: &str| {
        let details = Some(ImageDetails { title: title.into(), ..ImageDetails::default() });
        let image = ImageRecord { id: "ubuntu-24-04".into(), details, ..ImageRecord::default() };
        crate::model::image_names::kept_by(&shop.vm(), &image).map(str::to_owned)
    };
    assert_eq!(kept(&shop, "Ubuntu 24.04 LTS"), None);
    shop.add_image("ubuntu-24-04", "ubuntu", Firmware::Bios);
    shop.reinstall(Some("ubuntu-24-04"), Reinstall::default()).unwrap();
    shop.edit(|domain| domain.has_dotted_image_names = false);
    shop.reinstall(None, Reinstall::default()).unwrap();
    assert_eq!(kept(&shop, "Ubuntu 24.04 LTS").as_deref(), Some("ubuntu-24-04"));
    assert_eq!(kept(&shop, "ubuntu-24.04").as_deref(), Some("ubuntu-24.04"));
    shop.reinstall(Some("linux"), Reinstall::default()).unwrap();
    assert_eq!(kept(&shop, "Ubuntu 24.04 LTS"), None);
}
