//! A node's pool: volumes, snapshot parts, and the sources that they are filled from.

use drover_proto::agent::v1::{
    Desired, ObservedPool, ObservedSnapshot, ObservedVolume, Report, VolumeSource, WantedVolume,
};
use drover_proto::v1::{PoolKind, PoolState, SnapshotState, VolumeState};

use super::{Content, Node, target};

/// The content of a volume that has no source. That of an image is its digest.
pub(in crate::model) const BLANK: &str = "blank";
pub(super) const POOL: &str = "ssd";

#[derive(Clone, Debug)]
pub(in crate::model) struct Volume {
    pub(in crate::model) size_bytes: u64,
    pub(in crate::model) content: Content,
}

impl Node {
    /// Creates what is missing. A source may be on the other node.
    pub(super) async fn work_on_storage(&mut self, desired: &Desired, peer: &mut Self) {
        self.failures.retain(|uid, _| desired.volumes.iter().any(|wanted| wanted.uid == *uid));
        for wanted in &desired.volumes {
            let (uid, size_bytes) = (wanted.uid.clone(), wanted.size_bytes);
            if let Some(volume) = self.volumes.get_mut(&uid) {
                volume.size_bytes = volume.size_bytes.max(size_bytes);
                continue;
            }
            match self.fill(wanted, peer).await {
                Ok(content) => {
                    self.failures.remove(&uid);
                    self.volumes.insert(uid, Volume { size_bytes, content });
                }
                Err(why) => drop(self.failures.insert(uid, why)),
            }
        }
        for snapshot in &desired.snapshots {
            for part in &snapshot.parts {
                let content = match &part.copy_from {
                    _ if self.parts.contains_key(&part.uid) => None,
                    Some(copy) => self.at(&copy.address, peer).read(copy.source.as_ref().unwrap()),
                    None if snapshot.create => self.content(&part.volume_uid),
                    None => None,
                };
                if let Some(content) = content {
                    // The digest that the agents' service gives to an image of this part.
                    let digest = format!("{:0>64}", part.uid.replace('-', ""));
                    peer.images.insert(digest.clone(), content.clone());
                    self.images.insert(digest, content.clone());
                    self.parts.insert(part.uid.clone(), content);
                }
            }
        }
    }

    async fn fill(&self, wanted: &WantedVolume, peer: &Self) -> Result<Content, String> {
        let content = if !wanted.create {
            None
        } else if let Some(backup) = &wanted.backup {
            return Box::pin(target::read(backup, &wanted.backup_disk)).await;
        } else if let Some(source) =
            wanted.replica.as_ref().filter(|source| source.volume_uid != wanted.uid)
        {
            self.read_replica(source)
        } else if let Some(part) = &wanted.snapshot {
            self.read(part)
        } else if !wanted.copy_from.is_empty() {
            let same = VolumeSource { volume_uid: wanted.uid.clone(), ..VolumeSource::default() };
            self.at(&wanted.copy_from, peer).read(wanted.copy_source.as_ref().unwrap_or(&same))
        } else if wanted.image_digest.is_empty() {
            Some(BLANK.into())
        } else {
            Some(self.images.get(&wanted.image_digest).unwrap_or(&wanted.image_digest).clone())
        };
        content.ok_or_else(|| "its data does not exist".into())
    }

    fn at<'a>(&'a self, address: &str, peer: &'a Self) -> &'a Self {
        if address == self.address { self } else { peer }
    }

    fn read(&self, source: &VolumeSource) -> Option<Content> {
        match source.snapshot_uid.as_str() {
            _ if self.is_off => None,
            "" => self.content(&source.volume_uid),
            part => self.parts.get(part).cloned(),
        }
    }

    /// The content of the volume with this uid.
    pub(in crate::model) fn content(&self, uid: &str) -> Option<Content> {
        self.volumes.get(uid).map(|volume| volume.content.clone())
    }

    pub(super) fn remove_garbage(&mut self, desired: &Desired) {
        for garbage in &desired.garbage {
            self.parts.remove(&garbage.snapshot_uid);
            if desired.volumes.iter().all(|wanted| wanted.uid != garbage.volume_uid) {
                self.volumes.remove(&garbage.volume_uid);
            }
        }
    }

    pub(super) fn report_storage(&self) -> Report {
        let volume = |uid: &String, state: VolumeState| ObservedVolume {
            uid: uid.clone(),
            pool: POOL.into(),
            state: state.into(),
            size_bytes: self.volumes.get(uid).map_or(0, |volume| volume.size_bytes),
            state_reason: self.failures.get(uid).cloned().unwrap_or_default(),
            ..ObservedVolume::default()
        };
        let part = |uid: &String, state: SnapshotState| ObservedSnapshot {
            uid: uid.clone(),
            pool: POOL.into(),
            state: state.into(),
            ..ObservedSnapshot::default()
        };
        let failed = self.failures.keys().map(|uid| volume(uid, VolumeState::Failed));
        let wanted = self.desired.snapshots.iter().flat_map(|snapshot| &snapshot.parts);
        let lost = wanted.filter(|wanted| !self.parts.contains_key(&wanted.uid));
        let lost = lost.map(|wanted| part(&wanted.uid, SnapshotState::Failed));
        let pool = ObservedPool {
            id: POOL.into(),
            state: if self.is_filling { PoolState::Filling } else { PoolState::Ready }.into(),
            size_bytes: 10 << 30,
            overcommit: 1.0,
            kind: PoolKind::Zfs.into(),
            ..ObservedPool::default()
        };
        let volumes = self.volumes.keys().map(|uid| volume(uid, VolumeState::Ready));
        let parts = self.parts.keys().map(|uid| part(uid, SnapshotState::Ready));
        Report {
            pools: vec![pool],
            replicas: self.report_replicas(),
            volumes: volumes.chain(failed).collect(),
            snapshots: parts.chain(lost).collect(),
            ..Report::default()
        }
    }
}
