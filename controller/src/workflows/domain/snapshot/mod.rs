//! Snapshots: point-in-time copies of all of a domain's disks, with one part per disk.
//!
//! The agent takes the parts only while the row is CREATING. The operation holds the domain, so it
//! cannot migrate meanwhile. On failure the row is deleted and the parts become garbage. Those
//! garbage rows are kept for a minimum time, because the agent may finish a part late.
//!
//! Parts are independent of their volumes, which may be replaced, deleted or migrated. After a
//! migration they follow their domain (`relocate`). A snapshot that was taken for a backup or an image
//! (`capture`) is hidden, and stays only while that needs it.
//!
//! A restore replaces the volumes with new ones created from the parts (`storage/content.rs`), and
//! keeps the snapshot. A snapshot on another node is copied first (`transfer`); otherwise the old
//! volumes stay until the new ones are complete (`undo`).

pub(crate) mod capture;
pub(crate) mod relocate;
pub(crate) mod transfer;

use std::collections::{BTreeMap, BTreeSet};

use drover_proto::store::v1::{PendingRestore, SnapshotTransfer};
use drover_proto::v1::{
    DomainState, EventSeverity, OperationError, OperationKind, OperationState, PoolState,
    SnapshotState, VolumeState,
};
use drover_types::{DomainId, MigrationLimits, NodeId, Reason, SnapshotId};

use super::changes::DomainUpdate;
use super::restart::{self, Change, Prepared};
use super::{restore_scope, system, undo};
use crate::model::{
    DomainRecord, ImageRecord, SnapshotPart, SnapshotRecord, VolumeRecord, is_at_rest, is_hidden,
    is_same_volume, serial_of, tenant_in_id, tenant_of, unready,
};
use crate::scheduler::{PoolNeeds, listed};
use crate::store::{Txn, Versioned};
use crate::workflows::base::checks::{
    busy, check_etag, check_not_importing, known_node, lost_node_hint, require_idle_domain,
    wrong_state,
};
use crate::workflows::base::context::{Context, Step};
use crate::workflows::base::operation::{
    AcceptedOperation, error, hold, new_operation, resource_is_gone,
};
use crate::workflows::base::placement::reserve;
use crate::workflows::base::refusal::Refusal;
use crate::workflows::base::time::timestamp;
use crate::workflows::base::work_queue::WorkQueue;
use crate::workflows::storage::content::{NewContent, refill, replace_content, resting};
use crate::workflows::storage::garbage::discard_snapshot;
use crate::workflows::storage::install;
use crate::workflows::storage::space::{self, Temporary};

/// Freezing the guest is bounded. If the pool must copy the volumes, the deadline follows the copy.
pub(crate) const TAKE_WAIT_MS: i64 = 2 * 60_000;
/// The maximum number of snapshots per domain, since the desired state lists all of them.
pub const SNAPSHOTS_MAX: usize = 64;

