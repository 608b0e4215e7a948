//! A storage pool. Each volume, snapshot part and image holds a short text in place of its data, and
//! each copy carries that text along.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use drover_proto::agent::v1::ObservedPool;
use drover_proto::v1::{PoolKind, PoolState};
use drover_storage::pool::{FillLevel, FillThresholds, PoolUsage};
use parking_lot::Mutex;

use super::Node;
use crate::PoolSpec;

/// The content of a volume that has no source.
pub const BLANK: &str = "blank";

/// The data of a volume, snapshot part or image.
#[derive(Clone, Debug, Default)]
pub struct Volume {
    /// The virtual size.
    pub size_bytes: u64,
    /// The space that it uses in its pool.
    pub allocated_bytes: u64,
    /// The text that stands for the data.
    pub content: String,
    /// A count of the guest's writes, which a test may keep.
    pub writes: u64,
    /// The saved guest in a memory volume.
    pub(super) saved: Option<SavedGuest>,
    /// The data that it had from its base when a migration began to fill it.
    pub(super) base_bytes: u64,
    /// The volume of a snapshot part.
    pub(super) volume_uid: String,
}

#[derive(Clone, Debug)]
pub(super) struct SavedGuest {
    pub(super) guest_boot: u64,
    /// The root disk's uid and write count at the time of the save.
    pub(super) disk: (String, u64),
    pub(super) is_used: bool,
}

impl Volume {
    /// Data without holes.
    pub fn filled(content: &str, size_bytes: u64) -> Self {
        Self { size_bytes, allocated_bytes: size_bytes, content: content.into(), ..Self::default() }
    }
}

/// Volumes or snapshot parts by uid, and the sum of their data.
#[derive(Debug, Default)]
pub(super) struct Volumes {
    pub(super) by_uid: BTreeMap<String, Volume>,
    allocated_bytes: u64,
}

impl Volumes {
    pub(super) fn insert(&mut self, uid: &str, volume: Volume) {
        self.remove(uid);
        self.allocated_bytes += volume.allocated_bytes;
        self.by_uid.insert(uid.into(), volume);
    }

    pub(super) fn remove(&mut self, uid: &str) -> Option<Volume> {
        self.by_uid.remove(uid).inspect(|volume| self.allocated_bytes -= volume.allocated_bytes)
    }

    pub(super) fn update(&mut self, uid: &str, change: impl FnOnce(&mut Volume)) {
        let Some(volume) = self.by_uid.get_mut(uid) else { return };
        self.allocated_bytes -= volume.allocated_bytes;
        change(volume);
        self.allocated_bytes += volume.allocated_bytes;
    }
}

#[derive(Debug, Default)]
pub(super) struct Contents {
    pub(super) volumes: Volumes,
    pub(super) snapshots: Volumes,
    pub(super) bases: Volumes,
    /// By digest.
    pub(super) images: BTreeMap<String, Volume>,
    /// Memory volumes that were removed after their guests resumed.
    pub(super) used_saves: BTreeSet<String>,
}

/// A node's access to a pool.
#[derive(Debug)]
pub struct Pool {
    /// Its description.
    pub spec: PoolSpec,
    pub(super) contents: Arc<Mutex<Contents>>,
}

impl Pool {
    /// An empty pool.
    pub fn new(spec: PoolSpec) -> Self {
        Self { spec, contents: Arc::default() }
    }

    pub(super) fn is_shared(&self) -> bool {
        !self.spec.shared_uid.is_empty()
    }
}

impl Node {
    /// Gives this node's shared pools the contents of the same pools on `other`.
    pub fn share_pools_with(&mut self, other: &Self) {
        for pool in self.pools.values_mut().filter(|pool| pool.is_shared()) {
            let mut others = other.pools.values();
            if let Some(same) = others.find(|same| same.spec.shared_uid == pool.spec.shared_uid) {
                pool.contents = same.contents.clone();
            }
        }
    }

    pub(super) fn find<T>(&self, get: impl Fn(&Contents) -> Option<T>) -> Option<T> {
        self.pools.values().find_map(|pool| get(&pool.contents.lock()))
    }

    /// Whether any of its pools has the volume.
    pub fn has_volume(&self, uid: &str) -> bool {
        self.pools.values().any(|pool| pool.contents.lock().volumes.by_uid.contains_key(uid))
    }

