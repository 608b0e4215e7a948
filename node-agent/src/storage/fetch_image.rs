//! Copies an image into a pool, from another pool of this node or from another node's agent. The
//! image becomes visible when it has been verified.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use drover_identity::{Dialer, ExpectedPeer, TlsMode, with_causes};
use drover_proto::agent::v1::ReadImageRequest;
use drover_proto::agent::v1::agent_service_client::AgentServiceClient;
use drover_storage::PoolError;
use drover_storage::image::{ImageLimits, ImageWriter};
use drover_storage::pool::{ImageClaim, ImageId, ImageInfo};
use drover_storage::reader::DiskReader;
use tokio::sync::mpsc;
use tokio::time::timeout;
use tonic::transport::Endpoint;

use super::{NodePool, TransferProgress};
use crate::error::{Error, blocking};

/// Maximum number of sources tried per attempt.
const SOURCES_MAX: usize = 4;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Idle timeout of a source.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum number of received chunks queued for writing.
const CHUNKS_MAX: usize = 4;

/// Copies an image into `pool`. `bytes` is its size, or 0 if unknown.
pub(super) async fn fetch_image(
    pool: &Arc<NodePool>,
    others: &[Arc<NodePool>],
    image: ImageId,
    bytes: u64,
    sources: &[String],
    progress: &Arc<TransferProgress>,
    dialer: &Dialer,
) -> Result<ImageInfo, Error> {
    let claimed = Arc::clone(pool);
    let claim = blocking(move || claim(&claimed, image)).await?;
    let _until_it_is_copied = match claim {
        Claim::Copy(claim) => claim,
        Claim::Exists(info) => return Ok(info),
    };
    for other in others {
        let (pool, other, progress) = (Arc::clone(pool), Arc::clone(other), Arc::clone(progress));
        let copied = blocking(move || {
            match other.verify_image(image).and_then(|()| Ok(other.pool()?.open_image(image)?)) {
                Ok(open) => Ok(Some(copy(&pool, &open, image, &progress)?)),
                // That pool lacks the image or is unusable: try the next source.
                _ => Ok(None),
            }
        });
        if let Some(info) = copied.await? {
            return Ok(info);
        }
    }
    if sources.is_empty() {
        return Err(Error::Domain(format!(
            "image {image} is not on this node, and no other node is known to have it"
        )));
    }
    // Begins with a random source, so that not all nodes ask the same one.
    let (random, _) = uuid::Uuid::new_v4().as_u64_pair();
    let first = (random % sources.len() as u64) as usize;
    let mut reasons = Vec::new();
    let mut all_busy = true;
    for source in sources.iter().cycle().skip(first).take(sources.len().min(SOURCES_MAX)) {
        match fetch_from(source, pool, image, bytes, progress, dialer).await {
            Ok(info) => return Ok(info),
            Err(error) => {
                tracing::warn!(%image, source, %error, "cannot copy the image from the source node");
                all_busy &= matches!(error, Error::Busy(_));
                reasons.push(format!("{source}: {error}"));
            }
        }
    }
    let reasons = reasons.join("; ");
    if all_busy {
        return Err(Error::Busy(format!("waiting to copy the image: {reasons}")));
    }
    Err(Error::Domain(format!("the image cannot be copied from another node: {reasons}")))
}

enum Claim {
    /// This node copies the image.
    Copy(ImageClaim),
    /// The pool has it already.
    Exists(ImageInfo),
}

/// Claims the image, so that only one node copies it into a shared pool while the others wait.
fn claim(own: &NodePool, image: ImageId) -> Result<Claim, Error> {
    let pool = own.pool()?;
    let claim = match pool.claim_image(image) {
        Err(claimed @ PoolError::Claimed { .. }) => return Err(Error::Busy(claimed.to_string())),
        other => other?,
    };
    Ok(match pool.image(image)?.filter(|_| !own.damaged_images().contains(&image)) {
        Some(info) => Claim::Exists(info),
        None => Claim::Copy(claim),
    })
}

