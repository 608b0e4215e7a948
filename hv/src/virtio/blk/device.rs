//! The device: features, configuration, and requests from their queue to their completion.

use std::io;
use std::os::fd::RawFd;
use std::sync::Arc;
use std::time::{Duration, Instant};

use drover_vmm_api::config::{DiskLimits, DiskTopology};
use drover_vmm_api::lease::Lease;
use virtio_bindings::virtio_blk::{
    VIRTIO_BLK_F_BLK_SIZE, VIRTIO_BLK_F_DISCARD, VIRTIO_BLK_F_FLUSH, VIRTIO_BLK_F_MQ,
    VIRTIO_BLK_F_RO, VIRTIO_BLK_F_SEG_MAX, VIRTIO_BLK_F_TOPOLOGY, VIRTIO_BLK_F_WRITE_ZEROES,
};
use vm_memory::Bytes;

use super::backend::{
    self, Backend, Buffers, Completion, FinishedJob, Job, Operation, wait_readable,
};
use super::health::IoFailure;
use super::limits::{Cost, Throttle};
use super::moderation::Moderation;
use super::overlap::ChangesInFlight;
use super::requests::{
    DISCARD_SECTORS_MAX, ID_BYTES, RANGES_MAX, Request, Rules, Span, Status, ZERO_SECTORS_MAX,
    parse,
};
use super::volume::{SECTOR_BYTES, Volume, VolumeError};
use crate::memory::GuestMemory;
use crate::pci::ClassCode;
use crate::state::{Decoder, Encoder, StateError, kind};
use crate::virtio::buffers::{gather, mark_written};
use crate::virtio::{
    DeferredWork, DeviceKind, Event, GuestQueue, Interrupt, Segment, Turn, TurnEnd, Violation,
    VirtioDevice,
};

/// Maximum number of queues. Additional vCPUs share them.
pub(super) const QUEUES_MAX: usize = 4;
const QUEUE_SIZE: u16 = 256;
const QUEUE_SIZES: [u16; QUEUES_MAX] = [QUEUE_SIZE; QUEUES_MAX];
/// Maximum number of data buffers of one request: all but its header and its status.
const SEGMENTS_MAX: u32 = QUEUE_SIZE as u32 - 2;
/// Maximum requests and bytes started per turn. Both are bounded because cached data is copied
/// within the turn.
const TURN_REQUESTS_MAX: usize = 64;
const TURN_BYTES_MAX: u64 = 16 << 20;
/// Submission batch size, so that the driver gets the first completions while later requests are
/// still being copied.
const SUBMIT_BYTES: u64 = 256 << 10;
/// Limit on in-flight bytes, which a pause or reset must wait for. The last request started may
/// exceed it.
pub(super) const IN_FLIGHT_BYTES_MAX: u64 = 256 << 20;
/// Delay before resubmitting requests that io_uring could not accept.
const RETRY: Duration = Duration::from_millis(10);
/// Delay before retrying a write that a disk copy has throttled.
const HELD_RETRY: Duration = Duration::from_millis(5);
/// Maximum errors logged per volume over the machine's lifetime, so that a guest cannot flood the
/// log.
const ERRORS_LOGGED_MAX: u32 = 8;

/// A virtio block device.
pub struct Blk {
    // Declared, and so dropped, before the memory that its jobs point into.
    /// One for each worker thread. A request uses the backend of the worker that began it.
    backends: Vec<Box<dyn Backend>>,
    memory: GuestMemory,
    volume: Arc<Volume>,
    /// The logical sector size that the guest sees. The volume emulates it if the host's is larger.
    block_bytes: u32,
    topology: Option<DiskTopology>,
    serial: [u8; ID_BYTES],
    queues: usize,
    features: u64,
    /// How many requests are in flight, by queue.
    in_flight: [u16; QUEUES_MAX],
    /// Bytes of all requests in flight.
    bytes_in_flight: u64,
    /// Queues to handle again once the bytes in flight are below their limit, one bit each.
    blocked_queues: u8,
    changes: ChangesInFlight,
    /// Queues whose next write is held back, one bit each, and when to try them again.
    held_queues: Option<(u8, Instant)>,
    /// The time of the next attempt after an incomplete submission, by backend.
    retries: [Option<Instant>; QUEUES_MAX],
    throttle: Throttle,
    moderation: Moderation,
    segments: Vec<Segment>,
    done: Vec<FinishedJob>,
    errors: u32,
    io_failure: Option<IoFailure>,
}

