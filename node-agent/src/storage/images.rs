//! The image calls of AgentService: ImportImage imports a file, CreateImage copies a snapshot, and
//! ReadImage streams an image to another node.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::{Duration, Instant};

use drover_proto::agent::v1::{ReadImageRequest, ReadImageResponse, VolumeSource};
use drover_proto::v1::{
    Image, ImageKind, ImportImageRequest, ImportImageResponse, ImportImageSpec, ImportSpace,
    import_image_request,
};
use drover_storage::PoolError;
use drover_storage::image::{
    CHUNK_BYTES, Checksums, ImageLimits, ImportFormat, ImportGate, ImportOptions, ImportedImage,
};
use drover_storage::pool::ImageId;
use drover_storage::reader::{DiskReader, ReadStep};
use drover_types::{ImageFormat, ImageUrl, Rejection, is_restored_disk};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio::time::timeout;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Status, Streaming};

use super::create_image::SnapshotCopy;
use super::import::{ImportJob, Origin, check_free_space};
use super::import_limits::{IMPORTS_MAX, ImportPermit, ImportSlots};
use super::{Command, NodePool, StorageHandle, TransferProgress, download};
use crate::cluster::certificates::Certificates;
use crate::cluster::controllers::Controllers;
use crate::error::{Error, blocking};

/// Maximum number of concurrent image readers, mostly other nodes. Each has a few MiB in flight.
const READERS_MAX: usize = 16;
/// Maximum wait for a reader slot; shorter than the reader's own timeout.
const READER_SLOT_TIMEOUT: Duration = Duration::from_secs(20);
/// Timeout for the first message.
const FIRST_MESSAGE_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout for resolving a controller's name.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(5);
/// Idle timeout of a caller.
pub(super) const SILENCE_MAX: Duration = Duration::from_secs(60);
/// Interval of progress messages while only zeros are read.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(500);
/// Maximum number of responses buffered for a slow reader.
const ANSWERS_MAX: usize = 4;

/// The response stream of ImportImage.
pub type ImportResponses = ReceiverStream<Result<ImportImageResponse, Status>>;
/// The response stream of ReadImage.
pub type ImageResponses = ReceiverStream<Result<ReadImageResponse, Status>>;

/// The images in this node's pools, for AgentService.
#[derive(Debug, Clone)]
pub struct Images {
    storage: StorageHandle,
    node: String,
    spool: PathBuf,
    controllers: Controllers,
    imports: ImportSlots,
    readers: Arc<Semaphore>,
}

impl Images {
    /// Creates the service for the pools of `node`. Files that cannot be written directly to a pool
    /// are buffered in `spool`.
    pub fn new(storage: StorageHandle, node: String, spool: PathBuf) -> Self {
        let imports = ImportSlots::new();
        let readers = Arc::new(Semaphore::new(READERS_MAX));
        Self { storage, node, spool, controllers: Controllers::default(), imports, readers }
    }

    /// Keeps downloads with `public_url_only` away from the node's controllers.
    #[must_use]
    pub fn with_controllers(self, certificates: &Certificates) -> Self {
        Self { controllers: certificates.controllers.clone(), ..self }
    }

    /// Where the import may download from.
    async fn download_filter(&self, spec: &ImportImageSpec) -> Result<download::Filter, Status> {
        if !spec.public_url_only || spec.url.is_empty() {
            return Ok(download::Filter::any());
        }
        let mut cluster = crate::net::all_addresses()
            .map_err(|err| Status::internal(format!("cannot list the node's addresses: {err}")))?;
        cluster.extend(self.storage.hosts.lock().iter().copied());
        for controller in self.controllers.addresses() {
            // The list may hold the name of a controller that no longer exists.
            if let Ok(Ok(found)) =
                timeout(LOOKUP_TIMEOUT, tokio::net::lookup_host(controller)).await
            {
                cluster.extend(found.map(|address| address.ip()));
            }
        }
        Ok(download::Filter::public(cluster))
    }

