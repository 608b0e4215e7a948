//! Tests on real filesystems, such as those that `mkfs.ext4` fills from a directory.

mod devices;
mod network;

use std::path::{Path, PathBuf};
use std::process::Command;

use drover_proto::v1::{Firmware, GuestSystem};

use super::*;
use crate::guest_import::{Content, Description, Options, Plan, plan, proxmox, xl};

const MAC: &str = "bc:24:11:00:00:01";
const MODULAR: &[u8] = b"CONFIG_VIRTIO_PCI=y\nCONFIG_VIRTIO_BLK=m\n";

/// A disk with these files, or an encrypted one if there are none.
fn disk_with(folder: &Path, files: &[(&str, &[u8])]) -> PathBuf {
    let (tree, disk) = (folder.join("tree"), folder.join("disk"));
    for (path, content) in files {
        let path = tree.join(path);
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        match content.strip_prefix(b"-> ") {
            Some(target) => std::os::unix::fs::symlink(str::from_utf8(target).unwrap(), path),
            None => std::fs::write(path, content),
        }
        .unwrap();
    }
    if files.is_empty() {
        std::fs::write(&disk, [&b"LUKS\xba\xbe"[..], &[0; 4090]].concat()).unwrap();
    } else {
        let made = Command::new("/sbin/mkfs.ext4")
            .args(["-q", "-O", "^has_journal", "-d"])
            .args([&tree, &disk])
            .arg("4M")
            .output()
            .unwrap();
        assert!(made.status.success(), "{made:?}");
    }
    disk
}

fn on_proxmox(text: &str) -> (Description, Plan) {
    let guest = proxmox::read(text, None, &Default::default()).unwrap();
    let plan = plan(&guest, Options::default()).unwrap();
    (guest, plan)
}

fn findings_of(plan: &Plan) -> Findings {
    let disks = plan.disks.iter().map(|(_, content)| match content {
        Content::Disk(source) => source.open().unwrap(),
        other => panic!("{other:?}"),
    });
    examine(disks.collect(), &plan.seeds)
}

/// Checks a Proxmox guest whose disk is on this bus and has these files. Its interface does not
/// keep its slot unless `keeps_slot` is set.
fn check(bus: &str, keeps_slot: bool, files: &[(&str, &[u8])]) -> Vec<Check> {
    let folder = tempfile::tempdir().unwrap();
    let disk = disk_with(folder.path(), files);
    let (guest, mut plan) = on_proxmox(&format!("{bus}0: {}\nnet0: virtio={MAC}", disk.display()));
    plan.spec.interfaces[0].slot *= u32::from(keeps_slot);
    checks(&guest, &plan, &findings_of(&plan), false)
}

/// The findings in a root filesystem with one network configuration. `@` stands for [`MAC`].
fn with_network(path: &str, text: &str) -> Findings {
    let files = [(format!("/etc/{path}"), text.replace('@', MAC))];
    let read = files.into_iter().filter(|(path, _)| network_files::is_read(path));
    Findings { network: network_files::parse(&read.collect::<Vec<_>>()), ..Findings::default() }
}

fn about(subject: &str, checks: Vec<Check>) -> Check {
    checks.into_iter().find(|check| check.subject == subject).unwrap()
}

#[track_caller]
fn assert_is(check: &Check, outcome: Outcome, words: &str) {
    assert!(check.outcome() == outcome && check.detail().contains(words), "{check:?}");
}

#[test]
fn the_newest_kernel_needs_its_drivers() {
    let (with, without) =
        (initramfs::tests::archive(&["virtio_blk.ko"]), initramfs::tests::archive(&["sd_mod.ko"]));
    let drivers = |bus, initramfs: &[u8], config| {
        let files = [
            ("vmlinuz-6.9.0", &b""[..]),
            ("vmlinuz-6.10.0", b""),
            ("initrd.img-6.10.0", initramfs),
            (config, MODULAR),
        ];
        check(bus, true, &files).remove(0)
    };
    assert_is(&drivers("scsi", &with, "config-6.10.0"), Outcome::Passed, "6.10.0 has virtio_pci");
    assert_is(&drivers("scsi", &without, "config-6.10.0"), Outcome::Failed, "has virtio_blk:");
    assert_is(
        &drivers("scsi", &without, "config-6.9.0"),
        Outcome::Unchecked,
        "could not be checked",
    );
    assert_is(&drivers("virtio", b"?", "config-6.9.0"), Outcome::Passed, "already boots");
}

