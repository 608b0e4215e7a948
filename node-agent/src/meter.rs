//! Meters the domains' resource usage and delivers it to the controller exactly once.
//!
//! A VMM's counters are monotonic. The journal holds the last reading of each VMM and the deltas
//! not yet committed, in one atomically replaced file, so the first reading after a restart covers
//! anything that was not written. Deltas are sent in numbered batches. A batch is persisted first
//! and resent unchanged until it is acknowledged; the controller commits each number once.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use drover_proto::USAGE_ENTRIES_MAX;
use drover_proto::agent::v1::meter_service_client::MeterServiceClient;
use drover_proto::agent::v1::{
    BookUsageRequest, MeterReading, UsageBatch, UsageEntry, UsageJournal,
};
use drover_proto::v1::Consumed;
use drover_proto::vmm::v1::VmmStatus;
use parking_lot::{Mutex, MutexGuard};
use prost::Message;
use tokio::time::{sleep, timeout};
use tonic::transport::Channel;

use crate::error::{Error, blocking};
use crate::state::state_entry::StateEntry;

const FILE_VERSION: u32 = 1;
/// A power failure loses the usage of up to this interval, plus the two seconds between VMM
/// readings.
const SAVE_INTERVAL: Duration = Duration::from_secs(10);
/// The batch interval is this time multiplied by the number of domains, within the bounds below, so
/// a node writes about one row every three seconds. A node that never returns loses one interval.
const BOOK_INTERVAL: Duration = Duration::from_secs(3);
const BOOK_INTERVAL_MIN: Duration = Duration::from_secs(10);
const BOOK_INTERVAL_MAX: Duration = Duration::from_secs(300);
const BOOK_TIMEOUT: Duration = Duration::from_secs(15);
/// While no controller accepts batches, usage beyond this many entries is merged into each domain's
/// last entry.
const ENTRIES_MAX: usize = 10_000;
const HOUR_US: u64 = 3_600_000_000;
/// A delta is spread over the time since the previous reading, up to this limit.
const SPREAD_MAX_US: u64 = 31 * 24 * HOUR_US;

/// The node's usage journal. Clones share it.
#[derive(Debug, Clone)]
pub struct Meter {
    path: PathBuf,
    journal: Arc<Mutex<UsageJournal>>,
    /// The file's content. Locked during writes, so that an older journal cannot replace a newer
    /// one.
    saved: Arc<Mutex<UsageJournal>>,
}

impl Meter {
    /// Opens the journal in a state directory. An unreadable journal is replaced, since running
    /// guests takes priority over metering.
    #[must_use]
    pub fn open(state_dir: &Path, now_us: u64) -> Self {
        let path = StateEntry::Usage.path(state_dir);
        let read =
            drover_storage::read(&path).map_err(|error| error.to_string()).and_then(|record| {
                record
                    .map(|record| UsageJournal::decode(&record.payload[..]))
                    .transpose()
                    .map_err(|error| error.to_string())
            });
        let current = read.unwrap_or_else(|error| {
            tracing::error!(
                error,
                "cannot read the usage journal; usage not yet sent to the controllers is lost"
            );
            None
        });
        let journal = current.clone().unwrap_or_else(|| UsageJournal {
            id: uuid::Uuid::new_v4().to_string(),
            created_us: now_us,
            ..UsageJournal::default()
        });
        Self {
            path,
            journal: Arc::new(journal.into()),
            saved: Arc::new(current.unwrap_or_default().into()),
        }
    }

