//! Tests of importing into a directory pool and of copying between pools.

use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use sha2::Digest;

use super::*;
use drover_types::{ImageFormat, Sha256Sum, Sha512Sum};

use crate::pool::{self, Contents, ImageInfo, Pool};
use crate::reader::Chunk;
use crate::{PoolError, Result};

const MIB: u64 = 1 << 20;

fn pool() -> (tempfile::TempDir, Arc<dyn Pool>) {
    let dir = tempfile::tempdir().unwrap();
    let spec = format!("dir:{}", dir.path().display()).parse().unwrap();
    let pool = pool::open(&spec, "a").unwrap();
    (dir, pool)
}

/// Five megabytes and a bit, mostly zeros.
fn content() -> Vec<u8> {
    let mut content = vec![0; (5 * MIB + 300) as usize];
    content[..4].copy_from_slice(b"boot");
    content[3_000_000..3_100_000].fill(9);
    content[5 * MIB as usize + 299] = 1;
    content
}

fn id_of(content: &[u8]) -> pool::ImageId {
    let mut digester = Digester::new((content.len() as u64).next_multiple_of(512));
    digester.data(content);
    digester.finish()
}

fn checksums(bytes: &[u8]) -> Checksums {
    let sha256: [u8; 32] = sha2::Sha256::digest(bytes).into();
    let sha512: [u8; 64] = sha2::Sha512::digest(bytes).into();
    Checksums { sha256: Some(Sha256Sum::from(sha256)), sha512: Some(Sha512Sum::from(sha512)) }
}

fn options(format: ImageFormat) -> ImportOptions {
    ImportOptions { format, checksums: Checksums::default(), limits: ImageLimits::default() }
}

fn run(pool: &Arc<dyn Pool>, source: ImportSource<'_>, how: &ImportOptions) -> Result<ImageInfo> {
    let cancel = AtomicBool::new(false);
    import(pool, source, how, &mut ImportWatch { progress: &mut |_| {}, cancel: &cancel })
}

fn stream(
    pool: &Arc<dyn Pool>,
    content: &[u8],
    bytes: u64,
    how: &ImportOptions,
) -> Result<ImageInfo> {
    run(pool, ImportSource::Stream { reader: &mut &*content, bytes }, how)
}

#[test]
fn raw_files_and_streams_become_the_same_image_and_holes_stay_holes() {
    let (dir, pool) = pool();
    let content = content();
    let path = dir.path().join("disk.raw");
    let file = std::fs::File::create(&path).unwrap();
    file.set_len(content.len() as u64).unwrap();
    file.write_all_at(&content[..4], 0).unwrap();
    file.write_all_at(&content[3_000_000..3_100_000], 3_000_000).unwrap();
    file.write_all_at(&[1], content.len() as u64 - 1).unwrap();

    let checked = ImportOptions { checksums: checksums(&content), ..options(ImageFormat::Raw) };
    let image = run(&pool, ImportSource::File(&path), &checked).unwrap();
    assert_eq!((image.id, image.bytes), (id_of(&content), 5 * MIB + 512));
    assert!(image.allocated_bytes.unwrap() < MIB, "{image:?}");
    for how in [options(ImageFormat::Raw), checked] {
        assert_eq!(stream(&pool, &content, content.len() as u64, &how).unwrap().id, image.id);
    }
    let opened = pool.open_image(image.id).unwrap();
    assert_eq!(opened.verify().unwrap(), image.id);
    let mut back = std::fs::read(opened.path()).unwrap();
    back.truncate(content.len());
    assert!(back == content);
    assert_eq!(pool.list().unwrap().images.len(), 1);
}

#[test]
fn a_disk_of_zeros_is_an_image_too() {
    let (_dir, pool) = pool();
    let image = stream(&pool, &[0; 1024], 1024, &options(ImageFormat::Raw)).unwrap();
    assert_eq!(pool.open_image(image.id).unwrap().chunks(0).count(), 0);
    assert_eq!(pool.open_image(image.id).unwrap().verify().unwrap(), image.id);
}

#[test]
fn qcow2_becomes_the_image_of_its_content() {
    let (dir, pool) = pool();
    let path = dir.path().join("disk.qcow2");
    let (file, content) = qcow2::sample();
    std::fs::write(&path, &file).unwrap();
    let checked = ImportOptions { checksums: checksums(&file), ..options(ImageFormat::Qcow2) };
    let image = run(&pool, ImportSource::File(&path), &checked).unwrap();
    assert_eq!(image.id, id_of(&content));
    assert_eq!(pool.open_image(image.id).unwrap().verify().unwrap(), image.id);

    // A qcow2 file declared as raw is imported verbatim, as needed for a guest's disk.
    let as_raw = run(&pool, ImportSource::File(&path), &options(ImageFormat::Raw)).unwrap();
    assert_eq!(as_raw.id, id_of(&file));
}

