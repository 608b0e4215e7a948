//! Keeps the values by which a guest recognises its machine: the SMBIOS UUID, the disks' serial
//! numbers and the TPM.

use std::str::FromStr;

use drover_proto::v1::{DiskBus, DomainSpec, Firmware};
use drover_tpm_state::swtpm;
use drover_types::{SERIAL_BYTES_MAX, to_line};
use uuid::Uuid;

use super::Planner;
use crate::disk_copy::{Location, Source};
use crate::guest_import::description::{Place, SourceDisk, Storage};
use crate::guest_import::tpm;

/// The value of `--smbios-uuid`. `None` lets the domain have its own.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct GuestUuid(pub(crate) Option<Uuid>);

impl FromStr for GuestUuid {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        match Uuid::try_parse(text) {
            Ok(uuid) if !uuid.is_nil() && !uuid.is_max() => Ok(Self(Some(uuid))),
            _ if text == "new" => Ok(Self(None)),
            _ => Err("accepted: a UUID such as 4b1d0c5e-7a52-4f0b-9c3e-2d6f8a1b7c90, or new"),
        }
    }
}

/// The link in `/dev` that udev makes for a domain's disk with this serial number.
pub(super) fn link_by_id(bus: DiskBus, serial: &str) -> String {
    let prefix = match bus {
        DiskBus::Unspecified | DiskBus::Virtio => "virtio-",
        DiskBus::Scsi => "scsi-0QEMU_QEMU_HARDDISK_",
        DiskBus::Sata => "ata-QEMU_HARDDISK_",
    };
    format!("disk/by-id/{prefix}{serial}")
}

impl Planner<'_> {
    /// Empty for the domain's own.
    pub(super) fn smbios_uuid(&mut self) -> String {
        let uuid = match (self.options.smbios_uuid, self.options.created) {
            (Some(GuestUuid(given)), _) => given,
            (None, Some(created)) => return created.smbios_uuid.clone(),
            (None, None) => {
                let stated = self.guest.smbios_uuid.filter(|_| self.can_keep("SMBIOS UUID"));
                stated.map(|uuid| uuid.in_guest(self.is_windows()))
            }
        };
        uuid.map(|uuid| uuid.to_string()).unwrap_or_default()
    }

    /// The serial number of the disk that follows those in `spec`. Empty for the domain's own.
    pub(super) fn serial(&mut self, spec: &DomainSpec, disk: &SourceDisk) -> String {
        if let Some(created) = self.options.created.and_then(|old| old.disks.get(spec.disks.len()))
        {
            return created.serial.clone();
        }
        let Some(stated) = disk.serial.as_ref().filter(|_| self.can_keep("disk serial numbers"))
        else {
            return String::new();
        };
        let serial: String = stated.chars().take(SERIAL_BYTES_MAX).collect();
        let (serial, outcome) = if !serial.bytes().all(|byte| byte.is_ascii_graphic()) {
            (String::new(), "is not imported, because it has spaces or is not ASCII".to_owned())
        } else if spec.disks.iter().any(|other| other.serial == serial) {
            (String::new(), "is not imported, because another disk has it".to_owned())
        } else if serial != *stated {
            (serial, format!("is cut to {SERIAL_BYTES_MAX} characters"))
        } else {
            return serial;
        };
        let (label, stated) = (&disk.label, to_line(stated));
        self.notes.push(format!("disk {label}: the serial number \"{stated}\" {outcome}"));
        serial
    }

    /// The state of the TPM, if the guest has one that the domain can keep.
    pub(super) fn tpm(&mut self, spec: &DomainSpec) -> Option<Source> {
        let given = self.options.tpm_state.map(|path| {
            // libvirt's directory for a guest has one more for the TPM's version.
            let files = [path.join("tpm2"), path.into()].map(|at| at.join(swtpm::PERMANENT_FILE));
            let file = files.into_iter().find(|file| file.exists()).unwrap_or_else(|| path.into());
            Storage::new(Place::Known(Location::Path(file)), Some("raw"))
        });
        let storage = given.or_else(|| self.guest.tpm.clone())?;
        let source = if spec.boot.as_ref().is_none_or(|boot| boot.firmware() != Firmware::Uefi) {
            Err("only a UEFI domain can have one".to_owned())
        } else if !self.options.machine.has_pc_timers() {
            Err("it needs machine version 5".to_owned())
        } else if self.options.created.is_some_and(|created| !created.tpm) {
            Err("an earlier run created the domain without one".to_owned())
        } else {
            self.source(storage)
        };
        match source {
            Ok(source) => return Some(source),
            Err(reason) if self.options.tpm_state.is_some() => {
                self.wrong.push(format!("--tpm-state: {reason}"));
            }
            Err(reason) => self.notes.push(tpm::not_imported(&reason)),
        }
        None
    }
}
