//! Runs an import: receives the file, feeds it to the blocking importer of `drover_storage`, and
//! reports progress. An interrupted import leaves nothing behind.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use drover_proto::v1::{ImportImageRequest, ImportImageResponse, import_image_request};
use drover_storage::image::{ImportOptions, ImportedImage, import};
use drover_storage::pool::{FillThresholds, Pool, PoolUsage};
use drover_types::StablePhrase::DataRequired;
use tokio::sync::mpsc;
use tokio::time::timeout;
use tonic::{Status, Streaming};

use super::images::{SILENCE_MAX, status};
use super::import_stream::{ReaderGone, StreamWriter, import_stream};
use super::{TransferProgress, download};
use crate::error::{Error, blocking};

/// Interval of progress messages.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(500);

/// The source of the file.
pub(super) enum Origin {
    Caller(Box<Streaming<ImportImageRequest>>),
    Url(download::Download),
}

/// One import, or one copy of a snapshot into an image.
pub(super) struct ImportJob {
    pub(super) answers: mpsc::Sender<Result<ImportImageResponse, Status>>,
    pub(super) progress: Arc<TransferProgress>,
}

impl ImportJob {
    /// Imports a file.
    pub(super) async fn import(
        &self,
        pool: Arc<dyn Pool>,
        options: ImportOptions,
        origin: Origin,
    ) -> Result<ImportedImage, Status> {
        self.progress.set(0, options.file_bytes.unwrap_or_default());
        let (writer, mut reader) = import_stream(Arc::clone(&self.progress));
        let write = move |cancel: &AtomicBool| Ok(import(&pool, &mut reader, &options, cancel)?);
        self.run(write, receive(origin, writer)).await
    }

    /// Runs `write` on a blocking thread while `receiving` feeds it, and reports progress every
    /// half second. `write` is cancelled if `receiving` fails or the caller disconnects.
    pub(super) async fn run(
        &self,
        write: impl FnOnce(&AtomicBool) -> Result<ImportedImage, Error> + Send + 'static,
        receiving: impl Future<Output = Result<(), Status>>,
    ) -> Result<ImportedImage, Status> {
        let cancel = Arc::new(AtomicBool::new(false));
        let flag = Arc::clone(&cancel);
        let mut writing = tokio::spawn(blocking(move || write(&flag)));
        let mut receiving = Some(Box::pin(receiving));
        let mut broken_off = None;
        let mut tick = tokio::time::interval(PROGRESS_INTERVAL);
        let written = loop {
            let received = async {
                match &mut receiving {
                    Some(receiving) => receiving.await,
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                written = &mut writing => break written.unwrap_or(Err(Error::Ended("import"))),
                received = received => {
                    receiving = None;
                    if let Err(status) = received {
                        cancel.store(true, Ordering::Relaxed);
                        broken_off = Some(status);
                    }
                }
                _ = tick.tick() => {
                    let (bytes_done, bytes_total) = (self.progress.done(), self.progress.total());
                    let answer = ImportImageResponse { bytes_done, bytes_total, image: None };
                    // Drop progress messages if the caller is slow.
                    let _ = self.answers.try_send(Ok(answer));
                }
                () = self.answers.closed(), if broken_off.is_none() => {
                    // Without an end marker, the writer treats the stream as interrupted.
                    receiving = None;
                    cancel.store(true, Ordering::Relaxed);
                    broken_off = Some(Status::cancelled("the client disconnected"));
                }
            }
        };
        // If the image is complete, any stream error is irrelevant.
        written.map_err(|error| broken_off.unwrap_or_else(|| status(&error)))
    }
}

/// Rejects an import of at least `bytes` if it would fill the pool past its threshold.
pub(super) fn check_free_space(pool: &str, usage: &PoolUsage, bytes: u64) -> Result<(), Error> {
    let limit = usage.bytes as f64 * FillThresholds::default().filling;
    let after = usage.used_bytes.saturating_add(bytes) as f64;
    if usage.fault.is_none() && after <= limit {
        return Ok(());
    }
    Err(Error::NoRoom(format!(
        "pool {pool} has no space for {bytes} more bytes: {usage}, and imports may fill it to at \
         most {:.0} %; choose another pool or free up space",
        FillThresholds::default().filling * 100.0
    )))
}

/// Passes the file's bytes to the writer. A writer that stops early reports its own error.
async fn receive(origin: Origin, writer: StreamWriter) -> Result<(), Status> {
    match origin {
        Origin::Url(mut download) => loop {
            let Some(piece) = download.next().await.map_err(Status::unavailable)? else { break };
            if let Err(ReaderGone) = writer.data(piece).await {
                return Ok(());
            }
        },
        Origin::Caller(mut input) => loop {
            let silent = |_| {
                let seconds = SILENCE_MAX.as_secs();
                Status::deadline_exceeded(format!("data: no data received for {seconds} s"))
            };
            let message = timeout(SILENCE_MAX, input.message()).await.map_err(silent)??;
            let sent = match message.map(|message| message.message) {
                Some(Some(import_image_request::Message::Data(data))) => writer.data(data).await,
                Some(Some(import_image_request::Message::Zeros(bytes))) => {
                    writer.zeros(bytes).await
                }
                // vpsctl recognises this text when an older controller has dropped `zeros`.
                Some(_) => {
                    let text = format!("{DataRequired} in every message after the first");
                    return Err(Status::invalid_argument(text));
                }
                None => break,
            };
            if let Err(ReaderGone) = sent {
                return Ok(());
            }
        },
    }
    let _ = writer.end().await;
    Ok(())
}
