//! Unmaps the volumes that no VMM needs any more. A mapping of an RBD volume keeps other nodes from
//! starting its domain and from deleting it.
//!
//! A domain's task *claims* a volume before it maps it, and keeps the claim while the VMM's jail
//! shows the device, whose number could otherwise pass to another domain's volume. Each pool has a
//! task that unmaps all unclaimed volumes. That covers stops, migrations and detached disks, and
//! also the mappings that a crashed agent has left. Nothing is unmapped before the controller's
//! first message (I4), or while the claims of a domain are unknown.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use drover_storage::PoolError;
use drover_storage::pool::VolumeId;
use parking_lot::{Condvar, Mutex};
use tokio::sync::watch;

use super::NodePool;
use crate::error::{Error, blocking};

/// The interval between sweeps in the absence of changes. Listing the mappings only reads sysfs.
const SWEEP_INTERVAL: Duration = Duration::from_secs(5);
/// The longest wait for a volume that is being unmapped.
const UNMAP_WAIT_MAX: Duration = Duration::from_secs(60);

/// The volumes that each domain needs mapped.
#[derive(Debug, Default)]
pub(crate) struct VolumeClaims {
    table: Mutex<ClaimTable>,
    unmapped: Condvar,
    /// Wakes the pools' tasks.
    released: watch::Sender<()>,
}

#[derive(Debug, Default)]
struct ClaimTable {
    /// The uids of the volumes, by the domain's uid; `None` while they are unknown.
    domains: BTreeMap<String, Option<BTreeSet<String>>>,
    unmapping: BTreeSet<String>,
    may_sweep: bool,
}

impl ClaimTable {
    fn is_unclaimed(&self, volume: &str) -> bool {
        let mut claims = self.domains.values();
        self.may_sweep
            && claims.all(|known| known.as_ref().is_some_and(|its| !its.contains(volume)))
    }
}

impl VolumeClaims {
    /// Suspends all unmapping until [`Self::set`] is called for a domain that may have a VMM.
    pub(crate) fn expect(&self, domain: &str) {
        self.table.lock().domains.entry(domain.to_owned()).or_insert(None);
    }

    /// Replaces a domain's claims.
    pub(crate) fn set(&self, domain: &str, volumes: BTreeSet<String>) {
        let mut table = self.table.lock();
        let before = match volumes.is_empty() {
            true => table.domains.remove(domain),
            false => table.domains.insert(domain.to_owned(), Some(volumes)),
        };
        if before.as_ref() != table.domains.get(domain) {
            self.released.send_replace(());
        }
    }

    /// Claims one more volume, and waits if it is being unmapped. Blocks.
    pub(super) fn add(&self, domain: &str, volume: &str) -> Result<(), Error> {
        let mut table = self.table.lock();
        let claimed = table.domains.entry(domain.to_owned()).or_insert(Some(BTreeSet::new()));
        if let Some(claimed) = claimed {
            claimed.insert(volume.to_owned());
        }
        let is_unmapping = |table: &mut ClaimTable| table.unmapping.contains(volume);
        match self.unmapped.wait_while_for(&mut table, is_unmapping, UNMAP_WAIT_MAX).timed_out() {
            true => Err(Error::Busy(format!("volume {volume} is still being unmapped"))),
            false => Ok(()),
        }
    }

    /// Claims a volume that belongs to no domain's task, for the duration of `work`. Blocks.
    pub(super) fn while_claimed<T>(
        &self,
        volume: &str,
        work: impl FnOnce() -> Result<T, Error>,
    ) -> Result<T, Error> {
        let holder = uuid::Uuid::new_v4().to_string();
        let result = self.add(&holder, volume).and_then(|()| work());
        self.set(&holder, BTreeSet::new());
        result
    }

    /// Called once the controller's desired state has arrived.
    pub(super) fn allow_sweeps(&self) {
        if !std::mem::replace(&mut self.table.lock().may_sweep, true) {
            self.released.send_replace(());
        }
    }