    /// Implements AgentService.ImportImage.
    pub(crate) async fn import(
        &self,
        mut input: Streaming<ImportImageRequest>,
    ) -> Result<ImportResponses, Status> {
        let first = timeout(FIRST_MESSAGE_TIMEOUT, input.message())
            .await
            .map_err(|_| Status::deadline_exceeded("no first message within 10 s"))??;
        let spec = match first.and_then(|first| first.message) {
            Some(import_image_request::Message::Spec(spec)) => spec,
            _ => return Err(Status::invalid_argument("spec: required in the first message")),
        };
        let options = options(&spec)?;
        let pool = self.pool(&spec.pool)?;
        let permit = self.admit(&pool, spec.space)?;
        let filter = self.download_filter(&spec).await?;
        let (origin, bytes) = open(&spec, &filter, input).await?;
        let asked = Arc::clone(&pool);
        blocking(move || check_free_space(&asked.id, &asked.pool()?.usage()?, bytes.unwrap_or(1)))
            .await
            .map_err(|err| status(&err))?;
        let opened = Arc::clone(pool.pool().map_err(|err| status(&err))?);
        let options = ImportOptions {
            file_bytes: bytes,
            spool: self.spool.clone(),
            shares_spool: spec.space.is_some_and(|space| space.tenant_bytes.is_some()),
            gate: Some(Arc::<ImportPermit>::clone(&permit)),
            ..options
        };
        tracing::info!(
            image = spec.name,
            pool = pool.id,
            url = spec.url,
            bytes,
            "image import started"
        );
        Ok(self.start(spec.name, pool.id.clone(), permit, |job| async move {
            job.import(opened, options, origin).await
        }))
    }

    /// Implements AgentService.CreateImage.
    pub(crate) async fn create(&self, source: VolumeSource) -> Result<ImportResponses, Status> {
        let pool = self.pool(&source.pool)?;
        let permit = self.admit(&pool, None)?;
        let (name, pool_id) = (format!("snapshot part {}", source.snapshot_uid), pool.id.clone());
        let claims = Arc::clone(&self.storage.claims);
        let copy = blocking(move || SnapshotCopy::open(&pool, &claims, &source)).await;
        let copy = copy.map_err(|err| status(&err))?;
        Ok(self.start(name, pool_id, Arc::clone(&permit), |job| async move {
            let progress = Arc::clone(&job.progress);
            let write = move |cancel: &AtomicBool| {
                permit.begin_conversion(cancel)?;
                copy.run(&progress, cancel)
            };
            job.run(write, std::future::pending()).await
        }))
    }

    fn admit(
        &self,
        pool: &Arc<NodePool>,
        space: Option<ImportSpace>,
    ) -> Result<Arc<ImportPermit>, Status> {
        self.imports.admit(pool, space).ok_or_else(|| {
            Status::resource_exhausted(format!(
                "node {} has reached its limit of {IMPORTS_MAX} concurrent image imports; try \
                 again when one has finished",
                self.node
            ))
        })
    }

    /// Makes an image in the background. The responses end with the image or an error.
    fn start<Work>(
        &self,
        image: String,
        pool: String,
        permit: Arc<ImportPermit>,
        work: impl FnOnce(ImportJob) -> Work,
    ) -> ImportResponses
    where
        Work: Future<Output = Result<ImportedImage, Status>> + Send + 'static,
    {
        let (answers, stream) = mpsc::channel(ANSWERS_MAX);
        let progress = Arc::new(TransferProgress::default());
        let work = work(ImportJob { answers: answers.clone(), progress: Arc::clone(&progress) });
        let (commands, own) = (self.storage.commands.clone(), self.storage.pool(&pool).cloned());
        let known = self.storage.view();
        tokio::spawn(async move {
            let last = match work.await {
                Ok(imported) => {
                    // The import keeps an existing copy, which may be damaged.
                    let id = imported.info.id;
                    let own = own.filter(|_| {
                        !known.images.iter().any(|image| image.digest == id.to_string())
                    });
                    let _ = blocking(move || Ok(own.map(|own| own.trust_image(id)))).await;
                    tracing::info!(image, digest = %imported.info.id, pool, "image import finished");
                    let last = last_answer(&imported, progress.done());
                    // Notify the storage task, so that the next report includes the image.
                    let _ = commands.send(Command::Imported { pool, image: imported.info }).await;
                    Ok(last)
                }
                Err(status) => {
                    tracing::warn!(image, pool, reason = status.message(), "image import failed");
                    Err(status)
                }
            };
            // The caller may start another import as soon as it has the answer.
            drop(permit);
            let _ = timeout(SILENCE_MAX, answers.send(last)).await;
        });
        ReceiverStream::new(stream)
    }

