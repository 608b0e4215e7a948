//! A device and its queues, shared by the transport and the workers.
//!
//! Each worker locks only its own [`Shard`]. The transport locks all of them, in order.

use std::io;
use std::ops::{Deref, DerefMut};
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::{Duration, Instant};

use drover_vmm_api::lease::{Lease, POLL_INTERVAL};
use parking_lot::{Condvar, Mutex, MutexGuard};
use vmm_sys_util::eventfd::EventFd;

use super::{Event, GuestQueue, Interrupt, Turn, TurnEnd, Violation, VirtioDevice};
use crate::memory::GuestMemory;
use crate::platform::DrainTimeout;
use crate::state::{self, MachineState, StateError};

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
    /// A copy of [`Registers::resetting`] that can be read without waiting for the workers.
    pub(super) is_resetting: AtomicBool,
    shards: Vec<ShardLock>,
}

/// Aligned, so that workers do not write to each other's cache lines.
#[repr(align(128))]
struct ShardLock {
    shard: Mutex<Shard>,
    resumed: Condvar,
    /// Threads other than the worker that wait for the lock. The worker lets them go first.
    waiting: AtomicU32,
}

/// The part of a device that one worker serves: all queues, or [one](VirtioDevice::take_shards).
pub(super) struct Shard {
    pub(super) device: Box<dyn VirtioDevice>,
    pub(super) queues: Vec<GuestQueue>,
    /// A copy, which only [`TransportState`] changes.
    pub(super) registers: Registers,
    /// The worker is to handle every queue, whether it was notified or not.
    pub(super) check_all_queues: bool,
    /// It has stopped this shard, and the next [`Core::lock`] stops the device.
    pub(super) violation: Option<Violation>,
}

/// Exclusive access to the whole device.
pub(super) struct TransportState<'a> {
    core: &'a Core,
    registers: Registers,
    pub(super) shards: Vec<MutexGuard<'a, Shard>>,
}

/// The state that all shards of a device have in common.
#[derive(Clone, Copy, Default)]
pub(super) struct Registers {
    pub(super) status: u8,
    pub(super) device_features_select: u32,
    pub(super) driver_features_select: u32,
    pub(super) driver_features: u64,
    pub(super) queue_select: u16,
    pub(super) paused: bool,
    /// False at the end of a migration: see [`VirtioDevice::delegate`].
    pub(super) may_delegate: bool,
    /// The driver has reset the device while requests are in flight. When the last of them has
    /// completed, the status register becomes 0 and the driver's vCPU continues.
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
        mut device: Box<dyn VirtioDevice>,
    ) -> io::Result<Self> {
        let eventfd = || EventFd::new(libc::EFD_NONBLOCK | libc::EFD_CLOEXEC);
        let sizes = device.queue_sizes().to_vec();
        let mut queues = sizes.iter().enumerate().map(|(i, size)| GuestQueue::new(i, *size));
        let (lease, others) = (device.lease(), device.take_shards());
        let queues_each = sizes.len() / (1 + others.len());
        let shards = std::iter::once(device).chain(others).map(|device| {
            let shard = Mutex::new(Shard {
                device,
                queues: queues.by_ref().take(queues_each).collect(),
                registers: Registers { may_delegate: true, ..Registers::default() },
                check_all_queues: false,
                violation: None,
            });
            ShardLock { shard, resumed: Condvar::new(), waiting: AtomicU32::new(0) }
        });
        Ok(Self {
            memory,
            interrupt,
            kicks: sizes.iter().map(|_| eventfd()).collect::<io::Result<_>>()?,
            kick_all: eventfd()?,
            wake: eventfd()?,
            lease,
            is_resetting: AtomicBool::new(false),
            shards: shards.collect(),
        })
    }

    pub(super) fn shard_count(&self) -> usize {
        self.shards.len()
    }

    /// The notifications of a shard's queues.
    pub(super) fn kicks_of(&self, shard: usize) -> &[EventFd] {
        let count = self.kicks.len() / self.shards.len();
        &self.kicks[shard * count..][..count]
    }

    /// Locks all shards. The caller must hold none.
    pub(super) fn lock(&self) -> TransportState<'_> {
        let shards = self.shards.iter().map(|lock| {
            lock.waiting.fetch_add(1, Ordering::SeqCst);
            let shard = lock.shard.lock();
            lock.waiting.fetch_sub(1, Ordering::SeqCst);
            shard
        });
        let shards: Vec<_> = shards.collect();
        let mut inner = TransportState { core: self, registers: shards[0].registers, shards };
        inner.report_violations();
        inner
    }

    /// Locks a shard for its worker, waiting while the device is paused or its lease is expired;
    /// `None` when it has ended.
    pub(super) fn enter(&self, shard: usize) -> Option<MutexGuard<'_, Shard>> {
        let ShardLock { shard, resumed, waiting } = &self.shards[shard];
        while waiting.load(Ordering::SeqCst) > 0 {
            std::thread::yield_now();
        }
        let mut shard = shard.lock();
        while !shard.registers.ended {
            if shard.registers.paused {
                resumed.wait(&mut shard);
            } else if self.lease.is_expired() {
                shard.reclaim(self);
                resumed.wait_for(&mut shard, POLL_INTERVAL);
            } else {
                return Some(shard);
            }
        }
        None
    }

    /// Also wakes the workers that wait in [`enter`](Self::enter).
    fn wake_paused(&self) {
        self.shards.iter().for_each(|lock| _ = lock.resumed.notify_one());
        self.wake();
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
        inner.reclaim();
        let in_flight = inner.drain(Instant::now() + wait_max);
        if in_flight > 0 {
            // The drain may have left retries or blocked queues.
            inner.check_all_queues();
            self.wake();
            let device = inner.device().kind().name;
            return Err(DrainTimeout { device, in_flight, waited: wait_max });
        }
        if inner.resetting {
            inner.finish_reset();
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
        inner.check_all_queues();
        let was_served = inner.is_live() || inner.shards[0].early_queues() != 0;
        let raise = std::mem::take(&mut inner.restored) && was_served;
        // A pin's interrupts are in the ISR, and cannot be lost.
        self.interrupt.update_pin();
        if raise && !self.interrupt.uses_pin() {
            for queue in inner.queues() {
                self.interrupt.raise_queue(queue.vector);
            }
        }
        drop(inner);
        self.wake_paused();
    }

    pub(super) fn end(&self) {
        let mut inner = self.lock();
        inner.reclaim();
        inner.ended = true;
        drop(inner);
        self.wake_paused();
    }
}

