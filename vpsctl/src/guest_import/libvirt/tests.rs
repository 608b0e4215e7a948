//! Tests with XML in the styles of control panels, virt-manager and OpenStack.

use drover_proto::v1::{Firmware, GuestSystem, Platform, RestartPolicy};
use drover_types::FileFormat;

use super::*;
use crate::disk_copy::Location;
use crate::guest_import::description::Place;
use crate::guest_import::{Content, Options, Plan, plan, xml};

/// A guest of a control panel. `DIR` stands for the directory of its files.
pub(in crate::guest_import) const PANEL: &str = "\
<!-- WARNING: THIS IS AN AUTO-GENERATED FILE. -->
<domain type='kvm' xmlns:qemu='http://libvirt.org/schemas/domain/qemu/1.0'>
  <name>v1001</name>
  <memory unit='GiB'>2</memory>
  <vcpu placement='static' current='2'>4</vcpu>
  <cputune><shares>1024</shares></cputune>
  <os><type arch='x86_64' machine='pc-i440fx-rhel7.6.0'>hvm</type><boot dev='hd'/></os>
  <clock offset='utc'/>
  <on_crash>restart</on_crash>
  <devices>
    <disk type='file' device='cdrom'><source file='DIR/seed'/><target dev='hdb' bus='ide'/></disk>
    <disk type='file' device='disk'>
      <driver name='qemu' type='qcow2' cache='none'/>
      <source file='DIR/root'/>
      <backingStore type='file'><format type='raw'/><source file='/templates/debian.img'/></backingStore>
      <target dev='vda' bus='virtio'/>
      <iotune><total_iops_sec>500</total_iops_sec></iotune>
    </disk>
    <disk type='block'><source dev='DIR/data'/><target dev='vdc'/><readonly/></disk>
    <disk type='file' device='cdrom'><source file='DIR/data'/><target dev='hdc'/></disk>
    <disk type='file' device='cdrom'><target dev='hdd'/></disk>
    <interface type='bridge'>
      <mac address='00:16:3E:01:02:03'/>
      <source bridge='viifbr0'/>
      <vlan><tag id='42'/></vlan>
      <bandwidth><inbound average='12800'/></bandwidth>
      <filterref filter='clean-traffic'>
        <parameter name='IP' value='192.0.2.10'/><parameter name='IPV6' value='2001:db8::10'/>
        <parameter name='GATEWAY_MAC' value='00:16:3e:00:00:01'/>
      </filterref>
      <address type='pci' domain='0x0000' bus='0x00' slot='0x03' function='0x0'/>
    </interface>
    <interface type='ethernet'>
      <mac address='00:16:3e:01:02:04'/>
      <source><ip address='10.0.0.1' peer='10.0.0.7'/></source>
      <ip address='10.0.0.8' prefix='24'/>
    </interface>
    <channel type='unix'><target type='virtio' name='org.qemu.guest_agent.0'/></channel>
    <graphics type='vnc' passwd='secret'/>
    <watchdog model='i6300esb'/>
  </devices>
  <qemu:commandline><qemu:arg value='-s'/></qemu:commandline>
</domain>";

