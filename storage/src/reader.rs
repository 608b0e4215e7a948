//! Reads an image, a volume or a snapshot in chunks, as it is sent to other nodes and to backups.

use std::fmt;
use std::fs::File;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use parking_lot::Mutex;

pub use crate::direct_io::AlignedBuffer;
use crate::direct_io::{DirectIo, is_aligned};
use crate::image::{CHUNK_BYTES, Digester};
use crate::pool::{ImageId, Pool, VolumeId};
use crate::{PoolError, Result, sparse};

/// An image, volume or snapshot opened for reading. A shared lock prevents deletion and use by a
/// VMM until the reader is dropped.
#[derive(Debug)]
pub struct DiskReader {
    file: File,
    path: PathBuf,
    bytes: u64,
    direct_io: Mutex<DirectIo>,
    /// The ascending ranges that may hold data, for a device that cannot report its holes.
    allocated: Option<Vec<Range<u64>>>,
    /// Keeps the device mapped. Dropped after the file is closed.
    _mapping: Option<Box<dyn fmt::Debug + Send + Sync>>,
}

/// A part of a disk that is not all zeros.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Chunk {
    /// Its offset on the disk, a multiple of [`CHUNK_BYTES`].
    pub offset: u64,
    /// The data: [`CHUNK_BYTES`] long, except for the disk's last chunk.
    pub bytes: Vec<u8>,
}

/// The result of one [step](DiskReader::step).
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ReadStep {
    /// A chunk with data.
    Data(Chunk),
    /// Only zeros, up to this offset.
    Zeros(u64),
    /// The rest of the disk, if any, is zeros.
    End,
}

impl DiskReader {
    /// Reads the first `bytes` of `file`, which is open and locked.
    pub(crate) fn new(file: File, path: PathBuf, bytes: u64) -> Self {
        let direct_io = Mutex::new(DirectIo::new(&file));
        Self { file, path, bytes, direct_io, allocated: None, _mapping: None }
    }

    /// Opens a volume without a lock, while a guest may write it. The result is no consistent copy.
    ///
    /// # Errors
    /// [`PoolError::NotFound`] without the volume.
    pub fn while_in_use(pool: &dyn Pool, id: VolumeId) -> Result<Self> {
        let path = pool.activate(id)?;
        let file = File::open(&path).map_err(PoolError::io("open", &path))?;
        let bytes = rustix::fs::seek(&file, rustix::fs::SeekFrom::End(0));
        let bytes = bytes.map_err(|error| PoolError::io("measure", &path)(error.into()))?;
        Ok(Self::new(file, path, bytes))
    }

    /// Makes it skip all but these ascending ranges, if they are known.
    #[must_use]
    pub fn with_allocation(self, allocated: Option<Vec<Range<u64>>>) -> Self {
        Self { allocated, ..self }
    }

    /// Keeps `mapping` until the reader is dropped.
    pub(crate) fn with_mapping(self, mapping: impl fmt::Debug + Send + Sync + 'static) -> Self {
        Self { _mapping: Some(Box::new(mapping)), ..self }
    }

    /// Fills `buffer` from `offset`, bypassing the page cache. With an [`AlignedBuffer`], and an
    /// offset and length that are multiples of 4096, nothing is copied and threads read in parallel.
    ///
    /// # Errors
    /// [`PoolError::Invalid`] for a range beyond the disk's end.
    pub fn read_at(&self, offset: u64, buffer: &mut [u8]) -> Result<()> {
        if offset.checked_add(buffer.len() as u64).is_none_or(|end| end > self.bytes) {
            let value = format!("{offset} with {} bytes", buffer.len());
            return Err(PoolError::invalid("offset", value, format!("0 to {}", self.bytes)));
        }
        if is_aligned(buffer, offset) {
            match self.file.read_exact_at(buffer, offset) {
                // The filesystem refuses direct I/O, which the path below handles.
                Err(error) if error.raw_os_error() == Some(libc::EINVAL) => {}
                result => return result.map_err(PoolError::io("read", &self.path)),
            }
        }
        for (index, piece) in buffer.chunks_mut(sparse::PIECE_BYTES).enumerate() {
            let at = offset + (index * sparse::PIECE_BYTES) as u64;
            self.read(at, piece.len(), |bytes| piece.copy_from_slice(bytes))?;
        }
        Ok(())
    }

