//! Follows one migration of a larger operation, and decides by the cause of a failure what comes next.
//!
//! | cause | next attempt |
//! | --- | --- |
//! | interrupted or cancelled | after [`INTERRUPTED_WAIT_MS`], by which time the interrupting request holds the domain |
//! | the guest wrote faster than it was copied | once, with the whole link and a longer downtime; another node would not help |
//! | anything else, such as a broken connection or a full pool | at once to another node, or else to the same one with exponential backoff |

use drover_proto::v1::{MigrationLimits, MoveState, OperationState};
use drover_types::{NodeId, OperationId};

use crate::model::{MoveRecord, OperationRecord, is_active};
use crate::workflows::base::context::Context;
use crate::workflows::base::refusal::cut;
use crate::workflows::base::time::duration;

/// How many migrations of a domain may fail before its move is FAILED. With one failure in twenty,
/// three would end one drain of 100 domains in 80.
pub(crate) const ATTEMPTS_MAX: u32 = 5;
/// The wait after a first failure, which then doubles.
const BACKOFF_MS: i64 = 10_000;
const INTERRUPTED_WAIT_MS: i64 = 30_000;
/// The downtime target for a guest that did not converge, unless the operator has set one.
const RELAXED_DOWNTIME_MS: u64 = 1000;
/// The maximum length of a failed move's error.
const ERROR_BYTES_MAX: usize = 500;

/// Updates a MOVING line whose migration has ended. Without `may_repeat`, any failure is final.
pub(crate) fn follow(cx: &Context<'_>, row: &mut MoveRecord, may_repeat: bool) {
    let Some(line) = row.r#move.as_mut() else { return };
    let child = OperationId::from_name(&line.operation).ok();
    let child = child.and_then(|id| cx.world.operation(&id));
    if child.is_some_and(is_active) {
        return;
    }
    if let Some(child) = child.filter(|child| child.state() == OperationState::Succeeded) {
        line.set_state(MoveState::Moved);
        line.progress_percent = 100;
        if let Some(report) = &child.migration {
            (line.pause_us, line.total_us) = (report.pause_us, report.total_us);
            line.copied_bytes = report.bytes_sent;
            line.saved_bytes =
                report.disk_reused_bytes.saturating_add(report.compression_saved_bytes);
        }
        return;
    }
    line.error = match child.and_then(|child| child.error.as_ref()) {
        Some(why) => cut(&why.message, ERROR_BYTES_MAX),
        None => "the record of the migration no longer exists".into(),
    };
    row.attempts += 1;
    let mut again = may_repeat && row.attempts < ATTEMPTS_MAX;
    if child.is_some_and(|child| child.state() == OperationState::Cancelled) {
        row.retry_clock_ms = cx.clock_ms() + INTERRUPTED_WAIT_MS;
        row.failed_nodes.clear();
        line.error = format!(
            "attempt {} of {ATTEMPTS_MAX} was cancelled, or interrupted by a stop, start, restart or \
             suspension",
            row.attempts
        );
    } else if child.is_some_and(did_not_converge) {
        again &= !std::mem::replace(&mut row.did_not_converge, true);
        if !again {
            line.error += "; allow a longer --downtime, or stop the domain for its migration";
        }
    } else {
        row.retry_clock_ms = cx.clock_ms() + (BACKOFF_MS << (row.attempts - 1).min(ATTEMPTS_MAX));
        row.failed_nodes.extend(NodeId::in_name(&line.to_node).map(str::to_owned));
    }
    line.set_state(if again { MoveState::Planned } else { MoveState::Failed });
}

/// Whether a failed migration had reached one of its limits.
fn did_not_converge(migration: &OperationRecord) -> bool {
    let report = migration.migration.as_ref();
    report.is_some_and(|report| ["ROUNDS", "BYTES", "TIME"].contains(&report.stop_reason.as_str()))
}

/// Whether the line must wait before its next attempt with this destination.
pub(crate) fn backs_off(cx: &Context<'_>, row: &MoveRecord, to: &NodeId) -> bool {
    let is_new =
        !row.failed_nodes.is_empty() && row.failed_nodes.iter().all(|id| id != to.as_str());
    !is_new && cx.clock_ms() < row.retry_clock_ms
}

/// The limits of the line's next attempt.
pub(crate) fn limits(row: &MoveRecord, mut limits: MigrationLimits) -> MigrationLimits {
    if row.did_not_converge {
        limits.downtime.get_or_insert_with(|| duration(RELAXED_DOWNTIME_MS));
    }
    limits
}
