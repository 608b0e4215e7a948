//! The handle to the replicated store: commit, read and watch.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::{Instant, timeout_at};

use super::{ChangeStream, Compacted, Engine, Pulse, State, Txn, View};

/// A controller's number, 1 or more.
pub type MemberId = u64;
/// The store's version, incremented by each transaction that writes.
pub type Revision = u64;

/// Maximum encoded size of a transaction.
pub const TXN_BYTES_MAX: usize = 1 << 20;
/// The size at which batching stops, leaving space for one more row and the operation's own.
pub const TXN_BYTES_ENOUGH: usize = TXN_BYTES_MAX / 2;

/// The leader, as this member knows it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Leadership {
    /// The leader, if known.
    pub leader: Option<MemberId>,
    /// Its `host:port`.
    pub leader_address: Option<String>,
    /// The Raft term.
    pub term: u64,
    /// This member is the leader of `term` and has applied all entries of earlier terms. Its views
    /// include every acknowledged write, so it may start work.
    pub is_leader: bool,
}

/// A member's Raft role.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Role {
    /// Unknown to the reporting member.
    #[default]
    Unknown,
    /// The elected leader.
    Leader,
    /// Follows a leader.
    Follower,
    /// Campaigning in an election.
    Candidate,
    /// Receives the log but does not vote.
    Learner,
}

impl Role {
    /// `leader`, `follower`, `candidate`, `learner`, or nothing when unknown.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Role::Unknown => "",
            Role::Leader => "leader",
            Role::Follower => "follower",
            Role::Candidate => "candidate",
            Role::Learner => "learner",
        }
    }
}

/// The group, as this member knows it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Status {
    /// The reporting member.
    pub member: MemberId,
    /// The leader, if known.
    pub leader: Option<MemberId>,
    /// The Raft term.
    pub term: u64,
    /// The revision applied here.
    pub revision: Revision,
    /// The log index applied here.
    pub applied_index: u64,
    /// All members, ascending by id.
    pub members: Vec<MemberStatus>,
}

/// One member, as seen by the reporting member.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MemberStatus {
    /// The member id.
    pub id: MemberId,
    /// Its `host:port`.
    pub address: String,
    /// Whether the member is reachable. Always true for the reporting member.
    pub reachable: bool,
    /// The member's log index, if known. Each member reports its own applied index; the leader also
    /// reports its peers' matched indexes.
    pub index: Option<u64>,
    /// Its role, if known.
    pub role: Role,
    /// The reason why it rejects the reporting member, if known.
    pub refusal: String,
    /// The disk space of its data directory, if known.
    pub disk: Option<DiskSpace>,
}

/// The size and free space of a filesystem.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DiskSpace {
    /// Available bytes.
    pub free_bytes: u64,
    /// Total size in bytes.
    pub bytes: u64,
}

/// A change of one member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MemberChange {
    /// Adds a member that does not vote until it has caught up.
    AddLearner(MemberId),
    /// Promotes a learner to voter. The leader does this automatically.
    Promote(MemberId),
    /// Removes the member.
    Remove(MemberId),
}

/// The error of a commit that failed or has an unknown outcome.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CommitError {
    /// A guard did not hold: nothing was written.
    #[error("the row was modified concurrently (guard {index})")]
    Guard {
        /// The index of the failed guard, in insertion order.
        index: usize,
        /// The guarded row's current revision; 0 if the row does not exist.
        mod_revision: Revision,
    },
    /// Nothing was written: this member does not lead.
    #[error("this controller is not the leader")]
    NotLeader {
        /// The leader's address, if known.
        leader_address: Option<String>,
    },
    /// The deadline passed or leadership was lost. The transaction may still be committed.
    #[error("the outcome of the write is unknown")]
    Unknown,
    /// Nothing was written: it is larger than allowed.
    #[error("the transaction has {bytes} bytes; the limit is {TXN_BYTES_MAX}")]
    TooLarge {
        /// Its encoded size.
        bytes: usize,
    },
    /// Nothing was changed: the membership change is invalid or would lose the quorum.
    #[error("{0}")]
    Members(String),
    /// Nothing was changed: another membership change is in progress.
    #[error("another membership change is in progress: try again")]
    MembersChange,
    /// Nothing was written: too many writes are pending.
    #[error("this controller is overloaded")]
    Busy,
    /// Nothing was written: the store is closed.
    #[error("this controller is stopping")]
    Closed,
}

/// The error of a read barrier.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ReadError {
    /// No leader confirmed the read index in time.
    #[error("no leader could be reached in time")]
    NoLeader,
    /// Too many reads are waiting.
    #[error("this controller is overloaded")]
    Busy,
    /// The store is closed.
    #[error("this controller is stopping")]
    Closed,
}

/// A request to the Raft thread.
pub enum Request {
    /// Commit an encoded transaction.
    Commit {
        /// [`Txn::encode`].
        command: Vec<u8>,
        /// Receives the result. If it is dropped, the outcome is unknown.
        reply: oneshot::Sender<Result<Revision, CommitError>>,
    },
    /// Reply once the local state includes every previously acknowledged write.
    Barrier {
        /// Receives the result.
        reply: oneshot::Sender<Result<(), ReadError>>,
    },
    /// Change the membership.
    ChangeMembers {
        /// The change.
        change: MemberChange,
        /// Receives the result. If it is dropped, the outcome is unknown.
        reply: oneshot::Sender<Result<Revision, CommitError>>,
    },
    /// Transfer leadership to the most up-to-date member.
    TransferLeadership,
    /// Ask the leader to transfer leadership to this member.
    RequestLeadership,
}

