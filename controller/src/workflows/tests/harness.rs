//! An in-memory cluster with real rows and transactions, scripted reports and a manual clock.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};

use drover_proto::agent::v1::{
    Assignment, Desired, Hello, MigrationProgress, MigrationRole, ObservedDomain, ObservedImage,
    ObservedJob, ObservedMigration, ObservedPool, ObservedReplica, ObservedSnapshot, ObservedState,
    ObservedVolume, Report,
};
use drover_proto::v1::{
    Boot, DomainSpec, DomainState, ExitReason, MigrationLimits, NodeCapacity, OperationState,
    PowerState,
};
use drover_types::{DomainId, NodeId};
use prost::Message as _;

use crate::model::{
    DomainRecord, EventRecord, NodeObservation, NodeRecord, Observed, OperationRecord, World,
};
use crate::scheduler::ClusterView;
use crate::store::{Change, ChangeSet, Outcome, Record, State, TXN_BYTES_MAX, Txn, View, Write};
use crate::version::ClusterVersion;
use crate::version::{reflection::gated_fields, required};
use crate::workflows::base::cancel::cancel_operation;
use crate::workflows::base::context::{Context, Ids, Now, Settings, Step};
use crate::workflows::base::operation::AcceptedOperation;
use crate::workflows::base::ownership::broken_rule;
use crate::workflows::base::refusal::Refusal;
use crate::workflows::base::version_gate::require_version;
use crate::workflows::base::work_queue::WorkQueue;
use crate::workflows::domain::create::{NewDomain, create_domain};
use crate::workflows::engine::batch::{StepBatch, into_batches};
use crate::workflows::engine::desired::{DesiredTracker, desired};
use crate::workflows::engine::reconcile::reconcile;
use crate::workflows::migration::migrate_domain;
use crate::workflows::node::registry;

pub(super) const MIB: u64 = 1 << 20;
const LARGE_BYTES: usize = 31 << 10;
/// With more domains it takes too long to derive everything after each change.
const FEW_DOMAINS: usize = 20;

/// Generates sequential identifiers.
#[derive(Default)]
pub(super) struct CountingIds(AtomicU64);

impl Ids for CountingIds {
    fn uuid(&self) -> String {
        let n = self.0.fetch_add(1, Ordering::Relaxed);
        format!("{n:08x}-0000-4000-8000-{n:012x}")
    }
    fn token(&self) -> String {
        format!("token-{}", self.uuid())
    }
}

pub(super) struct SimCluster {
    pub(super) state: State,
    /// The same rows, updated incrementally as in a controller.
    pub(super) live: World,
    /// The desired state last sent to each node.
    derived: BTreeMap<NodeId, DesiredTracker>,
    /// The work queues of the next and the previous pass.
    queue: WorkQueue,
    last_queue: WorkQueue,
    pub(super) observed: Observed,
    pub(super) now: Now,
    pub(super) term: u64,
    pub(super) leader_since_ms: u64,
    pub(super) settings: Settings,
    /// The pools and their contents for each node's next report.
    pub(super) pools: BTreeMap<String, Vec<ObservedPool>>,
    pub(super) volumes: BTreeMap<String, Vec<ObservedVolume>>,
    pub(super) images: BTreeMap<String, Vec<ObservedImage>>,
    pub(super) snapshots: BTreeMap<String, Vec<ObservedSnapshot>>,
    pub(super) jobs: BTreeMap<String, Vec<ObservedJob>>,
    pub(super) replicas: BTreeMap<String, Vec<ObservedReplica>>,
    pub(super) host_addresses: BTreeMap<String, Vec<String>>,
    /// Whether agents that connect from now on support jobs, leases and replicas.
    pub(super) supports_failover: bool,
    ids: CountingIds,
}

impl SimCluster {
    pub(super) fn new() -> Self {
        Self {
            state: State::default(),
            live: World::default(),
            derived: BTreeMap::new(),
            queue: WorkQueue::everything(),
            last_queue: WorkQueue::default(),
            observed: Observed::default(),
            now: Now { wall_ms: 1_700_000_000_000, mono_ms: 1_000_000, clock_ms: 1_000 },
            term: 1,
            leader_since_ms: 1_000_000,
            settings: Settings::default(),
            pools: BTreeMap::new(),
            volumes: BTreeMap::new(),
            images: BTreeMap::new(),
            snapshots: BTreeMap::new(),
            jobs: BTreeMap::new(),
            replicas: BTreeMap::new(),
            host_addresses: BTreeMap::new(),
            supports_failover: false,
            ids: CountingIds::default(),
        }
    }

