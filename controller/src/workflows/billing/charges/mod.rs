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
//!
//! | module | job |
//! | --- | --- |
//! | `terms`, `loss` | decide which prices apply now |
//! | `clock`, `accrual`, `traffic` | count time and bytes |
//! | `lines`, `settled`, `statement` | turn them into amounts, which stay once a month is complete |
//! | `own_row` | credits, and warnings about the spending limit |
//! | `audit` | compares charges with usage |

mod accrual;
pub(crate) mod audit;
pub(crate) mod clock;
mod lines;
mod loss;
mod own_row;
pub(crate) mod price_list;
mod settled;
pub(crate) mod statement;
mod terms;
pub(super) mod traffic;

use std::collections::{BTreeMap, BTreeSet};

use drover_types::Month;

pub(crate) use self::clock::Clock;
use self::loss::Outage;
pub(crate) use self::loss::is_lost;
pub(crate) use self::own_row::add_credit;
use self::terms::{Billable, tenant_with};
pub(crate) use self::terms::{account_key, changed_accounts};
use super::ledger;
use crate::model::{ChargeRecord, World};
use crate::store::{TXN_BYTES_ENOUGH, Txn, Versioned, View};
use crate::workflows::base::context::Context;

/// The months before the current one whose statements are kept, about as long as usage is.
pub(crate) const KEPT_MONTHS: i32 = 3;

/// The keys of the accounts that may have charges, in order: those with stored rows, and those of all
/// tenants, whose first row follows their first order by a moment.
pub(crate) fn accounts_after<'a>(
    world: &'a World,
    view: &'a View,
    after: &str,
) -> impl Iterator<Item = String> + use<'a> {
    let next = |last: &String| {
        // '~' follows the first character of every resource name.
        let from = if last.is_empty() { String::new() } else { format!("{last}~") };
        let row = view.list::<ChargeRecord>("", &from, 1).pop();
        let stored = row.map(|row| row.value.id.split_inclusive(' ').take(2).collect());
        let id = last.split(' ').next().unwrap_or_default().to_owned();
        let mut existing =
            world.sales.tenants.range(id..).filter_map(|(id, _)| account_key(world, id));
        existing.find(|key| key > last).into_iter().chain(stored).min()
    };
    std::iter::successors(next(&after.to_owned()), next)
}

pub(crate) fn all_accounts(world: &World, view: &View) -> BTreeSet<String> {
    accounts_after(world, view, "").collect()
}

/// Adds the writes that bring an account's rows up to date, until the transaction is full.
pub(crate) fn sync(cx: &Context<'_>, view: &View, mut txn: Txn, account: &str) -> Txn {
    let clock = Clock::read(cx, view);
    let (rows, mut records) = current(cx.world, view, account, &clock, false);
    let mut event = tenant_with(cx.world, account)
        .and_then(|tenant| own_row::warning(cx, tenant, &mut records, Month::at(clock.now_ms)));
    let is_used = records.iter().any(has_amounts);
    for (row, record) in rows.into_iter().zip(records) {
        let is_own = record.account.is_some();
        let is_needed = has_amounts(&record) || is_own && is_used;
        txn = match row {
            _ if txn.bytes() > TXN_BYTES_ENOUGH => break,
            Some(row) if !is_needed => txn.unchanged(&row).delete::<ChargeRecord>(record.id),
            Some(row) if row.value == record => txn,
            None if !is_needed => txn,
            row => event
                .take_if(|_| is_own)
                .iter()
                .fold(write(txn, row.as_ref(), record, &clock), Txn::put),
        };
    }
    txn
}

/// Whether an account's stored charges differ from its resources.
pub(crate) fn is_behind(cx: &Context<'_>, view: &View, account: &str) -> bool {
    let (rows, records) = current(cx.world, view, account, &Clock::read(cx, view), false);
    rows.into_iter()
        .zip(records)
        .any(|(row, record)| row.map(|row| row.value.charges).unwrap_or_default() != record.charges)
}

