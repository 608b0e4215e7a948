//! Copies a volume or a snapshot part from another agent. Every copy starts from similar content in
//! the pool, if there is any, and receives only the blocks that differ ([`delta`]).
//!
//! In a local pool a volume is copied as its own base, and renamed when it is complete. An
//! interrupted copy therefore resumes.

use std::sync::Arc;
use std::time::{Duration, Instant};

use drover_copy::LowIoPriority;
use drover_copy::compression::decompress;
use drover_copy::digest::{BlockHasher, random_key};
use drover_identity::{Dialer, ExpectedPeer, TlsMode, with_causes};
use drover_proto::agent::v1::agent_service_client::AgentServiceClient;
use drover_proto::agent::v1::pull_volume_request::Message as Request;
use drover_proto::agent::v1::pull_volume_response::Message as Response;
use drover_proto::agent::v1::{
    PullStart, PullVolumeRequest, PullVolumeResponse, RangeDigests, RangePatch, ReadVolumeRequest,
    VolumeSource, read_volume_request,
};
use drover_proto::v1::ReadSnapshotResponse;
use drover_storage::delta::{self, Patch};
use drover_storage::image::{CHUNK_BYTES, chunk_digest};
use drover_storage::pool::{ImageId, SnapshotBase, SnapshotId, SnapshotInfo, VolumeId, VolumeInfo};
use drover_storage::reader::Chunk;
use drover_storage::{PoolError, VolumeUpdater};
use tokio::runtime::Handle;
use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Status, Streaming};

use super::{NodePool, TransferProgress, bases};
use crate::bandwidth::{Bandwidth, Direction, PacedCopy};
use crate::error::{Error, blocking};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for each message. A source that has nothing to send reports its offset every few seconds.
const IDLE_TIMEOUT: Duration = Duration::from_secs(120);
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(10);
const KEEP_ALIVE_TIMEOUT: Duration = Duration::from_secs(20);
/// Maximum number of ranges whose digests wait to be sent.
const DIGESTS_MAX: usize = 16;
/// The source waits for digests, so a long range of zeros is reported this often.
const ZEROS_INTERVAL: Duration = Duration::from_millis(100);

/// A volume or snapshot part that an agent serves, and the progress of its transfer.
pub(super) struct RemoteDisk {
    pub(super) address: String,
    pub(super) source: VolumeSource,
    pub(super) dialer: Dialer,
    pub(super) progress: Arc<TransferProgress>,
    pub(super) bandwidth: Arc<Bandwidth>,
    /// The copy's own limit in bytes per second, or 0.
    pub(super) bandwidth_max: u64,
}

/// Copies a volume into `pool`, sized to the larger of `bytes` and the source. If `id` is a base, the
/// source may be in use. `image` is the content to start from without a base.
pub(super) async fn copy_volume(
    from: RemoteDisk,
    pool: Arc<NodePool>,
    (id, bytes): (VolumeId, u64),
    image: Option<ImageId>,
) -> Result<VolumeInfo, Error> {
    let transfer = Transfer::open(from, id.is_base()).await?;
    blocking(move || {
        let (pool, bytes) = (pool.pool()?, bytes.max(transfer.size));
        if pool.is_shared() {
            let draft = pool.draft_volume(bytes)?;
            transfer.fill(&VolumeUpdater::of_draft(pool, &*draft)?)?;
            return Ok(draft.publish(id)?);
        }
        bases::ensure(&**pool, id, image, bytes)?;
        transfer.fill(&VolumeUpdater::open(pool, id.base())?)?;
        Ok(match id.is_base() {
            true => pool.grow_volume(id, bytes)?,
            false => pool.rename_volume(id.base(), id)?,
        })
    })
    .await
}

/// Copies a snapshot part into `pool`, where it shares blocks with `base`. It is sized to the
/// larger of `bytes` and the source.
pub(super) async fn copy_snapshot(
    from: RemoteDisk,
    pool: Arc<NodePool>,
    base: SnapshotBase,
    (volume, id): (VolumeId, SnapshotId),
    bytes: u64,
) -> Result<SnapshotInfo, Error> {
    let transfer = Transfer::open(from, false).await?;
    blocking(move || {
        let pool = pool.pool()?;
        let copy = pool.draft_snapshot_copy(base, volume, id, bytes.max(transfer.size))?;
        Ok(VolumeUpdater::of_snapshot(pool, copy, |target| transfer.fill(target))?.publish()?)
    })
    .await
}

