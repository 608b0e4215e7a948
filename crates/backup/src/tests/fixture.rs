//! A disk in memory that tracks its changes, and a target in a temporary directory.

use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::SystemTime;
use std::{fs, io};

use rand::rngs::StdRng;
use rand::{Rng, RngExt, SeedableRng};
use tempfile::TempDir;
use uuid::Uuid;

use crate::*;

pub(super) const MIB: usize = BLOCK_BYTES as usize;
pub(super) const DISK: &str = "disk";

/// `DROVER_SIM_SEEDS` raises the number of seeds.
pub(super) fn seeds(default: u64) -> Range<u64> {
    0..std::env::var("DROVER_SIM_SEEDS").map_or(default, |count| count.parse().unwrap())
}

impl ReadAt for Vec<u8> {
    fn read_exact_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        buffer.copy_from_slice(&self[offset as usize..][..buffer.len()]);
        Ok(())
    }
}

#[derive(Clone)]
pub(super) struct Disk {
    pub(super) data: Arc<Vec<u8>>,
    /// Since the last request.
    changed: Vec<Range<u64>>,
    seed: u64,
}

impl Disk {
    pub(super) fn empty(seed: u64, size: usize) -> Self {
        Self { data: Arc::new(vec![0; size]), changed: Vec::new(), seed }
    }

    /// A disk of incompressible data.
    pub(super) fn full(seed: u64, size: usize) -> Self {
        let mut disk = Self::empty(seed, size);
        disk.write(0..size);
        disk
    }

    pub(super) fn write(&mut self, range: Range<usize>) {
        self.seed = self.seed.wrapping_mul(31).wrapping_add(1);
        StdRng::seed_from_u64(self.seed).fill_bytes(self.change(range));
    }

    /// Writes a little into a block, which keeps its stored size small.
    pub(super) fn touch(&mut self, block: usize) {
        self.write(block * MIB + 512..block * MIB + 1024);
    }

    /// Writes, discards or resizes.
    pub(super) fn mutate(&mut self, rng: &mut StdRng) {
        let size = self.data.len();
        let start = rng.random_range(0..size);
        let mut up_to = |length: usize| start..size.min(start + rng.random_range(1..length));
        let (short, long) = (up_to(8192), up_to(3 * MIB));
        match rng.random_range(0..8) {
            0 => self.change(long).fill(0),
            1 => {
                let new_size = rng.random_range(MIB / 2..9 * MIB);
                self.changed.push(size.min(new_size) as u64..size as u64);
                Arc::make_mut(&mut self.data).resize(new_size, 0);
            }
            2 => self.write(long),
            _ => self.write(short),
        }
    }

    fn change(&mut self, range: Range<usize>) -> &mut [u8] {
        self.changed.push(range.start as u64..range.end as u64);
        &mut Arc::make_mut(&mut self.data)[range]
    }

    /// Takes a snapshot. `base` must be the backup of the previous one.
    pub(super) fn request(&mut self, base: Option<Uuid>) -> BackupRequest {
        let disk = SourceDisk {
            id: DISK.into(),
            size: self.data.len() as u64,
            reader: self.data.clone(),
            allocated: None,
            changed: Some(std::mem::take(&mut self.changed)),
        };
        BackupRequest {
            id: Uuid::new_v4(),
            base,
            domain_name: "web1".into(),
            tenant: "acme".into(),
            time: SystemTime::now(),
            description: b"\xff\0specification".to_vec(),
            disks: vec![disk],
        }
    }

    pub(super) async fn back_up(
        &mut self,
        domain: &DomainBackups,
        base: Option<Uuid>,
    ) -> BackupInfo {
        domain.create(self.request(base), &Control::default()).await.unwrap()
    }
}

pub(super) struct Fixture {
    pub(super) dir: TempDir,
    pub(super) secret: MasterSecretKey,
    pub(super) target: Target,
    pub(super) uid: Uuid,
    pub(super) domain: DomainBackups,
}

impl Fixture {
    pub(super) async fn new() -> Self {
        let (dir, secret) = (TempDir::new().unwrap(), MasterSecretKey::generate());
        let target = Target::new(&Location::Directory(dir.path().into()), secret.public()).unwrap();
        target.init().await.unwrap();
        let uid = Uuid::new_v4();
        Self { domain: target.domain(uid, &DomainKey::generate()), dir, secret, target, uid }
    }

    pub(super) fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(self.domain.path(name))
    }

    pub(super) fn files(&self, folder: &str) -> Vec<PathBuf> {
        files_in(&self.path(folder))
    }

    /// Asserts that the target holds exactly the packs that manifests name, and no tombstone.
    pub(super) async fn assert_no_garbage(&self) {
        let mut named = Vec::new();
        for id in self.domain.manifest_ids().await.unwrap() {
            let packs = self.domain.load(id).await.unwrap().packs;
            named.extend(packs.iter().map(|pack| self.path(&format!("packs/{}", pack.id))));
        }
        named.sort();
        named.dedup();
        assert_eq!(self.files("packs"), named);
        assert_eq!(self.files("tombstones"), [] as [PathBuf; 0]);
    }
}

/// All files below a folder, sorted.
pub(super) fn files_in(folder: &Path) -> Vec<PathBuf> {
    let paths = fs::read_dir(folder).into_iter().flatten().map(|entry| entry.unwrap().path());
    let mut files: Vec<_> =
        paths.flat_map(|path| if path.is_dir() { files_in(&path) } else { vec![path] }).collect();
    files.sort();
    files
}

pub(super) fn flip_byte(path: &Path, position: usize) {
    let mut data = fs::read(path).unwrap();
    data[position] ^= 0x10;
    fs::write(path, data).unwrap();
}

pub(super) async fn restore(domain: &DomainBackups, id: Uuid, disk: &str) -> Result<Vec<u8>> {
    let mut blocks = domain.restore(id, disk, &Control::default()).await?;
    let mut data = vec![0; blocks.size() as usize];
    let mut end = 0;
    while let Some(block) = blocks.next().await? {
        let start = block.offset as usize;
        assert!(start >= end, "blocks ascend");
        end = start + block.data.len();
        assert!(data[start..end] != block.data, "zero blocks are omitted");
        data[start..end].copy_from_slice(&block.data);
    }
    Ok(data)
}

pub(super) async fn assert_restores(domain: &DomainBackups, id: Uuid, expected: &[u8]) {
    assert!(restore(domain, id, DISK).await.unwrap() == expected, "backup {id} differs");
}

#[track_caller]
pub(super) fn assert_fails<T>(result: Result<T>, kind: ErrorKind, text: &str) {
    let Err(error) = result else { panic!("expected {kind:?}, but the call succeeded") };
    assert!(error.kind() == kind && error.to_string().contains(text), "{error:?}");
}