impl std::fmt::Debug for Blk {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Blk").field("volume", &self.volume).finish_non_exhaustive()
    }
}

impl Blk {
    /// A device with this volume for a guest with this memory and number of vCPUs. `serial` is cut
    /// to 20 bytes.
    ///
    /// # Errors
    /// When the system has no file descriptors left.
    pub fn new(
        volume: Arc<Volume>,
        serial: &str,
        vcpus: u32,
        memory: GuestMemory,
    ) -> io::Result<Self> {
        let queues = (vcpus as usize).clamp(1, QUEUES_MAX);
        let jobs_max = queues as u32 * u32::from(QUEUE_SIZE);
        let backends = backend::best(&volume, queues, jobs_max)?;
        Ok(Self::with_backends(backends, volume, serial, queues, memory))
    }

    pub(super) fn with_backends(
        backends: Vec<Box<dyn Backend>>,
        volume: Arc<Volume>,
        serial: &str,
        queues: usize,
        memory: GuestMemory,
    ) -> Self {
        let mut id = [0; ID_BYTES];
        for (to, from) in id.iter_mut().zip(serial.bytes()) {
            *to = from;
        }
        Self {
            backends,
            memory,
            changes: ChangesInFlight::new(volume.alignment()),
            volume,
            topology: None,
            block_bytes: SECTOR_BYTES as u32,
            serial: id,
            queues,
            features: 0,
            in_flight: [0; QUEUES_MAX],
            bytes_in_flight: 0,
            blocked_queues: 0,
            held_queues: None,
            retries: [None; QUEUES_MAX],
            throttle: Throttle::default(),
            moderation: Moderation::default(),
            segments: Vec::new(),
            done: Vec::new(),
            errors: 0,
            io_failure: None,
        }
    }

    /// Gives the guest the volume's own sector size, as machine version 1 does.
    pub fn expose_host_sector_size(&mut self) {
        self.block_bytes = self.volume.block_bytes();
    }

    /// Reports the units of the volume's storage, as far as guests can use them: SQL Server, for
    /// one, rejects physical blocks above 4 KiB.
    pub fn report_topology(&mut self, topology: DiskTopology) {
        let physical_block_bytes = if topology.physical_block_bytes > 512 { 4096 } else { 512 };
        let discard_bytes = topology.discard_bytes.clamp(512, DISCARD_SECTORS_MAX * 512);
        self.topology = Some(DiskTopology { physical_block_bytes, discard_bytes });
    }

    /// Sets the rate limits.
    pub fn set_limits(&mut self, limits: DiskLimits, now: Instant) {
        self.throttle.set(limits, now);
    }

    /// Re-reads the volume's size and notifies the guest if it has grown. Returns the old and new
    /// size in bytes.
    ///
    /// # Errors
    /// Fails without changing anything if the volume has shrunk.
    pub fn grow(&mut self, interrupt: &Interrupt) -> Result<(u64, u64), VolumeError> {
        let (before, now) = self.volume.measure_again()?;
        if now > before {
            interrupt.raise_config();
        }
        Ok((before, now))
    }

    /// The volume.
    pub fn volume(&self) -> &Arc<Volume> {
        &self.volume
    }

    fn has(&self, feature: u32) -> bool {
        self.features & 1 << feature != 0
    }

    /// The validation rules for `queue`. A foreign (Xen) queue has no discard limit, because its
    /// protocol cannot advertise one.
    fn rules(&self, queue: &GuestQueue) -> Rules {
        Rules {
            sectors: self.volume.sectors(),
            read_only: self.volume.is_read_only(),
            discard: self.has(VIRTIO_BLK_F_DISCARD),
            write_zeroes: self.has(VIRTIO_BLK_F_WRITE_ZEROES),
            discard_sectors_max: if queue.is_foreign() { u32::MAX } else { DISCARD_SECTORS_MAX },
        }
    }

    /// Begins the requests in a queue, as many as a turn allows.
    fn begin_requests(&mut self, turn: &mut Turn<'_>, index: usize) -> Result<TurnEnd, Violation> {
        let result = self.take_requests(turn, index);
        // Submit the requests already started, even after an error.
        self.submit_and_finish(turn)?;
        result
    }