/// A guest of virt-manager. A bridge behind the first root port shifts the guest's bus numbers.
pub(in crate::guest_import) const Q35: &str = "\
<domain type='kvm'>
  <name>debian12</name>
  <uuid>4B1D0C5E-7a52-4f0b-9c3e-2d6f8a1b7c90</uuid>
  <memory unit='KiB'>2097152</memory>
  <os firmware='efi'><type arch='x86_64' machine='pc-q35-7.2'>hvm</type></os>
  <devices>
    <disk type='file' device='disk'>
      <source file='/dev/null'/><target dev='sda' bus='scsi'/>
      <address type='drive' controller='0' bus='0' target='0' unit='0'/>
    </disk>
    <disk type='file' device='disk'>
      <source file='/dev/null'/><target dev='vda' bus='virtio'/>
      <serial>0f3c9d2e-51b7-4c0a-8e6d-7a1f2b3c4d5e</serial>
    </disk>
    <disk type='file' device='disk'><source file='/dev/null'/><target dev='sdc' bus='sata'/></disk>
    <controller type='scsi' index='0' model='virtio-scsi'/>
    <controller type='pci' index='0' model='pcie-root'/>
    <controller type='pci' index='1' model='pcie-root-port'>
      <address type='pci' domain='0x0000' bus='0x00' slot='0x02' function='0x0' multifunction='on'/>
    </controller>
    <controller type='pci' index='2' model='pcie-root-port'>
      <address type='pci' domain='0x0000' bus='0x00' slot='0x02' function='0x1'/>
    </controller>
    <controller type='pci' index='3' model='pcie-root-port'>
      <address type='pci' domain='0x0000' bus='0x00' slot='0x02' function='0x2'/>
    </controller>
    <controller type='pci' index='4' model='pcie-to-pci-bridge'>
      <address type='pci' domain='0x0000' bus='0x02' slot='0x00' function='0x0'/>
    </controller>
    <interface type='bridge'>
      <model type='virtio'/><address type='pci' domain='0x0000' bus='0x01' slot='0x00' function='0x0'/>
    </interface>
    <interface type='bridge'>
      <model type='e1000e'/><address type='pci' domain='0x0000' bus='0x03' slot='0x00' function='0x0'/>
    </interface>
    <interface type='bridge'>
      <model type='e1000'/><address type='pci' domain='0x0000' bus='0x04' slot='0x01' function='0x0'/>
    </interface>
    <tpm model='tpm-crb'><backend type='emulator' version='2.0'/></tpm>
  </devices>
</domain>";

fn describe(text: &str) -> Result<Description, String> {
    read(&xml::parse(text)?)
}

fn import(text: &str, options: Options<'_>) -> Result<Plan, String> {
    let folder = tempfile::tempdir().unwrap();
    let seed = [&[0; 32_808][..], b"cidata", &[b' '; 26]].concat();
    for (name, content) in [("root", &[][..]), ("data", &[]), ("seed", &seed)] {
        std::fs::write(folder.path().join(name), content).unwrap();
    }
    let mut guest = describe(&text.replace("DIR", folder.path().to_str().unwrap()))?;
    crate::guest_import::seed::find(&mut guest);
    plan(&guest, options).map_err(|wrong| wrong.join("\n"))
}

fn with(settings: &str, devices: &str) -> String {
    format!(
        "<domain><name>a</name><memory>65536</memory>{settings}<devices>{devices}</devices></domain>"
    )
}

#[test]
fn a_guest_of_a_control_panel_becomes_a_domain() {
    let Plan { spec, disks, notes, unchanged_devices, .. } =
        import(PANEL, Options::default()).unwrap();
    assert_eq!(
        (spec.vcpus, spec.memory_bytes, spec.on_crash()),
        (2, 2 << 30, RestartPolicy::Restart)
    );
    assert_eq!(
        (spec.platform(), spec.boot.unwrap().firmware()),
        (Platform::Virtio, Firmware::Bios)
    );
    assert_eq!(disks.iter().map(|disk| &disk.0).collect::<Vec<_>>(), ["vda", "vdc", "hdb"]);
    assert_eq!(
        spec.disks.iter().map(|disk| disk.read_only).collect::<Vec<_>>(),
        [false, true, true]
    );
    assert_eq!(unchanged_devices, ["vda", "vdb"]);
    let (Content::Disk(root), Content::Disk(data)) = (&disks[0].1, &disks[1].1) else {
        panic!("{disks:?}")
    };
    assert_eq!((root.format, data.format), (Some(FileFormat::Qcow2), Some(FileFormat::Raw)));
    assert!(root.permitted.contains(&"/templates/debian.img".into()));
    let first = &spec.interfaces[0];
    assert_eq!(
        (&*first.mac, &*first.bridge, first.vlan, first.slot),
        ("00:16:3e:01:02:03", "viifbr0", 42, 3)
    );
    assert_eq!(first.addresses, ["192.0.2.10", "2001:db8::10"]);
    assert_eq!(spec.interfaces[1].addresses, ["10.0.0.8", "10.0.0.7"]);
    let notes = notes.join("\n");
    for words in [
        "iotune",
        "bandwidth",
        "hdc: the medium",
        "cloud-init",
        "type='ethernet'",
        "cputune, commandline, watchdog, the VNC password",
    ] {
        assert!(notes.contains(words), "{words}: {notes}");
    }
    assert!(!notes.contains("secret") && !notes.contains("hdd"), "{notes}");
}