#[test]
fn a_kernel_without_virtio_1_fails_although_it_boots_from_virtio() {
    for (kernel, outcome) in [
        ("boot/vmlinuz-3.16.0-4-amd64", Outcome::Failed),
        ("boot/vmlinuz-3.10.0-1160.el7.x86_64", Outcome::Passed),
    ] {
        assert_is(&check("virtio", true, &[(kernel, b"")])[0], outcome, "Linux 3.1");
    }
}

#[test]
fn device_names_must_survive() {
    let names = |bus, fstab: &str, root: &str| {
        let menu = format!(
            "set root='hd0,msdos1'\nlinux /vmlinuz root={root} ro\nlinux /other root=/dev/sdb1"
        );
        check(
            bus,
            true,
            &[
                ("boot/vmlinuz-6.1", b""),
                ("boot/grub/grub.cfg", menu.as_bytes()),
                ("etc/fstab", fstab.as_bytes()),
            ],
        )
        .remove(1)
    };
    assert_is(
        &names("scsi", "# was /dev/sda1\nUUID=1 / ext4\n/dev/sr0 /cd udf noauto", "UUID=1"),
        Outcome::Passed,
        "",
    );
    assert_is(&names("virtio", "/dev/vda1\t/ ext4", "/dev/vda1"), Outcome::Passed, "");
    assert_is(
        &names("scsi", "/dev/sda5 none swap sw", "/dev/mapper/a-b"),
        Outcome::Warning,
        "/dev/sda5",
    );
    assert_is(
        &names("scsi", "/dev/disk/by-id/scsi-0QEMU /srv ext4", "UUID=1"),
        Outcome::Failed,
        "scsi-0QEMU",
    );
    assert_is(
        &names("scsi", "UUID=1 / ext4", "/dev/sda1"),
        Outcome::Failed,
        "root=/dev/sda1 in /boot/grub",
    );
    for (line, outcome) in [
        ("data /srv virtiofs defaults", Outcome::Failed),
        ("data /srv 9p trans=virtio,nofail", Outcome::Warning),
        ("/dev/sr0 /cd iso9660 ro", Outcome::Failed),
    ] {
        assert_is(&names("virtio", line, "UUID=1"), outcome, line.rsplit_once(' ').unwrap().0);
    }
}

/// Configurations that select an interface by the name `ens18`, and by [`MAC`].
const BY_NAME_AND_BY_MAC: [(&str, &str, &str); 6] = [
    ("network/interfaces", "iface br0 inet dhcp\n bridge_ports ens18.5", ""),
    (
        "netplan/50.yaml",
        "network:\n ethernets:\n  ens18: {dhcp4: true}",
        "network:\n ethernets:\n  ens18:\n   match:\n    macaddress: '@'",
    ),
    ("systemd/network/ens18.network", "[Match]\nName=ens*", "[Match]\nMACAddress=@"),
    (
        "NetworkManager/system-connections/ens18.nmconnection",
        "[connection]\ntype=ethernet\ninterface-name=ens18\n[ethernet]\nmac-address=@",
        "[connection]\nid=ens18\ntype=ethernet\n[ethernet]\nmac-address=@",
    ),
    ("sysconfig/network-scripts/ifcfg-ens18", "BOOTPROTO=dhcp", "DEVICE=ens18\nHWADDR=\"@\""),
    ("conf.d/net", "config_ens18=\"dhcp\"", ""),
];

/// A guest with one disk that has not been read.
fn with_interfaces(lines: &str) -> (Description, Plan) {
    on_proxmox(&format!("virtio0: /dev/null\n{lines}"))
}

#[test]
fn an_interface_fails_only_if_its_configuration_needs_the_old_name() {
    let names = |slot, path: &str, text: &str| {
        let (guest, mut plan) = with_interfaces(&format!("net0: virtio={MAC}"));
        plan.spec.interfaces[0].slot = slot;
        about("interface names", checks(&guest, &plan, &with_network(path, text), false))
    };
    for (path, by_name, by_mac) in BY_NAME_AND_BY_MAC {
        assert_is(&names(18, path, by_name), Outcome::Passed, "ens18");
        assert_is(&names(0, path, by_name), Outcome::Failed, &format!("enp0s2, but /etc/{path}"));
        assert_ne!(names(0, &format!("{path}.bak"), by_name).outcome(), Outcome::Failed, "{path}");
        if !by_mac.is_empty() {
            assert_is(&names(0, path, by_mac), Outcome::Passed, "by its MAC address");
        }
    }
    let both = "iface ens18 inet dhcp\niface enp0s2 inet dhcp";
    assert_is(&names(0, "network/interfaces", both), Outcome::Passed, "enp0s2 is configured");
}

