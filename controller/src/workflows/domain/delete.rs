//! Deletes a domain. Its node stops it first; then its row, volumes and snapshots are removed.

use drover_proto::v1::{DomainState, EventSeverity, OperationKind, OperationState};
use drover_types::{DomainId, Reason};

use super::changes::DomainUpdate;
use crate::model::{ResourceRow, is_at_rest};
use crate::store::Txn;
use crate::workflows::base::checks::{check_resource_etag, require_idle_domain, wrong_state};
use crate::workflows::base::context::Context;
use crate::workflows::base::operation::{AcceptedOperation, error, hold, new_operation};
use crate::workflows::base::refusal::Refusal;

/// How long the operation waits for the node.
const DELETE_WAIT_MS: i64 = 5 * 60_000;

/// Deletes a domain. A running domain requires `force`.
///
/// # Errors
/// The domain does not exist, is busy or is running, or the etag is stale.
pub fn delete_domain(
    cx: &Context<'_>,
    id: &DomainId,
    etag: &str,
    force: bool,
) -> Result<AcceptedOperation, Refusal> {
    let row = require_idle_domain(cx, id)?;
    check_resource_etag(&ResourceRow::Domain(row), etag)?;
    super::snapshot::capture::check_none(cx, &row.value)?;
    if !is_at_rest(&row.value) && row.value.state() != DomainState::Deleting && !force {
        let accepted = "stop it first, or delete it with force";
        return Err(wrong_state(id, &row.value, accepted));
    }
    let operation = new_operation(cx, OperationKind::DeleteDomain, id.name(), DELETE_WAIT_MS);
    let mut domain = row.value.clone();
    domain.set_state(DomainState::Deleting);
    domain.state_reason.clear();
    Ok(hold(cx, Txn::new(), row, domain, operation))
}

/// Succeeds when the row is removed. After a timeout, the domain is still removed once its node
/// reconnects.
pub(crate) fn step(update: &mut DomainUpdate<'_>, removed: bool) {
    if removed {
        update.end(OperationState::Succeeded, None);
    } else if update.is_overdue(0) {
        let message = format!(
            "nodes/{} has not confirmed the deletion; the domain will be removed when the node's \
             agent reconnects",
            update.domain.node
        );
        update.event(EventSeverity::Warning, Reason::DomainDeleteFailed, message.clone());
        update.end(OperationState::Failed, Some(error(Reason::DeadlineExceeded, message)));
    }
}
