//! The root bridges of the extra [PCI buses](crate::pci).
//!
//! Linux names an interface after its bus and device number (`enp6s18`) only if the device has no
//! slot number (`_SUN`) and no eject method.

use std::collections::BTreeSet;

use acpi_tables::aml::{
    AddressSpace, And, Device, EISAName, If, Local, Name, Notify, Path, ResourceTemplate, Store,
    ZERO,
};

use super::{AmlBytes, EJECT_REQUEST, EncodedAml, Hardware, bar_memory, bar_ports, pins};
use crate::pci::{EXTRA_SLOTS, ExtraSlot, ports_start, window_start};

fn slots(hardware: &Hardware) -> impl Iterator<Item = ExtraSlot> + Clone {
    hardware.extra_slots.into_iter().flatten()
}

/// The windows for the BARs of bus 0, in memory and of ports. They leave out those of extra buses.
pub(super) fn first_bus_windows(hardware: &Hardware) -> [EncodedAml; 2] {
    /// SeaBIOS and OVMF assign I/O BARs from here. Fixed registers lie below, at 0xb000.
    const PORTS_START: u16 = 0xc000;
    let (start, end) = hardware.pci_windows;
    if slots(hardware).next().is_none() {
        return [bar_memory(start..end), bar_ports(PORTS_START..=u16::MAX)].map(EncodedAml);
    }
    let (first, after) = (EXTRA_SLOTS.start, EXTRA_SLOTS.end);
    let memory = [start..window_start(first), window_start(after)..end];
    let ports = [PORTS_START..=ports_start(first) - 1, ports_start(after)..=u16::MAX];
    [memory.map(bar_memory).concat(), ports.map(bar_ports).concat()].map(EncodedAml)
}

/// A root bridge for each extra bus.
pub(super) fn roots(hardware: &Hardware) -> Vec<u8> {
    let buses: BTreeSet<u8> = slots(hardware).map(|extra| extra.bus).collect();
    buses.into_iter().flat_map(|bus| root(hardware, bus)).collect()
}

fn root(hardware: &Hardware, bus: u8) -> Vec<u8> {
    let slots = slots(hardware).filter(|extra| extra.bus == bus);
    let mut resources = AddressSpace::new_bus_number(u16::from(bus), u16::from(bus)).bytes();
    let mut devices = Vec::new();
    for ExtraSlot { slot, device, .. } in slots.clone() {
        resources.extend(bar_memory(window_start(slot)..window_start(slot + 1)));
        resources.extend(bar_ports(ports_start(slot)..=ports_start(slot + 1) - 1));
        let address = Name::new("_ADR".into(), &(u32::from(device) << 16));
        devices.extend(Device::new(Path::new(&format!("S{device:03}")), vec![&address]).bytes());
    }
    Device::new(
        Path::new(&format!("_SB_.PB{bus:02X}")),
        vec![
            &Name::new("_HID".into(), &EISAName::new("PNP0A03")),
            &Name::new("_UID".into(), &bus),
            &Name::new("_BBN".into(), &bus),
            &Name::new("_CRS".into(), &ResourceTemplate::new(vec![&EncodedAml(resources)])),
            &EncodedAml(pins::routes(hardware, slots.map(|extra| (extra.device, extra.slot)))),
            &EncodedAml(devices),
        ],
    )
    .bytes()
}

/// Statements that read the hot-plug register of the extra slots, and ask the guest to release them.
pub(super) fn notify_released(hardware: &Hardware) -> EncodedAml {
    let read = slots(hardware).next().map(|_| Store::new(&Local(0), &Path::new("PEJT")).bytes());
    let notify = |ExtraSlot { slot, bus, device }| {
        let path = Path::new(&format!("\\_SB_.PB{bus:02X}.S{device:03}"));
        let bit = 1u32 << (slot - EXTRA_SLOTS.start);
        let is_set = And::new(&ZERO, &Local(0), &bit);
        If::new(&is_set, vec![&Notify::new(&path, &EJECT_REQUEST)]).bytes()
    };
    EncodedAml(read.into_iter().chain(slots(hardware).map(notify)).flatten().collect())
}
