//! The [`Pool`] trait, its result types, and [`open`].
//!
//! # Invariants of all pool kinds
//! - An unfinished volume, snapshot or image has a draft name and gets its final name only when it
//!   is complete. Partial data is therefore never mistaken for complete data, and
//!   [`Pool::clean_up`] removes drafts after a crash.
//! - A volume that is in use is neither deleted nor read, and a VMM cannot open one that is being
//!   read. See the `lock` module.
//! - A volume, a snapshot and an image do not depend on one another once they are made, although
//!   they may share blocks. Content is never replaced in place: another volume is made of the
//!   snapshot or image, and the old volume is deleted.
//! - A [base](VolumeId) may hold anything. It becomes a volume only by [`Pool::rename_volume`].

mod ids;
mod spec;
mod usage;

use std::fmt;
use std::fs::File;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

pub use ids::{ImageId, SnapshotId, VolumeId};
pub use spec::{PoolSpec, RbdSpec};
pub use usage::{FillLevel, FillThresholds, PoolUsage};

use drover_types::DiskBytes;

use crate::dir::DirPool;
use crate::lvm::LvmPool;
use crate::rbd::RbdPool;
use crate::reader::DiskReader;
use crate::zfs::ZfsPool;
use crate::{PoolError, Result};

/// The smallest unit of a disk.
pub const SECTOR_BYTES: u64 = 512;

/// Opens a pool and checks that it is usable. A shared pool uses `node`, this node's name, to
/// distinguish each node's drafts.
///
/// # Errors
/// [`PoolError::Unusable`] with the problem and how to fix it.
pub fn open(spec: &PoolSpec, node: &str) -> Result<Arc<dyn Pool>> {
    Ok(match spec {
        PoolSpec::Dir { path } => Arc::new(DirPool::open(path)?),
        PoolSpec::Shared { path } => Arc::new(DirPool::open_shared(path, node)?),
        PoolSpec::Lvm { vg, thin_pool } => Arc::new(LvmPool::open(vg, thin_pool)?),
        PoolSpec::Zfs { dataset } => Arc::new(ZfsPool::open(dataset)?),
        PoolSpec::Rbd(spec) => Arc::new(RbdPool::open(spec, node)?),
    })
}

/// The id that LVM or ZFS gave a pool when it was created, which tells it from another pool with the
/// same name. `None` for other kinds. Changes nothing, so it can be read before [`open`].
///
/// # Errors
/// The pool does not exist, or cannot be read.
pub fn native_id(spec: &PoolSpec) -> Result<Option<String>> {
    match spec {
        PoolSpec::Lvm { vg, thin_pool } => LvmPool::uuid(vg, thin_pool).map(Some),
        PoolSpec::Zfs { dataset } => ZfsPool::guid(dataset).map(Some),
        PoolSpec::Dir { .. } | PoolSpec::Shared { .. } | PoolSpec::Rbd(_) => Ok(None),
    }
}

/// Storage for a node's volumes, snapshots and images.
///
/// All calls block, some for minutes on a filesystem without reflinks. All calls are idempotent:
/// creating an existing volume returns it, and deleting a missing one succeeds.
///
/// The agent is the only process on a node that uses the pool. It may call from several threads,
/// but must serialize calls for the same volume. A shared pool is used by the agents of all its
/// nodes.
pub trait Pool: Send + Sync + fmt::Debug {
    /// The specification from which the pool was opened.
    fn spec(&self) -> &PoolSpec;

    /// This pool, if it is a ZFS pool. Only those have replicas.
    fn as_zfs(&self) -> Option<&ZfsPool> {
        None
    }

    /// Whether several nodes access the same volumes through this pool.
    fn is_shared(&self) -> bool {
        self.spec().is_shared()
    }

    /// Sizes of volumes are rounded up to a multiple of this many bytes.
    fn grain_bytes(&self) -> u64;

    /// Whether [`draft_snapshot`](Pool::draft_snapshot) is atomic with respect to guest writes.
    /// Otherwise it copies the volume, and the caller must stop the guest's writes until the copy
    /// is finished. A [`VolumeCopy`](crate::VolumeCopy) avoids that.
    fn has_live_snapshots(&self) -> bool;

    /// Creates a blank volume, which reads as zeros. An existing volume with the same id and size
    /// is returned unchanged.
    ///
    /// # Errors
    /// [`PoolError::Conflict`] if the volume exists with a different size.
    fn create_volume(&self, id: VolumeId, bytes: u64) -> Result<VolumeInfo>;

