//! Sparse files: finds the data in them, and copies it without writing zeros.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::fd::AsRawFd;

use rustix::fs::{FallocateFlags, SeekFrom};
use rustix::io::Errno;

use crate::direct_io::DirectIo;

/// Size of each read and write when copying.
pub(crate) const PIECE_BYTES: usize = 1 << 20;
/// Granularity of zero detection: the usual filesystem block size.
const BLOCK_BYTES: usize = 4096;
/// Shorter runs of zeros are written with the surrounding data. A thin pool cannot allocate smaller
/// blocks, and each extra write adds latency.
const GAP_BYTES: usize = 64 << 10;
/// From `linux/fs.h`; takes `[start, length]` in bytes.
const BLKDISCARD: libc::Ioctl = 0x1277;

/// Whether all bytes are zero.
pub(crate) fn is_zero(bytes: &[u8]) -> bool {
    // Each 64-byte stride compiles to a few SIMD instructions.
    let (strides, rest) = bytes.as_chunks::<64>();
    strides.iter().all(|stride| stride.iter().fold(0, |all, byte| all | byte) == 0)
        && rest.iter().all(|byte| *byte == 0)
}

/// The parts of `bytes` that must be written: runs of blocks that are not zeros, with short gaps.
pub(crate) fn data_runs(bytes: &[u8]) -> Vec<Range<usize>> {
    let mut runs: Vec<Range<usize>> = Vec::new();
    for (index, block) in bytes.chunks(BLOCK_BYTES).enumerate() {
        if is_zero(block) {
            continue;
        }
        let start = index * BLOCK_BYTES;
        match runs.last_mut() {
            Some(run) if start - run.end < GAP_BYTES => run.end = start + block.len(),
            _ => runs.push(start..start + block.len()),
        }
    }
    runs
}

/// The next range between `offset` and `end` that may hold data, or `None` if the rest is a hole.
/// Block devices do not report holes, so the whole range is returned for them.
pub(crate) fn next_data(file: &File, offset: u64, end: u64) -> io::Result<Option<Range<u64>>> {
    if offset >= end {
        return Ok(None);
    }
    let start = match rustix::fs::seek(file, SeekFrom::Data(offset)) {
        Ok(start) => start,
        Err(Errno::NXIO) => return Ok(None),
        Err(Errno::INVAL) => return Ok(Some(offset..end)),
        Err(error) => return Err(error.into()),
    };
    if start >= end {
        return Ok(None);
    }
    let stop = rustix::fs::seek(file, SeekFrom::Hole(start))?;
    Ok(Some(start..stop.min(end)))
}

/// The first offset from `offset` on that may hold data, or `end`. `allocated` has the ascending
/// ranges with data, if a pool has reported them.
pub(crate) fn data_start(
    file: &File,
    allocated: Option<&[Range<u64>]>,
    offset: u64,
    end: u64,
) -> io::Result<u64> {
    let start = match allocated {
        _ if offset >= end => end,
        Some(ranges) => {
            let next = ranges.get(ranges.partition_point(|range| range.end <= offset));
            next.map_or(end, |range| range.start)
        }
        None => match rustix::fs::seek(file, SeekFrom::Data(offset)) {
            Ok(start) => start,
            Err(Errno::NXIO) => end,
            Err(Errno::INVAL) => offset,
            Err(error) => return Err(error.into()),
        },
    };
    Ok(start.max(offset).min(end))
}

/// All ranges before `end` that may hold data.
pub(crate) fn data_ranges(file: &File, end: u64) -> io::Result<Vec<Range<u64>>> {
    let mut ranges: Vec<Range<u64>> = Vec::new();
    while let Some(range) = next_data(file, ranges.last().map_or(0, |last| last.end), end)? {
        ranges.push(range);
    }
    Ok(ranges)
}

/// The ranges to assume for a disk whose allocation is unknown.
pub(crate) fn everything(bytes: u64) -> Vec<Range<u64>> {
    std::iter::once(0..bytes).collect()
}

/// Sorts ranges, joins those that touch, and cuts them off at `end`.
pub(crate) fn normalize(mut ranges: Vec<Range<u64>>, end: u64) -> Vec<Range<u64>> {
    ranges.sort_by_key(|range| range.start);
    let mut joined: Vec<Range<u64>> = Vec::new();
    for range in ranges.into_iter().map(|range| range.start..range.end.min(end)) {
        match joined.last_mut() {
            _ if range.is_empty() => {}
            Some(last) if range.start <= last.end => last.end = last.end.max(range.end),
            _ => joined.push(range),
        }
    }
    joined
}

