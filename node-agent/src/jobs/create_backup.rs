//! Backs up the parts of a snapshot. With a base, only the ranges that the pool reports as changed
//! are read.

use std::io;
use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use drover_backup::{BLOCK_BYTES, BackupInfo, BackupRequest, Control, ReadAt, SourceDisk};
use drover_proto::agent::v1::{CreateBackupJob, JobDisk};
use drover_storage::reader::{AlignedBuffer, DiskReader};
use drover_storage::{Pool, PoolError};
use parking_lot::Mutex;

use super::address::{BackupAddress, parse_uuid};
use crate::error::{Error, blocking};
use crate::storage::StorageHandle;

/// An open snapshot part.
struct PartReader {
    disk: DiskReader,
    /// Idle buffers for direct I/O: at most one for each concurrent read.
    buffers: Mutex<Vec<AlignedBuffer>>,
}

impl ReadAt for PartReader {
    fn read_exact_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        let idle = self.buffers.lock().pop();
        let mut aligned = idle.unwrap_or_else(|| AlignedBuffer::new(BLOCK_BYTES as usize));
        for (piece, offset) in
            buffer.chunks_mut(aligned.len()).zip((offset..).step_by(BLOCK_BYTES as usize))
        {
            self.disk.read_at(offset, &mut aligned[..piece.len()]).map_err(io::Error::other)?;
            piece.copy_from_slice(&aligned[..piece.len()]);
        }
        self.buffers.lock().push(aligned);
        Ok(())
    }
}

/// Creates the backup, unless an earlier agent process has completed it.
pub(super) async fn create_backup(
    job: CreateBackupJob,
    storage: &StorageHandle,
    control: &Control,
) -> Result<BackupInfo, Error> {
    let (backups, id) = BackupAddress::from(job.location.unwrap_or_default()).open()?;
    let base = Some(&job.base).filter(|base| !base.is_empty());
    let base = base.map(|base| parse_uuid("base", base)).transpose()?;
    let time = Duration::from_secs(job.time_seconds.try_into().unwrap_or(0));
    let mut parts = Vec::new();
    for disk in job.disks {
        parts.push((storage.opened_pool(&disk.pool, None).await?, disk));
    }
    let disks = blocking(move || {
        let open = |(pool, disk): &(Arc<dyn Pool>, _)| open(&**pool, disk, base.is_some());
        parts.iter().map(open).collect::<Result<Vec<_>, _>>()
    })
    .await?;
    let readers: Vec<_> = disks.iter().map(|disk| Arc::clone(&disk.reader)).collect();
    let request = BackupRequest {
        id,
        base,
        domain_name: job.domain,
        tenant: job.tenant,
        time: SystemTime::UNIX_EPOCH + time,
        description: job.description.into(),
        disks,
    };
    let created = backups.create(request, control).await;
    // Closing a part may unmap it, which blocks.
    let _ = tokio::task::spawn_blocking(move || drop(readers)).await;
    Ok(created?)
}

/// Opens a part and asks the pool which ranges must be read. Blocks.
fn open(pool: &dyn Pool, disk: &JobDisk, has_base: bool) -> Result<SourceDisk, Error> {
    let (volume, snapshot) = (disk.volume_uid.parse()?, disk.snapshot_uid.parse()?);
    let reader = pool.open_snapshot(volume, snapshot)?;
    // The pool may have rounded the size up, and the guest uses all of the volume.
    let size = reader.bytes();
    if size < disk.size_bytes {
        return Err(Error::Domain(format!(
            "disk {}: snapshot {snapshot} has {size} bytes instead of {}",
            disk.id, disk.size_bytes
        )));
    }
    let usable = |ranges: Result<Option<Vec<Range<u64>>>, PoolError>| {
        let ranges = ranges.inspect_err(|error| {
            tracing::warn!(disk = disk.id, %error, "cannot list ranges: the backup reads more");
        });
        ranges.ok().flatten()
    };
    let base = disk.base_snapshot_uid.parse().ok().filter(|_| has_base);
    let changed = base.and_then(|base| usable(pool.changed_ranges(volume, base, snapshot)));
    // Needed beside `changed` too, because the backup is a full one if its base is unusable.
    let allocated = usable(pool.snapshot_ranges(volume, snapshot));
    let reader = Arc::new(PartReader { disk: reader, buffers: Mutex::default() });
    Ok(SourceDisk { id: disk.id.clone(), size, reader, allocated, changed })
}
