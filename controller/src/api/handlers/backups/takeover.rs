//! The leader's side of [`takeover`]: the call, this cluster's name as a writer, and `doctor`'s findings.

use drover_proto::raft::v1::ClusterIdentityRecord;
use drover_proto::v1::{BackupTarget, Finding, TakeOverClusterRequest};
use futures::future::join_all;
use tokio::time::Instant;

use super::targets::present;
use super::writer::claim;
use crate::api::errors::Fault;
use crate::api::pipeline::requests::Call;
use crate::api::pipeline::service::{CALL_WAIT, Service};
use crate::api::validate;
use crate::model::World;
use crate::store::{Record, Txn, View};
use crate::workflows::Context;
use crate::workflows::backup::{takeover, target};

impl Service {
    pub(in crate::api) async fn take_over(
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
    pub(in crate::api) fn writer_id(&self, world: &World, view: &View) -> Option<String> {
        let uid = view.all::<ClusterIdentityRecord>().next()?.value.uid;
        Some(match world.group.as_ref().map_or("", |row| &row.value.group) {
            "" => format!("{} (uid {uid})", self.cluster_id),
            group => format!("{} (uid {uid}, restore {group})", self.cluster_id),
        })
    }

    /// Like [`Self::writer_id`], but creates the identity of a cluster that has had no node yet.
    pub(in crate::api) async fn establish_writer_id(&self) -> Result<String, Fault> {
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

    /// The findings of `doctor` about the ownership of targets.
    pub(in crate::api) fn target_findings(world: &World) -> Vec<Finding> {
        if takeover::is_awaited(world) {
            let (advice, has_targets) =
                (takeover::advice(world), !world.backups.targets.is_empty());
            let finding = Finding::new("takeover", takeover::WAITING.to_owned());
            return vec![finding.warn_if(true, advice).fail_if(has_targets, advice)];
        }
        let findings = world.backups.targets.iter().filter_map(|(id, row)| {
            let stored = row.value.target.as_ref()?;
            if let Some(why) = target::taken_over(stored) {
                return Some(Finding::new("takeover", why).fail(&format!(
                    "shut down the cluster that was replaced, or run vpsctl cluster take-over --target {id}"
                )));
            }
            (stored.state_key.is_empty() && !stored.skip_cluster_state).then(|| {
                let message = format!("{}: a node could forge the stored cluster state", stored.name);
                let advice = format!("run vpsctl backup target update {id} --key-file FILE");
                Finding::new("backups", message).warn_if(true, &advice)
            })
        });
        findings.collect()
    }
}
