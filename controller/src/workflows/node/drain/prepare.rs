//! Prepares a node's maintenance: copies its domains' disks to their planned destinations.
//!
//! The operation has a drain's plan, but each line only lets the destination update its bases
//! (`migration/bases.rs`). It holds no domain, so customers notice nothing. A line is skipped if its
//! domain migrates, is deleted or changes its tenant meanwhile.

use std::collections::BTreeSet;

use drover_proto::agent::v1::CopyCounters;
use drover_proto::v1::{BaseOrigin, MoveState, OperationKind, OperationState, PlannedMove};
use drover_types::{CopySize, DomainId, NodeId, Reason};

use super::lines::{fits, is, planned};
use crate::model::bases::base_on;
use crate::model::{AgentFeature, DomainRecord, MoveRecord, Observed, OperationRecord};
use crate::scheduler::{DrainOptions, ProposedMove, plan_drain};
use crate::store::{Txn, Versioned};
use crate::workflows::base::checks::{busy, known_node};
use crate::workflows::base::context::{Context, MovesStep, Step};
use crate::workflows::base::deadline;
use crate::workflows::base::operation::{
    AcceptedOperation, FILL_WAIT_MS, end, error, is_overdue, new_operation, set_deadline,
};
use crate::workflows::base::refusal::Refusal;
use crate::workflows::base::time::{duration, ms, timestamp};
use crate::workflows::migration::bases;

/// With a second copy, one uses the link while the other compares or starts.
const COPIES_AT_ONCE: usize = 2;

/// Starts copying the disks of the node's domains.
///
/// # Errors
/// The node does not exist, is being prepared or drained, or its agent is too old or unreachable.
pub fn begin(cx: &Context<'_>, id: &NodeId) -> Result<AcceptedOperation, Refusal> {
    let row = known_node(cx, id)?;
    let refuse =
        |reason, why| Refusal::precondition(id.name(), reason, format!("{} {why}", id.name()));
    let mut active = cx.world.operations.values().map(|row| &row.value);
    let prepares = |one: &&OperationRecord| {
        one.kind() == OperationKind::PrepareMaintenance && one.target == id.name()
    };
    let running = active.find(prepares).map_or(&row.value.drain_operation, |one| &one.id);
    if !running.is_empty() {
        return Err(busy(cx, id.name(), running));
    }
    if cx.is_lost(id.as_str()) {
        return Err(refuse(Reason::NodeLost, "is unreachable".into()));
    }
    if let Some(why) = AgentFeature::Bases.missing_on(&row.value) {
        return Err(refuse(Reason::AgentTooOld, why));
    }
    let mut operation =
        new_operation(cx, OperationKind::PrepareMaintenance, id.name(), FILL_WAIT_MS);
    // Unlike a migration, a copy need not wait for the end of a customer's operation.
    let mut domains = Vec::from_iter(cx.world.owned(id).cloned());
    domains.iter_mut().for_each(|row| row.value.operation.clear());
    let view = cx.cluster_view_with(domains.iter());
    let plan = plan_drain(&view, id, &DrainOptions::default());
    let rate =
        view.nodes.get(id).map_or(1, |node| node.link_bytes_per_second) / COPIES_AT_ONCE as u64;
    for line in plan.moves {
        let size = CopySize { memory_bytes: 0, ..line.size };
        let expected_time = size.time(rate, view.sent_share);
        operation.moves.extend(first_line(cx, id, ProposedMove { size, expected_time, ..line }));
    }
    operation.status_message = summary(&operation.moves);
    if !fits(&mut operation) {
        let why = "has too many domains for one plan: migrate some of them first";
        return Err(refuse(Reason::TooManyDomains, why.into()));
    }
    // Writing the node's row keeps a concurrent request from starting a second operation.
    let txn = Txn::new().term_is(cx.term).unchanged(row).put(&row.value).put(&operation);
    Ok(AcceptedOperation { txn, operation })
}

