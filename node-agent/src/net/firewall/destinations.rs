//! The shared chains that keep guests from the ports of the cluster's machines, and routed guests from
//! private address ranges. Does no I/O.
//!
//! Both may open connections to a guest, so its replies pass.

use drover_types::{PRIVATE_RANGES, is_ipv6_text};

use super::shared::MARK;

/// The start of Linux's default range of client ports. A machine's connection from such a port survives
/// the loss of the set `asked`, which does not migrate.
const CLIENT_PORTS_START: u16 = 32_768;
/// Each ping can add an entry to the machine's conntrack table.
const PING_RATE: &str = "limit rate over 200/second burst 200 packets";
/// With the set's timeout, one interface has under 3 % of the set `contacted`.
const CONTACT_RATE: &str = "limit rate 500/second burst 500 packets";

/// The sets and chains, for the table's definition. `open_ports` has the rules that return for the
/// ports that guests may reach.
///
/// A packet for a machine has passed `machine` before it meets `private-range`.
///
/// A guest could hide a SYN flag in a later fragment, behind padding that looks like ACK.
pub(super) fn definitions(open_ports: &str) -> String {
    let by_version = [("4", "ip", "ipv4_addr", false), ("6", "ip6", "ipv6_addr", true)];
    let [mut sets, mut asked, mut asks, mut contacted, mut contacts, mut renewals] =
        [const { String::new() }; 6];
    for (v, ip, address, is_ipv6) in by_version {
        let private = PRIVATE_RANGES.into_iter().filter(|range| is_ipv6_text(range) == is_ipv6);
        let private = Vec::from_iter(private).join(", ");
        let flows =
            format!("type inet_proto . {address} . inet_service . {address} . inet_service");
        sets += &format!(
            "  set hosts{v} {{ type {address}; }}
  set private-ranges{v} {{ type {address}; flags interval; elements = {{ {private} }}; }}
  set asked{v} {{ {flows}; size 65535; flags dynamic,timeout; timeout 3m; }}
  set contacted{v} {{ {flows}; size 1048576; flags dynamic,timeout; timeout 1m; }}
"
        );
        let flow = format!("meta l4proto . {ip} saddr . th sport . {ip} daddr . th dport");
        let back = format!("meta l4proto . {ip} daddr . th dport . {ip} saddr . th sport");
        asked += &format!("    {flow} @asked{v} return\n");
        asks += &format!(
            "    meta l4proto udp update @asked{v} {{ {back} }}
    tcp sport < {CLIENT_PORTS_START} tcp flags & (syn|ack) == syn update @asked{v} {{ {back} timeout 3h }}
    tcp sport < {CLIENT_PORTS_START} {back} @asked{v} update @asked{v} {{ {back} timeout 3h }}
"
        );
        contacted += &format!("    {flow} @contacted{v} return\n");
        renewals += &format!("    {back} @contacted{v} update @contacted{v} {{ {back} }} return\n");
        contacts += &format!("    update @contacted{v} {{ {back} }}\n");
    }
    format!(
        "{sets}  set closed {{ type ifname; }}
  map exceptions {{ type ifname : verdict; }}
  set pings {{ type ifname; size 65535; flags dynamic,timeout; timeout 1m; }}
  set contacts {{ type ifname; size 65535; flags dynamic,timeout; timeout 1m; }}
  chain ping {{
    update @pings {{ iifname {PING_RATE} }} goto over-out
  }}
  chain machine {{
    ip frag-off & 0x3fff != 0 counter drop
    exthdr frag exists counter drop
    icmp type {{ echo-request, timestamp-request, info-request, address-mask-request }} goto ping
    icmpv6 type {{ echo-request, 139 }} goto ping
    meta l4proto {{ icmp, icmpv6 }} return
{open_ports}    tcp flags & (syn|ack) != syn tcp dport >= {CLIENT_PORTS_START} return
    tcp flags & (syn|ack) == syn counter drop
{asked}    counter drop
  }}
  chain machines {{
  }}
  chain from-machine {{
    meta mark and {MARK} != 0 return
{asks}  }}
  chain private-range {{
    ip daddr @hosts4 return
    ip6 daddr @hosts6 return
    ip frag-off & 0x3fff == 0x2000 meta l4proto tcp goto denied-out
    frag frag-off 0 meta l4proto tcp goto denied-out
    ip frag-off & 0x1fff != 0 return
    frag frag-off != 0 return
    tcp flags & (syn|ack) != syn return
    icmp type {{ echo-reply, destination-unreachable, time-exceeded, parameter-problem }} return
    icmpv6 type != echo-request icmpv6 type != 139 return
{contacted}    iifname vmap @exceptions
    goto denied-out
  }}
  chain from-private-range {{
    udp sport 53 return
{renewals}    update @contacts {{ oifname {CONTACT_RATE} }} goto contact
  }}
  chain contact {{
{contacts}  }}
"
    )
}
