//! The reconciliation and reporting rules for volumes, snapshots and images.
//!
//! [`plan`] is a pure function of the desired state, the pools' contents, running jobs and earlier
//! failures. [`super::task`] executes the result and plans again. The rules:
//!
//! - Before the controller's first message nothing is created and nothing deleted.
//! - A volume is created only if `create` is set. Otherwise a missing volume is lost data, and a
//!   blank replacement would hide the loss.
//! - A volume is deleted only when `garbage` names it, and neither `volumes` nor an assigned domain
//!   does. The pool refuses to delete one that is open.
//! - An image is copied into a pool once, however many volumes wait for it.
//! - All parts of a snapshot are taken together, and only when none of them exists. After a failure
//!   a snapshot is not tried again.
//! - A part with `copy_from` is copied instead of taken, by itself and one at a time.
//! - Bases have their rules in `bases`.
//! - A copy that is no longer needed is cancelled immediately, because it locks its source.
//! - Every existing object is reported, because the controller treats unreported ones as deleted.
//!   Objects in an unreadable pool are reported as FAILED.
//! - In a shared pool, a node reports only the objects in its desired state, and rescans before
//!   reporting one as missing. It creates and deletes nothing if the pool's identity differs from
//!   the one that the controller expects, even if the pool id matches.
//!
//! The agent keeps no separate list of the volumes that it has created: a volume gets its name only
//! when complete, so the pool is that list. The controller knows whether a missing volume ever
//! existed, and sets `create` accordingly.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;

use drover_proto::agent::v1::{
    CopyCounters, Garbage, KernelImage, ObservedBase, ObservedImage, ObservedSnapshot,
    ObservedVolume, ReplicaSource, VolumeSource, WantedBase, WantedSnapshot, WantedVolume,
};
use drover_proto::v1::VolumeState;
use drover_storage::pool::{
    ImageId, ImageInfo, SnapshotBase, SnapshotId, SnapshotInfo, VolumeId, VolumeInfo,
};

use super::{TransferProgress, validate};
use crate::jobs::BackupAddress;
pub(super) use bases::EndedUpdate;
pub(super) use pool_status::PoolStatus;

/// This many consecutive failures are reported as FAILED. Retries continue until the controller
/// withdraws the request, because the cause may get fixed.
pub(super) const TRIES_MAX: u32 = 5;
/// Initial and maximum backoff for retrying failed work.
const RETRY_MS_MIN: u64 = 1_000;
const RETRY_MS_MAX: u64 = 60_000;
/// Retry delay when the source agent is busy.
const BUSY_MS: u64 = 2_000;

/// The desired contents of this node's pools.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct DesiredStorage {
    /// Volumes that should exist.
    pub volumes: Vec<WantedVolume>,
    /// Volumes, images and snapshots that should be deleted.
    pub garbage: Vec<Garbage>,
    /// Snapshots that should exist.
    pub snapshots: Vec<WantedSnapshot>,
    /// The volumes of domains assigned to this node, by volume uid.
    pub used: BTreeMap<String, VolumeUser>,
    /// The kernel of paravirtual guests, which should exist in any pool.
    pub kernel: Option<KernelImage>,
    /// Other images that should exist in any pool.
    pub images: Vec<KernelImage>,
    /// The bases that may exist.
    pub bases: Vec<WantedBase>,
}

/// The owner of a volume, for logging.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct VolumeUser {
    /// `domains/{id}`.
    pub domain: String,
    /// The operation in progress on the domain, or empty.
    pub operation: String,
}

impl DesiredStorage {
    /// The desired volumes whose uid or source image digest is `name`.
    fn about<'a>(&'a self, name: &'a str) -> impl Iterator<Item = &'a WantedVolume> {
        self.volumes.iter().filter(move |v| v.uid == name || v.image_digest == name)
    }

    /// The uids of the volumes that are garbage, and no longer desired.
    pub(super) fn deleting(&self) -> BTreeSet<String> {
        let volumes = self.garbage.iter().filter(|garbage| garbage.snapshot_uid.is_empty());
        let uids = volumes.map(|garbage| &garbage.volume_uid);
        uids.filter(|uid| !uid.is_empty() && self.about(uid).next().is_none()).cloned().collect()
    }

