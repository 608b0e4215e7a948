//! The tables and devices that machine version 5 adds for firmware boot: the HPET, the SRAT (ACPI
//! 6.5, 5.2.16) and the TPM (TCG's "ACPI Specification" 1.2).

use std::ops::Range;

use acpi_tables::Aml;
use acpi_tables::aml::{Device, EISAName, Memory32Fixed, Name, ResourceTemplate};
use acpi_tables::sdt::Sdt;
use drover_types::MemoryBytes;

use super::{AmlBytes, Hardware, sdt};
use crate::firmware::hpet;
use crate::memory::LOW_RAM_END;
use crate::tpm;

/// The tables that this machine has.
pub(super) fn tables(hardware: &Hardware) -> impl Iterator<Item = Sdt> {
    let vcpus_max = hardware.vcpus_max.filter(|_| hardware.has_pc_timers());
    let srat = vcpus_max.map(|vcpus_max| srat(hardware, vcpus_max));
    [hardware.has_pc_timers().then(hpet), srat, hardware.has_tpm.then(tpm2)].into_iter().flatten()
}

/// Their devices, for the DSDT.
pub(super) fn devices(hardware: &Hardware) -> Vec<u8> {
    let timer = || device("_SB_.HPET", &EISAName::new("PNP0103"), hpet::REGISTERS);
    let tpm = || device("_SB_.TPM0", &"MSFT0101", tpm::REGISTERS);
    let devices = [hardware.has_pc_timers().then(timer), hardware.has_tpm.then(tpm)];
    devices.into_iter().flatten().flatten().collect()
}

fn device(path: &str, id: &dyn Aml, registers: Range<u64>) -> Vec<u8> {
    let bytes = (registers.end - registers.start) as u32;
    let memory = Memory32Fixed::new(true, registers.start as u32, bytes);
    let resources = Name::new("_CRS".into(), &ResourceTemplate::new(vec![&memory]));
    Device::new(path.into(), vec![&Name::new("_HID".into(), id), &resources]).bytes()
}

fn hpet() -> Sdt {
    /// The shortest period that loses no interrupt: 100 µs.
    const PERIOD_MIN: u16 = 10_000;
    /// No other registers share the page.
    const OWN_PAGE: u8 = 1;
    let mut table = sdt(*b"HPET", 1);
    table.append_slice(&hpet::BLOCK_ID.to_le_bytes());
    // A generic address of 64 bits in memory.
    table.append_slice(&[0, 64, 0, 0]);
    table.append_slice(&hpet::REGISTERS.start.to_le_bytes());
    let [low, high] = PERIOD_MIN.to_le_bytes();
    table.append_slice(&[0, low, high, OWN_PAGE]);
    table
}

/// One NUMA node, with the range to which memory can be added. Linux sets up bounce buffers only if
/// it expects memory above 4 GiB, and the CD drives' 32-bit DMA needs them.
fn srat(hardware: &Hardware, vcpus_max: u32) -> Sdt {
    const ENABLED: u32 = 1;
    const HOT_PLUGGABLE: u32 = 2;
    let mut table = sdt(*b"SRAT", 3);
    table.append_slice(&[1, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0]);
    for id in 0..vcpus_max {
        table.append_slice(&[0, 16, 0, id as u8, ENABLED as u8, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0]);
    }
    let low = hardware.boot_bytes.min(LOW_RAM_END);
    let ranges = [
        (0, low, ENABLED),
        (1 << 32, hardware.boot_bytes - low, ENABLED),
        (hardware.added_memory.0, MemoryBytes::MAX - hardware.boot_bytes, ENABLED | HOT_PLUGGABLE),
    ];
    for (start, bytes, flags) in ranges.into_iter().filter(|(_, bytes, _)| *bytes > 0) {
        let mut entry = [0; 40];
        entry[..2].copy_from_slice(&[1, 40]);
        entry[8..16].copy_from_slice(&start.to_le_bytes());
        entry[16..24].copy_from_slice(&bytes.to_le_bytes());
        entry[28..32].copy_from_slice(&flags.to_le_bytes());
        table.append_slice(&entry);
    }
    table
}

/// It names no event log, which UEFI passes on itself.
fn tpm2() -> Sdt {
    const COMMAND_RESPONSE_BUFFER: u32 = 7;
    let mut table = sdt(*b"TPM2", 4);
    // The platform class: a client.
    table.append_slice(&[0; 4]);
    table.append_slice(&tpm::CONTROL_AREA.to_le_bytes());
    table.append_slice(&COMMAND_RESPONSE_BUFFER.to_le_bytes());
    // The start method's parameters, and the log's length and address.
    table.append_slice(&[0; 24]);
    table
}
