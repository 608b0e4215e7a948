//! Generates the `nft` scripts: one table for domains, and one for the node itself. Does no I/O.
//!
//! Anti-spoofing and rate limits are in the [`shared`] chains. An interface with rules also has its
//! own, `from-TAP` for outgoing and `to-TAP` for incoming frames. New connections pass the provider's
//! rules, in `provider-out-TAP` or `provider-in-TAP`, before the domain's own. `reaches-TAP` has the
//! private addresses that a routed interface may reach.
//!
//! An isolated domain has no chains: the maps drop all of its frames.
//!
//! The rules avoid conntrack, whose state does not migrate with a domain. For TCP only the initial
//! SYN is filtered. UDP flows are tracked in a set, which the domain's next packet repopulates
//! after a migration.

use std::collections::BTreeSet;
use std::fmt::{self, Write};
use std::net::Ipv4Addr;

use drover_proto::agent::v1::AssignedInterface;
use drover_proto::v1::{
    Firewall, FirewallAction, FirewallDirection, FirewallProtocol, FirewallRule, NetworkInterface,
    SourceCheck,
};
use drover_types::{INTERFACES_MAX, IpProtocol, ManagedBridge, PortRange, Remote};

use super::super::{TAP_PREFIX, tap_name};
use super::shared::{self, MARK};
use super::{destinations, kernel_shares};

/// Maximum number of tracked UDP flows, per domain and for the node.
const FLOWS_MAX: u32 = 32_768;
const FLOW_TIME: &str = "3m";
const IPV4: &str = "ip saddr . udp sport . ip daddr . udp dport";
const IPV4_BACK: &str = "ip daddr . udp dport . ip saddr . udp sport";
const IPV6: &str = "ip6 saddr . udp sport . ip6 daddr . udp dport";
const IPV6_BACK: &str = "ip6 daddr . udp dport . ip6 saddr . udp sport";

/// The interfaces of a domain and their firewall.
#[derive(Clone, Debug, PartialEq, Default)]
pub struct DomainFirewall {
    /// The assigned interfaces.
    pub interfaces: Vec<NetworkInterface>,
    /// The firewall, which applies to the interfaces that have none of their own.
    pub firewall: Firewall,
    /// Further settings of the interfaces, in the same order. May be shorter.
    pub assigned: Vec<AssignedInterface>,
    /// The address of the guest's metadata service. Frames for it go no further than the tap.
    pub metadata_address: Option<Ipv4Addr>,
    /// No frame passes, and the other fields are ignored.
    pub is_isolated: bool,
}

impl DomainFirewall {
    /// The firewall of an isolated domain.
    pub fn isolated() -> Self {
        Self { is_isolated: true, ..Self::default() }
    }

    /// Whether the firewall has no anti-spoofing, rules or rate limits.
    pub fn is_open(&self) -> bool {
        !self.is_isolated
            && self.firewall.source_check() != SourceCheck::On
            && self
                .interfaces
                .iter()
                .all(|nic| ManagedBridge::from_name(&nic.bridge).is_none() && !nic.is_removed())
            && !has_rules(&self.firewall)
            && self.assigned.iter().all(|assigned| assigned.provider_rules.is_empty())
            && !self.is_limited()
    }

    /// The owner's rules and default actions on an interface.
    fn filter(&self, index: usize) -> &Firewall {
        let own = self.assigned.get(index).and_then(|assigned| assigned.firewall.as_ref());
        own.unwrap_or(&self.firewall)
    }

    /// Whether a rule of the interface can drop UDP, so that its flows must be tracked.
    fn tracks_flows(&self, index: usize) -> bool {
        let filter = self.filter(index);
        let mut rules = filter.rules.iter().chain(self.provider_rules(index));
        [filter.incoming(), filter.outgoing()].contains(&FirewallAction::Drop)
            || rules.any(|rule| {
                rule.action() == FirewallAction::Drop
                    && !matches!(rule.protocol(), FirewallProtocol::Tcp | FirewallProtocol::Icmp)
            })
    }

