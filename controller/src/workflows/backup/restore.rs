//! Restores a backup onto its domain, or attaches one of its disks. A rebuild from a replica is a
//! restore without a backup.
//!
//! The node first fills temporary volumes, while the domain may keep running. Only when all are
//! complete does one transaction make them the domain's disks, so a damaged backup or a failing
//! target changes nothing.

use std::collections::BTreeMap;

use drover_proto::agent::v1::ReplicaSource;
use drover_proto::store::v1::BackupContentDisk;
use drover_proto::v1::{
    DomainState, EventSeverity, OperationError, OperationKind, OperationState, PowerState,
    VolumeState,
};
use drover_types::{BackupId, DomainId, Reason, Rejection, VolumeId};

use super::{create, manage, series};
use crate::model::{
    AgentFeature, BackupRecord, DomainRecord, OperationRecord, VolumeRecord, content_of,
    is_at_rest, is_out_of_service, is_same_volume, serial, tenant_in, tenant_of,
};
use crate::scheduler::{PoolNeeds, Resources};
use crate::store::{Txn, Versioned};
use crate::workflows::base::checks::{known_domain, must_stop, require_idle_domain};
use crate::workflows::base::context::Context;
use crate::workflows::base::deadline;
use crate::workflows::base::operation::{
    AcceptedOperation, FILL_WAIT_MS, START_WAIT_MS, error, hold, new_operation, resource_is_gone,
    set_deadline, state_after,
};
use crate::workflows::base::placement::reserve_more;
use crate::workflows::base::refusal::Refusal;
use crate::workflows::base::time::timestamp;
use crate::workflows::domain::attach::{self, AttachOptions};
use crate::workflows::domain::changes::DomainUpdate;
use crate::workflows::domain::{hotplug, power, replica, restore_scope, snapshot, start, system};
use crate::workflows::storage::content::{self, NewContent, replace_content};
use crate::workflows::storage::space;
use crate::workflows::storage::stranded;

/// How long the guest may take to shut down before its disks are replaced.
const GRACE_MS: u64 = 60_000;

/// Looks up a complete backup and its idle domain.
fn source<'a>(
    cx: &Context<'a>,
    id: &BackupId,
) -> Result<(BackupRecord, &'a Versioned<DomainRecord>), Refusal> {
    let backup = manage::complete(cx.world, id)?.value;
    let content = content_of(&backup);
    let refuse = |reason, message| Refusal::precondition(id.name(), reason, message);
    let Some(row) = cx.world.same_domain(&content.domain, &content.domain_uid) else {
        let message = format!(
            "the domain of {} was deleted, and a later one with its name is another domain: restore \
             the backup as a new domain",
            id.name()
        );
        return Err(refuse(Reason::NoSuchDisks, message));
    };
    check_owner(cx, &backup, &row.value)?;
    require_idle_domain(cx, &row.value.id())?;
    if !cx.world.supports(&row.value.node, AgentFeature::Backups) {
        let message = format!("nodes/{} {}", row.value.node, AgentFeature::Backups.missing());
        return Err(refuse(Reason::AgentTooOld, message));
    }
    Ok((backup, row))
}

/// Refuses to give one tenant's data to another.
fn check_owner(
    cx: &Context<'_>,
    backup: &BackupRecord,
    domain: &DomainRecord,
) -> Result<(), Refusal> {
    let then = tenant_in(content_of(backup));
    if then.is_empty() || tenant_of(domain).is_empty() || cx.world.is_owners_backup(backup, domain)
    {
        return Ok(());
    }
    let subject = backup.name();
    let message = format!(
        "{subject} was made for tenants/{then}, a previous owner of domains/{}: restore it as a new \
         domain (--copy)",
        domain.id
    );
    Err(Refusal::precondition(subject, Reason::OwnerChanged, message))
}

