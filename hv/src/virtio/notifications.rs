//! The driver's queue notifications. Each queue has an address in the function's window, for which
//! KVM signals an ioeventfd: so a notification reaches the device's worker without an exit to the
//! VMM.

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

    /// Removes the ioeventfds permanently.
    pub(super) fn release(&self, kicks: &[EventFd]) {
        let mut wired = self.wired.lock();
        self.change(&mut wired, kicks, None);
        wired.released = true;
    }

    fn change(&self, wired: &mut Registration, kicks: &[EventFd], window: Option<u64>) {
        if wired.at == window {
            return;
        }
        let each = |start: u64, change: &dyn Fn(&EventFd, u64) -> io::Result<()>| {
            for (kick, queue) in kicks.iter().zip(0..) {
                let address = start + NOTIFY.start + queue * NOTIFY_STRIDE;
                if let Err(error) = change(kick, address) {
                    tracing::debug!(
                        %error, slot = self.slot, queue,
                        "KVM rejected a queue's ioeventfd"
                    );
                }
            }
        };
        if let Some(before) = wired.at {
            each(before, &|kick, address| self.wiring.remove_ioeventfd(kick, address));
        }
        if let Some(now) = window {
            each(now, &|kick, address| self.wiring.add_ioeventfd(kick, address));
        }
        wired.at = window;
    }
}
