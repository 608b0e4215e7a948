//! An LVM thin pool, managed through the `lvm` command and its JSON reports.
//!
//! ```text
//! drover_volume_<volume>        opened by VMMs as /dev/VG/drover_volume_…
//! drover_volume_<volume>.base   a base for migrations
//! drover_snapshot_<snapshot>    tagged drover.volume=<volume>
//! drover_image_<image>          read-only; tagged drover.bytes=<size>
//! drover_new_<random>           drafts           ┐ removed by clean_up, unless this
//! drover_gone_<random>          being deleted    ┘ process works on them
//! ```
//!
//! All of them have the tag `drover`; a logical volume without it is never modified. LVM's metadata
//! is the only inventory. Each command updates it atomically. An object that needs several commands
//! is created under a draft name and renamed when it is complete.
//!
//! Volumes are not activated when the node boots (`--setactivationskip y`): the agent decides which
//! domains run on it.
//!
//! A full thin pool fails writes immediately (`errorwhenfull`, set when the pool is opened). By
//! default LVM queues them for a minute, which blocks every VMM that syncs or pauses. The metadata
//! is checked and repaired before activation (`CHECK`): a power failure can leak blocks, and with
//! Debian's configuration LVM would then refuse to activate the pool.

mod command;
mod delete;
mod draft;
pub(crate) mod filter;
mod mapping;
mod names;
mod report;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use command::lvm;
use draft::{DraftVolume, LvmDraft, LvmSnapshotDraft};
use mapping::PoolDevices;
use names::{Kind, kind};
use parking_lot::{Mutex, MutexGuard};
use report::Lv;

use crate::lock::{LockKind, open_locked};
use crate::pool::{
    Contents, ImageDraft, ImageId, ImageInfo, Pool, PoolSpec, PoolUsage, SnapshotBase,
    SnapshotCopy, SnapshotDraft, SnapshotId, SnapshotInfo, SnapshotSource, VolumeDraft, VolumeId,
    VolumeInfo, grows, holds_source, round_up, same_size,
};
use crate::reader::DiskReader;
use crate::{PoolError, Result, sparse};

/// Arguments for every new logical volume: add the tag and skip activation at boot.
const NEW_ARGS: [&str; 6] =
    ["--quiet", "--yes", "--setactivationskip", "y", "--addtag", names::TAG];

/// The required behaviour of a full thin pool, as LVM reports it. The alternative is "queue".
const ERROR_WHEN_FULL: &str = "error";

/// Options for the metadata check before activation. A power failure leaks blocks, and a disk
/// failure sets the needs-check flag; either would block activation until a manual repair.
/// `--auto-repair` fixes both, but does not repair corruption.
const CHECK: &str = r#"global/thin_check_options=["-q","--auto-repair"]"#;

/// A [`Pool`] backed by an LVM thin pool.
#[derive(Debug)]
pub(crate) struct LvmPool(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    spec: PoolSpec,
    vg: String,
    thin_pool: String,
    devices: PoolDevices,
    extent_bytes: u64,
    /// Names of the drafts that this process is writing and the volumes that it is deleting.
    busy: Mutex<BTreeSet<String>>,
}

impl LvmPool {
    /// Opens a thin pool, and activates it so that LVM reports its usage.
    pub(crate) fn open(vg: &str, thin_pool: &str) -> Result<Self> {
        let (vg, thin_pool) = (vg.to_owned(), thin_pool.to_owned());
        let spec = PoolSpec::Lvm { vg: vg.clone(), thin_pool: thin_pool.clone() };
        let busy = Mutex::default();
        let devices = PoolDevices::new(&vg, &thin_pool);
        let mut inner = Inner { spec, vg, thin_pool, devices, extent_bytes: 0, busy };
        let lvs = inner.report().map_err(|error| match error {
            PoolError::Command { stderr, .. } => inner.unusable(stderr),
            other => other,
        })?;
        let pool = inner.usable_pool(&lvs)?;
        inner.extent_bytes = pool.extent_bytes;
        if !pool.is_active {
            inner.set_active(&inner.thin_pool, true)?;
        }
        if pool.when_full != ERROR_WHEN_FULL {
            let name = inner.full(&inner.thin_pool);
            lvm(&["lvchange", "--quiet", "--errorwhenfull", "y", &name])?;
        }
        // Fails for a pool that has never held a volume, because it lacks that device.
        let _ = inner.devices.release_stale_snapshot();
        Ok(Self(Arc::new(inner)))
    }

