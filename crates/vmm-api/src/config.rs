//! The configuration of a VMM: the JSON file of `drover-vmm run --config`.
//!
//! The agent writes this file from the domain's specification, and the VMM checks it again:
//! [`DomainConfig::validate`] names the first field that is wrong, its value, and what would
//! have been accepted.

use std::net::IpAddr;
use std::path::{Path, PathBuf};

use drover_proto::v1::CpuFeatures;
use drover_types::{
    ADDRESSES_MAX, CommandLine, CpuCap, CpuName, DomainId, FieldError, INTERFACES_MAX,
    MachineVersion, MemoryBytes, Mtu, Rejection, TimeZone, Vcpus, XenDisk, hot_add,
};
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::cpu::FeatureWord;

mod disk;
mod extra_bus;
#[cfg(test)]
mod tests;

pub use disk::{
    DiskBus, DiskConfig, DiskLimits, DiskTopology, HOT_PLUG_SLOTS, hot_plug_slots, validate_limits,
    xen_disk_in_slot,
};
pub use drover_types::MacAddress;
pub use extra_bus::{ExtraSlot, ExtraSlots};

/// Maximum interface name length: Linux's `IFNAMSIZ` without the terminating NUL.
const TAP_NAME_BYTES_MAX: usize = 15;
/// Maximum number of queue pairs of an interface. Additional vCPUs share them.
const QUEUE_PAIRS_MAX: u32 = 4;
/// Largest configuration file, bytes.
const FILE_BYTES_MAX: u64 = 1 << 20;

/// Why a configuration file could not be used.
#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    /// The file could not be read.
    #[error("config: {path} cannot be read: {source}")]
    Read {
        /// The file.
        path: PathBuf,
        /// The system's error.
        source: std::io::Error,
    },
    /// The file is not valid JSON, or has wrong fields.
    #[error("config: {path} is not a valid domain configuration: {source}")]
    Parse {
        /// The file.
        path: PathBuf,
        /// The parser's error, with its position.
        source: serde_json::Error,
    },
    /// A field has a value that is not accepted.
    #[error(transparent)]
    Field(#[from] FieldError),
}

/// The action taken when the guest reboots.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum OnReboot {
    /// Start again in the same process.
    #[default]
    Restart,
    /// Exit the VMM with the reason `reboot`.
    Stop,
}

/// The order in which disks and CD drives are tried. While a bootable CD comes first, `firmware`
/// is used even if `boot_disk` has a kernel.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum BootOrder {
    /// The disks, then the CD drives.
    #[default]
    Disks,
    /// The CD drives, then the disks.
    Cd,
    /// Like `Cd` if this process boots the guest when it starts, and like `Disks` after a reboot.
    CdOnce,
}

/// Whether a field is left out of the JSON, because older VMMs reject fields that they lack.
fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

/// A recommendation to a Windows guest, from machine version 4.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum HyperVHint {
    /// Flush other vCPUs' TLBs by hypercall.
    TlbFlush,
    /// Send inter-processor interrupts by hypercall.
    Ipi,
    /// Yield to the host after a long wait for a spinlock.
    Spinlocks,
}

