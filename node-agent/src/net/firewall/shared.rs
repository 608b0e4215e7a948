//! The chains that all interfaces share: anti-spoofing, rate limits and drop counters.
//!
//! An interface is described by elements of sets, whose keys begin with its tap. Adding an element
//! takes constant time, while a new chain or jump makes `nft` read, and the kernel validate, the
//! whole table.

use std::collections::BTreeMap;
use std::fmt::{Display, Write};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use drover_proto::agent::v1::AssignedInterface;
use drover_proto::v1::{Firewall, NetworkInterface, SourceCheck};
use drover_types::{MacAddress, ManagedBridge, ROUTED_GATEWAY, is_ipv6_text};
use ipnet::IpNet;

use super::boundaries::{CLAIMS, Claim};
use crate::net::guest_routes::forwarded_sources;

/// Marks frames of domains on their way into the host's own network stack.
pub(in crate::net) const MARK: &str = "0x20000000";
/// Minimum burst of a rate limit: a few large frames. The normal burst is an eighth of a second.
const BURST_BYTES_MIN: u64 = 256 << 10;
const BURST_PACKETS_MIN: u64 = 64;
/// The kernel stores the burst as a u32.
const BURST_MAX: u64 = u32::MAX as u64;
/// Limits the frames that a routed guest makes the node answer, and that a guest in a private network
/// has copied to other nodes.
pub(in crate::net) const BROADCAST_RATE: &str = "limit rate over 200/second burst 400 packets";
/// Each solicitation or link-local packet can add an entry to the node's neighbour table.
const LINK_LOCAL_RATE: &str = "limit rate over 10/second burst 20 packets";

/// The causes for which the set `drops` has counters.
pub(super) const FOREIGN: u32 = 1;
pub(super) const DENIED: u32 = 2;
pub(super) const OVER: u32 = 3;

