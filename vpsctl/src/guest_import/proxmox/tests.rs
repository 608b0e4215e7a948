//! Tests with configurations in the forms of Proxmox VE 5 to 9.

use super::*;
use crate::disk_copy::Location;
use crate::guest_import::description::Place;

pub(in crate::guest_import) const STORAGES: &str = "\
dir: local
\tpath /var/lib/vz
\tcontent iso,images

lvmthin: local-lvm
\tthinpool data
\tvgname pve

zfspool: tank
\tpool rpool/data
\tsparse

rbd: ceph
\tpool vms
";

pub(in crate::guest_import) const WEB: &str = "\
#Customer%3A 4711
balloon: 1024
bios: ovmf
boot: order=ide2;scsi1;net0
cipassword: $5$secret
cores: 2
cpulimit: 1.5
efidisk0: local-lvm:vm-100-disk-1,efitype=4m,pre-enrolled-keys=1,size=4M
ide0: local-lvm:vm-100-cloudinit,media=cdrom
ide2: local:iso/debian.iso,media=cdrom,size=600M
ide3: none,media=cdrom
ipconfig0: ip=192.0.2.10/24,gw=192.0.2.1,ip6=2001:db8::10/64
ipconfig2: ip=dhcp
machine: pc-q35-8.1
memory: current=2048
name: web.example.org
net0: virtio=BC:24:11:00:00:01,bridge=vmbr0,firewall=1,tag=20
net2: model=e1000,macaddr=BC:24:11:00:00:02,bridge=vmbr1,rate=12.5
onboot: 1
ostype: l26
parent: before
scsi1: local:9000/base-9000-disk-0.qcow2/100/vm-100-disk-0.qcow2,discard=on,size=32G
scsi10: file=ceph:vm-100-disk-2,mbps_rd=50,ro=1
scsi2: tank:base-9000-disk-1/vm-100-disk-3
scsihw: virtio-scsi-single
sockets: 2
tags: prod;web
unused0: local-lvm:vm-100-disk-9
virtio0: /dev/disk/by-id/ata-A.1

[PENDING]
memory: 4096

[special:cloudinit]
name: old

[before]
cores: 1
scsi3: local-lvm:vm-100-disk-7
";

#[test]
fn only_the_current_configuration_is_read() {
    let files = Files { storages: Storages::parse(STORAGES), ..Files::default() };
    let guest = read(WEB, Some(100), &files).unwrap();
    assert_eq!((guest.memory_mib, guest.vcpus, guest.spec.cpu_cap_percent), (2048, 4, 150));
    assert!(guest.is_uefi && guest.autostarts && !guest.is_windows && guest.problems.is_empty());
    assert_eq!(guest.spec.labels["tags"], "prod,web");
    let path = |path: &str| Place::Known(Location::Path(path.into()));
    let disks = guest.disks.iter().map(|disk| {
        (&*disk.label, disk.storage.place.clone(), disk.storage.format.as_deref().unwrap())
    });
    let expected = [
        ("virtio0", path("/dev/disk/by-id/ata-A.1"), "raw"),
        ("scsi1", path("/var/lib/vz/images/100/vm-100-disk-0.qcow2"), "qcow2"),
        ("scsi2", path("/dev/zvol/rpool/data/vm-100-disk-3"), "raw"),
        (
            "scsi10",
            Place::Lookup(vec!["pvesm".into(), "path".into(), "ceph:vm-100-disk-2".into()]),
            "raw",
        ),
        ("ide0", path("/dev/pve/vm-100-cloudinit"), "raw"),
    ];
    assert_eq!(disks.collect::<Vec<_>>(), expected);
    assert!(
        guest.disks[1].is_first_in_boot_order
            && guest.disks[3].read_only
            && guest.disks[4].bus == Bus::Seed
    );
    assert_eq!(guest.variables.as_ref().unwrap().place, path("/dev/pve/vm-100-disk-1"));
    assert_eq!(guest.media[0].disk.storage.place, path("/var/lib/vz/template/iso/debian.iso"));
    assert_eq!(guest.macs(), ["bc:24:11:00:00:01", "bc:24:11:00:00:02"]);
    let [first, second] = &guest.interfaces[..] else { panic!("{guest:?}") };
    assert_eq!(first.addresses, ["192.0.2.10", "2001:db8::10"]);
    assert_eq!(
        (first.vlan.as_deref(), second.pci),
        (Some("20"), Some(PciAddress { bus: 6, slot: 20, function: 0 }))
    );
    let notes = guest.notes.join("\n");
    for words in [
        "pending",
        "snapshot before",
        "Secure Boot",
        "mbps_rd",
        "rate",
        "balloon, cipassword, unused0",
    ] {
        assert!(notes.contains(words), "{words}: {notes}");
    }
    assert!(!notes.contains("secret") && !notes.contains("special"), "{notes}");
}

