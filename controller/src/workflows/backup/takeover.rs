//! Decides whether this cluster acts on the outside world as the owner of its targets.
//!
//! A restored cluster may be a rehearsal, and its rows are older than the targets' content. Until an
//! administrator takes over, it therefore changes no target, posts no webhook and rebuilds no domain
//! automatically. The takeover records it as the writer in each target, which stops the previous one.

use drover_proto::v1::{BackupTarget, EventSeverity, NodeState, TargetWriter};
use drover_types::Reason;

use super::target;
use crate::model::{BackupTargetRecord, CLUSTER_KEY, ClusterRecord, World};
use crate::store::Txn;
use crate::workflows::base::context::Context;
use crate::workflows::base::refusal::Refusal;
use crate::workflows::base::time::{millis, timestamp};

/// The state of a restored cluster, for its event, its refusals and `doctor`.
pub const WAITING: &str = "the cluster was restored and has not taken over: it makes and deletes no \
                           backups, posts no webhooks and rebuilds no domain automatically";

fn cluster(world: &World) -> Option<&ClusterRecord> {
    world.cluster.as_ref().map(|row| &row.value)
}

/// Whether the cluster was restored, and has not taken over.
#[must_use]
pub fn is_awaited(world: &World) -> bool {
    cluster(world).is_some_and(|cluster| cluster.awaits_takeover)
}

/// The next step for a cluster that has not taken over.
#[must_use]
pub fn advice(world: &World) -> &'static str {
    match cluster(world).is_some_and(|cluster| cluster.rehearsal) {
        true => "this is a rehearsal; to replace the cluster, restore it without --rehearsal",
        false => "run vpsctl backup import for each target, and then vpsctl cluster take-over",
    }
}

/// The refusal of a change that needs the takeover.
pub(super) fn refusal(world: &World) -> Refusal {
    let message = format!("{WAITING}. Next step: {}", advice(world));
    Refusal::precondition(CLUSTER_KEY.into(), Reason::AwaitsTakeover, message)
}

/// Whether the domains that a node has lost may be rebuilt without a request. If it was declared dead
/// before the takeover, their newest backups may not have been imported.
pub(crate) fn may_rebuild(cx: &Context<'_>, node: &str) -> bool {
    let node = cx.node(node).map(|row| &row.value).filter(|node| node.state() == NodeState::Dead);
    let died = node.and_then(|node| node.state_time);
    let taken = cluster(cx.world).and_then(|cluster| cluster.takeover_time);
    !is_awaited(cx.world) && died.zip(taken).is_none_or(|(died, at)| millis(&died) > millis(&at))
}

/// The ids of the targets that a takeover concerns: the one with this name, or all.
///
/// # Errors
/// The cluster is a rehearsal, it waits and a target is named, or that target does not exist.
pub fn targets(world: &World, name: &str) -> Result<Vec<String>, Refusal> {
    let is_rehearsal = cluster(world).is_some_and(|cluster| cluster.rehearsal);
    match name {
        _ if is_rehearsal => Err(refusal(world)),
        "" => Ok(world.backups.targets.keys().cloned().collect()),
        _ if is_awaited(world) => Err(refusal(world)),
        name => Ok(vec![target::known(world, name)?.value.id.clone()]),
    }
}

/// Ends the wait, after the leader has tried to record this cluster in these targets.
///
/// # Errors
/// The cluster is a rehearsal.
pub fn take_over(cx: &Context<'_>, writers: &[(String, TargetWriter)]) -> Result<Txn, Refusal> {
    targets(cx.world, "")?;
    let notes = writers.iter().map(|(id, writer)| note_writer(cx, id, writer));
    let mut txn = notes.fold(Txn::new(), Txn::and);
    if let Some(row) = cx.world.cluster.as_ref().filter(|row| row.value.awaits_takeover) {
        let takeover_time = Some(timestamp(cx.now.wall_ms));
        let cluster = ClusterRecord { awaits_takeover: false, takeover_time, ..row.value.clone() };
        txn = txn.unchanged(row).put(&cluster);
    }
    if txn.is_empty() {
        return Ok(txn);
    }
    let message = "this cluster now makes and deletes backups".to_owned();
    let event =
        cx.event(EventSeverity::Info, CLUSTER_KEY.into(), Reason::ClusterTakenOver, message);
    Ok(txn.term_is(cx.term).put(&event))
}

/// Stores the writer that a target records. Empty if that is known.
pub fn note_writer(cx: &Context<'_>, id: &str, writer: &TargetWriter) -> Txn {
    let Some(row) = cx.world.backups.targets.get(id) else { return Txn::new() };
    let stored = row.value.target.clone().unwrap_or_default();
    if stored.writer.as_ref() == Some(writer) {
        return Txn::new();
    }
    let mut txn = Txn::new().term_is(cx.term).unchanged(row);
    let mut changed = BackupTarget { writer: Some(writer.clone()), ..stored };
    let mut cluster_state_clock_ms = row.value.cluster_state_clock_ms;
    if let Some(message) = target::taken_over(&changed) {
        let reason = Reason::BackupTargetTakenOver;
        txn = txn.put(&cx.event(EventSeverity::Error, CLUSTER_KEY.into(), reason, message));
        // The state is stored as soon as this cluster is the writer again.
        (changed.cluster_state_error, cluster_state_clock_ms) = (String::new(), 0);
    }
    txn.put(&BackupTargetRecord {
        target: Some(changed),
        cluster_state_clock_ms,
        ..row.value.clone()
    })
}
