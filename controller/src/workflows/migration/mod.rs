//! Migration of domains between nodes.
//!
//! - `begin`: accepts one or many migrations, and reserves capacity on the destination
//! - `live`: the protocol for a running domain; the ownership rules are in `base/ownership.rs`
//! - [`cold`]: copies the volumes of a domain that is not running
//!
//! Attached volumes are always on their domain's node, so a migration does not change their rows.
//! Snapshots stay on the node where they were taken, unless both nodes share their pools.
//!
//! A running domain in a shared pool can only migrate to nodes that share the pool, because its VMM
//! is configured at start to either copy or hand over each disk. A stopped domain can be copied to
//! any node.
//!
//! If the destination still has copies from an earlier migration, the new one starts in the stage
//! CLEARING and waits for their removal.

mod begin;
pub mod cold;
mod live;

pub use begin::migrate_domain;
pub(crate) use begin::{MigrationBatch, MoveCause};
pub use live::{
    CANCEL_WAIT_MS, COMMIT_WAIT_MS, PREPARE_WAIT_MS, SETTLE_WAIT_MS, figures, merge_report,
};

use super::domain::changes::DomainUpdate;
use crate::model::MigrationStage;

/// Advances the domain's migration as far as the reports allow.
pub(super) fn step(update: &mut DomainUpdate<'_>) {
    let Some(migration) = &update.domain.migration else { return };
    match migration.stage() {
        MigrationStage::ColdCopying => cold::step(update),
        // Only a live migration has a token, which authenticates its two VMMs.
        MigrationStage::Clearing if migration.token.is_empty() => cold::step(update),
        _ => live::step(update),
    }
}
