//! Marks the operations that a tenant begins, so that it can follow them even after their subject is
//! deleted. In the Hetzner-compatible API every action can be polled, so a command that begins no
//! operation gets one that has already succeeded.

use drover_proto::store::v1::TenantAction;
use drover_proto::v1::{OperationKind, OperationState};

use crate::model::{OperationRecord, RequestRecord, ResourceRow};
use crate::store::{Txn, View};
use crate::workflows::base::context::Context;
use crate::workflows::base::operation::{end, new_operation};

/// A command of the Hetzner-compatible API. The default stands for a call of Drover's own.
#[derive(Clone, Debug, Default)]
pub(crate) struct Command {
    pub name: String,
    /// A resource name.
    pub subject: String,
}

pub(crate) fn record(
    cx: &Context<'_>,
    view: &View,
    mut txn: Txn,
    tenant: &str,
    command: &Command,
) -> Txn {
    let subject = cx.world.own(view, tenant, &command.subject).map(|row| row.reference());
    let written = txn.records::<OperationRecord>().next();
    let operation = match written {
        Some(operation) => operation,
        // A repeated request writes nothing.
        None if subject.is_some() && txn.records::<RequestRecord>().next().is_some() => {
            let kind = OperationKind::UpdateResource;
            let mut operation = new_operation(cx, kind, command.subject.clone(), 0);
            end(&mut operation, OperationState::Succeeded, None, cx.now);
            txn = txn.put(&operation);
            operation
        }
        None => return txn,
    };
    txn = txn.amend(|request: &mut RequestRecord| request.operation.clone_from(&operation.id));
    if cx.world.operations.contains_key(&operation.id()) {
        return txn;
    }
    let existing = cx.world.named(&operation.target).as_ref().map(ResourceRow::reference);
    let created = || Some(cx.world.whole().after(&txn).named(&operation.target)?.reference());
    let mut subjects: Vec<_> = subject.into_iter().chain(existing.or_else(created)).collect();
    subjects.dedup();
    let action =
        TenantAction { tenant: tenant.to_owned(), command: command.name.clone(), subjects };
    txn.amend(|written: &mut OperationRecord| written.action = Some(Box::new(action.clone())))
}
