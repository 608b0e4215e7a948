//! Direct I/O (`O_DIRECT`) for images and volumes that are copied as a whole.
//!
//! Such a copy reads and writes each byte once. Through the page cache it would evict the pages
//! that guests use, and filling a cached page costs more than copying its bytes.
//!
//! Where direct I/O is refused (a filesystem without it, an offset or length that is not aligned)
//! the page cache is used. The kernel keeps both views of a file coherent.

use std::fs::File;
use std::io;
use std::ops::{Deref, DerefMut, Range};
use std::os::unix::fs::FileExt;

use rustix::fs::{OFlags, fcntl_getfl, fcntl_setfl};
use rustix::io::Errno;

use crate::sparse::PIECE_BYTES;

/// Direct I/O requires offsets, lengths and buffers aligned to the disk's block size. This is a
/// multiple of all block sizes in use.
const ALIGN_BYTES: usize = 4096;

/// Whether direct I/O can use this memory and offset without a copy.
pub(crate) fn is_aligned(buffer: &[u8], offset: u64) -> bool {
    offset.is_multiple_of(ALIGN_BYTES as u64)
        && buffer.len().is_multiple_of(ALIGN_BYTES)
        && buffer.as_ptr().addr().is_multiple_of(ALIGN_BYTES)
}

/// Zeroed memory at an address that suits direct I/O.
#[derive(Debug)]
pub struct AlignedBuffer {
    memory: Vec<u8>,
    range: Range<usize>,
}

impl AlignedBuffer {
    /// Allocates `bytes`.
    #[must_use]
    pub fn new(bytes: usize) -> Self {
        let memory = vec![0; bytes + ALIGN_BYTES];
        let start = memory.as_ptr().align_offset(ALIGN_BYTES);
        Self { memory, range: start..start + bytes }
    }
}

impl Deref for AlignedBuffer {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        &self.memory[self.range.clone()]
    }
}

impl DerefMut for AlignedBuffer {
    fn deref_mut(&mut self) -> &mut [u8] {
        &mut self.memory[self.range.clone()]
    }
}

/// Reads and writes one file, through an aligned buffer of [`PIECE_BYTES`].
#[derive(Debug)]
pub(crate) struct DirectIo {
    buffer: AlignedBuffer,
    is_direct: bool,
}

impl DirectIo {
    /// Enables direct I/O on `file`. This changes the descriptor's flags, so it must not be shared.
    pub(crate) fn new(file: &File) -> Self {
        Self { buffer: AlignedBuffer::new(PIECE_BYTES), is_direct: set_direct(file, true).is_ok() }
    }

    /// Reads at most [`PIECE_BYTES`].
    pub(crate) fn read(&mut self, file: &File, offset: u64, length: usize) -> io::Result<&[u8]> {
        self.perform(file, offset, length, |piece| file.read_exact_at(piece, offset))?;
        Ok(&self.buffer[..length])
    }

    /// Writes all of `bytes` at `offset`.
    pub(crate) fn write(&mut self, file: &File, bytes: &[u8], offset: u64) -> io::Result<()> {
        for (index, part) in bytes.chunks(PIECE_BYTES).enumerate() {
            let at = offset + (index * PIECE_BYTES) as u64;
            self.perform(file, at, part.len(), |piece| {
                piece.copy_from_slice(part);
                file.write_all_at(piece, at)
            })?;
        }
        Ok(())
    }

    /// Disables direct I/O on the descriptor.
    pub(crate) fn end(self, file: &File) -> io::Result<()> {
        if self.is_direct { set_direct(file, false) } else { Ok(()) }
    }

    fn perform(
        &mut self,
        file: &File,
        offset: u64,
        length: usize,
        mut work: impl FnMut(&mut [u8]) -> io::Result<()>,
    ) -> io::Result<()> {
        let piece = &mut self.buffer[..length];
        if !self.is_direct {
            return work(piece);
        }
        if is_aligned(piece, offset) {
            match work(piece) {
                Err(error) if error.raw_os_error() == Some(Errno::INVAL.raw_os_error()) => {
                    self.is_direct = false;
                    set_direct(file, false)?;
                    return work(piece);
                }
                result => return result,
            }
        }
        set_direct(file, false)?;
        let result = work(piece);
        set_direct(file, true)?;
        result
    }
}

fn set_direct(file: &File, is_direct: bool) -> io::Result<()> {
    let mut flags = fcntl_getfl(file)?;
    flags.set(OFlags::DIRECT, is_direct);
    Ok(fcntl_setfl(file, flags)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// At any offset and length, on a filesystem with direct I/O and on one without.
    #[test]
    fn content_that_is_written_is_read_back() {
        for dir in ["/var/tmp", "/dev/shm"] {
            let Ok(file) = tempfile::tempfile_in(dir) else { continue };
            let bytes: Vec<u8> = (0..3 * PIECE_BYTES + 700).map(|n| (n % 251) as u8).collect();
            let mut disk = DirectIo::new(&file);
            let mut at = 0_usize;
            for length in [4096, 8192, 1, 4095, 100_000, usize::MAX] {
                let end = bytes.len().min(at.saturating_add(length));
                disk.write(&file, &bytes[at..end], at as u64).unwrap();
                at = end;
            }
            for (offset, length) in [(0, PIECE_BYTES), (4096, 4096), (5000, 3), (12_288, 99_999)] {
                let read = disk.read(&file, offset as u64, length).unwrap();
                assert!(read == &bytes[offset..offset + length], "{dir:?}: {offset} {length}");
            }
            let end = 3 * PIECE_BYTES;
            assert!(disk.read(&file, end as u64, 700).unwrap() == &bytes[end..], "{dir:?}");
            assert!(disk.read(&file, end as u64, 701).is_err());
        }
    }
}
