//! Memory pre-copy: packs the pages of each round into PAGES messages.

use std::io;
use std::ops::Range;

use vm_memory::{Address, GuestAddress, GuestMemoryBackend, GuestMemoryRegion};

use super::wire::{DATA_BYTES_MAX, PageRun, RUNS_MAX};
use crate::memory::{DirtyPages, GuestMemory, PAGE_BYTES, PageRange};

/// Maximum number of zero pages in a batch (64 MiB). They add no data, but the caller must regain
/// control to send keepalives and to notice a cancellation.
const ZERO_PAGES_MAX: u64 = 1 << 14;

/// Zeroes all of guest memory by returning its pages to the host.
pub(crate) fn clear(memory: &GuestMemory) -> io::Result<()> {
    for range in DirtyPages::present(memory).ranges() {
        for slice in memory.get_slices(range.start, range.bytes as usize) {
            let slice = slice.map_err(io::Error::other)?;
            let (pointer, length) = (slice.ptr_guard_mut().as_ptr(), slice.len());
            // SAFETY: the range is page-aligned memory of the guest's own shared mapping, and no
            // guest runs; removed pages read as zero.
            let result = unsafe { libc::madvise(pointer.cast(), length, libc::MADV_REMOVE) };
            if result != 0 {
                return Err(io::Error::last_os_error());
            }
        }
    }
    Ok(())
}

/// Appends the `iovec`s of a run; false when part of it lies outside of guest memory.
pub(crate) fn gather(memory: &GuestMemory, run: &PageRun, buffers: &mut Vec<libc::iovec>) -> bool {
    let length = run.bytes() as usize;
    let mut gathered = 0;
    for slice in memory.get_slices(GuestAddress(run.start), length) {
        let Ok(slice) = slice else { return false };
        let pointer = slice.ptr_guard_mut().as_ptr();
        buffers.push(libc::iovec { iov_base: pointer.cast(), iov_len: slice.len() });
        gathered += slice.len();
    }
    gathered == length
}

/// The range of a run in the memory's file, if it lies within one region.
pub(crate) fn file_range(memory: &GuestMemory, run: &PageRun) -> Option<Range<u64>> {
    let (region, offset) = memory.to_region_addr(GuestAddress(run.start))?;
    let start = region.file_offset()?.start() + offset.0;
    (offset.0 + run.bytes() <= region.len()).then(|| start..start + run.bytes())
}

/// Allocates these pages, which are about to be written for the first time, with one system call
/// instead of one page fault each. Only a hint, as kernels before 5.14 do not support it.
pub(crate) fn populate(buffers: &[libc::iovec]) {
    for buffer in buffers {
        // SAFETY: the buffers are page-aligned, mapped guest memory; its content stays as it is.
        unsafe { libc::madvise(buffer.iov_base, buffer.iov_len, libc::MADV_POPULATE_WRITE) };
    }
}

/// Starts to read these pages from swap, so that they do not fault in one at a time.
pub(crate) fn read_ahead(memory: &GuestMemory, pages: &DirtyPages) {
    for range in pages.ranges() {
        let Ok(start) = memory.get_host_address(range.start) else { continue };
        // SAFETY: the range lies within one mapped region, and its content stays as it is.
        unsafe { libc::madvise(start.cast(), range.bytes as usize, libc::MADV_WILLNEED) };
    }
}

/// The content of one PAGES message.
#[derive(Debug, Default)]
pub(crate) struct PageBatch {
    pub(crate) runs: Vec<PageRun>,
    pub(crate) data_bytes: usize,
    pub(crate) zero_pages: u64,
}

impl PageBatch {
    fn is_full(&self) -> bool {
        self.runs.len() >= RUNS_MAX
            || self.data_bytes >= DATA_BYTES_MAX
            || self.zero_pages >= ZERO_PAGES_MAX
    }

    /// Adds a page, merging it with the last run if they are adjacent.
    fn push(&mut self, start: u64, zero: bool) {
        match self.runs.last_mut() {
            Some(last) if last.zero == zero && last.start + last.bytes() == start => {
                last.pages += 1;
            }
            _ => self.runs.push(PageRun { start, pages: 1, zero }),
        }
        if zero {
            self.zero_pages += 1;
        } else {
            self.data_bytes += PAGE_BYTES as usize;
        }
    }
}

/// Splits a set of pages into messages.
pub(crate) struct Batches<'a, I> {
    memory: &'a GuestMemory,
    ranges: I,
    current: Option<PageRange>,
    /// Zero pages are left out, as they are zero at the destination.
    first: bool,
}

impl<'a, I: Iterator<Item = PageRange>> Batches<'a, I> {
    /// Creates batches for `ranges`. `first` means that none of the pages has been sent yet.
    pub(crate) fn new(memory: &'a GuestMemory, ranges: I, first: bool) -> Self {
        Self { memory, ranges, current: None, first }
    }

    fn next_page(&mut self) -> Option<u64> {
        let mut range = match self.current.take() {
            Some(range) => range,
            None => self.ranges.next()?,
        };
        let page = range.start.raw_value();
        range.start = GuestAddress(page + PAGE_BYTES);
        range.bytes -= PAGE_BYTES;
        if range.bytes > 0 {
            self.current = Some(range);
        }
        Some(page)
    }
}

