//! Records which blocks of a volume are written during a live migration or a disk copy, and have to
//! be copied again.
//!
//! A write marks its blocks twice, when it begins and when it has completed:
//!
//! ```text
//!   begin ── the volume is being written ── end
//!     │ mark                                 │ mark
//!         ▲ migration takes the marks and reads the block: it may contain part of the write
//! ```
//!
//! If a migration reads a block while it is written, the second mark causes it to be sent again. So
//! when no write is in flight, each block whose mark was taken is either correct in the copy or
//! marked again.
//!
//! The tracker also counts the *backlog*: the bytes that must be read to copy the marked blocks. A
//! disk copy or a migration limits it, and the device then holds back the guest's writes.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use parking_lot::{Mutex, MutexGuard};

use super::requests::Span;
use crate::bitmap::{self, WORD_BITS};

/// The unit of tracking, bytes.
pub const BLOCK_BYTES: u64 = 64 << 10;
/// The unit in which a set remembers the written parts of a block.
const PART_BYTES: u64 = 4096;
/// The mask of a block all of whose parts are written.
const WHOLE: u16 = u16::MAX;
/// The most words whose blocks have masks: 512 GiB of a volume in 20 MiB. Further blocks count as a
/// whole.
const MASKED_WORDS_MAX: usize = 1 << 17;
/// A limit lapses unless it is renewed within this time, so that a stalled copy blocks no guest.
const LIMIT_LIFETIME: Duration = Duration::from_secs(5);

/// A set of blocks of a volume, as a bitmap.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct BlockSet {
    words: Vec<u64>,
    /// The added parts of each block, by the index of its word. Without an entry, blocks are whole.
    masks: BTreeMap<u64, Box<[u16; WORD_BITS as usize]>>,
}

impl BlockSet {
    /// The empty set, for a volume of this length.
    pub fn none(volume_bytes: u64) -> Self {
        let words = volume_bytes.div_ceil(BLOCK_BYTES).div_ceil(WORD_BITS);
        Self { words: vec![0; words as usize], masks: BTreeMap::new() }
    }

    /// Adds the parts that a range touches, and returns the length of the new ones. The set grows
    /// when the volume has grown.
    pub fn insert(&mut self, offset: u64, bytes: u64) -> u64 {
        if bytes == 0 {
            return 0;
        }
        const PARTS: u64 = BLOCK_BYTES / PART_BYTES;
        let (mut at, end) = (offset / PART_BYTES, (offset + bytes).div_ceil(PART_BYTES));
        let words = end.div_ceil(PARTS * WORD_BITS) as usize;
        if self.words.len() < words {
            self.words.resize(words, 0);
        }
        let mut added = 0;
        while at < end {
            let block = at / PARTS;
            let (index, next) = (block / WORD_BITS, end.min((block + 1) * PARTS));
            // A discard may cover terabytes.
            if at.is_multiple_of(PARTS * WORD_BITS) && end - at >= PARTS * WORD_BITS {
                added += WORD_BITS * BLOCK_BYTES - self.word_bytes(index);
                self.masks.remove(&index);
                self.words[index as usize] = u64::MAX;
                at += PARTS * WORD_BITS;
                continue;
            }
            added += self.add_parts(block, WHOLE >> (PARTS - (next - at)) << (at % PARTS));
            at = next;
        }
        added
    }

    /// Adds parts of a block, and returns the length of the new ones.
    fn add_parts(&mut self, block: u64, parts: u16) -> u64 {
        let (index, before) = (block / WORD_BITS, self.mask(block));
        let word = self.words[index as usize];
        if before | parts != WHOLE && self.masks.len() < MASKED_WORDS_MAX {
            let whole = |bit: usize| if word >> bit & 1 == 1 { WHOLE } else { 0 };
            self.masks.entry(index).or_insert_with(|| Box::new(std::array::from_fn(whole)));
        }
        if let Some(masks) = self.masks.get_mut(&index) {
            masks[(block % WORD_BITS) as usize] |= parts;
        }
        self.words[index as usize] |= 1 << (block % WORD_BITS);
        u64::from((self.mask(block) & !before).count_ones()) * PART_BYTES
    }

