//! Text output for networks.

use std::time::SystemTime;

use drover_proto::v1::{AddressHolder, Network};
use prost_types::Timestamp;

use super::Page;
use crate::out::{
    human::{age, or_dash, plural, short, short_or_dash},
    table::Table,
};

/// The networks and how many of their addresses are taken.
pub(crate) fn networks(networks: &[Network], now: SystemTime) -> String {
    let mut table =
        Table::new(&["NAME", "SUBNET", "GATEWAY", "NAME SERVERS", "BRIDGE", "ADDRESSES", "AGE"]);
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
        ]);
    }
    table.render()
}

/// One network.
pub(crate) fn network(network: &Network, now: SystemTime) -> String {
    let mut page = Page::default();
    page.line("network", short(&network.name));
    page.line("subnet", &both(&network.subnet, &network.ipv6_subnet));
    page.line("gateway", &both(&network.gateway, &network.ipv6_gateway));
    page.line("name servers", &network.name_servers.join(" "));
    let bridge = if network.bridge.is_empty() { "the node's default" } else { &network.bridge };
    page.line("bridge", bridge);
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
            network.ranges.iter().any(|range| range.contains(':') == first.contains(':'));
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
    if let Some(held) = &network.provider_rules {
        page.line("firewall", &plural(held.rules.len(), "provider rule"));
    }
    let taken = format!("{} of {} in use", network.addresses_used, total(network));
    page.line("addresses", &taken);
    page.line("created", &format!("{} ago", age(network.create_time.as_ref(), now)));
    page.text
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
