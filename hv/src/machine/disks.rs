//! The machine's disks: how their volumes are opened, and hot-plug while the guest runs.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use drover_vmm_api::config::{DiskBus, DiskConfig, DiskLimits, DomainConfig};
use drover_vmm_api::lease::Lease;

use crate::ahci::Ahci;
use crate::ide::{DriveBusy, Ide};
use crate::machine::{HostDevices, Machine, MachineError};
use crate::memory::GuestMemory;
use crate::migratable::{DiskShape, MigratableDisk};
use crate::pci::{PciBus, Wiring};
use crate::platform::{DrainTimeout, ThreadedDevice};
use crate::virtio::blk::{Blk, Description, Disk, Volume, VolumeError};
use crate::virtio::scsi::Scsi;
use crate::virtio::{DeviceHandle, LegacySupport, VirtioDevice, VirtioPci};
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
    /// An AHCI controller.
    Ahci(Arc<Ahci>),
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
            Self::Ahci(ahci) => Some(ahci.handle()),
            Self::Xen(_, handle) => Some(handle),
            Self::Cd(..) => None,
        }
    }

    /// The disk's PCI slot, if it has one.
    pub(super) fn slot(&self) -> Option<u8> {
        match self {
            Self::Pci(function) => Some(function.slot()),
            Self::Ahci(ahci) => Some(ahci.slot()),
            Self::Xen(..) | Self::Cd(..) => None,
        }
    }

    /// The device to pause, unless it is a virtio PCI function or a CD.
    pub(super) fn other_device(&self) -> Option<Arc<dyn ThreadedDevice>> {
        match self {
            Self::Pci(_) | Self::Cd(..) => None,
            Self::Ahci(ahci) => Some(Arc::clone(ahci) as _),
            Self::Xen(_, handle) => Some(Arc::clone(handle) as _),
        }
    }
}

/// A disk's device before it is attached.
pub(super) enum DiskDevice {
    Virtio(Box<dyn VirtioDevice>),
    Sata(SataDisk),
}

/// A disk for an AHCI controller.
pub(super) struct SataDisk(Disk, Description);

impl SataDisk {
    /// Puts a paused controller with this disk into `slot`, or else into the next free one.
    pub(super) fn attach(
        self,
        pci: &PciBus,
        slot: Option<u8>,
        wiring: &Arc<dyn Wiring>,
        legacy: Option<&LegacySupport>,
    ) -> io::Result<Arc<Ahci>> {
        let Some(legacy) = legacy else { unreachable!("machines with AHCI have interrupt pins") };
        let slot = slot.unwrap_or_else(|| pci.next_slot());
        let ahci = Ahci::new(self.0, self.1, slot, Arc::clone(wiring), legacy.pins.pin(slot))?;
        ahci.pause().map_err(io::Error::other)?;
        let ahci = Arc::new(ahci);
        pci.add(slot, Arc::clone(&ahci) as _);
        Ok(ahci)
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
            source: io::Error::other(error),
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
) -> Result<DiskDevice, MachineError> {
    let version = config.machine();
    let queues_max = match settings.bus {
        DiskBus::Sata => 1,
        _ if config.xen => crate::xen::DISK_RINGS_MAX,
        _ => version.disk_queues_max(),
    };
    disk.volume.set_limits(settings.limits, Instant::now());
    let queues = config.size_at_boot().vcpus.min(queues_max);
    let disk = Disk::new(Arc::clone(&disk.volume), queues, memory.clone())
        .map_err(|source| MachineError::Device { device: at.to_owned(), source })?;
    let mut topology = settings.topology.unwrap_or_default();
    if config.hyper_v {
        topology.discard_bytes = topology.discard_bytes.max(WINDOWS_DISCARD_BYTES_MIN);
    }
    let description = match &settings.guest_serial {
        Some(serial) => Description::new(serial, topology).with_qemu_names(),
        None => Description::new(&settings.serial, topology),
    };
    Ok(match settings.bus {
        DiskBus::Sata => DiskDevice::Sata(SataDisk(disk, description)),
        DiskBus::Scsi => DiskDevice::Virtio(Box::new(Scsi::new(disk, description))),
        DiskBus::Virtio => {
            let mut blk = Blk::with_disk(disk, &description.serial);
            if !version.has_fixed_sector_size() {
                blk.expose_host_sector_size();
            }
            if version.reports_disk_topology() {
                blk.report_topology(topology);
            }
            if config.hyper_v && version.limits_windows_discards() {
                blk.offer_single_discard_range();
            }
            DiskDevice::Virtio(Box::new(blk))
        }
    })
}

impl Machine {
    fn open_disk(&self, disk: &DiskConfig) -> Result<MigratableDisk, FieldError> {
        describe("disk", disk, Volume::open(&disk.path, disk.read_only), &self.slowdown.lease)
    }

