//! Migration of domains between nodes.
//!
//! - `begin`: accepts one or many migrations, and reserves capacity on the destination
//! - `live`: the protocol for a running domain; the ownership rules are in `base/ownership.rs`
//! - [`cold`]: copies the volumes of a domain that is not running
//! - `bases`: earlier copies on other nodes, which save most of a copy
//! - `home`: the node that a domain returns to after a maintenance
//! - `pool_change`: moves disks into another pool on the way
//! - `pool_guard`: ends a copy before it fills its pool
//! - [`interrupt`]: cancels a copy for a request that cannot wait for it
//! - `retry`: whether, when and how an operation repeats a failed migration
//!
//! Attached volumes are always on their domain's node, so a migration changes their rows only if it
//! changes their pool. Snapshots follow afterwards (`domain/snapshot/relocate.rs`).
//!
//! A running domain in a shared pool can only migrate to nodes that share the pool, unless the
//! request names another pool. A stopped domain can be copied to any node.
//!
//! If the destination still has copies from an earlier migration, the new one starts in the stage
//! CLEARING and waits for their removal.

pub(crate) mod bases;
mod begin;
pub mod cold;
pub(crate) mod home;
pub mod interrupt;
mod live;
mod pool_change;
mod pool_guard;
pub(crate) mod retry;

pub(crate) use begin::{MigrationBatch, MoveCause, Target};
pub use begin::{migrate_domain, migrate_to_pool};
pub use live::{
    CANCEL_WAIT_MS, COMMIT_WAIT_MS, PREPARE_WAIT_MS, SETTLE_WAIT_MS, figures, merge_report,
};
pub use pool_change::PoolChange;

use drover_proto::v1::{BaseOrigin, OperationError};

use super::domain::changes::DomainUpdate;
use super::domain::{replica, snapshot};
use crate::model::{Migration, MigrationStage};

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

/// Completes the rows of a domain whose migration has ended with the destination as its owner.
fn arrive(update: &mut DomainUpdate<'_>, migration: &Migration) {
    // After the death of the destination, the source's disks are kept as they are.
    if migration.new_uids.is_empty() && update.domain.left_on.is_empty() {
        replica::reverse(&mut update.domain, &migration.from, true);
    }
    update.domain.bases.retain(|base| base.node != migration.to);
    if update.domain.home == migration.from && update.domain.left_on.is_empty() {
        bases::keep(update, migration, &migration.from, BaseOrigin::LeftBehind);
    }
    pool_change::commit(update, migration);
    snapshot::follow_domain(update, &migration.from, &migration.to);
}

/// Completes the rows of a domain whose migration has ended with the source as its owner, and returns
/// the event's message.
fn stay(
    update: &mut DomainUpdate<'_>,
    migration: &Migration,
    why: Option<&OperationError>,
) -> String {
    let Migration { from, to, .. } = migration;
    update.domain.migration = None;
    update.domain.placement = None;
    update.discard_volumes(to);
    bases::keep(update, migration, to, BaseOrigin::Partial);
    let what = why.map_or("cancelled", |why| why.message.as_str());
    let mut message =
        format!("not migrated to nodes/{to}; the domain stays on nodes/{from}: {what}");
    let rules = update.cx.world.rules_of(&update.domain);
    if let Some(group) = rules.iter().flat_map(|rules| rules.affinity_groups()).next() {
        message +=
            &format!("; it may be apart from its affinity group {group} until it is migrated");
    }
    message
}
