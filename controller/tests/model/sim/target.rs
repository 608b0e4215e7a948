//! The backup target that all clusters of a run share, and the nodes' jobs in it.
//!
//! It is a real directory in the real format, because controllers also work in it. Each disk in it
//! consists of its mark.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use std::{fs, io};

use base64::prelude::{BASE64_STANDARD, Engine};
use drover_backup::{
    Access, BackupRequest, Control, DomainBackups, DomainKey, ErrorKind, Location, MasterSecretKey,
    ReadAt, Share, SourceDisk,
};
use drover_proto::agent::v1::job::Work;
use drover_proto::agent::v1::{
    BackupLocation, CreateBackupJob, Job, JobDisk, JobState, ObservedJob,
};
use serde_json::{Value, json};
use uuid::Uuid;

use super::{Content, Volume};

#[derive(Clone, Copy, Debug, PartialEq)]
pub(in crate::model) enum TargetState {
    Works,
    /// Uploads fail.
    Full,
    /// The directory is gone.
    Unmounted,
}

pub(in crate::model) struct Target {
    parent: tempfile::TempDir,
    master: MasterSecretKey,
    state: TargetState,
}

impl Target {
    pub(in crate::model) const NAME: &str = "backupTargets/nas";

    pub(in crate::model) fn new() -> Self {
        let (parent, master) = (tempfile::tempdir().unwrap(), MasterSecretKey::generate());
        let target = Self { parent, master, state: TargetState::Works };
        fs::create_dir(target.directory()).unwrap();
        target
    }

    /// The target as the API describes it.
    pub(in crate::model) fn settings(&self) -> Value {
        let key = self.master.public().to_string();
        json!({"name": Self::NAME, "directory": self.directory(), "masterPublicKey": key})
    }

    /// Where the data is now.
    fn directory(&self) -> PathBuf {
        self.parent.path().join(if self.state == TargetState::Unmounted { "away" } else { "nas" })
    }

    pub(in crate::model) fn set_state(&mut self, state: TargetState) {
        let before = self.directory();
        self.state = state;
        fs::rename(before, self.directory()).unwrap();
    }

    /// Each file with the time of its last change.
    pub(in crate::model) fn files(&self) -> BTreeMap<PathBuf, SystemTime> {
        let (mut files, mut folders) = (BTreeMap::new(), vec![self.directory()]);
        while let Some(folder) = folders.pop() {
            for entry in fs::read_dir(folder).unwrap().map(Result::unwrap) {
                match entry.metadata().unwrap() {
                    metadata if metadata.is_dir() => folders.push(entry.path()),
                    metadata => drop(files.insert(entry.path(), metadata.modified().unwrap())),
                }
            }
        }
        files
    }

    /// The manifest of each backup, by the backup's name.
    pub(in crate::model) fn manifests(&self) -> BTreeMap<String, PathBuf> {
        let name = |path: &Path| format!("backups/{}", path.file_name().unwrap().display());
        let files = self.files().into_keys();
        let files = files.filter(|path| path.parent().unwrap().ends_with("manifests"));
        files.map(|path| (name(&path), path)).collect()
    }

    /// Truncates a backup's manifest. Returns false if it has none.
    pub(in crate::model) fn damage(&self, backup: &str) -> bool {
        self.manifests().get(backup).inspect(|path| fs::write(path, "cut").unwrap()).is_some()
    }

    /// Removes the wrapped key that the master key needs to open a backup.
    pub(in crate::model) fn remove_key(&self, backup: &str) {
        if let Some(manifest) = self.manifests().get(backup) {
            drop(fs::remove_file(manifest.ancestors().nth(2).unwrap().join("key")));
        }
    }

    /// An `ImportBackup` request for each backup that the master key opens.
    pub(in crate::model) async fn catalog(&self) -> Vec<Value> {
        let location = Location::Directory(self.directory());
        let target = drover_backup::Target::new(&location, self.master.public()).unwrap();
        let domains = Box::pin(target.domains(&self.master)).await.unwrap().domains;
        let requests = domains.iter().flat_map(|domain| {
            domain.backups.iter().map(|backup| {
                json!({
                    "name": format!("backups/{}", backup.id),
                    "target": Self::NAME,
                    "key": BASE64_STANDARD.encode(domain.key.as_bytes()),
                    "description": BASE64_STANDARD.encode(&backup.description),
                })
            })
        });
        requests.collect()
    }

