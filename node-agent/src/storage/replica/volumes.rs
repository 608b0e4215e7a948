//! Turns a replica into volumes, and volumes back into a replica.
//!
//! In a live migration, the destination creates its volumes from the replica. Once the source's VMM
//! tracks writes, the destination pulls one more round into those volumes, and the VMM sends only
//! the blocks that it has tracked. ZFS verifies that the round fits the volume. If it does not, the
//! VMM compares the whole disk.

use std::sync::atomic::Ordering;

use drover_proto::agent::v1::replica_service_client::ReplicaServiceClient;
use drover_proto::agent::v1::{CatchUpRequest, CatchUpResponse, ReplicaSource, WantedReplica};
use drover_storage::PoolError;
use drover_storage::pool::{Pool, VolumeId, VolumeInfo};
use uuid::Uuid;

use super::super::TransferProgress;
use super::super::copy_volume::connect;
use super::pull::{Pull, PullMode, parse_volumes};
use super::{Replicas, plan};
use crate::error::Error;

impl Replicas {
    /// Creates a volume from a replica. Returns `None` if a migration must do without the replica.
    pub(in crate::storage) async fn create_volume(
        &self,
        pool: &str,
        (id, bytes): (VolumeId, u64),
        (source, is_cold): (&ReplicaSource, bool),
        progress: &TransferProgress,
    ) -> Result<Option<VolumeInfo>, Error> {
        let mut cloning = Box::pin(self.clone_replica(pool, (id, bytes), source, is_cold));
        loop {
            match tokio::time::timeout(super::TICK, &mut cloning).await {
                Ok(cloned) => return cloned,
                Err(_) => progress.set(self.copied_bytes(pool, &source.domain_uid), bytes),
            }
        }
    }

    async fn clone_replica(
        &self,
        pool: &str,
        (id, bytes): (VolumeId, u64),
        source: &ReplicaSource,
        is_cold: bool,
    ) -> Result<Option<VolumeInfo>, Error> {
        let (pool, original) = (self.pool(pool)?, source.volume_uid.parse::<VolumeId>()?);
        let invalid = |_| Error::Domain("replica.domain_uid: invalid; accepted: a UUID".into());
        let domain = source.domain_uid.parse().map_err(invalid)?;
        let activity = pool.activity(domain);
        // The desired state that names this volume has cancelled any scheduled round.
        let _turn = activity.turn.acquire().await;
        let mut have = pool.scan(domain).await?;
        let snapshot = if original == id {
            // Growing the clone instead would make ZFS refuse the next round.
            let has_grown = plan::newest_of(&have, id).is_some_and(|it| it.bytes < bytes);
            if is_cold || has_grown {
                let wanted = self.desired.borrow().in_pool(domain, &pool.pool.id).cloned();
                let Some(wanted) = wanted else { return Ok(None) };
                let wanted = &WantedReplica { bytes_per_second: 0, ..wanted };
                let mode = PullMode::Migration { is_cold };
                let pull = Pull { replicas: self, pool, domain, wanted, mode };
                if or_full_copy(domain, pull.run(&have, &[id], None).await)?.is_none() {
                    return Ok(None);
                }
                have = pool.scan(domain).await?;
            }
            let Some(newest) = plan::newest_of(&have, id) else { return Ok(None) };
            newest
        } else {
            let part =
                plan::complete_round(&have).into_iter().find(|it| it.name.volume == original);
            let what = format!("a complete replica of volume {original}");
            part.ok_or_else(|| PoolError::NotFound { what, pool: pool.pool.id.clone() })?
        };
        let (guid, bytes) = (snapshot.guid, bytes.max(snapshot.bytes));
        pool.call(move |zfs| {
            zfs.volume_from_replica(id, guid)?;
            zfs.grow_volume(id, bytes).map(Some)
        })
        .await
    }

    /// Before a volume is deleted, saves its snapshots if this node should keep them as a replica.
    /// Blocks.
    pub(in crate::storage) fn detach(&self, pool: &str, id: VolumeId) -> Result<(), Error> {
        let domains: Vec<Uuid> = {
            let desired = self.desired.borrow();
            let kept = desired.wanted.iter().filter(|(_, it)| !it.is_source && it.pool == pool);
            kept.map(|(domain, _)| *domain).collect()
        };
        match self.pool(pool) {
            Ok(pool) if !domains.is_empty() => {
                pool.with_zfs(|zfs| zfs.detach_replica(id, &domains))
            }
            _ => Ok(()),
        }
    }

