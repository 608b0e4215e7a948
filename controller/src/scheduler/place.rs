//! Chooses a node for one domain. Orders, migrations, drains, automatic restart and balancing all
//! use this function.
//!
//! A node must have the allocatable capacity, and the real space for the domain's data. [`Rank`]
//! orders those that do.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::load::{CONTENDED_LEVEL, MeasuredLoad, NodeLoad, percent};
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

/// A pool above this usage accepts no new volumes, as its agent decides. A plan must expect that.
pub(crate) const POOL_CLOSED_PERCENT: u64 = 80;
/// A migration's data may fill a pool up to this usage. The rest is for what guests write meanwhile.
const POOL_FILLED_PERCENT: u64 = 90;
/// When spreading, a node that has the image wins unless it is this much fuller.
const IMAGE_ADVANTAGE: f64 = 0.1;

/// The ranking of nodes that have enough capacity, and are not busy.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Strategy {
    /// The fullest first: keeps whole nodes free for large domains and for maintenance.
    #[default]
    BestFit,
    /// The emptiest first: a failing node takes fewer domains with it.
    Spread,
    /// The node with the lowest measured load. Only the balancer uses it.
    Idlest,
}

/// The criteria for a node, most important first. The lowest value is best.
#[derive(Clone, Copy, Debug, PartialEq, PartialOrd)]
struct Rank {
    soft_rules_violated: usize,
    is_avoided: bool,
    preference: usize,
    strain: f64,
    by_strategy: f64,
}

/// Placement constraints other than vCPUs and memory.
#[derive(Clone, Debug, Default)]
pub struct PlaceOptions {
    /// Overrides the cluster's strategy.
    pub strategy: Option<Strategy>,
    /// Restricts placement to this node.
    pub only: Option<NodeId>,
    /// Allows cordoned and drained nodes.
    pub ignores_cordon: bool,
    /// Nodes ruled out, each with the reason.
    pub excluded: BTreeMap<NodeId, String>,
    /// The space that the domain's disks need.
    pub disks: PoolNeeds,
    /// For a migration, the data in those disks.
    pub data: PoolNeeds,
    /// The domain's load, if it is known.
    pub load: MeasuredLoad,
    /// The ids of the nodes that have the domain's image.
    pub with_image: BTreeSet<String>,
    /// The space that other nodes need for their copies of the domain's images.
    pub images: PoolNeeds,
    /// Nodes that are chosen only if no other fits, because a migration to them has failed.
    pub avoided: BTreeSet<NodeId>,
    /// For an optional move, the highest load that the destination may reach.
    pub ceiling: Option<Ceiling>,
    /// For a migration, the current location of the disks.
    pub origin: Option<Origin>,
    /// The domain's placement rules.
    pub rules: Option<Arc<Rules>>,
    /// Nodes that rank above all others, best first, unless they violate more soft rules.
    pub preferred: Vec<NodeId>,
    /// Omit the list of rejected nodes when placement succeeds.
    pub is_terse: bool,
}

/// The highest level that an optional move may cause on its destination. Such a move also uses no
/// node that is contended already, and violates no soft rule.
#[derive(Clone, Copy, Debug)]
pub struct Ceiling(pub f64);

impl Ceiling {
    pub(super) fn admits(self, node: &NodeLoad, more: MeasuredLoad) -> bool {
        node.stalls_on.is_none()
            && node.level_with(MeasuredLoad::default()) <= CONTENDED_LEVEL
            && node.level_with(more) <= self.0
    }
}

