//! Reserves capacity on nodes, and records the scheduler's decisions.

use drover_proto::v1::{NodeRejection, Placement};
use drover_types::{NodeId, Reason};

use super::checks::known_node;
use super::context::Context;
use super::refusal::Refusal;
use super::time::timestamp;
use crate::model::{DomainRecord, NodeRecord};
use crate::scheduler::{Decision, PoolNeeds, Resources, shortage};
use crate::store::{Txn, Versioned};

/// Guards a capacity reservation, so that only one of two concurrent ones on a node commits.
pub(crate) fn reserve(txn: Txn, row: &Versioned<NodeRecord>) -> Txn {
    let mut node = row.value.clone();
    node.placement_generation += 1;
    txn.unchanged(row).put(&node)
}

/// Converts a scheduler decision to the form stored with the domain.
pub(crate) fn placement(cx: &Context<'_>, decision: &Decision) -> Placement {
    Placement {
        node: decision.node.name(),
        score: decision.score,
        rejected: decision
            .rejected
            .iter()
            .map(|r| NodeRejection { node: r.node.name(), reason: r.reason.clone() })
            .collect(),
        time: Some(timestamp(cx.now.wall_ms)),
        reason: String::new(),
    }
}

/// Reserves additional capacity on the domain's node.
///
/// # Errors
/// The node is unreachable or lacks capacity.
pub(crate) fn reserve_more(
    cx: &Context<'_>,
    txn: Txn,
    domain: &DomainRecord,
    needs: Resources,
    disks: &PoolNeeds,
) -> Result<Txn, Refusal> {
    let id = NodeId::trusted(&domain.node);
    let node = known_node(cx, &id)?;
    let name = format!("domains/{}", domain.id);
    if cx.is_lost(&domain.node) {
        return Err(Refusal::Precondition {
            message: format!(
                "{name} is on {}, which is unreachable: try again when the node is READY",
                id.name()
            ),
            subject: name,
            reason: Reason::NodeLost,
        });
    }
    let view = cx.cluster_view();
    let lacks = view.nodes.get(&id).and_then(|node| shortage(node, needs, disks, None));
    match lacks {
        Some(reason) => Err(Refusal::NoRoomThere { name, node: id.name(), reason }),
        None => Ok(reserve(txn, node)),
    }
}
