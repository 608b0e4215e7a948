//! One established session, as three loops that never wait for each other:
//!
//! ```text
//! controller ──► receive ──► Leases
//!                   └──► Backlog ──► relay ◄──► node task
//! controller ◄── Outbox ◄── reports ───┘
//!                   └── keep_alive: heartbeats
//! ```
//!
//! Only `relay` waits for the rest of the agent, so a busy node delays reports, but neither
//! heartbeats nor leases.

use std::time::Duration;

use drover_proto::agent::v1::controller_message::Message;
use drover_proto::agent::v1::{
    AgentMessage, ControllerMessage, Controllers, Desired, Hosts, Overlays, Peers, Release, Report,
    Trust, Welcome,
};
use parking_lot::Mutex;
use tokio::sync::{Notify, mpsc};
use tokio::time::{Instant, sleep_until};
use tonic::Streaming;

use super::delta::{DesiredState, LastReport};
use super::outbox::Outbox;
use crate::cluster::certificates::Certificates;
use crate::node::{NodeHandle, NodeReport};
use crate::startup;

/// Changes within this time go into one report.
const COALESCE: Duration = Duration::from_millis(20);
/// Changes that affect only statistics, such as CPU usage, are reported at this interval times the
/// number of domains, capped at [`STATS_INTERVAL_MAX`].
const STATS_INTERVAL: Duration = Duration::from_millis(100);
const STATS_INTERVAL_MAX: Duration = Duration::from_secs(10);

/// The newest message of each kind that is not applied yet. Each supersedes the one before, so the
/// backlog is bounded, and skipping some has the effect of a reconnection.
#[derive(Default)]
struct Backlog {
    trust: Option<Trust>,
    controllers: Option<Controllers>,
    hosts: Option<Hosts>,
    peers: Option<Peers>,
    overlays: Option<Overlays>,
    desired: Option<Desired>,
    release: Option<Release>,
}

struct Exchange<'a> {
    node: &'a NodeHandle,
    certificates: &'a Certificates,
    welcome: &'a Welcome,
    outbox: Outbox<'a>,
    backlog: Mutex<Backlog>,
    received: Notify,
}

/// Exchanges messages until the session ends, and returns the reason.
pub(super) async fn run(
    node: &NodeHandle,
    certificates: &Certificates,
    welcome: &Welcome,
    outbox: mpsc::Sender<AgentMessage>,
    inbox: Streaming<ControllerMessage>,
) -> String {
    let exchange = Exchange {
        node,
        certificates,
        welcome,
        outbox: Outbox::new(outbox, welcome, &node.leases),
        backlog: Mutex::default(),
        received: Notify::new(),
    };
    let mut credentials = certificates.credentials.clone();
    let is_plain = credentials.borrow_and_update().is_none();
    let Err(reason) = tokio::select! {
        ended = exchange.receive(inbox) => ended,
        ended = exchange.outbox.keep_alive() => ended,
        ended = Box::pin(exchange.relay()) => ended,
        Ok(()) = credentials.changed(), if is_plain => {
            Err("the node obtained a certificate; reconnecting with TLS".into())
        }
    };
    reason
}

