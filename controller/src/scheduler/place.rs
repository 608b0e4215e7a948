//! Chooses a node for one domain: filters the nodes, then ranks them.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::sync::Arc;

use super::rules::Rules;
use super::view::{ClusterView, NodeView, Origin, PoolNeeds, PoolView, Resources, vcpus};
use drover_types::StablePhrase::{EmptyLocation, NoOtherNode};
use drover_types::{NodeId, format_size};

/// The rejection reason for all nodes other than the requested one.
pub const OTHER_NODE: &str = "another node was requested";

/// In clusters of up to this many nodes, a decision lists every rejected node.
pub(crate) const NODES_NAMED_MAX: usize = 32;
/// Number of rejections listed in larger clusters. It is small because they are stored with each
/// domain.
const LARGE_CLUSTER_REJECTIONS_MAX: usize = 2;

/// The ranking of nodes that have enough capacity.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Strategy {
    /// The fullest first: keeps whole nodes free for large domains and for maintenance.
    #[default]
    BestFit,
    /// The emptiest first: a failing node takes fewer domains with it.
    Spread,
}

/// Placement constraints other than vCPUs and memory.
#[derive(Clone, Debug, Default)]
pub struct PlaceOptions {
    /// How to rank.
    pub strategy: Strategy,
    /// Restricts placement to this node.
    pub only: Option<NodeId>,
    /// Allows cordoned and drained nodes.
    pub ignores_cordon: bool,
    /// Nodes ruled out, each with the reason.
    pub excluded: BTreeMap<NodeId, String>,
    /// The space that the domain's disks need.
    pub disks: PoolNeeds,
    /// For a migration, the current location of the disks.
    pub origin: Option<Origin>,
    /// The domain's placement rules.
    pub rules: Option<Arc<Rules>>,
    /// Nodes that rank above all others, best first, unless they violate more soft rules.
    pub preferred: Vec<NodeId>,
    /// Omit the list of rejected nodes when placement succeeds.
    pub is_terse: bool,
}

impl PlaceOptions {
    /// The space that the disks need on this node.
    pub(super) fn disks_on(&self, node: &NodeId) -> Cow<'_, PoolNeeds> {
        let beyond = self.origin.as_ref().map(|origin| origin.beyond_replica(node, &self.disks));
        beyond.unwrap_or(Cow::Borrowed(&self.disks))
    }

    /// Whether the node is outside the domain's location, and was not requested. Such a node is not
    /// listed as rejected, because it would hide the reasons of those in the location.
    pub(super) fn is_elsewhere(&self, node: &NodeView) -> bool {
        self.only.is_none()
            && self.rules.as_ref().is_some_and(|rules| rules.missed_location(node).is_some())
    }
}

/// A node that cannot accept the domain.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Rejection {
    /// The node.
    pub node: NodeId,
    /// The human-readable reason.
    pub reason: String,
}

/// A successful placement.
#[derive(Clone, Debug, PartialEq)]
pub struct Decision {
    /// The chosen node.
    pub node: NodeId,
    /// The node's allocation after the placement, from 0 to 1: the mean of vCPUs and memory.
    pub score: f64,
    /// The soft placement rules that the chosen node violates.
    pub violated: Vec<String>,
    /// The rejected nodes, up to a limit. Omits nodes that only ranked lower or were not requested.
    pub rejected: Vec<Rejection>,
}

/// No node can accept the domain. Lists the reason for each node.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("no node is available: {}", self.reasons())]
pub struct NoRoom {
    /// One entry per node that was considered.
    pub rejected: Vec<Rejection>,
    /// The id of the location whose nodes were the only ones considered.
    pub location: Option<String>,
}

impl NoRoom {
    /// `host1: cordoned; host2: …`, as a message.
    #[must_use]
    pub fn reasons(&self) -> String {
        if self.rejected.is_empty() {
            return self.location.as_ref().map_or_else(
                || "the cluster has no nodes".into(),
                |id| format!("no node {EmptyLocation}{id}"),
            );
        }
        let lines =
            self.relevant_rejections().into_iter().map(|r| format!("{}: {}", r.node, r.reason));
        let others = self.location.iter().map(|id| format!("locations/{id} {NoOtherNode}"));
        lines.chain(others).collect::<Vec<_>>().join("; ")
    }

