//! Executes a volume's jobs with blocking system calls, on threads that start when they are needed.

use std::io;
use std::os::fd::{AsRawFd, RawFd};
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::time::Duration;

use vmm_sys_util::eventfd::EventFd;

use super::pool::{Limits, ThreadPool};
use super::{Backend, FinishedJob, Job};
use crate::virtio::blk::volume::Volume;

/// For all queues of the VMM: half of the threads that the agent allows it. Migrations need some too.
static SPARE_THREADS: AtomicUsize = AtomicUsize::new(1024);
/// Each thread has one request in flight, and an SSD reaches most of its rate at this depth.
const LIMITS: Limits =
    Limits { threads_max: 32, spare_threads: &SPARE_THREADS, idle_time: Duration::from_secs(10) };

/// The threads of one queue.
pub(in crate::virtio::blk) struct ThreadBackend {
    pool: ThreadPool<Job, FinishedJob>,
    /// Readable when there are finished jobs.
    event: Arc<EventFd>,
    in_flight: usize,
}

impl ThreadBackend {
    /// A backend that executes many jobs at a time, and signals finished ones with `event`.
    pub(in crate::virtio::blk) fn new(volume: &Arc<Volume>, event: Arc<EventFd>) -> Self {
        Self::with_limits(volume, event, LIMITS)
    }

    /// A backend with one thread, for the rare jobs that io_uring cannot execute.
    pub(super) fn serial(volume: &Arc<Volume>, event: Arc<EventFd>) -> Self {
        Self::with_limits(volume, event, Limits { threads_max: 1, ..LIMITS })
    }

    fn with_limits(volume: &Arc<Volume>, event: Arc<EventFd>, limits: Limits) -> Self {
        let (lease, volume) = (volume.lease().clone(), Arc::clone(volume));
        let execute = move |job: Job| job.execute(&volume);
        let pool = ThreadPool::new(limits, lease, Arc::clone(&event), execute);
        Self { pool, event, in_flight: 0 }
    }

    /// As [`Backend::finished`], without touching the eventfd.
    pub(super) fn take_done(&mut self, done: &mut Vec<FinishedJob>) {
        if self.in_flight > 0 {
            self.in_flight -= self.pool.take_results(done);
        }
    }
}

impl Backend for ThreadBackend {
    fn fd(&self) -> RawFd {
        self.event.as_raw_fd()
    }

    fn in_flight(&self) -> usize {
        self.in_flight
    }

    unsafe fn start(&mut self, job: Job) {
        self.in_flight += 1;
        self.pool.start(job, |job, error: io::Error| FinishedJob { job, result: Err(error) });
    }

    fn submit(&mut self) -> bool {
        true
    }

    fn finished(&mut self, done: &mut Vec<FinishedJob>) {
        if self.in_flight > 0 {
            // Fails when it is not readable, which does no harm.
            let _ = self.event.read();
            self.take_done(done);
        }
    }
}
