//! Disk rate limits: token buckets for requests per second and bytes per second, each with a burst.
//!
//! A request that the limits do not allow yet stays in the guest's queue, and a timer is set for
//! the moment when they will. So it is not in flight: a pause does not wait for it, and in a
//! migration it moves with guest memory. Waiting queues are served in turn: only the first may
//! begin requests, and goes to the end when it has begun some and has to wait again. So no queue
//! starves, and small requests do not overtake a large one for ever.
//!
//! Time is an argument of these functions, and they do no I/O.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::{Duration, Instant};

use drover_vmm_api::config::DiskLimits;
use parking_lot::Mutex;

use super::requests::Request;

/// When the worker wakes up late for a waiting request, at most this much of the delay is credited.
const LATE_MAX: Duration = Duration::from_millis(100);
/// The default burst: a second's budget divided by this.
const BURST_SECONDS_DIVISOR: u64 = 10;
const NANOS_PER_SECOND: u64 = 1_000_000_000;

/// The tokens that a request takes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(super) struct Cost {
    pub(super) requests: u64,
    pub(super) bytes: u64,
}

impl Cost {
    /// A flush is free, because its writes were already counted. A discard costs no bytes but one
    /// request per range.
    pub(super) fn of(request: &Request) -> Self {
        match request {
            Request::Read { data, .. } | Request::Write { data, .. } => {
                let bytes = data.iter().map(|segment| u64::from(segment.len)).sum();
                Self { requests: 1, bytes }
            }
            Request::Discard(spans) => Self { requests: spans.len() as u64, bytes: 0 },
            Request::WriteZeroes(spans) => {
                let bytes = spans.iter().map(|span| span.bytes).sum();
                Self { requests: spans.len() as u64, bytes }
            }
            Request::Flush => Self::default(),
        }
    }
}

/// A token bucket. Its level is in tokens × nanoseconds per second, so that nothing is lost by
/// rounding.
#[derive(Debug, Clone)]
struct Bucket {
    rate: u64,
    burst: u64,
    level: i128,
    at: Instant,
}

impl Bucket {
    fn full(rate: u64, burst: u64, now: Instant) -> Self {
        let burst = if burst == 0 { (rate / BURST_SECONDS_DIVISOR).max(1) } else { burst };
        let mut bucket = Self { rate, burst, level: 0, at: now };
        bucket.level = bucket.level_max();
        bucket
    }

    fn level_max(&self) -> i128 {
        i128::from(self.burst) * i128::from(NANOS_PER_SECOND)
    }

    /// Adds the tokens up to this time. An earlier time than before changes nothing.
    fn fill(&mut self, to: Instant) {
        let passed_ns = to.saturating_duration_since(self.at).as_nanos();
        let gained = passed_ns.saturating_mul(u128::from(self.rate));
        let gained = i128::try_from(gained).unwrap_or(i128::MAX);
        self.level = self.level.saturating_add(gained).min(self.level_max());
        self.at = self.at.max(to);
    }

    /// The earliest time at which `cost` tokens are available. A cost above the burst needs a full
    /// bucket and drives the level negative.
    fn ready(&self, cost: u64) -> Instant {
        let needed = i128::from(cost.min(self.burst)) * i128::from(NANOS_PER_SECOND) - self.level;
        let Ok(missing @ 1..) = u128::try_from(needed) else { return self.at };
        let wait_ns = missing.div_ceil(u128::from(self.rate));
        self.at + Duration::from_nanos(u64::try_from(wait_ns).unwrap_or(u64::MAX))
    }

    fn take(&mut self, cost: u64) {
        let tokens = i128::from(cost) * i128::from(NANOS_PER_SECOND);
        self.level = self.level.saturating_sub(tokens);
    }
}

/// The two buckets of a disk.
#[derive(Debug, Clone, Default)]
struct Budget {
    requests: Option<Bucket>,
    bytes: Option<Bucket>,
    /// Whether a queue is waiting. If so, a request is charged at the time it became eligible, not
    /// when the worker woke up, so that wake-up latency does not lower the rate.
    waiting: bool,
}

impl Budget {
    fn set(&mut self, limits: DiskLimits, now: Instant) {
        let change = |bucket: &mut Option<Bucket>, rate, burst| {
            if rate == 0 {
                *bucket = None;
                return;
            }
            let mut new = Bucket::full(rate, burst, now);
            if let Some(old) = bucket {
                // Keeps the level, or each change of the limits would allow a new burst.
                old.fill(now);
                new.level = new.level.min(old.level);
            }
            *bucket = Some(new);
        };
        change(&mut self.requests, limits.iops, limits.iops_burst);
        change(&mut self.bytes, limits.bytes_per_second, limits.bytes_burst);
    }

