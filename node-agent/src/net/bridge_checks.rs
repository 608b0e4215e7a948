//! `vpsctl doctor`'s checks of the bridges that domains use.

use std::collections::BTreeSet;
use std::fs;

use drover_proto::v1::Finding;
use drover_types::{ManagedBridge, Vlan};

use super::{TapMonitor, attribute, is_bridge, is_up, ports_of, read_attribute, vlan};

/// Checks the default bridge, and the bridges and taps of running domains. Blocks.
pub(crate) fn check(default_bridge: &str, taps: &TapMonitor, routes: bool) -> Vec<Finding> {
    let segments = taps.segments();
    let bridges = segments.iter().map(|(bridge, _)| bridge.as_str()).chain([default_bridge]);
    let findings = BTreeSet::from_iter(bridges).into_iter().flat_map(|name| {
        // The agent repairs its own bridges, and a node that routes needs no other.
        let is_unused = routes && segments.iter().all(|(bridge, _)| bridge != name);
        let is_checked = !is_unused && ManagedBridge::from_name(name).is_none();
        [is_checked.then(|| state(name)), netfilter(name)]
    });
    let vlans = segments.iter().map(|(bridge, vlan)| trunk(bridge, (*vlan)?));
    findings.chain(vlans).flatten().chain(taps.findings()).collect()
}

/// The ports of a bridge that are not taps.
fn uplinks(bridge: &str) -> Vec<String> {
    ports_of(bridge).into_iter().filter(|name| !attribute(name, "tun_flags").exists()).collect()
}

fn state(name: &str) -> Finding {
    if !is_bridge(name) {
        return Finding::new("bridge", format!("bridge {name} does not exist"))
            .fail(&format!("create it, for example with ifup {name}"));
    }
    if !is_up(name) {
        return Finding::new("bridge", format!("bridge {name} is down"))
            .fail(&format!("ip link set {name} up"));
    }
    let uplinks = uplinks(name).len();
    Finding::new("bridge", format!("uplink ports of bridge {name}: {uplinks}")).warn_if(
        uplinks == 0,
        "add the guest network's interface to the bridge, unless this node routes guest \
             traffic",
    )
}

/// Warns if no uplink carries a VLAN that domains use.
fn trunk(bridge: &str, vlan: Vlan) -> Option<Finding> {
    let (ports, uplinks, id) = (vlan::memberships().ok()?, uplinks(bridge), vlan.id());
    let carries = |port: &&String| ports.get(*port).is_some_and(|current| current.contains(vlan));
    Some(match uplinks.iter().find(carries) {
        Some(port) => {
            Finding::new("bridge-vlan", format!("port {port} of {bridge} carries VLAN {id}"))
        }
        None => {
            let port = uplinks.first().map_or("UPLINK", String::as_str);
            Finding::new("bridge-vlan", format!("no uplink of {bridge} carries VLAN {id}"))
                .warn_if(true, &format!("bridge vlan add dev {port} vid {id}"))
        }
    })
}

/// The sysctls exist only while `br_netfilter` is loaded, and default to 1.
fn netfilter(name: &str) -> Option<Finding> {
    let mut commands = Vec::new();
    for tables in ["iptables", "ip6tables"] {
        let global =
            fs::read_to_string(format!("/proc/sys/net/bridge/bridge-nf-call-{tables}")).ok()?;
        if global.trim() == "1" {
            commands.push(format!("sysctl net.bridge.bridge-nf-call-{tables}=0"));
        }
        if read_attribute(name, &format!("bridge/nf_call_{tables}")) == "1" {
            commands.push(format!("ip link set {name} type bridge nf_call_{tables} 0"));
        }
    }
    (!commands.is_empty()).then(|| {
        let message = format!("br_netfilter sends the traffic of {name} through the FORWARD chain, where Docker or a host firewall may drop it");
        let advice = format!("accept that traffic in the chain, or run: {}", commands.join("; "));
        Finding::new("bridge-netfilter", message).warn_if(true, &advice)
    })
}
