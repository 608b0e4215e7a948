//! The disks of a source: which of them are copied, and which blocks are left to send.

use std::sync::Arc;

use super::super::{MigrationError, wire};
use crate::migratable::{MigratableDisk, MigratableVm};
use crate::state::StateError;
use crate::virtio::blk::tracker::BlockSet;
use crate::virtio::blk::{ClosedVolume, Volume};

/// A disk whose content is copied.
#[derive(Clone)]
pub(super) struct LocalDisk {
    /// Its index in the shape.
    pub(super) number: u32,
    pub(super) volume: Arc<Volume>,
    /// The destination's volume reads as zeros.
    pub(super) zeroed: bool,
    /// The destination lacks only the blocks that the tracker has recorded.
    pub(super) is_copied: bool,
}

/// The guest's disks.
#[derive(Default)]
pub(super) struct SourceDisks {
    /// The disks whose content is copied.
    local: Vec<LocalDisk>,
    /// All disks, including shared ones.
    all: Vec<MigratableDisk>,
    /// The blocks that the next pass sends, for each local disk; `None` before the first pass.
    dirty: Option<Vec<BlockSet>>,
    /// The bytes that remained after the last disk-only round.
    pub(super) remaining_before: Option<u64>,
    /// Former descriptors of closed volumes, kept until the destination runs.
    closed: Vec<ClosedVolume>,
}

impl SourceDisks {
    pub(super) fn new(vm: &dyn MigratableVm) -> Self {
        let all = vm.disks().to_vec();
        let local = (0..).zip(&all).filter(|(_, disk)| !disk.shared).map(|(number, disk)| {
            LocalDisk { number, volume: Arc::clone(&disk.volume), zeroed: false, is_copied: false }
        });
        Self { local: local.collect(), all, ..Self::default() }
    }

    /// Whether there are disks whose content is copied.
    pub(super) fn has_local(&self) -> bool {
        !self.local.is_empty()
    }

    /// Reads from WELCOME which volumes of the destination read as zeros.
    pub(super) fn set_zeroed(&mut self, welcome: &[u8]) -> Result<(), StateError> {
        let zeroed = wire::decode_welcome(welcome, self.all.len())?;
        for disk in &mut self.local {
            disk.zeroed = zeroed[disk.number as usize];
        }
        Ok(())
    }

    /// The disks with these serial numbers whose destination may hold a replica.
    pub(super) fn replicated(
        &mut self,
        serials: &[String],
    ) -> impl Iterator<Item = &mut LocalDisk> {
        self.local
            .iter_mut()
            .filter(|disk| !disk.zeroed && serials.contains(&self.all[disk.number as usize].serial))
    }

    /// Begins a round. Returns whether it is the first, the local disks, and each disk's dirty
    /// blocks. The first round has no dirty sets, because it sends all allocated blocks.
    pub(super) fn begin_pass(&mut self) -> (bool, Vec<LocalDisk>, Vec<BlockSet>) {
        let first = self.dirty.is_none();
        if first {
            // Tracking is on before the first block is read: a block that is written later, or at
            // the same time, is recorded. Writes that the caller has already tracked are kept.
            for disk in self.local.iter().filter(|disk| !disk.volume.tracker().is_on()) {
                disk.volume.tracker().start(disk.volume.bytes());
            }
        }
        let none = self.local.iter().map(|disk| BlockSet::none(disk.volume.bytes()));
        let blocks = self.dirty.replace(none.collect()).unwrap_or_default();
        (first, self.local.clone(), blocks)
    }

    /// Adds newly written blocks to the next round. Returns that round's total size in bytes.
    pub(super) fn collect_written(&mut self) -> u64 {
        let Some(dirty) = &mut self.dirty else { return 0 };
        for (blocks, disk) in dirty.iter_mut().zip(&self.local) {
            blocks.merge(&disk.volume.tracker().take(disk.volume.bytes()));
        }
        dirty.iter().map(BlockSet::bytes).sum()
    }

    /// Holds back the guest's writes once it has written `bytes` in this round.
    pub(super) fn limit_backlog(&self, bytes: u64) {
        let trackers = || self.local.iter().map(|disk| disk.volume.tracker());
        let left = bytes.saturating_sub(trackers().map(|tracker| tracker.backlog()).sum());
        let now = std::time::Instant::now();
        trackers().for_each(|tracker| tracker.limit_backlog(tracker.backlog() + left, now));
    }

    /// Stops recording written blocks.
    pub(super) fn stop_tracking(&self) {
        for disk in &self.local {
            disk.volume.tracker().stop();
        }
    }

    /// Makes shared disks durable, as the destination does not see this host's page cache.
    pub(super) fn sync_shared(&self) -> Result<(), MigrationError> {
        let shared = self.all.iter().enumerate().filter(|(_, disk)| disk.shared);
        for (index, disk) in shared.filter(|(_, disk)| !disk.volume.is_read_only()) {
            disk.volume.sync().map_err(MigrationError::disk(index, "syncing the volume"))?;
        }
        Ok(())
    }

    /// Closes and unlocks all disks: from here on this VMM cannot write to them. The descriptors of
    /// local ones are kept, as closing the last one would write out this host's cache of them,
    /// which is useless and takes seconds.
    pub(super) fn close(&mut self) -> Result<(), MigrationError> {
        for (index, disk) in self.all.iter().enumerate() {
            let closed = disk.volume.close();
            let closed = closed.map_err(MigrationError::disk(index, "closing the volume"))?;
            if !disk.shared {
                self.closed.push(closed);
            }
        }
        Ok(())
    }
}
