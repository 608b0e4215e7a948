//! Validates a domain's firewall rules and traffic limits.

use std::fmt::Display;
use std::ops::RangeInclusive;
use std::str::FromStr;

use drover_proto::v1::{
    Firewall, FirewallAction, FirewallDirection, FirewallProtocol, FirewallRule, ProviderRules,
    SetFirewallRequest, SourceCheck,
};
use drover_types::{
    BITS_PER_SECOND_MAX, BITS_PER_SECOND_MIN, FIREWALL_RULE_PARTS_MAX, FIREWALL_RULES_MAX,
    IpProtocol, PACKETS_PER_SECOND_MAX, PACKETS_PER_SECOND_MIN, PortRange, Rejection, Remote,
};

use super::super::errors::invalid;
use super::at;
use super::domain::policy;
use crate::workflows::Refusal;
use crate::workflows::account::firewall::REMOTES_MAX;

/// The addresses of one rule. Those of all rules together are limited to [`REMOTES_MAX`].
const RULE_REMOTES_MAX: usize = 100;

/// The firewall of a new domain. Anti-spoofing is on by default.
pub(super) fn new(given: Option<Firewall>) -> Result<Option<Firewall>, Refusal> {
    let mut given = given.unwrap_or_default();
    if given.source_check() == SourceCheck::Unspecified {
        given.set_source_check(SourceCheck::On);
    }
    firewall(Some(given))
}

/// The firewall in its canonical form.
pub(super) fn firewall(given: Option<Firewall>) -> Result<Option<Firewall>, Refusal> {
    const FIELD: &str = "domain.spec.firewall";
    let Some(mut given) = given else { return Ok(None) };
    policy::<SourceCheck>(&format!("{FIELD}.source_check"), given.source_check)?;
    policy::<FirewallAction>(&format!("{FIELD}.incoming"), given.incoming)?;
    policy::<FirewallAction>(&format!("{FIELD}.outgoing"), given.outgoing)?;
    let bits = BITS_PER_SECOND_MIN..=BITS_PER_SECOND_MAX;
    limit(&format!("{FIELD}.bits_per_second"), given.bits_per_second, &bits)?;
    let packets = PACKETS_PER_SECOND_MIN..=PACKETS_PER_SECOND_MAX;
    limit(&format!("{FIELD}.packets_per_second"), given.packets_per_second, &packets)?;
    rules(&format!("{FIELD}.rules"), &mut given.rules)?;
    Ok(Some(given))
}

/// The default actions and the rules of a SetFirewall request, in their canonical form.
pub(in crate::api) fn owners_firewall(request: &SetFirewallRequest) -> Result<Firewall, Refusal> {
    let &SetFirewallRequest { incoming, outgoing, .. } = request;
    policy::<FirewallAction>("incoming", incoming)?;
    policy::<FirewallAction>("outgoing", outgoing)?;
    let mut given = request.rules.clone();
    rules("rules", &mut given)?;
    Ok(Firewall { incoming, outgoing, rules: given, ..Firewall::default() })
}

/// The provider rules of `parent` in their canonical form; `None` if there are none.
pub(super) fn provider_rules(
    parent: &str,
    given: Option<ProviderRules>,
) -> Result<Option<ProviderRules>, Refusal> {
    let mut given = given.unwrap_or_default();
    rules(&format!("{parent}.provider_rules.rules"), &mut given.rules)?;
    Ok(Some(given).filter(|given| !given.rules.is_empty()))
}

fn rules(field: &str, given: &mut [FirewallRule]) -> Result<(), Refusal> {
    at_most(field, given.len(), FIREWALL_RULES_MAX)?;
    all_remotes(field, given.iter())?;
    let mut all = given.iter_mut().enumerate();
    all.try_for_each(|(index, given)| rule(&format!("{field}[{index}]"), given))
}

pub(super) fn all_remotes<'a>(
    field: &str,
    rules: impl Iterator<Item = &'a FirewallRule>,
) -> Result<(), Refusal> {
    match rules.map(|rule| rule.remotes.len()).sum() {
        ..=REMOTES_MAX => Ok(()),
        count => {
            let expected = format!("at most {REMOTES_MAX} remotes in all rules together");
            Err(invalid(field, &count.to_string(), &expected))
        }
    }
}

/// Sets `protocol` from `ip_protocol`, which remains only for protocols without an enum value.
fn ip_protocol(field: &str, given: &mut FirewallRule) -> Result<(), Refusal> {
    if given.ip_protocol.is_empty() && given.protocol() != FirewallProtocol::Other {
        return Ok(());
    }
    let named: IpProtocol = given.ip_protocol.parse().map_err(at(field))?;
    if !matches!(given.protocol(), FirewallProtocol::Unspecified | FirewallProtocol::Other) {
        return Err(invalid(field, &named.to_string(), "empty unless the protocol is OTHER"));
    }
    let (protocol, name) = match named.0 {
        1 | 58 => (FirewallProtocol::Icmp, String::new()),
        6 => (FirewallProtocol::Tcp, String::new()),
        17 => (FirewallProtocol::Udp, String::new()),
        _ => (FirewallProtocol::Other, named.to_string()),
    };
    given.set_protocol(protocol);
    given.ip_protocol = name;
    Ok(())
}