    /// An interface's chains, ordered so that jump targets come first.
    fn chains(&self, index: usize) -> Vec<&'static str> {
        if self.interfaces[index].is_removed() {
            return Vec::new();
        }
        let has_provider_rules = !self.provider_rules(index).is_empty();
        let groups = [
            (has_provider_rules, ["provider-out", "provider-in"]),
            (self.tracks_flows(index), ["opens", "opened"]),
            (has_provider_rules || has_rules(self.filter(index)), ["from", "to"]),
        ];
        groups.into_iter().filter(|(is_used, _)| *is_used).flat_map(|(_, chains)| chains).collect()
    }

    fn is_limited(&self) -> bool {
        self.firewall.bits_per_second > 0 || self.firewall.packets_per_second > 0
    }

    /// The private addresses that an interface may reach, although their ranges are closed.
    fn exceptions(&self, index: usize) -> &[FirewallRule] {
        let closed = self.assigned.get(index).and_then(|assigned| assigned.closed_ranges.as_ref());
        closed.map_or(&[], |closed| &closed.exceptions)
    }

    fn provider_rules(&self, index: usize) -> &[FirewallRule] {
        self.assigned.get(index).map_or(&[], |assigned| &assigned.provider_rules)
    }
}

/// A port of the host that domains may reach.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct AllowedPort {
    /// TCP; otherwise UDP.
    pub is_tcp: bool,
    /// The port number.
    pub port: u16,
}

impl fmt::Display for AllowedPort {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", if self.is_tcp { "tcp" } else { "udp" }, self.port)
    }
}

/// Parses a protocol and port, such as `udp/53`.
pub fn parse_allowed_port(text: &str) -> Result<AllowedPort, String> {
    let wrong = || "expected PROTOCOL/PORT, such as udp/53 or tcp/53".to_owned();
    let (protocol, port) = text.trim().split_once('/').ok_or_else(wrong)?;
    let is_tcp = match protocol.to_ascii_lowercase().as_str() {
        "tcp" => true,
        "udp" => false,
        _ => return Err(wrong()),
    };
    let port = port.parse().ok().filter(|port| *port > 0).ok_or_else(wrong)?;
    Ok(AllowedPort { is_tcp, port })
}

/// A script that replaces both tables with their base rules, without any domains.
pub(super) fn tables(
    bridges: &BTreeSet<String>,
    ports: &BTreeSet<AllowedPort>,
    strict: bool,
) -> String {
    let listed = |is_tcp| {
        let ports = ports.iter().filter(|port| port.is_tcp == is_tcp);
        ports.map(|port| port.port.to_string()).collect::<Vec<_>>().join(", ")
    };
    let allowed = [("tcp", listed(true)), ("udp", listed(false))];
    let allowed = allowed.iter().filter(|(_, ports)| !ports.is_empty());
    let allowed: String = allowed
        .map(|(protocol, ports)| format!("    {protocol} dport {{ {ports} }} accept\n"))
        .collect();
    let mut text = String::new();
    for family in ["bridge", "inet"] {
        // Declare the table first, since deleting a missing table is an error.
        let _ = write!(text, "table {family} drover\ndelete table {family} drover\n");
    }
    let shared = shared::definitions()
        + &destinations::definitions(&allowed.replace("accept", "return"))
        + &kernel_shares::definitions();
    let [for_the_node, copies] = ["host", "!= host"].map(kernel_shares::fragment_rules);
    // `notrack` matters with br_netfilter, which passes bridged frames to conntrack.
    let _ = write!(
        text,
        "table bridge drover {{
  map leaving {{ type ifname : verdict; }}
  map entering {{ type ifname : verdict; }}
  set private {{ type ifname; }}
  set uplinks {{ type ifname; }}
{shared}  chain prerouting {{
    type filter hook prerouting priority -300; policy accept;
    meta pkttype != host iifname \"{TAP_PREFIX}*\" notrack
    meta pkttype != host iifname @uplinks notrack
    icmpv6 type nd-router-advert iifname @uplinks update @routers {{ @nh,64,128 }}
    iifname @guests jump outgoing
{for_the_node}    iifname vmap @leaving
    iifname @limited goto limits-out
  }}
  chain input {{
    type filter hook input priority 0; policy accept;
    iifname @private drop
{copies}  }}
  chain postrouting {{
    type filter hook postrouting priority 0; policy accept;
    ip saddr @hosts4 oifname @guests jump from-machine
    ip6 saddr @hosts6 oifname @guests jump from-machine
    meta l4proto udp ip saddr @private-ranges4 oifname @closed jump from-private-range
    meta l4proto udp ip6 saddr @private-ranges6 oifname @closed jump from-private-range
    oifname vmap @entering
    oifname @limited goto limits-in
  }}
}}
"
    );
    // Linux accepts packets for any local address on any interface. Block guest networks from
    // reaching the node's addresses on other networks.
    let others = match strict {
        true => {
            "    iifname @bridges fib daddr . iif type != { local, broadcast, multicast, anycast } counter drop\n"
        }
        false => "",
    };
    // A bridge passes frames for the reserved addresses 01:80:c2:00:00:0x to the node without the
    // prerouting hook. They arrive on the tap itself, which no other packet does.
    let _ = write!(
        text,
        "table inet drover {{
  set bridges {{ type ifname; }}
  set asked4 {{ type ipv4_addr . inet_service . ipv4_addr . inet_service; size {FLOWS_MAX}; flags dynamic,timeout; timeout {FLOW_TIME}; }}
  set asked6 {{ type ipv6_addr . inet_service . ipv6_addr . inet_service; size {FLOWS_MAX}; flags dynamic,timeout; timeout {FLOW_TIME}; }}
  chain output {{
    type filter hook output priority 0; policy accept;
    oifname @bridges update @asked4 {{ {IPV4} }}
    oifname @bridges update @asked6 {{ {IPV6} }}
  }}
  chain others {{
{others}  }}
  chain input {{
    type filter hook input priority -10; policy accept;
    iifname \"{TAP_PREFIX}*\" meta iifkind \"tun\" counter drop
    meta mark and {MARK} == 0 goto others
    meta l4proto {{ icmp, icmpv6 }} accept
    tcp flags & (syn|ack) != syn accept
{allowed}    {IPV4_BACK} @asked4 accept
    {IPV6_BACK} @asked6 accept
    counter drop
  }}
}}
"
    );
    for bridge in bridges {
        text.push_str(&add_bridge(bridge));
    }
    text
}

