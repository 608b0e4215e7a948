//! Machine versions, and the nodes that can provide a domain's hardware.

use drover_proto::agent::v1::{Hello, ObservedPool, ObservedState, ObservedVolume};
use drover_proto::v1::{
    Boot, ClusterPolicy, CpuFeatures, Disk, ExitReason, Firmware, NetworkInterface, PoolState,
    VolumeState,
};
use drover_types::{DomainId, NodeId};

use super::harness::{SimCluster, hello, new_domain, split};
use crate::store::Txn;
use crate::version::ClusterVersion;
use crate::workflows::domain::create::create_domain;
use crate::workflows::domain::save::save_domain;
use crate::workflows::domain::start::start_domain;
use crate::workflows::node::{orphans, policy, registry};

fn cpu(vendor: &str, physical_address_bits: u32, tsc_khz: u32) -> CpuFeatures {
    CpuFeatures { vendor: vendor.into(), physical_address_bits, tsc_khz, ..Default::default() }
}

/// Registers a node that supports machine version 2, with one pool.
fn join(sim: &mut SimCluster, node: &str, model: CpuFeatures, sector_bytes: u32) {
    sim.hello(node, "boot-1");
    register(sim, node, model);
    let pool = ObservedPool {
        id: "ssd".into(),
        size_bytes: 1 << 40,
        overcommit: 1.0,
        state: PoolState::Ready.into(),
        sector_bytes,
        ..Default::default()
    };
    sim.pools.insert(node.into(), vec![pool]);
    sim.report(node, vec![]);
}

fn register(sim: &mut SimCluster, node: &str, model: CpuFeatures) {
    let hello = Hello { machine_version: 2, cpu_model: Some(model), ..hello(node, "boot-1") };
    let id = NodeId::trusted(node);
    sim.with(|cx| Ok((registry::register(cx, &id, &hello)?.unwrap_or_default(), ()))).unwrap();
}

/// An upgraded cluster with the nodes `a` and `b`, whose pools have these sector sizes.
fn upgraded(sector_bytes: [u32; 2]) -> SimCluster {
    let mut sim = SimCluster::new();
    join(&mut sim, "a", cpu("intel", 52, 2_000_000), sector_bytes[0]);
    join(&mut sim, "b", cpu("intel", 48, 2_000_000), sector_bytes[1]);
    sim
}

fn set_version(sim: &mut SimCluster, machine_version: u32) {
    let policy = ClusterPolicy { machine_version, ..Default::default() };
    sim.with(|cx| Ok((policy::set_policy(cx, &policy, "")?, ()))).unwrap();
}

/// Runs the domain `vm`, which has a disk, on node `a`.
fn create(sim: &mut SimCluster) {
    let mut new = new_domain("vm", Some("a"));
    new.spec.disks = vec![Disk { size_bytes: 1 << 30, ..Default::default() }];
    sim.with(|cx| create_domain(cx, &new).map(split)).unwrap();
    report(sim, ObservedState::Running, ExitReason::Unspecified);
}

fn report(sim: &mut SimCluster, state: ObservedState, exit: ExitReason) {
    let volumes = sim.level("a").volumes.into_iter().map(|wanted| ObservedVolume {
        uid: wanted.uid,
        pool: wanted.pool,
        size_bytes: wanted.size_bytes,
        state: VolumeState::Ready.into(),
        ..Default::default()
    });
    sim.volumes.insert("a".into(), volumes.collect());
    let mut domain = sim.observed("vm", sim.domain("vm").epoch, state);
    domain.set_exit_reason(exit);
    sim.report("a", vec![domain]);
    sim.settle();
}

fn start_after(sim: &mut SimCluster, exit: ExitReason) {
    report(sim, ObservedState::Stopped, exit);
    sim.with(|cx| start_domain(cx, &DomainId::trusted("vm"), false).map(split)).unwrap();
    report(sim, ObservedState::Running, ExitReason::Unspecified);
}

