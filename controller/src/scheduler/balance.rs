//! Plans the migrations that relieve contention, and no others.
//!
//! An uneven cluster harms no guest, while every migration does. So only a node above
//! [`CONTENDED_LEVEL`] is a source, and those above [`SEVERE_LEVEL`] come first. The domain that
//! removes the most excess load for each copied byte goes to the idlest node that fits.
//!
//! The destination is not contended before the move. Afterwards it is at most at
//! [`RELIEVED_LEVEL`], or else clearly below the source's old level. Each move thus lowers the
//! higher of the two levels, and no sequence of moves can return to its start.

use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::drain::{listed, live_move_time};
use super::load::{Bottleneck, CONTENDED_LEVEL, MeasuredLoad, RELIEVED_LEVEL, percent};
use super::place::{Ceiling, PlaceOptions, Strategy, choose, place};
use super::unit::{Member, Unit, units};
use super::view::{ClusterView, NodeView, snapshots_follow};
use drover_types::{CopySize, DomainId, NodeId, format_size};

/// The number of contended nodes that one plan considers.
pub const SOURCES_MAX: usize = 16;
/// Contention lasts once it has continued this long. A burst of five minutes must not count, although
/// it takes another minute to leave the average.
const LASTING_MIN: Duration = Duration::from_secs(7 * 60);
/// Below this level guests wait little, and contention often ends by itself.
const SEVERE_LEVEL: f64 = 0.9;
/// Such contention must therefore continue this long.
const MILD_LASTING_MIN: Duration = Duration::from_secs(20 * 60);
/// Contention that has continued this long justifies a copy of any duration.
pub const LASTING_MAX: Duration = Duration::from_secs(30 * 60);
/// The cost of a migration apart from its bytes: a pause for its guest, and a part of the hourly budget.
const MOVE_COST_BYTES: f64 = 30e9;

/// Limits for a balance plan.
#[derive(Clone, Debug)]
pub struct BalanceOptions {
    /// The maximum number of moves. A group that must move together may exceed it.
    pub moves_max: usize,
    /// A destination that becomes contended must stay below the source's level by this fraction.
    pub gain_min: f64,
    /// Requires that the contention has lasted about as long as the copy will.
    pub needs_lasting: bool,
    /// Domains in their cooldown, which must not move.
    pub rests: BTreeSet<DomainId>,
}

impl Default for BalanceOptions {
    fn default() -> Self {
        Self { moves_max: 5, gain_min: 0.1, needs_lasting: false, rests: BTreeSet::new() }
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
    /// Why it moves.
    pub reason: String,
    /// The domain's memory size.
    pub memory_bytes: u64,
    /// The amount of data that the migration copies.
    pub size: CopySize,
    /// The estimated duration.
    pub expected_time: Duration,
}

/// The proposed moves, and their effect.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct BalanceProposal {
    /// In execution order.
    pub moves: Vec<BalanceMove>,
    /// Why there are no moves, or why nodes remain contended after them.
    pub remarks: Vec<String>,
    /// The standard deviation of the nodes' CPU demand, in thousandths of their cores.
    pub before: f64,
    /// The standard deviation after all moves.
    pub after: f64,
}

/// The nodes that need relief, worst first.
#[must_use]
pub fn contended_nodes<'a>(view: &'a ClusterView, options: &BalanceOptions) -> Vec<&'a NodeId> {
    let level = |node: &NodeView| node.load.busiest().1;
    let lasts = |node: &NodeView| {
        let least = if level(node) > SEVERE_LEVEL { LASTING_MIN } else { MILD_LASTING_MIN };
        !options.needs_lasting || node.load.contended_for >= least
    };
    let nodes = open_nodes(view).filter(|(_, node)| level(node) > CONTENDED_LEVEL && lasts(node));
    let mut nodes: Vec<_> = nodes.collect();
    nodes.sort_by(|(_, a), (_, b)| level(b).total_cmp(&level(a)));
    nodes.into_iter().map(|(id, _)| id).collect()
}

