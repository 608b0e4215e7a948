//! Validates prices, and the requests of tenants that order for themselves.

use drover_proto::v1::{
    AddCreditRequest, FirewallAction, FirewallTargets, OrderDomainRequest, Price, PriceList,
    ResourceMetadata, SharedRule,
};
use drover_types::{FIREWALL_RULES_MAX, INTERFACES_MAX, LabelSelector, Money, PoolId, check_line};

use super::firewall::{at_most, rule};
use super::{at, domain, labels, network_id};
use crate::api::errors::invalid;
use crate::workflows::Refusal;
use crate::workflows::account::firewall::{DOMAINS_MAX, SELECTORS_MAX};

/// The most shared firewalls in an order.
const FIREWALLS_MAX: usize = 8;

pub(crate) fn metadata(given: Option<&ResourceMetadata>) -> Result<(), Refusal> {
    let Some(given) = given else { return Ok(()) };
    check_line(&given.display_name).map_err(at("metadata.display_name"))?;
    if !given.display_name.is_empty() && given.display_name.trim().is_empty() {
        return Err(invalid(
            "metadata.display_name",
            &given.display_name,
            "a name that is not blank",
        ));
    }
    check_line(&given.description).map_err(at("metadata.description"))?;
    labels("metadata.labels", &given.labels)
}

/// Brings an optional amount into its canonical form.
pub(super) fn amount(field: &str, given: &mut String) -> Result<(), Refusal> {
    if !given.is_empty() {
        *given = given.parse::<Money>().map_err(at(field))?.to_string();
    }
    Ok(())
}

pub(super) fn price(field: &str, given: Option<&mut Price>) -> Result<(), Refusal> {
    let Some(given) = given else { return Ok(()) };
    amount(&format!("{field}.hourly"), &mut given.hourly)?;
    amount(&format!("{field}.monthly"), &mut given.monthly)
}

pub(in crate::api) fn price_list(given: &mut PriceList) -> Result<(), Refusal> {
    given.currency = given.currency.trim().to_ascii_uppercase();
    if given.currency.len() != 3 || !given.currency.bytes().all(|c| c.is_ascii_uppercase()) {
        return Err(invalid(
            "price_list.currency",
            &given.currency,
            "an ISO 4217 code, such as EUR",
        ));
    }
    if !given.volume_pool.is_empty() {
        PoolId::parse(&given.volume_pool).map_err(at("price_list.volume_pool"))?;
    }
    for (name, one) in [
        ("volume", &mut given.volume),
        ("ipv4_address", &mut given.ipv4_address),
        ("ipv6_address", &mut given.ipv6_address),
        ("snapshot", &mut given.snapshot),
        ("backup", &mut given.backup),
        ("memory", &mut given.memory),
    ] {
        one.take_if(|one| *one == Price::default());
        price(&format!("price_list.{name}"), one.as_mut())?;
    }
    amount("price_list.traffic_per_gib", &mut given.traffic_per_gib)
}

/// The amount and the reason.
pub(in crate::api) fn credit(given: &AddCreditRequest) -> Result<(Money, &str), Refusal> {
    let amount = given.amount.parse::<Money>().map_err(at("amount"))?;
    if amount == Money::default() {
        return Err(invalid("amount", &given.amount, "an amount above zero"));
    }
    check_line(&given.reason).map_err(at("reason"))?;
    match given.reason.trim() {
        "" => Err(invalid("reason", &given.reason, "a reason that is not blank")),
        reason => Ok((amount, reason)),
    }
}

/// Checks the references of an order to the tenant's other resources.
pub(in crate::api) fn order(given: &OrderDomainRequest) -> Result<(), Refusal> {
    metadata(given.metadata.as_ref())?;
    at_most("shared_firewalls", given.shared_firewalls.len(), FIREWALLS_MAX)?;
    at_most("private_networks", given.private_networks.len(), INTERFACES_MAX - 1)?;
    for (index, name) in given.private_networks.iter().enumerate() {
        network_id("private_networks", name)?;
        if given.private_networks[..index].contains(name) {
            return Err(invalid("private_networks", name, "each network once"));
        }
    }
    at_most("primary_addresses", given.primary_addresses.len(), 2)?;
    for name in &given.primary_addresses {
        super::floating_address_id("primary_addresses", name)?;
    }
    at_most("volumes", given.volumes.len(), drover_types::DISKS_MAX - 1)?;
    for (index, name) in given.volumes.iter().enumerate() {
        drover_types::VolumeId::from_name(name).map_err(at("volumes"))?;
        if given.volumes[..index].contains(name) {
            return Err(invalid("volumes", name, "each volume once"));
        }
    }
    if given.without_ipv4 && given.without_ipv6 {
        const WHY: &str = "because the domain has no public address";
        // A stopped domain can get a primary address before its first start.
        if given.private_networks.is_empty() && !given.leave_stopped {
            return Err(invalid("private_networks", "", &format!("at least one, {WHY}")));
        }
        if !given.network.is_empty() {
            return Err(invalid("network", &given.network, &format!("none, {WHY}")));
        }
        if let count @ 1.. = given.add_ons.unwrap_or_default().ipv4_addresses {
            return Err(invalid(
                "add_ons.ipv4_addresses",
                &count.to_string(),
                &format!("0, {WHY}"),
            ));
        }
    }
    Ok(())
}

/// The rules in their canonical form.
pub(in crate::api) fn shared_rules(mut given: Vec<SharedRule>) -> Result<Vec<SharedRule>, Refusal> {
    at_most("rules", given.len(), FIREWALL_RULES_MAX)?;
    super::firewall::all_remotes("rules", given.iter().flat_map(|shared| &shared.rule))?;
    for (index, shared) in given.iter_mut().enumerate() {
        check_line(&shared.description).map_err(at(&format!("rules[{index}].description")))?;
        let (field, own) = (format!("rules[{index}].rule"), shared.rule.get_or_insert_default());
        if ![0, FirewallAction::Accept.into()].contains(&own.action) {
            let expected = "ACCEPT: a shared firewall drops what it does not allow";
            return Err(invalid(&format!("{field}.action"), "DROP", expected));
        }
        own.set_action(FirewallAction::Accept);
        rule(&field, own)?;
    }
    Ok(given)
}

pub(in crate::api) fn firewall_targets(
    field: &str,
    given: Option<FirewallTargets>,
) -> Result<FirewallTargets, Refusal> {
    let given = given.unwrap_or_default();
    let (domains, selectors) = (format!("{field}.domains"), format!("{field}.label_selectors"));
    at_most(&domains, given.domains.len(), DOMAINS_MAX)?;
    at_most(&selectors, given.label_selectors.len(), SELECTORS_MAX)?;
    given.domains.iter().try_for_each(|name| domain(&domains, name).map(drop))?;
    for text in &given.label_selectors {
        check_line(text).map_err(at(&selectors))?;
        if text.parse::<LabelSelector>().map_err(at(&selectors))? == LabelSelector::default() {
            return Err(invalid(&selectors, text, "at least one condition"));
        }
    }
    Ok(given)
}
