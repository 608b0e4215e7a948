//! Creates, copies and deletes volumes and snapshot parts, by the rules of the agent's storage
//! planner.

use std::collections::BTreeSet;

use drover_agent::storage::validate;
use drover_proto::agent::v1::{
    BackupLocation, Garbage, KernelImage, ReplicaSource, VolumeSource, WantedSnapshotPart,
    WantedVolume,
};
use drover_storage::pool::{ImageId, SnapshotId, VolumeId};

use super::{BLANK, DesiredState, Node, Pool, Progress, Volume, select};

/// Where the data of a missing volume or snapshot part comes from.
#[derive(Clone, Debug, PartialEq)]
pub enum Source {
    /// A volume or snapshot part of an agent, possibly this one.
    Peer {
        /// The agent's address.
        address: String,
        /// The object to read there.
        source: VolumeSource,
    },
    /// An image that the pool does not have yet.
    Image {
        /// Its digest.
        digest: String,
        /// Its size.
        size_bytes: u64,
        /// The agents that have it.
        addresses: Vec<String>,
    },
    /// A disk in a backup.
    Backup {
        /// The backup.
        location: Box<BackupLocation>,
        /// The disk's id in the backup.
        disk: String,
    },
    /// A replica on this node.
    Replica(ReplicaSource),
}

/// A desired volume or snapshot part that does not exist. It is FAILED if it has an error, and
/// otherwise CREATING.
#[derive(Debug, Default)]
pub(crate) struct Missing {
    pub(crate) pool: String,
    pub(crate) source: Option<Source>,
    pub(crate) progress: Option<Progress>,
    pub(crate) error: Option<String>,
    /// The copy is not retried before this time.
    pub(crate) retry_ms: u64,
    /// The volume of a snapshot part; `None` for a volume.
    pub(super) part_of: Option<String>,
    /// Why an object without a source waits.
    pub(super) reason: String,
    size_bytes: u64,
}

impl Missing {
    /// Whether the entry with this key stands for an image that no volume needs.
    pub(crate) fn is_spare_image(&self, key: &str) -> bool {
        matches!(&self.source, Some(Source::Image { digest, .. }) if digest == key)
    }
}

/// How a missing object comes to exist.
enum Origin {
    Local(Volume),
    Copy(Source),
    Wait(String),
}

impl Node {
    pub(super) fn work_on_storage(
        &mut self,
        desired: &DesiredState,
        only: Option<&BTreeSet<String>>,
    ) {
        let wants_part =
            |uid: &str| desired.snapshots().flat_map(|one| &one.parts).any(|part| part.uid == uid);
        let wants_image = |digest: &str| desired.images().any(|image| image.digest == digest);
        self.missing.retain(|uid, _| {
            desired.volumes.contains_key(uid) || wants_part(uid) || wants_image(uid)
        });
        desired.images().for_each(|image| self.work_on_image(image));
        select(&desired.volumes, only).for_each(|(_, wanted)| self.work_on_volume(wanted));
        for snapshot in desired.snapshots() {
            snapshot
                .parts
                .iter()
                .for_each(|part| self.work_on_part(desired, part, snapshot.create));
        }
        for garbage in desired.garbage().filter(|garbage| !wants_part(&garbage.snapshot_uid)) {
            self.delete(desired, garbage);
        }
    }

    fn work_on_image(&mut self, KernelImage { digest, size_bytes, sources }: &KernelImage) {
        let Some(pool) = self.pools.keys().next().filter(|_| self.image(digest).is_none()) else {
            return;
        };
        let missing = Missing { pool: pool.clone(), ..Missing::default() };
        let source = Source::Image {
            digest: digest.clone(),
            size_bytes: *size_bytes,
            addresses: sources.clone(),
        };
        self.create(digest, missing, Ok(Origin::Copy(source)));
    }

    fn work_on_volume(&mut self, wanted: &WantedVolume) {
        if let Some(pool) = self.pools.get(&wanted.pool) {
            let volumes = &mut pool.contents.lock().volumes.by_uid;
            if let Some(volume) = volumes.get_mut(&wanted.uid) {
                volume.size_bytes = volume.size_bytes.max(wanted.size_bytes);
                self.missing.remove(&wanted.uid);
                return;
            }
        }
        let (pool, size_bytes) = (wanted.pool.clone(), wanted.size_bytes);
        let missing = Missing { pool, size_bytes, ..Missing::default() };
        self.create(&wanted.uid, missing, self.origin_of_volume(wanted));
    }

    fn pool(&self, id: &str) -> Result<&Pool, String> {
        self.pools.get(id).ok_or_else(|| validate::unknown_pool(id, self.pools.keys()))
    }