/// The line of a domain that has disks to copy.
fn first_line(cx: &Context<'_>, from: &NodeId, proposed: ProposedMove) -> Option<MoveRecord> {
    let domain = &cx.world.domains.get(&proposed.domain)?.value;
    let to = proposed.to.as_ref().unwrap_or(from).as_str();
    cx.world.based_disks(domain, to).next()?;
    let mut row = planned(&proposed, from);
    let line = row.r#move.as_mut()?;
    if proposed.to.is_none() {
        // A domain that is being created, stopped or migrated needs no action by the operator.
        line.set_state(if proposed.is_blocked() { MoveState::Blocked } else { MoveState::Skipped });
        line.expected_time = Some(duration(ms(proposed.expected_time)));
    } else if !cx.world.supports(to, AgentFeature::Bases) {
        line.set_state(MoveState::Failed);
        line.error = format!("nodes/{to} {}", AgentFeature::Bases.missing());
    }
    Some(row)
}

/// Records the copies that have ended, and starts the next ones.
pub(super) fn step(cx: &Context<'_>, row: &Versioned<OperationRecord>) -> Option<MovesStep> {
    let mut operation = row.value.clone();
    let is_ending = operation.cancel_requested || is_overdue(&operation, cx.now, 0);
    let mut pass = Pass { cx, id: &row.value.id, txn: Txn::new(), claimed: BTreeSet::new() };
    // A destination runs one update at a time, so a second one waits there.
    let mut destinations = Vec::new();
    for line in lines(&mut operation, MoveState::Moving) {
        pass.follow(line, is_ending);
        destinations.extend((line.state() == MoveState::Moving).then(|| line.to_node.clone()));
    }
    let mut planned =
        Vec::from_iter(lines(&mut operation, MoveState::Planned).filter(|_| !is_ending));
    while destinations.len() < COPIES_AT_ONCE && !planned.is_empty() {
        let idle = planned.iter().position(|line| !destinations.contains(&line.to_node));
        let line = planned.remove(idle.unwrap_or(0));
        pass.start(line);
        destinations.extend((line.state() == MoveState::Moving).then(|| line.to_node.clone()));
    }
    if !pass.claimed.is_empty() && !is_ending {
        set_deadline(cx, &mut operation, FILL_WAIT_MS);
    }
    for node in destinations.iter().filter_map(|name| NodeId::in_name(name)) {
        deadline::follow_bases(cx, &mut operation, node);
    }
    operation.status_message = summary(&operation.moves);
    if destinations.is_empty() {
        conclude(cx, &mut operation, is_ending);
    }
    fits(&mut operation);
    if operation == row.value {
        return None;
    }
    operation.update_time = Some(timestamp(cx.now.wall_ms));
    let txn = pass.txn.term_is(cx.term).unchanged(row).put(&operation);
    Some(MovesStep { step: Step { subject: operation.target, txn }, claimed: pass.claimed })
}

fn lines(
    operation: &mut OperationRecord,
    state: MoveState,
) -> impl Iterator<Item = &mut PlannedMove> {
    let all = operation.moves.iter_mut().filter_map(|row| row.r#move.as_mut());
    all.filter(move |line| line.state() == state)
}

fn conclude(cx: &Context<'_>, operation: &mut OperationRecord, is_ending: bool) {
    let is_left = |row: &&MoveRecord| is(row, MoveState::Failed) || is(row, MoveState::Blocked);
    let left = operation.moves.iter().filter(is_left).count();
    let what = summary(&operation.moves);
    let (state, why) = if operation.cancel_requested {
        (
            OperationState::Cancelled,
            error(Reason::Cancelled, format!("cancelled on request; {what}")),
        )
    } else if is_ending {
        let message = format!("no copy has advanced for an hour; {what}");
        (OperationState::Failed, error(Reason::DeadlineExceeded, message))
    } else if left > 0 {
        let message = format!("{what}; a drain copies the other disks in full");
        (OperationState::Failed, error(Reason::MovesFailed, message))
    } else {
        end(operation, OperationState::Succeeded, None, cx.now);
        operation.status_message = what;
        return;
    };
    end(operation, state, Some(why), cx.now);
}

fn summary(moves: &[MoveRecord]) -> String {
    super::summary(moves).replace("moved", "copied").replace("moving", "copying")
}

/// The sum of the counters of a node's updates of these volumes' bases.
#[must_use]
pub fn counters<'a>(
    observed: &Observed,
    node: &str,
    volume_uids: impl Iterator<Item = &'a String>,
) -> CopyCounters {
    bases::total(volume_uids.filter_map(|uid| observed.base(node, uid)?.copy))
}

