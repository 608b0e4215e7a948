//! Jobs with a real directory pool and a directory target.

use std::os::unix::fs::FileExt;
use std::path::PathBuf;

use drover_backup::{DomainKey, Location, MasterSecretKey, Target};
use drover_proto::agent::v1::{
    BackupLocation, CreateBackupJob, FencedVolume, JobDisk, ObservedVolume, WantedVolume,
};
use drover_proto::v1::{BackupTarget, S3Location, VolumeState};
use drover_storage::Pool;
use drover_types::MIB;

use super::*;
use crate::domain::quiesce::Quiescer;
use crate::state::records::AgentDirs;
use crate::storage::DesiredStorage;

const DISK_BYTES: u64 = 16 * MIB;
/// The pool rounds this up to [`DISK_BYTES`], and the tests write to the last block.
const REQUESTED_BYTES: u64 = 14 * MIB;
const LONG: Duration = Duration::from_secs(60);
/// The numbers in the uids of the domain and of its volume.
const DOMAIN: u8 = 0xd0;
const VOLUME: u8 = 0xa0;

fn uid(n: u8) -> String {
    format!("4d8e0f0e-6c6f-4d3b-8f1e-0000000000{n:02x}")
}

/// A node with one volume, and a target for its backups.
struct Node {
    dir: tempfile::TempDir,
    storage: StorageHandle,
    pool: Arc<dyn Pool>,
    jobs: Jobs,
    location: BackupLocation,
}

impl Node {
    async fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let [pool, target, state] = ["pool", "target", "state"].map(|name| dir.path().join(name));
        [&pool, &target].into_iter().for_each(|path| std::fs::create_dir(path).unwrap());
        let master = MasterSecretKey::generate().public();
        Target::new(&Location::Directory(target.clone()), master).unwrap().init().await.unwrap();
        let location = BackupLocation {
            target: Some(BackupTarget {
                directory: target.display().to_string(),
                master_public_key: master.to_string(),
                ..BackupTarget::default()
            }),
            domain_uid: uid(DOMAIN),
            key: DomainKey::generate().as_bytes().to_vec().into(),
            ..BackupLocation::default()
        };
        let flags = [format!("main=dir:{}", pool.display()).parse().unwrap()];
        let quiescer = Quiescer::new(AgentDirs { state: state.clone(), run: state.clone() });
        let changed = watch::Sender::new(0);
        let started = crate::storage::start(&flags, "a", &state, quiescer, changed.clone());
        let (storage, _) = started.await.unwrap();
        let pool = storage.opened_pool("main", None).await.unwrap();
        pool.create_volume(uid(VOLUME).parse().unwrap(), REQUESTED_BYTES).unwrap();
        Self { dir, jobs: Jobs::new(storage.clone(), changed), storage, pool, location }
    }

    fn path(&self, volume: u8) -> PathBuf {
        self.pool.activate(uid(volume).parse().unwrap()).unwrap()
    }

    /// Fills these MiB of the volume with data that does not compress, takes snapshot `n`, and
    /// returns the volume's content.
    fn snapshot(&self, n: u8, blocks: &[u64]) -> Vec<u8> {
        let file = std::fs::File::options().write(true).open(self.path(VOLUME)).unwrap();
        for block in blocks {
            let mut state = u64::from(n) << 32 | block;
            let words = (0..MIB / 4).flat_map(|_| {
                state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
                ((state >> 32) as u32).to_le_bytes()
            });
            file.write_all_at(&words.collect::<Vec<u8>>(), block * MIB).unwrap();
        }
        self.pool.create_snapshot(uid(VOLUME).parse().unwrap(), uid(n).parse().unwrap()).unwrap();
        std::fs::read(self.path(VOLUME)).unwrap()
    }

    fn backup(&self, n: u8) -> BackupLocation {
        BackupLocation { backup: uid(n), ..self.location.clone() }
    }

    /// Makes backup `n` from snapshot `n`.
    fn create(&self, n: u8, base: Option<u8>) -> Work {
        let base = base.map(uid).unwrap_or_default();
        let disk = JobDisk {
            id: "root".into(),
            pool: "main".into(),
            volume_uid: uid(VOLUME),
            snapshot_uid: uid(n),
            size_bytes: REQUESTED_BYTES,
            base_snapshot_uid: base.clone(),
        };
        let (location, disks) = (Some(self.backup(n)), vec![disk]);
        Work::CreateBackup(CreateBackupJob { location, base, disks, ..CreateBackupJob::default() })
    }

    /// Replaces all jobs by this one, and waits for its end.
    async fn run(&mut self, work: impl Into<Option<Work>>) -> ObservedJob {
        let job =
            Job { id: uuid::Uuid::new_v4().to_string(), work: work.into(), bytes_per_second: 0 };
        let mut changed = self.jobs.changed.subscribe();
        self.jobs.desire(vec![job.clone()]);
        loop {
            let [observed] = <[_; 1]>::try_from(self.jobs.report()).unwrap();
            if observed.state() != JobState::Running {
                self.jobs.desire(vec![job]);
                assert_eq!(self.jobs.report(), std::slice::from_ref(&observed), "it runs once");
                return observed;
            }
            timeout(LONG, changed.changed()).await.unwrap().unwrap();
        }
    }

    async fn succeed(&mut self, work: Work) -> ObservedJob {
        let observed = self.run(work).await;
        assert_eq!((observed.state(), observed.error.as_str()), (JobState::Succeeded, ""));
        observed
    }

    /// Asks for a volume with the content of backup `n`, and waits until it is ready or has failed.
    async fn restore(&self, n: u8, volume: u8) -> ObservedVolume {
        let wanted = WantedVolume {
            uid: uid(volume),
            pool: "main".into(),
            size_bytes: 2 * DISK_BYTES,
            create: true,
            backup: Some(self.backup(n)),
            backup_disk: "root".into(),
            ..WantedVolume::default()
        };
        let desired = DesiredStorage { volumes: vec![wanted], ..DesiredStorage::default() };
        self.storage.desire(desired).await.unwrap();
        let ended = || {
            let view = self.storage.view();
            let found = view.volumes.iter().find(|observed| observed.uid == uid(volume));
            found.filter(|observed| observed.state() != VolumeState::Creating).cloned()
        };
        until(|| ended().is_some()).await;
        ended().unwrap()
    }

    /// The stored objects that hold blocks.
    fn packs(&self) -> Vec<PathBuf> {
        let entries = |dir: PathBuf| {
            std::fs::read_dir(dir).into_iter().flatten().map(|entry| entry.unwrap().path())
        };
        let keys = entries(self.dir.path().join("target/domains").join(uid(DOMAIN)));
        keys.flat_map(|key| entries(key.join("packs"))).collect()
    }
}

