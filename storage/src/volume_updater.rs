//! Reads and changes a volume or a draft in place, for copies from other nodes and other platforms.

use std::fs::File;
use std::io::{self, Seek, SeekFrom};
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::sync::Arc;

use parking_lot::Mutex;
use rustix::fs::{OFlags, fcntl_getfl, fcntl_setfl};

use crate::block_digests::{BLOCK_BYTES, RANGE_BYTES};
use crate::direct_io::AlignedBuffer;
use crate::free_space::FreeSpace;
use crate::lock::{LockKind, open_locked};
use crate::pool::{Pool, SnapshotCopy, SnapshotDraft, VolumeDraft, VolumeId};
use crate::{PoolError, Result, sparse};

/// A volume that is open for reading and writing. An exclusive lock prevents its deletion and its
/// use by a VMM until this is dropped. Threads may use different ranges in parallel.
///
/// Each range must pass [`check_range`](Self::check_range).
#[derive(Debug)]
pub struct VolumeUpdater {
    file: File,
    path: PathBuf,
    bytes: u64,
    /// The ranges that were allocated when the volume was opened, if the pool reports them.
    allocated: Option<Vec<Range<u64>>>,
    pool: Arc<dyn Pool>,
    free_space: Mutex<FreeSpace>,
}

impl VolumeUpdater {
    /// Activates, opens and locks a volume.
    ///
    /// # Errors
    /// [`PoolError::NotFound`]; [`PoolError::Busy`] or [`PoolError::InUseElsewhere`] if it is in
    /// use; [`PoolError::NoRoom`] for a full pool.
    pub fn open(pool: &Arc<dyn Pool>, id: VolumeId) -> Result<Self> {
        let (path, what) = (pool.activate_exclusive(id)?, format!("volume {id}"));
        let Some(file) = open_locked(&path, true, LockKind::Exclusive, &what)? else {
            return Err(PoolError::NotFound { what, pool: pool.spec().to_string() });
        };
        // Without the list, unallocated ranges are read, which only takes longer.
        Self::new(pool, file, path, pool.allocated_ranges(id).unwrap_or_default())
    }

    /// Opens a blank draft. Drop the updater before the draft.
    ///
    /// # Errors
    /// [`PoolError::NoRoom`] for a full pool.
    pub fn of_draft(pool: &Arc<dyn Pool>, draft: &dyn VolumeDraft) -> Result<Self> {
        let file = draft.file().try_clone().map_err(PoolError::io("open", draft.path()))?;
        Self::new(pool, file, draft.path().to_owned(), Some(Vec::new()))
    }

    /// Lets `fill` change the clone from which a snapshot is made, and returns it ready to be
    /// published. The clone may be longer than the snapshot. Its tail must be cleared too, because a
    /// thin volume keeps it when it shrinks, and shows it again when it grows.
    ///
    /// # Errors
    /// Those of `fill`; [`PoolError::NoRoom`] for a full pool.
    pub fn of_snapshot<E: From<PoolError>>(
        pool: &Arc<dyn Pool>,
        copy: SnapshotCopy,
        fill: impl FnOnce(&Self) -> std::result::Result<(), E>,
    ) -> std::result::Result<Box<dyn SnapshotDraft>, E> {
        let SnapshotCopy { draft, file, path, inherited } = copy;
        let updater = Self::new(pool, file, path, Some(inherited))?;
        fill(&updater)?;
        updater.sync()?;
        Ok(draft)
    }

    fn new(
        pool: &Arc<dyn Pool>,
        mut file: File,
        path: PathBuf,
        allocated: Option<Vec<Range<u64>>>,
    ) -> Result<Self> {
        let bytes = file.seek(SeekFrom::End(0)).map_err(PoolError::io("measure", &path))?;
        if bytes.is_multiple_of(BLOCK_BYTES as u64) {
            try_direct_io(&file).map_err(PoolError::io("configure", &path))?;
        }
        let free_space = Mutex::new(FreeSpace::of(pool)?);
        Ok(Self { file, path, bytes, allocated, pool: Arc::clone(pool), free_space })
    }

