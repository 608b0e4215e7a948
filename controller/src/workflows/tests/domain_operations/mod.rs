//! Operations on a domain with disks: resize, reinstall, rescue and save.

mod network_faults;
mod passwords;
mod saves;
mod shutdowns;
mod sizes;

use drover_proto::agent::v1::assignment::Role;
use drover_proto::agent::v1::{
    ObservedDisk, ObservedDomain, ObservedPool, ObservedState as S, ObservedVolume,
};
use drover_proto::v1::{
    CloudInit, Disk, DiskLimits, DiskResize, DomainState, ExitReason, Firmware, OperationState,
    PoolState, PowerState, RestartPolicy, VolumeState,
};
use drover_types::{DomainId, ImageId, NodeId};

use super::harness::{MIB, Observe, SimCluster, ended, new_domain, split};
use crate::model::{GarbageRecord, ImageRecord, OperationRecord, VolumeRecord};
use crate::store::Txn;
use crate::workflows::base::context::Context;
use crate::workflows::base::operation::AcceptedOperation;
use crate::workflows::base::refusal::Refusal;
use crate::workflows::domain::create::create_domain;
use crate::workflows::domain::delete::delete_domain;
use crate::workflows::domain::reinstall::{Reinstall, reinstall_domain};
use crate::workflows::domain::rescue::{end_rescue, rescue_domain};
use crate::workflows::domain::resize::{Resize, resize_domain};
use crate::workflows::domain::save::save_domain;
use crate::workflows::domain::start::start_domain;
use crate::workflows::domain::stop::stop_domain;

const GIB: u64 = 1024 * MIB;

/// `vm` runs on `a` with a disk of 2 GiB; there are images `debian` and `rescue` of 1 GiB, and
/// `large` of 4.
fn running() -> SimCluster {
    let mut sim = SimCluster::new();
    let pool = ObservedPool {
        id: "ssd".into(),
        state: PoolState::Ready.into(),
        size_bytes: 10 * GIB,
        overcommit: 1.0,
        ..ObservedPool::default()
    };
    for name in ["a", "b"] {
        sim.pools.insert(name.into(), vec![pool.clone()]);
        sim.hello(name, "boot-1");
    }
    for (id, gib) in [("debian", 1), ("rescue", 1), ("large", 4)] {
        let image = ImageRecord {
            id: id.into(),
            digest: format!("digest-of-{id}"),
            size_bytes: gib * GIB,
            ..ImageRecord::default()
        };
        assert!(sim.commit(&Txn::new().put(&image)));
    }
    let mut new = new_domain("vm", Some("a"));
    let image = "images/debian".to_owned();
    new.spec.disks = vec![Disk { image, size_bytes: 2 * GIB, ..Disk::default() }];
    sim.with(|cx| create_domain(cx, &new).map(split)).unwrap();
    volumes(&mut sim, VolumeState::Ready);
    says(&mut sim, S::Running, ExitReason::Unspecified);
    assert_eq!(sim.domain("vm").state(), DomainState::Running);
    sim
}

/// Like `running`, with the domain stopped.
fn stopped() -> SimCluster {
    let mut sim = running();
    says(&mut sim, S::Stopped, ExitReason::Shutdown);
    assert_eq!(sim.domain("vm").state(), DomainState::Stopped);
    sim
}

/// Reports all desired volumes with their desired size and the given state.
fn volumes(sim: &mut SimCluster, state: VolumeState) {
    let said = sim.level("a").volumes.into_iter().map(|wanted| ObservedVolume {
        uid: wanted.uid,
        pool: wanted.pool,
        state: state.into(),
        state_reason: if state == VolumeState::Failed { "no".into() } else { String::new() },
        size_bytes: wanted.size_bytes,
        ..ObservedVolume::default()
    });
    let said = said.collect();
    sim.volumes.insert("a".into(), said);
}

/// The agent reports under the domain's epoch.
fn says(sim: &mut SimCluster, state: S, exit: ExitReason) {
    let epoch = sim.domain("vm").epoch;
    says_under(sim, epoch, state, exit);
}

