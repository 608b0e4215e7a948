//! Runs controllers as real processes, which tests can kill.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::Duration;

use drover_identity::Trust;
use drover_proto::agent::v1::session_service_client::SessionServiceClient;
use drover_proto::agent::v1::{AgentMessage, Hello, agent_message};
use drover_proto::v1::cluster_service_client::ClusterServiceClient;
use drover_proto::v1::node_service_client::NodeServiceClient;
use drover_proto::v1::{ClusterStatus, GetStatusRequest, ListNodesRequest, Member, NodeCapacity};
use tokio::time::{sleep, timeout};
use tonic::service::interceptor::InterceptedService;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Request, Status};

/// The timeout per attempt, since a member may be hung or down.
const TRY_TIME: Duration = Duration::from_secs(5);
/// The retry interval.
pub(crate) const TRY_INTERVAL: Duration = Duration::from_millis(50);

/// An administrator's token, which each member is started with.
pub(crate) const ADMIN_TOKEN: &str = "drover_0123456789abcdef0123456789abcdef";

/// Puts the token into each call.
#[derive(Clone)]
pub(crate) struct AdminToken;

impl tonic::service::Interceptor for AdminToken {
    fn call(&mut self, mut request: Request<()>) -> Result<Request<()>, Status> {
        let value = format!("Bearer {ADMIN_TOKEN}").parse().unwrap();
        request.metadata_mut().insert("authorization", value);
        Ok(request)
    }
}

/// An administrator's channel to a member.
pub(crate) type Rpc = InterceptedService<Channel, AdminToken>;

pub(crate) struct Processes {
    dir: tempfile::TempDir,
    addresses: Vec<String>,
    /// The number of founding members; the others join later.
    first: usize,
    running: Vec<Option<Child>>,
    /// If set, calls use TLS and verify controllers against this root CA.
    pub(crate) trust: Option<Trust>,
}

impl Drop for Processes {
    fn drop(&mut self) {
        for child in self.running.iter_mut().flatten() {
            let _ = child.kill();
            let _ = child.wait();
        }
        if std::thread::panicking() {
            for id in 1..=self.addresses.len() {
                let log = std::fs::read_to_string(self.dir.path().join(format!("{id}.log")));
                println!("member {id}:\n{}", log.unwrap_or_default());
            }
        }
    }
}

impl Processes {
    pub(crate) fn new(count: usize) -> Self {
        Self::with_more(count, 0)
    }

