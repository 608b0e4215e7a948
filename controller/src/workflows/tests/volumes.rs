//! Detached volumes: placement, attachment, and protection from garbage collection.

use drover_proto::agent::v1::{
    MigrationProgress as P, MigrationRole, ObservedDisk, ObservedState as S, ObservedVolume,
};
use drover_proto::v1::{Disk, DiskLimits, DomainState, OperationState, VolumeState};
use drover_types::{DomainId, NodeId, Reason, VolumeId};

use super::cold_migrations::stopped;
use super::disks::{garbage, sim};
use super::harness::{Observe, SimCluster, ended, new_domain, split};
use crate::model::{OperationRecord, VolumeRecord};
use crate::store::Txn;
use crate::workflows::base::refusal::Refusal;
use crate::workflows::domain::attach::{AttachOptions, attach_volume, detach_volume};
use crate::workflows::domain::create::create_domain;
use crate::workflows::domain::delete::delete_domain;
use crate::workflows::domain::start::start_domain;
use crate::workflows::node::registry;
use crate::workflows::storage::volumes::{self, NewVolume};

const GIB: u64 = 1 << 30;

fn new(id: &str, node: Option<&str>, gib: u64) -> NewVolume {
    NewVolume {
        id: VolumeId::trusted(id),
        pool: String::new(),
        size_bytes: gib * GIB,
        image: String::new(),
        node: node.map(NodeId::trusted),
        domain: None,
    }
}

fn create(sim: &mut SimCluster, new: &NewVolume) -> Result<OperationRecord, Refusal> {
    sim.with(|cx| volumes::create_volume(cx, new).map(split))
}

fn attach(sim: &mut SimCluster, id: &str, domain: &str) -> Result<(), Refusal> {
    attach_as(sim, id, domain, &AttachOptions::default())
}

fn attach_as(
    sim: &mut SimCluster,
    id: &str,
    domain: &str,
    how: &AttachOptions,
) -> Result<(), Refusal> {
    let (id, domain) = (VolumeId::trusted(id), DomainId::trusted(domain));
    sim.with(|cx| attach_volume(cx, &id, &domain, how, "").map(|txn| (txn, ())))
}

fn detach(sim: &mut SimCluster, id: &str) -> Result<(), Refusal> {
    let id = VolumeId::trusted(id);
    sim.with(|cx| detach_volume(cx, &id, "").map(|txn| (txn, ())))
}

fn delete(sim: &mut SimCluster, id: &str) -> Result<(), Refusal> {
    let id = VolumeId::trusted(id);
    sim.with(|cx| volumes::delete_volume(cx, &id, "").map(|txn| (txn, ())))
}

fn row(sim: &SimCluster, id: &str) -> Option<VolumeRecord> {
    sim.view().get::<VolumeRecord>(id).map(|row| row.value)
}

/// Sets these volumes to `state` in the node's next report.
fn has(sim: &mut SimCluster, node: &str, ids: &[&str], state: VolumeState) {
    let said = |id: &&str| ObservedVolume {
        uid: row(sim, id).unwrap().uid,
        pool: "ssd".into(),
        state: state.into(),
        state_reason: "said so".into(),
        ..ObservedVolume::default()
    };
    let volumes = ids.iter().map(said).collect();
    sim.volumes.insert(node.into(), volumes);
}

/// `vm` is stopped on `a` with disk `vm-0`. The node also has the detached 1 GiB volume `data`.
fn with_data() -> SimCluster {
    let mut sim = stopped();
    create(&mut sim, &new("data", Some("a"), 1)).unwrap();
    has(&mut sim, "a", &["vm-0", "data"], VolumeState::Ready);
    at_rest(&mut sim);
    assert_eq!(row(&sim, "data").unwrap().state(), VolumeState::Ready);
    sim
}

fn at_rest(sim: &mut SimCluster) {
    let mut said = sim.observed("vm", sim.domain("vm").epoch, S::Stopped);
    said.set_exit_reason(drover_proto::v1::ExitReason::Shutdown);
    sim.report("a", vec![said]);
    sim.settle();
}

