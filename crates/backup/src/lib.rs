//! Encrypted, incremental backups of disks in an S3 bucket or a mounted directory.
//!
//! A [`Target`] holds the backups of many domains, and of the cluster's own state. The cluster knows
//! each domain's [`DomainKey`] and the [`MasterPublicKey`]. The [`MasterSecretKey`] stays with the
//! operator, and opens everything in the target without a cluster.
//!
//! Nothing takes a lock. Deletion is safe beside running backups because of three rules:
//!
//! 1. A backup refers only to packs that it uploaded itself or that its base's manifest names.
//! 2. A pack is never overwritten, and its name includes the backup that uploaded it.
//! 3. The caller deletes neither a running backup nor its base.
//!
//! These rules hold within one cluster, so a target records which cluster may change it ([`Access`]).
//!
//! This crate knows neither pools nor the API: the caller supplies readers and receives blocks.
//! `docs/backup-format.md` specifies the stored format.

mod control;
mod create;
mod delete;
mod domain;
mod error;
mod fetch;
mod keys;
mod location;
mod manifest;
mod pack;
mod restore;
mod seal;
mod source;
mod state;
mod store;
mod target;
#[cfg(test)]
mod tests;
mod upload;
mod verify;
mod writer;

pub use control::{Control, Progress, RateLimit};
pub use create::BackupRequest;
pub use domain::{DomainBackups, Listing};
pub use error::{Error, ErrorKind, Result};
pub use fetch::Block;
pub use keys::{DomainKey, MasterPublicKey, MasterSecretKey, StateKey};
pub use location::{Location, S3Location};
pub use manifest::{BackupInfo, DiskInfo};
pub use restore::DiskRestore;
pub use source::{ReadAt, SourceDisk};
pub use state::StateInfo;
pub use target::{Catalog, StoredDomain, Target};
pub use verify::Share;
pub use writer::Access;

/// The unit in which disks are read, compared and stored. A disk's last block may be shorter.
pub const BLOCK_BYTES: u64 = 1 << 20;
