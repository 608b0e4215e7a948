//! The cluster version, which determines the fields that stored rows may contain.
//!
//! During a rolling upgrade, controllers of two releases share one Raft group. An older leader
//! would drop unknown fields from every row that it writes, so a new field must not be stored until
//! all members support it. [`require_row_versions`](crate::workflows::require_row_versions) checks
//! each decision of the API, and raises the cluster version in the same transaction. Until the first
//! such write the upgrade can be rolled back; afterwards the group rejects older members.
//!
//! Reconcile passes and background loops are not checked when they commit: they use the features
//! that a call has enabled, which the workflow tests verify.
//!
//! `registry.rs` assigns a version to every stored field, and its tests fail for a missing one.

mod number;
#[cfg(test)]
mod references;
#[cfg(test)]
pub(crate) mod reflection;
#[cfg(test)]
mod registry;
mod required;
#[cfg(test)]
mod tests;

pub use number::ClusterVersion;
pub(crate) use required::required;
