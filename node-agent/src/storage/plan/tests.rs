//! Table-driven tests of the storage rules, with in-memory pools.

mod shared;
mod snapshots;

use super::*;

const NOW: u64 = 1_000_000;
const MIB: u64 = 1 << 20;

fn uid(n: u8) -> String {
    format!("4d8e0f0e-6c6f-4d3b-8f1e-0000000000{n:02x}")
}

fn volume_id(n: u8) -> VolumeId {
    uid(n).parse().unwrap()
}

fn image_id(n: u8) -> ImageId {
    ImageId([n; 32])
}

fn volume_object(n: u8) -> StorageObject {
    StorageObject { pool: "main".into(), id: ObjectId::Volume(volume_id(n)) }
}

fn image_object(n: u8) -> StorageObject {
    StorageObject { pool: "main".into(), id: ObjectId::Image(image_id(n)) }
}

fn blank(n: u8) -> WantedVolume {
    WantedVolume {
        uid: uid(n),
        pool: "main".into(),
        size_bytes: MIB,
        create: true,
        ..WantedVolume::default()
    }
}

fn from_image(n: u8, image: u8) -> WantedVolume {
    WantedVolume {
        image_digest: image_id(image).to_string(),
        image_size_bytes: MIB,
        image_sources: vec!["10.0.0.1:7401".into()],
        ..blank(n)
    }
}

fn copied(n: u8) -> WantedVolume {
    WantedVolume { copy_from: "10.0.0.1:7401".into(), ..blank(n) }
}

fn garbage_volume(n: u8) -> Garbage {
    Garbage { pool: "main".into(), volume_uid: uid(n), ..Garbage::default() }
}

fn garbage_image(n: u8) -> Garbage {
    let image_digest = image_id(n).to_string();
    Garbage { pool: "main".into(), image_digest, ..Garbage::default() }
}

fn want(volumes: Vec<WantedVolume>) -> DesiredStorage {
    DesiredStorage { volumes, ..DesiredStorage::default() }
}

/// One pool, `main`, and the work on it.
#[derive(Default)]
struct World {
    pools: BTreeMap<String, PoolStatus>,
    running: BTreeMap<StorageObject, RunningWork>,
    failures: BTreeMap<StorageObject, WorkFailure>,
    failed_snapshots: BTreeMap<SnapshotId, String>,
    quiesced: BTreeSet<SnapshotId>,
}

impl World {
    fn with(volumes: &[u8], images: &[u8]) -> Self {
        let mut inventory = Inventory::default();
        for n in volumes {
            let info = VolumeInfo {
                id: volume_id(*n),
                bytes: MIB,
                allocated_bytes: Some(4096),
                path: "/x".into(),
                active: true,
            };
            inventory.volumes.insert(info.id, info);
        }
        for n in images {
            let info = ImageInfo { id: image_id(*n), bytes: MIB, allocated_bytes: None };
            inventory.images.insert(info.id, info);
        }
        let mut world = Self::default();
        let seen = PoolStatus { inventory: Some(inventory), ..PoolStatus::default() };
        world.pools.insert("main".into(), seen);
        world
    }

    fn running(mut self, object: StorageObject, work: StorageWork, done: u64, total: u64) -> Self {
        let progress = Arc::new(TransferProgress::default());
        progress.set(done, total);
        self.running.insert(object, RunningWork { work, progress });
        self
    }

    fn failed(mut self, object: StorageObject, count: u32, retry_ms: u64) -> Self {
        self.failures.insert(object, WorkFailure { reason: "why".into(), count, retry_ms });
        self
    }

    fn unreadable(mut self, inventory: bool) -> Self {
        let pool = self.pools.get_mut("main").unwrap();
        pool.fault = Some("the volume group is gone".into());
        if !inventory {
            pool.inventory = None;
        }
        self
    }

    fn plan(&self, wanted: impl Into<Option<DesiredStorage>>) -> Plan {
        let wanted = wanted.into();
        plan(Facts {
            wanted: wanted.as_ref(),
            pools: &self.pools,
            running: &self.running,
            failures: &self.failures,
            failed_snapshots: &self.failed_snapshots,
            quiesced: &self.quiesced,
            ended_updates: &BTreeMap::new(),
            copied: &BTreeMap::new(),
            now_ms: NOW,
        })
    }
}

