//! The machine's disks: how their volumes are opened, and hot-plug while the guest runs.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use drover_vmm_api::config::{DiskConfig, DiskLimits, DomainConfig};
use drover_vmm_api::lease::Lease;

use crate::ide::{DriveBusy, Ide};
use crate::machine::{HostDevices, Machine, MachineError};
use crate::memory::GuestMemory;
use crate::migratable::MigratableDisk;
use crate::platform::{DrainTimeout, ThreadedDevice};
use crate::virtio::blk::{Blk, Volume, VolumeError};
use crate::virtio::{DeviceHandle, VirtioPci};
use crate::xen::{Device, Removal};
use drover_types::FieldError;

/// Timeout for an ejected disk's in-flight requests. The guest has already reset the device, so
/// requests remain only if the host's disk hangs. The removal is then retried later.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(2);

/// With a finer granularity, Windows' drive optimisation takes hours or fails (virtio-win issues 666
/// and 1574).
const WINDOWS_DISCARD_BYTES_MIN: u32 = 64 << 10;

/// The way a machine's guest is started.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StartMode {
    /// The guest boots here, or is restored from a file.
    Boot,
    /// The guest arrives by live migration. Disks that both hosts share are opened when the source
    /// has closed them.
    Incoming,
    /// The guest arrives from another VMM process on this host, with its memory and volumes open.
    /// The machine may have more vCPUs, memory and interfaces than the guest's previous one.
    Successor,
}

/// The transport through which the guest accesses a disk.
#[derive(Debug)]
pub(super) enum DiskAttachment {
    /// A virtio PCI function.
    Pci(Arc<VirtioPci>),
    /// A Xen device, published in XenStore.
    Xen(Device, Arc<DeviceHandle>),
    /// The medium in the CD drive with this number.
    Cd(Arc<Ide>, u8),
}

impl DiskAttachment {
    /// Its block device; a CD has none.
    fn device(&self) -> Option<&Arc<DeviceHandle>> {
        match self {
            Self::Pci(function) => Some(function.handle()),
            Self::Xen(_, handle) => Some(handle),
            Self::Cd(..) => None,
        }
    }

    /// The disk's PCI slot, if it has one.
    pub(super) fn slot(&self) -> Option<u8> {
        match self {
            Self::Pci(function) => Some(function.slot()),
            Self::Xen(..) | Self::Cd(..) => None,
        }
    }

    pub(super) fn by_xen(&self) -> Option<&Arc<DeviceHandle>> {
        match self {
            Self::Pci(_) | Self::Cd(..) => None,
            Self::Xen(_, handle) => Some(handle),
        }
    }
}

/// Opens a disk's volume. `at` names its configuration field in errors.
pub(super) fn open(
    at: &str,
    disk: &DiskConfig,
    mode: StartMode,
    host: &HostDevices,
) -> Result<MigratableDisk, FieldError> {
    match mode {
        StartMode::Successor => {
            // The previous process still uses the descriptor, so its cache mode must not change.
            let volume = Volume::from_locked(host.take_inherited(at)?, &disk.path, disk.read_only);
            describe(at, &DiskConfig { direct: false, ..disk.clone() }, volume, &host.lease)
        }
        StartMode::Incoming if disk.shared => {
            describe(at, disk, Volume::unopened(&disk.path, disk.read_only), &host.lease)
        }
        _ => describe(at, disk, Volume::open(&disk.path, disk.read_only), &host.lease),
    }
}

fn describe(
    at: &str,
    disk: &DiskConfig,
    volume: Result<Volume, VolumeError>,
    lease: &Lease,
) -> Result<MigratableDisk, FieldError> {
    let volume =
        volume.map_err(|error| FieldError::new(format!("{at}.path"), &error, error.accepted()))?;
    let volume = volume.with_lease(lease.clone());
    Ok(MigratableDisk {
        volume: Arc::new(if disk.direct { volume.uncached() } else { volume }),
        serial: disk.serial.clone(),
        shared: disk.shared,
        zeroed: disk.zeroed,
    })
}

/// The disk's identity in XenStore.
pub(super) fn xen_device(config: &DomainConfig, disk: &DiskConfig, index: usize) -> Device {
    Device::disk(config.xen_place(disk, index).letter()).named(config.xen_name(disk, index))
}

/// Puts a volume into its CD drive. Returns `None` for a disk, and if the machine has no drives.
pub(super) fn insert_medium(
    ide: Option<&Arc<Ide>>,
    disk: &DiskConfig,
    medium: &MigratableDisk,
) -> Result<Option<DiskAttachment>, MachineError> {
    let (Some(ide), Some(drive)) = (ide, disk.cd_drive) else { return Ok(None) };
    ide.set_limits(drive, disk.limits)
        .and_then(|()| ide.change_medium(drive, Some(Arc::clone(&medium.volume))))
        .map_err(|error| MachineError::Device {
            device: format!("CD drive {drive}"),
            source: std::io::Error::other(error),
        })?;
    Ok(Some(DiskAttachment::Cd(Arc::clone(ide), drive)))
}

