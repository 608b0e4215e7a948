//! The controller's store, workflows and scheduler with a simulated fleet, in virtual time.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use drover_controller::model::{NodeObservation, Observed, OperationRecord, World, is_active};
use drover_controller::scheduler::ClusterView;
use drover_controller::store::{Change, ChangeSet, Outcome, State, Txn, View};
use drover_controller::workflows::domain::create::{NewDomain, create_domain};
use drover_controller::workflows::engine::{desired::desired, reconcile::reconcile};
use drover_controller::workflows::node::{policy::set_policy, registry::register};
use drover_controller::workflows::{
    AcceptedOperation, Context, Ids, Now, Refusal, Settings, WorkQueue, require_row_versions,
};
use drover_fleet::{Fleet, NodeSpec, PoolSpec, Workload};
use drover_proto::v1::{BalancePolicy, Boot, ClusterPolicy, Disk, DomainSpec};
use drover_types::{DomainId, NodeId};

pub(crate) const GIB: u64 = 1 << 30;
pub(crate) const GB: u64 = 1_000_000_000;
/// The payload of a 1 Gbit/s link, in bytes per second.
pub(crate) const GIGABIT: u64 = 117_000_000;
/// The fleet's time at the start.
pub(crate) const START_MS: u64 = 1_800_000_000_000;

#[derive(Default)]
struct CountingIds(AtomicU64);

impl Ids for CountingIds {
    fn uuid(&self) -> String {
        let n = self.0.fetch_add(1, Ordering::Relaxed);
        format!("{n:08x}-0000-4000-8000-{n:012x}")
    }

    fn token(&self) -> String {
        self.uuid()
    }
}

pub(crate) struct VirtualCluster {
    pub(crate) fleet: Fleet,
    pub(crate) world: World,
    /// The time since the start.
    pub(crate) elapsed: Duration,
    /// The time between two reports of a node, and between two checks of deadlines.
    tick: Duration,
    state: State,
    observed: Observed,
    queue: WorkQueue,
    /// The nodes that have yet to receive their desired state.
    outdated: BTreeSet<NodeId>,
    settings: Settings,
    ids: CountingIds,
}

/// A host with 4.5 GiB of memory and 100 GB of thin storage for each core, and one 1 Gbit/s link.
pub(crate) fn host(id: &str, cores: u32) -> NodeSpec {
    let pool = PoolSpec { overcommit: 3.0, ..PoolSpec::new("ssd", u64::from(cores) * 100 * GB) };
    NodeSpec::new(id, cores, u64::from(cores) * 9 * GIB / 2).with_pool(pool).with_link(GIGABIT)
}

/// A VPS with 1 GiB of memory and a disk of 20 GiB for each vCPU.
pub(crate) fn vps(vcpus: u32) -> DomainSpec {
    let size_bytes = u64::from(vcpus) * 20 * GIB;
    DomainSpec {
        vcpus,
        memory_bytes: u64::from(vcpus) * GIB,
        boot: Some(Boot { kernel: "/boot/vmlinuz".into(), ..Boot::default() }),
        disks: vec![Disk { pool: "ssd".into(), size_bytes, ..Disk::default() }],
        ..DomainSpec::default()
    }
}

impl VirtualCluster {
    /// `tick` must be a multiple of 10 s, the interval at which the balancer is evaluated.
    pub(crate) fn new(nodes: impl IntoIterator<Item = NodeSpec>, tick: Duration) -> Self {
        let lease_ms = Settings::default().lease_ms.max(tick.as_millis() as u64 * 3 / 2);
        let mut cluster = Self {
            fleet: Fleet::new(1),
            world: World::default(),
            elapsed: Duration::ZERO,
            tick,
            state: State::default(),
            observed: Observed::default(),
            queue: WorkQueue::everything(),
            outdated: BTreeSet::new(),
            settings: Settings { lease_ms, ..Settings::default() },
            ids: CountingIds::default(),
        };
        cluster.fleet.advance(START_MS);
        for spec in nodes {
            let id = NodeId::trusted(&spec.id);
            cluster.fleet.add_node(spec);
            let hello = cluster.fleet.hello(id.as_str());
            cluster.write(|cx| Ok(register(cx, &id, &hello)?.unwrap_or_default())).expect("a node");
            cluster.observed.node_mut(&id).connected = true;
        }
        cluster.step();
        cluster
    }

