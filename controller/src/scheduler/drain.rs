//! Plans a complete drain before any domain moves.
//!
//! Domains are assigned largest first (best-fit decreasing). Each assignment reserves capacity in a
//! copy of the cluster view, so the plan fits as a whole. [`parallel_moves`] limits the number of
//! concurrent migrations. The domains of a STATIC or FAILOVER network are assigned before the others,
//! and to one node if they fit there. Those of a hard affinity group go to one node, or stay.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::load::percent;
use super::place::{Decision, NoRoom, PlaceOptions, Strategy, choose, lacks, place};
use super::unit::{Member, Unit, member_options};
use super::view::{
    ClusterView, DomainView, LOCATION_LABEL, Mobility, NodeView, Resources, snapshots_follow, vcpus,
};
use drover_types::{CopySize, DomainId, NodeId, format_size};

/// The minimum bandwidth per concurrent migration. With 100 ms of downtime it allows 5 MiB in the
/// last round; a guest that dirties memory faster does not converge.
pub const RATE_FLOOR_BYTES_PER_SECOND: u64 = 50 << 20;

/// The vCPU capacity per concurrent migration: one core at a typical overcommit ratio.
const VCPUS_PER_MOVE: u32 = 4;

/// Maximum number of concurrent migrations at any link speed, since each also uses CPU on both
/// nodes.
pub const PARALLEL_MOVES_MAX: u32 = 16;

/// The maximum number of nodes named in a blocked move's reason, which is stored for each domain.
const NODES_NAMED_MAX: usize = 5;

/// The options of a drain.
#[derive(Clone, Debug, Default)]
pub struct DrainOptions {
    /// A cap on each migration's bandwidth; 0 for none.
    pub bandwidth_max: u64,
    /// The destinations to which each domain has failed to migrate.
    pub failed: BTreeMap<DomainId, BTreeSet<NodeId>>,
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
    /// The amount of data that the migration copies.
    pub size: CopySize,
    /// The destination's expected load after this move, as a level.
    pub destination_level: f64,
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
/// Each migration gets about [`RATE_FLOOR_BYTES_PER_SECOND`]. A lower cap on each does not raise the
/// number, because an operator sets it to spare the link. A migration also uses up to one core, so
/// at most one runs per `VCPUS_PER_MOVE` of capacity. The result is between 1 and
/// [`PARALLEL_MOVES_MAX`]: 2 at 1 Gbit/s, and 16 at 10 Gbit/s (24 by bandwidth). The same limit applies
/// to destinations.
#[must_use]
pub fn parallel_moves(node: &NodeView) -> u32 {
    let share = RATE_FLOOR_BYTES_PER_SECOND;
    // Rounded, because an observed speed is somewhat below that of the link.
    let fits = u32::try_from(node.link_bytes_per_second.saturating_add(share / 2) / share)
        .unwrap_or(u32::MAX);
    fits.min(node.capacity.vcpus / VCPUS_PER_MOVE).clamp(1, PARALLEL_MOVES_MAX)
}

/// Plans a destination for every domain on `node`. An unknown node yields an empty plan.
#[must_use]
pub fn plan_drain(view: &ClusterView, node: &NodeId, options: &DrainOptions) -> DrainProposal {
    let link = view.nodes.get(node).map_or(0, |n| n.link_bytes_per_second);
    let parallel = view.nodes.get(node).map_or(1, parallel_moves);
    let mut domains: Vec<_> = view.on(node).collect();
    domains.sort_by(|(a_id, a), (b_id, b)| {
        let largest = |d: &DomainView| (d.needs.memory_bytes, d.needs.vcpus);
        let networks = network_of(b).cmp(&network_of(a));
        networks.then_with(|| largest(b).cmp(&largest(a))).then_with(|| a_id.cmp(b_id))
    });

    let rate = bandwidth_per_move(link, parallel, options.bandwidth_max);
    let mut planner = Planner { view, projected: view.projection(), from: node, rate, options };
    let (mut moves, mut planned) = (Vec::with_capacity(domains.len()), BTreeSet::new());
    for group in domains.chunk_by(|(_, a), (_, b)| network_of(a) == network_of(b)) {
        let mut preferred = planner.common_destination(group);
        for &first in group {
            // The other members of its groups follow at once, before others take their capacity.
            let unit = Unit::of(&view.domains, &planner.projected, first);
            for &member in unit.0.iter().filter(|(id, _)| planned.insert(*id)) {
                let mut line = planner.plan_move(member, &preferred);
                if member.1.subnets.is_some() {
                    preferred.extend(line.to.clone().filter(|to| !preferred.contains(to)));
                }
                if line.to.is_some() {
                    line.reason += &unit.companions_of(member.0);
                }
                moves.push(line);
            }
        }
    }

    let movable = moves.iter().filter(|m| m.to.is_some()).count();
    let parallel = parallel.min(u32::try_from(movable).unwrap_or(u32::MAX)).max(1);
    let total: Duration = moves.iter().filter(|m| m.to.is_some()).map(|m| m.expected_time).sum();
    // A large domain gets the whole link once the others have finished.
    let expected_time = total / parallel;
    moves.iter_mut().for_each(|line| line.expected_time = line.expected_time.min(expected_time));
    DrainProposal { moves, parallel, expected_time }
}

fn network_of(domain: &DomainView) -> Option<&str> {
    domain.subnets.as_ref().map(|subnets| subnets.network.as_str())
}

struct Planner<'a> {
    view: &'a ClusterView,
    /// The cluster after the moves planned so far.
    projected: ClusterView,
    from: &'a NodeId,
    /// The bandwidth of each migration.
    rate: u64,
    options: &'a DrainOptions,
}

