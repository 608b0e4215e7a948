//! Checking that a backup can be restored.

use uuid::Uuid;

use crate::domain::{KEY, PACKS};
use crate::error::optional;
use crate::fetch::{Fetcher, RUN_BLOCKS_MAX};
use crate::keys::WRAPPED_DOMAIN_KEY_BYTES;
use crate::pack::{StoredBlock, block_length};
use crate::store::SMALL_OBJECT;
use crate::{Control, DomainBackups, Error, ErrorKind, Result};

/// A part of a backup's blocks. The shares `0..of` cover each block once.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Share {
    /// Selects the share, modulo `of`.
    pub index: u32,
    /// The number of shares. 0 counts as 1.
    pub of: u32,
}

impl Share {
    /// All blocks.
    pub const ALL: Self = Self { index: 0, of: 1 };

    /// Depends only on the block's position, so a rotation may continue on a later backup.
    fn contains(self, block: &StoredBlock) -> bool {
        let of = self.of.max(1);
        (block.number / RUN_BLOCKS_MAX as u32) % of == self.index % of
    }
}

impl DomainBackups {
    /// Checks that all packs exist, and decrypts and hashes a share of the blocks. Returns the size of
    /// those blocks. Also rewrites the wrapped key, without which no backup opens offline.
    ///
    /// Only [`ErrorKind::Damaged`] and [`ErrorKind::NotFound`] mean that the backup is bad. Later
    /// incremental backups inherit a damaged block, so the next backup should have no base.
    pub async fn verify(&self, id: Uuid, share: Share, control: &Control) -> Result<u64> {
        let work = async {
            match self.check_blocks(id, share, control).await {
                Err(error) if error.kind() == ErrorKind::Damaged => {
                    // A backup that was deleted meanwhile is not damaged.
                    self.info(id).await?;
                    Err(error.about(format_args!("backup {id}")))
                }
                Ok(size) => self.repair_key().await.map(|()| size),
                Err(error) => Err(error),
            }
        };
        control.unless_cancelled(work).await
    }

    /// If the key cannot be written, a copy of the right size must exist.
    async fn repair_key(&self) -> Result<()> {
        let obstacle = match self.target.write_refusal().await? {
            Some(refusal) => refusal,
            None => match self.write_key().await {
                Ok(()) => return Ok(()),
                Err(error) if error.kind() == ErrorKind::Unreachable => return Err(error),
                Err(error) => error.to_string(),
            },
        };
        let name = self.path(KEY);
        let stored = optional(self.store().get(&name, SMALL_OBJECT).await)?;
        if stored.is_some_and(|wrapped| wrapped.len() == WRAPPED_DOMAIN_KEY_BYTES) {
            return Ok(());
        }
        // Not `Damaged`: the cluster has the key, and can still restore the backup.
        let problem = format!(
            "the data is intact, but {name} is missing or truncated, so the backup does not open \
             without this cluster. Verify it again when the key can be written: {obstacle}"
        );
        Err(Error::new(ErrorKind::Rejected, problem))
    }

    async fn check_blocks(&self, id: Uuid, share: Share, control: &Control) -> Result<u64> {
        let mut manifest = self.load(id).await?;
        let listing = self.list_packs().await?;
        if let Some(pack) = manifest.packs.iter().find(|pack| !listing.is_complete(pack)) {
            return Err(Error::damaged(self.object(PACKS, pack.id), "is missing or truncated"));
        }
        let mut total = 0;
        for (disk, blocks) in manifest.info.disks.iter().zip(&mut manifest.blocks) {
            blocks.retain(|block| share.contains(block));
            total += blocks.iter().map(|block| block_length(disk.size, block.number)).sum::<u64>();
        }
        control.report(|progress| progress.total_bytes += total);
        for (disk, blocks) in manifest.info.disks.iter().zip(manifest.blocks) {
            let mut fetcher =
                Fetcher::new(self, control, disk.size, manifest.packs.clone(), blocks);
            let about_disk = |error: Error| error.about(format_args!("disk {}", disk.id));
            while fetcher.next().await.map_err(about_disk)?.is_some() {}
        }
        Ok(total)
    }
}
