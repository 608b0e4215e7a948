//! Memory workloads that detect a faulty migration: a counter, memory that is rewritten
//! continuously, memory that must not change, and a check of the clocks.

use std::io;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use rustix::time::ClockId;

use crate::sys::clock_ns;

const PAGE: usize = 4096;
const WORDS_PER_PAGE: usize = PAGE / 8;

/// Counters in memory that init shares with the processes of the workloads.
pub(crate) struct Shared {
    counter: AtomicU64,
    /// Passes over the dirtied memory.
    pub(crate) passes: AtomicU64,
    /// The number of corrupt memory words found.
    pub(crate) corrupt: AtomicU64,
    /// Times that a clock went backwards.
    pub(crate) clock_back: AtomicU64,
    /// Blocks that were written to a disk and flushed.
    pub(crate) disk_writes: AtomicU64,
    /// The number of disk errors and verification failures.
    pub(crate) disk_wrong: AtomicU64,
    /// The number of disk I/O errors.
    pub(crate) disk_failed: AtomicU64,
    /// The number of the newest write that was flushed.
    pub(crate) disk_flushed: AtomicU64,
    /// The highest write number up to which no write was missing at boot.
    pub(crate) disk_kept: AtomicU64,
    /// Set to request a verification of all written blocks, and cleared when that has ended.
    pub(crate) is_disk_check_due: AtomicBool,
    /// The number of blocks that the last such verification has read.
    pub(crate) disk_checked: AtomicU64,
}

impl Shared {
    pub(crate) fn new() -> Result<&'static Self, String> {
        let page = map(PAGE, libc::MAP_SHARED).map_err(|e| format!("shared memory: {e}"))?;
        // SAFETY: the page is never unmapped, and zeros are valid for these atomics.
        Ok(unsafe { &*page.cast() })
    }

    /// Adds `n` to the counter and returns the new value.
    pub(crate) fn count(&self, n: u64) -> u64 {
        self.counter.fetch_add(n, Relaxed) + n
    }
}

/// Creates a zeroed anonymous mapping that is never unmapped.
pub(crate) fn map(size: usize, sharing: libc::c_int) -> io::Result<*mut u8> {
    // SAFETY: creates a new anonymous mapping at a kernel-chosen address.
    let address = unsafe {
        libc::mmap(
            std::ptr::null_mut(),
            size,
            libc::PROT_READ | libc::PROT_WRITE,
            sharing | libc::MAP_ANONYMOUS,
            -1,
            0,
        )
    };
    if address == libc::MAP_FAILED { Err(io::Error::last_os_error()) } else { Ok(address.cast()) }
}

/// Starts a process that writes `mib` MiB again and again, one pass after the other, and checks
/// before each write that the last pass's value is still there.
pub(crate) fn start_dirtying(
    shared: &Shared,
    mib: usize,
    interval: Duration,
) -> Result<(), String> {
    if mib == 0 {
        return Ok(());
    }
    let words = mib * (1 << 20) / 8;
    let memory = map(words * 8, libc::MAP_PRIVATE)
        .map_err(|e| format!("drover.dirty_mib={mib}: cannot map so much: {e}"))?;
    // SAFETY: mapped above, `words` words long, and only this process's.
    let memory = unsafe { std::slice::from_raw_parts_mut(memory.cast::<u64>(), words) };
    spawn_background(|| dirty_for_ever(shared, memory, interval))
}

/// Runs `work` in a forked process. Must be called before any thread is spawned.
pub(crate) fn spawn_background(work: impl FnOnce()) -> Result<(), String> {
    // SAFETY: no threads yet; the child does its work and ends.
    match unsafe { libc::fork() } {
        -1 => Err(format!("fork: {}", io::Error::last_os_error())),
        0 => {
            // Lower the priority, like a batch job, so that the HTTP server stays responsive.
            // SAFETY: the call takes no pointers.
            unsafe { libc::setpriority(libc::PRIO_PROCESS, 0, 10) };
            work();
            std::process::exit(1)
        }
        _ => Ok(()),
    }
}

fn dirty_for_ever(shared: &Shared, memory: &mut [u64], interval: Duration) -> ! {
    let value = |pass: u64, page: usize| pass.wrapping_mul(0x9e37_79b9_7f4a_7c15) ^ page as u64;
    for pass in 1..=u64::MAX {
        for (index, page) in memory.as_chunks_mut::<WORDS_PER_PAGE>().0.iter_mut().enumerate() {
            // Check the first and last word, to detect a partially copied page.
            for at in [0, WORDS_PER_PAGE - 1] {
                let expected = if pass == 1 { 0 } else { value(pass - 1, index) };
                if page[at] != expected {
                    shared.corrupt.fetch_add(1, Relaxed);
                }
                page[at] = value(pass, index);
            }
        }
        // Keep the compiler from removing the writes.
        std::hint::black_box(&mut *memory);
        shared.passes.store(pass, Relaxed);
        if !interval.is_zero() {
            std::thread::sleep(interval);
        }
    }
    unreachable!("more passes than a u64 counts")
}

/// Memory filled once with reproducible pseudorandom data.
pub(crate) struct Fill {
    words: Vec<AtomicU64>,
}

impl Fill {
    pub(crate) fn new(mib: usize) -> Self {
        let count = mib * (1 << 20) / 8;
        Self { words: Self::noise().take(count).map(AtomicU64::new).collect() }
    }

    /// Counts the words that have changed since the fill.
    pub(crate) fn wrong_words(&self) -> u64 {
        self.words.iter().zip(Self::noise()).map(|(a, b)| u64::from(a.load(Relaxed) != b)).sum()
    }

    /// Flips one bit, to show that a check notices it.
    pub(crate) fn corrupt(&self) {
        if let Some(word) = self.words.last() {
            word.fetch_xor(1, Relaxed);
        }
    }

    pub(crate) fn mib(&self) -> usize {
        self.words.len() * 8 / (1 << 20)
    }

    fn noise() -> impl Iterator<Item = u64> {
        let mut x = 0x2545_f491_4f6c_dd1d_u64;
        std::iter::repeat_with(move || {
            x ^= x << 13;
            x ^= x >> 7;
            x ^= x << 17;
            x
        })
    }
}

/// Detects clocks that go backwards between samples.
#[derive(Default)]
pub(crate) struct Clocks {
    last: [i64; 2],
}

impl Clocks {
    pub(crate) fn look(&mut self, shared: &Shared) {
        let clocks = [ClockId::Monotonic, ClockId::Realtime];
        for (last, clock) in self.last.iter_mut().zip(clocks) {
            let now = clock_ns(clock);
            if now < *last {
                shared.clock_back.fetch_add(1, Relaxed);
            }
            *last = now;
        }
    }
}
