//! The checks of a domain's addresses, firewalls and traffic limits.

use std::net::IpAddr;
use std::time::Duration;

use drover_proto::v1::{
    DiagnosisCheck, FirewallAction, FirewallDirection, FirewallProtocol, FirewallRule, Guest,
    InterfaceFirewall, NetworkInterface, Remedy, Verdict,
};
use drover_types::{ManagedBridge, Remote};

use super::rules::{Effect, Probe, evaluate};
use super::{ASK_PROVIDER, Facts, NO_ADVICE, Outcome, error, outcome, passed, unknown, warning};
use crate::model::{is_isolated, nat};

/// A guest has configured its network by this time after its boot.
const NETWORK_TIME: Duration = Duration::from_secs(120);
/// Healthy guests send a few frames from other addresses, for example from containers.
const FOREIGN_FRAMES_MIN: u64 = 20;
/// TCP finds the available bandwidth by losing packets, so a few drops are normal.
const LIMITED_FRAMES_MIN: u64 = 100;
const LIMITED_PERCENT_MIN: u64 = 5;

/// The interfaces through which customers reach the domain, with their indexes: those in the private
/// network of the source, or else the public ones, or else all.
pub(super) fn entrances(facts: &Facts, source: Option<IpAddr>) -> Vec<(usize, &NetworkInterface)> {
    let all = facts.domain.spec.iter().flat_map(|spec| &spec.interfaces).enumerate();
    let (private, public): (Vec<_>, Vec<_>) =
        all.partition(|(_, nic)| ManagedBridge::is_private(&nic.bridge));
    let mut inside = private.clone();
    inside.retain(|(_, nic)| source.is_some_and(|source| is_inside(nic, source)));
    [inside, public].into_iter().find(|found| !found.is_empty()).unwrap_or(private)
}

/// Whether the source is in the interface's subnet, or behind a route other than the default one.
fn is_inside(nic: &NetworkInterface, source: IpAddr) -> bool {
    let subnets = own_addresses(nic).map(|address| {
        let length = if address.is_ipv4() { nic.prefix_length } else { nic.ipv6_prefix_length };
        format!("{address}/{length}")
    });
    let all = subnets.chain(nic.routes.iter().map(|route| route.destination.clone()));
    all.filter_map(|text| text.parse::<Remote>().ok())
        .any(|subnet| !subnet.is_everywhere() && subnet.contains(source))
}

fn own_addresses(nic: &NetworkInterface) -> impl Iterator<Item = IpAddr> {
    nic.addresses.iter().filter_map(|text| text.parse().ok())
}

/// An interface's own and floating addresses.
fn addresses(facts: &Facts, (index, nic): (usize, &NetworkInterface)) -> Vec<IpAddr> {
    let floating = facts.interfaces.get(index).into_iter().flat_map(|nic| &nic.floating_addresses);
    own_addresses(nic).chain(floating.filter_map(|text| text.parse().ok())).collect()
}

pub(super) fn address(facts: &Facts, probe: Probe) -> Outcome {
    let entrances = entrances(facts, probe.source);
    let all: Vec<IpAddr> = entrances.iter().flat_map(|nic| addresses(facts, *nic)).collect();
    // On a bridge without a network, a guest can have addresses that are unknown here.
    let is_unmanaged =
        |(_, nic): &(usize, &NetworkInterface)| nic.network.is_empty() && nic.addresses.is_empty();
    if entrances.is_empty() {
        return error("The server has no network interface.", ASK_PROVIDER);
    }
    if entrances.iter().any(is_unmanaged) {
        let message = "The server configures its own IP address, which could not be checked.";
        return outcome(Verdict::Unspecified, message, NO_ADVICE);
    }
    let usable =
        |address: &&IpAddr| probe.source.is_none_or(|ip| ip.is_ipv4() == address.is_ipv4());
    let is_private = entrances.iter().all(|(_, nic)| ManagedBridge::is_private(&nic.bridge));
    let is_member = |source| entrances.iter().any(|(_, nic)| is_inside(nic, source));
    let range = facts.domain.spec.as_ref().and_then(nat::range_of);
    let is_behind_nat =
        |ip: &IpAddr| range.is_some_and(|own| own.private_address == ip.to_string());
    match (all.iter().find(usable), all.first()) {
        (_, None) => error("The server has no IP address.", ASK_PROVIDER),
        (None, Some(other)) => {
            let (has, lacks) = if other.is_ipv4() { ("IPv4", "IPv6") } else { ("IPv6", "IPv4") };
            let advice =
                format!("Connect over {has}, or ask your provider for an {lacks} address.");
            error(
                &format!("The server has no {lacks} address."),
                (&advice, Remedy::ContactProvider),
            )
        }
        _ if is_private && !probe.source.is_some_and(is_member) => warning(
            "The server has addresses only in private networks.",
            ("Connect from another server in the same private network.", Remedy::Unspecified),
        ),
        (Some(address), _) if is_behind_nat(address) => {
            passed(&format!("The server has the private address {address}."))
        }
        (Some(address), _) => passed(&format!("The server has the address {address}.")),
    }
}