#[test]
fn each_interface_can_have_its_own_network() {
    let networks = &["1=private".parse().unwrap(), "lan".parse().unwrap()];
    let interfaces =
        import(PANEL, Options { networks, ..Options::default() }).unwrap().spec.interfaces;
    assert_eq!(
        (&*interfaces[0].network, &*interfaces[0].bridge, interfaces[0].vlan),
        ("networks/lan", "", 0)
    );
    assert_eq!(interfaces[1].network, "networks/private");
}

#[test]
fn windows_keeps_its_firmware_clock_and_boot_disk() {
    let settings = "<os><loader secure='yes' type='pflash'>/CODE.fd</loader><nvram>DIR/data</nvram></os>\
                    <features><hyperv><relaxed state='on'/></hyperv></features><clock offset='localtime'/>";
    let devices = "<disk><source file='DIR/data'/><target dev='vda'/></disk>\
                   <disk><source file='DIR/root'/><target dev='sda'/><boot order='2'/></disk><tpm/>";
    let text = with(settings, devices);
    assert!(import(&text, Options::default()).unwrap_err().contains("--clock-zone"));
    let zone = "Europe/Berlin".parse().unwrap();
    let plan = import(&text, Options { host_zone: Some(&zone), ..Options::default() }).unwrap();
    assert_eq!(
        (plan.spec.guest_system(), &*plan.spec.clock_zone),
        (GuestSystem::Windows, "Europe/Berlin")
    );
    assert_eq!(plan.spec.boot.unwrap().firmware(), Firmware::Uefi);
    assert!(
        plan.variables.is_some() && plan.disks[0].0 == "sda" && plan.unchanged_devices.is_empty()
    );
    let notes = plan.notes.join("\n");
    assert!(notes.contains("Secure Boot") && notes.contains("TPM"), "{notes}");
}

#[test]
fn the_state_of_an_emulated_tpm_is_located() {
    let place = |backend: &str| {
        let text = Q35.replace("<backend type='emulator' version='2.0'/>", backend);
        match describe(&text).unwrap().tpm.unwrap().place {
            Place::Known(Location::Path(path)) => path.display().to_string(),
            other => format!("{other:?}"),
        }
    };
    assert_eq!(
        place("<backend type='emulator'/>"),
        "/var/lib/libvirt/swtpm/4b1d0c5e-7a52-4f0b-9c3e-2d6f8a1b7c90/tpm2/tpm2-00.permall"
    );
    for (backend, words) in [
        ("type='emulator'><source type='dir' path='/a'/>", "/a/tpm2-00.permall"),
        ("type='emulator'><source type='file' path='/a/b'/>", "/a/b"),
        ("type='emulator' version='1.2'>", "TPM 1.2\")"),
        ("type='passthrough'>", "does not emulate it\")"),
    ] {
        let found = place(&format!("<backend {backend}</backend>"));
        assert!(found.ends_with(words), "{found}");
    }
}

#[test]
fn network_and_pool_disks_are_located() {
    let place = |source: &str| {
        describe(&with("", &format!("<disk>{source}</disk>"))).unwrap().disks[0]
            .storage
            .place
            .clone()
    };
    let url = |url: &str| Place::Known(Location::Url(url.to_owned()));
    let ceph = "<auth username='cinder'/><source protocol='rbd' name='vms/a'><host name='m1' port='6789'/><host name='m2'/></source>";
    assert_eq!(place(ceph), url("rbd:vms/a:id=cinder:mon_host=m1\\:6789;m2"));
    assert_eq!(
        place("<source protocol='nbd' name='a'><host name='::1' port='9'/></source>"),
        url("nbd://[::1]:9/a")
    );
    std::assert_matches!(place("<source pool='p' volume='v'/>"), Place::Lookup(command) if command[2] == "vol-path");
    std::assert_matches!(place("<source protocol='gluster' name='a'/>"), Place::Unreadable(_));
}

