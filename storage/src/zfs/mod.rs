//! Sparse zvols in a ZFS dataset, managed through the `zfs` command.
//!
//! ```text
//! drover_volume_<volume>               opened by VMMs as /dev/zvol/POOL/DATASET/drover_volume_…
//! drover_volume_<volume>.base          an earlier copy, from which a migration starts
//! drover_snapshot_<volume>_<snapshot>  a read-only clone
//! drover_image_<image>                 read-only; has the property drover:bytes
//! drover_new_<random>                  a draft
//! drover_replica_…                     see the `replica` module
//! …@drover_base_<random>               a base: the origin of one clone, destroyed with it
//! ```
//!
//! A snapshot is a zvol of its own because it must outlive its volume, and can arrive from another
//! node in any order. ZFS is the only inventory. An object that needs several commands is created as
//! a draft, and renamed when it is complete. Volumes are always active.

pub mod arc;
mod cli;
mod delete;
mod device;
mod draft;
pub mod health;
mod names;
mod ranges;
pub mod replica;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::ops::Range;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use cli::Dataset;
use draft::{Draft, OpenDraft, ZfsSnapshotDraft};
use names::Kind;
use parking_lot::Mutex;

use crate::lock::LockKind;
use crate::pool::{
    Contents, ImageDraft, ImageId, ImageInfo, Pool, PoolSpec, PoolUsage, SECTOR_BYTES,
    SnapshotBase, SnapshotCopy, SnapshotDraft, SnapshotId, SnapshotInfo, SnapshotSource,
    VolumeDraft, VolumeId, VolumeInfo, grows, holds_source, round_up, same_size,
};
use crate::reader::DiskReader;
use crate::{PoolError, Result, sparse};

/// Read by zfs-auto-snapshot and similar tools.
const AUTO_SNAPSHOT: &str = "com.sun:auto-snapshot";
/// The `volblocksize` of new zvols. `docs/zfs.md` has the measurements.
const BLOCK_BYTES: u64 = 16 << 10;
const GRAIN_BYTES: u64 = 1 << 20;
/// Reading all of a smaller volume takes only seconds.
const RANGES_VOLUME_BYTES_MIN: u64 = 4 << 30;

/// A [`Pool`] backed by a ZFS dataset.
#[derive(Debug, Clone)]
pub struct ZfsPool {
    spec: PoolSpec,
    dataset: String,
    /// The names of the drafts that this process is working on.
    drafts: Arc<Mutex<BTreeSet<String>>>,
    tree: Arc<Mutex<()>>,
    /// As of the last scan.
    is_encrypted: Arc<AtomicBool>,
}

impl ZfsPool {
    /// Opens a dataset, hides its zvols' partitions from the host, and limits the ARC.
    pub(crate) fn open(dataset: &str) -> Result<Self> {
        let pool = Self::new(dataset);
        let properties =
            match pool.zfs(&["list", "-H", "-o", "type,readonly,sync,volmode", dataset]) {
                Err(PoolError::NotFound { .. }) => {
                    let create = format!("zfs create -p -o mountpoint=none {dataset}");
                    return Err(pool.unusable(format!("the dataset does not exist; run: {create}")));
                }
                other => other?,
            };
        let problem = match properties.split_whitespace().collect::<Vec<_>>()[..] {
            ["volume", ..] => "the dataset is a zvol; use a filesystem dataset".into(),
            [_, "on", ..] => {
                format!("the dataset is read-only; run: zfs set readonly=off {dataset}")
            }
            [_, _, "disabled", _] => format!(
                "the dataset ignores flushes, so a power failure would lose guests' data; run: zfs \
                 set sync=standard {dataset}"
            ),
            [.., "dev"] => return pool.prepare(),
            // The change would also remove the partitions of other programs' zvols.
            _ if !pool.list()?.unrecognized.is_empty() => format!(
                "the dataset contains other datasets; create an empty one, such as {dataset}/drover"
            ),
            _ => {
                pool.zfs(&["set", "volmode=dev", "snapdev=hidden", dataset])?;
                return pool.prepare();
            }
        };
        Err(pool.unusable(problem))
    }

    /// The dataset's GUID. A copy that `zfs receive` has made has another.
    pub(crate) fn guid(dataset: &str) -> Result<String> {
        Ok(Self::new(dataset).zfs(&["list", "-Hp", "-o", "guid", dataset])?.trim().to_owned())
    }

    /// Foreign snapshots keep a volume from being deleted, so the usual snapshot tools are told to skip
    /// a dataset that holds nothing else.
    fn prepare(self) -> Result<Self> {
        let value = self.zfs(&["list", "-H", "-o", AUTO_SNAPSHOT, &self.dataset])?;
        if value.trim() != "false" && self.list()?.unrecognized.is_empty() {
            self.zfs(&["set", &format!("{AUTO_SNAPSHOT}=false"), &self.dataset])?;
        }
        arc::apply_limit().map(|()| self)
    }