    /// Looks up a pool by id. An empty id selects the first pool.
    fn pool(&self, id: &str) -> Result<Arc<NodePool>, Status> {
        let pool = match id {
            "" => self.storage.pools.first(),
            id => self.storage.pool(id),
        };
        pool.cloned().ok_or_else(|| {
            Status::failed_precondition(format!(
                "pool: {id:?} is not on node {}; accepted: {}",
                self.node,
                self.storage.names()
            ))
        })
    }

    /// Implements AgentService.ReadImage.
    pub(crate) async fn read(&self, request: ReadImageRequest) -> Result<ImageResponses, Status> {
        let id: ImageId = request.digest.parse().map_err(|err| status(&Error::from(err)))?;
        let turn = timeout(READER_SLOT_TIMEOUT, Arc::clone(&self.readers).acquire_owned()).await;
        let Ok(Ok(permit)) = turn else {
            return Err(Status::resource_exhausted(format!(
                "node {} has reached its limit of {READERS_MAX} concurrent image transfers",
                self.node
            )));
        };
        let pools = super::local_first(self.storage.pools.iter());
        let image = blocking(move || {
            for pool in pools.iter().filter(|pool| !pool.damaged_images().contains(&id)) {
                // A pool that could not be opened yet is skipped.
                let Ok(pool) = pool.pool() else { continue };
                match pool.open_image(id) {
                    Err(PoolError::NotFound { .. }) => {}
                    other => return Ok(Some(other?)),
                }
            }
            Ok(None)
        });
        let image = image.await.map_err(|err| status(&err))?;
        let image = image.ok_or_else(|| {
            Status::not_found(format!("digest: image {id} is not on node {}", self.node))
        })?;
        let (answers, stream) = mpsc::channel(ANSWERS_MAX);
        let runtime = tokio::runtime::Handle::current();
        tokio::task::spawn_blocking(move || {
            let _until_it_ends: OwnedSemaphorePermit = permit;
            send_image(&image, PROGRESS_INTERVAL, |answer| {
                let last = answer.is_err();
                let sent = timeout(SILENCE_MAX, answers.send(answer));
                // Stop if the reader disconnects or stalls.
                matches!(runtime.block_on(sent), Ok(Ok(()))) && !last
            });
        });
        Ok(ReceiverStream::new(stream))
    }
}

/// Sends an image's size and then its non-zero chunks, until `send` returns false. While only zeros
/// are read, the offset is sent every `progress_interval`.
pub(super) fn send_image(
    image: &DiskReader,
    progress_interval: Duration,
    send: impl Fn(Result<ReadImageResponse, Status>) -> bool,
) {
    let size_bytes = image.bytes();
    if !send(Ok(ReadImageResponse { size_bytes, ..ReadImageResponse::default() })) {
        return;
    }
    let (mut next, mut sent) = (0, Instant::now());
    loop {
        let answer = match image.step(next) {
            Ok(ReadStep::End) => return,
            Ok(ReadStep::Zeros(end)) => {
                next = end;
                if sent.elapsed() < progress_interval {
                    continue;
                }
                Ok(ReadImageResponse { offset: end, ..ReadImageResponse::default() })
            }
            Ok(ReadStep::Data(chunk)) => {
                next = chunk.offset + CHUNK_BYTES;
                Ok(ReadImageResponse {
                    size_bytes: 0,
                    offset: chunk.offset,
                    data: chunk.bytes.into(),
                })
            }
            Err(err) => Err(status(&err.into())),
        };
        if !send(answer) {
            return;
        }
        sent = Instant::now();
    }
}

