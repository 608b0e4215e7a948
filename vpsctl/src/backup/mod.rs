//! A backup directory, as specified in `docs/backup-format.md`: content-addressed blocks and one
//! manifest per backup.
//!
//! Readers never see an incomplete file. Each file is written under a temporary name, synced and
//! renamed, and a manifest is written after all its blocks. An interrupted backup therefore leaves
//! only unreferenced blocks. A writer holds an exclusive lock on the file `lock`, which is released
//! when the process exits.

pub(crate) mod billing;
mod blocks;
mod digest;
mod manifest;
pub(crate) mod specification;

use std::{
    fs::{self, DirBuilder, File, OpenOptions},
    io,
    os::unix::fs::{DirBuilderExt, PermissionsExt},
    path::{Path, PathBuf},
};

use drover_atomic_file::AtomicFile;
use rustix::fs::{FlockOperation, flock};

pub(crate) use self::{
    blocks::{BlockError, Blocks},
    digest::{BLOCK_BYTES, Digest, ImageDigester},
    manifest::{Manifest, ManifestDisk},
};
use crate::error::Error;

const BLOCKS: &str = "blocks";
const BACKUPS: &str = "backups";
const LOCK: &str = "lock";

/// An open backup directory. Its lock is released on drop.
#[derive(Debug)]
pub(crate) struct Directory {
    path: PathBuf,
    pub(crate) blocks: Blocks,
    /// Holds the lock. `None` if no lock is needed, as for `list`.
    _lock: Option<File>,
}

impl Directory {
    /// Opens the directory with an exclusive lock, creating it if necessary.
    pub(crate) fn make(path: &Path) -> Result<Self, Error> {
        // Disks and user data hold secrets.
        match DirBuilder::new().mode(0o700).create(path) {
            Err(e) if e.kind() == io::ErrorKind::AlreadyExists => {}
            Err(e) => return Err(refused(path, &format!("cannot be created: {e}"))),
            Ok(()) => sync_folder(path.parent().filter(|p| !p.as_os_str().is_empty()))?,
        }
        let mut entries = fs::read_dir(path).map_err(|e| unusable(path, &e))?;
        if entries.next().is_some() && !is_backup_directory(path) && !path.join(LOCK).exists() {
            return Err(refused(path, "contains other files: use a new or empty directory"));
        }
        let lock = lock(path, FlockOperation::NonBlockingLockExclusive)?;
        // Never grant access to other users, even in a world-readable directory.
        let mode = 0o700 | (mode(path)? & 0o050);
        for folder in [BLOCKS, BACKUPS] {
            match DirBuilder::new().mode(mode).create(path.join(folder)) {
                Err(e) if e.kind() != io::ErrorKind::AlreadyExists => return Err(failed(path, &e)),
                _ => {}
            }
        }
        sync_folder(Some(path))?;
        Ok(Self::opened(path, Some(lock)))
    }

    /// Opens the directory without a lock, for listing.
    pub(crate) fn look(path: &Path) -> Result<Self, Error> {
        require_backup_directory(path)?;
        Ok(Self::opened(path, None))
    }

    /// Opens the directory with a shared lock, for reading blocks.
    pub(crate) fn read(path: &Path) -> Result<Self, Error> {
        Self::open(path, FlockOperation::NonBlockingLockShared)
    }

    /// Opens the directory with an exclusive lock, for deleting.
    pub(crate) fn change(path: &Path) -> Result<Self, Error> {
        Self::open(path, FlockOperation::NonBlockingLockExclusive)
    }

    fn open(path: &Path, operation: FlockOperation) -> Result<Self, Error> {
        require_backup_directory(path)?;
        let lock = match lock(path, operation) {
            // Some programs that copy directories leave out empty files. On a read-only filesystem
            // no other process changes a block.
            Err(_) if is_read_only(path) && !path.join(LOCK).exists() => None,
            lock => Some(lock?),
        };
        Ok(Self::opened(path, lock))
    }

    fn opened(path: &Path, lock: Option<File>) -> Self {
        Self { path: path.to_owned(), blocks: Blocks::new(path.join(BLOCKS)), _lock: lock }
    }

    /// The directory's path.
    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    /// The names of the backups, sorted alphabetically.
    pub(crate) fn names(&self) -> Result<Vec<String>, Error> {
        let folder = self.path.join(BACKUPS);
        let mut names = Vec::new();
        for entry in fs::read_dir(&folder).map_err(|e| failed(&folder, &e))? {
            let name = entry.map_err(|e| failed(&folder, &e))?.file_name();
            let name = name.to_str().and_then(|name| name.strip_suffix(".json"));
            // Dot files are temporary files left by an interrupted writer.
            names.extend(name.filter(|name| !name.starts_with('.')).map(str::to_owned));
        }
        names.sort();
        Ok(names)
    }

    /// Reads a backup's manifest.
    pub(crate) fn manifest(&self, name: &str) -> Result<Manifest, Error> {
        Manifest::read(&self.manifest_path(name), name)
    }