async fn until(mut condition: impl FnMut() -> bool) {
    let deadline = Instant::now() + LONG;
    while !condition() {
        assert!(Instant::now() < deadline, "timed out");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_incremental_backup_restores_after_its_base_is_deleted() {
    let mut node = Node::new().await;
    node.snapshot(1, &[0, 3, 15]);
    let full = node.succeed(node.create(1, None)).await;
    assert_eq!((full.read_bytes, full.done_bytes, full.total_bytes), (3 * MIB, 3 * MIB, 3 * MIB));
    let mut content = node.snapshot(2, &[7]);
    let second = node.succeed(node.create(2, Some(1))).await;
    assert!((MIB..2 * MIB).contains(&second.uploaded_bytes), "{second:?}");

    // As after a restart of the agent.
    let packs = node.packs();
    assert_eq!(node.succeed(node.create(2, Some(1))).await.uploaded_bytes, second.uploaded_bytes);
    assert_eq!(node.packs(), packs);

    for _ in 0..2 {
        node.succeed(Work::DeleteBackup(node.backup(1))).await;
    }
    assert_eq!(node.succeed(Work::VerifyBackup(node.backup(2))).await.done_bytes, 4 * MIB);
    assert_eq!(node.restore(2, 0xa1).await.state(), VolumeState::Ready);
    content.resize(2 * DISK_BYTES as usize, 0);
    assert!(std::fs::read(node.path(0xa1)).unwrap() == content);

    node.succeed(Work::DeleteBackup(node.backup(2))).await;
    assert_eq!(node.packs(), [] as [PathBuf; 0]);
}

#[tokio::test(flavor = "multi_thread")]
async fn damage_is_told_apart_from_a_missing_target() {
    let mut node = Node::new().await;
    node.snapshot(1, &[0, 1]);
    node.succeed(node.create(1, None)).await;
    let pack = std::fs::File::options().write(true).open(&node.packs()[0]).unwrap();
    pack.write_all_at(b"damage", MIB + 4096).unwrap();
    assert_eq!(node.run(Work::VerifyBackup(node.backup(1))).await.state(), JobState::Damaged);
    assert_eq!(node.run(Work::VerifyBackup(node.backup(2))).await.state(), JobState::Damaged);
    let volume = node.restore(1, 0xa1).await;
    assert_eq!(volume.state(), VolumeState::Failed);
    assert!(volume.state_reason.contains("disk root"), "{volume:?}");
    let contents = node.pool.list().unwrap();
    assert_eq!((contents.volumes.len(), contents.leftovers.len()), (1, 0));

    // An empty mount point.
    std::fs::remove_dir_all(node.dir.path().join("target")).unwrap();
    std::fs::create_dir(node.dir.path().join("target")).unwrap();
    for work in [Work::VerifyBackup(node.backup(1)), Work::DeleteBackup(node.backup(1))] {
        assert_eq!(node.run(work).await.state(), JobState::Failed);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backup_that_is_no_longer_listed_stops_and_leaves_nothing() {
    let mut node = Node::new().await;
    node.snapshot(1, &Vec::from_iter(0..DISK_BYTES / MIB));
    let slow = Job { id: "slow".into(), work: Some(node.create(1, None)), bytes_per_second: 1 };
    node.jobs.desire(vec![slow]);
    until(|| node.jobs.report()[0].total_bytes == DISK_BYTES).await;
    assert_eq!(node.jobs.report()[0].state(), JobState::Running);
    node.succeed(Work::DeleteBackup(node.backup(1))).await;
    assert_eq!(node.packs(), [] as [PathBuf; 0]);
    // The snapshot is no longer open.
    node.pool.delete_snapshot(uid(VOLUME).parse().unwrap(), uid(1).parse().unwrap()).unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn impossible_jobs_fail_with_their_reason() {
    let mut node = Node::new().await;
    let fence = |pool: &str, shared_uid: &str| {
        let (pool, shared_uid) = (pool.into(), shared_uid.into());
        let volumes = vec![FencedVolume { uid: uid(VOLUME), pool, shared_uid }];
        Some(Work::Fence(FenceJob { nodes: vec!["b".into()], volumes }))
    };
    for (work, words) in [
        (None, "upgrade the node"),
        (Some(node.create(1, None)), "snapshot"),
        (fence("ceph", "c"), "is not on this node"),
        (fence("main", "c"), "is not the shared pool c"),
        (fence("main", ""), "does not support fencing"),
    ] {
        let observed = node.run(work).await;
        assert_eq!(observed.state(), JobState::Failed);
        assert!(observed.error.contains(words), "{observed:?}");
    }
}

#[test]
fn debug_output_has_no_secrets() {
    let s3 = S3Location { secret_access_key: "secret".into(), ..S3Location::default() };
    let target = Some(BackupTarget { s3: Some(s3), ..BackupTarget::default() });
    let location = BackupLocation { target, backup: uid(1), ..BackupLocation::default() };
    assert_eq!(format!("{:?}", BackupAddress::from(location)), format!("backup {}", uid(1)));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_deletion_names_the_damaged_backup_and_respects_the_writer() {
    let mut node = Node::new().await;
    for n in [1, 2] {
        node.snapshot(n, &[n.into()]);
        node.succeed(node.create(n, None)).await;
    }
    let manifest = node.packs()[0].parent().unwrap().with_file_name("manifests").join(uid(1));
    std::fs::write(manifest, "").unwrap();
    let stopped = node.run(Work::DeleteBackup(node.backup(2))).await;
    assert_eq!((stopped.state(), stopped.damaged_backup), (JobState::Failed, uid(1)));

    std::fs::write(node.dir.path().join("target/writer.json"), r#"{"writer":"new"}"#).unwrap();
    let by = |writer: &str| BackupLocation { writer: writer.into(), ..node.backup(1) };
    let [old, new] = ["old", "new"].map(by);
    let reader = BackupLocation { read_only: true, ..new.clone() };
    for refused in [old, reader] {
        assert!(node.run(Work::DeleteBackup(refused)).await.error.contains("take-over"));
    }
    node.succeed(Work::DeleteBackup(new)).await;
    node.succeed(Work::DeleteBackup(node.backup(2))).await;
    assert_eq!(node.packs(), [] as [PathBuf; 0]);
}
