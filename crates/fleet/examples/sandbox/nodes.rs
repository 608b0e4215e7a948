//! The simulated nodes, and the made-up load of their guests.

use std::f64::consts::TAU;
use std::net::SocketAddr;
use std::time::Duration;

use drover_fleet::{
    Agent, AgentOptions, Dice, Fleet, Load, NodeSpec, PoolSpec, SharedFleet, Workload,
};

use crate::Result;
use crate::controller::CLUSTER_ID;

const GIB: u64 = 1 << 30;
const CORES: u32 = 32;
/// With the usual mix of plans, this many take four fifths of a node's vCPUs.
pub(crate) const VPSES_MAX: u32 = 60;
/// 10 Gbit/s.
const LINK_BYTES_PER_SECOND: u64 = 1_250_000_000;
/// The demand on the contended node, as a multiple of its cores.
const OVERLOAD: f64 = 1.3;
const DAY_MS: u64 = 86_400_000;

pub(crate) fn start(count: u32, controller: SocketAddr) -> Result<(SharedFleet, Vec<Agent>)> {
    let (fleet, mut agents) = (SharedFleet::new(Fleet::new(0)), Vec::new());
    fleet.lock().set_default_workload(workload(0, 60.0, 2 * GIB));
    for number in 0..count {
        let id = format!("host{}", number + 1);
        let pool = PoolSpec::new("ssd", 4096 * GIB);
        let mut spec =
            NodeSpec::new(&id, CORES, 256 * GIB).with_pool(pool).with_link(LINK_BYTES_PER_SECOND);
        spec.hello.cluster_id = CLUSTER_ID.into();
        // Otherwise the cluster would look as if it needed an upgrade.
        spec.hello.agent_version = env!("CARGO_PKG_VERSION").into();
        fleet.lock().add_node(spec);
        drover_fleet::serve(&fleet, &id)?;
        let options = AgentOptions {
            controllers: vec![controller.to_string()],
            report_interval: Duration::from_millis(500),
            sample_interval: Duration::from_secs(5),
            booking_interval: Some(Duration::from_secs(30)),
            phase: f64::from(number) / f64::from(count),
        };
        agents.push(Agent::start(&fleet, &id, options));
    }
    Ok((fleet, agents))
}

/// Makes most guests idle, one in twenty busy, and enough on the fullest node so busy that it is
/// contended. Returns that node.
pub(crate) fn set_workloads(fleet: &mut Fleet, domains: &[String]) -> String {
    let fullest = fleet.nodes().iter().rev().max_by_key(|node| node.vmms.len());
    let contended = fullest.map(|node| node.spec.id.clone()).unwrap_or_default();
    let (mut dice, mut missing_millicores) = (Dice(0), OVERLOAD * f64::from(CORES) * 1000.0);
    for domain in domains {
        let Some(node) = fleet.node_of(domain) else { continue };
        let assignment = fleet.node(node).desired.domains.values().find(|one| one.name == *domain);
        let Some(spec) = assignment.and_then(|one| one.spec.as_ref()) else { continue };
        let all_millicores = f64::from(spec.vcpus) * 1000.0;
        let mut load = match dice.once_in(20) {
            true => workload(dice.roll(), all_millicores * 0.5, spec.memory_bytes),
            false => workload(
                dice.roll(),
                all_millicores * (0.01 + 0.06 * dice.fraction()),
                spec.memory_bytes,
            ),
        };
        if node == contended && missing_millicores > 0.0 {
            // Without a daily rhythm, so that the node is contended at any hour.
            load.cpu_millicores = varying(dice.roll(), all_millicores * 0.9, 0.0);
            missing_millicores -= all_millicores * 0.9;
        }
        load.data_bytes = Some(((2 + dice.below(6) as u64) * GIB).into());
        fleet.set_workload(domain, load);
    }
    contended
}

/// A guest whose traffic is proportional to its CPU use.
fn workload(seed: u64, cpu_millicores: f64, memory_bytes: u64) -> Workload {
    Workload {
        cpu_millicores: varying(seed, cpu_millicores, 0.5),
        resident_bytes: Some(varying(seed, memory_bytes as f64 * 0.5, 0.1)),
        tx_bytes_per_second: varying(seed, cpu_millicores * 400.0, 0.7),
        rx_bytes_per_second: varying(seed, cpu_millicores * 100.0, 0.7),
        ..Workload::default()
    }
}

/// A load around `mean`, with a daily rhythm of this relative amplitude, and a tenth of noise.
fn varying(seed: u64, mean: f64, daily: f64) -> Load {
    Load::from_fn(move |now_ms| {
        let day = ((now_ms + seed % (DAY_MS / 4)) % DAY_MS) as f64 / DAY_MS as f64;
        let noise = 0.9 + 0.2 * Dice(seed ^ (now_ms / 5000)).fraction();
        (mean * (1.0 + daily * (TAU * day).sin()) * noise) as u64
    })
}