fn fetch() -> StorageWork {
    StorageWork::Fetch { sources: vec!["10.0.0.1:7401".into()], bytes: MIB }
}

/// A test case: description, pool and desired volume, then the expected work, state and reason.
type Row = (&'static str, World, WantedVolume, Option<StorageWork>, VolumeState, &'static str);

/// The work that begins, and the state and reason of the first volume.
fn first(plan: &Plan) -> (&[(StorageObject, StorageWork)], VolumeState, &str) {
    (&plan.begin, plan.volumes[0].state(), &plan.volumes[0].state_reason)
}

#[test]
fn before_the_controllers_first_message_nothing_is_done_and_everything_reported() {
    let plan = World::with(&[1, 2], &[7]).plan(None);
    assert_eq!(plan.begin, []);
    assert_eq!((plan.volumes.len(), plan.images.len()), (2, 1));
    assert_eq!(plan.volumes[0].state(), VolumeState::Ready);
    assert_eq!(plan.volumes[0].allocated_bytes, 4096);
}

/// The work for `copied(1)`.
fn copy_work() -> StorageWork {
    let source = VolumeSource { volume_uid: uid(1), ..VolumeSource::default() };
    StorageWork::Copy { address: "10.0.0.1:7401".into(), source, bytes: MIB, image: None }
}

#[test]
fn volumes_are_created_as_the_controller_wants() {
    use VolumeState::{Creating, Failed, Ready};
    let not_wanted = WantedVolume { create: false, ..blank(1) };
    let larger = WantedVolume { size_bytes: 2 * MIB, ..blank(1) };
    let copy_work = copy_work();
    let (blank_work, clone_work) =
        (StorageWork::Create { bytes: MIB }, StorageWork::Clone { image: image_id(7), bytes: MIB });
    let rows: Vec<Row> = vec![
        ("blank", World::with(&[], &[]), blank(1), Some(blank_work.clone()), Creating, ""),
        ("there", World::with(&[1], &[]), blank(1), None, Ready, ""),
        ("there, never made here", World::with(&[1], &[]), not_wanted.clone(), None, Ready, ""),
        ("lost", World::with(&[], &[]), not_wanted, None, Failed, "its data is missing"),
        (
            "smaller",
            World::with(&[1], &[]),
            larger,
            Some(StorageWork::Grow { bytes: 2 * MIB }),
            Ready,
            "",
        ),
        (
            "of an image",
            World::with(&[], &[7]),
            from_image(1, 7),
            Some(clone_work.clone()),
            Creating,
            "",
        ),
        (
            "creating the volume",
            World::with(&[], &[7]).running(volume_object(1), clone_work, 0, 0),
            from_image(1, 7),
            None,
            Creating,
            "creating the volume",
        ),
        (
            "of a volume elsewhere",
            World::with(&[], &[]),
            copied(1),
            Some(copy_work.clone()),
            Creating,
            "copy from 10.0.0.1:7401 is queued",
        ),
        (
            "is coming",
            World::with(&[], &[]).running(volume_object(1), copy_work.clone(), 2, 5),
            copied(1),
            None,
            Creating,
            "copying from 10.0.0.1:7401, 40 %",
        ),
        (
            "is coming, nobody knows how much",
            World::with(&[], &[]).running(volume_object(1), copy_work, 0, 0),
            copied(1),
            None,
            Creating,
            "copying from 10.0.0.1:7401",
        ),
        ("has come", World::with(&[1], &[]), copied(1), None, Ready, ""),
        (
            "comes back while it goes",
            World::with(&[1], &[]).running(volume_object(1), StorageWork::Delete, 0, 0),
            blank(1),
            None,
            Creating,
            "deleting the previous volume first",
        ),
        (
            "failed once, not yet again",
            World::with(&[], &[]).failed(volume_object(1), 1, NOW + 1),
            blank(1),
            None,
            Creating,
            "retrying after: why",
        ),
        (
            "failed often, once more",
            World::with(&[], &[]).failed(volume_object(1), TRIES_MAX, NOW),
            blank(1),
            Some(blank_work),
            Failed,
            "why",
        ),
        (
            "in a pool that is not here",
            World::with(&[], &[]),
            WantedVolume { pool: "other".into(), ..blank(1) },
            None,
            Failed,
            "pool \"other\" is not on this node; available pools: main",
        ),
        (
            "in a pool that fails",
            World::with(&[1], &[]).unreadable(true),
            blank(1),
            None,
            Failed,
            "pool main: the volume group is gone",
        ),
        (
            "with a digest that is none",
            World::with(&[], &[]),
            WantedVolume { image_digest: "x".into(), ..blank(1) },
            None,
            Failed,
            "image: x; accepted: 64 hexadecimal digits in lower case",
        ),
        (
            "without a uid",
            World::with(&[], &[]),
            WantedVolume { uid: "../x".into(), ..blank(1) },
            None,
            Failed,
            "volume: ../x; accepted: a UUID in lower case, hyphenated",
        ),
    ];
    for (what, world, wanted, work, state, reason) in rows {
        let plan = world.plan(want(vec![wanted]));
        let begin: Vec<_> = work.into_iter().map(|work| (volume_object(1), work)).collect();
        assert_eq!(first(&plan), (begin.as_slice(), state, reason), "{what}");
        assert_eq!(plan.volumes.len(), 1, "{what}: told once");
    }
}

