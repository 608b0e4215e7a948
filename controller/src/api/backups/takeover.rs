//! The leader's side of [`takeover`]: it reads and writes the targets' records of their writer.

use std::time::Duration;

use drover_backup::{Access, StateKey, Target};
use drover_proto::raft::v1::ClusterIdentityRecord;
use drover_proto::v1::{BackupTarget, Finding, TakeOverClusterRequest, TargetWriter};
use futures::future::join_all;
use tokio::time::{Instant, sleep, timeout};

use super::targets::{TEST_WAIT, present};
use crate::api::errors::Fault;
use crate::api::requests::Call;
use crate::api::service::{CALL_WAIT, Service};
use crate::api::validate;
use crate::model::World;
use crate::store::{Record, Txn, View};
use crate::workflows::backup::{takeover, target};
use crate::workflows::{Context, Refusal};

/// Agents check the record before each job, so this only delays the report.
const READ_INTERVAL: Duration = Duration::from_secs(10);
/// Stands for the writer of a target that a takeover could not reach.
const UNCONFIRMED: &str = "unknown, because the takeover could not write to the target";

/// A client with the controllers' credentials and state key.
pub(super) fn client(target: &BackupTarget, access: Access) -> Result<Target, Refusal> {
    let state_key = StateKey::from_bytes(&target.state_key);
    Ok(validate::backup_target(target)?.with_access(access).with_state_key(state_key))
}

impl Service {
    pub(super) async fn take_over(
        &self,
        mut request: TakeOverClusterRequest,
    ) -> Result<Vec<BackupTarget>, Fault> {
        let call = Call::take(&mut request)?;
        if !request.target.is_empty() {
            validate::backup_target_id("target", &request.target)?;
        }
        // A call that is refused must not stop the previous writer.
        let chosen = |cx: &Context<'_>, _: &View| {
            Ok((Txn::new(), (takeover::targets(cx.world, &request.target)?, cx.world.clone())))
        };
        let (_, (ids, world)) = self.decide(Instant::now() + CALL_WAIT, chosen).await?;
        let settings =
            |world: &World, id: &String| world.backups.targets.get(id)?.value.target.clone();
        if !call.is_done(&self.read().await?)? {
            let own = self.establish_writer_id().await?;
            let claims = ids.iter().map(|id| claim(id, settings(&world, id), &own));
            let writers = join_all(claims).await;
            self.once(&call, |cx| takeover::take_over(cx, &writers)).await?;
        }
        let world = self.cluster_snapshot().await?.world;
        Ok(ids.iter().filter_map(|id| settings(&world, id)).map(|it| present(&world, it)).collect())
    }

    /// The name under which this cluster writes. A restore creates a new Raft group, and so a new name.
    pub(super) fn writer_id(&self, world: &World, view: &View) -> Option<String> {
        let uid = view.all::<ClusterIdentityRecord>().next()?.value.uid;
        Some(match world.group.as_ref().map_or("", |row| &row.value.group) {
            "" => format!("{} (uid {uid})", self.cluster_id),
            group => format!("{} (uid {uid}, restore {group})", self.cluster_id),
        })
    }

    /// Like [`Self::writer_id`], but creates the identity of a cluster that has had no node yet.
    pub(super) async fn establish_writer_id(&self) -> Result<String, Fault> {
        let create = |cx: &Context<'_>, view: &View| {
            if self.writer_id(cx.world, view).is_some() {
                return Ok((Txn::new(), ()));
            }
            let after_restore = cx.world.cluster.as_ref().is_some_and(|row| row.value.restored);
            let identity =
                ClusterIdentityRecord { uid: cx.ids.uuid(), after_restore, ..Default::default() };
            let txn = Txn::new().term_is(cx.term).absent::<ClusterIdentityRecord>(identity.key());
            Ok((txn.put(&identity), ()))
        };
        self.decide(Instant::now() + CALL_WAIT, create).await?;
        let cluster = self.cluster_snapshot().await?;
        self.writer_id(&cluster.world, &cluster.view).ok_or(Fault::Contended)
    }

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
            join_all(rows.map(|(id, held)| self.refresh_writer(id, held, &own))).await;
            sleep(READ_INTERVAL).await;
        }
    }

    /// A target that cannot be read keeps its writer. The jobs and the hourly state report the failure.
    async fn refresh_writer(&self, id: &str, held: &BackupTarget, own: &str) {
        let Ok(client) = client(held, Access::Unchecked) else { return };
        let known = held.writer.as_ref().map_or("", |writer| &writer.other);
        let read = timeout(TEST_WAIT, find_writer(&client, own, known)).await;
        let Ok(Ok(writer)) = read else { return };
        self.commit_alone(|cx, _| {
            // A takeover during the read is newer.
            let now = cx.world.backups.targets.get(id).and_then(|row| row.value.target.as_ref());
            let is_current = now.is_some_and(|now| {
                (now.create_time, &now.writer) == (held.create_time, &held.writer)
            });
            if is_current { takeover::note_writer(cx, id, &writer) } else { Txn::new() }
        })
        .await;
    }

    /// The findings of `doctor` about the ownership of targets.
    pub(in crate::api) fn target_findings(world: &World) -> Vec<Finding> {
        if takeover::is_awaited(world) {
            let (advice, has_targets) =
                (takeover::advice(world), !world.backups.targets.is_empty());
            let finding = Finding::new("takeover", takeover::WAITING.to_owned());
            return vec![finding.warn_if(true, advice).fail_if(has_targets, advice)];
        }
        let findings = world.backups.targets.iter().filter_map(|(id, row)| {
            let held = row.value.target.as_ref()?;
            if let Some(why) = target::taken_over(held) {
                return Some(Finding::new("takeover", why).fail(&format!(
                    "shut down the cluster that was replaced, or run vpsctl cluster take-over --target {id}"
                )));
            }
            (held.state_key.is_empty() && !held.skip_cluster_state).then(|| {
                let message = format!("{}: a node could forge the stored cluster state", held.name);
                let advice = format!("run vpsctl backup target update {id} --key-file FILE");
                Finding::new("backups", message).warn_if(true, &advice)
            })
        });
        findings.collect()
    }
}

/// Reads a target's writer. One without a record gets this cluster, unless it is `known` to have had
/// another writer.
pub(super) async fn find_writer(
    client: &Target,
    own: &str,
    known: &str,
) -> drover_backup::Result<TargetWriter> {
    let other = match client.writer().await? {
        Some(writer) if writer == own => String::new(),
        Some(writer) => writer,
        None if known.is_empty() || known.starts_with(UNCONFIRMED) => {
            client.set_writer(own).await?;
            String::new()
        }
        None => known.to_owned(),
    };
    Ok(TargetWriter { id: own.to_owned(), other })
}

/// Records this cluster in a target. One that is down must not keep the others from being used.
async fn claim(id: &str, target: Option<BackupTarget>, own: &str) -> (String, TargetWriter) {
    let target = target.unwrap_or_default();
    let write = async {
        let client = client(&target, Access::Unchecked).map_err(|refusal| refusal.to_string())?;
        client.set_writer(own).await.map_err(|error| error.to_string())
    };
    let mut writer = TargetWriter { id: own.to_owned(), other: String::new() };
    let written = timeout(TEST_WAIT, write).await.map_err(|error| error.to_string()).flatten();
    if let Err(error) = written
        && target.writer.as_ref() != Some(&writer)
    {
        writer.other = format!("{UNCONFIRMED}: {error}");
    }
    (id.to_owned(), writer)
}
