//! Objects as files in a mounted directory.

use std::fs::{self, File};
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::ops::Range;
use std::os::unix::fs::{MetadataExt, lchown};
use std::path::{Path, PathBuf};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use drover_atomic_file::{AtomicFile, sync_directory};
use tokio::task::spawn_blocking;
use tokio::time::timeout;

use super::{Folder, MARKER, Store};
use crate::{Error, ErrorKind, Result};

/// A hard NFS mount blocks for as long as its server is down.
const TIMEOUT: Duration = Duration::from_secs(120);

#[derive(Debug)]
pub(crate) struct DirectoryStore {
    root: PathBuf,
}

impl DirectoryStore {
    pub(crate) fn new(root: PathBuf) -> Self {
        Self { root }
    }

    /// Runs `work` with the path of `name`.
    ///
    /// An unmounted mount point looks like an empty target: writes would fill the node's own disk, and
    /// listings would report no backups. The marker must therefore exist before and after `work`.
    async fn run<T: Send + 'static>(
        &self,
        verb: &'static str,
        name: &str,
        work: impl FnOnce(&Path) -> io::Result<T> + Send + 'static,
    ) -> Result<T> {
        let (root, path) = (self.root.clone(), self.root.join(name));
        let required = if name == MARKER { root.clone() } else { root.join(MARKER) };
        let task = spawn_blocking(move || {
            let check_mounted = || match fs::exists(&required) {
                Ok(true) => Ok(()),
                Ok(false) => Err(not_mounted(&required)),
                Err(error) => Err(explain("access", &root, &error)),
            };
            check_mounted()?;
            let result = work(&path).map_err(|error| explain(verb, &path, &error));
            check_mounted().and(result)
        });
        let timed_out = |_| explain(verb, &self.root.join(name), &io::ErrorKind::TimedOut.into());
        timeout(TIMEOUT, task).await.map_err(timed_out)??
    }
}

#[async_trait]
impl Store for DirectoryStore {
    async fn put(&self, name: &str, parts: Vec<Bytes>) -> Result<()> {
        self.run("write", name, move |path| {
            create_folder(parent(path))?;
            let temporary =
                path.with_added_extension(format!("{:016x}.tmp", rand::random::<u64>()));
            // Objects are encrypted, and agents and controllers run as different users.
            AtomicFile::new(path)
                .mode(0o666)
                .via(temporary)
                .write_with(|file| parts.iter().try_for_each(|part| file.write_all(part)))
        })
        .await
    }

    async fn get(&self, name: &str, range: Range<u64>) -> Result<Vec<u8>> {
        self.run("read", name, move |path| {
            let mut file = File::open(path)?;
            let length = range.end.min(file.metadata()?.len()).saturating_sub(range.start);
            let mut data = Vec::with_capacity(length as usize);
            file.seek(SeekFrom::Start(range.start))?;
            file.take(length).read_to_end(&mut data)?;
            Ok(data)
        })
        .await
    }

    async fn list(&self, folder: &str) -> Result<Folder> {
        self.run("list", folder, |path| {
            let mut folder = Folder::default();
            for entry in if_exists(fs::read_dir(path))?.into_iter().flatten() {
                let entry = entry?;
                let Some(metadata) = if_exists(entry.metadata())? else { continue };
                let name = entry.file_name().to_string_lossy().into_owned();
                if metadata.is_dir() {
                    folder.folders.push(name);
                } else {
                    folder.objects.push((name, metadata.len()));
                }
            }
            Ok(folder)
        })
        .await
    }

    async fn delete(&self, name: &str) -> Result<()> {
        self.run("delete", name, |path| {
            if_exists(fs::remove_file(path))?;
            // Also if the file is gone: an interrupted deletion may not be durable yet.
            if_exists(sync_directory(parent(path))).map(drop)
        })
        .await
    }
}

fn create_folder(path: &Path) -> io::Result<()> {
    if fs::exists(path)? {
        return Ok(());
    }
    create_folder(parent(path))?;
    match fs::create_dir(path) {
        Err(error) if error.kind() != io::ErrorKind::AlreadyExists => return Err(error),
        _ => {}
    }
    // Agents run as root, but a controller must be able to delete their backups. This fails if the
    // file server maps all users to one, and is then not needed.
    let above = fs::metadata(parent(path))?;
    let _ = lchown(path, Some(above.uid()), Some(above.gid()));
    sync_directory(parent(path))
}

fn parent(path: &Path) -> &Path {
    path.parent().unwrap_or(path)
}

fn if_exists<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        other => other.map(Some),
    }
}

fn not_mounted(missing: &Path) -> Error {
    let missing = missing.display();
    let message = format!("{missing} does not exist: mount the backup directory on this machine");
    Error::new(ErrorKind::NotInitialized, message)
}

fn explain(verb: &str, path: &Path, error: &io::Error) -> Error {
    use io::ErrorKind as Io;
    let (kind, advice) = match error.kind() {
        Io::NotFound => (ErrorKind::NotFound, "check the target's path"),
        Io::StorageFull | Io::QuotaExceeded => {
            (ErrorKind::Full, "free space or keep fewer backups")
        }
        Io::ReadOnlyFilesystem => (
            ErrorKind::Rejected,
            "check the mount options; drover-controller.service can write only below /mnt and /srv",
        ),
        Io::PermissionDenied => {
            (ErrorKind::Rejected, "check the directory's permissions and mount options")
        }
        Io::NotADirectory | Io::IsADirectory => (ErrorKind::Rejected, "check the target's path"),
        _ => (ErrorKind::Unreachable, "check the mount and its server"),
    };
    Error::new(kind, format!("cannot {verb} {}: {error}: {advice}", path.display()))
}
