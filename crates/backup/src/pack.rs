//! Packs: objects that hold several sealed blocks, so that a disk needs fewer requests.

use std::fmt;

use uuid::Uuid;

/// Names a pack within a domain's prefix.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) struct PackId {
    /// The backup that uploaded the pack.
    pub(crate) backup: Uuid,
    /// Random, so that a repeated backup overwrites nothing and reuses no key.
    pub(crate) unique: Uuid,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Pack {
    pub(crate) id: PackId,
    pub(crate) size: u32,
}

/// The position of a block on its disk and in a pack.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct StoredBlock {
    /// Counts the disk's blocks from 0.
    pub(crate) number: u32,
    /// An index into the manifest's packs.
    pub(crate) pack: u32,
    pub(crate) offset: u32,
    /// The length after compression and encryption.
    pub(crate) length: u32,
    /// The keyed hash of the block's plain data.
    pub(crate) hash: [u8; 32],
}

impl fmt::Display for PackId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.backup, self.unique.simple())
    }
}

/// The offset of a block on its disk.
pub(crate) fn block_offset(number: u32) -> u64 {
    u64::from(number) * crate::BLOCK_BYTES
}

/// The length of a block's plain data.
pub(crate) fn block_length(disk_size: u64, number: u32) -> u64 {
    disk_size.saturating_sub(block_offset(number)).min(crate::BLOCK_BYTES)
}
