//! The speed of recent live migrations, from which drains choose their concurrency and estimate their
//! duration.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use drover_proto::v1::OperationState;
use drover_types::NodeId;

use super::OperationRecord;
use crate::scheduler::{LINK_BYTES_PER_SECOND, live_move_time};

const SAMPLES_MAX: usize = 32;
/// With less data, a node's speed would mostly show the fixed costs of its migrations.
const SENT_BYTES_MIN: u64 = 1 << 30;

/// A successful live migration.
#[derive(Clone, Debug)]
struct Sample {
    source: NodeId,
    /// The memory size plus the data on the disks, without a base that had most of it.
    bytes: u64,
    sent_bytes: u64,
    /// From the request to completion.
    took_ms: u64,
    /// The duration of the copy; `None` if a bandwidth limit or a comparison has set its speed.
    copy_ms: Option<i64>,
}

/// Cheap to clone.
#[derive(Clone, Debug, Default)]
pub(super) struct MigrationSpeeds {
    /// By end time and operation.
    samples: Arc<BTreeMap<(i64, String), Sample>>,
    /// The bytes per second of each measured node, slowest first.
    links: Arc<[(u64, NodeId)]>,
}

impl MigrationSpeeds {
    /// Adds an operation, if it is a successful live migration.
    pub(super) fn add(&mut self, record: &OperationRecord) {
        let ms =
            |time: prost_types::Timestamp| time.seconds * 1000 + i64::from(time.nanos / 1_000_000);
        let (Some(report), Some(start), Some(end)) =
            (&record.migration, record.create_time.map(ms), record.finish_time.map(ms))
        else {
            return;
        };
        // Cold migrations send no memory.
        if record.state() != OperationState::Succeeded || report.pages_sent == 0 {
            return;
        }
        let is_based = report.disk_reused_bytes > report.disk_bytes_sent.saturating_mul(2);
        let is_unlimited = record.limits.is_none_or(|limits| limits.bandwidth_max == 0);
        let sample = Sample {
            source: NodeId::trusted(NodeId::bare(&report.from_node)),
            bytes: match report.data_bytes {
                bytes if bytes > 0 && !is_based => bytes,
                _ => report.memory_bytes.saturating_add(report.disk_bytes_sent),
            },
            sent_bytes: report.bytes_sent,
            took_ms: u64::try_from(end - start).unwrap_or(0),
            copy_ms: (is_unlimited && !is_based).then(|| (report.total_us / 1000).cast_signed()),
        };
        let samples = Arc::make_mut(&mut self.samples);
        samples.insert((end, record.id.clone()), sample);
        if samples.len() > SAMPLES_MAX {
            samples.pop_first();
        }
        self.measure_links();
    }

    /// Concurrent migrations share a link, so a node's bytes are divided by the time in which it
    /// had any.
    fn measure_links(&mut self) {
        let mut totals: BTreeMap<&NodeId, (u64, u64, i64)> = BTreeMap::new();
        for (&(end, _), sample) in self.samples.iter().rev() {
            let Some(copy_ms) = sample.copy_ms else { continue };
            let (sent, busy_ms, counted_from) = totals.entry(&sample.source).or_insert((0, 0, end));
            *sent = sent.saturating_add(sample.sent_bytes);
            *busy_ms += u64::try_from(end.min(*counted_from) - (end - copy_ms)).unwrap_or(0);
            *counted_from = (end - copy_ms).min(*counted_from);
        }
        let measured = totals.into_iter().filter(|(_, (sent, ..))| *sent >= SENT_BYTES_MIN);
        let mut links = Vec::from_iter(measured.filter_map(|(node, (sent, busy_ms, _))| {
            Some((sent.saturating_mul(1000).checked_div(busy_ms)?, node.clone()))
        }));
        links.sort();
        self.links = links.into();
    }

    /// A node's observed bytes per second, or else the median of the other nodes.
    pub(super) fn link_of(&self, node: &NodeId) -> u64 {
        let own = self.links.iter().find(|(_, measured)| measured == node);
        let known = own.or_else(|| self.links.get(self.links.len().saturating_sub(1) / 2));
        known.map_or(LINK_BYTES_PER_SECOND, |(speed, _)| *speed)
    }

    /// The ratio of the unlimited migrations' actual duration to the estimate from the link speed.
    pub(super) fn slowdown(&self) -> f64 {
        let samples = || self.samples.values().filter(|sample| sample.copy_ms.is_some());
        let took_ms: u64 = samples().map(|sample| sample.took_ms).sum();
        let estimate = |sample: &Sample| live_move_time(sample.bytes, self.link_of(&sample.source));
        let needs: Duration = samples().map(estimate).sum();
        if needs.is_zero() { 0.0 } else { took_ms as f64 / 1000.0 / needs.as_secs_f64() }
    }

    /// The bytes sent for each byte of memory and disk data, once enough were copied. Zero pages,
    /// images and compression lower it, and guests' writes raise it.
    pub(super) fn sent_share(&self) -> Option<f64> {
        let copies = self.samples.values().map(|one| (one.sent_bytes, one.bytes));
        let (sent, data) =
            copies.fold((0.0, 0.0), |sum, one| (sum.0 + one.0 as f64, sum.1 + one.1 as f64));
        (sent >= SENT_BYTES_MIN as f64 && data > 0.0).then(|| sent / data)
    }

    pub(super) fn last_end_ms(&self) -> Option<i64> {
        self.samples.last_key_value().map(|((end, _), _)| *end)
    }
}

#[cfg(test)]
mod tests {
    use drover_proto::v1::{MigrationLimits, MigrationReport};

    use super::*;

    const GB: u64 = 1_000_000_000;

    fn migration(from: &str, seconds: std::ops::Range<i64>, bytes_sent: u64) -> OperationRecord {
        let at = |seconds| Some(prost_types::Timestamp { seconds, nanos: 0 });
        let (from_node, total_us) =
            (format!("nodes/{from}"), seconds.end.abs_diff(seconds.start) * 1_000_000);
        OperationRecord {
            id: format!("{from}{seconds:?}"),
            state: OperationState::Succeeded.into(),
            create_time: at(seconds.start),
            finish_time: at(seconds.end),
            migration: Some(MigrationReport {
                from_node,
                total_us,
                bytes_sent,
                pages_sent: 1,
                ..Default::default()
            }),
            ..OperationRecord::default()
        }
    }

    #[test]
    fn a_link_is_measured_over_all_of_its_unlimited_migrations() {
        let mut speeds = MigrationSpeeds::default();
        let mut add = |record| {
            speeds.add(&record);
            ["a", "b", "c"].map(|node| speeds.link_of(&NodeId::trusted(node)))
        };
        assert_eq!(add(migration("a", 0..1, GB)), [LINK_BYTES_PER_SECOND; 3], "too little data");
        add(migration("a", 100..110, 5 * GB));
        add(migration("a", 102..104, GB));
        assert_eq!(add(migration("a", 105..112, 6 * GB)), [GB; 3]);
        let limits = Some(MigrationLimits { bandwidth_max: GB / 100, ..Default::default() });
        assert_eq!(add(OperationRecord { limits, ..migration("a", 200..400, 2 * GB) }), [GB; 3]);
        assert_eq!(add(migration("b", 0..200, 2 * GB)), [GB, GB / 100, GB / 100]);
    }
}
