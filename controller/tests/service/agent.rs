//! Fake agents that implement the session protocol without running guests.
//!
//! They share one [`Hosts`], so a migration's handover on the source resumes the domain on the
//! destination. It blocks each copy until the test releases it, and tracks where each domain runs.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use drover_proto::agent::v1::assignment::Role;
use drover_proto::agent::v1::session_service_client::SessionServiceClient;
use drover_proto::agent::v1::{
    AgentMessage, Assignment, Desired, Hello, Job, JobState, MigrationProgress as P, MigrationRole,
    ObservedDomain, ObservedJob, ObservedMigration, ObservedPool, ObservedSnapshot,
    ObservedState as S, ObservedVolume, Report, TunnelEndpoint, WantedSnapshotPart, WantedVolume,
    agent_message, controller_message,
};
use drover_proto::v1::{
    DomainUsage, ExitReason, MigrationReport, NodeCapacity, PoolState, PowerState, SnapshotState,
    VolumeState,
};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinHandle;
use tokio::time::interval;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Endpoint;
use tonic::{Code, Status};

/// The CPU usage that every domain reports.
pub(crate) const CPU_MILLICORES: u32 = 7;

use super::CLUSTER;

const REPORT_EVERY: Duration = Duration::from_millis(50);

/// The state of all fake hosts.
#[derive(Default)]
pub(crate) struct Hosts {
    domains: BTreeMap<(String, String), ObservedDomain>,
    /// The last desired state that each node has reached.
    pub(crate) desired: BTreeMap<String, Desired>,
    /// Migrations do not get beyond copying while this is set.
    pub(crate) hold: bool,
    /// A domain was seen on two nodes.
    pub(crate) twice: bool,
    /// Whether each host has a 10 GiB pool.
    pub(crate) has_pool: bool,
    /// The machine version that agents report when they connect.
    pub(crate) machine_version: u32,
    /// Whether agents report BIOS and UEFI firmware when they connect.
    pub(crate) has_firmware: bool,
    /// The number of leases that each node has received.
    pub(crate) leases: BTreeMap<String, u32>,
}

pub(crate) type Shared = Arc<Mutex<Hosts>>;

/// A fake agent, which stops when dropped.
pub(crate) struct Agent {
    task: JoinHandle<()>,
    /// The number of sessions opened.
    pub(crate) sessions: watch::Receiver<u32>,
}

impl Drop for Agent {
    fn drop(&mut self) {
        self.task.abort();
    }
}

pub(crate) fn hello(node: &str) -> Hello {
    Hello {
        cluster_id: CLUSTER.into(),
        node: format!("nodes/{node}"),
        default_bridge: "br0".into(),
        node_uid: uid_of(node),
        boot_id: "boot-1".into(),
        address: super::address::reserve().to_string(),
        capacity: Some(NodeCapacity {
            vcpus: 8,
            memory_bytes: 2 << 30,
            bios: false,
            uefi: false,
            xen: false,
            tpm: false,
        }),
        agent_version: "test".into(),
        kernel_version: "test".into(),
        can_recover: true,
        supports_failover: true,
        network_version: 3,
        import_version: 1,
        features: drover_proto::AGENT_FEATURES.map(String::from).into(),
        tunnel: Some(TunnelEndpoint { address: "127.0.0.1".into(), ..Default::default() }),
        uplinks: vec!["eth0".into()],
        ..Hello::default()
    }
}

fn uid_of(node: &str) -> String {
    let sum: u32 = node.bytes().map(u32::from).sum();
    format!("00000000-0000-4000-8000-{sum:012x}")
}

