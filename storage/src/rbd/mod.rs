//! A namespace in a Ceph RBD pool, used through the kernel's client and Ceph's command-line tools.
//!
//! ```text
//! drover_volume_<volume>_<bytes>               mapped for VMMs; has an RBD snapshot for each snapshot
//! drover_snapshot_<volume>_<snapshot>_<bytes>  an empty clone of the RBD snapshot <snapshot>; or a
//!                                              copy from another pool, with the RBD snapshot "base"
//! drover_image_<image>_<bytes>                 with the RBD snapshot "base"
//! drover_parent_<random>                       a deleted volume that still has snapshots
//! drover_new_<token>_<node>                    drafts         ┐ removed by that node's clean_up,
//! drover_gone_<token>_<node>                   being deleted  ┘ unless its process works on them
//! ```
//!
//! The names are the only inventory, so a scan is one `rbd ls` however large the pool is. An object
//! is created under a draft name and renamed when it is complete.
//!
//! An RBD snapshot with a UUID as its name belongs to the clone whose name has that UUID as its
//! snapshot id or token, and is deleted with it. Other clones do not prevent deletion: Ceph keeps
//! the parent in its trash until the last clone is gone.
//!
//! `flock` on a device excludes only processes of the same node. The `clients` module keeps out the
//! other nodes.

mod check;
mod cli;
mod clients;
mod delete;
mod device;
mod draft;
mod in_use;
mod names;

use std::collections::BTreeMap;
use std::fmt;
use std::ops::Range;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

pub use check::{Finding, check};
use cli::{CephPool, Cli, is_errno};
use device::Device;
pub use device::unmap_all;
use draft::{CopiedSnapshot, Draft, Mapping, OpenDraft, TakenSnapshot};
use in_use::{BusyImages, VolumeLocks};
use names::{BASE, Listing, Name};
use parking_lot::Mutex;

use crate::lock::{LockKind, open_locked};
use crate::pool::{
    Contents, ImageClaim, ImageDraft, ImageId, ImageInfo, Pool, PoolSpec, PoolUsage, RbdSpec,
    SECTOR_BYTES, SnapshotBase, SnapshotCopy, SnapshotDraft, SnapshotId, SnapshotInfo,
    SnapshotSource, VolumeDraft, VolumeId, VolumeInfo, grows, holds_source, round_up, same_size,
};
use crate::reader::DiskReader;
use crate::{PoolError, Result, sparse};

/// RBD's object size, and the grain of the other pool kinds.
const GRAIN_BYTES: u64 = 4 << 20;
/// Scans reuse the usage for this long, because `ceph` costs three times as much to start as `rbd`.
const USAGE_AGE_MAX: Duration = Duration::from_secs(60);
/// The claim of a node that has died ends after this time. A longer import may be done twice.
const CLAIM_TIME: Duration = Duration::from_secs(300);

/// A [`Pool`] backed by an RBD namespace.
#[derive(Debug)]
pub(crate) struct RbdPool(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    spec: PoolSpec,
    cli: Cli,
    node: String,
    uid: String,
    pool_id: u64,
    /// From the latest listing. Saves a command when a domain starts.
    volume_names: Mutex<BTreeMap<VolumeId, Name>>,
    usage: Mutex<(Instant, PoolUsage)>,
    busy: BusyImages,
    locks: VolumeLocks,
}

/// The RBD snapshot that holds the content of an image or a snapshot.
#[derive(Debug)]
struct Origin {
    image: String,
    snapshot: String,
}

impl fmt::Display for Origin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}@{}", self.image, self.snapshot)
    }
}

/// Releases a claim on an image when it is dropped.
#[derive(Debug)]
struct ClaimedObject(Cli, String);

impl Drop for ClaimedObject {
    fn drop(&mut self) {
        // On failure, the lock expires.
        let _ = self.0.remove_object(&self.1);
    }
}

impl RbdPool {
    pub(crate) fn open(spec: &RbdSpec, node: &str) -> Result<Self> {
        let cli = Cli(spec.clone());
        list(&cli)?;
        let pool = cli.pool()?;
        Ok(Self(Arc::new(Inner {
            spec: PoolSpec::Rbd(spec.clone()),
            node: node.to_owned(),
            uid: device::pool_uid(&cli.fsid()?, &pool.id.to_string(), &spec.namespace),
            pool_id: pool.id,
            volume_names: Mutex::default(),
            usage: Mutex::new((Instant::now(), usage(&pool))),
            busy: BusyImages::default(),
            locks: VolumeLocks::default(),
            cli,
        })))
    }

