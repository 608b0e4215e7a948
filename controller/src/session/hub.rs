//! This member's in-memory model of the cluster: the indexed rows and the agents' latest reports.
//!
//! Sessions, workflows and the API share it. It is updated incrementally, so a snapshot costs only
//! the changes since the previous one. A change wakes only the tasks that wait for the affected
//! rows.
//!
//! A new leader staggers the agents' full state exchanges over a third of a lease, because a
//! thousand simultaneous exchanges would delay API calls.

use std::collections::BTreeMap;
use std::mem;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use drover_proto::agent::v1::{Hosts, Report, SeenState};
use drover_types::{NodeId, OperationId};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::watch;
use tokio::time::Instant;

use super::keyed_notify::{KeyedNotify, Listener};
use super::recent_nodes::RecentNodes;
use super::term_start::TermStart;
use crate::model::{
    DirtyNodes, NodeObservation, NodeRecord, Observed, OperationRecord, OvercommittedMemory,
    ReportChanges, World,
};
use crate::store::{ChangeSet, ChangeStream, Store, View, WatchError};
use crate::workflows::{ClusterClock, Now, WorkQueue};

/// The rows and reports at one point in time. Cheap to clone.
#[derive(Clone)]
pub struct ClusterSnapshot {
    /// All tables.
    pub view: View,
    /// The same rows, typed and indexed.
    pub world: World,
    /// The agents' reports; none while this member does not lead.
    pub observed: Observed,
}

/// Shared by sessions, workflows and the API of one member.
pub struct Hub {
    clocks: Box<dyn Fn() -> (SystemTime, Duration) + Send + Sync>,
    inner: Mutex<Inner>,
    /// Counts reports.
    reports: watch::Sender<u64>,
    /// Notified when the work queue has new items.
    work_queue: watch::Sender<()>,
    /// The term in which this member leads.
    lead: watch::Sender<Option<u64>>,
    /// Notified when a node's desired state may have changed.
    desired: KeyedNotify<NodeId>,
    /// Notified when an operation's row changes.
    operations: KeyedNotify<OperationId>,
    /// Notified when [`World::hosts`] may have changed.
    hosts_changed: watch::Sender<()>,
    /// Its last result, which all sessions share, with the revision of its last change.
    hosts: Mutex<Option<(u64, Arc<Hosts>)>>,
    /// The queue of [`Hub::yield_to_others`].
    yielding: tokio::sync::Mutex<()>,
}

struct Inner {
    clock: ClusterClock,
    observed: Observed,
    sessions: BTreeMap<NodeId, Session>,
    last_session: u64,
    /// Nodes of another cluster. Agents retry much more often than every five minutes.
    foreign: RecentNodes<20, 300_000>,
    /// Nodes that reach this member, but not the leader. An agent tries all members in 30 s.
    cut_off: RecentNodes<10_000, 30_000>,
    /// The earliest time at which a minority of the nodes can make this member take the lead.
    takeover_ms: u64,
    term_start: TermStart,
    /// The end of the last slot reserved for a session's initial state exchange.
    turns_end: Instant,
    rows: Option<(World, ChangeStream)>,
    /// Work queued since the last reconcile pass.
    work_queue: WorkQueue,
    /// Nodes whose cached scheduler view may be stale.
    moved: DirtyNodes,
}

struct Session {
    id: u64,
    boot_id: String,
    /// Dropped when a newer session of the node replaces this one.
    _alive: watch::Sender<()>,
}

/// An open session. Dropping it marks the node as disconnected.
pub(crate) struct OpenSession {
    hub: Arc<Hub>,
    node: NodeId,
    id: u64,
    /// Closed when a newer session of the node replaces this one.
    pub(crate) replaced: watch::Receiver<()>,
}

impl Hub {
    /// Creates an empty hub.
    #[must_use]
    pub fn new() -> Arc<Self> {
        let started = Instant::now();
        Self::with_clocks(move || (SystemTime::now(), started.elapsed()))
    }

