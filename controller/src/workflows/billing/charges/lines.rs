//! Prices the charges of one row in one month.

use drover_proto::store::v1::{ChargeTerms, TimeSpan};
use drover_proto::v1::{ChargeItem, StatementLine};
use drover_types::{Money, Month};

use super::accrual::{counts_bytes, used};
use super::terms::UNIT;
use crate::model::ChargeRecord;
use crate::workflows::base::time::timestamp;
use crate::workflows::billing::ledger::HOUR_MS;

struct Line<'a> {
    terms: &'a ChargeTerms,
    dates: Option<TimeSpan>,
    quantity: u64,
    hours: u64,
    amount: Money,
}

/// The lines for the use up to this time, without `resource`.
pub(super) fn of(record: &ChargeRecord, month: Month, until_ms: i64) -> Vec<StatementLine> {
    let span = month.span_ms();
    let month_hours = ((span.end - span.start) / HOUR_MS).unsigned_abs().max(1);
    let lines = record.charges.iter().filter_map(|charge| {
        let (used, dates) = used(charge, month, until_ms);
        let terms = charge.terms.as_ref().filter(|_| used > 0)?;
        let (quantity, hours) = match counts_bytes(terms) {
            true => (used, 0),
            false => (terms.quantity, used.div_ceil(HOUR_MS.unsigned_abs())),
        };
        Some(Line { terms, dates, quantity, hours, amount: amount(terms, hours, month_hours) })
    });
    let (traffic, mut lines): (Vec<_>, Vec<_>) =
        lines.partition(|line| line.terms.item() == ChargeItem::Traffic);
    lines.sort_by_key(|line| line.terms.item);
    lines.chunk_by_mut(|a, b| a.terms.item == b.terms.item).for_each(share_cap);
    lines.extend(excess(traffic, month_hours));
    lines.iter().map(|line| present(record, line)).collect()
}

/// After a change of plan, size or price, the highest cap applies to the lines together.
fn share_cap(same: &mut [Line<'_>]) {
    let cap = |line: &Line<'_>| Some(per_unit(monthly(line.terms)?, line.quantity));
    let highest =
        same.iter().try_fold(Money::default(), |highest, line| Some(highest.max(cap(line)?)));
    let Some(mut left) = highest else { return };
    for line in same {
        line.amount = line.amount.min(left);
        left = left.saturating_sub(line.amount);
    }
}

/// Prices the traffic that is not covered by the allowance that the row has earned.
fn excess(all: Vec<Line<'_>>, month_hours: u64) -> Vec<Line<'_>> {
    let (mut traffic, allowances): (Vec<_>, Vec<_>) =
        all.into_iter().partition(|line| counts_bytes(line.terms));
    let byte_hours = |line: &Line<'_>| u128::from(line.quantity) * u128::from(line.hours);
    let earned = allowances.iter().map(byte_hours).sum::<u128>() / u128::from(month_hours);
    let greatest = allowances.iter().map(|line| line.quantity).max().unwrap_or_default();
    let mut left = u64::try_from(earned).unwrap_or(u64::MAX).min(greatest);
    for line in &mut traffic {
        let covered = if line.terms.hourly_allowance { line.quantity.min(left) } else { 0 };
        (line.quantity, left) = (line.quantity - covered, left - covered);
        line.amount = per_unit(monthly(line.terms).unwrap_or_default(), line.quantity);
    }
    traffic.retain(|line| line.quantity > 0);
    traffic
}

fn present(record: &ChargeRecord, line: &Line<'_>) -> StatementLine {
    StatementLine {
        display_name: record.display_name.clone(),
        item: line.terms.item,
        plan: line.terms.plan.clone(),
        quantity: quantity(per_unit(Money::ONE, line.quantity)),
        hours: line.hours.try_into().unwrap_or(u32::MAX),
        price: line.terms.price.clone(),
        amount: line.amount.to_string(),
        sold_by_provider: line.terms.sold_by_provider,
        start_time: line.dates.map(|dates| timestamp(dates.start_ms)),
        end_time: line.dates.map(|dates| timestamp(dates.end_ms)),
        location: record.location.clone(),
        ..StatementLine::default()
    }
}

/// The price of these hours in a month of that length.
pub(super) fn amount(terms: &ChargeTerms, hours: u64, month_hours: u64) -> Money {
    let hourly = terms.price.as_ref().and_then(|price| price.hourly.parse::<Money>().ok());
    let unit_hours = u128::from(terms.quantity) * u128::from(hours);
    let uncapped = match hourly {
        Some(price) => price.times(unit_hours, UNIT.into()),
        None => monthly(terms).unwrap_or_default().times(unit_hours, (UNIT * month_hours).into()),
    };
    monthly(terms).map_or(uncapped, |cap| uncapped.min(per_unit(cap, terms.quantity)))
}

fn monthly(terms: &ChargeTerms) -> Option<Money> {
    terms.price.as_ref()?.monthly.parse().ok()
}

fn per_unit(price: Money, quantity: u64) -> Money {
    price.times(quantity.into(), UNIT.into())
}

/// A number of units, without trailing zeros.
pub(super) fn quantity(units: Money) -> String {
    units.to_string().trim_end_matches('0').trim_end_matches('.').to_owned()
}

/// The value of a decimal number that a line has.
pub(super) fn millionths(decimal: &str) -> i128 {
    let (whole, fraction) = decimal.split_once('.').unwrap_or((decimal, ""));
    format!("{whole}{fraction:0<6}").parse().unwrap_or_default()
}

/// An amount that may be negative.
pub(super) fn signed(millionths: i128) -> String {
    let sign = if millionths < 0 { "-" } else { "" };
    format!("{sign}{}", Money::from_millionths(millionths.unsigned_abs()))
}

/// The sum of the lines' amounts, in millionths.
pub(super) fn sum<'a>(lines: impl IntoIterator<Item = &'a StatementLine>) -> i128 {
    lines.into_iter().map(|line| millionths(&line.amount)).fold(0, i128::saturating_add)
}
