//! Automatic restart of domains whose node is lost, such that none ever runs twice (I1).
//!
//! ```text
//!  node silent ─► LOST ─► fence: no more leases ─► wait ─► expired: its leased guests stand still
//!  each domain:   assigned to no node ─► Ceph blocklists the old clients ─► new owner and epoch
//! ```
//!
//! - `lease`: which domains run only with a lease, and which nodes get leases
//! - `fence`: the wait, and the hold after the loss of many nodes
//! - `restart`: takes the domains from fenced nodes, and places them by priority
//! - `blocklist`: stops the old node's writes in shared storage
//! - [`rebuild`]: replaces local disks from replicas or backups
//! - `home`: returns a domain that was not rebuilt to its node
//! - [`health`]: whether the cluster could absorb the loss of a node

pub(crate) mod blocklist;
pub(crate) mod fence;
pub mod health;
mod home;
pub(crate) mod lease;
pub mod rebuild;
pub(crate) mod restart;
