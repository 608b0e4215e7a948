//! The inputs, outputs and options of the Raft core.

use std::collections::BTreeMap;

use raft::eraftpb::Message;

use super::super::identity::Identity;
use crate::store::{
    CommitError, EngineError, Leadership, MalformedCommand, MemberChange, MemberId, REPLACE_MEMBER,
    ReadError, Revision, State,
};
use crate::version::ClusterVersion;

/// Retention and queue limits.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    /// Entries that a compaction leaves for slow followers.
    pub log_entries_keep: u64,
    /// Number of entries that triggers log compaction.
    pub log_entries_max: u64,
    /// Log size in bytes that triggers compaction to half that size.
    pub log_bytes_max: usize,
    /// Revisions whose changes are kept for watches.
    pub history_revisions: u64,
    /// Minimum number of revisions removed per history compaction.
    pub history_stride: u64,
    /// Maximum number of queued reads.
    pub reads_waiting_max: usize,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            log_entries_keep: 5_000,
            log_entries_max: 10_000,
            log_bytes_max: 64 << 20,
            history_revisions: 100_000,
            history_stride: 1_000,
            reads_waiting_max: 65_536,
        }
    }
}

/// The startup options of a [`Core`](super::Core).
#[derive(Clone, Debug)]
pub struct Options {
    /// The member's identity.
    pub identity: Identity,
    /// The `host:port` of this member and of the peers used for discovery.
    pub members: BTreeMap<MemberId, String>,
    /// Random at each start, so that read request ids are unique across restarts.
    pub nonce: u64,
    /// Seed for the election timeouts.
    pub seed: u64,
    /// Retention and queue limits.
    pub limits: Limits,
}

/// A caller that waits for an answer.
pub trait Waiter {
    /// The caller no longer waits.
    fn is_abandoned(&self) -> bool;
}

/// An input to the core. `C` waits for a commit, `R` for a read.
pub enum Input<C, R> {
    /// One tick of the logical clock.
    Tick,
    /// A message from a peer, delivered in order.
    Message(Message),
    /// A snapshot from a peer, read and checked.
    Snapshot {
        /// Raft's message.
        message: Message,
        /// The rows.
        state: Box<State>,
    },
    /// Commit an encoded [`Txn`](crate::store::Txn).
    Propose {
        /// The encoded transaction.
        command: Vec<u8>,
        /// The caller.
        waiter: C,
    },
    /// Notify the caller once local reads reflect all writes acknowledged so far.
    Read {
        /// The caller.
        waiter: R,
    },
    /// A message to this peer was not sent, or is lost.
    Unreachable(MemberId),
    /// The result of an [`Output::SendSnapshot`]. Every send must be reported.
    SnapshotSent {
        /// The recipient.
        to: MemberId,
        /// Whether the snapshot was delivered.
        arrived: bool,
    },
    /// Change the membership.
    ChangeMembers {
        /// The change.
        change: MemberChange,
        /// The caller.
        waiter: C,
    },
    /// Transfer leadership to another voter.
    TransferLeadership,
    /// Ask the leader to transfer leadership to this member.
    RequestLeadership,
}

/// An action or result produced by the core.
pub enum Output<C, R> {
    /// Send a message to its recipient. Messages may be dropped but not reordered.
    Send(Message),
    /// Send a snapshot.
    SendSnapshot {
        /// Raft's message.
        message: Message,
        /// The rows. `None` if they are no longer cached, which counts as a failed send.
        state: Option<Box<State>>,
    },
    /// An entry was applied. (For checks: equal entries must give equal hashes.)
    Applied {
        /// Its index.
        index: u64,
        /// Its term.
        term: u64,
        /// [`State::content_hash`] after it.
        content_hash: u64,
    },
    /// The latest state, already written to disk.
    Publish(State),
    /// The result of an [`Input::Propose`]. If the waiter is dropped instead, the outcome is
    /// unknown.
    Committed {
        /// The caller.
        waiter: C,
        /// Whether the transaction was committed.
        result: Result<Revision, CommitError>,
    },
    /// The result of an [`Input::Read`].
    Read {
        /// The caller.
        waiter: R,
        /// On success, the caller may read the latest published state.
        result: Result<(), ReadError>,
    },
    /// Leadership has changed.
    Leadership(Leadership),
}

/// An unrecoverable error. The process must exit.
#[derive(Debug, thiserror::Error)]
pub enum Fatal {
    /// The disk failed.
    #[error(transparent)]
    Engine(#[from] EngineError),
    /// An entry that this version cannot read.
    #[error("log entry {index}: {source}; upgrade drover-controller")]
    Malformed {
        /// The entry.
        index: u64,
        /// The decoding error.
        source: MalformedCommand,
    },
    /// Raft's own state is broken.
    #[error("raft: {0}")]
    Raft(#[from] raft::Error),
    /// The cluster version is newer than this controller supports.
    #[error(
        "the cluster has version {cluster}, but this drover-controller supports only up to \
         {known}: upgrade it"
    )]
    Version {
        /// The cluster's version.
        cluster: ClusterVersion,
        /// The highest supported version.
        known: ClusterVersion,
    },
    /// The stored data is inconsistent.
    #[error("the data directory is damaged: {0}. {REPLACE_MEMBER}")]
    Damaged(String),
    /// This member's history has diverged from the leader's.
    #[error("{0}. {REPLACE_MEMBER}")]
    Diverged(String),
}