/// Replaces the disks of the backup's domain, and the settings of their content. Disks that are not
/// in the backup are unchanged, as are the tenant's volumes that are not `named`. A disk that has grown
/// keeps its size.
///
/// # Errors
/// The backup is incomplete; its domain is gone, busy, saved, or running without `allow_restart`; or
/// its node is lost or lacks space for a second copy of the disks.
pub fn restore_backup(
    cx: &Context<'_>,
    id: &BackupId,
    allow_restart: bool,
    named: &[String],
) -> Result<AcceptedOperation, Refusal> {
    let (ref backup, row) = source(cx, id)?;
    let domain = row.value.id();
    match row.value.state() {
        DomainState::Running if allow_restart => content::not_saved(&row.value)?,
        DomainState::Running => {
            return Err(must_stop(&domain, &row.value, "stop it first, or allow a restart"));
        }
        _ => drop(content::resting(cx, &domain)?),
    }
    let disks = snapshot::own_disks(cx, &row.value).map(|row| &row.value);
    let mut disks: Vec<_> =
        disks.filter_map(|disk| Some((disk_for(backup, disk)?, disk))).collect();
    if disks.is_empty() {
        let message = format!("no disk in {} is still attached to {}", id.name(), domain.name());
        return Err(Refusal::precondition(id.name(), Reason::NoSuchDisks, message));
    }
    let restorable: Vec<_> = disks.iter().map(|(_, volume)| *volume).collect();
    restore_scope::check(&id.name(), named, &restorable)?;
    disks.retain(|(_, volume)| restore_scope::includes(named, volume));
    if let Some(saved) = disks.iter().find_map(|(disk, _)| saved_system(backup, disk, &row.value)) {
        system::check_firmware(cx, &row.value, &saved)?;
    }
    replace(cx, backup, row, row.value.clone(), &disks)
}

/// The settings that return with this disk, if the domain boots from it.
fn saved_system(
    backup: &BackupRecord,
    disk: &BackupContentDisk,
    domain: &DomainRecord,
) -> Option<DomainRecord> {
    let content = content_of(backup);
    let mut saved = create::described(content);
    if content.system.is_none() {
        saved.clock_offset_seconds = domain.clock_offset_seconds;
    }
    (system::is_on(&saved, &disk.volume) && system::is_on(domain, &disk.volume)).then_some(saved)
}

/// Restores the settings of a volume that `txn` fills from the backup.
fn restore_settings(
    cx: &Context<'_>,
    txn: Txn,
    domain: &mut DomainRecord,
    backup: &BackupRecord,
    volume: &VolumeRecord,
) -> Txn {
    let Some(disk) = disk_for(backup, volume) else { return txn };
    if let Some(saved) = saved_system(backup, disk, domain) {
        system::restore(domain, &saved);
    }
    system::set_origin(txn, domain, &volume.id, create::origin(cx.world, backup, disk))
}

/// Gives a volume that `txn` writes the size of its new content.
fn set_size(txn: Txn, domain: &mut DomainRecord, volume: &VolumeRecord, size_bytes: u64) -> Txn {
    if size_bytes == volume.size_bytes {
        return txn;
    }
    let name = volume.name();
    let disks = domain.spec.iter_mut().flat_map(|spec| &mut spec.disks);
    disks.filter(|disk| disk.volume == name).for_each(|disk| disk.size_bytes = size_bytes);
    txn.amend(|written: &mut VolumeRecord| {
        if written.id == volume.id {
            written.size_bytes = size_bytes;
        }
    })
}

/// The disk of the backup that can replace this volume. It is larger if the volume grew after the state
/// that the cluster was restored from.
pub(crate) fn disk_for<'a>(
    backup: &'a BackupRecord,
    volume: &VolumeRecord,
) -> Option<&'a BackupContentDisk> {
    let mut disks = content_of(backup).disks.iter();
    disks.find(|disk| is_same_volume(volume, &disk.volume, &disk.serial, disk.size_bytes))
}

