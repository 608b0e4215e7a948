//! Direct I/O (O_DIRECT) on a volume, for the first pass of a live migration. It reads and writes
//! each byte once: through the page cache it would evict data that guests use, and take longer.
//!
//! It uses a second file descriptor in addition to the one for the guest's I/O; the kernel keeps
//! both coherent. Unaligned requests have to use the volume itself.

use std::fs::{File, OpenOptions};
use std::io;
use std::ops::Range;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;

use rustix::io::Errno;

use super::Volume;

/// Alignment of offsets, lengths and buffers: a multiple of every disk's block size.
const ALIGN_BYTES: usize = 4096;
const HUGE_PAGE_BYTES: usize = 2 << 20;

/// A file descriptor for direct I/O and an aligned buffer.
#[derive(Debug)]
pub(crate) struct DirectIo {
    file: File,
    buffer: Vec<u8>,
    start: usize,
    length_max: usize,
    /// The part of the volume that the last call of `read_ahead` has left in the buffer.
    buffered: Range<u64>,
}

impl DirectIo {
    /// Opens `volume` for transfers of up to `length_max` bytes. Returns `None` if direct I/O is
    /// unavailable.
    pub(crate) fn open(volume: &Volume, write: bool, length_max: usize) -> Option<Self> {
        let flags = libc::O_DIRECT | libc::O_CLOEXEC;
        let open = |path: &Path| {
            OpenOptions::new().read(!write).write(write).custom_flags(flags).open(path)
        };
        let file = open(&volume.path).ok()?;
        if volume.is_other_file(&file).ok()? {
            return None;
        }
        let length = length_max.next_multiple_of(HUGE_PAGE_BYTES);
        let mut buffer = vec![0_u8; length + HUGE_PAGE_BYTES];
        let start = buffer.as_ptr().align_offset(HUGE_PAGE_BYTES);
        // A huge page is one segment of a request, so the kernel need not split the request.
        // SAFETY: the range is within the buffer, and this hint does not change its content.
        unsafe { libc::madvise(buffer[start..].as_mut_ptr().cast(), length, libc::MADV_HUGEPAGE) };
        Some(Self { file, buffer, start, length_max, buffered: 0..0 })
    }

    fn is_aligned(&self, offset: u64, length: usize) -> bool {
        length <= self.length_max
            && length.is_multiple_of(ALIGN_BYTES)
            && offset.is_multiple_of(ALIGN_BYTES as u64)
    }

    /// Reads `length` bytes. Returns `None` if the caller must fall back to buffered I/O.
    pub(crate) fn read(&mut self, offset: u64, length: usize) -> io::Result<Option<&[u8]>> {
        if !self.is_aligned(offset, length) {
            return Ok(None);
        }
        self.buffered = 0..0;
        let piece = &mut self.buffer[self.start..self.start + length];
        let read = self.file.read_exact_at(piece, offset);
        Ok(done(read)?.then_some(&*piece))
    }

    /// Like [`read`](Self::read), but fills the whole buffer, up to the offset `limit`, and serves
    /// the following calls from it. Those do not see writes that happened in between.
    pub(crate) fn read_ahead(
        &mut self,
        offset: u64,
        length: usize,
        limit: u64,
    ) -> io::Result<Option<&[u8]>> {
        if offset < self.buffered.start || offset + length as u64 > self.buffered.end {
            let ahead = limit.saturating_sub(offset).min(self.length_max as u64) as usize;
            let ahead = length.max(ahead / ALIGN_BYTES * ALIGN_BYTES);
            if self.read(offset, ahead)?.is_none() {
                return Ok(None);
            }
            self.buffered = offset..offset + ahead as u64;
        }
        Ok(Some(&self.buffer[self.start + (offset - self.buffered.start) as usize..][..length]))
    }

    /// Writes `bytes`. Returns false if the caller must fall back to buffered I/O.
    pub(crate) fn write(&mut self, bytes: &[u8], offset: u64) -> io::Result<bool> {
        if !self.is_aligned(offset, bytes.len()) {
            return Ok(false);
        }
        let piece = &mut self.buffer[self.start..self.start + bytes.len()];
        piece.copy_from_slice(bytes);
        done(self.file.write_all_at(piece, offset))
    }
}

/// False when the disk requires a larger alignment.
fn done(result: io::Result<()>) -> io::Result<bool> {
    match result {
        Ok(()) => Ok(true),
        Err(error) if error.raw_os_error() == Some(Errno::INVAL.raw_os_error()) => Ok(false),
        Err(error) => Err(error),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Direct reads see buffered writes, and vice versa.
    #[test]
    fn direct_and_cached_io_are_coherent() {
        // A tmpfs may have no direct I/O.
        let file = tempfile::NamedTempFile::new_in("/var/tmp").unwrap();
        file.as_file().set_len(1 << 20).unwrap();
        let volume = Volume::open(file.path(), false).unwrap();
        let (Some(mut reader), Some(mut writer)) =
            (DirectIo::open(&volume, false, 64 << 10), DirectIo::open(&volume, true, 64 << 10))
        else {
            panic!("/var/tmp has no direct I/O");
        };
        let bytes: Vec<u8> = (0..64_usize << 10).map(|n| (n % 251) as u8).collect();
        volume.write_at(&bytes, 8192).unwrap();
        assert_eq!(reader.read(8192, bytes.len()).unwrap(), Some(&bytes[..]));
        assert!(writer.write(&bytes[..4096], 4096).unwrap());
        assert!(writer.write(&bytes, 512 << 10).unwrap());
        let mut seen = vec![0; bytes.len()];
        volume.read_at(&mut seen, 512 << 10).unwrap();
        assert!(seen == bytes);
        volume.read_at(&mut seen[..4096], 4096).unwrap();
        assert!(seen[..4096] == bytes[..4096]);
        // Unaligned or too long.
        assert_eq!(reader.read(512, 4096).unwrap(), None);
        assert_eq!(reader.read(0, 512).unwrap(), None);
        assert_eq!(reader.read(0, 128 << 10).unwrap(), None);
        assert!(!writer.write(&bytes[..100], 0).unwrap());
    }
}