    /// Submits the requests that began, and completes those that are done already: mostly reads and
    /// writes of the page cache.
    fn submit_and_finish(&mut self, turn: &mut Turn<'_>) -> Result<(), Violation> {
        self.submit(turn.worker, turn.now);
        self.finish(turn.worker, Some(&mut *turn))?;
        if self.retries[turn.worker].is_none() {
            // Resubmit the remainder of short transfers.
            self.submit(turn.worker, turn.now);
        }
        Ok(())
    }

    fn take_requests(&mut self, turn: &mut Turn<'_>, index: usize) -> Result<TurnEnd, Violation> {
        let rules = self.rules(&turn.queues[index]);
        let (mut bytes, mut submitted) = (0, 0);
        turn.queues[index].disable_kicks(turn.memory)?;
        for _ in 0..TURN_REQUESTS_MAX {
            if self.bytes_in_flight >= IN_FLIGHT_BYTES_MAX {
                // The queue is handled again when some of them have completed.
                self.blocked_queues |= 1 << index;
                self.throttle.stop_waiting(index, turn.now);
                return Ok(TurnEnd::Idle);
            }
            let queue = &mut turn.queues[index];
            let Some(head) = queue.pop(turn.memory, &mut self.segments)? else {
                if self.backends[turn.worker].has_deferred_work() {
                    // The worker handles the queue again right after the deferred work. Until then
                    // a notification would only cost the guest an exit.
                    self.throttle.stop_waiting(index, turn.now);
                    return Ok(TurnEnd::More);
                }
                if !self.moderation.polls(index, self.in_flight[index], turn.now)
                    && queue.enable_kicks(turn.memory)?
                {
                    continue;
                }
                self.throttle.stop_waiting(index, turn.now);
                return Ok(TurnEnd::Idle);
            };
            if self.in_flight[index] >= queue.size() {
                let what = "was added while the maximum number of requests was in flight";
                return Err(Violation::Shape { queue: index, head, what });
            }
            let Some(begun) = self.begin(turn, index, head, &rules)? else {
                // The queue is handled again when the rate limit or the disk copy allows it.
                turn.queues[index].rewind(1);
                return Ok(TurnEnd::Idle);
            };
            bytes += begun;
            if bytes > TURN_BYTES_MAX {
                break;
            }
            if bytes - submitted >= SUBMIT_BYTES {
                self.submit_and_finish(turn)?;
                submitted = bytes;
            }
        }
        Ok(TurnEnd::More)
    }

    /// Processes the next rate-limited queue, if it is due.
    fn begin_rate_limited(&mut self, turn: &mut Turn<'_>) -> Result<(), Violation> {
        if let Some(index) = self.throttle.due(turn.now)
            && self.begin_requests(turn, index)? == TurnEnd::More
        {
            self.throttle.retry_first(turn.now);
            if self.backends[turn.worker].has_deferred_work() {
                // The queue may be empty and no longer throttled, with its notifications still off.
                self.blocked_queues |= 1 << index;
            }
        }
        Ok(())
    }

    /// Handles the throttled queues, when few enough bytes are in flight again.
    fn resume_blocked_queues(&mut self, turn: &mut Turn<'_>) -> Result<(), Violation> {
        if !self.can_resume_queues() {
            return Ok(());
        }
        let blocked_queues = std::mem::take(&mut self.blocked_queues);
        for index in (0..self.queues).filter(|index| blocked_queues & 1 << index != 0) {
            if self.begin_requests(turn, index)? == TurnEnd::More {
                self.blocked_queues |= 1 << index;
            }
        }
        Ok(())
    }

    /// Begins the new requests of those of `queues` whose notifications are off.
    fn poll_queues(&mut self, turn: &mut Turn<'_>, queues: u8) -> Result<(), Violation> {
        let polled = self.moderation.take_polled(queues);
        for index in (0..self.queues).filter(|index| polled & 1 << index != 0) {
            if self.begin_requests(turn, index)? == TurnEnd::More {
                self.blocked_queues |= 1 << index;
            }
        }
        Ok(())
    }

    /// Sends delayed interrupts and turns notifications on again, if that is due.
    fn flush_moderation(&mut self, turn: &mut Turn<'_>) -> Result<(), Violation> {
        if !self.moderation.begin_flush(turn.now) {
            return Ok(());
        }
        let result = self.poll_queues(turn, u8::MAX);
        let result = result.and_then(|()| self.finish(turn.worker, Some(turn)));
        self.moderation.end_flush();
        result
    }