/// The configuration of a domain's VMM.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct DomainConfig {
    /// The domain's UUID.
    pub uid: String,
    /// `domains/{id}`, for display.
    pub name: String,
    /// The epoch in which this VMM runs the domain, or will run it with `--incoming`.
    pub epoch: u64,
    /// 1 to [`Vcpus::MAX`].
    pub vcpus: u32,
    /// Validated by [`MemoryBytes`].
    pub memory_bytes: u64,
    /// The size with which the guest was started, if it has grown since. It determines the memory
    /// layout and the number of device queues.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub boot_size: Option<BootSize>,
    /// Validated by [`CpuCap`].
    #[serde(default, skip_serializing_if = "is_zero")]
    pub cpu_cap_percent: u32,
    /// Let the kernel serve virtio interfaces, if `/dev/vhost-net` can be opened.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub vhost_net: bool,
    /// The version of the virtual hardware, as [`MachineVersion::stored`] gives it.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub machine_version: u32,
    /// The guest's CPU from machine version 2. None: the model of this node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cpu_model: Option<CpuFeatures>,
    /// The CPU's name from machine version 5, validated by [`CpuName`]. None: that of this node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cpu_name: Option<String>,
    /// The guest's CPU features in machine version 1. None: all features of this node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cpu_features: Option<Vec<FeatureWord>>,
    /// The kernel: a bzImage or an ELF `vmlinux`. Only a paravirtual guest can have both this and
    /// `boot_disk`, whose kernel it then replaces. Not read with `--incoming`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub kernel: Option<PathBuf>,
    /// The initramfs for `kernel`, if any. Not read with `--incoming`.
    #[serde(default)]
    pub initramfs: Option<PathBuf>,
    /// A disk whose own boot loader entries select the kernel. It is read again each time the
    /// domain starts. Not read with `--incoming`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub boot_disk: Option<BootDiskConfig>,
    /// Firmware that boots from `disks`, on a machine with PC hardware. With `boot_disk`, it is
    /// only a fallback if no kernel can be loaded from that disk, and is never used with
    /// `--incoming`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub firmware: Option<FirmwareConfig>,
    /// The directory of the VGA BIOS, if it is not that of the BIOS.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub vga_bios_dir: Option<PathBuf>,
    /// Replaces `boot_disk` and `command_line` at a boot for which no disk has a boot loader for
    /// `firmware`. A guest that changed to firmware for a CD can then still start its own kernel.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub direct_boot: Option<DirectBoot>,
    /// The kernel's command line, validated by [`CommandLine`]; with `boot_disk`,
    /// it is appended to the boot entry's.
    #[serde(default)]
    pub command_line: String,
    /// Expose Microsoft Hyper-V's clocks and timers, which Windows needs.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub hyper_v: bool,
    /// The recommendations that `hyper_v` leaves out.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub disabled_hyper_v_hints: Vec<HyperVHint>,
    /// The identity of the TPM that the machine has whenever it boots with UEFI. State with another
    /// identity is discarded.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tpm_id: Option<String>,
    /// The volume of the UEFI variables and the TPM's state, from machine version 5. A guest that
    /// runs without UEFI, as in rescue mode, does not use it, but a migration copies it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub idle_store: Option<DiskConfig>,
    /// Expose Xen's hypercalls. Only for a kernel that the VMM loads.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub xen: bool,
    /// The IANA time zone of the hardware clock in a machine with firmware. Defaults to UTC.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub clock_zone: Option<String>,
    /// How far the hardware clock is ahead of the time in that zone when the guest boots.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub clock_offset_seconds: Option<i64>,
    /// The order in which firmware tries the disks and CD drives.
    #[serde(default, skip_serializing_if = "is_default")]
    pub boot_order: BootOrder,
    /// At most [`INTERFACES_MAX`], in the order in which the guest finds them.
    #[serde(default)]
    pub interfaces: Vec<InterfaceConfig>,
    /// At most [`MachineVersion::block_disks_max`], in the order in which the guest finds them: those
    /// without a slot, then by slot, then those that [appear late](DiskConfig::appears_late). A file
    /// may have them in any order.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub disks: Vec<DiskConfig>,
    /// The guest has a port for QEMU's guest agent.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub guest_agent: bool,
    /// The VM generation id, a UUID: it has to change for a clone of the guest, and when the guest
    /// is restored from an earlier state. None: the guest has no such device.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub generation_id: Option<String>,
    /// The system UUID in the SMBIOS tables, from machine version 7. None: `uid`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub smbios_uuid: Option<String>,
    /// Restore the guest from the state that was saved in this file or device. If it was restored
    /// from there before, boot instead. Not with `--incoming`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restore: Option<PathBuf>,
    /// The action taken when the guest reboots.
    #[serde(default)]
    pub on_reboot: OnReboot,
}

/// The size with which a guest was started.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct BootSize {
    /// The number of vCPUs.
    pub vcpus: u32,
    /// The size of memory.
    pub memory_bytes: u64,
}

