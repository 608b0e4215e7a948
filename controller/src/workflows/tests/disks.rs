//! The volumes of domains: creation, ownership and garbage collection.

use drover_proto::agent::v1::{
    Garbage, MigrationProgress as P, MigrationRole, ObservedImage, ObservedPool,
    ObservedState as S, ObservedVolume,
};
use drover_proto::v1::{
    Boot, Disk, DomainState, Firmware, Image, OperationState, PoolState, VolumeState,
};
use drover_types::{DomainId, ID_BYTES_MAX, ImageId, NodeId};

use super::harness::{MIB, Observe, SimCluster, new_domain, split};
use crate::model::{GarbageRecord, ImageRecord, MigrationStage, VolumeRecord};
use crate::store::Txn;
use crate::workflows::base::refusal::Refusal;
use crate::workflows::domain::create::{NewDomain, create_domain};
use crate::workflows::domain::delete::delete_domain;
use crate::workflows::domain::reinstall::{Reinstall, reinstall_domain};
use crate::workflows::domain::rescue::rescue_domain;
use crate::workflows::domain::save::save_domain;
use crate::workflows::domain::start::start_domain;
use crate::workflows::domain::stop::stop_domain;
use crate::workflows::storage::image;

const DIGEST: &str = "d1";

/// Nodes `a` and `b` with a 10 GiB pool each, and a 1 GiB image on `a`.
pub(super) fn sim() -> SimCluster {
    let mut sim = SimCluster::new();
    for name in ["a", "b"] {
        sim.pools.insert(name.into(), vec![pool(PoolState::Ready)]);
    }
    let image = ObservedImage {
        digest: DIGEST.into(),
        size_bytes: 1024 * MIB,
        pool: "ssd".into(),
        damaged: false,
    };
    sim.images.insert("a".into(), vec![image]);
    let record = ImageRecord {
        id: "debian".into(),
        digest: DIGEST.into(),
        size_bytes: 1024 * MIB,
        nodes: vec!["a".into()],
        ..ImageRecord::default()
    };
    assert!(sim.commit(&Txn::new().put(&record)));
    for name in ["a", "b"] {
        sim.hello(name, "boot-1");
    }
    sim
}

pub(super) fn pool(state: PoolState) -> ObservedPool {
    ObservedPool {
        id: "ssd".into(),
        state: state.into(),
        size_bytes: 10 * 1024 * MIB,
        overcommit: 1.0,
        ..ObservedPool::default()
    }
}

pub(super) fn create(
    sim: &mut SimCluster,
    id: &str,
    node: Option<&str>,
    gib: u64,
) -> Result<String, Refusal> {
    let mut new = new_domain(id, node);
    let image = "images/debian".to_owned();
    new.spec.disks = vec![Disk { image, size_bytes: gib * 1024 * MIB, ..Disk::default() }];
    sim.with(|cx| create_domain(cx, &new).map(split)).map(|operation| operation.id)
}

pub(super) fn volume(sim: &SimCluster) -> VolumeRecord {
    sim.view().get::<VolumeRecord>("vm-0").unwrap().value
}

/// Sets the volume state in the node's next report.
pub(super) fn says(sim: &mut SimCluster, node: &str, state: VolumeState) {
    let volume = volume(sim);
    let said = ObservedVolume {
        uid: volume.uid,
        pool: volume.pool,
        state: state.into(),
        state_reason: "said so".into(),
        ..ObservedVolume::default()
    };
    sim.volumes.insert(node.into(), vec![said]);
}

/// `vm` runs on `a` with a volume of 2 GiB.
pub(super) fn running() -> SimCluster {
    let mut sim = sim();
    create(&mut sim, "vm", Some("a"), 2).unwrap();
    says(&mut sim, "a", VolumeState::Ready);
    let domain = sim.observed("vm", 1, S::Running);
    sim.report("a", vec![domain]);
    sim.settle();
    assert_eq!(sim.domain("vm").state(), DomainState::Running);
    sim
}

pub(super) fn garbage(sim: &SimCluster) -> Vec<String> {
    sim.view().all::<GarbageRecord>().map(|row| row.value.id).collect()
}

