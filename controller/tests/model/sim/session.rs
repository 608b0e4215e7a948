//! A node's session with its controller.

use drover_proto::agent::v1::controller_message::Message;
use drover_proto::agent::v1::session_service_client::SessionServiceClient;
use drover_proto::agent::v1::{
    AgentMessage, ControllerMessage, Hello, ObservedDomain, Report, agent_message,
};
use drover_proto::v1::{NodeCapacity, NodeUsage};
use futures::FutureExt;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Channel;
use tonic::{Code, Streaming};

use super::{Guest, Node, Target};
use crate::service::agent::hello;

pub(super) struct Session {
    outbound: mpsc::Sender<AgentMessage>,
    inbound: Streaming<ControllerMessage>,
    /// The cluster was restored, and needs the assignments.
    recovers: bool,
    /// The sequence number of the last desired state, or 0.
    received: u64,
    sent: u64,
    last_report: Option<Report>,
}

impl Node {
    /// Opens a session, unless the node has one or the controller is not ready.
    pub(in crate::model) async fn connect(&mut self, controller: Channel) {
        if self.session.is_some() {
            return;
        }
        let hello = hello(self.id);
        let capacity = hello.capacity.map(|sizes| NodeCapacity {
            vcpus: 64,
            bios: true,
            uefi: true,
            tpm: true,
            ..sizes
        });
        let (address, boot_id) = (self.address.clone(), format!("boot-{}", self.boots));
        let hello = agent_message::Message::Hello(Hello {
            address,
            boot_id,
            capacity,
            machine_version: 5,
            cpu_model: self.is_paravirtual.then(|| drover_proto::v1::CpuFeatures {
                paravirtual: Some(Default::default()),
                ..Default::default()
            }),
            ..hello
        });
        let (outbound, messages) = mpsc::channel(4);
        outbound.send(AgentMessage { message: Some(hello) }).await.unwrap();
        let mut client = SessionServiceClient::new(controller);
        match client.open_session(ReceiverStream::new(messages)).await {
            Ok(inbound) => {
                self.session = Some(Session {
                    outbound,
                    inbound: inbound.into_inner(),
                    recovers: false,
                    received: 0,
                    sent: 0,
                    last_report: None,
                });
            }
            Err(status) => assert_ne!(status.code(), Code::FailedPrecondition, "{status}"),
        }
    }

    pub(in crate::model) fn disconnect(&mut self) {
        self.session = None;
    }

    /// Applies the controller's messages, and reports if anything has changed, the time included.
    /// Returns false if the node has no session, or nothing to act on yet.
    pub(in crate::model) async fn poll(
        &mut self,
        peer: &mut Self,
        target: &Target,
        wall_seconds: i64,
    ) -> bool {
        let Some(mut session) = self.session.take() else { return false };
        while let Some(message) = session.inbound.message().now_or_never() {
            let Ok(Some(ControllerMessage { message })) = message else { return false };
            match message {
                Some(Message::Welcome(welcome)) => session.recovers = welcome.recover,
                Some(Message::Desired(desired)) => {
                    (session.received, self.desired) = (desired.sequence, desired);
                }
                _ => {}
            }
        }
        if session.received != 0 {
            self.work(peer, target).await;
            self.work_on_replicas(peer, wall_seconds);
        } else if !session.recovers {
            self.session = Some(session);
            return false;
        }
        let report = Report { wall_seconds, ..self.report(&session) };
        if session.last_report.as_ref() != Some(&report) {
            session.last_report = Some(report.clone());
            session.sent += 1;
            self.reports += 1;
            // The controller stores the usage, which shows the test which report it has seen.
            let usage = Some(NodeUsage { memory_used_bytes: self.reports, ..Default::default() });
            let report = Report { sequence: session.sent, usage, ..report };
            let message = Some(agent_message::Message::Report(report));
            if session.outbound.send(AgentMessage { message }).await.is_err() {
                return false;
            }
        }
        self.session = Some(session);
        true
    }

    fn report(&self, session: &Session) -> Report {
        let domain = |guest: &Guest| ObservedDomain {
            assignment: session.recovers.then(|| Box::new(guest.assignment.clone())),
            ..guest.observed.clone()
        };
        let idle = self.desired.routes.iter().filter(|route| route.quiet_seconds != 0);
        Report {
            quiet_domains: idle.map(|route| route.domain_uid.clone()).collect(),
            desired_sequence: session.received,
            domains: self.guests.values().map(domain).collect(),
            jobs: self.jobs.values().cloned().collect(),
            ..self.report_storage()
        }
    }
}
