//! Exercises a real pool, manually or in a lab host. Testing LVM needs root and a volume group.
//!
//! ```text
//! pool SPEC tour               every operation, with checks of what the volumes hold
//! pool SPEC ranges             changed ranges and copies of snapshots, checked against a model
//! pool SPEC sparse             the allocated ranges of a large volume that is in use
//! pool SPEC chain VOLUME       restores a snapshot 18 times in a row, and prints the last volume
//! pool SPEC list|usage|clean-up|check
//! pool SPEC create|activate|deactivate VOLUME
//! pool SPEC fence VOLUME NODE  a node's name is its host name
//! pool SPEC import raw|qcow2|detect FILE
//! pool SPEC hold VOLUME        opens it as a VMM does, until standard input ends
//! pool SPEC delete VOLUME
//! pool SPEC churn              the same volume over and over, until killed
//! pool SPEC recover            after churn was killed: nothing may be left, or half done
//! pool SPEC fill               imports until the pool is out of space
//! ```

use std::fs::File;
use std::io::Read;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Instant;

use drover_storage::VolumeWriter;
use drover_storage::image::{ImageLimits, ImageWriter, ImportFormat, ImportOptions, import};
use drover_storage::pool::{
    self, Contents, FillThresholds, ImageInfo, SnapshotBase, SnapshotId, VolumeId,
};
use drover_storage::reader::Chunk;
use drover_storage::{Pool, PoolError, PoolSpec, VolumeUpdater, delta};
use uuid::Uuid;

type Done<T = ()> = Result<T, Box<dyn std::error::Error>>;

const MIB: u64 = 1 << 20;
/// The bytes that `churn` writes to the start of its volume in turn; 7 comes from the image.
const MARKS: [u8; 3] = [7, 21, 22];

fn main() -> Done {
    let args: Vec<String> = std::env::args().skip(1).collect();
    let words: Vec<&str> = args.iter().map(String::as_str).collect();
    let [spec, command, rest @ ..] = words.as_slice() else {
        return Err("usage: pool SPEC COMMAND …; see storage/examples/pool.rs".into());
    };
    let spec = spec.parse()?;
    if let ("check", PoolSpec::Rbd(spec)) = (*command, &spec) {
        println!("{:#?}", drover_storage::rbd::check(spec));
        return Ok(());
    }
    let pool = pool::open(&spec, &rustix::system::uname().nodename().to_string_lossy())?;
    match (*command, rest) {
        ("ranges", []) => ranges(&pool),
        ("sparse", []) => sparse(&pool),
        ("chain", [volume]) => chain(&pool, volume.parse()?),
        ("create", [volume]) => Ok(pool.create_volume(volume.parse()?, 64 * MIB).map(drop)?),
        ("activate", [volume]) => {
            println!("{}", pool.activate_exclusive(volume.parse()?)?.display());
            Ok(())
        }
        ("deactivate", [volume]) => Ok(pool.deactivate(volume.parse()?)?),
        ("fence", [volume, node]) => step("fence", || Ok(pool.fence(volume.parse()?, node)?)),
        ("tour", []) => tour(&pool),
        ("list", []) => {
            println!("{:#?}", pool.list()?);
            Ok(())
        }
        ("usage", []) => {
            let usage = pool.usage()?;
            println!("{usage}: {:?}", usage.level(FillThresholds::default()));
            Ok(())
        }
        ("clean-up", []) => {
            println!("removed {:?}", pool.clean_up()?);
            Ok(())
        }
        ("import", [format, file]) => import_file(&pool, format, Path::new(file)),
        ("hold", [volume]) => {
            let _file = hold(&pool.activate(volume.parse()?)?)?;
            println!("held");
            std::io::stdin().read_to_end(&mut Vec::new())?;
            Ok(())
        }
        ("delete", [volume]) => Ok(pool.delete_volume(volume.parse()?)?),
        ("churn", []) => churn(&pool),
        ("recover", []) => recover(&pool),
        ("fill", []) => fill(&pool),
        _ => Err(format!("unknown command {command}; see storage/examples/pool.rs").into()),
    }
}

fn volume_id(number: u128) -> VolumeId {
    Uuid::from_u128(number).into()
}

fn snapshot_id(number: u128) -> SnapshotId {
    Uuid::from_u128(number).into()
}

