//! This member's picture of the cluster: the rows, kept up with the store, and the agents' reports.
//!
//! Sessions, workflows and the API share it. A look at it costs no more than the changes since the last
//! one, and a change wakes only those who wait for the rows that it concerns.

use std::collections::BTreeMap;
use std::mem;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use drover_proto::agent::v1::Report;
use drover_types::{NodeId, OperationId};
use tokio::sync::watch;
use tokio::time::Instant;

use super::bells::{Bells, Listener};
use super::foreign::ForeignNodes;
use crate::model::{News, NodeObservation, NodeRecord, Observed, OperationRecord, Touched, World};
use crate::store::{Change, ChangeSet, ChangeStream, Store, View, WatchError};
use crate::workflows::clock::ClusterClock;
use crate::workflows::{Agenda, Now};

/// Everything at one moment. Cheap to clone.
#[derive(Clone)]
pub struct Picture {
    /// All tables.
    pub view: View,
    /// The same rows, typed and indexed.
    pub world: World,
    /// The agents' reports; none while this member does not lead.
    pub observed: Observed,
}

/// Shared by sessions, workflows and the API of one member.
pub struct Hub {
    started: Instant,
    wall_clock: fn() -> SystemTime,
    inner: Mutex<Inner>,
    /// Counts reports.
    reports: watch::Sender<u64>,
    /// Something is on the agenda.
    agenda: watch::Sender<()>,
    /// The term in which this member leads.
    lead: watch::Sender<Option<u64>>,
    /// Rung when a node may have to be told something else.
    told: Bells<NodeId>,
    /// Rung when an operation's row has changed.
    operations: Bells<OperationId>,
    /// The addresses that nodes have where domains are.
    host_addresses: watch::Sender<Arc<HostAddresses>>,
}

/// By node; those without any are not here.
pub(super) type HostAddresses = BTreeMap<NodeId, Vec<String>>;

struct Inner {
    clock: ClusterClock,
    observed: Observed,
    sessions: BTreeMap<NodeId, Session>,
    last_session: u64,
    foreign: ForeignNodes,
    /// When the sessions that have opened so far have had their turns.
    turns_end: Instant,
    rows: Option<(World, ChangeStream)>,
    /// What the workflows have to look at since their last pass.
    agenda: Agenda,
    /// Nodes that the scheduler may see differently since it looked last.
    moved: Touched,
}

struct Session {
    id: u64,
    boot_id: String,
    /// Dropped when a newer session of the node replaces this one.
    _alive: watch::Sender<()>,
}

/// An open session. Dropped, it marks the node as disconnected.
pub(super) struct OpenSession {
    hub: Arc<Hub>,
    node: NodeId,
    id: u64,
    /// Closed when a newer session of the node replaces this one.
    pub(super) replaced: watch::Receiver<()>,
}

impl Hub {
    /// Empty.
    #[must_use]
    pub fn new() -> Arc<Self> {
        Self::with_wall_clock(SystemTime::now)
    }

    /// The same with another calendar time than the system's.
    #[must_use]
    pub fn with_wall_clock(wall_clock: fn() -> SystemTime) -> Arc<Self> {
        let inner = Inner {
            clock: ClusterClock::default(),
            observed: Observed::default(),
            sessions: BTreeMap::new(),
            last_session: 0,
            foreign: ForeignNodes::default(),
            turns_end: Instant::now(),
            rows: None,
            agenda: Agenda::everything(),
            moved: Touched { all: true, ..Touched::default() },
        };
        Arc::new(Self {
            started: Instant::now(),
            wall_clock,
            inner: Mutex::new(inner),
            reports: watch::Sender::new(0),
            agenda: watch::Sender::new(()),
            lead: watch::Sender::new(None),
            told: Bells::default(),
            operations: Bells::default(),
            host_addresses: watch::Sender::default(),
        })
    }

