//! Decides whether a request may begin now. This is all that the queues of a disk have in common.
//!
//! They take a common lock only for a disk with rate limits, and for writes to a volume whose blocks
//! are larger than a sector.

use std::sync::Arc;
use std::time::{Duration, Instant};

use super::limits::{Cost, Throttle};
use super::overlap::ChangesInFlight;
use super::requests::Span;
use super::volume::Volume;
use crate::virtio::Turn;

/// Delay before retrying a write that waits for a disk copy or for another write.
const HELD_RETRY: Duration = Duration::from_millis(5);

struct Shared {
    volume: Arc<Volume>,
    changes: ChangesInFlight,
}

/// Admits the requests of one queue.
pub(super) struct Admission {
    shared: Arc<Shared>,
    queue: usize,
    /// The queue is in the throttle's wait list.
    is_throttled: bool,
    held_until: Option<Instant>,
}

impl Admission {
    /// One instance for each queue of a disk, in order.
    pub(super) fn for_queues(volume: &Arc<Volume>) -> impl Iterator<Item = Self> {
        let shared = Arc::new(Shared {
            volume: Arc::clone(volume),
            changes: ChangesInFlight::new(volume.alignment()),
        });
        (0..).map(move |queue| Self {
            shared: Arc::clone(&shared),
            queue,
            is_throttled: false,
            held_until: None,
        })
    }

    pub(super) fn queue(&self) -> usize {
        self.queue
    }

    /// Whether a request may begin; [`end`](Self::end) must then follow. Otherwise the queue gets a
    /// [`deadline`](Self::deadline) or a notification.
    pub(super) fn begin(&mut self, turn: &Turn<'_>, cost: Cost, changes: &[Span]) -> bool {
        let tracker = self.shared.volume.tracker();
        if !changes.is_empty()
            && (tracker.is_at_limit(turn.now) || !self.shared.changes.try_begin(changes))
        {
            self.held_until.get_or_insert(turn.now + HELD_RETRY);
            self.stop_waiting(turn);
            return false;
        }
        if self.shared.volume.limits.has_limits()
            && !self.with_throttle(turn, |throttle| throttle.take(self.queue, cost, turn.now))
        {
            self.shared.changes.end(changes);
            self.is_throttled = true;
            return false;
        }
        tracker.mark_all(changes);
        true
    }

    pub(super) fn end(&self, changes: &[Span]) {
        // Mark the blocks a second time (see `tracker`), even after an error: part of the write may
        // have succeeded.
        self.shared.volume.tracker().mark_all(changes);
        self.shared.changes.end(changes);
    }

    /// Leaves the throttle's wait list.
    pub(super) fn stop_waiting(&mut self, turn: &Turn<'_>) {
        if std::mem::take(&mut self.is_throttled) {
            self.with_throttle(turn, |throttle| throttle.stop_waiting(self.queue, turn.now));
        }
    }

    /// Changes the throttle, and wakes the queue that this has moved to the front.
    fn with_throttle<T>(&self, turn: &Turn<'_>, change: impl FnOnce(&mut Throttle) -> T) -> T {
        let mut throttle = self.shared.volume.limits.throttle.lock();
        let (before, result, now) = (throttle.first(), change(&mut throttle), throttle.first());
        drop(throttle);
        if let Some(next) = now.filter(|next| now != before && *next != self.queue) {
            // Fails only when the counter is full, and then the worker wakes anyway.
            let _ = turn.kicks[next].write(1);
        }
        result
    }

    /// When the queue's next request is to be tried again.
    pub(super) fn deadline(&self) -> Option<Instant> {
        let throttle = self.is_throttled.then(|| self.shared.volume.limits.throttle.lock());
        // Without limits the others no longer take turns, so the first may never leave the list.
        let is_next = |first| first == Some(self.queue) || !self.shared.volume.limits.has_limits();
        let due = throttle.filter(|it| is_next(it.first())).and_then(|it| it.deadline());
        due.into_iter().chain(self.held_until).min()
    }

    /// Whether the deadline has passed. The caller must then try the queue again.
    pub(super) fn take_due(&mut self, now: Instant) -> bool {
        let is_due = self.deadline().is_some_and(|deadline| deadline <= now);
        self.held_until.take_if(|_| is_due);
        is_due
    }

    /// Forgets all waiting requests, when the device is reset.
    pub(super) fn clear(&mut self) {
        (self.is_throttled, self.held_until) = (false, None);
        self.shared.volume.limits.throttle.lock().clear_waiting();
    }
}
