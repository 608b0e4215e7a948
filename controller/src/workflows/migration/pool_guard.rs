//! Ends a migration before its copy fills the destination's pool, where the writes of other guests
//! would fail. Placement has reserved the space, but guests on both nodes keep writing.

use drover_proto::v1::OperationError;
use drover_types::{Reason, format_size};

use crate::model::{Migration, on_node};
use crate::workflows::base::operation::error;
use crate::workflows::domain::changes::DomainUpdate;

/// The usage at which agents stop their own copies and imports too.
const FULL_PERCENT: u64 = 95;

/// The migration's error, if a pool that it writes to is nearly full.
pub(super) fn check(update: &DomainUpdate<'_>, migration: &Migration) -> Option<OperationError> {
    let seen = update.cx.observed.nodes.get(&migration.destination_id())?;
    let volumes = update.cx.world.volumes_of(&update.row.value).map(|row| &row.value);
    let pool = volumes
        .filter(|volume| !migration.shared_volumes.contains(&volume.uid))
        .filter_map(|volume| seen.pools.get(&on_node(Some(migration), volume, &migration.to).pool))
        .find(|pool| {
            pool.size_bytes > 0 && pool.used_bytes >= pool.size_bytes / 100 * FULL_PERCENT
        })?;
    let message = format!(
        "pool {} of nodes/{} is nearly full ({} of {} used): free space there, or choose another node",
        pool.id,
        migration.to,
        format_size(pool.used_bytes),
        format_size(pool.size_bytes)
    );
    Some(error(Reason::PoolClosed, message))
}
