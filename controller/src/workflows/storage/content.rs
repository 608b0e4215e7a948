//! Replaces the content of disks, and adds volumes to existing domains.
//!
//! A volume's uid identifies its content. A snapshot restore, reinstall or backup restore replaces
//! it in one transaction: the row gets a new uid and returns to CREATING, and the old uid becomes
//! garbage. After a crash the disk has either the old or the new content; nothing is rolled back in
//! place. A snapshot restore keeps the old content until the new one is complete (`refill`).
//!
//! The volume keeps its name, slot and serial number, so the guest sees the same disk. The domain
//! gets a new generation id (vmgenid), which signals the rollback to the guest.
//!
//! A backup arrives as a temporary image ([`NewContent::Carrier`]). In that case the disk still
//! refers to its original image.

use drover_proto::v1::VolumeState;
use drover_types::{DomainId, ImageId, Reason, VolumeId};

use super::garbage::{gone_volume, may_come_late};
use super::install;
use super::stranded::{self, check_disks_available};
use crate::model::{
    DomainRecord, ImageRecord, SnapshotPart, VolumeRecord, has_memory, is_at_rest, serial,
    serial_of,
};
use crate::store::{Txn, Versioned};
use crate::workflows::base::checks::{must_stop, require_idle_domain, wrong_state};
use crate::workflows::base::context::Context;
use crate::workflows::base::refusal::Refusal;
use crate::workflows::base::time::timestamp;

pub(crate) use drover_types::MIB;

