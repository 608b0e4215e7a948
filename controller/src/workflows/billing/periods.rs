//! Traffic periods: the time between two resets of a domain's traffic count.
//!
//! A period begins at midnight UTC on the contract's reset day, or on the first of the month. Its
//! end is fixed when it begins, so a change of the reset day only shortens the following period. A
//! transfer of the domain splits it in two.
//!
//! The newest period is in the domain's meter. If it is a calendar month, the meter's month-to-date
//! usage stands for it: older leaders keep that up to date, and would drop a new field. Earlier
//! periods are in a separate row, which is written only at a reset and for late usage.

use std::ops::Range;

use drover_proto::v1::{Consumed, Contract, Plan, Provisioned, TrafficPeriod, UsageRecord};
use drover_types::TenantId;
use jiff::civil::Date;
use jiff::tz::Offset;

use super::ledger::{self, HOUR_MS, hour_of, month_of};
use super::traffic;
use crate::model::{
    DomainRecord, MeterRecord, TrafficCount, TrafficHistoryRecord, World, tenant_of,
};
use crate::store::{Txn, View};
use crate::workflows::base::context::Now;
use crate::workflows::base::time::{millis, timestamp};

/// The number of past periods that are kept.
const PAST_MAX: usize = 12;

/// The domain's current period.
#[must_use]
pub fn current(world: &World, view: &View, domain: &DomainRecord, now: Now) -> TrafficPeriod {
    let count = count_at(&meter_of(view, domain), domain, hour_of(now));
    present(&with_terms(count, world.sales.plan_of(domain), domain))
}

/// The domain's traffic in its current period. The other counters are 0.
#[must_use]
pub fn so_far(view: &View, domain: &DomainRecord, now: Now) -> Consumed {
    of_meter(&meter_of(view, domain), domain, now)
}

/// Like [`so_far`], for a meter that is not stored yet.
pub(super) fn of_meter(meter: &MeterRecord, domain: &DomainRecord, now: Now) -> Consumed {
    consumed(&count_at(meter, domain, hour_of(now)))
}

/// The current period and the past ones, newest first. With a `tenant`, omits the periods that
/// ended under another tenant.
#[must_use]
pub fn list(
    world: &World,
    view: &View,
    domain: &DomainRecord,
    tenant: Option<&str>,
    now: Now,
) -> Vec<TrafficPeriod> {
    let mut update = PeriodUpdate::new(world, view, domain, &meter_of(view, domain));
    update.advance(hour_of(now));
    let past = update.past().iter().rev().take(PAST_MAX);
    let past = past.filter(|count| tenant.is_none_or(|id| id == count.tenant)).map(present);
    [current(world, view, domain, now)].into_iter().chain(past).collect()
}

/// The hours of the period that contains `hour`, for the meter with this key and `newest` period.
pub(super) fn around(
    view: &View,
    key: &str,
    newest: Option<&TrafficCount>,
    reset_day: u32,
    hour: i64,
) -> Range<i64> {
    let hours = |count: &TrafficCount| count.start_hour..count.end_hour;
    let known = match newest {
        Some(count) if hours(count).contains(&hour) => Some(hours(count)),
        Some(count) if hour < count.start_hour => view
            .get::<TrafficHistoryRecord>(key)
            .and_then(|row| row.value.periods.iter().map(hours).find(|past| past.contains(&hour))),
        _ => None,
    };
    let ended = newest.filter(|count| count.end_hour <= hour);
    known.unwrap_or_else(|| hours(&following(ended, reset_day, hour)))
}

/// Traffic that was added to a period, with the terms of that period.
pub(super) struct CountedTraffic {
    pub tenant: String,
    pub hour: i64,
    /// The bytes that count.
    pub bytes: u64,
    /// The period's total, which includes them.
    pub period_bytes: u64,
    /// 0 if it is unlimited.
    pub limit_bytes: u64,
}

impl CountedTraffic {
    fn new(period: TrafficCount, hour: i64, added: Consumed) -> Self {
        let [bytes, period_bytes] =
            [added, consumed(&period)].map(|all| traffic::sum(period.incoming_is_free, all));
        Self { tenant: period.tenant, hour, bytes, period_bytes, limit_bytes: period.limit_bytes }
    }
}

