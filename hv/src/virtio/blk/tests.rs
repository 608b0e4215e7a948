//! Tests with an ordinary and with a hostile driver, on both backends and on one that completes
//! requests only when the test releases them.

use std::io::{Read, Seek, SeekFrom, Write};
use std::os::fd::{AsRawFd, RawFd};
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tempfile::NamedTempFile;
use virtio_bindings::virtio_blk::{
    VIRTIO_BLK_F_DISCARD, VIRTIO_BLK_F_FLUSH, VIRTIO_BLK_F_MQ, VIRTIO_BLK_F_RO,
    VIRTIO_BLK_F_WRITE_ZEROES,
};
use vm_memory::bitmap::Bitmap;
use vm_memory::{Bytes, GuestAddress, GuestMemoryBackend};
use vmm_sys_util::eventfd::EventFd;

use super::backend::{self, Backend, FinishedJob, Job, Operation, ThreadBackend, UringBackend};
use super::engine::IN_FLIGHT_BYTES_MAX;
use super::requests::{DISCARD_SECTORS_MAX, REQUEST_BYTES_MAX, Span, ZERO_SECTORS_MAX};
use super::*;
use crate::memory::{self, GuestMemory};
use crate::pci::PciFunction;
use crate::platform::ThreadedDevice;
use crate::virtio::tests::{
    BUFFERS, EVENT_IDX, INDIRECT, MEMORY_BYTES, NEXT, TestDriver, VERSION_1, WRITE, wait_until,
};

mod cached_reads;
mod copy;
mod lease;
mod lifecycle;
mod limits;
mod moderation;
mod property;
mod request;
mod volume;
mod workers;

const FLUSH: u64 = 1 << VIRTIO_BLK_F_FLUSH;
const ALL: u64 = VERSION_1
    | EVENT_IDX
    | FLUSH
    | 1 << VIRTIO_BLK_F_DISCARD
    | 1 << VIRTIO_BLK_F_WRITE_ZEROES
    | 1 << VIRTIO_BLK_F_MQ;
const IN: u32 = 0;
const OUT: u32 = 1;
const FLUSH_KIND: u32 = 4;
const GET_ID: u32 = 8;
const DISCARD: u32 = 11;
const WRITE_ZEROES: u32 = 13;
const OK: u8 = 0;
const IOERR: u8 = 1;
const UNSUPP: u8 = 2;
/// Sectors of most tests' volumes.
const SECTORS: usize = 64;
const QUEUES: usize = 2;
/// Offsets in the guest memory of one request.
const SLOT_BYTES: u64 = 0x2_0000;
const STATUS: u64 = 0x100;
const OUTPUT: u64 = 0x1000;
const ROOM: u64 = 0x1_0000;

impl Blk {
    pub(crate) fn new(
        volume: Arc<Volume>,
        serial: &str,
        queues: u32,
        memory: GuestMemory,
    ) -> std::io::Result<Self> {
        Ok(Self::with_disk(Disk::new(volume, queues, memory)?, serial))
    }

    fn with_backends(
        backends: Vec<Box<dyn Backend>>,
        volume: Arc<Volume>,
        serial: &str,
        memory: GuestMemory,
    ) -> Self {
        Self::with_disk(Disk { backends, volume, memory }, serial)
    }
}

/// A file with different content in each sector.
pub(crate) fn file(sectors: usize) -> NamedTempFile {
    let mut file = NamedTempFile::new().unwrap();
    file.write_all(&contents(sectors)).unwrap();
    file
}

pub(crate) fn contents(sectors: usize) -> Vec<u8> {
    (0..sectors * 512).map(|at| (at / 512) as u8 ^ (at as u8).wrapping_mul(7)).collect()
}

