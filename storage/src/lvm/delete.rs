//! Deletes logical volumes in three steps: rename, discard, remove.
//!
//! `lvremove` of a multi-terabyte thin volume blocks the thin pool and holds the volume group lock
//! for a long time, and passes no discards to the underlying disks. A volume is therefore renamed
//! first, which is fast and atomic. Its blocks are then discarded in short steps, which are passed
//! down, and finally the empty volume is removed. After a timeout, `clean_up` resumes the work.

use std::fs::{File, OpenOptions};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::time::{Duration, Instant};

use super::command::lvm;
use super::names::{self, Kind};
use super::{Inner, report::Lv};
use crate::lock::{LockKind, open_locked};
use crate::{PoolError, Result, sparse};

/// Timeout for discarding one volume.
const DISCARD_TIME_MAX: Duration = Duration::from_secs(600);
/// Size of one discard request: about 16,000 blocks of the usual 64 KiB.
const DISCARD_STEP_BYTES: u64 = 1 << 30;

impl Inner {
    /// Deletes the named logical volume unless it is in use.
    pub(super) fn delete_named(&self, lvs: &[Lv], name: &str, what: &str) -> Result<()> {
        let Some(lv) = self.find(lvs, name)? else {
            return Ok(());
        };
        if !lv.is_active {
            // Activate the volume to lock it. Otherwise a reader could open it before the rename.
            self.set_active(&lv.name, true)?;
        }
        let lock = open_locked(&self.device(&lv.name), false, LockKind::Exclusive, what)?;
        self.delete(&lv, lock, what)
    }

    /// Deletes a logical volume that is locked.
    fn delete(&self, lv: &Lv, lock: Option<File>, what: &str) -> Result<()> {
        let gone = names::random_gone();
        self.busy().insert(gone.clone());
        let deleted = self.rename(&lv.name, &gone).and_then(|()| {
            drop(lock);
            self.remove(&gone, lv, what)
        });
        self.busy().remove(&gone);
        deleted
    }

    /// Removes a draft, or a volume that was renamed to be deleted.
    pub(super) fn remove_by_name(&self, name: &str) -> Result<()> {
        match self.find(&self.report()?, name)? {
            Some(lv) => self.remove(name, &lv, name),
            None => Ok(()),
        }
    }

    /// Discards and removes a logical volume. `name` is its current name; `lv` may predate a
    /// rename.
    fn remove(&self, name: &str, lv: &Lv, what: &str) -> Result<()> {
        if lv.tag(names::TAG_BYTES).is_some() {
            // An image is read-only, and a discard is a write. A draft of an image may still be
            // writable.
            let _ = self.set_permission(name, "rw");
        }
        self.set_active(name, true)?;
        discard(&self.device(name), lv.bytes, what)?;
        lvm(&["lvremove", "--quiet", "--yes", "--force", &self.full(name)]).map(drop)
    }

    /// See [`Pool::clean_up`](crate::Pool::clean_up).
    pub(super) fn clean_up(&self) -> Result<Vec<String>> {
        let lvs = self.report()?;
        let (mut removed, mut failed) = (Vec::new(), None);
        for lv in lvs.iter().filter(|lv| !self.busy().contains(&lv.name)) {
            let is_removed = match self.kind(lv) {
                Kind::Leftover => self.remove(&lv.name, lv, &lv.name).map(|()| true),
                _ => Ok(false),
            };
            // A failure on one volume does not prevent removing the others.
            match is_removed {
                Ok(true) => removed.push(lv.name.clone()),
                Ok(false) | Err(PoolError::Busy { .. }) => {}
                Err(error) => failed = failed.or(Some(error)),
            }
        }
        failed.map_or(Ok(removed), Err)
    }
}

/// Discards all blocks. If the device rejects discards, `lvremove` frees the blocks instead.
fn discard(path: &Path, bytes: u64, what: &str) -> Result<()> {
    let opened = OpenOptions::new().write(true).custom_flags(libc::O_EXCL).open(path);
    let file = match opened {
        Err(error) if error.raw_os_error() == Some(libc::EBUSY) => {
            return Err(PoolError::Busy { what: what.to_owned() });
        }
        other => other.map_err(PoolError::io("open", path))?,
    };
    let deadline = Instant::now() + DISCARD_TIME_MAX;
    let mut at = 0;
    while at < bytes {
        if Instant::now() >= deadline {
            let seconds = DISCARD_TIME_MAX.as_secs();
            return Err(PoolError::Timeout { what: format!("discarding {what}"), seconds });
        }
        let here = DISCARD_STEP_BYTES.min(bytes - at);
        if sparse::discard(&file, at, here).is_err() {
            break;
        }
        at += here;
    }
    Ok(())
}
