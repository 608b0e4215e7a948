//! Captures an image from a domain's first disk.
//!
//! The operation holds the domain only while it takes a hidden snapshot. The leader then has the
//! node copy that (`api/background/captures.rs`). The rows record no progress, so a new leader starts
//! the copy again. The image's row exists from the start, and gets its digest at the end. The
//! snapshot is discarded once the operation has ended, whatever the outcome.

use drover_proto::v1::{
    EventSeverity, Image, ImageOrigin, OperationError, OperationKind, OperationState, SnapshotState,
};
use drover_types::{DomainId, MIB, NodeId, OperationId, Reason, TenantId};

use super::{TAKE_WAIT_MS, await_taken, check_pool, claim_space, new_snapshot, owner};
use crate::model::{
    AgentFeature, Amounts, DomainRecord, ImageRecord, OperationRecord, ResourceRow, SnapshotRecord,
    VolumeRecord, World, capture_snapshot_id, tenant_in_id,
};
use crate::scheduler::PoolNeeds;
use crate::store::{Txn, Versioned};
use crate::workflows::base::checks::{busy, require_idle_domain};
use crate::workflows::base::context::{Context, Step};
use crate::workflows::base::operation::{
    AcceptedOperation, end, error, hold, is_overdue, new_operation, set_deadline, state_after,
};
use crate::workflows::base::quota;
use crate::workflows::base::refusal::Refusal;
use crate::workflows::domain::changes::DomainUpdate;
use crate::workflows::storage::image::{self, NewImage};

/// A tenant's captures in progress. Each keeps a snapshot that is not charged.
const CAPTURES_MAX: usize = 5;
/// The time for the copy, including the wait for the node's other captures.
const COPY_WAIT_MS: i64 = 24 * 60 * 60_000;

/// The volume of the first disk that is neither a CD nor the UEFI variables.
pub(crate) fn first_disk<'a>(
    world: &'a World,
    domain: &'a DomainRecord,
) -> Option<&'a Versioned<VolumeRecord>> {
    let mut disks = world.disks_of(domain).filter(|(_, row)| !row.value.temporary);
    let first = disks.find(|(disk, _)| disk.is_some_and(|it| !it.cdrom && !it.uefi_variables));
    first.map(|(_, row)| row)
}

/// Begins to capture the image.
///
/// # Errors
/// No snapshot can be taken, the domain or its tenant has too many captures, the image's name is
/// taken, its data exceeds the quota, or its pool lacks the space.
pub(crate) fn begin(
    cx: &Context<'_>,
    new: &NewImage,
    id: &DomainId,
) -> Result<AcceptedOperation, Refusal> {
    let row = require_idle_domain(cx, id)?;
    let domain = &row.value;
    check_none(cx, domain)?;
    let mut operation = new_operation(cx, OperationKind::CaptureImage, id.name(), TAKE_WAIT_MS);
    operation.status_message = format!("taking a snapshot on nodes/{}", domain.node);
    let disk = Vec::from_iter(first_disk(cx.world, domain).map(|row| &row.value));
    let mut snapshot = new_snapshot(cx, capture_snapshot_id(&operation.id), domain, &disk)?;
    snapshot.capture.clone_from(&operation.id);
    let feature = AgentFeature::ImagesFromSnapshots;
    if !cx.world.supports(&domain.node, feature) {
        return Err(Refusal::agent_too_old(id.name(), &domain.node, feature));
    }
    let size_bytes = disk[0].size_bytes;
    // An estimate until the copy has counted the data. Some pools report none.
    let reported = cx.observed.volume(&domain.node, &disk[0].uid);
    let allocated_bytes = reported.map_or(0, |seen| seen.allocated_bytes).max(MIB).min(size_bytes);
    let (txn, record) = NewImage { within_quota: false, ..new.clone() }.record(cx, size_bytes)?;
    let source = ResourceRow::Domain(row);
    let display_name = source.display_name().to_owned();
    let origin = Some(ImageOrigin { domain: Some(source.reference()), display_name });
    let image = ImageRecord { operation: operation.id.clone(), origin, allocated_bytes, ..record };
    let txn = admit(cx, txn, &image)?.put(&image).put(&snapshot);
    // The snapshot and the image exist at the same time.
    let needs = PoolNeeds::from([(disk[0].pool.clone(), 2 * size_bytes)]);
    let txn = txn.and(claim_space(cx, domain, (&image.id, "the image"), &needs)?);
    Ok(hold(cx, txn, row, domain.clone(), operation))
}

/// Whether the owner's limits apply. A tenant can only choose such a name, and staff exceed the
/// limits with any other.
fn is_limited(image: &ImageRecord) -> bool {
    !image.owner.is_empty() && tenant_in_id(&image.id) == image.owner
}