/// A disk that the domain boots from.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct BootDiskConfig {
    /// A raw image or a block device.
    pub path: PathBuf,
    /// Forces the boot entry's root onto this disk, regardless of other disks: a `root=` UUID or
    /// label is resolved on this disk and replaced by the device name. The disk must be in `disks`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub own_root: bool,
}

/// The settings for direct boot, while a domain uses firmware.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct DirectBoot {
    /// As [`DomainConfig::boot_disk`].
    pub disk: BootDiskConfig,
    /// As [`DomainConfig::command_line`].
    pub command_line: String,
}

/// The firmware of a domain.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase", deny_unknown_fields)]
pub enum FirmwareConfig {
    /// A BIOS.
    Bios {
        /// SeaBIOS for QEMU.
        image: PathBuf,
    },
    /// UEFI.
    Uefi(UefiConfig),
    /// Selects the firmware for which `boot_disk` has a boot loader. Requires `boot_disk`. Either
    /// firmware may be missing on the node.
    #[serde(rename = "by_disk")]
    ByDisk {
        /// SeaBIOS for QEMU, which is preferred.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        bios: Option<PathBuf>,
        /// OVMF.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        uefi: Option<UefiConfig>,
    },
}

/// OVMF, with its variables in a volume of the domain.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct UefiConfig {
    /// The firmware's code.
    pub code: PathBuf,
    /// The initial UEFI variables for a new domain.
    pub variables: PathBuf,
    /// The volume that persists the domain's variables, initialized from `variables` if blank. If
    /// `None`, changes are lost when the guest resets or stops.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub store: Option<DiskConfig>,
}

/// One network interface.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct InterfaceConfig {
    /// `aa:bb:cc:dd:ee:ff`, unicast.
    pub mac: String,
    /// The tap device on the node that carries its frames; it must exist.
    pub tap: String,
    /// One of [`HOT_PLUG_SLOTS`], or from machine version 4 any slot from 3. If `None`, the interface
    /// takes the next fixed slot.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub slot: Option<u8>,
    /// Without `slot`, the number of fixed slots to leave empty before this interface.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub gap: u32,
    /// The MTU that a virtio interface reports to its driver.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mtu: Option<u16>,
    /// IP addresses that are announced after a migration.
    #[serde(default)]
    pub addresses: Vec<String>,
    /// Its traffic is left out of the usage that is billed.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub unmetered: bool,
    /// The network card.
    #[serde(default, skip_serializing_if = "is_default")]
    pub model: InterfaceModel,
    /// The PCI bus, up to 63 from machine version 7. On a bus other than 0, `slot` is a slot of that
    /// bus from 0 (the default) to 31, and `gap` is ignored. A running guest cannot get such an
    /// interface.
    #[serde(default, skip_serializing_if = "is_default")]
    pub pci_bus: u8,
}

/// The kind of a network card.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum InterfaceModel {
    /// virtio-net.
    #[default]
    Virtio,
    /// Intel's 82540EM.
    E1000,
}

impl DomainConfig {
    /// Reads and checks a configuration file.
    pub fn load(path: &Path) -> Result<Self, ConfigError> {
        let read = |source| ConfigError::Read { path: path.to_owned(), source };
        let length = std::fs::metadata(path).map_err(read)?.len();
        if length > FILE_BYTES_MAX {
            return Err(FieldError::new(
                "config",
                format!("{} has {length} bytes", path.display()),
                format!("a JSON file of at most {FILE_BYTES_MAX} bytes"),
            )
            .into());
        }
        let text = std::fs::read(path).map_err(read)?;
        let mut config: Self = serde_json::from_slice(&text)
            .map_err(|source| ConfigError::Parse { path: path.to_owned(), source })?;
        config.validate()?;
        config.disks.sort_by_key(DiskConfig::rank);
        Ok(config)
    }

