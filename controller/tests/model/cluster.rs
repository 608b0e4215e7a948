//! A cluster under test: one real controller and two simulated nodes, on clocks that move only
//! when the test moves them. No lease or deadline can therefore expire on a busy machine.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::{Arc, Mutex};
use std::time::{Duration, UNIX_EPOCH};

use drover_controller::api::Service;
use drover_controller::model::{ChargeRecord, ImageRecord, SnapshotRecord, World};
use drover_controller::restore::{RestoreArgs, restore};
use drover_controller::session::{ClusterSnapshot, Hub};
use drover_controller::store::Txn;
use drover_controller::workflows::backup::schedule::BackupScheduler;
use drover_controller::workflows::billing::ledger;
use drover_controller::workflows::engine::reconcile::reconcile;
use drover_controller::workflows::{Context, RandomIds, Settings, WorkQueue};
use drover_proto::Method;
use drover_proto::agent::v1::meter_service_client::MeterServiceClient;
use drover_proto::agent::v1::{BookUsageRequest, UsageBatch, UsageEntry};
use drover_proto::v1::access_service_client::AccessServiceClient;
use drover_proto::v1::cluster_service_client::ClusterServiceClient;
use drover_proto::v1::{BackupClusterRequest, CreateTokenRequest, Role, Token};
use drover_types::NodeId;
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};
use tonic::transport::Channel;

use super::HOUR;
use super::rest::Rest;
use super::sim::{Node, Target};
use crate::billing::{items, text};
use crate::service::{Controllers, PATIENCE, Setup, within};

pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(5);
/// A node's lease, in seconds. Its session also ends after that much real time without a report.
const LEASE: u64 = 120;
/// Longer than any deadline of an operation.
const OPERATION_TIME_MAX: u64 = 48 * HOUR;

/// The state that the clusters of a run share.
#[derive(Default)]
pub(super) struct Site {
    /// The true time, in Unix seconds.
    pub(super) now: Cell<u64>,
    /// The secret of each caller's token.
    tokens: RefCell<BTreeMap<String, String>>,
    /// The methods that have succeeded.
    pub(super) accepted: RefCell<BTreeSet<Method>>,
}

/// A controller's clocks, in seconds.
#[derive(Default)]
struct Clocks {
    /// The true time when they were last set.
    now: u64,
    /// How far the wall clock is ahead of it.
    error: u64,
    monotonic: u64,
}

pub(super) struct Cluster {
    site: Rc<Site>,
    controllers: Controllers,
    clocks: Arc<Mutex<Clocks>>,
    leader_since_ms: u64,
    rest: Rest,
    channel: Channel,
    scheduler: BackupScheduler,
    pub(super) nodes: [Node; 2],
}

impl Cluster {
    /// Starts an empty cluster with these images, and with a token for the caller `admin`.
    pub(super) async fn create(site: &Rc<Site>, images: &[ImageRecord], nodes: [Node; 2]) -> Self {
        let cluster = Self::open(site, tempfile::tempdir().unwrap(), nodes).await;
        let images = images.iter().fold(Txn::new(), Txn::put);
        cluster.service().store.commit(images, Instant::now() + PATIENCE).await.unwrap();
        let (name, role) = ("tokens/admin".into(), Role::Administrator.into());
        let token = Some(Token { name, role, ..Token::default() });
        let mut access = AccessServiceClient::new(cluster.channel.clone());
        let created = access.create_token(CreateTokenRequest { token, lifetime: None }).await;
        site.tokens.borrow_mut().insert("admin".into(), created.unwrap().into_inner().secret);
        cluster
    }

    /// Starts a cluster from a saved state.
    pub(super) async fn restore(
        site: &Rc<Site>,
        state: &[u8],
        nodes: [Node; 2],
        rehearsal: bool,
    ) -> Self {
        let (file, dir) = (tempfile::NamedTempFile::new().unwrap(), tempfile::tempdir().unwrap());
        std::fs::write(&file, state).unwrap();
        let (file, data_dir) = (file.path().into(), dir.path().into());
        let args = RestoreArgs { file, data_dir, id: 1, cluster_id: None, rehearsal };
        let checklist = restore(&args).unwrap();
        assert!(checklist.contains("    tokens/billing\n"), "it omits a valid token: {checklist}");
        Self::open(site, dir, nodes).await
    }

