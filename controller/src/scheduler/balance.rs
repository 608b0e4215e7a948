//! Plans a few migrations that balance the measured CPU load.
//!
//! The algorithm is greedy over single moves. The imbalance is the standard deviation of the nodes'
//! load: the CPU used by their domains, in thousandths of their vCPU capacity. Running sums of the
//! loads and their squares make each candidate O(1). Candidates pair the domains of the busiest
//! nodes with the idlest nodes that have capacity, so apart from ranking the nodes, a step's cost
//! does not depend on the cluster's size.
//!
//! Each location is balanced by itself, and so are the nodes outside all locations.
//!
//! To avoid oscillation, nothing is proposed below [`BalanceOptions::imbalance_min`], a move must
//! gain at least [`BalanceOptions::gain_min`], and each domain moves at most once. Domains that
//! should stay with their subnets do not move.

use std::collections::{BTreeMap, BTreeSet};

use super::place::shortage;
use super::view::{ClusterView, DomainView, Mobility, allocate, snapshots_follow};
use drover_types::{DomainId, NodeId};

/// The number of busiest nodes considered as sources.
pub const SOURCES_MAX: usize = 16;
/// The number of idlest eligible nodes considered for each domain.
const TARGETS_MAX: usize = 4;
/// Copying this many bytes halves the value of a move.
const HALF_VALUE_BYTES: f64 = 100e9;

/// Thresholds and limits for a balance plan.
#[derive(Clone, Debug)]
pub struct BalanceOptions {
    /// The maximum number of moves.
    pub moves_max: usize,
    /// Leave the cluster alone below this imbalance, in thousandths.
    pub imbalance_min: f64,
    /// A move must reduce the imbalance by at least this fraction of the initial imbalance.
    pub gain_min: f64,
    /// Domains in their cooldown, which must not move.
    pub rests: BTreeSet<DomainId>,
    /// The ids of the cluster's locations.
    pub locations: BTreeSet<String>,
}

impl Default for BalanceOptions {
    fn default() -> Self {
        let (rests, locations) = (BTreeSet::new(), BTreeSet::new());
        Self { moves_max: 5, imbalance_min: 20.0, gain_min: 0.05, rests, locations }
    }
}

/// One move.
#[derive(Clone, Debug, PartialEq)]
pub struct BalanceMove {
    /// The domain to move.
    pub domain: DomainId,
    /// The source node.
    pub from: NodeId,
    /// The destination node.
    pub to: NodeId,
    /// A description of the gain.
    pub reason: String,
    /// The domain's memory size.
    pub memory_bytes: u64,
}

/// The proposed moves, best first, and their effect on the imbalance.
#[derive(Clone, Debug, PartialEq)]
pub struct BalanceProposal {
    /// In execution order.
    pub moves: Vec<BalanceMove>,
    /// Standard deviation of the nodes' load before, in thousandths of their capacity. With
    /// locations, it is the largest of theirs.
    pub before: f64,
    /// The standard deviation after all moves.
    pub after: f64,
}

/// Proposes moves, or none if the cluster is already balanced. `loads` holds the CPU usage of each
/// node's domains in millicores. `view` needs only the domains of the busiest nodes.
#[must_use]
pub fn plan_balance(
    view: &ClusterView,
    loads: &BTreeMap<NodeId, u64>,
    options: &BalanceOptions,
) -> BalanceProposal {
    let (nodes, groups) = (view.nodes.clone(), view.groups.clone());
    let mut projected = ClusterView { nodes, groups, ..ClusterView::default() };
    let mut locations = Loads::by_location(view, loads, &options.locations);
    let initial: Vec<f64> = locations.iter().map(Loads::deviation).collect();
    let mut moved = options.rests.clone();
    let mut moves = Vec::new();
    while moves.len() < options.moves_max {
        let uneven = locations.iter_mut().zip(&initial);
        let uneven = uneven.filter(|(_, before)| **before >= options.imbalance_min);
        let candidates = uneven.filter_map(|(loads, before)| {
            let best = best_move(view, &projected, loads, &moved)?;
            let gain = loads.deviation() - best.deviation;
            (gain >= options.gain_min * before).then_some((best, loads))
        });
        let Some((best, loads)) = candidates.max_by(|a, b| a.0.worth.total_cmp(&b.0.worth)) else {
            break;
        };
        let now = loads.deviation();
        let domain = &view.domains[&best.domain];
        let (there, here) = (loads.percent(&best.from), loads.percent(&best.to));
        loads.shift(&best.from, &best.to, f64::from(domain.cpu_millicores));
        if let Some(node) = projected.nodes.get_mut(&best.from) {
            node.reserved = node.reserved.less(domain.needs);
        }
        let to = &projected.nodes[&best.to];
        let (snapshots, shared) = (domain.snapshots_to_copy(to), domain.disks_words(to));
        allocate(&mut projected.nodes, &best.to, domain.needs, &domain.disks, &domain.origin);
        projected.note(domain.rules.as_deref(), &best.to);
        moved.insert(best.domain.clone());
        moves.push(BalanceMove {
            reason: format!(
                "{} uses {there:.0} % of its CPU, {} {here:.0} %; imbalance {now:.0} → {:.0} ‰{shared}{}",
                best.from,
                best.to,
                best.deviation,
                snapshots_follow(snapshots)
            ),
            memory_bytes: domain.needs.memory_bytes,
            domain: best.domain,
            from: best.from,
            to: best.to,
        });
    }
    let before = initial.into_iter().fold(0.0, f64::max);
    let after = locations.iter().map(Loads::deviation).fold(0.0, f64::max);
    BalanceProposal { moves, before, after }
}

