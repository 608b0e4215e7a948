//! Requests about disks: rate limits, grown volumes, attaching and detaching.
//!
//! Attaching is complete when the call returns. Detaching only asks the guest to eject the disk.
//! When the guest does so, its write to the hot-plug registers notifies the supervisor, which
//! removes the disk and updates the status. No disk is removed while a migration or save owns the
//! machine: ejected disks are part of the state, and the VMM that resumes the guest removes them.
//! Attaching a disk with a pending removal cancels the removal, so an unresponsive guest leaves no
//! partial state.

use std::path::PathBuf;
use std::time::Duration;

use drover_proto::vmm;
use drover_proto::vmm::v1::{
    AttachDiskRequest, DetachDiskRequest, Disk, DiskStatus, GrowDiskRequest, SetDiskLimitsRequest,
    disk,
};
use drover_types::{FieldError, MachineVersion};
use drover_vmm_api::config::{
    DiskConfig, DiskLimits, DiskTopology, FirmwareConfig, validate_limits,
};

use super::supervisor::{Supervisor, VmPhase};
use super::{Reply, VmmError};
use crate::machine::MachineError;
use crate::pci::hot_plug_slots;

/// While the guest has not read a hot-plug event, it is notified again after this interval.
const NOTIFY_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum repeats of a notification: the guest may be booting, or may never load a driver.
pub(super) const NOTIFICATIONS_MAX: u32 = 120;

impl Supervisor {
    pub(super) fn set_disk_limits(
        &mut self,
        request: SetDiskLimitsRequest,
    ) -> Result<(), VmmError> {
        let index = find(&self.options.config.disks, request.disk)?;
        let limits = disk_limits(request.limits.unwrap_or_default())?;
        let VmPhase::Active(machine) = &mut self.phase else {
            return Err(self.refuse("set a disk's limits"));
        };
        machine
            .set_disk_limits(index, limits)
            .map_err(|error| VmmError::Failed(error.to_string()))?;
        // Keep the change across guest reboots.
        self.options.config.disks[index].limits = limits;
        Ok(())
    }

    pub(super) fn grow_disk(&mut self, request: GrowDiskRequest) -> Result<Reply, VmmError> {
        const REQUEST: &str = "grow a disk";
        let index = find(&self.options.config.disks, request.disk)?;
        let VmPhase::Active(machine) = &mut self.phase else { return Err(self.refuse(REQUEST)) };
        let (bytes_before, bytes) = machine.grow_disk(index).map_err(|error| {
            let state = format!("{error}; accepted: {}", error.accepted());
            VmmError::State { request: REQUEST, state }
        })?;
        Ok(Reply::Grown { bytes_before, bytes })
    }

    pub(super) fn attach_disk(&mut self, request: AttachDiskRequest) -> Result<(), VmmError> {
        const REQUEST: &str = "attach a disk";
        let disk = DiskConfig {
            bus: request.bus().into(),
            guest_serial: Some(request.guest_serial).filter(|serial| !serial.is_empty()),
            path: PathBuf::from(request.path),
            read_only: request.read_only,
            serial: request.serial,
            slot: Some(hot_plug_slot(request.slot, self.options.config.machine())?),
            xen_device: request.xen_device,
            shared: request.shared,
            zeroed: false,
            direct: request.direct,
            limits: disk_limits(request.limits.unwrap_or_default())?,
            cd_drive: (request.cd_drive != 0)
                .then(|| request.cd_drive.try_into().unwrap_or(u8::MAX)),
            topology: (request.discard_bytes != 0).then_some(DiskTopology {
                physical_block_bytes: request.physical_block_bytes,
                discard_bytes: request.discard_bytes,
            }),
        };
        if disk.serial.is_empty() {
            return Err(FieldError::new("serial", "", "a unique serial number").into());
        }
        if request.uefi_variables {
            disk.validate_store("disk", self.options.config.machine())?;
            return self.keep_variables(disk);
        }
        let VmPhase::Active(machine) = &mut self.phase else { return Err(self.refuse(REQUEST)) };
        let disks = &self.options.config.disks;
        if let Some(present) = disks.iter().find(|present| present.serial == disk.serial)
            && (&present.path, present.slot) == (&disk.path, disk.slot)
        {
            // Either an idempotent retry or the cancellation of a removal.
            if present.slot.is_some_and(|slot| !machine.cancel_removal(slot)) {
                let state = "the guest has just ejected it".to_owned();
                return Err(VmmError::State { request: REQUEST, state });
            }
            self.publish_disks();
            return Ok(());
        }
        let mut config = self.options.config.clone();
        config.insert_disk(disk.clone());
        config.validate()?;
        machine.attach_disk(disk).map_err(|error| match error {
            MachineError::Field(error) => VmmError::Field(error),
            other => VmmError::Failed(other.to_string()),
        })?;
        // Keep the change across guest reboots.
        self.options.config = config;
        self.notifications_left = NOTIFICATIONS_MAX;
        self.publish_disks();
        Ok(())
    }

