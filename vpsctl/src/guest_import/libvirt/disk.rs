//! Reads `<disk>` and `<nvram>`.

use roxmltree::Node;

use super::pci::Buses;
use crate::disk_copy::Location;
use crate::guest_import::description::{
    Bus, Description, Place, SourceDisk, Storage, qemu_ata_serial,
};
use crate::guest_import::xml::Element;

/// Children that are imported, or that concern only the host.
const WITHOUT_NOTE: [&str; 11] = [
    "serial",
    "driver",
    "source",
    "backingStore",
    "target",
    "readonly",
    "boot",
    "address",
    "alias",
    "auth",
    "privateData",
];
/// Children that prevent a copy, and the reason.
const UNSUPPORTED: [(&str, &str); 3] = [
    ("shareable", "it is shared with other guests"),
    ("encryption", "the host encrypts it"),
    ("mirror", "a block job is copying it"),
];

/// The ports of an AHCI controller.
const SATA_PORTS: u32 = 6;
/// The units that libvirt assigns on each SCSI controller.
const SCSI_UNITS: u32 = 7;

/// Adds the disks to the guest, in the order in which it finds them, and then its media.
pub(super) fn read_all<'a, 'b: 'a>(
    guest: &mut Description,
    all: impl Iterator<Item = Node<'a, 'b>>,
    domain: Node<'_, '_>,
) {
    let is_disk =
        |element: &Node<'_, '_>| matches!(element.value("device"), None | Some("disk" | "lun"));
    let (mut disks, media): (Vec<_>, Vec<_>) = all.partition(is_disk);
    let order = |disk: &Node<'_, '_>| {
        disk.value_of("boot", "order").and_then(|order| order.parse::<u32>().ok())
    };
    sort_by_target(&mut disks);
    let booted = disks.iter().min_by_key(|disk| order(disk).unwrap_or(u32::MAX)).copied();
    sort_by_address(&mut disks, &Buses::of(domain));
    for element in disks {
        let label = label(element);
        let others =
            element.elements().map(Element::name).filter(|name| !WITHOUT_NOTE.contains(name));
        guest.ignore(&format!("disk {label}: "), others);
        let (bus, implicit_serial) = attachment(element, domain);
        guest.disks.push(SourceDisk {
            label,
            bus,
            serial: element.text_of("serial").map(str::to_owned).or(implicit_serial),
            storage: storage(element),
            read_only: element.child("readonly").is_some(),
            is_first_in_boot_order: Some(element) == booted,
        });
    }
    for element in media {
        let Some(source) = element.child("source") else { continue };
        let Some(name) = ["file", "dev", "volume", "name"].iter().find_map(|key| source.value(key))
        else {
            continue;
        };
        let format = element.value_of("driver", "type").or(Some("raw"));
        guest.add_medium(label(element), name, Storage::new(place(element), format));
    }
}

/// Sorts the disks as libvirt does (`virDomainDiskInsert`): grouped by bus, and then by target. It
/// assigns missing addresses in that order, and by default boots the first disk.
fn sort_by_target(disks: &mut [Node<'_, '_>]) {
    let buses: Vec<&str> = disks.iter().copied().map(bus).collect();
    disks.sort_by_cached_key(|disk| {
        // `vdz` comes before `vdaa`.
        let letters = label(*disk).split_once('d').unwrap_or_default().1.to_owned();
        (buses.iter().position(|other| *other == bus(*disk)), letters.len(), letters)
    });
}

/// Sorts each bus in the order in which the guest finds its disks.
fn sort_by_address(disks: &mut [Node<'_, '_>], buses: &Buses) {
    for group in disks.chunk_by_mut(|one, other| bus(*one) == bus(*other)) {
        if group.iter().all(|disk| buses.address(*disk).is_some()) {
            group.sort_by_key(|disk| buses.address(*disk));
        } else if group.iter().all(|disk| drive_address(*disk).is_some()) {
            group.sort_by_key(|disk| drive_address(*disk));
        }
    }
}

/// The controller, bus, target and unit.
fn drive_address(disk: Node<'_, '_>) -> Option<[u32; 4]> {
    let address = disk.child("address").filter(|address| address.value("type") == Some("drive"))?;
    let part = |name| address.value(name).unwrap_or("0").parse().ok();
    Some([part("controller")?, part("bus")?, part("target")?, part("unit")?])
}

/// The address that libvirt derives from a target such as `sdb` (`virDomainDiskDefAssignAddress`).
fn default_address(disk: Node<'_, '_>) -> [u32; 4] {
    let letters = label(disk).split_once('d').unwrap_or_default().1.to_owned();
    let digits = letters.bytes().take(3).take_while(u8::is_ascii_lowercase);
    let count = digits.fold(0, |count, letter| count * 26 + u32::from(letter - b'a') + 1);
    let index = count.saturating_sub(1);
    match bus(disk) {
        "ide" => [0, index / 2, 0, index % 2],
        "sata" => [index / SATA_PORTS, 0, 0, index % SATA_PORTS],
        _ => [index / SCSI_UNITS, 0, 0, index % SCSI_UNITS],
    }
}