/// Connects to the agent at `source`.
pub(super) async fn connect(source: &str, dialer: &Dialer) -> Result<Channel, Error> {
    let wrong = |reason: &str| Error::Domain(format!("{source}: {reason}"));
    let endpoint = Endpoint::from_shared(format!("http://{source}"))
        .map_err(|_| wrong("invalid address; expected HOST:PORT, such as 10.0.0.11:7401"))?
        .connect_timeout(CONNECT_TIMEOUT)
        .http2_keep_alive_interval(KEEP_ALIVE_INTERVAL)
        .keep_alive_timeout(KEEP_ALIVE_TIMEOUT);
    let connected = dialer.connect(&endpoint, ExpectedPeer::AnyNode, TlsMode::TlsFirst).await;
    let unreachable = |error| wrong(&format!("unreachable: {}", with_causes(&error)));
    connected.map_err(unreachable)
}

/// A call to the source, whose first response has arrived.
struct Transfer {
    from: RemoteDisk,
    call: Call,
    size: u64,
    hasher: BlockHasher,
    runtime: Handle,
}

enum Call {
    Pull(mpsc::Sender<PullVolumeRequest>, Streaming<PullVolumeResponse>),
    /// An older agent sends all data, which is then compared here.
    Read(Streaming<ReadSnapshotResponse>),
}

impl RemoteDisk {
    fn error(&self, reason: impl std::fmt::Display) -> Error {
        Error::Domain(format!("{}: {reason}", self.address))
    }

    async fn unless_cancelled<T>(&self, work: impl Future<Output = T>) -> Result<T, Error> {
        tokio::select! {
            biased;
            () = self.progress.cancelled.notified() => Err(PoolError::Cancelled.into()),
            result = work => Ok(result),
        }
    }

    /// Waits for the source's next answer.
    async fn answer<T>(&self, call: impl Future<Output = Result<T, Status>>) -> Result<T, Error> {
        let answer = self.unless_cancelled(timeout(IDLE_TIMEOUT, call)).await?;
        answer.map_err(|_| self.error("timed out waiting for data"))?.map_err(|status| match status
            .code()
        {
            Code::ResourceExhausted => {
                Error::Busy(format!("{}: {}", self.address, status.message()))
            }
            _ => self.error(status.message()),
        })
    }

    /// Counts a message, and waits until the next may be read.
    async fn pace(&self, share: &PacedCopy, bytes: usize) -> Result<(), Error> {
        self.progress.counters.lock().sent_bytes += bytes as u64;
        self.unless_cancelled(share.pace(bytes, self.bandwidth_max)).await.map(drop)
    }
}

impl Transfer {
    async fn open(from: RemoteDisk, while_in_use: bool) -> Result<Self, Error> {
        let channel = from.unless_cancelled(connect(&from.address, &from.dialer)).await??;
        let (mut client, key) = (AgentServiceClient::new(channel), random_key());
        let key = key.map_err(|error| from.error(error))?;
        let start = Request::Start(PullStart {
            volume: Some(from.source.clone()),
            digest_key: key.to_vec().into(),
            while_in_use,
            compress: from.bandwidth.compresses(),
        });
        let (requests, stream) = mpsc::channel(DIGESTS_MAX);
        let _ = requests.try_send(PullVolumeRequest { message: Some(start) });
        let pulled = from.answer(async {
            match client.pull_volume(ReceiverStream::new(stream)).await {
                Err(status) if !while_in_use && is_unknown_method(&status) => Ok(None),
                response => response.map(|response| Some(response.into_inner())),
            }
        });
        let (size, call) = match pulled.await? {
            Some(mut responses) => {
                match from.answer(responses.message()).await?.and_then(|it| it.message) {
                    Some(Response::SizeBytes(size)) => (size, Call::Pull(requests, responses)),
                    _ => return Err(from.error("empty response")),
                }
            }
            None => {
                let message = Some(read_volume_request::Message::Volume(from.source.clone()));
                let request = tokio_stream::iter([ReadVolumeRequest { message }]);
                let mut responses = from.answer(client.read_volume(request)).await?.into_inner();
                let first = from.answer(responses.message()).await?;
                (
                    first.ok_or_else(|| from.error("empty response"))?.size_bytes,
                    Call::Read(responses),
                )
            }
        };
        from.progress.set(0, size);
        Ok(Self { from, call, size, hasher: BlockHasher::new(&key), runtime: Handle::current() })
    }

    /// Makes `target` equal to the source, durably. Blocks.
    fn fill(self, target: &VolumeUpdater) -> Result<(), Error> {
        let Self { from, call, size, hasher, runtime } = self;
        let (_priority, share) =
            (LowIoPriority::begin(), from.bandwidth.join(Direction::Receive, None));
        match call {
            Call::Pull(requests, mut responses) => {
                let ended = CancellationToken::new();
                std::thread::scope(|scope| {
                    let _ends_the_digests = ended.drop_guard_ref();
                    scope.spawn(|| send_digests(target, &hasher, &requests, (&ended, &runtime)));
                    while let Some(patch) =
                        runtime.block_on(next_patch(&from, &share, &mut responses))?
                    {
                        delta::apply(target, &patch)?;
                        from.progress.set(patch.offset.min(size), size);
                    }
                    Ok::<_, Error>(())
                })?;
            }
            Call::Read(mut responses) => {
                let next = || {
                    runtime.block_on(next_chunk(&from, &share, &mut responses, size)).transpose()
                };
                delta::replace(target, &hasher, std::iter::from_fn(next))?;
            }
        }
        Ok(target.sync()?)
    }
}

