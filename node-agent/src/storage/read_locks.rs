//! The volumes that this agent has locked for a transfer. A VMM could not open them, so a start
//! waits for the transfer's end instead of failing.

use std::sync::{Arc, Weak};

use parking_lot::Mutex;

/// The uids of the locked volumes.
#[derive(Debug, Default)]
pub(super) struct ReadLocks(Mutex<Vec<Weak<str>>>);

impl ReadLocks {
    /// Lists the volume until the result is dropped.
    pub(super) fn add(&self, volume: &str) -> Arc<str> {
        let (entry, mut all) = (Arc::<str>::from(volume), self.0.lock());
        all.retain(|other| other.strong_count() > 0);
        all.push(Arc::downgrade(&entry));
        entry
    }

    pub(super) fn contains(&self, volume: &str) -> bool {
        self.0.lock().iter().filter_map(Weak::upgrade).any(|uid| &*uid == volume)
    }
}
