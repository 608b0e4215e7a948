//! AgentService.PullVolume: sends another agent the blocks in which its copy of a disk differs.

use std::sync::Arc;
use std::time::{Duration, Instant};

use drover_copy::LowIoPriority;
use drover_copy::compression::Compressor;
use drover_copy::digest::{BlockHasher, DIGEST_BYTES};
use drover_identity::Peer;
use drover_proto::agent::v1::pull_volume_request::Message as Request;
use drover_proto::agent::v1::pull_volume_response::Message as Response;
use drover_proto::agent::v1::{PullVolumeRequest, PullVolumeResponse, RangePatch};
use drover_storage::delta::{self, Patch, RANGE_BLOCKS, RangeDigests};
use drover_storage::reader::DiskReader;
use tokio::runtime::Handle;
use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Status, Streaming};

use super::Volumes;
use super::images::status;
use super::read_volume::{FIRST_MESSAGE_TIMEOUT, ReadMode};
use crate::bandwidth::{Direction, PacedCopy};
use crate::cluster::grants::{Grant, Grants};

/// The caller may copy an image before its first digests, and may be limited to a low rate.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30 * 60);
/// Interval of progress messages while nothing differs.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum number of patches buffered for a slow caller.
const PATCHES_MAX: usize = 4;

/// The response stream of PullVolume.
pub type PullResponses = ReceiverStream<Result<PullVolumeResponse, Status>>;

impl Volumes {
    /// Implements AgentService.PullVolume.
    pub(crate) async fn pull(
        &self,
        mut input: Streaming<PullVolumeRequest>,
        peer: Option<Peer>,
        grants: &Grants,
    ) -> Result<PullResponses, Status> {
        let first = timeout(FIRST_MESSAGE_TIMEOUT, input.message())
            .await
            .map_err(|_| Status::deadline_exceeded("no first message within 10 s"))??;
        let Some(Request::Start(start)) = first.and_then(|first| first.message) else {
            return Err(Status::invalid_argument("start: required in the first message"));
        };
        let key = start.digest_key[..].try_into();
        let key = key.map_err(|_| Status::invalid_argument("digest_key: accepted: 32 bytes"))?;
        let source = start.volume.unwrap_or_default();
        let grant = grants.check(peer.as_ref(), &source).await?;
        let mode = if start.while_in_use { ReadMode::WhileInUse } else { ReadMode::Locked };
        let slot = self.admit(&source, mode)?;
        let disk = self.open(source, mode).await?;
        let (responses, stream) = mpsc::channel(PATCHES_MAX);
        let bandwidth = &self.storage.bandwidth;
        let mut sender = PatchSender {
            runtime: Handle::current(),
            responses,
            grant: Arc::new(grant),
            share: bandwidth.join(Direction::Send, None),
            compressor: (start.compress && bandwidth.compresses()).then(Compressor::default),
            is_paced: false,
        };
        tokio::task::spawn_blocking(move || {
            let sent = sender.send_all(&disk, &BlockHasher::new(&key), input);
            // The caller may use the volume as soon as it has the last message.
            drop((disk, slot));
            let _ = sender.runtime.block_on(sender.deliver(sent.map(|()| Response::End(true))));
        });
        Ok(ReceiverStream::new(stream))
    }
}

struct PatchSender {
    runtime: Handle,
    responses: mpsc::Sender<Result<PullVolumeResponse, Status>>,
    grant: Arc<Grant>,
    share: Arc<PacedCopy>,
    compressor: Option<Compressor>,
    /// The budget has delayed the last patch.
    is_paced: bool,
}

impl PatchSender {
    fn send_all(
        &mut self,
        disk: &DiskReader,
        hasher: &BlockHasher,
        mut input: Streaming<PullVolumeRequest>,
    ) -> Result<(), Status> {
        let (_priority, runtime) = (LowIoPriority::begin(), self.runtime.clone());
        self.send(Response::SizeBytes(disk.bytes()))?;
        let grant = Arc::clone(&self.grant);
        let digests = std::iter::from_fn(|| {
            let next = runtime.block_on(grant.while_held(next_digests(&mut input)));
            next.unwrap_or_else(Err).transpose()
        });
        let chunks = disk.steps().map(|chunk| chunk.map_err(|error| status(&error.into())));
        let (mut reused_bytes, mut reported) = (0, Instant::now());
        for patch in delta::patches(hasher, chunks, digests) {
            let patch = patch?;
            reused_bytes += patch.reused_bytes;
            if !patch.actions.is_empty() || reported.elapsed() >= PROGRESS_INTERVAL {
                self.send_patch(patch, reused_bytes)?;
                reported = Instant::now();
            }
        }
        self.send_patch(Patch { offset: disk.bytes(), ..Patch::default() }, reused_bytes)
    }

    fn send_patch(&mut self, patch: Patch, reused_bytes: u64) -> Result<(), Status> {
        let (checksum, mut packed) = (patch.checksum(), Vec::new());
        let has_backlog = self.is_paced || self.responses.capacity() < PATCHES_MAX;
        let compressed = self.compressor.as_mut().is_some_and(|compressor| {
            compressor.is_worthwhile(|| has_backlog)
                && compressor.compress(&patch.data, &mut packed)
        });
        let data = if compressed { packed } else { patch.data };
        let (offset, bytes) = (patch.offset, data.len() + patch.actions.len());
        let (actions, data) = (patch.actions.into(), data.into());
        let patch = RangePatch { offset, actions, data, compressed, checksum, reused_bytes };
        self.send(Response::Patch(patch))?;
        self.compressor.iter_mut().for_each(|it| it.count_sent(bytes, Instant::now()));
        self.is_paced = self.runtime.block_on(self.grant.while_held(async {
            tokio::select! {
                has_waited = self.share.pace(bytes, 0) => has_waited,
                () = self.responses.closed() => false,
            }
        }))?;
        Ok(())
    }

    fn send(&self, message: Response) -> Result<(), Status> {
        self.runtime.block_on(self.grant.while_held(self.deliver(Ok(message))))?
    }

    async fn deliver(&self, message: Result<Response, Status>) -> Result<(), Status> {
        let response = message.map(|message| PullVolumeResponse { message: Some(message) });
        let sent = self.responses.send_timeout(response, IDLE_TIMEOUT).await;
        sent.map_err(|_| Status::cancelled("the caller has stopped reading"))
    }
}

/// The caller's next digests. A stream that just ends is an error, because its copy may have more data.
async fn next_digests(
    input: &mut Streaming<PullVolumeRequest>,
) -> Result<Option<RangeDigests>, Status> {
    let silent = |_| Status::deadline_exceeded("digests: none for 30 minutes");
    match timeout(IDLE_TIMEOUT, input.message()).await.map_err(silent)??.and_then(|it| it.message) {
        Some(Request::End(_)) => Ok(None),
        Some(Request::Digests(range)) => match range.digests.as_chunks::<DIGEST_BYTES>() {
            (digests, []) if digests.len() <= RANGE_BLOCKS => {
                Ok(Some(RangeDigests { offset: range.offset, digests: digests.to_vec() }))
            }
            _ => Err(Status::invalid_argument("digests: accepted: at most 256 of 16 bytes each")),
        },
        _ => Err(Status::invalid_argument("digests or end: required after the first message")),
    }
}
