//! The calls that controllers make to a simulated node's agent.
//!
//! Imported data is counted and discarded, and volumes read as zeros. Calls that need a guest fail
//! with a message that says so.

mod checks;
mod history;

use std::hash::{DefaultHasher, Hash, Hasher};
use std::io;
use std::time::Duration;

use drover_proto::agent::v1::agent_service_server::{AgentService, AgentServiceServer};
use drover_proto::agent::v1::check_service_server::CheckServiceServer;
use drover_proto::agent::v1::history_service_server::HistoryServiceServer;
use drover_proto::agent::v1::{
    CallGuestRequest, CallGuestResponse, ReadImageRequest, ReadImageResponse, ReadVolumeRequest,
    VolumeSource, WriteVolumeRequest, read_volume_request,
};
use drover_proto::v1::import_image_request::Message;
use drover_proto::v1::{
    ConsoleInput, ConsoleOutput, Image, ImportImageRequest, ImportImageResponse, ImportImageSpec,
    ReadSnapshotResponse, ScreenInput, ScreenOutput, WriteVolumeResponse,
};
use futures::StreamExt;
use futures::stream::{self, BoxStream};
use tonic::transport::Server;
use tonic::transport::server::TcpIncoming;
use tonic::{Request, Response, Status, Streaming};

use crate::node::Volume;
use crate::{Dice, Outcome, SharedFleet};

/// The size of every image that is imported from a URL. Nothing is downloaded.
const DOWNLOAD_BYTES: u64 = 2 << 30;

/// How often a copy that is held reports.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(100);

type Answer<T> = Result<Response<T>, Status>;
type Answers<T> = BoxStream<'static, Result<T, Status>>;

/// Serves a node's agent on a free loopback port until the runtime ends. The address becomes the
/// node's, and is returned.
pub fn serve(fleet: &SharedFleet, node: &str) -> io::Result<String> {
    let incoming = TcpIncoming::bind(([127, 0, 0, 1], 0).into())?.with_nodelay(Some(true));
    let address = incoming.local_addr()?.to_string();
    fleet.lock().node_mut(node).spec.hello.address.clone_from(&address);
    let service = Service { fleet: fleet.clone(), node: node.into() };
    let server = Server::builder()
        .add_service(AgentServiceServer::new(service.clone()))
        .add_service(CheckServiceServer::new(service.clone()));
    tokio::spawn(
        server.add_service(HistoryServiceServer::new(service)).serve_with_incoming(incoming),
    );
    Ok(address)
}

#[derive(Clone)]
struct Service {
    fleet: SharedFleet,
    node: String,
}

impl Service {
    /// Stores an image under a digest that depends only on `identity`.
    fn add_image(&self, identity: impl Hash, data: &Volume) -> ImportImageResponse {
        let mut hasher = DefaultHasher::new();
        identity.hash(&mut hasher);
        let mut dice = Dice(hasher.finish());
        let digest = [(); 4].map(|()| format!("{:016x}", dice.roll())).concat();
        self.fleet.lock().node_mut(&self.node).add_image(&digest, data);
        let Volume { size_bytes, allocated_bytes, .. } = *data;
        let image = Some(Image { digest, size_bytes, allocated_bytes, ..Image::default() });
        ImportImageResponse { image, ..ImportImageResponse::default() }
    }

    fn read(&self, source: &VolumeSource) -> Result<Volume, Status> {
        let data = self.fleet.lock().node(&self.node).read(source).map_err(Status::not_found)?;
        data.ok_or_else(|| Status::failed_precondition("the volume is in use: stop its domain"))
    }

    fn simulated<T>(&self, consequence: &str) -> Answer<T> {
        let node = &self.node;
        Err(Status::failed_precondition(format!(
            "node {node} is simulated and runs no guests, so {consequence}"
        )))
    }
}

