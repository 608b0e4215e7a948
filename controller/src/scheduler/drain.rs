//! Plans a complete drain before any domain moves.
//!
//! Domains are assigned largest first (best-fit decreasing). Each assignment reserves capacity in a
//! copy of the cluster view, so the plan fits as a whole. [`parallel_moves`] limits the number of
//! concurrent migrations. The domains of a STATIC or FAILOVER network are assigned before the others,
//! and to one node if they fit there.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use super::place::{PlaceOptions, Strategy, place, shortage};
use super::rules::Rules;
use super::view::{
    ClusterView, DomainView, LOCATION_LABEL, Mobility, NodeView, Resources, snapshots_follow, vcpus,
};
use drover_types::{DomainId, NodeId, format_size};

/// The minimum bandwidth per concurrent migration. With 100 ms of downtime it allows 5 MiB in the
/// last round; a guest that dirties memory faster does not converge.
pub const RATE_FLOOR_BYTES_PER_SECOND: u64 = 50 << 20;

/// The vCPU capacity per concurrent migration: one core at a typical overcommit ratio.
const VCPUS_PER_MOVE: u32 = 4;

/// Maximum number of concurrent migrations at any link speed, since each also uses CPU on both
/// nodes.
pub const PARALLEL_MOVES_MAX: u32 = 16;

/// The fixed cost of a migration: preparation, switchover and cleanup.
const MOVE_OVERHEAD: Duration = Duration::from_secs(1);

/// The estimated share of memory and disks that pre-copy sends again, in percent.
const RESENT_PERCENT: u64 = 20;

/// The maximum number of nodes named in a blocked move's reason, which is stored for each domain.
const NODES_NAMED_MAX: usize = 5;

/// The options of a drain.
#[derive(Clone, Debug, Default)]
pub struct DrainOptions {
    /// How destinations are ranked.
    pub strategy: Strategy,
    /// A cap on each migration's bandwidth; 0 for none.
    pub bandwidth_max: u64,
    /// Destinations that have already failed, by domain, with the errors.
    pub failed: BTreeMap<DomainId, BTreeMap<NodeId, String>>,
}

/// The plan for one domain.
#[derive(Clone, Debug, PartialEq)]
pub struct ProposedMove {
    /// The domain to move.
    pub domain: DomainId,
    /// The destination; `None` if the domain cannot move now.
    pub to: Option<NodeId>,
    /// The move is replanned automatically once other work finishes or the node is reachable again.
    pub waits: bool,
    /// The domain's node is unreachable.
    pub unreachable: bool,
    /// The reason for the destination, or the obstacle and a suggested fix.
    pub reason: String,
    /// The domain's memory size.
    pub memory_bytes: u64,
    /// Estimated from the memory size, the used disk space and the migration's share of the
    /// bandwidth.
    pub expected_time: Duration,
}

impl ProposedMove {
    /// Whether the move is unlikely to proceed without operator action.
    #[must_use]
    pub fn is_blocked(&self) -> bool {
        self.to.is_none() && (!self.waits || self.unreachable)
    }
}

/// The whole plan, in the order in which moves are to start.
#[derive(Clone, Debug, PartialEq)]
pub struct DrainProposal {
    /// One entry per domain.
    pub moves: Vec<ProposedMove>,
    /// The number of concurrent migrations.
    pub parallel: u32,
    /// The estimated duration of all possible moves.
    pub expected_time: Duration,
}

