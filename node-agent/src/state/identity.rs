//! The node's persistent identity: its name, UUID and cluster. The state directory also holds the
//! highest Raft term seen, so that a deposed leader cannot stop domains even right after an agent
//! restart. The file `cluster` pins the cluster's random identity, so that a new cluster with the
//! same name is not mistaken for it.

use std::fs::File;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use crate::error::Error;
use crate::host::process::try_lock;
use crate::state::records::{load_json, save_json};
use crate::state::state_entry::StateEntry;

const IDENTITY_VERSION: u32 = 1;
const TERM_VERSION: u32 = 1;
const CLUSTER_VERSION: u32 = 1;

/// The node's identity.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Identity {
    /// Its id, without `nodes/`.
    pub node: String,
    /// The cluster that it belongs to.
    pub cluster_id: String,
    /// A UUID, generated when the state directory is created.
    pub uid: String,
}

/// The state directory, locked exclusively for the lifetime of this value.
#[derive(Debug)]
pub struct StateDir {
    /// The node's identity.
    pub identity: Identity,
    term_path: PathBuf,
    term: u64,
    cluster_path: PathBuf,
    cluster_uid: String,
    _lock: File,
}

#[derive(Debug, Default, Serialize, Deserialize)]
struct Term {
    term: u64,
}

impl StateDir {
    /// Locks the state directory. On first use, creates it and generates the node's UUID.
    ///
    /// # Errors
    /// The directory belongs to another node or cluster, or is locked by another agent.
    pub fn open(state_dir: &Path, node: &str, cluster_id: &str) -> Result<Self, Error> {
        drover_storage::create_dir(state_dir)?;
        let lock_path = StateEntry::Lock.path(state_dir);
        let lock = try_lock(&lock_path)
            .map_err(|err| Error::io("lock", &lock_path, err))?
            .ok_or_else(|| Error::InUse(state_dir.to_owned()))?;
        let path = StateEntry::Node.path(state_dir);
        let identity = match load_json::<Identity>(&path, IDENTITY_VERSION)? {
            Some(found) => found,
            None => {
                let made = Identity {
                    node: node.to_owned(),
                    cluster_id: cluster_id.to_owned(),
                    uid: uuid::Uuid::new_v4().to_string(),
                };
                save_json(&path, IDENTITY_VERSION, &made)?;
                made
            }
        };
        if identity.node != node || identity.cluster_id != cluster_id {
            return Err(Error::OtherIdentity {
                path: state_dir.to_owned(),
                node: identity.node,
                cluster: identity.cluster_id,
                given_node: node.to_owned(),
                given_cluster: cluster_id.to_owned(),
            });
        }
        let term_path = StateEntry::Term.path(state_dir);
        let term = load_json::<Term>(&term_path, TERM_VERSION)?.unwrap_or_default().term;
        let cluster_path = StateEntry::Cluster.path(state_dir);
        let cluster_uid = load_json(&cluster_path, CLUSTER_VERSION)?.unwrap_or_default();
        Ok(Self { identity, term_path, term, cluster_path, cluster_uid, _lock: lock })
    }

    /// The pinned cluster identity; empty until a controller has sent one.
    pub(crate) fn cluster_uid(&self) -> &str {
        &self.cluster_uid
    }

    /// Pins a cluster identity, durably.
    pub(crate) fn pin_cluster(&mut self, uid: &str) -> Result<(), Error> {
        save_json(&self.cluster_path, CLUSTER_VERSION, &uid)?;
        uid.clone_into(&mut self.cluster_uid);
        Ok(())
    }

    /// The greatest term seen.
    pub fn term(&self) -> u64 {
        self.term
    }

    /// Persists `term` if it is higher than the current one.
    pub fn raise_term(&mut self, term: u64) -> Result<(), Error> {
        if term > self.term {
            save_json(&self.term_path, TERM_VERSION, &Term { term })?;
            self.term = term;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_node_keeps_its_uid_and_its_term() {
        let dir = tempfile::tempdir().unwrap();
        let state = dir.path().join("state");
        let mut home = StateDir::open(&state, "host1", "c1").unwrap();
        let uid = home.identity.uid.clone();
        assert!(crate::desired::is_uid(&uid));
        home.raise_term(7).unwrap();
        home.raise_term(3).unwrap();
        let err = StateDir::open(&state, "host1", "c1").unwrap_err();
        assert!(matches!(err, Error::InUse(_)), "{err}");
        drop(home);
        let home = StateDir::open(&state, "host1", "c1").unwrap();
        assert_eq!((home.identity.uid.as_str(), home.term()), (uid.as_str(), 7));
    }

    #[test]
    fn another_nodes_directory_is_refused_and_left_alone() {
        let dir = tempfile::tempdir().unwrap();
        drop(StateDir::open(dir.path(), "host1", "c1").unwrap());
        for (node, cluster) in [("host2", "c1"), ("host1", "c2")] {
            let err = StateDir::open(dir.path(), node, cluster).unwrap_err();
            let text = err.to_string();
            assert!(text.starts_with("--state-dir") && text.contains("node host1"), "{text}");
            assert!(text.contains(node) && text.contains(cluster), "{text}");
            assert_eq!(err.exit_code(), 3);
        }
        StateDir::open(dir.path(), "host1", "c1").unwrap();
    }

    #[test]
    fn a_corrupt_identity_is_not_regenerated() {
        let dir = tempfile::tempdir().unwrap();
        drop(StateDir::open(dir.path(), "host1", "c1").unwrap());
        std::fs::write(dir.path().join("node"), "drover-record 1 len").unwrap();
        let err = StateDir::open(dir.path(), "host1", "c1").unwrap_err().to_string();
        assert!(err.contains("damaged"), "{err}");
    }
}
