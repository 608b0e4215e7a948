//! The node task, which owns all domain tasks. It distributes the assignments in the controller's
//! `Desired` message, starts tasks for new domains and assembles the node's report. It never waits
//! for a domain.
//!
//! The task first inspects the domains, the network and the pools. Commands wait until then, so no
//! report omits what is merely unknown.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::panic::catch_unwind;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use drover_proto::agent::v1::assignment::Role;
use drover_proto::agent::v1::{
    Assignment, Desired, Hosts, ObservedDomain, ObservedJob, ObservedReplica, Overlays, Peers,
    Welcome,
};
use drover_proto::v1::{DomainUsage, NodeUsage};
use drover_telemetry::tasks;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, MissedTickBehavior};

use crate::cluster::hosts::KnownHosts;
use crate::cluster::membership::{Membership, StateRejection};
use crate::desired::{DesiredDomain, is_uid};
use crate::domain::{Domain, DomainView, NodeContext};
use crate::error::{Error, blocking};
use crate::history::{self, Histories};
pub use crate::jobs::FailoverHook;
use crate::jobs::Jobs;
use crate::lease::Leases;
use crate::meter::Meter;
use crate::net::dhcp::DhcpServers;
use crate::net::firewall::{DomainFirewall, DropCounters, Firewalls};
use crate::net::floating::FloatingAnnouncer;
use crate::net::flush_guard::{FlushGuard, watch_deletions};
use crate::net::metadata::MetadataServers;
use crate::net::routing::{self, BootCounter, Router};
use crate::observe::{note_newer_sizes, shorten};
use crate::shutdown::ShutdownRelay;
use crate::state::assignment_cache::AssignmentCache;
use crate::state::identity::StateDir;
use crate::state::state_entry::StateEntry;
use crate::storage::{DesiredStorage, View as StorageView, VolumeUser};
use crate::usage::Sampler;
use crate::usage::contention::{self, ContentionSampler};
use crate::usage::cpu_wait::cpu_limit;
use crate::{local_start, net, startup};

/// Timeout for the initial observation of all domains; the first report does not wait for hung
/// ones.
const FIRST_OBSERVATION_TIMEOUT: Duration = Duration::from_secs(10);
const COMMANDS_MAX: usize = 16;
/// Interval for checking the firewall's rules and reading its counters.
const FIREWALL_TICK: Duration = Duration::from_secs(10);

/// The session's handle to the node task.
#[derive(Debug, Clone)]
pub struct NodeHandle {
    commands: mpsc::Sender<Command>,
    changed: watch::Receiver<u64>,
    started: watch::Receiver<bool>,
    hosts: KnownHosts,
    pub(crate) membership: Membership,
    pub(crate) leases: Leases,
    pub(crate) meter: Meter,
    pub(crate) histories: Histories,
    pub(crate) shutdown: Arc<ShutdownRelay>,
}

/// The observed state of the node.
#[derive(Debug, Clone, Default)]
pub struct NodeReport {
    /// CPU, memory and contention of the host.
    pub usage: NodeUsage,
    /// Every domain that still has state on the node.
    pub domains: Vec<ObservedDomain>,
    /// Pools, volumes, snapshots and images.
    pub storage: Arc<StorageView>,
    /// The node's IP addresses.
    pub host_addresses: Vec<IpAddr>,
    /// Every job in the desired state.
    pub jobs: Vec<ObservedJob>,
    /// Every replica that exists or is wanted.
    pub replicas: Vec<ObservedReplica>,
    /// The domains for which the node has forwarded nothing for long enough.
    pub quiet_domains: Vec<String>,
    /// The domains for which NAT has recently dropped a new connection.
    pub nat_limited_domains: Vec<String>,
    /// Why the desired routes, tunnels or firewall rules are not in force; empty if they are.
    pub routing_error: String,
    /// Whether the host's kernel can encrypt migrations.
    pub has_kernel_tls: bool,
    /// Whether the operator has turned that encryption off.
    pub allows_unencrypted_migrations: bool,
    /// Why the node's CPU is not safe for guests, if so.
    pub cpu_fault: Option<String>,
    /// The MTU of each bridge.
    pub bridge_mtus: BTreeMap<String, u32>,
    /// The bridges that filter VLANs.
    pub vlan_bridges: Vec<String>,
}