struct Pass<'a> {
    cx: &'a Context<'a>,
    /// The operation's id.
    id: &'a str,
    txn: Txn,
    claimed: BTreeSet<DomainId>,
}

impl<'a> Pass<'a> {
    /// The line's domain, unless it has left its node or is about to. Then the line is skipped.
    fn domain(&self, line: &mut PlannedMove) -> Option<&'a Versioned<DomainRecord>> {
        let row = self.cx.world.domains.get(&DomainId::from_name(&line.domain).ok()?);
        let stays = |row: &&Versioned<DomainRecord>| {
            row.value.node_id().name() == line.from_node && row.value.migration.is_none()
        };
        let row = row.filter(stays);
        if row.is_none() {
            skip(line, "the domain was migrated or deleted");
        }
        row
    }

    fn write(&mut self, row: &Versioned<DomainRecord>, change: impl FnOnce(&mut DomainRecord)) {
        let mut domain = row.value.clone();
        change(&mut domain);
        self.txn = std::mem::take(&mut self.txn).unchanged(row).put(&domain);
        self.claimed.insert(domain.id());
    }

    fn start(&mut self, line: &mut PlannedMove) {
        let (cx, id) = (self.cx, self.id);
        let Some(row) = self.domain(line) else { return };
        let to = NodeId::bare(&line.to_node).to_owned();
        if let Some(why) = unreachable(cx, line) {
            return fail(line, why);
        }
        self.write(row, |domain| {
            id.clone_into(&mut bases::allow(cx, domain, &to, BaseOrigin::Partial).operation)
        });
        line.set_state(MoveState::Moving);
    }

    fn follow(&mut self, line: &mut PlannedMove, is_ending: bool) {
        let (cx, id) = (self.cx, self.id);
        let Some(row) = self.domain(line) else { return };
        let to = NodeId::bare(&line.to_node).to_owned();
        if base_on(&row.value, &to).is_none_or(|base| base.operation != id) {
            return skip(line, "the domain was migrated or transferred");
        }
        let disks = || cx.world.based_disks(&row.value, &to).map(|volume| &volume.uid);
        let ended =
            || disks().map(|uid| cx.observed.base(&to, uid).filter(|seen| seen.ended_update == id));
        let failure = ended().flatten().find(|seen| !seen.error.is_empty());
        if let Some(why) = failure.map(|seen| format!("nodes/{to}: {}", seen.error)) {
            fail(line, why);
        } else if ended().all(|seen| seen.is_some()) {
            let copy = counters(cx.observed, &to, disks());
            line.copied_bytes = copy.sent_bytes;
            line.saved_bytes = copy.reused_bytes.saturating_add(copy.compression_saved_bytes);
            line.progress_percent = 100;
            line.set_state(MoveState::Moved);
        } else if let Some(why) = unreachable(cx, line) {
            fail(line, why);
        } else if is_ending {
            skip(line, "the operation has ended");
        } else {
            return;
        }
        let origin = if line.state() == MoveState::Moved {
            BaseOrigin::Prepared
        } else {
            BaseOrigin::Partial
        };
        self.write(row, |domain| bases::allow(cx, domain, &to, origin).operation.clear());
    }
}

fn unreachable(cx: &Context<'_>, line: &PlannedMove) -> Option<String> {
    let lost =
        [&line.from_node, &line.to_node].into_iter().find(|name| cx.is_lost(NodeId::bare(name)));
    lost.map(|name| format!("{name} is unreachable"))
}

fn skip(line: &mut PlannedMove, why: &str) {
    line.set_state(MoveState::Skipped);
    why.clone_into(&mut line.reason);
}

fn fail(line: &mut PlannedMove, why: String) {
    line.set_state(MoveState::Failed);
    line.error = why;
}