struct Candidate {
    domain: DomainId,
    from: NodeId,
    to: NodeId,
    deviation: f64,
    /// The gain, discounted by the bytes to copy.
    worth: f64,
}

fn best_move(
    view: &ClusterView,
    projected: &ClusterView,
    loads: &Loads,
    moved: &BTreeSet<DomainId>,
) -> Option<Candidate> {
    let idlest = loads.ascending();
    let busiest: BTreeSet<&NodeId> = idlest.iter().rev().take(SOURCES_MAX).copied().collect();
    let now = loads.deviation();
    let mut best: Option<Candidate> = None;
    for (id, domain) in view.domains.iter().filter(|(id, _)| !moved.contains(*id)) {
        let Some(from) = domain.node.as_ref().filter(|node| busiest.contains(node)) else {
            continue;
        };
        if domain.mobility != Mobility::Live
            || domain.cpu_millicores == 0
            || domain.subnets.is_some()
        {
            continue;
        }
        let targets = idlest.iter().take_while(|to| **to != from);
        let targets = targets.filter(|to| can_accept(projected, to, domain));
        for to in targets.take(TARGETS_MAX) {
            let deviation = loads.deviation_after(from, to, f64::from(domain.cpu_millicores));
            let disks = domain.origin.beyond_replica(to, &domain.disks);
            let copied = projected.nodes[*to].copied(&disks, &domain.origin).values().sum::<u64>();
            let bytes = domain.disk_bytes.min(copied) + domain.needs.memory_bytes;
            let worth = (now - deviation) / (1.0 + bytes as f64 / HALF_VALUE_BYTES);
            if best.as_ref().is_none_or(|best| worth > best.worth) {
                let (domain, from, to) = (id.clone(), from.clone(), (*to).clone());
                best = Some(Candidate { domain, from, to, deviation, worth });
            }
        }
    }
    best
}

pub(super) fn can_accept(projected: &ClusterView, to: &NodeId, domain: &DomainView) -> bool {
    let Some(node) = projected.nodes.get(to) else { return false };
    !domain.excluded.contains_key(to)
        && shortage(
            node,
            domain.needs,
            &domain.origin.beyond_replica(to, &domain.disks),
            Some(&domain.origin),
        )
        .is_none()
        && domain.rules.as_ref().is_none_or(|rules| {
            rules.forbid(projected, to, node).is_none()
                && rules.violated(projected, to, node).is_empty()
        })
}

/// Loads in thousandths, with their running sums.
#[derive(Default)]
struct Loads {
    /// Load and capacity in vCPUs.
    nodes: BTreeMap<NodeId, (f64, f64)>,
    sum: f64,
    squares: f64,
}

impl Loads {
    /// The loads of each location's schedulable nodes. Domains on other nodes are not moved.
    fn by_location(
        view: &ClusterView,
        loads: &BTreeMap<NodeId, u64>,
        locations: &BTreeSet<String>,
    ) -> Vec<Self> {
        let open = view.nodes.iter().filter(|(_, node)| {
            node.ready && !node.cordoned && !node.draining && node.capacity.vcpus > 0
        });
        let mut all: BTreeMap<Option<&str>, Self> = BTreeMap::new();
        for (id, node) in open {
            let own = all.entry(node.location().filter(|id| locations.contains(*id))).or_default();
            let vcpus = f64::from(node.capacity.vcpus);
            let load = loads.get(id).copied().unwrap_or(0) as f64 / vcpus;
            own.nodes.insert(id.clone(), (load, vcpus));
            own.sum += load;
            own.squares += load * load;
        }
        all.into_values().collect()
    }

    /// The idlest node first.
    fn ascending(&self) -> Vec<&NodeId> {
        let mut nodes: Vec<(&NodeId, f64)> = self.nodes.iter().map(|(id, n)| (id, n.0)).collect();
        nodes.sort_by(|a, b| a.1.total_cmp(&b.1).then_with(|| a.0.cmp(b.0)));
        nodes.into_iter().map(|(id, _)| id).collect()
    }

    /// A node's CPU usage as a percentage of its capacity.
    fn percent(&self, node: &NodeId) -> f64 {
        self.nodes.get(node).map_or(0.0, |(load, _)| load / 10.0)
    }

    fn deviation(&self) -> f64 {
        self.deviation_of(self.sum, self.squares)
    }

    fn deviation_of(&self, sum: f64, squares: f64) -> f64 {
        let n = self.nodes.len().max(1) as f64;
        // Rounding errors can make the variance slightly negative.
        (squares / n - (sum / n).powi(2)).max(0.0).sqrt()
    }

    fn after(&self, from: &NodeId, to: &NodeId, millicores: f64) -> (f64, f64, f64, f64) {
        let (a, a_vcpus) = self.nodes[from];
        let (b, b_vcpus) = self.nodes[to];
        let (a_then, b_then) = (a - millicores / a_vcpus, b + millicores / b_vcpus);
        let sum = self.sum - a - b + a_then + b_then;
        let squares = self.squares - a * a - b * b + a_then * a_then + b_then * b_then;
        (a_then, b_then, sum, squares)
    }

    fn deviation_after(&self, from: &NodeId, to: &NodeId, millicores: f64) -> f64 {
        let (_, _, sum, squares) = self.after(from, to, millicores);
        self.deviation_of(sum, squares)
    }

    fn shift(&mut self, from: &NodeId, to: &NodeId, millicores: f64) {
        let (a, b, sum, squares) = self.after(from, to, millicores);
        (self.sum, self.squares) = (sum, squares);
        for (node, load) in [(from, a), (to, b)] {
            if let Some(current) = self.nodes.get_mut(node) {
                current.0 = load;
            }
        }
    }
}
