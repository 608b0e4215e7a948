//! The session against scripted controllers on loopback.

mod liveness;

use super::*;

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use drover_proto::agent::v1::session_service_server::{SessionService, SessionServiceServer};
use drover_proto::agent::v1::{
    Assignment, Desired, DesiredPart, ObservedState, Owner, Report, assignment,
};
use drover_proto::v1::{DomainSpec, PowerState};
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio_stream::wrappers::TcpListenerStream;
use tonic::{Request, Response};

use crate::cluster::membership::StateRejection;
use crate::domain::NodeContext;
use crate::node;
use crate::state::identity::StateDir;
use crate::state::records::AgentDirs;
use crate::storage::PoolFlag;

const UID: &str = "4d8e0f0e-6c6f-4d3b-8f1e-0c6f7a9b2d11";
const LONG: Duration = Duration::from_secs(30);

/// What a scripted controller does with each stream.
#[derive(Debug, Clone)]
enum Script {
    /// Acts as a follower and redirects to this address.
    Follow(Option<SocketAddr>),
    /// Rejects the cluster id.
    WrongCluster,
    /// Acts as the leader: sends Welcome, then each new desired state. `None` closes the stream.
    Lead { term: u64, desired: watch::Receiver<Option<Desired>> },
}

#[derive(Debug)]
struct Controller {
    script: Script,
    streams: Arc<AtomicU32>,
    said: mpsc::Sender<agent_message::Message>,
}

type Answers = ReceiverStream<Result<ControllerMessage, Status>>;

#[tonic::async_trait]
impl SessionService for Controller {
    type OpenSessionStream = Answers;

    async fn open_session(
        &self,
        request: Request<Streaming<AgentMessage>>,
    ) -> Result<Response<Answers>, Status> {
        self.streams.fetch_add(1, Ordering::SeqCst);
        let (term, mut desired) = match &self.script {
            Script::Follow(leader) => {
                let mut status = Status::unavailable("not the leader");
                if let Some(leader) = leader {
                    let value = leader.to_string().parse().unwrap();
                    status.metadata_mut().insert(LEADER_METADATA, value);
                }
                return Err(status);
            }
            Script::WrongCluster => {
                use tonic_types::StatusExt;
                let info = tonic_types::ErrorDetails::with_error_info(
                    Reason::ClusterIdMismatch,
                    "drover",
                    std::collections::HashMap::new(),
                );
                let text = "cluster_id: \"c1\"; this is c2";
                return Err(Status::with_error_details(Code::FailedPrecondition, text, info));
            }
            Script::Lead { term, desired } => (*term, desired.clone()),
        };
        let mut inbox = request.into_inner();
        let said = self.said.clone();
        tokio::spawn(async move {
            while let Ok(Some(message)) = inbox.message().await {
                if said.send(message.message.unwrap()).await.is_err() {
                    return;
                }
            }
        });
        let (answers, stream) = mpsc::channel(8);
        tokio::spawn(async move {
            let welcome = Welcome {
                leader_id: 1,
                term,
                report_interval: Some(prost_types::Duration { seconds: 0, nanos: 100_000_000 }),
                ..Welcome::default()
            };
            let say = |message| Ok(ControllerMessage { message: Some(message) });
            let _ = answers.send(say(controller_message::Message::Welcome(welcome))).await;
            loop {
                let now = desired.borrow_and_update().clone();
                let Some(now) = now else { return };
                let _ = answers.send(say(controller_message::Message::Desired(now))).await;
                if desired.changed().await.is_err() {
                    return;
                }
            }
        });
        Ok(Response::new(ReceiverStream::new(stream)))
    }
}

fn plain(dir: &tempfile::TempDir, controllers: Vec<String>) -> Certificates {
    let mut certificates = Certificates::none();
    certificates.controllers =
        crate::cluster::controllers::Controllers::open(dir.path(), controllers);
    certificates
}

struct Served {
    address: SocketAddr,
    streams: Arc<AtomicU32>,
    said: mpsc::Receiver<agent_message::Message>,
}

