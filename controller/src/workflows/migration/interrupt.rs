//! Cancels a migration for a request that cannot wait for hours of copying: a stop, start, restart,
//! deletion or suspension. The operation that began the migration repeats it later (`retry.rs`).

use drover_proto::v1::{DomainState, EventSeverity, OperationKind};
use drover_types::{DomainId, Reason};

use crate::model::{DomainRecord, OperationRecord};
use crate::store::{Txn, Versioned};
use crate::workflows::base::cancel::{cancel_operation, is_cancellable};
use crate::workflows::base::context::Context;
use crate::workflows::base::refusal::Refusal;
use crate::workflows::domain::changes::DomainUpdate;

/// The migration that holds the domain, if any.
#[must_use]
pub fn migration_of<'a>(
    cx: &Context<'a>,
    id: &DomainId,
) -> Option<(&'a Versioned<DomainRecord>, &'a Versioned<OperationRecord>)> {
    let row = cx.world.domains.get(id).filter(|row| row.value.migration.is_some())?;
    let operation = cx.world.operations.get(&row.value.operation_id())?;
    (operation.value.kind() == OperationKind::MigrateDomain).then_some((row, operation))
}

/// Cancels the domain's migration, unless it is about to end anyway. `request` is first decided as if
/// that had happened, so that a request that cannot work costs no copy.
///
/// # Errors
/// The refusal of `request`.
pub fn interrupt(
    cx: &Context<'_>,
    id: &DomainId,
    action: &str,
    request: impl FnOnce(&Context<'_>) -> Result<(), Refusal>,
) -> Result<Txn, Refusal> {
    let Some((row, operation)) = migration_of(cx, id) else { return Ok(Txn::new()) };
    let mut idle = DomainRecord { migration: None, operation: String::new(), ..row.value.clone() };
    if idle.state() == DomainState::Migrating {
        idle.set_state(DomainState::Running);
        idle.state_reason.clear();
    }
    let world = cx.world.after(&Txn::new().put(&idle));
    request(&Context { world: &world, cached_view: None, ..*cx })?;
    if !is_interruptible(&operation.value, &row.value) {
        return Ok(Txn::new());
    }
    let event =
        cx.event(EventSeverity::Info, id.name(), Reason::MigrationCancelled, message(action));
    Ok(cancel_operation(cx, operation)?.txn.put(&event))
}

/// Cancels the migration of a domain in a reconcile pass.
pub(crate) fn interrupt_now(update: &mut DomainUpdate<'_>, action: &str) {
    let Some(operation) = update.operation.as_mut() else { return };
    if operation.kind() == OperationKind::MigrateDomain
        && is_interruptible(operation, &update.domain)
    {
        operation.cancel_requested = true;
        update.event(EventSeverity::Info, Reason::MigrationCancelled, message(action));
    }
}

fn is_interruptible(operation: &OperationRecord, domain: &DomainRecord) -> bool {
    !operation.cancel_requested && is_cancellable(operation, Some(domain))
}

fn message(action: &str) -> String {
    format!("the migration is interrupted for a {action}")
}
