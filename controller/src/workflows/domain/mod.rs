//! Operations on a single domain.
//!
//! Each operation has a public function that accepts the request, and a `step` that reconcile
//! passes call until the operation ends. Steps collect their writes in a `DomainUpdate`
//! (`changes`). Before a step runs, `power` updates the domain's state from its node's report.
//!
//! `fields` classifies the fields of a domain. `system` and `transfer` apply those classes when a
//! domain's first disk or its tenant changes.

pub mod attach;
pub(crate) mod attachments;
mod cd_drives;
pub(super) mod changes;
pub(crate) mod cpu_credits;
pub mod create;
pub mod delete;
mod devices;
pub(super) mod fields;
pub mod firewall;
pub mod host_name;
pub mod hot_add;
pub(crate) mod hotplug;
pub mod media;
pub(crate) mod network_changes;
pub mod password;
pub(super) mod power;
mod progress;
pub mod reinstall;
pub(crate) mod replica;
pub mod rescue;
pub(super) mod rescue_seed;
pub mod resize;
pub mod restart;
pub(super) mod restore_scope;
pub mod save;
pub mod set_system;
pub mod snapshot;
pub mod start;
pub mod stop;
pub(super) mod system;
pub(super) mod test_guest;
pub(crate) mod transfer;
mod uefi;
mod undo;
pub mod update;
pub(super) mod volume_move;