/// Otherwise a backup or migration that immediately follows the creation would be refused.
#[test]
fn disks_are_ready_when_the_creation_succeeds() {
    let mut sim = sim();
    let mut new = new_domain("vm", Some("a"));
    new.spec.disks = vec![Disk { size_bytes: GIB, ..Disk::default() }];
    let creation = sim.with(|cx| create_domain(cx, &new).map(split)).unwrap();
    has(&mut sim, "a", &["vm-0"], VolumeState::Ready);
    sim.report("a", vec![sim.observed("vm", sim.domain("vm").epoch, S::Running)]);
    while sim.operation(&creation.id).state() != OperationState::Succeeded {
        let steps = sim.pass();
        assert!(!steps.is_empty() && steps.iter().all(|step| sim.commit(&step.txn)));
    }
    assert_eq!(row(&sim, "vm-0").unwrap().state(), VolumeState::Ready);
}

/// An installer booted from an ISO writes to the disk, so the domain can later start without the
/// ISO.
#[test]
fn iso_allows_starting_with_a_blank_disk() {
    let mut sim = sim();
    let mut new = new_domain("vm", Some("a"));
    let blank = Disk { size_bytes: GIB, ..Disk::default() };
    new.spec.disks = vec![blank.clone()];
    new.spec.boot = None;
    sim.with(|cx| create_domain(cx, &new).map(split)).unwrap();
    assert!(row(&sim, "vm-0").unwrap().blank);
    assert_eq!(sim.domain("vm").state(), DomainState::Stopped);
    sim.volumes.clear();
    has(&mut sim, "a", &["vm-0"], VolumeState::Ready);
    create(&mut sim, &new_volume_of_image("medium")).unwrap();
    has(&mut sim, "a", &["vm-0", "medium"], VolumeState::Ready);
    at_rest(&mut sim);
    attach_as(&mut sim, "medium", "vm", &AttachOptions { cdrom: true, ..AttachOptions::default() })
        .unwrap();
    assert!(!row(&sim, "vm-0").unwrap().blank && sim.domain("vm").spec.unwrap().disks[1].cdrom);

    let medium = Disk { image: "images/debian".into(), cdrom: true, ..Disk::default() };
    let mut other = new_domain("other", Some("a"));
    other.spec.disks = vec![blank, medium];
    other.spec.boot = None;
    sim.with(|cx| create_domain(cx, &other).map(split)).unwrap();
    assert_eq!(sim.domain("other").state(), DomainState::Pending);
    assert!(sim.domain("other").spec.unwrap().disks[1].read_only);
}

fn new_volume_of_image(id: &str) -> NewVolume {
    NewVolume { image: "images/debian".into(), size_bytes: 0, ..new(id, Some("a"), 0) }
}

#[test]
fn volume_is_placed_on_the_node_with_most_free_space() {
    let mut sim = sim();
    let on_b = create(&mut sim, &new("first", Some("b"), 4)).unwrap();
    assert_eq!(on_b.target, "volumes/first");
    // `b` has allocated 4 of its 10 GiB.
    let mut of_image = new("second", None, 0);
    of_image.image = "images/debian".into();
    create(&mut sim, &of_image).unwrap();
    let second = row(&sim, "second").unwrap();
    assert_eq!((second.node.as_str(), second.pool.as_str()), ("a", "ssd"));
    assert_eq!((second.size_bytes, second.image_digest.as_str()), (GIB, "d1"));
    let refused = create(&mut sim, &new("third", Some("b"), 7)).unwrap_err().to_string();
    let text = "no node is available for the request: b: needs 7 GiB in pool ssd, 2 GiB of 10 GiB \
                free, beside 4 GiB that are kept for backups";
    assert_eq!(refused, text);

    let wanted = sim.level("b").volumes;
    assert!(wanted.len() == 1 && wanted[0].create);
    has(&mut sim, "b", &["first"], VolumeState::Ready);
    sim.report("b", vec![]);
    sim.settle();
    assert_eq!(sim.operation(&on_b.id).state(), OperationState::Succeeded);
    // A volume that later goes missing is FAILED, and is not recreated.
    assert!(!sim.level("b").volumes[0].create);
    has(&mut sim, "b", &["first"], VolumeState::Failed);
    sim.report("b", vec![]);
    sim.settle();
    assert_eq!(row(&sim, "first").unwrap().state(), VolumeState::Failed);

    let taken = create(&mut sim, &new("first", None, 1)).unwrap_err();
    assert_eq!(taken, Refusal::AlreadyExists { name: "volumes/first".into() });
    let blank = create(&mut sim, &new("none", None, 0)).unwrap_err().to_string();
    assert!(blank.starts_with("volume.size_bytes: "), "{blank}");
    let node = create(&mut sim, &new("none", Some("z"), 1)).unwrap_err();
    assert_eq!(node, Refusal::NotFound { name: "nodes/z".into() });
}

