//! Reads of data in the host's page cache, executed by the device's own worker thread.
//!
//! io_uring executes such a read while it is submitted, if the volume supports non-blocking reads
//! (`RWF_NOWAIT`). Thin volumes of LVM do not: for them io_uring passes even a cached read to a
//! kernel thread, and that takes longer than copying a few pages. The worker would be idle
//! meanwhile, so it reads them itself.
//!
//! It does so as [`DeferredWork`], between two turns and without the device's lock: the page may
//! have been evicted since it was checked, and then the read takes as long as the disk needs. The
//! job counts as in flight like any other, and a pause or reset waits for it no longer than for
//! others.

use std::collections::VecDeque;
use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};
use vmm_sys_util::eventfd::EventFd;

use super::{FinishedJob, Job};
use crate::virtio::DeferredWork;
use crate::virtio::blk::volume::Volume;

/// Maximum bytes per batch of deferred jobs, so that the driver gets the first completions early.
/// The last job may exceed it.
const DEFERRED_BYTES_MAX: u64 = 256 << 10;
/// Maximum jobs per batch. With all of a deep queue in one batch, the guest and the worker would
/// take turns instead of running in parallel.
const DEFERRED_JOBS_MAX: usize = 8;

/// Cached reads that are queued for the worker or running on it.
pub(super) struct CachedReads {
    results: Arc<Results>,
    waiting: VecDeque<Job>,
    /// How many jobs the worker has taken and not returned.
    taken: usize,
    /// Whether the worker must signal the event on completion, because another thread is waiting.
    signals: bool,
}

/// The jobs that the worker has finished.
struct Results {
    volume: Arc<Volume>,
    event: Arc<EventFd>,
    state: Mutex<ResultState>,
}

#[derive(Default)]
struct ResultState {
    /// Never more than the worker has taken.
    done: Vec<FinishedJob>,
    signals: bool,
}

impl CachedReads {
    pub(super) fn new(volume: &Arc<Volume>, event: Arc<EventFd>) -> Self {
        let results = Results { volume: Arc::clone(volume), event, state: Mutex::default() };
        Self { results: Arc::new(results), waiting: VecDeque::new(), taken: 0, signals: false }
    }

    pub(super) fn in_flight(&self) -> usize {
        self.waiting.len() + self.taken
    }

    pub(super) fn start(&mut self, job: Job) {
        self.waiting.push_back(job);
    }

    /// Whether jobs wait for the worker.
    pub(super) fn has_waiting(&self) -> bool {
        !self.waiting.is_empty()
    }

    /// Whether the event will be signalled for jobs that the worker has taken.
    pub(super) fn will_signal(&self) -> bool {
        self.signals && self.taken > 0
    }

    /// The next jobs for the worker.
    pub(super) fn take_deferred_work(&mut self) -> Option<DeferredWork> {
        let (mut jobs, mut bytes) = (Vec::new(), 0);
        while bytes < DEFERRED_BYTES_MAX
            && jobs.len() < DEFERRED_JOBS_MAX
            && let Some(job) = self.waiting.pop_front()
        {
            bytes += job.completion.moved_bytes;
            jobs.push(job);
        }
        if jobs.is_empty() {
            return None;
        }
        self.taken += jobs.len();
        // The worker collects the results itself, directly afterwards.
        self.signals = false;
        self.results.lock().signals = false;
        let results = Arc::clone(&self.results);
        Some(Box::new(move || results.execute(jobs)))
    }

    /// Takes back the queued jobs and enables event signalling for the running ones. Used when
    /// another thread waits for them while holding the device's lock.
    pub(super) fn reclaim(&mut self) -> VecDeque<Job> {
        self.signals = true;
        self.results.lock().signals = true;
        std::mem::take(&mut self.waiting)
    }

    pub(super) fn take_done(&mut self, done: &mut Vec<FinishedJob>) {
        if self.taken > 0 {
            let before = done.len();
            done.append(&mut self.results.lock().done);
            self.taken -= done.len() - before;
        }
    }
}

impl Results {
    fn lock(&self) -> MutexGuard<'_, ResultState> {
        self.state.lock()
    }

    fn execute(&self, jobs: Vec<Job>) {
        let done: Vec<FinishedJob> =
            jobs.into_iter().map(|job| job.execute(&self.volume)).collect();
        let mut state = self.lock();
        state.done.extend(done);
        if state.signals {
            // Fails only when the counter is full, and then it is readable anyway.
            let _ = self.event.write(1);
        }
    }
}
