//! Validates tenants, plans, locations, add-ons and webhooks.

use drover_proto::v1::{AddOns, Location, Plan, Tenant, TrafficAction, Webhook};
use drover_types::{
    ADDRESSES_MAX, BITS_PER_SECOND_MAX, BITS_PER_SECOND_MIN, CpuCap, DiskBytes, ImageUrl,
    LocationId, MemoryBytes, PACKETS_PER_SECOND_MAX, PACKETS_PER_SECOND_MIN, PlanId, PoolId,
    TenantId, Vcpus, WebhookId, check_line,
};

use super::SEPARATOR;
use super::domain::policy;
use super::firewall::{at_most, limit, provider_rules};
use super::{at, disk_limits, labels, network_id};
use crate::api::errors::invalid;
use crate::workflows::Refusal;
use crate::workflows::billing::location::LOCATIONS_MAX;
use crate::workflows::billing::order::Choices;

const THRESHOLDS_MAX: usize = 8;
const PERCENT_MAX: u32 = 10_000;
/// An interface has these beside its first address of each IP version.
const MORE_ADDRESSES_MAX: usize = ADDRESSES_MAX - 2;
const REASONS_MAX: usize = 64;
const REASON_BYTES_MAX: usize = 64;

/// Parses `tenants/{id}`.
pub(in crate::api) fn tenant_id(field: &str, name: &str) -> Result<TenantId, Refusal> {
    TenantId::from_name(name).map_err(at(field))
}

/// Parses `plans/{id}`.
pub(in crate::api) fn plan_id(field: &str, name: &str) -> Result<PlanId, Refusal> {
    PlanId::from_name(name).map_err(at(field))
}

/// Parses `locations/{id}`.
pub(in crate::api) fn location_id(field: &str, name: &str) -> Result<LocationId, Refusal> {
    LocationId::from_name(name).map_err(at(field))
}

/// Accepts `locations/{id}` or an empty name.
pub(in crate::api) fn maybe_location(field: &str, name: &str) -> Result<(), Refusal> {
    if name.is_empty() { Ok(()) } else { location_id(field, name).map(drop) }
}

pub(in crate::api) fn location(given: &Location) -> Result<LocationId, Refusal> {
    let id = location_id("location.name", &given.name)?;
    check_line(&given.display_name).map_err(at("location.display_name"))?;
    if !given.network.is_empty() {
        network_id("location.network", &given.network)?;
    }
    Ok(id)
}

/// Validates add-ons. The workflow checks their sum with the plan.
pub(in crate::api) fn add_ons(field: &str, given: Option<AddOns>) -> Result<AddOns, Refusal> {
    let given = given.unwrap_or_default();
    for (name, bytes) in [("memory_bytes", given.memory_bytes), ("disk_bytes", given.disk_bytes)] {
        if !bytes.is_multiple_of(1 << 20) {
            let field = format!("{field}.{name}");
            return Err(invalid(&field, &bytes.to_string(), "a multiple of 1 MiB"));
        }
    }
    at_most(&format!("{field}.ipv4_addresses"), given.ipv4_addresses as usize, MORE_ADDRESSES_MAX)?;
    Ok(given)
}

/// Validates the fields that orders and stock requests have in common.
pub(in crate::api) fn choices(
    location: &str,
    network: &str,
    more: Option<AddOns>,
) -> Result<Choices, Refusal> {
    maybe_location("location", location)?;
    if !network.is_empty() {
        network_id("network", network)?;
    }
    let add_ons = add_ons("add_ons", more)?;
    Ok(Choices {
        location: location.to_owned(),
        network: network.to_owned(),
        add_ons,
        ..Choices::default()
    })
}

pub(in crate::api) fn tenant(given: &mut Tenant) -> Result<TenantId, Refusal> {
    if given.name.contains(SEPARATOR) {
        return Err(invalid("tenant.name", &given.name, "an id without consecutive dashes"));
    }
    check_line(&given.display_name).map_err(at("tenant.display_name"))?;
    super::account::amount("tenant.spending_limit", &mut given.spending_limit)?;
    let id = tenant_id("tenant.name", &given.name)?;
    // The generated ids of its resources add two dashes and eight digits.
    let bytes_max = drover_types::ID_BYTES_MAX - 10;
    if given.ordering && id.as_str().len() > bytes_max {
        return Err(invalid(
            "tenant.ordering",
            "true",
            &format!("false for an id of more than {bytes_max} characters"),
        ));
    }
    Ok(id)
}

