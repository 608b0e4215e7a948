//! The names and tags that identify Drover's logical volumes in a volume group.

use uuid::Uuid;

use super::report::Lv;
use crate::pool::{ImageId, SnapshotId, VolumeId};

/// Marks a logical volume as owned by Drover. The name alone is not sufficient.
pub(super) const TAG: &str = "drover";
/// `drover.volume=ID` on a snapshot: its source volume.
pub(super) const TAG_VOLUME: &str = "drover.volume";
/// `drover.bytes=N` on an image: its exact size, since LVM rounds up to whole extents.
pub(super) const TAG_BYTES: &str = "drover.bytes";

const VOLUME: &str = "drover_volume_";
const SNAPSHOT: &str = "drover_snapshot_";
const IMAGE: &str = "drover_image_";
/// Drafts.
const NEW: &str = "drover_new_";
/// Being deleted.
const GONE: &str = "drover_gone_";

/// The classification of a logical volume.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    Volume(VolumeId),
    Snapshot {
        volume: VolumeId,
        id: SnapshotId,
    },
    Image {
        id: ImageId,
        bytes: u64,
    },
    /// A draft, or a volume that is being deleted.
    Leftover,
    /// Has Drover's tag or name prefix but not both, or has invalid tags.
    Unrecognized,
    /// Not Drover's.
    Foreign,
}

pub(super) fn volume(id: VolumeId) -> String {
    format!("{VOLUME}{id}")
}

pub(super) fn snapshot(id: SnapshotId) -> String {
    format!("{SNAPSHOT}{id}")
}

pub(super) fn image(id: ImageId) -> String {
    format!("{IMAGE}{id}")
}

pub(super) fn random_new() -> String {
    format!("{NEW}{}", Uuid::new_v4())
}

pub(super) fn random_gone() -> String {
    format!("{GONE}{}", Uuid::new_v4())
}

pub(super) fn tag(key: &str, value: impl std::fmt::Display) -> String {
    format!("{key}={value}")
}

/// Classifies `lv`. LVM's internal volumes and volumes outside `thin_pool` are foreign.
pub(super) fn kind(lv: &Lv, thin_pool: &str) -> Kind {
    let is_tagged = lv.tags.iter().any(|tag| tag == TAG);
    if lv.pool != thin_pool || lv.segtype != "thin" {
        return Kind::Foreign;
    }
    match (is_tagged, by_name(lv)) {
        (true, Some(kind)) => kind,
        (true, None) => Kind::Unrecognized,
        (false, _) if lv.name.starts_with("drover_") => Kind::Unrecognized,
        (false, _) => Kind::Foreign,
    }
}

/// The data of other programs' volumes in the thin pool. An inactive one counts as full.
pub(super) fn foreign_bytes(lvs: &[Lv], thin_pool: &str) -> u64 {
    let is_foreign = |lv: &&Lv| {
        lv.pool == thin_pool && matches!(kind(lv, thin_pool), Kind::Foreign | Kind::Unrecognized)
    };
    lvs.iter().filter(is_foreign).map(|lv| lv.allocated_bytes().unwrap_or(lv.bytes)).sum()
}

fn by_name(lv: &Lv) -> Option<Kind> {
    let name = lv.name.as_str();
    if let Some(id) = name.strip_prefix(VOLUME) {
        VolumeId::from_stored(id).map(Kind::Volume)
    } else if let Some(id) = name.strip_prefix(SNAPSHOT) {
        let volume = lv.tag(TAG_VOLUME)?.parse().ok()?;
        Some(Kind::Snapshot { volume, id: id.parse().ok()? })
    } else if let Some(id) = name.strip_prefix(IMAGE) {
        let bytes = lv.tag(TAG_BYTES)?.parse().ok().filter(|bytes| *bytes <= lv.bytes)?;
        Some(Kind::Image { id: id.parse().ok()?, bytes })
    } else if name.starts_with(NEW) || name.starts_with(GONE) {
        Some(Kind::Leftover)
    } else {
        None
    }
}
