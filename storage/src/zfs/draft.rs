//! Drafts: zvols that are being written, and ZFS snapshots that have no clone yet.

use std::fs::File;
use std::path::{Path, PathBuf};

use super::cli::Dataset;
use super::{BLOCK_BYTES, ZfsPool, image_info, names, snapshot_info};
use crate::lock::LockKind;
use crate::pool::{
    ImageDraft, ImageId, ImageInfo, SnapshotDraft, SnapshotId, SnapshotInfo, VolumeDraft, VolumeId,
    VolumeInfo, WritableDraft, same_size,
};
use crate::{PoolError, Result};

/// A zvol or a base that `clean_up` skips, and that is removed on drop unless it was kept.
#[derive(Debug)]
pub(super) struct Draft {
    pool: ZfsPool,
    pub(super) name: String,
    is_kept: bool,
}

impl Draft {
    fn new(pool: &ZfsPool, name: String) -> Self {
        pool.drafts.lock().insert(name.clone());
        Self { pool: pool.clone(), name, is_kept: false }
    }

    /// Creates a zvol that reads as zeros.
    pub(super) fn blank(pool: &ZfsPool, bytes: u64, options: &[&str]) -> Result<Self> {
        let draft = Self::new(pool, names::random_draft());
        pool.create(&draft.name, bytes, options)?;
        Ok(draft)
    }

    /// Takes a ZFS snapshot.
    pub(super) fn base(pool: &ZfsPool, name: String) -> Result<Self> {
        let base = Self::new(pool, name);
        pool.zfs(&["snapshot", &pool.full(&base.name)])?;
        Ok(base)
    }

    /// Creates a zvol with the content of another, cut off or extended to `bytes`.
    pub(super) fn clone_of(pool: &ZfsPool, source: &Dataset, bytes: u64) -> Result<Self> {
        let mut base = Self::base(pool, names::random_base(&source.name))?;
        let draft = Self::new(pool, names::random_draft());
        pool.zfs(&["clone", &pool.full(&base.name), &pool.full(&draft.name)])?;
        base.is_kept = true;
        if bytes != source.bytes {
            // A device that appears during the change could keep the old size.
            pool.wait_for_device(&draft.name)?;
            pool.resize(&draft.name, bytes)?;
        }
        Ok(draft)
    }

    pub(super) fn open(self, bytes: u64) -> Result<OpenDraft> {
        let file = self.pool.open_device(&self.name, LockKind::Exclusive, &self.name)?;
        Ok(OpenDraft { file, path: self.pool.device(&self.name), bytes, draft: self })
    }

    /// Returns the zvol that has the final name, which another thread may have published first.
    fn finish(&mut self, name: &str, published: Result<()>) -> Result<Dataset> {
        self.is_kept = published.is_ok();
        let found = self.pool.find(name)?;
        found.ok_or_else(|| published.err().unwrap_or_else(|| self.pool.not_found(name.into())))
    }

    pub(super) fn publish_volume(mut self, id: VolumeId, bytes: u64) -> Result<VolumeInfo> {
        let name = names::volume(id);
        let zvol = self.finish(&name, self.pool.rename(&self.name, &name))?;
        self.pool.settle(&name)?;
        same_size(self.pool.volume_info(id, &zvol), bytes)
    }

    fn publish_read_only(mut self, name: &str) -> Result<Dataset> {
        let (pool, full) = (&self.pool, self.pool.full(&self.name));
        let published = if self.name.contains('@') {
            pool.zfs(&["clone", "-o", "readonly=on", &full, &pool.full(name)]).map(drop)
        } else {
            pool.zfs(&["set", "readonly=on", &full])?;
            pool.rename(&self.name, name)
        };
        self.finish(name, published)
    }
}

impl Drop for Draft {
    fn drop(&mut self) {
        if !self.is_kept {
            // On failure, `clean_up` retries.
            let _ = self.pool.remove_leftover(&self.name);
        }
        self.pool.drafts.lock().remove(&self.name);
    }
}

impl ZfsPool {
    /// Creates a sparse zvol, atomically.
    pub(super) fn create(&self, name: &str, bytes: u64, options: &[&str]) -> Result<()> {
        let args = ["create", "-s", "-b", &BLOCK_BYTES.to_string(), "-V", &bytes.to_string()];
        self.zfs(&[&args, options, &[&self.full(name)]].concat()).map(drop)
    }

    pub(super) fn resize(&self, name: &str, bytes: u64) -> Result<()> {
        self.zfs(&["set", &format!("volsize={bytes}"), &self.full(name)]).map(drop)
    }

    pub(super) fn rename(&self, from: &str, to: &str) -> Result<()> {
        let _tree = self.lock_tree()?;
        self.zfs(&["rename", &self.full(from), &self.full(to)]).map(drop)
    }
}

/// An image or a volume that is being written.
#[derive(Debug)]
pub(super) struct OpenDraft {
    // Fields are dropped in order: the file is closed before the zvol is removed.
    pub(super) file: File,
    pub(super) path: PathBuf,
    bytes: u64,
    pub(super) draft: Draft,
}

impl OpenDraft {
    fn close(self) -> Result<Draft> {
        self.file.sync_all().map_err(PoolError::io("sync", &self.path))?;
        Ok(self.draft)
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
        Ok(image_info(id, &self.close()?.publish_read_only(&names::image(id))?))
    }
}

impl VolumeDraft for OpenDraft {
    fn publish(self: Box<Self>, id: VolumeId) -> Result<VolumeInfo> {
        let bytes = self.bytes;
        self.close()?.publish_volume(id, bytes)
    }
}

/// A base or a written zvol that becomes a snapshot.
#[derive(Debug)]
pub(super) struct ZfsSnapshotDraft {
    pub(super) draft: Draft,
    pub(super) volume: VolumeId,
    pub(super) id: SnapshotId,
}

impl SnapshotDraft for ZfsSnapshotDraft {
    fn publish(self: Box<Self>) -> Result<SnapshotInfo> {
        let Self { draft, volume, id } = *self;
        Ok(snapshot_info(volume, id, &draft.publish_read_only(&names::snapshot(volume, id))?))
    }
}
