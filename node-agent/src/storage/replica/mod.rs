//! Replicas of domains' volumes in another node's ZFS pool. `replica.proto` describes the protocol.
//!
//! - `plan`: the pure decisions; start reading there
//! - `pull`: receives a round
//! - `serve`: ReplicaService
//! - `volumes`: turns a replica into volumes, for a restart or a migration, and back
//!
//! This module schedules the rounds and reports them. The pool's snapshots are the only durable
//! state.

mod plan;
mod pull;
mod serve;
mod volumes;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use drover_identity::Dialer;
use drover_proto::agent::v1::{Desired, ObservedReplica, WantedReplica};
use drover_storage::zfs::ZfsPool;
use drover_storage::zfs::replica::ReplicaContents;
use drover_storage::{PoolError, PoolSpec};
use parking_lot::Mutex;
use tokio::sync::{Semaphore, watch};
use tokio::task::JoinSet;
use tokio::time::Instant;
use uuid::Uuid;

use super::{NodePool, NodePools};
use crate::error::{Error, blocking};
use plan::{DesiredReplicas, ReplicaWork};
use pull::{Pull, PullMode};
pub use serve::ReplicaServer;

/// Maximum number of concurrent jobs in a pool. Migrations do not count.
const JOBS_MAX: usize = 8;
/// Full copies and slow rounds may take hours. They have their own limits, and delay no other round.
const FULL_COPIES_MAX: usize = 2;
const SLOW_ROUNDS_MAX: usize = 16;
const TICK: Duration = Duration::from_secs(1);
/// Jobs also list the pool, so this only finds an operator's changes.
const SCAN_INTERVAL: Duration = Duration::from_secs(30);

/// The replicas on this node, and the sources of those on other nodes.
#[derive(Debug)]
pub(crate) struct Replicas {
    pools: Vec<Arc<ReplicaPool>>,
    desired: watch::Sender<DesiredReplicas>,
    dialer: Dialer,
    changed: watch::Sender<u64>,
}

#[derive(Debug)]
struct ReplicaPool {
    pool: Arc<NodePool>,
    state: Mutex<PoolState>,
    /// The start of the last successful scan. Locked during a scan.
    scanning: Mutex<Option<Instant>>,
    jobs: Semaphore,
    full_copies: Semaphore,
    slow_rounds: Semaphore,
}

#[derive(Debug, Default)]
struct PoolState {
    contents: BTreeMap<Uuid, ReplicaContents>,
    /// Why `contents` may be out of date.
    error: Option<String>,
    was_scanned: bool,
    domains: BTreeMap<Uuid, Arc<DomainActivity>>,
}

/// The work on one domain in one pool.
#[derive(Debug)]
struct DomainActivity {
    /// One permit, for whatever adds or deletes the domain's snapshots.
    turn: Arc<Semaphore>,
    /// The bytes sent or received in the current round.
    copied_bytes: AtomicU64,
    last: Mutex<LastJob>,
}

#[derive(Debug, Default)]
struct LastJob {
    /// The work, and when it is due again. Other work is due at once.
    repeat: Option<(ReplicaWork, Instant)>,
    failures: u32,
    /// The free space that the next attempt needs, after one that filled the pool.
    needed_bytes: u64,
    error: String,
    sent_bytes: u64,
    duration: Duration,
}

impl Replicas {
    /// Starts a task for each ZFS pool.
    pub(super) fn start(
        pools: &NodePools,
        dialer: Dialer,
        changed: watch::Sender<u64>,
    ) -> Arc<Self> {
        let pools = pools.iter().filter(|pool| matches!(pool.spec, PoolSpec::Zfs { .. }));
        let pools = pools.map(|pool| ReplicaPool {
            pool: Arc::clone(pool),
            state: Mutex::new(PoolState {
                error: Some(format!("pool {}: not scanned yet", pool.id)),
                ..PoolState::default()
            }),
            scanning: Mutex::default(),
            jobs: Semaphore::new(JOBS_MAX),
            full_copies: Semaphore::new(FULL_COPIES_MAX),
            slow_rounds: Semaphore::new(SLOW_ROUNDS_MAX),
        });
        let (pools, desired) = (pools.map(Arc::new).collect(), watch::Sender::default());
        let replicas = Arc::new(Self { pools, desired, dialer, changed });
        for pool in &replicas.pools {
            drover_telemetry::tasks::spawn("replicas", Arc::clone(&replicas).run(Arc::clone(pool)));
        }
        replicas
    }

    pub(crate) fn desire(&self, desired: &Desired) {
        let new = DesiredReplicas::new(desired);
        if *self.desired.borrow() != new {
            self.desired.send_replace(new);
        }
    }

    /// Lists the pools, so that the first report has their replicas.
    pub(super) async fn first_scan(&self) {
        for pool in &self.pools {
            pool.refresh().await;
        }
    }

