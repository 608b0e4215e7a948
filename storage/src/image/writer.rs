//! Writes an image into a pool. All imports and copies from other nodes use this writer.

use std::sync::Arc;

use drover_types::{DiskBytes, ImageFormat};

use super::{Digester, ImageLimits, ImportGate};
use crate::direct_io::DirectIo;
use crate::free_space::FreeSpace;
use crate::pool::{ImageDraft, ImageId, ImageInfo, Pool, SECTOR_BYTES};
use crate::{PoolError, Result, sparse};

/// Writes a new image sequentially while computing its id. Skipped ranges read as zeros. Dropping
/// the writer before [`finish`](Self::finish) discards the image.
///
/// To copy an image from another node, write each received [`Chunk`](crate::reader::Chunk) and pass
/// the expected id to `finish`.
#[derive(Debug)]
pub struct ImageWriter {
    draft: Box<dyn ImageDraft>,
    digester: Digester,
    limits: ImageLimits,
    bytes: u64,
    next: u64,
    written: u64,
    free_space: FreeSpace,
    /// Set for an import.
    pub(super) gate: Option<Arc<dyn ImportGate>>,
    direct_io: DirectIo,
    /// The first bytes of the content.
    head: Vec<u8>,
}

impl ImageWriter {
    /// Starts an image of `bytes`, a multiple of 512.
    ///
    /// # Errors
    /// [`PoolError::Invalid`] for an invalid size, [`PoolError::NoRoom`] for a full pool.
    pub fn new(pool: &Arc<dyn Pool>, bytes: u64, limits: ImageLimits) -> Result<Self> {
        let bytes_max = limits.bytes_max.min(DiskBytes::MAX);
        if bytes == 0 || bytes > bytes_max || !bytes.is_multiple_of(SECTOR_BYTES) {
            let accepted =
                format!("a multiple of {SECTOR_BYTES} from {SECTOR_BYTES} to {bytes_max}");
            return Err(PoolError::invalid("image size", bytes, accepted));
        }
        let free_space = FreeSpace::of(pool)?;
        let draft = pool.draft_image(bytes)?;
        let direct_io = DirectIo::new(draft.file());
        Ok(Self {
            draft,
            digester: Digester::new(bytes),
            limits,
            bytes,
            next: 0,
            written: 0,
            free_space,
            gate: None,
            direct_io,
            head: vec![0; ImageFormat::HEAD_BYTES],
        })
    }

    /// The image's size.
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// The beginning of the content that was written.
    pub(super) fn head(&self) -> &[u8] {
        &self.head
    }

    /// Writes content at `offset`, which must be after all previous writes.
    ///
    /// # Errors
    /// [`PoolError::Invalid`] for an offset that goes back or beyond the image's end, or more data
    /// than the limit; [`PoolError::NoRoom`] before the pool is full; [`PoolError::Io`].
    pub fn write(&mut self, offset: u64, content: &[u8]) -> Result<()> {
        let end = offset.checked_add(content.len() as u64);
        let Some(end) = end.filter(|end| offset >= self.next && *end <= self.bytes) else {
            let value = format!("{offset} with {} bytes", content.len());
            let accepted = format!("content between {} and {}", self.next, self.bytes);
            return Err(PoolError::invalid("offset", value, accepted));
        };
        if let Some(head) = self.head.get_mut(offset as usize..) {
            let length = head.len().min(content.len());
            head[..length].copy_from_slice(&content[..length]);
        }
        self.digester.zeros(offset - self.next);
        self.digester.data(content);
        self.next = end;
        for run in sparse::data_runs(content) {
            self.reserve(run.len() as u64)?;
            let at = offset + run.start as u64;
            self.direct_io
                .write(self.draft.file(), &content[run], at)
                .map_err(PoolError::io("write", self.draft.path()))?;
        }
        Ok(())
    }

    /// Accounts for a pending write. Fails if it would exceed the data limit or fill the pool.
    fn reserve(&mut self, bytes: u64) -> Result<()> {
        self.written += bytes;
        if self.written > self.limits.data_bytes_max {
            let value = format!("more than {} bytes", self.limits.data_bytes_max);
            return Err(PoolError::invalid(
                "image data",
                value,
                "an image whose data is within that limit",
            ));
        }
        self.gate.iter().try_for_each(|gate| gate.take_space(bytes))?;
        self.free_space.reserve(bytes, self.draft.file(), self.draft.path())
    }

    /// Makes the image durable, and visible under its id.
    ///
    /// # Errors
    /// [`PoolError::Digest`] when its id is not the expected one.
    pub fn finish(self, expected: Option<ImageId>) -> Result<ImageInfo> {
        let id = self.digester.finish();
        if let Some(expected) = expected.filter(|expected| *expected != id) {
            return Err(PoolError::Digest {
                field: "image",
                expected: expected.to_string(),
                found: id.to_string(),
            });
        }
        self.draft.publish(id)
    }
}