/// The parts of the agent that change the host's network.
#[derive(Debug)]
pub struct HostNetwork {
    /// The rules of the node and its domains.
    pub firewalls: Firewalls,
    /// Routed and private networks.
    pub router: Router,
    /// Stops traffic while the rules of both are missing.
    pub flush_guard: FlushGuard,
    /// Moves subnets to this node.
    pub failover_hook: Option<FailoverHook>,
}

#[derive(Debug)]
enum Command {
    Desired { desired: Box<Desired>, reply: oneshot::Sender<Result<(), StateRejection>> },
    NodeReport { in_full: bool, reply: oneshot::Sender<NodeReport> },
    Hosts(Hosts),
    Peers(Peers),
    Overlays(Overlays),
    BeginSession { sends_releases: bool },
    Release(Vec<String>),
}

impl NodeHandle {
    /// Waits until the domains and pools have been inspected, or for as long as that may take.
    pub async fn started(&self) {
        // If the node task has ended, the agent is exiting.
        let _ = self.started.clone().wait_for(|started| *started).await;
    }

    /// Returns once the node task has not responded for `limit`.
    pub(crate) async fn stalled(&self, limit: Duration) -> Error {
        loop {
            tokio::time::sleep(limit / 10).await;
            if tokio::time::timeout(limit, self.report(false)).await.is_err() {
                return Error::Domain(format!(
                    "the agent has made no progress for {} s, and exits to be restarted; check \
                     the node's system disk and dmesg",
                    limit.as_secs()
                ));
            }
        }
    }

    /// Begins a session that [`Membership`] has accepted.
    pub(crate) async fn begin_session(&self, welcome: &Welcome) {
        let sends_releases = !welcome.cluster_uid.is_empty();
        let _ = self.commands.send(Command::BeginSession { sends_releases }).await;
    }

    /// Stops and removes those of these domains that are unassigned.
    pub(crate) async fn release(&self, uids: Vec<String>) {
        // If the agent is stopping, it reports these domains again after its next start.
        let _ = self.commands.send(Command::Release(uids)).await;
    }

    /// Sets a desired state that [`Membership`] has accepted, towards which the agent then reconciles.
    pub(crate) async fn apply(&self, desired: Desired) -> Result<(), StateRejection> {
        let (reply, answer) = oneshot::channel();
        let command = Command::Desired { desired: Box::new(desired), reply };
        self.commands.send(command).await.map_err(|_| StateRejection::Ending)?;
        answer.await.unwrap_or(Err(StateRejection::Ending))
    }

    /// Keeps guests from these addresses, also after a restart.
    pub(crate) async fn set_hosts(&self, hosts: Hosts) {
        self.hosts.learn(hosts).await;
        // Sending fails only if the agent is stopping.
        let _ = self.commands.send(Command::Hosts(self.hosts.get())).await;
    }

    /// Sets the other nodes' tunnel endpoints.
    pub(crate) async fn set_peers(&self, peers: Peers) {
        let _ = self.commands.send(Command::Peers(peers)).await;
    }

    /// Sets the node's private networks.
    pub(crate) async fn set_overlays(&self, overlays: Overlays) {
        let _ = self.commands.send(Command::Overlays(overlays)).await;
    }

    /// The current report. With `in_full` it includes each domain's last assignment.
    pub async fn report(&self, in_full: bool) -> Result<NodeReport, Error> {
        let (reply, answer) = oneshot::channel();
        let sent = self.commands.send(Command::NodeReport { in_full, reply }).await;
        sent.map_err(|_| Error::Ended("node task"))?;
        answer.await.map_err(|_| Error::Ended("node task"))
    }

    /// A counter that is incremented when a change should be reported.
    pub fn changed(&self) -> watch::Receiver<u64> {
        self.changed.clone()
    }
}

/// Both steps that a session takes for a message.
#[cfg(test)]
impl NodeHandle {
    pub(crate) async fn welcome(&self, welcome: Welcome) -> Result<(), StateRejection> {
        self.membership.accept_welcome(&welcome).await?;
        self.begin_session(&welcome).await;
        Ok(())
    }