fn admit(cx: &Context<'_>, txn: Txn, image: &ImageRecord) -> Result<Txn, Refusal> {
    if !is_limited(image) {
        return Ok(txn);
    }
    let subject = TenantId::name_of(&image.owner);
    let images = cx.world.images.values().map(|row| &row.value);
    if images.filter(|it| it.owner == image.owner && !it.operation.is_empty()).count()
        >= CAPTURES_MAX
    {
        let message =
            format!("an account can capture {CAPTURES_MAX} images at once: wait for one of them");
        return Err(Refusal::Quota { subject, message });
    }
    quota::claim(cx, txn, &subject, Amounts::image(image.allocated_bytes))
}

/// Refuses a domain whose image is being captured. A deletion would lose both, and a transfer would
/// show the operation to the next tenant.
pub(crate) fn check_none(cx: &Context<'_>, domain: &DomainRecord) -> Result<(), Refusal> {
    match cx.world.snapshots_of(domain).find(|row| is_needed(cx.world, &row.value)) {
        Some(row) => Err(busy(cx, domain.name(), &row.value.capture)),
        None => Ok(()),
    }
}

/// Whether a capture in progress uses the snapshot.
pub(super) fn is_needed(world: &World, snapshot: &SnapshotRecord) -> bool {
    world.operations.contains_key(&OperationId::trusted(&snapshot.capture))
}

fn image_of<'a>(world: &'a World, operation: &str) -> Option<&'a Versioned<ImageRecord>> {
    world.images.values().find(|row| row.value.operation == operation)
}

/// Releases the domain once the snapshot is taken.
pub(crate) fn step_snapshot(update: &mut DomainUpdate<'_>) {
    let (cx, id) = (update.cx, update.domain.operation.clone());
    let snapshot = cx.world.snapshots.get(&capture_snapshot_id(&id));
    let taken = match snapshot.filter(|row| row.value.state() == SnapshotState::Creating) {
        Some(row) => await_taken(update, row),
        None => Some(Err(snapshot_is_gone())),
    };
    match taken {
        None => {}
        Some(Err(why)) => {
            update.write(|txn| remove_image(&cx, txn, &id, &why));
            update.end(state_after(&why), Some(why));
        }
        Some(Ok(_)) => {
            update.status(format!("copying the disk on nodes/{}", update.domain.node));
            update.operation.iter_mut().for_each(|it| set_deadline(&cx, it, COPY_WAIT_MS));
            update.domain.operation.clear();
        }
    }
}

fn snapshot_is_gone() -> OperationError {
    error(Reason::SnapshotFailed, "the snapshot of the disk no longer exists")
}

/// The captures that no longer hold their domain.
fn released(world: &World) -> impl Iterator<Item = &Versioned<OperationRecord>> {
    world.operations.values().filter(|row| {
        let domain = || world.domains.get(&DomainId::from_name(&row.value.target).ok()?);
        row.value.kind() == OperationKind::CaptureImage
            && domain().is_none_or(|domain| domain.value.operation != row.value.id)
    })
}

/// The snapshot to copy, or why the capture cannot finish.
fn source<'a>(
    cx: &Context<'a>,
    operation: &OperationRecord,
) -> Result<&'a SnapshotRecord, OperationError> {
    if operation.cancel_requested {
        return Err(error(Reason::Cancelled, "cancelled on request"));
    }
    if image_of(cx.world, &operation.id).is_none() {
        return Err(error(Reason::Cancelled, "the image was deleted"));
    }
    let snapshot = cx.world.snapshots.get(&capture_snapshot_id(&operation.id));
    let snapshot = snapshot.map(|row| &row.value).filter(|it| it.state() == SnapshotState::Ready);
    let snapshot = snapshot.ok_or_else(snapshot_is_gone)?;
    let node = &snapshot.node;
    if cx.is_lost(node) {
        return Err(error(Reason::NodeLost, format!("nodes/{node} is unreachable")));
    }
    if is_overdue(operation, cx.now, 0) {
        let message = format!("nodes/{node} did not copy the disk in time");
        return Err(error(Reason::DeadlineExceeded, message));
    }
    Ok(snapshot)
}

/// The snapshots that are to be copied, oldest first.
pub(crate) fn pending<'a>(cx: &Context<'a>) -> Vec<&'a SnapshotRecord> {
    let mut rows = Vec::from_iter(released(cx.world));
    rows.sort_by_key(|row| row.create_revision);
    rows.into_iter().filter_map(|row| source(cx, &row.value).ok()).collect()
}

