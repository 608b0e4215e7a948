//! The leader's background work for backups: it runs the schedules, and stores the cluster's state in
//! each target.

use std::num::NonZeroUsize;
use std::time::{Duration, SystemTime};

use drover_backup::Access;
use drover_proto::raft::v1::ClusterIdentityRecord;
use drover_proto::v1::{BackupTarget, EventSeverity};
use drover_types::Reason;
use futures::TryStreamExt;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::io::StreamReader;

use crate::api::handlers::backups::writer::client;
use crate::api::handlers::cluster_backup;
use crate::api::pipeline::service::{CALL_WAIT, Service};
use crate::model::{BackupTargetRecord, CLUSTER_KEY};
use crate::session::{ClusterSnapshot, run_blocking};
use crate::store::{CommitError, Txn};
use crate::workflows::backup::schedule::BackupScheduler;
use crate::workflows::backup::target::require_writable;
use crate::workflows::engine::batch::into_batches;
use crate::workflows::{Context, timestamp};

const TICK: Duration = Duration::from_secs(1);
const STATE_INTERVAL_MS: i64 = 60 * 60_000;
const STATE_RETRY_MS: i64 = 5 * 60_000;
const STATE_WAIT: Duration = Duration::from_secs(10 * 60);
const STATES_KEPT: NonZeroUsize = NonZeroUsize::new(48).unwrap();

impl Service {
    /// Makes scheduled backups while this member is the leader.
    pub async fn serve_backups(self) {
        tokio::join!(
            self.run_schedules(),
            Box::pin(self.store_states()),
            Box::pin(self.watch_writers(TICK)),
            self.run_jobs(TICK),
        );
    }

    async fn run_schedules(&self) {
        let mut scheduler = BackupScheduler::default();
        loop {
            sleep(TICK).await;
            self.run_schedules_once(&mut scheduler).await;
        }
    }

    /// Begins the backups, deletions and verifications that are due in the scheduler's next slice.
    pub async fn run_schedules_once(&self, scheduler: &mut BackupScheduler) {
        let cluster = self.snapshot_to_act_on().filter(|_| self.check_disk_space().is_ok());
        let steps =
            cluster.map(|cluster| run_blocking(|| scheduler.steps(&self.context(&cluster))));
        for batch in into_batches(steps.unwrap_or_default()) {
            let mut rest = Some(batch);
            // An outdated step is dropped, and found again in the next round.
            while let Some(batch) = rest.take() {
                let committed = self.store.commit(batch.txn(), Instant::now() + CALL_WAIT).await;
                if let Err(CommitError::Guard { index, .. }) = committed {
                    rest = batch.without(index);
                }
            }
        }
    }

    async fn store_states(&self) {
        loop {
            sleep(TICK).await;
            self.store_states_once().await;
        }
    }

    /// Stores the cluster's state in the targets where that is due.
    pub async fn store_states_once(&self) {
        let Some(cluster) = self.snapshot_to_act_on() else { return };
        let clock_ms = self.context(&cluster).clock_ms();
        let rows = cluster.world.backups.targets.values().map(|row| &row.value);
        let due = rows.filter(|row| row.cluster_state_clock_ms <= clock_ms);
        let due = due.filter(|row| require_writable(&cluster.world, &row.id).is_ok());
        let due = due.filter_map(|row| Some((&row.id, row.target.as_ref()?)));
        let uploads =
            due.filter(|(_, target)| !target.skip_cluster_state).map(|(id, target)| async {
                let late = |_| "the upload did not finish within ten minutes".to_owned();
                let stored = timeout(STATE_WAIT, self.store_state(&cluster, target))
                    .await
                    .map_err(late)
                    .flatten();
                self.commit_alone(|cx, _| record_outcome(cx, id, target, stored)).await;
            });
        futures::future::join_all(uploads).await;
    }

    async fn store_state(
        &self,
        cluster: &ClusterSnapshot,
        target: &BackupTarget,
    ) -> Result<(), String> {
        let own = self.writer_id(&cluster.world, &cluster.view).unwrap_or_default();
        let client = client(target, Access::Writer(own)).map_err(|refusal| refusal.to_string())?;
        // A target from an earlier release can be older than the cluster's identity.
        let identity = cluster.view.all::<ClusterIdentityRecord>().next();
        let uid = identity.map_or_else(|| uuid::Uuid::nil().to_string(), |row| row.value.uid);
        let file = cluster_backup::stream(&self.cluster_id, cluster.view.clone().into());
        let file =
            StreamReader::new(file.map_ok(|piece| piece.data).map_err(std::io::Error::other));
        client.put_state(&uid, SystemTime::now(), file).await.map_err(|error| error.to_string())?;
        client.prune_states(&uid, STATES_KEPT).await.map_err(|error| error.to_string())
    }
}

/// Records an upload with these settings, unless they have changed since.
fn record_outcome(
    cx: &Context<'_>,
    id: &str,
    used: &BackupTarget,
    stored: Result<(), String>,
) -> Txn {
    let row =
        cx.world.backups.targets.get(id).filter(|row| row.value.target.as_ref() == Some(used));
    let Some(row) = row else { return Txn::new() };
    let (mut txn, mut target) = (Txn::new().term_is(cx.term).unchanged(row), used.clone());
    let wait_ms = if stored.is_ok() { STATE_INTERVAL_MS } else { STATE_RETRY_MS };
    match &stored {
        Ok(()) => target.cluster_state_time = Some(timestamp(cx.now.wall_ms)),
        Err(why) if used.cluster_state_error.is_empty() => {
            let message = format!("cannot store the cluster's state in {}: {why}", used.name);
            txn = txn.put(&cx.event(
                EventSeverity::Error,
                CLUSTER_KEY.into(),
                Reason::BackupFailed,
                message,
            ));
        }
        Err(_) => {}
    }
    target.cluster_state_error = stored.err().unwrap_or_default();
    let cluster_state_clock_ms = cx.clock_ms() + wait_ms;
    txn.put(&BackupTargetRecord { id: id.to_owned(), target: Some(target), cluster_state_clock_ms })
}