pub(crate) fn open(file: &NamedTempFile, read_only: bool) -> Arc<Volume> {
    Arc::new(Volume::open(file.path(), read_only).unwrap())
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum BackendKind {
    UringBackend,
    /// io_uring, with cached reads deferred to the worker.
    CachedReads,
    ThreadBackend,
}

/// All backends that this host supports. A test in `cached_reads` reports a missing io_uring.
fn backends() -> Vec<BackendKind> {
    let file = file(1);
    match UringBackend::new(&open(&file, false), 8) {
        Ok(_) => {
            vec![BackendKind::UringBackend, BackendKind::CachedReads, BackendKind::ThreadBackend]
        }
        Err(error) => {
            println!("io_uring is not tested here: {error}");
            vec![BackendKind::ThreadBackend]
        }
    }
}

fn make(which: BackendKind, volume: &Arc<Volume>) -> Box<dyn Backend> {
    match which {
        BackendKind::UringBackend => Box::new(UringBackend::new(volume, 512).unwrap()),
        BackendKind::CachedReads => {
            Box::new(UringBackend::new(volume, 512).unwrap().with_deferred_cached_reads())
        }
        BackendKind::ThreadBackend => {
            let event = EventFd::new(libc::EFD_NONBLOCK).unwrap();
            Box::new(ThreadBackend::new(volume, Arc::new(event)))
        }
    }
}

/// A request: type, sector, the data that it writes, and the length that it reads.
#[derive(Debug, Clone, Copy, Default)]
struct TestRequest<'a> {
    kind: u32,
    sector: u64,
    output: &'a [u8],
    room: u32,
}

struct Bench {
    driver: TestDriver,
    file: NamedTempFile,
}

impl Bench {
    fn new(which: BackendKind) -> Self {
        Self::with(file(SECTORS), false, |volume| make(which, volume))
    }

    fn with_volume(file: NamedTempFile, volume: Arc<Volume>, which: BackendKind) -> Self {
        let backends = (0..QUEUES).map(|_| make(which, &volume)).collect();
        let memory = memory::create(MEMORY_BYTES).unwrap();
        let blk = Blk::with_backends(backends, volume, "root-1", memory.clone());
        let mut driver = TestDriver::with_memory(Box::new(blk), memory);
        assert_eq!(driver.start(ALL), 15);
        Self { driver, file }
    }

    fn with(
        file: NamedTempFile,
        read_only: bool,
        backend: impl FnMut(&Arc<Volume>) -> Box<dyn Backend>,
    ) -> Self {
        let mut bench = Self::unstarted(file, read_only, backend, None);
        let features = if read_only { VERSION_1 | FLUSH } else { ALL };
        assert_eq!(bench.driver.start(features), 15);
        bench
    }

    fn unstarted(
        file: NamedTempFile,
        read_only: bool,
        backend: impl FnMut(&Arc<Volume>) -> Box<dyn Backend>,
        memory: Option<GuestMemory>,
    ) -> Self {
        let memory = memory.unwrap_or_else(|| memory::create(MEMORY_BYTES).unwrap());
        let volume = open(&file, read_only);
        let backends = [&volume; QUEUES].map(backend).into();
        let blk = Blk::with_backends(backends, volume, "root-1", memory.clone());
        Self { driver: TestDriver::with_memory(Box::new(blk), memory), file }
    }

    /// Makes the request available, without a kick. Its chain's head is `slot * 4`.
    fn put(&mut self, queue: usize, slot: u16, ask: TestRequest<'_>) {
        self.write(queue, slot, ask);
        self.driver.offer(queue, slot * 4);
    }

