//! The engine that serves one queue of a disk, whatever its controller is. It takes requests from the
//! queue to their completion: admission, metering, the backend, interrupt moderation and draining.
//! A [`Protocol`] translates between it and the guest's driver.

#![allow(private_bounds, reason = "only this crate implements protocols")]

use std::io;
use std::os::fd::RawFd;
use std::sync::Arc;
use std::time::{Duration, Instant};

use drover_vmm_api::lease::Lease;

use super::admission::Admission;
use super::backend::{
    self, Backend, Buffers, Completion, FinishedJob, Job, Operation, wait_readable,
};
use super::health::IoFailure;
use super::limits::Cost;
use super::moderation::Moderation;
use super::requests::{Request, Status};
use super::segments::length;
use super::volume::Volume;
use crate::memory::GuestMemory;
use crate::state::{Decoder, Encoder, StateError};
use crate::virtio::buffers::{gather, mark_written};
use crate::virtio::{
    DeferredWork, DeviceKind, Event, Segment, Turn, TurnEnd, Violation, VirtioDevice,
};

/// The size of each queue. SeaBIOS rejects larger ones.
pub(crate) const QUEUE_SIZE: u16 = 256;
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

/// The format of a controller's requests, and the parts of a [`VirtioDevice`] that depend on it.
pub(crate) trait Protocol: Send + 'static {
    /// The data needed to return a request to the driver.
    type Reply: Send;
    const KIND: DeviceKind;

    /// Parses the request at `head`. One that has to wait is parsed again later, so only a request
    /// that is completed directly may have effects. An error stops the device.
    fn parse(
        &mut self,
        turn: &Turn<'_>,
        head: u16,
        segments: &[Segment],
    ) -> Result<(Self::Reply, Action), &'static str>;

    /// Writes a request's result. Returns the number of bytes written into its chain.
    fn reply(&mut self, turn: &Turn<'_>, reply: Self::Reply, status: Status) -> u32;

    /// Whether the driver wants all of its requests back. Those that have not begun are then
    /// aborted, and [`end_abort`](Self::end_abort) is called when the others have completed.
    fn is_abort_requested(&self) -> bool {
        false
    }
    fn end_abort(&mut self, _turn: &Turn<'_>) {}

    fn features(&self) -> u64 {
        0
    }
    fn config(&self) -> Vec<u8> {
        Vec::new()
    }
    /// Receives the features that the driver has accepted, or 0 at a reset.
    fn set_features(&mut self, _features: u64) {}
    /// Reads the fields of the device's section that follow those of its volume.
    fn restore(&mut self, _fields: &mut Decoder<'_>) -> Result<(), StateError> {
        Ok(())
    }
}

/// The engine's part in a parsed request.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Action {
    /// If `is_durable`, the request's changes are on stable storage when it completes.
    Execute { request: Request, is_durable: bool },
    /// The request does not access the volume.
    Complete(Status),
}

/// A volume with a backend for each queue, to be attached to a controller.
pub struct Disk {
    pub(super) backends: Vec<Box<dyn Backend>>,
    pub(crate) volume: Arc<Volume>,
    pub(crate) memory: GuestMemory,
}

impl Disk {
    /// A disk with this number of queues, for a guest with this memory.
    ///
    /// # Errors
    /// When the system has no file descriptors left.
    pub fn new(volume: Arc<Volume>, queues: u32, memory: GuestMemory) -> io::Result<Self> {
        let backends = (0..queues.max(1)).map(|_| backend::best(&volume, QUEUE_SIZE.into()));
        Ok(Self { backends: backends.collect::<io::Result<_>>()?, volume, memory })
    }

    pub(crate) fn queues(&self) -> usize {
        self.backends.len()
    }

