//! Disk pre-copy: selects the blocks to send in each round and packs them into DISK messages. A
//! [disk copy](crate::disk_copy) writes the same batches to a file.

use std::io;
use std::ops::Range;

use drover_copy::digest;

use super::parallel;
use super::wire::{EXTENTS_MAX, Extent};
use crate::virtio::blk::tracker::{BLOCK_BYTES, BlockSet};
use crate::virtio::blk::{DirectIo, Volume, is_zero};

/// Maximum length of one range of data.
const READ_BYTES: u64 = 512 << 10;
/// Maximum bytes read for one message, including zeros. The source checks for cancellation between
/// messages.
const BATCH_READ_BYTES_MAX: u64 = 4 << 20;
/// Length of the first pass's reads. The kernel splits a direct read of this size into requests
/// that the disk executes in parallel. A disk at 1 MB/s still completes it within the idle timeout.
const READ_AHEAD_BYTES: usize = 4 << 20;
/// Maximum hole size per message, because the destination may have to read and zero the range.
const HOLE_BYTES_MAX: u64 = 32 << 20;
/// Granularity of zero detection when zeros can be skipped.
const ZERO_SCAN_BYTES: usize = 4096;
/// Maximum number of extents that one read can add.
const EXTENTS_PER_READ: usize = READ_BYTES as usize / ZERO_SCAN_BYTES;

/// The content of one DISK message, whose data are in a buffer.
#[derive(Debug, Default)]
pub(crate) struct BlockBatch {
    pub(crate) extents: Vec<Extent>,
    /// The extents' ranges in the buffer, in their order.
    pub(crate) data: Vec<Range<usize>>,
    pub(crate) data_bytes: usize,
    /// Number of zero bytes, whether or not the message includes them.
    pub(crate) zero_bytes: u64,
    /// Bytes that were read.
    pub(crate) read_bytes: u64,
    /// Total size of the holes included in the message.
    hole_bytes: u64,
    /// It is from a first pass, and the destination may have data in its range.
    pub(crate) may_have_base: bool,
}

impl BlockBatch {
    /// Adds an extent, merging it with the last one if they are adjacent.
    fn push(&mut self, extent: Extent) {
        match self.extents.last_mut() {
            Some(last)
                if (last.disk, last.zero) == (extent.disk, extent.zero)
                    && last.offset + last.bytes == extent.offset =>
            {
                last.bytes += extent.bytes;
            }
            _ => self.extents.push(extent),
        }
    }

    /// Adds the bytes that were read from `offset` into this range of the buffer.
    fn push_read(
        &mut self,
        disk: u32,
        offset: u64,
        read: Range<usize>,
        skip_zeros: bool,
        is_zero: impl Fn(Range<usize>) -> bool,
    ) {
        let granule = if skip_zeros { ZERO_SCAN_BYTES } else { BLOCK_BYTES as usize };
        self.read_bytes += read.len() as u64;
        for from in read.clone().step_by(granule) {
            let data = from..read.end.min(from + granule);
            let (bytes, zero) = (data.len() as u64, is_zero(data.clone()));
            if !(zero && skip_zeros) {
                self.push(Extent {
                    disk,
                    offset: offset + (from - read.start) as u64,
                    bytes,
                    zero,
                });
            }
            if zero {
                self.zero_bytes += bytes;
            } else {
                self.push_data(data);
            }
        }
    }

    fn push_data(&mut self, data: Range<usize>) {
        self.data_bytes += data.len();
        match self.data.last_mut() {
            Some(last) if last.end == data.start => last.end = data.end,
            _ => self.data.push(data),
        }
    }

    fn is_full(&self) -> bool {
        // A comparison may split extents.
        let margin = if self.may_have_base { 2 * EXTENTS_PER_READ } else { EXTENTS_PER_READ };
        self.extents.len() + margin > EXTENTS_MAX
            || self.read_bytes >= BATCH_READ_BYTES_MAX
            || self.hole_bytes >= HOLE_BYTES_MAX
    }

