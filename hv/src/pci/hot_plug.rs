//! ACPI hot-plug of PCI functions: disks that are attached to a running guest or removed from it.
//!
//! ```text
//! VMM                           registers, interrupt          guest (ACPI methods, see `acpi`)
//! attach: add the function ───► inserted, line raised ──────► reads `inserted`, scans the slot
//! detach: request_removal ────► removal, line raised ───────► reads `removal`, unplugs the disk
//!         remove the function ◄─ on_eject ◄──────────────────  writes `eject`, when it likes
//! ```
//!
//! The device has three registers of four bytes with one bit for each slot:
//!
//! | offset | read | written |
//! | --- | --- | --- |
//! | 0 | slots into which a function was inserted since the last read | |
//! | 4 | slots whose removal was requested since the last read | |
//! | 8 | extra slots whose release was requested since the last read, from bit 0 | the guest has ejected the functions in these slots |
//!
//! The guest decides when to eject a function, and may never do so. It can eject only functions
//! whose removal was requested; other bits are ignored. An ejected function is hidden from the
//! guest at once, and the VMM removes it from the bus when no migration owns the machine. If the
//! guest ejects a function after the request was cancelled, the function is reported as inserted
//! again.
//!
//! The interrupt is edge triggered, and an edge is lost while the guest has masked the line: before
//! it has loaded its driver, or during a migration. So the VMM [raises it
//! again](HotPlug::notify_again) until the guest has read [all events](HotPlug::unread_events).
//!
//! Machine version 6 has further slots below [`HOT_PLUG_SLOTS`]. A guest names its disks in the order
//! in which it finds them, so a disk there would take the first disk's name. It is therefore inserted
//! anew at every boot, and stays hidden until the guest has read that event.

use drover_types::MachineVersion;
use parking_lot::{Mutex, MutexGuard};
use vmm_sys_util::eventfd::EventFd;

use super::{EXTRA_SLOTS, HOT_PLUG_SLOTS};
use crate::state::{Decoder, Encoder, StateError};

/// Length of all registers, bytes.
pub const REGISTER_BYTES: u16 = 12;
const UP: u16 = 0;
const DOWN: u16 = 4;
const EJECT: u16 = 8;
const EXTRA_DOWN: u16 = 8;

/// The hot-plug registers and their interrupt.
pub struct HotPlug {
    /// Raises the interrupt.
    event: EventFd,
    /// Called when the guest has ejected a function.
    on_eject: Box<dyn Fn() + Send + Sync>,
    /// The slots that support hot-plug, one bit each.
    slots: u32,
    registers: Mutex<Registers>,
}

/// Bitmaps with one bit per slot.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
struct Registers {
    /// A function was inserted; cleared when the guest reads it.
    up: u32,
    /// A removal was requested; cleared when the guest reads it.
    down: u32,
    /// A removal was requested, and the guest has not ejected the function.
    asked: u32,
    /// The guest has ejected the function, which is still on the bus.
    ejected: u32,
    /// Like `down`, for the [`EXTRA_SLOTS`].
    extra_down: u32,
}

impl std::fmt::Debug for HotPlug {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("HotPlug").field("registers", &*self.registers()).finish_non_exhaustive()
    }
}

impl HotPlug {
    /// `event` raises the interrupt line that the ACPI tables name. `on_eject` is called from a
    /// vCPU's thread when the guest has ejected a function.
    pub fn new(event: EventFd, on_eject: Box<dyn Fn() + Send + Sync>) -> Self {
        Self { event, on_eject, slots: ALL, registers: Mutex::default() }
    }

    /// Gives it the slots of this machine version.
    #[must_use]
    pub fn for_machine(self, version: MachineVersion) -> Self {
        Self { slots: u32::MAX << version.first_hot_plug_slot(), ..self }
    }

    fn bit(&self, slot: u8) -> u32 {
        assert!(self.slots & 1 << slot != 0, "PCI slot {slot} has no hot-plug");
        1 << slot
    }

    /// Hides the function in a slot below [`HOT_PLUG_SLOTS`] until the booting guest reads the events.
    pub fn insert_after_boot(&self, slot: u8) {
        self.registers().up |= self.bit(slot);
    }

