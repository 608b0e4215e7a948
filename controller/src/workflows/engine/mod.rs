//! The passes that [`driver`](crate::driver) runs. In `workflows`, only `overdue` depends on this folder.
//!
//! - [`reconcile`]: one pass, from rows and reports to transactions
//! - `batch`: merges the steps of a pass into a few transactions
//! - [`desired`]: derives the desired state of each node from the rows
//! - [`housekeeping`]: removes expired rows

pub(crate) mod batch;
pub mod desired;
pub mod housekeeping;
pub mod reconcile;
