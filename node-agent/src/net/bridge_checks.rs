//! `vpsctl doctor`'s checks of the bridges that domains use.

use std::collections::BTreeSet;
use std::fs;

use drover_proto::v1::Finding;
use drover_types::{ManagedBridge, Vlan};

use super::{TapMonitor, is_bridge, is_up, read_attribute, runs_stp, uplinks_of, vlan};

/// Checks the default bridge, and the bridges and taps of running domains. Blocks.
pub(crate) fn check(default_bridge: &str, taps: &TapMonitor, routes: bool) -> Vec<Finding> {
    let segments = taps.segments();
    let bridges = segments.iter().map(|(bridge, _)| bridge.as_str()).chain([default_bridge]);
    let findings = BTreeSet::from_iter(bridges).into_iter().flat_map(|name| {
        // The agent repairs its own bridges, and a node that routes needs no other.
        let is_unused = routes && segments.iter().all(|(bridge, _)| bridge != name);
        let is_checked = !is_unused && ManagedBridge::from_name(name).is_none();
        [is_checked.then(|| state(name)), spanning_tree(name)]
    });
    let vlans = segments.iter().map(|(bridge, vlan)| trunk(bridge, (*vlan)?));
    findings.chain(vlans).flatten().chain(taps.findings()).collect()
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
    let uplinks = uplinks_of(name).len();
    Finding::new("bridge", format!("uplink ports of bridge {name}: {uplinks}")).warn_if(
        uplinks == 0,
        "add the guest network's interface to the bridge, unless this node routes guest \
             traffic",
    )
}

/// Warns if no uplink carries a VLAN that domains use.
fn trunk(bridge: &str, vlan: Vlan) -> Option<Finding> {
    let (ports, uplinks, id) = (vlan::memberships().ok()?, uplinks_of(bridge), vlan.id());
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

fn spanning_tree(name: &str) -> Option<Finding> {
    // The delay is in hundredths of a second, and a port waits for it twice.
    let seconds = read_attribute(name, "bridge/forward_delay").parse::<u32>().ok()? / 50;
    let message = format!(
        "bridge {name} runs STP, so a guest has no network for {seconds} s after it starts, and \
         each migration to this node first waits that long"
    );
    let advice = format!(
        "if the bridge has one uplink, run ip link set {name} type bridge stp_state 0, and turn STP \
         off in the host's network configuration"
    );
    runs_stp(name).then(|| Finding::new("bridge-stp", message).warn_if(true, &advice))
}

/// The bridges whose own frames pass the host's forward chains, because of `br_netfilter`.
pub(crate) fn filtered_bridges(default_bridge: &str, taps: &TapMonitor) -> BTreeSet<String> {
    let used = taps.segments().into_iter().map(|(bridge, _)| bridge);
    let is_filtered = |name: &String| {
        ["iptables", "ip6tables"].iter().any(|tables| {
            // The sysctls exist only while the module is loaded, and default to 1.
            let global =
                fs::read_to_string(format!("/proc/sys/net/bridge/bridge-nf-call-{tables}"));
            let own = read_attribute(name, &format!("bridge/nf_call_{tables}"));
            global.is_ok_and(|global| global.trim() == "1" || own == "1")
        })
    };
    used.chain([default_bridge.to_owned()])
        .filter(|name| is_bridge(name))
        .filter(is_filtered)
        .collect()
}
