//! `vpsctl doctor`'s checks and the metrics of networks.

use std::collections::BTreeMap;

use drover_proto::v1::Finding;
use drover_telemetry::metrics::Scrape;
use drover_types::{Mtu, NodeId};

use crate::model::{AddressRecord, NetworkNeeds, NodeRecord, World, bridge_mtu, subnets_node};
use crate::scheduler::listed;
use crate::session::ClusterSnapshot;
use crate::workflows::network::{self, history};

const NAMED_MAX: usize = 10;

/// Finds networks that are full or on no node, and an address history that is at its limit.
pub(super) fn cluster_findings(cluster: &ClusterSnapshot) -> Vec<Finding> {
    let ClusterSnapshot { world, observed, view, .. } = cluster;
    let mut findings = Vec::new();
    let mut warn = |message: String, advice: &str| {
        findings.push(Finding::new("networks", message).warn_if(true, advice));
    };
    for row in world.networks.values() {
        let network = network::present(world, row);
        let name = &network.name;
        let is_full = network.addresses_used >= network.addresses_total;
        if is_full && network.nat.is_some() {
            let advice = "add a shared address or a range: vpsctl network set --help";
            warn(format!("{name} has no free port range or address"), advice);
        } else if is_full {
            warn(format!("{name} has no free address"), "add a range: vpsctl network set --help");
        }
        let excluded = NetworkNeeds::of_network(&network).excluded(world, observed);
        // Of a STATIC network, only the reason of its own node is of interest.
        let own =
            subnets_node(&row.value).and_then(|id| excluded.get_key_value(&NodeId::trusted(id)));
        if let Some((node, why)) = own.or_else(|| excluded.first_key_value())
            && excluded.len() == world.nodes.size()
        {
            let message = format!("no node can run domains in {name}: {} {why}", node.name());
            warn(message, "connect a node to the network, or change the network's node labels");
        }
    }
    if view.count::<AddressRecord>() >= history::ROWS_MAX {
        let message =
            format!("the address history is limited to its newest {} entries", history::ROWS_MAX);
        warn(message, "keep older ones elsewhere, for example from the events of a webhook");
    }
    findings
}

/// Finds the node's domains whose networks it lacks, and bridges with a small MTU.
pub(super) fn node_findings(cluster: &ClusterSnapshot, node: &NodeRecord) -> Vec<Finding> {
    let mut stranded: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for row in cluster.world.owned(&node.id()) {
        let needs = NetworkNeeds::of(&cluster.world, &cluster.observed, &row.value);
        if let Some(why) = needs.unmet_by(node, &cluster.observed) {
            stranded.entry(why).or_default().push(row.value.id().name());
        }
    }
    let findings = stranded.into_iter().map(|(why, domains)| {
        let domains = listed(domains.into_iter(), NAMED_MAX, ", ");
        Finding::new("networks", format!("the node {why}, which affects {domains}"))
            .warn_if(true, "correct the node or the network, or migrate these domains")
    });
    findings.chain(check_mtus(cluster, node)).collect()
}

/// Finds networks whose guests send larger packets than the node's bridge forwards.
fn check_mtus(cluster: &ClusterSnapshot, node: &NodeRecord) -> Vec<Finding> {
    let seen = cluster.observed.nodes.get(&node.id()).map(AsRef::as_ref);
    let networks = cluster.world.networks.values().filter_map(|row| row.value.network.as_ref());
    let findings = networks.filter_map(|network| {
        let used = if network.mtu == 0 { Mtu::ETHERNET } else { network.mtu };
        let (bridge, mtu) =
            bridge_mtu(node, seen, &network.bridge).filter(|(_, mtu)| *mtu < used)?;
        let message =
            format!("bridge {bridge} has MTU {mtu}, but guests in {} use {used}", network.name);
        let advice = format!(
            "raise the MTU of the bridge and its uplink, or use a network with --mtu {mtu}"
        );
        Some(Finding::new("mtu", message).warn_if(true, &advice))
    });
    findings.collect()
}

/// Adds the used and free addresses of each network.
pub(crate) fn metrics(scrape: &mut Scrape, world: &World) {
    for (id, row) in &world.networks {
        let network = network::present(world, row);
        let (used, total) = (network.addresses_used, network.addresses_total);
        for (state, count) in [("used", used), ("free", total.saturating_sub(used))] {
            scrape.add(
                "drover_network_addresses",
                "Addresses in the network's ranges, without reserved and blocked ones; IPv4 if it has both",
                &[("drover_network_name", id), ("drover_address_state", state)],
                count,
            );
        }
    }
}
