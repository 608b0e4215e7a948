//! A device and its queues behind one lock, shared by transport and worker.

use std::io;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

use drover_vmm_api::lease::{Lease, POLL_INTERVAL};
use parking_lot::{Condvar, Mutex, MutexGuard};
use vmm_sys_util::eventfd::EventFd;

use super::{DrainTimeout, Event, GuestQueue, Interrupt, Turn, TurnEnd, Violation, VirtioDevice};
use crate::memory::GuestMemory;

/// Maximum violations logged per device over the machine's lifetime, so that a guest cannot flood
/// the log.
const VIOLATIONS_LOGGED_MAX: u32 = 8;

/// Bits of the status register.
pub(super) mod status {
    pub(crate) const DRIVER_OK: u8 = 4;
    pub(crate) const FEATURES_OK: u8 = 8;
    /// A reserved bit that drivers do not see: a legacy driver has used the device before DRIVER_OK.
    pub(crate) const STARTED_EARLY: u8 = 32;
    pub(crate) const NEEDS_RESET: u8 = 64;
    pub(crate) const FAILED: u8 = 128;
}

pub(super) struct Core {
    pub(super) memory: GuestMemory,
    pub(super) interrupt: Interrupt,
    /// One ioeventfd per queue, which KVM signals when the guest notifies the queue.
    pub(super) kicks: Vec<EventFd>,
    /// Notifies all queues at once.
    pub(super) kick_all: EventFd,
    /// Wakes all workers without an event of their own.
    pub(super) wake: EventFd,
    pub(super) lease: Lease,
    inner: Mutex<TransportState>,
    resumed: Condvar,
    /// Threads other than the worker that wait for the lock. The worker lets them go first.
    waiting: AtomicU32,
}

pub(super) struct TransportState {
    pub(super) device: Box<dyn VirtioDevice>,
    pub(super) queues: Vec<GuestQueue>,
    pub(super) status: u8,
    pub(super) device_features_select: u32,
    pub(super) driver_features_select: u32,
    pub(super) driver_features: u64,
    pub(super) queue_select: u16,
    pub(super) paused: bool,
    /// False during a migration: see [`VirtioDevice::delegate`].
    pub(super) may_delegate: bool,
    /// The worker is to handle every queue, whether it was notified or not.
    pub(super) check_all_queues: bool,
    /// The driver has reset the device while requests are in flight. The status register becomes 0,
    /// for which the driver waits, when the last of them has completed.
    pub(super) resetting: bool,
    /// The state was restored and the device has not run since. An interrupt may have been lost
    /// with the source's machine.
    pub(super) restored: bool,
    pub(super) ended: bool,
    violations: u32,
}

impl Core {
    pub(super) fn new(
        memory: GuestMemory,
        interrupt: Interrupt,
        device: Box<dyn VirtioDevice>,
    ) -> io::Result<Self> {
        let eventfd = || EventFd::new(libc::EFD_NONBLOCK | libc::EFD_CLOEXEC);
        let sizes = device.queue_sizes().to_vec();
        let queues = sizes.iter().enumerate().map(|(i, size)| GuestQueue::new(i, *size)).collect();
        let lease = device.lease();
        let inner = TransportState {
            device,
            queues,
            status: 0,
            device_features_select: 0,
            driver_features_select: 0,
            driver_features: 0,
            queue_select: 0,
            paused: false,
            may_delegate: true,
            check_all_queues: false,
            resetting: false,
            restored: false,
            ended: false,
            violations: 0,
        };
        Ok(Self {
            memory,
            interrupt,
            kicks: sizes.iter().map(|_| eventfd()).collect::<io::Result<_>>()?,
            kick_all: eventfd()?,
            wake: eventfd()?,
            lease,
            inner: Mutex::new(inner),
            resumed: Condvar::new(),
            waiting: AtomicU32::new(0),
        })
    }

    /// Takes the lock, for all threads but the worker.
    pub(super) fn lock(&self) -> MutexGuard<'_, TransportState> {
        self.waiting.fetch_add(1, Ordering::SeqCst);
        let inner = self.inner.lock();
        self.waiting.fetch_sub(1, Ordering::SeqCst);
        inner
    }

    /// Takes the lock for the worker, waiting while the device is paused or its lease is expired;
    /// `None` when it has ended.
    pub(super) fn enter(&self) -> Option<MutexGuard<'_, TransportState>> {
        while self.waiting.load(Ordering::SeqCst) > 0 {
            std::thread::yield_now();
        }
        let mut inner = self.inner.lock();
        while !inner.ended {
            if inner.paused {
                self.resumed.wait(&mut inner);
            } else if self.lease.is_expired() {
                inner.reclaim(self);
                self.resumed.wait_for(&mut inner, POLL_INTERVAL);
            } else {
                return Some(inner);
            }
        }
        None
    }

    pub(super) fn wake(&self) {
        // Fails only when the counter is full, and then the worker wakes anyway.
        let _ = self.wake.write(1);
    }

    pub(super) fn kick(&self, queue: usize) {
        if let Some(kick) = self.kicks.get(queue) {
            let _ = kick.write(1);
        }
    }

    /// Pauses the device: on success it touches neither guest memory nor its backend until
    /// [`resume`](Self::resume). On failure it runs as before.
    pub(super) fn pause(&self, wait_max: Duration) -> Result<(), DrainTimeout> {
        let mut inner = self.lock();
        inner.reclaim(self);
        let in_flight = inner.drain(self, Instant::now() + wait_max);
        if in_flight > 0 {
            // The drain may have left retries or blocked queues.
            inner.check_all_queues = true;
            self.wake();
            let device = inner.device.kind().name;
            return Err(DrainTimeout { device, in_flight, waited: wait_max });
        }
        if inner.resetting {
            inner.finish_reset(self);
        }
        inner.paused = true;
        Ok(())
    }

    /// Resumes the device and rechecks every queue, because a migration loses in-transit
    /// notifications.
    pub(super) fn resume(&self) {
        let mut inner = self.lock();
        if !inner.paused {
            return;
        }
        inner.paused = false;
        inner.check_all_queues = true;
        let raise = std::mem::take(&mut inner.restored) && inner.is_live();
        // A pin's interrupts are in the ISR, and cannot be lost.
        self.interrupt.update_pin();
        if raise && !self.interrupt.uses_pin() {
            for queue in &inner.queues {
                self.interrupt.raise_queue(queue.vector);
            }
        }
        drop(inner);
        self.resumed.notify_all();
        self.wake();
    }

    pub(super) fn end(&self) {
        let mut inner = self.lock();
        inner.reclaim(self);
        inner.ended = true;
        drop(inner);
        self.resumed.notify_all();
        self.wake();
    }
}

