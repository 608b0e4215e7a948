//! A snapshot in a pool without [live snapshots](Pool::has_live_snapshots), which is a full copy.
//! Either this process copies a volume that does not change, or a VMM copies one that it writes.

use std::fs::File;
use std::os::fd::{AsFd, BorrowedFd};
use std::path::PathBuf;
use std::sync::Arc;

use crate::pool::{FillThresholds, Pool, SnapshotBase, SnapshotDraft, SnapshotId, VolumeId};
use crate::{PoolError, Result, sparse};

/// A volume and the file of its snapshot's draft. Neither descriptor holds a lock, so a VMM that
/// keeps them blocks nothing.
#[derive(Debug)]
pub struct VolumeCopy {
    pool: Arc<dyn Pool>,
    source: File,
    target: File,
    path: PathBuf,
    data_bytes: u64,
}

impl VolumeCopy {
    /// Creates a draft of the volume's size that reads as zeros. Publish it once it is filled.
    ///
    /// # Errors
    /// [`PoolError::NotFound`] without the volume.
    pub fn new(
        pool: &Arc<dyn Pool>,
        volume: VolumeId,
        id: SnapshotId,
    ) -> Result<(Self, Box<dyn SnapshotDraft>)> {
        let missing = || PoolError::NotFound {
            what: format!("volume {volume}"),
            pool: pool.spec().to_string(),
        };
        let info = pool.volume(volume)?.ok_or_else(missing)?;
        let source = File::open(&info.path).map_err(PoolError::io("open", &info.path))?;
        let blank = pool.draft_snapshot_copy(SnapshotBase::Blank, volume, id, info.bytes)?;
        let target = File::options().read(true).write(true).open(&blank.path);
        let target = target.map_err(PoolError::io("open", &blank.path))?;
        let data_bytes = info.allocated_bytes.unwrap_or(info.bytes);
        let copy = Self { pool: Arc::clone(pool), source, target, path: blank.path, data_bytes };
        Ok((copy, blank.draft))
    }

    /// The space that the volume took when the draft was created.
    pub fn data_bytes(&self) -> u64 {
        self.data_bytes
    }

    /// The volume and the draft, for a VMM.
    pub fn descriptors(&self) -> [BorrowedFd<'_>; 2] {
        [self.source.as_fd(), self.target.as_fd()]
    }

    /// Checks that the pool can take `bytes` more, and still has room for the guests' writes.
    ///
    /// # Errors
    /// [`PoolError::NoRoom`] if it cannot.
    pub fn check_space(&self, bytes: u64) -> Result<()> {
        let (usage, thresholds) = (self.pool.usage()?, FillThresholds::default());
        if usage.free_bytes(thresholds) > bytes {
            return Ok(());
        }
        let detail = format!(
            "without reflinks a snapshot is a full copy, which would fill it beyond {:.0} % \
             ({usage}); delete snapshots, or grow the filesystem",
            thresholds.full * 100.0
        );
        Err(PoolError::NoRoom { pool: self.pool.spec().to_string(), detail })
    }

    /// Copies the volume into the empty draft. Before each piece, `proceed` gets its length.
    ///
    /// # Errors
    /// [`PoolError::Cancelled`] as soon as `proceed` returns false.
    pub fn fill(&self, proceed: impl FnMut(u64) -> bool) -> Result<()> {
        match sparse::copy(&self.source, &self.target, proceed) {
            Ok(true) => Ok(()),
            Ok(false) => Err(PoolError::Cancelled),
            Err(error) => Err(PoolError::io("copy data", &self.path)(error)),
        }
    }

    /// Empties the draft, so that it can be [filled](Self::fill) again.
    pub fn clear(&self) -> Result<()> {
        self.target.set_len(0).map_err(PoolError::io("write", &self.path))
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::FileExt;

    use super::*;
    use crate::PoolSpec;

    #[test]
    fn a_copy_is_sparse_needs_room_and_locks_nothing() {
        let dir = tempfile::tempdir().unwrap();
        let pool = crate::pool::open(&PoolSpec::Dir { path: dir.path().into() }, "a").unwrap();
        let uid = "0193f2a5-7e3c-7000-8000-0123456789ab";
        let (volume, id) = (uid.parse().unwrap(), uid.parse().unwrap());
        let path = pool.create_volume(volume, 8 << 20).unwrap().path;
        let file = File::options().write(true).open(&path).unwrap();
        file.write_all_at(&[7; 4096], 1 << 20).unwrap();
        let (copy, draft) = VolumeCopy::new(&pool, volume, id).unwrap();
        std::assert_matches!(copy.check_space(1 << 60), Err(PoolError::NoRoom { .. }));

        copy.fill(|_| true).unwrap();
        file.write_all_at(&[0; 4096], 1 << 20).unwrap();
        file.write_all_at(&[8; 4096], 2 << 20).unwrap();
        copy.clear().unwrap();
        copy.fill(|_| true).unwrap();
        assert!(draft.publish().unwrap().allocated_bytes < Some(1 << 20));
        let snapshot = pool.open_snapshot(volume, id).unwrap();
        assert!(std::fs::read(snapshot.path()).unwrap() == std::fs::read(path).unwrap());
    }
}
