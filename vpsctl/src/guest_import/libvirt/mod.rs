//! Reads libvirt's domain XML (`formatdomain.html`): a stored definition, the output of `virsh
//! dumpxml`, or the status file of a running guest.

mod disk;
mod interface;
mod openstack;
mod pci;

use std::path::PathBuf;

use drover_proto::v1::Boot;
use drover_tpm_state::swtpm;
use drover_types::MIB;
use roxmltree::{Document, Node};

use super::description::{Description, Format, Place, SmbiosEncoding, Storage};
use super::xml::Element;
use crate::disk_copy::Location;

/// It has a directory for each guest's UUID.
const TPM_STATES: &str = "/var/lib/libvirt/swtpm";

/// Children of `<domain>` that are imported, or that concern only the host.
const SETTINGS_WITHOUT_NOTE: [&str; 16] = [
    "name",
    "uuid",
    "hwuuid",
    "memory",
    "currentMemory",
    "vcpu",
    "os",
    "features",
    "clock",
    "devices",
    "on_reboot",
    "on_crash",
    "on_poweroff",
    "pm",
    "resource",
    "seclabel",
];
/// Devices that are imported, or for which every domain has an equivalent.
const DEVICES_WITHOUT_NOTE: [&str; 14] = [
    "disk",
    "interface",
    "hostdev",
    "tpm",
    "emulator",
    "controller",
    "input",
    "video",
    "graphics",
    "serial",
    "console",
    "memballoon",
    "panic",
    "audio",
];

/// Reads a document whose root is `<domain>` or `<domstatus>`.
pub(super) fn read(document: &Document<'_>) -> Result<Description, String> {
    let domain = document.descendants().find(|node| node.name() == "domain");
    let domain = domain.ok_or("the XML has no <domain>")?;
    match domain.value("type") {
        None | Some("kvm" | "qemu") => {}
        Some("xen") => {
            return Err(
                "a Xen guest: convert its XML with virsh domxml-to-native xen-xl".to_owned()
            );
        }
        Some(other) => return Err(format!("<domain type='{other}'>; accepted: kvm and qemu")),
    }
    let mut guest = Description::new(Format::Libvirt);
    guest.name = domain.text_of("name").map(str::to_owned);
    guest.id.clone_from(&guest.name);
    size(&mut guest, domain)?;
    if let Some(uuid) = domain.text_of("hwuuid").or_else(|| domain.text_of("uuid")) {
        guest.set_uuid(uuid, SmbiosEncoding::QEMU);
    }
    // libvirt merges repeated elements, which generators append to their templates.
    for os in domain.all("os") {
        boot(&mut guest, os);
    }
    let mut hyper_v = domain.all("features").flat_map(|features| features.all("hyperv"));
    guest.is_windows = hyper_v.any(|features| {
        features.value("mode") == Some("passthrough")
            || features.elements().any(|feature| feature.value("state") == Some("on"))
    });
    if let Some(element) = domain.child("clock") {
        clock(&mut guest, element);
    }
    guest.set_policies(|name| domain.text_of(name).map(str::to_owned));
    let settings = domain.elements().map(Element::name);
    let mut ignored: Vec<_> =
        settings.filter(|name| !SETTINGS_WITHOUT_NOTE.contains(name)).collect();
    ignored.extend(devices(&mut guest, domain));
    guest.ignore("", ignored);
    Ok(guest)
}

fn size(guest: &mut Description, domain: Node<'_, '_>) -> Result<(), String> {
    guest.memory_mib = mebibytes(domain.child("memory").ok_or("the XML has no <memory>")?)?;
    if let Some(current) = domain.child("currentMemory").map(mebibytes).transpose()?
        && current < guest.memory_mib
    {
        let all = guest.memory_mib;
        guest.memory_note =
            Some(format!("currentMemory: {current} MiB is ignored, using all {all} MiB"));
    }
    if let Some(vcpu) = domain.child("vcpu") {
        let count = vcpu.value("current").or_else(|| vcpu.content()).unwrap_or_default();
        guest.vcpus =
            count.parse().map_err(|_| format!("vcpu: \"{count}\"; accepted: a number"))?;
    }
    Ok(())
}

/// A size in libvirt's units, rounded up.
fn mebibytes(size: Node<'_, '_>) -> Result<u64, String> {
    let (number, unit) = (size.content().unwrap_or_default(), size.value("unit").unwrap_or("KiB"));
    let lower = unit.to_lowercase();
    let factor = match lower.split_at_checked(1) {
        Some(("b", "" | "yte" | "ytes")) => Some(1),
        Some((prefix, suffix @ ("" | "ib" | "b"))) => "kmgt".find(prefix).map(|power| {
            let base: u64 = if suffix == "b" { 1000 } else { 1024 };
            base.pow(power as u32 + 1)
        }),
        _ => None,
    };
    let bytes = factor.and_then(|factor| number.parse::<u64>().ok()?.checked_mul(factor));
    bytes.map(|bytes| bytes.div_ceil(MIB)).ok_or_else(|| {
        format!("{}: \"{number}\" {unit}; accepted: a number, with a unit such as KiB", size.name())
    })
}