    /// Slots whose function is hidden until the guest reads the events, one bit each.
    pub fn awaiting_guest(&self) -> u32 {
        self.registers().up & !ALL
    }

    /// Slots that look empty to the guest although they have a function, one bit each.
    pub fn hidden(&self) -> u32 {
        self.ejected() | self.awaiting_guest()
    }

    fn registers(&self) -> MutexGuard<'_, Registers> {
        self.registers.lock()
    }

    fn raise(&self) {
        // Fails only when the counter is full, and then the interrupt is on its way anyway.
        let _ = self.event.write(1);
    }

    /// Tells the guest that a function was inserted into this slot.
    pub fn notify_inserted(&self, slot: u8) {
        self.registers().up |= self.bit(slot);
        self.raise();
    }

    /// Asks the guest to eject the function in this slot. Can be called again.
    pub fn request_removal(&self, slot: u8) {
        let mut registers = self.registers();
        if registers.ejected & self.bit(slot) == 0 {
            registers.asked |= self.bit(slot);
            registers.down |= self.bit(slot);
        }
        drop(registers);
        self.raise();
    }

    /// Asks the guest to stop using the function in a slot that it cannot eject. Linux then removes
    /// the function, but has no way to report that.
    pub fn request_release(&self, slot: u8) {
        match slot.checked_sub(EXTRA_SLOTS.start) {
            None => self.registers().down |= 1 << slot,
            Some(index) => self.registers().extra_down |= 1 << index,
        }
        self.raise();
    }

    /// Cancels a removal request. Returns false when it is too late, as the guest has ejected the
    /// function.
    pub fn cancel_removal(&self, slot: u8) -> bool {
        let mut registers = self.registers();
        registers.asked &= !self.bit(slot);
        registers.down &= !self.bit(slot);
        registers.ejected & self.bit(slot) == 0
    }

    /// Slots with events that the guest has not read, one bit each.
    pub fn unread_events(&self) -> u64 {
        let Registers { up, down, extra_down, .. } = *self.registers();
        u64::from(up | down) | u64::from(extra_down) << EXTRA_SLOTS.start
    }

    /// Raises the interrupt again if there are unread events.
    pub fn notify_again(&self) {
        if self.unread_events() != 0 {
            self.raise();
        }
    }

    /// Slots whose removal was requested and whose function was not ejected yet, one bit each.
    pub fn removal_requested(&self) -> u32 {
        self.registers().asked
    }

    /// Slots whose function the guest has ejected and the VMM has not removed yet, one bit each.
    pub fn ejected(&self) -> u32 {
        self.registers().ejected
    }

    /// Clears the state of a slot whose function was removed from the bus.
    pub fn forget_slot(&self, slot: u8) {
        let mut registers = self.registers();
        let Registers { up, down, asked, ejected, .. } = &mut *registers;
        for register in [up, down, asked, ejected] {
            *register &= !self.bit(slot);
        }
    }

    /// The machine runs again, perhaps on another host: an interrupt may have been lost meanwhile.
    pub fn resume(&self) {
        self.notify_again();
        if self.ejected() != 0 {
            (self.on_eject)();
        }
    }

    /// Handles a read by the guest. Only whole registers can be read.
    pub fn read(&self, offset: u16, data: &mut [u8]) {
        let mut registers = self.registers();
        let value = match (offset, data.len()) {
            (UP, 4) => std::mem::take(&mut registers.up),
            (DOWN, 4) => std::mem::take(&mut registers.down),
            (EXTRA_DOWN, 4) => std::mem::take(&mut registers.extra_down),
            _ => 0,
        };
        for (to, from) in data.iter_mut().zip(value.to_le_bytes().into_iter().chain([0; 4])) {
            *to = from;
        }
    }

    /// Handles a write by the guest. Only whole registers can be written.
    pub fn write(&self, offset: u16, data: &[u8]) {
        let (EJECT, Ok(value)) = (offset, <[u8; 4]>::try_from(data)) else { return };
        let mut registers = self.registers();
        let value = u32::from_le_bytes(value) & self.slots & !registers.ejected;
        let ejected = value & registers.asked;
        registers.asked &= !ejected;
        registers.ejected |= ejected;
        // Without a pending removal request, the function is reported as inserted again.
        let kept = value & !ejected;
        registers.up |= kept;
        drop(registers);
        if kept != 0 {
            self.raise();
        }
        if ejected != 0 {
            (self.on_eject)();
        }
    }

    /// Writes the state.
    pub fn save(&self, out: &mut Encoder) {
        let Registers { up, down, asked, ejected, .. } = *self.registers();
        for register in [up, down, asked, ejected] {
            out.u32(register);
        }
    }

    /// Restores the state. `fields` is `None` if the state predates hot-plug.
    ///
    /// # Errors
    /// Fails if the state refers to slots that do not support hot-plug.
    pub fn restore(&self, fields: Option<&mut Decoder<'_>>) -> Result<(), StateError> {
        let mut restored = Registers::default();
        if let Some(fields) = fields {
            restored = Registers {
                up: slots(fields, self.slots, "pci slots up")?,
                down: fields.u32("pci slots down")?,
                asked: slots(fields, self.slots, "pci slots asked")?,
                ejected: slots(fields, self.slots, "pci slots ejected")?,
                extra_down: 0,
            };
        }
        *self.registers() = restored;
        Ok(())
    }

    /// Writes the state of the extra slots.
    pub(super) fn save_extra(&self, out: &mut Encoder) {
        out.u32(self.registers().extra_down);
    }

    /// Restores it, after [`restore`](Self::restore).
    pub(super) fn restore_extra(&self, fields: &mut Decoder<'_>) -> Result<(), StateError> {
        self.registers().extra_down = fields.u32("pci extra slots down")?;
        Ok(())
    }
}