    /// Makes the request's chain. The device does not see it before it is offered.
    fn write(&mut self, queue: usize, slot: u16, ask: TestRequest<'_>) {
        let (base, first) = (BUFFERS + u64::from(slot) * SLOT_BYTES, slot * 4);
        let mut header = u64::from(ask.kind).to_le_bytes().to_vec();
        header.extend(ask.sector.to_le_bytes());
        let memory = self.driver.memory.clone();
        memory.write_slice(&header, GuestAddress(base)).unwrap();
        memory.write_slice(ask.output, GuestAddress(base + OUTPUT)).unwrap();
        memory.write_obj(0xffu8, GuestAddress(base + STATUS)).unwrap();
        let mut parts = vec![(base, 16, 0)];
        if !ask.output.is_empty() {
            parts.push((base + OUTPUT, ask.output.len() as u32, 0));
        }
        if ask.room > 0 {
            parts.push((base + ROOM, ask.room, WRITE));
        }
        parts.push((base + STATUS, 1, WRITE));
        let last = parts.len() as u16 - 1;
        for ((address, length, flags), index) in parts.into_iter().zip(0..) {
            let next = if index < last { NEXT } else { 0 };
            self.driver.descriptor(
                queue,
                first + index,
                (address, length, flags | next, first + index + 1),
            );
        }
    }

    fn status(&self, slot: u16) -> u8 {
        let at = BUFFERS + u64::from(slot) * SLOT_BYTES + STATUS;
        self.driver.memory.read_obj(GuestAddress(at)).unwrap()
    }

    fn room(&self, slot: u16, bytes: usize) -> Vec<u8> {
        let mut room = vec![0; bytes];
        let at = BUFFERS + u64::from(slot) * SLOT_BYTES + ROOM;
        self.driver.memory.read_slice(&mut room, GuestAddress(at)).unwrap();
        room
    }

    /// Runs one request. Returns its status and the number of bytes that the device wrote.
    fn ask(&mut self, ask: TestRequest<'_>) -> (u8, u32) {
        self.put(0, 0, ask);
        self.driver.kick(0);
        let (head, written) = self.driver.wait_used(0);
        assert_eq!(head, 0);
        (self.status(0), written)
    }

    fn read(&mut self, sector: u64, sectors: u32) -> Vec<u8> {
        let ask = TestRequest { kind: IN, sector, room: sectors * 512, ..TestRequest::default() };
        assert_eq!(self.ask(ask), (OK, sectors * 512 + 1));
        self.room(0, sectors as usize * 512)
    }

    fn on_disk(&self) -> Vec<u8> {
        let mut bytes = Vec::new();
        let mut file = self.file.reopen().unwrap();
        file.seek(SeekFrom::Start(0)).unwrap();
        file.read_to_end(&mut bytes).unwrap();
        bytes
    }

    fn config(&self) -> [u8; 60] {
        let mut config = [0; 60];
        self.driver.device.read_window(0x2000, &mut config);
        config
    }

    fn needs_reset(&self) -> bool {
        self.driver.status() & 64 != 0
    }
}

/// The data of a discard or write-zeroes request with one range.
fn range(sector: u64, sectors: u32, flags: u32) -> Vec<u8> {
    let mut bytes = sector.to_le_bytes().to_vec();
    bytes.extend(sectors.to_le_bytes());
    bytes.extend(flags.to_le_bytes());
    bytes
}

/// Jobs of all queues that wait until the test completes them.
#[derive(Default)]
pub(crate) struct Gate {
    state: Arc<Mutex<GateState>>,
}

/// One queue's backend.
struct GateBackend {
    state: Arc<Mutex<GateState>>,
    queue: usize,
}

#[derive(Default)]
struct GateState {
    /// Each queue's event, and its completed jobs.
    queues: Vec<(EventFd, Vec<FinishedJob>)>,
    held: Vec<HeldJob>,
    /// Number of upcoming submissions that fail as if the ring were full.
    refusals: u32,
    /// Number of `submit` calls with jobs in flight. Each iteration of a drain starts with one.
    calls: usize,
    held_max: usize,
    /// Jobs are completed when they are submitted, without an event.
    is_open: bool,
    /// The most jobs that one call has returned.
    done_max: usize,
}

struct HeldJob {
    job: Job,
    queue: usize,
    is_submitted: bool,
}

impl Gate {
    fn backend(&self) -> Box<dyn Backend> {
        let queues = &mut self.state.lock().unwrap().queues;
        queues.push((EventFd::new(libc::EFD_NONBLOCK).unwrap(), Vec::new()));
        Box::new(GateBackend { state: Arc::clone(&self.state), queue: queues.len() - 1 })
    }

