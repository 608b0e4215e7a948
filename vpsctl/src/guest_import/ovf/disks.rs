//! Reads the disks and media of an OVF.

use drover_types::XenDisk;
use roxmltree::Node;

use super::{Package, bytes, kind, named, number, resource};
use crate::disk_copy::Location;
use crate::guest_import::description::{Bus, Description, Place, SourceDisk, Storage};
use crate::guest_import::xml::Element;

/// Far more than any pool, and little enough to round up.
const BLANK_BYTES_MAX: u64 = 1 << 60;

/// Whether an item is a disk, or a drive with a medium from the package.
pub(super) fn is_storage(item: Node<'_, '_>) -> bool {
    resource::DISKS.contains(&kind(item))
        || (resource::DRIVES.contains(&kind(item)) && reference(item).is_some())
}

/// Adds the disks in the order of their controllers, and the media.
pub(super) fn read_all<'a, 'b>(
    guest: &mut Description,
    envelope: Node<'a, 'b>,
    items: &[Node<'a, 'b>],
    package: &Package,
) -> Result<(), String> {
    let stored = items.iter().copied().filter(|item| is_storage(*item));
    let (mut disks, drives): (Vec<_>, Vec<_>) =
        stored.partition(|item| resource::DISKS.contains(&kind(*item)));
    let with_id =
        |id: &str| items.iter().copied().find(|item| item.text_of("InstanceID") == Some(id));
    disks.sort_by_key(|item| {
        let controller = item.text_of("Parent").and_then(with_id);
        let address = controller.and_then(|controller| number(controller, "Address"));
        (address, number(*item, "Parent"), position(*item))
    });
    let mut order = named(envelope, "BootOrderSection")
        .filter_map(|section| with_id(section.value("instanceId")?));
    let booted = order.find(|item| disks.contains(item));
    let booted = booted.or_else(|| disks.iter().copied().find(|item| is_bootable(envelope, *item)));
    for (item, index) in disks.into_iter().zip(0..) {
        let place = position(item).unwrap_or(index);
        let bus = match u8::try_from(place).ok().filter(|place| guest.is_from_xen && *place < 26) {
            Some(place) => Bus::Xen(XenDisk::at(place).to_string(), XenDisk::at(place)),
            None => controller_bus(item.text_of("Parent").and_then(with_id)),
        };
        let stated = disk_of(envelope, item).and_then(|disk| capacity(envelope, disk).ok());
        let stated = stated.filter(|size| *size <= BLANK_BYTES_MAX).unwrap_or(0);
        guest.disks.push(SourceDisk {
            label: format!("disk{index}"),
            bus,
            serial: None,
            storage: Storage { capacity: stated, ..storage(envelope, item, package)? },
            read_only: in_connection(item, "mode") == Some("r"),
            is_first_in_boot_order: Some(item) == booted,
        });
    }
    for (item, index) in drives.iter().zip(0..) {
        let place =
            storage(envelope, *item, package).map_or_else(Place::Unreadable, |found| found.place);
        let name = item.text_of("HostResource").unwrap_or_default();
        guest.add_medium(format!("cd{index}"), name, Storage::new(place, Some("raw")));
    }
    let hardware = || envelope.descendants().filter(|item| item.name().ends_with("Item"));
    let unused = named(envelope, "Disk")
        .filter(|disk| hardware().all(|item| disk_of(envelope, item) != Some(*disk)));
    guest.notes.extend(unused.filter_map(|disk| disk.value("diskId")).map(|id| {
        format!("the disk {id} is not imported, because the OVF attaches it to no drive")
    }));
    Ok(())
}

/// The subtypes have no standard: `vmware.sata.ahci` and `AHCI` are the same.
fn controller_bus(controller: Option<Node<'_, '_>>) -> Bus {
    let subtype = controller.and_then(|item| item.text_of("ResourceSubType")).unwrap_or("SCSI");
    let has = |word| subtype.to_lowercase().contains(word);
    match controller.map(kind) {
        Some(resource::IDE) => Bus::Ide,
        _ if has("ahci") => Bus::Sata,
        _ if has("nvme") => Bus::Nvme,
        _ if has("virtio") => Bus::VirtioScsi,
        _ => Bus::Other(drover_types::to_line(subtype)),
    }
}

/// A value in XenCenter's `Connection`, such as `device=1,bootable=true`.
fn in_connection<'a>(item: Node<'a, '_>, key: &str) -> Option<&'a str> {
    item.text_of("Connection")?
        .split(',')
        .find_map(|pair| pair.trim().strip_prefix(key)?.strip_prefix('='))
}

