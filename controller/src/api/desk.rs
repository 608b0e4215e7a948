//! Decisions that callers make at the same time, committed together.
//!
//! Many calls want the same rows: a network's next address, room on the best node. Committed one by one,
//! each would make the others' decisions outdated. So while one transaction is being committed, the
//! decisions that follow wait for it, and are then made one after the other, each on the rows as the ones
//! before it leave them. All of them are one transaction, which is committed as a whole or not at all.
//!
//! A refusal may rest on what an earlier decision has written. It is told to its caller only when that is
//! committed.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Mutex, MutexGuard, PoisonError};

use drover_types::NodeId;
use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};

use super::access::tenancy;
use super::errors::Fault;
use super::service::Service;
use crate::model::{NodeRecord, Observed, Touched, World};
use crate::monitoring;
use crate::scheduler::ClusterView;
use crate::store::{
    Change, ChangeSet, CommitError, Guard, Outcome, Revision, State, TXN_BYTES_MAX, Txn, View,
    Write,
};
use crate::workflows::{Context, RandomIds};

/// Most decisions in one transaction. After one that was outdated it is half as many, down to one.
const TOGETHER_MAX: usize = 512;
/// Room in a transaction for what encoding adds.
const BYTES_MAX: usize = TXN_BYTES_MAX - 4096;

/// The end of a transaction, once it is known.
type End = watch::Receiver<Option<Result<Revision, CommitError>>>;

/// Where decisions are made.
#[derive(Default)]
pub(super) struct Desk(Mutex<Inner>);

struct Inner {
    open: Option<Batch>,
    /// The end of the transaction that is being committed.
    committing: Option<End>,
    /// Callers that wait for it, or are about to decide after it.
    waiting: usize,
    together_max: usize,
    /// The nodes as the scheduler sees them, kept between transactions.
    room: ClusterView,
    /// Nodes whose picture in `room` is not that of the rows.
    moved: Touched,
}

impl Default for Inner {
    fn default() -> Self {
        Self {
            open: None,
            committing: None,
            waiting: 0,
            together_max: TOGETHER_MAX,
            room: ClusterView::default(),
            moved: Touched { all: true, ..Touched::default() },
        }
    }
}

/// A transaction in the making.
struct Batch {
    /// The rows with all that was decided so far.
    state: State,
    world: World,
    observed: Observed,
    term: u64,
    /// The revision on which the first decision rests.
    base: Revision,
    guards: Vec<Guard>,
    writes: Vec<Write>,
    /// Where in `writes` the last write of each row is.
    written: BTreeMap<(u8, String), usize>,
    bytes: usize,
    decisions: usize,
    end: watch::Sender<Option<Result<Revision, CommitError>>>,
}

/// What became of one decision.
enum Made<T> {
    /// Its answer counts when the transaction ends so.
    Answer(Result<T, Fault>, End),
    /// It has to wait for the end of this transaction.
    Later(End),
    /// It rests on rows that have changed.
    Outdated,
}

/// A caller that waits. It is counted, so that a transaction is not committed before all have decided.
struct Waiting<'a>(&'a Service);

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        let mut inner = self.0.desk.lock();
        inner.waiting -= 1;
        self.0.commit_if_complete(&mut inner);
    }
}

