//! A POSIX timer that signals the thread that created it, to get a vCPU out of guest mode.

use std::io;
use std::time::Duration;

/// The timer. Dropping it deletes it.
#[derive(Debug)]
pub(super) struct ThreadTimer(libc::timer_t);

// SAFETY: the value is an id that is valid in the whole process.
unsafe impl Send for ThreadTimer {}

impl ThreadTimer {
    /// Creates a timer that is not running.
    pub(super) fn new(clock: libc::clockid_t, signal: libc::c_int) -> io::Result<Self> {
        // SAFETY: zeros are a valid `sigevent`, and all pointers refer to local variables.
        unsafe {
            let (mut event, mut id): (libc::sigevent, libc::timer_t) = std::mem::zeroed();
            event.sigev_notify = libc::SIGEV_THREAD_ID;
            event.sigev_signo = signal;
            event.sigev_notify_thread_id = libc::gettid();
            check(libc::timer_create(clock, &raw mut event, &raw mut id)).map(|()| Self(id))
        }
    }

    /// Sends the signal after each `interval`.
    pub(super) fn repeat(&self, interval: Duration) -> io::Result<()> {
        self.set(0, interval, interval)
    }

    /// Sends the signal once, when the clock reads `time`, or at once if it is past that.
    pub(super) fn fire_at(&self, time: Duration) -> io::Result<()> {
        self.set(libc::TIMER_ABSTIME, time, Duration::ZERO)
    }

    fn set(&self, flags: libc::c_int, first: Duration, interval: Duration) -> io::Result<()> {
        let [it_value, it_interval] = [first, interval].map(|time| libc::timespec {
            tv_sec: time.as_secs().cast_signed(),
            tv_nsec: time.subsec_nanos().into(),
        });
        let times = libc::itimerspec { it_interval, it_value };
        // SAFETY: the timer exists, and the call only reads `times`.
        check(unsafe { libc::timer_settime(self.0, flags, &raw const times, std::ptr::null_mut()) })
    }
}

impl Drop for ThreadTimer {
    fn drop(&mut self) {
        // SAFETY: the timer exists, and is deleted once.
        unsafe { libc::timer_delete(self.0) };
    }
}

fn check(result: libc::c_int) -> io::Result<()> {
    if result == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}
