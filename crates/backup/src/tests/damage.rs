//! Damaged and missing objects, wrong keys, and an unmounted directory.

use std::fs;
use std::sync::Arc;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::fixture::*;
use crate::*;

#[tokio::test]
async fn any_damage_to_a_pack_or_manifest_is_detected() {
    let f = Fixture::new().await;
    let mut disk = Disk::empty(1, 3 * MIB);
    (0..3).for_each(|block| disk.touch(block));
    let id = disk.back_up(&f.domain, None).await.id;
    let files = [f.files("packs"), f.files("manifests")].concat();
    for seed in seeds(200) {
        let mut rng = StdRng::seed_from_u64(seed);
        let file = &files[rng.random_range(0..files.len())];
        let original = fs::read(file).unwrap();
        let end = if rng.random_bool(0.3) { 64 } else { original.len() };
        let position = rng.random_range(0..end);
        if rng.random_bool(0.7) {
            flip_byte(file, position);
        } else {
            fs::write(file, &original[..position]).unwrap();
        }
        println!("seed {seed}");
        let name = file.file_name().unwrap().to_str().unwrap();
        let verified = f.domain.verify(id, Share::ALL, &Control::default()).await;
        assert_fails(verified, ErrorKind::Damaged, name);
        assert_fails(restore(&f.domain, id, DISK).await, ErrorKind::Damaged, name);
        fs::write(file, original).unwrap();
    }
    assert_restores(&f.domain, id, &disk.data).await;
}

#[tokio::test]
async fn an_object_does_not_open_under_another_name() {
    for folder in ["packs", "manifests"] {
        let f = Fixture::new().await;
        let mut disk = Disk::full(1, 5000);
        let ids = [disk.back_up(&f.domain, None).await.id, disk.back_up(&f.domain, None).await.id];
        let files = f.files(folder);
        fs::copy(&files[0], &files[1]).unwrap();
        let replaced = ids[0].max(ids[1]);
        assert_fails(restore(&f.domain, replaced, DISK).await, ErrorKind::Damaged, "is damaged");
    }
}

#[tokio::test]
async fn a_restore_cannot_continue_past_a_damaged_block() {
    let f = Fixture::new().await;
    let mut disk = Disk::empty(1, 12 * MIB);
    (0..12).for_each(|block| disk.touch(block));
    let id = disk.back_up(&f.domain, None).await.id;
    flip_byte(&f.files("packs")[0], 0);
    let mut blocks = f.domain.restore(id, DISK, &Control::default()).await.unwrap();
    for _ in 0..2 {
        assert_fails(blocks.next().await, ErrorKind::Damaged, "disk disk: the block at byte 0,");
    }
}

#[tokio::test]
async fn the_next_backup_replaces_missing_packs_and_the_wrapped_key() {
    let f = Fixture::new().await;
    let mut disk = Disk::full(1, 16 * MIB);
    let first = disk.back_up(&f.domain, None).await.id;
    fs::remove_file(&f.files("packs")[0]).unwrap();
    fs::remove_file(f.path("key")).unwrap();
    assert_fails(restore(&f.domain, first, DISK).await, ErrorKind::Damaged, "is missing");
    let no_blocks = Share { index: 5, of: 10 };
    let verified = f.domain.verify(first, no_blocks, &Control::default()).await;
    assert_fails(verified, ErrorKind::Damaged, "is missing");
    assert_eq!(f.target.domains(&f.secret).await.unwrap().unreadable.len(), 1);

    let second = disk.back_up(&f.domain, Some(first)).await;
    assert_eq!(second.read_bytes, 8 * BLOCK_BYTES);
    assert_restores(&f.domain, second.id, &disk.data).await;
    assert_eq!(f.target.domains(&f.secret).await.unwrap().domains[0].backups.len(), 2);
}

#[tokio::test]
async fn a_damaged_manifest_is_no_base_and_blocks_deletions_until_it_is_deleted() {
    let f = Fixture::new().await;
    let mut disk = Disk::full(1, 5000);
    let first = disk.back_up(&f.domain, None).await.id;
    let second = disk.back_up(&f.domain, Some(first)).await.id;
    fs::write(f.path(&format!("manifests/{second}")), "").unwrap();
    let third = disk.back_up(&f.domain, Some(second)).await;
    assert_eq!((third.base, third.read_bytes), (None, 5000));
    let listing = f.domain.list().await.unwrap();
    assert_eq!((listing.backups.len(), listing.unreadable.len()), (2, 1));

    assert_fails(f.domain.delete(first).await, ErrorKind::Damaged, &second.to_string());
    assert_eq!(f.domain.delete(first).await.unwrap_err().damaged_backup(), Some(second));
    assert_eq!(f.files("packs").len(), 2);
    f.domain.delete(second).await.unwrap();
    f.domain.delete(first).await.unwrap();
    f.assert_no_garbage().await;
    assert_restores(&f.domain, third.id, &disk.data).await;
}