/// Counts usage in the last period of a deleted domain, which `last` describes. The meter's month
/// includes it already.
pub(super) fn add_after_deletion(
    world: &World,
    meter: &mut MeterRecord,
    last: &UsageRecord,
    (hour, consumed): (i64, Consumed),
) -> Option<CountedTraffic> {
    let Provisioned { plan, plan_version, .. } = last.provisioned.clone()?;
    let plan = world.sales.plan_in(&Contract { plan, plan_version, ..Contract::default() })?;
    let has_hour = |count: &TrafficCount| (count.start_hour..count.end_hour).contains(&hour);
    let count = match meter.period.as_mut() {
        Some(count) => has_hour(count).then(|| increase(count, consumed)),
        None => calendar_month(meter).filter(has_hour),
    };
    let count = TrafficCount {
        limit_bytes: plan.traffic_bytes,
        incoming_is_free: plan.incoming_is_free,
        tenant: TenantId::bare(&last.tenant).to_owned(),
        ..count.unwrap_or_else(|| increase(&mut TrafficCount::default(), consumed))
    };
    Some(CountedTraffic::new(count, hour, consumed))
}

/// Returns the new count.
fn increase(count: &mut TrafficCount, consumed: Consumed) -> TrafficCount {
    count.net_in_bytes = count.net_in_bytes.saturating_add(consumed.net_in_bytes);
    count.net_out_bytes = count.net_out_bytes.saturating_add(consumed.net_out_bytes);
    count.clone()
}

/// Changes to the periods of one domain.
pub(super) struct PeriodUpdate<'a> {
    view: &'a View,
    domain: &'a DomainRecord,
    plan: Option<&'a Plan>,
    newest: Option<TrafficCount>,
    /// Oldest first. Read only when it is needed.
    past: Option<Vec<TrafficCount>>,
}

impl<'a> PeriodUpdate<'a> {
    /// Begins with the meter as it is stored.
    pub(super) fn new(
        world: &'a World,
        view: &'a View,
        domain: &'a DomainRecord,
        meter: &MeterRecord,
    ) -> Self {
        Self { view, domain, plan: world.sales.plan_of(domain), newest: newest(meter), past: None }
    }

    /// Ends the newest period if `hour` is after it.
    pub(super) fn advance(&mut self, hour: i64) {
        if self.newest.as_ref().is_some_and(|count| hour < count.end_hour) {
            return;
        }
        let next = following(self.newest.as_ref(), reset_day(self.domain), hour);
        if let Some(ended) = self.newest.replace(next).filter(|ended| self.existed_in(ended)) {
            let ended = with_terms(ended, self.plan, self.domain);
            self.past().push(ended);
        }
    }

    /// Ends the current period in this hour, and begins an empty one for the rest of its time. Returns
    /// the hours that were planned for it.
    pub(super) fn split(&mut self, hour: i64) -> Range<i64> {
        self.advance(hour);
        let ended = self.newest.take().unwrap_or_default();
        let (planned, start_hour) = (ended.start_hour..ended.end_hour, hour.max(ended.start_hour));
        self.newest =
            Some(TrafficCount { start_hour, end_hour: planned.end, ..TrafficCount::default() });
        let ended =
            with_terms(TrafficCount { end_hour: start_hour, ..ended }, self.plan, self.domain);
        self.past().push(ended);
        planned
    }

    /// Adds usage to the period that contains its hour.
    pub(super) fn add(&mut self, hour: i64, consumed: Consumed) -> Option<CountedTraffic> {
        self.advance(hour);
        let count = match self.newest.as_mut().filter(|count| count.start_hour <= hour) {
            Some(count) => with_terms(increase(count, consumed), self.plan, self.domain),
            None => increase(self.past_at(hour)?, consumed),
        };
        Some(CountedTraffic::new(count, hour, consumed))
    }

    /// Sets the meter's period, and writes the past ones if they have changed. The caller writes
    /// the meter, whose guard protects both rows.
    pub(super) fn finish(self, txn: Txn, meter: &mut MeterRecord) -> Txn {
        let month = calendar_month(meter);
        meter.period = self.newest.filter(|count| Some(count) != month.as_ref());
        let Some(mut periods) = self.past else { return txn };
        periods.drain(..periods.len().saturating_sub(PAST_MAX));
        txn.put(&TrafficHistoryRecord { id: meter.id.clone(), periods })
    }

    fn past(&mut self) -> &mut Vec<TrafficCount> {
        self.past.get_or_insert_with(|| {
            let key = ledger::key(&self.domain.id, &self.domain.uid);
            let row = self.view.get::<TrafficHistoryRecord>(&key);
            row.map(|row| row.value.periods).unwrap_or_default()
        })
    }

