//! The fake controller's pool, volume and image services.

use drover_proto::v1::{
    image_service_server::ImageService, import_image_request::Message,
    pool_service_server::PoolService, volume_service_server::VolumeService, *,
};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming};
use tonic_types::{ErrorDetails, StatusExt};

use crate::{
    common::WAIT_MAX,
    fake_controller::{Answer, Flow, Scripted, not_scripted},
    fake_snapshots::image_digest,
};

/// The scripted behaviour of an import.
#[derive(Clone, Default)]
pub(crate) struct ImportScript {
    /// Fails with this status before reading any data.
    pub(crate) refused: Option<Status>,
    /// Fails with the status after receiving this many bytes.
    pub(crate) refused_after: Option<(usize, Status)>,
    /// Pauses after this many bytes until it is resumed.
    pub(crate) pause_after: Option<usize>,
    /// The final response; not sent if its name is empty.
    pub(crate) image: Image,
    /// Drops the final response on the first attempt.
    pub(crate) loses_its_answer: bool,
    /// Refuses `zeros`, like an older controller.
    pub(crate) is_old: bool,
}

/// How an import's request stream ended, as seen by the controller.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub(crate) enum End {
    /// The stream was aborted, so its data must be discarded.
    #[default]
    Broken,
    /// The stream ended normally, marking the file as complete.
    Whole,
    /// The controller rejected the import.
    Refused,
}

/// An import as received by the controller.
#[derive(Clone, Debug, Default)]
pub(crate) struct Imported {
    pub(crate) specs: Vec<ImportImageSpec>,
    /// The length of each message's data.
    pub(crate) chunks: Vec<usize>,
    pub(crate) bytes: Vec<u8>,
    pub(crate) end: End,
}

impl Scripted {
    async fn take_import(
        self,
        mut input: Streaming<ImportImageRequest>,
        answers: mpsc::Sender<Result<ImportImageResponse, Status>>,
    ) {
        let script = &self.script.import;
        let mut pause_after = script.pause_after;
        let mut seen = Imported::default();
        seen.end = loop {
            match input.message().await {
                Ok(Some(ImportImageRequest { message: Some(Message::Spec(spec)) })) => {
                    let done = self.node.lock().unwrap().imported.get(&spec.request_id).cloned();
                    if done.is_some() {
                        let said = ImportImageResponse { image: done, ..Default::default() };
                        let _ = answers.send(Ok(said)).await;
                        return;
                    }
                    seen.specs.push(spec);
                }
                Ok(Some(ImportImageRequest { message: Some(Message::Data(data)) })) => {
                    seen.chunks.push(data.len());
                    seen.bytes.extend_from_slice(&data);
                }
                Ok(Some(ImportImageRequest { message: Some(Message::Zeros(count)) })) => {
                    if script.is_old {
                        let text = "data: required in every message after the first";
                        let _ = answers.send(Err(Status::invalid_argument(text))).await;
                        return;
                    }
                    seen.bytes.resize(seen.bytes.len() + count as usize, 0);
                }
                Ok(Some(ImportImageRequest { message: None })) => panic!("an empty message"),
                Ok(None) => break End::Whole,
                Err(_) => break End::Broken,
            }
            if let Some((_, status)) =
                script.refused_after.as_ref().filter(|(bytes, _)| seen.bytes.len() >= *bytes)
            {
                let _ = answers.send(Err(status.clone())).await;
                break End::Refused;
            }
            let progress = ImportImageResponse {
                bytes_done: seen.bytes.len() as u64,
                bytes_total: seen.specs.first().map_or(0, |spec| spec.file_bytes),
                image: None,
            };
            // The client may have disconnected.
            let _ = answers.send(Ok(progress)).await;
            if pause_after.take_if(|bytes| seen.bytes.len() >= *bytes).is_some() {
                let _ = tokio::time::timeout(WAIT_MAX, self.go_on.notified()).await;
            }
        };
        let mut image = Some(script.image.clone()).filter(|image| !image.name.is_empty());
        if image.is_none() && seen.end == End::Whole {
            image = self.kept(&seen);
        }
        if script.loses_its_answer {
            let spec = seen.specs.first().cloned().unwrap_or_default();
            assert!(!spec.request_id.is_empty());
            self.node.lock().unwrap().imported.extend(image.map(|image| (spec.request_id, image)));
            let _ = answers.send(Err(Status::unavailable("the leader is gone"))).await;
        } else if seen.end == End::Whole && image.is_some() {
            let _ = answers.send(Ok(ImportImageResponse { image, ..Default::default() })).await;
        }
        let _ = self.imported.try_send(seen);
    }

