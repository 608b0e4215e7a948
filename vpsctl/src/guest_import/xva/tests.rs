//! Tests with exports that are laid out as xapi writes them.

use std::io::Read;

use drover_proto::v1::{Firmware, Platform};
use ring::digest::{SHA1_FOR_LEGACY_USE_ONLY, digest};

use super::blocks::xxh64;
use crate::guest_import::{Content, Options, Plan, plan};

/// Real blocks have 1 MiB. The first block's size is that of the omitted ones.
const BLOCK: usize = 40_000;

type Members = Vec<(String, Vec<u8>)>;
type Fields<'a> = [(&'a str, &'a str)];

fn record(fields: &Fields<'_>) -> String {
    let members = fields
        .iter()
        .map(|(name, value)| format!("<member><name>{name}</name><value>{value}</value></member>"));
    format!("<struct>{}</struct>", members.collect::<String>())
}

fn descriptor() -> String {
    let (yes, size) = ("<boolean>1</boolean>", (4 * BLOCK + 512).to_string());
    let firmware = record(&[("firmware", "uefi")]);
    let vm = [
        ("name_label", "Web 1"),
        ("VCPUs_max", "4"),
        ("VCPUs_at_startup", "2"),
        ("memory_static_max", "2147483648"),
        ("memory_dynamic_max", "<string>1073741824</string>"),
        ("domain_type", "hvm"),
        ("HVM_boot_params", &firmware),
    ];
    let allowed = "<array><data><value>192.0.2.5</value></data></array>";
    let objects: [(&str, &str, &Fields<'_>); 11] = [
        ("VM", "Ref:1", &[("is_a_snapshot", yes)]),
        ("VM", "Ref:0", &vm),
        ("VBD", "", &[("VM", "Ref:1"), ("userdevice", "0"), ("VDI", "Ref:9")]),
        ("VBD", "", &[("VM", "Ref:0"), ("userdevice", "0"), ("VDI", "Ref:8"), ("type", "Disk")]),
        ("VBD", "", &[("VM", "Ref:0"), ("userdevice", "1"), ("VDI", "Ref:7"), ("bootable", yes)]),
        ("VBD", "", &[("VM", "Ref:0"), ("userdevice", "3"), ("type", "CD"), ("empty", yes)]),
        ("VIF", "", &[("VM", "Ref:0"), ("device", "1"), ("MAC", "02:00:00:00:00:02")]),
        (
            "VIF",
            "",
            &[
                ("VM", "Ref:0"),
                ("device", "0"),
                ("MAC", "02:00:00:00:00:01"),
                ("locking_mode", "locked"),
                ("ipv4_allowed", allowed),
            ],
        ),
        ("VDI", "Ref:7", &[("virtual_size", &size)]),
        ("VDI", "Ref:8", &[("virtual_size", "512")]),
        ("network", "Ref:6", &[("bridge", "xenbr0")]),
    ];
    let objects = objects.map(|(class, id, fields)| {
        format!(
            "<value>{}</value>",
            record(&[("class", class), ("id", id), ("snapshot", &record(fields))])
        )
    });
    format!(
        "<value>{}</value>",
        record(&[("objects", &format!("<array><data>{}</data></array>", objects.concat()))])
    )
}

/// The first disk has data, an empty block, zeros, data, zeros and a short block.
pub(in crate::guest_import) fn members() -> Members {
    let mut members = vec![("ova.xml".to_owned(), descriptor().into_bytes())];
    for (disk, number, length) in
        [(7, 0, BLOCK), (7, 1, 0), (7, 3, BLOCK), (7, 5, 512), (8, 0, 512)]
    {
        let (name, data) = (format!("Ref:{disk}/{number:08}"), vec![disk + number; length]);
        let (extension, checksum) = match disk {
            7 => ("xxhash", format!("{:016X}", xxh64(&data))),
            _ => ("checksum", hex::encode(digest(&SHA1_FOR_LEGACY_USE_ONLY, &data))),
        };
        members
            .extend([(name.clone(), data), (format!("{name}.{extension}"), checksum.into_bytes())]);
    }
    members
}

/// xapi's headers have no `ustar` signature.
pub(in crate::guest_import) fn archive(members: &Members) -> Vec<u8> {
    let mut archive = tar::Builder::new(Vec::new());
    for (name, content) in members {
        let mut header = tar::Header::new_old();
        header.set_size(content.len() as u64);
        archive.append_data(&mut header, name, &content[..]).unwrap();
    }
    archive.into_inner().unwrap()
}

fn import(bytes: &[u8]) -> Result<(Plan, Vec<Vec<u8>>), String> {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, bytes).unwrap();
    let guest = crate::guest_import::read(file.path())?;
    let plan = plan(&guest, Options::default()).map_err(|wrong| wrong.join("\n"))?;
    let disks = plan.disks.iter().map(|(_, content)| {
        let (Content::Disk(source), mut data) = (content, Vec::new()) else {
            panic!("{content:?}")
        };
        source.open().unwrap().read_to_end(&mut data).unwrap();
        data
    });
    let disks = disks.collect();
    Ok((plan, disks))
}

