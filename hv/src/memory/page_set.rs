//! Sets of guest pages.
//!
//! A set stores only the non-zero words of its bitmap. A full bitmap has 16 MiB for the largest
//! guest, and each sweep over one during a migration's pause would add milliseconds of downtime.

use std::io;
use std::os::fd::AsRawFd;

use vm_memory::{Address, GuestAddress, GuestMemoryBackend, GuestMemoryRegion};

use super::{GuestMemory, PAGE_BYTES};
use crate::bitmap::{self, WORD_BITS};

/// A word of a region's bitmap, after its index. Page n is bit n % 64 of word n / 64.
pub(super) type IndexedWord = (u64, u64);

/// A range of pages.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PageRange {
    /// Guest-physical address of the first page.
    pub start: GuestAddress,
    /// Length in bytes, a multiple of [`PAGE_BYTES`].
    pub bytes: u64,
}

/// A set of guest pages.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DirtyPages {
    regions: Vec<RegionPages>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
struct RegionPages {
    start: u64,
    pages: u64,
    /// The non-zero words, in ascending order.
    words: Vec<IndexedWord>,
}

/// The words that cover the pages from `first` to `last`, inclusive.
pub(super) fn words_between(first: u64, last: u64) -> impl Iterator<Item = IndexedWord> {
    (first / WORD_BITS..=last / WORD_BITS).map(move |index| {
        let below = first.saturating_sub(index * WORD_BITS);
        let above = ((index + 1) * WORD_BITS - 1).saturating_sub(last);
        (index, u64::MAX << below & u64::MAX >> above)
    })
}

impl RegionPages {
    fn new(region: &impl GuestMemoryRegion) -> Self {
        let pages = region.len() / PAGE_BYTES;
        Self { start: region.start_addr().raw_value(), pages, words: Vec::new() }
    }

    /// Adds words that are in ascending order. Bits past the last page are ignored.
    fn merge(&mut self, words: impl Iterator<Item = IndexedWord>) {
        let mut is_sorted = true;
        for (index, mut bits) in words {
            let pages = self.pages.saturating_sub(index * WORD_BITS);
            if pages < WORD_BITS {
                bits &= (1 << pages) - 1;
            }
            match self.words.last_mut() {
                _ if bits == 0 => {}
                Some(last) if last.0 == index => last.1 |= bits,
                last => {
                    is_sorted &= last.is_none_or(|last| last.0 < index);
                    self.words.push((index, bits));
                }
            }
        }
        if !is_sorted {
            // The stable sort merges the two ascending runs in linear time.
            self.words.sort_by_key(|word| word.0);
            self.words.dedup_by(|word, kept| {
                let is_same = word.0 == kept.0;
                if is_same {
                    kept.1 |= word.1;
                }
                is_same
            });
        }
    }

    fn ranges(&self) -> impl Iterator<Item = PageRange> + '_ {
        let runs = self.words.iter().flat_map(|&(index, bits)| {
            let next = move |bit| bitmap::next_run(&[bits], bit);
            std::iter::successors(next(0), move |(_, end)| next(*end))
                .map(move |(first, end)| (index * WORD_BITS + first, index * WORD_BITS + end))
        });
        let mut runs = runs.peekable();
        std::iter::from_fn(move || {
            let (first, mut end) = runs.next()?;
            while let Some(adjacent) = runs.next_if(|run| run.0 == end) {
                end = adjacent.1;
            }
            let start = GuestAddress(self.start + first * PAGE_BYTES);
            Some(PageRange { start, bytes: (end - first) * PAGE_BYTES })
        })
    }
}

impl DirtyPages {
    /// The empty set, for this memory.
    pub fn none(memory: &GuestMemory) -> Self {
        Self { regions: memory.iter().map(RegionPages::new).collect() }
    }

    /// Every page of this memory.
    pub fn all(memory: &GuestMemory) -> Self {
        let mut pages = Self::none(memory);
        pages.insert(GuestAddress(0), u64::MAX);
        pages
    }

    /// The pages that were ever written. The others are holes of the memfd and read as zeros. The holes
    /// are looked up in the file, as reading the pages would allocate them.
    pub(crate) fn present(memory: &GuestMemory) -> Self {
        let mut pages = Self::none(memory);
        for region in memory.iter() {
            let Some(file) = region.file_offset() else {
                pages.insert(region.start_addr(), region.len());
                continue;
            };
            let (fd, base) = (file.file().as_raw_fd(), file.start());
            let end = base + region.len();
            let seek = |from: u64, whence| {
                // SAFETY: only moves the file's position, which is not used otherwise.
                let at = unsafe { libc::lseek(fd, from.cast_signed(), whence) };
                u64::try_from(at).map_err(|_| io::Error::last_os_error())
            };
            let mut at = base;
            while at < end {
                let (data, hole) = match seek(at, libc::SEEK_DATA) {
                    Ok(data) => {
                        (data.min(end), seek(data, libc::SEEK_HOLE).unwrap_or(end).min(end))
                    }
                    // There is no data after `at`.
                    Err(error) if error.raw_os_error() == Some(libc::ENXIO) => break,
                    // Not supported: every page may contain data.
                    Err(_) => (at, end),
                };
                if data >= end {
                    break;
                }
                let start = region.start_addr().unchecked_add(data - base);
                pages.insert(start, hole - data);
                at = hole;
            }
        }
        pages
    }

    /// Adds the pages that a range touches. Parts outside of memory are ignored. It is fastest to
    /// add ranges in ascending order.
    pub fn insert(&mut self, start: GuestAddress, bytes: u64) {
        if bytes == 0 {
            return;
        }
        let (start, last) = (start.raw_value(), start.raw_value().saturating_add(bytes - 1));
        for region in &mut self.regions {
            let region_last = region.start + region.pages * PAGE_BYTES - 1;
            if last < region.start || start > region_last {
                continue;
            }
            let first = (start.max(region.start) - region.start) / PAGE_BYTES;
            let last = (last.min(region_last) - region.start) / PAGE_BYTES;
            region.merge(words_between(first, last));
        }
    }