    /// A domain that waits for this volume or image.
    pub(super) fn user(&self, name: &str) -> Option<&VolumeUser> {
        self.about(name).find_map(|volume| self.used.get(&volume.uid))
    }

    /// Whether the desired state refers to this volume, image or snapshot part.
    pub(super) fn names(&self, name: &str) -> bool {
        let mut garbage = self.garbage.iter();
        self.about(name).next().is_some()
            || self.wants_part(name)
            || self.updates().any(|(id, ..)| id.to_string() == name)
            || self.kernel.iter().chain(&self.images).any(|image| image.digest == name)
            || garbage.any(|garbage| {
                [&garbage.volume_uid, &garbage.image_digest, &garbage.snapshot_uid]
                    .into_iter()
                    .any(|named| named == name)
            })
    }

    /// Whether this state refers to an object in `pool` that `before` does not.
    pub(super) fn names_more(&self, before: &Self, pool: &str) -> bool {
        let volumes = self.volumes.iter().filter(|volume| volume.pool == pool);
        let parts = self.snapshots.iter().flat_map(|snapshot| &snapshot.parts);
        let parts = parts.filter(|part| part.pool == pool);
        let garbage = self.garbage.iter().filter(|garbage| garbage.pool == pool);
        // Another node may also have copied a new volume's image into the pool.
        volumes.map(|volume| &volume.uid).any(|uid| before.about(uid).next().is_none())
            || parts.map(|part| &part.uid).any(|uid| !before.wants_part(uid))
            || garbage.into_iter().any(|garbage| !before.garbage.contains(garbage))
    }

    /// Whether the desired volumes with this uid or source image are unchanged from `before`.
    pub(super) fn asks_the_same(&self, before: &Self, name: &str) -> bool {
        self.about(name).eq(before.about(name))
    }

    /// Whether a snapshot has a part of this name.
    pub(super) fn wants_part(&self, name: &str) -> bool {
        self.snapshots.iter().flat_map(|snapshot| &snapshot.parts).any(|part| part.uid == name)
    }
}

/// A volume, an image, or a snapshot's part (the snapshot of one volume), in a pool.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct StorageObject {
    pub(super) pool: String,
    pub(super) id: ObjectId,
}

impl StorageObject {
    pub(super) fn is_base(&self) -> bool {
        matches!(self.id, ObjectId::Volume(id) if id.is_base())
    }

    /// Whether jobs on the two objects must not overlap. One on a volume may use its base.
    fn excludes(&self, other: &Self) -> bool {
        self.pool == other.pool
            && match (self.id, other.id) {
                (ObjectId::Volume(own), ObjectId::Volume(other)) => own.volume() == other.volume(),
                (own, other) => own == other,
            }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum ObjectId {
    Volume(VolumeId),
    Image(ImageId),
    Snapshot(SnapshotId),
}

impl fmt::Display for ObjectId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Volume(id) => write!(f, "volume {id}"),
            Self::Image(id) => write!(f, "image {id}"),
            Self::Snapshot(id) => write!(f, "snapshot {id}"),
        }
    }
}

impl ObjectId {
    /// The uid or digest by which the controller names it.
    pub(super) fn name(self) -> String {
        match self {
            Self::Volume(id) => id.to_string(),
            Self::Image(id) => id.to_string(),
            Self::Snapshot(id) => id.to_string(),
        }
    }
}

/// The contents of a pool.
#[derive(Debug, Clone, Default)]
pub(super) struct Inventory {
    pub(super) volumes: BTreeMap<VolumeId, VolumeInfo>,
    pub(super) images: BTreeMap<ImageId, ImageInfo>,
    pub(super) snapshots: BTreeMap<SnapshotId, SnapshotInfo>,
    /// The size of other programs' data.
    pub(super) foreign_bytes: u64,
    /// The filesystem or zpool, which other pools may share.
    pub(super) medium: Option<String>,
}

