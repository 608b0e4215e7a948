//! The configuration of disks and of their rate limits.

use std::ops::RangeInclusive;
use std::path::PathBuf;

use drover_proto::v1;
use drover_types::{
    ByteLimit, CD_DRIVES, FieldError, MachineVersion, RequestLimit, SERIAL_BYTES_MAX, XenDisk,
};
use serde::{Deserialize, Serialize};

use super::{is_default, validate_path};

/// PCI slots that support hot-plug in every machine version. Fixed devices use the slots below them.
pub const HOT_PLUG_SLOTS: RangeInclusive<u8> = 16..=31;

/// All PCI slots that support hot-plug in this machine version.
#[must_use]
pub fn hot_plug_slots(machine: MachineVersion) -> RangeInclusive<u8> {
    machine.first_hot_plug_slot()..=*HOT_PLUG_SLOTS.end()
}

/// One disk.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct DiskConfig {
    /// A raw file, whose length is a multiple of 512 bytes, or a block device. The VMM locks it
    /// while it has it open.
    pub path: PathBuf,
    /// The guest can only read it.
    #[serde(default)]
    pub read_only: bool,
    /// The serial number that the guest sees; empty for none.
    #[serde(default)]
    pub serial: String,
    /// The PCI slot, one of [`hot_plug_slots`], which allows hot-unplug. If `None`, the disk takes
    /// the next fixed slot after the network interfaces.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub slot: Option<u8>,
    /// Its name in a Xen guest, such as `xvda2`. If empty, the name is derived from the slot.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub xen_device: String,
    /// The destination of a live migration accesses the same volume, so that its content is not
    /// copied. With `--incoming` it is opened and locked when the source has closed it.
    #[serde(default, skip_serializing_if = "is_default")]
    pub shared: bool,
    /// With `--incoming`: the volume is new and reads as zeros, so that zeros need not be written.
    #[serde(default, skip_serializing_if = "is_default")]
    pub zeroed: bool,
    /// Bypass the host's page cache (`O_DIRECT`), if the volume supports it.
    #[serde(default, skip_serializing_if = "is_default")]
    pub direct: bool,
    /// The disk's rate limits.
    #[serde(default, skip_serializing_if = "DiskLimits::is_none")]
    pub limits: DiskLimits,
    /// The CD drive, 1 to [`CD_DRIVES`], that holds the volume. A machine without drives attaches
    /// it like any other disk. It must be read-only.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cd_drive: Option<u8>,
    /// The units of the volume's storage, which the guest learns from machine version 5.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub topology: Option<DiskTopology>,
    /// The controller to which the disk is attached. Each disk has its own, in the disk's slot.
    #[serde(default, skip_serializing_if = "is_default")]
    pub bus: DiskBus,
    /// The serial number that the guest sees instead of `serial`, which still identifies the disk.
    /// A SCSI or AHCI disk then also reports QEMU's vendor and model, as imported guests expect.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub guest_serial: Option<String>,
}

/// The kind of a disk's controller.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum DiskBus {
    /// virtio-blk.
    #[default]
    Virtio,
    /// virtio-scsi.
    Scsi,
    /// AHCI.
    Sata,
}

impl From<v1::DiskBus> for DiskBus {
    fn from(bus: v1::DiskBus) -> Self {
        match bus {
            v1::DiskBus::Unspecified | v1::DiskBus::Virtio => Self::Virtio,
            v1::DiskBus::Scsi => Self::Scsi,
            v1::DiskBus::Sata => Self::Sata,
        }
    }
}

/// The units in which a volume's storage works best. They are advice, which a guest reads when it
/// finds the disk, so they may change with a migration.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct DiskTopology {
    /// The smallest write that needs no read-modify-write.
    pub physical_block_bytes: u32,
    /// The smallest discard that frees space.
    pub discard_bytes: u32,
}

