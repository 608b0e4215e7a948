//! Machine version 4: CD drives, the boot order and the clock offset. Also domains that are being
//! imported, which must not boot.

use drover_proto::agent::v1::assignment::Role;
use drover_proto::agent::v1::{Hello, ObservedDomain, ObservedState, ObservedVolume};
use drover_proto::v1::{
    Boot, BootOrder, ClusterPolicy, Disk, DomainSpec, ExitReason, Firmware, GuestSystem,
    NetworkInterface, VolumeState,
};
use drover_types::{DomainId, ImageId, NodeId, SnapshotId, VolumeId};

use super::harness::{MIB, SimCluster, hello, new_domain, split};
use crate::scheduler::Mobility;
use crate::store::Txn;
use crate::version::ClusterVersion;
use crate::workflows::domain::attach::{AttachOptions, attach_volume, detach_volume};
use crate::workflows::domain::create::{NewDomain, create_domain};
use crate::workflows::domain::delete::delete_domain;
use crate::workflows::domain::reinstall::{Reinstall, reinstall_domain};
use crate::workflows::domain::rescue::rescue_domain;
use crate::workflows::domain::snapshot::create_snapshot;
use crate::workflows::domain::start::{StartOptions, start_domain_with};
use crate::workflows::domain::update::{Fields, update_domain};
use crate::workflows::node::{policy, registry};
use crate::workflows::{AcceptedOperation, Context, Refusal};

/// An upgraded cluster that can still roll back. Only node `a` has the new agent.
fn upgraded() -> SimCluster {
    let mut sim = super::disks::sim();
    let hello = Hello { machine_version: 4, import_version: 1, ..hello("a", "boot-1") };
    let id = NodeId::trusted("a");
    sim.with(|cx| Ok((registry::register(cx, &id, &hello)?.unwrap_or_default(), ()))).unwrap();
    for pool in sim.pools.values_mut().flatten() {
        pool.sector_bytes = 512;
    }
    sim.report("a", vec![]);
    sim
}

fn set_version_4(sim: &mut SimCluster) {
    let policy = ClusterPolicy { machine_version: 4, ..Default::default() };
    sim.with(|cx| Ok((policy::set_policy(cx, &policy, "")?, ()))).unwrap();
}

fn current() -> SimCluster {
    let mut sim = upgraded();
    set_version_4(&mut sim);
    sim
}

/// The domain `vm` with a disk and this many media.
fn with_media(count: usize) -> NewDomain {
    let disk = Disk { image: "images/debian".into(), ..Disk::default() };
    let medium = Disk { cdrom: true, ..disk.clone() };
    let mut new = new_domain("vm", Some("a"));
    new.spec.boot = None;
    new.spec.disks = [vec![disk], vec![medium; count]].concat();
    new
}

