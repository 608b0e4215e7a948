//! Interfaces that are removed from a running guest.
//!
//! The node disconnects the tap, so the removal does not depend on the guest. The function stays on
//! the bus until the domain stops, hidden if the guest has ejected it. The machine's state therefore
//! keeps its shape, and the guest can migrate at any time.

use super::Machine;
use crate::pci::{hot_plug_slots, slot_bit};
use crate::virtio::net::Net;

impl Machine {
    /// The slots of bus 0 that have an interface, one bit each.
    pub(super) fn interface_slots(&self) -> u32 {
        self.interfaces.iter().fold(0, |slots, function| slots | slot_bit(function.slot()))
    }

    /// Takes the link of the interface with this index down, and asks the guest to release the
    /// device if its machine version allows that. Idempotent. A Xen guest is not notified.
    pub fn remove_interface(&self, index: usize) {
        let Some(function) = self.interfaces.get(index) else { return };
        function.with(Net::disconnect);
        let (hot_plug, slot) = (self.devices.pci.hot_plug(), function.slot());
        if hot_plug_slots(self.config.machine()).contains(&slot) {
            hot_plug.request_removal(slot);
        } else if self.config.machine().has_legacy_virtio() {
            hot_plug.request_release(slot);
        }
    }
}
