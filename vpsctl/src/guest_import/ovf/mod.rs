//! Reads an OVF descriptor (DMTF DSP0243), alone or in an OVA, with the extensions that VMware,
//! VirtualBox and XenCenter use for firmware, boot order, UUIDs and MAC addresses.

mod disks;
mod package;

use std::path::Path;

use drover_types::MIB;
use roxmltree::{Document, Node};

use super::description::{Description, Format, SmbiosEncoding, SourceInterface};
use super::fingerprint;
use super::xml::{self, Element};
use crate::disk_copy::Container;
use package::Package;

/// Values of `ResourceType` (`CIM_ResourceAllocationSettingData`).
mod resource {
    pub(super) const PROCESSOR: &str = "3";
    pub(super) const MEMORY: &str = "4";
    pub(super) const IDE: &str = "5";
    pub(super) const ETHERNET: &str = "10";
    /// A disk drive, XenCenter's storage extent, and the logical disk of OVF 2.
    pub(super) const DISKS: [&str; 3] = ["17", "19", "31"];
    /// Floppy, CD and DVD drives.
    pub(super) const DRIVES: [&str; 3] = ["14", "15", "16"];
    /// Controllers of IDE, SCSI, SATA and USB, and the graphics card.
    pub(super) const WITHOUT_NOTE: [&str; 5] = [IDE, "6", "20", "23", "24"];
}

/// VMware's first virtual hardware with SMBIOS 2.7.
const VMWARE_SMBIOS_2_7: u32 = 13;

/// Reads an OVA.
pub(super) fn read_archive(archive: Container, path: &Path) -> Result<Description, String> {
    let (package, name) = Package::open(archive)?;
    let text = package.text(&name)?;
    let guest = read(&xml::parse(&text)?, &package, &name)?;
    Ok(Description { fingerprint: Some(fingerprint(&text, path)), ..guest })
}

/// Reads the descriptor at `path`, whose disks lie next to it.
pub(super) fn read_folder(document: &Document<'_>, path: &Path) -> Result<Description, String> {
    let package = Package::Folder(path.parent().unwrap_or(path).to_owned());
    let guest = read(document, &package, &path.file_name().unwrap_or_default().to_string_lossy())?;
    Ok(Description { fingerprint: Some(fingerprint(document.input_text(), path)), ..guest })
}

fn read(
    document: &Document<'_>,
    package: &Package,
    descriptor: &str,
) -> Result<Description, String> {
    let envelope = document.root_element();
    let systems: Vec<_> = named(envelope, "VirtualSystem").collect();
    let [system] = systems[..] else {
        return Err(format!("the OVF has {} virtual systems; accepted: one", systems.len()));
    };
    let hardware =
        system.child("VirtualHardwareSection").ok_or("the OVF has no VirtualHardwareSection")?;
    let mut guest = Description::new(Format::Ovf);
    guest.name = system.text_of("Name").or_else(|| system.value("id")).map(str::to_owned);
    package.verify(descriptor)?;
    let items: Vec<_> = items(envelope, hardware).collect();
    let (mut ignored, mut adapters) = (Vec::new(), Vec::new());
    for item in items.iter().copied() {
        match kind(item) {
            resource::PROCESSOR => guest.vcpus = quantity(item)?,
            resource::MEMORY => {
                let unit = item.text_of("AllocationUnits").unwrap_or("byte * 2^20");
                guest.memory_mib = bytes(quantity(item)?, unit)?.div_ceil(MIB);
            }
            resource::ETHERNET => adapters.push(item),
            _ if disks::is_storage(item) => {}
            kind if resource::WITHOUT_NOTE.contains(&kind) => {}
            kind => ignored.push(
                item.text_of("ElementName").or_else(|| item.text_of("Caption")).unwrap_or(kind),
            ),
        }
    }
    interfaces(&mut guest, &adapters, system);
    system_settings(&mut guest, system);
    smbios_uuid(&mut guest, system);
    disks::read_all(&mut guest, envelope, &items, package)?;
    ignored.extend(named(system, "Property").next().map(|_| "the OVF properties"));
    guest.ignore("", ignored);
    Ok(guest)
}

fn kind<'a>(item: Node<'a, '_>) -> &'a str {
    item.text_of("ResourceType").unwrap_or_default()
}

fn number(item: Node<'_, '_>, name: &str) -> Option<u32> {
    item.text_of(name)?.parse().ok()
}

fn named<'a, 'b>(within: Node<'a, 'b>, name: &'static str) -> impl Iterator<Item = Node<'a, 'b>> {
    within.descendants().filter(move |node| node.name() == name)
}

/// The hardware of the default deployment option, without the items that only state a range.
fn items<'a, 'b>(
    envelope: Node<'a, 'b>,
    hardware: Node<'a, 'b>,
) -> impl Iterator<Item = Node<'a, 'b>> {
    let options =
        envelope.all("DeploymentOptionSection").flat_map(|section| section.all("Configuration"));
    let chosen = options.min_by_key(|option| option.value("default") != Some("true"));
    let chosen = chosen.and_then(|option| option.value("id"));
    hardware.elements().filter(move |item| {
        item.name().ends_with("Item")
            && matches!(item.value("bound"), None | Some("normal"))
            && item
                .value("configuration")
                .is_none_or(|ids| ids.split(' ').any(|id| Some(id) == chosen))
    })
}

fn quantity(item: Node<'_, '_>) -> Result<u64, String> {
    let text = item.text_of("VirtualQuantity").unwrap_or_default();
    text.parse().map_err(|_| format!("VirtualQuantity: \"{text}\"; accepted: a number"))
}

