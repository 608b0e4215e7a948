//! Reads a Xen guest configuration, as `xl` and the older `xm` accept it.

mod disk;
mod file;

use drover_proto::v1::Boot;
use drover_types::decode_lines;

use super::description::{
    Bus, Description, Format, Place, SmbiosEncoding, SourceDisk, SourceInterface, Storage,
};
use crate::disk_copy::Location;
pub(super) use disk::name as disk_name;
use file::{Settings, Value};

/// Settings that need no note: they concern only the Xen host, or apply to every domain.
const SILENTLY_IGNORED: [&str; 12] = [
    "acpi",
    "apic",
    "arch",
    "bootloader",
    "builder",
    "device_model_version",
    "pae",
    "root",
    "seclabel",
    "type",
    "uuid",
    "xen_platform_pci",
];

/// Reads a configuration.
///
/// # Errors
/// The file is not text, or has a syntax error.
pub(crate) fn read(bytes: &[u8]) -> Result<Description, String> {
    let text = decode_lines(bytes);
    if text.contains('\0') {
        return Err("not a text file".to_owned());
    }
    let reader = Reader { settings: file::read(&text)?, guest: Description::new(Format::Xl) };
    Ok(reader.guest())
}

struct Reader {
    settings: Settings,
    guest: Description,
}

impl Reader {
    fn guest(mut self) -> Description {
        if self.list("pci").iter().any(|device| device != "0") {
            self.guest.problems.push("pci: PCI passthrough is not supported".to_owned());
        }
        self.guest.name = self.text("name");
        self.guest.id.clone_from(&self.guest.name);
        self.guest.memory_mib = self.number("memory").unwrap_or(128);
        self.no_more_than("maxmem", self.guest.memory_mib, "memory cannot be hot-plugged");
        self.guest.vcpus = self.number("vcpus").unwrap_or(1);
        self.no_more_than("maxvcpus", self.guest.vcpus, "vCPUs cannot be hot-plugged");
        let mut vifs: Vec<_> = self.list("vif").into_iter().zip(0_u32..).collect();
        vifs.sort_by_key(|(vif, position)| {
            let id =
                vif.split(',').find_map(|part| part.trim().strip_prefix("devid=")?.parse().ok());
            id.unwrap_or(*position)
        });
        for (vif, _) in vifs {
            self.interface(&vif);
        }
        self.disks();
        self.guest.is_hvm =
            self.text("type").or_else(|| self.text("builder")).as_deref() == Some("hvm");
        let uuid = self.settings.get("uuid").and_then(Value::text);
        if let Some(uuid) = uuid.filter(|_| self.guest.is_hvm) {
            self.guest.set_uuid(&uuid, SmbiosEncoding::XEN);
        }
        self.guest.is_uefi = [self.text("firmware"), self.text("bios")]
            .iter()
            .flatten()
            .any(|name| name == "uefi" || name.to_lowercase().contains("ovmf"));
        self.guest.spec.boot = Some(self.kernel());
        let actions = ["on_reboot", "on_crash", "on_poweroff"].map(|name| (name, self.text(name)));
        self.guest.set_policies(|name| actions.iter().find(|action| action.0 == name)?.1.clone());
        self.guest.has_viridian = self.settings.remove("viridian").is_some();
        let rest = self.settings.keys().map(String::as_str);
        self.guest.ignore("", rest.filter(|name| !SILENTLY_IGNORED.contains(name)));
        self.guest
    }

    fn text(&mut self, name: &str) -> Option<String> {
        let value = self.settings.remove(name)?;
        let text = value.text().filter(|text| !text.trim().is_empty());
        if text.is_none() && !matches!(&value, Value::Text(_)) {
            self.guest.problems.push(format!("{name}: accepted: a string"));
        }
        text.map(|text| text.trim().to_owned())
    }

    fn list(&mut self, name: &str) -> Vec<String> {
        match self.settings.remove(name) {
            None => vec![],
            Some(Value::List(values)) => values.iter().filter_map(Value::text).collect(),
            Some(value) => value.text().into_iter().collect(),
        }
    }

    fn number(&mut self, name: &str) -> Option<u64> {
        let text = self.text(name)?;
        let number = text.parse().ok();
        if number.is_none() {
            self.guest.problems.push(format!("{name}: \"{text}\"; accepted: a number"));
        }
        number
    }

    fn no_more_than(&mut self, name: &str, now: u64, why: &str) {
        if let Some(most) = self.number(name).filter(|most| *most != now) {
            self.guest.notes.push(format!("{name}: {most} is ignored, using {now}: {why}"));
        }
    }

