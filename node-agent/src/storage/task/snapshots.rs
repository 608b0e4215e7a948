//! Snapshot jobs. One job takes all parts of a snapshot, which may span several pools.

use std::sync::Arc;

use drover_storage::pool::{SnapshotId, SnapshotInfo, VolumeId};

use super::super::plan::{ObjectId, PlannedSnapshot, RunningWork, StorageWork, WorkFailure};
use super::super::take_snapshot::{TakenSnapshot, take_snapshot};
use super::{JobEnd, JobOutcome, StorageTask};
use crate::error::Error;

/// No new snapshot starts while this many parts are in progress on the node.
const PARTS_MAX: usize = 4;

impl StorageTask {
    pub(super) fn begin_snapshot(&mut self, snapshot: PlannedSnapshot) {
        let parts = self.running.iter().filter(|(object, running)| {
            running.work == StorageWork::TakeSnapshot && matches!(object.id, ObjectId::Snapshot(_))
        });
        if parts.count() >= PARTS_MAX {
            return;
        }
        let parts = snapshot.parts.iter().map(|part| {
            let pool = self.pools.get(&part.pool)?;
            Some((Arc::clone(pool), part.clone()))
        });
        let Some(parts) = parts.collect::<Option<Vec<_>>>() else { return };
        for part in &snapshot.parts {
            for object in [part.object(), part.volume_object()] {
                let work = StorageWork::TakeSnapshot;
                self.running.insert(object, RunningWork { work, progress: Arc::default() });
            }
        }
        tracing::info!(domain = snapshot.domain, parts = parts.len(), "snapshot started");
        let quiescer = self.quiescer.clone();
        self.jobs.spawn(async move {
            let result = take_snapshot(&quiescer, &snapshot.domain, parts).await;
            JobEnd::Snapshot { snapshot, result }
        });
    }

    pub(super) fn end_snapshot(
        &mut self,
        snapshot: PlannedSnapshot,
        result: Result<TakenSnapshot, Error>,
    ) {
        for part in &snapshot.parts {
            self.running.remove(&part.object());
            self.running.remove(&part.volume_object());
        }
        let error = match result {
            Ok(TakenSnapshot { parts, quiesced }) => {
                tracing::info!(domain = snapshot.domain, quiesced, "snapshot finished");
                for (part, info) in snapshot.parts.iter().zip(parts) {
                    if quiesced {
                        self.quiesced.insert(info.id);
                    }
                    self.failures.remove(&part.object());
                    // A new snapshot shares all blocks with its volume; LVM does not know the size
                    // of an inactive one.
                    let volume = self.statuses.get(&part.pool).and_then(|status| {
                        status.inventory.as_ref()?.volumes.get(&part.volume)?.allocated_bytes
                    });
                    let allocated_bytes = info.allocated_bytes.or(volume);
                    let info = SnapshotInfo { allocated_bytes, ..info };
                    self.record_outcome(&part.object(), JobOutcome::Snapshot(info));
                }
                return;
            }
            Err(error) => error,
        };
        tracing::warn!(domain = snapshot.domain, %error, "snapshot failed");
        for part in &snapshot.parts {
            let reason = error.to_string();
            if matches!(error, Error::Busy(_)) {
                let before = self.failures.get(&part.object());
                let failure = WorkFailure::not_yet(before, reason, self.now_ms());
                self.failures.insert(part.object(), failure);
            } else {
                self.failed_snapshots.insert(part.snapshot, reason);
            }
            self.scan_soon(&part.pool);
        }
    }

    /// The source volume of a snapshot part.
    pub(super) fn volume_of_snapshot(&self, pool: &str, id: SnapshotId) -> Option<VolumeId> {
        Some(self.statuses.get(pool)?.inventory.as_ref()?.snapshots.get(&id)?.volume)
    }
}
