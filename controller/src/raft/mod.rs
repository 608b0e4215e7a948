//! Replication: a single Raft group, driven by a dedicated thread.
//!
//! ```text
//!   Store::commit ─┐                          ┌─► published state, leadership, status
//!   Store::barrier ┼─► inbox ─► node ─► Core ─┼─► responses to waiting callers
//!   peers' streams ┘  (bounded)  (thread)  │  └─► transport: a queue and a stream per peer
//!                                          ▼
//!                                  Engine: one batch, at most one fsync per turn
//! ```
//!
//! [`Core`] holds all the logic: raft-rs, the log, the state machine and the waiting callers. Its
//! only I/O is the [`Engine`](crate::store::Engine), its only clock is ticks, and its randomness is
//! seeded, so the simulator in `tests/` runs the production code. The thread drains its inbox
//! before each turn, so concurrent proposals share one batch and one fsync.
//!
//! Durability depends on the order within a turn: no message is sent before the state that it
//! depends on is on disk.
//! 1. The leader sends its messages, so that followers write in parallel with it.
//! 2. Committed entries are applied in memory and added to the batch.
//! 3. The batch (log entries, hard state, rows, change sets, applied position) is written, and
//!    synced if Raft requires it.
//! 4. The new state is published, callers are notified, and votes and acknowledgements are sent.
//!
//! A disk error or an unreadable entry terminates the process: a member with uncertain state is
//! more dangerous than a missing one.
//!
//! # Pitfalls of raft-rs 0.7.0
//! - Flow control breaks when messages are reordered, so each peer has one ordered stream
//!   (`transport`).
//! - Proposals are forwarded silently, so only the leader proposes.
//! - Read requests can be dropped silently, so they are retried (`reads`).
//! - The entry that ends a joint configuration is empty but must be applied ([`Core`]).
//! - The default settings are unsafe, so we override them.
//! - Messages use prost 0.11, so they cross tonic as opaque bytes.
//!
//! Start reading at [`Core::turn`], then [`start`].

mod admission;
mod core;
mod disk;
mod identity;
mod log;
mod logger;
mod node;
mod peers;
mod reads;
mod service;
mod snapshot;
mod transport;

pub use admission::{Caller, Standing};
pub use core::{Core, Fatal, Input, Limits, MEMBERS_MAX, Options, Output, Waiter, read_offline};
pub use identity::{Claim, GROUP_KEY, Identity, IdentityError, RestoredGroup, member_key};
pub use node::{
    Failure, RunningMember, StartError, StartOptions, TICK, start, start_alone, start_with,
};
pub use peers::PeerRejection;
pub use service::{RaftReceiver, RaftServer};
pub use snapshot::{SnapshotError, SnapshotPieces, SnapshotReader};

/// The header of a cluster backup. A Raft snapshot in one zstd frame follows.
pub const BACKUP_MAGIC: &[u8] = b"drover cluster backup 1\n";
