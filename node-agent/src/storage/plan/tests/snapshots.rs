//! Table-driven tests of the snapshot rules.

use drover_proto::agent::v1::{SnapshotCopy, WantedSnapshotPart};
use drover_proto::v1::SnapshotState;

use super::*;

fn part_id(n: u8) -> SnapshotId {
    uid(0x10 + n).parse().unwrap()
}

fn part_object(n: u8) -> StorageObject {
    StorageObject { pool: "main".into(), id: ObjectId::Snapshot(part_id(n)) }
}

/// A snapshot of volumes 1 and 2.
fn snapshot() -> WantedSnapshot {
    let part = |n: u8| WantedSnapshotPart {
        uid: uid(0x10 + n),
        volume_uid: uid(n),
        pool: "main".into(),
        copy_from: None,
    };
    WantedSnapshot { domain_uid: uid(0xd0), parts: vec![part(1), part(2)], create: true }
}

fn take() -> PlannedSnapshot {
    let part = |n| SnapshotPart { pool: "main".into(), volume: volume_id(n), snapshot: part_id(n) };
    PlannedSnapshot { domain: uid(0xd0), parts: vec![part(1), part(2)] }
}

fn with(snapshot: WantedSnapshot) -> DesiredStorage {
    DesiredStorage { snapshots: vec![snapshot], ..DesiredStorage::default() }
}

fn of_snapshot(n: u8, part: u8) -> WantedVolume {
    let source =
        VolumeSource { pool: "main".into(), volume_uid: uid(part), snapshot_uid: uid(0x10 + part) };
    WantedVolume { snapshot: Some(source), ..blank(n) }
}

fn garbage_part(n: u8) -> Garbage {
    Garbage { pool: "main".into(), snapshot_uid: uid(0x10 + n), ..Garbage::default() }
}

impl World {
    /// With volumes 1 and 2 and these parts of the snapshot.
    fn parts(parts: &[u8]) -> Self {
        let mut world = Self::with(&[1, 2], &[]);
        let inventory = world.pools.get_mut("main").unwrap().inventory.as_mut().unwrap();
        for n in parts {
            let info = SnapshotInfo {
                volume: volume_id(*n),
                id: part_id(*n),
                bytes: MIB,
                allocated_bytes: Some(512),
            };
            inventory.snapshots.insert(info.id, info);
        }
        world
    }

    fn failed_snapshots(mut self, n: u8) -> Self {
        self.failed_snapshots.insert(part_id(n), "why".into());
        self
    }

    fn without_volume(mut self, n: u8) -> Self {
        let pool = self.pools.get_mut("main").unwrap();
        pool.inventory.as_mut().unwrap().volumes.remove(&volume_id(n));
        self
    }
}

