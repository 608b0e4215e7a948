//! Restoring a snapshot onto a domain that is on another node.
//!
//! 1. The snapshot's node clones each part into a volume with a new uid.
//! 2. The domain's node copies the clones, as in a cold migration. It uses a clone in a shared pool in place.
//! 3. One transaction makes the copies the domain's disks, and turns the old disks and the clones into garbage.
//!
//! A failure before the last step leaves the disks unchanged. The domain does not move, so the
//! snapshot's node may be cordoned or have no free memory.

use drover_proto::agent::v1::{Reader, VolumeSource, WantedVolume};
use drover_proto::store::v1::SnapshotTransfer;
use drover_proto::v1::{EventSeverity, OperationError, OperationState, VolumeState};
use drover_types::{NodeId, Reason};

use crate::model::{DomainRecord, SnapshotPart, SnapshotRecord, World, garbage};
use crate::store::Versioned;
use crate::workflows::base::deadline;
use crate::workflows::base::operation::error;
use crate::workflows::domain::changes::DomainUpdate;
use crate::workflows::domain::restart;
use crate::workflows::storage::content::{NewContent, replace_content};
use crate::workflows::storage::garbage::may_come_late;

/// The parts that are being transferred, each with the uid of its clone.
fn clones(snapshot: &SnapshotRecord) -> impl Iterator<Item = (&SnapshotPart, &String)> {
    let uid = |part: &SnapshotPart| snapshot.transfer.as_ref()?.clones.get(&part.uid);
    snapshot.parts.iter().filter_map(move |part| Some((part, uid(part)?)))
}

fn is_copying(snapshot: &SnapshotRecord) -> bool {
    snapshot.transfer.as_ref().is_some_and(|transfer| transfer.copying)
}

fn wanted(world: &World, node: &str, part: &SnapshotPart, uid: &str) -> WantedVolume {
    WantedVolume {
        uid: uid.to_owned(),
        pool: part.pool.clone(),
        size_bytes: part.size_bytes,
        shared_uid: world.shared_uid(node, &part.pool).to_owned(),
        ..WantedVolume::default()
    }
}

/// The clones in the desired state of the snapshots' node.
pub(crate) fn source_volumes(world: &World, node: &NodeId) -> Vec<WantedVolume> {
    let mut volumes = Vec::new();
    for snapshot in world.outgoing_snapshots(node).map(|row| &row.value) {
        volumes.extend(clones(snapshot).map(|(part, uid)| WantedVolume {
            create: !is_copying(snapshot),
            snapshot: Some(VolumeSource {
                pool: part.pool.clone(),
                volume_uid: part.volume_uid.clone(),
                snapshot_uid: part.uid.clone(),
            }),
            ..wanted(world, node.as_str(), part, uid)
        }));
    }
    volumes
}

/// The copies in the desired state of the domain's node.
pub(crate) fn destination_volumes(world: &World, domain: &DomainRecord) -> Vec<WantedVolume> {
    let is_incoming = |transfer: &SnapshotTransfer| transfer.copying && transfer.to == domain.node;
    let mut snapshots = world.snapshots_of(domain).map(|row| &row.value);
    let Some(snapshot) =
        snapshots.find(|snapshot| snapshot.transfer.as_ref().is_some_and(is_incoming))
    else {
        return Vec::new();
    };
    let Some(source) = world.nodes.get(&snapshot.node_id()) else { return Vec::new() };
    let copies = clones(snapshot).map(|(part, uid)| {
        let mut volume = wanted(world, &domain.node, part, uid);
        // A disk that has grown keeps its size.
        volume.size_bytes =
            world.volumes.get(&part.volume).map_or(part.size_bytes, |row| row.value.size_bytes);
        if !world.is_shared(&part.pool, &snapshot.node, &domain.node) {
            (volume.create, volume.copy_from) = (true, source.value.address.clone());
        }
        volume
    });
    copies.collect()
}

/// The clones on this node that other nodes may read.
pub(crate) fn readers(world: &World, node: &NodeId) -> impl Iterator<Item = Reader> {
    world.outgoing_snapshots(node).flat_map(|row| &row.value.transfer).flat_map(|transfer| {
        transfer
            .clones
            .values()
            .map(|uid| Reader { volume_uid: uid.clone(), node: transfer.to.clone() })
    })
}