/// Takes a snapshot of a running or stopped domain.
///
/// # Errors
/// The name is taken; the domain does not exist, is busy or has no disks; a disk is not READY; the
/// node is lost; or a pool, or the tenant's share of it, lacks the space.
pub fn create_snapshot(
    cx: &Context<'_>,
    id: &SnapshotId,
    domain: &DomainId,
) -> Result<AcceptedOperation, Refusal> {
    if cx.world.snapshots.contains_key(id.as_str()) {
        return Err(Refusal::AlreadyExists { name: id.name() });
    }
    let row = require_idle_domain(cx, domain)?;
    let record = &row.value;
    let volumes: Vec<&VolumeRecord> = own_disks(cx, record).map(|row| &row.value).collect();
    let mut snapshot = new_snapshot(cx, id.to_string(), record, &volumes)?;
    // The disk has the passwords that were in force, and they are not set again.
    let system = DomainRecord { password_hashes: BTreeMap::new(), ..system::settings(record) };
    snapshot.system = Some(Box::new(system));
    let stored = cx.world.visible_snapshots_of(record).count();
    if stored >= SNAPSHOTS_MAX {
        let (subject, reason) = (domain.name(), Reason::TooManySnapshots);
        let message = format!(
            "{subject} has {stored} snapshots, and the limit is {SNAPSHOTS_MAX}: delete one first"
        );
        return Err(Refusal::precondition(subject, reason, message));
    }
    let kind = OperationKind::CreateSnapshot;
    let mut operation = new_operation(cx, kind, domain.name(), TAKE_WAIT_MS);
    operation.status_message = format!("taking {} on nodes/{}", id.name(), record.node);
    let needs = space::part_needs(&snapshot.parts);
    let txn = if is_for_provider_backup(id.as_str()) {
        space::check_temporary(cx, record, &needs, Temporary::Backup)?;
        Txn::new()
    } else {
        claim_space(cx, record, (id.as_str(), "the snapshot"), &needs)?
    };
    let txn = txn.absent::<SnapshotRecord>(id.as_str()).put(&snapshot);
    Ok(hold(cx, txn, row, record.clone(), operation))
}

/// Whether a snapshot is the temporary one of `vpsctl backup create`, run by staff.
pub(crate) fn is_for_provider_backup(snapshot: &str) -> bool {
    snapshot.strip_prefix("backup-").is_some_and(|id| uuid::Uuid::try_parse(id).is_ok())
}

/// Allocates space on the domain's node for the snapshot or image with this id. The tenant's share
/// applies to the names that the tenant can choose, so staff exceed it with any other.
fn claim_space(
    cx: &Context<'_>,
    domain: &DomainRecord,
    (id, what): (&str, &str),
    needs: &PoolNeeds,
) -> Result<Txn, Refusal> {
    needs.keys().try_for_each(|pool| check_pool(cx, domain, pool))?;
    let tenant = Some(tenant_of(domain)).filter(|it| !it.is_empty() && *it == tenant_in_id(id));
    space::check_lasting(cx, (domain.name(), what), &domain.node, needs, tenant)?;
    Ok(reserve(Txn::new(), known_node(cx, &domain.node_id())?))
}

/// The row of a new snapshot of these volumes, if it can be taken now. The caller finds its space.
pub(crate) fn new_snapshot(
    cx: &Context<'_>,
    id: String,
    record: &DomainRecord,
    volumes: &[&VolumeRecord],
) -> Result<SnapshotRecord, Refusal> {
    check_not_importing(record)?;
    let domain = &record.id();
    let running = record.state() == DomainState::Running && record.migration.is_none();
    if !running && !is_at_rest(record) {
        let accepted = "a snapshot requires a RUNNING, STOPPED, FAILED or SAVED domain";
        return Err(wrong_state(domain, record, accepted));
    }
    let refuse = |reason, message| Err(Refusal::precondition(domain.name(), reason, message));
    let node = &record.node;
    if cx.is_lost(node) || record.failover.is_some() {
        return refuse(
            Reason::NodeLost,
            format!("{} is on nodes/{node}, which is unreachable", domain.name()),
        );
    }
    if volumes.is_empty() {
        return refuse(Reason::NoDisks, format!("{} has no disks", domain.name()));
    }
    if let Some(volume) = volumes.iter().find(|volume| volume.state() != VolumeState::Ready) {
        return refuse(Reason::VolumeNotReady, unready(volume));
    }
    let part = |volume: &&VolumeRecord| SnapshotPart {
        uid: cx.ids.uuid(),
        volume: volume.id.clone(),
        volume_uid: volume.uid.clone(),
        pool: volume.pool.clone(),
        size_bytes: volume.size_bytes,
        serial: serial_of(volume),
        image: volume.image.clone(),
        origin_digest: (cx.world.volumes.get(&volume.id))
            .map(|row| install::origin_digest(cx.world, row))
            .unwrap_or_default(),
        is_system_disk: system::is_on(record, &volume.id),
    };
    Ok(SnapshotRecord {
        id,
        uid: cx.ids.uuid(),
        domain: record.id.clone(),
        domain_uid: record.uid.clone(),
        node: node.clone(),
        state: SnapshotState::Creating.into(),
        parts: volumes.iter().map(part).collect(),
        create_time: Some(timestamp(cx.now.wall_ms)),
        ..SnapshotRecord::default()
    })
}