    /// Whether there are throttled queues that may continue.
    fn can_resume_queues(&self) -> bool {
        self.blocked_queues != 0 && self.bytes_in_flight < IN_FLIGHT_BYTES_MAX
    }

    /// Begins the request whose buffers are in `segments`, or completes it directly. Returns how
    /// many bytes it transfers, or `None` when the rate limits or a disk copy do not allow it yet.
    fn begin(
        &mut self,
        turn: &mut Turn<'_>,
        index: usize,
        head: u16,
        rules: &Rules,
    ) -> Result<Option<u64>, Violation> {
        let parsed = parse(turn.memory, &self.segments, rules)
            .map_err(|what| Violation::Shape { queue: index, head, what })?;
        if parsed.request.as_ref().is_ok_and(|request| self.hold_back(request, index, turn.now)) {
            return Ok(None);
        }
        let cost = parsed.request.as_ref().map_or_else(|_| Cost::default(), Cost::of);
        if !self.throttle.take(index, cost, turn.now) {
            return Ok(None);
        }
        let mut completion = Completion {
            queue: index,
            head,
            status: parsed.status,
            writable_bytes: parsed.writable_bytes,
            response_bytes: 0,
            moved_bytes: 0,
            changes: Vec::new(),
            written: Vec::new(),
        };
        let durable = !self.has(VIRTIO_BLK_F_FLUSH);
        let (operation, bytes) = match parsed.request {
            Err(status) => return complete_request(turn, &completion, status).map(|()| Some(0)),
            Ok(Request::Id(id_buffer)) => {
                let status = self.write_id(&id_buffer);
                completion.response_bytes = parsed.writable_bytes.min(ID_BYTES as u64);
                return complete_request(turn, &completion, status).map(|()| Some(0));
            }
            Ok(Request::Read { offset, data }) => {
                let Some(buffers) = buffers(turn.memory, &data) else {
                    return complete_request(turn, &completion, Status::IoError).map(|()| Some(0));
                };
                completion.written = data;
                completion.response_bytes = parsed.writable_bytes;
                crate::meter::DISK_READ.add(parsed.writable_bytes);
                (Operation::Read { offset, buffers }, parsed.writable_bytes)
            }
            Ok(Request::Write { offset, data }) => {
                let Some(buffers) = buffers(turn.memory, &data) else {
                    return complete_request(turn, &completion, Status::IoError).map(|()| Some(0));
                };
                let bytes = data.iter().map(|segment| u64::from(segment.len)).sum();
                crate::meter::DISK_WRITTEN.add(bytes);
                (Operation::Write { offset, buffers, durable }, bytes)
            }
            Ok(Request::Flush) => (Operation::Flush, 0),
            Ok(Request::Discard(spans)) => (Operation::Discard { spans, durable }, 0),
            Ok(Request::WriteZeroes(spans)) => {
                let bytes = spans.iter().map(|span| span.bytes).sum();
                (Operation::Zero { spans, durable }, bytes)
            }
        };
        if operation.is_empty() {
            return complete_request(turn, &completion, Status::Ok).map(|()| Some(0));
        }
        self.in_flight[index] += 1;
        self.bytes_in_flight += bytes;
        completion.moved_bytes = bytes;
        completion.changes = operation.changes();
        self.changes.begin(&completion.changes);
        self.volume.tracker().mark_all(&completion.changes);
        // SAFETY: `buffers` made the pointers from slices of guest memory. `self.memory` keeps it
        // mapped for longer than the backend exists; nothing here holds a reference into it.
        unsafe { self.backends[turn.worker].start(Job { operation, completion }) };
        Ok(Some(bytes))
    }

    /// Whether a request must wait, because a disk copy has fallen behind or because it conflicts
    /// with one in flight. Its queue is then tried again shortly.
    fn hold_back(&mut self, request: &Request, index: usize, now: Instant) -> bool {
        let is_change = matches!(
            request,
            Request::Write { .. } | Request::Discard(_) | Request::WriteZeroes(_)
        );
        if !is_change
            || !(self.volume.tracker().is_at_limit(now) || self.changes.conflict_with(request))
        {
            return false;
        }
        self.held_queues.get_or_insert_with(|| (0, now + HELD_RETRY)).0 |= 1 << index;
        self.throttle.stop_waiting(index, now);
        true
    }

