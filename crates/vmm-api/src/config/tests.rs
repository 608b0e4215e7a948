//! Tests of the configuration's validation and of its JSON.

use super::*;

fn good() -> DomainConfig {
    DomainConfig {
        uid: "4d8e0f0e-6c6f-4d3b-8f1e-0c6f7a9b2d11".into(),
        name: "domains/web-1".into(),
        epoch: 1,
        vcpus: 1,
        memory_bytes: 128 << 20,
        cpu_features: None,
        boot_size: None,
        cpu_cap_percent: 0,
        vhost_net: false,
        machine_version: 0,
        cpu_model: None,
        cpu_name: None,
        disabled_hyper_v_hints: Vec::new(),
        tpm_id: None,
        idle_store: None,
        kernel: Some("/boot/vmlinuz".into()),
        initramfs: Some("/boot/initramfs.img".into()),
        boot_disk: None,
        firmware: None,
        vga_bios_dir: None,
        command_line: "console=ttyS0".into(),
        hyper_v: true,
        xen: false,
        clock_zone: Some("Europe/Berlin".into()),
        interfaces: vec![InterfaceConfig {
            mac: "52:54:00:12:34:56".into(),
            tap: "tap0".into(),
            mtu: None,
            gap: 0,
            slot: None,
            addresses: vec!["10.78.0.11".into(), "fd00::11".into()],
            unmetered: false,
            model: InterfaceModel::Virtio,
            pci_bus: 0,
        }],
        disks: vec![DiskConfig {
            path: "/srv/web-1/root.raw".into(),
            read_only: false,
            serial: "web-1-root".into(),
            limits: DiskLimits { iops: 500, iops_burst: 2000, ..DiskLimits::default() },
            slot: None,
            xen_device: String::new(),
            shared: false,
            zeroed: false,
            direct: false,
            cd_drive: None,
            topology: None,
            bus: DiskBus::Virtio,
            guest_serial: None,
        }],
        guest_agent: true,
        generation_id: Some("324e6eaf-d1d1-4bf6-bf41-b9bb6c91fb87".into()),
        smbios_uuid: None,
        restore: Some("/srv/web-1/memory.raw".into()),
        on_reboot: OnReboot::Restart,
        boot_order: BootOrder::default(),
        clock_offset_seconds: None,
        direct_boot: None,
    }
}

fn root_disk(path: &str) -> BootDiskConfig {
    BootDiskConfig { path: path.into(), own_root: false }
}

#[test]
fn the_tap_of_an_e1000_has_one_queue() {
    let mut config = DomainConfig { machine_version: 7, vcpus: 2, ..good() };
    let (mac, tap) = ("52:54:00:00:00:09".into(), "tap9".into());
    let model = InterfaceModel::E1000;
    config.interfaces.push(InterfaceConfig { mac, tap, model, ..config.interfaces[0].clone() });
    config.validate().unwrap();
    assert_eq!(config.multi_queue_taps(), [true, false]);
}

