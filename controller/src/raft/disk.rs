//! Free space on the filesystem of the data directory.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use crate::store::DiskSpace;

/// Time for which a measurement is cached.
const CACHE_TTL: Duration = Duration::from_secs(5);

/// The disk of one data directory.
pub(crate) struct Disk {
    data_dir: PathBuf,
    seen: Mutex<Option<(Instant, Option<DiskSpace>)>>,
}

impl Disk {
    pub(crate) fn new(data_dir: PathBuf) -> Self {
        Self { data_dir, seen: Mutex::default() }
    }

    /// The disk space, at most [`CACHE_TTL`] old; `None` if `statvfs` fails.
    pub(crate) fn space(&self) -> Option<DiskSpace> {
        let mut seen = self.seen.lock();
        if let Some((_, space)) = seen.as_ref().filter(|(at, _)| at.elapsed() < CACHE_TTL) {
            return *space;
        }
        let space = rustix::fs::statvfs(&self.data_dir).ok().map(|stat| DiskSpace {
            free_bytes: stat.f_bavail.saturating_mul(stat.f_frsize),
            bytes: stat.f_blocks.saturating_mul(stat.f_frsize),
        });
        *seen = Some((Instant::now(), space));
        space
    }
}