impl Registers {
    /// Whether the driver has started the device.
    pub(super) fn is_started(&self) -> bool {
        self.status & (status::DRIVER_OK | status::STARTED_EARLY) != 0
    }

    /// Whether the driver has started the device and has not broken the specification since.
    pub(super) fn is_live(&self) -> bool {
        self.is_started() && self.status & (status::NEEDS_RESET | status::FAILED) == 0
    }
}

impl Shard {
    pub(super) fn is_live(&self) -> bool {
        self.registers.is_live() && self.violation.is_none()
    }

    /// The [queues](VirtioDevice::early_queues) that are served now, before the shard is live.
    pub(super) fn early_queues(&self) -> u64 {
        let stage = status::FEATURES_OK | status::DRIVER_OK | status::NEEDS_RESET | status::FAILED;
        let is_early = self.registers.status & stage == status::FEATURES_OK;
        if is_early && self.violation.is_none() { self.device.early_queues() } else { 0 }
    }

    /// Whether the worker has to serve the shard: it is live, or a reset waits for requests.
    pub(super) fn needs_worker(&self) -> bool {
        self.is_live() || self.registers.resetting
    }

    /// Passes an event to the device. A violation by the guest stops the shard.
    pub(super) fn turn(&mut self, core: &Core, event: Event, now: Instant) -> TurnEnd {
        let is_served = |i: usize| self.queues[i].ready() && self.device.delegated() & 1 << i == 0;
        let is_due = match event {
            Event::Queue(i) => {
                is_served(i) && (self.is_live() || self.early_queues() & 1 << i != 0)
            }
            Event::Backend | Event::Timer => self.is_live(),
        };
        if !is_due {
            return TurnEnd::Idle;
        }
        let (device, mut turn) = self.split(core, now);
        device.run(&mut turn, event).unwrap_or_else(|violation| {
            self.violation = Some(violation);
            TurnEnd::Idle
        })
    }

    fn drain(&mut self, core: &Core, deadline: Instant) -> usize {
        let live = self.is_live();
        let (device, mut turn) = self.split(core, Instant::now());
        device.drain(live.then_some(&mut turn), deadline).unwrap_or_else(|violation| {
            self.violation = Some(violation);
            self.discard(deadline)
        })
    }

