//! Fences a lost node: stops granting it leases, and waits until the last one has expired.
//!
//! An agent counts a lease of length L from before it sent its report. The leader grants it only
//! after a read barrier that began after the report arrived, and only if the node's row has no
//! fence. If the fence commits at time F, the last granted report was therefore sent before F. With
//! clocks that are off by at most a fraction ρ, and at most X to stop a guest, all leased guests
//! stand still by F + (L + X) / (1 − ρ). A leader begins its wait W after it has seen the fence, and
//! a new leader begins again, so the wait ends no earlier than F + W / (1 + ρ).
//!
//! The defaults are L = 30 s, X = 15 s, ρ = 0.1 (chrony slews by up to a twelfth) and W = 55 s.
//! A node that returns loses its fence, and its guests continue unless they were taken meanwhile.

use drover_proto::store::v1::Fence;
use drover_proto::v1::{EventSeverity, NodeState};
use drover_types::{NodeId, Reason};

use crate::model::{NodeRecord, World};
use crate::store::{Txn, Versioned};
use crate::workflows::base::context::{Context, Step};
use crate::workflows::base::time::millis;

/// Losses this close together probably have one cause, such as a failed switch.
const TOGETHER_MS: u64 = 10 * 60_000;

/// Whether the node's leased guests are known to stand still.
pub(crate) fn is_fenced(node: &NodeRecord) -> bool {
    node.state() == NodeState::Lost && node.fence.is_some_and(|fence| fence.expired)
}

/// Why the domains of a lost node are not restarted automatically, if they are not.
pub(super) fn hold(world: &World, node: &NodeRecord) -> Option<String> {
    let limits = world.failover_limits();
    if limits.paused {
        return Some("it is paused by the cluster policy".into());
    }
    let lost_ms = |node: &NodeRecord| node.state_time.as_ref().map_or(0, millis);
    let counts = |other: &&NodeRecord| {
        let is_planned = other.shutdown.is_some() || other.cordoned;
        other.state() == NodeState::Lost
            && (other.id == node.id || !is_planned)
            && lost_ms(other).abs_diff(lost_ms(node)) <= TOGETHER_MS
    };
    let (lost, most) =
        (world.nodes.values().map(|row| &row.value).filter(counts).count(), limits.lost_nodes_max);
    (lost > most as usize)
        .then(|| format!("{lost} nodes were lost within ten minutes, and the limit is {most}"))
}

/// Advances or removes the node's fence.
pub(crate) fn step(cx: &Context<'_>, id: &NodeId, row: &Versioned<NodeRecord>) -> Option<Step> {
    let mut txn = Txn::new().term_is(cx.term).unchanged(row);
    let fence = match (row.value.state() == NodeState::Lost, row.value.fence) {
        (false, None) => return None,
        (false, Some(_)) => None,
        (true, None) if has_leases(cx.world, id) => Some(Fence::default()),
        (true, None) => return None,
        (true, Some(fence)) if fence.expired => {
            let hold = hold(cx.world, &row.value).filter(|_| has_leases(cx.world, id));
            if hold.is_some() == fence.held {
                return None;
            }
            if let Some(why) = hold {
                let message = format!("automatic restart holds: {why}");
                txn = txn.put(&cx.event(
                    EventSeverity::Error,
                    id.name(),
                    Reason::FailoverHeld,
                    message,
                ));
            }
            Some(Fence { held: !fence.held, ..fence })
        }
        (true, Some(fence)) if fence.term != cx.term => {
            Some(Fence { term: cx.term, since_mono_ms: cx.now.mono_ms, ..fence })
        }
        (true, Some(fence)) => {
            if cx.now.mono_ms.saturating_sub(fence.since_mono_ms) < cx.settings.fence_wait_ms {
                return None;
            }
            let message = "its leases have expired".to_owned();
            txn =
                txn.put(&cx.event(EventSeverity::Warning, id.name(), Reason::NodeFenced, message));
            Some(Fence { expired: true, ..fence })
        }
    };
    Some(Step { subject: id.name(), txn: txn.put(&NodeRecord { fence, ..row.value.clone() }) })
}

/// Whether the node may have a guest that could restart elsewhere.
fn has_leases(world: &World, node: &NodeId) -> bool {
    let mut failovers = world.failing_over().filter_map(|row| row.value.failover.as_ref());
    world.concerning(node).any(|row| row.value.lease_confirmed)
        || failovers.any(|failover| failover.from.iter().any(|from| from == node.as_str()))
}
