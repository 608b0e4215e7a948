//! The fleet: its nodes, its clock, and the interface for tests.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use drover_proto::agent::v1::{Desired, Hello, Report};

use crate::node::{Node, Volume};
use crate::workload::{Workloads, domain_id};
use crate::{Dice, Faults, NodeSpec, Workload};

/// The longest chain of steps that needs no other node: stop a VMM, start another, begin its
/// migration.
const STEPS: usize = 3;

/// Simulated nodes that exchange guests and data.
///
/// Nodes are named by their bare id, and methods panic if there is no such node. Domains are named
/// as `web` or `domains/web`.
pub struct Fleet {
    /// The injected failures.
    pub faults: Faults,
    /// The content of images that no node holds, by digest. Default: the digest itself.
    pub image_contents: BTreeMap<String, String>,
    pub(crate) nodes: Vec<Node>,
    pub(crate) indexes: BTreeMap<String, usize>,
    pub(crate) workloads: Workloads,
    pub(crate) dice: Dice,
    pub(crate) now_ms: u64,
    /// The nodes that wait for another node.
    pub(crate) busy: BTreeSet<usize>,
    /// The nodes that were changed from outside, and must reconcile everything.
    pub(crate) stale: BTreeSet<usize>,
    pub(crate) migrated_bytes: u64,
    /// The uid of each domain, and the node on which its guest last began to run.
    last_runs: HashMap<String, (String, usize)>,
    violations: Vec<String>,
}

impl Fleet {
    /// An empty fleet at time 0. The seed determines the random faults.
    pub fn new(seed: u64) -> Self {
        Self {
            faults: Faults::default(),
            image_contents: BTreeMap::new(),
            nodes: Vec::new(),
            indexes: BTreeMap::new(),
            workloads: Workloads::default(),
            dice: Dice(seed),
            now_ms: 0,
            busy: BTreeSet::new(),
            stale: BTreeSet::new(),
            migrated_bytes: 0,
            last_runs: HashMap::new(),
            violations: Vec::new(),
        }
    }

    /// Adds a node that is switched on. It replaces any node with the same id, and its disks.
    pub fn add_node(&mut self, spec: NodeSpec) {
        let mut node = Node::new(spec);
        self.nodes.iter().for_each(|other| node.share_pools_with(other));
        match self.indexes.get(&node.spec.id) {
            Some(&index) => {
                node.boot = self.nodes[index].boot + 1;
                self.nodes[index] = node;
            }
            None => {
                self.indexes.insert(node.spec.id.clone(), self.nodes.len());
                self.nodes.push(node);
            }
        }
    }

    /// Puts an image into each of the node's pools. Other nodes copy it when a volume needs it.
    pub fn add_image(&mut self, node: &str, digest: &str, size_bytes: u64) {
        self.node_mut(node).add_image(digest, &Volume::filled(digest, size_bytes));
    }

    /// Sets a domain's workload, before or after the domain is created.
    pub fn set_workload(&mut self, domain: &str, workload: Workload) {
        self.workloads.by_id.insert(domain_id(domain).into(), workload);
    }

    /// Sets the workload of the domains that have none of their own.
    pub fn set_default_workload(&mut self, workload: Workload) {
        self.workloads.default = workload;
    }

    /// The message with which the node registers.
    pub fn hello(&self, node: &str) -> Hello {
        self.node(node).hello()
    }

    /// Gives a node its desired state, which is complete unless it has `parts`. The node does at
    /// once whatever needs no time. A node that is off ignores it.
    pub fn apply(&mut self, node: &str, desired: Desired) {
        let index = self.indexes[node];
        if self.nodes[index].is_on && self.nodes[index].receive(desired) {
            self.work(index);
            self.transfer(self.now_ms);
        }
    }

    /// Moves the clock to `now_ms`, which is Unix time if the controller is to trust the nodes'
    /// clocks. Copies progress through the interval. Loads are sampled at its end, so a new guest
    /// has no usage and no data before the next call.
    pub fn advance(&mut self, now_ms: u64) {
        self.transfer(now_ms);
        (0..self.nodes.len()).for_each(|index| self.measure(index));
    }