/// Uses files written by each format's own tool, if it is installed.
#[test]
fn files_of_other_formats_are_known_by_their_first_bytes() {
    let dir = tempfile::tempdir().unwrap();
    let disk = dir.path().join("disk.raw");
    std::fs::write(&disk, content()).unwrap();
    let convert = |format| format!("qemu-img convert -f raw -O {format} disk.raw other");
    for (command, remedy) in [
        (convert("qcow2"), "--format qcow2"),
        (convert("qcow"), "-f qcow "),
        (convert("vmdk"), "-f vmdk "),
        (convert("vpc"), "-f vpc "),
        (convert("vhdx"), "-f vhdx "),
        (convert("vdi"), "-f vdi "),
        (convert("parallels"), "-f parallels "),
        (convert("qed"), "-f qed "),
        ("gzip -c disk.raw >other".into(), "gzip -d"),
        ("xz -0 -c disk.raw >other".into(), "xz -d"),
        ("zstd -q -c disk.raw >other".into(), "zstd -d"),
        ("bzip2 -c disk.raw >other".into(), "bzip2 -d"),
        ("lz4 -q -c disk.raw >other".into(), "lz4 -d"),
        ("tar cf other disk.raw".into(), "tar xf"),
        ("rm -f other; zip -q - disk.raw >other".into(), "unzip"),
    ] {
        let output = std::process::Command::new("sh")
            .args(["-c", &command])
            .current_dir(&dir)
            .output()
            .unwrap();
        if output.status.code() == Some(127) {
            continue;
        }
        assert!(output.status.success(), "{command}: {output:?}");
        let mut head = std::fs::read(dir.path().join("other")).unwrap();
        head.truncate(ImageFormat::HEAD_BYTES);
        let refusal = ImageFormat::Raw.check(&head).unwrap_err().to_string();
        assert!(refusal.contains(remedy), "{command}: {refusal}");
    }
}

#[test]
fn bad_input_is_refused_by_its_field_and_leaves_nothing() {
    let (dir, pool) = pool();
    let content = content();
    let length = content.len() as u64;
    let path = dir.path().join("disk");
    std::fs::write(&path, &content).unwrap();
    let raw = options(ImageFormat::Raw);
    let wrong = checksums(b"another");
    let wrong_sha256 = ImportOptions { checksums: Checksums { sha512: None, ..wrong }, ..raw };
    let wrong_sha512 = ImportOptions { checksums: Checksums { sha256: None, ..wrong }, ..raw };
    let small = |bytes_max, data_bytes_max| ImportOptions {
        limits: ImageLimits { bytes_max, data_bytes_max },
        ..raw
    };
    let file = |path: &Path, how: &ImportOptions| run(&pool, ImportSource::File(path), how);
    let cases = [
        ("truncated", stream(&pool, &content, length + 1, &raw)),
        ("exactly the announced size", stream(&pool, &content, length - 1, &raw)),
        ("image size: 0; accepted: 1 to", stream(&pool, b"", 0, &raw)),
        ("image size: 18446744073709551615", stream(&pool, b"", u64::MAX, &raw)),
        ("sha256: expected", stream(&pool, &content, length, &wrong_sha256)),
        ("sha256: expected", file(&path, &wrong_sha256)),
        ("sha512: expected", stream(&pool, &content, length, &wrong_sha512)),
        ("sha512: expected", file(&path, &wrong_sha512)),
        ("image size: 5243392", stream(&pool, &content, length, &small(MIB, MIB))),
        ("image data: more than 4096", file(&path, &small(1 << 40, 4096))),
        ("not a qcow2 image", file(&path, &options(ImageFormat::Qcow2))),
        (
            "source: a stream of qcow2",
            stream(&pool, &content, length, &options(ImageFormat::Qcow2)),
        ),
        ("a regular file", file(dir.path(), &raw)),
        ("a regular file", file(Path::new("/dev/null"), &raw)),
        ("missing: cannot stat", file(&dir.path().join("missing"), &raw)),
    ];
    for (says, result) in cases {
        let error = result.unwrap_err().to_string();
        assert!(error.contains(says), "{says}: {error}");
    }
    assert_eq!(pool.list().unwrap(), Contents::default());
}