/// A domain can only have volumes of its own node.
#[test]
fn volume_for_a_domain_is_placed_on_its_node() {
    let mut sim = stopped();
    let home = sim.domain("vm").node;
    let other = if home == "a" { "b" } else { "a" };
    let of = |id: &str, node: Option<&str>| NewVolume {
        domain: Some(DomainId::trusted("vm")),
        ..new(id, node, 1)
    };
    create(&mut sim, &of("first", None)).unwrap();
    create(&mut sim, &of("second", Some(&home))).unwrap();
    for id in ["first", "second"] {
        assert_eq!(row(&sim, id).unwrap().node, home);
    }
    let refused = create(&mut sim, &of("third", Some(other))).unwrap_err().to_string();
    assert!(refused.starts_with("node: \"nodes/"), "{refused}");
    assert!(refused.contains(&format!("nodes/{home} (the node of domains/vm)")), "{refused}");
    let nobody = NewVolume { domain: Some(DomainId::trusted("none")), ..new("third", None, 1) };
    let refused = create(&mut sim, &nobody).unwrap_err();
    assert_eq!(refused, Refusal::NotFound { name: "domains/none".into() });

    sim.pass_time(20_000);
    sim.settle();
    let refused = create(&mut sim, &of("third", None)).unwrap_err();
    assert!(matches!(refused, Refusal::Precondition { reason: Reason::NodeLost, .. }), "{refused}");
}

#[test]
fn failed_creation_is_cleaned_up() {
    for how in ["failed", "cancelled", "lost", "late"] {
        let mut sim = sim();
        let operation = create(&mut sim, &new("data", Some("a"), 1)).unwrap();
        sim.settle();
        let uid = row(&sim, "data").unwrap().uid;
        std::assert_matches!(delete(&mut sim, "data"), Err(Refusal::Busy { .. }));
        let (state, reason) = match how {
            "failed" => {
                has(&mut sim, "a", &["data"], VolumeState::Failed);
                sim.report("a", vec![]);
                (OperationState::Failed, "VOLUME_FAILED")
            }
            "cancelled" => {
                sim.cancel(&operation.id).unwrap();
                (OperationState::Cancelled, "CANCELLED")
            }
            "lost" => {
                sim.pass_time(20_000);
                (OperationState::Failed, "NODE_LOST")
            }
            _ => {
                sim.pass_time(61 * 60_000);
                sim.beat("a");
                sim.beat("b");
                (OperationState::Failed, "DEADLINE_EXCEEDED")
            }
        };
        sim.settle();
        let stored = sim.operation(&operation.id);
        assert_eq!(ended(&stored), (state, reason.to_owned()), "{how}: {stored:?}");
        assert!(row(&sim, "data").is_none());
        assert_eq!(garbage(&sim), [format!("a/{uid}")]);
        assert!(sim.level("a").volumes.is_empty());
    }
}