    /// Now, on all clocks.
    #[must_use]
    pub fn now(&self) -> Now {
        let wall = (self.wall_clock)().duration_since(UNIX_EPOCH).unwrap_or_default();
        let mono_ms = u64::try_from(self.started.elapsed().as_millis()).unwrap_or(u64::MAX);
        Now {
            wall_ms: i64::try_from(wall.as_millis()).unwrap_or(i64::MAX),
            mono_ms,
            clock_ms: self.lock().clock.now_ms(mono_ms),
        }
    }

    /// Takes in the cluster's clock as the store has it.
    pub fn see_clock(&self, stored_ms: i64) {
        let mono_ms = self.now().mono_ms;
        self.lock().clock.see(stored_ms, mono_ms);
    }

    /// Records whether a connecting node belongs to another cluster.
    pub(super) fn record_foreign(&self, node: &NodeId, is_foreign: bool) {
        let now_ms = self.now().mono_ms;
        self.lock().foreign.record(node, is_foreign, now_ms);
    }

    /// The names of nodes that were recently refused because they belong to another cluster.
    pub(crate) fn foreign_nodes(&self) -> Vec<String> {
        let now_ms = self.now().mono_ms;
        self.lock().foreign.names(now_ms)
    }

    /// All reports, as they are now.
    #[must_use]
    pub fn observed(&self) -> Observed {
        self.lock().observed.clone()
    }

    /// Everything that this member has applied, and all reports.
    ///
    /// # Errors
    /// The store's change history cannot be read.
    pub fn picture(&self, store: &Store) -> Result<Picture, WatchError> {
        self.catch_up(&mut self.lock(), store)
    }

    /// The same, with what the workflows have to look at since the last call.
    pub(crate) fn turn(&self, store: &Store) -> Result<(Picture, Agenda), WatchError> {
        let mut inner = self.lock();
        let picture = self.catch_up(&mut inner, store)?;
        Ok((picture, mem::take(&mut inner.agenda)))
    }

    fn catch_up(&self, inner: &mut Inner, store: &Store) -> Result<Picture, WatchError> {
        let view = store.view();
        let (world, mut changes) = match inner.rows.take() {
            Some(rows) => rows,
            None => self.load(inner, store, &view)?,
        };
        let mut world = world;
        loop {
            match changes.ready(view.revision()) {
                Ok(Some(set)) => self.apply(inner, &mut world, &set),
                Ok(None) => break,
                Err(WatchError::Compacted(error)) => {
                    tracing::warn!(%error, "the rows are loaded again: the change history is shorter");
                    (world, changes) = self.load(inner, store, &view)?;
                }
                Err(error) => return Err(error),
            }
        }
        let mut observed = inner.observed.clone();
        observed.told = Some(world.told().clone());
        inner.rows = Some((world.clone(), changes));
        Ok(Picture { view, world, observed })
    }

    fn load(
        &self,
        inner: &mut Inner,
        store: &Store,
        view: &View,
    ) -> Result<(World, ChangeStream), WatchError> {
        let world = World::load(view);
        let changes = store.watch(world.revision)?;
        inner.agenda = Agenda::everything();
        inner.moved.all = true;
        self.told.ring_all();
        self.operations.ring_all();
        Ok((world, changes))
    }

    fn apply(&self, inner: &mut Inner, world: &mut World, set: &ChangeSet) {
        // While a copy is held, each change copies its path in the maps. Followers need none.
        let before = (!inner.agenda.is_everything()).then(|| world.clone());
        let touched = world.apply(set);
        if let Some(before) = before {
            inner.agenda.see_rows(&before, set, world);
        }
        match touched.all {
            true => self.told.ring_all(),
            false => self.told.ring(&touched.nodes),
        }
        let operations = set.changes.iter().filter(|change| change.is::<OperationRecord>());
        let operations: Vec<_> = operations.map(|c| OperationId::trusted(&c.key)).collect();
        self.operations.ring(&operations);
        let nodes = set.changes.iter().filter(|change| change.is::<NodeRecord>());
        inner.moved.nodes.extend(nodes.map(|change| NodeId::trusted(&change.key)));
        inner.moved.add(touched);
        // Its addresses may be a guest's next.
        let is_gone = |change: &&Change| change.is::<NodeRecord>() && change.value.is_none();
        for change in set.changes.iter().filter(is_gone) {
            self.see_host_addresses(&NodeId::trusted(&change.key), Vec::new());
        }
    }