/// Whether the snapshot's pool can take an image.
pub(crate) fn is_pool_open(cx: &Context<'_>, snapshot: &SnapshotRecord) -> bool {
    let Some(row) = owner(cx, snapshot) else { return false };
    let there = DomainRecord { node: snapshot.node.clone(), ..row.value.clone() };
    snapshot.parts.iter().all(|part| check_pool(cx, &there, &part.pool).is_ok())
}

/// Ends the captures that cannot finish, and removes the images of those that something else has
/// ended.
pub(crate) fn steps(cx: &Context<'_>) -> Vec<Step> {
    let failed = released(cx.world).filter_map(|row| {
        let why = source(cx, &row.value).err()?;
        Some(Step { subject: row.value.name(), txn: fail(cx, &row.value.id, why) })
    });
    let abandoned =
        cx.world.images.values().map(|row| &row.value).filter(|image| {
            !image.operation.is_empty() && operation(cx, &image.operation).is_none()
        });
    let abandoned = abandoned.map(|image| {
        let why = error(Reason::SnapshotFailed, "the capture was interrupted");
        let txn = remove_image(cx, Txn::new().term_is(cx.term), &image.operation, &why);
        Step { subject: image.name(), txn }
    });
    failed.chain(abandoned).collect()
}

fn operation<'a>(cx: &Context<'a>, id: &str) -> Option<&'a Versioned<OperationRecord>> {
    cx.world.operations.get(&OperationId::trusted(id))
}

/// Ends the operation with this id, and removes its image. Empty if it has already ended.
pub(crate) fn fail(cx: &Context<'_>, id: &str, why: OperationError) -> Txn {
    let Some(row) = operation(cx, id) else { return Txn::new() };
    let txn = remove_image(cx, Txn::new().term_is(cx.term), id, &why);
    let mut operation = row.value.clone();
    end(&mut operation, state_after(&why), Some(why), cx.now);
    txn.unchanged(row).put(&operation)
}

fn remove_image(cx: &Context<'_>, txn: Txn, operation: &str, why: &OperationError) -> Txn {
    let Some(row) = image_of(cx.world, operation) else { return txn };
    let severity =
        if why.reason == Reason::Cancelled { EventSeverity::Info } else { EventSeverity::Error };
    let message = format!("its capture did not finish: {}", why.message);
    let event = cx.event(severity, row.value.name(), Reason::ImageDeleted, message);
    txn.unchanged(row).delete::<ImageRecord>(row.value.id.clone()).put(&event)
}

/// Completes the operation with this id with the image that `node` has made. If the image cannot be
/// kept, the transaction removes its data instead.
///
/// # Errors
/// The node is still removing identical content, so the copy must be repeated.
pub(crate) fn finish(
    cx: &Context<'_>,
    id: &str,
    node: &NodeId,
    copy: &Image,
) -> Result<Txn, Refusal> {
    let discard = || image::discard(cx, node, &copy.digest);
    let active = operation(cx, id).filter(|row| !row.value.cancel_requested);
    let Some((row, stored)) = active.zip(image_of(cx.world, id)) else { return Ok(discard()) };
    // Older agents do not count the data. Without any figure, the whole disk counts.
    let part =
        cx.world.snapshots.get(&capture_snapshot_id(id)).and_then(|it| it.value.parts.first());
    let reported = part.and_then(|part| cx.observed.snapshot(node.as_str(), &part.uid));
    let sizes = [copy.allocated_bytes, reported.map_or(0, |seen| seen.allocated_bytes)];
    let counted = sizes.into_iter().find(|bytes| *bytes != 0).unwrap_or(u64::MAX);
    let mut record = ImageRecord {
        operation: String::new(),
        size_bytes: copy.size_bytes,
        allocated_bytes: counted.min(copy.size_bytes),
        ..stored.value.clone()
    };
    let mut txn = Txn::new().term_is(cx.term).unchanged(stored);
    if is_limited(&record) {
        let more = record.allocated_bytes.saturating_sub(stored.value.allocated_bytes);
        let tenant = TenantId::name_of(&record.owner);
        txn = match quota::claim(cx, txn, &tenant, Amounts::image_copy(more)) {
            Ok(txn) => txn,
            Err(refusal) => {
                let why = error(Reason::QuotaExceeded, refusal.to_string());
                return Ok(fail(cx, id, why).and(discard()));
            }
        };
    }
    let txn = image::add_content(cx, txn, &mut record, node, copy)?;
    let mut operation = row.value.clone();
    end(&mut operation, OperationState::Succeeded, None, cx.now);
    Ok(txn.unchanged(row).put(&operation))
}
