//! The image API. Imports go through a real controller to a fake agent that records the data.

use std::pin::Pin;
use std::sync::{Arc, Mutex};

use drover_controller::model::{GarbageRecord, ImageRecord, NodeRecord};
use drover_controller::store::Txn;
use drover_proto::agent::v1::agent_service_server::{AgentService, AgentServiceServer};
use drover_proto::agent::v1::{
    CallGuestRequest, CallGuestResponse, ReadImageRequest, ReadImageResponse, ReadVolumeRequest,
    VolumeSource,
};
use drover_proto::v1::image_service_client::ImageServiceClient;
use drover_proto::v1::import_image_request::Message;
use drover_proto::v1::network_service_client::NetworkServiceClient;
use drover_proto::v1::{
    ConsoleInput, ConsoleOutput, CreateNetworkRequest, DeleteImageRequest, DeleteNetworkRequest,
    GetImageRequest, Guest, Image, ImageFormat, ImageKind, ImageVisibility, ImportImageRequest,
    ImportImageResponse, ImportImageSpec, ListPoolsRequest, Network, ReadSnapshotResponse,
    ScreenInput, ScreenOutput,
};
use futures::Stream;
use futures::stream::{self, StreamExt};

use tokio::sync::{mpsc, watch};
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Server;
use tonic::transport::server::TcpIncoming;
use tonic::{Code, Request, Response, Status, Streaming};

use crate::service::{Controllers, PATIENCE, agent, within};

/// The result of each import at the agent: the received bytes or the stream's error.
type Ends = watch::Sender<Vec<Result<Vec<u8>, Code>>>;

/// The guest agent calls received.
type Guests = Arc<Mutex<Vec<CallGuestRequest>>>;

/// The imports received.
type Specs = Arc<Mutex<Vec<ImportImageSpec>>>;

#[derive(Clone, Default)]
pub(crate) struct Receiver {
    ends: Arc<Ends>,
    guests: Guests,
    specs: Specs,
}

impl Receiver {
    /// Serves an agent's calls, and returns the address.
    pub(crate) fn serve(self) -> String {
        let incoming = TcpIncoming::bind("127.0.0.1:0".parse().unwrap()).unwrap();
        let address = incoming.local_addr().unwrap().to_string();
        let service = AgentServiceServer::new(self);
        tokio::spawn(Server::builder().add_service(service).serve_with_incoming(incoming));
        address
    }
}

type Answers<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;

#[tonic::async_trait]
impl AgentService for Receiver {
    type CreateImageStream = Answers<ImportImageResponse>;

    async fn create_image(
        &self,
        request: Request<VolumeSource>,
    ) -> Result<Response<Self::CreateImageStream>, Status> {
        let digest = format!("{:0>64}", request.get_ref().snapshot_uid.replace('-', ""));
        let image = Some(Image { digest, size_bytes: 8 << 20, ..Image::default() });
        let answer = ImportImageResponse { image, ..Default::default() };
        Ok(Response::new(Box::pin(stream::iter([Ok(answer)]))))
    }

    type WriteVolumeStream = Answers<drover_proto::v1::WriteVolumeResponse>;

    async fn write_volume(
        &self,
        request: Request<Streaming<drover_proto::agent::v1::WriteVolumeRequest>>,
    ) -> Result<Response<Self::WriteVolumeStream>, Status> {
        Ok(Response::new(crate::volume_write::echo(request.into_inner())))
    }

    type AttachConsoleStream = Answers<ConsoleOutput>;
    type AttachScreenStream = Answers<ScreenOutput>;
    type ImportImageStream = Answers<ImportImageResponse>;
    type ReadImageStream = Answers<ReadImageResponse>;
    type ReadVolumeStream = Answers<ReadSnapshotResponse>;
    type PullVolumeStream = Answers<drover_proto::agent::v1::PullVolumeResponse>;

    async fn attach_console(
        &self,
        request: Request<Streaming<ConsoleInput>>,
    ) -> Result<Response<Self::AttachConsoleStream>, Status> {
        let echo = |input: ConsoleInput| ConsoleOutput { data: input.data, history: false };
        // As with a real agent, the output outlives the input.
        let output = request.into_inner().map(move |input| input.map(echo));
        Ok(Response::new(Box::pin(output.chain(stream::pending()))))
    }

