//! Translates a Xen guest configuration into a domain specification, with a note for each setting
//! that is ignored or changed.

mod boot;
mod disk;
mod file;
mod network;
mod probe;

use std::path::PathBuf;

use drover_proto::v1::{Disk, DomainSpec, Platform, RestartPolicy, SourceCheck};
use drover_types::{DISKS_MAX, DomainId, MemoryBytes, Vcpus, XenDisk, decode_lines};

use disk::XlDisk;
use file::{Settings, Value};
pub(crate) use network::GuestAddress;

/// The flags that supplement a configuration.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Options<'a> {
    /// The content of disks, by their names in the guest.
    pub(crate) contents: &'a [(String, Content)],
    pub(crate) network: Option<&'a str>,
    pub(crate) addresses: &'a [GuestAddress],
    pub(crate) no_source_check: bool,
    pub(crate) platform: Option<Platform>,
    pub(crate) is_windows: bool,
    /// `--name` replaces the configuration's name.
    pub(crate) is_renamed: bool,
}

impl Options<'_> {
    fn is_virtio(&self) -> bool {
        self.platform.map_or(self.is_windows, |platform| platform == Platform::Virtio)
    }
}

/// The source of a disk's data.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Content {
    /// An existing image in the cluster.
    Image(String),
    /// A local file or block device, to be imported as an image.
    File(PathBuf),
}

/// The result of translating a configuration.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Guest {
    /// The domain name, if a valid one can be derived from the configuration.
    pub(crate) name: Option<String>,
    /// The specification, with the disks' images not yet set.
    pub(crate) spec: DomainSpec,
    /// The guest device name and data source of each disk in `spec`.
    pub(crate) disks: Vec<(String, Content)>,
    /// Notes on settings that were ignored or changed.
    pub(crate) notes: Vec<String>,
}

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
/// Every problem that prevents the import.
pub(crate) fn read(bytes: &[u8], options: Options<'_>) -> Result<Guest, Vec<String>> {
    let text = decode_lines(bytes);
    if text.contains('\0') {
        return Err(vec!["not a text file".to_owned()]);
    }
    let settings = file::read(&text).map_err(|wrong| vec![wrong])?;
    let mut import = Import { options, settings, notes: Vec::new(), wrong: Vec::new() };
    let guest = import.guest();
    if import.wrong.is_empty() { Ok(guest) } else { Err(import.wrong) }
}

struct Import<'a> {
    options: Options<'a>,
    settings: Settings,
    notes: Vec<String>,
    wrong: Vec<String>,
}

