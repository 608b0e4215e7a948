//! The findings of `doctor` about money: differences between charges and usage, and free prices.

use drover_proto::v1::{ChargeItem, Finding, Price};
use drover_types::{Month, format_size};

use super::clock::{Clock, TOLERANCE_MS};
use super::terms::{account_key, row_key};
use super::{accrual, settled};
use crate::model::{ChargeRecord, DomainRecord, ResourceRow, World};
use crate::scheduler::listed;
use crate::store::{Versioned, View};
use crate::workflows::base::context::Context;
use crate::workflows::base::time::{millis, timestamp};
use crate::workflows::billing::ledger::{self, HOUR_MS};
use crate::workflows::billing::{periods, traffic};

/// The number of subjects that a finding names.
const NAMED_MAX: usize = 5;

pub(crate) fn findings(cx: &Context<'_>, view: &View) -> Vec<Finding> {
    let clock = Clock::read(cx, view);
    let differences = cx.world.domains.values().filter_map(|row| {
        let difference = difference(cx, view, &clock, row)?;
        Some(format!("{} ({difference})", row.value.id().name()))
    });
    let is_ahead = clock.now_ms - cx.now.wall_ms >= TOLERANCE_MS;
    let all = [
        (
            "charges differ from usage",
            listed(differences, NAMED_MAX, ", "),
            "compare vpsctl statement show with the usage records, and bill or credit the difference",
        ),
        (
            "a zero makes a price free, although its other amount is not zero",
            listed(accidentally_free(cx.world), NAMED_MAX, ", "),
            "remove the zero with hourly=none or monthly=none",
        ),
        (
            "charges use a later time than the leader's clock shows",
            if is_ahead { timestamp(clock.now_ms).to_string() } else { String::new() },
            "correct the clocks; charges follow a step back of up to 15 hours after 3 days",
        ),
    ];
    let found = all.into_iter().filter(|(_, subjects, _)| !subjects.is_empty());
    let finding = |(title, subjects, advice): (&str, String, &str)| {
        Finding::new("charges", format!("{title}: {subjects}")).warn_if(true, advice)
    };
    found.map(finding).collect()
}

/// Compares a domain's row of charges with its meter and its age.
fn difference(
    cx: &Context<'_>,
    view: &View,
    clock: &Clock,
    domain: &Versioned<DomainRecord>,
) -> Option<String> {
    let (resource, plan) = (ResourceRow::Domain(domain), cx.world.sales.plan_of(&domain.value)?);
    let key =
        row_key(&account_key(cx.world, resource.tenant())?, &resource.name(), resource.number());
    let record = settled::opened(key.clone(), view.get::<ChargeRecord>(&key).as_ref(), clock);
    let month = Month::at(clock.now_ms);
    let used = |item: ChargeItem, month: Month| -> u64 {
        let charges = record.charges.iter().filter(|charge| {
            charge.terms.as_ref().is_some_and(|terms| {
                terms.item() == item
                    && accrual::counts_bytes(terms) == (item == ChargeItem::Traffic)
            })
        });
        charges.map(|charge| accrual::used(charge, month, clock.now_ms).0).sum()
    };

    let created_ms = domain.value.create_time.as_ref().map_or(0, millis);
    let age_ms = clock.now_ms - created_ms.max(month.span_ms().start);
    let [charged, existed] = [used(ChargeItem::Plan, month), age_ms.unsigned_abs()]
        .map(|ms| ms.div_ceil(HOUR_MS.unsigned_abs()));
    if age_ms >= 0 && charged > existed + 1 {
        return Some(format!("{charged} hours are charged, but it has existed for {existed}"));
    }

    let (recorded, this_month) =
        (used(ChargeItem::Traffic, month), ledger::month_so_far(view, &domain.value, cx.now));
    if recorded > traffic::counted(None, this_month) && month == Month::at(cx.now.wall_ms) {
        return Some(format!(
            "{} of traffic is recorded, which it has not used",
            format_size(recorded)
        ));
    }
    let period = periods::current(cx.world, view, &domain.value, cx.now);
    let began = Month::at(period.start_time.as_ref().map_or(0, millis));
    let earlier = if began < month { used(ChargeItem::Traffic, began) } else { 0 };
    let unrecorded = period.traffic_bytes.saturating_sub(recorded + earlier);
    let is_priced = plan.traffic_bytes != 0 && !cx.world.prices().traffic_per_gib.is_empty();
    let missing =
        unrecorded.checked_sub(plan.traffic_bytes).filter(|bytes| is_priced && *bytes > 0);
    missing.map(|bytes| format!("{} above its allowance is not charged", format_size(bytes)))
}

fn accidentally_free(world: &World) -> impl Iterator<Item = String> {
    let list = world.prices();
    let items = [
        ("volume", &list.volume),
        ("ipv4", &list.ipv4_address),
        ("ipv6", &list.ipv6_address),
        ("snapshot", &list.snapshot),
        ("backup", &list.backup),
        ("memory", &list.memory),
    ];
    let plans = world.sales.plans.values().filter_map(|row| row.value.versions.last());
    let plans = plans.flat_map(|plan| {
        [
            (plan.name.clone(), &plan.price),
            (format!("the backups of {}", plan.name), &plan.backup_price),
        ]
    });
    let items = items.map(|(name, price)| (name.to_owned(), price));
    let is_free = |price: &Price| drover_types::is_free_by_accident(&price.hourly, &price.monthly);
    let free = plans.chain(items).filter(move |(_, price)| price.as_ref().is_some_and(is_free));
    free.map(|(name, _)| name)
}
