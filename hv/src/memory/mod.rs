//! Guest memory, and the log of its dirty pages.
//!
//! RAM is one memfd, mapped shared. It begins at guest-physical address 0 and reaches up to
//! [`LOW_RAM_END`]; the rest begins at 4 GiB. The hole between the two is for PCI windows, the I/O
//! APIC and the local APICs. A machine with [firmware](crate::firmware) has its ROM at the hole's
//! end: a region like those of RAM, so that it moves with the guest, but one that the guest cannot
//! write. The memory of a [VGA card](crate::vga) is a region below the ROM. Memory that was added to
//! a running guest forms one more region above all others.
//!
//! Pages are written by the guest, which KVM logs, and by the VMM itself (DMA of devices), which
//! KVM does not see. [`GuestMemory`] marks the latter in a bitmap of its own, for all writes
//! through `vm-memory`. [`DirtyTracker`] merges both.
//!
//! A page stays in KVM's log, and writable, until just before it is sent ([`DirtyTracker::clear`]).
//! The guest so takes at most one fault for each time that a page is sent.

mod layout;
mod page_set;
mod slots;
mod write_bitmap;

use std::io;
use std::os::fd::AsRawFd;
use std::sync::Arc;

use kvm_bindings::{
    KVM_CAP_MANUAL_DIRTY_LOG_PROTECT2, KVM_DIRTY_LOG_INITIALLY_SET,
    KVM_DIRTY_LOG_MANUAL_PROTECT_ENABLE, KVMIO, kvm_clear_dirty_log,
    kvm_clear_dirty_log__bindgen_ty_1, kvm_dirty_log, kvm_dirty_log__bindgen_ty_1, kvm_enable_cap,
};
use kvm_ioctls::VmFd;
use vm_memory::bitmap::Bitmap;
use vm_memory::{GuestAddress, GuestMemoryBackend, GuestMemoryRegion, MemoryRegionAddress};
use vmm_sys_util::ioctl::ioctl_with_ref;
use vmm_sys_util::{ioctl_iow_nr, ioctl_iowr_nr};

use crate::bitmap::{WORD_BITS, non_zero};
pub use layout::{Layout, create};
pub(crate) use layout::{backing_file, share};
pub use page_set::{DirtyPages, PageRange};
pub use slots::KvmSlots;
pub use write_bitmap::WriteBitmap;

/// Guest memory whose writes by the VMM are tracked page by page.
pub type GuestMemory = vm_memory::GuestMemoryMmap<WriteBitmap>;

/// Bytes in a page, the unit of tracking.
pub const PAGE_BYTES: u64 = 4096;
/// End of low RAM. The range from here to 4 GiB is the MMIO hole.
pub const LOW_RAM_END: u64 = 0xc000_0000;
/// Start of the RAM that does not fit below [`LOW_RAM_END`].
const HIGH_RAM_START: u64 = 1 << 32;
/// End of the firmware's ROM.
pub const ROM_END: u64 = HIGH_RAM_START;
/// Lowest possible start address of the ROM.
const ROM_START_MIN: u64 = ROM_END - (16 << 20);
/// The address by which the VMM and migrations refer to video memory. See [`KvmSlots::place_video`].
pub const VIDEO_START: u64 = ROM_START_MIN;
/// The size of video memory, enough for 1920 by 1080 pixels of 4 bytes.
pub const VIDEO_BYTES: u64 = 8 << 20;
/// Start of the pages that a guest shares with Xen, between the PCI windows and the I/O APIC. They
/// migrate with the guest.
pub(crate) const XEN_START: u64 = 0xfeb0_0000;

/// Guest memory could not be allocated or tracked.
#[derive(Debug, thiserror::Error)]
pub enum MemoryError {
    /// The memfd could not be created.
    #[error("guest memory of {bytes} bytes cannot be allocated: {source}")]
    Allocate {
        /// Its size.
        bytes: u64,
        /// The system's error.
        source: io::Error,
    },
    /// The memfd could not be mapped.
    #[error("guest memory of {bytes} bytes cannot be mapped: {reason}")]
    Map {
        /// Its size.
        bytes: u64,
        /// The system's error.
        reason: String,
    },
    /// An operation on KVM's dirty log failed.
    #[error("dirty page logging failed while {step}: {source}")]
    DirtyLog {
        /// The operation.
        step: &'static str,
        /// The system's error.
        source: io::Error,
    },
}