    /// The UUID of a thin pool's logical volume.
    pub(crate) fn uuid(vg: &str, thin_pool: &str) -> Result<String> {
        let name = format!("{vg}/{thin_pool}");
        let output = lvm(&["lvs", "--reportformat", "json", "-o", "lv_uuid", &name])?;
        report::uuid(&output)
    }
}

/// The logical sector size of an active thin pool, which its volumes inherit.
fn sector_bytes(device_number: &str) -> Option<u32> {
    let path = format!("/sys/dev/block/{device_number}/queue/logical_block_size");
    std::fs::read_to_string(path).ok()?.trim().parse().ok()
}

impl Inner {
    fn unusable(&self, reason: String) -> PoolError {
        PoolError::Unusable { pool: self.spec.to_string(), reason }
    }

    fn not_found(&self, what: String) -> PoolError {
        PoolError::NotFound { what, pool: self.spec.to_string() }
    }

    /// `VG/name`, as LVM's commands expect it.
    fn full(&self, name: &str) -> String {
        format!("{}/{name}", self.vg)
    }

    fn device(&self, name: &str) -> PathBuf {
        Path::new("/dev").join(&self.vg).join(name)
    }

    /// All logical volumes of the volume group.
    fn report(&self) -> Result<Vec<Lv>> {
        let args = [
            "lvs",
            "--reportformat",
            "json",
            "--units",
            "b",
            "--nosuffix",
            "-o",
            report::FIELDS,
            &self.vg,
        ];
        report::parse("lvm lvs", &lvm(&args)?)
    }

