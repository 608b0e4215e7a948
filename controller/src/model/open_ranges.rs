//! The private address ranges that a routed interface may reach: its own networks, its name servers,
//! and what a provider rule allows.

use drover_proto::v1::{
    FirewallAction, FirewallDirection, FirewallProtocol, FirewallRule, Network, NetworkInterface,
};
use drover_types::{ManagedBridge, Remote};

use super::hosts::routed_prefixes;

/// The rules that accept, or `None` for an interface that the node does not route. `networks` are those
/// from which it has addresses.
pub(super) fn open_ranges(
    nic: &NetworkInterface,
    networks: &[&Network],
    provider_rules: &[FirewallRule],
) -> Option<Vec<FirewallRule>> {
    if !ManagedBridge::is_routed(&nic.bridge) {
        return None;
    }
    let accept = FirewallRule {
        direction: FirewallDirection::Outgoing.into(),
        action: FirewallAction::Accept.into(),
        ..FirewallRule::default()
    };
    let own = networks.iter().flat_map(|network| routed_prefixes(network));
    let own = FirewallRule { remotes: own.cloned().collect(), ..accept.clone() };
    let dns = [FirewallProtocol::Udp, FirewallProtocol::Tcp].map(|protocol| FirewallRule {
        protocol: protocol.into(),
        ports: vec!["53".into()],
        remotes: nic.name_servers.clone(),
        ..accept.clone()
    });
    let allowed = provider_rules
        .iter()
        .filter(|rule| (rule.direction(), rule.action()) == (accept.direction(), accept.action()));
    // A rule for the whole Internet, such as one that lifts the block of mail, opens nothing here.
    let all = [own].into_iter().chain(dns).chain(allowed.cloned()).filter_map(|mut rule| {
        rule.remotes.retain(|text| text.parse().is_ok_and(Remote::is_private));
        (!rule.remotes.is_empty()).then_some(rule)
    });
    Some(all.collect())
}

#[cfg(test)]
mod tests {
    use drover_proto::v1::NatSettings;

    use super::*;

    fn exceptions(network: &Network, provider_rules: &[FirewallRule]) -> Vec<String> {
        let nic = NetworkInterface {
            bridge: ManagedBridge::Routed.to_string(),
            name_servers: network.name_servers.clone(),
            ..NetworkInterface::default()
        };
        let rules = open_ranges(&nic, &[network], provider_rules).unwrap();
        rules.iter().map(|rule| [&rule.remotes[..], &rule.ports].concat().join(" ")).collect()
    }

    #[test]
    fn only_own_subnets_and_name_servers_are_open() {
        let public = Network {
            subnet: "203.0.113.0/24".into(),
            name_servers: vec!["9.9.9.9".into()],
            ..Network::default()
        };
        assert_eq!(exceptions(&public, &[]), [""; 0]);
        let private = Network {
            subnet: "10.5.0.0/24".into(),
            ipv6_subnet: "fd00:5::/48".into(),
            name_servers: vec!["10.0.0.53".into(), "9.9.9.9".into()],
            ..Network::default()
        };
        let dns = "10.0.0.53 53";
        assert_eq!(exceptions(&private, &[]), ["10.5.0.0/24 fd00:5::/48", dns, dns]);
        let nat = NatSettings { addresses: vec!["10.6.0.7".into()], ..NatSettings::default() };
        let nat = Network { subnet: "100.64.0.0/16".into(), nat: Some(nat), ..public };
        assert_eq!(exceptions(&nat, &[]), ["10.6.0.7"]);
        assert_eq!(open_ranges(&NetworkInterface::default(), &[&private], &[]), None);
    }

    #[test]
    fn a_provider_rule_opens_only_the_private_subnets_that_it_names() {
        use FirewallAction::{Accept, Drop};
        use FirewallDirection::{Incoming, Outgoing};
        let rules = [
            (Outgoing, Accept, &[][..]),
            (Outgoing, Accept, &["0.0.0.0/0", "10.0.0.0/7"]),
            (Outgoing, Accept, &["10.0.5.0/24", "192.0.2.1"]),
            (Outgoing, Drop, &["10.0.6.0/24"]),
            (Incoming, Accept, &["10.0.7.0/24"]),
        ];
        let rules = rules.map(|(direction, action, remotes)| FirewallRule {
            direction: direction.into(),
            action: action.into(),
            ports: vec!["2049".into()],
            remotes: remotes.iter().map(|text| (*text).to_owned()).collect(),
            ..FirewallRule::default()
        });
        assert_eq!(exceptions(&Network::default(), &rules), ["10.0.5.0/24 2049"]);
    }
}
