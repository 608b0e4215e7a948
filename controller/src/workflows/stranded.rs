//! Stranded disks: data on a dead node whose domain continues without it.
//!
//! Such a disk holds everything written since the last backup. When its domain restores, reinstalls or detaches
//! it, the data becomes a detached volume on the dead node, which is usable again once the node is readmitted.

use drover_proto::v1::{EventSeverity, VolumeState};
use drover_types::{ID_BYTES_MAX, NodeId};

use super::context::Context;
use crate::model::{DomainRecord, VolumeRecord, tenant_of};
use crate::store::Txn;

/// The node with the newest data of a volume that was left behind.
pub(super) fn holder<'a>(
    cx: &Context<'_>,
    domain: &'a DomainRecord,
    volume: &VolumeRecord,
) -> Option<&'a str> {
    if volume.state() != VolumeState::Failed || volume.unfilled {
        return None;
    }
    let may_hold = |node: &&str| {
        // An agent reports the volumes of a shared pool only while they are assigned to it.
        let lists_all = cx.world.shared_uid(node, &volume.pool).is_empty()
            && cx.observed.nodes.get(&NodeId::trusted(node)).is_some_and(|seen| seen.reported);
        cx.node(node).is_some() && (!lists_all || cx.observed.volume(node, &volume.uid).is_some())
    };
    domain.left_on.iter().map(String::as_str).rfind(may_hold)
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
        // The new content keeps these two.
        serial: crate::model::serial(&unique),
        external_id: String::new(),
        ..volume.clone()
    };
    let message = format!("holds the previous data of volumes/{} on nodes/{node}", volume.id);
    let event =
        cx.event(EventSeverity::Warning, format!("volumes/{}", kept.id), "VOLUME_KEPT", message);
    txn.absent::<VolumeRecord>(kept.id.as_str()).put(&kept).put(&event)
}
