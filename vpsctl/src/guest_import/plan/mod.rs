//! The planner: turns a description and the command's flags into a domain specification, with a
//! note for each setting that is ignored or changed.

mod boot;
mod devices;
mod disks;
mod identity;
mod network;
mod slots;
#[cfg(test)]
mod tests;

use std::path::{Path, PathBuf};

use drover_proto::v1::{DomainSpec, GuestSystem, Platform, SourceCheck};
use drover_types::{MachineVersion, MemoryBytes, TimeZone, Vcpus};

use super::description::{Bus, Description, Format};
use crate::disk_copy::Source;
use crate::out::human::plural;
pub(super) use devices::bus_name;
pub(crate) use devices::{GuestBus, GuestModel, bus_of, model_of};
pub(crate) use identity::GuestUuid;
pub(crate) use network::{GuestAddress, GuestMac, GuestNetwork};
pub(super) use slots::{Position, addresses as pci_addresses};

/// The flags that supplement a configuration.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Options<'a> {
    /// The content of disks, by their labels.
    pub(crate) contents: &'a [(String, Content)],
    /// The labels of disks that are left out.
    pub(crate) skipped_disks: &'a [String],
    /// Further directories in which backing files may lie.
    pub(crate) backing_dirs: &'a [PathBuf],
    pub(crate) networks: &'a [GuestNetwork],
    pub(crate) addresses: &'a [GuestAddress],
    pub(crate) macs: &'a [GuestMac],
    /// The interfaces that may be connected, although they are disconnected on the source.
    pub(crate) connected: &'a [usize],
    pub(crate) buses: &'a [GuestBus],
    pub(crate) models: &'a [GuestModel],
    pub(crate) smbios_uuid: Option<GuestUuid>,
    /// The file or directory with the TPM's state.
    pub(crate) tpm_state: Option<&'a Path>,
    /// The cluster's machine version, which limits the choice of devices.
    pub(crate) machine: MachineVersion,
    /// The domain of an unfinished import, whose devices and identity are already chosen.
    pub(crate) created: Option<&'a DomainSpec>,
    pub(crate) memory: Option<MemoryBytes>,
    pub(crate) no_source_check: bool,
    /// The guest's firewall is left out.
    pub(crate) skips_firewall: bool,
    pub(crate) platform: Option<Platform>,
    /// The guest runs this system. If that is Windows, it has virtio drivers.
    pub(crate) system: Option<GuestSystem>,
    /// `--name` replaces the configuration's name.
    pub(crate) is_renamed: bool,
    pub(crate) clock_zone: Option<&'a TimeZone>,
    /// The time zone of this machine.
    pub(crate) host_zone: Option<&'a TimeZone>,
    /// The disks become images, as with `import-xl`, instead of being copied into volumes.
    pub(crate) uploads_images: bool,
}

/// The source of a disk's data.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Content {
    /// An existing image in the cluster.
    Image(String),
    /// A local file or block device. In a plan, it is to be imported as an image.
    File(PathBuf),
    /// A disk that is copied into the domain's volume.
    Disk(Source),
}

/// The domain that a guest becomes.
#[derive(Debug, Clone)]
pub(crate) struct Plan {
    /// The specification, without the disks' images. A disk has a size only if the configuration
    /// states one. Each interface requests the PCI address that keeps its name.
    pub(crate) spec: DomainSpec,
    /// The label and data source of each disk in `spec`.
    pub(crate) disks: Vec<(String, Content)>,
    /// The names in `/dev`, such as `vda`, that denote the same disk before and after the import.
    pub(super) unchanged_devices: Vec<String>,
    /// The indexes of the cloud-init drives among the disks.
    pub(crate) seeds: Vec<usize>,
    /// A disk of the guest is left out.
    pub(super) skips_disks: bool,
    /// The guest is to be given a new address.
    pub(super) renumbers: bool,
    /// The store of the guest's UEFI variables.
    pub(crate) variables: Option<Source>,
    /// The state of the guest's TPM.
    pub(crate) tpm: Option<Source>,
    /// The cluster's machine version.
    pub(super) machine: MachineVersion,
    /// The reason to refuse the import if the cluster's machine version is below 4.
    pub(crate) needs_machine_4: Option<String>,
    /// Notes on settings that were ignored or changed.
    pub(crate) notes: Vec<String>,
}

impl Plan {
    pub(super) fn has_anti_spoofing(&self) -> bool {
        let firewall = self.spec.firewall.as_ref();
        firewall.is_none_or(|firewall| firewall.source_check() != SourceCheck::Off)
    }
}

/// Plans the import of a guest.
///
/// # Errors
/// Every problem that prevents the import.
pub(crate) fn plan(guest: &Description, options: Options<'_>) -> Result<Plan, Vec<String>> {
    let (notes, wrong) = (guest.notes.clone(), guest.problems.clone());
    let mut planner =
        Planner { guest, options, notes, wrong, needs_machine_4: None, withheld: Vec::new() };
    let plan = planner.plan();
    if planner.wrong.is_empty() { Ok(plan) } else { Err(planner.wrong) }
}

