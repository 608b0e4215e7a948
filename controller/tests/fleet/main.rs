//! Drains, balancing and plan changes on full hosts: the real workflows with a simulated fleet, in
//! virtual time.
#![allow(clippy::unwrap_used)]

mod balancing;
mod bases;
mod drains;
mod interruptions;
mod plan_changes;
mod virtual_cluster;

use std::time::Duration;

use drover_controller::model::DomainRecord;
use drover_controller::workflows::node::drain::begin_drain;
use drover_fleet::{Load, Workload};
use drover_proto::v1::MigrationLimits;
use drover_types::{DomainId, NodeId};

use virtual_cluster::{GB, VirtualCluster, host, vps};

impl VirtualCluster {
    fn domain(&self, id: &str) -> &DomainRecord {
        &self.world.domains[&DomainId::trusted(id)].value
    }
}

/// Hosts named `a`, `b` and so on.
fn cluster(count: usize, cores: u32, tick_seconds: u64) -> VirtualCluster {
    let hosts = ('a'..).take(count).map(|id| host(&id.to_string(), cores));
    VirtualCluster::new(hosts, Duration::from_secs(tick_seconds))
}

fn guest(millicores: impl Into<Load>, data_gb: u64) -> Workload {
    let data_bytes = Some((data_gb * GB).into());
    Workload { cpu_millicores: millicores.into(), data_bytes, ..Workload::default() }
}

/// Starts VPSes with two vCPUs on a node, named after it: `a0`, `a1` and so on.
fn fill(cluster: &mut VirtualCluster, node: &str, count: usize, workload: &Workload) {
    for n in 0..count {
        cluster.create((&format!("{node}{n}"), Some(node)), vps(2), workload.clone()).unwrap();
    }
    cluster.step();
    cluster.step();
}

fn drain(cluster: &mut VirtualCluster, node: &str, maintenance: bool) -> String {
    let (node, limits) = (NodeId::trusted(node), MigrationLimits::default());
    cluster.begin(|cx| begin_drain(cx, &node, &limits, None, maintenance)).unwrap()
}