    /// Checks all fields. The files and taps that they name are not accessed.
    ///
    /// # Errors
    /// The first field whose value is not accepted.
    pub fn validate(&self) -> Result<(), FieldError> {
        validate_uid(&self.uid)?;
        DomainId::from_name(&self.name).map_err(|rejection| rejection.at("name"))?;
        if self.epoch == 0 {
            return Err(FieldError::new("epoch", 0, "1 or more"));
        }
        Vcpus::try_from(self.vcpus).map_err(|rejection| rejection.at("vcpus"))?;
        MemoryBytes::try_from(self.memory_bytes)
            .map_err(|rejection| rejection.at("memory_bytes"))?;
        self.machine().supported().map_err(|rejection| rejection.at("machine_version"))?;
        CpuCap::try_from(self.cpu_cap_percent)
            .map_err(|rejection| rejection.at("cpu_cap_percent"))?;
        self.validate_growth()?;
        self.validate_boot()?;
        if self.xen && (self.hyper_v || self.firmware.is_some()) {
            let accepted = "false when hyper_v or firmware is set";
            return Err(FieldError::new("xen", true, accepted));
        }
        if self.paravirtual().is_some() && (self.xen || self.hyper_v || self.firmware.is_some()) {
            let accepted = "a hardware node for a guest that needs firmware, Windows or Xen";
            return Err(FieldError::new("cpu_model", "paravirtual", accepted));
        }
        CommandLine::parse(&self.command_line).map_err(|rejection| rejection.at("command_line"))?;
        if let Some(direct) = &self.direct_boot {
            validate_path("direct_boot.disk.path", &direct.disk.path)?;
            CommandLine::parse(&direct.command_line)
                .map_err(|rejection| rejection.at("direct_boot.command_line"))?;
        }
        self.zone()?;
        self.named_cpu()?;
        self.tpm()?;
        self.system_uuid()?;
        if self.interfaces.len() > INTERFACES_MAX {
            return Err(FieldError::new(
                "interfaces",
                self.interfaces.len(),
                format!("at most {INTERFACES_MAX}"),
            ));
        }
        for (index, interface) in self.interfaces.iter().enumerate() {
            interface.validate(&format!("interfaces[{index}]"))?;
            if interface.model == InterfaceModel::E1000
                && (self.xen || !self.machine().has_device_choice())
            {
                let accepted = "virtio; e1000 needs machine version 7 or later, without xen";
                let field = format!("interfaces[{index}].model");
                return Err(FieldError::new(field, "e1000", accepted));
            }
            let same = |other: &&InterfaceConfig| {
                other.mac.eq_ignore_ascii_case(&interface.mac) || other.tap == interface.tap
            };
            if let Some(other) = self.interfaces[..index].iter().find(same) {
                let (part, value) = if other.tap == interface.tap {
                    ("tap", &interface.tap)
                } else {
                    ("mac", &interface.mac)
                };
                return Err(FieldError::new(
                    format!("interfaces[{index}].{part}"),
                    value,
                    "a value that no other interface of the domain uses",
                ));
            }
        }
        self.validate_extra_slots()?;
        // Xen's disk names follow from the slots of the first version.
        disk::validate(&self.disks, if self.xen { MachineVersion::FIRST } else { self.machine() })?;
        self.validate_xen_names()?;
        self.restore.iter().try_for_each(|path| validate_path("restore", path))?;
        self.idle_store
            .iter()
            .try_for_each(|disk| disk.validate_store("idle_store", self.machine()))?;
        self.generation().map(drop)
    }

    /// The version of the virtual hardware.
    pub fn machine(&self) -> MachineVersion {
        self.machine_version.into()
    }

    /// The size with which the guest was started.
    pub fn size_at_boot(&self) -> BootSize {
        self.boot_size.unwrap_or(BootSize { vcpus: self.vcpus, memory_bytes: self.memory_bytes })
    }

    /// The node's PVM module, if the guest is paravirtual.
    pub fn paravirtual(&self) -> Option<drover_proto::v1::Paravirtual> {
        self.cpu_model.as_ref()?.paravirtual
    }

    /// Whether the machine can announce added vCPUs and memory to its guest.
    pub fn has_hot_add(&self) -> bool {
        self.machine().has_hot_add() && !self.xen && !self.hyper_v
    }