    /// Each extent with its range in the buffer, which is empty if the extent is zero. Extents that
    /// were read one after the other are adjacent in the buffer.
    pub(crate) fn located(&self) -> impl Iterator<Item = (Extent, Range<usize>)> {
        let (mut ranges, mut rest) = (self.data.iter().cloned(), 0..0);
        self.extents.iter().map(move |extent| {
            let length = if extent.zero { 0 } else { extent.bytes as usize };
            if rest.len() < length {
                rest = ranges.next().unwrap_or_default();
            }
            rest.start += length;
            (*extent, rest.start - length..rest.start)
        })
    }

    /// The batch without the blocks that are `equal`, which has an entry for each block of data.
    pub(crate) fn without(&self, equal: &[bool]) -> Self {
        let (mut rest, mut equal) = (Self::default(), equal.iter());
        for (extent, data) in self.located() {
            if extent.zero {
                rest.push(extent);
            }
            for start in data.clone().step_by(digest::BLOCK_BYTES) {
                if equal.next() != Some(&true) {
                    let block = start..data.end.min(start + digest::BLOCK_BYTES);
                    let offset = extent.offset + (start - data.start) as u64;
                    rest.push(Extent { offset, bytes: block.len() as u64, ..extent });
                    rest.push_data(block);
                }
            }
        }
        rest
    }

    /// The number of disk bytes that the message covers.
    pub(crate) fn disk_bytes(&self) -> u64 {
        self.extents.iter().map(|extent| extent.bytes).sum()
    }
}

/// The blocks that a round sends.
#[derive(Debug)]
enum PassScope {
    /// All of the disk. Zeros are left out up to `blank_until`, where the destination has them too.
    All { blank_until: u64 },
    /// These blocks, which were written since the last pass.
    Blocks { blocks: BlockSet, left: u64 },
}

/// One pass over one disk.
#[derive(Debug)]
pub(crate) struct DiskPass<'a> {
    volume: &'a Volume,
    disk: u32,
    scope: PassScope,
    at: u64,
    /// End of the allocated range that contains `at`, if known.
    data_end: u64,
    /// The tracker's marks are cleared up to here, so the pass must read that far.
    unmarked_end: u64,
    clears_marks: bool,
    /// The allocated ranges of a thin volume, which cannot report its holes itself.
    allocation: Option<Vec<Range<u64>>>,
    /// Direct I/O for the first pass.
    direct_io: Option<DirectIo>,
    /// Set until the first read, so that only one disk at a time has a read-ahead buffer.
    opens_direct_io: bool,
}

/// The offset and length of a data range or a hole.
enum DiskRange {
    Data(u64, u64),
    Hole(u64, u64),
}

impl<'a> DiskPass<'a> {
    /// The first pass, over all allocated blocks.
    pub(crate) fn all(volume: &'a Volume, disk: u32, zeroed: bool) -> Self {
        let blank_until = if zeroed { u64::MAX } else { 0 };
        Self { opens_direct_io: true, ..Self::new(volume, disk, PassScope::All { blank_until }) }
    }

    /// Makes a first pass clear the marks of the writes that it reads. A disk copy must not, because it
    /// recognises a write after its pause by the mark.
    pub(crate) fn clearing_marks(self) -> Self {
        Self { clears_marks: true, ..self }
    }

    /// A later pass, over these blocks.
    pub(crate) fn blocks(volume: &'a Volume, disk: u32, blocks: BlockSet) -> Self {
        Self::new(volume, disk, PassScope::Blocks { left: blocks.bytes(), blocks })
    }

    fn new(volume: &'a Volume, disk: u32, scope: PassScope) -> Self {
        let (allocation, direct_io) = (None, None);
        Self {
            volume,
            disk,
            scope,
            at: 0,
            data_end: 0,
            unmarked_end: 0,
            clears_marks: false,
            allocation,
            direct_io,
            opens_direct_io: false,
        }
    }

    /// Makes the rest of a first pass treat all but these ascending ranges as holes.
    pub(crate) fn set_allocation(&mut self, ranges: Vec<Range<u64>>) {
        (self.allocation, self.data_end) = (Some(ranges), self.unmarked_end);
    }

    /// Tells a first pass that the destination reads as zeros from its position up to `offset`.
    pub(crate) fn set_blank_until(&mut self, offset: u64) {
        if let PassScope::All { blank_until } = &mut self.scope {
            *blank_until = (*blank_until).max(offset / BLOCK_BYTES * BLOCK_BYTES);
        }
    }