#[test]
fn unsupported_devices_are_reported_together() {
    let devices = "<disk><source file='DIR/root'/><target dev='vda'/><shareable/></disk>\
                   <disk><source file='DIR/none'/><target dev='vdb'/></disk>\
                   <disk><driver type='qed'/><source file='DIR/data'/><target dev='vdc'/></disk>\
                   <interface type='bridge'><vlan trunk='yes'><tag id='1'/></vlan></interface><hostdev/>";
    let wrong =
        import(&with("<os><type arch='aarch64'/></os>", devices), Options::default()).unwrap_err();
    for words in
        ["aarch64", "vda: it is shared", "--disk vdb=FILE", "format qed", "trunk", "hostdev"]
    {
        assert!(wrong.contains(words), "{words}: {wrong}");
    }
    assert!(describe("<domain type='lxc'/>").unwrap_err().contains("accepted: kvm"));
    assert!(
        describe("<domain><memory unit='x'>1</memory></domain>").unwrap_err().contains("memory: ")
    );
}

#[test]
fn sparse_definitions_of_control_panels_are_read() {
    let text = "<domain type='kvm'><name>kvm101</name><memory>524288</memory><devices>
      <disk type='file' device='disk'><source file='/dev/vg0/kvm101_img'/><target dev='hda' bus='virtio'/></disk>
      <disk type='file' device='cdrom'><source file='/isos/drivers.iso'/><target dev='hdd'/><readonly/></disk>
      <interface type='direct'><source dev='eno1' mode='bridge'/><mac address='00:16:3c:00:00:01'/></interface>
    </devices></domain>";
    let guest = read(&xml::parse(text).unwrap()).unwrap();
    assert!(guest.problems.is_empty(), "{guest:?}");
    assert_eq!((guest.memory_mib, guest.disks.len()), (512, 1));
    let storage = &guest.disks[0].storage;
    assert_eq!(storage.place, Place::Known(Location::Path("/dev/vg0/kvm101_img".into())));
    assert_eq!(storage.format.as_deref(), Some("raw"));
    assert_eq!(guest.macs(), ["00:16:3c:00:00:01"]);
    assert!(guest.notes.iter().any(|note| note.contains("type='direct'")), "{guest:?}");
}

#[test]
fn devices_of_all_elements_keep_their_pci_order() {
    let interface = |host, bus, slot| {
        format!(
            "<interface type='bridge'><mac address='02:00:00:00:00:0{host}'/><target dev='tap{host}0000000-00'/>\
             <address type='pci' bus='{bus}' slot='{slot}'/></interface>"
        )
    };
    let metadata = "<metadata><instance><ports>\
        <port uuid='10000000-0000'><ip type='fixed' address='192.0.2.1'/><ip type='fixed' address='fe80::1'/></port>\
        <port uuid='30000000-0000'><ip type='fixed' address='192.0.2.3'/><ip type='floating' address='192.0.2.9'/></port>\
        </ports></instance></metadata>";
    let disk = |name| format!("<disk><source file='DIR/root'/><target dev='{name}'/></disk>");
    let devices = [
        interface(3, 7, 0),
        disk("vda"),
        "</devices><devices>".to_owned(),
        interface(2, 1, 0),
        interface(1, 0, 5),
        disk("vdb"),
    ];
    let plan = import(&with(metadata, &devices.concat()), Options::default()).unwrap();
    let found = plan
        .spec
        .interfaces
        .iter()
        .map(|nic| format!("{} {} {}", &nic.mac[15..], nic.slot, nic.addresses.join(" ")));
    assert_eq!(found.collect::<Vec<_>>(), ["01 5 192.0.2.1", "02 6 ", "03 7 192.0.2.3"]);
    assert_eq!(plan.disks.len(), 2);
    assert!(plan.notes.join("\n").contains("floating address 192.0.2.9"), "{plan:?}");
}

