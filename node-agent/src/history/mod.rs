//! The history of each domain's resource use, for graphs. It is not used for billing.
//!
//! A domain's task adds a [`Reading`] every two seconds. The last five minutes stay in memory
//! (`recent`). Once a minute, the new averages are merged into `STATE/history/<uid>` (`file`).
//!
//! The file outlives the domain's directory, because the agent does not know whether a domain that
//! leaves was moved or deleted. It offers the file to the leader, which makes the new node fetch it
//! (`transfer`). [`HistoryServer`] serves the controllers and the other agents.
//!
//! Each history belongs to one tenant. It is never returned for another, and is erased when the
//! domain runs under another (I8).
//!
//! The files have a fixed size and are not replicated: samples would dominate Raft's load, and
//! losing them with a node costs no money.

mod bucket;
mod file;
mod reading;
mod recent;
mod server;
#[cfg(test)]
mod tests;
mod transfer;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use drover_proto::agent::v1::Symptoms;
use drover_proto::v1::{Metrics, MetricsRange};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep};

use crate::error::{Error, blocking};
use crate::net::firewall::DropCounters;
use crate::state::state_entry::StateEntry;
use bucket::{Bucket, add_to, is_within};
use file::{Content, Ring, Writer};
pub use reading::Reading;
pub(crate) use reading::tap_counters;
use recent::Recent;
pub use server::HistoryServer;
use transfer::Leftover;

/// A killed agent loses up to this much of each history.
const SAVE_INTERVAL: Duration = Duration::from_secs(60);

/// The domain and the tenant that a history belongs to.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Owner {
    /// `domains/{id}`.
    pub domain: String,
    /// The tenant's id, or empty.
    pub tenant: String,
}

/// The histories of the node's domains. Clones share them. Times are in seconds since 1970.
#[derive(Clone, Debug)]
pub struct Histories {
    directory: PathBuf,
    state: Arc<Mutex<State>>,
    /// Held by blocking threads while they use a file. It is locked before `state`.
    files: Arc<Mutex<()>>,
    /// Notified when a domain leaves the node.
    departures: Arc<Notify>,
}

/// All keys are domain uids.
#[derive(Debug, Default)]
struct State {
    /// The domains of this node.
    held: BTreeSet<String>,
    recent: BTreeMap<String, Recent>,
    /// The files of other domains.
    leftovers: BTreeMap<String, Leftover>,
}

/// The wall clock, in seconds since 1970.
#[must_use]
pub fn now() -> u64 {
    crate::meter::now_us() / 1_000_000
}

impl Histories {
    /// The histories in a state directory.
    #[must_use]
    pub fn new(state_dir: &Path) -> Self {
        Self {
            directory: StateEntry::History.path(state_dir),
            state: Arc::default(),
            files: Arc::default(),
            departures: Arc::default(),
        }
    }

    /// Keeps the history of a domain that is on this node.
    pub fn hold(&self, uid: &str) {
        let mut state = self.state.lock();
        state.held.insert(uid.to_owned());
        state.leftovers.remove(uid);
    }

    /// Offers the history of a domain that has left the node.
    pub fn release(&self, uid: &str) {
        self.state.lock().held.remove(uid);
        self.departures.notify_one();
    }

    /// Adds a reading of a running guest.
    pub fn record(&self, uid: &str, owner: Owner, reading: Reading, now: u64) {
        let mut state = self.state.lock();
        let recent = state.recent.entry(uid.to_owned()).or_default();
        if recent.owner != owner {
            *recent = Recent::new(owner);
        }
        recent.add_reading(reading, now);
    }

    /// Adds a reading of the cumulative counters of a domain's firewall.
    pub(crate) fn record_drops(&self, uid: &str, total: DropCounters, now: u64) {
        if let Some(recent) = self.state.lock().recent.get_mut(uid) {
            recent.add_drops(total, now);
        }
    }

    /// Writes the new averages of all domains.
    ///
    /// # Errors
    /// The last error of the disk. The averages that could not be written are lost.
    pub async fn save(&self) -> Result<(), Error> {
        let histories = self.clone();
        blocking(move || {
            let uids: Vec<String> = histories.state.lock().recent.keys().cloned().collect();
            let errors = uids.iter().filter_map(|uid| histories.save_one(uid).err());
            errors.reduce(|_, later| later).map_or(Ok(()), Err)
        })
        .await
    }

