//! An on-disk cache of each domain's latest assignment.
//!
//! Reconciliation does not depend on it. Controllers that were restored from an older backup use it
//! to recover the specifications of the node's domains, and so does `drover-agent start-local`.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use drover_atomic_file::AtomicFile;
use drover_proto::agent::v1::Assignment;
use prost::Message;

use crate::desired::is_uid;
use crate::error::Error;

/// The assignments, each in a file of its own, named after the domain's uid.
#[derive(Debug, Default)]
pub struct AssignmentCache {
    dir: PathBuf,
    assignments: BTreeMap<String, Assignment>,
}

impl AssignmentCache {
    /// Loads the cache. Unreadable files are ignored.
    ///
    /// # Errors
    /// The directory cannot be made or read.
    pub fn open(dir: PathBuf) -> Result<Self, Error> {
        drover_storage::create_dir(&dir)?;
        let mut assignments = BTreeMap::new();
        let entries = std::fs::read_dir(&dir).map_err(|err| Error::io("read", &dir, err))?;
        for entry in entries {
            let entry = entry.map_err(|err| Error::io("read", &dir, err))?;
            let Some(uid) = entry.file_name().to_str().filter(|uid| is_uid(uid)).map(str::to_owned)
            else {
                continue;
            };
            let read = std::fs::read(entry.path()).ok();
            match read.and_then(|bytes| Assignment::decode(bytes.as_slice()).ok()) {
                Some(assignment) if assignment.uid == uid => {
                    assignments.insert(uid, assignment);
                }
                _ => tracing::warn!(uid, "cannot read the domain's cached assignment"),
            }
        }
        Ok(Self { dir, assignments })
    }

    /// A domain's latest assignment.
    pub fn of(&self, uid: &str) -> Option<&Assignment> {
        self.assignments.get(uid)
    }

    /// Removes a domain's assignment.
    pub(crate) fn forget(&mut self, uid: &str) {
        if self.assignments.remove(uid).is_some() {
            self.log_failure(uid, std::fs::remove_file(self.dir.join(uid)));
        }
    }

    /// Stores these assignments and removes all others except the `unassigned` ones. Only changes
    /// are written. Write errors are logged and do not affect domains.
    pub fn keep(&mut self, now: &[Assignment], unassigned: &BTreeSet<String>) {
        let now: BTreeMap<&str, &Assignment> =
            now.iter().filter(|a| is_uid(&a.uid)).map(|a| (a.uid.as_str(), a)).collect();
        let gone: Vec<String> = self
            .assignments
            .keys()
            .filter(|uid| !now.contains_key(uid.as_str()) && !unassigned.contains(*uid))
            .cloned()
            .collect();
        for uid in gone {
            self.forget(&uid);
        }
        for (uid, assignment) in now {
            if self.assignments.get(uid) == Some(assignment) {
                continue;
            }
            let path = self.dir.join(uid);
            self.log_failure(
                uid,
                AtomicFile::new(&path).volatile().write(assignment.encode_to_vec()),
            );
            self.assignments.insert(uid.to_owned(), assignment.clone());
        }
    }

    fn log_failure(&self, uid: &str, result: std::io::Result<()>) {
        if let Err(err) = result {
            let dir = self.dir.display();
            tracing::warn!(uid, %dir, %err, "cannot update the domain's cached assignment");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn assignment(last: u8, epoch: u64) -> Assignment {
        let uid = format!("00000000-0000-4000-8000-00000000000{last}");
        Assignment { uid, epoch, ..Assignment::default() }
    }

    #[test]
    fn latest_assignments_survive_a_restart() {
        let dir = tempfile::tempdir().unwrap();
        let mut cache = AssignmentCache::open(dir.path().join("told")).unwrap();
        cache.keep(&[assignment(1, 1), assignment(2, 1)], &BTreeSet::new());
        cache.keep(&[assignment(2, 5), assignment(3, 1)], &BTreeSet::new());
        std::fs::write(dir.path().join("told").join(assignment(4, 1).uid), b"\xff").unwrap();
        let cache = AssignmentCache::open(dir.path().join("told")).unwrap();
        assert_eq!(cache.of(&assignment(1, 0).uid), None);
        assert_eq!(cache.of(&assignment(2, 0).uid), Some(&assignment(2, 5)));
        assert_eq!(cache.of(&assignment(3, 0).uid), Some(&assignment(3, 1)));
        assert_eq!(cache.of(&assignment(4, 0).uid), None);
    }
}
