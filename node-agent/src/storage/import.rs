//! Imports an image from a byte stream into a pool.
//!
//! The first bytes are checked against the stated format before anything is stored. A raw file of
//! known size is written directly into the pool. Other files are first spooled to an unlinked file
//! in the state directory, because qcow2 needs random access. An interrupted import leaves nothing
//! behind.

use std::fs::File;
use std::io::{Read, Write};
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use drover_proto::v1::{ImportImageRequest, ImportImageResponse, import_image_request};
use drover_storage::PoolError;
use drover_storage::image::{ImportOptions, ImportSource, ImportWatch, import};
use drover_storage::pool::{FillThresholds, ImageInfo, Pool, PoolUsage};
use drover_types::{ImageFormat, Rejection};
use tokio::sync::mpsc;
use tokio::time::timeout;
use tonic::{Status, Streaming};

use super::images::{SILENCE_MAX, status};
use super::import_stream::{ReaderGone, StreamReader, StreamWriter, import_stream};
use super::{TransferProgress, download};
use crate::error::{Error, blocking};

/// Free space that must remain in the state directory for domain records.
const SPOOL_FREE_BYTES_MIN: u64 = 512 << 20;
/// Free space is checked again after this many bytes.
const SPOOL_CHECK_BYTES: u64 = 32 << 20;
const PIECE_BYTES: usize = 1 << 20;
/// Interval of progress messages.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(500);

/// The source of the file.
pub(super) enum Origin {
    Caller(Box<Streaming<ImportImageRequest>>),
    Url(download::Download),
}

/// The parameters of one import.
#[derive(Debug)]
pub(super) struct ImportJob {
    pub(super) pool: Arc<dyn Pool>,
    pub(super) options: ImportOptions,
    /// The file is a backup of a guest's disk, so its first bytes do not indicate its format.
    pub(super) is_restored_disk: bool,
    /// The file's size, where it is known.
    pub(super) bytes: Option<u64>,
    /// The directory in which a file may be spooled.
    pub(super) spool: PathBuf,
    /// Cancels the import when set.
    pub(super) cancel: Arc<AtomicBool>,
}

