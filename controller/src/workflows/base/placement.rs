//! Finds the nodes that a new domain can use, reserves capacity on them, and records the scheduler's
//! decisions.

use drover_proto::v1::{Contract, DomainSpec, FailoverMode, NodeRejection, Placement};
use drover_types::{LocationId, NodeId, Reason};

use super::checks::known_node;
use super::context::Context;
use super::refusal::Refusal;
use super::time::timestamp;
use crate::model::{
    AgentFeature, DomainRecord, HardwareNeeds, LocationRecord, NetworkNeeds, NodeRecord, World,
};
use crate::scheduler::{Decision, NodeView, PoolNeeds, Resources, shortage};
use crate::store::{Txn, Versioned};

/// The features that a new domain requires of its node, apart from firmware.
pub(crate) struct NodeNeeds<'a> {
    hardware: HardwareNeeds<'a>,
    networks: NetworkNeeds<'a>,
    /// Its plan promises backups or automatic restart, which an old agent would not provide.
    is_protected: bool,
}

impl<'a> NodeNeeds<'a> {
    pub(crate) fn of(world: &'a World, spec: &'a DomainSpec, contract: Option<&Contract>) -> Self {
        let plan = contract.and_then(|contract| world.sales.plan_in(contract));
        let is_protected = plan.is_some_and(|plan| {
            plan.backup.as_ref().is_some_and(|policy| !policy.target.is_empty())
                || plan.failover.is_some_and(|policy| policy.mode() != FailoverMode::Unspecified)
        });
        let networks = NetworkNeeds::of_spec(world, spec, plan).with_contract(contract);
        Self { hardware: HardwareNeeds::of_new(world, spec), networks, is_protected }
    }

    /// Why the node cannot run the domain.
    pub(crate) fn unmet_by(&self, cx: &Context<'_>, node: &NodeRecord) -> Option<String> {
        if self.is_protected && !AgentFeature::Backups.is_on(node) {
            return Some(
                "supports neither backups nor automatic restart: upgrade its agent".into(),
            );
        }
        self.networks.unmet_by(node, cx.observed).or_else(|| {
            let seen = cx.observed.nodes.get(&node.id());
            self.hardware.unmet_by(node, seen.map(AsRef::as_ref))
        })
    }

    /// The nodes that cannot run the domain, each with the reason.
    pub(crate) fn excluded(&self, cx: &Context<'_>) -> Vec<(NodeId, String)> {
        let nodes = cx.world.nodes.iter();
        nodes.filter_map(|(id, row)| Some((id.clone(), self.unmet_by(cx, &row.value)?))).collect()
    }
}

/// Guards a transaction that stores the name of a location, which may be empty.
///
/// # Errors
/// The location does not exist.
pub(crate) fn admit_location(cx: &Context<'_>, txn: Txn, name: &str) -> Result<Txn, Refusal> {
    let Some(id) = LocationId::in_name(name) else { return Ok(txn) };
    if !cx.world.sales.locations.contains_key(id) {
        return Err(Refusal::NotFound { name: name.to_owned() });
    }
    Ok(txn.present::<LocationRecord>(id))
}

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
    reserve_unless(cx, txn, (domain.name(), &domain.node), |node| {
        let mut node = node.clone();
        cx.world.resize_reserves(&mut node, domain, disks);
        shortage(&node, needs, disks, None)
    })
}

/// Like [`reserve_more`], for the resource with this name on the node with this id.
pub(crate) fn reserve_on(
    cx: &Context<'_>,
    txn: Txn,
    subject: (String, &str),
    needs: Resources,
    disks: &PoolNeeds,
) -> Result<Txn, Refusal> {
    reserve_unless(cx, txn, subject, |node| shortage(node, needs, disks, None))
}

fn reserve_unless(
    cx: &Context<'_>,
    txn: Txn,
    (name, node): (String, &str),
    lacks: impl FnOnce(&NodeView) -> Option<String>,
) -> Result<Txn, Refusal> {
    let id = NodeId::trusted(node);
    let node = known_node(cx, &id)?;
    if cx.is_lost(id.as_str()) {
        return Err(Refusal::Precondition {
            message: format!(
                "{name} is on {}, which is unreachable: try again when the node is READY",
                id.name()
            )
            .into(),
            subject: name,
            reason: Reason::NodeLost,
        });
    }
    let view = cx.cluster_view();
    match view.nodes.get(&id).and_then(lacks) {
        Some(reason) => Err(Refusal::NoRoomThere { name, node: id.name(), reason }),
        None => Ok(reserve(txn, node)),
    }
}