/// Refuses a pool of the domain's node that accepts no new volumes.
fn check_pool(cx: &Context<'_>, domain: &DomainRecord, pool: &str) -> Result<(), Refusal> {
    let node = &domain.node;
    let pool = cx.observed.nodes.get(&NodeId::trusted(node)).and_then(|seen| seen.pools.get(pool));
    let Some(pool) = pool.filter(|pool| pool.state() != PoolState::Ready) else { return Ok(()) };
    let why = match pool.state() {
        PoolState::Filling => "its usage threshold is exceeded",
        _ => pool.state_reason.as_str(),
    };
    Err(Refusal::precondition(
        domain.name(),
        Reason::PoolClosed,
        format!("pool {} of nodes/{node} accepts no new volumes or snapshots: {why}", pool.id),
    ))
}

/// The disks of the domain's specification, without a rescue disk, saved memory, an attached
/// backup or an ISO from InsertMedium.
pub(crate) fn own_disks<'a>(
    cx: &Context<'a>,
    domain: &'a DomainRecord,
) -> impl Iterator<Item = &'a Versioned<VolumeRecord>> {
    let disks = cx.world.disks_of(domain);
    disks.filter_map(|(disk, volume)| disk.map(|_| volume)).filter(|row| !row.value.temporary)
}

/// The domain with the settings of the snapshot's system, and the image that it was installed from.
/// For an older snapshot, they are the present ones.
#[must_use]
pub fn system_of<'a>(
    cx: &Context<'a>,
    snapshot: &SnapshotRecord,
    domain: &DomainRecord,
) -> (DomainRecord, Option<&'a ImageRecord>) {
    let mut then = domain.clone();
    snapshot.system.iter().for_each(|saved| system::restore(&mut then, saved));
    let image = snapshot.parts.first().and_then(|part| match part.serial.as_str() {
        "" => install::origin_of(cx.world, cx.world.volumes.get(&part.volume)?),
        _ => install::origin(cx.world, &part.image, &part.origin_digest),
    });
    (then, image)
}

/// Reverts a stopped domain's disks, and the settings of their content, to the snapshot. Disks that
/// are not in the snapshot are unchanged, as are the tenant's volumes that are not `named`. A disk that
/// has grown keeps its size.
///
/// # Errors
/// The snapshot does not exist or is not READY; the domain is busy, running or saved; its node or
/// the snapshot's is lost; or none of its disks is in the snapshot.
pub fn restore_snapshot(
    cx: &Context<'_>,
    id: &SnapshotId,
    named: &[String],
) -> Result<AcceptedOperation, Refusal> {
    let row = resting(cx, &known_owner(cx, id)?.value.id())?;
    Ok(prepare_restore(cx, &row.value, id, named)?.accept(cx, row))
}

/// Like [`restore_snapshot`], but stops a running domain first, and starts it again afterwards.
///
/// # Errors
/// Also if a running domain is suspended, or a controller is too old.
pub fn restore_with_restart(
    cx: &Context<'_>,
    id: &SnapshotId,
    named: &[String],
) -> Result<AcceptedOperation, Refusal> {
    let domain = &known_owner(cx, id)?.value;
    if is_at_rest(domain) {
        return restore_snapshot(cx, id, named);
    }
    let snapshot = id.to_string();
    let change = match named {
        [] => Change::RestoreSnapshot(snapshot),
        _ => Change::RestoreWithVolumes(PendingRestore { snapshot, volumes: named.to_vec() }),
    };
    Ok(restart::with_change(cx, &domain.id(), change)?.accepted)
}

