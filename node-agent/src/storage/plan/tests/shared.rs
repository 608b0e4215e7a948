//! The rules of a pool that several nodes share.

use super::*;

const POOL: &str = "0b6c9c0e-0000-4000-8000-000000000001";

fn shared(volumes: &[u8], is_stale: bool) -> World {
    let mut world = World::with(volumes, &[]);
    let seen = world.pools.get_mut("main").unwrap();
    seen.shared_uid = POOL.into();
    seen.is_stale = is_stale;
    world
}

fn there(n: u8) -> WantedVolume {
    WantedVolume { create: false, shared_uid: POOL.into(), ..blank(n) }
}

fn garbage(n: u8) -> Garbage {
    Garbage { shared_uid: POOL.into(), ..garbage_volume(n) }
}

fn states(plan: &Plan) -> Vec<(String, VolumeState)> {
    plan.volumes.iter().map(|said| (said.uid.clone(), said.state())).collect()
}

/// Every node sees all files in the pool, but reports only those in its desired state.
#[test]
fn a_node_reports_only_what_the_controller_has_named() {
    let world = shared(&[1, 2, 3], false);
    let wanted = DesiredStorage {
        volumes: vec![there(1)],
        garbage: vec![garbage(3)],
        ..DesiredStorage::default()
    };
    let plan = world.plan(wanted);
    assert_eq!(states(&plan), [(uid(1), VolumeState::Ready), (uid(3), VolumeState::Ready)]);
    assert_eq!(plan.begin, [(volume_object(3), StorageWork::Delete)]);
    assert!(states(&world.plan(None::<DesiredStorage>)).is_empty());
}

/// Another node may have created or deleted a volume since the last scan.
#[test]
fn nothing_is_reported_as_missing_before_another_scan() {
    let wanted = DesiredStorage {
        volumes: vec![there(1)],
        garbage: vec![garbage(2)],
        ..DesiredStorage::default()
    };
    let plan = shared(&[], true).plan(wanted.clone());
    assert_eq!(states(&plan), [(uid(1), VolumeState::Creating), (uid(2), VolumeState::Creating)]);
    assert!(plan.begin.is_empty(), "{plan:?}");
    let plan = shared(&[], false).plan(wanted);
    assert_eq!(states(&plan), [(uid(1), VolumeState::Failed)], "and the other is gone");
}

/// The pool id may refer to a different pool than the controller expects.
#[test]
fn in_another_pool_nothing_is_created_or_deleted() {
    let own = |volume: WantedVolume| WantedVolume { shared_uid: String::new(), ..volume };
    let wanted = DesiredStorage {
        volumes: vec![own(there(1)), WantedVolume { create: true, ..own(there(3)) }],
        garbage: vec![garbage_volume(2)],
        ..DesiredStorage::default()
    };
    let plan = shared(&[1, 2], false).plan(wanted);
    assert!(plan.begin.is_empty(), "{plan:?}");
    let expected = [
        (uid(1), VolumeState::Creating),
        (uid(3), VolumeState::Creating),
        (uid(2), VolumeState::Failed),
    ];
    assert_eq!(states(&plan), expected);
    assert!(
        plan.volumes[0].state_reason.contains("but the controller expects a local pool"),
        "{plan:?}"
    );

    let wanted = DesiredStorage {
        volumes: vec![there(1)],
        garbage: vec![garbage(2)],
        ..DesiredStorage::default()
    };
    let plan = World::with(&[1, 2], &[]).plan(wanted);
    assert!(plan.begin.is_empty(), "{plan:?}");
    assert_eq!(states(&plan), [(uid(1), VolumeState::Creating), (uid(2), VolumeState::Failed)]);
}

#[test]
fn a_newly_listed_object_requires_a_rescan() {
    let before = want(vec![there(1)]);
    assert!(!before.names_more(&before, "main"));
    assert!(want(vec![there(1), there(2)]).names_more(&before, "main"));
    assert!(!want(vec![there(1), there(2)]).names_more(&before, "other"));
    let garbage = DesiredStorage { garbage: vec![garbage(1)], ..DesiredStorage::default() };
    assert!(garbage.names_more(&before, "main"));
    assert!(!garbage.names_more(&garbage, "main"));
}