/// However many volumes wait for an image, it is copied once, from any of the agents that they
/// name.
#[test]
fn an_image_is_copied_once() {
    let mut second = from_image(2, 7);
    second.image_sources = vec!["10.0.0.2:7401".into(), "10.0.0.1:7401".into()];
    let wanted = want(vec![from_image(1, 7), second, from_image(3, 8)]);
    let plan = World::with(&[], &[]).plan(wanted.clone());
    let sources = vec!["10.0.0.1:7401".into(), "10.0.0.2:7401".into()];
    let both = StorageWork::Fetch { sources, bytes: MIB };
    assert_eq!(plan.begin, [(image_object(7), both), (image_object(8), fetch())]);

    let coming = World::with(&[], &[]).running(image_object(7), fetch(), 2, 5);
    let plan = coming.plan(wanted.clone());
    assert_eq!(plan.begin, [(image_object(8), fetch())]);
    assert_eq!(plan.volumes[0].state_reason, "copying the image, 40 %");
    assert_eq!(plan.volumes[1].state_reason, "copying the image, 40 %");

    let tried = World::with(&[], &[]).failed(image_object(7), 1, NOW + 500);
    let plan = tried.plan(wanted);
    assert_eq!(plan.begin, [(image_object(8), fetch())]);
    assert_eq!(plan.volumes[0].state_reason, "retrying after: why");
    assert_eq!(plan.wake_ms, Some(NOW + 500));
}

#[test]
fn only_garbage_is_deleted_and_nothing_that_is_needed() {
    let world = || World::with(&[1, 2], &[7, 8]);
    let all = vec![garbage_volume(1), garbage_image(7), garbage_volume(9), garbage_image(9)];
    let plan = world().plan(DesiredStorage { garbage: all.clone(), ..want(vec![]) });
    assert_eq!(
        plan.begin,
        [(volume_object(1), StorageWork::Delete), (image_object(7), StorageWork::Delete)]
    );
    assert_eq!(plan.volumes.len(), 2, "it is there until it is gone");

    // A volume is kept if it is also desired or belongs to an assigned domain.
    let wanted = DesiredStorage { garbage: all.clone(), ..want(vec![blank(1)]) };
    assert_eq!(world().plan(wanted).begin, [(image_object(7), StorageWork::Delete)]);
    let used = [(uid(1), VolumeUser::default())].into();
    let wanted = DesiredStorage { garbage: all.clone(), used, ..want(vec![]) };
    assert_eq!(world().plan(wanted).begin, [(image_object(7), StorageWork::Delete)]);
    // An image is kept while a pending volume needs it.
    let wanted = DesiredStorage { garbage: all, ..want(vec![from_image(3, 7)]) };
    let begin = world().plan(wanted).begin;
    assert!(!begin.contains(&(image_object(7), StorageWork::Delete)), "{begin:?}");

    // If no pool is given, the image is deleted from all pools. An unreadable pool may still hold
    // it.
    let mut two = world();
    let other = World::with(&[], &[7]).pools.remove("main").unwrap();
    two.pools.insert("other".into(), other);
    let anywhere = Garbage { pool: String::new(), ..garbage_image(7) };
    let wanted = DesiredStorage { garbage: vec![anywhere], ..want(vec![]) };
    let there = StorageObject { pool: "other".into(), ..image_object(7) };
    let expected = [(image_object(7), StorageWork::Delete), (there, StorageWork::Delete)];
    assert_eq!(two.plan(wanted.clone()).begin, expected);
    let plan = two.unreadable(false).plan(wanted);
    assert_eq!(plan.begin, expected[1..]);
    let digest = image_id(7).to_string();
    assert!(plan.images.iter().any(|image| image.pool == "main" && image.digest == digest));

    // Deletion of an open volume is retried later.
    let open = world().failed(volume_object(1), 3, NOW + 2000);
    let plan = open.plan(DesiredStorage { garbage: vec![garbage_volume(1)], ..want(vec![]) });
    assert_eq!((plan.begin, plan.wake_ms), (vec![], Some(NOW + 2000)));
    assert_eq!(plan.volumes[0].state_reason, "deletion failed: why");
}