/// Opens and locks as a VMM does.
fn hold(path: &Path) -> Done<File> {
    use std::os::unix::fs::OpenOptionsExt;
    let is_device = std::fs::canonicalize(path)?.starts_with("/dev");
    let flags = if is_device { libc::O_EXCL } else { 0 };
    let file = File::options().read(true).write(true).custom_flags(flags).open(path)?;
    rustix::fs::flock(&file, rustix::fs::FlockOperation::NonBlockingLockExclusive)?;
    Ok(file)
}

fn poke(path: &Path, offset: u64, byte: u8) -> Done {
    let file = hold(path)?;
    file.write_all_at(&[byte; 4096], offset)?;
    Ok(file.sync_all()?)
}

fn peek(path: &Path, offset: u64) -> Done<u8> {
    let mut byte = [0];
    File::open(path)?.read_exact_at(&mut byte, offset)?;
    Ok(byte[0])
}

/// Creates an image with the byte 7 at its start, middle and end.
fn make_image(pool: &Arc<dyn Pool>, bytes: u64) -> Done<ImageInfo> {
    let mut writer = ImageWriter::new(pool, bytes, ImageLimits::default())?;
    for offset in [0, bytes / 2 / MIB * MIB, bytes - 512] {
        writer.write(offset, &[7; 512])?;
    }
    Ok(writer.finish(None)?)
}

/// Runs one step and prints its duration.
fn step<T>(name: &str, run: impl FnOnce() -> Done<T>) -> Done<T> {
    let started = Instant::now();
    let result = run().map_err(|error| format!("{name}: {error}"))?;
    println!("{name}: {:.2} s", started.elapsed().as_secs_f64());
    Ok(result)
}

fn expect_busy<T>(result: Result<T, PoolError>) -> Done {
    match result {
        Err(PoolError::Busy { .. }) => Ok(()),
        Err(error) => Err(format!("not the expected error: {error}").into()),
        Ok(_) => Err("an object that is in use was not protected".into()),
    }
}