/// Begins to replace these disks. `domain` is the new row.
pub(crate) fn replace(
    cx: &Context<'_>,
    backup: &BackupRecord,
    row: &Versioned<DomainRecord>,
    domain: DomainRecord,
    disks: &[(&BackupContentDisk, &VolumeRecord)],
) -> Result<AcceptedOperation, Refusal> {
    check_owner(cx, backup, &domain)?;
    let staged = disks.iter().map(|(disk, volume)| {
        let id = format!("restore-{}", cx.ids.uuid());
        let place = (volume.pool.as_str(), volume.size_bytes.max(disk.size_bytes));
        (temporary_volume(cx, id, &domain, place, backup, disk), volume.id.clone())
    });
    let staged = staged.collect();
    begin(cx, backup, row, domain, staged)
}

/// Begins to replace these stranded disks from the replica on the domain's node, whose space they
/// share. `domain` is the new row.
pub(crate) fn replace_from_replica(
    cx: &Context<'_>,
    row: &Versioned<DomainRecord>,
    domain: DomainRecord,
    disks: &[&VolumeRecord],
) -> AcceptedOperation {
    let target = domain.id().name();
    let mut operation = new_operation(cx, OperationKind::RestoreBackup, target, FILL_WAIT_MS);
    operation.status_message = format!("opening the replica on nodes/{}", domain.node);
    let mut txn = Txn::new();
    for disk in disks {
        let id = format!("restore-{}", cx.ids.uuid());
        let source = ReplicaSource { domain_uid: domain.uid.clone(), volume_uid: disk.uid.clone() };
        let volume = VolumeRecord {
            replica: Some(Box::new(source)),
            ..staged_volume(cx, id, &domain, (&disk.pool, disk.size_bytes))
        };
        txn = txn.absent::<VolumeRecord>(volume.id.clone()).put(&volume);
        operation.staged.insert(volume.id, disk.id.clone());
    }
    hold(cx, txn, row, domain, operation)
}

/// Attaches a copy of one disk of a backup to its domain, read-only.
///
/// # Errors
/// The backup is incomplete or has no such disk; its domain is gone, busy, saved, at its disk limit
/// or already has such a copy; or its node is lost or lacks space.
pub fn attach_backup(
    cx: &Context<'_>,
    id: &BackupId,
    index: u32,
) -> Result<AcceptedOperation, Refusal> {
    let (ref backup, row) = source(cx, id)?;
    let (content, owner) = (content_of(backup), row.value.id());
    let Some(disk) = content.disks.get(index as usize) else {
        let accepted = format!("a disk index from 0 to {}", content.disks.len().saturating_sub(1));
        return Err(Rejection::new(index, accepted).at("extra_disk.disk").into());
    };
    hotplug::owner(cx, &owner)?;
    let volume = owner.backup_volume();
    if cx.world.volumes.contains_key(volume.as_str()) {
        let message = format!("{} exists: eject the attached backup first", volume.name());
        return Err(Refusal::precondition(owner.name(), Reason::BackupInUse, message));
    }
    attach::check_disk_count(&row.value)?;
    let first = snapshot::own_disks(cx, &row.value).next().map(|row| row.value.pool.as_str());
    let stored =
        content.spec.iter().flat_map(|spec| &spec.disks).next().map(|disk| disk.pool.as_str());
    let place = (first.or(stored).unwrap_or_default(), disk.size_bytes);
    let volume = temporary_volume(cx, volume.to_string(), &row.value, place, backup, disk);
    begin(cx, backup, row, row.value.clone(), vec![(volume, String::new())])
}

/// Detaches and deletes the copy that [`attach_backup`] has attached.
///
/// # Errors
/// The domain does not exist, is busy, or has no such disk.
pub fn eject_backup(cx: &Context<'_>, id: &DomainId) -> Result<Txn, Refusal> {
    known_domain(cx, id)?;
    let volume: VolumeId = id.backup_volume();
    let row = cx.world.volumes.get(volume.as_str());
    if !row.is_some_and(|row| row.value.temporary && row.value.domain == id.as_str()) {
        let message = format!("{} has no backup attached", id.name());
        return Err(Refusal::precondition(id.name(), Reason::NotAttached, message));
    }
    attach::detach_volume(cx, &volume, "")
}

