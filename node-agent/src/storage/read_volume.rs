//! AgentService.ReadVolume: streams a volume or snapshot to a controller or an older agent. A lock
//! prevents deletion and use by a VMM during the transfer.

use std::sync::Arc;
use std::time::{Duration, Instant};

use drover_identity::{Machine, Peer};
use drover_proto::agent::v1::{ReadVolumeRequest, VolumeSource, read_volume_request};
use drover_proto::v1::{KnownBlocks, ReadSnapshotResponse};
use drover_storage::PoolError;
use drover_storage::image::{CHUNK_BYTES, chunk_digest};
use drover_storage::pool::{Pool, SnapshotId, VolumeId};
use drover_storage::reader::{Chunk, DiskReader, ReadStep};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio::time::timeout;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Status, Streaming};

use super::StorageHandle;
use super::images::status;
use super::write_volume::VolumeWrites;
use crate::cluster::grants::{Grant, Grants};
use crate::error::{Error, blocking};

/// Maximum number of concurrent readers. Each reads at full speed, competing with guests for the
/// disks.
const READERS_MAX: usize = 4;
/// Timeout for the first message.
pub(super) const FIRST_MESSAGE_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout for receiving the digests of known blocks.
const KNOWN_TIMEOUT: Duration = Duration::from_secs(120);
/// Idle timeout of a caller.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// Idle timeout of a node that copies a snapshot. Between two blocks, it may have to clear a large
/// range of its base.
const SNAPSHOT_COPY_IDLE_TIMEOUT: Duration = Duration::from_secs(30 * 60);
/// Interval of progress messages while only zeros are read.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);
/// Maximum number of 1 MiB blocks buffered for a slow reader.
const BLOCKS_MAX: usize = 4;
/// Maximum number of digests stored per reader (32 MiB). Blocks beyond the first 1 TiB are always
/// sent with their data.
const KNOWN_MAX: u64 = 1 << 20;
/// Maximum number of digests per message.
const KNOWN_IN_MESSAGE_MAX: usize = 32_768;
const DIGEST_BYTES: usize = 32;

/// The response stream of ReadVolume.
pub type VolumeResponses = ReceiverStream<Result<ReadSnapshotResponse, Status>>;

/// The volumes and snapshots in this node's pools, for AgentService.
#[derive(Debug, Clone)]
pub struct Volumes {
    pub(super) storage: StorageHandle,
    node: String,
    /// By [`ReadMode`], so that hours of background copies delay no migration.
    readers: [Arc<Semaphore>; 2],
    pub(crate) writes: VolumeWrites,
}

/// Whether a reader excludes the volume's VMM.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ReadMode {
    Locked,
    WhileInUse,
}

/// The admission of one reader, which must outlast its open disk.
pub(super) struct ReaderSlot {
    _permit: OwnedSemaphorePermit,
    _read_lock: Option<Arc<str>>,
}

impl Volumes {
    /// Creates the service for the pools of `node`.
    pub fn new(storage: StorageHandle, node: String) -> Self {
        let writes = VolumeWrites::new(storage.clone(), node.clone());
        let readers = [(); 2].map(|()| Arc::new(Semaphore::new(READERS_MAX)));
        Self { storage, node, readers, writes }
    }

    /// Implements AgentService.ReadVolume.
    pub(crate) async fn read(
        &self,
        mut input: Streaming<ReadVolumeRequest>,
        peer: Option<Peer>,
        grants: &Grants,
    ) -> Result<VolumeResponses, Status> {
        let first = timeout(FIRST_MESSAGE_TIMEOUT, input.message())
            .await
            .map_err(|_| Status::deadline_exceeded("no first message within 10 s"))??;
        let source = match first.and_then(|first| first.message) {
            Some(read_volume_request::Message::Volume(source)) => source,
            _ => return Err(Status::invalid_argument("volume: required in the first message")),
        };
        let grant = grants.check(peer.as_ref(), &source).await?;
        let slot = self.admit(&source, ReadMode::Locked)?;
        let is_node = matches!(peer.as_ref().and_then(Peer::machine), Some(Machine::Node { .. }));
        let is_snapshot_copy = is_node && !source.snapshot_uid.is_empty();
        let idle_timeout = if is_snapshot_copy { SNAPSHOT_COPY_IDLE_TIMEOUT } else { IDLE_TIMEOUT };
        let opened = self.open(source, ReadMode::Locked).await?;
        let (answers, stream) = mpsc::channel(BLOCKS_MAX);
        tokio::spawn(async move {
            let known = grant.while_held(known(input, opened.bytes()));
            let known = tokio::select! {
                known = timeout(KNOWN_TIMEOUT, known) => known.map(|it| it.unwrap_or_else(Err)),
                () = answers.closed() => Ok(Err(Status::cancelled("the caller has disconnected"))),
            };
            let late = |_| Err(Status::deadline_exceeded("known: timed out after 120 s"));
            let sent = match known.unwrap_or_else(late) {
                Ok(known) => {
                    let answers = answers.clone();
                    send_disk(opened, known, answers, grant, PROGRESS_INTERVAL, idle_timeout).await
                }
                Err(status) => {
                    // Closing the disk may unmap it, which blocks.
                    drop(tokio::task::spawn_blocking(move || drop(opened)).await);
                    Err(status)
                }
            };
            drop(slot);
            if let Err(status) = sent {
                drop(timeout(idle_timeout, answers.send(Err(status))).await);
            }
        });
        Ok(ReceiverStream::new(stream))
    }