/// Replaces the ports through which the guests' bridges reach the network.
pub(super) fn set_bridge_uplinks(names: &BTreeSet<String>) -> String {
    let quotable = names.iter().filter(|name| !name.contains(['"', '\\', '*']));
    let added =
        quotable.map(|name| format!("add element bridge drover uplinks {{ \"{name}\" }}\n"));
    format!("flush set bridge drover uplinks\n{}", added.collect::<String>())
}

/// A script that registers a guest bridge.
pub(super) fn add_bridge(name: &str) -> String {
    format!("add element inet drover bridges {{ \"{name}\" }}\n")
}

/// A script that undoes [`add_bridge`].
pub(super) fn remove_bridge(name: &str) -> String {
    format!("delete element inet drover bridges {{ \"{name}\" }}\n")
}

/// A script that adds the elements and chains of a domain's interfaces.
pub(super) fn add(uid: &str, guard: &DomainFirewall) -> String {
    if guard.is_isolated {
        return isolation("add", uid);
    }
    let mut text = String::new();
    for (index, interface) in guard.interfaces.iter().enumerate() {
        let (tap, chains) = (tap_name(uid, index), guard.chains(index));
        if interface.is_removed() {
            text.push_str(&blocked("add", &tap));
            continue;
        }
        text.push_str(&elements(guard, index).add(&tap));
        text.push_str(&add_exceptions(&tap, guard.exceptions(index)));
        if !chains.is_empty() {
            let provider_rules = guard.provider_rules(index);
            Interface { tap: &tap, chains, firewall: guard.filter(index), provider_rules }
                .add(&mut text);
        }
    }
    text
}

