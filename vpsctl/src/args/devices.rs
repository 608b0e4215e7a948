//! The flags and words for the kinds of disks and network cards.

use clap::{Args, ValueEnum};
use drover_proto::v1::{DiskBus, InterfaceModel};

/// The kinds of all disks and interfaces. A flag that is omitted is unspecified in the request.
#[derive(Args, Clone, Copy, Debug, Default)]
#[group(skip)]
pub(crate) struct DeviceArgs {
    /// The controller of the disks; all but virtio need machine version 7
    #[arg(long, value_name = "BUS")]
    disk_bus: Option<BusChoice>,
    /// The network card of the interfaces; e1000 needs machine version 7
    #[arg(long, value_name = "MODEL")]
    interface_model: Option<ModelChoice>,
}

impl DeviceArgs {
    pub(crate) fn bus(self) -> Option<DiskBus> {
        self.disk_bus.map(DiskBus::from)
    }

    pub(crate) fn model(self) -> Option<InterfaceModel> {
        self.interface_model.map(InterfaceModel::from)
    }
}

/// The controller of a disk.
#[derive(Clone, Copy, Debug, ValueEnum)]
pub(crate) enum BusChoice {
    /// virtio-blk, the fastest
    Virtio,
    /// virtio-scsi
    Scsi,
    /// AHCI, for systems without virtio drivers
    Sata,
}

impl From<BusChoice> for DiskBus {
    fn from(choice: BusChoice) -> Self {
        match choice {
            BusChoice::Virtio => Self::Virtio,
            BusChoice::Scsi => Self::Scsi,
            BusChoice::Sata => Self::Sata,
        }
    }
}

/// A network card.
#[derive(Clone, Copy, Debug, ValueEnum)]
enum ModelChoice {
    /// virtio-net, the fastest
    Virtio,
    /// Intel's 82540EM, for systems without virtio drivers
    E1000,
}

impl From<ModelChoice> for InterfaceModel {
    fn from(choice: ModelChoice) -> Self {
        match choice {
            ModelChoice::Virtio => Self::Virtio,
            ModelChoice::E1000 => Self::E1000,
        }
    }
}

/// A kind for the device with this index, or for all devices.
pub(crate) type Selected<T> = (Option<usize>, T);

/// `virtio`, `scsi` or `sata`.
pub(crate) fn bus(text: &str) -> Result<DiskBus, String> {
    let choice = BusChoice::from_str(text, false);
    choice.map(DiskBus::from).map_err(|_| "accepted: virtio, scsi or sata".to_owned())
}

/// `virtio` or `e1000`.
pub(crate) fn model(text: &str) -> Result<InterfaceModel, String> {
    let choice = ModelChoice::from_str(text, false);
    choice.map(InterfaceModel::from).map_err(|_| "accepted: virtio or e1000".to_owned())
}

/// `BUS` or `N=BUS`.
pub(super) fn selected_bus(text: &str) -> Result<Selected<DiskBus>, String> {
    selected(text, bus)
}

/// `MODEL` or `N=MODEL`.
pub(super) fn selected_model(text: &str) -> Result<Selected<InterfaceModel>, String> {
    selected(text, model)
}

fn selected<T>(text: &str, kind: fn(&str) -> Result<T, String>) -> Result<Selected<T>, String> {
    let Some((index, word)) = text.split_once('=') else { return Ok((None, kind(text)?)) };
    let index = index.parse().map_err(|_| "a number (counted from 0) is expected before '='")?;
    Ok((Some(index), kind(word)?))
}