/// Creates a disk's device.
pub(super) fn make(
    at: &str,
    disk: &MigratableDisk,
    settings: &DiskConfig,
    config: &DomainConfig,
    memory: &GuestMemory,
) -> Result<Blk, MachineError> {
    let volume = Arc::clone(&disk.volume);
    let queues_max = match config.xen {
        true => crate::xen::DISK_RINGS_MAX,
        false => config.machine().disk_queues_max(),
    };
    let mut blk =
        Blk::new(volume, &disk.serial, config.size_at_boot().vcpus.min(queues_max), memory.clone())
            .map_err(|source| MachineError::Device { device: at.to_owned(), source })?;
    if !config.machine().has_fixed_sector_size() {
        blk.expose_host_sector_size();
    }
    if config.machine().reports_disk_topology() {
        let mut topology = settings.topology.unwrap_or_default();
        if config.hyper_v {
            topology.discard_bytes = topology.discard_bytes.max(WINDOWS_DISCARD_BYTES_MIN);
        }
        blk.report_topology(topology);
    }
    blk.set_limits(settings.limits, Instant::now());
    Ok(blk)
}

impl Machine {
    fn open_disk(&self, disk: &DiskConfig) -> Result<MigratableDisk, FieldError> {
        describe("disk", disk, Volume::open(&disk.path, disk.read_only), &self.slowdown.lease)
    }

    /// Sets whether the next migration's destination accesses the same volume, for the disks with
    /// these serial numbers.
    pub fn set_sharing(&mut self, by_serial: &BTreeMap<String, bool>) {
        for disk in &mut self.volumes {
            disk.shared = by_serial.get(&disk.serial).copied().unwrap_or(disk.shared);
        }
    }

    /// Sets a disk's rate limits; `index` is its index in the configuration.
    ///
    /// # Errors
    /// Fails without changes if it is a CD whose drive is busy.
    pub fn set_disk_limits(&mut self, index: usize, limits: DiskLimits) -> Result<(), DriveBusy> {
        if let DiskAttachment::Cd(ide, drive) = &self.disks[index] {
            return ide.set_limits(*drive, limits);
        }
        let device = self.disks[index].device();
        let done = device
            .and_then(|it| it.with(|blk: &mut Blk, _| blk.set_limits(limits, Instant::now())));
        assert!(done.is_some(), "disks are block devices");
        Ok(())
    }

    /// Re-reads a volume's size and notifies the guest if it has grown. Returns the old and new
    /// sizes in bytes.
    ///
    /// # Errors
    /// Fails without changes if the volume has shrunk.
    pub fn grow_disk(&mut self, index: usize) -> Result<(u64, u64), VolumeError> {
        let Some(device) = self.disks[index].device() else {
            return self.volumes[index].volume.measure_again();
        };
        let grown = device.with(|blk: &mut Blk, interrupt| blk.grow(interrupt));
        grown.unwrap_or_else(|| unreachable!("disks are block devices"))
    }

    /// Takes the volume with this index out of its CD drive, and closes it. Returns false if it is
    /// not in a drive.
    ///
    /// # Errors
    /// Fails without changes if the drive is busy.
    pub fn eject_medium(&mut self, index: usize) -> Result<bool, DriveBusy> {
        let DiskAttachment::Cd(ide, drive) = &self.disks[index] else { return Ok(false) };
        ide.change_medium(*drive, None)?;
        self.disks.remove(index);
        self.volumes.remove(index);
        self.config.disks.remove(index);
        Ok(true)
    }

    /// Attaches a disk and notifies the guest.
    ///
    /// # Errors
    /// When its volume cannot be opened or its slot is taken; then nothing has changed.
    ///
    /// # Panics
    /// When the disk has no slot.
    pub fn attach_disk(&mut self, disk: DiskConfig) -> Result<(), MachineError> {
        let device = |source| MachineError::Device { device: "disk".into(), source };
        let Some(slot) = disk.slot else { panic!("a hot-plugged disk needs a slot") };
        if self.devices.pci.is_taken(slot) {
            return Err(FieldError::new("slot", slot, "a slot that no other device uses").into());
        }
        let migratable = self.open_disk(&disk)?;
        if let Some(attachment) = insert_medium(self.devices.ide.as_ref(), &disk, &migratable)? {
            let index = self.config.insert_disk(disk);
            self.volumes.insert(index, migratable);
            self.disks.insert(index, attachment);
            return Ok(());
        }
        let blk = make("disk", &migratable, &disk, &self.config, &self.memory)?;
        if let Some(xen) = &self.xen {
            let named = xen_device(&self.config, &disk, 0);
            let handle = xen.add_device(named, Box::new(blk)).map_err(device)?;
            if !self.paused {
                handle.resume();
            }
            let index = self.config.insert_disk(disk);
            self.volumes.insert(index, migratable);
            self.device_handles.push(Arc::clone(&handle) as _);
            self.disks.insert(index, DiskAttachment::Xen(named, handle));
            return Ok(());
        }
        let wiring = Arc::clone(&self.wiring);
        let function =
            VirtioPci::new(Box::new(blk), slot, self.memory.clone(), wiring, self.legacy.as_ref());
        let function = Arc::new(function.map_err(device)?);
        if self.paused
            && let Err(error) = function.pause()
        {
            function.release();
            return Err(device(std::io::Error::other(error)));
        }
        let index = self.config.insert_disk(disk);
        self.volumes.insert(index, migratable);
        self.disks.insert(index, DiskAttachment::Pci(Arc::clone(&function)));
        self.device_handles.push(Arc::clone(function.handle()) as _);
        self.devices.pci.add(slot, function);
        self.devices.pci.hot_plug().notify_inserted(slot);
        Ok(())
    }