fn version_on(sim: &SimCluster, node: &str) -> u32 {
    sim.assignment(node, "vm").unwrap().machine_version.max(1)
}

#[track_caller]
fn assert_refused(sim: &mut SimCluster, node: &str, reason: &str) {
    let refusal = sim.migrate("vm", node).unwrap_err().to_string();
    assert!(refusal.contains(reason), "{refusal}");
}

#[test]
fn a_new_cluster_gets_the_latest_version_and_an_upgraded_one_can_roll_back() {
    let mut new = SimCluster::new();
    register(&mut new, "a", CpuFeatures::default());
    assert_eq!(new.world().machine_version().number(), 2);
    // An older client omits the field.
    set_version(&mut new, 0);
    assert_eq!(new.world().machine_version().number(), 2);

    let mut old = upgraded([512, 512]);
    register(&mut old, "c", CpuFeatures::default());
    create(&mut old);
    assert_eq!((version_on(&old, "a"), old.world().version()), (1, ClusterVersion::Initial));
}

#[test]
fn the_first_node_does_not_override_a_chosen_version() {
    let mut sim = SimCluster::new();
    set_version(&mut sim, 1);
    register(&mut sim, "a", CpuFeatures::default());
    assert_eq!(sim.world().machine_version().number(), 1);
}

/// A cluster restore rebuilds a domain's row with the same code.
#[test]
fn an_adopted_guest_keeps_its_hardware() {
    let mut lost = upgraded([512, 512]);
    set_version(&mut lost, 2);
    lost.running("vm", "a");
    let mut orphan = lost.observed("vm", 1, ObservedState::Running);
    (orphan.unassigned, orphan.assignment) = (true, lost.assignment("a", "vm").map(Box::new));

    let mut sim = upgraded([512, 512]);
    sim.report("a", vec![orphan.clone()]);
    let (view, node) = (sim.view(), NodeId::trusted("a"));
    sim.with(|cx| Ok((orphans::resolve(cx, &view, &node, &orphan.uid, false)?, ()))).unwrap();
    assert_eq!((version_on(&sim, "a"), sim.domain("vm").cpu), (2, lost.domain("vm").cpu));
}

#[test]
fn a_guest_keeps_its_version_when_it_resumes_and_migrates() {
    let mut sim = upgraded([512, 512]);
    create(&mut sim);
    set_version(&mut sim, 2);
    sim.with(|cx| save_domain(cx, &DomainId::trusted("vm")).map(split)).unwrap();
    start_after(&mut sim, ExitReason::Saved);
    sim.migrate("vm", "b").unwrap();
    sim.report("b", vec![]);
    sim.settle();
    assert_eq!([version_on(&sim, "a"), version_on(&sim, "b")], [1, 1]);
}

#[test]
fn a_cold_start_upgrades_a_domain_so_that_it_can_move_to_4k_sectors() {
    let mut sim = upgraded([512, 4096]);
    create(&mut sim);
    set_version(&mut sim, 2);
    assert_refused(&mut sim, "b", "its pool ssd has 4096-byte sectors, but the domain needs 512");
    start_after(&mut sim, ExitReason::Shutdown);
    assert_eq!(version_on(&sim, "a"), 2);
    sim.migrate("vm", "b").unwrap();
}

#[test]
fn a_domain_keeps_its_version_if_its_sector_size_might_change() {
    for (sector_bytes, before, after) in [(4096, 1, 2), (4096, 2, 1), (0, 1, 2)] {
        let mut sim = upgraded([sector_bytes, 512]);
        set_version(&mut sim, before);
        create(&mut sim);
        set_version(&mut sim, after);
        start_after(&mut sim, ExitReason::Shutdown);
        assert_eq!(version_on(&sim, "a"), before);
    }
}

