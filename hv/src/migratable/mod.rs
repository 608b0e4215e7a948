//! The interface between live migration (and saving to a file) and the machine.
//!
//! The migration protocol uses only [`MigratableVm`], so that tests can run it with a machine of
//! plain memory. The methods are called in this order:
//!
//! ```text
//! source                                       destination (a paused machine of the same shape)
//! start_dirty_log
//! clear_dirty, read memory(), take_dirty …     write into memory()
//! rehearsal_state                              restore_state(Rehearsal)
//! … prepare_pause, take_dirty …
//! pause                                        redirect_traffic
//! save_state
//! take_dirty       (after save_state, which
//!                   may write memory)
//!                                              restore_state(LiveMigration)
//! (handover.json is written)                   resume
//!                                              boost_after_arrival, announce
//!
//! after a failure before the hand-over:
//! resume, announce, stop_dirty_log
//! ```

pub(crate) mod shape;

use std::sync::Arc;
use std::time::Instant;

use crate::memory::{DirtyPages, GuestMemory, MemoryError};
use crate::state::MachineState;
use crate::virtio::blk::Volume;
pub use shape::{DiskShape, InterfaceShape, Shape};

/// Maximum vCPU throttle, in percent.
pub(crate) const SLOWDOWN_MAX: u32 = 99;

/// The reason for restoring a state, which determines how the guest's clocks continue.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RestorePurpose {
    /// A trial restore of a preliminary state, while the guest still runs on the source.
    Rehearsal,
    /// The final restore, after which the guest runs on this host.
    LiveMigration {
        /// The time at which the source reported the pause, on this host's monotonic clock.
        paused_at: Instant,
    },
    /// The guest resumes from a saved state in a file or block device.
    File,
}

/// A disk of the machine.
#[derive(Debug, Clone)]
pub struct MigratableDisk {
    /// The backing volume. On the destination, a shared volume is not open yet.
    pub volume: Arc<Volume>,
    /// The serial number that the guest sees.
    pub serial: String,
    /// Both hosts access the same volume, so that nothing is copied.
    pub shared: bool,
    /// At the destination: the volume is new and reads as zeros.
    pub zeroed: bool,
}

impl MigratableDisk {
    /// The properties that must match at both ends, except for the controller.
    pub fn shape(&self) -> DiskShape {
        DiskShape {
            serial: self.serial.clone(),
            bytes: self.volume.bytes(),
            read_only: self.volume.is_read_only(),
            shared: self.shared,
            ..DiskShape::default()
        }
    }
}

/// An operation on the machine failed.
#[derive(Debug, thiserror::Error)]
pub enum MigratableError {
    /// An operation failed.
    #[error("{step}: {reason}")]
    Step {
        /// The operation, as in "saving vCPU 1".
        step: String,
        /// Why it failed.
        reason: String,
    },
    /// The state is incompatible with this machine.
    #[error("the state is incompatible with this machine: {0}")]
    Mismatch(String),
    /// A guest memory operation failed.
    #[error(transparent)]
    Memory(#[from] MemoryError),
}

/// A machine that can be migrated or saved. It has one owner, whose thread calls these methods.
pub trait MigratableVm: Send {
    /// The guest's memory. Its layout never changes.
    fn memory(&self) -> &GuestMemory;

    /// The guest's disks, in order. Their volumes' trackers record the guest's writes.
    fn disks(&self) -> &[MigratableDisk] {
        &[]
    }

    /// Pauses vCPUs and devices. Afterwards no disk request is in flight, and only the caller
    /// writes guest memory. Does nothing when the machine is paused.
    fn pause(&mut self) -> Result<(), MigratableError>;

    /// Lets devices and vCPUs run. Does nothing when the machine runs.
    fn resume(&mut self) -> Result<(), MigratableError>;

    /// Throttles busy vCPUs by this percentage until called with 0. Idle vCPUs are not delayed.
    fn slow_down(&mut self, percent: u32);

    /// Saves the state of a paused machine. This may write guest memory, which is then dirty.
    fn save_state(&mut self) -> Result<MachineState, MigratableError>;

    /// Saves a running machine's state for a trial restore on the destination. Each section is
    /// valid, but they are captured at different times. The trial finds errors and pays one-time
    /// costs before the downtime. Returns `None` if the machine needs no trial.
    fn rehearsal_state(&mut self) -> Result<Option<MachineState>, MigratableError> {
        Ok(None)
    }

    /// Restores a state into a paused machine that has never run. Can be called several times.
    /// After an error the machine cannot be used.
    fn restore_state(
        &mut self,
        state: MachineState,
        purpose: RestorePurpose,
    ) -> Result<(), MigratableError>;

    /// Starts dirty page logging.
    fn start_dirty_log(&mut self) -> Result<(), MigratableError>;

    /// Forgets earlier writes to pages that the caller is about to send, so that they do not travel
    /// twice.
    fn clear_dirty(&mut self, pages: &DirtyPages) -> Result<(), MigratableError>;

    /// Returns the written pages, which the caller must send.
    fn take_dirty(&mut self) -> Result<DirtyPages, MigratableError>;

    /// Does the part of a pause that would take long. It slows the guest's network until
    /// `stop_dirty_log`. Idempotent.
    fn prepare_pause(&mut self) {}

    /// Stops dirty page logging, if active. This is slow, so call it after `resume`.
    fn stop_dirty_log(&mut self) -> Result<(), MigratableError>;

    /// Redirects the guest's traffic to this host, where it queues until the guest runs. Called on
    /// the destination once the source has paused. Failures are only logged.
    fn redirect_traffic(&mut self);

    /// Raises the priority of the vCPUs for one second, after `resume` at the destination: see
    /// `priority_boost`.
    fn boost_after_arrival(&mut self) {}

    /// Announces the guest's addresses to the network, after `resume`. Can be called again.
    /// Failures are only logged.
    fn announce(&mut self);
}