/// The source of a volume's content. An image or snapshot must not be larger than the volume.
#[derive(Clone, Copy, Debug)]
pub(crate) enum NewContent<'a> {
    /// An image, which becomes the volume's source image.
    Image(&'a ImageRecord),
    /// A temporary image. The volume still refers to its previous source image.
    Carrier(&'a ImageRecord),
    /// A snapshot of a volume, on the same node and in the same pool.
    Snapshot(&'a SnapshotPart),
    /// The complete volume with this uid, on the same node and in the same pool.
    Copy(&'a str),
    /// Zeros.
    Blank,
}

/// Replaces a volume's content and gives its domain, which must not run, a new generation id. The
/// caller writes the domain's row; the transaction is guarded by the volume's.
pub(crate) fn replace_content(
    cx: &Context<'_>,
    txn: Txn,
    domain: &mut DomainRecord,
    volume: &Versioned<VolumeRecord>,
    source: NewContent<'_>,
) -> (Txn, VolumeRecord) {
    let (txn, new) = refill(cx, txn, domain, volume, source);
    let old = &volume.value;
    let mut txn = match stranded::holder(cx, domain, old) {
        Some(node) => stranded::keep(cx, discard_left(cx, txn, old, Some(node)), domain, old, node),
        None => discard_data(cx, txn, &domain.node, old),
    };
    // Saved memory left on a dead node is inconsistent with the new content.
    if let Some(memory) = cx.world.memory_of(domain) {
        txn = discard(cx, txn, &domain.node, memory);
        domain.memory_volume.clear();
    }
    (txn, new)
}

/// Like [`replace_content`], but the old content stays until the caller discards it.
pub(crate) fn refill(
    cx: &Context<'_>,
    txn: Txn,
    domain: &mut DomainRecord,
    volume: &Versioned<VolumeRecord>,
    source: NewContent<'_>,
) -> (Txn, VolumeRecord) {
    let mut new = VolumeRecord {
        serial: serial_of(&volume.value),
        origin_digest: install::origin_digest(cx.world, volume),
        uid: cx.ids.uuid(),
        state: VolumeState::Creating.into(),
        state_reason: String::new(),
        unfilled: false,
        ..volume.value.clone()
    };
    fill(&mut new, source);
    domain.generation_id = cx.ids.uuid();
    if volume.value.blank {
        // The reason was that there was nothing to boot.
        domain.state_reason.clear();
    }
    let mut txn = txn.unchanged(volume).put(&new);
    if let NewContent::Image(image) | NewContent::Carrier(image) = source {
        txn = txn.present::<ImageRecord>(image.id.clone());
    }
    (txn, new)
}

fn fill(volume: &mut VolumeRecord, source: NewContent<'_>) {
    volume.image_digest.clear();
    volume.image_size_bytes = 0;
    volume.snapshot_part.clear();
    volume.snapshot_volume_uid.clear();
    volume.backup.clear();
    volume.backup_disk.clear();
    volume.blank = false;
    if let NewContent::Image(image) | NewContent::Carrier(image) = source {
        volume.image_digest.clone_from(&image.digest);
        volume.image_size_bytes = image.size_bytes;
    }
    match source {
        NewContent::Image(image) => {
            (volume.image, volume.origin_digest) = (image.id.clone(), image.digest.clone());
        }
        NewContent::Carrier(_) => {}
        // The volume still refers to its original image.
        NewContent::Snapshot(part) => {
            volume.snapshot_part.clone_from(&part.uid);
            volume.snapshot_volume_uid.clone_from(&part.volume_uid);
        }
        NewContent::Copy(uid) => {
            uid.clone_into(&mut volume.uid);
            volume.set_state(VolumeState::Ready);
        }
        NewContent::Blank => (volume.image, volume.origin_digest) = Default::default(),
    }
}

/// Adds the row of a new volume that belongs to a domain without being one of its disks.
///
/// # Errors
/// Its name is taken.
pub(crate) fn new_volume(
    cx: &Context<'_>,
    txn: Txn,
    domain: &DomainRecord,
    id: &VolumeId,
    (pool, size_bytes): (&str, u64),
    source: NewContent<'_>,
) -> Result<(Txn, VolumeRecord), Refusal> {
    if cx.world.volumes.contains_key(id.as_str()) {
        return Err(Refusal::AlreadyExists { name: id.name() });
    }
    let uid = cx.ids.uuid();
    let mut volume = VolumeRecord {
        id: id.as_str().to_owned(),
        serial: serial(&uid),
        uid,
        state: VolumeState::Creating.into(),
        domain: domain.id.clone(),
        pool: pool.to_owned(),
        size_bytes,
        create_time: Some(timestamp(cx.now.wall_ms)),
        ..VolumeRecord::default()
    };
    fill(&mut volume, source);
    let mut txn = txn.absent::<VolumeRecord>(id.as_str()).put(&volume);
    if let NewContent::Image(image) | NewContent::Carrier(image) = source {
        txn = txn.present::<ImageRecord>(image.id.clone());
    }
    Ok((txn, volume))
}

/// Records that an installer or a rescue system may write to the domain's blank disks.
pub(crate) fn forget_blank(cx: &Context<'_>, txn: Txn, domain: &DomainRecord) -> Txn {
    let blank = cx.world.disks_of(domain).filter(|(_, disk)| disk.value.blank);
    blank.fold(txn, |txn, (_, disk)| {
        txn.unchanged(disk).put(&VolumeRecord { blank: false, ..disk.value.clone() })
    })
}

/// Deletes a volume's row, and schedules removal of its data from `node`.
pub(crate) fn discard(
    cx: &Context<'_>,
    txn: Txn,
    node: &str,
    volume: &Versioned<VolumeRecord>,
) -> Txn {
    let txn = txn.unchanged(volume).delete::<VolumeRecord>(volume.value.id.clone());
    discard_data(cx, txn, node, &volume.value)
}

/// Schedules removal of the data with this volume's uid from `node`, and of its other copies.
pub(crate) fn discard_data(cx: &Context<'_>, txn: Txn, node: &str, volume: &VolumeRecord) -> Txn {
    discard_left(cx, txn, volume, None).put(&gone_volume(cx, node, volume))
}

/// Like [`discard`], for a detached volume that its node may still be filling.
pub(crate) fn discard_unfinished(
    cx: &Context<'_>,
    txn: Txn,
    volume: &Versioned<VolumeRecord>,
) -> Txn {
    let txn = txn.unchanged(volume).delete::<VolumeRecord>(volume.value.id.clone());
    txn.put(&may_come_late(cx, gone_volume(cx, &volume.value.node, &volume.value)))
}

/// Schedules removal of the volume's copies on dead nodes and of stray copies, except on `keeper`.
pub(crate) fn discard_left(
    cx: &Context<'_>,
    txn: Txn,
    volume: &VolumeRecord,
    keeper: Option<&str>,
) -> Txn {
    let domain = cx.world.domains.get(&volume.domain_id());
    let left_on = domain.into_iter().flat_map(|row| &row.value.left_on);
    // A stray copy that has not been removed yet could not be recognised once the volume's row is
    // gone.
    let strays = cx.observed.nodes.keys().map(|node| node.as_str()).filter(|node| {
        cx.observed.volume(node, &volume.uid).is_some()
            && cx.world.shared_uid(node, &volume.pool).is_empty()
    });
    let known = left_on.map(String::as_str).chain(strays).filter(|node| cx.node(node).is_some());
    let is_kept = |node: &str| {
        keeper
            .is_some_and(|keeper| keeper == node || cx.world.is_shared(&volume.pool, keeper, node))
    };
    known
        .filter(|node| !is_kept(node))
        .fold(txn, |txn, node| txn.put(&gone_volume(cx, node, volume)))
}

/// Looks up a domain whose disks can be changed.
///
/// # Errors
/// The domain does not exist, or is running, saved or busy.
pub(crate) fn resting<'a>(
    cx: &Context<'a>,
    id: &DomainId,
) -> Result<&'a Versioned<DomainRecord>, Refusal> {
    let row = require_idle_domain(cx, id)?;
    // A domain whose disks are on a dead node cannot start, which is the only other way to discard
    // saved memory.
    if check_disks_available(cx, &row.value).is_ok() {
        not_saved(&row.value)?;
    }
    if !is_at_rest(&row.value) {
        return Err(must_stop(id, &row.value, "stop it first"));
    }
    if row.value.failover.is_some() {
        return Err(wrong_state(id, &row.value, "wait until it has moved to another node"));
    }
    Ok(row)
}

/// Refuses a domain whose memory is saved: the saved guest expects its disks and devices as they
/// were.
///
/// # Errors
/// The domain is saved.
pub(crate) fn not_saved(domain: &DomainRecord) -> Result<(), Refusal> {
    if !has_memory(domain) {
        return Ok(());
    }
    let name = domain.name();
    Err(Refusal::Precondition {
        reason: Reason::Saved,
        message: format!(
            "{name} is saved (volumes/{}), so its disks and hardware cannot change: start it first \
             (with --discard-saved for a fresh boot)",
            domain.memory_volume
        )
        .into(),
        subject: name,
    })
}

/// The image that a new volume is filled with, if any, and the volume's size: the image's when none
/// is given. `field` gives a field's path in the request.
///
/// # Errors
/// The image does not exist, is retired or does not fit the size; a blank volume was given no size.
pub(crate) fn source<'a>(
    cx: &Context<'a>,
    field: impl Fn(&str) -> String,
    image: &str,
    size_bytes: u64,
) -> Result<(Option<&'a ImageRecord>, u64), Refusal> {
    let image = match image {
        "" => None,
        name => {
            let id = ImageId::from_name(name);
            let id = id.map_err(|_| Refusal::NotFound { name: name.to_owned() })?;
            Some(install::source(cx, id.as_str())?)
        }
    };
    let least = image.map_or(0, |image| image.size_bytes.next_multiple_of(MIB));
    let size = if size_bytes == 0 { least } else { size_bytes };
    if size < least || size == 0 {
        return Err(Refusal::Invalid {
            field: field("size_bytes"),
            value: size_bytes.to_string(),
            expected: match image {
                Some(image) => format!("at least {least}, the size of images/{}", image.id),
                None => "a size greater than 0, which a blank disk requires".into(),
            },
        });
    }
    Ok((image, size))
}

/// The volume of the disk at `index`.
pub(crate) fn volume_at<'a>(
    cx: &Context<'a>,
    disks: &[drover_proto::v1::Disk],
    field: &str,
    index: u32,
) -> Result<&'a Versioned<VolumeRecord>, Refusal> {
    let Some(disk) = disks.get(index as usize) else {
        return Err(Refusal::Invalid {
            field: field.into(),
            value: index.to_string(),
            expected: match disks.len() {
                0 => "the index of a disk, but the domain has no disks".into(),
                count => format!("a disk index from 0 to {}", count - 1),
            },
        });
    };
    let id = VolumeId::in_name(&disk.volume).unwrap_or_default();
    cx.world.volumes.get(id).ok_or_else(|| Refusal::NotFound { name: disk.volume.clone() })
}
