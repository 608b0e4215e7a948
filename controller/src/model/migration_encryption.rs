//! Whether a live migration is encrypted, and the nodes that it must therefore avoid.
//!
//! It is unencrypted only if the operator has turned encryption off on both nodes. Any other migration
//! needs kTLS on both, and a VMM that can use it.

use std::collections::BTreeMap;

use drover_proto::agent::v1::Report;
use drover_proto::v1::DomainState;
use drover_types::NodeId;

use super::{DomainRecord, Observed, World, is_at_rest};

const OR_TURN_OFF: &str = "or set DROVER_MIGRATION_ENCRYPTION=off on both nodes";

/// A node's ability and setting.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct NodeEncryption {
    pub(crate) is_supported: bool,
    pub(crate) is_off: bool,
}

impl From<&Report> for NodeEncryption {
    fn from(report: &Report) -> Self {
        Self {
            is_supported: report.has_kernel_tls || report.seals_migrations,
            is_off: report.allows_unencrypted_migrations,
        }
    }
}

/// The source's side of a live migration.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct SourceEncryption {
    node: Option<NodeEncryption>,
    has_old_vmm: bool,
}

impl SourceEncryption {
    pub(crate) fn of(observed: &Observed, domain: &DomainRecord) -> Self {
        let reported = observed.domain(&domain.node, &domain.uid);
        // Only a VMM that has responded is known to be old.
        let running = reported.filter(|it| it.disks_known);
        Self {
            node: of_node(observed, &domain.node_id()),
            has_old_vmm: running.is_some_and(|it| !it.seals_migrations),
        }
    }

    /// Whether the migration to this node is unencrypted.
    pub(crate) fn is_off(self, observed: &Observed, to: &NodeId) -> bool {
        [self.node, of_node(observed, to)].iter().all(|node| node.is_some_and(|it| it.is_off))
    }

    /// The nodes to which the guest's memory cannot be sent, each with the reason.
    pub(super) fn excluded(self, world: &World, observed: &Observed) -> BTreeMap<NodeId, String> {
        // An unreachable node is rejected for that reason.
        let nodes = world.nodes.keys().filter(|id| world.is_reachable(id));
        nodes.filter_map(|id| Some((id.clone(), self.obstacle(observed, id)?))).collect()
    }

    fn obstacle(self, observed: &Observed, to: &NodeId) -> Option<String> {
        let (source, destination) = match (self.node, of_node(observed, to)) {
            (_, None) => return Some("has yet to report to this leader".into()),
            (None, _) => return Some("the domain's node has yet to report to this leader".into()),
            (Some(source), Some(destination)) => (source, destination),
        };
        let install = "install its kernel's module tls and restart its agent";
        let why = if self.is_off(observed, to) {
            return None;
        } else if !source.is_supported {
            format!("the domain's node cannot encrypt migrations: {install}")
        } else if !destination.is_supported {
            format!("cannot encrypt migrations: {install}")
        } else if self.has_old_vmm {
            "the domain's VMM is too old to encrypt migrations: stop and start the domain".into()
        } else {
            return None;
        };
        Some(format!("{why}, {OR_TURN_OFF}"))
    }
}

fn of_node(observed: &Observed, id: &NodeId) -> Option<NodeEncryption> {
    observed.nodes.get(id)?.encryption
}

impl World {
    /// Whether a move of the domain would be a live migration, not a cold one or a restart elsewhere.
    pub(super) fn moves_live(&self, domain: &DomainRecord) -> bool {
        !is_at_rest(domain)
            && domain.state() != DomainState::Lost
            && domain.failover.is_none()
            && self.is_reachable(&domain.node_id())
    }
}