#[test]
fn a_volume_is_made_once() {
    let mut sim = sim();
    create(&mut sim, "vm", Some("b"), 2).unwrap();
    let stored = volume(&sim);
    assert_eq!((stored.state(), stored.pool.as_str()), (VolumeState::Creating, "ssd"));
    let level = sim.level("b");
    let wanted = &level.volumes[0];
    assert!(wanted.create);
    assert_eq!(wanted.image_digest, DIGEST);
    assert_eq!(wanted.image_sources, ["a:7401"]);
    assert_eq!(level.domains[0].disks[0].volume_uid, wanted.uid);

    says(&mut sim, "b", VolumeState::Ready);
    let starting = sim.observed("vm", 1, S::Starting);
    sim.report("b", vec![starting]);
    sim.settle();
    assert_eq!(volume(&sim).state(), VolumeState::Ready);
    // From now on, a missing volume means data loss and is not recreated.
    assert!(!sim.level("b").volumes[0].create);
    says(&mut sim, "b", VolumeState::Failed);
    sim.report("b", vec![]);
    sim.settle();
    assert_eq!(volume(&sim).state(), VolumeState::Failed);
    assert!(sim.events().contains(&"VOLUME_FAILED".to_owned()));
}

#[test]
fn deleting_the_domain_makes_its_volume_garbage_until_the_agent_says_it_is_gone() {
    let mut sim = running();
    let uid = volume(&sim).uid;
    let id = drover_types::DomainId::trusted("vm");
    sim.with(|cx| delete_domain(cx, &id, "", true).map(split)).unwrap();
    sim.settle();
    assert!(sim.level("a").volumes.is_empty());
    assert!(garbage(&sim).is_empty(), "the guest may still run");

    sim.report("a", vec![]);
    sim.settle();
    assert!(sim.view().get::<VolumeRecord>("vm-0").is_none());
    assert_eq!(garbage(&sim), [format!("a/{uid}")]);
    let listed = Garbage { pool: "ssd".into(), volume_uid: uid, ..Garbage::default() };
    assert_eq!(sim.level("a").garbage, [listed]);

    // The first report still lists the volume; the second does not.
    sim.report("a", vec![]);
    sim.settle();
    assert_eq!(garbage(&sim).len(), 1);
    sim.volumes.clear();
    sim.report("a", vec![]);
    sim.settle();
    assert!(garbage(&sim).is_empty());
}

/// The variables volume is added while the guest runs, and follows the domain.
#[test]
fn a_guest_that_uefi_booted_keeps_its_variables() {
    let mut sim = running();
    let mut domain = sim.observed("vm", 1, S::Running);
    domain.set_firmware(Firmware::Uefi);
    for _ in 0..2 {
        sim.report("a", vec![domain.clone()]);
        sim.settle();
        let disks = sim.domain("vm").spec.unwrap().disks;
        assert_eq!((disks.len(), disks[1].uefi_variables), (2, true));
        assert_eq!((disks[1].volume.as_str(), disks[1].size_bytes), ("volumes/vm-1", MIB));
        let assigned = sim.assignment("a", "vm").unwrap().disks;
        assert_eq!((assigned.len(), assigned[1].uefi_variables), (2, true));
        assert_eq!(sim.level("a").volumes.len(), 2);
    }
    assert_eq!(sim.events().iter().filter(|e| *e == "UEFI_VARIABLES_KEPT").count(), 1);
}

/// A domain configured for UEFI gets its variables volume at creation.
#[test]
fn a_domain_for_uefi_is_made_with_its_variables() {
    let mut sim = sim();
    let mut new = new_domain("vm", None);
    new.spec.disks = vec![Disk { image: "images/debian".into(), ..Disk::default() }];
    let boot = Boot { firmware: Firmware::Uefi.into(), ..Boot::default() };
    new.spec.boot = Some(boot);
    sim.with(|cx| create_domain(cx, &new).map(split)).unwrap();
    let spec = sim.domain("vm").spec.unwrap();
    assert!(!spec.disks[0].uefi_variables && spec.disks[1].uefi_variables);
    let volume = sim.view().get::<VolumeRecord>("vm-1").unwrap().value;
    assert_eq!((volume.size_bytes, volume.pool.as_str()), (MIB, "ssd"));
}