    /// The rejection of the requested node, or else all rejections.
    #[must_use]
    pub fn relevant_rejections(&self) -> Vec<&Rejection> {
        let asked_for: Vec<_> = self.rejected.iter().filter(|r| r.reason != OTHER_NODE).collect();
        if asked_for.is_empty() { self.rejected.iter().collect() } else { asked_for }
    }
}

/// Chooses a node with capacity for `needs`.
///
/// # Errors
/// No node fits. The error gives the reason for each node.
pub fn place(
    view: &ClusterView,
    needs: Resources,
    options: &PlaceOptions,
) -> Result<Decision, NoRoom> {
    let rejections_max = if view.nodes.len() > NODES_NAMED_MAX {
        LARGE_CLUSTER_REJECTIONS_MAX
    } else {
        NODES_NAMED_MAX
    };
    let mut rejected = Vec::new();
    // Rank by the number of violated soft rules first, then by preference, then by score.
    let mut best: Option<(NodeId, (usize, usize), f64)> = None;
    let violated = |id: &NodeId, node: &NodeView| {
        options.rules.as_ref().map(|rules| rules.violated(view, id, node)).unwrap_or_default()
    };
    let reject = |id: &NodeId, node| {
        let reason = unfit(view, id, node, needs, options)?;
        Some(Rejection { node: id.clone(), reason })
    };
    let considered = || view.nodes.iter().filter(|(_, node)| !options.is_elsewhere(node));
    for (id, node) in considered() {
        let preference = options.preferred.iter().position(|one| one == id).unwrap_or(usize::MAX);
        let (rank, score) = ((violated(id, node).len(), preference), fullness(node, needs));
        // Compare strictly, so that ties always go to the lowest node id.
        let better = match (&best, options.strategy) {
            (None, _) => true,
            (Some((_, current, _)), _) if *current != rank => rank < *current,
            (Some((_, _, current)), Strategy::BestFit) => score > *current,
            (Some((_, _, current)), Strategy::Spread) => score < *current,
        };
        let is_named = !options.is_terse && rejected.len() < rejections_max;
        if !better && !is_named {
            continue;
        }
        if !fits(view, id, node, needs, options) {
            if is_named && is_candidate(id, options) {
                rejected.extend(reject(id, node));
            }
        } else if better {
            best = Some((id.clone(), rank, score));
        }
    }
    match best {
        Some((node, _, score)) => {
            let violated = view.nodes.get(&node).map(|chosen| violated(&node, chosen));
            Ok(Decision { node, score, violated: violated.unwrap_or_default(), rejected })
        }
        None => {
            let rejected = considered().filter_map(|(id, node)| reject(id, node)).collect();
            let rules = options.rules.as_ref().filter(|_| options.only.is_none());
            Err(NoRoom { rejected, location: rules.and_then(|rules| rules.location.clone()) })
        }
    }
}

fn is_candidate(id: &NodeId, options: &PlaceOptions) -> bool {
    options.only.as_ref().is_none_or(|only| only == id)
}

/// Equivalent to `unfit(..).is_none()`, but faster because it builds no message.
pub(super) fn fits(
    view: &ClusterView,
    id: &NodeId,
    node: &NodeView,
    needs: Resources,
    options: &PlaceOptions,
) -> bool {
    let origin = options.origin.as_ref();
    let disks = options.disks_on(id);
    is_candidate(id, options)
        && node.ready
        && (options.ignores_cordon || !(node.draining || node.cordoned))
        && node.free().holds(needs)
        && !options.excluded.contains_key(id)
        && disks.iter().all(|(pool, bytes)| pool_shortage(node, pool, *bytes, origin).is_none())
        && options.rules.as_ref().is_none_or(|rules| rules.forbid(view, id, node).is_none())
}

/// The reason why a node cannot accept the domain, or `None` if it can.
fn unfit(
    view: &ClusterView,
    id: &NodeId,
    node: &NodeView,
    needs: Resources,
    options: &PlaceOptions,
) -> Option<String> {
    if !is_candidate(id, options) {
        return Some(OTHER_NODE.into());
    }
    if let Some(reason) = options.excluded.get(id) {
        return Some(reason.clone());
    }
    if !node.ready {
        return Some("unreachable".into());
    }
    if node.draining && !options.ignores_cordon {
        return Some("draining or drained".into());
    }
    if node.cordoned && !options.ignores_cordon {
        return Some("cordoned".into());
    }
    let rules = options.rules.as_ref().and_then(|rules| rules.forbid(view, id, node));
    rules.or_else(|| shortage(node, needs, &options.disks_on(id), options.origin.as_ref()))
}

