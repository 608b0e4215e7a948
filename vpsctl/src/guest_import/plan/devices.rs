//! Chooses the disks' controllers and the network cards.
//!
//! A device keeps its kind if a domain can have it. Any other becomes the nearest for which the guest
//! is known to have a driver, or else SATA or an e1000, which nearly all systems support.

use std::str::FromStr;

use drover_proto::v1::{Disk, DiskBus, GuestSystem, InterfaceModel, NetworkInterface};

use super::Planner;
use super::disks::has_label;
use crate::args::devices;
use crate::guest_import::description::{Bus, SourceDisk, SourceInterface};

const RAISE_VERSION: &str =
    "upgrade the cluster, and run vpsctl cluster policy set machine-version=7";

/// The value of `--disk-bus`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct GuestBus {
    /// `None` stands for all disks that have no bus of their own.
    pub(super) label: Option<String>,
    bus: DiskBus,
}

impl FromStr for GuestBus {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let (label, word) = split(text);
        let bus = devices::bus(word)
            .map_err(|_| "accepted: virtio, scsi or sata; for one disk: sdb=virtio")?;
        Ok(Self { label: label.map(str::to_owned), bus })
    }
}

/// The value of `--interface-model`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct GuestModel {
    /// `None` stands for all interfaces that have no model of their own.
    pub(super) interface: Option<usize>,
    model: InterfaceModel,
}

impl FromStr for GuestModel {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        const ACCEPTED: &str = "accepted: virtio or e1000; for the second interface: 1=virtio";
        let (interface, word) = split(text);
        let model = devices::model(word).map_err(|_| ACCEPTED)?;
        Ok(Self { interface: interface.map(str::parse).transpose().map_err(|_| ACCEPTED)?, model })
    }
}

/// Splits `[KEY=]VALUE`.
fn split(text: &str) -> (Option<&str>, &str) {
    text.split_once('=').map_or((None, text), |(key, value)| (Some(key), value))
}

/// A disk's bus, also if that is the default.
pub(crate) fn bus_of(disk: &Disk) -> DiskBus {
    disk.bus().explicit()
}

/// An interface's card, also if that is the default.
pub(crate) fn model_of(interface: &NetworkInterface) -> InterfaceModel {
    interface.model().explicit()
}

/// The name of a bus in messages.
pub(in crate::guest_import) fn bus_name(bus: DiskBus) -> &'static str {
    match bus {
        DiskBus::Unspecified | DiskBus::Virtio => "virtio-blk",
        DiskBus::Scsi => "virtio-scsi",
        DiskBus::Sata => "SATA",
    }
}

