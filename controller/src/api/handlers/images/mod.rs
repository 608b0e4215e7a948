//! Handlers of `drover.v1.ImageService`.
//!
//! - `import`: relays an import to one node's agent, and registers the image when it has finished
//! - `from_snapshot`: copies a snapshot's disk in the same way, and begins captures

mod from_snapshot;
pub(in crate::api) mod import;

use std::time::Duration;

use drover_proto::v1::image_service_server::ImageService;
use drover_proto::v1::import_image_request::Message;
use drover_proto::v1::{
    CaptureImageRequest, CreateImageRequest, DeleteImageRequest, DeleteImageResponse,
    GetImageRequest, Image, ImageVisibility, ImportImageRequest, ImportImageSpec,
    ListImagesRequest, ListImagesResponse, Operation, UpdateImageRequest,
};
use drover_types::{ImageId, TenantId};
use futures::{StreamExt, stream};
use tokio::time::timeout;
use tonic::{Request, Response, Status, Streaming};

use self::import::{Progress, Upload};
use crate::api::access::{redact, tenant_images};
use crate::api::errors::{Fault, invalid};
use crate::api::pipeline::requests::Call;
use crate::api::pipeline::service::Service;
use crate::api::{page, validate};
use crate::model::ImageRecord;
use crate::store::{Versioned, View};
use crate::workflows::storage::image::{self, ImageAccess};
use crate::workflows::storage::image_versions;
use crate::workflows::{Refusal, etag};

/// The client's first message must come within this time.
const FIRST_WAIT: Duration = Duration::from_secs(10);

/// The paths that UpdateImage accepts.
const PATHS: [&str; 12] = [
    "visibility",
    "owner",
    "hidden",
    "retired",
    "details",
    "details.title",
    "details.os_family",
    "details.default_user",
    "details.disk_bytes_min",
    "details.firmware",
    "details.disk_bus",
    "details.interface_model",
];

#[tonic::async_trait]
impl ImageService for Service {
    type ImportImageStream = Progress;
    type DownloadImageStream = Progress;
    type CreateImageStream = Progress;

    async fn import_image(
        &self,
        request: Request<Streaming<ImportImageRequest>>,
    ) -> Result<Response<Progress>, Status> {
        let mut input = request.into_inner();
        let first = timeout(FIRST_WAIT, input.message())
            .await
            .map_err(|_| Status::deadline_exceeded("no first message received within 10 s"))??;
        let Some(Message::Spec(spec)) = first.and_then(|first| first.message) else {
            return Err(invalid("message", "", "spec, in the first message").into());
        };
        // A client stream error is forwarded as a normal end of stream. The agent detects that the
        // upload is shorter than announced.
        let file = input.scan((), |(), message| std::future::ready(message.ok()));
        self.import(spec, Upload::new(file)).await.map(Response::new)
    }

    async fn download_image(
        &self,
        request: Request<ImportImageSpec>,
    ) -> Result<Response<Progress>, Status> {
        let spec = request.into_inner();
        if spec.url.trim().is_empty() {
            return Err(invalid("url", "", "an http:// or https:// URL").into());
        }
        self.import(spec, Upload::new(stream::empty())).await.map(Response::new)
    }

    async fn create_image(
        &self,
        request: Request<CreateImageRequest>,
    ) -> Result<Response<Progress>, Status> {
        self.copy_snapshot(request.into_inner()).await.map(Response::new)
    }

    async fn capture_image(
        &self,
        request: Request<CaptureImageRequest>,
    ) -> Result<Response<Operation>, Status> {
        let (call, request) = Call::split(request)?;
        Ok(Response::new(self.capture(&call, &request).await?))
    }

    async fn get_image(
        &self,
        request: Request<GetImageRequest>,
    ) -> Result<Response<Image>, Status> {
        let id = validate::image("name", &request.get_ref().name)?;
        Ok(Response::new(self.image(&id).await?))
    }

    async fn list_images(
        &self,
        request: Request<ListImagesRequest>,
    ) -> Result<Response<ListImagesResponse>, Status> {
        let request = request.into_inner();
        let size = page::size(request.page_size);
        let after = page::after(&request.page_token, "images")?;
        let view = self.read().await?;
        let rows = view.list::<ImageRecord>("", &after, size + 1);
        let (images, next_page_token) =
            page::fill(rows, size, "images", |row| row.value.id.clone(), |row| present(&view, row));
        Ok(Response::new(ListImagesResponse { images, next_page_token }))
    }

    async fn update_image(
        &self,
        request: Request<UpdateImageRequest>,
    ) -> Result<Response<Image>, Status> {
        let (call, request) = Call::split(request)?;
        let mut given = request.image.unwrap_or_default();
        let id = validate::image("image.name", &given.name)?;
        let paths = request.update_mask.unwrap_or_default().paths;
        let access = masked_access(&given, &paths)?;
        tenant_images::check_mask(&paths)?;
        validate::image_details("image.details", &mut given.details)?;
        self.once(&call, |cx| {
            tenant_images::check_own(cx, &id)?;
            image::update(cx, &id, &access, &request.etag, |stored| {
                describe(stored, &given, &paths)
            })
        })
        .await?;
        Ok(Response::new(self.image(&id).await?))
    }

