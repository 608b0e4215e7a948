//! Virtio 1.2 devices over PCI.
//!
//! A device's behaviour is a [`VirtioDevice`]. Its worker thread calls it with one event at a time,
//! and each call (a *turn*) does a bounded amount of work. The device is independent of threads,
//! PCI and KVM, so that a test can drive it with plain memory. [`VirtioPci`] is the transport
//! around it: registers, features, queues, MSI-X. The worker is woken by the guest's notifications
//! (ioeventfd), by the device's backend (a tap, for example), or by a timer. It holds a lock
//! during each turn; pausing a device is taking that lock. A disk has a worker and a lock (a
//! *shard*) for each queue.
//!
//! ```text
//!   vCPU ── MMIO ──► VirtioPci ─┐                  ┌─► VirtioDevice ──► tap, volume …
//!   vCPU ── ioeventfd ─► worker ┴─ lock ─► Shard ──┴─► queues in guest memory
//!                                                  └─► MSI-X ── irqfd ──► guest
//! ```
//!
//! Xen guests access the same devices through Xen rings (`foreign`) instead of PCI.
//!
//! **Invariant (I6):** a guest that breaks the virtio specification ([`Violation`]) stops its own
//! device, which reports DEVICE_NEEDS_RESET until the guest resets it. It never makes the VMM
//! panic, spin, or log without end.
//!
//! All that a device writes into guest memory goes through `vm-memory`, or is marked in its bitmap,
//! so that live migration sees it. A device may *delegate* queues to the kernel (vhost), which keeps
//! its own log of writes during a migration.

pub mod balloon;
pub mod blk;
mod buffers;
pub mod console;
mod core;
mod foreign;
#[cfg(test)]
pub(crate) mod fuzz;
mod handle;
mod interrupt;
pub mod net;
mod notifications;
mod queue;
pub mod rng;
pub mod scsi;
#[cfg(test)]
pub(crate) mod tests;
mod transport;
mod worker;

use std::any::Any;
use std::os::fd::RawFd;
use std::time::Instant;

pub(crate) use buffers::gather;
pub(crate) use foreign::{ForeignQueue, ForeignRing};
pub use handle::DeviceHandle;
pub(crate) use interrupt::Events;
pub use interrupt::Interrupt;
pub use queue::{GuestQueue, Segment, Violation};
pub use transport::{LegacySupport, VirtioPci};

use drover_vmm_api::lease::Lease;
use vmm_sys_util::eventfd::EventFd;

use crate::memory::GuestMemory;
use crate::pci::ClassCode;
use crate::state::{Decoder, Encoder, SectionKind, StateError};

/// A device's virtio type and PCI identity.
#[derive(Debug, Clone, Copy)]
pub struct DeviceKind {
    /// The virtio device ID.
    pub number: u16,
    /// The name in thread names and log messages.
    pub name: &'static str,
    /// The PCI device ID of a transitional device, if legacy drivers are supported.
    pub transitional_id: Option<u16>,
    /// The PCI class code.
    pub class: ClassCode,
    /// The section of the state image that holds the device's own state.
    pub section: SectionKind,
    /// The newest version of that section.
    pub section_version: u32,
}

/// The event that a device handles in a turn.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Event {
    /// The driver may have put chains into this queue.
    Queue(usize),
    /// The device's [`backend_fd`](VirtioDevice::backend_fd) is readable.
    Backend,
    /// The device's [`deadline`](VirtioDevice::deadline) has passed.
    Timer,
}

/// The resources available to a device during a turn.
#[derive(Debug)]
pub struct Turn<'a> {
    /// The guest's memory.
    pub memory: &'a GuestMemory,
    /// The queues of this shard. Those that the driver did not enable must not be used.
    pub queues: &'a mut [GuestQueue],
    /// Raises interrupts in the guest.
    pub interrupt: &'a Interrupt,
    /// The time at which the turn began.
    pub now: Instant,
    /// The notification eventfds of all of the device's queues.
    pub kicks: &'a [EventFd],
}

/// Why a turn ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TurnEnd {
    /// There is nothing left to do for this event. The next notification brings a new one.
    Idle,
    /// The turn's bound was reached. The worker repeats the event after the other pending ones.
    More,
}