fn known_owner<'a>(
    cx: &Context<'a>,
    id: &SnapshotId,
) -> Result<&'a Versioned<DomainRecord>, Refusal> {
    let record = &known(cx, id)?.value;
    let name = || record.domain_id().name();
    owner(cx, record).ok_or_else(|| Refusal::NotFound { name: name() })
}

/// Decides the restore of a stopped domain.
pub(super) fn prepare_restore(
    cx: &Context<'_>,
    before: &DomainRecord,
    id: &SnapshotId,
    named: &[String],
) -> Result<Prepared, Refusal> {
    let snapshot = known(cx, id)?;
    let (record, domain_id) = (&snapshot.value, before.id());
    // The name may have passed to another domain's snapshot while this domain was stopping.
    if record.domain_uid != before.uid {
        return Err(Refusal::NotFound { name: id.name() });
    }
    let refuse = |reason, message| Err(Refusal::precondition(id.name(), reason, message));
    if record.state() != SnapshotState::Ready {
        return refuse(Reason::SnapshotNotReady, not_ready(record));
    }
    let node = &before.node;
    if cx.is_lost(node) {
        return refuse(
            Reason::NodeLost,
            format!("the node of {} is unreachable: {}", domain_id.name(), lost_node_hint(node)),
        );
    }
    let Some(source) = source_node(cx, record, node) else {
        let state = match cx.is_dead(&record.node) {
            true => format!(
                "was declared dead: once its host is back, run vpsctl node readmit {}",
                record.node
            ),
            false => "is unreachable: wait until the node is READY".to_owned(),
        };
        let message = format!(
            "{} is on nodes/{}, which {state}, or restore another snapshot or a backup",
            id.name(),
            record.node
        );
        return refuse(Reason::NodeLost, message);
    };
    let disk = |part| own_disks(cx, before).find(|volume| is_part_of(snapshot, part, volume));
    let mut disks: Vec<_> =
        record.parts.iter().filter_map(|part| Some((part, disk(part)?))).collect();
    if disks.is_empty() {
        let parts = record.parts.iter().map(|part| part.volume_id().name());
        let message = format!(
            "{} contains {}, none of which is still attached to {}",
            id.name(),
            listed(parts, record.parts.len(), ", "),
            domain_id.name()
        );
        return refuse(Reason::NoSuchDisks, message);
    }
    let restorable: Vec<_> = disks.iter().map(|(_, volume)| &volume.value).collect();
    restore_scope::check(&id.name(), named, &restorable)?;
    disks.retain(|(_, volume)| restore_scope::includes(named, &volume.value));
    if let Some((_, volume)) = disks.iter().find(|(part, volume)| part.pool != volume.value.pool) {
        let message = format!(
            "{} has not followed volumes/{} into pool {} yet: try again when it has",
            id.name(),
            volume.value.id,
            volume.value.pool
        );
        return refuse(Reason::SnapshotNotReady, message);
    }
    if let Some(saved) = disks.iter().find_map(|(part, _)| saved_system(record, part, before)) {
        system::check_firmware(cx, before, saved)?;
    }
    begin_restore(cx, snapshot, source, before, &disks)
}

/// Whether the part was taken from this volume. An older part has no serial number, but its volume's
/// row is older than the snapshot's.
fn is_part_of(
    snapshot: &Versioned<SnapshotRecord>,
    part: &SnapshotPart,
    volume: &Versioned<VolumeRecord>,
) -> bool {
    is_same_volume(&volume.value, &part.volume, &part.serial, part.size_bytes)
        && (!part.serial.is_empty() || volume.create_revision <= snapshot.create_revision)
}

