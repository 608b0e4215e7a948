//! Rolled-back controllers, cloned and half-dead nodes, and partitions, with controllers as processes.

use drover_proto::agent::v1::agent_message::Message as Sent;
use drover_proto::agent::v1::controller_message::Message;
use drover_proto::agent::v1::session_service_client::SessionServiceClient;
use drover_proto::agent::v1::{AgentMessage, ControllerMessage, Hello, Report, SeenState, Welcome};
use drover_proto::v1::doctor_service_client::DoctorServiceClient;
use drover_proto::v1::{
    GetMachineReportRequest, GetNodeRequest, ListFindingsRequest, Node, NodeState,
};
use drover_proto::{NODE_METADATA, UNREACHABLE_LEADER_METADATA};
use drover_test_skip::damage::{read_all, write_all};
use group::process::hello;
use tokio::sync::mpsc;
use tonic::{Status, Streaming};

use super::*;

const QUICK: [&str; 4] = ["--node-lease", "3s", "--report-interval", "200ms"];

struct Session {
    welcome: Welcome,
    outbox: mpsc::Sender<AgentMessage>,
    inbox: Streaming<ControllerMessage>,
    acknowledged: u64,
}

impl Session {
    async fn open(processes: &Processes, id: usize, hello: Hello) -> Result<Self, Status> {
        Self::complain(processes, id, hello, "").await
    }

    async fn complain(
        processes: &Processes,
        id: usize,
        hello: Hello,
        leader: &str,
    ) -> Result<Self, Status> {
        let (outbox, messages) = mpsc::channel(4);
        let mut request =
            tonic::Request::new(tokio_stream::wrappers::ReceiverStream::new(messages));
        request.metadata_mut().insert(NODE_METADATA, hello.node.parse().unwrap());
        request.metadata_mut().insert(UNREACHABLE_LEADER_METADATA, leader.parse().unwrap());
        outbox.send(AgentMessage { message: Some(Sent::Hello(hello)) }).await.unwrap();
        let mut inbox = SessionServiceClient::new(processes.channel(id))
            .open_session(request)
            .await?
            .into_inner();
        match inbox.message().await?.unwrap().message {
            Some(Message::Welcome(welcome)) => Ok(Self { welcome, outbox, inbox, acknowledged: 0 }),
            other => panic!("{other:?}"),
        }
    }

    async fn retry(processes: &Processes, hello: &Hello) -> Self {
        within(async {
            loop {
                match Self::open(processes, 1, hello.clone()).await {
                    Ok(session) => return session,
                    Err(_) => sleep(TRY_INTERVAL).await,
                }
            }
        })
        .await
    }

    /// Receives the next desired state.
    async fn desired(&mut self) -> SeenState {
        loop {
            if let Some(Message::Desired(desired)) =
                within(self.inbox.message()).await.unwrap().unwrap().message
            {
                self.acknowledged = desired.sequence;
                return SeenState {
                    group: self.welcome.group.clone(),
                    term: desired.term,
                    revision: desired.revision,
                };
            }
        }
    }

    async fn report(&self, fault: &str) {
        let report = Report {
            desired_sequence: self.acknowledged,
            fault: fault.into(),
            ..Report::default()
        };
        self.outbox.send(AgentMessage { message: Some(Sent::Report(report)) }).await.unwrap();
    }
}

/// Repeats `act` until node n-1 satisfies the predicate.
async fn until(
    processes: &Processes,
    mut act: impl AsyncFnMut(),
    fits: impl Fn(&Node) -> bool,
) -> Node {
    within(async {
        loop {
            act().await;
            let request = GetNodeRequest { name: "nodes/n-1".into() };
            let node = NodeServiceClient::new(processes.channel(1)).get_node(request).await;
            if let Some(node) = node.ok().map(tonic::Response::into_inner).filter(&fits) {
                return node;
            }
            sleep(TRY_INTERVAL).await;
        }
    })
    .await
}

