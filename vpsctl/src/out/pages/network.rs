//! Text output for networks.

use std::time::SystemTime;

use drover_proto::v1::{AddressHolder, Network, NetworkMode, Routing, Upstream};
use drover_types::is_ipv6_text;
use prost_types::Timestamp;

use super::{Page, with_reason};
use crate::out::{
    human::{age, enum_name, or_dash, plural, short, short_or_dash},
    table::Table,
};

/// The networks and how many of their addresses are taken.
pub(crate) fn networks(networks: &[Network], now: SystemTime) -> String {
    let mut table = Table::new(&[
        "NAME",
        "SUBNET",
        "GATEWAY",
        "NAME SERVERS",
        "BRIDGE",
        "ADDRESSES",
        "AGE",
        "MODE",
        "UPSTREAM",
    ]);
    for network in networks {
        table.row(vec![
            short(&network.name).to_owned(),
            both(&network.subnet, &network.ipv6_subnet),
            both(&network.gateway, &network.ipv6_gateway),
            or_dash(&network.name_servers.join(" ")),
            match network.vlan {
                0 => or_dash(&network.bridge),
                vlan => format!("{} VLAN {vlan}", network.bridge).trim().to_owned(),
            },
            format!("{} / {}", network.addresses_used, total(network)),
            age(network.create_time.as_ref(), now),
            mode(network),
            network.routing.as_ref().map_or_else(
                || "-".to_owned(),
                |routing| {
                    with_reason(&upstream(routing), &hook_error(routing).pop().unwrap_or_default())
                },
            ),
        ]);
    }
    let shared = networks.iter().map(|it| it.nat.clone().unwrap_or_default().addresses.join(" "));
    table.optional_column("NAT", shared);
    table.optional_column("ENCRYPTION", networks.iter().map(|it| encryption(it).to_owned()));
    table.render()
}

/// One network.
pub(crate) fn network(network: &Network, now: SystemTime) -> String {
    let mut page = Page::default();
    page.line("network", short(&network.name));
    page.line("mode", &mode(network));
    page.line("tenant", short(&network.tenant));
    if let Some(routing) = &network.routing {
        routing_lines(&mut page, routing, !network.ipv6_subnet.is_empty());
    }
    if network.mode() == NetworkMode::Private {
        page.line("encryption", encryption(network));
        page.line("anti-spoofing", if network.allow_any_source { "off" } else { "on" });
        for route in &network.routes {
            page.line("route", &format!("{} via {}", route.destination, route.gateway));
        }
    }
    if let Some(nat) = &network.nat {
        page.line("nat", &nat.addresses.join(" "));
        page.line(
            "ports",
            &format!("{} per domain, from {}", nat.ports_per_domain, nat.first_port),
        );
    }
    page.line("subnet", &both(&network.subnet, &network.ipv6_subnet));
    page.line("gateway", &both(&network.gateway, &network.ipv6_gateway));
    page.line("name servers", &network.name_servers.join(" "));
    let is_default = network.bridge.is_empty() && mode(network) == "bridged";
    page.line("bridge", if is_default { "the node's default" } else { &network.bridge });
    for (label, value) in [("vlan", network.vlan), ("mtu", network.mtu)] {
        if value != 0 {
            page.line(label, &value.to_string());
        }
    }
    page.line("node labels", &network.node_labels.join(" "));
    page.line("dhcp", if network.dhcp { "on" } else { "" });
    for (first, last) in [
        (&network.first_address, &network.last_address),
        (&network.ipv6_first_address, &network.ipv6_last_address),
    ] {
        let is_listed =
            network.ranges.iter().any(|range| is_ipv6_text(range) == is_ipv6_text(first));
        if !is_listed && (!first.is_empty() || !last.is_empty()) {
            page.line("range", &format!("{} to {}", or_dash(first), or_dash(last)));
        }
    }
    for (label, ranges) in
        [("range", &network.ranges), ("reserved", &network.reserved), ("blocked", &network.blocked)]
    {
        ranges.iter().for_each(|range| page.line(label, &range.replace('-', " to ")));
    }
    for (address, mac) in &network.macs {
        page.line("fixed mac", &format!("{address} {mac}"));
    }
    if let Some(stored) = &network.provider_rules {
        page.line("firewall", &plural(stored.rules.len(), "provider rule"));
    }
    let taken = format!("{} of {} in use", network.addresses_used, total(network));
    page.line("addresses", &taken);
    page.line("created", &format!("{} ago", age(network.create_time.as_ref(), now)));
    page.text
}