#[test]
fn a_domain_needs_a_bridge_that_carries_its_packets() {
    // The network's MTU, those of the bridges on `a` and `b`, and whether `b` is suitable.
    for (mtu, on_a, on_b, fits) in [
        (9000, 9000, 1500, false),
        (1450, 1500, 1450, true),
        (0, 1500, 1450, false),
        (0, 9000, 1500, true),
        (0, 1450, 1450, true),
    ] {
        let mut sim = upgraded([512, 512]);
        sim.raise_version();
        let create_on = |sim: &mut SimCluster, name, node| {
            let mut new = new_domain(name, Some(node));
            new.spec.interfaces =
                vec![NetworkInterface { bridge: "br1".into(), mtu, ..Default::default() }];
            sim.with(|cx| create_domain(cx, &new).map(split)).is_ok()
        };
        assert!(create_on(&mut sim, "vm", "a"));
        report(&mut sim, ObservedState::Running, ExitReason::Unspecified);
        for (node, mtu) in [("a", on_a), ("b", on_b)] {
            sim.observe(node, |seen| seen.bridge_mtus = [("br1".into(), mtu)].into());
        }
        assert_eq!(sim.migrate("vm", "b").is_ok(), fits, "{mtu} from {on_a} to {on_b}");
        assert_eq!(create_on(&mut sim, "other", "b"), fits || mtu == 0);
    }
}

#[test]
fn the_plan_refuses_nodes_that_lack_the_guests_hardware() {
    let mut sim = upgraded([512, 512]);
    join(&mut sim, "amd", cpu("amd", 40, 2_000_000), 512);
    set_version(&mut sim, 2);
    create(&mut sim);
    assert_eq!(sim.domain("vm").cpu, Some(cpu("intel", 48, 2_000_000)), "its vendor's baseline");
    join(&mut sim, "narrow", cpu("intel", 46, 2_000_000), 512);
    join(&mut sim, "fast", cpu("intel", 52, 3_000_000), 512);
    join(&mut sim, "old", cpu("intel", 52, 2_000_000), 512);
    sim.hello("old", "boot-1");
    assert_refused(&mut sim, "amd", "its CPU vendor is amd");
    assert_refused(&mut sim, "narrow", "lacks 48-bit physical addresses");
    assert_refused(&mut sim, "fast", "cannot scale its TSC");
    assert_refused(&mut sim, "old", "does not support machine version 2");
    sim.migrate("vm", "b").unwrap();

    sim.create("other", "old").unwrap();
    assert_eq!(sim.domain("other").machine_version, 0);
}

#[test]
fn a_skylake_node_gives_the_baseline_rsba_from_version_7() {
    for (version, rsba) in [(6, 0), (7, 1 << 2)] {
        let mut sim = SimCluster::new();
        for (node, signature) in [("a", 0x406f1), ("b", 0x50654)] {
            let model = CpuFeatures { signature, ..cpu("GenuineIntel", 46, 2_000_000) };
            join(&mut sim, node, model.clone(), 512);
            let (id, cpu_model) = (NodeId::trusted(node), Some(model));
            let hello = Hello { machine_version: 7, cpu_model, ..hello(node, "boot-1") };
            sim.with(|cx| Ok((registry::register(cx, &id, &hello)?.unwrap_or_default(), ())))
                .unwrap();
        }
        set_version(&mut sim, version);
        create(&mut sim);
        let guest = sim.domain("vm").cpu.unwrap();
        assert_eq!((guest.signature, guest.arch_capabilities), (0x406f1, rsba));
        sim.migrate("vm", "b").unwrap();
    }
}

/// A cluster of machine version 5, whose node `c` has no TPM emulator.
fn latest() -> SimCluster {
    let mut sim = SimCluster::new();
    for node in ["a", "b", "c"] {
        join(&mut sim, node, cpu("intel", 48, 2_000_000), 512);
        let (id, mut hello) = (NodeId::trusted(node), hello(node, "boot-1"));
        (hello.machine_version, hello.cpu_name) = (5, format!("Xeon of {node}"));
        hello.cpu_model = Some(cpu("intel", 48, 2_000_000));
        hello.capacity.iter_mut().for_each(|capacity| capacity.uefi = true);
        sim.with(|cx| Ok((registry::register(cx, &id, &hello)?.unwrap_or_default(), ()))).unwrap();
    }
    set_version(&mut sim, 5);
    sim
}

