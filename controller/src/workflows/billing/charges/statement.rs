//! Turns charges into amounts, for statements and spending limits.

use drover_proto::store::v1::ChargeTerms;
use drover_proto::v1::{ChargeItem, Statement, StatementLine};
use drover_types::{Money, Month, TenantId};

use super::terms::{UNIT, account_key, tenant_with};
use super::{accrued, current, now_ms};
use crate::model::{ChargeRecord, World};
use crate::store::{Txn, View};
use crate::workflows::base::context::Context;
use crate::workflows::base::refusal::Refusal;
use crate::workflows::base::time::timestamp;
use crate::workflows::billing::ledger::HOUR_MS;

const LONGEST_MONTH_HOURS: u64 = 31 * 24;

/// One charge in one month.
struct Line<'a> {
    terms: &'a ChargeTerms,
    quantity: u64,
    hours: u64,
    amount: Money,
}

/// The statement of the account with this key.
pub(crate) fn of(cx: &Context<'_>, view: &View, account: &str, month: Month) -> Statement {
    let (world, now_ms) = (cx.world.whole(), now_ms(cx, view));
    let (id, created_ms) = account.trim_end().split_once(' ').unwrap_or_default();
    let records: Vec<_> =
        current(world, view, account, now_ms, false).into_iter().map(|(_, it)| it).collect();
    let all: Vec<_> = records
        .iter()
        .flat_map(|record| lines(record, month, now_ms).into_iter().map(move |line| (record, line)))
        .collect();
    let tenant = tenant_with(world, account);
    let stored_id = || records.first().map(|record| &record.tenant_external_id);
    let line = |(record, line): &(&ChargeRecord, Line<'_>)| StatementLine {
        resource: record.id.split(' ').nth(2).unwrap_or_default().to_owned(),
        display_name: record.display_name.clone(),
        item: line.terms.item,
        plan: line.terms.plan.clone(),
        quantity: per_unit(Money::ONE, line.quantity)
            .to_string()
            .trim_end_matches('0')
            .trim_end_matches('.')
            .to_owned(),
        hours: line.hours.try_into().unwrap_or(u32::MAX),
        price: line.terms.price.clone(),
        amount: line.amount.to_string(),
        sold_by_provider: line.terms.sold_by_provider,
        ..StatementLine::default()
    };
    Statement {
        tenant: TenantId::name_of(id),
        external_id: tenant
            .map(|it| &it.external_id)
            .or_else(stored_id)
            .cloned()
            .unwrap_or_default(),
        tenant_create_time: created_ms.parse().ok().map(timestamp),
        month: month.to_string(),
        currency: world.prices().currency.clone(),
        complete: month < Month::at(now_ms),
        lines: all.iter().map(line).collect(),
        total: all.iter().map(|(_, line)| line.amount).sum::<Money>().to_string(),
        ordered_total: ordered_total(&records, month, now_ms).to_string(),
        forecast: ordered_total(&records, month, i64::MAX).to_string(),
        spending_limit: tenant.map(|tenant| tenant.spending_limit.clone()).unwrap_or_default(),
    }
}

/// Refuses a tenant's transaction that raises its costs above its spending limit, whichever call made
/// it. A whole month counts too, or the last day's orders could exceed the next month's limit.
pub(crate) fn check_limit(
    cx: &Context<'_>,
    view: &View,
    tenant: &str,
    txn: &Txn,
) -> Result<(), Refusal> {
    let world = cx.world.whole();
    let account = account_key(world, tenant).unwrap_or_default();
    let limit = tenant_with(world, &account).and_then(|it| it.spending_limit.parse::<Money>().ok());
    let Some(limit) = limit else { return Ok(()) };
    let [(_, had), (this_month, whole_month)] = [world, &world.after(txn)]
        .map(|world| commitments(world, view, &account, now_ms(cx, view)));
    let (cost, period) = (this_month, "this month").max((whole_month, "in a whole month"));
    if whole_month <= had || cost <= limit {
        return Ok(());
    }
    let [cost, limit] = [cost, limit].map(|amount| format!("{amount} {}", world.prices().currency));
    let message = format!(
        "the account would cost {} {period}, and its spending limit is {}: ask the provider to \
         raise it",
        cost.trim_end(),
        limit.trim_end()
    );
    Err(Refusal::Quota { subject: TenantId::name_of(tenant), message })
}

/// The cost of what the tenant has ordered if nothing changes: in this month, and in a whole one.
fn commitments(world: &World, view: &View, account: &str, now_ms: i64) -> (Money, Money) {
    let records: Vec<_> =
        current(world, view, account, now_ms, true).into_iter().map(|(_, it)| it).collect();
    let open =
        records.iter().flat_map(|record| &record.charges).filter(|charge| charge.since_ms != 0);
    let ordered = open.flat_map(|charge| &charge.terms).filter(|terms| !terms.sold_by_provider);
    let whole_month = ordered.map(|terms| amount(terms, LONGEST_MONTH_HOURS, LONGEST_MONTH_HOURS));
    (ordered_total(&records, Month::at(now_ms), i64::MAX), whole_month.sum())
}

fn ordered_total(records: &[ChargeRecord], month: Month, until_ms: i64) -> Money {
    let all = records.iter().flat_map(|record| lines(record, month, until_ms));
    all.filter(|line| !line.terms.sold_by_provider).map(|line| line.amount).sum()
}

fn lines(record: &ChargeRecord, month: Month, until_ms: i64) -> Vec<Line<'_>> {
    let span = month.span_ms();
    let month_hours = ((span.end - span.start) / HOUR_MS).unsigned_abs().max(1);
    let lines = record.charges.iter().filter_map(|charge| {
        let used = accrued(charge, month, until_ms);
        let terms = charge.terms.as_ref().filter(|_| used > 0)?;
        let hours = used.div_ceil(HOUR_MS.unsigned_abs());
        Some(match terms.item() {
            ChargeItem::Traffic => {
                Line { terms, quantity: used, hours: 0, amount: per_unit(monthly(terms)?, used) }
            }
            _ => Line {
                terms,
                quantity: terms.quantity,
                hours,
                amount: amount(terms, hours, month_hours),
            },
        })
    });
    let mut lines: Vec<_> = lines.collect();
    lines.sort_by_key(|line| line.terms.item);
    // After a change of plan, size or price, the highest cap applies to the lines together.
    for same in lines.chunk_by_mut(|a, b| a.terms.item == b.terms.item && a.hours != 0) {
        let cap = |line: &Line<'_>| Some(per_unit(monthly(line.terms)?, line.quantity));
        let highest =
            same.iter().try_fold(Money::default(), |highest, line| Some(highest.max(cap(line)?)));
        let Some(mut left) = highest else { continue };
        for line in same {
            line.amount = line.amount.min(left);
            left = left.saturating_sub(line.amount);
        }
    }
    lines
}

fn amount(terms: &ChargeTerms, hours: u64, month_hours: u64) -> Money {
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