/// Copies an image from another pool of this node.
fn copy(
    pool: &NodePool,
    from: &DiskReader,
    image: ImageId,
    progress: &TransferProgress,
) -> Result<ImageInfo, Error> {
    let mut writer = ImageWriter::new(pool.pool()?, from.bytes(), ImageLimits::default())?;
    for chunk in from.chunks(0) {
        let chunk = chunk?;
        writer.write(chunk.offset, &chunk.bytes)?;
        progress.set(chunk.offset, from.bytes());
    }
    publish(pool, writer, image)
}

/// Verifies the image, and gives it its name.
fn publish(pool: &NodePool, writer: ImageWriter, image: ImageId) -> Result<ImageInfo, Error> {
    pool.remove_if_damaged(image)?;
    let info = writer.finish(Some(image))?;
    pool.trust_image(image);
    Ok(info)
}

enum Piece {
    Data { offset: u64, bytes: Bytes },
    End,
}

/// Copies an image from another node's agent.
async fn fetch_from(
    source: &str,
    pool: &Arc<NodePool>,
    image: ImageId,
    bytes: u64,
    progress: &Arc<TransferProgress>,
    dialer: &Dialer,
) -> Result<ImageInfo, Error> {
    let wrong = |reason: String| Error::Domain(reason);
    let endpoint = Endpoint::from_shared(format!("http://{source}"))
        .map_err(|_| wrong("invalid address; expected HOST:PORT, such as 10.0.0.11:7401".into()))?
        .connect_timeout(CONNECT_TIMEOUT);
    let connected = dialer.connect(&endpoint, ExpectedPeer::AnyNode, TlsMode::TlsFirst).await;
    let unreachable = |error| wrong(format!("unreachable: {}", with_causes(&error)));
    let channel = connected.map_err(unreachable)?;
    let mut client = AgentServiceClient::new(channel);
    let request = ReadImageRequest { digest: image.to_string() };
    let silent = |_| wrong(format!("no data received for {} s", IDLE_TIMEOUT.as_secs()));
    let from_status = |status: tonic::Status| match status.code() {
        tonic::Code::ResourceExhausted => Error::Busy(status.message().to_owned()),
        _ => wrong(status.message().to_owned()),
    };
    let answer = timeout(IDLE_TIMEOUT, client.read_image(request)).await.map_err(silent)?;
    let mut stream = answer.map_err(from_status)?.into_inner();
    let next =
        timeout(IDLE_TIMEOUT, stream.message()).await.map_err(silent)?.map_err(from_status)?;
    let mut message = next.ok_or_else(|| wrong("empty response".into()))?;
    let size = message.size_bytes;
    if bytes != 0 && size != bytes {
        return Err(wrong(format!("the source's image has {size} bytes instead of {bytes}")));
    }
    progress.set(0, size);

    let (pieces, received) = mpsc::channel(CHUNKS_MAX);
    let (to, counter) = (Arc::clone(pool), Arc::clone(progress));
    let writing = tokio::spawn(blocking(move || write(&to, image, size, received, &counter)));
    // A writer that stops early reports its own error.
    let broken_off = loop {
        if !message.data.is_empty() {
            let piece = Piece::Data { offset: message.offset, bytes: message.data };
            if pieces.send(piece).await.is_err() {
                break None;
            }
        }
        match timeout(IDLE_TIMEOUT, stream.message()).await {
            Ok(Ok(Some(next))) => message = next,
            Ok(Ok(None)) => {
                let _ = pieces.send(Piece::End).await;
                break None;
            }
            Ok(Err(status)) => break Some(from_status(status)),
            Err(elapsed) => break Some(silent(elapsed)),
        }
    };
    drop(pieces);
    let written = writing.await.unwrap_or(Err(Error::Ended("image writer")));
    match broken_off {
        Some(error) => Err(error),
        None => written,
    }
}

/// Writes the received chunks into the pool. Blocks.
fn write(
    pool: &NodePool,
    image: ImageId,
    size: u64,
    mut pieces: mpsc::Receiver<Piece>,
    progress: &TransferProgress,
) -> Result<ImageInfo, Error> {
    let mut writer = ImageWriter::new(pool.pool()?, size, ImageLimits::default())?;
    loop {
        match pieces.blocking_recv() {
            Some(Piece::Data { offset, bytes }) => {
                writer.write(offset, &bytes)?;
                progress.set(offset, size);
            }
            Some(Piece::End) => return publish(pool, writer, image),
            None => return Err(PoolError::Cancelled.into()),
        }
    }
}