    async fn open(site: &Rc<Site>, dir: tempfile::TempDir, nodes: [Node; 2]) -> Self {
        let clocks = Arc::new(Mutex::new(Clocks { now: site.now.get(), error: 0, monotonic: 1 }));
        let shared = clocks.clone();
        let hub = Arc::new(move || {
            let clocks = shared.clone();
            Hub::with_clocks(move || {
                let Clocks { now, error, monotonic } = *clocks.lock().unwrap();
                (UNIX_EPOCH + Duration::from_secs(now + error), Duration::from_secs(monotonic))
            })
        });
        let settings = Settings { lease_ms: LEASE * 1000, ..Settings::default() };
        let setup = Setup { hub, settings, serves_backups: false };
        let controllers = Controllers::open_with(vec![dir], setup).await;
        let (rest, channel) = connect(&controllers).await;
        let (site, scheduler) = (site.clone(), BackupScheduler::default());
        Self { site, controllers, clocks, leader_since_ms: 1000, rest, channel, scheduler, nodes }
    }

    /// Kills the controller, and starts it again.
    pub(super) async fn restart(&mut self) {
        self.restart_after(0).await;
    }

    /// The cluster clock does not see these seconds.
    pub(super) async fn restart_after(&mut self, seconds: u64) {
        self.stop().await;
        self.site.now.update(|now| now + seconds);
        self.clocks.lock().unwrap().now += seconds;
        self.controllers.restart(1);
        (self.rest, self.channel) = connect(&self.controllers).await;
        self.leader_since_ms = self.service().hub.now().mono_ms;
    }

    pub(super) async fn stop(&mut self) {
        self.nodes.iter_mut().for_each(Node::disconnect);
        self.controllers.kill(1).await;
    }

    fn service(&self) -> &Service {
        self.controllers.service(1)
    }

    pub(super) fn revision(&self) -> u64 {
        self.service().store.view().revision()
    }

    pub(super) fn world(&self) -> World {
        World::load(&self.service().store.view())
    }

    pub(super) fn charges(&self) -> Vec<ChargeRecord> {
        self.service().store.view().all().map(|row| row.value).collect()
    }

    /// Makes a call, and returns all messages of the response.
    pub(super) async fn stream(&self, caller: &str, method: Method, request: &Value) -> Vec<Value> {
        self.catch_up(0);
        let token = self.site.tokens.borrow().get(caller).cloned().unwrap_or_default();
        let messages = within(method.name(), self.rest.call(&token, method, request)).await;
        if messages.iter().all(|message| message["error"]["code"].is_null()) {
            self.site.accepted.borrow_mut().insert(method);
        }
        messages
    }

    /// Makes a call, and returns the last message of the response.
    pub(super) async fn call(&self, caller: &str, method: Method, request: &Value) -> Value {
        self.stream(caller, method, request).await.pop().unwrap_or_default()
    }

    /// Makes a call that must succeed.
    pub(super) async fn ok(&self, caller: &str, method: Method, request: Value) -> Value {
        let answer = self.call(caller, method, &request).await;
        assert!(answer["error"]["code"].is_null(), "{caller}: {method:?} {request}: {answer}");
        answer
    }

    /// The items of a list that needs no arguments and has one page.
    pub(super) async fn list(&self, caller: &str, method: Method) -> Vec<Value> {
        let answer = self.ok(caller, method, json!({})).await;
        let mut fields = answer.as_object().unwrap().values();
        fields.find(|field| field.is_array()).map_or(&[][..], items).to_vec()
    }

    /// Gives a caller a new token.
    pub(super) async fn add_token(&self, caller: &str, mut token: Value) {
        token["callsPerSecond"] = 10_000.into();
        let created = self.ok("admin", Method::CreateToken, json!({"token": token})).await;
        self.site.tokens.borrow_mut().insert(caller.into(), text(&created["secret"]));
    }

    /// The file of `vpsctl cluster backup`.
    pub(super) async fn save_state(&self) -> Vec<u8> {
        let mut request = tonic::Request::new(BackupClusterRequest {});
        let token = format!("Bearer {}", self.site.tokens.borrow()["admin"]);
        request.metadata_mut().insert("authorization", token.parse().unwrap());
        let mut client = ClusterServiceClient::new(self.channel.clone());
        let mut parts = client.backup_cluster(request).await.unwrap().into_inner();
        let mut state = Vec::new();
        while let Some(part) = parts.message().await.unwrap() {
            state.extend(part.data);
        }
        self.site.accepted.borrow_mut().insert(Method::BackupCluster);
        state
    }

