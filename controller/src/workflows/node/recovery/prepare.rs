//! Prepares outdated rows for recovery: every node becomes awaited, unfinished operations fail, and
//! pending deletions are withdrawn. A restore does this offline, and the leader after a rollback.

use drover_proto::store::v1::EnrolmentRecord;
use drover_proto::v1::{
    BackupState, DomainState, DrainState, EventSeverity, NodeState, OperationState, SnapshotState,
};
use drover_types::Reason;

use super::metadata::hold_deletion;
use crate::model::{
    BackupRecord, BackupTargetRecord, CLUSTER_KEY, ClusterRecord, ConsoleRecord, DomainRecord,
    EventRecord, GarbageRecord, NodeRecord, OperationRecord, SnapshotRecord, TokenRecord,
    VolumeRecord, World, is_active,
};
use crate::store::{Record, Txn, Versioned, View};
use crate::workflows::backup::takeover;
use crate::workflows::base::context::Context;
use crate::workflows::base::operation::error;
use crate::workflows::base::time::timestamp;
use crate::workflows::billing::charges::clock;
use crate::workflows::tokens::is_session;

/// Why the rows are older than the nodes' state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Cause {
    Restore,
    Rollback,
}

impl Cause {
    fn text(self) -> &'static str {
        match self {
            Self::Restore => "the cluster was restored from a backup",
            Self::Rollback => "the controllers' data was rolled back",
        }
    }
}

/// Whether a rollback was detected, and [`next`] has work. Nothing else may be decided until then.
pub(crate) fn is_pending(world: &World) -> bool {
    world.cluster.as_ref().is_some_and(|row| row.value.rolled_back)
}

/// Records that this node has seen a newer state than the store has.
pub(crate) fn report_rollback(cx: &Context<'_>, node: &str) -> Txn {
    let (txn, cluster) = match &cx.world.cluster {
        Some(row) => (Txn::new().unchanged(row), row.value.clone()),
        None => (Txn::new().absent::<ClusterRecord>(CLUSTER_KEY), ClusterRecord::default()),
    };
    let message = format!(
        "{node} has seen a newer state than the controllers have, so their data was rolled back. \
         Domains are recovered from the nodes, and other changes are lost"
    );
    let event =
        cx.event(EventSeverity::Error, CLUSTER_KEY.into(), Reason::StoreRolledBack, message);
    // These flags raise the cluster version, which the later steps need.
    let flagged =
        ClusterRecord { rolled_back: true, restored: true, awaits_takeover: true, ..cluster };
    txn.term_is(cx.term).put(&flagged).put(&event)
}

/// The next transaction after a rollback. The last one ends [`is_pending`].
pub(crate) fn next(view: &View, term: u64, now_ms: i64) -> Txn {
    super::batch(changes(view, Cause::Rollback, now_ms).into_iter())
        .unwrap_or_default()
        .term_is(term)
}

/// The changes that remain, in order.
pub(crate) fn changes(view: &View, cause: Cause, now_ms: i64) -> Vec<Txn> {
    let mut all = Vec::new();
    all.extend(update(view, |node: &mut NodeRecord| await_node(node, cause)));
    // A volume that was marked for deletion may be in use on that node again.
    all.extend(delete(view, |_: &GarbageRecord| true));
    // Single-use secrets may have been used since, and sessions ended.
    all.extend(delete(view, |_: &ConsoleRecord| true));
    all.extend(delete(view, |row: &EnrolmentRecord| row.used_by.is_empty()));
    all.extend(delete(view, is_session as fn(&TokenRecord) -> bool));
    all.extend(update(view, settle_snapshot));
    // A restore may have made this volume a domain's disk since.
    all.extend(delete(view, |row: &VolumeRecord| row.temporary && row.domain.is_empty()));
    for row in view.backups().after(None).map(|(_, row)| row.read::<BackupRecord>()) {
        let txn = Txn::new().unchanged(&row);
        if row.value.state() == BackupState::Creating {
            // As FAILED it would be deleted from its target, although it may have been completed.
            all.push(txn.delete::<BackupRecord>(row.value.id));
        } else if row.value.job.is_some() {
            all.push(txn.put(&BackupRecord { job: None, operation: String::new(), ..row.value }));
        }
    }
    all.extend(update(view, |row: &mut OperationRecord| interrupt(row, cause, now_ms)));
    all.extend(update(view, settle_domain));
    all.extend(update(view, |row: &mut BackupTargetRecord| {
        row.target.get_or_insert_default().writer = None;
        row.cluster_state_clock_ms = 0;
    }));
    all.extend(Some(clock::note_restore(view, now_ms)).filter(|txn| !txn.is_empty()));
    all.push(await_takeover(view, now_ms));
    all
}

