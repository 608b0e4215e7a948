//! Heartbeats and leases while the rest of the agent is busy. Each test plays the controller.

use std::sync::mpsc::{SyncSender, sync_channel};

use drover_proto::agent::v1::{Heartbeat, Lease};
use drover_proto::v1::PoolState;
use drover_vmm_api::lease::{Deadline, LeaseFile};
use tokio::runtime::Runtime;

use super::*;
use agent_message::Message as Sent;
use controller_message::Message as Answer;

/// The controller's end of a session.
struct Stream {
    inbox: Streaming<AgentMessage>,
    answers: mpsc::Sender<Result<ControllerMessage, Status>>,
}

impl Stream {
    async fn next(&mut self) -> Option<Sent> {
        timeout(LONG, self.inbox.message()).await.unwrap().ok().flatten()?.message
    }

    async fn send(&self, answer: Answer) {
        self.answers.send(Ok(ControllerMessage { message: Some(answer) })).await.unwrap();
    }

    /// Skips heartbeats.
    async fn report(&mut self) -> Report {
        loop {
            if let Sent::Report(report) = self.next().await.unwrap() {
                return report;
            }
        }
    }
}

/// Hands each stream to the test.
struct Listener(mpsc::Sender<Stream>);

#[tonic::async_trait]
impl SessionService for Listener {
    type OpenSessionStream = Answers;

    async fn open_session(
        &self,
        request: Request<Streaming<AgentMessage>>,
    ) -> Result<Response<Answers>, Status> {
        let (answers, stream) = mpsc::channel(8);
        let _ = self.0.send(Stream { inbox: request.into_inner(), answers }).await;
        Ok(Response::new(ReceiverStream::new(stream)))
    }
}

/// An agent whose runtime has one worker.
struct Agent {
    runtime: Option<Runtime>,
    node: NodeHandle,
    streams: mpsc::Receiver<Stream>,
}

impl Agent {
    async fn start(dir: &tempfile::TempDir, pools: Vec<PoolFlag>) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let certificates = plain(dir, vec![listener.local_addr().unwrap().to_string()]);
        let (opened, streams) = mpsc::channel(8);
        let service = SessionServiceServer::new(Listener(opened));
        let server = tonic::transport::Server::builder().add_service(service);
        tokio::spawn(server.serve_with_incoming(TcpListenerStream::new(listener)));
        let runtime = Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
        let root = dir.path().to_owned();
        let node = runtime.spawn(async move { starting_node(&root, &pools).await }).await.unwrap();
        runtime.spawn(run(certificates, hello(), node.clone()));
        Self { runtime: Some(runtime), node, streams }
    }

    /// Accepts the next session.
    async fn welcome(&mut self, takes_heartbeats: bool, lease: Duration) -> Stream {
        let mut stream = timeout(LONG, self.streams.recv()).await.unwrap().unwrap();
        std::assert_matches!(stream.next().await, Some(Sent::Hello(_)));
        let welcome = Welcome {
            report_interval: Duration::from_millis(100).try_into().ok(),
            lease: lease.try_into().ok(),
            takes_changes: true,
            takes_heartbeats,
            ..welcome("c")
        };
        stream.send(Answer::Welcome(welcome)).await;
        stream
    }

    /// Blocks every task of the agent, including the node task, until the result is dropped.
    async fn block(&self) -> SyncSender<()> {
        let ((release, released), (blocked, is_blocked)) = (sync_channel(0), oneshot::channel());
        self.runtime.as_ref().unwrap().spawn(async move {
            blocked.send(()).unwrap();
            released.recv().unwrap_err();
        });
        is_blocked.await.unwrap();
        release
    }
}

impl Drop for Agent {
    fn drop(&mut self) {
        self.runtime.take().unwrap().shutdown_background();
    }
}

