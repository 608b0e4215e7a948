//! One agent session: registration, then the exchange of reports and desired state.

use std::collections::{BTreeSet, VecDeque};
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use drover_identity::{CredentialsWatch, Peer, PeerIdentity, Policy};
use drover_proto::agent::v1::session_service_server::SessionService;
use drover_proto::agent::v1::{
    AgentMessage, ControllerMessage, Controllers, Desired, Hosts, Lease, Reader, Readers, Release,
    Report, Welcome, agent_message, controller_message,
};
use drover_types::{HostPort, NodeId};
use futures::Stream;
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, timeout};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming};
use tracing::{Instrument, info, info_span};

use super::hello;
use super::leases::LeaseRequests;
use super::register::Registration;
use super::tunnels::SentTunnels;
use crate::api::errors::{Fault, not_leading};
use crate::api::pipeline::service::Service;
use crate::model::{AgentFeature, MigrationStage, NodeRecord, World};
use crate::session::{ClusterSnapshot, Listener, OpenSession};
use crate::store::{Leadership, Revision};
use crate::workflows::domain::snapshot::{relocate, transfer};
use crate::workflows::engine::desired::DesiredTracker;
use crate::workflows::node::failover::lease;
use crate::workflows::node::orphans;
use crate::workflows::node::recovery::prepare;
use crate::workflows::{Refusal, duration};

/// Timeout for receiving Hello, and again for processing it.
pub(super) const HELLO_WAIT: Duration = Duration::from_secs(10);
/// Timeout for sending a message to an agent.
const SEND_WAIT: Duration = Duration::from_secs(10);
/// Maximum number of queued messages per agent.
const QUEUE: usize = 4;
/// Minimum interval between desired states. Changes in between are coalesced.
const DESIRED_PACE: Duration = Duration::from_millis(50);
/// Minimum interval between updates of the hosts' addresses that no desired state needs, since a
/// thousand nodes may register at once.
const HOSTS_PACE: Duration = Duration::from_secs(1);
/// Length of a new session's slot per domain: about twice the cost of exchanging its state.
const TURN_PER_DOMAIN: Duration = Duration::from_micros(40);
/// Maximum number of unacknowledged desired states that are tracked.
const UNACKED_MAX: usize = 256;

/// `drover.agent.v1.SessionService`.
#[derive(Clone)]
pub(in crate::api) struct Sessions {
    pub(super) service: Service,
}

type Messages = Pin<Box<dyn Stream<Item = Result<ControllerMessage, Status>> + Send>>;

impl Sessions {
    /// Parses the node name in an agent's call and verifies that it is the agent's own node.
    pub(super) fn caller(&self, name: &str, peer: Option<&Peer>) -> Result<NodeId, Status> {
        let node =
            NodeId::from_name(name).map_err(|rejection| Refusal::from(rejection.at("node")))?;
        let view = self.service.store.view();
        let row = view
            .get::<NodeRecord>(node.as_str())
            .ok_or_else(|| Refusal::NotFound { name: node.name() })?;
        if let Some(peer) = peer {
            hello::check_peer(&node, &row.value.uid, peer, &view)?;
        }
        Ok(node)
    }

    /// Serves sessions while this member leads.
    #[must_use]
    pub(in crate::api) fn new(service: Service) -> Self {
        Self { service }
    }
}

#[tonic::async_trait]
impl SessionService for Sessions {
    type OpenSessionStream = Messages;