    pub(crate) async fn desire(&self, desired: Desired) -> Result<(), StateRejection> {
        self.membership.accept_desired(&desired).await?;
        self.apply(desired).await
    }
}

struct DomainTask {
    desired: watch::Sender<DesiredDomain>,
    view: watch::Receiver<DomainView>,
}

struct Node {
    context: Arc<NodeContext>,
    membership: Membership,
    has_kernel_tls: bool,
    domains: BTreeMap<String, DomainTask>,
    tasks: JoinSet<String>,
    jobs: Jobs,
    sampler: Sampler,
    contention: ContentionSampler,
    assignments: AssignmentCache,
    /// `None` if the agent does not manage the host's network, like `router`.
    firewalls: Option<Firewalls>,
    /// Why the last change of the rules failed.
    firewall_error: Option<String>,
    router: Option<Router>,
    flush_guard: Option<FlushGuard>,
    floating: FloatingAnnouncer,
    dhcp: DhcpServers,
    metadata: MetadataServers,
    /// Assignments that are withheld until their firewall rules are installed.
    held_back: BTreeMap<String, DesiredDomain>,
    /// The domains in this session's last `Desired`. `None` with an older controller, which sends
    /// no explicit releases: any domain that it omits is removed.
    listed: Option<BTreeSet<String>>,
    /// Domains that the controller has neither listed nor released. They are left untouched (I4).
    unassigned: BTreeSet<String>,
    /// A controller has sent a desired state to this process.
    has_desired: bool,
}

/// Creates the bridge, and starts the node task and a task for each domain that has files here. Only
/// quick steps that can fail happen before this returns, because the session begins next.
pub async fn start(
    context: Arc<NodeContext>,
    home: StateDir,
    network: HostNetwork,
) -> Result<NodeHandle, Error> {
    let bridge = context.bridge.clone();
    blocking(move || net::ensure_bridge(&bridge)).await?;
    start_with(context, home, Some(network)).await
}

/// As [`start`], without any change to the host's network, and with a wait for the inspection.
#[cfg(test)]
pub(crate) async fn start_without_network(
    context: Arc<NodeContext>,
    home: StateDir,
) -> Result<NodeHandle, Error> {
    let node = start_with(context, home, None).await?;
    node.started().await;
    Ok(node)
}

pub(crate) async fn start_with(
    context: Arc<NodeContext>,
    home: StateDir,
    network: Option<HostNetwork>,
) -> Result<NodeHandle, Error> {
    let (firewalls, router, flush_guard, hook) = match network {
        Some(HostNetwork { firewalls, router, flush_guard, failover_hook }) => {
            (Some(firewalls), Some(router), Some(flush_guard), failover_hook)
        }
        None => (None, None, None, None),
    };
    let dirs = context.dirs.clone();
    let (uids, assignments, hosts) = blocking(move || {
        drover_storage::create_dir(&StateEntry::Domains.path(&dirs.state))?;
        drover_storage::create_dir(&dirs.run.join("domains"))?;
        let assignments = AssignmentCache::open(StateEntry::Assignments.path(&dirs.state))?;
        Ok((dirs.domains()?, assignments, KnownHosts::open(&dirs.state)))
    })
    .await?;
    let (sender, commands) = mpsc::channel(COMMANDS_MAX);
    let (started_sink, started) = watch::channel(false);
    let membership = Membership::new(home, context.leases.clone());
    membership.set_has_domains(!uids.is_empty());
    let handle = NodeHandle {
        commands: sender,
        changed: context.changed.subscribe(),
        started,
        hosts: hosts.clone(),
        membership: membership.clone(),
        leases: context.leases.clone(),
        meter: context.meter.clone(),
        histories: context.histories.clone(),
        shutdown: Arc::new(ShutdownRelay::new(&context.dirs)),
    };
    let mut node = Node {
        jobs: Jobs::new(context.storage.clone(), context.changed.clone()).with_hook(hook),
        context,
        membership,
        has_kernel_tls: false,
        domains: BTreeMap::new(),
        tasks: JoinSet::new(),
        sampler: Sampler::default(),
        contention: ContentionSampler::default(),
        assignments,
        firewalls,
        firewall_error: None,
        router,
        flush_guard,
        floating: FloatingAnnouncer::default(),
        dhcp: DhcpServers::default(),
        metadata: MetadataServers::default(),
        held_back: BTreeMap::new(),
        listed: None,
        unassigned: BTreeSet::new(),
        has_desired: false,
    };
    tasks::spawn("node", async move {
        node.set_hosts(hosts.get()).await;
        node.inspect(uids).await;
        started_sink.send_replace(true);
        node.run(commands).await;
    });
    Ok(handle)
}

