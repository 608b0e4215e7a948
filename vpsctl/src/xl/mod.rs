//! Makes a domain of a Xen guest's configuration: what is taken over, what is not, and why.

mod disk;
mod file;

use std::path::PathBuf;

use drover_proto::v1::{Boot, DomainSpec, NetworkInterface, Platform, RestartPolicy};
use drover_types::{DISKS_MAX, DomainId, INTERFACES_MAX, MemoryBytes, Vcpus, XenDisk, decode_text};

use crate::parse;
use disk::XlDisk;
use file::{Settings, Value};

/// Where a disk's content comes from.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Content {
    /// An image that the cluster has.
    Image(String),
    /// A file or device here, which becomes one.
    File(PathBuf),
}

/// What becomes of a configuration.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Guest {
    /// The domain's name, if the configuration has one that can be made into such a name.
    pub(crate) name: Option<String>,
    /// Its disks have no images yet.
    pub(crate) spec: DomainSpec,
    /// By the disks of `spec`: the name in the guest, and the content.
    pub(crate) disks: Vec<(String, Content)>,
    /// What is not taken over, or otherwise.
    pub(crate) notes: Vec<String>,
}

/// Settings that say nothing about the guest itself, or what every domain has.
const WITHOUT_A_WORD: [&str; 12] = [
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

/// Reads a configuration. `contents` says where disks have their content, by their names in the guest.
///
/// # Errors
/// All reasons for which it cannot become a domain.
pub(crate) fn read(bytes: &[u8], contents: &[(String, Content)]) -> Result<Guest, Vec<String>> {
    let text = decode_text(bytes).ok_or_else(|| vec!["is no text".to_owned()])?;
    let settings = file::read(&text).map_err(|wrong| vec![wrong])?;
    let mut import = Import { settings, notes: Vec::new(), wrong: Vec::new() };
    let guest = import.guest(contents);
    if import.wrong.is_empty() { Ok(guest) } else { Err(import.wrong) }
}

struct Import {
    settings: Settings,
    notes: Vec<String>,
    wrong: Vec<String>,
}

impl Import {
    fn text(&mut self, name: &str) -> Option<String> {
        let value = self.settings.remove(name)?;
        let text = value.text().filter(|text| !text.trim().is_empty());
        if text.is_none() && !matches!(&value, Value::Text(_)) {
            self.wrong.push(format!("{name}: accepted: a text"));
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

    fn guest(&mut self, contents: &[(String, Content)]) -> Guest {
        let kind = self.text("type").or_else(|| self.text("builder")).unwrap_or_default();
        if kind == "hvm" {
            let note = "type: hvm: its own Linux is started without a BIOS, by its disk's boot loader entries";
            self.notes.push(note.to_owned());
        }
        for (name, why) in [
            ("pci", "devices of the host cannot be passed on"),
            ("viridian", "Windows needs a domain of its own: vpsctl domain create --guest windows"),
        ] {
            let value = self.settings.remove(name);
            let is_set = !matches!(&value, None | Some(Value::Number(0)))
                && value != Some(Value::List(vec![]));
            if is_set {
                self.wrong.push(format!("{name}: {why}"));
            }
        }
        let mut spec = DomainSpec { boot: Some(self.boot()), ..DomainSpec::default() };
        spec.set_platform(Platform::Xen);
        let memory = self.number("memory").unwrap_or(128);
        match memory.checked_mul(1 << 20).and_then(|bytes| MemoryBytes::try_from(bytes).ok()) {
            Some(bytes) => spec.memory_bytes = bytes.get(),
            None => self.wrong.push(format!("memory: {memory}; accepted: at least 32, in MiB")),
        }
        self.no_more_than("maxmem", memory, "a domain's memory does not change while it runs");
        let vcpus = self.number("vcpus").unwrap_or(1);
        match u32::try_from(vcpus).ok().and_then(|vcpus| Vcpus::try_from(vcpus).ok()) {
            Some(vcpus) => spec.vcpus = vcpus.get(),
            None => self.wrong.push(format!("vcpus: {vcpus}; accepted: 1 to {}", Vcpus::MAX)),
        }
        self.no_more_than("maxvcpus", vcpus, "a domain's vCPUs do not change while it runs");
        spec.interfaces = self.interfaces();
        let disks = self.disks(contents, &mut spec);
        spec.set_on_reboot(self.policy("on_reboot", RestartPolicy::Restart));
        spec.set_on_crash(self.policy("on_crash", RestartPolicy::Stop));
        if let Some(other) = self.text("on_poweroff").filter(|policy| policy != "destroy") {
            self.notes.push(format!("on_poweroff: {other} is not taken: it stays stopped"));
        }
        let name = self.text("name").and_then(|name| self.domain_name(&name));
        let rest: Vec<&str> = self.settings.keys().map(String::as_str).collect();
        let rest: Vec<&str> =
            rest.into_iter().filter(|name| !WITHOUT_A_WORD.contains(name)).collect();
        if !rest.is_empty() {
            self.notes.push(format!("not taken: {}", rest.join(", ")));
        }
        Guest { name, spec, disks, notes: std::mem::take(&mut self.notes) }
    }

    fn no_more_than(&mut self, name: &str, now: u64, why: &str) {
        if let Some(most) = self.number(name).filter(|most| *most != now) {
            self.notes.push(format!("{name}: {most} is not taken, but {now}: {why}"));
        }
    }

    fn domain_name(&mut self, name: &str) -> Option<String> {
        let known = |letter: char| if letter.is_ascii_alphanumeric() { letter } else { '-' };
        let id: String = name.to_lowercase().chars().map(known).collect();
        let id = id.trim_matches('-');
        let id = DomainId::parse(id).ok()?.as_str().to_owned();
        if id != name {
            self.notes.push(format!("name: \"{name}\" becomes {id}"));
        }
        Some(id)
    }

    /// A kernel of the host's, or the one on the first disk.
    fn boot(&mut self) -> Boot {
        let kernel = self.text("kernel").unwrap_or_default();
        let initramfs = self.text("ramdisk").or_else(|| self.text("initrd")).unwrap_or_default();
        let root = self.text("root").map(|root| match root.starts_with("root=") {
            true => root,
            false => format!("root={root}"),
        });
        let extra = self.text("extra");
        let cmdline = self.text("cmdline");
        let loads_another =
            ["grub", "pvboot", "hvmloader"].iter().any(|name| kernel.contains(name));
        if kernel.is_empty() || loads_another {
            // The disk's own entry knows its root.
            let command_line = cmdline.filter(|_| !loads_another).or(extra).unwrap_or_default();
            return Boot { command_line, ..Boot::default() };
        }
        self.notes.push(format!(
            "kernel: {kernel} has to be on each node that may run it; without this line the kernel on its first disk \
             boots"
        ));
        let joined = || [root, extra].into_iter().flatten().collect::<Vec<_>>().join(" ");
        Boot { kernel, initramfs, command_line: cmdline.unwrap_or_else(joined), ..Boot::default() }
    }

    fn policy(&mut self, name: &str, usual: RestartPolicy) -> RestartPolicy {
        match self.text(name).as_deref() {
            None => usual,
            Some("restart") => RestartPolicy::Restart,
            Some("destroy") => RestartPolicy::Stop,
            Some(other) => {
                let instead = if usual == RestartPolicy::Restart { "restart" } else { "destroy" };
                self.notes.push(format!("{name}: {other} is not taken, but {instead}"));
                usual
            }
        }
    }

    fn interfaces(&mut self) -> Vec<NetworkInterface> {
        let vifs = self.list("vif");
        if vifs.len() > INTERFACES_MAX {
            self.wrong.push(format!("vif: {}; accepted: at most {INTERFACES_MAX}", vifs.len()));
        }
        let mut interfaces = Vec::new();
        for (index, vif) in vifs.iter().enumerate() {
            let mut taken = Vec::new();
            let mut others = Vec::new();
            for part in vif.split(',').map(str::trim).filter(|part| !part.is_empty()) {
                match part.split_once('=').map(|(name, value)| (name.trim(), value.trim())) {
                    Some((name @ ("mac" | "bridge"), value)) => {
                        taken.push(format!("{name}={value}"))
                    }
                    Some(("ip", value)) => taken.extend(value.split_whitespace().map(|address| {
                        format!("address={}", address.split('/').next().unwrap_or_default())
                    })),
                    Some((name, _)) => others.push(name),
                    None => others.push(part),
                }
            }
            // What Xen's scripts and emulated cards need.
            others.retain(|name| !["type", "model", "vifname", "script", "backend"].contains(name));
            if !others.is_empty() {
                self.notes.push(format!("vif[{index}]: not taken: {}", others.join(", ")));
            }
            let text = if taken.is_empty() { "default".to_owned() } else { taken.join(",") };
            match parse::interface(&text) {
                Ok(interface) => interfaces.push(interface),
                Err(wrong) => self.wrong.push(format!("vif[{index}]: {wrong}")),
            }
        }
        interfaces
    }

    fn disks(
        &mut self,
        contents: &[(String, Content)],
        spec: &mut DomainSpec,
    ) -> Vec<(String, Content)> {
        let mut disks: Vec<XlDisk> = Vec::new();
        for (index, text) in self.list("disk").iter().enumerate() {
            match disk::read(text) {
                Ok(disk) if disk.is_cdrom => {
                    self.notes
                        .push(format!("disk[{index}]: the medium {} is not taken", disk.target));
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
        let are_in_order =
            disks.iter().zip(0..).all(|(disk, place)| disk.name == XenDisk::at(place));
        if disks.len() > DISKS_MAX {
            self.wrong.push(format!("disk: {}; accepted: at most {DISKS_MAX}", disks.len()));
        }
        for (name, _) in contents {
            if !disks.iter().any(|disk| disk::name(name) == Ok(disk.name)) {
                self.wrong.push(format!("--disk {name}: the configuration has no such disk"));
            }
        }
        let mut found = Vec::new();
        for disk in &disks {
            let name = disk.name.to_string();
            if disk.device != name {
                self.notes
                    .push(format!("disk {} becomes {name}: its fstab may name it", disk.device));
            }
            let given = contents
                .iter()
                .find(|(given, _)| disk::name(given) == Ok(disk.name))
                .map(|(_, content)| content);
            let here = PathBuf::from(&disk.target);
            match given.cloned().or_else(|| here.exists().then_some(Content::File(here))) {
                Some(content) => found.push((name.clone(), content)),
                None => self.wrong.push(format!(
                    "disk {name}: {} is not on this machine; say where its content is: --disk {name}=IMAGE, or a file",
                    disk.target
                )),
            }
            let read_only = disk.read_only;
            let xen_device = if are_in_order { String::new() } else { name };
            spec.disks.push(drover_proto::v1::Disk { read_only, xen_device, ..Default::default() });
        }
        found
    }
}

#[cfg(test)]
mod tests;
