//! Creates the files of Drover's programs. Most hold secrets or customers' data, so only their owner
//! can read them unless the caller asks for another mode. `tests/private_files.rs` fails for code
//! that creates a file in another way.
//!
//! [`AtomicFile`] replaces a file: readers see the old or the new content, never a part of either.
//! [`private`] opens files that are written in place, and creates directories.
//!
//! The new content is written to a temporary file, which is then renamed. By default that is `NAME.new`,
//! so that a crash leaves at most one such file, which the next write removes.

pub mod private;

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

/// A file to create or replace. Unless [`AtomicFile::volatile`] is used, the new content survives a
/// power loss once it is written.
#[derive(Debug)]
#[must_use]
pub struct AtomicFile<'a> {
    path: &'a Path,
    temporary: PathBuf,
    mode: u32,
    is_durable: bool,
}

impl<'a> AtomicFile<'a> {
    /// A file that has one writer at a time.
    pub fn new(path: &'a Path) -> Self {
        Self {
            path,
            temporary: path.with_added_extension("new"),
            mode: private::FILE_MODE,
            is_durable: true,
        }
    }

    /// Sets other permissions than 0600, for a file that other users must read. The umask restricts them.
    pub fn mode(self, mode: u32) -> Self {
        Self { mode, ..self }
    }

    /// Uses another temporary file in the same directory. Concurrent writers need one each.
    pub fn via(self, temporary: PathBuf) -> Self {
        Self { temporary, ..self }
    }

    /// Omits the syncs, for a file that is not needed after a power loss.
    pub fn volatile(self) -> Self {
        Self { is_durable: false, ..self }
    }

    /// Replaces the file with this content.
    pub fn write(self, content: impl AsRef<[u8]>) -> io::Result<()> {
        self.write_with(|file| file.write_all(content.as_ref()))
    }

    /// Replaces the file with whatever `fill` writes, unless that fails.
    pub fn write_with<T>(self, fill: impl FnOnce(&mut File) -> io::Result<T>) -> io::Result<T> {
        let filled = self.replace(fill).inspect_err(|_| drop(fs::remove_file(&self.temporary)))?;
        if self.is_durable {
            let directory = self.path.parent().filter(|parent| !parent.as_os_str().is_empty());
            sync_directory(directory.unwrap_or_else(|| Path::new(".")))?;
        }
        Ok(filled)
    }

    fn replace<T>(&self, fill: impl FnOnce(&mut File) -> io::Result<T>) -> io::Result<T> {
        let mut options = File::options();
        options.read(true).write(true).create_new(true).mode(self.mode);
        let mut file = match options.open(&self.temporary) {
            // A leftover may have other permissions, or be a symbolic link.
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {
                fs::remove_file(&self.temporary)?;
                options.open(&self.temporary)?
            }
            created => created?,
        };
        let filled = fill(&mut file)?;
        if self.is_durable {
            file.sync_all()?;
        }
        fs::rename(&self.temporary, self.path)?;
        Ok(filled)
    }
}

/// Makes the creations, renames and removals in a directory durable.
pub fn sync_directory(directory: &Path) -> io::Result<()> {
    match File::open(directory)?.sync_all() {
        // Some network filesystems cannot sync a directory; their servers commit its changes.
        Err(error) if error.kind() == io::ErrorKind::InvalidInput => Ok(()),
        other => other,
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{PermissionsExt, symlink};

    use super::*;

    #[test]
    fn a_leftover_link_is_not_followed() {
        let dir = tempfile::tempdir().unwrap();
        let [path, leftover, other] = ["key", "key.new", "other"].map(|it| dir.path().join(it));
        fs::write(&other, "other").unwrap();
        symlink(&other, &leftover).unwrap();
        AtomicFile::new(&path).write("secret").unwrap();
        assert_eq!([&path, &other].map(|it| fs::read_to_string(it).unwrap()), ["secret", "other"]);
        assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
        assert!(!leftover.exists());
    }

    #[test]
    fn a_failed_write_leaves_only_the_old_content() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("file");
        AtomicFile::new(&path).write("old").unwrap();
        let fill = |file: &mut File| {
            file.write_all(b"half")?;
            Err(io::Error::other("full"))
        };
        AtomicFile::new(&path).write_with::<()>(fill).unwrap_err();
        assert_eq!(fs::read_to_string(&path).unwrap(), "old");
        assert_eq!(fs::read_dir(&dir).unwrap().count(), 1);
    }
}