/// An unneeded copy is cancelled, because it locks its source. The volume is reported until the
/// copy stops, so that the controller keeps listing it as garbage.
#[test]
fn a_copy_that_is_not_wanted_is_cancelled() {
    let work = copy_work();
    let coming = World::with(&[], &[]).running(volume_object(1), work, 2, 5);
    assert_eq!(coming.plan(want(vec![copied(1)])).cancel, []);
    let elsewhere = WantedVolume { copy_from: "10.0.0.2:7401".into(), ..blank(1) };
    let never = WantedVolume { create: false, ..copied(1) };
    for wanted in [vec![], vec![elsewhere], vec![never], vec![copied(2)]] {
        assert_eq!(coming.plan(want(wanted)).cancel, [volume_object(1)]);
    }
    let garbage = DesiredStorage { garbage: vec![garbage_volume(1)], ..want(vec![]) };
    let plan = coming.plan(garbage);
    assert_eq!((plan.cancel.len(), first(&plan).1), (1, VolumeState::Creating));
    assert_eq!(plan.volumes.len(), 1);
}

/// The controller treats unreported objects as deleted.
#[test]
fn objects_in_an_unreadable_pool_are_still_reported() {
    for inventory in [true, false] {
        let world = World::with(&[1], &[7]).unreadable(inventory);
        let garbage = vec![garbage_volume(1), garbage_image(7)];
        let plan = world.plan(DesiredStorage { garbage, ..want(vec![]) });
        assert_eq!(plan.begin, []);
        let (_, state, reason) = first(&plan);
        assert_eq!(state, VolumeState::Failed);
        assert_eq!(reason, "pool main: the volume group is gone");
        assert_eq!((plan.volumes.len(), plan.images.len()), (1, 1));
    }
}

#[test]
fn retry_backoff_grows_up_to_a_limit() {
    let mut failure = WorkFailure::again(None, "why".into(), NOW);
    let mut pauses = vec![failure.retry_ms - NOW];
    for _ in 0..40 {
        failure = WorkFailure::again(Some(&failure), "why".into(), NOW);
        pauses.push(failure.retry_ms - NOW);
    }
    assert_eq!(pauses[..4], [1000, 2000, 4000, 8000]);
    assert_eq!((pauses[40], failure.count), (RETRY_MS_MAX, 41));
    // A busy source never counts as a failure.
    let mut running = WorkFailure::not_yet(None, "running".into(), NOW);
    for _ in 0..2 * TRIES_MAX {
        running = WorkFailure::not_yet(Some(&running), "running".into(), NOW);
    }
    let mut world = World::with(&[], &[]);
    world.failures.insert(image_object(7), running);
    let plan = world.plan(want(vec![from_image(1, 7)]));
    assert_eq!(first(&plan), (&[][..], VolumeState::Creating, "running"));
}

#[test]
fn the_kernel_of_paravirtual_guests_is_copied_before_any_guest_needs_it() {
    let kernel = Some(KernelImage { digest: image_id(7).to_string(), ..KernelImage::default() });
    let wanted = || DesiredStorage { kernel: kernel.clone(), ..want(vec![]) };
    assert_eq!(World::with(&[], &[]).plan(wanted()).begin[0].0, image_object(7));
    assert!(World::with(&[], &[7]).plan(wanted()).begin.is_empty());
}