    pub(crate) fn report(&self) -> Vec<ObservedReplica> {
        let desired = self.desired.borrow();
        self.pools.iter().flat_map(|pool| pool.report(&desired)).collect()
    }

    async fn run(self: Arc<Self>, pool: Arc<ReplicaPool>) {
        let (mut jobs, mut scanned) = (JoinSet::new(), Instant::now());
        let mut desired = self.desired.subscribe();
        loop {
            tokio::time::sleep(TICK).await;
            let has_changed = desired.borrow_and_update().has_changed();
            if has_changed
                || scanned.elapsed() >= SCAN_INTERVAL
                || pool.state.lock().error.is_some()
            {
                pool.refresh().await;
                scanned = Instant::now();
            }
            while let Some(ended) = jobs.try_join_next() {
                if let Err(error) = ended {
                    tracing::error!(%error, "a replication job failed");
                }
            }
            let planned = pool.plan(&self.desired.borrow());
            for (domain, work) in planned {
                let activity = pool.activity(domain);
                let Ok(turn) = Arc::clone(&activity.turn).try_acquire_owned() else { continue };
                if activity.last.lock().is_due(&work) {
                    let (replicas, pool) = (Arc::clone(&self), Arc::clone(&pool));
                    jobs.spawn(async move {
                        let began = Instant::now();
                        let result = replicas.execute(&pool, domain, &work).await;
                        activity.finish(domain, work, began, result);
                        replicas.changed.send_modify(|count| *count += 1);
                        drop(turn);
                    });
                }
            }
        }
    }

    async fn execute(
        &self,
        pool: &Arc<ReplicaPool>,
        domain: Uuid,
        work: &ReplicaWork,
    ) -> Result<(), Error> {
        match work {
            ReplicaWork::Pull(wanted) => self.replicate(pool, domain, wanted).await,
            ReplicaWork::Delete(_) => {
                let _slot = pool.jobs.acquire().await;
                // The plan came from an earlier list and desired state.
                let have = pool.scan(domain).await?;
                let work = self.desired.borrow().work(domain, &pool.pool.id, &have);
                let Some(ReplicaWork::Delete(obsolete)) = work else { return Ok(()) };
                pool.call(move |zfs| zfs.delete_replica(&obsolete)).await?;
                pool.scan(domain).await.map(drop)
            }
        }
    }

    /// Pulls a scheduled round, and deletes what it supersedes.
    async fn replicate(
        &self,
        pool: &Arc<ReplicaPool>,
        domain: Uuid,
        wanted: &WantedReplica,
    ) -> Result<(), Error> {
        let volumes = pull::parse_volumes(&wanted.volume_uids)?;
        let pull = Pull { replicas: self, pool, domain, wanted, mode: PullMode::Scheduled };
        let slot = pull.while_wanted(pool.jobs.acquire()).await?.ok();
        let before = pool.scan(domain).await?;
        let pulled = pull.run(&before, &volumes, slot).await;
        let have = pool.scan(domain).await?;
        // On a former source, an older snapshot may be the only one that both nodes have.
        if pulled.is_ok() || have.snapshots.len() > before.snapshots.len() {
            let obsolete = plan::superseded(&have, &volumes);
            pool.call(move |zfs| zfs.delete_replica(&obsolete)).await?;
        }
        pulled
    }

    fn pool(&self, id: &str) -> Result<&Arc<ReplicaPool>, Error> {
        let found = self.pools.iter().find(|pool| pool.pool.id == id);
        found.ok_or_else(|| {
            Error::Domain(format!("pool: {id:?}; accepted: a ZFS pool of this node"))
        })
    }
}

impl ReplicaPool {
    /// Blocks.
    fn with_zfs<T>(&self, call: impl FnOnce(&ZfsPool) -> Result<T, PoolError>) -> Result<T, Error> {
        let other = || Error::Domain(format!("pool {} is not a ZFS pool", self.pool.id));
        Ok(call(self.pool.pool()?.as_zfs().ok_or_else(other)?)?)
    }

