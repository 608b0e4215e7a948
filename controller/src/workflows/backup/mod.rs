//! Backups that the cluster makes. Agents move the data with `drover-backup`; the rows hold no
//! digests.
//!
//! ```text
//!   CREATING ── snapshot taken, job done ──► READY ── verification fails ──► DAMAGED
//!      │                                       │                               │
//!      └──► FAILED ──────────────────────────► DELETING ◄──────────────────────┘
//! ```
//!
//! A backup is uploaded from a hidden snapshot, which then stays as the base for finding the next
//! backup's changes. It refers only to its own objects and to those of its base, and a base is not
//! deleted while a backup builds on it. Deletion therefore needs no lock in the target.
//!
//! - [`target`]: where backups are stored
//! - [`takeover`]: whether this cluster may change its targets
//! - [`create`], [`manage`]: requests to create, verify, delete and import
//! - [`restore`], [`recreate`]: restores onto the same domain, as an extra disk, or as a new domain
//! - [`local`]: describes a backup from `vpsctl`'s own directories, for [`recreate`]
//! - `jobs`: assigns the work to nodes, and follows their reports
//! - [`schedule`]: what is due
//! - [`optional`]: schedules that a tenant switches on and pays for
//! - [`expiry`], `retention`: which backups are deleted, and when
//! - `source`: the backup from which a lost node's domain is rebuilt
//! - [`health`]: overdue and damaged backups

pub mod create;
pub mod expiry;
pub mod health;
pub(crate) mod jobs;
pub mod local;
pub mod manage;
pub mod optional;
pub mod recreate;
pub mod restore;
mod retention;
pub mod schedule;
mod series;
pub(crate) mod source;
pub mod takeover;
pub mod target;

pub(crate) use series::note_deletion;

const HOUR_MS: i64 = 60 * 60_000;
const DAY_MS: i64 = 24 * HOUR_MS;

/// Converts a validated duration to milliseconds.
fn duration_ms(duration: prost_types::Duration) -> i64 {
    duration.seconds.saturating_mul(1000)
}