    /// Stores the upload and returns the resulting image.
    fn kept(&self, seen: &Imported) -> Option<Image> {
        let spec = seen.specs.first()?;
        let mut node = self.node.lock().unwrap();
        // No image is stored unless the fake node has disks.
        let _ = node.disks.first()?;
        node.images.insert(spec.name.clone(), seen.bytes.clone());
        Some(Image {
            name: spec.name.clone(),
            digest: image_digest(&seen.bytes),
            size_bytes: seen.bytes.len() as u64,
            nodes: vec![spec.node.clone()],
            ..Image::default()
        })
    }

    fn noted(&self, name: &str) {
        self.asked.lock().unwrap().names.push(name.to_owned());
    }
}

fn found<T: Clone>(items: &[T], is_it: impl Fn(&T) -> bool, name: &str) -> Answer<T> {
    let item = items.iter().find(|item| is_it(item)).cloned();
    item.map(Response::new).ok_or_else(|| {
        let details = ErrorDetails::with_resource_info("", name, "", "");
        Status::with_error_details(tonic::Code::NotFound, format!("there is no {name}"), details)
    })
}

#[tonic::async_trait]
impl PoolService for Scripted {
    async fn list_pools(&self, request: Request<ListPoolsRequest>) -> Answer<ListPoolsResponse> {
        self.noted(&request.get_ref().node);
        Ok(Response::new(ListPoolsResponse { pools: self.script.pools.clone() }))
    }
}

#[tonic::async_trait]
impl VolumeService for Scripted {
    type WriteVolumeStream = tonic::codegen::BoxStream<drover_proto::v1::WriteVolumeResponse>;

    async fn write_volume(
        &self,
        request: tonic::Request<tonic::Streaming<drover_proto::v1::WriteVolumeRequest>>,
    ) -> Result<tonic::Response<Self::WriteVolumeStream>, tonic::Status> {
        self.update_disk(request.into_inner()).await.map(Response::new)
    }

    async fn get_volume(&self, request: Request<GetVolumeRequest>) -> Answer<Volume> {
        let name = &request.get_ref().name;
        found(&self.script.volumes, |volume| volume.name == *name, name)
    }
    async fn list_volumes(&self, _: Request<ListVolumesRequest>) -> Answer<ListVolumesResponse> {
        let volumes = self.script.volumes.clone();
        Ok(Response::new(ListVolumesResponse { volumes, ..Default::default() }))
    }
    async fn create_volume(&self, _: Request<CreateVolumeRequest>) -> Answer<Operation> {
        self.accepted()
    }
    not_scripted! {
        resize_volume: ResizeVolumeRequest => Operation,
        delete_volume: DeleteVolumeRequest => DeleteVolumeResponse,
        attach_volume: AttachVolumeRequest => Volume,
        detach_volume: DetachVolumeRequest => Volume,
    }
}

#[tonic::async_trait]
impl ImageService for Scripted {
    async fn capture_image(
        &self,
        _: Request<drover_proto::v1::CaptureImageRequest>,
    ) -> Result<Response<drover_proto::v1::Operation>, tonic::Status> {
        Err(tonic::Status::unimplemented("not scripted"))
    }

    type ImportImageStream = Flow<ImportImageResponse>;
    type DownloadImageStream = Flow<ImportImageResponse>;
    type CreateImageStream = Flow<ImportImageResponse>;

    async fn import_image(
        &self,
        request: Request<Streaming<ImportImageRequest>>,
    ) -> Answer<Flow<ImportImageResponse>> {
        if let Some(status) = &self.script.import.refused {
            return Err(status.clone());
        }
        let (sender, answers) = mpsc::channel(64);
        tokio::spawn(self.clone().take_import(request.into_inner(), sender));
        Ok(Response::new(Box::pin(ReceiverStream::new(answers))))
    }
    not_scripted! {
        download_image: ImportImageSpec => Flow<ImportImageResponse>,
        create_image: CreateImageRequest => Flow<ImportImageResponse>,
        update_image: UpdateImageRequest => Image,
        list_images: ListImagesRequest => ListImagesResponse,
    }
    async fn get_image(&self, request: Request<GetImageRequest>) -> Answer<Image> {
        let name = &request.get_ref().name;
        found(&self.script.images, |image| image.name == *name, name)
    }
    async fn delete_image(
        &self,
        request: Request<DeleteImageRequest>,
    ) -> Answer<DeleteImageResponse> {
        let name = &request.get_ref().name;
        self.noted(name);
        if self.node.lock().unwrap().images.remove(name).is_some() {
            return Ok(Response::new(DeleteImageResponse {}));
        }
        found(&self.script.images, |image| image.name == *name, name)?;
        Ok(Response::new(DeleteImageResponse {}))
    }
}