    /// Creates a volume that begins with the image's content; the rest reads as zeros. A volume
    /// that exists already is treated as by [`create_volume`](Pool::create_volume).
    ///
    /// # Errors
    /// [`PoolError::NotFound`] without the image, [`PoolError::Invalid`] when `bytes` is less than
    /// the image's size, [`PoolError::Conflict`] when the volume exists with another size.
    fn clone_image(&self, id: VolumeId, image: ImageId, bytes: u64) -> Result<VolumeInfo>;

    /// Creates a volume that begins with the content of a snapshot of `volume`, which need not
    /// exist any more; the rest reads as zeros. A volume that exists already is treated as by
    /// [`create_volume`](Pool::create_volume).
    ///
    /// # Errors
    /// [`PoolError::NotFound`] without the snapshot, [`PoolError::Invalid`] when `bytes` is less
    /// than the snapshot's size, [`PoolError::Conflict`] when the volume exists with another size.
    fn clone_snapshot(
        &self,
        id: VolumeId,
        volume: VolumeId,
        snapshot: SnapshotId,
        bytes: u64,
    ) -> Result<VolumeInfo>;

    /// Creates an unnamed volume that reads as zeros. Fill it with a
    /// [`VolumeWriter`](crate::VolumeWriter) or a [`VolumeUpdater`](crate::VolumeUpdater).
    fn draft_volume(&self, bytes: u64) -> Result<Box<dyn VolumeDraft>>;

    /// Describes a volume; `None` when it does not exist.
    fn volume(&self, id: VolumeId) -> Result<Option<VolumeInfo>>;

    /// Grows a volume, whether it is in use or not. The new part reads as zeros. The caller must
    /// tell a VMM that has the volume open.
    ///
    /// # Errors
    /// [`PoolError::Invalid`] when the volume is larger already: volumes never shrink.
    fn grow_volume(&self, id: VolumeId, bytes: u64) -> Result<VolumeInfo>;

    /// Deletes a volume. Its snapshots stay.
    ///
    /// # Errors
    /// [`PoolError::Busy`] when it is in use or being read.
    fn delete_volume(&self, id: VolumeId) -> Result<()>;

    /// Turns a volume into its base, or a base into its volume. `to` must not exist.
    ///
    /// # Errors
    /// [`PoolError::Busy`] when it is in use; [`PoolError::Invalid`] in a Ceph pool.
    fn rename_volume(&self, from: VolumeId, _to: VolumeId) -> Result<VolumeInfo> {
        Err(PoolError::invalid("volume", from, "one in a pool that has bases"))
    }

    /// Makes a volume's file or device node ready to be opened, and returns its path. To be called
    /// before each use: volumes are inactive after a node's restart. Another node may have
    /// the volume active too, as the source of a migration does. The path ends in the volume's id.
    fn activate(&self, id: VolumeId) -> Result<PathBuf>;

    /// As [`activate`](Pool::activate), but locks out all other nodes: for a start or a hot-plug.
    /// By default the VMM's `flock` does that when it opens the path. An RBD pool checks Ceph's
    /// watchers, and fences the clients that were recorded but are no longer connected.
    ///
    /// # Errors
    /// [`PoolError::InUseElsewhere`] while another node has the volume active.
    fn activate_exclusive(&self, id: VolumeId) -> Result<PathBuf> {
        self.activate(id)
    }

    /// The volumes that are active on this node and block other nodes until they are deactivated.
    /// Starts no process, and works while the storage is unreachable.
    fn mapped_volumes(&self) -> Result<Vec<VolumeId>> {
        Ok(Vec::new())
    }

    /// Whether [`fence`](Pool::fence) is supported.
    fn can_fence(&self) -> bool {
        false
    }

    /// Permanently revokes the access that `node` has to a volume. When this returns, no write of
    /// that node, even a queued one, can follow a write of a node that activates the volume with
    /// [`activate_exclusive`](Pool::activate_exclusive). The node keeps its other volumes, and can
    /// activate this one again later. Succeeds if the volume does not exist.
    ///
    /// # Errors
    /// [`PoolError::FencingUnsupported`] unless [`can_fence`](Pool::can_fence).
    fn fence(&self, _volume: VolumeId, _node: &str) -> Result<()> {
        Err(PoolError::FencingUnsupported { pool: self.spec().to_string() })
    }

    /// The byte ranges of an active volume that may hold data, in ascending order. They include
    /// every write that completed before the call. `None` if the volume is small or mostly full, or if
    /// readers find its holes with `SEEK_DATA`.
    fn allocated_ranges(&self, _id: VolumeId) -> Result<Option<Vec<Range<u64>>>> {
        Ok(None)
    }