    async fn attach_screen(
        &self,
        _: Request<Streaming<ScreenInput>>,
    ) -> Result<Response<Self::AttachScreenStream>, Status> {
        Err(Status::unimplemented("no domain here"))
    }

    async fn read_image(
        &self,
        _: Request<ReadImageRequest>,
    ) -> Result<Response<Self::ReadImageStream>, Status> {
        Err(Status::unimplemented("nothing is kept here"))
    }

    async fn pull_volume(
        &self,
        _: Request<Streaming<drover_proto::agent::v1::PullVolumeRequest>>,
    ) -> Result<Response<Self::PullVolumeStream>, Status> {
        Err(Status::unimplemented(""))
    }

    async fn read_volume(
        &self,
        request: Request<Streaming<ReadVolumeRequest>>,
    ) -> Result<Response<Self::ReadVolumeStream>, Status> {
        let blocks = crate::snapshots::blocks(request.into_inner()).await?;
        Ok(Response::new(Box::pin(stream::iter(blocks.into_iter().map(Ok)))))
    }

    async fn call_guest(
        &self,
        request: Request<CallGuestRequest>,
    ) -> Result<Response<CallGuestResponse>, Status> {
        use drover_proto::agent::v1::call_guest_request::Call;
        if matches!(&request.get_ref().call, Some(Call::SetPassword(set)) if set.password == "no agent")
        {
            return Err(Status::unavailable("no agent answers in the guest"));
        }
        let guest = Guest { host_name: "web".into(), ..Guest::default() };
        self.guests.lock().unwrap().push(request.into_inner());
        Ok(Response::new(CallGuestResponse { guest: Some(guest) }))
    }

    async fn import_image(
        &self,
        request: Request<Streaming<ImportImageRequest>>,
    ) -> Result<Response<Self::ImportImageStream>, Status> {
        let mut input = request.into_inner();
        let (answers, receiver) = mpsc::channel(4);
        let (ends, specs) = (self.ends.clone(), self.specs.clone());
        tokio::spawn(async move {
            let (mut bytes, mut given) = (Vec::new(), ImportImageSpec::default());
            let end = loop {
                match input.message().await {
                    Ok(Some(message)) => match message.message {
                        Some(Message::Data(data)) => bytes.extend_from_slice(&data),
                        other => {
                            if let Some(Message::Spec(spec)) = other {
                                given = spec.clone();
                                specs.lock().unwrap().push(spec);
                            }
                            let said = ImportImageResponse { bytes_done: 1, ..Default::default() };
                            answers.send(Ok(said)).await.unwrap();
                        }
                    },
                    Ok(None) => break Ok(bytes),
                    Err(status) => break Err(status.code()),
                }
            };
            if let Ok(bytes) = &end {
                // The receiver may be gone.
                drop(answers.send(imported(&given, bytes)).await);
            }
            ends.send_modify(|ends| ends.push(end));
        });
        Ok(Response::new(Box::pin(ReceiverStream::new(receiver))))
    }
}

/// The fake agent's result. It downloads nothing: a URL yields 1 MiB with its checksum as the digest,
/// unless it contains `missing`.
fn imported(spec: &ImportImageSpec, bytes: &[u8]) -> Result<ImportImageResponse, Status> {
    if spec.url.contains("missing") {
        return Err(Status::unavailable(format!("url: {}: the server returned 404", spec.url)));
    }
    let (digest, size_bytes) = match spec.url.as_str() {
        "" => (format!("{:064}", bytes.len()), bytes.len() as u64),
        _ => (format!("{:f<64.64}", [spec.sha256.as_str(), &spec.sha512].concat()), 1 << 20),
    };
    let kind = if bytes.starts_with(b"ISO") { ImageKind::Iso } else { ImageKind::Disk };
    let image = Image { digest, size_bytes, kind: kind.into(), ..Image::default() };
    Ok(ImportImageResponse { image: Some(image), ..Default::default() })
}

pub(crate) struct World {
    pub(crate) controllers: Controllers,
    pub(crate) guests: Guests,
    pub(crate) specs: Specs,
    pub(crate) hosts: agent::Shared,
    ends: watch::Receiver<Vec<Result<Vec<u8>, Code>>>,
    _agent: agent::Agent,
}