    /// Runs a job to its end, as an agent does. `parts` are the snapshot parts of its node.
    pub(super) async fn run(&self, job: &Job, parts: &BTreeMap<String, Volume>) -> ObservedJob {
        let ended = |state: JobState, error: String| ObservedJob {
            id: job.id.clone(),
            state: state.into(),
            error,
            ..ObservedJob::default()
        };
        let work = job.work.as_ref().unwrap();
        let result = match work {
            Work::CreateBackup(_) if self.state == TargetState::Full => {
                return ended(JobState::Failed, "no space left on the target".into());
            }
            Work::CreateBackup(job) => upload(job, parts).await,
            Work::VerifyBackup(location) => {
                let (backups, id) = open(location);
                backups.verify(id, Share::ALL, &Control::default()).await
            }
            Work::DeleteBackup(location) => {
                let (backups, id) = open(location);
                backups.delete(id).await
            }
            other => panic!("the model has no shared pools and no hooks: {other:?}"),
        };
        match result {
            Ok(bytes) => {
                ObservedJob { read_bytes: bytes, ..ended(JobState::Succeeded, String::new()) }
            }
            Err(error) => {
                let is_damage = matches!(work, Work::VerifyBackup(_))
                    && matches!(error.kind(), ErrorKind::Damaged | ErrorKind::NotFound);
                let state = if is_damage { JobState::Damaged } else { JobState::Failed };
                let damaged_backup = error.damaged_backup().map(String::from).unwrap_or_default();
                ObservedJob { damaged_backup, ..ended(state, error.to_string()) }
            }
        }
    }
}

fn open(location: &BackupLocation) -> (DomainBackups, Uuid) {
    let settings = location.target.as_ref().unwrap();
    let directory = Location::Directory(settings.directory.clone().into());
    let master = settings.master_public_key.parse().unwrap();
    let access = match location.writer.as_str() {
        _ if location.read_only => Access::ReadOnly,
        "" => Access::Unchecked,
        writer => Access::Writer(writer.into()),
    };
    let target = drover_backup::Target::new(&directory, master).unwrap().with_access(access);
    let key = DomainKey::from_bytes(&location.key).unwrap();
    (target.domain(location.domain_uid.parse().unwrap(), &key), location.backup.parse().unwrap())
}

/// The content of one disk of a backup.
pub(super) async fn read(location: &BackupLocation, disk: &str) -> Result<Content, String> {
    let (backups, id) = open(location);
    let block = async { backups.restore(id, disk, &Control::default()).await?.next().await };
    let block = block.await.map_err(|error| error.to_string())?;
    Ok(String::from_utf8(block.unwrap().data).unwrap())
}

struct Mark(Content);

impl ReadAt for Mark {
    fn read_exact_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        buffer.copy_from_slice(&self.0.as_bytes()[offset as usize..][..buffer.len()]);
        Ok(())
    }
}

async fn upload(
    job: &CreateBackupJob,
    parts: &BTreeMap<String, Volume>,
) -> drover_backup::Result<u64> {
    let (backups, id) = open(job.location.as_ref().unwrap());
    let disk = |disk: &JobDisk| {
        let content = &parts[&disk.snapshot_uid].content;
        SourceDisk {
            id: disk.id.clone(),
            size: content.len() as u64,
            reader: Arc::new(Mark(content.clone())),
            allocated: None,
            changed: None,
        }
    };
    let request = BackupRequest {
        id,
        base: job.base.parse().ok(),
        domain_name: job.domain.clone(),
        tenant: job.tenant.clone(),
        time: UNIX_EPOCH + Duration::from_secs(job.time_seconds.unsigned_abs()),
        description: job.description.to_vec(),
        disks: job.disks.iter().map(disk).collect(),
    };
    Ok(backups.create(request, &Control::default()).await?.read_bytes)
}