impl<'a> Planner<'a> {
    /// The preferred destinations for the domains of one network: first a node that fits them all.
    fn common_destination(&self, group: &[Member<'a>]) -> Vec<NodeId> {
        let Some(subnets) = group.first().and_then(|(_, domain)| domain.subnets.as_ref()) else {
            return Vec::new();
        };
        // Migrations in progress have their capacity, and their destination is in `subnets.nodes`.
        let unit = Unit(group.iter().copied().filter(|(_, domain)| domain.is_movable()).collect());
        let options = self.adjust(unit.place_options(&self.projected), &unit, &subnets.nodes);
        let options = PlaceOptions { preferred: subnets.nodes.clone(), ..options };
        let common = choose(&self.projected, unit.needs(), &options).map(|(id, _)| id.clone());
        common.into_iter().chain(options.preferred).collect()
    }

    /// Adds this drain's failures and preferences.
    fn adjust(&self, options: PlaceOptions, unit: &Unit<'_>, preferred: &[NodeId]) -> PlaceOptions {
        let failed = unit.0.iter().filter_map(|(id, _)| self.options.failed.get(*id));
        let with_data = unit.0.iter().take(1).flat_map(|(_, domain)| domain.nodes_with_data());
        PlaceOptions {
            avoided: failed.flatten().cloned().collect(),
            preferred: with_data.chain(preferred).cloned().collect(),
            is_terse: true,
            ..options
        }
    }

    fn plan_move(&mut self, (id, domain): Member<'a>, preferred: &[NodeId]) -> ProposedMove {
        let stays = |mobility: &Mobility, reason: String| ProposedMove {
            domain: id.clone(),
            to: None,
            waits: matches!(mobility, Mobility::Busy(_) | Mobility::Unreachable(_)),
            unreachable: matches!(mobility, Mobility::Unreachable(_)),
            reason,
            memory_bytes: domain.needs.memory_bytes,
            size: CopySize::default(),
            destination_level: 0.0,
            expected_time: Duration::ZERO,
        };
        if let Some(why) = domain.mobility.obstacle() {
            return stays(&domain.mobility, why.to_owned());
        }
        let unit = Unit::of(&self.view.domains, &self.projected, (id, domain));
        let mut options = self.adjust(domain.place_options(), &unit, preferred);
        // An affinity by rack may let the domain move by itself.
        if unit.0.len() > 1 && choose(&self.projected, domain.needs, &options).is_none() {
            for (other, member) in &unit.0 {
                if let Some(why) = member.mobility.obstacle() {
                    let reason = format!("must move together with {}: {why}", other.name());
                    return stays(&member.mobility, reason);
                }
            }
            let all = self.adjust(unit.place_options(&self.projected), &unit, preferred);
            match place(&self.projected, unit.needs(), &all) {
                Ok(decision) => {
                    options.only = Some(decision.node);
                    options.rules = member_options(domain).rules;
                }
                Err(none) => {
                    let why = self.explain(&none, unit.needs(), &all);
                    return stays(&domain.mobility, why + &unit.companions_of(id));
                }
            }
        }
        match place(&self.projected, domain.needs, &options) {
            Ok(decision) => {
                let line = stays(&domain.mobility, String::new());
                let line = self.describe(line, domain, &decision, preferred);
                self.projected.allocate(&decision.node, domain.needs, &options);
                line
            }
            Err(none) => stays(&domain.mobility, self.explain(&none, domain.needs, &options)),
        }
    }

    /// Completes the line of a domain that has a destination.
    fn describe(
        &self,
        line: ProposedMove,
        domain: &DomainView,
        decision: &Decision,
        preferred: &[NodeId],
    ) -> ProposedMove {
        let (to, target) = (&decision.node, &self.projected.nodes[&decision.node]);
        let has_replica = domain.origin.replica_node() == Some(to);
        let how = match self.view.strategy {
            _ if has_replica => "has its replica",
            _ if domain.nodes_with_data().any(|node| node == to) => "has a base of its disks",
            _ if preferred.contains(to) => "kept together with its network",
            _ if target.load.strain_with(domain.load) > 0.0 => "least busy",
            Strategy::BestFit => "best fit",
            Strategy::Spread | Strategy::Idlest => "least allocated",
        };
        let size = self.projected.copy_size(domain, to);
        let time = size.time(self.rate, self.view.sent_share);
        let (what, expected_time) = match domain.mobility {
            Mobility::Live => {
                let from = self.view.nodes.get(self.from);
                let link = from.map_or(self.rate, |node| node.link_bytes_per_second);
                ("", time.max(live_move_time(size.bytes(), link).mul_f64(self.view.slower)))
            }
            _ if size.bytes() > 0 => ("; cold migration, disks are copied", time),
            _ if has_replica => ("; cold migration", CopySize::OVERHEAD),
            _ => ("; cold migration, no data to copy", Duration::ZERO),
        };
        let violated = match decision.violated.as_slice() {
            [] => String::new(),
            rules => format!("; soft placement rules not met: {}", rules.join(", ")),
        };
        let reason = format!(
            "{how}, {} allocated and {} busy afterwards{what}{}{}{violated}",
            percent(decision.score),
            percent(decision.level),
            domain.disks_words(target),
            snapshots_follow(domain.snapshots_to_copy(target))
        );
        let (to, destination_level) = (Some(to.clone()), decision.level);
        ProposedMove { to, reason, size, destination_level, expected_time, ..line }
    }

    /// Why no node fits, and what to do.
    fn explain(&self, none: &NoRoom, needs: Resources, options: &PlaceOptions) -> String {
        let others = none.relevant_rejections().into_iter().filter(|one| one.node != *self.from);
        let others = others.map(|one| format!("{}: {}", one.node, one.reason));
        let within = none.location.as_ref().map(|id| format!(" in locations/{id}"));
        let within = within.unwrap_or_default();
        let why = match listed(others, NODES_NAMED_MAX, "; ") {
            names if names.is_empty() => format!("there is no other node{within}"),
            names => format!("no node{within} fits ({names})"),
        };
        format!("{why}; {}", suggest_fix(&self.projected, needs, options))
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
    let is_short = |id: &NodeId, node: &NodeView| lacks(id, node, needs, choice).is_some();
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
    let missing = needs.less(node.free());
    let mut parts = Vec::new();
    if missing.memory_bytes > 0 {
        parts.push(format_size(missing.memory_bytes));
    }
    if missing.vcpus > 0 {
        parts.push(vcpus(missing.vcpus));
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

/// The duration of a live migration of `bytes` of memory and disks, without a base or a history.
pub(crate) fn live_move_time(bytes: u64, rate: u64) -> Duration {
    CopySize { memory_bytes: bytes.max(1), ..CopySize::default() }.time(rate, None)
}