    /// The number of vCPUs that the guest must be prepared for.
    pub fn vcpus_max(&self) -> u32 {
        if self.has_hot_add() { hot_add::vcpus_max(self.size_at_boot().vcpus) } else { self.vcpus }
    }

    /// The number of queue pairs of an interface, and so of queues of its tap.
    pub fn queue_pairs(&self, interface: &InterfaceConfig) -> usize {
        match self.is_multi_queue(interface) {
            true => self.size_at_boot().vcpus.min(QUEUE_PAIRS_MAX) as usize,
            false => 1,
        }
    }

    /// Whether an interface is the multi-queue device of machine version 3, even with one pair.
    pub fn is_multi_queue(&self, interface: &InterfaceConfig) -> bool {
        let is_virtio = interface.model == InterfaceModel::Virtio && !self.xen;
        is_virtio && self.machine().has_multi_queue_network()
    }

    /// Whether each interface's tap has several queues.
    pub fn multi_queue_taps(&self) -> Vec<bool> {
        self.interfaces.iter().map(|interface| self.queue_pairs(interface) > 1).collect()
    }

    /// An imported guest keeps its interfaces' slots, and so their names.
    fn first_interface_slot(&self) -> u8 {
        if self.machine().has_smbios() { 3 } else { *HOT_PLUG_SLOTS.start() }
    }

    /// The slots of bus 0 that interfaces ask for, one bit each.
    pub fn interface_slots(&self) -> u32 {
        let slots = self.interfaces.iter().filter_map(InterfaceConfig::slot_on_first_bus);
        slots.fold(0, |bits, slot| bits | 1 << slot)
    }

    /// Checks the hardware that was added to the guest.
    fn validate_growth(&self) -> Result<(), FieldError> {
        if let Some(boot) = self.boot_size {
            let fits = self.has_hot_add()
                && (boot.vcpus..=self.vcpus_max()).contains(&self.vcpus)
                && boot.memory_bytes <= self.memory_bytes
                && MemoryBytes::try_from(boot.memory_bytes).is_ok();
            if !fits {
                let accepted = "a size from which this machine can grow to its current one";
                return Err(FieldError::new("boot_size", format!("{boot:?}"), accepted));
            }
        }
        let mut taken: Vec<u8> = self.disks.iter().filter_map(|disk| disk.slot).collect();
        for (index, interface) in self.interfaces.iter().enumerate() {
            let Some(slot) = interface.slot_on_first_bus() else { continue };
            let first = self.first_interface_slot();
            if !(first..=*HOT_PLUG_SLOTS.end()).contains(&slot) || taken.contains(&slot) {
                let accepted = format!("a slot from {first} that no other device uses");
                return Err(FieldError::new(format!("interfaces[{index}].slot"), slot, accepted));
            }
            taken.push(slot);
        }
        Ok(())
    }

    /// The hardware clock's time zone.
    ///
    /// # Errors
    /// If the time zone is unknown.
    pub fn zone(&self) -> Result<TimeZone, FieldError> {
        let zone = self.clock_zone.as_deref().map(str::parse).transpose();
        Ok(zone
            .map_err(|rejection: Rejection| rejection.at("clock_zone"))?
            .unwrap_or(TimeZone::utc()))
    }

    /// The VM generation id, if the domain has one.
    ///
    /// # Errors
    /// If it is not a UUID.
    pub fn generation(&self) -> Result<Option<Uuid>, FieldError> {
        self.generation_id.as_deref().map(parse_generation).transpose()
    }

    /// The system UUID in the SMBIOS tables, if it is not the uid.
    ///
    /// # Errors
    /// If it is not a UUID, or the machine version has none of its own.
    pub fn system_uuid(&self) -> Result<Option<Uuid>, FieldError> {
        let Some(text) = &self.smbios_uuid else { return Ok(None) };
        if !self.machine().has_device_choice() {
            return Err(FieldError::new("smbios_uuid", text, "none before machine version 7"));
        }
        parse_uuid("smbios_uuid", text).map(Some)
    }