pub(super) fn rule(field: &str, given: &mut FirewallRule) -> Result<(), Refusal> {
    policy::<FirewallProtocol>(&format!("{field}.protocol"), given.protocol)?;
    ip_protocol(&format!("{field}.ip_protocol"), given)?;
    if !matches!(given.action(), FirewallAction::Accept | FirewallAction::Drop) {
        return Err(invalid(
            &format!("{field}.action"),
            &given.action.to_string(),
            "ACCEPT or DROP",
        ));
    }
    if given.direction() == FirewallDirection::Unspecified {
        let value = given.direction.to_string();
        return Err(invalid(&format!("{field}.direction"), &value, "INCOMING or OUTGOING"));
    }
    let has_ports = matches!(given.protocol(), FirewallProtocol::Tcp | FirewallProtocol::Udp);
    if !given.ports.is_empty() && !has_ports {
        return Err(invalid(
            &format!("{field}.ports"),
            &given.ports.join(","),
            "no ports unless the protocol is TCP or UDP",
        ));
    }
    canonical::<PortRange>(&format!("{field}.ports"), &mut given.ports, FIREWALL_RULE_PARTS_MAX)?;
    canonical::<Remote>(&format!("{field}.remotes"), &mut given.remotes, RULE_REMOTES_MAX)
}

fn canonical<T: FromStr<Err = Rejection> + Display>(
    field: &str,
    values: &mut [String],
    max: usize,
) -> Result<(), Refusal> {
    at_most(field, values.len(), max)?;
    for (index, value) in values.iter_mut().enumerate() {
        *value = value.parse::<T>().map_err(at(&format!("{field}[{index}]")))?.to_string();
    }
    Ok(())
}

pub(super) fn at_most(field: &str, count: usize, max: usize) -> Result<(), Refusal> {
    match count <= max {
        true => Ok(()),
        false => Err(invalid(field, &count.to_string(), &format!("at most {max}"))),
    }
}

pub(super) fn limit(
    field: &str,
    value: u64,
    accepted: &RangeInclusive<u64>,
) -> Result<(), Refusal> {
    if value == 0 || accepted.contains(&value) {
        return Ok(());
    }
    let expected = format!("0 for no limit, or {} to {}", accepted.start(), accepted.end());
    Err(invalid(field, &value.to_string(), &expected))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn with(change: impl FnOnce(&mut FirewallRule)) -> Result<Option<Firewall>, Refusal> {
        let mut rule = FirewallRule { ports: vec!["80:90".into()], ..FirewallRule::default() };
        rule.set_direction(FirewallDirection::Incoming);
        rule.set_action(FirewallAction::Accept);
        rule.set_protocol(FirewallProtocol::Tcp);
        change(&mut rule);
        new(Some(Firewall { rules: vec![rule], ..Firewall::default() }))
    }

    #[test]
    fn anti_spoofing_is_on_by_default() {
        assert_eq!(new(None).unwrap().unwrap().source_check(), SourceCheck::On);
        let off = Firewall { source_check: SourceCheck::Off.into(), ..Firewall::default() };
        assert_eq!(new(Some(off.clone())), Ok(Some(off)));
        assert_eq!(firewall(None), Ok(None), "one that exists stays as it is");
    }

    #[test]
    fn rules_are_canonical_or_name_their_field() {
        let accepted = with(|rule| rule.remotes = vec!["10.1.2.3/8".into()]).unwrap().unwrap();
        assert_eq!(accepted.rules[0].ports, ["80-90"]);
        assert_eq!(accepted.rules[0].remotes, ["10.0.0.0/8"]);
        for (name, protocol, stored) in [("47", 4, "gre"), ("UDP", 2, ""), ("200", 4, "200")] {
            let named = |rule: &mut FirewallRule| {
                (rule.protocol, rule.ip_protocol, rule.ports) = (0, name.into(), vec![]);
            };
            let rule = with(named).unwrap().unwrap().rules.remove(0);
            assert_eq!((rule.protocol, rule.ip_protocol.as_str()), (protocol, stored));
        }
        type Change = fn(&mut FirewallRule);
        let refused: [(Change, &str); 8] = [
            (|rule| rule.protocol = 4, "rules[0].ip_protocol"),
            (|rule| rule.ip_protocol = "gre".into(), "rules[0].ip_protocol"),
            (|rule| rule.direction = 0, "rules[0].direction"),
            (|rule| rule.action = 0, "rules[0].action"),
            (|rule| rule.protocol = 99, "rules[0].protocol"),
            (|rule| rule.protocol = 3, "rules[0].ports"),
            (|rule| rule.ports.push("http".into()), "rules[0].ports[1]"),
            (|rule| rule.remotes.push("10.0.0.0/40".into()), "rules[0].remotes[0]"),
        ];
        for (change, field) in refused {
            let refused = with(change).unwrap_err().to_string();
            assert!(refused.starts_with(&format!("domain.spec.firewall.{field}: ")), "{refused}");
        }
        let slow = Firewall { bits_per_second: 1, ..Firewall::default() };
        assert!(firewall(Some(slow)).unwrap_err().to_string().contains("64000 to"));
    }
}
