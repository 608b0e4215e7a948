//! Group commit: combines the decisions of concurrent calls into one transaction.
//!
//! Many calls contend for the same rows, such as a network's next free address or the capacity of
//! the best node. Committed separately, each would invalidate the others. Instead, calls wait while
//! a commit is in flight and then decide in sequence, each seeing the writes of those before it.
//! The resulting batch commits atomically.
//!
//! Clients take turns, so one with a thousand open calls delays another by about two batches.
//! Queues are chosen by a hash, so two clients may share one and then wait for each other.
//!
//! A rejection may depend on an earlier write in its batch, so it is returned only after the
//! commit.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use drover_types::NodeId;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};

use crate::api::access::{caller, tenancy};
use crate::api::errors::Fault;
use crate::model::{DirtyNodes, NodeRecord, Observed, World};
use crate::monitoring;
use crate::scheduler::ClusterView;
use crate::session::Hub;
use crate::store::{
    Change, ChangeSet, CommitError, Guard, Outcome, Revision, State, Store, TXN_BYTES_MAX, Txn,
    View, Write,
};
use crate::workflows::{Context, RandomIds, Settings};

/// Maximum number of decisions per transaction. The limit is halved after a failed commit.
const BATCH_MAX: usize = 512;
/// A batch is committed after this time, even if more callers wait.
const BATCH_TIME: Duration = Duration::from_millis(100);
/// Loads and pool usage change without marking a node as dirty, so the cached view expires.
const VIEW_AGE_MAX: Duration = Duration::from_secs(2);
/// The number of queues over which clients are distributed.
const CLIENT_QUEUES: usize = 32;
const COMMIT_WAIT: Duration = Duration::from_secs(10);
/// Leaves space for encoding overhead.
const BYTES_MAX: usize = TXN_BYTES_MAX - 4096;

/// Receives the result of a commit.
type CommitWatch = watch::Receiver<Option<Result<Revision, CommitError>>>;

/// Turns the current rows into a transaction. It is not a type parameter, because this module would be
/// compiled again for each of over a hundred callers.
pub(super) type Decision<'a> = dyn FnMut(&Context<'_>, &View) -> Result<Txn, Fault> + Send + 'a;

/// The group commit state shared by all calls.
#[derive(Default)]
pub(super) struct GroupCommit {
    inner: Mutex<Inner>,
    /// Held while deciding. It is granted in order of arrival, and waiting blocks no thread.
    turn: tokio::sync::Mutex<()>,
    /// Only the first call in each of these queues waits for the turn.
    clients: [tokio::sync::Mutex<()>; CLIENT_QUEUES],
    /// Callers that have yet to add their decision to a batch.
    waiting: AtomicUsize,
}

struct Inner {
    open: Option<Batch>,
    /// The commit in flight.
    committing: Option<CommitWatch>,
    batch_max: usize,
    /// The nodes as the scheduler sees them, kept between transactions.
    cached_view: ClusterView,
    /// When all of it was last built.
    view_built: Instant,
    /// Nodes whose cached view is stale.
    moved: DirtyNodes,
}

impl Default for Inner {
    fn default() -> Self {
        Self {
            open: None,
            committing: None,
            batch_max: BATCH_MAX,
            cached_view: ClusterView::default(),
            view_built: Instant::now(),
            moved: DirtyNodes { all: true, ..DirtyNodes::default() },
        }
    }
}

/// A transaction being assembled.
struct Batch {
    /// The state including all decisions in the batch so far.
    state: State,
    world: World,
    observed: Observed,
    term: u64,
    opened: Instant,
    /// The revision that the first decision read.
    base: Revision,
    guards: Vec<Guard>,
    writes: Vec<Write>,
    /// The index in `writes` of each row's last write.
    written: BTreeMap<(u8, String), usize>,
    bytes: usize,
    decisions: usize,
    end: watch::Sender<Option<Result<Revision, CommitError>>>,
}

/// The result of adding a decision to a batch.
enum DecisionOutcome {
    /// The response, which is valid only if the batch commits.
    Answer(Result<(), Fault>, CommitWatch),
    /// The decision must be retried after this commit.
    Later(CommitWatch),
    /// The decision is based on rows that have changed.
    Outdated,
}

/// Counts a waiting caller, so that the batch is not committed before all callers have decided.
struct WaitGuard<'a>(&'a Committer<'a>);

impl Drop for WaitGuard<'_> {
    fn drop(&mut self) {
        if self.0.group_commit.waiting.fetch_sub(1, Ordering::SeqCst) == 1 {
            self.0.commit(&mut self.0.group_commit.lock());
        }
    }
}

