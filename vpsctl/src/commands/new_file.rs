//! Writes files with secret content: keys, disks and the cluster's state.

use std::{
    fs::File,
    io,
    path::{Path, PathBuf},
};

use tempfile::NamedTempFile;

use crate::error::Error;

/// A file with mode 0600 that gets its name only when it is complete, and never replaces another.
/// Dropping it before [`Self::finish`] removes it.
pub(super) struct NewFile {
    path: PathBuf,
    partial: NamedTempFile,
}

impl NewFile {
    pub(super) fn create(path: &Path) -> Result<Self, Error> {
        // `finish` checks this too, but only after a long download.
        if path.symlink_metadata().is_ok() {
            return Err(failed(path, &io::ErrorKind::AlreadyExists.into()));
        }
        let partial = tempfile::Builder::new()
            .prefix("vpsctl-")
            .suffix(".partial")
            .tempfile_in(directory_of(path))
            .map_err(|error| failed(path, &error.kind().into()))?;
        Ok(Self { path: path.to_owned(), partial })
    }

    /// A handle for writing.
    pub(super) fn handle(&self) -> Result<File, Error> {
        self.partial.as_file().try_clone().map_err(|error| failed(&self.path, &error))
    }

    /// Makes the content and the name durable.
    pub(super) fn finish(self) -> Result<(), Error> {
        let Self { path, partial } = self;
        partial
            .as_file()
            .sync_all()
            .and_then(|()| partial.persist_noclobber(&path).map_err(|error| error.error))
            .and_then(|_| File::open(directory_of(&path))?.sync_all())
            .map_err(|error| failed(&path, &error))
    }
}

fn directory_of(path: &Path) -> &Path {
    path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or_else(|| Path::new("."))
}

/// The error for a file that cannot be written.
pub(super) fn failed(path: &Path, error: &io::Error) -> Error {
    let path = path.display();
    match error.kind() {
        io::ErrorKind::AlreadyExists => {
            Error::Conflict(format!("{path} already exists and is kept: choose another name"))
        }
        io::ErrorKind::NotFound => Error::Local(format!("{path}: its directory does not exist")),
        _ => Error::Local(format!("cannot write {path}: {error}")),
    }
}