impl PlaceOptions {
    /// The space that the disks need on this node.
    pub(super) fn disks_on(&self, node: &NodeId) -> Cow<'_, PoolNeeds> {
        let beyond = self.origin.as_ref().map(|origin| origin.beyond_replica(node, &self.disks));
        beyond.unwrap_or(Cow::Borrowed(&self.disks))
    }

    /// Describes the space that the node lacks for the images, once it has the disks. With overcommit,
    /// only the pool's real usage limits their copies.
    fn image_shortage(&self, id: &NodeId, node: &NodeView) -> Option<String> {
        let mut missing = self.images.iter().filter(|_| !self.with_image.contains(id.as_str()));
        missing.find_map(|(pool, &bytes)| {
            let disk_bytes = self.disks.get(pool).copied().unwrap_or_default();
            let (id, pool) = node.pool(pool).filter(|(_, it)| it.reserve_bytes_max > 0)?;
            let free = pool.free_for(disk_bytes).saturating_sub(disk_bytes);
            (free < bytes).then(|| {
                byte_shortage(
                    &format!("for the image in pool {id}"),
                    bytes,
                    free,
                    pool.capacity_bytes,
                )
            })
        })
    }

    /// The data that this node does not hold in a replica.
    pub(super) fn data_on(&self, node: &NodeId) -> Cow<'_, PoolNeeds> {
        let beyond = self.origin.as_ref().map(|origin| origin.beyond_replica(node, &self.data));
        beyond.unwrap_or(Cow::Borrowed(&self.data))
    }

    /// The first of the node's pools that the data would overfill, and that data's size.
    fn overfilled<'a>(
        &self,
        id: &NodeId,
        node: &'a NodeView,
    ) -> Option<(&'a String, &'a PoolView, u64)> {
        self.data_on(id).iter().find_map(|(pool, &bytes)| {
            let (id, pool) = node.pool(pool)?;
            let stays = self.origin.as_ref().is_some_and(|origin| origin.shares(id, pool));
            let is_short = !stays && pool.size_bytes > 0 && bytes > real_space(pool);
            is_short.then_some((id, pool, bytes))
        })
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
    /// The node's expected load after the placement, as a level.
    pub level: f64,
    /// The soft placement rules that the chosen node violates.
    pub violated: Vec<String>,
    /// The rejected nodes, up to a limit. Omits nodes that only ranked lower or were not requested.
    pub rejected: Vec<Rejection>,
}

impl Decision {
    /// A placement that was not the scheduler's to choose.
    #[must_use]
    pub fn fixed(node: NodeId) -> Self {
        Self { node, score: 1.0, level: 0.0, violated: Vec::new(), rejected: Vec::new() }
    }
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
    let considered = view.nodes.iter().filter(|(_, node)| !options.is_elsewhere(node));
    let reject = |(id, node): (&NodeId, &NodeView)| {
        Some(Rejection { node: id.clone(), reason: unfit(view, id, node, needs, options)? })
    };
    let Some((id, node)) = choose(view, needs, options) else {
        let rules = options.rules.as_ref().filter(|_| options.only.is_none());
        let location = rules.and_then(|rules| rules.location.clone());
        return Err(NoRoom { rejected: considered.filter_map(reject).collect(), location });
    };
    let rejections_max = match view.nodes.len() {
        _ if options.is_terse => 0,
        0..=NODES_NAMED_MAX => NODES_NAMED_MAX,
        _ => LARGE_CLUSTER_REJECTIONS_MAX,
    };
    let rejected = considered
        .filter(|(id, node)| is_candidate(id, options) && !fits(view, id, node, needs, options));
    Ok(Decision {
        node: id.clone(),
        score: fullness(node, needs),
        level: node.load.level_with(options.load),
        violated: violated(view, id, node, options),
        rejected: rejected.filter_map(reject).take(rejections_max).collect(),
    })
}

/// The node that [`place`] chooses, without the cost of explaining it.
pub(super) fn choose<'a>(
    view: &'a ClusterView,
    needs: Resources,
    options: &PlaceOptions,
) -> Option<(&'a NodeId, &'a NodeView)> {
    let mut best: Option<(Rank, &NodeId, &NodeView)> = None;
    for (id, node) in view.nodes.iter().filter(|(_, node)| !options.is_elsewhere(node)) {
        let rank = rank(view, id, node, needs, options);
        // Compare strictly, so that ties always go to the lowest node id.
        if best.is_none_or(|(best, ..)| rank < best) && fits(view, id, node, needs, options) {
            best = Some((rank, id, node));
        }
    }
    best.map(|(_, id, node)| (id, node))
}

