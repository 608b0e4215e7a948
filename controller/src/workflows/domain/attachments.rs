//! Attaches volumes as a part of the operation that creates their domain, or the volume itself.
//!
//! An ordered domain gets its volumes before its first start, so that cloud-init finds them. Each is
//! attached in a pass of its own, and moved first if it is on another node.

use drover_proto::store::v1::PendingAttachment;
use drover_proto::v1::{EventSeverity, OperationError, OperationState, VolumeState};
use drover_types::{Reason, VolumeId};

use super::attach::{self, AttachOptions};
use super::changes::DomainUpdate;
use super::restart::as_error;
use super::{hotplug, replica, volume_move};
use crate::scheduler::PoolNeeds;
use crate::store::Txn;
use crate::workflows::base::operation::{FILL_WAIT_MS, set_deadline};
use crate::workflows::base::refusal::Refusal;
use crate::workflows::storage::{space, volume_state};

/// Advances the attachments of a new domain, which is stopped.
pub(super) fn advance(update: &mut DomainUpdate<'_>) -> Result<(), OperationError> {
    let Some(operation) = &update.operation else { return Ok(()) };
    let Some(next) = operation.attachments.first().cloned() else { return Ok(()) };
    let is_attached = match operation.staged.is_empty() {
        true => begin(update, &next).map_err(as_error)?,
        false => volume_move::advance(update).transpose()?.is_some(),
    };
    if let Some(operation) = update.operation.as_mut().filter(|_| is_attached) {
        operation.attachments.remove(0);
        update.event(EventSeverity::Info, Reason::VolumeAttached, VolumeId::name_of(&next.volume));
    }
    Ok(())
}

/// Attaches the volume and returns true, or begins its move.
///
/// Capacity is checked but not reserved, because the steps of a pass must not write the same node's
/// row.
fn begin(update: &mut DomainUpdate<'_>, next: &PendingAttachment) -> Result<bool, Refusal> {
    let (cx, name) = (update.cx, VolumeId::name_of(&next.volume));
    let row = cx.world.volumes.get(&next.volume);
    let row = row.filter(|row| row.value.uid == next.volume_uid && row.value.domain.is_empty());
    let row = row.ok_or_else(|| Refusal::NotFound { name: name.clone() })?;
    if volume_state::is_outdated(&cx, row) {
        return Ok(false);
    }
    let (mut volume, domain) = (row.value.clone(), &update.row.value);
    if volume.state() != VolumeState::Ready {
        let message = format!("{name} has failed: {}", volume.state_reason);
        return Err(Refusal::precondition(name, Reason::VolumeNotReady, message));
    }
    attach::check_owner(&cx, &volume, domain)?;
    attach::check_disk_count(domain)?;
    if volume.node == domain.node || cx.world.is_shared(&volume.pool, &volume.node, &domain.node) {
        let growth = PoolNeeds::from([(volume.pool.clone(), volume.size_bytes)]);
        space::check_attachment(&cx, domain, &growth)?;
        drop(replica::place::reserve_growth(&cx, Txn::new(), domain, growth)?);
        attach::add_disk(&cx, &mut update.domain, &mut volume, &AttachOptions::default());
        update.write(|txn| txn.unchanged(row).put(&volume));
        return Ok(true);
    }
    drop(volume_move::reserve(&cx, Txn::new(), &volume, domain)?);
    let Some(operation) = &mut update.operation else { return Ok(false) };
    set_deadline(&cx, operation, FILL_WAIT_MS);
    let staged = volume_move::stage(&cx, row, &domain.node, operation);
    update.write(|txn| txn.and(staged));
    Ok(false)
}

/// Advances the creation of a volume while it holds the domain. After a failure it releases the
/// domain, and `account::volume` deletes the volume.
pub(crate) fn step_new_volume(update: &mut DomainUpdate<'_>) {
    let outcome = match update.operation.as_ref().is_some_and(|it| it.staged.is_empty()) {
        true => hotplug::advance(update, true),
        false => volume_move::advance_to_plug(update).err().map(Err),
    };
    match outcome {
        None => {}
        Some(Ok(())) => update.end(OperationState::Succeeded, None),
        Some(Err(why)) => {
            if let Some(operation) = &mut update.operation {
                operation.error = Some(why);
                operation.staged.clear();
            }
            update.domain.operation.clear();
        }
    }
}
