//! Destinations, pool space and retries of drains.

use std::time::Duration;

use drover_controller::workflows::migration::migrate_domain;
use drover_controller::workflows::node::drain::{end_maintenance, estimate_drain};
use drover_controller::workflows::node::policy::set_policy;
use drover_controller::workflows::{Refusal, cancel_migrations, cancel_operation};
use drover_fleet::{Load, MigrationFault, Workload};
use drover_proto::v1::OperationState::{Cancelled, Failed, Succeeded};
use drover_proto::v1::{
    ClusterPolicy, DomainSpec, GroupRule, MigrationLimits, PlacementRules, PlacementStrategy,
};
use drover_types::{DomainId, NodeId};

use crate::virtual_cluster::{GB, GIGABIT, START_MS, VirtualCluster, host, vps};
use crate::{cluster, drain, fill, guest};

pub(crate) fn migrate(cluster: &mut VirtualCluster, id: &str, to: &str) -> Result<String, Refusal> {
    let (id, to) = (DomainId::trusted(id), NodeId::trusted(to));
    cluster.begin(|cx| migrate_domain(cx, &id, Some(&to), &MigrationLimits::default()))
}

pub(crate) fn migrate_back(cluster: &mut VirtualCluster, node: &str) -> Result<String, Refusal> {
    let (node, limits) = (NodeId::trusted(node), MigrationLimits::default());
    cluster.begin(|cx| end_maintenance(cx, &node, &limits, "", false))
}

pub(crate) fn domains_on(cluster: &VirtualCluster, node: &str) -> usize {
    cluster.world.owned(&NodeId::trusted(node)).count()
}

#[test]
fn a_full_host_is_drained_in_the_estimated_time_and_overloads_no_other() {
    let mut cluster = cluster(4, 64, 120);
    fill(&mut cluster, "a", 100, &guest(600, 30));
    fill(&mut cluster, "b", 30, &guest(1900, 1));
    let estimate = estimate_drain(&cluster.context(), &NodeId::trusted("a")).unwrap();
    assert_eq!((estimate.domain_count, estimate.blocked_count), (100, 0));
    let (began, operation) = (cluster.elapsed, drain(&mut cluster, "a", false));
    assert_eq!(cluster.finish(&operation).state(), Succeeded);
    let ratio =
        (cluster.elapsed - began).as_secs_f64() / estimate.expected_time.unwrap().seconds as f64;
    assert!((0.8..1.25).contains(&ratio), "{ratio}");
    assert_eq!(domains_on(&cluster, "b"), 30);
    assert!(cluster.levels()[2..].iter().all(|level| *level <= 0.76), "{:?}", cluster.levels());
}

#[test]
fn the_provider_chooses_between_packing_and_spreading() {
    for (placement, expected) in [(PlacementStrategy::Pack, 6), (PlacementStrategy::Spread, 3)] {
        let mut cluster = cluster(3, 8, 60);
        fill(&mut cluster, "a", 6, &guest(100, 1));
        let policy = ClusterPolicy { placement: placement.into(), ..ClusterPolicy::default() };
        cluster.write(|cx| set_policy(cx, &policy, "")).unwrap();
        cluster.write(|cx| set_policy(cx, &ClusterPolicy::default(), "")).unwrap();
        let operation = drain(&mut cluster, "a", false);
        cluster.finish(&operation);
        assert_eq!(domains_on(&cluster, "b"), expected);
    }
}

/// Hosts with pools of 800 GB. `big` has 300 GB on `a`, and `other` has the given data on `b`.
fn with_large_disks(other_gb: impl Fn(u64) -> u64 + Send + Sync + 'static) -> VirtualCluster {
    let mut cluster = cluster(3, 8, 10);
    let mut spec = vps(1);
    spec.disks[0].size_bytes = 700 << 30;
    for id in ["big", "big2"] {
        cluster.create((id, Some("a")), spec.clone(), guest(0, 300)).unwrap();
    }
    let data = Load::from_fn(move |now_ms| other_gb((now_ms - START_MS) / 60_000) * GB);
    let other = Workload { data_bytes: Some(data), ..Workload::default() };
    cluster.create(("other", Some("b")), spec, other).unwrap();
    cluster.run_for(Duration::from_secs(30));
    cluster
}

#[test]
fn a_migration_reserves_its_real_bytes() {
    let mut cluster = with_large_disks(|_| 200);
    let first = migrate(&mut cluster, "big", "b").unwrap();
    for _ in 0..2 {
        let refusal = migrate(&mut cluster, "big2", "b").unwrap_err().to_string();
        assert!(refusal.contains("would overfill pool ssd, in which 465.7 GiB of"), "{refusal}");
        cluster.run_for(Duration::from_mins(20));
    }
    assert_eq!(cluster.finish(&first).state(), Succeeded);
}

#[test]
fn a_copy_is_cancelled_before_it_fills_the_pool_and_the_drain_chooses_another_node() {
    let mut cluster = with_large_disks(|minute| if minute < 5 { 10 } else { 600 });
    let operation = drain(&mut cluster, "a", false);
    let mut most = 0;
    while cluster.operation(&operation).finish_time.is_none() {
        cluster.step();
        most = most.max(cluster.fleet.pool_used_bytes("b", "ssd"));
    }
    assert_eq!((cluster.operation(&operation).state(), domains_on(&cluster, "c")), (Succeeded, 2));
    assert!((755 * GB..=760 * GB).contains(&most), "{most}");
    let errors = Vec::from_iter(cluster.migrations().into_iter().filter_map(|one| one.error));
    assert!(errors[0].message.starts_with("pool ssd of nodes/b is nearly full"), "{errors:?}");
}