    fn is_unclaimed(&self, volume: &str) -> bool {
        self.table.lock().is_unclaimed(volume)
    }

    /// Calls `unmap` unless the volume may be needed. No claim succeeds meanwhile.
    fn unless_claimed<T>(&self, volume: &str, unmap: impl FnOnce() -> T) -> Option<T> {
        let mut table = self.table.lock();
        if !table.is_unclaimed(volume) {
            return None;
        }
        table.unmapping.insert(volume.to_owned());
        drop(table);
        let result = unmap();
        self.table.lock().unmapping.remove(volume);
        self.unmapped.notify_all();
        Some(result)
    }
}

/// Unmaps the pool's unclaimed volumes for as long as the agent runs. Each has a thread of its own,
/// so that one that hangs does not keep the others mapped.
pub(super) async fn sweep(pool: Arc<NodePool>, claims: Arc<VolumeClaims>) {
    let mut released = claims.released.subscribe();
    let mut jobs = BTreeMap::<VolumeId, tokio::task::JoinHandle<()>>::new();
    loop {
        // Ends by a change or by the timeout: `claims` keeps the sender alive.
        let _ = tokio::time::timeout(SWEEP_INTERVAL, released.changed()).await;
        let Some(opened) = pool.opened.get().cloned() else { continue };
        let mapped = blocking(move || Ok(opened.mapped_volumes()?)).await.unwrap_or_else(|error| {
            tracing::warn!(pool = pool.id, %error, "cannot list the pool's mapped volumes");
            Vec::new()
        });
        jobs.retain(|_, job| !job.is_finished());
        for volume in mapped.into_iter().filter(|volume| claims.is_unclaimed(&volume.to_string())) {
            let (pool, claims) = (Arc::clone(&pool), Arc::clone(&claims));
            let unmap = move || unmap(&pool, &claims, volume);
            jobs.entry(volume).or_insert_with(|| tokio::task::spawn_blocking(unmap));
        }
    }
}

fn unmap(pool: &NodePool, claims: &VolumeClaims, volume: VolumeId) {
    let Some(opened) = pool.opened.get() else { return };
    match claims.unless_claimed(&volume.to_string(), || opened.deactivate(volume)) {
        Some(Ok(())) => tracing::info!(pool = pool.id, %volume, "unmapped the volume"),
        // It is being read, or the guest has not released a detached disk yet.
        None | Some(Err(PoolError::Busy { .. })) => {}
        Some(Err(error)) => {
            tracing::warn!(pool = pool.id, %volume, %error, "cannot unmap the volume; retrying");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_volume_is_unmapped_only_when_no_domain_can_need_it() {
        let claims = VolumeClaims::default();
        let unmapped = || ["a", "b"].map(|volume| claims.unless_claimed(volume, || ()).is_some());
        assert_eq!(unmapped(), [false, false], "before the controller's first message");
        claims.expect("web");
        claims.allow_sweeps();
        assert_eq!(unmapped(), [false, false], "before the domain's jail is known");
        claims.set("web", ["a".to_owned()].into());
        assert_eq!(unmapped(), [false, true]);
        claims.add("db", "b").unwrap();
        claims.set("web", BTreeSet::new());
        assert_eq!(unmapped(), [true, false]);
    }

    #[test]
    fn a_claim_waits_for_the_end_of_an_unmapping() {
        let claims = VolumeClaims::default();
        claims.allow_sweeps();
        std::thread::scope(|scope| {
            let claiming = claims.unless_claimed("a", || {
                let claiming = scope.spawn(|| claims.add("web", "a"));
                while claims.is_unclaimed("a") {
                    std::thread::yield_now();
                }
                assert!(!claiming.is_finished());
                claiming
            });
            claiming.unwrap().join().unwrap().unwrap();
        });
    }
}