/// Proposes moves off `sources`, whose domains `view` must contain.
#[must_use]
pub fn plan_balance(
    view: &ClusterView,
    sources: &[NodeId],
    options: &BalanceOptions,
) -> BalanceProposal {
    let mut on_node: BTreeMap<&NodeId, Vec<Member<'_>>> = BTreeMap::new();
    for member in view.domains.iter().filter(|(_, domain)| domain.origin.live) {
        member.1.node.iter().for_each(|node| on_node.entry(node).or_default().push(member));
    }
    let source = |id| Source::new(view, id, &on_node.remove(id).unwrap_or_default());
    let mut sources: Vec<_> = sources.iter().map(source).collect();
    let mut projected = view.projection();
    let mut plan = BalanceProposal { before: deviation(view), ..BalanceProposal::default() };
    loop {
        let level = |source: &Source<'_>| projected.nodes[source.id].load.busiest().1;
        sources.retain(|source| level(source) > CONTENDED_LEVEL);
        let priority = |source: &Source<'_>| (level(source) > SEVERE_LEVEL, source.worth);
        sources.sort_by(|a, b| priority(a).partial_cmp(&priority(b)).unwrap_or(Ordering::Equal));
        let Some(mut source) = sources.pop() else { break };
        if plan.moves.len() >= options.moves_max {
            let state = state(source.id, &projected.nodes[source.id]);
            plan.remarks.push(format!("{state} after these migrations, which is still contended"));
            continue;
        }
        match source.best_move(&projected, options) {
            Ok((worth, index, to)) => {
                source.worth = worth;
                if sources.last().is_none_or(|next| priority(next) <= priority(&source)) {
                    let unit = source.units.swap_remove(index);
                    plan.moves.extend(make_move(&mut projected, &unit, source.id, &to));
                }
                sources.push(source);
            }
            Err(why) => plan.remarks.push(why),
        }
    }
    plan.after = deviation(&projected);
    plan.remarks.extend(general_remarks(view));
    plan
}

/// A contended node.
struct Source<'a> {
    id: &'a NodeId,
    /// Its running domains that the plan has not moved.
    units: Vec<Unit<'a>>,
    /// The sum of their loads.
    total: MeasuredLoad,
    /// The worth of its best move when it was last examined. Other moves rarely raise that, so only
    /// the most promising source is examined again.
    worth: f64,
}

/// Why a unit stays on a contended node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Obstacle {
    NoDestination,
    TooBusy,
    Immovable,
    StaticSubnets,
    Cooldown,
    NotLasting,
    TooIdle,
}

impl Obstacle {
    fn words(self) -> &'static str {
        match self {
            Self::NoDestination => "no suitable node has capacity",
            Self::TooBusy => "every other node would become too busy",
            Self::Immovable => "cannot be migrated now",
            Self::StaticSubnets => "must stay with the subnets of a STATIC network",
            Self::Cooldown => "migrated recently",
            Self::NotLasting => "the copy would take longer than the contention has lasted",
            Self::TooIdle => "too idle to make a difference",
        }
    }
}

