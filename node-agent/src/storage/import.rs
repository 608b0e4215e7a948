//! One import of an image, from a stream of bytes into a pool.
//!
//! The stream's first bytes are checked against the stated format before anything is kept. A raw file
//! whose size is known is then written straight into the pool. Others are spooled first, to a file
//! without a name in the state directory: a qcow2 file is read back and forth. An import that breaks
//! off leaves nothing.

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

/// The state directory's filesystem keeps so much: the domains' records must be written there.
const SPOOL_FREE_BYTES_MIN: u64 = 512 << 20;
/// After how much the filesystem is asked again whether it has room.
const SPOOL_CHECK_BYTES: u64 = 32 << 20;
const PIECE_BYTES: usize = 1 << 20;
/// How often an import says how far it is.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(500);

/// Where the file's bytes come from.
pub(super) enum Origin {
    Caller(Box<Streaming<ImportImageRequest>>),
    Url(download::Download),
}

/// What is imported, and into which pool.
#[derive(Debug)]
pub(super) struct ImportJob {
    pub(super) pool: Arc<dyn Pool>,
    pub(super) options: ImportOptions,
    /// The file is what a guest's disk held, whose first bytes say nothing about its format.
    pub(super) is_restored_disk: bool,
    /// The file's size, where it is known.
    pub(super) bytes: Option<u64>,
    /// The directory in which a file may be spooled.
    pub(super) spool: PathBuf,
    /// Ends the import when set.
    pub(super) cancel: Arc<AtomicBool>,
}

impl ImportJob {
    /// Receives the file and makes an image of it, and says every half second how far it is.
    /// Answers the image, and how many bytes were read.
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
                    // A caller who is behind with these needs no more of them.
                    let _ = answers.try_send(Ok(answer));
                }
                () = answers.closed(), if broken_off.is_none() => {
                    // The writer sees a stream without an end, which is no file.
                    receiving = None;
                    cancel.store(true, Ordering::Relaxed);
                    broken_off = Some(Status::cancelled("the caller has gone"));
                }
            }
        };
        match (broken_off, written) {
            // The stream broke off when the image was finished.
            (_, Ok(info)) => Ok((info, progress.done())),
            (Some(status), Err(_)) => Err(status),
            (None, Err(error)) => Err(status(&error)),
        }
    }

    /// Reads the whole stream and makes the image. Blocks.
    fn write(self, mut stream: StreamReader) -> Result<ImageInfo, Error> {
        let mut head = Vec::with_capacity(ImageFormat::HEAD_BYTES);
        let first = (&mut stream).take(ImageFormat::HEAD_BYTES as u64).read_to_end(&mut head);
        first.map_err(|err| Error::io("read", Path::new("the file that is imported"), err))?;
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
        // It has no other name, so nothing of it is left when this process ends.
        let path = format!("/proc/self/fd/{}", file.as_raw_fd());
        let source = ImportSource::File(Path::new(&path));
        Ok(import(&self.pool, source, &self.options, &mut watch)?)
    }

    /// Refuses a truncated disk. A backup is restored whatever its guest wrote to the partition table.
    fn check_length(&self, head: &[u8], bytes: u64) -> Result<(), PoolError> {
        if self.is_restored_disk {
            return Ok(());
        }
        self.options.format.check_length(head, bytes).map_err(|wrong| wrong.at("file").into())
    }

    /// Writes the whole stream to a file without a name.
    fn spool(&self, stream: &mut impl Read) -> Result<File, Error> {
        let failed = |action| move |err| Error::io(action, &self.spool, err);
        let bytes_max = self.bytes.unwrap_or(self.options.limits.bytes_max);
        let mut file =
            tempfile::tempfile_in(&self.spool).map_err(failed("make a temporary file in"))?;
        self.check_spool(&file, self.bytes.unwrap_or_default())?;
        let mut piece = vec![0; PIECE_BYTES];
        let (mut total, mut check_at) = (0_u64, SPOOL_CHECK_BYTES);
        loop {
            if self.cancel.load(Ordering::Relaxed) {
                return Err(PoolError::Cancelled.into());
            }
            let count = stream.read(&mut piece).map_err(failed("read the stream into"))?;
            if count == 0 {
                break;
            }
            total += count as u64;
            if total > bytes_max {
                let value = format!("{bytes_max}, and more bytes came");
                return Err(wrong_size(value));
            }
            if total > check_at {
                self.check_spool(&file, 0)?;
                check_at = total + SPOOL_CHECK_BYTES;
            }
            file.write_all(&piece[..count]).map_err(failed("write a temporary file in"))?;
        }
        match self.bytes.filter(|bytes| *bytes != total) {
            Some(bytes) => Err(wrong_size(format!("{bytes}, and only {total} bytes came"))),
            None => Ok(file),
        }
    }

    fn check_spool(&self, file: &File, bytes: u64) -> Result<(), Error> {
        let stat = rustix::fs::fstatvfs(file)
            .map_err(|err| Error::io("look for room in", &self.spool, err.into()))?;
        let free = stat.f_bavail.saturating_mul(stat.f_frsize);
        if free >= bytes.saturating_add(SPOOL_FREE_BYTES_MIN) {
            return Ok(());
        }
        Err(Error::NoRoom(format!(
            "the node has {free} bytes free in its state directory, where a file that is imported \
             waits until it is whole, and {SPOOL_FREE_BYTES_MIN} of them must stay free; make room, \
             or import a raw file of a stated size, which goes straight into its pool"
        )))
    }
}

fn wrong_size(value: String) -> Error {
    PoolError::from(Rejection::new(value, "the file's size").at("file_bytes")).into()
}

/// Refuses what would carry a pool past its threshold. `bytes` is the least that will come.
pub(super) fn check_room(pool: &str, usage: &PoolUsage, bytes: u64) -> Result<(), Error> {
    let limit = usage.bytes as f64 * FillThresholds::default().filling;
    let after = usage.used_bytes.saturating_add(bytes) as f64;
    if usage.fault.is_none() && after <= limit {
        return Ok(());
    }
    Err(Error::NoRoom(format!(
        "pool {pool} has no room for {bytes} bytes more: {usage}, and imports leave it below \
         {:.0} %; choose another pool, or make room",
        FillThresholds::default().filling * 100.0
    )))
}

/// Hands the file's bytes to the writer until the last one. A writer that has ended is no error
/// here: it says itself why.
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
                Status::deadline_exceeded(format!("data: nothing came for {seconds} s"))
            };
            let message = timeout(SILENCE_MAX, input.message()).await.map_err(silent)??;
            match message.map(|message| message.message) {
                Some(Some(import_image_request::Message::Data(data))) => {
                    if let Err(ReaderGone) = writer.data(data).await {
                        return Ok(());
                    }
                }
                Some(_) => {
                    let text = "data: every message after the first one must carry it";
                    return Err(Status::invalid_argument(text));
                }
                None => break,
            }
        },
    }
    let _ = writer.end().await;
    Ok(())
}
