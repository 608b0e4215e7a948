//! The VM generation id (vmgenid), as specified in Microsoft's "Virtual Machine Generation ID": 16
//! bytes in guest memory that change when the guest is a clone of another one, or was restored from
//! an earlier state. Its kernel then reseeds its random number generator, and programs can replace
//! ids that are not unique any more.
//!
//! The id lies in guest memory, at an address that the tables of [`acpi`](crate::acpi) name. So it
//! moves with the guest, and does not change in a live migration. It is set from the configuration
//! when the guest boots. A later change raises an interrupt, for which the ACPI event device
//! notifies the guest's driver. The device has no registers, and so no state of its own.

use vm_memory::{Bytes, GuestAddress, GuestMemoryError};
use vmm_sys_util::eventfd::EventFd;

use uuid::Uuid;

use crate::memory::GuestMemory;

/// Sets the guest's generation id.
#[derive(Debug)]
pub struct Generation {
    memory: GuestMemory,
    address: GuestAddress,
    interrupt: EventFd,
}

impl Generation {
    /// Creates the device for an id stored at `address`. `interrupt` raises its interrupt line.
    pub fn new(memory: GuestMemory, address: GuestAddress, interrupt: EventFd) -> Self {
        Self { memory, address, interrupt }
    }

    /// The id's address.
    pub fn address(&self) -> GuestAddress {
        self.address
    }

    /// Writes the id before the guest boots.
    ///
    /// # Errors
    /// When guest memory ends below the id's address.
    pub fn begin(&self, id: Uuid) -> Result<(), GuestMemoryError> {
        // As in a GUID, the first three fields are little endian.
        self.memory.write_slice(&id.to_bytes_le(), self.address)
    }

    /// Changes the id and notifies the guest, unless it is the same.
    ///
    /// # Errors
    /// When guest memory ends below the id's address.
    pub fn change(&self, id: Uuid) -> Result<(), GuestMemoryError> {
        let mut present = [0; 16];
        self.memory.read_slice(&mut present, self.address)?;
        if present != id.to_bytes_le() {
            self.begin(id)?;
            // Fails only if the eventfd counter is full, in which case an interrupt is already
            // pending.
            let _ = self.interrupt.write(1);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::acpi::GENERATION_START;
    use crate::memory;

    /// The bytes have the same order as with QEMU and Hyper-V, and the guest is notified once for
    /// each change.
    #[test]
    fn a_change_is_written_and_notified_once() {
        let memory = memory::create(32 << 20).unwrap();
        let interrupt = EventFd::new(libc::EFD_NONBLOCK).unwrap();
        let generation =
            Generation::new(memory.clone(), GENERATION_START, interrupt.try_clone().unwrap());
        let bytes = || {
            let mut bytes = [0; 16];
            memory.read_slice(&mut bytes, GENERATION_START).unwrap();
            bytes
        };
        let told = || interrupt.read().unwrap_or(0);
        let first = Uuid::try_parse("324e6eaf-d1d1-4bf6-bf41-b9bb6c91fb87").unwrap();
        generation.begin(first).unwrap();
        let expected = [
            0xaf, 0x6e, 0x4e, 0x32, 0xd1, 0xd1, 0xf6, 0x4b, 0xbf, 0x41, 0xb9, 0xbb, 0x6c, 0x91,
            0xfb, 0x87,
        ];
        assert_eq!((bytes(), told()), (expected, 0));
        generation.change(first).unwrap();
        assert_eq!(told(), 0);
        generation.change(Uuid::new_v4()).unwrap();
        assert_ne!(bytes(), expected);
        assert_eq!(told(), 1);
    }
}
