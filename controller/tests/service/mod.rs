//! Whole controllers in this process: Raft on disk, workflows, and the API on real ports.

#[path = "../group/address.rs"]
pub(crate) mod address;
pub(crate) mod agent;

use std::collections::BTreeMap;
use std::future::Future;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use drover_controller::api::{self, Service, ServiceOptions};
use drover_controller::driver;
use drover_controller::raft::{self, Claim, Limits, RunningMember, StartOptions};
use drover_controller::session::Hub;
use drover_controller::store::Store;
use drover_controller::workflows::Settings;
use drover_proto::v1::domain_service_client::DomainServiceClient;
use drover_proto::v1::node_service_client::NodeServiceClient;
use drover_proto::v1::operation_service_client::OperationServiceClient;
use drover_proto::v1::{
    Boot, CreateDomainRequest, Domain, DomainSpec, GetDomainRequest, Operation,
    WaitOperationRequest,
};
use tokio::task::JoinHandle;
use tokio::time::timeout;
use tonic::transport::server::TcpIncoming;
use tonic::transport::{Channel, Endpoint, Server};
use tonic::{Code, Status};

pub(crate) const CLUSTER: &str = "test";
/// A generous timeout, for busy machines.
pub(crate) const PATIENCE: Duration = Duration::from_secs(60);

pub(crate) async fn within<T>(what: &str, future: impl Future<Output = T>) -> T {
    match timeout(PATIENCE, future).await {
        Ok(done) => done,
        Err(_) => panic!("{what} takes too long"),
    }
}

/// A member that runs.
struct Member {
    running: RunningMember,
    service: Service,
    tasks: Vec<JoinHandle<()>>,
    web: SocketAddr,
}

/// How controllers run.
#[derive(Clone)]
pub(crate) struct Setup {
    /// Creates a member's hub, which has its clocks.
    pub(crate) hub: Arc<dyn Fn() -> Arc<Hub> + Send + Sync>,
    pub(crate) settings: Settings,
    /// If false, the test runs each round of the backup schedules itself.
    pub(crate) serves_backups: bool,
}

impl Default for Setup {
    fn default() -> Self {
        let settings = Settings { lease_ms: 3_000, report_interval_ms: 200, ..Settings::default() };
        Self { hub: Arc::new(Hub::new), settings, serves_backups: true }
    }
}

/// Controllers, each with its own disk and port.
pub(crate) struct Controllers {
    addresses: BTreeMap<u64, SocketAddr>,
    dirs: BTreeMap<u64, tempfile::TempDir>,
    members: BTreeMap<u64, Member>,
    setup: Setup,
}

impl Controllers {
    /// Starts `count` controllers and waits for a leader.
    pub(crate) async fn start(count: u64) -> Self {
        Self::with_wall_clock(count, SystemTime::now).await
    }

    /// Like `start`, with a custom wall clock.
    pub(crate) async fn with_wall_clock(count: u64, wall_clock: fn() -> SystemTime) -> Self {
        let hub = Arc::new(move || {
            let started = Instant::now();
            Hub::with_clocks(move || (wall_clock(), started.elapsed()))
        });
        let dirs = (0..count).map(|_| tempfile::tempdir().unwrap()).collect();
        Self::open_with(dirs, Setup { hub, ..Setup::default() }).await
    }

    /// Starts one on each data directory and waits for a leader.
    pub(crate) async fn open(dirs: Vec<tempfile::TempDir>) -> Self {
        Self::open_with(dirs, Setup::default()).await
    }

    pub(crate) async fn open_with(dirs: Vec<tempfile::TempDir>, setup: Setup) -> Self {
        let count = dirs.len() as u64;
        let addresses = (1..=count).map(|id| (id, address::reserve())).collect();
        let dirs = (1..).zip(dirs).collect();
        let mut controllers = Self { addresses, dirs, members: BTreeMap::new(), setup };
        for id in 1..=count {
            controllers.start_member(id);
        }
        controllers.leader().await;
        controllers
    }

    fn start_member(&mut self, id: u64) {
        let members = self.addresses.iter().map(|(id, at)| (*id, at.to_string())).collect();
        let claim = Claim { cluster_id: CLUSTER.into(), member: id, members, join: false };
        let data_dir = self.dirs[&id].path().to_owned();
        let incoming = TcpIncoming::bind(self.addresses[&id]).unwrap().with_nodelay(Some(true));
        let options = StartOptions { claim, data_dir, limits: Limits::default() };
        let running = raft::start(options).unwrap();
        let (hub, settings) = ((self.setup.hub)(), self.setup.settings);
        let workflows = driver::run(running.store.clone(), hub.clone(), settings);
        let options = ServiceOptions { cluster_id: CLUSTER.into(), member: id, settings };
        let service = Service::new(running.store.clone(), hub, options);
        let routes = api::routes(&service).add_service(running.server.clone());
        let server = Server::builder().add_routes(routes).serve_with_incoming(incoming);
        let serving = tokio::spawn(async move { drop(server.await) });
        let (socket, web) = (tokio::net::TcpSocket::new_v4().unwrap(), address::reserve());
        socket.bind(web).unwrap();
        let web_port = drover_controller::web::serve(
            socket.listen(128).unwrap(),
            None,
            api::routes(&service),
            drover_controller::web::Options { hetzner_api: true },
        );
        let mut tasks = vec![
            tokio::spawn(workflows),
            serving,
            tokio::spawn(web_port),
            tokio::spawn(service.clone().serve_catalog()),
            tokio::spawn(service.clone().serve_captures()),
            tokio::spawn(service.clone().serve_billing()),
        ];
        if self.setup.serves_backups {
            tasks.push(tokio::spawn(service.clone().serve_backups()));
        }
        self.members.insert(id, Member { running, service, tasks, web });
    }

