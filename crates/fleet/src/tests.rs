//! The fleet's physics, with scripted desired states. The controller's tests cover the rules.

use drover_proto::agent::v1::assignment::Role;
use drover_proto::agent::v1::{
    AssignedDisk, Assignment, Desired, DesiredPart, Incoming, MigrationProgress, ObservedMigration,
    Outgoing, Owner, WantedVolume,
};
use drover_proto::v1::{Disk, DomainSpec, MigrationLimits, PoolState, PowerState, VolumeState};

use super::*;

const GIB: u64 = 1 << 30;

/// Nodes `a` and `b` with 2 cores, 100 GiB and 1 GiB/s. Each guest has 1 GiB of memory and 9 of data.
fn fleet() -> Fleet {
    let mut fleet = Fleet::new(1);
    for id in ["a", "b"] {
        let pool = PoolSpec::new("ssd", 100 * GIB);
        fleet.add_node(NodeSpec::new(id, 2, 64 * GIB).with_pool(pool).with_link(GIB));
    }
    fleet.set_default_workload(Workload {
        data_bytes: Some((9 * GIB).into()),
        ..Default::default()
    });
    fleet
}

/// The desired state of the owner of the domains `d0`, `d1` and so on.
fn owned(count: u32) -> Desired {
    let mut desired = Desired::default();
    for number in 0..count {
        let uid = |kind: u32| format!("{kind:08}-0000-4000-8000-{number:012}");
        let (pool, size_bytes) = ("ssd".to_owned(), 20 * GIB);
        desired.domains.push(Assignment {
            uid: uid(0),
            name: format!("domains/d{number}"),
            epoch: 1,
            spec: Some(DomainSpec {
                vcpus: 4,
                memory_bytes: GIB,
                disks: vec![Disk::default()],
                ..Default::default()
            }),
            role: Some(Role::Owner(Owner {
                power: PowerState::Running.into(),
                ..Default::default()
            })),
            disks: vec![AssignedDisk {
                volume_uid: uid(1),
                pool: pool.clone(),
                ..Default::default()
            }],
            ..Assignment::default()
        });
        desired.volumes.push(WantedVolume {
            uid: uid(1),
            pool,
            size_bytes,
            create: true,
            ..Default::default()
        });
    }
    desired
}

/// Starts domains on `a`, and begins their migrations to `b` at time 0.
fn migrate(fleet: &mut Fleet, count: u32, limits: MigrationLimits) {
    let (mut source, mut destination) = (owned(count), owned(count));
    fleet.apply("a", source.clone());
    for (from, to) in source.domains.iter_mut().zip(&mut destination.domains) {
        let migration_id = from.uid.clone();
        let incoming = Incoming { migration_id: migration_id.clone(), ..Default::default() };
        (to.epoch, to.role) = (2, Some(Role::Incoming(incoming)));
        let (address, limits) = ("b:7402".into(), Some(limits));
        from.outgoing =
            Some(Outgoing { migration_id, address, to_epoch: 2, limits, ..Default::default() });
    }
    fleet.apply("b", destination);
    fleet.apply("a", source);
}

fn migration(fleet: &Fleet, node: &str) -> ObservedMigration {
    *fleet.report(node).domains.remove(0).migration.unwrap()
}

#[test]
fn a_saturated_node_reports_use_and_waiting_time() {
    let mut fleet = fleet();
    for (domain, millicores) in [("d0", 3000), ("d1", 1000)] {
        let (cpu_millicores, tx_bytes_per_second) = (millicores.into(), 5.into());
        fleet.set_workload(
            domain,
            Workload { cpu_millicores, tx_bytes_per_second, ..Default::default() },
        );
    }
    fleet.apply("a", owned(2));
    fleet.advance(10_000);
    let report = fleet.report("a");
    let (node, guest) = (report.usage.unwrap(), report.domains[0].usage.unwrap());
    assert_eq!((node.cpu_millicores, fleet.cpu_demand_millicores("a")), (2000, 4000));
    assert_eq!(node.contention.unwrap().cpu_wait_millicores, Some(2000));
    assert_eq!((guest.cpu_millicores, guest.cpu_wait_millicores), (1500, Some(1500)));
    assert_eq!(guest.net_tx_bytes, 50);
}

#[test]
fn migrations_share_the_link_and_fill_the_pool_gradually() {
    let mut fleet = fleet();
    migrate(&mut fleet, 2, MigrationLimits::default());
    fleet.advance(10_000);
    assert_eq!((fleet.pool_used_bytes("b", "ssd"), fleet.node_of("d0")), (10 * GIB, Some("a")));
    assert_eq!(migration(&fleet, "a").report.unwrap().disk_bytes_sent, 5 * GIB);
    fleet.advance(60_000);
    assert_eq!((fleet.migrated_bytes(), fleet.node_of("d0")), (20 * GIB, Some("b")));
    assert_eq!(migration(&fleet, "a").report.unwrap().total_us / 1_000_000, 20);
    assert_eq!(fleet.violations(), [""; 0]);
}

