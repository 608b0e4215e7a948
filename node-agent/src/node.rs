//! The node task, which owns all domain tasks. It distributes the assignments in the controller's
//! `Desired` message, starts tasks for new domains and assembles the node's report. It never waits
//! for a domain.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use drover_proto::agent::v1::{
    Assignment, Desired, Hello, ObservedDomain, ObservedJob, Overlays, Peers, Welcome,
};
use drover_proto::v1::{DomainUsage, NodeUsage};
use drover_vmm_api::host::has_kernel_tls;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, MissedTickBehavior};

use crate::assignment_cache::AssignmentCache;
use crate::desired::{DesiredDomain, is_uid};
use crate::domain::{Domain, DomainView, NodeContext};
use crate::error::{Error, blocking};
use crate::history::{self, Histories};
use crate::identity::StateDir;
pub use crate::jobs::FailoverHook;
use crate::jobs::Jobs;
use crate::lease::Leases;
use crate::meter::Meter;
use crate::net;
use crate::net::dhcp::DhcpServers;
use crate::net::firewall::{DomainFirewall, DropCounters, Firewalls};
use crate::net::floating::FloatingAnnouncer;
use crate::net::routing::{self, Router};
use crate::observe::{note_newer_sizes, shorten};
use crate::shutdown::ShutdownRelay;
use crate::storage::{DesiredStorage, View as StorageView, VolumeUser};
use crate::usage::Sampler;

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
    seals_migrations: bool,
    pub(crate) leases: Leases,
    pub(crate) meter: Meter,
    pub(crate) histories: Histories,
    pub(crate) shutdown: Arc<ShutdownRelay>,
}

/// The observed state of the node.
#[derive(Debug, Clone, Default)]
pub struct NodeReport {
    /// CPU and memory of the host.
    pub usage: NodeUsage,
    /// Every domain that still has state on the node.
    pub domains: Vec<ObservedDomain>,
    /// Pools, volumes, snapshots and images.
    pub storage: Arc<StorageView>,
    /// The node's IP addresses on guest networks.
    pub host_addresses: Vec<IpAddr>,
    /// Every job in the desired state.
    pub jobs: Vec<ObservedJob>,
    /// The domains for which the node has forwarded nothing for long enough.
    pub quiet_domains: Vec<String>,
    /// Why the desired routes, tunnels or firewall rules are not in force; empty if they are.
    pub routing_error: String,
}

/// The parts of the agent that change the host's network.
#[derive(Debug)]
pub struct HostNetwork {
    /// The rules of the node and its domains.
    pub firewalls: Firewalls,
    /// Routed and private networks.
    pub router: Router,
    /// Moves subnets to this node.
    pub failover_hook: Option<FailoverHook>,
}

/// Why a `Desired` was refused.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum StateRejection {
    /// The controller is no longer the leader.
    #[error(
        "the controller's Raft term {term} is older than term {seen}, which this node has seen: \
         it is no longer the leader, or the cluster's data was lost or rolled back (see \
         drover-controller restore --help)"
    )]
    Term {
        /// The message's term.
        term: u64,
        /// The greatest term that this node has seen.
        seen: u64,
    },
    /// Its controller belongs to another cluster of the same name.
    #[error("the controller belongs to cluster {offered}, this node to cluster {pinned}")]
    Cluster {
        /// The identity that the controller has sent.
        offered: String,
        /// The identity in the state directory.
        pinned: String,
    },
    /// The term or the cluster's identity could not be stored.
    #[error("the state directory cannot be written: {0}")]
    Disk(String),
    /// The agent is stopping.
    #[error("the agent is stopping")]
    Ending,
}

#[derive(Debug)]
enum Command {
    Desired { desired: Box<Desired>, reply: oneshot::Sender<Result<(), StateRejection>> },
    NodeReport { in_full: bool, reply: oneshot::Sender<NodeReport> },
    Hosts(BTreeSet<IpAddr>),
    Peers(Peers),
    Overlays(Overlays),
    Introduce { hello: Box<Hello>, reply: oneshot::Sender<Hello> },
    Welcome { welcome: Welcome, reply: oneshot::Sender<Result<(), StateRejection>> },
    Release(Vec<String>),
}

impl NodeHandle {
    /// Completes a session's first message with the node's cluster membership.
    pub(crate) async fn introduce(&self, hello: &Hello) -> Result<Hello, StateRejection> {
        let (reply, answer) = oneshot::channel();
        let command = Command::Introduce { hello: Box::new(hello.clone()), reply };
        self.commands.send(command).await.map_err(|_| StateRejection::Ending)?;
        answer.await.map_err(|_| StateRejection::Ending)
    }

