//! The checks of desired volumes that do not depend on a pool's contents. The simulated nodes of
//! `drover-fleet` apply them too.

use drover_proto::agent::v1::{VolumeSource, WantedVolume};
use drover_storage::pool::{SnapshotId, VolumeId};

/// The error for a volume in a pool that is not among the node's `pools`.
pub fn unknown_pool<'a>(pool: &str, pools: impl Iterator<Item = &'a String>) -> String {
    let pools: Vec<_> = pools.map(String::as_str).collect();
    let has = if pools.is_empty() { "none".into() } else { pools.join(", ") };
    format!("pool {pool:?} is not on this node; available pools: {has}")
}

/// Describes the mismatch if a pool's `shared_uid` is not the one that the controller expects.
pub fn identity_mismatch(actual: &str, expected: &str) -> Option<String> {
    let describe = |uid: &str| match uid {
        "" => "a local pool".to_owned(),
        uid => format!("the shared pool {uid}"),
    };
    (actual != expected).then(|| {
        let (actual, expected) = (describe(actual), describe(expected));
        format!("this node has {actual}, but the controller expects {expected}")
    })
}

/// Parses the snapshot part from which a volume is cloned, which must be in the volume's pool.
pub fn snapshot_source(
    wanted: &WantedVolume,
    source: &VolumeSource,
) -> Result<(VolumeId, SnapshotId), String> {
    if source.pool != wanted.pool {
        return Err(format!(
            "snapshot.pool: {:?}; accepted: the volume's own pool, {}",
            source.pool, wanted.pool
        ));
    }
    match (source.volume_uid.parse(), source.snapshot_uid.parse()) {
        (Ok(volume), Ok(snapshot)) => Ok((volume, snapshot)),
        (Err(err), _) | (_, Err(err)) => Err(err.to_string()),
    }
}