    /// Whether the dataset has ZFS's native encryption.
    pub fn is_encrypted(&self) -> bool {
        self.is_encrypted.load(Ordering::Relaxed)
    }

    fn new(dataset: &str) -> Self {
        let spec = PoolSpec::Zfs { dataset: dataset.into() };
        Self {
            spec,
            dataset: dataset.into(),
            drafts: Arc::default(),
            tree: Arc::default(),
            is_encrypted: Arc::default(),
        }
    }

    fn unusable(&self, reason: String) -> PoolError {
        PoolError::Unusable { pool: self.spec.to_string(), reason }
    }

    fn not_found(&self, what: String) -> PoolError {
        PoolError::NotFound { what, pool: self.spec.to_string() }
    }

    fn require_volume(&self, id: VolumeId) -> Result<Dataset> {
        self.find(&names::volume(id))?.ok_or_else(|| self.not_found(format!("volume {id}")))
    }

    fn require_snapshot(&self, volume: VolumeId, id: SnapshotId) -> Result<Dataset> {
        let found = self.find(&names::snapshot(volume, id))?;
        found.ok_or_else(|| self.not_found(format!("snapshot {id} of volume {volume}")))
    }

    fn require_image(&self, id: ImageId) -> Result<Dataset> {
        self.find(&names::image(id))?.ok_or_else(|| self.not_found(format!("image {id}")))
    }

    fn volume_info(&self, id: VolumeId, zvol: &Dataset) -> VolumeInfo {
        let (allocated_bytes, path) = (Some(zvol.referenced_bytes), self.device(&zvol.name));
        VolumeInfo { id, bytes: zvol.bytes, allocated_bytes, path, active: true }
    }

    fn reader(&self, zvol: &Dataset, what: &str) -> Result<DiskReader> {
        let file = self.open_device(&zvol.name, LockKind::Shared, what)?;
        Ok(DiskReader::new(file, self.device(&zvol.name), zvol.image_bytes.unwrap_or(zvol.bytes)))
    }

    /// Creates a volume from an image or a snapshot, unless the volume exists.
    fn clone_zvol(&self, id: VolumeId, source: &str, what: &str, bytes: u64) -> Result<VolumeInfo> {
        let bytes = round_up(bytes, GRAIN_BYTES)?;
        if let Some(have) = self.volume(id)? {
            return same_size(have, bytes);
        }
        let source = self.find(source)?.ok_or_else(|| self.not_found(what.into()))?;
        holds_source(bytes, source.bytes, what)?;
        Draft::clone_of(self, &source, bytes)?.publish_volume(id, bytes)
    }

    fn contents(&self, mut all: Vec<Dataset>) -> Contents {
        all.sort_by(|a, b| a.name.cmp(&b.name));
        let mut contents = Contents { leftovers: delete::leftovers(&all), ..Contents::default() };
        for zvol in &all {
            match names::kind(&zvol.name) {
                Kind::Volume(id) => contents.volumes.push(self.volume_info(id, zvol)),
                Kind::Snapshot(volume, id) => {
                    contents.snapshots.push(snapshot_info(volume, id, zvol))
                }
                Kind::Image(id) => contents.images.push(image_info(id, zvol)),
                Kind::Unrecognized => contents.unrecognized.push(zvol.name.clone()),
                Kind::Draft | Kind::Base | Kind::Unlisted => {}
            }
        }
        contents
    }

    fn usage_of(&self, root: Option<&Dataset>) -> Result<PoolUsage> {
        let root = root.ok_or_else(|| self.unusable("the dataset no longer exists".into()))?;
        self.is_encrypted.store(root.has_key.is_some(), Ordering::Relaxed);
        // ZFS lists the zvols of a locked dataset, but creates no devices for them.
        if root.has_key == Some(false) {
            let command = format!("zfs load-key -r {}", self.zpool());
            return Err(self.unusable(format!("the dataset's key is not loaded; run: {command}")));
        }
        let degraded = self.state().filter(|state| state == "DEGRADED");
        Ok(PoolUsage {
            bytes: root.used_bytes + root.available_bytes,
            used_bytes: root.used_bytes,
            metadata_fraction: None,
            vg_metadata_fraction: None,
            chunk_bytes: None,
            sector_bytes: Some(SECTOR_BYTES as u32),
            fault: None,
            degraded: degraded.map(|_| {
                format!("zpool {} is degraded: a disk has failed or is offline", self.zpool())
            }),
        })
    }
}

