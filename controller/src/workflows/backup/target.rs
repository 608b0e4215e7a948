//! Backup targets, and the policies that name them.

use std::mem::take;

use drover_proto::agent::v1::BackupLocation;
use drover_proto::v1::{BackupPolicy, BackupTarget};
use drover_types::{BackupTargetId, Reason};

use super::manage::is_in_use;
use super::takeover;
use crate::model::{BackupRecord, BackupTargetRecord, World, content_of};
use crate::store::{TXN_BYTES_ENOUGH, Txn, Versioned};
use crate::workflows::base::context::Context;
use crate::workflows::base::refusal::Refusal;
use crate::workflows::base::time::timestamp;
use crate::workflows::base::version_gate::require_row_versions;

/// The leader uploads the cluster's state to each target.
const TARGETS_MAX: usize = 32;

/// Looks up a target by its name in the API.
///
/// # Errors
/// There is no such target.
pub fn known<'a>(
    world: &'a World,
    name: &str,
) -> Result<&'a Versioned<BackupTargetRecord>, Refusal> {
    let id = BackupTargetId::in_name(name).unwrap_or_default();
    world.backups.targets.get(id).ok_or_else(|| Refusal::NotFound { name: name.to_owned() })
}

/// Checks that this cluster may write and delete in the target with this bare id.
///
/// # Errors
/// The cluster was restored and has not taken over, or the target has another writer.
pub fn require_writable(world: &World, id: &str) -> Result<(), Refusal> {
    if takeover::is_awaited(world) {
        return Err(takeover::refusal(world));
    }
    let target = world.backups.targets.get(id).and_then(|row| row.value.target.as_ref());
    let Some(why) = target.and_then(taken_over) else { return Ok(()) };
    Err(Refusal::precondition(
        BackupTargetId::name_of(id),
        Reason::BackupTargetTakenOver,
        format!(
            "{why}. If this cluster should use it instead, run vpsctl cluster take-over --target {id}"
        ),
    ))
}

/// Describes the target if it has another writer.
#[must_use]
pub fn taken_over(target: &BackupTarget) -> Option<String> {
    let other = &target.writer.as_ref().filter(|writer| !writer.other.is_empty())?.other;
    Some(format!(
        "{} has another writer, so this cluster makes and deletes no backups there: {other}",
        target.name
    ))
}

/// The settings that nodes get, with their own credentials if the target has any.
#[must_use]
pub fn for_nodes(target: &BackupTarget) -> BackupTarget {
    let mut s3 = target.s3.clone();
    if let Some(s3) = s3.as_mut().filter(|_| has_node_credentials(target)) {
        s3.access_key_id = take(&mut s3.node_access_key_id);
        s3.secret_access_key = take(&mut s3.node_secret_access_key);
    }
    BackupTarget {
        s3,
        directory: target.directory.clone(),
        master_public_key: target.master_public_key.clone(),
        ..BackupTarget::default()
    }
}

/// Whether either part of the nodes' credentials is set.
#[must_use]
pub fn has_node_credentials(target: &BackupTarget) -> bool {
    let s3 = target.s3.as_ref();
    s3.is_some_and(|s3| !s3.node_access_key_id.is_empty() || !s3.node_secret_access_key.is_empty())
}

/// Adds a validated target.
///
/// # Errors
/// The name is taken, there are too many targets, or a controller is too old.
pub fn create(cx: &Context<'_>, id: &BackupTargetId, given: &BackupTarget) -> Result<Txn, Refusal> {
    let targets = &cx.world.backups.targets;
    if targets.contains_key(id.as_str()) {
        return Err(Refusal::AlreadyExists { name: id.name() });
    }
    if targets.size() >= TARGETS_MAX {
        let message = format!("the cluster has the maximum of {TARGETS_MAX} backup targets");
        let (subject, reason) = (id.name(), Reason::TooManyBackups);
        return Err(Refusal::precondition(subject, reason, message));
    }
    let target = BackupTarget { create_time: Some(timestamp(cx.now.wall_ms)), ..given.clone() };
    let record =
        BackupTargetRecord { id: id.to_string(), target: Some(target), cluster_state_clock_ms: 0 };
    let txn = Txn::new().term_is(cx.term).absent::<BackupTargetRecord>(id.as_str()).put(&record);
    // Its dry run must fail before the leader writes to the target.
    require_row_versions(cx, txn)
}

/// Replaces a target's settings. The cluster's state is stored at once, which also tests them.
pub fn update(cx: &Context<'_>, row: &Versioned<BackupTargetRecord>, target: BackupTarget) -> Txn {
    let id = row.value.id.clone();
    let record = BackupTargetRecord { id, target: Some(target), cluster_state_clock_ms: 0 };
    Txn::new().term_is(cx.term).unchanged(row).put(&record)
}

/// The next transaction that deletes a target, and whether it is the last. With `forget`, the
/// earlier ones delete the rows of its backups.
///
/// # Errors
/// The target does not exist, or is in use.
pub fn delete(cx: &Context<'_>, id: &BackupTargetId, forget: bool) -> Result<(Txn, bool), Refusal> {
    let (world, name) = (cx.world, id.name());
    let row = known(world, &name)?;
    let in_use = |user: String, hint: &str| {
        Refusal::precondition(
            name.clone(),
            Reason::BackupTargetInUse,
            format!("{name} is used by {user}: {hint}"),
        )
    };
    let names_it =
        |policy: Option<&BackupPolicy>| policy.is_some_and(|policy| policy.target == name);
    let plans = world.sales.plans.values().filter_map(|row| row.value.versions.last());
    let plans = plans.filter(|plan| names_it(plan.backup.as_ref())).map(|plan| plan.name.clone());
    let domains = world.domains.iter().filter(|(_, row)| names_it(world.backup_policy(&row.value)));
    if let Some(user) = plans.chain(domains.map(|(id, _)| id.name())).next() {
        return Err(in_use(user, "change its backup policy first"));
    }
    let mut txn = Txn::new().term_is(cx.term).unchanged(row);
    for backup in world.backups.all().filter(|backup| backup.origin.target == id.as_str()) {
        let backup = &backup.read();
        let user = backup.value.name();
        if !forget {
            return Err(in_use(user, "delete its backups first, or use --forget-backups"));
        }
        if is_in_use(world, &backup.value) {
            return Err(in_use(user, "wait until the work on that backup has finished"));
        }
        if txn.bytes() > TXN_BYTES_ENOUGH {
            return Ok((txn, false));
        }
        txn = txn.unchanged(backup).delete::<BackupRecord>(backup.value.id.clone());
    }
    Ok((txn.delete::<BackupTargetRecord>(id.as_str()), true))
}

/// The target, credentials and key with which an agent opens a backup.
pub(crate) fn location(world: &World, backup: &BackupRecord) -> Option<BackupLocation> {
    let target = world.backups.targets.get(&backup.target)?.value.target.as_ref()?;
    Some(BackupLocation {
        target: Some(for_nodes(target)),
        writer: target.writer.as_ref().map(|writer| writer.id.clone()).unwrap_or_default(),
        read_only: require_writable(world, &backup.target).is_err(),
        domain_uid: content_of(backup).domain_uid.clone(),
        key: backup.key.clone(),
        backup: backup.id.clone(),
    })
}
