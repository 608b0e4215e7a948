//! Convergence policy: pure functions that decide when to end pre-copy and pause the guest.
//!
//! Pre-copy ends when the remaining data can be sent within the downtime target at the measured
//! rate *and* another round would not reduce it much: rounds are cheap by then, while customers
//! notice downtime. If a limit on rounds, bytes or time is reached first, the guest still migrates
//! if the remainder fits in four times the target, because an operator who drains a node prefers
//! longer downtime to a failure. Otherwise the migration fails and the guest stays on the source.
//!
//! Disks take longest and are copied first, in rounds, until the remainder is small or stops
//! shrinking. Memory follows. Blocks written in the meantime are sent in the memory rounds and
//! count towards the same target and limits.
//!
//! A guest that dirties memory faster than it is sent would never converge. If rounds stop
//! shrinking even with the node's whole bandwidth and paced disk writes, its vCPUs are throttled in
//! steps until they shrink again: see [`slow_down`].
//!
//! Throttling keeps one busy database from blocking a drain, and harms a guest less than a long
//! pause.

use std::time::Duration;

use drover_types::{FieldError, MigrationLimits, MigrationRequest};

use crate::migratable::SLOWDOWN_MAX;

/// Maximum number of disk-only rounds, and the divisor of `rounds_max` that also caps them.
const DISK_ROUNDS_MAX: u32 = 8;
const DISK_ROUNDS_DIVISOR: u32 = 2;
/// Disk-only rounds end once the remainder can be sent in this time.
const DISK_REMAINDER_TIME: Duration = Duration::from_secs(1);
/// Downtime reserved for pausing, device state and the hand-over. Capped at half of the target.
const STATE_TIME: Duration = Duration::from_millis(20);
/// Maximum downtime once a limit is reached, as a multiple of the downtime target.
const PAUSE_AT_LIMIT_FACTOR: u32 = 4;
/// A remainder of at most this size is not worth another round.
const SMALL_BYTES: u64 = 256 << 10;
/// Minimum size of a round for measuring the transfer rate.
const RATE_SAMPLE_BYTES: u64 = 256 << 10;

/// Validates the requested limits. Fields that are 0 or absent get their default.
///
/// # Errors
/// Fails if a limit is out of range.
pub fn limits(
    request: Option<&drover_proto::v1::MigrationLimits>,
    memory_bytes: u64,
    disk_bytes: u64,
) -> Result<MigrationLimits, FieldError> {
    let request = request.copied().unwrap_or_default();
    let duration = |field: &str, value: Option<prost_types::Duration>| {
        let value = value.unwrap_or_default();
        Duration::try_from(value)
            .map_err(|_| FieldError::new(field, format!("{value:?}"), "a non-negative duration"))
    };
    let request = MigrationRequest {
        downtime: duration("limits.downtime", request.downtime)?,
        rounds_max: request.rounds_max,
        bytes_max: request.bytes_max,
        total_time: duration("limits.total_time", request.total_time)?,
        bandwidth_max: request.bandwidth_max,
        no_throttle: request.no_throttle,
    };
    MigrationLimits::new(request, memory_bytes, disk_bytes)
        .map_err(|error| FieldError { field: format!("limits.{}", error.field), ..error })
}

/// Pre-copy progress after a round.
#[derive(Debug, Clone, Copy, Default)]
pub struct CopyProgress {
    /// Rounds so far.
    pub rounds: u32,
    /// Bytes of dirty pages and blocks that remain to be sent.
    pub remaining: u64,
    /// The bytes that remained after the previous round, if any.
    pub remaining_before: Option<u64>,
    /// Bytes sent so far.
    pub sent: u64,
    /// Time since the start.
    pub elapsed: Duration,
    /// The measured rate in bytes per second.
    pub rate: u64,
    /// The time needed to read the dirty log, which the pause includes. It grows with memory size.
    pub log_time: Duration,
}

/// Why the copy ends.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StopReason {
    /// The remainder can be sent within the downtime target.
    Converged,
    /// The round limit is reached.
    Rounds,
    /// The limit on bytes is reached.
    Bytes,
    /// The limit on time is reached.
    Time,
}

impl StopReason {
    /// The value of `MigrationReport.stop_reason`.
    pub fn name(self) -> &'static str {
        match self {
            Self::Converged => "CONVERGED",
            Self::Rounds => "ROUNDS",
            Self::Bytes => "BYTES",
            Self::Time => "TIME",
        }
    }
}

/// The next step after a memory round.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Decision {
    /// Run another round.
    Copy,
    /// Pause the guest, for this reason.
    SwitchOver(StopReason),
    /// Fail: this limit is reached, and too much is left.
    GiveUp(StopReason),
}