    /// The volume with this uid.
    pub fn volume(&self, uid: &str) -> Option<Volume> {
        self.find(|contents| contents.volumes.by_uid.get(uid).cloned())
    }

    /// The snapshot part with this uid.
    pub fn snapshot(&self, uid: &str) -> Option<Volume> {
        self.find(|contents| contents.snapshots.by_uid.get(uid).cloned())
    }

    /// The image with this digest.
    pub fn image(&self, digest: &str) -> Option<Volume> {
        self.find(|contents| contents.images.get(digest).cloned())
    }

    /// All volumes in its pools, by uid.
    pub fn volumes(&self) -> BTreeMap<String, Volume> {
        self.pools.values().flat_map(|pool| pool.contents.lock().volumes.by_uid.clone()).collect()
    }

    /// All snapshot parts in its pools, by uid.
    pub fn snapshots(&self) -> BTreeMap<String, Volume> {
        self.pools.values().flat_map(|pool| pool.contents.lock().snapshots.by_uid.clone()).collect()
    }

    /// Changes a volume, if it exists.
    pub fn update_volume(&self, uid: &str, mut change: impl FnMut(&mut Volume)) {
        self.pools.values().for_each(|pool| pool.contents.lock().volumes.update(uid, &mut change));
    }

    /// Puts an image into each pool.
    pub fn add_image(&mut self, digest: &str, image: &Volume) {
        for pool in self.pools.values() {
            pool.contents.lock().images.insert(digest.into(), image.clone());
        }
    }

    /// Whether the node has the memory volume's saved guest, or has resumed it.
    pub fn has_saved_guest(&self, uid: &str) -> bool {
        self.volume(uid).is_some_and(|volume| volume.saved.is_some())
            || self.pools.values().any(|pool| pool.contents.lock().used_saves.contains(uid))
    }

    pub(crate) fn pool_used_bytes(&self, id: &str) -> u64 {
        let Some(pool) = self.pools.get(id) else { return 0 };
        let copies = self.missing.values().filter(|missing| missing.pool == id);
        let copied: u64 = copies.filter_map(|copy| Some(copy.progress?.done_bytes)).sum();
        let contents = pool.contents.lock();
        let stored = contents.volumes.allocated_bytes
            + contents.snapshots.allocated_bytes
            + contents.bases.allocated_bytes;
        (pool.spec.other_bytes + stored + copied).min(pool.spec.size_bytes)
    }

    fn fill_level(&self, pool: &Pool) -> FillLevel {
        let usage = PoolUsage {
            bytes: pool.spec.size_bytes,
            used_bytes: self.pool_used_bytes(&pool.spec.id),
            metadata_fraction: None,
            vg_metadata_fraction: None,
            chunk_bytes: None,
            sector_bytes: None,
            fault: None,
            degraded: None,
        };
        usage.level(FillThresholds::default())
    }

    pub(super) fn is_filling(&self, pool: &str) -> bool {
        self.pools.get(pool).is_some_and(|pool| self.fill_level(pool) != FillLevel::Fine)
    }

    /// Whether the agent stops its copies into this pool.
    pub(crate) fn is_full(&self, pool: &str) -> bool {
        self.pools.get(pool).is_some_and(|pool| self.fill_level(pool) == FillLevel::Full)
    }

    pub(super) fn report_pool(&self, pool: &Pool) -> ObservedPool {
        let (spec, used_bytes) = (&pool.spec, self.pool_used_bytes(&pool.spec.id));
        let state = spec.forced_state.unwrap_or_else(|| match self.fill_level(pool) {
            FillLevel::Fine => PoolState::Ready,
            FillLevel::Filling | FillLevel::Full => PoolState::Filling,
        });
        let state_reason = match state {
            PoolState::Ready => String::new(),
            _ => format!("{used_bytes} of {} bytes used", spec.size_bytes),
        };
        ObservedPool {
            encrypted: false,
            unavailable_bytes: spec.other_bytes,
            id: spec.id.clone(),
            kind: spec.kind.into(),
            state: state.into(),
            state_reason,
            size_bytes: spec.size_bytes,
            used_bytes,
            overcommit: spec.overcommit,
            shared_uid: spec.shared_uid.clone(),
            sector_bytes: 0,
            can_fence: spec.kind == PoolKind::Rbd,
        }
    }
}
