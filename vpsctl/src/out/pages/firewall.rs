//! Text output for a domain's firewall.

use drover_proto::v1::{
    Domain, Firewall, FirewallAction, FirewallDirection, FirewallProtocol, FirewallRule,
    InterfaceFirewall, SourceCheck,
};
use drover_types::ManagedBridge;

use super::Page;
use crate::out::{
    human::{plural, short},
    table::Table,
};

/// The default actions, limits, drop counters and numbered rules.
pub(crate) fn firewall(domain: &Domain, firewall: &Firewall) -> String {
    let mut page = Page::default();
    page.line("domain", short(&domain.name));
    // With shared firewalls, the default actions depend on the interface.
    let is_shared = !domain.shared_firewalls.is_empty();
    if !is_shared {
        default_actions(&mut page, firewall.incoming(), firewall.outgoing());
    }
    page.line("anti-spoofing", &anti_spoofing(domain, firewall));
    if firewall.bits_per_second > 0 {
        page.line("bandwidth", &format!("{} each way", bandwidth(firewall.bits_per_second)));
    }
    if firewall.packets_per_second > 0 {
        page.line("packets", &format!("{} per second each way", firewall.packets_per_second));
    }
    if let Some(usage) = &domain.usage {
        let dropped = [
            (usage.net_foreign_source_frames, "by anti-spoofing"),
            (usage.net_denied_frames, "by rules"),
            (usage.net_over_limit_frames, "by rate limits"),
        ];
        let dropped = dropped.iter().filter(|(count, _)| *count > 0);
        let dropped: Vec<String> = dropped.map(|(count, what)| format!("{count} {what}")).collect();
        page.line("dropped", &dropped.join(", "));
    }
    let own = domain.spec.iter().flat_map(|spec| &spec.provider_rules).map(|own| own.rules.len());
    let applied = domain.interface_firewalls.iter().map(|applied| applied.provider_rules.len());
    let count = own.chain(applied).max().filter(|count| *count > 0);
    let mut provider = count.map(|count| plural(count, "rule")).unwrap_or_default();
    if count.is_some() && domain.interface_firewalls.len() > 1 {
        provider = format!("up to {provider} on an interface");
    }
    page.line("provider", &provider);
    if domain.interface_firewalls.iter().any(|applied| applied.private_ranges_closed) {
        page.line("private", &closed_ranges(&domain.interface_firewalls));
    }
    if !is_shared {
        return with_rules(page, &firewall.rules);
    }
    let names: Vec<_> = domain.shared_firewalls.iter().map(|name| short(name)).collect();
    page.line("shared", &format!("{}, on public interfaces only", names.join(", ")));
    let nics = domain.spec.iter().flat_map(|spec| &spec.interfaces);
    let sections = nics.zip(&domain.interface_firewalls).map(|(nic, applied)| {
        let mut page = Page::default();
        page.line("interface", format!("{} {}", nic.mac, short(&nic.network)).trim_end());
        default_actions(&mut page, applied.incoming(), applied.outgoing());
        if applied.shared_firewalls.is_empty() {
            page.line("shared", "none: the network is private");
        } else if applied.rules.len() > firewall.rules.len() {
            page.line("shared", &format!("from rule {}", firewall.rules.len() + 1));
        }
        with_rules(page, &applied.rules)
    });
    [page.text].into_iter().chain(sections).collect::<Vec<_>>().join("\n")
}

fn anti_spoofing(domain: &Domain, firewall: &Firewall) -> String {
    let nics = || domain.spec.iter().flat_map(|spec| &spec.interfaces);
    let is_managed = nics().any(|nic| ManagedBridge::from_name(&nic.bridge).is_some());
    let state = match firewall.source_check() {
        SourceCheck::On => "on",
        _ if is_managed => "off, but on in routed and private networks",
        SourceCheck::Off | SourceCheck::Unspecified => "off",
    };
    let exempt = nics().zip(&domain.interface_firewalls).filter(|(_, own)| own.allow_any_source);
    let exempt = Vec::from_iter(exempt.map(|(nic, _)| short(&nic.network))).join(", ");
    if exempt.is_empty() { state.to_owned() } else { format!("{state}, except in {exempt}") }
}

