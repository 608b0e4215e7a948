//! Guests on a cluster whose domains can have other devices than virtio-blk and virtio-net.

#[expect(dead_code, reason = "shared with the tests of the filesystems' readers")]
#[path = "../../../../../crates/boot-disk/src/tests/images.rs"]
mod images;

use drover_proto::v1::{DiskBus, InterfaceModel};
use drover_types::MachineVersion;

use super::*;
use crate::guest_import::plan::{bus_of, model_of, pci_addresses};
use images::FileTree;

const SCSI: &str = "scsihw: virtio-scsi-pci\nscsi0: DISK";
const ALL_MODULES: [&str; 4] = ["virtio_blk.ko", "virtio_scsi.ko", "ahci.ko", "sd_mod.ko"];

fn latest<'a>() -> Options<'a> {
    Options { machine: MachineVersion::LATEST, ..Options::default() }
}

/// A system with these modules in its initramfs, which mounts `/dev/sda1` and configures `ens18`.
fn linux(modules: &[&str]) -> FileTree {
    FileTree::new()
        .file("boot/vmlinuz-5.14.0", b"kernel")
        .file("boot/config-5.14.0", b"CONFIG_VIRTIO_PCI=y\nCONFIG_VIRTIO_NET=m\n")
        .file("boot/initramfs-5.14.0.img", &initramfs::tests::archive(modules))
        .file("boot/loader/entries/a.conf", b"options root=/dev/sda1 ro")
        .file("etc/fstab", b"/dev/sda1 / xfs defaults")
        .file("etc/sysconfig/network-scripts/ifcfg-ens18", b"BOOTPROTO=dhcp")
}

/// Plans and checks a Proxmox guest as the command does. `DISK` stands for a file with this content.
fn import(text: &str, disk: &[u8], options: Options<'_>) -> (Plan, Vec<Check>) {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, disk).unwrap();
    let text = text.replace("DISK", file.path().to_str().unwrap());
    let mut guest = proxmox::read(&text, None, &Default::default()).unwrap();
    let findings = findings_of(&plan(&guest, options).unwrap());
    findings.amend_names(&mut guest);
    findings.amend_drivers(&mut guest);
    let plan = plan(&guest, options).unwrap();
    let checks = checks(&guest, &plan, &findings, options.system.is_some());
    (plan, checks)
}

#[test]
fn a_guest_with_device_names_passes_on_each_filesystem() {
    let xfs = images::xfs(&linux(&[]), images::XFS_V5);
    let behind_others = [vec![vec![0; 512]; 4], vec![images::ext4(&linux(&[]))]].concat();
    let text = format!("{SCSI}\nmachine: q35\nnet0: virtio={MAC}");
    for disk in [images::mbr(&behind_others), images::lvm(&xfs), xfs] {
        let (plan, checks) = import(&text, &disk, latest());
        assert_eq!(pci_addresses(&plan.spec), [(0, 18)]);
        assert_is(&checks[0], Outcome::Passed, "5.14.0 already boots from a virtio-scsi disk");
        assert_is(&checks[1], Outcome::Passed, "no device that changes");
        assert_is(&checks[2], Outcome::Passed, "ens18 keeps its name");
        let checks = import(&text, &disk, Options::default()).1;
        assert_is(&checks[1], Outcome::Failed, "/dev/sda1 in /etc/fstab");
    }
}

#[test]
fn the_kernels_drivers_select_the_replacement_of_a_device() {
    for (disk, modules, bus, outcome) in [
        ("scsi0", &ALL_MODULES[..], DiskBus::Scsi, Outcome::Passed),
        ("ide0", &ALL_MODULES, DiskBus::Sata, Outcome::Passed),
        ("scsi0", &["ahci.ko", "sd_mod.ko"], DiskBus::Sata, Outcome::Passed),
        ("ide0", &["virtio_blk.ko", "ahci.ko"], DiskBus::Virtio, Outcome::Passed),
        ("ide0", &["ata_piix.ko", "sd_mod.ko"], DiskBus::Sata, Outcome::Failed),
    ] {
        let text = format!("{disk}: DISK\nnet0: vmxnet3={MAC}");
        let (plan, checks) = import(&text, &images::ext4(&linux(modules)), latest());
        assert_eq!(
            (bus_of(&plan.spec.disks[0]), checks[0].outcome()),
            (bus, outcome),
            "{checks:?}"
        );
        assert_eq!(model_of(&plan.spec.interfaces[0]), InterfaceModel::Virtio);
    }
}

#[test]
fn another_card_needs_its_driver_and_a_configuration_that_accepts_it() {
    let network = b"[Match]\nDriver=virtio_net";
    let tree = linux(&[]).without("etc/sysconfig/network-scripts/ifcfg-ens18");
    let disk = images::ext4(&tree.file("etc/systemd/network/a.network", network));
    let options = Options { models: &["e1000".parse().unwrap()], ..latest() };
    let checks = import(&format!("{SCSI}\nnet0: virtio={MAC}"), &disk, options).1;
    assert_is(&checks[0], Outcome::Failed, "lacks CONFIG_E1000");
    assert_is(&checks[2], Outcome::Failed, "--interface-model 0=virtio");
}

#[test]
fn a_kernel_without_virtio_1_prefers_emulated_devices() {
    let config = b"CONFIG_VIRTIO_PCI=y\nCONFIG_VIRTIO_NET=m\nCONFIG_E1000=m\n";
    let tree = FileTree::new()
        .file("vmlinuz-2.6.32", b"")
        .file("config-2.6.32", config)
        .file("initrd.img-2.6.32", &initramfs::tests::archive(&ALL_MODULES));
    let drivers = |text| import(text, &images::ext4(&tree), latest()).1.remove(0);
    assert_is(&drivers("scsi0: DISK\nnet0: rtl8139"), Outcome::Passed, "has ahci");
    assert_is(&drivers("virtio0: DISK"), Outcome::Warning, "only legacy virtio");
}