    /// Attaches a UEFI variable store to a guest that was started without one. Returns false if the
    /// guest was not booted by UEFI.
    ///
    /// # Errors
    /// Fails without changes if the volume cannot be opened or has an invalid size.
    pub fn keep_variables(&mut self, disk: &DiskConfig) -> Result<bool, FieldError> {
        let Some(flash) = &self.devices.flash else { return Ok(false) };
        let migratable = self.open_disk(disk)?;
        flash.keep_in(Arc::clone(&migratable.volume))?;
        if let Some(Err(error)) =
            self.devices.tpm.as_ref().map(|tpm| tpm.keep_in(Arc::clone(&migratable.volume)))
        {
            tracing::error!(%error, "the TPM's state cannot be written to its volume");
        }
        self.volumes.push(migratable);
        Ok(true)
    }

    /// Removes the disks that the guest has ejected, and closes their volumes. Returns their serial
    /// numbers.
    pub fn remove_ejected(&mut self) -> Vec<String> {
        let ejected = self.ejected();
        let mut gone = Vec::new();
        for slot in (0..u32::BITS as u8).filter(|slot| ejected & 1 << slot != 0) {
            match self.remove_disk(slot) {
                Ok(serial) => gone.extend(serial),
                // The volume must stay open, as a request may still write to it.
                Err(error) => tracing::warn!(%error, slot, "an ejected disk cannot be closed yet"),
            }
        }
        gone
    }

    fn remove_disk(&mut self, slot: u8) -> Result<Option<String>, DrainTimeout> {
        let found =
            self.disk_in(slot).and_then(|at| Some((at, Arc::clone(self.disks[at].device()?))));
        let serial = match found {
            Some((index, handle)) => {
                handle.pause_within(DRAIN_TIMEOUT)?;
                match self.disks.remove(index) {
                    DiskAttachment::Pci(function) => {
                        self.devices.pci.remove(slot);
                        function.release();
                    }
                    DiskAttachment::Xen(device, _) => {
                        self.xen.iter().for_each(|xen| xen.remove_device(device));
                    }
                    DiskAttachment::Cd(..) => {}
                }
                self.device_handles.retain(|other| !std::ptr::addr_eq(&**other, &*handle));
                self.volumes.remove(index);
                Some(self.config.disks.remove(index).serial)
            }
            // The removal of an empty slot was requested.
            None => None,
        };
        self.devices.pci.hot_plug().forget_slot(slot);
        Ok(serial)
    }

    fn disk_in(&self, slot: u8) -> Option<usize> {
        self.config.disks.iter().position(|disk| disk.slot == Some(slot))
    }

    /// Asks the guest to eject the disk in this slot. Idempotent.
    pub fn request_removal(&self, slot: u8) {
        match (&self.xen, self.disk_in(slot).map(|index| &self.disks[index])) {
            (Some(xen), Some(DiskAttachment::Xen(device, _))) => xen.request_removal(*device),
            _ => self.devices.pci.hot_plug().request_removal(slot),
        }
    }

    /// Cancels a removal request. Returns false when it is too late, as the guest has ejected the
    /// disk.
    pub fn cancel_removal(&self, slot: u8) -> bool {
        match (&self.xen, self.disk_in(slot).map(|index| &self.disks[index])) {
            (Some(xen), Some(DiskAttachment::Xen(device, _))) => xen.cancel_removal(*device),
            _ => self.devices.pci.hot_plug().cancel_removal(slot),
        }
    }

    /// Bitmask of the slots of Xen disks whose removal state satisfies `is_wanted`.
    fn by_xen(&self, is_wanted: impl Fn(Removal) -> bool) -> u32 {
        let Some(xen) = &self.xen else { return 0 };
        let disks = self.disks.iter().zip(&self.config.disks);
        let slots = disks.filter_map(|(attached, disk)| match attached {
            DiskAttachment::Xen(device, _) if is_wanted(xen.removal(*device)) => disk.slot,
            _ => None,
        });
        slots.fold(0, |bits, slot| bits | 1 << slot)
    }

    /// The slots of disks that the guest has ejected, one bit each.
    pub fn ejected(&self) -> u32 {
        let by_pci = self.devices.pci.hot_plug().ejected() & !self.interface_slots();
        by_pci | self.by_xen(|removal| removal == Removal::Done)
    }

    /// The slots of disks whose removal was requested or that are ejected, one bit each.
    pub fn detaching(&self) -> u32 {
        let by_xen = self.by_xen(|removal| removal != Removal::None);
        self.devices.pci.hot_plug().removal_requested() | self.ejected() | by_xen
    }
}