/// Advances the transfer as far as the nodes' reports allow.
pub(super) fn step(
    update: &mut DomainUpdate<'_>,
    row: &Versioned<SnapshotRecord>,
    transfer: &SnapshotTransfer,
) {
    match is_stage_complete(update, row, transfer) {
        Ok(false) => {}
        Ok(true) if transfer.copying => replace_disks(update, row, transfer),
        Ok(true) => {
            let SnapshotRecord { id, node, .. } = &row.value;
            update.status(format!(
                "copying snapshots/{id} from nodes/{node} to nodes/{}",
                transfer.to
            ));
            set_transfer(update, row, Some(SnapshotTransfer { copying: true, ..transfer.clone() }));
            // A domain's desired state is derived again only when its row or a volume's is written.
            for volume in update.cx.world.volumes_of(&update.row.value) {
                update.write(|txn| txn.unchanged(volume).put(&volume.value));
            }
        }
        Err(why) => fail(update, row, transfer, why),
    }
}

fn is_stage_complete(
    update: &mut DomainUpdate<'_>,
    row: &Versioned<SnapshotRecord>,
    transfer: &SnapshotTransfer,
) -> Result<bool, OperationError> {
    let (cx, from, to) = (update.cx, &row.value.node, &transfer.to);
    // The domain changes its node only if that was declared dead.
    let dead = (*to != update.domain.node).then_some(to);
    if let Some(node) = [from, to].into_iter().find(|node| cx.is_lost(node)).or(dead) {
        return Err(error(Reason::NodeLost, format!("nodes/{node} is unreachable")));
    }
    let node = if transfer.copying { to } else { from };
    let mut is_complete = true;
    for (part, uid) in clones(&row.value) {
        if let Some(operation) = &mut update.operation {
            deadline::follow_volume(&cx, operation, node, uid);
        }
        match cx.observed.volume(node, uid) {
            Some(volume) if volume.state() == VolumeState::Ready => {}
            Some(volume) if volume.state() == VolumeState::Failed => {
                let message =
                    format!("nodes/{node}: volumes/{}: {}", part.volume, volume.state_reason);
                return Err(error(Reason::RestoreFailed, message));
            }
            _ => is_complete = false,
        }
    }
    if !is_complete && update.is_overdue(0) {
        return Err(error(
            Reason::DeadlineExceeded,
            format!("nodes/{node} has not copied the snapshot in time"),
        ));
    }
    Ok(is_complete)
}

fn replace_disks(
    update: &mut DomainUpdate<'_>,
    row: &Versioned<SnapshotRecord>,
    transfer: &SnapshotTransfer,
) {
    let (cx, from) = (update.cx, &row.value.node);
    let mut domain = update.domain.clone();
    for (part, uid) in clones(&row.value) {
        let Some(volume) = cx.world.volumes.get(&part.volume) else { continue };
        update.write(|txn| {
            let (txn, _) = replace_content(&cx, txn, &mut domain, volume, NewContent::Copy(uid));
            super::restore_settings(txn, &mut domain, &row.value, part)
        });
        if !cx.world.is_shared(&part.pool, from, &transfer.to) {
            let pool = (part.pool.as_str(), cx.world.shared_uid(from, &part.pool));
            update.write(|txn| txn.put(&garbage(from, pool, uid, "")));
        }
    }
    update.domain = domain;
    set_transfer(update, row, None);
    let message = format!("from snapshots/{} on nodes/{from}", row.value.id);
    update.event(EventSeverity::Info, Reason::SnapshotRestored, message);
    // A restart continues in the next pass, which reads the new volumes.
    if !restart::is_restart(update) {
        update.end(OperationState::Succeeded, None);
    }
}

fn fail(
    update: &mut DomainUpdate<'_>,
    row: &Versioned<SnapshotRecord>,
    transfer: &SnapshotTransfer,
    mut why: OperationError,
) {
    let cx = update.cx;
    for (part, uid) in clones(&row.value) {
        for node in [&row.value.node, &transfer.to] {
            let pool = (part.pool.as_str(), cx.world.shared_uid(node, &part.pool));
            update.write(|txn| txn.put(&may_come_late(&cx, garbage(node, pool, uid, ""))));
        }
    }
    set_transfer(update, row, None);
    why.message.push_str("; the domain's disks are unchanged");
    update.event(EventSeverity::Error, Reason::RestoreFailed, why.message.clone());
    match restart::is_restart(update) {
        true => restart::fail(update, why),
        false => update.end(OperationState::Failed, Some(why)),
    }
}

fn set_transfer(
    update: &mut DomainUpdate<'_>,
    row: &Versioned<SnapshotRecord>,
    transfer: Option<SnapshotTransfer>,
) {
    update.write(|txn| txn.unchanged(row).put(&SnapshotRecord { transfer, ..row.value.clone() }));
}
