//! The calls that are measured, as a billing system makes them.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use drover_proto::v1::backup_service_client::BackupServiceClient;
use drover_proto::v1::cluster_service_client::ClusterServiceClient;
use drover_proto::v1::domain_service_client::DomainServiceClient;
use drover_proto::v1::network_service_client::NetworkServiceClient;
use drover_proto::v1::node_service_client::NodeServiceClient;
use drover_proto::v1::{
    BackupPolicy, BackupTarget, Boot, CordonNodeRequest, CreateBackupTargetRequest,
    CreateDomainRequest, CreateNetworkRequest, Disk, Domain, DomainSpec, GetNodeRequest,
    GetStatusRequest, ListDomainsRequest, Network, NetworkInterface, PlanDrainRequest,
    UncordonNodeRequest,
};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Status};

use crate::{Error, Result};

pub(super) const NETWORK: &str = "networks/customers";
const TARGET: &str = "backupTargets/nightly";
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a call is retried during a leader change.
const CALL_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Clone)]
pub(super) struct Calls {
    /// One channel per controller.
    channels: Vec<Channel>,
    /// Number of domains created.
    made: Arc<AtomicUsize>,
}

pub(super) fn failed(status: Status) -> Error {
    Error::other(format!("{:?}: {}", status.code(), status.message()))
}

/// Whether the call was queued on a closed connection, such as one from before a restart. A status
/// from a controller has no source.
fn was_not_sent(status: &Status) -> bool {
    status.code() == Code::Cancelled && std::error::Error::source(status).is_some()
}

impl Calls {
    pub(super) fn new(addresses: &[String]) -> Result<Self> {
        let channel = |address: &String| {
            let endpoint = Endpoint::from_shared(format!("http://{address}"));
            let endpoint = endpoint.map_err(|e| Error::other(format!("{address}: {e}")))?;
            Ok(endpoint.connect_timeout(ATTEMPT_TIMEOUT).connect_lazy())
        };
        let channels = addresses.iter().map(channel).collect::<Result<_>>()?;
        Ok(Self { channels, made: Arc::default() })
    }

    /// The connection to one controller, counted from 0.
    pub(super) fn to(&self, controller: usize) -> Vec<Channel> {
        vec![self.channels[controller].clone()]
    }

    pub(super) fn made(&self) -> usize {
        self.made.load(Ordering::Relaxed)
    }

    /// Tries the controllers in turn until one serves the call.
    async fn call<T, F>(&self, call: impl Fn(Channel) -> F) -> Result<T>
    where
        F: Future<Output = std::result::Result<T, Status>>,
    {
        let begun = Instant::now();
        let mut channels = self.channels.iter().cycle();
        loop {
            let Some(channel) = channels.next() else { return Err(Error::other("no controller")) };
            match call(channel.clone()).await {
                Ok(answer) => return Ok(answer),
                Err(status) if begun.elapsed() > CALL_TIMEOUT => return Err(failed(status)),
                Err(status) if status.code() == Code::Unavailable || was_not_sent(&status) => {
                    sleep(Duration::from_millis(20)).await;
                }
                Err(status) => return Err(failed(status)),
            }
        }
    }

    /// Waits until `nodes` nodes are ready.
    pub(super) async fn wait_ready(&self, nodes: usize, limit: Duration) -> Result<()> {
        self.lost_nodes(nodes, limit).await.map(drop)
    }

    /// Waits until all nodes are ready again, and returns the peak number of lost nodes.
    pub(super) async fn lost_nodes(&self, nodes: usize, limit: Duration) -> Result<u32> {
        let (begun, mut lost) = (Instant::now(), 0);
        // After a leader change, watch for one lease period plus a margin.
        let until = Duration::from_secs(if self.made() > 0 { 20 } else { 0 });
        while begun.elapsed() < limit {
            let status = self.call(|channel| async move {
                let mut client = ClusterServiceClient::new(channel);
                client.get_status(GetStatusRequest {}).await
            });
            let status = status.await?.into_inner();
            lost = lost.max(status.nodes_lost);
            let are_ready = usize::try_from(status.nodes_ready).is_ok_and(|ready| ready >= nodes);
            if are_ready && begun.elapsed() >= until {
                return Ok(lost);
            }
            sleep(Duration::from_millis(200)).await;
        }
        Err(Error::Timeout { what: format!("{nodes} ready nodes"), seconds: limit.as_secs() })
    }

