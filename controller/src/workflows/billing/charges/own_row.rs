//! An account's own row, which has its credits, the headings of its complete statements, and the state
//! of its warnings about the spending limit.

use drover_proto::store::v1::{Credit, SettledMonth};
use drover_proto::v1::{ChargeItem, EventSeverity, StatementLine, Tenant};
use drover_types::{Money, Month, Reason, Rejection, TenantId};

use super::clock::Clock;
use super::lines::{millionths, signed};
use super::terms::{account_key, row_key, tenant_with};
use super::{KEPT_MONTHS, settled, statement, write};
use crate::model::{ChargeRecord, EventRecord, World};
use crate::store::{Txn, View};
use crate::workflows::base::context::Context;
use crate::workflows::base::refusal::Refusal;
use crate::workflows::base::time::timestamp;

/// For one tenant in one month.
const CREDITS_MAX: usize = 100;
/// The share of the spending limit at which the first event is written.
const NEAR_PERCENT: u32 = 80;

pub(super) fn key(account: &str) -> String {
    let (id, _) = account.split_once(' ').unwrap_or_default();
    row_key(account, &TenantId::name_of(id), 0)
}

/// The values that a month's statement keeps when it is complete; empty for a resource's row.
pub(super) fn heading(record: &ChargeRecord) -> SettledMonth {
    record.account.as_ref().map_or_else(SettledMonth::default, |account| SettledMonth {
        external_id: record.tenant_external_id.clone(),
        currency: account.currency.clone(),
        spending_limit: account.spending_limit.clone(),
        lines: Vec::new(),
    })
}

/// Copies the tenant's present values into the row, and forgets old credits.
pub(super) fn update(world: &World, tenant: Option<&Tenant>, record: &mut ChargeRecord) {
    let is_new = record.account.is_none();
    let account = record.account.get_or_insert_default();
    account.currency.clone_from(&world.prices().currency);
    account.credits.retain(|credit| credit.month >= record.settled_until - KEPT_MONTHS);
    if let Some(tenant) = tenant {
        record.tenant_external_id.clone_from(&tenant.external_id);
        if account.spending_limit != tenant.spending_limit {
            (account.spending_limit, account.reported_percent) = (tenant.spending_limit.clone(), 0);
        }
    }
    if is_new {
        let (open, heading) = (record.settled_until, heading(record));
        record.settled.extend((open - KEPT_MONTHS..open).map(|month| (month, heading.clone())));
    }
}

pub(super) fn has_credits(record: &ChargeRecord) -> bool {
    record.account.as_ref().is_some_and(|account| !account.credits.is_empty())
}

pub(super) fn credits(record: &ChargeRecord, month: Month) -> impl Iterator<Item = StatementLine> {
    let all = record.account.iter().flat_map(|account| &account.credits);
    all.filter(move |credit| credit.month == month.0).map(line)
}

fn line(credit: &Credit) -> StatementLine {
    StatementLine {
        item: ChargeItem::Credit.into(),
        quantity: "1".into(),
        amount: format!("-{}", credit.amount),
        start_time: Some(timestamp(credit.time_ms)),
        end_time: Some(timestamp(credit.time_ms)),
        reason: credit.reason.clone(),
        ..StatementLine::default()
    }
}

/// Moves back the credits that a wrong clock has dated.
pub(super) fn rewind(record: &mut ChargeRecord, clock: &Clock, corrected: impl Fn(i64) -> i64) {
    for credit in record.account.iter_mut().flat_map(|account| &mut account.credits) {
        credit.time_ms = corrected(credit.time_ms);
        credit.month = credit.month.min(Month::at(clock.now_ms).0);
    }
}

/// Adds a validated credit to the tenant's current statement.
pub(crate) fn add_credit(
    cx: &Context<'_>,
    view: &View,
    tenant: &TenantId,
    (amount, reason): (Money, &str),
) -> Result<(Txn, StatementLine), Refusal> {
    let account = account_key(cx.world, tenant.as_str());
    let account = account.ok_or_else(|| Refusal::NotFound { name: tenant.name() })?;
    let (clock, row) = (Clock::read(cx, view), view.get::<ChargeRecord>(&key(&account)));
    let mut record = settled::opened(key(&account), row.as_ref(), &clock);
    update(cx.world, tenant_with(cx.world, &account), &mut record);
    let month = Month::at(clock.now_ms);
    if credits(&record, month).count() >= CREDITS_MAX {
        let accepted = format!("a tenant with fewer than {CREDITS_MAX} credits in {month}");
        return Err(Rejection::new(tenant.name(), accepted).at("tenant").into());
    }
    let (amount, reason) = (amount.to_string(), reason.to_owned());
    let credit = Credit { month: month.0, time_ms: clock.now_ms, amount, reason };
    let line = StatementLine { resource: tenant.name(), ..line(&credit) };
    record.account.get_or_insert_default().credits.push(credit);
    Ok((write(Txn::new().term_is(cx.term), row.as_ref(), record, &clock), line))
}

/// The event for a forecast that has newly reached a share of the limit. `records` are the account's,
/// and its own is changed.
pub(super) fn warning(
    cx: &Context<'_>,
    tenant: &Tenant,
    records: &mut [ChargeRecord],
    month: Month,
) -> Option<EventRecord> {
    let limit = Some(&tenant.spending_limit).filter(|limit| !limit.is_empty())?;
    let forecast = statement::ordered_total(records, month, i64::MAX);
    let is_reached = |percent: &u32| {
        forecast > 0 && forecast.saturating_mul(100) >= millionths(limit) * i128::from(*percent)
    };
    let percent = [100, NEAR_PERCENT].into_iter().find(is_reached)?;
    let account = records.iter_mut().find_map(|record| record.account.as_mut())?;
    if account.reported_month == month.0 && account.reported_percent >= percent {
        return None;
    }
    (account.reported_month, account.reported_percent) = (month.0, percent);
    let (forecast, currency) = (signed(forecast), &account.currency);
    let message = format!(
        "the forecast for {month} is {forecast}, which is at least {percent} % of the spending limit \
         of {limit} {currency}"
    );
    let reason =
        if percent == 100 { Reason::SpendingLimitReached } else { Reason::SpendingLimitNear };
    let mut event =
        cx.event(EventSeverity::Warning, tenant.name.clone(), reason, message.trim_end().into());
    let data = [
        ("tenant", tenant.name.clone()),
        ("external_id", tenant.external_id.clone()),
        ("month", month.to_string()),
        ("forecast", forecast),
        ("spending_limit", limit.clone()),
        ("currency", currency.clone()),
    ];
    let data = data.into_iter().filter(|(_, value)| !value.is_empty());
    event.data.extend(data.map(|(key, value)| (key.to_owned(), value)));
    Some(event)
}
