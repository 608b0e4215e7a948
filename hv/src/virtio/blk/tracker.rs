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
//! disk copy limits it, and the device then holds back the guest's writes.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use parking_lot::{Mutex, MutexGuard};

use super::requests::Span;
use crate::bitmap::{self, WORD_BITS};

/// The unit of tracking, bytes.
pub const BLOCK_BYTES: u64 = 64 << 10;
/// The unit in which a set remembers the written part of a block.
const PART_BYTES: u64 = 4096;
/// The most blocks whose part a set remembers, in about 10 MiB. Further ones count as a whole.
const PARTS_MAX: usize = 1 << 18;
/// A limit lapses unless it is renewed within this time, so that a stalled copy blocks no guest.
const LIMIT_LIFETIME: Duration = Duration::from_secs(5);

/// A set of blocks of a volume, as a bitmap.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct BlockSet {
    words: Vec<u64>,
    /// The added range of the blocks that were not added as a whole, by their number.
    parts: BTreeMap<u64, Range<u64>>,
}

impl BlockSet {
    /// The empty set, for a volume of this length.
    pub fn none(volume_bytes: u64) -> Self {
        let words = volume_bytes.div_ceil(BLOCK_BYTES).div_ceil(WORD_BITS);
        Self { words: vec![0; words as usize], parts: BTreeMap::new() }
    }

    /// Adds the blocks that a range touches. The set grows when the volume has grown.
    pub fn insert(&mut self, offset: u64, bytes: u64) {
        self.insert_counting(offset, bytes);
    }

    /// Like [`insert`](Self::insert). Returns the length of the blocks that were not in the set.
    fn insert_counting(&mut self, offset: u64, bytes: u64) -> u64 {
        if bytes == 0 {
            return 0;
        }
        let mut added = 0;
        let (first, last) = (offset / BLOCK_BYTES, (offset + bytes - 1) / BLOCK_BYTES);
        let words = (last / WORD_BITS + 1) as usize;
        if self.words.len() < words {
            self.words.resize(words, 0);
        }
        let range = offset / PART_BYTES * PART_BYTES..(offset + bytes).next_multiple_of(PART_BYTES);
        self.add_part(first, &range);
        if last > first {
            self.parts.extract_if(first + 1..last, |_, _| true).for_each(drop);
            self.add_part(last, &range);
        }
        for word in first / WORD_BITS..=last / WORD_BITS {
            let from = first.max(word * WORD_BITS) - word * WORD_BITS;
            let to = last.min(word * WORD_BITS + WORD_BITS - 1) - word * WORD_BITS;
            let bits = u64::MAX >> (WORD_BITS - 1 - to) & u64::MAX << from;
            added += u64::from((bits & !self.words[word as usize]).count_ones());
            self.words[word as usize] |= bits;
        }
        added * BLOCK_BYTES
    }

    /// Widens a block's part to cover `range`. Must be called before the block's bit is set.
    fn add_part(&mut self, block: u64, range: &Range<u64>) {
        let whole = block * BLOCK_BYTES..(block + 1) * BLOCK_BYTES;
        let known = match self.parts.remove(&block) {
            None if self.contains(block) => return,
            known => known.unwrap_or_else(|| range.clone()),
        };
        let part =
            known.start.min(range.start).max(whole.start)..known.end.max(range.end).min(whole.end);
        if part != whole && self.parts.len() < PARTS_MAX {
            self.parts.insert(block, part);
        }
    }

    /// Adds the blocks of another set.
    pub fn merge(&mut self, other: &Self) {
        if self.words.len() < other.words.len() {
            self.words.resize(other.words.len(), 0);
        }
        self.parts.retain(|block, _| !other.contains(*block) || other.parts.contains_key(block));
        other.parts.iter().for_each(|(block, part)| self.add_part(*block, part));
        bitmap::non_zero(&other.words).for_each(|(index, word)| self.words[index as usize] |= word);
    }

    fn contains(&self, block: u64) -> bool {
        let word = self.words.get((block / WORD_BITS) as usize);
        word.is_some_and(|word| word >> (block % WORD_BITS) & 1 == 1)
    }

