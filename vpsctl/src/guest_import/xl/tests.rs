//! Tests with realistic Xen configurations.

use drover_proto::v1::{
    Boot, Firmware, GuestSystem, NetworkInterface, Platform, RestartPolicy, SourceCheck,
};

use crate::guest_import::{Content, Options, Plan, plan};

fn translate(bytes: &[u8], options: Options<'_>) -> Result<Plan, Vec<String>> {
    let guest = super::read(bytes).map_err(|wrong| vec![wrong])?;
    plan(&guest, Options { uploads_images: true, ..options })
}

fn read(bytes: &[u8], contents: &[(String, Content)]) -> Result<Plan, Vec<String>> {
    translate(bytes, Options { contents, ..Options::default() })
}

fn import(text: &str, options: Options<'_>) -> Result<Plan, String> {
    translate(text.as_bytes(), options).map_err(|wrong| wrong.join("\n"))
}

fn image(name: &str) -> Content {
    Content::Image(name.to_owned())
}

/// A xen-tools configuration with typical manual edits.
pub(in crate::guest_import) const XEN_TOOLS: &str = "\
#
# Configuration file for the Xen instance web1.example.org, created
# by xen-tools 4.9 on Tue Mar  3 10:11:12 2020.
#
bootloader  = 'pygrub'
vcpus       = '2'
memory      = '2048'
maxmem      = '4096'

#  Disk device(s).
root        = '/dev/xvda1 ro'
disk        = [
                  'phy:/dev/vg0/web1.example.org-disk,xvda,w',
                  'phy:vg0/web1-data,xvdc,w',
                  'file:/srv/iso/debian.iso,hdd:cdrom,r',
              ]
#  Hostname
name        = 'web1.example.org'
#  Networking
dhcp        = 'dhcp'
vif         = [ 'ip=192.0.2.10 ,mac=00:16:3E:0A:0B:0C,bridge=xenbr0,rate=100Mb/s', '' ]
#  Behaviour
on_poweroff = 'destroy'
on_reboot   = 'restart'
on_crash    = 'restart'
";

#[test]
fn a_guest_of_xen_tools_becomes_a_domain() {
    let contents =
        [("xvda".to_owned(), image("images/web")), ("xvdc".to_owned(), image("images/data"))];
    let guest = read(XEN_TOOLS.as_bytes(), &contents).unwrap();
    assert_eq!(
        super::read(XEN_TOOLS.as_bytes()).unwrap().domain_id().unwrap().as_str(),
        "web1-example-org"
    );
    let spec = &guest.spec;
    assert_eq!((spec.vcpus, spec.memory_bytes), (2, 2 << 30));
    assert_eq!((spec.platform(), spec.on_crash()), (Platform::Xen, RestartPolicy::Restart));
    assert_eq!(spec.boot, Some(Boot::default()), "its disk knows its root");
    assert_eq!(spec.interfaces.len(), 2);
    let first = &spec.interfaces[0];
    assert_eq!((first.mac.as_str(), first.bridge.as_str()), ("00:16:3e:0a:0b:0c", "xenbr0"));
    assert_eq!(first.addresses, ["192.0.2.10"]);
    assert_eq!(spec.interfaces[1], NetworkInterface::default());
    let named = |name: &str, content: &str| (name.to_owned(), image(content));
    assert_eq!(guest.disks, [named("xvda", "images/web"), named("xvdc", "images/data")]);
    assert_eq!([&spec.disks[0].xen_device, &spec.disks[1].xen_device], ["xvda", "xvdc"]);
    let notes = guest.notes.join("\n");
    for words in ["maxmem: 4096", "hdd: the medium", "rate", "web1-example-org", "dhcp"] {
        assert!(notes.contains(words), "{words}: {notes}");
    }
    assert!(!notes.contains("bootloader"), "{notes}");
}

/// The xen-tools default: one volume per partition, root first.
#[test]
fn partitions_keep_their_names_and_their_order() {
    let text = "disk = ['phy:/dev/vg0/web-disk,xvda2,w', 'phy:/dev/vg0/web-swap,ioemu:sda1,w']";
    let contents =
        [("sda1".to_owned(), image("images/swap")), ("xvda2".to_owned(), image("images/root"))];
    let guest = read(text.as_bytes(), &contents).unwrap();
    let names: Vec<_> = guest.spec.disks.iter().map(|disk| &disk.xen_device).collect();
    assert_eq!(names, ["xvda2", "xvda1"]);
    assert_eq!(guest.disks[0].1, image("images/root"));
}

