//! Tests of the devices and the identity that a guest of each source gets.

use drover_proto::v1::InterfaceModel;
use expect_test::expect;

use super::*;
use crate::guest_import::libvirt::tests::Q35;
use crate::guest_import::ovf::tests::ova;

const UUID: &str = "4b1d0c5e-7a52-4f0b-9c3e-2d6f8a1b7c90";
/// [`UUID`] with its first three fields in the other byte order.
const SWAPPED: &str = "5e0c1d4b-527a-0b4f-9c3e-2d6f8a1b7c90";

const PROXMOX: &str = "\
boot: order=scsi0;net0
ide1: /dev/null
localtime: 0
net0: virtio=BC:24:11:00:00:01,bridge=vmbr0
net1: rtl8139=BC:24:11:00:00:02,bridge=vmbr0
net7: e1000=BC:24:11:00:00:03,bridge=vmbr0
sata1: /dev/null
scsi0: /dev/null,iothread=1,size=32G
scsi1: /dev/null,serial=data%2D1
scsihw: virtio-scsi-single
smbios1: uuid=4b1d0c5e-7a52-4f0b-9c3e-2d6f8a1b7c90,base64=1
";

fn latest<'a>() -> Options<'a> {
    Options { machine: MachineVersion::LATEST, ..Options::default() }
}

/// Reads a configuration as an editor on Windows saves it.
fn describe(text: &str) -> Description {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, format!("\u{feff}{}", text.replace('\n', "\r\n"))).unwrap();
    crate::guest_import::read(file.path()).unwrap()
}

fn import(text: &str, options: Options<'_>) -> Plan {
    plan(&describe(text), options).unwrap()
}

/// A line for each disk and interface.
fn devices(plan: &Plan) -> String {
    let disks = plan.disks.iter().zip(&plan.spec.disks).map(|((label, _), disk)| {
        format!("{label} {:?} {}", bus_of(disk), disk.serial).trim_end().to_owned() + "\n"
    });
    let interfaces = plan.spec.interfaces.iter().zip(pci_addresses(&plan.spec));
    let interfaces =
        interfaces.map(|(card, (bus, slot))| format!("{:?} {bus}:{slot}\n", model_of(card)));
    disks.chain(interfaces).collect()
}

#[track_caller]
fn assert_notes(plan: &Plan, all: &[&str]) {
    let notes = plan.notes.join("\n");
    all.iter().for_each(|words| assert!(notes.contains(words), "{words}: {notes}"));
}