    /// Finds the thin pool, and checks that it may hold tenants' data.
    fn usable_pool<'a>(&self, lvs: &'a [Lv]) -> Result<&'a Lv> {
        let (vg, name) = (&self.vg, &self.thin_pool);
        let Some(pool) = lvs.iter().find(|lv| lv.name == *name) else {
            return Err(self.unusable(format!("volume group {vg} has no logical volume {name}")));
        };
        if pool.segtype != "thin-pool" {
            return Err(self.unusable(format!("{vg}/{name} is {}, not a thin-pool", pool.segtype)));
        }
        if !pool.zeroes {
            let reason = format!(
                "the thin pool does not zero new blocks, so a tenant could read another tenant's \
                 data; run: lvchange --zero y {vg}/{name}"
            );
            return Err(self.unusable(reason));
        }
        if pool.discards == "ignore" {
            let reason = format!(
                "the thin pool ignores discards, so deleted volumes keep using space; while it is \
                 inactive, run: lvchange --discards passdown {vg}/{name}"
            );
            return Err(self.unusable(reason));
        }
        Ok(pool)
    }

    /// Extracts the thin pool's usage from a report.
    fn usage(&self, lvs: &[Lv]) -> Result<PoolUsage> {
        let pool = self.usable_pool(lvs)?;
        Ok(PoolUsage {
            bytes: pool.bytes,
            used_bytes: pool.allocated_bytes().unwrap_or(0),
            metadata_fraction: pool.metadata_fraction,
            vg_metadata_fraction: pool.vg_metadata_fraction,
            chunk_bytes: pool.chunk_bytes,
            sector_bytes: sector_bytes(&pool.device_number),
            fault: self.fault(pool),
            degraded: None,
        })
    }

    /// Extracts the pool's contents from a report.
    fn contents(&self, mut lvs: Vec<Lv>) -> Contents {
        let mut all = Contents::default();
        lvs.sort_by(|a, b| a.name.cmp(&b.name));
        for lv in &lvs {
            match self.kind(lv) {
                Kind::Volume(id) => all.volumes.push(self.volume_info(id, lv)),
                Kind::Snapshot { volume, id } => {
                    all.snapshots.push(snapshot_info(volume, id, lv));
                }
                Kind::Image { .. } => all.images.extend(self.image_info(lv)),
                Kind::Leftover => all.leftovers.push(lv.name.clone()),
                Kind::Unrecognized => all.unrecognized.push(lv.name.clone()),
                Kind::Foreign => {}
            }
        }
        all.snapshots.sort();
        all
    }

    /// LVM's health status and the remedy, if the thin pool rejects writes.
    fn fault(&self, pool: &Lv) -> Option<String> {
        let (vg, full) = (&self.vg, self.full(&pool.name));
        let way = match pool.health.as_str() {
            "" if pool.is_active => return None,
            "" => return Some(format!("inactive; run: lvchange -ay {full}")),
            "out_of_data" => format!("add space with: lvextend -L +SIZE {full}"),
            // Its metadata could not be written, and must be checked before it is activated again.
            "metadata_read_only" | "failed" => format!(
                "repair the disk, stop the pool's domains and run: vgchange -an {vg} && lvchange \
                 -ay --config '{CHECK}' {full}; if the check finds corruption, run: lvconvert \
                 --repair {full}"
            ),
            word => return Some(word.to_owned()),
        };
        Some(format!("{}; {way}", pool.health))
    }

    fn kind(&self, lv: &Lv) -> Kind {
        kind(lv, &self.thin_pool)
    }

    /// Finds the logical volume of this name; an error when it exists and is not Drover's.
    fn find(&self, lvs: &[Lv], name: &str) -> Result<Option<Lv>> {
        let Some(lv) = lvs.iter().find(|lv| lv.name == name) else {
            return Ok(None);
        };
        match self.kind(lv) {
            Kind::Foreign | Kind::Unrecognized => {
                Err(PoolError::Foreign { name: self.full(name), tag: names::TAG })
            }
            _ => Ok(Some(lv.clone())),
        }
    }

    fn find_volume(&self, lvs: &[Lv], id: VolumeId) -> Result<Option<VolumeInfo>> {
        Ok(self.find(lvs, &names::volume(id))?.map(|lv| self.volume_info(id, &lv)))
    }

    fn find_snapshot(
        &self,
        lvs: &[Lv],
        volume: VolumeId,
        id: SnapshotId,
    ) -> Result<Option<SnapshotInfo>> {
        let Some(lv) = self.find(lvs, &names::snapshot(id))? else {
            return Ok(None);
        };
        match self.kind(&lv) {
            Kind::Snapshot { volume: of, .. } if of == volume => {
                Ok(Some(snapshot_info(volume, id, &lv)))
            }
            _ => Err(PoolError::Conflict {
                what: format!("snapshot {id}"),
                have: format!("tags {}", lv.tags.join(",")),
                want: format!("volume {volume}"),
            }),
        }
    }

    fn volume_info(&self, id: VolumeId, lv: &Lv) -> VolumeInfo {
        VolumeInfo {
            id,
            bytes: lv.bytes,
            allocated_bytes: lv.allocated_bytes(),
            path: self.device(&lv.name),
            active: lv.is_active,
        }
    }

    fn require_volume(&self, id: VolumeId) -> Result<VolumeInfo> {
        let found = self.find_volume(&self.report()?, id)?;
        found.ok_or_else(|| self.not_found(format!("volume {id}")))
    }

    /// Finds a logical volume that must exist.
    fn require(&self, name: &str) -> Result<Lv> {
        let found = self.find(&self.report()?, name)?;
        found.ok_or_else(|| self.not_found(self.full(name)))
    }

    /// Finds a snapshot that must exist, and its logical volume.
    fn require_snapshot(
        &self,
        lvs: &[Lv],
        volume: VolumeId,
        id: SnapshotId,
    ) -> Result<(SnapshotInfo, Lv)> {
        let found = self.find_snapshot(lvs, volume, id)?.zip(self.find(lvs, &names::snapshot(id))?);
        found.ok_or_else(|| self.not_found(format!("snapshot {id} of volume {volume}")))
    }

    /// Creates a blank logical volume, atomically.
    fn create_thin(&self, name: &str, bytes: u64, tags: &[String]) -> Result<()> {
        let (pool, size) = (self.full(&self.thin_pool), format!("{bytes}b"));
        let mut args = vec!["lvcreate", "--type", "thin", "--thinpool", &pool, "--name", name];
        args.extend(["--virtualsize", &size, "--activate", "n"]);
        self.create(args, tags)
    }

    /// Creates a snapshot of a logical volume, atomically.
    fn create_thin_snapshot(&self, of: &str, name: &str, tags: &[String]) -> Result<()> {
        let origin = self.full(of);
        let mut args = vec!["lvcreate", "--snapshot", "--name", name, "--permission", "rw"];
        args.extend(["--activate", "n", &origin]);
        self.create(args, tags)
    }

    fn create<'a>(&self, mut args: Vec<&'a str>, tags: &'a [String]) -> Result<()> {
        args.extend(NEW_ARGS);
        tags.iter().for_each(|tag| args.extend(["--addtag", tag]));
        lvm(&args).map(drop)
    }

    /// Creates a draft with the content of a logical volume, grown to `bytes`.
    fn draft_of(self: &Arc<Self>, of: &Lv, bytes: u64, tags: &[String]) -> Result<DraftVolume> {
        let draft = DraftVolume::new(self, names::random_new());
        self.create_thin_snapshot(&of.name, &draft.name, tags)?;
        if bytes > of.bytes {
            self.extend(&draft.name, bytes)?;
        }
        Ok(draft)
    }

    fn extend(&self, name: &str, bytes: u64) -> Result<()> {
        lvm(&["lvextend", "--quiet", "--size", &format!("{bytes}b"), &self.full(name)]).map(drop)
    }

    fn reduce(&self, name: &str, bytes: u64) -> Result<()> {
        self.set_active(name, false)?;
        let (size, full) = (format!("{bytes}b"), self.full(name));
        let args = ["lvreduce", "--quiet", "--yes", "--force", "--size", &size, &full];
        // Since 2.03.17 LVM examines the guest's filesystem unless `--fs` is given.
        match lvm(&[&args[..], &["--fs", "ignore"]].concat()) {
            Err(PoolError::Command { stderr, .. }) if stderr.contains("unrecognized option") => {
                lvm(&args).map(drop)
            }
            other => other.map(drop),
        }
    }

    fn rename(&self, from: &str, to: &str) -> Result<()> {
        lvm(&["lvrename", "--quiet", &self.vg, from, to]).map(drop)
    }

    fn set_active(&self, name: &str, active: bool) -> Result<()> {
        let value = if active { "y" } else { "n" };
        let mut args = vec!["lvchange", "--quiet", "--yes"];
        args.extend(["--ignoreactivationskip", "--activate", value]);
        lvm(&[&args[..], &[&self.full(name)]].concat()).map(drop)
    }

    fn set_permission(&self, name: &str, value: &str) -> Result<()> {
        lvm(&["lvchange", "--quiet", "--permission", value, &self.full(name)]).map(drop)
    }

    /// Opens the first `bytes` of a logical volume for reading, under a shared lock.
    fn open_reader(&self, lv: &Lv, bytes: u64, what: String) -> Result<DiskReader> {
        if !lv.is_active {
            // Leave the volume active for later readers. It only costs a device node.
            self.set_active(&lv.name, true)?;
        }
        let path = self.device(&lv.name);
        let file = open_locked(&path, false, LockKind::Shared, &what)?;
        let file = file.ok_or_else(|| self.not_found(what))?;
        Ok(DiskReader::new(file, path, bytes))
    }

    /// Creates a blank draft, open for writing.
    fn empty_draft(self: &Arc<Self>, bytes: u64, tags: &[String]) -> Result<LvmDraft> {
        self.usable_pool(&self.report()?)?;
        let draft = DraftVolume::new(self, names::random_new());
        self.create_thin(&draft.name, bytes, tags)?;
        self.open_draft(draft)
    }

    fn open_draft(&self, draft: DraftVolume) -> Result<LvmDraft> {
        self.set_active(&draft.name, true)?;
        let path = self.device(&draft.name);
        let what = format!("draft {}", path.display());
        let file = open_locked(&path, true, LockKind::Exclusive, &what)?;
        let file = file.ok_or_else(|| self.not_found(what))?;
        Ok(LvmDraft { file, path, draft })
    }

    fn busy(&self) -> MutexGuard<'_, BTreeSet<String>> {
        self.busy.lock()
    }

    /// Renames a draft to the volume's final name.
    fn publish_volume(&self, id: VolumeId, draft: DraftVolume, bytes: u64) -> Result<VolumeInfo> {
        let renamed = draft.rename(&names::volume(id));
        match (renamed, self.find_volume(&self.report()?, id)?) {
            // If another thread won the race, return its volume.
            (_, Some(have)) => same_size(have, bytes),
            (Err(error), None) => Err(error),
            (Ok(()), None) => Err(self.not_found(format!("volume {id}"))),
        }
    }

    fn image(&self, id: ImageId) -> Result<Option<ImageInfo>> {
        let found = self.find(&self.report()?, &names::image(id))?;
        Ok(found.and_then(|lv| self.image_info(&lv)))
    }

    fn image_info(&self, lv: &Lv) -> Option<ImageInfo> {
        match self.kind(lv) {
            Kind::Image { id, bytes } => {
                Some(ImageInfo { id, bytes, allocated_bytes: lv.allocated_bytes() })
            }
            _ => None,
        }
    }
}