#[test]
fn a_guest_keeps_its_cpu_name_until_its_next_start() {
    let mut sim = latest();
    create(&mut sim);
    let policy = ClusterPolicy { cpu_name: Some("Example vCPU".into()), ..Default::default() };
    sim.with(|cx| Ok((policy::set_policy(cx, &policy, "")?, ()))).unwrap();
    start_after(&mut sim, ExitReason::Shutdown);
    assert_eq!(sim.assignment("a", "vm").unwrap().cpu_name, "Example vCPU");
    let policy = ClusterPolicy { cpu_name: Some("Another".into()), ..Default::default() };
    sim.with(|cx| Ok((policy::set_policy(cx, &policy, "")?, ()))).unwrap();
    report(&mut sim, ObservedState::Running, ExitReason::Unspecified);
    sim.migrate("vm", "b").unwrap();
    assert_eq!(sim.assignment("b", "vm").unwrap().cpu_name, "Example vCPU");
}

#[test]
fn a_tpm_needs_uefi_and_an_emulator_and_gets_an_identity() {
    let mut sim = latest();
    let mut create = |node, firmware: Firmware| {
        let mut new = new_domain("vm", Some(node));
        new.spec.boot = Some(Boot { firmware: firmware.into(), ..Boot::default() });
        new.spec.disks = vec![Disk { size_bytes: 1 << 30, ..Default::default() }];
        new.spec.tpm = true;
        sim.with(|cx| create_domain(cx, &new).map(split)).map(drop).map_err(|why| why.to_string())
    };
    assert!(create("a", Firmware::Bios).unwrap_err().contains("a TPM needs UEFI"));
    assert!(create("c", Firmware::Uefi).unwrap_err().contains("install the swtpm package"));
    create("a", Firmware::Uefi).unwrap();
    assert!(!sim.domain("vm").spec.unwrap().tpm_id.is_empty());
}

#[test]
fn a_full_bridge_takes_no_further_domain() {
    let mut sim = upgraded([512; 2]);
    sim.running("vm", "a");
    let mut row = sim.domain("vm");
    row.node = "b".into();
    let spec = row.spec.get_or_insert_default();
    (spec.vcpus, spec.memory_bytes) = (0, 1);
    let mut txn = Txn::new();
    for number in 0..250 {
        let nic = |index| {
            let mac = format!("52:54:00:ff:{number:02x}:0{index}");
            NetworkInterface { mac, ..Default::default() }
        };
        row.spec.get_or_insert_default().interfaces = (0..4).map(nic).collect();
        (row.id, row.uid) = (format!("other-{number}"), format!("uid-{number}"));
        txn = txn.put(&row);
    }
    assert!(sim.commit(&txn));
    let mut new = new_domain("new", Some("b"));
    new.spec.interfaces = vec![NetworkInterface::default()];
    let refused = sim.with(|cx| create_domain(cx, &new).map(split)).unwrap_err().to_string();
    assert!(refused.contains("has 1000 of at most 1000 interfaces on bridge"), "{refused}");
    new.spec.interfaces[0].bridge = "br1".into();
    sim.with(|cx| create_domain(cx, &new).map(split)).unwrap();
}

/// Like [`latest`], but the nodes `a` and `b` support machine version 6.
fn with_version_6_nodes() -> SimCluster {
    let mut sim = latest();
    for node in ["a", "b"] {
        let cpu_model = Some(cpu("intel", 48, 2_000_000));
        let (id, hello) = (
            NodeId::trusted(node),
            Hello { machine_version: 6, cpu_model, ..hello(node, "boot-1") },
        );
        sim.with(|cx| Ok((registry::register(cx, &id, &hello)?.unwrap_or_default(), ()))).unwrap();
    }
    sim
}

