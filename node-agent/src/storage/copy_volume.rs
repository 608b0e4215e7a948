//! Copies a snapshot part, or a volume that is not in use, from an agent. Each block's digest is
//! verified, and the copy becomes visible once complete.

use std::sync::Arc;
use std::time::Duration;

use drover_identity::{Dialer, ExpectedPeer, TlsMode, with_causes};
use drover_proto::agent::v1::agent_service_client::AgentServiceClient;
use drover_proto::agent::v1::{ReadVolumeRequest, VolumeSource, read_volume_request};
use drover_proto::v1::ReadSnapshotResponse;
use drover_storage::image::{CHUNK_BYTES, chunk_digest};
use drover_storage::pool::{SnapshotBase, SnapshotId, SnapshotInfo, VolumeId, VolumeInfo};
use drover_storage::{PoolError, SnapshotWriter, VolumeWriter};
use tokio::sync::mpsc;
use tokio::time::timeout;
use tonic::transport::{Channel, Endpoint};

use super::{NodePool, TransferProgress};
use crate::error::{Error, blocking};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for the first message, before which the source must open the volume.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(60);
/// Timeout between messages. A source that reads only zeros sends its offset every few seconds.
const IDLE_TIMEOUT: Duration = Duration::from_secs(120);
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(10);
const KEEP_ALIVE_TIMEOUT: Duration = Duration::from_secs(20);
/// Maximum number of received blocks queued for writing.
const BLOCKS_MAX: usize = 4;

enum Piece {
    Block(ReadSnapshotResponse),
    End,
}

/// A volume or snapshot part that an agent serves, and the progress of its transfer.
pub(super) struct RemoteDisk {
    pub(super) address: String,
    pub(super) source: VolumeSource,
    pub(super) dialer: Dialer,
    pub(super) progress: Arc<TransferProgress>,
}

/// The blocks of a disk, on the writer's thread.
struct ReceivedBlocks {
    size: u64,
    pieces: mpsc::Receiver<Piece>,
    progress: Arc<TransferProgress>,
}

/// Copies a volume into `pool`, sized to the larger of `bytes` and the source.
pub(super) async fn copy_volume(
    from: RemoteDisk,
    pool: Arc<NodePool>,
    volume: VolumeId,
    bytes: u64,
) -> Result<VolumeInfo, Error> {
    let write = move |blocks: ReceivedBlocks| {
        let mut writer = VolumeWriter::new(pool.pool()?, bytes.max(blocks.size))?;
        blocks.for_each(|offset, data| writer.write(offset, data))?;
        Ok(writer.finish(volume)?)
    };
    copy(from, write).await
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
    let write = move |blocks: ReceivedBlocks| {
        let mut writer =
            SnapshotWriter::new(pool.pool()?, base, volume, id, bytes.max(blocks.size))?;
        blocks.for_each(|offset, data| writer.write(offset, data))?;
        Ok(writer.finish()?)
    };
    copy(from, write).await
}

/// Receives a disk while `write` runs on a blocking thread. If cancelled, returns only after the
/// writer has stopped.
async fn copy<T: Send + 'static>(
    from: RemoteDisk,
    write: impl FnOnce(ReceivedBlocks) -> Result<T, Error> + Send + 'static,
) -> Result<T, Error> {
    let RemoteDisk { address: source, source: disk, dialer, progress } = from;
    let mut writing = None;
    let begin = |size: u64| {
        progress.set(0, size);
        let (sender, pieces) = mpsc::channel(BLOCKS_MAX);
        let blocks = ReceivedBlocks { size, pieces, progress: Arc::clone(&progress) };
        writing = Some(tokio::spawn(blocking(move || write(blocks))));
        sender
    };
    let received = tokio::select! {
        received = receive(&source, disk, begin, &dialer) => received,
        () = progress.cancelled.notified() => Err(PoolError::Cancelled.into()),
    };
    let written = match writing {
        Some(writing) => writing.await.unwrap_or(Err(Error::Ended("volume writer"))),
        None => Err(Error::Ended("volume writer")),
    };
    match (received, written) {
        // All blocks were written, so any stream error is irrelevant.
        (_, Ok(info)) => Ok(info),
        (Err(error), _) => Err(error),
        (Ok(()), Err(Error::Domain(reason))) => Err(Error::Domain(format!("{source}: {reason}"))),
        (Ok(()), Err(error)) => Err(error),
    }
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

/// Receives the volume's blocks. `begin` gets the volume's size and returns the writer's channel. A
/// writer that stops early reports its own error.
async fn receive(
    source: &str,
    disk: VolumeSource,
    begin: impl FnOnce(u64) -> mpsc::Sender<Piece>,
    dialer: &Dialer,
) -> Result<(), Error> {
    let wrong = |reason: &str| Error::Domain(format!("{source}: {reason}"));
    let mut client = AgentServiceClient::new(connect(source, dialer).await?);
    let message = Some(read_volume_request::Message::Volume(disk));
    let request = tokio_stream::iter([ReadVolumeRequest { message }]);
    let silent = |_| wrong("timed out waiting for data");
    let from_status = |status: tonic::Status| match status.code() {
        tonic::Code::ResourceExhausted => Error::Busy(format!("{source}: {}", status.message())),
        _ => wrong(status.message()),
    };
    let answer = timeout(ANSWER_TIMEOUT, client.read_volume(request)).await.map_err(silent)?;
    let mut stream = answer.map_err(from_status)?.into_inner();
    let first =
        timeout(ANSWER_TIMEOUT, stream.message()).await.map_err(silent)?.map_err(from_status)?;
    let pieces = begin(first.ok_or_else(|| wrong("empty response"))?.size_bytes);
    let next = async |stream: &mut tonic::Streaming<_>| {
        timeout(IDLE_TIMEOUT, stream.message()).await.map_err(silent)?.map_err(from_status)
    };
    while let Some(block) = next(&mut stream).await? {
        if pieces.send(Piece::Block(block)).await.is_err() {
            return Ok(());
        }
    }
    // A dropped connection can look like the end of the stream, leaving the missing blocks as
    // zeros. Only the trailers prove that the stream is complete.
    match stream.trailers().await {
        Ok(Some(_)) => {
            let _ = pieces.send(Piece::End).await;
            Ok(())
        }
        _ => Err(wrong("the stream was interrupted")),
    }
}

impl ReceivedBlocks {
    /// Passes each verified block to `write`. Fails unless the stream is complete.
    fn for_each(
        mut self,
        mut write: impl FnMut(u64, &[u8]) -> Result<(), PoolError>,
    ) -> Result<(), Error> {
        loop {
            match self.pieces.blocking_recv() {
                Some(Piece::Block(block)) => {
                    check(&block, self.size)?;
                    self.progress.set(block.offset, self.size);
                    if !block.digest.is_empty() {
                        write(block.offset, &block.data)?;
                    }
                }
                Some(Piece::End) => return Ok(()),
                None => return Err(PoolError::Cancelled.into()),
            }
        }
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
