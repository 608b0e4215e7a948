//! Volumes that bypass the host's page cache, and reads and writes of any alignment on them.
//!
//! Unaligned requests do not fall back to the cache. Its readahead could load a block while a direct
//! write to that block is in flight, and would then keep the old content. On NFS, only the locked
//! descriptor fails when its lock is lost.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;

use rustix::fs::{AtFlags, OFlags, StatxFlags, fcntl_getfl, fcntl_setfl, statx};

use super::{SECTOR_BYTES, Volume};

/// An alignment that all filesystems accept.
const FILE_ALIGNMENT: u64 = 4096;

/// A sector, if the filesystem reports that direct I/O needs no more (Linux 6.1).
pub(super) fn file_alignment(file: &File) -> u64 {
    let fits = |bytes: u32| (1..=SECTOR_BYTES).contains(&bytes.into());
    match statx(file, c"", AtFlags::EMPTY_PATH, StatxFlags::DIOALIGN) {
        Ok(it) if fits(it.stx_dio_offset_align) && fits(it.stx_dio_mem_align) => SECTOR_BYTES,
        _ => FILE_ALIGNMENT,
    }
}

/// Sets `O_DIRECT`. A filesystem without direct I/O keeps using the cache.
pub(super) fn bypass_cache(file: &File) {
    let set = fcntl_getfl(file).and_then(|flags| fcntl_setfl(file, flags | OFlags::DIRECT));
    if let Err(error) = set {
        tracing::warn!(%error, "a volume does not support direct I/O, and uses the page cache");
    }
}

impl Volume {
    /// Makes the volume bypass the page cache, unless it ends within an aligned block.
    #[must_use]
    pub fn uncached(mut self) -> Self {
        self.is_uncached = self.bytes().is_multiple_of(FILE_ALIGNMENT);
        if self.is_uncached && self.is_open() {
            bypass_cache(&self.file);
        }
        self
    }

    /// Like [`uncached`](Self::uncached), on a disk with 4 KiB sectors.
    #[cfg(test)]
    pub(crate) fn uncached_in_large_blocks(self) -> Self {
        Self { direct_alignment: FILE_ALIGNMENT, ..self.uncached() }
    }

    pub(crate) fn is_uncached(&self) -> bool {
        self.is_uncached
    }

    /// The alignment that the descriptor requires of offsets, lengths and buffers.
    pub(crate) fn alignment(&self) -> u64 {
        if self.is_uncached { self.direct_alignment } else { 1 }
    }

    /// Fills the buffer from `offset` on.
    pub fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        if !self.is_uncached {
            return self.file.read_exact_at(buffer, offset);
        }
        self.with_blocks(offset, buffer.len(), |blocks, start, head| {
            self.file.read_exact_at(blocks, start)?;
            buffer.copy_from_slice(&blocks[head..head + buffer.len()]);
            Ok(())
        })
    }

    /// Writes all of `bytes` at `offset`. A block that they cover only in part is read first.
    pub fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        if !self.is_uncached {
            return self.file.write_all_at(bytes, offset);
        }
        self.with_blocks(offset, bytes.len(), |blocks, start, head| {
            let partial = (blocks.len() != bytes.len()).then(|| self.partial_write.lock());
            if partial.is_some() {
                self.file.read_exact_at(blocks, start)?;
            }
            blocks[head..head + bytes.len()].copy_from_slice(bytes);
            self.file.write_all_at(blocks, start)
        })
    }

    /// Calls `transfer` with an aligned buffer for the blocks that a range touches, their offset in
    /// the volume, and the range's offset in the buffer.
    fn with_blocks(
        &self,
        offset: u64,
        length: usize,
        transfer: impl FnOnce(&mut [u8], u64, usize) -> io::Result<()>,
    ) -> io::Result<()> {
        let (block, head) = (self.alignment() as usize, offset % self.alignment());
        let length = (head as usize + length).next_multiple_of(block);
        let mut storage = vec![0u8; length + block];
        let padding = storage.as_ptr().align_offset(block);
        transfer(&mut storage[padding..padding + length], offset - head, head as usize)
    }
}