/// Whether this address lies in the hole between low and high RAM.
pub(crate) fn is_in_hole(start: u64) -> bool {
    (LOW_RAM_END..HIGH_RAM_START).contains(&start)
}

/// Marks a range as dirty, for kernel writes that neither KVM's log nor `vm-memory` records. Parts
/// outside guest memory are ignored.
pub(crate) fn mark_written(memory: &GuestMemory, start: GuestAddress, bytes: usize) {
    let (mut at, mut left) = (start, bytes);
    while left > 0 {
        let Some((region, MemoryRegionAddress(offset))) = memory.to_region_addr(at) else { return };
        let here = left.min((region.len() - offset) as usize);
        region.bitmap().mark_dirty(offset as usize, here);
        left -= here;
        at = GuestAddress(at.0 + here as u64);
    }
}

/// The log of pages that the *guest* wrote: [`KvmDirtyLog`], or a fake one in tests.
pub trait DirtyLog: Send {
    /// Starts the log, which may have any pages at first.
    fn start(&mut self) -> io::Result<()>;

    /// Fills `words` with the pages of a region (by its index) that are in the log: page n is bit
    /// n % 64 of word n / 64. A log that cannot [`forget`](Self::forget) also removes them.
    fn read(&mut self, region: usize, words: &mut Vec<u64>) -> io::Result<()>;

    /// Removes pages of a region from the log, if the log supports that. `words` begin at the
    /// word with the index `first`.
    fn forget(&mut self, _region: usize, _first: u64, _words: &[u64]) -> io::Result<()> {
        Ok(())
    }

    /// Stops the log.
    fn stop(&mut self) -> io::Result<()>;
}

/// Merges the logs of writes by the guest and by the VMM.
pub struct DirtyTracker {
    memory: GuestMemory,
    log: Box<dyn DirtyLog>,
    /// One buffer per region for the guest's log. Reusing them avoids page faults in the pause.
    buffers: Vec<Vec<u64>>,
    running: bool,
}

impl std::fmt::Debug for DirtyTracker {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("DirtyTracker").field("running", &self.running).finish_non_exhaustive()
    }
}

impl DirtyTracker {
    /// Creates a stopped tracker.
    pub fn new(memory: GuestMemory, log: Box<dyn DirtyLog>) -> Self {
        Self { memory, log, buffers: Vec::new(), running: false }
    }

    /// Starts tracking. The caller has to clear and send every page that is present *after* this
    /// has returned.
    pub fn start(&mut self) -> Result<(), MemoryError> {
        self.log.start().map_err(|source| MemoryError::DirtyLog { step: "starting", source })?;
        for region in self.memory.iter() {
            std::ops::Deref::deref(region).bitmap().reset();
        }
        self.buffers = vec![Vec::new(); self.memory.num_regions()];
        self.running = true;
        // Holes are not sent, and so would never be cleared.
        let present = DirtyPages::present(&self.memory);
        let mut holes = present.complement().enumerate();
        holes
            .try_for_each(|(region, words)| self.log.forget(region, 0, &words))
            .map_err(|source| MemoryError::DirtyLog { step: "starting", source })
    }

    /// Returns the written pages, which the caller must send. Those that it does not
    /// [`clear`](Self::clear) may be returned again. After an error, tracking must be stopped.
    pub fn take(&mut self) -> Result<DirtyPages, MemoryError> {
        assert!(self.running, "the dirty tracker is off");
        let mut pages = DirtyPages::none(&self.memory);
        for (index, region) in self.memory.iter().enumerate() {
            pages.insert_words(index, std::ops::Deref::deref(region).bitmap().take());
            let words = &mut self.buffers[index];
            let read = self.log.read(index, words);
            read.map_err(|source| MemoryError::DirtyLog { step: "reading", source })?;
            pages.insert_words(index, non_zero(words));
        }
        Ok(pages)
    }

    /// Forgets the guest's earlier writes to these pages. The caller must send them afterwards.
    pub fn clear(&mut self, pages: &DirtyPages) -> Result<(), MemoryError> {
        pages
            .bitmaps()
            .try_for_each(|(region, first, words)| self.log.forget(region, first, &words))
            .map_err(|source| MemoryError::DirtyLog { step: "clearing", source })
    }

    /// Stops tracking, if active, which removes its overhead from the guest. This takes time
    /// proportional to the memory size, so it must not be called during a migration's downtime.
    pub fn stop(&mut self) -> Result<(), MemoryError> {
        if !self.running {
            return Ok(());
        }
        self.running = false;
        self.buffers.clear();
        self.log.stop().map_err(|source| MemoryError::DirtyLog { step: "stopping", source })
    }
}