fn tour(pool: &Arc<dyn Pool>) -> Done {
    let before = pool.list()?;
    println!("live snapshots: {}", pool.has_live_snapshots());
    let image = step("image", || make_image(pool, 10 * MIB + 512))?;
    let again = step("image again", || make_image(pool, 10 * MIB + 512))?;
    assert_eq!((again.id, again.bytes), (image.id, 10 * MIB + 512));
    step("image: verify and travel", || {
        let open = pool.open_image(image.id)?;
        assert_eq!(open.verify()?, image.id);
        expect_busy(pool.delete_image(image.id))?;
        let mut writer = ImageWriter::new(pool, open.bytes(), ImageLimits::default())?;
        for chunk in open.chunks(0) {
            let chunk = chunk?;
            writer.write(chunk.offset, &chunk.bytes)?;
        }
        assert_eq!(writer.finish(Some(image.id))?.id, image.id);
        Ok(())
    })?;

    let (empty, clone) = (volume_id(1), volume_id(2));
    let info = step("create", || Ok(pool.create_volume(empty, 50 * MIB)?))?;
    assert_eq!(info.bytes, (50 * MIB).next_multiple_of(pool.grain_bytes()));
    step("create again", || Ok(pool.create_volume(empty, 50 * MIB)?))?;
    let other = pool.create_volume(empty, 100 * MIB);
    std::assert_matches!(other, Err(PoolError::Conflict { .. }));
    step("clone", || Ok(pool.clone_image(clone, image.id, 64 * MIB)?))?;
    let path = step("activate", || Ok(pool.activate(clone)?))?;
    for (offset, byte) in [(0, 7), (5 * MIB, 7), (10 * MIB, 7), (11 * MIB, 0), (64 * MIB - 1, 0)] {
        assert_eq!(peek(&path, offset)?, byte, "at {offset}");
    }
    poke(&path, 0, 1)?;
    let one = step("snapshot", || Ok(pool.create_snapshot(clone, snapshot_id(1))?))?;
    assert_eq!(one.bytes, 64 * MIB);
    poke(&path, 0, 2)?;
    let vmm = hold(&path)?;
    vmm.write_all_at(&[3; 4096], 63 * MIB)?;
    step("snapshot while open", || Ok(pool.create_snapshot(clone, snapshot_id(2))?))?;
    step("grow while open", || Ok(pool.grow_volume(clone, 128 * MIB)?))?;
    assert_eq!(rustix::fs::seek(&vmm, rustix::fs::SeekFrom::End(0))?, 128 * MIB);
    vmm.write_all_at(&[4; 4096], 127 * MIB)?;
    step("refuse while open", || {
        expect_busy(pool.delete_volume(clone))?;
        expect_busy(pool.open_volume(clone))?;
        expect_busy(pool.deactivate(clone))
    })?;
    drop(vmm);
    let replaced = volume_id(4);
    step("clone a snapshot", || {
        Ok(pool.clone_snapshot(replaced, clone, snapshot_id(1), 128 * MIB)?)
    })?;
    let path = pool.activate(replaced)?;
    let bytes =
        [peek(&path, 0)?, peek(&path, 5 * MIB)?, peek(&path, 63 * MIB)?, peek(&path, 127 * MIB)?];
    assert_eq!(bytes, [1, 7, 0, 0]);
    step("read while nobody has it", || {
        let (volume, snapshot) =
            (pool.open_volume(replaced)?, pool.open_snapshot(clone, snapshot_id(2))?);
        assert_eq!((volume.bytes(), snapshot.bytes()), (128 * MIB, 64 * MIB));
        assert!(hold(&path).is_err(), "no VMM gets it meanwhile");
        expect_busy(pool.delete_volume(replaced))?;
        expect_busy(pool.delete_snapshot(clone, snapshot_id(2)))?;
        let chunks = snapshot.chunks(0).collect::<Result<Vec<_>, _>>()?;
        let begins: Vec<_> =
            chunks.iter().map(|chunk| (chunk.offset / MIB, chunk.bytes[0])).collect();
        assert_eq!(begins, [(0, 2), (5, 7), (10, 7), (63, 3)], "the open writer's bytes are there");
        Ok(())
    })?;
    step("copy", || {
        let (source, copied) = (pool.open_volume(replaced)?, volume_id(5));
        let mut writer = VolumeWriter::new(pool, source.bytes())?;
        for chunk in source.chunks(0) {
            let chunk = chunk?;
            writer.write(chunk.offset, &chunk.bytes)?;
        }
        assert!(pool.volume(copied)?.is_none());
        writer.finish(copied)?;
        assert_eq!(peek(&pool.activate(copied)?, 5 * MIB)?, 7);
        Ok(pool.delete_volume(copied)?)
    })?;
    step("drop a draft of a snapshot", || {
        let source = pool.prepare_snapshot(clone)?;
        let draft = pool.draft_snapshot(&source, snapshot_id(9), &AtomicBool::new(false))?;
        drop(draft);
        assert_eq!(pool.list()?.leftovers, before.leftovers);
        Ok(())
    })?;
    assert_eq!(pool.snapshots(clone)?.len(), 2);
    step("delete snapshot", || Ok(pool.delete_snapshot(clone, snapshot_id(1))?))?;
    assert_eq!(pool.snapshots(clone)?.len(), 1);
    let opened = pool.open_image(image.id)?;
    assert_eq!(opened.verify()?, image.id, "nothing above changed the image");
    drop(opened);
    step("deactivate", || Ok(pool.deactivate(clone)?))?;

    println!("{:#?}", pool.list()?);
    println!("{}", pool.usage()?);
    step("delete image", || Ok(pool.delete_image(image.id)?))?;
    let path = pool.activate(clone)?;
    assert_eq!(peek(&path, 5 * MIB)?, 7, "a clone stands by itself");
    step("delete", || Ok(pool.delete_volume(clone)?))?;
    assert_eq!(pool.snapshots(clone)?.len(), 1, "it stands by itself");
    let again = pool.clone_snapshot(clone, clone, snapshot_id(2), 64 * MIB)?;
    assert_eq!(peek(&pool.activate(again.id)?, 63 * MIB)?, 3);
    pool.delete_volume(clone)?;
    pool.delete_snapshot(clone, snapshot_id(2))?;
    pool.delete_volume(replaced)?;
    step("delete another", || Ok(pool.delete_volume(empty)?))?;
    step("delete what is gone", || Ok(pool.delete_volume(clone)?))?;
    assert_eq!(pool.list()?, before);
    println!("{}", pool.usage()?);
    Ok(())
}

fn content(pool: &Arc<dyn Pool>, volume: VolumeId, snapshot: SnapshotId) -> Done<Vec<u8>> {
    let reader = pool.open_snapshot(volume, snapshot)?;
    let mut bytes = vec![0; reader.bytes() as usize];
    reader.read_at(0, &mut bytes)?;
    Ok(bytes)
}

