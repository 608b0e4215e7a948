//! Operations on a single domain.
//!
//! Each operation has a public function that accepts the request, and a `step` that reconcile
//! passes call until the operation ends. Steps collect their writes in a `DomainUpdate`
//! (`changes`). Before a step runs, `power` updates the domain's state from its node's report.

pub mod attach;
mod cd_drives;
pub(super) mod changes;
pub mod create;
pub mod delete;
pub mod firewall;
pub mod host_name;
pub mod hot_add;
pub(crate) mod hotplug;
pub mod media;
pub mod password;
pub(super) mod power;
mod progress;
pub mod reinstall;
pub mod rescue;
pub(super) mod rescue_seed;
pub mod resize;
pub mod restart;
pub mod save;
pub mod snapshot;
pub mod start;
pub mod stop;
pub(super) mod test_guest;
mod uefi;
pub mod update;
