//! Keeps, updates and deletes bases, by the rules of the agent's storage planner.

use drover_proto::agent::v1::{BaseUpdate, CopyCounters, ObservedBase, WantedBase};

use super::{DesiredState, Node, Progress, Volume};

/// The share of a base that is outdated, in percent.
const CHANGED_PERCENT: u64 = 3;

/// An update of a base that has begun.
#[derive(Debug)]
pub(crate) struct Update {
    id: String,
    progress: Progress,
    reused_bytes: u64,
    /// Set at its end, and empty after a success.
    error: Option<String>,
}

/// The part of `data_bytes` that a base of `base_bytes` saves.
pub(crate) fn reused_bytes(base_bytes: u64, data_bytes: u64) -> u64 {
    base_bytes.min(data_bytes) / 100 * (100 - CHANGED_PERCENT)
}

/// The rate at which a comparison of `compare_rate` finds changed bytes.
pub(crate) fn changed_rate(compare_rate: u64) -> u64 {
    compare_rate / 100 * CHANGED_PERCENT
}

/// The changed bytes that lie between `reused_bytes` equal ones.
pub(crate) fn changed_bytes(reused_bytes: u64) -> u64 {
    reused_bytes / (100 - CHANGED_PERCENT) * CHANGED_PERCENT
}

impl Node {
    /// The uids of the volumes of which it has bases.
    pub fn bases(&self) -> Vec<String> {
        let of_pools = self.pools.values().map(|pool| pool.contents.lock());
        of_pools
            .flat_map(|contents| Vec::from_iter(contents.bases.by_uid.keys().cloned()))
            .collect()
    }

    /// The data in a volume's base; 0 without one.
    pub(crate) fn base_bytes(&self, uid: &str) -> u64 {
        self.find(|contents| Some(contents.bases.by_uid.get(uid)?.allocated_bytes)).unwrap_or(0)
    }

    pub(super) fn work_on_bases(&mut self, desired: &DesiredState) {
        self.base_updates.retain(|uid, own| {
            let wanted = desired.bases().find(|base| base.volume_uid == *uid);
            wanted.and_then(|base| base.update.as_ref()).is_some_and(|update| update.id == own.id)
        });
        self.evict_bases();
        for pool in self.pools.values() {
            let bases = &mut pool.contents.lock().bases;
            for uid in Vec::from_iter(bases.by_uid.keys().cloned()) {
                if desired.bases().all(|base| base.volume_uid != uid) {
                    bases.remove(&uid);
                }
            }
        }
    }

    /// Deletes bases, the largest first, while their pool is above its usage threshold.
    pub(crate) fn evict_bases(&self) {
        for pool in self.pools.values() {
            while self.is_filling(&pool.spec.id) {
                let bases = &mut pool.contents.lock().bases;
                let largest = bases.by_uid.iter().max_by_key(|(_, base)| base.allocated_bytes);
                let Some(uid) = largest.map(|(uid, _)| uid.clone()) else { break };
                bases.remove(&uid);
            }
        }
    }

    /// The update that runs now, or next.
    pub(crate) fn open_update(&self) -> Option<(&WantedBase, &BaseUpdate)> {
        let wanted = self.desired.bases().filter_map(|base| Some((base, base.update.as_ref()?)));
        let state = |base: &WantedBase| self.base_updates.get(&base.volume_uid);
        let open = wanted.filter(|(base, _)| state(base).is_none_or(|own| own.error.is_none()));
        open.min_by_key(|(base, _)| state(base).is_none())
    }

    /// Begins the open update unless it runs. Returns its progress, and the bytes that it reuses.
    pub(crate) fn continue_update(
        &mut self,
        uid: &str,
        id: &str,
        data_bytes: u64,
    ) -> (Progress, u64) {
        let reused_bytes = reused_bytes(self.base_bytes(uid), data_bytes);
        let update = self.base_updates.entry(uid.into()).or_insert_with(|| Update {
            id: id.into(),
            progress: Progress::new(data_bytes - reused_bytes, None),
            reused_bytes,
            error: None,
        });
        (update.progress, update.reused_bytes)
    }

    pub(crate) fn end_update(&mut self, uid: &str, error: String) {
        if let Some(update) = self.base_updates.get_mut(uid) {
            update.error = Some(error);
        }
    }

    /// Writes more of `data` to its base. Returns true if that ends the update.
    pub(crate) fn fill_base(&mut self, uid: &str, data: &Volume, bytes: u64) -> bool {
        let Some(pool) = self.open_update().map(|(base, _)| base.pool.clone()) else { return true };
        let Some(contents) = self.pools.get(&pool).map(|pool| pool.contents.clone()) else {
            self.end_update(uid, format!("the node has no pool {pool}"));
            return true;
        };
        let Some(update) = self.base_updates.get_mut(uid) else { return true };
        update.progress.done_bytes += bytes;
        let allocated_bytes = update.reused_bytes + update.progress.done_bytes;
        update.error = (update.progress.remaining_bytes() == 0).then(String::new);
        let has_ended = update.error.is_some();
        contents.lock().bases.insert(uid, Volume { allocated_bytes, ..data.clone() });
        let is_filling = self.is_filling(&pool);
        if is_filling {
            self.end_update(uid, format!("pool {pool} is above its usage threshold"));
        }
        has_ended || is_filling
    }

    pub(super) fn report_bases(&self) -> Vec<ObservedBase> {
        let report = |base: &WantedBase| {
            let (uid, own) = (&base.volume_uid, self.base_updates.get(&base.volume_uid));
            let stored =
                self.find(|contents| Some(contents.bases.by_uid.get(uid)?.allocated_bytes));
            let ended = own.and_then(|own| Some((own.id.clone(), own.error.clone()?)));
            let (ended_update, error) = ended.unwrap_or_default();
            ObservedBase {
                volume_uid: uid.clone(),
                pool: base.pool.clone(),
                allocated_bytes: stored.map_or(0, |bytes| bytes.max(1)),
                ended_update,
                error,
                copy: own.map(|own| CopyCounters {
                    done_bytes: own.progress.done_bytes,
                    sent_bytes: own.progress.done_bytes,
                    reused_bytes: own.reused_bytes,
                    compression_saved_bytes: 0,
                }),
            }
        };
        self.desired.bases().map(report).collect()
    }
}
