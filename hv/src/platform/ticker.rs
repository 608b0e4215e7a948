//! A thread that raises a timer device's interrupts when they are due.

use std::io;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Duration;

use parking_lot::{Condvar, Mutex};

use crate::jail::{ThreadKind, restrict};

/// The shortest sleep, which limits the host CPU time that a guest's timer can take (I6). It is
/// below the period of the real-time clock's fastest rate.
const SLEEP_MIN: Duration = Duration::from_micros(100);

/// A device whose state changes with time.
pub trait Timed: Send + 'static {
    /// Catches up with the current time, and sets the interrupt lines. Returns the time until the
    /// next interrupt, if one is enabled.
    fn tick(&mut self) -> Option<Duration>;
}

/// A device and its thread, which starts paused. Dropping it ends the thread.
pub struct Ticker<T> {
    shared: Arc<(Mutex<Running<T>>, Condvar)>,
    thread: Option<JoinHandle<()>>,
}

struct Running<T> {
    device: T,
    is_paused: bool,
    has_ended: bool,
}

impl<T> std::fmt::Debug for Ticker<T> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Ticker").finish_non_exhaustive()
    }
}

impl<T: Timed> Ticker<T> {
    /// Starts the thread.
    ///
    /// # Errors
    /// When the system cannot create one.
    pub fn spawn(name: &str, device: T) -> io::Result<Self> {
        let running = Running { device, is_paused: true, has_ended: false };
        let shared = Arc::new((Mutex::new(running), Condvar::new()));
        let there = Arc::clone(&shared);
        let thread = std::thread::Builder::new().name(name.to_owned()).spawn(move || {
            restrict(ThreadKind::Device);
            let (mut running, changed) = (there.0.lock(), &there.1);
            while !running.has_ended {
                match if running.is_paused { None } else { running.device.tick() } {
                    Some(sleep) => drop(changed.wait_for(&mut running, sleep.max(SLEEP_MIN))),
                    None => changed.wait(&mut running),
                }
            }
        })?;
        Ok(Self { shared, thread: Some(thread) })
    }

    /// Accesses the device in a way that does not change when its next interrupt is due.
    pub fn with<R>(&self, access: impl FnOnce(&mut T) -> R) -> R {
        access(&mut self.shared.0.lock().device)
    }

    /// Makes the thread look at the device again.
    pub fn reschedule(&self) {
        self.shared.1.notify_one();
    }

    /// While the device is paused, it changes neither its state nor its lines.
    pub fn set_paused(&self, is_paused: bool) {
        self.shared.0.lock().is_paused = is_paused;
        self.reschedule();
    }
}

impl<T> Drop for Ticker<T> {
    fn drop(&mut self) {
        self.shared.0.lock().has_ended = true;
        self.shared.1.notify_one();
        // Any panic has already been printed.
        let _ = self.thread.take().map(JoinHandle::join);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::virtio::tests::wait_until;

    struct Counter(u32);

    impl Timed for Counter {
        fn tick(&mut self) -> Option<Duration> {
            self.0 += 1;
            (self.0 < 3).then_some(Duration::ZERO)
        }
    }

    #[test]
    fn a_device_ticks_while_it_runs_and_has_an_interrupt_enabled() {
        let ticker = Ticker::spawn("test", Counter(0)).unwrap();
        let count = || ticker.with(|counter| counter.0);
        ticker.reschedule();
        assert_eq!(count(), 0);
        ticker.set_paused(false);
        wait_until("three ticks", || count() == 3);
        ticker.reschedule();
        wait_until("another tick", || count() == 4);
    }
}
