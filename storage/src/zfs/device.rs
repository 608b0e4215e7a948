//! The block devices of zvols. ZFS creates them in the background, and udev then links them.

use std::ffi::CStr;
use std::fs::File;
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use super::ZfsPool;
use super::names::{self, Kind};
use crate::lock::{LockKind, open_locked_within};
use crate::{PoolError, Result};

const NAME_BYTES_MAX: usize = 256;
/// `_IOR(0x12, 125, char[256])`: the name of the zvol behind a device.
const BLKZNAME: libc::Ioctl = 0x8100_127d;
const LINK_TIME_MAX: Duration = Duration::from_secs(60);
/// udev opens and locks a device for a moment after it was created, renamed or resized.
pub(super) const UDEV_TIME_MAX: Duration = Duration::from_secs(3);
pub(super) const RETRY_INTERVAL: Duration = Duration::from_millis(20);

impl ZfsPool {
    pub(super) fn device(&self, name: &str) -> PathBuf {
        Path::new("/dev/zvol").join(self.full(name))
    }

    /// Whether the zvol's link leads to its device. Device numbers are reused, so a link that udev
    /// has not removed yet may lead to another tenant's zvol.
    pub(super) fn is_linked(&self, name: &str) -> bool {
        zvol_name(&self.device(name)).is_some_and(|found| found == self.full(name))
    }

    /// Returns the path of an existing zvol as soon as it can be opened.
    pub(super) fn wait_for_device(&self, name: &str) -> Result<PathBuf> {
        self.check_running()?;
        if wait_until(LINK_TIME_MAX, || self.is_linked(name)) {
            return Ok(self.device(name));
        }
        Err(PoolError::Timeout {
            what: format!("waiting for udev to create {}", self.device(name).display()),
            seconds: LINK_TIME_MAX.as_secs(),
        })
    }

    /// Waits until udev has finished with a new device, so that a VMM can lock it.
    pub(super) fn settle(&self, name: &str) -> Result<()> {
        self.wait_for_device(name)?;
        // Other devices' events may keep the queue busy for longer.
        wait_until(UDEV_TIME_MAX, || !Path::new("/run/udev/queue").exists());
        Ok(())
    }

    /// The path of a zvol, which may not exist. Starts no process if its device is ready.
    pub(super) fn require_device(&self, name: &str, what: &str) -> Result<PathBuf> {
        self.check_running()?;
        if !self.is_linked(name) {
            self.find(name)?.ok_or_else(|| self.not_found(what.into()))?;
            self.settle(name)?;
        }
        Ok(self.device(name))
    }

    /// Opens an existing zvol. An exclusive lock allows writing.
    pub(super) fn open_device(&self, name: &str, kind: LockKind, what: &str) -> Result<File> {
        let (path, write) = (self.wait_for_device(name)?, kind == LockKind::Exclusive);
        let file = open_locked_within(UDEV_TIME_MAX, &path, write, kind, what)?;
        file.ok_or_else(|| self.not_found(what.into()))
    }

    /// Fails with [`PoolError::Busy`] if a VMM or a reader has the zvol open.
    pub(super) fn check_unused(&self, name: &str, what: &str) -> Result<()> {
        self.check_running()?;
        if self.is_linked(name) {
            open_locked_within(
                UDEV_TIME_MAX,
                &self.device(name),
                false,
                LockKind::Exclusive,
                what,
            )?;
        }
        Ok(())
    }

    /// Writes the device's dirty pages, because a ZFS snapshot is taken below the page cache.
    pub(super) fn sync(&self, name: &str) -> Result<()> {
        // A read-only zvol fails a flush with EIO.
        if matches!(names::kind(name), Kind::Snapshot(..) | Kind::Image(_)) {
            return Ok(());
        }
        let path = self.require_device(name, name)?;
        File::open(&path).and_then(|file| file.sync_data()).map_err(PoolError::io("sync", &path))
    }
}

fn wait_until(time_max: Duration, condition: impl Fn() -> bool) -> bool {
    let deadline = Instant::now() + time_max;
    while !condition() {
        if Instant::now() >= deadline {
            return false;
        }
        std::thread::sleep(RETRY_INTERVAL);
    }
    true
}

fn zvol_name(path: &Path) -> Option<String> {
    let (file, mut name) = (File::open(path).ok()?, [0_u8; NAME_BYTES_MAX]);
    // SAFETY: the request writes at most `NAME_BYTES_MAX` bytes, and `name` outlives the call.
    if unsafe { libc::ioctl(file.as_raw_fd(), BLKZNAME, name.as_mut_ptr()) } < 0 {
        return None;
    }
    Some(CStr::from_bytes_until_nul(&name).ok()?.to_str().ok()?.to_owned())
}
