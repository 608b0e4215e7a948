//! Keeps complete statements from changing.
//!
//! A row's lines for a complete month are stored in it before anything else changes the row. Late
//! usage still accrues in its own month. The difference between that month's price and the lines
//! that were billed for it is a correction in the first month that is open.

use drover_proto::store::v1::SettledMonth;
use drover_proto::v1::{ChargeItem, StatementLine};
use drover_types::{Money, Month};

use super::clock::Clock;
use super::lines::{self, millionths};
use super::{KEPT_MONTHS, accrual, own_row};
use crate::model::ChargeRecord;
use crate::store::Versioned;

/// A clock that is 100 days ahead can be trusted for a while, and must not delete an unpaid month.
const STORED_MONTHS: i32 = KEPT_MONTHS + 3;

/// The value of a row that every change begins with: corrected for a wrong clock, with its complete
/// months settled, and without the oldest.
pub(super) fn opened(
    id: String,
    row: Option<&Versioned<ChargeRecord>>,
    clock: &Clock,
) -> ChargeRecord {
    let (open, oldest) = (clock.open_month.0, clock.open_month.0 - STORED_MONTHS);
    let Some(row) = row else {
        return ChargeRecord { id, settled_until: open, ..ChargeRecord::default() };
    };
    let mut record = row.value.clone();
    if record.clock_offset_ms - clock.offset_ms() >= super::clock::TOLERANCE_MS {
        let offset_ms = std::mem::replace(&mut record.clock_offset_ms, clock.offset_ms());
        let corrected = |time_ms| clock.corrected(time_ms, offset_ms);
        record.charges.iter_mut().for_each(|one| accrual::rewind(one, clock.now_ms, corrected));
        own_row::rewind(&mut record, clock, corrected);
        if record.unreachable_since_ms != 0 {
            record.unreachable_since_ms = corrected(record.unreachable_since_ms);
        }
    }
    record.settled.retain(|month, _| *month < open);
    // Release 0.4.0 showed late usage in its own month, so its months need no corrections.
    let is_known = record.settled_until != 0;
    for month in (record.settled_until.max(oldest - KEPT_MONTHS)..open).map(Month) {
        let mut lines = lines::of(&record, month, i64::MAX);
        lines.extend(is_known.then(|| corrections(&record, month)).into_iter().flatten());
        let settled = SettledMonth { lines, ..own_row::heading(&record) };
        record.settled.extend((settled != SettledMonth::default()).then_some((month.0, settled)));
    }
    record.settled_until = open;
    record.settled.retain(|month, _| *month >= oldest);
    record.charges.iter_mut().for_each(|charge| accrual::forget_before(charge, Month(oldest)));
    record
}

/// The lines of an [opened] row in a month's statement, for the use up to this time.
pub(super) fn lines_in(record: &ChargeRecord, month: Month, until_ms: i64) -> Vec<StatementLine> {
    let mut all = match record.settled.get(&month.0) {
        Some(settled) => settled.lines.clone(),
        None if month.0 < record.settled_until => Vec::new(),
        None => lines::of(record, month, until_ms),
    };
    if month.0 == record.settled_until {
        all.extend(corrections(record, month));
    }
    all.extend(own_row::credits(record, month));
    all
}

/// The differences between the prices of the months before `open` and their billed lines.
fn corrections(record: &ChargeRecord, open: Month) -> Vec<StatementLine> {
    let mut all = Vec::new();
    for month in (open.0 - KEPT_MONTHS..open.0).map(Month) {
        let due = lines::of(record, month, i64::MAX);
        let own = record.settled.get(&month.0).map_or(&[][..], |settled| &settled.lines);
        if due.is_empty() && record.settled.is_empty() {
            continue;
        }
        let name = month.to_string();
        let later = record.settled.values().flat_map(|settled| &settled.lines);
        let billed = own.iter().filter(|line| line.corrected_month.is_empty());
        let billed = billed.chain(later.filter(|line| line.corrected_month == name));
        let mut parts: Vec<_> = due.iter().map(|line| (1, line)).collect();
        parts.extend(billed.map(|line| (-1, line)));
        while let Some(&(_, first)) = parts.first() {
            let same: Vec<_> = parts.extract_if(.., |(_, line)| is_same(line, first)).collect();
            all.extend(difference(first, &same, &name));
        }
    }
    all
}

fn is_same(a: &StatementLine, b: &StatementLine) -> bool {
    (a.item, &a.plan, &a.price, a.sold_by_provider)
        == (b.item, &b.plan, &b.price, b.sold_by_provider)
        && (a.item() == ChargeItem::Traffic || a.quantity == b.quantity)
}

/// The sum of lines with the same terms, each with a factor. The hours and the traffic of a refund
/// are positive numbers too.
fn difference(
    first: &StatementLine,
    parts: &[(i128, &StatementLine)],
    month: &str,
) -> Option<StatementLine> {
    let (mut amount, mut hours, mut quantity) = (0, 0, 0);
    for (factor, line) in parts {
        let sign = if line.amount.starts_with('-') { -factor } else { *factor };
        amount += factor * millionths(&line.amount);
        hours += sign * i128::from(line.hours);
        quantity += sign * millionths(&line.quantity);
    }
    (amount != 0).then(|| StatementLine {
        quantity: match first.item() {
            ChargeItem::Traffic => lines::quantity(Money::from_millionths(quantity.unsigned_abs())),
            _ => first.quantity.clone(),
        },
        hours: hours.unsigned_abs().try_into().unwrap_or(u32::MAX),
        amount: lines::signed(amount),
        corrected_month: month.to_owned(),
        ..first.clone()
    })
}