struct Planner<'a> {
    guest: &'a Description,
    options: Options<'a>,
    notes: Vec<String>,
    wrong: Vec<String>,
    needs_machine_4: Option<String>,
    /// The parts of the guest that the cluster's machine version cannot keep.
    withheld: Vec<&'static str>,
}

impl Planner<'_> {
    fn plan(&mut self) -> Plan {
        let mut spec = self.guest.spec.clone();
        let (memory, vcpus) = (self.guest.memory_mib, self.guest.vcpus);
        let configured =
            memory.checked_mul(1 << 20).and_then(|bytes| MemoryBytes::try_from(bytes).ok());
        match self.options.memory.or(configured) {
            Some(bytes) => spec.memory_bytes = bytes.get(),
            None => self.wrong.push(format!("memory: {memory}; accepted: at least 32, in MiB")),
        }
        match u32::try_from(vcpus).ok().and_then(|vcpus| Vcpus::try_from(vcpus).ok()) {
            Some(vcpus) => spec.vcpus = vcpus.get(),
            None => self.wrong.push(format!("vcpus: {vcpus}; accepted: 1 to {}", Vcpus::MAX)),
        }
        if let (Some(note), None) = (&self.guest.memory_note, self.options.memory) {
            self.notes.push(format!("{note}; to choose another size, pass --memory"));
        }
        self.check_device_flags();
        spec.interfaces = self.interfaces();
        self.firewall(&mut spec);
        let mut disks = self.disks();
        self.boot(&mut spec, &mut disks);
        self.place_interfaces(&mut spec);
        let unchanged_devices = self.add_disks(&mut spec, &disks);
        let variables = self.variables();
        let tpm = self.tpm(&spec);
        (spec.tpm, spec.smbios_uuid) = (tpm.is_some(), self.smbios_uuid());
        self.note_withheld();
        self.clock(&mut spec);
        if self.guest.has_viridian && spec.guest_system() != GuestSystem::Windows {
            self.notes.push("ignored settings: viridian".to_owned());
        }
        if let (Some(name), Some(id)) = (&self.guest.name, self.guest.domain_id())
            && id.as_str() != name
            && !self.options.is_renamed
        {
            self.notes.push(format!("name: \"{name}\" becomes {}", id.as_str()));
        }
        let seeds = (0..disks.len()).filter(|index| disks[*index].0.bus == Bus::Seed).collect();
        let disks =
            disks.into_iter().map(|(disk, content)| (disk.label.clone(), content)).collect();
        let (notes, needs_machine_4) =
            (std::mem::take(&mut self.notes), self.needs_machine_4.take());
        let skips_disks =
            self.guest.disks.iter().any(|disk| disk.bus != Bus::Seed && self.is_skipped(disk));
        let renumbers = (0..spec.interfaces.len()).any(|index| self.wants_new(index));
        Plan {
            spec,
            disks,
            unchanged_devices,
            seeds,
            skips_disks,
            renumbers,
            variables,
            tpm,
            machine: self.options.machine,
            needs_machine_4,
            notes,
        }
    }

    /// A guest is never imported with fewer protections than it had, unless the operator asks for that.
    fn firewall(&mut self, spec: &mut DomainSpec) {
        let problems = &self.guest.firewall_problems;
        if self.options.skips_firewall {
            if spec.firewall.take().is_some() || !problems.is_empty() {
                self.notes.push("the guest's firewall is not imported".to_owned());
            }
        } else if !problems.is_empty() {
            self.wrong.extend(problems.iter().cloned());
            self.wrong.push(
                "the firewall cannot be imported: change it on the source, or pass --skip-firewall and \
                 add rules with vpsctl firewall before you start the domain"
                    .to_owned(),
            );
        } else if let Some(firewall) = &spec.firewall {
            let rules = plural(firewall.rules.len(), "rule");
            self.notes
                .push(format!("the firewall is imported with its default actions and {rules}"));
        }
        if self.options.no_source_check {
            spec.firewall.get_or_insert_default().set_source_check(SourceCheck::Off);
        }
    }

    fn is_virtio(&self) -> bool {
        // A paravirtualized guest has no boot loader of its own.
        let stays_on_xen =
            self.guest.format == Format::Xl || (self.guest.is_from_xen && !self.guest.is_hvm);
        let by_default = self.options.system.is_some() || !stays_on_xen;
        self.options.platform.map_or(by_default, |platform| platform == Platform::Virtio)
    }

    fn is_windows(&self) -> bool {
        self.options.system.map_or(self.guest.is_windows, |system| system == GuestSystem::Windows)
    }

    fn clock(&mut self, spec: &mut DomainSpec) {
        match (self.options.clock_zone, self.options.host_zone) {
            (Some(zone), _) => spec.clock_zone = zone.to_string(),
            _ if !self.guest.has_local_clock => {}
            (None, Some(zone)) => {
                spec.clock_zone = zone.to_string();
                self.notes.push(format!(
                    "the hardware clock shows local time: using this machine's zone, {zone}; to \
                     choose another, pass --clock-zone"
                ));
            }
            (None, None) => {
                let wrong =
                    "the hardware clock shows local time, in an unknown zone: pass --clock-zone";
                self.wrong.push(wrong.to_owned());
            }
        }
    }
}
