//! Requests that verify, delete and import backups.

use drover_proto::v1::{BackupState, OperationKind, VolumeState};
use drover_types::{BackupId, Reason};

use super::{DAY_MS, series, target};
use crate::model::{
    BackupContent, BackupJob, BackupRecord, BackupTargetRecord, CLUSTER_KEY, World, backup_ms,
    content_of, is_future,
};
use crate::store::{Txn, Versioned};
use crate::workflows::base::context::Context;
use crate::workflows::base::operation::{AcceptedOperation, new_operation};
use crate::workflows::base::refusal::Refusal;
use crate::workflows::domain::changes::DomainUpdate;

/// Looks up a backup.
///
/// # Errors
/// There is no such backup.
pub fn known(world: &World, id: &BackupId) -> Result<Versioned<BackupRecord>, Refusal> {
    world.backups.get(id.as_str()).ok_or_else(|| Refusal::NotFound { name: id.name() })
}

/// Looks up a backup that was completed. The undamaged disks of a damaged one can still be read.
pub(crate) fn complete(world: &World, id: &BackupId) -> Result<Versioned<BackupRecord>, Refusal> {
    let row = known(world, id)?;
    let why = match row.value.state() {
        BackupState::Ready | BackupState::Damaged => return Ok(row),
        BackupState::Creating => "is still running: wait for it",
        BackupState::Deleting => "is being deleted: choose another backup",
        BackupState::Failed | BackupState::Unspecified => "has failed: choose another backup",
    };
    let (subject, message) = (id.name(), format!("{} {why}", id.name()));
    Err(Refusal::precondition(subject, Reason::BackupNotReady, message))
}

/// Whether an operation creates, verifies or restores the backup, or a running backup builds on it. A
/// scheduled verification does not count, and is abandoned.
pub(super) fn is_in_use(world: &World, backup: &BackupRecord) -> bool {
    let uses = |other: &BackupRecord| {
        other.id == backup.id && !other.operation.is_empty() || other.base == backup.id
    };
    world.backups.active().any(|row| uses(&row.value))
        || world.creating().any(|row| row.value.backup == backup.id)
}

fn in_use(id: &BackupId, why: &str) -> Refusal {
    let message = format!("{} {why}: try again when that has finished", id.name());
    Refusal::precondition(id.name(), Reason::BackupInUse, message)
}

/// Queues the verification of a backup.
///
/// # Errors
/// The backup does not exist, is incomplete, or is already being verified.
pub fn verify_backup(cx: &Context<'_>, id: &BackupId) -> Result<AcceptedOperation, Refusal> {
    let row = &complete(cx.world, id)?;
    if !row.value.operation.is_empty() {
        return Err(in_use(id, "is being verified"));
    }
    let content = content_of(&row.value);
    // Another tenant's domain may have the name by now.
    let domain = cx.world.same_domain(&content.domain, &content.domain_uid);
    let target = domain.map_or_else(|| CLUSTER_KEY.to_owned(), |row| row.value.id().name());
    let mut operation = new_operation(cx, OperationKind::VerifyBackup, target, DAY_MS);
    operation.backup = id.to_string();
    operation.status_message = format!("verifying {}", id.name());
    let mut backup = BackupRecord { operation: operation.id.clone(), ..row.value.clone() };
    // A scheduled verification that is under way continues.
    backup.job.get_or_insert_default();
    let txn = Txn::new().term_is(cx.term).unchanged(row).put(&backup).put(&operation);
    Ok(AcceptedOperation { txn: series::touch(cx, txn, content), operation })
}

/// Queues the verification of a backup that the domain's node could not restore, because it may be
/// damaged.
pub(crate) fn note_failed_restore(update: &mut DomainUpdate<'_>) {
    let (cx, domain) = (update.cx, &update.row.value);
    let Some(operation) = cx.world.operation(&domain.operation_id()) else {
        return;
    };
    let Some(row) = &cx.world.backups.get(&operation.backup) else { return };
    let staged = operation.staged.keys().filter_map(|id| cx.world.volumes.get(id));
    let volumes = staged.chain(cx.world.volumes_of(domain)).map(|volume| &volume.value);
    let mut reports = volumes
        .filter(|volume| volume.backup == row.value.id)
        .filter_map(|volume| cx.observed.volume(&volume.node, &volume.uid));
    let failed = reports.find(|seen| seen.state() == VolumeState::Failed);
    let is_trusted = row.value.state() == BackupState::Ready && !is_suspected(&row.value);
    if let Some(failed) = failed.filter(|_| is_trusted) {
        let mut backup = row.value.clone();
        backup.state_reason = format!("a restore failed: {}", failed.state_reason);
        backup.job.get_or_insert_default();
        update.write(|txn| txn.unchanged(row).put(&backup));
    }
}