/// The error for a bad value names its field, and no other field.
#[test]
fn errors_name_the_field() {
    good().validate().unwrap();
    type Change = fn(&mut DomainConfig);
    let cases: &[(&str, Change)] = &[
        ("uid", |c| c.uid = "../x".into()),
        ("name", |c| c.name = "web".into()),
        ("name", |c| c.name = "domains/a/b".into()),
        ("name", |c| c.name = "domains/-a".into()),
        ("name", |c| c.name = format!("domains/{}", "a".repeat(64))),
        ("epoch", |c| c.epoch = 0),
        ("vcpus", |c| c.vcpus = 0),
        ("vcpus", |c| c.vcpus = 65),
        ("xen", |c| c.xen = true),
        ("memory_bytes", |c| c.memory_bytes = 31 << 20),
        ("memory_bytes", |c| c.memory_bytes = (64 << 20) + 4096),
        ("memory_bytes", |c| c.memory_bytes = 1 << 40),
        ("kernel", |c| c.kernel = Some("vmlinuz".into())),
        ("kernel", |c| c.kernel = None),
        ("kernel", |c| c.firmware = Some(FirmwareConfig::Bios { image: "/bios.bin".into() })),
        ("firmware.bios.image", |c| c.firmware = Some(FirmwareConfig::Bios { image: "b".into() })),
        ("boot_disk", |c| c.boot_disk = Some(root_disk("/dev/vg/root"))),
        ("initramfs", |c| {
            c.kernel = None;
            c.boot_disk = Some(root_disk("/dev/vg/root"));
        }),
        ("boot_disk.path", |c| {
            (c.kernel, c.initramfs) = (None, None);
            c.boot_disk = Some(root_disk("root.img"));
        }),
        ("boot_disk.own_root", |c| {
            (c.kernel, c.initramfs) = (None, None);
            c.boot_disk = Some(BootDiskConfig { own_root: true, ..root_disk("/other") });
        }),
        ("restore", |c| c.restore = Some("memory.raw".into())),
        ("initramfs", |c| c.initramfs = Some("".into())),
        ("command_line", |c| c.command_line = "x".repeat(2048)),
        ("command_line", |c| c.command_line = "a\nb".into()),
        ("interfaces[0].model", |c| {
            (c.machine_version, c.interfaces[0].model) = (6, InterfaceModel::E1000);
        }),
        ("interfaces[0].model", |c| {
            (c.machine_version, c.interfaces[0].model) = (7, InterfaceModel::E1000);
            (c.xen, c.hyper_v) = (true, false);
        }),
        ("interfaces", |c| c.interfaces = vec![c.interfaces[0].clone(); 5]),
        ("interfaces[0].mac", |c| c.interfaces[0].mac = "01:00:00:00:00:00".into()),
        ("interfaces[0].mac", |c| c.interfaces[0].mac = "52:54:00:12:34".into()),
        ("interfaces[0].mac", |c| c.interfaces[0].mac = "52:54:00:12:34:+6".into()),
        ("interfaces[0].tap", |c| c.interfaces[0].tap = "a/b".into()),
        ("interfaces[0].tap", |c| c.interfaces[0].tap = "x".repeat(16)),
        ("interfaces[0].addresses[1]", |c| c.interfaces[0].addresses[1] = "10/8".into()),
        ("interfaces[1].tap", |c| {
            c.interfaces.push(InterfaceConfig {
                mac: "52:54:00:12:34:57".into(),
                ..c.interfaces[0].clone()
            });
        }),
        ("generation_id", |c| c.generation_id = Some(String::new())),
        ("generation_id", |c| c.generation_id = Some("{324e6eafd1d14bf6bf41b9bb6c91fb87}".into())),
        ("generation_id", |c| c.generation_id = Some(Uuid::nil().to_string())),
        ("disks", |c| c.disks = vec![c.disks[0].clone(); 9]),
        ("disks[0].path", |c| c.disks[0].path = "root.raw".into()),
        ("disks[0].serial", |c| c.disks[0].serial = "x".repeat(21)),
        ("disks[0].serial", |c| c.disks[0].serial = "a b".into()),
        ("disks[0].limits.iops_burst", |c| c.disks[0].limits.iops = 0),
        ("disks[0].limits.iops", |c| c.disks[0].limits.iops = 1 << 40),
        ("disks[0].limits.bytes_per_second", |c| c.disks[0].limits.bytes_per_second = 512),
        ("disks[0].limits.bytes_burst", |c| {
            c.disks[0].limits.bytes_per_second = 1 << 20;
            c.disks[0].limits.bytes_burst = 1 << 60;
        }),
        ("disks[1].path", |c| {
            c.disks.push(DiskConfig { serial: String::new(), ..c.disks[0].clone() });
        }),
        ("disks[1].serial", |c| {
            c.disks.push(DiskConfig { path: "/srv/other".into(), ..c.disks[0].clone() });
        }),
    ];
    for (field, change) in cases {
        let mut config = good();
        change(&mut config);
        let error = config.validate().unwrap_err();
        assert_eq!(&error.field, field, "{error}");
    }
}

/// An imported guest, with interfaces at 00:12.0, 01:00.0, 3f:1f.0 and 06:12.0.
fn imported() -> DomainConfig {
    let interface = |(index, (pci_bus, slot))| InterfaceConfig {
        mac: format!("52:54:00:00:00:0{index}"),
        tap: format!("tap{index}"),
        model: InterfaceModel::E1000,
        pci_bus,
        slot,
        ..good().interfaces.remove(0)
    };
    let places = [(0, Some(18)), (1, None), (63, Some(31)), (6, Some(18))];
    DomainConfig {
        machine_version: 7,
        hyper_v: false,
        smbios_uuid: Some("00112233-4455-6677-8899-AABBCCDDEEFF".into()),
        interfaces: places.into_iter().enumerate().map(interface).collect(),
        ..good()
    }
}

#[test]
fn interfaces_on_extra_buses_take_no_slot_of_the_first() {
    let mut config = imported();
    config.disks[0].slot = Some(31);
    config.validate().unwrap();
    assert_eq!(config.interface_slots(), 1 << 18);
    assert_eq!([0, 1, 2, 3].map(|index| config.interface_slot(index).unwrap()), [18, 33, 34, 35]);
    let places = config.extra_slots().map(|extra| extra.map(|it| (it.bus, it.device)));
    assert_eq!(places, [None, Some((1, 0)), Some((63, 31)), Some((6, 18))]);
}

