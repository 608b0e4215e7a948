//! Making a backup. The manifest is written last, so a backup either is complete or does not exist.

use std::collections::HashSet;
use std::mem::take;
use std::time::SystemTime;

use uuid::Uuid;

use crate::domain::MANIFESTS;
use crate::manifest::{Manifest, Section};
use crate::pack::{Pack, StoredBlock, block_length, block_offset};
use crate::source::BaseDisk;
use crate::upload::Uploader;
use crate::{BackupInfo, Control, DiskInfo, DomainBackups, Error, ErrorKind, Result, SourceDisk};

/// How often a backup checks that its packs exist, and uploads the blocks of missing ones again.
const PRESENCE_CHECKS_MAX: usize = 3;
/// 64 TiB, which keeps a manifest below the 5 GB that one S3 request can write.
const BLOCKS_MAX: u32 = 1 << 26;

/// The contents of a new backup.
#[derive(Clone)]
pub struct BackupRequest {
    /// A new ID, or that of an interrupted attempt that is no longer running.
    pub id: Uuid,
    /// An earlier backup with the same key, which must not be deleted while this one runs. If it is
    /// missing or unreadable, the backup is a full one.
    pub base: Option<Uuid>,
    /// The domain's name, for listings.
    pub domain_name: String,
    /// The domain's tenant, for listings.
    pub tenant: String,
    /// The time of the snapshot.
    pub time: SystemTime,
    /// Opaque data that is stored with the backup.
    pub description: Vec<u8>,
    /// The disks.
    pub disks: Vec<SourceDisk>,
}

impl BackupRequest {
    fn validate(&self) -> Result<()> {
        let mut ids = HashSet::new();
        if let Some(disk) = self.disks.iter().find(|disk| !ids.insert(&disk.id)) {
            return Err(Error::invalid(format!("disk {} is listed twice", disk.id)));
        }
        let size = self.disks.iter().fold(0, |sum, disk| disk.size.saturating_add(sum));
        if size > block_offset(BLOCKS_MAX) {
            return Err(Error::invalid("the disks of one backup may have at most 64 TiB"));
        }
        if self.time < SystemTime::UNIX_EPOCH {
            return Err(Error::invalid("the backup's time is before 1970: correct the clock"));
        }
        Ok(())
    }
}

impl DomainBackups {
    /// Makes a backup, or returns the existing one with this ID.
    ///
    /// After a failure, [`Self::delete`] removes the uploaded data. When this returns, the readers are no
    /// longer in use, unless a read has hung.
    pub async fn create(&self, request: BackupRequest, control: &Control) -> Result<BackupInfo> {
        request.validate()?;
        let mut uploader = Uploader::new(self, control, request.id);
        let work = Box::pin(self.write_backup(request, &mut uploader, control));
        let result = control.unless_cancelled(work).await;
        uploader.stop().await;
        result
    }

    async fn write_backup(
        &self,
        request: BackupRequest,
        uploader: &mut Uploader<'_>,
        control: &Control,
    ) -> Result<BackupInfo> {
        let (marker, writable, existing, base) = tokio::join!(
            self.target.check_marker(self.store(), self.target.master),
            self.target.require_writable(),
            self.read_manifest(MANIFESTS, request.id, Section::Summary),
            async { self.load(request.base?).await.ok() },
        );
        if let Some(existing) = marker.and(writable).and(existing)? {
            return existing.into_info();
        }
        self.write_key().await?;

        let base_id = base.as_ref().map(|base| base.info.id);
        let mut blocks = copy_disks(&request.disks, base, uploader, control).await?;
        self.replace_unusable_packs(&request.disks, &mut blocks, uploader, control).await?;

        let manifest = Manifest {
            packs: retain_used(&uploader.packs, &mut blocks),
            info: summary(request, base_id, &blocks, uploader),
            blocks,
        };
        let name = self.object(MANIFESTS, manifest.info.id);
        self.store().put(&name, manifest.seal(&self.key, &name)).await?;
        Ok(manifest.info)
    }