    /// The added parts of a block.
    fn mask(&self, block: u64) -> u16 {
        let (index, bit) = (block / WORD_BITS, block % WORD_BITS);
        match self.words.get(index as usize).is_some_and(|word| word >> bit & 1 == 1) {
            true => self.masks.get(&index).map_or(WHOLE, |masks| masks[bit as usize]),
            false => 0,
        }
    }

    /// Removes the blocks that lie entirely within a range, and returns the length of their parts.
    fn remove(&mut self, range: Range<u64>) -> u64 {
        let mut removed = 0;
        for block in range.start.div_ceil(BLOCK_BYTES)..range.end / BLOCK_BYTES {
            let (index, bit, parts) = (block / WORD_BITS, block % WORD_BITS, self.mask(block));
            if parts != 0 {
                removed += u64::from(parts.count_ones()) * PART_BYTES;
                self.words[index as usize] &= !(1 << bit);
                self.masks.entry(index).and_modify(|masks| masks[bit as usize] = 0);
            }
        }
        removed
    }

    /// Adds the blocks of another set.
    pub fn merge(&mut self, other: &Self) {
        if self.words.len() < other.words.len() {
            self.words.resize(other.words.len(), 0);
        }
        for (index, word) in bitmap::non_zero(&other.words) {
            if self.masks.contains_key(&index) || other.masks.contains_key(&index) {
                for block in bitmap::set_bits(index, word) {
                    self.add_parts(block, other.mask(block));
                }
            } else {
                self.words[index as usize] |= word;
            }
        }
    }

    fn word_bytes(&self, index: u64) -> u64 {
        match self.masks.get(&index) {
            Some(masks) => masks.iter().map(|it| u64::from(it.count_ones()) * PART_BYTES).sum(),
            None => u64::from(self.words[index as usize].count_ones()) * BLOCK_BYTES,
        }
    }

    /// The length of all [`ranges`](Self::ranges) together.
    pub fn bytes(&self) -> u64 {
        bitmap::non_zero(&self.words).map(|(index, _)| self.word_bytes(index)).sum()
    }

    /// The runs of added parts that begin at or after `offset`, each within one block. The last may
    /// reach beyond the volume's end.
    pub fn ranges(&self, offset: u64) -> impl Iterator<Item = Range<u64>> {
        let skipped = offset / BLOCK_BYTES / WORD_BITS;
        let words = bitmap::non_zero(self.words.get(skipped as usize..).unwrap_or_default());
        let blocks = words.flat_map(move |(index, word)| bitmap::set_bits(skipped + index, word));
        let runs = blocks.flat_map(|block| {
            let (mask, mut part) = ([u64::from(self.mask(block))], 0);
            let at = move |part: u64| block * BLOCK_BYTES + part * PART_BYTES;
            std::iter::from_fn(move || {
                let (first, end) = bitmap::next_run(&mask, part)?;
                part = end;
                Some(at(first)..at(end))
            })
        });
        runs.filter(move |run| run.start >= offset)
    }

    /// Whether the set is empty.
    pub fn is_empty(&self) -> bool {
        self.words.iter().all(|word| *word == 0)
    }

    /// The first run of whole blocks at or after `offset`, as `(start, end)` in bytes. `offset` must be a
    /// multiple of [`BLOCK_BYTES`].
    pub fn next_run(&self, offset: u64) -> Option<(u64, u64)> {
        let (first, end) = bitmap::next_run(&self.words, offset / BLOCK_BYTES)?;
        Some((first * BLOCK_BYTES, end * BLOCK_BYTES))
    }
}

