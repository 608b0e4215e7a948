//! Drafts: logical volumes that are being written, and snapshots that are not published yet.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::{Inner, names};
use crate::pool::{
    ImageDraft, ImageId, ImageInfo, SnapshotDraft, SnapshotId, SnapshotInfo, VolumeDraft, VolumeId,
    VolumeInfo, WritableDraft,
};
use crate::{PoolError, Result};

/// A logical volume with a temporary name. It is removed on drop unless it was renamed.
#[derive(Debug)]
pub(super) struct DraftVolume {
    pool: Arc<Inner>,
    pub(super) name: String,
    is_finished: bool,
}

impl DraftVolume {
    pub(super) fn new(pool: &Arc<Inner>, name: String) -> Self {
        pool.busy().insert(name.clone());
        Self { pool: Arc::clone(pool), name, is_finished: false }
    }

    pub(super) fn rename(mut self, to: &str) -> Result<()> {
        self.pool.rename(&self.name, to)?;
        self.is_finished = true;
        Ok(())
    }
}

impl Drop for DraftVolume {
    fn drop(&mut self) {
        if !self.is_finished {
            // On failure, `clean_up` retries.
            let _ = self.pool.remove_by_name(&self.name);
        }
        self.pool.busy().remove(&self.name);
    }
}

/// An image or a volume that is being written.
#[derive(Debug)]
pub(super) struct LvmDraft {
    // Fields are dropped in order: the file is closed before the logical volume is removed.
    pub(super) file: File,
    pub(super) path: PathBuf,
    pub(super) draft: DraftVolume,
}

impl WritableDraft for LvmDraft {
    fn file(&self) -> &File {
        &self.file
    }

    fn path(&self) -> &Path {
        &self.path
    }
}

impl ImageDraft for LvmDraft {
    fn publish(self: Box<Self>, id: ImageId) -> Result<ImageInfo> {
        let Self { file, path, draft } = *self;
        file.sync_all().map_err(PoolError::io("sync", &path))?;
        drop(file);
        let pool = Arc::clone(&draft.pool);
        pool.set_active(&draft.name, false)?;
        pool.set_permission(&draft.name, "r")?;
        let renamed = draft.rename(&names::image(id));
        match (renamed, pool.image(id)?) {
            (_, Some(image)) => Ok(image),
            (Err(error), None) => Err(error),
            (Ok(()), None) => Err(pool.not_found(format!("image {id}"))),
        }
    }
}

impl VolumeDraft for LvmDraft {
    fn publish(self: Box<Self>, id: VolumeId) -> Result<VolumeInfo> {
        let Self { file, path, draft } = *self;
        file.sync_all().map_err(PoolError::io("sync", &path))?;
        drop(file);
        let pool = Arc::clone(&draft.pool);
        let bytes = pool.require(&draft.name)?.bytes;
        pool.publish_volume(id, draft, bytes)
    }
}

/// A snapshot with a temporary name.
#[derive(Debug)]
pub(super) struct LvmSnapshotDraft {
    pub(super) draft: DraftVolume,
    pub(super) volume: VolumeId,
    pub(super) id: SnapshotId,
    /// The snapshot's size, if the draft is larger.
    pub(super) shrink_to: Option<u64>,
}

impl SnapshotDraft for LvmSnapshotDraft {
    fn publish(self: Box<Self>) -> Result<SnapshotInfo> {
        let Self { draft, volume, id, shrink_to } = *self;
        let pool = Arc::clone(&draft.pool);
        if let Some(bytes) = shrink_to {
            pool.reduce(&draft.name, bytes)?;
        }
        let renamed = draft.rename(&names::snapshot(id));
        match (renamed, pool.find_snapshot(&pool.report()?, volume, id)?) {
            (_, Some(have)) => Ok(have),
            (Err(error), None) => Err(error),
            (Ok(()), None) => Err(pool.not_found(format!("snapshot {id}"))),
        }
    }
}
