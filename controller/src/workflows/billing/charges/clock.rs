//! The time by which charges accrue, and the first month that is not complete.
//!
//! Three clocks vote: the leader's wall clock, the median of the nodes' clocks, and the cluster clock
//! with a stored offset. The median of the three applies, so one wrong clock has no effect.
//!
//! When the wall clocks agree on a later time, the cluster clock has a *gap*. That is usually an
//! outage, during which the guests ran and are charged. But on a single machine it can also be a wrong
//! clock, so gaps are kept for a week. If the wall clocks return, the gaps are revoked, and the times
//! that were recorded since are [moved back](Clock::corrected).

use drover_proto::store::v1::{ChargeClock, ClockGap};
use drover_types::Month;

use crate::model::{ClockRecord, LedgerRecord};
use crate::store::{Txn, View};
use crate::workflows::base::context::Context;
use crate::workflows::billing::ledger::{self, CLOSE_DELAY_MS, HOUR_MS};
use crate::workflows::billing::ledger_time;

const DAY_MS: i64 = 24 * HOUR_MS;
/// Clocks agree if they differ by less than this.
pub(super) const TOLERANCE_MS: i64 = 5 * 60_000;
/// A new leader waits this long for a node to confirm a gap.
const NODES_WAIT_MS: u64 = 10 * 60_000;
const GAPS_MAX: usize = 8;
const GAP_KEPT_MS: i64 = 7 * DAY_MS;
/// After a gap of more than a day, no month is completed for this long.
const GAP_DOUBT_MS: i64 = HOUR_MS;
/// A step back that no gap explains is followed after this long, if a time zone could explain it.
const STEP_BACK_WAIT_MS: i64 = 3 * DAY_MS;
const STEP_BACK_MAX_MS: i64 = 15 * HOUR_MS;

/// One reading of the clock.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Clock {
    pub now_ms: i64,
    /// Statements of earlier months never change.
    pub open_month: Month,
    /// False while a new leader waits for the nodes. `now_ms` may then be too early.
    pub is_confirmed: bool,
    /// The time of the state from which the cluster was restored, until all rows are corrected for it.
    pub(super) restored_ms: Option<i64>,
    revoked: Vec<ClockGap>,
    /// The record to store.
    next: ChargeClock,
    stored: Option<ChargeClock>,
}

impl Clock {
    pub(crate) fn read(cx: &Context<'_>, view: &View) -> Self {
        let ledger = ledger::state(view, cx.now);
        let wall_ms = ledger_time::trusted(cx, view).now.wall_ms;
        let stored = ledger.charge_clock.clone();
        let mut next = stored.clone().unwrap_or_default();
        let counted_ms = match &stored {
            Some(stored) => cx.clock_ms() + stored.offset_ms,
            None if ledger.clock_ms == 0 => wall_ms,
            None => by_ledger(&ledger, cx.clock_ms()),
        };
        let agreed_ms = match agree(wall_ms, counted_ms) {
            true => Some(wall_ms),
            false => nodes_ms(cx, wall_ms).map(|nodes_ms| vote(wall_ms, nodes_ms, counted_ms)),
        };
        let (mut now_ms, mut revoked) = (agreed_ms.unwrap_or(counted_ms), Vec::new());
        let behind_since = std::mem::take(&mut next.behind_clock_ms);
        next.gaps.retain(|gap| cx.clock_ms() - gap.clock_ms < GAP_KEPT_MS);
        if stored.is_none() {
            (next.offset_ms, next.open_month) = (now_ms - cx.clock_ms(), Month::at(now_ms).0);
        } else if now_ms - counted_ms >= TOLERANCE_MS {
            next.gaps.push(ClockGap {
                start_ms: counted_ms,
                end_ms: now_ms,
                clock_ms: cx.clock_ms(),
            });
            next.gaps.drain(..next.gaps.len().saturating_sub(GAPS_MAX));
            next.offset_ms = now_ms - cx.clock_ms();
        } else if let step_ms @ TOLERANCE_MS.. = counted_ms - now_ms {
            let has_lasted = behind_since != 0 && cx.clock_ms() - behind_since > STEP_BACK_WAIT_MS;
            revoked = revoke(&mut next.gaps, step_ms);
            if !revoked.is_empty() || has_lasted && step_ms <= STEP_BACK_MAX_MS {
                next.offset_ms = now_ms - cx.clock_ms();
                next.open_month = next.open_month.min(Month::at(now_ms).0);
            } else {
                now_ms = counted_ms;
                next.behind_clock_ms = if behind_since == 0 { cx.clock_ms() } else { behind_since };
            }
        }
        let (open_month, restored_ms) =
            (Month(next.open_month), std::mem::take(&mut next.restored_ms));
        let is_doubtful = |gap: &ClockGap| {
            gap.end_ms - gap.start_ms > DAY_MS && now_ms - gap.end_ms < GAP_DOUBT_MS
        };
        if !next.gaps.iter().any(is_doubtful) {
            // The month's last usage arrives within the same delay as an hour's.
            next.open_month = next.open_month.max(Month::at(now_ms - CLOSE_DELAY_MS).0);
        }
        Self {
            // Small corrections of the wall clock do not reopen a month.
            now_ms: now_ms.max(open_month.span_ms().start),
            open_month,
            is_confirmed: agreed_ms.is_some(),
            restored_ms: Some(restored_ms).filter(|ms| *ms != 0),
            revoked,
            next,
            stored,
        }
    }