    async fn delete_image(
        &self,
        request: Request<DeleteImageRequest>,
    ) -> Result<Response<DeleteImageResponse>, Status> {
        let (call, request) = Call::split(request)?;
        let id = validate::image("name", &request.name)?;
        self.once(&call, |cx| {
            tenant_images::check_own(cx, &id)?;
            image::delete(cx, &id, &request.etag)
        })
        .await?;
        Ok(Response::new(DeleteImageResponse {}))
    }
}

impl Service {
    /// The image with this id or stable name.
    pub(super) async fn image(&self, id: &ImageId) -> Result<Image, Fault> {
        let view = self.read().await?;
        let current = || view.get(&image_versions::current_in(&view, id.as_str())?.id);
        let row = view.get::<ImageRecord>(id.as_str()).or_else(current);
        Ok(present(&view, &row.ok_or_else(|| Refusal::NotFound { name: id.name() })?))
    }
}

/// The access to a new image. `prefix` precedes the request's field names.
fn new_access(prefix: &str, given: i32, owner_name: &str) -> Result<ImageAccess, Refusal> {
    let owner = owner(&format!("{prefix}owner"), owner_name)?;
    let visibility = match given {
        0 => None,
        given => Some(visibility(&format!("{prefix}visibility"), given)?),
    };
    Ok(ImageAccess { visibility, owner: Some(owner) })
}

/// Checks an update's paths, and returns its change of access.
fn masked_access(given: &Image, paths: &[String]) -> Result<ImageAccess, Refusal> {
    let refused = |path| invalid("update_mask", path, &format!("any of {}", PATHS.join(", ")));
    let mut access = ImageAccess::default();
    for path in paths {
        match path.as_str() {
            "visibility" => {
                access.visibility = Some(visibility("image.visibility", given.visibility)?)
            }
            "owner" => access.owner = Some(owner("image.owner", &given.owner)?),
            other if PATHS.contains(&other) => {}
            other => return Err(refused(other)),
        }
    }
    if paths.is_empty() { Err(refused("")) } else { Ok(access) }
}

/// Copies the flags and details that `paths` select.
fn describe(stored: &mut ImageRecord, given: &Image, paths: &[String]) {
    let details = stored.details.get_or_insert_default();
    let new = given.details.clone().unwrap_or_default();
    for path in paths {
        match path.as_str() {
            "hidden" => stored.hidden = given.hidden,
            "retired" => stored.retired = given.retired,
            "details" => details.clone_from(&new),
            "details.title" => details.title.clone_from(&new.title),
            "details.os_family" => details.os_family.clone_from(&new.os_family),
            "details.default_user" => details.default_user.clone_from(&new.default_user),
            "details.disk_bytes_min" => details.disk_bytes_min = new.disk_bytes_min,
            "details.firmware" => details.firmware = new.firmware,
            "details.disk_bus" => details.disk_bus = new.disk_bus,
            "details.interface_model" => details.interface_model = new.interface_model,
            _ => {}
        }
    }
}

fn visibility(field: &str, given: i32) -> Result<ImageVisibility, Refusal> {
    let expected = "IMAGE_VISIBILITY_PUBLIC or IMAGE_VISIBILITY_PRIVATE";
    let known = ImageVisibility::try_from(given).ok().filter(|_| given != 0);
    known.ok_or_else(|| invalid(field, &given.to_string(), expected))
}

fn owner(field: &str, name: &str) -> Result<Option<TenantId>, Refusal> {
    (!name.is_empty()).then(|| validate::tenant_id(field, name)).transpose()
}

pub(super) fn present(view: &View, row: &Versioned<ImageRecord>) -> Image {
    let record = &row.value;
    let name = |collection: &str, id: &str| match id {
        "" => String::new(),
        id => format!("{collection}/{id}"),
    };
    let entry = record.version.as_ref().map_or("", |version| &version.entry);
    let stable = if image_versions::is_superseded(view, record) { "" } else { entry };
    redact::image(Image {
        creating: !record.operation.is_empty(),
        origin: record.origin.clone(),
        allocated_bytes: record.allocated_bytes,
        visibility: image::visibility(record).into(),
        owner: name("tenants", &record.owner),
        name: name("images", &record.id),
        digest: record.digest.clone(),
        size_bytes: record.size_bytes,
        nodes: record.nodes.iter().map(|node| name("nodes", node)).collect(),
        create_time: record.create_time,
        etag: etag(row.mod_revision),
        external_id: record.external_id.clone(),
        kind: record.kind,
        details: record.details.clone(),
        hidden: record.hidden,
        retired: record.retired,
        catalog_entry: name("catalogEntries", entry),
        stable_name: name("images", stable),
    })
}
