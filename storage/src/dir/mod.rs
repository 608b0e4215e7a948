//! A directory pool, which stores raw sparse files.
//!
//! ```text
//! volumes/<volume>              opened by VMMs
//! volumes/<volume>.base         a base for migrations
//! snapshots/<volume>@<snapshot>
//! images/<image>                read-only
//! new/<random>                  drafts; removed by clean_up unless they are locked
//! ```
//!
//! A pool that several nodes share has a few more files: see [`shared`].
//!
//! Every file is created in `new/` under a lock, synced, and then hard-linked to its final name,
//! which fails if the name exists. A final name therefore always refers to a complete file. Clones
//! and snapshots share blocks with their source if the filesystem supports reflinks (XFS, Btrfs);
//! otherwise they are full copies.

mod foreign;
mod shared;
#[cfg(test)]
mod tests;

use std::fs::{self, DirBuilder, File, OpenOptions, Permissions};
use std::io;
use std::ops::Range;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};

use rustix::fs::{FileType, FlockOperation};
use rustix::io::Errno;
use uuid::Uuid;

use foreign::ForeignData;
use shared::SharedPool;

use crate::lock::{LockKind, open_locked};
use crate::pool::{
    Contents, ImageClaim, ImageDraft, ImageId, ImageInfo, Pool, PoolSpec, PoolUsage, SnapshotBase,
    SnapshotCopy, SnapshotDraft, SnapshotId, SnapshotInfo, SnapshotSource, VolumeDraft, VolumeId,
    VolumeInfo, WritableDraft, grows, holds_source, round_up, same_size,
};
use crate::reader::DiskReader;
use crate::{PoolError, Result, sparse};

/// LVM's default extent size, so that a volume keeps its size when it moves to a pool of another
/// kind.
const GRAIN_BYTES: u64 = 4 << 20;
/// Maximum number of files listed per directory, far more than a node has.
const FILES_MAX: usize = 1 << 20;
/// Maximum attempts to create a draft: [`Pool::clean_up`] may remove one before it is locked.
const DRAFT_TRIES_MAX: usize = 3;

/// The file of an image in the directory pool at `root`.
pub fn image_file(root: &Path, id: ImageId) -> PathBuf {
    root.join("images").join(id.to_string())
}

/// A pool in a directory. See [`Pool`] for what it does.
#[derive(Debug)]
pub(crate) struct DirPool {
    spec: PoolSpec,
    root: PathBuf,
    has_reflinks: bool,
    /// The identity of a pool that several nodes share.
    shared: Option<SharedPool>,
    foreign: ForeignData,
}

impl DirPool {
    /// Opens the node's own pool in an existing directory.
    pub(crate) fn open(root: &Path) -> Result<Self> {
        Self::open_as(PoolSpec::Dir { path: root.to_owned() }, root, None)
    }

    /// Opens the pool in a directory that several nodes have mounted. `node` is this node's name.
    pub(crate) fn open_shared(root: &Path, node: &str) -> Result<Self> {
        let spec = PoolSpec::Shared { path: root.to_owned() };
        let unusable = |reason| PoolError::Unusable { pool: spec.to_string(), reason };
        let shared = SharedPool::read(root, node).map_err(unusable)?;
        Self::open_as(spec, root, Some(shared))
    }

    fn open_as(spec: PoolSpec, root: &Path, shared: Option<SharedPool>) -> Result<Self> {
        let unusable = |reason: String| PoolError::Unusable { pool: spec.to_string(), reason };
        match fs::metadata(root) {
            Ok(metadata) if metadata.is_dir() => {}
            Ok(_) => return Err(unusable("the path is not a directory".into())),
            Err(error) => {
                return Err(unusable(format!("{error}; the path must be an existing directory")));
            }
        }
        for name in ["volumes", "snapshots", "images", "new"] {
            let path = root.join(name);
            match DirBuilder::new().mode(0o700).create(&path) {
                Err(error) if error.kind() == io::ErrorKind::AlreadyExists && path.is_dir() => {}
                other => other.map_err(PoolError::io("create directory", &path))?,
            }
        }
        sync_dir(root)?;
        if let Some(shared) = &shared {
            shared::create_drafts_dir(&shared.drafts(root))?;
        }
        let foreign = ForeignData::default();
        let mut pool = Self { spec, root: root.to_owned(), has_reflinks: false, shared, foreign };
        pool.has_reflinks = pool.probe_reflinks()?;
        Ok(pool)
    }

