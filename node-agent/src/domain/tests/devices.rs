//! Tests of the VMM's configuration for other devices than virtio's, and for FreeBSD's seed.

use drover_proto::v1::{DiskBus, GuestSystem, InterfaceModel, NetworkInterface};
use drover_vmm_api::config::{self, DomainConfig};

use super::*;
use crate::desired::DesiredDomain;
use crate::domain::files::{VolumePaths, domain_config};
use crate::domain::seeding::seed_bytes;

/// A guest with a SATA disk, a seed, and an e1000 before a virtio interface.
fn compatible() -> Assignment {
    let host = Host::new();
    let mut assignment =
        Assignment { machine_version: 7, seed_slot: 31, ..with_disk(&host, "", host.run(1)) };
    assignment.set_seed_bus(DiskBus::Sata);
    let disk = &mut assignment.disks[0];
    (disk.slot, disk.guest_serial, disk.bus) = (16, "WD-1".into(), DiskBus::Sata.into());
    let nic = |number: u8, model: InterfaceModel, pci_bus| NetworkInterface {
        mac: format!("52:54:00:00:00:0{number}"),
        network: "networks/lan".into(),
        addresses: vec![format!("10.0.{number}.2")],
        prefix_length: 24,
        model: model.into(),
        pci_bus,
        ..NetworkInterface::default()
    };
    assignment.spec.as_mut().unwrap().interfaces =
        vec![nic(1, InterfaceModel::E1000, 1), nic(2, InterfaceModel::Unspecified, 0)];
    assignment
}

fn configured(assignment: &Assignment) -> DomainConfig {
    let desired = DesiredDomain::from_assignment(assignment.clone());
    let assigned = desired.assigned().unwrap();
    let opened = VolumePaths {
        disks: assigned.disks.iter().map(|disk| format!("/pool/{}", disk.volume).into()).collect(),
        memory: None,
        kernel: None,
        shared_pools: Default::default(),
        direct_pools: Default::default(),
        blank: Default::default(),
    };
    let taps = ["tap0".to_owned(), "tap1".to_owned()];
    let seed = Some("/state/seed.img".as_ref());
    domain_config(UID, assigned, &taps, &opened, seed, &Default::default()).unwrap()
}

#[test]
fn the_seed_follows_the_first_disk_on_its_bus_and_a_rescue_has_only_virtio() {
    let mut assignment = compatible();
    assignment.spec.as_mut().unwrap().interfaces[0].pci_bus = 0;
    let own = configured(&assignment);
    let disks = own.disks.iter().map(|disk| (disk.bus, disk.slot, disk.guest_serial.as_deref()));
    let sata = config::DiskBus::Sata;
    assert_eq!(Vec::from_iter(disks), [(sata, Some(16), Some("WD-1")), (sata, Some(31), None)]);
    assert_eq!(own.interfaces[0].model, config::InterfaceModel::E1000);

    let volume_uid = VOLUME.replace('0', "1");
    assignment.disks.insert(0, AssignedDisk { volume_uid, ..AssignedDisk::default() });
    let rescued = configured(&Assignment { rescue: true, ..assignment });
    assert!(rescued.disks.iter().all(|disk| disk.bus == config::DiskBus::Virtio));
    assert_eq!(rescued.interfaces[0].model, config::InterfaceModel::Virtio);
}

#[test]
fn the_seed_names_interfaces_by_their_bus_or_driver() {
    for (system, names) in [
        (GuestSystem::Unspecified, ["enp1s0", "enp0s1"]),
        (GuestSystem::Freebsd, ["em0", "vtnet0"]),
    ] {
        let mut assignment = compatible();
        assignment.spec.as_mut().unwrap().set_guest_system(system);
        let desired = DesiredDomain::from_assignment(assignment);
        let seed = seed_bytes(UID, desired.assigned().unwrap()).unwrap().unwrap();
        let text = String::from_utf8_lossy(&seed);
        assert!(names.iter().all(|name| text.contains(name)), "{system:?}");
    }
}

/// A migration requires the same write protection on both sides, so older machines keep theirs.
#[test]
fn only_freebsd_writes_to_its_seed_and_only_from_machine_version_7() {
    let host = Host::new();
    for (system, machine_version, is_writable) in [
        (GuestSystem::Freebsd, 7, true),
        (GuestSystem::Freebsd, 6, false),
        (GuestSystem::Other, 7, false),
        (GuestSystem::Unspecified, 7, false),
    ] {
        let mut assignment = Assignment { machine_version, ..with_disk(&host, "", host.run(1)) };
        assignment.spec.as_mut().unwrap().set_guest_system(system);
        let seed = configured(&assignment).disks.pop().unwrap();
        assert_eq!(
            (!seed.read_only, !seed.limits.is_none()),
            (is_writable, is_writable),
            "{system:?}"
        );
    }
}
