//! Tests of the [`Pool`] contract on a directory pool, including a model-based test.

mod shared;

use std::collections::BTreeMap;
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::sync::Arc;

use proptest::prelude::*;
use uuid::Uuid;

use super::*;
use crate::image::{CHUNK_BYTES, ImageLimits, ImageWriter, chunk_digest};
use crate::pool;
use crate::volume_writer::VolumeWriter;

const MIB: u64 = 1 << 20;

fn pool() -> (tempfile::TempDir, Arc<dyn Pool>) {
    let dir = tempfile::tempdir().unwrap();
    let pool = pool::open(&PoolSpec::Dir { path: dir.path().to_owned() }, "a").unwrap();
    (dir, pool)
}

fn volume_id(number: u128) -> VolumeId {
    Uuid::from_u128(number).into()
}

fn snapshot_id(number: u128) -> SnapshotId {
    Uuid::from_u128(number).into()
}

/// An image of 6 MiB with a byte at its beginning, in the middle and at its end.
fn image(pool: &Arc<dyn Pool>, byte: u8) -> ImageInfo {
    let mut writer = ImageWriter::new(pool, 6 * MIB, ImageLimits::default()).unwrap();
    for offset in [0, 3 * MIB, 6 * MIB - 1] {
        writer.write(offset, &[byte]).unwrap();
    }
    writer.finish(None).unwrap()
}

fn poke(path: &Path, offset: u64, byte: u8) {
    File::options().write(true).open(path).unwrap().write_all_at(&[byte], offset).unwrap();
}

fn peek(path: &Path, offset: u64) -> u8 {
    let mut byte = [0];
    File::open(path).unwrap().read_exact_at(&mut byte, offset).unwrap();
    byte[0]
}

/// Opens and locks a volume as a VMM does.
fn open_as_vmm(path: &Path) -> File {
    let file = File::options().read(true).write(true).open(path).unwrap();
    rustix::fs::flock(&file, FlockOperation::NonBlockingLockExclusive).unwrap();
    file
}

#[test]
fn a_pool_path_must_be_an_existing_directory() {
    let (dir, _pool) = pool();
    let file = dir.path().join("file");
    fs::write(&file, b"").unwrap();
    for path in [dir.path().join("missing"), file] {
        let error = pool::open(&PoolSpec::Dir { path: path.clone() }, "a").unwrap_err();
        assert!(matches!(error, PoolError::Unusable { .. }), "{error}");
        assert!(error.to_string().contains(path.to_str().unwrap()), "{error}");
    }
}

#[test]
fn volume_operations_are_idempotent() {
    let (_dir, pool) = pool();
    let id = volume_id(1);
    for _ in 0..2 {
        let volume = pool.create_volume(id, 5 * MIB + 512).unwrap();
        assert_eq!((volume.bytes, volume.allocated_bytes), (8 * MIB, Some(0)));
    }
    std::assert_matches!(pool.create_volume(id, 9 * MIB), Err(PoolError::Conflict { .. }));
    let path = pool.activate(id).unwrap();
    poke(&path, 8 * MIB - 1, 1);
    for _ in 0..2 {
        assert_eq!(pool.grow_volume(id, 12 * MIB).unwrap().bytes, 12 * MIB);
    }
    let error = pool.grow_volume(id, 8 * MIB).unwrap_err().to_string();
    assert!(error.contains("cannot shrink"), "{error}");
    assert_eq!((peek(&path, 8 * MIB - 1), peek(&path, 12 * MIB - 1)), (1, 0));
    pool.deactivate(id).unwrap();
    for _ in 0..2 {
        pool.delete_volume(id).unwrap();
    }
    assert_eq!(pool.list().unwrap(), Contents::default());
    std::assert_matches!(pool.activate(id), Err(PoolError::NotFound { .. }));
    pool.deactivate(id).unwrap();
}