/// A controller, and an agent of node `a` with a pool.
pub(crate) async fn world() -> World {
    world_of(1).await
}

/// Like [`world`], with `count` controllers.
pub(crate) async fn world_of(count: u64) -> World {
    let (ends, seen) = watch::channel(Vec::new());
    let (guests, specs) = (Guests::default(), Specs::default());
    let address =
        Receiver { ends: Arc::new(ends), guests: guests.clone(), specs: specs.clone() }.serve();
    let controllers = Controllers::start(count).await;
    let hosts: agent::Shared = Arc::new(Mutex::default());
    hosts.lock().unwrap().has_pool = true;
    let mut agent = agent::start_at("a", address, controllers.addresses(), &hosts);
    let opened = agent.status.wait_for(|status| status.sessions > 0);
    within("a session", opened).await.unwrap();
    let world = World { controllers, guests, specs, hosts, ends: seen, _agent: agent };
    within("the pool", async {
        let channel = world.controllers.client(1).channel();
        let mut client = drover_proto::v1::pool_service_client::PoolServiceClient::new(channel);
        while client
            .list_pools(ListPoolsRequest::default())
            .await
            .unwrap()
            .get_ref()
            .pools
            .is_empty()
        {
            tokio::task::yield_now().await;
        }
    })
    .await;
    world
}

impl World {
    fn client(&self) -> ImageServiceClient<tonic::transport::Channel> {
        ImageServiceClient::new(self.controllers.client(1).channel())
    }

    /// Imports a public image of 6 bytes.
    pub(crate) async fn import(&self, name: &str) {
        self.import_as(name, ImageVisibility::Public).await;
    }

    pub(crate) async fn import_as(&self, name: &str, visibility: ImageVisibility) {
        let data = message(Message::Data(b"abcdef".as_slice().into()));
        let spec = ImportImageSpec { visibility: visibility.into(), ..spec(name) };
        let messages = stream::iter(vec![message(Message::Spec(spec)), data]);
        let answers = self.client().import_image(messages).await.unwrap().into_inner();
        let answers: Vec<_> = within("the import", answers.collect()).await;
        assert!(answers.last().unwrap().as_ref().unwrap().image.is_some(), "{answers:?}");
    }
}

fn spec(name: &str) -> ImportImageSpec {
    ImportImageSpec {
        name: name.into(),
        format: ImageFormat::Raw.into(),
        file_bytes: 6,
        ..ImportImageSpec::default()
    }
}

