//! Reads the configuration of a Proxmox VE virtual machine (`qm.conf(5)`): lines of `key: value`,
//! followed by a section for each snapshot and for pending changes.

mod firewall;
mod macros;
mod rules;
mod storage;

use std::collections::BTreeMap;
use std::path::Path;

use drover_proto::v1::RestartPolicy;
use drover_types::{decode_lines, to_line};
use percent_encoding::percent_decode_str;

use super::description::{
    Bus, Description, Format, PciAddress, SmbiosEncoding, SourceDisk, SourceInterface, Storage,
    qemu_ata_serial,
};
use super::read_beginning;
use firewall::Firewall;
use storage::Storages;

/// The prefixes of the disks' keys, in the order in which the disks are imported.
const BUSES: [&str; 4] = ["virtio", "scsi", "sata", "ide"];
/// Settings that concern only the host, or for which every domain has an equivalent.
const WITHOUT_NOTE: [&str; 14] = [
    "acpi", "agent", "digest", "hotplug", "kvm", "machine", "meta", "numa", "parent", "scsihw",
    "serial0", "tablet", "vga", "vmgenid",
];
/// The same for the options of a disk.
const DISK_OPTIONS_WITHOUT_NOTE: [&str; 13] = [
    "", "file", "volume", "format", "media", "ro", "size", "aio", "cache", "discard", "iothread",
    "ssd", "serial",
];
/// The slot of `net0`; those of `net1` to `net5` follow (`PVE/QemuServer/PCI.pm`).
const FIRST_INTERFACE_SLOT: u32 = 18;
/// Later interfaces are behind the bridge `pci.1`, from its slot 1.
const LAST_ON_FIRST_BUS: u32 = 5;
/// The bus behind the bridge `pci.0` of a Q35 machine, as the guest numbers it.
const Q35_BUS: u32 = 6;

/// The key and value of a line.
pub(super) fn setting(line: &str) -> Option<(&str, &str)> {
    let (key, value) = line.split_once(':')?;
    let is_key = |letter: char| {
        letter.is_ascii_lowercase() || letter.is_ascii_digit() || "_-".contains(letter)
    };
    (!key.is_empty() && key.chars().all(is_key)).then(|| (key, value.trim()))
}

/// The files that supplement a VM's configuration.
#[derive(Debug, Default)]
pub(super) struct Files {
    storages: Storages,
    firewall: Firewall,
    /// The configuration with its sections, which `qm config` omits.
    complete: String,
}

impl Files {
    /// For the output of `qm config`, whose VM has the file `path`. `pvesm` finds its volumes.
    pub(super) fn of_listed(path: &Path) -> Self {
        let complete = decode_lines(&read_beginning(path).unwrap_or_default());
        Self { complete, firewall: Firewall::near(path, number_of(path)), ..Self::default() }
    }
}

fn number_of(path: &Path) -> Option<u32> {
    path.file_stem()?.to_str()?.parse().ok()
}

/// The text of the nearest file with this name in or above the directory of a VM's configuration.
/// That is `qemu-server`, or `nodes/NODE/qemu-server`.
fn text_near(configuration: &Path, name: &str) -> String {
    let path = std::path::absolute(configuration).unwrap_or_default();
    let mut folders = path.ancestors().skip(1).take(4);
    let bytes = folders.find_map(|folder| read_beginning(&folder.join(name)).ok());
    decode_lines(&bytes.unwrap_or_default())
}

/// The lines of a section such as `[special:cloudinit]`, without comments.
fn section<'a>(text: &'a str, title: &str) -> Vec<&'a str> {
    let mut is_inside = false;
    let lines = text.lines().map(|line| line.split('#').next().unwrap_or_default().trim());
    let lines = lines.filter(|line| match line.strip_prefix('[') {
        Some(rest) => {
            is_inside = is_title(rest, title);
            false
        }
        None => is_inside && !line.is_empty(),
    });
    lines.collect()
}

/// Whether a line, after its opening bracket, begins the section with this title.
fn is_title(rest: &str, title: &str) -> bool {
    let words = rest.split(']').next().unwrap_or_default().split_whitespace();
    words.collect::<Vec<_>>().join(" ").eq_ignore_ascii_case(title)
}