    /// Creates a hub that reads the wall clock and a monotonic clock from `clocks`.
    #[must_use]
    pub fn with_clocks(
        clocks: impl Fn() -> (SystemTime, Duration) + Send + Sync + 'static,
    ) -> Arc<Self> {
        let inner = Inner {
            clock: ClusterClock::default(),
            observed: Observed::default(),
            sessions: BTreeMap::new(),
            last_session: 0,
            foreign: RecentNodes::default(),
            cut_off: RecentNodes::default(),
            takeover_ms: 0,
            term_start: TermStart::default(),
            turns_end: Instant::now(),
            rows: None,
            work_queue: WorkQueue::everything(),
            moved: DirtyNodes { all: true, ..DirtyNodes::default() },
        };
        Arc::new(Self {
            clocks: Box::new(clocks),
            inner: Mutex::new(inner),
            reports: watch::Sender::new(0),
            work_queue: watch::Sender::new(()),
            lead: watch::Sender::new(None),
            desired: KeyedNotify::default(),
            operations: KeyedNotify::default(),
            hosts_changed: watch::Sender::new(()),
            hosts: Mutex::default(),
            yielding: Default::default(),
        })
    }

    /// The current time on the wall, monotonic and cluster clocks.
    #[must_use]
    pub fn now(&self) -> Now {
        let (wall, mono) = (self.clocks)();
        let wall = wall.duration_since(UNIX_EPOCH).unwrap_or_default();
        let mono_ms = u64::try_from(mono.as_millis()).unwrap_or(u64::MAX);
        Now {
            wall_ms: i64::try_from(wall.as_millis()).unwrap_or(i64::MAX),
            mono_ms,
            clock_ms: self.lock().clock.now_ms(mono_ms),
        }
    }

    /// Synchronises the cluster clock with its stored value.
    pub fn see_clock(&self, stored_ms: i64) {
        let mono_ms = self.now().mono_ms;
        self.lock().clock.see(stored_ms, mono_ms);
    }

    /// Records whether a connecting node belongs to another cluster.
    pub(crate) fn record_foreign(&self, node: &NodeId, is_foreign: bool) {
        let now_ms = self.now().mono_ms;
        self.lock().foreign.set(node, is_foreign, now_ms);
    }

    /// The names of nodes that were recently refused because they belong to another cluster.
    pub(crate) fn foreign_nodes(&self) -> Vec<String> {
        let now_ms = self.now().mono_ms;
        self.lock().foreign.list(now_ms).iter().map(NodeId::name).collect()
    }

    /// Records that a node cannot connect to the leader.
    pub(crate) fn record_cut_off(&self, node: &NodeId) {
        let now_ms = self.now().mono_ms;
        self.lock().cut_off.set(node, true, now_ms);
    }

    /// The nodes that have recently reported that to this member.
    pub(crate) fn cut_off_nodes(&self) -> Vec<NodeId> {
        let now_ms = self.now().mono_ms;
        self.lock().cut_off.list(now_ms)
    }

    /// Returns true at most once an hour.
    pub(crate) fn allow_minority_takeover(&self) -> bool {
        let (now_ms, mut inner) = (self.now().mono_ms, self.lock());
        let is_allowed = now_ms >= inner.takeover_ms;
        if is_allowed {
            inner.takeover_ms = now_ms + 3_600_000;
        }
        is_allowed
    }

    /// Records that a second machine at this address was refused as the node.
    pub(crate) fn record_duplicate(&self, node: &NodeId, address: &str) {
        let now_ms = self.now().mono_ms;
        self.lock().observed.node_mut(node).attempts.note_duplicate(address, now_ms);
    }

    /// Whether the store lacks a state that the node has seen; `None` if `term` has not begun here.
    pub(crate) fn is_behind(&self, term: u64, node: &NodeId, seen: &SeenState) -> Option<bool> {
        self.lock().term_start.is_behind(term, node, seen)
    }

    /// A snapshot of the agents' latest reports.
    #[must_use]
    pub fn observed(&self) -> Observed {
        self.lock().observed.clone()
    }

