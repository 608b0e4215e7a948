//! Sends Raft messages to peers, with one task, bounded queue and ordered stream per peer.
//!
//! raft-rs tolerates lost messages, but not reordered ones. While a stream is down or its queue is
//! full, messages are dropped and the peer is reported as unreachable. When a stream breaks, its
//! queue is discarded.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use drover_identity::{Dialer, ExpectedPeer, Machine, TlsMode, is_wrong_peer, with_causes};
use drover_proto::raft::v1::raft_service_client::RaftServiceClient;
use drover_proto::raft::v1::{RaftFrame, Received, SnapshotChunk};
use parking_lot::Mutex;
use prost_raft::Message as _;
use raft::eraftpb::Message;
use rand::RngExt as _;
use tokio::runtime::Handle;
use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::{Channel, Endpoint};
use tonic::{Request, Status, Streaming};

use super::node::Inbound;
use super::peers::Peers;
use super::snapshot::SnapshotPieces;
use crate::store::{DiskSpace, MemberId, MemberStatus, State};

/// Maximum number of queued messages per peer.
const QUEUE_MESSAGES_MAX: usize = 1024;
/// Maximum number of messages per frame.
const FRAME_MESSAGES_MAX: usize = 64;
/// A frame is complete once it reaches this size. A single message is at most about 2 MiB.
const FRAME_BYTES: usize = 1 << 20;
/// Maximum number of frames queued for the connection.
const FRAMES_MAX: usize = 4;
/// The largest frame that a receiver accepts.
pub(crate) const FRAME_BYTES_MAX: usize = 16 << 20;

const CONNECT_TIME: Duration = Duration::from_secs(2);
const OPEN_TIME: Duration = Duration::from_secs(3);
const FRAME_TIME: Duration = Duration::from_secs(5);
/// Timeout for sending each snapshot piece, and for the final response.
const SNAPSHOT_PIECE_TIME: Duration = Duration::from_secs(60);
/// Maximum number of snapshot pieces queued for the connection.
const SNAPSHOT_PIECES_MAX: usize = 4;
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(1);
const KEEPALIVE_TIME: Duration = Duration::from_secs(2);
const BACKOFF_MIN: Duration = Duration::from_millis(50);
const BACKOFF_MAX: Duration = Duration::from_secs(1);

/// The streams to all peers.
pub(crate) struct Transport {
    links: BTreeMap<MemberId, Peer>,
    peers: Arc<Peers>,
    dialer: Dialer,
    inbox: mpsc::Sender<Inbound>,
    runtime: Handle,
}

struct Peer {
    queue: mpsc::Sender<Message>,
    link: Arc<Link>,
}

/// The connection to one peer.
struct Link {
    id: MemberId,
    /// The recorded address. After a failure, attempts alternate with the `--member` address.
    address: Mutex<String>,
    /// Counts the attempts that failed.
    tries: AtomicU64,
    peers: Arc<Peers>,
    dialer: Dialer,
    inbox: mpsc::Sender<Inbound>,
    connected: AtomicBool,
    sending_snapshot: AtomicBool,
    /// As last reported by the peer.
    disk_free_bytes: AtomicU64,
    disk_bytes: AtomicU64,
}

impl Transport {
    /// Creates a transport without streams. [`Transport::follow`] opens them on the current
    /// runtime.
    pub(crate) fn new(peers: &Arc<Peers>, inbox: &mpsc::Sender<Inbound>, dialer: Dialer) -> Self {
        let (peers, inbox) = (peers.clone(), inbox.clone());
        Self { links: BTreeMap::new(), peers, dialer, inbox, runtime: Handle::current() }
    }

    /// Maintains a stream to each of these members and to each accepted caller.
    pub(crate) fn follow(&mut self, members: &[MemberStatus]) {
        let wanted = self.peers.reconcile(members);
        // Dropping a queue closes its stream.
        self.links.retain(|id, _| wanted.contains_key(id));
        for (id, address) in wanted {
            if let Some(peer) = self.links.get(&id) {
                peer.link.set_address(&address);
                continue;
            }
            let link = Arc::new(Link {
                id,
                address: Mutex::new(address),
                tries: AtomicU64::new(0),
                peers: self.peers.clone(),
                dialer: self.dialer.clone(),
                inbox: self.inbox.clone(),
                connected: AtomicBool::new(false),
                sending_snapshot: AtomicBool::new(false),
                disk_free_bytes: AtomicU64::new(0),
                disk_bytes: AtomicU64::new(0),
            });
            let (queue, messages) = mpsc::channel(QUEUE_MESSAGES_MAX);
            let stream = link.clone().run(messages);
            self.runtime.spawn(drover_telemetry::tasks::essential("Raft stream", stream));
            self.links.insert(id, Peer { queue, link });
        }
    }