#[test]
fn a_migration_leaves_one_copy() {
    let mut sim = running();
    let uid = volume(&sim).uid;
    let id = sim.migrate("vm", "b").unwrap().id;
    sim.settle();
    let arriving = sim.level("b").volumes;
    assert!(arriving[0].create && arriving[0].image_digest.is_empty(), "{arriving:?}");
    assert!(!sim.level("a").volumes[0].create);

    // The destination fails, and only its copy becomes garbage.
    let failed =
        sim.observed("vm", 2, S::Failed).migrating(&id, MigrationRole::Destination, P::Failed);
    sim.report("b", vec![failed]);
    sim.settle();
    assert_eq!(sim.operation(&id).state(), OperationState::Failed);
    assert_eq!(garbage(&sim), [format!("b/{uid}")]);
    assert!(sim.level("b").volumes.is_empty());

    // A retry is accepted immediately, but is assigned only after the first copy is removed.
    says(&mut sim, "b", VolumeState::Ready);
    sim.report("b", vec![]);
    let id = sim.migrate("vm", "b").unwrap().id;
    sim.settle();
    assert!(sim.desired("b").is_empty() && sim.level("b").volumes.is_empty());
    assert_eq!(sim.level("b").garbage[0].volume_uid, uid);
    let said = sim.operation(&id).status_message;
    assert!(said.contains("removing an earlier copy of the disks from nodes/b"), "{said}");
    sim.volumes.remove("b");
    sim.report("b", vec![]);
    sim.settle();
    assert!(garbage(&sim).is_empty() && sim.level("b").volumes[0].create);

    // The retry succeeds. The source's copy becomes garbage once the migration has settled.
    says(&mut sim, "b", VolumeState::Ready);
    let listening = sim.observed("vm", 3, S::Incoming);
    let listening = listening.migrating(&id, MigrationRole::Destination, P::Listening);
    sim.report("b", vec![listening]);
    sim.settle();
    assert!(!sim.level("b").volumes[0].create, "a copy that vanishes now is not made anew");
    let ran = sim.observed("vm", 3, S::Running);
    sim.report("b", vec![ran.migrating(&id, MigrationRole::Destination, P::Succeeded)]);
    let over = sim.observed("vm", 1, S::HandedOver);
    sim.report("a", vec![over.clone().migrating(&id, MigrationRole::Source, P::HandedOver)]);
    sim.settle();
    assert!(garbage(&sim).is_empty());
    sim.report("a", vec![over.migrating(&id, MigrationRole::Source, P::Succeeded)]);
    sim.settle();
    assert_eq!(sim.operation(&id).state(), OperationState::Succeeded);
    assert_eq!(garbage(&sim), [format!("a/{uid}")]);
    assert_eq!(sim.domain("vm").node, "b");
}

#[test]
fn pool_capacity_limits_placement() {
    let mut sim = sim();
    create(&mut sim, "vm", Some("a"), 8).unwrap();
    let refused = create(&mut sim, "vm2", Some("a"), 3).unwrap_err().to_string();
    assert!(refused.contains("needs 3 GiB in pool ssd, 2 GiB of 10 GiB free"), "{refused}");
    create(&mut sim, "vm2", None, 3).unwrap();
    assert_eq!(sim.domain("vm2").node, "b");

    // A pool above its threshold rejects new volumes and emits one event.
    sim.pools.insert("b".into(), vec![pool(PoolState::Filling)]);
    sim.report("b", vec![]);
    sim.settle();
    let refused = create(&mut sim, "vm3", Some("b"), 1).unwrap_err().to_string();
    assert!(refused.contains("pool ssd is above its usage threshold"), "{refused}");
    let troubled = |sim: &SimCluster| sim.events().iter().filter(|e| *e == "POOL_TROUBLED").count();
    sim.report("b", vec![]);
    sim.settle();
    assert_eq!(troubled(&sim), 1);

    let refused = create(&mut sim, "small", None, 0).map(|_| ()).map_err(|e| e.to_string());
    assert_eq!(refused, Ok(()), "the image's size");
    let mut new = new_domain("vm4", None);
    new.spec.disks = vec![Disk { image: "images/none".into(), ..Disk::default() }];
    let refused = sim.with(|cx| create_domain(cx, &new).map(split)).unwrap_err();
    assert_eq!(refused, Refusal::NotFound { name: "images/none".into() });
    new.spec.disks = vec![Disk::default()];
    let refused = sim.with(|cx| create_domain(cx, &new).map(split)).unwrap_err();
    assert!(refused.to_string().contains("domain.spec.disks[0].size_bytes"), "{refused}");
    new.spec.disks =
        vec![Disk { image: "images/debian".into(), size_bytes: MIB, ..Disk::default() }];
    let refused = sim.with(|cx| create_domain(cx, &new).map(split)).unwrap_err();
    assert!(refused.to_string().contains("at least 1073741824"), "{refused}");
}