fn closed_ranges(interfaces: &[InterfaceFirewall]) -> String {
    let exceptions = interfaces.iter().flat_map(|applied| &applied.private_range_exceptions);
    let open = exceptions.map(|rule| format!("{} to {}", service(rule), rule.remotes.join(",")));
    let open = Vec::from_iter(open).join("; ");
    let closed = "outgoing connections to private address ranges are dropped";
    if open.is_empty() { closed.to_owned() } else { format!("{closed}, except {open}") }
}

fn default_actions(page: &mut Page, incoming: FirewallAction, outgoing: FirewallAction) {
    page.line("incoming", &format!("{} by default", action(incoming)));
    page.line("outgoing", &format!("{} by default", action(outgoing)));
}

fn with_rules(page: Page, all: &[FirewallRule]) -> String {
    if all.is_empty() { page.text } else { format!("{}\n{}", page.text, rules(all)) }
}

/// The numbered rules of a network, plan or domain.
pub(crate) fn provider_rules(owner: &str, stored: &[FirewallRule]) -> String {
    if stored.is_empty() { format!("{owner} has no provider rules\n") } else { rules(stored) }
}

pub(super) fn rules(rules: &[FirewallRule]) -> String {
    let mut table = Table::new(&["", "DIRECTION", "ACTION", "SERVICE", "REMOTE"]);
    for (index, rule) in rules.iter().enumerate() {
        table.row(vec![
            (index + 1).to_string(),
            match rule.direction() {
                FirewallDirection::Outgoing => "out".to_owned(),
                FirewallDirection::Incoming | FirewallDirection::Unspecified => "in".to_owned(),
            },
            action(rule.action()).to_owned(),
            service(rule),
            match rule.remotes.is_empty() {
                true => "any".to_owned(),
                false => rule.remotes.join(","),
            },
        ]);
    }
    table.render()
}

fn action(action: FirewallAction) -> &'static str {
    match action {
        FirewallAction::Drop => "drop",
        FirewallAction::Accept | FirewallAction::Unspecified => "accept",
    }
}

/// Formats a service in command-line syntax.
fn service(rule: &FirewallRule) -> String {
    let protocol = match rule.protocol() {
        FirewallProtocol::Unspecified => "any",
        FirewallProtocol::Tcp => "tcp",
        FirewallProtocol::Udp => "udp",
        FirewallProtocol::Icmp => "icmp",
        FirewallProtocol::Other if rule.ip_protocol.parse::<u8>().is_ok() => {
            &format!("ip/{}", rule.ip_protocol)
        }
        FirewallProtocol::Other => &rule.ip_protocol,
    };
    match rule.ports.is_empty() {
        true => protocol.to_owned(),
        false => format!("{protocol}/{}", rule.ports.join(",")),
    }
}

pub(super) fn bandwidth(bits: u64) -> String {
    let units = [(1_000_000_000, "Gbit"), (1_000_000, "Mbit"), (1_000, "kbit")];
    let unit = units.iter().find(|(size, _)| bits.is_multiple_of(*size));
    unit.map_or_else(|| format!("{bits}bit"), |(size, unit)| format!("{}{unit}", bits / size))
}

#[cfg(test)]
mod tests {
    use drover_proto::v1::{DomainSpec, NetworkInterface};

    use super::*;

    #[test]
    fn a_network_without_anti_spoofing_is_named() {
        let nic = |id| NetworkInterface { network: format!("networks/{id}"), ..<_>::default() };
        let applied = |allow_any_source| InterfaceFirewall { allow_any_source, ..<_>::default() };
        let domain = Domain {
            spec: Some(DomainSpec {
                interfaces: ["lan", "back"].map(nic).into(),
                ..<_>::default()
            }),
            interface_firewalls: [false, true].map(applied).into(),
            ..Domain::default()
        };
        let own = Firewall { source_check: SourceCheck::On.into(), ..Firewall::default() };
        assert!(firewall(&domain, &own).contains("on, except in back"));
    }
}