    /// Adds the rejection reason and disk space to a peer's status.
    pub(crate) fn describe(&self, member: &mut MemberStatus) {
        let Some(Peer { link, .. }) = self.links.get(&member.id) else { return };
        member.refusal = self.peers.refusal(member.id);
        let bytes = link.disk_bytes.load(Ordering::Relaxed);
        let free_bytes = link.disk_free_bytes.load(Ordering::Relaxed);
        member.disk = (bytes > 0).then_some(DiskSpace { free_bytes, bytes });
    }

    /// The peer's stream is up.
    pub(crate) fn connected(&self, id: MemberId) -> bool {
        self.links.get(&id).is_some_and(|peer| peer.link.connected.load(Ordering::Relaxed))
    }

    /// Queues a message; false when it is dropped.
    pub(crate) fn send(&self, message: Message) -> bool {
        let Some(peer) = self.links.get(&message.to) else { return false };
        peer.link.connected.load(Ordering::Relaxed) && peer.queue.try_send(message).is_ok()
    }

    /// Starts sending a snapshot and later reports the result to the inbox. Returns false if it was
    /// dropped.
    pub(crate) fn send_snapshot(&self, message: Message, state: State) -> bool {
        let Some(peer) = self.links.get(&message.to) else { return false };
        let link = peer.link.clone();
        if link.sending_snapshot.swap(true, Ordering::Relaxed) {
            return false;
        }
        self.runtime.spawn(async move {
            let result = link.send_snapshot(message, state).await;
            if let Err(status) = &result {
                tracing::warn!(peer = link.id, %status, "cannot send a snapshot");
            }
            link.sending_snapshot.store(false, Ordering::Relaxed);
            let report = Inbound::SnapshotSent { to: link.id, arrived: result.is_ok() };
            // Fails only if the Raft thread has exited.
            let _ = link.inbox.send(report).await;
        });
        true
    }
}

impl Link {
    /// Keeps a stream up until the queue's other end is dropped.
    async fn run(self: Arc<Self>, mut messages: mpsc::Receiver<Message>) {
        let mut backoff = BACKOFF_MIN;
        while !messages.is_closed() {
            let mut opened = false;
            let ended = self.stream(&mut messages, &mut opened).await;
            self.connected.store(false, Ordering::Relaxed);
            let address = self.address();
            if opened {
                backoff = BACKOFF_MIN;
                tracing::info!(peer = self.id, address, "outgoing Raft stream closed");
            } else {
                self.tries.fetch_add(1, Ordering::Relaxed);
            }
            match ended {
                Ok(()) => {}
                Err(status) => self.peers.refused_by(self.id, &address, &status),
            }
            // Messages queued for the stream that broke are dropped: the next one begins empty.
            while messages.try_recv().is_ok() {}
            let jitter = rand::rng().random_range(0.5..1.0);
            tokio::time::sleep(backoff.mul_f64(jitter)).await;
            backoff = (backoff * 2).min(BACKOFF_MAX);
        }
    }

    fn set_address(&self, address: &str) {
        let mut current = self.address.lock();
        if *current != address {
            address.clone_into(&mut current);
        }
    }

    /// The address to try now.
    fn address(&self) -> String {
        let reported = self.address.lock().clone();
        let configured = self.peers.members.get(&self.id);
        let is_odd = self.tries.load(Ordering::Relaxed) % 2 == 1;
        configured.filter(|_| is_odd || reported.is_empty()).cloned().unwrap_or(reported)
    }

    async fn connect(&self) -> Result<RaftServiceClient<Channel>, Status> {
        let address = self.address();
        let endpoint = Endpoint::from_shared(format!("http://{address}"))
            .map_err(|e| Status::invalid_argument(format!("address {address}: {e}")))?
            .connect_timeout(CONNECT_TIME)
            .keep_alive_while_idle(true)
            .http2_keep_alive_interval(KEEPALIVE_INTERVAL)
            .keep_alive_timeout(KEEPALIVE_TIME);
        let member = ExpectedPeer::Machine(Machine::Controller { member: self.id });
        let connect = self.dialer.connect(&endpoint, member, TlsMode::TlsFirst);
        let channel = timeout(CONNECT_TIME, connect)
            .await
            .map_err(|_| Status::unavailable("connection timed out"))?
            .map_err(|e| match is_wrong_peer(&e) {
                true => Status::unauthenticated(with_causes(&e)),
                false => Status::unavailable(with_causes(&e)),
            })?;
        Ok(RaftServiceClient::new(channel))
    }