#[test]
fn an_old_configuration_has_defaults_and_a_boot_disk() {
    let text =
        "boot: cdn\nbootdisk: ide0\nostype: win10\nsata0: a:vm-7-disk-1\nide0: a:vm-7-disk-0\n";
    let guest = read_file(text, Path::new("/copy/saved.conf")).unwrap();
    assert_eq!((guest.id.as_deref(), guest.name.as_deref()), (Some("7"), Some("vm-7")));
    assert_eq!((guest.memory_mib, guest.vcpus), (512, 1));
    assert!(guest.is_windows && guest.has_local_clock && guest.disks[1].is_first_in_boot_order);
}

#[test]
fn guests_that_cannot_move_are_refused() {
    let read = |text| read(text, None, &Files::default());
    assert!(read("rootfs: local:100/vm-100-disk-0.raw").unwrap_err().contains("container"));
    assert!(read("name: a\nmemory 512").unwrap_err().contains("line 2"));
    let problems =
        read("hostpci0: 01:00\nlock: suspended\ntemplate: 1\ncores: two\nnet0: virtio,trunks=2-9")
            .unwrap()
            .problems
            .join("\n");
    for words in ["hostpci", "VLAN trunk", "hibernated", "template", "cores: \"two\""] {
        assert!(problems.contains(words), "{words}: {problems}");
    }
}

#[test]
fn only_a_volumes_own_name_marks_the_cloud_init_drive() {
    for (volume, expected) in [
        ("lvm:vm-7-cloudinit", true),
        ("nfs:7/vm-7-cloudinit.qcow2", true),
        ("for-cloudinit:7/vm-7-disk-0.qcow2", false),
        ("lvm:vm-7-cloudinit-test", false),
        ("local:iso/debian-cloudinit.iso", false),
    ] {
        assert_eq!(is_cloud_init(volume), expected, "{volume}");
    }
}

#[test]
fn addresses_come_from_the_cloud_init_drive_and_the_ip_filter_too() {
    let folder = tempfile::tempdir().unwrap();
    let write = |name: &str, text: &str| {
        let path = folder.path().join(name);
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        std::fs::write(&path, text).unwrap();
        path
    };
    write("firewall/cluster.fw", "[ALIASES]\nmail-ip 192.0.2.6 # shared");
    write(
        "firewall/7.fw",
        "[IPSET office]\n198.51.100.1\n[ipset ipfilter-net1] # by the panel\n192.0.2.3/32\n\
         192.0.2.4-192.0.2.5\ndc/mail-ip\n|192.0.2.7\n192.0.2.8/29\n!192.0.2.9\nunknown\n\
         [IPSET ipfilter-net10]\n198.51.100.2",
    );
    let listed = "net1: virtio\nipconfig1: ip=192.0.2.3/24\n";
    let text = format!(
        "{listed}[special:cloudinit]\nipconfig1: ip=192.0.2.2/24\n[old]\nipconfig1: ip=10.0.0.1/8"
    );
    let path = write("nodes/a/qemu-server/7.conf", &text);
    for guest in [read_file(&text, &path), read(listed, Some(7), &Files::of_listed(&path))] {
        let guest = guest.unwrap();
        assert_eq!(
            guest.interfaces[0].addresses,
            [3, 2, 4, 5, 6].map(|host| format!("192.0.2.{host}"))
        );
        let notes = guest.notes.join("\n");
        for words in
            ["192.0.2.2 is imported too", "8/29 is not imported", "unknown is not imported"]
        {
            assert!(notes.contains(words), "{words}: {notes}");
        }
    }
}