#[test]
fn a_new_domain_has_more_than_seven_disks_only_with_machine_version_6() {
    let mut sim = with_version_6_nodes();
    let create = |sim: &mut SimCluster, node, platform: drover_proto::v1::Platform| {
        let mut new = new_domain("vm", Some(node));
        new.spec.disks = vec![Disk { size_bytes: 1 << 30, ..Default::default() }; 17];
        new.spec.set_platform(platform);
        sim.with(|cx| create_domain(cx, &new).map(split)).map(drop).map_err(|why| why.to_string())
    };
    let refusal = create(&mut sim, "a", Default::default()).unwrap_err();
    assert!(refusal.contains("at most 7 (machine version 6 allows 19)"), "{refusal}");
    assert!(sim.world().version() < ClusterVersion::Cloud);
    set_version(&mut sim, 6);
    assert_eq!(sim.world().version(), ClusterVersion::Cloud);
    let refusal = create(&mut sim, "a", drover_proto::v1::Platform::Xen).unwrap_err();
    assert!(refusal.ends_with("at most 7"), "{refusal}");
    let refusal = create(&mut sim, "c", Default::default()).unwrap_err();
    assert!(refusal.contains("does not support machine version 6"), "{refusal}");
    create(&mut sim, "a", Default::default()).unwrap();
    let slots = sim.assignment("a", "vm").unwrap().disks.into_iter().map(|disk| disk.slot);
    assert_eq!(Vec::from_iter(slots), Vec::from_iter((16..=30).chain([9, 10])));
}

#[test]
fn a_domain_gets_19_disks_and_then_keeps_machine_version_6() {
    use crate::workflows::domain::attach::{AttachOptions, attach_volume};
    use crate::workflows::storage::volumes::{NewVolume, create_volume};

    let mut sim = with_version_6_nodes();
    create(&mut sim);
    let attach = |sim: &mut SimCluster, number: u32| {
        let new = NewVolume {
            id: drover_types::VolumeId::trusted(&format!("data{number}")),
            pool: String::new(),
            size_bytes: 1 << 30,
            image: String::new(),
            node: Some(NodeId::trusted("a")),
            domain: None,
        };
        if !sim.world().volumes.contains_key(new.id.as_str()) {
            sim.with(|cx| create_volume(cx, &new).map(split)).unwrap();
        }
        report(sim, ObservedState::Stopped, ExitReason::Shutdown);
        let (domain, how) = (DomainId::trusted("vm"), AttachOptions::default());
        let attached = sim.with(|cx| Ok((attach_volume(cx, &new.id, &domain, &how, "")?, ())));
        attached.map_err(|refusal| refusal.to_string())
    };
    (1..=6).for_each(|number| attach(&mut sim, number).unwrap());
    set_version(&mut sim, 6);
    let refusal = attach(&mut sim, 7).unwrap_err();
    assert!(
        refusal.ends_with("machine version 6 allows 19, from the domain's next start"),
        "{refusal}"
    );
    start_after(&mut sim, ExitReason::Shutdown);
    (7..=18).for_each(|number| attach(&mut sim, number).unwrap());
    let refusal = attach(&mut sim, 19).unwrap_err();
    assert!(refusal.ends_with("maximum of 19 disks: detach one first"), "{refusal}");

    set_version(&mut sim, 5);
    start_after(&mut sim, ExitReason::Shutdown);
    assert_eq!(version_on(&sim, "a"), 6);
    let slots = sim.assignment("a", "vm").unwrap().disks.into_iter().map(|disk| disk.slot);
    assert_eq!(Vec::from_iter(slots), Vec::from_iter((16..=30).chain([15, 14, 13, 12])));
    assert_refused(&mut sim, "c", "does not support machine version 6");
    sim.migrate("vm", "b").unwrap();
}
