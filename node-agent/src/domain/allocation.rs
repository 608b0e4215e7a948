//! Informs a migrating VMM of its thin volumes' allocated ranges, so that it does not read the rest.
//! On the destination, they are those of a base.
//!
//! The migration does not wait for this, and reads everything if it fails.

use std::ops::Range;

use drover_proto::vmm::v1::{ByteRange, SetAllocationRequest};

use super::Domain;
use super::client::VmmClient;
use crate::desired::Disk;
use crate::error::{Error, blocking};
use crate::storage::StorageHandle;

/// Keeps a request below 1 MiB.
const RANGES_MAX: usize = 50_000;

impl Domain {
    /// Must be called after StartMigration has returned. The VMM has tracked all writes since then,
    /// so it also copies chunks that are allocated after the ranges were read.
    pub(super) fn send_allocation(&self, migration_id: &str) {
        self.allocation_sender(migration_id)(&[]);
    }

    /// Defers [`send_allocation`](Self::send_allocation). The argument lists volumes to skip.
    pub(super) fn allocation_sender(&self, migration_id: &str) -> impl FnOnce(&[String]) + use<> {
        let mut disks = self.assigned().map(|assigned| assigned.disks).unwrap_or_default();
        disks.retain(|disk| !self.stays_in_place(disk));
        let (storage, client) = (self.storage.clone(), self.client().ok());
        let (migration_id, uid) = (migration_id.to_owned(), self.uid.clone());
        move |skipped| {
            let Some(client) = client else { return };
            for disk in disks.into_iter().filter(|disk| !skipped.contains(&disk.volume)) {
                let send = send_ranges(storage.clone(), client.clone(), migration_id.clone(), disk);
                let uid = uid.clone();
                tokio::spawn(async move {
                    if let Err(error) = send.await {
                        tracing::warn!(uid, %error, "the migration also reads unallocated disk space");
                    }
                });
            }
        }
    }
}

async fn send_ranges(
    storage: StorageHandle,
    mut client: VmmClient,
    migration_id: String,
    disk: Disk,
) -> Result<(), Error> {
    let ranges = blocking(move || storage.allocated_ranges(&disk.pool, &disk.volume));
    let Some(ranges) = ranges.await? else { return Ok(()) };
    let ranges = coarsen(ranges, RANGES_MAX).into_iter();
    let ranges = ranges.map(|Range { start, end }| ByteRange { start, end }).collect();
    let request = SetAllocationRequest { migration_id, serial: disk.serial, ranges, replica: None };
    client.set_allocation(request).await.map(drop)
}

/// Merges ascending ranges across the smallest gaps until at most `count_max` remain.
fn coarsen(mut ranges: Vec<Range<u64>>, count_max: usize) -> Vec<Range<u64>> {
    let mut gap_max: u64 = 1;
    while ranges.len() > count_max {
        gap_max = gap_max.saturating_mul(2);
        ranges.dedup_by(|next, kept| {
            let is_near = next.start - kept.end <= gap_max;
            if is_near {
                kept.end = next.end;
            }
            is_near
        });
    }
    ranges
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn coarser_ranges_still_cover_everything() {
        let ranges: Vec<_> = (0..200u64).map(|n| n * n * n..n * n * n + 1).collect();
        for count_max in 1..=200 {
            let merged = coarsen(ranges.clone(), count_max);
            assert!(merged.len() <= count_max);
            assert!(ranges.iter().all(|range| merged.iter().any(|m| m.contains(&range.start))));
        }
        assert_eq!(coarsen(vec![0..1, 3..4, 90..99], 2), [0..4, 90..99]);
    }
}