fn bytes(quantity: u64, unit: &str) -> Result<u64, String> {
    let power = match unit.replace(' ', "").to_lowercase().as_str() {
        "byte" => Some(0),
        "kilobytes" | "kb" => Some(10),
        "megabytes" | "mb" => Some(20),
        "gigabytes" | "gb" => Some(30),
        other => other.strip_prefix("byte*2^").and_then(|power| power.parse().ok()),
    };
    let factor = power.and_then(|power| 1_u64.checked_shl(power));
    let factor = factor.ok_or_else(|| {
        format!("AllocationUnits: \"{unit}\"; accepted: a unit such as byte * 2^20")
    })?;
    Ok(quantity.saturating_mul(factor))
}

fn interfaces(guest: &mut Description, items: &[Node<'_, '_>], system: Node<'_, '_>) {
    let mut adapters =
        named(system, "Adapter").filter(|adapter| adapter.value("enabled") == Some("true"));
    let mut found = Vec::new();
    for item in items.iter().copied() {
        let adapter = adapters.next();
        let in_virtual_box = adapter.and_then(|adapter| adapter.value("MACAddress"));
        let model = adapter.and_then(|adapter| adapter.value("type"));
        let model = model.or_else(|| item.text_of("ResourceSubType")).map(drover_types::to_line);
        let mac = item.text_of("Address").or(in_virtual_box).map(|mac| {
            let digits: Vec<char> = mac.chars().filter(|letter| !":-".contains(*letter)).collect();
            digits.chunks(2).map(String::from_iter).collect::<Vec<_>>().join(":")
        });
        let is_false = |value: Option<&str>| matches!(value, Some("false" | "0"));
        let disconnected_by = if is_false(adapter.and_then(|adapter| adapter.value("cable"))) {
            Some("cable=\"false\"")
        } else {
            is_false(item.text_of("AutomaticAllocation")).then_some("AutomaticAllocation is false")
        };
        found.push((
            number(item, "AddressOnParent"),
            SourceInterface { mac, model, disconnected_by, ..SourceInterface::default() },
        ));
    }
    found.sort_by_key(|(address, _)| address.ok_or(()));
    guest.interfaces = found.into_iter().map(|(_, interface)| interface).collect();
    // An OVF does not state which PCI addresses its adapters had.
    guest.is_interface_order_known = false;
}

/// A value in XenCenter's list such as `order=cd;firmware=uefi`.
fn in_xen_center<'a>(system: Node<'a, '_>, list: &str, key: &str) -> Option<&'a str> {
    let mut lists = named(system, "VirtualSystemOtherConfigurationData");
    let text = lists.find(|data| data.value("Name") == Some(list))?.text_of("Value")?;
    text.split(';').find_map(|pair| pair.trim().strip_prefix(key)?.strip_prefix('='))
}

/// VMware exports its UUID only on request.
fn smbios_uuid(guest: &mut Description, system: Node<'_, '_>) {
    let mut settings = named(system, "Config").chain(named(system, "ExtraConfig"));
    let in_vmware =
        settings.find(|config| matches!(config.value("key"), Some("uuid" | "uuid.bios")));
    if let Some(uuid) = in_vmware.and_then(|config| config.value("value")) {
        let kinds = named(system, "VirtualSystemType").filter_map(Element::content);
        let mut versions = kinds.filter_map(|kind| kind.rsplit_once("vmx-")?.1.parse().ok());
        let is_before_2_6 = !versions.any(|version: u32| version >= VMWARE_SMBIOS_2_7);
        guest.set_uuid(uuid, SmbiosEncoding { is_little_endian: false, is_before_2_6 });
    } else if let Some(machine) = named(system, "Machine").next()
        && let Some(uuid) = machine.value_of("Hardware", "uuid").or_else(|| machine.value("uuid"))
    {
        // VirtualBox has SMBIOS 2.5, and this setting since its version 6.1.
        let is_little_endian = named(machine, "SmbiosUuidLittleEndian")
            .any(|setting| setting.value("enabled") == Some("true"));
        guest.set_uuid(uuid, SmbiosEncoding { is_little_endian, is_before_2_6: true });
    }
}

fn system_settings(guest: &mut Description, system: Node<'_, '_>) {
    let in_vmware = |key| {
        named(system, "Config").find(|config| config.value("key") == Some(key))?.value("value")
    };
    let firmware =
        in_vmware("firmware").or_else(|| named(system, "Firmware").next()?.value("type"));
    guest.is_uefi = firmware.is_some_and(|name| name.to_lowercase().starts_with("efi"))
        || in_xen_center(system, "HVM_boot_params", "firmware") == Some("uefi");
    guest.is_from_xen = named(system, "VirtualSystemOtherConfigurationData").next().is_some();
    let is_paravirtualized = named(system, "VirtualSystemType")
        .any(|kind| kind.content().is_some_and(|kind| kind.starts_with("xen-")));
    guest.is_hvm = guest.is_from_xen && !is_paravirtualized;
    if ["bootOptions.efiSecureBootEnabled", "uefi.secureBoot.enabled"]
        .map(in_vmware)
        .contains(&Some("true"))
        || in_xen_center(system, "platform", "secureboot") == Some("true")
    {
        guest.ignore_secure_boot();
    }
    guest.is_windows = system.child("OperatingSystemSection").is_some_and(|section| {
        let names =
            [section.value("osType"), section.text_of("OSType"), section.text_of("Description")];
        names
            .iter()
            .flatten()
            .map(|name| name.to_lowercase())
            .any(|name| name.starts_with("win") || name.contains("windows"))
    });
    guest.has_local_clock = guest.is_windows;
}

#[cfg(test)]
pub(super) mod tests;
