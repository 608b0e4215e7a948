//! Informs a migrating VMM of its thin volumes' allocated ranges, so that it does not read the rest.
//!
//! The migration does not wait for this, and reads everything if it fails.

use std::ops::Range;

use drover_proto::vmm::v1::{ByteRange, SetAllocationRequest};

use super::Domain;
use crate::error::{Error, blocking};

/// Keeps a request below 1 MiB.
const RANGES_MAX: usize = 50_000;

impl Domain {
    /// Must be called after StartMigration has returned. The VMM has tracked all writes since then,
    /// so it also copies chunks that are allocated after the ranges were read.
    pub(super) fn send_allocation(&self, migration_id: &str) {
        let (Ok(assigned), Ok(client)) = (self.assigned(), self.client()) else { return };
        for disk in assigned.disks.into_iter().filter(|disk| !self.stays_in_place(disk)) {
            let (storage, mut client) = (self.storage.clone(), client.clone());
            let (migration_id, uid) = (migration_id.to_owned(), self.uid.clone());
            let send = async move {
                let ranges = blocking(move || storage.allocated_ranges(&disk.pool, &disk.volume));
                let Some(ranges) = ranges.await? else { return Ok::<_, Error>(()) };
                let ranges = coarsen(ranges, RANGES_MAX).into_iter();
                let ranges = ranges.map(|Range { start, end }| ByteRange { start, end }).collect();
                let request = SetAllocationRequest { migration_id, serial: disk.serial, ranges };
                client.set_allocation(request).await.map(drop)
            };
            tokio::spawn(async move {
                if let Err(error) = send.await {
                    tracing::warn!(uid, %error, "the migration also reads unallocated disk space");
                }
            });
        }
    }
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
