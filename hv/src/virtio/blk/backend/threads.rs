//! A thread that executes a volume's jobs one after the other. It is started with the first job, as
//! most guests with io_uring never need it.

use std::collections::VecDeque;
use std::io;
use std::os::fd::{AsRawFd, RawFd};
use std::sync::Arc;
use std::thread::JoinHandle;

use drover_vmm_api::lease::POLL_INTERVAL;
use parking_lot::{Condvar, Mutex, MutexGuard};
use vmm_sys_util::eventfd::EventFd;

use super::{Backend, FinishedJob, Job};
use crate::jail::{ThreadKind, restrict};
use crate::virtio::blk::volume::Volume;

/// Enough for system calls.
const STACK_BYTES: usize = 64 << 10;

/// A backend with one thread.
pub(in crate::virtio::blk) struct ThreadBackend {
    jobs: Arc<JobQueue>,
    in_flight: usize,
    thread: Option<JoinHandle<()>>,
}

/// Pending and finished jobs, shared with the thread.
struct JobQueue {
    volume: Arc<Volume>,
    /// Readable when there are finished jobs.
    event: Arc<EventFd>,
    lists: Mutex<JobLists>,
    changed: Condvar,
}

/// The lists are bounded by the device's limit on in-flight jobs.
#[derive(Default)]
struct JobLists {
    waiting: VecDeque<Job>,
    done: Vec<FinishedJob>,
    ended: bool,
}

impl ThreadBackend {
    /// A backend that signals finished jobs with `event`.
    pub(in crate::virtio::blk) fn new(volume: &Arc<Volume>, event: Arc<EventFd>) -> Self {
        let jobs = Arc::new(JobQueue {
            volume: Arc::clone(volume),
            event,
            lists: Mutex::default(),
            changed: Condvar::new(),
        });
        Self { jobs, in_flight: 0, thread: None }
    }

    /// Starts the thread if it does not run yet.
    fn ensure_thread(&mut self) -> io::Result<()> {
        if self.thread.is_none() {
            let jobs = Arc::clone(&self.jobs);
            let thread = std::thread::Builder::new().name("volume".into()).stack_size(STACK_BYTES);
            self.thread = Some(thread.spawn(move || {
                restrict(ThreadKind::Volume);
                jobs.run();
            })?);
        }
        Ok(())
    }

    /// As [`Backend::finished`], without touching the eventfd.
    pub(super) fn take_done(&mut self, done: &mut Vec<FinishedJob>) {
        if self.in_flight == 0 {
            return;
        }
        let before = done.len();
        done.append(&mut self.jobs.lock().done);
        self.in_flight -= done.len() - before;
    }
}

impl JobQueue {
    fn lock(&self) -> MutexGuard<'_, JobLists> {
        self.lists.lock()
    }

    fn run(&self) {
        while let Some(job) = self.next() {
            let finished = job.execute(&self.volume);
            self.lock().done.push(finished);
            self.signal();
        }
    }

    /// Waits for the next job and a valid lease; `None` when the backend is dropped.
    fn next(&self) -> Option<Job> {
        let mut lists = self.lock();
        loop {
            if lists.ended {
                return None;
            }
            if lists.waiting.is_empty() {
                self.changed.wait(&mut lists);
            } else if self.volume.lease().is_expired() {
                self.changed.wait_for(&mut lists, POLL_INTERVAL);
            } else {
                return lists.waiting.pop_front();
            }
        }
    }

    fn signal(&self) {
        // Fails only when the counter is full, and then it is readable anyway.
        let _ = self.event.write(1);
    }
}

impl Backend for ThreadBackend {
    fn fd(&self) -> RawFd {
        self.jobs.event.as_raw_fd()
    }

    fn in_flight(&self) -> usize {
        self.in_flight
    }

    unsafe fn start(&mut self, job: Job) {
        self.in_flight += 1;
        match self.ensure_thread() {
            Ok(()) => {
                self.jobs.lock().waiting.push_back(job);
                self.jobs.changed.notify_one();
            }
            Err(error) => {
                self.jobs.lock().done.push(FinishedJob { job, result: Err(error) });
                self.jobs.signal();
            }
        }
    }

    fn submit(&mut self) -> bool {
        true
    }

    fn finished(&mut self, done: &mut Vec<FinishedJob>) {
        if self.in_flight > 0 {
            // Fails when it is not readable, which does no harm.
            let _ = self.jobs.event.read();
            self.take_done(done);
        }
    }
}

impl Drop for ThreadBackend {
    fn drop(&mut self) {
        self.jobs.lock().ended = true;
        self.jobs.changed.notify_one();
        // Waits for the job that is being executed, as its buffers must outlive it.
        if let Some(thread) = self.thread.take()
            && thread.join().is_err()
        {
            tracing::error!("the thread that executes disk requests has panicked");
        }
    }
}
