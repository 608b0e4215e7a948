//! Decides how much of the log is kept.

use raft::{ProgressState, StateRole};

use super::{Core, Waiter};
use crate::store::Batch;

/// The log may grow to this multiple of its limits for a follower that has received a snapshot. At
/// 237 writes a second, that leaves five minutes to transfer and install it.
const CATCH_UP_FACTOR: usize = 8;

impl<C: Waiter, R: Waiter> Core<C, R> {
    /// Keeps the log within its limits. `applied` is what Raft knows to be applied.
    pub(super) fn compact(&mut self, applied: u64, batch: &mut Batch) {
        let (limits, needed_after) = (self.options.limits, self.needed_after(applied));
        let log = self.raw.mut_store();
        let mut upto = 0;
        if log.len() as u64 > limits.log_entries_max {
            upto = applied.saturating_sub(limits.log_entries_keep);
        }
        if log.bytes() > limits.log_bytes_max {
            upto = upto.max(log.index_above(limits.log_bytes_max / 2).min(applied));
        }
        let has_room = (log.len() / CATCH_UP_FACTOR) as u64 <= limits.log_entries_max
            && log.bytes() / CATCH_UP_FACTOR <= limits.log_bytes_max;
        match needed_after.filter(|_| has_room) {
            Some(index) => upto = upto.min(index),
            None => self.catching_up.clear(),
        }
        if upto > log.last() - log.len() as u64 {
            log.compact(upto, batch);
        }
    }

    /// The index after which followers with a recent snapshot still need the entries. Without them,
    /// a follower would get one snapshot after another for as long as the load lasts.
    fn needed_after(&mut self, applied: u64) -> Option<u64> {
        let raft = &self.raw.raft;
        if raft.state != StateRole::Leader {
            return None;
        }
        let sending = raft.prs().iter().filter(|(_, peer)| peer.state == ProgressState::Snapshot);
        self.catching_up.extend(sending.map(|(id, peer)| (*id, peer.pending_snapshot)));
        let near = applied.saturating_sub(self.options.limits.log_entries_keep);
        self.catching_up.retain(|id, index| {
            raft.prs().get(*id).is_some_and(|peer| {
                let has_installed = peer.matched >= *index;
                *index = peer.matched.max(*index);
                !has_installed || peer.matched < near
            })
        });
        self.catching_up.values().copied().min()
    }
}
