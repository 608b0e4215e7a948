//! A machine without KVM for the tests of migration and of saved guests: its guest is a thread that
//! writes to memory and disks.

#![allow(dead_code)] // each test uses a part

pub(crate) mod disk;
pub(crate) mod proxy;

use std::io;
use std::sync::atomic::{AtomicBool, AtomicI32, AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use drover_hv::memory::{self, DirtyLog, DirtyPages, DirtyTracker, GuestMemory, PAGE_BYTES};
use drover_hv::migratable::{MigratableDisk, MigratableError, MigratableVm, RestorePurpose, Shape};
use drover_hv::state::{self, MachineState, kind};
use drover_vmm_api::cpu::FeatureWord;
use vm_memory::{Bytes, GuestAddress};

/// The guest writes through `vm-memory`, which tracks dirty pages itself.
struct NoLog;

impl DirtyLog for NoLog {
    fn start(&mut self) -> io::Result<()> {
        Ok(())
    }
    fn read(&mut self, _: usize, _: &mut Vec<u64>) -> io::Result<()> {
        Ok(())
    }
    fn stop(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Counts a test's running machines, and panics when a second one starts to run (I1).
#[derive(Debug, Clone, Default)]
pub(crate) struct RunningVms(Arc<AtomicI32>);

impl RunningVms {
    fn enter(&self) {
        let others = self.0.fetch_add(1, Ordering::SeqCst);
        assert_eq!(others, 0, "I1: the guest runs twice");
    }
    fn leave(&self) {
        self.0.fetch_sub(1, Ordering::SeqCst);
    }
}

/// How the guest writes memory.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Workload {
    /// The guest writes pages with a lower number than this.
    pub(crate) written_pages: u64,
    /// Time between two writes.
    pub(crate) pause: std::time::Duration,
}

pub(crate) struct FakeVm {
    memory: GuestMemory,
    tracker: DirtyTracker,
    disks: Vec<MigratableDisk>,
    running_vms: RunningVms,
    /// Whether the guest may write. The guest holds the lock during each write, so that a pause
    /// waits for it.
    may_write: Arc<Mutex<bool>>,
    running: bool,
    writes: Arc<AtomicU64>,
    ended: Arc<AtomicBool>,
    /// Current throttle, in percent.
    pub(crate) slowed_down: Arc<AtomicU32>,
    guest: Option<JoinHandle<()>>,
    pub(crate) traffic_redirected: u32,
    pub(crate) announced: u32,
    /// Makes the restore after the rehearsal fail.
    pub(crate) fail_restore: bool,
    /// The time that starting the dirty log takes.
    pub(crate) dirty_log_delay: Duration,
    pub(crate) restores: u32,
    /// The purpose of the last restore.
    pub(crate) restored_for: Option<RestorePurpose>,
    /// When the guest was last stopped.
    pub(crate) paused_at: Option<Instant>,
    /// The content of the open disks when the state was last saved or restored.
    pub(crate) disks_at_pause: Vec<Vec<u8>>,
    /// The content of memory at the same time.
    pub(crate) memory_at_pause: Vec<u8>,
}

pub(crate) const PAGES: u64 = 2048;

pub(crate) fn shape() -> Shape {
    Shape {
        uid: "fake".into(),
        vcpus: 1,
        memory_bytes: PAGES * PAGE_BYTES,
        interfaces: vec![[0x52, 0x54, 0, 0, 0, 1].into()],
        disks: vec![],
        cpu_features: vec![FeatureWord { leaf: 7, subleaf: 0, register: 1, bits: 3 }],
        machine_version: drover_types::MachineVersion::FIRST,
        cpu_model: Default::default(),
        extra_slots: Vec::new(),
    }
}

impl FakeVm {
    /// A paused machine with zeroed memory.
    pub(crate) fn new(running_vms: &RunningVms, workload: Workload) -> Self {
        Self::with_disks(running_vms, workload, Vec::new())
    }

    /// A paused machine with zeroed memory and these disks.
    pub(crate) fn with_disks(
        running_vms: &RunningVms,
        workload: Workload,
        disks: Vec<MigratableDisk>,
    ) -> Self {
        let memory = memory::create(PAGES * PAGE_BYTES).unwrap();
        let tracker = DirtyTracker::new(memory.clone(), Box::new(NoLog));
        let (may_write, writes) = (Arc::new(Mutex::new(false)), Arc::new(AtomicU64::new(0)));
        let ended = Arc::new(AtomicBool::new(false));
        let slowed_down = Arc::new(AtomicU32::new(0));
        let guest = {
            let (memory, may_write) = (memory.clone(), Arc::clone(&may_write));
            let (writes, ended) = (Arc::clone(&writes), Arc::clone(&ended));
            let (disks, slowed_down) = (disks.clone(), Arc::clone(&slowed_down));
            std::thread::spawn(move || {
                guest(&memory, &disks, &may_write, &writes, &ended, &slowed_down, workload)
            })
        };
        Self {
            memory,
            tracker,
            disks,
            running_vms: running_vms.clone(),
            may_write,
            running: false,
            writes,
            ended,
            slowed_down,
            guest: Some(guest),
            traffic_redirected: 0,
            announced: 0,
            fail_restore: false,
            dirty_log_delay: Duration::ZERO,
            restores: 0,
            restored_for: None,
            paused_at: None,
            disks_at_pause: Vec::new(),
            memory_at_pause: Vec::new(),
        }
    }

    /// A running machine. A third of its pages were written, half of these with zeros.
    pub(crate) fn running(running_vms: &RunningVms, workload: Workload) -> Self {
        Self::running_with_disks(running_vms, workload, Vec::new())
    }

    pub(crate) fn running_with_disks(
        running_vms: &RunningVms,
        workload: Workload,
        disks: Vec<MigratableDisk>,
    ) -> Self {
        let mut vm = Self::with_disks(running_vms, workload, disks);
        for page in (0..PAGES).step_by(3) {
            let value = if page % 2 == 0 { page } else { 0 };
            vm.memory.write_obj(value, GuestAddress(page * PAGE_BYTES + 8)).unwrap();
        }
        vm.resume().unwrap();
        vm
    }

    /// Records the content of the open disks.
    fn record_disks(&mut self) {
        let open = self.disks.iter().filter(|disk| disk.volume.is_open());
        let read = open.map(|disk| {
            let mut bytes = vec![0; disk.volume.bytes() as usize];
            disk.volume.read_at(&mut bytes, 0).unwrap();
            bytes
        });
        self.disks_at_pause = read.collect();
    }

    pub(crate) fn is_running(&self) -> bool {
        self.running
    }

    pub(crate) fn writes(&self) -> u64 {
        self.writes.load(Ordering::SeqCst)
    }

    /// The shape that a destination of this machine must have.
    pub(crate) fn shape(&self) -> Shape {
        Shape { disks: self.disks.iter().map(MigratableDisk::shape).collect(), ..shape() }
    }

    pub(crate) fn contents(&self) -> Vec<u8> {
        let mut bytes = vec![0; (PAGES * PAGE_BYTES) as usize];
        self.memory.read_slice(&mut bytes, GuestAddress(0)).unwrap();
        bytes
    }
}

fn guest(
    memory: &GuestMemory,
    disks: &[MigratableDisk],
    may_write: &Mutex<bool>,
    writes: &AtomicU64,
    ended: &AtomicBool,
    slowed_down: &AtomicU32,
    workload: Workload,
) {
    let mut seed = 1u64;
    let mut ran = Instant::now();
    while !ended.load(Ordering::SeqCst) {
        // Held until the write is done.
        let allowed = may_write.lock().unwrap();
        if *allowed {
            seed = seed.wrapping_mul(6364136223846793005).wrapping_add(1442695040888963407);
            let page = (seed >> 33) % workload.written_pages;
            // Sometimes a page becomes zero again.
            let value = if seed >> 60 == 0 { 0 } else { seed };
            memory.write_obj(value, GuestAddress(page * PAGE_BYTES)).unwrap();
            writes.fetch_add(1, Ordering::SeqCst);
            disks.iter().for_each(|disk| disk::guest_writes(disk, seed));
        }
        drop(allowed);
        std::thread::sleep(workload.pause);
        let percent = slowed_down.load(Ordering::SeqCst);
        if percent == 0 {
            ran = Instant::now();
        } else if ran.elapsed() > Duration::from_micros(500) {
            std::thread::sleep(ran.elapsed() * percent / (100 - percent));
            ran = Instant::now();
        }
    }
}

impl Drop for FakeVm {
    fn drop(&mut self) {
        self.pause().unwrap();
        self.ended.store(true, Ordering::SeqCst);
        if let Some(guest) = self.guest.take() {
            guest.join().unwrap();
        }
    }
}

impl MigratableVm for FakeVm {
    fn memory(&self) -> &GuestMemory {
        &self.memory
    }

    fn disks(&self) -> &[MigratableDisk] {
        &self.disks
    }

    fn pause(&mut self) -> Result<(), MigratableError> {
        *self.may_write.lock().unwrap() = false;
        if std::mem::take(&mut self.running) {
            self.running_vms.leave();
            self.paused_at = Some(Instant::now());
        }
        Ok(())
    }

    fn resume(&mut self) -> Result<(), MigratableError> {
        if !self.running {
            assert!(
                self.disks.iter().all(|disk| disk.volume.is_open()),
                "the guest runs without its disks"
            );
            self.running_vms.enter();
            self.running = true;
            *self.may_write.lock().unwrap() = true;
        }
        Ok(())
    }

    fn slow_down(&mut self, percent: u32) {
        self.slowed_down.store(percent, Ordering::SeqCst);
    }

    fn save_state(&mut self) -> Result<MachineState, MigratableError> {
        assert!(!self.running);
        // Saving a real machine writes memory, and that write must be migrated too.
        self.memory.write_obj(0x5a5a_5a5a_u32, GuestAddress(77 * PAGE_BYTES)).unwrap();
        let writes = self.writes();
        self.record_disks();
        self.memory_at_pause = self.contents();
        Ok(MachineState { sections: vec![state::section(kind::VM, 0, 1, |e| e.u64(writes))] })
    }

    fn rehearsal_state(&mut self) -> Result<Option<MachineState>, MigratableError> {
        assert!(self.running);
        Ok(Some(MachineState { sections: vec![state::section(kind::VM, 0, 1, |e| e.u64(0))] }))
    }

    fn restore_state(
        &mut self,
        state: MachineState,
        purpose: RestorePurpose,
    ) -> Result<(), MigratableError> {
        assert!(!self.running);
        self.restores += 1;
        self.restored_for = Some(purpose);
        self.record_disks();
        self.memory_at_pause = self.contents();
        if self.fail_restore && self.restores > 1 {
            return Err(MigratableError::Mismatch("as the test wanted".into()));
        }
        let section = state::find(&state, kind::VM, 0).unwrap();
        let writes = state::fields(section, 1).unwrap().u64("writes").unwrap();
        self.writes.store(writes, Ordering::SeqCst);
        Ok(())
    }

    fn start_dirty_log(&mut self) -> Result<(), MigratableError> {
        std::thread::sleep(self.dirty_log_delay);
        Ok(self.tracker.start()?)
    }

    fn take_dirty(&mut self) -> Result<DirtyPages, MigratableError> {
        Ok(self.tracker.take()?)
    }

    fn clear_dirty(&mut self, pages: &DirtyPages) -> Result<(), MigratableError> {
        Ok(self.tracker.clear(pages)?)
    }

    fn stop_dirty_log(&mut self) -> Result<(), MigratableError> {
        Ok(self.tracker.stop()?)
    }

    fn redirect_traffic(&mut self) {
        assert!(!self.running, "a running machine has its frames");
        self.traffic_redirected += 1;
    }

    fn announce(&mut self) {
        assert!(self.running, "announced before it runs");
        self.announced += 1;
    }
}