impl Node {
    /// Finds the node's state. Domains come first: a lease is renewed only once its VMM is found.
    async fn inspect(&mut self, uids: Vec<String>) {
        self.context.quiescer.release_leftovers(&uids);
        if let Some(firewalls) = &mut self.firewalls {
            let is_isolated =
                |uid: &&String| self.assignments.of(uid).is_some_and(|current| current.isolated);
            firewalls.keep_isolated(uids.iter().filter(is_isolated).cloned());
        }
        for uid in &uids {
            self.add(uid.clone(), DesiredDomain::Unknown);
        }
        startup::phase("domains", self.await_first_observations()).await;
        tracing::info!(domains = self.domains.len(), "loaded existing domains");
        startup::phase("network", self.inspect_network(uids)).await;
        let probe = blocking(|| Ok(*crate::host::HAS_KERNEL_TLS));
        self.has_kernel_tls = startup::phase("kernel-tls", probe).await.unwrap_or(false);
        startup::phase("pools", self.context.storage.first_scan()).await;
    }

    async fn inspect_network(&mut self, uids: Vec<String>) {
        let Some(router) = &mut self.router else { return };
        match blocking(move || net::remove_leftover_taps(&uids)).await {
            Ok(taps) if taps.is_empty() => {}
            Ok(taps) => tracing::info!(?taps, "removed taps that belong to no domain"),
            Err(error) => tracing::warn!(%error, "cannot remove taps that belong to no domain"),
        }
        // The first report has the routed bridge's MTU.
        router.tick().await;
        tasks::spawn("tap monitor", self.context.taps.clone().run(self.context.changed.clone()));
    }

    async fn run(mut self, mut commands: mpsc::Receiver<Command>) {
        let mut firewall_tick = tokio::time::interval(FIREWALL_TICK);
        firewall_tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut routing_tick = tokio::time::interval(routing::INTERVAL);
        routing_tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut contention_tick = tokio::time::interval(contention::INTERVAL);
        contention_tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
        // Without this signal, the ticks restore the tables.
        let table_deleted = self.flush_guard.as_ref().and_then(|_| {
            watch_deletions()
                .inspect_err(|error| tracing::warn!(%error, "cannot watch nftables"))
                .ok()
        });
        let table_deleted = table_deleted.unwrap_or_default();
        loop {
            self.arm_flush_guard().await;
            self.monitor_taps();
            self.membership.set_has_domains(!self.domains.is_empty());
            tokio::select! {
                _ = firewall_tick.tick() => self.refresh_firewalls().await,
                _ = routing_tick.tick() => {
                    self.refresh_routing().await;
                    self.start_locally().await;
                }
                _ = contention_tick.tick() => self.sample_contention().await,
                () = table_deleted.notified() => {
                    self.flush_guard.iter_mut().for_each(FlushGuard::invalidate);
                    self.router.iter_mut().for_each(Router::doubt_tables);
                    self.refresh_firewalls().await;
                    self.refresh_routing().await;
                }
                command = commands.recv() => match command {
                    Some(Command::Desired { desired, reply }) => {
                        // The desired state applies even if the session has ended meanwhile.
                        let _ = reply.send(self.desire(*desired).await);
                    }
                    Some(Command::NodeReport { in_full, reply }) => {
                        let mut report = self.report();
                        for domain in &mut report.domains {
                            domain.unassigned = self.unassigned.contains(&domain.uid);
                            if in_full || domain.unassigned {
                                domain.assignment = self.assignments.of(&domain.uid).cloned().map(Box::new);
                            }
                        }
                        let _ = reply.send(report);
                    }
                    Some(Command::BeginSession { sends_releases }) => {
                        self.listed = sends_releases.then(BTreeSet::new);
                    }
                    Some(Command::Release(uids)) => self.release(&uids),
                    Some(Command::Hosts(hosts)) => self.set_hosts(hosts).await,
                    Some(Command::Peers(peers)) => {
                        if let Some(router) = &mut self.router {
                            router.set_peers(peers).await;
                        }
                    }
                    Some(Command::Overlays(overlays)) => {
                        if let Some(router) = &mut self.router {
                            router.set_overlays(overlays).await;
                        }
                    }
                    None => return,
                },
                Some(ended) = self.tasks.join_next() => self.forget(ended).await,
            }
        }
    }

