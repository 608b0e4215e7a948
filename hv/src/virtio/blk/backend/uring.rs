//! The io_uring backend: the kernel executes many jobs at a time, and no thread of the VMM waits.
//!
//! A job stays in `jobs` from its start until its completion was read; its index there is the user
//! data of its ring entry. The rest of a partly executed job is submitted again. The device's
//! worker calls these methods, and the thread that pauses or resets the device, one at a time under
//! the device's lock.
//!
//! The ring's own file descriptor signals completions: it is readable while there are unread ones.
//! Jobs whose data are in the page cache complete within [`submit`](Backend::submit). When they are
//! read directly afterwards, the worker is not woken for them, while an eventfd would have to be
//! read each time.
//!
//! The file is not registered with the ring, which could then write to it after
//! [`Volume::close`] (I1). Nor are buffers: pinned memory can be neither returned nor swapped.

use std::collections::VecDeque;
use std::io;
use std::os::fd::{AsRawFd, RawFd};
use std::sync::Arc;
use std::time::Duration;

use io_uring::register::Restriction;
use io_uring::{IoUring, opcode, squeue, types};
use vmm_sys_util::eventfd::EventFd;

use super::cached_reads::CachedReads;
use super::{Backend, FinishedJob, Job, Operation, ThreadBackend, eventfd, wait_readable};
use crate::virtio::DeferredWork;
use crate::virtio::blk::volume::Volume;

/// Entries of the submission queue; further jobs wait for the next call of `submit`.
const ENTRIES_MAX: u32 = 128;
/// Maximum number of kernel threads of one ring, for bounded and for unbounded work. The kernel's
/// default grows with the number of CPUs.
const KERNEL_WORKERS_MAX: [u32; 2] = [8, 8];
/// Maximum retries of a job after the kernel was interrupted or short of memory.
const RETRIES_MAX: u32 = 16;
/// Interval between submission attempts while the kernel is short of resources.
const RETRY: Duration = Duration::from_millis(10);
/// User data of the entry that polls `event`. That of a job is its index.
const EVENT: u64 = u64::MAX;

/// Creates a ring restricted to the opcodes that this backend uses. Seccomp does not filter
/// io_uring operations, so a compromised VMM could otherwise open files and sockets through the
/// ring.
pub(super) fn restricted_ring(entries: u32, completions: u32) -> io::Result<IoUring> {
    let mut builder = IoUring::builder();
    builder.setup_cqsize(completions);
    let ring = match builder.clone().setup_r_disabled().build(entries) {
        // Linux before 5.10 has no restrictions.
        Err(error) if error.kind() == io::ErrorKind::InvalidInput => return builder.build(entries),
        ring => ring?,
    };
    // Unsupported before Linux 5.15, which applies its own limit.
    let _ = ring.submitter().register_iowq_max_workers(&mut KERNEL_WORKERS_MAX.clone());
    let operations =
        [opcode::Readv::CODE, opcode::Writev::CODE, opcode::Fsync::CODE, opcode::PollAdd::CODE];
    ring.submitter().register_restrictions(&mut operations.map(Restriction::sqe_op))?;
    ring.submitter().register_enable_rings()?;
    Ok(ring)
}

/// The ring of one queue.
pub(in crate::virtio::blk) struct UringBackend {
    // Dropped in this order: the ring, its jobs, the file.
    ring: IoUring,
    jobs: Vec<Option<Slot>>,
    free: Vec<usize>,
    /// Indices into `jobs` that are not in the submission queue yet.
    waiting: VecDeque<usize>,
    /// Executes discards, zeroing and unaligned requests.
    helper: ThreadBackend,
    /// Executes cached reads, where io_uring is slow at it.
    cached_reads: CachedReads,
    /// Whether this volume uses `cached_reads`; `None` before the first read.
    defers_cached_reads: Option<bool>,
    /// Signalled by `helper` and `cached_reads` when jobs finish.
    event: Arc<EventFd>,
    /// The ring has an entry that completes when `event` is signalled.
    watches_event: bool,
    volume: Arc<Volume>,
}

struct Slot {
    job: Job,
    retries: u32,
}

