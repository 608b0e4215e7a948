//! A simulated node's session with a real controller.

use std::sync::Arc;
use std::time::Duration;

use drover_proto::agent::v1::controller_message::Message;
use drover_proto::agent::v1::session_service_client::SessionServiceClient;
use drover_proto::agent::v1::{AgentMessage, ControllerMessage, Report, agent_message};
use futures::FutureExt;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Channel;
use tonic::{Status, Streaming};

use crate::Fleet;

/// A controller that registers a thousand nodes at once answers within this time.
const WELCOME_TIMEOUT: Duration = Duration::from_secs(30);

/// A fleet that several tasks use.
#[derive(Clone)]
pub struct SharedFleet(Arc<Mutex<Fleet>>);

impl SharedFleet {
    /// Shares a fleet.
    pub fn new(fleet: Fleet) -> Self {
        Self(Arc::new(Mutex::new(fleet)))
    }

    /// Locks the fleet, which stops all its nodes until the guard is dropped.
    pub fn lock(&self) -> MutexGuard<'_, Fleet> {
        self.0.lock()
    }
}

/// One session. It has no task and no clock of its own: [`crate::Agent`] drives it in real time, and
/// a test that must control every step calls it directly.
pub struct Session {
    fleet: SharedFleet,
    node: String,
    outbound: mpsc::Sender<AgentMessage>,
    inbound: Streaming<ControllerMessage>,
    /// The cluster was restored, and needs the assignments.
    recovers: bool,
    takes_changes: bool,
    /// The sequence numbers of the last desired state and of the last report, or 0.
    received: u64,
    sent: u64,
}

impl Session {
    /// Registers the node. Fails if the controller is not the leader, or refuses the node.
    pub async fn open(
        fleet: &SharedFleet,
        node: &str,
        controller: Channel,
    ) -> Result<Self, Status> {
        let hello = fleet.lock().hello(node);
        let offers_changes = hello.takes_changes;
        let (outbound, messages) = mpsc::channel(4);
        let hello = AgentMessage { message: Some(agent_message::Message::Hello(hello)) };
        outbound.send(hello).await.map_err(|_| ended())?;
        let mut client = SessionServiceClient::new(controller)
            .max_decoding_message_size(drover_proto::MESSAGE_BYTES_MAX);
        let opening = async {
            let mut inbound =
                client.open_session(ReceiverStream::new(messages)).await?.into_inner();
            match inbound.message().await?.and_then(|first| first.message) {
                Some(Message::Welcome(welcome)) => Ok((inbound, welcome)),
                _ => Err(ended()),
            }
        };
        let opened = timeout(WELCOME_TIMEOUT, Box::pin(opening)).await;
        let (inbound, mut welcome) = opened.map_err(|_| Status::unavailable("no answer"))??;
        welcome.takes_changes &= offers_changes;
        fleet.lock().node_mut(node).begin_session(&welcome);
        Ok(Self {
            fleet: fleet.clone(),
            node: node.into(),
            outbound,
            inbound,
            recovers: welcome.recover,
            takes_changes: welcome.takes_changes,
            received: 0,
            sent: 0,
        })
    }

    /// Whether the controller has sent a desired state, or needs a report before it can.
    pub fn expects_report(&self) -> bool {
        self.received != 0 || self.recovers
    }

    /// Waits for the next message. It can be cancelled without loss.
    pub(crate) async fn message(&mut self) -> Result<Option<Message>, Status> {
        Ok(self.inbound.message().await?.ok_or_else(ended)?.message)
    }

    /// Acts on the messages that have arrived, without waiting.
    pub fn receive_pending(&mut self) -> Result<(), Status> {
        while let Some(message) = self.message().now_or_never() {
            self.receive(message?);
        }
        Ok(())
    }

    pub(crate) fn receive(&mut self, message: Option<Message>) {
        let (mut fleet, node) = (self.fleet.lock(), &self.node);
        match message {
            Some(Message::Desired(desired)) => {
                self.received = desired.sequence;
                fleet.apply(node, desired);
            }
            Some(Message::Release(release)) => {
                release.domain_uids.iter().for_each(|uid| fleet.node_mut(node).release(uid));
            }
            Some(Message::Lease(lease)) => {
                let index = fleet.indexes[node];
                fleet.nodes[index].leases += 1;
                if self.received == 0 || !(1..=self.sent).contains(&lease.report_sequence) {
                    fleet.nodes[index].violations.push(format!("{node} did not ask for {lease:?}"));
                }
            }
            _ => {}
        }
    }

    /// The next report. A delta has all measurements only `with_usage`.
    pub fn report(&mut self, with_usage: bool) -> Report {
        let mut fleet = self.fleet.lock();
        let (index, wall_seconds) = (fleet.indexes[&self.node], fleet.wall_seconds());
        let wall_seconds = if fleet.node(&self.node).spec.reports_clock { wall_seconds } else { 0 };
        let node = &mut fleet.nodes[index];
        let is_complete = !self.takes_changes || self.sent == 0;
        let mut report = node.report_changes(is_complete, with_usage);
        for domain in report.domains.iter_mut().filter(|_| self.recovers) {
            domain.assignment = node.assignment(&domain.uid).cloned().map(Box::new);
        }
        Report { desired_sequence: self.received, wall_seconds, ..report }
    }

    /// Numbers and sends a report.
    pub async fn send(&mut self, report: Report) -> Result<(), Status> {
        self.sent += 1;
        let report = agent_message::Message::Report(Report { sequence: self.sent, ..report });
        self.outbound.send(AgentMessage { message: Some(report) }).await.map_err(|_| ended())
    }
}

fn ended() -> Status {
    Status::unavailable("the session has ended")
}
