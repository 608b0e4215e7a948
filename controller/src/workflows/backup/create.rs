//! Begins a backup. Its operation holds the domain only until the snapshot is taken.

use drover_proto::store::v1::BackupContentDisk;
use drover_proto::v1::{
    BackupState, DomainSpec, EventSeverity, OperationError, OperationKind, OperationState,
    SnapshotState,
};
use drover_types::{DomainId, ImageId, Reason, TenantId, VolumeId};

use super::{DAY_MS, health, jobs, manage, series, target};
use crate::model::{
    AgentFeature, BackupContent, BackupJob, BackupRecord, BackupSeriesRecord, BackupTargetRecord,
    DomainRecord, SnapshotRecord, VolumeRecord, World, backup_ms, content_of, is_future,
    is_refused, tenant_of,
};
use crate::store::{Txn, Versioned};
use crate::workflows::base::checks::require_idle_domain;
use crate::workflows::base::context::Context;
use crate::workflows::base::operation::{
    AcceptedOperation, hold, new_operation, resource_is_gone, set_deadline, state_after,
};
use crate::workflows::base::quota;
use crate::workflows::base::refusal::Refusal;
use crate::workflows::domain::changes::DomainUpdate;
use crate::workflows::domain::fields::{Class, Classified};
use crate::workflows::domain::{resize, snapshot};
use crate::workflows::storage::install;
use crate::workflows::storage::space::{self, Temporary, backup_snapshot_id};

/// Bounds a domain's rows. Retention keeps at most 400.
const BACKUPS_MAX: usize = 500;
/// A change that the pool failed to report would otherwise be missing from every later backup.
pub(super) const FULL_READ_MS: i64 = 30 * DAY_MS;
/// How long a backup may wait for a free job on its node.
const QUEUE_WAIT_MS: i64 = DAY_MS;

/// The initiator of a backup.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Requester {
    /// The domain's policy.
    Schedule,
    /// The provider's staff.
    Provider,
    /// The domain's tenant.
    Tenant,
}

/// Backs up a domain. An empty `target` selects that of its policy, or else the only one.
///
/// # Errors
/// No snapshot can be taken, there is no target, or the domain has too many backups.
pub fn create_backup(
    cx: &Context<'_>,
    id: &DomainId,
    target: &str,
    requester: Requester,
) -> Result<AcceptedOperation, Refusal> {
    let row = require_idle_domain(cx, id)?;
    let domain = &row.value;
    let refuse = |reason, message| Refusal::precondition(id.name(), reason, message);
    let target = choose_target(cx.world, domain, target)?;
    target::require_writable(cx.world, &target.value.id)?;
    let earlier = cx.world.backups.of(&domain.id, &domain.uid);
    if let Some(running) = earlier.iter().find(|row| row.value.state() == BackupState::Creating) {
        let message = format!("backups/{} of {} is still running", running.value.id, id.name());
        return Err(refuse(Reason::BackupInUse, message));
    }
    if earlier.iter().filter(|row| !is_refused(&row.value)).count() >= BACKUPS_MAX {
        let message = format!("{} has {BACKUPS_MAX} backups: delete one first", id.name());
        return Err(refuse(Reason::TooManyBackups, message));
    }
    if requester == Requester::Tenant {
        check_deleted_domains(cx.world, tenant_of(domain))?;
    }
    let is_data = |volume: &&VolumeRecord| {
        let name = volume.name();
        domain.spec.iter().flat_map(|spec| &spec.disks).any(|d| d.volume == name && !d.cdrom)
    };
    let volumes: Vec<_> =
        snapshot::own_disks(cx, domain).map(|row| &row.value).filter(is_data).collect();
    let backup_id = cx.ids.uuid();
    let mut snapshot =
        snapshot::new_snapshot(cx, backup_snapshot_id(&backup_id), domain, &volumes)?;
    snapshot.backup.clone_from(&backup_id);
    space::check_temporary(cx, domain, &space::part_needs(&snapshot.parts), Temporary::Backup)?;
    if !cx.world.supports(&domain.node, AgentFeature::Backups) {
        let message = format!("nodes/{} {}", domain.node, AgentFeature::Backups.missing());
        return Err(refuse(Reason::AgentTooOld, message));
    }

    let content = BackupContent {
        scheduled: requester == Requester::Schedule,
        by_tenant: requester == Requester::Tenant,
        ..describe(cx.world, domain, &volumes, &snapshot)
    };
    let series = series::for_target(cx, &content, &target.value.id, &earlier);
    let kind = OperationKind::CreateBackup;
    let mut operation = new_operation(cx, kind, id.name(), snapshot::TAKE_WAIT_MS);
    operation.backup.clone_from(&backup_id);
    operation.status_message = format!("taking a snapshot on nodes/{}", domain.node);
    let mut backup = BackupRecord {
        id: backup_id,
        target: target.value.id.clone(),
        key: series.key.clone(),
        content: Some(content),
        state: BackupState::Creating.into(),
        operation: operation.id.clone(),
        chain_ms: cx.now.wall_ms,
        full_read_ms: cx.now.wall_ms,
        ..BackupRecord::default()
    };
    if let Some(base) = choose_base(&earlier, &backup, &series) {
        (backup.base, backup.chain_ms) = (base.id.clone(), base.chain_ms);
        if cx.now.wall_ms - base.full_read_ms < FULL_READ_MS {
            backup.full_read_ms = base.full_read_ms;
        }
    }
    let txn = series::write(cx, Txn::new().put(&backup).put(&snapshot), &series);
    let txn = txn.present::<BackupTargetRecord>(backup.target);
    Ok(hold(cx, txn, row, domain.clone(), operation))
}