fn temporary_volume(
    cx: &Context<'_>,
    id: String,
    domain: &DomainRecord,
    place: (&str, u64),
    backup: &BackupRecord,
    disk: &BackupContentDisk,
) -> VolumeRecord {
    let (backup, backup_disk) = (backup.id.clone(), disk.volume.clone());
    VolumeRecord { backup, backup_disk, ..staged_volume(cx, id, domain, place) }
}

fn staged_volume(
    cx: &Context<'_>,
    id: String,
    domain: &DomainRecord,
    (pool, size_bytes): (&str, u64),
) -> VolumeRecord {
    let uid = cx.ids.uuid();
    VolumeRecord {
        id,
        serial: serial(&uid),
        uid,
        state: VolumeState::Creating.into(),
        node: domain.node.clone(),
        pool: pool.to_owned(),
        size_bytes,
        create_time: Some(timestamp(cx.now.wall_ms)),
        temporary: true,
        ..VolumeRecord::default()
    }
}

/// `staged` has each new volume with the id of the one that it replaces, if any.
fn begin(
    cx: &Context<'_>,
    backup: &BackupRecord,
    row: &Versioned<DomainRecord>,
    domain: DomainRecord,
    staged: Vec<(VolumeRecord, String)>,
) -> Result<AcceptedOperation, Refusal> {
    let target = domain.id().name();
    let mut operation = new_operation(cx, OperationKind::RestoreBackup, target, FILL_WAIT_MS);
    operation.backup.clone_from(&backup.id);
    operation.status_message = format!("reading backups/{} on nodes/{}", backup.id, domain.node);
    let (mut txn, mut needs) =
        (series::touch(cx, Txn::new(), content_of(backup)), PoolNeeds::new());
    for (volume, replaced) in staged {
        // The allocation of a disk that was left on a lost node is unused.
        let old = cx.world.volumes.get(&replaced).map(|old| &old.value);
        let unused = old.filter(|old| old.state() == VolumeState::Failed);
        *needs.entry(volume.pool.clone()).or_default() +=
            volume.size_bytes.saturating_sub(unused.map_or(0, |old| old.size_bytes));
        txn = txn.absent::<VolumeRecord>(volume.id.clone()).put(&volume);
        operation.staged.insert(volume.id, replaced);
    }
    // An attached copy stays, so it must not take the reserve.
    let is_temporary = operation.staged.values().all(|replaced| !replaced.is_empty());
    if is_temporary && space::fits_reserve(cx, &domain, &needs) {
        needs.clear();
    }
    let txn = reserve_more(cx, txn, &domain, Resources::default(), &needs)?;
    Ok(hold(cx, txn, row, domain, operation))
}

/// Advances a restore as far as the node's reports allow.
pub(crate) fn step(update: &mut DomainUpdate<'_>) {
    let Some(operation) = update.operation.clone() else { return };
    if operation.staged.is_empty() {
        return match operation.volume.as_str() {
            "" => start::step(update, OperationKind::RestoreBackup),
            _ => hotplug::step(update, OperationKind::AttachVolume),
        };
    }
    match are_filled(update, &operation.staged) {
        Ok(false) => {}
        Err(why) => fail(update, &operation, why),
        Ok(true) if operation.staged.values().all(String::is_empty) => plug(update, &operation),
        Ok(true) if is_at_rest(&update.domain) => replace_disks(update, &operation),
        Ok(true) => stop(update),
    }
}