    async fn open_session(
        &self,
        request: Request<Streaming<AgentMessage>>,
    ) -> Result<Response<Messages>, Status> {
        let (metadata, extensions, mut inbound) = request.into_parts();
        let peer = extensions.get::<Peer>().cloned();
        self.note_complaint(&metadata, peer.as_ref()).await;
        let leadership = self.service.store.leadership().borrow().clone();
        if !leadership.is_leader {
            return Err(not_leading(leadership.leader_address.as_deref()));
        }
        let uses_tls = peer.as_ref().is_some_and(|peer| peer.identity != PeerIdentity::Plain);
        let has_certificate = peer.as_ref().is_some_and(|peer| peer.machine().is_some());
        let first = timeout(HELLO_WAIT, inbound.message())
            .await
            .map_err(|_| Status::deadline_exceeded("no Hello received within 10 s"))??;
        let Some(agent_message::Message::Hello(hello)) = first.and_then(|first| first.message)
        else {
            return Err(Status::invalid_argument("message: the first message must be hello"));
        };
        let node = hello::check(&hello, &self.service.cluster_id)?;
        if let Some(peer) = peer {
            hello::check_peer(&node, &hello.node_uid, &peer, &self.service.store.view())?;
        }
        let Registration { identity, group, rolled_back } =
            self.register(&node, &hello, has_certificate).await?;

        let desired = self.service.hub.desired(&node);
        let open = self.service.hub.open(&node, &hello.boot_id);
        let (outbound, messages) = mpsc::channel(QUEUE);
        let row = self.service.store.view().get::<NodeRecord>(node.as_str());
        let has_routing = row.is_some_and(|row| AgentFeature::Routing.is_on(&row.value));
        let settings = self.service.settings;
        let welcome = Welcome {
            leader_id: self.service.member,
            term: leadership.term,
            report_interval: Some(duration(settings.report_interval_ms)),
            lease: Some(duration(settings.lease_ms)),
            recover: self.service.is_awaited(&node)?,
            takes_changes: true,
            takes_heartbeats: true,
            cluster_uid: identity.uid,
            replaces_uid: identity.after_restore,
            group,
            rolled_back,
        };
        let session = Session {
            service: self.service.clone(),
            desired,
            open,
            node: node.clone(),
            term: leadership.term,
            silence_max: Duration::from_millis(settings.lease_ms),
            leadership: self.service.store.leadership(),
            policy: self.service.mtls.links.policy_changes(),
            credentials: self.service.mtls.credentials.clone(),
            uses_tls,
            readers: None,
            tunnels: has_routing.then(SentTunnels::default),
            hosts: None,
            controllers: Vec::new(),
            orphans: BTreeSet::new(),
            outbound,
            states: SentStates { by_parts: hello.takes_changes, ..SentStates::default() },
            has_reported: false,
        };
        let span = info_span!(parent: None, "session", node = node.as_str());
        tokio::spawn(session.run(inbound, welcome).instrument(span));
        Ok(Response::new(Box::pin(ReceiverStream::new(messages))))
    }
}

struct Session {
    service: Service,
    /// Notified when the node's desired state may have changed.
    desired: Listener<NodeId>,
    open: OpenSession,
    node: NodeId,
    term: u64,
    /// A session without a report or heartbeat for this long is dead.
    silence_max: Duration,
    /// Watched here, too, as the workflows may be busy when leadership changes.
    leadership: watch::Receiver<Leadership>,
    /// A change of the policy or the credentials triggers a trust update.
    policy: watch::Receiver<Policy>,
    credentials: CredentialsWatch,
    uses_tls: bool,
    /// The volume readers sent last; `None` initially.
    readers: Option<Vec<Reader>>,
    /// `None` for an agent without routed and private networks.
    tunnels: Option<SentTunnels>,
    /// The addresses of machines and segments that were sent last.
    hosts: Option<Arc<Hosts>>,
    /// The controllers' addresses that were sent last.
    controllers: Vec<String>,
    /// The uids of the orphans that this session has reported in an event.
    orphans: BTreeSet<String>,
    outbound: mpsc::Sender<Result<ControllerMessage, Status>>,
    states: SentStates,
    has_reported: bool,
}

impl Session {
    async fn run(mut self, mut inbound: Streaming<AgentMessage>, welcome: Welcome) {
        info!("agent session opened");
        let end = self.serve(&mut inbound, welcome).await.err();
        info!(
            reason = end.as_ref().map_or("the agent has disconnected", |s| s.message()),
            "agent session ended"
        );
        if let Some(status) = end {
            // The agent may be gone already.
            let _ = timeout(SEND_WAIT, self.outbound.send(Err(status))).await;
        }
    }

