//! The disks to back up, and which of their blocks must be read.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::sync::Arc;

use crate::BLOCK_BYTES;
use crate::pack::StoredBlock;

/// Blocking reads from a snapshot, whose contents must not change. Several threads read at once.
pub trait ReadAt: Send + Sync {
    /// Fills `buffer` with the bytes at `offset`.
    fn read_exact_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()>;
}

impl ReadAt for File {
    fn read_exact_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        FileExt::read_exact_at(self, buffer, offset)
    }
}

/// A disk to back up. Ranges count bytes, and may overlap and come in any order.
#[derive(Clone)]
pub struct SourceDisk {
    /// Identifies the disk in this backup, and matches it with a disk of the base.
    pub id: String,
    /// The size in bytes.
    pub size: u64,
    /// The contents.
    pub reader: Arc<dyn ReadAt>,
    /// If known, the ranges outside which the disk reads as zeros.
    pub allocated: Option<Vec<Range<u64>>>,
    /// If known, the ranges that were written or discarded since the base's snapshot.
    pub changed: Option<Vec<Range<u64>>>,
}

/// A disk in the base backup.
#[derive(Clone, Copy)]
pub(crate) struct BaseDisk<'a> {
    pub(crate) size: u64,
    pub(crate) blocks: &'a [StoredBlock],
}

impl BaseDisk<'_> {
    pub(crate) fn block(&self, number: u32) -> Option<StoredBlock> {
        let index = self.blocks.binary_search_by_key(&number, |block| block.number).ok()?;
        Some(self.blocks[index])
    }
}

/// The blocks of a disk that a backup reads or reuses. All other blocks are zeros.
#[derive(Default)]
pub(crate) struct Plan {
    /// The base's blocks that are known to be unchanged.
    pub(crate) keep: Vec<StoredBlock>,
    /// The numbers of the blocks to read.
    pub(crate) read: Vec<u32>,
}

impl SourceDisk {
    pub(crate) fn plan(&self, base: Option<BaseDisk<'_>>) -> Plan {
        let allocated = self.touched_blocks(self.allocated.as_deref());
        let changed = self.touched_blocks(self.changed.as_deref());
        // After a resize, the block at the smaller size has another length, and later blocks are new.
        let comparable = match base {
            Some(base) if base.size == self.size => u64::MAX,
            Some(base) => base.size.min(self.size) / BLOCK_BYTES,
            None => 0,
        };
        let mut plan = Plan::default();
        for number in (0..allocated.len() as u32).filter(|&number| allocated[number as usize]) {
            if changed[number as usize] || u64::from(number) >= comparable {
                plan.read.push(number);
            } else {
                plan.keep.extend(base.and_then(|base| base.block(number)));
            }
        }
        plan
    }

    /// For each block, whether a range touches it. Unknown ranges touch all blocks.
    fn touched_blocks(&self, ranges: Option<&[Range<u64>]>) -> Vec<bool> {
        let mut touched = vec![ranges.is_none(); self.size.div_ceil(BLOCK_BYTES) as usize];
        for range in ranges.unwrap_or_default() {
            let end = range.end.min(self.size);
            if range.start < end {
                let first = (range.start / BLOCK_BYTES) as usize;
                touched[first..end.div_ceil(BLOCK_BYTES) as usize].fill(true);
            }
        }
        touched
    }
}