/// The space of other programs' datasets and ZFS snapshots in the pool's dataset. Data elsewhere in
/// the zpool is not part of the pool's size.
fn foreign_bytes(all: &[Dataset]) -> u64 {
    let is_foreign = |dataset: &&Dataset| match dataset.name.split_once('@') {
        // A dataset's `used` includes its children and their snapshots.
        _ if dataset.name.contains('/') => false,
        None => names::kind(&dataset.name) == Kind::Unrecognized,
        Some((of, label)) => names::kind(of) != Kind::Unrecognized && !label.starts_with("drover_"),
    };
    all.iter().filter(is_foreign).map(|dataset| dataset.used_bytes).sum()
}

fn snapshot_info(volume: VolumeId, id: SnapshotId, zvol: &Dataset) -> SnapshotInfo {
    SnapshotInfo { volume, id, bytes: zvol.bytes, allocated_bytes: Some(zvol.referenced_bytes) }
}

fn image_info(id: ImageId, zvol: &Dataset) -> ImageInfo {
    let bytes = zvol.image_bytes.unwrap_or(zvol.bytes);
    ImageInfo { id, bytes, allocated_bytes: Some(zvol.referenced_bytes) }
}

impl Pool for ZfsPool {
    fn spec(&self) -> &PoolSpec {
        &self.spec
    }

    fn as_zfs(&self) -> Option<&ZfsPool> {
        Some(self)
    }

    fn grain_bytes(&self) -> u64 {
        GRAIN_BYTES
    }

    fn has_live_snapshots(&self) -> bool {
        true
    }

    fn create_volume(&self, id: VolumeId, bytes: u64) -> Result<VolumeInfo> {
        let (name, bytes) = (names::volume(id), round_up(bytes, GRAIN_BYTES)?);
        let created = self.create(&name, bytes, &[]);
        let Some(have) = self.volume(id)? else {
            return created.and_then(|()| Err(self.not_found(format!("volume {id}"))));
        };
        self.settle(&name)?;
        same_size(have, bytes)
    }

    fn clone_image(&self, id: VolumeId, image: ImageId, bytes: u64) -> Result<VolumeInfo> {
        self.clone_zvol(id, &names::image(image), &format!("image {image}"), bytes)
    }

    fn clone_snapshot(
        &self,
        id: VolumeId,
        volume: VolumeId,
        snapshot: SnapshotId,
        bytes: u64,
    ) -> Result<VolumeInfo> {
        let what = format!("snapshot {snapshot} of volume {volume}");
        self.clone_zvol(id, &names::snapshot(volume, snapshot), &what, bytes)
    }

    fn draft_volume(&self, bytes: u64) -> Result<Box<dyn VolumeDraft>> {
        let bytes = round_up(bytes, GRAIN_BYTES)?;
        Ok(Box::new(Draft::blank(self, bytes, &[])?.open(bytes)?))
    }

    fn volume(&self, id: VolumeId) -> Result<Option<VolumeInfo>> {
        Ok(self.find(&names::volume(id))?.map(|zvol| self.volume_info(id, &zvol)))
    }

    fn grow_volume(&self, id: VolumeId, bytes: u64) -> Result<VolumeInfo> {
        let bytes = round_up(bytes, GRAIN_BYTES)?;
        let have = self.volume_info(id, &self.require_volume(id)?);
        if grows(&have, bytes)? {
            self.resize(&names::volume(id), bytes)?;
        }
        Ok(VolumeInfo { bytes, ..have })
    }

    fn delete_volume(&self, id: VolumeId) -> Result<()> {
        self.remove(&names::volume(id), &format!("volume {id}"))
    }

    fn rename_volume(&self, from: VolumeId, to: VolumeId) -> Result<VolumeInfo> {
        self.deactivate(from)?;
        self.rename(&names::volume(from), &names::volume(to))?;
        self.settle(&names::volume(to))?;
        Ok(self.volume_info(to, &self.require_volume(to)?))
    }

    fn activate(&self, id: VolumeId) -> Result<PathBuf> {
        self.require_device(&names::volume(id), &format!("volume {id}"))
    }

    fn allocated_ranges(&self, id: VolumeId) -> Result<Option<Vec<Range<u64>>>> {
        let zvol = self.require_volume(id)?;
        if zvol.bytes < RANGES_VOLUME_BYTES_MIN { Ok(None) } else { self.data_ranges(&zvol) }
    }

    fn deactivate(&self, id: VolumeId) -> Result<()> {
        self.check_unused(&names::volume(id), &format!("volume {id}"))
    }

    fn open_volume(&self, id: VolumeId) -> Result<DiskReader> {
        self.reader(&self.require_volume(id)?, &format!("volume {id}"))
    }

