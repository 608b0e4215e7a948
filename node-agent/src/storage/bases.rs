//! The jobs that turn volumes into bases and back. All of them block.

use drover_storage::pool::{ImageId, Pool, VolumeId, VolumeInfo};
use drover_storage::{PoolError, Result};

/// Replaces any earlier base with a volume that is no longer needed.
pub(super) fn keep(pool: &dyn Pool, id: VolumeId) -> Result<VolumeInfo> {
    pool.deactivate(id)?;
    pool.delete_volume(id.base())?;
    pool.rename_volume(id, id.base())
}

/// Gives the volume a base of its size: the existing one, or else a clone of `image`, or else zeros.
pub(super) fn ensure(
    pool: &dyn Pool,
    id: VolumeId,
    image: Option<ImageId>,
    bytes: u64,
) -> Result<()> {
    if !resize(pool, id.base(), bytes)? && clone(pool, id.base(), image, bytes)?.is_none() {
        pool.create_volume(id.base(), bytes)?;
    }
    Ok(())
}

/// Creates the volume of an incoming live migration from its base or from `image`. Returns `None`
/// if there is neither.
pub(super) fn promote(
    pool: &dyn Pool,
    id: VolumeId,
    image: Option<ImageId>,
    bytes: u64,
) -> Result<Option<VolumeInfo>> {
    if resize(pool, id.base(), bytes)? {
        return pool.rename_volume(id.base(), id).map(Some);
    }
    // Where a clone is a full copy, the migration would time out waiting for it.
    clone(pool, id, image.filter(|_| pool.has_live_snapshots()), bytes)
}

/// Grows a base. Returns false if it does not exist, or was deleted because it is too large.
fn resize(pool: &dyn Pool, base: VolumeId, bytes: u64) -> Result<bool> {
    match pool.grow_volume(base, bytes) {
        Ok(_) => Ok(true),
        Err(PoolError::NotFound { .. }) => Ok(false),
        Err(PoolError::Invalid(_)) => pool.delete_volume(base).map(|()| false),
        Err(error) => Err(error),
    }
}

fn clone(
    pool: &dyn Pool,
    id: VolumeId,
    image: Option<ImageId>,
    bytes: u64,
) -> Result<Option<VolumeInfo>> {
    match image.map(|image| pool.clone_image(id, image, bytes)).transpose() {
        Err(PoolError::NotFound { .. } | PoolError::Invalid(_)) => Ok(None),
        cloned => cloned,
    }
}
