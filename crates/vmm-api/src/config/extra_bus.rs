//! Interfaces on PCI buses other than 0, with which an imported guest keeps a name such as `enp1s0`.

use drover_types::{FieldError, INTERFACES_MAX};

use super::DomainConfig;

/// The highest bus number.
const BUS_MAX: u8 = 63;
/// The number of devices of a PCI bus.
const DEVICES: u8 = 32;

/// The place of an interface on an extra bus.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ExtraSlot {
    /// Identifies the function within the VMM and its saved state, as a slot of bus 0 does: 32 plus
    /// the interface's index.
    pub slot: u8,
    /// The bus number that the guest sees.
    pub bus: u8,
    /// The device number that the guest sees.
    pub device: u8,
}

/// For each interface, its place if it is on an extra bus.
pub type ExtraSlots = [Option<ExtraSlot>; INTERFACES_MAX];

impl DomainConfig {
    /// The interfaces on extra buses.
    pub fn extra_slots(&self) -> ExtraSlots {
        std::array::from_fn(|index| {
            let interface = self.interfaces.get(index).filter(|it| it.pci_bus != 0)?;
            let (bus, device) = (interface.pci_bus, interface.slot.unwrap_or(0));
            Some(ExtraSlot { slot: DEVICES + index as u8, bus, device })
        })
    }

    /// The slot of the interface with this index: one of bus 0, or an [`ExtraSlot::slot`]. `None` if
    /// it takes the next fixed slot.
    pub fn interface_slot(&self, index: usize) -> Option<u8> {
        self.extra_slots()[index].map(|extra| extra.slot).or(self.interfaces[index].slot)
    }

    pub(super) fn validate_extra_slots(&self) -> Result<(), FieldError> {
        let slots = self.extra_slots();
        for (index, extra) in slots.iter().enumerate() {
            let Some(ExtraSlot { bus, device, .. }) = *extra else { continue };
            let field = |name| format!("interfaces[{index}].{name}");
            if bus > BUS_MAX || self.xen || !self.machine().has_device_choice() {
                let accepted = format!("0, or up to {BUS_MAX} from machine version 7 without xen");
                return Err(FieldError::new(field("pci_bus"), bus, accepted));
            }
            let mut others = slots[..index].iter().flatten();
            if device >= DEVICES || others.any(|it| (it.bus, it.device) == (bus, device)) {
                let accepted = format!("a slot below {DEVICES} that is free on bus {bus}");
                return Err(FieldError::new(field("slot"), device, accepted));
            }
        }
        Ok(())
    }
}