/// Empty unless the network is private.
fn encryption(network: &Network) -> &'static str {
    match network.mode() {
        NetworkMode::Private if network.encrypted => "WireGuard",
        NetworkMode::Private => "off",
        _ => "",
    }
}

fn mode(network: &Network) -> String {
    match network.mode() {
        NetworkMode::Unspecified => "bridged".to_owned(),
        mode => enum_name(mode.as_str_name(), "NETWORK_MODE_"),
    }
}

fn routing_lines(page: &mut Page, routing: &Routing, has_ipv6: bool) {
    page.line("upstream", &upstream(routing));
    hook_error(routing).iter().for_each(|line| page.line("hook error", line));
    let forwarding = match (routing.upstream(), routing.forward_seconds) {
        (Upstream::Unspecified | Upstream::Static, _) if routing.allow_forwarding => {
            "allowed: domains may run on other nodes".to_owned()
        }
        (Upstream::Unspecified | Upstream::Static, _) => {
            format!("off: domains run only on {}", short(&routing.node))
        }
        (_, 0) => String::new(),
        (_, seconds) => format!("after a move, until no traffic has arrived for {seconds} s"),
    };
    page.line("forwarding", &forwarding);
    if has_ipv6 && routing.ipv6_prefix_length != 0 {
        page.line("ipv6 prefix", &format!("/{} per interface", routing.ipv6_prefix_length));
    }
}

/// `bgp`, `static to host1`, or `failover to host1, moving to host2`.
fn upstream(routing: &Routing) -> String {
    let mut text = match routing.upstream() {
        Upstream::Unspecified => "static".to_owned(),
        upstream => enum_name(upstream.as_str_name(), "UPSTREAM_"),
    };
    for (words, node) in [(" to", &routing.node), (", moving to", &routing.next_node)] {
        if !node.is_empty() {
            text += &format!("{words} {}", short(node));
        }
    }
    text
}

/// The lines of the hook's error. They may quote a provider's API, so control characters are removed.
fn hook_error(routing: &Routing) -> Vec<String> {
    let lines = routing.hook_error.lines().filter(|line| !line.trim().is_empty());
    lines.map(|line| line.chars().filter(|c| !c.is_control()).collect()).collect()
}

/// The periods in which domains had an address.
pub(crate) fn address_holders(holders: &[AddressHolder]) -> String {
    let mut table =
        Table::new(&["FROM", "UNTIL", "DOMAIN", "TENANT", "EXTERNAL ID", "NETWORK", "MAC"]);
    let text = |time: Timestamp| Timestamp { nanos: 0, ..time }.to_string();
    for holder in holders {
        table.row(vec![
            holder.start_time.map_or_else(|| "-".to_owned(), text),
            holder.end_time.map_or_else(|| "now".to_owned(), text),
            short(&holder.domain).to_owned(),
            short_or_dash(&holder.tenant),
            or_dash(&holder.external_id),
            short_or_dash(&holder.network),
            or_dash(&holder.mac),
        ]);
    }
    table.optional_column("NAT", holders.iter().map(|it| super::nat::range(it.nat.as_ref())));
    table.render()
}

/// Joins the IPv4 and IPv6 values.
fn both(ipv4: &str, ipv6: &str) -> String {
    or_dash(format!("{ipv4} {ipv6}").trim())
}

/// Formats the address count, which saturates at `u32::MAX` for large IPv6 subnets.
fn total(network: &Network) -> String {
    match network.addresses_total {
        u32::MAX => "over 4 billion".to_owned(),
        total => total.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failing_move_is_shown_with_the_hooks_error() {
        let routing = Routing {
            upstream: Upstream::Failover.into(),
            node: "nodes/host1".to_owned(),
            next_node: "nodes/host2".to_owned(),
            hook_error: "calling the API\nHTTP\u{1b} 401\n\n".to_owned(),
            ..Routing::default()
        };
        let moving = Network {
            mode: NetworkMode::Routed.into(),
            routing: Some(routing),
            ..Network::default()
        };
        let page = network(&moving, SystemTime::UNIX_EPOCH);
        let expected = "mode          routed\nupstream      failover to host1, moving to host2\n\
                        hook error    calling the API\nhook error    HTTP 401\n";
        assert!(page.starts_with(expected), "{page}");
        let table = networks(&[moving], SystemTime::UNIX_EPOCH);
        assert!(
            table.ends_with("routed   failover to host1, moving to host2: HTTP 401\n"),
            "{table}"
        );
    }
}