impl<I: Iterator<Item = PageRange>> Iterator for Batches<'_, I> {
    type Item = PageBatch;

    fn next(&mut self) -> Option<PageBatch> {
        let mut batch = PageBatch::default();
        let mut seen = false;
        while !batch.is_full() {
            let Some(page) = self.next_page() else { break };
            seen = true;
            let zero = is_zero(self.memory, page);
            if zero && self.first {
                batch.zero_pages += 1;
            } else {
                batch.push(page, zero);
            }
        }
        seen.then_some(batch)
    }
}

/// Whether a page is zero. A concurrent guest write marks the page dirty, so it is sent again.
fn is_zero(memory: &GuestMemory, page: u64) -> bool {
    const BYTES: usize = PAGE_BYTES as usize;
    let Ok(pointer) = memory.get_host_address(GuestAddress(page)) else { return false };
    // SAFETY: the page is mapped as a whole (sets of pages hold whole pages of one region), and
    // `memcmp` only reads. A page is zero when its first word is, and each word equals the next.
    unsafe {
        pointer.cast::<u64>().read_volatile() == 0
            && libc::memcmp(pointer.cast(), pointer.add(8).cast(), BYTES - 8) == 0
    }
}

#[cfg(test)]
mod tests {
    use vm_memory::Bytes;

    use super::*;

    fn memory() -> GuestMemory {
        crate::memory::create(1024 * PAGE_BYTES).unwrap()
    }

    fn batches(memory: &GuestMemory, pages: &DirtyPages, first: bool) -> Vec<PageRun> {
        Batches::new(memory, pages.ranges(), first).flat_map(|batch| batch.runs).collect()
    }

    #[test]
    fn untouched_memory_is_neither_read_nor_sent() {
        let memory = memory();
        // Where an agent has enabled huge pages, one write would allocate 512 pages.
        let start = memory.get_host_address(GuestAddress(0)).unwrap();
        // SAFETY: the range is the whole mapping, and the advice changes no content.
        unsafe { libc::madvise(start.cast(), 1024 * PAGE_BYTES as usize, libc::MADV_NOHUGEPAGE) };
        assert!(DirtyPages::present(&memory).is_empty());
        memory.write_obj(1u8, GuestAddress(5 * PAGE_BYTES)).unwrap();
        memory.write_obj(0u8, GuestAddress(9 * PAGE_BYTES)).unwrap();
        let pages = DirtyPages::present(&memory);
        assert_eq!(pages.count(), 2);
        let run = PageRun { start: 5 * PAGE_BYTES, pages: 1, zero: false };
        assert_eq!(batches(&memory, &pages, true), [run]);
        let zero = PageRun { start: 9 * PAGE_BYTES, pages: 1, zero: true };
        assert_eq!(batches(&memory, &pages, false), [run, zero]);
    }

    #[test]
    fn a_zero_page_has_only_zero_bytes() {
        let memory = memory();
        memory.write_obj(0u8, GuestAddress(0)).unwrap();
        assert!(is_zero(&memory, 0));
        for at in [0, 7, 8, 100, 2048, 4095] {
            memory.write_obj(1u8, GuestAddress(at)).unwrap();
            assert!(!is_zero(&memory, 0), "byte {at}");
            memory.write_obj(0u8, GuestAddress(at)).unwrap();
        }
        assert!(is_zero(&memory, 0));
    }

    #[test]
    fn batches_are_bounded_and_lose_no_page() {
        let memory = memory();
        for page in 0..1024u64 {
            memory.write_obj(page % 3, GuestAddress(page * PAGE_BYTES)).unwrap();
        }
        let all = DirtyPages::all(&memory);
        let mut pages = 0;
        for batch in Batches::new(&memory, all.ranges(), false) {
            assert!(batch.runs.len() <= RUNS_MAX && batch.data_bytes <= DATA_BYTES_MAX);
            pages += batch.runs.iter().map(|run| u64::from(run.pages)).sum::<u64>();
        }
        assert_eq!(pages, 1024);
    }

    /// Windows fills all of its memory with zeros at boot.
    #[test]
    fn a_long_run_of_zero_pages_is_split_into_batches() {
        let memory = crate::memory::create((ZERO_PAGES_MAX + 5) * PAGE_BYTES).unwrap();
        let all = DirtyPages::all(&memory);
        for first in [true, false] {
            let zeros = Batches::new(&memory, all.ranges(), first).map(|batch| batch.zero_pages);
            assert_eq!(zeros.collect::<Vec<_>>(), [ZERO_PAGES_MAX, 5]);
        }
    }

    #[test]
    fn cleared_memory_is_zero_and_not_allocated() {
        let memory = memory();
        memory.write_obj(7u64, GuestAddress(3 * PAGE_BYTES)).unwrap();
        clear(&memory).unwrap();
        assert!(DirtyPages::present(&memory).is_empty());
        assert_eq!(memory.read_obj::<u64>(GuestAddress(3 * PAGE_BYTES)).unwrap(), 0);
    }
}
