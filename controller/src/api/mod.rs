//! The public API, `drover.v1`.
//!
//! Clients may call any controller. One that does not lead forwards the call to the leader
//! ([`forward`]), so that the calls below run there. A call's request is checked first ([`validate`]). A
//! change is then decided on the current rows and committed ([`Service::decide`], `desk`); a read waits until the
//! leader has confirmed that the rows are current ([`Service::read`]). The answer is made of the rows
//! ([`present`]).
//!
//! - [`access`]: who calls, whether they may, and who did what
//! - [`nodes`], [`domains`], [`volumes`], [`snapshots`], [`images`], [`networks`], [`operations`],
//!   [`events`], [`cluster`], [`members`], [`console`], [`guest`], [`identity`], [`doctor`]: the calls
//! - [`tenants`], [`plans`], [`billing`], [`usage`], [`webhooks`], [`changes`]: the calls of billing systems
//! - [`errors`]: turns every error into a gRPC status with details
//! - [`requests`]: request ids, by which a repeated call is carried out once
//! - [`history`]: how many operations and request ids are kept
//! - [`backup_quota`]: counts tenants' backups against their plans
//! - [`page`]: pages of lists
//! - [`room`]: refuses what makes the data grow while the controllers' disks run full
//! - [`backup`]: the file that a backup of the cluster is
//! - [`agents`]: connections to nodes' agents, for calls that they answer

pub mod access;
mod agents;
mod backup;
mod backup_quota;
mod billing;
mod changes;
mod cluster;
mod console;
mod desk;
mod doctor;
mod domains;
pub mod errors;
mod events;
mod forward;
mod guest;
mod history;
mod identity;
mod images;
mod members;
mod networks;
mod nodes;
mod operations;
mod page;
mod password_hash;
mod plans;
mod present;
mod requests;
mod room;
mod service;
mod snapshots;
mod tenants;
mod usage;
pub(crate) mod validate;
mod volumes;
mod webhooks;

pub use history::HISTORY_MAX;
pub use service::{Service, ServiceOptions, routes};