    async fn set_hosts(&mut self, hosts: Hosts) {
        let machines = hosts.addresses.iter().filter_map(|text| text.parse().ok());
        *self.context.storage.hosts.lock() = machines.collect();
        if let Some(firewalls) = &mut self.firewalls {
            firewalls.set_hosts(&hosts).await;
        }
    }

    /// Uses the stored assignments, so that taps are repaired and served without a controller too.
    fn monitor_taps(&mut self) {
        self.dhcp.forget_ended();
        self.metadata.forget_ended();
        for (uid, task) in &self.domains {
            if let Some(assignment) = self.assignments.of(uid) {
                self.context.taps.watch(assignment, &self.context.bridge, &task.view);
                self.dhcp.serve(assignment, &task.view);
                self.metadata.serve(assignment, &task.view);
            }
        }
    }

    fn add(&mut self, uid: String, desired: DesiredDomain) {
        self.add_after(None, uid, desired);
    }

    fn add_after(&mut self, pause: Option<Duration>, uid: String, desired: DesiredDomain) {
        let (desired, desired_source) = watch::channel(desired);
        let (view_sink, view) = watch::channel(DomainView::default());
        let task = Domain::new(self.context.clone(), uid.clone(), desired_source, view_sink);
        self.context.histories.hold(&uid);
        let task = Box::pin(task.run());
        self.tasks.spawn(async move {
            if let Some(pause) = pause {
                tokio::time::sleep(pause).await;
            }
            task.await
        });
        self.domains.insert(uid, DomainTask { desired, view });
    }

    /// Waits until each task has observed its domain once.
    async fn await_first_observations(&mut self) {
        let deadline = Instant::now() + FIRST_OBSERVATION_TIMEOUT;
        for (uid, task) in &mut self.domains {
            let looked = task.view.wait_for(|view| view.looked);
            if tokio::time::timeout_at(deadline, looked).await.is_err() {
                tracing::warn!(uid, "the domain could not be inspected within 10 s");
            }
        }
    }

    /// Finds the domains that this session's controller has never listed: it may have no record of
    /// them.
    fn find_unassigned(&mut self, assignments: &[Assignment]) {
        self.unassigned.clear();
        let Some(listed) = &mut self.listed else { return };
        let before = std::mem::replace(listed, assignments.iter().map(|a| a.uid.clone()).collect());
        for (uid, task) in &self.domains {
            if !listed.contains(uid)
                && !before.contains(uid)
                && *task.desired.borrow() != DesiredDomain::Absent
            {
                self.unassigned.insert(uid.clone());
            }
        }
    }

    fn release(&mut self, uids: &[String]) {
        for uid in uids {
            if self.unassigned.remove(uid)
                && let Some(task) = self.domains.get(uid)
            {
                self.assignments.forget(uid);
                set_desired(task, DesiredDomain::Absent);
            }
        }
    }