#[test]
fn a_migration_obeys_its_bandwidth_limit() {
    let mut fleet = fleet();
    migrate(&mut fleet, 1, MigrationLimits { bandwidth_max: GIB / 4, ..Default::default() });
    fleet.advance(8_000);
    assert_eq!(fleet.migrated_bytes(), 2 * GIB);
}

#[test]
fn a_failed_migration_leaves_the_guest_on_its_source() {
    let downtime = |seconds| MigrationLimits {
        downtime: Some(prost_types::Duration { seconds, nanos: 0 }),
        ..Default::default()
    };
    let busy = MigrationFault::NoConvergence { downtime_ms: 1000 };
    for (fault, seconds, node, stop_reason, gib) in [
        (MigrationFault::Timeout, 0, "a", "", 5),
        (MigrationFault::Destination, 0, "a", "", 5),
        (busy, 0, "a", "ROUNDS", 10),
        (busy, 1, "b", "CONVERGED", 10),
    ] {
        let mut fleet = fleet();
        fleet.faults.fail_next_migration("d0", fault);
        migrate(&mut fleet, 1, downtime(seconds));
        fleet.advance(60_000);
        assert_eq!((fleet.node_of("d0"), fleet.migrated_bytes()), (Some(node), gib * GIB));
        assert_eq!(migration(&fleet, "a").report.unwrap().stop_reason, stop_reason);
        let has_failed = |node| migration(&fleet, node).progress() == MigrationProgress::Failed;
        assert_eq!(has_failed("a"), node == "a");
        assert_eq!(has_failed("b"), fault == MigrationFault::Destination);
    }
}

#[test]
fn a_cold_copy_reports_progress_and_stops_before_the_pool_is_full() {
    let mut fleet = fleet();
    fleet.node_mut("b").pools.get_mut("ssd").unwrap().spec.other_bytes = 87 * GIB;
    let mut desired = owned(1);
    desired.domains[0].role =
        Some(Role::Owner(Owner { power: PowerState::Stopped.into(), ..Default::default() }));
    fleet.apply("a", desired.clone());
    fleet.advance(0);
    desired.volumes[0].copy_from = "a:7401".into();
    fleet.apply("b", Desired { volumes: desired.volumes, ..Default::default() });
    fleet.advance(3_000);
    let report = fleet.report("b");
    assert_eq!(report.volumes[0].state_reason, "copying from a:7401, 33 %");
    assert_eq!(report.pools[0].state(), PoolState::Filling);
    fleet.advance(8_500);
    assert_eq!(fleet.report("b").volumes[0].state(), VolumeState::Failed);
}

#[test]
fn invalid_desired_state_is_rejected_as_by_the_real_agent() {
    let (mut fleet, mut desired) = (fleet(), owned(1));
    fleet.apply("a", desired.clone());
    desired.domains[0].disks.clear();
    desired.volumes[0].pool = "hdd".into();
    fleet.apply("a", desired);
    let report = fleet.report("a");
    assert_eq!(report.domains[0].state_reason, "the assignment has 0 disks, but its spec has 1");
    assert!(report.volumes[1].state_reason.ends_with("available pools: ssd"));
    assert_eq!((fleet.node_of("d0"), fleet.violations().len()), (Some("a"), 1));
}

#[test]
fn a_domain_that_runs_twice_is_detected() {
    let mut fleet = fleet();
    ["a", "b"].into_iter().for_each(|node| fleet.apply(node, owned(1)));
    assert_eq!(fleet.violations(), ["I1: domains/d0 runs on a and b"]);
}

#[test]
fn a_delta_is_answered_by_a_delta() {
    let (mut fleet, Desired { domains, volumes, .. }) = (fleet(), owned(2));
    let part = |index: usize| DesiredPart {
        key: index.to_string(),
        domains: vec![domains[index].clone()],
        volumes: vec![volumes[index].clone()],
        ..DesiredPart::default()
    };
    let mut answer = |part| {
        fleet.apply("a", Desired { parts: vec![part], ..Desired::default() });
        let report = fleet.nodes[0].report_changes(false, false);
        (report.only_changes, report.domains.len(), report.gone)
    };
    assert_eq!(answer(part(0)), (false, 1, vec![]));
    assert_eq!(answer(part(1)), (true, 1, vec![]));
    let removal = DesiredPart { key: "0".into(), ..DesiredPart::default() };
    assert_eq!(answer(removal), (true, 0, vec![domains[0].uid.clone()]));
}