impl Planner<'_> {
    pub(super) fn has_device_choice(&self) -> bool {
        self.options.machine.has_device_choice() && self.is_virtio()
    }

    /// Whether the domain can have something that needs machine version 7. If not, a note names it.
    pub(super) fn can_keep(&mut self, what: &'static str) -> bool {
        let is_withheld = self.is_virtio() && !self.has_device_choice();
        if is_withheld && !self.options.uploads_images && !self.withheld.contains(&what) {
            self.withheld.push(what);
        }
        self.has_device_choice()
    }

    pub(super) fn note_withheld(&mut self) {
        if !self.withheld.is_empty() {
            let (version, list) = (self.options.machine, self.withheld.join(", "));
            self.notes.push(format!(
                "machine version {version} has only virtio-blk and virtio-net, and cannot keep the \
                 guest's {list}: {RAISE_VERSION}"
            ));
        }
    }

    /// Refuses the flags that ask for more than the domain can have.
    pub(super) fn check_device_flags(&mut self) {
        let options = self.options;
        let flags = [
            ("--disk-bus", options.buses.iter().any(|given| given.bus != DiskBus::Virtio)),
            (
                "--interface-model",
                options.models.iter().any(|given| given.model != InterfaceModel::Virtio),
            ),
            ("--smbios-uuid", options.smbios_uuid.is_some_and(|given| given.0.is_some())),
        ];
        for (flag, _) in flags.into_iter().filter(|(_, is_given)| *is_given) {
            if !self.is_virtio() {
                self.wrong.push(format!("{flag} needs --platform virtio"));
            } else if !self.has_device_choice() {
                self.wrong.push(format!("{flag} needs machine version 7: {RAISE_VERSION}"));
            }
        }
    }

    /// The bus of the domain's disk with this index.
    pub(super) fn disk_bus(&mut self, index: usize, disk: &SourceDisk) -> DiskBus {
        let mut flags = self.options.buses.iter().rev();
        let is_own = |given: &&GuestBus| given.label.iter().any(|label| has_label(disk, label));
        let given = flags.clone().find(is_own);
        let given =
            given.or_else(|| flags.find(|given| given.label.is_none() && disk.bus != Bus::Seed));
        let created = self.options.created.and_then(|spec| spec.disks.get(index)).map(bus_of);
        let chosen = given.map(|given| given.bus).or(created);
        let bus = chosen.unwrap_or_else(|| {
            let bus = disk.bus.equivalent().unwrap_or_else(|| self.nearest_bus(disk));
            let is_possible = bus == DiskBus::Virtio || self.can_keep("SCSI and SATA disks");
            if is_possible { bus } else { DiskBus::Virtio }
        });
        let old = match &disk.bus {
            Bus::Ide => "IDE",
            Bus::Nvme => "NVMe",
            Bus::Other(name) => name,
            Bus::Xen(..) if bus != DiskBus::Virtio => "Xen",
            other => bus_name(other.equivalent().unwrap_or(bus)),
        };
        if old != bus_name(bus) && self.has_device_choice() {
            let hint = if chosen.is_some() { "" } else { "; to choose, pass --disk-bus" };
            self.notes.push(format!("disk {}: {old} becomes {}{hint}", disk.label, bus_name(bus)));
        }
        bus
    }

    fn nearest_bus(&self, disk: &SourceDisk) -> DiskBus {
        use DiskBus::{Sata, Scsi, Virtio};
        // SCSI and SATA keep a name such as `sda`, and virtio is faster than SATA.
        let (preferred, otherwise) = match disk.bus {
            Bus::Seed => return Virtio,
            _ if self.options.system == Some(GuestSystem::Windows) => return Virtio,
            _ if self.is_windows() => ([Sata; 3], Sata),
            Bus::Xen(..) => ([Virtio, Scsi, Sata], Virtio),
            Bus::Nvme => ([Virtio, Scsi, Sata], Sata),
            Bus::Ide => ([Sata, Scsi, Virtio], Sata),
            _ => ([Scsi, Sata, Virtio], Sata),
        };
        let known = &self.guest.drivers.buses;
        match preferred.into_iter().find(|bus| known.contains(bus)).unwrap_or(otherwise) {
            // ATA cannot report that a disk is read-only.
            Sata if disk.read_only => Scsi,
            bus => bus,
        }
    }

    /// The card of the interface with this index.
    pub(super) fn interface_model(
        &mut self,
        index: usize,
        source: &SourceInterface,
    ) -> InterfaceModel {
        let mut flags = self.options.models.iter().rev();
        let given = flags.clone().find(|given| given.interface == Some(index));
        let given = given.or_else(|| flags.find(|given| given.interface.is_none()));
        let created = self.options.created.and_then(|spec| spec.interfaces.get(index));
        let chosen = given.map(|given| given.model).or_else(|| created.map(model_of));
        let model = chosen.unwrap_or_else(|| {
            let model = source.equivalent().unwrap_or_else(|| self.nearest_model(source));
            let is_possible = model == InterfaceModel::Virtio || self.can_keep("emulated cards");
            if is_possible { model } else { InterfaceModel::Virtio }
        });
        let is_e1000 = model == InterfaceModel::E1000;
        let old = source.model.as_deref().or_else(|| is_e1000.then_some("the card"));
        if let Some(old) = old.filter(|_| source.equivalent() != Some(model))
            && self.has_device_choice()
        {
            let new = if is_e1000 { "e1000" } else { "virtio-net" };
            let hint = if chosen.is_some() { "" } else { "; to choose, pass --interface-model" };
            self.note_interface(index, &format!("{old} becomes {new}{hint}"));
        }
        model
    }

    fn nearest_model(&self, source: &SourceInterface) -> InterfaceModel {
        use InterfaceModel::{E1000, Virtio};
        if self.is_windows() {
            return if self.options.system.is_some() { Virtio } else { E1000 };
        }
        let known =
            [Virtio, E1000].into_iter().find(|card| self.guest.drivers.cards.contains(card));
        let otherwise = if source.model.is_some() { E1000 } else { Virtio };
        known.unwrap_or(otherwise)
    }
}