    /// The engine of the first queue, which holds the others as its shards. The device numbers the
    /// queues from `first_queue` on, and `protocol` is called with each number.
    pub(crate) fn serve<P: Protocol>(
        self,
        first_queue: usize,
        protocol: impl Fn(usize) -> P,
    ) -> Engine<P> {
        let queue_sizes = vec![QUEUE_SIZE; self.queues()];
        let admissions = Admission::for_queues(&self.volume).skip(first_queue);
        let mut queues =
            self.backends.into_iter().zip(admissions).map(|(backend, admission)| Engine {
                backend,
                others: Vec::new(),
                memory: self.memory.clone(),
                volume: Arc::clone(&self.volume),
                protocol: protocol(admission.queue()),
                queue_sizes: queue_sizes.clone(),
                replies: Vec::new(),
                free_tickets: Vec::new(),
                in_flight: 0,
                bytes_in_flight: 0,
                is_pending: false,
                is_aborting: false,
                retry: None,
                admission,
                moderation: Moderation::default(),
                segments: Vec::new(),
                done: Vec::new(),
                errors: 0,
                io_failure: None,
            });
        let Some(first) = queues.next() else { unreachable!("a disk has a queue") };
        Engine { others: queues.map(|queue| Box::new(queue) as _).collect(), ..first }
    }
}

/// One queue of a disk.
pub struct Engine<P: Protocol> {
    // Declared, and so dropped, before the memory that its jobs point into.
    backend: Box<dyn Backend>,
    /// The other queues, until the transport takes them.
    others: Vec<Box<dyn VirtioDevice>>,
    memory: GuestMemory,
    pub(super) volume: Arc<Volume>,
    pub(super) protocol: P,
    queue_sizes: Vec<u16>,
    /// The head and the reply of each request in flight, by its job's ticket. Heads cannot serve as
    /// tickets, because a guest can use one twice.
    replies: Vec<Option<(u16, P::Reply)>>,
    free_tickets: Vec<usize>,
    in_flight: u16,
    bytes_in_flight: u64,
    /// The queue may have requests for which no notification will come.
    is_pending: bool,
    /// An abort waits for the requests in flight.
    is_aborting: bool,
    /// The time of the next attempt after an incomplete submission.
    retry: Option<Instant>,
    admission: Admission,
    moderation: Moderation,
    segments: Vec<Segment>,
    done: Vec<FinishedJob>,
    errors: u32,
    io_failure: Option<IoFailure>,
}

