//! Migrates a domain whose new plan does not fit its node, and then resizes it.
//!
//! The contract changes at once, except for its price. The size waits in a RESIZE_DOMAIN operation that does not hold the
//! domain, so that its owner can stop or restart it meanwhile. Whenever the domain is idle, the
//! operation resizes it if that fits, and from then on is an ordinary resize. Otherwise it starts a
//! migration, which it follows in its only line.

use std::collections::BTreeSet;

use drover_proto::store::v1::PendingSize;
use drover_proto::v1::{
    DiskResize, EventSeverity, MigrationLimits, MoveState, OperationError, OperationKind,
    OperationState, PlannedMove,
};
use drover_types::{DomainId, NodeId, OperationId, Reason};

use super::admission::admit;
use crate::model::{DomainRecord, MoveRecord, OperationRecord, is_at_rest, needs};
use crate::scheduler::{PoolNeeds, Resources};
use crate::store::{Txn, Versioned};
use crate::workflows::base::checks::busy;
use crate::workflows::base::context::{Context, MovesStep, Step};
use crate::workflows::base::deadline;
use crate::workflows::base::operation::{
    end, error, is_overdue, new_operation, set_deadline, state_after,
};
use crate::workflows::base::refusal::Refusal;
use crate::workflows::domain::resize::{Resize, resize_domain, then_start};
use crate::workflows::migration::{MigrationBatch, Target, retry};

/// How long the operation waits for an idle domain, or for a node with capacity.
const WAIT_MS: i64 = 60 * 60_000;

/// Refuses a domain that is still waiting for the size of an earlier plan change.
pub(super) fn check_none(cx: &Context<'_>, domain: &DomainRecord) -> Result<(), Refusal> {
    let mut active = cx.world.operations.values().map(|row| &row.value);
    let is_its = |size: &PendingSize| size.domain_uid == domain.uid;
    match active.find(|operation| operation.pending_size.as_ref().is_some_and(is_its)) {
        Some(operation) => Err(busy(cx, domain.name(), &operation.id)),
        None => Ok(()),
    }
}

/// The operation for a size that does not fit; `None` unless the domain could move to a node where it does.
///
/// # Errors
/// The size exceeds the tenant's quota.
pub(super) fn begin(
    cx: &Context<'_>,
    row: &Versioned<DomainRecord>,
    resize: &Resize,
) -> Result<Option<OperationRecord>, Refusal> {
    let size = PendingSize {
        domain_uid: row.value.uid.clone(),
        vcpus: resize.vcpus,
        memory_bytes: resize.memory_bytes,
        disk_bytes: resize.disks.first().map_or(0, |disk| disk.size_bytes),
    };
    let moving = MigrationBatch::with_companions(cx, row);
    if destination(cx, &moving, row, &size, &MoveRecord::default()).is_none() {
        return Ok(None);
    }
    let mut grown = row.value.clone();
    let spec = grown.spec.get_or_insert_default();
    (spec.vcpus, spec.memory_bytes) = (size.vcpus, size.memory_bytes);
    spec.disks
        .iter_mut()
        .take(1)
        .for_each(|disk| disk.size_bytes = disk.size_bytes.max(size.disk_bytes));
    drop(admit(cx, Txn::new().put(&grown))?);
    let mut operation = new_operation(cx, OperationKind::ResizeDomain, row.value.name(), WAIT_MS);
    operation.status_message = "migrating to a node where the new size fits".into();
    (operation.pending_size, operation.follows_progress) = (Some(size), true);
    Ok(Some(operation))
}

/// A node with capacity for the domain at its new size, if the domain can move now.
fn destination(
    cx: &Context<'_>,
    moving: &MigrationBatch<'_>,
    row: &Versioned<DomainRecord>,
    size: &PendingSize,
    line: &MoveRecord,
) -> Option<NodeId> {
    moving.view().domains.get(&row.value.id()).filter(|domain| domain.is_movable())?;
    let wanted = Resources { vcpus: size.vcpus, memory_bytes: size.memory_bytes };
    let first = cx.world.disks_of(&row.value).next().map(|(_, row)| &row.value);
    let first = first.filter(|volume| volume.size_bytes < size.disk_bytes);
    let more: PoolNeeds =
        first.map(|one| (one.pool.clone(), size.disk_bytes - one.size_bytes)).into_iter().collect();
    let avoided = line.failed_nodes.iter().map(|id| NodeId::trusted(id)).collect();
    moving.common_node(row, (None, avoided), (wanted.less(needs(&row.value)), &more)).ok()
}

/// Advances the operation; `None` if there is nothing to write.
pub(crate) fn step(cx: &Context<'_>, row: &Versioned<OperationRecord>) -> Option<MovesStep> {
    let mut operation = row.value.clone();
    let (txn, claimed) = match advance(cx, &mut operation) {
        Ok(written) => written.unwrap_or_default(),
        Err(why) => (give_up(cx, &mut operation, why), BTreeSet::new()),
    };
    (operation != row.value).then(|| {
        let txn = txn.term_is(cx.term).unchanged(row).put(&operation);
        MovesStep { step: Step { subject: operation.target, txn }, claimed }
    })
}