impl ImportJob {
    /// Imports the file, reporting progress every half second. Returns the image and the bytes
    /// read.
    pub(super) async fn run(
        self,
        origin: Origin,
        answers: &mpsc::Sender<Result<ImportImageResponse, Status>>,
    ) -> Result<(ImageInfo, u64), Status> {
        let progress = Arc::new(TransferProgress::default());
        progress.set(0, self.bytes.unwrap_or_default());
        let cancel = Arc::clone(&self.cancel);
        let (writer, reader) = import_stream(Arc::clone(&progress));
        let mut writing = tokio::spawn(blocking(move || self.write(reader)));
        let mut receiving = Some(Box::pin(receive(origin, writer)));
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
                    let (bytes_done, bytes_total) = (progress.done(), progress.total());
                    let answer = ImportImageResponse { bytes_done, bytes_total, image: None };
                    // Drop progress messages if the caller is slow.
                    let _ = answers.try_send(Ok(answer));
                }
                () = answers.closed(), if broken_off.is_none() => {
                    // Without an end marker, the writer treats the stream as interrupted.
                    receiving = None;
                    cancel.store(true, Ordering::Relaxed);
                    broken_off = Some(Status::cancelled("the client disconnected"));
                }
            }
        };
        match (broken_off, written) {
            // The image is complete, so any stream error is irrelevant.
            (_, Ok(info)) => Ok((info, progress.done())),
            (Some(status), Err(_)) => Err(status),
            (None, Err(error)) => Err(status(&error)),
        }
    }

    /// Reads the whole stream and makes the image. Blocks.
    fn write(self, mut stream: StreamReader) -> Result<ImageInfo, Error> {
        let mut head = Vec::with_capacity(ImageFormat::HEAD_BYTES);
        let first = (&mut stream).take(ImageFormat::HEAD_BYTES as u64).read_to_end(&mut head);
        first.map_err(|err| Error::io("read", Path::new("the imported file"), err))?;
        if !self.is_restored_disk {
            let format = self.options.format;
            let refused = |rejection: Rejection| PoolError::from(rejection.at("file"));
            format.check(&head).map_err(refused)?;
            if let Some(note) = format.note(&head) {
                tracing::warn!("image import: {note}");
            }
        }
        if let Some(bytes) = self.bytes {
            self.check_length(&head, bytes)?;
        }
        let mut file = head.as_slice().chain(stream);
        let mut watch = ImportWatch { progress: &mut |_| {}, cancel: &self.cancel };
        if let (ImageFormat::Raw, Some(bytes)) = (self.options.format, self.bytes) {
            let source = ImportSource::Stream { reader: &mut file, bytes };
            return Ok(import(&self.pool, source, &self.options, &mut watch)?);
        }
        let file = self.spool(&mut file)?;
        let spooled = file.metadata().map_err(|err| Error::io("read", &self.spool, err))?;
        self.check_length(&head, spooled.len())?;
        // The file is unlinked, so it disappears if this process exits.
        let path = format!("/proc/self/fd/{}", file.as_raw_fd());
        let source = ImportSource::File(Path::new(&path));
        Ok(import(&self.pool, source, &self.options, &mut watch)?)
    }

    /// Refuses a truncated disk. A backup is restored whatever its guest wrote to the partition
    /// table.
    fn check_length(&self, head: &[u8], bytes: u64) -> Result<(), PoolError> {
        if self.is_restored_disk {
            return Ok(());
        }
        self.options.format.check_length(head, bytes).map_err(|wrong| wrong.at("file").into())
    }

    /// Writes the whole stream to an unlinked temporary file.
    fn spool(&self, stream: &mut impl Read) -> Result<File, Error> {
        let failed = |action| move |err| Error::io(action, &self.spool, err);
        let bytes_max = self.bytes.unwrap_or(self.options.limits.bytes_max);
        let mut file =
            tempfile::tempfile_in(&self.spool).map_err(failed("create a temporary file"))?;
        self.check_spool(&file, self.bytes.unwrap_or_default())?;
        let mut piece = vec![0; PIECE_BYTES];
        let (mut total, mut check_at) = (0_u64, SPOOL_CHECK_BYTES);
        loop {
            if self.cancel.load(Ordering::Relaxed) {
                return Err(PoolError::Cancelled.into());
            }
            let count = stream.read(&mut piece).map_err(failed("read the import stream"))?;
            if count == 0 {
                break;
            }
            total += count as u64;
            if total > bytes_max {
                let value = format!("{bytes_max} (more bytes were received)");
                return Err(wrong_size(value));
            }
            if total > check_at {
                self.check_spool(&file, 0)?;
                check_at = total + SPOOL_CHECK_BYTES;
            }
            file.write_all(&piece[..count]).map_err(failed("write a temporary file"))?;
        }
        match self.bytes.filter(|bytes| *bytes != total) {
            Some(bytes) => Err(wrong_size(format!("{bytes} (only {total} bytes were received)"))),
            None => Ok(file),
        }
    }

    fn check_spool(&self, file: &File, bytes: u64) -> Result<(), Error> {
        let stat = rustix::fs::fstatvfs(file)
            .map_err(|err| Error::io("check free space", &self.spool, err.into()))?;
        let free = stat.f_bavail.saturating_mul(stat.f_frsize);
        if free >= bytes.saturating_add(SPOOL_FREE_BYTES_MIN) {
            return Ok(());
        }
        Err(Error::NoRoom(format!(
            "not enough space to buffer the import: the node's state directory has {free} bytes \
             free, and {SPOOL_FREE_BYTES_MIN} must stay free; free up space, or import a raw file \
             of known size, which is written directly to the pool"
        )))
    }
}

fn wrong_size(value: String) -> Error {
    PoolError::from(Rejection::new(value, "the file's size").at("file_bytes")).into()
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
            match message.map(|message| message.message) {
                Some(Some(import_image_request::Message::Data(data))) => {
                    if let Err(ReaderGone) = writer.data(data).await {
                        return Ok(());
                    }
                }
                Some(_) => {
                    let text = "data: required in every message after the first";
                    return Err(Status::invalid_argument(text));
                }
                None => break,
            }
        },
    }
    let _ = writer.end().await;
    Ok(())
}