#[test]
fn a_configured_name_that_no_interface_gets_is_a_warning() {
    let (guest, plan) = with_interfaces(&format!("net0: virtio={MAC}"));
    for (text, outcome, words) in [
        ("iface eno1 inet dhcp", Outcome::Warning, "has eno1, which no interface will get"),
        ("iface eno1 inet dhcp\niface ens18 inet dhcp", Outcome::Passed, "ens18"),
    ] {
        let findings = with_network("network/interfaces", text);
        let check = about("interface names", checks(&guest, &plan, &findings, false));
        assert_is(&check, outcome, words);
    }
}

#[test]
fn ifupdown_reads_only_the_files_that_it_sources() {
    for (source, outcome) in [
        ("source /etc/network/interfaces.d/*", Outcome::Failed),
        ("source-directory interfaces.d", Outcome::Passed),
        ("source /srv/more", Outcome::Warning),
    ] {
        let main = format!("{source}\n# iface ens18\niface eth0 inet dhcp");
        let files = [
            ("etc/fstab", &b""[..]),
            ("etc/network/interfaces", main.as_bytes()),
            ("etc/network/interfaces.d/old.cfg", b"iface ens18 inet dhcp"),
        ];
        assert_is(&check("virtio", false, &files)[2], outcome, "");
    }
}

#[test]
fn a_missing_mac_address_comes_from_the_guest_or_fails_the_check() {
    let rule = (
        "udev/rules.d/70-net.rules",
        "",
        "SUBSYSTEM==\"net\", ATTR{address}==\"@\", NAME=\"eth0\"",
    );
    for (path, _, by_mac) in
        BY_NAME_AND_BY_MAC.into_iter().chain([rule]).filter(|row| !row.2.is_empty())
    {
        let ((mut guest, generated), findings) =
            (with_interfaces("net0: virtio"), with_network(path, by_mac));
        let check = about("interface names", checks(&guest, &generated, &findings, false));
        assert_is(&check, Outcome::Failed, &format!("/etc/{path} selects the MAC address {MAC}"));
        findings.amend_macs(&mut guest, &["new".parse().unwrap()]);
        assert!(guest.macs().is_empty());
        findings.amend_macs(&mut guest, &[]);
        assert_eq!(guest.macs(), [MAC], "{path}");
    }
    let two = "network:\n ethernets:\n  b: {match: {macaddress: '@'}, set-name: eth10}\n  \
               a: {match: {macaddress: '02:00:00:00:00:02'}, set-name: eth2}";
    for (interfaces, macs) in
        [("net0: virtio\nnet1: virtio", &["02:00:00:00:00:02", MAC][..]), ("net0: virtio", &[])]
    {
        let mut guest = with_interfaces(interfaces).0;
        with_network("netplan/1.yaml", two).amend_macs(&mut guest, &[]);
        assert_eq!(guest.macs(), macs);
    }
}

#[test]
fn kernel_names_pass_only_if_their_order_and_naming_stay() {
    let findings = with_network("network/interfaces", "iface eth0 inet dhcp\niface eth1 inet dhcp");
    for (model, outcome) in [("virtio", Outcome::Passed), ("e1000", Outcome::Warning)] {
        let (guest, plan) =
            with_interfaces(&format!("net0: virtio={MAC}\nnet6: {model}=02:00:00:00:00:02"));
        assert_is(
            &about("interface names", checks(&guest, &plan, &findings, false)),
            outcome,
            "eth1",
        );
    }
    let guest =
        xl::read(format!("vif = ['mac={MAC}']\ndisk = ['/dev/null,,xvda']").as_bytes()).unwrap();
    let platform = Some(drover_proto::v1::Platform::Virtio);
    let plan = plan(&guest, Options { platform, ..Options::default() }).unwrap();
    assert_is(
        &about("interface names", checks(&guest, &plan, &findings, false)),
        Outcome::Warning,
        "net.ifnames=0",
    );
}

#[test]
fn an_unread_configuration_passes_only_if_the_card_stays_virtio() {
    for (model, outcome, words) in [
        ("virtio", Outcome::Passed, "ens18 keeps its name"),
        ("e1000", Outcome::Warning, "the card of ens18 becomes virtio-net"),
    ] {
        let (guest, plan) = with_interfaces(&format!("net0: {model}={MAC}"));
        let check = about("interface names", checks(&guest, &plan, &Findings::default(), false));
        assert_is(&check, outcome, words);
    }
}

