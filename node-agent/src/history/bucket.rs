//! The averages of one interval, and their arithmetic.

use drover_proto::v1::{MetricsPoint, MetricsRange};

/// The number of measured quantities.
pub(super) const VALUES: usize = 8;
const RECEIVED_PACKETS: usize = 6;
const SENT_PACKETS: usize = 7;

/// The averages over the measured part of an interval.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct Bucket {
    /// The number of intervals since 1970.
    pub(super) index: u32,
    /// The measured time, which is the bucket's weight when it is merged.
    pub(super) covered_ms: u32,
    /// In the order of the fields of [`MetricsPoint`].
    pub(super) values: [f32; VALUES],
    /// The balance of CPU credits, in seconds.
    pub(super) credits: Option<f32>,
}

/// The interval that contains a time, given in seconds since 1970.
pub(super) fn index_at(range: MetricsRange, seconds: u64) -> u32 {
    u32::try_from(seconds / range.step().as_secs()).unwrap_or(u32::MAX)
}

/// Whether an interval is in the range that ends at `now`, given in seconds since 1970.
pub(super) fn is_within(range: MetricsRange, now: u64, index: u32) -> bool {
    index_at(range, now).checked_sub(index).is_some_and(|age| age < range.intervals())
}

/// Merges a bucket into the one of the same interval, or appends it.
pub(super) fn add_to(buckets: &mut Vec<Bucket>, bucket: Bucket) {
    match buckets.iter_mut().rfind(|current| current.index == bucket.index) {
        Some(current) => *current = current.merged(bucket),
        None => buckets.push(bucket),
    }
}

impl Bucket {
    /// The weighted average of two parts of the same interval.
    pub(super) fn merged(self, other: Self) -> Self {
        let (own, others) = (f64::from(self.covered_ms), f64::from(other.covered_ms));
        let mean = |(one, another): (f32, f32)| {
            let sum = f64::from(one) * own + f64::from(another) * others;
            (sum / (own + others).max(1.0)) as f32
        };
        Self {
            index: self.index,
            covered_ms: self.covered_ms.saturating_add(other.covered_ms),
            values: std::array::from_fn(|at| mean((self.values[at], other.values[at]))),
            credits: self.credits.zip(other.credits).map(mean).or(other.credits).or(self.credits),
        }
    }

    /// A minute's bucket, as a part of its hour.
    pub(super) fn in_hour(self) -> Self {
        Self { index: self.index / 60, ..self }
    }

    /// The number of packets that the guest has received in the measured time.
    pub(super) fn received_packets(&self) -> u64 {
        self.total(RECEIVED_PACKETS)
    }

    /// The number of packets that the guest has sent in the measured time.
    pub(super) fn sent_packets(&self) -> u64 {
        self.total(SENT_PACKETS)
    }

    fn total(&self, at: usize) -> u64 {
        (f64::from(self.values[at]) * f64::from(self.covered_ms) / 1000.0).round() as u64
    }

    pub(super) fn point(&self, range: MetricsRange) -> MetricsPoint {
        let seconds = i64::from(self.index) * range.step().as_secs() as i64;
        let whole = |at: usize| self.values[at].round() as u64;
        MetricsPoint {
            time: Some(prost_types::Timestamp { seconds, nanos: 0 }),
            cpu_percent: (f64::from(self.values[0]) * 100.0).round() / 100.0,
            memory_bytes: whole(1),
            disk_read_bytes_per_second: whole(2),
            disk_write_bytes_per_second: whole(3),
            net_in_bytes_per_second: whole(4),
            net_out_bytes_per_second: whole(5),
            net_in_packets_per_second: whole(RECEIVED_PACKETS),
            net_out_packets_per_second: whole(SENT_PACKETS),
            cpu_credit_seconds: self.credits.map(|seconds| seconds.round() as u32),
        }
    }
}