/// Uses the newer xl syntax and a kernel on the host, in UTF-16 with a byte-order mark.
#[test]
fn a_guest_with_a_kernel_of_its_host_becomes_a_domain() {
    let text = "type = \"pvh\"\r\nname=\"db\"\r\nkernel = \"/boot/vmlinuz-6.1\"\r\nramdisk=\"/boot/initrd.img-6.1\"\r\n\
                root = \"/dev/xvda1\"; extra = \"quiet elevator=noop\"\r\nmemory = 512\r\n\
                disk = [ \"format=raw, vdev=sda, access=ro, target=/srv/a,b.img\" ]\r\non_crash = \"preserve\"\r\n";
    let bytes: Vec<u8> =
        std::iter::once(0xfeff).chain(text.encode_utf16()).flat_map(u16::to_le_bytes).collect();
    let guest = read(&bytes, &[("xvda".to_owned(), image("images/db"))]).unwrap();
    let boot = guest.spec.boot.as_ref().unwrap();
    assert_eq!(
        (boot.kernel.as_str(), boot.initramfs.as_str()),
        ("/boot/vmlinuz-6.1", "/boot/initrd.img-6.1")
    );
    assert_eq!(boot.command_line, "root=/dev/xvda1 quiet elevator=noop");
    assert!(guest.spec.disks[0].read_only);
    let notes = guest.notes.join("\n");
    assert!(notes.contains("sda becomes xvda") && notes.contains("on_crash: preserve"), "{notes}");
}

/// All problems are reported together.
#[test]
fn unsupported_settings_are_reported() {
    let text = "name = 'w'\nmemory = 16\npci = ['01:00.0']\nviridian = 1\nvif = ['mac=zz']\n\
                disk = ['phy:/dev/vg/root,xvda2,w', 'phy:/dev/vg/all,xvda,w', '/no/such/disk,raw,xvdb,rw', 'vhd:/a.vhd,xvdc,w']";
    let wrong =
        read(text.as_bytes(), &[("xvdd".to_owned(), image("images/x"))]).unwrap_err().join("\n");
    for words in [
        "pci:",
        "memory: 16",
        "vif[0]: mac",
        "does not overlap xvda2",
        "--disk xvdb=",
        "vhd",
        "--disk xvdd",
    ] {
        assert!(wrong.contains(words), "{words}: {wrong}");
    }
    assert_eq!(read(b"\x00\x01\xff", &[]).unwrap_err(), ["not a text file"]);
}

#[test]
fn a_network_never_replaces_the_address_of_a_guest_silently() {
    let text = "vif = ['ip=192.0.2.9', 'bridge=xenbr0']";
    let networks = &["lan".parse().unwrap()];
    let in_lan = Options { networks, ..Options::default() };
    assert!(import(text, in_lan).unwrap_err().contains("--address 1=ADDRESS"));
    let with = |flag: &str| import(text, Options { addresses: &[flag.parse().unwrap()], ..in_lan });
    assert_eq!(with("1=192.0.2.10").unwrap().spec.interfaces[1].addresses, ["192.0.2.10"]);
    assert!(with("1=new").unwrap().spec.interfaces[1].addresses.is_empty());
    assert!(with("2=192.0.2.10").unwrap_err().contains("no vif[2]"));
    let notes = import(text, Options::default()).unwrap().notes.join("\n");
    assert!(notes.contains("own IPv6 addresses") && notes.contains("nor reserved"), "{notes}");
}

#[test]
fn address_blocks_are_kept_or_refused() {
    let text = "vif = ['script=vif-route,ip=192.0.2.10/24 198.51.100.8/29 2001:db8:1::/64']";
    assert!(import(text, Options::default()).unwrap_err().contains("--source-check off"));
    let networks = &["lan".parse().unwrap()];
    let in_lan = Options { networks, ..Options::default() };
    assert!(!import(text, in_lan).unwrap_err().contains("--source-check off"));
    let addresses = &["2001:db8:1::2".parse().unwrap()];
    let guest = import(text, Options { addresses, ..Options::default() }).unwrap();
    let stored = &guest.spec.interfaces[0].addresses;
    assert_eq!(stored[..2], ["192.0.2.10", "198.51.100.8"]);
    assert_eq!(stored[8..], ["198.51.100.15", "2001:db8:1::2"]);
    for words in ["script=vif-route", "/24", "/29", "/64"] {
        assert!(guest.notes.join("\n").contains(words), "{words}: {guest:?}");
    }
    let open = import(text, Options { no_source_check: true, ..Options::default() }).unwrap();
    assert_eq!(open.spec.firewall.unwrap().source_check(), SourceCheck::Off);
}

#[test]
fn the_command_line_is_translated() {
    let line = |text| import(text, Options::default()).unwrap().spec.boot.unwrap().command_line;
    assert_eq!(
        line("kernel = '/k'; root = '/dev/hda2 ro'; extra = 'resume=/dev/sda1 a=/dev/md0'"),
        "root=/dev/xvda2 ro resume=/dev/xvda1 a=/dev/md0"
    );
    assert_eq!(line("kernel = 'pv-grub-x86_64.gz'; extra = '(hd0)/boot/grub/menu.lst'"), "");
}