    async fn call<T: Send + 'static>(
        self: &Arc<Self>,
        call: impl FnOnce(&ZfsPool) -> Result<T, PoolError> + Send + 'static,
    ) -> Result<T, Error> {
        let pool = Arc::clone(self);
        blocking(move || pool.with_zfs(call)).await
    }

    /// Lists the pool, and returns one domain's part.
    async fn scan(self: &Arc<Self>, domain: Uuid) -> Result<ReplicaContents, Error> {
        let (pool, requested) = (Arc::clone(self), Instant::now());
        blocking(move || {
            let mut scanned = pool.scanning.lock();
            // Callers that have waited together share one list.
            if scanned.is_none_or(|began| began <= requested) {
                let (began, listed) = (Instant::now(), pool.with_zfs(ZfsPool::replicas));
                let mut state = pool.state.lock();
                state.error = listed.as_ref().err().map(ToString::to_string);
                (state.contents, state.was_scanned) = (listed?, true);
                *scanned = Some(began);
            }
            Ok(pool.state.lock().contents.get(&domain).cloned().unwrap_or_default())
        })
        .await
    }

    async fn refresh(self: &Arc<Self>) {
        // The report has the error.
        let _ = self.scan(Uuid::nil()).await;
    }

    fn activity(&self, domain: Uuid) -> Arc<DomainActivity> {
        let new = || {
            let turn = Arc::new(Semaphore::new(1));
            Arc::new(DomainActivity { turn, copied_bytes: 0.into(), last: Mutex::default() })
        };
        Arc::clone(self.state.lock().domains.entry(domain).or_insert_with(new))
    }

    /// Returns each domain's work, whether it is due or not, and forgets domains that are gone.
    fn plan(&self, desired: &DesiredReplicas) -> Vec<(Uuid, ReplicaWork)> {
        let (mut state, empty) = (self.state.lock(), ReplicaContents::default());
        let known: BTreeSet<Uuid> =
            state.contents.keys().chain(desired.wanted.keys()).copied().collect();
        state.domains.retain(|uid, it| known.contains(uid) || Arc::strong_count(it) > 1);
        let work =
            |uid| desired.work(uid, &self.pool.id, state.contents.get(&uid).unwrap_or(&empty));
        known.into_iter().filter_map(|uid| Some((uid, work(uid)?))).collect()
    }

    fn report(&self, desired: &DesiredReplicas) -> Vec<ObservedReplica> {
        let (state, pool) = (self.state.lock(), &self.pool.id);
        let stored = state.contents.iter().filter(|(_, have)| !have.zvols.is_empty());
        let mut domains: BTreeSet<Uuid> = stored.map(|(uid, _)| *uid).collect();
        // The controller treats garbage that is not reported as deleted.
        let is_busy =
            |uid| state.domains.get(uid).is_some_and(|it| it.turn.available_permits() == 0);
        let garbage = desired.garbage.iter().filter(|(_, id)| id == pool).map(|(uid, _)| uid);
        domains.extend(garbage.filter(|uid| state.error.is_some() || is_busy(*uid)));
        for (uid, wanted) in desired.wanted.iter().filter(|(_, wanted)| wanted.pool == *pool) {
            // A replica without a round would count as lost.
            match wanted.is_source || !state.was_scanned {
                true => domains.remove(uid),
                false => domains.insert(*uid),
            };
        }
        domains.into_iter().map(|domain| state.observed(pool, domain)).collect()
    }
}

impl PoolState {
    fn observed(&self, pool: &str, domain: Uuid) -> ObservedReplica {
        let parts = self.contents.get(&domain).map(plan::complete_round).unwrap_or_default();
        let round = parts.first().map(|part| part.name.round);
        let mut observed = ObservedReplica {
            domain_uid: domain.to_string(),
            pool: pool.to_owned(),
            volume_uids: parts.iter().map(|part| part.name.volume.to_string()).collect(),
            epoch: round.map_or(0, |round| round.epoch),
            wall_seconds: round.map_or(0, |round| round.wall_seconds),
            ..ObservedReplica::default()
        };
        if let Some(activity) = self.domains.get(&domain) {
            let last = activity.last.lock();
            observed.error.clone_from(&last.error);
            observed.sent_bytes = last.sent_bytes;
            observed.duration_ms = last.duration.as_millis() as u64;
            observed.copied_bytes = activity.copied_bytes.load(Ordering::Relaxed);
        }
        observed.error = crate::observe::shorten(self.error.clone().unwrap_or(observed.error));
        observed
    }
}

impl DomainActivity {
    fn finish(&self, domain: Uuid, work: ReplicaWork, began: Instant, result: Result<(), Error>) {
        let sent_bytes = self.copied_bytes.swap(0, Ordering::Relaxed);
        let (mut last, duration) = (self.last.lock(), began.elapsed());
        match result {
            Ok(()) => *last = LastJob { sent_bytes, duration, ..LastJob::default() },
            Err(Error::InPool(PoolError::Cancelled)) => return,
            Err(error) => {
                let error = error.to_string();
                if error != last.error {
                    tracing::warn!(uid = %domain, error, "replication failed; retrying");
                }
                (last.error, last.failures) = (error, last.failures.saturating_add(1));
            }
        }
        let due = Instant::now() + work.pause(last.failures, duration);
        last.repeat = Some((work, due));
    }
}

impl LastJob {
    fn is_due(&mut self, work: &ReplicaWork) -> bool {
        let Some((last, due)) = &mut self.repeat else { return true };
        if work.is_for_new_owner(last) {
            (*last, *due) = (work.clone(), Instant::now() + plan::NEW_OWNER_DELAY);
        }
        last != work || Instant::now() >= *due
    }
}
