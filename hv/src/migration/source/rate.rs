//! Keeps the copy within its bandwidth, and slows a guest that writes faster than that.

use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use drover_copy::Pacer;

use super::super::policy::{self, CopyProgress};
use super::super::wire::{EXTENTS_NONE, MessageKind};
use super::super::{IDLE_TIMEOUT, MigrationError, keepalive};
use super::{PACE_MAX, SourceSession};

/// The destination sends RATE only in response to a message on the first connection.
const RATE_POLL: Duration = Duration::from_millis(100);
/// Messages are compressed for this long after the bandwidth limit has delayed one.
const PACED_TIME: Duration = Duration::from_millis(20);
/// The least that a paced guest may write in a round.
const BACKLOG_BYTES_MIN: u64 = 128 << 10;

/// The use of the bandwidth.
pub(super) struct RateState {
    pacer: Pacer,
    /// The bytes after compression that the pacer has counted.
    counted: u64,
    /// When the limit last delayed the copy.
    delayed: Option<Instant>,
    /// The value in the last RATE.
    pub(super) destination: u64,
    /// The bytes before compression at the start of this round.
    pub(super) round_start: u64,
    /// The bytes of this round after compression: all, and those sent with a partial share.
    round_bytes: [u64; 2],
    /// The rounds in which the migration waited for the whole budget. They count towards no limit.
    pub(super) waiting_rounds: u32,
}

impl RateState {
    pub(super) fn new() -> Self {
        Self {
            pacer: Pacer::new(Instant::now()),
            counted: 0,
            delayed: None,
            destination: 0,
            round_start: 0,
            round_bytes: [0; 2],
            waiting_rounds: 0,
        }
    }
}

/// The measures against a guest that writes too fast, and since when they apply.
#[derive(Default)]
pub(super) struct Brakes {
    /// The vCPU throttle, in percent.
    percent: u32,
    throttled: Option<Instant>,
    writes_paced: Option<Instant>,
}

impl SourceSession<'_, '_> {
    /// The bytes sent so far, after compression.
    pub(super) fn wire_bytes(&self) -> u64 {
        self.totals.bytes - self.compression.saved_bytes.load(Relaxed)
    }

    /// Starts a pre-copy round. Unused bandwidth is not carried over, as it would distort its rate.
    pub(super) fn begin_round(&mut self) {
        self.rate.pacer = Pacer::new(Instant::now());
        self.rate.counted = self.wire_bytes();
        (self.rate.round_start, self.rate.round_bytes) = (self.totals.bytes, [0; 2]);
        self.limit_writes();
    }

    /// Handles the destination's messages, and waits as long as the bandwidth limits demand.
    pub(super) fn pace(&mut self) -> Result<(), MigrationError> {
        self.priority.end_in_time();
        loop {
            while self.link()?.is_readable() {
                self.receive_notice(MessageKind::RoundAck, IDLE_TIMEOUT)?;
            }
            if self.extensions.rate && self.link()?.idle_for() >= RATE_POLL {
                self.link()?.send(MessageKind::Disk, &EXTENTS_NONE)?;
            }
            keepalive::send_if_idle(self.link()?)?;
            self.limit_writes();
            let delay = self.delay();
            if delay.is_zero() {
                return Ok(());
            }
            if self.control.is_cancelled() {
                return Err(MigrationError::Cancelled);
            }
            self.control.wait(delay.min(PACE_MAX));
        }
    }

    /// Counts what was sent since the last call, and returns how long to wait for it.
    fn delay(&mut self) -> Duration {
        let (share, sent, now) = (self.control.pacing.share(), self.wire_bytes(), Instant::now());
        let state = &mut self.rate;
        // Queued messages count in full until they are compressed.
        let added = sent.wrapping_sub(std::mem::replace(&mut state.counted, sent)).cast_signed();
        state.pacer.count(added);
        for bytes in &mut state.round_bytes[..1 + usize::from(share.is_partial)] {
            *bytes = bytes.saturating_add_signed(added);
        }
        let limits = [self.config.limits.bandwidth_max, share.bytes_per_second, state.destination];
        let limit = limits.into_iter().filter(|limit| *limit > 0).min().unwrap_or(0);
        let delay = state.pacer.delay(limit, now);
        if !delay.is_zero() {
            state.delayed = Some(now + delay.min(PACE_MAX));
        }
        let is_paced = state.delayed.is_some_and(|until| now < until + PACED_TIME);
        self.compression.is_paced.store(is_paced, Relaxed);
        delay
    }

    /// After a memory round, takes the next measure if the remainder has not shrunk: first the node's
    /// whole budget, then pacing of disk writes if they dominate, and last throttling of the vCPUs.
    pub(super) fn apply_brakes(&mut self, progress: &CopyProgress, disk_bytes: u64) {
        let percent = policy::slow_down(self.brakes.percent, progress, &self.config.limits);
        if percent == self.brakes.percent {
            return;
        }
        self.control.pacing.set_urgent();
        let [all, partial] = self.rate.round_bytes;
        if partial > all / 4 {
            self.rate.waiting_rounds += 1;
        } else if disk_bytes > progress.remaining / 2 && self.brakes.writes_paced.is_none() {
            tracing::info!("pacing the guest's disk writes: they are faster than the copy");
            self.brakes.writes_paced = Some(Instant::now());
        } else {
            tracing::info!(
                percent,
                "throttling the guest's vCPUs: it dirties memory faster than it can be sent"
            );
            self.vm.slow_down(percent);
            self.brakes.percent = percent;
            self.brakes.throttled.get_or_insert_with(Instant::now);
            self.report.throttle_percent = percent;
        }
    }

    /// Lets a paced guest write half of what this round has sent, so that the next is half as long.
    fn limit_writes(&self) {
        if self.brakes.writes_paced.is_some() {
            let sent = self.totals.bytes - self.rate.round_start;
            self.disks.limit_backlog((sent / 2).max(BACKLOG_BYTES_MIN));
        }
    }

    /// Updates the report's times, which end with the pause.
    pub(super) fn count_braking(&mut self) {
        let end = self.pause.as_ref().map_or_else(Instant::now, |pause| pause.start);
        let micros = |since: Option<Instant>| since.map_or(0, |at| (end - at).as_micros() as u64);
        self.report.throttled_us = micros(self.brakes.throttled);
        self.report.writes_paced_us = micros(self.brakes.writes_paced);
    }
}