pub(super) fn subnets(facts: &Facts) -> Outcome {
    let [first, second] = facts.overlaps.first()?;
    let [one, other] = [first, second].map(|own| own.interface + 1);
    let message = format!(
        "The subnet {} of the server's network interface {one} overlaps {} of interface {other}, so \
         some addresses may be unreachable.",
        first.subnet, second.subnet
    );
    let advice = format!(
        "Disable interface {other} in the operating system, and use a network with another subnet."
    );
    warning(&message, (&advice, Remedy::OpenConsole))
}

/// Whether the guest has configured an address, or for a routed IPv6 prefix any address in it.
fn uses(guest: &Guest, nic: &NetworkInterface, assigned: IpAddr) -> bool {
    let prefixes = nic.ipv6_prefixes.iter().filter_map(|text| text.parse::<Remote>().ok());
    let prefixes: Vec<Remote> = prefixes.filter(|prefix| prefix.contains(assigned)).collect();
    let listed = guest.interfaces.iter().flat_map(|interface| &interface.addresses);
    let mut listed = listed.filter_map(|text| text.split('/').next()?.parse::<IpAddr>().ok());
    listed.any(|ip| ip == assigned || prefixes.iter().any(|prefix| prefix.contains(ip)))
}

pub(super) fn guest_network(facts: &Facts) -> Outcome {
    let entrances = entrances(facts, None);
    let (_, first) = entrances.first().filter(|_| facts.is_running())?;
    let has_settled = facts.uptime() >= NETWORK_TIME;
    let advice = |address: Option<IpAddr>| match address {
        Some(address) => format!("Open the console and configure the address {address}."),
        None => "Open the console and check the system's network configuration.".to_owned(),
    };
    // A guest agent that cannot list interfaces reports none. Further addresses and interfaces are
    // the customer's to configure, so only the first address of each IP version is expected.
    let guest = facts.guest.as_ref().filter(|guest| !guest.interfaces.is_empty());
    let expected = [true, false].map(|v4| own_addresses(first).find(|ip| ip.is_ipv4() == v4));
    let main = expected.into_iter().flatten().next();
    if let Some((guest, main)) = guest.zip(main) {
        let Some(missing) = expected.into_iter().flatten().find(|ip| !uses(guest, first, *ip))
        else {
            return passed("The server's operating system uses the assigned address.");
        };
        let message = format!("The server's operating system does not use its address {missing}.");
        let report = if missing == main && has_settled { error } else { warning };
        return report(&message, (&advice(Some(missing)), Remedy::OpenConsole));
    }
    let Some(symptoms) = facts.symptoms else {
        return unknown("The server's network activity could not be checked.");
    };
    let (foreign, sent) = (symptoms.foreign_source_frames, symptoms.sent_frames);
    if symptoms.is_silent && has_settled {
        let message = "The server has sent nothing to the network since it booted.";
        warning(message, (&advice(None), Remedy::OpenConsole))
    } else if foreign >= FOREIGN_FRAMES_MIN && foreign.saturating_mul(2) >= sent {
        let message = "In the last five minutes, most of the server's packets were dropped because \
                       they came from an address that is not assigned to it.";
        warning(message, (&advice(main), Remedy::OpenConsole))
    } else if sent > 0 && !is_isolated(&facts.domain) {
        passed("The server has sent packets in the last five minutes.")
    } else {
        None
    }
}

/// The effect of rules on every interface and IP version by which the probe can arrive.
fn effect(
    facts: &Facts,
    probe: Probe,
    direction: FirewallDirection,
    layer: fn(&InterfaceFirewall) -> (&[FirewallRule], FirewallAction),
) -> Option<Effect> {
    let mut effects = Vec::new();
    for entrance in entrances(facts, probe.source) {
        let (rules, default) = layer(facts.firewalls.get(entrance.0)?);
        let known = probe.source.map_or_else(|| addresses(facts, entrance), |source| vec![source]);
        for is_ipv4 in [true, false] {
            if known.is_empty() || known.iter().any(|address| address.is_ipv4() == is_ipv4) {
                effects.push(evaluate(rules, default, probe, direction, is_ipv4));
            }
        }
    }
    effects.into_iter().reduce(Effect::or)
}