/// The settings that return with this part, if the domain boots from it.
fn saved_system<'a>(
    snapshot: &'a SnapshotRecord,
    part: &SnapshotPart,
    domain: &DomainRecord,
) -> Option<&'a DomainRecord> {
    let is_system = part.is_system_disk && system::is_on(domain, &part.volume);
    snapshot.system.as_deref().filter(|_| is_system)
}

/// Restores the settings of a part whose volume `txn` writes. An older snapshot has none.
fn restore_settings(
    txn: Txn,
    domain: &mut DomainRecord,
    snapshot: &SnapshotRecord,
    part: &SnapshotPart,
) -> Txn {
    if let Some(saved) = saved_system(snapshot, part, domain) {
        system::restore(domain, saved);
    }
    match part.serial.as_str() {
        "" => txn,
        _ => system::set_origin(txn, domain, &part.volume, (&part.image, &part.origin_digest)),
    }
}

/// A reachable node that has all parts of the snapshot, if possible the preferred one.
fn source_node<'a>(
    cx: &Context<'a>,
    snapshot: &'a SnapshotRecord,
    preferred: &'a str,
) -> Option<&'a str> {
    let shares = |node| {
        snapshot.parts.iter().all(|part| cx.world.is_shared(&part.pool, &snapshot.node, node))
    };
    let mut nodes =
        [preferred, &snapshot.node].into_iter().chain(cx.world.nodes.keys().map(NodeId::as_str));
    nodes.find(|node| !cx.is_lost(node) && (*node == snapshot.node || shares(node)))
}

fn begin_restore(
    cx: &Context<'_>,
    snapshot: &Versioned<SnapshotRecord>,
    source: &str,
    before: &DomainRecord,
    disks: &[(&SnapshotPart, &Versioned<VolumeRecord>)],
) -> Result<Prepared, Refusal> {
    let (mut domain, name) = (before.clone(), before.name());
    let mut record = SnapshotRecord { node: source.to_owned(), ..snapshot.value.clone() };
    let names: Vec<_> = disks.iter().map(|(part, _)| part.volume_id().name()).collect();
    let what = format!("{} from snapshots/{}", names.join(", "), record.id);
    let mut bytes: u64 = disks.iter().map(|(_, volume)| volume.value.size_bytes).sum();
    let mut txn = Txn::new().unchanged(snapshot);
    let needs = space::part_needs(disks.iter().map(|(part, _)| *part));
    space::check_temporary(cx, before, &needs, Temporary::Restore)?;
    let mut undo = None;
    if source == domain.node {
        undo = undo::prepare(before, disks.iter().map(|(_, volume)| &volume.value));
        let replace = if undo.is_some() { refill } else { replace_content };
        for (part, volume) in disks {
            (txn, _) = replace(cx, txn, &mut domain, volume, NewContent::Snapshot(part));
            txn = restore_settings(txn, &mut domain, &record, part);
        }
        txn = txn.put(&cx.event(
            EventSeverity::Info,
            name.clone(),
            Reason::SnapshotRestored,
            what.clone(),
        ));
    } else {
        disks.iter().try_for_each(|(part, _)| check_pool(cx, &domain, &part.pool))?;
        let clones = disks.iter().map(|(part, _)| (part.uid.clone(), cx.ids.uuid())).collect();
        record.transfer =
            Some(SnapshotTransfer { to: domain.node.clone(), clones, copying: false });
        bytes = bytes.saturating_mul(2);
    }
    if record != snapshot.value {
        txn = txn.put(&record);
    }
    // Pools without clone support copy the data, so allow as much time as for a migration.
    let wait_ms = MigrationLimits::total_time_default(bytes, 0).as_millis();
    let wait_ms = i64::try_from(wait_ms).unwrap_or(i64::MAX);
    let mut operation = new_operation(cx, OperationKind::RestoreSnapshot, name, wait_ms);
    operation.status_message = format!("restoring {what} on nodes/{source}");
    operation.undo = undo;
    Ok(Prepared::new(txn, domain, operation))
}

