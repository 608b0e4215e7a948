//! The rules for snapshot parts that are copied from another node or pool. Each part is copied by
//! itself, and the node copies one at a time, since this is background work.

use drover_proto::agent::v1::{SnapshotCopy, VolumeSource};
use drover_proto::v1::SnapshotState;
use drover_storage::pool::SnapshotBase;

use super::{
    DesiredStorage, ObjectId, Planner, SnapshotPart, StorageObject, StorageWork, TRIES_MAX,
};

impl Planner<'_> {
    /// Plans the copy of a part that does not exist, and returns its reported state.
    pub(super) fn copied_part(
        &mut self,
        wanted: &DesiredStorage,
        part: &SnapshotPart,
        copy: &SnapshotCopy,
    ) -> (SnapshotState, String) {
        let object = part.object();
        if let Some(running) = self.facts.running.get(&object) {
            let what = format!("copying from {}", copy.address);
            return (SnapshotState::Creating, running.progress.describe(&what));
        }
        let running = self.facts.running.values().map(|running| &running.work);
        let mut all = running.chain(self.plan.begin.iter().map(|(_, work)| work));
        let is_busy = all.any(|work| matches!(work, StorageWork::CopySnapshot { .. }));
        if let Some(base) = self.base(wanted, &part.pool, copy.base.as_ref()).filter(|_| !is_busy) {
            let work = StorageWork::CopySnapshot {
                address: copy.address.clone(),
                source: copy.source.clone().unwrap_or_default(),
                volume: part.volume,
                base,
                bytes: copy.size_bytes,
            };
            self.begin(&object, work);
        }
        match self.progress_after_failure(&object, "the copy is queued".into()) {
            Ok(reason) => (SnapshotState::Creating, reason),
            Err(reason) => (SnapshotState::Failed, reason),
        }
    }

    /// The content whose blocks the copy shares; `None` to wait for a base that is being copied.
    fn base(
        &self,
        wanted: &DesiredStorage,
        pool: &str,
        base: Option<&VolumeSource>,
    ) -> Option<SnapshotBase> {
        let Some(base) = base else { return Some(SnapshotBase::Blank) };
        let Ok(id) = base.snapshot_uid.parse() else {
            let volume = base.volume_uid.parse().ok().and_then(|id| self.info(pool, id));
            return Some(volume.map_or(SnapshotBase::Blank, |info| SnapshotBase::Volume(info.id)));
        };
        if let Some(info) = self.snapshot(pool, id) {
            return Some(SnapshotBase::Snapshot(info.volume, id));
        }
        let object = StorageObject { pool: pool.to_owned(), id: ObjectId::Snapshot(id) };
        let has_failed = self.facts.failures.get(&object).is_some_and(|f| f.count >= TRIES_MAX);
        (wanted.copy_of(&object).is_none() || has_failed).then_some(SnapshotBase::Blank)
    }
}

impl DesiredStorage {
    /// The source from which a snapshot part should be copied.
    pub(super) fn copy_of(&self, object: &StorageObject) -> Option<&SnapshotCopy> {
        let name = object.id.name();
        let mut parts = self.snapshots.iter().flat_map(|snapshot| &snapshot.parts);
        parts.find(|part| part.uid == name && part.pool == object.pool)?.copy_from.as_ref()
    }
}