    fn lock(&self) -> MutexGuard<'_, UsageJournal> {
        self.journal.lock()
    }

    /// Adds a VMM reading for `domains/{id}`. Duplicate and stale readings add nothing.
    pub fn take(&self, domain: &str, uid: &str, reading: MeterReading) {
        let mut journal = self.lock();
        let before = match journal.readings.get(uid) {
            Some(current) if current.started_us == reading.started_us => *current,
            // An earlier journal may have counted this VMM up to here.
            _ if reading.started_us < journal.created_us => reading,
            _ => MeterReading { total: None, read_us: reading.started_us, ..reading },
        };
        let counted = before.total.unwrap_or_default();
        let total = reading.total.unwrap_or_default().zip(counted, u64::max);
        journal.readings.insert(uid.to_owned(), MeterReading { total: Some(total), ..reading });
        let more = total.zip(counted, u64::saturating_sub);
        for (hour, consumed) in spread(more, before.read_us, reading.read_us) {
            let is_full = journal.entries.len() >= ENTRIES_MAX;
            let last = journal.entries.iter_mut().rfind(|entry| entry.domain_uid == uid);
            match last.filter(|entry| entry.hour == hour || is_full) {
                Some(entry) => *entry.consumed.get_or_insert_default() += consumed,
                None => journal.entries.push(UsageEntry {
                    domain: domain.to_owned(),
                    domain_uid: uid.to_owned(),
                    hour,
                    consumed: Some(consumed),
                }),
            }
        }
    }

    /// The counters of a domain's last reading.
    pub(crate) fn total(&self, uid: &str) -> Option<Consumed> {
        self.lock().readings.get(uid)?.total
    }

    /// Drops the last reading of a domain that has left the node.
    pub fn forget(&self, uid: &str) {
        self.lock().readings.remove(uid);
    }

    /// Writes the journal durably, if it has changed.
    ///
    /// # Errors
    /// The disk failed.
    pub async fn save(&self) -> Result<(), Error> {
        let meter = self.clone();
        blocking(move || {
            let mut saved = meter.saved.lock();
            let journal = meter.lock().clone();
            if journal != *saved {
                drover_storage::write(&meter.path, FILE_VERSION, &journal.encode_to_vec())?;
                *saved = journal;
            }
            Ok(())
        })
        .await
    }

    /// Saves the journal periodically.
    pub async fn keep_saved(self) -> ! {
        loop {
            if let Err(error) = self.save().await {
                tracing::warn!(%error, "cannot write the usage journal");
            }
            sleep(SAVE_INTERVAL).await;
        }
    }

    /// Sends all pending usage to the leader; `node` is `nodes/{id}`.
    ///
    /// # Errors
    /// A batch was not acknowledged. The next call resends it.
    pub async fn book(&self, node: &str, leader: Channel) -> Result<(), String> {
        let mut client = MeterServiceClient::new(leader);
        // Usage added meanwhile is left for the next call.
        let batches = {
            let journal = self.lock();
            let is_unconfirmed =
                journal.batch.as_ref().is_some_and(|batch| !batch.entries.is_empty());
            journal.entries.len().div_ceil(USAGE_ENTRIES_MAX) + usize::from(is_unconfirmed)
        };
        for _ in 0..batches {
            let request = BookUsageRequest { node: node.to_owned(), batch: Some(self.batch()) };
            self.save().await.map_err(|error| error.to_string())?;
            let answer = timeout(BOOK_TIMEOUT, client.book_usage(request)).await;
            answer
                .map_err(|_| "the controller is not responding")?
                .map_err(|status| status.message().to_owned())?;
            self.lock().batch.get_or_insert_default().entries.clear();
        }
        Ok(())
    }

    /// Sends usage periodically for the duration of a session.
    pub(crate) async fn keep_booked(&self, node: &str, leader: Channel) -> ! {
        let mut last_error = None;
        // Add jitter: all agents connect to a new leader at once.
        let mut share = f64::from(uuid::Uuid::new_v4().as_bytes()[0]) / 255.0;
        loop {
            let domains = u32::try_from(self.lock().readings.len()).unwrap_or(u32::MAX);
            let interval =
                BOOK_INTERVAL.saturating_mul(domains).clamp(BOOK_INTERVAL_MIN, BOOK_INTERVAL_MAX);
            sleep(interval.mul_f64(std::mem::replace(&mut share, 1.0))).await;
            let error = self.book(node, leader.clone()).await.err();
            if let (Some(error), None) = (&error, &last_error) {
                tracing::warn!(
                    error,
                    "cannot send usage to the controller; keeping it for a retry"
                );
            }
            last_error = error;
        }
    }

    /// Returns the unacknowledged batch, or else a new one.
    fn batch(&self) -> UsageBatch {
        let UsageJournal { id, entries, batch, .. } = &mut *self.lock();
        let batch = batch.get_or_insert_default();
        if batch.entries.is_empty() {
            let entries = entries.drain(..entries.len().min(USAGE_ENTRIES_MAX)).collect();
            *batch = UsageBatch { journal: id.clone(), sequence: batch.sequence + 1, entries };
        }
        batch.clone()
    }
}

