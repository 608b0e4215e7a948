//! AgentService, the API for controllers and other agents. Each call is delegated to its module.

use drover_identity::Peer;
use drover_proto::agent::v1::agent_service_server::{AgentService, AgentServiceServer};
use drover_proto::agent::v1::{
    CallGuestRequest, CallGuestResponse, PullVolumeRequest, ReadImageRequest, ReadVolumeRequest,
    VolumeSource, WriteVolumeRequest,
};
use drover_proto::v1::{ConsoleInput, ImportImageRequest, ScreenInput};
use tonic::{Request, Response, Status, Streaming};

use crate::cluster::grants::Grants;
use crate::console::{Console, ConsoleResponses, ScreenResponses};
use crate::domain::guest::Guests;
use crate::storage::{
    ImageResponses, Images, ImportResponses, PullResponses, VolumeResponses, Volumes,
    WriteResponses,
};

/// The node's consoles, guests, volumes and images.
#[derive(Debug, Clone)]
pub struct Service {
    /// The domains' consoles and screens.
    pub console: Console,
    /// The agents inside the domains' guests.
    pub guests: Guests,
    /// The images in the node's pools.
    pub images: Images,
    /// The volumes and snapshots in the node's pools.
    pub volumes: Volumes,
    /// Permissions of other nodes to read the volumes.
    pub grants: Grants,
}

impl Service {
    /// Wraps the service in its gRPC server.
    pub fn server(self) -> AgentServiceServer<Self> {
        AgentServiceServer::new(self)
    }
}

#[tonic::async_trait]
impl AgentService for Service {
    type CreateImageStream = ImportResponses;

    async fn create_image(
        &self,
        request: Request<VolumeSource>,
    ) -> Result<Response<ImportResponses>, Status> {
        self.images.create(request.into_inner()).await.map(Response::new)
    }

    type WriteVolumeStream = WriteResponses;

    async fn write_volume(
        &self,
        request: Request<Streaming<WriteVolumeRequest>>,
    ) -> Result<Response<WriteResponses>, Status> {
        self.volumes.writes.write(request.into_inner()).await.map(Response::new)
    }

    type AttachConsoleStream = ConsoleResponses;
    type AttachScreenStream = ScreenResponses;
    type ImportImageStream = ImportResponses;
    type ReadImageStream = ImageResponses;
    type ReadVolumeStream = VolumeResponses;

    async fn attach_console(
        &self,
        request: Request<Streaming<ConsoleInput>>,
    ) -> Result<Response<ConsoleResponses>, Status> {
        self.console.attach(request).await.map(Response::new)
    }

    async fn attach_screen(
        &self,
        request: Request<Streaming<ScreenInput>>,
    ) -> Result<Response<ScreenResponses>, Status> {
        self.console.attach_screen(request).await.map(Response::new)
    }

    async fn import_image(
        &self,
        request: Request<Streaming<ImportImageRequest>>,
    ) -> Result<Response<ImportResponses>, Status> {
        self.images.import(request.into_inner()).await.map(Response::new)
    }

    async fn read_image(
        &self,
        request: Request<ReadImageRequest>,
    ) -> Result<Response<ImageResponses>, Status> {
        self.images.read(request.into_inner()).await.map(Response::new)
    }

    async fn read_volume(
        &self,
        request: Request<Streaming<ReadVolumeRequest>>,
    ) -> Result<Response<VolumeResponses>, Status> {
        let peer = request.extensions().get::<Peer>().cloned();
        let input = request.into_inner();
        self.volumes.read(input, peer, &self.grants).await.map(Response::new)
    }

    type PullVolumeStream = PullResponses;

    async fn pull_volume(
        &self,
        request: Request<Streaming<PullVolumeRequest>>,
    ) -> Result<Response<PullResponses>, Status> {
        let peer = request.extensions().get::<Peer>().cloned();
        self.volumes.pull(request.into_inner(), peer, &self.grants).await.map(Response::new)
    }

    async fn call_guest(
        &self,
        request: Request<CallGuestRequest>,
    ) -> Result<Response<CallGuestResponse>, Status> {
        self.guests.call(request.into_inner()).await.map(Response::new)
    }
}