    /// A cluster of connected nodes, each with capacity for a few domains.
    pub(super) fn with_nodes(names: &[&str]) -> Self {
        let mut sim = Self::new();
        for name in names {
            sim.hello(name, "boot-1");
        }
        sim
    }

    pub(super) fn view(&self) -> View {
        self.state.clone().into()
    }

    /// Everything as the scheduler sees it.
    pub(super) fn cluster_view(&self) -> ClusterView {
        let world = self.world();
        world.cluster_view(&self.observed, world.domains.values())
    }

    pub(super) fn world(&self) -> World {
        self.live.clone()
    }

    /// Runs a workflow function and commits its transaction.
    pub(super) fn with<T>(
        &mut self,
        ask: impl FnOnce(&Context<'_>) -> Result<(Txn, T), Refusal>,
    ) -> Result<T, Refusal> {
        let world = self.world();
        let (txn, answer) = ask(&self.context(&world))?;
        let txn = crate::workflows::require_row_versions(&self.context(&world), txn)?;
        assert!(self.commit(&txn), "a fresh decision is not outdated");
        Ok(answer)
    }

    pub(super) fn context<'a>(&'a self, world: &'a World) -> Context<'a> {
        Context {
            world,
            observed: &self.observed,
            cached_view: None,
            now: self.now,
            term: self.term,
            leader_since_ms: self.leader_since_ms,
            settings: &self.settings,
            ids: &self.ids,
        }
    }

    /// Raises the cluster version as a restore does, so that a test can write any field directly.
    pub(super) fn raise_version(&mut self) {
        self.with(|cx| Ok((require_version(cx, ClusterVersion::LATEST, Txn::new())?, ()))).unwrap();
    }

    /// Commits a transaction. Returns whether its guards held.
    pub(super) fn commit(&mut self, txn: &Txn) -> bool {
        matches!(self.apply(txn), Outcome::Committed { .. })
    }

    /// Commits a batch as the leader does. Returns whether every step was committed.
    pub(super) fn commit_batch(&mut self, mut batch: StepBatch) -> bool {
        let count = batch.len();
        loop {
            match self.apply(&batch.txn()) {
                Outcome::Committed { .. } => return batch.len() == count,
                Outcome::Rejected { guard, .. } => match batch.without(guard) {
                    Some(rest) => batch = rest,
                    None => return false,
                },
            }
        }
    }

    fn apply(&mut self, txn: &Txn) -> Outcome {
        let bytes = txn.encode().len();
        assert!(bytes <= TXN_BYTES_MAX, "a transaction of {bytes} bytes is never committed");
        self.check_owners(txn);
        let mut changes = Vec::new();
        let outcome = self.state.apply(self.term, txn, |key, row| {
            let (table, key) = (key.0, key.1.to_string());
            changes.push(Change { table, key, value: row.map(|row| row.value.clone().into()) });
        });
        let is_committed = matches!(outcome, Outcome::Committed { .. });
        if is_committed && !txn.is_empty() {
            self.apply_changes(&ChangeSet { revision: self.state.revision(), changes });
            self.check_version_gates(txn);
        }
        outcome
    }

    /// Applies a change set, and checks that each node whose desired state changed is marked dirty.
    fn apply_changes(&mut self, set: &ChangeSet) {
        let before = self.live.clone();
        let dirty = self.live.apply(set);
        self.queue.add_row_changes(&before, set, &self.live);
        if self.live.domains.size() > FEW_DOMAINS {
            return;
        }
        // Incrementally updated indexes must equal those of a full load.
        assert_eq!(self.live.differences(&World::load(&self.view())), [""; 0]);
        // The same holds for the scheduler's incrementally refreshed view.
        let room = |world: &World| world.cluster_view(&self.observed, std::iter::empty());
        let mut refreshed = room(&before);
        let rows = set.changes.iter().filter(|change| change.is::<NodeRecord>());
        let rows = rows.map(|change| NodeId::trusted(&change.key));
        for node in dirty.nodes.iter().cloned().chain(rows) {
            self.live.refresh_node(&mut refreshed, &self.observed, &node);
        }
        self.live.add_domains(&mut refreshed, &self.observed, std::iter::empty());
        assert!(dirty.all || refreshed == room(&self.live), "{set:?}");
        let has_new_hosts = self.live.desired_revisions().hosts() == set.revision;
        assert!(has_new_hosts || before.hosts() == self.live.hosts(), "{set:?}");
        for node in before.nodes.keys() {
            let (was, is) = (desired(&before, node), desired(&self.live, node));
            let is_touched = dirty.all || dirty.nodes.contains(node);
            assert!(is_touched || was == is, "{node} is told something else: {set:?}");
            assert!(is_touched || before.overlays(node) == self.live.overlays(node), "{set:?}");
            let has_new_peers = dirty.all && self.live.desired_revisions().peers() == set.revision;
            assert!(has_new_peers || before.peers(node) == self.live.peers(node), "{set:?}");
            let next = self.derived.entry(node.clone()).or_default().next(&self.live, node);
            assert_eq!(next.unwrap_or(was), is, "derived from what has changed: {set:?}");
        }
    }

    /// A committed transaction must leave the cluster at a version that covers all of its fields.
    fn check_version_gates(&self, txn: &Txn) {
        let fields = gated_fields(txn);
        let highest = fields.values().map(|version| version.number()).max();
        assert_eq!(required(txn).number(), highest.unwrap_or(0), "{fields:?}");
        for (field, version) in fields {
            assert!(
                self.live.version() >= version,
                "{field} was written without the gate of version {version}"
            );
        }
    }

    /// Checks that the transaction obeys the ownership rules, whether or not it commits.
    fn check_owners(&self, txn: &Txn) {
        for write in txn.writes() {
            let Write::Put { table, key, value } = write else { continue };
            if *table != DomainRecord::TABLE.number() {
                continue;
            }
            let Some(before) = self.view().get::<DomainRecord>(key) else { continue };
            let after = DomainRecord::decode(value.clone()).unwrap();
            if let Some(rule) = broken_rule(&before.value, &after) {
                panic!("{rule}:\n{:?}\n{after:?}", before.value);
            }
        }
    }

    /// Runs reconcile passes until no steps remain. Every step must commit.
    pub(super) fn settle(&mut self) {
        for _ in 0..50 {
            let steps = self.pass();
            if steps.is_empty() {
                return;
            }
            for batch in into_batches(steps) {
                let subject = batch.subject();
                assert!(self.commit_batch(batch), "steps of one pass collide: {subject}");
            }
        }
        panic!("the workflows do not come to rest");
    }

    /// Runs an incremental pass, and checks that it finds the same steps as a full scan.
    pub(super) fn pass(&mut self) -> Vec<Step> {
        let world = self.world();
        let first_id = self.ids.0.load(Ordering::Relaxed);
        let all = reconcile(&self.context(&world), WorkQueue::everything()).steps;
        self.ids.0.store(first_id, Ordering::Relaxed);
        let mut queue = std::mem::take(&mut self.queue);
        queue.pass_time();
        let pass = reconcile(&self.context(&world), queue.clone());
        let text = |steps: &[Step]| {
            let steps =
                steps.iter().map(|step| format!("{}: {:?}", step.subject, step.txn.guards()));
            steps.collect::<Vec<_>>().join("\n")
        };
        let is_same = all.iter().map(|step| &step.txn).eq(pass.steps.iter().map(|step| &step.txn));
        assert!(
            is_same,
            "over everything:\n{}\nover the work queue:\n{}\n{queue:#?}",
            text(&all),
            text(&pass.steps)
        );
        self.queue = pass.rest;
        self.last_queue = queue;
        pass.steps
    }

    /// Requeues the last pass's work after a step failed to commit.
    pub(super) fn look_again(&mut self) {
        self.queue.add(self.last_queue.clone());
    }

    /// Discards all agent reports, as a leader change does.
    pub(super) fn forget_reports(&mut self) {
        self.observed = Observed::default();
        self.queue = WorkQueue::everything();
    }

    /// A new leader starts on these rows.
    pub(super) fn load(&mut self, state: State) {
        self.state = state;
        self.live = World::load(&self.view());
        self.derived.clear();
        self.forget_reports();
        self.another_leader(0);
    }

    /// Modifies a node's observed state.
    pub(super) fn observe(&mut self, node: &str, change: impl FnOnce(&mut NodeObservation)) {
        let id = NodeId::trusted(node);
        let before = self.observed.nodes.get(&id).cloned().unwrap_or_default();
        change(self.observed.node_mut(&id));
        let changes = self.observed.node_mut(&id).changes(&before);
        self.queue.add_report_changes(&self.live, &self.observed, &id, &changes);
    }

    pub(super) fn pass_time(&mut self, ms: u64) {
        let more = i64::try_from(ms).unwrap();
        self.now.wall_ms += more;
        self.now.clock_ms += more;
        self.now.mono_ms += ms;
    }

    /// Switches to a leader whose wall clock is `ahead_ms` ahead. Reports are kept, as if the
    /// agents had reconnected immediately.
    pub(super) fn another_leader(&mut self, ahead_ms: i64) {
        self.term += 1;
        self.leader_since_ms = self.now.mono_ms;
        self.now.wall_ms += ahead_ms;
    }

    pub(super) fn hello(&mut self, name: &str, boot_id: &str) {
        let features = Vec::from_iter(self.supports_failover.then(|| "replicas".to_owned()));
        let hello =
            Hello { features, supports_failover: self.supports_failover, ..hello(name, boot_id) };
        let id = NodeId::trusted(name);
        self.with(|cx| Ok((registry::register(cx, &id, &hello)?.unwrap_or_default(), ()))).unwrap();
        let now_ms = self.now.mono_ms;
        let fresh = NodeObservation { connected: true, last_seen_ms: now_ms, ..Default::default() };
        self.observe(id.as_str(), |seen| *seen = fresh);
        self.report(name, vec![]);
    }

    /// Sends a full report that acknowledges the current revision.
    pub(super) fn report(&mut self, node: &str, domains: Vec<ObservedDomain>) {
        let revision = self.state.revision();
        self.report_knowing(node, revision, domains);
    }

    pub(super) fn report_knowing(
        &mut self,
        node: &str,
        revision: u64,
        domains: Vec<ObservedDomain>,
    ) {
        let now_ms = self.now.mono_ms;
        let replicas = self.replicas.get(node).cloned().unwrap_or_default();
        let report = Report {
            wall_seconds: if replicas.is_empty() { 0 } else { self.now.wall_ms / 1000 },
            replicas,
            domains,
            pools: self.pools.get(node).cloned().unwrap_or_default(),
            volumes: self.volumes.get(node).cloned().unwrap_or_default(),
            images: self.images.get(node).cloned().unwrap_or_default(),
            snapshots: self.snapshots.get(node).cloned().unwrap_or_default(),
            jobs: self.jobs.get(node).cloned().unwrap_or_default(),
            host_addresses: self.host_addresses.get(node).cloned().unwrap_or_default(),
            has_kernel_tls: true,
            ..Report::default()
        };
        let id = NodeId::trusted(node);
        let changes = self.observed.node_mut(&id).take(report, revision, now_ms);
        self.queue.add_report_changes(&self.live, &self.observed, &id, &changes);
    }

    /// Sends a heartbeat with no changes.
    pub(super) fn beat(&mut self, node: &str) {
        let (now_ms, revision) = (self.now.mono_ms, self.state.revision());
        self.observe(node, |seen| (seen.last_seen_ms, seen.acked_revision) = (now_ms, revision));
    }

    pub(super) fn create(&mut self, id: &str, node: &str) -> Result<OperationRecord, Refusal> {
        let new = new_domain(id, Some(node));
        self.with(|cx| create_domain(cx, &new).map(split))
    }

    /// Creates a domain and reports it as running on the node.
    pub(super) fn running(&mut self, id: &str, node: &str) {
        self.create(id, node).unwrap();
        let domain = self.observed(id, 1, ObservedState::Running);
        self.report(node, vec![domain]);
        self.settle();
    }

    /// Adds `count` domains with rows near the API's size limit and negligible resource needs.
    pub(super) fn large(&mut self, count: usize, node: &str, state: DomainState) -> Vec<String> {
        let mut new = new_domain("any", Some(node)).spec;
        (new.vcpus, new.memory_bytes) = (0, 1);
        let text = "x".repeat(LARGE_BYTES);
        new.labels.insert("text".into(), text);
        let ids: Vec<String> = (0..count).map(|n| format!("{node}-{n:03}")).collect();
        for id in &ids {
            let mut row = DomainRecord {
                id: id.clone(),
                uid: format!("uid-of-{id}"),
                spec: Some(new.clone()),
                node: node.into(),
                epoch: 1,
                epoch_max: 1,
                start_generation: 1,
                ..DomainRecord::default()
            };
            row.set_state(state);
            row.set_desired_power(match state {
                DomainState::Stopped => PowerState::Stopped,
                _ => PowerState::Running,
            });
            assert!(self.commit(&Txn::new().put(&row)));
        }
        ids
    }

    pub(super) fn migrate(&mut self, id: &str, to: &str) -> Result<OperationRecord, Refusal> {
        let (id, to) = (DomainId::trusted(id), NodeId::trusted(to));
        self.with(|cx| migrate_domain(cx, &id, Some(&to), &limits()).map(split))
    }

    pub(super) fn cancel(&mut self, operation: &str) -> Result<(), Refusal> {
        let row = self.view().get::<OperationRecord>(operation).unwrap();
        self.with(|cx| cancel_operation(cx, &row).map(|begun| (begun.txn, ())))
    }

    pub(super) fn domain(&self, id: &str) -> DomainRecord {
        self.view().get::<DomainRecord>(id).unwrap().value
    }

    pub(super) fn domain_count(&self) -> usize {
        self.view().all::<DomainRecord>().count()
    }

    pub(super) fn operation(&self, id: &str) -> OperationRecord {
        self.view().get::<OperationRecord>(id).unwrap().value
    }

    pub(super) fn node(&self, id: &str) -> NodeRecord {
        self.view().get::<NodeRecord>(id).unwrap().value
    }

    pub(super) fn events(&self) -> Vec<String> {
        let mut rows: Vec<_> = self.view().all::<EventRecord>().collect();
        rows.sort_by_key(|row| row.create_revision);
        rows.into_iter().map(|row| row.value.reason).collect()
    }

    pub(super) fn desired(&self, node: &str) -> Vec<Assignment> {
        self.level(node).domains
    }

    pub(super) fn level(&self, node: &str) -> Desired {
        desired(&self.world(), &NodeId::trusted(node))
    }

    pub(super) fn assignment(&self, node: &str, id: &str) -> Option<Assignment> {
        let name = format!("domains/{id}");
        self.desired(node).into_iter().find(|assignment| assignment.name == name)
    }

    pub(super) fn observed(&self, id: &str, epoch: u64, state: ObservedState) -> ObservedDomain {
        ObservedDomain {
            uid: self.domain(id).uid,
            name: format!("domains/{id}"),
            epoch,
            state: state.into(),
            seals_migrations: true,
            ..ObservedDomain::default()
        }
    }
}

pub(super) fn split(begun: AcceptedOperation) -> (Txn, OperationRecord) {
    (begun.txn, begun.operation)
}

/// Only node `c` has no firmware.
pub(super) fn hello(name: &str, boot_id: &str) -> Hello {
    Hello {
        cluster_id: "lab".into(),
        node: format!("nodes/{name}"),
        node_uid: format!("uid-of-{name}"),
        boot_id: boot_id.into(),
        address: format!("{name}:7401"),
        capacity: Some(NodeCapacity {
            vcpus: 16,
            memory_bytes: 4096 * MIB,
            bios: name != "c",
            uefi: name != "c",
            xen: name != "c",
            tpm: name != "c",
        }),
        can_recover: true,
        takes_changes: false,
        ..Hello::default()
    }
}

pub(super) fn new_domain(id: &str, node: Option<&str>) -> NewDomain {
    NewDomain {
        external_id: String::new(),
        contract: None,
        import_source: String::new(),
        addresses: Txn::new(),
        id: DomainId::trusted(id),
        spec: DomainSpec {
            vcpus: 1,
            memory_bytes: 256 * MIB,
            boot: Some(Boot { kernel: "/boot/vmlinuz".into(), ..Boot::default() }),
            ..DomainSpec::default()
        },
        only: node.map(NodeId::trusted),
        leave_stopped: false,
    }
}

pub(super) fn limits() -> MigrationLimits {
    MigrationLimits {
        downtime: Some(prost_types::Duration { seconds: 0, nanos: 100_000_000 }),
        total_time: Some(prost_types::Duration { seconds: 600, nanos: 0 }),
        rounds_max: 30,
        ..MigrationLimits::default()
    }
}

pub(super) trait Observe: Sized {
    fn migrating(self, id: &str, role: MigrationRole, progress: MigrationProgress) -> Self;
    fn because(self, exit: ExitReason, reason: &str) -> Self;
}

impl Observe for ObservedDomain {
    fn migrating(mut self, id: &str, role: MigrationRole, progress: MigrationProgress) -> Self {
        let listening =
            matches!(progress, MigrationProgress::Listening | MigrationProgress::Copying)
                && role == MigrationRole::Destination;
        self.migration = Some(Box::new(ObservedMigration {
            id: id.into(),
            role: role.into(),
            progress: progress.into(),
            listen_address: if listening { "b:4000".into() } else { String::new() },
            error: match progress {
                MigrationProgress::Failed => "the connection broke".into(),
                _ => String::new(),
            },
            ..ObservedMigration::default()
        }));
        self
    }

    fn because(mut self, exit: ExitReason, reason: &str) -> Self {
        self.exit_reason = exit.into();
        self.state_reason = reason.into();
        self
    }
}

pub(super) fn ended(operation: &OperationRecord) -> (OperationState, String) {
    let reason = operation.error.as_ref().map(|e| e.reason.clone()).unwrap_or_default();
    (operation.state(), reason)
}
