//! Reading a disk from a backup.

use uuid::Uuid;

use crate::fetch::Fetcher;
use crate::{Block, Control, DomainBackups, Error, ErrorKind, Result};

/// A disk that is being restored. Dropping it stops the downloads.
#[derive(Debug)]
pub struct DiskRestore {
    subject: String,
    size: u64,
    fetcher: Fetcher,
}

impl DomainBackups {
    /// Opens a disk of a backup. Its data is added to the progress's total.
    pub async fn restore(&self, id: Uuid, disk_id: &str, control: &Control) -> Result<DiskRestore> {
        let mut manifest = control.unless_cancelled(self.load(id)).await?;
        let disks = &manifest.info.disks;
        let Some(index) = disks.iter().position(|disk| disk.id == disk_id) else {
            let ids: Vec<&str> = disks.iter().map(|disk| disk.id.as_str()).collect();
            let message = format!("backup {id} has no disk {disk_id}: choose one of {ids:?}");
            return Err(Error::new(ErrorKind::NotFound, message));
        };
        let (disk, blocks) = (&disks[index], manifest.blocks.swap_remove(index));
        control.report(|progress| progress.total_bytes += disk.data_bytes);
        Ok(DiskRestore {
            subject: format!("backup {id}, disk {disk_id}"),
            size: disk.size,
            fetcher: Fetcher::new(self, control, disk.size, manifest.packs, blocks),
        })
    }
}

impl DiskRestore {
    /// The disk's size in bytes.
    pub fn size(&self) -> u64 {
        self.size
    }

    /// The next non-zero block in ascending order, or `None` after the last. The rest of the disk is
    /// zeros. An error is final. This is cancel safe.
    pub async fn next(&mut self) -> Result<Option<Block>> {
        self.fetcher.next().await.map_err(|error| error.about(&self.subject))
    }
}
