//! Live migration: a running guest moves to a VMM on another host, over one TCP connection or
//! several. `docs/migration-format.md` specifies the protocol.
//!
//! ```text
//! source                                      destination (a paused machine of the same shape)
//!   (each connection first) SEAL ◄───────────►  SEAL: start kTLS, if the token requires it
//!   connect ─────────────── HELLO ───────────►  check token, shape, CPU: WELCOME or REFUSE
//!   further connections ─── JOIN ────────────►  check token: JOINED or REFUSE
//!   offer extensions ─────── ROUND ──────────►  accept some: ROUND_ACK
//!   digests of a disk ────── COMPARE ────────►  read the base, if there is one: COMPARED
//!   passes over the disks ── DISK … ROUND ───►  write, sync: ROUND_ACK
//!   first pass over memory ─ PAGES … ROUND ──►  write into memory: ROUND_ACK
//!   state of the running guest ─ REHEARSAL ──►  restore it as a rehearsal: REHEARSED
//!   further passes over what was written
//!   meanwhile ─ DISK … PAGES … ROUND ────────►  ROUND_ACK
//!   ═══ the guest is paused ═══
//!           ──────────────── PAUSED ─────────►  receive the guest's frames from now on
//!   save the state; last pass ─ DISK … PAGES ►
//!           ──────────────── STATE ──────────►  restore it, sync the disks
//!           ◄─────────────── READY ───────────
//!   write handover.json ═══ the hand-over: from here on the source never resumes by itself
//!   close and unlock the disks
//!           ──────────────── COMMIT ─────────►  lock shared disks, resume, announce
//!           ◄─────────────── RUNNING ─────────
//! ```
//!
//! # Ownership of the guest
//!
//! **Invariant (I1):** the source resumes the guest only before `handover.json` is on disk, and
//! after that only when the controller has decided so under a greater epoch.
//!
//! After a failure before the hand-over the source resumes the guest as if nothing had happened,
//! and the destination's machine cannot be used any more. After the hand-over the destination
//! resumes the guest when COMMIT arrives. If either side loses the connection then, it waits for
//! the controller's decision ([`SourceControl`], [`DestinationControl`]).
//!
//! The right to write to a disk is its open and locked file descriptor. A local disk has a volume
//! on each host. A shared disk is one volume, which only one VMM has open at a time: the source
//! closes all of its disks after the hand-over and before COMMIT.
//!
//! # Several connections
//!
//! Pages and blocks are sent over as many connections as the host with fewer processors has, at
//! most 8, with a thread for each at both ends. Control messages use the first connection only.
//! Data on different connections can overtake each other. So a pass sends each page and block once,
//! and the next pass begins only when the destination has acknowledged the whole: both sides count
//! what was sent over all connections.
//!
//! # Other guests come first
//!
//! The first pre-copy round is by far the longest, so the threads at both ends send it at a low
//! priority (`low_priority`). This is time-limited, or a guest could never leave a host without
//! spare CPU time. Disk I/O bypasses the page cache, to avoid evicting other guests' data. After
//! the migration the guest's vCPUs get a higher priority for one second, because its caches are
//! cold. The source sends no faster than both nodes' agents allow ([`Pacing`]).
//!
//! # Structure
//!
//! The decisions are pure functions: [`source_machine`] and [`destination_machine`] are state
//! machines with a table of legal transitions, and [`policy`] tells when to stop copying.
//! [`source`] and [`destination`] carry them out. They borrow the machine mutably for the whole
//! time, so that nothing else can change it. The tests in `tests/migration_sim` run both state
//! machines against each other, with crashes and broken connections at every step.
//! `make bench-native` measures the throughput.
//!
//! Each attempt reads all disks, except those that the agents update from a replica, and sends the
//! blocks that the destination's volumes lack. It switches the logs of written pages and blocks off
//! when it ends.