fn snapshot_info(volume: VolumeId, id: SnapshotId, lv: &Lv) -> SnapshotInfo {
    SnapshotInfo { volume, id, bytes: lv.bytes, allocated_bytes: lv.allocated_bytes() }
}

impl Pool for LvmPool {
    fn spec(&self) -> &PoolSpec {
        &self.0.spec
    }

    fn grain_bytes(&self) -> u64 {
        self.0.extent_bytes
    }

    fn has_live_snapshots(&self) -> bool {
        true
    }

    fn create_volume(&self, id: VolumeId, bytes: u64) -> Result<VolumeInfo> {
        let bytes = round_up(bytes, self.0.extent_bytes)?;
        let lvs = self.0.report()?;
        if let Some(have) = self.0.find_volume(&lvs, id)? {
            return same_size(have, bytes);
        }
        self.0.usable_pool(&lvs)?;
        self.0.create_thin(&names::volume(id), bytes, &[])?;
        same_size(self.0.require_volume(id)?, bytes)
    }

    fn clone_image(&self, id: VolumeId, image: ImageId, bytes: u64) -> Result<VolumeInfo> {
        let bytes = round_up(bytes, self.0.extent_bytes)?;
        let lvs = self.0.report()?;
        if let Some(have) = self.0.find_volume(&lvs, id)? {
            return same_size(have, bytes);
        }
        self.0.usable_pool(&lvs)?;
        let found = self.0.find(&lvs, &names::image(image))?;
        let source = found.and_then(|lv| Some((self.0.image_info(&lv)?, lv)));
        let (info, lv) = source.ok_or_else(|| self.0.not_found(format!("image {image}")))?;
        holds_source(bytes, info.bytes, &format!("image {image}"))?;
        let draft = self.0.draft_of(&lv, bytes, &[])?;
        self.0.publish_volume(id, draft, bytes)
    }

