//! Balances measured CPU load between nodes, on request or by the cluster's policy.
//!
//! Automatic balancing avoids oscillation. It uses load smoothed over minutes, has an hourly budget
//! of moves, runs one operation at a time and pauses during drains. A domain that was migrated for
//! any reason has a cooldown before it is moved again.

use std::collections::{BTreeMap, BTreeSet};

use drover_proto::v1::{BalancePolicy, EventSeverity, MigrationLimits, OperationKind};
use drover_types::{DayHours, DomainId, NodeId, Reason};

use super::drain::{balance_rows, summary};
use crate::model::{CLUSTER_KEY, ClusterRecord, moves_many};
use crate::scheduler::{BalanceOptions, BalanceProposal, SOURCES_MAX, plan_balance};
use crate::store::Txn;
use crate::workflows::base::checks::busy;
use crate::workflows::base::context::{Context, Step};
use crate::workflows::base::operation::{AcceptedOperation, new_operation};
use crate::workflows::base::refusal::Refusal;

/// How long a balance may take, unless a migration is still advancing.
const BALANCE_WAIT_MS: i64 = 60 * 60_000;
/// The interval between evaluations of the policy.
const EVALUATION_INTERVAL_MS: u64 = 10_000;
/// The policy is evaluated in this window at the start of each interval: a few leader ticks.
const EVALUATION_WINDOW_MS: u64 = 600;
/// The minimum period for a reliable load measurement.
const MEASURED_MS_MIN: u64 = 2 * 60_000;
/// For this long after a migration, the domain's load may still be attributed to the source instead
/// of the destination.
const SETTLE_MS: u64 = 30_000;
/// The locations share the budget of busy nodes, but each has at least this many considered.
const SOURCES_PER_LOCATION_MIN: usize = 4;
const HOUR_MS: i64 = 3_600_000;

const MOVES_PER_HOUR_DEFAULT: u32 = 6;
const COOLDOWN_DEFAULT_MS: i64 = 6 * HOUR_MS;
const GAIN_PERCENT_DEFAULT: u32 = 10;

/// The moves that would even out the load as it is now.
#[must_use]
pub fn propose_balance(cx: &Context<'_>, moves_max: usize) -> BalanceProposal {
    let options = BalanceOptions { moves_max, ..BalanceOptions::default() };
    let load = |node: &NodeId, uid: &str| {
        let usage = cx.observed.domain(node.as_str(), uid).and_then(|reported| reported.usage);
        usage.map_or(0, |usage| usage.cpu_millicores)
    };
    propose(cx, options, load)
}

/// Considers only the domains of the busiest nodes, because no others would be moved.
fn propose(
    cx: &Context<'_>,
    options: BalanceOptions,
    load: impl Fn(&NodeId, &str) -> u32,
) -> BalanceProposal {
    let mut loads: BTreeMap<NodeId, u64> = BTreeMap::new();
    for (node, seen) in &cx.observed.nodes {
        let sum = seen.domains.keys().map(|uid| u64::from(load(node, uid))).sum();
        loads.insert(node.clone(), sum);
    }
    let share = |node: &NodeId| {
        let vcpus =
            cx.node(node.as_str()).and_then(|row| row.value.capacity).map_or(0, |c| c.vcpus);
        loads.get(node).copied().unwrap_or(0) / u64::from(vcpus.max(1))
    };
    let mut by_location: BTreeMap<Option<&str>, Vec<(u64, &NodeId)>> = BTreeMap::new();
    for node in loads.keys() {
        let row = cx.world.nodes.get(node);
        let location = row.and_then(|row| cx.world.sales.location_of(&row.value));
        by_location.entry(location).or_default().push((share(node), node));
    }
    let sources = (SOURCES_MAX / by_location.len().max(1)).max(SOURCES_PER_LOCATION_MIN);
    let busiest = by_location.into_values().flat_map(|mut nodes| {
        nodes.sort_unstable_by(|a, b| b.cmp(a));
        nodes.into_iter().take(sources).map(|(_, node)| node)
    });
    let mut view = cx.cluster_view_with(busiest.flat_map(|node| cx.world.owned(node)));
    for (id, domain) in &mut view.domains {
        let row = cx.world.domains.get(id);
        if let (Some(row), Some(node)) = (row, &domain.node) {
            domain.cpu_millicores = load(node, &row.value.uid);
        }
    }
    let locations = cx.world.sales.locations.keys().cloned().collect();
    plan_balance(&view, &loads, &BalanceOptions { locations, ..options })
}

/// Starts the migrations that [`propose_balance`] proposes.
///
/// # Errors
/// A balance operation is already running.
pub fn begin_balance(
    cx: &Context<'_>,
    moves_max: usize,
    limits: &MigrationLimits,
) -> Result<AcceptedOperation, Refusal> {
    let running = cx.world.cluster.as_ref().map(|row| row.value.balance_operation.clone());
    if let Some(running) = running.filter(|running| !running.is_empty()) {
        return Err(busy(cx, CLUSTER_KEY.into(), &running));
    }
    Ok(begin(cx, &propose_balance(cx, moves_max), limits, |cluster| cluster))
}