/// Checks that `ranges` include every difference, and returns their total length.
fn covered_bytes(old: &[u8], new: &[u8], ranges: Option<Vec<std::ops::Range<u64>>>) -> Option<u64> {
    let (mut patched, ranges) = (old.to_vec(), ranges?);
    patched.resize(new.len(), 0);
    for range in ranges.iter().map(|range| range.start as usize..range.end as usize) {
        patched[range.clone()].copy_from_slice(&new[range]);
    }
    assert!(patched == new, "a difference is outside {ranges:?}");
    Some(ranges.iter().map(|range| range.end - range.start).sum())
}

fn ranges(pool: &Arc<dyn Pool>) -> Done {
    let before = pool.list()?;
    let (volume, other, [old, new]) = (volume_id(6), volume_id(7), [61, 62].map(snapshot_id));
    let image = make_image(pool, 16 * MIB)?;
    pool.clone_image(volume, image.id, 32 * MIB)?;
    let path = pool.activate_exclusive(volume)?;
    hold(&path)?.write_all_at(&[1; 8 << 20], 20 * MIB)?;
    pool.create_snapshot(volume, old)?;
    pool.grow_volume(volume, 40 * MIB)?;
    for offset in [MIB, 8 * MIB + 4096, 21 * MIB, 39 * MIB] {
        poke(&path, offset, 2)?;
    }
    // Discards a part of the volume's own data, and zeroes a part of the image's.
    for (options, offset) in [("-f", 24 * MIB), ("-fz", 12 * MIB)] {
        let mut discard = std::process::Command::new("blkdiscard");
        discard
            .args([options, "--length=4MiB", &format!("--offset={offset}")])
            .arg(&path)
            .status()?;
    }
    pool.create_snapshot(volume, new)?;
    let (old_bytes, new_bytes) = (content(pool, volume, old)?, content(pool, volume, new)?);
    let changed = step("changed ranges", || Ok(pool.changed_ranges(volume, old, new)?))?;
    println!("changed: {:?}", covered_bytes(&old_bytes, &new_bytes, changed));
    let allocated = step("allocated ranges", || Ok(pool.snapshot_ranges(volume, new)?))?;
    println!("allocated: {:?}", covered_bytes(&[], &new_bytes, allocated));
    assert_eq!(pool.changed_ranges(volume, snapshot_id(60), new)?, None);

    // A smaller snapshot on a volume in use, and then a larger one on that copy.
    let vmm = hold(&path)?;
    let copies = [63, 64].map(snapshot_id);
    let bases = [SnapshotBase::Volume(volume), SnapshotBase::Snapshot(other, copies[0])];
    for ((base, id), bytes) in bases.into_iter().zip(copies).zip([&old_bytes, &new_bytes]) {
        step("copy a snapshot", || {
            let copy = pool.draft_snapshot_copy(base, other, id, bytes.len() as u64)?;
            let chunks = bytes.chunks(MIB as usize).zip((0..).step_by(MIB as usize));
            let chunks = chunks.map(|(bytes, offset)| Ok(Chunk { offset, bytes: bytes.to_vec() }));
            let hasher = drover_copy::digest::BlockHasher::new(&[1; 32]);
            let fill = |target: &_| delta::replace::<PoolError>(target, &hasher, chunks);
            let draft = VolumeUpdater::of_snapshot(pool, copy, fill)?;
            assert_eq!(draft.publish()?.bytes, bytes.len() as u64);
            Ok(())
        })?;
        assert!(content(pool, other, id)? == *bytes, "copy {id}");
    }
    drop(vmm);
    let changed = pool.changed_ranges(other, copies[0], copies[1])?;
    println!("between the copies: {:?}", covered_bytes(&old_bytes, &new_bytes, changed));
    pool.clone_snapshot(other, other, copies[0], 40 * MIB)?;
    assert_eq!(peek(&pool.activate(other)?, 39 * MIB)?, 0, "the base's tail is gone");

    pool.delete_image(image.id)?;
    for (id, snapshots) in [(volume, [old, new]), (other, copies)] {
        pool.delete_volume(id)?;
        snapshots.into_iter().try_for_each(|snapshot| pool.delete_snapshot(id, snapshot))?;
    }
    assert_eq!(pool.list()?, before);
    Ok(())
}

