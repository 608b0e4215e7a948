//! Keeps a write to part of a host block from undoing another request.
//!
//! Such a write reads the block, changes it and writes it back. A lock orders these writes among
//! themselves, but whole blocks are written without it. If both were in flight, the sectors that only
//! the whole block's request covers could revert.

use std::ops::Range;

use parking_lot::Mutex;

use super::requests::Span;
use super::volume::SECTOR_BYTES;

/// The ranges that requests in flight change, on a volume whose blocks are larger than a sector.
pub(super) struct ChangesInFlight {
    block_bytes: u64,
    /// Ranges of whole blocks, and other ranges.
    ranges: Mutex<[Vec<Range<u64>>; 2]>,
}

impl ChangesInFlight {
    pub(super) fn new(block_bytes: u64) -> Self {
        Self { block_bytes, ranges: Default::default() }
    }

    fn is_partial(&self, range: &Range<u64>) -> bool {
        !(range.start | range.end).is_multiple_of(self.block_bytes)
    }

    /// Records the changes, unless they cover whole blocks that a partial write in flight touches,
    /// or the reverse.
    pub(super) fn try_begin(&self, changes: &[Span]) -> bool {
        if self.block_bytes <= SECTOR_BYTES {
            return true;
        }
        let mut ranges = self.ranges.lock();
        let conflicts = |range: Range<u64>| {
            let others = &ranges[usize::from(!self.is_partial(&range))];
            others.iter().any(|other| other.start < range.end && range.start < other.end)
        };
        if changes.iter().map(range_of).any(conflicts) {
            return false;
        }
        for range in changes.iter().map(range_of) {
            ranges[usize::from(self.is_partial(&range))].push(range);
        }
        true
    }

    pub(super) fn end(&self, changes: &[Span]) {
        for range in changes.iter().filter(|_| self.block_bytes > SECTOR_BYTES).map(range_of) {
            let ranges = &mut self.ranges.lock()[usize::from(self.is_partial(&range))];
            if let Some(index) = ranges.iter().position(|other| *other == range) {
                ranges.swap_remove(index);
            }
        }
    }
}

fn range_of(span: &Span) -> Range<u64> {
    span.offset..span.offset + span.bytes
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn whole_and_partial_changes_of_a_block_wait_for_each_other() {
        let span = |(offset, bytes)| Span { offset, bytes, unmap: false };
        let (whole, part, same_block, next_block) =
            ((4096, 4096), (4608, 512), (5120, 512), (8192, 512));
        let conflict = |block_bytes, first, second| {
            let changes = ChangesInFlight::new(block_bytes);
            assert!(changes.try_begin(&[span(first)]));
            let waits = !changes.try_begin(&[span(second)]);
            changes.end(&[span(first)]);
            assert!(changes.try_begin(&[span(second)]));
            waits
        };
        assert!(conflict(4096, whole, part) && conflict(4096, part, whole));
        assert!(!conflict(4096, part, same_block) && !conflict(4096, whole, next_block));
        assert!(!conflict(4096, whole, whole) && !conflict(512, whole, part));
    }
}