/// Maximum pages per KVM_CLEAR_DIRTY_LOG call (256 MiB), a multiple of [`WORD_BITS`]. This is a
/// trade-off: a long call holds KVM's MMU lock and blocks faulting vCPUs, but every call interrupts
/// all vCPUs.
const CLEARED_PAGES_MAX: u64 = 1 << 16;

/// Ioctls that `kvm-ioctls` lacks, or offers only with a new buffer for each call.
mod request {
    #![allow(missing_docs, reason = "the macro gives its function no documentation")]
    use super::{KVMIO, ioctl_iow_nr, ioctl_iowr_nr, kvm_clear_dirty_log, kvm_dirty_log};
    ioctl_iow_nr!(KVM_GET_DIRTY_LOG, KVMIO, 0x42, kvm_dirty_log);
    ioctl_iowr_nr!(KVM_CLEAR_DIRTY_LOG, KVMIO, 0xc0, kvm_clear_dirty_log);
}

/// KVM's dirty log for a VM.
///
/// With KVM_CAP_MANUAL_DIRTY_LOG_PROTECT2 (and all bits initially set), neither enabling the log
/// nor reading it without clearing touches the page tables, so the read during the downtime costs
/// one ioctl. On older kernels, each read write-protects the pages again.
#[derive(Debug)]
pub struct KvmDirtyLog {
    vm: Arc<VmFd>,
    slots: Arc<KvmSlots>,
    /// The number of pages in each slot.
    pages: Vec<u64>,
    manual_protect: bool,
}

impl KvmDirtyLog {
    /// Registers this memory as the VM's RAM, one slot for each region, with the log off.
    ///
    /// # Errors
    /// When KVM refuses a slot.
    pub fn register(vm: Arc<VmFd>, memory: &GuestMemory) -> Result<Self, MemoryError> {
        let failed = |step| {
            move |error: kvm_ioctls::Error| MemoryError::DirtyLog { step, source: error.into() }
        };
        let supported = vm.check_extension_raw(KVM_CAP_MANUAL_DIRTY_LOG_PROTECT2.into());
        let wanted = KVM_DIRTY_LOG_MANUAL_PROTECT_ENABLE | KVM_DIRTY_LOG_INITIALLY_SET;
        let manual_protect = supported & wanted.cast_signed() == wanted.cast_signed();
        if manual_protect {
            let mut cap =
                kvm_enable_cap { cap: KVM_CAP_MANUAL_DIRTY_LOG_PROTECT2, ..Default::default() };
            cap.args[0] = u64::from(wanted);
            vm.enable_cap(&cap).map_err(failed("enabling manual protection"))?;
        }
        let slots = KvmSlots::register(Arc::clone(&vm), memory)
            .map_err(|source| MemoryError::DirtyLog { step: "registering RAM", source })?;
        let pages = memory.iter().map(|region| region.len() / PAGE_BYTES).collect();
        Ok(Self { vm, slots: Arc::new(slots), pages, manual_protect })
    }

    /// The VM's memory slots.
    pub fn slots(&self) -> &Arc<KvmSlots> {
        &self.slots
    }

    /// Clears the bits that are set in `words`, which begin at the page `start`, and write-protects
    /// those pages.
    fn clear(&self, slot: usize, start: u64, words: &[u64]) -> io::Result<()> {
        let pages = (self.pages[slot] - start).min(words.len() as u64 * WORD_BITS);
        for (first_page, num_pages, words) in clear_ranges(pages, words) {
            let request = kvm_clear_dirty_log {
                slot: slot as u32,
                num_pages,
                first_page: start + first_page,
                __bindgen_anon_1: kvm_clear_dirty_log__bindgen_ty_1 {
                    dirty_bitmap: words.as_ptr().cast_mut().cast(),
                },
            };
            // SAFETY: KVM only reads `num_pages` bits of the bitmap, and `words` holds at least
            // that many.
            let result = unsafe {
                ioctl_with_ref(self.vm.as_ref(), request::KVM_CLEAR_DIRTY_LOG(), &request)
            };
            if result < 0 {
                return Err(io::Error::last_os_error());
            }
        }
        Ok(())
    }
}

