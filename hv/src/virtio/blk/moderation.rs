//! Saves a busy guest exits and interrupts.
//!
//! While a queue has many requests in flight, more completions are imminent. The device then
//! signals them in groups, and looks for new requests at each completion instead of being notified.
//! A timer limits the delay if the remaining requests are slow. Shallow queues are not affected.

use std::time::{Duration, Instant};

use super::device::QUEUES_MAX;

/// The number of requests in flight from which a queue is moderated.
const DEPTH_MIN: u16 = 4;
/// The most completions that share an interrupt.
const GROUP_MAX: u16 = 16;
/// The longest that an interrupt or a new request waits.
pub(super) const DELAY_MAX: Duration = Duration::from_millis(1);

/// The delayed work of all queues of one device.
#[derive(Debug, Default)]
pub(super) struct Moderation {
    /// Completions that have not been signalled, by queue.
    unsignalled: [u16; QUEUES_MAX],
    /// Queues whose notifications are off, one bit each.
    polled: u8,
    deadline: Option<Instant>,
    /// Nothing is delayed while the work of an expired timer is done.
    is_flushing: bool,
}

impl Moderation {
    pub(super) fn count_completion(&mut self, queue: usize) {
        self.unsignalled[queue] += 1;
    }

    /// Whether the queue's interrupt waits for more completions.
    pub(super) fn delays_interrupt(&mut self, queue: usize, in_flight: u16, now: Instant) -> bool {
        let is_small = (1..in_flight.min(GROUP_MAX)).contains(&self.unsignalled[queue]);
        let delays = is_small && self.delays(in_flight, now);
        if !delays {
            self.unsignalled[queue] = 0;
        }
        delays
    }

    /// Whether the notifications of this empty queue stay off.
    pub(super) fn polls(&mut self, queue: usize, in_flight: u16, now: Instant) -> bool {
        let polls = self.delays(in_flight, now);
        self.polled |= u8::from(polls) << queue;
        polls
    }

    fn delays(&mut self, in_flight: u16, now: Instant) -> bool {
        let delays = in_flight >= DEPTH_MIN && !self.is_flushing;
        if delays {
            self.deadline.get_or_insert(now + DELAY_MAX);
        }
        delays
    }

    /// Takes those of `queues` that must be checked for new requests.
    pub(super) fn take_polled(&mut self, queues: u8) -> u8 {
        let taken = self.polled & queues;
        self.polled &= !taken;
        taken
    }

    /// The timer is not cancelled when its work is done early, which would cost a system call.
    pub(super) fn deadline(&self) -> Option<Instant> {
        self.deadline
    }

    /// Suspends moderation until [`Self::end_flush`] if the timer has expired.
    pub(super) fn begin_flush(&mut self, now: Instant) -> bool {
        self.is_flushing = self.deadline.take_if(|deadline| *deadline <= now).is_some();
        self.is_flushing
    }

    pub(super) fn end_flush(&mut self) {
        self.is_flushing = false;
    }
}
