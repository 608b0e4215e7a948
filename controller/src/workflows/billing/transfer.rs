//! Closes the usage of a domain's owner when the domain passes to another.
//!
//! The meter keeps all open usage, and lists the part that belongs to each previous owner. The ledger
//! gives that part records of its own. The month and the traffic period start again at zero.

use std::mem::take;

use drover_proto::store::v1::PreviousOwner;
use drover_proto::v1::{Consumed, UsageRecord};

use super::ledger::{self, HOUR_MS, hour_of};
use super::periods::PeriodUpdate;
use super::{pending_backups, traffic};
use crate::model::{DomainRecord, MeterRecord, tenant_of};
use crate::store::{Txn, View};
use crate::workflows::base::context::Context;
use crate::workflows::base::time::timestamp;

/// The previous owners of one meter. Any open usage of an earlier one passes to the current owner.
const OWNERS_MAX: usize = 32;

/// Completes a transaction that changes the tenant of domains, whichever call made it.
pub fn close_usage(cx: &Context<'_>, view: &View, mut txn: Txn) -> Txn {
    for mut domain in txn.records::<DomainRecord>().collect::<Vec<_>>() {
        let before = cx.world.same_domain(&domain.id, &domain.uid).map(|row| &row.value);
        let Some(before) = before.filter(|before| tenant_of(before) != tenant_of(&domain)) else {
            continue;
        };
        txn = restart_meter(cx, view, txn, before);
        let (id, plan) = (domain.id(), cx.world.sales.plan_of(&domain));
        if let Some((contract, plan)) = domain.contract.as_mut().zip(plan) {
            txn = traffic::apply(cx, txn, &id, contract, (plan, plan), Consumed::default());
            txn = txn.amend(|written: &mut DomainRecord| {
                if written.id == domain.id {
                    written.contract.clone_from(&domain.contract);
                }
            });
        }
    }
    txn
}

fn restart_meter(cx: &Context<'_>, view: &View, txn: Txn, before: &DomainRecord) -> Txn {
    let (id, hour) = (ledger::key(&before.id, &before.uid), hour_of(cx.now));
    let row = view.get::<MeterRecord>(&id);
    let mut meter = MeterRecord { id, ..row.clone().map(|row| row.value).unwrap_or_default() };
    pending_backups::settle(view, &mut meter, cx.now);
    let mut periods = PeriodUpdate::new(cx.world, view, before, &meter);
    let period = periods.split(hour);
    let last = UsageRecord {
        traffic_start_time: Some(timestamp(period.start * HOUR_MS)),
        traffic_reset_time: Some(timestamp(period.end * HOUR_MS)),
        ..ledger::identify(cx.world, view, &meter.id)
    };
    let open = meter.open.keys().map(|hour| (*hour, of_current_owner(&meter, *hour))).collect();
    let pending_backups = take(&mut meter.pending_backups);
    meter.previous_owners.push(PreviousOwner { hour, last: Some(last), open, pending_backups });
    meter.previous_owners.drain(..meter.previous_owners.len().saturating_sub(OWNERS_MAX));
    ledger::advance_month(&mut meter, hour);
    meter.of_month = None;
    ledger::replace(periods.finish(txn, &mut meter), row.as_ref(), &meter)
}

/// The index of the previous owner that had the domain at the end of an hour; `None` for the current
/// one.
pub(super) fn owner_in(meter: &MeterRecord, hour: i64) -> Option<usize> {
    meter.previous_owners.iter().position(|owner| hour < owner.hour)
}

/// The open usage of an hour that belongs to no previous owner.
pub(super) fn of_current_owner(meter: &MeterRecord, hour: i64) -> Consumed {
    let parts = meter.previous_owners.iter().filter_map(|owner| owner.open.get(&hour));
    let all = meter.open.get(&hour).copied().unwrap_or_default();
    parts.fold(all, |rest, part| rest.zip(*part, u64::saturating_sub))
}