impl Default for DiskTopology {
    /// The blocks of an ordinary filesystem.
    fn default() -> Self {
        Self { physical_block_bytes: 4096, discard_bytes: 4096 }
    }
}

/// Rate limits of one disk; 0 is unlimited.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct DiskLimits {
    /// Requests per second.
    pub iops: u64,
    /// Burst size in requests. 0 means a tenth of `iops`.
    pub iops_burst: u64,
    /// Bytes per second.
    pub bytes_per_second: u64,
    /// Burst size in bytes. 0 means a tenth of `bytes_per_second`.
    pub bytes_burst: u64,
}

impl DiskLimits {
    /// Whether nothing is limited.
    pub fn is_none(&self) -> bool {
        *self == Self::default()
    }
}

/// The default Xen name of the disk in `slot`. Fixed disks (without a slot) come first, then one
/// name per slot, so a disk keeps its name when others are detached.
#[must_use]
pub fn xen_disk_in_slot(slot: u8, disks_without_slot: usize) -> XenDisk {
    XenDisk::at(slot.saturating_sub(*HOT_PLUG_SLOTS.start()) + disks_without_slot as u8)
}

/// The name that Linux gives the disk with this index. It names SCSI and AHCI disks in the order in
/// which their concurrent probes end, so such a disk has a certain name only if it is the only one.
pub(super) fn linux_name(disks: &[DiskConfig], index: usize) -> Option<String> {
    let is_virtio = |disk: &&DiskConfig| disk.bus == DiskBus::Virtio;
    if disks[index].bus == DiskBus::Virtio {
        let before = disks[..index].iter().filter(is_virtio).count();
        return Some(format!("vd{}", char::from(b'a' + before as u8)));
    }
    (disks.iter().filter(is_virtio).count() + 1 == disks.len()).then(|| "sda".to_owned())
}

/// Checks each disk, and that paths, serial numbers, slots and drives are unique.
pub(super) fn validate(disks: &[DiskConfig], machine: MachineVersion) -> Result<(), FieldError> {
    if disks.len() > machine.block_disks_max() {
        let accepted = format!("at most {}", machine.block_disks_max());
        return Err(FieldError::new("disks", disks.len(), accepted));
    }
    for (index, disk) in disks.iter().enumerate() {
        disk.validate(&format!("disks[{index}]"), machine)?;
    }
    validate_unique(disks)
}

/// Checks that paths, serial numbers, slots and drives are unique.
pub(super) fn validate_unique(disks: &[DiskConfig]) -> Result<(), FieldError> {
    for (index, disk) in disks.iter().enumerate() {
        let at = format!("disks[{index}]");
        let others = &disks[..index];
        let accepted = "a value that no other disk of the domain uses";
        if others.iter().any(|other| other.path == disk.path) {
            return Err(FieldError::new(format!("{at}.path"), disk.path.display(), accepted));
        }
        if !disk.serial.is_empty() && others.iter().any(|other| other.serial == disk.serial) {
            return Err(FieldError::new(format!("{at}.serial"), &disk.serial, accepted));
        }
        if let Some(slot) = disk.slot
            && others.iter().any(|other| other.slot == disk.slot)
        {
            return Err(FieldError::new(format!("{at}.slot"), slot, accepted));
        }
        if let Some(drive) = disk.cd_drive
            && others.iter().any(|other| other.cd_drive == disk.cd_drive)
        {
            return Err(FieldError::new(format!("{at}.cd_drive"), drive, accepted));
        }
    }
    Ok(())
}

/// Checks the limits of one disk; `at` is the path of the field that has them.
///
/// # Errors
/// The first field whose value is not accepted.
pub fn validate_limits(at: &str, limits: &DiskLimits) -> Result<(), FieldError> {
    let field = |name: &str| format!("{at}.{name}");
    RequestLimit::new(limits.iops, limits.iops_burst)
        .map_err(|rejection| rejection.at(&field("iops"), &field("iops_burst")))?;
    ByteLimit::new(limits.bytes_per_second, limits.bytes_burst)
        .map_err(|rejection| rejection.at(&field("bytes_per_second"), &field("bytes_burst")))?;
    Ok(())
}

