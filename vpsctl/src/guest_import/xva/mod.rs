//! Reads an XVA, the export format of XCP-ng and XenServer: a tar archive of `ova.xml` and the blocks
//! of the disks.
//!
//! `ova.xml` has xapi's records of the guest and its devices, as XML-RPC values. An XVA may be a
//! stranger's file, so the bridges and kernel files that it names are not used.

mod blocks;
#[cfg(test)]
pub(super) mod tests;

use std::path::Path;

use drover_types::{MIB, XenDisk};
use roxmltree::Node;

use super::description::{
    Bus, Description, Format, Place, SmbiosEncoding, SourceDisk, SourceInterface, Storage,
};
use super::xml::{self, Element};
use crate::disk_copy::Container;
use blocks::Export;

/// The PCI device id that xapi's templates give to Windows guests.
const WINDOWS_DEVICE_ID: &str = "0002";

/// An XML-RPC value, which may be absent.
#[derive(Clone, Copy)]
struct Value<'a, 'b>(Option<Node<'a, 'b>>);

impl<'a, 'b> Value<'a, 'b> {
    /// A member of a struct.
    fn get(self, name: &str) -> Self {
        let mut members =
            self.0.and_then(|value| value.child("struct")).into_iter().flat_map(Element::elements);
        Self(
            members
                .find(|member| member.text_of("name") == Some(name))
                .and_then(|member| member.child("value")),
        )
    }

    /// The elements of an array.
    fn items(self) -> impl Iterator<Item = Self> {
        let data = self.0.and_then(|value| value.child("array")?.child("data"));
        data.into_iter().flat_map(Element::elements).map(|value| Self(Some(value)))
    }

    /// A scalar, with or without a type such as `<string>`.
    fn text(self) -> Option<&'a str> {
        let value = self.0?;
        value.elements().next().unwrap_or(value).content()
    }

    fn is_true(self) -> bool {
        matches!(self.text(), Some("1" | "true"))
    }

    fn number(self) -> Option<u64> {
        self.text()?.parse().ok()
    }
}

/// The id and record of each object of a class.
fn objects<'a, 'b>(root: Value<'a, 'b>, class: &str) -> Vec<(&'a str, Value<'a, 'b>)> {
    let found =
        root.get("objects").items().filter(|object| object.get("class").text() == Some(class));
    found
        .map(|object| (object.get("id").text().unwrap_or_default(), object.get("snapshot")))
        .collect()
}

/// Reads the export at `path`, whose content is `archive`, and verifies its checksums.
pub(super) fn read(archive: &Container, path: &Path) -> Result<Description, String> {
    let export = Export::read(archive)?;
    let document =
        xml::parse_large(&export.descriptor).map_err(|wrong| format!("ova.xml: {wrong}"))?;
    let root = Value(Some(document.root_element()));
    let mut guests = objects(root, "VM");
    if guests.len() > 1 {
        guests.retain(|(_, vm)| !vm.get("is_a_snapshot").is_true());
    }
    let [(id, vm)] = guests[..] else {
        return Err(format!(
            "ova.xml describes {} guests; accepted: one, from xe vm-export",
            guests.len()
        ));
    };
    let devices = |class, list| {
        let mut all = objects(root, class);
        all.retain(|(own, device)| {
            device.get("VM").text() == Some(id)
                || vm.get(list).items().any(|item| item.text() == Some(*own))
        });
        all.into_iter().map(|(_, device)| device).collect::<Vec<_>>()
    };
    let mut guest = Description::new(Format::Xva);
    guest.fingerprint = Some(super::fingerprint(&export.descriptor, path));
    guest.name = vm.get("name_label").text().map(str::to_owned);
    size(&mut guest, vm)?;
    settings(&mut guest, vm);
    let mut drives = devices("VBD", "VBDs");
    drives.sort_by_key(|drive| xen_name(*drive).map(XenDisk::letter));
    for drive in drives.into_iter().filter(|drive| !drive.get("empty").is_true()) {
        disk(&mut guest, drive, root, &export)?;
    }
    let mut interfaces = devices("VIF", "VIFs");
    interfaces.sort_by_key(|vif| vif.get("device").number());
    guest.is_interface_order_known =
        interfaces.iter().zip(0..).all(|(vif, index)| vif.get("device").number() == Some(index));
    interfaces.into_iter().for_each(|vif| interface(&mut guest, vif, root));
    if objects(root, "VM").len() > 1 {
        guest.notes.push("the guest's snapshots are not imported".to_owned());
    }
    Ok(guest)
}

