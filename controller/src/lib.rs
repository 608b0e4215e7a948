//! The replicated controller of a Drover cluster, on one page.
//!
//! Three members (one works too) keep the same tables with Raft. One of them leads: it decides
//! where domains run, and carries operations out. What is replicated is not business logic but its
//! results: transactions of guards and writes.
//!
//! ```text
//!    billing, vpsctl                                                   agents, one a node
//!          │ gRPC, any member (followers pass it on)                      ▲      │
//!          ▼                                                       desired│      │reports
//!  ┌───────────────┐   ┌────────────────────────────────────────┐  ┌──────┴──────▼─────┐
//!  │ api           │   │ workflows, on the leader alone         │  │ session           │
//!  │ checks, begins│   │ plan(rows, reports, now) → transactions│◄─┤ reports, in memory│
//!  └──────┬────────┘   └────────┬──────────────────────▲────────┘  └─────────▲─────────┘
//!         │ Store::commit(Txn)  │                      │ Store::watch        │
//!         ▼                     ▼                      │                     │
//!  ┌─────────────────────────────────────────────────────────────────────────┴─────────┐
//!  │ store: all rows in memory, revisions, change history                              │
//!  └──────▲────────────────────────────────────────────────────────────────────────────┘
//!         │ applies committed entries, the same way on every member
//!  ┌──────┴────────────────────────────────┐          ┌──────────────────────┐
//!  │ raft: one thread owns log and state   │◄────────►│ the other members    │
//!  │ one batch and one fsync a turn        │          └──────────────────────┘
//!  └──────┬────────────────────────────────┘
//!         ▼ RocksDB
//! ```
//!
//! # A write
//! 1. A call of the [`api`], or a pass of the [`workflows`], reads the rows and decides. The result
//!    is a [`Txn`](store::Txn): "these rows still have these revisions, I still lead this term;
//!    then write that".
//! 2. [`raft`] appends it to the log. It is committed once a majority has it on disk.
//! 3. Every member applies it to its [`State`](store::State). If a guard does not hold, nothing is
//!    written, on any member, and the caller decides again from the newer rows.
//! 4. The caller is answered. An answered write survives as long as a majority does (I2).
//!
//! Applying reads no clock and no randomness, and means the same in each version: members of two
//! releases stay equal, and only the leader's release decides.
//!
//! # A read
//! The member asks the leader which entry was committed last (the leader confirms with a majority
//! that it still leads), waits until it has applied that entry itself, and reads its own memory.
//!
//! # An operation
//! Accepting one writes an operation's row and marks the domain as held by it, in one transaction.
//! From then on the leader's workflows look at it whenever its rows or what the agents report of it change,
//! and commit what brings them together. A new leader looks at everything once and goes on where the
//! last one stopped. What nodes shall run is derived from the rows and sent to the agents whole.
//!
//! # When something fails
//! - A member restarts: rows and log come from its disk, what it missed from the leader, as log
//!   entries or as a snapshot.
//! - The leader is lost: the others elect another one within 2 s. Who waited for an answer may not
//!   know whether the write was made; a repeated call with the same request id is answered the
//!   same.
//! - Agents reconnect to the new leader. Until a lease has passed it calls no node lost.
//! - A disk fails, or an entry cannot be read: the process ends. A member whose disk is gone comes back
//!   with an empty one ([`raft`]).
//! - The majority is gone for good: [`restore`] makes a new group of a backup.
//!
//! # Where to start reading
//! [`store`] (what is kept, and how it changes), [`raft`] (how it is replicated), [`workflows`]
//! (how operations are carried out). [`web`] serves the API as REST, and the console;
//! [`monitoring`] has what operators watch.
//! [`model`] has the rows and the picture of the cluster made of
//! them, [`scheduler`] chooses nodes: pure functions without I/O or a clock. Nothing here knows the
//! hypervisor or an agent's inside, only their protos.

pub mod api;
pub mod config;
pub mod machines;
pub mod model;
pub mod monitoring;
pub mod offline_backup;
pub mod raft;
pub mod restore;
pub mod scheduler;
pub mod session;
pub mod store;
pub mod web;
pub mod workflows;
