//! Handlers of `drover.v1.SnapshotService`. The node's agent reads a snapshot's content, and the
//! leader relays it block by block without storing it.

use std::ops::Bound;
use std::pin::Pin;
use std::time::Duration;

use drover_proto::agent::v1::agent_service_client::AgentServiceClient;
use drover_proto::agent::v1::{ReadVolumeRequest, VolumeSource, read_volume_request};
use drover_proto::v1::read_snapshot_request::Message;
use drover_proto::v1::snapshot_service_server::SnapshotService;
use drover_proto::v1::{
    CreateSnapshotRequest, DeleteSnapshotRequest, DeleteSnapshotResponse, GetSnapshotRequest,
    KnownBlocks, ListSnapshotsRequest, ListSnapshotsResponse, Operation, ReadSnapshotRequest,
    ReadSnapshotResponse, RestoreSnapshotRequest, Snapshot, SnapshotDisk, SnapshotState,
};
use futures::Stream;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, sleep, timeout};
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Channel;
use tonic::{Request, Response, Status, Streaming};

use super::backup_quota::{DiskRead, ReadEnd, node_timeout};
use crate::api::access::{caller, ordering, redact, tenancy};
use crate::api::errors::invalid;
use crate::api::pipeline::requests::Call;
use crate::api::pipeline::service::{CALL_WAIT, Service};
use crate::api::{page, validate};
use crate::model::{Observed, SnapshotPart, SnapshotRecord, is_hidden};
use crate::session::ClusterSnapshot;
use crate::store::Versioned;
use crate::workflows::domain::snapshot;
use crate::workflows::{Context, Refusal, etag};
use drover_types::{NodeId, Reason, SnapshotId};

/// The client's first message must come within this time.
const FIRST_WAIT: Duration = Duration::from_secs(10);
/// A read fails after this long without progress.
const IDLE_TIMEOUT: Duration = Duration::from_secs(120);
/// Capacity of the queues to the client and the agent. A message is at most slightly over 1 MiB.
const QUEUE: usize = 4;
const BLOCK_BYTES: u64 = 1 << 20;
const DIGEST_BYTES: usize = 32;
/// Maximum number of digests per message.
const DIGESTS_MAX: usize = 32768;

type Blocks = Pin<Box<dyn Stream<Item = Result<ReadSnapshotResponse, Status>> + Send>>;

#[tonic::async_trait]
impl SnapshotService for Service {
    type ReadSnapshotStream = Blocks;

    async fn create_snapshot(
        &self,
        request: Request<CreateSnapshotRequest>,
    ) -> Result<Response<Operation>, Status> {
        let (call, request) = Call::split(request)?;
        let id = validate::snapshot("name", &request.name)?;
        tenancy::check_snapshot(&id)?;
        let domain = validate::domain("domain", &request.domain)?;
        let operation = self
            .begin(&call, |cx| {
                // A tenant does not see the snapshots that it had of a domain that it has lost.
                if self.store.view().get::<SnapshotRecord>(id.as_str()).is_some() {
                    return Err(Refusal::AlreadyExists { name: id.name() });
                }
                if let Some(row) = cx.world.domains.get(&domain) {
                    let stored = cx.world.visible_snapshots_of(&row.value);
                    let stored = stored
                        .filter(|row| !snapshot::is_for_provider_backup(&row.value.id))
                        .count() as u64;
                    tenancy::check_plan(
                        cx.world,
                        &row.value,
                        "snapshots",
                        |plan| plan.snapshots,
                        stored,
                    )?;
                }
                snapshot::create_snapshot(cx, &id, &domain)
            })
            .await?;
        Ok(Response::new(operation))
    }

    async fn get_snapshot(
        &self,
        request: Request<GetSnapshotRequest>,
    ) -> Result<Response<Snapshot>, Status> {
        let id = validate::snapshot("name", &request.get_ref().name)?;
        let row = self.read().await?.get::<SnapshotRecord>(id.as_str());
        let row = row.ok_or_else(|| Refusal::NotFound { name: id.name() })?;
        Ok(Response::new(present(&row, &self.hub.observed())))
    }

