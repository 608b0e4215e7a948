//! The existing volumes of an order. All checks precede the order's transaction, so that a refused
//! order is not charged. The operation that creates the domain attaches them.

use std::collections::BTreeMap;

use drover_proto::store::v1::PendingAttachment;
use drover_proto::v1::{Disk, VolumeState};
use drover_types::{LocationId, NodeId, Reason, Rejection, VolumeId};

use crate::model::{DomainRecord, OperationRecord, VolumeRecord};
use crate::store::Versioned;
use crate::workflows::base::context::Context;
use crate::workflows::base::operation::AcceptedOperation;
use crate::workflows::base::refusal::Refusal;
use crate::workflows::domain::attach::check_disk_count;
use crate::workflows::storage::volumes::{check_unused, known_volume};

type Row = Versioned<VolumeRecord>;

/// The rows of the tenant's volumes, if they are ready for a domain in this location.
pub(super) fn check<'a>(
    cx: &Context<'a>,
    names: &[String],
    location: &str,
) -> Result<Vec<&'a Row>, Refusal> {
    let check_one = |name: &String| {
        let id = VolumeId::trusted(VolumeId::bare(name));
        let row = known_volume(cx, &id)?;
        check_unused(cx, &id, row)?;
        if row.value.owner.is_none() || row.value.state() != VolumeState::Ready {
            let message = format!("{name} is not a READY volume of the tenant");
            return Err(Refusal::for_everyone(id.name(), Reason::VolumeNotReady, message));
        }
        check_location(cx, &row.value, LocationId::in_name(location))?;
        Ok(row)
    };
    names.iter().map(check_one).collect()
}

/// The node that has most of the volumes' data.
pub(super) fn preferred_node(volumes: &[&Row]) -> Option<NodeId> {
    let mut bytes = BTreeMap::<NodeId, u64>::new();
    for row in volumes {
        *bytes.entry(row.value.node_id()).or_default() += row.value.size_bytes;
    }
    bytes.into_iter().max_by_key(|(_, bytes)| *bytes).map(|(node, _)| node)
}

/// Checks the volumes against the new domain and its node, and adds them to its operation.
pub(super) fn attach(
    cx: &Context<'_>,
    accepted: AcceptedOperation,
    volumes: &[&Row],
) -> Result<AcceptedOperation, Refusal> {
    let domain = volumes.first().and_then(|_| accepted.txn.records::<DomainRecord>().next());
    let Some(mut domain) = domain else { return Ok(accepted) };
    let AcceptedOperation { mut txn, mut operation } = accepted;
    for (row, count) in volumes.iter().zip(0..) {
        let (volume, node) = (&row.value, &domain.node);
        check_location(cx, volume, location_of(cx, node))?;
        if cx.is_lost(&volume.node) && !cx.world.is_shared(&volume.pool, &volume.node, node) {
            let message = format!("the host of {} is unreachable: try again later", volume.name());
            return Err(Refusal::for_everyone(volume.name(), Reason::OtherNode, message));
        }
        let too_many = Rejection::new(volumes.len(), format!("at most {count}")).at("volumes");
        check_disk_count(&domain).map_err(|_| too_many)?;
        domain.spec.get_or_insert_default().disks.push(Disk::default());
        operation.attachments.push(PendingAttachment {
            volume: volume.id.clone(),
            volume_uid: volume.uid.clone(),
            domain: domain.id.clone(),
            domain_uid: domain.uid.clone(),
        });
        // The write makes a concurrent order, attachment or deletion see this operation.
        txn = txn.unchanged(*row).put(volume);
    }
    let txn = txn.amend(|stored: &mut OperationRecord| {
        stored.attachments.clone_from(&operation.attachments)
    });
    Ok(AcceptedOperation { txn, operation })
}

pub(super) fn location_of<'a>(cx: &Context<'a>, node: &str) -> Option<&'a str> {
    cx.world.sales.location_of(&cx.world.nodes.get(&NodeId::trusted(node))?.value)
}

fn check_location(
    cx: &Context<'_>,
    volume: &VolumeRecord,
    location: Option<&str>,
) -> Result<(), Refusal> {
    if location_of(cx, &volume.node) == location {
        return Ok(());
    }
    Err(Rejection::new(volume.name(), "volumes in the domain's location").at("volumes").into())
}
