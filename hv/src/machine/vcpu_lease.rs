//! Keeps a vCPU out of the guest while the domain's [lease](drover_vmm_api::lease) is expired.
//!
//! Each vCPU thread has a kernel timer of its own, set to the deadline. Its signal ends KVM_RUN,
//! and the handler sets `immediate_exit`, which also covers a thread that has checked the lease but
//! not yet entered the guest. No other thread is involved, so neither a hung disk nor a stopped
//! agent can delay it. A VMM that was stopped with SIGSTOP handles the signal before it continues.
//!
//! The guest is paused and not killed, so an outage of the controllers costs only its duration.

use std::io;

use drover_vmm_api::lease::{Deadline, Lease, RECHECK_INTERVAL};

use super::thread_timer::ThreadTimer;
use crate::log_limit::limited;

/// Enforces the lease on one vCPU thread.
#[derive(Debug)]
pub(super) struct VcpuLease {
    lease: Lease,
    timer: Option<ThreadTimer>,
    /// The time for which the timer was last set.
    alarm: Deadline,
}

impl VcpuLease {
    pub(super) fn new(lease: Lease) -> Self {
        Self { lease, timer: None, alarm: Deadline::PASSED }
    }

    /// Whether the calling thread may enter the guest. If so, it gets `signal` no later than at the
    /// deadline, and must then ask again.
    pub(super) fn may_run(&mut self, signal: libc::c_int) -> bool {
        if !self.lease.has_file() {
            return true;
        }
        let (deadline, now) = (self.lease.deadline(), Deadline::now());
        if deadline <= now {
            return false;
        }
        if now < self.alarm && self.alarm <= deadline {
            return true;
        }
        let armed = self.arm(deadline.min(now.after(RECHECK_INTERVAL)), signal);
        armed.inspect_err(|error| limited!(error, %error, "cannot set the lease's timer")).is_ok()
    }

    fn arm(&mut self, alarm: Deadline, signal: libc::c_int) -> io::Result<()> {
        let timer = match &mut self.timer {
            Some(timer) => timer,
            none => none.insert(ThreadTimer::new(libc::CLOCK_BOOTTIME, signal)?),
        };
        timer.fire_at(alarm.since(Deadline::PASSED))?;
        self.alarm = alarm;
        Ok(())
    }
}
