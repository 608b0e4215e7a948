//! Automatic balancing with default settings, and relief of memory pressure.

use std::time::Duration;

use drover_controller::workflows::node::balance::propose_balance;
use drover_fleet::{Load, Outcome, Workload};
use drover_proto::v1::OperationState;

use crate::virtual_cluster::{GIB, START_MS, VirtualCluster, host, vps};
use crate::{cluster, fill, guest};

#[test]
fn a_saturated_host_is_relieved_and_then_nothing_moves() {
    let mut cluster = cluster(2, 64, 60);
    fill(&mut cluster, "a", 100, &guest(700, 30));
    cluster.balance_on();
    cluster.run_for(Duration::from_hours(5));
    let (levels, moves) = (cluster.levels(), cluster.migrations());
    // 70 cores are demanded, and 85 % of 64 are 54.4.
    assert_eq!(moves.len(), 23, "{levels:?}");
    assert!(moves.iter().all(|one| one.state() == OperationState::Succeeded));
    assert!(levels[0] <= 0.85, "{levels:?}");
}

#[test]
fn neither_imbalance_nor_bursts_of_five_minutes_move_anything() {
    let mut cluster = cluster(2, 8, 10);
    let bursts = |now_ms| if (now_ms - START_MS) / 60_000 % 20 >= 15 { 2000 } else { 500 };
    fill(&mut cluster, "a", 12, &guest(Load::from_fn(bursts), 1));
    cluster.balance_on();
    cluster.run_for(Duration::from_mins(118));
    assert_eq!(cluster.levels(), [3.0, 0.0]);
    assert!(
        !propose_balance(&cluster.context(), 5).moves.is_empty(),
        "an operator may act at once"
    );
    cluster.run_for(Duration::from_mins(10));
    assert_eq!(cluster.migrations(), []);
}

#[test]
fn an_order_avoids_the_busy_node() {
    let mut cluster = cluster(2, 8, 10);
    fill(&mut cluster, "a", 4, &guest(1900, 1));
    cluster.create(("new", None), vps(1), Workload::default()).unwrap();
    assert_eq!(cluster.domain("new").node, "b");
}

#[test]
fn memory_pressure_waits_for_no_other_migration() {
    let mut overcommitted = host("c", 8);
    overcommitted.memory_bytes = 8 * GIB;
    let hosts = [host("a", 8), host("b", 8), overcommitted, host("d", 8)];
    let mut cluster = VirtualCluster::new(hosts, Duration::from_secs(10));
    fill(&mut cluster, "a", 4, &guest(2000, 1));
    let grows = |now_ms| if now_ms - START_MS > 15 * 60_000 { 2 * GIB } else { GIB / 4 };
    for n in 0..4 {
        let workload = Workload { resident_bytes: Some(Load::from_fn(grows)), ..guest(0, 1) };
        cluster.create((&format!("c{n}"), Some("c")), vps(2), workload).unwrap();
        cluster.run_for(Duration::from_secs(20));
    }
    cluster.fleet.faults.migrations = Outcome::Held;
    cluster.balance_on();
    let sources = |cluster: &VirtualCluster| {
        let active = cluster.migrations().into_iter().filter(|one| one.finish_time.is_none());
        Vec::from_iter(active.map(|one| one.migration.unwrap().from_node))
    };
    cluster.run_for(Duration::from_mins(12));
    assert_eq!(sources(&cluster), ["nodes/a"]);
    cluster.run_for(Duration::from_mins(2));
    assert_eq!(sources(&cluster), ["nodes/a", "nodes/c"]);
}