    /// The buckets that apply to `cost`. A zero cost is never limited.
    fn limited(&mut self, cost: Cost) -> impl Iterator<Item = (&mut Bucket, u64)> {
        let all = [(&mut self.requests, cost.requests), (&mut self.bytes, cost.bytes)];
        let taken = all.into_iter().filter(|(_, cost)| *cost > 0);
        taken.filter_map(|(bucket, cost)| Some((bucket.as_mut()?, cost)))
    }

    /// Takes the tokens, or returns when that will be possible.
    fn take(&mut self, cost: Cost, now: Instant) -> Result<(), Instant> {
        // Another queue's turn may have read the clock later, and come here first.
        let now = self.limited(cost).map(|(bucket, _)| bucket.at).fold(now, Instant::max);
        let seen = if self.waiting { now.checked_sub(LATE_MAX).unwrap_or(now) } else { now };
        let mut begin = None;
        for (bucket, cost) in self.limited(cost) {
            bucket.fill(seen);
            begin = begin.max(Some(bucket.ready(cost)));
        }
        let Some(begin) = begin else { return Ok(()) };
        if begin > now {
            self.waiting = true;
            return Err(begin);
        }
        for (bucket, cost) in self.limited(cost) {
            bucket.fill(begin);
            bucket.take(cost);
        }
        Ok(())
    }
}

/// The throttle that all queues of a disk share.
#[derive(Debug, Default)]
pub(super) struct SharedThrottle {
    /// Saves a disk without limits the lock.
    has_limits: AtomicBool,
    pub(super) throttle: Mutex<Throttle>,
}

impl SharedThrottle {
    pub(super) fn set(&self, limits: DiskLimits, now: Instant) {
        self.throttle.lock().set(limits, now);
        self.has_limits.store(limits.iops > 0 || limits.bytes_per_second > 0, Relaxed);
    }

    pub(super) fn has_limits(&self) -> bool {
        self.has_limits.load(Relaxed)
    }
}

/// The limits of a disk and the queues that wait for them.
#[derive(Debug, Default)]
pub(super) struct Throttle {
    budget: Budget,
    /// The queues that wait; the first may begin requests next.
    line: VecDeque<usize>,
    /// The first queue has begun a request since it came to the front.
    served: bool,
    /// When the first queue is to be tried again. Set whenever a queue waits.
    until: Option<Instant>,
}

impl Throttle {
    pub(super) fn set(&mut self, limits: DiskLimits, now: Instant) {
        self.budget.set(limits, now);
        self.retry_first(now);
    }

    /// Takes tokens for the next request of `queue`. Returns false, and adds the queue to the wait
    /// list, if it must wait. Zero-cost requests always pass.
    pub(super) fn take(&mut self, queue: usize, cost: Cost, now: Instant) -> bool {
        if cost == Cost::default() {
            return true;
        }
        if self.line.front().is_some_and(|first| *first != queue) {
            if !self.line.contains(&queue) {
                self.line.push_back(queue);
            }
            return false;
        }
        let Err(until) = self.budget.take(cost, now) else {
            self.served = true;
            return true;
        };
        if self.line.is_empty() {
            self.line.push_back(queue);
        }
        if std::mem::take(&mut self.served) && self.line.len() > 1 {
            self.line.rotate_left(1);
            self.until = Some(now);
        } else {
            self.until = Some(until);
        }
        false
    }

    /// Removes `queue` from the wait list.
    pub(super) fn stop_waiting(&mut self, queue: usize, now: Instant) {
        let first = self.line.front() == Some(&queue);
        self.line.retain(|waiting| *waiting != queue);
        if first {
            self.served = false;
            self.retry_first(now);
        }
    }

    /// Schedules an immediate retry of the first waiting queue.
    fn retry_first(&mut self, now: Instant) {
        self.until = self.line.front().map(|_| now);
        self.budget.waiting = self.until.is_some();
    }

    /// Removes all waiting queues, after a reset.
    pub(super) fn clear_waiting(&mut self) {
        (self.line, self.served, self.until) = (VecDeque::new(), false, None);
        self.budget.waiting = false;
    }

    /// The queue that is to be tried at the deadline.
    pub(super) fn first(&self) -> Option<usize> {
        self.line.front().copied()
    }

    pub(super) fn deadline(&self) -> Option<Instant> {
        self.until
    }
}
