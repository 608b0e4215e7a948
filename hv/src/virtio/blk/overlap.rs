//! Keeps a write to part of a host block from undoing another request.
//!
//! Such a write reads the block, changes it and writes it back. A lock orders these writes among
//! themselves, but whole blocks are written without it. If both were in flight, the sectors that only
//! the whole block's request covers could revert.

use std::ops::Range;

use super::requests::{Request, Span};
use super::volume::SECTOR_BYTES;

/// The ranges that requests in flight change, on a volume whose blocks are larger than a sector.
pub(super) struct ChangesInFlight {
    block_bytes: u64,
    /// Ranges of whole blocks, and other ranges.
    ranges: [Vec<Range<u64>>; 2],
}

impl ChangesInFlight {
    pub(super) fn new(block_bytes: u64) -> Self {
        Self { block_bytes, ranges: Default::default() }
    }

    fn is_partial(&self, range: &Range<u64>) -> bool {
        !(range.start | range.end).is_multiple_of(self.block_bytes)
    }

    pub(super) fn begin(&mut self, changes: &[Span]) {
        for range in changes.iter().filter(|_| self.block_bytes > SECTOR_BYTES).map(range_of) {
            self.ranges[usize::from(self.is_partial(&range))].push(range);
        }
    }

    pub(super) fn end(&mut self, changes: &[Span]) {
        for range in changes.iter().map(range_of) {
            let ranges = &mut self.ranges[usize::from(self.is_partial(&range))];
            if let Some(index) = ranges.iter().position(|other| *other == range) {
                ranges.swap_remove(index);
            }
        }
    }

    /// Whether the request changes whole blocks that a partial write in flight touches, or the
    /// reverse.
    pub(super) fn conflict_with(&self, request: &Request) -> bool {
        let conflicts = |range: Range<u64>| {
            let others = &self.ranges[usize::from(!self.is_partial(&range))];
            others.iter().any(|other| other.start < range.end && range.start < other.end)
        };
        match request {
            Request::Write { offset, data } => {
                conflicts(*offset..offset + data.iter().map(|it| u64::from(it.len)).sum::<u64>())
            }
            Request::Discard(spans) | Request::WriteZeroes(spans) => {
                spans.iter().map(range_of).any(conflicts)
            }
            Request::Read { .. } | Request::Flush | Request::Id(_) => false,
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
            let mut changes = ChangesInFlight::new(block_bytes);
            let second = Request::WriteZeroes(vec![span(second)]);
            changes.begin(&[span(first)]);
            let waits = changes.conflict_with(&second);
            changes.end(&[span(first)]);
            assert!(!changes.conflict_with(&second));
            waits
        };
        assert!(conflict(4096, whole, part) && conflict(4096, part, whole));
        assert!(!conflict(4096, part, same_block) && !conflict(4096, whole, next_block));
        assert!(!conflict(4096, whole, whole) && !conflict(512, whole, part));
    }
}