/// A chain only if there are exceptions, because adding one is slow.
fn add_exceptions(tap: &str, exceptions: &[FirewallRule]) -> String {
    if exceptions.is_empty() {
        return String::new();
    }
    let chain = format!("bridge drover reaches-{tap}");
    let rules = exceptions.iter().flat_map(|rule| matches(rule, "daddr"));
    let rules: String = rules.map(|fits| format!("add rule {chain} {fits}return\n")).collect();
    format!(
        "add chain {chain}
{rules}add rule {chain} goto denied-out
add element bridge drover exceptions {{ \"{tap}\" : goto reaches-{tap} }}
"
    )
}

fn elements(guard: &DomainFirewall, index: usize) -> shared::Elements {
    let unassigned = AssignedInterface::default();
    let assigned = guard.assigned.get(index).unwrap_or(&unassigned);
    shared::Elements::of(
        &guard.interfaces[index],
        assigned,
        &guard.firewall,
        guard.metadata_address,
    )
}

/// Removes what [`add`] has added.
pub(super) fn remove(uid: &str, guard: &DomainFirewall) -> String {
    if guard.is_isolated {
        return isolation("delete", uid);
    }
    let mut text = String::new();
    for (index, interface) in guard.interfaces.iter().enumerate() {
        let (tap, chains) = (tap_name(uid, index), guard.chains(index));
        if !interface.is_removed() {
            text.push_str(&elements(guard, index).delete(&tap));
        }
        if !interface.is_removed() && !guard.exceptions(index).is_empty() {
            let _ = writeln!(text, "delete element bridge drover exceptions {{ \"{tap}\" }}");
            for verb in ["flush", "delete"] {
                let _ = writeln!(text, "{verb} chain bridge drover reaches-{tap}");
            }
        }
        if interface.is_removed() || !chains.is_empty() {
            for map in ["leaving", "entering"] {
                let _ = writeln!(text, "delete element bridge drover {map} {{ \"{tap}\" }}");
            }
        }
        for verb in ["flush", "delete"] {
            for chain in &chains {
                let _ = writeln!(text, "{verb} chain bridge drover {chain}-{tap}");
            }
        }
        for set in ["udp4", "udp6"].iter().filter(|_| chains.contains(&"opens")) {
            let _ = writeln!(text, "delete set bridge drover {set}-{tap}");
        }
    }
    text
}

/// Adds or deletes the elements that isolate a domain. They cover every tap that it can have, so they
/// do not depend on its specification.
fn isolation(verb: &str, uid: &str) -> String {
    (0..INTERFACES_MAX).map(|index| blocked(verb, &tap_name(uid, index))).collect()
}

/// Adds or deletes the elements that drop all frames of a tap.
fn blocked(verb: &str, tap: &str) -> String {
    let element = |map| format!("{verb} element bridge drover {map} {{ \"{tap}\" : drop }}\n");
    ["leaving", "entering"].map(element).concat()
}

fn has_rules(firewall: &Firewall) -> bool {
    let drops = |action| action == FirewallAction::Drop;
    !firewall.rules.is_empty() || drops(firewall.incoming()) || drops(firewall.outgoing())
}

struct Interface<'a> {
    tap: &'a str,
    chains: Vec<&'static str>,
    firewall: &'a Firewall,
    provider_rules: &'a [FirewallRule],
}

impl Interface<'_> {
    fn add(&self, text: &mut String) {
        let tap = self.tap;
        for chain in &self.chains {
            let _ = writeln!(text, "add chain bridge drover {chain}-{tap}");
        }
        if self.chains.contains(&"opens") {
            self.flows(text);
        }
        self.rules(text, FirewallDirection::Outgoing);
        self.rules(text, FirewallDirection::Incoming);
        let _ = write!(
            text,
            "add element bridge drover leaving {{ \"{tap}\" : jump from-{tap} }}
add element bridge drover entering {{ \"{tap}\" : jump to-{tap} }}
"
        );
    }

    /// The chains that track a UDP flow when its first packet is accepted.
    fn flows(&self, text: &mut String) {
        let tap = self.tap;
        for (set, address) in [("udp4", "ipv4_addr"), ("udp6", "ipv6_addr")] {
            let _ = writeln!(
                text,
                "add set bridge drover {set}-{tap} {{ type {address} . inet_service . {address} . inet_service; size \
                 {FLOWS_MAX}; flags dynamic,timeout; timeout {FLOW_TIME}; }}"
            );
        }
        for (chain, ipv4, ipv6) in [("opens", IPV4, IPV6), ("opened", IPV4_BACK, IPV6_BACK)] {
            self.rule(text, chain, &format!("update @udp4-{tap} {{ {ipv4} }}"));
            self.rule(text, chain, &format!("update @udp6-{tap} {{ {ipv6} }}"));
        }
    }

    fn rule(&self, text: &mut String, chain: &str, rule: &str) {
        let _ = writeln!(text, "add rule bridge drover {chain}-{} {rule}", self.tap);
    }

    fn rules(&self, text: &mut String, direction: FirewallDirection) {
        let tap = self.tap;
        let is_out = direction == FirewallDirection::Outgoing;
        let (chain, open, ipv4, ipv6, default) = match is_out {
            true => ("from", "opens", IPV4, IPV6, self.firewall.outgoing()),
            false => ("to", "opened", IPV4_BACK, IPV6_BACK, self.firewall.incoming()),
        };
        let has_provider_rules = !self.provider_rules.is_empty();
        let tracks_flows = self.chains.contains(&open);
        let deny = if is_out { "goto denied-out" } else { "goto denied-in" };
        if is_out && has_provider_rules {
            // A guest could hide a SYN flag in a later fragment, behind padding that looks like ACK.
            for first in ["ip frag-off & 0x3fff == 0x2000", "frag frag-off 0"] {
                self.rule(text, chain, &format!("{first} meta l4proto tcp {deny}"));
            }
        }
        let (client, server) = if is_out { (68, 67) } else { (67, 68) };
        let (client6, server6) = if is_out { (546, 547) } else { (547, 546) };
        for passes in [
            // Always allow neighbour discovery, echo replies, ICMP errors and established flows.
            "ether type arp".to_owned(),
            "ether type 0x8035".to_owned(),
            "icmp type != echo-request".to_owned(),
            "icmpv6 type != echo-request".to_owned(),
            "tcp flags & (syn|ack) != syn".to_owned(),
            "ip frag-off & 0x1fff != 0".to_owned(),
            "frag frag-off != 0".to_owned(),
            format!("udp sport {client} udp dport {server}"),
            format!("udp sport {client6} udp dport {server6}"),
        ] {
            self.rule(text, chain, &format!("{passes} return"));
        }
        for (flow, set) in [(ipv4, "udp4"), (ipv6, "udp6")].iter().filter(|_| tracks_flows) {
            let set = format!("@{set}-{tap}");
            self.rule(text, chain, &format!("{flow} {set} update {set} {{ {flow} }} return"));
        }
        let mut add = |chain: &str, rules: &[FirewallRule], accept: &str| {
            for rule in rules.iter().filter(|rule| rule.direction() == direction) {
                let verdict = if rule.action() == FirewallAction::Drop { deny } else { accept };
                for fits in matches(rule, if is_out { "daddr" } else { "saddr" }) {
                    self.rule(text, chain, &format!("{fits}{verdict}"));
                }
            }
        };
        // A rule that matches everything.
        let always = |action: FirewallAction| {
            [FirewallRule {
                direction: direction.into(),
                action: action.into(),
                ..FirewallRule::default()
            }]
        };
        if has_provider_rules {
            let provider = if is_out { "provider-out" } else { "provider-in" };
            add(provider, self.provider_rules, "return");
            add(chain, &always(FirewallAction::Accept), &format!("jump {provider}-{tap}"));
        }
        let accept = if tracks_flows { format!("goto {open}-{tap}") } else { "return".into() };
        add(chain, &self.firewall.rules, &accept);
        add(chain, &always(default), &accept);
    }
}

/// A rule's match expressions: one for each IP version that it names, or one for both.
fn matches(rule: &FirewallRule, remote: &str) -> Vec<String> {
    let ports: Vec<String> = rule
        .ports
        .iter()
        .filter_map(|ports| ports.parse::<PortRange>().ok())
        .map(|ports| ports.to_string())
        .collect();
    let other = rule.ip_protocol.parse().map(|IpProtocol(number)| number.to_string());
    let of_protocol = |is_ipv4: Option<bool>| {
        let protocol = match rule.protocol() {
            FirewallProtocol::Unspecified => return String::new(),
            FirewallProtocol::Icmp if is_ipv4 == Some(true) => "icmp",
            FirewallProtocol::Icmp if is_ipv4 == Some(false) => "icmpv6",
            FirewallProtocol::Icmp => "{ icmp, icmpv6 }",
            FirewallProtocol::Tcp => "tcp",
            FirewallProtocol::Udp => "udp",
            // `nft` rejects the whole script rather than apply a rule that it misunderstands.
            FirewallProtocol::Other => other.as_deref().unwrap_or("unknown"),
        };
        match ports.is_empty() {
            true => format!("meta l4proto {protocol} "),
            false => format!("{protocol} dport {{ {} }} ", ports.join(", ")),
        }
    };
    if rule.remotes.is_empty() {
        return vec![of_protocol(None)];
    }
    let remotes: Vec<Remote> = rule.remotes.iter().filter_map(|text| text.parse().ok()).collect();
    let mut texts = Vec::new();
    for (is_ipv4, family) in [(true, "ip"), (false, "ip6")] {
        let listed: Vec<String> = remotes
            .iter()
            .filter(|remote| remote.is_ipv4() == is_ipv4)
            .map(ToString::to_string)
            .collect();
        if !listed.is_empty() {
            let protocol = of_protocol(Some(is_ipv4));
            texts.push(format!("{family} {remote} {{ {} }} {protocol}", listed.join(", ")));
        }
    }
    texts
}