#[test]
fn errors_name_the_fields_of_version_7() {
    type Change = fn(&mut DomainConfig);
    fn virtio(config: &mut DomainConfig) {
        config.interfaces.iter_mut().for_each(|it| it.model = InterfaceModel::Virtio);
    }
    let cases: &[(&str, &[Change])] = &[
        ("smbios_uuid", &[|c| c.machine_version = 6]),
        ("smbios_uuid", &[|c| c.smbios_uuid = Some("0011223344556677".into())]),
        ("smbios_uuid", &[|c| c.smbios_uuid = Some(Uuid::nil().to_string())]),
        ("interfaces[0].model", &[|c| (c.machine_version, c.smbios_uuid) = (6, None)]),
        ("interfaces[0].model", &[|c| c.xen = true]),
        ("interfaces[1].pci_bus", &[virtio, |c| (c.machine_version, c.smbios_uuid) = (6, None)]),
        ("interfaces[1].pci_bus", &[virtio, |c| c.xen = true]),
        ("interfaces[2].pci_bus", &[|c| c.interfaces[2].pci_bus = 64]),
        ("interfaces[2].slot", &[|c| c.interfaces[2].slot = Some(32)]),
        ("interfaces[3].slot", &[|c| c.interfaces[0].pci_bus = 6]),
    ];
    for (field, changes) in cases {
        let mut config = imported();
        changes.iter().for_each(|change| change(&mut config));
        let error = config.validate().unwrap_err();
        assert_eq!(&error.field, field, "{error}");
    }
}

/// The JSON is what the agent writes: optional parts may be missing, unknown ones are refused.
#[test]
fn json_round_trip_and_unknown_fields() {
    let text = serde_json::to_string(&good()).unwrap();
    assert_eq!(serde_json::from_str::<DomainConfig>(&text).unwrap(), good());
    let minimal = r#"{"uid":"u","name":"domains/a","epoch":1,"vcpus":1,
        "memory_bytes":134217728,"kernel":"/k"}"#;
    let config: DomainConfig = serde_json::from_str(minimal).unwrap();
    assert_eq!(config.on_reboot, OnReboot::Restart);
    let from_disk = minimal.replace(r#""kernel":"/k""#, r#""boot_disk":{"path":"/d"}"#);
    let config: DomainConfig = serde_json::from_str(&from_disk).unwrap();
    config.validate().unwrap();
    assert_eq!(config.boot_disk, Some(root_disk("/d")));
    // Fields with their default value are left out, so that older VMMs can read the file.
    let text = serde_json::to_string(&config).unwrap();
    assert!(!text.contains("disks") && !text.contains("guest_agent"));
    assert!(!text.contains("generation") && !text.contains("own_root"));
    assert!(!text.contains("restore"));
    let disk = minimal.replace("\"epoch\"", "\"disks\":[{\"path\":\"/d\"}],\"epoch\"");
    let config: DomainConfig = serde_json::from_str(&disk).unwrap();
    assert_eq!((config.disks[0].read_only, config.disks[0].serial.as_str()), (false, ""));
    assert_eq!(config.disks[0].limits, DiskLimits::default());
    assert!(!serde_json::to_string(&config).unwrap().contains("limits"));
    let unknown = minimal.replace("\"epoch\"", "\"cpu\":1,\"epoch\"");
    let error = serde_json::from_str::<DomainConfig>(&unknown).unwrap_err();
    assert!(error.to_string().contains("cpu"), "{error}");
}

#[test]
fn only_the_disks_of_machine_version_7_have_a_choice_of_controller_and_serial_number() {
    let refused = |change: fn(&mut DomainConfig)| {
        let mut config = DomainConfig { machine_version: 7, ..good() };
        config.disks[0].bus = DiskBus::Sata;
        config.disks[0].guest_serial = Some("QM 00001/a".into());
        change(&mut config);
        config.validate().err().map(|error| error.field).unwrap_or_default()
    };
    assert_eq!(refused(|_| ()), "");
    assert_eq!(refused(|c| c.machine_version = 6), "disks[0].bus");
    assert_eq!(refused(|c| (c.xen, c.hyper_v) = (true, false)), "disks[0].bus");
    let cd = |c: &mut DomainConfig| (c.disks[0].cd_drive, c.disks[0].read_only) = (Some(1), true);
    assert_eq!(refused(cd), "disks[0].bus");
    assert_eq!(refused(|c| c.idle_store = c.disks.pop()), "idle_store.bus");
    let serials: [fn(&mut DomainConfig); 3] = [
        |c| c.disks[0].guest_serial = Some("x".repeat(21)),
        |c| c.disks[0].guest_serial = Some("a\n".into()),
        |c| (c.machine_version, c.disks[0].bus) = (6, DiskBus::Virtio),
    ];
    assert_eq!(serials.map(refused), ["disks[0].guest_serial"; 3]);
}