    /// The replication of a domain that this node owns.
    pub(crate) fn source_of(&self, domain: &str) -> Option<WantedReplica> {
        let wanted = self.desired.borrow().wanted.get(&domain.parse().ok()?).cloned();
        wanted.filter(|wanted| wanted.is_source && !wanted.peer_address.is_empty())
    }

    /// The bytes sent or received in a domain's current round.
    pub(crate) fn copied_bytes(&self, pool: &str, domain: &str) -> u64 {
        let (Ok(pool), Ok(domain)) = (self.pool(pool), domain.parse()) else { return 0 };
        pool.activity(domain).copied_bytes.load(Ordering::Relaxed)
    }

    /// Source: calls CatchUp. After an error, the destination's volumes may still change.
    pub(crate) async fn request_catch_up(
        &self,
        address: &str,
        request: CatchUpRequest,
    ) -> Result<CatchUpResponse, Error> {
        let Ok(channel) = connect(address, &self.dialer).await else {
            return Ok(CatchUpResponse::default());
        };
        match ReplicaServiceClient::new(channel).catch_up(request).await {
            Ok(response) => Ok(response.into_inner()),
            Err(status) => Err(Error::Domain(format!("{address}: {}", status.message()))),
        }
    }

    /// Destination: implements CatchUp.
    pub(super) async fn catch_up(
        &self,
        domain: Uuid,
        request: CatchUpRequest,
    ) -> Result<CatchUpResponse, Error> {
        let wanted = {
            let desired = self.desired.borrow();
            let is_expected = desired.incoming.get(&domain) == Some(&request.migration_id);
            desired.wanted.get(&domain).filter(|_| is_expected).cloned()
        };
        let Some(wanted) = wanted else { return Ok(CatchUpResponse::default()) };
        let wanted = &WantedReplica { bytes_per_second: request.bytes_per_second, ..wanted };
        let (pool, mode) = (self.pool(&wanted.pool)?, PullMode::CatchUp(&request.migration_id));
        let (pull, activity) =
            (Pull { replicas: self, pool, domain, wanted, mode }, pool.activity(domain));
        let _turn = pull.while_wanted(activity.turn.acquire()).await?;
        let volume_uids = update_volumes(&pull).await?;
        Ok(CatchUpResponse {
            volume_uids,
            sent_bytes: activity.copied_bytes.swap(0, Ordering::Relaxed),
        })
    }
}

/// Pulls a round into the volumes that have its base, and returns their uids.
async fn update_volumes(pull: &Pull<'_>) -> Result<Vec<String>, Error> {
    let pool = pull.pool;
    let (have, volumes) = (pool.scan(pull.domain).await?, parse_volumes(&pull.wanted.volume_uids)?);
    let mut updated = Vec::new();
    let started = pull.while_wanted(pull.start(&have, &volumes)).await?;
    let Some((mut client, transfers)) = or_full_copy(pull.domain, started)? else {
        return Ok(updated);
    };
    for (name, base_guid) in transfers {
        if !have.snapshots.iter().any(|it| it.guid == base_guid && it.is_on(name.volume)) {
            continue;
        }
        let command = pool.call(move |zfs| zfs.catch_up_command(&name)).await?;
        let received = pull.receive(&mut client, command, name, base_guid).await;
        pool.call(move |zfs| zfs.drop_cache(name.volume)).await?;
        updated.extend(or_full_copy(pull.domain, received)?.map(|()| name.volume.to_string()));
    }
    Ok(updated)
}

/// Turns a failure into `None` if the migration can continue with a full copy.
fn or_full_copy<T>(domain: Uuid, result: Result<T, Error>) -> Result<Option<T>, Error> {
    match result {
        Ok(value) => Ok(Some(value)),
        // A full copy would need even more space.
        Err(error @ Error::NoRoom(_)) => Err(error),
        // A `zfs receive` that has timed out may still complete.
        Err(error @ Error::InPool(PoolError::Cancelled | PoolError::Timeout { .. })) => Err(error),
        Err(error) => {
            tracing::warn!(uid = %domain, %error, "cannot update the replica: the migration copies the whole disk");
            Ok(None)
        }
    }
}
