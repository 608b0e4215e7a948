//! Restores, reinstalls and copies treat each field as its class requires.

use drover_proto::v1::{DomainState, GuestSystem, RestoredSystem};

use super::*;
use crate::version::ClusterVersion;
use crate::workflows::domain::reinstall::reinstall_domain;
use crate::workflows::domain::stop::stop_domain;
use crate::workflows::tests::node_management::declare;
use crate::workflows::tests::version_gates::assert_gate;

#[test]
fn the_first_disk_returns_with_its_settings() {
    let mut shop = Shop::new();
    shop.edit(|vm| vm.clock_offset_seconds = 7200);
    let before = shop.vm();
    for saved in &shop.save() {
        let how = Reinstall { cloud_init: Some(seed("later")), ..Reinstall::default() };
        shop.reinstall(Some("win"), how).unwrap();
        assert_eq!(shop.spec().guest_system(), GuestSystem::Windows);
        shop.restore(saved).unwrap();
        let after = shop.vm();
        assert_eq!((&after.spec, &after.instance_id), (&before.spec, &before.instance_id));
        assert_eq!(
            (after.clock_offset_seconds, shop.0.volume("vm-0").image),
            (7200, "linux".into())
        );
    }
}

#[test]
fn a_restore_keeps_the_host_name_and_password_of_the_same_instance() {
    let mut shop = Shop::new();
    let all = shop.save();
    shop.edit(|vm| {
        vm.password_hashes.insert("root".into(), "$6$new".into());
        vm.spec.as_mut().unwrap().cloud_init.as_mut().unwrap().host_name = "renamed".into();
    });
    let before = shop.vm();
    for saved in &all {
        shop.restore(saved).unwrap();
        assert_eq!(
            (&shop.vm().spec, &shop.vm().password_hashes),
            (&before.spec, &before.password_hashes)
        );
    }
}

#[test]
fn a_backup_restore_ends_when_the_domain_runs() {
    let mut shop = Shop::new();
    let backup = shop.back_up();
    let begun = shop.begin(|cx| restore::restore_backup(cx, &backup, true, &[])).unwrap();
    let rounds = (0..10).map(|_| {
        shop.0.round();
        (shop.0.sim.operation(&begun.id).state(), shop.vm().state())
    });
    let states: Vec<_> = rounds.collect();
    assert!(states.contains(&(OperationState::Running, DomainState::Starting)), "{states:?}");
    assert_eq!(states.last(), Some(&(OperationState::Succeeded, DomainState::Running)));
}

#[test]
fn a_new_domain_has_the_size_that_was_pending() {
    let mut shop = Shop::new();
    shop.edit(|vm| vm.next_memory_bytes = 64 * MIB);
    let backup = shop.back_up();
    let spec = shop.recreate(&backup, &RestoreAsDomain::default()).unwrap().spec.unwrap();
    assert_eq!((spec.memory_bytes, spec.disks[0].image.as_str()), (64 * MIB, "images/linux"));
}

#[test]
fn a_reinstall_clears_keys_and_user_data_on_request() {
    let mut shop = Shop::new();
    shop.reinstall(None, Reinstall { clear_ssh_keys: true, ..Reinstall::default() }).unwrap();
    let without_keys = CloudInit { ssh_authorized_keys: Vec::new(), ..seed("acme") };
    assert_eq!(shop.spec().cloud_init, Some(without_keys));
    let given = CloudInit { user_data: String::new(), ..seed("new") };
    let cloud_init = Some(given.clone());
    shop.reinstall(None, Reinstall { clear_user_data: true, cloud_init, ..<_>::default() })
        .unwrap();
    assert_eq!(shop.spec().cloud_init, Some(given));
}

#[test]
fn only_a_pending_clearance_raises_the_cluster_version() {
    let mut cluster = Obedient::new(&["a"]);
    let image = ImageRecord { id: "linux".into(), size_bytes: MIB, ..ImageRecord::default() };
    assert!(cluster.sim.commit(&Txn::new().put(&image)));
    cluster.domain("vm", "a", "ssd", |spec| spec.disks[0].image = "images/linux".into());
    let mut shop = Shop(cluster);
    for saved in &shop.save() {
        shop.restore(saved).unwrap();
    }
    ["acme", "bob"].into_iter().for_each(|tenant| shop.transfer(tenant).unwrap());
    assert!(shop.0.sim.world().version() < ClusterVersion::Lifecycle);
    let how = Reinstall { clear_ssh_keys: true, ..Reinstall::default() };
    assert_gate(shop.0.sim, ClusterVersion::Lifecycle, |cx, _| {
        Ok(reinstall_and_start(cx, &vm(), &how)?.accepted.txn)
    });
}

