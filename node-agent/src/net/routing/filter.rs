//! The nftables tables `drover_routing`, which decide what the node forwards and what enters and
//! leaves its tunnels. The rules of each interface are in [`firewall`](crate::net::firewall).
//!
//! Ethernet addresses that begin with `fe:ff` exist only in the routed tunnel. As a destination, one
//! asks the receiving node to route the packet. As a source, one counts the frame's hops: a frame may
//! take two, which reach a guest that has just moved on, and cannot loop.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::{Display, Write};
use std::net::IpAddr;
use std::time::Duration;

use drover_types::MacAddress;
use ipnet::IpNet;
use serde_json::Value;

use super::links::{GATEWAY_MAC, ROUTED_TUNNEL, WIREGUARD, tunnel_name};
use super::plan::{DesiredRouting, node_mac};
use super::{ENCRYPTED_VXLAN_PORT, RoutingConfig, VXLAN_PORT, fragments};
use crate::net::firewall::{BROADCAST_RATE, MARK};
use crate::net::is_bridge;
use crate::net::tools::set_elements;

/// Marks the packets that arrived on an uplink.
const FROM_UPLINK: &str = "0x10000000";
/// Marks the packets that a bridge has delivered to the node itself.
const FROM_BRIDGE: &str = "0x08000000";
const FOR_A_NODE: &str = "ether daddr & ff:ff:00:00:00:00 == fe:ff:00:00:00:00";
const FIRST_HOP: &str = "fe:ff:00:00:00:01";
const SECOND_HOP: &str = "fe:ff:00:00:00:02";
const RARP: &str = "0x8035";
/// How long the last forwarded packet is remembered: more than any `quiet_seconds`.
const FORWARDED_SECONDS: u64 = 7200;
const DYNAMIC: &str = "size 65535; flags dynamic,timeout";
/// A landlord's metadata service may be among these addresses.
const LINK_LOCAL: &str = "169.254.0.0/16";
const CHAINS: [(&str, &[&str]); 3] = [
    ("inet", &["prerouting", "tunnels", "input", "output", "guests", "forward"]),
    ("inet", &["fragments", "fragment", "shared", "reassembled"]),
    ("bridge", &["prerouting", "input", "forward", "tunnel", "postrouting"]),
];

/// Removes both tables, whether or not they exist.
pub(super) const REMOVAL: &str = "table inet drover_routing
delete table inet drover_routing
table bridge drover_routing
delete table bridge drover_routing
";

/// A script that creates or updates the tables, and keeps the contents of their dynamic sets. `own`
/// has the node's addresses.
pub(super) fn script(config: &RoutingConfig, desired: &DesiredRouting, own: &[IpAddr]) -> String {
    let mut text = String::new();
    for (family, chains) in CHAINS {
        let _ = writeln!(text, "add table {family} drover_routing");
        // Declaring a chain that exists changes nothing, even if it has a hook.
        for chain in chains {
            let _ =
                writeln!(text, "add chain {family} drover_routing {chain} {}", hook(family, chain));
            let _ = writeln!(text, "flush chain {family} drover_routing {chain}");
        }
    }
    let host = |address: IpAddr| (IpNet::from(address), String::new());
    let net = |prefix: IpNet| (prefix, String::new());
    let peers = desired.peers.nodes.keys().filter_map(|node| desired.address_of(node));
    let management = config.management_networks.iter().copied().chain(LINK_LOCAL.parse());
    let returns = || desired.return_paths();
    let via = |(prefix, node)| (prefix, format!(" : {}", MacAddress::from_bytes(node_mac(node))));
    address_sets(&mut text, "set inet", "peers", peers.map(host));
    address_sets(&mut text, "set inet", "management", management.map(net));
    let shared = desired.routes.iter().flat_map(|route| &route.nat);
    let shared = shared.filter_map(|nat| nat.public_address.parse().ok());
    address_sets(&mut text, "set inet", "shared", shared.map(host));
    address_sets(&mut text, "set bridge", "own", own.iter().copied().map(host));
    address_sets(&mut text, "set bridge", "returning", returns().map(|(prefix, _)| net(prefix)));
    address_sets(&mut text, "map bridge", "via", returns().map(via));
    let tunnels = desired.overlays.overlays.iter().map(|overlay| tunnel_name(overlay.vni));
    name_set(&mut text, "bridge", "private", tunnels);
    name_set(&mut text, "inet", "uplinks", config.uplinks.iter());
    text += &inet_rules(&desired.forwarding_interfaces);
    text += &fragments::rules();
    // A rule that needs an element of an empty set would only cost each packet a lookup.
    let empty = [
        ("name @private", desired.overlays.overlays.is_empty()),
        ("addr @returning", returns().next().is_none()),
    ];
    let is_needed =
        |rule: &&str| !empty.iter().any(|(set, is_empty)| *is_empty && rule.contains(set));
    text.extend(bridge_rules().split_inclusive('\n').filter(is_needed));
    text
}