    /// Persists the guest's UEFI variables in a volume.
    fn keep_variables(&mut self, disk: DiskConfig) -> Result<(), VmmError> {
        const REQUEST: &str = "store UEFI variables";
        let VmPhase::Active(machine) = &mut self.phase else { return Err(self.refuse(REQUEST)) };
        let config = &mut self.options.config;
        // The call is idempotent.
        if config.variables_store() != Some(&disk) {
            if !machine.keep_variables(&disk)? {
                let state = "the guest was not booted with UEFI".to_owned();
                return Err(VmmError::State { request: REQUEST, state });
            }
            // Keep the change across guest reboots.
            let uefi = config.firmware.as_mut().and_then(FirmwareConfig::uefi_mut);
            uefi.into_iter().for_each(|uefi| uefi.store = Some(disk.clone()));
            config.idle_store = config.machine().keeps_idle_store().then_some(disk);
        }
        self.publish_disks();
        Ok(())
    }

    /// Ejects a CD, or asks the guest to eject a disk. Does nothing when there is no such disk.
    pub(super) fn detach_disk(&mut self, request: &DetachDiskRequest) -> Result<(), VmmError> {
        const REQUEST: &str = "detach a disk";
        if request.serial.is_empty() {
            return Err(FieldError::new("serial", "", "the serial number of a disk").into());
        }
        let VmPhase::Active(machine) = &mut self.phase else { return Err(self.refuse(REQUEST)) };
        let disks = &mut self.options.config.disks;
        let Some(index) = disks.iter().position(|disk| disk.serial == request.serial) else {
            return Ok(());
        };
        if machine.eject_medium(index).map_err(|error| VmmError::Failed(error.to_string()))? {
            disks.remove(index);
            self.publish_disks();
            return Ok(());
        }
        let Some(slot) = disks[index].slot else {
            let state = "the guest is running: this disk has no hot-plug slot until the domain is \
             stopped and started again";
            return Err(VmmError::State { request: REQUEST, state: state.into() });
        };
        if machine.is_paused() {
            return Err(self.refuse(REQUEST));
        }
        machine.request_removal(slot);
        self.notifications_left = NOTIFICATIONS_MAX;
        self.publish_disks();
        Ok(())
    }

    /// Delay until the guest is notified again, if it has unread hot-plug events.
    pub(super) fn next_notification_in(&self) -> Option<Duration> {
        let VmPhase::Active(machine) = &self.phase else { return None };
        let unread = machine.devices().has_unread_events() && !machine.is_paused();
        // A guest can stay in its boot loader for any time, and must still get all its disks.
        let lacks_disks = machine.devices().pci.hot_plug().awaiting_guest() != 0;
        (unread && (self.notifications_left > 0 || lacks_disks)).then_some(NOTIFY_INTERVAL)
    }

    /// Notifies the guest again of unread hot-plug events.
    pub(super) fn notify_again(&mut self) {
        let VmPhase::Active(machine) = &self.phase else { return };
        machine.devices().notify_again();
        self.notifications_left = self.notifications_left.saturating_sub(1);
    }

    /// Removes the disks that the guest has ejected, unless a migration or a save has the machine.
    pub(super) fn remove_ejected(&mut self) {
        let VmPhase::Active(machine) = &mut self.phase else { return };
        if machine.ejected() == 0 {
            return;
        }
        let removed = machine.remove_ejected();
        self.options.config.disks.retain(|disk| !removed.contains(&disk.serial));
        tracing::info!(serials = ?removed, "removed disks that the guest has ejected");
        self.publish_disks();
    }

    /// Before a reboot: disks whose removal was requested are not part of the next machine.
    pub(super) fn drop_detaching_disks(&mut self) {
        let detaching = self.detaching_slots();
        self.options.config.disks.retain(|disk| !is_detaching(disk, detaching));
    }

