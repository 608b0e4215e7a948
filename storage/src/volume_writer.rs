//! Writes a volume that is restored from a backup. The volume becomes visible once complete.

use std::sync::Arc;

use crate::direct_io::DirectIo;
use crate::free_space::FreeSpace;
use crate::pool::{Pool, VolumeDraft, VolumeId, VolumeInfo};
use crate::{PoolError, Result, sparse};

/// Writes a new volume sequentially. Skipped ranges read as zeros. Dropping the writer before
/// [`finish`](Self::finish) discards the volume.
#[derive(Debug)]
pub struct VolumeWriter {
    draft: Box<dyn VolumeDraft>,
    free_space: FreeSpace,
    direct_io: DirectIo,
    bytes: u64,
    next: u64,
}

impl VolumeWriter {
    /// Starts a volume of `bytes`.
    ///
    /// # Errors
    /// [`PoolError::Invalid`] for an invalid size, [`PoolError::NoRoom`] for a full pool.
    pub fn new(pool: &Arc<dyn Pool>, bytes: u64) -> Result<Self> {
        let free_space = FreeSpace::of(pool)?;
        let draft = pool.draft_volume(bytes)?;
        let direct_io = DirectIo::new(draft.file());
        Ok(Self { draft, free_space, direct_io, bytes, next: 0 })
    }

    /// Writes content at `offset`, which must be after all previous writes.
    ///
    /// # Errors
    /// [`PoolError::Invalid`] for an offset that goes back or beyond the volume's end;
    /// [`PoolError::NoRoom`] before the pool is full; [`PoolError::Io`].
    pub fn write(&mut self, offset: u64, content: &[u8]) -> Result<()> {
        let end = offset.checked_add(content.len() as u64);
        let Some(end) = end.filter(|end| offset >= self.next && *end <= self.bytes) else {
            let value = format!("{offset} with {} bytes", content.len());
            let accepted = format!("content between {} and {}", self.next, self.bytes);
            return Err(PoolError::invalid("offset", value, accepted));
        };
        self.next = end;
        let (file, path) = (self.draft.file(), self.draft.path());
        for run in sparse::data_runs(content) {
            self.free_space.reserve(run.len() as u64, file, path)?;
            let at = offset + run.start as u64;
            self.direct_io.write(file, &content[run], at).map_err(PoolError::io("write", path))?;
        }
        Ok(())
    }

    /// Makes the volume durable, and visible under its name.
    ///
    /// # Errors
    /// [`PoolError::Conflict`] when a volume of that name and another size exists by now.
    pub fn finish(self, id: VolumeId) -> Result<VolumeInfo> {
        self.draft.publish(id)
    }
}