    /// The shapes of the volumes. The UEFI variable store, which comes last, has no controller.
    pub(super) fn disk_shapes(&self) -> Vec<DiskShape> {
        let buses = self.config.disks.iter().map(|disk| disk.bus).chain([DiskBus::default()]);
        self.volumes
            .iter()
            .zip(buses)
            .map(|(disk, bus)| DiskShape { bus, ..disk.shape() })
            .collect()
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
        self.volumes[index].volume.set_limits(limits, Instant::now());
        self.disks[index].device().into_iter().for_each(|device| device.check_queues());
        Ok(())
    }

    /// Re-reads a volume's size and notifies the guest if it has grown. Returns the old and new
    /// sizes in bytes. A guest sees the new size of an AHCI disk only after its restart.
    ///
    /// # Errors
    /// Fails without changes if the volume has shrunk.
    pub fn grow_disk(&mut self, index: usize) -> Result<(u64, u64), VolumeError> {
        let grown = self.disks[index].device().and_then(|device| {
            device
                .with(|blk: &mut Blk, interrupt| blk.grow(interrupt))
                .or_else(|| Scsi::grow(device))
        });
        grown.unwrap_or_else(|| self.volumes[index].volume.measure_again())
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
        let made = make("disk", &migratable, &disk, &self.config, &self.memory)?;
        let (attachment, threaded): (_, Arc<dyn ThreadedDevice>) = match (made, &self.xen) {
            (DiskDevice::Sata(sata), _) => {
                let ahci =
                    sata.attach(&self.devices.pci, disk.slot, &self.wiring, self.legacy.as_ref());
                let ahci = ahci.map_err(device)?;
                (DiskAttachment::Ahci(Arc::clone(&ahci)), ahci)
            }
            (DiskDevice::Virtio(virtio), Some(xen)) => {
                let named = xen_device(&self.config, &disk, 0);
                let handle = xen.add_device(named, virtio).map_err(device)?;
                (DiskAttachment::Xen(named, Arc::clone(&handle)), handle)
            }
            (DiskDevice::Virtio(virtio), None) => {
                let (memory, wiring) = (self.memory.clone(), Arc::clone(&self.wiring));
                let function = VirtioPci::new(virtio, slot, memory, wiring, self.legacy.as_ref());
                let function = Arc::new(function.map_err(device)?);
                if let Err(error) = function.pause() {
                    function.release();
                    return Err(device(io::Error::other(error)));
                }
                self.devices.pci.add(slot, Arc::clone(&function) as _);
                let handle = Arc::clone(function.handle());
                (DiskAttachment::Pci(function), handle)
            }
        };
        if !self.paused {
            threaded.resume();
        }
        let index = self.config.insert_disk(disk);
        self.volumes.insert(index, migratable);
        self.disks.insert(index, attachment);
        self.device_handles.push(threaded);
        if self.xen.is_none() {
            self.devices.pci.hot_plug().notify_inserted(slot);
        }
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
        let found = self.disk_in(slot).and_then(|at| {
            let disk = &self.disks[at];
            Some((at, disk.other_device().or_else(|| Some(Arc::clone(disk.device()?) as _))?))
        });
        let serial = match found {
            Some((index, handle)) => {
                handle.pause_within(DRAIN_TIMEOUT)?;
                match self.disks.remove(index) {
                    DiskAttachment::Pci(function) => {
                        self.devices.pci.remove(slot);
                        function.release();
                    }
                    DiskAttachment::Ahci(ahci) => {
                        self.devices.pci.remove(slot);
                        ahci.release();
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
