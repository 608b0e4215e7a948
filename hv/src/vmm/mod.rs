//! The VMM process: a supervisor thread, which owns the machine, and the handle [`Vmm`] for the
//! API.
//!
//! ```text
//! API ── Request (bounded) ──────────►┐
//! vCPUs ── the guest has ended ──────►├─ supervisor ── owns ── Machine
//! task's thread ── its result ───────►┘       │  ▲
//!                                             ▼  └── returned with the result
//!                                      task's thread: live migration or save
//! ```
//!
//! All changes of the machine's state are made by the supervisor, one after the other, so that no
//! locks are needed. A live migration or a save is a *task*: it runs on a thread of its own and
//! owns the machine meanwhile. The supervisor keeps only the control handle, by which the task is
//! cancelled or receives the controller's decision. So there is at most one task at a time. A
//! [disk copy](crate::disk_copy) is no task, because it needs only the volumes.
//!
//! The API reads the status, the console and the counters from the [`VmmView`], without the
//! supervisor. A call of the guest's agent does not go through the supervisor either, as it waits
//! for the guest.

mod disk_copy;
mod disks;
mod error;
pub mod handoff;
mod last_run;
mod migrate;
mod save;
pub mod sockets;
mod supervisor;
mod view;

use std::os::fd::OwnedFd;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::mpsc::{SyncSender, TrySendError};
use std::time::Duration;

use drover_proto::vmm::v1::{
    AttachDiskRequest, CancelMigrationRequest, DetachDiskRequest, GrowDiskRequest, HandOffRequest,
    PaceMigrationRequest, PrepareIncomingRequest, SaveRequest, SetAllocationRequest,
    SetCpuCreditsRequest, SetDiskLimitsRequest, SetGenerationRequest, StartMigrationRequest,
    TakeOverRequest,
};
use drover_vmm_api::config::{DomainConfig, OnReboot};
use drover_vmm_api::exit::ExitRecord;
use tokio::sync::oneshot;

use crate::disk_copy::DiskCopy;
use crate::machine::HostDevices;
pub use error::VmmError;
use sockets::PassedSockets;
use supervisor::SupervisorEvent;
pub use view::VmmView;

/// Timeout for the supervisor's reply. A reset takes longest, because it reloads the kernel.
const REPLY_TIMEOUT: Duration = Duration::from_secs(60);

/// The options of a VMM.
#[derive(Debug)]
pub struct Options {
    /// The domain's configuration.
    pub config: DomainConfig,
    /// The directory for exit.json and handover.json.
    pub state_dir: PathBuf,
    /// Wait for a migration instead of booting.
    pub incoming: bool,
    /// KVM and the domain's taps, reused across reboots.
    pub devices: Arc<HostDevices>,
    /// Sockets for its migrations.
    pub sockets: Arc<PassedSockets>,
    /// The sockets on which the VMM listens, for a successor.
    pub listeners: Vec<OwnedFd>,
    /// Take over the guest of another VMM process instead of booting.
    pub offer: Option<handoff::Offer>,
}

/// A request to the supervisor.
#[derive(Debug, Clone)]
pub enum Request {
    /// Pause the guest.
    Pause,
    /// Resume the guest.
    Resume,
    /// Press the power button.
    PowerButton,
    /// Reset the machine: the guest boots again.
    Reset,
    /// Set a disk's rate limits.
    SetDiskLimits(SetDiskLimitsRequest),
    /// Re-read the size of a disk's volume after it has grown.
    GrowDisk(GrowDiskRequest),
    /// Attach a disk.
    AttachDisk(AttachDiskRequest),
    /// Ask the guest to eject a disk. The reply does not wait for that.
    DetachDisk(DetachDiskRequest),
    /// Set the action for future guest reboots.
    SetOnReboot(OnReboot),
    /// Set the CPU cap, in percent.
    SetCpuCap(u32),
    /// Set or remove the CPU credits.
    SetCpuCredits(SetCpuCreditsRequest),
    /// Disconnects the interface with this index.
    RemoveInterface(u32),
    /// Hand the guest to a new VMM process and exit. Only a failure is answered.
    HandOff(HandOffRequest),
    /// Change the VM generation id.
    SetGeneration(SetGenerationRequest),
    /// Write the guest to a file and end the VMM. The reply comes when the exit record is on disk.
    Save(SaveRequest),
    /// Start this copy, of the files that were passed under its id.
    CopyDisks(Arc<DiskCopy>),
    /// Complete the disk copy with this id. The reply does not wait for that.
    FinishDiskCopy(String),
    /// End the VMM; the text is the exit record's detail.
    Quit(String),
    /// Destination of a migration: listen. The reply has the address.
    PrepareIncoming(PrepareIncomingRequest),
    /// Source of a migration: start.
    StartMigration(StartMigrationRequest),
    /// Cancel a migration.
    CancelMigration(CancelMigrationRequest),
    /// Lets a migration skip a volume's unallocated space.
    SetAllocation(SetAllocationRequest),
    /// Sets a migration's share of the bandwidth.
    PaceMigration(PaceMigrationRequest),
    /// The controller has decided that this VMM runs the guest.
    TakeOver(TakeOverRequest),
}

/// The reply to a request that succeeded.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Reply {
    /// The request has completed.
    Done,
    /// To `PrepareIncoming`: the address on which the VMM listens.
    Listening(String),
    /// To `PaceMigration`.
    Paced {
        /// The bytes that the migration has transferred.
        bytes: u64,
        /// It needs the node's whole budget.
        is_urgent: bool,
    },
    /// Reply to `GrowDisk`: the volume's old and new size.
    Grown {
        /// The old size in bytes.
        bytes_before: u64,
        /// The new size in bytes.
        bytes: u64,
    },
}

type Answer = Result<Reply, VmmError>;

/// A handle to the VMM, for the API.
#[derive(Debug, Clone)]
pub struct Vmm {
    view: Arc<VmmView>,
    events: SyncSender<SupervisorEvent>,
}

impl Vmm {
    /// Starts the VMM. Returns when the guest runs, or when the machine waits for a migration. The
    /// receiver gets the exit record when the VMM has ended and the record is on disk.
    ///
    /// # Errors
    /// When the machine cannot be made or the kernel not be loaded. The exit record is on disk
    /// then.
    pub fn start(options: Options) -> Result<(Self, oneshot::Receiver<ExitRecord>), ExitRecord> {
        supervisor::start(options)
    }

    /// The status, the console and the counters.
    pub fn view(&self) -> &Arc<VmmView> {
        &self.view
    }

    /// Sends the supervisor a request and waits for the reply.
    ///
    /// # Errors
    /// When the request is not possible or fails; then nothing has changed.
    pub async fn request(&self, request: Request) -> Answer {
        let (reply, answer) = oneshot::channel();
        let is_save = matches!(request, Request::Save(_));
        let timeout = if is_save { save::CALL_TIMEOUT } else { REPLY_TIMEOUT };
        match self.events.try_send(SupervisorEvent::Request(request, reply)) {
            Ok(()) => {}
            Err(TrySendError::Full(_) | TrySendError::Disconnected(_)) => {
                return Err(VmmError::Busy);
            }
        }
        match tokio::time::timeout(timeout, answer).await {
            Ok(Ok(answer)) => answer,
            Ok(Err(_)) | Err(_) => Err(VmmError::Busy),
        }
    }
}
