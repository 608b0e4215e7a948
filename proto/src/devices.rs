//! The kinds of a domain's disks and network cards.
//!
//! A device stores virtio as unspecified, which needs no cluster version. In a request for a change,
//! and in a pending one, unspecified means that the device keeps its kind.

use crate::v1::{Disk, DiskBus, DomainSpec, InterfaceModel, NetworkInterface};

macro_rules! virtio_by_default {
    ($($kind:ident),+) => {$(
        impl $kind {
            /// The value that a device stores.
            #[must_use]
            pub fn stored(self) -> Self {
                if self == Self::Virtio { Self::Unspecified } else { self }
            }

            /// The value that requests a change to this kind.
            #[must_use]
            pub fn explicit(self) -> Self {
                if self == Self::Unspecified { Self::Virtio } else { self }
            }

            /// Whether it is the default kind.
            pub fn is_virtio(self) -> bool {
                self.explicit() == Self::Virtio
            }
        }
    )+};
}
virtio_by_default!(DiskBus, InterfaceModel);

impl Disk {
    /// Whether its bus can be chosen, unlike that of a CD or of the UEFI variables.
    pub fn has_bus(&self) -> bool {
        !self.cdrom && !self.uefi_variables
    }
}

impl NetworkInterface {
    /// The slot that it asks for on PCI bus 0, or 0 for none.
    pub fn root_slot(&self) -> u32 {
        if self.pci_bus == 0 { self.slot } else { 0 }
    }

    /// Whether it takes the next free slot of PCI bus 0.
    pub fn has_default_slot(&self) -> bool {
        (self.pci_bus, self.slot) == (0, 0)
    }
}

impl DomainSpec {
    /// The first disk that [has a bus](Disk::has_bus).
    pub fn system_disk(&self) -> Option<&Disk> {
        self.disks.iter().find(|disk| disk.has_bus())
    }

    /// The bus for which the guest is known to have a driver.
    pub fn disk_bus(&self) -> DiskBus {
        self.system_disk().map(Disk::bus).unwrap_or_default()
    }

    /// The network card for which the guest is known to have a driver. Without an interface, a SATA
    /// disk indicates that it has no virtio drivers.
    pub fn interface_model(&self) -> InterfaceModel {
        match self.interfaces.first() {
            Some(first) => first.model(),
            None if self.disk_bus() == DiskBus::Sata => InterfaceModel::E1000,
            None => InterfaceModel::Unspecified,
        }
    }
}
