//! Tracks whether the host has failed requests of any disk of this process, for the domain's
//! status.
//!
//! Later successes do not clear a failure: after an NFS server has revoked a lock, writes still
//! reach the page cache, but not the server until the file is reopened (fcntl(2), "Lost locks").

use std::sync::atomic::{AtomicU32, Ordering};

static FAILED_DISKS: AtomicU32 = AtomicU32::new(0);

/// Held by a disk from its first I/O error until the disk is closed.
#[derive(Debug)]
pub(super) struct IoFailure(());

impl IoFailure {
    pub(super) fn record() -> Self {
        FAILED_DISKS.fetch_add(1, Ordering::Relaxed);
        Self(())
    }
}

impl Drop for IoFailure {
    fn drop(&mut self) {
        FAILED_DISKS.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Whether an open disk has had an I/O error.
pub(crate) fn has_failed_disk() -> bool {
    FAILED_DISKS.load(Ordering::Relaxed) > 0
}
