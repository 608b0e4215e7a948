//! Records for how long each tenant has had each priced resource.
//!
//! ```text
//!   rows and prices ──terms──► what applies now ──sync──► a row for each resource ──► statement
//! ```
//!
//! A charge is opened when its terms begin to apply, and closed when they end, so a resource that
//! does not change costs no writes. The leader reconciles the rows within a moment of each change,
//! which leaves no way of creating or deleting something that billing does not know. A statement
//! applies the outstanding changes in memory, and so is always current.

pub(crate) mod price_list;
pub(crate) mod statement;
mod terms;

use std::collections::{BTreeMap, BTreeSet};

use drover_proto::store::v1::{Charge, ChargeTerms};
use drover_proto::v1::{ChargeItem, Consumed, Price};
use drover_types::Month;

use self::terms::{Billable, row_key, tenant_with};
pub(crate) use self::terms::{account_key, changed_accounts};
use super::{ledger, ledger_time, traffic};
use crate::model::{ChargeRecord, DomainRecord, ResourceRow, World};
use crate::store::{TXN_BYTES_ENOUGH, Txn, Versioned, View};
use crate::workflows::base::context::Context;

/// The months before the current one whose statements are kept, about as long as usage is.
pub(crate) const KEPT_MONTHS: i32 = 3;
/// The leader's clock is trusted up to 100 days ahead, which must not delete a month that is unpaid.
const STORED_MONTHS: i32 = KEPT_MONTHS + 3;

/// The wall time by which charges accrue.
pub(crate) fn now_ms(cx: &Context<'_>, view: &View) -> i64 {
    ledger_time::trusted(cx, view).now.wall_ms
}

/// The keys of the accounts that have stored charges, in order.
pub(crate) fn accounts_after<'a>(
    view: &'a View,
    after: &str,
) -> impl Iterator<Item = String> + use<'a> {
    let next = |last: &String| {
        // '~' follows the first character of every resource name.
        let from = if last.is_empty() { String::new() } else { format!("{last}~") };
        let row = view.list::<ChargeRecord>("", &from, 1).pop()?;
        Some(row.value.id.split_inclusive(' ').take(2).collect())
    };
    std::iter::successors(next(&after.to_owned()), next)
}

/// The keys of all accounts that may have charges.
pub(crate) fn all_accounts(world: &World, view: &View) -> BTreeSet<String> {
    let existing = world.sales.tenants.keys().filter_map(|id| account_key(world, id));
    existing.chain(accounts_after(view, "")).collect()
}

/// Adds the writes that bring an account's rows up to date, until the transaction is full.
pub(crate) fn sync(cx: &Context<'_>, view: &View, mut txn: Txn, account: &str) -> Txn {
    for (row, record) in current(cx.world, view, account, now_ms(cx, view), false) {
        txn = match row {
            _ if txn.bytes() > TXN_BYTES_ENOUGH => break,
            Some(row) if record.charges.is_empty() => {
                txn.unchanged(&row).delete::<ChargeRecord>(record.id)
            }
            Some(row) if row.value == record => txn,
            None if record.charges.is_empty() => txn,
            row => ledger::replace(txn, row.as_ref(), &record),
        };
    }
    txn
}

/// An account's stored rows, each with the value that it should have now. Resources that are still
/// being created count only `with_pending`, so that a failed creation costs nothing.
fn current(
    world: &World,
    view: &View,
    account: &str,
    now_ms: i64,
    with_pending: bool,
) -> Vec<(Option<Versioned<ChargeRecord>>, ChargeRecord)> {
    let mut all: BTreeMap<String, (Option<_>, Option<Billable>)> = BTreeMap::new();
    for row in view.list::<ChargeRecord>(account, "", usize::MAX) {
        all.insert(row.value.id.clone(), (Some(row), None));
    }
    for billable in terms::of_account(world, view, account) {
        let entry = all.entry(billable.key.clone()).or_default();
        entry.1 = Some(billable);
    }
    let tenant = tenant_with(world, account);
    let updated = all.into_iter().map(|(id, (row, billable))| {
        let mut record =
            ChargeRecord { id, ..row.clone().map(|row| row.value).unwrap_or_default() };
        if let Some(tenant) = tenant {
            record.tenant_external_id.clone_from(&tenant.external_id);
        }
        match billable {
            Some(billable) if billable.is_pending && !with_pending => {}
            Some(billable) => {
                record.display_name = billable.display_name;
                apply(&mut record, billable.terms, now_ms);
            }
            None => apply(&mut record, Vec::new(), now_ms),
        }
        (row, record)
    });
    updated.collect()
}