    fn draft_snapshot(
        &self,
        source: &SnapshotSource,
        id: SnapshotId,
        cancel: &AtomicBool,
    ) -> Result<Box<dyn SnapshotDraft>> {
        let volume = source.volume;
        self.sync(&names::volume(volume))?;
        if cancel.load(Ordering::Relaxed) {
            return Err(PoolError::Cancelled);
        }
        let draft = Draft::base(self, names::random_base_of(volume, id))?;
        Ok(Box::new(ZfsSnapshotDraft { draft, volume, id }))
    }

    fn open_snapshot(&self, volume: VolumeId, id: SnapshotId) -> Result<DiskReader> {
        self.reader(&self.require_snapshot(volume, id)?, &format!("snapshot {id}"))
    }

    fn snapshot_ranges(&self, volume: VolumeId, id: SnapshotId) -> Result<Option<Vec<Range<u64>>>> {
        self.data_ranges(&self.require_snapshot(volume, id)?)
    }

    fn changed_ranges(
        &self,
        volume: VolumeId,
        from: SnapshotId,
        to: SnapshotId,
    ) -> Result<Option<Vec<Range<u64>>>> {
        // A snapshot that was copied from another node differs from its origin.
        let base = |zvol: Dataset, id| zvol.origin.filter(|origin| names::is_base_of(origin, id));
        let new = self.require_snapshot(volume, to)?;
        let (old, bytes) = (self.find(&names::snapshot(volume, from))?, new.bytes);
        match (old.and_then(|old| base(old, from)), base(new, to)) {
            (Some(from), Some(to)) => self.stream_ranges(Some(&from), &to, bytes),
            _ => Ok(None),
        }
    }

    fn draft_snapshot_copy(
        &self,
        base: SnapshotBase,
        volume: VolumeId,
        id: SnapshotId,
        bytes: u64,
    ) -> Result<SnapshotCopy> {
        let bytes = round_up(bytes, GRAIN_BYTES)?;
        let base = match base {
            SnapshotBase::Blank => None,
            SnapshotBase::Volume(of) => Some(self.require_volume(of)?),
            SnapshotBase::Snapshot(of, base) => Some(self.require_snapshot(of, base)?),
        };
        let (draft, inherited) = match base {
            None => (Draft::blank(self, bytes, &[])?, Vec::new()),
            Some(base) => {
                let draft = Draft::clone_of(self, &base, bytes)?;
                let ranges =
                    self.data_ranges(&Dataset { name: draft.name.clone(), bytes, ..base })?;
                (draft, ranges.unwrap_or_else(|| sparse::everything(bytes)))
            }
        };
        let OpenDraft { file, path, draft, .. } = draft.open(bytes)?;
        let draft = Box::new(ZfsSnapshotDraft { draft, volume, id });
        Ok(SnapshotCopy { file, path, inherited, draft })
    }

    fn delete_snapshot(&self, volume: VolumeId, id: SnapshotId) -> Result<()> {
        self.remove(&names::snapshot(volume, id), &format!("snapshot {id}"))
    }

    fn image(&self, id: ImageId) -> Result<Option<ImageInfo>> {
        Ok(self.find(&names::image(id))?.map(|zvol| image_info(id, &zvol)))
    }

    fn open_image(&self, id: ImageId) -> Result<DiskReader> {
        self.reader(&self.require_image(id)?, &format!("image {id}"))
    }

    fn delete_image(&self, id: ImageId) -> Result<()> {
        self.remove(&names::image(id), &format!("image {id}"))
    }

    fn draft_image(&self, bytes: u64) -> Result<Box<dyn ImageDraft>> {
        let (rounded, size) =
            (round_up(bytes, GRAIN_BYTES)?, format!("{}={bytes}", cli::IMAGE_BYTES));
        Ok(Box::new(Draft::blank(self, rounded, &["-o", &size])?.open(rounded)?))
    }

    fn usage(&self) -> Result<PoolUsage> {
        self.usage_of(self.find("")?.as_ref())
    }

    fn list(&self) -> Result<Contents> {
        Ok(self.contents(self.report()?))
    }

    fn scan(&self) -> Result<(Contents, PoolUsage)> {
        let all = self.report()?;
        let usage = self.usage_of(all.iter().find(|dataset| dataset.name.is_empty()))?;
        let (foreign_bytes, medium) =
            (foreign_bytes(&all), Some(format!("zpool {}", self.zpool())));
        Ok((Contents { foreign_bytes, medium, ..self.contents(all) }, usage))
    }

    fn clean_up(&self) -> Result<Vec<String>> {
        let mut names = delete::leftovers(&self.report()?);
        names.retain(|name| !self.drafts.lock().contains(name));
        // One failure does not keep the others' space allocated.
        let results: Vec<_> = names.iter().map(|name| self.remove_leftover(name)).collect();
        results.into_iter().collect::<Result<()>>().map(|()| names)
    }
}
