//! The tunnel peers and the overlays of private networks that each node needs.

use drover_proto::agent::v1::{Overlay, Overlays, Peers};
use drover_proto::v1::NodeState;
use drover_types::{ManagedBridge, NetworkId, NodeId};

use super::{World, tenant_name};

/// The MTU of a private network on a 1500-byte underlay: VXLAN takes 50 bytes, and WireGuard 80.
pub(crate) const fn private_mtu(is_encrypted: bool) -> u32 {
    if is_encrypted { 1370 } else { 1450 }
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
        Peers {
            nodes: others.filter_map(|row| Some((row.id.clone(), row.tunnel.clone()?))).collect(),
        }
    }

    /// The bridge of a private network that a cluster restore has forgotten, if this tenant's domains
    /// still name it.
    #[must_use]
    pub fn forgotten_bridge(&self, id: &NetworkId, tenant: &str) -> Option<&str> {
        let members =
            self.routing.private_members.keys(&id.as_str().to_owned()).collect::<Vec<_>>();
        let members =
            members.into_iter().filter_map(|id| self.domains.get(id)).map(|row| &row.value);
        let specs =
            members.filter(|domain| tenant_name(domain) == tenant).flat_map(|domain| &domain.spec);
        let is_free = |bridge: &&str| {
            matches!(ManagedBridge::from_name(bridge), Some(ManagedBridge::Private(vni))
                if !self.routing.private.contains_key(&vni))
        };
        let nics = specs.flat_map(|spec| &spec.interfaces).filter(|nic| nic.network == id.name());
        nics.map(|nic| nic.bridge.as_str()).find(is_free)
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