#[test]
fn volume_is_attached_as_last_disk_and_detached() {
    let mut sim = with_data();
    attach(&mut sim, "data", "vm").unwrap();
    sim.settle();
    let level = sim.level("a");
    assert_eq!(level.domains[0].disks.len(), 2);
    assert_eq!(level.domains[0].disks[1].volume_uid, row(&sim, "data").unwrap().uid);
    assert_eq!(level.volumes.len(), 2);
    assert_eq!(sim.world().load_of(&NodeId::trusted("a")).unwrap().pools["ssd"], 3 * GIB);
    let refused = delete(&mut sim, "data").unwrap_err().to_string();
    assert!(refused.contains("is attached to domains/vm: detach it first"), "{refused}");
    let refused = attach(&mut sim, "data", "vm").unwrap_err().to_string();
    assert!(refused.contains("is attached to domains/vm"), "{refused}");
    let refused = detach(&mut sim, "vm-0").unwrap_err().to_string();
    assert!(refused.contains("detach the others first"), "{refused}");

    detach(&mut sim, "data").unwrap();
    sim.settle();
    let level = sim.level("a");
    assert_eq!((level.domains[0].disks.len(), level.volumes.len()), (1, 2));
    assert_eq!(sim.world().load_of(&NodeId::trusted("a")).unwrap().pools["ssd"], 3 * GIB);
    assert_eq!(row(&sim, "data").unwrap().node, "a");
    assert!(detach(&mut sim, "data").unwrap_err().to_string().contains("is not attached"));
    // The last remaining disk can also be detached.
    detach(&mut sim, "vm-0").unwrap();
    at_rest(&mut sim);
    assert!(garbage(&sim).is_empty());
    assert_eq!(sim.level("a").volumes.len(), 2);

    // Deleting the domain keeps the detached volumes.
    let id = DomainId::trusted("vm");
    sim.with(|cx| delete_domain(cx, &id, "", false).map(split)).unwrap();
    sim.report("a", vec![]);
    sim.settle();
    assert!(sim.view().get::<crate::model::DomainRecord>("vm").is_none());
    assert!(garbage(&sim).is_empty());
    let node = NodeId::trusted("a");
    let refused = sim.with(|cx| registry::delete_node(cx, &node, "").map(|txn| (txn, ())));
    assert!(refused.unwrap_err().to_string().contains("still has volumes/data, volumes/vm-0"));

    let uid = row(&sim, "data").unwrap().uid;
    delete(&mut sim, "data").unwrap();
    assert_eq!(garbage(&sim), [format!("a/{uid}")]);
    sim.volumes.clear();
    sim.report("a", vec![]);
    sim.settle();
    assert!(garbage(&sim).is_empty());
}

#[test]
fn attached_volumes_migrate_with_the_domain() {
    let mut sim = with_data();
    attach(&mut sim, "data", "vm").unwrap();
    let operation = sim.migrate("vm", "b").unwrap();
    sim.settle();
    assert_eq!(sim.level("b").volumes.len(), 2);
    has(&mut sim, "b", &["vm-0"], VolumeState::Ready);
    sim.report("b", vec![]);
    sim.settle();
    let stored = sim.operation(&operation.id);
    assert_eq!(stored.status_message, "copying volumes to nodes/b: 1 of 2 done");
    has(&mut sim, "b", &["vm-0", "data"], VolumeState::Ready);
    sim.report("b", vec![]);
    sim.settle();
    assert_eq!(sim.operation(&operation.id).state(), OperationState::Succeeded);
    assert_eq!(garbage(&sim).len(), 2);
    // The detached volume stays on the destination, and the source's copy is removed.
    detach(&mut sim, "data").unwrap();
    sim.settle();
    assert_eq!(row(&sim, "data").unwrap().node, "b");
    let refused = attach_after_moving_back(&mut sim);
    assert!(refused.contains("migrate the stopped domain to nodes/b first"), "{refused}");

    // Only attached volumes are deleted with the domain.
    let id = DomainId::trusted("vm");
    sim.with(|cx| delete_domain(cx, &id, "", false).map(split)).unwrap();
    sim.report("a", vec![]);
    sim.report("b", vec![]);
    sim.settle();
    assert!(row(&sim, "vm-0").is_none());
    assert!(row(&sim, "data").is_some());
}

/// `vm` goes back to `a` without `data`.
fn attach_after_moving_back(sim: &mut SimCluster) -> String {
    sim.volumes.remove("a");
    sim.report("a", vec![]);
    sim.settle();
    assert!(garbage(sim).is_empty());
    let operation = sim.migrate("vm", "a").unwrap();
    sim.settle();
    has(sim, "a", &["vm-0"], VolumeState::Ready);
    sim.report("a", vec![]);
    sim.settle();
    assert_eq!(sim.operation(&operation.id).state(), OperationState::Succeeded);
    attach(sim, "data", "vm").unwrap_err().to_string()
}

/// A detached volume on its recorded node is never a stray copy. Copies elsewhere are removed only
/// if they are listed as garbage.
#[test]
fn detached_volumes_are_not_garbage_collected() {
    let mut sim = with_data();
    for _ in 0..3 {
        sim.pass_time(5_000);
        at_rest(&mut sim);
        sim.report("b", vec![]);
        sim.settle();
    }
    attach(&mut sim, "data", "vm").unwrap();
    // A stale report, followed by a current one.
    sim.report_knowing("a", 1, vec![]);
    sim.settle();
    at_rest(&mut sim);
    detach(&mut sim, "data").unwrap();
    sim.report_knowing("a", 1, vec![]);
    sim.settle();
    at_rest(&mut sim);
    assert!(garbage(&sim).is_empty());
}