fn sparse(pool: &Arc<dyn Pool>) -> Done {
    let (volume, offsets) = (volume_id(8), [0, 5000 * MIB + 512, 8192 * MIB - 512]);
    pool.create_volume(volume, 8192 * MIB)?;
    let vmm = hold(&pool.activate(volume)?)?;
    offsets.iter().try_for_each(|offset| vmm.write_all_at(&[1; 512], *offset))?;
    let ranges = pool.allocated_ranges(volume)?;
    println!("allocated: {ranges:?}");
    if let Some(ranges) = ranges {
        assert!(offsets.iter().all(|offset| ranges.iter().any(|range| range.contains(offset))));
        assert!(ranges.iter().map(|range| range.end - range.start).sum::<u64>() < 16 * MIB);
    }
    drop(vmm);
    Ok(pool.delete_volume(volume)?)
}

/// Each restore adds a parent to an RBD image, and the kernel maps at most 16.
fn chain(pool: &Arc<dyn Pool>, mut volume: VolumeId) -> Done {
    for number in 101..119 {
        let (next, snapshot) = (volume_id(number), snapshot_id(number));
        pool.create_snapshot(volume, snapshot)?;
        pool.clone_snapshot(next, volume, snapshot, 64 * MIB)?;
        pool.delete_snapshot(volume, snapshot)?;
        pool.delete_volume(volume)?;
        volume = next;
    }
    println!("{volume}");
    Ok(())
}

fn import_file(pool: &Arc<dyn Pool>, format: &str, file: &Path) -> Done {
    let options = ImportOptions {
        format: match format {
            "detect" => ImportFormat::Detect,
            declared => ImportFormat::Declared(declared.parse()?),
        },
        file_bytes: Some(file.metadata()?.len()),
        spool: std::env::temp_dir(),
        ..ImportOptions::default()
    };
    let cancel = AtomicBool::new(false);
    let image =
        step("import", || Ok(import(pool, &mut File::open(file)?, &options, &cancel)?.info))?;
    println!("{image:?}");
    let found = step("verify", || Ok(pool.open_image(image.id)?.verify()?))?;
    assert_eq!(found, image.id);
    Ok(())
}

fn churn(pool: &Arc<dyn Pool>) -> Done {
    let (volume, snapshot) = (volume_id(3), snapshot_id(3));
    loop {
        let image = make_image(pool, 8 * MIB)?;
        pool.clone_image(volume, image.id, 64 * MIB)?;
        poke(&pool.activate(volume)?, 0, MARKS[1])?;
        pool.create_snapshot(volume, snapshot)?;
        poke(&pool.activate(volume)?, 0, MARKS[2])?;
        pool.deactivate(volume)?;
        pool.delete_volume(volume)?;
        pool.clone_snapshot(volume, volume, snapshot, 64 * MIB)?;
        assert_eq!(peek(&pool.activate(volume)?, 0)?, MARKS[1]);
        pool.delete_volume(volume)?;
        pool.delete_snapshot(volume, snapshot)?;
        pool.delete_image(image.id)?;
        println!("round");
    }
}

fn recover(pool: &Arc<dyn Pool>) -> Done {
    println!("removed {:?}", pool.clean_up()?);
    let all = pool.list()?;
    assert!(all.leftovers.is_empty(), "{all:#?}");
    if let Some(volume) = pool.volume(volume_id(3))? {
        assert_eq!(volume.bytes, 64 * MIB);
        let path = pool.activate(volume.id)?;
        let (first, middle) = (peek(&path, 0)?, peek(&path, 4 * MIB)?);
        assert!(MARKS.contains(&first) && middle == 7, "{first} {middle}");
        println!("the volume is there, with mark {first}");
    }
    for image in &all.images {
        assert_eq!(pool.open_image(image.id)?.verify()?, image.id);
        pool.delete_image(image.id)?;
    }
    pool.delete_volume(volume_id(3))?;
    pool.delete_snapshot(volume_id(3), snapshot_id(3))?;
    let unrecognized = all.unrecognized;
    assert_eq!(pool.list()?, Contents { unrecognized, ..Contents::default() });
    println!("nothing is left");
    Ok(())
}

fn fill(pool: &Arc<dyn Pool>) -> Done {
    let image = ImageWriter::new(pool, 1 << 40, ImageLimits::default());
    let mut writer = image?;
    let noise: Vec<u8> = (0..MIB).map(|index| (index * 7 + index / 251) as u8 | 1).collect();
    for index in 0.. {
        match writer.write(index * MIB, &noise) {
            Ok(()) => {}
            Err(PoolError::NoRoom { detail, .. }) => {
                println!("no room after {index} MiB: {detail}");
                break;
            }
            Err(error) => return Err(error.into()),
        }
    }
    drop(writer);
    println!("{}", pool.usage()?);
    Ok(())
}