    /// A disk whose jobs wait at this gate.
    pub(crate) fn disk(&self, volume: Arc<Volume>, queues: usize, memory: GuestMemory) -> Disk {
        Disk { backends: (0..queues).map(|_| self.backend()).collect(), volume, memory }
    }

    /// Whether the first waiting job is a write that must be durable.
    pub(crate) fn has_durable_write(&self) -> bool {
        self.is(0, |operation| matches!(operation, Operation::Write { durable: true, .. }))
    }

    pub(crate) fn held(&self) -> usize {
        self.state.lock().unwrap().held.len()
    }

    fn submitted(&self) -> usize {
        self.state.lock().unwrap().held.iter().filter(|held| held.is_submitted).count()
    }

    fn calls(&self) -> usize {
        self.state.lock().unwrap().calls
    }

    /// Whether the waiting job at `index` has this operation.
    fn is(&self, index: usize, what: fn(&Operation) -> bool) -> bool {
        self.state.lock().unwrap().held.get(index).is_some_and(|held| what(&held.job.operation))
    }

    pub(crate) fn release(&self, index: usize, result: std::io::Result<()>) {
        let queue = self.release_untold(index, result);
        self.state.lock().unwrap().queues[queue].0.write(1).unwrap();
    }

    /// Completes the job without an event, and returns its queue.
    fn release_untold(&self, index: usize, result: std::io::Result<()>) -> usize {
        let mut state = self.state.lock().unwrap();
        let HeldJob { job, queue, .. } = state.held.remove(index);
        state.queues[queue].1.push(FinishedJob { job, result });
        queue
    }

    /// Executes the first waiting job on the volume, as a host does when its stall ends.
    pub(crate) fn execute_first(&self, volume: &Volume) {
        let mut state = self.state.lock().unwrap();
        let HeldJob { job, queue, .. } = state.held.remove(0);
        let (event, finished) = &mut state.queues[queue];
        finished.push(job.execute(volume));
        event.write(1).unwrap();
    }

    pub(crate) fn release_all(&self) {
        while self.held() > 0 {
            self.release(0, Ok(()));
        }
    }
}

impl Backend for GateBackend {
    fn fd(&self) -> RawFd {
        self.state.lock().unwrap().queues[self.queue].0.as_raw_fd()
    }
    fn in_flight(&self) -> usize {
        let state = self.state.lock().unwrap();
        let held = state.held.iter().filter(|held| held.queue == self.queue);
        held.count() + state.queues[self.queue].1.len()
    }
    unsafe fn start(&mut self, job: Job) {
        let mut state = self.state.lock().unwrap();
        state.held.push(HeldJob { job, queue: self.queue, is_submitted: false });
        state.held_max = state.held_max.max(state.held.len());
    }
    fn submit(&mut self) -> bool {
        if self.in_flight() == 0 {
            return true;
        }
        let state = &mut *self.state.lock().unwrap();
        state.calls += 1;
        if state.refusals > 0 {
            state.refusals -= 1;
            return false;
        }
        let done = state.held.extract_if(.., |held| {
            held.is_submitted |= held.queue == self.queue;
            state.is_open && held.queue == self.queue
        });
        state.queues[self.queue]
            .1
            .extend(done.map(|it| FinishedJob { job: it.job, result: Ok(()) }));
        true
    }
    fn finished(&mut self, done: &mut Vec<FinishedJob>) {
        let state = &mut *self.state.lock().unwrap();
        let (event, finished) = &mut state.queues[self.queue];
        let _ = event.read();
        state.done_max = state.done_max.max(finished.len());
        done.append(finished);
    }
}

fn gated() -> (Bench, Gate) {
    let gate = Gate::default();
    (Bench::with(file(SECTORS), false, |_| gate.backend()), gate)
}