/// Reports `vm` as running with these disks, each with its `detaching` flag. `error` is the
/// hot-plug error, if any.
fn runs(sim: &mut SimCluster, disks: &[(&str, bool)], error: &str) {
    let mut said = sim.observed("vm", sim.domain("vm").epoch, S::Running);
    said.disks_known = true;
    said.disk_error = error.into();
    let disk = |(id, detaching): &(&str, bool)| {
        let serial = row(sim, id).unwrap().serial;
        ObservedDisk { serial, detaching: *detaching, ..ObservedDisk::default() }
    };
    said.disks = disks.iter().map(disk).collect();
    sim.report("a", vec![said]);
    sim.settle();
}

fn running() -> SimCluster {
    let mut sim = with_data();
    let id = DomainId::trusted("vm");
    sim.with(|cx| start_domain(cx, &id, false).map(split)).unwrap();
    runs(&mut sim, &[("vm-0", false)], "");
    assert_eq!(sim.domain("vm").state(), DomainState::Running);
    sim
}

/// The operation in progress on `vm`.
fn held(sim: &SimCluster) -> OperationRecord {
    let id = sim.domain("vm").operation;
    sim.operation(&id)
}

/// The slots of the disks in `vm`'s assignment.
fn assigned_slots(sim: &mut SimCluster) -> Vec<u32> {
    let level = sim.level("a");
    let domain = &level.domains[0];
    assert_eq!(domain.spec.as_ref().unwrap().disks.len(), domain.disks.len());
    assert_eq!(level.volumes.len(), 2, "none is forgotten in between");
    domain.disks.iter().map(|disk| disk.slot).collect()
}

/// A detach waits for the guest to release the disk. Existing disks keep their slots.
#[test]
fn volume_is_hot_plugged_and_unplugged() {
    let mut sim = running();
    assert_eq!(assigned_slots(&mut sim), [16]);
    attach(&mut sim, "data", "vm").unwrap();
    let operation = held(&sim);
    assert_eq!((operation.target.as_str(), operation.volume.as_str()), ("domains/vm", "data"));
    assert_eq!(assigned_slots(&mut sim), [16, 17]);
    std::assert_matches!(sim.migrate("vm", "b"), Err(Refusal::Busy { .. }));
    std::assert_matches!(detach(&mut sim, "data"), Err(Refusal::Busy { .. }));
    // A report without the VMM's disk list is inconclusive.
    let silent = sim.observed("vm", sim.domain("vm").epoch, S::Running);
    sim.report("a", vec![silent]);
    sim.settle();
    runs(&mut sim, &[("vm-0", false)], "");
    assert_eq!(held(&sim).state(), OperationState::Running);
    runs(&mut sim, &[("vm-0", false), ("data", false)], "");
    assert_eq!(sim.operation(&operation.id).state(), OperationState::Succeeded);

    let refused = detach(&mut sim, "vm-0").unwrap_err().to_string();
    assert!(refused.contains("detach the others first"), "{refused}");
    detach(&mut sim, "data").unwrap();
    let operation = held(&sim);
    assert_eq!(assigned_slots(&mut sim), [16]);
    assert_eq!(row(&sim, "data").unwrap().domain, "vm", "its guest may still write to it");
    assert!(delete(&mut sim, "data").is_err());
    let silent = sim.observed("vm", sim.domain("vm").epoch, S::Running);
    sim.report("a", vec![silent]);
    sim.settle();
    runs(&mut sim, &[("vm-0", false), ("data", true)], "");
    let words = held(&sim).status_message;
    assert_eq!(words, "waiting for the guest to release volumes/data");
    runs(&mut sim, &[("vm-0", false)], "");
    assert_eq!(sim.operation(&operation.id).state(), OperationState::Succeeded);
    let data = row(&sim, "data").unwrap();
    assert_eq!((data.domain.as_str(), data.node.as_str(), data.slot), ("", "a", 0));
    assert_eq!(assigned_slots(&mut sim), [16]);
    assert!(garbage(&sim).is_empty());
}