    fn origin_of_volume(&self, wanted: &WantedVolume) -> Result<Origin, String> {
        wanted.uid.parse::<VolumeId>().map_err(|error| error.to_string())?;
        let pool = self.pool(&wanted.pool)?;
        if let Some(why) = validate::identity_mismatch(&pool.spec.shared_uid, &wanted.shared_uid) {
            return Ok(Origin::Wait(format!("pool {}: {why}", wanted.pool)));
        }
        if !wanted.create && !self.assumes_data {
            return Err("its data is missing".into());
        }
        let contents = pool.contents.lock();
        if let Some(source) = &wanted.snapshot {
            let (_, id) = validate::snapshot_source(wanted, source)?;
            let part = contents.snapshots.by_uid.get(&source.snapshot_uid).cloned();
            return part
                .map(Origin::Local)
                .ok_or_else(|| format!("snapshot {id} is not in pool {}", wanted.pool));
        }
        // A migration does not use its replica here, and copies everything.
        if let Some(replica) = wanted.replica.as_ref().filter(|one| one.volume_uid != wanted.uid) {
            return Ok(Origin::Copy(Source::Replica(replica.clone())));
        }
        if let Some(location) = &wanted.backup {
            let (location, disk) = (Box::new(location.clone()), wanted.backup_disk.clone());
            return Ok(Origin::Copy(Source::Backup { location, disk }));
        }
        if !wanted.copy_from.is_empty() {
            let same = || VolumeSource { volume_uid: wanted.uid.clone(), ..Default::default() };
            let source = wanted.copy_source.clone().unwrap_or_else(same);
            return Ok(Origin::Copy(Source::Peer { address: wanted.copy_from.clone(), source }));
        }
        if let Some(base) =
            wanted.similar_image.as_ref().and_then(|_| contents.bases.by_uid.get(&wanted.uid))
        {
            return Ok(Origin::Local(Volume { base_bytes: base.allocated_bytes, ..base.clone() }));
        }
        if wanted.image_digest.is_empty() {
            return Ok(Origin::Local(Volume::filled(BLANK, 0)));
        }
        wanted.image_digest.parse::<ImageId>().map_err(|error| error.to_string())?;
        Ok(match contents.images.get(&wanted.image_digest) {
            Some(image) => Origin::Local(image.clone()),
            None => Origin::Copy(Source::Image {
                digest: wanted.image_digest.clone(),
                size_bytes: wanted.image_size_bytes,
                addresses: wanted.image_sources.clone(),
            }),
        })
    }

    fn work_on_part(&mut self, desired: &DesiredState, part: &WantedSnapshotPart, create: bool) {
        let pool = self.pools.get(&part.pool);
        if pool.is_some_and(|pool| pool.contents.lock().snapshots.by_uid.contains_key(&part.uid)) {
            self.missing.remove(&part.uid);
            return;
        }
        let (pool, part_of) = (part.pool.clone(), Some(part.volume_uid.clone()));
        let missing = Missing { pool, part_of, ..Missing::default() };
        self.create(&part.uid, missing, self.origin_of_part(desired, part, create));
    }

    fn origin_of_part(
        &self,
        desired: &DesiredState,
        part: &WantedSnapshotPart,
        create: bool,
    ) -> Result<Origin, String> {
        part.uid.parse::<SnapshotId>().map_err(|error| error.to_string())?;
        let id = part.volume_uid.parse::<VolumeId>().map_err(|error| error.to_string())?;
        self.pool(&part.pool)?;
        if let Some(copy) = &part.copy_from {
            let (address, source) = (copy.address.clone(), copy.source.clone().unwrap_or_default());
            return Ok(Origin::Copy(Source::Peer { address, source }));
        }
        let is_coming = desired.volumes.get(&part.volume_uid).is_some_and(|wanted| wanted.create);
        match self.volume(&part.volume_uid) {
            data if !create && self.assumes_data => Ok(Origin::Local(data.unwrap_or_default())),
            _ if !create => Err("the snapshot's data is missing".into()),
            Some(volume) => Ok(Origin::Local(volume)),
            None if is_coming => Ok(Origin::Wait(format!("waiting for volume {id}"))),
            None => Err(format!("volume {id} does not exist")),
        }
    }

    fn create(&mut self, uid: &str, missing: Missing, origin: Result<Origin, String>) {
        let current = self.missing.get(uid).and_then(|current| current.source.as_ref());
        let missing = match origin {
            Ok(Origin::Local(data)) => return self.store(uid, missing, data),
            Ok(Origin::Copy(source)) if current == Some(&source) => return,
            Ok(Origin::Copy(source)) => Missing { source: Some(source), ..missing },
            Ok(Origin::Wait(reason)) => Missing { reason, ..missing },
            Err(error) => Missing { error: Some(error), ..missing },
        };
        self.missing.insert(uid.into(), missing);
    }

