//! Node management, and operations that move many domains.
//!
//! - [`registry`], `cluster_identity`: registration, leases, cordons and deletion
//! - `addresses`: the addresses of all machines, which guests must not reach
//! - [`drain`], [`balance`], [`shutdown`]: maintenance and load balancing, built from migrations
//! - `quorum`: refuses a maintenance that the controllers could not survive
//! - [`policy`]: cluster-wide settings
//! - [`failover`], [`dead`], `reassign`: restart the domains of nodes that were fenced or declared dead
//! - [`recovery`], `orphans`: rebuild rows from agent reports after a restore or data loss

pub(crate) mod addresses;
pub mod balance;
pub(crate) mod cluster_identity;
pub mod dead;
pub mod drain;
pub mod failover;
pub(crate) mod health;
pub(crate) mod memory_pressure;
pub(crate) mod orphans;
pub mod policy;
pub(crate) mod quorum;
mod reassign;
pub mod recovery;
pub mod registry;
pub mod shutdown;