    /// Reports usage, as a node does.
    pub(super) async fn book(&self, node: &Node, entry: UsageEntry) {
        let journal = uuid::Uuid::new_v4().to_string();
        let batch = Some(UsageBatch { journal, sequence: 1, entries: vec![entry] });
        let mut client = MeterServiceClient::new(self.channel.clone());
        client.book_usage(BookUsageRequest { node: node.name(), batch }).await.unwrap();
    }

    /// Puts the controller's wall clock ahead of the true time.
    pub(super) fn set_clock_error(&self, seconds: u64) {
        self.clocks.lock().unwrap().error = seconds;
    }

    /// Moves the wall clock and the cluster clock to the true time. The monotonic clock, which
    /// measures the nodes' leases, moves only by `monotonic` seconds.
    fn catch_up(&self, monotonic: u64) {
        let (hub, now) = (&self.service().hub, self.site.now.get());
        let clock_ms = hub.now().clock_ms;
        let mut clocks = self.clocks.lock().unwrap();
        let passed = now - std::mem::replace(&mut clocks.now, now);
        clocks.monotonic += monotonic;
        drop(clocks);
        if clock_ms != 0 {
            hub.see_clock(clock_ms.saturating_add_unsigned(passed * 1000));
        }
    }

    /// Waits for a later time.
    pub(super) async fn pass_to(&mut self, time: u64, target: &Target) {
        self.site.now.set(time);
        self.settle(target).await;
    }

    /// Whether the leader has recorded any gap in its time, and has corrected the charges for a restore.
    pub(super) fn has_stored_its_clock(&self) -> bool {
        let Service { hub, store, .. } = self.service();
        ledger::state(&store.view(), hub.now()).charge_clock.is_none_or(|clock| {
            let counted = (hub.now().clock_ms + clock.offset_ms) / 1000;
            clock.restored_ms == 0 && counted.abs_diff(self.site.now.get().cast_signed()) <= 300
        })
    }

    /// Lets the leases of silent nodes and their fences expire, and a recovery begin.
    pub(super) async fn outlast_leases(&mut self, target: &Target) {
        for _ in 0..3 {
            self.quiesce(target).await;
            let seconds = LEASE * 2 / 3;
            self.site.now.update(|now| now + seconds);
            self.catch_up(seconds);
        }
        self.settle(target).await;
    }

    /// Waits until nothing is left to do. Time passes for operations that wait for a deadline.
    pub(super) async fn settle(&mut self, target: &Target) {
        let mut wait = HOUR / 6;
        loop {
            let world = self.quiesce(target).await.world;
            let Some(row) = world.operations.values().next() else { return };
            assert!(wait < OPERATION_TIME_MAX, "I3: an operation never ends: {:?}", row.value);
            self.site.now.update(|now| now + wait);
            wait *= 2;
        }
    }

    /// Runs the backup schedules until nothing more is due.
    pub(super) async fn run_schedules(&mut self, target: &Target) {
        for _ in 0..30 {
            let (service, revision) = (self.service().clone(), self.revision());
            Box::pin(service.run_schedules_once(&mut self.scheduler)).await;
            Box::pin(service.store_states_once()).await;
            if self.revision() == revision {
                return;
            }
            self.settle(target).await;
        }
        panic!("the backup schedules never run out of work");
    }