    async fn list_snapshots(
        &self,
        request: Request<ListSnapshotsRequest>,
    ) -> Result<Response<ListSnapshotsResponse>, Status> {
        let request = request.into_inner();
        let size = page::size(request.page_size);
        let domain = validate::maybe_domain("domain", &request.domain)?;
        let filter = format!("snapshots of {}", request.domain);
        let after = page::after(&request.page_token, &filter)?;
        let of_domain = |row: &Versioned<SnapshotRecord>| {
            domain.as_ref().is_none_or(|domain| row.value.domain == domain.as_str())
        };
        let ClusterSnapshot { world, observed, .. } = self.cluster_snapshot().await?;
        let rows = world.snapshots.range::<str, _>((Bound::Excluded(&*after), Bound::Unbounded));
        let rows = rows.map(|(_, row)| row).filter(|row| of_domain(row) && !is_hidden(&row.value));
        let (snapshots, next_page_token) = page::fill(
            rows,
            size,
            &filter,
            |row| row.value.id.clone(),
            |row| present(row, &observed),
        );
        Ok(Response::new(ListSnapshotsResponse { snapshots, next_page_token }))
    }

    async fn restore_snapshot(
        &self,
        request: Request<RestoreSnapshotRequest>,
    ) -> Result<Response<Operation>, Status> {
        let (call, request) = Call::split(request)?;
        let id = validate::snapshot("name", &request.name)?;
        validate::restored_volumes(&request.volumes)?;
        let begin = |cx: &Context<'_>| {
            ordering::check_overwrite(cx.world, &request.volumes)?;
            match request.allow_restart {
                true => snapshot::restore_with_restart(cx, &id, &request.volumes),
                false => snapshot::restore_snapshot(cx, &id, &request.volumes),
            }
        };
        Ok(Response::new(self.begin(&call, begin).await?))
    }

    async fn delete_snapshot(
        &self,
        request: Request<DeleteSnapshotRequest>,
    ) -> Result<Response<DeleteSnapshotResponse>, Status> {
        let (call, request) = Call::split(request)?;
        let id = validate::snapshot("name", &request.name)?;
        self.once(&call, |cx| snapshot::delete_snapshot(cx, &id, &request.etag)).await?;
        Ok(Response::new(DeleteSnapshotResponse {}))
    }

    async fn read_snapshot(
        &self,
        request: Request<Streaming<ReadSnapshotRequest>>,
    ) -> Result<Response<Blocks>, Status> {
        let mut input = request.into_inner();
        let first = timeout(FIRST_WAIT, input.message())
            .await
            .map_err(|_| Status::deadline_exceeded("no first message received within 10 s"))??;
        let Some(Message::Spec(spec)) = first.and_then(|first| first.message) else {
            return Err(invalid("message", "", "spec, in the first message").into());
        };
        let id = validate::snapshot("spec.name", &spec.name)?;
        let source = self.dry_run(|cx| source(cx, &id, "spec.disk", spec.disk)).await?;
        let permit = self.stream_limits.backup(source.node.as_str())?;
        let channel = self.connect_agent(source.node.as_str()).await?;
        let counted = source.counted.clone();
        if let Some(read) = &counted {
            caller::hold(&read.domain, &read.domain_uid);
            self.decide(Instant::now() + CALL_WAIT, |cx, view| Ok((read.start(cx, view)?, ())))
                .await?;
        }
        self.audit_use(&spec.name);
        let (answers, receiver) = mpsc::channel(QUEUE);
        let service = self.clone();
        tokio::spawn(async move {
            let mut bytes = 0;
            let end = tokio::select! {
                end = relay(channel, source, input, &answers, &mut bytes) => end,
                () = answers.closed() => Ok(()),
            };
            if let Some(read) = counted {
                let how = ReadEnd::of(&end, answers.is_closed());
                let booked = service.decide(Instant::now() + CALL_WAIT, |cx, view| {
                    Ok((read.end(cx, view, bytes, how)?, ()))
                });
                if let Err(error) = booked.await {
                    tracing::warn!(domain = %read.domain, %error, "cannot record a backup's bytes as usage");
                }
            }
            drop(permit);
            if let Err(status) = end {
                // The caller may be gone.
                drop(answers.send(Err(status)).await);
            }
        });
        Ok(Response::new(Box::pin(ReceiverStream::new(receiver))))
    }
}

