//! An xHCI controller with a USB tablet: an absolute pointer for which installers and desktops have
//! drivers. Unlike older USB controllers, xHCI is not polled, so an idle tablet costs nothing.
//!
//! ```text
//! registers ─► doorbell ─► commands: the slot and its endpoints ─► event ring ─► MSI-X or pin
//!                       └► transfers ◄─► tablet ◄── VNC viewers
//! ```
//!
//! The reference is Intel's *eXtensible Host Controller Interface*, revision 1.2. The tablet is a
//! full-speed device in the USB 2 port, and the USB 3 port is empty. A doorbell is served on the
//! vCPU that rings it, with a bound on the TRBs that it can read.

mod commands;
mod controller;
mod registers;
mod rings;
mod tablet;
#[cfg(test)]
mod tests;
mod transfers;

use std::io;
use std::sync::Arc;

use parking_lot::Mutex;

use crate::memory::GuestMemory;
use crate::pci::{self, ClassCode, ConfigSpace, Identity, Msix, PciFunction, Pin, Wiring, command};
use crate::state::{self, MachineState, StateError, StateSection, kind};
use controller::Controller;

/// The MSI-X structures follow the registers in BAR 0.
const MSIX_TABLE: u64 = 0x3000;
const MSIX_PENDING: u64 = 0x3800;
const WINDOW_BYTES: u32 = 0x4000;
/// The enable bit of MSI-X's control register.
const MSIX_ENABLE: u16 = 1 << 15;

/// The controller as a PCI function.
#[derive(Debug)]
pub struct Xhci {
    memory: GuestMemory,
    msix: Msix,
    /// The offset of MSI-X's control register in configuration space.
    msix_control: usize,
    /// From machine version 7, for drivers that do not enable MSI-X.
    pin: Option<Pin>,
    inner: Mutex<Inner>,
}

#[derive(Debug)]
struct Inner {
    config: ConfigSpace,
    controller: Controller,
    /// Guest memory must not change while the machine is paused.
    is_paused: bool,
}

impl Xhci {
    /// Creates the controller in its power-on state, paused.
    ///
    /// # Errors
    /// Fails if no interrupt line is left.
    pub fn new(memory: GuestMemory, wiring: Arc<dyn Wiring>, pin: Option<Pin>) -> io::Result<Self> {
        /// The register with the USB release, 3.0.
        const RELEASE: (usize, u8) = (0x60, 0x30);
        let class = ClassCode(0x0c, 0x03, 0x30);
        // Red Hat's generic xHCI controller, for which guests have no quirks.
        let identity = Identity {
            vendor: 0x1b36,
            device: 0x000d,
            revision: 1,
            class,
            subsystem: pci::SUBSYSTEM,
        };
        let mut config = ConfigSpace::new(identity, Some((0, WINDOW_BYTES)));
        config.put(RELEASE.0, &[RELEASE.1]);
        if pin.is_some() {
            config.add_pin();
        }
        let capability = config.add_msix(1, MSIX_TABLE as u32, MSIX_PENDING as u32);
        let inner =
            Mutex::new(Inner { config, controller: Controller::default(), is_paused: true });
        Ok(Self {
            memory,
            msix: Msix::new(wiring, 1)?,
            msix_control: usize::from(capability) + 2,
            pin,
            inner,
        })
    }

    /// Moves the pointer to `x` and `y`, each from 0 to 0x7fff. Bits 0 to 2 of `buttons` are left,
    /// right and middle, and a positive `wheel` scrolls up. This may be called from any thread, at
    /// any time.
    pub fn point(&self, x: u16, y: u16, buttons: u8, wheel: i8) {
        let mut inner = self.inner.lock();
        inner.controller.tablet.point(x, y, buttons, wheel);
        self.deliver(&mut inner);
    }

    /// Holds input back until [`resume`](Self::resume).
    pub fn pause(&self) {
        self.inner.lock().is_paused = true;
    }

    /// Delivers input again.
    pub fn resume(&self) {
        let mut inner = self.inner.lock();
        inner.is_paused = false;
        self.deliver(&mut inner);
    }

    fn deliver(&self, inner: &mut Inner) {
        if !inner.is_paused && inner.config.command() & command::BUS_MASTER != 0 {
            inner.controller.deliver_reports(&self.memory);
            self.signal(inner);
        }
    }

    fn signal(&self, inner: &mut Inner) {
        if !self.uses_pin(inner) && inner.controller.take_interrupt() {
            self.msix.raise(0);
        }
        self.update_pin(inner);
    }

    fn uses_pin(&self, inner: &Inner) -> bool {
        self.pin.is_some() && inner.config.u16_at(self.msix_control) & MSIX_ENABLE == 0
    }

    fn is_pin_pending(&self, inner: &Inner) -> bool {
        self.uses_pin(inner) && inner.controller.has_interrupt()
    }

    fn update_pin(&self, inner: &Inner) {
        let is_enabled = inner.config.command() & command::INTX_DISABLE == 0;
        self.pin.iter().for_each(|pin| pin.update(|| is_enabled && self.is_pin_pending(inner)));
    }
}

impl PciFunction for Xhci {
    fn window(&self) -> Option<(u64, u64)> {
        self.inner.lock().config.window()
    }

    fn read_config(&self, offset: usize, data: &mut [u8]) {
        let inner = self.inner.lock();
        inner.config.read(offset, data);
        if self.is_pin_pending(&inner) {
            ConfigSpace::show_pending_pin(offset, data);
        }
    }

    fn write_config(&self, offset: usize, data: &[u8]) {
        let mut inner = self.inner.lock();
        let config = &mut inner.config;
        let before = config.u16_at(self.msix_control);
        config.write(offset, data);
        if config.u16_at(self.msix_control) != before {
            self.msix.set_control(config.u16_at(self.msix_control));
        }
        self.signal(&mut inner);
    }

    fn read_window(&self, offset: u64, data: &mut [u8]) {
        match offset {
            MSIX_PENDING.. => self.msix.read_pending(offset - MSIX_PENDING, data),
            MSIX_TABLE.. => self.msix.read_table(offset - MSIX_TABLE, data),
            _ => {
                let controller = &mut self.inner.lock().controller;
                for (at, byte) in (offset..).zip(data) {
                    *byte = controller.read_register(at & !3).to_le_bytes()[at as usize % 4];
                }
            }
        }
    }

    fn write_window(&self, offset: u64, data: &[u8]) {
        match offset {
            MSIX_PENDING.. => {}
            MSIX_TABLE.. => self.msix.write_table(offset - MSIX_TABLE, data),
            _ => {
                let mut inner = self.inner.lock();
                for (at, word) in (offset..).step_by(4).zip(data.as_chunks().0) {
                    inner.controller.write_register(&self.memory, at, u32::from_le_bytes(*word));
                }
                self.signal(&mut inner);
            }
        }
    }

    fn save(&self, id: u32) -> Vec<StateSection> {
        let inner = self.inner.lock();
        vec![state::section(kind::XHCI, id, 1, |out| {
            inner.config.save(out);
            self.msix.save(out);
            inner.controller.save(out);
        })]
    }

    fn restore(&self, id: u32, state: &MachineState) -> Result<(), StateError> {
        let mut fields = state::fields(state::find(state, kind::XHCI, id)?, 1)?;
        let mut inner = self.inner.lock();
        inner.config.restore(&mut fields)?;
        self.msix.restore(&mut fields)?;
        inner.controller = Controller::restore(&mut fields)?;
        self.update_pin(&inner);
        fields.finish("xhci")
    }
}