async fn serve_on(listener: TcpListener, script: Script) -> Served {
    let address = listener.local_addr().unwrap();
    let (sender, said) = mpsc::channel(1024);
    let streams = Arc::new(AtomicU32::new(0));
    let controller = Controller { script, streams: streams.clone(), said: sender };
    tokio::spawn(
        tonic::transport::Server::builder()
            .add_service(SessionServiceServer::new(controller))
            .serve_with_incoming(TcpListenerStream::new(listener)),
    );
    Served { address, streams, said }
}

async fn served(script: Script) -> Served {
    serve_on(TcpListener::bind("127.0.0.1:0").await.unwrap(), script).await
}

/// A minimal node for session tests, without a bridge or VMM.
async fn a_node(dir: &tempfile::TempDir) -> NodeHandle {
    let node = starting_node(dir.path(), &[]).await;
    node.started().await;
    node
}

async fn starting_node(dir: &Path, pools: &[PoolFlag]) -> NodeHandle {
    let dirs = AgentDirs { state: dir.join("state"), run: dir.join("run") };
    let home = StateDir::open(&dirs.state, "host1", "c1").unwrap();
    let changed = watch::Sender::new(0);
    let quiescer = crate::domain::quiesce::Quiescer::new(dirs.clone());
    let (own_quiescer, dialer) = (quiescer.clone(), Certificates::none().dialer);
    let started = crate::storage::start_with(
        pools,
        "host1",
        &dirs.state,
        own_quiescer,
        changed.clone(),
        dialer,
    );
    let (storage, _) = started.unwrap();
    let context = NodeContext {
        firmware: Default::default(),
        data_path: Default::default(),
        leases: Default::default(),
        numa: Default::default(),
        upgrades: Default::default(),
        taps: Default::default(),
        meter: crate::meter::Meter::open(dir, 0),
        histories: crate::history::Histories::new(dir),
        storage,
        node: "host1".into(),
        quiescer,
        dirs,
        vmm: "/nonexistent/drover-vmm".into(),
        bridge: "br0".into(),
        migration_listen: "127.0.0.1:0".into(),
        migration_encryption: true,
        smt: Default::default(),
        boot_id: crate::host::process::boot_id().unwrap(),
        starts: crate::domain::StartQueue::new(std::time::Duration::ZERO),
        clock: Instant::now(),
        changed,
    };
    node::start_with(Arc::new(context), home, None).await.unwrap()
}

fn hello() -> Hello {
    Hello { cluster_id: "c1".into(), node: "nodes/host1".into(), ..Hello::default() }
}

fn assignment(epoch: u64, power: PowerState) -> Assignment {
    let owner = Owner { power: power.into(), ..Owner::default() };
    Assignment {
        uid: UID.into(),
        name: "domains/web".into(),
        epoch,
        spec: Some(DomainSpec { vcpus: 1, memory_bytes: 64 << 20, ..DomainSpec::default() }),
        role: Some(assignment::Role::Owner(owner)),
        ..Assignment::default()
    }
}

fn desired(term: u64, sequence: u64, domains: Vec<Assignment>) -> Option<Desired> {
    Some(Desired { term, sequence, domains, ..Desired::default() })
}

/// Waits for the first report that satisfies `fits`.
async fn report_with(served: &mut Served, fits: impl Fn(&Report) -> bool) -> Report {
    let wait = async {
        loop {
            match served.said.recv().await.unwrap() {
                agent_message::Message::Report(report) if fits(&report) => return report,
                _ => {}
            }
        }
    };
    timeout(LONG, wait).await.expect("no such report")
}

