//! Notices takeovers of backup targets.

use std::time::Duration;

use drover_backup::Access;
use drover_proto::v1::BackupTarget;
use futures::future::join_all;
use tokio::time::{sleep, timeout};

use crate::api::handlers::backups::writer::{TEST_WAIT, client, find_writer};
use crate::api::pipeline::service::Service;
use crate::store::Txn;
use crate::workflows::backup::takeover;

/// Agents check the record before each job, so this only delays the report.
const READ_INTERVAL: Duration = Duration::from_secs(10);

impl Service {
    /// Notices takeovers by other clusters while this member is the leader.
    pub(super) async fn watch_writers(&self, tick: Duration) {
        loop {
            sleep(tick).await;
            let Some(cluster) = self.snapshot_to_act_on() else { continue };
            let world = &cluster.world;
            if takeover::is_awaited(world) || world.backups.targets.is_empty() {
                continue;
            }
            let Some(own) = self.writer_id(world, &cluster.view) else { continue };
            let rows = world.backups.targets.values().map(|row| &row.value);
            let rows = rows.filter_map(|row| Some((&row.id, row.target.as_ref()?)));
            join_all(rows.map(|(id, stored)| self.refresh_writer(id, stored, &own))).await;
            sleep(READ_INTERVAL).await;
        }
    }

    /// A target that cannot be read keeps its writer. The jobs and the hourly state report the failure.
    async fn refresh_writer(&self, id: &str, stored: &BackupTarget, own: &str) {
        let Ok(client) = client(stored, Access::Unchecked) else { return };
        let known = stored.writer.as_ref().map_or("", |writer| &writer.other);
        let read = timeout(TEST_WAIT, find_writer(&client, own, known)).await;
        let Ok(Ok(writer)) = read else { return };
        self.commit_alone(|cx, _| {
            // A takeover during the read is newer.
            let now = cx.world.backups.targets.get(id).and_then(|row| row.value.target.as_ref());
            let is_current = now.is_some_and(|now| {
                (now.create_time, &now.writer) == (stored.create_time, &stored.writer)
            });
            if is_current { takeover::note_writer(cx, id, &writer) } else { Txn::new() }
        })
        .await;
    }
}
