//! A machine whose guest is a pair of threads that write memory and a disk at steady rates.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering::Relaxed};
use std::time::{Duration, Instant};

use drover_hv::memory::{DirtyLog, DirtyPages, DirtyTracker, GuestMemory, PAGE_BYTES};
use drover_hv::migratable::{MigratableDisk, MigratableError, MigratableVm, RestorePurpose};
use drover_hv::state::{self, MachineState, kind};
use parking_lot::Mutex;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use vm_memory::{GuestAddress, GuestMemoryBackend, GuestMemoryRegion};

/// The pages of one word of the dirty log.
const CHUNK_BYTES: u64 = 64 * PAGE_BYTES;

/// The non-zero words of the first region's dirty log.
type LoggedWords = Arc<Mutex<BTreeMap<u64, u64>>>;

/// Fills a bitmap of KVM's size, without the time that KVM takes to copy it.
struct Log {
    memory: GuestMemory,
    words: LoggedWords,
    last_read: BTreeMap<u64, u64>,
}

impl DirtyLog for Log {
    fn start(&mut self) -> io::Result<()> {
        Ok(())
    }

    fn read(&mut self, region: usize, words: &mut Vec<u64>) -> io::Result<()> {
        let bytes = self.memory.iter().nth(region).unwrap().len();
        words.resize(bytes.div_ceil(CHUNK_BYTES) as usize, 0);
        if region == 0 {
            self.last_read.keys().for_each(|index| words[*index as usize] = 0);
            self.last_read = self.words.lock().clone();
            self.last_read.iter().for_each(|(index, word)| words[*index as usize] = *word);
        }
        Ok(())
    }

    fn forget(&mut self, region: usize, first: u64, words: &[u64]) -> io::Result<()> {
        if region == 0 {
            let clear = |index: &u64, word: &mut u64| {
                *word &= !words[(index - first) as usize];
                *word == 0
            };
            self.words.lock().extract_if(first..first + words.len() as u64, clear).for_each(drop);
        }
        Ok(())
    }

    fn stop(&mut self) -> io::Result<()> {
        Ok(())
    }
}

pub(crate) struct ThreadVm {
    memory: GuestMemory,
    disks: Vec<MigratableDisk>,
    tracker: DirtyTracker,
    logged: LoggedWords,
    /// The guest holds the lock during each write.
    is_paused: Arc<Mutex<bool>>,
    /// The percentage by which its writes are slowed.
    throttle: Arc<AtomicU32>,
}

impl ThreadVm {
    pub(crate) fn new(memory: GuestMemory, disks: Vec<MigratableDisk>) -> Self {
        let logged = LoggedWords::default();
        let log = Log { memory: memory.clone(), words: logged.clone(), last_read: BTreeMap::new() };
        let tracker = DirtyTracker::new(memory.clone(), Box::new(log));
        Self { memory, disks, tracker, logged, is_paused: Arc::default(), throttle: Arc::default() }
    }

    /// Lets the guest write random chunks of the first `span` bytes of memory.
    pub(crate) fn write_memory(&self, span: u64, per_second: u32) {
        let (memory, logged) = (self.memory.clone(), self.logged.clone());
        self.repeat(per_second, move |random, value| {
            let chunk = random.random_range(0..span / CHUNK_BYTES);
            let slice =
                memory.get_slice(GuestAddress(chunk * CHUNK_BYTES), CHUNK_BYTES as usize).unwrap();
            // SAFETY: the slice is mapped guest memory, to which no reference exists.
            unsafe { slice.ptr_guard_mut().as_ptr().write_bytes(value, slice.len()) };
            logged.lock().insert(chunk, u64::MAX);
        });
    }

    /// Lets the guest write random pages of its disk, unless the device would hold them back.
    pub(crate) fn write_disk(&self, per_second: u32) {
        let volume = self.disks[0].volume.clone();
        self.repeat(per_second, move |random, value| {
            if !volume.tracker().is_at_limit(Instant::now()) {
                let at = random.random_range(0..volume.bytes() / PAGE_BYTES) * PAGE_BYTES;
                volume.write_at(&[value; PAGE_BYTES as usize], at).unwrap();
                volume.tracker().mark(at, PAGE_BYTES);
            }
        });
    }

    /// Calls `write` at a steady rate, less the throttle, until the guest is paused.
    fn repeat(&self, per_second: u32, write: impl Fn(&mut SmallRng, u8) + Send + 'static) {
        let (is_paused, throttle) = (self.is_paused.clone(), self.throttle.clone());
        std::thread::spawn(move || {
            let (mut random, mut due) = (SmallRng::seed_from_u64(1), Instant::now());
            for count in (0_u64..).take_while(|_| per_second > 0) {
                std::thread::sleep(due.saturating_duration_since(Instant::now()));
                let is_paused = is_paused.lock();
                if *is_paused {
                    return;
                }
                write(&mut random, count as u8 | 1);
                due += Duration::from_secs(100) / per_second / (100 - throttle.load(Relaxed));
            }
        });
    }
}

impl MigratableVm for ThreadVm {
    fn memory(&self) -> &GuestMemory {
        &self.memory
    }
    fn disks(&self) -> &[MigratableDisk] {
        &self.disks
    }
    fn pause(&mut self) -> Result<(), MigratableError> {
        *self.is_paused.lock() = true;
        Ok(())
    }
    fn resume(&mut self) -> Result<(), MigratableError> {
        Ok(())
    }
    fn slow_down(&mut self, percent: u32) {
        self.throttle.store(percent, Relaxed);
    }
    fn save_state(&mut self) -> Result<MachineState, MigratableError> {
        Ok(MachineState { sections: vec![state::section(kind::VM, 0, 1, |out| out.u64(0))] })
    }
    fn rehearsal_state(&mut self) -> Result<Option<MachineState>, MigratableError> {
        self.save_state().map(Some)
    }
    fn restore_state(&mut self, _: MachineState, _: RestorePurpose) -> Result<(), MigratableError> {
        Ok(())
    }
    fn start_dirty_log(&mut self) -> Result<(), MigratableError> {
        Ok(self.tracker.start()?)
    }
    fn clear_dirty(&mut self, pages: &DirtyPages) -> Result<(), MigratableError> {
        Ok(self.tracker.clear(pages)?)
    }
    fn take_dirty(&mut self) -> Result<DirtyPages, MigratableError> {
        Ok(self.tracker.take()?)
    }
    fn stop_dirty_log(&mut self) -> Result<(), MigratableError> {
        Ok(self.tracker.stop()?)
    }
    fn redirect_traffic(&mut self) {}
    fn announce(&mut self) {}
}