#[test]
fn a_libvirt_guest_keeps_its_devices_and_their_places() {
    let plan = import(Q35, latest());
    expect![[r"
        sda Scsi drive-scsi0-0-0-0
        vda Virtio 0f3c9d2e-51b7-4c0a-8
        sdc Sata QM00005
        Virtio 1:0
        E1000 3:1
        E1000 4:0
    "]]
    .assert_eq(&devices(&plan));
    assert_eq!(plan.spec.smbios_uuid, UUID);
    assert_notes(&plan, &["e1000e becomes e1000", "cut to 20 characters", "may swap sda"]);
    assert!(
        ["sda", "sdb", "vda"]
            .iter()
            .all(|name| plan.unchanged_devices.iter().any(|kept| kept == name))
    );

    let old = Q35.replace("pc-q35-7.2", "pc-i440fx-2.11").replace(" model='virtio-scsi'", "");
    let plan = import(&old.replace("dev='vda' bus='virtio'", "dev='hdc'"), latest());
    assert!(devices(&plan).starts_with("sda Sata drive-scsi0-0-0\nhdc Sata 0f3c"), "{plan:?}");
    assert_eq!(plan.spec.disks[2].serial, "QM00009");
    assert_notes(&plan, &["sda: lsilogic becomes SATA", "hdc: IDE becomes SATA"]);
}

#[test]
fn both_machines_of_proxmox_keep_their_layout() {
    let plan = import(PROXMOX, latest());
    expect![[r"
        scsi0 Scsi drive-scsi0
        scsi1 Scsi data-1
        sata1 Sata QM00007
        ide1 Sata QM00002
        Virtio 0:18
        E1000 0:19
        E1000 2:2
    "]]
    .assert_eq(&devices(&plan));
    assert_eq!(plan.spec.smbios_uuid, UUID);
    expect![[r"
        scsi0 Scsi drive-scsi0
        scsi1 Scsi data-1
        sata1 Sata QM00015
        ide1 Sata QM00005
        Virtio 6:18
        E1000 6:19
        E1000 7:2
    "]]
    .assert_eq(&devices(&import(&format!("{PROXMOX}machine: pc-q35-8.1"), latest())));
}

#[test]
fn an_older_cluster_gets_only_the_fields_that_it_has() {
    let options = Options { machine: 6.into(), ..Options::default() };
    let plan = import(&format!("{PROXMOX}machine: q35"), options);
    let spec = &plan.spec;
    assert!(spec.smbios_uuid.is_empty() && spec.disks.iter().all(|disk| *disk == <_>::default()));
    let places = spec.interfaces.iter().map(|card| (card.model, card.pci_bus, card.slot));
    assert_eq!(places.collect::<Vec<_>>(), [(0, 0, 18), (0, 0, 19), (0, 0, 20)]);
    assert_notes(
        &plan,
        &["SCSI and SATA disks", "SMBIOS UUID", "machine-version=7", "sda becomes vda"],
    );
    let (buses, models) = (&["sata".parse().unwrap()], &["e1000".parse().unwrap()]);
    let wrong = super::plan(&describe(PROXMOX), Options { buses, models, ..options }).unwrap_err();
    assert!(wrong.len() == 2 && wrong.iter().all(|line| line.contains("needs machine version 7")));
}

#[test]
fn flags_choose_other_devices() {
    let options = Options {
        buses: &["scsi1=sata", "virtio"].map(|flag| flag.parse().unwrap()),
        models: &["virtio", "0=e1000"].map(|flag| flag.parse().unwrap()),
        smbios_uuid: Some("new".parse().unwrap()),
        ..latest()
    };
    let plan = import(PROXMOX, options);
    expect![[r"
        scsi0 Virtio drive-scsi0
        scsi1 Sata data-1
        sata1 Virtio QM00007
        ide1 Virtio QM00002
        E1000 0:18
        Virtio 0:19
        Virtio 2:2
    "]]
    .assert_eq(&devices(&plan));
    assert_eq!(plan.spec.smbios_uuid, "");
    assert_notes(&plan, &["scsi0: virtio-scsi becomes virtio-blk", "sdb becomes sda"]);

    let options = Options { buses: &["sdb=sata".parse().unwrap()], ..latest() };
    let refusal = format!("{:?}", super::plan(&describe(PROXMOX), options).err());
    assert!(refusal.contains("no such disk; accepted: scsi0, scsi1, sata1, ide1"), "{refusal}");
    // A later run without the flags keeps the choices.
    assert_eq!(import(PROXMOX, Options { created: Some(&plan.spec), ..latest() }).spec, plan.spec);

    let (buses, models) = (&["sdz=scsi".parse().unwrap()], &["3=virtio".parse().unwrap()]);
    let wrong = super::plan(&describe(PROXMOX), Options { buses, models, ..latest() }).unwrap_err();
    assert!(
        wrong[0].contains("no interface[3]") && wrong[1].contains("--disk-bus sdz"),
        "{wrong:?}"
    );
    assert!("ide".parse::<GuestBus>().is_err() && "x=e1000".parse::<GuestModel>().is_err());
    assert!(["4b1d", &"0".repeat(32)].iter().all(|text| text.parse::<GuestUuid>().is_err()));
}

#[test]
fn unusable_values_are_left_out_with_a_note() {
    let text = "smbios1: uuid=4b1d\nvirtio0: /dev/null,serial=a\nvirtio1: /dev/null,serial=a\n\
                virtio2: /dev/null,serial=%C3%A4%0A\ntpmstate0: /dev/null,version=v2.0\n\
                net4294967295: virtio\nsata4294967295: /dev/null";
    let plan = import(text, latest());
    assert!(devices(&plan).starts_with("virtio0 Virtio a\nvirtio1 Virtio\nvirtio2 Virtio\n"));
    assert!(plan.spec.smbios_uuid.is_empty() && !plan.spec.tpm);
    assert_notes(
        &plan,
        &["\"4b1d\" is invalid", "another disk has it", "not ASCII", "only a UEFI"],
    );
    // Two bridges that are behind each other, and two interfaces in one slot.
    let looped = Q35.replace("bus='0x00' slot='0x02' function='0x1'", "bus='0x04' slot='0x02'");
    let plan =
        import(&looped.replace("bus='0x03' slot='0x00'", "bus='0x01' slot='0x00'"), latest());
    assert_eq!(pci_addresses(&plan.spec), [(1, 0), (2, 0), (4, 1)]);
}

/// An appliance with a disk on this controller, a card of this kind, and further elements.
fn appliance(controller: (u32, &str), card: &str, hardware: &str, rest: &str) -> Plan {
    let (kind, subtype) = controller;
    let text = format!(
        "<Envelope><File id='f' href='data.img'/><VirtualSystem id='a'><VirtualHardwareSection>{hardware}\
         <Item><ResourceType>4</ResourceType><VirtualQuantity>64</VirtualQuantity></Item>\
         <Item><InstanceID>3</InstanceID><ResourceSubType>{subtype}</ResourceSubType><ResourceType>{kind}</ResourceType></Item>\
         <Item><HostResource>ovf:/file/f</HostResource><Parent>3</Parent><ResourceType>17</ResourceType></Item>\
         <Item><ResourceSubType>{card}</ResourceSubType><ResourceType>10</ResourceType></Item>\
         </VirtualHardwareSection>{rest}</VirtualSystem></Envelope>"
    );
    let (file, zone) = (ova(&text, "second"), "UTC".parse().unwrap());
    let guest = crate::guest_import::read(file.path()).unwrap();
    plan(&guest, Options { clock_zone: Some(&zone), ..latest() }).unwrap()
}

#[test]
fn the_devices_of_appliances_are_mapped() {
    for (controller, card, expected, note) in [
        ((6, "VirtualSCSI"), "VmxNet3", "Sata\nE1000", "VirtualSCSI becomes SATA"),
        ((20, "vmware.sata.ahci"), "E1000e", "Sata\nE1000", "E1000e becomes e1000"),
        ((20, "vmware.nvme.controller"), "E1000", "Sata\nE1000", "nvme0n1 becomes sda"),
        ((5, "PIIX4"), "PCNet32", "Sata\nE1000", "IDE becomes SATA"),
        ((20, "VirtioSCSI"), "virtio", "Scsi\nVirtio", ""),
    ] {
        let plan = appliance(controller, card, "", "");
        assert_eq!(devices(&plan), format!("disk0 {expected} 0:2\n"));
        assert_notes(&plan, &[note]);
    }
    let adapter = "<Machine><Adapter slot='0' enabled='true' type='virtio'/></Machine>";
    let plan = appliance((20, "AHCI"), "E1000", "", adapter);
    assert_eq!(model_of(&plan.spec.interfaces[0]), InterfaceModel::Virtio);
}

#[test]
fn the_guest_reads_the_same_uuid_as_before() {
    let vmware = |version| {
        format!(
            "<System><VirtualSystemType>vmx-{version}</VirtualSystemType></System>\
             <ExtraConfig key='uuid.bios' value='4b 1d 0c 5e 7a 52 4f 0b-9c 3e 2d 6f 8a 1b 7c 90'/>"
        )
    };
    let virtual_box = |is_little_endian| {
        format!(
            "<Machine uuid='{{{UUID}}}'><Hardware><BIOS>\
             <SmbiosUuidLittleEndian enabled='{is_little_endian}'/></BIOS></Hardware></Machine>"
        )
    };
    for (hardware, machine, in_linux, in_windows) in [
        (vmware(11), String::new(), UUID, SWAPPED),
        (vmware(19), String::new(), SWAPPED, SWAPPED),
        (String::new(), virtual_box(false), UUID, SWAPPED),
        (String::new(), virtual_box(true), SWAPPED, UUID),
    ] {
        for (system, expected) in [("debian12", in_linux), ("windows2019", in_windows)] {
            let rest = format!("{machine}<OperatingSystemSection osType='{system}'/>");
            let plan = appliance((20, "AHCI"), "E1000", &hardware, &rest);
            assert_eq!(plan.spec.smbios_uuid, expected, "{hardware}{rest}");
        }
    }
    let xen = format!("type = 'hvm'\nuuid = '{UUID}'\ndisk = ['/dev/null,,hda']\nvif = ['']");
    let plan = import(&xen, Options { platform: Some(Platform::Virtio), ..latest() });
    assert_eq!((&*plan.spec.smbios_uuid, &*devices(&plan)), (UUID, "xvda Virtio\nVirtio 0:2\n"));
    let plan = import(&xen, Options { platform: Some(Platform::Xen), ..latest() });
    assert_eq!(plan.spec.smbios_uuid, "");
}

#[test]
fn a_disconnected_interface_is_connected_only_on_request() {
    let appliance = |item: &str, rest: &str| {
        let text = format!(
            "<Envelope><File id='f' href='data.img'/><VirtualSystem id='a'><VirtualHardwareSection>\
             <Item><ResourceType>4</ResourceType><VirtualQuantity>64</VirtualQuantity></Item>\
             <Item><HostResource>ovf:/file/f</HostResource><ResourceType>17</ResourceType></Item>\
             <Item>{item}<ResourceType>10</ResourceType></Item>\
             </VirtualHardwareSection>{rest}</VirtualSystem></Envelope>"
        );
        crate::guest_import::read(ova(&text, "second").path()).unwrap()
    };
    for guest in [
        describe(&PROXMOX.replacen("bridge=vmbr0", "bridge=vmbr0,link_down=1", 1)),
        describe(&Q35.replace("</interface>", "<link state='down'/></interface>")),
        appliance("<AutomaticAllocation>false</AutomaticAllocation>", ""),
        appliance("", "<Machine><Adapter enabled='true' cable='false'/></Machine>"),
    ] {
        let wrong = plan(&guest, latest()).unwrap_err().join("\n");
        assert!(wrong.contains("interface[0]: it is disconnected"), "{wrong}");
        let connected: Vec<usize> = (0..guest.interfaces.len()).collect();
        plan(&guest, Options { connected: &connected, ..latest() }).unwrap();
    }
    import(&PROXMOX.replace("bridge=vmbr0", "bridge=vmbr0,link_down=0"), latest());
}
