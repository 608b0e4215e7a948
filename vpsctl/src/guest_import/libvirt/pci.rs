//! Finds the PCI addresses of devices as the guest sees them.
//!
//! In the XML, a bus has the index of its controller. The firmware numbers the buses depth first, in
//! the order of the bridges' addresses. Both differ as soon as one bridge is behind another.

use std::collections::BTreeMap;

use roxmltree::Node;

use crate::guest_import::description::PciAddress;
use crate::guest_import::xml::Element;

/// The guest's number for the bus of each controller.
pub(super) struct Buses(BTreeMap<u32, u32>);

impl Buses {
    /// Keeps the indexes unless each controller has an address. An expander bus has a number of its own.
    pub(super) fn of(domain: Node<'_, '_>) -> Self {
        let model = |controller: &Node<'_, '_>| controller.value("model").map(str::to_owned);
        let bridges = super::controllers(domain, "pci")
            .filter(|bridge| !model(bridge).is_some_and(|model| model.ends_with("-root")))
            .map(|bridge| {
                let is_expander = model(&bridge).is_some_and(|model| model.contains("expander"));
                let index: u32 = bridge.value("index")?.parse().ok()?;
                Some((configured(bridge).filter(|_| !is_expander)?, index))
            });
        let bridges = bridges.collect::<Option<BTreeMap<_, _>>>().unwrap_or_default();
        let (mut numbers, mut pending) = (BTreeMap::new(), vec![0]);
        while let Some(index) = pending.pop() {
            if !numbers.contains_key(&index) {
                numbers.insert(index, numbers.len() as u32);
                let behind = bridges.iter().rev().filter(|(address, _)| address.bus == index);
                pending.extend(behind.map(|(_, index)| *index));
            }
        }
        Self(numbers)
    }

    /// The address of a device in the guest.
    pub(super) fn address(&self, device: Node<'_, '_>) -> Option<PciAddress> {
        let address = configured(device)?;
        Some(PciAddress {
            bus: self.0.get(&address.bus).copied().unwrap_or(address.bus),
            ..address
        })
    }
}

fn configured(device: Node<'_, '_>) -> Option<PciAddress> {
    let address = device.child("address").filter(|address| address.value("type") == Some("pci"))?;
    let number = |name| {
        let text = address.value(name).unwrap_or("0");
        text.strip_prefix("0x")
            .map_or_else(|| text.parse(), |digits| u32::from_str_radix(digits, 16))
            .ok()
    };
    Some(PciAddress { bus: number("bus")?, slot: number("slot")?, function: number("function")? })
}
