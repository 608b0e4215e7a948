//! The lines of a drain's or a balance's plan.

use drover_proto::v1::{MoveState, PlannedMove};
use drover_types::NodeId;
use prost::Message;

use crate::model::{DomainRecord, MoveRecord, OperationRecord, needs};
use crate::scheduler::{
    BalanceMove, BalanceProposal, ClusterView, DrainProposal, ProposedMove, parallel_moves,
};
use crate::store::TXN_BYTES_ENOUGH;
use crate::workflows::base::refusal::cut;
use crate::workflows::base::time::{duration, ms};

/// The length of a reason in a very large plan.
const REASON_BYTES_MIN: usize = 100;

/// Truncates the reasons in a large plan, to keep the operation's row well below the transaction
/// size limit. Returns false if the row is still too large.
pub(super) fn fits(operation: &mut OperationRecord) -> bool {
    if operation.encoded_len() > TXN_BYTES_ENOUGH {
        for line in operation.moves.iter_mut().filter_map(|row| row.r#move.as_mut()) {
            line.reason = cut(&line.reason, REASON_BYTES_MIN);
            line.error = cut(&line.error, REASON_BYTES_MIN);
        }
    }
    operation.encoded_len() <= TXN_BYTES_ENOUGH
}

/// Whether two plans differ only in what replanning changes with every measurement: the destinations,
/// reasons and estimates of moves that have not started.
pub(super) fn differ_in_details_only(stored: &[MoveRecord], new: &[MoveRecord]) -> bool {
    let outline = |row: &MoveRecord| {
        let mut row = row.clone();
        let is_open = is(&row, MoveState::Planned) || is(&row, MoveState::Blocked);
        if let Some(line) = row.r#move.as_mut().filter(|_| is_open) {
            line.to_node = if line.to_node.is_empty() { String::new() } else { "some".into() };
            (line.reason, line.expected_time) = (String::new(), None);
            (line.copied_bytes, line.saved_bytes) = (0, 0);
        }
        row
    };
    stored.iter().map(outline).eq(new.iter().map(outline))
}

pub(super) fn rows(proposal: &DrainProposal, node: &NodeId) -> Vec<MoveRecord> {
    proposal.moves.iter().map(|line| planned(line, node)).collect()
}

pub(super) fn planned(line: &ProposedMove, from: &NodeId) -> MoveRecord {
    MoveRecord { r#move: Some(planned_move(line, from)), ..MoveRecord::default() }
}

/// A line of a drain's plan, as the API shows it.
#[must_use]
pub fn planned_move(line: &ProposedMove, from: &NodeId) -> PlannedMove {
    let state = if line.is_blocked() { MoveState::Blocked } else { MoveState::Planned };
    PlannedMove {
        domain: line.domain.name(),
        from_node: from.name(),
        to_node: line.to.as_ref().map(NodeId::name).unwrap_or_default(),
        reason: line.reason.clone(),
        state: state.into(),
        memory_bytes: line.memory_bytes,
        expected_time: Some(duration(ms(line.expected_time))),
        copied_bytes: line.size.bytes(),
        saved_bytes: line.size.saved_bytes(),
        ..PlannedMove::default()
    }
}

/// The move that migrates a domain back after maintenance.
pub(super) fn return_move(view: &ClusterView, domain: &DomainRecord, to: &NodeId) -> MoveRecord {
    let size = view.domains.get(&domain.id()).map(|seen| view.copy_size(seen, to));
    let size = size.unwrap_or_default();
    let rate =
        view.nodes.get(to).map(|to| to.link_bytes_per_second / u64::from(parallel_moves(to)));
    let line = PlannedMove {
        expected_time: rate.map(|rate| duration(ms(size.time(rate, view.sent_share)))),
        copied_bytes: size.bytes(),
        saved_bytes: size.saved_bytes(),
        domain: domain.name(),
        from_node: domain.node_id().name(),
        to_node: to.name(),
        reason: "migrating back after maintenance".into(),
        state: MoveState::Planned.into(),
        memory_bytes: needs(domain).memory_bytes,
        ..PlannedMove::default()
    };
    MoveRecord { r#move: Some(line), ..MoveRecord::default() }
}

pub(crate) fn balance_rows(proposal: &BalanceProposal) -> Vec<MoveRecord> {
    let lines = proposal.moves.iter().map(balance_move);
    lines.map(|line| MoveRecord { r#move: Some(line), ..MoveRecord::default() }).collect()
}

/// A line of a balance, as the API shows it.
#[must_use]
pub fn balance_move(line: &BalanceMove) -> PlannedMove {
    PlannedMove {
        domain: line.domain.name(),
        from_node: line.from.name(),
        to_node: line.to.name(),
        reason: line.reason.clone(),
        state: MoveState::Planned.into(),
        memory_bytes: line.memory_bytes,
        expected_time: Some(duration(ms(line.expected_time))),
        copied_bytes: line.size.bytes(),
        saved_bytes: line.size.saved_bytes(),
        ..PlannedMove::default()
    }
}

/// "2 of 6 moved, 2 moving, 1 blocked".
pub(crate) fn summary(moves: &[MoveRecord]) -> String {
    let count = |state| moves.iter().filter(|row| is(row, state)).count();
    let mut text = format!("{} of {} moved", count(MoveState::Moved), moves.len());
    for (state, word) in [
        (MoveState::Moving, "moving"),
        (MoveState::Blocked, "blocked"),
        (MoveState::Failed, "failed"),
        (MoveState::Skipped, "skipped"),
    ] {
        let n = count(state);
        if n > 0 {
            text.push_str(&format!(", {n} {word}"));
        }
    }
    text
}

pub(super) fn is(row: &MoveRecord, state: MoveState) -> bool {
    row.r#move.as_ref().is_some_and(|line| line.state() == state)
}

pub(super) fn domain_of(row: &MoveRecord) -> &str {
    row.r#move.as_ref().map_or("", |line| line.domain.as_str())
}