fn size(guest: &mut Description, vm: Value<'_, '_>) -> Result<(), String> {
    let either = |usual: &str, most: &str| {
        let number = |name| vm.get(name).number().filter(|number| *number > 0);
        let found = number(usual).or_else(|| number(most));
        found.ok_or_else(|| format!("ova.xml: the guest has neither {usual} nor {most}"))
    };
    guest.vcpus = either("VCPUs_at_startup", "VCPUs_max")?;
    guest.memory_mib = either("memory_dynamic_max", "memory_static_max")?.div_ceil(MIB);
    let (most, used) = (vm.get("memory_static_max").number().unwrap_or(0) / MIB, guest.memory_mib);
    guest.memory_note = (most > used).then(|| {
        format!("memory_static_max: {most} MiB is ignored, using the dynamic maximum of {used} MiB")
    });
    Ok(())
}

fn settings(guest: &mut Description, vm: Value<'_, '_>) {
    let (platform, has) = (vm.get("platform"), |name: &str| vm.get(name).text().is_some());
    guest.is_hvm = match vm.get("domain_type").text().filter(|kind| *kind != "unspecified") {
        Some(kind) => kind == "hvm",
        None => has("HVM_boot_policy") || !(has("PV_bootloader") || has("PV_kernel")),
    };
    guest.is_uefi = vm.get("HVM_boot_params").get("firmware").text() == Some("uefi");
    let reason = "XCP-ng stores them in a format of its own".to_owned();
    guest.variables = Some(Storage::new(Place::Unreadable(reason), None));
    guest.is_windows = platform.get("device_id").text() == Some(WINDOWS_DEVICE_ID);
    guest.set_policies(|name| {
        let event = if name == "on_poweroff" { "shutdown" } else { name.trim_start_matches("on_") };
        vm.get(&format!("actions_after_{event}")).text().map(str::to_owned)
    });
    if guest.is_uefi && platform.get("secureboot").is_true() {
        guest.ignore_secure_boot();
    }
    if vm.get("VTPMs").items().next().is_some() {
        guest.ignore_tpm("XCP-ng stores its state in a format of its own");
    }
    if let Some(uuid) = vm.get("uuid").text().filter(|_| guest.is_hvm) {
        guest.set_uuid(uuid, SmbiosEncoding::XEN);
    }
    if let Some(seconds) = platform.get("timeoffset").text().filter(|seconds| *seconds != "0") {
        guest.notes.push(format!(
            "timeoffset: the clock's offset of {seconds} s is not imported; for local time, pass --clock-zone"
        ));
    }
    if vm.get("other_config").get("pci").text().is_some()
        || vm.get("VGPUs").items().next().is_some()
    {
        guest.problems.push("PCI passthrough and virtual GPUs are not supported".to_owned());
    }
    if vm.get("power_state").text() == Some("Suspended") {
        let problem = "the guest is suspended, so its disks are incomplete: shut it down, and export it again";
        guest.problems.push(problem.to_owned());
    }
    let kernel = ["PV_kernel", "PV_ramdisk", "PV_args"].into_iter().filter(|name| has(name));
    guest.ignore("", kernel);
}