/// The guest's name of the boot disk depends on the disks before it.
#[test]
fn own_root_is_the_guests_name_of_the_boot_disk() {
    let disks = r#"{"uid":"u","name":"domains/a","epoch":1,"vcpus":1,"memory_bytes":134217728,
        "boot_disk":{"path":"/b","own_root":true},"disks":[{"path":"/a"},{"path":"/b"}]}"#;
    let mut config: DomainConfig = serde_json::from_str(disks).unwrap();
    config.validate().unwrap();
    assert_eq!(config.own_root().as_deref(), Some("vdb"));
    config.disks.swap(0, 1);
    assert_eq!(config.own_root().as_deref(), Some("vda"));
    config.disks.swap(0, 1);
    let mut with = |buses: [DiskBus; 2]| {
        config.disks.iter_mut().zip(buses).for_each(|(disk, bus)| disk.bus = bus);
        config.own_root()
    };
    assert_eq!(with([DiskBus::Scsi, DiskBus::Virtio]).as_deref(), Some("vda"));
    assert_eq!(with([DiskBus::Scsi, DiskBus::Sata]), None);
    assert_eq!(with([DiskBus::Virtio, DiskBus::Sata]).as_deref(), Some("sda"));
    config.boot_disk = Some(root_disk("/b"));
    assert_eq!(config.own_root(), None);
}

#[test]
fn mac_addresses_print_as_they_were_read() {
    let mac: MacAddress = "52:54:00:Ab:cd:0f".parse().unwrap();
    assert_eq!(mac.to_string(), "52:54:00:ab:cd:0f");
    assert_eq!(mac.bytes(), [0x52, 0x54, 0, 0xab, 0xcd, 0x0f]);
}

/// The class is part of the saved state, so it must never change for a released machine version.
#[test]
fn only_uefi_in_version_5_has_a_display_controller() {
    let bios = serde_json::json!({"bios": {"image": "/b"}});
    let uefi = serde_json::json!({"uefi": {"code": "/c", "variables": "/v"}});
    for (version, firmware, hyper_v, is_vga) in [
        (4, &uefi, false, true),
        (5, &bios, false, true),
        (5, &uefi, true, true),
        (5, &uefi, false, false),
    ] {
        let json = serde_json::json!({
            "uid": "u", "name": "domains/d", "epoch": 1, "vcpus": 1, "memory_bytes": 1,
            "machine_version": version, "firmware": firmware, "hyper_v": hyper_v,
        });
        let config: DomainConfig = serde_json::from_value(json.clone()).unwrap();
        assert_eq!(config.has_vga_class(), is_vga, "{json}");
    }
}

#[test]
fn only_machine_version_6_has_more_disks_and_finds_those_in_low_slots_last() {
    let mut config = DomainConfig { machine_version: 6, hyper_v: false, ..good() };
    let first = config.disks[0].clone();
    let disk = |slot: u8| DiskConfig {
        path: format!("/srv/{slot}").into(),
        serial: slot.to_string(),
        slot: Some(slot),
        ..first.clone()
    };
    for slot in 12..=31 {
        config.insert_disk(disk(slot));
    }
    config.validate().unwrap();
    let slots = Vec::from_iter(config.disks.iter().map(|disk| disk.slot.unwrap_or(0)));
    assert_eq!(slots, Vec::from_iter([0].into_iter().chain(16..=31).chain(12..=15)));

    let refused = |config: DomainConfig| config.validate().unwrap_err().to_string();
    let older = DomainConfig { machine_version: 5, ..config.clone() };
    assert_eq!(refused(older.clone()), "disks: 21; accepted: at most 8");
    let xen = DomainConfig { xen: true, ..config.clone() };
    assert_eq!(refused(xen), "disks: 21; accepted: at most 8");
    let low = DomainConfig { disks: vec![disk(15)], ..older };
    assert_eq!(refused(low), "disks[0].slot: 15; accepted: 16 to 31");
    config.insert_disk(disk(9));
    assert_eq!(refused(config), "disks: 22; accepted: at most 21");
}