    /// The CPU's name, if the configuration has one.
    ///
    /// # Errors
    /// If it does not fit into CPUID.
    pub fn named_cpu(&self) -> Result<Option<CpuName>, FieldError> {
        let name = self.cpu_name.as_deref().map(CpuName::parse).transpose();
        name.map_err(|rejection| rejection.at("cpu_name"))
    }

    /// The identity of the TPM, if the domain has one.
    ///
    /// # Errors
    /// If it is not a UUID, or the machine version has no TPM.
    pub fn tpm(&self) -> Result<Option<Uuid>, FieldError> {
        let Some(text) = &self.tpm_id else { return Ok(None) };
        match Uuid::try_parse(text) {
            Ok(id) if self.machine().has_pc_timers() => Ok(Some(id)),
            _ => Err(FieldError::new("tpm_id", text, "a UUID, with machine version 5 or later")),
        }
    }

    /// Whether disks and interfaces are transitional. Windows needs no legacy interface, and would
    /// take an interface with another PCI id for a new one, without its addresses.
    pub fn has_transitional_devices(&self) -> bool {
        self.machine().has_legacy_virtio() && !self.hyper_v
    }

    /// The firmware that boots this machine; `None` when the VMM loads the kernel.
    pub fn active_firmware(&self) -> Option<&FirmwareConfig> {
        self.firmware.as_ref().filter(|_| self.boot_disk.is_none())
    }

    /// Whether this machine has CD drives, a VGA card and a USB tablet.
    pub fn has_pc_devices(&self) -> bool {
        self.machine().has_pc_devices() && self.active_firmware().is_some()
    }

    /// Whether the graphics card has the PCI class of a VGA controller. Under UEFI, GRUB 2.12 drives
    /// such a card itself and changes its mode, while Linux's `efifb` draws in the firmware's mode:
    /// the screen stays black. Windows does not boot through GRUB.
    pub fn has_vga_class(&self) -> bool {
        let is_uefi = matches!(self.active_firmware(), Some(FirmwareConfig::Uefi(_)));
        self.hyper_v || !(is_uefi && self.machine().has_uefi_display())
    }

    /// The volume of the domain's UEFI variables.
    pub fn variables_store(&self) -> Option<&DiskConfig> {
        self.idle_store.as_ref().or_else(|| self.firmware.as_ref()?.uefi()?.store.as_ref())
    }

    /// A disk's default name in a Xen guest, derived from its slot, or from `index` if it has no
    /// slot.
    pub fn xen_place(&self, disk: &DiskConfig, index: usize) -> XenDisk {
        let without = self.disks.iter().filter(|disk| disk.slot.is_none()).count();
        disk.slot.map_or_else(|| XenDisk::at(index as u8), |slot| xen_disk_in_slot(slot, without))
    }

    /// A disk's name in a Xen guest.
    pub fn xen_name(&self, disk: &DiskConfig, index: usize) -> XenDisk {
        XenDisk::parse(&disk.xen_device).unwrap_or_else(|_| self.xen_place(disk, index))
    }

    fn validate_xen_names(&self) -> Result<(), FieldError> {
        let mut names = Vec::new();
        for (index, disk) in self.disks.iter().enumerate().filter(|_| self.xen) {
            let name = self.xen_name(disk, index);
            name.check_beside(&names)
                .map_err(|rejection| rejection.at(format!("disks[{index}].xen_device")))?;
            names.push(name);
        }
        Ok(())
    }

    /// Inserts a disk in the order in which the guest finds it, and returns its index.
    pub fn insert_disk(&mut self, disk: DiskConfig) -> usize {
        let index = self.disks.partition_point(|other| other.rank() <= disk.rank());
        self.disks.insert(index, disk);
        index
    }

    /// The name in the guest of the disk that must have its root filesystem, if `own_root` is set.
    /// The first is `vda`, or `xvda` in a Xen guest.
    pub fn own_root(&self) -> Option<String> {
        let disk = self.boot_disk.as_ref().filter(|disk| disk.own_root)?;
        let index = self.disks.iter().position(|other| other.path == disk.path)?;
        match self.xen {
            false => disk::linux_name(&self.disks, index),
            true => Some(self.xen_name(&self.disks[index], index).to_string()),
        }
    }

