//! Migrations that start from a base, and the life of bases.

use std::time::Duration;

use drover_controller::workflows::cancel_operation;
use drover_controller::workflows::domain::snapshot::create_snapshot;
use drover_controller::workflows::node::drain::{estimate_drain, prepare};
use drover_controller::workflows::node::registry::set_bandwidth;
use drover_fleet::{Load, MigrationFault, NodeSpec, Workload};
use drover_proto::v1::MoveState;
use drover_proto::v1::OperationState::{Cancelled, Failed, Succeeded};
use drover_types::{DomainId, NodeId, SnapshotId};

use crate::drains::{domains_on, migrate, migrate_back};
use crate::virtual_cluster::{GB, START_MS, VirtualCluster, host, vps};
use crate::{cluster, drain, fill, guest};

fn begin_preparing(cluster: &mut VirtualCluster, node: &str) -> String {
    cluster.begin(|cx| prepare::begin(cx, &NodeId::trusted(node))).unwrap()
}

fn bases(cluster: &VirtualCluster) -> usize {
    cluster.fleet.nodes().iter().map(|node| node.bases().len()).sum()
}

/// The duration of a successful operation, and the gigabytes that it sends.
fn measure(
    cluster: &mut VirtualCluster,
    begin: impl FnOnce(&mut VirtualCluster) -> String,
) -> (Duration, u64) {
    let (began, sent) = (cluster.elapsed, cluster.fleet.migrated_bytes());
    let operation = begin(cluster);
    let ended = cluster.finish(&operation);
    assert_eq!(ended.state(), Succeeded, "{:?}", ended.error);
    (cluster.elapsed - began, (cluster.fleet.migrated_bytes() - sent) / GB)
}

/// 100 VPSes with 3 TB, at the rates in docs/benchmarks.md.
#[test]
fn a_prepared_host_is_drained_and_refilled_in_an_hour_each() {
    let measured = |id| NodeSpec {
        compared_bytes_per_second: 1_200_000_000,
        compressed_percent: 60,
        ..host(id, 64)
    };
    let mut cluster = VirtualCluster::new(["a", "b", "c"].map(measured), Duration::from_secs(10));
    fill(&mut cluster, "a", 100, &guest(100, 30));
    let (_, sent) = measure(&mut cluster, |cluster| begin_preparing(cluster, "a"));
    assert_eq!((sent, bases(&cluster), domains_on(&cluster, "a")), (3000, 100, 100));

    let estimate = estimate_drain(&cluster.context(), &NodeId::trusted("a")).unwrap();
    let (took, sent) = measure(&mut cluster, |cluster| drain(cluster, "a", true));
    println!("the drain took {took:?}, sent {sent} GB; estimated: {estimate:?}");
    assert!(took < Duration::from_hours(1), "{took:?}");
    assert_eq!((sent, estimate.copied_bytes / GB), (304, 304), "memory and 3 % of the disks");
    // The first estimate cannot know how well memory compresses.
    let ratio = estimate.expected_time.unwrap().seconds as f64 / took.as_secs_f64();
    assert!((1.0..1.5).contains(&ratio), "{ratio}");
    assert_eq!(cluster.fleet.node("a").bases().len(), 100);

    let (took, sent) = measure(&mut cluster, |cluster| migrate_back(cluster, "a").unwrap());
    assert!(took < Duration::from_hours(1) && sent == 304, "{took:?}, {sent}");
    assert_eq!((domains_on(&cluster, "a"), bases(&cluster)), (100, 0));

    measure(&mut cluster, |cluster| begin_preparing(cluster, "a"));
    let estimate = estimate_drain(&cluster.context(), &NodeId::trusted("a")).unwrap();
    let ratio = estimate.expected_time.unwrap().seconds as f64 / took.as_secs_f64();
    assert!((0.75..1.25).contains(&ratio), "{ratio}");
}

#[test]
fn a_failed_migration_continues_and_its_base_expires() {
    let mut cluster = cluster(3, 8, 600);
    fill(&mut cluster, "a", 2, &guest(100, 40));
    for id in ["a0", "a1"] {
        cluster.fleet.faults.fail_next_migration(id, MigrationFault::Timeout);
        let operation = migrate(&mut cluster, id, "c").unwrap();
        assert_eq!(cluster.finish(&operation).state(), Failed);
    }
    let (_, sent) = measure(&mut cluster, |cluster| migrate(cluster, "a0", "c").unwrap());
    assert_eq!((sent, bases(&cluster)), (21, 1), "the second half");
    cluster.run_for(Duration::from_hours(24));
    assert_eq!((bases(&cluster), cluster.domain("a1").bases.len()), (0, 0));
}

