//! Tracks what the threads of this process are working on.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Instant;

use parking_lot::{Condvar, Mutex};

use super::cli::COMMAND_TIME_MAX;
use super::names::Name;
use crate::pool::VolumeId;
use crate::{PoolError, Result};

/// The images that this process is writing, reading or deleting, which a clean-up must skip.
#[derive(Debug, Default, Clone)]
pub(super) struct BusyImages(Arc<Mutex<Vec<Name>>>);

/// An entry of [`BusyImages`], removed on drop.
#[derive(Debug)]
pub(super) struct BusyImage {
    all: BusyImages,
    pub(super) name: Name,
}

impl BusyImages {
    pub(super) fn add(&self, name: Name) -> BusyImage {
        self.0.lock().push(name.clone());
        BusyImage { all: self.clone(), name }
    }

    pub(super) fn names(&self) -> Vec<Name> {
        self.0.lock().clone()
    }
}

impl Drop for BusyImage {
    fn drop(&mut self) {
        let mut names = self.all.0.lock();
        if let Some(index) = names.iter().position(|name| *name == self.name) {
            names.swap_remove(index);
        }
    }
}

/// Serializes the mapping and unmapping of each volume.
#[derive(Debug, Default)]
pub(super) struct VolumeLocks {
    held: Mutex<BTreeSet<VolumeId>>,
    released: Condvar,
}

/// A lock of [`VolumeLocks`], released on drop.
#[derive(Debug)]
pub(super) struct VolumeLock<'a>(&'a VolumeLocks, VolumeId);

impl VolumeLocks {
    pub(super) fn take(&self, id: VolumeId) -> Result<VolumeLock<'_>> {
        let (mut held, deadline) = (self.held.lock(), Instant::now() + COMMAND_TIME_MAX);
        while !held.insert(id) {
            if self.released.wait_until(&mut held, deadline).timed_out() {
                let what = format!("waiting for another operation on volume {id}");
                return Err(PoolError::Timeout { what, seconds: COMMAND_TIME_MAX.as_secs() });
            }
        }
        Ok(VolumeLock(self, id))
    }
}

impl Drop for VolumeLock<'_> {
    fn drop(&mut self) {
        self.0.held.lock().remove(&self.1);
        self.0.released.notify_all();
    }
}
