//! Two nodes without guests, and the image `debian`.

use std::time::Instant;

use drover_proto::{
    agent::v1::{
        self as node,
        agent_service_server::{AgentService, AgentServiceServer},
    },
    v1,
};
use futures::{StreamExt, stream::BoxStream};
use tokio::runtime::Runtime;
use tonic::{
    Request, Response, Status, Streaming,
    transport::{Server, server::TcpIncoming},
};

use super::{Controller, WAIT_MAX, agent, common::not_scripted};

type Answer<T> = Result<Response<T>, Status>;
type Flow<T> = BoxStream<'static, Result<T, Status>>;

/// The nodes run until the result is dropped.
pub(super) fn start(cluster: &Controller) -> (Runtime, [agent::Agent; 2]) {
    start_with(cluster, &agent::Shared::default())
}

fn start_with(cluster: &Controller, hosts: &agent::Shared) -> (Runtime, [agent::Agent; 2]) {
    let runtime = Runtime::new().unwrap();
    hosts.lock().unwrap().has_pool = true;
    let agents = ["a", "b"].map(|name| {
        let _entered = runtime.enter();
        let incoming = TcpIncoming::bind(([127, 0, 0, 1], 0).into()).unwrap();
        let own = incoming.local_addr().unwrap().to_string();
        let server = Server::builder().add_service(AgentServiceServer::new(BlankStorage));
        runtime.spawn(server.serve_with_incoming(incoming));
        agent::start_at(name, own, vec![cluster.address.clone()], hosts)
    });
    let deadline = Instant::now() + WAIT_MAX;
    while cluster.run(&["pool", "list", "-o", "name"]).stdout.lines().count() < 2 {
        assert!(Instant::now() < deadline, "the nodes have not reported their pools");
    }
    let file = tempfile::NamedTempFile::new().unwrap();
    file.as_file().set_len(1 << 20).unwrap();
    let path = file.path().to_str().unwrap();
    cluster.run(&["image", "import", "debian", "--format", "raw", "--file", path]).says(0, "");
    (runtime, agents)
}

/// A controller with the two nodes.
pub(super) struct Cluster {
    // Dropped before the controller.
    _nodes: (Runtime, [agent::Agent; 2]),
    controller: Controller,
}

impl Cluster {
    pub(super) fn start() -> Self {
        let (controller, hosts) = (Controller::start(), agent::Shared::default());
        hosts.lock().unwrap().machine_version = 4;
        hosts.lock().unwrap().has_firmware = true;
        Self { _nodes: start_with(&controller, &hosts), controller }
    }

    /// Also has the running domain `web1` on node `a`, with a disk of 1 GiB.
    pub(super) fn with_domain() -> Self {
        let cluster = Self::start();
        cluster.ok("domain create web1 --node=a --memory=128MiB --disk=image=debian,size=1GiB");
        cluster
    }
}

impl std::ops::Deref for Cluster {
    type Target = Controller;

    fn deref(&self) -> &Controller {
        &self.controller
    }
}

/// An agent's service that discards imported images, and whose volumes are 1 GiB of zeros.
struct BlankStorage;

#[tonic::async_trait]
impl AgentService for BlankStorage {
    type AttachConsoleStream = Flow<v1::ConsoleOutput>;
    type AttachScreenStream = Flow<v1::ScreenOutput>;
    type CreateImageStream = Flow<v1::ImportImageResponse>;
    type ImportImageStream = Flow<v1::ImportImageResponse>;
    type ReadImageStream = Flow<node::ReadImageResponse>;
    type ReadVolumeStream = Flow<v1::ReadSnapshotResponse>;
    type WriteVolumeStream = Flow<v1::WriteVolumeResponse>;

    async fn import_image(
        &self,
        request: Request<Streaming<v1::ImportImageRequest>>,
    ) -> Answer<Self::ImportImageStream> {
        let imported = async {
            request.into_inner().count().await;
            let image =
                v1::Image { digest: "0".repeat(64), size_bytes: 1 << 20, ..Default::default() };
            Ok(v1::ImportImageResponse { image: Some(image), ..Default::default() })
        };
        Ok(Response::new(futures::stream::once(imported).boxed()))
    }
    async fn read_volume(
        &self,
        request: Request<Streaming<node::ReadVolumeRequest>>,
    ) -> Answer<Self::ReadVolumeStream> {
        request.into_inner().count().await;
        let size = v1::ReadSnapshotResponse { size_bytes: 1 << 30, ..Default::default() };
        Ok(Response::new(futures::stream::iter([Ok(size)]).boxed()))
    }
    not_scripted! {
        attach_console: Streaming<v1::ConsoleInput> => Self::AttachConsoleStream,
        attach_screen: Streaming<v1::ScreenInput> => Self::AttachScreenStream,
        call_guest: node::CallGuestRequest => node::CallGuestResponse,
        create_image: node::VolumeSource => Self::CreateImageStream,
        read_image: node::ReadImageRequest => Self::ReadImageStream,
        write_volume: Streaming<node::WriteVolumeRequest> => Self::WriteVolumeStream,
    }
}
