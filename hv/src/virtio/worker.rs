//! A thread that serves one shard of a device.

use std::io;
use std::os::fd::{AsRawFd, RawFd};
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use drover_vmm_api::lease::{Deadline, RECHECK_INTERVAL};
use vmm_sys_util::epoll::{ControlOperation, Epoll, EpollEvent, EventSet};
use vmm_sys_util::timerfd::TimerFd;

use super::core::{Core, Shard};
use super::{Event, TurnEnd};
use crate::jail::{ThreadKind, restrict};

/// Tokens below this are queues.
const BACKEND: u64 = 1 << 32;
const WAKE: u64 = BACKEND + 1;
const TIMER: u64 = BACKEND + 2;
const ALL_QUEUES: u64 = BACKEND + 3;
/// Maximum events per `epoll_wait` call.
const EVENTS_MAX: usize = 8;
/// The longest that a worker polls before it sleeps. QEMU's I/O threads have the same default.
const POLL_MAX: Duration = Duration::from_micros(32);

/// Starts a shard's worker; it ends with [`Core::end`].
pub(super) fn spawn(core: Arc<Core>, name: &str, index: usize) -> io::Result<JoinHandle<()>> {
    let epoll = Epoll::new()?;
    let kicks = core.kicks_of(index).iter().zip(0..).chain([(&core.kick_all, ALL_QUEUES)]);
    for (kick, token) in kicks.chain([(&core.wake, WAKE)]) {
        epoll.ctl(ControlOperation::Add, kick.as_raw_fd(), edges(token))?;
    }
    // Use a timerfd because epoll's timeout has a resolution of 1 ms, while a rate limit may allow
    // a request every 50 µs.
    let timer = TimerFd::new()?;
    watch(&epoll, timer.as_raw_fd(), TIMER)?;
    std::thread::Builder::new().name(name.to_owned()).spawn(move || {
        restrict(ThreadKind::Device);
        let mut worker = Worker {
            core,
            index,
            epoll,
            timer,
            armed: None,
            queues: 0,
            delegated: 0,
            backend_due: false,
            watched_fd: None,
            deadline: None,
            is_busy: None,
            was_short: [false; 2],
        };
        if let Err(error) = worker.run() {
            tracing::error!(%error, "a virtio device's worker thread failed: the device has stopped");
        }
    })
}

/// Edge triggered: an eventfd's counter need not be read, and never overflows.
fn edges(token: u64) -> EpollEvent {
    EpollEvent::new(EventSet::IN | EventSet::EDGE_TRIGGERED, token)
}

fn watch(epoll: &Epoll, fd: RawFd, token: u64) -> io::Result<()> {
    epoll.ctl(ControlOperation::Add, fd, EpollEvent::new(EventSet::IN, token))
}

struct Worker {
    core: Arc<Core>,
    index: usize,
    epoll: Epoll,
    /// Readable when `armed` has passed.
    timer: TimerFd,
    /// The time for which the timer is set.
    armed: Option<Instant>,
    /// Queues with an event to handle, one bit each.
    queues: u64,
    /// Queues that epoll does not watch, because the kernel serves them.
    delegated: u64,
    /// There is an [`Event::Backend`] to handle.
    backend_due: bool,
    /// The backend's descriptor while epoll watches it.
    watched_fd: Option<RawFd>,
    deadline: Option<Instant>,
    /// See [`VirtioDevice::is_busy`](super::VirtioDevice::is_busy).
    is_busy: Option<bool>,
    /// Whether the last wait of the idle device, and that of the busy one, was worth polling for.
    was_short: [bool; 2],
}

impl Worker {
    fn run(&mut self) -> io::Result<()> {
        let core = Arc::clone(&self.core);
        loop {
            self.wait()?;
            let Some(mut shard) = core.enter(self.index) else { return Ok(()) };
            self.handle_events(&core, &mut shard)?;
            if let Some(work) = shard.device.take_deferred_work() {
                drop(shard);
                work();
                // Its results go to the driver before the next call of epoll_wait.
                self.backend_due = true;
                let Some(entered) = core.enter(self.index) else { return Ok(()) };
                shard = entered;
                self.handle_events(&core, &mut shard)?;
            }
            let concerns_device = shard.violation.is_some() || shard.registers.resetting;
            drop(shard);
            if concerns_device {
                let mut all = core.lock();
                if all.resetting {
                    all.reset();
                    self.deadline = all.shards.iter().filter_map(|it| it.device.deadline()).min();
                }
            }
            self.set_timer()?;
        }
    }