    pub(super) async fn make_network(&self) -> Result<()> {
        let network = Network {
            name: NETWORK.into(),
            subnet: "10.0.0.0/12".into(),
            gateway: "10.0.0.1".into(),
            ..Network::default()
        };
        let request = CreateNetworkRequest { network: Some(network), ..Default::default() };
        let made = self.call(|channel| {
            let request = request.clone();
            async move { NetworkServiceClient::new(channel).create_network(request).await }
        });
        made.await.map(drop)
    }

    pub(super) async fn make_target(
        &self,
        directory: String,
        master_public_key: String,
    ) -> Result<()> {
        let target = BackupTarget {
            name: TARGET.into(),
            directory,
            master_public_key,
            ..Default::default()
        };
        let request = CreateBackupTargetRequest { target: Some(target), ..Default::default() };
        let made = self.call(|channel| {
            let request = request.clone();
            async move { BackupServiceClient::new(channel).create_backup_target(request).await }
        });
        made.await.map(drop)
    }

    async fn create(&self) -> Result<Duration> {
        let number = self.made.fetch_add(1, Ordering::Relaxed);
        let spec = DomainSpec {
            vcpus: 1,
            memory_bytes: 1 << 30,
            boot: Some(Boot { kernel: "/boot/vmlinuz".into(), ..Boot::default() }),
            disks: vec![Disk { size_bytes: 10 << 30, ..Disk::default() }],
            interfaces: vec![NetworkInterface { network: NETWORK.into(), ..Default::default() }],
            backup: Some(Box::new(BackupPolicy {
                target: TARGET.into(),
                interval: Some(prost_types::Duration { seconds: 24 * 3600, nanos: 0 }),
                keep_daily: 14,
                ..BackupPolicy::default()
            })),
            ..DomainSpec::default()
        };
        let name = format!("domains/customer-{number:06}");
        let domain = Domain { name, spec: Some(spec), ..Domain::default() };
        let request = CreateDomainRequest { domain: Some(domain), ..Default::default() };
        let begun = Instant::now();
        let made = self.call(|channel| {
            let request = request.clone();
            async move {
                match DomainServiceClient::new(channel).create_domain(request).await {
                    // An earlier attempt has committed, although its leader was replaced.
                    Err(status) if status.code() == Code::AlreadyExists => Ok(()),
                    result => result.map(drop),
                }
            }
        });
        Box::pin(made).await?;
        Ok(begun.elapsed())
    }

    /// Creates domains until there are `count`, and returns the number created.
    pub(super) async fn create_up_to(&self, count: usize, callers: usize) -> Result<usize> {
        let before = self.made();
        self.create_while(callers, move |calls| calls.made() + callers <= count).await?;
        while self.made() < count {
            self.create().await?;
        }
        Ok(self.made() - before)
    }

    /// Creates domains for `duration` and returns each call's latency.
    pub(super) async fn create_for(
        &self,
        duration: Duration,
        callers: usize,
    ) -> Result<Vec<Duration>> {
        let end = Instant::now() + duration;
        self.create_while(callers, move |_| Instant::now() < end).await
    }