#[test]
fn progress_grows_to_its_total_and_a_cancelled_import_leaves_nothing() {
    let (dir, pool) = pool();
    let content = content();
    let path = dir.path().join("disk");
    std::fs::write(&path, &content).unwrap();
    let how = ImportOptions { checksums: checksums(&content), ..options(ImageFormat::Raw) };
    let cancel = AtomicBool::new(false);
    let mut seen: Vec<ImportProgress> = Vec::new();
    let mut progress = |at| seen.push(at);
    let mut watch = ImportWatch { progress: &mut progress, cancel: &cancel };
    let image = import(&pool, ImportSource::File(&path), &how, &mut watch).unwrap();
    assert!(seen.iter().all(|at| at.total == content.len() as u64 && at.done <= at.total));
    let writing: Vec<u64> =
        seen.iter().filter(|at| at.stage == ImportStage::Writing).map(|at| at.done).collect();
    assert!(writing.is_sorted() && writing.last() == Some(&(content.len() as u64)));
    assert_eq!(seen[0].stage, ImportStage::Verifying);
    pool.delete_image(image.id).unwrap();

    let mut calls = 0;
    let mut progress = |_| {
        calls += 1;
        cancel.store(calls == 8, Ordering::Relaxed);
    };
    let mut watch = ImportWatch { progress: &mut progress, cancel: &cancel };
    let result = import(&pool, ImportSource::File(&path), &how, &mut watch);
    assert!(matches!(result, Err(PoolError::Cancelled)), "{result:?}");
    assert_eq!(pool.list().unwrap(), Contents::default());
}

/// A modification of chunks in transit.
type Change<'a> = &'a dyn Fn(&mut Vec<Chunk>);

/// Copies an image as two agents do, and detects corruption in transit.
#[test]
fn a_chunked_image_copy_is_intact_or_rejected() {
    let ((_a, here), (_b, there)) = (pool(), pool());
    let content = content();
    let image = stream(&here, &content, content.len() as u64, &options(ImageFormat::Raw)).unwrap();
    let opened = here.open_image(image.id).unwrap();
    let chunks: Vec<Chunk> = opened.chunks(0).map(|chunk| chunk.unwrap()).collect();
    let offsets: Vec<u64> = chunks.iter().map(|chunk| chunk.offset / MIB).collect();
    assert_eq!(offsets, [0, 2, 5], "chunks of zeros stay at home");
    assert_eq!(opened.chunks(2 * MIB + 1).next().unwrap().unwrap(), chunks[1]);

    let send = |chunks: &[Chunk]| {
        let mut writer = ImageWriter::new(&there, opened.bytes(), ImageLimits::default())?;
        chunks.iter().try_for_each(|chunk| writer.write(chunk.offset, &chunk.bytes))?;
        writer.finish(Some(image.id))
    };
    let changes: [Change<'_>; 4] = [
        &|chunks| drop(chunks.pop()),
        &|chunks| chunks[1].bytes[MIB as usize - 1] ^= 1,
        &|chunks| chunks[1].offset += 512,
        &|chunks| chunks[0].bytes.truncate(MIB as usize / 2),
    ];
    // The last change is harmless: it removes only zeros, which need not be sent.
    for (change, is_harmless) in changes.iter().zip([false, false, false, true]) {
        let mut changed = chunks.clone();
        change(&mut changed);
        match send(&changed) {
            Ok(arrived) => assert!(is_harmless && arrived.id == image.id),
            Err(PoolError::Digest { field: "image", .. }) => assert!(!is_harmless),
            Err(error) => panic!("{error}"),
        }
    }
    let changes: [Change<'_>; 2] = [&|chunks| chunks.swap(0, 1), &|chunks| chunks[2].offset += MIB];
    for change in changes {
        let mut changed = chunks.clone();
        change(&mut changed);
        let error = send(&changed).unwrap_err().to_string();
        assert!(error.contains("offset") && error.contains("accepted: content"), "{error}");
    }
    there.delete_image(image.id).unwrap();
    assert_eq!(there.list().unwrap(), Contents::default());
    assert_eq!(send(&chunks).unwrap().id, image.id);
    assert_eq!(there.open_image(image.id).unwrap().verify().unwrap(), image.id);
}

/// On-disk corruption is detected when the image is read.
#[test]
fn a_corrupt_image_has_a_different_digest() {
    let (dir, pool) = pool();
    let image = stream(&pool, &[5; 4096], 4096, &options(ImageFormat::Raw)).unwrap();
    let path = dir.path().join("images").join(image.id.to_string());
    std::fs::remove_file(&path).unwrap();
    std::fs::write(&path, [6; 4096]).unwrap();
    assert_ne!(pool.open_image(image.id).unwrap().verify().unwrap(), image.id);
}