impl Import<'_> {
    fn text(&mut self, name: &str) -> Option<String> {
        let value = self.settings.remove(name)?;
        let text = value.text().filter(|text| !text.trim().is_empty());
        if text.is_none() && !matches!(&value, Value::Text(_)) {
            self.wrong.push(format!("{name}: accepted: a string"));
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
            self.wrong.push(format!("{name}: \"{text}\"; accepted: a number"));
        }
        number
    }

    fn guest(&mut self) -> Guest {
        if self.list("pci").iter().any(|device| device != "0") {
            self.wrong.push("pci: PCI passthrough is not supported".to_owned());
        }
        let mut spec = DomainSpec::default();
        let memory = self.number("memory").unwrap_or(128);
        match memory.checked_mul(1 << 20).and_then(|bytes| MemoryBytes::try_from(bytes).ok()) {
            Some(bytes) => spec.memory_bytes = bytes.get(),
            None => self.wrong.push(format!("memory: {memory}; accepted: at least 32, in MiB")),
        }
        self.no_more_than("maxmem", memory, "memory cannot be hot-plugged");
        let vcpus = self.number("vcpus").unwrap_or(1);
        match u32::try_from(vcpus).ok().and_then(|vcpus| Vcpus::try_from(vcpus).ok()) {
            Some(vcpus) => spec.vcpus = vcpus.get(),
            None => self.wrong.push(format!("vcpus: {vcpus}; accepted: 1 to {}", Vcpus::MAX)),
        }
        self.no_more_than("maxvcpus", vcpus, "vCPUs cannot be hot-plugged");
        spec.interfaces = self.interfaces();
        if self.options.no_source_check {
            spec.firewall.get_or_insert_default().set_source_check(SourceCheck::Off);
        }
        let mut disks = self.disks();
        self.boot(&mut spec, &mut disks);
        spec.disks = self.disk_specs(&disks);
        let disks =
            disks.into_iter().map(|(disk, content)| (disk.name.to_string(), content)).collect();
        spec.set_on_reboot(self.policy("on_reboot", RestartPolicy::Restart));
        spec.set_on_crash(self.policy("on_crash", RestartPolicy::Stop));
        if let Some(other) = self.text("on_poweroff").filter(|policy| policy != "destroy") {
            self.notes.push(format!(
                "on_poweroff: {other} is ignored: the domain stays stopped after a power-off"
            ));
        }
        let name = self.text("name").and_then(|name| self.domain_name(&name));
        let rest: Vec<&str> = self.settings.keys().map(String::as_str).collect();
        let rest: Vec<&str> =
            rest.into_iter().filter(|name| !SILENTLY_IGNORED.contains(name)).collect();
        if !rest.is_empty() {
            self.notes.push(format!("ignored settings: {}", rest.join(", ")));
        }
        Guest { name, spec, disks, notes: std::mem::take(&mut self.notes) }
    }

    fn no_more_than(&mut self, name: &str, now: u64, why: &str) {
        if let Some(most) = self.number(name).filter(|most| *most != now) {
            self.notes.push(format!("{name}: {most} is ignored, using {now}: {why}"));
        }
    }

    fn domain_name(&mut self, name: &str) -> Option<String> {
        let known = |letter: char| if letter.is_ascii_alphanumeric() { letter } else { '-' };
        let id: String = name.to_lowercase().chars().map(known).collect();
        let id = id.trim_matches('-');
        let id = DomainId::parse(id).ok()?.as_str().to_owned();
        if id != name && !self.options.is_renamed {
            self.notes.push(format!("name: \"{name}\" becomes {id}"));
        }
        Some(id)
    }

    fn policy(&mut self, name: &str, usual: RestartPolicy) -> RestartPolicy {
        match self.text(name).as_deref() {
            None => usual,
            Some("restart") => RestartPolicy::Restart,
            Some("destroy") => RestartPolicy::Stop,
            Some(other) => {
                let instead = if usual == RestartPolicy::Restart { "restart" } else { "destroy" };
                self.notes.push(format!("{name}: {other} is not supported, using {instead}"));
                usual
            }
        }
    }

    fn disks(&mut self) -> Vec<(XlDisk, Content)> {
        let mut disks: Vec<XlDisk> = Vec::new();
        for (index, text) in self.list("disk").iter().enumerate() {
            match disk::read(text) {
                Ok(disk) if disk.is_cdrom => {
                    self.notes
                        .push(format!("disk[{index}]: the CD-ROM {} is not imported", disk.target));
                }
                Ok(disk) => {
                    let names: Vec<_> = disks.iter().map(|other| other.name).collect();
                    match disk.name.check_beside(&names) {
                        Ok(()) => disks.push(disk),
                        Err(rejection) => {
                            self.wrong.push(rejection.at(format!("disk[{index}]")).to_string())
                        }
                    }
                }
                Err(wrong) => self.wrong.push(format!("disk[{index}]: {wrong}")),
            }
        }
        // Partitions stay in their order: as for pygrub, the first one has the kernel.
        disks.sort_by_key(|disk| disk.name.letter());
        if disks.len() > DISKS_MAX {
            self.wrong.push(format!("disk: {}; accepted: at most {DISKS_MAX}", disks.len()));
        }
        for (name, _) in self.options.contents {
            if !disks.iter().any(|disk| disk::name(name) == Ok(disk.name)) {
                self.wrong.push(format!("--disk {name}: the configuration has no such disk"));
            }
        }
        disks
            .into_iter()
            .filter_map(|disk| self.content(&disk).map(|found| (disk, found)))
            .collect()
    }

    fn content(&mut self, disk: &XlDisk) -> Option<Content> {
        let XlDisk { name, target, .. } = disk;
        let given = self.options.contents.iter().find(|(given, _)| disk::name(given) == Ok(*name));
        let here = PathBuf::from(target);
        let wrong = match (given, &disk.unsupported_format) {
            (Some((_, content)), _) => return Some(content.clone()),
            (None, Some(format)) => format!(
                "disk {name}: {target} has the format {format}; accepted: raw and qcow2. Convert it with \
                 qemu-img convert -O qcow2, and pass --disk {name}=FILE"
            ),
            (None, None) if here.exists() => return Some(Content::File(here)),
            (None, None) => format!(
                "disk {name}: {target} is not on this machine; specify its source with --disk \
                 {name}=IMAGE or --disk {name}=FILE"
            ),
        };
        self.wrong.push(wrong);
        None
    }

    fn disk_specs(&mut self, disks: &[(XlDisk, Content)]) -> Vec<Disk> {
        let is_virtio = self.options.is_virtio();
        let are_in_order =
            disks.iter().zip(0..).all(|((disk, _), at)| disk.name == XenDisk::at(at));
        let mut specs = Vec::new();
        for ((disk, _), letter) in disks.iter().zip('a'..='z') {
            let device = &disk.device;
            if is_virtio && disk.name.partition().is_some() {
                self.wrong.push(format!("disk {device}: a single partition needs --platform xen"));
            }
            let name = if is_virtio { format!("vd{letter}") } else { disk.name.to_string() };
            if *device != name && !self.options.is_windows {
                self.notes
                    .push(format!("disk {device} becomes {name}: check the guest's /etc/fstab"));
            }
            let xen_device = if are_in_order || is_virtio { String::new() } else { name };
            specs.push(Disk { read_only: disk.read_only, xen_device, ..Disk::default() });
        }
        specs
    }
}

#[cfg(test)]
mod tests;
