//! The leader's reconcile loop: waits for a change, runs a pass, and commits its steps.

use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use futures::stream::{self, StreamExt};
use tokio::sync::watch;
use tokio::time::{Instant, MissedTickBehavior, interval, sleep, timeout};
use tracing::{debug, error, info, warn};

use super::workflows::engine::batch::{StepBatch, into_batches};
use super::workflows::engine::housekeeping;
use super::workflows::engine::reconcile::reconcile;
use crate::monitoring;
use crate::session::{Hub, run_blocking};
use crate::store::{CommitError, Leadership, Store, WatchError};
use crate::workflows::node::recovery::prepare;
use crate::workflows::{Context, RandomIds, Settings, Step};

/// Deadlines and leases are checked this often.
const TICK: Duration = Duration::from_millis(250);
/// The interval at which a follower applies changes. A larger backlog would delay forwarded calls.
const FOLLOW_INTERVAL: Duration = Duration::from_millis(40);
/// The minimum interval between passes.
const PASS_INTERVAL_MIN: Duration = Duration::from_millis(15);
/// The commit timeout, after which steps are retried.
const COMMIT_WAIT: Duration = Duration::from_secs(5);
/// The maximum number of concurrent commits.
const COMMITS_MAX: usize = 16;
/// How often old events, operations and request ids are removed.
const CLEANUP_INTERVAL: Duration = Duration::from_secs(60);

/// Runs the reconcile loop whenever this member is the leader, until the store closes.
pub async fn run(store: Store, hub: Arc<Hub>, settings: Settings) {
    let mut leadership = store.leadership();
    loop {
        let term = {
            let current = leadership.borrow_and_update();
            current.is_leader.then_some(current.term)
        };
        if let Some(term) = term {
            info!(term, "elected leader: starting workflows");
            let mut leader = Leader { store: &store, hub: &hub, settings: &settings, term };
            match leader.work(&mut leadership).await {
                Ok(()) => info!(term, "lost leadership: stopping workflows"),
                Err(WatchError::Closed) => return,
                Err(error) => {
                    error!(%error, "cannot read the change history: stopping workflows")
                }
            }
            hub.stop_leading();
        }
        if !leads(&leadership) && !follow(&store, &hub, &mut leadership).await {
            return;
        }
    }
}

/// Keeps the cached rows and cluster clock current until leadership changes, so that this member
/// can take over immediately. Returns false if the store has closed.
async fn follow(store: &Store, hub: &Hub, leadership: &mut watch::Receiver<Leadership>) -> bool {
    loop {
        match hub.cluster_snapshot(store) {
            Ok(picture) => hub.see_clock(picture.world.clock_ms),
            Err(WatchError::Closed) => return false,
            Err(error) => debug!(%error, "cluster state is not loaded yet"),
        }
        tokio::select! {
            changed = leadership.changed() => return changed.is_ok(),
            () = sleep(FOLLOW_INTERVAL) => {}
        }
    }
}

fn leads(leadership: &watch::Receiver<Leadership>) -> bool {
    leadership.borrow().is_leader
}

struct Leader<'a> {
    store: &'a Store,
    hub: &'a Arc<Hub>,
    settings: &'a Settings,
    term: u64,
}