/// Ends the operation without the size, and returns the event that tells the provider.
fn give_up(cx: &Context<'_>, operation: &mut OperationRecord, why: OperationError) -> Txn {
    let message = format!(
        "the plan has changed, but not the size: {}; repeat the plan change to try again",
        why.message
    );
    let subject = operation.target.clone();
    let event = cx.event(EventSeverity::Warning, subject, Reason::MigrationFailed, message.clone());
    end(operation, state_after(&why), Some(OperationError { message, ..why }), cx.now);
    Txn::new().put(&event)
}

/// The other rows that a step writes, and the domains among them.
type Written = (Txn, BTreeSet<DomainId>);

fn advance(
    cx: &Context<'_>,
    operation: &mut OperationRecord,
) -> Result<Option<Written>, OperationError> {
    let size = operation.pending_size.clone().unwrap_or_default();
    let id = DomainId::trusted(DomainId::bare(&operation.target));
    let row = cx.world.domains.get(&id).filter(|row| row.value.uid == size.domain_uid);
    let Some(row) = row else {
        let why = error(Reason::Cancelled, "the domain was deleted");
        end(operation, OperationState::Cancelled, Some(why), cx.now);
        return Ok(None);
    };
    if operation.cancel_requested {
        return Err(error(Reason::Cancelled, "cancelled on request"));
    }
    let mut line = operation.moves.pop().unwrap_or_default();
    let state = |line: &MoveRecord| line.r#move.as_ref().map(PlannedMove::state);
    if state(&line) == Some(MoveState::Moving) {
        retry::follow(cx, &mut line, true);
        let child =
            line.r#move.as_ref().and_then(|one| OperationId::from_name(&one.operation).ok());
        match child.and_then(|id| cx.world.operations.get(&id)) {
            Some(child) => deadline::follow_child(cx, operation, &child.value),
            None => set_deadline(cx, operation, WAIT_MS),
        }
    }
    operation.moves.extend(line.r#move.is_some().then(|| line.clone()));
    if let Some(failed) = line.r#move.as_ref().filter(|one| one.state() == MoveState::Failed) {
        return Err(error(Reason::MovesFailed, failed.error.clone()));
    }
    let disks = (size.disk_bytes > 0)
        .then(|| DiskResize { size_bytes: size.disk_bytes, ..Default::default() });
    let (vcpus, memory_bytes, disks) = (size.vcpus, size.memory_bytes, Vec::from_iter(disks));
    let refusal =
        match resize_domain(cx, &id, &Resize { vcpus, memory_bytes, disks, in_background: true }) {
            Ok(resize) => {
                let starts = operation.starts_domain && is_at_rest(&row.value);
                let resize = if starts { then_start(resize) } else { resize };
                // The resize continues under this operation's name.
                let txn = resize.txn.without::<OperationRecord>(&resize.operation.id);
                let txn = txn.amend(|domain: &mut DomainRecord| {
                    if !domain.operation.is_empty() {
                        domain.operation.clone_from(&operation.id);
                    }
                });
                let txn = admit(cx, txn)
                    .map_err(|refusal| error(Reason::QuotaExceeded, refusal.to_string()))?;
                let OperationRecord { id: own, create_time, action, trace_parent, .. } =
                    std::mem::take(operation);
                *operation = OperationRecord {
                    id: own,
                    create_time,
                    action,
                    trace_parent,
                    ..resize.operation
                };
                return Ok(Some((txn, [id].into())));
            }
            Err(refusal) => refusal,
        };
    if is_overdue(operation, cx.now, 0) && state(&line) != Some(MoveState::Moving) {
        return Err(error(Reason::DeadlineExceeded, refusal.to_string()));
    }
    if !matches!(refusal, Refusal::NoRoomThere { .. }) {
        return Ok(None);
    }
    let mut moving = MigrationBatch::with_companions(cx, row);
    let to =
        destination(cx, &moving, row, &size, &line).filter(|to| !retry::backs_off(cx, &line, to));
    let Some(to) = to else { return Ok(None) };
    moving.reason = "its new plan does not fit its node".into();
    let (reason, limits) =
        (moving.reason.clone(), retry::limits(&line, MigrationLimits::default()));
    let target = Target { node: Some(to.clone()), ..Target::default() };
    let Ok(child) = moving.add_unit(row, target, &limits, &operation.id) else { return Ok(None) };
    line.r#move = Some(PlannedMove {
        domain: id.name(),
        from_node: row.value.node_id().name(),
        to_node: to.name(),
        reason,
        state: MoveState::Moving.into(),
        operation: child.name(),
        ..PlannedMove::default()
    });
    operation.moves = vec![line];
    let claimed = moving.claimed();
    Ok(Some((moving.finish(Txn::new()), claimed)))
}