impl TransportState {
    /// Whether the driver has started the device.
    pub(super) fn is_started(&self) -> bool {
        self.status & (status::DRIVER_OK | status::STARTED_EARLY) != 0
    }

    /// Whether the driver has started the device and has not broken the specification since.
    pub(super) fn is_live(&self) -> bool {
        self.is_started() && self.status & (status::NEEDS_RESET | status::FAILED) == 0
    }

    /// Whether the worker has to serve the device: it is live, or its reset waits for requests.
    pub(super) fn needs_worker(&self) -> bool {
        self.is_live() || self.resetting
    }

    /// Passes an event to the device. A violation by the guest stops the device.
    pub(super) fn turn(
        &mut self,
        core: &Core,
        worker: usize,
        event: Event,
        now: Instant,
    ) -> TurnEnd {
        let is_served = |i: usize| self.queues[i].ready() && self.device.delegated() & 1 << i == 0;
        if !self.is_live() || matches!(event, Event::Queue(i) if !is_served(i)) {
            return TurnEnd::Idle;
        }
        let (device, turn) = self.split(core, now);
        match device.run(&mut Turn { worker, ..turn }, event) {
            Ok(progress) => progress,
            Err(violation) => {
                self.needs_reset(core, &violation);
                TurnEnd::Idle
            }
        }
    }

    /// Waits until no request is in flight, at most until the deadline; returns how many still are.
    fn drain(&mut self, core: &Core, deadline: Instant) -> usize {
        let live = self.is_live();
        let (device, mut turn) = self.split(core, Instant::now());
        let drained = device.drain(live.then_some(&mut turn), deadline);
        match drained {
            Ok(in_flight) => in_flight,
            Err(violation) => {
                self.needs_reset(core, &violation);
                // The device needs a reset, so drop the remaining results.
                self.device.drain(None, deadline).unwrap_or(0)
            }
        }
    }

    /// Takes delegated queues back from the kernel, for the worker to serve.
    pub(super) fn reclaim(&mut self, core: &Core) {
        if self.device.delegated() != 0 {
            let (device, mut turn) = self.split(core, Instant::now());
            device.reclaim(&mut turn);
            core.wake();
        }
    }

    pub(super) fn split<'a>(
        &'a mut self,
        core: &'a Core,
        now: Instant,
    ) -> (&'a mut dyn VirtioDevice, Turn<'a>) {
        let Core { memory, interrupt, .. } = core;
        (self.device.as_mut(), Turn { memory, queues: &mut self.queues, interrupt, now, worker: 0 })
    }

    pub(super) fn needs_reset(&mut self, core: &Core, violation: &Violation) {
        if self.violations < VIOLATIONS_LOGGED_MAX {
            self.violations += 1;
            let device = self.device.kind().name;
            tracing::warn!(
                device, %violation,
                "the guest violated the virtio specification: the device is stopped until \
                 the guest resets it"
            );
        }
        self.status |= status::NEEDS_RESET;
        core.interrupt.raise_config();
    }

    /// Resets the device. With requests in flight the worker finishes the reset later: no thread
    /// waits for it here, as a disk of the host may hang.
    pub(super) fn reset(&mut self, core: &Core) {
        self.reclaim(core);
        // Without a turn no queue is used, so that this cannot find a violation.
        if self.device.drain(None, Instant::now()) == Ok(0) {
            self.finish_reset(core);
            return;
        }
        self.status = status::NEEDS_RESET;
        self.resetting = true;
    }

    fn finish_reset(&mut self, core: &Core) {
        self.resetting = false;
        self.device.reset();
        self.queues.iter_mut().for_each(GuestQueue::reset);
        self.status = 0;
        self.device_features_select = 0;
        self.driver_features_select = 0;
        self.driver_features = 0;
        self.queue_select = 0;
        self.restored = false;
        core.interrupt.reset();
    }
}
