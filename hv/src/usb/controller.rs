//! The controller's state, its events and its interrupt.

use super::rings::{Code, EventRing, Fault, Ring};
use super::tablet::Tablet;
use crate::memory::GuestMemory;
use crate::state::{Decoder, Encoder, StateError};

/// Device slots. One would do, but a driver may enable a new slot before it disables the old one.
pub(super) const SLOTS: usize = 4;
/// The device context indexes of the tablet's endpoints: control, and interrupt IN 1.
pub(super) const CONTROL: u32 = 1;
pub(super) const REPORTS: u32 = 3;

/// Bits of USBCMD.
pub(super) const RUN: u32 = 1;
const INTERRUPTS: u32 = 1 << 2;
/// Bits of USBSTS.
const EVENT_INTERRUPT: u32 = 1 << 3;
const CONTROLLER_ERROR: u32 = 1 << 12;
/// Bits of IMAN.
pub(super) const INTERRUPT_PENDING: u32 = 1;
pub(super) const INTERRUPT_ENABLE: u32 = 1 << 1;

/// Types of event TRBs.
pub(super) const TRANSFER_EVENT: u32 = 32 << 10;
pub(super) const COMMAND_EVENT: u32 = 33 << 10;
pub(super) const PORT_EVENT: u32 = 34 << 10;

/// The states of an endpoint, as its context encodes them.
pub(super) mod endpoint {
    pub(in crate::usb) const DISABLED: u8 = 0;
    pub(in crate::usb) const RUNNING: u8 = 1;
    pub(in crate::usb) const HALTED: u8 = 2;
    pub(in crate::usb) const STOPPED: u8 = 3;
}

#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Endpoint {
    pub(super) state: u8,
    pub(super) ring: Ring,
}

#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Slot {
    pub(super) is_enabled: bool,
    /// The address of its device context, once it is addressed.
    pub(super) context: u64,
    /// [`CONTROL`] and [`REPORTS`].
    pub(super) endpoints: [Endpoint; 2],
}

impl Slot {
    /// The endpoint with this device context index, if it is enabled.
    pub(super) fn endpoint(&mut self, index: u32) -> Option<&mut Endpoint> {
        let at = [CONTROL, REPORTS].iter().position(|known| *known == index)?;
        Some(&mut self.endpoints[at]).filter(|found| found.state != endpoint::DISABLED)
    }
}

/// Fields in capitals name the registers that hold them.
#[derive(Debug, Default)]
pub(super) struct Controller {
    /// USBCMD.
    pub(super) command: u32,
    /// USBSTS, without the bit that says whether it is halted.
    pub(super) status: u32,
    /// DNCTRL, CONFIG, IMOD and ERSTSZ, which have no effect.
    pub(super) inert: [u32; 4],
    /// DCBAAP.
    pub(super) contexts: u64,
    /// CRCR.
    pub(super) commands: Ring,
    pub(super) commands_are_running: bool,
    /// IMAN.
    pub(super) interrupter: u32,
    /// ERDP's flag: the guest has been interrupted, and has not finished handling the events.
    pub(super) handler_is_busy: bool,
    /// MFINDEX.
    pub(super) microframe: u32,
    /// The bits of each PORTSC that differ from their power-on values.
    pub(super) ports: [u32; 2],
    pub(super) events: EventRing,
    pub(super) slots: [Slot; SLOTS],
    pub(super) tablet: Tablet,
}

impl Controller {
    pub(super) fn is_running(&self) -> bool {
        self.command & RUN != 0 && self.status & CONTROLLER_ERROR == 0
    }

    /// Does some work. A fault stops the controller until the guest resets it.
    pub(super) fn attempt(&mut self, work: impl FnOnce(&mut Self) -> Result<(), Fault>) {
        if self.is_running() && work(self).is_err() {
            self.status |= CONTROLLER_ERROR;
        }
    }

    /// The slot with this id, if it is enabled.
    pub(super) fn slot(&mut self, id: u32) -> Option<&mut Slot> {
        self.slots.get_mut((id as usize).checked_sub(1)?).filter(|slot| slot.is_enabled)
    }

    /// Sends an event. `length` is the low part of its status, and `control` includes its type.
    pub(super) fn send(
        &mut self,
        memory: &GuestMemory,
        parameter: u64,
        (code, length): (Code, u32),
        control: u32,
    ) -> Result<(), Fault> {
        self.events.push(memory, parameter, (code as u32) << 24 | length & 0xff_ffff, control)?;
        self.request_interrupt();
        Ok(())
    }

    pub(super) fn request_interrupt(&mut self) {
        self.status |= EVENT_INTERRUPT;
        if !std::mem::replace(&mut self.handler_is_busy, true) {
            self.interrupter |= INTERRUPT_PENDING;
        }
    }

    /// Whether an interrupt is pending and enabled. With the pin, the driver clears the flag (4.17.3).
    pub(super) fn has_interrupt(&self) -> bool {
        self.command & INTERRUPTS != 0 && self.interrupter == INTERRUPT_PENDING | INTERRUPT_ENABLE
    }

    /// Whether to send an MSI now, which clears the pending flag.
    pub(super) fn take_interrupt(&mut self) -> bool {
        let is_due = self.has_interrupt();
        if is_due {
            self.interrupter = INTERRUPT_ENABLE;
        }
        is_due
    }

    pub(super) fn save(&self, out: &mut Encoder) {
        let words = [self.command, self.status, self.interrupter, self.microframe];
        [words, self.inert].into_iter().flatten().chain(self.ports).for_each(|word| out.u32(word));
        out.u64(self.contexts);
        out.u64(self.commands.0);
        out.bool(self.commands_are_running);
        out.bool(self.handler_is_busy);
        self.events.save(out);
        for slot in &self.slots {
            out.bool(slot.is_enabled);
            out.u64(slot.context);
            for endpoint in &slot.endpoints {
                out.u8(endpoint.state);
                out.u64(endpoint.ring.0);
            }
        }
        self.tablet.save(out);
    }

    pub(super) fn restore(fields: &mut Decoder<'_>) -> Result<Self, StateError> {
        let mut new = Self::default();
        let words = [&mut new.command, &mut new.status, &mut new.interrupter, &mut new.microframe];
        for word in words.into_iter().chain(&mut new.inert).chain(&mut new.ports) {
            *word = fields.u32("xhci registers")?;
        }
        new.contexts = fields.u64("xhci context array")?;
        new.commands = Ring(fields.u64("xhci command ring")?);
        new.commands_are_running = fields.bool("xhci command ring state")?;
        new.handler_is_busy = fields.bool("xhci event handler")?;
        new.events = EventRing::restore(fields)?;
        for slot in &mut new.slots {
            slot.is_enabled = fields.bool("xhci slot")?;
            slot.context = fields.u64("xhci device context")?;
            for endpoint in &mut slot.endpoints {
                endpoint.state = fields.u8("xhci endpoint")?;
                endpoint.ring = Ring(fields.u64("xhci transfer ring")?);
            }
        }
        new.tablet = Tablet::restore(fields)?;
        Ok(new)
    }
}