#[test]
fn a_received_snapshot_contains_only_the_stream() {
    let (_dir, pool) = pool();
    poke(&pool.create_volume(volume_id(1), 8 * MIB).unwrap().path, 5 * MIB, 9);
    let (base, absent) = (SnapshotBase::Volume(volume_id(1)), volume_id(2));
    let start = |base| pool.draft_snapshot_copy(base, absent, snapshot_id(1), 12 * MIB);
    std::assert_matches!(start(SnapshotBase::Volume(absent)), Err(PoolError::NotFound { .. }));
    drop(start(base).unwrap());
    assert!(pool.list().unwrap().leftovers.is_empty());

    let chunk = crate::reader::Chunk { offset: 9 * MIB, bytes: b"data".to_vec() };
    let hasher = drover_copy::digest::BlockHasher::new(&[1; 32]);
    let draft = crate::VolumeUpdater::of_snapshot(&pool, start(base).unwrap(), |target| {
        crate::delta::replace::<PoolError>(target, &hasher, [Ok(chunk)].into_iter())
    });
    assert_eq!(draft.unwrap().publish().unwrap().bytes, 12 * MIB);

    let mut expected = vec![0; 12 * MIB as usize];
    expected[9 * MIB as usize..][..4].copy_from_slice(b"data");
    let reader = pool.open_snapshot(absent, snapshot_id(1)).unwrap();
    let mut found = crate::reader::AlignedBuffer::new(expected.len());
    reader.read_at(0, &mut found).unwrap();
    assert!(*found == expected);
    reader.read_at(9 * MIB + 1, &mut found[..3]).unwrap();
    assert_eq!(&found[..3], b"ata");
    std::assert_matches!(reader.read_at(1, &mut found), Err(PoolError::Invalid(_)));
    let ranges = pool.snapshot_ranges(absent, snapshot_id(1)).unwrap().unwrap();
    assert!(matches!(&ranges[..], [only] if only.start == 9 * MIB), "{ranges:?}");
}

#[test]
fn a_base_is_listed_but_has_no_name_that_a_request_can_use() {
    let ((_dir, pool), id) = (pool(), volume_id(1));
    poke(&pool.create_volume(id, 8 * MIB).unwrap().path, MIB, 9);
    let reader = pool.open_volume(id).unwrap();
    std::assert_matches!(pool.rename_volume(id, id.base()), Err(PoolError::Busy { .. }));
    drop(reader);
    let base = pool.rename_volume(id, id.base()).unwrap();
    assert_eq!(pool.list().unwrap().volumes, [base]);
    assert!(id.base().to_string().parse::<crate::pool::VolumeId>().is_err());
    std::assert_matches!(pool.activate(id), Err(PoolError::NotFound { .. }));
    assert_eq!(peek(&pool.rename_volume(id.base(), id).unwrap().path, MIB), 9);
}

#[test]
fn invalid_sizes_are_rejected_without_leftovers() {
    let (_dir, pool) = pool();
    for bytes in [0, 1, 513, drover_types::DiskBytes::MAX + 512, u64::MAX, u64::MAX - 511] {
        let error = pool.create_volume(volume_id(1), bytes).unwrap_err().to_string();
        assert!(error.starts_with("bytes: ") && error.contains("multiple of 512"), "{error}");
    }
    assert_eq!(pool.list().unwrap(), Contents::default());
}

#[test]
fn a_clone_is_an_independent_copy_of_its_image() {
    let (_dir, pool) = pool();
    let image = image(&pool, 7);
    let clone = pool.clone_image(volume_id(1), image.id, 10 * MIB).unwrap();
    assert_eq!(clone.bytes, 12 * MIB);
    let bytes: Vec<_> = [0, 3 * MIB, 6 * MIB - 1, 6 * MIB].map(|at| peek(&clone.path, at)).into();
    assert_eq!(bytes, [7, 7, 7, 0]);
    poke(&clone.path, 0, 9);
    assert_eq!(pool.open_image(image.id).unwrap().verify().unwrap(), image.id);
    assert_eq!(pool.clone_image(volume_id(1), image.id, 10 * MIB).unwrap().bytes, 12 * MIB);
    assert_eq!(peek(&clone.path, 0), 9, "a repeated clone must not overwrite");
    pool.delete_image(image.id).unwrap();
    pool.delete_image(image.id).unwrap();
    assert_eq!(peek(&clone.path, 3 * MIB), 7);

    let error = pool.clone_image(volume_id(2), image.id, 10 * MIB).unwrap_err();
    assert!(matches!(error, PoolError::NotFound { .. }), "{error}");
    let image = self::image(&pool, 7);
    let error = pool.clone_image(volume_id(2), image.id, 4 * MIB).unwrap_err().to_string();
    assert!(error.contains("at least 6291456"), "{error}");
    assert_eq!(pool.list().unwrap().volumes.len(), 1);
}