fn are_filled(
    update: &mut DomainUpdate<'_>,
    staged: &BTreeMap<String, String>,
) -> Result<bool, OperationError> {
    let cx = update.cx;
    if update.is_cancelled() {
        return Err(error(Reason::Cancelled, "cancelled on request"));
    }
    let mut are_filled = true;
    for id in staged.keys() {
        let row = cx.world.volumes.get(id).ok_or_else(resource_is_gone)?;
        let VolumeRecord { node, uid, .. } = &row.value;
        if cx.is_lost(node) || *node != update.domain.node || update.domain.failover.is_some() {
            return Err(error(Reason::NodeLost, format!("nodes/{node} is unreachable")));
        }
        if let Some(operation) = &mut update.operation {
            deadline::follow_volume(&cx, operation, node, uid);
        }
        if let Some(failed) =
            cx.observed.volume(node, uid).filter(|seen| seen.state() == VolumeState::Failed)
        {
            return Err(error(
                Reason::RestoreFailed,
                format!("nodes/{node}: {}", failed.state_reason),
            ));
        }
        are_filled &= row.value.state() == VolumeState::Ready;
    }
    if update.is_overdue(0) {
        let what = if are_filled { "stop the domain" } else { "fill the new disks" };
        let message = format!("nodes/{} did not {what} in time", update.domain.node);
        return Err(error(Reason::DeadlineExceeded, message));
    }
    Ok(are_filled)
}

fn stop(update: &mut DomainUpdate<'_>) {
    if update.domain.desired_power() != PowerState::Running {
        return;
    }
    update.domain.set_desired_power(PowerState::Stopped);
    update.domain.grace_ms = GRACE_MS;
    update.status("shutting the guest down");
    if let Some(operation) = &mut update.operation {
        operation.starts_domain = true;
        set_deadline(&update.cx, operation, START_WAIT_MS);
    }
}

fn plug(update: &mut DomainUpdate<'_>, stored: &OperationRecord) {
    let cx = update.cx;
    let row = stored.staged.keys().find_map(|id| cx.world.volumes.get(id));
    let is_steady = is_at_rest(&update.domain) || update.domain.state() == DomainState::Running;
    let Some(row) = row.filter(|_| is_steady) else { return };
    let mut volume = row.value.clone();
    let limits = update.domain.spec.as_ref().and_then(|spec| spec.disks.first()?.limits);
    let how = AttachOptions { read_only: true, limits, ..AttachOptions::default() };
    attach::add_disk(&cx, &mut update.domain, &mut volume, &how);
    update.write(|txn| txn.unchanged(row).put(&volume));
    let message =
        format!("a disk of backups/{} is attached as volumes/{}", stored.backup, volume.id);
    update.event(EventSeverity::Info, Reason::BackupRestored, message);
    if let Some(operation) = &mut update.operation {
        operation.staged.clear();
        operation.volume = volume.id;
        set_deadline(&cx, operation, hotplug::PLUG_WAIT_MS);
    }
}