    /// Writes the serial number into these buffers, as much of it as fits.
    fn write_id(&self, id_buffer: &[Segment]) -> Status {
        let mut left = &self.serial[..];
        for segment in id_buffer {
            let (now, later) = left.split_at(left.len().min(segment.len as usize));
            if self.memory.write_slice(now, segment.addr).is_err() {
                return Status::IoError;
            }
            left = later;
        }
        Status::Ok
    }

    fn submit(&mut self, worker: usize, now: Instant) {
        // The lease may have expired during the turn.
        let all = !self.volume.lease().is_expired() && self.backends[worker].submit();
        self.retries[worker] = (!all).then(|| now + RETRY);
    }

    /// Completes the requests that are done. Without a `turn` their results are dropped.
    fn finish(&mut self, worker: usize, mut turn: Option<&mut Turn<'_>>) -> Result<(), Violation> {
        let mut done = std::mem::take(&mut self.done);
        self.backends[worker].finished(&mut done);
        let mut result = Ok(());
        for FinishedJob { job, result: outcome } in done.drain(..) {
            let Job { operation, completion } = job;
            // Mark the blocks a second time (see `tracker`), even on error: part of the write may
            // have succeeded.
            self.volume.tracker().mark_all(&completion.changes);
            self.changes.end(&completion.changes);
            let status = self.status(&operation, outcome);
            // The kernel wrote guest memory directly; even a failed read may have written some.
            mark_written(&self.memory, completion.written.iter(), usize::MAX);
            self.in_flight[completion.queue] -= 1;
            self.moderation.count_completion(completion.queue);
            self.bytes_in_flight -= completion.moved_bytes;
            if let (Some(turn), true) = (&mut turn, result.is_ok()) {
                result = complete_request(turn, &completion, status);
            }
        }
        self.done = done;
        if let (Some(turn), Ok(())) = (turn, &result) {
            for (index, queue) in turn.queues.iter_mut().enumerate() {
                if !self.moderation.delays_interrupt(index, self.in_flight[index], turn.now)
                    && queue.ready()
                {
                    queue.notify(turn.memory, turn.interrupt)?;
                }
            }
        }
        result
    }

    fn status(&mut self, operation: &Operation, outcome: io::Result<()>) -> Status {
        let Err(error) = outcome else { return Status::Ok };
        if error.raw_os_error() == Some(libc::EOPNOTSUPP) {
            return Status::Unsupported;
        }
        if matches!(error.raw_os_error(), Some(libc::EIO | libc::ESTALE)) {
            self.io_failure.get_or_insert_with(IoFailure::record);
        }
        if self.errors < ERRORS_LOGGED_MAX {
            self.errors += 1;
            tracing::error!(
                %error, request = operation.name(), volume = %self.volume.path().display(),
                "a guest's disk request failed on the host"
            );
        }
        Status::IoError
    }

    /// Waits until no request is in flight, at most until the deadline. Returns how many still are.
    fn finish_all(
        &mut self,
        mut turn: Option<&mut Turn<'_>>,
        deadline: Instant,
    ) -> Result<usize, Violation> {
        let mut in_flight = 0;
        for worker in 0..self.backends.len() {
            in_flight += self.drain_backend(worker, turn.as_deref_mut(), deadline)?;
        }
        Ok(in_flight)
    }

    fn drain_backend(
        &mut self,
        worker: usize,
        mut turn: Option<&mut Turn<'_>>,
        deadline: Instant,
    ) -> Result<usize, Violation> {
        self.backends[worker].reclaim_deferred_work();
        while self.backends[worker].in_flight() > 0 {
            let now = Instant::now();
            self.submit(worker, now);
            self.finish(worker, turn.as_deref_mut())?;
            if self.retries[worker].is_none() {
                // Resubmit short transfers, and the ring's poll for the helper thread.
                self.submit(worker, now);
            }
            let backend = &self.backends[worker];
            if backend.in_flight() > 0 {
                if now >= deadline {
                    return Ok(backend.in_flight());
                }
                let until = self.retries[worker].map_or(deadline, |retry| retry.min(deadline));
                wait_readable(backend.fd(), until.saturating_duration_since(now));
            }
        }
        self.retries[worker] = None;
        Ok(0)
    }
}