    /// Slots of disks whose removal was requested or that are ejected, one bit each.
    fn detaching_slots(&self) -> u32 {
        match &self.phase {
            VmPhase::Active(machine) => machine.detaching(),
            _ => 0,
        }
    }

    /// Updates the disks in the status.
    pub(super) fn publish_disks(&self) {
        let detaching = self.detaching_slots();
        let config = &self.options.config;
        let disks = config.disks.iter().chain(config.variables_store()).map(|disk| DiskStatus {
            serial: disk.serial.clone(),
            slot: disk.slot.map_or(0, u32::from),
            detaching: is_detaching(disk, detaching),
        });
        let xen_names = (config.disks.iter().enumerate())
            .filter(|(_, disk)| config.xen && !is_detaching(disk, detaching))
            .map(|(index, disk)| (disk.serial.clone(), config.xen_name(disk, index)));
        self.view.set_xen_names(xen_names.collect());
        self.view.set_disks(disks.collect());
    }
}

fn is_detaching(disk: &DiskConfig, detaching: u32) -> bool {
    disk.slot.is_some_and(|slot| detaching & 1 << slot != 0)
}

fn hot_plug_slot(value: u32, machine: MachineVersion) -> Result<u8, FieldError> {
    let slot = u8::try_from(value).ok().filter(|slot| hot_plug_slots(machine).contains(slot));
    slot.ok_or_else(|| {
        let (first, last) = hot_plug_slots(machine).into_inner();
        FieldError::new("slot", value, format!("{first} to {last}"))
    })
}

/// Validates the rate limits of a request.
fn disk_limits(requested: vmm::v1::DiskLimits) -> Result<DiskLimits, FieldError> {
    let limits = DiskLimits {
        iops: requested.iops,
        iops_burst: requested.iops_burst,
        bytes_per_second: requested.bytes_per_second,
        bytes_burst: requested.bytes_burst,
    };
    validate_limits("limits", &limits)?;
    Ok(limits)
}

/// The index of a disk in the configuration.
fn find(disks: &[DiskConfig], wanted: Option<Disk>) -> Result<usize, FieldError> {
    match wanted.and_then(|disk| disk.which) {
        Some(disk::Which::Index(index)) if (index as usize) < disks.len() => Ok(index as usize),
        Some(disk::Which::Index(index)) => {
            let accepted = match disks.len() {
                0 => "none, the domain has no disks".to_owned(),
                count => format!("0 to {}", count - 1),
            };
            Err(FieldError::new("disk.index", index, accepted))
        }
        Some(disk::Which::Serial(serial)) => {
            let same = |disk: &DiskConfig| !serial.is_empty() && disk.serial == serial;
            disks.iter().position(same).ok_or_else(|| {
                let serials = disks.iter().map(|disk| disk.serial.as_str());
                let known: Vec<_> = serials.filter(|serial| !serial.is_empty()).collect();
                let accepted = if known.is_empty() {
                    "none, no disk has a serial number".to_owned()
                } else {
                    known.join(", ")
                };
                FieldError::new("disk.serial", &serial, accepted)
            })
        }
        None => Err(FieldError::new("disk", "", "a disk's index or serial number")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_disk_is_found_by_index_or_serial_number() {
        let disks: Vec<DiskConfig> =
            serde_json::from_str(r#"[{"path":"/a","serial":"root"},{"path":"/b"}]"#).unwrap();
        let index = |index| Some(Disk { which: Some(disk::Which::Index(index)) });
        let serial = |text: &str| Some(Disk { which: Some(disk::Which::Serial(text.into())) });
        assert_eq!(find(&disks, index(1)), Ok(1));
        assert_eq!(find(&disks, serial("root")), Ok(0));
        let refused = |disks: &[DiskConfig], wanted| find(disks, wanted).unwrap_err().to_string();
        assert_eq!(refused(&disks, index(2)), "disk.index: 2; accepted: 0 to 1");
        assert_eq!(refused(&disks, serial("x")), "disk.serial: x; accepted: root");
        // An empty serial number does not select the disk without one.
        assert_eq!(refused(&disks, serial("")), "disk.serial: (empty); accepted: root");
        assert!(refused(&disks, None).starts_with("disk: (empty)"));
        let none = "disk.index: 0; accepted: none, the domain has no disks";
        assert_eq!(refused(&[], index(0)), none);
    }
}