/// Makes a request about `vm`, and returns the error message if it is refused.
fn ask(
    sim: &mut SimCluster,
    request: impl Fn(&Context<'_>, &DomainId) -> Result<Txn, Refusal>,
) -> Result<(), String> {
    let done = sim.with(|cx| Ok((request(cx, &DomainId::trusted("vm"))?, ())));
    done.map_err(|refusal| refusal.to_string())
}

fn txn(accepted: AcceptedOperation) -> Txn {
    split(accepted).0
}

fn create(sim: &mut SimCluster, new: &NewDomain) -> Result<(), String> {
    ask(sim, |cx, _| create_domain(cx, new).map(txn))
}

fn start(sim: &mut SimCluster, from_cd: bool) -> Result<(), String> {
    let options = StartOptions { discard_saved: false, from_cd };
    ask(sim, |cx, id| start_domain_with(cx, id, options).map(txn))
}

fn update(sim: &mut SimCluster, boot: Boot, fields: Fields) -> Result<(), String> {
    let spec = DomainSpec { boot: Some(boot), ..DomainSpec::default() };
    ask(sim, |cx, id| update_domain(cx, id, &spec, fields, ""))
}

/// Reports that all volumes are ready, and that `vm` is in this state.
fn report(sim: &mut SimCluster, state: ObservedState, change: impl FnOnce(&mut ObservedDomain)) {
    let volumes = sim.level("a").volumes.into_iter().map(|wanted| ObservedVolume {
        uid: wanted.uid,
        pool: wanted.pool,
        size_bytes: wanted.size_bytes,
        state: VolumeState::Ready.into(),
        ..Default::default()
    });
    sim.volumes.insert("a".into(), volumes.collect());
    let mut domain = sim.observed("vm", sim.domain("vm").epoch, state);
    change(&mut domain);
    sim.report("a", vec![domain]);
    sim.settle();
}

fn run(sim: &mut SimCluster, firmware: Firmware) {
    report(sim, ObservedState::Running, |domain| domain.set_firmware(firmware));
}

fn power_off(sim: &mut SimCluster) {
    report(sim, ObservedState::Stopped, |domain| domain.set_exit_reason(ExitReason::Shutdown));
}

/// `vm` has been booted directly, and is stopped.
fn stopped(mut sim: SimCluster, media: usize) -> SimCluster {
    create(&mut sim, &with_media(media)).unwrap();
    run(&mut sim, Firmware::Unspecified);
    power_off(&mut sim);
    sim
}

fn drives(sim: &SimCluster) -> Vec<u32> {
    sim.assignment("a", "vm").unwrap().disks.iter().map(|disk| disk.cd_drive).collect()
}

fn assigned_boot(sim: &SimCluster) -> (Boot, bool) {
    let assignment = sim.assignment("a", "vm").unwrap();
    let from_cd = matches!(assignment.role, Some(Role::Owner(owner)) if owner.boot_from_cd);
    (assignment.spec.unwrap().boot.unwrap_or_default(), from_cd)
}

#[track_caller]
fn assert_refused(outcome: Result<(), String>, words: &str) {
    let message = outcome.unwrap_err();
    assert!(message.contains(words), "{message}");
}

#[test]
fn media_get_drives_only_with_machine_version_4_and_then_keep_them() {
    let mut sim = stopped(upgraded(), 3);
    assert_eq!((drives(&sim), sim.world().version()), (vec![0; 4], ClusterVersion::Initial));
    set_version_4(&mut sim);
    assert_eq!(sim.world().version(), ClusterVersion::Imports);
    start(&mut sim, false).unwrap();
    assert_eq!(drives(&sim), [0, 1, 2, 0]);

    run(&mut sim, Firmware::Bios);
    power_off(&mut sim);
    let first = VolumeId::trusted("vm-1");
    ask(&mut sim, |cx, _| detach_volume(cx, &first, "")).unwrap();
    assert_eq!(drives(&sim), [0, 2, 0]);
    let mut insert = |cd_drive| {
        let how = AttachOptions { cdrom: true, read_only: true, cd_drive, ..<_>::default() };
        ask(&mut sim, |cx, id| attach_volume(cx, &first, id, &how, ""))
    };
    assert_refused(insert(2), "detach volumes/vm-2 first");
    insert(0).unwrap();
    start(&mut sim, false).unwrap();
    assert_eq!(drives(&sim), [0, 2, 0, 1]);
}

#[test]
fn a_boot_from_cd_happens_once_and_the_installed_system_keeps_its_firmware() {
    let mut sim = stopped(current(), 1);
    start(&mut sim, true).unwrap();
    assert_eq!(assigned_boot(&sim), (Boot::default(), true));
    run(&mut sim, Firmware::Uefi);
    let (boot, from_cd) = assigned_boot(&sim);
    assert_eq!((boot.firmware(), from_cd), (Firmware::Uefi, false));
    assert!(sim.domain("vm").spec.unwrap().disks.last().unwrap().uefi_variables);

    let detect = Fields { firmware: true, ..Fields::default() };
    assert_refused(update(&mut sim, Boot::default(), detect), "stop it first");
    run(&mut sim, Firmware::Uefi);
    power_off(&mut sim);
    start(&mut sim, false).unwrap();
    assert_eq!(assigned_boot(&sim), (boot, false));
    run(&mut sim, Firmware::Uefi);
    power_off(&mut sim);
    update(&mut sim, Boot::default(), detect).unwrap();
    start(&mut sim, false).unwrap();
    assert_eq!(assigned_boot(&sim), (Boot::default(), false));
}

#[test]
fn a_boot_from_cd_does_not_outlive_a_failed_start_or_a_node_reboot() {
    let mut sim = stopped(current(), 1);
    start(&mut sim, true).unwrap();
    report(&mut sim, ObservedState::Failed, |domain| domain.set_exit_reason(ExitReason::Error));
    start(&mut sim, false).unwrap();
    assert!(!assigned_boot(&sim).1);
    power_off(&mut sim);
    start(&mut sim, true).unwrap();
    sim.hello("a", "boot-2");
    assert!(!assigned_boot(&sim).1);
}

#[test]
fn a_boot_from_cd_needs_a_medium_and_machine_version_4() {
    let cd_first = Boot { order: BootOrder::CdFirst.into(), ..Boot::default() };
    let fields = Fields { boot_order: true, ..Fields::default() };
    let mut sim = stopped(upgraded(), 1);
    assert_refused(start(&mut sim, true), "machine-version=4");
    assert_refused(update(&mut sim, cd_first.clone(), fields), "machine-version=4");

    let mut sim = stopped(current(), 0);
    assert_refused(start(&mut sim, true), "vpsctl domain cdrom vm IMAGE");
    update(&mut sim, cd_first, fields).unwrap();
    start(&mut sim, false).unwrap();
    run(&mut sim, Firmware::Bios);
    let (boot, _) = assigned_boot(&sim);
    assert_eq!((boot.firmware(), boot.order()), (Firmware::Bios, BootOrder::CdFirst));
}

#[test]
fn the_clock_offset_survives_a_stop_until_a_reinstall() {
    let offset = |sim: &SimCluster| sim.assignment("a", "vm").unwrap().clock_offset_seconds;
    let set = |seconds| move |domain: &mut ObservedDomain| domain.clock_offset_seconds = seconds;
    let mut old = upgraded();
    create(&mut old, &with_media(0)).unwrap();
    report(&mut old, ObservedState::Running, set(Some(3600)));
    assert_eq!(offset(&old), 0);

    let mut sim = current();
    create(&mut sim, &with_media(0)).unwrap();
    for reported in [Some(3600), Some(3601), None] {
        report(&mut sim, ObservedState::Running, set(reported));
        assert_eq!(offset(&sim), 3600);
    }
    let exit = |domain: &mut ObservedDomain| {
        domain.set_exit_reason(ExitReason::Shutdown);
        domain.clock_offset_seconds = Some(-60);
    };
    report(&mut sim, ObservedState::Stopped, exit);
    assert_eq!(offset(&sim), -60);
    ask(&mut sim, |cx, id| reinstall_domain(cx, id, &Reinstall::default()).map(txn)).unwrap();
    report(&mut sim, ObservedState::Stopped, exit);
    assert_eq!(offset(&sim), 0);
}

fn imported(node: &str) -> NewDomain {
    let mut new = new_domain("vm", Some(node));
    new.spec.boot = Some(Boot { firmware: Firmware::Uefi.into(), ..Boot::default() });
    new.spec.disks = vec![Disk { size_bytes: 64 * MIB, ..Disk::default() }; 2];
    new.spec.interfaces = vec![NetworkInterface { slot: 17, ..NetworkInterface::default() }];
    NewDomain { import_source: "libvirt:old/web".into(), leave_stopped: true, ..new }
}

#[test]
fn a_domain_stays_in_place_and_off_until_its_import_ends() {
    let mut sim = upgraded();
    create(&mut sim, &imported("a")).unwrap();
    report(&mut sim, ObservedState::Stopped, |_| {});
    assert_eq!(sim.world().version(), ClusterVersion::Imports);
    let assignment = sim.assignment("a", "vm").unwrap();
    let disks = assignment.disks.iter().map(|disk| (disk.slot, disk.uefi_variables));
    assert_eq!(Vec::from_iter(disks), [(16, false), (18, false), (19, true)]);
    assert_eq!(assignment.recovery.unwrap().import_source, "libvirt:old/web");

    let (image, snapshot) = (ImageId::trusted("debian"), SnapshotId::trusted("s"));
    for outcome in [
        start(&mut sim, false),
        ask(&mut sim, |cx, id| rescue_domain(cx, id, &image).map(txn)),
        ask(&mut sim, |cx, id| reinstall_domain(cx, id, &Reinstall::default()).map(txn)),
        ask(&mut sim, |cx, id| create_snapshot(cx, &snapshot, id).map(txn)),
        ask(&mut sim, |cx, _| detach_volume(cx, &VolumeId::trusted("vm-1"), "")),
        sim.migrate("vm", "b").map(drop).map_err(|refusal| refusal.to_string()),
    ] {
        assert_refused(outcome, "is being imported");
    }
    let domain = sim.domain("vm");
    let mobility = sim.with(|cx| Ok((Txn::new(), cx.world.mobility(&domain, cx.observed))));
    assert!(matches!(mobility, Ok(Mobility::Fixed(_))), "a drain does not wait for it");

    update(&mut sim, Boot::default(), Fields { import_source: true, ..Fields::default() }).unwrap();
    start(&mut sim, false).unwrap();
}

#[test]
fn an_interface_in_a_low_slot_keeps_its_domain_on_machine_version_4() {
    let mut sim = current();
    let mut new = with_media(0);
    new.spec.interfaces = vec![NetworkInterface { slot: 3, ..NetworkInterface::default() }];
    create(&mut sim, &new).unwrap();
    power_off(&mut sim);
    let policy = ClusterPolicy { machine_version: 3, ..Default::default() };
    ask(&mut sim, |cx, _| policy::set_policy(cx, &policy, "")).unwrap();
    start(&mut sim, false).unwrap();
    assert_eq!(sim.domain("vm").machine_version, 4);
}

#[test]
fn an_unfinished_import_can_be_deleted() {
    let mut sim = upgraded();
    create(&mut sim, &imported("a")).unwrap();
    ask(&mut sim, |cx, id| delete_domain(cx, id, "", false).map(txn)).unwrap();
    sim.report("a", vec![]);
    sim.settle();
    assert_eq!(sim.domain_count(), 0);
}

#[test]
fn imports_and_freebsd_need_a_new_agent() {
    let mut sim = upgraded();
    assert_refused(create(&mut sim, &imported("b")), "upgrade its agent");
    let mut new = new_domain("vm", Some("b"));
    new.spec.set_guest_system(GuestSystem::Freebsd);
    assert_refused(create(&mut sim, &new), "does not support FreeBSD");
    create(&mut sim, &NewDomain { only: None, ..new }).unwrap();
    assert_eq!((&*sim.domain("vm").node, sim.world().version()), ("a", ClusterVersion::Imports));
}