/// Opens the charges with these terms, closes the others, and forgets old months.
fn apply(record: &mut ChargeRecord, terms: Vec<ChargeTerms>, now_ms: i64) {
    let month = Month::at(now_ms).0;
    for charge in &mut record.charges {
        if charge.since_ms != 0 && !terms.iter().any(|own| Some(own) == charge.terms.as_ref()) {
            for number in month - STORED_MONTHS..=month {
                charge.accrued.insert(number, accrued(charge, Month(number), now_ms));
            }
            charge.since_ms = 0;
        }
        charge.accrued.retain(|number, amount| *number >= month - STORED_MONTHS && *amount > 0);
    }
    for terms in terms {
        let charge = charge_with(record, terms);
        if charge.since_ms == 0 {
            charge.since_ms = now_ms;
        }
    }
    record.charges.retain(|charge| charge.since_ms != 0 || !charge.accrued.is_empty());
}

fn charge_with(record: &mut ChargeRecord, terms: ChargeTerms) -> &mut Charge {
    let terms = Some(terms);
    let index =
        record.charges.iter().position(|charge| charge.terms == terms).unwrap_or_else(|| {
            record.charges.push(Charge { terms, ..Charge::default() });
            record.charges.len() - 1
        });
    &mut record.charges[index]
}

/// The milliseconds, or bytes of traffic, that a charge has in a month up to this time.
fn accrued(charge: &Charge, month: Month, until_ms: i64) -> u64 {
    let span = month.span_ms();
    // The first hour starts with the charge.
    let open = until_ms.max(charge.since_ms + 1).min(span.end) - charge.since_ms.max(span.start);
    let open = u64::try_from(open).ok().filter(|_| charge.since_ms != 0).unwrap_or_default();
    charge.accrued.get(&month.0).map_or(open, |closed| closed.saturating_add(open))
}

/// Charges for the part of newly booked traffic that exceeds the allowance. `totals` are those of the
/// domain's current traffic period, before and after the booking.
pub(super) fn add_traffic(
    cx: &Context<'_>,
    view: &View,
    txn: Txn,
    domain: &Versioned<DomainRecord>,
    totals: [Consumed; 2],
) -> Txn {
    let (price, plan) = (&cx.world.prices().traffic_per_gib, cx.world.sales.plan_of(&domain.value));
    let Some(plan) = plan.filter(|plan| plan.traffic_bytes != 0 && !price.is_empty()) else {
        return txn;
    };
    let [before, after] = totals.map(|total| traffic::counted(Some(plan), total));
    let (excess, resource) =
        (after.saturating_sub(before.max(plan.traffic_bytes)), ResourceRow::Domain(domain));
    let Some(account) = account_key(cx.world, resource.tenant()).filter(|_| excess > 0) else {
        return txn;
    };
    let id = row_key(&account, &resource.name(), resource.number());
    let row = view.get::<ChargeRecord>(&id);
    let mut record = ChargeRecord {
        id,
        display_name: resource.display_name().to_owned(),
        tenant_external_id: tenant_with(cx.world, &account)
            .map(|it| it.external_id.clone())
            .unwrap_or_default(),
        charges: row.iter().flat_map(|row| row.value.charges.clone()).collect(),
        ..ChargeRecord::default()
    };
    let terms = ChargeTerms {
        item: ChargeItem::Traffic.into(),
        price: Some(Price { hourly: String::new(), monthly: price.clone() }),
        sold_by_provider: !terms::is_ordered_by_tenant(&domain.value),
        ..ChargeTerms::default()
    };
    let bytes =
        charge_with(&mut record, terms).accrued.entry(Month::at(cx.now.wall_ms).0).or_default();
    *bytes = bytes.saturating_add(excess);
    ledger::replace(txn, row.as_ref(), &record)
}