/// The disk's controller, and the identifier that QEMU gives it if it has no `<serial>`.
fn attachment(disk: Node<'_, '_>, domain: Node<'_, '_>) -> (Bus, Option<String>) {
    let address = drive_address(disk).unwrap_or_else(|| default_address(disk));
    let [controller, channel, target, unit] = address.map(u64::from);
    match bus(disk) {
        "virtio" => (Bus::Virtio, None),
        "nvme" => (Bus::Nvme, None),
        "ide" => (Bus::Ide, Some(qemu_ata_serial(2 * channel + unit))),
        "sata" => {
            // The first controller of Q35 is the chipset's. Elsewhere, two IDE channels precede it.
            let mut machines = domain.all("os").filter_map(|os| os.value_of("type", "machine"));
            let channels = if machines.any(|machine| machine.contains("q35")) { 0 } else { 2 };
            let port = channels + controller * u64::from(SATA_PORTS) + unit;
            (Bus::Sata, Some(qemu_ata_serial(2 * port)))
        }
        "scsi" => {
            let index = controller.to_string();
            let model = super::controllers(domain, "scsi")
                .find(|other| other.value("index").unwrap_or("0") == index)
                .and_then(|found| found.value("model"))
                .unwrap_or("lsilogic");
            let alias = match disk.value_of("alias", "name") {
                Some(alias) => alias.to_owned(),
                None if model == "lsilogic" => format!("scsi{controller}-{channel}-{unit}"),
                None => format!("scsi{controller}-{channel}-{target}-{unit}"),
            };
            let is_virtio = model.starts_with("virtio");
            let bus = if is_virtio { Bus::VirtioScsi } else { Bus::Other(model.to_owned()) };
            (bus, Some(format!("drive-{alias}")))
        }
        other => (Bus::Other(other.to_owned()), None),
    }
}

/// The disk's bus. By default, the name of its target implies it.
fn bus<'a>(disk: Node<'a, '_>) -> &'a str {
    disk.value_of("target", "bus").unwrap_or_else(|| match label(disk).get(..2) {
        Some("vd") => "virtio",
        Some("sd") => "scsi",
        _ => "ide",
    })
}

/// The store of the UEFI variables.
pub(super) fn variables(nvram: Node<'_, '_>) -> Option<Storage> {
    let path = nvram.content().map(|path| Place::Known(Location::Path(path.into())));
    let place = path.or_else(|| nvram.child("source").map(|_| place(nvram)))?;
    Some(Storage::new(place, nvram.value("format").or(Some("raw"))))
}

fn label(disk: Node<'_, '_>) -> String {
    disk.value_of("target", "dev").unwrap_or("without a target").to_owned()
}

fn storage(disk: Node<'_, '_>) -> Storage {
    let has = |name: &str| disk.descendants().any(|node| node.name() == name);
    let sector = disk.value_of("blockio", "logical_block_size").filter(|bytes| *bytes != "512");
    let place = match (UNSUPPORTED.iter().find(|(name, _)| has(name)), sector) {
        (Some((_, reason)), _) => Place::Unreadable((*reason).to_owned()),
        (None, Some(bytes)) => {
            Place::Unreadable(format!("its sectors have {bytes} bytes instead of 512"))
        }
        (None, None) if has("slices") => Place::Unreadable("it is a slice of a file".to_owned()),
        (None, None) => place(disk),
    };
    // Like libvirt, never probe: a guest can write any header into a raw disk.
    let mut storage = Storage::new(place, disk.value_of("driver", "type").or(Some("raw")));
    let layers = disk.descendants().filter(|node| node.name() == "backingStore");
    let paths = layers.filter_map(|layer| {
        layer.value_of("source", "file").or_else(|| layer.value_of("source", "dev"))
    });
    storage.backing = paths.map(Into::into).collect();
    storage
}

fn place(disk: Node<'_, '_>) -> Place {
    let Some(source) = disk.child("source") else {
        return Place::Unreadable("it has no <source>".to_owned());
    };
    if let Some(path) = source.value("file").or_else(|| source.value("dev")) {
        return Place::Known(Location::Path(path.into()));
    }
    if let (Some(pool), Some(volume)) = (source.value("pool"), source.value("volume")) {
        let command = ["virsh", "--readonly", "vol-path", "--pool", pool, "--vol", volume];
        return Place::Lookup(command.map(str::to_owned).into());
    }
    let name = source.value("name").unwrap_or_default();
    let url = match (source.value("protocol"), source.child("host")) {
        (Some("rbd"), _) => {
            let user =
                source.value_of("auth", "username").or_else(|| disk.value_of("auth", "username"));
            rbd_url(source, name, user)
        }
        (Some("nbd"), Some(host)) => match host.value("socket") {
            Some(socket) => format!("nbd+unix:///{name}?socket={socket}"),
            None => format!("nbd://{}/{name}", endpoint(host)),
        },
        (protocol, _) => {
            let kind = protocol.or_else(|| disk.value("type")).unwrap_or_default();
            return Place::Unreadable(format!("sources of the type {kind} cannot be read"));
        }
    };
    Place::Known(Location::Url(url))
}

/// QEMU's name for a Ceph image. The user's key comes from `/etc/ceph`, not from libvirt's secret.
fn rbd_url(source: Node<'_, '_>, name: &str, user: Option<&str>) -> String {
    let monitors: Vec<String> = source.all("host").map(endpoint).collect();
    let monitors = Some(monitors.join(";")).filter(|list| !list.is_empty());
    let options = [
        ("id", user),
        ("conf", source.value_of("config", "file")),
        ("mon_host", monitors.as_deref()),
    ];
    let escape = |text: &str| text.replace('\\', "\\\\").replace(':', "\\:");
    let mut url = format!("rbd:{}", escape(name));
    url.extend(
        source.value_of("snapshot", "name").map(|snapshot| format!("@{}", escape(snapshot))),
    );
    url.extend(
        options.iter().filter_map(|(key, value)| Some(format!(":{key}={}", escape((*value)?)))),
    );
    url
}

fn endpoint(host: Node<'_, '_>) -> String {
    let name = host.value("name").unwrap_or_default();
    let name = if name.contains(':') { format!("[{name}]") } else { name.to_owned() };
    host.value("port").map_or_else(|| name.clone(), |port| format!("{name}:{port}"))
}