fn rank(
    view: &ClusterView,
    id: &NodeId,
    node: &NodeView,
    needs: Resources,
    options: &PlaceOptions,
) -> Rank {
    let has_image = f64::from(options.with_image.contains(id.as_str()));
    Rank {
        soft_rules_violated: violated(view, id, node, options).len(),
        is_avoided: options.avoided.contains(id),
        preference: options.preferred.iter().position(|one| one == id).unwrap_or(usize::MAX),
        strain: node.load.strain_with(options.load),
        by_strategy: match options.strategy.unwrap_or(view.strategy) {
            Strategy::BestFit => -fullness(node, needs) - has_image,
            Strategy::Spread => fullness(node, needs) - has_image * IMAGE_ADVANTAGE,
            Strategy::Idlest => node.load.level_with(options.load),
        },
    }
}

fn violated(
    view: &ClusterView,
    id: &NodeId,
    node: &NodeView,
    options: &PlaceOptions,
) -> Vec<String> {
    options.rules.as_ref().map(|rules| rules.violated(view, id, node)).unwrap_or_default()
}

fn is_below_ceiling(
    view: &ClusterView,
    id: &NodeId,
    node: &NodeView,
    options: &PlaceOptions,
) -> bool {
    options.ceiling.is_none_or(|ceiling| {
        ceiling.admits(&node.load, options.load) && violated(view, id, node, options).is_empty()
    })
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
        && !node.impaired
        && (options.ignores_cordon || !(node.draining || node.cordoned))
        && node.free().holds(needs)
        && is_below_ceiling(view, id, node, options)
        && !options.excluded.contains_key(id)
        && options.overfilled(id, node).is_none()
        && disks.iter().all(|(pool, bytes)| pool_shortage(node, pool, *bytes, origin).is_none())
        && options.image_shortage(id, node).is_none()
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
    if node.impaired {
        return Some("impaired (see vpsctl doctor)".into());
    }
    if node.draining && !options.ignores_cordon {
        return Some("draining or drained".into());
    }
    if node.cordoned && !options.ignores_cordon {
        return Some("cordoned".into());
    }
    let rules = options.rules.as_ref().and_then(|rules| rules.forbid(view, id, node));
    rules.or_else(|| lacks(id, node, needs, options)).or_else(|| {
        (!is_below_ceiling(view, id, node, options)).then(|| {
            let soft = violated(view, id, node, options).pop();
            let stalls = node.load.stalls_on.map(|resource| format!("has {resource} pressure"));
            soft.or(stalls).unwrap_or_else(|| {
                format!("would be at {} load", percent(node.load.level_with(options.load)))
            })
        })
    })
}

/// Describes the allocatable capacity or the real space that a node lacks.
pub(crate) fn lacks(
    id: &NodeId,
    node: &NodeView,
    needs: Resources,
    options: &PlaceOptions,
) -> Option<String> {
    let allocation = shortage(node, needs, &options.disks_on(id), options.origin.as_ref());
    allocation.or_else(|| options.image_shortage(id, node)).or_else(|| {
        let (id, pool, bytes) = options.overfilled(id, node)?;
        let taken = pool.used_bytes.saturating_add(pool.incoming_bytes);
        let [bytes, taken, size] = [bytes, taken, pool.size_bytes].map(format_size);
        Some(format!(
            "{bytes} of data would overfill pool {id}, in which {taken} of {size} are used or \
             reserved for migrations"
        ))
    })
}

/// The data that one more migration may write to a pool.
fn real_space(pool: &PoolView) -> u64 {
    let limit = |percent: u64| pool.size_bytes / 100 * percent;
    let taken = pool.used_bytes.saturating_add(pool.incoming_bytes);
    if taken >= limit(POOL_CLOSED_PERCENT) { 0 } else { limit(POOL_FILLED_PERCENT) - taken }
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
    // The larger reserve that the domain needs is named only if that is what it lacks.
    let domain_bytes = if pool.free_bytes() < bytes { 0 } else { bytes };
    let free = pool.free_for(domain_bytes);
    (free < bytes).then(|| {
        let text = byte_shortage(&format!("in pool {id}"), bytes, free, pool.capacity_bytes);
        match pool.reserve_for(domain_bytes).min(pool.unallocated_bytes()) {
            0 => text,
            kept => format!("{text}, beside {} that are kept for backups", format_size(kept)),
        }
    })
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
