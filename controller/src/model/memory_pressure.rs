//! The measured free memory of overcommitted nodes. Other nodes cannot run out of memory through
//! their domains, so only their allocation matters.

use super::{NodeObservation, NodeRecord};

/// A node with less than this share of its memory available is under pressure. The rest must last
/// while a migration runs.
const PRESSURE_PERCENT: u64 = 15;
/// Migrations aim to restore this share, and leave it on their destinations.
const TARGET_PERCENT: u64 = 25;

/// The memory of an overcommitted node.
#[derive(Clone, Copy, Debug)]
pub(crate) struct OvercommittedMemory {
    total_bytes: u64,
    pub(crate) available_bytes: u64,
}

impl OvercommittedMemory {
    /// `None` unless the node can allocate more memory than it has.
    pub(crate) fn of(node: &NodeRecord, seen: &NodeObservation) -> Option<Self> {
        let total_bytes = seen.usage.memory_total_bytes;
        let available_bytes = total_bytes.saturating_sub(seen.usage.memory_used_bytes);
        (1..node.capacity?.memory_bytes)
            .contains(&total_bytes)
            .then_some(Self { total_bytes, available_bytes })
    }

    fn target_bytes(self) -> u64 {
        self.total_bytes / 100 * TARGET_PERCENT
    }

    /// The memory that must be freed, if the node is under pressure.
    pub(crate) fn shortfall_bytes(self) -> Option<u64> {
        (self.available_bytes < self.total_bytes / 100 * PRESSURE_PERCENT)
            .then(|| self.target_bytes() - self.available_bytes)
    }

    /// The memory that further domains may use.
    pub(crate) fn spare_bytes(self) -> u64 {
        self.available_bytes.saturating_sub(self.target_bytes())
    }
}