    /// The nodes that the scheduler may see differently since the last call.
    pub(crate) fn take_moved(&self) -> Touched {
        mem::take(&mut self.lock().moved)
    }

    /// The workflows have to look at what waits for time to pass.
    pub(crate) fn pass_time(&self) {
        self.lock().agenda.pass_time();
    }

    /// Has the workflows look at something again.
    pub(crate) fn put_back(&self, agenda: Agenda) {
        self.lock().agenda.add(agenda);
    }

    /// Changes when the workflows have something to look at.
    pub(crate) fn agenda(&self) -> watch::Receiver<()> {
        self.agenda.subscribe()
    }

    /// Changes with each report.
    #[must_use]
    pub fn reports(&self) -> watch::Receiver<u64> {
        self.reports.subscribe()
    }

    /// The term in which this member leads and its workflows work; None otherwise.
    #[must_use]
    pub fn lead(&self) -> watch::Receiver<Option<u64>> {
        self.lead.subscribe()
    }

    /// Hears when an operation's row changes.
    #[must_use]
    pub fn operation(&self, id: &OperationId) -> Listener<OperationId> {
        self.operations.listen(id.clone())
    }

    /// Hears when what the node is told may have changed.
    pub(super) fn told(&self, node: &NodeId) -> Listener<NodeId> {
        self.told.listen(node.clone())
    }

    /// This member leads: its workflows have to look at everything.
    pub fn start_leading(&self, term: u64) {
        self.lock().agenda = Agenda::everything();
        self.lead.send_replace(Some(term));
    }

    /// This member no longer leads: sessions end, and the reports are dropped.
    pub fn stop_leading(&self) {
        self.lead.send_replace(None);
        self.host_addresses.send_replace(Arc::default());
        let mut inner = self.lock();
        inner.observed = Observed::default();
        inner.sessions.clear();
        inner.agenda = Agenda::everything();
        inner.moved.all = true;
    }

    /// The addresses that nodes have where domains are.
    pub(super) fn host_addresses(&self) -> watch::Receiver<Arc<HostAddresses>> {
        self.host_addresses.subscribe()
    }

    fn see_host_addresses(&self, node: &NodeId, said: Vec<String>) {
        self.host_addresses.send_if_modified(|all| {
            if all.get(node).map_or(&[][..], Vec::as_slice) == said {
                return false;
            }
            let all = Arc::make_mut(all);
            match said.is_empty() {
                true => drop(all.remove(node)),
                false => drop(all.insert(node.clone(), said)),
            }
            true
        });
    }

    /// A node's agent has said Hello. It is heard from now on, though it has yet to report:
    /// otherwise the workflows would call the node lost again as soon as its registration says
    /// READY.
    pub(super) fn hear(&self, node: &NodeId) {
        let now_ms = self.now().mono_ms;
        self.lock().observed.node_mut(node).heard_ms = now_ms;
    }

    /// When a new session may exchange its node's full state, for which it is given `time`. All agents come to a new
    /// leader at once, and the API's callers would wait behind them. None waits longer than `wait_max`.
    pub(super) fn first_turn(&self, time: Duration, wait_max: Duration) -> Instant {
        let (now, mut inner) = (Instant::now(), self.lock());
        let turn = inner.turns_end.clamp(now, now + wait_max);
        inner.turns_end = turn + time;
        turn
    }