    fn discard(&mut self, deadline: Instant) -> usize {
        // Without a turn no queue is used, so this cannot find a violation.
        self.device.drain(None, deadline).unwrap_or(0)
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
        let Core { memory, interrupt, kicks, .. } = core;
        (self.device.as_mut(), Turn { memory, queues: &mut self.queues, interrupt, kicks, now })
    }
}

impl Deref for TransportState<'_> {
    type Target = Registers;

    fn deref(&self) -> &Registers {
        &self.registers
    }
}

impl DerefMut for TransportState<'_> {
    fn deref_mut(&mut self) -> &mut Registers {
        &mut self.registers
    }
}

impl Drop for TransportState<'_> {
    fn drop(&mut self) {
        self.shards.iter_mut().for_each(|shard| shard.registers = self.registers);
        self.core.is_resetting.store(self.registers.resetting, Ordering::SeqCst);
    }
}

impl TransportState<'_> {
    /// The first shard, which describes the device and holds its saved state.
    pub(super) fn device(&self) -> &dyn VirtioDevice {
        self.shards[0].device.as_ref()
    }

    /// Like [`device`](Self::device), with the resources of a turn.
    pub(super) fn split(&mut self) -> (&mut dyn VirtioDevice, Turn<'_>) {
        self.shards[0].split(self.core, Instant::now())
    }

    pub(super) fn queues(&self) -> impl Iterator<Item = &GuestQueue> {
        self.shards.iter().flat_map(|shard| &shard.queues)
    }

    pub(super) fn queues_mut(&mut self) -> impl Iterator<Item = &mut GuestQueue> {
        self.shards.iter_mut().flat_map(|shard| &mut shard.queues)
    }

    fn check_all_queues(&mut self) {
        self.shards.iter_mut().for_each(|shard| shard.check_all_queues = true);
    }

    pub(super) fn activate(&mut self, features: u64) {
        self.shards.iter_mut().for_each(|shard| shard.device.activate(features));
        // The driver may have filled queues before it started the device.
        self.check_all_queues();
        self.core.wake();
    }

    /// Restores the device's own section. See [`VirtioDevice::restore`] for `features`.
    pub(super) fn restore_device(
        &mut self,
        state: &MachineState,
        number: u32,
        features: Option<u64>,
    ) -> Result<(), StateError> {
        let kind = self.device().kind();
        let section = state::find(state, kind.section, number)?;
        self.restored = true;
        self.shards.iter_mut().try_for_each(|shard| {
            let mut fields = state::fields(section, kind.section_version)?;
            shard.device.restore(section.version, &mut fields, features)?;
            fields.finish(kind.name)
        })
    }

    /// Waits until no request is in flight, at most until the deadline; returns how many still are.
    fn drain(&mut self, deadline: Instant) -> usize {
        let in_flight = self.shards.iter_mut().map(|shard| shard.drain(self.core, deadline)).sum();
        self.report_violations();
        in_flight
    }

    /// Drops the results of the requests that have ended; returns how many are still in flight.
    fn discard(&mut self) -> usize {
        let now = Instant::now();
        self.shards.iter_mut().map(|shard| shard.discard(now)).sum()
    }

    pub(super) fn reclaim(&mut self) {
        self.shards.iter_mut().for_each(|shard| shard.reclaim(self.core));
    }

    fn report_violations(&mut self) {
        while let Some(found) = self.shards.iter_mut().find_map(|shard| shard.violation.take()) {
            self.needs_reset(&found);
        }
    }

    pub(super) fn needs_reset(&mut self, violation: &Violation) {
        if self.violations < VIOLATIONS_LOGGED_MAX {
            self.violations += 1;
            let device = self.device().kind().name;
            tracing::warn!(
                device, %violation,
                "the guest violated the virtio specification: the device is stopped until \
                 the guest resets it"
            );
        }
        self.status |= status::NEEDS_RESET;
        self.core.interrupt.raise_config();
    }

    /// Resets the device. With requests in flight a worker finishes the reset later: no thread
    /// waits for it here, as a disk of the host may hang.
    pub(super) fn reset(&mut self) {
        self.reclaim();
        if self.discard() == 0 {
            self.finish_reset();
            return;
        }
        self.status = status::NEEDS_RESET;
        self.resetting = true;
    }

    fn finish_reset(&mut self) {
        self.shards.iter_mut().for_each(|shard| shard.device.reset());
        self.queues_mut().for_each(GuestQueue::reset);
        let Registers { paused, may_delegate, ended, violations, .. } = self.registers;
        self.registers =
            Registers { paused, may_delegate, ended, violations, ..Default::default() };
        self.core.interrupt.reset();
    }
}
