//! Traffic counters of a network device. The VMM does not see the frames that vhost-net transfers,
//! so it reads those from the tap's statistics.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;

use crate::meter;

/// Traffic of a device since it was made, from the guest's point of view: `rx` is what the guest
/// received.
#[derive(Debug, Default)]
pub struct NetCounters {
    /// Bytes that the guest received, without headers.
    pub rx_bytes: AtomicU64,
    /// Bytes that the guest sent, without headers.
    pub tx_bytes: AtomicU64,
    /// Frames that were dropped because the guest had no buffers or the tap refused them.
    pub dropped: AtomicU64,
    /// While vhost-net runs: the tap's statistics, and their values at the last refresh.
    tap: Mutex<Option<(TapStatistics, [u64; 2])>>,
    is_unmetered: bool,
}

impl NetCounters {
    /// Counters that add nothing to the domain's billed usage.
    pub(crate) fn unmetered() -> Self {
        Self { is_unmetered: true, ..Self::default() }
    }

    /// Adds the traffic of vhost-net since the last call.
    pub fn refresh(&self) {
        let mut tap = self.tap.lock();
        // Reading fails once the tap is deleted, and then there is no more traffic.
        if let Some((statistics, last)) = tap.as_mut()
            && let Ok(now) = statistics.read()
        {
            self.add_received(now[0].saturating_sub(last[0]));
            self.add_sent(now[1].saturating_sub(last[1]));
            *last = now;
        }
    }

    /// Counts all traffic by the tap's statistics from now on.
    pub(crate) fn follow(&self, statistics: &TapStatistics) -> io::Result<()> {
        *self.tap.lock() = Some((statistics.clone(), statistics.read()?));
        Ok(())
    }

    pub(crate) fn stop_following(&self) {
        self.refresh();
        *self.tap.lock() = None;
    }

    pub(crate) fn add_received(&self, bytes: u64) {
        self.rx_bytes.fetch_add(bytes, Ordering::Relaxed);
        if !self.is_unmetered {
            meter::NET_IN.add(bytes);
        }
    }

    /// Counts a frame that the VMM has sent, unless the tap's statistics do.
    pub(crate) fn count_sent(&self, bytes: u64) {
        if self.tap.lock().is_none() {
            self.add_sent(bytes);
        }
    }

    fn add_sent(&self, bytes: u64) {
        self.tx_bytes.fetch_add(bytes, Ordering::Relaxed);
        if !self.is_unmetered {
            meter::NET_OUT.add(bytes);
        }
    }

    pub(crate) fn count_dropped(&self) {
        self.dropped.fetch_add(1, Ordering::Relaxed);
    }
}

/// A tap's byte counters in sysfs. They are opened before the jail hides that directory.
#[derive(Debug, Clone)]
pub struct TapStatistics(Arc<[File; 2]>);

impl TapStatistics {
    /// Opens the counters of this tap.
    pub fn open(tap: &str) -> io::Result<Self> {
        let open = |name| File::open(format!("/sys/class/net/{tap}/statistics/{name}"));
        // The guest receives what the host transmits.
        Ok(Self(Arc::new([open("tx_bytes")?, open("rx_bytes")?])))
    }

    /// The bytes that the guest has received and sent.
    fn read(&self) -> io::Result<[u64; 2]> {
        let number = |file: &File| {
            let mut text = [0; 24];
            let length = file.read_at(&mut text, 0)?;
            String::from_utf8_lossy(&text[..length]).trim().parse().map_err(io::Error::other)
        };
        Ok([number(&self.0[0])?, number(&self.0[1])?])
    }
}
