//! Placement and migration in a cluster with paravirtual and hardware nodes.

use drover_proto::agent::v1::{Hello, ObservedState};
use drover_proto::v1::{
    ClusterPolicy, CpuFeatureWord, CpuFeatures, DomainSpec, ExitReason, Firmware, GuestSystem,
    ImageVisibility, Paravirtual, Platform,
};
use drover_types::{DomainId, ImageId, MIB, NodeId};

use super::harness::{SimCluster, hello, new_domain, split};
use crate::model::ImageRecord;
use crate::store::Txn;
use crate::workflows::Refusal;
use crate::workflows::domain::create::{create_domain, create_domain_from};
use crate::workflows::domain::start::start_domain;
use crate::workflows::domain::system::check_firmware;
use crate::workflows::domain::update::{Fields, update_domain};
use crate::workflows::node::{policy, registry};
use crate::workflows::storage::image;

const PVM: Paravirtual = Paravirtual { msrs: 0b11_0011, address_range: 1 };

/// The nodes `a` and `b` are equal. Each other one is named after its difference.
fn cluster() -> SimCluster {
    let mut sim = SimCluster::new();
    for (node, bits, paravirtual) in [
        ("a", 1, Some(PVM)),
        ("b", 1, Some(PVM)),
        ("features", 3, Some(PVM)),
        ("range", 1, Some(Paravirtual { address_range: 2, ..PVM })),
        ("version", 1, Some(Paravirtual { msrs: 0b111_0011, ..PVM })),
        ("hardware", 7, None),
    ] {
        sim.hello(node, "boot-1");
        register(&mut sim, (node, "boot-1"), bits, paravirtual);
        sim.report(node, vec![]);
    }
    add_image(&mut sim, "kernel", MIB, ImageVisibility::Private);
    set_kernel(&mut sim, Some("images/kernel")).unwrap();
    sim
}

fn register(
    sim: &mut SimCluster,
    (node, boot): (&str, &str),
    bits: u32,
    paravirtual: Option<Paravirtual>,
) {
    let words = vec![CpuFeatureWord { bits, ..Default::default() }];
    let cpu_model = Some(CpuFeatures { words, paravirtual, ..Default::default() });
    let hello = Hello { machine_version: 5, cpu_model, ..hello(node, boot) };
    let id = NodeId::trusted(node);
    sim.with(|cx| Ok((registry::register(cx, &id, &hello)?.unwrap_or_default(), ()))).unwrap();
}

fn add_image(sim: &mut SimCluster, id: &str, size_bytes: u64, visibility: ImageVisibility) {
    let (id, digest, visibility) = (id.into(), id.into(), visibility.into());
    let image = ImageRecord { id, digest, size_bytes, visibility, ..Default::default() };
    sim.with(|_| Ok((Txn::new().put(&image), ()))).unwrap();
}

fn set_kernel(sim: &mut SimCluster, name: Option<&str>) -> Result<(), Refusal> {
    let paravirtual_kernel = name.map(String::from);
    let policy = ClusterPolicy { machine_version: 5, paravirtual_kernel, ..Default::default() };
    sim.with(|cx| Ok((policy::set_policy(cx, &policy, "")?, ())))
}

/// Runs the domain `vm`, which opts in unless `change` undoes that.
fn create(sim: &mut SimCluster, node: &str, change: fn(&mut DomainSpec)) -> Result<(), Refusal> {
    let mut new = new_domain("vm", Some(node));
    new.spec.paravirtual = true;
    change(&mut new.spec);
    sim.with(|cx| create_domain(cx, &new).map(split))?;
    report(sim, ObservedState::Running, ExitReason::Unspecified);
    Ok(())
}

fn report(sim: &mut SimCluster, state: ObservedState, exit: ExitReason) {
    let row = sim.domain("vm");
    let mut domain = sim.observed("vm", row.epoch, state);
    domain.set_exit_reason(exit);
    sim.report(&row.node, vec![domain]);
    sim.settle();
}

fn kernel_on(sim: &SimCluster, node: &str) -> Option<String> {
    Some(sim.level(node).kernel?.digest)
}

#[track_caller]
fn assert_refused<T: std::fmt::Debug>(result: Result<T, Refusal>, reason: &str) {
    let refusal = result.unwrap_err().to_string();
    assert!(refusal.contains(reason), "{refusal}");
}