    fn clone_snapshot(
        &self,
        id: VolumeId,
        volume: VolumeId,
        snapshot: SnapshotId,
        bytes: u64,
    ) -> Result<VolumeInfo> {
        let bytes = round_up(bytes, self.0.extent_bytes)?;
        let lvs = self.0.report()?;
        if let Some(have) = self.0.find_volume(&lvs, id)? {
            return same_size(have, bytes);
        }
        self.0.usable_pool(&lvs)?;
        let (info, lv) = self.0.require_snapshot(&lvs, volume, snapshot)?;
        holds_source(bytes, info.bytes, &format!("snapshot {snapshot}"))?;
        let draft = self.0.draft_of(&lv, bytes, &[])?;
        self.0.publish_volume(id, draft, bytes)
    }

    fn draft_volume(&self, bytes: u64) -> Result<Box<dyn VolumeDraft>> {
        let bytes = round_up(bytes, self.0.extent_bytes)?;
        Ok(Box::new(self.0.empty_draft(bytes, &[])?))
    }

    fn volume(&self, id: VolumeId) -> Result<Option<VolumeInfo>> {
        self.0.find_volume(&self.0.report()?, id)
    }

    fn grow_volume(&self, id: VolumeId, bytes: u64) -> Result<VolumeInfo> {
        let bytes = round_up(bytes, self.0.extent_bytes)?;
        let have = self.volume(id)?.ok_or_else(|| self.0.not_found(format!("volume {id}")))?;
        if !grows(&have, bytes)? {
            return Ok(have);
        }
        self.0.extend(&names::volume(id), bytes)?;
        self.0.require_volume(id)
    }