#[tokio::test]
async fn deletion_removes_files_that_a_crash_left_incomplete() {
    let f = Fixture::new().await;
    let id = Disk::full(1, 100).back_up(&f.domain, None).await.id;
    fs::rename(&f.files("manifests")[0], f.path(&format!("manifests/{id}.01.tmp"))).unwrap();
    fs::write(f.path(&format!("packs/{id}.02.03.tmp")), "half").unwrap();
    assert_fails(f.domain.info(id).await, ErrorKind::NotFound, "does not exist");
    f.domain.delete(id).await.unwrap();
    assert_eq!(f.files(""), [f.path("key")]);
}

#[tokio::test]
async fn wrong_keys_are_named_as_such() {
    let f = Fixture::new().await;
    let mut disk = Disk::full(1, 100);
    let id = disk.back_up(&f.domain, None).await.id;
    let other_key = f.target.domain(f.uid, &DomainKey::generate());
    assert_fails(restore(&other_key, id, DISK).await, ErrorKind::WrongKey, "another domain key");

    let (secret, owner) = (MasterSecretKey::generate(), f.secret.public().to_string());
    assert_fails(f.target.domains(&secret).await, ErrorKind::WrongKey, &owner);
    let other = Target::new(&Location::Directory(f.dir.path().into()), secret.public()).unwrap();
    assert_fails(other.init().await, ErrorKind::WrongKey, &owner);
    let domain = other.domain(f.uid, &f.domain.key);
    let created = domain.create(disk.request(None), &Control::default()).await;
    assert_fails(created, ErrorKind::WrongKey, &owner);
    f.target.init().await.unwrap();
}

#[tokio::test]
async fn an_empty_mount_point_is_refused_and_stays_empty() {
    let f = Fixture::new().await;
    let mut disk = Disk::full(1, 100);
    let id = disk.back_up(&f.domain, None).await.id;
    fs::remove_dir_all(f.dir.path()).unwrap();
    assert_fails(f.target.init().await, ErrorKind::NotInitialized, "mount");
    fs::create_dir(f.dir.path()).unwrap();
    let control = Control::default();
    for result in [
        f.target.check().await,
        f.domain.create(disk.request(None), &control).await.map(drop),
        f.domain.verify(id, Share::ALL, &control).await.map(drop),
        f.domain.delete(id).await.map(drop),
        f.domain.list().await.map(drop),
    ] {
        assert_fails(result, ErrorKind::NotInitialized, "mount");
    }
    assert_eq!(fs::read_dir(f.dir.path()).unwrap().count(), 0);
}

#[tokio::test]
async fn a_failing_disk_fails_the_backup() {
    let f = Fixture::new().await;
    let mut request = Disk::full(1, 2 * MIB).request(None);
    let short = tempfile::tempfile().unwrap();
    short.set_len(BLOCK_BYTES).unwrap();
    request.disks[0].reader = Arc::new(short);
    let created = f.domain.create(request, &Control::default()).await;
    assert_fails(created, ErrorKind::Source, "disk disk at byte 1048576");
    assert_eq!(f.files("manifests").len(), 0);
}

#[tokio::test]
async fn verification_repairs_the_wrapped_key_or_reports_it() {
    let (f, control) = (Fixture::new().await, Control::default());
    let id = Disk::full(1, 100).back_up(&f.domain, None).await.id;
    let reader = f.target.clone().with_access(Access::ReadOnly).domain(f.uid, &f.domain.key);
    reader.verify(id, Share::ALL, &control).await.unwrap();
    fs::remove_file(f.path("key")).unwrap();
    assert_fails(reader.verify(id, Share::ALL, &control).await, ErrorKind::Rejected, "/key is");
    for _ in ["missing", "damaged"] {
        assert!(f.target.domains(&f.secret).await.unwrap().domains.is_empty());
        f.domain.verify(id, Share::ALL, &control).await.unwrap();
        assert_eq!(f.target.domains(&f.secret).await.unwrap().domains.len(), 1);
        flip_byte(&f.path("key"), 40);
    }
}