    fn interface(&mut self, vif: &str) {
        let prefix = format!("vif[{}]: ", self.guest.interfaces.len());
        let (mut interface, mut others) = (SourceInterface::default(), Vec::new());
        for part in vif.split(',').map(str::trim).filter(|part| !part.is_empty()) {
            let (name, value) = part.split_once('=').unwrap_or((part, ""));
            match (name.trim(), value.trim()) {
                ("mac", value) => interface.mac = Some(value.to_owned()),
                // Open vSwitch's script takes `BRIDGE:VLAN:VLAN` for a trunk.
                ("bridge", value) if value.contains(':') => self.guest.refuse_trunk(&prefix),
                ("vlan", value) if value.contains(['/', '-']) => self.guest.refuse_trunk(&prefix),
                ("vlan", value) => interface.vlan = Some(value.trim_end_matches('p').to_owned()),
                ("bridge", value) => interface.bridge = Some(value.to_owned()),
                ("ip", value) => interface.addresses.extend(value.split_whitespace().map(Into::into)),
                ("script", script) if !script.ends_with("vif-bridge") => self.guest.notes.push(format!(
                    "{prefix}script={script} is not run: the interface joins a bridge, on which \
                     the guest's gateway must be reachable"
                )),
                // These only concern Xen's host and its emulated cards.
                ("type" | "model" | "vifname" | "script" | "backend" | "devid", _) => {}
                (name, _) => others.push(name),
            }
        }
        self.guest.ignore(&prefix, others);
        self.guest.interfaces.push(interface);
    }

    fn disks(&mut self) {
        let mut disks: Vec<disk::XlDisk> = Vec::new();
        for (index, text) in self.list("disk").iter().enumerate() {
            match disk::read(text) {
                Ok(disk) if disk.is_cdrom && disk.target.is_empty() => {}
                Ok(disk) if disk.is_cdrom => {
                    let place = Place::Known(Location::Path(disk.target.clone().into()));
                    self.guest.add_medium(
                        disk.device,
                        &disk.target,
                        Storage::new(place, Some("raw")),
                    );
                }
                Ok(disk) => {
                    let names: Vec<_> = disks.iter().map(|other| other.name).collect();
                    match disk.name.check_beside(&names) {
                        Ok(()) => disks.push(disk),
                        Err(rejection) => self
                            .guest
                            .problems
                            .push(rejection.at(format!("disk[{index}]")).to_string()),
                    }
                }
                Err(wrong) => self.guest.problems.push(format!("disk[{index}]: {wrong}")),
            }
        }
        // Partitions stay in their order: as for pygrub, the first one has the kernel.
        disks.sort_by_key(|disk| disk.name.letter());
        self.guest.disks.extend(disks.into_iter().map(|disk| SourceDisk {
            label: disk.name.to_string(),
            bus: Bus::Xen(disk.device, disk.name),
            serial: None,
            storage: Storage::new(
                Place::Known(Location::Path(disk.target.into())),
                Some(&disk.format),
            ),
            read_only: disk.read_only,
            is_first_in_boot_order: false,
        }));
    }

    /// A kernel on the node, or the one on the first disk.
    fn kernel(&mut self) -> Boot {
        let kernel = self.text("kernel").unwrap_or_default();
        let initramfs = self.text("ramdisk").or_else(|| self.text("initrd")).unwrap_or_default();
        let root =
            self.text("root").map(|root| format!("root={}", root.trim_start_matches("root=")));
        let (extra, cmdline) = (self.text("extra"), self.text("cmdline"));
        let file = kernel.rsplit('/').next().unwrap_or_default();
        if ["grub", "pvboot", "hvmloader"].iter().any(|name| file.contains(name)) {
            if let Some(arguments) = cmdline.or(extra) {
                self.guest.notes.push(format!(
                    "\"{arguments}\" is ignored: it is meant for {kernel}, which is not run; \
                     the kernel on the first disk is booted instead"
                ));
            }
            return Boot::default();
        }
        if kernel.is_empty() {
            // The disk's own boot entry names the root filesystem.
            let command_line = rename_disks(&cmdline.or(extra).unwrap_or_default());
            return Boot { command_line, ..Boot::default() };
        }
        let joined = || [root, extra].into_iter().flatten().collect::<Vec<_>>().join(" ");
        let command_line = rename_disks(&cmdline.unwrap_or_else(joined));
        Boot { kernel, initramfs, command_line, ..Boot::default() }
    }
}

/// `root=/dev/hda2` becomes `root=/dev/xvda2`, and likewise `resume=` and other parameters.
fn rename_disks(command_line: &str) -> String {
    let rename = |word: &str| {
        let (key, device) = word.split_once("=/dev/")?;
        Some(format!("{key}=/dev/{}", disk::name(device).ok()?))
    };
    let words = command_line.split(' ').map(|word| rename(word).unwrap_or_else(|| word.to_owned()));
    words.collect::<Vec<_>>().join(" ")
}

#[cfg(test)]
pub(super) mod tests;