#[test]
fn images_are_read_only_shared_by_readers_and_kept_while_read() {
    let (_dir, pool) = pool();
    let image = image(&pool, 7);
    assert_eq!(self::image(&pool, 7), image, "the same content is the same image");
    let (one, two) = (pool.open_image(image.id).unwrap(), pool.open_image(image.id).unwrap());
    let mode = fs::metadata(one.path()).unwrap().permissions().mode();
    assert_eq!(mode & 0o777, 0o400);
    std::assert_matches!(pool.delete_image(image.id), Err(PoolError::Busy { .. }));
    drop((one, two));
    pool.delete_image(image.id).unwrap();
    std::assert_matches!(pool.open_image(image.id), Err(PoolError::NotFound { .. }));
    assert_eq!(pool.list().unwrap(), Contents::default());
}

#[test]
fn a_volume_that_a_vmm_has_open_is_neither_deleted_nor_read() {
    let (_dir, pool) = pool();
    let id = volume_id(1);
    let path = pool.create_volume(id, 4 * MIB).unwrap().path;
    pool.create_snapshot(id, snapshot_id(1)).unwrap();
    let vmm = open_as_vmm(&path);
    let is_busy = |result: Result<()>| matches!(result, Err(PoolError::Busy { .. }));
    assert!(is_busy(pool.delete_volume(id)));
    assert!(is_busy(pool.open_volume(id).map(drop)), "nor read");
    assert!(is_busy(pool.deactivate(id)));
    pool.open_snapshot(id, snapshot_id(1)).unwrap();
    pool.grow_volume(id, 8 * MIB).unwrap();
    pool.create_snapshot(id, snapshot_id(2)).unwrap();
    assert_eq!(vmm.metadata().unwrap().len(), 8 * MIB);
    drop(vmm);
    pool.delete_volume(id).unwrap();
    assert_eq!(pool.list().unwrap().volumes, []);
}

#[test]
fn a_volume_that_is_read_is_neither_opened_by_a_vmm_nor_deleted() {
    let (_dir, pool) = pool();
    let (id, snapshot) = (volume_id(1), snapshot_id(1));
    let path = pool.create_volume(id, 4 * MIB).unwrap().path;
    poke(&path, 3 * MIB - 1, 7);
    pool.create_snapshot(id, snapshot).unwrap();
    let (one, two) = (pool.open_volume(id).unwrap(), pool.open_volume(id).unwrap());
    let vmm = File::options().write(true).open(&path).unwrap();
    assert!(rustix::fs::flock(&vmm, FlockOperation::NonBlockingLockExclusive).is_err());
    std::assert_matches!(pool.delete_volume(id), Err(PoolError::Busy { .. }));
    let chunks: Vec<_> = one.chunks(0).map(Result::unwrap).collect();
    assert_eq!((one.bytes(), chunks.len(), chunks[0].offset), (4 * MIB, 1, 2 * MIB));
    assert_eq!(chunks[0].bytes[MIB as usize - 1], 7);
    drop((one, two));
    rustix::fs::flock(&vmm, FlockOperation::NonBlockingLockExclusive).unwrap();

    let open = pool.open_snapshot(id, snapshot).unwrap();
    std::assert_matches!(pool.delete_snapshot(id, snapshot), Err(PoolError::Busy { .. }));
    assert_eq!(open.chunks(0).count(), 1);
    drop(open);
    pool.delete_snapshot(id, snapshot).unwrap();
    std::assert_matches!(pool.open_snapshot(id, snapshot), Err(PoolError::NotFound { .. }));
    std::assert_matches!(pool.open_volume(volume_id(2)), Err(PoolError::NotFound { .. }));
}

