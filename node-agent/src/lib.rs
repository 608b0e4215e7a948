//! The node agent. It runs the domains that the controller assigns to the node and reports their
//! state. Each domain has a VMM process, which the agent controls only through its socket. VMMs
//! survive an agent restart, after which the agent reconnects to them.
//!
//! ```text
//! controller ──Desired──► session ──► node ──DesiredDomain──► domain (one task each)
//!            ◄─Report────         ◄──      ◄──DomainView─────   │ decide(): the next action
//!                                                               │ act: records, taps, process,
//!                                                               ▼      calls on the VMM's socket
//!                                                           drover-vmm
//! ```
//!
//! Reconciliation is level-triggered. Each session starts with the full state in both directions,
//! which corrects anything lost earlier. Later messages of the session carry only deltas.
//! [`session`] merges them, so the rest of the agent always sees the full state.
//!
//! # Invariants
//!
//! - State is persisted before it is acted on. After a crash in between, the records may be too
//!   restrictive, but never too permissive ([`state::records`]).
//! - The agent stops no guest and deletes no volume until it has received the desired state from a
//!   controller (I4).
//! - A guest that the controller may restart elsewhere runs only while it has a [`lease`] (I1).
//! - Heartbeats and leases wait for nothing else in the agent ([`session`]), and no report is sent
//!   before the domains and pools have been inspected ([`node`]).
//! - A hung domain or guest blocks no other domain (I6): each has its own task, and every wait has
//!   a deadline ([`mod@domain`]).
//!
//! # Where to start reading
//!
//! [`decide`] is the pure function with all rules about domains. [`mod@domain`] executes its
//! actions, [`node`] owns the domain tasks, and [`session`] communicates with the leader.
//! [`state::records`] lists a domain's files, and [`host::process`] explains how a VMM is found after a restart.
//! [`storage`] reconciles the node's pools in a separate task, with its own invariants, and `jobs`
//! runs backups and fencing. Controllers and other agents call [`service`]. [`meter`] records usage
//! for billing, and [`history`] for graphs.
//! [`metrics`] and [`checks`] serve operators, and [`shutdown`] handles domains when the node shuts
//! down.

pub mod bandwidth;
pub mod checks;
pub mod cli;
pub mod cluster;
pub mod console;
pub mod decide;
pub mod desired;
pub mod domain;
pub mod error;
pub mod history;
pub mod host;
mod jobs;
pub mod lease;
pub mod local_start;
pub mod meter;
pub mod metrics;
pub mod net;
pub mod node;
pub mod observe;
pub mod seed;
pub mod service;
pub mod session;
pub mod shutdown;
pub mod startup;
pub mod state;
pub mod storage;
pub mod upgrades;
pub mod usage;