/// Frees a range, which then reads as zeros. Files and RBD devices support this; thin volumes do
/// not.
pub(crate) fn punch_hole(file: &File, start: u64, length: u64) -> io::Result<()> {
    let flags = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
    Ok(rustix::fs::fallocate(file, flags, start, length)?)
}

/// Discards a range of a block device, which may keep a part of its content.
pub(crate) fn discard(file: &File, start: u64, length: u64) -> io::Result<()> {
    let range = [start, length];
    // SAFETY: the request reads two 64-bit words, which live until the call returns.
    match unsafe { libc::ioctl(file.as_raw_fd(), BLKDISCARD, range.as_ptr()) } {
        0.. => Ok(()),
        _ => Err(io::Error::last_os_error()),
    }
}

/// Copies `from` to the empty file `to`, with a reflink if supported and a sparse copy otherwise.
/// Before each piece, `proceed` gets its length. Returns false as soon as `proceed` does.
pub(crate) fn copy(from: &File, to: &File, proceed: impl FnMut(u64) -> bool) -> io::Result<bool> {
    match rustix::fs::ioctl_ficlone(to, from) {
        Ok(()) => return Ok(true),
        Err(Errno::OPNOTSUPP | Errno::XDEV | Errno::INVAL | Errno::NOTTY | Errno::NOSYS) => {}
        Err(error) => return Err(error.into()),
    }
    let (mut reader, mut writer) = (DirectIo::new(from), DirectIo::new(to));
    let result = copy_data((from, &mut reader), (to, &mut writer), proceed);
    reader.end(from)?;
    writer.end(to)?;
    result
}

fn copy_data(
    (from, reader): (&File, &mut DirectIo),
    (to, writer): (&File, &mut DirectIo),
    mut proceed: impl FnMut(u64) -> bool,
) -> io::Result<bool> {
    let bytes = from.metadata()?.len();
    to.set_len(bytes)?;
    let mut offset = 0;
    while let Some(range) = next_data(from, offset, bytes)? {
        offset = range.start;
        while offset < range.end {
            let length = (range.end - offset).min(PIECE_BYTES as u64) as usize;
            if !proceed(length as u64) {
                return Ok(false);
            }
            let piece = reader.read(from, offset, length)?;
            for run in data_runs(piece) {
                writer.write(to, &piece[run.clone()], offset + run.start as u64)?;
            }
            offset += length as u64;
        }
    }
    Ok(true)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{FileExt, MetadataExt};

    use super::*;

    #[test]
    fn runs_cover_all_that_is_not_zero_and_little_else() {
        let mut bytes = vec![0_u8; 30 * BLOCK_BYTES + 100];
        assert!(data_runs(&bytes).is_empty());
        bytes[2 * BLOCK_BYTES - 1] = 1;
        bytes[4 * BLOCK_BYTES] = 1;
        bytes[30 * BLOCK_BYTES + 99] = 1;
        let end = bytes.len();
        let block = BLOCK_BYTES;
        assert_eq!(data_runs(&bytes), [block..5 * block, 30 * block..end]);
        for length in [1, 63, 64, 65, 127, 4096] {
            let mut bytes = vec![0_u8; length];
            assert!(is_zero(&bytes));
            bytes[length - 1] = 1;
            assert!(!is_zero(&bytes));
        }
    }

    #[test]
    fn a_copy_is_equal_and_as_sparse() {
        let dir = tempfile::tempdir().unwrap();
        let open = |name: &str| {
            let path = dir.path().join(name);
            File::options().read(true).write(true).create_new(true).open(path).unwrap()
        };
        let from = open("from");
        from.set_len((100 << 20) + 5).unwrap();
        from.write_all_at(b"first", 0).unwrap();
        from.write_all_at(&[7; 9000], (64 << 20) - 100).unwrap();
        from.write_all_at(&[0; 1 << 20], 70 << 20).unwrap();
        from.write_all_at(b"end", (100 << 20) + 2).unwrap();
        let to = open("to");
        assert!(copy(&from, &to, |_| true).unwrap());
        let read = |file: &File| {
            let mut bytes = vec![0; (100 << 20) + 5];
            file.read_exact_at(&mut bytes, 0).unwrap();
            bytes
        };
        assert!(read(&from) == read(&to));
        assert_eq!(to.metadata().unwrap().len(), (100 << 20) + 5);
        // A copy leaves out even zeros that the source has allocated.
        assert!(to.metadata().unwrap().blocks() <= from.metadata().unwrap().blocks());
    }
}
