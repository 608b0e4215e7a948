//! A handle to a device and its worker thread, independent of the transport (PCI or Xen).

use std::any::Any;
use std::io;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Duration;

use super::core::Core;
use super::{Interrupt, VirtioDevice, worker};
use crate::memory::GuestMemory;
use crate::platform::{DrainTimeout, ThreadedDevice};

/// A device, its queues and its workers. Dropping it ends the workers.
pub struct DeviceHandle {
    pub(super) core: Arc<Core>,
    workers: Vec<JoinHandle<()>>,
}

impl std::fmt::Debug for DeviceHandle {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("DeviceHandle").finish_non_exhaustive()
    }
}

impl DeviceHandle {
    /// Starts the device's worker. `number` tells devices of the same kind apart in the names of
    /// threads.
    pub(super) fn new(
        device: Box<dyn VirtioDevice>,
        number: u32,
        memory: GuestMemory,
        interrupt: Interrupt,
    ) -> io::Result<Self> {
        let name = format!("{}-{number}", device.kind().name);
        let core = Arc::new(Core::new(memory, interrupt, device)?);
        let mut handle = Self { core, workers: Vec::new() };
        for index in 0..handle.core.shard_count() {
            handle.workers.push(worker::spawn(Arc::clone(&handle.core), &name, index)?);
        }
        Ok(handle)
    }

    /// Allows or ends [delegation](VirtioDevice::delegate) to the kernel.
    pub fn allow_delegation(&self, is_allowed: bool) {
        let mut inner = self.core.lock();
        inner.may_delegate = is_allowed;
        if is_allowed { self.core.wake() } else { inner.reclaim() }
    }

    /// See [`VirtioDevice::log_kernel_writes`].
    pub fn log_kernel_writes(&self, is_on: bool) {
        let mut inner = self.core.lock();
        let (device, mut turn) = inner.split();
        let delegated = device.delegated();
        device.log_kernel_writes(&mut turn, is_on);
        if device.delegated() != delegated {
            self.core.wake();
        }
    }

    /// Makes the workers look at all queues again.
    pub fn check_queues(&self) {
        // Fails only when the counter is full, and then the workers wake anyway.
        let _ = self.core.kick_all.write(1);
    }

    /// Runs a closure on the device between turns. Returns `None` if the device is not a `D`.
    pub fn with<D: VirtioDevice, T>(&self, ask: impl FnOnce(&mut D, &Interrupt) -> T) -> Option<T> {
        let mut inner = self.core.lock();
        let device: &mut dyn Any = inner.split().0;
        let answer = ask(device.downcast_mut()?, &self.core.interrupt);
        if !inner.is_started() {
            // No driver would lower the pin, and it would block a line that other devices share.
            self.core.interrupt.acknowledge();
        }
        drop(inner);
        // Its deadline, or what it waits for, may have changed.
        self.core.wake();
        Some(answer)
    }
}

impl ThreadedDevice for DeviceHandle {
    fn pause_within(&self, wait_max: Duration) -> Result<(), DrainTimeout> {
        self.core.pause(wait_max)
    }

    fn resume(&self) {
        self.core.resume();
    }

    fn redirect_traffic(&self) {
        self.core.lock().split().0.redirect_traffic();
    }

    fn announce(&self) {
        let mut inner = self.core.lock();
        if inner.is_live() {
            let (device, mut turn) = inner.split();
            device.announce(&mut turn);
        }
        drop(inner);
        self.core.wake();
    }
}

impl Drop for DeviceHandle {
    fn drop(&mut self) {
        self.core.end();
        for worker in self.workers.drain(..) {
            if worker.join().is_err() {
                tracing::error!("a device's worker has panicked");
            }
        }
    }
}
