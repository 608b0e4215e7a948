//! Makes a reinstall, or the restore of a snapshot on the domain's own node, all or nothing.
//!
//! The rows name the new volumes from the start, but the old ones become garbage only when all new
//! ones are complete. Until then the operation holds the old rows, and a failure writes them back.
//! An older leader simply completes the change, which a second set of volume rows would not allow.

use drover_proto::store::v1::RestoreUndo;
use drover_proto::v1::{EventSeverity, OperationError, OperationKind, OperationState, VolumeState};
use drover_types::Reason;

use crate::model::{DomainRecord, VolumeRecord, has_memory};
use crate::store::Versioned;
use crate::workflows::base::operation::error;
use crate::workflows::domain::changes::DomainUpdate;
use crate::workflows::domain::{restart, system};
use crate::workflows::storage::content::{discard_data, discard_left};
use crate::workflows::storage::garbage::{gone_volume, may_come_late};
use crate::workflows::storage::stranded::is_left_behind;

/// A volume's previous and present row.
type Replaced<'a> = (&'a VolumeRecord, &'a Versioned<VolumeRecord>);

/// The state to return to; `None` if the domain has lost these volumes anyway.
pub(super) fn prepare<'a>(
    domain: &DomainRecord,
    volumes: impl Iterator<Item = &'a VolumeRecord>,
) -> Option<Box<RestoreUndo>> {
    let volumes: Vec<_> = volumes.cloned().collect();
    let is_intact = volumes.iter().all(|volume| volume.state() == VolumeState::Ready);
    (is_intact && !has_memory(domain))
        .then(|| Box::new(RestoreUndo { volumes, system: Some(system::settings(domain)) }))
}

/// The end of a replacement.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Outcome {
    /// The caller finishes the operation.
    Replaced,
    /// The operation has failed.
    Undone,
}

/// Discards the old volumes once the new ones are complete, and the new ones after a failure.
pub(super) fn settle(update: &mut DomainUpdate<'_>, undo: &RestoreUndo) -> Option<Outcome> {
    let (cx, node) = (update.cx, update.domain.node.clone());
    let rows = undo.volumes.iter().filter_map(|old| Some((old, cx.world.volumes.get(&old.id)?)));
    let rows: Vec<Replaced<'_>> = rows.filter(|(old, new)| old.uid != new.value.uid).collect();
    let open =
        || rows.iter().map(|(_, new)| &new.value).filter(|new| new.state() != VolumeState::Ready);
    let failure = open().find_map(|volume| failure(update, volume));
    if failure.is_none() && open().next().is_some() {
        return None;
    }
    // It holds user data, which the operation's history must not.
    update.operation.iter_mut().for_each(|operation| operation.undo = None);
    let Some(mut why) = failure else {
        for (old, _) in &rows {
            update.write(|txn| discard_data(&cx, txn, &node, old));
        }
        return Some(Outcome::Replaced);
    };
    rows.iter().for_each(|replaced| put_back(update, *replaced));
    for saved in undo.system.iter() {
        system::restore(&mut update.domain, saved);
        update.domain.password_hashes.clone_from(&saved.password_hashes);
        update.domain.ignores_user_data_passwords = saved.ignores_user_data_passwords;
    }
    why.message.push_str("; the domain's disks are unchanged");
    update.event(EventSeverity::Error, failure_reason(update), why.message.clone());
    match restart::is_restart(update) {
        true => restart::fail(update, why),
        false => update.end(OperationState::Failed, Some(why)),
    }
    Some(Outcome::Undone)
}

fn failure_reason(update: &DomainUpdate<'_>) -> Reason {
    match update.operation.as_ref().map(|operation| operation.kind()) {
        Some(OperationKind::ReinstallDomain) => Reason::VolumeFailed,
        _ => Reason::RestoreFailed,
    }
}

/// Why a volume that is not ready will not be.
fn failure(update: &DomainUpdate<'_>, volume: &VolumeRecord) -> Option<OperationError> {
    let (cx, node, id) = (&update.cx, &update.domain.node, &volume.id);
    let reported = cx.observed.volume(node, &volume.uid).filter(|reported| {
        reported.state() == VolumeState::Failed && cx.observed.knows(node, update.row.mod_revision)
    });
    let failed = |why| error(failure_reason(update), format!("nodes/{node}: volumes/{id}: {why}"));
    Some(match reported {
        Some(reported) => failed(&reported.state_reason),
        None if volume.state() == VolumeState::Failed => failed(&volume.state_reason),
        None if cx.is_lost(node) => error(Reason::NodeLost, format!("nodes/{node} is unreachable")),
        None if update.is_overdue(0) => {
            let message = format!("nodes/{node} did not fill volumes/{id} in time");
            error(Reason::DeadlineExceeded, message)
        }
        None => return None,
    })
}

fn put_back(update: &mut DomainUpdate<'_>, (old, new): Replaced<'_>) {
    let (cx, mut domain) = (update.cx, update.domain.clone());
    let mut volume = VolumeRecord {
        external_id: new.value.external_id.clone(),
        owner: new.value.owner.clone(),
        ..old.clone()
    };
    // The old content was left on the same dead node as the new.
    if is_left_behind(&domain, &new.value) {
        (volume.state, volume.state_reason) = (new.value.state, new.value.state_reason.clone());
    }
    update.write(|txn| {
        let garbage = may_come_late(&cx, gone_volume(&cx, &domain.node, &new.value));
        let txn = discard_left(&cx, txn, &new.value, None).put(&garbage);
        let origin = (old.image.as_str(), old.origin_digest.as_str());
        system::set_origin(txn.unchanged(new).put(&volume), &mut domain, &old.id, origin)
    });
    update.domain = domain;
}