/// Splits a slot's bitmap into KVM_CLEAR_DIRTY_LOG arguments: first page, page count and bits. KVM
/// requires multiples of 64 pages, except at the end of the slot.
fn clear_ranges(pages: u64, words: &[u64]) -> impl Iterator<Item = (u64, u32, &[u64])> {
    let first_pages = (0..pages).step_by(CLEARED_PAGES_MAX as usize);
    let parts = first_pages.zip(words.chunks((CLEARED_PAGES_MAX / WORD_BITS) as usize));
    parts
        .filter(|(_, words)| words.iter().any(|word| *word != 0))
        .map(move |(first, words)| (first, (pages - first).min(CLEARED_PAGES_MAX) as u32, words))
}

impl DirtyLog for KvmDirtyLog {
    fn start(&mut self) -> io::Result<()> {
        self.slots.log_writes(true)
    }

    fn read(&mut self, slot: usize, words: &mut Vec<u64>) -> io::Result<()> {
        words.resize(self.pages[slot].div_ceil(WORD_BITS) as usize, 0);
        let bitmap = kvm_dirty_log__bindgen_ty_1 { dirty_bitmap: words.as_mut_ptr().cast() };
        let request = kvm_dirty_log { slot: slot as u32, padding1: 0, __bindgen_anon_1: bitmap };
        // SAFETY: KVM writes one bit for each page of the slot, rounded up to whole words, which is
        // the length of `words`.
        let result =
            unsafe { ioctl_with_ref(self.vm.as_ref(), request::KVM_GET_DIRTY_LOG(), &request) };
        if result < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
    }

    fn forget(&mut self, region: usize, first: u64, words: &[u64]) -> io::Result<()> {
        if self.manual_protect {
            self.clear(region, first * WORD_BITS, words)?;
        }
        Ok(())
    }

    fn stop(&mut self) -> io::Result<()> {
        self.slots.log_writes(false)
    }
}

