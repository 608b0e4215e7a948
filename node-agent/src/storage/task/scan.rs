//! Pool scans: opens pools, lists their contents and removes leftover drafts.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use drover_storage::pool::{
    Contents, FillLevel, FillThresholds, PoolUsage, SnapshotInfo, VolumeInfo,
};
use tokio::time::Instant;

use super::super::NodePool;
use super::super::plan::{Inventory, ObjectId, StorageObject};
use super::{JobEnd, StorageTask};
use crate::error::{Error, blocking};

/// Interval between scans of a pool.
const SCAN_INTERVAL: Duration = Duration::from_secs(10);
/// Initial retry delay after a failure.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// A pool whose scan takes longer is reported as FAILED.
const SCAN_TIMEOUT: Duration = Duration::from_secs(60);
/// Consecutive failed scans before the pool is reported as FAILED; one failure may be transient.
const FAILED_SCANS_MAX: u32 = 2;
/// Retry delay after a failed clean-up.
const CLEAN_UP_RETRY_INTERVAL: Duration = Duration::from_secs(60);

/// The scans and clean-ups of one pool.
pub(super) struct PoolScan {
    /// When the running scan began.
    pub(super) since: Option<Instant>,
    /// When the next scan is due.
    pub(super) due: Instant,
    /// Scans started before this time may miss objects that other nodes created in a shared pool.
    pub(super) fresh_from: Instant,
    /// Failed scans in a row.
    pub(super) failed: u32,
    /// The pool's usage at the last scan.
    pub(super) usage: Option<PoolUsage>,
    /// Objects changed by jobs since the running scan began. The scan's results for them may be
    /// stale.
    pub(super) changed_meanwhile: BTreeSet<StorageObject>,
    /// When to remove leftover drafts; `None` if none are expected.
    pub(super) clean_up_due: Option<Instant>,
    pub(super) is_cleaning_up: bool,
}

impl PoolScan {
    pub(super) fn new() -> Self {
        let now = Instant::now();
        Self {
            since: None,
            due: now,
            fresh_from: now,
            failed: 0,
            usage: None,
            changed_meanwhile: BTreeSet::new(),
            clean_up_due: Some(now),
            is_cleaning_up: false,
        }
    }
}

impl StorageTask {
    /// Begins the scans that are due, and returns when the next one is.
    pub(super) fn scan_due(&mut self, now: Instant) -> Instant {
        let mut wake = now + SCAN_INTERVAL;
        for (id, scan) in &mut self.scans {
            if let Some(since) = scan.since {
                let deadline = since + SCAN_TIMEOUT;
                if now < deadline {
                    wake = wake.min(deadline);
                } else if let Some(status) = self.statuses.get_mut(id)
                    // The error of the previous scan names the cause, such as a full Ceph pool.
                    && (scan.failed == 0 || status.fault.is_none())
                {
                    status.fault = Some(format!(
                        "the pool has not responded for {} s; check the node's disks, or its \
                         connection to the shared storage",
                        SCAN_TIMEOUT.as_secs()
                    ));
                }
                continue;
            }
            if now < scan.due {
                wake = wake.min(scan.due);
                continue;
            }
            let Some(pool) = self.pools.get(id).cloned() else { continue };
            scan.since = Some(now);
            scan.changed_meanwhile.clear();
            let id = id.clone();
            self.jobs.spawn(async move {
                let result = blocking(move || open_and_scan(&pool)).await;
                JobEnd::Scan { pool: id, result: result.map_err(|err| err.to_string()) }
            });
        }
        wake
    }

    pub(super) fn end_scan(&mut self, pool: &str, result: Result<(Contents, PoolUsage), String>) {
        let (Some(scan), Some(status)) = (self.scans.get_mut(pool), self.statuses.get_mut(pool))
        else {
            return;
        };
        let began = scan.since.take();
        let (contents, usage) = match result {
            Ok(found) => found,
            Err(reason) => {
                scan.failed += 1;
                scan.due = Instant::now() + RETRY_INTERVAL.saturating_mul(scan.failed.min(10));
                tracing::warn!(pool, reason, "the storage pool cannot be read");
                if scan.failed >= FAILED_SCANS_MAX
                    || status.inventory.is_none()
                    || status.fault.is_some()
                {
                    status.fault = Some(reason);
                }
                return;
            }
        };
        scan.failed = 0;
        scan.due = Instant::now() + SCAN_INTERVAL;
        status.fault = None;
        if let Some(opened) = self.pools.get(pool) {
            opened.shared_uid().clone_into(&mut status.shared_uid);
        }
        status.is_stale &= began.is_none_or(|began| began < scan.fresh_from);
        if status.is_stale {
            scan.due = Instant::now();
        }
        let before = status.inventory.take().unwrap_or_default();
        let is_changed = |id: ObjectId| {
            scan.changed_meanwhile.contains(&StorageObject { pool: pool.to_owned(), id })
        };
        let inventory = merge(before, contents, is_changed);
        let overcommit = self.pools.get(pool).map_or(1.0, |pool| pool.overcommit);
        status.is_filling = usage.level(FillThresholds::default()) != FillLevel::Fine
            || inventory.is_crowded(&usage, overcommit);
        (status.inventory, scan.usage) = (Some(inventory), Some(usage));
        self.forget_failures(pool);
    }