/// A snapshot is independent of its volume, and a clone is independent of both.
#[test]
fn a_snapshot_outlives_its_volume_and_is_cloned() {
    let (_dir, pool) = pool();
    let (id, snapshot) = (volume_id(1), snapshot_id(1));
    let path = pool.create_volume(id, 4 * MIB).unwrap().path;
    poke(&path, 5, 7);
    pool.create_snapshot(id, snapshot).unwrap();
    poke(&path, 5, 8);
    pool.delete_volume(id).unwrap();
    assert_eq!(pool.list().unwrap().snapshots.len(), 1);
    for _ in 0..2 {
        let clone = pool.clone_snapshot(volume_id(2), id, snapshot, 12 * MIB).unwrap();
        assert_eq!(clone.bytes, 12 * MIB);
    }
    let small = pool.clone_snapshot(volume_id(3), id, snapshot, 512);
    assert!(small.is_ok(), "as large as the snapshot, rounded up: {small:?}");
    let other = pool.clone_snapshot(volume_id(2), id, snapshot, 4 * MIB);
    std::assert_matches!(other, Err(PoolError::Conflict { .. }));
    pool.delete_snapshot(id, snapshot).unwrap();
    let missing = pool.clone_snapshot(volume_id(4), id, snapshot, 4 * MIB);
    std::assert_matches!(missing, Err(PoolError::NotFound { .. }));
    let path = pool.activate(volume_id(2)).unwrap();
    assert_eq!((peek(&path, 5), peek(&path, 12 * MIB - 1)), (7, 0));

    pool.create_snapshot(volume_id(2), snapshot_id(2)).unwrap();
    let small = pool.clone_snapshot(volume_id(5), volume_id(2), snapshot_id(2), 4 * MIB);
    assert!(small.unwrap_err().to_string().contains("at least 12582912, the size of snapshot"));
}

#[test]
fn a_snapshot_is_not_visible_until_it_is_published() {
    let (_dir, pool) = pool();
    let (id, snapshot) = (volume_id(1), snapshot_id(1));
    let path = pool.create_volume(id, 4 * MIB).unwrap().path;
    let missing = pool.prepare_snapshot(volume_id(2));
    std::assert_matches!(missing, Err(PoolError::NotFound { .. }));
    let source = pool.prepare_snapshot(id).unwrap();
    poke(&path, 0, 1);
    let draft = pool.draft_snapshot(&source, snapshot, &AtomicBool::new(false)).unwrap();
    poke(&path, 0, 2);
    assert_eq!(pool.list().unwrap().snapshots, []);
    assert_eq!(pool.list().unwrap().leftovers.len(), 1);
    drop(draft);
    assert_eq!(pool.list().unwrap().leftovers, [""; 0]);
    let draft = pool.draft_snapshot(&source, snapshot, &AtomicBool::new(false)).unwrap();
    poke(&path, 0, 3);
    assert_eq!(draft.publish().unwrap().bytes, 4 * MIB);
    let chunk = pool.open_snapshot(id, snapshot).unwrap().chunks(0).next().unwrap().unwrap();
    assert_eq!(chunk.bytes[0], 2);
    let cancelled = pool.draft_snapshot(&source, snapshot_id(2), &AtomicBool::new(true));
    if !pool.has_live_snapshots() {
        std::assert_matches!(cancelled, Err(PoolError::Cancelled));
    }
}

#[test]
fn a_volume_that_is_written_becomes_visible_when_it_is_whole() {
    let (_dir, pool) = pool();
    let id = volume_id(1);
    let mut writer = VolumeWriter::new(&pool, 8 * MIB).unwrap();
    writer.write(0, &[7; 5000]).unwrap();
    writer.write(3 * MIB, &[8; 512]).unwrap();
    for (offset, bytes) in [(2 * MIB, &[9; 512][..]), (8 * MIB - 1, &[9; 2]), (u64::MAX, &[9])] {
        let error = writer.write(offset, bytes).unwrap_err();
        assert!(error.to_string().contains("content between 3146240 and 8388608"), "{error}");
    }
    assert_eq!((pool.volume(id).unwrap(), pool.list().unwrap().leftovers.len()), (None, 1));
    assert_eq!(writer.finish(id).unwrap().bytes, 8 * MIB);
    let path = pool.activate(id).unwrap();
    assert_eq!([0, 4999, 5000, 3 * MIB].map(|at| peek(&path, at)), [7, 7, 0, 8]);
    drop(VolumeWriter::new(&pool, 8 * MIB).unwrap());
    let again = VolumeWriter::new(&pool, 12 * MIB).unwrap().finish(id);
    std::assert_matches!(again, Err(PoolError::Conflict { .. }));
    assert_eq!(pool.list().unwrap().leftovers, [""; 0]);
}

