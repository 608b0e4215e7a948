//! Simulated agents, which use the real session protocol and report their desired state as reached.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use drover_proto::agent::v1::meter_service_client::MeterServiceClient;
use drover_proto::agent::v1::session_service_client::SessionServiceClient;
use drover_proto::agent::v1::{
    AgentMessage, Assignment, BookUsageRequest, Desired, DesiredPart, Hello, Job, JobState,
    ObservedDomain, ObservedJob, ObservedPool, ObservedSnapshot, ObservedState, ObservedVolume,
    Report, UsageBatch, UsageEntry, WantedSnapshotPart, WantedVolume, agent_message, assignment,
    controller_message,
};
use drover_proto::v1::{
    Consumed, DomainUsage, NodeCapacity, NodeUsage, PoolState, PowerState, SnapshotState,
    VolumeState,
};
use futures::stream;
use tokio::runtime::Runtime;
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, MissedTickBehavior, interval, interval_at, sleep, timeout};
use tonic::Status;
use tonic::transport::{Channel, Endpoint};

use crate::{Error, Result};

pub(super) const CLUSTER_ID: &str = "scale";
const CONNECT: Duration = Duration::from_secs(2);
/// Usage reporting interval of a real agent with a hundred domains.
const USAGE_INTERVAL: Duration = Duration::from_secs(300);
const RECONNECT_DELAY: Duration = Duration::from_millis(100);

/// Interval between reports of a domain's metrics, in seconds.
const METRICS_INTERVAL_SECS: u64 = 10;

/// The simulated agents, which run until the runtime shuts down.
pub(super) struct Agents {
    running: Arc<watch::Sender<usize>>,
    booked: watch::Sender<usize>,
    book_now: watch::Sender<()>,
}

impl Agents {
    pub(super) fn start(runtime: &Runtime, controllers: &[String], count: usize) -> Result<Self> {
        let address = super::importer::start(runtime)?;
        let running = Arc::new(watch::Sender::new(0));
        let (booked, book_now) = (watch::Sender::new(0), watch::Sender::new(()));
        for number in 0..count {
            let agent = Agent {
                number,
                address: address.clone(),
                batches: 0,
                booked: booked.clone(),
                book_now: book_now.subscribe(),
                running: running.clone(),
                parts: BTreeMap::new(),
                fresh: Vec::new(),
                gone: Vec::new(),
            };
            runtime.spawn(agent.run(controllers.to_vec()));
        }
        Ok(Self { running, booked, book_now })
    }

    /// Makes all `count` agents book their usage early, so that each domain has a meter.
    pub(super) async fn book_usage(&self, count: usize) -> Result<()> {
        let (mut booked, limit) = (self.booked.subscribe(), 2 * USAGE_INTERVAL);
        self.booked.send_replace(0);
        self.book_now.send_replace(());
        let all = timeout(limit, booked.wait_for(|booked| *booked >= count)).await;
        all.map(drop).map_err(|_| Error::Timeout { what: "usage".into(), seconds: limit.as_secs() })
    }

    /// Waits until `count` domains are running.
    pub(super) async fn wait_running(&self, count: usize, limit: Duration) -> Result<()> {
        let mut running = self.running.subscribe();
        let all_run = running.wait_for(|running| *running >= count);
        if timeout(limit, all_run).await.is_ok() {
            return Ok(());
        }
        let what = format!("{count} domains ({} run)", *self.running.borrow());
        Err(Error::Timeout { what, seconds: limit.as_secs() })
    }
}

/// An agent's node.
pub(super) fn node_name(number: usize) -> String {
    format!("nodes/host{number:04}")
}

struct Agent {
    number: usize,
    /// Address of the image service that all agents share.
    address: String,
    /// Number of usage batches sent.
    batches: u64,
    /// Number of batches that all nodes have booked.
    booked: watch::Sender<usize>,
    book_now: watch::Receiver<()>,
    /// Number of running domains across all nodes.
    running: Arc<watch::Sender<usize>>,
    parts: BTreeMap<String, Part>,
    /// Keys to include in the next report.
    fresh: Vec<String>,
    /// UIDs of objects removed since the last report.
    gone: Vec<String>,
}

/// A domain with its volumes, or the node's snapshots and jobs.
#[derive(Default)]
struct Part {
    domains: Vec<ObservedDomain>,
    volumes: Vec<ObservedVolume>,
    snapshots: Vec<ObservedSnapshot>,
    jobs: Vec<ObservedJob>,
}

