//! Interfaces that were removed from a running guest, as controllers send them to agents.

use crate::v1::NetworkInterface;

/// No bridge can have this name, so an agent that does not know it connects nothing.
const REMOVED: &str = "/removed";

impl NetworkInterface {
    /// The virtual device that remains when this interface is removed, without any connection.
    #[must_use]
    pub fn as_removed(&self) -> Self {
        let Self { mac, model, pci_bus, slot, slot_gap, mtu, .. } = self.clone();
        Self { mac, model, pci_bus, slot, slot_gap, mtu, bridge: REMOVED.into(), ..Self::default() }
    }

    /// Whether it is the result of [`as_removed`](Self::as_removed).
    pub fn is_removed(&self) -> bool {
        self.bridge == REMOVED
    }
}
