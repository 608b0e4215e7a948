//! Records the identity of the shared pool behind each `--pool` id.
//!
//! With this record in the state directory, the agent can report the pool's identity while its
//! filesystem is not mounted, and can detect a different filesystem mounted in its place.

use std::path::{Path, PathBuf};
use std::sync::OnceLock;

use drover_storage::record;

use crate::error::Error;
use crate::state::state_entry::StateEntry;

const VERSION: u32 = 1;

/// The identity of a shared pool, pinned when this node first opens it.
#[derive(Debug)]
pub(super) struct SharedPoolRecord {
    path: PathBuf,
    uid: OnceLock<String>,
}

impl SharedPoolRecord {
    /// Reads the record of an earlier run of the agent.
    pub(super) fn read(state_dir: &Path, id: &str) -> Result<Self, Error> {
        let path = StateEntry::SharedPools.path(state_dir).join(id);
        let uid = OnceLock::new();
        if let Some(current) = record::read(&path)? {
            // The identity is the first line; newer agents may append more.
            let text = String::from_utf8_lossy(&current.payload).into_owned();
            let _ = uid.set(text.lines().next().unwrap_or_default().to_owned());
        }
        Ok(Self { path, uid })
    }

    /// The pool's identity; empty when it was never opened.
    pub(super) fn uid(&self) -> &str {
        self.uid.get().map_or("", String::as_str)
    }

    /// Checks that pool `id` has the recorded identity, or records `uid` on first use. Blocks.
    ///
    /// # Errors
    /// A different identity is recorded for this id.
    pub(super) fn verify(&self, id: &str, uid: &str) -> Result<(), Error> {
        match self.uid.get() {
            Some(known) if known == uid => return Ok(()),
            Some(known) => {
                return Err(Error::Domain(format!(
                    "pool {id}: found shared pool {uid} instead of {known}: mount the correct \
                     filesystem or connect to the correct Ceph cluster, or give the new pool a \
                     different id (or, if the old pool's data is no longer needed, remove {})",
                    self.path.display()
                )));
            }
            None => {}
        }
        if let Some(folder) = self.path.parent() {
            record::create_dir(folder)?;
        }
        record::write(&self.path, VERSION, format!("{uid}\n").as_bytes())?;
        let _ = self.uid.set(uid.to_owned());
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The record survives an agent restart, and a different pool is rejected.
    #[test]
    fn a_pool_with_a_different_identity_is_rejected() {
        let dir = tempfile::tempdir().unwrap();
        let known = SharedPoolRecord::read(dir.path(), "nfs").unwrap();
        assert_eq!(known.uid(), "");
        known.verify("nfs", "one").unwrap();
        known.verify("nfs", "one").unwrap();
        let known = SharedPoolRecord::read(dir.path(), "nfs").unwrap();
        assert_eq!(known.uid(), "one");
        let error = known.verify("nfs", "two").unwrap_err().to_string();
        assert!(error.contains("instead of one: mount the correct"), "{error}");
        assert_eq!(SharedPoolRecord::read(dir.path(), "nfs").unwrap().uid(), "one");
        assert_eq!(SharedPoolRecord::read(dir.path(), "main").unwrap().uid(), "");
    }
}