/// A job on a volume, an image or a snapshot part.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum StorageWork {
    /// Create a blank volume.
    Create { bytes: u64 },
    /// Create a volume with an image's content.
    Clone { image: ImageId, bytes: u64 },
    /// Create a volume with the content of a snapshot of `volume`.
    CloneSnapshot { volume: VolumeId, snapshot: SnapshotId, bytes: u64 },
    /// Create the volume of a live migration from its base, or else from `image`, or else blank.
    Receive { image: Option<ImageId>, bytes: u64 },
    /// Copy a volume from the agent at this address, starting from its base or else from `image`.
    Copy { address: String, source: VolumeSource, bytes: u64, image: Option<ImageId> },
    /// Turn a volume into its base instead of deleting it.
    KeepAsBase,
    /// Copy a snapshot part of `volume` from the agent at this address.
    CopySnapshot {
        address: String,
        source: VolumeSource,
        volume: VolumeId,
        base: SnapshotBase,
        bytes: u64,
    },
    /// Create a volume with the content of a disk in a backup.
    Restore { backup: BackupAddress, disk: String, bytes: u64 },
    /// Create a volume from a replica. `address` is the source of a cold migration, or empty.
    FromReplica { source: ReplicaSource, address: String, bytes: u64 },
    /// Grow a volume.
    Grow { bytes: u64 },
    /// Copy an image of this size (0: not known) from another pool, or from one of these agents.
    Fetch { sources: Vec<String>, bytes: u64 },
    /// Delete the object.
    Delete,
    /// Marks both the source volume and the part while a snapshot is taken. Started only through
    /// [`Plan::snapshots_to_take`].
    TakeSnapshot,
}

/// A job in progress.
#[derive(Debug, Clone)]
pub(super) struct RunningWork {
    pub(super) work: StorageWork,
    pub(super) progress: Arc<TransferProgress>,
}

impl RunningWork {
    /// Whether this is a snapshot that copies its volumes, which may take hours.
    pub(super) fn is_copy(&self) -> bool {
        self.work == StorageWork::TakeSnapshot && self.progress.total() > 0
    }
}

/// The last failure of work on an object.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct WorkFailure {
    pub(super) reason: String,
    /// The number of consecutive failures; 0 if the source agent was merely busy.
    pub(super) count: u32,
    pub(super) retry_ms: u64,
}

impl WorkFailure {
    /// Counts one more failure.
    pub(super) fn again(before: Option<&Self>, reason: String, now_ms: u64) -> Self {
        let count = before.map_or(1, |before| before.count.saturating_add(1));
        let pause = RETRY_MS_MIN << count.saturating_sub(1).min(16);
        Self { reason, count, retry_ms: now_ms + pause.min(RETRY_MS_MAX) }
    }

    /// A failure that a retry is unlikely to fix, and that is reported at once.
    pub(super) fn lasting(reason: String, now_ms: u64) -> Self {
        Self { reason, count: TRIES_MAX, retry_ms: now_ms + RETRY_MS_MAX }
    }

    /// Schedules a retry because the source agent was busy, without counting a failure.
    pub(super) fn not_yet(before: Option<&Self>, reason: String, now_ms: u64) -> Self {
        let count = before.map_or(0, |before| before.count);
        Self { reason, count, retry_ms: now_ms + BUSY_MS }
    }
}

/// A planned point-in-time snapshot of all volumes of a domain.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct PlannedSnapshot {
    pub(super) domain: String,
    pub(super) parts: Vec<SnapshotPart>,
}

/// The snapshot of one volume, as a part of a domain's snapshot.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct SnapshotPart {
    pub(super) pool: String,
    pub(super) volume: VolumeId,
    pub(super) snapshot: SnapshotId,
}

impl SnapshotPart {
    pub(super) fn object(&self) -> StorageObject {
        StorageObject { pool: self.pool.clone(), id: ObjectId::Snapshot(self.snapshot) }
    }

    pub(super) fn volume_object(&self) -> StorageObject {
        StorageObject { pool: self.pool.clone(), id: ObjectId::Volume(self.volume) }
    }
}