    /// The length of all [`ranges`](Self::ranges) together.
    pub fn bytes(&self) -> u64 {
        let blocks: u64 =
            bitmap::non_zero(&self.words).map(|it| u64::from(it.1.count_ones())).sum();
        let parts: u64 = self.parts.values().map(|part| part.end - part.start).sum();
        (blocks - self.parts.len() as u64) * BLOCK_BYTES + parts
    }

    /// The added part of each block that begins at or after `offset`. The last may reach beyond
    /// the volume's end.
    pub fn ranges(&self, offset: u64) -> impl Iterator<Item = Range<u64>> {
        let first = offset.div_ceil(BLOCK_BYTES);
        let skipped = first / WORD_BITS;
        let words = bitmap::non_zero(self.words.get(skipped as usize..).unwrap_or_default());
        let blocks = words.flat_map(move |(index, word)| bitmap::set_bits(skipped + index, word));
        blocks.filter(move |block| *block >= first).map(|block| {
            self.parts
                .get(&block)
                .cloned()
                .unwrap_or(block * BLOCK_BYTES..(block + 1) * BLOCK_BYTES)
        })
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
    pub(crate) fn is_at_limit(&self, now: Instant) -> bool {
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
                true => written.holes.insert_counting(span.offset, span.bytes).min(2 * BLOCK_BYTES),
                false => written.blocks.insert_counting(span.offset, span.bytes),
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
        /// For each touched block, the set has the range from its first to its last touched page.
        #[test]
        fn set_contains_exactly_the_touched_parts(
            spans in prop::collection::vec((0u64..16 * BLOCK_BYTES, 0u64..5 * BLOCK_BYTES, 0..8), 0..20),
        ) {
            let mut sets = [BlockSet::none(60 * BLOCK_BYTES + 512), BlockSet::default()];
            let mut model = BTreeMap::<u64, Range<u64>>::new();
            for (index, (offset, bytes, shift)) in spans.into_iter().enumerate() {
                let (offset, bytes) = (56 * BLOCK_BYTES + offset, bytes >> shift);
                sets[index % 2].insert(offset, bytes);
                let touched = offset..offset + bytes;
                for at in touched.clone().step_by(512).chain(touched.last()) {
                    let page = at / PART_BYTES * PART_BYTES;
                    let part = model.entry(at / BLOCK_BYTES).or_insert(page..page);
                    *part = part.start.min(page)..part.end.max(page + PART_BYTES);
                }
            }
            let [mut set, other] = sets;
            set.merge(&other);
            prop_assert_eq!(set.bytes(), model.values().map(|it| it.end - it.start).sum::<u64>());
            prop_assert_eq!(set.is_empty(), model.is_empty());
            prop_assert!(blocks(&set).iter().eq(model.keys()));
            prop_assert!(set.ranges(0).eq(model.into_values()));
        }
    }

    #[test]
    fn blocks_beyond_the_limit_of_parts_count_as_a_whole() {
        let (mut set, count) = (BlockSet::default(), PARTS_MAX as u64);
        (0..count + 2).for_each(|block| set.insert(block * BLOCK_BYTES, 512));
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
    fn the_backlog_counts_new_blocks_and_its_limit_lapses() {
        let (tracker, now) = (WriteTracker::default(), Instant::now());
        tracker.start(1 << 40);
        tracker.limit_backlog(2 * BLOCK_BYTES, now);
        tracker.mark(0, 512);
        tracker.mark(512, 512);
        assert_eq!((tracker.backlog(), tracker.is_at_limit(now)), (BLOCK_BYTES, false));
        tracker.mark_hole(1 << 30, 1 << 30);
        assert_eq!((tracker.backlog(), tracker.is_at_limit(now)), (3 * BLOCK_BYTES, true));
        assert!(!tracker.is_at_limit(now + LIMIT_LIFETIME));
        tracker.mark(3 << 29, 512);
        assert_eq!(tracker.backlog(), 4 * BLOCK_BYTES);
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
