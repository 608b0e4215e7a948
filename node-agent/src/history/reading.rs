//! Readings of a running guest's counters, and the rates between two of them.

use std::fs;

use drover_proto::v1::Consumed;
use drover_proto::vmm::v1::VmmStatus;

use super::bucket::Bucket;
use crate::meter;
use crate::net::tap_name;

/// A rate over a shorter time, as around a pause, would be mostly noise.
const INTERVAL_MS_MIN: u64 = 500;
/// A guest's uptime and its VMM's running time do not begin at exactly the same instant.
const BOOT_SKEW_MS: u64 = 5000;
/// In the order of `MetricsPoint`. The guest receives what the host transmits.
const TAP_COUNTERS: [&str; 4] = ["tx_bytes", "rx_bytes", "tx_packets", "rx_packets"];

/// The cumulative counters of a running guest.
#[derive(Clone, Debug, Default)]
pub struct Reading {
    /// The status of its VMM.
    pub status: VmmStatus,
    /// For each interface: bytes in, bytes out, packets in and packets out.
    pub interfaces: Vec<[u64; 4]>,
    /// The VMM was started for a single boot from CD.
    pub started_from_cd: bool,
}

/// Reads the counters of a domain's taps. A VMM does not count packets, and does not even see those
/// of vhost-net.
pub(crate) fn tap_counters(uid: &str, interfaces: usize) -> Vec<[u64; 4]> {
    let read = |index| {
        let tap = tap_name(uid, index);
        let mut counters = [0; 4];
        for (counter, name) in counters.iter_mut().zip(TAP_COUNTERS) {
            let text = fs::read_to_string(format!("/sys/class/net/{tap}/statistics/{name}"));
            *counter = text.ok()?.trim().parse().ok()?;
        }
        Some(counters)
    };
    (0..interfaces).map_while(read).collect()
}

impl Reading {
    fn consumed(&self) -> Consumed {
        meter::reading(&self.status).total.unwrap_or_default()
    }

    /// The averages since an earlier reading, as a bucket without an index. `None` if the counters
    /// are those of another process, or the guest has hardly run.
    ///
    /// The interval is the VMM's monotonic running time, so the wall clock cannot distort a rate.
    pub(super) fn since(&self, earlier: &Self) -> Option<Bucket> {
        let process = |reading: &Self| (reading.status.pid, reading.status.started_us);
        let used = self.consumed().zip(earlier.consumed(), u64::saturating_sub);
        if process(self) != process(earlier) || used.running_ms < INTERVAL_MS_MIN {
            return None;
        }
        let rate = |count: u64| (count as f64 * 1000.0 / used.running_ms as f64) as f32;
        let network = |at: usize| {
            let pairs = self.interfaces.iter().zip(&earlier.interfaces);
            let counts = pairs.map(|(now, then)| now[at].saturating_sub(then[at]));
            rate(counts.fold(0, u64::saturating_add))
        };
        let read = self.status.disk_read_bytes.zip(earlier.status.disk_read_bytes);
        // The VMM's own threads can take the total above the vCPUs' time.
        let cpu_percent = (used.cpu_ms as f64 * 100.0 / used.vcpu_ms.max(1) as f64).min(100.0);
        Some(Bucket {
            index: 0,
            covered_ms: u32::try_from(used.running_ms).ok()?,
            credits: crate::usage::of_status(&self.status).cpu_credit_seconds.map(|all| all as f32),
            values: [
                cpu_percent as f32,
                self.status.memory_allocated_bytes.min(self.status.memory_bytes) as f32,
                rate(read.map_or(0, |(now, then)| now.saturating_sub(then))),
                rate(used.disk_written_bytes),
                network(0),
                network(1),
                network(2),
                network(3),
            ],
        })
    }

    /// The fields of `MetricsPoint` that this VMM is too old to measure.
    pub(super) fn unmeasured_fields(&self) -> Vec<String> {
        let status = &self.status;
        let fields = [
            ("cpu_percent", status.consumed.is_none()),
            ("memory_bytes", status.memory_allocated_bytes == 0),
            ("disk_read_bytes_per_second", status.disk_read_bytes.is_none()),
            ("disk_write_bytes_per_second", status.consumed.is_none()),
        ];
        fields.into_iter().filter(|(_, lacks)| *lacks).map(|(name, _)| name.to_owned()).collect()
    }

    /// Whether the guest has sent nothing since it booted. The counter restarts when a running guest
    /// enters a new VMM, and then proves nothing.
    pub(super) fn is_silent(&self) -> bool {
        let status = &self.status;
        let booted_here = status.consumed.is_some_and(|consumed| {
            consumed.running_ms.saturating_add(BOOT_SKEW_MS) >= status.uptime_ms
        });
        booted_here && status.handoff_pause_us == 0 && status.net_tx_bytes == 0
    }
}