    fn request<T>(&self, body: T) -> Result<Request<T>, Status> {
        let mut request = Request::new(body);
        *request.metadata_mut() = self.peers.introduce(self.id)?;
        Ok(request)
    }

    /// Connects and sends queued messages until the stream fails.
    async fn stream(
        &self,
        messages: &mut mpsc::Receiver<Message>,
        opened: &mut bool,
    ) -> Result<(), Status> {
        let mut client = self.connect().await?;
        let (frames, outgoing) = mpsc::channel(FRAMES_MAX);
        let request = self.request(ReceiverStream::new(outgoing))?;
        let mut received = timeout(OPEN_TIME, client.open_stream(request))
            .await
            .map_err(|_| Status::unavailable("timed out opening the stream"))??
            .into_inner();
        *opened = true;
        self.peers.accepted_by(self.id);
        self.connected.store(true, Ordering::Relaxed);
        tracing::info!(peer = self.id, address = self.address(), "outgoing Raft stream opened");
        self.pump(messages, &frames, &mut received).await
    }

    async fn send_snapshot(&self, message: Message, state: State) -> Result<(), Status> {
        let index = message.get_snapshot().get_metadata().index;
        let pieces = SnapshotPieces::new(&self.peers.identity.cluster_id, state);
        let measured = tokio::task::spawn_blocking(move || (pieces.bytes_left(), pieces)).await;
        let (total, pieces) = measured.map_err(|e| Status::internal(e.to_string()))?;
        tracing::info!(peer = self.id, index, bytes = total, "sending a snapshot");
        let (chunks, outgoing) = mpsc::channel(SNAPSHOT_PIECES_MAX);
        let mut client = self.connect().await?;
        let sent = tokio::spawn({
            let request = self.request(ReceiverStream::new(outgoing))?;
            async move { client.install_snapshot(request).await }
        });
        // Only the first chunk carries the Raft message and the size.
        let (mut first, mut total) = (Bytes::from(message.encode_to_vec()), total);
        let slow = || Status::deadline_exceeded("timed out sending to the peer");
        // Encoding a piece blocks for about a millisecond.
        for data in pieces {
            let crc = crc32fast::hash(&data);
            let chunk = SnapshotChunk {
                message: std::mem::take(&mut first),
                total_bytes: std::mem::take(&mut total),
                data,
                crc,
            };
            match timeout(SNAPSHOT_PIECE_TIME, chunks.send(chunk)).await {
                Ok(Ok(())) => {}
                // The call failed; its status is returned below.
                Ok(Err(_)) => break,
                Err(_) => {
                    sent.abort();
                    return Err(slow());
                }
            }
        }
        drop(chunks);
        let answer = timeout(SNAPSHOT_PIECE_TIME, sent).await.map_err(|_| slow())?;
        answer.map_err(|e| Status::internal(e.to_string()))?.map(drop)
    }

    /// Moves messages into the stream; ends when either side does.
    async fn pump(
        &self,
        messages: &mut mpsc::Receiver<Message>,
        frames: &mpsc::Sender<RaftFrame>,
        received: &mut Streaming<Received>,
    ) -> Result<(), Status> {
        let mut taken = Vec::with_capacity(FRAME_MESSAGES_MAX);
        loop {
            tokio::select! {
                count = messages.recv_many(&mut taken, FRAME_MESSAGES_MAX) => {
                    if count == 0 {
                        return Ok(());
                    }
                    for frame in pack(taken.drain(..)) {
                        match timeout(FRAME_TIME, frames.send(frame)).await {
                            Ok(Ok(())) => {}
                            Ok(Err(_)) => return Ok(()),
                            Err(_) => return Err(Status::unavailable("timed out sending to the peer")),
                        }
                    }
                }
                answer = received.message() => {
                    let Some(answer) = answer? else { return Ok(()) };
                    self.disk_free_bytes.store(answer.disk_free_bytes, Ordering::Relaxed);
                    self.disk_bytes.store(answer.disk_bytes, Ordering::Relaxed);
                }
            }
        }
    }
}

/// Packs messages into frames, in order.
fn pack(messages: impl Iterator<Item = Message>) -> Vec<RaftFrame> {
    let mut frames = vec![RaftFrame::default()];
    let mut bytes = 0;
    for message in messages {
        let message = message.encode_to_vec();
        bytes += message.len();
        if let Some(frame) = frames.last_mut() {
            frame.messages.push(message.into());
        }
        if bytes >= FRAME_BYTES {
            bytes = 0;
            frames.push(RaftFrame::default());
        }
    }
    frames.retain(|frame| !frame.messages.is_empty());
    frames
}