#[tonic::async_trait]
impl AgentService for Service {
    type AttachConsoleStream = Answers<ConsoleOutput>;
    type AttachScreenStream = Answers<ScreenOutput>;
    type CreateImageStream = Answers<ImportImageResponse>;
    type ImportImageStream = Answers<ImportImageResponse>;
    type ReadImageStream = Answers<ReadImageResponse>;
    type ReadVolumeStream = Answers<ReadSnapshotResponse>;
    type PullVolumeStream = Answers<drover_proto::agent::v1::PullVolumeResponse>;
    type WriteVolumeStream = Answers<WriteVolumeResponse>;

    async fn import_image(
        &self,
        request: Request<Streaming<ImportImageRequest>>,
    ) -> Answer<Self::ImportImageStream> {
        let (service, mut input) = (self.clone(), request.into_inner());
        let imported = async move {
            let (mut spec, mut size_bytes) = (ImportImageSpec::default(), 0_u64);
            while let Some(request) = input.message().await? {
                match request.message {
                    Some(Message::Spec(given)) => spec = given,
                    Some(Message::Data(data)) => {
                        size_bytes = size_bytes.saturating_add(data.len() as u64)
                    }
                    Some(Message::Zeros(count)) => size_bytes = size_bytes.saturating_add(count),
                    None => {}
                }
            }
            let size_bytes = if spec.url.is_empty() { size_bytes } else { DOWNLOAD_BYTES };
            let data = Volume::filled(&spec.name, size_bytes);
            Ok(service.add_image((spec.name, spec.url, size_bytes), &data))
        };
        Ok(Response::new(stream::once(imported).boxed()))
    }

    async fn create_image(
        &self,
        request: Request<VolumeSource>,
    ) -> Answer<Self::CreateImageStream> {
        let (service, source) = (self.clone(), request.into_inner());
        let data = self.read(&source)?;
        let progress = stream::unfold(false, move |has_ended| {
            let outcome = service.fleet.lock().faults.image_copies;
            let answer = (!has_ended).then(|| match outcome {
                Outcome::Proceeds => Ok(service.add_image(&source.snapshot_uid, &data)),
                Outcome::Fails => Err(Status::internal("cannot write the image")),
                Outcome::Held | Outcome::Stalls => {
                    Ok(ImportImageResponse { bytes_total: data.size_bytes, ..Default::default() })
                }
            });
            async move {
                let is_last = matches!(outcome, Outcome::Proceeds | Outcome::Fails);
                if !is_last {
                    tokio::time::sleep(PROGRESS_INTERVAL).await;
                }
                Some((answer?, is_last))
            }
        });
        Ok(Response::new(progress.boxed()))
    }

    async fn pull_volume(
        &self,
        _: Request<Streaming<drover_proto::agent::v1::PullVolumeRequest>>,
    ) -> Answer<Self::PullVolumeStream> {
        self.simulated("it stores no data")
    }

    async fn read_volume(
        &self,
        request: Request<Streaming<ReadVolumeRequest>>,
    ) -> Answer<Self::ReadVolumeStream> {
        let (mut input, mut source) = (request.into_inner(), VolumeSource::default());
        while let Some(request) = input.message().await? {
            if let Some(read_volume_request::Message::Volume(given)) = request.message {
                source = given;
            }
        }
        let size = ReadSnapshotResponse {
            size_bytes: self.read(&source)?.size_bytes,
            ..Default::default()
        };
        Ok(Response::new(stream::iter([Ok(size)]).boxed()))
    }

    async fn attach_console(
        &self,
        _: Request<Streaming<ConsoleInput>>,
    ) -> Answer<Self::AttachConsoleStream> {
        self.simulated("there is no serial console")
    }

    async fn attach_screen(
        &self,
        _: Request<Streaming<ScreenInput>>,
    ) -> Answer<Self::AttachScreenStream> {
        self.simulated("there is no screen")
    }

    async fn call_guest(&self, _: Request<CallGuestRequest>) -> Answer<CallGuestResponse> {
        self.simulated("no guest agent answers")
    }

    async fn read_image(&self, _: Request<ReadImageRequest>) -> Answer<Self::ReadImageStream> {
        self.simulated("it stores no data")
    }

    async fn write_volume(
        &self,
        _: Request<Streaming<WriteVolumeRequest>>,
    ) -> Answer<Self::WriteVolumeStream> {
        self.simulated("it stores no data")
    }
}
