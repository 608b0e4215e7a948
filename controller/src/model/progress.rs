//! When each long transfer on a node last advanced. Deadlines follow these times, so that a slow
//! copy continues and a stalled one fails.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher};

use drover_proto::agent::v1::{ObservedBase, ObservedDomain, ObservedSnapshot, ObservedVolume};
use drover_proto::v1::{SnapshotState, VolumeState};

/// The key under which a node's updates of bases count as one transfer. It runs one at a time.
pub(crate) const BASE_UPDATES: &str = "bases";

/// The volumes and snapshot parts being filled, and the domains being migrated, by uid.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Transfers(BTreeMap<String, Transfer>);

#[derive(Clone, Copy, Debug, PartialEq)]
struct Transfer {
    /// Changes whenever the transfer advances.
    position: u64,
    /// `None` until two different positions were reported.
    advanced_ms: Option<u64>,
}

impl Transfers {
    /// Takes the new report of a volume. Its progress is a percentage in the state's reason.
    pub(super) fn take_volume(&mut self, uid: &str, volume: Option<&ObservedVolume>, now_ms: u64) {
        let filling = volume.filter(|volume| volume.state() == VolumeState::Creating);
        let position = filling.filter(|volume| volume.state_reason.ends_with('%')).map(|volume| {
            let mut hasher = DefaultHasher::new();
            volume.state_reason.hash(&mut hasher);
            hasher.finish()
        });
        self.take(uid, position, now_ms);
    }

    /// Takes the new report of a snapshot's part.
    pub(super) fn take_snapshot(
        &mut self,
        uid: &str,
        part: Option<&ObservedSnapshot>,
        now_ms: u64,
    ) {
        let filling = part.filter(|part| part.state() == SnapshotState::Creating);
        self.take(uid, filling.map(|part| part.copied_bytes), now_ms);
    }

    /// Takes the new report of a domain. Skipping zeros and equal blocks is progress too.
    pub(super) fn take_domain(&mut self, uid: &str, domain: Option<&ObservedDomain>, now_ms: u64) {
        let report = domain.and_then(|domain| domain.migration.as_ref()?.report.as_ref());
        let position = report.map(|report| {
            let disks = [report.disk_bytes_sent, report.disk_zero_bytes, report.disk_reused_bytes];
            [report.bytes_sent, report.zero_pages]
                .into_iter()
                .chain(disks)
                .fold(0, u64::wrapping_add)
        });
        self.take(uid, position, now_ms);
    }

    /// Takes the new report of all bases.
    pub(super) fn take_bases(&mut self, bases: &[ObservedBase], now_ms: u64) {
        let done = bases.iter().filter_map(|base| Some(base.copy?.done_bytes));
        self.take(BASE_UPDATES, done.reduce(u64::wrapping_add), now_ms);
    }

    fn take(&mut self, uid: &str, position: Option<u64>, now_ms: u64) {
        match (self.0.get_mut(uid), position) {
            (_, None) => drop(self.0.remove(uid)),
            (None, Some(position)) => {
                self.0.insert(uid.to_owned(), Transfer { position, advanced_ms: None });
            }
            (Some(stored), Some(position)) if stored.position != position => {
                *stored = Transfer { position, advanced_ms: Some(now_ms) };
            }
            (Some(_), Some(_)) => {}
        }
    }

    /// When the transfer last advanced, on the leader's monotonic clock.
    pub(crate) fn advanced_ms(&self, uid: &str) -> Option<u64> {
        self.0.get(uid)?.advanced_ms
    }
}