#[test]
fn a_short_chunk_counts_as_filled_with_zeros() {
    let mut whole = vec![0; CHUNK_BYTES as usize];
    whole[..1536].fill(5);
    assert_eq!(chunk_digest(&whole), chunk_digest(&[5; 1536]));
    assert_eq!(chunk_digest(&whole), chunk_digest(&whole[..MIB as usize - 512]));
    assert_ne!(chunk_digest(&whole), chunk_digest(&[5; 1537]));
}

#[test]
fn drafts_that_a_crash_left_are_listed_and_removed_and_nothing_else_is() {
    let (dir, pool) = pool();
    let image = image(&pool, 1);
    pool.create_volume(volume_id(1), MIB).unwrap();
    pool.create_snapshot(volume_id(1), snapshot_id(1)).unwrap();
    // A process that died holds no lock.
    let dead = dir.path().join("new").join(Uuid::from_u128(5).to_string());
    fs::write(&dead, b"half").unwrap();
    fs::write(dir.path().join("volumes/disk.qcow2"), b"").unwrap();
    let mut writer = ImageWriter::new(&pool, 2 * MIB, ImageLimits::default()).unwrap();
    writer.write(0, b"alive").unwrap();
    let before = pool.list().unwrap();
    assert_eq!(
        (before.leftovers.len(), &before.unrecognized[..]),
        (2, &["volumes/disk.qcow2".into()][..])
    );
    assert_eq!(pool.clean_up().unwrap(), [format!("new/{}", Uuid::from_u128(5))]);
    writer.finish(None).unwrap();
    let after = pool.list().unwrap();
    assert!(after.leftovers.is_empty());
    assert_eq!((after.volumes, after.snapshots), (before.volumes, before.snapshots));
    assert_eq!(after.images.len(), 2);
    assert!(after.images.contains(&image));
    assert_eq!(after.unrecognized, ["volumes/disk.qcow2"]);
}

#[test]
fn a_dropped_draft_and_a_wrong_digest_leave_nothing() {
    let (_dir, pool) = pool();
    let mut writer = ImageWriter::new(&pool, 2 * MIB, ImageLimits::default()).unwrap();
    writer.write(512, b"x").unwrap();
    drop(writer);
    let mut writer = ImageWriter::new(&pool, 2 * MIB, ImageLimits::default()).unwrap();
    writer.write(512, b"x").unwrap();
    let error = writer.finish(Some(ImageId([1; 32]))).unwrap_err();
    assert!(matches!(error, PoolError::Digest { field: "image", .. }), "{error}");
    assert_eq!(pool.list().unwrap(), Contents::default());
}

#[test]
fn usage_is_that_of_the_filesystem() {
    let (_dir, pool) = pool();
    let usage = pool.usage().unwrap();
    assert!(usage.bytes > 0 && usage.used_bytes <= usage.bytes, "{usage:?}");
}

/// A call to a pool with at most three volumes and three snapshots of each.
#[derive(Debug, Clone)]
enum Step {
    Create(u128, u64),
    Clone(u128, u64),
    Poke(u128, u8),
    Grow(u128, u64),
    Snapshot(u128, u128),
    CloneSnapshot(u128, (u128, u128), u64),
    DeleteSnapshot(u128, u128),
    Delete(u128),
    CleanUp,
}