    /// Everything that this member has applied, and all reports.
    ///
    /// # Errors
    /// The store's change history cannot be read.
    pub fn cluster_snapshot(&self, store: &Store) -> Result<ClusterSnapshot, WatchError> {
        self.catch_up(&mut self.lock(), store)
    }

    /// Takes a snapshot together with the queued work.
    pub(crate) fn turn(&self, store: &Store) -> Result<(ClusterSnapshot, WorkQueue), WatchError> {
        let mut inner = self.lock();
        let cluster = self.catch_up(&mut inner, store)?;
        Ok((cluster, mem::take(&mut inner.work_queue)))
    }

    fn catch_up(&self, inner: &mut Inner, store: &Store) -> Result<ClusterSnapshot, WatchError> {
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
                    tracing::warn!(%error, "the change history was compacted; reloading all rows");
                    (world, changes) = self.load(inner, store, &view)?;
                }
                Err(error) => return Err(error),
            }
        }
        world.backups.share_rows(&view);
        let mut observed = inner.observed.clone();
        observed.desired_revisions = Some(world.desired_revisions().clone());
        inner.rows = Some((world.clone(), changes));
        Ok(ClusterSnapshot { view, world, observed })
    }

    fn load(
        &self,
        inner: &mut Inner,
        store: &Store,
        view: &View,
    ) -> Result<(World, ChangeStream), WatchError> {
        let world = World::load(view);
        let changes = store.watch(world.revision)?;
        inner.work_queue = WorkQueue::everything();
        inner.moved.all = true;
        self.desired.notify_all();
        self.hosts_changed.send_replace(());
        self.operations.notify_all();
        Ok((world, changes))
    }

    fn apply(&self, inner: &mut Inner, world: &mut World, set: &ChangeSet) {
        // Holding a clone forces path copying in the persistent maps. Skip it if a full reconcile
        // is already queued, as on followers.
        let before = (!inner.work_queue.is_everything()).then(|| world.clone());
        let touched = world.apply(set);
        if let Some(before) = before {
            inner.work_queue.add_row_changes(&before, set, world);
        }
        match touched.all {
            true => self.desired.notify_all(),
            false => self.desired.notify(&touched.nodes),
        }
        let operations = set.changes.iter().filter(|change| change.is::<OperationRecord>());
        let operations: Vec<_> = operations.map(|c| OperationId::trusted(&c.key)).collect();
        self.operations.notify(&operations);
        let nodes = set.changes.iter().filter(|change| change.is::<NodeRecord>());
        inner.moved.nodes.extend(nodes.map(|change| NodeId::trusted(&change.key)));
        inner.moved.add(touched);
        if world.desired_revisions().hosts() == set.revision {
            self.hosts_changed.send_replace(());
        }
    }

    /// Takes a snapshot, and the nodes that the scheduler may see differently since the last call.
    /// One lock covers both, because a report in between would be lost to a cached view.
    pub(crate) fn take_moved(
        &self,
        store: &Store,
    ) -> Result<(ClusterSnapshot, DirtyNodes), WatchError> {
        let mut inner = self.lock();
        let cluster = self.catch_up(&mut inner, store)?;
        Ok((cluster, mem::take(&mut inner.moved)))
    }

    /// Queues the work that depends on timers, and wakes the reconcile loop.
    pub fn pass_time(&self) {
        self.lock().work_queue.pass_time();
        self.work_queue.send_replace(());
    }

    /// Requeues unfinished work.
    pub(crate) fn put_back(&self, work_queue: WorkQueue) {
        self.lock().work_queue.add(work_queue);
    }

    /// Subscribes to additions to the work queue.
    pub(crate) fn agenda(&self) -> watch::Receiver<()> {
        self.work_queue.subscribe()
    }

    /// Subscribes to a counter that increases with each report.
    #[must_use]
    pub fn reports(&self) -> watch::Receiver<u64> {
        self.reports.subscribe()
    }

    /// Subscribes to the term in which this member leads and runs workflows; `None` otherwise.
    #[must_use]
    pub fn lead(&self) -> watch::Receiver<Option<u64>> {
        self.lead.subscribe()
    }

    /// Subscribes to changes of an operation.
    #[must_use]
    pub fn operation(&self, id: &OperationId) -> Listener<OperationId> {
        self.operations.listen(id.clone())
    }

    /// Subscribes to possible changes of a node's desired state.
    pub(crate) fn desired(&self, node: &NodeId) -> Listener<NodeId> {
        self.desired.listen(node.clone())
    }

    /// Marks this member as the leader from this revision on, and queues a full reconcile.
    pub fn start_leading(&self, term: u64, revision: u64) {
        let mut inner = self.lock();
        inner.term_start.begin(term, revision);
        inner.cut_off = RecentNodes::default();
        inner.work_queue = WorkQueue::everything();
        drop(inner);
        self.lead.send_replace(Some(term));
    }

    /// This member no longer leads: sessions end, and the reports are dropped.
    pub fn stop_leading(&self) {
        self.lead.send_replace(None);
        self.end_sessions();
    }

    /// Ends all sessions and drops their reports.
    pub(crate) fn end_sessions(&self) {
        let mut inner = self.lock();
        inner.observed = Observed::default();
        inner.sessions.clear();
        inner.work_queue = WorkQueue::everything();
        inner.moved.all = true;
    }

    /// Subscribes to possible changes of [`Hub::hosts`].
    pub(crate) fn hosts_changed(&self) -> watch::Receiver<()> {
        self.hosts_changed.subscribe()
    }

    /// [`World::hosts`] of this world or a newer one. The pointer changes only with the value.
    pub(crate) fn hosts(&self, world: &World) -> Arc<Hosts> {
        let (revision, mut cached) = (world.desired_revisions().hosts(), self.hosts.lock());
        if let Some((_, hosts)) = cached.as_ref().filter(|(known, _)| *known >= revision) {
            return hosts.clone();
        }
        let hosts = Arc::new(world.hosts());
        let hosts = cached.take().map(|(_, old)| old).filter(|old| *old == hosts).unwrap_or(hosts);
        cached.insert((revision, hosts)).1.clone()
    }

    /// Renews a node's lease on Hello, before its first report. Otherwise the node would be marked
    /// lost again as soon as it is registered as READY.
    pub(crate) fn renew_lease(&self, node: &NodeId) {
        let now_ms = self.now().mono_ms;
        self.lock().observed.node_mut(node).last_seen_ms = now_ms;
    }

    /// Schedules a slot of length `time` for a new session's full state exchange, at most
    /// `wait_max` away. All agents reconnect to a new leader at once, and would otherwise delay API
    /// calls.
    pub(crate) fn first_turn(&self, time: Duration, wait_max: Duration) -> Instant {
        let (now, mut inner) = (Instant::now(), self.lock());
        let turn = inner.turns_end.clamp(now, now + wait_max);
        inner.turns_end = turn + time;
        turn
    }

    /// Lets one caller continue each time that the runtime has polled its sockets. If a slow leader
    /// ran all overdue exchanges in a row, it would miss Raft's heartbeats.
    pub(crate) async fn yield_to_others(&self) {
        let _first = self.yielding.lock().await;
        tokio::task::yield_now().await;
    }

    /// Drops the reports of a node that has rebooted, which would otherwise confirm its domains' restarts.
    pub(crate) fn forget_boot(&self, node: &NodeId) {
        self.observe(self.lock(), node, |observation| {
            observation.reported = false;
            observation.forget();
        });
    }

    /// Opens a session. An older one of the same node ends.
    pub(crate) fn open(self: &Arc<Self>, node: &NodeId, boot_id: &str) -> OpenSession {
        let now_ms = self.now().mono_ms;
        let (alive, replaced) = watch::channel(());
        let mut inner = self.lock();
        inner.last_session += 1;
        let id = inner.last_session;
        let session = Session { id, boot_id: boot_id.to_owned(), _alive: alive };
        let older = inner.sessions.insert(node.clone(), session);
        let rebooted = older.is_none_or(|older| older.boot_id != boot_id);
        inner.term_start.served.insert(node.clone());
        self.observe(inner, node, |observation| {
            observation.attempts.note_session(rebooted || observation.acked_revision > 0, now_ms);
            observation.connected = true;
            observation.reported = false;
            observation.acked_revision = 0;
            observation.last_seen_ms = now_ms;
            if rebooted {
                observation.forget();
            }
        });
        OpenSession { hub: self.clone(), node: node.clone(), id, replaced }
    }

    /// Updates a node's observed state and queues work for the differences.
    fn observe(
        &self,
        mut inner: MutexGuard<'_, Inner>,
        node: &NodeId,
        change: impl FnOnce(&mut NodeObservation),
    ) {
        let before = inner.observed.nodes.get(node).cloned().unwrap_or_default();
        change(inner.observed.node_mut(node));
        let now = inner.observed.nodes.get(node).cloned().unwrap_or_default();
        self.publish_changes(inner, node, &now.changes(&before));
    }

    fn publish_changes(
        &self,
        mut inner: MutexGuard<'_, Inner>,
        node: &NodeId,
        changes: &ReportChanges,
    ) {
        let row = inner.rows.as_ref().and_then(|(world, _)| world.nodes.get(node));
        let seen = row.zip(inner.observed.nodes.get(node));
        let overcommitted = seen.and_then(|(row, seen)| OvercommittedMemory::of(&row.value, seen));
        // Unassigned domains take up capacity, and so does the memory use of an overcommitted node.
        if changes.pools || !changes.domains.is_empty() || overcommitted.is_some() {
            inner.moved.nodes.insert(node.clone());
        }
        let Inner { work_queue, rows, observed, .. } = &mut *inner;
        match rows {
            Some((world, _)) => work_queue.add_report_changes(world, observed, node, changes),
            None => *work_queue = WorkQueue::everything(),
        }
        drop(inner);
        if !changes.is_empty() {
            self.work_queue.send_replace(());
        }
        self.reports.send_modify(|count| *count += 1);
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock()
    }
}

