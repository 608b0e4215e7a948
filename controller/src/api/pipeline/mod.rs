//! The path of every call.
//!
//! 1. `precheck` limits the request's size before it is authenticated.
//! 2. `forward` sends it to the leader, unless `follower_reads` can serve it.
//! 3. `gate` authorises it, and applies its declaration in `access/rights.rs`.
//! 4. Its handler reads and changes rows through `decisions`, and `requests` makes that idempotent.
//! 5. `group_commit` commits the change with its `audit` entry, and `present` builds the response.
//! 6. `delivery` bounds the memory of responses that wait for their clients.

pub(super) mod agents;
mod audit;
mod changes;
pub(super) mod decisions;
mod delivery;
pub(super) mod disk_space;
pub(super) mod follower_reads;
pub(super) mod forward;
pub(super) mod gate;
mod group_commit;
mod history;
mod interrupting;
mod leader_channel;
pub(super) mod member_checks;
pub(super) mod precheck;
pub(super) mod present;
mod progress;
pub(super) mod requests;
pub(super) mod service;
mod stream;