    /// Waits until the controller and the nodes have nothing to do at the present time.
    async fn quiesce(&mut self, target: &Target) -> ClusterSnapshot {
        self.catch_up(0);
        let (deadline, mut examined) = (Instant::now() + PATIENCE, None);
        let mut pending = Vec::new();
        loop {
            Box::pin(self.run_leader_jobs()).await;
            let is_quiet = self.poll_nodes(target).await;
            let Service { hub, store, .. } = self.service();
            let cluster = hub.cluster_snapshot(store).unwrap();
            let state = Some((cluster.world.revision, self.nodes.each_ref().map(|n| n.reports)));
            let is_quiet = is_quiet && !has_leader_jobs(&cluster);
            if is_quiet && examined != state && self.is_in_step(&cluster) {
                (examined, pending) = (state, self.pending_work(&cluster));
                if pending.is_empty() {
                    return cluster;
                }
                hub.pass_time();
            }
            assert!(Instant::now() < deadline, "the cluster does not settle: {pending:?}");
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Lets the controller verify and delete the backups of domains that have no node.
    async fn run_leader_jobs(&self) {
        let service = self.service();
        let finished = within("the leader's jobs", async {
            while has_leader_jobs(&service.hub.cluster_snapshot(&service.store).unwrap()) {
                sleep(POLL_INTERVAL).await;
            }
        });
        tokio::select! {
            () = finished => {}
            () = service.run_jobs(POLL_INTERVAL) => {}
        }
    }

    /// Lets the nodes work. Returns true if they are connected, and had nothing new to report.
    async fn poll_nodes(&mut self, target: &Target) -> bool {
        let (mut is_quiet, now) = (true, self.site.now.get());
        for node in &mut self.nodes {
            if !node.is_off {
                node.connect(self.channel.clone()).await;
                let reports = node.reports;
                is_quiet &= node.poll(target, now).await && node.reports == reports;
            }
        }
        is_quiet
    }

    /// Whether each node has its desired state, and the controller has the node's last report.
    fn is_in_step(&self, ClusterSnapshot { world, observed, view }: &ClusterSnapshot) -> bool {
        let is_current = |node: &Node| {
            let id = NodeId::trusted(node.id);
            let Some(seen) = observed.nodes.get(&id) else { return node.is_off };
            let is_awaited = world.nodes.get(&id).is_some_and(|row| row.value.awaited);
            seen.connected != node.is_off
                && (node.is_off
                    || seen.usage.memory_used_bytes == node.reports
                        && (is_awaited || observed.knows(node.id, world.revision)))
        };
        // No hour is closed unless a node agrees with the controller's clock.
        let closes_hours = self.clocks.lock().unwrap().error == 0
            && self.nodes.iter().any(|node| !node.is_off)
            && world.awaited().next().is_none();
        self.nodes.iter().all(is_current)
            && !(closes_hours && ledger::is_due(view, self.service().hub.now()))
    }

    /// The subjects of the steps that a full reconcile pass finds.
    fn pending_work(&self, cluster: &ClusterSnapshot) -> Vec<String> {
        let Service { hub, store, settings, .. } = self.service();
        let cx = Context {
            world: &cluster.world,
            observed: &cluster.observed,
            cached_view: None,
            now: hub.now(),
            term: store.term(),
            leader_since_ms: self.leader_since_ms,
            settings,
            ids: &RandomIds,
        };
        reconcile(&cx, WorkQueue::everything()).steps.into_iter().map(|step| step.subject).collect()
    }
}

fn has_leader_jobs(ClusterSnapshot { world, observed, .. }: &ClusterSnapshot) -> bool {
    let mut jobs = world.backups.active().filter_map(|row| row.value.job.as_ref());
    // The leader has a capture's snapshot copied once that has released its domain.
    let is_copying = |snapshot: &SnapshotRecord| {
        let node = observed.nodes.get(&NodeId::trusted(&snapshot.node));
        world
            .images
            .values()
            .any(|row| !snapshot.capture.is_empty() && row.value.operation == snapshot.capture)
            && world.domains.values().all(|row| row.value.operation != snapshot.capture)
            && node.is_some_and(|node| node.connected)
    };
    jobs.any(|job| !job.node.is_empty() && !world.nodes.contains_key(&NodeId::trusted(&job.node)))
        || world.snapshots.values().any(|row| is_copying(&row.value))
}

/// Waits until the controller runs its workflows, and returns its clients.
async fn connect(controllers: &Controllers) -> (Rest, Channel) {
    let Service { hub, store, .. } = controllers.service(1);
    within("the election", hub.lead().wait_for(Option::is_some)).await.unwrap();
    store.barrier(Instant::now() + PATIENCE).await.unwrap();
    hub.see_clock(hub.cluster_snapshot(store).unwrap().world.clock_ms.max(1));
    (Rest::new(controllers.web_address(1)), controllers.client(1).channel())
}
