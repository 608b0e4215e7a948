//! The time or traffic that one charge has collected in each month.

use drover_proto::store::v1::{Charge, ChargeTerms, TimeSpan};
use drover_proto::v1::ChargeItem;
use drover_types::Month;

use super::clock::Clock;
use crate::model::ChargeRecord;

/// The spans of one charge that can be corrected after a wrong clock.
const RECENT_MAX: usize = 32;

/// Whether the charge counts bytes instead of time.
pub(super) fn counts_bytes(terms: &ChargeTerms) -> bool {
    terms.item() == ChargeItem::Traffic && terms.quantity == 0
}

/// The record's charge with these terms, which is added if there is none.
pub(super) fn charge_with(record: &mut ChargeRecord, terms: ChargeTerms) -> &mut Charge {
    let terms = Some(terms);
    let index =
        record.charges.iter().position(|charge| charge.terms == terms).unwrap_or_else(|| {
            record.charges.push(Charge { terms, ..Charge::default() });
            record.charges.len() - 1
        });
    &mut record.charges[index]
}

/// The milliseconds, or bytes of traffic, that a charge has in a month up to this time, with their
/// dates if those are known.
pub(super) fn used(charge: &Charge, month: Month, until_ms: i64) -> (u64, Option<TimeSpan>) {
    let closed = charge.accrued.get(&month.0).copied().unwrap_or_default();
    let dates = charge.dates.get(&month.0).copied();
    match open_span(charge, until_ms).and_then(|span| part_in(span, month)) {
        Some(open) => (closed.saturating_add(length(open)), extended(closed, dates, open)),
        None => (closed, dates),
    }
}

pub(super) fn close(charge: &mut Charge, until_ms: i64, clock: &Clock) {
    let Some(span) = open_span(charge, until_ms) else { return };
    charge.since_ms = 0;
    add_time(charge, span);
    charge.recent.push(span);
    let kept = if clock.is_revocable() { RECENT_MAX } else { 0 };
    charge.recent.drain(..charge.recent.len().saturating_sub(kept));
}

/// Adds time or traffic within one month.
pub(super) fn add(charge: &mut Charge, span: TimeSpan, amount: u64) {
    let month = Month::at(span.start_ms).0;
    let accrued = charge.accrued.entry(month).or_default();
    let dates = extended(*accrued, charge.dates.get(&month).copied(), span);
    charge.dates.extend(dates.map(|dates| (month, dates)));
    *accrued = accrued.saturating_add(amount);
}

/// Forgets the months before this one.
pub(super) fn forget_before(charge: &mut Charge, month: Month) {
    charge.accrued.retain(|number, amount| *number >= month.0 && *amount > 0);
    charge.dates.retain(|number, _| charge.accrued.contains_key(number));
    if charge.since_ms != 0 {
        charge.since_ms = charge.since_ms.max(month.span_ms().start);
    }
}

/// Undoes the effect of a clock that was ahead.
pub(super) fn rewind(charge: &mut Charge, now_ms: i64, corrected: impl Fn(i64) -> i64) {
    let recent = std::mem::take(&mut charge.recent);
    for (month, part) in recent.iter().flat_map(|span| parts(*span)) {
        charge.accrued.entry(month.0).and_modify(|ms| *ms = ms.saturating_sub(length(part)));
    }
    let future = charge.accrued.split_off(&(Month::at(now_ms).0 + 1));
    charge.accrued.retain(|_, amount| *amount > 0);
    charge.dates.retain(|month, _| charge.accrued.contains_key(month));
    let moved = |span: TimeSpan| {
        let start_ms = corrected(span.start_ms);
        TimeSpan { start_ms, end_ms: corrected(span.end_ms).max(start_ms + 1) }
    };
    charge.dates.values_mut().for_each(|dates| *dates = moved(*dates));
    for span in recent.into_iter().map(moved) {
        add_time(charge, span);
        charge.recent.push(span);
    }
    if charge.terms.as_ref().is_some_and(counts_bytes) {
        let now = TimeSpan { start_ms: now_ms, end_ms: now_ms };
        future.into_values().for_each(|bytes| add(charge, now, bytes));
    }
    if charge.since_ms != 0 {
        charge.since_ms = corrected(charge.since_ms);
    }
}

fn open_span(charge: &Charge, until_ms: i64) -> Option<TimeSpan> {
    // The first hour starts with the charge.
    let (start_ms, end_ms) = (charge.since_ms, until_ms.max(charge.since_ms + 1));
    (start_ms != 0).then_some(TimeSpan { start_ms, end_ms })
}

fn add_time(charge: &mut Charge, span: TimeSpan) {
    parts(span).for_each(|(_, part)| add(charge, part, length(part)));
}

/// The dates of an amount, extended by a span. Amounts that 0.4.0 has recorded have none.
fn extended(amount: u64, dates: Option<TimeSpan>, span: TimeSpan) -> Option<TimeSpan> {
    let dates = if amount == 0 { span } else { dates? };
    let (start_ms, end_ms) = (dates.start_ms.min(span.start_ms), dates.end_ms.max(span.end_ms));
    Some(TimeSpan { start_ms, end_ms })
}

fn parts(span: TimeSpan) -> impl Iterator<Item = (Month, TimeSpan)> {
    let months = (Month::at(span.start_ms).0..=Month::at(span.end_ms).0).map(Month);
    months.filter_map(move |month| Some((month, part_in(span, month)?)))
}

fn part_in(span: TimeSpan, month: Month) -> Option<TimeSpan> {
    let month = month.span_ms();
    let (start_ms, end_ms) = (span.start_ms.max(month.start), span.end_ms.min(month.end));
    (start_ms < end_ms).then_some(TimeSpan { start_ms, end_ms })
}

fn length(span: TimeSpan) -> u64 {
    span.end_ms.abs_diff(span.start_ms)
}
