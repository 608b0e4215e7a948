//! The disks of a destination: they are filled while the guest runs at the source, and durable
//! before READY.

use std::io;
use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::{Mutex, MutexGuard, RwLock};

use super::super::wire::{DATA_BYTES_MAX, Extent};
use super::super::{MigrationError, parallel};
use crate::migratable::{MigratableDisk, MigratableVm};
use crate::virtio::blk::tracker::{BLOCK_BYTES, BlockSet};
use crate::virtio::blk::{DirectIo, Volume};

/// Maximum number of unsynced bytes in the page cache. Syncs must be short because the source waits
/// for them, including during the downtime.
const UNSYNCED_BYTES_MAX: u64 = 32 << 20;
/// Writeback of a range of at least this length starts at once. Shorter ones wait for the sync.
const WRITEBACK_BYTES_MIN: u64 = 64 << 10;
/// Ranges of at least this length are written with direct I/O. Shorter ones go through the page
/// cache, which merges them.
const DIRECT_IO_BYTES_MIN: usize = 256 << 10;

/// The destination's disks, written by the threads of all connections.
#[derive(Default)]
pub(super) struct DestinationDisks {
    /// By the disk's index in the shape; `None` for disks that both hosts share.
    targets: RwLock<Vec<Option<ReceivedDisk>>>,
    /// Bytes in the page cache, and 1 for each other write.
    unsynced: AtomicU64,
    /// Held during a sync.
    syncing: Mutex<()>,
}

/// A disk that is being received.
pub(super) struct ReceivedDisk {
    pub(super) volume: Volume,
    /// Free descriptors for direct I/O, at most one for each connection.
    direct_io: Mutex<Vec<DirectIo>>,
    /// The ascending ranges in which the volume may have had data at first, if they are known.
    inherited: RwLock<Option<Vec<Range<u64>>>>,
    /// The blocks written since. All others read as zeros.
    written: Mutex<BlockSet>,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock()
}

impl ReceivedDisk {
    /// The first range at or after `offset` in which the volume may have had data at first.
    pub(super) fn next_inherited(&self, offset: u64) -> Option<Range<u64>> {
        match &*self.inherited.read() {
            Some(ranges) => ranges.get(ranges.partition_point(|it| it.end <= offset)).cloned(),
            None => {
                let found = self.volume.next_data(offset).unwrap_or(Some((offset, u64::MAX)));
                found.map(|(start, end)| start..end)
            }
        }
    }

    /// Returns the number of bytes that may be in the page cache.
    fn write(&self, bytes: &[u8], offset: u64) -> io::Result<u64> {
        let length = bytes.len() as u64;
        // Whole blocks need no masks.
        let start = offset / BLOCK_BYTES * BLOCK_BYTES;
        lock(&self.written).insert(start, (offset + length).next_multiple_of(BLOCK_BYTES) - start);
        if bytes.len() >= DIRECT_IO_BYTES_MIN && self.write_direct(bytes, offset)? {
            return Ok(0);
        }
        self.volume.write_at(bytes, offset)?;
        if length >= WRITEBACK_BYTES_MIN {
            self.volume.start_writeback(offset, length);
        }
        Ok(length)
    }

    /// Returns false when direct I/O is not possible.
    fn write_direct(&self, bytes: &[u8], offset: u64) -> io::Result<bool> {
        let spare = lock(&self.direct_io).pop();
        let Some(mut direct_io) =
            spare.or_else(|| DirectIo::open(&self.volume, true, DATA_BYTES_MAX))
        else {
            return Ok(false);
        };
        let is_written = direct_io.write(bytes, offset);
        lock(&self.direct_io).push(direct_io);
        is_written
    }

    /// Zeroes a range. No other thread writes it concurrently, because a round sends each block
    /// only once.
    fn clear(&self, offset: u64, bytes: u64) -> io::Result<()> {
        let Some(inherited) = &*self.inherited.read() else {
            return self.volume.clear(offset, bytes);
        };
        let (mut at, end) = (offset / BLOCK_BYTES * BLOCK_BYTES, offset + bytes);
        let first = inherited.partition_point(|range| range.end <= offset);
        for range in inherited[first..].iter().take_while(|range| range.start < end) {
            let start = range.start.max(offset);
            self.volume.clear(start, range.end.min(end) - start)?;
        }
        let next = |at| lock(&self.written).next_run(at).filter(|(start, _)| *start < end);
        while let Some((start, stop)) = next(at) {
            let (start, stop) = (start.max(offset), stop.min(end));
            self.volume.clear(start, stop - start)?;
            at = stop.next_multiple_of(BLOCK_BYTES);
        }
        Ok(())
    }
}