fn boot(guest: &mut Description, os: Node<'_, '_>) {
    if let Some(arch) =
        os.value_of("type", "arch").filter(|arch| !["x86_64", "i686"].contains(arch))
    {
        guest.problems.push(format!("arch: {arch}; accepted: x86_64"));
    }
    let loader = os.text_of("loader").unwrap_or_default().to_lowercase();
    guest.is_uefi |= os.value("firmware") == Some("efi")
        || os.value_of("loader", "type") == Some("pflash")
        || loader.contains("ovmf");
    guest.variables = guest.variables.take().or_else(|| disk::variables(os.child("nvram")?));
    let has_secure_boot = os.child("firmware").is_some_and(|firmware| {
        firmware.all("feature").any(|feature| {
            (feature.value("name"), feature.value("enabled")) == (Some("secure-boot"), Some("yes"))
        })
    });
    if has_secure_boot || os.value_of("loader", "secure") == Some("yes") {
        guest.ignore_secure_boot();
    }
    if let Some(kernel) = os.text_of("kernel") {
        let text = |name| os.text_of(name).unwrap_or_default().to_owned();
        let (initramfs, command_line) = (text("initrd"), text("cmdline"));
        guest.spec.boot =
            Some(Boot { kernel: kernel.to_owned(), initramfs, command_line, ..Boot::default() });
    }
    if os.all("boot").any(|boot| boot.value("dev") == Some("network")) {
        guest.notes.push("booting from the network is not supported".to_owned());
    }
}

fn clock(guest: &mut Description, clock: Node<'_, '_>) {
    guest.has_local_clock =
        [clock.value("offset"), clock.value("basis")].contains(&Some("localtime"));
    if clock.value("offset") == Some("timezone") {
        guest.spec.clock_zone = clock.value("timezone").unwrap_or_default().to_owned();
    }
    if let Some(seconds) = clock.value("adjustment").filter(|value| !["0", "reset"].contains(value))
    {
        guest.notes.push(format!("clock: the adjustment of {seconds} s is not imported"));
    }
}

/// Reads the devices, and returns the names of those that are ignored.
fn devices<'a>(guest: &mut Description, domain: Node<'a, '_>) -> Vec<&'a str> {
    let devices: Vec<_> = domain.all("devices").flat_map(Element::elements).collect();
    let all =
        |name: &'static str| devices.iter().copied().filter(move |device| device.name() == name);
    disk::read_all(guest, all("disk"), domain);
    let interfaces: Vec<_> = all("interface").collect();
    interface::read_all(guest, &interfaces, domain);
    if all("hostdev").next().is_some() {
        guest.problems.push("hostdev: device passthrough is not supported".to_owned());
    }
    match all("tpm").next().map(|tpm| tpm_state(tpm, domain)) {
        Some(Ok(path)) => {
            guest.tpm = Some(Storage::new(Place::Known(Location::Path(path)), Some("raw")));
        }
        Some(Err(reason)) => guest.ignore_tpm(reason),
        None => {}
    }
    let is_guest_agent =
        |device: Node<'_, '_>| device.value_of("target", "name") == Some("org.qemu.guest_agent.0");
    let others =
        devices.iter().copied().filter(|device| !is_guest_agent(*device)).map(Element::name);
    let mut ignored: Vec<_> = others.filter(|name| !DEVICES_WITHOUT_NOTE.contains(name)).collect();
    if all("graphics").any(|graphics| graphics.value("passwd").is_some()) {
        ignored.push("the VNC password");
    }
    ignored
}

/// The file with the permanent state of a `<tpm>`.
fn tpm_state(tpm: Node<'_, '_>, domain: Node<'_, '_>) -> Result<PathBuf, &'static str> {
    let backend = tpm.child("backend").filter(|backend| backend.value("type") == Some("emulator"));
    let backend = backend.ok_or("libvirt does not emulate it")?;
    if backend.value("version") == Some("1.2") {
        return Err("it is a TPM 1.2");
    }
    let folder = match (backend.value_of("source", "type"), backend.value_of("source", "path")) {
        (Some("file"), Some(path)) => return Ok(path.into()),
        (_, Some(path)) => PathBuf::from(path),
        (_, None) => {
            let uuid = domain.text_of("uuid").and_then(|uuid| uuid::Uuid::try_parse(uuid).ok());
            format!("{TPM_STATES}/{}/tpm2", uuid.ok_or("the XML has no valid <uuid>")?).into()
        }
    };
    Ok(folder.join(swtpm::PERMANENT_FILE))
}

/// The controllers of one type.
fn controllers<'a, 'b>(
    domain: Node<'a, 'b>,
    kind: &'static str,
) -> impl Iterator<Item = Node<'a, 'b>> {
    let all = domain.all("devices").flat_map(|devices| devices.all("controller"));
    all.filter(move |controller| controller.value("type") == Some(kind))
}

#[cfg(test)]
pub(super) mod tests;