#[test]
fn timeouts_do_not_end_a_drain_of_two_nodes_or_the_return() {
    let mut cluster = cluster(2, 8, 10);
    fill(&mut cluster, "a", 3, &guest(100, 5));
    let fail = |cluster: &mut VirtualCluster, times| {
        (0..times)
            .for_each(|_| cluster.fleet.faults.fail_next_migration("a1", MigrationFault::Timeout));
    };
    fail(&mut cluster, 3);
    let operation = drain(&mut cluster, "a", true);
    assert_eq!(cluster.finish(&operation).state(), Succeeded);
    // The first return exhausts its attempts, and can be repeated.
    fail(&mut cluster, 6);
    let operation = migrate_back(&mut cluster, "a").unwrap();
    std::assert_matches!(migrate_back(&mut cluster, "a"), Err(Refusal::Busy { .. }));
    assert_eq!((cluster.finish(&operation).state(), domains_on(&cluster, "a")), (Failed, 2));
    let operation = migrate_back(&mut cluster, "a").unwrap();
    assert_eq!((cluster.finish(&operation).state(), domains_on(&cluster, "a")), (Succeeded, 3));
    assert!(migrate_back(&mut cluster, "a").is_err());
}

#[test]
fn a_guest_that_does_not_converge_gets_one_more_attempt_with_a_longer_downtime() {
    for (downtime_ms, state) in [(500, Succeeded), (5000, Failed)] {
        let mut cluster = cluster(4, 8, 10);
        fill(&mut cluster, "a", 1, &Workload { downtime_ms, ..guest(100, 5) });
        let operation = drain(&mut cluster, "a", false);
        let ended = cluster.finish(&operation);
        assert_eq!((ended.state(), cluster.migrations().len()), (state, 2));
        let error = &ended.moves[0].r#move.as_ref().unwrap().error;
        assert_eq!(error.contains("allow a longer --downtime"), state == Failed, "{error}");
    }
}

#[test]
fn an_affinity_group_migrates_and_is_drained_together() {
    let mut cluster = cluster(3, 8, 10);
    let groups = vec![GroupRule { group: "pair".into(), together: true, ..GroupRule::default() }];
    let placement = Some(PlacementRules { groups, ..PlacementRules::default() });
    let members = ["x", "y", "z"];
    for id in members {
        let spec = DomainSpec { placement: placement.clone(), ..vps(1) };
        cluster.create((id, Some("a")), spec, guest(0, 5)).unwrap();
    }
    cluster.run_for(Duration::from_secs(30));
    let nodes = |cluster: &VirtualCluster| members.map(|id| cluster.domain(id).node.clone());
    migrate(&mut cluster, "y", "c").unwrap();
    cluster.run_for(Duration::from_mins(5));
    assert_eq!(nodes(&cluster), ["c"; 3]);
    // Its first destination is still the right one for a member that has failed.
    cluster.fleet.faults.fail_next_migration("y", MigrationFault::Connection);
    let operation = drain(&mut cluster, "c", false);
    assert_eq!(cluster.finish(&operation).state(), Succeeded);
    assert_eq!(nodes(&cluster), ["a"; 3]);
}

#[test]
fn cancelling_a_drain_can_cancel_its_copies() {
    for (with_copies, left) in [(false, 2), (true, 4)] {
        let mut cluster = cluster(2, 8, 10);
        fill(&mut cluster, "a", 4, &guest(100, 30));
        let operation = drain(&mut cluster, "a", false);
        cluster.run_for(Duration::from_mins(1));
        let row = cluster.view().get(&operation).unwrap();
        let cancelled = cluster.write(|cx| {
            let txn = cancel_operation(cx, &row)?.txn;
            Ok(if with_copies { cancel_migrations(cx, txn, &row.value) } else { txn })
        });
        cancelled.unwrap();
        assert_eq!(
            (cluster.finish(&operation).state(), domains_on(&cluster, "a")),
            (Cancelled, left)
        );
    }
}

/// Maintains each host in turn while one migration in twenty fails.
fn maintain_all(hosts: usize, cores: u32, domains: usize) {
    let names = Vec::from_iter((0..hosts).map(|n| format!("host{n}x")));
    let specs = names.iter().map(|id| host(id, cores).with_link(25 * GIGABIT));
    let mut cluster = VirtualCluster::new(specs, Duration::from_mins(3));
    names.iter().for_each(|node| fill(&mut cluster, node, domains, &guest(400, 30)));
    let causes = [MigrationFault::Connection, MigrationFault::Timeout, MigrationFault::Destination];
    cluster.fleet.faults.fail_migrations(0.05, &causes);
    for node in &names {
        let operation = drain(&mut cluster, node, true);
        assert_eq!(cluster.finish(&operation).status_message, format!("nodes/{node} is drained"));
        assert!(cluster.levels().iter().all(|level| *level < 0.9), "{:?}", cluster.levels());
        let operation = migrate_back(&mut cluster, node).unwrap();
        assert_eq!(cluster.finish(&operation).status_message, "done");
    }
    assert!(names.iter().all(|node| domains_on(&cluster, node) == domains));
    let (moves, failed) = (2 * hosts * domains, cluster.migrations().len() - 2 * hosts * domains);
    assert!((moves / 50..moves / 10).contains(&failed), "{failed} of {moves} failed");
}

#[test]
fn rolling_maintenance_survives_failed_migrations() {
    maintain_all(5, 16, 20);
}

#[test]
#[ignore = "a long simulation"]
fn rolling_maintenance_of_twenty_full_hosts_survives_failed_migrations() {
    maintain_all(20, 64, 100);
}