    /// Undoes [`activate`](Pool::activate); succeeds when the volume does not exist.
    ///
    /// # Errors
    /// [`PoolError::Busy`] when it is in use.
    fn deactivate(&self, id: VolumeId) -> Result<()>;

    /// Opens a volume for reading.
    ///
    /// # Errors
    /// [`PoolError::Busy`] when it is in use.
    fn open_volume(&self, id: VolumeId) -> Result<DiskReader>;

    /// Does the slow part of a snapshot before the guest is quiesced: looks up the volume (slow on
    /// LVM with many volumes) and syncs its dirty pages. The volume may be in use.
    fn prepare_snapshot(&self, id: VolumeId) -> Result<SnapshotSource> {
        let missing =
            || PoolError::NotFound { what: format!("volume {id}"), pool: self.spec().to_string() };
        SnapshotSource::synced(self.volume(id)?.ok_or_else(missing)?)
    }

    /// Takes an unpublished snapshot, even if the volume is in use (but see
    /// [`has_live_snapshots`](Pool::has_live_snapshots)). This lets the caller snapshot several
    /// volumes at the same point in time and publish only once all snapshots exist. Writes not yet
    /// submitted to the kernel are not included.
    ///
    /// # Errors
    /// [`PoolError::Cancelled`] soon after `cancel` is set.
    fn draft_snapshot(
        &self,
        source: &SnapshotSource,
        snapshot: SnapshotId,
        cancel: &AtomicBool,
    ) -> Result<Box<dyn SnapshotDraft>>;

    /// Takes a snapshot of one volume, and publishes it at once.
    fn create_snapshot(&self, volume: VolumeId, snapshot: SnapshotId) -> Result<SnapshotInfo> {
        match self.snapshots(volume)?.into_iter().find(|have| have.id == snapshot) {
            Some(have) => Ok(have),
            None => {
                let source = self.prepare_snapshot(volume)?;
                self.draft_snapshot(&source, snapshot, &AtomicBool::new(false))?.publish()
            }
        }
    }

    /// Opens a snapshot for reading.
    fn open_snapshot(&self, volume: VolumeId, snapshot: SnapshotId) -> Result<DiskReader>;

    /// The byte ranges of a snapshot that may hold data, in ascending order; the rest reads as
    /// zeros. `None` if the pool cannot tell.
    fn snapshot_ranges(
        &self,
        volume: VolumeId,
        snapshot: SnapshotId,
    ) -> Result<Option<Vec<Range<u64>>>>;

    /// The byte ranges in which snapshot `to` may differ from the older snapshot `from`, in
    /// ascending order and within the size of `to`. Discarded ranges are included. If the volume has
    /// grown, `from` counts as zeros beyond its end. `None` if the pool cannot tell or `from` does
    /// not exist: the caller must then read everything.
    fn changed_ranges(
        &self,
        _volume: VolumeId,
        _from: SnapshotId,
        _to: SnapshotId,
    ) -> Result<Option<Vec<Range<u64>>>> {
        Ok(None)
    }

    /// Creates a writable clone of `base` that will become a snapshot of `bytes`. Use
    /// [`VolumeUpdater::of_snapshot`](crate::VolumeUpdater::of_snapshot) to fill it. A pool that cannot share blocks starts
    /// blank instead.
    fn draft_snapshot_copy(
        &self,
        base: SnapshotBase,
        volume: VolumeId,
        snapshot: SnapshotId,
        bytes: u64,
    ) -> Result<SnapshotCopy>;

    /// Deletes a snapshot. Its volume and the volumes that were cloned from it stay.
    fn delete_snapshot(&self, volume: VolumeId, snapshot: SnapshotId) -> Result<()>;

    /// The volume's snapshots, ordered by id.
    fn snapshots(&self, volume: VolumeId) -> Result<Vec<SnapshotInfo>> {
        let mut snapshots = self.list()?.snapshots;
        snapshots.retain(|snapshot| snapshot.volume == volume);
        Ok(snapshots)
    }

    /// Describes an image; `None` when it does not exist.
    fn image(&self, id: ImageId) -> Result<Option<ImageInfo>>;

    /// Opens an image for reading.
    fn open_image(&self, id: ImageId) -> Result<DiskReader>;

    /// Deletes an image. The volumes that were cloned from it stay.
    fn delete_image(&self, id: ImageId) -> Result<()>;