/// The next step after a disk round.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DiskDecision {
    /// Run another disk-only round.
    Copy,
    /// Copy memory; the rest of the disks is sent along with it.
    Memory,
    /// Fail: this limit is reached.
    GiveUp(StopReason),
}

/// Chooses the next step after a disk-only round.
pub fn decide_disks(progress: &CopyProgress, limits: &MigrationLimits) -> DiskDecision {
    if let Some(stop @ (StopReason::Bytes | StopReason::Time)) = limit_reached(progress, limits) {
        return DiskDecision::GiveUp(stop);
    }
    let rounds_max = DISK_ROUNDS_MAX.min(limits.rounds_max / DISK_ROUNDS_DIVISOR);
    let small = progress.remaining <= bytes_in(DISK_REMAINDER_TIME, progress.rate);
    if progress.rounds >= rounds_max || small || !shrinks(progress) {
        DiskDecision::Memory
    } else {
        DiskDecision::Copy
    }
}

/// Whether the remainder is less than three quarters of the previous round's.
fn shrinks(progress: &CopyProgress) -> bool {
    progress.remaining_before.is_none_or(|before| progress.remaining < before / 4 * 3)
}

/// Returns the vCPU throttle percentage for the next round, given the current `percent`.
///
/// The remainder shrinks once the guest dirties memory more slowly than it is sent. Each step aims
/// to cut the remainder to a quarter, based on the measured dirty rate, which is an underestimate
/// if all memory was dirtied. One step leaves a vCPU at least a quarter of its previous CPU time.
pub fn slow_down(percent: u32, progress: &CopyProgress, limits: &MigrationLimits) -> u32 {
    let before = progress.remaining_before.unwrap_or(0);
    if limits.no_throttle || before == 0 || shrinks(progress) || fits(progress, limits) {
        return percent;
    }
    let share = u64::from(100 - percent.min(SLOWDOWN_MAX));
    let wanted = u128::from(share) * u128::from(before) / (4 * u128::from(progress.remaining));
    let wanted = u64::try_from(wanted).unwrap_or(share).clamp(share / 4, share).max(1);
    SLOWDOWN_MAX.min(100 - wanted as u32)
}

/// Whether the remainder can be sent within the downtime target.
fn fits(progress: &CopyProgress, limits: &MigrationLimits) -> bool {
    let reserved = STATE_TIME + progress.log_time;
    let copy_budget = limits.downtime.saturating_sub(reserved).max(limits.downtime / 2);
    progress.remaining <= bytes_in(copy_budget, progress.rate)
}

/// Chooses the next step after a memory round.
pub fn decide(progress: &CopyProgress, limits: &MigrationLimits) -> Decision {
    let over = limit_reached(progress, limits);
    if fits(progress, limits) {
        let small = progress.remaining <= SMALL_BYTES;
        return if small || !shrinks(progress) || over.is_some() {
            Decision::SwitchOver(StopReason::Converged)
        } else {
            Decision::Copy
        };
    }
    match over {
        None => Decision::Copy,
        Some(stop)
            if progress.remaining
                <= bytes_in(limits.downtime * PAUSE_AT_LIMIT_FACTOR, progress.rate) =>
        {
            Decision::SwitchOver(stop)
        }
        Some(stop) => Decision::GiveUp(stop),
    }
}

fn limit_reached(progress: &CopyProgress, limits: &MigrationLimits) -> Option<StopReason> {
    if progress.sent.saturating_add(progress.remaining) > limits.bytes_max {
        Some(StopReason::Bytes)
    } else if progress.elapsed >= limits.total_time {
        Some(StopReason::Time)
    } else if progress.rounds + 1 >= limits.rounds_max {
        Some(StopReason::Rounds)
    } else {
        None
    }
}

/// How many bytes can be sent in this time.
fn bytes_in(time: Duration, rate: u64) -> u64 {
    u64::try_from(time.as_micros() * u128::from(rate) / 1_000_000).unwrap_or(u64::MAX)
}