/// Reads the text of a file such as `/etc/pve/qemu-server/100.conf`.
pub(super) fn read_file(text: &str, path: &Path) -> Result<Description, String> {
    let from_volume =
        || text.split("vm-").skip(1).find_map(|rest| rest.split_once("-disk-")?.0.parse().ok());
    let id = number_of(path).or_else(from_volume);
    let storages = Storages::parse(&text_near(path, "storage.cfg"));
    read(text, id, &Files { storages, firewall: Firewall::near(path, id), ..Files::default() })
}

/// Reads the configuration of the virtual machine with the number `id`.
pub(super) fn read(text: &str, id: Option<u32>, files: &Files) -> Result<Description, String> {
    let mut guest = Description::new(Format::Proxmox);
    let mut settings = BTreeMap::new();
    let lines = text.lines().map(str::trim).zip(1..);
    let lines = lines.filter(|(line, _)| !line.is_empty() && !line.starts_with('#'));
    for (line, number) in lines.take_while(|(line, _)| !line.starts_with('[')) {
        let (key, value) =
            setting(line).ok_or_else(|| format!("line {number}: accepted: KEY: VALUE"))?;
        settings.insert(key, value);
    }
    if settings.contains_key("rootfs") {
        return Err("an LXC container; accepted: a virtual machine".to_owned());
    }
    for section in text.lines().filter_map(|line| line.trim().strip_prefix('[')?.strip_suffix(']'))
    {
        match section {
            "PENDING" => guest.notes.push("pending changes are not imported".to_owned()),
            _ if section.starts_with("special:") => {}
            _ => guest.notes.push(format!("the snapshot {section} is not imported")),
        }
    }
    // `qm config` prints no sections.
    if let Some(snapshot) =
        settings.get("parent").filter(|name| !text.contains(&format!("[{name}]")))
    {
        guest.notes.push(format!("snapshots, such as {snapshot}, are not imported"));
    }
    guest.id = id.map(|id| id.to_string());
    let drive = [text, &files.complete].map(|text| section(text, "special:cloudinit")).concat();
    let on_drive = drive.into_iter().filter_map(setting).collect();
    Ok(Reader { settings, on_drive, files, guest }.guest())
}

/// A value of the form `first,key=value,...`. An option without a key has the key "".
struct Options<'a>(Vec<(&'a str, &'a str)>);

impl<'a> Options<'a> {
    fn of(value: &'a str) -> Self {
        let parts = value.split(',').filter(|part| !part.is_empty());
        Self(parts.map(|part| part.split_once('=').unwrap_or(("", part))).collect())
    }

    /// The value of the first option that has one of these keys.
    fn get(&self, keys: &[&str]) -> Option<&'a str> {
        self.0.iter().find(|(key, _)| keys.contains(key)).map(|(_, value)| *value)
    }
}

struct Reader<'a> {
    /// The settings that have not been read yet.
    settings: BTreeMap<&'a str, &'a str>,
    /// The values that the cloud-init drive still has, of the settings that changed after it was made.
    on_drive: BTreeMap<&'a str, &'a str>,
    files: &'a Files,
    guest: Description,
}