impl DiskConfig {
    /// Whether its slot is below [`HOT_PLUG_SLOTS`]. The guest finds such a disk by hot-plug at every
    /// boot, so that it does not take the name of the first disk.
    #[must_use]
    pub fn appears_late(&self) -> bool {
        self.slot.is_some_and(|slot| slot < *HOT_PLUG_SLOTS.start())
    }

    /// Sorts disks in the order in which the guest finds them.
    pub(super) fn rank(&self) -> (bool, Option<u8>) {
        (self.appears_late(), self.slot)
    }

    /// Checks a volume that holds UEFI variables. `at` names it in errors.
    ///
    /// # Errors
    /// The first field whose value is not accepted.
    pub fn validate_store(&self, at: &str, machine: MachineVersion) -> Result<(), FieldError> {
        self.validate(at, machine)?;
        self.reject_choices(at, "the default, because the UEFI variable store is not a disk")
    }

    /// Fails if a controller or a serial number for the guest was chosen.
    fn reject_choices(&self, at: &str, accepted: &str) -> Result<(), FieldError> {
        if self.bus != DiskBus::Virtio {
            let bus = format!("{:?}", self.bus).to_lowercase();
            return Err(FieldError::new(format!("{at}.bus"), bus, accepted));
        }
        let Some(serial) = &self.guest_serial else { return Ok(()) };
        Err(FieldError::new(format!("{at}.guest_serial"), serial, accepted))
    }

    fn validate_choices(&self, at: &str, machine: MachineVersion) -> Result<(), FieldError> {
        if !machine.has_device_choice() {
            self.reject_choices(at, "the default for Xen guests and before machine version 7")?;
        }
        if self.cd_drive.is_some() {
            self.reject_choices(at, "the default when cd_drive is set")?;
        }
        let is_valid = |serial: &str| {
            (1..=SERIAL_BYTES_MAX).contains(&serial.len())
                && serial.bytes().all(|b| b == b' ' || b.is_ascii_graphic())
        };
        let Some(serial) = self.guest_serial.as_ref().filter(|it| !is_valid(it)) else {
            return Ok(());
        };
        let accepted = format!("1 to {SERIAL_BYTES_MAX} printable ASCII characters");
        Err(FieldError::new(format!("{at}.guest_serial"), serial, accepted))
    }

    fn validate(&self, at: &str, machine: MachineVersion) -> Result<(), FieldError> {
        validate_path(&format!("{at}.path"), &self.path)?;
        let fine = self.serial.len() <= SERIAL_BYTES_MAX
            && self.serial.bytes().all(|b| b.is_ascii_alphanumeric() || b"-_.".contains(&b));
        if !fine {
            return Err(FieldError::new(
                format!("{at}.serial"),
                &self.serial,
                format!("at most {SERIAL_BYTES_MAX} of a-z, A-Z, 0-9, '-', '_' and '.'"),
            ));
        }
        let slots = hot_plug_slots(machine);
        if let Some(slot) = self.slot.filter(|slot| !slots.contains(slot)) {
            let (first, last) = slots.into_inner();
            return Err(FieldError::new(format!("{at}.slot"), slot, format!("{first} to {last}")));
        }
        if let Some(drive) = self.cd_drive
            && !(self.read_only && (1..=CD_DRIVES).contains(&drive))
        {
            let accepted = format!("1 to {CD_DRIVES}, for a read-only disk");
            return Err(FieldError::new(format!("{at}.cd_drive"), drive, accepted));
        }
        if !self.xen_device.is_empty() {
            XenDisk::parse(&self.xen_device)
                .map_err(|rejection| rejection.at(format!("{at}.xen_device")))?;
        }
        self.validate_choices(at, machine)?;
        validate_limits(&format!("{at}.limits"), &self.limits)
    }
}