    /// Whether every account must be synchronised before [`Self::store`].
    pub(crate) fn corrects_rows(&self) -> bool {
        let is_earlier = |stored: &ChargeClock| self.next.offset_ms < stored.offset_ms;
        self.restored_ms.is_some() || self.stored.as_ref().is_some_and(is_earlier)
    }

    /// Stores a new offset, or completes a month. The ledger's row exists from the first domain on.
    pub(crate) fn store(&self, cx: &Context<'_>, view: &View) -> Txn {
        let is_due = self.is_confirmed && self.stored.as_ref() != Some(&self.next);
        match ledger::row(view).filter(|row| is_due && row.value.charge_clock == self.stored) {
            Some(row) => {
                let charge_clock = Some(self.next.clone());
                let ledger = LedgerRecord { charge_clock, ..row.value.clone() };
                Txn::new().term_is(cx.term).unchanged(&row).put(&ledger)
            }
            None => Txn::new(),
        }
    }

    pub(super) fn offset_ms(&self) -> i64 {
        self.next.offset_ms
    }

    /// Whether the present time may still turn out to be wrong.
    pub(super) fn is_revocable(&self) -> bool {
        !self.next.gaps.is_empty()
    }

    /// The true value of a time in a row that was written with this offset.
    pub(super) fn corrected(&self, time_ms: i64, offset_ms: i64) -> i64 {
        let skipped = |gap: &ClockGap| (time_ms.min(gap.end_ms) - gap.start_ms).max(0);
        let skipped_ms: i64 = self.revoked.iter().map(skipped).sum();
        (time_ms - skipped_ms.min(offset_ms - self.offset_ms())).min(self.now_ms)
    }
}

/// Records the time of a restored state; empty if that has been done.
pub(crate) fn note_restore(view: &View, wall_ms: i64) -> Txn {
    let row = ledger::row(view);
    let clock_ms = view.all::<ClockRecord>().next().map_or(0, |row| row.value.clock_ms);
    let mut ledger = row.clone().map_or_else(|| ledger::new(wall_ms), |row| row.value);
    let estimate_ms = if row.is_some() { by_ledger(&ledger, clock_ms) } else { wall_ms };
    let clock = ledger.charge_clock.get_or_insert_with(|| ChargeClock {
        offset_ms: estimate_ms - clock_ms,
        open_month: Month::at(estimate_ms).0,
        ..ChargeClock::default()
    });
    if clock.restored_ms != 0 {
        return Txn::new();
    }
    // Without a ledger, the state is older than every domain.
    clock.restored_ms = if row.is_some() { clock_ms + clock.offset_ms } else { 1 };
    ledger::replace(Txn::new(), row.as_ref(), &ledger)
}

/// The time within an hour, for a ledger of 0.4.0.
fn by_ledger(ledger: &LedgerRecord, clock_ms: i64) -> i64 {
    let elapsed_ms = if ledger.clock_ms == 0 { 0 } else { clock_ms - ledger.clock_ms };
    ledger.hour * HOUR_MS + elapsed_ms.max(0)
}

fn agree(a_ms: i64, b_ms: i64) -> bool {
    (a_ms - b_ms).abs() < TOLERANCE_MS
}

/// The median, replaced by the leader's or the cluster's more precise time if that agrees with it.
fn vote(wall_ms: i64, nodes_ms: i64, counted_ms: i64) -> i64 {
    let mut all = [wall_ms, nodes_ms, counted_ms];
    all.sort_unstable();
    [wall_ms, counted_ms].into_iter().find(|ms| agree(*ms, all[1])).unwrap_or(all[1])
}

/// The median of the nodes' clocks. The leader's stands in for those that cannot be had.
fn nodes_ms(cx: &Context<'_>, wall_ms: i64) -> Option<i64> {
    let nodes = || cx.observed.nodes.values().filter(|node| node.connected && node.reported);
    let known = nodes().map(|node| node.wall_seconds.saturating_mul(1000)).filter(|ms| *ms > 0);
    let mut all: Vec<_> = known.collect();
    all.sort_unstable();
    let has_waited = cx.now.mono_ms.saturating_sub(cx.leader_since_ms) > NODES_WAIT_MS;
    let is_futile = has_waited || cx.world.nodes.is_empty() || nodes().next().is_some();
    all.get(all.len().saturating_sub(1) / 2).copied().or_else(|| is_futile.then_some(wall_ms))
}

/// Takes this much time from the end of the gaps. Returns nothing if they are too short.
fn revoke(gaps: &mut Vec<ClockGap>, mut step_ms: i64) -> Vec<ClockGap> {
    let length = |gap: &ClockGap| gap.end_ms - gap.start_ms;
    if gaps.iter().map(length).sum::<i64>() + TOLERANCE_MS <= step_ms {
        return Vec::new();
    }
    let mut revoked = Vec::new();
    for gap in gaps.iter_mut().rev() {
        let taken_ms = length(gap).min(step_ms);
        revoked.push(ClockGap { start_ms: gap.end_ms - taken_ms, ..*gap });
        (gap.end_ms, step_ms) = (gap.end_ms - taken_ms, step_ms - taken_ms);
    }
    gaps.retain(|gap| length(gap) >= TOLERANCE_MS);
    revoked
}