/// The bits of the hot-plug slots that every machine has.
const ALL: u32 = u32::MAX << *HOT_PLUG_SLOTS.start();

fn slots(fields: &mut Decoder<'_>, all: u32, field: &'static str) -> Result<u32, StateError> {
    let value = fields.u32(field)?;
    if value & !all != 0 {
        let accepted = format!("bits of {all:#x}");
        return Err(StateError::value(field, format!("{value:#x}"), accepted));
    }
    Ok(value)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicU32, Ordering};

    use proptest::prelude::*;

    use super::*;

    fn device() -> (HotPlug, EventFd, Arc<AtomicU32>) {
        let event = EventFd::new(libc::EFD_NONBLOCK).unwrap();
        let line = event.try_clone().unwrap();
        let ejects = Arc::new(AtomicU32::new(0));
        let counted = Arc::clone(&ejects);
        let count = move || {
            counted.fetch_add(1, Ordering::SeqCst);
        };
        (HotPlug::new(event, Box::new(count)), line, ejects)
    }

    fn read(device: &HotPlug, offset: u16) -> u32 {
        let mut data = [0xff; 4];
        device.read(offset, &mut data);
        u32::from_le_bytes(data)
    }

    #[test]
    fn a_disk_in_a_low_slot_is_hidden_until_the_guest_reads_its_event() {
        let new = || device().0.for_machine(MachineVersion::from(6));
        let (source, destination) = (new(), new());
        source.insert_after_boot(9);
        source.notify_inserted(16);
        assert_eq!(source.hidden(), 1 << 9);

        let section = crate::state::section(crate::state::kind::PCI, 0, 1, |out| source.save(out));
        let fields = || crate::state::fields(&section, 1).unwrap();
        assert!(device().0.restore(Some(&mut fields())).is_err(), "earlier machines lack the slot");
        destination.restore(Some(&mut fields())).unwrap();
        assert_eq!(destination.hidden(), 1 << 9);
        assert_eq!(read(&destination, UP), 1 << 9 | 1 << 16);
        assert_eq!(destination.hidden(), 0);

        destination.request_removal(9);
        destination.write(EJECT, &(1_u32 << 9).to_le_bytes());
        assert_eq!(destination.ejected(), 1 << 9);
    }

    /// As the ACPI methods use it: each event is read once, and an ejected function stays hidden
    /// until the VMM has removed it.
    #[test]
    fn functions_are_inserted_and_ejected() {
        let (device, line, ejects) = device();
        device.notify_inserted(17);
        assert_eq!(line.read().unwrap(), 1);
        assert_eq!((read(&device, UP), read(&device, UP)), (1 << 17, 0));

        device.request_removal(17);
        assert_eq!(line.read().unwrap(), 1);
        assert_eq!((read(&device, DOWN), read(&device, DOWN)), (1 << 17, 0));
        assert_eq!((device.removal_requested(), device.ejected()), (1 << 17, 0));
        // A second request is a new event.
        device.request_removal(17);
        assert_eq!(read(&device, DOWN), 1 << 17);
        device.write(EJECT, &(1u32 << 17).to_le_bytes());
        assert_eq!((device.removal_requested(), device.ejected()), (0, 1 << 17));
        assert_eq!(ejects.load(Ordering::SeqCst), 1);
        // Too late for a request.
        device.request_removal(17);
        assert_eq!((device.removal_requested(), read(&device, DOWN)), (0, 0));
        device.forget_slot(17);
        assert_eq!(device.ejected(), 0);
    }

    /// A guest that ejects a function after the request was cancelled finds it again.
    #[test]
    fn a_function_whose_removal_was_cancelled_stays() {
        let (device, line, ejects) = device();
        device.request_removal(17);
        assert_eq!((line.read().unwrap(), read(&device, DOWN)), (1, 1 << 17));
        assert!(device.cancel_removal(17));
        assert_eq!((device.removal_requested(), device.unread_events()), (0, 0));
        device.write(EJECT, &(1u32 << 17).to_le_bytes());
        assert_eq!((device.ejected(), ejects.load(Ordering::SeqCst)), (0, 0));
        assert_eq!((line.read().unwrap(), read(&device, UP)), (1, 1 << 17));

        device.request_removal(17);
        device.write(EJECT, &(1u32 << 17).to_le_bytes());
        assert!(!device.cancel_removal(17), "too late");
    }

    /// An edge before the guest has loaded its driver is lost: the interrupt is raised again until
    /// all events were read.
    #[test]
    fn unread_events_are_notified_again() {
        let (device, line, _) = device();
        device.notify_inserted(17);
        device.request_removal(18);
        line.read().unwrap();
        for _ in 0..2 {
            device.notify_again();
            assert_eq!(line.read().unwrap(), 1);
        }
        read(&device, UP);
        assert_eq!(device.unread_events(), 1 << 18);
        read(&device, DOWN);
        device.notify_again();
        assert!(line.read().is_err(), "all is read");
    }

    /// Unread events are notified again at the destination, and ejected functions are removed
    /// there.
    #[test]
    fn state_is_migrated() {
        let (source, ..) = device();
        source.notify_inserted(16);
        source.request_removal(31);
        source.request_removal(20);
        source.write(EJECT, &(1u32 << 20).to_le_bytes());
        let mut out = Encoder::new();
        source.save(&mut out);
        let bytes = out.into_bytes();
        let (destination, line, ejects) = device();
        destination.restore(Some(&mut Decoder::new(&bytes))).unwrap();
        destination.resume();
        assert_eq!((line.read().unwrap(), ejects.load(Ordering::SeqCst)), (1, 1));
        assert_eq!((destination.removal_requested(), destination.ejected()), (1 << 31, 1 << 20));
        assert_eq!(read(&destination, UP), 1 << 16);

        let error = destination.restore(Some(&mut Decoder::new(&[1; 16]))).unwrap_err();
        assert!(error.to_string().contains("accepted: bits of 0xffff0000"), "{error}");
        destination.restore(None).unwrap();
        assert_eq!((destination.removal_requested(), destination.ejected()), (0, 0));
    }

    proptest! {
        /// Whatever a guest writes, only functions whose removal was requested are ejected, and
        /// once.
        #[test]
        fn arbitrary_accesses_eject_only_requested_slots(
            asked in prop::collection::vec(16u8..32, 0..4),
            accesses in prop::collection::vec(
                (0u16..16, prop::collection::vec(any::<u8>(), 0..9), any::<bool>()), 0..40,
            ),
        ) {
            let (device, ..) = device();
            asked.iter().for_each(|slot| device.request_removal(*slot));
            let wanted = asked.iter().fold(0, |all, slot| all | 1u32 << slot);
            for (offset, mut data, write) in accesses {
                if write {
                    device.write(offset, &data);
                } else {
                    device.read(offset, &mut data);
                }
                prop_assert_eq!(device.removal_requested() | device.ejected(), wanted);
                prop_assert_eq!(device.removal_requested() & device.ejected(), 0);
            }
        }
    }
}