    fn save_one(&self, uid: &str) -> Result<(), Error> {
        let _files = self.files.lock();
        let mut state = self.state.lock();
        let Some(recent) = state.recent.get_mut(uid) else { return Ok(()) };
        let (owner, minutes) = (recent.owner.clone(), std::mem::take(&mut recent.unsaved));
        if !state.held.contains(uid) {
            state.recent.remove(uid);
        }
        drop(state);
        if minutes.is_empty() {
            return Ok(());
        }
        let both = |minute: Bucket| [(Ring::Minutes, minute), (Ring::Hours, minute.in_hour())];
        self.write(uid, &owner, minutes.into_iter().flat_map(both))
    }

    /// Saves the histories periodically, and deletes those that no node has fetched in time.
    pub async fn keep_saved(self) -> ! {
        let mut has_failed = false;
        loop {
            sleep(SAVE_INTERVAL).await;
            let result = self.save().await.and(self.scan(Instant::now()).await);
            if let (Err(error), false) = (&result, has_failed) {
                tracing::warn!(%error, "cannot write the domains' metrics; graphs will have gaps");
            }
            has_failed = result.is_err();
        }
    }

    /// A domain's points in the range that ends at `now`.
    async fn metrics(
        &self,
        uid: String,
        tenant: String,
        range: MetricsRange,
        now: u64,
    ) -> Result<Metrics, Error> {
        let histories = self.clone();
        blocking(move || {
            let _files = histories.files.lock();
            let ring = match range {
                MetricsRange::Live => None,
                MetricsRange::Month => Some(Ring::Hours),
                _ => Some(Ring::Minutes),
            };
            let mut buckets = Vec::new();
            if let Some(ring) = ring {
                let content = histories.read(&uid)?;
                if content.owner().is_some_and(|owner| owner.tenant == tenant) {
                    buckets.extend(content.buckets(ring));
                }
            }
            let unmeasured_fields = histories.with_recent(&uid, &tenant, |recent| {
                let newest = if ring.is_some() { &recent.unsaved } else { &recent.live };
                for bucket in newest {
                    let by_hour = range == MetricsRange::Month;
                    add_to(&mut buckets, if by_hour { bucket.in_hour() } else { *bucket });
                }
                recent.last.as_ref().map(Reading::unmeasured_fields).unwrap_or_default()
            });
            buckets.retain(|bucket| is_within(range, now, bucket.index));
            buckets.sort_unstable_by_key(|bucket| bucket.index);
            Ok(Metrics {
                step: prost_types::Duration::try_from(range.step()).ok(),
                points: buckets.iter().map(|bucket| bucket.point(range)).collect(),
                unmeasured_fields,
            })
        })
        .await
    }

    fn symptoms(&self, uid: &str, tenant: &str, now: u64) -> Symptoms {
        self.with_recent(uid, tenant, |recent| recent.symptoms(now))
    }

    /// Reads the measurements in memory, if they are of this tenant.
    fn with_recent<T: Default>(
        &self,
        uid: &str,
        tenant: &str,
        read: impl FnOnce(&Recent) -> T,
    ) -> T {
        let state = self.state.lock();
        let recent = state.recent.get(uid).filter(|recent| recent.owner.tenant == tenant);
        recent.map(read).unwrap_or_default()
    }

    /// Blocks. The caller holds `files`, as for [`Self::write`].
    fn read(&self, uid: &str) -> Result<Content, Error> {
        let path = self.directory.join(uid);
        Content::read(&path).map_err(|error| Error::io("read", &path, error))
    }

    fn write(
        &self,
        uid: &str,
        owner: &Owner,
        mut buckets: impl Iterator<Item = (Ring, Bucket)>,
    ) -> Result<(), Error> {
        let path = self.directory.join(uid);
        drover_atomic_file::private::create_dir(&self.directory)
            .and_then(|()| Writer::open(&path, owner))
            .and_then(|file| buckets.try_for_each(|(ring, bucket)| file.add(ring, bucket)))
            .map_err(|error| Error::io("write", &path, error))
    }
}