    async fn serve(
        &mut self,
        inbound: &mut Streaming<AgentMessage>,
        welcome: Welcome,
    ) -> Result<(), Status> {
        self.check_leadership()?;
        self.send(controller_message::Message::Welcome(welcome)).await?;
        self.send_trust().await?;
        tokio::time::sleep_until(self.first_turn()?).await;
        let _ = timeout(self.silence_max / 3, self.service.hub.yield_to_others()).await;
        let mut hosts = self.service.hub.hosts_changed();
        self.send_desired().await?;
        let (mut last_message, mut last_sent, mut is_due) = (Instant::now(), Instant::now(), false);
        let (mut hosts_sent, mut are_hosts_due) = (Instant::now(), false);
        let mut leases = LeaseRequests::new(self.service.store.clone());
        loop {
            tokio::select! {
                message = inbound.message() => match message? {
                    None => return Ok(()),
                    Some(message) => {
                        last_message = Instant::now();
                        is_due |= self.needs_review(&message);
                        leases.note(&message);
                        self.take(message)?;
                        self.send_controllers().await?;
                    }
                },
                report_sequence = leases.confirmed() => self.send_lease(report_sequence).await?,
                () = self.desired.notified(), if !is_due => is_due = true,
                () = tokio::time::sleep_until(last_sent + DESIRED_PACE), if is_due => {
                    self.send_desired().await?;
                    (last_sent, is_due) = (Instant::now(), false);
                }
                Ok(()) = hosts.changed(), if !are_hosts_due => are_hosts_due = true,
                () = tokio::time::sleep_until(hosts_sent + HOSTS_PACE), if are_hosts_due => {
                    hosts.mark_unchanged();
                    let cluster = self.cluster_snapshot()?;
                    self.send_hosts(&cluster.world).await?;
                    (hosts_sent, are_hosts_due) = (Instant::now(), false);
                }
                changed = self.leadership.changed() => {
                    changed.map_err(|_| not_leading(None))?;
                    self.check_leadership()?;
                }
                changed = self.policy.changed() => {
                    changed.map_err(|_| not_leading(None))?;
                    self.send_trust().await?;
                }
                Ok(()) = self.credentials.changed() => self.send_trust().await?,
                _ = self.open.replaced.changed() => {
                    return Err(Status::aborted("superseded by a newer session of this node"));
                }
                () = tokio::time::sleep_until(last_message + self.silence_max) => {
                    return Err(Status::deadline_exceeded("no heartbeat received within the node lease"));
                }
            }
        }
    }

    /// The time of this session's initial state exchange, well within the lease that Hello started.
    fn first_turn(&self) -> Result<Instant, Fault> {
        let Service { hub, store, .. } = &self.service;
        let domains =
            hub.cluster_snapshot(store)?.world.load_of(&self.node).map_or(0, |load| load.owned);
        Ok(hub.first_turn(TURN_PER_DOMAIN * domains, self.silence_max / 3))
    }

    fn check_leadership(&mut self) -> Result<(), Status> {
        let current = self.leadership.borrow_and_update();
        if current.is_leader && current.term == self.term {
            return Ok(());
        }
        Err(not_leading(current.leader_address.as_deref()))
    }

    fn take(&mut self, message: AgentMessage) -> Result<(), Status> {
        match message.message {
            Some(agent_message::Message::Report(report)) => {
                if report.only_changes && !self.has_reported {
                    let message =
                        "report.only_changes: the first report of a session must be complete";
                    return Err(Status::invalid_argument(message));
                }
                self.has_reported = true;
                let taken_in = self.states.acknowledge(&report);
                self.open.report(report, taken_in);
                Ok(())
            }
            Some(agent_message::Message::Heartbeat(_)) => {
                self.open.heartbeat();
                Ok(())
            }
            Some(agent_message::Message::Hello(_)) => {
                Err(Status::invalid_argument("message: hello is allowed only as the first message"))
            }
            // A kind of message that only newer controllers know.
            None => Ok(()),
        }
    }

    /// Orphans are rechecked on every report, because reports from other nodes can release them.
    fn needs_review(&self, message: &AgentMessage) -> bool {
        let Some(agent_message::Message::Report(report)) = &message.message else { return false };
        !self.orphans.is_empty() || report.domains.iter().any(|domain| domain.unassigned)
    }

