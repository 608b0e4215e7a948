//! Control handles of a migration, for the supervisor while the migration owns the machine.

use std::collections::BTreeMap;
use std::io;
use std::net::{Shutdown, TcpStream};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use drover_proto::vmm::v1::ReplicaProgress;
use parking_lot::{Condvar, Mutex, MutexGuard};
use vmm_sys_util::eventfd::EventFd;

use super::Pacing;

/// Why a control request is invalid in the migration's current state.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ControlError {
    /// `handover.json` is on disk: only the controller can decide that the guest runs here.
    #[error(
        "the guest was already handed over to the destination: the migration cannot be cancelled"
    )]
    HandedOver,
    /// Only a destination that is READY can take over.
    #[error("the migration is not ready: this VMM cannot take over")]
    NotReady,
    /// The decision has a stale epoch.
    #[error("epoch: {epoch}; accepted: greater than {known}")]
    OldEpoch {
        /// The decision's epoch.
        epoch: u64,
        /// The greatest epoch that is known here.
        known: u64,
    },
}

/// Cancels a migration at the source, until the hand-over.
#[derive(Debug, Clone, Default)]
pub struct SourceControl {
    state: Arc<SourceControlState>,
    /// The migration's share of the bandwidth.
    pub pacing: Pacing,
}

#[derive(Debug, Default)]
struct SourceControlState {
    flags: Mutex<SourceFlags>,
    changed: Condvar,
}

#[derive(Debug, Default)]
struct SourceFlags {
    cancelled: bool,
    handed_over: bool,
    sockets: Vec<TcpStream>,
    /// Allocated ranges that the copy has not taken yet, by the disk's serial number.
    allocations: BTreeMap<String, Vec<Range<u64>>>,
    /// The serial numbers of the disks that the agents may copy.
    replicated_disks: Vec<String>,
    replica_progress: Option<ReplicaProgress>,
}

impl SourceControl {
    /// A handle for one migration.
    pub fn new() -> Self {
        Self::default()
    }

    fn flags(&self) -> MutexGuard<'_, SourceFlags> {
        self.state.flags.lock()
    }

    /// Cancels the migration at once, also while it waits for the network.
    ///
    /// # Errors
    /// After the hand-over.
    pub fn cancel(&self) -> Result<(), ControlError> {
        let mut flags = self.flags();
        if flags.handed_over {
            return Err(ControlError::HandedOver);
        }
        flags.cancelled = true;
        for socket in &flags.sockets {
            // Fails when the connection is broken.
            let _ = socket.shutdown(Shutdown::Both);
        }
        drop(flags);
        self.state.changed.notify_all();
        Ok(())
    }

    /// Lets the first round skip what lies outside these ascending ranges of a disk. The volume's
    /// write tracker must have been started before they were determined.
    pub fn set_allocation(&self, serial: String, ranges: Vec<Range<u64>>) {
        self.flags().allocations.insert(serial, ranges);
    }

    pub(super) fn take_allocation(&self, serial: &str) -> Option<Vec<Range<u64>>> {
        self.flags().allocations.remove(serial)
    }

    /// Makes the first round wait while the agents update these disks at the destination. Their
    /// write trackers must be started before the agents begin.
    pub fn set_replicated_disks(&self, serials: Vec<String>) {
        self.flags().replicated_disks = serials;
    }

    pub(super) fn take_replicated_disks(&self) -> Vec<String> {
        std::mem::take(&mut self.flags().replicated_disks)
    }

    /// Delivers the agents' progress with the replicated disks.
    pub fn set_replica_progress(&self, progress: ReplicaProgress) {
        self.flags().replica_progress = Some(progress);
    }

    pub(super) fn take_replica_progress(&self) -> Option<ReplicaProgress> {
        self.flags().replica_progress.take()
    }

    pub(super) fn is_cancelled(&self) -> bool {
        self.flags().cancelled
    }

    /// Adds a connection that `cancel` interrupts.
    pub(super) fn add_socket(&self, socket: TcpStream) {
        let mut flags = self.flags();
        if flags.cancelled {
            let _ = socket.shutdown(Shutdown::Both);
        }
        flags.sockets.push(socket);
    }

    /// Called before `handover.json` is written: from now on `cancel` fails. Returns false when the
    /// migration was cancelled.
    pub(super) fn close(&self) -> bool {
        let mut flags = self.flags();
        flags.handed_over = !flags.cancelled;
        flags.handed_over
    }

    /// Sleeps for this long, or until the migration is cancelled.
    pub(super) fn wait(&self, time: Duration) {
        self.state.changed.wait_while_for(&mut self.flags(), |flags| !flags.cancelled, time);
    }
}