fn provider_layer(firewall: &InterfaceFirewall) -> (&[FirewallRule], FirewallAction) {
    (&firewall.provider_rules, FirewallAction::Accept)
}

/// Tenants do not see these rules, so the result has no rule number and no check is shown as passed.
pub(super) fn provider_firewall(facts: &Facts, probe: Probe) -> Outcome {
    let blocks = format!("Your provider blocks {probe}");
    match effect(facts, probe, FirewallDirection::Incoming, provider_layer)? {
        Effect::Accepted => None,
        Effect::Dropped(_) => error(&format!("{blocks}."), ASK_PROVIDER),
        Effect::PartlyDropped(_) | Effect::MostlyDropped(_) => {
            warning(&format!("{blocks} in some cases."), ASK_PROVIDER)
        }
    }
}

/// A customer who checks port 25 usually cannot send mail. Blocks of particular destinations are
/// not reported.
pub(super) fn provider_outgoing(facts: &Facts, probe: Probe) -> Outcome {
    if probe.protocol != FirewallProtocol::Tcp {
        return None;
    }
    let probe = Probe { source: None, ..probe };
    match effect(facts, probe, FirewallDirection::Outgoing, provider_layer)? {
        Effect::Accepted | Effect::PartlyDropped(_) => None,
        Effect::Dropped(_) | Effect::MostlyDropped(_) => {
            warning(&format!("Your provider blocks outgoing {probe}."), ASK_PROVIDER)
        }
    }
}

pub(super) fn firewall(facts: &Facts, probe: Probe) -> Outcome {
    let effect =
        effect(facts, probe, FirewallDirection::Incoming, |own| (&own.rules, own.incoming()))?;
    let is_unshared = |(index, _): &(usize, _)| {
        facts.firewalls.get(*index).is_some_and(|own| own.shared_firewalls.is_empty())
    };
    let note = match facts.has_shared_firewalls
        && entrances(facts, probe.source).iter().all(is_unshared)
    {
        true => " Shared firewalls do not filter private networks.",
        false => "",
    };
    let (rule, scope) = match effect {
        Effect::Accepted => return passed(&format!("The server's firewall allows {probe}.{note}")),
        Effect::Dropped(rule) => (rule, ""),
        Effect::MostlyDropped(rule) => (rule, ", except from the addresses that a rule allows"),
        Effect::PartlyDropped(rule) => (rule, " from some addresses"),
    };
    let (message, advice) = match rule {
        0 => (
            format!("The server's firewall drops {probe} by default{scope}.{note}"),
            "Add a rule that allows this traffic from your address.".to_owned(),
        ),
        _ => (
            format!("Rule {rule} of the server's firewall drops {probe}{scope}."),
            format!("Change or delete rule {rule}, or allow your address in an earlier rule."),
        ),
    };
    let report = if matches!(effect, Effect::Dropped(_)) { error } else { warning };
    let check = report(&message, (&advice, Remedy::EditFirewall))?;
    Some(DiagnosisCheck { firewall_rule: rule, ..check })
}

pub(super) fn bandwidth(facts: &Facts) -> Outcome {
    let (contract, normal) = facts.domain.contract.as_ref().zip(facts.plan_bits_per_second)?;
    let limit = contract.bits_per_second;
    if contract.traffic_percent == 0 || limit == 0 || limit == normal {
        return passed("The server's bandwidth is not reduced.");
    }
    let message = format!(
        "The server's bandwidth is reduced to {} Mbit/s because it has used {} % of its traffic \
         allowance.",
        limit as f64 / 1e6,
        contract.traffic_percent
    );
    let advice = "Wait until the allowance resets, or ask your provider for a larger plan.";
    warning(&message, (advice, Remedy::ContactProvider))
}

pub(super) fn rate_limit(facts: &Facts) -> Outcome {
    let symptoms = facts.symptoms.filter(|_| facts.is_running())?;
    let dropped = symptoms.over_limit_frames;
    let frames = symptoms.sent_frames.saturating_add(symptoms.received_frames);
    if dropped < LIMITED_FRAMES_MIN || dropped < frames / 100 * LIMITED_PERCENT_MIN {
        return passed("The server's traffic is within its rate limits.");
    }
    let message = format!(
        "In the last five minutes, {dropped} packets were dropped because the server's traffic \
         exceeded its bandwidth or packet limit."
    );
    let advice = "Look for programs that cause heavy traffic. If there are none, the server may be \
                  under attack, and you should contact your provider.";
    warning(&message, (advice, Remedy::OpenConsole))
}