impl Operation {
    fn name(&self) -> &'static str {
        match self {
            Self::Read { .. } => "read",
            Self::Write { .. } => "write",
            Self::Flush => "flush",
            Self::Discard { .. } => "discard",
            Self::Zero { .. } => "write zeroes",
        }
    }

    /// The byte ranges of the volume that it changes.
    fn changes(&self) -> Vec<Span> {
        match self {
            Self::Write { offset, buffers, .. } => {
                vec![Span { offset: *offset, bytes: buffers.bytes(), unmap: false }]
            }
            Self::Discard { spans, .. } => {
                spans.iter().map(|span| Span { unmap: true, ..*span }).collect()
            }
            Self::Zero { spans, .. } => spans.clone(),
            Self::Read { .. } | Self::Flush => Vec::new(),
        }
    }

    /// Whether it is a request for 0 bytes.
    fn is_empty(&self) -> bool {
        match self {
            Self::Read { buffers, .. } | Self::Write { buffers, .. } => buffers.is_empty(),
            Self::Flush => false,
            Self::Discard { spans, .. } | Self::Zero { spans, .. } => spans.is_empty(),
        }
    }
}

/// The `iovec`s of these segments; `None` when one lies outside of guest memory.
fn buffers(memory: &GuestMemory, segments: &[Segment]) -> Option<Buffers> {
    let mut list = Vec::with_capacity(segments.len());
    let all = segments.iter().all(|segment| gather(memory, *segment, &mut list));
    all.then(|| Buffers::new(list))
}

/// Writes the request's status and returns its chain to the driver.
fn complete_request(
    turn: &mut Turn<'_>,
    completion: &Completion,
    status: Status,
) -> Result<(), Violation> {
    // Cannot fail: the byte's address was checked with its chain.
    let _ = turn.memory.write_obj(status.byte(), completion.status);
    // The used length counts the bytes that are certainly written, from the chain's beginning on.
    // The status is its last byte, and counts only when all before it was written.
    let response_bytes = if status == Status::Ok { completion.response_bytes } else { 0 };
    let written = response_bytes + u64::from(response_bytes == completion.writable_bytes);
    let written = u32::try_from(written).unwrap_or(u32::MAX);
    turn.queues[completion.queue].complete(turn.memory, completion.head, written)
}

impl VirtioDevice for Blk {
    fn kind(&self) -> DeviceKind {
        DeviceKind {
            number: 2,
            transitional_id: Some(0x1001),
            name: "virtio-blk",
            class: ClassCode(0x01, 0x80, 0x00),
            section: kind::VIRTIO_BLK,
            section_version: 1,
        }
    }