pub(crate) mod blocks;
mod comparison;
mod control;
pub mod destination;
pub mod destination_machine;
mod encryption;
mod failure_signal;
mod handover;
mod keepalive;
mod link;
mod low_priority;
mod pacing;
pub(crate) mod pages;
mod parallel;
pub mod policy;
pub mod source;
pub mod source_machine;
pub mod wire;

use std::fmt;
use std::time::Duration;

pub use control::{ControlError, DestinationControl, SourceControl};
pub use destination::{DestinationConfig, DestinationOutcome, Incoming};
pub use drover_types::MigrationLimits;
pub use handover::{Handover, remove_handover};
pub use pacing::Pacing;
pub use source::{SourceConfig, SourceOutcome};
pub use wire::Extensions;

use crate::migratable::MigratableError;
use crate::state::StateError;
use crate::virtio::blk::VolumeError;

/// Timeout for a stalled connection while the guest runs. A ten-second network outage is tolerated,
/// because TCP retransmits after at most 12.6 s.
pub const IDLE_TIMEOUT: Duration = Duration::from_secs(20);
/// Maximum time from pausing the guest to receiving READY.
pub const READY_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout for RUNNING after COMMIT.
pub const RUNNING_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a destination waits for its source to connect.
pub const LISTEN_TIMEOUT: Duration = Duration::from_secs(120);

/// Receives a migration's progress. It is called from the migration's thread and must not block.
pub type Observer<'a> = &'a mut dyn FnMut(&drover_proto::agent::v1::ObservedMigration);

/// An event that is illegal in a state machine's current state. Indicates a bug in the VMM.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{side}: {event} in state {state}")]
pub struct IllegalTransition {
    side: &'static str,
    state: String,
    event: String,
}

impl IllegalTransition {
    fn new(side: &'static str, state: impl fmt::Debug, event: impl fmt::Debug) -> Self {
        Self { side, state: format!("{state:?}"), event: format!("{event:?}") }
    }
}

/// Why a migration has failed at this side.
#[derive(Debug, thiserror::Error)]
pub enum MigrationError {
    /// The connection failed.
    #[error("{step}: {source}")]
    Link {
        /// The operation.
        step: &'static str,
        /// The system's error.
        source: std::io::Error,
    },
    /// The peer sent something that the protocol does not allow.
    #[error("the peer violated the migration protocol: {0}")]
    Protocol(String),
    /// A bug in this VMM.
    #[error("internal error: {0}")]
    Internal(&'static str),
    /// The destination refused before anything was copied.
    #[error("the destination refused: {0}")]
    Refused(String),
    /// The peer aborted the migration.
    #[error("the peer aborted the migration: {0}")]
    Aborted(String),
    /// The copy does not converge within its limits.
    #[error("{0}")]
    Limits(String),
    /// The agent stopped reporting its progress with a replica.
    #[error("the update of the destination's replica was interrupted; see the agents' logs")]
    Replica,
    /// The migration was cancelled.
    #[error("cancelled")]
    Cancelled,
    /// An operation on the machine failed.
    #[error(transparent)]
    Machine(#[from] MigratableError),
    /// A state image could not be written or read.
    #[error(transparent)]
    State(#[from] StateError),
    /// A disk could not be read or written.
    #[error("disks[{disk}]: {step}: {source}")]
    Disk {
        /// The disk's index.
        disk: usize,
        /// The operation.
        step: &'static str,
        /// The system's error.
        source: std::io::Error,
    },
    /// A volume could not be opened.
    #[error("disks[{disk}].path: {source}; accepted: {}", source.accepted())]
    Volume {
        /// The disk's index.
        disk: usize,
        /// Why it could not be opened.
        source: VolumeError,
    },
    /// `handover.json` could not be written.
    #[error("handover.json: {0}")]
    Handover(std::io::Error),
}

impl MigrationError {
    fn link(step: &'static str) -> impl FnOnce(std::io::Error) -> Self {
        move |source| Self::Link { step, source }
    }

    fn disk(disk: usize, step: &'static str) -> impl FnOnce(std::io::Error) -> Self {
        move |source| Self::Disk { disk, step, source }
    }
}