    /// Releases the node's unassigned domains that have moved or were deleted, and reports new
    /// orphans. Send the desired state of the same snapshot first: it may reassign one of them.
    async fn review_unassigned(&mut self, cluster: &ClusterSnapshot) -> Result<(), Status> {
        let mut found =
            orphans::classify(&cluster.world, &cluster.view, &cluster.observed, &self.node);
        if !found.released.is_empty() {
            self.send(controller_message::Message::Release(Release {
                domain_uids: found.released,
            }))
            .await?;
        }
        let uids = found.orphans.iter().map(|orphan| orphan.uid.clone()).collect();
        found.orphans.retain(|orphan| !self.orphans.contains(&orphan.uid));
        if !found.orphans.is_empty() {
            let node = &self.node;
            self.service
                .decide_always(Instant::now() + SEND_WAIT, |cx, _| {
                    Ok((orphans::announce(cx, node, &found.orphans), ()))
                })
                .await?;
        }
        self.orphans = uids;
        Ok(())
    }

    /// Sends the controllers' addresses if they have changed.
    async fn send_controllers(&mut self) -> Result<(), Status> {
        let members = self.service.store.status().members.into_iter();
        let addresses: Vec<_> = members
            .map(|member| member.address)
            .filter(|address| HostPort::is_connectable(address))
            .collect();
        if self.controllers == addresses {
            return Ok(());
        }
        self.controllers.clone_from(&addresses);
        self.send(controller_message::Message::Controllers(Controllers { addresses })).await
    }

    /// Sends the trusted roots and the connection policy to an agent that uses TLS.
    async fn send_trust(&mut self) -> Result<(), Status> {
        self.policy.mark_unchanged();
        match self.service.mtls.trust() {
            Some(trust) if self.uses_tls => {
                self.send(controller_message::Message::Trust(trust)).await
            }
            _ => Ok(()),
        }
    }

    /// Sends the addresses of machines and segments if they have changed.
    async fn send_hosts(&mut self, world: &World) -> Result<(), Status> {
        let hosts = self.service.hub.hosts(world);
        if self.hosts.replace(hosts.clone()).is_some_and(|sent| Arc::ptr_eq(&sent, &hosts)) {
            return Ok(());
        }
        self.send(controller_message::Message::Hosts(Hosts::clone(&hosts))).await
    }

    /// Answers a report that a read barrier has confirmed. The lease applies to the domains in the
    /// desired state, so that is brought up to date first.
    async fn send_lease(&mut self, report_sequence: u64) -> Result<(), Status> {
        let cluster = self.cluster_snapshot()?;
        if !lease::may_grant(&cluster.world, &self.node) {
            return Ok(());
        }
        self.send_desired_of(&cluster).await?;
        let duration = Some(duration(self.service.settings.guest_lease_ms));
        self.send(controller_message::Message::Lease(Lease { report_sequence, duration })).await
    }

    fn cluster_snapshot(&mut self) -> Result<ClusterSnapshot, Status> {
        self.check_leadership()?;
        let Service { hub, store, .. } = &self.service;
        let cluster = hub.cluster_snapshot(store).map_err(Fault::from)?;
        match prepare::is_pending(&cluster.world) {
            true => Err(Status::unavailable("the controllers' data was rolled back")),
            false => Ok(cluster),
        }
    }

    /// Sends the node's desired state if it has changed.
    async fn send_desired(&mut self) -> Result<(), Status> {
        let cluster = self.cluster_snapshot()?;
        self.send_desired_of(&cluster).await
    }

    async fn send_desired_of(&mut self, cluster: &ClusterSnapshot) -> Result<(), Status> {
        // After a restore, the rows may be older than the node's actual state.
        if cluster.world.nodes.get(&self.node).is_some_and(|row| row.value.awaited) {
            return Ok(());
        }
        let readers = readers(&cluster.world, &self.node);
        if self.uses_tls && self.readers.as_ref() != Some(&readers) {
            self.readers = Some(readers.clone());
            self.send(controller_message::Message::Readers(Readers { readers })).await?;
        }
        let tunnels = self.tunnels.as_mut().map(|sent| sent.changes(&cluster.world, &self.node));
        for message in tunnels.into_iter().flatten() {
            self.send(message).await?;
        }
        match self.states.next(&cluster.world, &self.node) {
            Some(desired) => {
                // No guest starts before its node knows what to keep it from.
                self.send_hosts(&cluster.world).await?;
                let desired =
                    Desired { term: self.term, revision: cluster.world.revision, ..desired };
                self.send(controller_message::Message::Desired(desired)).await?;
            }
            None => self.open.knows_until(self.states.acked_revision()),
        }
        self.review_unassigned(cluster).await
    }