    /// The offset that the pass has reached.
    pub(crate) fn position(&self) -> u64 {
        self.at
    }

    /// The next range that may hold data, as `(start, end)`.
    fn next_data(&self) -> io::Result<Option<(u64, u64)>> {
        let Some(ranges) = &self.allocation else { return self.volume.next_data(self.at) };
        let (next, end) = (ranges.partition_point(|r| r.end <= self.at), self.volume.bytes());
        Ok(ranges.get(next).map(|range| (range.start.max(self.at).min(end), range.end.min(end))))
    }

    /// The disk's index in the shape.
    pub(crate) fn disk(&self) -> u32 {
        self.disk
    }

    /// Bytes that are left in the pass.
    pub(crate) fn left(&self) -> u64 {
        match &self.scope {
            PassScope::All { .. } => self.volume.bytes().saturating_sub(self.at),
            PassScope::Blocks { left, .. } => *left,
        }
    }

    /// The next range of the first pass that ends by `limit`. Data has at most `read_max` bytes, and a
    /// hole `hole_max`.
    fn next_range(
        &mut self,
        limit: u64,
        [read_max, hole_max]: [u64; 2],
    ) -> io::Result<Option<DiskRange>> {
        let end = self.volume.bytes();
        // Look up each allocated range only once, because a filesystem may scan all of it
        // to find its end. Parts discarded in the meantime read as zeros.
        let hole_end = if self.at < self.data_end {
            self.at
        } else {
            let data = self.next_data()?;
            let (start, stop) = data.unwrap_or((end, end));
            self.data_end = stop;
            start
        };
        let (piece, at) = match hole_end {
            _ if self.at >= end.min(limit) => return Ok(None),
            start if start == self.at => {
                let stop = self.data_end.min(start + read_max).min(limit);
                (DiskRange::Data(start, stop - start), stop)
            }
            start => {
                let stop = start.min(self.at.saturating_add(hole_max)).min(limit);
                // The rest of the hole is looked up again.
                self.data_end = stop;
                (DiskRange::Hole(self.at, stop - self.at), stop)
            }
        };
        self.at = at;
        Ok(Some(piece))
    }

    /// Reads into the buffer. Returns false, and leaves the buffer as it is, when all bytes are
    /// zero.
    fn read(&mut self, offset: u64, buffer: &mut [u8]) -> io::Result<bool> {
        if std::mem::take(&mut self.opens_direct_io) {
            self.direct_io = DirectIo::open(self.volume, false, READ_AHEAD_BYTES);
        }
        if offset + buffer.len() as u64 > self.unmarked_end {
            // The read below sees all earlier writes, which then need not be sent again.
            self.unmarked_end = self.data_end.min(offset + READ_AHEAD_BYTES as u64);
            if self.clears_marks {
                self.volume.tracker().unmark(offset..self.unmarked_end);
            }
        }
        if let Some(direct_io) = &mut self.direct_io
            && let Some(read) = direct_io.read_ahead(offset, buffer.len(), self.unmarked_end)?
        {
            let is_data = !is_zero(read);
            if is_data {
                buffer.copy_from_slice(read);
            }
            return Ok(is_data);
        }
        self.volume.read_at(buffer, offset)?;
        Ok(true)
    }

    /// The next message, whose data are in the buffer; `None` at the end of the pass.
    pub(crate) fn next(&mut self, buffer: &mut [u8]) -> io::Result<Option<BlockBatch>> {
        let (blocks, left) = match &mut self.scope {
            &mut PassScope::All { blank_until } => return self.next_allocated(buffer, blank_until),
            PassScope::Blocks { blocks, left } => (blocks, left),
        };
        let (end, mut used) = (self.volume.bytes(), 0);
        // Each read's offset in the volume, and its range in the buffer.
        let mut reads: Vec<(u64, Range<usize>)> = Vec::new();
        for range in blocks.ranges(self.at).take_while(|it| it.start < end).take(EXTENTS_MAX) {
            let data = used..used + (range.end.min(end) - range.start) as usize;
            if data.end > buffer.len() {
                break;
            }
            (used, *left) = (data.end, *left - (range.end - range.start));
            match reads.last_mut() {
                Some(last) if self.at == range.start => last.1.end = data.end,
                _ => reads.push((range.start, data)),
            }
            self.at = range.end;
        }
        let mut rest = &mut *buffer;
        let parts =
            reads.iter().map_while(|(at, data)| Some((*at, rest.split_off_mut(..data.len())?)));
        parallel::try_each(parts.collect(), |(at, part)| self.volume.read_at(part, at))?;
        let mut batch = BlockBatch::default();
        for (offset, data) in reads {
            batch.push_read(self.disk, offset, data, false, |part| is_zero(&buffer[part]));
        }
        Ok((used > 0).then_some(batch))
    }