#[test]
fn a_starting_agent_neither_causes_nor_hides_pool_events() {
    use PoolState::{Failed, Ready, Unspecified};
    let mut sim = sim();
    for (state, events) in [
        (Some(Unspecified), [0, 0]),
        (Some(Failed), [1, 0]),
        (None, [1, 0]),
        (Some(Unspecified), [1, 0]),
        (Some(Ready), [1, 1]),
    ] {
        sim.pools.insert("b".into(), Vec::from_iter(state.map(pool)));
        sim.report("b", vec![]);
        sim.settle();
        let count = |reason: &str| sim.events().iter().filter(|event| *event == reason).count();
        assert_eq!(["POOL_TROUBLED", "POOL_READY"].map(count), events, "after {state:?}");
    }
}

/// Copies are removed from all nodes, and from unreachable ones when they return. Until then,
/// importing the same content there is rejected, because it would be removed.
#[test]
fn deleted_image_is_removed_when_nodes_reconnect() {
    let mut sim = sim();
    let copy = ObservedImage { digest: DIGEST.into(), pool: "hdd".into(), ..Default::default() };
    sim.images.insert("b".into(), vec![copy]);
    sim.report("a", vec![]);
    sim.report("b", vec![]);
    sim.settle();
    // Only the row records the copy on `b`.
    sim.observed.nodes.remove_mut(&NodeId::trusted("b"));
    let id = ImageId::trusted("debian");
    sim.with(|cx| image::delete(cx, &id, "").map(|txn| (txn, ()))).unwrap();
    assert_eq!(garbage(&sim), [format!("a/{DIGEST}"), format!("b/{DIGEST}")]);
    let listed = Garbage { image_digest: DIGEST.into(), ..Garbage::default() };
    assert_eq!(sim.level("b").garbage, [listed], "from whichever pool");

    let said = Image { digest: DIGEST.into(), size_bytes: MIB, ..Image::default() };
    let import = |sim: &mut SimCluster, node| {
        let node = NodeId::trusted(node);
        let new = image::NewImage::new(id.clone());
        sim.with(|cx| image::register(cx, &new, &node, &said).map(|txn| (txn, ())))
    };
    sim.images.remove("a");
    confirm_removal(&mut sim, "a");
    assert_eq!(garbage(&sim), [format!("b/{DIGEST}")], "it is away");
    let refused = import(&mut sim, "b").unwrap_err().to_string();
    assert!(refused.contains("nodes/b is still removing a deleted image"), "{refused}");
    import(&mut sim, "a").unwrap();

    // The node returns. Its garbage row remains until a report omits the copy.
    sim.hello("b", "boot-1");
    sim.report("b", vec![]);
    sim.settle();
    assert_eq!(garbage(&sim), [format!("b/{DIGEST}")]);
    sim.images.remove("b");
    confirm_removal(&mut sim, "b");
    assert!(garbage(&sim).is_empty());
}

/// The node reports that an image is gone, and then that it has dropped the order to remove it.
fn confirm_removal(sim: &mut SimCluster, node: &str) {
    for _ in 0..2 {
        sim.report(node, vec![]);
        sim.settle();
    }
}

/// A deleted node registers again with a stale copy, which must be neither kept nor mistaken for a
/// blank volume.
#[test]
fn stray_copy_is_removed() {
    let mut sim = running();
    let uid = volume(&sim).uid;
    says(&mut sim, "b", VolumeState::Ready);
    sim.report("b", vec![]);
    sim.migrate("vm", "b").unwrap();
    sim.settle();
    let stage = |sim: &SimCluster| sim.domain("vm").migration.unwrap().stage();
    assert_eq!(stage(&sim), MigrationStage::Clearing, "nothing is copied beside the old one");
    assert_eq!(garbage(&sim), [format!("b/{uid}")]);
    assert!(sim.level("a").garbage.is_empty());
}

/// A domain without a kernel, whose only disk is blank.
fn with_blank_disk(id: &str) -> NewDomain {
    let mut new = new_domain(id, Some("a"));
    new.spec.boot = None;
    new.spec.disks = vec![Disk { size_bytes: 2048 * MIB, ..Disk::default() }];
    new
}

