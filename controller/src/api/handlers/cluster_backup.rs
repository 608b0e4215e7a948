//! Streams a backup of the replicated state, in the format that `drover-controller restore` reads.

use std::io::Write;

use bytes::Bytes;
use drover_proto::v1::BackupClusterResponse;
use futures::Stream;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

use crate::raft::{BACKUP_MAGIC, SnapshotPieces};
use crate::store::State;

/// Maximum number of messages queued for the client.
const QUEUE: usize = 4;
/// zstd's own default.
const LEVEL: i32 = 3;

/// Streams the backup file. The state is an immutable snapshot, so a slow client blocks no writers.
pub(in crate::api) fn stream(
    cluster_id: &str,
    state: State,
) -> impl Stream<Item = Result<BackupClusterResponse, Status>> + use<> {
    let (messages, receiver) = mpsc::channel(QUEUE);
    let pieces = SnapshotPieces::new(cluster_id, state);
    // The task stops early if the client drops the receiver or its connection fails.
    tokio::task::spawn_blocking(move || {
        if let Err(error) = write(pieces, &messages) {
            tracing::debug!(%error, "cluster backup interrupted");
        }
    });
    ReceiverStream::new(receiver)
}

fn write(
    pieces: SnapshotPieces,
    messages: &mpsc::Sender<Result<BackupClusterResponse, Status>>,
) -> std::io::Result<()> {
    let send = |data: Vec<u8>| {
        let message = BackupClusterResponse { data: Bytes::from(data) };
        messages
            .blocking_send(Ok(message))
            .map_err(|_| std::io::Error::other("the client disconnected"))
    };
    send(BACKUP_MAGIC.to_vec())?;
    let mut encoder = zstd::Encoder::new(Vec::new(), LEVEL)?;
    encoder.include_checksum(true)?;
    for piece in pieces {
        encoder.write_all(&piece)?;
        if encoder.get_ref().len() >= 256 << 10 {
            send(std::mem::take(encoder.get_mut()))?;
        }
    }
    send(encoder.finish()?)
}
