//! Detects that this member's history contradicts the leader's.
//!
//! Raft assumes that a disk keeps what was synced. A member that is reverted to a VM snapshot
//! breaks this: it can help elect a leader that lacks committed entries. Raft itself never looks at
//! committed entries again, so a follower checks three things:
//!
//! - It still has the entries that it acknowledged to this leader.
//! - The leader's entries have the same terms as its own committed ones.
//! - Its rows have the leader's hash at the same index. Two histories can use the same terms.
//!
//! A member that fails a check is quarantined: it exits and does not start again. Otherwise it
//! would vote after a restart, or a snapshot would overwrite what may be the only copy of
//! acknowledged writes.

use raft::eraftpb::{Message, MessageType};

use super::{Core, Fatal, Waiter};
use crate::store::{Batch, Engine, Family};

/// The reason for the quarantine, as text.
const KEY_QUARANTINE: &[u8] = b"quarantine";

/// The hash of the leader's rows at an applied index.
pub(super) struct Checkpoint {
    index: u64,
    content_hash: u64,
}

pub(super) fn check_quarantine(engine: &dyn Engine) -> Result<(), Fatal> {
    match engine.get(Family::State, KEY_QUARANTINE)? {
        Some(reason) => Err(Fatal::Diverged(String::from_utf8_lossy(&reason).into_owned())),
        None => Ok(()),
    }
}

impl<C: Waiter, R: Waiter> Core<C, R> {
    /// Adds the applied position and hash to a heartbeat. raft-rs neither sets nor reads these
    /// fields of a heartbeat, so older members ignore them, and send index 0.
    pub(super) fn add_checkpoint(&self, message: &mut Message) {
        if message.msg_type() == MessageType::MsgHeartbeat {
            (message.index, message.log_term) = (self.applied.index, self.applied.term);
            message.reject_hint = self.state.content_hash();
        }
    }

    /// Checks a leader's message before Raft acts on it.
    pub(super) fn check_history(&mut self, message: &Message) -> Result<(), Fatal> {
        // Only a current leader must have all committed entries.
        if message.term < self.raw.raft.term {
            return Ok(());
        }
        match message.msg_type() {
            MessageType::MsgHeartbeat => self.check_heartbeat(message),
            MessageType::MsgAppend => {
                self.check_term(message.index, message.log_term)?;
                message
                    .entries
                    .iter()
                    .try_for_each(|entry| self.check_term(entry.index, entry.term))
            }
            MessageType::MsgSnapshot => {
                let metadata = message.get_snapshot().get_metadata();
                self.check_term(metadata.index, metadata.term)
            }
            _ => Ok(()),
        }
    }

    fn check_heartbeat(&mut self, message: &Message) -> Result<(), Fatal> {
        // A heartbeat's commit index never exceeds what its receiver has acknowledged.
        let last = self.raw.raft.raft_log.last_index();
        if message.commit > last {
            return self.quarantine(format!(
                "the data directory was rolled back or has lost writes: its log ends at entry {last}, but this \
                 member has acknowledged entry {}",
                message.commit
            ));
        }
        if message.index == 0 {
            return Ok(());
        }
        self.check_term(message.index, message.log_term)?;
        // Keep an earlier checkpoint, or a member that always lags would never reach one.
        self.checkpoint
            .get_or_insert(Checkpoint { index: message.index, content_hash: message.reject_hint });
        self.compare_checkpoint()
    }

    fn check_term(&self, index: u64, leader_term: u64) -> Result<(), Fatal> {
        let log = &self.raw.raft.raft_log;
        // Term 0 stands for an entry that the leader has compacted.
        if index > log.committed || leader_term == 0 {
            return Ok(());
        }
        let oldest = log.first_index() - 1;
        let own_term = log.term(index.max(oldest))?;
        // For a compacted entry, only an upper bound on its term is known, because terms never
        // decrease.
        if leader_term == own_term || index < oldest && leader_term < own_term {
            return Ok(());
        }
        self.diverged(index)
    }

    /// Compares the rows with the leader's, once this member has reached the checkpoint.
    pub(super) fn compare_checkpoint(&mut self) -> Result<(), Fatal> {
        let applied = self.applied.index;
        match self.checkpoint.take_if(|checkpoint| checkpoint.index <= applied) {
            Some(Checkpoint { index, content_hash })
                if index == applied && content_hash != self.state.content_hash() =>
            {
                self.diverged(index)
            }
            _ => Ok(()),
        }
    }

    fn diverged(&self, index: u64) -> Result<(), Fatal> {
        self.quarantine(format!(
            "this member's data has diverged from the leader's at log entry {index}. Either it was started empty \
             without --join, or another member's disk was rolled back: then this directory may hold acknowledged \
             writes that the cluster has lost"
        ))
    }

    fn quarantine(&self, reason: String) -> Result<(), Fatal> {
        let mut batch = Batch::default();
        batch.put(Family::State, KEY_QUARANTINE, reason.clone().into_bytes());
        self.engine.write(batch, true)?;
        Err(Fatal::Diverged(reason))
    }
}
