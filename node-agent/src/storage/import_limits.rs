//! Shares the node among its imports.
//!
//! A sender can be arbitrarily slow, so receiving a file takes nothing that another import waits for.
//! Only the conversion of a complete file takes a slot, and conversions get theirs in turn.

use std::pin::pin;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use drover_proto::v1::ImportSpace;
use drover_storage::PoolError;
use drover_storage::image::ImportGate;
use drover_types::format_size;
use tokio::runtime::Handle;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::timeout;

use super::NodePool;

/// Each import has a thread and a few MiB of buffers. The leader gives tenants 24 of these.
pub(super) const IMPORTS_MAX: usize = 32;
const CONVERSIONS_MAX: usize = 2;
/// Files that are unpacked while they arrive. A decoder needs up to 256 MiB.
const UNPACKING_MAX: usize = 2;
const SLOT_WAIT_MAX: Duration = Duration::from_secs(6 * 60 * 60);
/// How often an import that waits for a slot looks for its cancellation.
const CANCEL_INTERVAL: Duration = Duration::from_millis(100);

/// The slots of a node.
#[derive(Debug, Clone)]
pub(super) struct ImportSlots {
    imports: Arc<Semaphore>,
    conversions: Arc<Semaphore>,
    unpacking: Arc<Semaphore>,
}

impl ImportSlots {
    pub(super) fn new() -> Self {
        let [imports, conversions, unpacking] = [IMPORTS_MAX, CONVERSIONS_MAX, UNPACKING_MAX]
            .map(|count| Arc::new(Semaphore::new(count)));
        Self { imports, conversions, unpacking }
    }

    /// Admits an import into the pool, unless the node has [`IMPORTS_MAX`].
    pub(super) fn admit(
        &self,
        pool: &Arc<NodePool>,
        space: Option<ImportSpace>,
    ) -> Option<Arc<ImportPermit>> {
        Some(Arc::new(ImportPermit {
            _import: Arc::clone(&self.imports).try_acquire_owned().ok()?,
            slots: self.clone(),
            conversion: OnceLock::new(),
            unpacking: OnceLock::new(),
            runtime: Handle::current(),
            pool: Arc::clone(pool),
            space,
            images_before_bytes: pool.image_space.bytes(),
            written_bytes: AtomicU64::new(0),
        }))
    }
}

/// The slots and the space that one import holds until it is dropped.
#[derive(Debug)]
pub(super) struct ImportPermit {
    _import: OwnedSemaphorePermit,
    slots: ImportSlots,
    conversion: OnceLock<OwnedSemaphorePermit>,
    unpacking: OnceLock<OwnedSemaphorePermit>,
    runtime: Handle,
    pool: Arc<NodePool>,
    space: Option<ImportSpace>,
    /// The pool's images when the controller measured `space`.
    images_before_bytes: u64,
    written_bytes: AtomicU64,
}

impl ImportGate for ImportPermit {
    fn may_unpack(&self) -> bool {
        let take = || Arc::clone(&self.slots.unpacking).try_acquire_owned();
        self.conversion.get().is_some()
            || self.unpacking.get().is_some()
            || take().is_ok_and(|permit| self.unpacking.set(permit).is_ok())
    }

    fn begin_conversion(&self, cancel: &AtomicBool) -> Result<(), PoolError> {
        let (began, mut turn) =
            (Instant::now(), pin!(Arc::clone(&self.slots.conversions).acquire_owned()));
        while self.conversion.get().is_none() {
            if cancel.load(Ordering::Relaxed) {
                return Err(PoolError::Cancelled);
            }
            if began.elapsed() > SLOT_WAIT_MAX {
                let what = "the wait for the node's other conversions".into();
                return Err(PoolError::Timeout { what, seconds: SLOT_WAIT_MAX.as_secs() });
            }
            let next = self.runtime.block_on(async { timeout(CANCEL_INTERVAL, &mut turn).await });
            if let Ok(permit) = next {
                drop(self.conversion.set(permit.map_err(|_| PoolError::Cancelled)?));
            }
        }
        Ok(())
    }

    fn take_space(&self, bytes: u64) -> Result<(), PoolError> {
        let written = self.written_bytes.fetch_add(bytes, Ordering::Relaxed) + bytes;
        self.pool.image_space.importing_bytes.fetch_add(bytes, Ordering::Relaxed);
        let Some(ImportSpace { pool_bytes, tenant_bytes }) = self.space else { return Ok(()) };
        let growth = self.pool.image_space.bytes().saturating_sub(self.images_before_bytes);
        let detail = match tenant_bytes.filter(|share| written > *share) {
            Some(share) => format!("the tenant's share has {} left", format_size(share)),
            None if growth.max(written) > pool_bytes => format!(
                "imports need more than its unallocated {}; choose another node or pool, delete \
                 snapshots or images, or raise the pool's overcommit",
                format_size(pool_bytes)
            ),
            None => return Ok(()),
        };
        Err(PoolError::NoRoom { pool: self.pool.id.clone(), detail })
    }
}

impl Drop for ImportPermit {
    fn drop(&mut self) {
        let written = *self.written_bytes.get_mut();
        self.pool.image_space.importing_bytes.fetch_sub(written, Ordering::Relaxed);
    }
}
