//! The shared chains that bound each interface's share of the kernel's tables on every machine and
//! neighbour that it can reach (I6). [`kernel_tables`](crate::net::kernel_tables) sizes the node's
//! tables for the sum. Does no I/O.

/// Each source address can add an entry to the neighbour tables of the whole segment. An address is
/// remembered for a minute, so an interface can use 92 at once.
const SOURCE_RATE: &str = "limit rate over 1/second burst 32 packets";
/// The node resolves each destination on an uplink's subnet. An address is remembered for 10 s, so an
/// interface can make the node resolve 328 at once.
const NEIGHBOUR_RATE: &str = "limit rate over 20/second burst 128 packets";
/// Fragments that the node may reassemble, for each sender's MAC address.
const FRAGMENT_RATES: [&str; 2] =
    ["limit rate over 100/second burst 100 packets", "limit rate over 150 kbytes/second"];

/// The sets and chains, for the table's definition.
///
/// A bridge passes most fragments on untouched. It delivers to the node those for its own MAC address,
/// and copies of multicasts. Among these, the fragments for a machine are not from a guest, whose node
/// has dropped them, and those of routed networks are [not reassembled](crate::net::routing).
pub(super) fn definitions() -> String {
    let [packets, bytes] = FRAGMENT_RATES;
    let mut text = String::new();
    for (names, key, size, timeout) in [
        ("new-sources new-neighbours", "ifname", 65_535, "1m"),
        ("fragment-packets fragment-bytes", "ether_addr", 65_535, "10s"),
        ("sources4", "ifname . ipv4_addr", 131_072, "1m"),
        ("sources6", "ifname . ipv6_addr", 131_072, "1m"),
        ("neighbours4", "ifname . ipv4_addr", 524_288, "10s"),
        ("neighbours6", "ifname . ipv6_addr", 524_288, "10s"),
    ] {
        let definition =
            format!("type {key}; size {size}; flags dynamic,timeout; timeout {timeout}");
        text.extend(names.split(' ').map(|name| format!("  set {name} {{ {definition}; }}\n")));
    }
    text + &format!(
        "  set links4 {{ type ipv4_addr; flags interval; }}
  set links6 {{ type ipv6_addr; flags interval; }}
  set routed4 {{ type ipv4_addr; flags interval; }}
  set routed6 {{ type ipv6_addr; flags interval; }}
  chain new-source {{
    iifname . ip6 saddr @sources6 return
    iifname . ip saddr @sources4 return
    iifname . arp saddr ip @sources4 return
    update @new-sources {{ iifname {SOURCE_RATE} }} goto over-out
    add @sources6 {{ iifname . ip6 saddr }}
    add @sources4 {{ iifname . ip saddr }}
    add @sources4 {{ iifname . arp saddr ip }}
  }}
  chain new-neighbour {{
    iifname . ip daddr @neighbours4 return
    iifname . ip6 daddr @neighbours6 return
    update @new-neighbours {{ iifname {NEIGHBOUR_RATE} }} goto over-out
    add @neighbours4 {{ iifname . ip daddr }}
    add @neighbours6 {{ iifname . ip6 daddr }}
  }}
  chain fragment {{
    iifname @routed return
    iifname != @guests iifname != @uplinks return
    ip saddr @hosts4 return
    ip6 saddr @hosts6 return
    meta pkttype host ip daddr @hosts4 return
    meta pkttype host ip6 daddr @hosts6 return
    meta pkttype host ip daddr @routed4 return
    meta pkttype host ip6 daddr @routed6 return
    update @fragment-packets {{ ether saddr {packets} }} counter drop
    update @fragment-bytes {{ ether saddr {bytes} }} counter drop
  }}
"
    )
}

/// The rules that pass fragments of this `meta pkttype` to the chain `fragment`.
pub(super) fn fragment_rules(packet_type: &str) -> String {
    let rule = |test| format!("    meta pkttype {packet_type} {test} jump fragment\n");
    ["ip frag-off & 0x3fff != 0", "exthdr frag exists"].map(rule).concat()
}