fn last_answer(imported: &ImportedImage, bytes: u64) -> ImportImageResponse {
    let kind = if imported.is_iso { ImageKind::Iso } else { ImageKind::Disk };
    let image = Image {
        digest: imported.info.id.to_string(),
        size_bytes: imported.info.bytes,
        allocated_bytes: imported.info.allocated_bytes.unwrap_or_default(),
        kind: kind.into(),
        details: imported.is_windows_iso.then(|| drover_proto::v1::ImageDetails {
            os_family: "windows".into(),
            ..Default::default()
        }),
        ..Image::default()
    };
    ImportImageResponse { bytes_done: bytes, bytes_total: bytes, image: Some(image) }
}

/// Validates the request's format and checksums.
fn options(spec: &ImportImageSpec) -> Result<ImportOptions, Status> {
    fn parse<T: std::str::FromStr<Err = Rejection>>(
        field: &str,
        text: &str,
    ) -> Result<Option<T>, Status> {
        if text.is_empty() {
            return Ok(None);
        }
        text.parse().map(Some).map_err(|rejection: Rejection| refused(rejection, field))
    }
    let is_restored =
        drover_types::ImageId::from_name(&spec.name).is_ok_and(|id| is_restored_disk(&id));
    let format = match spec.format.try_into() {
        Ok(drover_proto::v1::ImageFormat::Unspecified) => ImportFormat::Detect,
        Ok(drover_proto::v1::ImageFormat::Raw) if is_restored => ImportFormat::GuestDisk,
        Ok(drover_proto::v1::ImageFormat::Raw) => ImportFormat::Declared(ImageFormat::Raw),
        Ok(drover_proto::v1::ImageFormat::Qcow2) => ImportFormat::Declared(ImageFormat::Qcow2),
        Err(_) => {
            return Err(refused(
                Rejection::new(spec.format, "UNSPECIFIED, RAW or QCOW2"),
                "format",
            ));
        }
    };
    let sha256 = parse("sha256", &spec.sha256)?;
    let sha512 = parse("sha512", &spec.sha512)?;
    let mut limits = ImageLimits::default();
    if spec.size_bytes_max > 0 {
        limits.bytes_max = limits.bytes_max.min(spec.size_bytes_max);
    }
    Ok(ImportOptions {
        format,
        member: Some(spec.member.clone()).filter(|member| !member.is_empty()),
        checksums: Checksums { sha256, sha512 },
        limits,
        ..ImportOptions::default()
    })
}

/// Opens the source and returns its size, if known.
async fn open(
    spec: &ImportImageSpec,
    filter: &download::Filter,
    input: Streaming<ImportImageRequest>,
) -> Result<(Origin, Option<u64>), Status> {
    let stated = Some(spec.file_bytes).filter(|bytes| *bytes > 0);
    if spec.url.is_empty() {
        return Ok((Origin::Caller(Box::new(input)), stated));
    }
    let url: ImageUrl = spec.url.parse().map_err(|rejection| refused(rejection, "url"))?;
    let download = download::get(&url, filter).await.map_err(Status::failed_precondition)?;
    if let (Some(stated), Some(bytes)) = (stated, download.bytes)
        && stated != bytes
    {
        let rejection = Rejection::new(stated, format!("{bytes}, the size reported by the server"));
        return Err(refused(rejection, "file_bytes"));
    }
    let bytes = download.bytes.or(stated);
    Ok((Origin::Url(download), bytes))
}

fn refused(rejection: Rejection, field: &str) -> Status {
    Status::invalid_argument(rejection.at(field).to_string())
}

pub(super) fn status(error: &Error) -> Status {
    let text = error.to_string();
    match error {
        Error::NoRoom(_)
        | Error::InPool(PoolError::NoRoom { .. } | PoolError::NoSpoolSpace { .. }) => {
            Status::resource_exhausted(text)
        }
        Error::Domain(_)
        | Error::InPool(
            PoolError::Invalid(_) | PoolError::Truncated { .. } | PoolError::Digest { .. },
        ) => Status::invalid_argument(text),
        Error::InPool(PoolError::NotFound { .. }) => Status::not_found(text),
        Error::InPool(PoolError::Cancelled) => Status::cancelled(text),
        Error::InPool(PoolError::Timeout { .. }) => Status::deadline_exceeded(text),
        Error::InPool(
            PoolError::Unusable { .. } | PoolError::Busy { .. } | PoolError::ToolUnavailable(_),
        ) => Status::failed_precondition(text),
        _ => Status::internal(text),
    }
}