    /// All readable backups, oldest first, and an error for each unreadable one.
    pub(crate) fn manifests(&self) -> Result<(Vec<Manifest>, Vec<Error>), Error> {
        let (mut manifests, mut broken) = (Vec::new(), Vec::new());
        for name in self.names()? {
            match self.manifest(&name) {
                Ok(manifest) => manifests.push(manifest),
                Err(error) => broken.push(error),
            }
        }
        manifests.sort_by_key(Manifest::age_key);
        Ok((manifests, broken))
    }

    /// Writes the manifest of a backup whose blocks are all there.
    pub(crate) fn add(&self, manifest: &Manifest) -> Result<(), Error> {
        let path = self.manifest_path(&manifest.name);
        if path.exists() {
            return Err(Error::Conflict(format!("backup {} already exists", manifest.name)));
        }
        self.blocks.sync()?;
        let folder = self.path.join(BACKUPS);
        let temporary = folder.join(format!(".{}.tmp", manifest.name));
        // User data may hold passwords.
        let mode = 0o600 | (mode(&folder)? & 0o040);
        let file = AtomicFile::new(&path).via(temporary).mode(mode);
        file.write(manifest.to_bytes()?).map_err(|e| failed(&path, &e))
    }

    /// Deletes a backup and all unreferenced blocks, and returns the bytes freed. Deletes nothing
    /// if another manifest is unreadable, because it could reference any block.
    pub(crate) fn delete(&self, name: &str) -> Result<u64, Error> {
        let path = self.manifest_path(name);
        if !path.exists() {
            return Err(self.missing(name));
        }
        let mut named = std::collections::HashSet::new();
        for other in self.names()?.iter().filter(|other| *other != name) {
            let manifest = self.manifest(other)?;
            named.extend(manifest.disks.iter().flat_map(ManifestDisk::digests));
        }
        fs::remove_file(&path).map_err(|e| failed(&path, &e))?;
        sync_folder(Some(&self.path.join(BACKUPS)))?;
        self.blocks.keep_only(&named)
    }

    fn manifest_path(&self, name: &str) -> PathBuf {
        self.path.join(BACKUPS).join(format!("{name}.json"))
    }

    pub(crate) fn missing(&self, name: &str) -> Error {
        Error::Missing(format!("there is no backup {name} in \"{}\"", self.path.display()))
    }
}

fn require_backup_directory(path: &Path) -> Result<(), Error> {
    match is_backup_directory(path) {
        true => Ok(()),
        false if !path.exists() => Err(refused(path, "does not exist")),
        false => {
            let why = "is not a backup directory: use one created by 'vpsctl backup create'";
            Err(refused(path, why))
        }
    }
}

/// Checks only for `backups`: `blocks` is empty if all disks are zeros, and some copy tools skip
/// empty directories.
fn is_backup_directory(path: &Path) -> bool {
    path.join(BACKUPS).is_dir()
}

fn is_read_only(path: &Path) -> bool {
    rustix::fs::access(path, rustix::fs::Access::WRITE_OK) == Err(rustix::io::Errno::ROFS)
}

fn mode(path: &Path) -> Result<u32, Error> {
    fs::metadata(path).map(|it| it.permissions().mode()).map_err(|e| failed(path, &e))
}

fn lock(path: &Path, operation: FlockOperation) -> Result<File, Error> {
    let file = path.join(LOCK);
    // Readers may lack write permission.
    let open = OpenOptions::new().create(true).truncate(false).write(true).open(&file);
    let lock = open.or_else(|_| File::open(&file)).map_err(|e| failed(&file, &e))?;
    match flock(&lock, operation) {
        Ok(()) => Ok(lock),
        Err(rustix::io::Errno::WOULDBLOCK) => Err(Error::Conflict(format!(
            "\"{}\" is in use by another vpsctl process: try again when it has finished",
            path.display()
        ))),
        Err(e) => Err(failed(&file, &e.into())),
    }
}

fn refused(path: &Path, why: &str) -> Error {
    Error::Usage(format!("DIR: \"{}\" {why}", path.display()))
}

fn unusable(path: &Path, error: &io::Error) -> Error {
    match error.kind() {
        io::ErrorKind::NotADirectory => refused(path, "is not a directory"),
        _ => refused(path, &format!("cannot be read: {error}")),
    }
}

fn failed(path: &Path, error: &io::Error) -> Error {
    Error::Local(format!("\"{}\": {error}", path.display()))
}