impl AsRawFd for KvmDirtyLog {
    fn as_raw_fd(&self) -> std::os::fd::RawFd {
        self.vm.as_raw_fd()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Mutex;

    use vm_memory::Bytes;

    use super::*;

    #[test]
    fn layout_leaves_the_hole_below_4_gib() {
        let layout = |bytes, rom| {
            let memory = Layout::new(bytes).with_rom(rom).create().unwrap();
            Vec::from_iter(memory.iter().map(|region| (region.start_addr(), region.len())))
        };
        assert_eq!(layout(128 << 20, 0), [(GuestAddress(0), 128 << 20)]);
        let (low, high) = ((GuestAddress(0), LOW_RAM_END), (GuestAddress(HIGH_RAM_START), 1 << 30));
        assert_eq!(layout(4 << 30, 0), [low, high]);
        let rom = (GuestAddress(0xfffc_0000), 256 << 10);
        assert_eq!(layout(4 << 30, rom.1), [low, rom, high]);
    }

    /// Like KVM's log: all bits are set at the start, and stay until they are cleared.
    struct FakeLog(Arc<Mutex<Vec<u64>>>);

    impl DirtyLog for FakeLog {
        fn start(&mut self) -> io::Result<()> {
            self.0.lock().unwrap().fill(u64::MAX);
            Ok(())
        }
        fn read(&mut self, _: usize, words: &mut Vec<u64>) -> io::Result<()> {
            words.clone_from(&self.0.lock().unwrap());
            Ok(())
        }
        fn forget(&mut self, _: usize, first: u64, words: &[u64]) -> io::Result<()> {
            let log = &mut self.0.lock().unwrap()[first as usize..];
            log.iter_mut().zip(words).for_each(|(logged, cleared)| *logged &= !cleared);
            Ok(())
        }
        fn stop(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    /// KVM accepts every call (`kvm_clear_dirty_log_protect` in Linux), none clears more than
    /// [`CLEARED_PAGES_MAX`] pages, and together they clear every bit that is set.
    #[test]
    fn the_log_is_cleared_in_bounded_parts() {
        const MAX: u64 = CLEARED_PAGES_MAX;
        for pages in [1, 63, 64, MAX - 1, MAX, MAX + 1, 3 * MAX + 100] {
            let mut words = vec![u64::MAX; pages.div_ceil(WORD_BITS) as usize];
            let mut next = 0;
            for (first, count, part) in clear_ranges(pages, &words) {
                let end = first + u64::from(count);
                assert_eq!(first, next);
                assert!(first % 64 == 0 && (count % 64 == 0 || end == pages), "{first} {count}");
                assert!(u64::from(count) <= MAX && end <= pages);
                assert_eq!(part.len() as u64, u64::from(count).div_ceil(WORD_BITS));
                next = end;
            }
            assert_eq!(next, pages);
            // Only the last page is dirty.
            let last = words.len() - 1;
            words[..last].fill(0);
            let firsts: Vec<_> = clear_ranges(pages, &words).map(|(first, ..)| first).collect();
            assert_eq!(firsts, [(pages - 1) / MAX * MAX]);
        }
    }

    fn pages(set: &DirtyPages) -> Vec<(u64, u64)> {
        set.ranges().map(|r| (r.start.0 / PAGE_BYTES, r.bytes / PAGE_BYTES)).collect()
    }

    #[test]
    fn both_logs_are_merged_and_no_write_is_lost() {
        let memory = create(200 * PAGE_BYTES).unwrap();
        let log = Arc::new(Mutex::new(vec![0u64; 4]));
        let mut tracker = DirtyTracker::new(memory.clone(), Box::new(FakeLog(Arc::clone(&log))));
        memory.write_obj(1u8, GuestAddress(0)).unwrap();
        tracker.start().unwrap();
        let present = DirtyPages::present(&memory);
        assert_eq!(tracker.take().unwrap(), present, "only holes are write-protected at the start");
        tracker.clear(&present).unwrap();
        assert!(tracker.take().unwrap().is_empty(), "writes before the start do not count");

        memory.write_obj(1u64, GuestAddress(7 * PAGE_BYTES - 4)).unwrap();
        *log.lock().unwrap() = vec![1 << 63, 1, 0, 1 << 7];
        let taken = tracker.take().unwrap();
        assert_eq!(pages(&taken), [(6, 2), (63, 2), (199, 1)].map(|(a, n)| (a, n)));
        assert_eq!((taken.count(), taken.bytes()), (5, 5 * PAGE_BYTES));
        tracker.clear(&taken).unwrap();
        assert!(tracker.take().unwrap().is_empty());
    }

    #[test]
    fn writes_are_tracked_in_the_largest_guest() {
        let memory = create(drover_types::MemoryBytes::MAX).unwrap();
        let mut tracker = DirtyTracker::new(memory.clone(), Box::new(FakeLog(Arc::default())));
        tracker.start().unwrap();
        let addresses = [0, LOW_RAM_END - 1, HIGH_RAM_START, memory.last_addr().0];
        for address in addresses {
            memory.write_obj(1u8, GuestAddress(address)).unwrap();
        }
        assert_eq!(pages(&tracker.take().unwrap()), addresses.map(|at| (at / PAGE_BYTES, 1)));
    }

    #[test]
    fn page_sets_are_clamped_to_memory() {
        let memory = create(100 * PAGE_BYTES).unwrap();
        let all = DirtyPages::all(&memory);
        assert_eq!(pages(&all), [(0, 100)]);
        let mut some = DirtyPages::none(&memory);
        some.insert(GuestAddress(99 * PAGE_BYTES + 1), u64::MAX);
        some.insert(GuestAddress(3 * PAGE_BYTES - 1), 2);
        some.insert(GuestAddress(5 * PAGE_BYTES), 0);
        assert_eq!(pages(&some), [(2, 2), (99, 1)]);
        some.merge(&all);
        assert_eq!(some, all);
    }

    /// KVM maps a huge page only if the guest address, file offset and host address agree in their
    /// low 21 bits. The kernel aligns the host address to the offset.
    #[test]
    fn ram_stays_huge_page_aligned_with_a_rom() {
        const HUGE_PAGE: u64 = 2 << 20;
        let memory = Layout::new(4 << 30).with_rom(256 << 10).create().unwrap();
        let mut ends = Vec::new();
        for region in memory.iter() {
            let offset = region.file_offset().unwrap().start();
            ends.push((offset, offset + region.len()));
            let start = region.start_addr().0;
            assert!(is_in_hole(start) || start % HUGE_PAGE == offset % HUGE_PAGE, "{start:#x}");
        }
        ends.sort_unstable();
        assert!(ends.windows(2).all(|pair| pair[0].1 == pair[1].0), "{ends:x?}");
    }

    #[test]
    fn memory_is_zero_and_keeps_what_is_written() {
        let memory = create(2 * PAGE_BYTES).unwrap();
        assert_eq!(memory.read_obj::<u64>(GuestAddress(4092)).unwrap(), 0);
        memory.write_slice(b"hello", GuestAddress(4094)).unwrap();
        let mut back = [0; 5];
        memory.read_slice(&mut back, GuestAddress(4094)).unwrap();
        assert_eq!(&back, b"hello");
    }
}
