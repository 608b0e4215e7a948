//! The state of one pool, as a plan needs it.

use std::collections::BTreeSet;

use drover_storage::pool::ImageId;

use super::{Inventory, validate};

/// A pool, as the last scan found it.
#[derive(Debug, Clone, Default)]
pub(in crate::storage) struct PoolStatus {
    /// `None` until the pool could be read.
    pub(in crate::storage) inventory: Option<Inventory>,
    /// Why the pool cannot be used.
    pub(in crate::storage) fault: Option<String>,
    /// The identity of a pool that several nodes share; empty for the node's own, and for a shared
    /// one that was never opened.
    pub(in crate::storage) shared_uid: String,
    /// Other nodes may have created or deleted relevant volumes since the last scan.
    pub(in crate::storage) is_stale: bool,
    /// The pool has no space for bases, and none was deleted since that was measured.
    pub(in crate::storage) is_filling: bool,
    /// The images that do not match their digests.
    pub(in crate::storage) damaged_images: BTreeSet<ImageId>,
}

impl PoolStatus {
    /// Whether the pool has a copy of the image that is not known to be damaged.
    pub(super) fn has_image(&self, id: ImageId) -> bool {
        self.inventory.as_ref().is_some_and(|inventory| inventory.images.contains_key(&id))
            && !self.damaged_images.contains(&id)
    }

    /// The reason why the inventory may be incomplete, if any.
    pub(super) fn unsure(&self) -> Option<&'static str> {
        match &self.inventory {
            None => Some("its pool has not been scanned yet"),
            Some(_) if self.is_stale => Some("scanning the shared pool"),
            Some(_) => None,
        }
    }

    /// Describes the mismatch if this is not the pool that the controller expects.
    pub(super) fn identity_mismatch(&self, meant: &str) -> Option<String> {
        validate::identity_mismatch(&self.shared_uid, meant)
    }
}