fn step() -> impl Strategy<Value = Step> {
    let (volume, grains) = (0..3_u128, 1..4_u64);
    let pair = (0..3_u128, 0..3_u128);
    prop_oneof![
        1 => (volume.clone(), grains.clone()).prop_map(|(v, size)| Step::Create(v, size)),
        1 => (volume.clone(), grains.clone()).prop_map(|(v, size)| Step::Clone(v, size)),
        3 => (volume.clone(), any::<u8>()).prop_map(|(v, byte)| Step::Poke(v, byte)),
        1 => (volume.clone(), grains.clone()).prop_map(|(v, size)| Step::Grow(v, size)),
        2 => pair.clone().prop_map(|(v, s)| Step::Snapshot(v, s)),
        2 => (volume.clone(), pair.clone(), grains)
            .prop_map(|(v, of, size)| Step::CloneSnapshot(v, of, size)),
        1 => pair.prop_map(|(v, s)| Step::DeleteSnapshot(v, s)),
        1 => volume.prop_map(Step::Delete),
        1 => Just(Step::CleanUp),
    ]
}

/// Size in grains, and the byte at each grain's beginning.
type Content = (u64, [u8; 4]);

#[derive(Debug, Default, PartialEq)]
struct Model {
    volumes: BTreeMap<u128, Content>,
    snapshots: BTreeMap<(u128, u128), Content>,
}

impl Model {
    /// Applies a step; returns false when the pool should refuse it.
    fn step(&mut self, step: &Step) -> bool {
        match *step {
            Step::Create(v, size) => self.volumes.entry(v).or_insert((size, [0; 4])).0 == size,
            Step::Clone(v, size) => match self.volumes.get(&v) {
                Some(have) => have.0 == size,
                None if size < 2 => false,
                None => self.volumes.insert(v, (size, [7, 0, 0, 0])).is_none(),
            },
            Step::Poke(v, byte) => self.volumes.get_mut(&v).is_some_and(|volume| {
                let grain = u64::from(byte) % volume.0;
                volume.1[grain as usize] = byte;
                true
            }),
            Step::Grow(v, size) => self.volumes.get_mut(&v).is_some_and(|volume| {
                let fits = size >= volume.0;
                volume.0 = volume.0.max(size);
                fits
            }),
            Step::Snapshot(v, s) => match self.volumes.get(&v) {
                Some(volume) => {
                    self.snapshots.entry((v, s)).or_insert(*volume);
                    true
                }
                // Creating an existing snapshot succeeds even without its volume.
                None => self.snapshots.contains_key(&(v, s)),
            },
            Step::CloneSnapshot(v, of, size) => match self.volumes.get(&v) {
                Some(have) => have.0 == size,
                None => match self.snapshots.get(&of) {
                    Some(snapshot) if snapshot.0 <= size => {
                        self.volumes.insert(v, (size, snapshot.1)).is_none()
                    }
                    _ => false,
                },
            },
            Step::DeleteSnapshot(v, s) => {
                self.snapshots.remove(&(v, s));
                true
            }
            Step::Delete(v) => {
                self.volumes.remove(&v);
                true
            }
            Step::CleanUp => true,
        }
    }
}

fn carry_out(pool: &dyn Pool, image: ImageId, step: &Step) -> Result<()> {
    // Ids of snapshots are unique in a pool.
    let snapshot = |v: u128, s: u128| snapshot_id(v * 10 + s);
    match *step {
        Step::Create(v, size) => pool.create_volume(volume_id(v), size * GRAIN_BYTES).map(drop),
        Step::Clone(v, size) => pool.clone_image(volume_id(v), image, size * GRAIN_BYTES).map(drop),
        Step::Poke(v, byte) => {
            let path = pool.activate(volume_id(v))?;
            let grains = fs::metadata(&path).unwrap().len() / GRAIN_BYTES;
            poke(&path, u64::from(byte) % grains * GRAIN_BYTES, byte);
            Ok(())
        }
        Step::Grow(v, size) => pool.grow_volume(volume_id(v), size * GRAIN_BYTES).map(drop),
        Step::Snapshot(v, s) => pool.create_snapshot(volume_id(v), snapshot(v, s)).map(drop),
        Step::CloneSnapshot(v, (of, s), size) => pool
            .clone_snapshot(volume_id(v), volume_id(of), snapshot(of, s), size * GRAIN_BYTES)
            .map(drop),
        Step::DeleteSnapshot(v, s) => pool.delete_snapshot(volume_id(v), snapshot(v, s)),
        Step::Delete(v) => pool.delete_volume(volume_id(v)),
        Step::CleanUp => pool.clean_up().map(drop),
    }
}