fn hook(family: &str, chain: &str) -> String {
    let (hook, priority) = match (family, chain) {
        (_, "guests" | "tunnel" | "fragment" | "shared" | "reassembled") => return String::new(),
        (_, "fragments") => ("prerouting", fragments::PRIORITY),
        // After the anti-spoofing of the interface, and before conntrack.
        (_, "prerouting") => (chain, -290),
        (_, "tunnels") => ("output", -290),
        _ => (chain, -20),
    };
    format!("{{ type filter hook {hook} priority {priority}; policy accept; }}")
}

/// One stateful rule on the host makes Linux track all flows, so a guest could fill the table for
/// everyone (I6). That includes the tunnels, whose source port is a hash of the inner flow.
fn inet_rules(forwarding_interfaces: &[String]) -> String {
    // With br_netfilter, frames that a bridge only passes on appear here too, without the mark.
    let mut others = String::new();
    if !forwarding_interfaces.is_empty() {
        let _ = writeln!(others, "    meta mark and {FROM_BRIDGE} != 0 counter drop");
    }
    for name in forwarding_interfaces.iter().filter(|name| !is_bridge(name)) {
        let _ = writeln!(others, "    iifname \"{name}\" counter drop");
    }
    format!(
        r#"table inet drover_routing {{
  chain prerouting {{
    iifname "dvrouted" fib daddr type != local notrack accept
    iifname @uplinks fib daddr oifname "dvrouted" notrack accept
    udp dport {{ {VXLAN_PORT}, {ENCRYPTED_VXLAN_PORT} }} fib daddr type local notrack
  }}
  chain tunnels {{
    udp dport {{ {VXLAN_PORT}, {ENCRYPTED_VXLAN_PORT} }} notrack
  }}
  chain input {{
    iifname "{WIREGUARD}" udp dport {ENCRYPTED_VXLAN_PORT} accept
    iifname "{WIREGUARD}" meta l4proto != icmpv6 counter drop
    udp dport {VXLAN_PORT} ip saddr @peers4 meta mark and {MARK} == 0 accept
    udp dport {VXLAN_PORT} ip6 saddr @peers6 meta mark and {MARK} == 0 accept
    udp dport {{ {VXLAN_PORT}, {ENCRYPTED_VXLAN_PORT} }} counter drop
  }}
  chain output {{
    oifname "dvrouted" icmp type redirect drop
    oifname "dvrouted" icmpv6 type nd-redirect drop
  }}
  chain guests {{
    oifname "dvrouted" accept
    oifname != @uplinks counter drop
    ip daddr @management4 counter drop
    ip6 daddr @management6 counter drop
    fib saddr . iif oif missing counter drop
  }}
  chain forward {{
    iifname "dvrouted" goto guests
    oifname "dvrouted" iifname != @uplinks counter drop
    oifname "dvrouted" meta mark and {MARK} == 0 meta mark set meta mark or {FROM_UPLINK}
    oifname "dvrouted" accept
{others}  }}
}}
"#
    )
}