#[test]
fn an_export_becomes_a_domain_with_all_its_disks() {
    let plain = archive(&members());
    let first =
        [vec![7; BLOCK], vec![0; BLOCK], vec![10; BLOCK], vec![0; BLOCK], vec![12; 512]].concat();
    for bytes in [zstd::encode_all(&plain[..], 1).unwrap(), plain] {
        let (Plan { spec, notes, .. }, disks) = import(&bytes).unwrap();
        assert!(disks == [first.clone(), vec![8; 512]]);
        assert_eq!(
            (spec.vcpus, spec.memory_bytes, spec.platform()),
            (2, 1 << 30, Platform::Virtio)
        );
        assert_eq!(spec.boot.unwrap().firmware(), Firmware::Uefi);
        let [one, two] = &spec.interfaces[..] else { panic!("{notes:?}") };
        assert_eq!(
            [&one.mac, &one.addresses[0], &one.bridge, &two.mac],
            ["02:00:00:00:00:01", "192.0.2.5", "", "02:00:00:00:00:02"]
        );
        assert!(notes.join("\n").contains("snapshots are not imported"), "{notes:?}");
    }
}

#[test]
fn a_paravirtualized_guest_stays_on_xen() {
    let mut members = members();
    members[0].1 = descriptor().replace(">hvm<", ">pv<").into_bytes();
    let spec = import(&archive(&members)).unwrap().0.spec;
    assert_eq!((spec.platform(), &*spec.disks[0].xen_device), (Platform::Xen, "xvdb"));
}

#[test]
fn allowed_addresses_of_an_unlocked_interface_are_not_assigned() {
    let mut members = members();
    members[0].1 = descriptor().replace(">locked<", ">network_default<").into_bytes();
    let Plan { spec, notes, .. } = import(&archive(&members)).unwrap().0;
    assert!(spec.interfaces[0].addresses.is_empty(), "{spec:?}");
    assert!(notes.join("\n").contains("ipv4_allowed"), "{notes:?}");
}

#[test]
fn a_disabled_interface_counts_as_disconnected() {
    let mut members = members();
    members[0].1 = descriptor().replace(">locked<", ">disabled<").into_bytes();
    let wrong = import(&archive(&members)).unwrap_err();
    assert!(wrong.contains("pass --connect-interface 0"), "{wrong}");
}

#[test]
fn configured_addresses_are_assigned_only_in_static_mode() {
    for (mode, expected) in [(">Static<", &["192.0.2.5"][..]), (">None<", &[])] {
        let mut members = members();
        let text = descriptor().replace("locking_mode", "ipv4_configuration_mode");
        members[0].1 = text.replace(">locked<", mode).replace("_allowed", "_addresses").into();
        assert_eq!(import(&archive(&members)).unwrap().0.spec.interfaces[0].addresses, expected);
    }
}

#[test]
fn a_damaged_export_is_refused() {
    type Damage = fn(&mut Members);
    let damages: [(Damage, &str); 7] = [
        (|members| members[5].1[9] ^= 1, "Ref:7/00000003 does not match"),
        (|members| members[9].1[0] ^= 1, "Ref:8/00000000 does not match"),
        (|members| drop(members.remove(2)), "not followed by its checksum"),
        (|members| drop(members.remove(5)), "does not follow its block"),
        (|members| members[1..7].rotate_left(2), "out of order"),
        (|members| drop(members.drain(7..9)), "the export is truncated"),
        (|members| members.truncate(1), "none of its data"),
    ];
    for (damage, words) in damages {
        let mut members = members();
        damage(&mut members);
        let wrong = import(&archive(&members)).unwrap_err();
        assert!(wrong.contains(words), "{words}: {wrong}");
    }
    let whole = archive(&members());
    // Within a block, after a block, and after a block's checksum.
    for missing in [1024 + 1100, 1024 + 1024, 1024 + 2048, 1024 + 4096] {
        assert!(
            import(&whole[..whole.len() - missing]).unwrap_err().contains("truncated"),
            "{missing}"
        );
    }
}

/// The values are those of libxxhash.
#[test]
fn xxh64_agrees_with_the_reference() {
    let hashes = [0, 15, 111].map(|length: u8| xxh64(&(0..length).collect::<Vec<_>>()));
    assert_eq!(hashes, [0xef46db3751d8e999, 0xa948f5f0f6abac2d, 0x666cc5e38345de58]);
}