    /// Stops a member abruptly.
    pub(crate) async fn kill(&mut self, id: u64) {
        let member = self.members.remove(&id).unwrap();
        for task in member.tasks {
            task.abort();
            // Its port is free once it has ended.
            drop(task.await);
        }
        member.running.abandon().await;
    }

    /// Kills the leader, and starts it again when another member leads.
    pub(crate) async fn replace_leader(&mut self) {
        let id = self.leader().await;
        self.kill(id).await;
        self.leader().await;
        self.restart(id);
    }

    /// Starts a member that was killed.
    pub(crate) fn restart(&mut self, id: u64) {
        // Connections of this process may still hold its database open, so it gets a copy.
        let copy = tempfile::tempdir().unwrap();
        let copied = std::process::Command::new("cp")
            .arg("-aT")
            .args([self.data_dir(id), copy.path()])
            .status();
        assert!(copied.unwrap().success());
        self.dirs.insert(id, copy);
        self.start_member(id);
    }

    pub(crate) fn web_address(&self, id: u64) -> String {
        self.members[&id].web.to_string()
    }

    pub(crate) fn data_dir(&self, id: u64) -> &Path {
        self.dirs[&id].path()
    }

    /// The current leader.
    pub(crate) async fn leader(&self) -> u64 {
        let mut waiting = tokio::task::JoinSet::new();
        for (id, member) in &self.members {
            let (id, mut leadership) = (*id, member.running.store.leadership());
            waiting.spawn(async move {
                leadership.wait_for(|now| now.is_leader).await.map(|_| id).ok()
            });
        }
        let first = within("an election", waiting.join_next()).await;
        first.unwrap().unwrap().expect("the store is open")
    }

    pub(crate) fn store(&self, id: u64) -> &Store {
        &self.members[&id].running.store
    }

    pub(crate) fn service(&self, id: u64) -> &Service {
        &self.members[&id].service
    }

    pub(crate) fn addresses(&self) -> Vec<String> {
        self.addresses.values().map(SocketAddr::to_string).collect()
    }

    /// A client of one member.
    pub(crate) fn client(&self, id: u64) -> Client {
        let address = format!("http://{}", self.addresses[&id]);
        Client { channel: Endpoint::from_shared(address).unwrap().connect_lazy() }
    }
}

/// Calls one member.
#[derive(Clone)]
pub(crate) struct Client {
    channel: Channel,
}

impl Client {
    pub(crate) fn channel(&self) -> Channel {
        self.channel.clone()
    }

    pub(crate) fn domains(&self) -> DomainServiceClient<Channel> {
        DomainServiceClient::new(self.channel())
    }

    pub(crate) fn nodes(&self) -> NodeServiceClient<Channel> {
        NodeServiceClient::new(self.channel())
    }

    pub(crate) fn operations(&self) -> OperationServiceClient<Channel> {
        OperationServiceClient::new(self.channel())
    }

    /// Waits for an operation's end, across changes of leader.
    pub(crate) async fn wait(&self, name: &str) -> Operation {
        within("the operation", async {
            loop {
                let request = WaitOperationRequest { name: name.into(), timeout: None };
                match self.operations().wait_operation(request).await {
                    Ok(done) => return done.into_inner(),
                    Err(status) if is_moving(&status) => tokio::task::yield_now().await,
                    Err(status) => panic!("waiting for {name}: {status}"),
                }
            }
        })
        .await
    }

    pub(crate) async fn domain(&self, id: &str) -> Domain {
        let request = GetDomainRequest { name: format!("domains/{id}") };
        self.domains().get_domain(request).await.unwrap().into_inner()
    }

    /// Creates a small domain on a node, and waits until it runs.
    pub(crate) async fn run_domain(&self, id: &str, node: &str) -> Operation {
        let operation = self.domains().create_domain(create(id, node)).await.unwrap();
        self.wait(&operation.into_inner().name).await
    }
}

/// Whether the error may be caused by a leader change.
pub(crate) fn is_moving(status: &Status) -> bool {
    matches!(status.code(), Code::Unavailable | Code::Unknown | Code::Cancelled)
}

pub(crate) fn create(id: &str, node: &str) -> CreateDomainRequest {
    let node = if node.is_empty() { String::new() } else { format!("nodes/{node}") };
    let spec = DomainSpec {
        vcpus: 1,
        memory_bytes: 256 << 20,
        boot: Some(Boot { kernel: "/boot/vmlinuz".into(), ..Boot::default() }),
        ..DomainSpec::default()
    };
    let domain = Domain { name: format!("domains/{id}"), spec: Some(spec), ..Domain::default() };
    CreateDomainRequest { domain: Some(domain), node, ..CreateDomainRequest::default() }
}
