//! Statements, and the spending limit.

use drover_proto::v1::{Statement, StatementLine};
use drover_types::{Money, Month, TenantId};

use super::clock::Clock;
use super::lines::{amount, signed, sum};
use super::settled::lines_in;
use super::terms::{account_key, tenant_with};
use super::{current, own_row};
use crate::model::{ChargeRecord, World, size_price};
use crate::store::{Txn, View};
use crate::workflows::base::context::Context;
use crate::workflows::base::refusal::Refusal;
use crate::workflows::base::time::timestamp;

pub(crate) const LONGEST_MONTH_HOURS: u64 = 31 * 24;

/// The statement of the account with this key.
pub(crate) fn of(cx: &Context<'_>, view: &View, account: &str, month: Month) -> Statement {
    let clock = Clock::read(cx, view);
    let (id, created_ms) = account.trim_end().split_once(' ').unwrap_or_default();
    let (_, records) = current(cx.world.whole(), view, account, &clock, false);
    let mut lines = Vec::new();
    for record in &records {
        let resource = record.id.split(' ').nth(2).unwrap_or_default();
        let named = |line| StatementLine { resource: resource.to_owned(), ..line };
        lines.extend(lines_in(record, month, clock.now_ms).into_iter().map(named));
    }
    let own = records.iter().find(|record| record.account.is_some());
    let heading =
        own.map(|own| own.settled.get(&month.0).cloned().unwrap_or_else(|| own_row::heading(own)));
    let heading = heading.unwrap_or_default();
    let is_limited = !heading.spending_limit.is_empty() && month == Month::at(clock.now_ms);
    let whole_month = is_limited.then(|| commitments(cx.world.whole(), view, account, &clock).1);
    Statement {
        tenant: TenantId::name_of(id),
        external_id: heading.external_id,
        tenant_create_time: created_ms.parse().ok().map(timestamp),
        month: month.to_string(),
        currency: heading.currency,
        complete: month < clock.open_month,
        total: signed(sum(&lines)),
        ordered_total: signed(sum(lines.iter().filter(|line| !line.sold_by_provider))),
        forecast: signed(ordered_total(&records, month, i64::MAX)),
        spending_limit: heading.spending_limit,
        whole_month_cost: whole_month.map(|cost| cost.to_string()).unwrap_or_default(),
        lines,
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
    let clock = Clock::read(cx, view);
    let [(_, had), (this_month, whole_month)] = [world, &world.after(txn)]
        .map(|world| commitments(&with_ordered_prices(world, tenant), view, &account, &clock));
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

/// The rows once every plan change of the tenant has taken effect, which needs no further call.
fn with_ordered_prices(world: &World, tenant: &str) -> World {
    let waiting = world.domains_of(tenant).filter(|row| size_price::previous(&row.value).is_some());
    world.after(&waiting.fold(Txn::new(), |txn, row| {
        let mut domain = row.value.clone();
        size_price::forget_previous(&mut domain);
        txn.put(&domain)
    }))
}

/// The cost of what the tenant has ordered if nothing changes: in this month, and in a whole one.
fn commitments(world: &World, view: &View, account: &str, clock: &Clock) -> (Money, Money) {
    let (_, records) = current(world, view, account, clock, true);
    let open =
        records.iter().flat_map(|record| &record.charges).filter(|charge| charge.since_ms != 0);
    let ordered = open.flat_map(|charge| &charge.terms).filter(|terms| !terms.sold_by_provider);
    let whole_month = ordered.map(|terms| amount(terms, LONGEST_MONTH_HOURS, LONGEST_MONTH_HOURS));
    let this_month = ordered_total(&records, Month::at(clock.now_ms), i64::MAX);
    (Money::from_millionths(this_month.try_into().unwrap_or(0)), whole_month.sum())
}

/// In millionths.
pub(super) fn ordered_total(records: &[ChargeRecord], month: Month, until_ms: i64) -> i128 {
    let of_row = |record| {
        sum(lines_in(record, month, until_ms).iter().filter(|line| !line.sold_by_provider))
    };
    records.iter().map(of_row).fold(0, i128::saturating_add)
}
