//! A device's interrupts: one for each queue, one for its configuration.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU16, Ordering};

use super::queue::NO_VECTOR;
use crate::pci::{Msix, Pin};

const ISR_QUEUE: u8 = 1;
const ISR_CONFIG: u8 = 2;

/// Event channels, which deliver interrupts to Xen guests. A queue's vector is its port.
pub(crate) trait Events: Send + Sync {
    /// Sends an event to this port.
    fn send(&self, port: u16);
    /// Called when a device's configuration or status has changed.
    fn device_changed(&self);
}

enum Line {
    Msix(Arc<Msix>),
    Events(Arc<dyn Events>),
}

/// Raises a device's interrupts.
pub struct Interrupt {
    line: Line,
    pin: Option<Pin>,
    /// The driver has neither enabled MSI-X nor disabled the pin, which then follows the ISR.
    uses_pin: AtomicBool,
    pub(super) isr: AtomicU8,
    pub(super) config_vector: AtomicU16,
    pub(super) generation: AtomicU8,
}

impl std::fmt::Debug for Interrupt {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Interrupt").finish_non_exhaustive()
    }
}

impl Interrupt {
    /// Delivers interrupts through the pin, if there is one, until the driver enables MSI-X.
    pub fn new(msix: Arc<Msix>, pin: Option<Pin>) -> Self {
        Self { uses_pin: pin.is_some().into(), pin, ..Self::with(Line::Msix(msix)) }
    }

    /// Delivers interrupts through event channels.
    pub(super) fn by_events(events: Arc<dyn Events>) -> Self {
        Self::with(Line::Events(events))
    }

    fn with(line: Line) -> Self {
        Self {
            line,
            pin: None,
            uses_pin: AtomicBool::new(false),
            isr: AtomicU8::new(0),
            config_vector: AtomicU16::new(NO_VECTOR),
            generation: AtomicU8::new(0),
        }
    }

    /// The MSI-X vectors, unless the guest uses event channels.
    pub(super) fn msix(&self) -> Option<&Msix> {
        match &self.line {
            Line::Msix(msix) => Some(msix),
            Line::Events(_) => None,
        }
    }

    /// Whether interrupts are delivered through the pin.
    pub(super) fn uses_pin(&self) -> bool {
        self.uses_pin.load(Ordering::SeqCst)
    }

    /// Enables or disables the pin. [`update_pin`](Self::update_pin) must follow before the guest
    /// runs.
    pub(super) fn enable_pin(&self, is_enabled: bool) {
        self.uses_pin.store(is_enabled && self.pin.is_some(), Ordering::SeqCst);
    }

    /// Makes the pin follow the ISR.
    pub(super) fn update_pin(&self) {
        if let Some(pin) = &self.pin {
            pin.update(|| self.uses_pin() && self.isr.load(Ordering::SeqCst) != 0);
        }
    }

    /// Reads and clears the ISR.
    pub(super) fn acknowledge(&self) -> u8 {
        let isr = self.isr.swap(0, Ordering::SeqCst);
        self.update_pin();
        isr
    }

    fn set_isr(&self, bit: u8) {
        self.isr.fetch_or(bit, Ordering::SeqCst);
        if self.uses_pin() {
            self.update_pin();
        }
    }

    /// Raises a queue's interrupt.
    pub fn raise_queue(&self, vector: u16) {
        self.set_isr(ISR_QUEUE);
        match &self.line {
            Line::Msix(msix) => msix.raise(vector),
            Line::Events(events) => events.send(vector),
        }
    }

    /// Raises the interrupt for changes of the device's configuration or status.
    pub fn raise_config(&self) {
        self.generation.fetch_add(1, Ordering::SeqCst);
        self.set_isr(ISR_CONFIG);
        match &self.line {
            Line::Msix(msix) => msix.raise(self.config_vector.load(Ordering::SeqCst)),
            Line::Events(events) => events.device_changed(),
        }
    }

    pub(super) fn reset(&self) {
        self.acknowledge();
        self.config_vector.store(NO_VECTOR, Ordering::SeqCst);
        if let Line::Events(events) = &self.line {
            events.device_changed();
        }
    }
}