    async fn send(&self, message: controller_message::Message) -> Result<(), Status> {
        let message = ControllerMessage { message: Some(message) };
        match timeout(SEND_WAIT, self.outbound.send(Ok(message))).await {
            Ok(Ok(())) => Ok(()),
            Ok(Err(_)) => Err(Status::cancelled("the agent has disconnected")),
            Err(_) => Err(Status::deadline_exceeded("timed out sending to the agent")),
        }
    }
}

/// The nodes that may read this node's volumes, for snapshots, replicas, bases and moves.
fn readers(world: &World, node: &NodeId) -> Vec<Reader> {
    let mut readers = relocate::readers(world, node);
    readers.extend(transfer::readers(world, node));
    readers.extend(crate::workflows::domain::replica::desired::readers(world, node));
    for (source, copy) in world.volume_copies().filter(|(source, _)| source.node == node.as_str()) {
        readers.push(Reader { volume_uid: source.uid.clone(), node: copy.node.clone() });
    }
    for domain in world.concerning(node) {
        for base in domain.value.bases.iter().filter(|base| !base.operation.is_empty()) {
            let volumes = world.based_disks(&domain.value, &base.node);
            readers.extend(
                volumes.map(|one| Reader { volume_uid: one.uid.clone(), node: base.node.clone() }),
            );
        }
        let Some(migration) = domain.value.migration.as_deref() else { continue };
        if migration.stage() == MigrationStage::ColdCopying && migration.from == node.as_str() {
            let volumes = world.volumes_of(&domain.value);
            readers.extend(volumes.map(|volume| Reader {
                volume_uid: volume.value.uid.clone(),
                node: migration.to.clone(),
            }));
        }
    }
    readers
}

/// The desired states that were sent: each one's sequence number, and the newest revision up to
/// which it had not changed.
#[derive(Default)]
struct SentStates {
    last: DesiredTracker,
    /// The agent accepts deltas.
    by_parts: bool,
    sequence: u64,
    sent: VecDeque<(u64, Revision)>,
    answered: u64,
}

impl SentStates {
    /// The desired state at the world's revision, if it differs from the last one sent.
    fn next(&mut self, world: &World, node: &NodeId) -> Option<Desired> {
        let next = match self.by_parts {
            true => {
                let parts = self.last.changes(world, node);
                parts.map(|parts| Desired { parts, ..Desired::default() })
            }
            false => self.last.next(world, node),
        };
        let Some(desired) = next else {
            if let Some(last) = self.sent.back_mut() {
                last.1 = world.revision;
            }
            return None;
        };
        self.sequence += 1;
        self.sent.push_back((self.sequence, world.revision));
        if self.sent.len() > UNACKED_MAX {
            self.sent.pop_front();
        }
        Some(Desired { sequence: self.sequence, ..desired })
    }

    /// Processes a report's acknowledgement and returns the revision that the report reflects.
    fn acknowledge(&mut self, report: &Report) -> Revision {
        self.answered = report.desired_sequence;
        while self.sent.front().is_some_and(|(sequence, _)| *sequence < self.answered) {
            self.sent.pop_front();
        }
        self.acked_revision()
    }

    /// The newest revision whose desired state the agent has confirmed; 0 when there is none.
    fn acked_revision(&self) -> Revision {
        let first = self.sent.front();
        first
            .filter(|(sequence, _)| *sequence == self.answered)
            .map_or(0, |(_, revision)| *revision)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A change of other rows must not make an agent's report look outdated: the agent is sent
    /// nothing, so it would never confirm the new revision.
    #[test]
    fn unchanged_desired_state_advances_the_acked_revision() {
        let node = NodeId::parse("host1").unwrap();
        let mut states = SentStates::default();
        let world = |revision| {
            let mut world = World::default();
            world.revision = revision;
            world
        };
        assert_eq!(states.next(&world(5), &node).map(|desired| desired.sequence), Some(1));
        assert_eq!(states.acked_revision(), 0);
        let report = Report { desired_sequence: 1, ..Report::default() };
        assert_eq!(states.acknowledge(&report), 5);
        assert!(states.next(&world(9), &node).is_none());
        assert_eq!(states.acked_revision(), 9);
        let stale = Report { desired_sequence: 0, ..Report::default() };
        assert_eq!(states.acknowledge(&stale), 0);
    }
}