/// Updates the rate estimate after a round. Rounds too small to measure leave it unchanged.
pub fn rate_after(rate: u64, bytes: u64, time: Duration) -> u64 {
    let micros = time.as_micros().max(1);
    if bytes < RATE_SAMPLE_BYTES && rate != 0 {
        return rate;
    }
    u64::try_from(u128::from(bytes) * 1_000_000 / micros).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn defaults() -> MigrationLimits {
        limits(None, 128 << 20, 0).unwrap()
    }

    fn after(rounds: u32, remaining: u64, before: Option<u64>) -> CopyProgress {
        CopyProgress {
            rounds,
            remaining,
            remaining_before: before,
            sent: 50 << 20,
            elapsed: Duration::from_secs(1),
            rate: 100 << 20,
            log_time: Duration::ZERO,
        }
    }

    #[test]
    fn reading_the_dirty_log_counts_towards_the_downtime() {
        let small_guest = after(3, 7 << 20, Some(7 << 20));
        assert_eq!(decide(&small_guest, &defaults()), Decision::SwitchOver(StopReason::Converged));
        let large_guest = CopyProgress { log_time: Duration::from_millis(15), ..small_guest };
        assert_eq!(decide(&large_guest, &defaults()), Decision::Copy);
    }

    #[test]
    fn it_stops_when_the_rest_fits_and_does_not_shrink() {
        // 80 ms at 100 MiB/s are 8 MiB.
        assert_eq!(decide(&after(1, 20 << 20, None), &defaults()), Decision::Copy);
        assert_eq!(decide(&after(2, 6 << 20, Some(20 << 20)), &defaults()), Decision::Copy);
        assert_eq!(decide(&after(3, 2 << 20, Some(6 << 20)), &defaults()), Decision::Copy);
        assert_eq!(
            decide(&after(4, 2 << 20, Some(2 << 20)), &defaults()),
            Decision::SwitchOver(StopReason::Converged)
        );
        assert_eq!(
            decide(&after(1, 0, None), &defaults()),
            Decision::SwitchOver(StopReason::Converged)
        );
        assert_eq!(
            decide(&after(1, 4096, None), &defaults()),
            Decision::SwitchOver(StopReason::Converged)
        );
    }

    #[test]
    fn a_limit_gives_up_rather_than_pausing_for_long() {
        // 400 ms at 100 MiB/s are 40 MiB.
        let much = 60 << 20;
        let limits = MigrationLimits { rounds_max: 5, ..defaults() };
        assert_eq!(
            decide(&after(4, much, Some(much)), &limits),
            Decision::GiveUp(StopReason::Rounds)
        );
        let mut progress = after(1, much, None);
        progress.sent = limits.bytes_max;
        assert_eq!(decide(&progress, &limits), Decision::GiveUp(StopReason::Bytes));
        progress.sent = 0;
        progress.elapsed = limits.total_time;
        assert_eq!(decide(&progress, &limits), Decision::GiveUp(StopReason::Time));
        let some = CopyProgress { remaining: 30 << 20, ..after(4, 0, Some(30 << 20)) };
        assert_eq!(decide(&some, &limits), Decision::SwitchOver(StopReason::Rounds));
        // A remainder within the downtime target converges even at the limit.
        assert_eq!(
            decide(&after(4, 2 << 20, Some(4 << 20)), &limits),
            Decision::SwitchOver(StopReason::Converged)
        );
    }

    /// A guest is throttled just enough to converge within the default limits, whatever its dirty
    /// rate.
    #[test]
    fn throttling_makes_a_busy_guest_converge() {
        let (memory, limits) = (128 << 20, defaults());
        // `speed` is the dirty rate as a multiple of the transfer rate.
        for (speed, enough) in [(0.5, 0), (1.5, 90), (30.0, 99), (50.0, 99)] {
            let (mut percent, mut sent, mut left, mut before) = (0, 0, memory, None);
            for rounds in 1.. {
                sent += left;
                let written = left as f64 * speed * f64::from(100 - percent) / 100.0;
                left = memory.min(written as u64);
                let progress = CopyProgress { sent, ..after(rounds, left, before) };
                match decide(&progress, &limits) {
                    Decision::Copy => percent = slow_down(percent, &progress, &limits),
                    Decision::SwitchOver(_) => break,
                    Decision::GiveUp(why) => {
                        panic!("{speed}: {why:?} with {left} left at {percent} %")
                    }
                }
                before = Some(left);
            }
            assert!(percent <= enough, "{speed}: {percent} %");
            assert_eq!(percent == 0, speed < 1.0);
        }
        let busy = after(2, memory, Some(memory));
        let never = MigrationLimits { no_throttle: true, ..limits };
        assert_eq!(slow_down(0, &busy, &never), 0);
        assert_eq!(slow_down(99, &busy, &limits), 99);
    }

    /// Pre-copy terminates for any dirty rate.
    #[test]
    fn pre_copy_always_terminates() {
        let limits = defaults();
        for remaining in [0, 4096, 1 << 20, 9 << 20, 128 << 20] {
            let mut before = None;
            let rounds = (1..).find(|rounds| {
                let progress = CopyProgress { sent: 0, ..after(*rounds, remaining, before) };
                before = Some(remaining * 2);
                decide(&progress, &limits) != Decision::Copy
            });
            assert!(rounds.unwrap() < limits.rounds_max);
        }
    }

    #[test]
    fn limit_errors_state_the_accepted_range() {
        let ask =
            |rounds_max| drover_proto::v1::MigrationLimits { rounds_max, ..Default::default() };
        assert_eq!(super::limits(Some(&ask(7)), 1, 0).unwrap().rounds_max, 7);
        assert_eq!(
            super::limits(Some(&ask(1001)), 1, 0).unwrap_err(),
            FieldError::new("limits.rounds_max", 1001, "0 to 1000; 0 means 30")
        );
        let downtime = Some(prost_types::Duration { seconds: 11, nanos: 0 });
        let ask = drover_proto::v1::MigrationLimits { downtime, ..Default::default() };
        assert_eq!(super::limits(Some(&ask), 1, 0).unwrap_err().field, "limits.downtime");
        let downtime = Some(prost_types::Duration { seconds: -1, nanos: 0 });
        let ask = drover_proto::v1::MigrationLimits { downtime, ..Default::default() };
        assert_eq!(super::limits(Some(&ask), 1, 0).unwrap_err().field, "limits.downtime");
    }

    /// Disk-only rounds end when they stop making progress or reach a limit.
    #[test]
    fn disk_rounds_end_when_they_stop_making_progress() {
        let limits = defaults();
        let much = 4 << 30;
        let first = CopyProgress { sent: 0, ..after(1, much, None) };
        let limits = MigrationLimits { bytes_max: u64::MAX, ..limits };
        assert_eq!(decide_disks(&first, &limits), DiskDecision::Copy);
        let less =
            CopyProgress { rounds: 2, remaining: much / 2, remaining_before: Some(much), ..first };
        assert_eq!(decide_disks(&less, &limits), DiskDecision::Copy);
        let same = CopyProgress { remaining: much / 10 * 9, ..less };
        assert_eq!(decide_disks(&same, &limits), DiskDecision::Memory);
        // A second at 100 MiB/s.
        let little = CopyProgress { remaining: 100 << 20, ..first };
        assert_eq!(decide_disks(&little, &limits), DiskDecision::Memory);
        let many = CopyProgress { rounds: DISK_ROUNDS_MAX, ..less };
        assert_eq!(decide_disks(&many, &limits), DiskDecision::Memory);
        let few = MigrationLimits { rounds_max: 2, ..limits };
        assert_eq!(decide_disks(&first, &few), DiskDecision::Memory, "a pass is left for memory");
        let late = CopyProgress { elapsed: limits.total_time, ..first };
        assert_eq!(decide_disks(&late, &limits), DiskDecision::GiveUp(StopReason::Time));
        let bytes = MigrationLimits { bytes_max: much - 1, ..limits };
        assert_eq!(decide_disks(&first, &bytes), DiskDecision::GiveUp(StopReason::Bytes));
    }

    /// The default time grows with the disks.
    #[test]
    fn limits_grow_with_the_disks() {
        let disk_bytes = 100 << 30;
        let limits = super::limits(None, 1 << 30, disk_bytes).unwrap();
        assert_eq!(limits.total_time, Duration::from_secs(600 + 10342));
        assert_eq!(limits.bytes_max, 8 * (101 << 30));
        let ask = |bandwidth_max, seconds| drover_proto::v1::MigrationLimits {
            bandwidth_max,
            total_time: Some(prost_types::Duration { seconds, nanos: 0 }),
            ..Default::default()
        };
        let slow = super::limits(Some(&ask(5 << 20, 0)), 1 << 30, disk_bytes).unwrap();
        assert_eq!(slow.total_time, Duration::from_secs(600 + 20684));
        let said = super::limits(Some(&ask(0, 9)), 1 << 30, disk_bytes).unwrap();
        assert_eq!(said.total_time, Duration::from_secs(9));
        let huge = super::limits(None, 1 << 30, 1 << 50).unwrap();
        assert_eq!(huge.total_time, MigrationLimits::TOTAL_TIME_MAX);
    }

    #[test]
    fn small_rounds_do_not_change_the_rate() {
        assert_eq!(rate_after(0, 4096, Duration::from_secs(1)), 4096);
        assert_eq!(rate_after(1000, 4096, Duration::from_secs(1)), 1000);
        assert_eq!(rate_after(1000, 1 << 20, Duration::from_secs(1)), 1 << 20);
    }
}