    /// Checks the boot source: a kernel file, a boot disk or firmware.
    fn validate_boot(&self) -> Result<(), FieldError> {
        if let Some(firmware) = &self.firmware {
            let bios = match firmware {
                FirmwareConfig::Bios { image } => Some(image),
                FirmwareConfig::Uefi(_) => None,
                FirmwareConfig::ByDisk { bios, .. } => bios.as_ref(),
            };
            bios.into_iter().try_for_each(|image| validate_path("firmware.bios.image", image))?;
            self.vga_bios_dir.iter().try_for_each(|dir| validate_path("vga_bios_dir", dir))?;
            if let Some(uefi) = firmware.uefi() {
                validate_path("firmware.uefi.code", &uefi.code)?;
                validate_path("firmware.uefi.variables", &uefi.variables)?;
                let store = uefi.store.iter();
                store.clone().try_for_each(|disk| {
                    disk.validate_store("firmware.uefi.store", self.machine())
                })?;
                let disks: Vec<_> = self.disks.iter().chain(store).cloned().collect();
                disk::validate_unique(&disks)?;
            }
            if matches!(firmware, FirmwareConfig::ByDisk { .. }) && self.boot_disk.is_none() {
                let accepted = "bios or uefi; by_disk requires boot_disk";
                return Err(FieldError::new("firmware", "by_disk", accepted));
            }
        }
        if self.active_firmware().is_some() {
            let others = [
                ("kernel", self.kernel.is_some()),
                ("initramfs", self.initramfs.is_some()),
                ("command_line", !self.command_line.is_empty()),
            ];
            if let Some((field, _)) = others.iter().find(|(_, is_given)| *is_given) {
                let accepted =
                    "none when firmware is set, because the firmware boots from the disks";
                return Err(FieldError::new(*field, "given together with firmware", accepted));
            }
            return Ok(());
        }
        match (&self.kernel, &self.boot_disk) {
            (Some(kernel), None) => {
                validate_path("kernel", kernel)?;
                self.initramfs.iter().try_for_each(|path| validate_path("initramfs", path))
            }
            (kernel, Some(disk)) if kernel.is_none() || self.paravirtual().is_some() => {
                kernel.iter().try_for_each(|path| validate_path("kernel", path))?;
                if let Some(initramfs) = &self.initramfs {
                    return Err(FieldError::new(
                        "initramfs",
                        initramfs.display(),
                        "none when boot_disk is set, because the initramfs is read from \
                         that disk",
                    ));
                }
                validate_path("boot_disk.path", &disk.path)?;
                if disk.own_root && self.own_root().is_none() {
                    let accepted = "true when boot_disk.path is a virtio disk, or the only disk \
                                    of another kind";
                    return Err(FieldError::new("boot_disk.own_root", true, accepted));
                }
                Ok(())
            }
            (_, Some(_)) => Err(FieldError::new(
                "boot_disk",
                "given together with kernel",
                "either kernel or boot_disk",
            )),
            (None, None) => Err(FieldError::new(
                "kernel",
                "no boot source is set",
                "one of kernel, boot_disk or firmware",
            )),
        }
    }
}

impl FirmwareConfig {
    /// The UEFI configuration, if any.
    pub fn uefi(&self) -> Option<&UefiConfig> {
        match self {
            Self::Bios { .. } => None,
            Self::Uefi(uefi) => Some(uefi),
            Self::ByDisk { uefi, .. } => uefi.as_ref(),
        }
    }

    /// Mutable access to the UEFI configuration.
    pub fn uefi_mut(&mut self) -> Option<&mut UefiConfig> {
        match self {
            Self::Bios { .. } => None,
            Self::Uefi(uefi) => Some(uefi),
            Self::ByDisk { uefi, .. } => uefi.as_mut(),
        }
    }
}

impl InterfaceConfig {
    /// The MAC address.
    ///
    /// # Errors
    /// When it is not six hexadecimal bytes or is a multicast or the zero address.
    pub fn mac_address(&self) -> Result<MacAddress, FieldError> {
        self.mac.parse().map_err(|rejection: Rejection| rejection.at("mac"))
    }