    async fn desire(&mut self, desired: Desired) -> Result<(), StateRejection> {
        self.has_desired = true;
        let mut used = BTreeMap::new();
        for domain in &desired.domains {
            let user =
                VolumeUser { domain: domain.name.clone(), operation: domain.operation.clone() };
            let disks = domain.disks.iter().chain(&domain.memory);
            used.extend(disks.map(|disk| (disk.volume_uid.clone(), user.clone())));
        }
        // Before the volumes: it decides whether a deleted one becomes a replica.
        self.context.storage.replicas.desire(&desired);
        self.context.storage.bandwidth.set_limit(desired.copy_bandwidth_max);
        let Desired {
            domains,
            volumes,
            garbage,
            snapshots,
            jobs,
            routes,
            kernel,
            images,
            bases,
            ..
        } = desired;
        self.jobs.desire(jobs);
        // Update storage first: the domain tasks look up their disks among these volumes.
        let desired = DesiredStorage { volumes, garbage, snapshots, used, kernel, images, bases };
        self.context.storage.desire(desired).await.map_err(|_| StateRejection::Ending)?;
        self.find_unassigned(&domains);
        self.assignments.keep(&domains, &self.unassigned);
        // A migration must not begin before its routes are in place.
        if let Some(router) = &mut self.router {
            router.set_routes(routes, &self.unassigned).await;
            router.set_interfaces(&domains).await;
            // Before the guest boots, so that it loses no connection of its own.
            let generation = |domain: &Assignment| match &domain.role {
                Some(Role::Owner(owner)) => Some((domain.uid.clone(), owner.start_generation)),
                _ => None,
            };
            router
                .note_boots(BootCounter::Starts, domains.iter().filter_map(generation).collect())
                .await;
            self.floating.update(&domains, &self.context.bridge);
        }
        let mut assigned: BTreeMap<String, DesiredDomain> = BTreeMap::new();
        for assignment in domains {
            if is_uid(&assignment.uid) {
                assigned.insert(assignment.uid.clone(), parse(assignment));
            } else {
                tracing::error!(
                    uid = assignment.uid,
                    "ignoring an assignment whose uid is not a UUID"
                );
            }
        }
        self.held_back.clear();
        self.set_firewalls(&mut assigned).await;
        for (uid, task) in &self.domains {
            let unlisted = if self.unassigned.contains(uid) {
                DesiredDomain::Unknown
            } else {
                DesiredDomain::Absent
            };
            set_desired(task, assigned.remove(uid).unwrap_or(unlisted));
        }
        for (uid, desired) in assigned {
            self.add(uid, desired);
        }
        Ok(())
    }

    /// Installs firewall rules before the domain tasks create interfaces. If that fails, a domain
    /// gets the error instead of its assignment and is left unchanged.
    async fn set_firewalls(&mut self, assigned: &mut BTreeMap<String, DesiredDomain>) {
        let Some(firewalls) = &mut self.firewalls else { return };
        // Unassigned domains keep their last rules, also when the tables are rebuilt after a
        // restart.
        let last = |uid: &String| Some((uid.clone(), parse(self.assignments.of(uid)?.clone())));
        let unassigned: BTreeMap<_, _> = self.unassigned.iter().filter_map(last).collect();
        let guards = assigned.iter().chain(&unassigned).filter_map(|(uid, desired)| {
            // Isolation applies even if the rest of the assignment is invalid.
            if self.assignments.of(uid).is_some_and(|current| current.isolated) {
                return Some((uid.clone(), DomainFirewall::isolated()));
            }
            let spec = &desired.assigned()?.spec;
            let firewall = spec.firewall.clone().unwrap_or_default();
            let assigned = self
                .assignments
                .of(uid)
                .map(|current| current.interfaces.clone())
                .unwrap_or_default();
            let interfaces = spec.interfaces.clone();
            let metadata_address = desired.assigned()?.metadata_address;
            Some((
                uid.clone(),
                DomainFirewall {
                    interfaces,
                    firewall,
                    assigned,
                    metadata_address,
                    is_isolated: false,
                },
            ))
        });
        let guards: BTreeMap<String, DomainFirewall> = guards.collect();
        self.firewall_error = firewalls.apply(&guards).await.err();
        let Some(why) = &self.firewall_error else { return };
        tracing::error!(why, "cannot apply domain firewall rules");
        for (uid, guard) in guards {
            if guard.is_open() || firewalls.holds(&uid, &guard) {
                continue;
            }
            if let Some(desired) = assigned.get_mut(&uid) {
                let reason =
                    format!("cannot apply the firewall rules on node {}: {why}", self.context.node);
                let current = std::mem::replace(desired, DesiredDomain::Invalid(reason));
                self.held_back.insert(uid, current);
            }
        }
    }

    async fn arm_flush_guard(&mut self) {
        if let (Some(guard), Some(firewalls), Some(router)) =
            (&mut self.flush_guard, &self.firewalls, &self.router)
            && let Err(why) = guard.arm(firewalls, router).await
        {
            tracing::warn!(why, "cannot guard against a flush of the firewall");
        }
    }

