//! Lets the threads of the additional connections wake the main migration thread, to report a
//! failure or a change of state.

use std::io;
use std::os::fd::{AsRawFd, BorrowedFd};

use parking_lot::{Mutex, MutexGuard};
use vmm_sys_util::eventfd::EventFd;

use super::MigrationError;

/// Stores the first error of a migration attempt.
#[derive(Debug)]
pub(super) struct FailureSignal {
    failure: Mutex<Failure>,
    event: EventFd,
}

#[derive(Debug, Default)]
struct Failure {
    failed: bool,
    /// The first error, until [`FailureSignal::check`] takes it.
    error: Option<MigrationError>,
}

impl FailureSignal {
    pub(super) fn new() -> Result<Self, MigrationError> {
        let event = EventFd::new(libc::EFD_NONBLOCK | libc::EFD_CLOEXEC);
        let event = event.map_err(MigrationError::link("setting up the connections"))?;
        Ok(Self { failure: Mutex::default(), event })
    }

    fn failure(&self) -> MutexGuard<'_, Failure> {
        self.failure.lock()
    }

    /// Reports that the attempt has failed.
    pub(super) fn fail(&self, error: MigrationError) {
        let mut failure = self.failure();
        if !std::mem::replace(&mut failure.failed, true) {
            failure.error = Some(error);
        }
        drop(failure);
        self.wake();
    }

    /// Signals the eventfd to wake the main migration thread.
    pub(super) fn wake(&self) {
        // Fails only when the counter is full, and then it is readable.
        let _ = self.event.write(1);
    }

    /// Drains the eventfd.
    pub(super) fn clear_wake(&self) {
        // Fails when it is not readable.
        let _ = self.event.read();
    }

    /// Fails when the attempt has failed. The first call returns the reason.
    pub(super) fn check(&self) -> Result<(), MigrationError> {
        let mut failure = self.failure();
        if !failure.failed {
            return Ok(());
        }
        let again = || MigrationError::Link {
            step: "using the additional connections",
            source: io::ErrorKind::ConnectionAborted.into(),
        };
        Err(failure.error.take().unwrap_or_else(again))
    }

    /// Readable when there is something to check.
    pub(super) fn fd(&self) -> BorrowedFd<'_> {
        // SAFETY: the eventfd is open as long as `self` lives.
        unsafe { BorrowedFd::borrow_raw(self.event.as_raw_fd()) }
    }
}