    pub(crate) fn context(&self) -> Context<'_> {
        let elapsed_ms = self.elapsed.as_millis() as u64;
        let (wall_ms, mono_ms) = ((START_MS + elapsed_ms).cast_signed(), 10_000 + elapsed_ms);
        Context {
            world: &self.world,
            observed: &self.observed,
            cached_view: None,
            now: Now { wall_ms, mono_ms, clock_ms: mono_ms.cast_signed() },
            term: 1,
            leader_since_ms: 10_000,
            settings: &self.settings,
            ids: &self.ids,
        }
    }

    pub(crate) fn view(&self) -> View {
        self.state.clone().into()
    }

    /// Commits a decision as an API call does.
    pub(crate) fn write(
        &mut self,
        decide: impl FnOnce(&Context<'_>) -> Result<Txn, Refusal>,
    ) -> Result<(), Refusal> {
        let txn = require_row_versions(&self.context(), decide(&self.context())?)?;
        assert!(self.commit(&txn), "a fresh decision is not outdated");
        Ok(())
    }

    /// Begins an operation, and returns its id.
    pub(crate) fn begin(
        &mut self,
        begin: impl FnOnce(&Context<'_>) -> Result<AcceptedOperation, Refusal>,
    ) -> Result<String, Refusal> {
        let AcceptedOperation { txn, operation } = begin(&self.context())?;
        self.write(|_| Ok(txn))?;
        Ok(operation.id)
    }

    /// Orders a domain. It starts with the next step.
    pub(crate) fn create(
        &mut self,
        (id, node): (&str, Option<&str>),
        spec: DomainSpec,
        workload: Workload,
    ) -> Result<(), Refusal> {
        self.fleet.set_workload(id, workload);
        let new = NewDomain {
            id: DomainId::trusted(id),
            spec,
            addresses: Txn::new(),
            only: node.map(NodeId::trusted),
            leave_stopped: false,
            external_id: String::new(),
            contract: None,
            import_source: String::new(),
        };
        // A view of all nodes for each order would dominate the time to fill a large cluster.
        let only = new.only.as_ref().map(|node| {
            let mut view = ClusterView::default();
            self.world.refresh_node(&mut view, &self.observed, node);
            view
        });
        self.write(
            |cx| Ok(create_domain(&Context { cached_view: only.as_ref(), ..*cx }, &new)?.txn),
        )
    }

    /// Sets `balance=on` and nothing else.
    pub(crate) fn balance_on(&mut self) {
        let balance = Some(BalancePolicy { enabled: true, ..BalancePolicy::default() });
        let policy = ClusterPolicy { balance, ..ClusterPolicy::default() };
        self.write(|cx| set_policy(cx, &policy, "")).expect("a valid policy");
    }

    pub(crate) fn operation(&self, id: &str) -> OperationRecord {
        self.view().get::<OperationRecord>(id).expect("a stored operation").value
    }

    /// All migrations so far.
    pub(crate) fn migrations(&self) -> Vec<OperationRecord> {
        let view = self.view();
        let all = view.all::<OperationRecord>().map(|row| row.value);
        all.filter(|operation| operation.migration.is_some()).collect()
    }

    /// The CPU demand of each node's guests, as a fraction of its cores.
    pub(crate) fn levels(&self) -> Vec<f64> {
        let level = |(id, seen): (&NodeId, &Arc<NodeObservation>)| {
            let demand = self.fleet.cpu_demand_millicores(id.as_str());
            demand as f64 / 1000.0 / f64::from(seen.usage.cpu_cores)
        };
        self.observed.nodes.iter().map(level).collect()
    }

    pub(crate) fn run_for(&mut self, time: Duration) {
        let end = self.elapsed + time;
        while self.elapsed < end {
            self.step();
        }
    }

    /// Runs until the operation has ended, for a week at most.
    pub(crate) fn finish(&mut self, id: &str) -> OperationRecord {
        let end = self.elapsed + Duration::from_hours(7 * 24);
        while self.world.operations.values().any(|row| row.value.id == id && is_active(&row.value))
        {
            assert!(self.elapsed < end, "it does not end: {:?}", self.operation(id));
            self.step();
        }
        self.operation(id)
    }

    /// Lets one tick pass: every node reports, and the controller and the nodes react to each other.
    pub(crate) fn step(&mut self) {
        self.deliver();
        self.elapsed += self.tick;
        self.fleet.advance(START_MS + self.elapsed.as_millis() as u64);
        let nodes: Vec<_> = self.world.nodes.keys().cloned().collect();
        nodes.iter().for_each(|node| self.report(node));
        self.queue.pass_time();
        for _ in 0..1000 {
            let queue = std::mem::take(&mut self.queue);
            let pass = reconcile(&self.context(), queue.clone());
            let committed = pass.steps.iter().filter(|step| self.commit(&step.txn)).count();
            self.queue.add(if committed == pass.steps.len() { pass.rest } else { queue });
            if pass.steps.is_empty() {
                return assert_eq!(self.fleet.violations(), [""; 0]);
            }
            self.deliver();
        }
        panic!("the workflows do not come to rest");
    }

    fn deliver(&mut self) {
        let nodes = std::mem::take(&mut self.outdated);
        nodes.iter().for_each(|node| self.fleet.apply(node.as_str(), desired(&self.world, node)));
        nodes.iter().for_each(|node| self.report(node));
    }

    fn report(&mut self, node: &NodeId) {
        let (report, now_ms) = (self.fleet.report(node.as_str()), self.context().now.mono_ms);
        let changes = self.observed.node_mut(node).take(report, self.state.revision(), now_ms);
        self.queue.add_report_changes(&self.world, &self.observed, node, &changes);
    }

    fn commit(&mut self, txn: &Txn) -> bool {
        let mut changes = Vec::new();
        let outcome = self.state.apply(1, txn, |key, row| {
            let (table, key) = (key.0, key.1.to_string());
            changes.push(Change { table, key, value: row.map(|row| row.value.clone().into()) });
        });
        if !matches!(outcome, Outcome::Committed { .. }) {
            return false;
        }
        let (set, before) =
            (ChangeSet { revision: self.state.revision(), changes }, self.world.clone());
        let dirty = self.world.apply(&set);
        self.queue.add_row_changes(&before, &set, &self.world);
        self.outdated.extend(dirty.nodes);
        self.outdated.extend(self.world.nodes.keys().take_while(|_| dirty.all).cloned());
        true
    }
}