/// A disk with one partition, which has a magic number at `offset`.
fn disk_with(offset: usize, magic: &[u8]) -> tempfile::NamedTempFile {
    let mut bytes = vec![0; 16 << 10];
    bytes[450..459].copy_from_slice(&[0x83, 0, 0, 0, 8, 0, 0, 0, 24]);
    bytes[510..512].copy_from_slice(&[0x55, 0xaa]);
    bytes[4096 + offset..][..magic.len()].copy_from_slice(magic);
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, bytes).unwrap();
    file
}

#[test]
fn the_disk_decides_whether_an_hvm_guest_needs_firmware() {
    for (disk, setting, refusal) in [
        (disk_with(1080, b"\x53\xef"), "viridian = 1; firmware = 'ovmf'", None),
        (disk_with(0, b""), "viridian = 1", None),
        (disk_with(0, b""), "bios = 'ovmf'", Some("--platform virtio")),
        (disk_with(0, b"LUKS\xba\xbe"), "", Some("from LUKS")),
        (disk_with(3, b"NTFS    "), "", Some("contains Windows")),
    ] {
        let text = format!("type = 'hvm'; disk = ['{},,xvda']; {setting}", disk.path().display());
        match (import(&text, Options::default()), refusal) {
            (Ok(guest), None) => assert_eq!(guest.spec.platform(), Platform::Xen),
            (Err(wrong), Some(words)) if wrong.contains(words) => {}
            other => panic!("{text}: {other:?}"),
        }
        let spec =
            import(&text, Options { system: Some(GuestSystem::Windows), ..Options::default() })
                .unwrap()
                .spec;
        assert_eq!(
            (spec.platform(), spec.guest_system()),
            (Platform::Virtio, GuestSystem::Windows)
        );
        assert_eq!(spec.boot.unwrap().firmware() == Firmware::Uefi, setting.contains("ovmf"));
    }
}

#[test]
fn xfs_and_lvm_need_machine_version_4() {
    for (disk, needs_it) in [
        (disk_with(0, b"XFSB"), true),
        (disk_with(512, b"LABELONE"), true),
        (disk_with(1080, b"\x53\xef"), false),
    ] {
        let plan =
            import(&format!("disk = ['{},,xvda']", disk.path().display()), Options::default())
                .unwrap();
        assert_eq!(
            (plan.spec.platform(), plan.needs_machine_4.is_some()),
            (Platform::Xen, needs_it)
        );
    }
}

#[test]
fn a_converted_disk_boots_although_swap_is_listed_first() {
    let swap = disk_with(4086, b"SWAPSPACE2");
    let text = format!("disk = ['{},,xvda', 'vhd:/root.vhd,xvdb,w']", swap.path().display());
    let guest = read(text.as_bytes(), &[("xvdb".to_owned(), image("images/root"))]).unwrap();
    assert_eq!(guest.disks[0].1, image("images/root"));
    assert_eq!(guest.spec.disks[0].xen_device, "xvdb");
}

#[test]
fn a_replaced_name_gets_no_note() {
    let guest = import("name = 'a.b'", Options { is_renamed: true, ..Options::default() }).unwrap();
    assert!(!guest.notes.join("\n").contains("a-b"));
}

#[test]
fn interfaces_keep_their_numbers_and_one_vlan() {
    let plan = import("vif = ['devid=1,vlan=20', 'devid=0,vlan=10p']", Options::default()).unwrap();
    assert_eq!([0, 1].map(|index| plan.spec.interfaces[index].vlan), [10, 20]);
    for vif in ["vlan=10p/20", "vlan=10-19", "bridge=ovs0:10:20"] {
        assert!(
            import(&format!("vif = ['{vif}']"), Options::default()).unwrap_err().contains("trunk")
        );
    }
}

#[test]
fn a_new_address_beside_a_given_one_is_requested_explicitly() {
    let (networks, addresses) =
        (&["lan".parse().unwrap()], &["new", "2001:db8::2"].map(|flag| flag.parse().unwrap()));
    let plan = import("vif = ['']", Options { networks, addresses, ..Options::default() }).unwrap();
    assert_eq!(plan.spec.interfaces[0].addresses, ["2001:db8::2", "0.0.0.0"]);
}

#[test]
fn a_cloud_init_cd_gets_a_free_xen_name() {
    let (root, cd) = (disk_with(1080, b"\x53\xef"), tempfile::NamedTempFile::new().unwrap());
    std::fs::write(&cd, [&[0; 32_808][..], b"CIDATA", &[b' '; 26]].concat()).unwrap();
    let text =
        format!("disk = ['{},,xvda', '{},,hdc,cdrom']", root.path().display(), cd.path().display());
    let mut guest = super::read(text.as_bytes()).unwrap();
    crate::guest_import::seed::find(&mut guest);
    let seed = plan(&guest, Options::default()).unwrap().spec.disks.remove(1);
    assert_eq!((&*seed.xen_device, seed.read_only), ("xvdb", true));
}