    /// Creates a volume unless it exists. `source` finds the image or snapshot to clone, if any.
    fn create(
        &self,
        id: VolumeId,
        bytes: u64,
        source: impl FnOnce(&Listing) -> Result<Option<Name>>,
    ) -> Result<VolumeInfo> {
        let (bytes, listing) = (round_up(bytes, GRAIN_BYTES)?, self.0.list()?);
        if let Some(have) = self.0.volume(&listing, id)? {
            return same_size(have, bytes);
        }
        let draft = match source(&listing)? {
            Some(source) => Draft::clone_of(&self.0, &source, bytes)?,
            None => Draft::blank(&self.0, bytes)?,
        };
        draft.publish_volume(id, bytes)
    }

    fn open_reader(&self, name: &Name) -> Result<DiskReader> {
        let (file, path, mapping) = Mapping::open(&self.0, name, LockKind::Shared)?;
        Ok(DiskReader::new(file, path, name.bytes()).with_mapping(mapping))
    }

    fn ranges(
        &self,
        from: Option<&str>,
        to: impl fmt::Display,
        bytes: u64,
    ) -> Result<Option<Vec<Range<u64>>>> {
        Ok(self.0.cli.diff(from, to)?.map(|ranges| sparse::normalize(ranges, bytes)))
    }
}

fn list(cli: &Cli) -> Result<Listing> {
    cli.list().map_err(|error| {
        let reason = format!("{error}; {}", check::remedy(cli, &error));
        PoolError::Unusable { pool: cli.0.to_string(), reason }
    })
}

fn usage(pool: &CephPool) -> PoolUsage {
    PoolUsage {
        bytes: pool.stats.capacity(),
        used_bytes: pool.stats.stored,
        metadata_fraction: None,
        vg_metadata_fraction: None,
        chunk_bytes: None,
        sector_bytes: Some(SECTOR_BYTES as u32),
        fault: None,
        degraded: None,
    }
}

// Allocated sizes are unknown: without an object map, `rbd du` would ask for every object.
fn snapshot_info(volume: VolumeId, id: SnapshotId, bytes: u64) -> SnapshotInfo {
    SnapshotInfo { volume, id, bytes, allocated_bytes: None }
}

fn image_info(id: ImageId, bytes: u64) -> ImageInfo {
    ImageInfo { id, bytes, allocated_bytes: None }
}

impl Inner {
    fn not_found(&self, what: String) -> PoolError {
        PoolError::NotFound { what, pool: self.spec.to_string() }
    }

    fn list(&self) -> Result<Listing> {
        let listing = list(&self.cli)?;
        let volumes = listing.names.iter().filter_map(|name| Some((name.volume()?, name.clone())));
        *self.volume_names.lock() = volumes.collect();
        Ok(listing)
    }

    /// Runs `work` with a volume's name, and again if another node has changed it. Only a listing
    /// shows that a volume is missing: the tools report a missing keyring with the same status.
    fn with_volume<T>(&self, id: VolumeId, work: impl Fn(&Name) -> Result<T>) -> Result<T> {
        let known = self.volume_names.lock().get(&id).cloned();
        let failure = match known.as_ref().map(&work) {
            Some(Err(error)) if is_errno(&error, libc::ENOENT) => Some(error),
            Some(result) => return result,
            None => None,
        };
        let name = self.require_volume(&self.list()?, id)?;
        match failure {
            Some(error) if known.as_ref() == Some(&name) => Err(error),
            _ => work(&name),
        }
    }

    fn require_volume(&self, listing: &Listing, id: VolumeId) -> Result<Name> {
        listing.volume(id).cloned().ok_or_else(|| self.not_found(format!("volume {id}")))
    }

    fn require_snapshot(
        &self,
        listing: &Listing,
        volume: VolumeId,
        id: SnapshotId,
    ) -> Result<Name> {
        let found = listing.snapshot(volume, id).cloned();
        found.ok_or_else(|| self.not_found(format!("snapshot {id} of volume {volume}")))
    }

    fn require_image(&self, listing: &Listing, id: ImageId) -> Result<Name> {
        listing.image(id).cloned().ok_or_else(|| self.not_found(format!("image {id}")))
    }

