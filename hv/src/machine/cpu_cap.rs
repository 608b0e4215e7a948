//! The CPU cap: a limit on the CPU time of all vCPUs together.
//!
//! A cgroup quota would also stop the device and migration threads, and a throttled vCPU could not
//! be parked until its period ends. Instead, a timer on each vCPU thread's own CPU clock interrupts
//! the guest, and the thread sleeps until its time is paid for. An idle vCPU causes no wake-ups.
//! The same timer enforces [CPU credits](super::cpu_credits).

use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use super::cpu_credits::ACCOUNT;
use super::slowdown::thread_cpu_time;
use super::thread_timer::ThreadTimer;
use crate::log_limit::limited;

/// The CPU time between two interruptions.
const SLICE: Duration = Duration::from_millis(5);
/// Unused allowance accumulates for this long, so that short bursts are not delayed.
const BURST: Duration = Duration::from_millis(100);

/// With less, each vCPU would sleep long enough to trigger the guest's watchdogs.
pub(super) const VCPU_PERCENT_MIN: u32 = 5;

/// The allowance that a machine's vCPUs share.
#[derive(Debug, Clone, Default)]
pub(super) struct CpuBudget(Arc<Mutex<Option<Allowance>>>);

#[derive(Debug)]
struct Allowance {
    percent: u32,
    /// The time by which the CPU time used so far is earned.
    paid_at: Instant,
}

impl Allowance {
    /// Charges CPU time, and returns how long the vCPU must sleep.
    fn charge(&mut self, used: Duration, now: Instant) -> Duration {
        self.paid_at = self.paid_at.max(now - BURST) + used * 100 / self.percent;
        self.paid_at.saturating_duration_since(now)
    }
}

impl CpuBudget {
    /// Sets the cap, or removes it with 0. A vCPU notices at its next interruption.
    pub(super) fn set(&self, percent: u32, vcpus: u32) {
        *self.0.lock() = (percent != 0).then(|| Allowance {
            percent: percent.max(vcpus * VCPU_PERCENT_MIN),
            paid_at: Instant::now(),
        });
    }
}

/// Enforces the cap on one vCPU thread.
#[derive(Debug)]
pub(super) struct CappedVcpu {
    budget: CpuBudget,
    /// While there is a limit: the timer, and the CPU time that has been charged.
    metering: Option<(ThreadTimer, Duration)>,
}

impl CappedVcpu {
    pub(super) fn new(budget: CpuBudget) -> Self {
        Self { budget, metering: None }
    }

    /// How long the calling vCPU thread must sleep now. The timer sends it `signal`.
    pub(super) fn due(&mut self, signal: libc::c_int) -> Duration {
        let (mut cap, mut credits) = (self.budget.0.lock(), ACCOUNT.lock());
        match (cap.is_some() || credits.is_some(), &mut self.metering) {
            (false, metering) => *metering = None,
            (true, Some((_, charged))) => {
                let total = thread_cpu_time();
                let used = total.saturating_sub(std::mem::replace(charged, total));
                let now = Instant::now();
                let for_cap = cap.as_mut().map(|cap| cap.charge(used, now));
                let for_credits = credits.as_mut().map(|credits| credits.charge(used, now));
                return for_cap.max(for_credits).unwrap_or_default();
            }
            (true, metering) => match start_timer(signal) {
                Ok(timer) => *metering = Some((timer, thread_cpu_time())),
                Err(error) => limited!(error, %error, "cannot start the timer of the CPU cap"),
            },
        }
        Duration::ZERO
    }
}

/// Starts a timer that signals the calling thread after each [`SLICE`] of its CPU time.
fn start_timer(signal: libc::c_int) -> io::Result<ThreadTimer> {
    let timer = ThreadTimer::new(libc::CLOCK_THREAD_CPUTIME_ID, signal)?;
    timer.repeat(SLICE).map(|()| timer)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn busy_vcpus_share_the_cap_and_idle_time_is_not_saved_up() {
        for (vcpus, percent, expected) in [(1, 25, 25), (4, 150, 150), (64, 5, 5), (2, 400, 200)] {
            let mut allowance = Allowance { percent, paid_at: Instant::now() };
            let start = allowance.paid_at + Duration::from_secs(3600);
            let (mut slice_ends, mut used) = (vec![start; vcpus], Duration::ZERO);
            while let Some(next) =
                slice_ends.iter_mut().min().filter(|at| (**at - start).as_secs() < 100)
            {
                *next += allowance.charge(SLICE, *next) + SLICE;
                used += SLICE;
            }
            assert_eq!(used.as_secs(), expected, "{vcpus} vCPUs");
        }
    }
}