/// The boot disk cannot be hot-unplugged. A new disk's limits are included in the assignment.
#[test]
fn boot_disk_cannot_be_hot_unplugged() {
    let mut sim = running();
    let mut domain = sim.domain("vm");
    domain.spec.as_mut().unwrap().boot = None;
    assert!(sim.commit(&Txn::new().put(&domain)));
    for data in [false, true] {
        if data {
            let limits = DiskLimits { requests_per_second: 500, ..DiskLimits::default() };
            let how = AttachOptions { read_only: true, limits: Some(limits), ..Default::default() };
            attach_as(&mut sim, "data", "vm", &how).unwrap();
            let told = sim.level("a").domains.remove(0).disks.remove(1);
            assert_eq!((told.read_only, told.limits), (true, Some(limits)));
            runs(&mut sim, &[("vm-0", false), ("data", false)], "");
        }
        let before = sim.domain("vm");
        let refused = detach(&mut sim, "vm-0").unwrap_err();
        let Refusal::Precondition { reason, message, .. } = &refused else { panic!("{refused}") };
        assert_eq!(*reason, "BOOT_DISK");
        assert_eq!(message.text, "domains/vm boots from volumes/vm-0: stop the domain first");
        assert_eq!((sim.domain("vm"), row(&sim, "vm-0").unwrap().detaching), (before, false));
    }
    // Nor can a disk that predates fixed slots be hot-unplugged.
    let data = VolumeRecord { slot: 0, ..row(&sim, "data").unwrap() };
    assert!(sim.commit(&Txn::new().put(&data)));
    let refused = detach(&mut sim, "data").unwrap_err().to_string();
    assert!(refused.contains("without hot-plug support: stop domains/vm first"));
}

/// Hot plug is rejected during a migration. Slots are preserved across migrations and restarts.
#[test]
fn a_domain_that_moves_keeps_its_slots() {
    let mut sim = running();
    create(&mut sim, &new("more", Some("a"), 1)).unwrap();
    has(&mut sim, "a", &["vm-0", "data", "more"], VolumeState::Ready);
    attach(&mut sim, "data", "vm").unwrap();
    runs(&mut sim, &[("vm-0", false), ("data", false)], "");
    attach(&mut sim, "more", "vm").unwrap();
    runs(&mut sim, &[("vm-0", false), ("data", false), ("more", false)], "");
    detach(&mut sim, "data").unwrap();
    runs(&mut sim, &[("vm-0", false), ("more", false)], "");
    assert_eq!(held_by(&sim), "");

    let migration = sim.migrate("vm", "b").unwrap();
    sim.settle();
    std::assert_matches!(attach(&mut sim, "data", "vm"), Err(Refusal::Busy { .. }));
    std::assert_matches!(detach(&mut sim, "more"), Err(Refusal::Busy { .. }));
    let slots = |sim: &SimCluster, node: &str| -> Vec<u32> {
        let assignment = sim.assignment(node, "vm").unwrap();
        assignment.disks.iter().map(|disk| disk.slot).collect()
    };
    assert_eq!((slots(&sim, "a"), slots(&sim, "b")), (vec![16, 18], vec![16, 18]));

    // After the migration is aborted, hot plug works again.
    sim.cancel(&migration.id).unwrap();
    let back = sim.observed("vm", sim.domain("vm").epoch, S::Running).migrating(
        &migration.id,
        MigrationRole::Source,
        P::Failed,
    );
    sim.report("a", vec![back]);
    sim.report("b", vec![]);
    sim.settle();
    assert_eq!(held_by(&sim), "");
    runs(&mut sim, &[("vm-0", false), ("more", false)], "");
    attach(&mut sim, "data", "vm").unwrap();
    assert_eq!(slots(&sim, "a"), [16, 18, 19], "behind the others, so that it is the last");
}

/// The operation that holds `vm`.
fn held_by(sim: &SimCluster) -> String {
    sim.domain("vm").operation
}

