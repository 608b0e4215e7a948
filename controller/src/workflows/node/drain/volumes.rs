//! Moves the detached volumes off a drained node, one at a time and within their location.
//!
//! A volume in a shared pool only changes its node. Any other is copied as in
//! `domain/volume_move.rs`, and the copy is in the drain's `staged` until it replaces the original.

use drover_proto::v1::{EventSeverity, VolumeState};
use drover_types::{NodeId, Reason};

use crate::model::{NodeRecord, OperationRecord, VolumeRecord, serial_of};
use crate::scheduler::PoolNeeds;
use crate::store::{Txn, Versioned};
use crate::version::ClusterVersion;
use crate::workflows::base::context::Context;
use crate::workflows::base::deadline;
use crate::workflows::base::operation::extend_deadline;
use crate::workflows::base::placement::reserve;
use crate::workflows::base::version_gate::require_version;
use crate::workflows::domain::volume_move;
use crate::workflows::storage::volumes::{check_unused, most_free_space};
use crate::workflows::storage::{content, volume_state};

type Row = Versioned<VolumeRecord>;

/// Follows the drain's copy, or begins the next move. The transaction is empty during a wait.
///
/// # Errors
/// The copy has failed, or none of the remaining volumes can move. Each is named with its reason.
pub(super) fn step(
    cx: &Context<'_>,
    node: &NodeId,
    drain: &mut OperationRecord,
) -> Result<Txn, Vec<String>> {
    if let Some((copy, row)) = staged(cx, drain) {
        return follow(cx, drain, copy, row)
            .map_err(|why| vec![format!("{}: {why}", row.value.name())]);
    }
    // The copy's row is deleted with a dead node.
    drain.staged.clear();
    let (mut stuck, mut waits) = (Vec::new(), false);
    for row in cx.world.left_on(node) {
        if check_unused(cx, &row.value.id(), row).is_err() || volume_state::is_outdated(cx, row) {
            waits = true;
            continue;
        }
        match begin(cx, drain, row) {
            Ok(txn) => return Ok(txn),
            Err(why) => stuck.push(format!("{}: {why}", row.value.name())),
        }
    }
    if waits || stuck.is_empty() { Ok(Txn::new()) } else { Err(stuck) }
}

/// Discards the unfinished copy of a drain that has ended.
pub(super) fn abandon(cx: &Context<'_>, drain: &mut OperationRecord) -> Txn {
    let staged = std::mem::take(&mut drain.staged);
    let copies = staged.keys().filter_map(|id| cx.world.volumes.get(id));
    copies.fold(Txn::new(), |txn, copy| volume_move::abandon(cx, txn, copy))
}

/// The drain's copy, and its original.
fn staged<'a>(cx: &Context<'a>, drain: &OperationRecord) -> Option<(&'a Row, &'a Row)> {
    let (copy, original) = drain.staged.first_key_value()?;
    cx.world.volumes.get(copy).zip(cx.world.volumes.get(original))
}

fn begin(cx: &Context<'_>, drain: &mut OperationRecord, row: &Row) -> Result<Txn, String> {
    let (world, volume) = (cx.world, &row.value);
    let location = cx.node(&volume.node).and_then(|row| world.sales.location_of(&row.value));
    let is_near =
        |node: &NodeRecord| node.id != volume.node && world.sales.location_of(node) == location;
    let shares = |node: &&NodeRecord| {
        is_near(node)
            && !node.cordoned
            && !cx.is_lost(&node.id)
            && world.is_shared(&volume.pool, &volume.node, &node.id)
    };
    if let Some(to) = world.nodes.values().map(|row| &row.value).find(shares) {
        let moved = VolumeRecord { node: to.id.clone(), ..volume.clone() };
        return Ok(put_moved(cx, row, &moved).present::<NodeRecord>(to.id.clone()));
    }
    if volume.state() != VolumeState::Ready {
        return Err("it has failed: repair its pool, or delete it".into());
    }
    let mut view = cx.cluster_view().into_owned();
    view.nodes.retain(|id, _| world.nodes.get(id).is_some_and(|row| is_near(&row.value)));
    let disks = PoolNeeds::from([(volume.pool.clone(), volume.size_bytes)]);
    let to = most_free_space(&view, None, &volume.pool, &disks).and_then(|id| world.nodes.get(&id));
    let Some(to) = to else {
        return Err(format!(
            "no other node in its location has free space for it in pool {}",
            volume.pool
        ));
    };
    // An older leader would end the drain, and leave the copy behind.
    let gate = require_version(cx, ClusterVersion::Tenancy, Txn::new());
    let txn = gate.map_err(|refusal| refusal.to_string())?;
    if drain.follows_progress {
        extend_deadline(cx, drain);
    }
    Ok(reserve(txn.and(volume_move::stage(cx, row, &to.value.id, drain)), to))
}

fn follow(
    cx: &Context<'_>,
    drain: &mut OperationRecord,
    copy: &Row,
    row: &Row,
) -> Result<Txn, String> {
    let VolumeRecord { id, node, uid, .. } = &copy.value;
    if volume_state::is_outdated(cx, copy) || volume_state::is_outdated(cx, row) {
        return Ok(Txn::new());
    }
    if cx.is_lost(node) {
        return Err(format!("its destination nodes/{node} is unreachable"));
    }
    if let Some(seen) = cx.observed.volume(node, uid)
        && seen.state() == VolumeState::Failed
    {
        return Err(format!("the copy to nodes/{node} failed: {}", seen.state_reason));
    }
    if copy.value.state() != VolumeState::Ready {
        if drain.follows_progress {
            deadline::follow_volume(cx, drain, node, uid);
        }
        return Ok(Txn::new());
    }
    drain.staged.clear();
    let (node, uid, serial) = (node.clone(), uid.clone(), serial_of(&row.value));
    let moved = VolumeRecord { node, uid, serial, ..row.value.clone() };
    let txn = put_moved(cx, row, &moved).unchanged(copy).delete::<VolumeRecord>(id.clone());
    Ok(content::discard_data(cx, txn, &row.value.node, &row.value))
}

fn put_moved(cx: &Context<'_>, row: &Row, moved: &VolumeRecord) -> Txn {
    let message = format!("from nodes/{} to nodes/{}", row.value.node, moved.node);
    let event = cx.event(EventSeverity::Info, moved.name(), Reason::VolumeMoved, message);
    Txn::new().unchanged(row).put(moved).put(&event)
}