    /// Executes a request of `drover-agent start-local`.
    async fn start_locally(&mut self) {
        let Some(uids) = local_start::take_request(&self.context.dirs, self.has_desired) else {
            return;
        };
        let cached = uids.iter().filter_map(|uid| self.assignments.of(uid));
        let allowed = cached.filter(|cached| local_start::obstacle(cached).is_none());
        let mut assigned: BTreeMap<_, _> =
            allowed.map(|it| (it.uid.clone(), parse(it.clone()))).collect();
        tracing::warn!(domains = assigned.len(), "starting domains without a controller");
        // The others keep their firewall rules.
        self.unassigned =
            self.domains.keys().filter(|uid| !assigned.contains_key(*uid)).cloned().collect();
        self.set_firewalls(&mut assigned).await;
        self.unassigned.clear();
        for (uid, desired) in assigned {
            self.domains.get(&uid).into_iter().for_each(|task| set_desired(task, desired.clone()));
        }
    }

    async fn refresh_routing(&mut self) {
        let Some(router) = &mut self.router else { return };
        let reboots = |(uid, task): (&String, &DomainTask)| {
            Some((uid.clone(), task.view.borrow().observed.as_ref()?.reboot_count.into()))
        };
        router
            .note_boots(BootCounter::Reboots, self.domains.iter().filter_map(reboots).collect())
            .await;
        if router.tick().await {
            self.context.changed.send_modify(|count| *count += 1);
        }
    }

    async fn sample_contention(&mut self) {
        let vmm = |task: &DomainTask| {
            let view = task.view.borrow();
            let usage = view.observed.as_ref().and_then(|observed| observed.usage);
            let limit =
                task.desired.borrow().assigned().and_then(|own| cpu_limit(&own.spec, usage));
            Some((view.pid?, limit))
        };
        let vmms = self.domains.values().filter_map(vmm).collect();
        let uplinks = self.router.as_ref().map(|router| router.status().borrow().uplinks.clone());
        let (bridge, mut sampler) =
            (self.context.bridge.clone(), std::mem::take(&mut self.contention));
        let sample = move || {
            let ports = net::uplink::ports(&uplinks.unwrap_or_default(), &bridge);
            sampler.sample(Instant::now(), Path::new("/proc"), &vmms, ports);
            Ok(sampler)
        };
        self.contention = blocking(sample).await.unwrap_or_default();
    }

    async fn refresh_firewalls(&mut self) {
        let Some(firewalls) = &mut self.firewalls else { return };
        firewalls.refresh().await;
        for uid in self.domains.keys() {
            self.context.histories.record_drops(uid, firewalls.dropped(uid), history::now());
        }
        if self.held_back.is_empty() {
            return;
        }
        let mut assigned = std::mem::take(&mut self.held_back);
        self.set_firewalls(&mut assigned).await;
        for (uid, desired) in assigned {
            if let Some(task) = self.domains.get(&uid) {
                set_desired(task, desired);
            }
        }
    }

    /// Handles the exit of a domain task, after it removed its domain or panicked.
    async fn forget(&mut self, ended: Result<String, tokio::task::JoinError>) {
        match ended {
            Ok(uid) => {
                let Some(task) = self.domains.remove(&uid) else { return };
                let desired = task.desired.borrow().clone();
                if desired != DesiredDomain::Absent {
                    // The controller has assigned it again meanwhile.
                    self.add(uid, desired);
                } else {
                    self.context.histories.release(&uid);
                    if let Some(firewalls) = &mut self.firewalls {
                        firewalls.forget(&uid).await;
                    }
                }
            }
            Err(err) => {
                tracing::error!(%err, "a domain task panicked; restarting it");
                let dead: Vec<String> = self
                    .domains
                    .iter()
                    .filter(|(_, task)| task.view.has_changed().is_err())
                    .map(|(uid, _)| uid.clone())
                    .collect();
                for uid in dead {
                    let desired =
                        self.domains.remove(&uid).map(|task| task.desired.borrow().clone());
                    self.add_after(Some(tasks::RESTART_PAUSE), uid, desired.unwrap_or_default());
                }
            }
        }
        self.context.changed.send_modify(|count| *count += 1);
    }