    fn store(&mut self, uid: &str, missing: Missing, data: Volume) {
        self.missing.remove(uid);
        self.mark_changed(uid);
        let Some(pool) = self.pools.get(&missing.pool) else { return };
        let mut contents = pool.contents.lock();
        if let Some(Source::Image { digest, .. }) = &missing.source {
            contents.images.insert(digest.clone(), data.clone());
        }
        if missing.is_spare_image(uid) {
            return;
        }
        contents.bases.remove(uid);
        let size_bytes = missing.size_bytes;
        let allocated_bytes = data.allocated_bytes.min(size_bytes);
        match missing.part_of {
            Some(volume_uid) => contents.snapshots.insert(uid, Volume { volume_uid, ..data }),
            None => contents.volumes.insert(uid, Volume { size_bytes, allocated_bytes, ..data }),
        }
    }

    /// The uids of the volumes and snapshot parts that wait for data, each with its source.
    pub fn copies(&self) -> Vec<(String, Source)> {
        let missing = self.missing.iter();
        missing.filter_map(|(uid, missing)| Some((uid.clone(), missing.source.clone()?))).collect()
    }

    /// Reads a volume or snapshot part for another agent. Returns `None` while the volume is open.
    pub fn read(&self, source: &VolumeSource) -> Result<Option<Volume>, String> {
        let (uid, data) = match source.snapshot_uid.as_str() {
            "" if self.is_open(&source.volume_uid) => return Ok(None),
            "" => (&source.volume_uid, self.volume(&source.volume_uid)),
            part => (&source.snapshot_uid, self.snapshot(part)),
        };
        data.map(Some).ok_or_else(|| format!("{uid} does not exist on {}", self.spec.id))
    }

    /// Stores the data of one of [`Self::copies`].
    pub fn complete_copy(&mut self, uid: &str, data: Volume) {
        if let Some(missing) = self.missing.remove(uid) {
            self.store(uid, missing, data);
        }
    }

    /// Sets or clears the error of one of [`Self::copies`], which is not retried before `retry_ms`.
    /// A failed copy loses its progress.
    pub fn set_copy_error(&mut self, uid: &str, error: Option<String>, retry_ms: u64) {
        let Some(missing) = self.missing.get_mut(uid) else { return };
        missing.progress = missing.progress.filter(|_| error.is_none());
        (missing.error, missing.retry_ms) = (error, retry_ms);
    }

    fn is_open(&self, uid: &str) -> bool {
        self.locked.contains(uid) || self.vmms.values().any(|vmm| vmm.has_open(uid))
    }

    /// The volumes that its guests would lock for other nodes.
    pub fn locked_shared_volumes(&self) -> impl Iterator<Item = String> {
        let is_shared = self.pools.values().any(Pool::is_shared);
        let alive = self.vmms.values().filter(move |vmm| is_shared && vmm.is_alive());
        alive.flat_map(|vmm| vmm.disks.iter().chain(&vmm.saves_to)).cloned()
    }

    pub(crate) fn deletes_shared_data(&self) -> bool {
        self.desired.garbage().any(|garbage| !garbage.shared_uid.is_empty())
    }

    fn delete(&mut self, desired: &DesiredState, garbage: &Garbage) {
        let Garbage { volume_uid, snapshot_uid, image_digest, .. } = garbage;
        let mut new = desired.volumes.values().filter(|wanted| wanted.create);
        if !image_digest.is_empty() {
            if new.all(|wanted| wanted.image_digest != *image_digest) {
                let pools = self
                    .pools
                    .iter()
                    .filter(|(id, _)| garbage.pool.is_empty() || garbage.pool == **id);
                pools.for_each(|(_, pool)| drop(pool.contents.lock().images.remove(image_digest)));
                self.unreported = None;
            }
            return;
        }
        let pool = self.pools.get(&garbage.pool);
        let Some(pool) = pool.filter(|pool| pool.spec.shared_uid == garbage.shared_uid) else {
            return;
        };
        let contents = pool.contents.clone();
        if !snapshot_uid.is_empty() {
            if new.flat_map(|wanted| &wanted.snapshot).all(|one| one.snapshot_uid != *snapshot_uid)
            {
                contents.lock().snapshots.remove(snapshot_uid);
            }
            return self.mark_changed(snapshot_uid);
        }
        let mut disks =
            desired.domains.values().flat_map(|one| one.disks.iter().chain(&one.memory));
        let is_used = disks.any(|disk| disk.volume_uid == *volume_uid) || self.is_open(volume_uid);
        if volume_uid.is_empty() || desired.volumes.contains_key(volume_uid) || is_used {
            return;
        }
        self.mark_changed(volume_uid);
        let mut contents = contents.lock();
        let removed = contents.volumes.remove(volume_uid);
        if let Some(volume) =
            removed.as_ref().filter(|_| desired.bases().any(|one| one.volume_uid == *volume_uid))
        {
            contents.bases.insert(volume_uid, volume.clone());
        }
        match removed.and_then(|volume| volume.saved) {
            Some(saved) if saved.is_used => drop(contents.used_saves.insert(volume_uid.clone())),
            Some(_) => self.discarded_saves.push(volume_uid.clone()),
            None => {}
        }
    }
}