/// The sets and chains, for the table's definition.
///
/// - The agent reads DHCP and metadata requests from the tap, and no other server must answer them.
/// - The node is not in a private network, whose addresses may equal those of nodes.
/// - ARP probes and DHCP requests use 0.0.0.0.
/// - Windows and NetworkManager choose link-local addresses at random, so guests may use any that is not
///   known to be another's: a gateway's, a machine's, that of a router which advertises itself, or one
///   that is derived from another MAC address.
pub(super) fn definitions() -> String {
    let mut text = String::new();
    for (names, definition) in [
        ("guests routed limited dhcp4 dhcp6 checked clients addressed", "type ifname"),
        ("macs", "type ifname . ether_addr"),
        ("addresses4 metadata", "type ifname . ipv4_addr"),
        ("addresses6 gateways", "type ifname . ipv6_addr"),
        ("prefixes4", "type ifname . ipv4_addr; flags interval"),
        ("prefixes", "type ifname . ipv6_addr; flags interval"),
        ("targets gateway-targets", "typeof iifname . @th,64,128"),
        ("held4", "type ipv4_addr; flags interval"),
        ("held6", "typeof @th,64,128; flags interval"),
        // Longer than the greatest lifetime of a router (RFC 4861).
        ("routers", "typeof @th,64,128; size 1024; flags dynamic,timeout; timeout 3h"),
        ("drops", "type ifname . mark; counter"),
        // An element matches while it is over its limit. That of a set only declares the kind.
        ("bytes-out bytes-in", "type ifname; limit rate over 1 bytes/second"),
        (
            "packets-out packets-in broadcasts solicitations from-link to-link",
            "type ifname; limit rate over 1/second",
        ),
    ] {
        names.split(' ').for_each(|name| _ = writeln!(text, "  set {name} {{ {definition}; }}"));
    }
    for (name, tap, cause) in [
        ("foreign", "iifname", FOREIGN),
        ("denied-out", "iifname", DENIED),
        ("denied-in", "oifname", DENIED),
        ("over-out", "iifname", OVER),
        ("over-in", "oifname", OVER),
    ] {
        // A key cannot have a constant part, so the mark carries it.
        let _ = writeln!(
            text,
            "  chain {name} {{ meta mark set {cause} {tap} . meta mark @drops; drop; }}"
        );
    }
    let [mut held, mut link_local] = [const { String::new() }; 2];
    for claim in CLAIMS {
        let (Claim { test, field, .. }, verdict) = (claim, claim.verdict());
        let version = if claim.is_ipv4 { 4 } else { 6 };
        let _ = writeln!(held, "    {test} {field} @held{version} {verdict}");
        let Some(header) = field.strip_suffix(",64,128") else { continue };
        let from_mac = format!("{header},152,16 0xfffe");
        for others in [format!("{field} @held6"), format!("{field} @routers"), from_mac] {
            let _ = writeln!(link_local, "    {test} {header},64,10 0x3fa {others} {verdict}");
        }
    }
    let _ = write!(
        text,
        "  chain limits-out {{
    iifname @bytes-out goto over-out
    iifname @packets-out goto over-out
  }}
  chain limits-in {{
    oifname @bytes-in goto over-in
    oifname @packets-in goto over-in
  }}
  chain link-local {{
{link_local}    ip6 saddr fe80::/10 iifname != @routed goto new-source
  }}
  chain segments {{
  }}
  chain unassigned {{
    iifname @private return
{held}    jump segments
    arp operation request arp saddr ip != 0.0.0.0 goto new-source
    ether type arp return
    ether type 0x8035 return
    ether daddr & 01:00:00:00:00:00 == 01:00:00:00:00:00 goto new-source
    icmpv6 type {{ nd-router-solicit, nd-neighbor-solicit }} goto new-source
    ip daddr @hosts4 goto new-source
    ip6 daddr @hosts6 goto new-source
  }}
  chain source {{
    iifname . ether saddr != @macs goto foreign
    ether type ip meta l4proto tcp iifname . ip saddr @addresses4 return
    iifname . arp saddr ether != @macs goto foreign
    ether type != arp ether type != ip ether type != ip6 ether type != 0x8035 goto foreign
    iifname != @clients return
    udp sport {{ 67, 547 }} goto foreign
    icmp type redirect goto foreign
    icmpv6 type {{ nd-router-advert, nd-redirect }} goto foreign
    ether type ip6 iifname != @private jump link-local
    iifname != @addressed goto unassigned
    arp saddr ip != 0.0.0.0 iifname . arp saddr ip != @addresses4 goto foreign
    ip saddr != 0.0.0.0 iifname . ip saddr != @addresses4 iifname . ip saddr != @prefixes4 goto foreign
    ip saddr 0.0.0.0 udp dport != 67 goto foreign
    ip saddr 0.0.0.0 meta l4proto != udp goto foreign
    ip6 saddr != :: ip6 saddr != fe80::/10 iifname . ip6 saddr != @addresses6 iifname . ip6 saddr != @prefixes goto foreign
    iifname . ip6 saddr @gateways goto foreign
    icmpv6 type nd-neighbor-advert @th,64,10 != 0x3fa iifname . @th,64,128 != @targets goto foreign
    icmpv6 type nd-neighbor-advert iifname . @th,64,128 @gateway-targets goto foreign
    iifname @routed return
    arp saddr ip 0.0.0.0 arp daddr ip != 0.0.0.0 iifname . arp daddr ip != @addresses4 goto foreign
    ip6 saddr :: icmpv6 type nd-neighbor-solicit @th,64,10 != 0x3fa iifname . @th,64,128 != @targets goto foreign
  }}
  chain from-routed {{
    ip daddr @private-ranges4 iifname @closed jump private-range
    ip6 daddr @private-ranges6 iifname @closed jump private-range
    ip daddr @links4 goto new-neighbour
    ip6 daddr @links6 goto new-neighbour
    ip daddr {ROUTED_GATEWAY} meta l4proto icmp goto ping
  }}
  chain outgoing {{
    meta mark set meta mark or {MARK}
    iifname . ip daddr @metadata drop
    iifname . arp daddr ip @metadata drop
    udp sport 68 udp dport 67 iifname @dhcp4 iifname . ether saddr @macs drop
    udp sport 546 udp dport 547 iifname @dhcp6 iifname . ether saddr @macs drop
    ip daddr @hosts4 iifname != @private jump machines
    ip6 daddr @hosts6 iifname != @private jump machines
    iifname @routed jump from-routed
    ether daddr & 01:00:00:00:00:00 == 01:00:00:00:00:00 iifname @broadcasts goto over-out
    icmpv6 type nd-neighbor-solicit iifname @solicitations goto over-out
    ip6 saddr fe80::/10 iifname @from-link goto over-out
    ip6 daddr fe80::/10 iifname @to-link goto over-out
    iifname @checked goto source
  }}
"
    );
    text
}