    fn queue_sizes(&self) -> &'static [u16] {
        &QUEUE_SIZES[..self.queues]
    }

    fn features(&self) -> u64 {
        let common = 1 << VIRTIO_BLK_F_SEG_MAX
            | 1 << VIRTIO_BLK_F_BLK_SIZE
            | 1 << VIRTIO_BLK_F_FLUSH
            | 1 << VIRTIO_BLK_F_MQ;
        let rest = if self.volume.is_read_only() {
            1 << VIRTIO_BLK_F_RO
        } else {
            1 << VIRTIO_BLK_F_DISCARD | 1 << VIRTIO_BLK_F_WRITE_ZEROES
        };
        common | rest | u64::from(self.topology.is_some()) << VIRTIO_BLK_F_TOPOLOGY
    }

    /// `virtio_blk_config`. Fields of features that are not offered are 0.
    fn config(&self) -> Vec<u8> {
        let block_bytes = self.block_bytes;
        let mut out = Encoder::new();
        out.u64(self.volume.sectors());
        // size_max; then seg_max, geometry, blk_size.
        out.u32(0);
        out.u32(SEGMENTS_MAX);
        out.u32(0);
        out.u32(block_bytes);
        // The physical block as a power of two, its alignment, and the smallest and the best size
        // of a request. Then writeback and one unused byte.
        let blocks = self.topology.map_or(0, |it| it.physical_block_bytes / block_bytes);
        out.raw(&[blocks.checked_ilog2().unwrap_or(0) as u8, 0]);
        out.u16(blocks as u16);
        out.u32(0);
        out.u16(0);
        out.u16(self.queues as u16);
        if !self.volume.is_read_only() {
            out.u32(DISCARD_SECTORS_MAX);
            out.u32(RANGES_MAX as u32);
            out.u32(self.topology.map_or(block_bytes, |it| it.discard_bytes) / SECTOR_BYTES as u32);
            out.u32(ZERO_SECTORS_MAX);
            out.u32(RANGES_MAX as u32);
            out.bool(self.volume.zeroes_may_unmap());
        }
        out.into_bytes()
    }

    fn activate(&mut self, features: u64) {
        self.features = features;
    }

    fn reset(&mut self) {
        assert!(
            self.backends.iter().all(|backend| backend.in_flight() == 0),
            "reset with requests in flight"
        );
        (self.blocked_queues, self.held_queues) = (0, None);
        self.throttle.clear_waiting();
        self.moderation = Moderation::default();
        self.features = 0;
    }

    fn run(&mut self, turn: &mut Turn<'_>, event: Event) -> Result<TurnEnd, Violation> {
        let mut end = TurnEnd::Idle;
        match event {
            Event::Queue(index) => end = self.begin_requests(turn, index)?,
            Event::Backend => {
                self.finish(turn.worker, Some(&mut *turn))?;
                // Resubmit the remainder of short transfers.
                self.submit(turn.worker, turn.now);
                let own = if self.backends.len() > 1 { 1 << turn.worker } else { u8::MAX };
                self.poll_queues(turn, own)?;
            }
            Event::Timer => {
                self.flush_moderation(turn)?;
                // Any worker's timer may fire first. A backend that retries submits at once.
                for worker in 0..self.backends.len() {
                    if worker == turn.worker || self.retries[worker].is_some() {
                        self.submit(worker, turn.now);
                    }
                }
                self.begin_rate_limited(turn)?;
                let due = self.held_queues.take_if(|(_, retry)| *retry <= turn.now);
                self.blocked_queues |= due.map_or(0, |(queues, _)| queues);
            }
        }
        self.resume_blocked_queues(turn)?;
        if self.can_resume_queues()
            || event == Event::Backend && self.backends[turn.worker].has_deferred_work()
        {
            end = TurnEnd::More;
        }
        Ok(end)
    }

    fn lease(&self) -> Lease {
        self.volume.lease().clone()
    }

    fn worker_count(&self) -> usize {
        self.backends.len()
    }

    fn take_deferred_work(&mut self, worker: usize) -> Option<DeferredWork> {
        let work = self.backends[worker].take_deferred_work()?;
        // Keeps guest memory mapped even if the device is dropped meanwhile.
        let memory = self.memory.clone();
        Some(Box::new(move || {
            work();
            drop(memory);
        }))
    }

    fn backend_fd(&self, worker: usize) -> Option<RawFd> {
        Some(self.backends[worker].fd())
    }

    fn wants_backend_event(&self) -> bool {
        true
    }

    fn deadline(&self) -> Option<Instant> {
        self.retries
            .into_iter()
            .chain([self.throttle.deadline(), self.moderation.deadline()])
            .chain([self.held_queues.map(|(_, retry)| retry)])
            .flatten()
            .min()
    }

    fn drain(
        &mut self,
        turn: Option<&mut Turn<'_>>,
        deadline: Instant,
    ) -> Result<usize, Violation> {
        if turn.is_none() {
            (self.blocked_queues, self.held_queues) = (0, None);
            self.throttle.clear_waiting();
        }
        self.finish_all(turn, deadline)
    }

    /// There are no requests in flight to save, as the device is paused.
    fn save(&self, out: &mut Encoder) {
        out.u64(self.volume.sectors());
        out.bool(self.volume.is_read_only());
    }

    fn restore(
        &mut self,
        _version: u32,
        fields: &mut Decoder<'_>,
        features: Option<u64>,
    ) -> Result<(), StateError> {
        let (sectors, read_only) = (fields.u64("blk sectors")?, fields.bool("blk read_only")?);
        let mine = (self.volume.sectors(), self.volume.is_read_only());
        if sectors != mine.0 {
            return Err(StateError::value("blk sectors", sectors, mine.0.to_string()));
        }
        if read_only != mine.1 {
            return Err(StateError::value("blk read_only", read_only, mine.1.to_string()));
        }
        self.features = features.unwrap_or(0);
        Ok(())
    }
}
