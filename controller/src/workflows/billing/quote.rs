//! The terms that a plan change compares, and the check of the price that a customer was shown.

use drover_proto::v1::{AddOns, FieldChange, Plan, Price};
use drover_types::{Money, Reason};

use super::charges::statement::LONGEST_MONTH_HOURS;
use crate::model::{DomainRecord, World, difference, size_price};
use crate::workflows::base::refusal::Refusal;

/// The resources, limits and prices that apply to a domain.
pub(super) struct Terms {
    /// Its plan, with the values that are in force for the domain.
    pub plan: Plan,
    add_ons: AddOns,
}

impl Terms {
    pub(super) fn of(
        world: &World,
        domain: &DomainRecord,
        plan: &Plan,
        price: Option<Price>,
    ) -> Self {
        let spec = domain.spec.clone().unwrap_or_default();
        let contract = domain.contract.clone().unwrap_or_default();
        let pays_backups = contract.scheduled_backups && spec.backup.is_none();
        let plan = Plan {
            price,
            vcpus: spec.vcpus,
            memory_bytes: spec.memory_bytes,
            disk_bytes: size_price::first_disk_bytes(domain),
            // Staff can override these for one domain.
            cpu_cap_percent: Some(spec.cpu_cap_percent),
            cpu_credits: spec.cpu_credits,
            paravirtual: Some(spec.paravirtual),
            disk_limits: spec.disks.first().and_then(|disk| disk.limits),
            packets_per_second: Some(spec.firewall.as_ref().map_or(0, |it| it.packets_per_second)),
            failover: spec.failover.or(plan.failover),
            replica: spec.replica.as_deref().copied().or(plan.replica),
            backup: world.backup_policy(domain).cloned(),
            backup_price: plan.backup_price.clone().filter(|_| pays_backups),
            // These concern only orders and the billing system.
            display_name: String::new(),
            external_id: String::new(),
            metadata: Default::default(),
            pool: String::new(),
            network: String::new(),
            nat_ports: 0,
            locations: Vec::new(),
            orderable: None,
            ..plan.clone()
        };
        Self { plan, add_ons: contract.add_ons.unwrap_or_default() }
    }

    /// The differences in the fields that `redact` leaves.
    pub(super) fn changes_to(&self, new: &Self, redact: fn(Plan) -> Plan) -> Vec<FieldChange> {
        let [from, to] = [self, new].map(|terms| redact(terms.plan.clone()));
        let mut changes = difference::between("drover.v1.Plan", &from, &to);
        for change in difference::between("drover.v1.AddOns", &self.add_ons, &new.add_ons) {
            changes.push(FieldChange { field: format!("add_ons.{}", change.field), ..change });
        }
        changes
    }
}

/// The cost of the longest month at this price.
pub(super) fn month_cost(price: Option<&Price>) -> Money {
    let Some(Price { hourly, monthly }) = price else { return Money::default() };
    let hours = hourly.parse::<Money>().map(|hourly| hourly.times(LONGEST_MONTH_HOURS.into(), 1));
    hours.into_iter().chain(monthly.parse()).min().unwrap_or_default()
}

/// Refuses a request for `plan` that expects another price than the actual one.
pub(crate) fn check_price(
    plan: &str,
    expected: Option<&Price>,
    actual: Option<&Price>,
) -> Result<(), Refusal> {
    // "4" equals "4.00".
    let amounts = |price: &Price| {
        [&price.hourly, &price.monthly].map(|text| text.parse::<Money>().map_err(|_| text.clone()))
    };
    let actual = actual.cloned().unwrap_or_default();
    if expected.is_none_or(|expected| amounts(expected) == amounts(&actual)) {
        return Ok(());
    }
    let message =
        format!("a price of {plan} has changed since it was shown: review it, and try again");
    Err(Refusal::for_everyone(plan.to_owned(), Reason::PriceChanged, message))
}
