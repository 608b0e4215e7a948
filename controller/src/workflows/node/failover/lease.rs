//! Leases. A domain that opts in gets a lease generation, and its guest then runs only while its node
//! keeps receiving leases.
//!
//! A guest that was started earlier may still run without a lease, so a domain restarts
//! automatically only after its node has confirmed the generation. From then on it is assigned only
//! to nodes that enforce leases.

use drover_proto::agent::v1::ObservedState;
use drover_proto::v1::{DomainState, FailoverMode};
use drover_types::NodeId;

use super::home;
use crate::model::{AgentFeature, DomainRecord, World};
use crate::workflows::backup::{source, takeover};
use crate::workflows::base::context::Context;
use crate::workflows::domain::changes::DomainUpdate;
use crate::workflows::domain::replica;

/// Why a domain could not restart automatically; `None` if it could. Such a domain gets no lease,
/// which would only pause it.
pub(crate) fn obstacle(cx: &Context<'_>, domain: &DomainRecord) -> Option<String> {
    unfit(cx.world, domain).or_else(|| source::obstacle(cx, domain))
}

/// The obstacles that do not depend on the domain's backups.
fn unfit(world: &World, domain: &DomainRecord) -> Option<String> {
    let (mode, node) = (world.failover_policy(domain).mode(), &domain.node);
    if mode == FailoverMode::Unspecified {
        return Some("it has not opted in".into());
    }
    if home::is_stranded(domain) {
        return Some("its disks are still on a node that was lost".into());
    }
    if !world.supports(node, AgentFeature::AutomaticRestart) {
        return Some(format!("nodes/{node} {}", AgentFeature::AutomaticRestart.missing()));
    }
    let mut pools = world.volumes_of(domain).map(|row| &row.value.pool);
    pools.find_map(|pool| match mode {
        _ if world.can_fence(node, pool) => None,
        _ if !world.shared_uid(node, pool).is_empty() => {
            Some(format!("pool {pool} cannot block the writes of a lost node"))
        }
        FailoverMode::Rebuild if takeover::is_awaited(world) => {
            Some("the restored cluster has not taken over".into())
        }
        FailoverMode::Rebuild if world.backup_policy(domain).is_some() => None,
        FailoverMode::Rebuild if replica::is_ready(domain) => None,
        FailoverMode::Rebuild if domain.replication.is_some() => {
            Some("its replica is not ready".into())
        }
        FailoverMode::Rebuild => {
            Some(format!("pool {pool} is local, and it has no backup policy or replica"))
        }
        _ => Some(format!("pool {pool} is local")),
    })
}

/// Gives, confirms or withdraws the domain's lease generation.
pub(crate) fn step(update: &mut DomainUpdate<'_>) {
    let (cx, row) = (update.cx, &update.row.value);
    let has_opted_in = cx.world.failover_policy(row).mode() != FailoverMode::Unspecified;
    if !has_opted_in && row.lease_generation == 0 || row.state() == DomainState::Deleting {
        return;
    }
    let domain = &mut update.domain;
    if !has_opted_in || unfit(cx.world, row).is_some() || !source::was_usable(cx.world, row) {
        (domain.lease_generation, domain.lease_confirmed) = (0, false);
    } else if row.lease_generation == 0 {
        // A report about an earlier opt-in must not confirm this one.
        domain.lease_generation = cx.world.revision + 1;
    } else if let Some(reported) = cx.observed.domain(&row.node, &row.uid)
        && row.migration.is_none()
        && row.failover.is_none()
    {
        if reported.lease_generation == row.lease_generation {
            domain.lease_confirmed = true;
        } else if reported.state() == ObservedState::Running && reported.epoch >= row.epoch {
            domain.lease_confirmed = false;
        }
    }
}

/// Whether a node may receive a lease. `world` must include every write that was committed when the
/// node's report arrived, and the node must receive its desired state from that `world` first.
pub(crate) fn may_grant(world: &World, node: &NodeId) -> bool {
    world.nodes.get(node).is_some_and(|row| row.value.fence.is_none() && !row.value.awaited)
}