/// Describes a node's missing capacity: "needs 512 MiB of memory, 130 MiB of 2 GiB free".
pub(crate) fn shortage(
    node: &NodeView,
    needs: Resources,
    disks: &PoolNeeds,
    origin: Option<&Origin>,
) -> Option<String> {
    let free = node.free();
    let mut lacks = Vec::new();
    if free.vcpus < needs.vcpus {
        lacks.push(format!(
            "needs {}, {} of {} free",
            vcpus(needs.vcpus),
            free.vcpus,
            node.capacity.vcpus
        ));
    }
    if free.memory_bytes < needs.memory_bytes {
        lacks.push(byte_shortage(
            "of memory",
            needs.memory_bytes,
            free.memory_bytes,
            node.capacity.memory_bytes,
        ));
    }
    lacks.extend(disks.iter().filter_map(|(id, bytes)| pool_shortage(node, id, *bytes, origin)));
    (!lacks.is_empty()).then(|| lacks.join(" and "))
}

fn pool_shortage(node: &NodeView, id: &str, bytes: u64, origin: Option<&Origin>) -> Option<String> {
    let Some((id, pool)) = node.pool(id) else {
        return Some(match node.pools.is_empty() {
            true => "has reported no pool".into(),
            false => format!("has no pool {id}"),
        });
    };
    if origin.is_some_and(|origin| {
        origin.shares(id, pool) || origin.replica_node().is_some() && bytes == 0
    }) {
        // The disks or their replica are already in this pool, so they need no additional space.
        let why = pool.closed.as_ref().filter(|_| pool.broken)?;
        return Some(format!("pool {id} {why}"));
    }
    if let Some(why) = origin.and_then(|origin| pool_mismatch(id, pool, origin)) {
        return Some(why);
    }
    let replica = origin.and_then(|origin| origin.replica.as_ref());
    if !pool.replicates && replica.is_some_and(|one| one.pool == *id && !one.nodes.is_empty()) {
        return Some(format!(
            "its pool {id} cannot update the domain's replica, which needs ZFS and a current agent"
        ));
    }
    if let Some(why) = &pool.closed {
        return Some(format!("pool {id} {why}"));
    }
    let free = pool.capacity_bytes.saturating_sub(pool.allocated_bytes);
    (free < bytes)
        .then(|| byte_shortage(&format!("in pool {id}"), bytes, free, pool.capacity_bytes))
}

fn byte_shortage(resource: &str, needed: u64, free: u64, total: u64) -> String {
    // Sizes are rounded, so a small shortage could read as enough.
    let missing = needed - free;
    let detail = if missing < needed / 10 {
        format!(" ({} short)", format_size(missing))
    } else {
        String::new()
    };
    let [needed, free, total] = [needed, free, total].map(format_size);
    format!("needs {needed} {resource}, {free} of {total} free{detail}")
}

/// Explains why a live migration is impossible if the same pool id refers to incompatible pools.
fn pool_mismatch(id: &str, there: &PoolView, origin: &Origin) -> Option<String> {
    let here = origin.uid(id);
    if !origin.live || here == there.shared_uid {
        return None;
    }
    Some(match (here.is_empty(), there.shared_uid.is_empty()) {
        (false, false) => {
            format!("its pool {id} is a different shared pool; stop the domain first")
        }
        (false, true) => {
            format!("its pool {id} is local, but the domain's is shared; stop the domain first")
        }
        _ => format!("its pool {id} is shared, but the domain's is local; stop the domain first"),
    })
}

/// The allocated fraction after adding `needs`, as the mean of vCPUs and memory.
fn fullness(node: &NodeView, needs: Resources) -> f64 {
    let then = node.reserved.plus(needs);
    let share = |used: f64, of: f64| if of > 0.0 { used / of } else { 1.0 };
    let vcpus = share(f64::from(then.vcpus), f64::from(node.capacity.vcpus));
    let memory = share(then.memory_bytes as f64, node.capacity.memory_bytes as f64);
    f64::midpoint(vcpus, memory)
}
