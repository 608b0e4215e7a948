//! ReplicaService, which other nodes' agents call.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::BytesMut;
use drover_identity::Peer;
use drover_process::Process;
use drover_proto::agent::v1::replica_service_server::{ReplicaService, ReplicaServiceServer};
use drover_proto::agent::v1::{
    CatchUpRequest, CatchUpResponse, SendSnapshotResponse, SnapshotTransfer, StartRoundRequest,
    StartRoundResponse, VolumeSource, WantedReplica,
};
use drover_storage::PoolError;
use drover_storage::pool::Pool;
use drover_storage::zfs::replica::{Round, SnapshotName};
use tokio::io::AsyncReadExt;
use tokio::process::ChildStdout;
use tokio::sync::{Semaphore, mpsc};
use tokio::time::timeout;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status};
use uuid::Uuid;

use super::super::StorageHandle;
use super::super::images::status;
use super::pull::{STALL_TIMEOUT, parse_volumes, spawn, stalled, wait};
use super::{DomainActivity, LastJob, Replicas, plan};
use crate::cluster::grants::Grants;
use crate::error::Error;

/// Maximum number of concurrent `zfs send` processes. Each caller has a lower limit of its own.
const SENDERS_MAX: usize = 32;
/// The capacity of a pipe.
const PIECE_BYTES: usize = 64 << 10;
const PIECES_MAX: usize = 16;
/// The caller may receive its desired state before this node does.
const DESIRED_WAIT: Duration = Duration::from_secs(10);

type Piece = Result<SendSnapshotResponse, Status>;

/// Implements ReplicaService.
#[derive(Debug)]
pub struct ReplicaServer {
    replicas: Arc<Replicas>,
    grants: Grants,
    senders: Arc<Semaphore>,
}

impl ReplicaServer {
    /// The gRPC server for the node's pools.
    pub fn server(storage: &StorageHandle, grants: Grants) -> ReplicaServiceServer<Self> {
        let senders = Arc::new(Semaphore::new(SENDERS_MAX));
        ReplicaServiceServer::new(Self { replicas: Arc::clone(&storage.replicas), grants, senders })
    }

    /// Checks that the caller may read the volumes, and that they are the domain's current ones.
    async fn authorize(
        &self,
        peer: Option<&Peer>,
        (domain, epoch): (Uuid, u64),
        volumes: &[String],
    ) -> Result<WantedReplica, Status> {
        if volumes.is_empty() {
            return Err(Status::invalid_argument("volume_uids: empty; accepted: at least one"));
        }
        for uid in volumes {
            let source = VolumeSource { volume_uid: uid.clone(), ..VolumeSource::default() };
            self.grants.check(peer, &source).await?;
        }
        let is_served = |it: &WantedReplica| {
            it.is_source && it.epoch == epoch && volumes.iter().all(|v| it.volume_uids.contains(v))
        };
        let mut desired = self.replicas.desired.subscribe();
        let served = desired.wait_for(|it| it.wanted.get(&domain).is_some_and(is_served));
        match timeout(DESIRED_WAIT, served).await {
            Ok(Ok(desired)) => Ok(desired.wanted[&domain].clone()),
            _ => Err(Status::failed_precondition(format!(
                "this node does not own these volumes of domain {domain} under epoch {epoch}"
            ))),
        }
    }
}

#[tonic::async_trait]
impl ReplicaService for ReplicaServer {
    async fn start_round(
        &self,
        request: Request<StartRoundRequest>,
    ) -> Result<Response<StartRoundResponse>, Status> {
        let (_, extensions, request) = request.into_parts();
        let domain = parse_domain(&request.domain_uid)?;
        let wanted =
            self.authorize(extensions.get(), (domain, request.epoch), &request.volume_uids).await?;
        let replicas = Arc::clone(&self.replicas);
        to_completion(async move { replicas.start_round(domain, &wanted, request).await }).await
    }

    type SendSnapshotStream = ReceiverStream<Piece>;