/// Microseconds since 1970.
#[must_use]
pub fn now_us() -> u64 {
    UNIX_EPOCH.elapsed().map_or(0, |time| u64::try_from(time.as_micros()).unwrap_or(u64::MAX))
}

/// Extracts a reading from a VMM's status.
pub(crate) fn reading(status: &VmmStatus) -> MeterReading {
    if status.consumed.is_some() {
        return MeterReading {
            started_us: status.started_us,
            total: status.consumed,
            read_us: now_us(),
        };
    }
    // Older VMMs have fewer counters and reset them at each guest reboot. Treat them as older than
    // the journal, so that counting starts at their first reading.
    let total = Consumed {
        running_ms: status.uptime_ms,
        vcpu_ms: status.uptime_ms.saturating_mul(status.vcpus.into()),
        memory_mib_ms: status.uptime_ms.saturating_mul(status.memory_bytes >> 20),
        net_in_bytes: status.net_rx_bytes,
        net_out_bytes: status.net_tx_bytes,
        ..Consumed::default()
    };
    let started_us = u64::from(status.reboot_count) * 2 + u64::from(status.uptime_ms > 0);
    MeterReading { started_us, total: Some(total), read_us: now_us() }
}

/// Distributes usage proportionally over the hours between two times, with no rounding loss.
fn spread(mut rest: Consumed, from_us: u64, to_us: u64) -> Vec<(i64, Consumed)> {
    let mut from_us = from_us.clamp(to_us.saturating_sub(SPREAD_MAX_US), to_us);
    let mut parts = Vec::new();
    while rest != Consumed::default() {
        let hour = from_us / HOUR_US;
        let end_us = ((hour + 1) * HOUR_US).min(to_us);
        let share = |all: u64, _| {
            (u128::from(all) * u128::from(end_us - from_us) / u128::from(to_us - from_us)) as u64
        };
        let part = if end_us == to_us { rest } else { rest.zip(rest, share) };
        parts.push((hour as i64, part));
        (rest, from_us) = (rest.zip(part, u64::saturating_sub), end_us);
    }
    parts
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sent(started_us: u64, net_out_bytes: u64, read_us: u64) -> MeterReading {
        MeterReading {
            started_us,
            total: Some(Consumed { net_out_bytes, ..Consumed::default() }),
            read_us,
        }
    }

    fn hours(meter: &Meter) -> Vec<(i64, u64)> {
        meter
            .lock()
            .entries
            .iter()
            .map(|entry| (entry.hour, entry.consumed.unwrap().net_out_bytes))
            .collect()
    }

    #[test]
    fn usage_during_agent_downtime_is_spread_over_its_hours() {
        let dir = tempfile::tempdir().unwrap();
        let meter = Meter::open(dir.path(), 0);
        meter.take("domains/a", "u", sent(HOUR_US / 2, 401, 5 * HOUR_US / 2));
        // A stale reading, with the clock set back.
        meter.take("domains/a", "u", sent(HOUR_US / 2, 300, 2 * HOUR_US));
        assert_eq!(hours(&meter), [(0, 100), (1, 200), (2, 101)]);
    }

    #[test]
    fn a_damaged_journal_counts_nothing_twice() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(StateEntry::Usage.path(dir.path()), "damaged").unwrap();
        let meter = Meter::open(dir.path(), 10);
        meter.take("domains/a", "u", sent(5, 1000, 20));
        meter.take("domains/a", "u", sent(5, 1007, 30));
        assert_eq!(hours(&meter), [(0, 7)]);
    }
}