/// Work that may block on the host, and therefore runs without the device's lock. It owns all that
/// it needs.
pub type DeferredWork = Box<dyn FnOnce() + Send>;

/// The behaviour of a virtio device.
pub trait VirtioDevice: Any + Send {
    /// The device's type and names.
    fn kind(&self) -> DeviceKind;
    /// The sizes of its queues, powers of two.
    fn queue_sizes(&self) -> &[u16];
    /// The feature bits that the device offers, without those of transport and rings.
    fn features(&self) -> u64;
    /// The device-specific configuration. Reads past its end return zeros.
    fn config(&self) -> Vec<u8>;
    /// Called when the driver sets DRIVER_OK; `features` are those that it accepted.
    fn activate(&mut self, features: u64);
    /// Called when the driver has reset the device and no request is in flight.
    fn reset(&mut self);
    /// Handles one event. The time that it takes is bounded, whatever the guest does.
    fn run(&mut self, turn: &mut Turn<'_>, event: Event) -> Result<TurnEnd, Violation>;

    /// The lease of a device whose effects are visible outside the node. While it is expired, the
    /// device gets no turn and delegates no queue.
    fn lease(&self) -> Lease {
        Lease::default()
    }
    /// The queues that are served from FEATURES_OK on, one bit each, for drivers that wait for them
    /// before they set DRIVER_OK. The device is not [activated](Self::activate) by then.
    fn early_queues(&self) -> u64 {
        0
    }
    /// Takes a further instance of the device for each queue after the first, or none. Each then
    /// has its own worker and lock, and sees its queue as queue 0.
    fn take_shards(&mut self) -> Vec<Box<dyn VirtioDevice>> {
        Vec::new()
    }
    /// Whether requests are in flight on the host; `None` if the worker is never to poll.
    fn is_busy(&self) -> Option<bool> {
        None
    }
    /// The file descriptor whose readability is an [`Event::Backend`].
    fn backend_fd(&self) -> Option<RawFd> {
        None
    }
    /// Whether the device can handle an [`Event::Backend`] now. The worker does not wait for one
    /// otherwise.
    fn wants_backend_event(&self) -> bool {
        false
    }
    /// Work for the worker between two turns, without the device's lock. An [`Event::Backend`]
    /// follows it directly.
    fn take_deferred_work(&mut self) -> Option<DeferredWork> {
        None
    }
    /// When the device wants an [`Event::Timer`].
    fn deadline(&self) -> Option<Instant> {
        None
    }
    /// Destination of a live migration: announces the guest's addresses here, so that the network
    /// sends its frames to this host from now on. They are kept until the guest runs. The device is
    /// paused, and has the state of a rehearsal or none.
    fn redirect_traffic(&mut self) {}
    /// The guest runs here after a migration or a restore: announces its addresses to the network.
    fn announce(&mut self, _turn: &mut Turn<'_>) {}

    /// Lets the kernel serve queues, if the device is ready for that. Called after each turn.
    fn delegate(&mut self, _turn: &mut Turn<'_>) {}
    /// The queues that the kernel serves, one bit each. The worker ignores them.
    fn delegated(&self) -> u64 {
        0
    }
    /// Switches the log of the kernel's writes to guest memory on or off. While it is on, each
    /// call and each [`reclaim`](Self::reclaim) marks the logged pages as written.
    fn log_kernel_writes(&mut self, _turn: &mut Turn<'_>, _is_on: bool) {}
    /// Takes all queues back from the kernel.
    fn reclaim(&mut self, _turn: &mut Turn<'_>) {}

    /// Waits until no request is in flight, or until the deadline, and returns how many remain.
    /// Called before a pause or reset. Completed requests are returned to the driver. If `turn` is
    /// `None`, the device is no longer live: results and unstarted requests are discarded.
    fn drain(
        &mut self,
        _turn: Option<&mut Turn<'_>>,
        _deadline: Instant,
    ) -> Result<usize, Violation> {
        Ok(0)
    }

    /// Writes the device's own state in the newest version of its section.
    fn save(&self, out: &mut Encoder);
    /// Restores a state of this version into a device that was reset. `features` are those that the
    /// driver accepted, `None` when it had not set DRIVER_OK.
    fn restore(
        &mut self,
        version: u32,
        fields: &mut Decoder<'_>,
        features: Option<u64>,
    ) -> Result<(), StateError>;
}
