//! Deadlines across leaders with different wall clocks, and in rows without the cluster clock.

use drover_proto::v1::{DomainState, OperationState};

use super::harness::{SimCluster, ended};
use crate::model::{ClockRecord, DomainRecord, GarbageRecord, OperationRecord, RequestRecord};
use crate::store::Txn;
use crate::workflows::base::clock::ClusterClock;
use crate::workflows::base::context::Now;
use crate::workflows::base::time::timestamp;
use crate::workflows::engine::housekeeping::{REQUEST_ID_MS, tidy};
use crate::workflows::migration::PREPARE_WAIT_MS;

const HOUR_MS: i64 = 3_600_000;
/// The timeout for creating a domain without disks.
const CREATE_WAIT_MS: u64 = 5 * 60_000;

fn overdue() -> (OperationState, String) {
    (OperationState::Failed, "DEADLINE_EXCEEDED".into())
}

#[test]
fn a_leader_whose_clock_is_hours_off_neither_ends_nor_prolongs_anything() {
    for ahead_ms in [2 * HOUR_MS, -2 * HOUR_MS] {
        let mut sim = SimCluster::with_nodes(&["a"]);
        let create = sim.create("vm", "a").unwrap();
        sim.settle();
        sim.another_leader(ahead_ms);
        sim.settle();
        sim.pass_time(CREATE_WAIT_MS - 1_000);
        sim.beat("a");
        sim.settle();
        assert_eq!(sim.operation(&create.id).state(), OperationState::Running);

        sim.pass_time(2_000);
        for _ in 0..2 {
            // The second report acknowledges the deletion.
            sim.beat("a");
            sim.settle();
        }
        assert_eq!(sim.domain_count(), 0, "a create that fails leaves nothing");
        assert_eq!(ended(&sim.operation(&create.id)), overdue());
    }
}

/// I3: each leader's process has just started and leads for two seconds.
#[test]
fn operation_times_out_despite_leader_restarts() {
    let mut sim = SimCluster::with_nodes(&["a"]);
    let create = sim.create("vm", "a").unwrap();
    sim.settle();
    let started_ms = sim.now.mono_ms;
    while ended(&sim.operation(&create.id)) != overdue() {
        let mut clock = ClusterClock::default();
        clock.see(sim.world().clock_ms, sim.now.mono_ms);
        sim.pass_time(2_000);
        sim.now.clock_ms = clock.now_ms(sim.now.mono_ms);
        sim.another_leader(0);
        sim.beat("a");
        sim.settle();
        let took_ms = sim.now.mono_ms - started_ms;
        assert!(took_ms < 2 * CREATE_WAIT_MS, "still {:?}", sim.operation(&create.id));
    }
}

/// Rows from a release without the cluster clock have only wall-clock times.
#[test]
fn legacy_operations_restart_their_timeouts() {
    let mut sim = SimCluster::with_nodes(&["a", "b"]);
    sim.running("vm", "a");
    let migrate = sim.migrate("vm", "b").unwrap();
    let create = sim.create("new", "a").unwrap();
    let old_wall_ms = sim.now.wall_ms - 9 * HOUR_MS;
    let mut txn = Txn::new().delete::<ClockRecord>("clock");
    for id in [&migrate.id, &create.id] {
        txn = txn.put(&OperationRecord {
            create_time: Some(timestamp(old_wall_ms)),
            deadline: Some(timestamp(old_wall_ms + i64::try_from(CREATE_WAIT_MS).unwrap())),
            deadline_clock_ms: 0,
            ..sim.operation(id)
        });
    }
    let mut domain: DomainRecord = sim.domain("vm");
    let migration = domain.migration.as_mut().unwrap();
    (migration.stage_time, migration.stage_clock_ms) = (Some(timestamp(old_wall_ms)), 0);
    let garbage = GarbageRecord {
        id: "a/part".into(),
        node: "a".into(),
        snapshot_uid: "part".into(),
        keep_until: Some(timestamp(old_wall_ms)),
        ..GarbageRecord::default()
    };
    assert!(sim.commit(&txn.put(&domain).put(&garbage)));

    let both = |sim: &mut SimCluster| {
        sim.beat("a");
        sim.beat("b");
        sim.settle();
    };
    sim.another_leader(0);
    both(&mut sim);
    assert_eq!(sim.domain("vm").state(), DomainState::Migrating);
    assert_eq!(sim.operation(&create.id).state(), OperationState::Running);
    assert!(sim.world().garbage.contains_key("a/part"), "a part of the snapshot may come late");

    sim.pass_time(PREPARE_WAIT_MS.unsigned_abs() + 1_000);
    both(&mut sim);
    let failed = (OperationState::Failed, "DESTINATION_FAILED".to_owned());
    assert_eq!(ended(&sim.operation(&migrate.id)), failed);
    sim.pass_time(CREATE_WAIT_MS);
    both(&mut sim);
    both(&mut sim);
    assert_eq!(ended(&sim.operation(&create.id)), overdue());
    assert!(sim.world().garbage.is_empty());
}

#[test]
fn a_request_of_another_release_is_remembered_for_a_day_from_now() {
    let mut sim = SimCluster::new();
    let old = RequestRecord { id: "old".into(), time: Some(timestamp(0)), ..Default::default() };
    assert!(sim.commit(&Txn::new().put(&old)));
    let forget = |sim: &mut SimCluster, clock_ms| {
        let now = Now { clock_ms, ..sim.now };
        if let Some(tidy) =
            tidy(&sim.view(), &sim.world().history, &mut String::new(), sim.term, now)
        {
            assert!(sim.commit(&tidy.txn));
        }
        sim.view().get::<RequestRecord>("old").is_none()
    };
    assert!(!forget(&mut sim, 5_000));
    assert!(!forget(&mut sim, 5_000 + REQUEST_ID_MS));
    assert!(forget(&mut sim, 5_001 + REQUEST_ID_MS));
}
