//! Lowers the priority of the migration threads. The first round over disks and memory is by far
//! the longest, and should use only spare CPU time on both hosts. The low priority is time-limited,
//! because an overloaded host must still be able to migrate guests away. A VMM with its own cgroup
//! copies within its domain's CPU share and yields only to its own guest.
//!
//! Each thread lowers its own priority, after its handshake. The handshake has short deadlines, which
//! a thread of low priority misses on a saturated host.

use std::time::{Duration, Instant};

use drover_copy::LowIoPriority;
use rustix::process::{getpriority_process, setpriority_process};
use rustix::thread::gettid;

/// Gives a thread a tenth of the CPU time of an ordinary one, when both compete for a CPU.
const NICE: i32 = 10;
/// Maximum time at low priority. Irrelevant on a host with spare CPU time.
const LOW_MAX: Duration = Duration::from_secs(10);

/// The calling thread has a low priority until this is ended or dropped.
#[derive(Debug)]
pub(super) struct LowPriorityGuard {
    /// The former nice value; `None` when it was not changed.
    before: Option<i32>,
    until: Instant,
    /// Has no time limit, because it slows a copy only beside busy guests and never stops it.
    io: Option<LowIoPriority>,
}

impl LowPriorityGuard {
    /// Leaves the priority as it is.
    pub(super) fn inactive() -> Self {
        Self { before: None, until: Instant::now(), io: None }
    }

    /// Lowers the priority, if the thread may raise it again (`CAP_SYS_NICE` or `RLIMIT_NICE`).
    /// Otherwise the guest's pause would be slow, too.
    pub(super) fn begin() -> Self {
        let thread = Some(gettid());
        let until = Instant::now() + LOW_MAX;
        let Ok(before) = getpriority_process(thread) else { return Self::inactive() };
        // Probe by raising the priority: without the privilege, lowering it cannot be undone.
        let may_return = setpriority_process(thread, before - 1)
            .and_then(|()| setpriority_process(thread, before))
            .is_ok();
        let lowered = may_return && setpriority_process(thread, before + NICE).is_ok();
        Self { before: lowered.then_some(before), until, io: Some(LowIoPriority::begin()) }
    }

    /// Restores the priority once the time limit has passed. Call it periodically.
    pub(super) fn end_in_time(&mut self) {
        if self.before.is_some() && Instant::now() >= self.until {
            self.restore_nice();
        }
    }

    /// Restores the priority.
    pub(super) fn end(&mut self) {
        self.io = None;
        self.restore_nice();
    }

    fn restore_nice(&mut self) {
        if let Some(before) = self.before.take()
            && let Err(error) = setpriority_process(Some(gettid()), before)
        {
            tracing::warn!(
                %error,
                "cannot restore the priority of a migration thread: downtime may be longer"
            );
        }
    }
}

impl Drop for LowPriorityGuard {
    fn drop(&mut self) {
        self.end();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The original priority is in effect afterwards, whether or not the thread may raise its
    /// priority.
    #[test]
    fn the_priority_is_restored() {
        std::thread::spawn(|| {
            let nice = || getpriority_process(Some(gettid())).unwrap();
            let before = nice();
            let mut priority = LowPriorityGuard::begin();
            // 19 is the lowest priority there is.
            assert!(nice() == before || nice() == (before + NICE).min(19));
            priority.end_in_time();
            assert_eq!(nice() > before, priority.before.is_some(), "it ended too early");
            priority.until = Instant::now();
            priority.end_in_time();
            assert_eq!(nice(), before);
        })
        .join()
        .unwrap();
    }
}