    /// The node's complete report, without `sequence`.
    pub fn report(&self, node: &str) -> Report {
        Report { wall_seconds: self.wall_seconds(), ..self.node(node).report() }
    }

    pub(crate) fn wall_seconds(&self) -> i64 {
        (self.now_ms / 1000).cast_signed()
    }

    /// Cuts a node's power. Its guests stop and its disks survive. The caller stops its reports.
    pub fn power_off(&mut self, node: &str) {
        self.node_mut(node).power_off();
    }

    /// Boots a node. It must register again, and receive its complete desired state.
    pub fn power_on(&mut self, node: &str) {
        let node = self.node_mut(node);
        node.power_on();
        node.has_inspected = true;
    }

    /// The CPU time that the node's guests demanded at the last [`Self::advance`], in thousandths
    /// of a core. Unlike the reported use, it can exceed the node's cores.
    pub fn cpu_demand_millicores(&self, node: &str) -> u64 {
        self.node(node).load.cpu_demand_millicores
    }

    /// The data in a pool, including incomplete copies; 0 if the node has no such pool.
    pub fn pool_used_bytes(&self, node: &str, pool: &str) -> u64 {
        self.node(node).pool_used_bytes(pool)
    }

    /// The bytes that live and cold migrations and snapshot copies have sent, also if they failed.
    pub fn migrated_bytes(&self) -> u64 {
        self.migrated_bytes
    }

    /// The node on which the domain's guest runs.
    pub fn node_of(&self, domain: &str) -> Option<&str> {
        let (uid, index) = self.last_runs.get(domain_id(domain))?;
        let node = &self.nodes[*index];
        node.runs(uid).then_some(&node.spec.id)
    }

    /// Everything that must never happen: a domain that ran twice (I1), a guest that resumed on a
    /// changed disk, and an assignment that the real agent rejects as invalid.
    ///
    /// Guests do not pause when their lease expires, so power a node off before its automatic
    /// restart.
    pub fn violations(&self) -> Vec<String> {
        let of_nodes = self.nodes.iter().flat_map(|node| &node.violations);
        self.violations.iter().chain(of_nodes).cloned().collect()
    }

    /// All nodes, in the order in which they were added.
    pub fn nodes(&self) -> &[Node] {
        &self.nodes
    }

    /// One node.
    pub fn node(&self, node: &str) -> &Node {
        &self.nodes[self.indexes[node]]
    }

    /// One node, to change. It reacts at the next [`Self::advance`].
    pub fn node_mut(&mut self, node: &str) -> &mut Node {
        self.change(self.indexes[node])
    }

    pub(crate) fn change(&mut self, index: usize) -> &mut Node {
        self.stale.insert(index);
        self.nodes[index].mark_all_changed();
        &mut self.nodes[index]
    }

    pub(crate) fn measure(&mut self, index: usize) {
        self.nodes[index].measure(&self.workloads, self.now_ms);
        self.nodes[index].evict_bases();
    }

    /// Lets a node reconcile what has changed.
    pub(crate) fn work(&mut self, index: usize) {
        self.stale.remove(&index);
        if self.nodes[index].deletes_shared_data() {
            let others = self.nodes.iter().enumerate().filter(|(other, _)| *other != index);
            let locked = others.flat_map(|(_, node)| node.locked_shared_volumes()).collect();
            self.nodes[index].locked = locked;
        }
        let node = &mut self.nodes[index];
        node.now_ms = self.now_ms;
        node.work_on_changes(STEPS);
        match node.is_on && node.is_busy() {
            true => self.busy.insert(index),
            false => self.busy.remove(&index),
        };
        for (name, uid) in std::mem::take(&mut node.started) {
            let before = self.last_runs.insert(domain_id(&name).into(), (uid.clone(), index));
            let Some((_, other)) = before.filter(|(_, other)| *other != index) else { continue };
            if self.nodes[other].runs(&uid) {
                let [one, two] = [other, index].map(|index| &self.nodes[index].spec.id);
                self.violations.push(format!("I1: {name} runs on {one} and {two}"));
            }
        }
    }
}