fn says_under(sim: &mut SimCluster, epoch: u64, state: S, exit: ExitReason) {
    let domain = sim.observed("vm", epoch, state).because(exit, "");
    report(sim, domain);
}

fn report(sim: &mut SimCluster, domain: ObservedDomain) {
    sim.report("a", vec![domain]);
    sim.settle();
}

fn report_nothing(sim: &mut SimCluster) {
    sim.report("a", vec![]);
    sim.settle();
}

fn ask(
    sim: &mut SimCluster,
    begin: impl FnOnce(&Context<'_>, &DomainId) -> Result<AcceptedOperation, Refusal>,
) -> Result<OperationRecord, Refusal> {
    let id = DomainId::trusted("vm");
    sim.with(|cx| begin(cx, &id).map(split))
}

fn start(sim: &mut SimCluster, discard: bool) -> OperationRecord {
    ask(sim, |cx, id| start_domain(cx, id, discard)).unwrap()
}

fn save(sim: &mut SimCluster) -> OperationRecord {
    ask(sim, save_domain).unwrap()
}

fn resize(sim: &mut SimCluster, resize: Resize) -> Result<OperationRecord, Refusal> {
    ask(sim, |cx, id| resize_domain(cx, id, &resize))
}

fn rescue(sim: &mut SimCluster) -> Result<OperationRecord, Refusal> {
    ask(sim, |cx, id| rescue_domain(cx, id, &ImageId::trusted("rescue")))
}

fn reinstall(
    sim: &mut SimCluster,
    disk: u32,
    image: Option<&str>,
) -> Result<OperationRecord, Refusal> {
    let image = image.map(ImageId::trusted);
    let reinstall = Reinstall { disk, image, ..Reinstall::default() };
    ask(sim, |cx, id| reinstall_domain(cx, id, &reinstall))
}

fn outcome(sim: &SimCluster, operation: &OperationRecord) -> (OperationState, String) {
    ended(&sim.operation(&operation.id))
}

const DONE: (OperationState, String) = (OperationState::Succeeded, String::new());

fn volume(sim: &SimCluster, id: &str) -> Option<VolumeRecord> {
    sim.view().get::<VolumeRecord>(id).map(|row| row.value)
}

fn garbage(sim: &SimCluster) -> Vec<String> {
    sim.view().all::<GarbageRecord>().map(|row| row.value.volume_uid).collect()
}

fn power(sim: &SimCluster) -> PowerState {
    let Some(Role::Owner(owner)) = sim.assignment("a", "vm").unwrap().role else { panic!() };
    owner.power()
}

fn field(refused: Result<OperationRecord, Refusal>) -> (String, String) {
    let Err(Refusal::Invalid { field, expected, .. }) = refused else { panic!("{refused:?}") };
    (field, expected)
}

fn reason(refused: Result<OperationRecord, Refusal>) -> drover_types::Reason {
    let Err(Refusal::Precondition { reason, .. }) = refused else { panic!("{refused:?}") };
    reason
}

#[test]
fn a_reinstalled_disk_is_the_same_disk_with_other_content() {
    let mut sim = running();
    assert_eq!(reason(reinstall(&mut sim, 0, None)), "WRONG_STATE");
    let mut sim = stopped();
    let before = volume(&sim, "vm-0").unwrap();
    let domain = sim.domain("vm");
    let serial = sim.assignment("a", "vm").unwrap().disks[0].serial.clone();
    assert_eq!((serial.len(), serial.contains('-')), (20, false));

    let begun = reinstall(&mut sim, 0, None).unwrap();
    let after = volume(&sim, "vm-0").unwrap();
    assert_ne!(after.uid, before.uid);
    assert!(garbage(&sim).is_empty(), "the old content stays until the new one exists");
    assert_ne!(sim.domain("vm").generation_id, domain.generation_id);
    let wanted = &sim.level("a").volumes[0];
    assert!(wanted.create && wanted.image_digest == "digest-of-debian", "{wanted:?}");
    assert_eq!(sim.assignment("a", "vm").unwrap().disks[0].serial, serial);
    std::assert_matches!(sim.cancel(&begun.id), Err(Refusal::Precondition { .. }));
    // Reports of the old content do not apply to the new content.
    says(&mut sim, S::Stopped, ExitReason::Shutdown);
    assert_eq!(outcome(&sim, &begun).0, OperationState::Running);

    volumes(&mut sim, VolumeState::Ready);
    says(&mut sim, S::Stopped, ExitReason::Shutdown);
    assert_eq!(outcome(&sim, &begun), DONE);
    assert_eq!(garbage(&sim), [before.uid]);
    assert_eq!(sim.domain("vm").state(), DomainState::Stopped);
    assert!(!sim.level("a").volumes[0].create);

    let begun = reinstall(&mut sim, 0, Some("rescue")).unwrap();
    assert_eq!(sim.domain("vm").spec.unwrap().disks[0].image, "images/rescue");
    volumes(&mut sim, VolumeState::Failed);
    says(&mut sim, S::Stopped, ExitReason::Shutdown);
    assert_eq!(outcome(&sim, &begun), (OperationState::Failed, "VOLUME_FAILED".into()));
    let kept = volume(&sim, "vm-0").unwrap();
    assert_eq!(
        (kept.state(), &kept.uid, kept.image.as_str()),
        (VolumeState::Ready, &after.uid, "debian")
    );
    assert_eq!(sim.domain("vm").spec.unwrap().disks[0].image, "images/debian");
    assert!(!garbage(&sim).contains(&kept.uid));
}

/// A backup arrives as a temporary image. The disk still refers to its original image, and can be
/// reinstalled from it.
#[test]
fn temporary_image_keeps_the_original_image_reference() {
    let mut sim = stopped();
    let carrier = ImageRecord {
        id: "restore-1".into(),
        digest: "digest-of-restore-1".into(),
        size_bytes: GIB,
        nodes: vec!["b".into()],
        ..ImageRecord::default()
    };
    assert!(sim.commit(&Txn::new().put(&carrier)));
    let image = Some(ImageId::trusted("restore-1"));
    let carried = Reinstall { image, keep_image: true, ..Reinstall::default() };
    let begun = ask(&mut sim, |cx, id| reinstall_domain(cx, id, &carried)).unwrap();
    let wanted = &sim.level("a").volumes[0];
    assert!(wanted.create && wanted.image_digest == "digest-of-restore-1", "{wanted:?}");
    assert_eq!(wanted.image_sources.len(), 1, "from where the carrier lies: {wanted:?}");
    assert_eq!(sim.domain("vm").spec.unwrap().disks[0].image, "images/debian");
    assert_eq!(volume(&sim, "vm-0").unwrap().image, "debian");
    volumes(&mut sim, VolumeState::Ready);
    says(&mut sim, S::Stopped, ExitReason::Shutdown);
    assert_eq!(outcome(&sim, &begun), DONE);

    assert!(sim.commit(&Txn::new().delete::<ImageRecord>("restore-1")));
    reinstall(&mut sim, 0, None).unwrap();
    assert_eq!(sim.level("a").volumes[0].image_digest, "digest-of-debian");
}

/// A new instance id makes cloud-init reconfigure the guest and regenerate its host keys, so the id
/// changes only with new cloud-init data.
#[test]
fn a_reinstall_with_new_keys_is_a_new_instance() {
    let mut sim = stopped();
    let mut done = |reinstall: Reinstall| {
        let before = sim.domain("vm");
        let begun = ask(&mut sim, |cx, id| reinstall_domain(cx, id, &reinstall)).unwrap();
        volumes(&mut sim, VolumeState::Ready);
        says(&mut sim, S::Stopped, ExitReason::Shutdown);
        assert_eq!(outcome(&sim, &begun), DONE);
        let after = sim.domain("vm");
        let assignment = sim.assignment("a", "vm").unwrap();
        assert_eq!(assignment.instance_id, after.instance_id);
        (after.instance_id != before.instance_id, assignment.spec.unwrap().cloud_init)
    };
    assert_eq!(done(Reinstall::default()), (false, None));
    let first = CloudInit {
        host_name: "web1".into(),
        ssh_authorized_keys: vec!["ssh-ed25519 AAAAC3 old".into()],
        user_data: "#!/bin/sh\n".into(),
    };
    let told = |cloud_init: &CloudInit| Reinstall {
        cloud_init: Some(cloud_init.clone()),
        ..Reinstall::default()
    };
    assert_eq!(done(told(&first)), (true, Some(first.clone())));
    let keys = vec!["ssh-ed25519 AAAAC3 new".to_owned()];
    let other = CloudInit { ssh_authorized_keys: keys.clone(), ..CloudInit::default() };
    let both = Some(CloudInit { ssh_authorized_keys: keys, ..first });
    assert_eq!(done(told(&other)), (true, both.clone()), "what is empty stays");
    assert_eq!(done(Reinstall::default()), (false, both));
}

#[test]
fn invalid_reinstall_reports_accepted_values() {
    let mut sim = stopped();
    let before = sim.state.revision();
    let (name, expected) = field(reinstall(&mut sim, 1, None));
    assert_eq!((name.as_str(), expected.contains("0 to 0")), ("disk", true), "{expected}");
    let (name, expected) = field(reinstall(&mut sim, 0, Some("large")));
    assert_eq!((name.as_str(), expected.contains("resize the disk")), ("image", true));
    let refused = reinstall(&mut sim, 0, Some("none")).unwrap_err();
    assert_eq!(refused, Refusal::NotFound { name: "images/none".into() });
    assert_eq!(sim.state.revision(), before, "nothing has changed");
    assert!(sim.commit(&Txn::new().delete::<ImageRecord>("debian")));
    let (name, expected) = field(reinstall(&mut sim, 0, None));
    assert_eq!((name.as_str(), expected.contains("another image")), ("image", true));
}

#[test]
fn disks_grow_while_the_guest_runs_and_memory_waits_for_the_next_start() {
    let mut sim = running();
    let limits = DiskLimits { requests_per_second: 500, ..DiskLimits::default() };
    let disk = DiskResize { disk: 0, size_bytes: 3 * GIB, limits: Some(limits) };
    let more = Resize { vcpus: 2, memory_bytes: GIB, disks: vec![disk], ..Resize::default() };
    let begun = resize(&mut sim, more).unwrap();
    let assignment = sim.assignment("a", "vm").unwrap();
    let spec = assignment.spec.unwrap();
    assert_eq!((spec.vcpus, spec.memory_bytes), (1, 256 * MIB), "what runs keeps what it has");
    assert_eq!(assignment.disks[0].limits, Some(limits));
    assert_eq!(sim.level("a").volumes[0].size_bytes, 3 * GIB);
    let reserved = sim.world().load_of(&NodeId::trusted("a")).unwrap().reserved;
    assert_eq!((reserved.vcpus, reserved.memory_bytes), (2, GIB));

    says(&mut sim, S::Running, ExitReason::Unspecified);
    assert_eq!(outcome(&sim, &begun).0, OperationState::Running);
    volumes(&mut sim, VolumeState::Ready);
    says(&mut sim, S::Running, ExitReason::Unspecified);
    assert_eq!(outcome(&sim, &begun), DONE);

    // Reverting a pending change completes without the node.
    let same = resize(&mut sim, Resize { vcpus: 1, ..Resize::default() }).unwrap();
    assert_eq!(outcome(&sim, &same), DONE);
    assert_eq!(sim.domain("vm").next_vcpus, 0);
    says(&mut sim, S::Stopped, ExitReason::Shutdown);
    start(&mut sim, false);
    let domain = sim.domain("vm");
    let spec = domain.spec.unwrap();
    assert_eq!((spec.vcpus, spec.memory_bytes, domain.next_memory_bytes), (1, GIB, 0));

    // A stopped domain is resized immediately. Zero values remove limits.
    let mut sim = stopped();
    let disk = DiskResize { limits: Some(DiskLimits::default()), ..DiskResize::default() };
    let more = Resize { vcpus: 4, disks: vec![disk], ..Resize::default() };
    let begun = resize(&mut sim, more).unwrap();
    assert_eq!(outcome(&sim, &begun), DONE);
    let spec = sim.domain("vm").spec.unwrap();
    assert_eq!((spec.vcpus, spec.disks[0].limits), (4, None));
}

#[test]
fn resize_without_capacity_changes_nothing() {
    let mut sim = running();
    let before = sim.state.revision();
    let disk = |size_bytes| vec![DiskResize { size_bytes, ..DiskResize::default() }];
    for (more, lacks) in [
        (Resize { vcpus: 17, ..Resize::default() }, "needs 16 vCPUs, 15 of 16 free"),
        (Resize { memory_bytes: 8 * GIB, ..Resize::default() }, "needs 7.8 GiB of memory"),
        (Resize { disks: disk(11 * GIB), ..Resize::default() }, "needs 9 GiB in pool ssd"),
    ] {
        let refused = resize(&mut sim, more).unwrap_err();
        assert!(matches!(refused, Refusal::NoRoomThere { .. }), "{refused}");
        assert!(refused.to_string().contains(lacks), "{refused}");
    }
    let (name, expected) =
        field(resize(&mut sim, Resize { disks: disk(GIB), ..Resize::default() }));
    assert_eq!((name.as_str(), expected.contains("cannot shrink")), ("disks[0].size_bytes", true));
    let other = vec![DiskResize { disk: 3, size_bytes: GIB, limits: None }];
    let (name, _) = field(resize(&mut sim, Resize { disks: other, ..Resize::default() }));
    assert_eq!(name, "disks[0].disk");
    assert_eq!(sim.state.revision(), before);
    // Shrinking needs no capacity.
    resize(&mut sim, Resize { memory_bytes: 64 * MIB, ..Resize::default() }).unwrap();
}

/// A failed volume cannot be resized, but can be reinstalled.
#[test]
fn failed_disk_can_be_reinstalled() {
    let mut sim = stopped();
    volumes(&mut sim, VolumeState::Failed);
    says(&mut sim, S::Stopped, ExitReason::Shutdown);
    assert_eq!(volume(&sim, "vm-0").unwrap().state(), VolumeState::Failed);
    let disks = vec![DiskResize { size_bytes: 3 * GIB, ..DiskResize::default() }];
    assert_eq!(reason(resize(&mut sim, Resize { disks, ..Resize::default() })), "WRONG_STATE");
    let begun = reinstall(&mut sim, 0, None).unwrap();
    volumes(&mut sim, VolumeState::Ready);
    says(&mut sim, S::Stopped, ExitReason::Shutdown);
    assert_eq!(outcome(&sim, &begun), DONE);
    assert_eq!(volume(&sim, "vm-0").unwrap().state(), VolumeState::Ready);
}

/// I3: the node does not respond.
#[test]
fn a_reinstall_and_a_resize_end_at_their_deadlines() {
    let mut sim = stopped();
    let disks = vec![DiskResize { size_bytes: 3 * GIB, ..DiskResize::default() }];
    let begun = resize(&mut sim, Resize { disks, ..Resize::default() }).unwrap();
    std::assert_matches!(reinstall(&mut sim, 0, None), Err(Refusal::Busy { .. }));
    sim.pass_time(5 * 60_000 + 1);
    sim.settle();
    assert_eq!(outcome(&sim, &begun), (OperationState::Failed, "DEADLINE_EXCEEDED".into()));
    sim.hello("a", "boot-1");
    sim.settle();
    let begun = reinstall(&mut sim, 0, None).unwrap();
    sim.pass_time(60 * 60_000 + 1);
    sim.settle();
    assert_eq!(outcome(&sim, &begun), (OperationState::Failed, "NODE_LOST".into()));
    assert!(sim.domain("vm").operation.is_empty());
}

#[test]
fn failed_disk_resize_reports_the_cause() {
    let mut sim = running();
    let disks = vec![DiskResize { size_bytes: 3 * GIB, ..DiskResize::default() }];
    let begun = resize(&mut sim, Resize { disks, ..Resize::default() }).unwrap();
    sim.volumes.get_mut("a").unwrap()[0].state_reason = "the pool is full".into();
    says(&mut sim, S::Running, ExitReason::Unspecified);
    assert_eq!(outcome(&sim, &begun), (OperationState::Failed, "VOLUME_FAILED".into()));
    let message = sim.operation(&begun.id).error.unwrap().message;
    assert!(message.contains("volumes/vm-0: the pool is full"), "{message}");
}

#[test]
fn a_domain_is_rescued_and_the_rescue_ended() {
    let mut sim = running();
    assert_eq!(reason(rescue(&mut sim)), "WRONG_STATE");
    let mut sim = stopped();
    assert_eq!(reason(ask(&mut sim, end_rescue)), "NOT_RESCUED");
    let begun = rescue(&mut sim).unwrap();
    let made = volume(&sim, "vm-rescue").unwrap();
    assert_eq!((made.size_bytes, made.pool.as_str()), (GIB, "ssd"));
    let assignment = sim.assignment("a", "vm").unwrap();
    assert!(assignment.rescue);
    let uids: Vec<_> = assignment.disks.iter().map(|disk| disk.volume_uid.clone()).collect();
    assert_eq!(uids, [made.uid.clone(), volume(&sim, "vm-0").unwrap().uid]);
    let pools = sim.world().load_of(&NodeId::trusted("a")).unwrap().pools.clone();
    assert_eq!(pools["ssd"], 3 * GIB);
    volumes(&mut sim, VolumeState::Ready);
    says(&mut sim, S::Running, ExitReason::Unspecified);
    assert_eq!(outcome(&sim, &begun), DONE);
    assert_eq!(volume(&sim, "vm-rescue").unwrap().state(), VolumeState::Ready);

    assert_eq!(reason(ask(&mut sim, end_rescue)), "WRONG_STATE");
    says(&mut sim, S::Stopped, ExitReason::Shutdown);
    assert_eq!(reason(rescue(&mut sim)), "RESCUED");
    let over = ask(&mut sim, end_rescue).unwrap();
    assert_eq!(outcome(&sim, &over), DONE);
    assert!(volume(&sim, "vm-rescue").is_none());
    assert_eq!(garbage(&sim), [made.uid]);
    let assignment = sim.assignment("a", "vm").unwrap();
    assert!(!assignment.rescue && assignment.disks.len() == 1);
    assert_eq!(sim.domain("vm").state(), DomainState::Stopped);
}

/// The guest may identify its network interface by PCI address, so the machine type is kept until
/// the disk is reinstalled.
#[test]
fn firmware_boot_persists_until_reinstall() {
    let mut sim = running();
    let mut row = sim.domain("vm");
    row.spec.get_or_insert_default().boot = None;
    assert!(sim.commit(&Txn::new().put(&row)));
    let boot = |sim: &SimCluster| sim.assignment("a", "vm").unwrap().spec.unwrap().boot;
    assert_eq!(boot(&sim), None);
    let mut domain = sim.observed("vm", 1, S::Running);
    domain.set_firmware(Firmware::Bios);
    domain.firmware_reason = "is blank".into();
    report(&mut sim, domain);
    says(&mut sim, S::Stopped, ExitReason::Shutdown);
    start(&mut sim, false);
    assert_eq!(boot(&sim).unwrap().firmware(), Firmware::Bios);
    says(&mut sim, S::Stopped, ExitReason::Shutdown);

    // A rescue disk has its own boot method, which does not affect the domain's.
    rescue(&mut sim).unwrap();
    assert_eq!(boot(&sim), None);
    volumes(&mut sim, VolumeState::Ready);
    says(&mut sim, S::Running, ExitReason::Unspecified);
    says(&mut sim, S::Stopped, ExitReason::Shutdown);
    ask(&mut sim, end_rescue).unwrap();
    assert_eq!(boot(&sim).unwrap().firmware(), Firmware::Bios);

    reinstall(&mut sim, 0, None).unwrap();
    assert_eq!(boot(&sim), None);
}

/// A missing kernel causes a fallback to firmware. After a repair, the domain boots directly again.
#[test]
fn direct_boot_resumes_after_firmware_fallback() {
    let mut sim = running();
    let mut row = sim.domain("vm");
    row.spec.get_or_insert_default().boot = None;
    assert!(sim.commit(&Txn::new().put(&row)));
    says(&mut sim, S::Stopped, ExitReason::Shutdown);
    start(&mut sim, false);
    let mut domain = sim.observed("vm", sim.domain("vm").epoch, S::Running);
    domain.set_firmware(Firmware::Bios);
    report(&mut sim, domain);
    says(&mut sim, S::Stopped, ExitReason::Shutdown);
    start(&mut sim, false);
    assert_eq!(sim.assignment("a", "vm").unwrap().spec.unwrap().boot, None);
}

/// I7: a failure leaves no partial state.
#[test]
fn a_rescue_that_does_not_start_leaves_no_rescue_disk() {
    let mut sim = stopped();
    let begun = rescue(&mut sim).unwrap();
    volumes(&mut sim, VolumeState::Ready);
    let epoch = sim.domain("vm").epoch;
    let failed = sim.observed("vm", epoch, S::Failed).because(ExitReason::Error, "no kernel");
    report(&mut sim, failed);
    assert_eq!(outcome(&sim, &begun), (OperationState::Failed, "START_FAILED".into()));
    let domain = sim.domain("vm");
    assert_eq!((domain.rescue_image.as_str(), domain.state()), ("", DomainState::Failed));
    assert!(volume(&sim, "vm-rescue").is_none());
    assert_eq!(garbage(&sim).len(), 1);
    // An immediate retry works, because the new volume has a new uid.
    rescue(&mut sim).unwrap();
}

#[test]
fn deletion_removes_rescue_and_memory_volumes() {
    let mut sim = stopped();
    rescue(&mut sim).unwrap();
    volumes(&mut sim, VolumeState::Ready);
    says(&mut sim, S::Running, ExitReason::Unspecified);
    save(&mut sim);
    volumes(&mut sim, VolumeState::Ready);
    says(&mut sim, S::Stopped, ExitReason::Saved);
    assert_eq!(sim.domain("vm").state(), DomainState::Saved);
    assert!(sim.assignment("a", "vm").unwrap().rescue, "it keeps its rescue disk");
    assert_eq!(reason(ask(&mut sim, end_rescue)), "SAVED");
    ask(&mut sim, |cx, id| delete_domain(cx, id, "", false)).unwrap();
    report_nothing(&mut sim);
    assert_eq!(garbage(&sim).len(), 3);
    assert!(sim.world().volumes.is_empty() && sim.world().domains.is_empty());
}

/// A drain treats a saved domain as stopped.
#[test]
fn a_saved_domain_does_not_run() {
    let mut sim = running();
    save(&mut sim);
    volumes(&mut sim, VolumeState::Ready);
    says(&mut sim, S::Stopped, ExitReason::Saved);
    let view = sim.cluster_view();
    let saved = view.domains[&DomainId::trusted("vm")].mobility.clone();
    let mut sim = stopped();
    let view = sim.cluster_view();
    assert_eq!(saved, view.domains[&DomainId::trusted("vm")].mobility);
    let stop = ask(&mut sim, |cx, id| stop_domain(cx, id, 0));
    assert_eq!(reason(stop), "WRONG_STATE");
}