    /// Uploads anew the blocks of packs that are missing or mostly unused.
    ///
    /// The second rule keeps a backup's packs within twice its stored size. Each block that it copies
    /// is outweighed by changed blocks from the same pack.
    async fn replace_unusable_packs(
        &self,
        disks: &[SourceDisk],
        blocks: &mut [Vec<StoredBlock>],
        uploader: &mut Uploader<'_>,
        control: &Control,
    ) -> Result<()> {
        for check in 1..=PRESENCE_CHECKS_MAX {
            let listing = self.list_packs().await?;
            let used = used_bytes(&uploader.packs, blocks);
            let unusable: Vec<bool> = (uploader.packs.iter().zip(used))
                .map(|(pack, used)| {
                    used > 0 && (used < pack.size / 2 || !listing.is_complete(pack))
                })
                .collect();
            if !unusable.contains(&true) {
                return Ok(());
            }
            if check == PRESENCE_CHECKS_MAX {
                break;
            }
            for (disk, blocks) in disks.iter().zip(&mut *blocks) {
                let replaced = blocks.extract_if(.., |block| unusable[block.pack as usize]);
                let numbers: Vec<u32> = replaced.map(|block| block.number).collect();
                control.report(|progress| progress.total_bytes += total_length(disk, &numbers));
                uploader.copy(disk, &numbers, None, blocks).await?;
            }
            uploader.flush().await?;
        }
        let problem =
            "uploaded objects keep disappearing: check the storage and its lifecycle rules";
        Err(Error::new(ErrorKind::Rejected, problem).about(&self.target.name))
    }
}

/// Uploads what differs from the base, and returns each disk's blocks.
async fn copy_disks(
    disks: &[SourceDisk],
    mut base: Option<Manifest>,
    uploader: &mut Uploader<'_>,
    control: &Control,
) -> Result<Vec<Vec<StoredBlock>>> {
    uploader.packs = base.as_mut().map(|base| take(&mut base.packs)).unwrap_or_default();
    let base_of = |disk: &SourceDisk| {
        let base = base.as_ref()?;
        let index = base.info.disks.iter().position(|old| old.id == disk.id)?;
        Some(BaseDisk { size: base.info.disks[index].size, blocks: &base.blocks[index] })
    };
    let mut plans: Vec<_> = disks.iter().map(|disk| disk.plan(base_of(disk))).collect();
    for (disk, plan) in disks.iter().zip(&plans) {
        control.report(|progress| progress.total_bytes += total_length(disk, &plan.read));
    }
    for (disk, plan) in disks.iter().zip(&mut plans) {
        uploader.copy(disk, &plan.read, base_of(disk), &mut plan.keep).await?;
    }
    uploader.flush().await?;
    Ok(plans.into_iter().map(|plan| plan.keep).collect())
}

fn total_length(disk: &SourceDisk, numbers: &[u32]) -> u64 {
    numbers.iter().map(|&number| block_length(disk.size, number)).sum()
}

/// For each pack, the bytes that `blocks` refer to.
fn used_bytes(packs: &[Pack], blocks: &[Vec<StoredBlock>]) -> Vec<u32> {
    let mut used = vec![0; packs.len()];
    for block in blocks.iter().flatten() {
        used[block.pack as usize] += block.length;
    }
    used
}

/// Returns the packs that `blocks` refer to, and renumbers the references.
fn retain_used(packs: &[Pack], blocks: &mut [Vec<StoredBlock>]) -> Vec<Pack> {
    let mut retained = Vec::new();
    let mut new_index = vec![None; packs.len()];
    for block in blocks.iter_mut().flatten() {
        let old = block.pack as usize;
        block.pack = *new_index[old].get_or_insert_with(|| {
            retained.push(packs[old]);
            retained.len() as u32 - 1
        });
    }
    retained
}

fn summary(
    request: BackupRequest,
    base: Option<Uuid>,
    blocks: &[Vec<StoredBlock>],
    uploader: &Uploader<'_>,
) -> BackupInfo {
    let disks = request.disks.into_iter().zip(blocks).map(|(disk, blocks)| DiskInfo {
        data_bytes: blocks.iter().map(|block| block_length(disk.size, block.number)).sum(),
        id: disk.id,
        size: disk.size,
    });
    BackupInfo {
        id: request.id,
        base,
        domain_name: request.domain_name,
        tenant: request.tenant,
        time: request.time,
        description: request.description,
        disks: disks.collect(),
        read_bytes: uploader.read_bytes,
        uploaded_bytes: uploader.uploaded_bytes,
        stored_bytes: blocks.iter().flatten().map(|block| u64::from(block.length)).sum(),
    }
}
