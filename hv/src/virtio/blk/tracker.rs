//! Records which blocks of a volume are written during a live migration, and have to be sent again.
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

use parking_lot::{Mutex, MutexGuard};

use super::requests::Span;
use crate::bitmap::{self, WORD_BITS};

/// The unit of tracking, bytes.
pub const BLOCK_BYTES: u64 = 64 << 10;

/// A set of blocks of a volume, as a bitmap.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct BlockSet {
    words: Vec<u64>,
}

impl BlockSet {
    /// The empty set, for a volume of this length.
    pub fn none(volume_bytes: u64) -> Self {
        let words = volume_bytes.div_ceil(BLOCK_BYTES).div_ceil(WORD_BITS);
        Self { words: vec![0; words as usize] }
    }

    /// Adds the blocks that a range touches. The set grows when the volume has grown.
    pub fn insert(&mut self, offset: u64, bytes: u64) {
        if bytes == 0 {
            return;
        }
        let (first, last) = (offset / BLOCK_BYTES, (offset + bytes - 1) / BLOCK_BYTES);
        let words = (last / WORD_BITS + 1) as usize;
        if self.words.len() < words {
            self.words.resize(words, 0);
        }
        for word in first / WORD_BITS..=last / WORD_BITS {
            let from = first.max(word * WORD_BITS) - word * WORD_BITS;
            let to = last.min(word * WORD_BITS + WORD_BITS - 1) - word * WORD_BITS;
            self.words[word as usize] |= u64::MAX >> (WORD_BITS - 1 - to) & u64::MAX << from;
        }
    }

    /// Adds the blocks of another set.
    pub fn merge(&mut self, other: &Self) {
        if self.words.len() < other.words.len() {
            self.words.resize(other.words.len(), 0);
        }
        for (mine, theirs) in self.words.iter_mut().zip(&other.words) {
            *mine |= theirs;
        }
    }

    /// Length of all blocks together. The volume's last block counts as a full one.
    pub fn bytes(&self) -> u64 {
        self.bytes_from(0)
    }

    /// Total bytes of the blocks from `offset` on, a multiple of [`BLOCK_BYTES`].
    pub fn bytes_from(&self, offset: u64) -> u64 {
        let block = offset / BLOCK_BYTES;
        let words = self.words.iter().skip((block / WORD_BITS) as usize);
        let all: u64 = words.map(|word| u64::from(word.count_ones())).sum();
        let first = self.words.get((block / WORD_BITS) as usize).copied().unwrap_or(0);
        let before = first & !(u64::MAX << (block % WORD_BITS));
        (all - u64::from(before.count_ones())) * BLOCK_BYTES
    }

    /// Whether the set is empty.
    pub fn is_empty(&self) -> bool {
        self.words.iter().all(|word| *word == 0)
    }

    /// The first run of blocks at or after `offset`, as `(start, end)` in bytes. `offset` must be a
    /// multiple of [`BLOCK_BYTES`].
    pub fn next_run(&self, offset: u64) -> Option<(u64, u64)> {
        let (first, end) = bitmap::next_run(&self.words, offset / BLOCK_BYTES)?;
        Some((first * BLOCK_BYTES, end * BLOCK_BYTES))
    }
}

/// Records written blocks while a migration has switched it on.
#[derive(Debug, Default)]
pub struct WriteTracker {
    /// `None` while it is off.
    written: Mutex<Option<BlockSet>>,
}

impl WriteTracker {
    fn written(&self) -> MutexGuard<'_, Option<BlockSet>> {
        self.written.lock()
    }

    /// Switches recording on, with an empty set. The completion of writes in flight is recorded
    /// too.
    pub fn start(&self, volume_bytes: u64) {
        *self.written() = Some(BlockSet::none(volume_bytes));
    }

    /// Switches recording off.
    pub fn stop(&self) {
        *self.written() = None;
    }

    /// Whether recording is on.
    pub fn is_on(&self) -> bool {
        self.written().is_some()
    }

    /// Returns the blocks written since the last call and clears them. Empty while it is off.
    pub fn take(&self, volume_bytes: u64) -> BlockSet {
        let none = BlockSet::none(volume_bytes);
        match &mut *self.written() {
            Some(written) => std::mem::replace(written, none),
            None => none,
        }
    }

    /// Marks a range: a write to it begins or has completed.
    pub fn mark(&self, offset: u64, bytes: u64) {
        if let Some(written) = &mut *self.written() {
            written.insert(offset, bytes);
        }
    }

    pub(super) fn mark_all(&self, spans: &[Span]) {
        spans.iter().for_each(|span| self.mark(span.offset, span.bytes));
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
        /// The set contains exactly the touched blocks, for any alignment.
        #[test]
        fn set_contains_exactly_the_touched_blocks(
            spans in prop::collection::vec((0u64..300 * BLOCK_BYTES, 0u64..5 * BLOCK_BYTES), 0..8),
        ) {
            let mut set = BlockSet::none(128 * BLOCK_BYTES + 512);
            let mut model = std::collections::BTreeSet::new();
            for (offset, bytes) in spans {
                set.insert(offset, bytes);
                model.extend((0..bytes).step_by(512).map(|at| (offset + at) / BLOCK_BYTES));
                if bytes > 0 {
                    model.insert((offset + bytes - 1) / BLOCK_BYTES);
                }
            }
            prop_assert_eq!(set.bytes(), model.len() as u64 * BLOCK_BYTES);
            prop_assert_eq!(set.is_empty(), model.is_empty());
            prop_assert_eq!(blocks(&set), model.into_iter().collect::<Vec<_>>());
        }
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
