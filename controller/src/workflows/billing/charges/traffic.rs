//! Charges for traffic, in the transaction that books it.
//!
//! With a whole allowance, only the bytes above it are recorded. With an hourly one, all bytes are, and
//! the [price](super::lines) deducts the allowance that the domain has earned.

use std::collections::BTreeMap;

use drover_proto::store::v1::{ChargeTerms, TimeSpan};
use drover_proto::v1::{ChargeItem, Price};
use drover_types::{DomainId, Month};

use super::clock::Clock;
use super::terms::{account_key, is_ordered_by_tenant, row_key, tenant_with};
use super::{KEPT_MONTHS, accrual, settled, write};
use crate::model::{ChargeRecord, ResourceRow, number, tenant_of};
use crate::store::{Txn, View};
use crate::workflows::base::context::Context;
use crate::workflows::base::time::millis;
use crate::workflows::billing::ledger::{self, HOUR_MS};
use crate::workflows::billing::periods::CountedTraffic;

/// Charges for the newly booked traffic of the meter with this key.
pub(in crate::workflows::billing) fn add(
    cx: &Context<'_>,
    view: &View,
    mut txn: Txn,
    meter: &str,
    booked: &[CountedTraffic],
) -> Txn {
    let (prices, (id, uid)) = (cx.world.prices(), ledger::split(meter));
    let mut by_account: BTreeMap<String, Vec<&CountedTraffic>> = BTreeMap::new();
    for one in booked.iter().filter(|one| one.limit_bytes != 0 && one.bytes != 0) {
        let account = account_key(cx.world, &one.tenant).filter(|account| {
            // A later tenant with the same name does not pay for it.
            let created = tenant_with(cx.world, account).and_then(|tenant| tenant.create_time);
            !prices.traffic_per_gib.is_empty()
                && created.iter().all(|at| millis(at) / HOUR_MS <= one.hour)
        });
        account.into_iter().for_each(|account| by_account.entry(account).or_default().push(one));
    }
    for (account, booked) in by_account {
        let key = row_key(&account, &DomainId::name_of(id), number(id, uid.as_bytes()));
        let (clock, row) = (Clock::read(cx, view), view.get::<ChargeRecord>(&key));
        let mut record = settled::opened(key, row.as_ref(), &clock);
        let domain = cx.world.same_domain(id, uid);
        let created_ms = domain.and_then(|row| row.value.create_time.as_ref()).map_or(0, millis);
        let is_ordered = match domain.filter(|row| tenant_of(&row.value) == booked[0].tenant) {
            Some(row) => {
                ResourceRow::Domain(row).display_name().clone_into(&mut record.display_name);
                is_ordered_by_tenant(&row.value)
            }
            None => record.charges.iter().flat_map(|it| &it.terms).any(|it| !it.sold_by_provider),
        };
        let terms = ChargeTerms {
            item: ChargeItem::Traffic.into(),
            price: Some(Price { hourly: String::new(), monthly: prices.traffic_per_gib.clone() }),
            sold_by_provider: !is_ordered,
            hourly_allowance: is_ordered && prices.hourly_traffic_allowance(),
            ..ChargeTerms::default()
        };
        let bytes = |one: &CountedTraffic| match terms.hourly_allowance {
            true => one.bytes,
            false => one.period_bytes.saturating_sub(one.limit_bytes).min(one.bytes),
        };
        let charged: Vec<_> = booked.into_iter().filter(|one| bytes(one) > 0).collect();
        for one in &charged {
            let charge = accrual::charge_with(&mut record, terms.clone());
            accrual::add(charge, dates(one.hour, created_ms, &clock), bytes(one));
        }
        if !charged.is_empty() {
            txn = write(txn, row.as_ref(), record, &clock);
        }
    }
    txn
}

/// The terms of the domain's hourly allowance, if it has sent traffic under that allowance this month.
/// These terms stay in force until the month ends, even after a change to a monthly or unlimited
/// allowance. Otherwise the change would leave earlier traffic uncovered, and raise the bill.
pub(super) fn needed_allowance(record: &ChargeRecord, month: Month) -> Option<ChargeTerms> {
    let hourly =
        || record.charges.iter().filter(|it| it.terms.iter().any(|terms| terms.hourly_allowance));
    hourly().find(|it| {
        it.terms.iter().any(accrual::counts_bytes) && it.accrued.contains_key(&month.0)
    })?;
    hourly().find(|it| it.since_ms != 0)?.terms.clone()
}

/// The part of the hour between the domain's creation and now. A node's wrong clock cannot move it out
/// of the kept months.
fn dates(hour: i64, created_ms: i64, clock: &Clock) -> TimeSpan {
    let oldest_ms = Month(clock.open_month.0 - KEPT_MONTHS).span_ms().start;
    let start_ms = (hour * HOUR_MS).max(oldest_ms).min(clock.now_ms / HOUR_MS * HOUR_MS);
    let end_ms = (start_ms + HOUR_MS).min(clock.now_ms);
    TimeSpan {
        start_ms: if (start_ms..end_ms).contains(&created_ms) { created_ms } else { start_ms },
        end_ms,
    }
}
