//! Has ZFS bring a migration's destination up to date from its replica, while the VMM waits.

use std::time::Duration;

use drover_proto::agent::v1::{CatchUpRequest, WantedReplica};
use drover_proto::vmm::v1::{ReplicaProgress, SetAllocationRequest};

use super::Domain;
use crate::desired::Disk;
use crate::error::Error;

const PROGRESS_INTERVAL: Duration = Duration::from_secs(2);

impl Domain {
    /// The domain's replication and the disks that it covers, if the VMM can wait for them.
    pub(super) fn replicated(&self, disks: &[Disk]) -> Option<(WantedReplica, Vec<Disk>)> {
        self.vmm.status().filter(|status| status.supports_replicas)?;
        let wanted = self.storage.replicas.source_of(&self.uid)?;
        let disks = disks.iter().filter(|it| !it.copied && wanted.volume_uids.contains(&it.volume));
        let disks = disks.cloned().collect();
        Some((wanted, disks))
    }

    /// Must be called after StartMigration has returned, so that the VMM tracks every write that
    /// the round misses. After an error, a VMM that is waiting fails the migration.
    pub(super) fn catch_up(
        &self,
        request: CatchUpRequest,
        wanted: WantedReplica,
        disks: Vec<Disk>,
    ) {
        let Ok(mut client) = self.client() else { return };
        let (replicas, uid) = (self.storage.replicas.clone(), self.uid.clone());
        let migration_id = request.migration_id.clone();
        let send_allocation = self.allocation_sender(&migration_id);
        let message = move |progress| SetAllocationRequest {
            migration_id: migration_id.clone(),
            replica: Some(progress),
            ..SetAllocationRequest::default()
        };
        let run = async move {
            let mut call = Box::pin(replicas.request_catch_up(&wanted.peer_address, request));
            let done = loop {
                if let Ok(done) = tokio::time::timeout(PROGRESS_INTERVAL, &mut call).await {
                    break done?;
                }
                let sent_bytes = replicas.copied_bytes(&wanted.pool, &wanted.domain_uid);
                client
                    .set_allocation(message(ReplicaProgress { sent_bytes, ..Default::default() }))
                    .await?;
            };
            let copied = disks.into_iter().filter(|disk| done.volume_uids.contains(&disk.volume));
            let copied_disks = copied.map(|disk| disk.serial).collect();
            let end = ReplicaProgress { finished: true, copied_disks, sent_bytes: done.sent_bytes };
            client.set_allocation(message(end)).await?;
            send_allocation(&done.volume_uids);
            Ok::<_, Error>(())
        };
        tokio::spawn(async move {
            if let Err(error) = run.await {
                tracing::warn!(uid, %error, "cannot update the replica for the migration");
            }
        });
    }
}