    /// Reserves addresses for `first` founding members and `more` that join later.
    pub(crate) fn with_more(first: usize, more: usize) -> Self {
        let count = first + more;
        let addresses = (0..count).map(|_| super::address::reserve().to_string()).collect();
        let running = (0..count).map(|_| None).collect();
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join("admin-token"), ADMIN_TOKEN).unwrap();
        Self { dir, addresses, first, running, trust: None }
    }

    /// The command of member `id` (from 1), with its own port and directory.
    pub(crate) fn command(&self, id: usize) -> Command {
        let data_dir = self.dir.path().join(id.to_string());
        self.command_as(id, &data_dir, &self.addresses[id - 1], "process-test")
    }

    pub(crate) fn command_as(
        &self,
        id: usize,
        data_dir: &Path,
        listen: &str,
        cluster_id: &str,
    ) -> Command {
        let mut command = Command::new(env!("CARGO_BIN_EXE_drover-controller"));
        command
            .args(["--id", &id.to_string(), "--listen", listen, "--cluster-id", cluster_id])
            .arg("--data-dir")
            .arg(data_dir)
            // Not as a flag: an earlier release does not know it.
            .env("DROVER_ADMIN_TOKEN_FILE", self.dir.path().join("admin-token"))
            .env_remove("OTEL_EXPORTER_OTLP_ENDPOINT");
        let named =
            (1..).zip(&self.addresses).filter(|(named, _)| *named <= self.first || *named == id);
        for (id, address) in named {
            command.args(["--member", &format!("{id}={address}")]);
        }
        command
    }

    pub(crate) fn start(&mut self, id: usize) {
        self.start_with(id, &[]);
    }

    /// Starts a member with additional flags.
    pub(crate) fn start_with(&mut self, id: usize, flags: &[&str]) {
        let mut command = self.command(id);
        command.args(flags);
        self.spawn(id, command);
    }

    /// Starts a member with additional peers in its flags.
    pub(crate) fn start_naming(&mut self, id: usize, others: &[usize]) {
        let mut command = self.command(id);
        for other in others {
            command.args(["--member", &format!("{other}={}", self.address(*other))]);
        }
        self.spawn(id, command);
    }

    /// Starts a member from another controller binary.
    pub(crate) fn start_program(&mut self, id: usize, program: &Path) {
        let mut command = Command::new(program);
        command.args(self.command(id).get_args()).env_remove("OTEL_EXPORTER_OTLP_ENDPOINT");
        command.env("DROVER_ADMIN_TOKEN_FILE", self.dir.path().join("admin-token"));
        self.spawn(id, command);
    }

    pub(crate) fn spawn(&mut self, id: usize, mut command: Command) {
        let log = File::options()
            .create(true)
            .append(true)
            .open(self.dir.path().join(format!("{id}.log")))
            .unwrap();
        let child = command.stdin(Stdio::null()).stderr(log).spawn().unwrap();
        self.running[id - 1] = Some(child);
    }

    /// The directory of a member's data.
    pub(crate) fn data_dir(&self, id: usize) -> PathBuf {
        self.dir.path().join(id.to_string())
    }

    pub(crate) fn address(&self, id: usize) -> &str {
        &self.addresses[id - 1]
    }

    /// Waits for a member to exit. Returns its exit status and last output line.
    pub(crate) async fn has_ended(&mut self, id: usize) -> (Option<i32>, String) {
        let child = self.running[id - 1].as_mut().unwrap();
        let code = super::within(async {
            loop {
                if let Some(status) = child.try_wait().unwrap() {
                    return status.code();
                }
                sleep(TRY_INTERVAL).await;
            }
        })
        .await;
        self.running[id - 1] = None;
        let log = std::fs::read_to_string(self.dir.path().join(format!("{id}.log"))).unwrap();
        (code, log.lines().last().unwrap_or_default().to_owned())
    }

    /// Waits until the status of member `id`, as reported by `asked`, satisfies the predicate.
    pub(crate) async fn shows(&self, asked: usize, id: u64, so: impl Fn(Option<&Member>) -> bool) {
        super::within(async {
            loop {
                if let Ok(Ok(status)) = timeout(TRY_TIME, self.status(asked)).await
                    && so(status.members.iter().find(|member| member.id == id))
                {
                    return;
                }
                sleep(TRY_INTERVAL).await;
            }
        })
        .await;
    }

    pub(crate) fn cluster(&self, id: usize) -> ClusterServiceClient<Rpc> {
        ClusterServiceClient::new(self.channel(id))
    }

    /// SIGKILL.
    pub(crate) fn kill(&mut self, id: usize) {
        let mut child = self.running[id - 1].take().unwrap();
        child.kill().unwrap();
        child.wait().unwrap();
    }

    /// `STOP` or `CONT`.
    pub(crate) fn signal(&self, id: usize, name: &str) {
        let pid = self.running[id - 1].as_ref().unwrap().id().to_string();
        assert!(Command::new("kill").args([&format!("-{name}"), &pid]).status().unwrap().success());
    }

    /// Sends SIGTERM and returns the exit status.
    pub(crate) async fn terminate(&mut self, id: usize) -> ExitStatus {
        let mut child = self.running[id - 1].take().unwrap();
        let pid = child.id().to_string();
        assert!(Command::new("kill").args(["-TERM", &pid]).status().unwrap().success());
        let ended = tokio::task::spawn_blocking(move || child.wait().unwrap());
        super::within(ended).await.unwrap()
    }

    /// Runs a command until it exits. Returns its exit status and last line on stderr.
    pub(crate) async fn ends(mut command: Command) -> (Option<i32>, String) {
        let mut child = command.stdin(Stdio::null()).stderr(Stdio::piped()).spawn().unwrap();
        let ended = tokio::task::spawn_blocking(move || {
            let mut text = String::new();
            std::io::Read::read_to_string(child.stderr.as_mut().unwrap(), &mut text).unwrap();
            (child.wait().unwrap().code(), text)
        });
        let (code, text) = super::within(ended).await.unwrap();
        (code, text.lines().last().unwrap_or_default().to_owned())
    }

    pub(crate) fn channel(&self, id: usize) -> Rpc {
        InterceptedService::new(self.connect(id), AdminToken)
    }

    fn connect(&self, id: usize) -> Channel {
        let endpoint = Endpoint::from_shared(format!("http://{}", self.addresses[id - 1])).unwrap();
        drover_identity::channel(&endpoint, self.trust.as_ref())
    }

    pub(crate) async fn status(&self, id: usize) -> Result<ClusterStatus, Status> {
        let mut client = ClusterServiceClient::new(self.channel(id));
        Ok(client.get_status(GetStatusRequest {}).await?.into_inner())
    }

    /// Waits until some member names a running leader. A member refreshes its status once per tick,
    /// so this can be the previous leader just after a transfer.
    pub(crate) async fn leader(&self) -> usize {
        super::within(async {
            loop {
                for id in (1..).zip(&self.running).filter(|(_, r)| r.is_some()).map(|(id, _)| id) {
                    if let Ok(Ok(status)) = timeout(TRY_TIME, self.status(id)).await
                        && status.leader_id != 0
                        && self.running[usize::try_from(status.leader_id).unwrap() - 1].is_some()
                    {
                        return usize::try_from(status.leader_id).unwrap();
                    }
                }
                sleep(TRY_INTERVAL).await;
            }
        })
        .await
    }

    /// Registers a node as its agent would, and waits for the acknowledgement.
    pub(crate) async fn register(&self, node: &str) {
        super::within(async {
            for id in (1..=self.addresses.len()).cycle() {
                match timeout(TRY_TIME, self.try_register(id, node)).await {
                    Ok(Ok(())) => return,
                    // Not the leader, gone, or not up yet.
                    Ok(Err(status)) => assert_ne!(status.code(), Code::InvalidArgument, "{status}"),
                    Err(_) => {}
                }
                sleep(TRY_INTERVAL).await;
            }
        })
        .await;
    }

    async fn try_register(&self, id: usize, node: &str) -> Result<(), Status> {
        let message = AgentMessage { message: Some(agent_message::Message::Hello(hello(node))) };
        let mut client = SessionServiceClient::new(self.channel(id));
        let mut answers = client.open_session(tokio_stream::once(message)).await?.into_inner();
        // Welcome means that the registration is committed.
        answers.message().await?.map(drop).ok_or_else(|| Status::unavailable("no welcome"))
    }

    /// The nodes as a member lists them.
    pub(crate) async fn nodes(&self, id: usize) -> Vec<String> {
        super::within(async {
            loop {
                let mut client = NodeServiceClient::new(self.channel(id));
                let request = ListNodesRequest { page_size: 1000, ..ListNodesRequest::default() };
                match timeout(TRY_TIME, client.list_nodes(request)).await {
                    Ok(Ok(answer)) => {
                        let nodes = answer.into_inner().nodes;
                        return nodes.into_iter().map(|node| node.name).collect();
                    }
                    Ok(Err(_)) | Err(_) => sleep(TRY_INTERVAL).await,
                }
            }
        })
        .await
    }
}

/// An agent's first message.
pub(crate) fn hello(node: &str) -> Hello {
    Hello {
        cluster_id: "process-test".into(),
        node: format!("nodes/{node}"),
        // Stable across retries, like the uid stored on a node.
        node_uid: format!(
            "00000000-0000-4000-8000-{:0>12}",
            node.replace(|c: char| !c.is_ascii_digit(), "")
        ),
        boot_id: "boot".into(),
        default_bridge: "br0".into(),
        address: "127.0.0.1:9".into(),
        capacity: Some(NodeCapacity {
            vcpus: 4,
            memory_bytes: 1 << 30,
            bios: false,
            uefi: false,
            xen: false,
            tpm: false,
        }),
        agent_version: "test".into(),
        kernel_version: "test".into(),
        cpu: None,
        can_recover: true,
        ..Hello::default()
    }
}