/// The number of concurrent migrations that a node's link and CPUs support.
///
/// Each migration gets about [`RATE_FLOOR_BYTES_PER_SECOND`], or `bandwidth_max` if that is
/// lower. A migration also uses up to one core, so at most one runs per `VCPUS_PER_MOVE` of capacity.
/// The result is between 1 and [`PARALLEL_MOVES_MAX`]: 2 at 1 Gbit/s, and 16 at 10 Gbit/s (24 by
/// bandwidth). The same limit applies to destinations.
#[must_use]
pub fn parallel_moves(node: &NodeView, bandwidth_max: u64) -> u32 {
    let share = match bandwidth_max {
        0 => RATE_FLOOR_BYTES_PER_SECOND,
        cap => cap.min(RATE_FLOOR_BYTES_PER_SECOND),
    };
    // Rounded, because an observed speed is somewhat below that of the link.
    let fits = u32::try_from(node.link_bytes_per_second.saturating_add(share / 2) / share)
        .unwrap_or(u32::MAX);
    fits.min(node.capacity.vcpus / VCPUS_PER_MOVE).clamp(1, PARALLEL_MOVES_MAX)
}

/// Plans a destination for every domain on `node`. An unknown node yields an empty plan.
#[must_use]
pub fn plan_drain(view: &ClusterView, node: &NodeId, options: &DrainOptions) -> DrainProposal {
    let link = view.nodes.get(node).map_or(0, |n| n.link_bytes_per_second);
    let parallel = view.nodes.get(node).map_or(1, |n| parallel_moves(n, options.bandwidth_max));
    let mut domains: Vec<_> = view.on(node).collect();
    domains.sort_by(|(a_id, a), (b_id, b)| {
        let largest = |d: &DomainView| (d.needs.memory_bytes, d.needs.vcpus);
        let networks = network_of(b).cmp(&network_of(a));
        networks.then_with(|| largest(b).cmp(&largest(a))).then_with(|| a_id.cmp(b_id))
    });

    let (nodes, groups) = (view.nodes.clone(), view.groups.clone());
    let mut projected =
        ClusterView { nodes, groups, slower: view.slower, ..ClusterView::default() };
    let mut moves = Vec::with_capacity(domains.len());
    let share = bandwidth_per_move(link, parallel, options.bandwidth_max);
    for group in domains.chunk_by(|(_, a), (_, b)| network_of(a) == network_of(b)) {
        let mut preferred = common_destination(&projected, node, group, options);
        for (id, domain) in group {
            let line = plan_move(&mut projected, node, (id, domain), &preferred, share, options);
            if domain.subnets.is_some() {
                preferred.extend(line.to.clone().filter(|to| !preferred.contains(to)));
            }
            moves.push(line);
        }
    }

    let movable = moves.iter().filter(|m| m.to.is_some()).count();
    let parallel = parallel.min(u32::try_from(movable).unwrap_or(u32::MAX)).max(1);
    let total: Duration = moves.iter().filter(|m| m.to.is_some()).map(|m| m.expected_time).sum();
    DrainProposal { moves, parallel, expected_time: total / parallel }
}

fn network_of(domain: &DomainView) -> Option<&str> {
    domain.subnets.as_ref().map(|subnets| subnets.network.as_str())
}

/// The preferred destinations for the domains of one network: first a node that fits them all.
fn common_destination(
    projected: &ClusterView,
    from: &NodeId,
    group: &[(&DomainId, &DomainView)],
    options: &DrainOptions,
) -> Vec<NodeId> {
    let Some(subnets) = group.first().and_then(|(_, domain)| domain.subnets.as_ref()) else {
        return Vec::new();
    };
    let mut needs = Resources::default();
    let location = group.iter().find_map(|(_, domain)| domain.rules.as_ref()?.location.clone());
    let mut all = PlaceOptions {
        rules: Some(Arc::new(Rules { location, ..Rules::default() })),
        strategy: options.strategy,
        preferred: subnets.nodes.clone(),
        is_terse: true,
        ..PlaceOptions::default()
    };
    all.excluded.insert(from.clone(), String::new());
    // Migrations in progress have their capacity, and their destination is in `subnets.nodes`.
    let movable = group
        .iter()
        .filter(|(_, domain)| matches!(domain.mobility, Mobility::Live | Mobility::Cold));
    for (id, domain) in movable {
        needs = needs.plus(domain.needs);
        for (pool, bytes) in &domain.disks {
            *all.disks.entry(pool.clone()).or_default() += bytes;
        }
        all.origin.get_or_insert_default().shared.extend(domain.origin.shared.clone());
        all.excluded.extend(domain.excluded.clone());
        all.excluded.extend(options.failed.get(*id).cloned().unwrap_or_default());
    }
    let common = place(projected, needs, &all).ok().map(|decision| decision.node);
    common.into_iter().chain(all.preferred).collect()
}