    fn volume(&self, listing: &Listing, id: VolumeId) -> Result<Option<VolumeInfo>> {
        let devices = self.devices()?;
        Ok(listing.volume(id).map(|name| self.volume_info(id, name.bytes(), &devices)))
    }

    fn volume_info(&self, id: VolumeId, bytes: u64, devices: &[Device]) -> VolumeInfo {
        let path = device::link(&self.uid, id);
        let active = devices.iter().any(|device| device.name.volume() == Some(id)) && path.exists();
        VolumeInfo { id, bytes, allocated_bytes: None, path, active }
    }

    /// This pool's devices on this node.
    fn devices(&self) -> Result<Vec<Device>> {
        let mut devices = device::all()?;
        devices.retain(|device| device.pool_uid == self.uid);
        Ok(devices)
    }

    fn map(&self, name: &Name) -> Result<Device> {
        match Device::read(self.cli.map(name)?)? {
            Some(device) if device.pool_uid == self.uid && device.name == *name => Ok(device),
            _ => Err(self.replaced()),
        }
    }

    fn replaced(&self) -> PoolError {
        let reason = format!(
            "it is no longer the Ceph cluster and pool {}: check ceph.conf, and restart the agent",
            self.uid
        );
        PoolError::Unusable { pool: self.spec.to_string(), reason }
    }

    fn origin(&self, name: &Name) -> Result<Origin> {
        if let Name::Snapshot { id, .. } = name
            && let Some(parent) = self.cli.details(name)?.parent
            && parent.snapshot == id.to_string()
        {
            return Ok(Origin { image: parent.image, snapshot: parent.snapshot });
        }
        Ok(Origin { image: name.to_string(), snapshot: BASE.into() })
    }
}

impl Pool for RbdPool {
    fn spec(&self) -> &PoolSpec {
        &self.0.spec
    }

    fn grain_bytes(&self) -> u64 {
        GRAIN_BYTES
    }

    fn has_live_snapshots(&self) -> bool {
        true
    }

    fn create_volume(&self, id: VolumeId, bytes: u64) -> Result<VolumeInfo> {
        self.create(id, bytes, |_| Ok(None))
    }

    fn clone_image(&self, id: VolumeId, image: ImageId, bytes: u64) -> Result<VolumeInfo> {
        let bytes = round_up(bytes, GRAIN_BYTES)?;
        self.create(id, bytes, |listing| {
            let source = self.0.require_image(listing, image)?;
            holds_source(bytes, source.bytes(), &format!("image {image}")).map(|()| Some(source))
        })
    }

    fn clone_snapshot(
        &self,
        id: VolumeId,
        volume: VolumeId,
        snapshot: SnapshotId,
        bytes: u64,
    ) -> Result<VolumeInfo> {
        let bytes = round_up(bytes, GRAIN_BYTES)?;
        self.create(id, bytes, |listing| {
            let source = self.0.require_snapshot(listing, volume, snapshot)?;
            holds_source(bytes, source.bytes(), &format!("snapshot {snapshot}"))
                .map(|()| Some(source))
        })
    }

    fn draft_volume(&self, bytes: u64) -> Result<Box<dyn VolumeDraft>> {
        let bytes = round_up(bytes, GRAIN_BYTES)?;
        Ok(Box::new(Draft::blank(&self.0, bytes)?.open(bytes)?))
    }

    fn volume(&self, id: VolumeId) -> Result<Option<VolumeInfo>> {
        self.0.volume(&self.0.list()?, id)
    }

    fn grow_volume(&self, id: VolumeId, bytes: u64) -> Result<VolumeInfo> {
        let bytes = round_up(bytes, GRAIN_BYTES)?;
        let (name, devices) = (self.0.require_volume(&self.0.list()?, id)?, self.0.devices()?);
        if grows(&self.0.volume_info(id, name.bytes(), &devices), bytes)? {
            // After a crash between these steps, the image is larger than its name says.
            if self.0.cli.details(&name)?.size < bytes {
                self.0.cli.grow(&name, bytes)?;
            }
            let grown = Name::Volume { id, bytes };
            self.0.cli.rename(&name, &grown)?;
            self.0.volume_names.lock().insert(id, grown);
        }
        Ok(self.0.volume_info(id, bytes, &devices))
    }

