//! The interface between live migration (and saving to a file) and the machine.
//!
//! The migration protocol uses only [`MigratableVm`], so that tests can run it with a machine of
//! plain memory. The methods are called in this order:
//!
//! ```text
//! source                                       destination (a paused machine of the same shape)
//! start_dirty_log
//! read all of memory(), then take_dirty …      write into memory()
//! rehearsal_state                              restore_state(Rehearsal)
//! … take_dirty …
//! pause                                        redirect_traffic
//! save_state
//! take_last_dirty  (after save_state, which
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
pub use shape::{DiskShape, Shape};

/// A vCPU is slowed down by no more than this, in percent.
pub(crate) const SLOWDOWN_MAX: u32 = 99;

/// The reason for restoring a state, which determines how the guest's clocks continue.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RestorePurpose {
    /// The guest still runs at the source of a live migration, and this is not its last state.
    Rehearsal,
    /// The guest is to run here.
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
    /// Its content. At the destination a shared volume is not open yet.
    pub volume: Arc<Volume>,
    /// The serial number that the guest sees.
    pub serial: String,
    /// Both hosts access the same volume, so that nothing is copied.
    pub shared: bool,
    /// At the destination: the volume is new and reads as zeros.
    pub zeroed: bool,
}

impl MigratableDisk {
    /// The properties that must match at both ends.
    pub fn shape(&self) -> DiskShape {
        DiskShape {
            serial: self.serial.clone(),
            bytes: self.volume.bytes(),
            read_only: self.volume.is_read_only(),
            shared: self.shared,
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
    /// The state does not fit this machine.
    #[error("the state is incompatible with this machine: {0}")]
    Mismatch(String),
    /// Guest memory failed.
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

    /// Saves a state of a running machine, for the destination to restore as a rehearsal. Its parts
    /// are valid but not of the same moment. So errors are found before the pause, and what is slow
    /// only the first time is not part of it. `None` when the machine has no use for a rehearsal.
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

    /// Starts the log of pages that are written.
    fn start_dirty_log(&mut self) -> Result<(), MigratableError>;

    /// Returns the pages written since the last call, and clears them.
    fn take_dirty(&mut self) -> Result<DirtyPages, MigratableError>;

    /// Like `take_dirty`, for a paused machine, before the switch-over. It is faster, as pages are
    /// not write-protected again.
    fn take_last_dirty(&mut self) -> Result<DirtyPages, MigratableError>;

    /// Marks pages as dirty again that were taken and not sent.
    fn put_back_dirty(&mut self, pages: &DirtyPages);

    /// Stops the log; does nothing when it is off. As it is slow, it is called after `resume`.
    fn stop_dirty_log(&mut self) -> Result<(), MigratableError>;

    /// Redirects the guest's frames to this host, where they wait until the guest runs. For a
    /// destination whose source has paused the guest. Failures are only logged.
    fn redirect_traffic(&mut self);

    /// Raises the priority of the vCPUs for one second, after `resume` at the destination: see
    /// `priority_boost`.
    fn boost_after_arrival(&mut self) {}

    /// Announces the guest's addresses to the network, after `resume`. Can be called again.
    /// Failures are only logged.
    fn announce(&mut self);
}
