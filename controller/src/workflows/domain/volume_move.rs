//! Attaches a tenant's volume to a domain on another node.
//!
//! The domain's node fills a temporary volume with a copy. One transaction then gives the copy's data
//! to the original row and attaches it, so a failure leaves the volume where it was.

use drover_proto::v1::{OperationKind, OperationState, VolumeState};

use super::attach::{self, AttachOptions};
use super::changes::DomainUpdate;
use super::media::{await_copy, await_plug};
use crate::model::{DomainRecord, VolumeRecord};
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
) -> Result<Txn, Refusal> {
    let (volume, domain, uid) = (&row.value, &owner.value, cx.ids.uuid());
    let target = domain.id().name();
    let mut operation = new_operation(cx, OperationKind::AttachVolume, target, FILL_WAIT_MS);
    let copy = VolumeRecord {
        id: format!("copy-{uid}"),
        uid,
        state: VolumeState::Creating.into(),
        node: domain.node.clone(),
        pool: volume.pool.clone(),
        size_bytes: volume.size_bytes,
        create_time: operation.create_time,
        last_tenant: volume.last_tenant.clone(),
        temporary: true,
        copy_of: volume.id.clone(),
        ..VolumeRecord::default()
    };
    operation.staged.insert(copy.id.clone(), volume.id.clone());
    operation.status_message = format!("copying volumes/{} to nodes/{}", volume.id, domain.node);
    // Rewriting the original makes its node receive the permission for the reader.
    let txn = Txn::new().unchanged(row).put(volume).put(&copy);
    let needs = PoolNeeds::from([(copy.pool, copy.size_bytes)]);
    let txn = reserve_more(cx, txn, domain, Resources::default(), &needs)?;
    let txn = super::replica::place::reserve_growth(cx, txn, domain, needs)?;
    Ok(hold(cx, txn, owner, domain.clone(), operation).txn)
}

/// Advances the operation until the volume is one of the domain's disks.
pub(crate) fn step(update: &mut DomainUpdate<'_>) {
    let (cx, volumes) = (update.cx, &update.cx.world.volumes);
    let staged = update.operation.as_ref().and_then(|operation| operation.staged.keys().next());
    let Some(copy) = staged.and_then(|id| volumes.get(id)) else {
        return update.end(OperationState::Failed, Some(resource_is_gone()));
    };
    let outcome = match volumes.get(&copy.value.copy_of) {
        None => Some(Err(resource_is_gone())),
        Some(row) if cx.is_lost(&row.value.node) => {
            Some(Err(error(Reason::NodeLost, format!("nodes/{} is unreachable", row.value.node))))
        }
        Some(row) => await_copy(update, copy).map(|copied| copied.map(|()| row)),
    };
    match outcome {
        None => {}
        Some(Err(why)) => {
            update.write(|txn| content::discard_unfinished(&cx, txn, copy));
            update.end(state_after(&why), Some(why));
        }
        Some(Ok(row)) => {
            let mut volume = VolumeRecord { uid: copy.value.uid.clone(), ..row.value.clone() };
            attach::add_disk(&cx, &mut update.domain, &mut volume, &AttachOptions::default());
            update.write(|txn| {
                let txn = txn.unchanged(copy).delete::<VolumeRecord>(&copy.value.id);
                content::discard_data(
                    &cx,
                    txn.unchanged(row).put(&volume),
                    &row.value.node,
                    &row.value,
                )
            });
            update.operation.iter_mut().for_each(|operation| operation.staged.clear());
            await_plug(update, &volume.id);
        }
    }
}
