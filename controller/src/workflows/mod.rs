//! Workflows execute operations and reconcile the stored rows with the agents' reports.
//!
//! Operations are rows, and only the leader advances them. It keeps no state that the next leader
//! cannot rebuild from the store and from the agents' reports. All work happens in one loop:
//!
//! ```text
//!   rows (World) ──┐
//!                  ├──► reconcile(), pure ──► guarded transactions ──► store ──► rows
//!   reports ───────┤                                                     │
//!   (Observed)     │                                               desired(node), pure
//!   now ───────────┘                                                     ▼
//!         ▲                                                        agent sessions
//!         └────────────────────────────────────────────────────────── reports
//! ```
//!
//! Start reading at [`engine::reconcile`]. Dependencies only point down this table:
//!
//! | module | subject |
//! | --- | --- |
//! | [`overdue`] | reports background work that is due and does not happen |
//! | [`engine`] | the reconcile loop, and the desired state of each node |
//! | [`node`] | registration, drains, load balancing, lost and dead nodes, recovery after a restore |
//! | [`sessions`], [`tenant_tokens`] | the sessions of staff, and the tokens that tenants create |
//! | [`tokens`], [`webhook`] | API tokens, and the queue of webhook deliveries |
//! | [`settings`] | the provider's branding and defaults |
//! | `account` | the resources of tenants that order for themselves |
//! | [`backup`] | backups to S3 or a directory, and restores |
//! | [`billing`] | tenants, plans, contracts and usage |
//! | [`migration`] | live and cold migration |
//! | [`routing`] | routes and forwarding in routed networks |
//! | [`domain`] | operations on a single domain, including snapshots and hot plug |
//! | [`storage`], [`network`] | volumes, images and garbage; networks and address allocation |
//! | `base` | shared types and checks; the public ones are exported here |

pub(crate) mod account;
pub mod backup;
mod base;
pub mod billing;
pub mod domain;
pub mod engine;
pub mod migration;
pub mod network;
pub mod node;
pub mod overdue;
pub mod routing;
pub mod sessions;
pub mod settings;
pub mod storage;
pub mod tenant_tokens;
#[cfg(test)]
mod tests;
pub mod tokens;
pub mod webhook;

pub use base::cancel::{cancel_migrations, cancel_operation, is_cancellable};
pub use base::checks::{check_in_service, etag, known_tenant};
pub(crate) use base::checks::{check_resource_etag, require_idle_domain, wrong_state};
pub use base::clock::ClusterClock;
pub use base::context::{Context, Ids, Now, RandomIds, Settings, Step};
pub use base::delay::Delay;
pub use base::operation::AcceptedOperation;
pub(crate) use base::refusal::cut;
pub use base::refusal::{Explanation, Refusal};
pub use base::time::{duration, millis, timestamp};
pub use base::version_gate::{require_row_versions, require_version};
pub use base::work_queue::WorkQueue;