    /// Splits the set into ascending parts of at most `bytes_max`, or of one word if that is more.
    pub(crate) fn parts(&self, bytes_max: u64) -> impl Iterator<Item = Self> + '_ {
        let words = self.regions.iter().enumerate();
        let mut words =
            words.flat_map(|(at, region)| region.words.iter().map(move |w| (at, *w))).peekable();
        std::iter::from_fn(move || {
            let empty = self.regions.iter().map(|all| RegionPages { words: Vec::new(), ..*all });
            let (mut part, mut bytes) = (Self { regions: empty.collect() }, 0);
            let size = |word: IndexedWord| u64::from(word.1.count_ones()) * PAGE_BYTES;
            while let Some((region, word)) =
                words.next_if(|(_, word)| bytes == 0 || bytes + size(*word) <= bytes_max)
            {
                part.regions[region].words.push(word);
                bytes += size(word);
            }
            (bytes > 0).then_some(part)
        })
    }

    /// For each region that has pages: its index, the index of its first non-zero word, and the
    /// plain bitmap from that word to the last non-zero one.
    pub(super) fn bitmaps(&self) -> impl Iterator<Item = (usize, u64, Vec<u64>)> + '_ {
        self.regions.iter().enumerate().filter_map(|(at, region)| {
            let (first, last) = (region.words.first()?.0, region.words.last()?.0);
            let mut bitmap = vec![0; (last - first + 1) as usize];
            region.words.iter().for_each(|(index, bits)| bitmap[(index - first) as usize] = *bits);
            Some((at, first, bitmap))
        })
    }

    /// For each region, the plain bitmap of the pages that are not in the set.
    pub(super) fn complement(&self) -> impl Iterator<Item = Vec<u64>> + '_ {
        self.regions.iter().map(|region| {
            let mut bitmap = Vec::from_iter(words_between(0, region.pages - 1).map(|word| word.1));
            region.words.iter().for_each(|(index, bits)| bitmap[*index as usize] &= !bits);
            bitmap
        })
    }

    /// Adds words of one region's bitmap, which must be in ascending order.
    pub(super) fn insert_words(&mut self, region: usize, words: impl Iterator<Item = IndexedWord>) {
        self.regions[region].merge(words);
    }

    /// Adds the pages of another set for the same memory.
    pub fn merge(&mut self, other: &Self) {
        assert_eq!(self.regions.len(), other.regions.len(), "the sets are for different memories");
        for (mine, other) in self.regions.iter_mut().zip(&other.regions) {
            assert_eq!((mine.start, mine.pages), (other.start, other.pages));
            mine.merge(other.words.iter().copied());
        }
    }

    /// The number of pages.
    pub fn count(&self) -> u64 {
        let words = self.regions.iter().flat_map(|region| &region.words);
        words.map(|(_, bits)| u64::from(bits.count_ones())).sum()
    }

    /// The pages' length in bytes.
    pub fn bytes(&self) -> u64 {
        self.count() * PAGE_BYTES
    }

    /// Whether the set is empty.
    pub fn is_empty(&self) -> bool {
        self.regions.iter().all(|region| region.words.is_empty())
    }

    /// The pages as ranges, ascending. None crosses a region's end.
    pub fn ranges(&self) -> impl Iterator<Item = PageRange> + '_ {
        self.regions.iter().flat_map(RegionPages::ranges)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::memory::create;

    #[test]
    fn a_set_holds_exactly_the_pages_that_were_added() {
        const PAGES: u64 = 1000;
        let memory = create(PAGES * PAGE_BYTES).unwrap();
        for mut seed in 0..200_u64 {
            let mut below = |limit: u64| {
                seed = seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
                (seed >> 33) % limit
            };
            let mut sets = [DirtyPages::none(&memory), DirtyPages::none(&memory)];
            let mut expected = BTreeSet::new();
            for step in 0..12 {
                let (first, count) = (below(PAGES + 50), below(if step < 4 { 200 } else { 4 }));
                sets[step % 2].insert(GuestAddress(first * PAGE_BYTES), count * PAGE_BYTES);
                expected.extend(first..(first + count).min(PAGES));
            }
            let [mut set, other] = sets;
            set.merge(&other);
            let ranges = set.ranges().map(|r| (r.start.0 / PAGE_BYTES, r.bytes / PAGE_BYTES));
            let ranges: Vec<_> = ranges.map(|(first, count)| first..first + count).collect();
            assert!(ranges.windows(2).all(|pair| pair[0].end < pair[1].start), "{ranges:?}");
            assert_eq!(set.count(), expected.len() as u64);
            assert!(ranges.into_iter().flatten().eq(expected));
        }
    }

    #[test]
    fn parts_cover_each_page_once() {
        let memory = crate::memory::create(4 << 30).unwrap();
        let mut pages = DirtyPages::none(&memory);
        for start in [0x3000, 0x7f_f000, 0xbff0_0000, 0x1_0000_1000] {
            pages.insert(GuestAddress(start), 700 << 10);
        }
        let (mut joined, mut bytes) = (DirtyPages::none(&memory), 0);
        for part in pages.parts(1 << 20) {
            assert!(part.bytes() <= 1 << 20);
            bytes += part.bytes();
            for (region, first, words) in part.bitmaps() {
                joined.insert_words(region, (first..).zip(words));
            }
        }
        assert_eq!((bytes, &joined), (pages.bytes(), &pages));
    }
}