/// After a redirect to the leader, the agent sends Hello, reports immediately and periodically,
/// applies the desired state, and reports the result, including why a domain cannot start.
#[tokio::test]
async fn the_leader_is_found_through_a_follower() {
    let dir = tempfile::tempdir().unwrap();
    let (level, levels) = watch::channel(desired(3, 1, vec![]));
    let mut leader = served(Script::Lead { term: 3, desired: levels }).await;
    let follower = served(Script::Follow(Some(leader.address))).await;
    let nobody = served(Script::Follow(None)).await;
    let list = vec![nobody.address.to_string(), follower.address.to_string()];
    let session = tokio::spawn(run(plain(&dir, list), hello(), a_node(&dir).await));

    let first = timeout(LONG, leader.said.recv()).await.unwrap().unwrap();
    std::assert_matches!(first, agent_message::Message::Hello(h) if h.node == "nodes/host1");
    let report = report_with(&mut leader, |_| true).await;
    assert_eq!(report.sequence, 1);
    let report = report_with(&mut leader, |report| report.desired_sequence == 1).await;
    assert!(report.domains.is_empty() && report.usage.is_some());

    level.send_replace(desired(3, 2, vec![assignment(5, PowerState::Running)]));
    let failed = |report: &Report| {
        report.domains.iter().any(|domain| domain.state() == ObservedState::Failed)
    };
    let report = report_with(&mut leader, failed).await;
    assert_eq!(report.desired_sequence, 2);
    let domain = &report.domains[0];
    assert_eq!((domain.uid.as_str(), domain.epoch), (UID, 5));
    assert!(domain.state_reason.starts_with("boot.kernel:"), "{}", domain.state_reason);

    // A stale epoch is rejected even from the leader. The domain is still reported, with the
    // reason.
    level.send_replace(desired(3, 3, vec![assignment(4, PowerState::Running)]));
    let report = report_with(&mut leader, |r| {
        r.domains.iter().any(|d| d.state_reason.contains("rejected stale epoch 4"))
    })
    .await;
    assert_eq!(report.domains[0].epoch, 5);

    level.send_replace(desired(3, 4, vec![]));
    report_with(&mut leader, |r| r.desired_sequence == 4 && r.domains.is_empty()).await;
    assert!(follower.streams.load(Ordering::SeqCst) >= 1);
    session.abort();
}

/// The agent reconnects when a session ends, and rejects a controller with a stale term.
#[tokio::test]
async fn the_agent_reconnects_and_rejects_a_stale_leader() {
    let dir = tempfile::tempdir().unwrap();
    let (first_level, levels) =
        watch::channel(desired(7, 1, vec![assignment(1, PowerState::Stopped)]));
    let mut first = served(Script::Lead { term: 7, desired: levels }).await;
    let (_keep, levels) = watch::channel(desired(6, 1, vec![]));
    let mut stale = served(Script::Lead { term: 6, desired: levels }).await;
    let list = vec![first.address.to_string(), stale.address.to_string()];
    let session = tokio::spawn(run(plain(&dir, list), hello(), a_node(&dir).await));
    let stopped = |report: &Report| {
        report.domains.iter().any(|domain| domain.state() == ObservedState::Stopped)
    };
    report_with(&mut first, stopped).await;

    // The first session ends. The agent rejects the stale controller's empty desired state and
    // returns to the first controller with its domain intact.
    first_level.send_replace(None);
    let opened = || stale.streams.load(Ordering::SeqCst);
    timeout(LONG, async {
        while opened() == 0 {
            tokio::task::yield_now().await;
        }
    })
    .await
    .unwrap();
    first_level.send_replace(desired(7, 9, vec![assignment(1, PowerState::Stopped)]));
    let report = report_with(&mut first, |report| report.desired_sequence == 9).await;
    assert_eq!(report.domains.len(), 1, "the stale Desired removed nothing");
    while let Ok(message) = stale.said.try_recv() {
        let agent_message::Message::Report(report) = message else { continue };
        assert_eq!((report.desired_sequence, report.domains.len()), (0, 1));
    }
    session.abort();
}

#[tokio::test]
async fn a_wrong_cluster_ends_the_agent_with_one_clear_error() {
    let dir = tempfile::tempdir().unwrap();
    let wrong = served(Script::WrongCluster).await;
    let list = vec![wrong.address.to_string()];
    let error = timeout(LONG, run(plain(&dir, list), hello(), a_node(&dir).await)).await.unwrap();
    assert_eq!(error.exit_code(), 4);
    let text = error.to_string();
    assert!(text.starts_with("--cluster-id c1") && text.contains("this is c2"), "{text}");
}

