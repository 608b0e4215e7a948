//! Forwarding in routed networks: it keeps a guest reachable while the upstream router still sends
//! its traffic to another node. `model/routes.rs` derives the nodes' routes from these rows.
//!
//! - `forwarders`: the source of a live migration forwards until the domain's traffic has followed
//! - `subnets`: moves the subnets of a FAILOVER network, and retires their previous nodes
//! - `ingress`: moves the shared addresses of a BGP or ON_LINK NAT network
//! - `forwarding`: the reasons why a node still forwards
//!
//! All steps run on the leader's tick, so a report's `quiet_domains`, `routing_error` and jobs queue
//! no work of their own.

pub(crate) mod forwarders;
mod forwarding;
mod ingress;
pub(crate) mod subnets;

use drover_proto::v1::NodeState;
use drover_types::NodeId;

use super::base::context::Context;
use crate::model::{DomainRecord, World};
pub(crate) use forwarding::{Forwarding, expected_wait, is_static_on};

/// The nodes other than its owner that forward traffic to the domain, as `nodes/{id}`.
#[must_use]
pub fn forwarding_nodes(world: &World, domain: &DomainRecord) -> Vec<String> {
    world.forwarders_of(domain).iter().map(NodeId::name).collect()
}

/// Whether the node's routes of `revision` are in force.
fn has_confirmed(cx: &Context<'_>, node: &str, revision: u64) -> bool {
    let seen = cx.observed.nodes.get(&NodeId::trusted(node));
    seen.is_some_and(|seen| seen.connected && seen.routing_error.is_empty())
        && cx.observed.knows(node, revision)
}

/// Whether the node was declared dead or deleted, and so forwards nothing.
fn is_gone(cx: &Context<'_>, node: &str) -> bool {
    matches!(cx.world.node_state(node), NodeState::Dead | NodeState::Unspecified)
}

/// Whether the node may stop forwarding to a domain whose traffic should have left it at `since_ms`.
fn is_quiet(
    cx: &Context<'_>,
    node: &str,
    domain: &DomainRecord,
    revision: u64,
    since_ms: i64,
) -> bool {
    if cx.world.receives_subnets_of(domain, node) {
        // Agents measure whole domains, and this one's traffic keeps arriving for those subnets.
        return cx.clock_ms() - since_ms >= i64::from(cx.world.forward_seconds(domain)) * 1000;
    }
    let seen = cx.observed.nodes.get(&NodeId::trusted(node));
    seen.is_some_and(|seen| seen.quiet_domains.contains(&domain.uid))
        && cx.observed.knows(node, revision)
}
