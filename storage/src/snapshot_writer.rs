//! Writes a snapshot that is copied from another node, sharing blocks with a base in the pool.
//!
//! The draft starts as a clone of the base. Each block is compared before it is written, so the
//! snapshot takes space only where it differs.

use std::fs::File;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;

use crate::direct_io::DirectIo;
use crate::free_space::FreeSpace;
use crate::pool::{Pool, SnapshotBase, SnapshotCopy, SnapshotId, SnapshotInfo, VolumeId};
use crate::sparse::{self, PIECE_BYTES};
use crate::{PoolError, Result};

/// The unit of comparison: the usual chunk of a thin pool, and RBD's smallest discard.
const BLOCK_BYTES: u64 = 64 << 10;

static ZEROS: [u8; PIECE_BYTES] = [0; PIECE_BYTES];

/// Writes a new snapshot sequentially. Skipped ranges read as zeros. Dropping the writer before
/// [`finish`](Self::finish) discards the snapshot.
#[derive(Debug)]
pub struct SnapshotWriter {
    // Dropped in order: the file is closed before the draft is removed.
    copy: SnapshotCopy,
    free_space: FreeSpace,
    direct_io: DirectIo,
    bytes: u64,
    next: u64,
}

/// How a run of blocks differs from the base.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Change {
    Write,
    Clear,
}

impl SnapshotWriter {
    /// Starts snapshot `id` of `volume`, which need not exist in the pool. `bytes` may be smaller or
    /// larger than the base, and is rounded up as for volumes.
    ///
    /// # Errors
    /// [`PoolError::NotFound`] without the base, [`PoolError::Invalid`] for an invalid size,
    /// [`PoolError::NoRoom`] for a full pool.
    pub fn new(
        pool: &Arc<dyn Pool>,
        base: SnapshotBase,
        volume: VolumeId,
        id: SnapshotId,
        bytes: u64,
    ) -> Result<Self> {
        let free_space = FreeSpace::of(pool)?;
        let copy = pool.draft_snapshot_copy(base, volume, id, bytes)?;
        let direct_io = DirectIo::new(&copy.file);
        Ok(Self { copy, free_space, direct_io, bytes, next: 0 })
    }

    /// Writes content at `offset`, which must be after all previous writes.
    ///
    /// # Errors
    /// [`PoolError::Invalid`] for an offset that goes back or beyond the snapshot's end;
    /// [`PoolError::NoRoom`] before the pool is full; [`PoolError::Io`].
    pub fn write(&mut self, offset: u64, content: &[u8]) -> Result<()> {
        let end = offset.checked_add(content.len() as u64);
        let Some(end) = end.filter(|end| offset >= self.next && *end <= self.bytes) else {
            let value = format!("{offset} with {} bytes", content.len());
            let accepted = format!("content between {} and {}", self.next, self.bytes);
            return Err(PoolError::invalid("offset", value, accepted));
        };
        self.clear(self.next..offset)?;
        for (index, piece) in content.chunks(PIECE_BYTES).enumerate() {
            self.replace(offset + (index * PIECE_BYTES) as u64, piece)?;
        }
        self.next = end;
        Ok(())
    }

    /// Makes the snapshot durable, and visible under its id.
    pub fn finish(mut self) -> Result<SnapshotInfo> {
        // This includes the base's data beyond the new end, which a thin volume keeps when it
        // shrinks and shows again when it grows.
        self.clear(self.next..u64::MAX)?;
        let SnapshotCopy { file, path, draft, .. } = self.copy;
        let synced = file.sync_all().map_err(PoolError::io("sync", &path));
        drop(file);
        synced?;
        draft.publish()
    }

    /// Removes the base's data from a range that the stream has skipped.
    fn clear(&mut self, skipped: Range<u64>) -> Result<()> {
        let first = self.copy.inherited.partition_point(|range| range.end <= skipped.start);
        for index in first..self.copy.inherited.len() {
            let range = self.copy.inherited[index].clone();
            if range.start >= skipped.end {
                break;
            }
            let end = range.end.min(skipped.end);
            for at in (range.start.max(skipped.start)..end).step_by(PIECE_BYTES) {
                self.replace(at, &ZEROS[..(end - at).min(PIECE_BYTES as u64) as usize])?;
            }
        }
        Ok(())
    }

    /// Makes the draft contain `piece` at `offset`.
    fn replace(&mut self, offset: u64, piece: &[u8]) -> Result<()> {
        let SnapshotCopy { file, path, inherited, .. } = &self.copy;
        let next = inherited.get(inherited.partition_point(|range| range.end <= offset));
        let old = if next.is_some_and(|range| range.start < offset + piece.len() as u64) {
            self.direct_io.read(file, offset, piece.len()).map_err(PoolError::io("read", path))?
        } else {
            &ZEROS[..piece.len()]
        };
        for (change, run) in changes(offset, old, piece) {
            let at = offset + run.start as u64;
            if change == Change::Clear && discard(&mut self.direct_io, file, path, at, run.len())? {
                continue;
            }
            self.free_space.reserve(run.len() as u64, file, path)?;
            self.direct_io.write(file, &piece[run], at).map_err(PoolError::io("write", path))?;
        }
        Ok(())
    }
}

/// Discards a range, and returns whether it reads as zeros now. A device ignores a discard that is
/// smaller than its unit of allocation.
fn discard(io: &mut DirectIo, file: &File, path: &Path, at: u64, length: usize) -> Result<bool> {
    if sparse::punch_hole(file, at, length as u64).is_ok() {
        return Ok(true);
    }
    if sparse::discard(file, at, length as u64).is_err() {
        return Ok(false);
    }
    Ok(sparse::is_zero(io.read(file, at, length).map_err(PoolError::io("read", path))?))
}

/// The runs of blocks in which `new` differs from `old`. Both start at `offset` on the disk.
fn changes(offset: u64, old: &[u8], new: &[u8]) -> Vec<(Change, Range<usize>)> {
    let mut runs: Vec<(Change, Range<usize>)> = Vec::new();
    let mut start = 0;
    while start < new.len() {
        let to_boundary = BLOCK_BYTES - (offset + start as u64) % BLOCK_BYTES;
        let block = start..new.len().min(start + to_boundary as usize);
        start = block.end;
        if old[block.clone()] == new[block.clone()] {
            continue;
        }
        let change =
            if sparse::is_zero(&new[block.clone()]) { Change::Clear } else { Change::Write };
        match runs.last_mut() {
            Some((last, run)) if *last == change && run.end == block.start => run.end = block.end,
            _ => runs.push((change, block)),
        }
    }
    runs
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_blocks_that_differ_are_changed() {
        let block = BLOCK_BYTES as usize;
        let old = vec![1_u8; 6 * block];
        let mut new = old.clone();
        assert_eq!(changes(0, &old, &new), []);
        new[block] = 2;
        new[3 * block - 1] = 2;
        new[3 * block..4 * block].fill(0);
        let expected = [(Change::Write, block..3 * block), (Change::Clear, 3 * block..4 * block)];
        assert_eq!(changes(0, &old, &new), expected);
        // Blocks are aligned on the disk, not in the piece.
        assert_eq!(changes(BLOCK_BYTES - 1, &[1, 1], &[0, 1]), [(Change::Clear, 0..1)]);
    }
}
