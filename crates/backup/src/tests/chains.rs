//! Full and incremental backups without faults.

use std::fs;
use std::num::NonZeroU64;
use std::sync::Arc;
use std::time::{Duration, Instant};

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::sync::watch;
use uuid::Uuid;

use super::fixture::*;
use crate::*;

#[tokio::test]
async fn random_chains_restore_after_deletions_in_any_order() {
    for seed in seeds(6) {
        println!("seed {seed}");
        let mut rng = StdRng::seed_from_u64(seed);
        let f = Fixture::new().await;
        let mut disk = Disk::empty(seed, rng.random_range(MIB..8 * MIB));
        let (mut base, mut live) = (None, Vec::new());
        for _ in 0..12 {
            (0..rng.random_range(0..5)).for_each(|_| disk.mutate(&mut rng));
            let mut request = disk.request(base);
            request.disks[0].changed.take_if(|_| rng.random_bool(0.25));
            base = Some(f.domain.create(request, &Control::default()).await.unwrap().id);
            live.extend(base.map(|id| (id, disk.data.clone())));
            while !live.is_empty() && rng.random_bool(0.35) {
                let (id, data) = live.swap_remove(rng.random_range(0..live.len()));
                assert_restores(&f.domain, id, &data).await;
                f.domain.delete(id).await.unwrap();
                f.assert_no_garbage().await;
            }
        }
        for (id, data) in live {
            assert_restores(&f.domain, id, &data).await;
            f.domain.delete(id).await.unwrap();
        }
        assert_eq!(f.files(""), [f.path("key")]);
    }
}

#[tokio::test]
async fn an_incremental_backup_reads_and_uploads_only_changes() {
    let f = Fixture::new().await;
    let mut disk = Disk::full(1, 20 * MIB + 100);
    let full = disk.back_up(&f.domain, None).await;
    assert_eq!((full.read_bytes, full.base), (20 * BLOCK_BYTES + 100, None));
    assert_eq!((full.uploaded_bytes, f.files("packs").len()), (full.stored_bytes, 3));

    disk.write(3 * MIB - 1..3 * MIB + 1);
    let second = disk.back_up(&f.domain, Some(full.id)).await;
    assert_eq!((second.read_bytes, second.base), (2 * BLOCK_BYTES, Some(full.id)));
    assert_eq!((second.uploaded_bytes / BLOCK_BYTES, second.stored_bytes), (2, full.stored_bytes));

    disk.touch(9);
    let mut request = disk.request(Some(second.id));
    request.disks[0].changed = None;
    let third = f.domain.create(request, &Control::default()).await.unwrap();
    assert_eq!((third.read_bytes, third.uploaded_bytes / BLOCK_BYTES), (full.read_bytes, 1));
    assert_restores(&f.domain, third.id, &disk.data).await;
    assert_eq!(f.domain.list().await.unwrap().backups, [full, second, third]);
}

#[tokio::test]
async fn disks_are_matched_by_id_and_unallocated_ranges_are_not_read() {
    let f = Fixture::new().await;
    let (mut a, mut b) = (Disk::full(1, 2 * MIB), Disk::empty(2, 9 * MIB));
    b.touch(7);
    let first = a.back_up(&f.domain, None).await;

    let mut request = b.request(Some(first.id));
    request.disks[0].id = "new".into();
    request.disks[0].changed = Some(Vec::new());
    request.disks[0].allocated =
        Some(vec![7 * BLOCK_BYTES..7 * BLOCK_BYTES + 4096, 1 << 40..1 << 41]);
    request.disks.extend(a.request(None).disks);
    let second = f.domain.create(request, &Control::default()).await.unwrap();
    assert_eq!((second.read_bytes, second.disks[0].data_bytes), (BLOCK_BYTES, BLOCK_BYTES));
    assert!(restore(&f.domain, second.id, "new").await.unwrap() == *b.data);
    assert_restores(&f.domain, second.id, &a.data).await;
    assert_fails(restore(&f.domain, second.id, "other").await, ErrorKind::NotFound, "\"new\"");
}

#[tokio::test]
async fn mostly_unused_packs_are_replaced() {
    let f = Fixture::new().await;
    let mut disk = Disk::empty(1, 8 * MIB);
    let mut last: Option<BackupInfo> = None;
    // Each backup leaves one block of its pack in use.
    for round in 0..8 {
        (round..8).for_each(|block| disk.touch(block));
        let info = disk.back_up(&f.domain, last.as_ref().map(|last| last.id)).await;
        if let Some(last) = last {
            f.domain.delete(last.id).await.unwrap();
        }
        let size: u64 = f.files("packs").iter().map(|file| file.metadata().unwrap().len()).sum();
        assert!(size <= 2 * info.stored_bytes, "{size} bytes for {info:?}");
        assert_restores(&f.domain, info.id, &disk.data).await;
        last = Some(info);
    }
}