#[test]
fn only_linux_guests_that_opt_in_are_placed() {
    let sim = &mut cluster();
    assert_refused(create(sim, "a", |spec| spec.paravirtual = false), "opt in");
    assert_refused(create(sim, "a", |spec| spec.set_platform(Platform::Xen)), "Xen guests");
    assert_refused(
        create(sim, "a", |spec| spec.set_guest_system(GuestSystem::Windows)),
        "only Linux",
    );
    let bios =
        |spec: &mut DomainSpec| spec.boot.get_or_insert_default().set_firmware(Firmware::Bios);
    assert_refused(create(sim, "a", bios), "BIOS or UEFI");
    let mut sata = new_domain("sata", None).spec;
    sata.paravirtual = true;
    sata.disks = vec![Default::default()];
    sata.disks[0].set_next_bus(drover_proto::v1::DiskBus::Sata);
    let obstacle = crate::model::paravirtual::obstacle(&sata, Firmware::Unspecified);
    assert!(obstacle.unwrap().contains("only virtio devices"));
    set_kernel(sim, Some("")).unwrap();
    assert_refused(create(sim, "a", |_| {}), "paravirtual-kernel=IMAGE");
    let world = sim.world();
    let finding = world.paravirtual_kernel_finding(&world.nodes.values().next().unwrap().value);
    assert!(finding.unwrap().advice.contains("paravirtual-kernel=IMAGE"));
}

#[test]
fn a_running_guest_migrates_only_to_an_equal_node() {
    let sim = &mut cluster();
    create(sim, "a", |_| {}).unwrap();
    assert_refused(sim.migrate("vm", "features"), "same CPU model and features");
    assert_refused(sim.migrate("vm", "range"), "another address range");
    assert_refused(sim.migrate("vm", "version"), "another version of PVM");
    assert_refused(sim.migrate("vm", "hardware"), "it is a hardware node");
    sim.migrate("vm", "b").unwrap();
    assert_eq!(kernel_on(sim, "b").as_deref(), Some("kernel"));
}

#[test]
fn a_stopped_domain_moves_to_a_hardware_node_and_can_then_opt_out() {
    let (sim, id) = (&mut cluster(), DomainId::trusted("vm"));
    let opt_out = |sim: &mut SimCluster| {
        let fields = Fields { paravirtual: true, ..Fields::default() };
        sim.with(|cx| Ok((update_domain(cx, &id, &DomainSpec::default(), fields, "")?, ())))
    };
    create(sim, "a", |_| {}).unwrap();
    assert_refused(opt_out(sim), "is paravirtual");
    report(sim, ObservedState::Stopped, ExitReason::Shutdown);
    sim.migrate("vm", "hardware").unwrap();
    sim.settle();
    sim.with(|cx| start_domain(cx, &id, false).map(split)).unwrap();
    report(sim, ObservedState::Running, ExitReason::Unspecified);
    assert_eq!(kernel_on(sim, "hardware"), None);
    // The paravirtual nodes have not lowered the baseline.
    assert_eq!(sim.domain("vm").cpu.unwrap().words[0].bits, 7);
    assert_refused(sim.migrate("vm", "b"), "started on a hardware node");
    opt_out(sim).unwrap();
}

#[test]
fn the_kernel_is_a_small_private_image_that_cannot_be_deleted() {
    let sim = &mut cluster();
    let delete = |sim: &mut SimCluster| {
        sim.with(|cx| Ok((image::delete(cx, &ImageId::trusted("kernel"), "")?, ())))
    };
    create(sim, "a", |_| {}).unwrap();
    add_image(sim, "disk", 1024 * MIB, ImageVisibility::Private);
    add_image(sim, "public", MIB, ImageVisibility::Public);
    add_image(sim, "newer", MIB, ImageVisibility::Private);
    assert_refused(set_kernel(sim, Some("images/disk")), "at most 128 MiB");
    assert_refused(set_kernel(sim, Some("images/public")), "a private image");
    assert_refused(set_kernel(sim, Some("images/missing")), "images/missing");
    set_kernel(sim, None).unwrap();
    assert_refused(delete(sim), "paravirtual-kernel");
    set_kernel(sim, Some("images/newer")).unwrap();
    assert_eq!(kernel_on(sim, "a").as_deref(), Some("newer"));
    delete(sim).unwrap();
}

#[test]
fn a_domain_gets_the_cpu_that_its_node_has_after_a_reboot() {
    let sim = &mut cluster();
    create(sim, "a", |_| {}).unwrap();
    for (boot, kind) in
        [("2", Some(Paravirtual { address_range: 2, ..PVM })), ("3", None), ("4", Some(PVM))]
    {
        register(sim, ("a", boot), 1, kind);
        assert_eq!(sim.domain("vm").cpu.unwrap().paravirtual, kind);
        assert_eq!(kernel_on(sim, "a").is_some(), kind.is_some());
    }
}

#[test]
fn a_system_that_needs_firmware_is_not_restored() {
    let sim = &mut cluster();
    create(sim, "a", |_| {}).unwrap();
    let (domain, mut saved) = (sim.domain("vm"), sim.domain("vm"));
    saved.set_firmware(Firmware::Bios);
    let in_place = sim.with(|cx| Ok((Txn::new(), check_firmware(cx, &domain, &saved)?)));
    assert_refused(in_place, "is paravirtual");
    let mut new = new_domain("copy", Some("a"));
    new.spec.paravirtual = true;
    let copy = sim.with(|cx| create_domain_from(cx, &new, Some(Firmware::Bios), |_| {}).map(split));
    assert_refused(copy, "is paravirtual");
}