/// Backups outlast their domains, so a tenant could fill the target by ordering, backing up and deleting.
fn check_deleted_domains(world: &World, tenant: &str) -> Result<(), Refusal> {
    let kept = world.whole().backups.bytes_of_deleted(tenant);
    let allowed = quota::allowed(world, tenant).disk_bytes();
    if kept <= allowed {
        return Ok(());
    }
    let subject = TenantId::name_of(tenant);
    let message = format!(
        "quota.disk_bytes of {subject} is {allowed}, and the backups that it made of deleted \
         domains hold {kept}: try again when they have expired, or ask the provider"
    );
    Err(Refusal::Quota { subject, message })
}

fn choose_target<'a>(
    world: &'a World,
    domain: &DomainRecord,
    given: &str,
) -> Result<&'a Versioned<BackupTargetRecord>, Refusal> {
    let targets = &world.backups.targets;
    match (given, world.backup_policy(domain), targets.values().next()) {
        ("", Some(policy), _) => target::known(world, &policy.target),
        ("", None, Some(only)) if targets.size() == 1 => Ok(only),
        ("", None, any) => Err(Refusal::precondition(
            domain.name(),
            Reason::NoBackupTarget,
            match any {
                Some(_) => {
                    format!("domains/{} has no backup policy: give a target (--target)", domain.id)
                }
                None => "the cluster has no backup target: see vpsctl backup target create".into(),
            },
        )),
        (name, ..) => target::known(world, name),
    }
}

/// The newest complete backup in the same place, unless damage was found since its chain began, or
/// is suspected.
fn choose_base<'a>(
    earlier: &'a [Versioned<BackupRecord>],
    new: &BackupRecord,
    series: &BackupSeriesRecord,
) -> Option<&'a BackupRecord> {
    let rows = earlier.iter().map(|row| &row.value);
    let mut rows = rows.filter(|old| !is_future(backup_ms(old), backup_ms(new)));
    let newest = rows.rfind(|old| {
        old.state() == BackupState::Ready && (&old.target, &old.key) == (&new.target, &new.key)
    });
    let is_suspected = earlier.iter().any(|row| manage::is_suspected(&row.value));
    newest.filter(|base| base.chain_ms > series.damaged_ms && !is_suspected)
}

