//! Positional reads of a disk, with a limit on their number and bytes.

use std::cell::Cell;
use std::fs::File;
use std::io::{self, Seek, SeekFrom};
use std::os::unix::fs::{FileExt, FileTypeExt, OpenOptionsExt};
use std::path::Path;
use std::rc::Rc;
use std::sync::Arc;

/// Maximum number of bytes that are read from one disk; a kernel with its initrd needs a small part
/// of it.
const BYTES_READ_MAX: u64 = 4 << 30;
/// Maximum number of reads per disk, which stops cycles in a corrupt filesystem.
const READS_MAX: u64 = 1 << 21;

/// A disk that can be read at any offset.
pub trait ReadAt {
    /// Fills `target` from `offset` on.
    ///
    /// # Errors
    /// When the range exceeds the disk, or the disk cannot be read.
    fn read_at(&self, offset: u64, target: &mut [u8]) -> io::Result<()>;

    /// The disk's size in bytes.
    fn size(&self) -> u64;
}

impl ReadAt for Vec<u8> {
    fn read_at(&self, offset: u64, target: &mut [u8]) -> io::Result<()> {
        let start = usize::try_from(offset).map_err(|_| past_the_end())?;
        let end = start.checked_add(target.len()).ok_or_else(past_the_end)?;
        target.copy_from_slice(self.get(start..end).ok_or_else(past_the_end)?);
        Ok(())
    }

    fn size(&self) -> u64 {
        self.len() as u64
    }
}

impl<T: ReadAt + ?Sized> ReadAt for Arc<T> {
    fn read_at(&self, offset: u64, target: &mut [u8]) -> io::Result<()> {
        (**self).read_at(offset, target)
    }

    fn size(&self) -> u64 {
        (**self).size()
    }
}

/// A raw disk image or a block device.
#[derive(Debug)]
pub struct DiskFile {
    file: File,
    size: u64,
}

impl DiskFile {
    /// Opens an image or device read-only.
    ///
    /// # Errors
    /// When it does not exist, or is neither a regular file nor a block device.
    pub fn open(path: &Path) -> io::Result<Self> {
        // Non-blocking: opening a FIFO must not wait for its writer.
        let mut file = File::options().read(true).custom_flags(libc::O_NONBLOCK).open(path)?;
        let kind = file.metadata()?.file_type();
        if !kind.is_file() && !kind.is_block_device() {
            return Err(io::Error::other("is neither a regular file nor a block device"));
        }
        // A block device's metadata has no length.
        let size = file.seek(SeekFrom::End(0))?;
        Ok(Self { file, size })
    }
}

impl ReadAt for DiskFile {
    fn read_at(&self, offset: u64, target: &mut [u8]) -> io::Result<()> {
        self.file.read_exact_at(target, offset)
    }

    fn size(&self) -> u64 {
        self.size
    }
}

fn past_the_end() -> io::Error {
    io::Error::new(io::ErrorKind::UnexpectedEof, "a read past the end")
}

/// A disk with its remaining read budget.
struct LimitedDisk {
    disk: Box<dyn ReadAt>,
    bytes_left: Cell<u64>,
    reads_left: Cell<u64>,
}

/// A range of a disk, cheap to clone.
#[derive(Clone)]
pub(crate) struct Window {
    disk: Rc<LimitedDisk>,
    start: u64,
    length: u64,
}

impl Window {
    /// The whole disk.
    pub(crate) fn whole(disk: Box<dyn ReadAt>) -> Self {
        let length = disk.size();
        let disk = LimitedDisk {
            disk,
            bytes_left: Cell::new(BYTES_READ_MAX),
            reads_left: Cell::new(READS_MAX),
        };
        Self { disk: Rc::new(disk), start: 0, length }
    }

    /// Returns a subrange, clamped to this window.
    pub(crate) fn part(&self, start: u64, length: u64) -> Self {
        let start = start.min(self.length);
        let length = length.min(self.length - start);
        Self { disk: Rc::clone(&self.disk), start: self.start + start, length }
    }

    pub(crate) fn size(&self) -> u64 {
        self.length
    }

    pub(crate) fn read(&self, offset: u64, target: &mut [u8]) -> io::Result<()> {
        let bytes = target.len() as u64;
        if offset.checked_add(bytes).is_none_or(|end| end > self.length) {
            return Err(past_the_end());
        }
        let left = (
            self.disk.bytes_left.get().checked_sub(bytes),
            self.disk.reads_left.get().checked_sub(1),
        );
        let (Some(bytes_left), Some(reads_left)) = left else {
            return Err(io::Error::other(
                "the read limit was exceeded; the disk is probably damaged",
            ));
        };
        self.disk.bytes_left.set(bytes_left);
        self.disk.reads_left.set(reads_left);
        self.disk.disk.read_at(self.start + offset, target)
    }

    /// Reads `N` bytes at `offset`.
    pub(crate) fn array<const N: usize>(&self, offset: u64) -> io::Result<[u8; N]> {
        let mut bytes = [0; N];
        self.read(offset, &mut bytes)?;
        Ok(bytes)
    }
}

/// Little-endian fields of a structure; those outside of it read as zero.
pub(crate) struct Fields<'a>(pub(crate) &'a [u8]);

impl Fields<'_> {
    fn bytes<const N: usize>(&self, at: usize) -> [u8; N] {
        let field = at.checked_add(N).and_then(|end| self.0.get(at..end));
        field.and_then(|field| field.try_into().ok()).unwrap_or([0; N])
    }

    pub(crate) fn u8(&self, at: usize) -> u8 {
        self.bytes::<1>(at)[0]
    }

    pub(crate) fn u16(&self, at: usize) -> u16 {
        u16::from_le_bytes(self.bytes(at))
    }

    pub(crate) fn u32(&self, at: usize) -> u32 {
        u32::from_le_bytes(self.bytes(at))
    }

    pub(crate) fn u64(&self, at: usize) -> u64 {
        u64::from_le_bytes(self.bytes(at))
    }
}
