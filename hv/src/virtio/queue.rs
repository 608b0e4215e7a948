//! A virtqueue as devices use it. It returns descriptor chains that are complete and lie in guest
//! memory, or a [`Violation`] of the specification by the guest.

use std::sync::atomic::{Ordering, fence};

use virtio_bindings::virtio_ring::VRING_AVAIL_F_NO_INTERRUPT;
use virtio_queue::{Queue, QueueOwnedT, QueueState, QueueT};
use vm_memory::{Bytes, GuestAddress, GuestMemory as _, Permissions};

use super::Interrupt;
use super::foreign::ForeignRing;
use crate::memory::GuestMemory;
use crate::state::{Decoder, Encoder, StateError};

/// No vector: the queue raises no interrupt.
pub(crate) const NO_VECTOR: u16 = 0xffff;
/// The most buffers in a chain, as in QEMU. The specification allows only the queue's size, but
/// virtio-win 0.1.190 to 0.1.215 puts up to 515 into an indirect table.
const CHAIN_BUFFERS_MAX: usize = 1024;

/// A guest's violation of the virtio specification. Its device stops until the guest resets it.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Violation {
    /// The queue's rings are not in memory.
    #[error("queue {queue}: its rings are outside guest memory")]
    Rings {
        /// The queue index.
        queue: usize,
    },
    /// The available index is further ahead than the queue is long.
    #[error("queue {queue}: available ring cannot be read: {reason}")]
    Available {
        /// The queue index.
        queue: usize,
        /// The queue's error.
        reason: String,
    },
    /// A chain loops, is too long, or a descriptor of it cannot be read.
    #[error(
        "queue {queue}: the chain at {head} does not end within its table or {CHAIN_BUFFERS_MAX} buffers"
    )]
    Chain {
        /// The queue index.
        queue: usize,
        /// The chain's first descriptor.
        head: u16,
    },
    /// A buffer lies outside of memory.
    #[error(
        "queue {queue}: the chain at {head} has a buffer of {len} bytes at {addr:#x}, outside of memory"
    )]
    Buffer {
        /// The queue index.
        queue: usize,
        /// The chain's first descriptor.
        head: u16,
        /// The buffer address given by the guest.
        addr: u64,
        /// Its length.
        len: u32,
    },
    /// A chain does not have the layout that this device requires.
    #[error("queue {queue}: the chain at {head} {what}")]
    Shape {
        /// The queue index.
        queue: usize,
        /// The chain's first descriptor.
        head: u16,
        /// A description of the problem.
        what: &'static str,
    },
    /// The used ring could not be written.
    #[error("queue {queue}: used ring cannot be written: {reason}")]
    Used {
        /// The queue index.
        queue: usize,
        /// The queue's error.
        reason: String,
    },
    /// The guest violated the protocol of a foreign (Xen) ring.
    #[error("queue {queue}: {reason}")]
    Foreign {
        /// The queue index.
        queue: usize,
        /// A description of the problem.
        reason: &'static str,
    },
}

/// One buffer of a chain. It was checked to lie in guest memory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Segment {
    /// Its guest-physical address.
    pub addr: GuestAddress,
    /// Its length in bytes.
    pub len: u32,
    /// Whether the device writes it; otherwise the device reads it.
    pub writable: bool,
}

/// A queue, its number and its interrupt vector.
#[derive(Debug)]
pub struct GuestQueue {
    queue: Queue,
    /// The ring that replaces the virtqueue for a Xen guest.
    foreign: Option<Box<dyn ForeignRing>>,
    index: usize,
    /// Chains were completed since the last call of [`notify`](Self::notify).
    completed: bool,
    /// MSI-X vector, or 0xffff.
    pub vector: u16,
}

impl GuestQueue {
    /// A queue that is not set up yet, of at most `size_max` (a power of two) entries.
    pub fn new(index: usize, size_max: u16) -> Self {
        assert!(size_max.is_power_of_two());
        let queue = Queue::new(size_max).unwrap_or_else(|_| unreachable!("a power of two"));
        Self { queue, foreign: None, index, completed: false, vector: NO_VECTOR }
    }