/// A test case: description, existing and desired snapshots, then the expected work, whether a
/// snapshot is taken, and the report of both parts.
type Row = (
    &'static str,
    World,
    DesiredStorage,
    Vec<(StorageObject, StorageWork)>,
    bool,
    [(SnapshotState, &'static str); 2],
);

#[test]
fn snapshots_are_taken_whole_or_not_at_all() {
    use SnapshotState::{Creating, Failed, Ready};
    let kept = || with(WantedSnapshot { create: false, ..snapshot() });
    let delete = |n| (part_object(n), StorageWork::Delete);
    let taking = (Creating, "taking the snapshot");
    let lost = (Failed, "the snapshot's data is missing");
    let ready = (Ready, "");
    let mut coming = with(snapshot());
    coming.volumes = vec![blank(2)];
    let mut grows = with(snapshot());
    grows.volumes = vec![WantedVolume { size_bytes: 2 * MIB, ..blank(1) }];
    let grow = (volume_object(1), StorageWork::Grow { bytes: 2 * MIB });
    let waits = |n: u8| format!("waiting for volume {}", volume_id(n)).leak() as &'static str;
    let gone = format!("volume {} does not exist", volume_id(2)).leak() as &'static str;
    let mut nameless = snapshot();
    nameless.parts[1].uid = "x".into();
    let mut elsewhere = snapshot();
    elsewhere.parts[1].pool = "other".into();
    let rows: Vec<Row> = vec![
        ("none is there", World::parts(&[]), with(snapshot()), vec![], true, [taking; 2]),
        (
            "taking the snapshot",
            World::parts(&[])
                .running(part_object(1), StorageWork::TakeSnapshot, 0, 0)
                .running(part_object(2), StorageWork::TakeSnapshot, 0, 0)
                .running(volume_object(1), StorageWork::TakeSnapshot, 0, 0),
            with(snapshot()),
            vec![],
            false,
            [taking; 2],
        ),
        ("all are there", World::parts(&[1, 2]), with(snapshot()), vec![], false, [ready; 2]),
        ("all are there, kept", World::parts(&[1, 2]), kept(), vec![], false, [ready; 2]),
        ("one is lost", World::parts(&[1]), kept(), vec![], false, [ready, lost]),
        ("all are lost", World::parts(&[]), kept(), vec![], false, [lost; 2]),
        (
            "a crash came between",
            World::parts(&[2]),
            with(snapshot()),
            vec![delete(2)],
            false,
            [(Creating, "deleting the partial snapshot left by a crash"); 2],
        ),
        (
            "and it is being removed",
            World::parts(&[2]).running(part_object(2), StorageWork::Delete, 0, 0),
            with(snapshot()),
            vec![],
            false,
            [(Creating, "deleting the previous snapshot first"); 2],
        ),
        (
            "could not be taken",
            World::parts(&[]).failed_snapshots(1),
            with(snapshot()),
            vec![],
            false,
            [(Failed, "why"); 2],
        ),
        (
            "somebody was running",
            World::parts(&[]).failed(part_object(1), 0, NOW + 1),
            with(snapshot()),
            vec![],
            false,
            [(Creating, "why"); 2],
        ),
        (
            "somebody was running, once more",
            World::parts(&[]).failed(part_object(1), 0, NOW),
            with(snapshot()),
            vec![],
            true,
            [taking; 2],
        ),
        (
            "a volume is gone",
            World::parts(&[]).without_volume(2),
            with(snapshot()),
            vec![],
            false,
            [(Failed, gone); 2],
        ),
        (
            "a volume is still to come",
            World::parts(&[]).without_volume(2),
            coming,
            vec![(volume_object(2), StorageWork::Create { bytes: MIB })],
            false,
            [(Creating, waits(2)); 2],
        ),
        (
            "a volume is to grow",
            World::parts(&[]),
            grows,
            vec![grow],
            false,
            [(Creating, waits(1)); 2],
        ),
        (
            "the pool fails",
            World::parts(&[1, 2]).unreadable(true),
            with(snapshot()),
            vec![],
            false,
            [(Failed, "pool main: the volume group is gone"); 2],
        ),
        (
            "a part without a uid",
            World::parts(&[]),
            with(nameless),
            vec![],
            false,
            [(Failed, "snapshot: x; accepted: a UUID in lower case, hyphenated"); 2],
        ),
        (
            "a pool that is not here",
            World::parts(&[]),
            with(elsewhere),
            vec![],
            false,
            [(Failed, "pool \"other\" is not on this node"); 2],
        ),
    ];
    for (what, world, wanted, begin, is_taken, told) in rows {
        let plan = world.plan(wanted);
        assert_eq!(plan.begin, begin, "{what}");
        assert_eq!(
            plan.snapshots_to_take,
            is_taken.then(take).into_iter().collect::<Vec<_>>(),
            "{what}"
        );
        let said: Vec<_> =
            plan.snapshots.iter().map(|part| (part.state(), part.state_reason.as_str())).collect();
        assert_eq!(said, told, "{what}");
    }
}

/// Snapshots of the same volumes are serialised.
#[test]
fn a_volume_is_in_one_snapshot_at_a_time() {
    let mut other = snapshot();
    other.parts.iter_mut().zip([8, 9]).for_each(|(part, n)| part.uid = uid(0x10 + n));
    let mut wanted = with(snapshot());
    wanted.snapshots.push(other);
    let plan = World::parts(&[]).plan(wanted);
    assert_eq!((plan.snapshots_to_take, plan.snapshots.len()), (vec![take()], 4));
    let reason = format!("waiting for volume {}", volume_id(1));
    assert_eq!(plan.snapshots[2].state_reason, reason);
    // A volume is not grown while it is being snapshotted.
    let larger = WantedVolume { size_bytes: 2 * MIB, ..blank(1) };
    let taken = World::parts(&[]).running(volume_object(1), StorageWork::TakeSnapshot, 0, 0);
    let plan = taken.plan(want(vec![larger]));
    assert_eq!(first(&plan), (&[][..], VolumeState::Ready, ""));
}

#[test]
fn a_volume_is_made_of_a_snapshot_in_its_pool() {
    let clone =
        StorageWork::CloneSnapshot { volume: volume_id(1), snapshot: part_id(1), bytes: MIB };
    let plan = World::parts(&[1]).plan(want(vec![of_snapshot(5, 1)]));
    assert_eq!(first(&plan), (&[(volume_object(5), clone)][..], VolumeState::Creating, ""));
    let plan = World::parts(&[]).plan(want(vec![of_snapshot(5, 1)]));
    let reason = format!("snapshot {} is not in pool main", part_id(1));
    assert_eq!(first(&plan), (&[][..], VolumeState::Failed, reason.as_str()));
    let mut elsewhere = of_snapshot(5, 1);
    elsewhere.snapshot.as_mut().unwrap().pool = "other".into();
    let plan = World::parts(&[1]).plan(want(vec![elsewhere]));
    assert!(
        plan.begin.is_empty()
            && plan.volumes[0].state_reason.contains("the volume's own pool, main")
    );
}

#[test]
fn only_parts_that_nobody_needs_are_removed() {
    let all = vec![garbage_part(1), garbage_part(2), garbage_part(9)];
    let garbage = || DesiredStorage { garbage: all.clone(), ..want(vec![]) };
    let delete = |n| (part_object(n), StorageWork::Delete);
    let plan = World::parts(&[1, 2]).plan(garbage());
    assert_eq!(plan.begin, [delete(1), delete(2)]);
    assert_eq!(plan.snapshots.len(), 2, "they are there until they are gone");
    // A part can be deleted independently of its volume.
    assert_eq!(World::parts(&[1, 2]).without_volume(1).plan(garbage()).begin.len(), 2);
    // A volume can be deleted while its snapshot exists.
    let volume = DesiredStorage { garbage: vec![garbage_volume(1)], ..want(vec![]) };
    assert_eq!(World::parts(&[1]).plan(volume).begin, [(volume_object(1), StorageWork::Delete)]);

    let wanted = DesiredStorage { snapshots: vec![snapshot()], ..garbage() };
    assert_eq!(World::parts(&[1, 2]).plan(wanted).begin, []);
    let source = DesiredStorage { volumes: vec![of_snapshot(5, 1)], ..garbage() };
    let begin = World::parts(&[1, 2]).plan(source).begin;
    assert!(begin.contains(&delete(2)) && !begin.contains(&delete(1)), "{begin:?}");

    // Parts that are being taken or are in an unreadable pool may exist, so they are reported.
    let taking = World::parts(&[]).running(part_object(1), StorageWork::TakeSnapshot, 0, 0);
    let plan = taking.plan(garbage());
    assert_eq!((plan.begin, plan.snapshots.len()), (vec![], 1));
    for inventory in [true, false] {
        let plan = World::parts(&[1, 2]).unreadable(inventory).plan(garbage());
        assert_eq!((plan.begin, plan.snapshots.len()), (vec![], 3));
        assert_eq!(plan.snapshots[0].state(), SnapshotState::Failed);
    }
    // Deletion fails while the part is being read.
    let plan = World::parts(&[1]).failed(part_object(1), 0, NOW + 2000).plan(garbage());
    assert_eq!(plan.snapshots[0].state_reason, "deletion failed: why");
}

#[test]
fn every_part_that_exists_is_reported() {
    let mut world = World::parts(&[1, 2]);
    world.quiesced.insert(part_id(2));
    for wanted in [None, Some(with(snapshot()))] {
        let plan = world.plan(wanted);
        let told: Vec<_> = plan
            .snapshots
            .iter()
            .map(|part| (part.uid.clone(), part.volume_uid.clone(), part.quiesced))
            .collect();
        assert_eq!(told, [(uid(0x11), uid(1), false), (uid(0x12), uid(2), true)]);
        assert!(plan.begin.is_empty() && plan.snapshots[0].allocated_bytes == 512);
    }
}

/// Both parts are copied, and the first shares blocks with the second.
#[test]
fn parts_are_copied_one_at_a_time_and_after_their_base() {
    let mut group = WantedSnapshot { create: false, ..snapshot() };
    let volume = VolumeSource { volume_uid: uid(2), ..VolumeSource::default() };
    let second = VolumeSource { snapshot_uid: uid(0x12), ..volume.clone() };
    for (part, base) in group.parts.iter_mut().zip([second, volume]) {
        let (address, base) = ("10.0.0.1:7401".into(), Some(base));
        part.copy_from = Some(SnapshotCopy { address, base, size_bytes: MIB, source: None });
    }
    let work = |n, base| StorageWork::CopySnapshot {
        address: "10.0.0.1:7401".into(),
        source: VolumeSource::default(),
        volume: volume_id(n),
        base,
        bytes: MIB,
    };
    let begun = |world: World| world.plan(with(group.clone())).begin;
    let on_volume = work(2, SnapshotBase::Volume(volume_id(2)));
    assert_eq!(begun(World::parts(&[])), [(part_object(2), on_volume.clone())]);
    let blank = work(2, SnapshotBase::Blank);
    assert_eq!(begun(World::parts(&[]).without_volume(2)), [(part_object(2), blank)]);
    let on_second = work(1, SnapshotBase::Snapshot(volume_id(2), part_id(2)));
    assert_eq!(begun(World::parts(&[2])), [(part_object(1), on_second)]);
    assert_eq!(begun(World::parts(&[1, 2])), []);

    let busy = World::parts(&[2]).running(part_object(3), on_volume.clone(), 0, 0);
    let plan = busy.plan(with(group.clone()));
    assert_eq!((plan.begin, plan.cancel), (vec![], vec![part_object(3)]));
    let plan = World::parts(&[1]).running(part_object(2), on_volume, 2, 5).plan(with(group));
    let states: Vec<_> = plan.snapshots.iter().map(|it| (it.state(), it.copied_bytes)).collect();
    assert_eq!(states, [(SnapshotState::Ready, 0), (SnapshotState::Creating, 2)]);
    assert_eq!((plan.begin, plan.cancel), (vec![], vec![]));
}