    fn probe_reflinks(&self) -> Result<bool> {
        let (from, to) = (self.draft()?, self.draft()?);
        from.file.set_len(GRAIN_BYTES).map_err(PoolError::io("write", &from.path))?;
        Ok(rustix::fs::ioctl_ficlone(&to.file, &from.file).is_ok())
    }

    /// The directory of this node's drafts.
    fn drafts(&self) -> PathBuf {
        match &self.shared {
            Some(shared) => shared.drafts(&self.root),
            None => self.root.join("new"),
        }
    }

    /// Checks that the pool is mounted. Call this before reporting any object as missing.
    fn check_present(&self) -> Result<()> {
        let Some(shared) = &self.shared else { return Ok(()) };
        let unusable = |reason| PoolError::Unusable { pool: self.spec.to_string(), reason };
        shared.check(&self.root).map_err(unusable)
    }

    /// Returns `found`. If it is `None`, first checks that the pool is still mounted.
    fn or_missing<T>(&self, found: Option<T>) -> Result<Option<T>> {
        if found.is_none() {
            self.check_present()?;
        }
        Ok(found)
    }

    fn volume_path(&self, id: VolumeId) -> PathBuf {
        self.root.join("volumes").join(id.to_string())
    }

    fn snapshot_path(&self, volume: VolumeId, id: SnapshotId) -> PathBuf {
        self.root.join("snapshots").join(snapshot_name(volume, id))
    }

    fn image_path(&self, id: ImageId) -> PathBuf {
        image_file(&self.root, id)
    }

    fn not_found(&self, what: String) -> PoolError {
        PoolError::NotFound { what, pool: self.spec.to_string() }
    }

    fn require_volume(&self, id: VolumeId) -> Result<VolumeInfo> {
        self.volume(id)?.ok_or_else(|| self.not_found(format!("volume {id}")))
    }

    /// Creates an empty file in `new/`, and locks it.
    fn draft(&self) -> Result<DraftFile> {
        for _ in 0..DRAFT_TRIES_MAX {
            if let Some(draft) = self.try_draft()? {
                return Ok(draft);
            }
        }
        let path = self.drafts();
        Err(PoolError::io("lock a draft", &path)(io::ErrorKind::WouldBlock.into()))
    }

    /// `None` when [`Pool::clean_up`] removed the file before it was locked.
    fn try_draft(&self) -> Result<Option<DraftFile>> {
        let path = self.drafts().join(Uuid::new_v4().to_string());
        let file = OpenOptions::new()
            .read(true)
            .write(true)
            .create_new(true)
            .mode(0o600)
            .open(&path)
            .map_err(PoolError::io("create", &path))?;
        let draft = DraftFile { file, path, root: self.root.clone() };
        match rustix::fs::flock(&draft.file, FlockOperation::NonBlockingLockExclusive) {
            Err(Errno::WOULDBLOCK) => return Ok(None),
            other => other.map_err(|error| PoolError::io("lock", &draft.path)(error.into()))?,
        }
        let metadata = draft.file.metadata().map_err(PoolError::io("stat", &draft.path))?;
        Ok((metadata.nlink() > 0).then_some(draft))
    }