/// Deletes a snapshot. The agent defers removing a part while it is being read.
///
/// # Errors
/// The snapshot does not exist or is being taken or restored, or the etag is stale.
pub fn delete_snapshot(cx: &Context<'_>, id: &SnapshotId, etag: &str) -> Result<Txn, Refusal> {
    let row = known(cx, id)?;
    check_etag(&id.name(), etag, row.mod_revision)?;
    let mut txn = Txn::new().term_is(cx.term);
    if let Some(domain) = owner(cx, &row.value) {
        if row.value.state() == SnapshotState::Creating || row.value.transfer.is_some() {
            return Err(busy(cx, id.name(), &domain.value.operation));
        }
        let filling = cx.world.volumes.values().find(|volume| {
            volume.value.state() == VolumeState::Creating
                && row.value.parts.iter().any(|part| part.uid == volume.value.snapshot_part)
        });
        if let Some(volume) = filling {
            return Err(Refusal::precondition(
                id.name(),
                Reason::SnapshotInUse,
                format!(
                    "{} is being restored to volumes/{}: wait until that has finished",
                    id.name(),
                    volume.value.id
                ),
            ));
        }
        // A restore that begins at the same time writes the domain's row.
        txn = txn.unchanged(domain);
    }
    let subject = row.value.domain_id().name();
    let event = cx.event(EventSeverity::Info, subject, Reason::SnapshotDeleted, id.name());
    Ok(discard_snapshot(cx, txn.put(&event), row))
}

/// A snapshot's row.
///
/// # Errors
/// There is no such snapshot.
pub fn known<'a>(
    cx: &Context<'a>,
    id: &SnapshotId,
) -> Result<&'a Versioned<SnapshotRecord>, Refusal> {
    let row = cx.world.snapshots.get(id.as_str());
    row.ok_or_else(|| Refusal::NotFound { name: id.name() })
}

/// Why a snapshot cannot be read, as a message.
#[must_use]
pub fn not_ready(snapshot: &SnapshotRecord) -> String {
    match snapshot.state() {
        SnapshotState::Creating => format!("snapshots/{} is being taken: wait for it", snapshot.id),
        _ => format!("snapshots/{} has failed: {}", snapshot.id, snapshot.state_reason),
    }
}

/// After a migration: snapshots in pools that both nodes share belong to the domain's new node.
pub(crate) fn follow_domain(update: &mut DomainUpdate<'_>, from: &str, to: &str) {
    for row in update.cx.world.goes_along(&update.row.value, from, to) {
        let snapshot = SnapshotRecord { node: to.to_owned(), ..row.value.clone() };
        update.write(|txn| txn.unchanged(row).put(&snapshot));
    }
}

/// The snapshot's domain, if it still exists.
fn owner<'a>(cx: &Context<'a>, snapshot: &SnapshotRecord) -> Option<&'a Versioned<DomainRecord>> {
    cx.world.same_domain(&snapshot.domain, &snapshot.domain_uid)
}

/// The reported state of a snapshot's parts.
enum Parts {
    /// Some parts have no conclusive report yet.
    Unknown,
    /// All parts exist. `quiesced` is set if the guest's filesystems were frozen.
    Ready { quiesced: bool },
    /// A part failed or was lost, for the given reason.
    Failed(String),
}

fn reported(cx: &Context<'_>, row: &Versioned<SnapshotRecord>) -> Parts {
    let snapshot = &row.value;
    let mut all = Parts::Ready { quiesced: true };
    for part in &snapshot.parts {
        let seen = cx.observed.snapshot(&snapshot.node, &part.uid);
        match (seen.map(|seen| seen.state()), &all) {
            // Ignore reports older than this row.
            (Some(SnapshotState::Failed), _)
                if cx.observed.knows(&snapshot.node, row.mod_revision) =>
            {
                let why = seen.map_or("", |seen| seen.state_reason.as_str());
                return Parts::Failed(format!("volumes/{}: {why}", part.volume));
            }
            (Some(SnapshotState::Ready), Parts::Ready { quiesced }) => {
                let frozen = seen.is_some_and(|seen| seen.quiesced);
                all = Parts::Ready { quiesced: *quiesced && frozen };
            }
            _ => all = Parts::Unknown,
        }
    }
    all
}

