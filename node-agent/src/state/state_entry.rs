//! The entries of the state directory. Purging the package removes them by name, because a pool may
//! lie beside them, so tests compare this list with the package's and with the agent's source.

use std::path::{Path, PathBuf};

macro_rules! entries {
    ($($(#[$doc:meta])* $entry:ident = $name:literal,)*) => {
        /// A file or directory directly in the state directory.
        #[derive(Debug, Clone, Copy)]
        pub(crate) enum StateEntry {
            $($(#[$doc])* $entry,)*
        }

        const NAMES: &[&str] = &[$($name),*];
    };
}

entries! {
    /// Locked while an agent runs.
    Lock = "agent.lock",
    /// The node's private key and certificate.
    Certificate = "certificate",
    /// The pinned identity of the cluster.
    Cluster = "cluster",
    /// The controllers' addresses.
    Controllers = "controllers",
    /// A directory for each domain.
    Domains = "domains",
    /// The domains' graphs.
    History = "history",
    /// The addresses of the cluster's machines and networks.
    Hosts = "hosts",
    /// The identities of local pools.
    LocalPools = "local-pools",
    /// The node's identity.
    Node = "node",
    /// Space that is released when the disk is full.
    Reserve = "reserve",
    /// The identities of shared pools.
    SharedPools = "shared-pools",
    /// The newest Raft term and revision seen.
    Term = "term",
    /// Each domain's last assignment.
    Assignments = "told",
    /// Usage that the controllers have not stored yet.
    Usage = "usage",
    /// The private key of encrypted private networks.
    WireGuardKey = "wireguard.key",
}

impl StateEntry {
    /// The entry's path in this state directory.
    pub(crate) fn path(self, directory: &Path) -> PathBuf {
        directory.join(NAMES[self as usize])
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::fs;

    use super::*;

    #[test]
    fn purging_the_package_removes_every_entry() {
        let script = include_str!("../../../packaging/debian/drover-agent.postrm");
        let list = script.lines().find_map(|line| line.strip_prefix("STATE_ENTRIES=")).unwrap();
        let purged: BTreeSet<_> = list.trim_matches('"').split(' ').collect();
        assert_eq!(purged, NAMES.iter().copied().collect(), "update drover-agent.postrm");
    }

    #[test]
    fn no_other_code_names_an_entry() {
        let mut paths = vec![Path::new(env!("CARGO_MANIFEST_DIR")).join("src")];
        while let Some(path) = paths.pop() {
            if path.file_stem().is_some_and(|stem| stem == "tests") {
                continue;
            }
            if path.is_dir() {
                paths.extend(fs::read_dir(&path).unwrap().map(|entry| entry.unwrap().path()));
                continue;
            }
            let text = fs::read_to_string(&path).unwrap();
            let code = text.split("#[cfg(test)]\nmod tests {").next().unwrap();
            let code: String = code.split_whitespace().collect();
            for call in ["state_dir.join(", ".state.join(", "state_dir.push(", "spool.join("] {
                assert!(!code.contains(call), "{}: use StateEntry, not {call}", path.display());
            }
        }
    }
}