    /// Opens a session. An older one of the same node ends.
    pub(super) fn open(self: &Arc<Self>, node: &NodeId, boot_id: &str) -> OpenSession {
        let now_ms = self.now().mono_ms;
        let (alive, replaced) = watch::channel(());
        let mut inner = self.lock();
        inner.last_session += 1;
        let id = inner.last_session;
        let session = Session { id, boot_id: boot_id.to_owned(), _alive: alive };
        let older = inner.sessions.insert(node.clone(), session);
        let rebooted = older.is_none_or(|older| older.boot_id != boot_id);
        self.observe(inner, node, |observation| {
            observation.connected = true;
            observation.reported = false;
            observation.taken_in = 0;
            observation.heard_ms = now_ms;
            if rebooted {
                observation.forget();
            }
        });
        OpenSession { hub: self.clone(), node: node.clone(), id, replaced }
    }

    /// Changes what is known of a node, and has the workflows look at what is new.
    fn observe(
        &self,
        mut inner: MutexGuard<'_, Inner>,
        node: &NodeId,
        change: impl FnOnce(&mut NodeObservation),
    ) {
        let before = inner.observed.nodes.get(node).cloned().unwrap_or_default();
        change(inner.observed.node_mut(node));
        let now = inner.observed.nodes.get(node).cloned().unwrap_or_default();
        self.see(inner, node, &now.news(&before));
    }

    fn see(&self, mut inner: MutexGuard<'_, Inner>, node: &NodeId, news: &News) {
        // Unassigned domains take up capacity.
        if news.pools || !news.domains.is_empty() {
            inner.moved.nodes.insert(node.clone());
        }
        let Inner { agenda, rows, observed, .. } = &mut *inner;
        match rows {
            Some((world, _)) => agenda.see_news(world, observed, node, news),
            None => *agenda = Agenda::everything(),
        }
        drop(inner);
        if !news.is_empty() {
            self.agenda.send_replace(());
        }
        self.reports.send_modify(|count| *count += 1);
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        // A panic leaves nothing half done: each report replaces the one before as a whole.
        self.inner.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl OpenSession {
    /// Replaces the node's last report.
    pub(super) fn report(&self, mut report: Report, taken_in: u64) {
        let now_ms = self.hub.now().mono_ms;
        let mut inner = self.hub.lock();
        if !self.is_current(&inner) || !inner.observed.nodes.contains_key(&self.node) {
            return;
        }
        self.hub.see_host_addresses(&self.node, mem::take(&mut report.host_addresses));
        let news = inner.observed.node_mut(&self.node).take(report, taken_in, now_ms);
        self.hub.see(inner, &self.node, &news);
    }

    /// The desired state that the agent knew when it reported has not changed up to this revision.
    pub(super) fn knows_until(&self, taken_in: u64) {
        let mut inner = self.hub.lock();
        let held = inner.observed.nodes.get(&self.node);
        let knew = held.map_or(taken_in, |held| held.taken_in);
        if self.is_current(&inner) && knew < taken_in {
            inner.observed.node_mut(&self.node).taken_in = taken_in;
            self.hub.see(inner, &self.node, &News { learned: Some(knew), ..News::default() });
        }
    }

    fn is_current(&self, inner: &Inner) -> bool {
        inner.sessions.get(&self.node).is_some_and(|session| session.id == self.id)
    }
}

impl Drop for OpenSession {
    fn drop(&mut self) {
        let inner = self.hub.lock();
        // Its entry stays in `sessions`: the next session compares the boot id.
        if self.is_current(&inner) {
            self.hub.observe(inner, &self.node, |observation| observation.connected = false);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sessions_take_turns_and_none_waits_too_long() {
        let (hub, hour) = (Hub::new(), Duration::from_secs(3600));
        let turns = [(); 5].map(|()| hub.first_turn(hour, 2 * hour));
        assert!(turns[0] <= Instant::now());
        assert_eq!(turns.map(|turn| (turn - turns[0]).as_secs() / 3600), [0, 1, 2, 2, 2]);
    }
}