impl<'a> Reader<'a> {
    fn guest(mut self) -> Description {
        let numbered = self.guest.id.as_ref().map(|id| format!("vm-{id}"));
        self.guest.name = self.settings.remove("name").map(str::to_owned).or(numbered);
        self.refuse_unsupported();
        self.guest.memory_mib = self.number("memory").unwrap_or(512);
        let present =
            self.number("sockets").unwrap_or(1).saturating_mul(self.number("cores").unwrap_or(1));
        self.guest.vcpus = self.number("vcpus").unwrap_or(present);
        if let Some(cores) =
            self.settings.get("cpulimit").and_then(|cores| cores.parse::<f64>().ok())
        {
            self.guest.spec.cpu_cap_percent = (cores * 100.0).round() as u32;
            self.settings.remove("cpulimit");
        }
        self.guest.is_windows =
            self.settings.remove("ostype").is_some_and(|system| system.starts_with('w'));
        let local_time = self.settings.remove("localtime");
        self.guest.has_local_clock = local_time.map_or(self.guest.is_windows, |value| value == "1");
        self.guest.autostarts = self.settings.remove("onboot") == Some("1");
        if self.settings.remove("reboot") == Some("0") {
            self.guest.spec.set_on_reboot(RestartPolicy::Stop);
        }
        if let Some(tags) = self.settings.remove("tags") {
            self.guest
                .spec
                .labels
                .insert("tags".to_owned(), to_line(&tags.replace([';', ' '], ",")));
        }
        self.firmware();
        self.disks();
        let mut filtered = Vec::new();
        for (number, value) in self.take_numbered("net") {
            self.interface(number, value);
            filtered.push((number, !Options::of(value).get(&["firewall"]).is_none_or(is_off)));
        }
        rules::import(&self.files.firewall, &filtered, &mut self.guest);
        let rest = self.settings.keys().copied().filter(|key| !WITHOUT_NOTE.contains(key));
        self.guest.ignore("", rest);
        self.guest
    }

    fn refuse_unsupported(&mut self) {
        if !self.take_numbered("hostpci").is_empty() {
            self.guest.problems.push("hostpci: PCI passthrough is not supported".to_owned());
        }
        if let Some(arch) = self.settings.remove("arch").filter(|arch| *arch != "x86_64") {
            self.guest.problems.push(format!("arch: {arch}; accepted: x86_64"));
        }
        if self.settings.remove("template") == Some("1") {
            self.guest
                .problems
                .push("a template: import its disk with vpsctl image import".to_owned());
        }
        match self.settings.remove("lock") {
            Some("suspended") => {
                self.guest.problems.push("the guest is hibernated: resume it first".to_owned())
            }
            Some(task) => {
                self.guest.problems.push(format!("lock: {task}: wait until that task has ended"))
            }
            None => {}
        }
    }

    fn number(&mut self, key: &str) -> Option<u64> {
        let value = self.settings.remove(key)?;
        let number =
            Options::of(value).get(&["", "current"]).and_then(|number| number.parse().ok());
        if number.is_none() {
            self.guest.problems.push(format!("{key}: \"{value}\"; accepted: a number"));
        }
        number
    }

