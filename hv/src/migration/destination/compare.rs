//! Answers COMPARE from the content that the destination's volumes had before the migration.

use std::ops::Range;

use drover_copy::digest::{BLOCK_BYTES, BlockHasher};

use super::super::MigrationError;
use super::super::comparison::{Reply, Request};
use super::super::wire::Extent;
use super::disks::{DestinationDisks, ReceivedDisk};
use crate::virtio::blk::DirectIo;

/// As in the source's first pass. Requests ascend, so no block is written after it was read ahead
/// and before it is compared.
const READ_AHEAD_BYTES: usize = 4 << 20;

/// Reads the base of one disk at a time.
#[derive(Default)]
pub(super) struct BaseReader {
    disk: Option<u32>,
    direct_io: Option<DirectIo>,
    /// The last range of data that was looked up. A filesystem may scan all of it to find its end.
    data: Range<u64>,
}

impl BaseReader {
    pub(super) fn compare(
        &mut self,
        disks: &DestinationDisks,
        request: &Request,
    ) -> Result<Reply, MigrationError> {
        let compare = |disk: &ReceivedDisk| {
            if self.disk != Some(request.disk) {
                let direct_io = DirectIo::open(&disk.volume, false, READ_AHEAD_BYTES);
                *self = Self { disk: Some(request.disk), direct_io, data: 0..0 };
            }
            let (hasher, mut equal) = (BlockHasher::new(&request.key), Vec::new());
            for extent in &request.extents {
                let (first, count) = (equal.len(), (extent.bytes as usize).div_ceil(BLOCK_BYTES));
                self.read(disk, extent, |data| {
                    let pairs = hasher.digests(data).zip(&request.digests[first..]);
                    equal.extend(pairs.map(|(own, theirs)| own == *theirs));
                });
                equal.resize(first + count, false);
            }
            Reply { blank_until: self.next_data(disk, request.end).start, equal }
        };
        disks.with(request.disk, compare).ok_or_else(|| {
            MigrationError::Protocol(format!("disk {} is not being copied", request.disk))
        })
    }

    fn next_data(&mut self, disk: &ReceivedDisk, offset: u64) -> Range<u64> {
        // A device reports all of itself, until the agent has sent its allocation.
        if offset >= self.data.end
            || self.data.end >= disk.volume.bytes() && disk.volume.is_device()
        {
            self.data = disk.next_inherited(offset).unwrap_or(u64::MAX..u64::MAX);
        }
        self.data.clone()
    }

    /// Passes an extent's content to `look`, unless it is blank or unreadable. It is then sent.
    fn read(&mut self, disk: &ReceivedDisk, extent: &Extent, look: impl FnOnce(&[u8])) {
        let (data, length) = (self.next_data(disk, extent.offset), extent.bytes as usize);
        if data.start >= extent.offset + extent.bytes {
            return;
        }
        let limit = data.end.min(disk.volume.bytes());
        match self.direct_io.as_mut().map(|it| it.read_ahead(extent.offset, length, limit)) {
            Some(Ok(Some(content))) => look(content),
            Some(Err(_)) => {}
            Some(Ok(None)) | None => {
                let mut content = vec![0; length];
                if disk.volume.read_at(&mut content, extent.offset).is_ok() {
                    look(&content);
                }
            }
        }
    }
}
