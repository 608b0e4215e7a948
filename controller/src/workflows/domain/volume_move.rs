//! Attaches a tenant's volume to a domain on another node.
//!
//! The domain's node fills a temporary volume with a copy. One transaction then gives the copy's data
//! to the original row and attaches it, so a failure leaves the volume where it was.

use drover_proto::v1::{DiskBus, OperationError, OperationKind, VolumeState};

use super::attach::{self, AttachOptions};
use super::changes::DomainUpdate;
use super::media::{await_copy, await_plug};
use crate::model::{DomainRecord, OperationRecord, VolumeRecord};
use crate::scheduler::{PoolNeeds, Resources};
use crate::store::{Txn, Versioned};
use crate::workflows::base::context::Context;
use crate::workflows::base::operation::{
    FILL_WAIT_MS, error, hold, new_operation, resource_is_gone, state_after,
};
use crate::workflows::base::placement::reserve_more;
use crate::workflows::base::refusal::Refusal;
use crate::workflows::storage::content;
use drover_types::Reason;

pub(super) fn begin(
    cx: &Context<'_>,
    row: &Versioned<VolumeRecord>,
    owner: &Versioned<DomainRecord>,
    bus: DiskBus,
) -> Result<Txn, Refusal> {
    let domain = &owner.value;
    let mut operation = new_operation(cx, OperationKind::AttachVolume, domain.name(), FILL_WAIT_MS);
    operation.set_disk_bus(bus);
    let txn = reserve(cx, stage(cx, row, &domain.node, &mut operation), &row.value, domain)?;
    Ok(hold(cx, txn, owner, domain.clone(), operation).txn)
}

/// Reserves space for the volume on the domain's node, and on that of its replica.
pub(super) fn reserve(
    cx: &Context<'_>,
    txn: Txn,
    volume: &VolumeRecord,
    domain: &DomainRecord,
) -> Result<Txn, Refusal> {
    let needs = PoolNeeds::from([(volume.pool.clone(), volume.size_bytes)]);
    let txn = reserve_more(cx, txn, domain, Resources::default(), &needs)?;
    super::replica::place::reserve_growth(cx, txn, domain, needs)
}

/// Begins the copy to the node, as a part of this operation.
pub(crate) fn stage(
    cx: &Context<'_>,
    row: &Versioned<VolumeRecord>,
    node: &str,
    operation: &mut OperationRecord,
) -> Txn {
    let (volume, uid) = (&row.value, cx.ids.uuid());
    let copy = VolumeRecord {
        id: format!("copy-{uid}"),
        uid,
        state: VolumeState::Creating.into(),
        node: node.to_owned(),
        pool: volume.pool.clone(),
        size_bytes: volume.size_bytes,
        create_time: operation.create_time,
        last_tenant: volume.last_tenant.clone(),
        temporary: true,
        copy_of: volume.id.clone(),
        ..VolumeRecord::default()
    };
    operation.staged.insert(copy.id.clone(), volume.id.clone());
    operation.status_message = format!("copying volumes/{} to nodes/{node}", volume.id);
    // Rewriting the original makes its node receive the permission for the reader.
    Txn::new().unchanged(row).put(volume).put(&copy)
}

/// Discards an unfinished copy.
pub(crate) fn abandon(cx: &Context<'_>, txn: Txn, copy: &Versioned<VolumeRecord>) -> Txn {
    let txn = content::discard_unfinished(cx, txn, copy);
    // Rewriting the original withdraws the reader's permission from its node.
    match cx.world.volumes.get(&copy.value.copy_of) {
        Some(row) => txn.unchanged(row).put(&row.value),
        None => txn,
    }
}

/// Advances the operation until the volume is one of the domain's disks.
pub(crate) fn step(update: &mut DomainUpdate<'_>) {
    if let Err(why) = advance_to_plug(update) {
        update.end(state_after(&why), Some(why));
    }
}

/// Like [`advance`]. The operation then waits for the guest.
pub(super) fn advance_to_plug(update: &mut DomainUpdate<'_>) -> Result<(), OperationError> {
    if let Some(volume) = advance(update).transpose()? {
        await_plug(update, &volume);
    }
    Ok(())
}

/// Adds the volume to the domain's disks once it is copied, and returns its id. `None` while the
/// outcome is open.
pub(super) fn advance(update: &mut DomainUpdate<'_>) -> Option<Result<String, OperationError>> {
    let (cx, volumes) = (update.cx, &update.cx.world.volumes);
    let staged = update.operation.as_ref().and_then(|operation| operation.staged.keys().next());
    let Some(copy) = staged.and_then(|id| volumes.get(id)) else {
        return Some(Err(resource_is_gone()));
    };
    let outcome = match volumes.get(&copy.value.copy_of) {
        None => Err(resource_is_gone()),
        Some(row) if cx.is_lost(&row.value.node) => {
            Err(error(Reason::NodeLost, format!("nodes/{} is unreachable", row.value.node)))
        }
        Some(row) => await_copy(update, copy)?.map(|()| row),
    };
    let row = match outcome {
        Ok(row) => row,
        Err(why) => {
            update.write(|txn| abandon(&cx, txn, copy));
            return Some(Err(why));
        }
    };
    let mut volume = VolumeRecord { uid: copy.value.uid.clone(), ..row.value.clone() };
    let bus = update.operation.as_ref().map(OperationRecord::disk_bus).unwrap_or_default();
    attach::add_disk(
        &cx,
        &mut update.domain,
        &mut volume,
        &AttachOptions { bus, ..<_>::default() },
    );
    update.write(|txn| {
        let txn = txn.unchanged(copy).delete::<VolumeRecord>(&copy.value.id);
        content::discard_data(&cx, txn.unchanged(row).put(&volume), &row.value.node, &row.value)
    });
    update.operation.iter_mut().for_each(|operation| operation.staged.clear());
    Some(Ok(volume.id))
}
