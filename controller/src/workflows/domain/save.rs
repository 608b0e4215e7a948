//! Saves a running domain's memory and device state to a volume.
//!
//! ```text
//!            begin: volume {id}-memory                     agent: exit reason SAVED
//!  RUNNING ─────────────────────────► RUNNING, power SAVED ────────────────────────► SAVED
//!     ▲ the volume is removed            │ failed, cancelled, overdue: power RUNNING, │
//!     │ when it runs under               │ a new epoch                                │ start:
//!     └──────────── STARTING or RUNNING ◄┴────────────────────────────────────────────┘ a new epoch
//! ```
//!
//! A cancelled save may still have completed, so the volume is kept until the owner reports RUNNING
//! under a new epoch. Under that epoch, a guest that is still being saved is reported as PAUSED. If
//! the save did complete, the guest resumes from the volume as in any start. The VMM ensures that a
//! saved state is used only once, and otherwise boots the guest.

use drover_proto::v1::{
    DomainState, EventSeverity, OperationError, OperationKind, OperationState, PowerState,
    VolumeState,
};
use drover_types::{DomainId, MigrationLimits, Reason, VolumeId};

use super::changes::DomainUpdate;
use crate::model::{DomainRecord, has_memory};
use crate::scheduler::{PoolNeeds, Resources};
use crate::store::Txn;
use crate::workflows::base::checks::{require_idle_domain, wrong_state};
use crate::workflows::base::context::Context;
use crate::workflows::base::operation::{
    AcceptedOperation, START_WAIT_MS, error, hold, new_operation, state_after,
};
use crate::workflows::base::ownership;
use crate::workflows::base::placement::reserve_more;
use crate::workflows::base::refusal::Refusal;
use crate::workflows::storage::content::{MIB, NewContent, new_volume};

/// Extra space for the device state and the format's headers.
const STATE_BYTES: u64 = 64 * MIB;

/// Saves a running domain's state to a volume and stops the domain.
///
/// # Errors
/// The domain does not exist, is busy or is not running, or its node has no pool or lacks capacity.
pub fn save_domain(cx: &Context<'_>, id: &DomainId) -> Result<AcceptedOperation, Refusal> {
    let row = require_idle_domain(cx, id)?;
    let domain = &row.value;
    let runs = domain.state() == DomainState::Running
        && domain.migration.is_none()
        && domain.desired_power() == PowerState::Running;
    if !runs {
        return Err(wrong_state(id, domain, "only a RUNNING domain can be saved"));
    }
    if has_memory(domain) {
        let accepted = "its previous saved state is still being removed: try again";
        return Err(wrong_state(id, domain, accepted));
    }
    let pool = match cx.world.disks_of(domain).next() {
        Some((_, first)) => Some(first.value.pool.clone()),
        None => {
            let view = cx.cluster_view();
            view.nodes.get(&domain.node_id()).and_then(|node| node.pool_id(""))
        }
    };
    let Some(pool) = pool else {
        return Err(Refusal::precondition(
            id.name(),
            Reason::NoPool,
            format!(
                "nodes/{} has no pool to save {} to: see vpsctl pool list",
                domain.node,
                id.name()
            ),
        ));
    };
    let size_bytes = memory_bytes(domain).next_multiple_of(MIB) + STATE_BYTES;
    let more = PoolNeeds::from([(pool.clone(), size_bytes)]);
    let txn = reserve_more(cx, Txn::new(), domain, Resources::default(), &more)?;
    let volume = id.memory_volume();
    let place = (pool.as_str(), size_bytes);
    let (txn, volume) = new_volume(cx, txn, domain, &volume, place, NewContent::Blank)?;
    let mut domain = domain.clone();
    domain.memory_volume.clone_from(&volume.id);
    domain.set_desired_power(PowerState::Saved);
    let wait_ms = wait_ms(&domain);
    let mut operation = new_operation(cx, OperationKind::SaveDomain, id.name(), wait_ms);
    operation.status_message = format!("saving to volumes/{}", volume.id);
    Ok(hold(cx, txn, row, domain, operation))
}

/// The initial timeout of a save, or of a start that may restore a saved state. Reported progress
/// extends it. It grows with the memory because older agents do not report progress.
pub(crate) fn wait_ms(domain: &DomainRecord) -> i64 {
    let copy_ms = memory_bytes(domain) / (MigrationLimits::RATE_MIN / 1000);
    START_WAIT_MS.saturating_add_unsigned(if has_memory(domain) { copy_ms } else { 0 })
}

fn memory_bytes(domain: &DomainRecord) -> u64 {
    domain.spec.as_ref().map_or(0, |spec| spec.memory_bytes)
}

/// Succeeds when the domain is SAVED. If the guest exits first, [`fail_not_running`] ends the
/// operation.
pub(crate) fn step(update: &mut DomainUpdate<'_>) {
    if update.domain.state() == DomainState::Saved {
        return update.end(OperationState::Succeeded, None);
    }
    if update.domain.desired_power() != PowerState::Saved {
        // The node was declared dead. The domain must stay stopped until its disks are available.
        return fail(update, error(Reason::NotRunning, update.domain.state_reason.clone()));
    }
    let node = update.domain.node.clone();
    let (world, row) = (update.cx.world, update.row);
    let volume = world.memory_of(&row.value).map(|volume| &volume.value);
    let name = VolumeId::name_of(&row.value.memory_volume);
    let reported = volume.and_then(|volume| update.cx.observed.volume(&node, &volume.uid));
    if let Some(reported) = reported.filter(|reported| reported.state() == VolumeState::Failed) {
        let message = format!("nodes/{node}: {name}: {}", reported.state_reason);
        return give_up(update, error(Reason::VolumeFailed, message));
    }
    if update.is_cancelled() {
        return give_up(update, error(Reason::Cancelled, "cancelled on request"));
    }
    if update.is_overdue(0) {
        let message = format!("nodes/{node} did not save the domain to {name} in time");
        return give_up(update, error(Reason::DeadlineExceeded, message));
    }
    let lost = if update.cx.is_lost(&node) { " (unreachable)" } else { "" };
    let made = volume.is_some_and(|volume| volume.state() == VolumeState::Ready);
    update.status(match made {
        true => format!("saving to {name} on nodes/{node}{lost}"),
        false => format!("creating {name} on nodes/{node}{lost}"),
    });
}

/// Aborts the operation and keeps the domain running. The save may or may not have completed.
pub(super) fn give_up(update: &mut DomainUpdate<'_>, why: OperationError) {
    update.domain.set_desired_power(PowerState::Running);
    ownership::renew(&mut update.domain);
    fail(update, why);
}

/// Fails the operation because the guest exited before it was saved.
pub(super) fn fail_not_running(update: &mut DomainUpdate<'_>, why: &str) {
    update.domain.set_desired_power(PowerState::Running);
    update.drop_memory();
    fail(
        update,
        error(Reason::NotRunning, format!("the guest stopped before it was saved: {why}")),
    );
}

fn fail(update: &mut DomainUpdate<'_>, why: OperationError) {
    update.event(EventSeverity::Warning, Reason::SaveFailed, why.message.clone());
    let state = state_after(&why);
    update.end(state, Some(why));
}