    /// Admits one more reader.
    pub(super) fn admit(
        &self,
        source: &VolumeSource,
        mode: ReadMode,
    ) -> Result<ReaderSlot, Status> {
        let permit = Arc::clone(&self.readers[mode as usize]).try_acquire_owned().map_err(|_| {
            Status::resource_exhausted(format!(
                "node {} has reached its limit of {READERS_MAX} concurrent volume transfers; try \
                 again when one has finished",
                self.node
            ))
        })?;
        let locks = mode == ReadMode::Locked && source.snapshot_uid.is_empty();
        let read_lock = locks.then(|| self.storage.read_locks.add(&source.volume_uid));
        Ok(ReaderSlot { _permit: permit, _read_lock: read_lock })
    }

    /// Opens the volume or snapshot, in the pool that the request names or in the first one that
    /// has it.
    pub(super) async fn open(
        &self,
        source: VolumeSource,
        mode: ReadMode,
    ) -> Result<DiskReader, Status> {
        let invalid = |err: PoolError| status(&err.into());
        let volume: VolumeId = source.volume_uid.parse().map_err(invalid)?;
        let snapshot = match source.snapshot_uid.as_str() {
            "" => None,
            uid => Some(uid.parse::<SnapshotId>().map_err(invalid)?),
        };
        let pools: Vec<_> = match source.pool.as_str() {
            "" => super::local_first(self.storage.pools.iter()),
            id => self.storage.pool(id).into_iter().cloned().collect(),
        };
        if pools.is_empty() {
            return Err(Status::not_found(format!(
                "pool: {:?} is not on node {}; accepted: {}",
                source.pool,
                self.node,
                self.storage.names()
            )));
        }
        let what = match snapshot {
            None => format!("volume_uid: {volume}"),
            Some(snapshot) => format!("snapshot_uid: {snapshot} of volume {volume}"),
        };
        let (node, claims) = (self.node.clone(), Arc::clone(&self.storage.claims));
        let search = move || {
            let mut closed = None;
            for pool in &pools {
                let opened = pool.pool().map(|pool| open(pool.as_ref(), volume, snapshot, mode));
                match opened {
                    Err(error) => closed = Some(error),
                    Ok(Err(PoolError::NotFound { .. })) => {}
                    Ok(opened) => return Ok(Ok(opened?)),
                }
            }
            Ok(Err(match closed {
                Some(error) => Status::unavailable(error.to_string()),
                None => Status::not_found(format!("{what} is not on node {node}")),
            }))
        };
        // Once it is open, the volume cannot be unmapped.
        let found = blocking(move || claims.while_claimed(&source.volume_uid, search));
        found.await.map_err(|err: Error| status(&err))?
    }
}

fn open(
    pool: &dyn Pool,
    volume: VolumeId,
    snapshot: Option<SnapshotId>,
    mode: ReadMode,
) -> Result<DiskReader, PoolError> {
    let disk = match (snapshot, mode) {
        (None, ReadMode::Locked) => pool.open_volume(volume),
        (None, ReadMode::WhileInUse) => DiskReader::while_in_use(pool, volume),
        (Some(snapshot), _) => pool.open_snapshot(volume, snapshot),
    }?;
    let allocated = match snapshot {
        None => pool.allocated_ranges(volume),
        Some(snapshot) => pool.snapshot_ranges(volume, snapshot),
    };
    // Without the list, unallocated ranges are read, which only takes longer.
    Ok(disk.with_allocation(allocated.unwrap_or_default()))
}

