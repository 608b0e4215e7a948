//! Status messages and failure checks shared by the operations that start or stop a domain.

use drover_proto::v1::{DomainState, OperationError};
use drover_types::Reason;

use super::changes::DomainUpdate;
use crate::model::DomainReport;
use crate::workflows::base::operation::error;

/// The error of a failed start, or `None` while the domain may still start.
pub(super) fn why_not_started(update: &DomainUpdate<'_>) -> Option<OperationError> {
    if update.domain.state() == DomainState::Failed {
        return Some(error(Reason::StartFailed, update.domain.state_reason.clone()));
    }
    if update.is_cancelled() {
        return Some(error(Reason::Cancelled, "cancelled on request"));
    }
    if !update.is_overdue(0) {
        return None;
    }
    let node = &update.domain.node;
    let why = match update.cx.side(node, &update.domain.uid, 0) {
        _ if update.cx.is_lost(node) => "the node is unreachable".to_owned(),
        DomainReport::Present(domain) => {
            let state = domain.state().as_str_name().trim_start_matches("OBSERVED_STATE_");
            format!("its agent reports {state} {}", domain.state_reason)
        }
        DomainReport::Absent | DomainReport::Unknown => {
            "its agent does not report the domain".into()
        }
    };
    let message = format!("the domain did not start in time on nodes/{node}: {}", why.trim());
    Some(error(Reason::DeadlineExceeded, message))
}

/// Sets the operation's status message to the node's current activity.
pub(super) fn report_progress(update: &mut DomainUpdate<'_>) {
    let node = update.domain.node.clone();
    let lost = if update.cx.is_lost(&node) { " (unreachable)" } else { "" };
    let message = match update.domain.state() {
        DomainState::Starting if !update.domain.state_reason.is_empty() => {
            format!("nodes/{node}{lost}: {}", update.domain.state_reason)
        }
        DomainState::Pending => format!("waiting for nodes/{node}{lost}"),
        DomainState::Stopping => format!("stopping on nodes/{node}{lost}"),
        _ => format!("starting on nodes/{node}{lost}"),
    };
    update.status(message);
}