/// The snapshot disk to read, and the node that stores it.
pub(super) struct SnapshotSource {
    pub(super) node: NodeId,
    pub(super) volume: VolumeSource,
    pub(super) size_bytes: u64,
    /// `None` for the provider's backups, which are not the customer's usage.
    counted: Option<DiskRead>,
}

/// Finds a disk of a snapshot that can be read now. `field` is the path of `disk` in the request.
pub(super) fn source(
    cx: &Context<'_>,
    id: &SnapshotId,
    field: &str,
    disk: u32,
) -> Result<SnapshotSource, Refusal> {
    let record = &snapshot::known(cx, id)?.value;
    let refuse = |reason, message| Refusal::precondition(id.name(), reason, message);
    if record.state() != SnapshotState::Ready {
        return Err(refuse(Reason::SnapshotNotReady, snapshot::not_ready(record)));
    }
    let index = usize::try_from(disk).unwrap_or(usize::MAX);
    let part: &SnapshotPart = record.parts.get(index).ok_or_else(|| {
        let last = record.parts.len().saturating_sub(1);
        invalid(field, &disk.to_string(), &format!("a disk index from 0 to {last}"))
    })?;
    let node = record.node_id();
    if !cx.world.nodes.contains_key(&node) || cx.is_lost(node.as_str()) {
        let message = format!("{} is on {}, which is unreachable", id.name(), node.name());
        return Err(refuse(Reason::NodeLost, message));
    }
    Ok(SnapshotSource {
        counted: tenancy::is_tenant().then(|| DiskRead::new(record, disk)),
        node,
        volume: VolumeSource {
            pool: part.pool.clone(),
            volume_uid: part.volume_uid.clone(),
            snapshot_uid: part.uid.clone(),
        },
        size_bytes: part.size_bytes,
    })
}

/// Passes the digests that the client knows on to the agent, and the agent's blocks on to the
/// client.
async fn relay(
    channel: Channel,
    source: SnapshotSource,
    input: Streaming<ReadSnapshotRequest>,
    answers: &mpsc::Sender<Result<ReadSnapshotResponse, Status>>,
    sent_bytes: &mut u64,
) -> Result<(), Status> {
    let (feed, inputs) = mpsc::channel(QUEUE);
    let (fed, is_fed) = oneshot::channel();
    let SnapshotSource { node, volume, size_bytes, .. } = source;
    let first = read_volume_request::Message::Volume(volume);
    let known = async move {
        send_known(input, first, size_bytes.div_ceil(BLOCK_BYTES), feed).await?;
        // The reader may have ended before.
        let _ = fed.send(());
        Ok::<_, Status>(())
    };
    let blocks = async {
        let mut client = AgentServiceClient::new(channel);
        // The agent responds only after it has received all digests, so the timeout starts then.
        let silent = async {
            match is_fed.await {
                Ok(()) => sleep(IDLE_TIMEOUT).await,
                Err(_) => std::future::pending().await,
            }
        };
        let mut outputs = tokio::select! {
            outputs = client.read_volume(ReceiverStream::new(inputs)) => outputs?.into_inner(),
            () = silent => return Err(node_timeout(&node, IDLE_TIMEOUT)),
        };
        loop {
            let block = timeout(IDLE_TIMEOUT, outputs.message()).await;
            let Some(block) = block.map_err(|_| node_timeout(&node, IDLE_TIMEOUT))?? else {
                return Ok(());
            };
            *sent_bytes += block.data.len() as u64;
            if answers.send_timeout(Ok(block), IDLE_TIMEOUT).await.is_err() {
                return Err(Status::deadline_exceeded("the client stopped reading the snapshot"));
            }
        }
    };
    tokio::select! {
        end = blocks => end,
        Err(status) = known => Err(status),
    }
}