    fn delete_volume(&self, id: VolumeId) -> Result<()> {
        self.0.deactivate(id)?;
        let _lock = self.0.locks.take(id)?;
        let Some(name) = self.0.list()?.volume(id).cloned() else { return Ok(()) };
        if self.mapped_volumes()?.contains(&id) {
            return Err(PoolError::Busy { what: format!("volume {id}") });
        }
        self.0.revoke_all(id)?;
        self.0.delete(&name)
    }

    fn activate(&self, id: VolumeId) -> Result<PathBuf> {
        self.0.activate(id, false)
    }

    fn activate_exclusive(&self, id: VolumeId) -> Result<PathBuf> {
        self.0.activate(id, true)
    }

    fn mapped_volumes(&self) -> Result<Vec<VolumeId>> {
        let mut ids: Vec<_> =
            self.0.devices()?.iter().filter_map(|device| device.name.volume()).collect();
        ids.sort();
        ids.dedup();
        Ok(ids)
    }

    fn can_fence(&self) -> bool {
        true
    }

    fn fence(&self, volume: VolumeId, node: &str) -> Result<()> {
        self.0.fence(volume, node)
    }

    fn allocated_ranges(&self, id: VolumeId) -> Result<Option<Vec<Range<u64>>>> {
        // Writes that are still in the page cache have allocated nothing.
        let path = device::link(&self.0.uid, id);
        let synced = std::fs::File::open(&path).and_then(|file| file.sync_data());
        synced.map_err(PoolError::io("sync", &path))?;
        self.0.with_volume(id, |name| self.ranges(None, name, name.bytes()))
    }

    fn deactivate(&self, id: VolumeId) -> Result<()> {
        self.0.deactivate(id)
    }

    /// The volume stays active afterwards.
    fn open_volume(&self, id: VolumeId) -> Result<DiskReader> {
        let (path, what) = (self.activate_exclusive(id)?, format!("volume {id}"));
        let file = open_locked(&path, false, LockKind::Shared, &what)?;
        let file = file.ok_or(PoolError::Busy { what })?;
        let bytes = rustix::fs::seek(&file, rustix::fs::SeekFrom::End(0));
        let bytes = bytes.map_err(|error| PoolError::io("measure", &path)(error.into()))?;
        Ok(DiskReader::new(file, path, bytes))
    }

    fn prepare_snapshot(&self, id: VolumeId) -> Result<SnapshotSource> {
        let listing = self.0.list()?;
        let name = self.0.require_volume(&listing, id)?;
        self.0.prune_volume(&listing, id)?;
        SnapshotSource::synced(self.0.volume_info(id, name.bytes(), &self.0.devices()?))
    }

    fn draft_snapshot(
        &self,
        source: &SnapshotSource,
        id: SnapshotId,
        cancel: &AtomicBool,
    ) -> Result<Box<dyn SnapshotDraft>> {
        // Ceph does not see this node's page cache.
        source.sync()?;
        if cancel.load(Ordering::Relaxed) {
            return Err(PoolError::Cancelled);
        }
        Ok(Box::new(TakenSnapshot::take(&self.0, source.volume, id)?))
    }

    fn open_snapshot(&self, volume: VolumeId, id: SnapshotId) -> Result<DiskReader> {
        self.open_reader(&self.0.require_snapshot(&self.0.list()?, volume, id)?)
    }

    fn snapshot_ranges(&self, volume: VolumeId, id: SnapshotId) -> Result<Option<Vec<Range<u64>>>> {
        let name = self.0.require_snapshot(&self.0.list()?, volume, id)?;
        self.ranges(None, self.0.origin(&name)?, name.bytes())
    }

