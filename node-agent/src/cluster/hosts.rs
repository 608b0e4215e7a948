//! The addresses of the cluster's machines and networks. They are stored, so that guests are kept from
//! them before a controller is reached.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use drover_proto::agent::v1::Hosts;
use parking_lot::Mutex;
use prost::Message;

use crate::error::blocking;
use crate::state::state_entry::StateEntry;

const VERSION: u32 = 1;

/// Clones share the addresses.
#[derive(Debug, Clone)]
pub(crate) struct KnownHosts {
    current: Arc<Mutex<Hosts>>,
    path: PathBuf,
}

impl KnownHosts {
    /// Reads the addresses that an earlier process has stored. Blocks.
    pub(crate) fn open(state_dir: &Path) -> Self {
        let path = StateEntry::Hosts.path(state_dir);
        let record = drover_storage::read(&path).unwrap_or_else(|error| {
            tracing::warn!(%error, "ignoring the stored addresses of the cluster's machines");
            None
        });
        let record = record.filter(|record| record.version == VERSION);
        let stored = record.and_then(|record| Hosts::decode(&record.payload[..]).ok());
        Self { current: Arc::new(Mutex::new(stored.unwrap_or_default())), path }
    }

    pub(crate) fn get(&self) -> Hosts {
        self.current.lock().clone()
    }

    /// Takes a controller's message, and stores the result.
    pub(crate) async fn learn(&self, mut hosts: Hosts) {
        let known = self.get();
        if !hosts.is_complete {
            hosts.addresses.extend_from_slice(&known.addresses);
        }
        hosts.addresses.sort_unstable();
        hosts.addresses.dedup();
        if hosts == known {
            return;
        }
        let (path, bytes) = (self.path.clone(), hosts.encode_to_vec());
        *self.current.lock() = hosts;
        let stored = blocking(move || Ok(drover_storage::write(&path, VERSION, &bytes)?));
        if let Err(error) = stored.await {
            tracing::warn!(%error, "cannot store the addresses of the cluster's machines");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn addresses_survive_a_restart_and_only_a_complete_list_removes_one() {
        let dir = tempfile::tempdir().unwrap();
        for (listed, is_complete, expected) in [
            (&["10.0.0.1", "10.0.0.2"][..], true, "10.0.0.1 10.0.0.2"),
            (&[], false, "10.0.0.1 10.0.0.2"),
            (&["10.0.0.3", "10.0.0.1"], false, "10.0.0.1 10.0.0.2 10.0.0.3"),
            (&["10.0.0.3"], true, "10.0.0.3"),
        ] {
            let addresses = listed.iter().map(|text| (*text).to_owned()).collect();
            let hosts = Hosts { addresses, is_complete, ..Hosts::default() };
            KnownHosts::open(dir.path()).learn(hosts).await;
            assert_eq!(KnownHosts::open(dir.path()).get().addresses.join(" "), expected);
        }
    }
}
