//! `handover.json`: the durable record that the guest now belongs to the destination.
//!
//! **Invariant (I1):** the source resumes the guest only while `handover.json` is not on disk. When
//! it is, only the controller can let the guest run here again, under a greater epoch.
//!
//! The file's content is written and synced under another name before the pause. So the pause
//! contains only a rename and one sync of the directory.

use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

const NAME: &str = "handover.json";
const NAME_PREPARED: &str = "handover.json.prepared";

/// The content of `handover.json`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Handover {
    /// The migration's id.
    pub migration_id: String,
    /// The epoch under which the destination runs the domain.
    pub to_epoch: u64,
}

/// A hand-over record written under its temporary name.
pub(super) struct PreparedHandover {
    directory: File,
    path: PathBuf,
}

impl Handover {
    /// Writes and syncs the record under its temporary name.
    pub(super) fn prepare(&self, state_dir: &Path) -> io::Result<PreparedHandover> {
        let mut file = drover_atomic_file::private::options()
            .truncate(true)
            .open(state_dir.join(NAME_PREPARED))?;
        file.write_all(&serde_json::to_vec(self)?)?;
        file.sync_all()?;
        let directory = File::open(state_dir)?;
        directory.sync_all()?;
        Ok(PreparedHandover { directory, path: state_dir.to_owned() })
    }

    /// Reads `handover.json`, if it exists.
    pub fn read(state_dir: &Path) -> io::Result<Option<Self>> {
        match fs::read(state_dir.join(NAME)) {
            Ok(bytes) => Ok(Some(serde_json::from_slice(&bytes)?)),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error),
        }
    }
}

impl PreparedHandover {
    /// Renames the file to `handover.json`, durably.
    pub(super) fn commit(&self) -> io::Result<()> {
        fs::rename(self.path.join(NAME_PREPARED), self.path.join(NAME))?;
        self.directory.sync_all()
    }
}

/// Removes the hand-over durably, when the controller has decided that the guest runs here, or when
/// it could not be written.
pub fn remove_handover(state_dir: &Path) -> io::Result<()> {
    for name in [NAME, NAME_PREPARED] {
        match fs::remove_file(state_dir.join(name)) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => {}
        }
    }
    File::open(state_dir)?.sync_all()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn record_exists_only_after_commit() {
        let dir = tempfile::tempdir().unwrap();
        let handover = Handover { migration_id: "m".into(), to_epoch: 3 };
        let prepared = handover.prepare(dir.path()).unwrap();
        assert_eq!(Handover::read(dir.path()).unwrap(), None);
        prepared.commit().unwrap();
        assert_eq!(Handover::read(dir.path()).unwrap(), Some(handover));
        let json = fs::read_to_string(dir.path().join(NAME)).unwrap();
        assert_eq!(json, r#"{"migration_id":"m","to_epoch":3}"#);
        remove_handover(dir.path()).unwrap();
        remove_handover(dir.path()).unwrap();
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0);
        assert!(prepared.commit().is_err());
    }
}
