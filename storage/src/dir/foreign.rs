//! Measures other programs' data on a filesystem with reflinks.
//!
//! That data is the filesystem's usage less the pool's own files. A file's size on disk includes the
//! blocks that it shares, so the sum of these sizes would hide foreign data. The files' extents show
//! which blocks were counted more than once.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::fd::AsRawFd;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// A scan fails after a minute. Files that were not examined in this time count as unshared.
const MEASUREMENT_TIME_MAX: Duration = Duration::from_secs(20);
/// The pause after a measurement, as a multiple of its duration.
const PAUSE_FACTOR: u32 = 100;
/// Limits the list of shared extents to 128 MiB.
const RANGES_MAX: usize = 8 << 20;
const EXTENTS_PER_CALL: usize = 512;

const FS_IOC_FIEMAP: libc::Ioctl = 0xC020_660B;
const FIEMAP_EXTENT_LAST: u32 = 0x1;
const FIEMAP_EXTENT_SHARED: u32 = 0x2000;

/// The last measurement of a pool, and the time at which the next one is due.
#[derive(Debug, Default)]
pub(super) struct ForeignData(Mutex<Option<(u64, Instant)>>);

impl ForeignData {
    /// The part of `used_bytes` that is not in `files`, whose sizes on disk add up to `own_bytes`.
    pub(super) fn bytes(
        &self,
        used_bytes: u64,
        own_bytes: u64,
        files: impl Iterator<Item = PathBuf>,
    ) -> u64 {
        let (began, last) = (Instant::now(), *self.0.lock());
        if let Some((measured, _)) = last.filter(|(_, due)| began < *due) {
            return measured.max(used_bytes.saturating_sub(own_bytes));
        }
        let repeated = repeated_bytes(files, began + MEASUREMENT_TIME_MAX);
        let measured = used_bytes.saturating_sub(own_bytes.saturating_sub(repeated));
        *self.0.lock() = Some((measured, Instant::now() + began.elapsed() * PAUSE_FACTOR));
        measured
    }
}

/// The bytes by which the files' total size on disk exceeds the space that they take.
fn repeated_bytes(files: impl Iterator<Item = PathBuf>, deadline: Instant) -> u64 {
    let (mut ranges, mut repeated) = (Vec::new(), 0);
    for path in files {
        // A file may have been deleted, and NFS lists no extents.
        let _ = File::open(path).and_then(|file| add_shared(&file, &mut ranges, deadline));
        if ranges.len() >= RANGES_MAX / 2 {
            repeated += merge(&mut ranges);
        }
        if ranges.len() >= RANGES_MAX || Instant::now() >= deadline {
            break;
        }
    }
    repeated + merge(&mut ranges)
}

/// Joins the ranges that overlap or touch, and returns by how much their total length has shrunk.
fn merge(ranges: &mut Vec<Range<u64>>) -> u64 {
    let mut repeated = 0;
    ranges.sort_unstable_by_key(|range| range.start);
    ranges.dedup_by(|next, joined| {
        let is_joined = next.start <= joined.end;
        if is_joined {
            repeated += joined.end.min(next.end) - next.start;
            joined.end = joined.end.max(next.end);
        }
        is_joined
    });
    repeated
}

/// `struct fiemap` of `linux/fiemap.h`, with its array.
#[repr(C)]
struct ExtentMap {
    start: u64,
    length: u64,
    flags: u32,
    mapped_extents: u32,
    extent_count: u32,
    reserved: u32,
    extents: [Extent; EXTENTS_PER_CALL],
}

/// `struct fiemap_extent`.
#[repr(C)]
#[derive(Clone, Copy, Default)]
struct Extent {
    logical: u64,
    physical: u64,
    length: u64,
    reserved64: [u64; 2],
    flags: u32,
    reserved: [u32; 3],
}

/// Adds the device's byte ranges that the file shares with other files.
fn add_shared(file: &File, ranges: &mut Vec<Range<u64>>, deadline: Instant) -> io::Result<()> {
    let mut start = 0;
    while ranges.len() < RANGES_MAX && Instant::now() < deadline {
        let mut map = ExtentMap {
            start,
            length: u64::MAX,
            flags: 0,
            mapped_extents: 0,
            extent_count: EXTENTS_PER_CALL as u32,
            reserved: 0,
            extents: [Extent::default(); EXTENTS_PER_CALL],
        };
        // SAFETY: the request writes at most `extent_count` extents, for which `map` has space.
        if unsafe { libc::ioctl(file.as_raw_fd(), FS_IOC_FIEMAP, &raw mut map) } < 0 {
            return Err(io::Error::last_os_error());
        }
        let extents = &map.extents[..map.mapped_extents as usize];
        let shared = extents.iter().filter(|extent| extent.flags & FIEMAP_EXTENT_SHARED != 0);
        ranges.extend(shared.map(|extent| extent.physical..extent.physical + extent.length));
        match extents.last() {
            Some(last) if last.flags & FIEMAP_EXTENT_LAST == 0 => {
                start = last.logical + last.length
            }
            _ => break,
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_further_use_of_a_block_is_repeated() {
        let mut ranges = vec![10..20, 0..4, 12..14, 10..30, 30..31];
        assert_eq!(merge(&mut ranges), 12);
        assert_eq!(ranges, [0..4, 10..31]);
    }
}