/// The digest of each block that the caller has already; zeros where it has none.
pub(super) type KnownDigests = Vec<[u8; DIGEST_BYTES]>;

/// Receives the digests of the blocks that the caller already has, until it closes its stream.
/// `bytes` is the disk's size.
async fn known(
    mut input: Streaming<ReadVolumeRequest>,
    bytes: u64,
) -> Result<KnownDigests, Status> {
    let mut known = KnownDigests::new();
    let blocks_max = bytes.div_ceil(CHUNK_BYTES).min(KNOWN_MAX);
    while let Some(message) = input.message().await? {
        let Some(read_volume_request::Message::Known(blocks)) = message.message else {
            let text = "known: required in every message after the first";
            return Err(Status::invalid_argument(text));
        };
        store_digests(&mut known, &blocks, blocks_max)?;
    }
    Ok(known)
}

fn store_digests(
    known: &mut KnownDigests,
    blocks: &KnownBlocks,
    blocks_max: u64,
) -> Result<(), Status> {
    let (digests, rest) = blocks.digests.as_chunks::<DIGEST_BYTES>();
    if !rest.is_empty() || digests.len() > KNOWN_IN_MESSAGE_MAX {
        return Err(Status::invalid_argument(format!(
            "known.digests: {} bytes; accepted: digests of {DIGEST_BYTES} bytes, at most \
             {KNOWN_IN_MESSAGE_MAX} of them",
            blocks.digests.len()
        )));
    }
    for (block, digest) in (blocks.first_block..blocks_max).zip(digests) {
        let block = block as usize;
        if known.len() <= block {
            known.resize(block + 1, [0; DIGEST_BYTES]);
        }
        known[block] = *digest;
    }
    Ok(())
}

/// Sends the non-zero blocks, stopping if the caller disconnects. While only zeros are read, the
/// offset is sent every `progress_interval`.
///
/// # Errors
/// The grant was withdrawn, or the thread has failed. The disk is closed by then.
pub(super) async fn send_disk(
    opened: DiskReader,
    known: KnownDigests,
    answers: mpsc::Sender<Result<ReadSnapshotResponse, Status>>,
    grant: Grant,
    progress_interval: Duration,
    idle_timeout: Duration,
) -> Result<(), Status> {
    let runtime = tokio::runtime::Handle::current();
    let sending = blocking(move || {
        let mut result = Ok(());
        let mut send = |answer| {
            let sending = async { timeout(idle_timeout, answers.send(answer)).await };
            match runtime.block_on(grant.while_held(sending)) {
                Ok(sent) => matches!(sent, Ok(Ok(()))),
                Err(withdrawn) => {
                    result = Err(withdrawn);
                    false
                }
            }
        };
        let size_bytes = opened.bytes();
        let mut is_taken =
            send(Ok(ReadSnapshotResponse { size_bytes, ..ReadSnapshotResponse::default() }));
        let mut next = 0;
        let mut sent = Instant::now();
        while is_taken && !answers.is_closed() {
            match opened.step(next) {
                Ok(ReadStep::End) => break,
                Ok(ReadStep::Zeros(end)) => {
                    next = end;
                    if sent.elapsed() >= progress_interval {
                        let offset = end.min(size_bytes);
                        is_taken = send(Ok(ReadSnapshotResponse { offset, ..Default::default() }));
                        sent = Instant::now();
                    }
                }
                Ok(ReadStep::Data(chunk)) => {
                    next = chunk.offset + CHUNK_BYTES;
                    is_taken = send(Ok(block(chunk, &known)));
                    sent = Instant::now();
                }
                Err(error) => {
                    send(Err(status(&error.into())));
                    break;
                }
            }
        }
        Ok(result)
    });
    sending.await.unwrap_or_else(|error| {
        tracing::error!(%error, "volume transfer failed");
        Err(status(&error))
    })
}

/// A block, without its data when the caller has it already.
fn block(chunk: Chunk, known: &KnownDigests) -> ReadSnapshotResponse {
    let digest = chunk_digest(&chunk.bytes);
    let at = (chunk.offset / CHUNK_BYTES) as usize;
    let is_known = known.get(at) == Some(&digest);
    let data = if is_known { Vec::new() } else { chunk.bytes };
    ReadSnapshotResponse {
        size_bytes: 0,
        offset: chunk.offset,
        digest: digest.to_vec().into(),
        data: data.into(),
    }
}