/// An interface's elements. Each has a set and the rest of its key, and may have a rate limit.
#[derive(Default)]
pub(super) struct Elements(BTreeMap<(&'static str, String), String>);

impl Elements {
    pub(super) fn of(
        nic: &NetworkInterface,
        assigned: &AssignedInterface,
        firewall: &Firewall,
        metadata_address: Option<Ipv4Addr>,
    ) -> Self {
        let mut all = Self::default();
        all.join("guests");
        [FOREIGN, DENIED, OVER].iter().for_each(|cause| all.pair("drops", cause));
        nic.mac.parse().into_iter().for_each(|mac: MacAddress| all.pair("macs", mac));
        for address in nic.addresses.iter().filter(|_| assigned.dhcp) {
            all.join(if is_ipv6_text(address) { "dhcp6" } else { "dhcp4" });
        }
        metadata_address.iter().for_each(|address| all.pair("metadata", address));
        all.add_limits(firewall);
        let managed = ManagedBridge::from_name(&nic.bridge);
        match managed {
            Some(ManagedBridge::Private(_)) => all.join("private"),
            Some(ManagedBridge::Routed) => {
                all.join("routed");
                all.limit(&["solicitations", "from-link", "to-link"], LINK_LOCAL_RATE);
            }
            None => {}
        }
        if assigned.closed_ranges.is_some() {
            all.join("closed");
        }
        if managed.is_some() {
            all.limit(&["broadcasts"], BROADCAST_RATE);
        }
        // These bridges learn from a guest's frames where to deliver its traffic.
        if managed.is_some() || firewall.source_check() == SourceCheck::On {
            all.add_sources(nic, assigned);
        }
        all
    }

    fn add_limits(&mut self, firewall: &Firewall) {
        let (bytes, packets) = (firewall.bits_per_second / 8, firewall.packets_per_second);
        if bytes > 0 {
            let burst = (bytes / 8).clamp(BURST_BYTES_MIN, BURST_MAX);
            let limit = format!("limit rate over {bytes} bytes/second burst {burst} bytes");
            self.limit(&["bytes-out", "bytes-in"], &limit);
            self.join("limited");
        }
        if packets > 0 {
            let burst = (packets / 8).clamp(BURST_PACKETS_MIN, BURST_MAX);
            let limit = format!("limit rate over {packets}/second burst {burst} packets");
            self.limit(&["packets-out", "packets-in"], &limit);
            self.join("limited");
        }
    }

    /// Anti-spoofing has three levels: a `checked` interface must use its MAC address, `clients`
    /// cannot act as routers or DHCP servers, and an `addressed` one must use its IP addresses, or
    /// those for which it is the gateway. The other `clients` configure their own addresses, and may
    /// use any that is not [held](super::boundaries) for someone else.
    fn add_sources(&mut self, nic: &NetworkInterface, assigned: &AssignedInterface) {
        self.join("checked");
        if assigned.allow_any_source {
            return;
        }
        self.join("clients");
        let number = |ip: Ipv6Addr| format!("{:#x}", u128::from(ip));
        if let Ok(mac) = nic.mac.parse::<MacAddress>() {
            self.pair("targets", number(mac.link_local()));
        }
        for address in nic.addresses.iter().chain(&assigned.floating_addresses) {
            match address.parse() {
                Ok(IpAddr::V4(ip)) => self.pair("addresses4", ip),
                Ok(IpAddr::V6(ip)) => {
                    self.pair("addresses6", ip);
                    self.pair("targets", number(ip));
                }
                Err(_) => {}
            }
        }
        if nic.addresses.is_empty() && !ManagedBridge::is_routed(&nic.bridge) {
            return;
        }
        self.join("addressed");
        // The kernel rejects intervals that overlap.
        let routed = nic.ipv6_prefixes.iter().filter_map(|prefix| prefix.parse().ok());
        let forwarded = forwarded_sources(nic);
        for prefix in IpNet::aggregate(&routed.chain(forwarded).collect()) {
            self.pair(if prefix.addr().is_ipv4() { "prefixes4" } else { "prefixes" }, prefix);
        }
        if let Ok(gateway) = nic.ipv6_gateway.parse::<Ipv6Addr>() {
            self.pair("gateways", gateway);
            self.pair("gateway-targets", number(gateway));
        }
    }

    fn join(&mut self, set: &'static str) {
        self.limit(&[set], "");
    }

    fn limit(&mut self, sets: &[&'static str], limit: &str) {
        self.0.extend(sets.iter().map(|set| ((*set, String::new()), limit.to_owned())));
    }

    fn pair(&mut self, set: &'static str, value: impl Display) {
        self.0.insert((set, format!(" . {value}")), String::new());
    }

    pub(super) fn add(&self, tap: &str) -> String {
        let line = |((set, key), limit): (&(&str, String), &String)| {
            format!("add element bridge drover {set} {{ \"{tap}\"{key} {limit} }}\n")
        };
        self.0.iter().map(line).collect()
    }

    pub(super) fn delete(&self, tap: &str) -> String {
        let line = |(set, key): &(&str, String)| {
            format!("delete element bridge drover {set} {{ \"{tap}\"{key} }}\n")
        };
        self.0.keys().map(line).collect()
    }
}
