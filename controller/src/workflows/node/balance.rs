//! Relieves contended nodes, on request or by the cluster's policy.
//!
//! Automatic balancing avoids oscillation. It waits until contention has lasted, has an hourly budget
//! of moves, runs one operation at a time and pauses during drains. A domain that was migrated for
//! any reason has a cooldown before it is moved again.

use drover_proto::v1::{BalancePolicy, EventSeverity, MigrationLimits, OperationKind};
use drover_types::{DayHours, NodeId, Reason};

use super::drain::{balance_rows, summary};
use crate::model::{CLUSTER_KEY, ClusterRecord, DomainRecord, moves_many};
use crate::scheduler::{
    BalanceOptions, BalanceProposal, SOURCES_MAX, contended_nodes, plan_balance,
};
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
/// For this long after a migration, its copy still shows in the load of both nodes.
const SETTLE_MS: u64 = 60_000;
const HOUR_MS: i64 = 3_600_000;

const MOVES_PER_HOUR_DEFAULT: u32 = 6;
const COOLDOWN_DEFAULT_MS: i64 = 6 * HOUR_MS;
const GAIN_PERCENT_DEFAULT: u32 = 10;

/// The moves that would relieve the nodes that are contended now.
#[must_use]
pub fn propose_balance(cx: &Context<'_>, moves_max: usize) -> BalanceProposal {
    propose(cx, BalanceOptions { moves_max, ..BalanceOptions::default() }, 0)
}

/// Reads only the domains of the most contended nodes. Those migrated within `rest_ms` stay.
fn propose(cx: &Context<'_>, mut options: BalanceOptions, rest_ms: i64) -> BalanceProposal {
    let mut view = cx.cluster_view().into_owned();
    let contended: Vec<NodeId> = contended_nodes(&view, &options).into_iter().cloned().collect();
    let mut plan_for = |sources: &[NodeId]| {
        let rows = || sources.iter().flat_map(|node| cx.world.owned(node));
        let resting = rows().map(|row| &row.value).filter(|domain| {
            domain.moved_clock_ms != 0 && cx.clock_ms() - domain.moved_clock_ms < rest_ms
        });
        options.rests.extend(resting.map(DomainRecord::id));
        cx.world.add_domains(&mut view, cx.observed, rows());
        plan_balance(&view, sources, &options)
    };
    let (worst, others) = contended.split_at(contended.len().min(SOURCES_MAX));
    let mut plan = plan_for(worst);
    if others.is_empty() {
        return plan;
    }
    // If the worst nodes cannot be helped, the others take turns.
    if plan.moves.is_empty() {
        let turn = (cx.now.mono_ms / EVALUATION_INTERVAL_MS) as usize;
        let next = others.chunks(SOURCES_MAX).nth(turn % others.len().div_ceil(SOURCES_MAX));
        let remarks = plan.remarks;
        plan = BalanceProposal { remarks, ..plan_for(next.unwrap_or_default()) };
    }
    plan.remarks.push(format!("{} more nodes are contended", others.len()));
    plan
}

/// Starts the migrations of a proposal. Each is checked again when it begins.
///
/// # Errors
/// A balance operation is already running.
pub fn begin_balance(
    cx: &Context<'_>,
    proposal: &BalanceProposal,
    limits: &MigrationLimits,
) -> Result<AcceptedOperation, Refusal> {
    let running = cx.world.cluster.as_ref().map(|row| row.value.balance_operation.clone());
    if let Some(running) = running.filter(|running| !running.is_empty()) {
        return Err(busy(cx, CLUSTER_KEY.into(), &running));
    }
    Ok(begin(cx, proposal, limits, |cluster| cluster))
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
    let message = format!("domains to move: {}", operation.moves.len());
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
    let options = BalanceOptions {
        moves_max,
        gain_min: f64::from(or(policy.gain_percent, GAIN_PERCENT_DEFAULT)) / 100.0,
        needs_lasting: true,
        ..BalanceOptions::default()
    };
    let proposal = propose(cx, options, rest_ms);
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
