//! The machine's view of devices that work in threads of their own.

use std::time::Duration;

/// Timeout for draining in-flight requests on pause, because a host disk may hang.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(20);

/// A device that accesses guest memory outside of the vCPUs' threads, and so must be paused with them.
pub trait ThreadedDevice: Send + Sync {
    /// Pauses the device: on success it touches neither guest memory nor its backend.
    ///
    /// # Errors
    /// If requests are still in flight after `wait_max`; then the device runs as before.
    fn pause_within(&self, wait_max: Duration) -> Result<(), DrainTimeout>;

    /// Like [`pause_within`](Self::pause_within), with the usual timeout.
    ///
    /// # Errors
    /// When the host does not complete the requests in flight.
    fn pause(&self) -> Result<(), DrainTimeout> {
        self.pause_within(DRAIN_TIMEOUT)
    }

    /// Lets the device run again.
    fn resume(&self);

    /// Makes switches send the guest's frames to this host, while the guest is still paused.
    fn redirect_traffic(&self) {}

    /// Announces the guest's addresses after a migration.
    fn announce(&self) {}
}

/// A device could not be paused in time and keeps running.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{device}: {in_flight} requests are still in flight after {waited:?}")]
pub struct DrainTimeout {
    /// The device's name.
    pub device: &'static str,
    /// Requests that the host has not completed.
    pub in_flight: usize,
    /// How long the VMM waited for them.
    pub waited: Duration,
}