pub(in crate::api) fn plan(given: &mut Plan) -> Result<PlanId, Refusal> {
    let id = plan_id("plan.name", &given.name)?;
    check_line(&given.display_name).map_err(at("plan.display_name"))?;
    super::account::price("plan.price", given.price.as_mut())?;
    super::account::price("plan.backup_price", given.backup_price.as_mut())?;
    Vcpus::try_from(given.vcpus).map_err(at("plan.vcpus"))?;
    MemoryBytes::try_from(given.memory_bytes).map_err(at("plan.memory_bytes"))?;
    DiskBytes::try_from(given.disk_bytes).map_err(at("plan.disk_bytes"))?;
    if !given.pool.is_empty() {
        PoolId::parse(&given.pool).map_err(at("plan.pool"))?;
    }
    if !given.network.is_empty() {
        network_id("plan.network", &given.network)?;
    }
    super::backup::policies("plan", given.backup.as_ref(), given.failover)?;
    super::replica::policy("plan", given.replica.as_ref())?;
    if let Some(rules) = &mut given.provider_rules {
        // An empty list removes the rules, and an absent one keeps them.
        *rules = provider_rules("plan", Some(rules.clone()))?.unwrap_or_default();
    }
    plan_locations(&given.locations)?;
    plan_limits(given)?;
    labels("plan.metadata", &given.metadata)?;
    let speeds = BITS_PER_SECOND_MIN..=BITS_PER_SECOND_MAX;
    limit("plan.bits_per_second", given.bits_per_second, &speeds)?;
    at_most("plan.thresholds", given.thresholds.len(), THRESHOLDS_MAX)?;
    if given.traffic_bytes == 0 && !given.thresholds.is_empty() {
        return Err(invalid(
            "plan.traffic_bytes",
            "0",
            "a traffic allowance, because thresholds are percentages of it",
        ));
    }
    let mut least = 1;
    for (index, threshold) in given.thresholds.iter().enumerate() {
        let field = |name: &str| format!("plan.thresholds[{index}].{name}");
        if !(least..=PERCENT_MAX).contains(&threshold.percent) {
            let expected =
                format!("{least} to {PERCENT_MAX} (thresholds must be in ascending order)");
            return Err(invalid(&field("percent"), &threshold.percent.to_string(), &expected));
        }
        least = threshold.percent + 1;
        policy::<TrafficAction>(&field("action"), threshold.action)?;
        limit(&field("bits_per_second"), threshold.bits_per_second, &speeds)?;
        if (threshold.action() == TrafficAction::Slow) != (threshold.bits_per_second != 0) {
            let expected = "a bandwidth limit with TRAFFIC_ACTION_SLOW, and 0 with other actions";
            return Err(invalid(
                &field("bits_per_second"),
                &threshold.bits_per_second.to_string(),
                expected,
            ));
        }
    }
    Ok(id)
}

fn plan_locations(given: &[String]) -> Result<(), Refusal> {
    at_most("plan.locations", given.len(), LOCATIONS_MAX)?;
    for (index, name) in given.iter().enumerate() {
        let field = format!("plan.locations[{index}]");
        location_id(&field, name)?;
        if given[..index].contains(name) {
            return Err(invalid(&field, name, "each location at most once"));
        }
    }
    Ok(())
}

fn plan_limits(given: &Plan) -> Result<(), Refusal> {
    super::domain::cpu_credits("plan.cpu_credits", given.cpu_credits)?;
    CpuCap::try_from(given.cpu_cap_percent()).map_err(at("plan.cpu_cap_percent"))?;
    if let Some(limits) = &given.disk_limits {
        disk_limits("plan.disk_limits", limits)?;
    }
    let packets = PACKETS_PER_SECOND_MIN..=PACKETS_PER_SECOND_MAX;
    limit("plan.packets_per_second", given.packets_per_second(), &packets)?;
    match given.ipv6_prefix_length() {
        0 | 48..=128 => Ok(()),
        length => Err(invalid("plan.ipv6_prefix_length", &length.to_string(), "0, or 48 to 128")),
    }
}

/// Validates a webhook and normalises its URL and event reasons.
pub(in crate::api) fn webhook(given: &mut Webhook) -> Result<WebhookId, Refusal> {
    let id = WebhookId::from_name(&given.name).map_err(at("webhook.name"))?;
    // The same rules as for image URLs.
    let url = given.url.parse::<ImageUrl>().map_err(|rejection| {
        invalid(
            "webhook.url",
            &rejection.value,
            "an http:// or https:// URL of at most 4096 bytes, without credentials",
        )
    });
    given.url = url?.to_string();
    at_most("webhook.reasons", given.reasons.len(), REASONS_MAX)?;
    for reason in &mut given.reasons {
        *reason = reason.trim().to_ascii_uppercase();
        if !(1..=REASON_BYTES_MAX).contains(&reason.len())
            || !reason.bytes().all(|byte| byte.is_ascii_uppercase() || byte == b'_')
        {
            return Err(invalid(
                "webhook.reasons",
                reason,
                "event reasons, such as DOMAIN_SUSPENDED",
            ));
        }
    }
    Ok(id)
}