    fn report(&mut self) -> NodeReport {
        let now = Instant::now();
        let storage = self.context.storage.view();
        let volumes = storage.volumes.iter().map(|volume| (volume.uid.as_str(), volume.size_bytes));
        let volumes = volumes.collect();
        let mut domains = Vec::with_capacity(self.domains.len());
        let mut pids = Vec::new();
        for (uid, task) in &self.domains {
            let view = task.view.borrow().clone();
            let mut observed = match (view.observed, task.desired.borrow().assigned()) {
                (Some(observed), _) => observed,
                // The task has not observed the domain yet; take the name from the assignment.
                (None, Some(assigned)) => ObservedDomain {
                    uid: uid.clone(),
                    name: assigned.name.clone(),
                    ..ObservedDomain::default()
                },
                // An unassigned domain must not appear deleted before its task has observed it.
                (None, None) if !view.looked => {
                    ObservedDomain { uid: uid.clone(), ..ObservedDomain::default() }
                }
                (None, None) => continue,
            };
            note_newer_sizes(&mut observed, &view.disks, &volumes);
            if let Some(dropped) = self.firewalls.as_ref().map(|firewalls| firewalls.dropped(uid))
                && dropped != DropCounters::default()
            {
                let usage = observed.usage.get_or_insert_with(DomainUsage::default);
                usage.net_foreign_source_frames = dropped.foreign;
                usage.net_denied_frames = dropped.denied;
                usage.net_over_limit_frames = dropped.over;
            }
            if let Some(pid) = view.pid {
                pids.push(pid);
                let usage = observed.usage.get_or_insert_with(DomainUsage::default);
                self.sampler.process(now, pid, usage);
                usage.cpu_wait_millicores = self.contention.cpu_wait(pid);
                observed.network_error = self.context.taps.error_of(uid);
            }
            if let Some(lease) = self.context.leases.status(uid) {
                // The session may be ahead of the domain's task, which would start the next VMM
                // without this generation.
                let is_applied = (task.desired.borrow().assigned())
                    .is_none_or(|assigned| assigned.lease_generation == lease.generation);
                observed.lease_generation = if is_applied { lease.generation } else { 0 };
                observed.lease_expired = lease.deadline.has_passed();
                // Both features arrived in the same version of the VMM.
                observed.supports_pool_change = true;
            }
            observed.supports_password_hashes = true;
            domains.push(observed);
        }
        self.sampler.keep_only(&pids);
        let host_addresses = self.firewalls.as_ref().map(|own| own.own_addresses().to_vec());
        let host_addresses = host_addresses.unwrap_or_default();
        let jobs = self.jobs.report();
        let routing = self.router.as_ref().map(|router| router.status().borrow().clone());
        let routing = routing.unwrap_or_default();
        let firewall_error = self.firewall_error.clone().filter(|_| !self.held_back.is_empty());
        let bridge_mtus = net::bridge_mtus();
        let vlan_bridges = bridge_mtus.keys().filter(|name| net::filters_vlans(name));
        NodeReport {
            has_kernel_tls: self.has_kernel_tls,
            allows_unencrypted_migrations: !self.context.migration_encryption,
            cpu_fault: self.context.smt.fault(),
            vlan_bridges: vlan_bridges.cloned().collect(),
            bridge_mtus,
            usage: NodeUsage {
                contention: Some(self.contention.node(&pids)),
                ..self.sampler.node(now)
            },
            domains,
            storage,
            host_addresses,
            jobs,
            replicas: self.context.storage.replicas.report(),
            quiet_domains: routing.quiet_domains,
            nat_limited_domains: routing.nat_limited_domains,
            routing_error: shorten(firewall_error.unwrap_or(routing.error)),
        }
    }
}

/// A panic over one tenant's settings must not end the agent, which would receive them again (I6).
fn parse(assignment: Assignment) -> DesiredDomain {
    catch_unwind(|| DesiredDomain::from_assignment(assignment)).unwrap_or_else(|_| {
        DesiredDomain::Invalid("the agent cannot read the domain's settings; see its log".into())
    })
}

fn set_desired(task: &DomainTask, desired: DesiredDomain) {
    task.desired.send_if_modified(|before| {
        let news = *before != desired;
        *before = desired;
        news
    });
}