/// Runs one session and returns its result.
pub(crate) async fn session(
    address: &str,
    hello: Hello,
    node: &str,
    hosts: &Shared,
    opened: &watch::Sender<u32>,
) -> Status {
    let endpoint = Endpoint::from_shared(format!("http://{address}")).unwrap();
    let channel = match endpoint.connect_timeout(Duration::from_secs(1)).connect().await {
        Ok(channel) => channel,
        Err(error) => return Status::unavailable(error.to_string()),
    };
    let (messages, outbound) = mpsc::channel(4);
    let first = AgentMessage { message: Some(agent_message::Message::Hello(hello)) };
    messages.send(first).await.unwrap();
    let mut client = SessionServiceClient::new(channel);
    let mut inbound = match client.open_session(ReceiverStream::new(outbound)).await {
        Ok(inbound) => inbound.into_inner(),
        Err(status) => return status,
    };
    let (mut sequence, mut taken_in, mut level) = (0, 0, None);
    let mut recovers = false;
    let mut tick = interval(REPORT_EVERY);
    loop {
        tokio::select! {
            message = inbound.message() => match message {
                Ok(Some(message)) => match message.message {
                    Some(controller_message::Message::Desired(desired)) => {
                        taken_in = desired.sequence;
                        level = Some(desired);
                    }
                    Some(controller_message::Message::Welcome(welcome)) => {
                        recovers = welcome.recover;
                        opened.send_modify(|count| *count += 1);
                    }
                    Some(controller_message::Message::Lease(lease)) => {
                        assert!(level.is_some() && (1..=sequence).contains(&lease.report_sequence));
                        *hosts.lock().unwrap().leases.entry(node.to_owned()).or_default() += 1;
                    }
                    Some(controller_message::Message::Peers(_) | controller_message::Message::Overlays(_)) => {}
                    _ => opened.send_modify(|count| *count += 1),
                },
                Ok(None) => return Status::unavailable("the session has ended"),
                Err(status) => return status,
            },
            _ = tick.tick() => {
                sequence += 1;
                let (mut domains, pools, level) = {
                    let mut hosts = hosts.lock().unwrap();
                    if let Some(level) = &level {
                        hosts.work(node, &level.domains);
                        hosts.desired.insert(node.to_owned(), level.clone());
                    }
                    (hosts.on(node), hosts.pools(), hosts.desired.get(node).cloned().unwrap_or_default())
                };
                for domain in domains.iter_mut().filter(|_| recovers) {
                    let assignment = level.domains.iter().find(|a| a.uid == domain.uid);
                    domain.assignment = assignment.cloned().map(Box::new);
                }
                for domain in &mut domains {
                    let assignment = level.domains.iter().find(|a| a.uid == domain.uid);
                    domain.lease_generation = assignment.map_or(0, |a| a.lease_generation);
                }
                let done = |job: &Job| ObservedJob { id: job.id.clone(), state: JobState::Succeeded.into(), ..Default::default() };
                let report = Report {
                    jobs: level.jobs.iter().map(done).collect(),
                    wants_lease: level.domains.iter().any(|a| a.lease_generation != 0),
                    sequence,
                    desired_sequence: taken_in,
                    domains,
                    pools,
                    volumes: level.volumes.iter().map(made).collect(),
                    snapshots: level.snapshots.iter().flat_map(|s| &s.parts).map(taken).collect(),
                    ..Report::default()
                };
                let message = AgentMessage { message: Some(agent_message::Message::Report(report)) };
                if messages.send(message).await.is_err() {
                    return Status::unavailable("the session has ended");
                }
            }
        }
    }
}

/// Keeps a session with the leading controller.
pub(crate) fn start(node: &str, addresses: Vec<String>, hosts: &Shared) -> Agent {
    start_at(node, super::address::reserve().to_string(), addresses, hosts)
}

/// Like `start`, with the agent's service at address `own`.
pub(crate) fn start_at(node: &str, own: String, addresses: Vec<String>, hosts: &Shared) -> Agent {
    let (opened, sessions) = watch::channel(0);
    let (node, hosts) = (node.to_owned(), hosts.clone());
    let task = tokio::spawn(async move {
        loop {
            for address in &addresses {
                let machine_version = hosts.lock().unwrap().machine_version;
                let mut hello = Hello { address: own.clone(), machine_version, ..hello(&node) };
                if hosts.lock().unwrap().has_firmware {
                    let capacity = hello.capacity.as_mut().unwrap();
                    (capacity.bios, capacity.uefi) = (true, true);
                }
                let status = session(address, hello, &node, &hosts, &opened).await;
                assert_ne!(status.code(), Code::FailedPrecondition, "{status}");
            }
            tokio::time::sleep(REPORT_EVERY).await;
        }
    });
    Agent { task, sessions }
}

/// Desired resources appear immediately.
fn made(wanted: &WantedVolume) -> ObservedVolume {
    ObservedVolume {
        uid: wanted.uid.clone(),
        pool: wanted.pool.clone(),
        state: VolumeState::Ready.into(),
        size_bytes: wanted.size_bytes,
        ..ObservedVolume::default()
    }
}

fn taken(wanted: &WantedSnapshotPart) -> ObservedSnapshot {
    ObservedSnapshot {
        uid: wanted.uid.clone(),
        volume_uid: wanted.volume_uid.clone(),
        pool: wanted.pool.clone(),
        state: SnapshotState::Ready.into(),
        allocated_bytes: 1 << 20,
        quiesced: true,
        ..ObservedSnapshot::default()
    }
}