fn position(item: Node<'_, '_>) -> Option<u32> {
    in_connection(item, "device")
        .and_then(|device| device.parse().ok())
        .or_else(|| number(item, "AddressOnParent"))
}

fn is_bootable(envelope: Node<'_, '_>, item: Node<'_, '_>) -> bool {
    let marks = [
        disk_of(envelope, item).and_then(|disk| disk.value("isBootable")),
        in_connection(item, "bootable"),
    ];
    marks.iter().flatten().any(|mark| mark.eq_ignore_ascii_case("true"))
}

/// The kind and id in a `HostResource` such as `ovf:/disk/vmdisk1`.
fn reference<'a>(item: Node<'a, '_>) -> Option<(&'a str, &'a str)> {
    let (path, id) = item.text_of("HostResource")?.rsplit_once('/')?;
    Some((["disk", "file"].into_iter().find(|kind| path.ends_with(kind))?, id))
}

/// The `<Disk>` of an item. XenCenter may give both the same id instead of a reference.
fn disk_of<'a, 'b>(envelope: Node<'a, 'b>, item: Node<'_, '_>) -> Option<Node<'a, 'b>> {
    let id = match reference(item) {
        Some((kind, id)) => (kind == "disk").then_some(id)?,
        None => item.text_of("InstanceID").filter(|_| resource::DISKS.contains(&kind(item)))?,
    };
    named(envelope, "Disk").find(|disk| disk.value("diskId") == Some(id))
}

fn storage(
    envelope: Node<'_, '_>,
    item: Node<'_, '_>,
    package: &Package,
) -> Result<Storage, String> {
    let unreadable = |reason: String| Ok(Storage::new(Place::Unreadable(reason), None));
    let undefined = || {
        let resource = item.text_of("HostResource").unwrap_or_default();
        format!("HostResource: \"{resource}\"; accepted: a disk or file that the OVF defines")
    };
    let id = match (disk_of(envelope, item), reference(item)) {
        (Some(disk), _) if disk.value("parentRef").is_some() => {
            return unreadable("it has only the changes to a parent disk".to_owned());
        }
        (Some(disk), _) => match disk.value("fileRef") {
            Some(id) => id,
            None => return Ok(Storage::new(blank(envelope, disk)?, None)),
        },
        (None, Some(("file", id))) => id,
        (None, _) => return Err(undefined()),
    };
    let file =
        named(envelope, "File").find(|file| file.value("id") == Some(id)).ok_or_else(undefined)?;
    let href = file.value("href").ok_or_else(undefined)?;
    if file.value("chunkSize").is_some() {
        return unreadable(format!("{href} is split into chunks: join them with cat"));
    }
    let Some(descriptor) = package.vmdk_descriptor(href) else {
        return Ok(Storage::new(Place::Known(package.locate(href)?), None));
    };
    match package.flat_extent(&descriptor) {
        Some(location) => Ok(Storage::new(Place::Known(location), Some("raw"))),
        None => unreadable(format!(
            "{href} is a VMDK descriptor, and its data is not one complete flat file of the package: \
             convert it with qemu-img convert -O qcow2"
        )),
    }
}

/// A disk's capacity in bytes, or 0. It may be a property, such as `${size}` (DSP0243, 9.1).
fn capacity(envelope: Node<'_, '_>, disk: Node<'_, '_>) -> Result<u64, String> {
    let stated = disk.value("capacity").unwrap_or_default();
    let key = stated.strip_prefix("${").and_then(|key| key.strip_suffix('}'));
    let property = key.and_then(|key| {
        named(envelope, "Property").find(|property| property.value("key") == Some(key))
    });
    let quantity = property.and_then(|property| property.value("value")).unwrap_or(stated);
    bytes(quantity.parse().unwrap_or(0), disk.value("capacityAllocationUnits").unwrap_or("byte"))
}

/// A disk without a file.
fn blank(envelope: Node<'_, '_>, disk: Node<'_, '_>) -> Result<Place, String> {
    let stated = disk.value("capacity").unwrap_or_default();
    Ok(match capacity(envelope, disk)? {
        size @ 1..=BLANK_BYTES_MAX => Place::Known(Location::Blank(size)),
        _ => Place::Unreadable(format!(
            "it has no file, and its capacity \"{stated}\" is not a size"
        )),
    })
}