fn plan_move(
    projected: &mut ClusterView,
    from: &NodeId,
    (id, domain): (&DomainId, &DomainView),
    preferred: &[NodeId],
    rate: u64,
    options: &DrainOptions,
) -> ProposedMove {
    let memory_bytes = domain.needs.memory_bytes;
    let blocked = |reason: String| ProposedMove {
        domain: id.clone(),
        to: None,
        waits: false,
        unreachable: false,
        reason,
        memory_bytes,
        expected_time: Duration::ZERO,
    };
    let live = match &domain.mobility {
        Mobility::Fixed(reason) => return blocked(reason.clone()),
        Mobility::Busy(reason) => {
            return ProposedMove { waits: true, ..blocked(reason.clone()) };
        }
        Mobility::Unreachable(reason) => {
            let line = blocked(reason.clone());
            return ProposedMove { waits: true, unreachable: true, ..line };
        }
        Mobility::Live => true,
        Mobility::Cold => false,
    };
    let mut excluded = domain.excluded.clone();
    excluded.extend(options.failed.get(id).cloned().unwrap_or_default());
    excluded.insert(from.clone(), "the domain's current node".into());
    let choice = PlaceOptions {
        strategy: options.strategy,
        only: None,
        excluded,
        disks: domain.disks.clone(),
        origin: Some(domain.origin.clone()),
        rules: domain.rules.clone(),
        preferred: domain.origin.replica_node().into_iter().chain(preferred).cloned().collect(),
        is_terse: true,
        ignores_cordon: false,
    };
    match place(projected, domain.needs, &choice) {
        Ok(decision) => {
            let (mut copied, mut snapshots, mut shared) =
                (domain.disks.clone(), domain.snapshots, "");
            if let Some(target) = projected.nodes.get(&decision.node) {
                copied = target.copied(&domain.disks, &domain.origin);
                (snapshots, shared) =
                    (domain.snapshots_to_copy(target), domain.disks_words(target));
            }
            let has_replica = domain.origin.replica_node() == Some(&decision.node);
            if has_replica {
                copied = domain.origin.beyond_replica(&decision.node, &copied).into_owned();
            }
            projected.allocate(&decision.node, domain.needs, &domain.disks, &domain.origin);
            projected.note(domain.rules.as_deref(), &decision.node);
            let violated = match decision.violated.as_slice() {
                [] => String::new(),
                rules => format!("; soft placement rules not met: {}", rules.join(", ")),
            };
            let how = match options.strategy {
                _ if has_replica => "has its replica",
                _ if preferred.contains(&decision.node) => "kept together with its network",
                Strategy::BestFit => "best fit",
                Strategy::Spread => "least allocated",
            };
            let link = projected.nodes.get(from).map_or(rate, |node| node.link_bytes_per_second);
            // Space usage is only known for all disks together.
            let (all, some) = (domain.disks.values().sum::<u64>(), copied.values().sum());
            let disk_bytes =
                if some < all { domain.disk_bytes.min(some) } else { domain.disk_bytes };
            let (what, expected_time) = match live {
                true => {
                    let bytes = memory_bytes.saturating_add(disk_bytes);
                    let alone = live_move_time(bytes, link).mul_f64(projected.slower);
                    ("", live_move_time(bytes, rate).max(alone))
                }
                false if disk_bytes > 0 => {
                    ("; cold migration, disks are copied", copy_time(disk_bytes, rate))
                }
                false if has_replica => ("; cold migration", MOVE_OVERHEAD),
                false => ("; cold migration, no data to copy", Duration::ZERO),
            };
            ProposedMove {
                domain: id.clone(),
                reason: format!(
                    "{how}, {:.0} % allocated afterwards{what}{shared}{}{violated}",
                    decision.score * 100.0,
                    snapshots_follow(snapshots)
                ),
                to: Some(decision.node),
                waits: false,
                unreachable: false,
                memory_bytes,
                expected_time,
            }
        }
        Err(none) => {
            let others = none.rejected.iter().filter(|r| r.node != *from);
            let others = others.map(|r| format!("{}: {}", r.node, r.reason));
            let within = none.location.map(|id| format!(" in locations/{id}")).unwrap_or_default();
            let why = match listed(others, NODES_NAMED_MAX, "; ") {
                names if names.is_empty() => format!("there is no other node{within}"),
                names => format!("no node{within} fits ({names})"),
            };
            blocked(format!("{why}; {}", suggest_fix(projected, domain.needs, &choice)))
        }
    }
}

