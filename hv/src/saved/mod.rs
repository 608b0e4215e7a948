//! Saving a guest: its memory and state are written to a file or block device, its VMM ends, and a
//! later VMM restores it from there. `docs/saved-state-format.md` specifies the format.
//!
//! ```text
//! save                                        restore (a paused machine of the same shape)
//!   header: WRITING, sync                       header: COMPLETE, of this domain?
//!   ═══ pause ═══                               read all records, check their checksums
//!   shape, state, pages, end, sync              restore memory and state
//!   sync the disks                              header: RESTORED, sync
//!   header: COMPLETE, sync                      resume
//!   the VMM ends
//! ```
//!
//! **Invariants**, whenever the power fails:
//!
//! - An incomplete state is never restored, as the header is set to COMPLETE only when all else is
//!   on disk.
//! - A state is restored once. As soon as the guest runs it changes its disks, and its saved memory
//!   no longer matches them: restoring it again would corrupt the filesystems. So the header is set
//!   to RESTORED before the guest runs, and a VMM that finds that boots the domain instead.
//!
//! If [`save`] fails, the guest keeps running unaffected.
//!
//! The `write` and `read` modules do not depend on a machine. Their tests cut the power at every
//! write, on a disk that loses what was not synced.

mod format;
mod read;
#[cfg(test)]
mod tests;
mod write;

use std::cell::Cell;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering};
use std::time::{Duration, Instant};

use uuid::Uuid;

use crate::migratable::{MigratableError, MigratableVm, RestorePurpose, Shape};
use crate::state::{self, StateError};
use crate::virtio::blk::{Volume, VolumeError};
use format::{Header, Stage};
use write::PausedGuest;

/// Upper bound on the file's overhead beyond the guest's memory size: the state image is at most 16
/// MiB, and each MiB of memory adds 32 bytes.
pub const ROOM_BYTES: u64 = 64 << 20;
/// Timeout for one read, write or sync. The total time is not limited: it depends on the guest's
/// size and on how many guests share the disk.
const STALL_TIMEOUT: Duration = Duration::from_secs(60);

/// Measures the time between the steps of a save or restore.
struct StallTimer(Cell<Instant>);

impl StallTimer {
    fn start() -> Self {
        Self(Cell::new(Instant::now()))
    }

    /// Ends a step, and returns whether it took too long.
    fn has_stalled(&self) -> bool {
        self.0.replace(Instant::now()).elapsed() > STALL_TIMEOUT
    }
}