/// The description of the domain as it is after its next start. `volumes` are those of the
/// snapshot's parts.
fn describe(
    world: &World,
    domain: &DomainRecord,
    volumes: &[&VolumeRecord],
    snapshot: &SnapshotRecord,
) -> BackupContent {
    // A domain that is recreated from the backup has no shared firewalls, and must not be open.
    let mut next = world.with_merged_firewalls(domain);
    resize::take_next(&mut next);
    let mut spec: DomainSpec = next.spec.unwrap_or_default();
    spec.disks.retain(|disk| volumes.iter().any(|one| disk.volume == one.name()));
    let disks = volumes.iter().zip(&snapshot.parts).map(|(volume, part)| BackupContentDisk {
        volume: volume.id.clone(),
        size_bytes: volume.size_bytes,
        serial: part.serial.clone(),
        slot: volume.slot,
        origin_digest: part.origin_digest.clone(),
        has_owner: volume.owner.is_some(),
    });
    let (tenant_identity, plan_identity) = world.identities(domain);
    BackupContent {
        domain: domain.id.clone(),
        domain_uid: domain.uid.clone(),
        time: snapshot.create_time,
        spec: Some(spec),
        disks: disks.collect(),
        contract: domain.contract.as_deref().cloned(),
        external_id: domain.external_id.clone(),
        system: Some(Box::new(domain.only(&[Class::Content]))),
        transfer_clock_ms: domain.transfer_clock_ms,
        tenant_identity,
        plan_identity,
        // For older releases, which do not read `system`.
        instance_id: domain.instance_id.clone(),
        firmware: domain.firmware,
        has_booted_directly: domain.has_booted_directly,
        ..BackupContent::default()
    }
}

/// The domain that a backup describes.
pub(super) fn described(content: &BackupContent) -> DomainRecord {
    let mut domain = DomainRecord {
        spec: content.spec.clone(),
        contract: content.contract.clone().map(Box::new),
        external_id: content.external_id.clone(),
        instance_id: content.instance_id.clone(),
        firmware: content.firmware,
        has_booted_directly: content.has_booted_directly,
        ..DomainRecord::default()
    };
    content.system.iter().for_each(|saved| domain.copy_classes(saved, &[Class::Content]));
    domain
}

/// The id and digest of the image that a disk of the backup was installed from.
pub(super) fn origin<'a>(
    world: &'a World,
    backup: &'a BackupRecord,
    disk: &'a BackupContentDisk,
) -> (&'a str, &'a str) {
    let mut disks = content_of(backup).spec.iter().flat_map(|spec| &spec.disks);
    let stored = disks.find(|stored| VolumeId::in_name(&stored.volume) == Some(&disk.volume));
    let image = stored.map_or("", |stored| ImageId::bare(&stored.image));
    let revision = world.backups.get(&backup.id).map_or(0, |row| row.create_revision);
    match disk.origin_digest.as_str() {
        "" => (image, install::digest_at(world, image, revision)),
        digest => (image, digest),
    }
}

/// Releases the domain and queues the upload once the snapshot is taken.
pub(crate) fn step(update: &mut DomainUpdate<'_>) {
    let cx = update.cx;
    let id =
        update.operation.as_ref().map(|operation| operation.backup.clone()).unwrap_or_default();
    let Some(row) = &cx.world.backups.get(&id) else {
        return update.end(OperationState::Failed, Some(resource_is_gone()));
    };
    let snapshot = cx.world.snapshots.get(&backup_snapshot_id(&id));
    let taken = match snapshot.filter(|row| row.value.state() == SnapshotState::Creating) {
        Some(snapshot) => snapshot::await_taken(update, snapshot),
        None => Some(Err(resource_is_gone())),
    };
    match taken {
        None => {}
        Some(Err(why)) => fail(update, row, why),
        Some(Ok(quiesced)) => {
            let content = Some(BackupContent { quiesced, ..content_of(&row.value).clone() });
            let job = Some(BackupJob::default());
            update.write(|txn| {
                txn.unchanged(row).put(&BackupRecord { content, job, ..row.value.clone() })
            });
            update.status("queued on its node");
            update
                .operation
                .iter_mut()
                .for_each(|operation| set_deadline(&cx, operation, QUEUE_WAIT_MS));
            update.domain.operation.clear();
        }
    }
}

fn fail(update: &mut DomainUpdate<'_>, row: &Versioned<BackupRecord>, why: OperationError) {
    let backup = jobs::failed(&update.cx, &row.value, &why.message);
    update.write(|txn| txn.unchanged(row).put(&backup));
    if why.reason != Reason::Cancelled && !health::is_retry(update.cx.world, &row.value) {
        let message = format!("backups/{}: {}", backup.id, why.message);
        update.event(EventSeverity::Error, Reason::BackupFailed, message);
    }
    update.end(state_after(&why), Some(why));
}
