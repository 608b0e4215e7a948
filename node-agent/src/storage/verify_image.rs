//! Compares images with their digests: before a volume is created from one, and once a day.
//!
//! A damaged copy is no longer used. It may be the only one, so it is deleted only when another node
//! has sent a replacement.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Weak;
use std::time::{Duration, Instant, SystemTime};

use drover_storage::PoolSpec;
use drover_storage::pool::ImageId;
use parking_lot::Mutex;

use super::NodePool;
use crate::error::{Error, blocking};

/// Reading an image takes seconds, which a burst of orders should pay only once.
const TRUSTED_FOR: Duration = Duration::from_secs(3600);
const SCRUB_INTERVAL: Duration = Duration::from_secs(24 * 3600);

/// The results of one pool's verifications since the agent started.
#[derive(Debug, Default)]
pub(super) struct ImageVerdicts {
    /// When each image was intact, and its file's modification time in a directory pool.
    intact: Mutex<BTreeMap<ImageId, (Instant, Option<SystemTime>)>>,
    damaged: Mutex<BTreeSet<ImageId>>,
    /// Held while an image is read, so that concurrent clones share the result.
    reading: Mutex<()>,
}

impl NodePool {
    pub(super) fn damaged_images(&self) -> BTreeSet<ImageId> {
        self.images.damaged.lock().clone()
    }

    /// Records an image whose digest was computed as it was written. Blocks.
    pub(super) fn trust_image(&self, id: ImageId) {
        let verdict = (Instant::now(), self.modification_time(id));
        self.images.intact.lock().insert(id, verdict);
        self.images.damaged.lock().remove(&id);
    }

    pub(super) fn forget_image(&self, id: ImageId) {
        self.images.intact.lock().remove(&id);
        self.images.damaged.lock().remove(&id);
    }

    /// Makes room for the replacement of an image, if that is damaged. Blocks.
    pub(super) fn remove_if_damaged(&self, id: ImageId) -> Result<(), Error> {
        if self.damaged_images().contains(&id) {
            self.pool()?.delete_image(id)?;
        }
        Ok(())
    }

    /// Fails if the image is damaged. Blocks.
    pub(super) fn verify_image(&self, id: ImageId) -> Result<(), Error> {
        let is_trusted = || {
            let last = self.images.intact.lock().get(&id).copied();
            last.is_some_and(|(at, time)| {
                at.elapsed() < TRUSTED_FOR && time == self.modification_time(id)
            })
        };
        if is_trusted() {
            return Ok(());
        }
        let _reading = self.images.reading.lock();
        if is_trusted() || self.pool()?.open_image(id)?.verify()? == id {
            self.trust_image(id);
            return Ok(());
        }
        tracing::error!(pool = self.id, image = %id, "the image does not match its digest");
        self.images.damaged.lock().insert(id);
        Err(Error::Busy(format!("the copy of the image in pool {} is damaged", self.id)))
    }

    fn modification_time(&self, id: ImageId) -> Option<SystemTime> {
        let (PoolSpec::Dir { path } | PoolSpec::Shared { path }) = &self.spec else { return None };
        drover_storage::image_file(path, id).metadata().ok()?.modified().ok()
    }
}

/// Verifies the images of a local pool once a day, so that a spare copy is intact when it is needed.
pub(super) async fn scrub(pool: Weak<NodePool>) {
    loop {
        tokio::time::sleep(SCRUB_INTERVAL).await;
        let Some(pool) = pool.upgrade() else { return };
        let verify_all = move || {
            for image in pool.pool()?.scan()?.0.images {
                if let Err(error) = pool.verify_image(image.id) {
                    tracing::warn!(pool = pool.id, %error, "cannot verify an image");
                }
            }
            Ok(())
        };
        // The pool's state shows why it cannot be read.
        let _ = blocking(verify_all).await;
    }
}
