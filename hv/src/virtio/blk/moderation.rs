//! Saves a busy guest exits and interrupts.
//!
//! While a queue has many reads and writes in flight, more completions are imminent. The device then
//! signals them in groups, and looks for new requests at each completion instead of being notified.
//! A timer limits the delay to a fraction of the disk's latency. Flushes and discards can take very
//! long and do not count, and shallow queues are not affected.

use std::time::{Duration, Instant};

/// The number of reads and writes in flight from which a queue is moderated.
const DEPTH_MIN: u16 = 4;
/// The most completions that share an interrupt.
const GROUP_MAX: u16 = 16;
/// An interrupt or a new request waits for at most the mean latency divided by this.
const LATENCY_DIVISOR: u32 = 4;
/// The bounds of that wait. A shorter timer would cost more than it saves.
pub(super) const DELAY_MIN: Duration = Duration::from_micros(50);
pub(super) const DELAY_MAX: Duration = Duration::from_micros(500);

/// The delayed work of one queue.
#[derive(Debug, Default)]
pub(super) struct Moderation {
    /// Reads and writes in flight.
    depth: u16,
    /// The moving average of their latency.
    latency: Duration,
    /// Their completions that have not been signalled.
    unsignalled: u16,
    /// The queue's notifications are off.
    is_polled: bool,
    deadline: Option<Instant>,
    /// Nothing is delayed while the work of an expired timer is done.
    is_flushing: bool,
}

impl Moderation {
    pub(super) fn begin_transfer(&mut self) {
        self.depth += 1;
    }

    pub(super) fn end_transfer(&mut self, latency: Duration) {
        self.depth -= 1;
        self.unsignalled += 1;
        // Capped, so that one stall does not delay the requests after it.
        self.latency = (self.latency * 7 + latency.min(DELAY_MAX * LATENCY_DIVISOR * 2)) / 8;
    }

    /// Whether the queue's interrupt waits for more completions.
    pub(super) fn delays_interrupt(&mut self, now: Instant) -> bool {
        let is_small = (1..self.depth.min(GROUP_MAX)).contains(&self.unsignalled);
        let delays = is_small && self.delays(now);
        if !delays {
            self.unsignalled = 0;
        }
        delays
    }

    /// Whether the notifications of the empty queue stay off.
    pub(super) fn polls(&mut self, now: Instant) -> bool {
        self.is_polled = self.delays(now);
        self.is_polled
    }

    fn delays(&mut self, now: Instant) -> bool {
        let delays = self.depth >= DEPTH_MIN && !self.is_flushing;
        if delays && self.deadline.is_none() {
            self.deadline =
                Some(now + (self.latency / LATENCY_DIVISOR).clamp(DELAY_MIN, DELAY_MAX));
        }
        delays
    }

    /// Whether the queue must be checked for new requests.
    pub(super) fn take_polled(&mut self) -> bool {
        std::mem::take(&mut self.is_polled)
    }

    /// Whether notifications are off although no completion is imminent any more.
    pub(super) fn needs_notifications(&self) -> bool {
        self.is_polled && self.depth < DEPTH_MIN
    }

    /// For a device that gets no more turns, whose worker an expired timer would keep awake.
    pub(super) fn cancel_timer(&mut self) {
        self.deadline = None;
    }

    /// The timer is not cancelled when its work is done early, which would cost a system call.
    pub(super) fn deadline(&self) -> Option<Instant> {
        self.deadline
    }

    /// Suspends moderation until [`Self::end_flush`] if the timer has expired.
    pub(super) fn begin_flush(&mut self, now: Instant) {
        self.is_flushing = self.deadline.take_if(|deadline| *deadline <= now).is_some();
    }

    pub(super) fn end_flush(&mut self) {
        self.is_flushing = false;
    }
}
