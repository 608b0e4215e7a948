//! Deletes zvols, including those that have clones.
//!
//! ZFS cannot destroy the origin of a clone. The newest clone is therefore promoted: it takes over
//! all ZFS snapshots up to its origin, and with them the other clones. No step changes the content
//! of any zvol, so an interrupted deletion is simply repeated.

use std::collections::BTreeSet;
use std::time::Instant;

use parking_lot::MutexGuard;

use super::ZfsPool;
use super::cli::{COMMAND_TIME_MAX, Dataset};
use super::device::{RETRY_INTERVAL, UDEV_TIME_MAX};
use super::names::{self, Kind};
use crate::{PoolError, Result};

/// A step of a deletion.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Step {
    Promote(String),
    Destroy(String),
}

/// The steps that delete a zvol and free its space. `all` is ordered from the oldest to the newest.
pub(super) fn steps(all: &[Dataset], name: &str) -> Vec<Step> {
    let Some(zvol) = all.iter().find(|dataset| dataset.name == name) else { return Vec::new() };
    let (prefix, mut unused, mut newest) = (format!("{name}@"), Vec::new(), None);
    for snapshot in all {
        let Some(label) = snapshot.name.strip_prefix(&prefix) else { continue };
        match all.iter().find(|clone| clone.origin.as_ref() == Some(&snapshot.name)) {
            Some(clone) => newest = Some((&clone.name, label)),
            None => unused.push(label),
        }
    }
    let (mut steps, mut origin) = (Vec::new(), zvol.origin.clone());
    if let Some((clone, label)) = newest {
        // The clone would take these over too, and keep their blocks allocated.
        if !unused.is_empty() {
            steps.push(Step::Destroy(prefix + &unused.join(",")));
        }
        steps.push(Step::Promote(clone.clone()));
        origin = Some(format!("{clone}@{label}"));
    }
    steps.push(Step::Destroy(name.into()));
    steps.extend(origin.filter(|origin| names::kind(origin) == Kind::Base).map(Step::Destroy));
    steps
}

/// Drafts, and bases without a clone.
pub(super) fn leftovers(all: &[Dataset]) -> Vec<String> {
    let origins: BTreeSet<_> = all.iter().filter_map(|dataset| dataset.origin.as_ref()).collect();
    let is_leftover = |name: &&String| match names::kind(name) {
        Kind::Draft => true,
        Kind::Base => !origins.contains(name),
        _ => false,
    };
    all.iter().map(|dataset| &dataset.name).filter(is_leftover).cloned().collect()
}

impl ZfsPool {
    /// Excludes promotions and renames, which change the names of other zvols' origins.
    pub(super) fn lock_tree(&self) -> Result<MutexGuard<'_, ()>> {
        self.tree.try_lock_for(COMMAND_TIME_MAX).ok_or_else(|| PoolError::Timeout {
            what: format!("waiting for other deletions in {}", self.dataset),
            seconds: COMMAND_TIME_MAX.as_secs(),
        })
    }

    /// Deletes a zvol with its ZFS snapshots, if it exists. Its clones stay.
    pub(super) fn remove(&self, name: &str, what: &str) -> Result<()> {
        self.check_unused(name, what)?;
        let _tree = self.lock_tree()?;
        steps(&self.report()?, name).into_iter().try_for_each(|step| match step {
            Step::Promote(clone) => self.zfs(&["promote", &self.full(&clone)]).map(drop),
            Step::Destroy(name) => self.destroy(&name),
        })
    }

    /// Removes a draft or a base.
    pub(super) fn remove_leftover(&self, name: &str) -> Result<()> {
        if name.contains('@') { self.destroy(name) } else { self.remove(name, name) }
    }

    fn destroy(&self, name: &str) -> Result<()> {
        // Neither flag destroys a clone: `-d` keeps a snapshot until its last clone is gone.
        let flag = if name.contains('@') { "-d" } else { "-r" };
        let deadline = Instant::now() + UDEV_TIME_MAX;
        loop {
            match self.zfs(&["destroy", flag, &self.full(name)]) {
                Ok(_) | Err(PoolError::NotFound { .. }) => return Ok(()),
                Err(PoolError::Busy { .. }) if Instant::now() < deadline => {
                    std::thread::sleep(RETRY_INTERVAL);
                }
                Err(error) => return Err(error),
            }
        }
    }
}
