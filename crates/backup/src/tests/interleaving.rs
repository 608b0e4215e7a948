//! Backups and deletions that crash, or are overtaken by others, at each of their requests.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use futures::future::{BoxFuture, FutureExt, join_all, ready};
use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use uuid::Uuid;

use super::fixture::*;
use crate::store::{Folder, Store};
use crate::*;

/// Runs before a request, with the request's number and description. An error replaces the request.
type Hook = Box<dyn Fn(usize, String) -> BoxFuture<'static, Result<()>> + Send + Sync>;

struct HookedStore {
    inner: Arc<dyn Store>,
    requests: AtomicUsize,
    hook: Hook,
}

impl HookedStore {
    async fn before(&self, verb: &str, name: &str) -> Result<()> {
        (self.hook)(self.requests.fetch_add(1, Ordering::Relaxed), format!("{verb} {name}")).await
    }
}

impl std::fmt::Debug for HookedStore {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.inner.fmt(f)
    }
}

#[async_trait]
impl Store for HookedStore {
    async fn put(&self, name: &str, parts: Vec<Bytes>) -> Result<()> {
        self.before("put", name).await?;
        self.inner.put(name, parts).await
    }

    async fn get(&self, name: &str, range: Range<u64>) -> Result<Vec<u8>> {
        self.before("get", name).await?;
        self.inner.get(name, range).await
    }

    async fn list(&self, folder: &str) -> Result<Folder> {
        self.before("list", folder).await?;
        self.inner.list(folder).await
    }

    async fn delete(&self, name: &str) -> Result<()> {
        self.before("delete", name).await?;
        self.inner.delete(name).await
    }
}

fn hooked<F: Future<Output = Result<()>> + Send + 'static>(
    f: &Fixture,
    hook: impl Fn(usize, String) -> F + Send + Sync + 'static,
) -> DomainBackups {
    let hook: Hook = Box::new(move |step, request| hook(step, request).boxed());
    let mut domain = f.domain.clone();
    let store = HookedStore { inner: domain.target.store, requests: 0.into(), hook };
    domain.target.store = Arc::new(store);
    domain
}

fn fail_if(condition: bool, kind: ErrorKind) -> impl Future<Output = Result<()>> {
    ready(if condition { Err(Error::new(kind, "injected fault")) } else { Ok(()) })
}

/// Runs `other` before request number `step`. The receiver is empty if there were fewer requests.
fn overtaken<T: Send + 'static>(
    f: &Fixture,
    step: usize,
    other: impl Future<Output = T> + Send + 'static,
) -> (DomainBackups, Arc<Mutex<Option<T>>>) {
    let outcome = Arc::new(Mutex::new(None));
    let pending = Mutex::new(Some((other, outcome.clone())));
    let domain = hooked(f, move |number, _| {
        let due = pending.lock().take_if(|_| number == step);
        async move {
            if let Some((other, outcome)) = due {
                let value = other.await;
                *outcome.lock() = Some(value);
            }
            Ok(())
        }
    });
    (domain, outcome)
}

/// Two backups. The older one names a pack of its own, one that it shares with the newer one, and
/// one that only it still needs from a deleted backup.
async fn history() -> (Fixture, Disk, [Uuid; 2]) {
    let f = Fixture::new().await;
    let mut disk = Disk::empty(1, 3 * MIB);
    let mut ids = Vec::new();
    for blocks in [&[0][..], &[1], &[2], &[0, 2]] {
        blocks.iter().for_each(|&block| disk.touch(block));
        ids.push(disk.back_up(&f.domain, ids.last().copied()).await.id);
    }
    for id in ids.drain(..2) {
        f.domain.delete(id).await.unwrap();
    }
    (f, disk, ids.try_into().unwrap())
}

#[tokio::test]
async fn a_deletion_resumes_after_a_crash_at_each_step_and_late_requests_are_harmless() {
    for step in 0.. {
        let (f, mut disk, [old, new]) = history().await;
        let delayed = Arc::new(Mutex::new(Vec::new()));
        let queue = delayed.clone();
        let crashing = hooked(&f, move |number, request| {
            queue.lock().extend(request.strip_prefix("delete ").map(str::to_owned));
            fail_if(number >= step, ErrorKind::Unreachable)
        });
        let result = crashing.delete(old).await;
        assert_restores(&f.domain, new, &disk.data).await;
        if f.domain.info(old).await.is_ok() {
            f.domain.verify(old, Share::ALL, &Control::default()).await.unwrap();
        }

        disk.touch(0);
        let next = disk.back_up(&f.domain, Some(new)).await.id;
        f.domain.delete(new).await.unwrap();
        f.domain.delete(old).await.unwrap();
        f.assert_no_garbage().await;
        let delayed = delayed.lock().clone();
        for name in delayed {
            f.target.store.delete(&name).await.unwrap();
        }
        assert_restores(&f.domain, next, &disk.data).await;
        if result.is_ok() {
            return assert!(step > 10);
        }
    }
}

#[tokio::test]
async fn a_deletion_fails_safely_if_any_single_request_fails() {
    for step in 0.. {
        let (f, disk, [old, new]) = history().await;
        let failing = hooked(&f, move |number, _| fail_if(number == step, ErrorKind::Unreachable));
        let result = failing.delete(old).await;
        assert_restores(&f.domain, new, &disk.data).await;
        if result.is_ok() {
            f.assert_no_garbage().await;
            return assert!(step > 10);
        }
    }
}