    /// Removes settings such as `net0` and `net1`, and returns them in the order of their numbers.
    fn take_numbered(&mut self, prefix: &str) -> BTreeMap<u32, &'a str> {
        let mut taken = BTreeMap::new();
        self.settings.retain(|key, value| {
            let number = key.strip_prefix(prefix).and_then(|number| number.parse().ok());
            taken.extend(number.map(|number: u32| (number, *value)));
            number.is_none()
        });
        taken
    }

    fn firmware(&mut self) {
        self.guest.is_uefi = self.settings.remove("bios") == Some("ovmf");
        if let Some(options) = self.settings.remove("efidisk0").map(Options::of) {
            self.guest.variables = Some(self.storage(&options));
            if self.guest.is_uefi && options.get(&["pre-enrolled-keys"]) == Some("1") {
                self.guest.ignore_secure_boot();
            }
        }
        match self.settings.remove("tpmstate0").map(Options::of) {
            Some(options) if options.get(&["version"]) == Some("v2.0") => {
                self.guest.tpm = Some(self.storage(&options));
            }
            Some(_) => self.guest.ignore_tpm("it is a TPM 1.2"),
            None => {}
        }
        if let Some(options) = self.settings.remove("smbios1").map(Options::of) {
            if let Some(uuid) = options.get(&["uuid"]) {
                self.guest.set_uuid(uuid, SmbiosEncoding::QEMU);
            }
            let keys = options.0.iter().map(|(key, _)| *key);
            self.guest.ignore("smbios1: ", keys.filter(|key| !["uuid", "base64"].contains(key)));
        }
    }

    fn is_q35(&self) -> bool {
        self.settings.get("machine").is_some_and(|machine| machine.contains("q35"))
    }

    /// A disk's controller, and the identifier that QEMU gives it if it has no `serial`
    /// (`PVE/QemuServer/DriveDevice.pm`).
    fn attachment(&self, prefix: &str, number: u64) -> (Bus, Option<String>) {
        let ata = |bus, place| (bus, Some(qemu_ata_serial(place)));
        match (prefix, self.is_q35()) {
            ("virtio", _) => (Bus::Virtio, None),
            // Its IDE disks are on the ports of the chipset's AHCI, in the order 0, 2, 1, 3.
            ("ide", true) => ata(Bus::Sata, 2 * (number / 2 + number % 2 * 2)),
            ("ide", false) => ata(Bus::Ide, number),
            // The chipset's six ports or two channels come first.
            ("sata", is_q35) => ata(Bus::Sata, 2 * (number + if is_q35 { 6 } else { 2 })),
            _ => {
                let model = self.settings.get("scsihw").unwrap_or(&"lsi");
                let is_virtio = model.starts_with("virtio");
                let bus = if is_virtio { Bus::VirtioScsi } else { Bus::Other((*model).to_owned()) };
                (bus, Some(format!("drive-scsi{number}")))
            }
        }
    }

    /// The address of an interface in the guest.
    fn pci_address(&self, number: u32) -> PciAddress {
        let first = if self.is_q35() { Q35_BUS } else { 0 };
        if number <= LAST_ON_FIRST_BUS {
            return PciAddress { bus: first, slot: FIRST_INTERFACE_SLOT + number, function: 0 };
        }
        // On i440FX, the bridge of the single controllers has a lower slot than `pci.1`.
        let is_second = first == 0 && self.settings.get("scsihw") == Some(&"virtio-scsi-single");
        let bus = first + 1 + u32::from(is_second);
        PciAddress { bus, slot: number - LAST_ON_FIRST_BUS, function: 0 }
    }

    fn storage(&self, options: &Options<'_>) -> Storage {
        let storage = self.files.storages.locate(volume(options), options.get(&["format"]));
        Storage { capacity: options.get(&["size"]).and_then(size_bytes).unwrap_or(0), ..storage }
    }

    fn disks(&mut self) {
        let mut seeds = Vec::new();
        for prefix in BUSES {
            for (number, value) in self.take_numbered(prefix) {
                let (label, options) = (format!("{prefix}{number}"), Options::of(value));
                let (bus, implicit_serial) = self.attachment(prefix, number.into());
                let serial = options.get(&["serial"]).map(percent_decode_str);
                let disk = SourceDisk {
                    label,
                    bus,
                    serial: serial.map(|text| text.decode_utf8_lossy().into()).or(implicit_serial),
                    storage: self.storage(&options),
                    read_only: options.get(&["ro"]) == Some("1"),
                    is_first_in_boot_order: false,
                };
                match volume(&options) {
                    "none" => {}
                    name if is_cloud_init(name) => {
                        seeds.push(SourceDisk::seed(disk.label, disk.storage))
                    }
                    name if options.get(&["media"]) == Some("cdrom") => {
                        self.guest.add_medium(disk.label, name, disk.storage);
                    }
                    _ => {
                        let keys = options.0.iter().map(|(key, _)| *key);
                        let others = keys.filter(|key| !DISK_OPTIONS_WITHOUT_NOTE.contains(key));
                        self.guest.ignore(&format!("disk {}: ", disk.label), others);
                        self.guest.disks.push(disk);
                    }
                }
            }
        }
        // Before Proxmox VE 6.3, `boot` had a letter for each kind of device, and `bootdisk` the disk.
        let order = self.settings.remove("boot").and_then(|boot| Options::of(boot).get(&["order"]));
        let boot_disk = self.settings.remove("bootdisk");
        let mut order = order.or(boot_disk).unwrap_or_default().split(';');
        let disks = &mut self.guest.disks;
        if let Some(booted) =
            order.find_map(|label| disks.iter().position(|disk| disk.label == label))
        {
            disks[booted].is_first_in_boot_order = true;
        }
        disks.extend(seeds);
    }

    fn interface(&mut self, number: u32, value: &str) {
        let prefix = format!("interface[{}]: ", self.guest.interfaces.len());
        let (mut interface, mut others) = (SourceInterface::default(), Vec::new());
        for (key, value) in Options::of(value).0 {
            match key {
                "bridge" => interface.bridge = Some(value.to_owned()),
                "tag" => interface.vlan = Some(value.to_owned()),
                "trunks" => self.guest.refuse_trunk(&prefix),
                "" | "model" => interface.model = Some(value.to_owned()),
                "macaddr" => interface.mac = Some(value.to_owned()),
                _ if value.matches(':').count() == 5 => {
                    (interface.model, interface.mac) =
                        (Some(key.to_owned()), Some(value.to_owned()));
                }
                "link_down" => interface.disconnected_by = (!is_off(value)).then_some("link_down"),
                "firewall" | "queues" => {}
                _ => others.push(key),
            }
        }
        interface.addresses = self.addresses(number, &prefix);
        interface.pci = Some(self.pci_address(number));
        self.guest.ignore(&prefix, others);
        self.guest.interfaces.push(interface);
    }

    /// The addresses of an interface in the cloud-init settings, on their drive, and in the firewall.
    fn addresses(&mut self, number: u32, prefix: &str) -> Vec<String> {
        let key = format!("ipconfig{number}");
        let mut addresses = static_addresses(self.settings.remove(key.as_str()));
        for old in static_addresses(self.on_drive.get(key.as_str()).copied()) {
            if !addresses.contains(&old) {
                self.guest.notes.push(format!(
                    "{prefix}{old} is imported too, because the cloud-init drive still has it; to drop \
                     it, stop and start the guest on Proxmox first"
                ));
                addresses.push(old);
            }
        }
        let (permitted, unread) = self.files.firewall.permitted(number);
        let set = format!("{prefix}ipfilter-net{number}");
        self.guest.notes.extend(unread.iter().map(|entry| {
            format!("{set}: {entry} is not imported; pass --address for those that the guest uses")
        }));
        let added: Vec<String> =
            permitted.into_iter().filter(|entry| !addresses.contains(entry)).collect();
        if !added.is_empty() {
            self.guest.notes.push(format!("{set} of the firewall adds {}", added.join(", ")));
        }
        [addresses, added].concat()
    }
}

