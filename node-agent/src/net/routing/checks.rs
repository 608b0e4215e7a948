//! `vpsctl doctor`'s checks of a node's uplinks, BGP sessions and tunnels.

use std::fs;

use drover_proto::v1::Finding;

use super::{RoutingStatus, WIREGUARD_PORT};
use crate::net::read_attribute;

/// Blocks.
pub(crate) fn check(status: &RoutingStatus) -> Vec<Finding> {
    let mut findings = Vec::from_iter(status.uplinks.iter().map(|name| uplink(name)));
    if status.announces_by_bgp {
        let is_up = ["tcp", "tcp6"].iter().any(|file| {
            has_bgp_session(&fs::read_to_string(format!("/proc/net/{file}")).unwrap_or_default())
        });
        let state =
            if is_up { "a BGP session is connected" } else { "no BGP session is connected" };
        findings.push(
            Finding::new("bgp", format!("the node has addresses to announce, and {state}"))
                .fail_if(!is_up, "start the BGP daemon, and check it with birdc show protocols"),
        );
    }
    if status.needed_mtu > 0 {
        let (needed, has) = (status.needed_mtu, status.underlay_mtu);
        let message =
            format!("private networks need an MTU of {needed} between nodes, and it is {has} here");
        let advice = "raise the MTU of the tunnel address's interface, or lower the network's with \
                      vpsctl network set --mtu and restart its domains";
        findings.push(Finding::new("tunnel-mtu", message).warn_if(needed > has, advice));
    }
    if !status.silent_peers.is_empty() {
        let nodes = status.silent_peers.join(", ");
        let message = format!("encrypted private networks do not reach these nodes: {nodes}");
        let advice = format!("if they are up, open UDP port {WIREGUARD_PORT} between the nodes");
        findings.push(Finding::new("wireguard", message).warn_if(true, &advice));
    }
    findings
}

fn uplink(name: &str) -> Finding {
    let is_up = read_attribute(name, "carrier") == "1";
    Finding::new("uplink", format!("uplink {name} is {}", if is_up { "up" } else { "down" }))
        .fail_if(!is_up, &format!("check ip link show {name}, and the agent's --uplink"))
}

/// Whether a table in the format of `/proc/net/tcp` has an established connection with port 179.
fn has_bgp_session(table: &str) -> bool {
    table.lines().any(|line| match line.split_whitespace().collect::<Vec<_>>()[..] {
        [_, local, remote, "01", ..] => local.ends_with(":00B3") || remote.ends_with(":00B3"),
        _ => false,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_listener_is_not_a_session() {
        assert!(!has_bgp_session("   0: 00000000:00B3 00000000:0000 0A 00000000:00000000"));
        assert!(has_bgp_session("   1: 0200000A:C350 0100000A:00B3 01 00000000:00000000"));
    }
}