/// `userdevice` is a number, or a name such as `xvda`.
fn xen_name(drive: Value<'_, '_>) -> Option<XenDisk> {
    let device = drive.get("userdevice").text().or_else(|| drive.get("device").text())?;
    match device.parse::<u8>() {
        Ok(place) => (place < 26).then(|| XenDisk::at(place)),
        Err(_) => super::xl::disk_name(device).ok(),
    }
}

fn disk(
    guest: &mut Description,
    drive: Value<'_, '_>,
    root: Value<'_, '_>,
    export: &Export,
) -> Result<(), String> {
    let name = xen_name(drive).ok_or("ova.xml: a disk has no userdevice from 0 to 25")?;
    let (label, id) = (name.to_string(), drive.get("VDI").text().unwrap_or_default());
    let image =
        objects(root, "VDI").into_iter().find(|(other, _)| *other == id).map(|(_, image)| image);
    if drive.get("type").text().is_some_and(|kind| !kind.eq_ignore_ascii_case("disk")) {
        let place = Place::Unreadable("an XVA has no CDs".to_owned());
        if let Some(image) = image {
            guest.add_medium(
                label,
                image.get("name_label").text().unwrap_or(id),
                Storage::new(place, Some("raw")),
            );
        }
        return Ok(());
    }
    let size = image.and_then(|image| image.get("virtual_size").number());
    let size = size.ok_or_else(|| format!("ova.xml: the disk {label} has no virtual_size"))?;
    let place = match export.disk(id, size) {
        _ if image.is_some_and(|image| image.get("sharable").is_true()) => {
            Place::Unreadable("it is shared with other guests".to_owned())
        }
        Ok(location) => Place::Known(location),
        Err(reason) => Place::Unreadable(reason),
    };
    guest.disks.push(SourceDisk {
        bus: Bus::Xen(label.clone(), name),
        label,
        serial: None,
        storage: Storage::new(place, Some("raw")),
        read_only: drive.get("mode").text() == Some("RO"),
        is_first_in_boot_order: drive.get("bootable").is_true(),
    });
    Ok(())
}

/// Its addresses are those of port locking, and those that xapi configures in the guest.
fn interface(guest: &mut Description, vif: Value<'_, '_>, root: Value<'_, '_>) {
    let lists = ["ipv4_allowed", "ipv6_allowed", "ipv4_addresses", "ipv6_addresses"];
    // xapi keeps each list in every mode, but applies it only in one.
    let applies = |list: &&str| match list.strip_suffix("_addresses") {
        Some(family) => vif.get(&format!("{family}_configuration_mode")).text() == Some("Static"),
        None => vif.get("locking_mode").text() == Some("locked"),
    };
    let (used, unused): (Vec<&str>, Vec<&str>) = lists.into_iter().partition(applies);
    let words = used.into_iter().flat_map(|list| vif.get(list).items()).filter_map(Value::text);
    let addresses: Vec<String> =
        words.filter_map(|word| word.split('/').next()).map(str::to_owned).collect();
    let prefix = format!("interface[{}]: ", guest.interfaces.len());
    if !addresses.is_empty() {
        guest.notes.push(format!("{prefix}the export gives it {}", addresses.join(", ")));
    }
    let is_network_disabled = objects(root, "network").into_iter().any(|(id, network)| {
        vif.get("network").text() == Some(id)
            && network.get("default_locking_mode").text() == Some("disabled")
    });
    let disconnected_by = match vif.get("locking_mode").text() {
        Some("disabled") => Some("locking_mode is disabled"),
        Some("network_default") if is_network_disabled => Some("default_locking_mode is disabled"),
        _ => None,
    };
    let unused = unused.into_iter().filter(|list| vif.get(list).items().next().is_some());
    guest.ignore(&prefix, unused.chain(vif.get("qos_algorithm_type").text()));
    let mac = vif.get("MAC").text().map(str::to_owned);
    guest.interfaces.push(SourceInterface {
        mac,
        addresses,
        disconnected_by,
        ..SourceInterface::default()
    });
}