/// Ends the operation that takes a snapshot when its node reports all parts, or a failure.
pub(crate) fn step_create(update: &mut DomainUpdate<'_>) {
    let cx = update.cx;
    let creating = |row: &&Versioned<SnapshotRecord>| row.value.state() == SnapshotState::Creating;
    let Some(row) = cx.world.snapshots_of(&update.row.value).find(creating) else {
        return update.end(OperationState::Failed, Some(resource_is_gone()));
    };
    match await_taken(update, row) {
        None => {}
        Some(Err(why)) => give_up(update, &row.value.id, why),
        Some(Ok(quiesced)) => {
            let how = if quiesced { "with frozen filesystems" } else { "crash-consistent" };
            let message = format!("snapshots/{} on nodes/{}, {how}", row.value.id, row.value.node);
            update.event(EventSeverity::Info, Reason::SnapshotTaken, message);
            update.end(OperationState::Succeeded, None);
        }
    }
}

/// Marks a new snapshot READY, or discards it after a failure. Returns whether the guest was
/// quiesced, or `None` while the outcome is open.
pub(crate) fn await_taken(
    update: &mut DomainUpdate<'_>,
    row: &Versioned<SnapshotRecord>,
) -> Option<Result<bool, OperationError>> {
    let (cx, node) = (update.cx, &row.value.node);
    let why = match reported(&cx, row) {
        Parts::Ready { quiesced } => {
            let state = SnapshotState::Ready.into();
            let snapshot = SnapshotRecord { state, quiesced, ..row.value.clone() };
            update.write(|txn| txn.unchanged(row).put(&snapshot));
            return Some(Ok(quiesced));
        }
        _ if update.is_cancelled() => error(Reason::Cancelled, "cancelled on request"),
        Parts::Failed(why) => error(Reason::SnapshotFailed, format!("nodes/{node}: {why}")),
        _ if cx.is_lost(node) => error(Reason::NodeLost, format!("nodes/{node} is unreachable")),
        _ if update.is_overdue(0) => error(
            Reason::DeadlineExceeded,
            format!("nodes/{node} did not take the snapshot in time"),
        ),
        Parts::Unknown => return None,
    };
    update.write(|txn| discard_snapshot(&cx, txn, row));
    Some(Err(why))
}

fn give_up(update: &mut DomainUpdate<'_>, id: &str, why: OperationError) {
    if why.reason == Reason::Cancelled {
        return update.end(OperationState::Cancelled, Some(why));
    }
    let message = format!("snapshots/{id}: {}", why.message);
    update.event(EventSeverity::Error, Reason::SnapshotFailed, message);
    update.end(OperationState::Failed, Some(why));
}

/// Completes the restore of a snapshot when the node has filled all disks.
pub(crate) fn step_restore(update: &mut DomainUpdate<'_>) {
    let cx = update.cx;
    for row in cx.world.snapshots_of(&update.row.value) {
        if let Some(stored) = &row.value.transfer {
            return transfer::step(update, row, stored);
        }
    }
    if let Some(stored) = update.operation.as_ref().and_then(|operation| operation.undo.clone()) {
        if undo::settle(update, &stored) == Some(undo::Outcome::Replaced) {
            restart::finish(update);
        }
        return;
    }
    let node = &update.row.value.node;
    let open = own_disks(&cx, &update.row.value)
        .find(|volume| volume.value.state() == VolumeState::Creating)
        .map(|volume| &volume.value);
    let Some(volume) = open else { return restart::finish(update) };
    let reported = cx.observed.volume(node, &volume.uid);
    let failed = reported.filter(|reported| {
        reported.state() == VolumeState::Failed && cx.observed.knows(node, update.row.mod_revision)
    });
    let (id, later) = (
        &volume.id,
        "the agent keeps retrying, and the domain can start once the volume is restored",
    );
    let why = match failed {
        Some(reported) => {
            let message = format!("nodes/{node}: volumes/{id}: {}; {later}", reported.state_reason);
            error(Reason::RestoreFailed, message)
        }
        None if update.is_overdue(0) => {
            let message = format!("nodes/{node} did not restore volumes/{id} in time; {later}");
            error(Reason::DeadlineExceeded, message)
        }
        None => return,
    };
    update.event(EventSeverity::Error, Reason::RestoreFailed, why.message.clone());
    update.end(OperationState::Failed, Some(why));
}