    /// Creates a draft with the content of the file `from`.
    fn draft_of(
        &self,
        from: &Path,
        missing: impl FnOnce() -> PoolError,
        cancel: &AtomicBool,
    ) -> Result<DraftFile> {
        let source = match File::open(from) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Err(missing()),
            other => other.map_err(PoolError::io("open", from))?,
        };
        let draft = self.draft()?;
        match sparse::copy(&source, &draft.file, |_| !cancel.load(Ordering::Relaxed)) {
            Ok(true) => Ok(draft),
            Ok(false) => Err(PoolError::Cancelled),
            Err(error) => Err(PoolError::io("copy data", &draft.path)(error)),
        }
    }

    /// Opens a file for reading, under a shared lock.
    fn open_reader(&self, path: PathBuf, what: String) -> Result<DiskReader> {
        let Some(file) = open_locked(&path, false, LockKind::Shared, &what)? else {
            return Err(self.not_found(what));
        };
        let bytes = file.metadata().map_err(PoolError::io("stat", &path))?.len();
        Ok(DiskReader::new(file, path, bytes))
    }

    /// Resizes a draft and publishes it as a volume.
    fn publish_volume(&self, id: VolumeId, draft: &DraftFile, bytes: u64) -> Result<VolumeInfo> {
        draft.file.set_len(bytes).map_err(PoolError::io("write", &draft.path))?;
        // If another thread won the race, return its volume.
        draft.publish(&self.volume_path(id))?;
        same_size(self.require_volume(id)?, bytes)
    }

    /// Removes a file unless it is in use. Succeeds if the file does not exist.
    fn remove(&self, path: &Path, what: &str) -> Result<()> {
        let Some(_lock) = open_locked(path, self.locks_writing(), LockKind::Exclusive, what)?
        else {
            return self.check_present();
        };
        unlink(path)
    }

    /// Whether files must be opened for writing to be locked exclusively, as on network
    /// filesystems.
    fn locks_writing(&self) -> bool {
        self.shared.is_some()
    }

    fn snapshot(&self, volume: VolumeId, id: SnapshotId) -> Result<Option<SnapshotInfo>> {
        self.or_missing(measure_snapshot(&self.snapshot_path(volume, id), volume, id)?)
    }
}

impl Pool for DirPool {
    fn spec(&self) -> &PoolSpec {
        &self.spec
    }

    fn grain_bytes(&self) -> u64 {
        GRAIN_BYTES
    }

    fn has_live_snapshots(&self) -> bool {
        self.has_reflinks
    }

    fn create_volume(&self, id: VolumeId, bytes: u64) -> Result<VolumeInfo> {
        let bytes = round_up(bytes, GRAIN_BYTES)?;
        if let Some(have) = self.volume(id)? {
            return same_size(have, bytes);
        }
        self.publish_volume(id, &self.draft()?, bytes)
    }

    fn clone_image(&self, id: VolumeId, image: ImageId, bytes: u64) -> Result<VolumeInfo> {
        let missing = || self.not_found(format!("image {image}"));
        let bytes = round_up(bytes, GRAIN_BYTES)?;
        if let Some(have) = self.volume(id)? {
            return same_size(have, bytes);
        }
        let info = self.image(image)?.ok_or_else(missing)?;
        holds_source(bytes, info.bytes, &format!("image {image}"))?;
        let draft = self.draft_of(&self.image_path(image), missing, &AtomicBool::new(false))?;
        self.publish_volume(id, &draft, bytes)
    }

    fn clone_snapshot(
        &self,
        id: VolumeId,
        volume: VolumeId,
        snapshot: SnapshotId,
        bytes: u64,
    ) -> Result<VolumeInfo> {
        let what = format!("snapshot {snapshot} of volume {volume}");
        let missing = || self.not_found(what.clone());
        let bytes = round_up(bytes, GRAIN_BYTES)?;
        if let Some(have) = self.volume(id)? {
            return same_size(have, bytes);
        }
        let info = self.snapshot(volume, snapshot)?.ok_or_else(missing)?;
        holds_source(bytes, info.bytes, &what)?;
        let path = self.snapshot_path(volume, snapshot);
        let draft = self.draft_of(&path, missing, &AtomicBool::new(false))?;
        self.publish_volume(id, &draft, bytes)
    }