impl Desk {
    fn lock(&self) -> MutexGuard<'_, Inner> {
        // A decision that panics is not in the transaction yet.
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Service {
    /// Makes a decision on the current rows and commits it. `None` when it is outdated.
    pub(super) async fn decide_once<T>(
        &self,
        deadline: Instant,
        decide: &mut impl FnMut(&Context<'_>, &View) -> Result<(Txn, T), Fault>,
    ) -> Result<Option<(Revision, T)>, Fault> {
        loop {
            let waiting = {
                self.desk.lock().waiting += 1;
                Waiting(self)
            };
            let committing = self.desk.lock().committing.clone();
            if let Some(end) = committing {
                // Nothing was decided yet.
                drop(wait(end, deadline).await.map_err(|_| Fault::Busy)?);
            }
            let made = self.make(decide);
            drop(waiting);
            match made? {
                Made::Outdated => return Ok(None),
                Made::Later(end) => drop(wait(end, deadline).await.map_err(|_| Fault::Busy)?),
                Made::Answer(answer, end) => {
                    return match wait(end, deadline).await? {
                        Ok(revision) => answer.map(|answer| Some((revision, answer))),
                        Err(CommitError::Guard { .. }) => Ok(None),
                        Err(error) => Err(error.into()),
                    };
                }
            }
        }
    }

    /// Makes one decision, and adds it to the transaction in the making.
    fn make<T>(
        &self,
        decide: &mut impl FnMut(&Context<'_>, &View) -> Result<(Txn, T), Fault>,
    ) -> Result<Made<T>, Fault> {
        let mut guard = self.desk.lock();
        let inner = &mut *guard;
        // Another one may have begun while this caller woke.
        if let Some(end) = &inner.committing {
            return Ok(Made::Later(end.clone()));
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
            room: Some(&inner.room),
            now: self.hub.now(),
            term: batch.term,
            leader_since_ms: 0,
            settings: &self.settings,
            ids: &RandomIds,
        };
        let (txn, answer) = match decide(&cx, &view) {
            Ok((txn, answer)) => (txn, Ok(answer)),
            Err(fault) => (Txn::new(), Err(fault)),
        };
        let end = batch.end.subscribe();
        let is_full = batch.decisions > 0 && batch.bytes + txn.bytes() > BYTES_MAX;
        let made = if is_full {
            Made::Later(end)
        } else if batch.add(txn, &mut inner.room, &mut inner.moved) {
            Made::Answer(answer, end)
        } else {
            Made::Outdated
        };
        let is_full = is_full || batch.decisions >= inner.together_max;
        inner.open = Some(batch);
        if is_full {
            self.commit(inner);
        }
        Ok(made)
    }

    /// Begins a transaction on the rows as they are.
    fn open(&self, inner: &mut Inner) -> Result<Batch, Fault> {
        let leadership = self.store.leadership().borrow().clone();
        if !leadership.is_leader {
            let leader_address = leadership.leader_address;
            return Err(Fault::NotLeading { leader_address });
        }
        let picture = self.hub.picture(&self.store)?;
        inner.moved.add(self.hub.take_moved());
        let moved = std::mem::take(&mut inner.moved);
        let (world, observed) = (&picture.world, &picture.observed);
        match moved.all {
            true => inner.room = world.cluster_view(observed, std::iter::empty()),
            false => refresh(&mut inner.room, world, observed, &moved.nodes),
        }
        Ok(Batch {
            base: picture.view.revision(),
            state: picture.view.into(),
            world: picture.world,
            observed: picture.observed,
            term: leadership.term,
            guards: Vec::new(),
            writes: Vec::new(),
            written: BTreeMap::new(),
            bytes: 0,
            decisions: 0,
            end: watch::Sender::new(None),
        })
    }

    /// Commits the transaction when nobody else is about to add to it.
    fn commit_if_complete(&self, inner: &mut Inner) {
        if inner.waiting == 0 {
            self.commit(inner);
        }
    }

    fn commit(&self, inner: &mut Inner) {
        if inner.committing.is_some() {
            return;
        }
        let Some(batch) = inner.open.take() else { return };
        if batch.writes.is_empty() {
            // The answers rest on committed rows alone.
            batch.end.send_replace(Some(Ok(batch.base)));
            return;
        }
        let Batch { guards, writes, end, decisions, .. } = batch;
        inner.committing = Some(end.subscribe());
        let txn = guards.into_iter().fold(Txn::new(), Txn::guard);
        let txn = writes.into_iter().fold(txn, Txn::write);
        let (store, desk) = (self.store.clone(), self.desk.clone());
        // A caller that goes away takes nobody else's decision with it.
        tokio::spawn(async move {
            let result =
                monitoring::commit(&store, txn, Instant::now() + super::service::CALL_WAIT).await;
            {
                let mut inner = desk.lock();
                inner.committing = None;
                inner.together_max = match result {
                    Ok(_) => inner.together_max.saturating_mul(2).min(TOGETHER_MAX),
                    Err(_) => (decisions / 2).max(1),
                };
            }
            end.send_replace(Some(result));
        });
    }
}

impl Batch {
    /// Adds a decision; false when its guards do not hold, as it was made on other rows than these.
    fn add(&mut self, txn: Txn, room: &mut ClusterView, moved: &mut Touched) -> bool {
        self.decisions += 1;
        if txn.is_empty() {
            return true;
        }
        let mut set = ChangeSet { revision: self.state.revision() + 1, changes: Vec::new() };
        let outcome = self.state.apply(self.term, &txn, |key, row| {
            let (table, key) = (key.0, key.1.to_string());
            set.changes.push(Change { table, key, value: row.map(|row| row.value.clone()) });
        });
        if let Outcome::Rejected { .. } = outcome {
            return false;
        }
        let touched = self.world.apply(&set);
        refresh(room, &self.world, &self.observed, &touched.nodes);
        let nodes = set.changes.iter().filter(|change| change.is::<NodeRecord>());
        let nodes: BTreeSet<NodeId> = nodes.map(|change| NodeId::trusted(&change.key)).collect();
        refresh(room, &self.world, &self.observed, &nodes);
        moved.add(Touched { nodes, all: false });
        moved.add(touched);
        self.bytes += txn.bytes();
        let (guards, writes) = txn.into_parts();
        for guard in guards {
            if !self.is_met(&guard) {
                self.guards.push(guard);
            }
        }
        for write in writes {
            self.write(write);
        }
        true
    }

    /// Whether the transaction itself makes the guard hold, or has it already.
    fn is_met(&self, guard: &Guard) -> bool {
        match guard {
            Guard::TermIs(_) => self.guards.contains(guard),
            Guard::Absent { table, key } | Guard::Present { table, key } => {
                self.written.contains_key(&(*table, key.clone()))
            }
            Guard::Revision { mod_revision, .. } => *mod_revision > self.base,
        }
    }

    /// Of several versions of a row only the last one is written.
    fn write(&mut self, write: Write) {
        let (Write::Put { table, key, .. } | Write::Delete { table, key }) = &write;
        let row = (*table, key.clone());
        let held = self.written.get(&row).and_then(|place| self.writes.get_mut(*place));
        match (held, &write) {
            (Some(held @ Write::Put { .. }), Write::Put { .. }) => *held = write,
            _ => {
                self.written.insert(row, self.writes.len());
                self.writes.push(write);
            }
        }
    }
}

fn refresh(room: &mut ClusterView, world: &World, observed: &Observed, nodes: &BTreeSet<NodeId>) {
    nodes.iter().for_each(|node| world.refresh_node(room, observed, node));
}

async fn wait(mut end: End, deadline: Instant) -> Result<Result<Revision, CommitError>, Fault> {
    match timeout_at(deadline, end.wait_for(Option::is_some)).await {
        Ok(Ok(end)) => Ok(end.clone().unwrap_or(Err(CommitError::Unknown))),
        Ok(Err(_)) | Err(_) => Err(Fault::Unknown),
    }
}
