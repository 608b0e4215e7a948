//! Executes requests on the volume: [`UringBackend`] where the system allows io_uring,
//! [`ThreadBackend`] elsewhere.
//!
//! A backend takes jobs and returns them when they are finished, in any order. Its file descriptor
//! is readable when there are finished ones. Reads, writes and flushes go through io_uring.
//! Discards and zeroing always go through a thread, as they block inside of the kernel. So do
//! requests that are not aligned for direct I/O (`bounce`).
//! `cached_reads` executes reads for which io_uring would be slower.

mod bounce;
mod cached_reads;
mod pool;
mod threads;
mod uring;

use std::io;
use std::os::fd::RawFd;
use std::sync::Arc;
use std::time::{Duration, Instant};

use vmm_sys_util::eventfd::EventFd;

pub(super) use threads::ThreadBackend;
pub(super) use uring::UringBackend;

use super::requests::Span;
use super::volume::Volume;
use crate::virtio::{DeferredWork, Segment};

/// The most buffers that one system call takes.
const IOV_MAX: usize = 1024;

/// One request of the guest, from its start until it is returned to the driver.
#[derive(Debug)]
pub(super) struct Job {
    pub(super) operation: Operation,
    pub(super) completion: Completion,
}

impl Job {
    /// Executes the job's operation on this thread.
    pub(super) fn execute(mut self, volume: &Volume) -> FinishedJob {
        let result = perform(volume, &mut self.operation);
        FinishedJob { job: self, result }
    }
}

/// An operation on the volume.
#[derive(Debug)]
pub(super) enum Operation {
    /// Read from `offset` into the buffers.
    Read { offset: u64, buffers: Buffers },
    /// Write the buffers to `offset`. If `durable`, it is finished when the data are on stable
    /// storage.
    Write { offset: u64, buffers: Buffers, durable: bool },
    /// Make all finished writes durable.
    Flush,
    /// Deallocate these ranges.
    Discard { spans: Vec<Span>, durable: bool },
    /// Fill these ranges with zeros.
    Zero { spans: Vec<Span>, durable: bool },
}

/// The data needed to return a request to the driver.
#[derive(Debug)]
pub(super) struct Completion {
    /// When the device took it from its queue.
    pub(super) began: Instant,
    /// Identifies the request in its queue's engine.
    pub(super) ticket: usize,
    /// Bytes that it transfers.
    pub(super) moved_bytes: u64,
    /// Ranges of the volume that it changes.
    pub(super) changes: Vec<Span>,
    /// Buffers in guest memory that the kernel writes.
    pub(super) written: Vec<Segment>,
}

/// A job and its result.
#[derive(Debug)]
pub(super) struct FinishedJob {
    pub(super) job: Job,
    pub(super) result: io::Result<()>,
}

/// `iovec`s into guest memory, advanced as data is transferred.
#[derive(Debug)]
pub(super) struct Buffers {
    list: Vec<libc::iovec>,
    first: usize,
}

// SAFETY: the pointers refer to guest memory, which is mapped for all threads. The device keeps it
// mapped until the job completes.
unsafe impl Send for Buffers {}

impl Buffers {
    /// Wraps a list of non-empty buffers.
    pub(super) fn new(list: Vec<libc::iovec>) -> Self {
        Self { list, first: 0 }
    }

    /// Whether the transfer is complete.
    pub(super) fn is_empty(&self) -> bool {
        self.left().is_empty()
    }

    /// Bytes that are left to transfer.
    pub(super) fn bytes(&self) -> u64 {
        self.left().iter().map(|buffer| buffer.iov_len as u64).sum()
    }

    fn left(&self) -> &[libc::iovec] {
        &self.list[self.first..]
    }

    /// The buffers for the next system call. A request can have more, because a guest's buffer
    /// may span two regions of memory.
    fn next_batch(&self) -> &[libc::iovec] {
        let left = self.left();
        &left[..left.len().min(IOV_MAX)]
    }

    /// Advances past `bytes` transferred bytes.
    fn advance(&mut self, mut bytes: usize) {
        while bytes > 0 && self.first < self.list.len() {
            let buffer = &mut self.list[self.first];
            if bytes < buffer.iov_len {
                buffer.iov_base = buffer.iov_base.wrapping_byte_add(bytes);
                buffer.iov_len -= bytes;
                return;
            }
            bytes -= buffer.iov_len;
            self.first += 1;
        }
    }
}

/// Executes jobs on a volume.
pub(super) trait Backend: Send {
    /// A file descriptor that is readable when there are finished jobs.
    fn fd(&self) -> RawFd;

    /// How many jobs were started and not returned yet.
    fn in_flight(&self) -> usize;