    fn draft_volume(&self, bytes: u64) -> Result<Box<dyn VolumeDraft>> {
        let (bytes, draft) = (round_up(bytes, GRAIN_BYTES)?, self.draft()?);
        draft.file.set_len(bytes).map_err(PoolError::io("write", &draft.path))?;
        Ok(Box::new(draft))
    }

    fn volume(&self, id: VolumeId) -> Result<Option<VolumeInfo>> {
        self.or_missing(measure_volume(self.volume_path(id), id)?)
    }

    fn grow_volume(&self, id: VolumeId, bytes: u64) -> Result<VolumeInfo> {
        let bytes = round_up(bytes, GRAIN_BYTES)?;
        let have = self.require_volume(id)?;
        if !grows(&have, bytes)? {
            return Ok(have);
        }
        let opened = OpenOptions::new().write(true).open(&have.path);
        opened
            .and_then(|file| {
                file.set_len(bytes)?;
                file.sync_all()
            })
            .map_err(PoolError::io("grow", &have.path))?;
        self.require_volume(id)
    }

    fn delete_volume(&self, id: VolumeId) -> Result<()> {
        self.remove(&self.volume_path(id), &format!("volume {id}"))
    }

    fn rename_volume(&self, from: VolumeId, to: VolumeId) -> Result<VolumeInfo> {
        let (old, new) = (self.volume_path(from), self.volume_path(to));
        let what = format!("volume {from}");
        let _lock = open_locked(&old, self.locks_writing(), LockKind::Exclusive, &what)?
            .ok_or_else(|| self.not_found(what))?;
        if self.volume(to)?.is_some() {
            return Err(PoolError::io("create", &new)(io::ErrorKind::AlreadyExists.into()));
        }
        // Two links would let a crash leave a base that is also the volume.
        fs::rename(&old, &new).map_err(PoolError::io("rename", &old))?;
        sync_parent(&new)?;
        self.require_volume(to)
    }

    fn activate(&self, id: VolumeId) -> Result<PathBuf> {
        Ok(self.require_volume(id)?.path)
    }

    fn deactivate(&self, id: VolumeId) -> Result<()> {
        let what = format!("volume {id}");
        let write = self.locks_writing();
        open_locked(&self.volume_path(id), write, LockKind::Exclusive, &what).map(drop)
    }

    fn open_volume(&self, id: VolumeId) -> Result<DiskReader> {
        self.open_reader(self.volume_path(id), format!("volume {id}"))
    }

    fn draft_snapshot(
        &self,
        source: &SnapshotSource,
        id: SnapshotId,
        cancel: &AtomicBool,
    ) -> Result<Box<dyn SnapshotDraft>> {
        let volume = source.volume;
        let missing = || self.not_found(format!("volume {volume}"));
        let draft = self.draft_of(&self.volume_path(volume), missing, cancel)?;
        Ok(Box::new(SnapshotDraftFile { draft, volume, id }))
    }

    fn open_snapshot(&self, volume: VolumeId, id: SnapshotId) -> Result<DiskReader> {
        let what = format!("snapshot {id} of volume {volume}");
        self.open_reader(self.snapshot_path(volume, id), what)
    }

    fn snapshot_ranges(&self, volume: VolumeId, id: SnapshotId) -> Result<Option<Vec<Range<u64>>>> {
        let missing = || self.not_found(format!("snapshot {id} of volume {volume}"));
        let bytes = self.snapshot(volume, id)?.ok_or_else(missing)?.bytes;
        let path = self.snapshot_path(volume, id);
        let ranges = File::open(&path).and_then(|file| sparse::data_ranges(&file, bytes));
        ranges.map(Some).map_err(PoolError::io("seek to data", &path))
    }

