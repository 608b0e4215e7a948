//! The chains of `inet drover_routing` that keep guests' fragments out of the node's reassembly memory,
//! which all tenants share (I6). Does no I/O.
//!
//! Once any rule on the host uses conntrack, Linux reassembles every datagram before routing it, unless
//! its fragments are untracked by then.
//!
//! NAT needs a datagram's first fragment before the others, and they may arrive in any order (RFC
//! 4787). A datagram for a shared address is therefore reassembled, but only if a later fragment has
//! overtaken its first.

/// Before conntrack's reassembly, at -400.
pub(super) const PRIORITY: i32 = -450;
const DATAGRAM: &str = "ip saddr . ip daddr . ip protocol . ip id";
/// As in NAT's map of fragments.
const DATAGRAMS: &str = "size 1300000; flags dynamic,timeout; timeout 250ms";
/// With `kernel_tables`, one sender can hold about 12 MiB, and all together half of the memory.
const SENDER_RATES: [&str; 2] = ["2000/second burst 2000 packets", "2 mbytes/second"];
const TOTAL_RATES: [&str; 2] = ["20000/second burst 2000 packets", "16 mbytes/second"];

/// Needs the sets `uplinks` and `shared4`.
pub(super) fn rules() -> String {
    let ([packets, bytes], [all_packets, all_bytes]) = (SENDER_RATES, TOTAL_RATES);
    format!(
        r#"table inet drover_routing {{
  set started {{ typeof {DATAGRAM}; {DATAGRAMS}; }}
  set overtaken {{ typeof {DATAGRAM}; {DATAGRAMS}; }}
  set sender-packets {{ type ipv4_addr; size 65535; flags dynamic,timeout; timeout 5s; }}
  set sender-bytes {{ type ipv4_addr; size 65535; flags dynamic,timeout; timeout 5s; }}
  chain fragments {{
    ip frag-off & 0x3fff != 0 goto fragment
    exthdr frag exists goto fragment
  }}
  chain fragment {{
    iifname "dvrouted" fib daddr type {{ local, broadcast, multicast, anycast }} counter drop
    iifname "dvrouted" notrack accept
    iifname "dvp*" notrack accept
    iifname != @uplinks accept
    ip daddr @shared4 goto shared
    fib daddr type != local notrack
  }}
  chain shared {{
    {DATAGRAM} @overtaken goto reassembled
    ip frag-off & 0x1fff == 0 update @started {{ {DATAGRAM} }} notrack accept
    {DATAGRAM} @started notrack accept
    goto reassembled
  }}
  chain reassembled {{
    update @sender-packets {{ ip saddr limit rate over {packets} }} counter drop
    update @sender-bytes {{ ip saddr limit rate over {bytes} }} counter drop
    limit rate over {all_packets} counter drop
    limit rate over {all_bytes} counter drop
    update @overtaken {{ {DATAGRAM} }}
  }}
}}
"#
    )
}