/// Whether a boolean option is false.
fn is_off(value: &str) -> bool {
    ["0", "off", "no", "false"].contains(&&*value.to_lowercase())
}

/// The addresses in the value of an `ipconfig`. Its other values are `dhcp` and `auto`.
fn static_addresses(value: Option<&str>) -> Vec<String> {
    let options = Options::of(value.unwrap_or_default());
    let address = |key| Some(options.get(&[key])?.split_once('/')?.0.to_owned());
    ["ip", "ip6"].into_iter().filter_map(address).collect()
}

/// A disk's `size`: a number of bytes, or with a binary unit such as `G`.
fn size_bytes(size: &str) -> Option<u64> {
    let mut units = "KMGT".chars().zip(1..);
    let scaled = units.find_map(|(unit, power)| Some((size.strip_suffix(unit)?, power)));
    let (number, power) = scaled.unwrap_or((size, 0));
    number.parse::<u64>().ok()?.checked_mul(1024_u64.pow(power))
}

/// Whether a volume is named `vm-100-cloudinit`, with or without an extension.
fn is_cloud_init(volume: &str) -> bool {
    let name = volume.rsplit([':', '/']).next().unwrap_or_default();
    let stem =
        [".qcow2", ".raw", ".vmdk"].iter().find_map(|end| name.strip_suffix(end)).unwrap_or(name);
    let owner = stem.strip_prefix("vm-").and_then(|rest| rest.strip_suffix("-cloudinit"));
    stem == "cloudinit" || owner.is_some_and(|id| id.parse::<u32>().is_ok())
}

fn volume<'a>(options: &Options<'a>) -> &'a str {
    options.get(&["", "file", "volume"]).unwrap_or("none")
}

#[cfg(test)]
pub(super) mod tests;