    fn handle_events(&mut self, core: &Core, shard: &mut Shard) -> io::Result<()> {
        if std::mem::take(&mut shard.check_all_queues) {
            self.queues = (1 << shard.queues.len()) - 1;
        }
        if shard.is_live() || shard.early_queues() != 0 {
            self.run_device(core, shard);
        }
        if shard.is_live() && shard.registers.may_delegate {
            let (device, mut turn) = shard.split(core, Instant::now());
            device.delegate(&mut turn);
        } else if !shard.is_live() {
            shard.reclaim(core);
            (self.queues, self.backend_due) = (self.queues & shard.early_queues(), false);
        }
        self.is_busy = shard.device.is_busy();
        self.watch_queues(core, shard.device.delegated())?;
        self.watch_backend(shard)?;
        self.deadline = if shard.needs_worker() { shard.device.deadline() } else { None };
        if self.delegated != 0 && core.lease.has_file() {
            // The kernel does not know the lease, so wake up in time to reclaim the queues.
            let left = core.lease.deadline().since(Deadline::now()).min(RECHECK_INTERVAL);
            self.deadline = self.deadline.into_iter().chain([Instant::now() + left]).min();
        }
        Ok(())
    }

    /// Gives the device one turn for each event that is due.
    fn run_device(&mut self, core: &Core, shard: &mut Shard) {
        let now = Instant::now();
        if self.deadline.is_some_and(|deadline| deadline <= now)
            && shard.turn(core, Event::Timer, now) == TurnEnd::More
        {
            self.backend_due = true;
        }
        for queue in 0..shard.queues.len() {
            let bit = 1 << queue;
            if self.queues & bit != 0 && shard.turn(core, Event::Queue(queue), now) == TurnEnd::Idle
            {
                self.queues &= !bit;
            }
        }
        if self.backend_due {
            self.backend_due = shard.turn(core, Event::Backend, now) == TurnEnd::More;
        }
    }

    fn wait(&mut self) -> io::Result<()> {
        let mut events = [EpollEvent::default(); EVENTS_MAX];
        let has_work = self.queues != 0 || self.backend_due;
        let state = self.is_busy.filter(|_| !has_work);
        let state = state.map(|is_busy| (usize::from(is_busy), Instant::now()));
        let count = loop {
            let polls =
                state.is_some_and(|(at, began)| self.was_short[at] && began.elapsed() < POLL_MAX);
            match self.epoll.wait(if has_work || polls { 0 } else { -1 }, &mut events) {
                // Other threads of an overcommitted host come first.
                Ok(0) if polls => std::thread::yield_now(),
                // io_uring interrupts the thread to run its own task work.
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                result => break result?,
            }
        };
        if let Some((at, began)) = state {
            self.was_short[at] = began.elapsed() < POLL_MAX;
        }
        for event in &events[..count] {
            match event.data() {
                BACKEND => self.backend_due = true,
                WAKE => {}
                TIMER => {
                    self.timer.wait()?;
                    self.armed = None;
                }
                ALL_QUEUES => self.queues = (1 << self.core.kicks_of(self.index).len()) - 1,
                queue => self.queues |= 1 << queue,
            }
        }
        Ok(())
    }

    /// Sets the timer to the device's deadline.
    fn set_timer(&mut self) -> io::Result<()> {
        if self.armed == self.deadline {
            return Ok(());
        }
        // A zero duration would disarm the timer, so use 1 ns for an expired deadline.
        let left = self.deadline.map_or(Duration::ZERO, |deadline| {
            deadline.saturating_duration_since(Instant::now()).max(Duration::from_nanos(1))
        });
        self.timer.reset(left, None)?;
        self.armed = self.deadline;
        Ok(())
    }

    /// Makes epoll watch all queues but the delegated ones, and checks those that were reclaimed.
    fn watch_queues(&mut self, core: &Core, delegated: u64) -> io::Result<()> {
        let changed = std::mem::replace(&mut self.delegated, delegated) ^ delegated;
        for (kick, queue) in core.kicks.iter().zip(0..).filter(|(_, i)| changed & 1 << i != 0) {
            let operation = match delegated & 1 << queue {
                0 => ControlOperation::Add,
                _ => ControlOperation::Delete,
            };
            self.epoll.ctl(operation, kick.as_raw_fd(), edges(queue))?;
        }
        self.queues |= changed & !delegated;
        Ok(())
    }

    /// Makes epoll watch the backend only while the device can handle its events. The descriptor is
    /// removed rather than left without events, as a broken one reports its error in any case.
    fn watch_backend(&mut self, shard: &Shard) -> io::Result<()> {
        let wanted = shard.needs_worker() && shard.device.wants_backend_event();
        match (self.watched_fd, shard.device.backend_fd()) {
            (None, Some(fd)) if wanted => {
                watch(&self.epoll, fd, BACKEND)?;
                self.watched_fd = Some(fd);
            }
            (Some(fd), _) if !wanted => {
                self.watched_fd = None;
                self.backend_due = false;
                self.epoll.ctl(ControlOperation::Delete, fd, EpollEvent::default())?;
            }
            _ => {}
        }
        Ok(())
    }
}
