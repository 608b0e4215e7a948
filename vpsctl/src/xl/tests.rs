//! Configurations as people have them.

use super::*;

fn image(name: &str) -> Content {
    Content::Image(name.to_owned())
}

/// As xen-tools writes it, and people go on from there.
const XEN_TOOLS: &str = "\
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
    assert_eq!(guest.name.as_deref(), Some("web1-example-org"));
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
    for words in ["maxmem: 4096", "the medium", "rate", "web1-example-org", "dhcp"] {
        assert!(notes.contains(words), "{words}: {notes}");
    }
    assert!(!notes.contains("bootloader"), "{notes}");
}

/// What xen-tools makes unless it is told otherwise: a volume for each partition, the root first.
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

/// With Xen's newer words, a kernel of the host's, and in UTF-16 with a mark.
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

/// All reasons are told at once.
#[test]
fn what_cannot_come_along_is_said() {
    let text = "name = 'w'\nmemory = 16\npci = ['01:00.0']\nviridian = 1\nvif = ['mac=zz']\n\
                disk = ['phy:/dev/vg/root,xvda2,w', 'phy:/dev/vg/all,xvda,w', '/no/such/disk,raw,xvdb,rw', 'vhd:/a.vhd,xvdc,w']";
    let wrong =
        read(text.as_bytes(), &[("xvdd".to_owned(), image("images/x"))]).unwrap_err().join("\n");
    for words in [
        "pci:",
        "viridian:",
        "memory: 16",
        "vif[0]: mac",
        "does not overlap xvda2",
        "--disk xvdb=",
        "vhd",
        "--disk xvdd",
    ] {
        assert!(wrong.contains(words), "{words}: {wrong}");
    }
    assert_eq!(read(b"\x00\x01\xff", &[]), Err(vec!["is no text".to_owned()]));
}