impl Exchange<'_> {
    async fn receive(&self, mut inbox: Streaming<ControllerMessage>) -> Result<!, String> {
        let mut state = DesiredState::default();
        loop {
            let message = inbox.message().await.map_err(|status| super::describe(&status))?;
            match message.ok_or("closed by the controller")?.message {
                Some(Message::Desired(desired)) if self.welcome.takes_changes => {
                    self.accept(state.take(desired)).await?;
                }
                Some(Message::Desired(desired)) => self.accept(desired).await?,
                Some(Message::Lease(lease)) => self.outbox.take_lease(&lease),
                Some(Message::Readers(readers)) => self.certificates.grants.set(readers),
                Some(Message::Trust(new)) => self.defer(|current| current.trust = Some(new)),
                Some(Message::Controllers(new)) => {
                    self.defer(|current| current.controllers = Some(new))
                }
                Some(Message::Hosts(new)) => self.defer(|current| current.hosts = Some(new)),
                Some(Message::Peers(new)) => self.defer(|current| current.peers = Some(new)),
                Some(Message::Overlays(new)) => self.defer(|current| current.overlays = Some(new)),
                Some(Message::Release(new)) => self.defer(|current| current.release = Some(new)),
                Some(Message::Welcome(_)) | None => {}
            }
        }
    }

    async fn accept(&self, desired: Desired) -> Result<(), String> {
        let were_wanted = self.node.leases.are_wanted();
        self.node.membership.accept_desired(&desired).await.map_err(|why| why.to_string())?;
        if !were_wanted && self.node.leases.are_wanted() {
            // After a restart or a leader change, little may be left of the last lease.
            self.outbox.request_lease();
        }
        self.defer(|current| current.desired = Some(desired));
        Ok(())
    }

    fn defer(&self, add: impl FnOnce(&mut Backlog)) {
        add(&mut self.backlog.lock());
        self.received.notify_one();
    }

    /// Passes the backlog to the node task, and its reports to the controller.
    async fn relay(&self) -> Result<!, String> {
        self.node.begin_session(self.welcome).await;
        let mut changed = self.node.changed();
        let (mut desired_sequence, mut last_report) = (0, LastReport::default());
        let (began, mut stats_due) = (Instant::now(), Instant::now());
        loop {
            changed.mark_unchanged();
            let seen = self.node.report(self.welcome.recover).await;
            let mut report = full_report(seen.map_err(|why| why.to_string())?, desired_sequence);
            if report.fault.is_empty() {
                report.fault = self.node.membership.fault();
            }
            if self.welcome.takes_changes {
                let with_stats = stats_due <= Instant::now();
                if with_stats {
                    let domains = u32::try_from(report.domains.len()).unwrap_or(u32::MAX);
                    let pause = STATS_INTERVAL.saturating_mul(domains);
                    stats_due = Instant::now() + pause.min(STATS_INTERVAL_MAX);
                }
                report = last_report.shorten(report, with_stats);
            }
            self.outbox.report(report).await?;
            startup::finished("first-report", began.elapsed());
            let mut due = Instant::now() + self.outbox.report_interval();
            loop {
                tokio::select! {
                    () = self.received.notified() => {
                        let Some(sequence) = self.apply_backlog().await? else { continue };
                        desired_sequence = sequence;
                    }
                    news = changed.changed() => news.map_err(|_| "the agent is stopping")?,
                    () = sleep_until(due) => break,
                }
                due = due.min(Instant::now() + COALESCE);
            }
        }
    }

    /// Returns the sequence number of the desired state, if there was one. The order is the
    /// controller's: a desired state may need tunnels, and may reassign a released domain.
    async fn apply_backlog(&self) -> Result<Option<u64>, String> {
        let Backlog { trust, controllers, hosts, peers, overlays, desired, release } =
            std::mem::take(&mut *self.backlog.lock());
        if let Some(trust) = trust {
            self.certificates.take(trust).await;
        }
        if let Some(controllers) = controllers {
            self.certificates.controllers.learn(controllers.addresses).await;
        }
        if let Some(hosts) = hosts {
            self.node.set_hosts(hosts).await;
        }
        if let Some(peers) = peers {
            self.node.set_peers(peers).await;
        }
        if let Some(overlays) = overlays {
            self.node.set_overlays(overlays).await;
        }
        let sequence = desired.as_ref().map(|desired| desired.sequence);
        if let Some(desired) = desired {
            self.node.apply(desired).await.map_err(|why| why.to_string())?;
        }
        if let Some(release) = release {
            self.node.release(release.domain_uids).await;
        }
        Ok(sequence)
    }
}

fn full_report(seen: NodeReport, desired_sequence: u64) -> Report {
    Report {
        desired_sequence,
        usage: Some(seen.usage),
        wall_seconds: super::wall_seconds(),
        seals_migrations: seen.has_kernel_tls && !seen.allows_unencrypted_migrations,
        has_kernel_tls: seen.has_kernel_tls,
        allows_unencrypted_migrations: seen.allows_unencrypted_migrations,
        fault: seen.cpu_fault.unwrap_or_default(),
        host_addresses: seen.host_addresses.iter().map(ToString::to_string).collect(),
        vlan_bridges: seen.vlan_bridges,
        bridge_mtus: seen.bridge_mtus,
        jobs: seen.jobs,
        replicas: seen.replicas,
        bases: seen.storage.bases.clone(),
        quiet_domains: seen.quiet_domains,
        nat_limited_domains: seen.nat_limited_domains,
        routing_error: seen.routing_error,
        domains: seen.domains,
        pools: seen.storage.pools.clone(),
        volumes: seen.storage.volumes.clone(),
        images: seen.storage.images.clone(),
        snapshots: seen.storage.snapshots.clone(),
        ..Report::default()
    }
}