/// An older agent in a secured cluster denies nodes the methods that it does not know.
fn is_unknown_method(status: &Status) -> bool {
    matches!(status.code(), Code::Unimplemented | Code::PermissionDenied)
}

/// Sends the digests of the target, ahead of the patches that change it.
fn send_digests(
    target: &VolumeUpdater,
    hasher: &BlockHasher,
    requests: &mpsc::Sender<PullVolumeRequest>,
    (ended, runtime): (&CancellationToken, &Handle),
) {
    let (_priority, mut reported) = (LowIoPriority::begin(), Instant::now());
    let send = |message| {
        let sending = requests.send(PullVolumeRequest { message: Some(message) });
        matches!(runtime.block_on(ended.run_until_cancelled(sending)), Some(Ok(())))
    };
    for range in delta::digests(target, hasher) {
        if range.digests.is_empty() && reported.elapsed() < ZEROS_INTERVAL {
            continue;
        }
        let digests = range.digests.into_flattened().into();
        if !send(Request::Digests(RangeDigests { offset: range.offset, digests })) {
            return;
        }
        reported = Instant::now();
    }
    send(Request::End(true));
}

/// The next verified patch, or `None` once the source has confirmed the end.
async fn next_patch(
    from: &RemoteDisk,
    share: &PacedCopy,
    responses: &mut Streaming<PullVolumeResponse>,
) -> Result<Option<Patch>, Error> {
    let RangePatch { offset, actions, data, compressed, checksum, reused_bytes } =
        match from.answer(responses.message()).await?.and_then(|response| response.message) {
            Some(Response::Patch(patch)) => patch,
            Some(Response::End(_)) => return Ok(None),
            _ => return Err(from.error("the stream was interrupted")),
        };
    from.pace(share, data.len() + actions.len()).await?;
    let mut patch = Patch { offset, actions: actions.into(), ..Patch::default() };
    let sent_bytes = data.len();
    if compressed {
        patch.data.resize(CHUNK_BYTES as usize, 0);
        let length = decompress(&data, &mut patch.data).map_err(|error| from.error(error))?;
        patch.data.truncate(length);
    } else {
        patch.data = data.into();
    }
    if patch.checksum() != checksum {
        return Err(from.error(format!("the block at offset {offset} does not match its checksum")));
    }
    let mut counters = from.progress.counters.lock();
    counters.reused_bytes = reused_bytes;
    counters.compression_saved_bytes += patch.data.len().saturating_sub(sent_bytes) as u64;
    Ok(Some(patch))
}

/// The next verified chunk of ReadVolume, or `None` at the end.
async fn next_chunk(
    from: &RemoteDisk,
    share: &PacedCopy,
    responses: &mut Streaming<ReadSnapshotResponse>,
    size: u64,
) -> Result<Option<Chunk>, Error> {
    while let Some(block) = from.answer(responses.message()).await? {
        check(&block, size).map_err(|error| from.error(error))?;
        if block.offset < from.progress.done() {
            return Err(from.error(format!("the block at offset {} is out of order", block.offset)));
        }
        let length = block.data.len();
        from.progress.set(block.offset + length as u64, size);
        from.pace(share, length).await?;
        if !block.digest.is_empty() {
            return Ok(Some(Chunk { offset: block.offset, bytes: block.data.into() }));
        }
    }
    // A dropped connection can look like the end of the stream, leaving the missing blocks as
    // zeros. Only the trailers prove that the stream is complete.
    match responses.trailers().await {
        Ok(Some(_)) => Ok(None),
        _ => Err(from.error("the stream was interrupted")),
    }
}

/// Checks a block's offset, length and digest. A message without a digest only tells the source's
/// offset.
fn check(block: &ReadSnapshotResponse, size: u64) -> Result<(), Error> {
    let ReadSnapshotResponse { offset, digest, data, .. } = block;
    let wrong = |what: &str| Err(Error::Domain(format!("the block at offset {offset} {what}")));
    if digest.is_empty() {
        return if data.is_empty() && *offset <= size { Ok(()) } else { wrong("has no digest") };
    }
    if !offset.is_multiple_of(CHUNK_BYTES) || *offset >= size {
        return wrong("is misaligned or outside the disk");
    }
    if data.len() as u64 != CHUNK_BYTES.min(size - offset) {
        return wrong(&format!("has an unexpected length of {} bytes", data.len()));
    }
    if digest[..] != chunk_digest(data) {
        return wrong("does not match its digest");
    }
    Ok(())
}