    /// The addresses to announce; unparsable ones, which [`DomainConfig::validate`] refuses,
    /// are left out.
    pub fn ip_addresses(&self) -> Vec<IpAddr> {
        self.addresses.iter().filter_map(|text| text.parse().ok()).collect()
    }

    fn slot_on_first_bus(&self) -> Option<u8> {
        self.slot.filter(|_| self.pci_bus == 0)
    }

    fn validate(&self, at: &str) -> Result<(), FieldError> {
        if let Err(error) = self.mac_address() {
            return Err(FieldError { field: format!("{at}.mac"), ..error });
        }
        Mtu::optional(self.mtu.map_or(0, u32::from))
            .map_err(|rejection| rejection.at(format!("{at}.mtu")))?;
        if self.gap as usize >= INTERFACES_MAX {
            let accepted = format!("less than {INTERFACES_MAX}");
            return Err(FieldError::new(format!("{at}.gap"), self.gap, accepted));
        }
        let tap_is_name = (1..=TAP_NAME_BYTES_MAX).contains(&self.tap.len())
            && self.tap != "."
            && self.tap != ".."
            && self.tap.bytes().all(|b| b.is_ascii_graphic() && b != b'/' && b != b'%');
        if !tap_is_name {
            return Err(FieldError::new(
                format!("{at}.tap"),
                &self.tap,
                format!("the name of a tap device, 1 to {TAP_NAME_BYTES_MAX} characters"),
            ));
        }
        if self.addresses.len() > ADDRESSES_MAX {
            return Err(FieldError::new(
                format!("{at}.addresses"),
                self.addresses.len(),
                format!("at most {ADDRESSES_MAX}"),
            ));
        }
        for (index, address) in self.addresses.iter().enumerate() {
            if address.parse::<IpAddr>().is_err() {
                return Err(FieldError::new(
                    format!("{at}.addresses[{index}]"),
                    address,
                    "an IPv4 or IPv6 address without a prefix length",
                ));
            }
        }
        Ok(())
    }
}

/// Path of the VGA option ROM: in `dir`, or else in the directory of the BIOS `image`.
pub fn video_rom(image: &Path, dir: Option<&Path>, machine: MachineVersion) -> PathBuf {
    let name = video_rom_name(machine);
    dir.map_or_else(|| image.with_file_name(name), |dir| dir.join(name))
}

/// File name of the VGA option ROM.
pub fn video_rom_name(machine: MachineVersion) -> &'static str {
    if machine.has_pc_devices() { "vgabios-stdvga.bin" } else { "vgabios-ramfb.bin" }
}

#[allow(clippy::trivially_copy_pass_by_ref, reason = "serde requires this signature")]
fn is_zero(value: &u32) -> bool {
    *value == 0
}

fn validate_uid(uid: &str) -> Result<(), FieldError> {
    let fine = (1..=64).contains(&uid.len())
        && uid.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'-');
    if fine {
        return Ok(());
    }
    Err(FieldError::new("uid", uid, "a UUID"))
}

/// Parses a VM generation id.
///
/// # Errors
/// If it is not a UUID.
pub fn parse_generation(text: &str) -> Result<Uuid, FieldError> {
    parse_uuid("generation_id", text)
}

fn parse_uuid(field: &str, text: &str) -> Result<Uuid, FieldError> {
    const HYPHENATED_BYTES: usize = 36;
    match Uuid::try_parse(text) {
        Ok(id) if text.len() == HYPHENATED_BYTES && !id.is_nil() => Ok(id),
        _ => {
            let accepted = "a UUID such as 324e6eaf-d1d1-4bf6-bf41-b9bb6c91fb87, not all zeros";
            Err(FieldError::new(field, text, accepted))
        }
    }
}

fn validate_path(field: &str, path: &Path) -> Result<(), FieldError> {
    if path.is_absolute() && !path.as_os_str().as_encoded_bytes().contains(&0) {
        return Ok(());
    }
    Err(FieldError::new(field, path.display(), "an absolute path"))
}