    /// Creates an unnamed image that reads as zeros. Fill it with
    /// [`ImageWriter`](crate::image::ImageWriter), which enforces limits and verifies the content.
    fn draft_image(&self, bytes: u64) -> Result<Box<dyn ImageDraft>>;

    /// The unique id of a shared pool, identical on all its nodes.
    fn shared_uid(&self) -> Option<&str> {
        None
    }

    /// Claims the exclusive right to import an image into a shared pool; other nodes wait. Another
    /// node may have just finished the import, so the caller must check for the image again.
    ///
    /// # Errors
    /// [`PoolError::Claimed`] while another node holds the claim.
    fn claim_image(&self, id: ImageId) -> Result<ImageClaim> {
        let _ = id;
        Ok(ImageClaim::default())
    }

    /// The pool's space usage.
    fn usage(&self) -> Result<PoolUsage>;

    /// Lists all volumes, snapshots and images.
    fn list(&self) -> Result<Contents>;

    /// [`list`](Self::list) and [`usage`](Self::usage) at once, with the size of foreign data.
    fn scan(&self) -> Result<(Contents, PoolUsage)>;

    /// Removes drafts left by a crash and returns their names. Skips drafts in use by this process.
    /// The agent calls this at startup and after failures.
    fn clean_up(&self) -> Result<Vec<String>>;
}

/// A volume.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct VolumeInfo {
    /// The volume's id.
    pub id: VolumeId,
    /// Its size.
    pub bytes: u64,
    /// Allocated space, including shared blocks. `None` if unknown, as for an inactive LVM volume.
    pub allocated_bytes: Option<u64>,
    /// Its file or device node, which exists only while the volume is active.
    pub path: PathBuf,
    /// Whether it can be opened.
    pub active: bool,
}

/// A volume that [`Pool::prepare_snapshot`] has found.
#[derive(Debug)]
pub struct SnapshotSource {
    pub(crate) volume: VolumeId,
    path: PathBuf,
    was_active: bool,
}

impl SnapshotSource {
    pub(crate) fn synced(volume: VolumeInfo) -> Result<Self> {
        let source = Self { volume: volume.id, path: volume.path, was_active: volume.active };
        source.sync()?;
        Ok(source)
    }

    /// Syncs the volume's dirty pages. An inactive volume has no device node, and no such pages.
    pub(crate) fn sync(&self) -> Result<()> {
        match File::open(&self.path).and_then(|file| file.sync_all()) {
            Err(error) if !self.was_active && error.kind() == std::io::ErrorKind::NotFound => {
                Ok(())
            }
            synced => synced.map_err(PoolError::io("sync", &self.path)),
        }
    }
}

/// The content with which the copy of a snapshot starts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SnapshotBase {
    /// Zeros.
    Blank,
    /// A volume, which may be in use.
    Volume(VolumeId),
    /// A snapshot of a volume.
    Snapshot(VolumeId, SnapshotId),
}

/// The result of [`Pool::draft_snapshot_copy`].
#[derive(Debug)]
pub struct SnapshotCopy {
    /// At least as long as `inherited` and the snapshot. Must be closed before `draft` is used.
    pub(crate) file: File,
    pub(crate) path: PathBuf,
    /// The ranges that may hold the base's data, in ascending order.
    pub(crate) inherited: Vec<Range<u64>>,
    /// Shrinks the draft to the snapshot's size when it is published.
    pub(crate) draft: Box<dyn SnapshotDraft>,
}

/// A snapshot of a volume.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct SnapshotInfo {
    /// The source volume.
    pub volume: VolumeId,
    /// The snapshot's id.
    pub id: SnapshotId,
    /// The volume's size when it was taken.
    pub bytes: u64,
    /// As for volumes.
    pub allocated_bytes: Option<u64>,
}

/// An image.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ImageInfo {
    /// The image's id, a digest of its content.
    pub id: ImageId,
    /// Its size, a multiple of [`SECTOR_BYTES`].
    pub bytes: u64,
    /// As for volumes.
    pub allocated_bytes: Option<u64>,
}

/// The contents of a pool. Each list is sorted by name.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Contents {
    /// Volumes and their bases.
    pub volumes: Vec<VolumeInfo>,
    /// Snapshots.
    pub snapshots: Vec<SnapshotInfo>,
    /// Images.
    pub images: Vec<ImageInfo>,
    /// Drafts and partly deleted objects. [`Pool::clean_up`] removes those that are not in use.
    pub leftovers: Vec<String>,
    /// Unexpected files or logical volumes in the pool's namespace. They are never modified.
    pub unrecognized: Vec<String>,
    /// The part of the pool's size that other programs take. Only [`Pool::scan`] measures it.
    pub foreign_bytes: u64,
    /// Identifies the filesystem or zpool, whose free space other pools of the node may share. Only
    /// [`Pool::scan`] sets it.
    pub medium: Option<String>,
}

