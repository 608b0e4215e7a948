//! Tracks pool health, with an event when a pool fills up, loses a disk, fails or recovers.

use std::collections::BTreeMap;

use drover_proto::agent::v1::ObservedPool;
use drover_proto::v1::{EventSeverity, PoolState};
use drover_types::{NodeId, Reason};

use crate::model::NodeRecord;
use crate::store::{Txn, Versioned};
use crate::workflows::base::context::{Context, Step};

/// Follows a pool's id in `troubled_pools`, so that a later failure gets an event of its own.
const DEGRADED: &str = "/degraded";

/// Records which of a node's pools are degraded or not READY, and which are shared.
pub(crate) fn step(cx: &Context<'_>, id: &NodeId, row: &Versioned<NodeRecord>) -> Option<Step> {
    // An agent that has just started reports no pools until it has opened them.
    let seen = cx.observed.nodes.get(id).filter(|seen| seen.reported && !seen.pools.is_empty())?;
    let stored = &row.value.troubled_pools;
    let trouble_key = |pool: &ObservedPool| trouble_key(pool, stored);
    let troubled: Vec<String> = seen.pools.values().filter_map(trouble_key).collect();
    let shared = seen.pools.values().filter(|pool| !pool.shared_uid.is_empty());
    let shared: BTreeMap<_, _> =
        shared.map(|pool| (pool.id.clone(), pool.shared_uid.clone())).collect();
    let fencing: Vec<_> =
        seen.pools.values().filter(|pool| pool.can_fence).map(|pool| pool.id.clone()).collect();
    let is_known = shared == row.value.shared_pools && fencing == row.value.fencing_pools;
    if *stored == troubled && is_known {
        return None;
    }
    let mut node = row.value.clone();
    (node.troubled_pools, node.shared_pools, node.fencing_pools) = (troubled, shared, fencing);
    let mut txn = Txn::new().term_is(cx.term).unchanged(row).put(&node);
    let is_new = |pool: &&ObservedPool| trouble_key(pool).is_some_and(|key| !stored.contains(&key));
    for message in seen.pools.values().filter(is_new).map(trouble) {
        txn = txn.put(&cx.event(EventSeverity::Warning, id.name(), Reason::PoolTroubled, message));
    }
    let before = stored.iter().map(|key| key.trim_end_matches(DEGRADED));
    for pool in before.filter(|pool| seen.pools.get(pool).and_then(trouble_key).is_none()) {
        let message = format!("pool {pool} is healthy and accepts new volumes again");
        txn = txn.put(&cx.event(EventSeverity::Info, id.name(), Reason::PoolReady, message));
    }
    Some(Step { subject: id.name(), txn })
}

/// A READY pool has a reason only while it is degraded. Until its first scan, a pool keeps its
/// stored key.
fn trouble_key(pool: &ObservedPool, stored: &[String]) -> Option<String> {
    match pool.state() {
        PoolState::Unspecified => {
            stored.iter().find(|key| key.trim_end_matches(DEGRADED) == pool.id).cloned()
        }
        PoolState::Ready if pool.state_reason.is_empty() => None,
        PoolState::Ready => Some(format!("{}{DEGRADED}", pool.id)),
        _ => Some(pool.id.clone()),
    }
}

fn trouble(pool: &ObservedPool) -> String {
    match pool.state() {
        PoolState::Filling => {
            let percent = 100.0 * pool.used_bytes as f64 / (pool.size_bytes as f64).max(1.0);
            let message =
                format!("pool {} is {percent:.0} % full and accepts no new volumes", pool.id);
            // The pool's metadata may be filling up, rather than its data.
            if pool.state_reason.is_empty() {
                message
            } else {
                format!("{message} ({})", pool.state_reason)
            }
        }
        _ => format!("pool {}: {}", pool.id, pool.state_reason),
    }
}
