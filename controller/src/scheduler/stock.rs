//! Counts how many equal domains a set of nodes can still accept.
//!
//! The result is what repeated calls of [`place`](super::place()) would achieve, with any strategy,
//! but it takes one look at each node.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use drover_types::NodeId;

use super::place::{PlaceOptions, fits};
use super::view::{ClusterView, Resources};

/// The resource that runs out first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Limit {
    /// No node accepts such a domain, whatever its size.
    Nodes,
    /// Virtual CPUs.
    Vcpus,
    /// Space in the pool.
    Disk,
    /// Memory.
    Memory,
}

/// The number of domains that fit on one node.
struct NodeStock {
    /// By the node's vCPUs and memory.
    compute: (u64, Limit),
    /// By its pool.
    disks: u64,
}

/// The number of domains with these needs and one disk of `disk_bytes` in `pool` that fit on `nodes`,
/// and the limit that applies to most of those nodes.
#[must_use]
pub fn count_stock<'a>(
    view: &ClusterView,
    nodes: impl Iterator<Item = &'a NodeId>,
    needs: Resources,
    (pool, disk_bytes): (&str, u64),
) -> (u64, Limit) {
    let times = |free: u64, each: u64| free.checked_div(each).unwrap_or(u64::MAX);
    let options = PlaceOptions::default();
    // Keyed by a shared pool's uid, or else by the node.
    let mut pools: BTreeMap<Result<&str, &NodeId>, Vec<NodeStock>> = BTreeMap::new();
    for (id, node) in nodes.filter_map(|id| view.nodes.get_key_value(id)) {
        if !fits(view, id, node, Resources::default(), &options) {
            continue;
        }
        let free = node.free();
        let vcpus = (times(free.vcpus.into(), needs.vcpus.into()), Limit::Vcpus);
        let memory = (times(free.memory_bytes, needs.memory_bytes), Limit::Memory);
        let pool = node.pool(pool).map(|(_, pool)| pool).filter(|pool| pool.closed.is_none());
        let disks = pool.map_or(0, |pool| times(pool.free_for(disk_bytes), disk_bytes));
        let uid = pool.map(|pool| pool.shared_uid.as_str()).filter(|uid| !uid.is_empty());
        pools
            .entry(uid.ok_or(id))
            .or_default()
            .push(NodeStock { compute: vcpus.min(memory), disks });
    }
    let (mut total, mut limits) = (0_u64, BTreeMap::<Limit, usize>::new());
    for mut sharers in pools.into_values() {
        // Nodes that share a pool can differ in its overcommit ratio. The fewest domains fit if
        // those with the highest ratio fill it first, and only that number is certain.
        sharers.sort_by_key(|node| Reverse(node.disks));
        let count = sharers.iter().fold(0_u64, |count, node| {
            count + node.compute.0.min(node.disks.saturating_sub(count))
        });
        let is_full = sharers.iter().any(|node| node.disks <= count);
        for node in &sharers {
            *limits.entry(if is_full { Limit::Disk } else { node.compute.1 }).or_default() += 1;
        }
        total = total.saturating_add(count);
    }
    let most = limits.into_iter().max_by_key(|(_, nodes)| *nodes);
    (total, most.map_or(Limit::Nodes, |(limit, _)| limit))
}

/// Like [`count_stock`], for domains whose local disk has a replica on a second node. With more than
/// two nodes this is an upper limit: placement may leave the last free space on a single node.
#[must_use]
pub fn count_replicated_stock<'a>(
    view: &ClusterView,
    nodes: impl Iterator<Item = &'a NodeId>,
    needs: Resources,
    disk: (&str, u64),
) -> (u64, Limit) {
    let (mut shared, mut local) = (Vec::new(), Vec::new());
    for (id, node) in nodes.filter_map(|id| view.nodes.get_key_value(id)) {
        if node.pool(disk.0).is_some_and(|(_, pool)| !pool.shared_uid.is_empty()) {
            shared.push(id);
        } else if node.replicates(disk.0) && node.capacity.holds(needs) {
            local.push(id);
        }
    }
    let unreplicated = count_stock(view, shared.into_iter(), needs, disk);
    let each =
        local.iter().map(|id| count_stock(view, [*id].into_iter(), Resources::default(), disk));
    let slots: Vec<_> =
        each.filter(|(_, limit)| *limit != Limit::Nodes).map(|(count, _)| count).collect();
    if slots.len() < 2 {
        return unreplicated;
    }
    let all = slots.iter().copied().fold(0, u64::saturating_add);
    let pairs = (all / 2).min(all - slots.into_iter().max().unwrap_or(0));
    let (count, limit) =
        count_stock(view, local.into_iter(), needs, disk).min((pairs, Limit::Disk));
    (count.saturating_add(unreplicated.0), limit)
}
