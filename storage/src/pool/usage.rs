//! Pool space usage and its thresholds.

use std::fmt;

/// Placement of new volumes stops at this fraction, which leaves LVM enough metadata space for
/// drafts and renames of existing volumes.
const VG_METADATA_FILLING: f64 = 0.97;

/// The space usage of a pool.
#[derive(Debug, Clone, PartialEq)]
pub struct PoolUsage {
    /// The pool's size, bytes.
    pub bytes: u64,
    /// Used bytes, including other data in the same filesystem or Ceph pool.
    pub used_bytes: u64,
    /// The used fraction of the thin pool's metadata, 0 to 1. LVM only.
    pub metadata_fraction: Option<f64>,
    /// The used fraction of the volume group's metadata area, 0 to 1.
    pub vg_metadata_fraction: Option<f64>,
    /// The unit in which a thin pool allocates, zeroes and copies, bytes.
    pub chunk_bytes: Option<u64>,
    /// The logical sector size of the volumes, if it is known.
    pub sector_bytes: Option<u32>,
    /// If the pool rejects writes: LVM's health status ("out_of_data", "failed") and the remedy.
    pub fault: Option<String>,
    /// If the pool works but has lost redundancy: a description.
    pub degraded: Option<String>,
}

/// The fractions of data or metadata usage at which a pool counts as filling or full.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct FillThresholds {
    /// An event is written, and no new volumes are placed.
    pub filling: f64,
    /// Imports and copies stop.
    pub full: f64,
}

impl Default for FillThresholds {
    /// The remaining 20% gives an operator time to act before guests see errors.
    fn default() -> Self {
        Self { filling: 0.80, full: 0.95 }
    }
}

/// A pool's usage relative to the thresholds.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum FillLevel {
    /// Below both thresholds.
    Fine,
    /// An operator should add space.
    Filling,
    /// Guest writes are failing or about to fail.
    Full,
}

impl PoolUsage {
    /// The used fraction of the data space, 0 to 1. A pool of size 0 is full.
    pub fn data_fraction(&self) -> f64 {
        if self.bytes == 0 { 1.0 } else { self.used_bytes as f64 / self.bytes as f64 }
    }

    /// Whether the volume group's metadata area is almost full.
    pub fn is_vg_metadata_full(&self) -> bool {
        self.vg_metadata_fraction.is_some_and(|taken| taken >= VG_METADATA_FILLING)
    }

    /// How many more bytes can be written before the pool counts as full.
    pub fn free_bytes(&self, thresholds: FillThresholds) -> u64 {
        match self.level(thresholds) {
            FillLevel::Full => 0,
            _ => ((self.bytes as f64 * thresholds.full) as u64).saturating_sub(self.used_bytes),
        }
    }

    /// The space above the threshold at which copies stop. It is never allocated, and so remains for
    /// the filesystem's metadata and for a controller's store.
    pub fn headroom_bytes(&self, thresholds: FillThresholds) -> u64 {
        self.bytes.saturating_sub((self.bytes as f64 * thresholds.full) as u64)
    }

    /// Compares data and metadata with the thresholds; the fuller one counts. A pool with a fault
    /// is full.
    pub fn level(&self, thresholds: FillThresholds) -> FillLevel {
        let worst = self.data_fraction().max(self.metadata_fraction.unwrap_or(0.0));
        if self.fault.is_some() || worst >= thresholds.full {
            FillLevel::Full
        } else if worst >= thresholds.filling || self.is_vg_metadata_full() {
            FillLevel::Filling
        } else {
            FillLevel::Fine
        }
    }
}

impl fmt::Display for PoolUsage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (percent, bytes) = (self.data_fraction() * 100.0, self.bytes);
        write!(f, "{percent:.1} % of {bytes} bytes used")?;
        if let Some(metadata) = self.metadata_fraction {
            write!(f, ", {:.1} % of metadata used", metadata * 100.0)?;
        }
        if self.is_vg_metadata_full() {
            write!(f, ", and the volume group's metadata area is full: see vpsctl doctor")?;
        }
        self.degraded.iter().try_for_each(|degraded| write!(f, ", {degraded}"))?;
        self.fault.iter().try_for_each(|fault| write!(f, ", status: {fault}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_worse_of_data_and_metadata_decides_and_a_fault_is_full() {
        let usage = |used, metadata| PoolUsage {
            bytes: 1000,
            used_bytes: used,
            metadata_fraction: metadata,
            vg_metadata_fraction: Some(0.9),
            chunk_bytes: None,
            sector_bytes: None,
            fault: None,
            degraded: None,
        };
        let level = |usage: PoolUsage| usage.level(FillThresholds::default());
        assert_eq!(level(usage(0, None)), FillLevel::Fine);
        assert_eq!(level(usage(799, Some(0.1))), FillLevel::Fine);
        assert_eq!(level(usage(800, Some(0.1))), FillLevel::Filling);
        assert_eq!(level(usage(1, Some(0.80))), FillLevel::Filling);
        assert_eq!(level(usage(950, None)), FillLevel::Full);
        assert_eq!(level(usage(1, Some(0.96))), FillLevel::Full);
        assert_eq!(level(PoolUsage { bytes: 0, ..usage(0, None) }), FillLevel::Full);
        let free = |usage: PoolUsage| usage.free_bytes(FillThresholds::default());
        assert_eq!((free(usage(0, None)), free(usage(900, None))), (950, 50));
        assert_eq!((free(usage(950, None)), free(usage(1, Some(0.96)))), (0, 0));
        assert_eq!(
            level(PoolUsage { vg_metadata_fraction: Some(1.0), ..usage(0, None) }),
            FillLevel::Filling
        );
        let fault = Some("out_of_data".into());
        assert_eq!(level(PoolUsage { fault, ..usage(0, None) }), FillLevel::Full);
    }
}