/// The inputs of a plan.
#[derive(Debug, Clone, Copy)]
pub(super) struct Facts<'a> {
    /// `None` before the controller's first message.
    pub(super) wanted: Option<&'a DesiredStorage>,
    pub(super) pools: &'a BTreeMap<String, PoolStatus>,
    pub(super) running: &'a BTreeMap<StorageObject, RunningWork>,
    pub(super) failures: &'a BTreeMap<StorageObject, WorkFailure>,
    /// The errors of failed snapshots, by part.
    pub(super) failed_snapshots: &'a BTreeMap<SnapshotId, String>,
    /// Parts that were taken while the guest's filesystems were frozen, or while the domain did not
    /// run.
    pub(super) quiesced: &'a BTreeSet<SnapshotId>,
    /// The last update of each base, if it has ended.
    pub(super) ended_updates: &'a BTreeMap<VolumeId, EndedUpdate>,
    /// The statistics of the copies that have completed a volume.
    pub(super) copied: &'a BTreeMap<VolumeId, CopyCounters>,
    pub(super) now_ms: u64,
}

/// The jobs to start or cancel, and the state to report.
#[derive(Debug, Default)]
pub(super) struct Plan {
    /// Jobs to start in this order, subject to concurrency limits. At most one per object.
    pub(super) begin: Vec<(StorageObject, StorageWork)>,
    /// Snapshots to take, subject to concurrency limits.
    pub(super) snapshots_to_take: Vec<PlannedSnapshot>,
    /// Copies to cancel.
    pub(super) cancel: Vec<StorageObject>,
    /// Every volume that exists or is wanted.
    pub(super) volumes: Vec<ObservedVolume>,
    /// Every image that exists, or may exist.
    pub(super) images: Vec<ObservedImage>,
    /// Every part of a snapshot that exists or is wanted.
    pub(super) snapshots: Vec<ObservedSnapshot>,
    /// Every base that exists, or whose update is wanted.
    pub(super) bases: Vec<ObservedBase>,
    /// When to plan again, if nothing changes before.
    pub(super) wake_ms: Option<u64>,
}

/// Decides what to do now, and what to report.
pub(super) fn plan(facts: Facts<'_>) -> Plan {
    let mut planner = Planner { facts, plan: Plan::default(), reported: BTreeSet::new() };
    if let Some(wanted) = facts.wanted {
        let fetches = planner.wanted_volumes(wanted);
        planner.wanted_snapshots(wanted);
        planner.garbage(wanted, &fetches);
        planner.unwanted_copies(wanted);
        planner.bases(wanted);
    }
    planner.report_bases();
    planner.report_unlisted();
    planner.plan
}

/// The images for which volumes wait, with the agents that have them and their sizes.
type Fetches = BTreeMap<StorageObject, (Vec<String>, u64)>;

struct Planner<'a> {
    facts: Facts<'a>,
    plan: Plan,
    /// Volumes and snapshots that are in the report already.
    reported: BTreeSet<StorageObject>,
}

