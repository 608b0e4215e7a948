//! Keeps a sender within a rate that may change at any time.

use std::time::{Duration, Instant};

/// The unused time that a sender may make up for, for example after a slow read.
const CREDIT_MAX: Duration = Duration::from_millis(100);

/// A token bucket that may be overdrawn.
#[derive(Debug)]
pub struct Pacer {
    /// Bytes that were sent ahead of the rate. Negative after a pause.
    debt: f64,
    updated: Instant,
}

impl Pacer {
    /// Starts without credit.
    #[must_use]
    pub fn new(now: Instant) -> Self {
        Self { debt: 0.0, updated: now }
    }

    /// Counts sent bytes. A negative number corrects an earlier count.
    pub fn count(&mut self, bytes: i64) {
        self.debt += bytes as f64;
    }

    /// How long to wait before sending more, at this rate. A rate of 0 is unlimited.
    pub fn delay(&mut self, bytes_per_second: u64, now: Instant) -> Duration {
        let elapsed = now.saturating_duration_since(std::mem::replace(&mut self.updated, now));
        if bytes_per_second == 0 {
            self.debt = 0.0;
            return Duration::ZERO;
        }
        let rate = bytes_per_second as f64;
        self.debt =
            (self.debt - rate * elapsed.as_secs_f64()).max(-rate * CREDIT_MAX.as_secs_f64());
        Duration::from_secs_f64(self.debt.max(0.0) / rate)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_new_rate_applies_to_the_remaining_debt_and_idle_time_is_not_saved_up() {
        let (start, second) = (Instant::now(), Duration::from_secs(1));
        let mut pacer = Pacer::new(start);
        pacer.count(5000);
        assert_eq!(pacer.delay(1000, start + second), 4 * second);
        assert_eq!(pacer.delay(4000, start + second), second);
        assert_eq!(pacer.delay(1000, start + 100 * second), Duration::ZERO);
        pacer.count(1100);
        assert_eq!(pacer.delay(1000, start + 100 * second), second);
    }
}
