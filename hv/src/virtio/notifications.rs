//! The driver's queue notifications. Each queue has an address in the function's window, for which
//! KVM signals an ioeventfd: so a notification reaches the device's worker without an exit to the
//! VMM. A legacy driver writes the queue's number to one port instead, where KVM matches that number.

use std::io;
use std::ops::Range;
use std::sync::Arc;

use parking_lot::Mutex;
use vmm_sys_util::eventfd::EventFd;

use crate::pci::Wiring;

/// The notification area of the memory window.
pub(super) const NOTIFY: Range<u64> = 0x3000..0x4000;
/// Distance between the addresses of two queues (`notify_off_multiplier`).
pub(super) const NOTIFY_STRIDE: u64 = 4;

/// The ioeventfds of a function.
pub(super) struct Notifications {
    slot: u8,
    wiring: Arc<dyn Wiring>,
    wired: Mutex<Registration>,
}

#[derive(Default)]
struct Registration {
    /// The BAR address at which the ioeventfds are registered, if any.
    at: Option<u64>,
    /// The port at which they are registered for a legacy driver, if any.
    port: Option<u64>,
    /// The function has left the bus: a vCPU that still accesses it registers nothing more.
    released: bool,
}

impl Notifications {
    pub(super) fn new(slot: u8, wiring: Arc<dyn Wiring>) -> Self {
        Self { slot, wiring, wired: Mutex::default() }
    }

    /// Moves the ioeventfds to the BAR address `window`. KVM may reject one if the guest has
    /// overlapped two BARs. This is harmless: the notification then arrives as a slower MMIO exit.
    pub(super) fn wire(&self, kicks: &[EventFd], window: Option<u64>) {
        let mut wired = self.wired.lock();
        if !wired.released {
            self.change(&mut wired, kicks, window);
        }
    }

    /// The same for the port of the legacy interface.
    pub(super) fn wire_port(&self, kicks: &[EventFd], port: Option<u64>) {
        let mut wired = self.wired.lock();
        if !wired.released {
            self.change_port(&mut wired, kicks, port);
        }
    }

    /// Removes the ioeventfds permanently.
    pub(super) fn release(&self, kicks: &[EventFd]) {
        let mut wired = self.wired.lock();
        self.change(&mut wired, kicks, None);
        self.change_port(&mut wired, kicks, None);
        wired.released = true;
    }

    fn change(&self, wired: &mut Registration, kicks: &[EventFd], window: Option<u64>) {
        if wired.at == window {
            return;
        }
        let address = |start, queue| start + NOTIFY.start + u64::from(queue) * NOTIFY_STRIDE;
        if let Some(old) = std::mem::replace(&mut wired.at, window) {
            self.each(kicks, |kick, queue| self.wiring.remove_ioeventfd(kick, address(old, queue)));
        }
        if let Some(new) = window {
            self.each(kicks, |kick, queue| self.wiring.add_ioeventfd(kick, address(new, queue)));
        }
    }

    fn change_port(&self, wired: &mut Registration, kicks: &[EventFd], port: Option<u64>) {
        if wired.port == port {
            return;
        }
        if let Some(old) = std::mem::replace(&mut wired.port, port) {
            self.each(kicks, |kick, queue| self.wiring.remove_port_ioeventfd(kick, old, queue));
        }
        if let Some(new) = port {
            self.each(kicks, |kick, queue| self.wiring.add_port_ioeventfd(kick, new, queue));
        }
    }

    fn each(&self, kicks: &[EventFd], change: impl Fn(&EventFd, u16) -> io::Result<()>) {
        for (kick, queue) in kicks.iter().zip(0..) {
            if let Err(error) = change(kick, queue) {
                tracing::debug!(%error, slot = self.slot, queue, "KVM rejected a queue's ioeventfd");
            }
        }
    }
}