/// Joins the first `lines_max` items, and appends the number of omitted ones.
pub(crate) fn listed(
    mut lines: impl Iterator<Item = String>,
    lines_max: usize,
    between: &str,
) -> String {
    let text = lines.by_ref().take(lines_max).collect::<Vec<_>>().join(between);
    match lines.count() {
        0 => text,
        more => format!("{text} and {more} more"),
    }
}

/// The cheapest operator action that would unblock the move.
fn suggest_fix(projected: &ClusterView, needs: Resources, choice: &PlaceOptions) -> String {
    let open = |id: &NodeId, node| !choice.excluded.contains_key(id) && !choice.is_elsewhere(node);
    let candidates = || {
        projected.nodes.iter().filter(|(id, n)| open(id, n) && n.ready && n.capacity.holds(needs))
    };
    let is_short = |id: &NodeId, node: &NodeView| {
        shortage(node, needs, &choice.disks_on(id), choice.origin.as_ref()).is_some()
    };
    let closed = candidates().find(|(id, n)| (n.cordoned || n.draining) && !is_short(id, n));
    if let Some((id, _)) = closed {
        return format!("uncordon {id}");
    }
    let least = candidates()
        .filter(|(id, n)| !n.cordoned && !n.draining && is_short(id, n))
        .min_by_key(|(_, n)| (needs.less(n.free()).memory_bytes, needs.less(n.free()).vcpus));
    let Some((id, node)) = least else {
        return match choice.rules.as_ref().and_then(|rules| rules.location.as_ref()) {
            Some(id) => format!(
                "add a node with the label {LOCATION_LABEL}={id}, or give the domain another \
                 location with vpsctl domain set --location"
            ),
            None => "add a node with enough capacity, or stop the domain and start it later".into(),
        };
    };
    let lacks = needs.less(node.free());
    let mut parts = Vec::new();
    if lacks.memory_bytes > 0 {
        parts.push(format_size(lacks.memory_bytes));
    }
    if lacks.vcpus > 0 {
        parts.push(vcpus(lacks.vcpus));
    }
    if parts.is_empty() {
        return "free space on another node, in pools with the same names as the domain's".into();
    }
    format!("free {} on {id}, or add a node", parts.join(" and "))
}

fn bandwidth_per_move(link: u64, parallel: u32, bandwidth_max: u64) -> u64 {
    let share = link / u64::from(parallel.max(1));
    if bandwidth_max == 0 { share } else { share.min(bandwidth_max) }
}

/// The estimated duration of a live migration of `bytes` of memory and disks.
pub(crate) fn live_move_time(bytes: u64, rate: u64) -> Duration {
    copy_time(bytes.saturating_mul(100 + RESENT_PERCENT) / 100, rate)
}

fn copy_time(bytes: u64, rate: u64) -> Duration {
    MOVE_OVERHEAD + Duration::from_millis(bytes.saturating_mul(1000) / rate.max(1))
}