impl Contents {
    /// The data of all objects. Shared blocks count for each, and an object of unknown allocation
    /// counts as full.
    pub(crate) fn data_bytes(&self) -> u64 {
        let volumes = self.volumes.iter().map(|info| info.allocated_bytes.unwrap_or(info.bytes));
        let parts = self.snapshots.iter().map(|info| info.allocated_bytes.unwrap_or(info.bytes));
        let images = self.images.iter().map(|info| info.allocated_bytes.unwrap_or(info.bytes));
        volumes.chain(parts).chain(images).sum()
    }
}

/// The guard returned by [`Pool::claim_image`]. Dropping it releases the claim.
#[derive(Debug, Default)]
pub struct ImageClaim {
    _lock: Option<Box<dyn fmt::Debug + Send + Sync>>,
}

impl ImageClaim {
    pub(crate) fn new(lock: impl fmt::Debug + Send + Sync + 'static) -> Self {
        Self { _lock: Some(Box::new(lock)) }
    }
}

/// The content of an incomplete image or volume.
pub trait WritableDraft: Send + fmt::Debug {
    /// The file to write the content into.
    fn file(&self) -> &File;

    /// The file's path, for error messages.
    fn path(&self) -> &Path;
}

/// An image that is incomplete. A draft that is dropped before it is published is removed.
pub trait ImageDraft: WritableDraft {
    /// Makes the image durable, read-only and visible under its id. When it exists already the
    /// draft is dropped, and the existing one returned.
    fn publish(self: Box<Self>, id: ImageId) -> Result<ImageInfo>;
}

/// A volume that is incomplete. A draft that is dropped before it is published is removed.
pub trait VolumeDraft: WritableDraft {
    /// Makes the volume durable, and visible under its id. When one of that id and size exists
    /// already the draft is dropped, and the existing one returned.
    ///
    /// # Errors
    /// [`PoolError::Conflict`] when it exists with another size.
    fn publish(self: Box<Self>, id: VolumeId) -> Result<VolumeInfo>;
}

/// A snapshot that is not visible yet. A draft that is dropped before it is published is removed.
pub trait SnapshotDraft: Send + fmt::Debug {
    /// Makes the snapshot durable, and visible under its id. When it exists already the draft is
    /// dropped, and the existing one returned.
    fn publish(self: Box<Self>) -> Result<SnapshotInfo>;
}

/// Validates a requested volume size and rounds it up to the pool's granularity.
pub(crate) fn round_up(bytes: u64, grain_bytes: u64) -> Result<u64> {
    // `DiskBytes` is not used because an image's size need not be a multiple of 1 MiB.
    if bytes == 0 || bytes > DiskBytes::MAX || !bytes.is_multiple_of(SECTOR_BYTES) {
        let accepted =
            format!("a multiple of {SECTOR_BYTES} from {SECTOR_BYTES} to {}", DiskBytes::MAX);
        return Err(PoolError::invalid("bytes", bytes, accepted));
    }
    Ok(bytes.next_multiple_of(grain_bytes))
}

/// Returns the existing volume if it has the requested size, and a conflict otherwise.
pub(crate) fn same_size(have: VolumeInfo, bytes: u64) -> Result<VolumeInfo> {
    if have.bytes == bytes {
        return Ok(have);
    }
    Err(PoolError::Conflict {
        what: format!("volume {}", have.id),
        have: format!("{} bytes", have.bytes),
        want: format!("{bytes} bytes"),
    })
}

/// Refuses a clone of `bytes` that is smaller than its source, an image or a snapshot.
pub(crate) fn holds_source(bytes: u64, source_bytes: u64, what: &str) -> Result<()> {
    if bytes >= source_bytes {
        return Ok(());
    }
    let accepted = format!("at least {source_bytes}, the size of {what}");
    Err(PoolError::invalid("bytes", bytes, accepted))
}

/// Whether a volume must grow to have `bytes`. Refuses to shrink it.
pub(crate) fn grows(have: &VolumeInfo, bytes: u64) -> Result<bool> {
    if bytes >= have.bytes {
        return Ok(bytes > have.bytes);
    }
    let accepted =
        format!("at least {}, the size of volume {}: it cannot shrink", have.bytes, have.id);
    Err(PoolError::invalid("bytes", bytes, accepted))
}
