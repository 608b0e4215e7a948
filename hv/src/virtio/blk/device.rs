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

use super::admission::Admission;
use super::backend::{
    self, Backend, Buffers, Completion, FinishedJob, Job, Operation, wait_readable,
};
use super::health::IoFailure;
use super::limits::Cost;
use super::moderation::Moderation;
use super::requests::{
    DISCARD_SECTORS_MAX, ID_BYTES, RANGES_MAX, Request, Rules, Status, ZERO_SECTORS_MAX, parse,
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

const QUEUE_SIZE: u16 = 256;
/// Maximum number of data buffers of one request: all but its header and its status.
const SEGMENTS_MAX: u32 = QUEUE_SIZE as u32 - 2;
/// Maximum requests and bytes started per turn. Both are bounded because cached data is copied
/// within the turn.
const TURN_REQUESTS_MAX: usize = 64;
const TURN_BYTES_MAX: u64 = 16 << 20;
/// Submission batch size, so that the driver gets the first completions while later requests are
/// still being copied.
const SUBMIT_BYTES: u64 = 256 << 10;
/// With direct I/O, batches begin at this size and double the requests in flight, so that an idle
/// disk does not wait until the whole queue has been read.
const SUBMIT_REQUESTS_MIN: u16 = 4;
/// Limit on in-flight bytes, which a pause or reset must wait for. Each queue has an equal share,
/// which its last request may exceed.
pub(super) const IN_FLIGHT_BYTES_MAX: u64 = 256 << 20;
/// Delay before resubmitting requests that io_uring could not accept.
const RETRY: Duration = Duration::from_millis(10);
/// Maximum errors logged per queue over the machine's lifetime, so that a guest cannot flood the
/// log.
const ERRORS_LOGGED_MAX: u32 = 8;

/// One queue of a virtio block device. The first also describes the device.
pub struct Blk {
    // Declared, and so dropped, before the memory that its jobs point into.
    backend: Box<dyn Backend>,
    /// The other queues, until the transport takes them.
    others: Vec<Box<dyn VirtioDevice>>,
    memory: GuestMemory,
    volume: Arc<Volume>,
    /// The logical sector size that the guest sees. The volume emulates it if the host's is larger.
    block_bytes: u32,
    topology: Option<DiskTopology>,
    serial: [u8; ID_BYTES],
    queue_sizes: Vec<u16>,
    features: u64,
    in_flight: u16,
    bytes_in_flight: u64,
    /// The queue may have requests for which no notification will come.
    is_pending: bool,
    /// The time of the next attempt after an incomplete submission.
    retry: Option<Instant>,
    admission: Admission,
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
    /// A device with this volume and number of queues, for a guest with this memory. `serial` is cut
    /// to 20 bytes.
    ///
    /// # Errors
    /// When the system has no file descriptors left.
    pub fn new(
        volume: Arc<Volume>,
        serial: &str,
        queues: u32,
        memory: GuestMemory,
    ) -> io::Result<Self> {
        let backends = (0..queues.max(1)).map(|_| backend::best(&volume, QUEUE_SIZE.into()));
        Ok(Self::with_backends(backends.collect::<io::Result<_>>()?, volume, serial, memory))
    }

    /// A device with a queue for each backend.
    pub(super) fn with_backends(
        backends: Vec<Box<dyn Backend>>,
        volume: Arc<Volume>,
        serial: &str,
        memory: GuestMemory,
    ) -> Self {
        let mut id = [0; ID_BYTES];
        for (to, from) in id.iter_mut().zip(serial.bytes()) {
            *to = from;
        }
        let queue_sizes = vec![QUEUE_SIZE; backends.len()];
        let parts = backends.into_iter().zip(Admission::for_queues(&volume));
        let mut queues = parts.map(|(backend, admission)| Self {
            backend,
            others: Vec::new(),
            memory: memory.clone(),
            volume: Arc::clone(&volume),
            topology: None,
            block_bytes: SECTOR_BYTES as u32,
            serial: id,
            queue_sizes: queue_sizes.clone(),
            features: 0,
            in_flight: 0,
            bytes_in_flight: 0,
            is_pending: false,
            retry: None,
            admission,
            moderation: Moderation::default(),
            segments: Vec::new(),
            done: Vec::new(),
            errors: 0,
            io_failure: None,
        });
        let Some(first) = queues.next() else { unreachable!("a device has a queue") };
        Self { others: queues.map(|queue| Box::new(queue) as _).collect(), ..first }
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
        self.admission.set_limits(limits, now);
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

    /// Whether the queue has used up its share of the bytes in flight.
    fn is_full(&self) -> bool {
        self.bytes_in_flight * self.queue_sizes.len() as u64 >= IN_FLIGHT_BYTES_MAX
    }

    /// Submits the requests that began, and completes those that are done already: mostly reads and
    /// writes of the page cache.
    fn submit_and_finish(&mut self, turn: &mut Turn<'_>) -> Result<(), Violation> {
        self.submit(turn.now);
        self.finish(Some(&mut *turn))?;
        if self.retry.is_none() {
            // Resubmit the remainder of short transfers.
            self.submit(turn.now);
        }
        Ok(())
    }

    /// Begins as many requests as a turn allows. Returns whether the queue is still pending.
    fn take_requests(&mut self, turn: &mut Turn<'_>) -> Result<bool, Violation> {
        let rules = self.rules(&turn.queues[0]);
        let (mut bytes, mut submitted, mut at_disk) = (0, 0, self.in_flight);
        turn.queues[0].disable_kicks(turn.memory)?;
        for _ in 0..TURN_REQUESTS_MAX {
            if self.is_full() {
                self.admission.stop_waiting(turn);
                break;
            }
            let queue = &mut turn.queues[0];
            let Some(head) = queue.pop(turn.memory, &mut self.segments)? else {
                // The worker handles the queue again right after deferred work. Until then a
                // notification would only cost the guest an exit.
                let is_pending = self.backend.has_deferred_work();
                if !is_pending
                    && !self.moderation.polls(turn.now)
                    && queue.enable_kicks(turn.memory)?
                {
                    continue;
                }
                self.admission.stop_waiting(turn);
                return Ok(is_pending);
            };
            if self.in_flight >= queue.size() {
                let what = "was added while the maximum number of requests was in flight";
                return Err(Violation::Shape { queue: self.admission.queue(), head, what });
            }
            let Some(begun) = self.begin(turn, head, &rules)? else {
                turn.queues[0].rewind(1);
                return Ok(false);
            };
            bytes += begun;
            if bytes > TURN_BYTES_MAX {
                break;
            }
            let is_batch_due = self.volume.is_uncached()
                && self.in_flight - at_disk >= at_disk.max(SUBMIT_REQUESTS_MIN);
            if is_batch_due || bytes - submitted >= SUBMIT_BYTES {
                self.submit_and_finish(turn)?;
                (submitted, at_disk) = (bytes, self.in_flight);
            }
        }
        Ok(true)
    }

    /// Begins the request whose buffers are in `segments`, or completes it directly. Returns how
    /// many bytes it transfers, or `None` when the rate limits or a disk copy do not allow it yet.
    fn begin(
        &mut self,
        turn: &mut Turn<'_>,
        head: u16,
        rules: &Rules,
    ) -> Result<Option<u64>, Violation> {
        let parsed = parse(turn.memory, &self.segments, rules)
            .map_err(|what| Violation::Shape { queue: self.admission.queue(), head, what })?;
        let request = parsed.request.as_ref();
        let (cost, changes) = request.map(|it| (Cost::of(it), it.changes())).unwrap_or_default();
        if !self.admission.begin(turn, cost, &changes) {
            return Ok(None);
        }
        let mut completion = Completion {
            began: turn.now,
            head,
            status: parsed.status,
            writable_bytes: parsed.writable_bytes,
            response_bytes: 0,
            moved_bytes: 0,
            changes,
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
                    self.admission.end(&completion.changes);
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
        self.in_flight += 1;
        self.bytes_in_flight += bytes;
        completion.moved_bytes = bytes;
        if operation.is_transfer() {
            self.moderation.begin_transfer();
        }
        // SAFETY: `buffers` made the pointers from slices of guest memory. `self.memory` keeps it
        // mapped for longer than the backend exists; nothing here holds a reference into it.
        unsafe { self.backend.start(Job { operation, completion }) };
        Ok(Some(bytes))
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

    fn submit(&mut self, now: Instant) {
        // The lease may have expired during the turn.
        let all = !self.volume.lease().is_expired() && self.backend.submit();
        self.retry = (!all).then(|| now + RETRY);
    }

    /// Completes the requests that are done. Without a `turn` their results are dropped.
    fn finish(&mut self, mut turn: Option<&mut Turn<'_>>) -> Result<(), Violation> {
        let mut done = std::mem::take(&mut self.done);
        self.backend.finished(&mut done);
        let mut result = Ok(());
        for FinishedJob { job, result: outcome } in done.drain(..) {
            let Job { operation, completion } = job;
            self.admission.end(&completion.changes);
            let status = self.status(&operation, outcome);
            // The kernel wrote guest memory directly; even a failed read may have written some.
            mark_written(&self.memory, completion.written.iter(), usize::MAX);
            self.in_flight -= 1;
            if operation.is_transfer() {
                let now = turn.as_ref().map_or(completion.began, |turn| turn.now);
                self.moderation.end_transfer(now.saturating_duration_since(completion.began));
            }
            self.bytes_in_flight -= completion.moved_bytes;
            if let (Some(turn), true) = (&mut turn, result.is_ok()) {
                result = complete_request(turn, &completion, status);
            }
        }
        self.done = done;
        if let (Some(turn), Ok(())) = (turn, &result)
            && !self.moderation.delays_interrupt(turn.now)
            && turn.queues[0].ready()
        {
            turn.queues[0].notify(turn.memory, turn.interrupt)?;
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
        self.backend.reclaim_deferred_work();
        while self.backend.in_flight() > 0 {
            let now = Instant::now();
            self.submit(now);
            self.finish(turn.as_deref_mut())?;
            if self.retry.is_none() {
                // Resubmit short transfers, and the ring's poll for the helper thread.
                self.submit(now);
            }
            let backend = &self.backend;
            if backend.in_flight() > 0 {
                if now >= deadline {
                    return Ok(backend.in_flight());
                }
                let until = self.retry.map_or(deadline, |retry| retry.min(deadline));
                wait_readable(backend.fd(), until.saturating_duration_since(now));
            }
        }
        self.retry = None;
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

    fn is_transfer(&self) -> bool {
        matches!(self, Self::Read { .. } | Self::Write { .. })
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
    turn.queues[0].complete(turn.memory, completion.head, written)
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

    fn queue_sizes(&self) -> &[u16] {
        &self.queue_sizes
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
        out.u16(self.queue_sizes.len() as u16);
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
        assert_eq!(self.in_flight, 0, "reset with requests in flight");
        self.is_pending = false;
        self.admission.clear();
        self.moderation = Moderation::default();
        self.features = 0;
    }

    fn run(&mut self, turn: &mut Turn<'_>, event: Event) -> Result<TurnEnd, Violation> {
        match event {
            Event::Queue(_) => self.is_pending = true,
            Event::Backend => self.finish(Some(&mut *turn))?,
            Event::Timer => {
                self.moderation.begin_flush(turn.now);
                self.is_pending |= self.admission.take_due(turn.now);
            }
        }
        self.is_pending |= self.moderation.take_polled();
        let taken = if self.is_pending { self.take_requests(turn) } else { Ok(false) };
        // Submit the requests already started, even after an error.
        self.submit_and_finish(turn)?;
        self.moderation.end_flush();
        self.is_pending = taken? || self.moderation.needs_notifications();
        let has_more = self.is_pending && !self.is_full() || self.backend.has_deferred_work();
        Ok(if has_more { TurnEnd::More } else { TurnEnd::Idle })
    }

    fn lease(&self) -> Lease {
        self.volume.lease().clone()
    }

    fn take_shards(&mut self) -> Vec<Box<dyn VirtioDevice>> {
        std::mem::take(&mut self.others)
    }

    fn is_busy(&self) -> Option<bool> {
        Some(self.in_flight > 0)
    }

    fn take_deferred_work(&mut self) -> Option<DeferredWork> {
        let work = self.backend.take_deferred_work()?;
        // Keeps guest memory mapped even if the device is dropped meanwhile.
        let memory = self.memory.clone();
        Some(Box::new(move || {
            work();
            drop(memory);
        }))
    }

    fn backend_fd(&self) -> Option<RawFd> {
        Some(self.backend.fd())
    }

    fn wants_backend_event(&self) -> bool {
        true
    }

    fn deadline(&self) -> Option<Instant> {
        [self.retry, self.admission.deadline(), self.moderation.deadline()]
            .into_iter()
            .flatten()
            .min()
    }

    fn drain(
        &mut self,
        turn: Option<&mut Turn<'_>>,
        deadline: Instant,
    ) -> Result<usize, Violation> {
        if turn.is_none() {
            self.is_pending = false;
            self.admission.clear();
            self.moderation.cancel_timer();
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
