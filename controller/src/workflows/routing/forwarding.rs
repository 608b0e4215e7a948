//! Describes the traffic that a node forwards, for drains, node deletion and `vpsctl doctor`.

use std::time::Duration;

use drover_proto::v1::Upstream;
use drover_types::NodeId;

use super::forwarders::OVERLAP_MS;
use crate::model::{
    DomainRecord, NetworkRecord, NodeRecord, Observed, World, has_routes, nat, one_node_routing,
    subnets_node,
};
use crate::scheduler::listed;

/// The maximum number of domains named in a message.
const NAMED_MAX: usize = 5;

/// The reasons why a node still forwards traffic.
#[derive(Debug, Default)]
pub(crate) struct Forwarding {
    /// Forwarding that only an operator can end, each with the remedy.
    pub(crate) permanent: Vec<String>,
    /// The conditions that end the rest. Each completes "waiting …".
    pub(crate) waits: Vec<String>,
}

impl Forwarding {
    pub(crate) fn of(world: &World, observed: &Observed, node: &NodeId) -> Self {
        let (mut found, forwarded) = (Self::default(), world.forwarded_by(node));
        for record in world.gateway_of(node) {
            let remote = world.routed_domains(record).map(|row| &row.value);
            let names = names(remote.filter(|domain| domain.node != node.as_str()));
            let is_called =
                record.subnet_move.as_ref().is_some_and(|next| next.to == node.as_str());
            if names.is_empty() && !is_called {
                continue;
            }
            let id = &record.id;
            if is_static_on(record, node) {
                found.permanent.push(format!(
                    "{} forwards the STATIC network networks/{id} to {names}: have the upstream \
                     router send the subnets to another node, then run vpsctl network set {id} \
                     --node NODE",
                    node.name()
                ));
            } else {
                found.waits.push(subnets_wait(world, observed, record, node));
            }
        }
        let lists_node = |domain: &&DomainRecord| {
            domain.forwarders.iter().any(|forwarder| forwarder.node == node.as_str())
        };
        let former: Vec<_> = forwarded.into_iter().filter(lists_node).collect();
        let is_unconfirmed = |domain: &&&DomainRecord| {
            domain.forwarders.iter().any(|forwarder| forwarder.confirmed_clock_ms == 0)
        };
        if let Some(domain) = former.iter().find(is_unconfirmed) {
            found.waits.push(confirmation(observed, &domain.node));
        } else if !former.is_empty() {
            let names = names(former.into_iter());
            found.waits.push(format!("until no more traffic arrives for {names}"));
        }
        found
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.permanent.is_empty() && self.waits.is_empty()
    }
}

/// The condition that ends the node's forwarding for a network, as a status message.
fn subnets_wait(
    world: &World,
    observed: &Observed,
    record: &NetworkRecord,
    node: &NodeId,
) -> String {
    let network = record.name();
    let is_candidate = |other: &NodeRecord| {
        other.has_failover_hook && other.id != node.as_str() && !other.cordoned
    };
    match &record.subnet_move {
        Some(next) if !next.error.is_empty() => {
            format!("for the failover hook of {network}, which failed on {}", next.error)
        }
        Some(next) if next.job.is_empty() => confirmation(observed, &next.to),
        Some(next) => format!("for the failover hook to move {network} to nodes/{}", next.to),
        None if subnets_node(record) != Some(node.as_str()) => {
            format!("until no more traffic arrives for {network}")
        }
        None if nat::has_chosen_ingress(record) => {
            format!("for another node to take the shared addresses of {network}")
        }
        None if world.nodes.values().map(|row| &row.value).any(is_candidate) => {
            format!("for the subnets of {network} to follow its domains")
        }
        None => format!("for another node with --failover-hook to take {network}"),
    }
}

fn confirmation(observed: &Observed, node: &str) -> String {
    let error = observed.nodes.get(&NodeId::trusted(node)).map_or("", |seen| &seen.routing_error);
    let colon = if error.is_empty() { "" } else { ": " };
    format!("for nodes/{node} to confirm its routes{colon}{error}")
}

fn names<'a>(domains: impl Iterator<Item = &'a DomainRecord>) -> String {
    listed(domains.map(|domain| domain.id().name()), NAMED_MAX, ", ")
}

/// Whether the network's subnets arrive at this node until an operator changes that.
pub(crate) fn is_static_on(record: &NetworkRecord, node: &NodeId) -> bool {
    subnets_node(record) == Some(node.as_str())
        && !nat::has_chosen_ingress(record)
        && one_node_routing(record).is_some_and(|current| current.upstream() != Upstream::Failover)
}

/// The least time for which the node forwards traffic after its last domain has left.
pub(crate) fn expected_wait(world: &World, node: &NodeId) -> Duration {
    let own = world.owned(node).map(|row| &row.value).filter(|domain| has_routes(domain));
    let seconds = own.chain(world.forwarded_by(node)).map(|domain| world.forward_seconds(domain));
    seconds.max().map_or(Duration::ZERO, |seconds| {
        Duration::from_secs(seconds.into()) + Duration::from_millis(OVERLAP_MS.unsigned_abs())
    })
}