impl<P: Protocol> Engine<P> {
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
            let Some(begun) = self.begin(turn, head)? else {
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
    fn begin(&mut self, turn: &mut Turn<'_>, head: u16) -> Result<Option<u64>, Violation> {
        let (reply, request, durable) = match self.parse(turn, head)? {
            (reply, Action::Execute { request, is_durable }) => (reply, request, is_durable),
            (reply, Action::Complete(status)) => {
                return self.complete(turn, head, reply, status).map(|()| Some(0));
            }
        };
        let (cost, changes) = (Cost::of(&request), request.changes());
        if !self.admission.begin(turn, cost, &changes) {
            return Ok(None);
        }
        let mut written = Vec::new();
        let operation = match request {
            Request::Read { offset, data } => buffers(turn.memory, &data).map(|buffers| {
                crate::meter::DISK_READ.add(length(&data));
                written = data;
                Operation::Read { offset, buffers }
            }),
            Request::Write { offset, data } => buffers(turn.memory, &data).map(|buffers| {
                crate::meter::DISK_WRITTEN.add(length(&data));
                Operation::Write { offset, buffers, durable }
            }),
            Request::Flush => Some(Operation::Flush),
            Request::Discard(spans) => Some(Operation::Discard { spans, durable }),
            Request::WriteZeroes(spans) => Some(Operation::Zero { spans, durable }),
        };
        let operation = match operation {
            Some(operation) if !operation.is_empty() => operation,
            other => {
                self.admission.end(&changes);
                let status = if other.is_some() { Status::Ok } else { Status::IoError };
                return self.complete(turn, head, reply, status).map(|()| Some(0));
            }
        };
        let ticket = self.free_tickets.pop().unwrap_or_else(|| {
            self.replies.push(None);
            self.replies.len() - 1
        });
        self.replies[ticket] = Some((head, reply));
        let bytes = cost.bytes;
        let completion =
            Completion { began: turn.now, ticket, moved_bytes: bytes, changes, written };
        self.in_flight += 1;
        self.bytes_in_flight += bytes;
        if operation.is_transfer() {
            self.moderation.begin_transfer();
        }
        // SAFETY: `buffers` made the pointers from slices of guest memory. `self.memory` keeps it
        // mapped for longer than the backend exists; nothing here holds a reference into it.
        unsafe { self.backend.start(Job { operation, completion }) };
        Ok(Some(bytes))
    }

    fn parse(&mut self, turn: &Turn<'_>, head: u16) -> Result<(P::Reply, Action), Violation> {
        let parsed = self.protocol.parse(turn, head, &self.segments);
        parsed.map_err(|what| Violation::Shape { queue: self.admission.queue(), head, what })
    }

    /// Returns a request to the driver.
    fn complete(
        &mut self,
        turn: &mut Turn<'_>,
        head: u16,
        reply: P::Reply,
        status: Status,
    ) -> Result<(), Violation> {
        let written = self.protocol.reply(turn, reply, status);
        turn.queues[0].complete(turn.memory, head, written)
    }

    /// Advances an abort. Returns whether it still waits; newer requests then stay in the queue.
    fn abort(&mut self, turn: &mut Turn<'_>) -> Result<bool, Violation> {
        if !std::mem::replace(&mut self.is_aborting, true) {
            self.admission.stop_waiting(turn);
            for _ in 0..QUEUE_SIZE {
                let Some(head) = turn.queues[0].pop(turn.memory, &mut self.segments)? else {
                    break;
                };
                let (reply, status) = match self.parse(turn, head)? {
                    (reply, Action::Execute { .. }) => (reply, Status::Aborted),
                    (reply, Action::Complete(status)) => (reply, status),
                };
                self.complete(turn, head, reply, status)?;
            }
        }
        self.submit_and_finish(turn)?;
        if self.in_flight == 0 {
            (self.is_aborting, self.is_pending) = (false, true);
            self.protocol.end_abort(turn);
        }
        Ok(self.is_aborting)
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
            self.free_tickets.push(completion.ticket);
            let reply = self.replies[completion.ticket].take();
            if let (Some(turn), Some((head, reply)), true) = (&mut turn, reply, result.is_ok()) {
                result = self.complete(turn, head, reply, status);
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

impl<P: Protocol> VirtioDevice for Engine<P> {
    fn kind(&self) -> DeviceKind {
        P::KIND
    }

    fn queue_sizes(&self) -> &[u16] {
        &self.queue_sizes
    }

    fn features(&self) -> u64 {
        self.protocol.features()
    }

    fn config(&self) -> Vec<u8> {
        self.protocol.config()
    }

    fn activate(&mut self, features: u64) {
        self.protocol.set_features(features);
    }

    fn reset(&mut self) {
        assert_eq!(self.in_flight, 0, "reset with requests in flight");
        (self.is_pending, self.is_aborting) = (false, false);
        self.admission.clear();
        self.moderation = Moderation::default();
        self.protocol.set_features(0);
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
        let is_held = self.protocol.is_abort_requested() && self.abort(turn)?;
        let taken = if self.is_pending && !is_held { self.take_requests(turn) } else { Ok(false) };
        // Submit the requests already started, even after an error.
        self.submit_and_finish(turn)?;
        self.moderation.end_flush();
        self.is_pending = taken? || self.moderation.needs_notifications();
        // The last completion may have come after the abort's own check.
        let has_more = is_held && self.in_flight == 0
            || self.is_pending && !self.is_full()
            || self.backend.has_deferred_work();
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
        save_volume(&self.volume, out);
    }

    fn restore(
        &mut self,
        _version: u32,
        fields: &mut Decoder<'_>,
        features: Option<u64>,
    ) -> Result<(), StateError> {
        check_volume(&self.volume, fields)?;
        self.protocol.set_features(features.unwrap_or(0));
        self.protocol.restore(fields)
    }
}

/// Writes the fields with which the section of every disk begins.
pub(crate) fn save_volume(volume: &Volume, out: &mut Encoder) {
    out.u64(volume.sectors());
    out.bool(volume.is_read_only());
}

/// Reads those fields, and fails unless they describe this volume.
pub(crate) fn check_volume(volume: &Volume, fields: &mut Decoder<'_>) -> Result<(), StateError> {
    let (sectors, read_only) = (fields.u64("blk sectors")?, fields.bool("blk read_only")?);
    let mine = (volume.sectors(), volume.is_read_only());
    if sectors != mine.0 {
        return Err(StateError::value("blk sectors", sectors, mine.0.to_string()));
    }
    if read_only != mine.1 {
        return Err(StateError::value("blk read_only", read_only, mine.1.to_string()));
    }
    Ok(())
}