/// Updates snapshots whose state has changed. Those of `busy` domains wait for the next pass.
/// `is_needed` tells whether a backup still needs its snapshot.
pub(crate) fn steps(
    cx: &Context<'_>,
    queue: &WorkQueue,
    busy: &BTreeSet<&DomainId>,
    is_needed: impl Fn(&SnapshotRecord) -> bool,
) -> Vec<Step> {
    let free = |row: &&Versioned<SnapshotRecord>| !busy.contains(&row.value.domain_id());
    let rows = queue.rows(&queue.snapshots, &cx.world.snapshots).map(|(_, row)| row);
    let step = |row: &Versioned<SnapshotRecord>| {
        let subject = row.value.name();
        let txn = Txn::new().term_is(cx.term);
        if !is_hidden(&row.value) {
            follow(cx, row)
                .or_else(|| Some(Step { subject, txn: txn.and(relocate::step(cx, row)?) }))
        } else {
            let stays = match row.value.capture.is_empty() {
                true => is_needed(&row.value),
                false => capture::is_needed(cx.world, &row.value),
            };
            (!stays).then(|| Step { subject, txn: discard_snapshot(cx, txn, row) })
        }
    };
    rows.filter(free).filter_map(step).collect()
}

fn follow(cx: &Context<'_>, row: &Versioned<SnapshotRecord>) -> Option<Step> {
    let subject = row.value.name();
    let txn = Txn::new().term_is(cx.term);
    let mut snapshot = row.value.clone();
    let (severity, reason, message) = match (row.value.state(), reported(cx, row)) {
        // Leave the snapshot to its create operation. Without one, the snapshot is abandoned.
        (SnapshotState::Creating, _) if is_being_created(cx, &row.value) => return None,
        (SnapshotState::Creating, _) => {
            return Some(Step { subject, txn: discard_snapshot(cx, txn, row) });
        }
        (SnapshotState::Ready | SnapshotState::Failed, Parts::Failed(why)) => {
            snapshot.set_state(SnapshotState::Failed);
            snapshot.state_reason.clone_from(&why);
            (EventSeverity::Error, Reason::SnapshotFailed, format!("{subject}: {why}"))
        }
        (SnapshotState::Failed, Parts::Ready { .. }) => {
            snapshot.set_state(SnapshotState::Ready);
            snapshot.state_reason.clear();
            (EventSeverity::Info, Reason::SnapshotFound, format!("{subject} is available again"))
        }
        _ => return None,
    };
    if snapshot == row.value {
        return None;
    }
    let event = cx.event(severity, snapshot.domain_id().name(), reason, message);
    Some(Step { subject, txn: txn.unchanged(row).put(&snapshot).put(&event) })
}

/// Whether an operation is taking the snapshot.
fn is_being_created(cx: &Context<'_>, snapshot: &SnapshotRecord) -> bool {
    let operation = owner(cx, snapshot).map(|row| row.value.operation_id());
    let operation = operation.and_then(|id| cx.world.operation(&id));
    operation.is_some_and(|operation| operation.kind() == OperationKind::CreateSnapshot)
}
