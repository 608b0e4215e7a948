//! The names and units with which a SCSI or ATA disk describes itself.

use drover_vmm_api::config::DiskTopology;

use super::requests::DISCARD_SECTORS_MAX;

/// The identity of a disk.
#[derive(Debug, Clone)]
pub struct Description {
    pub(crate) vendor: &'static str,
    pub(crate) model: &'static str,
    pub(crate) serial: String,
    pub(crate) topology: DiskTopology,
}

impl Description {
    /// A disk with this serial number, on storage with these units.
    pub fn new(serial: &str, topology: DiskTopology) -> Self {
        let (serial, topology) = (serial.to_owned(), usable_topology(topology));
        Self { vendor: "Drover", model: "Drover Disk", serial, topology }
    }

    /// Uses the vendor and model of QEMU's disks. With the serial number they make up the names in
    /// `/dev/disk/by-id`, which an imported guest may depend on.
    #[must_use]
    pub fn with_qemu_names(self) -> Self {
        Self { vendor: "QEMU", model: "QEMU HARDDISK", ..self }
    }

    /// The sectors in a physical block, as a power of two.
    pub(crate) fn physical_block_exponent(&self) -> u8 {
        (self.topology.physical_block_bytes / 512).ilog2() as u8
    }
}

/// The units as far as guests can use them: SQL Server, for one, rejects physical blocks above 4 KiB.
pub(super) fn usable_topology(topology: DiskTopology) -> DiskTopology {
    let physical_block_bytes = if topology.physical_block_bytes > 512 { 4096 } else { 512 };
    let discard_bytes = topology.discard_bytes.clamp(512, DISCARD_SECTORS_MAX * 512);
    DiskTopology { physical_block_bytes, discard_bytes }
}
