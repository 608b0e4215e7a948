//! The tunnel peers and the overlays of private networks that each node needs.

use drover_proto::agent::v1::{Overlay, Overlays, Peers};
use drover_proto::v1::{NodeState, Upstream};
use drover_types::NodeId;

use super::routes::{routing, subnets};
use super::{NetworkRecord, World};

/// The network's entries in `Peers.subnets`.
pub(super) fn peer_subnets(record: &NetworkRecord) -> Vec<String> {
    let is_listed = routing(record).is_some_and(|held| held.upstream() != Upstream::OnLink);
    if is_listed { subnets(record) } else { Vec::new() }
}

impl World {
    /// The node's tunnel peers; none in a cluster without routed and private networks. They change
    /// only with [`DesiredRevisions::peers`](super::DesiredRevisions::peers).
    #[must_use]
    pub fn peers(&self, node: &NodeId) -> Peers {
        if !self.routing.has_tunnels() {
            return Peers::default();
        }
        let others = self.nodes.iter().filter(|(id, _)| *id != node).map(|(_, row)| &row.value);
        let others = others.filter(|other| other.state() != NodeState::Dead);
        let routed = self.routing.routed.iter().filter_map(|id| self.networks.get(id));
        Peers {
            nodes: others.filter_map(|row| Some((row.id.clone(), row.tunnel.clone()?))).collect(),
            subnets: routed.flat_map(|row| peer_subnets(&row.value)).collect(),
        }
    }

    /// The private networks with an interface on the node.
    #[must_use]
    pub fn overlays(&self, node: &NodeId) -> Overlays {
        let takes_part = |id: &NodeId| self.node_state(id.as_str()) != NodeState::Dead;
        let overlay = |vni: &u32| {
            // Without the network's row it is unknown whether its traffic must be encrypted.
            let encrypted = *self.routing.private.get(vni)?;
            let others = self.routing.overlay_nodes.keys(vni);
            let others = others.filter(|id| *id != node && takes_part(id));
            Some(Overlay { vni: *vni, encrypted, nodes: others.map(NodeId::to_string).collect() })
        };
        let vnis = self.routing.overlays.keys(node).filter(|_| takes_part(node));
        Overlays { overlays: vnis.filter_map(overlay).collect() }
    }
}
