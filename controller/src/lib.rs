//! The replicated controller of a Drover cluster.
//!
//! Three members (or just one) replicate the same tables with Raft. The leader places domains and
//! runs operations. Raft replicates the results of these decisions, as transactions of guards and
//! writes, and not the logic that made them.
//!
//! ```text
//!    billing, vpsctl                                                   agents, one per node
//!          │ gRPC, any member (followers forward it)                      ▲      │
//!          ▼                                                       desired│      │reports
//!  ┌───────────────┐   ┌────────────────────────────────────────┐  ┌──────┴──────▼─────┐
//!  │ api           │   │ workflows, on the leader only          │  │ session           │
//!  │ validation    │   │ reconcile(rows, reports) → transactions│◄─┤ reports, in memory│
//!  └──────┬────────┘   └────────┬──────────────────────▲────────┘  └─────────▲─────────┘
//!         │ Store::commit(Txn)  │                      │ Store::watch        │
//!         ▼                     ▼                      │                     │
//!  ┌─────────────────────────────────────────────────────────────────────────┴─────────┐
//!  │ store: all rows in memory, revisions, change history                              │
//!  └──────▲────────────────────────────────────────────────────────────────────────────┘
//!         │ applies committed entries, the same way on every member
//!  ┌──────┴────────────────────────────────┐          ┌──────────────────────┐
//!  │ raft: one thread owns log and state   │◄────────►│ the other members    │
//!  │ one batch and one fsync per turn      │          └──────────────────────┘
//!  └──────┬────────────────────────────────┘
//!         ▼ RocksDB
//! ```
//!
//! # Writes
//! 1. An [`api`] call or a reconcile pass of the [`workflows`] reads the rows and produces a
//!    [`Txn`](store::Txn): "if these rows are unchanged and this term still holds, write this".
//! 2. [`raft`] appends it to the log. It is committed once a quorum has it on disk.
//! 3. Every member applies it to its [`State`](store::State). If a guard fails, no member writes
//!    anything, and the caller retries with the newer rows.
//! 4. The caller gets its response. An acknowledged write survives as long as a quorum does (I2).
//!
//! Applying a transaction is deterministic and identical in every version, so members of different
//! versions hold the same state. Only the leader's version affects decisions.
//!
//! # Reads
//! A member requests the commit index from the leader, which confirms its leadership with a quorum.
//! The member waits until it has applied that index, then reads from memory.
//!
//! # Operations
//! One transaction stores a new operation and locks its domain. The leader then reconciles the
//! operation whenever its rows or the agents' reports change. A new leader examines everything once
//! and continues where its predecessor stopped. Each node's desired state is derived from the rows
//! and sent to its agent: in full when a session starts, and as deltas afterwards.
//!
//! # Failures
//! - A restarted member loads its rows and log from disk, and catches up from the leader through
//!   log entries or a snapshot.
//! - If the leader fails, another is elected within 2 s. A write in flight has an unknown outcome;
//!   retrying with the same request id is safe.
//! - Agents reconnect to the new leader, which waits one lease before marking any node lost.
//! - After a disk error or an unreadable log entry, the process exits. A member that has lost its
//!   disk can be replaced with an empty one ([`raft`]).
//! - If the quorum is permanently lost, [`restore`] creates a new Raft group from a backup.
//!
//! # Where to start reading
//! Read [`store`] (tables and transactions), [`raft`] (replication) and [`workflows`] (operations).
//! [`web`] serves REST and the web UI; [`monitoring`] provides metrics and readiness. [`model`]
//! indexes the rows and [`scheduler`] chooses nodes, both without I/O or clocks. This crate knows
//! agents and the hypervisor only through their protobuf definitions.

pub mod api;
pub mod chart_secrets;
pub mod config;
pub mod driver;
#[cfg(test)]
mod layers;
pub mod model;
pub mod monitoring;
pub mod mtls;
pub mod offline_backup;
pub mod raft;
pub mod restore;
pub mod scheduler;
pub mod session;
pub mod store;
pub mod version;
pub mod web;
pub mod workflows;
