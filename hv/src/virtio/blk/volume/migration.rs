//! Volume operations for live migration: reading allocated ranges, writing the copy, and
//! transferring write access from one VMM to the other.
//!
//! Write access is the open file descriptor itself. [`Volume::close`] replaces it, under the same
//! number, with one that allows no I/O. Whatever goes wrong, a source cannot write to the disk
//! after the hand-over, and a destination cannot write too early.

use std::fs::{File, OpenOptions};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::Path;

use rustix::fs::{OFlags, SeekFrom};
use rustix::io::Errno;

use super::{SECTOR_BYTES, Span, Volume, VolumeError, VolumeKind, kind, measure};

/// Chunk size for scanning a device range before zeroing it. Chunks that are already zero are
/// skipped, because writing would allocate them on a thin volume.
const SCAN_BYTES: usize = 256 << 10;

/// Whether these bytes are all zero.
pub(crate) fn is_zero(bytes: &[u8]) -> bool {
    // Each byte equals the one before it: this compiles to a fast memcmp.
    bytes.first().is_none_or(|first| *first == 0 && bytes[1..] == bytes[..bytes.len() - 1])
}

/// The former file descriptor of a closed volume. It is not locked, and not used for I/O.
#[derive(Debug)]
pub struct ClosedVolume(#[allow(dead_code)] File);

impl Volume {
    /// Describes a volume that another VMM has open. It is not locked, and allows no I/O, until
    /// [`reopen`](Self::reopen).
    ///
    /// # Errors
    /// Fails if the volume is missing, is not a file or block device, or has an invalid size.
    pub fn unopened(path: &Path, read_only: bool) -> Result<Self, VolumeError> {
        let open = |source| VolumeError::Open { path: path.to_owned(), source };
        let metadata = std::fs::metadata(path).map_err(open)?;
        let kind = kind(path, &metadata)?;
        let (bytes, block_bytes) = match kind {
            VolumeKind::File => (metadata.len(), SECTOR_BYTES as u32),
            // The jail has no /sys. Opening a device to read its size transfers no data.
            VolumeKind::Device => {
                File::open(path).and_then(|device| measure(&device, kind)).map_err(open)?
            }
        };
        // It reports the alignment of direct I/O.
        let named = open_path(path).map_err(open)?;
        let volume = Self::new(named, path, kind, (bytes, block_bytes), read_only)?;
        Ok(Self { file: no_io_descriptor().map_err(open)?, ..volume })
    }

    /// Its length in bytes.
    pub fn bytes(&self) -> u64 {
        self.sectors() * SECTOR_BYTES
    }

    /// Whether it is a block device, which cannot report its holes.
    pub(crate) fn is_device(&self) -> bool {
        self.kind == VolumeKind::Device
    }

    /// Whether it is open, and so locked.
    pub fn is_open(&self) -> bool {
        rustix::fs::fcntl_getfl(&self.file).is_ok_and(|flags| !flags.contains(OFlags::PATH))
    }

    /// Closes and unlocks the volume. No request may be in flight.
    ///
    /// Drop the returned descriptor off the critical path: the last close of a block device flushes
    /// its page cache, which takes seconds.
    ///
    /// # Errors
    /// Fails, leaving the volume open, if no file descriptors are left.
    pub fn close(&self) -> io::Result<ClosedVolume> {
        let closed = ClosedVolume(self.file.try_clone()?);
        self.replace_descriptor(&no_io_descriptor()?)?;
        rustix::fs::flock(&closed.0, rustix::fs::FlockOperation::Unlock)?;
        Ok(closed)
    }

    /// Closes the volume without unlocking it, because another process shares the descriptor.
    pub(crate) fn close_shared(&self) -> io::Result<()> {
        self.replace_descriptor(&no_io_descriptor()?)
    }

    /// Opens and locks the volume again; does nothing when it is open.
    ///
    /// # Errors
    /// As [`open`](Self::open), and when it has become shorter meanwhile.
    pub fn reopen(&self) -> Result<(), VolumeError> {
        if self.is_open() {
            return Ok(());
        }
        let open = |source| VolumeError::Open { path: self.path.clone(), source };
        let file = super::open_locked(&self.path, self.read_only, self.kind)?;
        if kind(&self.path, &file.metadata().map_err(open)?)? != self.kind {
            return Err(VolumeError::Kind { path: self.path.clone() });
        }
        let (bytes, _) = measure(&file, self.kind).map_err(open)?;
        if bytes < self.bytes() {
            return Err(VolumeError::Size { path: self.path.clone(), bytes });
        }
        // Pages that this host has cached may be stale, as another one wrote the volume. This is
        // only a hint, and drops only clean pages.
        let _ = rustix::fs::fadvise(&file, 0, None, rustix::fs::Advice::DontNeed);
        if self.is_uncached {
            super::uncached::bypass_cache(&file);
        }
        self.replace_descriptor(&file).map_err(open)
    }

    /// Replaces the volume's descriptor with a duplicate of `file`, keeping its number.
    fn replace_descriptor(&self, file: &File) -> io::Result<()> {
        // SAFETY: the descriptor number stays valid and owned by `self`. The old file is closed
        // atomically.
        let result =
            unsafe { libc::dup3(file.as_raw_fd(), self.file.as_raw_fd(), libc::O_CLOEXEC) };
        if result < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
    }

    /// The first range at or after `offset` that may hold data, as `(start, end)`. What lies before
    /// it is a hole, which reads as zeros.
    pub fn next_data(&self, offset: u64) -> io::Result<Option<(u64, u64)>> {
        let end = self.bytes();
        if offset >= end {
            return Ok(None);
        }
        if self.kind == VolumeKind::Device {
            return Ok(Some((offset, end)));
        }
        // The descriptor's position is not used otherwise.
        let start = match rustix::fs::seek(&self.file, SeekFrom::Data(offset)) {
            Ok(start) => start,
            // A truncated file also gives ENXIO, but must not be treated as a hole.
            Err(Errno::NXIO) if self.file.metadata()?.len() < end => {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
            Err(Errno::NXIO) => return Ok(None),
            // The filesystem does not support SEEK_DATA.
            Err(Errno::INVAL) => return Ok(Some((offset, end))),
            Err(error) => return Err(error.into()),
        };
        let hole = rustix::fs::seek(&self.file, SeekFrom::Hole(start))?;
        Ok((start < end).then_some((start, hole.min(end))))
    }

    /// Returns a handle through which a migration's destination writes the volume, even if it is
    /// read-only for the guest.
    ///
    /// # Errors
    /// Fails if the volume is not writable or the path now refers to a different file.
    pub fn writable_handle(&self) -> Result<Self, VolumeError> {
        let path = &self.path;
        let open = |source| VolumeError::Open { path: path.clone(), source };
        let file = if self.read_only {
            // `self` holds the lock.
            let flags = libc::O_CLOEXEC;
            OpenOptions::new().read(true).write(true).custom_flags(flags).open(path)
        } else {
            self.file.try_clone()
        };
        let file = file.map_err(open)?;
        if self.is_other_file(&file).map_err(open)? {
            return Err(open(io::Error::other("the path now refers to a different file")));
        }
        let handle = Self::new(file, path, self.kind, (self.bytes(), self.block_bytes), false)?;
        Ok(Self { is_uncached: self.is_uncached, ..handle })
    }

    /// Whether a descriptor refers to another file or device than the volume's.
    pub(crate) fn is_other_file(&self, file: &File) -> io::Result<bool> {
        let id = |file: &File| file.metadata().map(|data| (data.dev(), data.ino(), data.rdev()));
        Ok(id(file)? != id(&self.file)?)
    }

    /// Deallocates all of a file, so that it reads as zeros. Returns false when that is not
    /// possible.
    pub fn make_empty(&self) -> bool {
        let all = Span { offset: 0, bytes: self.bytes(), unmap: true };
        self.kind == VolumeKind::File && self.punch(all).is_ok()
    }

    /// Starts writeback of a range, so that a later [`sync`](Self::sync) is short. Only a hint.
    pub(crate) fn start_writeback(&self, offset: u64, bytes: u64) {
        let (fd, flags) = (self.fd(), libc::SYNC_FILE_RANGE_WRITE);
        // SAFETY: the call takes no pointers.
        unsafe { libc::sync_file_range(fd, offset.cast_signed(), bytes.cast_signed(), flags) };
    }

    /// Zeroes a range, deallocating it where the volume then reads as zeros.
    pub fn clear(&self, offset: u64, bytes: u64) -> io::Result<()> {
        if self.kind == VolumeKind::File {
            return self.zero(Span { offset, bytes, unmap: true });
        }
        let mut buffer = vec![0; SCAN_BYTES];
        let (mut at, end) = (offset, offset + bytes);
        while at < end {
            let piece = &mut buffer[..(end - at).min(SCAN_BYTES as u64) as usize];
            self.read_at(piece, at)?;
            if !is_zero(piece) {
                self.zero(Span { offset: at, bytes: piece.len() as u64, unmap: false })?;
            }
            at += piece.len() as u64;
        }
        Ok(())
    }

    /// Writes on behalf of a guest without a block device: durably, and so that a migration or a
    /// disk copy sees the change.
    pub fn commit(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        self.tracker.mark(offset, bytes.len() as u64);
        let written = self.write_at(bytes, offset).and_then(|()| self.sync());
        self.tracker.mark(offset, bytes.len() as u64);
        written
    }

    /// Makes all finished writes durable.
    pub fn sync(&self) -> io::Result<()> {
        self.flush()
    }
}

/// A file descriptor that allows no I/O.
fn no_io_descriptor() -> io::Result<File> {
    open_path(Path::new("/"))
}

fn open_path(path: &Path) -> io::Result<File> {
    OpenOptions::new().read(true).custom_flags(libc::O_PATH | libc::O_CLOEXEC).open(path)
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use tempfile::NamedTempFile;

    use super::*;

    fn file(bytes: usize) -> NamedTempFile {
        let mut file = NamedTempFile::new().unwrap();
        file.write_all(&vec![7; bytes]).unwrap();
        file
    }

    /// Through a closed volume nothing can be read or written, and another VMM can open it.
    #[test]
    fn a_closed_volume_allows_no_io() {
        let file = file(4096);
        let mine = Volume::open(file.path(), false).unwrap();
        let theirs = Volume::unopened(file.path(), false).unwrap();
        assert_eq!((mine.is_open(), theirs.is_open(), theirs.bytes()), (true, false, 4096));
        std::assert_matches!(theirs.reopen(), Err(VolumeError::Busy { .. }));
        mine.close().unwrap();
        assert!(mine.write_at(&[1], 0).is_err() && mine.flush().is_err() && !mine.is_open());
        theirs.reopen().unwrap();
        theirs.write_at(&[2], 0).unwrap();
        std::assert_matches!(mine.reopen(), Err(VolumeError::Busy { .. }));
        drop(theirs);
        mine.reopen().unwrap();
        mine.reopen().unwrap();
        let mut byte = [0];
        mine.read_at(&mut byte, 0).unwrap();
        assert_eq!(byte, [2]);
        std::assert_matches!(Volume::open(file.path(), true), Err(VolumeError::Busy { .. }));
    }

    #[test]
    fn a_read_only_volume_can_be_filled() {
        let file = file(1 << 20);
        let volume = Volume::open(file.path(), true).unwrap();
        assert!(volume.write_at(&[1], 0).is_err());
        let target = volume.writable_handle().unwrap();
        assert!(target.make_empty());
        assert_eq!(volume.next_data(0).unwrap(), None);
        target.write_at(&[9; 4096], 512 << 10).unwrap();
        target.sync().unwrap();
        assert_eq!(volume.next_data(0).unwrap(), Some((512 << 10, (512 << 10) + 4096)));
        target.clear(512 << 10, 4096).unwrap();
        let mut all = vec![1; 1 << 20];
        volume.read_at(&mut all, 0).unwrap();
        assert!(is_zero(&all));
        assert_eq!(volume.next_data(1 << 20).unwrap(), None);
    }

    #[test]
    fn is_zero_checks_every_byte() {
        assert!(is_zero(&[]) && is_zero(&[0]) && is_zero(&[0; 4096]));
        for at in [0, 1, 2047, 4095] {
            let mut bytes = [0; 4096];
            bytes[at] = 1;
            assert!(!is_zero(&bytes), "byte {at}");
        }
    }
}