impl DestinationDisks {
    /// Prepares the disks to be filled; returns which of them read as zeros. Those whose serial
    /// numbers are in `based` keep their content.
    pub(super) fn prepare(
        disks: &[MigratableDisk],
        based: &[String],
    ) -> Result<(Self, Vec<bool>), MigrationError> {
        let (mut targets, mut zeroed) = (Vec::new(), Vec::new());
        for (index, disk) in disks.iter().enumerate() {
            if disk.shared {
                targets.push(None);
                zeroed.push(false);
                continue;
            }
            let target = disk.volume.writable_handle();
            let target = target.map_err(|source| MigrationError::Volume { disk: index, source })?;
            let is_zero = disk.zeroed || (!based.contains(&disk.serial) && target.make_empty());
            zeroed.push(is_zero);
            let inherited = RwLock::new(is_zero.then(Vec::new));
            let written = Mutex::new(BlockSet::none(target.bytes()));
            let direct_io = Mutex::default();
            targets.push(Some(ReceivedDisk { volume: target, direct_io, inherited, written }));
        }
        let targets = RwLock::new(targets);
        // 1, so that the first sync also makes the emptied files durable.
        Ok((Self { targets, unsynced: AtomicU64::new(1), ..Self::default() }, zeroed))
    }

    /// Records the ranges in which a disk's base has data.
    pub(super) fn set_inherited(&self, disk: usize, ranges: Vec<Range<u64>>) {
        if let Some(Some(target)) = self.targets.read().get(disk) {
            target.inherited.write().get_or_insert(ranges);
        }
    }

    /// Calls `look` with a disk; `None` if it is not being copied.
    pub(super) fn with<T>(&self, disk: u32, look: impl FnOnce(&ReceivedDisk) -> T) -> Option<T> {
        self.targets.read().get(disk as usize)?.as_ref().map(look)
    }

    /// Writes the extents of a message. `data` is the concatenated content of the non-zero extents.
    pub(super) fn write(&self, extents: &[Extent], mut data: &[u8]) -> Result<(), MigrationError> {
        let targets = self.targets.read();
        let mut writes = Vec::with_capacity(extents.len());
        for extent in extents {
            let index = extent.disk as usize;
            let target = targets.get(index).and_then(Option::as_ref);
            let end = extent.offset + extent.bytes;
            let Some(target) = target.filter(|target| end <= target.volume.bytes()) else {
                let what = format!("{extent:?} is outside the disks being copied");
                return Err(MigrationError::Protocol(what));
            };
            let (now, later) = data.split_at(if extent.zero { 0 } else { extent.bytes as usize });
            data = later;
            writes.push((target, extent, now));
        }
        parallel::try_each(writes, |(target, extent, data)| {
            let written = match extent.zero {
                true => target.clear(extent.offset, extent.bytes).map(|()| 0),
                false => target.write(data, extent.offset),
            };
            let count = |cached: u64| {
                self.unsynced.fetch_add(cached.max(1), Ordering::SeqCst);
            };
            written
                .map(count)
                .map_err(MigrationError::disk(extent.disk as usize, "writing the volume"))
        })?;
        drop(targets);
        if self.unsynced.load(Ordering::SeqCst) >= UNSYNCED_BYTES_MAX {
            self.sync()
        } else {
            Ok(())
        }
    }

    /// Makes all data durable that any thread wrote before this call.
    pub(super) fn sync(&self) -> Result<(), MigrationError> {
        // Wait for any sync in progress, because it may cover this thread's data.
        let _syncing = lock(&self.syncing);
        if self.unsynced.swap(0, Ordering::SeqCst) == 0 {
            return Ok(());
        }
        let targets = self.targets.read();
        for (index, target) in targets.iter().enumerate() {
            let Some(target) = target else { continue };
            target.volume.sync().map_err(MigrationError::disk(index, "syncing the volume"))?;
        }
        Ok(())
    }

    /// Closes the handles through which the disks were filled.
    pub(super) fn close(&self) {
        self.targets.write().clear();
    }
}

/// Opens and locks the shared disks, which the source has closed.
pub(super) fn lock_shared(vm: &dyn MigratableVm) -> Result<(), MigrationError> {
    for (index, disk) in vm.disks().iter().enumerate() {
        let opened = disk.volume.reopen();
        opened.map_err(|source| MigrationError::Volume { disk: index, source })?;
    }
    Ok(())
}