    /// Puts the queue into its state after power-on.
    pub fn reset(&mut self) {
        self.queue.reset();
        self.foreign = None;
        self.completed = false;
        self.vector = NO_VECTOR;
    }

    /// Uses a ring of another protocol from now on, until the next reset.
    pub(super) fn use_foreign(&mut self, ring: Box<dyn ForeignRing>, vector: u16) {
        self.foreign = Some(ring);
        self.vector = vector;
    }

    /// Whether it is a ring of another protocol.
    pub(crate) fn is_foreign(&self) -> bool {
        self.foreign.is_some()
    }

    /// The registers of the queue, for the transport.
    pub(crate) fn registers(&mut self) -> &mut Queue {
        &mut self.queue
    }

    /// The queue's registers and indices.
    pub(crate) fn state(&self) -> QueueState {
        self.queue.state()
    }

    /// Whether the driver has enabled it.
    pub fn ready(&self) -> bool {
        self.foreign.is_some() || self.queue.ready()
    }

    /// The queue size set by the driver.
    pub fn size(&self) -> u16 {
        self.queue.size()
    }

    /// Checks that the rings lie in guest memory. To be called before the first use.
    pub(crate) fn check(&self, memory: &GuestMemory) -> Result<(), Violation> {
        let size = u64::from(self.queue.size());
        let ring = |start: u64, bytes: u64, access| {
            let end = start.checked_add(bytes);
            end.is_some() && memory.check_range(GuestAddress(start), bytes as usize, access)
        };
        let inside = ring(self.queue.desc_table(), 16 * size, Permissions::Read)
            && ring(self.queue.avail_ring(), 6 + 2 * size, Permissions::Read)
            && ring(self.queue.used_ring(), 6 + 8 * size, Permissions::Write);
        if inside { Ok(()) } else { Err(Violation::Rings { queue: self.index }) }
    }

    /// Pops the next chain into `segments` and returns its head.
    ///
    /// # Errors
    /// Fails if the guest violated the specification. No part of the chain may be used then.
    pub fn pop(
        &mut self,
        memory: &GuestMemory,
        segments: &mut Vec<Segment>,
    ) -> Result<Option<u16>, Violation> {
        segments.clear();
        if let Some(ring) = &mut self.foreign {
            return ring.pop(memory, segments).map_err(|reason| foreign(self.index, reason));
        }
        let queue = self.index;
        let mut chains = self
            .queue
            .iter(memory)
            .map_err(|error| Violation::Available { queue, reason: error.to_string() })?;
        let Some(chain) = chains.next() else { return Ok(None) };
        let head = chain.head_index();
        let broken = Violation::Chain { queue, head };
        // The iterator ends without an error at a descriptor that it cannot read. So the chain is
        // complete only when the last descriptor has no NEXT flag.
        let mut whole = false;
        for descriptor in chain {
            if segments.len() == CHAIN_BUFFERS_MAX {
                return Err(broken);
            }
            let (addr, len) = (descriptor.addr(), descriptor.len());
            let writable = descriptor.is_write_only();
            let access = if writable { Permissions::Write } else { Permissions::Read };
            if addr.0.checked_add(u64::from(len)).is_none()
                || !memory.check_range(addr, len as usize, access)
            {
                return Err(Violation::Buffer { queue, head, addr: addr.0, len });
            }
            whole = !descriptor.has_next();
            if len > 0 {
                segments.push(Segment { addr, len, writable });
            }
        }
        if whole { Ok(Some(head)) } else { Err(broken) }
    }

    /// Puts back the last `count` popped, uncompleted chains.
    pub fn rewind(&mut self, count: u16) {
        if let Some(ring) = &mut self.foreign {
            return ring.rewind(count);
        }
        self.queue.set_next_avail(self.queue.next_avail().wrapping_sub(count));
    }