impl Hosts {
    fn pools(&self) -> Vec<ObservedPool> {
        let pool = ObservedPool {
            id: "ssd".into(),
            state: PoolState::Ready.into(),
            size_bytes: 10 << 30,
            overcommit: 1.0,
            ..ObservedPool::default()
        };
        if self.has_pool { vec![pool] } else { vec![] }
    }

    fn on(&self, node: &str) -> Vec<ObservedDomain> {
        let mine = self.domains.iter().filter(|((on, _), _)| on == node);
        mine.map(|(_, domain)| domain.clone()).collect()
    }

    /// Applies a node's desired state.
    fn work(&mut self, node: &str, level: &[Assignment]) {
        let listed = |uid: &String| level.iter().any(|a| a.uid == *uid);
        self.domains.retain(|(on, uid), _| on != node || listed(uid));
        for assignment in level {
            self.work_on(node, assignment);
        }
        for assignment in level {
            let runs = self.domains.iter().filter(|((_, uid), domain)| {
                *uid == assignment.uid && domain.state() == S::Running
            });
            self.twice |= runs.count() > 1;
        }
    }

    fn work_on(&mut self, node: &str, a: &Assignment) {
        let key = (node.to_owned(), a.uid.clone());
        let current = self.domains.get(&key).cloned();
        let kernel = a.spec.as_ref().and_then(|spec| spec.boot.clone()).unwrap_or_default().kernel;
        let mut domain = current.unwrap_or_else(|| ObservedDomain {
            supports_password_hashes: true,
            uid: a.uid.clone(),
            name: a.name.clone(),
            epoch: a.epoch,
            usage: Some(DomainUsage { cpu_millicores: CPU_MILLICORES, ..DomainUsage::default() }),
            ..ObservedDomain::default()
        });
        match &a.role {
            Some(Role::Incoming(incoming)) if domain.migration.is_none() => {
                domain.set_state(S::Incoming);
                domain.migration = Some(Box::new(ObservedMigration {
                    id: incoming.migration_id.clone(),
                    role: MigrationRole::Destination.into(),
                    progress: P::Listening.into(),
                    listen_address: "10.0.0.1:9000".into(),
                    ..ObservedMigration::default()
                }));
            }
            Some(Role::Owner(owner)) => {
                let fresh = a.epoch > domain.epoch || domain.state() == S::Unspecified;
                domain.epoch = domain.epoch.max(a.epoch);
                if owner.power() == PowerState::Stopped {
                    domain.set_state(S::Stopped);
                } else if owner.power() == PowerState::Saved {
                    domain.set_state(S::Stopped);
                    domain.set_exit_reason(ExitReason::Saved);
                } else if kernel.contains("missing") {
                    domain.set_state(S::Failed);
                    domain.set_exit_reason(ExitReason::Error);
                    domain.state_reason = format!("{kernel}: no such file");
                } else if fresh {
                    domain.set_state(S::Running);
                    domain.set_exit_reason(ExitReason::Unspecified);
                    domain.migration = None;
                }
                if let Some(outgoing) = &a.outgoing {
                    self.send_away(
                        &mut domain,
                        outgoing.migration_id.clone(),
                        outgoing.to_epoch,
                        outgoing.cancel,
                    );
                }
            }
            _ => {}
        }
        self.domains.insert(key, domain);
    }

    /// The source's side; the hand-over and the resume are one step here.
    fn send_away(&mut self, domain: &mut ObservedDomain, id: String, to_epoch: u64, cancel: bool) {
        let progress =
            domain.migration.as_deref().filter(|m| m.id == id).map(ObservedMigration::progress);
        if matches!(progress, Some(P::Failed | P::Succeeded)) {
            return;
        }
        let other = self.domains.values_mut().find(|other| {
            other.uid == domain.uid
                && other
                    .migration
                    .as_ref()
                    .is_some_and(|m| m.id == id && m.role() == MigrationRole::Destination)
        });
        let progress = match other {
            _ if cancel => P::Failed,
            Some(other) if !self.hold => {
                domain.set_state(S::HandedOver);
                other.set_state(S::Running);
                other.epoch = to_epoch;
                if let Some(m) = &mut other.migration {
                    m.set_progress(P::Succeeded);
                }
                P::Succeeded
            }
            _ => P::Copying,
        };
        domain.migration = Some(Box::new(ObservedMigration {
            id,
            role: MigrationRole::Source.into(),
            progress: progress.into(),
            report: Some(MigrationReport {
                rounds: 3,
                memory_bytes: 256 << 20,
                remaining_bytes: 128 << 20,
                pause_us: 4_200,
                ..MigrationReport::default()
            }),
            ..ObservedMigration::default()
        }));
    }
}
