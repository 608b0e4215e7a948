//! The cluster clock, which measures deadlines across changes of leader.
//!
//! Wall clocks can jump and differ between members by hours, so one leader's wall-clock deadline is
//! meaningless to the next. Rows therefore use a replicated clock that counts milliseconds from 0
//! and never goes back:
//!
//! - The leader stores it in a [`ClockRecord`] while any deadline is pending.
//! - Every member advances the last stored value with its own monotonic clock. The next leader lags
//!   by at most the replication delay, and is never ahead.
//! - A process that restarts loses the time between the last write and its start. This only extends
//!   deadlines. Each new leader stores the clock when it resumes operations, so they end however
//!   often the leader changes (I3).
//!
//! Wall time is stored only for display and for version 0.1.0. Rows written by 0.1.0 have no
//! cluster time, so their timeouts restart when a leader first sees them.

use super::context::{Context, Step};
use super::time::millis;
use crate::model::{ClockRecord, OperationRecord, is_active};
use crate::store::Txn;

/// The write interval while a deadline is pending. A restart loses at most this much time.
const WRITE_EVERY_MS: i64 = 5_000;
/// The write interval of an idle cluster.
const WRITE_IDLE_EVERY_MS: i64 = 10 * 60_000;

/// One member's reading of the cluster's clock.
#[derive(Clone, Copy, Debug, Default)]
pub struct ClusterClock {
    /// The last stored value, and the monotonic time when it was read.
    seen: Option<(i64, u64)>,
}

impl ClusterClock {
    /// The current cluster time, or 0 until the stored value has been read.
    #[must_use]
    pub fn now_ms(&self, mono_ms: u64) -> i64 {
        let Some((clock_ms, seen_mono_ms)) = self.seen else { return 0 };
        clock_ms.saturating_add_unsigned(mono_ms.saturating_sub(seen_mono_ms))
    }

    /// Advances to the stored value if that is ahead.
    pub fn see(&mut self, stored_ms: i64, mono_ms: u64) {
        if stored_ms > self.now_ms(mono_ms) {
            self.seen = Some((stored_ms, mono_ms));
        }
    }
}

/// Persists the clock if the write interval has elapsed.
pub(crate) fn step(cx: &Context<'_>) -> Option<Step> {
    let waits = !cx.world.operations.is_empty()
        || !cx.world.garbage.is_empty()
        || cx.world.with_forwarders().next().is_some()
        || cx
            .world
            .one_node_networks()
            .any(|row| row.value.subnet_move.is_some() || !row.value.forwarders.is_empty())
        || cx
            .world
            .unsettled()
            .any(|id| cx.world.domains.get(id).is_some_and(|row| row.value.migration.is_some()));
    let every_ms = if waits { WRITE_EVERY_MS } else { WRITE_IDLE_EVERY_MS };
    let due = cx.world.clock_ms == 0 || cx.clock_ms() - cx.world.clock_ms >= every_ms;
    due.then(|| Step { subject: "clock".into(), txn: Txn::new().term_is(cx.term).put(&record(cx)) })
}

/// A record of the current cluster time.
pub(crate) fn record(cx: &Context<'_>) -> ClockRecord {
    ClockRecord { clock_ms: cx.clock_ms().max(1) }
}

/// Sets the cluster-clock deadline of an operation written by a release that used only wall time.
/// The creation time and deadline come from the same clock, so their difference is the timeout.
pub(crate) fn adopt(cx: &Context<'_>, operation: &mut OperationRecord) {
    if operation.deadline_clock_ms != 0 || !is_active(operation) {
        return;
    }
    let times = operation.create_time.as_ref().zip(operation.deadline.as_ref());
    if let Some((create, deadline)) = times {
        let wait_ms = (millis(deadline) - millis(create)).max(0);
        operation.deadline_clock_ms = cx.clock_ms().max(1).saturating_add(wait_ms);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clock_advances_monotonically_from_stored_value() {
        let mut clock = ClusterClock::default();
        // The cluster clock is independent of process uptime.
        assert_eq!(clock.now_ms(5_000_000), 0);
        clock.see(700, 5_000_000);
        assert_eq!(clock.now_ms(5_000_300), 1_000);
        clock.see(900, 5_000_300);
        assert_eq!(clock.now_ms(5_000_300), 1_000);
        clock.see(1_200, 5_000_300);
        assert_eq!(clock.now_ms(5_000_400), 1_300);
    }
}