#[test]
fn nothing_passes_that_has_not_been_read() {
    let (guest, plan) = with_interfaces("net0: virtio");
    let unread = checks(&guest, &plan, &Findings::default(), false);
    assert!(
        unread.len() == 4 && unread.iter().all(|check| check.outcome() != Outcome::Passed),
        "{unread:?}"
    );
    let files = [
        ("etc/fstab", &b""[..]),
        ("boot/vmlinuz-6.1", b""),
        ("etc/network/interfaces", b"iface enp0s2 inet dhcp"),
        ("etc/netplan/1.yaml", b"-> /srv/1.yaml"),
    ];
    let checks = check("virtio", false, &files);
    assert_is(&checks[1], Outcome::Unchecked, "no boot entry");
    assert_is(&checks[2], Outcome::Warning, "/etc/netplan/1.yaml cannot be read");
}

#[test]
fn addresses_that_the_domain_lacks_are_named() {
    let folder = tempfile::tempdir().unwrap();
    let seed = folder.path().join("vm-1-cloudinit");
    let text = format!(
        "virtio0: {0}\nide2: {0}\nnet0: virtio={MAC}\nipconfig0: ip=192.0.2.3/24",
        seed.display()
    );
    let text =
        text.replacen(seed.to_str().unwrap(), disk_with(folder.path(), &[]).to_str().unwrap(), 1);
    for file in [
        "config:\n- subnets:\n  - address: '192.0.2.2'\n- type: nameserver\n  address: [9.9.9.9]",
        "version: 2\nethernets:\n  eth0: {addresses: [192.0.2.2/24, 192.0.2.3/24]}",
        r#"{"networks": [{"ip_address": "192.0.2.2"}]}"#,
        "ETH0_GATEWAY='192.0.2.1'\nETH0_IP='192.0.2.2'",
    ] {
        std::fs::write(&seed, [&[0; 2048], file.as_bytes(), &[0; 99]].concat()).unwrap();
        let (guest, plan) = on_proxmox(&text);
        let check = about("addresses", checks(&guest, &plan, &findings_of(&plan), false));
        assert_is(&check, Outcome::Failed, "drop 192.0.2.2 (in the cloud-init drive):");
    }
    let (guest, plan) = on_proxmox(&text);
    let findings =
        with_network("sysconfig/network/ifcfg-eth0", "IPADDR=192.0.2.3\nIPADDR1=192.0.2.4/24");
    assert_is(
        &about("addresses", checks(&guest, &plan, &findings, false)),
        Outcome::Warning,
        "drop 192.0.2.4 (",
    );
}

/// An MBR with or without boot code, and one partition of this type.
fn mbr(code: u8, kind: u8) -> [u8; 512] {
    let mut mbr = [0_u8; 512];
    mbr[0] = code;
    mbr[446..462].copy_from_slice(&[0x80, 0, 0, 0, kind, 0, 0, 0, 0, 8, 0, 0, 0, 8, 0, 0]);
    mbr[510..].copy_from_slice(&[0x55, 0xaa]);
    mbr
}

#[test]
fn the_disks_decide_the_system_and_the_boot_disk() {
    let folder = tempfile::tempdir().unwrap();
    let (linux, windows, data) =
        (disk_with(folder.path(), &[]), folder.path().join("w"), folder.path().join("d"));
    std::fs::write(&windows, mbr(0xeb, 0x07)).unwrap();
    std::fs::write(&data, mbr(0, 0x83)).unwrap();
    for (disk, stated, system) in [
        (&linux, "win11", GuestSystem::Unspecified),
        (&windows, "other", GuestSystem::Windows),
        (&data, "win11", GuestSystem::Windows),
    ] {
        let (mut guest, first) =
            on_proxmox(&format!("ostype: {stated}\nlocaltime: 0\nide0: {}", disk.display()));
        findings_of(&first).amend_system(&mut guest);
        assert_eq!(plan(&guest, Options::default()).unwrap().spec.guest_system(), system);
    }
    for (disks, booted) in
        [([&data, &windows], "ide1"), ([&windows, &windows], "ide0"), ([&data, &data], "ide0")]
    {
        let (mut guest, first) =
            on_proxmox(&format!("ide0: {}\nide1: {}", disks[0].display(), disks[1].display()));
        assert_eq!(findings_of(&first).amend_boot_disk(&mut guest, &first), booted == "ide1");
        assert_eq!(plan(&guest, Options::default()).unwrap().disks[0].0, booted);
    }
}