fn update<R: Record + Clone + PartialEq>(view: &View, change: impl Fn(&mut R)) -> Vec<Txn> {
    let changed = |row: Versioned<R>| {
        let mut value = row.value.clone();
        change(&mut value);
        (value != row.value).then(|| Txn::new().unchanged(&row).put(&value))
    };
    view.all().filter_map(changed).collect()
}

fn delete<R: Record>(view: &View, is_outdated: impl Fn(&R) -> bool) -> Vec<Txn> {
    let rows = view.all::<R>().filter(|row| is_outdated(&row.value));
    rows.map(|row| Txn::new().delete::<R>(row.value.key())).collect()
}

fn await_node(node: &mut NodeRecord, cause: Cause) {
    // Nothing waits for a dead node, but it may have been readmitted since.
    node.awaited = true;
    node.fence = None;
    if node.state() != NodeState::Dead {
        node.set_state(NodeState::Lost);
        node.state_reason = format!("the agent has not connected since {}", cause.text());
    }
    if node.drain_state() == DrainState::Draining {
        node.set_drain_state(DrainState::Incomplete);
    }
    node.drain_operation.clear();
}

fn settle_snapshot(snapshot: &mut SnapshotRecord) {
    (snapshot.transfer, snapshot.relocation) = (None, None);
    // Left CREATING, it would be removed as abandoned. It becomes READY when its node reports it.
    if snapshot.state() == SnapshotState::Creating {
        snapshot.set_state(SnapshotState::Failed);
        snapshot.state_reason = "it was incomplete when the cluster was backed up".into();
    }
}

fn interrupt(operation: &mut OperationRecord, cause: Cause, now_ms: i64) {
    if is_active(operation) {
        let (message, now) = (format!("interrupted: {}", cause.text()), Some(timestamp(now_ms)));
        operation.set_state(OperationState::Failed);
        operation.error = Some(error(Reason::Restored, message.clone()));
        operation.status_message = message;
        (operation.finish_time, operation.update_time) = (now, now);
    }
}

fn settle_domain(domain: &mut DomainRecord) {
    domain.operation.clear();
    domain.migration = None;
    // The domain may have restarted, or opted out, since.
    (domain.failover, domain.rebuild, domain.lease_confirmed) = (None, false, false);
    hold_deletion(domain);
    if domain.state() == DomainState::Deleting {
        domain.set_state(DomainState::Lost);
    }
}

/// Makes the cluster wait for a takeover.
fn await_takeover(view: &View, now_ms: i64) -> Txn {
    let current = view.get::<ClusterRecord>(CLUSTER_KEY).map(|row| row.value).unwrap_or_default();
    Txn::new()
        .put(&ClusterRecord {
            balance_operation: String::new(),
            restored: true,
            awaits_takeover: true,
            rehearsal: false,
            rolled_back: false,
            ..current
        })
        .put(&EventRecord {
            id: format!("{now_ms:013}-{}", uuid::Uuid::new_v4()),
            time: Some(timestamp(now_ms)),
            severity: EventSeverity::Warning.into(),
            subject: CLUSTER_KEY.into(),
            reason: Reason::AwaitsTakeover.into(),
            message: format!("{}: see vpsctl cluster take-over --help", takeover::WAITING),
            ..EventRecord::default()
        })
}
