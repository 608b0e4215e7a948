//! vCPU throttling (auto-converge), for a guest that dirties memory faster than a migration can
//! send it.
//!
//! Each vCPU runs for a time slice and then sleeps in proportion to the CPU time it used. Idle
//! vCPUs are therefore not delayed, and no single sleep is long. While throttling is active, a
//! helper thread kicks the vCPUs out of guest mode at the end of each slice.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use drover_vmm_api::lease::Lease;
use rustix::time::{ClockId, clock_gettime};

use super::cpu_cap::CpuBudget;
use super::vcpu::Interrupter;
use crate::migratable::SLOWDOWN_MAX;

/// Target sleep time. The time slice is derived from it, within the bounds below.
const WAIT: Duration = Duration::from_millis(50);
const SLICE_MIN: Duration = Duration::from_millis(1);
const SLICE_MAX: Duration = Duration::from_millis(10);
/// Upper bound on a single sleep.
const WAIT_MAX: Duration = Duration::from_millis(100);

/// The throttle percentage, shared with the vCPU threads.
pub(super) type Percent = Arc<AtomicU32>;

/// Controls throttling for all vCPUs of a machine.
#[derive(Debug, Default)]
pub(super) struct Slowdown {
    pub(super) percent: Percent,
    /// The CPU cap, which applies independently.
    pub(super) cap: CpuBudget,
    /// The lease, which stops the vCPUs altogether when it expires.
    pub(super) lease: Lease,
    thread: Option<JoinHandle<()>>,
}

impl Slowdown {
    /// Throttles these vCPUs by `percent`. 0 stops throttling immediately.
    pub(super) fn set(&mut self, percent: u32, vcpus: Vec<Interrupter>) {
        if percent != 0
            && self.percent.load(Ordering::Relaxed) == 0
            && let Some(previous) = self.thread.take()
        {
            // It exits within one slice. It cannot be reused, because it may have seen the 0.
            let _ = previous.join();
        }
        let before = self.percent.swap(percent.min(SLOWDOWN_MAX), Ordering::Relaxed);
        if percent == 0 || before != 0 {
            return;
        }
        let percent = Arc::clone(&self.percent);
        let interrupts = move || {
            loop {
                match percent.load(Ordering::Relaxed) {
                    0 => return,
                    now => {
                        vcpus.iter().for_each(Interrupter::interrupt);
                        std::thread::sleep(slice(now));
                    }
                }
            }
        };
        match std::thread::Builder::new().name("slowdown".into()).spawn(interrupts) {
            Ok(thread) => self.thread = Some(thread),
            Err(error) => {
                self.percent.store(0, Ordering::Relaxed);
                tracing::warn!(%error, "cannot start the throttling thread: the guest's vCPUs are not throttled");
            }
        }
    }
}

impl Drop for Slowdown {
    fn drop(&mut self) {
        self.percent.store(0, Ordering::Relaxed);
    }
}

fn slice(percent: u32) -> Duration {
    (WAIT * (100 - percent) / percent.max(1)).clamp(SLICE_MIN, SLICE_MAX)
}

/// The throttling state of one vCPU.
#[derive(Debug)]
pub(super) struct VcpuThrottle {
    percent: Percent,
    /// The thread's CPU time that is already accounted for, or `None` while not throttled.
    paid: Option<Duration>,
}

impl VcpuThrottle {
    pub(super) fn new(percent: Percent) -> Self {
        Self { percent, paid: None }
    }

    /// How long the calling vCPU thread must sleep now.
    pub(super) fn due(&mut self) -> Duration {
        match self.percent.load(Ordering::Relaxed) {
            0 => {
                self.paid = None;
                Duration::ZERO
            }
            percent => {
                let taken = thread_cpu_time();
                let paid = self.paid.replace(taken).unwrap_or(taken);
                wait(taken.saturating_sub(paid), percent)
            }
        }
    }
}

/// The CPU time of the calling thread.
pub(super) fn thread_cpu_time() -> Duration {
    clock_gettime(ClockId::ThreadCPUTime).try_into().unwrap_or_default()
}

fn wait(ran: Duration, percent: u32) -> Duration {
    (ran * percent / (100 - percent.min(SLOWDOWN_MAX))).min(WAIT_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Over one slice and the following sleep, a vCPU runs for its unthrottled share.
    #[test]
    fn a_busy_vcpu_gets_its_share() {
        for percent in 1..=SLOWDOWN_MAX {
            let slice = slice(percent);
            let wait = wait(slice, percent);
            let waited = wait.as_secs_f64() / (slice + wait).as_secs_f64() * 100.0;
            assert!((waited - f64::from(percent)).abs() < 0.5, "{percent}: {slice:?} {wait:?}");
            assert!(wait <= WAIT_MAX);
        }
        assert_eq!(wait(Duration::ZERO, 99), Duration::ZERO);
    }

    #[test]
    fn sleep_is_proportional_to_cpu_time() {
        let slowdown = Slowdown::default();
        let mut debt = VcpuThrottle::new(Arc::clone(&slowdown.percent));
        let spin = |debt: &mut VcpuThrottle| {
            let until = clock_gettime(ClockId::ThreadCPUTime).tv_nsec + 2_000_000;
            while clock_gettime(ClockId::ThreadCPUTime).tv_nsec < until {}
            debt.due()
        };
        assert_eq!(spin(&mut debt), Duration::ZERO);
        slowdown.percent.store(50, Ordering::Relaxed);
        // CPU time used before throttling began is not counted.
        assert_eq!(debt.due(), Duration::ZERO);
        assert!(spin(&mut debt) >= Duration::from_millis(2));
        slowdown.percent.store(0, Ordering::Relaxed);
        assert_eq!(spin(&mut debt), Duration::ZERO);
    }
}