    /// Returns the chain at `head` to the driver; `len` bytes were written into it.
    pub fn complete(&mut self, memory: &GuestMemory, head: u16, len: u32) -> Result<(), Violation> {
        if let Some(ring) = &mut self.foreign {
            return ring.complete(memory, head, len).map_err(|reason| foreign(self.index, reason));
        }
        self.completed = true;
        self.queue.add_used(memory, head, len).map_err(|error| self.used(error))
    }

    /// Raises the queue's interrupt, if chains were completed and the driver wants one for them.
    pub fn notify(&mut self, memory: &GuestMemory, interrupt: &Interrupt) -> Result<(), Violation> {
        if let Some(ring) = &mut self.foreign {
            if ring.publish(memory).map_err(|reason| foreign(self.index, reason))? {
                interrupt.raise_queue(self.vector);
            }
            return Ok(());
        }
        if std::mem::take(&mut self.completed)
            && self.queue.needs_notification(memory).map_err(|error| self.used(error))?
            && !self.declines_interrupts(memory)
        {
            interrupt.raise_queue(self.vector);
        }
        Ok(())
    }

    /// Whether a driver without EVENT_IDX has set the flag that `virtio-queue` ignores.
    fn declines_interrupts(&self, memory: &GuestMemory) -> bool {
        if self.queue.event_idx_enabled() {
            return false;
        }
        // The driver clears the flag and then reads the used index.
        fence(Ordering::SeqCst);
        let flags = memory.load::<u16>(GuestAddress(self.queue.avail_ring()), Ordering::Relaxed);
        flags.is_ok_and(|flags| u32::from(flags) & VRING_AVAIL_F_NO_INTERRUPT != 0)
    }

    /// Suppresses driver notifications.
    pub fn disable_kicks(&mut self, memory: &GuestMemory) -> Result<(), Violation> {
        if self.foreign.is_some() {
            // Notifications of a foreign ring are one-shot, so there is nothing to disable.
            return Ok(());
        }
        self.queue.disable_notification(memory).map_err(|error| self.used(error))
    }

    /// Enables driver notifications. Returns true if chains are already available.
    pub fn enable_kicks(&mut self, memory: &GuestMemory) -> Result<bool, Violation> {
        if let Some(ring) = &mut self.foreign {
            return ring.enable_kicks(memory).map_err(|reason| foreign(self.index, reason));
        }
        self.queue.enable_notification(memory).map_err(|error| self.used(error))
    }

    fn used(&self, error: virtio_queue::Error) -> Violation {
        Violation::Used { queue: self.index, reason: error.to_string() }
    }

    pub(crate) fn save(&self, out: &mut Encoder) {
        let state = self.queue.state();
        out.u16(state.max_size);
        out.u16(state.size);
        out.bool(state.ready);
        out.bool(state.event_idx_enabled);
        out.u16(state.next_avail);
        out.u16(state.next_used);
        out.u64(state.desc_table);
        out.u64(state.avail_ring);
        out.u64(state.used_ring);
        out.u16(self.vector);
    }

    pub(crate) fn restore(&mut self, fields: &mut Decoder<'_>) -> Result<(), StateError> {
        let max_size = fields.u16("queue size_max")?;
        if max_size != self.queue.max_size() {
            let accepted = self.queue.max_size().to_string();
            return Err(StateError::value("queue size_max", max_size, accepted));
        }
        let state = QueueState {
            max_size,
            size: fields.u16("queue size")?,
            ready: fields.bool("queue ready")?,
            event_idx_enabled: fields.bool("queue event_idx")?,
            next_avail: fields.u16("queue next_avail")?,
            next_used: fields.u16("queue next_used")?,
            desc_table: fields.u64("queue desc_table")?,
            avail_ring: fields.u64("queue avail_ring")?,
            used_ring: fields.u64("queue used_ring")?,
        };
        self.queue = Queue::try_from(state)
            .map_err(|error| StateError::value("queue", error, "a valid queue"))?;
        self.vector = fields.u16("queue vector")?;
        Ok(())
    }
}

fn foreign(queue: usize, reason: &'static str) -> Violation {
    Violation::Foreign { queue, reason }
}