impl UringBackend {
    /// A ring for at most `jobs_max` jobs.
    ///
    /// # Errors
    /// When the system does not allow it, or is too old to keep every completion (Linux 5.5).
    pub(in crate::virtio::blk) fn new(volume: &Arc<Volume>, jobs_max: u32) -> io::Result<Self> {
        let entries = jobs_max.min(ENTRIES_MAX);
        // One more completion for the poll of `event`.
        let ring = restricted_ring(entries, jobs_max + 1)?;
        if !ring.params().is_feature_nodrop() {
            return Err(io::ErrorKind::Unsupported.into());
        }
        let event = Arc::new(eventfd()?);
        Ok(Self {
            ring,
            jobs: Vec::new(),
            free: Vec::new(),
            waiting: VecDeque::new(),
            helper: ThreadBackend::serial(volume, Arc::clone(&event)),
            cached_reads: CachedReads::new(volume, Arc::clone(&event)),
            defers_cached_reads: volume.is_uncached().then_some(false),
            event,
            watches_event: false,
            volume: Arc::clone(volume),
        })
    }

    /// Defers cached reads to the worker, whatever the volume is.
    #[cfg(test)]
    pub(in crate::virtio::blk) fn with_deferred_cached_reads(mut self) -> Self {
        self.defers_cached_reads = Some(true);
        self
    }

    /// Whether the worker is to execute this operation.
    fn is_deferred(&mut self, operation: &Operation) -> bool {
        let Operation::Read { offset, buffers } = operation else { return false };
        let volume = &self.volume;
        *self.defers_cached_reads.get_or_insert_with(|| !volume.supports_nowait())
            && volume.is_cached(*offset, buffers.bytes())
    }

    /// Queues a job for the ring.
    fn enqueue(&mut self, job: Job) {
        let slot = Some(Slot { job, retries: 0 });
        let index = if let Some(index) = self.free.pop() {
            self.jobs[index] = slot;
            index
        } else {
            self.jobs.push(slot);
            self.jobs.len() - 1
        };
        self.waiting.push_back(index);
    }

    /// Whether `event` will be signalled for jobs in flight.
    fn needs_event(&self) -> bool {
        self.helper.in_flight() > 0 || self.cached_reads.will_signal()
    }

    /// How many jobs are in `jobs`.
    fn held(&self) -> usize {
        self.jobs.len() - self.free.len()
    }

    /// Moves waiting jobs into the submission queue, as far as there is space.
    fn fill(&mut self) {
        if self.needs_event() && !self.watches_event {
            let event = types::Fd(self.event.as_raw_fd());
            let entry = opcode::PollAdd::new(event, libc::POLLIN as u32).build().user_data(EVENT);
            // SAFETY: the entry points to no memory, and the event is open as long as the ring.
            if unsafe { self.ring.submission().push(&entry) }.is_err() {
                return;
            }
            self.watches_event = true;
        }
        while let Some(index) = self.waiting.front().copied() {
            let entry = self.entry(index);
            // SAFETY: the entry's buffers, and the list of them, live in `jobs` until the
            // completion is read; `drop` waits for it. The file is open as long as the ring.
            if unsafe { self.ring.submission().push(&entry) }.is_err() {
                return;
            }
            self.waiting.pop_front();
        }
    }

    fn entry(&self, index: usize) -> squeue::Entry {
        let file = types::Fd(self.volume.fd());
        let Some(slot) = &self.jobs[index] else { unreachable!("a waiting job is in `jobs`") };
        let entry = match &slot.job.operation {
            Operation::Read { offset, buffers } => {
                let batch = buffers.next_batch();
                opcode::Readv::new(file, batch.as_ptr(), batch.len() as u32).offset(*offset).build()
            }
            Operation::Write { offset, buffers, durable } => {
                let batch = buffers.next_batch();
                let flags = if *durable { libc::RWF_DSYNC } else { 0 };
                opcode::Writev::new(file, batch.as_ptr(), batch.len() as u32)
                    .offset(*offset)
                    .rw_flags(flags)
                    .build()
            }
            Operation::Flush => opcode::Fsync::new(file).flags(types::FsyncFlags::DATASYNC).build(),
            Operation::Discard { .. } | Operation::Zero { .. } => {
                unreachable!("executed by the helper")
            }
        };
        entry.user_data(index as u64)
    }