impl Leader<'_> {
    /// Runs reconcile passes until this member is no longer the leader of this term.
    async fn work(
        &mut self,
        leadership: &mut watch::Receiver<Leadership>,
    ) -> Result<(), WatchError> {
        let mut leader_since_ms = self.hub.now().mono_ms;
        self.hub.start_leading(self.term, self.store.view().revision());
        let (mut changes, mut applied) = (self.hub.agenda(), self.store.applied());
        let mut tick = interval(TICK);
        tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let (mut tidied, mut last_request) = (Instant::now(), String::new());
        while self.still_leads(leadership) {
            // Check leases and deadlines even if the loop is never idle.
            if tick.tick().now_or_never().is_some() {
                self.hub.pass_time();
            }
            changes.borrow_and_update();
            applied.borrow_and_update();
            let (picture, queue) = self.hub.turn(self.store)?;
            self.hub.see_clock(picture.world.clock_ms);
            if prepare::is_pending(&picture.world) {
                // Reports have the domains' specifications only in new sessions.
                self.hub.end_sessions();
                let now = self.hub.now();
                leader_since_ms = now.mono_ms;
                let txn = run_blocking(|| prepare::next(&picture.view, self.term, now.wall_ms));
                self.commit(vec![Step { subject: "rollback".into(), txn }]).await;
                sleep(PASS_INTERVAL_MIN).await;
                continue;
            }
            let cx = Context {
                world: &picture.world,
                observed: &picture.observed,
                cached_view: None,
                now: self.hub.now(),
                term: self.term,
                leader_since_ms,
                settings: self.settings,
                ids: &RandomIds,
            };
            let pass = (!queue.is_empty()).then(|| match queue.is_long() {
                true => run_blocking(|| reconcile(&cx, queue.clone())),
                false => reconcile(&cx, queue.clone()),
            });
            // Clean up even if the loop is never idle, one batch per pass.
            let is_urgent = housekeeping::is_urgent(&picture.view);
            // While the snapshot is held, every new report has to copy the node's previous one.
            drop(picture);
            let mut written = 0;
            if let Some(pass) = pass {
                let count = pass.steps.len();
                written = self.commit(pass.steps).await;
                self.hub.put_back(if written == count { pass.rest } else { queue });
            }
            if tidied.elapsed() >= CLEANUP_INTERVAL || is_urgent {
                // Cleanup must keep up with the rate of new rows.
                if self.tidy(&mut last_request).await {
                    continue;
                }
                tidied = Instant::now();
            }
            // Let changes accumulate for the next pass.
            sleep(PASS_INTERVAL_MIN).await;
            if written > 0 {
                continue;
            }
            tokio::select! {
                changed = applied.changed() => changed.map_err(|_| WatchError::Closed)?,
                changed = changes.changed() => if changed.is_err() { return Ok(()) },
                changed = leadership.changed() => if changed.is_err() { return Ok(()) },
                _ = tick.tick() => self.hub.pass_time(),
            }
        }
        Ok(())
    }

    fn still_leads(&self, leadership: &mut watch::Receiver<Leadership>) -> bool {
        let current = leadership.borrow_and_update();
        current.is_leader && current.term == self.term
    }

    /// Commits steps that do not depend on each other; returns how many were written.
    async fn commit(&self, steps: Vec<Step>) -> usize {
        let written = stream::iter(into_batches(steps)).map(|batch| self.commit_batch(batch));
        written.buffer_unordered(COMMITS_MAX).fold(0, |sum, one| async move { sum + one }).await
    }

    /// Commits a batch, dropping outdated steps. Returns the number of steps written.
    async fn commit_batch(&self, mut batch: StepBatch) -> usize {
        let deadline = Instant::now() + COMMIT_WAIT;
        loop {
            let subject = batch.subject();
            let result = monitoring::commit(self.store, batch.txn(), deadline).await;
            match result {
                Ok(revision) => {
                    debug!(subject, revision, "committed reconcile steps");
                    return batch.len();
                }
                // A row has changed meanwhile: the next pass decides that step again.
                Err(CommitError::Guard { index, .. }) => match batch.without(index) {
                    Some(rest) => batch = rest,
                    None => {
                        debug!(subject, "skipping an outdated reconcile step");
                        return 0;
                    }
                },
                Err(error) => {
                    warn!(subject, %error, "cannot commit reconcile steps");
                    return 0;
                }
            }
        }
    }

    /// Removes old rows; true when there are more.
    async fn tidy(&self, last_request: &mut String) -> bool {
        let now = self.hub.now();
        let found = self.hub.cluster_snapshot(self.store).map(|picture| {
            housekeeping::tidy(&picture.view, &picture.world.history, last_request, self.term, now)
        });
        let Ok(Some(tidy)) = found else {
            return false;
        };
        let commit = self.store.commit(tidy.txn, Instant::now() + COMMIT_WAIT);
        match timeout(COMMIT_WAIT, commit).await {
            Ok(Ok(_)) => tidy.more,
            Ok(Err(error)) => {
                debug!(%error, "cannot remove expired rows; will retry");
                false
            }
            Err(_) => false,
        }
    }
}
