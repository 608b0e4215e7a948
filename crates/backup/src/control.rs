//! Bandwidth limit, progress and cancellation of a long operation.

use std::num::NonZeroU64;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until};
use tokio_util::sync::CancellationToken;

use crate::{Error, Result};

/// The caller's controls of a backup, restore or verification.
#[derive(Debug, Clone, Default)]
pub struct Control {
    /// Limits the block data that is sent to or received from the target.
    pub rate_limit: Option<RateLimit>,
    /// Receives the progress.
    pub progress: Option<watch::Sender<Progress>>,
    /// Ends the operation with [`crate::ErrorKind::Cancelled`].
    pub cancel: CancellationToken,
}

/// The progress of an operation, in bytes of the disks.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Progress {
    /// Bytes that have been processed.
    pub done_bytes: u64,
    /// Bytes to process. It grows if a backup has to upload stored blocks again.
    pub total_bytes: u64,
}

/// A limit on average bandwidth. Clones share it, so one value can limit all jobs of a node.
#[derive(Debug, Clone)]
pub struct RateLimit {
    bytes_per_second: NonZeroU64,
    /// When the transfers that were admitted so far have used up their time.
    busy_until: Arc<Mutex<Instant>>,
}

impl RateLimit {
    /// Creates a limit.
    pub fn new(bytes_per_second: NonZeroU64) -> Self {
        Self { bytes_per_second, busy_until: Arc::new(Mutex::new(Instant::now())) }
    }

    /// Reserves time for `bytes`, and returns when their transfer may start.
    fn reserve(&self, bytes: u64) -> Instant {
        let mut busy_until = self.busy_until.lock();
        let start = Instant::now().max(*busy_until);
        let seconds = bytes as f64 / self.bytes_per_second.get() as f64;
        *busy_until = start + Duration::from_secs_f64(seconds);
        start
    }
}

impl Control {
    pub(crate) async fn throttle(&self, bytes: u64) {
        if let Some(limit) = &self.rate_limit {
            sleep_until(limit.reserve(bytes)).await;
        }
    }

    pub(crate) fn report(&self, update: impl FnOnce(&mut Progress)) {
        if let Some(progress) = &self.progress {
            progress.send_modify(update);
        }
    }

    pub(crate) async fn unless_cancelled<T>(
        &self,
        work: impl Future<Output = Result<T>>,
    ) -> Result<T> {
        tokio::select! {
            biased;
            () = self.cancel.cancelled() => Err(Error::cancelled()),
            result = work => result,
        }
    }
}