    fn delete_volume(&self, id: VolumeId) -> Result<()> {
        self.0.delete_named(&self.0.report()?, &names::volume(id), &format!("volume {id}"))
    }

    fn rename_volume(&self, from: VolumeId, to: VolumeId) -> Result<VolumeInfo> {
        let path = self.activate(from)?;
        let _lock = open_locked(&path, false, LockKind::Exclusive, &format!("volume {from}"))?;
        self.0.rename(&names::volume(from), &names::volume(to))?;
        self.0.require_volume(to)
    }

    fn activate(&self, id: VolumeId) -> Result<PathBuf> {
        let have = self.volume(id)?.ok_or_else(|| self.0.not_found(format!("volume {id}")))?;
        if !have.active {
            self.0.set_active(&names::volume(id), true)?;
        }
        std::fs::metadata(&have.path).map_err(PoolError::io("find", &have.path))?;
        Ok(have.path)
    }

    fn allocated_ranges(&self, id: VolumeId) -> Result<Option<Vec<Range<u64>>>> {
        self.0.devices.allocated_ranges(&self.0.device(&names::volume(id)))
    }

    fn deactivate(&self, id: VolumeId) -> Result<()> {
        let lvs = self.0.report()?;
        let Some(lv) = self.0.find(&lvs, &names::volume(id))?.filter(|lv| lv.is_active) else {
            return Ok(());
        };
        let what = format!("volume {id}");
        drop(open_locked(&self.0.device(&lv.name), false, LockKind::Exclusive, &what)?);
        self.0.set_active(&lv.name, false)
    }

    fn open_volume(&self, id: VolumeId) -> Result<DiskReader> {
        let what = format!("volume {id}");
        let found = self.0.find(&self.0.report()?, &names::volume(id))?;
        let lv = found.ok_or_else(|| self.0.not_found(what.clone()))?;
        self.0.open_reader(&lv, lv.bytes, what)
    }

    fn draft_snapshot(
        &self,
        source: &SnapshotSource,
        id: SnapshotId,
        cancel: &AtomicBool,
    ) -> Result<Box<dyn SnapshotDraft>> {
        // A VMM writes through the page cache, and the snapshot is taken below it.
        source.sync()?;
        if cancel.load(Ordering::Relaxed) {
            return Err(PoolError::Cancelled);
        }
        let (volume, draft) = (source.volume, DraftVolume::new(&self.0, names::random_new()));
        let tags = [names::tag(names::TAG_VOLUME, volume)];
        self.0.create_thin_snapshot(&names::volume(volume), &draft.name, &tags)?;
        Ok(Box::new(LvmSnapshotDraft { draft, volume, id, shrink_to: None }))
    }

    fn open_snapshot(&self, volume: VolumeId, id: SnapshotId) -> Result<DiskReader> {
        let (info, lv) = self.0.require_snapshot(&self.0.report()?, volume, id)?;
        self.0.open_reader(&lv, info.bytes, format!("snapshot {id} of volume {volume}"))
    }

    fn snapshot_ranges(&self, volume: VolumeId, id: SnapshotId) -> Result<Option<Vec<Range<u64>>>> {
        let (_, lv) = self.0.require_snapshot(&self.0.report()?, volume, id)?;
        self.0.devices.ranges(None, &lv)
    }