impl<'a> Source<'a> {
    fn new(view: &'a ClusterView, id: &'a NodeId, running: &[Member<'a>]) -> Self {
        Self { id, units: units(view, running), total: load_of(running), worth: f64::INFINITY }
    }

    /// The worth of the best move, the index of its unit and its destination; or why no move helps.
    fn best_move(
        &self,
        projected: &ClusterView,
        options: &BalanceOptions,
    ) -> Result<(f64, usize, NodeId), String> {
        let node = &projected.nodes[self.id];
        let (resource, level) = node.load.busiest();
        let excess = level - RELIEVED_LEVEL;
        let ceiling = Ceiling(RELIEVED_LEVEL.max(level * (1.0 - options.gain_min)));
        let mean = node.load.share(resource, self.total.low(resource)) / self.units.len() as f64;
        let mut obstacles: BTreeMap<Obstacle, Vec<&Unit<'_>>> = BTreeMap::new();
        let mut candidates = Vec::new();
        for (index, unit) in self.units.iter().enumerate() {
            let relief = node.load.share(resource, load_of(&unit.0).low(resource));
            let is_idle = relief <= (mean / 2.0).min(excess / 4.0);
            match obstacle(unit, node, options).or_else(|| is_idle.then_some(Obstacle::TooIdle)) {
                Some(obstacle) => obstacles.entry(obstacle).or_default().push(unit),
                None => {
                    let cost = bytes_to_copy(unit) as f64 + MOVE_COST_BYTES;
                    candidates.push((relief.min(excess) / cost, index, unit));
                }
            }
        }
        candidates.sort_by(|a, b| b.0.total_cmp(&a.0));
        // In a busy cluster these are few. A cordon is among the reasons that `place` gives.
        let calm = projected.nodes.values().filter(|node| node.ready).map(|node| &node.load);
        let calm: Vec<_> = calm.filter(|load| ceiling.admits(load, Default::default())).collect();
        let placement = |unit: &Unit<'_>| PlaceOptions {
            strategy: Some(Strategy::Idlest),
            ceiling: Some(ceiling),
            ..unit.place_options(projected)
        };
        for (worth, index, unit) in candidates {
            let load = load_of(&unit.0);
            let obstacle = if !calm.iter().any(|node| ceiling.admits(node, load)) {
                Obstacle::TooBusy
            } else if let Some((to, _)) = choose(projected, unit.needs(), &placement(unit)) {
                return Ok((worth, index, to.clone()));
            } else {
                Obstacle::NoDestination
            };
            obstacles.entry(obstacle).or_default().push(unit);
        }
        let describe = |(obstacle, units): (Obstacle, Vec<&Unit<'_>>)| {
            let members = || units.iter().flat_map(|unit| &unit.0);
            let example = match obstacle {
                Obstacle::NoDestination => {
                    let refusal = place(projected, units[0].needs(), &placement(units[0])).err();
                    let others = refusal.into_iter().flat_map(|refusal| refusal.rejected);
                    let others = others.filter(|one| one.node != *self.id);
                    listed(others.map(|one| format!("{}: {}", one.node, one.reason)), 2, "; ")
                }
                Obstacle::Immovable => {
                    let mut reasons = members().filter_map(|one| one.1.mobility.obstacle());
                    reasons.next().unwrap_or_default().to_owned()
                }
                _ => String::new(),
            };
            let names = listed(members().map(|(id, _)| id.to_string()), 2, ", ");
            let example = if example.is_empty() { example } else { format!(" ({example})") };
            format!("{names}: {}{example}", obstacle.words())
        };
        let reasons: Vec<_> = obstacles.into_iter().map(describe).collect();
        let reasons =
            if reasons.is_empty() { "It runs no domain".into() } else { reasons.join(". ") };
        Err(format!("{}, but no migration would help. {reasons}", state(self.id, node)))
    }
}

/// The obstacle that keeps a unit on its node, whatever the destination.
fn obstacle(unit: &Unit<'_>, node: &NodeView, options: &BalanceOptions) -> Option<Obstacle> {
    let domains = || unit.0.iter().map(|(_, domain)| domain);
    let copy_time = live_move_time(bytes_to_copy(unit), node.link_bytes_per_second);
    Some(if !domains().all(|domain| domain.is_movable()) {
        Obstacle::Immovable
    } else if domains().flat_map(|domain| &domain.subnets).any(|subnets| !subnets.follow) {
        Obstacle::StaticSubnets
    } else if unit.0.iter().any(|(id, _)| options.rests.contains(*id)) {
        Obstacle::Cooldown
    } else if options.needs_lasting && node.load.contended_for < copy_time.min(LASTING_MAX) {
        Obstacle::NotLasting
    } else {
        return None;
    })
}

fn load_of(members: &[Member<'_>]) -> MeasuredLoad {
    let mut sum = MeasuredLoad::default();
    members.iter().for_each(|(_, domain)| sum += domain.load);
    sum
}

/// The memory, and the data that is neither in a shared pool nor in a current replica.
pub(super) fn bytes_to_copy(unit: &Unit<'_>) -> u64 {
    let of = |(_, domain): &Member<'_>| {
        let replica = domain.origin.replica.as_ref().filter(|replica| replica.current.is_some());
        let is_copied = |pool: &String| {
            domain.origin.uid(pool).is_empty() && replica.is_none_or(|one| one.pool != *pool)
        };
        let data = domain.data.iter().filter(|(pool, _)| is_copied(pool));
        domain.needs.memory_bytes + data.map(|(_, bytes)| bytes).sum::<u64>()
    };
    unit.0.iter().map(of).sum()
}