/// The channels between the Raft thread and the handles on its store.
#[derive(Clone)]
pub struct RaftChannels {
    /// The disk, for the change history.
    pub engine: Arc<dyn Engine>,
    /// The newest state applied and written.
    pub state: watch::Receiver<State>,
    /// The current leader.
    pub leadership: watch::Receiver<Leadership>,
    /// The status of the Raft group.
    pub status: watch::Receiver<Status>,
    /// The progress of the Raft thread.
    pub pulse: Pulse,
    /// To the Raft thread.
    pub requests: mpsc::Sender<Request>,
}

/// A handle to the replicated store. Cheap to clone.
#[derive(Clone)]
pub struct Store {
    channels: Arc<RaftChannels>,
}

impl Store {
    /// Creates a handle for a running Raft thread; see [`raft::start`](crate::raft::start).
    #[must_use]
    pub fn new(channels: RaftChannels) -> Self {
        Self { channels: Arc::new(channels) }
    }

    /// Commits a transaction. On success, it is applied locally and visible in [`Store::view`].
    ///
    /// # Errors
    /// See [`CommitError`]. Every error except `Unknown` means that nothing was written.
    pub async fn commit(
        &self,
        txn: Txn,
        deadline: impl Into<Instant>,
    ) -> Result<Revision, CommitError> {
        let deadline = deadline.into();
        let command = txn.encode();
        if command.len() > TXN_BYTES_MAX {
            return Err(CommitError::TooLarge { bytes: command.len() });
        }
        self.propose(deadline, |reply| Request::Commit { command, reply }).await
    }

    /// Changes the membership.
    ///
    /// # Errors
    /// See [`CommitError`]. Every error except `Unknown` means that nothing was changed.
    pub async fn change_members(
        &self,
        change: MemberChange,
        deadline: impl Into<Instant>,
    ) -> Result<(), CommitError> {
        let request = |reply| Request::ChangeMembers { change, reply };
        self.propose(deadline.into(), request).await.map(drop)
    }

    async fn propose(
        &self,
        deadline: Instant,
        request: impl FnOnce(oneshot::Sender<Result<Revision, CommitError>>) -> Request,
    ) -> Result<Revision, CommitError> {
        let (reply, answer) = oneshot::channel();
        match timeout_at(deadline, self.channels.requests.send(request(reply))).await {
            Err(_) => return Err(CommitError::Busy),
            Ok(Err(_)) => return Err(CommitError::Closed),
            Ok(Ok(())) => {}
        }
        match timeout_at(deadline, answer).await {
            Ok(Ok(result)) => result,
            Ok(Err(_)) | Err(_) => Err(CommitError::Unknown),
        }
    }

    /// Ensures that a later [`Store::view`] shows every write that any member acknowledged before
    /// this call. Concurrent calls share one round trip.
    ///
    /// # Errors
    /// See [`ReadError`]; views can still be taken, and may be old.
    pub async fn barrier(&self, deadline: impl Into<Instant>) -> Result<(), ReadError> {
        let deadline = deadline.into();
        let (reply, answer) = oneshot::channel();
        match timeout_at(deadline, self.channels.requests.send(Request::Barrier { reply })).await {
            Err(_) => return Err(ReadError::Busy),
            Ok(Err(_)) => return Err(ReadError::Closed),
            Ok(Ok(())) => {}
        }
        match timeout_at(deadline, answer).await {
            Ok(Ok(result)) => result,
            Ok(Err(_)) => Err(ReadError::Closed),
            Err(_) => Err(ReadError::NoLeader),
        }
    }

    /// The newest state applied here.
    #[must_use]
    pub fn view(&self) -> View {
        self.channels.state.borrow().clone().into()
    }

    /// Subscribes to the locally applied state.
    #[must_use]
    pub fn applied(&self) -> watch::Receiver<State> {
        self.channels.state.clone()
    }

    /// Streams all changes after revision `from`, in order.
    ///
    /// # Errors
    /// The history does not reach back that far.
    pub fn watch(&self, from: Revision) -> Result<ChangeStream, Compacted> {
        ChangeStream::open(self.channels.engine.clone(), self.channels.state.clone(), from)
    }

    /// Subscribes to leadership changes.
    #[must_use]
    pub fn leadership(&self) -> watch::Receiver<Leadership> {
        self.channels.leadership.clone()
    }

    /// See [`Leadership::is_leader`].
    #[must_use]
    pub fn is_leader(&self) -> bool {
        self.channels.leadership.borrow().is_leader
    }

    /// The current Raft term.
    #[must_use]
    pub fn term(&self) -> u64 {
        self.channels.leadership.borrow().term
    }

    /// This member's current view of the group.
    #[must_use]
    pub fn status(&self) -> Status {
        self.channels.status.borrow().clone()
    }

    /// Starts a leadership transfer if this member leads. Watch [`Store::leadership`] for the
    /// result.
    pub async fn transfer_leadership(&self) {
        // If the store is closed, there is no leadership to transfer.
        let _ = self.channels.requests.send(Request::TransferLeadership).await;
    }

    /// Asks the leader to transfer leadership to this member, unless this member is overloaded.
    pub(crate) fn request_leadership(&self) {
        let _ = self.channels.requests.try_send(Request::RequestLeadership);
    }

    /// For how long the Raft thread has been blocked, if that is unusually long.
    #[must_use]
    pub fn stall(&self) -> Option<Duration> {
        self.channels.pulse.stall()
    }
}