    /// The volume's size.
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Checks that a range has whole blocks, at most [`RANGE_BYTES`], and lies within the volume.
    ///
    /// # Errors
    /// [`PoolError::Invalid`].
    pub fn check_range(&self, offset: u64, length: u64) -> Result<()> {
        let is_boundary = |at: u64| at.is_multiple_of(BLOCK_BYTES as u64) || at == self.bytes;
        let end = offset.saturating_add(length);
        let is_inside = (1..=RANGE_BYTES as u64).contains(&length) && end <= self.bytes;
        if is_inside && is_boundary(offset) && is_boundary(end) {
            return Ok(());
        }
        let accepted = format!(
            "up to 1 MiB in whole blocks of {BLOCK_BYTES} bytes, within the volume's {} bytes",
            self.bytes
        );
        Err(PoolError::invalid("extents.offset", format!("{offset} with {length} bytes"), accepted))
    }

    /// The first offset from `offset` on that may hold data, or the volume's size. It may overlook
    /// this updater's own writes.
    pub fn next_data(&self, offset: u64) -> u64 {
        let start = sparse::data_start(&self.file, self.allocated.as_deref(), offset, self.bytes);
        start.unwrap_or(offset)
    }

    /// Fills `buffer`, which must be the beginning of an [`AlignedBuffer`].
    pub fn read(&self, offset: u64, buffer: &mut [u8]) -> Result<()> {
        self.check_range(offset, buffer.len() as u64)?;
        self.file.read_exact_at(buffer, offset).map_err(PoolError::io("read", &self.path))
    }

    /// Writes `data` at `offset`.
    ///
    /// # Errors
    /// [`PoolError::NoRoom`] before the pool is full.
    pub fn write(&self, offset: u64, data: &[u8]) -> Result<()> {
        self.check_range(offset, data.len() as u64)?;
        self.free_space.lock().reserve(data.len() as u64, &self.file, &self.path)?;
        let mut buffer = AlignedBuffer::new(data.len());
        buffer.copy_from_slice(data);
        self.file.write_all_at(&buffer, offset).map_err(|error| self.write_error("write", error))
    }

    /// Makes a range read as zeros, and frees as much of its space as the pool can.
    pub fn clear(&self, offset: u64, length: u64) -> Result<()> {
        self.check_range(offset, length)?;
        if sparse::punch_hole(&self.file, offset, length).is_ok() {
            return Ok(());
        }
        // A thin volume discards only whole chunks, and some filesystems nothing. Overwriting only
        // the data that remains allocates no new space.
        let _ = sparse::discard(&self.file, offset, length);
        let mut buffer = AlignedBuffer::new(length as usize);
        self.read(offset, &mut buffer)?;
        for run in sparse::data_runs(&buffer) {
            buffer[run.clone()].fill(0);
            let written = self.file.write_all_at(&buffer[run.clone()], offset + run.start as u64);
            written.map_err(|error| self.write_error("write", error))?;
        }
        Ok(())
    }

    /// Makes all writes durable, including those of an earlier updater that was interrupted.
    pub fn sync(&self) -> Result<()> {
        self.file.sync_all().map_err(|error| self.write_error("sync", error))
    }

    fn write_error(&self, action: &'static str, error: io::Error) -> PoolError {
        match error.kind() {
            io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => {
                PoolError::NoRoom { pool: self.pool.spec().to_string(), detail: error.to_string() }
            }
            _ => PoolError::io(action, &self.path)(error),
        }
    }
}

/// Bypasses the page cache, unless the filesystem refuses the flag or a read of one block.
fn try_direct_io(file: &File) -> io::Result<()> {
    let flags = fcntl_getfl(file)?;
    let is_set = fcntl_setfl(file, flags | OFlags::DIRECT).is_ok();
    if is_set && file.read_at(&mut AlignedBuffer::new(BLOCK_BYTES), 0).is_err() {
        fcntl_setfl(file, flags)?;
    }
    Ok(())
}
