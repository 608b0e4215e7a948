//! Copies a snapshot part into an image in the same pool, for AgentService.CreateImage.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use drover_proto::agent::v1::VolumeSource;
use drover_storage::PoolError;
use drover_storage::image::{CHUNK_BYTES, ImageLimits, ImageWriter, ImportedImage};
use drover_storage::pool::{ImageInfo, Pool, SnapshotId, VolumeId};
use drover_storage::reader::{DiskReader, ReadStep};

use super::import::check_free_space;
use super::mappings::VolumeClaims;
use super::{NodePool, TransferProgress};
use crate::error::Error;

/// An open snapshot part. It cannot be deleted until the copy has ended.
pub(super) struct SnapshotCopy {
    pool: Arc<dyn Pool>,
    part: DiskReader,
    volume: VolumeId,
    snapshot: SnapshotId,
}

impl SnapshotCopy {
    /// Opens the part. Blocks.
    pub(super) fn open(
        pool: &NodePool,
        claims: &VolumeClaims,
        source: &VolumeSource,
    ) -> Result<Self, Error> {
        let (volume, snapshot) = (source.volume_uid.parse()?, source.snapshot_uid.parse()?);
        check_free_space(&pool.id, &pool.pool()?.usage()?, 1)?;
        let pool = Arc::clone(pool.pool()?);
        let part = claims
            .while_claimed(&source.volume_uid, || Ok(pool.open_snapshot(volume, snapshot)?))?;
        Ok(Self { pool, part, volume, snapshot })
    }

    /// Makes the image. Blocks.
    pub(super) fn run(
        self,
        progress: &TransferProgress,
        cancel: &AtomicBool,
    ) -> Result<ImportedImage, Error> {
        let bytes = self.part.bytes();
        // A snapshot cannot expand like a compressed file, so only the pool limits it.
        let limits = ImageLimits { bytes_max: u64::MAX, data_bytes_max: u64::MAX };
        let mut writer = ImageWriter::new(&self.pool, bytes, limits)?;
        let ranges = self.pool.snapshot_ranges(self.volume, self.snapshot)?;
        let (mut next, mut data_bytes) = (0, 0);
        for range in ranges.unwrap_or_else(|| std::iter::once(0..bytes).collect()) {
            next = next.max(range.start - range.start % CHUNK_BYTES);
            while next < range.end {
                if cancel.load(Ordering::Relaxed) {
                    return Err(PoolError::Cancelled.into());
                }
                progress.set(next, bytes);
                next = match self.part.step(next)? {
                    ReadStep::End => bytes,
                    ReadStep::Zeros(end) => end,
                    ReadStep::Data(chunk) => {
                        writer.write(chunk.offset, &chunk.bytes)?;
                        data_bytes += chunk.bytes.len() as u64;
                        chunk.offset + CHUNK_BYTES
                    }
                };
            }
        }
        progress.set(bytes, bytes);
        // Quotas and charges use this size, so it must not depend on the kind of pool. 0 means unknown.
        let info = ImageInfo { allocated_bytes: Some(data_bytes.max(1)), ..writer.finish(None)? };
        Ok(ImportedImage { info, is_iso: false, is_windows_iso: false })
    }
}