    fn next_allocated(
        &mut self,
        buffer: &mut [u8],
        blank_until: u64,
    ) -> io::Result<Option<BlockBatch>> {
        let skip_zeros = self.at < blank_until;
        let (limit, hole_max) =
            if skip_zeros { (blank_until, u64::MAX) } else { (u64::MAX, HOLE_BYTES_MAX) };
        let mut batch = BlockBatch { may_have_base: !skip_zeros, ..BlockBatch::default() };
        let (mut used, mut seen) = (0, false);
        while !batch.is_full() {
            let free_bytes = (buffer.len() - used) as u64;
            if free_bytes < BLOCK_BYTES {
                break;
            }
            let lengths = [free_bytes.min(READ_BYTES), hole_max];
            let Some(piece) = self.next_range(limit, lengths)? else { break };
            seen = true;
            let (offset, bytes) = match piece {
                DiskRange::Data(offset, bytes) => (offset, bytes),
                DiskRange::Hole(offset, bytes) => {
                    batch.zero_bytes += bytes;
                    if !skip_zeros {
                        batch.hole_bytes += bytes;
                        batch.push(Extent { disk: self.disk, offset, bytes, zero: true });
                    }
                    continue;
                }
            };
            let end = used + bytes as usize;
            let is_hole = !self.read(offset, &mut buffer[used..end])?;
            let before = batch.data_bytes;
            batch.push_read(self.disk, offset, used..end, skip_zeros, |part| {
                is_hole || is_zero(&buffer[part])
            });
            if batch.data_bytes > before {
                used = end;
            }
        }
        Ok(seen.then_some(batch))
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::FileExt;

    use proptest::prelude::*;
    use tempfile::NamedTempFile;

    use super::*;
    use crate::migration::wire::DATA_BYTES_MAX;

    /// Applies a pass to a model of the destination; returns the number of messages and the bytes
    /// of their data.
    fn send(mut pass: DiskPass<'_>, there: &mut [u8]) -> (usize, usize) {
        let mut buffer = vec![0xee; DATA_BYTES_MAX];
        let (mut messages, mut sent, mut left) = (0, 0, pass.left());
        while let Some(batch) = pass.next(&mut buffer).unwrap() {
            assert!(batch.extents.len() <= EXTENTS_MAX && batch.data_bytes <= DATA_BYTES_MAX);
            assert!(pass.left() < left, "no progress");
            left = pass.left();
            let data: Vec<u8> =
                batch.data.iter().flat_map(|r| &buffer[r.clone()]).copied().collect();
            assert_eq!(data.len(), batch.data_bytes);
            let mut data = &data[..];
            for extent in &batch.extents {
                let range = extent.offset as usize..(extent.offset + extent.bytes) as usize;
                if extent.zero {
                    there[range].fill(0);
                } else {
                    let (now, later) = data.split_at(range.len());
                    there[range].copy_from_slice(now);
                    data = later;
                }
            }
            assert!(data.is_empty());
            (messages, sent) = (messages + 1, sent + batch.data_bytes);
        }
        (messages, sent)
    }

    const BYTES: usize = (3 << 20) + 512;

    fn volume(content: &[(u64, &[u8])]) -> (NamedTempFile, Volume) {
        let file = NamedTempFile::new().unwrap();
        file.as_file().set_len(BYTES as u64).unwrap();
        for (at, bytes) in content {
            file.as_file().write_all_at(bytes, *at).unwrap();
        }
        let volume = Volume::open(file.path(), false).unwrap();
        (file, volume)
    }

    fn content(volume: &Volume) -> Vec<u8> {
        let mut all = vec![0; BYTES];
        volume.read_at(&mut all, 0).unwrap();
        all
    }

    #[test]
    fn holes_and_zeros_are_not_sent() {
        let zeros = vec![0; 256 << 10];
        let (_file, volume) =
            volume(&[(8192, &[5; 512]), (1 << 20, &zeros), ((2 << 20) + 100, &[6; 8000])]);
        let mut there = vec![0; BYTES];
        let (messages, sent) = send(DiskPass::all(&volume, 0, true), &mut there);
        assert_eq!(there, content(&volume));
        assert_eq!((messages, sent), (1, 3 * 4096));
        // A destination with unknown content also receives the zero extents.
        let mut there = vec![9; BYTES];
        send(DiskPass::all(&volume, 0, false), &mut there);
        assert_eq!(there, content(&volume));
    }

    #[test]
    fn a_zeroed_block_is_sent_as_an_extent_of_zeros() {
        let (_file, volume) = volume(&[(0, &[1; 512]), (BYTES as u64 - 512, &[2; 512])]);
        let mut there = vec![9; BYTES];
        let mut blocks = BlockSet::none(volume.bytes());
        blocks.insert(0, 1);
        blocks.insert(5 * BLOCK_BYTES, 2 * BLOCK_BYTES);
        blocks.insert(BYTES as u64 - 1, 1);
        let pass = DiskPass::blocks(&volume, 0, blocks);
        assert_eq!(pass.left(), 2 * BLOCK_BYTES + 2 * 4096);
        let (messages, sent) = send(pass, &mut there);
        assert_eq!((messages, sent), (1, 4096 + 512));
        assert_eq!(there.iter().filter(|byte| **byte == 0).count(), (2 << 16) + 4096 - 512);
        assert_eq!(there[BYTES - 512..], [2; 512]);
    }

    /// The volume is full of data, so that every read outside the allocation shows in the copy.
    #[test]
    fn only_the_allocation_is_read_and_later_passes_ignore_it() {
        let (_file, volume) = volume(&[(0, &vec![1; BYTES])]);
        let ranges = [65_536..(1 << 20) + 65_536, 3 << 20..4 << 20, 8 << 20..9 << 20];
        let expected = |at: usize| u8::from(ranges.iter().any(|r| r.contains(&(at as u64))));
        for zeroed in [true, false] {
            let mut there = vec![if zeroed { 0 } else { 7 }; BYTES];
            let mut pass = DiskPass::all(&volume, 0, zeroed);
            pass.set_allocation(ranges.to_vec());
            send(pass, &mut there);
            assert!(there.iter().enumerate().all(|(at, byte)| *byte == expected(at)));
            let mut written = BlockSet::none(volume.bytes());
            written.insert(0, 1);
            let mut pass = DiskPass::blocks(&volume, 0, written);
            pass.set_allocation(ranges.to_vec());
            send(pass, &mut there);
            assert_eq!(there[0], 1);
        }
    }

    proptest! {
        /// For any pattern of writes, the first pass makes a copy and later passes update it.
        #[test]
        fn passes_make_a_copy(
            writes in prop::collection::vec((0u64..700, 1usize..40, 0u8..3), 0..30),
            later in prop::collection::vec((0u64..700, 1usize..20, 0u8..3), 0..40),
            zeroed in any::<bool>(),
        ) {
            let (file, volume) = volume(&[]);
            let write = |(page, pages, value): (u64, usize, u8)| {
                let bytes = (pages * 4096).min(BYTES - page as usize * 4096);
                file.as_file().write_all_at(&vec![value; bytes], page * 4096).unwrap();
                (page * 4096, bytes as u64)
            };
            for one in writes {
                write(one);
            }
            let mut there = vec![if zeroed { 0 } else { 7 }; BYTES];
            send(DiskPass::all(&volume, 0, zeroed), &mut there);
            prop_assert_eq!(&there, &content(&volume));
            let mut blocks = BlockSet::none(volume.bytes());
            for (offset, bytes) in later.into_iter().map(write) {
                blocks.insert(offset, bytes);
            }
            send(DiskPass::blocks(&volume, 0, blocks), &mut there);
            prop_assert_eq!(&there, &content(&volume));
        }
    }
}