impl Agent {
    async fn run(mut self, controllers: Vec<String>) {
        let mut place = self.number;
        loop {
            let address = &controllers[place % controllers.len()];
            // When a session ends for any reason, try the next controller.
            let _ = self.session(address).await;
            place += 1;
            sleep(RECONNECT_DELAY).await;
        }
    }

    async fn session(&mut self, address: &str) -> std::result::Result<(), Status> {
        let endpoint = Endpoint::from_shared(format!("http://{address}"))
            .map_err(|e| Status::internal(e.to_string()))?
            .connect_timeout(CONNECT);
        let channel = endpoint.connect().await.map_err(|e| Status::unavailable(e.to_string()))?;
        let (messages, outbound) = mpsc::channel(4);
        let send = async |message| {
            let message = AgentMessage { message: Some(message) };
            messages.send(message).await.map_err(|_| Status::unavailable("closed"))
        };
        send(agent_message::Message::Hello(self.hello())).await?;
        let outbound = stream::unfold(outbound, |mut outbound| async {
            outbound.recv().await.map(|message| (message, outbound))
        });
        let mut client =
            SessionServiceClient::new(channel.clone()).max_decoding_message_size(64 << 20);
        let opened = timeout(CONNECT * 5, client.open_session(Box::pin(outbound))).await;
        let mut inbound = opened.map_err(|_| Status::unavailable("no answer"))??.into_inner();
        let (mut sequence, mut taken_in) = (0, 0);
        let mut tick = interval(Duration::from_secs(1));
        tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let offset = USAGE_INTERVAL * (self.number % 1000) as u32 / 1000;
        let mut book = interval_at(Instant::now() + offset, USAGE_INTERVAL);
        loop {
            tokio::select! {
                _ = book.tick() => self.book(&channel, Duration::ZERO),
                Ok(()) = self.book_now.changed() => self.book(&channel, offset / 30),
                message = inbound.message() => match message?.and_then(|message| message.message) {
                    Some(controller_message::Message::Desired(desired)) => {
                        if taken_in == 0 {
                            // The first report is complete.
                            let keys = self.parts.keys().filter(|key| desired.parts.iter().all(|p| p.key != **key));
                            let gone = keys.map(|key| DesiredPart { key: key.clone(), ..DesiredPart::default() });
                            let gone = gone.collect();
                            self.take(Desired { parts: gone, ..Desired::default() });
                        }
                        taken_in = desired.sequence;
                        self.take(desired);
                        tick.reset_immediately();
                    }
                    Some(_) => {}
                    None => return Ok(()),
                },
                _ = tick.tick() => {
                    sequence += 1;
                    let report = self.report(sequence, taken_in);
                    send(agent_message::Message::Report(report)).await?;
                }
            }
        }
    }

    fn book(&mut self, channel: &Channel, delay: Duration) {
        let mut meter = MeterServiceClient::new(channel.clone());
        let (request, booked) = (self.usage(), self.booked.clone());
        tokio::spawn(async move {
            sleep(delay).await;
            if meter.book_usage(request).await.is_ok() {
                booked.send_modify(|booked| *booked += 1);
            }
        });
    }

    fn usage(&mut self) -> BookUsageRequest {
        let hour = UNIX_EPOCH.elapsed().unwrap_or_default().as_secs().cast_signed() / 3600;
        let consumed =
            Some(Consumed { running_ms: 300_000, net_out_bytes: 1 << 20, ..Consumed::default() });
        let entry = |domain: &ObservedDomain| UsageEntry {
            domain: domain.name.clone(),
            domain_uid: domain.uid.clone(),
            hour,
            consumed,
        };
        let entries = self.parts.values().flat_map(|part| &part.domains).map(entry).collect();
        self.batches += 1;
        let batch = UsageBatch { journal: self.hello().node_uid, sequence: self.batches, entries };
        BookUsageRequest { node: node_name(self.number), batch: Some(batch) }
    }

    fn hello(&self) -> Hello {
        let number = self.number;
        Hello {
            cluster_id: CLUSTER_ID.into(),
            node: node_name(number),
            node_uid: format!("00000000-0000-4000-8000-{number:012}"),
            boot_id: "boot".into(),
            address: self.address.clone(),
            capacity: Some(NodeCapacity {
                vcpus: 256,
                memory_bytes: 1 << 40,
                bios: true,
                uefi: true,
                xen: true,
                tpm: true,
            }),
            takes_changes: true,
            supports_failover: true,
            machine_version: drover_types::MachineVersion::LATEST.number(),
            agent_version: "simulated".into(),
            kernel_version: "simulated".into(),
            ..Hello::default()
        }
    }