/// Syncs a directory, making created, renamed and removed entries durable.
fn sync_folder(path: Option<&Path>) -> Result<(), Error> {
    let path = path.unwrap_or_else(|| Path::new("."));
    File::open(path).and_then(|folder| folder.sync_all()).map_err(|e| failed(path, &e))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn manifest(name: &str, digests: &[Digest]) -> Manifest {
        let blocks: Vec<_> = digests.iter().copied().map(Some).collect();
        Manifest {
            version: manifest::VERSION,
            name: name.to_owned(),
            domain: "domains/web1".to_owned(),
            domain_uid: "u".to_owned(),
            snapshot_time: "2026-11-23T01:16:00Z".to_owned(),
            quiesced: false,
            specification: None,
            billing: billing::Billing::default(),
            disks: vec![ManifestDisk::new(
                "volumes/web1-0",
                "ssd",
                4 * BLOCK_BYTES as u64,
                &blocks,
            )],
        }
    }

    fn block(value: u8) -> (Digest, Vec<u8>) {
        let data = vec![value; BLOCK_BYTES];
        (Digest::of(&data), data)
    }

    /// Only unreferenced blocks and temporary files are deleted.
    #[test]
    fn delete_keeps_what_others_need() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("web1");
        let directory = Directory::make(&path).unwrap();
        let ((a, data_a), (b, data_b), (c, data_c)) = (block(1), block(2), block(3));
        for (digest, data) in [(&a, data_a), (&b, data_b), (&c, data_c)] {
            assert!(directory.blocks.put(digest, &data).unwrap());
        }
        directory.add(&manifest("one", &[a, b])).unwrap();
        directory.add(&manifest("two", &[b])).unwrap();
        let half = directory.blocks.path(&a).with_file_name(".half.tmp");
        fs::write(&half, b"x").unwrap();
        std::assert_matches!(directory.add(&manifest("two", &[])), Err(Error::Conflict(_)));
        assert_eq!(directory.names().unwrap(), ["one", "two"]);
        assert!(directory.delete("one").unwrap() > 0);
        let there = [&a, &b, &c].map(|digest| directory.blocks.has(digest));
        assert_eq!(there, [false, true, false]);
        assert!(!half.exists());
        std::assert_matches!(directory.delete("one"), Err(Error::Missing(_)));
    }

    /// An unreadable manifest could reference any block, so nothing is deleted.
    #[test]
    fn an_unreadable_manifest_blocks_deletion() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("web1");
        let directory = Directory::make(&path).unwrap();
        let (a, data) = block(1);
        directory.blocks.put(&a, &data).unwrap();
        directory.add(&manifest("one", &[a])).unwrap();
        directory.add(&manifest("two", &[a])).unwrap();
        fs::write(path.join("backups/two.json"), b"{").unwrap();
        let error = directory.delete("one").unwrap_err().to_string();
        assert!(error.contains("two.json"), "{error}");
        assert!(directory.blocks.has(&a) && directory.manifest("one").is_ok());
    }

    /// One writer or many readers; unrelated directories are rejected.
    #[test]
    fn a_directory_is_locked_and_validated() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("web1");
        std::assert_matches!(Directory::read(&path), Err(Error::Usage(_)));
        let writer = Directory::make(&path).unwrap();
        for other in [Directory::make(&path), Directory::read(&path), Directory::change(&path)] {
            let error = other.unwrap_err();
            assert!(matches!(error, Error::Conflict(_)), "{error}");
        }
        drop(writer);
        let (_one, _two) = (Directory::read(&path).unwrap(), Directory::read(&path).unwrap());
        std::assert_matches!(Directory::change(&path), Err(Error::Conflict(_)));
        let foreign = tempfile::tempdir().unwrap();
        fs::write(foreign.path().join("letter"), b"x").unwrap();
        let error = Directory::make(foreign.path()).unwrap_err().to_string();
        assert!(error.contains("contains other files"), "{error}");
        let error = Directory::make(&foreign.path().join("letter")).unwrap_err().to_string();
        assert!(error.contains("is not a directory"), "{error}");
    }

    /// Disks and user data hold secrets. A group that may read the directory may read them.
    #[test]
    fn others_cannot_read_backups() {
        let folder = tempfile::tempdir().unwrap();
        let mode_of = |path: &Path| mode(path).unwrap() & 0o777;
        let shared = |mode| {
            let path = folder.path().join(format!("{mode:o}"));
            DirBuilder::new().mode(0o700).create(&path).unwrap();
            fs::set_permissions(&path, fs::Permissions::from_mode(mode)).unwrap();
            path
        };
        for (path, folders, manifests) in [
            (folder.path().join("new"), 0o700, 0o600),
            (shared(0o755), 0o750, 0o640),
            (shared(0o750), 0o750, 0o640),
            (shared(0o700), 0o700, 0o600),
        ] {
            Directory::make(&path).unwrap().add(&manifest("one", &[])).unwrap();
            assert_eq!(mode_of(&path.join("blocks")), folders, "{path:?}");
            assert_eq!(mode_of(&path.join("backups/one.json")), manifests, "{path:?}");
        }
    }

    /// A copy that omits empty files and directories is still readable.
    #[test]
    fn a_copy_may_lack_what_was_empty() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("web1");
        Directory::make(&path).unwrap().add(&manifest("one", &[])).unwrap();
        fs::remove_dir(path.join("blocks")).unwrap();
        fs::remove_file(path.join("lock")).unwrap();
        assert!(Directory::read(&path).unwrap().manifest("one").is_ok());
        Directory::change(&path).unwrap().delete("one").unwrap();
        assert!(Directory::make(&path).unwrap().add(&manifest("two", &[])).is_ok());
    }
}
