//! Stranded disks: data on a dead node whose domain continues without it.
//!
//! Such a disk holds everything written since the last backup. When its domain restores, reinstalls
//! or detaches it, the data becomes a detached volume on the dead node, which is usable again once
//! the node is readmitted.

use drover_proto::agent::v1::ObservedPool;
use drover_proto::v1::{Disk, EventSeverity, PoolState, VolumeState};
use drover_types::{ID_BYTES_MAX, NodeId, Reason};

use crate::model::{DomainRecord, VolumeRecord, tenant_of};
use crate::store::{Txn, Versioned};
use crate::workflows::base::context::Context;
use crate::workflows::base::refusal::Refusal;

/// Whether the volume's data stayed on a node that its domain has left.
pub(crate) fn is_left_behind(domain: &DomainRecord, volume: &VolumeRecord) -> bool {
    !domain.left_on.is_empty() && volume.state() == VolumeState::Failed
}

/// The node with the newest data of a volume that was left behind.
pub(crate) fn holder<'a>(
    cx: &Context<'_>,
    domain: &'a DomainRecord,
    volume: &VolumeRecord,
) -> Option<&'a str> {
    if volume.state() != VolumeState::Failed || volume.unfilled {
        return None;
    }
    domain.left_on.iter().map(String::as_str).rfind(|node| may_hold(cx, node, volume))
}

/// Whether the node has the volume's data, or its reports do not rule that out.
pub(crate) fn may_hold(cx: &Context<'_>, node: &str, volume: &VolumeRecord) -> bool {
    // An agent reports the volumes of a shared pool only while they are assigned to it,
    // and none of a pool that has failed or that it has not scanned yet.
    let lists_all = cx.world.shared_uid(node, &volume.pool).is_empty()
        && cx.observed.nodes.get(&NodeId::trusted(node)).is_some_and(|seen| {
            let state = seen.pools.get(&volume.pool).map(ObservedPool::state);
            seen.reported && !matches!(state, Some(PoolState::Unspecified | PoolState::Failed))
        });
    cx.node(node).is_some() && (!lists_all || cx.observed.holds(node, &volume.uid))
}

/// Keeps the data of a volume that gets new content as a detached volume on `node`.
pub(super) fn keep(
    cx: &Context<'_>,
    txn: Txn,
    domain: &DomainRecord,
    volume: &VolumeRecord,
    node: &str,
) -> Txn {
    let unique = cx.ids.uuid();
    let suffix = format!("-old-{}", &unique[unique.len().saturating_sub(8)..]);
    let kept = VolumeRecord {
        id: format!("{:.*}{suffix}", ID_BYTES_MAX - suffix.len(), volume.id),
        node: node.to_owned(),
        last_tenant: tenant_of(domain).to_owned(),
        domain: String::new(),
        slot: 0,
        // The original serial number, external id and owner stay with the new content.
        serial: crate::model::serial(&unique),
        external_id: String::new(),
        owner: None,
        ..volume.clone()
    };
    let message = format!("holds the previous data of volumes/{} on nodes/{node}", volume.id);
    let event = cx.event(EventSeverity::Warning, kept.name(), Reason::VolumeKept, message);
    txn.absent::<VolumeRecord>(kept.id.as_str()).put(&kept).put(&event)
}

/// Whether a stranded disk holds no user data. UEFI variables are created again as needed.
pub(crate) fn is_disposable(disk: &Disk, volume: &VolumeRecord) -> bool {
    disk.cdrom || disk.uefi_variables || volume.temporary
}

/// Removes a disposable disk from its domain, whose row the caller writes.
pub(crate) fn dispose(
    cx: &Context<'_>,
    txn: Txn,
    domain: &mut DomainRecord,
    (disk, volume): (&Disk, &Versioned<VolumeRecord>),
) -> Txn {
    domain.spec.iter_mut().for_each(|spec| spec.disks.retain(|other| other != disk));
    super::content::discard(cx, txn, &domain.node, volume)
}

/// Checks that none of the domain's disks is stranded on a dead node.
///
/// # Errors
/// They are on a node that was declared dead.
pub(crate) fn check_disks_available(
    cx: &Context<'_>,
    domain: &DomainRecord,
) -> Result<(), Refusal> {
    let is_lost = |volume: &Versioned<VolumeRecord>| is_left_behind(domain, &volume.value);
    if !cx.world.volumes_of(domain).any(is_lost) {
        return Ok(());
    }
    let name = domain.id().name();
    let nodes = domain.left_on.iter().map(|node| NodeId::trusted(node).name());
    let lost = cx.world.volumes_of(domain).filter(|volume| is_lost(volume));
    let lost = lost.map(|volume| volume.value.name()).collect::<Vec<_>>().join(", ");
    // A readmitted node takes back only domains that have no new disk.
    let hint = if cx.world.volumes_of(domain).all(is_lost) {
        "restore a snapshot or a backup, reinstall the first disk and detach the others, or readmit the node \
         when it is back"
    } else {
        "restore or detach these volumes. A detached one keeps its data: once the node is readmitted, migrate the \
         domain there and attach it again"
    };
    Err(Refusal::Precondition {
        message: format!(
            "the disks of {name} are on {}, declared dead ({lost}): {hint}",
            nodes.collect::<Vec<_>>().join(", ")
        )
        .into(),
        subject: name,
        reason: Reason::DisksLeft,
    })
}