/// Records the move in `projected`, and explains it.
fn make_move(
    projected: &mut ClusterView,
    unit: &Unit<'_>,
    from: &NodeId,
    to: &NodeId,
) -> Vec<BalanceMove> {
    let (resource, _) = projected.nodes[from].load.busiest();
    let level = |view: &ClusterView, id| percent(view.nodes[id].load.level(resource));
    let (source, before) = (state(from, &projected.nodes[from]), level(projected, to));
    unit.allocate(projected, to);
    let (lowered, raised) = (level(projected, from), level(projected, to));
    let effect =
        format!("{source}: this lowers it to {lowered}, and raises {to} from {before} to {raised}");
    moves_of(projected, unit, (from, to), &effect)
}

/// One move for each member of a unit.
pub(super) fn moves_of(
    view: &ClusterView,
    unit: &Unit<'_>,
    (from, to): (&NodeId, &NodeId),
    effect: &str,
) -> Vec<BalanceMove> {
    let target = &view.nodes[to];
    let line = |&(id, domain): &Member<'_>| {
        let size = view.copy_size(domain, to);
        BalanceMove {
            domain: id.clone(),
            from: from.clone(),
            to: to.clone(),
            reason: format!(
                "{effect}; copies {}{}{}{}",
                format_size(size.bytes() >> 20 << 20),
                domain.disks_words(target),
                snapshots_follow(domain.snapshots_to_copy(target)),
                unit.companions_of(id)
            ),
            memory_bytes: domain.needs.memory_bytes,
            size,
            expected_time: size.time(view.nodes[from].link_bytes_per_second, view.sent_share),
        }
    };
    unit.0.iter().map(line).collect()
}

/// "host1 is at 104 % of its CPU".
fn state(id: &NodeId, node: &NodeView) -> String {
    let (resource, level) = node.load.busiest();
    format!("{id} is at {} of its {}", percent(level), resource.name())
}

/// Remarks on a cluster without contention, and on pressure that migrations do not address.
fn general_remarks(view: &ClusterView) -> Vec<String> {
    let level = |node: &NodeView| node.load.busiest().1;
    let busiest = open_nodes(view).min_by(|(_, a), (_, b)| level(b).total_cmp(&level(a)));
    let calm = busiest.filter(|(_, node)| level(node) <= CONTENDED_LEVEL).map(|(id, node)| {
        let (limit, state) = (percent(CONTENDED_LEVEL), state(id, node));
        format!("no schedulable node is above {limit} of its CPU or uplink. The busiest: {state}")
    });
    let stalled = open_nodes(view).filter_map(|(id, node)| {
        let resource = node.load.stalls_on?;
        Some(format!(
            "{id} has {resource} pressure. It gets no domains from balancing, which cannot tell \
             which of its own cause the pressure"
        ))
    });
    let closed = view.nodes.iter().filter(|(_, node)| {
        node.ready && (node.cordoned || node.draining) && level(node) > CONTENDED_LEVEL
    });
    let closed = closed.map(|(id, node)| format!("{}, but it is cordoned", state(id, node)));
    calm.into_iter().chain(closed.chain(stalled).take(SOURCES_MAX)).collect()
}

/// The nodes that take part. An operator is working on the others.
fn open_nodes(view: &ClusterView) -> impl Iterator<Item = (&NodeId, &NodeView)> {
    view.nodes
        .iter()
        .filter(|(_, node)| node.ready && !(node.cordoned || node.draining || node.impaired))
}

fn deviation(view: &ClusterView) -> f64 {
    let levels = open_nodes(view).map(|(_, node)| node.load.level(Bottleneck::Cpu) * 1000.0);
    let levels: Vec<f64> = levels.collect();
    let count = levels.len().max(1) as f64;
    let mean = levels.iter().sum::<f64>() / count;
    (levels.iter().map(|level| (level - mean).powi(2)).sum::<f64>() / count).sqrt()
}