#[tokio::test]
async fn a_deletion_keeps_packs_that_pass_to_a_new_backup_at_any_step() {
    for step in 0.. {
        let (f, mut disk, [old, new]) = history().await;
        disk.touch(0);
        let (domain, data) = (f.domain.clone(), disk.data.clone());
        let (slow, outcome) = overtaken(&f, step, async move {
            let next = disk.back_up(&domain, Some(new)).await.id;
            domain.delete(new).await.unwrap();
            next
        });
        slow.delete(old).await.unwrap();
        let Some(next) = outcome.lock().take() else { return assert!(step > 10) };
        assert_restores(&f.domain, next, &data).await;
        f.assert_no_garbage().await;
    }
}

#[tokio::test]
async fn a_backup_survives_the_deletion_of_another_at_any_step() {
    for step in 0.. {
        let (f, mut disk, [old, new]) = history().await;
        disk.touch(0);
        let domain = f.domain.clone();
        let (slow, outcome) = overtaken(&f, step, async move { domain.delete(old).await.unwrap() });
        let next = disk.back_up(&slow, Some(new)).await;
        assert_eq!(next.read_bytes, BLOCK_BYTES);
        assert_restores(&f.domain, next.id, &disk.data).await;
        if outcome.lock().is_none() {
            return assert!(step > 5);
        }
    }
}

#[tokio::test]
async fn a_backup_that_crashes_at_any_step_can_be_repeated_or_deleted() {
    for step in 0.. {
        let (f, mut disk, [_, base]) = history().await;
        let (before, control) = (f.files(""), Control::default());
        disk.touch(0);
        let request = disk.request(Some(base));
        let crashing =
            || hooked(&f, move |number, _| fail_if(number >= step, ErrorKind::Unreachable));
        if crashing().create(request.clone(), &control).await.is_ok() {
            return assert!(step > 5);
        }
        f.domain.delete(request.id).await.unwrap();
        assert_eq!(f.files(""), before);

        crashing().create(request.clone(), &control).await.unwrap_err();
        let info = f.domain.create(request.clone(), &control).await.unwrap();
        assert_restores(&f.domain, info.id, &disk.data).await;
        let read_only =
            hooked(&f, |_, request| fail_if(request.starts_with("put"), ErrorKind::Full));
        assert_eq!(read_only.create(request, &control).await.unwrap(), info);
        read_only.delete(info.id).await.unwrap();
        assert_eq!(f.files(""), before);
    }
}

#[tokio::test]
async fn a_target_that_loses_uploads_gets_no_manifest() {
    let f = Fixture::new().await;
    let packs = f.path("packs");
    let losing = hooked(&f, move |_, _| {
        files_in(&packs).iter().for_each(|file| std::fs::remove_file(file).unwrap());
        ready(Ok(()))
    });
    let created = losing.create(Disk::full(1, 100).request(None), &Control::default()).await;
    assert_fails(created, ErrorKind::Rejected, "keep disappearing");
    assert_eq!(f.files("manifests").len(), 0);
}

#[tokio::test]
async fn a_backup_that_is_deleted_during_verification_is_not_damaged() {
    let (f, _, [old, _]) = history().await;
    let domain = f.domain.clone();
    let (slow, _) = overtaken(&f, 1, async move { domain.delete(old).await.unwrap() });
    let verified = slow.verify(old, Share::ALL, &Control::default()).await;
    assert_fails(verified, ErrorKind::NotFound, "does not exist");
}

#[tokio::test]
async fn backups_and_crashing_deletions_run_side_by_side() {
    for seed in seeds(5) {
        println!("seed {seed}");
        let f = Fixture::new().await;
        let mut rng = StdRng::seed_from_u64(seed);
        let mut disk = Disk::empty(seed, 4 * MIB);
        let mut base = disk.back_up(&f.domain, None).await.id;
        let (mut live, mut deletions) = (vec![(base, disk.data.clone())], Vec::new());
        for _ in 0..12 {
            disk.touch(rng.random_range(0..4));
            base = disk.back_up(&f.domain, Some(base)).await.id;
            for (id, _) in live.extract_if(.., |_| rng.random_bool(0.5)).collect::<Vec<_>>() {
                let faults: Vec<_> =
                    (0..100).map(|_| (rng.random_range(0..8), rng.random_bool(0.04))).collect();
                let unreliable = hooked(&f, move |number, _| {
                    let (delay, fails) = faults.get(number).copied().unwrap_or_default();
                    tokio::time::sleep(Duration::from_millis(delay))
                        .then(move |()| fail_if(fails, ErrorKind::Unreachable))
                });
                deletions.push(tokio::spawn(async move {
                    while let Err(error) = unreliable.delete(id).await {
                        assert!(error.to_string().contains("injected"), "{error}");
                    }
                }));
            }
            live.push((base, disk.data.clone()));
        }
        join_all(deletions).await.into_iter().for_each(|deletion| deletion.unwrap());
        for (id, data) in live {
            assert_restores(&f.domain, id, &data).await;
        }
        f.assert_no_garbage().await;
    }
}