impl OpenSession {
    /// Replaces the node's last report.
    pub(crate) fn report(&self, report: Report, taken_in: u64) {
        let now_ms = self.hub.now().mono_ms;
        let mut inner = self.hub.lock();
        if !self.is_current(&inner) || !inner.observed.nodes.contains_key(&self.node) {
            return;
        }
        let changes = inner.observed.node_mut(&self.node).take(report, taken_in, now_ms);
        self.hub.publish_changes(inner, &self.node, &changes);
    }

    /// Renews the node's lease, and leaves its last report as it is.
    pub(crate) fn heartbeat(&self) {
        let now_ms = self.hub.now().mono_ms;
        let mut inner = self.hub.lock();
        if self.is_current(&inner) {
            inner.observed.node_mut(&self.node).heartbeat_ms = now_ms;
        }
    }

    /// Advances the acknowledged revision, because the desired state that the agent confirmed is
    /// unchanged up to `taken_in`.
    pub(crate) fn knows_until(&self, taken_in: u64) {
        let mut inner = self.hub.lock();
        let current = inner.observed.nodes.get(&self.node);
        let knew = current.map_or(taken_in, |current| current.acked_revision);
        if self.is_current(&inner) && knew < taken_in {
            inner.observed.node_mut(&self.node).acked_revision = taken_in;
            self.hub.publish_changes(
                inner,
                &self.node,
                &ReportChanges { acked_since: Some(knew), ..ReportChanges::default() },
            );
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
    fn session_starts_are_staggered_with_a_bounded_delay() {
        let (hub, hour) = (Hub::new(), Duration::from_secs(3600));
        let turns = [(); 5].map(|()| hub.first_turn(hour, 2 * hour));
        assert!(turns[0] <= Instant::now());
        assert_eq!(turns.map(|turn| (turn - turns[0]).as_secs() / 3600), [0, 1, 2, 2, 2]);
    }
}
