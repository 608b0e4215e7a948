//! Receives Raft messages and snapshots from peers and passes them to the Raft thread.

use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use drover_identity::{Machine, Peer};
use drover_proto::raft::v1::raft_service_server::{RaftService, RaftServiceServer};
use drover_proto::raft::v1::{InstallSnapshotResponse, RaftFrame, Received, SnapshotChunk};
use futures::Stream;
use prost_raft::Message as _;
use raft::eraftpb::{Message, MessageType};
use tokio::sync::mpsc::error::TrySendError;
use tokio::sync::{Semaphore, mpsc};
use tokio::time::timeout;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming};

use super::disk::Disk;
use super::node::Inbound;
use super::peers::{AcceptedStream, FROM, Peers};
use super::snapshot::SnapshotReader;
use super::transport::FRAME_BYTES_MAX;
use crate::store::{MemberId, State};

/// Timeout between two snapshot chunks.
const CHUNK_TIME: Duration = Duration::from_secs(30);
/// Interval for checking whether an idle stream is still authorised.
const QUIET_TIME: Duration = Duration::from_secs(1);
/// Timeout for queuing a snapshot for the Raft thread.
const INBOX_TIME: Duration = Duration::from_secs(30);

/// The service that the peers call.
pub type RaftServer = RaftServiceServer<RaftReceiver>;

/// See [`RaftServer`].
pub struct RaftReceiver {
    peers: Arc<Peers>,
    inbox: mpsc::Sender<Inbound>,
    disk: Arc<Disk>,
    /// Snapshots are large: one at a time.
    snapshots: Semaphore,
}

pub(crate) fn server(
    peers: Arc<Peers>,
    inbox: mpsc::Sender<Inbound>,
    disk: Arc<Disk>,
) -> RaftServer {
    let incoming = RaftReceiver { peers, inbox, disk, snapshots: Semaphore::new(1) };
    RaftServiceServer::new(incoming).max_decoding_message_size(FRAME_BYTES_MAX)
}

#[tonic::async_trait]
impl RaftService for RaftReceiver {
    type OpenStreamStream = Pin<Box<dyn Stream<Item = Result<Received, Status>> + Send>>;

    async fn open_stream(
        &self,
        request: Request<Streaming<RaftFrame>>,
    ) -> Result<Response<Self::OpenStreamStream>, Status> {
        if self.inbox.is_closed() {
            return Err(stopping());
        }
        check_certificate(&request)?;
        let accepted = self.peers.accept(request.metadata())?;
        tracing::info!(peer = accepted.from, "incoming Raft stream opened");
        let (answers, received) = mpsc::channel(1);
        let (peers, inbox, disk) = (self.peers.clone(), self.inbox.clone(), self.disk.clone());
        let mut frames = request.into_inner();
        tokio::spawn(async move {
            let mut last_sent = None;
            let end = loop {
                // Check idle streams too, so that a removed member is notified.
                let taken = match timeout(QUIET_TIME, frames.message()).await {
                    Ok(Ok(Some(frame))) => deliver_frame(&peers, &inbox, accepted, frame),
                    Ok(Ok(None)) => break Status::ok("the stream ended"),
                    Ok(Err(status)) => break status,
                    Err(_) => peers.deliver(accepted, || ()).ok_or_else(superseded),
                };
                if let Err(status) = taken {
                    // The peer may have disconnected.
                    let _ = answers.send(Err(status.clone())).await;
                    break status;
                }
                // Acknowledging each frame would double the packets. HTTP/2 pings detect dead
                // streams.
                let space = disk.space().unwrap_or_default();
                let answer =
                    Received { disk_free_bytes: space.free_bytes, disk_bytes: space.bytes };
                if last_sent != Some(space) && answers.try_send(Ok(answer)).is_ok() {
                    last_sent = Some(space);
                }
            };
            peers.closed(accepted);
            tracing::info!(
                peer = accepted.from,
                reason = end.message(),
                "incoming Raft stream closed"
            );
        });
        Ok(Response::new(Box::pin(ReceiverStream::new(received))))
    }

    async fn install_snapshot(
        &self,
        request: Request<Streaming<SnapshotChunk>>,
    ) -> Result<Response<InstallSnapshotResponse>, Status> {
        check_certificate(&request)?;
        let from = self.peers.check(request.metadata())?;
        let _one = self
            .snapshots
            .try_acquire()
            .map_err(|_| Status::resource_exhausted("another snapshot is being received"))?;
        let (message, state) = self.assemble(request.into_inner()).await?;
        check_endpoints(&message, from, self.peers.identity.member)?;
        let snapshot = Inbound::Snapshot { message, state: Box::new(state) };
        match timeout(INBOX_TIME, self.inbox.send(snapshot)).await {
            Ok(Ok(())) => Ok(Response::new(InstallSnapshotResponse {})),
            Ok(Err(_)) => Err(stopping()),
            Err(_) => Err(Status::unavailable("this controller is overloaded")),
        }
    }
}

