//! The table `netdev drover_nat`, which addresses a packet for a shared address to the guest that
//! holds its port. It sees the frames that the node routes into the routed bridge, before the bridge
//! chooses a tap or the tunnel. Does no I/O.

use std::collections::BTreeMap;

use drover_types::ManagedBridge;

use super::mapping::Mapping;
use super::rules::{ERROR, LATER_FRAGMENT, QUOTED_ID, QUOTED_PROTOCOL, QUOTED_SOURCE_PORT};
use super::{TABLE, fill, removal};
use crate::net::routing::plan::{Mac, node_mac};

/// The neighbour entry of every shared address. No port has it, so without the table nothing arrives.
pub(in crate::net::routing) const UNSTEERED_MAC: Mac = [0x02, 0x64, 0x76, 0, 0, 2];
/// `ether daddr` would also test the input interface, which the node's own packets lack.
const DESTINATION: &str = "@ll,0,48";
/// Copies the destination port into the address that is about to be replaced. In its own place it has
/// another type than the ICMP fields, so `nft` 1.1 would not look it up in the same map.
const READ_PORT: &str = "@ll,0,32 set @th,0,32";
const PORT: &str = "@ll,16,16";
const DATAGRAM: &str = "ip saddr . ip daddr . ip protocol . ip id";
/// Full-sized datagrams at 1.2 Gbit/s. The fragments of one arrive together, so the map `fragments`
/// forgets them quickly, and one guest's share of it stays below a tenth.
const FRAGMENTED_RATE: &str = "limit rate over 100000/second burst 2000 packets";

/// Replaces the table with one that knows no guest.
///
/// Only a datagram's first fragment has the port, so its guest is remembered for the others. A port
/// that this node does not know is left to the ingress node, which knows all.
///
/// The unused `ct` rule makes the kernel reassemble the [fragments](crate::net::routing::fragments) that
/// arrive out of order, and fragment the datagram again in order.
pub(super) fn table() -> String {
    let (bridge, unsteered) = (ManagedBridge::Routed, number(UNSTEERED_MAC));
    let by = |port| format!("{DESTINATION} set ip daddr . {port} map @ranges goto steered");
    let [port, id, quoted_port, quoted_id] =
        [PORT, "@th,32,16", QUOTED_SOURCE_PORT, QUOTED_ID].map(by);
    removal("netdev")
        + &removal("ip")
        + &format!(
            r#"table ip {TABLE} {{
  chain reassembly {{ ct state invalid; }}
}}
table netdev {TABLE} {{
  map ranges {{ typeof ip daddr . {PORT} : {DESTINATION}; flags interval; }}
  map ingresses {{ typeof ip daddr : {DESTINATION}; }}
  map fragments {{ typeof {DATAGRAM} : {DESTINATION}; size 1300000; flags dynamic,timeout; timeout 250ms; }}
  set fragmented {{ typeof {DESTINATION}; size 65535; flags dynamic,timeout; timeout 1m; }}
  chain steered {{
    ip frag-off & 0x2000 == 0 accept
    delete @fragments {{ {DATAGRAM} : {DESTINATION} }}
    update @fragmented {{ {DESTINATION} {FRAGMENTED_RATE} }} drop
    add @fragments {{ {DATAGRAM} : {DESTINATION} }}
  }}
  chain unknown {{
    {DESTINATION} set ip daddr map @ingresses accept
    counter drop
  }}
  chain fragment {{
    {DESTINATION} set {DATAGRAM} map @fragments accept
    goto unknown
  }}
  chain egress {{
    type filter hook egress device "{bridge}" priority 0; policy accept;
    {DESTINATION} != {unsteered} accept
    {LATER_FRAGMENT} goto fragment
    ip protocol tcp {READ_PORT} {port}
    ip protocol udp {READ_PORT} {port}
    icmp type echo-reply {id}
    {ERROR} {QUOTED_PROTOCOL} != 1 {quoted_port}
    {ERROR} {QUOTED_PROTOCOL} 1 {quoted_id}
    goto unknown
  }}
}}
"#
        )
}

/// Replaces the ranges and their ingress nodes.
pub(super) fn elements(mappings: &[Mapping]) -> String {
    let ranges = mappings.iter().map(|Mapping { public, ports, mac, .. }| {
        let ports = match (ports.start(), ports.end()) {
            (first, last) if first == last => first.to_string(),
            (first, last) => format!("{first}-{last}"),
        };
        format!("{public} . {ports} : {}", number(mac.bytes()))
    });
    let ingresses = mappings.iter().filter_map(|mapping| Some((mapping.public, mapping.ingress?)));
    let ingresses = BTreeMap::from_iter(ingresses).into_iter();
    let ingresses =
        ingresses.map(|(public, node)| format!("{public} : {}", number(node_mac(node))));
    fill("map netdev", "ranges", ranges) + &fill("map netdev", "ingresses", ingresses)
}

/// A MAC address as the value of a raw field.
pub(super) fn number(mac: Mac) -> String {
    format!("{:#x}", mac.iter().fold(0, |number, byte| number << 8 | u64::from(*byte)))
}
