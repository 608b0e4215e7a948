//! The state of automatic restart, for `doctor` and the metrics.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use drover_proto::v1::{DomainState, FailoverMode};
use drover_types::{DomainId, NodeId};

use super::fence::{hold, is_fenced};
use super::{home, lease, restart};
use crate::model::{DomainRecord, is_at_rest, needs};
use crate::scheduler::Strategy;
use crate::store::Versioned;
use crate::workflows::base::context::Context;
use crate::workflows::base::delay::Delay;
use crate::workflows::node::reassign::Reassignments;

/// The loss of this many of the fullest nodes is simulated, each by itself.
const NODES_SIMULATED: usize = 3;
/// So is the loss of the fullest node in each of this many locations.
const LOCATIONS_SIMULATED: usize = 16;
/// A restart normally begins within 70 seconds, or twice that after a change of leader.
const RESTART_PATIENCE_MS: i64 = 3 * 60_000;
/// Rebuilds queue behind each other's downloads.
const REBUILD_PATIENCE_MS: i64 = 60 * 60_000;

/// The state of automatic restart.
#[derive(Debug, Default)]
pub struct FailoverHealth {
    /// The number of domains that have opted in.
    pub opted_in: usize,
    /// Those that would not restart, each with the reason.
    pub unprotected: Vec<(DomainId, String)>,
    /// The lost nodes whose restart holds.
    pub held: Vec<NodeId>,
    /// The number of domains of fenced nodes that have not restarted yet.
    pub waiting: usize,
    /// The node whose loss would leave the most domains without capacity, and their number.
    pub unplaceable: Option<(NodeId, usize)>,
}

impl FailoverHealth {
    /// Scans all domains.
    #[must_use]
    pub fn of(cx: &Context<'_>) -> Self {
        let (world, mut health) = (cx.world, Self::default());
        let mut by_node: BTreeMap<NodeId, Vec<&Versioned<DomainRecord>>> = BTreeMap::new();
        for row in world.domains.values() {
            let domain = &row.value;
            if world.failover_policy(domain).mode() == FailoverMode::Unspecified {
                continue;
            }
            health.opted_in += 1;
            let is_unconfirmed = !domain.lease_confirmed && domain.state() == DomainState::Running;
            let why = "its VMM has not confirmed the lease: if this persists, upgrade it with vpsctl node upgrade-vmms";
            match lease::obstacle(cx, domain).or_else(|| is_unconfirmed.then(|| why.into())) {
                Some(why) => health.unprotected.push((domain.id(), why)),
                None if is_at_rest(domain) || cx.is_lost(&domain.node) => {}
                None => by_node.entry(domain.node_id()).or_default().push(row),
            }
        }
        health.waiting = world.failing_over().count();
        for (id, row) in world.nodes.iter().filter(|(_, row)| is_fenced(&row.value)) {
            health.held.extend(row.value.fence.is_some_and(|fence| fence.held).then(|| id.clone()));
            health.waiting +=
                world.concerning(id).filter(|row| restart::may_take(cx, id, &row.value)).count();
        }
        let mut nodes: Vec<_> = by_node.into_iter().collect();
        nodes.sort_by_key(|(_, rows)| {
            Reverse(rows.iter().map(|row| needs(&row.value).memory_bytes).sum::<u64>())
        });
        let mut locations = BTreeSet::new();
        let simulated = nodes.into_iter().enumerate().filter(|(rank, (node, _))| {
            let row = world.nodes.get(node).filter(|_| locations.len() < LOCATIONS_SIMULATED);
            let location = row.and_then(|row| world.sales.location_of(&row.value));
            location.is_some_and(|id| locations.insert(id)) || *rank < NODES_SIMULATED
        });
        let losses = simulated.map(|(_, (node, rows))| {
            let count = unplaceable(cx, &node, rows);
            (node, count)
        });
        health.unplaceable =
            losses.filter(|(_, count)| *count > 0).min_by_key(|(_, count)| Reverse(*count));
        health
    }
}

/// Why a domain that has opted in, and whose node was lost, does not run elsewhere.
pub(crate) fn restart_delay(cx: &Context<'_>, domain: &DomainRecord) -> Option<Delay> {
    if cx.world.failover_policy(domain).mode() == FailoverMode::Unspecified {
        return None;
    }
    if home::is_stranded(domain) {
        return domain.was_running.then(|| Delay::blocked(&domain.state_reason));
    }
    if domain.rebuild {
        let why = format!("its rebuild waits for its turn on nodes/{}", domain.node);
        return Some(Delay::waiting(why, REBUILD_PATIENCE_MS));
    }
    if let Some(failover) = &domain.failover {
        let why = match failover.fenced {
            true => domain.state_reason.as_str(),
            false => "no node has been able to block the old node's writes",
        };
        return Some(Delay::waiting(why, RESTART_PATIENCE_MS));
    }
    let node = &cx.node(&domain.node)?.value;
    if !cx.is_lost(&node.id) || !cx.world.should_run(domain) {
        return None;
    }
    let unconfirmed = || (!domain.lease_confirmed).then(|| "it had no confirmed lease".to_owned());
    let stored = || hold(cx.world, node).map(|why| format!("automatic restart holds: {why}"));
    Some(match lease::obstacle(cx, domain).or_else(unconfirmed).or_else(stored) {
        Some(why) if !cx.is_dead(&node.id) => {
            Delay::blocked(format!("nodes/{} is lost, but {why}", node.id))
        }
        _ => Delay::waiting(&domain.state_reason, RESTART_PATIENCE_MS),
    })
}

/// Places a node's domains as a restart would, and counts those that do not fit.
fn unplaceable(cx: &Context<'_>, node: &NodeId, mut rows: Vec<&Versioned<DomainRecord>>) -> usize {
    rows.sort_by_key(|row| Reverse(cx.world.failover_policy(&row.value).priority));
    let mut moves = Reassignments::new(cx, &rows, Strategy::Spread);
    let lost = BTreeMap::from([(node.clone(), String::new())]);
    rows.iter().filter(|row| moves.place(node, &row.value, lost.clone()).is_err()).count()
}