/// The writes since the marks were last taken.
#[derive(Debug, Default)]
struct Writes {
    blocks: BlockSet,
    /// The deallocated blocks. They are kept apart, so that a later write adds to the backlog.
    holes: BlockSet,
    backlog: u64,
    /// The backlog at which writes are held back, and the time at which that limit lapses.
    limit: Option<(u64, Instant)>,
}

/// Records written blocks while a migration or a disk copy has switched it on.
#[derive(Debug, Default)]
pub struct WriteTracker {
    /// `None` while it is off.
    written: Mutex<Option<Writes>>,
    /// Spares the queues the lock while recording is off.
    is_on: AtomicBool,
}

impl WriteTracker {
    fn written(&self) -> MutexGuard<'_, Option<Writes>> {
        self.written.lock()
    }

    /// Switches recording on, with an empty set. The completion of writes in flight is recorded
    /// too.
    pub fn start(&self, volume_bytes: u64) {
        let blocks = BlockSet::none(volume_bytes);
        *self.written() = Some(Writes { blocks, ..Writes::default() });
        self.is_on.store(true, Ordering::SeqCst);
    }

    /// Switches recording off.
    pub fn stop(&self) {
        self.is_on.store(false, Ordering::SeqCst);
        *self.written() = None;
    }

    /// Whether recording is on.
    pub fn is_on(&self) -> bool {
        // Orders the load after a write that this thread has just copied into the page cache.
        std::sync::atomic::fence(Ordering::SeqCst);
        self.is_on.load(Ordering::SeqCst)
    }

    /// Returns the blocks written since the last call and clears them. Empty while it is off.
    pub fn take(&self, volume_bytes: u64) -> BlockSet {
        let none = BlockSet::none(volume_bytes);
        let Some(written) = &mut *self.written() else { return none };
        written.backlog = 0;
        let mut blocks = std::mem::replace(&mut written.blocks, none);
        blocks.merge(&std::mem::take(&mut written.holes));
        blocks
    }

    /// Clears the marks of writes within a range that is about to be read.
    pub(crate) fn unmark(&self, range: Range<u64>) {
        if let Some(written) = &mut *self.written() {
            written.backlog -= written.blocks.remove(range);
        }
    }

    /// The bytes that must be read to copy the marked blocks. It is 0 only if none is marked.
    pub(crate) fn backlog(&self) -> u64 {
        self.written().as_ref().map_or(0, |written| written.backlog)
    }

    /// Holds back the guest's writes whenever the backlog is at least `bytes`.
    pub(crate) fn limit_backlog(&self, bytes: u64, now: Instant) {
        if let Some(written) = &mut *self.written() {
            written.limit = Some((bytes, now + LIMIT_LIFETIME));
        }
    }

    /// Whether the guest's next write must wait.
    pub fn is_at_limit(&self, now: Instant) -> bool {
        self.is_on()
            && self.written().as_ref().is_some_and(|written| {
                written.limit.is_some_and(|(bytes, until)| written.backlog >= bytes && now < until)
            })
    }

    /// Marks a range: a write to it begins or has completed.
    pub fn mark(&self, offset: u64, bytes: u64) {
        self.mark_all(&[Span { offset, bytes, unmap: false }]);
    }

    /// Marks a range that is deallocated, as the device does for a discard.
    #[cfg(test)]
    pub(crate) fn mark_hole(&self, offset: u64, bytes: u64) {
        self.mark_all(&[Span { offset, bytes, unmap: true }]);
    }

    pub(super) fn mark_all(&self, spans: &[Span]) {
        for span in spans.iter().filter(|_| self.is_on()) {
            let Some(written) = &mut *self.written() else { return };
            written.backlog += match span.unmap {
                // Of a hole, only the blocks at its two ends can hold data.
                true => written.holes.insert(span.offset, span.bytes).min(2 * BLOCK_BYTES),
                false => written.blocks.insert(span.offset, span.bytes),
            };
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn blocks(set: &BlockSet) -> Vec<u64> {
        let mut blocks = Vec::new();
        let mut at = 0;
        while let Some((start, end)) = set.next_run(at) {
            assert!(start >= at && end > start);
            blocks.extend(start / BLOCK_BYTES..end / BLOCK_BYTES);
            at = end;
        }
        blocks
    }

    proptest! {
        #[test]
        fn set_contains_exactly_the_touched_parts(
            spans in prop::collection::vec((0u64..16 * BLOCK_BYTES, 0u64..160 * BLOCK_BYTES, 0..14), 0..20),
            removed in (0u64..90, 0u64..20),
        ) {
            let mut sets = [BlockSet::none(60 * BLOCK_BYTES + 512), BlockSet::default()];
            let (mut model, mut added) = (std::collections::BTreeSet::new(), [0; 2]);
            for (index, (offset, bytes, shift)) in spans.into_iter().enumerate() {
                let (offset, bytes) = (56 * BLOCK_BYTES + offset, bytes >> shift);
                added[index % 2] += sets[index % 2].insert(offset, bytes);
                let touched = offset..offset + bytes;
                model.extend(touched.clone().step_by(4096).chain(touched.last()).map(|at| at / PART_BYTES));
            }
            prop_assert_eq!(added, [sets[0].bytes(), sets[1].bytes()]);
            let [mut set, other] = sets;
            set.merge(&other);
            let removed = removed.0 * BLOCK_BYTES..(removed.0 + removed.1) * BLOCK_BYTES;
            set.remove(removed.start.saturating_sub(512)..removed.end + 512);
            model.retain(|part| !removed.contains(&(part * PART_BYTES)));
            prop_assert_eq!(set.bytes(), model.len() as u64 * PART_BYTES);
            prop_assert_eq!(set.is_empty(), model.is_empty());
            let parts = set.ranges(0).flat_map(|run| run.start / PART_BYTES..run.end / PART_BYTES);
            prop_assert!(parts.eq(model));
        }
    }

    #[test]
    fn blocks_beyond_the_limit_of_masks_count_as_a_whole() {
        let (mut set, count) = (BlockSet::default(), MASKED_WORDS_MAX as u64);
        for word in 0..count + 2 {
            set.insert(word * WORD_BITS * BLOCK_BYTES, 512);
        }
        assert_eq!(set.bytes(), count * PART_BYTES + 2 * BLOCK_BYTES);
    }

    /// One step of a model with a volume of one block: writes begin, reach the volume and complete,
    /// and a migration takes the marks and reads the block some time later.
    #[derive(Debug, Clone, Copy)]
    enum Step {
        Begin,
        Land(usize),
        End(usize),
        Take,
        Read,
    }

    fn step() -> impl Strategy<Value = Step> {
        prop_oneof![
            Just(Step::Begin),
            (0usize..4).prop_map(Step::Land),
            (0usize..4).prop_map(Step::End),
            Just(Step::Take),
            Just(Step::Read),
        ]
    }

    proptest! {
        /// However writes and reads of a block interleave: when no write is in flight, the copy
        /// equals the block, or the block is marked.
        #[test]
        fn no_write_is_missed(steps in prop::collection::vec(step(), 0..60)) {
            let tracker = WriteTracker::default();
            // The bulk pass: tracking is on, then the block is read.
            let (mut block, mut version) = (0u64, 0u64);
            // In-flight writes: the value, and whether it has reached the block.
            let mut in_flight: Vec<(u64, bool)> = vec![(u64::MAX, false)];
            tracker.start(BLOCK_BYTES);
            let mut copy = block;
            let mut to_read = false;
            for step in steps {
                match step {
                    Step::Begin => {
                        version += 1;
                        tracker.mark(512, 512);
                        in_flight.push((version, false));
                    }
                    Step::Land(index) => if let Some(write) = in_flight.get_mut(index) {
                        block = write.0;
                        write.1 = true;
                    },
                    Step::End(index) => if index < in_flight.len() {
                        let (value, landed) = in_flight.swap_remove(index);
                        if !landed {
                            block = value;
                        }
                        tracker.mark(512, 512);
                    },
                    Step::Take => to_read |= !tracker.take(BLOCK_BYTES).is_empty(),
                    Step::Read => if std::mem::take(&mut to_read) {
                        copy = block;
                    },
                }
            }
            // Pause: all in-flight writes complete, then the marks are taken one last time.
            for (value, landed) in in_flight {
                if !landed {
                    block = value;
                }
                tracker.mark(512, 512);
            }
            if to_read || !tracker.take(BLOCK_BYTES).is_empty() {
                copy = block;
            }
            prop_assert_eq!(copy, block);
        }
    }

    /// The same property with real threads and atomics in place of a file: writers run continuously
    /// while the reader copies marked blocks.
    #[test]
    fn concurrent_writes_are_not_missed() {
        use std::sync::atomic::{AtomicU64, Ordering::SeqCst};
        const BLOCKS: u64 = 8;
        let tracker = WriteTracker::default();
        let disk: Vec<AtomicU64> = (0..BLOCKS).map(|_| AtomicU64::new(0)).collect();
        tracker.start(BLOCKS * BLOCK_BYTES);
        let mut copy = vec![0; BLOCKS as usize];
        let copy_marked = |copy: &mut Vec<u64>| {
            for block in blocks(&tracker.take(BLOCKS * BLOCK_BYTES)) {
                copy[block as usize] = disk[block as usize].load(SeqCst);
            }
        };
        std::thread::scope(|scope| {
            let writers: Vec<_> = (0..3u64)
                .map(|writer| {
                    let (tracker, disk) = (&tracker, &disk);
                    scope.spawn(move || {
                        for round in 1..2000u64 {
                            let block = (round * (writer + 1)) % BLOCKS;
                            tracker.mark(block * BLOCK_BYTES, 512);
                            disk[block as usize].store(round << 2 | writer, SeqCst);
                            tracker.mark(block * BLOCK_BYTES, 512);
                        }
                    })
                })
                .collect();
            while writers.iter().any(|writer| !writer.is_finished()) {
                copy_marked(&mut copy);
            }
        });
        copy_marked(&mut copy);
        let disk: Vec<u64> = disk.iter().map(|block| block.load(SeqCst)).collect();
        assert_eq!(copy, disk);
    }

    #[test]
    fn the_backlog_counts_new_parts_and_its_limit_lapses() {
        let (tracker, now) = (WriteTracker::default(), Instant::now());
        tracker.start(1 << 40);
        tracker.limit_backlog(2 * BLOCK_BYTES, now);
        tracker.mark(0, 512);
        tracker.mark(512, 512);
        assert_eq!((tracker.backlog(), tracker.is_at_limit(now)), (PART_BYTES, false));
        tracker.mark_hole(1 << 30, 1 << 30);
        assert_eq!(tracker.backlog(), PART_BYTES + 2 * BLOCK_BYTES);
        assert!(tracker.is_at_limit(now) && !tracker.is_at_limit(now + LIMIT_LIFETIME));
        tracker.mark(3 << 29, 512);
        tracker.mark(1 << 20, 512);
        tracker.unmark(1 << 20..2 << 20);
        assert_eq!(tracker.backlog(), 2 * PART_BYTES + 2 * BLOCK_BYTES);
        assert_eq!(tracker.take(1 << 40).bytes(), (1 << 30) + PART_BYTES);
        assert!(!tracker.is_at_limit(now));
    }

    #[test]
    fn disabled_tracker_records_nothing() {
        let tracker = WriteTracker::default();
        tracker.mark(0, 512);
        assert!(!tracker.is_on() && tracker.take(BLOCK_BYTES).is_empty());
        tracker.start(BLOCK_BYTES);
        tracker.mark(0, 512);
        tracker.start(BLOCK_BYTES);
        assert!(tracker.take(BLOCK_BYTES).is_empty(), "an earlier attempt's marks");
        tracker.stop();
        assert!(!tracker.is_on());
    }
}
