//! Receives the peers' streams and snapshots, and passes them to the node's inbox.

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
use super::peers::{Accepted, FROM, Peers};
use super::snapshot::SnapshotReader;
use super::transport::FRAME_BYTES_MAX;
use crate::store::{MemberId, State};

/// Between two chunks of a snapshot.
const CHUNK_TIME: Duration = Duration::from_secs(30);
/// A stream that is quiet for so long is looked at.
const QUIET_TIME: Duration = Duration::from_secs(1);
/// For the node to take a snapshot in.
const INBOX_TIME: Duration = Duration::from_secs(30);

/// The service that the peers call.
pub type RaftServer = RaftServiceServer<Incoming>;

/// See [`RaftServer`].
pub struct Incoming {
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
    let incoming = Incoming { peers, inbox, disk, snapshots: Semaphore::new(1) };
    RaftServiceServer::new(incoming).max_decoding_message_size(FRAME_BYTES_MAX)
}

#[tonic::async_trait]
impl RaftService for Incoming {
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
        tracing::info!(peer = accepted.from, "the Raft stream from another member is open");
        let (answers, received) = mpsc::channel(1);
        let (peers, inbox, disk) = (self.peers.clone(), self.inbox.clone(), self.disk.clone());
        let mut frames = request.into_inner();
        tokio::spawn(async move {
            let mut told = None;
            let end = loop {
                // One that was removed may have nothing to say, and has to be told.
                let taken = match timeout(QUIET_TIME, frames.message()).await {
                    Ok(Ok(Some(frame))) => take_in(&peers, &inbox, accepted, frame),
                    Ok(Ok(None)) => break Status::ok("the stream ended"),
                    Ok(Err(status)) => break status,
                    Err(_) => peers.deliver(accepted, || ()).ok_or_else(superseded),
                };
                if let Err(status) = taken {
                    // The peer may be gone; then there is nobody to tell.
                    let _ = answers.send(Err(status.clone())).await;
                    break status;
                }
                // An answer to each frame would double the packets. HTTP/2's pings show that the stream lives.
                let room = disk.room().unwrap_or_default();
                let answer = Received { disk_free_bytes: room.free_bytes, disk_bytes: room.bytes };
                if told != Some(room) && answers.try_send(Ok(answer)).is_ok() {
                    told = Some(room);
                }
            };
            peers.closed(accepted);
            tracing::info!(
                peer = accepted.from,
                reason = end.message(),
                "the Raft stream from another member has ended"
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
            .map_err(|_| Status::resource_exhausted("another snapshot is coming in"))?;
        let (message, state) = self.assemble(request.into_inner()).await?;
        check_ends(&message, from, self.peers.identity.member)?;
        let snapshot = Inbound::Snapshot { message, state: Box::new(state) };
        match timeout(INBOX_TIME, self.inbox.send(snapshot)).await {
            Ok(Ok(())) => Ok(Response::new(InstallSnapshotResponse {})),
            Ok(Err(_)) => Err(stopping()),
            Err(_) => Err(Status::unavailable("this controller is overloaded")),
        }
    }
}

/// Hands a frame's messages to the node. When its inbox is full they are dropped: Raft sends
/// again.
fn take_in(
    peers: &Peers,
    inbox: &mpsc::Sender<Inbound>,
    accepted: Accepted,
    frame: RaftFrame,
) -> Result<(), Status> {
    let me = peers.identity.member;
    let mut messages = Vec::with_capacity(frame.messages.len());
    for bytes in frame.messages {
        let message = Message::decode(bytes)
            .map_err(|e| Status::invalid_argument(format!("no Raft message: {e}")))?;
        check_ends(&message, accepted.from, me)?;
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

/// Whoever has a certificate speaks for the member that it names, and for no other one.
fn check_certificate<T>(request: &Request<T>) -> Result<(), Status> {
    let machine = request.extensions().get::<Peer>().and_then(Peer::machine);
    let Some(Machine::Controller { member }) = machine else { return Ok(()) };
    let claimed = request.metadata().get(FROM).and_then(|from| from.to_str().ok());
    match claimed == Some(member.to_string().as_str()) {
        true => Ok(()),
        false => Err(Status::permission_denied(format!(
            "controller {member}, by its certificate, speaks as member {}",
            claimed.unwrap_or("without a number")
        ))),
    }
}

fn superseded() -> Status {
    Status::aborted("a newer stream took this one's place, or the member was removed")
}

fn stopping() -> Status {
    Status::unavailable("this controller is stopping")
}

fn check_ends(message: &Message, from: MemberId, to: MemberId) -> Result<(), Status> {
    // A follower passes a leader's transfer and read questions on under the asker's name.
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

impl Incoming {
    /// Reads a snapshot: a damaged one must not be promised to Raft.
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
                .map_err(|_| Status::deadline_exceeded("the snapshot stopped coming"))?;
            let Some(chunk) = next? else { break };
            if message.is_none() {
                let first = Message::decode(chunk.message.clone())
                    .map_err(|e| Status::invalid_argument(format!("no Raft message: {e}")))?;
                (message, missing) = (Some(first), chunk.total_bytes);
            }
            if crc32fast::hash(&chunk.data) != chunk.crc {
                return Err(Status::data_loss("a chunk of the snapshot is damaged"));
            }
            reader.add(&chunk.data).map_err(|e| damaged(&e))?;
            missing = missing.saturating_sub(chunk.data.len() as u64);
        }
        if missing > 0 {
            return Err(Status::data_loss("the snapshot ended early"));
        }
        let message = message.ok_or_else(|| Status::invalid_argument("the snapshot is empty"))?;
        if message.snapshot.is_none() {
            return Err(Status::invalid_argument("the message has no snapshot"));
        }
        let (cluster_id, state) = reader.finish().map_err(|e| damaged(&e))?;
        if cluster_id != self.peers.identity.cluster_id {
            return Err(Status::invalid_argument(format!(
                "the snapshot is of cluster {cluster_id:?}"
            )));
        }
        Ok((message, state))
    }
}
