//! The node's persistent identity: its name, UUID and cluster. The state directory also holds the
//! highest Raft term seen, so that a deposed leader cannot stop domains even right after an agent
//! restart. The file `cluster` pins the cluster's random identity, so that a new cluster with the
//! same name is not mistaken for it.

use std::fs::File;
use std::path::{Path, PathBuf};

use serde::de::DeserializeOwned;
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
    path: PathBuf,
    /// As on the disk.
    pub(crate) cluster: ClusterMemory,
    _lock: File,
}

/// The cluster's pinned identity, and the newest controller state that the node has seen.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct ClusterMemory {
    /// The pinned cluster identity; empty until a controller has sent one.
    pub(crate) uid: String,
    pub(crate) seen: Seen,
}

/// The newest desired state that the node has received. Older controllers send only the term.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Seen {
    pub(crate) term: u64,
    #[serde(default)]
    pub(crate) revision: u64,
    #[serde(default)]
    pub(crate) group: String,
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
        let loaded = load_json::<Identity>(&path, IDENTITY_VERSION).map_err(|error| match error {
            _ if error.is_damaged_record() => Error::Domain(format!(
                "{error}. To keep the node's domains, remove this file, and join again with the token \
                 from `vpsctl node token {node} --replace`"
            )),
            _ => error,
        });
        let identity = match loaded? {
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
        let cluster = ClusterMemory {
            uid: load_relearned(&StateEntry::Cluster.path(state_dir), CLUSTER_VERSION)?,
            seen: load_relearned(&StateEntry::Term.path(state_dir), TERM_VERSION)?,
        };
        Ok(Self { identity, path: state_dir.to_owned(), cluster, _lock: lock })
    }

    /// Stores this durably. The term is always written, which shows that the disk works.
    pub(crate) fn save(&mut self, cluster: ClusterMemory) -> Result<(), Error> {
        if cluster.uid != self.cluster.uid {
            save_json(&StateEntry::Cluster.path(&self.path), CLUSTER_VERSION, &cluster.uid)?;
        }
        save_json(&StateEntry::Term.path(&self.path), TERM_VERSION, &cluster.seen)?;
        self.cluster = cluster;
        Ok(())
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
    }
}

/// Reads a record that the controllers send again, so that damage need not stop the agent.
fn load_relearned<T: DeserializeOwned + Default>(path: &Path, version: u32) -> Result<T, Error> {
    match load_json(path, version) {
        Err(error) if error.is_damaged_record() => {
            tracing::error!(%error, "ignoring a damaged file; check the node's system disk");
            Ok(T::default())
        }
        loaded => Ok(loaded?.unwrap_or_default()),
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
        let seen = Seen { term: 7, ..Seen::default() };
        home.save(ClusterMemory { seen, ..ClusterMemory::default() }).unwrap();
        let err = StateDir::open(&state, "host1", "c1").unwrap_err();
        assert!(matches!(err, Error::InUse(_)), "{err}");
        drop(home);
        let home = StateDir::open(&state, "host1", "c1").unwrap();
        assert_eq!((home.identity.uid.as_str(), home.cluster.seen.term), (uid.as_str(), 7));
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