    /// Schedules an early scan and draft clean-up after a failed job.
    pub(super) fn scan_soon(&mut self, pool: &str) {
        if let Some(scan) = self.scans.get_mut(pool) {
            let soon = Instant::now() + RETRY_INTERVAL;
            scan.due = scan.due.min(soon);
            scan.clean_up_due = Some(scan.clean_up_due.map_or(soon, |due| due.min(soon)));
        }
    }

    /// Begins the clean-ups that are due, and returns when the next one is.
    pub(super) fn clean_up_due(&mut self, now: Instant) -> Option<Instant> {
        let mut wake = None;
        for (id, scan) in &mut self.scans {
            let Some(due) = scan.clean_up_due.filter(|_| !scan.is_cleaning_up) else { continue };
            let Some(pool) = self.pools.get(id).filter(|pool| pool.opened.get().is_some()) else {
                continue;
            };
            if now < due {
                wake = Some(wake.map_or(due, |wake: Instant| wake.min(due)));
                continue;
            }
            (scan.clean_up_due, scan.is_cleaning_up) = (None, true);
            let (pool, id) = (Arc::clone(pool), id.clone());
            self.jobs.spawn(async move {
                JobEnd::CleanUp { pool: id, result: blocking(move || clean_up(&pool)).await }
            });
        }
        wake
    }

    pub(super) fn end_clean_up(&mut self, pool: &str, result: Result<(), Error>) {
        let Some(scan) = self.scans.get_mut(pool) else { return };
        scan.is_cleaning_up = false;
        if let Err(error) = result {
            tracing::warn!(pool, %error, "cannot remove incomplete data from the pool");
            scan.clean_up_due.get_or_insert_with(|| Instant::now() + CLEAN_UP_RETRY_INTERVAL);
        }
    }
}

/// Merges scan results into the inventory. For objects that jobs changed during the scan, `before`
/// takes precedence.
fn merge(
    before: Inventory,
    contents: Contents,
    is_changed: impl Fn(ObjectId) -> bool,
) -> Inventory {
    let (foreign_bytes, medium) = (contents.foreign_bytes, contents.medium);
    let mut found = Inventory { foreign_bytes, medium, ..Inventory::default() };
    for info in contents.volumes {
        if !is_changed(ObjectId::Volume(info.id)) {
            // LVM reports no allocation for inactive volumes, so keep the last known value.
            let known = before.volumes.get(&info.id).and_then(|known| known.allocated_bytes);
            let allocated_bytes = info.allocated_bytes.or(known);
            found.volumes.insert(info.id, VolumeInfo { allocated_bytes, ..info });
        }
    }
    for info in contents.images {
        if !is_changed(ObjectId::Image(info.id)) {
            found.images.insert(info.id, info);
        }
    }
    for info in contents.snapshots {
        if !is_changed(ObjectId::Snapshot(info.id)) {
            let known = before.snapshots.get(&info.id).and_then(|known| known.allocated_bytes);
            let allocated_bytes = info.allocated_bytes.or(known);
            found.snapshots.insert(info.id, SnapshotInfo { allocated_bytes, ..info });
        }
    }
    let volumes = before.volumes.into_iter();
    found.volumes.extend(volumes.filter(|(id, _)| is_changed(ObjectId::Volume(*id))));
    let images = before.images.into_iter();
    found.images.extend(images.filter(|(id, _)| is_changed(ObjectId::Image(*id))));
    let snapshots = before.snapshots.into_iter();
    found.snapshots.extend(snapshots.filter(|(id, _)| is_changed(ObjectId::Snapshot(*id))));
    found
}

/// Lists what a pool holds. A pool that could not be opened before is opened first. Blocks.
fn open_and_scan(pool: &NodePool) -> Result<(Contents, PoolUsage), Error> {
    if pool.opened.get().is_none() {
        // Opening would change another pool's settings, but has the better error for a missing one.
        if !pool.record.uid().is_empty() {
            match pool.verify_identity() {
                Ok(()) | Err(Error::InPool(_)) => {}
                Err(error) => return Err(error),
            }
        }
        let opened = drover_storage::pool::open(&pool.spec, &pool.node)?;
        pool.verify_identity()?;
        if let Some(uid) = opened.shared_uid() {
            pool.record.verify(&pool.id, uid)?;
        }
        // Scans of a pool are serialised, so it cannot have been opened concurrently.
        let _ = pool.opened.set(opened);
    }
    let scanned = pool.pool()?.scan();
    match pool.verify_identity() {
        Err(Error::InPool(_)) if scanned.is_err() => {}
        verified => verified?,
    }
    Ok(scanned?)
}

/// Removes the drafts that a crash or a failure has left in a pool. Blocks.
fn clean_up(pool: &NodePool) -> Result<(), Error> {
    for leftover in pool.pool()?.clean_up()? {
        tracing::info!(pool = pool.id, leftover, "removed incomplete data from the pool");
    }
    Ok(())
}
