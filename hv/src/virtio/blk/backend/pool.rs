//! A bounded pool of threads. A thread starts when a job finds all others busy, and all but the last
//! one end when they are idle, so a disk that sees little use costs at most one.

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;
use std::thread::JoinHandle;
use std::time::Duration;

use drover_vmm_api::lease::{Lease, POLL_INTERVAL};
use parking_lot::{Condvar, Mutex, MutexGuard};
use vmm_sys_util::eventfd::EventFd;

use crate::jail::{ThreadKind, restrict};

/// Enough for system calls.
const STACK_BYTES: usize = 64 << 10;

/// The bounds on a pool's threads.
#[derive(Clone, Copy)]
pub(super) struct Limits {
    pub(super) threads_max: usize,
    /// A budget that pools share. A pool's first thread does not count, so no pool starves.
    pub(super) spare_threads: &'static AtomicUsize,
    /// The time without a job after which a thread ends.
    pub(super) idle_time: Duration,
}

/// Turns jobs into results, in any order. No job begins while the lease is expired (I1).
pub(super) struct ThreadPool<Job, Output> {
    shared: Arc<Shared<Job, Output>>,
    threads: Vec<JoinHandle<()>>,
}

struct Shared<Job, Output> {
    limits: Limits,
    lease: Lease,
    /// Signalled when `results` stops being empty.
    event: Arc<EventFd>,
    execute: Box<dyn Fn(Job) -> Output + Send + Sync>,
    state: Mutex<State<Job, Output>>,
    changed: Condvar,
}

/// The lists are bounded by the device's limit on in-flight jobs.
struct State<Job, Output> {
    waiting: VecDeque<Job>,
    results: Vec<Output>,
    threads: usize,
    /// The threads that are executing a job.
    busy: usize,
    ended: bool,
}

impl<Job: Send + 'static, Output: Send + 'static> ThreadPool<Job, Output> {
    pub(super) fn new(
        limits: Limits,
        lease: Lease,
        event: Arc<EventFd>,
        execute: impl Fn(Job) -> Output + Send + Sync + 'static,
    ) -> Self {
        let (waiting, results) = (VecDeque::new(), Vec::new());
        let state = Mutex::new(State { waiting, results, threads: 0, busy: 0, ended: false });
        let (execute, changed) = (Box::new(execute), Condvar::new());
        let shared = Arc::new(Shared { limits, lease, event, execute, state, changed });
        Self { shared, threads: Vec::new() }
    }

    /// Queues a job. If not even one thread can be started, `fail` provides its result.
    pub(super) fn start(&mut self, job: Job, fail: impl FnOnce(Job, io::Error) -> Output) {
        let shared = &self.shared;
        let mut state = shared.state.lock();
        if state.busy + state.waiting.len() >= state.threads && shared.add_thread(&mut state) {
            let own = Arc::clone(shared);
            let thread = std::thread::Builder::new().name("volume".into()).stack_size(STACK_BYTES);
            self.threads.retain(|thread| !thread.is_finished());
            match thread.spawn(move || own.run()) {
                Ok(thread) => self.threads.push(thread),
                Err(error) => {
                    shared.remove_thread(&mut state);
                    if state.threads == 0 {
                        return shared.report(&mut state, fail(job, error));
                    }
                }
            }
        }
        state.waiting.push_back(job);
        drop(state);
        shared.changed.notify_one();
    }

    /// Appends the results to `list`, and returns their number.
    pub(super) fn take_results(&self, list: &mut Vec<Output>) -> usize {
        let results = &mut self.shared.state.lock().results;
        let count = results.len();
        list.append(results);
        count
    }
}

impl<Job, Output> Shared<Job, Output> {
    /// Counts another thread, if the limits allow one.
    fn add_thread(&self, state: &mut State<Job, Output>) -> bool {
        let spare = self.limits.spare_threads;
        let take_spare = || spare.try_update(Relaxed, Relaxed, |left| left.checked_sub(1)).is_ok();
        let is_allowed =
            state.threads == 0 || state.threads < self.limits.threads_max && take_spare();
        state.threads += usize::from(is_allowed);
        is_allowed
    }

    fn remove_thread(&self, state: &mut State<Job, Output>) {
        state.threads -= 1;
        if state.threads > 0 {
            self.limits.spare_threads.fetch_add(1, Relaxed);
        }
    }

    fn run(&self) {
        restrict(ThreadKind::Volume);
        let mut state = self.state.lock();
        while let Some(job) = self.next(&mut state) {
            state.busy += 1;
            let result = MutexGuard::unlocked(&mut state, || (self.execute)(job));
            state.busy -= 1;
            self.report(&mut state, result);
        }
        self.remove_thread(&mut state);
    }