    /// The disk's size.
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// The file or device node.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// The non-zero chunks in order, starting with the one that contains `offset`.
    pub fn chunks(&self, offset: u64) -> Chunks<'_> {
        Chunks { disk: self, next: offset - offset % CHUNK_BYTES }
    }

    /// Reads a whole image and computes its id, which differs from its name if it is corrupt.
    pub fn verify(&self) -> Result<ImageId> {
        let mut digester = Digester::new(self.bytes);
        let mut at = 0;
        for chunk in self.chunks(0) {
            let chunk = chunk?;
            digester.zeros(chunk.offset - at);
            digester.data(&chunk.bytes);
            at = chunk.offset + chunk.bytes.len() as u64;
        }
        Ok(digester.finish())
    }

    /// Skips a hole at `from`, the offset of a chunk, and reads one chunk. Callers that must report
    /// progress use this instead of [`chunks`](Self::chunks), which may read zeros for minutes.
    pub fn step(&self, from: u64) -> Result<ReadStep> {
        let start = sparse::data_start(&self.file, self.allocated.as_deref(), from, self.bytes)
            .map_err(PoolError::io("seek to data", &self.path))?;
        if start >= self.bytes {
            return Ok(ReadStep::End);
        }
        let offset = start - start % CHUNK_BYTES;
        let length = CHUNK_BYTES.min(self.bytes - offset) as usize;
        self.read(offset, length, |bytes| {
            if sparse::is_zero(bytes) {
                return ReadStep::Zeros(offset + CHUNK_BYTES);
            }
            ReadStep::Data(Chunk { offset, bytes: bytes.to_vec() })
        })
    }

    /// All [steps](Self::step) as chunks, which are empty where only zeros were read.
    pub fn steps(&self) -> impl Iterator<Item = Result<Chunk>> {
        let mut next = 0;
        std::iter::from_fn(move || {
            let chunk = match self.step(next) {
                Ok(ReadStep::Data(chunk)) => chunk,
                Ok(ReadStep::Zeros(end)) => Chunk { offset: end - CHUNK_BYTES, bytes: Vec::new() },
                Ok(ReadStep::End) => return None,
                Err(error) => return Some(Err(error)),
            };
            next = chunk.offset + CHUNK_BYTES;
            Some(Ok(chunk))
        })
    }

    /// Reads at most [`CHUNK_BYTES`] and gives them to `look`.
    fn read<T>(&self, offset: u64, length: usize, look: impl FnOnce(&[u8]) -> T) -> Result<T> {
        let mut direct_io = self.direct_io.lock();
        let read = direct_io.read(&self.file, offset, length);
        Ok(look(read.map_err(PoolError::io("read", &self.path))?))
    }

    fn next_chunk(&self, from: u64) -> Result<Option<Chunk>> {
        let mut next = from;
        loop {
            match self.step(next)? {
                ReadStep::Data(chunk) => return Ok(Some(chunk)),
                ReadStep::Zeros(end) => next = end,
                ReadStep::End => return Ok(None),
            }
        }
    }
}

/// The chunks of a disk that are not all zeros. Ends after the first error.
#[derive(Debug)]
pub struct Chunks<'a> {
    disk: &'a DiskReader,
    next: u64,
}

impl Iterator for Chunks<'_> {
    type Item = Result<Chunk>;

    fn next(&mut self) -> Option<Self::Item> {
        let chunk = self.disk.next_chunk(self.next).transpose()?;
        self.next = match &chunk {
            Ok(chunk) => chunk.offset + CHUNK_BYTES,
            Err(_) => self.disk.bytes,
        };
        Some(chunk)
    }
}