    fn draft_snapshot_copy(
        &self,
        base: SnapshotBase,
        volume: VolumeId,
        id: SnapshotId,
        bytes: u64,
    ) -> Result<SnapshotCopy> {
        let bytes = round_up(bytes, GRAIN_BYTES)?;
        let clone = |path: PathBuf, what: String| {
            if self.or_missing(measure(&path)?)?.is_some() && !self.has_reflinks {
                return self.draft();
            }
            self.draft_of(&path, || self.not_found(what), &AtomicBool::new(false))
        };
        let draft = match base {
            SnapshotBase::Blank => self.draft()?,
            SnapshotBase::Volume(of) => clone(self.volume_path(of), format!("volume {of}"))?,
            SnapshotBase::Snapshot(of, base) => {
                clone(self.snapshot_path(of, base), format!("snapshot {base} of volume {of}"))?
            }
        };
        let path = draft.path.clone();
        draft.file.set_len(bytes).map_err(PoolError::io("write", &path))?;
        let file = draft.file.try_clone().map_err(PoolError::io("open", &path))?;
        let inherited =
            sparse::data_ranges(&file, bytes).map_err(PoolError::io("seek to data", &path))?;
        let draft = Box::new(SnapshotDraftFile { draft, volume, id });
        Ok(SnapshotCopy { file, path, inherited, draft })
    }

    fn delete_snapshot(&self, volume: VolumeId, id: SnapshotId) -> Result<()> {
        self.remove(&self.snapshot_path(volume, id), &format!("snapshot {id}"))
    }

    fn image(&self, id: ImageId) -> Result<Option<ImageInfo>> {
        let found = self.or_missing(measure(&self.image_path(id))?)?;
        let info = |(bytes, allocated)| ImageInfo { id, bytes, allocated_bytes: Some(allocated) };
        Ok(found.map(info))
    }

    fn open_image(&self, id: ImageId) -> Result<DiskReader> {
        self.open_reader(self.image_path(id), format!("image {id}"))
    }

    fn delete_image(&self, id: ImageId) -> Result<()> {
        self.remove(&self.image_path(id), &format!("image {id}"))
    }

    fn draft_image(&self, bytes: u64) -> Result<Box<dyn ImageDraft>> {
        let draft = self.draft()?;
        draft.file.set_len(bytes).map_err(PoolError::io("write", &draft.path))?;
        Ok(Box::new(draft))
    }

    fn shared_uid(&self) -> Option<&str> {
        self.shared.as_ref().map(|shared| shared.uid.as_str())
    }

    fn claim_image(&self, id: ImageId) -> Result<ImageClaim> {
        match &self.shared {
            Some(shared) => shared.claim(&self.root, id),
            None => Ok(ImageClaim::default()),
        }
    }

    fn usage(&self) -> Result<PoolUsage> {
        let stat = rustix::fs::statvfs(&self.root)
            .map_err(|error| PoolError::io("read filesystem usage", &self.root)(error.into()))?;
        // Blocks that are reserved for root are not free for volumes.
        let free = stat.f_bavail * stat.f_frsize;
        let used_bytes = (stat.f_blocks - stat.f_bfree) * stat.f_frsize;
        Ok(PoolUsage {
            bytes: used_bytes + free,
            used_bytes,
            metadata_fraction: None,
            vg_metadata_fraction: None,
            chunk_bytes: None,
            sector_bytes: Some(crate::pool::SECTOR_BYTES as u32),
            fault: None,
            degraded: None,
        })
    }

