//! A disk workload that writes and flushes at a steady rate, like a database. It reads blocks back
//! before overwriting them, to detect writes that a migration lost.
//!
//! Writes are numbered. The number determines the block, and each block records the number of its
//! write. After a reboot the guest can therefore report the highest number up to which no write is
//! missing, which must cover everything flushed before a power loss.

use std::fs::File;
use std::io;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::sync::atomic::Ordering::{Acquire, Relaxed, Release};
use std::time::{Duration, Instant};

use crate::load::{Shared, map, spawn_background};

/// The size of each write.
const BLOCK_BYTES: usize = 64 << 10;
const BLOCK_KIB: usize = BLOCK_BYTES >> 10;
/// The flush interval.
const INTERVAL: Duration = Duration::from_millis(250);
const INTERVALS_PER_SECOND: usize = 4;
/// The unit of atomic disk writes.
const SECTOR_BYTES: usize = 512;
/// An upper bound on write numbers. Larger values indicate unrelated data.
const VERSION_MAX: u64 = 1 << 40;
/// The time allowed for the driver to probe the disk.
const DEVICE_TIMEOUT: Duration = Duration::from_secs(30);
const DEVICE_RETRY: Duration = Duration::from_millis(20);

/// Starts writing `kib_per_second` to the last quarter of `device`. With `looks_back`, first
/// reports which writes of an earlier boot survived.
pub(crate) fn start_writing(
    shared: &Shared,
    device: &str,
    kib_per_second: usize,
    looks_back: bool,
) -> Result<(), String> {
    let blocks = kib_per_second / BLOCK_KIB / INTERVALS_PER_SECOND;
    if blocks == 0 {
        let least = BLOCK_KIB * INTERVALS_PER_SECOND;
        return Err(format!("drover.disk_kib={kib_per_second}: at least {least} are accepted"));
    }
    // The node of a SCSI disk appears shortly before it can be opened.
    let wait = |e: &io::Error| matches!(e.raw_os_error(), Some(libc::ENOENT | libc::ENXIO));
    let start = Instant::now();
    let file = loop {
        match open(device) {
            Err(e) if wait(&e) && start.elapsed() < DEVICE_TIMEOUT => {
                std::thread::sleep(DEVICE_RETRY);
            }
            other => break other.map_err(|e| format!("drover.disk={device}: {e}"))?,
        }
    };
    let mut disk = Disk::new(file).map_err(|e| format!("drover.disk={device}: {e}"))?;
    if looks_back {
        let kept =
            disk.scan_persisted_writes().map_err(|e| format!("drover.disk={device}: {e}"))?;
        shared.disk_kept.store(kept, Relaxed);
    }
    spawn_background(|| disk.write_for_ever(shared, blocks))
}

fn open(device: &str) -> io::Result<File> {
    // Bypass the guest's page cache, which would hide lost writes.
    File::options().read(true).write(true).custom_flags(libc::O_DIRECT).open(device)
}

/// Maps write numbers to blocks, identically on every boot.
#[derive(Clone, Copy)]
struct Schedule {
    random: u64,
    /// The number of the previous write.
    version: u64,
}

impl Schedule {
    const START: Self = Self { random: 0x2545_f491_4f6c_dd1d, version: 0 };

    /// Returns the next write's block index (below `blocks`) and number.
    fn next(&mut self, blocks: usize) -> (usize, u64) {
        self.random ^= self.random << 13;
        self.random ^= self.random >> 7;
        self.random ^= self.random << 17;
        self.version += 1;
        ((self.random % blocks as u64) as usize, self.version)
    }

    /// Advances to just before the first missing write. `held` is the write number found in each
    /// block.
    fn skip_kept(&mut self, held: &[u64]) {
        loop {
            let mut next = *self;
            let (block, version) = next.next(held.len());
            if held[block] < version {
                return;
            }
            *self = next;
        }
    }
}

struct Disk {
    file: File,
    /// The byte offset of the first block.
    start: u64,
    /// The latest write of each block, or 0 if there is none or it is unknown.
    versions: Vec<u64>,
    schedule: Schedule,
    /// A buffer for one block, page-aligned for `O_DIRECT`.
    buffer: &'static mut [u8],
}

impl Disk {
    fn new(mut file: File) -> io::Result<Self> {
        let bytes = io::Seek::seek(&mut file, io::SeekFrom::End(0))?;
        let blocks = bytes / 4 / BLOCK_BYTES as u64;
        if blocks == 0 {
            return Err(io::Error::other("is too small"));
        }
        let memory = map(BLOCK_BYTES, libc::MAP_PRIVATE)?;
        // SAFETY: the mapping has this length, is never unmapped, and is not aliased.
        let buffer = unsafe { std::slice::from_raw_parts_mut(memory, BLOCK_BYTES) };
        let start = (bytes / BLOCK_BYTES as u64 - blocks) * BLOCK_BYTES as u64;
        let schedule = Schedule::START;
        Ok(Self { file, start, versions: vec![0; blocks as usize], schedule, buffer })
    }