    /// Creates `rate` domains per second (open loop). Returns each call's latency, measured from
    /// its scheduled start.
    pub(super) async fn create_at(
        &self,
        rate: u32,
        callers: usize,
        duration: Duration,
    ) -> Result<Vec<Duration>> {
        let (begun, mut tasks) = (Instant::now(), JoinSet::new());
        let pause = Duration::from_secs(1) / rate;
        for caller in 0..callers {
            let mut calls = self.clone();
            let places = calls.channels.len();
            calls.channels.rotate_left(caller % places);
            tasks.spawn(async move {
                let (mut times, mut due) = (Vec::new(), begun + pause * caller as u32);
                while due < begun + duration {
                    tokio::time::sleep_until(due).await;
                    calls.create().await?;
                    times.push(due.elapsed());
                    due += pause * callers as u32;
                }
                Ok::<_, Error>(times)
            });
        }
        let mut times = Vec::new();
        while let Some(ended) = tasks.join_next().await {
            times.extend(ended.map_err(|e| Error::other(e.to_string()))??);
        }
        Ok(times)
    }

    async fn create_while(
        &self,
        callers: usize,
        goes_on: impl Fn(&Self) -> bool + Clone + Send + 'static,
    ) -> Result<Vec<Duration>> {
        let mut tasks = JoinSet::new();
        for caller in 0..callers {
            let (mut calls, goes_on) = (self.clone(), goes_on.clone());
            let places = calls.channels.len();
            calls.channels.rotate_left(caller % places);
            tasks.spawn(async move {
                let mut times = Vec::new();
                while goes_on(&calls) {
                    times.push(calls.create().await?);
                }
                Ok::<_, Error>(times)
            });
        }
        let mut times = Vec::new();
        while let Some(ended) = tasks.join_next().await {
            times.extend(ended.map_err(|e| Error::other(e.to_string()))??);
        }
        Ok(times)
    }

    async fn times<T, F>(&self, count: usize, call: impl Fn(Channel) -> F) -> Result<Vec<Duration>>
    where
        F: Future<Output = std::result::Result<T, Status>>,
    {
        let mut times = Vec::new();
        for _ in 0..count {
            let begun = Instant::now();
            self.call(&call).await?;
            times.push(begun.elapsed());
        }
        Ok(times)
    }

    pub(super) async fn list_domains(&self, count: usize) -> Result<Vec<Duration>> {
        let request = ListDomainsRequest { page_size: 1000, ..Default::default() };
        let list = |channel| {
            let request = request.clone();
            async move {
                let client = DomainServiceClient::new(channel);
                client.max_decoding_message_size(64 << 20).list_domains(request).await
            }
        };
        self.times(count, list).await
    }

    pub(super) async fn get_node(&self, count: usize) -> Result<Vec<Duration>> {
        let request = GetNodeRequest { name: "nodes/host0000".into() };
        self.times(count, |channel| {
            let request = request.clone();
            async move { NodeServiceClient::new(channel).get_node(request).await }
        })
        .await
    }

    pub(super) async fn plan_drain(&self, count: usize) -> Result<Vec<Duration>> {
        let request = PlanDrainRequest { name: "nodes/host0000".into(), bandwidth_max: 0 };
        self.times(count, |channel| {
            let request = request.clone();
            async move { NodeServiceClient::new(channel).plan_drain(request).await }
        })
        .await
    }

    /// Commits one small write through any controller.
    pub(super) async fn write_once(&self, limit: Duration) -> Result<()> {
        let begun = Instant::now();
        let name = "nodes/host0000".to_owned();
        while begun.elapsed() < limit {
            for channel in &self.channels {
                let mut client = NodeServiceClient::new(channel.clone());
                let cordon = client.cordon_node(CordonNodeRequest { name: name.clone() });
                if let Ok(Ok(_)) = timeout(ATTEMPT_TIMEOUT, cordon).await {
                    let request = UncordonNodeRequest { name };
                    self.call(|channel| {
                        let request = request.clone();
                        async move { NodeServiceClient::new(channel).uncordon_node(request).await }
                    })
                    .await?;
                    return Ok(());
                }
            }
            sleep(Duration::from_millis(20)).await;
        }
        Err(Error::Timeout { what: "a write".into(), seconds: limit.as_secs() })
    }
}