/// The domain can start after any operation that may have written to the disk.
#[test]
fn a_domain_whose_first_disk_is_blank_is_left_stopped_until_it_is_filled() {
    let (id, image) = (DomainId::trusted("vm"), ImageId::trusted("debian"));
    let start = |sim: &mut SimCluster| sim.with(|cx| start_domain(cx, &id, false).map(split));
    for rescued in [false, true] {
        let mut sim = sim();
        let new = with_blank_disk("vm");
        let created = sim.with(|cx| create_domain(cx, &new).map(split)).unwrap();
        assert_eq!(created.state(), OperationState::Succeeded);
        says(&mut sim, "a", VolumeState::Ready);
        sim.report("a", vec![]);
        sim.settle();
        let domain = sim.domain("vm");
        assert_eq!(domain.state(), DomainState::Stopped);
        let refused = start(&mut sim).unwrap_err().to_string();
        for text in [&created.status_message, &domain.state_reason, &refused] {
            assert!(text.contains("its first disk is blank"), "{text}");
            assert!(text.contains("then start domains/vm"), "{text}");
        }

        if rescued {
            let begun = sim.with(|cx| rescue_domain(cx, &id, &image).map(split));
            begun.expect("it is rescued");
            sim.cancel(&sim.domain("vm").operation).unwrap();
            sim.settle();
            sim.report("a", vec![]);
            sim.settle();
        } else {
            let reinstall =
                Reinstall { image: Some(image.clone()), keep_image: true, ..Reinstall::default() };
            let begun = sim.with(|cx| reinstall_domain(cx, &id, &reinstall).map(split));
            begun.expect("it is reinstalled");
            assert_eq!(sim.domain("vm").state_reason, "");
            says(&mut sim, "a", VolumeState::Ready);
            sim.report("a", vec![]);
            sim.settle();
        }
        start(&mut sim).unwrap();
    }
}

#[test]
fn longest_domain_id_supports_disks_save_and_rescue() {
    let mut sim = sim();
    let id = "a".repeat(ID_BYTES_MAX);
    create(&mut sim, &id, Some("a"), 1).unwrap();
    let domain = DomainId::parse(&id).unwrap();
    let runs = sim.observed(&id, 1, S::Running);
    sim.report("a", vec![runs]);
    sim.settle();
    let saved = sim.with(|cx| save_domain(cx, &domain).map(split)).unwrap();
    assert_eq!(saved.status_message, format!("saving to volumes/{id}-memory"));
    sim.cancel(&saved.id).unwrap();
    sim.settle();
    let runs = sim.observed(&id, sim.domain(&id).epoch, S::Running);
    sim.report("a", vec![runs]);
    sim.settle();
    sim.with(|cx| stop_domain(cx, &domain, 0).map(split)).unwrap();
    let stopped = sim.observed(&id, sim.domain(&id).epoch, S::Stopped);
    sim.report("a", vec![stopped]);
    sim.settle();
    sim.with(|cx| rescue_domain(cx, &domain, &ImageId::trusted("debian")).map(split)).unwrap();
    assert!(sim.view().get::<VolumeRecord>(&format!("{id}-rescue")).is_some());
}

/// The node does not report until long after the operation has ended.
#[test]
fn a_domain_that_is_removed_late_has_its_event() {
    let mut sim = running();
    let id = DomainId::trusted("vm");
    let delete = sim.with(|cx| delete_domain(cx, &id, "", true).map(split)).unwrap();
    sim.pass_time(3_600_000);
    sim.beat("b");
    sim.settle();
    assert_eq!(sim.operation(&delete.id).state(), OperationState::Failed);
    assert!(!sim.events().contains(&"DOMAIN_DELETED".to_owned()));
    sim.report("a", vec![]);
    sim.settle();
    assert_eq!(sim.domain_count(), 0);
    assert_eq!(sim.events().iter().filter(|event| *event == "DOMAIN_DELETED").count(), 1);
}

pub(super) fn add_image_copy(sim: &mut SimCluster, node: &str) {
    let mut image = sim.view().get::<ImageRecord>("debian").unwrap().value;
    image.nodes.push(node.into());
    assert!(sim.commit(&Txn::new().put(&image)));
}