    async fn send_snapshot(
        &self,
        request: Request<SnapshotTransfer>,
    ) -> Result<Response<Self::SendSnapshotStream>, Status> {
        let (_, extensions, transfer) = request.into_parts();
        let name = transfer.name.parse::<SnapshotName>().map_err(|error| status(&error.into()))?;
        let (owner, volumes) = ((name.domain, name.round.epoch), [name.volume.to_string()]);
        let wanted = self.authorize(extensions.get(), owner, &volumes).await?;
        let slot = Arc::clone(&self.senders).try_acquire_owned().map_err(|_| {
            Status::resource_exhausted(format!(
                "the node is already sending {SENDERS_MAX} replicas"
            ))
        })?;
        let pool = self.replicas.pool(&wanted.pool).map_err(|error| status(&error))?;
        let command = pool.call(move |zfs| zfs.send_command(&name, transfer.base_guid)).await;
        let child = command.and_then(spawn).map_err(|error| status(&error))?;
        let (activity, mut desired) =
            (pool.activity(name.domain), self.replicas.desired.subscribe());
        let (pieces, stream) = mpsc::channel(PIECES_MAX);
        tokio::spawn(async move {
            // A volume cannot be deleted while it is being sent.
            let is_served =
                |it: &WantedReplica| it.is_source && it.volume_uids.contains(&volumes[0]);
            let ended = desired.wait_for(|it| !it.wanted.get(&name.domain).is_some_and(is_served));
            let sent = tokio::select! {
                sent = send(child, &pieces, &activity) => sent,
                () = pieces.closed() => Ok(()),
                _ = ended => Err(PoolError::Cancelled.into()),
            };
            drop(slot);
            if let Err(error) = sent {
                // The caller may be gone.
                let _ = pieces.send_timeout(Err(status(&error)), STALL_TIMEOUT).await;
            }
        });
        Ok(Response::new(ReceiverStream::new(stream)))
    }

    async fn catch_up(
        &self,
        request: Request<CatchUpRequest>,
    ) -> Result<Response<CatchUpResponse>, Status> {
        let (replicas, request) = (Arc::clone(&self.replicas), request.into_inner());
        let domain = parse_domain(&request.domain_uid)?;
        to_completion(async move { replicas.catch_up(domain, request).await }).await
    }
}

impl Replicas {
    async fn start_round(
        &self,
        domain: Uuid,
        wanted: &WantedReplica,
        request: StartRoundRequest,
    ) -> Result<StartRoundResponse, Error> {
        let (pool, volumes) = (self.pool(&wanted.pool)?, parse_volumes(&request.volume_uids)?);
        let activity = pool.activity(domain);
        let turn = timeout(STALL_TIMEOUT, activity.turn.acquire()).await;
        let _turn = turn.map_err(|_| stalled("zfs snapshot"))?;
        activity.copied_bytes.store(0, Ordering::Relaxed);
        // This node may have held the replica before, and may again.
        *activity.last.lock() = LastJob::default();
        let StartRoundRequest {
            sequence, epoch, wall_seconds, known_guids, require_closed, ..
        } = request;
        let round = Round { sequence, epoch, wall_seconds, volume_count: wanted.volume_uids.len() };
        let names: Vec<_> =
            volumes.iter().map(|&volume| SnapshotName { domain, round, volume }).collect();
        let have = pool.scan(domain).await?;
        let transfers = names.iter().map(|name| SnapshotTransfer {
            name: name.to_string(),
            base_guid: plan::common_base(&have, name.volume, &known_guids).unwrap_or(0),
        });
        let response = StartRoundResponse { transfers: transfers.collect() };
        pool.call(move |zfs| {
            // First, because it frees space in a full pool.
            if let Err(error) = zfs.delete_replica(&plan::all_except(&have, &known_guids)) {
                tracing::warn!(uid = %domain, %error, "old replication snapshots stay until the next round");
            }
            let closed = volumes.iter().filter(|_| require_closed);
            let _locks = closed.map(|id| zfs.open_volume(*id)).collect::<Result<Vec<_>, _>>()?;
            zfs.take_round(&names)
        })
        .await?;
        Ok(response)
    }
}

async fn send(
    mut child: Process,
    pieces: &mpsc::Sender<Piece>,
    activity: &DomainActivity,
) -> Result<(), Error> {
    let output = child.take_stdout().and_then(|pipe| ChildStdout::from_std(pipe).ok());
    let mut output = output.ok_or(Error::Ended("zfs send"))?;
    loop {
        let mut data = BytesMut::with_capacity(PIECE_BYTES);
        let read = timeout(STALL_TIMEOUT, output.read_buf(&mut data)).await;
        let read = read.map_err(|_| stalled("zfs send"))?;
        if read.map_err(|error| Error::io("read", "zfs send".as_ref(), error))? == 0 {
            return Ok(wait(child, "zfs send").await?);
        }
        activity.copied_bytes.fetch_add(data.len() as u64, Ordering::Relaxed);
        let piece = Ok(SendSnapshotResponse { data: data.freeze() });
        pieces.send_timeout(piece, STALL_TIMEOUT).await.map_err(|_| stalled("zfs receive"))?;
    }
}

/// Runs a call to its end even if the caller disconnects, so that it holds the domain's turn for as
/// long as its commands run.
async fn to_completion<T: Send + 'static>(
    call: impl Future<Output = Result<T, Error>> + Send + 'static,
) -> Result<Response<T>, Status> {
    let result = tokio::spawn(call).await.unwrap_or(Err(Error::Ended("replication call")));
    result.map(Response::new).map_err(|error| status(&error))
}

fn parse_domain(uid: &str) -> Result<Uuid, Status> {
    uid.parse().map_err(|_| Status::invalid_argument("domain_uid: invalid; accepted: a UUID"))
}