#[test]
fn an_unreadable_filesystem_is_named() {
    let checks = check("scsi", false, &[]);
    assert_is(&checks[0], Outcome::Unchecked, "LUKS (encrypted) cannot be read");
    assert_is(&checks[1], Outcome::Unchecked, "LUKS (encrypted) cannot be read");
    assert_is(&checks[2], Outcome::Warning, "ens18 becomes enp0s2");
}

#[test]
fn uefi_passes_only_with_its_variables() {
    let (guest, mut plan) = with_interfaces("bios: ovmf");
    let disks = Evidence::new(vec![DiskFacts::of(&mbr(0, 0xef))], None);
    let findings = Findings { disks, ..Findings::default() };
    let loader = |plan: &Plan| about("boot loader", checks(&guest, plan, &findings, false));
    assert_is(&loader(&plan), Outcome::Unchecked, "BOOTX64.EFI");
    let Content::Disk(store) = plan.disks[0].1.clone() else { panic!("{plan:?}") };
    plan.variables = Some(store);
    assert_is(&loader(&plan), Outcome::Passed, "EFI system partition");
}

#[test]
fn the_firmware_needs_a_boot_loader() {
    assert_is(&check("scsi", false, &[])[3], Outcome::Warning, "--firmware auto");
    let (guest, mut plan) = with_interfaces("");
    for (firmware, code, kind, outcome) in [
        (Firmware::Bios, 0xeb, 0x83, Outcome::Passed),
        (Firmware::Bios, 0, 0xef, Outcome::Warning),
        (Firmware::Uefi, 0, 0xef, Outcome::Unchecked),
        (Firmware::Uefi, 0xeb, 0x83, Outcome::Warning),
    ] {
        let disks = Evidence::new(vec![DiskFacts::of(&mbr(code, kind))], None);
        let findings = Findings { disks, ..Findings::default() };
        plan.spec.boot.get_or_insert_default().set_firmware(firmware);
        let last = checks(&guest, &plan, &findings, false).pop().unwrap();
        assert_eq!((last.subject, last.outcome()), ("boot loader", outcome));
    }
}

#[test]
fn a_short_disk_gets_a_warning_and_a_damaged_file_fails() {
    let file = tempfile::NamedTempFile::new().unwrap();
    file.as_file().set_len(4 << 20).unwrap();
    let (guest, plan) = on_proxmox(&format!("virtio0: {},size=8M", file.path().display()));
    let check = |findings| about("disk size", checks(&guest, &plan, &findings, false));
    assert_is(&check(findings_of(&plan)), Outcome::Warning, "configuration states 8 MiB");
    let damaged = Findings { damage: vec!["virtio0: damaged".into()], ..Findings::default() };
    assert_is(&check(damaged), Outcome::Failed, "virtio0: damaged");
}

#[test]
fn a_disk_that_ends_before_its_partition_fails() {
    let mut file = tempfile::NamedTempFile::new().unwrap();
    std::io::Write::write_all(&mut file, &mbr(0xeb, 0x83)).unwrap();
    let (guest, plan) = on_proxmox(&format!("virtio0: {}", file.path().display()));
    let with_size = |bytes: u64| {
        file.as_file().set_len(bytes).unwrap();
        checks(&guest, &plan, &findings_of(&plan), false)
    };
    assert_is(&about("disk size", with_size(1 << 20)), Outcome::Failed, "virtio0 is a truncated");
    assert!(with_size(2 << 20).iter().all(|check| check.subject != "disk size"));
}

/// A guest's network configuration is read from its disk. The first byte selects the file.
#[test]
fn fuzz_imported_network_files() {
    let files = (0..).zip(BY_NAME_AND_BY_MAC);
    let seeds = files.flat_map(|(file, (_, by_name, by_mac))| {
        [by_name, by_mac].map(|text| [&[file], text.as_bytes()].concat())
    });
    let paths: Vec<_> =
        BY_NAME_AND_BY_MAC.iter().map(|(path, ..)| *path).chain(["conf.d/net"]).collect();
    let (guest, plan) = on_proxmox(&format!("net0: virtio={MAC}\nscsi0: /dev/null"));
    drover_fuzz::run("imported_network_files", seeds, |input| {
        let Some((file, text)) = input.split_first() else { return };
        let findings =
            with_network(paths[usize::from(*file) % paths.len()], &String::from_utf8_lossy(text));
        checks(&guest, &plan, &findings, false);
    });
}
