//! A core's inputs and outputs.

use std::collections::BTreeMap;

use raft::eraftpb::Message;

use super::super::identity::Identity;
use crate::store::{
    CommitError, EngineError, Leadership, MalformedCommand, MemberChange, MemberId, REPLACE_MEMBER,
    ReadError, Revision, State,
};

/// How much is kept.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    /// Entries that a compaction leaves for slow followers.
    pub log_entries_keep: u64,
    /// Entries at which the log is compacted.
    pub log_entries_max: u64,
    /// Bytes at which the log is compacted, to half of it.
    pub log_bytes_max: usize,
    /// Revisions whose changes are kept for watches.
    pub history_revisions: u64,
    /// Revisions removed at a time.
    pub history_stride: u64,
    /// Reads that may wait.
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

/// What a [`Core`] is started with.
#[derive(Clone, Debug)]
pub struct Options {
    /// Which member of which cluster it is.
    pub identity: Identity,
    /// The `host:port` of this member, and of others by which it finds the group.
    pub members: BTreeMap<MemberId, String>,
    /// Another one at each start: it keeps read questions apart.
    pub nonce: u64,
    /// Of the random election timeouts.
    pub seed: u64,
    /// How much is kept.
    pub limits: Limits,
}

/// A caller that waits for an answer.
pub trait Waiter {
    /// The caller no longer waits.
    fn is_abandoned(&self) -> bool;
}

/// What happens to a member. `C` waits for a commit, `R` for a read.
pub enum Input<C, R> {
    /// Time has passed: one tick.
    Tick,
    /// From a peer, in the order it was sent.
    Message(Message),
    /// A snapshot from a peer, read and checked.
    Snapshot {
        /// Raft's message.
        message: Message,
        /// The rows.
        state: State,
    },
    /// Commit this [`Txn`], encoded.
    Propose {
        /// [`Txn::encode`].
        command: Vec<u8>,
        /// The caller.
        waiter: C,
    },
    /// Say when a read here sees everything acknowledged until now.
    Read {
        /// The caller.
        waiter: R,
    },
    /// A message to this peer was not sent, or is lost.
    Unreachable(MemberId),
    /// The end of an [`Output::SendSnapshot`]; each one must be reported.
    SnapshotSent {
        /// To whom.
        to: MemberId,
        /// It arrived.
        arrived: bool,
    },
    /// Change who is a member.
    ChangeMembers {
        /// How.
        change: MemberChange,
        /// The caller.
        waiter: C,
    },
    /// Give leadership away.
    TransferLeadership,
}

/// What a member does.
pub enum Output<C, R> {
    /// Send to the peer named in it; in order, or not at all.
    Send(Message),
    /// Send a snapshot.
    SendSnapshot {
        /// Raft's message.
        message: Message,
        /// The rows; None when they are no longer here, and it is as good as lost.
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
    /// The newest state; written before this was said.
    Publish(State),
    /// The end of a [`Input::Propose`]. A waiter that is dropped instead does not know.
    Committed {
        /// The caller.
        waiter: C,
        /// Whether the transaction was committed.
        result: Result<Revision, CommitError>,
    },
    /// The end of a [`Input::Read`].
    Read {
        /// The caller.
        waiter: R,
        /// It may read the state published last.
        result: Result<(), ReadError>,
    },
    /// Leadership has changed.
    Leadership(Leadership),
}

/// The member cannot go on. Its process must end.
#[derive(Debug, thiserror::Error)]
pub enum Fatal {
    /// The disk failed.
    #[error(transparent)]
    Engine(#[from] EngineError),
    /// An entry that this version cannot read.
    #[error("log entry {index}: {source}; run the newer version of drover-controller")]
    Malformed {
        /// The entry.
        index: u64,
        /// What is wrong with it.
        source: MalformedCommand,
    },
    /// Raft's own state is broken.
    #[error("raft: {0}")]
    Raft(#[from] raft::Error),
    /// The group's rows hold what only newer versions know.
    #[error(
        "the cluster has version {cluster}, this drover-controller knows up to {known}: run the newer one"
    )]
    Version {
        /// The group's.
        cluster: u32,
        /// This release's.
        known: u32,
    },
    /// Records that contradict each other.
    #[error("the data directory is damaged: {0}. {REPLACE_MEMBER}")]
    Damaged(String),
    /// Its history contradicts the leader's.
    #[error("{0}. {REPLACE_MEMBER}")]
    Diverged(String),
}