/// Queues a frame's messages for the Raft thread. If the inbox is full, they are dropped and Raft
/// retransmits them.
fn deliver_frame(
    peers: &Peers,
    inbox: &mpsc::Sender<Inbound>,
    accepted: AcceptedStream,
    frame: RaftFrame,
) -> Result<(), Status> {
    let me = peers.identity.member;
    let mut messages = Vec::with_capacity(frame.messages.len());
    for bytes in frame.messages {
        let message = Message::decode(bytes)
            .map_err(|e| Status::invalid_argument(format!("invalid Raft message: {e}")))?;
        check_endpoints(&message, accepted.from, me)?;
        messages.push(message);
    }
    let deliver = || {
        for message in messages {
            match inbox.try_send(Inbound::Message(message)) {
                Ok(()) => {}
                Err(TrySendError::Full(_)) => break,
                Err(TrySendError::Closed(_)) => return Err(stopping()),
            }
        }
        Ok(())
    };
    peers.deliver(accepted, deliver).unwrap_or_else(|| Err(superseded()))
}

/// A peer with a certificate may act only as the member named in it.
fn check_certificate<T>(request: &Request<T>) -> Result<(), Status> {
    let machine = request.extensions().get::<Peer>().and_then(Peer::machine);
    let Some(Machine::Controller { member }) = machine else { return Ok(()) };
    let claimed = request.metadata().get(FROM).and_then(|from| from.to_str().ok());
    match claimed == Some(member.to_string().as_str()) {
        true => Ok(()),
        false => Err(Status::permission_denied(format!(
            "the certificate identifies controller {member}, but the peer claims to be member {}",
            claimed.unwrap_or("(none)")
        ))),
    }
}

fn superseded() -> Status {
    Status::aborted("the stream was superseded, or the member was removed")
}

fn stopping() -> Status {
    Status::unavailable("this controller is stopping")
}

fn check_endpoints(message: &Message, from: MemberId, to: MemberId) -> Result<(), Status> {
    // A follower forwards leadership transfers and ReadIndex messages with the original sender's
    // id.
    let passed_on = matches!(
        message.msg_type(),
        MessageType::MsgTransferLeader | MessageType::MsgReadIndex | MessageType::MsgReadIndexResp
    );
    if message.to != to || (message.from != from && !passed_on) {
        return Err(Status::invalid_argument(format!(
            "a message from {} to {} on the stream from {from} to {to}",
            message.from, message.to
        )));
    }
    Ok(())
}

impl RaftReceiver {
    /// Receives and verifies a snapshot before Raft can acknowledge it.
    async fn assemble(
        &self,
        mut chunks: Streaming<SnapshotChunk>,
    ) -> Result<(Message, State), Status> {
        let (mut message, mut missing) = (None, 0);
        let mut reader = SnapshotReader::default();
        let damaged = |e: &dyn std::error::Error| Status::data_loss(e.to_string());
        loop {
            let next = timeout(CHUNK_TIME, chunks.message())
                .await
                .map_err(|_| Status::deadline_exceeded("timed out waiting for snapshot data"))?;
            let Some(chunk) = next? else { break };
            if message.is_none() {
                let first = Message::decode(chunk.message.clone())
                    .map_err(|e| Status::invalid_argument(format!("invalid Raft message: {e}")))?;
                (message, missing) = (Some(first), chunk.total_bytes);
            }
            if crc32fast::hash(&chunk.data) != chunk.crc {
                return Err(Status::data_loss("a chunk of the snapshot is damaged"));
            }
            reader.add(&chunk.data).map_err(|e| damaged(&e))?;
            missing = missing.saturating_sub(chunk.data.len() as u64);
        }
        if missing > 0 {
            return Err(Status::data_loss("the snapshot is truncated"));
        }
        let message = message.ok_or_else(|| Status::invalid_argument("the snapshot is empty"))?;
        if message.snapshot.is_none() {
            return Err(Status::invalid_argument("the message has no snapshot"));
        }
        let (cluster_id, state) = reader.finish().map_err(|e| damaged(&e))?;
        if cluster_id != self.peers.identity.cluster_id {
            return Err(Status::invalid_argument(format!(
                "the snapshot belongs to cluster {cluster_id:?}"
            )));
        }
        Ok((message, state))
    }
}