#[test]
fn windows_gets_sata_unless_it_has_virtio_drivers() {
    let (virtio, windows) = (&["virtio".parse().unwrap()], Some(GuestSystem::Windows));
    for (disk, options, bus, outcome) in [
        (SCSI, latest(), DiskBus::Scsi, Outcome::Passed),
        ("sata0: DISK", latest(), DiskBus::Sata, Outcome::Passed),
        ("scsi0: DISK", latest(), DiskBus::Sata, Outcome::Warning),
        (
            "ide0: DISK",
            Options { system: windows, ..latest() },
            DiskBus::Virtio,
            Outcome::Unchecked,
        ),
        ("sata0: DISK", Options { buses: virtio, ..latest() }, DiskBus::Virtio, Outcome::Failed),
        ("sata0: DISK", Options::default(), DiskBus::Virtio, Outcome::Failed),
    ] {
        let text = format!("ostype: win10\nlocaltime: 0\n{disk}");
        let (plan, checks) = import(&text, &mbr(0xeb, 0x07), options);
        assert_eq!((bus_of(&plan.spec.disks[0]), checks[0].outcome()), (bus, outcome), "{disk}");
    }
}

#[test]
fn disks_are_found_by_serial_number_but_may_swap_their_letters() {
    let names = |second: &str, path: &str, content: &str| {
        let tree = linux(&[]).file("boot/loader/entries/a.conf", b"options root=UUID=1");
        let disk = images::ext4(&tree.file(path, content.as_bytes()));
        import(&format!("{SCSI}\n{second}"), &disk, latest()).1.remove(1)
    };
    assert_is(&names("scsi1: DISK", "etc/fstab", "/dev/sdb1 /srv"), Outcome::Warning, "may swap");
    assert_is(&names("virtio0: DISK", "etc/fstab", "/dev/sda1 /"), Outcome::Passed, "");
    for (second, id, outcome) in [
        ("", "scsi-0QEMU_QEMU_HARDDISK_drive-scsi0-part1", Outcome::Passed),
        ("sata0: DISK", "ata-QEMU_HARDDISK_QM00005", Outcome::Passed),
        ("virtio0: DISK,serial=data1", "virtio-data1-part2", Outcome::Passed),
        ("virtio0: DISK,serial=data1", "virtio-data12", Outcome::Failed),
        ("", "wwn-0x5000c500a1b2c3d4", Outcome::Failed),
    ] {
        let line = format!("/dev/disk/by-id/{id} /srv xfs");
        assert_is(&names(second, "etc/fstab", &line), outcome, "");
    }
    for (entry, outcome) in [
        ("IDTYPE=sys_wwid IDNAME=naa.6000c29", Outcome::Warning),
        ("IDTYPE=sys_serial IDNAME=drive-scsi0", Outcome::Passed),
        ("IDTYPE=devname IDNAME=/dev/sda2", Outcome::Passed),
    ] {
        assert_is(&names("", &LVM_DEVICES[1..], entry), outcome, "");
    }
}

#[test]
fn interfaces_get_the_places_of_their_configured_names() {
    for (has_places, names, places, outcome) in [
        (true, "enp6s18 enp6s19", [(6, 18), (6, 19)], Outcome::Passed),
        (true, "ens19 enp6s18", [(6, 18), (0, 19)], Outcome::Passed),
        (true, "eth0 eth1 ens3", [(6, 18), (6, 19)], Outcome::Passed),
        (false, "enp7s0 enp1s0", [(1, 0), (7, 0)], Outcome::Passed),
        (false, "enp0s3 enp0s5", [(0, 3), (0, 5)], Outcome::Passed),
        (false, "ens3 eth1", [(0, 3), (0, 4)], Outcome::Passed),
        (false, "enp0s3 enp0s8", [(0, 3), (0, 4)], Outcome::Failed),
        (false, "ens160 ens192", [(0, 2), (0, 3)], Outcome::Failed),
        (false, "enp64s0 enp1s32", [(0, 2), (0, 3)], Outcome::Failed),
    ] {
        let lines = format!("machine: q35\nnet0: virtio={MAC}\nnet1: virtio=02:00:00:00:00:02");
        let mut guest = with_interfaces(&lines).0;
        guest.interfaces.iter_mut().for_each(|card| card.pci = card.pci.filter(|_| has_places));
        let text: String =
            names.split(' ').map(|name| format!("iface {name} inet dhcp\n")).collect();
        let findings = with_network("network/interfaces", &text);
        findings.amend_names(&mut guest);
        let plan = plan(&guest, latest()).unwrap();
        let check = about("interface names", checks(&guest, &plan, &findings, false));
        assert_eq!(
            (pci_addresses(&plan.spec), check.outcome()),
            (places.into(), outcome),
            "{check:?}"
        );
    }
}

#[test]
fn uefi_without_variables_needs_the_default_loader() {
    for (path, outcome) in
        [("efi/boot/bootx64.efi", Outcome::Passed), ("EFI/debian/grubx64.efi", Outcome::Warning)]
    {
        let mut disk = images::mbr(&[images::vfat(2, &[(path, b"loader")])]);
        disk[450] = 0xef;
        let checks = import("bios: ovmf\nvirtio0: DISK", &disk, latest()).1;
        assert_is(&about("boot loader", checks), outcome, "");
    }
}
