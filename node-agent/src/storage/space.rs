//! The part of a pool that volumes and snapshots cannot use.
//!
//! The controller allocates the rest: see its `workflows/storage/space.rs`.

use std::sync::atomic::{AtomicU64, Ordering};

use drover_storage::pool::{FillThresholds, PoolUsage};
use drover_types::POOL_MARGIN_BYTES;

use super::plan::Inventory;

/// Foreign data is rounded up to this part of the pool, so that a log file does not change each report.
const FOREIGN_PRECISION: u64 = 1000;
/// Foreign data, such as logs and each domain's own files, can grow by this much after the pool is sold.
/// Without it, any growth would keep a backup from fitting below the threshold at which copies stop.
const FOREIGN_GROWTH_PERCENT: u64 = 2;

/// The space of a pool's images.
#[derive(Debug, Default)]
pub(super) struct ImageSpace {
    /// Complete images, by the pool's inventory.
    pub(super) stored_bytes: AtomicU64,
    /// The data that imports in progress have written.
    pub(super) importing_bytes: AtomicU64,
}

impl ImageSpace {
    pub(super) fn bytes(&self) -> u64 {
        self.stored_bytes.load(Ordering::Relaxed) + self.importing_bytes.load(Ordering::Relaxed)
    }
}

impl Inventory {
    /// The data of the images. LVM and Ceph report none, so the whole image counts there.
    pub(super) fn image_bytes(&self) -> u64 {
        self.images.values().map(|info| info.allocated_bytes.unwrap_or(info.bytes)).sum()
    }

    /// The space that the volumes and snapshots may still take.
    fn unwritten_bytes(&self) -> u64 {
        let volumes = self.volumes.values().filter(|info| !info.id.is_base());
        let volumes = volumes.map(|info| (info.bytes, info.allocated_bytes));
        let all = volumes.chain(self.snapshots.values().map(|it| (it.bytes, it.allocated_bytes)));
        all.map(|(bytes, allocated)| bytes.saturating_sub(allocated.unwrap_or(0))).sum()
    }

    /// The space that images, other programs' data and the headroom take from the pool, and that the
    /// node's `others` have allocated on the same filesystem or zpool.
    pub(super) fn unavailable_bytes<'a>(
        &self,
        usage: &PoolUsage,
        others: impl Iterator<Item = &'a Self>,
    ) -> u64 {
        let beside = others.filter(|other| other.medium.is_some() && other.medium == self.medium);
        let foreign = self.foreign_bytes + beside.map(Self::unwritten_bytes).sum::<u64>();
        self.image_bytes()
            + foreign.next_multiple_of((usage.bytes / FOREIGN_PRECISION).max(1))
            + usage.bytes / 100 * FOREIGN_GROWTH_PERCENT
            + usage.headroom_bytes(FillThresholds::default())
    }

    /// Whether bases may hold space that guests could need before the next scan frees it.
    pub(super) fn is_crowded(&self, usage: &PoolUsage, overcommit: f64) -> bool {
        let volumes = self.volumes.values().map(|info| match info.id.is_base() {
            true => info.allocated_bytes.unwrap_or(info.bytes),
            false => info.bytes,
        });
        let claimed: u64 = volumes.chain(self.snapshots.values().map(|info| info.bytes)).sum();
        let unavailable = self.unavailable_bytes(usage, std::iter::empty());
        claimed + unavailable > (usage.bytes as f64 * overcommit) as u64
            && usage.bytes.saturating_sub(usage.used_bytes) < POOL_MARGIN_BYTES
    }
}

#[cfg(test)]
mod tests {
    use drover_storage::pool::{VolumeId, VolumeInfo};
    use drover_types::MIB;

    use super::*;

    fn usage(bytes: u64) -> PoolUsage {
        PoolUsage {
            bytes,
            used_bytes: 0,
            metadata_fraction: None,
            vg_metadata_fraction: None,
            chunk_bytes: None,
            sector_bytes: None,
            fault: None,
            degraded: None,
        }
    }

    /// A volume of 600 units with 100 of data, its base, and 200 units of foreign data.
    fn inventory(unit: u64, base_units: u64, medium: &str) -> Inventory {
        let id: VolumeId = "4d8e0f0e-6c6f-4d3b-8f1e-000000000001".parse().unwrap();
        let volume = |id, data: u64| {
            let (bytes, allocated_bytes) = (600 * unit, Some(data * unit));
            (id, VolumeInfo { id, bytes, allocated_bytes, path: "".into(), active: true })
        };
        let volumes = [volume(id, 100), volume(id.base(), base_units)].into();
        Inventory {
            volumes,
            foreign_bytes: 200 * unit,
            medium: Some(medium.into()),
            ..<_>::default()
        }
    }

    #[test]
    fn a_base_gives_way_before_a_small_pool_fills() {
        let is_crowded = |unit, base_units, overcommit| {
            inventory(unit, base_units, "a").is_crowded(&usage(1000 * unit), overcommit)
        };
        assert_eq!([130, 131].map(|base| is_crowded(MIB, base, 1.0)), [false, true]);
        assert!(!is_crowded(MIB, 151, 2.0) && !is_crowded(1024 * MIB, 151, 1.0));
    }

    #[test]
    fn two_pools_do_not_both_allocate_one_filesystem() {
        let unavailable = |medium| {
            let others = [inventory(MIB, 7, medium)];
            inventory(MIB, 0, "a").unavailable_bytes(&usage(1000 * MIB), others.iter()) / MIB
        };
        assert_eq!(["b", "a"].map(unavailable), [270, 770]);
    }
}
