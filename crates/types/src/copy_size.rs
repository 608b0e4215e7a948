//! How many bytes a migration sends, and how long it takes.

use std::time::Duration;

/// The bytes sent for each byte of memory and disk data, until that has been observed.
const SENT_SHARE: f64 = 1.2;

/// The share of a base that is taken to be outdated, in percent.
const CHANGED_PERCENT: u64 = 3;

/// The speed at which a migration compares a disk with its base. `make bench-native` measures it.
const COMPARED_BYTES_PER_SECOND: u64 = 1_200_000_000;

/// The work of one migration.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CopySize {
    /// The memory of a running guest.
    pub memory_bytes: u64,
    /// The disk data that the destination has no replica of.
    pub disk_bytes: u64,
    /// The part of that which is in a base.
    pub base_bytes: u64,
}

impl CopySize {
    /// The fixed cost of a migration: the steps of the controller and the agents.
    pub const OVERHEAD: Duration = Duration::from_secs(1);

    /// The bytes that the base saves.
    #[must_use]
    pub fn saved_bytes(self) -> u64 {
        self.base_bytes / 100 * (100 - CHANGED_PERCENT)
    }

    /// The bytes to send, before compression.
    #[must_use]
    pub fn bytes(self) -> u64 {
        self.memory_bytes.saturating_add(self.disk_bytes - self.saved_bytes())
    }

    /// The duration at `rate` bytes per second. `sent_share` is the bytes that recent migrations
    /// have sent for each byte of memory and disk data.
    #[must_use]
    pub fn time(self, rate: u64, sent_share: Option<f64>) -> Duration {
        if self.bytes() == 0 {
            return Duration::ZERO;
        }
        let share = sent_share.unwrap_or(if self.memory_bytes == 0 { 1.0 } else { SENT_SHARE });
        let send = |bytes: u64| seconds(bytes as f64 * share / rate.max(1) as f64);
        // Changed blocks are sent while the comparison continues.
        let compare = seconds(self.base_bytes as f64 / COMPARED_BYTES_PER_SECOND as f64);
        let changed = self.base_bytes - self.saved_bytes();
        Self::OVERHEAD + compare.max(send(changed)) + send(self.bytes() - changed)
    }
}

/// Rounds to milliseconds, and limits the result so that sums cannot overflow.
fn seconds(seconds: f64) -> Duration {
    Duration::from_millis((seconds * 1000.0).min(1e15) as u64)
}