/// Whether the backup is being verified after a failure.
pub(super) fn is_suspected(backup: &BackupRecord) -> bool {
    backup.state() == BackupState::Ready && backup.job.is_some() && !backup.state_reason.is_empty()
}

/// Marks a backup as DELETING. Its row remains until a job has removed its objects.
///
/// # Errors
/// The backup does not exist or is in use, or this cluster only reads its target.
pub fn delete_backup(cx: &Context<'_>, id: &BackupId) -> Result<Txn, Refusal> {
    let row = &known(cx.world, id)?;
    target::require_writable(cx.world, &row.value.target)?;
    if row.value.state() == BackupState::Deleting {
        return Ok(Txn::new());
    }
    if is_in_use(cx.world, &row.value) {
        return Err(in_use(id, "is being created, verified or restored, or a backup builds on it"));
    }
    Ok(begin_deletion(cx, row, BackupJob::default()))
}

pub(super) fn begin_deletion(
    cx: &Context<'_>,
    row: &Versioned<BackupRecord>,
    job: BackupJob,
) -> Txn {
    let state = BackupState::Deleting.into();
    let backup = BackupRecord { state, job: Some(job), ..row.value.clone() };
    let txn = Txn::new().term_is(cx.term).unchanged(row).put(&backup);
    series::touch(cx, txn, content_of(&backup))
}

/// Whether a later domain with the name of this backup's domain has a newer backup. In a restored
/// cluster, this shows that the domain was deleted after the cluster's state was saved.
pub(crate) fn is_superseded(cx: &Context<'_>, backup: &BackupRecord) -> bool {
    let own = content_of(backup);
    let newer = cx.world.backups.after((own.domain.clone(), backup_ms(backup), backup.id.clone()));
    let newer = newer.take_while(|row| !is_future(backup_ms(&row.value), cx.now.wall_ms));
    let named = newer.map(|row| row.value).take_while(|it| content_of(it).domain == own.domain);
    let newest = named.filter(|other| other.state() == BackupState::Ready).last();
    newest.is_some_and(|other| content_of(&other).domain_uid != own.domain_uid)
}

/// Checks the key of a backup to import. Any node can store a backup under a key of its own, and
/// describe it as another domain's.
///
/// # Errors
/// This cluster has made backups of the domain, and knows none with this key.
pub fn require_known_key(
    world: &World,
    id: &BackupId,
    key: &[u8],
    content: &BackupContent,
) -> Result<(), Refusal> {
    let rows = world.backups.of(&content.domain, &content.domain_uid);
    // Imported backups have no chain.
    let is_own = |backup: &BackupRecord| {
        backup.chain_ms != 0 && matches!(backup.state(), BackupState::Ready | BackupState::Damaged)
    };
    if !rows.iter().any(|row| is_own(&row.value)) || rows.iter().any(|row| row.value.key == key) {
        return Ok(());
    }
    let message = format!(
        "it has another key than the backups that this cluster has made of domains/{}, so a \
         compromised node may have forged it. If it is genuine, import it with --trust-new-keys",
        content.domain
    );
    Err(Refusal::precondition(id.name(), Reason::BackupKeyUnknown, message))
}

/// Registers a backup that is in a target. No later backup builds on it, and it expires only if its
/// domain is in this cluster.
///
/// # Errors
/// The target does not exist.
pub fn import_backup(
    cx: &Context<'_>,
    id: &BackupId,
    target: &str,
    key: &[u8],
    content: &BackupContent,
) -> Result<Txn, Refusal> {
    let target = &target::known(cx.world, target)?.value.id;
    if cx.world.backups.get(id.as_str()).is_some() {
        return Ok(Txn::new());
    }
    let backup = BackupRecord {
        id: id.to_string(),
        target: target.clone(),
        key: key.to_vec().into(),
        content: Some(content.clone()),
        state: BackupState::Ready.into(),
        ..BackupRecord::default()
    };
    let txn = Txn::new().term_is(cx.term).absent::<BackupRecord>(id.as_str()).put(&backup);
    Ok(series::touch(cx, txn.present::<BackupTargetRecord>(target.clone()), content))
}