    fn changed_ranges(
        &self,
        volume: VolumeId,
        from: SnapshotId,
        to: SnapshotId,
    ) -> Result<Option<Vec<Range<u64>>>> {
        let lvs = self.0.report()?;
        let (_, to) = self.0.require_snapshot(&lvs, volume, to)?;
        match self.0.require_snapshot(&lvs, volume, from) {
            Err(PoolError::NotFound { .. }) => Ok(None),
            from => self.0.devices.ranges(Some(&from?.1), &to),
        }
    }

    fn draft_snapshot_copy(
        &self,
        base: SnapshotBase,
        volume: VolumeId,
        id: SnapshotId,
        bytes: u64,
    ) -> Result<SnapshotCopy> {
        let bytes = round_up(bytes, self.0.extent_bytes)?;
        let tags = [names::tag(names::TAG_VOLUME, volume)];
        let base = match base {
            SnapshotBase::Blank => None,
            SnapshotBase::Volume(of) => Some(self.0.require(&names::volume(of))?),
            SnapshotBase::Snapshot(of, base) => {
                Some(self.0.require_snapshot(&self.0.report()?, of, base)?.1)
            }
        };
        let (opened, inherited, shrink_to) = match base {
            None => (self.0.empty_draft(bytes, &tags)?, Vec::new(), None),
            Some(base) => {
                let draft = self.0.draft_of(&base, bytes, &tags)?;
                let lv = self.0.require(&draft.name)?;
                let inherited = self.0.devices.ranges(None, &lv)?;
                let inherited = inherited.unwrap_or_else(|| sparse::everything(lv.bytes));
                (self.0.open_draft(draft)?, inherited, (lv.bytes > bytes).then_some(bytes))
            }
        };
        let LvmDraft { file, path, draft } = opened;
        let draft = Box::new(LvmSnapshotDraft { draft, volume, id, shrink_to });
        Ok(SnapshotCopy { file, path, inherited, draft })
    }

    fn delete_snapshot(&self, volume: VolumeId, id: SnapshotId) -> Result<()> {
        let lvs = self.0.report()?;
        if self.0.find_snapshot(&lvs, volume, id)?.is_none() {
            return Ok(());
        }
        self.0.delete_named(&lvs, &names::snapshot(id), &format!("snapshot {id}"))
    }

    fn image(&self, id: ImageId) -> Result<Option<ImageInfo>> {
        self.0.image(id)
    }

    fn open_image(&self, id: ImageId) -> Result<DiskReader> {
        let what = format!("image {id}");
        let found = self.0.find(&self.0.report()?, &names::image(id))?;
        let found = found.and_then(|lv| Some((self.0.image_info(&lv)?, lv)));
        let (info, lv) = found.ok_or_else(|| self.0.not_found(what.clone()))?;
        self.0.open_reader(&lv, info.bytes, what)
    }

    fn delete_image(&self, id: ImageId) -> Result<()> {
        self.0.delete_named(&self.0.report()?, &names::image(id), &format!("image {id}"))
    }

    fn draft_image(&self, bytes: u64) -> Result<Box<dyn ImageDraft>> {
        let rounded = round_up(bytes, self.0.extent_bytes)?;
        let tags = [names::tag(names::TAG_BYTES, bytes)];
        Ok(Box::new(self.0.empty_draft(rounded, &tags)?))
    }

    fn usage(&self) -> Result<PoolUsage> {
        self.0.usage(&self.0.report()?)
    }

    fn list(&self) -> Result<Contents> {
        Ok(self.0.contents(self.0.report()?))
    }

    /// A single `lvs` call reports both contents and usage.
    fn scan(&self) -> Result<(Contents, PoolUsage)> {
        let lvs = self.0.report()?;
        let usage = self.0.usage(&lvs)?;
        let foreign_bytes = names::foreign_bytes(&lvs, &self.0.thin_pool);
        Ok((Contents { foreign_bytes, ..self.0.contents(lvs) }, usage))
    }

    fn clean_up(&self) -> Result<Vec<String>> {
        self.0.clean_up()
    }
}