/// Why a guest was not saved.
#[derive(Debug, thiserror::Error)]
pub enum SaveError {
    /// The file or device cannot be opened.
    #[error("path: {0}; accepted: {accepted}", accepted = .0.accepted())]
    Volume(#[from] VolumeError),
    /// The file or device is too small.
    #[error(
        "path: has only {bytes} bytes; accepted: {wanted}, the maximum size of the saved state"
    )]
    TooSmall {
        /// Its length.
        bytes: u64,
        /// A length that is always enough.
        wanted: u64,
    },
    /// The file or device could not be written.
    #[error("{step}: {source}")]
    Write {
        /// The operation.
        step: &'static str,
        /// The system's error.
        source: io::Error,
    },
    /// A disk of the domain could not be synced.
    #[error("disks[{disk}]: syncing the volume: {source}")]
    Disk {
        /// The disk's index.
        disk: usize,
        /// The system's error.
        source: io::Error,
    },
    /// The disk is too slow.
    #[error("writing the guest's state made no progress for {STALL_TIMEOUT:?}")]
    Stalled,
    /// The save was cancelled because the VMM was asked to stop.
    #[error("cancelled")]
    Cancelled,
    /// An operation on the machine failed.
    #[error(transparent)]
    Machine(#[from] MigratableError),
    /// The state could not be encoded.
    #[error(transparent)]
    State(#[from] StateError),
}

/// Why a guest was not restored.
#[derive(Debug, thiserror::Error)]
pub enum RestoreError {
    /// The file or device cannot be opened.
    #[error("{0}; accepted: {accepted}", accepted = .0.accepted())]
    Volume(#[from] VolumeError),
    /// The file or device cannot be read.
    #[error("reading the saved state: {0}")]
    Read(io::Error),
    /// The header cannot be written.
    #[error("marking the saved state as restored: {0}")]
    MarkRestored(io::Error),
    /// The file or device does not begin with a header.
    #[error("contains no saved state")]
    NoState,
    /// The format's version is not supported.
    #[error("the saved state has version {found}; accepted: {accepted}")]
    Version {
        /// The version of the saved state.
        found: u16,
        /// The supported version.
        accepted: u16,
    },
    /// The save did not complete.
    #[error("the saved state is incomplete: the save was interrupted")]
    Incomplete,
    /// The state belongs to another domain.
    #[error("the saved state belongs to another domain: uid: {found}; accepted: {accepted}")]
    OtherDomain {
        /// The uid in the header.
        found: String,
        /// This domain's uid.
        accepted: String,
    },
    /// The state is incompatible with this machine.
    #[error("the saved state is incompatible with this machine: {0}")]
    Mismatch(String),
    /// The content is damaged.
    #[error("the saved state is damaged: {0}")]
    Damaged(String),
    /// The disk is too slow.
    #[error("reading the saved state made no progress for {STALL_TIMEOUT:?}")]
    Stalled,
    /// A part of the content cannot be decoded.
    #[error("the saved state is damaged: {0}")]
    State(#[from] StateError),
    /// The machine could not restore the state.
    #[error(transparent)]
    Machine(#[from] MigratableError),
}

/// The file or block device with the state. Tests use one that loses what was not synced.
trait StateFile {
    /// Its length, which does not change.
    fn bytes(&self) -> u64;
    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()>;
    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()>;
    fn sync(&self) -> io::Result<()>;
}

impl StateFile for Volume {
    fn bytes(&self) -> u64 {
        Volume::bytes(self)
    }

    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        Volume::read_at(self, buffer, offset)
    }

    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        Volume::write_at(self, bytes, offset)
    }

    fn sync(&self) -> io::Result<()> {
        Volume::sync(self)
    }
}

/// Cancels a save, until the state is complete.
#[derive(Debug, Clone, Default)]
pub struct SaveControl(Arc<AtomicU8>);

impl SaveControl {
    const IN_PROGRESS: u8 = 0;
    const CANCELLED: u8 = 1;
    const CLOSED: u8 = 2;

    /// A handle for one save.
    pub fn new() -> Self {
        Self::default()
    }

    /// Cancels the save; false when it is too late.
    pub fn cancel(&self) -> bool {
        self.end_with(Self::CANCELLED)
    }

    fn is_cancelled(&self) -> bool {
        self.0.load(Ordering::SeqCst) == Self::CANCELLED
    }

    /// Makes the save uncancellable. Returns false if it was already cancelled.
    fn close(&self) -> bool {
        self.end_with(Self::CLOSED)
    }

    fn end_with(&self, to: u8) -> bool {
        match self.0.compare_exchange(Self::IN_PROGRESS, to, Ordering::SeqCst, Ordering::SeqCst) {
            Ok(_) => true,
            Err(at) => at == to,
        }
    }
}

/// The size of a saved state, and the time for saving or restoring it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SaveStats {
    /// Pages of memory that are not zero.
    pub pages: u64,
    /// Length in the file, from its beginning.
    pub bytes: u64,
    /// How long saving or restoring took.
    pub took: Duration,
}

impl SaveStats {
    fn new(header: &Header, began: Instant) -> Self {
        let bytes = format::RECORDS_START + header.record_bytes;
        Self { pages: header.pages, bytes, took: began.elapsed() }
    }
}

/// The outcome of a save.
#[derive(Debug)]
pub enum SaveOutcome {
    /// The state is on disk. The machine stays paused permanently.
    Saved(SaveStats),
    /// The save failed, and the guest keeps running.
    Failed(SaveError),
    /// The save failed, and the guest could not be resumed: the machine is lost.
    Broken(SaveError),
}

/// Saves a running guest to an existing file or block device, which has to be large enough.
pub fn save(
    vm: &mut dyn MigratableVm,
    shape: &Shape,
    path: &Path,
    control: &SaveControl,
) -> SaveOutcome {
    let error = match try_save(vm, shape, path, control) {
        Ok(saved) => return SaveOutcome::Saved(saved),
        Err(error) => error,
    };
    tracing::warn!(%error, "cannot save the guest: resuming it");
    match vm.resume() {
        Ok(()) => SaveOutcome::Failed(error),
        Err(resume) => {
            tracing::error!(error = %resume, "the guest could not be resumed after a failed save");
            SaveOutcome::Broken(error)
        }
    }
}

fn try_save(
    vm: &mut dyn MigratableVm,
    shape: &Shape,
    path: &Path,
    control: &SaveControl,
) -> Result<SaveStats, SaveError> {
    let began = Instant::now();
    let target = Volume::open(path, false)?;
    let header = Header {
        stage: Stage::Writing,
        id: Uuid::new_v4().into_bytes(),
        uid: shape.uid.clone(),
        memory_bytes: shape.memory_bytes,
        record_bytes: 0,
        pages: 0,
    };
    write::begin(&target, &header)?;
    vm.pause()?;
    let image = state::encode(&vm.save_state()?)?;
    let timer = StallTimer::start();
    let may_go_on = || {
        if control.is_cancelled() {
            return Err(SaveError::Cancelled);
        }
        if timer.has_stalled() { Err(SaveError::Stalled) } else { Ok(()) }
    };
    // Memory after the state, as saving the state may write memory.
    let content = PausedGuest { shape, image: &image, memory: vm.memory() };
    let complete = write::write(&target, &header, &content, &may_go_on)?;
    // The restored guest expects even its unflushed writes to be on disk, so they must survive a
    // host crash before the restore.
    for (disk, at) in vm.disks().iter().zip(0..) {
        if !disk.volume.is_read_only() {
            disk.volume.sync().map_err(|source| SaveError::Disk { disk: at, source })?;
        }
    }
    if !control.close() {
        return Err(SaveError::Cancelled);
    }
    write::commit(&target, &complete)?;
    let saved = SaveStats::new(&complete, began);
    tracing::info!(?saved, path = %path.display(), "saved the guest");
    Ok(saved)
}

/// The outcome of a restore.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RestoreOutcome {
    /// The machine has the saved state and can be resumed.
    Restored(SaveStats),
    /// The state has already been restored, so the domain must boot. The machine is unchanged.
    RestoredBefore,
}

/// Restores a saved state into a paused machine with empty memory.
///
/// # Errors
/// Fails if the state is incomplete, belongs to another domain, or is incompatible. The saved state
/// is not consumed, but this machine must be discarded.
pub fn restore(
    vm: &mut dyn MigratableVm,
    shape: &Shape,
    path: &Path,
) -> Result<RestoreOutcome, RestoreError> {
    let began = Instant::now();
    let target = Volume::open(path, false)?;
    let Some(header) = read::open(&target, &shape.uid)? else {
        return Ok(RestoreOutcome::RestoredBefore);
    };
    let timer = StallTimer::start();
    let may_go_on = || if timer.has_stalled() { Err(RestoreError::Stalled) } else { Ok(()) };
    let state = read::read(&target, &header, shape, vm.memory(), &may_go_on)?;
    vm.restore_state(state, RestorePurpose::File)?;
    write::mark_restored(&target, &header).map_err(RestoreError::MarkRestored)?;
    let saved = SaveStats::new(&header, began);
    tracing::info!(?saved, path = %path.display(), "restored the guest from its saved state");
    Ok(RestoreOutcome::Restored(saved))
}