    /// Begins a session, unless its controller is outdated or belongs to another cluster.
    pub(crate) async fn welcome(&self, welcome: Welcome) -> Result<(), StateRejection> {
        let (reply, answer) = oneshot::channel();
        self.commands
            .send(Command::Welcome { welcome, reply })
            .await
            .map_err(|_| StateRejection::Ending)?;
        answer.await.unwrap_or(Err(StateRejection::Ending))
    }

    /// Stops and removes those of these domains that are unassigned.
    pub(crate) async fn release(&self, uids: Vec<String>) {
        // If the agent is stopping, it reports these domains again after its next start.
        let _ = self.commands.send(Command::Release(uids)).await;
    }

    /// Sets the node's desired state, towards which the agent then reconciles.
    ///
    /// # Errors
    /// The sending controller is no longer the leader. Nothing is changed.
    pub async fn desire(&self, desired: Desired) -> Result<(), StateRejection> {
        let (reply, answer) = oneshot::channel();
        let command = Command::Desired { desired: Box::new(desired), reply };
        self.commands.send(command).await.map_err(|_| StateRejection::Ending)?;
        answer.await.unwrap_or(Err(StateRejection::Ending))
    }

    /// Blocks guest access to the other nodes with these addresses.
    pub async fn set_hosts(&self, addresses: &[String]) {
        let addresses = addresses.iter().filter_map(|text| text.parse().ok()).collect();
        // Sending fails only if the agent is stopping.
        let _ = self.commands.send(Command::Hosts(addresses)).await;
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

    /// Whether the host's kernel can encrypt migrations.
    pub fn seals_migrations(&self) -> bool {
        self.seals_migrations
    }

    /// A counter that is incremented when a change should be reported.
    pub fn changed(&self) -> watch::Receiver<u64> {
        self.changed.clone()
    }
}

struct DomainTask {
    desired: watch::Sender<DesiredDomain>,
    view: watch::Receiver<DomainView>,
}

struct Node {
    context: Arc<NodeContext>,
    home: StateDir,
    domains: BTreeMap<String, DomainTask>,
    tasks: JoinSet<String>,
    jobs: Jobs,
    sampler: Sampler,
    assignments: AssignmentCache,
    /// `None` if the agent does not manage the host's network, like `router`.
    firewalls: Option<Firewalls>,
    /// Why the last change of the rules failed.
    firewall_error: Option<String>,
    router: Option<Router>,
    floating: FloatingAnnouncer,
    dhcp: DhcpServers,
    /// Assignments that are withheld until their firewall rules are installed.
    held_back: BTreeMap<String, DesiredDomain>,
    /// The domains in this session's last `Desired`. `None` with an older controller, which sends
    /// no explicit releases: any domain that it omits is removed.
    listed: Option<BTreeSet<String>>,
    /// Domains that the controller has neither listed nor released. They are left untouched (I4).
    unassigned: BTreeSet<String>,
}

/// Creates the bridge, removes orphaned taps, and starts a task for each domain that has files
/// here. On return, each domain has been observed once and [`NodeHandle::report`] is complete.
pub async fn start(
    context: Arc<NodeContext>,
    home: StateDir,
    mut network: HostNetwork,
) -> Result<NodeHandle, Error> {
    let bridge = context.bridge.clone();
    let dirs = context.dirs.clone();
    blocking(move || {
        net::ensure_bridge(&bridge)?;
        for tap in net::remove_leftover_taps(&dirs.domains()?)? {
            tracing::info!(tap, "removed a tap that belongs to no domain");
        }
        Ok(())
    })
    .await?;
    // The first report has the routed bridge's MTU.
    network.router.tick().await;
    tokio::spawn(context.taps.clone().run(context.changed.clone()));
    start_with(context, home, Some(network)).await
}

/// As [`start`], without any change to the host's network.
#[cfg(test)]
pub(crate) async fn start_without_network(
    context: Arc<NodeContext>,
    home: StateDir,
) -> Result<NodeHandle, Error> {
    start_with(context, home, None).await
}

async fn start_with(
    context: Arc<NodeContext>,
    home: StateDir,
    network: Option<HostNetwork>,
) -> Result<NodeHandle, Error> {
    let (firewalls, router, hook) = match network {
        Some(network) => (Some(network.firewalls), Some(network.router), network.failover_hook),
        None => (None, None, None),
    };
    let dirs = context.dirs.clone();
    let (uids, assignments) = blocking(move || {
        drover_storage::create_dir(&dirs.state.join("domains"))?;
        drover_storage::create_dir(&dirs.run.join("domains"))?;
        Ok((dirs.domains()?, AssignmentCache::open(dirs.state.join("told"))?))
    })
    .await?;
    let changed = context.changed.subscribe();
    let (sender, commands) = mpsc::channel(COMMANDS_MAX);
    let mut node = Node {
        jobs: Jobs::new(context.storage.clone(), context.changed.clone()).with_hook(hook),
        context,
        home,
        domains: BTreeMap::new(),
        tasks: JoinSet::new(),
        sampler: Sampler::default(),
        assignments,
        firewalls,
        firewall_error: None,
        router,
        floating: FloatingAnnouncer::default(),
        dhcp: DhcpServers::default(),
        held_back: BTreeMap::new(),
        listed: None,
        unassigned: BTreeSet::new(),
    };
    node.context.quiescer.release_leftovers(&uids);
    if let Some(firewalls) = &mut node.firewalls {
        let is_isolated =
            |uid: &&String| node.assignments.of(uid).is_some_and(|held| held.isolated);
        firewalls.keep_isolated(uids.iter().filter(is_isolated).cloned());
    }
    for uid in uids {
        node.add(uid, DesiredDomain::Unknown);
    }
    node.await_first_observations().await;
    tracing::info!(domains = node.domains.len(), "loaded existing domains");
    let wants_encryption = node.context.migration_encryption;
    let (leases, meter) = (node.context.leases.clone(), node.context.meter.clone());
    let histories = node.context.histories.clone();
    let shutdown = Arc::new(ShutdownRelay::new(&node.context.dirs));
    tokio::spawn(node.run(commands));
    let seals_migrations = blocking(move || Ok(wants_encryption && has_kernel_tls())).await?;
    Ok(NodeHandle {
        commands: sender,
        changed,
        seals_migrations,
        leases,
        meter,
        histories,
        shutdown,
    })
}

impl Node {
    async fn run(mut self, mut commands: mpsc::Receiver<Command>) {
        let mut firewall_tick = tokio::time::interval(FIREWALL_TICK);
        firewall_tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut routing_tick = tokio::time::interval(routing::INTERVAL);
        routing_tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            self.monitor_taps();
            tokio::select! {
                _ = firewall_tick.tick() => self.refresh_firewalls().await,
                _ = routing_tick.tick() => {
                    if let Some(router) = &mut self.router && router.tick().await {
                        self.context.changed.send_modify(|count| *count += 1);
                    }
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
                    Some(Command::Introduce { hello, reply }) => {
                        let cluster_uid = self.home.cluster_uid().to_owned();
                        let has_domains = self.home.term() > 0 && !self.domains.is_empty();
                        let _ = reply.send(Hello { cluster_uid, has_domains, ..*hello });
                    }
                    Some(Command::Welcome { welcome, reply }) => {
                        let _ = reply.send(self.welcome(&welcome));
                    }
                    Some(Command::Release(uids)) => self.release(&uids),
                    Some(Command::Hosts(addresses)) => {
                        self.context.storage.hosts.lock().clone_from(&addresses);
                        if let Some(firewalls) = &mut self.firewalls {
                            firewalls.set_hosts(addresses).await;
                        }
                    }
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

    /// Uses the stored assignments, so that taps are repaired and served without a controller too.
    fn monitor_taps(&mut self) {
        self.dhcp.forget_ended();
        for (uid, task) in &self.domains {
            if let Some(assignment) = self.assignments.of(uid) {
                self.context.taps.watch(assignment, &self.context.bridge, &task.view);
                self.dhcp.serve(assignment, &task.view);
            }
        }
    }

    fn add(&mut self, uid: String, desired: DesiredDomain) {
        let (desired, desired_source) = watch::channel(desired);
        let (view_sink, view) = watch::channel(DomainView::default());
        let task = Domain::new(self.context.clone(), uid.clone(), desired_source, view_sink);
        self.context.histories.hold(&uid);
        self.tasks.spawn(task.run());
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

    fn welcome(&mut self, welcome: &Welcome) -> Result<(), StateRejection> {
        let seen = self.home.term();
        if welcome.term < seen {
            return Err(StateRejection::Term { term: welcome.term, seen });
        }
        // An older controller sends no identity. Accept it, so that upgrades can be rolled back.
        let (offered, pinned) = (&welcome.cluster_uid, self.home.cluster_uid());
        if !offered.is_empty() && offered != pinned {
            if !pinned.is_empty() && !welcome.replaces_uid {
                return Err(StateRejection::Cluster {
                    offered: offered.clone(),
                    pinned: pinned.to_owned(),
                });
            }
            self.home.pin_cluster(offered).map_err(|err| StateRejection::Disk(err.to_string()))?;
        }
        self.context.leases.begin_session();
        self.listed = (!offered.is_empty()).then(BTreeSet::new);
        Ok(())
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
        let seen = self.home.term();
        if desired.term < seen {
            return Err(StateRejection::Term { term: desired.term, seen });
        }
        self.home.raise_term(desired.term).map_err(|err| StateRejection::Disk(err.to_string()))?;
        self.context.leases.assign(&desired.domains);
        let mut used = BTreeMap::new();
        for domain in &desired.domains {
            let user =
                VolumeUser { domain: domain.name.clone(), operation: domain.operation.clone() };
            let disks = domain.disks.iter().chain(&domain.memory);
            used.extend(disks.map(|disk| (disk.volume_uid.clone(), user.clone())));
        }
        let Desired { domains, volumes, garbage, snapshots, jobs, routes, .. } = desired;
        self.jobs.desire(jobs);
        // Update storage first: the domain tasks look up their disks among these volumes.
        let desired = DesiredStorage { volumes, garbage, snapshots, used };
        self.context.storage.desire(desired).await.map_err(|_| StateRejection::Ending)?;
        self.find_unassigned(&domains);
        self.assignments.keep(&domains, &self.unassigned);
        // A migration must not begin before its routes are in place.
        if let Some(router) = &mut self.router {
            router.set_routes(routes, &self.unassigned).await;
            router.note_interfaces(&domains);
            self.floating.update(&domains, &self.context.bridge);
        }
        let mut assigned: BTreeMap<String, DesiredDomain> = BTreeMap::new();
        for assignment in domains {
            if is_uid(&assignment.uid) {
                assigned.insert(assignment.uid.clone(), DesiredDomain::from_assignment(assignment));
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
        let last = |uid: &String| {
            Some((uid.clone(), DesiredDomain::from_assignment(self.assignments.of(uid)?.clone())))
        };
        let unassigned: BTreeMap<_, _> = self.unassigned.iter().filter_map(last).collect();
        let guards = assigned.iter().chain(&unassigned).filter_map(|(uid, desired)| {
            // Isolation applies even if the rest of the assignment is invalid.
            if self.assignments.of(uid).is_some_and(|held| held.isolated) {
                return Some((uid.clone(), DomainFirewall::isolated()));
            }
            let spec = &desired.assigned()?.spec;
            let firewall = spec.firewall.clone().unwrap_or_default();
            let assigned =
                self.assignments.of(uid).map(|held| held.interfaces.clone()).unwrap_or_default();
            let interfaces = spec.interfaces.clone();
            Some((
                uid.clone(),
                DomainFirewall { interfaces, firewall, assigned, is_isolated: false },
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
                let held = std::mem::replace(desired, DesiredDomain::Invalid(reason));
                self.held_back.insert(uid, held);
            }
        }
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
                    self.add(uid, desired.unwrap_or_default());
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
                observed.network_error = self.context.taps.error_of(uid);
            }
            if let Some(lease) = self.context.leases.status(uid) {
                observed.lease_generation = lease.generation;
                observed.lease_expired = lease.deadline.has_passed();
                // Both features arrived in the same version of the VMM.
                observed.supports_pool_change = true;
            }
            observed.supports_password_hashes = true;
            domains.push(observed);
        }
        self.sampler.keep_only(&pids);
        let host_addresses = self.firewalls.as_ref().map(Firewalls::own_addresses);
        let host_addresses = host_addresses.unwrap_or_default();
        let jobs = self.jobs.report();
        let routing = self.router.as_ref().map(|router| router.status().borrow().clone());
        let routing = routing.unwrap_or_default();
        let firewall_error = self.firewall_error.clone().filter(|_| !self.held_back.is_empty());
        NodeReport {
            usage: self.sampler.node(now),
            domains,
            storage,
            host_addresses,
            jobs,
            quiet_domains: routing.quiet_domains,
            routing_error: shorten(firewall_error.unwrap_or(routing.error)),
        }
    }
}

fn set_desired(task: &DomainTask, desired: DesiredDomain) {
    task.desired.send_if_modified(|before| {
        let news = *before != desired;
        *before = desired;
        news
    });
}