/// The agent retries until a controller becomes reachable.
#[tokio::test]
async fn a_controller_that_comes_later_is_found() {
    let dir = tempfile::tempdir().unwrap();
    // Bound, so that no other test gets the port; it refuses connections until it listens.
    let socket = tokio::net::TcpSocket::new_v4().unwrap();
    socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
    let address = socket.local_addr().unwrap();
    let session =
        tokio::spawn(run(plain(&dir, vec![address.to_string()]), hello(), a_node(&dir).await));
    let (_keep, levels) = watch::channel(desired(1, 1, vec![]));
    let listener = socket.listen(8).unwrap();
    let mut leader = serve_on(listener, Script::Lead { term: 1, desired: levels }).await;
    report_with(&mut leader, |report| report.desired_sequence == 1).await;
    session.abort();
}

#[test]
fn backoff_grows_and_is_bounded() {
    for rounds in 0..100 {
        let pause = pause(rounds);
        assert!(pause >= PAUSE_MIN / 2 && pause <= PAUSE_MAX, "{rounds}: {pause:?}");
    }
    assert!(pause(50) >= PAUSE_MAX / 2);
}

fn welcome(cluster_uid: &str) -> Welcome {
    Welcome { term: 1, cluster_uid: cluster_uid.into(), ..Welcome::default() }
}

#[tokio::test]
async fn only_the_pinned_cluster_or_a_restored_one_is_obeyed() {
    let dir = tempfile::tempdir().unwrap();
    let pinned = crate::state::identity::ClusterMemory { uid: "first".into(), ..<_>::default() };
    StateDir::open(&dir.path().join("state"), "host1", "c1").unwrap().save(pinned).unwrap();
    let node = a_node(&dir).await;
    let other = node.welcome(Welcome { term: 99, ..welcome("empty") }).await;
    std::assert_matches!(other, Err(StateRejection::Cluster { .. }));
    // A controller of the previous release.
    node.welcome(welcome("")).await.unwrap();
    assert_eq!(node.membership.introduce(&hello()).cluster_uid, "first");
    node.welcome(Welcome { replaces_uid: true, ..welcome("restored") }).await.unwrap();
    assert_eq!(node.membership.introduce(&hello()).cluster_uid, "restored");
}

#[tokio::test]
async fn a_domain_that_a_new_session_omits_stays_until_it_is_released() {
    let dir = tempfile::tempdir().unwrap();
    let node = a_node(&dir).await;
    let mut changed = node.changed();
    let mut until = async |fits: fn(&node::NodeReport) -> bool| {
        while !fits(&node.report(false).await.unwrap()) {
            timeout(LONG, changed.changed()).await.unwrap().unwrap();
        }
    };
    let last = assignment(1, PowerState::Stopped);
    node.welcome(welcome("first")).await.unwrap();
    node.desire(desired(1, 1, vec![last.clone()]).unwrap()).await.unwrap();
    // A release of an assigned domain is outdated.
    node.release(vec![UID.into()]).await;
    until(|report| report.domains.iter().any(|domain| domain.epoch == 1)).await;

    node.welcome(welcome("first")).await.unwrap();
    for sequence in 1..=2 {
        node.desire(desired(1, sequence, vec![]).unwrap()).await.unwrap();
        let domain = node.report(false).await.unwrap().domains.remove(0);
        assert_eq!((domain.unassigned, domain.assignment.as_deref()), (true, Some(&last)));
    }
    node.release(vec![UID.into()]).await;
    until(|report| report.domains.is_empty()).await;
    assert!(!dir.path().join("state/told").join(UID).exists());
}

#[tokio::test]
async fn a_learned_controller_is_called_after_a_restart() {
    let dir = tempfile::tempdir().unwrap();
    let (_keep, levels) = watch::channel(desired(1, 1, vec![]));
    let mut added = served(Script::Lead { term: 1, desired: levels }).await;
    let reused = served(Script::WrongCluster).await;
    let list = vec![served(Script::Follow(None)).await.address.to_string()];
    let learned = vec![reused.address.to_string(), added.address.to_string()];
    plain(&dir, list.clone()).controllers.learn(learned).await;
    let session = tokio::spawn(run(plain(&dir, list), hello(), a_node(&dir).await));
    report_with(&mut added, |report| report.desired_sequence == 1).await;
    session.abort();
}
