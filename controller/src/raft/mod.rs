//! Replication: one Raft group, on one thread that owns it.
//!
//! ```text
//!   Store::commit ─┐                          ┌─► published state, leadership, status
//!   Store::barrier ┼─► inbox ─► node ─► Core ─┼─► answers to those who wait
//!   peers' streams ┘  (bounded)  (thread)  │  └─► transport: a queue and a stream a peer
//!                                          ▼
//!                                  Engine: one batch, at most one fsync a turn
//! ```
//!
//! [`Core`] is everything that decides: Raft itself, the log, the state machine, the waiting
//! callers. It does no I/O but through the [`Engine`](crate::store::Engine), knows no clock but
//! ticks and no randomness but its seed, so that the simulator in `tests/` drives the very code
//! that runs. The node feeds it: it drains its inbox before each turn, so that proposals which
//! arrive together share a batch and an fsync (group commit).
//!
//! One turn, in an order on which durability rests: nothing is sent before what it depends on is on
//! disk.
//! 1. A leader's messages go out: followers write while it writes.
//! 2. What is committed is applied to the state in memory, and joins the batch.
//! 3. One batch (log entries, hard state, rows, change sets, applied position) is written,
//!    with a sync if Raft asks for one.
//! 4. Only now: the new state is published, waiters are answered, and the messages that
//!    promise what was just written (votes, acknowledgements) go out.
//!
//! A failing disk, or an entry that cannot be read, ends the process: a member that goes on
//! in doubt is worse than one that is gone.
//!
//! # raft-rs 0.7.0 as released
//! Its traps, each handled where the code names it:
//! - Its flow control is wrong when messages are reordered, so each peer has one ordered stream
//!   (`transport`).
//! - It forwards proposals silently, so only the leader proposes.
//! - It drops read requests without an answer, so they are repeated (`reads`).
//! - The entry that ends a joint configuration change is empty and must be applied ([`Core`]).
//! - Its defaults are unsafe, so none is used.
//! - Its messages are of prost 0.11; they cross tonic as opaque bytes.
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
pub(crate) use core::read_offline;
pub use core::{Core, Fatal, Input, Limits, MEMBERS_MAX, Options, Output, Waiter};
pub use identity::{Claim, GROUP_KEY, Identity, IdentityError, Restored, VERSION, member_key};
pub use node::{Failure, Running, StartError, StartOptions, TICK, start, start_alone, start_with};
pub use peers::Refused;
pub use service::{Incoming, RaftServer};
pub use snapshot::{SnapshotError, SnapshotPieces, SnapshotReader};