impl GroupCommit {
    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock()
    }

    /// Waits until the current caller may decide. Agents and background tasks have their own queue.
    async fn take_turn(&self) -> [tokio::sync::MutexGuard<'_, ()>; 2] {
        let queue = caller::current().map_or(0, |caller| {
            let client = (caller.identity.customer())
                .unwrap_or_else(|| [caller.identity.id(), &caller.address].concat());
            1 + crc32fast::hash(client.as_bytes()) as usize % (CLIENT_QUEUES - 1)
        });
        let client = self.clients[queue].lock().await;
        [self.turn.lock().await, client]
    }
}

/// The parts of the service that a group commit needs.
pub(super) struct Committer<'a> {
    pub group_commit: &'a Arc<GroupCommit>,
    pub store: &'a Store,
    pub hub: &'a Hub,
    pub settings: &'a Settings,
}

impl Committer<'_> {
    /// Makes a decision on the current rows and commits it. Returns `None` after a conflict.
    pub(super) async fn decide_once(
        &self,
        deadline: Instant,
        decide: &mut Decision<'_>,
    ) -> Result<Option<Revision>, Fault> {
        loop {
            let waiting = {
                self.group_commit.waiting.fetch_add(1, Ordering::SeqCst);
                WaitGuard(self)
            };
            let turn = timeout_at(deadline, self.group_commit.take_turn()).await;
            let turn = turn.map_err(|_| Fault::Busy)?;
            let committing = self.group_commit.lock().committing.clone();
            if let Some(end) = committing {
                // Nothing was decided yet.
                drop(wait(end, deadline).await.map_err(|_| Fault::Busy)?);
            }
            let made = self.add_decision(decide);
            drop((waiting, turn));
            match made? {
                DecisionOutcome::Outdated => return Ok(None),
                DecisionOutcome::Later(end) => {
                    drop(wait(end, deadline).await.map_err(|_| Fault::Busy)?)
                }
                DecisionOutcome::Answer(answer, end) => {
                    return match wait(end, deadline).await? {
                        Ok(revision) => answer.map(|()| Some(revision)),
                        Err(CommitError::Guard { .. }) => Ok(None),
                        Err(error) => Err(error.into()),
                    };
                }
            }
        }
    }

    /// Makes one decision and adds it to the open batch.
    fn add_decision(&self, decide: &mut Decision<'_>) -> Result<DecisionOutcome, Fault> {
        let mut guard = self.group_commit.lock();
        let inner = &mut *guard;
        // Another commit may have started while this task was waking up.
        if let Some(end) = &inner.committing {
            return Ok(DecisionOutcome::Later(end.clone()));
        }
        let mut batch = match inner.open.take() {
            Some(batch) => batch,
            None => self.open(inner)?,
        };
        let view = tenancy::view(View::from(batch.state.clone()));
        let own = tenancy::world(&batch.world);
        let cx = Context {
            world: own.as_ref().unwrap_or(&batch.world),
            observed: &batch.observed,
            cached_view: Some(&inner.cached_view),
            now: self.hub.now(),
            term: batch.term,
            leader_since_ms: 0,
            settings: self.settings,
            ids: &RandomIds,
        };
        let (txn, answer) = match decide(&cx, &view) {
            Ok(txn) => (txn, Ok(())),
            Err(fault) => (Txn::new(), Err(fault)),
        };
        let end = batch.end.subscribe();
        let is_full = batch.decisions > 0 && batch.bytes + txn.bytes() > BYTES_MAX;
        let made = if is_full {
            DecisionOutcome::Later(end)
        } else if batch.add(txn, &mut inner.cached_view, &mut inner.moved) {
            DecisionOutcome::Answer(answer, end)
        } else {
            DecisionOutcome::Outdated
        };
        let is_full =
            is_full || batch.decisions >= inner.batch_max || batch.opened.elapsed() >= BATCH_TIME;
        inner.open = Some(batch);
        if is_full {
            self.commit(inner);
        }
        Ok(made)
    }

    /// Opens a new batch on the current state.
    fn open(&self, inner: &mut Inner) -> Result<Batch, Fault> {
        let leadership = self.store.leadership().borrow().clone();
        if !leadership.is_leader {
            let leader_address = leadership.leader_address;
            return Err(Fault::NotLeading { leader_address });
        }
        let (cluster, moved) = self.hub.take_moved(self.store)?;
        inner.moved.add(moved);
        let moved = std::mem::take(&mut inner.moved);
        let (world, observed) = (&cluster.world, &cluster.observed);
        if moved.all || inner.view_built.elapsed() > VIEW_AGE_MAX {
            inner.cached_view = world.cluster_view(observed, std::iter::empty());
            inner.view_built = Instant::now();
        } else {
            refresh(&mut inner.cached_view, world, observed, &moved.nodes);
            inner.cached_view.strategy = world.strategy();
        }
        Ok(Batch {
            base: cluster.view.revision(),
            state: cluster.view.into(),
            world: cluster.world,
            observed: cluster.observed,
            term: leadership.term,
            opened: Instant::now(),
            guards: Vec::new(),
            writes: Vec::new(),
            written: BTreeMap::new(),
            bytes: 0,
            decisions: 0,
            end: watch::Sender::new(None),
        })
    }

    fn commit(&self, inner: &mut Inner) {
        if inner.committing.is_some() {
            return;
        }
        let Some(batch) = inner.open.take() else { return };
        if batch.writes.is_empty() {
            // The responses depend only on committed rows.
            batch.end.send_replace(Some(Ok(batch.base)));
            return;
        }
        let Batch { guards, writes, end, decisions, .. } = batch;
        inner.committing = Some(end.subscribe());
        let txn = guards.into_iter().fold(Txn::new(), Txn::guard);
        let txn = writes.into_iter().fold(txn, Txn::write);
        let (store, group_commit) = (self.store.clone(), self.group_commit.clone());
        // A separate task, so that a cancelled call cannot cancel the whole batch.
        drover_telemetry::tasks::spawn("group commit", async move {
            let result = monitoring::commit(&store, txn, Instant::now() + COMMIT_WAIT).await;
            {
                let mut inner = group_commit.lock();
                inner.committing = None;
                inner.batch_max = match result {
                    Ok(_) => inner.batch_max.saturating_mul(2).min(BATCH_MAX),
                    Err(_) => (decisions / 2).max(1),
                };
            }
            end.send_replace(Some(result));
        });
    }
}