#[test]
fn disks_are_ordered_within_each_bus() {
    let order = |disks: &[(&str, Option<u32>)]| {
        let elements = disks.iter().map(|(name, slot)| {
            let address = slot.map(|slot| format!("<address type='pci' slot='{slot}'/>"));
            format!("<disk><target dev='{name}'/>{}</disk>", address.unwrap_or_default())
        });
        let guest = describe(&with("", &elements.collect::<String>())).unwrap();
        guest.disks.into_iter().map(|disk| disk.label).collect::<Vec<_>>()
    };
    assert_eq!(
        order(&[("vda", None), ("vdaa", None), ("vdc", None), ("vdb", None)]),
        ["vda", "vdb", "vdc", "vdaa"]
    );
    assert_eq!(
        order(&[("vda", Some(4)), ("sda", None), ("vdb", Some(6)), ("vdc", Some(5))]),
        ["vda", "vdc", "vdb", "sda"]
    );
}

#[test]
fn the_first_target_boots_and_scsi_disks_follow_their_units() {
    let disks = [("sdb", 2), ("sda", 0), ("sdc", 1)].map(|(name, unit)| {
        format!("<disk><target dev='{name}'/><address type='drive' unit='{unit}'/></disk>")
    });
    let guest = describe(&with("", &disks.concat())).unwrap();
    let found = guest.disks.iter().map(|disk| (&*disk.label, disk.is_first_in_boot_order));
    assert_eq!(found.collect::<Vec<_>>(), [("sda", true), ("sdc", false), ("sdb", false)]);
}

#[test]
fn flags_choose_the_memory_the_mac_address_and_a_cd() {
    let text = PANEL.replace("<vcpu ", "<currentMemory unit='GiB'>1</currentMemory><vcpu ");
    assert!(import(&text, Options::default()).unwrap().notes.join("\n").contains("pass --memory"));
    let cd = tempfile::NamedTempFile::new().unwrap();
    let options = Options {
        memory: Some(crate::parse::memory("1GiB").unwrap()),
        macs: &["02:00:00:00:00:09", "1=new"].map(|flag| flag.parse().unwrap()),
        contents: &[("hdc".to_owned(), Content::File(cd.path().into()))],
        ..Options::default()
    };
    let Plan { spec, seeds, .. } = import(&text, options).unwrap();
    assert_eq!((spec.memory_bytes, seeds), (1 << 30, vec![2, 3]));
    assert_eq!([&spec.interfaces[0].mac, &spec.interfaces[1].mac], ["02:00:00:00:00:09", ""]);
}

#[test]
fn filters_that_do_more_than_anti_spoofing_are_problems() {
    let nova =
        "<metadata><instance xmlns='http://openstack.org/xmlns/libvirt/nova/1.1'/></metadata>";
    for (metadata, child, expected) in [
        ("", "<filterref filter='clean-traffic'/>", None),
        ("", "<filterref filter='web-only'/>", Some("nwfilter-dumpxml web-only")),
        ("", "<filterref filter='clean-traffic-gateway'/>", Some("more than anti-spoofing")),
        ("", "<port isolated='yes'/>", Some("isolated")),
        (nova, "", Some("security groups")),
    ] {
        let text = format!(
            "<domain><name>a</name><memory>65536</memory>{metadata}<devices>\
             <interface type='bridge'>{child}</interface></devices></domain>"
        );
        let guest = super::read(&crate::guest_import::xml::parse(&text).unwrap()).unwrap();
        match (&guest.firewall_problems[..], expected) {
            ([], None) => {}
            ([problem], Some(words)) if problem.contains(words) => {}
            (problems, _) => panic!("{child}: {problems:?}"),
        }
    }
}
