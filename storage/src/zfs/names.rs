//! The names of Drover's zvols and ZFS snapshots, relative to the pool's dataset.

use uuid::Uuid;

use crate::pool::{ImageId, SnapshotId, VolumeId};

const VOLUME: &str = "drover_volume_";
const SNAPSHOT: &str = "drover_snapshot_";
const IMAGE: &str = "drover_image_";
const DRAFT: &str = "drover_new_";
const BASE: &str = "@drover_base_";
/// The prefix of replicas, and of the ZFS snapshots that replication takes.
pub(super) const REPLICA: &str = "drover_replica_";

/// The classification of a dataset or a ZFS snapshot.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    Volume(VolumeId),
    Snapshot(VolumeId, SnapshotId),
    Image(ImageId),
    Draft,
    /// A ZFS snapshot that exists only as the origin of a clone.
    Base,
    /// The pool's dataset, a replica, or any other ZFS snapshot.
    Unlisted,
    Unrecognized,
}

pub(super) fn volume(id: VolumeId) -> String {
    format!("{VOLUME}{id}")
}

pub(super) fn snapshot(volume: VolumeId, id: SnapshotId) -> String {
    format!("{SNAPSHOT}{volume}_{id}")
}

pub(super) fn image(id: ImageId) -> String {
    format!("{IMAGE}{id}")
}

pub(super) fn random_draft() -> String {
    format!("{DRAFT}{}", Uuid::new_v4().simple())
}

/// The part after the `@` is unique in the pool, because a promotion moves it to another zvol.
pub(super) fn random_base(zvol: &str) -> String {
    format!("{zvol}{BASE}{}", Uuid::new_v4().simple())
}

/// A base that has exactly the content of snapshot `id`.
pub(super) fn random_base_of(of: VolumeId, id: SnapshotId) -> String {
    format!("{}_{id}", random_base(&volume(of)))
}

pub(super) fn is_base_of(name: &str, id: SnapshotId) -> bool {
    name.contains(BASE) && name.ends_with(&format!("_{id}"))
}

pub(super) fn kind(name: &str) -> Kind {
    if name.contains(BASE) {
        Kind::Base
    } else if name.is_empty() || name.contains('@') || name.starts_with(REPLICA) {
        Kind::Unlisted
    } else {
        zvol_kind(name).unwrap_or(Kind::Unrecognized)
    }
}

fn zvol_kind(name: &str) -> Option<Kind> {
    if let Some(id) = name.strip_prefix(VOLUME) {
        VolumeId::from_stored(id).map(Kind::Volume)
    } else if let Some(ids) = name.strip_prefix(SNAPSHOT) {
        let (volume, id) = ids.split_once('_')?;
        Some(Kind::Snapshot(volume.parse().ok()?, id.parse().ok()?))
    } else if let Some(id) = name.strip_prefix(IMAGE) {
        Some(Kind::Image(id.parse().ok()?))
    } else {
        Uuid::try_parse(name.strip_prefix(DRAFT)?).ok().map(|_| Kind::Draft)
    }
}
