//! Interfaces that were removed from a running guest.
//!
//! The specification loses such an interface at once, with its addresses. The guest's machine keeps
//! the device until it stops, so nodes get the interfaces in their original order, with the removed
//! ones disconnected.

use drover_proto::store::v1::RemovedInterface;
use drover_proto::v1::NetworkInterface;

use super::DomainRecord;

/// The interface that takes the next default slot after this index.
fn next_without_slot(nics: &mut [NetworkInterface], index: usize) -> Option<&mut NetworkInterface> {
    nics.iter_mut().skip(index).find(|nic| nic.has_default_slot())
}

/// Takes an interface out of the list, and leaves its slot empty.
pub(crate) fn take(nics: &mut Vec<NetworkInterface>, index: usize) -> RemovedInterface {
    let nic = nics.remove(index).as_removed();
    if let Some(next) = next_without_slot(nics, index).filter(|_| nic.has_default_slot()) {
        next.slot_gap += nic.slot_gap + 1;
    }
    RemovedInterface { index: index as u32, interface: Some(nic) }
}

/// The reverse of [`take`]. Returns the interface's index.
pub(crate) fn put_back(nics: &mut Vec<NetworkInterface>, removed: &RemovedInterface) -> usize {
    let nic = removed.interface.clone().unwrap_or_default();
    let index = nics.len().min(removed.index as usize);
    if let Some(next) = next_without_slot(nics, index).filter(|_| nic.has_default_slot()) {
        next.slot_gap = next.slot_gap.saturating_sub(nic.slot_gap + 1);
    }
    nics.insert(index, nic);
    index
}

/// The interface that waits for the domain's next primary address, with its MAC address and slot.
pub(crate) fn parked(domain: &DomainRecord) -> Option<&NetworkInterface> {
    domain.parked_interface.as_ref()?.interface.as_ref()
}

/// The interfaces of the guest's machine.
pub(crate) fn with_removed(domain: &DomainRecord) -> Vec<NetworkInterface> {
    let mut nics = domain.spec.as_ref().map(|spec| spec.interfaces.clone()).unwrap_or_default();
    for removed in domain.removed_interfaces.iter().rev() {
        put_back(&mut nics, removed);
    }
    nics
}

/// The reverse of [`with_removed`].
pub(crate) fn take_removed(nics: &mut Vec<NetworkInterface>) -> Vec<RemovedInterface> {
    let next = || nics.iter().position(NetworkInterface::is_removed).map(|index| take(nics, index));
    std::iter::from_fn(next).collect()
}

/// The index in the machine of the interface with this index in the specification.
pub(crate) fn machine_index(domain: &DomainRecord, index: u32) -> u32 {
    let removed = domain.removed_interfaces.iter().rev();
    removed.fold(index, |index, removed| index + u32::from(removed.index <= index))
}

#[cfg(test)]
mod tests {
    use drover_proto::v1::DomainSpec;

    use super::*;

    /// Every order in which up to three of four interfaces can be removed.
    #[test]
    fn the_machine_keeps_its_order_and_the_other_interfaces_their_slots() {
        let nic =
            |(mac, slot): (&str, u32)| NetworkInterface { mac: mac.into(), slot, ..<_>::default() };
        let all = [("a", 0), ("b", 0), ("c", 0), ("d", 30)].map(nic).to_vec();
        for order in (0..24).map(|number| [number % 4, number / 4 % 3, number / 12]) {
            let (mut interfaces, mut removed_interfaces) = (all.clone(), Vec::new());
            for index in order {
                removed_interfaces.push(take(&mut interfaces, index));
                let spec = Some(DomainSpec { interfaces: interfaces.clone(), ..<_>::default() });
                let domain = DomainRecord {
                    spec,
                    removed_interfaces: removed_interfaces.clone(),
                    ..<_>::default()
                };
                let mut machine = with_removed(&domain);
                let devices = |nics: &[NetworkInterface]| {
                    Vec::from_iter(nics.iter().map(NetworkInterface::as_removed))
                };
                assert_eq!(devices(&machine), devices(&all));
                let mut slot = 0;
                for (nic, index) in interfaces.iter().zip(0..) {
                    let before = machine_index(&domain, index);
                    assert_eq!(machine[before as usize].mac, nic.mac);
                    slot += nic.slot_gap;
                    assert!(nic.slot != 0 || slot + index == before, "{order:?}");
                }
                assert_eq!(take_removed(&mut machine).len(), removed_interfaces.len());
                assert_eq!(machine, interfaces);
            }
        }
    }
}