fn message(message: Message) -> ImportImageRequest {
    ImportImageRequest { message: Some(message) }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_image_is_imported_and_deleted() {
    let world = world().await;
    let mut client = world.client();
    let data = |bytes: &'static [u8]| message(Message::Data(bytes.into()));
    let messages = vec![message(Message::Spec(spec("images/deb"))), data(b"abc"), data(b"def")];
    let answers = client.import_image(stream::iter(messages)).await.unwrap().into_inner();
    let answers: Vec<_> = within("the import", answers.collect()).await;
    let image = answers.last().unwrap().as_ref().unwrap().image.clone().unwrap();
    assert_eq!((image.name.as_str(), image.size_bytes), ("images/deb", 6));
    assert_eq!(world.ends.borrow().first(), Some(&Ok(b"abcdef".to_vec())));

    // A duplicate name is rejected without contacting an agent.
    let again = stream::iter(vec![message(Message::Spec(spec("images/deb")))]);
    let refused = client.import_image(again).await.unwrap_err();
    assert_eq!(refused.code(), Code::AlreadyExists);
    let name = "images/deb".to_owned();
    let delete = DeleteImageRequest { name: name.clone(), ..Default::default() };
    client.delete_image(delete).await.unwrap();
    let missing = client.get_image(GetImageRequest { name }).await.unwrap_err();
    assert_eq!(missing.code(), Code::NotFound);
}

/// A retry after a lost response is idempotent.
#[tokio::test(flavor = "multi_thread")]
async fn calls_without_an_operation_are_idempotent() {
    const ID: &str = "11111111-2222-4333-8444-555555555555";
    let world = world().await;
    let import = async |spec: &ImportImageSpec, data: Option<&'static [u8]>| {
        let data = data.map(|data| message(Message::Data(data.into())));
        let messages: Vec<_> =
            [message(Message::Spec(spec.clone()))].into_iter().chain(data).collect();
        let answers = world.client().import_image(stream::iter(messages)).await?.into_inner();
        let answers: Vec<_> = within("the import", answers.collect()).await;
        answers.into_iter().next_back().unwrap()
    };
    let spec = ImportImageSpec { request_id: ID.into(), ..spec("images/deb") };
    let first = import(&spec, Some(b"abcdef")).await.unwrap().image.unwrap();
    // A retry does not need to resend the file.
    let again = import(&spec, None).await.unwrap();
    let same = again.image.unwrap();
    assert_eq!((same.name, same.digest, again.bytes_done), (first.name, first.digest, 6));
    assert_eq!(world.ends.borrow().len(), 1, "the agent was asked once");
    let other = ImportImageSpec { name: "images/other".into(), ..spec };
    let refused = import(&other, None).await.unwrap_err();
    assert_eq!(refused.code(), Code::InvalidArgument, "{refused}");
    assert!(refused.message().starts_with("request_id: "), "{refused}");

    let id = |last: u8| format!("11111111-2222-4333-8444-55555555555{last}");
    let name = "images/deb".to_owned();
    let delete = DeleteImageRequest { name: name.clone(), request_id: id(1), ..Default::default() };
    for _ in 0..2 {
        world.client().delete_image(delete.clone()).await.unwrap();
    }
    let anew = DeleteImageRequest { request_id: id(2), ..delete };
    let missing = world.client().delete_image(anew).await.unwrap_err();
    assert_eq!(missing.code(), Code::NotFound);

    let channel = world.controllers.client(1).channel();
    let mut networks = NetworkServiceClient::new(channel);
    let name = "networks/lan".to_owned();
    let network =
        Network { name: name.clone(), subnet: "10.0.0.0/24".into(), ..Network::default() };
    let create =
        CreateNetworkRequest { network: Some(network), request_id: id(3), ..Default::default() };
    let made = networks.create_network(create.clone()).await.unwrap().into_inner();
    assert_eq!(networks.create_network(create.clone()).await.unwrap().into_inner(), made);
    let anew = CreateNetworkRequest { request_id: id(4), ..create };
    let taken = networks.create_network(anew).await.unwrap_err();
    assert_eq!(taken.code(), Code::AlreadyExists);
    let delete = DeleteNetworkRequest { name, request_id: id(6), ..Default::default() };
    for _ in 0..2 {
        networks.delete_network(delete.clone()).await.unwrap();
    }
    let bad = DeleteNetworkRequest { request_id: "x".into(), ..delete };
    let refused = networks.delete_network(bad).await.unwrap_err();
    assert_eq!(refused.code(), Code::InvalidArgument, "{refused}");
}

/// The agent must not wait for the rest for ever. The fake one then publishes what it has received.
#[tokio::test(flavor = "multi_thread")]
async fn a_caller_that_goes_away_ends_the_import() {
    let world = world().await;
    let mut ends = world.ends.clone();
    let mut client = world.client();
    let (messages, rest) = mpsc::channel(4);
    messages.send(message(Message::Spec(spec("images/deb")))).await.unwrap();
    messages.send(message(Message::Data(b"abc".as_slice().into()))).await.unwrap();
    let mut call = client.import_image(ReceiverStream::new(rest)).await.unwrap().into_inner();
    // The agent has started the import.
    within("progress", call.next()).await.unwrap().unwrap();
    let store = world.controllers.store(1);
    let mut changes = store.watch(store.view().revision()).unwrap();
    drop((call, messages));
    // Depending on what the controller notices first, it registers the image or removes its data.
    within("a row for the data", async {
        loop {
            let set = changes.next().await.unwrap();
            if set.changes.iter().any(|row| row.is::<GarbageRecord>() || row.is::<ImageRecord>()) {
                break;
            }
        }
    })
    .await;
    let end = within("the agent's end", ends.wait_for(|ends| !ends.is_empty())).await.unwrap();
    assert!(end[0].as_ref().is_ok_and(|bytes| bytes.len() < 6), "{end:?}");
}

