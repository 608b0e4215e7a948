//! The rules for bases, the earlier copies of volumes from which a migration to this node starts.
//!
//! - A base exists only while the controller lists it, or a migration is about to use it.
//! - A listed base is made from the volume instead of deleting that, or by an update from the node
//!   that has the volume. One update runs at a time.
//! - A pool that is above its usage threshold or crowded (`space.rs`) gets no bases, and loses one with
//!   each scan, the largest first.

use drover_proto::agent::v1::{BaseUpdate, CopyCounters, ObservedBase, VolumeSource};
use drover_storage::pool::VolumeId;

use super::{DesiredStorage, ObjectId, Planner, StorageObject, StorageWork};

/// An update of a base that has succeeded, or has failed for good.
#[derive(Debug, Clone, PartialEq)]
pub(in crate::storage) struct EndedUpdate {
    pub(in crate::storage) id: String,
    pub(in crate::storage) error: String,
}

impl DesiredStorage {
    pub(super) fn allows_base(&self, pool: &str, id: VolumeId) -> bool {
        let uid = id.volume().to_string();
        self.bases.iter().any(|base| base.pool == pool && base.volume_uid == uid)
    }

    /// Each base that should be updated, with its pool.
    pub(in crate::storage) fn updates(
        &self,
    ) -> impl Iterator<Item = (VolumeId, &String, &BaseUpdate)> {
        self.bases.iter().filter_map(|base| {
            let update = base.update.as_ref()?;
            Some((base.volume_uid.parse::<VolumeId>().ok()?.base(), &base.pool, update))
        })
    }

    /// Whether a volume that is being created may start from this base.
    fn is_about_to_use(&self, pool: &str, base: VolumeId) -> bool {
        let uid = base.volume().to_string();
        self.about(&uid).any(|volume| {
            let is_copied = volume.similar_image.is_some() || !volume.copy_from.is_empty();
            volume.pool == pool && volume.create && is_copied
        })
    }
}

fn object(pool: &str, id: VolumeId) -> StorageObject {
    StorageObject { pool: pool.to_owned(), id: ObjectId::Volume(id) }
}

impl Planner<'_> {
    pub(super) fn bases(&mut self, wanted: &DesiredStorage) {
        self.update_bases(wanted);
        for (pool, seen) in self.facts.pools.iter().filter(|(_, seen)| seen.fault.is_none()) {
            let Some(inventory) = &seen.inventory else { continue };
            let spare =
                inventory.volumes.values().filter(|info| info.id.is_base()).filter(|info| {
                    !wanted.is_about_to_use(pool, info.id)
                        || inventory.volumes.contains_key(&info.id.volume())
                });
            let (listed, unlisted): (Vec<_>, Vec<_>) =
                spare.partition(|info| wanted.allows_base(pool, info.id));
            let largest = listed.into_iter().max_by_key(|info| info.allocated_bytes);
            let evicted = largest.filter(|_| seen.is_filling && unlisted.is_empty());
            for info in unlisted.into_iter().chain(evicted) {
                self.begin(&object(pool, info.id), StorageWork::Delete);
            }
        }
    }

    fn update_bases(&mut self, wanted: &DesiredStorage) {
        let is_open = |(id, pool, update): &(VolumeId, &String, &BaseUpdate)| {
            self.ended(*id, pool, update).is_none() && self.info(pool, id.volume()).is_none()
        };
        let open = Vec::from_iter(wanted.updates().filter(is_open));
        let mut is_busy = false;
        for (running, job) in self.facts.running.iter().filter(|(object, _)| object.is_base()) {
            let StorageWork::Copy { address, .. } = &job.work else { continue };
            is_busy = true;
            if !open
                .iter()
                .any(|(id, pool, it)| object(pool, *id) == *running && it.address == *address)
            {
                self.plan.cancel.push(running.clone());
            }
        }
        for (id, pool, update) in open {
            let planned = self.plan.begin.len();
            if !is_busy && self.facts.pools.get(pool).is_some_and(|seen| seen.inventory.is_some()) {
                let volume_uid = id.volume().to_string();
                let source =
                    VolumeSource { pool: pool.clone(), volume_uid, ..VolumeSource::default() };
                let (address, bytes) = (update.address.clone(), update.size_bytes);
                let image = update.similar_image.parse().ok();
                self.begin(&object(pool, id), StorageWork::Copy { address, source, bytes, image });
            }
            is_busy |= self.plan.begin.len() > planned;
        }
    }

    /// The error of an update that has ended, which is empty after a success.
    fn ended(&self, id: VolumeId, pool: &str, update: &BaseUpdate) -> Option<String> {
        let ended = self.facts.ended_updates.get(&id).filter(|ended| ended.id == update.id);
        ended.map(|ended| ended.error.clone()).or_else(|| match self.facts.pools.get(pool) {
            None => Some(format!("the node has no pool {pool}")),
            Some(seen) if !seen.shared_uid.is_empty() => Some(format!("pool {pool} is shared")),
            Some(seen) if seen.is_filling => {
                Some(format!("pool {pool} is above its usage threshold, or fully allocated"))
            }
            Some(seen) => seen.fault.as_ref().map(|fault| format!("pool {pool}: {fault}")),
        })
    }

    /// The statistics of a running or finished copy from another agent.
    pub(super) fn counters(&self, pool: &str, id: VolumeId) -> Option<CopyCounters> {
        match self.facts.running.get(&object(pool, id)) {
            Some(job) if matches!(job.work, StorageWork::Copy { .. }) => {
                Some(job.progress.counters())
            }
            _ => self.facts.copied.get(&id).copied(),
        }
    }

    pub(super) fn report_bases(&mut self) {
        let updates = Vec::from_iter(self.facts.wanted.iter().flat_map(|wanted| wanted.updates()));
        let existing = self.facts.pools.iter().flat_map(|(pool, seen)| {
            let ids = seen.inventory.iter().flat_map(|inventory| inventory.volumes.keys());
            ids.filter(|id| id.is_base()).map(move |id| (*id, pool))
        });
        let all = existing.chain(updates.iter().map(|(id, pool, _)| (*id, *pool)));
        for (id, pool) in all.collect::<std::collections::BTreeSet<_>>() {
            let update = updates.iter().find(|(own, there, _)| (*own, *there) == (id, pool));
            let ended =
                update.and_then(|(.., it)| Some((it.id.clone(), self.ended(id, pool, it)?)));
            let (ended_update, error) = ended.unwrap_or_default();
            // LVM does not report the allocation of an inactive volume.
            let allocated =
                self.info(pool, id).map(|info| info.allocated_bytes.unwrap_or(0).max(1));
            self.plan.bases.push(ObservedBase {
                volume_uid: id.volume().to_string(),
                pool: pool.clone(),
                allocated_bytes: allocated.unwrap_or(0),
                ended_update,
                error: crate::observe::shorten(error),
                copy: self.counters(pool, id),
            });
        }
    }
}