#[test]
fn a_domain_keeps_only_its_three_newest_bases() {
    let mut cluster = cluster(5, 8, 600);
    fill(&mut cluster, "a", 1, &guest(100, 40));
    for to in ["b", "c", "d", "e"] {
        cluster.fleet.faults.fail_next_migration("a0", MigrationFault::Timeout);
        let operation = migrate(&mut cluster, "a0", to).unwrap();
        assert_eq!(cluster.finish(&operation).state(), Failed);
    }
    cluster.step();
    assert_eq!(["b", "c", "d", "e"].map(|id| cluster.fleet.node(id).bases().len()), [0, 1, 1, 1]);
}

#[test]
fn a_base_left_behind_expires_after_seven_days() {
    let mut cluster = cluster(2, 8, 600);
    fill(&mut cluster, "a", 1, &guest(100, 5));
    measure(&mut cluster, |cluster| drain(cluster, "a", true));
    cluster.run_for(Duration::from_hours(7 * 24 - 2));
    assert_eq!(bases(&cluster), 1);
    cluster.run_for(Duration::from_hours(3));
    assert_eq!((bases(&cluster), cluster.domain("a0").bases.len()), (0, 0));
}

#[test]
fn bases_give_way_to_guests_data() {
    let mut cluster = cluster(2, 8, 60);
    fill(&mut cluster, "a", 5, &guest(100, 40));
    let mut spec = vps(1);
    spec.disks[0].size_bytes = 700 << 30;
    let grows = Load::from_fn(|now_ms| if now_ms - START_MS < 3_600_000 { GB } else { 500 * GB });
    cluster
        .create(("big", Some("b")), spec, Workload { data_bytes: Some(grows), ..guest(0, 0) })
        .unwrap();
    measure(&mut cluster, |cluster| begin_preparing(cluster, "a"));
    assert_eq!(cluster.fleet.pool_used_bytes("b", "ssd"), 201 * GB);
    cluster.run_for(Duration::from_hours(1));
    assert_eq!((bases(&cluster), cluster.fleet.pool_used_bytes("b", "ssd")), (3, 620 * GB));
}

#[test]
fn a_preparation_yields_to_a_migration_and_can_be_cancelled_and_repeated() {
    let mut cluster = cluster(3, 8, 10);
    fill(&mut cluster, "a", 4, &guest(100, 20));
    let operation = begin_preparing(&mut cluster, "a");
    assert!(cluster.begin(|cx| prepare::begin(cx, &NodeId::trusted("a"))).is_err());
    cluster.run_for(Duration::from_mins(1));
    measure(&mut cluster, |cluster| migrate(cluster, "a0", "c").unwrap());
    let row = cluster.view().get(&operation).unwrap();
    cluster.begin(|cx| cancel_operation(cx, &row)).unwrap();
    let ended = cluster.finish(&operation);
    assert_eq!(ended.state(), Cancelled);
    assert_eq!(ended.moves[0].r#move.as_ref().unwrap().state(), MoveState::Skipped);
    let sent = cluster.fleet.migrated_bytes();
    cluster.run_for(Duration::from_mins(5));
    assert_eq!(cluster.fleet.migrated_bytes(), sent);
    let (_, sent) = measure(&mut cluster, |cluster| begin_preparing(cluster, "a"));
    assert!(sent < 60, "{sent}");
}

#[test]
fn a_preparation_copies_a_busy_domain_and_skips_one_that_is_leaving() {
    let mut cluster = cluster(3, 8, 10);
    fill(&mut cluster, "a", 2, &guest(100, 20));
    let (snapshot, busy) = (SnapshotId::trusted("s"), DomainId::trusted("a0"));
    cluster.write(|cx| Ok(create_snapshot(cx, &snapshot, &busy)?.txn)).unwrap();
    migrate(&mut cluster, "a1", "c").unwrap();
    assert!(["a0", "a1"].iter().all(|id| !cluster.domain(id).operation.is_empty()));

    let operation = begin_preparing(&mut cluster, "a");
    let ended = cluster.finish(&operation);
    assert_eq!((ended.state(), &*ended.status_message), (Succeeded, "1 of 2 copied, 1 skipped"));
    assert_eq!(cluster.domain("a0").bases.len(), 1);
}

#[test]
fn a_nodes_bandwidth_limit_applies_to_running_copies_and_to_estimates() {
    let mut cluster = cluster(2, 8, 10);
    fill(&mut cluster, "a", 2, &guest(100, 20));
    let node = NodeId::trusted("a");
    let seconds = |cluster: &VirtualCluster| {
        estimate_drain(&cluster.context(), &node).unwrap().expected_time.unwrap().seconds
    };
    let unlimited = seconds(&cluster);
    cluster.write(|cx| set_bandwidth(cx, &node, 12_500_000)).unwrap();
    assert_eq!((seconds(&cluster) as f64 / unlimited as f64).round() as i64, 10);
    drain(&mut cluster, "a", false);
    cluster.step();
    for limit in [12_500_000, 50_000_000] {
        cluster.write(|cx| set_bandwidth(cx, &node, limit)).unwrap();
        let before = cluster.fleet.migrated_bytes();
        cluster.run_for(Duration::from_secs(100));
        assert_eq!((cluster.fleet.migrated_bytes() - before) / 100, limit);
    }
}