    /// The past period that contains the hour. It is added if this is its first usage.
    fn past_at(&mut self, hour: i64) -> Option<&mut TrafficCount> {
        let mut new =
            with_terms(following(None, reset_day(self.domain), hour), self.plan, self.domain);
        let (newest_start, existed) = (self.newest.as_ref()?.start_hour, self.existed_in(&new));
        let past = self.past();
        let index = past.partition_point(|count| count.end_hour <= hour);
        let next_start = past.get(index).map_or(newest_start, |next| next.start_hour);
        if hour < next_start {
            if !existed {
                return None;
            }
            let previous_end = past[..index].last().map_or(0, |previous| previous.end_hour);
            new.start_hour = new.start_hour.max(previous_end);
            new.end_hour = new.end_hour.min(next_start);
            past.insert(index, new);
        }
        past.get_mut(index)
    }

    /// A node with a wrong clock can report usage from before the domain's creation.
    fn existed_in(&self, count: &TrafficCount) -> bool {
        self.domain.create_time.as_ref().map_or(0, millis) < count.end_hour * HOUR_MS
    }
}

fn meter_of(view: &View, domain: &DomainRecord) -> MeterRecord {
    view.get(&ledger::key(&domain.id, &domain.uid)).map(|row| row.value).unwrap_or_default()
}

/// The meter's period, or an empty one if that has ended before `hour`.
fn count_at(meter: &MeterRecord, domain: &DomainRecord, hour: i64) -> TrafficCount {
    match newest(meter) {
        Some(count) if hour < count.end_hour => count,
        ended => following(ended.as_ref(), reset_day(domain), hour),
    }
}

pub(super) fn reset_day(domain: &DomainRecord) -> u32 {
    domain.contract.as_ref().map_or(0, |contract| contract.traffic_reset_day)
}

pub(super) fn newest(meter: &MeterRecord) -> Option<TrafficCount> {
    meter.period.clone().or_else(|| calendar_month(meter))
}

/// The meter's month as a period; `None` for a new meter.
fn calendar_month(meter: &MeterRecord) -> Option<TrafficCount> {
    let Consumed { net_in_bytes, net_out_bytes, .. } = meter.of_month.unwrap_or_default();
    (meter.month != 0).then(|| TrafficCount {
        net_in_bytes,
        net_out_bytes,
        ..empty(meter.month, 1)
    })
}

/// The empty period that contains `hour`. It does not overlap the one that has `ended`.
fn following(ended: Option<&TrafficCount>, day: u32, hour: i64) -> TrafficCount {
    let month = month_of(hour);
    let mut count = empty(month - i32::from(hour < reset_hour(month, day)), day);
    count.start_hour = count.start_hour.max(ended.map_or(0, |ended| ended.end_hour));
    count
}

/// The empty period that begins on a day of the month.
fn empty(month: i32, day: u32) -> TrafficCount {
    let [start_hour, end_hour] = [month, month + 1].map(|month| reset_hour(month, day));
    TrafficCount { start_hour, end_hour, ..TrafficCount::default() }
}

/// The hour in which a day begins, or the month's last day if the month is shorter.
fn reset_hour(month: i32, day: u32) -> i64 {
    let first = Date::new((month / 12) as i16, (month % 12 + 1) as i8, 1).unwrap_or_default();
    let start = Offset::UTC.to_timestamp(first.into()).unwrap_or_default();
    let day = i64::from(day).clamp(1, first.days_in_month().into());
    start.as_millisecond() / HOUR_MS + (day - 1) * 24
}

fn with_terms(count: TrafficCount, plan: Option<&Plan>, domain: &DomainRecord) -> TrafficCount {
    TrafficCount {
        limit_bytes: plan.map_or(0, |plan| plan.traffic_bytes),
        incoming_is_free: plan.is_some_and(|plan| plan.incoming_is_free),
        tenant: tenant_of(domain).to_owned(),
        ..count
    }
}

fn consumed(count: &TrafficCount) -> Consumed {
    let TrafficCount { net_in_bytes, net_out_bytes, .. } = *count;
    Consumed { net_in_bytes, net_out_bytes, ..Consumed::default() }
}

fn present(count: &TrafficCount) -> TrafficPeriod {
    TrafficPeriod {
        start_time: Some(timestamp(count.start_hour * HOUR_MS)),
        end_time: Some(timestamp(count.end_hour * HOUR_MS)),
        net_in_bytes: count.net_in_bytes,
        net_out_bytes: count.net_out_bytes,
        traffic_bytes: traffic::sum(count.incoming_is_free, consumed(count)),
        traffic_limit_bytes: count.limit_bytes,
    }
}
