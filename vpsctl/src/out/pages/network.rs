//! Text output for networks.

use std::time::SystemTime;

use drover_proto::v1::Network;

use super::Page;
use crate::out::{
    human::{age, or_dash, short},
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
            or_dash(&network.bridge),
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
    if network.mtu != 0 {
        page.line("mtu", &network.mtu.to_string());
    }
    for (first, last) in [
        (&network.first_address, &network.last_address),
        (&network.ipv6_first_address, &network.ipv6_last_address),
    ] {
        if !first.is_empty() || !last.is_empty() {
            page.line("range", &format!("{} to {}", or_dash(first), or_dash(last)));
        }
    }
    let taken = format!("{} of {} in use", network.addresses_used, total(network));
    page.line("addresses", &taken);
    page.line("created", &format!("{} ago", age(network.create_time.as_ref(), now)));
    page.text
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
