//! Has nodes copy the snapshots of captured images: see `workflows/domain/snapshot/capture.rs`.
//!
//! A node copies one capture at a time, so the others wait for their turn.

use std::collections::BTreeSet;
use std::time::Duration;

use drover_proto::agent::v1::VolumeSource;
use drover_proto::agent::v1::agent_service_client::AgentServiceClient;
use drover_proto::v1::{Image, OperationError};
use drover_types::Reason;
use futures::stream::{FuturesUnordered, StreamExt};
use tokio::time::{Instant, sleep, timeout};
use tonic::{Code, Status};

use crate::api::access::Permit;
use crate::api::handlers::images::import::{DRAIN_TIMEOUT, IDLE_TIMEOUT, drain};
use crate::api::pipeline::service::{CALL_WAIT, Service};
use crate::model::SnapshotRecord;
use crate::workflows::Context;
use crate::workflows::domain::snapshot::capture;

/// How often the leader looks for new captures, and for the end of those that it is copying.
const TICK: Duration = Duration::from_millis(250);
/// The pause after an attempt that has failed or found the node's import slots taken.
const RETRY_PAUSE: Duration = Duration::from_secs(3);
/// With their pauses, these attempts outlast the restart of an agent.
const ATTEMPTS_MAX: u32 = 5;

impl Service {
    /// Copies the snapshots of captures while this member is the leader.
    pub async fn serve_captures(self) {
        let (mut copies, mut operations) = (FuturesUnordered::new(), BTreeSet::<String>::new());
        let mut ticks = tokio::time::interval(TICK);
        ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                Some(ended) = copies.next() => {
                    operations.remove::<String>(&ended);
                },
                _ = ticks.tick() => {}
            }
            let Some(cluster) = self.snapshot_to_act_on() else { continue };
            for snapshot in capture::pending(&self.context(&cluster)) {
                if !operations.contains(&snapshot.capture)
                    && let Ok(permit) = self.stream_limits.capture(&snapshot.node)
                {
                    operations.insert(snapshot.capture.clone());
                    copies.push(self.run_capture(snapshot.clone(), permit));
                }
            }
        }
    }

    /// Returns the operation's id when it has ended, or is no longer this member's to copy.
    async fn run_capture(&self, snapshot: SnapshotRecord, _permit: Permit) -> String {
        let mut attempts = 0;
        while self.is_pending(&snapshot) {
            let Err(status) = self.attempt_capture(&snapshot).await else { break };
            let is_queued = status.code() == Code::ResourceExhausted
                && self.holds_on_leader(|cx| capture::is_pool_open(cx, &snapshot));
            attempts += u32::from(!is_queued);
            let is_final = matches!(status.code(), Code::NotFound | Code::InvalidArgument);
            if is_final || attempts >= ATTEMPTS_MAX {
                let message = format!("nodes/{}: {}", snapshot.node, status.message());
                let why = OperationError { reason: Reason::SnapshotFailed.into(), message };
                if self.commit_alone(|cx, _| capture::fail(cx, &snapshot.capture, why)).await {
                    break;
                }
            }
            sleep(RETRY_PAUSE).await;
        }
        snapshot.capture
    }

    fn holds_on_leader(&self, condition: impl FnOnce(&Context<'_>) -> bool) -> bool {
        self.snapshot_to_act_on().is_some_and(|cluster| condition(&self.context(&cluster)))
    }

    fn is_pending(&self, snapshot: &SnapshotRecord) -> bool {
        self.holds_on_leader(|cx| capture::pending(cx).iter().any(|it| it.id == snapshot.id))
    }

    async fn attempt_capture(&self, snapshot: &SnapshotRecord) -> Result<(), Status> {
        let Some(image) = self.copy_capture(snapshot).await? else { return Ok(()) };
        let finished = self.decide(Instant::now() + CALL_WAIT, |cx, _| {
            Ok((capture::finish(cx, &snapshot.capture, &snapshot.node_id(), &image)?, ()))
        });
        Ok(finished.await.map(drop)?)
    }

    /// The image that the node has made; `None` if the copy was abandoned in time.
    async fn copy_capture(&self, snapshot: &SnapshotRecord) -> Result<Option<Image>, Status> {
        let part = snapshot.parts.first().cloned().unwrap_or_default();
        let source =
            VolumeSource { pool: part.pool, volume_uid: part.volume_uid, snapshot_uid: part.uid };
        let stalled = |_| Status::deadline_exceeded("the copy has stopped making progress");
        let mut client = AgentServiceClient::new(self.connect_agent(&snapshot.node).await?);
        let response = timeout(IDLE_TIMEOUT, client.create_image(source)).await.map_err(stalled)?;
        let mut outputs = response?.into_inner();
        let mut deadline = Instant::now() + IDLE_TIMEOUT;
        while self.is_pending(snapshot) {
            let message = match timeout(TICK, outputs.message()).await {
                Err(elapsed) if Instant::now() >= deadline => return Err(stalled(elapsed)),
                Err(_) => continue,
                Ok(message) => message?,
            };
            match message.ok_or_else(|| Status::aborted("the copy ended without an image"))?.image {
                Some(image) => return Ok(Some(image)),
                None => deadline = Instant::now() + IDLE_TIMEOUT,
            }
        }
        Ok(timeout(DRAIN_TIMEOUT, drain(outputs, false)).await.ok().flatten())
    }
}
