//! The measurements that need no trace.

use std::time::{Duration, Instant};

use drover_controller::workflows::node::balance::propose_balance;
use drover_controller::workflows::node::drain::begin_drain;
use drover_fleet::{Load, Workload};
use drover_proto::v1::{MigrationLimits, OperationState};
use drover_types::NodeId;
use serde_json::{Value, json};

use crate::Result;
use crate::virtual_cluster::{GB, START_MS, VirtualCluster, host, vps};

pub(crate) fn run() -> Result<Value> {
    let quiet = moves_with(&Load::from(500))?;
    println!("\nmigrations in a day at 78 % load beside empty nodes: {quiet}");
    let bursts = |now_ms| if (now_ms - START_MS) / 60_000 % 60 >= 55 { 2000 } else { 400 };
    let bursts = moves_with(&Load::from_fn(bursts))?;
    println!("migrations in a day with a five-minute burst to 312 % each hour: {bursts}");
    let overloaded = overloaded_by_drain()?;
    println!("nodes that a drain of 100 VPSes pushes above 90 %: {overloaded}");
    let [least, median, most] = plan_times()?.map(|time| time.as_millis() as u64);
    println!(
        "a plan of 100 moves for 1,000 nodes and 100,000 domains: {median} ms ({least} to {most})"
    );
    Ok(json!({
        "quiet_moves": quiet,
        "burst_moves": bursts,
        "overloaded_by_drain": overloaded,
        "plan_ms": median,
    }))
}

/// Hosts with 64 cores. Each has 100 VPSes with the given CPU demand, or none.
fn cluster(loads: &[Option<Load>]) -> Result<VirtualCluster> {
    let names = Vec::from_iter((0..loads.len()).map(|n| format!("host{n:04}")));
    let hosts = names.iter().map(|id| host(id, 64));
    let mut cluster = VirtualCluster::new(hosts, Duration::from_secs(10));
    for (node, load) in names.iter().zip(loads) {
        for (n, cpu_millicores) in load.iter().cloned().cycle().take(100).enumerate() {
            let data_bytes = Some((30 * GB).into());
            let workload = Workload { cpu_millicores, data_bytes, ..Workload::default() };
            cluster.create((&format!("{node}-{n}"), Some(node)), vps(2), workload)?;
        }
    }
    cluster.run_for(Duration::from_secs(30));
    Ok(cluster)
}

fn moves_with(load: &Load) -> Result<usize> {
    let mut cluster = cluster(&[Some(load.clone()), None, None])?;
    cluster.balance_on();
    cluster.run_for(Duration::from_hours(24));
    Ok(cluster.migrations().len())
}

/// The drained node is at 94 %, and its fullest neighbour at 70 %, beside two empty ones.
fn overloaded_by_drain() -> Result<usize> {
    let mut cluster = cluster(&[Some(600.into()), Some(450.into()), None, None])?;
    let (node, limits) = (NodeId::trusted("host0000"), MigrationLimits::default());
    let drain = cluster.begin(|cx| begin_drain(cx, &node, &limits, None, false))?;
    let drain = cluster.finish(&drain);
    if drain.state() != OperationState::Succeeded {
        return Err(format!("the drain has failed: {}", drain.status_message).into());
    }
    Ok(cluster.levels().into_iter().filter(|level| *level > 0.9).count())
}

/// The least, median and longest time of eleven plans. Every tenth node is saturated.
fn plan_times() -> Result<[Duration; 3]> {
    let load = |n: u64| Some(Load::from(if n.is_multiple_of(10) { 700 } else { 200 + n / 4 }));
    let cluster = cluster(&Vec::from_iter((0..1000).map(load)))?;
    let mut times = Vec::new();
    for _ in 0..11 {
        let began = Instant::now();
        let plan = propose_balance(&cluster.context(), 100);
        times.push(began.elapsed());
        if plan.moves.len() != 100 {
            return Err(format!("expected 100 moves: {:?}", plan.remarks).into());
        }
    }
    times.sort();
    Ok([times[0], times[5], times[10]])
}