impl Planner<'_> {
    fn wanted_volumes(&mut self, wanted: &DesiredStorage) -> Fetches {
        let mut fetches = Fetches::new();
        fetches.extend(wanted.kernel.iter().chain(&wanted.images).filter_map(|image| {
            Some((self.missing_copy(image)?, (image.sources.clone(), image.size_bytes)))
        }));
        for volume in &wanted.volumes {
            let (state, reason) = match volume.uid.parse::<VolumeId>() {
                Ok(id) => {
                    let object =
                        StorageObject { pool: volume.pool.clone(), id: ObjectId::Volume(id) };
                    self.reported.insert(object.clone());
                    self.volume(volume, object, id, &mut fetches)
                }
                Err(err) => (VolumeState::Failed, err.to_string()),
            };
            let info = volume.uid.parse().ok().and_then(|id| self.info(&volume.pool, id));
            let observed = observed(&volume.uid, &volume.pool, info, state, reason);
            let copy = volume.uid.parse().ok().and_then(|id| self.counters(&volume.pool, id));
            self.plan.volumes.push(ObservedVolume { copy: copy.map(Box::new), ..observed });
        }
        for (object, (sources, bytes)) in &fetches {
            self.begin(object, StorageWork::Fetch { sources: sources.clone(), bytes: *bytes });
        }
        fetches
    }

    /// The copy of an image to make, if no usable pool has one. Local pools with space come first.
    fn missing_copy(&self, wanted: &KernelImage) -> Option<StorageObject> {
        let image = wanted.digest.parse().ok()?;
        let usable = self
            .facts
            .pools
            .iter()
            .filter(|(_, pool)| pool.fault.is_none() && pool.inventory.is_some());
        let exists = usable.clone().any(|(_, pool)| pool.has_image(image));
        let (pool, _) =
            usable.min_by_key(|(_, pool)| (pool.is_filling, !pool.shared_uid.is_empty()))?;
        (!exists).then(|| StorageObject { pool: pool.clone(), id: ObjectId::Image(image) })
    }

    /// Plans the work for a desired volume and returns its reported state.
    fn volume(
        &mut self,
        wanted: &WantedVolume,
        object: StorageObject,
        id: VolumeId,
        fetches: &mut Fetches,
    ) -> (VolumeState, String) {
        let failed = |reason: String| (VolumeState::Failed, reason);
        let Some(pool) = self.facts.pools.get(&wanted.pool) else {
            return failed(validate::unknown_pool(&wanted.pool, self.facts.pools.keys()));
        };
        if let Some(fault) = &pool.fault {
            return failed(format!("pool {}: {fault}", wanted.pool));
        }
        let Some(inventory) = &pool.inventory else {
            return (VolumeState::Creating, pool.unsure().unwrap_or_default().into());
        };
        if let Some(why) = pool.identity_mismatch(&wanted.shared_uid) {
            // Neither created nor reported as lost: an operator may be about to mount another
            // filesystem.
            return (VolumeState::Creating, format!("pool {}: {why}", wanted.pool));
        }
        if let Some(running) = self.facts.running.get(&object) {
            return match running.work {
                StorageWork::Grow { .. } | StorageWork::TakeSnapshot => {
                    (VolumeState::Ready, String::new())
                }
                StorageWork::Copy { ref address, .. }
                | StorageWork::FromReplica { ref address, .. }
                    if !address.is_empty() =>
                {
                    (
                        VolumeState::Creating,
                        running.progress.describe(&format!("copying from {address}")),
                    )
                }
                // A retry must not hide the failure from the controller.
                StorageWork::Restore { .. } => {
                    match self.progress_after_failure(&object, String::new()) {
                        Ok(_) => (
                            VolumeState::Creating,
                            running.progress.describe("restoring the backup"),
                        ),
                        Err(reason) => failed(reason),
                    }
                }
                StorageWork::Delete => {
                    (VolumeState::Creating, "deleting the previous volume first".into())
                }
                _ => (VolumeState::Creating, "creating the volume".into()),
            };
        }
        if let Some(info) = inventory.volumes.get(&id) {
            if info.bytes >= wanted.size_bytes {
                return (VolumeState::Ready, String::new());
            }
            self.begin(&object, StorageWork::Grow { bytes: wanted.size_bytes });
            let why = self.facts.failures.get(&object).map(|failure| failure.reason.clone());
            return (VolumeState::Ready, why.unwrap_or_default());
        }
        if let Some(why) = pool.unsure() {
            return (VolumeState::Creating, why.into());
        }
        if !wanted.create {
            return failed("its data is missing".into());
        }
        if let Some(source) = &wanted.snapshot {
            return self.volume_of_snapshot(wanted, source, &object);
        }
        if let Some(source) = wanted.replica.clone() {
            let (address, bytes) = (wanted.copy_from.clone(), wanted.size_bytes);
            self.begin(&object, StorageWork::FromReplica { source, address, bytes });
            return self.unless_failed(&object, String::new());
        }
        if let Some(location) = &wanted.backup {
            let (backup, disk) = (location.clone().into(), wanted.backup_disk.clone());
            self.begin(&object, StorageWork::Restore { backup, disk, bytes: wanted.size_bytes });
            return self.unless_failed(&object, "the restore is queued".into());
        }
        let image = wanted.similar_image.as_ref().and_then(|digest| digest.parse().ok());
        if !wanted.copy_from.is_empty() {
            let (address, bytes) = (wanted.copy_from.clone(), wanted.size_bytes);
            let otherwise = format!("copy from {address} is queued");
            // Without a pool, the source searches all of its pools.
            let same =
                || VolumeSource { volume_uid: wanted.uid.clone(), ..VolumeSource::default() };
            let source = wanted.copy_source.clone().unwrap_or_else(same);
            self.begin(&object, StorageWork::Copy { address, source, bytes, image });
            return self.unless_failed(&object, otherwise);
        }
        if wanted.similar_image.is_some() && pool.shared_uid.is_empty() {
            self.begin(&object, StorageWork::Receive { image, bytes: wanted.size_bytes });
            return self.unless_failed(&object, String::new());
        }
        if wanted.image_digest.is_empty() {
            self.begin(&object, StorageWork::Create { bytes: wanted.size_bytes });
            return self.unless_failed(&object, String::new());
        }
        let image = match wanted.image_digest.parse::<ImageId>() {
            Ok(image) => image,
            Err(err) => return failed(err.to_string()),
        };
        if pool.has_image(image) {
            self.begin(&object, StorageWork::Clone { image, bytes: wanted.size_bytes });
            return self.unless_failed(&object, String::new());
        }
        let source = StorageObject { pool: wanted.pool.clone(), id: ObjectId::Image(image) };
        let (sources, bytes) = fetches.entry(source.clone()).or_default();
        *bytes = (*bytes).max(wanted.image_size_bytes);
        for address in &wanted.image_sources {
            if !sources.contains(address) {
                sources.push(address.clone());
            }
        }
        match self.facts.running.get(&source) {
            Some(running) => {
                (VolumeState::Creating, running.progress.describe("copying the image"))
            }
            None => self.unless_failed(&source, "the image copy is queued".into()),
        }
    }

    /// Plans a volume that is cloned from a snapshot in the same pool.
    fn volume_of_snapshot(
        &mut self,
        wanted: &WantedVolume,
        source: &VolumeSource,
        object: &StorageObject,
    ) -> (VolumeState, String) {
        let failed = |reason: String| (VolumeState::Failed, reason);
        let (volume, snapshot) = match validate::snapshot_source(wanted, source) {
            Ok(ids) => ids,
            Err(reason) => return failed(reason),
        };
        let inventory = self.facts.pools.get(&wanted.pool).and_then(|pool| pool.inventory.as_ref());
        if !inventory.is_some_and(|inventory| inventory.snapshots.contains_key(&snapshot)) {
            return failed(format!("snapshot {snapshot} is not in pool {}", wanted.pool));
        }
        let bytes = wanted.size_bytes;
        self.begin(object, StorageWork::CloneSnapshot { volume, snapshot, bytes });
        self.unless_failed(object, String::new())
    }

    /// The state of a volume that does not exist yet: its last failure, or else `otherwise`.
    fn unless_failed(&self, object: &StorageObject, otherwise: String) -> (VolumeState, String) {
        match self.progress_after_failure(object, otherwise) {
            Ok(reason) => (VolumeState::Creating, reason),
            Err(reason) => (VolumeState::Failed, reason),
        }
    }

    /// Describes the last failure of an object, or else `otherwise`. An error if it counts as FAILED.
    fn progress_after_failure(
        &self,
        object: &StorageObject,
        otherwise: String,
    ) -> Result<String, String> {
        match self.facts.failures.get(object) {
            None => Ok(otherwise),
            Some(failure) if failure.count == 0 => Ok(failure.reason.clone()),
            Some(failure) if failure.count < TRIES_MAX => {
                Ok(format!("retrying after: {}", failure.reason))
            }
            Some(failure) => Err(failure.reason.clone()),
        }
    }

    /// Plans deletions.
    fn garbage(&mut self, wanted: &DesiredStorage, fetches: &Fetches) {
        let kept: BTreeSet<&str> = wanted.volumes.iter().map(|v| v.uid.as_str()).collect();
        for garbage in &wanted.garbage {
            let pool = garbage.pool.clone();
            if let Ok(id) = garbage.image_digest.parse::<ImageId>() {
                let pools = self.facts.pools.keys();
                let pools: Vec<String> =
                    pools.filter(|id| pool.is_empty() || pool == **id).cloned().collect();
                for pool in pools {
                    self.garbage_image(
                        wanted,
                        fetches,
                        StorageObject { pool, id: ObjectId::Image(id) },
                    );
                }
                continue;
            }
            let Some(seen) = self.facts.pools.get(&pool) else { continue };
            let another = seen.identity_mismatch(&garbage.shared_uid);
            let fault = seen.fault.as_deref().or(another.as_deref());
            let inventory = seen.inventory.as_ref();
            if let Ok(id) = garbage.volume_uid.parse::<VolumeId>() {
                let uid = garbage.volume_uid.as_str();
                if kept.contains(uid) || wanted.used.contains_key(uid) {
                    continue;
                }
                let object = StorageObject { pool, id: ObjectId::Volume(id) };
                let unread = inventory.is_none().then_some("not scanned yet");
                if let Some(reason) = fault.or(unread) {
                    // It may exist, and must not be missing from the report.
                    let reason = format!("pool {}: {reason}", object.pool);
                    let state = VolumeState::Failed;
                    let report = observed(uid, &object.pool, None, state, reason);
                    self.plan.volumes.push(report);
                    self.reported.insert(object);
                } else if inventory.is_some_and(|inventory| inventory.volumes.contains_key(&id)) {
                    let keeps = !seen.is_filling && wanted.allows_base(&object.pool, id);
                    self.begin(
                        &object,
                        if keeps { StorageWork::KeepAsBase } else { StorageWork::Delete },
                    );
                } else if self.facts.running.contains_key(&object) || seen.is_stale {
                    // The volume may still appear, and will be deleted then.
                    let reason = "cancelling".to_owned();
                    let report = observed(uid, &object.pool, None, VolumeState::Creating, reason);
                    self.plan.volumes.push(report);
                    self.reported.insert(object);
                }
            } else if let Ok(id) = garbage.snapshot_uid.parse::<SnapshotId>() {
                self.garbage_snapshot(
                    wanted,
                    StorageObject { pool, id: ObjectId::Snapshot(id) },
                    fault,
                );
            }
        }
    }

    /// Plans the deletion of an image from one pool.
    fn garbage_image(&mut self, wanted: &DesiredStorage, fetches: &Fetches, object: StorageObject) {
        let ObjectId::Image(id) = object.id else { return };
        let Some(seen) = self.facts.pools.get(&object.pool) else { return };
        let is_arriving = self.facts.running.contains_key(&object) && !seen.has_image(id);
        let Some(inventory) = seen
            .inventory
            .as_ref()
            .filter(|_| seen.fault.is_none() && seen.unsure().is_none() && !is_arriving)
        else {
            // It may exist, and must not be missing from the report.
            self.plan.images.push(ObservedImage {
                digest: id.to_string(),
                pool: object.pool,
                size_bytes: 0,
                damaged: false,
            });
            return;
        };
        let digest = id.to_string();
        let needed = wanted.volumes.iter().any(|volume| {
            volume.pool == object.pool && volume.create && volume.image_digest == digest
        });
        if inventory.images.contains_key(&id) && !needed && !fetches.contains_key(&object) {
            self.begin(&object, StorageWork::Delete);
        }
    }

    /// Cancels copies that are no longer needed or whose source has changed.
    fn unwanted_copies(&mut self, wanted: &DesiredStorage) {
        for (object, running) in self.facts.running {
            let name = object.id.name();
            let mut volumes = wanted.about(&name).filter(|it| it.pool == object.pool && it.create);
            let is_wanted = match &running.work {
                _ if object.is_base() => true,
                StorageWork::Copy { address, .. } | StorageWork::FromReplica { address, .. } => {
                    volumes.any(|it| it.copy_from == *address)
                }
                StorageWork::Restore { .. } => volumes.any(|it| it.backup.is_some()),
                StorageWork::CopySnapshot { address, .. } => {
                    wanted.copy_of(object).is_some_and(|copy| copy.address == *address)
                }
                StorageWork::TakeSnapshot if matches!(object.id, ObjectId::Snapshot(_)) => {
                    wanted.wants_part(&name)
                }
                _ => true,
            };
            if !is_wanted {
                self.plan.cancel.push(object.clone());
            }
        }
    }

    /// Reports existing objects that are not in the desired state.
    fn report_unlisted(&mut self) {
        for (pool, seen) in self.facts.pools {
            self.unmentioned_snapshots(pool, seen);
            for (id, info) in seen.inventory.iter().flat_map(|inventory| &inventory.volumes) {
                let object = StorageObject { pool: pool.clone(), id: ObjectId::Volume(*id) };
                if id.is_base()
                    || self.reported.contains(&object)
                    || self.is_others(seen, &id.to_string())
                {
                    continue;
                }
                let reason =
                    match (self.facts.running.get(&object), self.facts.failures.get(&object)) {
                        (Some(running), _) if running.work == StorageWork::Delete => {
                            "deleting".into()
                        }
                        (_, Some(failure)) => format!("deletion failed: {}", failure.reason),
                        _ => String::new(),
                    };
                let state = VolumeState::Ready;
                let report = observed(&id.to_string(), pool, Some(info), state, reason);
                self.plan.volumes.push(report);
            }
            // An image in a pool that cannot be used is of no use to other nodes.
            let usable = seen.inventory.as_ref().filter(|_| seen.fault.is_none());
            for (id, info) in usable.iter().flat_map(|inventory| &inventory.images) {
                self.plan.images.push(ObservedImage {
                    digest: id.to_string(),
                    pool: pool.clone(),
                    size_bytes: info.bytes,
                    damaged: seen.damaged_images.contains(id),
                });
            }
        }
    }

    /// Whether another node is responsible for reporting this object of a shared pool.
    fn is_others(&self, seen: &PoolStatus, name: &str) -> bool {
        !seen.shared_uid.is_empty() && !self.facts.wanted.is_some_and(|wanted| wanted.names(name))
    }

    fn info(&self, pool: &str, id: VolumeId) -> Option<&VolumeInfo> {
        self.facts.pools.get(pool)?.inventory.as_ref()?.volumes.get(&id)
    }

    /// Schedules work on an object, unless it already has a job or is in backoff after a failure.
    fn begin(&mut self, object: &StorageObject, work: StorageWork) {
        let mut busy = self.facts.running.keys().chain(self.plan.begin.iter().map(|(it, _)| it));
        if busy.any(|other| other.excludes(object)) {
            return;
        }
        match self.facts.failures.get(object) {
            Some(failure) if self.facts.now_ms < failure.retry_ms => self.wake(failure.retry_ms),
            _ => self.plan.begin.push((object.clone(), work)),
        }
    }

    fn wake(&mut self, at_ms: u64) {
        let wake = self.plan.wake_ms.get_or_insert(at_ms);
        *wake = (*wake).min(at_ms);
    }
}

fn observed(
    uid: &str,
    pool: &str,
    info: Option<&VolumeInfo>,
    state: VolumeState,
    reason: String,
) -> ObservedVolume {
    ObservedVolume {
        uid: uid.to_owned(),
        pool: pool.to_owned(),
        state: state.into(),
        state_reason: crate::observe::shorten(reason),
        size_bytes: info.map_or(0, |info| info.bytes),
        allocated_bytes: info.and_then(|info| info.allocated_bytes).unwrap_or_default(),
        copy: None,
    }
}

mod bases;
mod pool_status;
mod snapshot_copies;
mod snapshots;
#[cfg(test)]
mod tests;