    fn take(&mut self, desired: Desired) {
        let (mut before, mut now) = (0, 0);
        for part in desired.parts {
            let old = self.parts.remove(&part.key).unwrap_or_default();
            let new = made_part(&part);
            before += old.domains.len();
            now += new.domains.len();
            let uids = |part: &Part| {
                let domains = part.domains.iter().map(|domain| domain.uid.clone());
                domains
                    .chain(part.volumes.iter().map(|volume| volume.uid.clone()))
                    .chain(part.snapshots.iter().map(|snapshot| snapshot.uid.clone()))
                    .collect::<Vec<_>>()
            };
            let stays = uids(&new);
            self.gone.extend(uids(&old).into_iter().filter(|uid| !stays.contains(uid)));
            self.fresh.push(part.key.clone());
            self.parts.insert(part.key, new);
        }
        self.running.send_modify(|running| *running = *running + now - before);
    }

    fn report(&mut self, sequence: u64, desired_sequence: u64) -> Report {
        let mut report = Report {
            sequence,
            desired_sequence,
            usage: Some(NodeUsage::default()),
            pools: vec![ObservedPool {
                id: "ssd".into(),
                state: PoolState::Ready.into(),
                size_bytes: 1 << 44,
                used_bytes: sequence << 20,
                overcommit: 1.0,
                ..ObservedPool::default()
            }],
            only_changes: sequence > 1,
            same_images: sequence > 1,
            jobs: self.parts.get("").map(|rest| rest.jobs.clone()).unwrap_or_default(),
            gone: std::mem::take(&mut self.gone),
            ..Report::default()
        };
        let mut say = |index: usize, part: &Part| {
            // Simulate a light CPU load that changes every second.
            let cpu_millicores = u32::try_from((sequence as usize + index) % 100).unwrap_or(0);
            let usage = Some(DomainUsage { cpu_millicores, ..DomainUsage::default() });
            let domains = part.domains.iter().cloned();
            report.domains.extend(domains.map(|domain| ObservedDomain { usage, ..domain }));
            report.volumes.extend(part.volumes.iter().cloned());
            report.snapshots.extend(part.snapshots.iter().cloned());
        };
        let fresh = std::mem::take(&mut self.fresh);
        if sequence == 1 || (sequence + self.number as u64).is_multiple_of(METRICS_INTERVAL_SECS) {
            self.parts.values().enumerate().for_each(|(index, part)| say(index, part));
        } else {
            fresh.iter().filter_map(|key| self.parts.get(key)).for_each(|part| say(0, part));
        }
        report
    }
}

fn made_part(part: &DesiredPart) -> Part {
    let taken = |part: &WantedSnapshotPart| ObservedSnapshot {
        uid: part.uid.clone(),
        volume_uid: part.volume_uid.clone(),
        pool: part.pool.clone(),
        state: SnapshotState::Ready.into(),
        ..ObservedSnapshot::default()
    };
    let state = JobState::Succeeded.into();
    let done = |job: &Job| ObservedJob { id: job.id.clone(), state, ..ObservedJob::default() };
    Part {
        snapshots: part.snapshots.iter().flat_map(|snapshot| &snapshot.parts).map(taken).collect(),
        jobs: part.jobs.iter().map(done).collect(),
        domains: part.domains.iter().map(observed).collect(),
        volumes: part.volumes.iter().map(made).collect(),
    }
}

fn observed(assignment: &Assignment) -> ObservedDomain {
    let stops = matches!(
        &assignment.role,
        Some(assignment::Role::Owner(owner)) if owner.power() == PowerState::Stopped
    );
    let state = if stops { ObservedState::Stopped } else { ObservedState::Running };
    let spec = assignment.spec.as_ref();
    ObservedDomain {
        vcpus: spec.map_or(0, |spec| spec.vcpus),
        memory_bytes: spec.map_or(0, |spec| spec.memory_bytes),
        interface_count: spec.map_or(0, |spec| spec.interfaces.len() as u32),
        uid: assignment.uid.clone(),
        name: assignment.name.clone(),
        epoch: assignment.epoch,
        state: state.into(),
        ..ObservedDomain::default()
    }
}

fn made(wanted: &WantedVolume) -> ObservedVolume {
    ObservedVolume {
        uid: wanted.uid.clone(),
        pool: wanted.pool.clone(),
        state: VolumeState::Ready.into(),
        size_bytes: wanted.size_bytes,
        allocated_bytes: wanted.size_bytes / 4,
        ..ObservedVolume::default()
    }
}