/// Delivers the controller's decisions to a destination.
#[derive(Debug, Clone)]
pub struct DestinationControl {
    state: Arc<DestinationControlState>,
    /// The migration's share of the bandwidth, which the source is asked to keep to.
    pub pacing: Pacing,
}

#[derive(Debug)]
struct DestinationControlState {
    flags: Mutex<DestinationFlags>,
    wake: EventFd,
}

#[derive(Debug, Default)]
struct DestinationFlags {
    epoch: u64,
    ready: bool,
    take_over: bool,
    ended: bool,
    /// Allocated ranges that the migration has not taken yet, by the disk's serial number.
    allocations: BTreeMap<String, Vec<Range<u64>>>,
}

impl DestinationControl {
    /// A handle for one migration, after which the domain runs under `epoch`.
    ///
    /// # Errors
    /// When the system has no file descriptors left.
    pub fn new(epoch: u64) -> io::Result<Self> {
        let flags = Mutex::new(DestinationFlags { epoch, ..Default::default() });
        let wake = EventFd::new(libc::EFD_NONBLOCK | libc::EFD_CLOEXEC)?;
        let state = Arc::new(DestinationControlState { flags, wake });
        Ok(Self { state, pacing: Pacing::default() })
    }

    fn flags(&self) -> MutexGuard<'_, DestinationFlags> {
        self.state.flags.lock()
    }

    /// The controller has decided that this VMM runs the guest, under this epoch.
    ///
    /// # Errors
    /// When the destination is not READY, or the epoch is smaller than the expected one.
    pub fn take_over(&self, epoch: u64) -> Result<(), ControlError> {
        let mut flags = self.flags();
        if !flags.ready {
            return Err(ControlError::NotReady);
        }
        if epoch < flags.epoch {
            return Err(ControlError::OldEpoch { epoch, known: flags.epoch.saturating_sub(1) });
        }
        flags.epoch = epoch;
        flags.take_over = true;
        self.wake();
        Ok(())
    }

    /// Tells that a disk's base has no data outside these ascending ranges.
    pub fn set_allocation(&self, serial: String, ranges: Vec<Range<u64>>) {
        self.flags().allocations.insert(serial, ranges);
    }

    pub(super) fn take_allocation(&self, serial: &str) -> Option<Vec<Range<u64>>> {
        self.flags().allocations.remove(serial)
    }

    /// Cancels the migration, unless the guest runs here already.
    pub fn end(&self) {
        self.flags().ended = true;
        self.wake();
    }

    /// The epoch under which the guest will run here, or runs.
    pub fn epoch(&self) -> u64 {
        self.flags().epoch
    }

    fn wake(&self) {
        // Fails only when the counter is full, and then the descriptor is readable.
        let _ = self.state.wake.write(1);
    }

    pub(super) fn set_ready(&self, ready: bool) {
        self.flags().ready = ready;
    }

    pub(super) fn taken_over(&self) -> bool {
        self.flags().take_over
    }

    pub(super) fn is_ended(&self) -> bool {
        self.flags().ended
    }

    /// Readable when there is a decision.
    pub(super) fn wake_fd(&self) -> &EventFd {
        &self.state.wake
    }
}
