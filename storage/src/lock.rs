//! Locks that prevent deleting or reading a volume while it is in use.
//!
//! A VMM holds an exclusive `flock` on the file or device node of each of its disks, and opens
//! devices with `O_EXCL`, which a mounted filesystem does too. Before a volume is deleted or read,
//! the same locks are taken here.

use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::{FileTypeExt, OpenOptionsExt};
use std::path::Path;
use std::time::{Duration, Instant};

use rustix::fs::FlockOperation;

use crate::{PoolError, Result};

/// How long to wait for the lock: udev holds it for a moment when it probes a device.
const LOCK_WAIT_MAX: Duration = Duration::from_millis(500);
const LOCK_RETRY: Duration = Duration::from_millis(20);

/// The kind of lock.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum LockKind {
    /// Excludes all other users.
    Exclusive,
    /// Allows other readers.
    Shared,
}

/// Opens and locks the file or device node at `path`. Returns `None` if it does not exist.
///
/// # Errors
/// [`PoolError::Busy`] if it is in use. `what` describes it in the error, as in `volume UUID`.
pub(crate) fn open_locked(
    path: &Path,
    write: bool,
    kind: LockKind,
    what: &str,
) -> Result<Option<File>> {
    open_locked_within(LOCK_WAIT_MAX, path, write, kind, what)
}

/// As [`open_locked`], but waits for the lock for `wait_max`.
pub(crate) fn open_locked_within(
    wait_max: Duration,
    path: &Path,
    write: bool,
    kind: LockKind,
    what: &str,
) -> Result<Option<File>> {
    let metadata = match std::fs::metadata(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        other => other.map_err(PoolError::io("stat", path))?,
    };
    let is_exclusive_device = metadata.file_type().is_block_device() && kind == LockKind::Exclusive;
    let flags = if is_exclusive_device { libc::O_EXCL } else { 0 };
    let operation = match kind {
        LockKind::Exclusive => FlockOperation::NonBlockingLockExclusive,
        LockKind::Shared => FlockOperation::NonBlockingLockShared,
    };
    let deadline = Instant::now() + wait_max;
    loop {
        let opened = OpenOptions::new().read(true).write(write).custom_flags(flags).open(path);
        let locked = opened.and_then(|file| {
            rustix::fs::flock(&file, operation)?;
            Ok(file)
        });
        match locked {
            Ok(file) => return Ok(Some(file)),
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(error) if !is_busy(&error) => {
                return Err(PoolError::io("open and lock", path)(error));
            }
            Err(_) if Instant::now() >= deadline => {
                return Err(PoolError::Busy { what: what.to_owned() });
            }
            Err(_) => std::thread::sleep(LOCK_RETRY),
        }
    }
}

fn is_busy(error: &io::Error) -> bool {
    matches!(error.raw_os_error(), Some(libc::EWOULDBLOCK | libc::EBUSY))
}
