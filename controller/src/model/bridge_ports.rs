//! Counts the ports that domains occupy on their nodes' bridges.

use std::collections::BTreeMap;

use drover_proto::v1::DomainSpec;
use drover_types::{INTERFACES_MAX, NodeId};

use super::World;

/// A Linux bridge has 1,023 ports. The rest are for uplinks, tunnels and simultaneous arrivals.
const GUEST_PORTS_MAX: usize = 1000;

/// The bridges that may lack ports for another domain.
pub(crate) struct CrowdedBridges<'a>(Vec<Bridge<'a>>);

struct Bridge<'a> {
    node: &'a NodeId,
    default_name: &'a str,
    name: &'a str,
    used: usize,
}

/// The bridge of each of the domain's interfaces.
fn bridges<'a>(spec: &'a DomainSpec, default: &'a str) -> impl Iterator<Item = &'a str> {
    let connected = spec.interfaces.iter().filter(|nic| !nic.is_removed());
    connected.map(move |nic| if nic.bridge.is_empty() { default } else { &nic.bridge })
}

impl<'a> CrowdedBridges<'a> {
    /// Counts stopped and arriving domains too, so that each of them can start.
    pub(crate) fn of(world: &'a World) -> Self {
        let mut found = Vec::new();
        let is_crowded = |ports: usize| ports + INTERFACES_MAX > GUEST_PORTS_MAX;
        for (node, _) in world.loads.nodes().filter(|(_, load)| is_crowded(load.interfaces)) {
            let Some(row) = world.nodes.get(node) else { continue };
            let (default_name, mut used) = (row.value.default_bridge.as_str(), BTreeMap::new());
            let specs =
                world.by_node.of(node).filter_map(|id| world.domains.get(id)?.value.spec.as_ref());
            for name in specs.flat_map(|spec| bridges(spec, default_name)) {
                *used.entry(name).or_insert(0) += 1;
            }
            let crowded = used.into_iter().filter(|(_, used)| is_crowded(*used));
            found.extend(crowded.map(|(name, used)| Bridge { node, default_name, name, used }));
        }
        Self(found)
    }

    /// The nodes that lack ports for this domain, each with the reason.
    pub(crate) fn excluded(&self, spec: &DomainSpec) -> impl Iterator<Item = (NodeId, String)> {
        self.0.iter().filter_map(|Bridge { node, default_name, name, used }| {
            let needed = bridges(spec, default_name).filter(|bridge| bridge == name).count();
            let why =
                || format!("has {used} of at most {GUEST_PORTS_MAX} interfaces on bridge {name}");
            (needed > 0 && used + needed > GUEST_PORTS_MAX).then(|| ((*node).clone(), why()))
        })
    }
}
