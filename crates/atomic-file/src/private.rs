//! Files and directories that only their owner can use.

use std::fs::{self, DirBuilder, File, OpenOptions, Permissions};
use std::io;
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt, PermissionsExt};
use std::path::Path;

pub(crate) const FILE_MODE: u32 = 0o600;
const DIRECTORY_MODE: u32 = 0o700;

/// Options that open a file for writing, and create it if it is missing.
#[must_use]
pub fn options() -> OpenOptions {
    let mut options = File::options();
    options.write(true).create(true).truncate(false).mode(FILE_MODE);
    options
}

/// Creates an empty file. An earlier one is removed, because others may have it open.
pub fn create(path: &Path) -> io::Result<File> {
    match fs::remove_file(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => options().create_new(true).open(path),
    }
}

/// Creates a directory and its missing parents. Existing ones keep their permissions.
pub fn create_dir(path: &Path) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(DIRECTORY_MODE).create(path)
}

/// Like [`create_dir`], but also closes an existing directory to other users, if it is the caller's.
pub fn claim_dir(path: &Path) -> io::Result<()> {
    create_dir(path)?;
    match fs::set_permissions(path, Permissions::from_mode(DIRECTORY_MODE)) {
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied => Ok(()),
        other => other,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_was_public_becomes_private() {
        let dir = tempfile::tempdir().unwrap();
        let (store, file) = (dir.path().join("store"), dir.path().join("file"));
        fs::create_dir(&store).unwrap();
        fs::write(&file, "earlier").unwrap();
        for path in [&store, &file] {
            fs::set_permissions(path, Permissions::from_mode(0o755)).unwrap();
        }
        claim_dir(&store).unwrap();
        create(&file).unwrap();
        let modes = [store, file].map(|path| fs::metadata(path).unwrap().permissions().mode());
        assert_eq!(modes.map(|mode| mode & 0o777), [0o700, 0o600]);
    }
}