    /// Handles a completion: returns the job's result, or `None` when the rest of it must be
    /// submitted.
    fn completed(&mut self, index: usize, answer: i32) -> Option<io::Result<()>> {
        let Some(slot) = self.jobs.get_mut(index).and_then(Option::as_mut) else {
            unreachable!("the kernel completes each submitted job once");
        };
        let Ok(moved) = usize::try_from(answer) else {
            let error = io::Error::from_raw_os_error(-answer);
            let again =
                matches!(error.kind(), io::ErrorKind::Interrupted | io::ErrorKind::WouldBlock);
            slot.retries += 1;
            return if again && slot.retries <= RETRIES_MAX { None } else { Some(Err(error)) };
        };
        match &mut slot.job.operation {
            Operation::Read { offset, buffers } | Operation::Write { offset, buffers, .. } => {
                if moved == 0 {
                    return Some(Err(io::ErrorKind::UnexpectedEof.into()));
                }
                *offset += moved as u64;
                buffers.advance(moved);
                buffers.is_empty().then_some(Ok(()))
            }
            _ => Some(Ok(())),
        }
    }

    /// Reads the completion queue.
    fn reap(&mut self, done: &mut Vec<FinishedJob>) {
        loop {
            let next = self.ring.completion().next();
            let Some(entry) = next else { return };
            if entry.user_data() == EVENT {
                self.watches_event = false;
                continue;
            }
            let index = entry.user_data() as usize;
            match self.completed(index, entry.result()) {
                None => self.waiting.push_back(index),
                Some(result) => {
                    if let Some(Slot { job, .. }) = self.jobs[index].take() {
                        self.free.push(index);
                        done.push(FinishedJob { job, result });
                    }
                }
            }
        }
    }
}

impl Backend for UringBackend {
    fn fd(&self) -> RawFd {
        self.ring.as_raw_fd()
    }

    fn in_flight(&self) -> usize {
        self.held() + self.helper.in_flight() + self.cached_reads.in_flight()
    }

    unsafe fn start(&mut self, job: Job) {
        if matches!(job.operation, Operation::Discard { .. } | Operation::Zero { .. })
            || super::bounce::is_needed(&self.volume, &job.operation)
        {
            // SAFETY: the caller guarantees that the job's buffers stay valid.
            unsafe { self.helper.start(job) };
        } else if self.is_deferred(&job.operation) {
            self.cached_reads.start(job);
        } else {
            self.enqueue(job);
        }
    }

    fn submit(&mut self) -> bool {
        loop {
            self.fill();
            if self.ring.submission().is_empty() {
                return true;
            }
            match self.ring.submit() {
                Ok(0) => return false,
                Ok(_) => {}
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                // The kernel is short of memory: the entries stay in the queue.
                Err(_) => return false,
            }
        }
    }

    fn finished(&mut self, done: &mut Vec<FinishedJob>) {
        self.reap(done);
        if self.needs_event() {
            // The event is cleared first: a job that finishes after that signals it again.
            let _ = self.event.read();
        }
        self.helper.take_done(done);
        self.cached_reads.take_done(done);
    }

    fn take_deferred_work(&mut self) -> Option<DeferredWork> {
        self.cached_reads.take_deferred_work()
    }

    fn has_deferred_work(&self) -> bool {
        self.cached_reads.has_waiting()
    }

    fn reclaim_deferred_work(&mut self) {
        for job in self.cached_reads.reclaim() {
            self.enqueue(job);
        }
    }
}

impl Drop for UringBackend {
    /// Waits for all submitted jobs, as the kernel may be writing into their buffers.
    fn drop(&mut self) {
        let mut done = Vec::new();
        while self.held() > self.waiting.len() {
            // Entries in the submission queue cannot be taken out: they are executed too.
            let _ = self.ring.submit();
            wait_readable(self.fd(), RETRY);
            self.finished(&mut done);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_probe_for_io_uring_agrees_with_the_kernel() {
        let is_limited =
            std::fs::read("/proc/sys/kernel/io_uring_disabled").is_ok_and(|it| it == b"1\n");
        assert!(is_limited || drover_vmm_api::host::has_io_uring() == IoUring::new(1).is_ok());
    }

    /// The ring cannot open a file, even one that the VMM itself may open.
    #[test]
    fn restricted_ring_rejects_openat() {
        let mut ring = restricted_ring(4, 4).unwrap();
        let here = types::Fd(libc::AT_FDCWD);
        let open = opcode::OpenAt::new(here, c"/dev/null".as_ptr()).build().user_data(1);
        // SAFETY: the entry points to a static string.
        unsafe { ring.submission().push(&open) }.unwrap();
        ring.submit_and_wait(1).unwrap();
        let answers: Vec<_> = ring.completion().map(|answer| answer.result()).collect();
        assert_eq!(answers, [-libc::EACCES]);
    }
}