    /// Takes a job. It need not begin before [`submit`](Self::submit).
    ///
    /// # Safety
    /// The job's buffers must be memory that stays mapped until the job is returned or the backend
    /// is dropped.
    unsafe fn start(&mut self, job: Job);

    /// Submits the started jobs. Returns false if the kernel could not accept all of them; the
    /// caller must then retry soon.
    fn submit(&mut self) -> bool;

    /// Returns the finished jobs, and makes the descriptor unreadable.
    fn finished(&mut self, done: &mut Vec<FinishedJob>);

    /// Jobs for the device's worker to execute without the device's lock.
    /// [`finished`](Self::finished) is called directly after it.
    fn take_deferred_work(&mut self) -> Option<DeferredWork> {
        None
    }

    /// Whether any deferred work is queued.
    fn has_deferred_work(&self) -> bool {
        false
    }

    /// Called before a thread other than the worker waits for all jobs. From now on no deferred
    /// work is left for the worker, and the descriptor becomes readable when the worker has
    /// finished what it took before.
    fn reclaim_deferred_work(&mut self) {}
}

/// The best backend that the system allows.
///
/// # Errors
/// When the system has no eventfds left.
pub(super) fn best(volume: &Arc<Volume>, jobs_max: u32) -> io::Result<Box<dyn Backend>> {
    match UringBackend::new(volume, jobs_max) {
        Ok(ring) => Ok(Box::new(ring)),
        Err(error) => {
            tracing::info!(
                %error,
                "io_uring is not available: disk requests are executed by threads"
            );
            Ok(Box::new(ThreadBackend::new(volume, Arc::new(eventfd()?))))
        }
    }
}

fn eventfd() -> io::Result<EventFd> {
    EventFd::new(libc::EFD_NONBLOCK | libc::EFD_CLOEXEC)
}

/// Waits until a descriptor is readable, at most for `timeout`. A signal ends the wait too.
pub(super) fn wait_readable(fd: RawFd, timeout: Duration) {
    // Rounded up, so that the time has passed when poll returns.
    let timeout = timeout.saturating_add(Duration::from_micros(999));
    let timeout_ms = timeout.as_millis().try_into().unwrap_or(i32::MAX);
    let mut poll = libc::pollfd { fd, events: libc::POLLIN, revents: 0 };
    // SAFETY: one pollfd, borrowed mutably. The result does not matter, as the caller checks again.
    unsafe { libc::poll(&raw mut poll, 1, timeout_ms) };
}

/// Executes an operation on this thread.
fn perform(volume: &Volume, operation: &mut Operation) -> io::Result<()> {
    let needs_bounce = bounce::is_needed(volume, operation);
    let durable = match operation {
        Operation::Read { offset, buffers } if needs_bounce => {
            bounce::read(volume, *offset, buffers)?;
            false
        }
        Operation::Write { offset, buffers, durable } if needs_bounce => {
            bounce::write(volume, *offset, buffers)?;
            *durable
        }
        Operation::Read { offset, buffers } => {
            transfer(libc::preadv, volume, *offset, buffers)?;
            false
        }
        Operation::Write { offset, buffers, durable } => {
            transfer(libc::pwritev, volume, *offset, buffers)?;
            *durable
        }
        Operation::Flush => true,
        Operation::Discard { spans, durable } => {
            spans.iter().try_for_each(|span| volume.discard(*span))?;
            *durable
        }
        Operation::Zero { spans, durable } => {
            spans.iter().try_for_each(|span| volume.zero(*span))?;
            *durable
        }
    };
    if durable { volume.flush() } else { Ok(()) }
}

type VectoredIo =
    unsafe extern "C" fn(libc::c_int, *const libc::iovec, libc::c_int, i64) -> libc::ssize_t;

fn transfer(
    call: VectoredIo,
    volume: &Volume,
    mut offset: u64,
    buffers: &mut Buffers,
) -> io::Result<()> {
    while !buffers.is_empty() {
        let batch = buffers.next_batch();
        let (first, count) = (batch.as_ptr(), batch.len() as libc::c_int);
        // SAFETY: the caller of `Backend::start` guarantees that the buffers are valid, and the
        // count matches.
        let moved = unsafe { call(volume.fd(), first, count, offset as i64) };
        match usize::try_from(moved) {
            Ok(0) => return Err(io::ErrorKind::UnexpectedEof.into()),
            Ok(moved) => {
                offset += moved as u64;
                buffers.advance(moved);
            }
            Err(_) => {
                let error = io::Error::last_os_error();
                if error.kind() != io::ErrorKind::Interrupted {
                    return Err(error);
                }
            }
        }
    }
    Ok(())
}