fn replace_disks(update: &mut DomainUpdate<'_>, operation: &OperationRecord) {
    let cx = update.cx;
    let backup = &cx.world.backups.get(&operation.backup).map(|row| row.value);
    if backup.is_none() && !operation.backup.is_empty() {
        return fail(update, operation, resource_is_gone());
    }
    let mut domain = update.domain.clone();
    let mut missing = Vec::new();
    for (disk, old) in cx.world.disks_of(&update.row.value) {
        let staged = operation.staged.iter().find(|(_, replaced)| **replaced == old.value.id);
        if let Some(new) = staged.and_then(|(id, _)| cx.world.volumes.get(id)) {
            update.write(|txn| {
                let txn = txn.unchanged(new).delete::<VolumeRecord>(new.value.id.clone());
                let copy = NewContent::Copy(&new.value.uid);
                let (txn, _) = replace_content(&cx, txn, &mut domain, old, copy);
                let txn = set_size(txn, &mut domain, &old.value, new.value.size_bytes);
                let Some(backup) = backup else { return txn };
                restore_settings(&cx, txn, &mut domain, backup, &old.value)
            });
        } else if old.value.state() == VolumeState::Failed {
            match disk.filter(|disk| stranded::is_disposable(disk, &old.value)) {
                Some(disk) => {
                    update.write(|txn| stranded::dispose(&cx, txn, &mut domain, (disk, old)))
                }
                None => missing.push(old.value.name()),
            }
        }
    }
    update.domain = domain;
    if missing.is_empty() {
        update.set_state(DomainState::Stopped, "");
        start_again(update, operation.starts_domain);
    } else {
        update.domain.state_reason = format!(
            "these failed disks were not restored from the {}; restore or detach them to start the domain: {}",
            if backup.is_some() { "backup" } else { "replica" },
            missing.join(", ")
        );
    }
    if let Some(backup) = backup {
        let is_ordered = |id: &String| {
            let row = cx.world.volumes.get(id);
            row.is_some_and(|row| row.value.owner.is_some() && row.value.domain == update.domain.id)
        };
        let is_whole = missing.is_empty()
            && content_of(backup).disks.iter().all(|disk| {
                operation.staged.values().any(|id| *id == disk.volume) || is_ordered(&disk.volume)
            });
        let severity = if is_whole { EventSeverity::Info } else { EventSeverity::Warning };
        update.event(severity, Reason::BackupRestored, summary(backup, operation));
    } else {
        finish_from_replica(update);
    }
    if update.domain.state() != DomainState::Starting {
        return update.end(OperationState::Succeeded, None);
    }
    update.status("starting the domain");
    if let Some(operation) = &mut update.operation {
        operation.staged.clear();
        set_deadline(&cx, operation, START_WAIT_MS);
    }
}

fn finish_from_replica(update: &mut DomainUpdate<'_>) {
    let old_node = update.domain.left_on.last().cloned().unwrap_or_default();
    replica::reverse(&mut update.domain, &old_node, false);
    let lost = update.domain.replication.as_ref().map_or(0, |stored| stored.lost_seconds);
    let message = format!(
        "from its replica on nodes/{}, without the writes of the last {lost} s before nodes/{old_node} became unreachable",
        update.domain.node
    );
    let mut event =
        update.cx.event(EventSeverity::Warning, update.name(), Reason::ReplicaRestored, message);
    event.data.insert("lost_seconds".into(), lost.to_string());
    update.write(|txn| txn.put(&event));
}

fn summary(backup: &BackupRecord, operation: &OperationRecord) -> String {
    let disks = content_of(backup).disks.iter();
    let skipped = disks.filter(|disk| operation.staged.values().all(|id| *id != disk.volume));
    skipped.fold(format!("from backups/{}", backup.id), |text, disk| {
        format!("{text}, without its volumes/{}", disk.volume)
    })
}

fn start_again(update: &mut DomainUpdate<'_>, starts: bool) {
    update.domain.was_running = false;
    if starts && is_out_of_service(&update.domain) {
        update.domain.resumes = true;
    } else if starts {
        let cx = update.cx;
        power::starts(&cx, &mut update.domain);
    }
}

fn fail(update: &mut DomainUpdate<'_>, operation: &OperationRecord, mut why: OperationError) {
    let cx = update.cx;
    for row in operation.staged.keys().filter_map(|id| cx.world.volumes.get(id)) {
        update.write(|txn| content::discard_unfinished(&cx, txn, row));
    }
    // The guest was being stopped for nothing. One whose disks are on a lost node cannot start.
    if operation.starts_domain && update.domain.left_on.is_empty() {
        match is_at_rest(&update.domain) {
            true => start_again(update, true),
            false => update.domain.set_desired_power(PowerState::Running),
        }
    }
    why.message.push_str("; the domain's disks are unchanged");
    if why.reason != Reason::Cancelled {
        update.event(EventSeverity::Error, Reason::RestoreFailed, why.message.clone());
    }
    update.end(state_after(&why), Some(why));
}
