//! Deletes and verifies the backups of domains that have no reachable node. No other node may get
//! their keys.

use std::collections::BTreeMap;
use std::num::NonZeroU64;
use std::time::Duration;

use drover_backup::{Access, Control, DomainKey, ErrorKind, RateLimit, Share};
use drover_proto::agent::v1::{JobState, ObservedJob};
use drover_proto::v1::BackupState;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::sleep;
use uuid::Uuid;

use crate::api::handlers::backups::writer::client;
use crate::api::pipeline::service::Service;
use crate::model::{BackupRecord, World, content_of};
use crate::workflows::backup::{jobs, target};

/// Attempts to store a result. If all fail, the job runs again.
const COMMIT_TRIES: usize = 3;

impl Service {
    /// Runs the leader's jobs, and cancels those that have ended or belong to another leader.
    pub async fn run_jobs(&self, tick: Duration) {
        let (mut tasks, mut running) = (JoinSet::new(), BTreeMap::<String, AbortHandle>::new());
        let id_of = |backup: &BackupRecord| backup.job.clone().unwrap_or_default().id;
        loop {
            sleep(tick).await;
            while let Some(ended) = tasks.try_join_next() {
                if let Some(panic) = ended.err().and_then(|error| error.try_into_panic().ok()) {
                    std::panic::resume_unwind(panic);
                }
            }
            running.retain(|_, task| !task.is_finished());
            let world = self.snapshot_to_act_on().map(|cluster| cluster.world).unwrap_or_default();
            let listed = jobs::of_leader(&world);
            let ended = running.iter().filter(|(id, _)| listed.iter().all(|it| id_of(it) != **id));
            ended.for_each(|(_, task)| task.abort());
            for backup in listed {
                running.entry(id_of(&backup)).or_insert_with(|| {
                    tasks.spawn(Box::pin(self.clone().run_job(world.clone(), backup, tick)))
                });
            }
        }
    }

    async fn run_job(self, world: World, backup: BackupRecord, tick: Duration) {
        let result = Box::pin(work(world, &backup)).await.unwrap_or_else(|error| ObservedJob {
            state: JobState::Failed.into(),
            error,
            ..ObservedJob::default()
        });
        for _ in 0..COMMIT_TRIES {
            if self.commit_alone(|cx, _| jobs::conclude(cx, &backup, &result)).await {
                return;
            }
            sleep(tick).await;
        }
    }
}

/// Does what an agent would. Fails if the rows do not name a backup.
async fn work(world: World, backup: &BackupRecord) -> Result<ObservedJob, String> {
    let row = world.backups.targets.get(&backup.target);
    let settings = row.and_then(|row| row.value.target.clone()).unwrap_or_default();
    let access = match &settings.writer {
        _ if target::require_writable(&world, &backup.target).is_err() => Access::ReadOnly,
        Some(writer) => Access::Writer(writer.id.clone()),
        None => Access::Unchecked,
    };
    let rate_limit = NonZeroU64::new(world.backup_limits().bytes_per_second).map(RateLimit::new);
    // A verification can take hours, and must not keep old rows in memory.
    drop(world);
    let uuid = |text: &str| text.parse::<Uuid>().map_err(|error| format!("{text:?}: {error}"));
    let (id, uid) = (uuid(&backup.id)?, uuid(&content_of(backup).domain_uid)?);
    let key = DomainKey::from_bytes(&backup.key).map_err(|error| error.to_string())?;
    let backups = client(&settings, access).map_err(|why| why.to_string())?.domain(uid, &key);
    let is_deletion = backup.state() == BackupState::Deleting;
    let result = match is_deletion {
        true => backups.delete(id).await,
        false => {
            backups.verify(id, Share::ALL, &Control { rate_limit, ..Control::default() }).await
        }
    };
    let Err(error) = result else {
        return Ok(ObservedJob { state: JobState::Succeeded.into(), ..ObservedJob::default() });
    };
    let is_damage =
        !is_deletion && matches!(error.kind(), ErrorKind::Damaged | ErrorKind::NotFound);
    Ok(ObservedJob {
        state: if is_damage { JobState::Damaged } else { JobState::Failed }.into(),
        error: error.to_string(),
        damaged_backup: error.damaged_backup().map(|id| id.to_string()).unwrap_or_default(),
        ..ObservedJob::default()
    })
}