fn has_amounts(record: &ChargeRecord) -> bool {
    !record.charges.is_empty()
        || record.settled.values().any(|month| !month.lines.is_empty())
        || own_row::has_credits(record)
}

fn write(
    txn: Txn,
    row: Option<&Versioned<ChargeRecord>>,
    record: ChargeRecord,
    clock: &Clock,
) -> Txn {
    ledger::replace(txn, row, &ChargeRecord { clock_offset_ms: clock.offset_ms(), ..record })
}

/// An account's stored rows, and the value that each should have now. Resources that are still being
/// created count only `with_pending`, so that a failed creation costs nothing.
fn current(
    world: &World,
    view: &View,
    account: &str,
    clock: &Clock,
    with_pending: bool,
) -> (Vec<Option<Versioned<ChargeRecord>>>, Vec<ChargeRecord>) {
    let own_key = own_row::key(account);
    let mut all = BTreeMap::from([(own_key.clone(), (None, None::<Billable>))]);
    let mut external_id = String::new();
    for row in view.list::<ChargeRecord>(account, "", usize::MAX) {
        if external_id.is_empty() {
            external_id.clone_from(&row.value.tenant_external_id);
        }
        all.insert(row.value.id.clone(), (Some(row), None));
    }
    for billable in terms::of_account(world, view, account) {
        let entry = all.entry(billable.key.clone()).or_default();
        entry.1 = Some(billable);
    }
    let tenant = tenant_with(world, account);
    let updated = all.into_iter().map(|(id, (row, billable))| {
        let mut record = settled::opened(id, row.as_ref(), clock);
        if tenant.is_some() || row.is_none() {
            record.tenant_external_id.clone_from(tenant.map_or(&external_id, |it| &it.external_id));
        }
        match billable {
            Some(billable) if billable.is_pending && !with_pending => {}
            _ if record.id == own_key => own_row::update(world, tenant, &mut record),
            billable => apply(&mut record, billable, clock),
        }
        (row, record)
    });
    updated.unzip()
}

/// Opens the charges that apply to the resource, and closes the others.
///
/// After a restore, a resource that has gone ends with the restored state, which is the last that is
/// known of it. One that is newer than that state begins with its creation.
fn apply(record: &mut ChargeRecord, billable: Option<Billable>, clock: &Clock) {
    let end_ms = clock.restored_ms.filter(|_| billable.is_none()).unwrap_or(clock.now_ms);
    let Billable { display_name, location, mut terms, create_ms, node, is_unreachable, .. } =
        billable.unwrap_or_default();
    let (end_ms, has_left) = match loss::follow(record, &node, is_unreachable, clock.now_ms) {
        Some(Outage { since_ms, has_left }) => (end_ms.min(since_ms), has_left),
        None => (end_ms, false),
    };
    if !terms.is_empty() && terms.iter().all(|terms| !terms.hourly_allowance) {
        terms.extend(traffic::needed_allowance(record, Month::at(clock.now_ms)));
    }
    let is_new = record.charges.iter().flat_map(|it| &it.terms).all(accrual::counts_bytes);
    let start_ms = match clock.restored_ms {
        Some(restored_ms) if is_new && create_ms >= restored_ms => create_ms.min(clock.now_ms),
        _ => clock.now_ms,
    };
    for (stored, known) in
        [(&mut record.display_name, display_name), (&mut record.location, location)]
    {
        if !known.is_empty() {
            *stored = known;
        }
    }
    for charge in &mut record.charges {
        if has_left || !terms.iter().any(|own| Some(own) == charge.terms.as_ref()) {
            accrual::close(charge, end_ms, clock);
        }
    }
    for terms in terms {
        let charge = accrual::charge_with(record, terms);
        if charge.since_ms == 0 {
            charge.since_ms = start_ms;
        }
    }
    record.charges.retain(|charge| charge.since_ms != 0 || !charge.accrued.is_empty());
}