pub(super) fn begin(
    cx: &Context<'_>,
    proposal: &BalanceProposal,
    limits: &MigrationLimits,
    note: impl FnOnce(ClusterRecord) -> ClusterRecord,
) -> AcceptedOperation {
    let stored = cx.world.cluster.as_ref();
    let mut operation =
        new_operation(cx, OperationKind::BalanceCluster, CLUSTER_KEY.into(), BALANCE_WAIT_MS);
    operation.follows_progress = true;
    operation.limits = Some(*limits);
    operation.moves = balance_rows(proposal);
    operation.status_message = summary(&operation.moves);
    let mut cluster = note(stored.map(|row| row.value.clone()).unwrap_or_default());
    cluster.balance_operation.clone_from(&operation.id);
    let message = format!("{} domains to move", operation.moves.len());
    let event = cx.event(EventSeverity::Info, CLUSTER_KEY.into(), Reason::BalanceStarted, message);
    let txn = Txn::new().term_is(cx.term).put(&cluster).put(&operation).put(&event);
    let txn = match stored {
        Some(row) => txn.unchanged(row),
        None => txn.absent::<ClusterRecord>(CLUSTER_KEY),
    };
    AcceptedOperation { txn, operation }
}

/// Whether it is time to evaluate the nodes' load.
pub(super) fn is_due(cx: &Context<'_>) -> bool {
    cx.now.mono_ms % EVALUATION_INTERVAL_MS < EVALUATION_WINDOW_MS
}

/// Starts a balance operation when the policy calls for one.
pub(crate) fn step(cx: &Context<'_>) -> Option<Step> {
    if !is_due(cx) {
        return None;
    }
    let cluster = &cx.world.cluster.as_ref()?.value;
    let policy = cluster.policy.as_ref()?.balance.as_ref().filter(|policy| policy.enabled)?;
    let is_busy = cx.world.operations.values().any(|row| moves_many(&row.value));
    if is_busy || !cluster.balance_operation.is_empty() || is_quiet(policy, cx.now.wall_ms) {
        return None;
    }
    let now = cx.clock_ms();
    let recent: Vec<i64> =
        cluster.balance_moves_clock_ms.iter().copied().filter(|at| now - at < HOUR_MS).collect();
    let per_hour = or(policy.moves_per_hour, MOVES_PER_HOUR_DEFAULT) as usize;
    let moves_max = per_hour.saturating_sub(recent.len()).min(or(policy.moves_at_once, 1) as usize);
    if moves_max == 0 {
        return None;
    }
    if cx.world.last_move_end_ms().is_some_and(|end| end.abs_diff(cx.now.wall_ms) < SETTLE_MS) {
        return None;
    }
    let rest_ms = policy.rest.as_ref().map_or(COOLDOWN_DEFAULT_MS, |rest| rest.seconds * 1000);
    let rests = cx.world.domains.iter().filter(|(_, row)| {
        let moved = row.value.moved_clock_ms;
        moved != 0 && now - moved < rest_ms
    });
    let rests: BTreeSet<DomainId> = rests.map(|(id, _)| id.clone()).collect();
    let options = BalanceOptions {
        moves_max,
        gain_min: f64::from(or(policy.gain_percent, GAIN_PERCENT_DEFAULT)) / 100.0,
        rests,
        ..BalanceOptions::default()
    };
    let is_measured = |node: &NodeId| {
        cx.observed.nodes.get(node).is_some_and(|seen| seen.measured_ms() >= MEASURED_MS_MIN)
    };
    if !cx.world.nodes.keys().filter(|id| !cx.is_lost(id.as_str())).all(is_measured) {
        return None;
    }
    let load = |node: &NodeId, uid: &str| {
        cx.observed.nodes.get(node).map_or(0, |seen| seen.smooth_millicores(uid))
    };
    let proposal = propose(cx, options, load);
    if proposal.moves.is_empty() {
        return None;
    }
    let count = proposal.moves.len();
    let note = |cluster| ClusterRecord {
        balance_moves_clock_ms: recent.into_iter().chain(std::iter::repeat_n(now, count)).collect(),
        ..cluster
    };
    let accepted = begin(cx, &proposal, &MigrationLimits::default(), note);
    Some(Step { subject: CLUSTER_KEY.into(), txn: accepted.txn })
}

fn or(given: u32, default: u32) -> u32 {
    if given == 0 { default } else { given }
}

fn is_quiet(policy: &BalancePolicy, wall_ms: i64) -> bool {
    let minute = wall_ms.div_euclid(60_000).rem_euclid(24 * 60);
    policy.quiet_hours.parse().is_ok_and(|hours: DayHours| hours.contains(minute))
}