/// A failed hot plug reverts the rows and reports the cause.
#[test]
fn failed_hot_plug_is_rolled_back() {
    for how in ["refused", "cancelled", "late"] {
        let expected = match how {
            "refused" => (OperationState::Failed, "DISK_FAILED"),
            "cancelled" => (OperationState::Cancelled, "CANCELLED"),
            _ => (OperationState::Failed, "DEADLINE_EXCEEDED"),
        };
        let give_up = |sim: &mut SimCluster, disks: &[(&str, bool)]| {
            let operation = held(sim);
            match how {
                "cancelled" => sim.cancel(&operation.id).unwrap(),
                "late" => sim.pass_time(61_000),
                _ => {}
            }
            runs(sim, disks, if how == "refused" { "no" } else { "" });
            let ended = sim.operation(&operation.id);
            let reason = ended.error.clone().unwrap_or_default().reason;
            assert_eq!((ended.state(), reason.as_str()), expected, "{how}: {ended:?}");
            assert!(sim.domain("vm").operation.is_empty());
        };
        let mut sim = running();
        attach(&mut sim, "data", "vm").unwrap();
        give_up(&mut sim, &[("vm-0", false)]);
        let data = row(&sim, "data").unwrap();
        assert_eq!((data.domain.as_str(), data.node.as_str(), data.slot), ("", "a", 0), "{how}");
        assert_eq!(assigned_slots(&mut sim), [16]);

        attach(&mut sim, "data", "vm").unwrap();
        runs(&mut sim, &[("vm-0", false), ("data", false)], "");
        detach(&mut sim, "data").unwrap();
        give_up(&mut sim, &[("vm-0", false), ("data", true)]);
        let data = row(&sim, "data").unwrap();
        assert_eq!((data.domain.as_str(), data.slot, data.detaching), ("vm", 17, false), "{how}");
        assert_eq!(assigned_slots(&mut sim), [16, 17]);
    }
}

/// If the guest stops during a hot plug, the change still applies.
#[test]
fn hot_plug_completes_if_the_domain_stops() {
    let mut sim = running();
    attach(&mut sim, "data", "vm").unwrap();
    let operation = held(&sim);
    at_rest(&mut sim);
    assert_eq!(sim.operation(&operation.id).state(), OperationState::Succeeded);
    assert_eq!(assigned_slots(&mut sim), [16, 17]);

    let mut sim = running();
    attach(&mut sim, "data", "vm").unwrap();
    runs(&mut sim, &[("vm-0", false), ("data", false)], "");
    detach(&mut sim, "data").unwrap();
    let operation = held(&sim);
    at_rest(&mut sim);
    assert_eq!(sim.operation(&operation.id).state(), OperationState::Succeeded);
    assert_eq!(row(&sim, "data").unwrap().domain, "");
}

#[test]
fn attach_rejects_missing_resources() {
    let mut sim = with_data();
    assert_eq!(
        attach(&mut sim, "data", "none"),
        Err(Refusal::NotFound { name: "domains/none".into() })
    );
    assert_eq!(
        attach(&mut sim, "none", "vm"),
        Err(Refusal::NotFound { name: "volumes/none".into() })
    );
}

#[test]
fn disk_count_is_limited() {
    let mut sim = with_data();
    // With overcommit, the pool keeps no reserve for backups.
    sim.pools.get_mut("a").unwrap()[0].overcommit = 2.0;
    at_rest(&mut sim);
    let mut ids = vec!["vm-0".to_owned(), "data".to_owned()];
    for n in 1..7 {
        let id = format!("d{n}");
        create(&mut sim, &new(&id, Some("a"), 1)).unwrap();
        ids.push(id);
    }
    let all: Vec<&str> = ids.iter().map(String::as_str).collect();
    has(&mut sim, "a", &all, VolumeState::Ready);
    at_rest(&mut sim);
    for n in 1..7 {
        attach(&mut sim, &format!("d{n}"), "vm").unwrap();
    }
    let refused = attach(&mut sim, "data", "vm").unwrap_err().to_string();
    assert!(refused.contains("domains/vm already has the maximum of 7 disks"), "{refused}");
    // The limit also applies while the domain runs.
    let id = DomainId::trusted("vm");
    sim.with(|cx| start_domain(cx, &id, false).map(split)).unwrap();
    let disks: Vec<_> = all.iter().filter(|id| **id != "data").map(|id| (*id, false)).collect();
    runs(&mut sim, &disks, "");
    assert_eq!(sim.domain("vm").state(), DomainState::Running);
    let refused = attach(&mut sim, "data", "vm").unwrap_err().to_string();
    assert!(refused.contains("domains/vm already has the maximum of 7 disks"), "{refused}");
}
