//! Domains with volumes: who shall make them, who may have them, and what becomes garbage when.

use drover_proto::agent::v1::{
    Garbage, MigrationProgress as P, MigrationRole, ObservedImage, ObservedPool,
    ObservedState as S, ObservedVolume,
};
use drover_proto::v1::{
    Boot, Disk, DomainState, Firmware, Image, OperationState, PoolState, VolumeState,
};

use super::lab::{Lab, MIB, Observe, new_domain, split};
use crate::model::{GarbageRecord, ImageRecord, MigrationStage, VolumeRecord};
use crate::store::Txn;
use crate::workflows::reinstall::{Reinstall, reinstall_domain};
use crate::workflows::rescue::rescue_domain;
use crate::workflows::save::save_domain;
use crate::workflows::{
    NewDomain, Refusal, create_domain, delete_domain, image, start_domain, stop_domain,
};
use drover_types::{DomainId, ID_BYTES_MAX, ImageId, NodeId};

const DIGEST: &str = "d1";

/// Nodes `a` and `b` with a pool of 10 GiB each, and an image of 1 GiB that lies on `a`.
pub(super) fn lab() -> Lab {
    let mut lab = Lab::new();
    for name in ["a", "b"] {
        lab.pools.insert(name.into(), vec![pool(PoolState::Ready)]);
    }
    let image = ObservedImage { digest: DIGEST.into(), size_bytes: 1024 * MIB, pool: "ssd".into() };
    lab.images.insert("a".into(), vec![image]);
    let record = ImageRecord {
        id: "debian".into(),
        digest: DIGEST.into(),
        size_bytes: 1024 * MIB,
        nodes: vec!["a".into()],
        ..ImageRecord::default()
    };
    assert!(lab.commit(&Txn::new().put(&record)));
    for name in ["a", "b"] {
        lab.hello(name, "boot-1");
    }
    lab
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

fn create(lab: &mut Lab, id: &str, node: Option<&str>, gib: u64) -> Result<String, Refusal> {
    let mut new = new_domain(id, node);
    let image = "images/debian".to_owned();
    new.spec.disks = vec![Disk { image, size_bytes: gib * 1024 * MIB, ..Disk::default() }];
    lab.with(|cx| create_domain(cx, &new).map(split)).map(|operation| operation.id)
}

pub(super) fn volume(lab: &Lab) -> VolumeRecord {
    lab.view().get::<VolumeRecord>("vm-0").unwrap().value
}

/// The node's agent has this to say of the volume.
pub(super) fn says(lab: &mut Lab, node: &str, state: VolumeState) {
    let volume = volume(lab);
    let said = ObservedVolume {
        uid: volume.uid,
        pool: volume.pool,
        state: state.into(),
        state_reason: "said so".into(),
        ..ObservedVolume::default()
    };
    lab.volumes.insert(node.into(), vec![said]);
}

/// `vm` runs on `a` with a volume of 2 GiB.
pub(super) fn running() -> Lab {
    let mut lab = lab();
    create(&mut lab, "vm", Some("a"), 2).unwrap();
    says(&mut lab, "a", VolumeState::Ready);
    let domain = lab.observed("vm", 1, S::Running);
    lab.report("a", vec![domain]);
    lab.settle();
    assert_eq!(lab.domain("vm").state(), DomainState::Running);
    lab
}

pub(super) fn garbage(lab: &Lab) -> Vec<String> {
    lab.view().all::<GarbageRecord>().map(|row| row.value.id).collect()
}

#[test]
fn a_volume_is_made_once() {
    let mut lab = lab();
    create(&mut lab, "vm", Some("b"), 2).unwrap();
    let held = volume(&lab);
    assert_eq!((held.state(), held.pool.as_str()), (VolumeState::Creating, "ssd"));
    let level = lab.level("b");
    let wanted = &level.volumes[0];
    assert!(wanted.create);
    assert_eq!(wanted.image_digest, DIGEST);
    assert_eq!(wanted.image_sources, ["a:7401"]);
    assert_eq!(level.domains[0].disks[0].volume_uid, wanted.uid);

    says(&mut lab, "b", VolumeState::Ready);
    let starting = lab.observed("vm", 1, S::Starting);
    lab.report("b", vec![starting]);
    lab.settle();
    assert_eq!(volume(&lab).state(), VolumeState::Ready);
    // From now on a missing one is lost data, and is not made anew.
    assert!(!lab.level("b").volumes[0].create);
    says(&mut lab, "b", VolumeState::Failed);
    lab.report("b", vec![]);
    lab.settle();
    assert_eq!(volume(&lab).state(), VolumeState::Failed);
    assert!(lab.events().contains(&"VOLUME_FAILED".to_owned()));
}

#[test]
fn deleting_the_domain_makes_its_volume_garbage_until_the_agent_says_it_is_gone() {
    let mut lab = running();
    let uid = volume(&lab).uid;
    let id = drover_types::DomainId::trusted("vm");
    lab.with(|cx| delete_domain(cx, &id, "", true).map(split)).unwrap();
    lab.settle();
    assert!(lab.level("a").volumes.is_empty());
    assert!(garbage(&lab).is_empty(), "the guest may still run");

    lab.report("a", vec![]);
    lab.settle();
    assert!(lab.view().get::<VolumeRecord>("vm-0").is_none());
    assert_eq!(garbage(&lab), [format!("a/{uid}")]);
    let listed = Garbage { pool: "ssd".into(), volume_uid: uid, ..Garbage::default() };
    assert_eq!(lab.level("a").garbage, [listed]);

    // The report still has it, then it has not.
    lab.report("a", vec![]);
    lab.settle();
    assert_eq!(garbage(&lab).len(), 1);
    lab.volumes.clear();
    lab.report("a", vec![]);
    lab.settle();
    assert!(garbage(&lab).is_empty());
}

/// Such a guest gets a volume for its variables while it runs, and it goes with the guest.
#[test]
fn a_guest_that_uefi_booted_keeps_its_variables() {
    let mut lab = running();
    let mut domain = lab.observed("vm", 1, S::Running);
    domain.set_firmware(Firmware::Uefi);
    for _ in 0..2 {
        lab.report("a", vec![domain.clone()]);
        lab.settle();
        let disks = lab.domain("vm").spec.unwrap().disks;
        assert_eq!((disks.len(), disks[1].uefi_variables), (2, true));
        assert_eq!((disks[1].volume.as_str(), disks[1].size_bytes), ("volumes/vm-1", MIB));
        let assigned = lab.assignment("a", "vm").unwrap().disks;
        assert_eq!((assigned.len(), assigned[1].uefi_variables), (2, true));
        assert_eq!(lab.level("a").volumes.len(), 2);
    }
    assert_eq!(lab.events().iter().filter(|e| *e == "UEFI_VARIABLES_KEPT").count(), 1);
}

/// A domain that is to boot by UEFI has them from the beginning.
#[test]
fn a_domain_for_uefi_is_made_with_its_variables() {
    let mut lab = lab();
    let mut new = new_domain("vm", None);
    new.spec.disks = vec![Disk { image: "images/debian".into(), ..Disk::default() }];
    let boot = Boot { firmware: Firmware::Uefi.into(), ..Boot::default() };
    new.spec.boot = Some(boot);
    lab.with(|cx| create_domain(cx, &new).map(split)).unwrap();
    let spec = lab.domain("vm").spec.unwrap();
    assert!(!spec.disks[0].uefi_variables && spec.disks[1].uefi_variables);
    let volume = lab.view().get::<VolumeRecord>("vm-1").unwrap().value;
    assert_eq!((volume.size_bytes, volume.pool.as_str()), (MIB, "ssd"));
}

#[test]
fn a_migration_leaves_one_copy() {
    let mut lab = running();
    let uid = volume(&lab).uid;
    let id = lab.migrate("vm", "b").unwrap().id;
    lab.settle();
    let arriving = lab.level("b").volumes;
    assert!(arriving[0].create && arriving[0].image_digest.is_empty(), "{arriving:?}");
    assert!(!lab.level("a").volumes[0].create);

    // The destination fails: what it made is garbage, what the source has is not.
    let failed =
        lab.observed("vm", 2, S::Failed).migrating(&id, MigrationRole::Destination, P::Failed);
    lab.report("b", vec![failed]);
    lab.settle();
    assert_eq!(lab.operation(&id).state(), OperationState::Failed);
    assert_eq!(garbage(&lab), [format!("b/{uid}")]);
    assert!(lab.level("b").volumes.is_empty());

    // A second try is accepted at once. The destination hears of it when the first copy is gone.
    says(&mut lab, "b", VolumeState::Ready);
    lab.report("b", vec![]);
    let id = lab.migrate("vm", "b").unwrap().id;
    lab.settle();
    assert!(lab.desired("b").is_empty() && lab.level("b").volumes.is_empty());
    assert_eq!(lab.level("b").garbage[0].volume_uid, uid);
    let said = lab.operation(&id).status_message;
    assert!(said.contains("nodes/b removes an earlier copy of its disks first"), "{said}");
    lab.volumes.remove("b");
    lab.report("b", vec![]);
    lab.settle();
    assert!(garbage(&lab).is_empty() && lab.level("b").volumes[0].create);

    // And succeeds: the source's copy is garbage, but not before the migration is settled.
    says(&mut lab, "b", VolumeState::Ready);
    let listening = lab.observed("vm", 3, S::Incoming);
    let listening = listening.migrating(&id, MigrationRole::Destination, P::Listening);
    lab.report("b", vec![listening]);
    lab.settle();
    assert!(!lab.level("b").volumes[0].create, "a copy that vanishes now is not made anew");
    let ran = lab.observed("vm", 3, S::Running);
    lab.report("b", vec![ran.migrating(&id, MigrationRole::Destination, P::Succeeded)]);
    let over = lab.observed("vm", 1, S::HandedOver);
    lab.report("a", vec![over.clone().migrating(&id, MigrationRole::Source, P::HandedOver)]);
    lab.settle();
    assert!(garbage(&lab).is_empty());
    lab.report("a", vec![over.migrating(&id, MigrationRole::Source, P::Succeeded)]);
    lab.settle();
    assert_eq!(lab.operation(&id).state(), OperationState::Succeeded);
    assert_eq!(garbage(&lab), [format!("a/{uid}")]);
    assert_eq!(lab.domain("vm").node, "b");
}

#[test]
fn pools_bound_what_is_placed() {
    let mut lab = lab();
    create(&mut lab, "vm", Some("a"), 8).unwrap();
    let refused = create(&mut lab, "vm2", Some("a"), 3).unwrap_err().to_string();
    assert!(refused.contains("needs 3072 MiB in pool ssd, 2048 MiB of 10.0 GiB free"), "{refused}");
    create(&mut lab, "vm2", None, 3).unwrap();
    assert_eq!(lab.domain("vm2").node, "b");

    // Past its threshold it takes nothing, and that is an event, once.
    lab.pools.insert("b".into(), vec![pool(PoolState::Filling)]);
    lab.report("b", vec![]);
    lab.settle();
    let refused = create(&mut lab, "vm3", Some("b"), 1).unwrap_err().to_string();
    assert!(refused.contains("pool ssd is past its threshold"), "{refused}");
    let troubled = |lab: &Lab| lab.events().iter().filter(|e| *e == "POOL_TROUBLED").count();
    lab.report("b", vec![]);
    lab.settle();
    assert_eq!(troubled(&lab), 1);

    let refused = create(&mut lab, "small", None, 0).map(|_| ()).map_err(|e| e.to_string());
    assert_eq!(refused, Ok(()), "the image's size");
    let mut new = new_domain("vm4", None);
    new.spec.disks = vec![Disk { image: "images/none".into(), ..Disk::default() }];
    let refused = lab.with(|cx| create_domain(cx, &new).map(split)).unwrap_err();
    assert_eq!(refused, Refusal::NotFound { name: "images/none".into() });
    new.spec.disks = vec![Disk::default()];
    let refused = lab.with(|cx| create_domain(cx, &new).map(split)).unwrap_err();
    assert!(refused.to_string().contains("domain.spec.disks[0].size_bytes"), "{refused}");
    new.spec.disks =
        vec![Disk { image: "images/debian".into(), size_bytes: MIB, ..Disk::default() }];
    let refused = lab.with(|cx| create_domain(cx, &new).map(split)).unwrap_err();
    assert!(refused.to_string().contains("at least 1073741824"), "{refused}");
}

/// Its copies go from every node that has one, from one that is away when it is back; till then the
/// same content cannot come in there, as it would be removed.
#[test]
fn a_deleted_image_goes_from_nodes_that_are_away() {
    let mut lab = lab();
    let copy = ObservedImage { digest: DIGEST.into(), pool: "hdd".into(), ..Default::default() };
    lab.images.insert("b".into(), vec![copy]);
    lab.report("a", vec![]);
    lab.report("b", vec![]);
    lab.settle();
    // Nobody remembers what `b` has but the row.
    lab.observed.nodes.remove_mut(&NodeId::trusted("b"));
    let id = ImageId::trusted("debian");
    lab.with(|cx| image::delete(cx, &id, "").map(|txn| (txn, ()))).unwrap();
    assert_eq!(garbage(&lab), [format!("a/{DIGEST}"), format!("b/{DIGEST}")]);
    let listed = Garbage { image_digest: DIGEST.into(), ..Garbage::default() };
    assert_eq!(lab.level("b").garbage, [listed], "from whichever pool");

    let said = Image { digest: DIGEST.into(), size_bytes: MIB, ..Image::default() };
    let import = |lab: &mut Lab, node| {
        let node = NodeId::trusted(node);
        let access = image::ImageAccess::default();
        lab.with(|cx| image::register(cx, &id, &node, &said, &access).map(|txn| (txn, ())))
    };
    lab.images.remove("a");
    lab.report("a", vec![]);
    lab.settle();
    assert_eq!(garbage(&lab), [format!("b/{DIGEST}")], "it is away");
    let refused = import(&mut lab, "b").unwrap_err().to_string();
    assert!(refused.contains("nodes/b is still removing a deleted image"), "{refused}");
    import(&mut lab, "a").unwrap();

    // It is back with its copy, which is listed until a report comes without it.
    lab.hello("b", "boot-1");
    lab.report("b", vec![]);
    lab.settle();
    assert_eq!(garbage(&lab), [format!("b/{DIGEST}")]);
    lab.images.remove("b");
    lab.report("b", vec![]);
    lab.settle();
    assert!(garbage(&lab).is_empty());
}

/// A node that was forgotten with a copy, and is known again: the copy is old, and must be neither
/// taken for a blank volume nor kept.
#[test]
fn a_copy_that_nobody_knows_of_is_removed() {
    let mut lab = running();
    let uid = volume(&lab).uid;
    says(&mut lab, "b", VolumeState::Ready);
    lab.report("b", vec![]);
    lab.migrate("vm", "b").unwrap();
    lab.settle();
    let stage = |lab: &Lab| lab.domain("vm").migration.unwrap().stage();
    assert_eq!(stage(&lab), MigrationStage::Clearing, "nothing is copied beside the old one");
    assert_eq!(garbage(&lab), [format!("b/{uid}")]);
    assert!(lab.level("a").garbage.is_empty());
}

/// A domain without a kernel, whose only disk is blank.
fn with_blank_disk(id: &str) -> NewDomain {
    let mut new = new_domain(id, Some("a"));
    new.spec.boot = None;
    new.spec.disks = vec![Disk { size_bytes: 2048 * MIB, ..Disk::default() }];
    new
}

/// It is made and waits to be filled. Whatever may have written to the disk lets it start.
#[test]
fn a_domain_whose_first_disk_is_blank_is_left_stopped_until_it_is_filled() {
    let (id, image) = (DomainId::trusted("vm"), ImageId::trusted("debian"));
    let start = |lab: &mut Lab| lab.with(|cx| start_domain(cx, &id, false).map(split));
    for rescued in [false, true] {
        let mut lab = lab();
        let new = with_blank_disk("vm");
        let created = lab.with(|cx| create_domain(cx, &new).map(split)).unwrap();
        assert_eq!(created.state(), OperationState::Succeeded);
        says(&mut lab, "a", VolumeState::Ready);
        lab.report("a", vec![]);
        lab.settle();
        let domain = lab.domain("vm");
        assert_eq!(domain.state(), DomainState::Stopped);
        let refused = start(&mut lab).unwrap_err().to_string();
        for text in [&created.status_message, &domain.state_reason, &refused] {
            assert!(text.contains("its first disk is blank"), "{text}");
            assert!(text.contains("then start domains/vm"), "{text}");
        }

        if rescued {
            let begun = lab.with(|cx| rescue_domain(cx, &id, &image).map(split));
            begun.expect("it is rescued");
            lab.cancel(&lab.domain("vm").operation).unwrap();
            lab.settle();
            lab.report("a", vec![]);
            lab.settle();
        } else {
            let reinstall =
                Reinstall { image: Some(image.clone()), keep_image: true, ..Reinstall::default() };
            let begun = lab.with(|cx| reinstall_domain(cx, &id, &reinstall).map(split));
            begun.expect("it is reinstalled");
            assert_eq!(lab.domain("vm").state_reason, "");
            says(&mut lab, "a", VolumeState::Ready);
            lab.report("a", vec![]);
            lab.settle();
        }
        start(&mut lab).unwrap();
    }
}

#[test]
fn the_longest_domain_has_disks_and_can_be_saved_and_rescued() {
    let mut lab = lab();
    let id = "a".repeat(ID_BYTES_MAX);
    create(&mut lab, &id, Some("a"), 1).unwrap();
    let domain = DomainId::parse(&id).unwrap();
    let runs = lab.observed(&id, 1, S::Running);
    lab.report("a", vec![runs]);
    lab.settle();
    let saved = lab.with(|cx| save_domain(cx, &domain).map(split)).unwrap();
    assert_eq!(saved.status_message, format!("to volumes/{id}-memory"));
    lab.cancel(&saved.id).unwrap();
    lab.settle();
    let runs = lab.observed(&id, lab.domain(&id).epoch, S::Running);
    lab.report("a", vec![runs]);
    lab.settle();
    lab.with(|cx| stop_domain(cx, &domain, 0).map(split)).unwrap();
    let stopped = lab.observed(&id, lab.domain(&id).epoch, S::Stopped);
    lab.report("a", vec![stopped]);
    lab.settle();
    lab.with(|cx| rescue_domain(cx, &domain, &ImageId::trusted("debian")).map(split)).unwrap();
    assert!(lab.view().get::<VolumeRecord>(&format!("{id}-rescue")).is_some());
}

/// Its node has said nothing until long after the operation has ended.
#[test]
fn a_domain_that_is_removed_late_has_its_event() {
    let mut lab = running();
    let id = DomainId::trusted("vm");
    let delete = lab.with(|cx| delete_domain(cx, &id, "", true).map(split)).unwrap();
    lab.pass_time(3_600_000);
    lab.beat("b");
    lab.settle();
    assert_eq!(lab.operation(&delete.id).state(), OperationState::Failed);
    assert!(!lab.events().contains(&"DOMAIN_DELETED".to_owned()));
    lab.report("a", vec![]);
    lab.settle();
    assert_eq!(lab.domain_count(), 0);
    assert_eq!(lab.events().iter().filter(|event| *event == "DOMAIN_DELETED").count(), 1);
}