    fn list(&self) -> Result<Contents> {
        let mut all = Contents::default();
        let mut unrecognized =
            |dir: &str, name: &str| all.unrecognized.push(format!("{dir}/{name}"));
        for name in file_names(&self.root.join("volumes"))? {
            match VolumeId::from_stored(&name) {
                Some(id) => all.volumes.extend(self.volume(id)?),
                None => unrecognized("volumes", &name),
            }
        }
        for name in file_names(&self.root.join("snapshots"))? {
            match parse_snapshot(&name) {
                Some((volume, id)) => all.snapshots.extend(self.snapshot(volume, id)?),
                None => unrecognized("snapshots", &name),
            }
        }
        for name in file_names(&self.root.join("images"))? {
            match name.parse() {
                Ok(id) => all.images.extend(self.image(id)?),
                Err(_) => unrecognized("images", &name),
            }
        }
        let (drafts, is_shared) = (self.drafts(), self.shared.is_some());
        let place = drafts.strip_prefix(&self.root).unwrap_or(&drafts).display().to_string();
        for name in file_names(&drafts)? {
            match name.parse::<VolumeId>() {
                Ok(_) => all.leftovers.push(format!("{place}/{name}")),
                // An NFS silly rename: the draft was unlinked while open, on a node that then
                // crashed.
                Err(_) if is_shared && shared::is_nfs_renamed(&name) => {
                    all.leftovers.push(format!("{place}/{name}"));
                }
                Err(_) => unrecognized(&place, &name),
            }
        }
        all.unrecognized.retain(|name| {
            !is_shared || !name.rsplit('/').next().is_some_and(shared::is_nfs_renamed)
        });
        // If the filesystem was unmounted meanwhile, the lists are incomplete.
        self.check_present()?;
        Ok(all)
    }

    fn scan(&self) -> Result<(Contents, PoolUsage)> {
        let contents = self.list()?;
        let drafts = Vec::from_iter(contents.leftovers.iter().map(|name| self.root.join(name)));
        let draft_bytes = drafts.iter().filter_map(|path| Some(measure(path).ok()??.1));
        let own_bytes = contents.data_bytes() + draft_bytes.sum::<u64>();
        let usage = self.usage()?;
        let foreign_bytes = if self.has_reflinks {
            let volumes = contents.volumes.iter().map(|info| info.path.clone());
            let parts = contents.snapshots.iter().map(|it| self.snapshot_path(it.volume, it.id));
            let images = contents.images.iter().map(|info| self.image_path(info.id));
            let files = volumes.chain(parts).chain(images).chain(drafts);
            self.foreign.bytes(usage.used_bytes, own_bytes, files)
        } else {
            usage.used_bytes.saturating_sub(own_bytes)
        };
        let root = fs::metadata(&self.root).map_err(PoolError::io("stat", &self.root))?;
        let medium = Some(format!("device {}", root.dev()));
        Ok((Contents { foreign_bytes, medium, ..contents }, usage))
    }

