//! Tells other threads whether the Raft thread makes progress. A hung disk blocks it, and its last
//! published state then stays as it was.

use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// Twice the time after which the other members elect a new leader.
const STALL_MIN: Duration = Duration::from_secs(3);

/// The time of the Raft thread's last tick. Clones share it.
#[derive(Clone, Debug, Default)]
pub struct Pulse(Arc<Mutex<Option<Instant>>>);

impl Pulse {
    pub(crate) fn beat(&self) {
        *self.0.lock() = Some(Instant::now());
    }

    /// The time since the last tick, if that is unusually long.
    pub(crate) fn stall(&self) -> Option<Duration> {
        self.0.lock().map(|last| last.elapsed()).filter(|time| *time > STALL_MIN)
    }
}