/// A packet from an uplink shows that the upstream router has switched: it puts the guest into a
/// `direct` set, which ends the return path through the previous node.
///
/// A private network's tunnel copies a frame to every member node unless it has `learned` the
/// destination, so such frames are limited like broadcasts.
fn bridge_rules() -> String {
    let gateway = MacAddress::from_bytes(GATEWAY_MAC);
    let from_uplink = format!("meta mark and {FROM_UPLINK} != 0");
    format!(
        r#"table bridge drover_routing {{
  set direct4 {{ type ipv4_addr; {DYNAMIC}; timeout 30s; }}
  set direct6 {{ type ether_addr; {DYNAMIC}; timeout 30s; }}
  set forwarded {{ type ether_addr; {DYNAMIC}; timeout {FORWARDED_SECONDS}s; }}
  set learned {{ type ifname . ether_addr; {DYNAMIC}; timeout 5m; }}
  set floods {{ type ifname; {DYNAMIC}; timeout 1m; }}
  chain prerouting {{
    iifname @private update @learned {{ iifname . ether saddr }}
    iifname @private meta mark set {MARK} accept
    iifname "{ROUTED_TUNNEL}" meta mark set meta mark or {MARK}
    iifname "{ROUTED_TUNNEL}" {FOR_A_NODE} ether daddr set {gateway} meta pkttype set host accept
    ether daddr != {gateway} accept
    ip saddr @returning4 ip saddr != @direct4 ip daddr != @own4 ether daddr set ip saddr map @via4
    ip6 saddr @returning6 ether saddr != @direct6 ip6 daddr != @own6 ether daddr set ip6 saddr map @via6
  }}
  chain input {{
    iifname @private drop
    meta mark set meta mark or {FROM_BRIDGE}
  }}
  chain forward {{
    oifname @private oifname . ether daddr != @learned update @floods {{ iifname {BROADCAST_RATE} }} drop
    oifname != "{ROUTED_TUNNEL}" accept
    iifname "{ROUTED_TUNNEL}" ether saddr {FIRST_HOP} ether saddr set {SECOND_HOP} accept
    iifname "{ROUTED_TUNNEL}" counter drop
    ether type {RARP} accept
    {FOR_A_NODE} accept
    drop
  }}
  chain tunnel {{
    ether type {RARP} accept
    ether daddr & 01:00:00:00:00:00 == 01:00:00:00:00:00 drop
    {from_uplink} update @forwarded {{ ether daddr }}
    ether saddr != {SECOND_HOP} ether saddr set {FIRST_HOP}
  }}
  chain postrouting {{
    {from_uplink} ip daddr @returning4 update @direct4 {{ ip daddr }}
    {from_uplink} ip6 daddr @returning6 update @direct6 {{ ether daddr }}
    oifname "{ROUTED_TUNNEL}" goto tunnel
  }}
}}
"#
    )
}

/// Replaces a set or map for each IP version. Each prefix comes with the text that follows it.
fn address_sets(
    text: &mut String,
    kind: &str,
    name: &str,
    elements: impl Iterator<Item = (IpNet, String)>,
) {
    let elements: BTreeMap<_, _> = elements.map(|(prefix, rest)| (prefix.trunc(), rest)).collect();
    let (value, merge) =
        if kind.starts_with("map") { (" : ether_addr", "") } else { ("", " auto-merge;") };
    for version in [4, 6] {
        let own = elements.iter().filter(|(prefix, _)| prefix.addr().is_ipv4() == (version == 4));
        let settings = format!("type ipv{version}_addr{value}; flags interval;{merge}");
        let own = own.map(|(prefix, rest)| format!("{prefix}{rest}"));
        replace(text, kind, &format!("{name}{version}"), &settings, own);
    }
}

fn name_set(
    text: &mut String,
    family: &str,
    name: &str,
    names: impl Iterator<Item = impl Display>,
) {
    let names = BTreeSet::from_iter(names.map(|name| format!("\"{name}\"")));
    replace(text, &format!("set {family}"), name, "type ifname;", names.into_iter());
}

/// `kind` is `set` or `map`, and the family.
fn replace(
    text: &mut String,
    kind: &str,
    name: &str,
    settings: &str,
    elements: impl Iterator<Item = String>,
) {
    let _ = writeln!(text, "add {kind} drover_routing {name} {{ {settings} }}");
    let _ = writeln!(text, "flush {kind} drover_routing {name}");
    let (family, elements) = (&kind[4..], elements.collect::<Vec<_>>().join(", "));
    if !elements.is_empty() {
        let _ = writeln!(text, "add element {family} drover_routing {name} {{ {elements} }}");
    }
}

/// The time since the last packet from an uplink was forwarded, by the guest's MAC address.
///
/// # Errors
/// The tables are missing.
pub(super) async fn idle_times() -> Result<BTreeMap<String, Duration>, String> {
    let idle = |element: &Value| {
        let (mac, expires) = (element["val"].as_str()?, element["expires"].as_u64()?);
        // `expires` is rounded down.
        Some((mac.to_owned(), Duration::from_secs(FORWARDED_SECONDS.saturating_sub(expires + 1))))
    };
    Ok(set_elements("drover_routing", "forwarded").await?.iter().filter_map(idle).collect())
}