#[tokio::test]
async fn a_large_manifest_is_read_in_two_requests() {
    let f = Fixture::new().await;
    let mut disk = Disk::full(1, 100);
    let request = BackupRequest { description: vec![7; 200_000], ..disk.request(None) };
    let info = f.domain.create(request, &Control::default()).await.unwrap();
    assert!(f.domain.info(info.id).await.unwrap() == info);
    assert_restores(&f.domain, info.id, &disk.data).await;
    assert_eq!(f.domain.delete(info.id).await.unwrap(), info.stored_bytes);
}

#[tokio::test]
async fn the_target_and_the_key_file_alone_restore_every_domain() {
    let f = Fixture::new().await;
    let mut disk = Disk::full(1, 3000);
    let marker = b"plain text of the guest";
    Arc::make_mut(&mut disk.data)[..marker.len()].copy_from_slice(marker);
    let first = disk.back_up(&f.domain, None).await;
    let rekeyed =
        disk.back_up(&f.target.domain(f.uid, &DomainKey::generate()), Some(first.id)).await;
    assert_eq!(rekeyed.base, None);
    let other = disk.back_up(&f.target.domain(Uuid::new_v4(), &DomainKey::generate()), None).await;

    let secret = MasterSecretKey::parse(f.secret.to_file_text().as_bytes()).unwrap();
    let target = Target::new(&Location::Directory(f.dir.path().into()), secret.public()).unwrap();
    let catalog = target.domains(&secret).await.unwrap();
    assert_eq!((catalog.domains.len(), catalog.unreadable.len()), (3, 0));
    for info in [first, rekeyed, other] {
        let stored = catalog.domains.iter().find(|domain| domain.backups[0] == info).unwrap();
        assert_restores(&target.domain(stored.uid, &stored.key), info.id, &disk.data).await;
    }
    for file in files_in(f.dir.path()) {
        let data = fs::read(&file).unwrap();
        for plain in [marker.as_slice(), b"\"web1\"", b"\"acme\"", f.domain.key.as_bytes()] {
            assert!(!data.windows(plain.len()).any(|window| window == plain), "{file:?}");
        }
    }
}

#[tokio::test]
async fn shares_cover_each_block_once() {
    let f = Fixture::new().await;
    let mut disk = Disk::empty(1, 30 * MIB);
    (0..30).for_each(|block| disk.touch(block));
    let id = disk.back_up(&f.domain, None).await.id;
    flip_byte(&f.files("packs")[0], 0);
    let verify =
        async |index| f.domain.verify(id, Share { index, of: 3 }, &Control::default()).await;
    assert_fails(verify(3).await, ErrorKind::Damaged, "block at byte 0,");
    flip_byte(&f.files("packs")[0], 0);
    let sizes = [verify(0).await, verify(1).await, verify(2).await];
    assert_eq!(sizes.map(|size| size.unwrap() / BLOCK_BYTES), [14, 8, 8]);
}

#[tokio::test]
async fn jobs_share_a_rate_limit_and_report_progress() {
    let f = Fixture::new().await;
    let (sender, progress) = watch::channel(Progress::default());
    let rate_limit = NonZeroU64::new(10 * BLOCK_BYTES).map(RateLimit::new);
    let control = Control { rate_limit, progress: Some(sender), ..Control::default() };
    let mut disk = Disk::full(1, 3 * MIB);
    let start = Instant::now();
    let (a, b) = (disk.request(None), disk.request(None));
    tokio::try_join!(f.domain.create(a, &control), f.domain.create(b, &control)).unwrap();
    assert!(start.elapsed() >= Duration::from_millis(500));
    let total_bytes = 6 * BLOCK_BYTES;
    assert_eq!(*progress.borrow(), Progress { done_bytes: total_bytes, total_bytes });
}

#[tokio::test]
async fn a_cancelled_backup_releases_its_reader() {
    let f = Fixture::new().await;
    let (sender, mut progress) = watch::channel(Progress::default());
    let rate_limit = Some(RateLimit::new(NonZeroU64::MIN));
    let control = Control { rate_limit, progress: Some(sender), ..Control::default() };
    let mut disk = Disk::full(1, 12 * MIB);
    let cancel = async {
        progress.wait_for(|progress| progress.done_bytes > 0).await.unwrap();
        control.cancel.cancel();
    };
    let (result, ()) = tokio::join!(f.domain.create(disk.request(None), &control), cancel);
    assert_fails(result, ErrorKind::Cancelled, "cancelled");
    assert_eq!(Arc::strong_count(&disk.data), 1);
    assert_eq!(f.domain.list().await.unwrap().backups, []);
}