    /// Finds the last write up to which none is missing. Writing continues from there.
    fn scan_persisted_writes(&mut self) -> io::Result<u64> {
        let mut oldest = vec![0; self.versions.len()];
        for (block, oldest) in oldest.iter_mut().enumerate() {
            self.file.read_exact_at(self.buffer, self.offset(block))?;
            let (from, to) = held(self.buffer, block);
            *oldest = from;
            // A torn write leaves a mix of old and new sectors.
            self.versions[block] = if from == to { from } else { 0 };
        }
        self.schedule.skip_kept(&oldest);
        Ok(self.schedule.version)
    }

    fn write_for_ever(mut self, shared: &Shared, blocks: usize) -> ! {
        let mut due = Instant::now();
        let mut unflushed = Vec::with_capacity(blocks);
        loop {
            let mut failed = 0;
            unflushed.clear();
            for index in 0..blocks {
                let (block, version) = self.schedule.next(self.versions.len());
                // Verify one block per flush, because reading all would change the workload.
                match if index == 0 { self.is_as_written(block) } else { Ok(true) } {
                    Ok(true) => {}
                    Ok(false) => {
                        shared.disk_wrong.fetch_add(1, Relaxed);
                    }
                    Err(_) => failed += 1,
                }
                unflushed.push(block);
                failed += u64::from(self.write(block, version).is_err());
            }
            let flushed = self.file.sync_data();
            failed += u64::from(flushed.is_err());
            if flushed.is_ok() {
                shared.disk_writes.fetch_add(blocks as u64, Relaxed);
            }
            if failed == 0 {
                shared.disk_flushed.store(self.schedule.version, Relaxed);
            } else {
                // These blocks may hold either the old or the new data.
                unflushed.iter().for_each(|block| self.versions[*block] = 0);
                shared.disk_failed.fetch_add(failed, Relaxed);
                shared.disk_wrong.fetch_add(failed, Relaxed);
            }
            if shared.is_disk_check_due.load(Acquire) {
                let (checked, wrong) = self.check_all();
                shared.disk_checked.store(checked, Relaxed);
                shared.disk_wrong.fetch_add(wrong, Relaxed);
                shared.is_disk_check_due.store(false, Release);
            }
            due += INTERVAL;
            let now = Instant::now();
            if due <= now {
                // Do not catch up on missed writes, so that a slow disk still gets idle time.
                due = now + INTERVAL;
            }
            std::thread::sleep(due - now);
        }
    }

    /// Reads every written block. Returns their number, and that of the wrong or unreadable ones.
    fn check_all(&mut self) -> (u64, u64) {
        let written = self.versions.iter().filter(|version| **version != 0).count();
        let blocks = 0..self.versions.len();
        let wrong = blocks.filter(|block| !self.is_as_written(*block).unwrap_or(false)).count();
        (written as u64, wrong as u64)
    }

    fn offset(&self, block: usize) -> u64 {
        self.start + (block * BLOCK_BYTES) as u64
    }

    fn write(&mut self, block: usize, version: u64) -> io::Result<()> {
        fill(self.buffer, block, version);
        self.versions[block] = version;
        self.file.write_all_at(self.buffer, self.offset(block))
    }

    fn is_as_written(&mut self, block: usize) -> io::Result<bool> {
        let version = self.versions[block];
        if version == 0 {
            return Ok(true);
        }
        self.file.read_exact_at(self.buffer, self.offset(block))?;
        Ok(is_filled(self.buffer, block, version))
    }
}

/// The expected content of a block, from this byte on.
fn words(block: usize, version: u64, from: usize) -> impl Iterator<Item = u64> {
    let seed = version.wrapping_mul(FACTOR) ^ (block as u64) << 40;
    ((from / 8) as u64..(BLOCK_BYTES / 8) as u64).map(move |at| seed.wrapping_add(at))
}

/// Odd, so that it has a multiplicative inverse modulo 2^64.
const FACTOR: u64 = 0x9e37_79b9_7f4a_7c15;
const FACTOR_INVERSE: u64 = {
    // Newton's iteration: each step doubles the number of correct bits, starting from three.
    let (mut inverse, mut step) = (FACTOR, 0);
    while step < 5 {
        inverse = inverse.wrapping_mul(2u64.wrapping_sub(FACTOR.wrapping_mul(inverse)));
        step += 1;
    }
    inverse
};

/// The oldest and newest write numbers among a block's sectors. An unrecognised sector counts as 0.
fn held(buffer: &[u8], block: usize) -> (u64, u64) {
    let sectors = buffer.as_chunks::<SECTOR_BYTES>().0.iter().enumerate();
    sectors.fold((u64::MAX, 0), |(oldest, newest), (index, sector)| {
        let version = version_of(sector, index, block).unwrap_or(0);
        (oldest.min(version), newest.max(version))
    })
}

