//! `vpsctl doctor`'s checks of the bridges that domains use.

use std::fs;

use drover_proto::v1::Finding;

use super::{TapMonitor, attribute, is_bridge, is_up, read_attribute};

/// Checks the default bridge, and the bridges and taps of running domains. Blocks.
pub(crate) fn check(default_bridge: &str, taps: &TapMonitor) -> Vec<Finding> {
    let mut bridges = taps.bridges();
    bridges.insert(default_bridge.to_owned());
    let findings =
        bridges.iter().flat_map(|name| [Some(state(name)), vlans(name), netfilter(name)]);
    findings.flatten().chain(taps.findings()).collect()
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
    let ports = fs::read_dir(attribute(name, "brif")).into_iter().flatten().flatten();
    let uplinks = ports
        .filter(|port| !attribute(&port.file_name().to_string_lossy(), "tun_flags").exists())
        .count();
    Finding::new("bridge", format!("uplink ports of bridge {name}: {uplinks}")).warn_if(
        uplinks == 0,
        "add the guest network's interface to the bridge, unless this node routes guest \
             traffic",
    )
}

fn vlans(name: &str) -> Option<Finding> {
    (read_attribute(name, "bridge/vlan_filtering") == "1").then(|| {
        let vlan = read_attribute(name, "bridge/default_pvid");
        Finding::new(
            "bridge-vlan",
            format!("{name} is VLAN-aware: all its guests join VLAN {vlan}"),
        )
        .warn_if(
            true,
            "use one bridge per VLAN, with a VLAN interface such as eno2.100 as its port",
        )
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