/// Pasted values reach the node in canonical form.
#[tokio::test(flavor = "multi_thread")]
async fn checksums_and_urls_are_read_as_people_write_them() {
    let world = world().await;
    let typed = ImportImageSpec {
        sha256: format!("{}  debian.raw\r\n", "AB".repeat(32)),
        sha512: format!("SHA512 (debian.raw) = {}", "cd".repeat(64)),
        url: " HTTPS://images.example/debian 13.raw ".into(),
        ..spec("images/deb")
    };
    let messages = stream::iter(vec![message(Message::Spec(typed))]);
    let answers = world.client().import_image(messages).await.unwrap().into_inner();
    let _: Vec<_> = within("the import", answers.collect()).await;
    let told = world.specs.lock().unwrap()[0].clone();
    assert_eq!((told.sha256, told.sha512), ("ab".repeat(32), "cd".repeat(64)));
    assert_eq!(told.url, "https://images.example/debian%2013.raw");
}

#[tokio::test(flavor = "multi_thread")]
async fn bad_imports_are_refused_with_their_field() {
    let world = world().await;
    let cases: [(&str, ImportImageSpec); 8] = [
        ("spec.name", ImportImageSpec { name: "debian".into(), ..spec("") }),
        ("spec.member", ImportImageSpec { member: "a\nb".into(), ..spec("images/a") }),
        ("spec.format", ImportImageSpec { format: 9, ..spec("images/a") }),
        ("spec.sha256", ImportImageSpec { sha256: "abc".into(), ..spec("images/a") }),
        ("spec.sha512", ImportImageSpec { sha512: "ab".repeat(32), ..spec("images/a") }),
        ("spec.url", ImportImageSpec { url: "file:///etc/shadow".into(), ..spec("images/a") }),
        ("spec.file_bytes", ImportImageSpec { file_bytes: 0, ..spec("images/a") }),
        ("spec.pool", ImportImageSpec { pool: "a/b".into(), ..spec("images/a") }),
    ];
    for (field, spec) in cases {
        let messages = stream::iter(vec![message(Message::Spec(spec))]);
        let refused = world.client().import_image(messages).await.unwrap_err();
        assert_eq!(refused.code(), Code::InvalidArgument, "{refused}");
        assert!(refused.message().starts_with(field), "{refused}");
    }
    let other = ImportImageSpec { pool: "none".into(), node: "nodes/a".into(), ..spec("images/a") };
    let messages = stream::iter(vec![message(Message::Spec(other))]);
    let refused = world.client().import_image(messages).await.unwrap_err();
    assert_eq!(refused.code(), Code::FailedPrecondition, "{refused}");
    assert!(world.ends.borrow().is_empty(), "the agent was not asked");
}

#[tokio::test(flavor = "multi_thread")]
async fn an_older_agent_gets_data_for_zeros_and_no_newer_request() {
    let world = world().await;
    let store = world.controllers.store(1);
    let node =
        NodeRecord { import_version: 0, ..store.view().get::<NodeRecord>("a").unwrap().value };
    store.commit(Txn::new().put(&node), tokio::time::Instant::now() + PATIENCE).await.unwrap();
    for spec in [
        ImportImageSpec { format: 0, ..spec("images/a") },
        ImportImageSpec { member: "disk.vmdk".into(), ..spec("images/a") },
        ImportImageSpec { size_bytes_max: 1 << 30, ..spec("images/a") },
        ImportImageSpec { public_url_only: true, ..spec("images/a") },
    ] {
        let messages = stream::iter([message(Message::Spec(spec))]);
        let refused = world.client().import_image(messages).await.unwrap_err();
        assert_eq!(crate::access::reason(&refused), "AGENT_TOO_OLD", "{refused}");
    }
    let zeros = (1 << 20) + 5;
    let messages = [
        Message::Spec(spec("images/a")),
        Message::Zeros(zeros),
        Message::Data(b"x".as_slice().into()),
    ];
    let answers = world.client().import_image(stream::iter(messages.map(message))).await.unwrap();
    let answers: Vec<_> = within("the import", answers.into_inner().collect()).await;
    let image = answers.last().unwrap().as_ref().unwrap().image.as_ref().unwrap();
    assert_eq!(image.size_bytes, zeros + 1);
}