fn version_of(sector: &[u8], index: usize, block: usize) -> Option<u64> {
    let first = u64::from_ne_bytes(sector.first_chunk().copied()?);
    let seed = first.wrapping_sub((index * SECTOR_BYTES / 8) as u64);
    let version = (seed ^ (block as u64) << 40).wrapping_mul(FACTOR_INVERSE);
    let mut expected = words(block, version, index * SECTOR_BYTES);
    let is_whole = sector
        .as_chunks::<8>()
        .0
        .iter()
        .all(|bytes| expected.next().is_some_and(|w| *bytes == w.to_ne_bytes()));
    (is_whole && version <= VERSION_MAX).then_some(version)
}

fn fill(buffer: &mut [u8], block: usize, version: u64) {
    for (bytes, word) in buffer.as_chunks_mut::<8>().0.iter_mut().zip(words(block, version, 0)) {
        bytes.copy_from_slice(&word.to_ne_bytes());
    }
}

fn is_filled(buffer: &[u8], block: usize, version: u64) -> bool {
    buffer
        .as_chunks::<8>()
        .0
        .iter()
        .zip(words(block, version, 0))
        .all(|(bytes, word)| *bytes == word.to_ne_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Stale data, another block's data and a single corrupt byte are all detected.
    #[test]
    fn a_lost_write_is_noticed() {
        let mut buffer = vec![0; BLOCK_BYTES];
        fill(&mut buffer, 3, 7);
        assert!(is_filled(&buffer, 3, 7));
        assert!(!is_filled(&buffer, 3, 6) && !is_filled(&buffer, 2, 7));
        buffer[BLOCK_BYTES - 1] ^= 1;
        assert!(!is_filled(&buffer, 3, 7));
    }

    /// A block's content identifies the write of each sector.
    #[test]
    fn block_content_identifies_its_writes() {
        let mut buffer = vec![0; BLOCK_BYTES];
        assert_eq!(held(&buffer, 3), (0, 0));
        fill(&mut buffer, 3, 7);
        assert_eq!(held(&buffer, 3), (7, 7));
        assert_eq!(held(&buffer, 2).0, 0, "another block's");
        let mut newer = vec![0; BLOCK_BYTES];
        fill(&mut newer, 3, 12);
        buffer[..SECTOR_BYTES].copy_from_slice(&newer[..SECTOR_BYTES]);
        assert_eq!(held(&buffer, 3), (7, 12), "one that was being written");
        buffer[BLOCK_BYTES - 1] ^= 1;
        assert_eq!(held(&buffer, 3), (0, 12));
    }

    /// All writes up to the first that is missing are kept, whatever came after it.
    #[test]
    fn the_first_missing_write_is_found() {
        const BLOCKS: usize = 8;
        let mut held = vec![0; BLOCKS];
        let mut schedule = Schedule::START;
        for _ in 0..100 {
            let (block, version) = schedule.next(BLOCKS);
            held[block] = version;
        }
        let kept = |held: &[u64]| {
            let mut schedule = Schedule::START;
            schedule.skip_kept(held);
            schedule.version
        };
        assert_eq!(kept(&held), 100);
        let lost = held.iter().position(|version| *version == 100).unwrap();
        held[lost] = 1;
        assert!(kept(&held) < 100, "its last write is lost");
        assert_eq!(kept(&[0; BLOCKS]), 0);
    }

    /// A lost flushed write is reported, and the next boot continues before the gap.
    #[test]
    fn next_boot_finds_the_persisted_writes() {
        let path = std::env::temp_dir().join(format!("drover-guest-disk-{}", std::process::id()));
        let open =
            || File::options().read(true).write(true).create(true).truncate(false).open(&path);
        let file = open().unwrap();
        file.set_len(64 * BLOCK_BYTES as u64).unwrap();
        let mut disk = Disk::new(file).unwrap();
        assert_eq!(disk.scan_persisted_writes().unwrap(), 0);
        for _ in 0..40 {
            let (block, version) = disk.schedule.next(disk.versions.len());
            disk.write(block, version).unwrap();
        }
        let mut later = Disk::new(open().unwrap()).unwrap();
        assert_eq!(later.scan_persisted_writes().unwrap(), 40);
        assert_eq!(later.versions, disk.versions);
        let newest = disk.versions.iter().position(|version| *version == 40).unwrap();
        fill(later.buffer, newest, 1);
        later.file.write_all_at(later.buffer, later.offset(newest)).unwrap();
        assert_eq!(disk.check_all().1, 1, "the running guest notices it too");
        assert!(Disk::new(open().unwrap()).unwrap().scan_persisted_writes().unwrap() < 40);
        std::fs::remove_file(&path).unwrap();
    }
}
