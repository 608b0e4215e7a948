//! Small simulated nodes for the tests with real controllers.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use drover_fleet::node::Pool;
use drover_fleet::{AgentOptions, Fleet, NodeSpec, Outcome, PoolSpec, SharedFleet, Workload};
use drover_proto::agent::v1::Assignment;
use drover_proto::v1::{NodeCapacity, PoolKind};

use super::CLUSTER;
pub(crate) use drover_fleet::Agent;

/// The CPU usage that every domain reports.
pub(crate) const CPU_MILLICORES: u32 = 7;
/// A kernel that no node has.
pub(crate) const MISSING_KERNEL: &str = "/boot/missing";

/// A fleet, and the settings of the agents that start from now on.
pub(crate) struct Hosts {
    pub(crate) fleet: SharedFleet,
    /// Whether each host has a 10 GiB pool.
    pub(crate) has_pool: bool,
    pub(crate) machine_version: u32,
    /// Whether each host has BIOS and UEFI firmware.
    pub(crate) has_firmware: bool,
    /// Whether the VMMs add hardware and disks to running guests.
    pub(crate) has_hot_plug: bool,
}

pub(crate) type Shared = Arc<Mutex<Hosts>>;

impl Default for Hosts {
    fn default() -> Self {
        let (mut fleet, cpu_millicores) = (Fleet::new(0), u64::from(CPU_MILLICORES).into());
        let data_bytes = Some((1 << 20).into());
        fleet.set_default_workload(Workload { cpu_millicores, data_bytes, ..Workload::default() });
        let fleet = SharedFleet::new(fleet);
        Self {
            fleet,
            has_pool: false,
            machine_version: 0,
            has_firmware: false,
            has_hot_plug: false,
        }
    }
}

impl Hosts {
    /// Adds a node with capacity for 8 vCPUs and 2 GiB, or applies the settings to an existing one.
    pub(crate) fn add(&self, id: &str, address: String) {
        let mut spec = NodeSpec::new(id, 2, 2 << 30);
        (spec.supports_hot_add, spec.supports_hot_plug) = (self.has_hot_plug, self.has_hot_plug);
        (spec.reports_uptime, spec.reports_clock) = (false, false);
        let (hello, has_firmware) = (&mut spec.hello, self.has_firmware);
        (hello.cluster_id, hello.address) = (CLUSTER.into(), address);
        (hello.machine_version, hello.takes_changes) = (self.machine_version, false);
        hello.capacity = hello.capacity.map(|sizes| NodeCapacity {
            bios: has_firmware,
            uefi: has_firmware,
            xen: false,
            tpm: false,
            ..sizes
        });
        let mut fleet = self.fleet.lock();
        if fleet.nodes().iter().all(|node| node.spec.id != id) {
            fleet.add_node(spec.clone());
        }
        let node = fleet.node_mut(id);
        (node.spec, node.missing_kernels) = (spec, vec![MISSING_KERNEL.into()]);
        if self.has_pool && node.pools.is_empty() {
            let pool = PoolSpec { kind: PoolKind::Unspecified, ..PoolSpec::new("ssd", 10 << 30) };
            node.pools.insert(pool.id.clone(), Pool::new(pool));
        }
    }

    /// Stalls migrations halfway, or lets them continue.
    pub(crate) fn hold(&self, holds: bool) {
        self.fleet.lock().faults.migrations =
            if holds { Outcome::Stalls } else { Outcome::Proceeds };
    }

    /// The last assignments of all nodes.
    pub(crate) fn assignments(&self) -> Vec<Assignment> {
        let fleet = self.fleet.lock();
        fleet.nodes().iter().flat_map(|node| node.desired.domains.values().cloned()).collect()
    }

    /// Panics if a domain has run twice, or a node has received something invalid.
    pub(crate) fn check(&self) {
        assert_eq!(self.fleet.lock().violations(), [""; 0]);
    }

    /// Starts the agent of a node that was added.
    pub(crate) fn connect(&self, node: &str, controllers: Vec<String>) -> Agent {
        let options = AgentOptions {
            controllers,
            report_interval: Duration::from_millis(50),
            sample_interval: Duration::ZERO,
            booking_interval: None,
            phase: 0.0,
        };
        Agent::start(&self.fleet, node, options)
    }
}

/// Starts a node's agent, whose own address does not answer.
pub(crate) fn start(node: &str, controllers: Vec<String>, hosts: &Shared) -> Agent {
    start_at(node, super::address::reserve().to_string(), controllers, hosts)
}

/// Like `start`, with the agent's service at address `own`.
pub(crate) fn start_at(node: &str, own: String, controllers: Vec<String>, hosts: &Shared) -> Agent {
    let hosts = hosts.lock().unwrap();
    hosts.add(node, own);
    hosts.connect(node, controllers)
}