impl Batch {
    /// Adds a decision to the batch. Returns false if one of its guards fails.
    fn add(&mut self, txn: Txn, cached_view: &mut ClusterView, moved: &mut DirtyNodes) -> bool {
        self.decisions += 1;
        if txn.is_empty() {
            return true;
        }
        let mut set = ChangeSet { revision: self.state.revision() + 1, changes: Vec::new() };
        let outcome = self.state.apply(self.term, &txn, |key, row| {
            let (table, key) = (key.0, key.1.to_string());
            set.changes.push(Change { table, key, value: row.map(|row| row.value.clone().into()) });
        });
        if let Outcome::Rejected { .. } = outcome {
            return false;
        }
        let mut touched = self.world.apply(&set);
        let nodes = set.changes.iter().filter(|change| change.is::<NodeRecord>());
        touched.nodes.extend(nodes.map(|change| NodeId::trusted(&change.key)));
        refresh(cached_view, &self.world, &self.observed, &touched.nodes);
        moved.add(touched);
        self.bytes += txn.bytes();
        let (guards, writes) = txn.into_parts();
        for guard in guards {
            if !self.is_redundant(&guard) {
                self.guards.push(guard);
            }
        }
        for write in writes {
            self.write(write);
        }
        true
    }

    /// Whether the guard is redundant: the batch already contains it or satisfies it with a write.
    fn is_redundant(&self, guard: &Guard) -> bool {
        match guard {
            Guard::TermIs(_) => self.guards.contains(guard),
            Guard::Absent { table, key } | Guard::Present { table, key } => {
                self.written.contains_key(&(*table, key.clone()))
            }
            Guard::Revision { mod_revision, .. } => *mod_revision > self.base,
        }
    }

    /// Adds a write, merging it with an earlier put of the same row.
    fn write(&mut self, write: Write) {
        let (Write::Put { table, key, .. } | Write::Delete { table, key }) = &write;
        let row = (*table, key.clone());
        let stored = self.written.get(&row).and_then(|place| self.writes.get_mut(*place));
        match (stored, &write) {
            (Some(stored @ Write::Put { .. }), Write::Put { .. }) => *stored = write,
            _ => {
                self.written.insert(row, self.writes.len());
                self.writes.push(write);
            }
        }
    }
}

fn refresh(
    cached_view: &mut ClusterView,
    world: &World,
    observed: &Observed,
    nodes: &BTreeSet<NodeId>,
) {
    nodes.iter().for_each(|node| world.refresh_node(cached_view, observed, node));
}

async fn wait(
    mut end: CommitWatch,
    deadline: Instant,
) -> Result<Result<Revision, CommitError>, Fault> {
    match timeout_at(deadline, end.wait_for(Option::is_some)).await {
        Ok(Ok(end)) => Ok(end.clone().unwrap_or(Err(CommitError::Unknown))),
        Ok(Err(_)) | Err(_) => Err(Fault::Unknown),
    }
}
