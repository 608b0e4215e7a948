//! Drafts, and the temporary mappings of readers and writers.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use uuid::Uuid;

use super::cli::is_errno;
use super::device::Device;
use super::in_use::BusyImage;
use super::names::{BASE, Name};
use super::{Inner, image_info, snapshot_info};
use crate::lock::LockKind;
use crate::pool::{
    ImageDraft, ImageId, ImageInfo, SnapshotDraft, SnapshotId, SnapshotInfo, VolumeDraft, VolumeId,
    VolumeInfo, WritableDraft, same_size,
};
use crate::{PoolError, Result};

/// A clone with more ancestors is flattened. The kernel maps at most 16, and each one can add a
/// round trip to a read.
const ANCESTORS_MAX: usize = 8;

/// A mapping that is removed on drop. It is writable, because only such a mapping has a watch that
/// shows other nodes that the image is in use.
#[derive(Debug)]
pub(super) struct Mapping {
    device: Device,
    _busy: BusyImage,
}

impl Mapping {
    /// Maps an image and opens it. The file must be closed before the mapping is dropped.
    pub(super) fn open(pool: &Inner, name: &Name, kind: LockKind) -> Result<(File, PathBuf, Self)> {
        let _busy = pool.busy.add(name.clone());
        let mapping = Self { device: pool.map(name)?, _busy };
        Ok((mapping.device.open(kind)?, mapping.device.path(), mapping))
    }
}

impl Drop for Mapping {
    fn drop(&mut self) {
        // On failure, `clean_up` retries.
        let _ = self.device.unmap();
    }
}

/// An image with a temporary name. It is removed on drop unless it was renamed.
#[derive(Debug)]
pub(super) struct Draft {
    pool: Arc<Inner>,
    busy: BusyImage,
    is_finished: bool,
}

impl Draft {
    fn new(pool: &Arc<Inner>, token: Uuid) -> Self {
        let busy = pool.busy.add(Name::New { token, node: pool.node.clone() });
        Self { pool: Arc::clone(pool), busy, is_finished: false }
    }

    pub(super) fn name(&self) -> &Name {
        &self.busy.name
    }

    pub(super) fn blank(pool: &Arc<Inner>, bytes: u64) -> Result<Self> {
        let draft = Self::new(pool, Uuid::new_v4());
        pool.cli.create(draft.name(), bytes)?;
        Ok(draft)
    }

    /// Clones an image, a snapshot or a volume, and grows the clone to at least `bytes`.
    pub(super) fn clone_of(pool: &Arc<Inner>, source: &Name, bytes: u64) -> Result<Self> {
        let token = Uuid::new_v4();
        let (draft, cli) = (Self::new(pool, token), &pool.cli);
        if source.volume().is_some() {
            cli.create_snapshot(source, token)?;
            let cloned = cli.clone_snapshot(&format!("{source}@{token}"), draft.name());
            cli.remove_snapshot(source, token)?;
            cloned?;
        } else {
            cli.clone_snapshot(&pool.origin(source)?.to_string(), draft.name())?;
        }
        // An image has no ancestors, and its RBD image is rounded up to whole MiB.
        let mut have = source.bytes().next_multiple_of(1 << 20);
        if !matches!(source, Name::Image { .. }) {
            let details = cli.details(draft.name())?;
            have = details.size;
            let (mut parent, mut ancestors) = (details.parent, 0);
            while let Some(next) = parent.filter(|_| ancestors <= ANCESTORS_MAX) {
                (parent, ancestors) = (cli.details_by_id(&next.id)?.parent, ancestors + 1);
            }
            if ancestors > ANCESTORS_MAX {
                cli.flatten(draft.name())?;
            }
        }
        if bytes > have {
            cli.grow(draft.name(), bytes)?;
        }
        Ok(draft)
    }

    /// Gives the draft its final name. If another node was faster, the draft is dropped.
    fn publish(mut self, name: &Name) -> Result<()> {
        match self.pool.cli.rename(self.name(), name) {
            Ok(()) => self.is_finished = true,
            Err(error) if is_errno(&error, libc::EEXIST) => {}
            Err(error) => return Err(error),
        }
        Ok(())
    }

    /// The caller has checked that the volume does not exist with another size.
    pub(super) fn publish_volume(self, id: VolumeId, bytes: u64) -> Result<VolumeInfo> {
        let (pool, name) = (Arc::clone(&self.pool), Name::Volume { id, bytes });
        self.publish(&name)?;
        pool.volume_names.lock().insert(id, name);
        Ok(pool.volume_info(id, bytes, &pool.devices()?))
    }

    /// Maps the draft for writing.
    pub(super) fn open(self, bytes: u64) -> Result<OpenDraft> {
        let (file, path, mapping) = Mapping::open(&self.pool, self.name(), LockKind::Exclusive)?;
        Ok(OpenDraft { file, path, mapping, draft: self, bytes })
    }
}