/// Reads the pool's contents into a model.
fn observe(pool: &dyn Pool) -> Model {
    let content = |path: &Path| {
        let size = fs::metadata(path).unwrap().len() / GRAIN_BYTES;
        let mut bytes = [0; 4];
        (0..size).for_each(|grain| bytes[grain as usize] = peek(path, grain * GRAIN_BYTES));
        (size, bytes)
    };
    let number = |id: VolumeId| id.to_string().parse::<Uuid>().unwrap().as_u128();
    let PoolSpec::Dir { path: root } = pool.spec() else { panic!("a directory") };
    let all = pool.list().unwrap();
    assert!(all.leftovers.is_empty() && all.unrecognized.is_empty(), "{all:?}");
    let volumes = all.volumes.iter().map(|volume| (number(volume.id), content(&volume.path)));
    let snapshots = all.snapshots.iter().map(|snapshot| {
        let path = root.join("snapshots").join(snapshot_name(snapshot.volume, snapshot.id));
        let id = Uuid::from(snapshot.id).as_u128() - number(snapshot.volume) * 10;
        ((number(snapshot.volume), id), content(&path))
    });
    Model { volumes: volumes.collect(), snapshots: snapshots.collect() }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(24))]

    /// After any sequence of calls the pool holds what the model holds, and it refuses the calls
    /// that the model refuses.
    #[test]
    fn any_sequence_of_steps_ends_as_the_model_says(steps in prop::collection::vec(step(), 1..24)) {
        let (_dir, pool) = pool();
        let image = image(&pool, 7).id;
        let mut model = Model::default();
        for step in steps {
            let result = carry_out(pool.as_ref(), image, &step);
            prop_assert_eq!(result.is_ok(), model.step(&step), "{:?}: {:?}", &step, result);
            prop_assert_eq!(&observe(pool.as_ref()), &model, "after {:?}", &step);
        }
    }
}

/// Each filesystem is in a loop device, in this thread's own mount namespace.
#[test]
#[ignore = "needs root"]
fn foreign_data_is_measured_with_and_without_reflinks() {
    use rustix::mount::MountPropagationFlags;
    // SAFETY: the file descriptor table is not unshared.
    unsafe { rustix::thread::unshare_unsafe(rustix::thread::UnshareFlags::NEWNS) }.unwrap();
    let private = MountPropagationFlags::PRIVATE | MountPropagationFlags::REC;
    rustix::mount::mount_change("/", private).unwrap();
    for (filesystem, has_reflinks) in [("ext4", false), ("xfs", true), ("btrfs", true)] {
        let dir = tempfile::tempdir().unwrap();
        let run = |script: &str| {
            let mut shell = std::process::Command::new("sh");
            let output = shell.args(["-ec", script]).current_dir(&dir).output().unwrap();
            assert!(output.status.success(), "{script}: {output:?}");
        };
        run(&format!("truncate -s 400M disk; mkfs.{filesystem} -q disk; mkdir fs"));
        run("mount -o loop disk fs; mkdir fs/pool");
        let open = || pool::open(&PoolSpec::Dir { path: dir.path().join("fs/pool") }, "a").unwrap();
        let foreign_mib = || {
            run("sync -f fs");
            open().scan().unwrap().0.foreign_bytes / MIB
        };
        let (pool, empty) = (open(), foreign_mib());
        assert_eq!(pool.has_live_snapshots(), has_reflinks);
        let path = pool.create_volume(volume_id(1), 64 * MIB).unwrap().path;
        let volume = File::options().write(true).open(path).unwrap();
        volume.write_all_at(&vec![1; 20 << 20], 0).unwrap();
        for number in 1..=4 {
            pool.create_snapshot(volume_id(1), snapshot_id(number)).unwrap();
            volume.write_all_at(&vec![2; 1 << 20], number as u64 * MIB).unwrap();
        }
        run("yes | head -c 50M >fs/other");
        let found = foreign_mib() - empty;
        assert!((49..=52).contains(&found), "{filesystem}: {found} MiB");
        drop(volume);
        run("umount fs");
    }
}
