//! Waits that outlive a leader, by leaders whose wall clocks differ and by releases without the
//! cluster's clock.

use drover_proto::v1::{DomainState, OperationState};

use super::lab::{Lab, ended};
use crate::model::{ClockRecord, DomainRecord, GarbageRecord, OperationRecord, RequestRecord};
use crate::store::Txn;
use crate::workflows::clock::ClusterClock;
use crate::workflows::housekeeping::{REQUEST_ID_MS, tidy};
use crate::workflows::migration::PREPARE_WAIT_MS;
use crate::workflows::{Now, timestamp};

const HOUR_MS: i64 = 3_600_000;
/// What the creation of a domain without disks may take.
const CREATE_WAIT_MS: u64 = 5 * 60_000;

fn overdue() -> (OperationState, String) {
    (OperationState::Failed, "DEADLINE_EXCEEDED".into())
}

#[test]
fn a_leader_whose_clock_is_hours_off_neither_ends_nor_prolongs_anything() {
    for ahead_ms in [2 * HOUR_MS, -2 * HOUR_MS] {
        let mut lab = Lab::with_nodes(&["a"]);
        let create = lab.create("vm", "a").unwrap();
        lab.settle();
        lab.another_leader(ahead_ms);
        lab.settle();
        lab.pass_time(CREATE_WAIT_MS - 1_000);
        lab.beat("a");
        lab.settle();
        assert_eq!(lab.operation(&create.id).state(), OperationState::Running);

        lab.pass_time(2_000);
        for _ in 0..2 {
            // The second report answers the row that says what is to be removed.
            lab.beat("a");
            lab.settle();
        }
        assert_eq!(lab.domain_count(), 0, "a create that fails leaves nothing");
        assert_eq!(ended(&lab.operation(&create.id)), overdue());
    }
}

/// I3: each leader's process has just started and leads for two seconds.
#[test]
fn an_operation_ends_however_often_leaders_start_anew() {
    let mut lab = Lab::with_nodes(&["a"]);
    let create = lab.create("vm", "a").unwrap();
    lab.settle();
    let started_ms = lab.now.mono_ms;
    while ended(&lab.operation(&create.id)) != overdue() {
        let mut clock = ClusterClock::default();
        clock.see(lab.world().clock_ms, lab.now.mono_ms);
        lab.pass_time(2_000);
        lab.now.clock_ms = clock.now_ms(lab.now.mono_ms);
        lab.another_leader(0);
        lab.beat("a");
        lab.settle();
        let took_ms = lab.now.mono_ms - started_ms;
        assert!(took_ms < 2 * CREATE_WAIT_MS, "still {:?}", lab.operation(&create.id));
    }
}

/// A row that the release before the cluster's clock wrote, and what its leader's wall clock said.
#[test]
fn what_another_release_has_begun_waits_anew_and_ends() {
    let mut lab = Lab::with_nodes(&["a", "b"]);
    lab.running("vm", "a");
    let migrate = lab.migrate("vm", "b").unwrap();
    let create = lab.create("new", "a").unwrap();
    let old_wall_ms = lab.now.wall_ms - 9 * HOUR_MS;
    let mut txn = Txn::new().delete::<ClockRecord>("clock");
    for id in [&migrate.id, &create.id] {
        txn = txn.put(&OperationRecord {
            create_time: Some(timestamp(old_wall_ms)),
            deadline: Some(timestamp(old_wall_ms + i64::try_from(CREATE_WAIT_MS).unwrap())),
            deadline_clock_ms: 0,
            ..lab.operation(id)
        });
    }
    let mut domain: DomainRecord = lab.domain("vm");
    let migration = domain.migration.as_mut().unwrap();
    (migration.stage_time, migration.stage_clock_ms) = (Some(timestamp(old_wall_ms)), 0);
    let garbage = GarbageRecord {
        id: "a/part".into(),
        node: "a".into(),
        snapshot_uid: "part".into(),
        keep_until: Some(timestamp(old_wall_ms)),
        ..GarbageRecord::default()
    };
    assert!(lab.commit(&txn.put(&domain).put(&garbage)));

    let both = |lab: &mut Lab| {
        lab.beat("a");
        lab.beat("b");
        lab.settle();
    };
    lab.another_leader(0);
    both(&mut lab);
    assert_eq!(lab.domain("vm").state(), DomainState::Migrating);
    assert_eq!(lab.operation(&create.id).state(), OperationState::Running);
    assert!(lab.world().garbage.contains_key("a/part"), "a part of the snapshot may come late");

    lab.pass_time(PREPARE_WAIT_MS.unsigned_abs() + 1_000);
    both(&mut lab);
    let failed = (OperationState::Failed, "DESTINATION_FAILED".to_owned());
    assert_eq!(ended(&lab.operation(&migrate.id)), failed);
    lab.pass_time(CREATE_WAIT_MS);
    both(&mut lab);
    both(&mut lab);
    assert_eq!(ended(&lab.operation(&create.id)), overdue());
    assert!(lab.world().garbage.is_empty());
}

#[test]
fn a_request_of_another_release_is_remembered_for_a_day_from_now() {
    let mut lab = Lab::new();
    let old = RequestRecord { id: "old".into(), time: Some(timestamp(0)), ..Default::default() };
    assert!(lab.commit(&Txn::new().put(&old)));
    let forget = |lab: &mut Lab, clock_ms| {
        let now = Now { clock_ms, ..lab.now };
        if let Some(tidy) =
            tidy(&lab.view(), &lab.world().history, &mut String::new(), lab.term, now)
        {
            assert!(lab.commit(&tidy.txn));
        }
        lab.view().get::<RequestRecord>("old").is_none()
    };
    assert!(!forget(&mut lab, 5_000));
    assert!(!forget(&mut lab, 5_000 + REQUEST_ID_MS));
    assert!(forget(&mut lab, 5_001 + REQUEST_ID_MS));
}