    /// Waits for the next job and a valid lease; `None` when the thread is to end.
    fn next(&self, state: &mut MutexGuard<'_, State<Job, Output>>) -> Option<Job> {
        while !state.ended {
            if !state.waiting.is_empty() {
                if !self.lease.is_expired() {
                    return state.waiting.pop_front();
                }
                self.changed.wait_for(state, POLL_INTERVAL);
            } else if state.threads == 1 {
                self.changed.wait(state);
            } else if self.changed.wait_for(state, self.limits.idle_time).timed_out()
                && state.waiting.is_empty()
                && state.threads > 1
            {
                break;
            }
        }
        None
    }

    fn report(&self, state: &mut MutexGuard<'_, State<Job, Output>>, result: Output) {
        state.results.push(result);
        if state.results.len() == 1 {
            // Unlocked, as the woken thread takes the lock at once. The write fails only when the
            // counter is full, and then it is readable anyway.
            let _ = MutexGuard::unlocked(state, || self.event.write(1));
        }
    }
}

impl<Job, Output> Drop for ThreadPool<Job, Output> {
    /// Waits for the jobs that are being executed, as their buffers must outlive them.
    fn drop(&mut self) {
        self.shared.state.lock().ended = true;
        self.shared.changed.notify_all();
        for thread in self.threads.drain(..) {
            if thread.join().is_err() {
                tracing::error!("a thread that executes disk requests has panicked");
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::os::fd::AsRawFd;
    use std::time::Instant;

    use drover_vmm_api::lease::{Deadline, LeaseFile};
    use parking_lot::RwLock;

    use super::super::{eventfd, wait_readable};
    use super::*;

    const DEADLINE: Duration = Duration::from_secs(30);
    type Pool = ThreadPool<u32, u32>;

    fn limits(threads_max: usize, spare: usize, idle_time: Duration) -> Limits {
        Limits { threads_max, spare_threads: Box::leak(Box::new(spare.into())), idle_time }
    }

    /// A pool whose jobs block while `gate` is locked for writing.
    fn pool(limits: Limits, lease: Lease, gate: &Arc<RwLock<()>>) -> Pool {
        let gate = Arc::clone(gate);
        ThreadPool::new(limits, lease, Arc::new(eventfd().unwrap()), move |job| {
            drop(gate.try_read_for(DEADLINE));
            job
        })
    }

    fn start(pool: &mut Pool, jobs: std::ops::Range<u32>) {
        jobs.for_each(|job| pool.start(job, |_, error| panic!("{error}")));
    }

    /// Waits for results as a device does, so a missing signal fails the test.
    fn results(pool: &Pool, count: usize) -> Vec<u32> {
        let mut list = Vec::new();
        while list.len() < count {
            wait_readable(pool.shared.event.as_raw_fd(), DEADLINE);
            pool.shared.event.read().unwrap();
            pool.take_results(&mut list);
        }
        list.sort_unstable();
        list
    }

    fn wait_for_threads(pool: &Pool, threads: usize, busy: usize) {
        let deadline = Instant::now() + DEADLINE;
        let counts = || {
            let state = pool.shared.state.lock();
            (state.threads, state.busy)
        };
        while counts() != (threads, busy) {
            assert!(Instant::now() < deadline, "threads and busy ones: {:?}", counts());
            std::thread::sleep(Duration::from_millis(1));
        }
    }

    #[test]
    fn one_job_at_a_time_needs_one_thread() {
        let mut pool = pool(limits(8, 8, DEADLINE), Lease::default(), &Arc::default());
        wait_for_threads(&pool, 0, 0);
        for job in 0..100 {
            start(&mut pool, job..job + 1);
            assert_eq!(results(&pool, 1), [job]);
        }
        assert_eq!(pool.threads.len(), 1);
    }

    #[test]
    fn jobs_run_in_parallel_within_the_limits_and_idle_threads_end() {
        let (limits, gate) = (limits(4, 4, Duration::from_millis(20)), Arc::default());
        let mut pools = [(); 3].map(|()| pool(limits, Lease::default(), &gate));
        let closed = gate.write();
        for (pool, threads) in pools.iter_mut().zip([4, 2, 1]) {
            start(pool, 0..500);
            wait_for_threads(pool, threads, threads);
        }
        drop(closed);
        for pool in &pools {
            assert_eq!(results(pool, 500), Vec::from_iter(0..500));
            wait_for_threads(pool, 1, 0);
        }
        assert_eq!(limits.spare_threads.load(Relaxed), 4);
    }

    #[test]
    fn an_expired_lease_holds_all_threads_and_a_drop_returns_them() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("lease");
        let _file = LeaseFile::create(&path, Deadline::PASSED).unwrap();
        let limits = limits(4, 8, DEADLINE);
        let mut pool = pool(limits, Lease::open(&path).unwrap(), &Arc::default());
        start(&mut pool, 0..8);
        wait_readable(pool.shared.event.as_raw_fd(), 2 * POLL_INTERVAL);
        assert_eq!(
            (pool.take_results(&mut Vec::new()), limits.spare_threads.load(Relaxed)),
            (0, 5)
        );
        drop(pool);
        assert_eq!(limits.spare_threads.load(Relaxed), 8);
    }
}