#[test]
fn a_clients_own_backup_brings_its_settings() {
    let mut shop = Shop::new();
    let before = shop.spec();
    shop.reinstall(Some("win"), Reinstall::default()).unwrap();
    shop.run(|cx| stop_domain(cx, &vm(), 0)).unwrap();
    let (firmware, image) = (Firmware::Bios.into(), "images/linux".into());
    let how = Reinstall {
        image: Some(ImageId::trusted("win")),
        keep_image: true,
        system: Some(RestoredSystem { firmware, image, ..RestoredSystem::default() }),
        ..Reinstall::default()
    };
    shop.run(|cx| reinstall_domain(cx, &vm(), &how)).unwrap();
    assert_eq!(shop.spec(), before);
}

#[test]
fn a_reinstalls_password_depends_on_the_new_system_and_leaves_with_it() {
    let mut shop = Shop::new();
    let (before, how) = (shop.vm(), || Reinstall {
        root_password_hash: Some("$6$later".into()),
        clear_ssh_keys: true,
        ..Reinstall::default()
    });
    for saved in &shop.save() {
        assert_eq!(shop.reinstall(Some("win"), how()), Err(Reason::NoCloudInit));
        shop.reinstall(Some("win"), Reinstall::default()).unwrap();
        shop.reinstall(Some("linux"), how()).unwrap();
        assert_eq!(shop.vm().password_hashes["root"], "$6$later");
        shop.restore(saved).unwrap();
        assert_eq!((shop.vm().spec, shop.vm().password_hashes.len()), (before.spec.clone(), 0));
    }
}

#[test]
fn a_reinstall_drops_the_uefi_variables_that_a_dead_node_has() {
    let mut cluster = Obedient::new(&["a", "b"]);
    let image = ImageRecord { id: "linux".into(), size_bytes: MIB, ..ImageRecord::default() };
    assert!(cluster.sim.commit(&Txn::new().put(&image)));
    cluster.domain("vm", "a", "ssd", |spec| spec.disks.push(spec.disks[0].clone()));
    let mut shop = Shop(cluster);
    shop.edit(|vm| vm.spec.as_mut().unwrap().disks[1].uefi_variables = true);
    shop.0.lose("a");
    declare(&mut shop.0.sim, "a", true).unwrap();
    shop.0.wait(20_000);
    shop.reinstall(Some("linux"), Reinstall::default()).unwrap();
    assert_eq!((shop.vm().state(), shop.spec().disks.len()), (DomainState::Running, 1));
}

/// As after a dead node was readmitted with empty disks.
#[test]
fn a_reinstall_drops_failed_uefi_variables_and_names_a_failed_data_disk() {
    for is_variables in [true, false] {
        let mut cluster = Obedient::new(&["a"]);
        cluster.domain("vm", "a", "ssd", |spec| spec.disks.push(spec.disks[0].clone()));
        let mut shop = Shop(cluster);
        shop.edit(|vm| vm.spec.as_mut().unwrap().disks[1].uefi_variables = is_variables);
        shop.run(|cx| stop_domain(cx, &vm(), 0)).unwrap();
        let image = ImageRecord { id: "linux".into(), size_bytes: MIB, ..ImageRecord::default() };
        let mut lost = shop.0.volume("vm-1");
        lost.set_state(drover_proto::v1::VolumeState::Failed);
        shop.commit(&Txn::new().put(&image).put(&lost));
        for pool in shop.0.fleet.node_mut("a").pools.values_mut() {
            *pool = drover_fleet::node::Pool::new(pool.spec.clone());
        }
        // The node reports before the next reconcile pass.
        shop.0.reconnect("a");

        let how = Reinstall { image: Some(ImageId::trusted("linux")), ..Reinstall::default() };
        let begun = shop.begin(|cx| Ok(reinstall_and_start(cx, &vm(), &how)?.accepted)).unwrap();
        shop.0.work();
        let expected = match is_variables {
            true => ((OperationState::Succeeded, String::new()), 1),
            false => ((OperationState::Failed, "VOLUME_FAILED".into()), 2),
        };
        assert_eq!((ended(&shop.0.sim.operation(&begun.id)), shop.spec().disks.len()), expected);
    }
}