impl Drop for Draft {
    fn drop(&mut self) {
        if !self.is_finished {
            // On failure, `clean_up` retries.
            let _ = self.pool.remove(self.name());
        }
    }
}

/// An image, a volume or a copy of a snapshot that is being written.
#[derive(Debug)]
pub(super) struct OpenDraft {
    // Dropped in order: closed, unmapped, removed.
    pub(super) file: File,
    pub(super) path: PathBuf,
    pub(super) mapping: Mapping,
    pub(super) draft: Draft,
    bytes: u64,
}

impl OpenDraft {
    fn close(self) -> Result<(Draft, u64)> {
        self.file.sync_all().map_err(PoolError::io("sync", &self.path))?;
        let Self { file, mapping, draft, bytes, .. } = self;
        drop((file, mapping));
        Ok((draft, bytes))
    }
}

impl WritableDraft for OpenDraft {
    fn file(&self) -> &File {
        &self.file
    }

    fn path(&self) -> &Path {
        &self.path
    }
}

impl ImageDraft for OpenDraft {
    fn publish(self: Box<Self>, id: ImageId) -> Result<ImageInfo> {
        let (draft, bytes) = self.close()?;
        draft.pool.cli.create_snapshot(draft.name(), BASE)?;
        draft.publish(&Name::Image { id, bytes })?;
        Ok(image_info(id, bytes))
    }
}

impl VolumeDraft for OpenDraft {
    fn publish(self: Box<Self>, id: VolumeId) -> Result<VolumeInfo> {
        let (draft, bytes) = self.close()?;
        match draft.pool.volume(&draft.pool.list()?, id)? {
            Some(have) => same_size(have, bytes),
            None => draft.publish_volume(id, bytes),
        }
    }
}

/// A copy of a snapshot, which holds its own data.
#[derive(Debug)]
pub(super) struct CopiedSnapshot {
    pub(super) mapping: Mapping,
    pub(super) draft: Draft,
    pub(super) info: SnapshotInfo,
    pub(super) must_shrink: bool,
}

impl SnapshotDraft for CopiedSnapshot {
    fn publish(self: Box<Self>) -> Result<SnapshotInfo> {
        let Self { mapping, draft, info, must_shrink } = *self;
        drop(mapping);
        let SnapshotInfo { volume, id, bytes, .. } = info;
        if let Some(have) = draft.pool.list()?.snapshot(volume, id) {
            return Ok(snapshot_info(volume, id, have.bytes()));
        }
        if must_shrink {
            draft.pool.cli.shrink(draft.name(), bytes)?;
        }
        draft.pool.cli.create_snapshot(draft.name(), BASE)?;
        draft.publish(&Name::Snapshot { volume, id, bytes })?;
        Ok(info)
    }
}

/// An RBD snapshot of a volume. The clone that stands for it in listings is created on publishing,
/// so that a guest is frozen for a single command.
#[derive(Debug)]
pub(super) struct TakenSnapshot {
    draft: Option<Draft>,
    pool: Arc<Inner>,
    info: SnapshotInfo,
}

impl TakenSnapshot {
    pub(super) fn take(pool: &Arc<Inner>, volume: VolumeId, id: SnapshotId) -> Result<Self> {
        let draft = Some(Draft::new(pool, id.into()));
        let mut taken = Self { draft, pool: Arc::clone(pool), info: snapshot_info(volume, id, 0) };
        taken.info.bytes = pool.with_volume(volume, |name| {
            match pool.cli.create_snapshot(name, id) {
                // The snapshot was published before, and `publish` will return it.
                Err(error)
                    if is_errno(&error, libc::EEXIST)
                        && pool.list()?.snapshot(volume, id).is_some() => {}
                other => other?,
            }
            Ok(name.bytes())
        })?;
        Ok(taken)
    }
}

impl SnapshotDraft for TakenSnapshot {
    fn publish(mut self: Box<Self>) -> Result<SnapshotInfo> {
        let SnapshotInfo { volume, id, bytes, .. } = self.info;
        let pool = Arc::clone(&self.pool);
        if let Some(have) = pool.list()?.snapshot(volume, id) {
            return Ok(snapshot_info(volume, id, have.bytes()));
        }
        if let Some(draft) = &mut self.draft {
            pool.with_volume(volume, |name| {
                pool.cli.clone_snapshot(&format!("{name}@{id}"), draft.name())
            })?;
            pool.cli.rename(draft.name(), &Name::Snapshot { volume, id, bytes })?;
            draft.is_finished = true;
        }
        Ok(self.info.clone())
    }
}

impl Drop for TakenSnapshot {
    fn drop(&mut self) {
        if self.draft.take().is_some_and(|draft| !draft.is_finished) {
            // On failure, the volume's next snapshot retries.
            let _ = self
                .pool
                .list()
                .and_then(|listing| self.pool.prune_volume(&listing, self.info.volume));
        }
    }
}
