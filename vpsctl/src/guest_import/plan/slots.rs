//! Places the interfaces on the PCI buses, so that the guest gives them their old names.
//!
//! systemd names an interface `ensSLOT` if its slot has a number, which in a domain only a requested slot
//! of bus 0 has. Any other is named `enpBUSsSLOT`. Linux numbers `eth0`, `eth1` and so on by bus and slot.

use std::ops::RangeInclusive;

use drover_proto::v1::{DomainSpec, NetworkInterface};
use drover_types::INTERFACES_MAX;

use super::Planner;

const NUMBERED_SLOTS: RangeInclusive<u32> = 3..=30;
/// The default slots of all interfaces, with the gaps that may precede them.
const DEFAULT_SLOTS: RangeInclusive<u32> = 1..=2 * INTERFACES_MAX as u32;
const FURTHER_BUSES: RangeInclusive<u32> = 1..=63;
const SLOT_MAX: u32 = 31;

/// A place that an interface of a domain can have.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::guest_import) enum Position {
    /// A default slot of bus 0.
    Default(u32),
    /// A requested bus and slot.
    Requested(u32, u32),
}

impl Position {
    /// The place at which an interface gets this name.
    pub(in crate::guest_import) fn named(name: &str) -> Option<Self> {
        if let Some(slot) = name.strip_prefix("ens") {
            let slot = slot.parse().ok().filter(|slot| NUMBERED_SLOTS.contains(slot))?;
            return Some(Self::Requested(0, slot));
        }
        let (bus, slot) = name.strip_prefix("enp")?.split_once('s')?;
        match (bus.parse().ok()?, slot.parse().ok()?) {
            (0, slot) => DEFAULT_SLOTS.contains(&slot).then_some(Self::Default(slot)),
            (bus, slot) => (FURTHER_BUSES.contains(&bus) && slot <= SLOT_MAX)
                .then_some(Self::Requested(bus, slot)),
        }
    }

    /// The places that the guest finds after this one, unless a default slot is among them.
    fn following(self) -> impl Iterator<Item = Self> {
        let slots = NUMBERED_SLOTS.map(|slot| Self::Requested(0, slot));
        let all = slots.chain(FURTHER_BUSES.map(|bus| Self::Requested(bus, 0)));
        all.filter(move |other| matches!(self, Self::Requested(..)) && *other > self)
    }
}

fn is_default(interface: &NetworkInterface) -> bool {
    (interface.pci_bus, interface.slot) == (0, 0)
}

/// The default slots, which follow the chipset.
fn default_slots(spec: &DomainSpec) -> impl Iterator<Item = u32> + Clone + use<> {
    let has_firmware = spec.boot.as_ref().is_none_or(|boot| boot.kernel.is_empty());
    let on_first_bus = spec.interfaces.iter().filter(|interface| interface.pci_bus == 0);
    let taken: Vec<u32> = on_first_bus.map(|interface| interface.slot).collect();
    (1 + u32::from(has_firmware)..).filter(move |slot| !taken.contains(slot))
}

/// The PCI bus and slot of each interface in the domain.
pub(in crate::guest_import) fn addresses(spec: &DomainSpec) -> Vec<(u32, u32)> {
    let mut free = default_slots(spec);
    let addresses = spec.interfaces.iter().map(|interface| match is_default(interface) {
        true => (0, free.nth(interface.slot_gap as usize).unwrap_or_default()),
        false => (interface.pci_bus, interface.slot),
    });
    addresses.collect()
}

impl Planner<'_> {
    /// Sets the interfaces' places. The boot method in `spec` must be final.
    pub(super) fn place_interfaces(&mut self, spec: &mut DomainSpec) {
        let positions = self.positions();
        let needs_bus = positions.iter().any(|at| matches!(at, Some(Position::Requested(1.., _))));
        let can_keep =
            if needs_bus { self.can_keep("PCI buses") } else { self.has_device_choice() };
        if !can_keep {
            return self.place_on_first_bus(&mut spec.interfaces);
        }
        for (interface, position) in spec.interfaces.iter_mut().zip(&positions) {
            if let Some(Position::Requested(bus, slot)) = position {
                (interface.pci_bus, interface.slot) = (*bus, *slot);
            }
        }
        let (mut free, mut gaps_left) = (default_slots(spec), INTERFACES_MAX - 1);
        let pairs = spec.interfaces.iter_mut().zip(positions);
        for (interface, position) in pairs.filter(|(interface, _)| is_default(interface)) {
            let mut reachable = free.clone().take(1 + gaps_left).map(Position::Default);
            let gap = reachable.position(|other| Some(other) == position).unwrap_or(0);
            (interface.slot_gap, gaps_left) = (gap as u32, gaps_left - gap);
            free.nth(gap);
        }
    }

    /// An interface whose name cannot be kept follows its predecessor, so that `eth1` stays `eth1`.
    fn positions(&self) -> Vec<Option<Position>> {
        let mut positions = Vec::new();
        for source in self.guest.interfaces.iter().take(INTERFACES_MAX) {
            let names = source.name.clone().into_iter();
            let mut names = names.chain(source.possible_names().into_iter().flatten());
            let position = names.find_map(|name| Position::named(&name));
            positions.push(position.filter(|_| !positions.contains(&position)));
        }
        for index in 1..positions.len() {
            if let (Some(previous), None) = (positions[index - 1], positions[index]) {
                positions[index] = previous.following().find(|at| !positions.contains(&Some(*at)));
            }
        }
        positions
    }

    /// Before machine version 7, an interface can keep only its slot. One that follows an interface with
    /// a slot gets a higher slot, because default slots come first.
    fn place_on_first_bus(&self, interfaces: &mut [NetworkInterface]) {
        let mut previous = 0_u32;
        for (interface, source) in interfaces.iter_mut().zip(&self.guest.interfaces) {
            // A PCIe root port has only slot 0, and slot 1 is the chipset's.
            interface.slot = source.pci.map(|pci| pci.slot).filter(|slot| *slot > 1).unwrap_or(0);
            if previous != 0 {
                interface.slot = interface.slot.max(previous.saturating_add(1));
            }
            previous = interface.slot;
        }
    }
}