    fn clean_up(&self) -> Result<Vec<String>> {
        let mut removed = Vec::new();
        for name in self.list()?.leftovers {
            // Drafts in use by another thread or node are locked.
            match self.remove(&self.root.join(&name), &name) {
                Ok(()) => removed.push(name),
                Err(PoolError::Busy { .. }) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(removed)
    }
}

/// A temporary file in `new/`, unlinked on drop. A published file survives under its final name.
#[derive(Debug)]
struct DraftFile {
    file: File,
    path: PathBuf,
    root: PathBuf,
}

impl DraftFile {
    /// Syncs the file and hard-links it to `path`. Returns false if `path` already exists.
    fn publish(&self, path: &Path) -> Result<bool> {
        self.file.sync_all().map_err(PoolError::io("sync", &self.path))?;
        match fs::hard_link(&self.path, path) {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => return Ok(false),
            other => other.map_err(PoolError::io("create", path))?,
        }
        sync_parent(path)?;
        Ok(true)
    }

    fn gone(&self, what: String) -> PoolError {
        PoolError::NotFound { what, pool: PoolSpec::Dir { path: self.root.clone() }.to_string() }
    }
}

impl Drop for DraftFile {
    fn drop(&mut self) {
        // After an error clean_up tries again.
        let _ = fs::remove_file(&self.path);
    }
}

impl WritableDraft for DraftFile {
    fn file(&self) -> &File {
        &self.file
    }

    fn path(&self) -> &Path {
        &self.path
    }
}

impl ImageDraft for DraftFile {
    fn publish(self: Box<Self>, id: ImageId) -> Result<ImageInfo> {
        let read_only = Permissions::from_mode(0o400);
        self.file
            .set_permissions(read_only)
            .map_err(PoolError::io("set permissions", &self.path))?;
        let path = self.root.join("images").join(id.to_string());
        DraftFile::publish(&self, &path)?;
        let gone = || self.gone(format!("image {id}"));
        let (bytes, allocated) = measure(&path)?.ok_or_else(gone)?;
        Ok(ImageInfo { id, bytes, allocated_bytes: Some(allocated) })
    }
}

impl VolumeDraft for DraftFile {
    fn publish(self: Box<Self>, id: VolumeId) -> Result<VolumeInfo> {
        let bytes = self.file.metadata().map_err(PoolError::io("stat", &self.path))?.len();
        let path = self.root.join("volumes").join(id.to_string());
        DraftFile::publish(&self, &path)?;
        let have = measure_volume(path, id)?.ok_or_else(|| self.gone(format!("volume {id}")))?;
        same_size(have, bytes)
    }
}

/// A snapshot in `new/`.
#[derive(Debug)]
struct SnapshotDraftFile {
    draft: DraftFile,
    volume: VolumeId,
    id: SnapshotId,
}

impl SnapshotDraft for SnapshotDraftFile {
    fn publish(self: Box<Self>) -> Result<SnapshotInfo> {
        let Self { draft, volume, id } = &*self;
        let path = draft.root.join("snapshots").join(snapshot_name(*volume, *id));
        draft.publish(&path)?;
        measure_snapshot(&path, *volume, *id)?.ok_or_else(|| draft.gone(format!("snapshot {id}")))
    }
}

fn measure_volume(path: PathBuf, id: VolumeId) -> Result<Option<VolumeInfo>> {
    let found = measure(&path)?;
    Ok(found.map(|(bytes, allocated)| VolumeInfo {
        id,
        bytes,
        allocated_bytes: Some(allocated),
        path,
        active: true,
    }))
}

fn measure_snapshot(path: &Path, volume: VolumeId, id: SnapshotId) -> Result<Option<SnapshotInfo>> {
    let found = measure(path)?;
    let info =
        |(bytes, allocated)| SnapshotInfo { volume, id, bytes, allocated_bytes: Some(allocated) };
    Ok(found.map(info))
}

/// A file's length and allocated size; `None` if it does not exist.
fn measure(path: &Path) -> Result<Option<(u64, u64)>> {
    match shared::stat(path) {
        Ok(found) if FileType::from_raw_mode(found.stx_mode.into()) == FileType::RegularFile => {
            Ok(Some((found.stx_size, found.stx_blocks * 512)))
        }
        Ok(_) => Err(PoolError::io("use", path)(io::Error::other("it is not a regular file"))),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(PoolError::io("stat", path)(error)),
    }
}

/// The sorted names of the files in a directory.
fn file_names(path: &Path) -> Result<Vec<String>> {
    let entries = shared::revalidate(path).and_then(|()| fs::read_dir(path));
    let entries = entries.map_err(PoolError::io("list", path))?;
    let mut names = Vec::new();
    for entry in entries.take(FILES_MAX) {
        let entry = entry.map_err(PoolError::io("list", path))?;
        names.push(entry.file_name().to_string_lossy().into_owned());
    }
    names.sort();
    Ok(names)
}

fn unlink(path: &Path) -> Result<()> {
    match fs::remove_file(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        other => {
            other.map_err(PoolError::io("remove", path))?;
            sync_parent(path)
        }
    }
}

fn sync_parent(path: &Path) -> Result<()> {
    path.parent().map_or(Ok(()), sync_dir)
}

fn sync_dir(path: &Path) -> Result<()> {
    File::open(path).and_then(|dir| dir.sync_all()).map_err(PoolError::io("sync", path))
}

/// A snapshot's file name, which includes the id of its source volume.
fn snapshot_name(volume: VolumeId, id: SnapshotId) -> String {
    format!("{volume}@{id}")
}

fn parse_snapshot(name: &str) -> Option<(VolumeId, SnapshotId)> {
    let (volume, id) = name.split_once('@')?;
    Some((volume.parse().ok()?, id.parse().ok()?))
}