/// Sends the agent the volume to read and the client's known digests. Returns when either side
/// closes the stream; the agent reports its errors in its response.
async fn send_known(
    mut input: Streaming<ReadSnapshotRequest>,
    first: read_volume_request::Message,
    blocks: u64,
    feed: mpsc::Sender<ReadVolumeRequest>,
) -> Result<(), Status> {
    let mut next = 0;
    let mut message = first;
    loop {
        if feed.send(ReadVolumeRequest { message: Some(message) }).await.is_err() {
            return Ok(());
        }
        let request = timeout(IDLE_TIMEOUT, input.message()).await.map_err(|_| {
            Status::deadline_exceeded("known: the stream of known digests did not end in time")
        })??;
        message = match request.map(|request| request.message) {
            None => return Ok(()),
            Some(Some(Message::Known(known))) => {
                next = check_known(&known, next, blocks)?;
                read_volume_request::Message::Known(known)
            }
            Some(_) => {
                return Err(
                    invalid("message", "", "known, in every message after the first").into()
                );
            }
        };
    }
}

/// Validates one message of digests and returns the next block. Blocks must ascend, which bounds
/// the number of digests.
fn check_known(known: &KnownBlocks, next: u64, blocks: u64) -> Result<u64, Refusal> {
    let bytes = known.digests.len();
    let count = bytes / DIGEST_BYTES;
    if !bytes.is_multiple_of(DIGEST_BYTES) || !(1..=DIGESTS_MAX).contains(&count) {
        let expected = format!("1 to {DIGESTS_MAX} concatenated digests of {DIGEST_BYTES} bytes");
        return Err(invalid("known.digests", &format!("{bytes} bytes"), &expected));
    }
    let end = known.first_block.saturating_add(u64::try_from(count).unwrap_or(u64::MAX));
    if known.first_block < next || end > blocks {
        let value = format!("{} and {count} blocks", known.first_block);
        let expected = format!("{next} or more, within the disk's {blocks} blocks");
        return Err(invalid("known.first_block", &value, &expected));
    }
    Ok(end)
}

fn present(row: &Versioned<SnapshotRecord>, observed: &Observed) -> Snapshot {
    let record = &row.value;
    let disk = |part: &SnapshotPart| SnapshotDisk {
        volume: part.volume_id().name(),
        pool: part.pool.clone(),
        size_bytes: part.size_bytes,
        allocated_bytes: observed
            .snapshot(&record.node, &part.uid)
            .map_or(0, |seen| seen.allocated_bytes),
    };
    redact::snapshot(Snapshot {
        name: record.name(),
        uid: record.uid.clone(),
        domain: record.domain_id().name(),
        node: record.node_id().name(),
        state: record.state,
        state_reason: record.state_reason.clone(),
        quiesced: record.quiesced,
        disks: record.parts.iter().map(disk).collect(),
        create_time: record.create_time,
        etag: etag(row.mod_revision),
        external_id: record.external_id.clone(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn known_digests_ascend_and_end_with_the_disk() {
        let known =
            |first_block, bytes: usize| KnownBlocks { first_block, digests: vec![0; bytes].into() };
        assert_eq!(check_known(&known(0, 64), 0, 4).unwrap(), 2);
        assert_eq!(check_known(&known(3, 32), 2, 4).unwrap(), 4);
        for (bad, next, field) in [
            (known(0, 0), 0, "known.digests"),
            (known(0, 33), 0, "known.digests"),
            (known(0, (DIGESTS_MAX + 1) * DIGEST_BYTES), 0, "known.digests"),
            (known(1, 32), 2, "known.first_block"),
            (known(3, 64), 2, "known.first_block"),
            (known(u64::MAX, 32), 0, "known.first_block"),
        ] {
            let refused = check_known(&bad, next, 4).unwrap_err().to_string();
            assert!(refused.starts_with(field), "{refused}");
        }
    }
}
