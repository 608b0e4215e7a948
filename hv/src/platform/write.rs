//! The effect of a write to a device's register on the vCPU that made it.

use std::time::Duration;

use super::GuestExit;

/// Reports without blocking whether a [pending](WriteOutcome::Pending) write has ended.
pub type WriteProbe = Box<dyn Fn() -> bool + Send>;

/// The vCPU's next step after a write.
pub enum WriteOutcome {
    /// The guest continues.
    Done,
    /// A rate limit delays the guest for this long.
    Delayed(Duration),
    /// The write has stopped a disk whose requests the host cannot cancel. Drivers give up on a
    /// slow reset and reuse their buffers, so the vCPU stays out of the guest until the requests
    /// have ended.
    Pending(WriteProbe),
    /// The write terminates the guest.
    Exit(GuestExit),
}
