//! Restarts a domain in a new VMM, which gets a new seed: a start operation that first stops the
//! domain.

use drover_proto::v1::{DomainState, OperationKind, OperationState, PowerState};
use drover_types::Reason;

use super::changes::DomainUpdate;
use super::progress::{report_progress, why_not_started};
use super::{power, save};
use crate::model::{DomainRecord, has_memory, is_at_rest, is_out_of_service};
use crate::store::{Txn, Versioned};
use crate::workflows::base::context::Context;
use crate::workflows::base::operation::{
    AcceptedOperation, error, hold, new_operation, state_after,
};

/// How long the guest may take to shut down; the default of a stop.
const GRACE_MS: u64 = drover_types::GRACE_DEFAULT.as_secs() * 1000;

/// Begins the restart of a running domain. `txn` must require cluster version 6.
pub(super) fn begin(
    cx: &Context<'_>,
    txn: Txn,
    row: &Versioned<DomainRecord>,
    mut domain: DomainRecord,
) -> AcceptedOperation {
    let wait_ms = save::wait_ms(&domain).saturating_add_unsigned(2 * GRACE_MS);
    let target = format!("domains/{}", domain.id);
    let mut operation = new_operation(cx, OperationKind::StartDomain, target, wait_ms);
    operation.awaits_stop = true;
    domain.set_desired_power(PowerState::Stopped);
    domain.grace_ms = GRACE_MS;
    domain.set_state(DomainState::Stopping);
    domain.state_reason.clear();
    hold(cx, txn, row, domain, operation)
}

/// Starts the domain once it has stopped. From then on the operation is an ordinary start.
pub(super) fn step(update: &mut DomainUpdate<'_>) {
    if let Some(why) = why_not_started(update) {
        return update.end(state_after(&why), Some(why));
    }
    if !is_at_rest(&update.domain) {
        return report_progress(update);
    }
    // Left over from a cancelled save: the guest must boot.
    if has_memory(&update.domain) {
        update.drop_memory();
    }
    if is_out_of_service(&update.domain) {
        update.domain.resumes = true;
        let message = "the domain was suspended or terminated: it starts when billing undoes that";
        return update.end(OperationState::Failed, Some(error(Reason::Suspended, message)));
    }
    if let Some(operation) = &mut update.operation {
        operation.awaits_stop = false;
    }
    let cx = update.cx;
    power::starts(&cx, &mut update.domain);
}
