//! Controller addresses: the configured ones, plus those learned from the leader when membership
//! changes.

use std::path::{Path, PathBuf};

use tokio::sync::watch;

use crate::error::blocking;
use crate::state::records::{load_json, save_json};
use crate::state::state_entry::StateEntry;

const VERSION: u32 = 1;
/// Larger than the maximum number of cluster members.
const LEARNED_MAX: usize = 16;

/// Clones share the learned addresses.
#[derive(Debug, Clone, Default)]
pub(crate) struct Controllers {
    /// From `--controller` or the join token. Never dropped, since they may point to a load
    /// balancer.
    configured: Vec<String>,
    learned: watch::Sender<Vec<String>>,
    path: Option<PathBuf>,
}

impl Controllers {
    /// Reads the addresses that an earlier process has learned.
    pub(crate) fn open(state_dir: &Path, configured: Vec<String>) -> Self {
        let path = StateEntry::Controllers.path(state_dir);
        let learned = load_json(&path, VERSION).unwrap_or_else(|error| {
            tracing::warn!(%error, "ignoring the stored addresses of the controllers");
            None
        });
        Self {
            configured,
            learned: watch::Sender::new(learned.unwrap_or_default()),
            path: Some(path),
        }
    }

    /// All addresses, the configured ones first.
    pub(crate) fn addresses(&self) -> Vec<String> {
        let learned = self.learned.borrow();
        let more = learned.iter().filter(|address| !self.is_configured(address));
        self.configured.iter().chain(more).cloned().collect()
    }

    pub(crate) fn is_configured(&self, address: &str) -> bool {
        self.configured.iter().any(|configured| configured == address)
    }

    /// Replaces the learned addresses, and stores them.
    pub(crate) async fn learn(&self, mut addresses: Vec<String>) {
        addresses.truncate(LEARNED_MAX);
        if self.learned.send_replace(addresses.clone()) != addresses
            && let Some(path) = self.path.clone()
            && let Err(error) = blocking(move || save_json(&path, VERSION, &addresses)).await
        {
            tracing::warn!(%error, "cannot store the addresses of the controllers");
        }
    }
}