    fn changed_ranges(
        &self,
        volume: VolumeId,
        from: SnapshotId,
        to: SnapshotId,
    ) -> Result<Option<Vec<Range<u64>>>> {
        let listing = self.0.list()?;
        let name = self.0.require_snapshot(&listing, volume, to)?;
        let Some(from) = listing.snapshot(volume, from) else { return Ok(None) };
        let (from, to) = (self.0.origin(from)?, self.0.origin(&name)?);
        if from.image != to.image {
            return Ok(None);
        }
        match self.ranges(Some(&from.snapshot), to, name.bytes()) {
            // `from` is the newer one.
            Err(error) if is_errno(&error, libc::EINVAL) => Ok(None),
            other => other,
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
            SnapshotBase::Volume(of) => Some(self.0.require_volume(&self.0.list()?, of)?),
            SnapshotBase::Snapshot(of, base) => {
                Some(self.0.require_snapshot(&self.0.list()?, of, base)?)
            }
        };
        let (draft, inherited) = match &base {
            None => (Draft::blank(&self.0, bytes)?, Vec::new()),
            Some(base) => {
                let draft = Draft::clone_of(&self.0, base, bytes)?;
                // Shrinking a clone also ends its overlap with the parent there.
                let inherited = self.ranges(None, draft.name(), bytes)?;
                (draft, inherited.unwrap_or_else(|| sparse::everything(bytes)))
            }
        };
        let OpenDraft { file, path, mapping, draft, .. } = draft.open(bytes)?;
        let must_shrink = base.is_some_and(|base| base.bytes() > bytes);
        let info = snapshot_info(volume, id, bytes);
        let draft = Box::new(CopiedSnapshot { mapping, draft, info, must_shrink });
        Ok(SnapshotCopy { file, path, inherited, draft })
    }

    fn delete_snapshot(&self, volume: VolumeId, id: SnapshotId) -> Result<()> {
        let listing = self.0.list()?;
        match listing.snapshot(volume, id) {
            Some(name) => self.0.delete_unread(name, format!("snapshot {id}")),
            None => self.0.prune_volume(&listing, volume),
        }
    }

    fn image(&self, id: ImageId) -> Result<Option<ImageInfo>> {
        Ok(self.0.list()?.image(id).map(|name| image_info(id, name.bytes())))
    }

    fn open_image(&self, id: ImageId) -> Result<DiskReader> {
        self.open_reader(&self.0.require_image(&self.0.list()?, id)?)
    }

    fn delete_image(&self, id: ImageId) -> Result<()> {
        let listing = self.0.list()?;
        listing.image(id).map_or(Ok(()), |name| self.0.delete_unread(name, format!("image {id}")))
    }

    fn draft_image(&self, bytes: u64) -> Result<Box<dyn ImageDraft>> {
        Ok(Box::new(Draft::blank(&self.0, round_up(bytes, SECTOR_BYTES)?)?.open(bytes)?))
    }

    fn shared_uid(&self) -> Option<&str> {
        Some(&self.0.uid)
    }

    fn claim_image(&self, id: ImageId) -> Result<ImageClaim> {
        let object = format!("drover_claim_{id}");
        if !self.0.cli.lock_object(&object, CLAIM_TIME)? {
            return Err(PoolError::Claimed { image: id.to_string() });
        }
        Ok(ImageClaim::new(ClaimedObject(self.0.cli.clone(), object)))
    }

    fn usage(&self) -> Result<PoolUsage> {
        let pool = self.0.cli.pool()?;
        if pool.id != self.0.pool_id {
            return Err(self.0.replaced());
        }
        let usage = usage(&pool);
        *self.0.usage.lock() = (Instant::now(), usage.clone());
        Ok(usage)
    }

    fn list(&self) -> Result<Contents> {
        let (Listing { names, unrecognized }, devices) = (self.0.list()?, self.0.devices()?);
        let mut all = Contents { unrecognized, ..Contents::default() };
        for name in names {
            match name {
                Name::Volume { id, bytes } => {
                    all.volumes.push(self.0.volume_info(id, bytes, &devices))
                }
                Name::Snapshot { volume, id, bytes } => {
                    all.snapshots.push(snapshot_info(volume, id, bytes))
                }
                Name::Image { id, bytes } => all.images.push(image_info(id, bytes)),
                _ if name.is_leftover_of(&self.0.node) => all.leftovers.push(name.to_string()),
                Name::New { .. } | Name::Gone { .. } | Name::Parent { .. } => {}
            }
        }
        Ok(all)
    }

    fn scan(&self) -> Result<(Contents, PoolUsage)> {
        let contents = self.list()?;
        let (time, known) = self.0.usage.lock().clone();
        let usage = if time.elapsed() < USAGE_AGE_MAX { known } else { self.usage()? };
        // Ceph has no usage by namespace, so this is a lower limit.
        let foreign_bytes = usage.used_bytes.saturating_sub(contents.data_bytes());
        Ok((Contents { foreign_bytes, ..contents }, usage))
    }

    fn clean_up(&self) -> Result<Vec<String>> {
        self.0.clean_up()
    }
}
