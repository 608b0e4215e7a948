//! Creates a volume from one disk of a backup. The volume becomes visible once complete.

use std::sync::Arc;

use drover_backup::Control;
use drover_storage::VolumeWriter;
use drover_storage::pool::{VolumeId, VolumeInfo};

use super::{NodePool, TransferProgress};
use crate::error::{Error, blocking};
use crate::jobs::BackupAddress;

/// Restores `disk` into `pool`, sized to the larger of `bytes` and the disk. If cancelled, returns
/// only after the writer has stopped.
pub(super) async fn restore_volume(
    pool: &Arc<NodePool>,
    volume: VolumeId,
    bytes: u64,
    (backup, disk): (&BackupAddress, &str),
    progress: &Arc<TransferProgress>,
) -> Result<VolumeInfo, Error> {
    let control = Control::default();
    let restoring = async {
        let (backups, id) = backup.open()?;
        let mut blocks = backups.restore(id, disk, &control).await?;
        let (pool, progress) = (Arc::clone(pool), Arc::clone(progress));
        let runtime = tokio::runtime::Handle::current();
        blocking(move || {
            let size = blocks.size();
            let mut writer = VolumeWriter::new(pool.pool()?, bytes.max(size))?;
            while let Some(block) = runtime.block_on(blocks.next())? {
                writer.write(block.offset, &block.data)?;
                progress.set(block.offset, size);
            }
            Ok(writer.finish(volume)?)
        })
        .await
    };
    let mut restoring = Box::pin(restoring);
    tokio::select! {
        restored = &mut restoring => restored,
        () = progress.cancelled.notified() => {
            control.cancel.cancel();
            restoring.await
        }
    }
}