async fn doctor(processes: &Processes, id: usize, node: &str) -> String {
    let request = ListFindingsRequest { node: node.into() };
    let answer = DoctorServiceClient::new(processes.channel(id)).list_findings(request).await;
    format!("{:?}", answer.unwrap().into_inner().findings)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rolled_back_controller_recovers_before_it_sends_anything() {
    let mut processes = Processes::new(1);
    processes.start_with(1, &QUICK);
    let seen = Session::retry(&processes, &hello("n-1")).await.desired().await;
    processes.terminate(1).await;
    let copy = read_all(&processes.data_dir(1)).unwrap();

    // A restart is no rollback. Two of them also leave the copy with a lower term.
    let mut agent = Hello { seen: Some(seen), ..hello("n-1") };
    for version in ["a", "b"] {
        processes.start_with(1, &QUICK);
        agent.agent_version = version.into();
        let mut session = Session::retry(&processes, &agent).await;
        assert!(!session.welcome.recover && !session.welcome.rolled_back);
        agent.seen = Some(session.desired().await);
        processes.terminate(1).await;
    }

    write_all(&processes.data_dir(1), &copy).unwrap();
    processes.start_with(1, &QUICK);
    let mut session = Session::retry(&processes, &agent).await;
    assert!(session.welcome.recover && session.welcome.rolled_back, "{:?}", session.welcome);
    assert!(session.welcome.term < agent.seen.unwrap().term);
    assert!(doctor(&processes, 1, "").await.contains("take-over"));
    let outbox = session.outbox.clone();
    let reports = async {
        while outbox
            .send(AgentMessage { message: Some(Sent::Report(Report::default())) })
            .await
            .is_ok()
        {
            sleep(TRY_INTERVAL).await;
        }
    };
    tokio::select! {
        _ = session.desired() => {}
        () = reports => panic!("the session has ended"),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_copy_of_a_node_is_refused_and_reported() {
    let mut processes = Processes::new(1);
    processes.start_with(1, &QUICK);
    let mut original = Session::retry(&processes, &hello("n-1")).await;
    original.desired().await;
    let copy = Hello { boot_id: "copy".into(), address: "127.0.0.2:9".into(), ..hello("n-1") };
    let knock = async || {
        original.report("").await;
        assert!(Session::open(&processes, 1, copy.clone()).await.is_err());
    };
    let node = until(&processes, knock, |node| !node.fault.is_empty()).await;
    assert!(node.fault.contains("127.0.0.2:9") && node.boot_id == "boot", "{node:?}");

    // The copy does not get in while the original's agent restarts, but once that is lost.
    drop(original);
    assert!(Session::open(&processes, 1, copy.clone()).await.is_err());
    Session::retry(&processes, &copy).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_is_judged_by_its_progress() {
    let mut processes = Processes::new(1);
    processes.start_with(1, &QUICK);
    let reject = async || Session::retry(&processes, &hello("n-1")).await.report("").await;
    let lost = Box::pin(until(&processes, reject, |node| node.state() == NodeState::Lost)).await;
    assert!(lost.state_reason.contains("accepts no desired state"), "{lost:?}");
    reject().await;
    assert_eq!(until(&processes, async || {}, |_| true).await.state(), NodeState::Lost);

    let mut session = Session::retry(&processes, &hello("n-1")).await;
    session.desired().await;
    let is_impaired = |node: &Node| node.state() == NodeState::Ready && !node.fault.is_empty();
    until(&processes, async || session.report("its disk is full").await, is_impaired).await;
    assert!(doctor(&processes, 1, "nodes/n-1").await.contains("its disk is full"));
    until(&processes, async || session.report("").await, |node| node.fault.is_empty()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_follower_takes_over_when_nodes_cannot_reach_the_leader() {
    let mut processes = Processes::new(3);
    (1..=3).for_each(|id| processes.start(id));
    for node in ["n-1", "n-2", "n-3"] {
        processes.register(node).await;
    }
    let leader = processes.leader().await;
    let (follower, address) = (leader % 3 + 1, processes.address(leader));
    // This waits until the follower has the nodes' rows.
    let applied = processes.status(leader).await.unwrap().revision;
    within(async {
        while processes.status(follower).await.unwrap().revision < applied {
            sleep(TRY_INTERVAL).await;
        }
    })
    .await;
    let take_over = async |id: usize, node: &str, accused: &str| {
        while Session::complain(&processes, id, hello(node), accused).await.is_err() {
            sleep(TRY_INTERVAL).await;
        }
    };
    within(take_over(follower, "n-1", address)).await;
    within(take_over(leader, "n-2", processes.address(follower))).await;

    // The follower's next takeover needs a majority.
    within(async {
        while !doctor(&processes, leader, "").await.contains("but not the leader: nodes/n-1") {
            assert!(Session::complain(&processes, follower, hello("n-1"), address).await.is_err());
        }
    })
    .await;
    // Only the current leader accepts a session.
    Session::open(&processes, leader, hello("n-2")).await.unwrap();
    within(take_over(follower, "n-3", address)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_controller_without_a_quorum_still_reports() {
    let mut processes = Processes::new(3);
    processes.start(1);
    processes.shows(1, 1, |member| member.is_some()).await;
    let mut client = DoctorServiceClient::new(processes.channel(1));
    let report = client.get_machine_report(GetMachineReportRequest::default());
    let (findings, report) = tokio::join!(doctor(&processes, 1, ""), report);
    assert!(
        findings.contains("no leader") && findings.contains(processes.address(2)),
        "{findings}"
    );
    assert!(report.unwrap().get_ref().files["log.txt"].contains("drover-controller started"));
}