#[tokio::test]
async fn leases_are_renewed_while_the_node_task_and_its_runtime_are_blocked() {
    for takes_heartbeats in [true, false] {
        let dir = tempfile::tempdir().unwrap();
        let mut agent = Agent::start(&dir, vec![]).await;
        agent.node.started().await;
        let mut stream = agent.welcome(takes_heartbeats, LONG).await;
        stream.report().await;
        let blocked = agent.block().await;
        let (leases, path) = (agent.node.leases.clone(), dir.path().join("lease"));
        leases.attach(UID, 1, LeaseFile::create(&path, Deadline::PASSED).unwrap());
        leases.set_epoch(UID, 1);
        // More desired states than any queue holds.
        for sequence in 1..=50 {
            let leased = Assignment { lease_generation: 7, ..assignment(1, PowerState::Stopped) };
            let part = DesiredPart { key: UID.into(), domains: vec![leased], ..Default::default() };
            let desired = Desired { term: 1, sequence, parts: vec![part], ..Desired::default() };
            stream.send(Answer::Desired(desired)).await;
        }
        let (mut deadlines, limit) = (BTreeSet::new(), Instant::now() + LONG);
        while deadlines.len() < 4 {
            assert!(Instant::now() < limit, "the lease is not renewed");
            let (report_sequence, wants_lease) = match stream.next().await.unwrap() {
                Sent::Heartbeat(beat) if takes_heartbeats => (beat.sequence, beat.wants_lease),
                Sent::Report(report) => {
                    assert!(report.only_changes && report.same_images && report.gone.is_empty());
                    assert_eq!(report.desired_sequence, 0, "nothing has been applied");
                    (report.sequence, report.wants_lease)
                }
                other => panic!("{other:?}"),
            };
            if wants_lease {
                let duration = LONG.try_into().ok();
                stream.send(Answer::Lease(Lease { report_sequence, duration })).await;
            }
            deadlines.insert(leases.status(UID).unwrap().deadline);
        }
        let error = agent.node.stalled(Duration::from_millis(50)).await;
        assert!(error.to_string().contains("no progress"), "{error}");

        drop(blocked);
        while stream.report().await.desired_sequence != 50 {
            assert!(Instant::now() < limit, "the backlog is not applied");
        }
    }
}

/// A shared pool whose identity is a FIFO, so that opening the pool hangs.
fn hanging_pool(dir: &tempfile::TempDir) -> (Vec<PoolFlag>, PathBuf) {
    let identity = dir.path().join("pool/drover-pool");
    std::fs::create_dir(dir.path().join("pool")).unwrap();
    rustix::fs::mkfifoat(rustix::fs::CWD, &identity, rustix::fs::Mode::RWXU).unwrap();
    let flag = format!("nfs=shared:{}", dir.path().join("pool").display());
    (vec![flag.parse().unwrap()], identity)
}

/// Replaces the FIFO with a file, and then unblocks any reader of the FIFO.
fn recover_pool(identity: &Path) {
    let fifo = identity.with_file_name("fifo");
    let mut writer = std::fs::File::options().write(true).open(identity).unwrap();
    std::fs::write(&fifo, UID).unwrap();
    std::fs::rename(fifo, identity).unwrap();
    std::io::Write::write_all(&mut writer, UID.as_bytes()).unwrap();
}

#[tokio::test]
async fn the_session_begins_while_a_pool_hangs_and_reports_nothing_unknown() {
    let dir = tempfile::tempdir().unwrap();
    let (pools, identity) = hanging_pool(&dir);
    let mut agent = Agent::start(&dir, pools).await;
    let mut stream = agent.welcome(true, LONG).await;
    for sequence in 1..=3 {
        let heartbeat = Sent::Heartbeat(Heartbeat { sequence, wants_lease: false });
        assert_eq!(stream.next().await, Some(heartbeat));
    }
    recover_pool(&identity);
    let report = stream.report().await;
    assert!(!report.only_changes);
    assert_eq!(report.pools[0].shared_uid, UID);
    assert_ne!(report.pools[0].state(), PoolState::Unspecified);
}

#[tokio::test]
async fn an_older_controller_gets_new_sessions_instead_of_a_partial_report() {
    let dir = tempfile::tempdir().unwrap();
    let (pools, identity) = hanging_pool(&dir);
    let mut agent = Agent::start(&dir, pools).await;
    let mut first = agent.welcome(false, Duration::from_secs(1)).await;
    assert_eq!(first.next().await, None);
    recover_pool(&identity);
    agent.node.started().await;
    let report = agent.welcome(false, LONG).await.report().await;
    assert_eq!((report.only_changes, report.pools[0].shared_uid.as_str()), (false, UID));
}
