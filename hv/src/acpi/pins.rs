//! The routes of the PCI [interrupt pins](crate::pci::Pin).
//!
//! From machine version 7, the routing tables name link devices (ACPI 6.5, 6.2.13), which declare
//! the ISA lines as level triggered and active high. Each link offers only the line that it has when
//! the guest starts. The routes therefore hold for the PICs and for the I/O APIC, and agree with the
//! interrupt line registers that firmware has written.

use acpi_tables::aml::{
    Device, EISAName, Interrupt, Method, Name, Package, Path, ResourceTemplate, ZERO,
};

use super::{AmlBytes, EncodedAml, Hardware};
use crate::pci::pin_link;
use crate::platform::ports;

const LINKS: [&str; 4] = ["LNKA", "LNKB", "LNKC", "LNKD"];

/// The ISA line of each link, if the machine has link devices.
fn link_lines(hardware: &Hardware) -> &'static [u32] {
    match (hardware.version.has_pin_routes(), hardware.is_pc) {
        (false, _) => &[],
        (true, true) => &ports::FIRMWARE_PCI_LINES,
        (true, false) => &ports::DIRECT_PCI_LINES,
    }
}

/// The ISA lines that pins raise, each once.
pub(super) fn isa_lines(hardware: &Hardware) -> impl Iterator<Item = u32> {
    (0..16).filter(|line| link_lines(hardware).contains(line))
}

/// The link devices.
pub(super) fn links(hardware: &Hardware) -> Vec<u8> {
    let link = |(index, line): (usize, &u32)| {
        let (is_consumer, is_edge, is_active_low, is_shared) = (true, false, false, true);
        let interrupt = Interrupt::new(is_consumer, is_edge, is_active_low, is_shared, *line);
        let resources = ResourceTemplate::new(vec![&interrupt]);
        Device::new(
            Path::new(&format!("_SB_.{}", LINKS[index])),
            vec![
                &Name::new("_HID".into(), &EISAName::new("PNP0C0F")),
                &Name::new("_UID".into(), &index),
                &Name::new("_PRS".into(), &resources),
                &Name::new("_CRS".into(), &resources),
                &Method::new("_SRS".into(), 1, false, vec![]),
                &Method::new("_DIS".into(), 0, false, vec![]),
            ],
        )
        .bytes()
    };
    link_lines(hardware).iter().enumerate().flat_map(link).collect()
}

/// The routing table of a bus, for pin A of each pair of a device number and its function's slot.
pub(super) fn routes(hardware: &Hardware, devices: impl Iterator<Item = (u8, u8)>) -> Vec<u8> {
    let route = |(device, slot)| {
        let (any_function, link) = (u32::from(device) << 16 | 0xffff, pin_link(slot));
        EncodedAml(match hardware.version.has_pin_routes() {
            true => {
                Package::new(vec![&any_function, &ZERO, &Path::new(LINKS[link]), &ZERO]).bytes()
            }
            false => {
                Package::new(vec![&any_function, &ZERO, &ZERO, &ports::PCI_LINES[link]]).bytes()
            }
        })
    };
    let routes: Vec<_> = devices.map(route).collect();
    Name::new("_PRT".into(), &Package::new(routes.iter().map(|route| route as _).collect())).bytes()
}
