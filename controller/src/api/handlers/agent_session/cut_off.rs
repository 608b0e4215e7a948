//! A follower takes the lead if nodes can reach it, but not the leader.
//!
//! The leader cannot decide this: nodes that are switched off look the same to it. A minority of the
//! nodes causes one takeover an hour, because the others may be unable to reach the follower.

use std::time::Duration;

use drover_identity::Peer;
use drover_proto::v1::NodeState;
use drover_proto::{NODE_METADATA, UNREACHABLE_LEADER_METADATA};
use tokio::time::timeout;
use tonic::metadata::MetadataMap;

use super::Sessions;

/// A transfer takes one round trip and two disk writes.
const TRANSFER_WAIT: Duration = Duration::from_secs(1);

impl Sessions {
    /// Notes an agent's complaint about the current leader, and waits for the transfer if it causes one.
    pub(super) async fn note_complaint(&self, metadata: &MetadataMap, peer: Option<&Peer>) {
        let text = |key| metadata.get(key).and_then(|value| value.to_str().ok());
        let (hub, store) = (&self.service.hub, &self.service.store);
        let mut leadership = store.leadership();
        let current = leadership.borrow_and_update().clone();
        let accused = text(UNREACHABLE_LEADER_METADATA);
        if current.is_leader || accused.is_none() || accused != current.leader_address.as_deref() {
            return;
        }
        let Ok(node) = self.caller(text(NODE_METADATA).unwrap_or_default(), peer) else { return };
        hub.record_cut_off(&node);
        let (cut_off, Ok(cluster)) = (hub.cut_off_nodes(), hub.cluster_snapshot(store)) else {
            return;
        };
        let ready =
            cluster.world.nodes.iter().filter(|(_, row)| row.value.state() == NodeState::Ready);
        let others = ready.filter(|(id, _)| cut_off.binary_search(id).is_err()).count();
        if cut_off.len() > others || hub.allow_minority_takeover() {
            tracing::warn!(nodes = cut_off.len(), "nodes cannot reach the leader: taking over");
            store.request_leadership();
            let _ = timeout(TRANSFER_WAIT, leadership.wait_for(|now| now.is_leader)).await;
        }
    }
}
