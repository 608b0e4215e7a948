//! The special rules for domains of `vpsctl node verify`.
//!
//! They are recognised by their kernel path. A new stored field would raise the cluster version, so
//! that verifying an upgraded node would prevent its rollback.

use drover_proto::v1::{DomainSpec, DomainState, DrainState};
use drover_types::NodeId;

use super::changes::DomainUpdate;
use crate::model::is_test_guest;
use crate::workflows::base::context::Context;
use crate::workflows::base::time::millis;

/// The age at which a test guest is deleted, in case its client was killed.
const LIFETIME_MS: i64 = 30 * 60_000;

/// A test guest may use the requested node even if it is cordoned or drained. It must not delay a
/// drain or a shutdown in progress.
pub(crate) fn ignores_cordon(
    cx: &Context<'_>,
    spec: Option<&DomainSpec>,
    requested: Option<&NodeId>,
) -> bool {
    let node = requested.and_then(|id| cx.world.nodes.get(id)).map(|row| &row.value);
    is_test_guest(spec)
        && node.is_some_and(|node| {
            node.drain_state() != DrainState::Draining && node.shutdown.is_none()
        })
}

/// Deletes an expired test guest.
pub(crate) fn step(update: &mut DomainUpdate<'_>) {
    let domain = &update.domain;
    let is_idle = domain.operation.is_empty()
        && domain.migration.is_none()
        && domain.state() != DomainState::Deleting;
    let age_ms = update.cx.now.wall_ms - domain.create_time.as_ref().map_or(0, millis);
    if is_test_guest(domain.spec.as_ref()) && is_idle && age_ms > LIFETIME_MS {
        update.set_state(DomainState::Deleting, "the test guest has expired");
    }
}
