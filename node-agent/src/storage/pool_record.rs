//! Records the identity of the pool behind each `--pool` id.
//!
//! With this record in the state directory, the agent can report a shared pool's identity while its
//! filesystem is not mounted, and can detect an empty mount point, another filesystem, or another
//! LVM or ZFS pool with the same name.

use std::path::{Path, PathBuf};
use std::sync::OnceLock;

use drover_storage::{PoolSpec, record};

use crate::error::Error;
use crate::state::state_entry::StateEntry;

const VERSION: u32 = 1;
/// The file with the identity of a directory pool.
const MARKER: &str = "drover-local-pool";

/// The identity of a pool, pinned when this node first opens it.
#[derive(Debug)]
pub(super) struct PoolRecord {
    path: PathBuf,
    uid: OnceLock<String>,
}

impl PoolRecord {
    /// Reads the record of an earlier run of the agent.
    pub(super) fn read(state_dir: &Path, id: &str, spec: &PoolSpec) -> Result<Self, Error> {
        let entry = if spec.is_shared() { StateEntry::SharedPools } else { StateEntry::LocalPools };
        let (path, uid) = (entry.path(state_dir).join(id), OnceLock::new());
        let current = record::read(&path).map_err(|error| {
            Error::Domain(format!(
                "{error}. Check that pool {id} is mounted, then remove this file"
            ))
        });
        if let Some(current) = current? {
            // The identity is the first line, and a local pool's location the second.
            let text = String::from_utf8_lossy(&current.payload).into_owned();
            let mut lines = text.lines();
            let (found, location) = (lines.next().unwrap_or_default(), lines.next());
            // The operator may have pointed the id at another local pool.
            let is_same = match spec {
                PoolSpec::Dir { path } => location == path.to_str(),
                PoolSpec::Lvm { .. } | PoolSpec::Zfs { .. } => {
                    location == Some(spec.to_string().as_str())
                }
                PoolSpec::Shared { .. } | PoolSpec::Rbd(_) => true,
            };
            if is_same {
                let _ = uid.set(found.to_owned());
            }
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
        self.pin(uid, "")
    }

    /// Checks that a local pool is the recorded one, or records it on first use. Blocks.
    pub(super) fn verify_local(&self, spec: &PoolSpec) -> Result<(), Error> {
        if let PoolSpec::Dir { path } = spec {
            return self.verify_directory(path);
        }
        let found = drover_storage::pool::native_id(spec)?;
        found.map_or(Ok(()), |found| self.verify_native(spec, &found))
    }

    fn verify_native(&self, spec: &PoolSpec, found: &str) -> Result<(), Error> {
        match self.uid.get() {
            None => self.pin(found, &format!("{spec}\n")),
            Some(known) if known == found => Ok(()),
            Some(known) => Err(Error::Unavailable(format!(
                "{spec} is another pool with the same name (id {found} instead of {known}): import \
                 or activate the original. If that is lost, or was copied here, remove {} and \
                 restart drover-agent",
                self.path.display()
            ))),
        }
    }

    /// Checks that a directory pool is mounted, or marks it on first use.
    fn verify_directory(&self, root: &Path) -> Result<(), Error> {
        let (path, marker) = (root.display(), root.join(MARKER));
        let found = match record::read(&marker) {
            Err(record::Error::Corrupt { .. }) => None,
            found => found?.map(|found| String::from_utf8_lossy(&found.payload).into_owned()),
        };
        let known = self.uid.get();
        let has_files =
            |name| std::fs::read_dir(root.join(name)).is_ok_and(|mut files| files.next().is_some());
        match (known, found) {
            (Some(known), Some(found)) if *known == found => Ok(()),
            (None, Some(found)) => self.pin(&found, &format!("{path}\n")),
            // Opening the pool reports a missing directory.
            (None, None) if !root.is_dir() => Ok(()),
            (known, None) if known.is_none() || has_files("volumes") => {
                let uid = known.cloned().unwrap_or_else(|| uuid::Uuid::new_v4().to_string());
                record::write(&marker, VERSION, uid.as_bytes())?;
                self.pin(&uid, &format!("{path}\n"))
            }
            _ => Err(Error::Unavailable(format!(
                "{path} does not hold this pool: mount its filesystem. If its data is lost, remove {} and \
                 restart drover-agent",
                self.path.display()
            ))),
        }
    }

    fn pin(&self, uid: &str, more: &str) -> Result<(), Error> {
        if let Some(folder) = self.path.parent() {
            record::create_dir(folder)?;
        }
        record::write(&self.path, VERSION, format!("{uid}\n{more}").as_bytes())?;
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
        let (dir, spec) = (tempfile::tempdir().unwrap(), PoolSpec::Shared { path: "/mnt".into() });
        let known = PoolRecord::read(dir.path(), "nfs", &spec).unwrap();
        assert_eq!(known.uid(), "");
        known.verify("nfs", "one").unwrap();
        known.verify("nfs", "one").unwrap();
        let known = PoolRecord::read(dir.path(), "nfs", &spec).unwrap();
        assert_eq!(known.uid(), "one");
        let error = known.verify("nfs", "two").unwrap_err().to_string();
        assert!(error.contains("instead of one: mount the correct"), "{error}");
        assert_eq!(PoolRecord::read(dir.path(), "nfs", &spec).unwrap().uid(), "one");
        assert_eq!(PoolRecord::read(dir.path(), "main", &spec).unwrap().uid(), "");
    }

    #[test]
    fn another_lvm_or_zfs_pool_with_the_same_name_is_rejected() {
        let dir = tempfile::tempdir().unwrap();
        let zfs = |dataset: &str| PoolSpec::Zfs { dataset: dataset.into() };
        let lvm = PoolSpec::Lvm { vg: "data".into(), thin_pool: "thin".into() };
        // Each further pool is one that the operator has given the same id.
        for (spec, own) in [(zfs("tank/a"), "1"), (zfs("tank/b"), "2"), (lvm, "3")] {
            let verify = |found| {
                PoolRecord::read(dir.path(), "main", &spec).unwrap().verify_native(&spec, found)
            };
            verify(own).unwrap();
            let error = verify("other").unwrap_err();
            assert!(error.is_temporary() && error.to_string().contains("another pool"), "{error}");
            verify(own).unwrap();
        }
    }

    #[test]
    fn a_directory_pool_must_be_mounted() {
        let dir = tempfile::tempdir().unwrap();
        let [root, away, other] = ["pool", "away", "other"].map(|name| dir.path().join(name));
        let verify = |root: &Path| {
            std::fs::create_dir_all(root.join("volumes")).unwrap();
            let spec = PoolSpec::Dir { path: root.to_owned() };
            PoolRecord::read(dir.path(), "main", &spec).unwrap().verify_directory(root)
        };
        verify(&root).unwrap();
        std::fs::rename(&root, &away).unwrap();
        assert!(verify(&root).unwrap_err().to_string().contains("mount its filesystem"));
        std::fs::remove_dir_all(&root).unwrap();
        std::fs::rename(&away, &root).unwrap();
        verify(&root).unwrap();

        std::fs::write(root.join("volumes/one"), "").unwrap();
        std::fs::write(root.join(MARKER), "damaged").unwrap();
        verify(&root).unwrap();
        verify(&other).unwrap();
    }
}
