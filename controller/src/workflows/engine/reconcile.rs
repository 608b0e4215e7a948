//! The reconcile pass: a pure function from rows and agent reports to transactions.

use std::collections::BTreeSet;

use drover_proto::v1::{NodeState, OperationKind, OperationState};
use drover_types::DomainId;
use prost::Message;

use crate::model::{CLUSTER_KEY, DomainRecord, OperationRecord, moves_many};
use crate::store::{TXN_BYTES_ENOUGH, Txn, Versioned};
use crate::workflows::base::context::{Context, Step};
use crate::workflows::base::operation::{self, end};
use crate::workflows::base::time::timestamp;
use crate::workflows::base::work_queue::WorkQueue;
use crate::workflows::base::{clock, deadline};
use crate::workflows::billing::{contract, move_to_grow};
use crate::workflows::domain::changes::DomainUpdate;
use crate::workflows::domain::replica::{self, place::ReplicaPlacer};
use crate::workflows::domain::{
    self, create, delete, hot_add, hotplug, media, network_changes, power, reinstall, resize, save,
    snapshot, start, stop, test_guest,
};
use crate::workflows::node::failover::{fence, lease, rebuild, restart};
use crate::workflows::node::{
    addresses, balance, dead, drain, health, memory_pressure, recovery, registry,
};
use crate::workflows::storage::{garbage, image_copies, pool, volume_state, volumes};
use crate::workflows::{account, backup, migration, network, routing};

/// The maximum number of operations that a new leader resumes in one transaction.
const TAKE_OVER_MAX: usize = 200;

/// The result of one reconcile pass.
#[derive(Clone, Debug, Default)]
pub struct ReconcileResult {
    /// Each is guarded by the rows that it depends on, and no two write the same row, so they can
    /// be committed in any order or at the same time. A step whose guard fails is decided again.
    pub steps: Vec<Step>,
    /// Work to requeue for the next pass.
    pub rest: WorkQueue,
}

/// Computes all steps that are possible now for the queued resources. If any step fails to commit,
/// the caller must requeue the whole queue.
#[must_use]
pub fn reconcile(cx: &Context<'_>, mut queue: WorkQueue) -> ReconcileResult {
    if let Some(steps) = recovery::steps(cx) {
        return ReconcileResult { steps, rest: WorkQueue::everything() };
    }
    if let Some(step) = take_over(cx).filter(|_| queue.time) {
        return ReconcileResult { steps: vec![step], rest: queue };
    }
    if queue.time {
        queue.nodes.extend(cx.world.nodes.keys().cloned());
        queue.domains.extend(cx.world.unsettled().cloned());
        queue.domains.extend(cx.world.with_forwarders().cloned());
        queue.domains.extend(cx.world.sales.due(cx.clock_ms()).cloned());
        queue.domains.extend(cx.world.lacking_replica_node().cloned());
        queue.domains.extend(cx.world.with_expired_base(cx.clock_ms()).cloned());
        queue.domains.extend(migration::home::ended(cx).into_iter().cloned());
        for (node, _) in cx.world.nodes.iter().filter(|(_, row)| {
            row.value.state() == NodeState::Lost
                || !row.value.troubled_pools.is_empty()
                || replica::place::is_vacated(&row.value)
        }) {
            queue.domains.extend(cx.world.replicas_on(node).map(|(id, _)| id.clone()));
        }
        queue.snapshots.extend(cx.world.relocating().map(|row| row.value.id.clone()));
        queue.garbage.extend(cx.world.garbage.keys().cloned());
    }
    let node = |(id, row)| {
        registry::step(cx, id, row)
            .or_else(|| fence::step(cx, id, row))
            .or_else(|| pool::step(cx, id, row))
            .or_else(|| health::step(cx, id, row))
            .or_else(|| addresses::step(cx, id, row))
    };
    let nodes: Vec<Step> = queue.rows(&queue.nodes, &cx.world.nodes).filter_map(node).collect();
    if !nodes.is_empty() {
        // Nearly everything else depends on whether nodes are lost.
        return ReconcileResult { steps: nodes, rest: queue };
    }
    let mut steps: Vec<Step> = clock::step(cx).into_iter().collect();
    let mut rest = WorkQueue::default();
    if queue.time || queue.drains {
        rest.domains = drains(cx, &mut steps);
    }
    // Like a migration, an attachment may reserve capacity, so only one of them begins in a pass.
    if (queue.time || queue.volume_creations) && rest.domains.is_empty() {
        rest.domains = account::volume::attach_steps(cx, &mut steps);
    }
    // A domain's step may write rows of its volumes and snapshots, too.
    let (mut busy, mut placer) = (BTreeSet::new(), ReplicaPlacer::default());
    let mut deferred = Vec::new();
    let domains = queue.rows(&queue.domains, &cx.world.domains);
    for (id, row) in domains.filter(|(id, _)| !rest.domains.contains(id)) {
        if volume_state::has_new_volume(cx, &row.value) {
            // The volume goes first: a client that sees the operation end may use it immediately.
            deferred.push(id);
        } else if let Some(step) = domain(cx, row, &mut placer) {
            busy.insert(id);
            // They wait for the next pass, even if the step leaves the domain's row unchanged.
            rest.snapshots
                .extend(cx.world.snapshots_of(&row.value).map(|row| row.value.id.clone()));
            steps.push(step);
        }
    }
    // Few addresses move at a time, so every pass examines all of them.
    steps.extend(network::floating::steps(cx, |id| busy.contains(id) || rest.domains.contains(id)));
    steps.extend(volume_state::steps(cx, &queue, &busy));
    steps.extend(garbage::steps(cx, &queue, &mut rest));
    steps.extend(image_copies::steps(cx, &queue));
    steps.extend(snapshot::steps(cx, &queue, &busy, |row| {
        backup::jobs::needs_snapshot(cx.world, row)
    }));
    if queue.time || queue.volume_creations {
        steps.extend(volumes::steps(cx));
    }
    if queue.time {
        steps.extend(backup::jobs::steps(cx, &busy));
        steps.extend(snapshot::capture::steps(cx));
        steps.extend(routing::subnets::steps(cx));
        // A running balance's own step writes the same row.
        if steps.iter().all(|step| step.subject != CLUSTER_KEY) {
            steps.extend(memory_pressure::step(cx).or_else(|| balance::step(cx)));
        }
        let lost = cx.world.operations.values().filter(|row| is_orphan(cx, &row.value));
        steps.extend(lost.map(|row| end_orphan(cx, row)));
    }
    rest.domains.extend(busy.into_iter().chain(deferred).cloned());
    ReconcileResult { steps, rest }
}

/// Steps of the operations that start migrations. Returns the domains whose rows they write.
///
/// They compete for capacity, so only the one that has waited longest starts migrations in a pass.
/// The others write only their own rows.
fn drains(cx: &Context<'_>, steps: &mut Vec<Step>) -> BTreeSet<DomainId> {
    let migrates =
        |operation: &OperationRecord| moves_many(operation) || operation.pending_size.is_some();
    let mut rows: Vec<_> =
        cx.world.operations.values().filter(|row| migrates(&row.value)).collect();
    rows.sort_by_key(|row| row.mod_revision);
    let mut claimed = BTreeSet::new();
    // Domains of dead and fenced nodes take priority, because they are down.
    if let Some(taken) = dead::step(cx).or_else(|| restart::step(cx)).or_else(|| rebuild::step(cx))
    {
        claimed = taken.claimed;
        steps.push(taken.step);
    }
    let step = |row: &Versioned<OperationRecord>| match row.value.pending_size {
        Some(_) => move_to_grow::step(cx, row),
        None => drain::step(cx, row),
    };
    for pass in rows.into_iter().filter_map(step) {
        if pass.claimed.is_empty() {
            steps.push(pass.step);
        } else if claimed.is_empty() {
            claimed = pass.claimed;
            steps.push(pass.step);
        }
    }
    claimed
}

fn domain(
    cx: &Context<'_>,
    row: &Versioned<DomainRecord>,
    placer: &mut ReplicaPlacer,
) -> Option<Step> {
    let mut update = DomainUpdate::new(*cx, row);
    if let Some(operation) = &mut update.operation {
        deadline::follow_domain(cx, operation, &row.value);
    }
    let deleting = row.value.state() == drover_proto::v1::DomainState::Deleting;
    if row.value.migration.is_some() && !deleting {
        migration::step(&mut update);
    } else {
        power::step(&mut update);
        hot_add::step(&mut update);
        dead::forget_copies(&mut update);
    }
    let removed = update.is_removed();
    step_operation(&mut update, removed);
    domain::cpu_credits::step(&mut update);
    contract::step(&mut update);
    test_guest::step(&mut update);
    replica::step(&mut update, placer);
    migration::home::step(&mut update);
    migration::bases::step(&mut update);
    lease::step(&mut update);
    network_changes::step(&mut update);
    routing::forwarders::step(&mut update);
    backup::note_deletion(&mut update);
    backup::manage::note_failed_restore(&mut update);
    dead::forget_waiting(&mut update);
    update.finish()
}

/// Resumes the previous leader's operations, and increments their `resumed_count`.
fn take_over(cx: &Context<'_>) -> Option<Step> {
    let others = cx.world.operations.values().filter(|row| row.value.term != cx.term);
    let mut txn = Txn::new().term_is(cx.term);
    let mut taken = false;
    for row in others.take(TAKE_OVER_MAX) {
        let mut operation = row.value.clone();
        clock::adopt(cx, &mut operation);
        operation.term = cx.term;
        operation.resumed_count += 1;
        operation.update_time = Some(timestamp(cx.now.wall_ms));
        if taken && txn.bytes() + operation.encoded_len() > TXN_BYTES_ENOUGH {
            break;
        }
        txn = txn.unchanged(row).put(&operation);
        taken = true;
    }
    taken.then(|| Step { subject: "operations".into(), txn: txn.put(&clock::record(cx)) })
}

/// Whether the operation no longer holds its resource, and so would never finish.
fn is_orphan(cx: &Context<'_>, operation: &OperationRecord) -> bool {
    if moves_many(operation) || operation.pending_size.is_some() {
        return false;
    }
    if operation.kind() == OperationKind::CreateVolume {
        return volumes::made_by(cx, operation).is_none();
    }
    if operation.kind() == OperationKind::CaptureImage
        || backup::jobs::will_end(cx.world, operation)
    {
        return false;
    }
    let domain =
        DomainId::from_name(&operation.target).ok().and_then(|id| cx.world.domains.get(&id));
    domain.is_none_or(|row| row.value.operation != operation.id)
}

fn end_orphan(cx: &Context<'_>, row: &Versioned<OperationRecord>) -> Step {
    let mut operation = row.value.clone();
    end(&mut operation, OperationState::Failed, Some(operation::resource_is_gone()), cx.now);
    let subject = operation.name();
    Step { subject, txn: Txn::new().term_is(cx.term).unchanged(row).put(&operation) }
}

/// Advances the domain's operation. `removed` is set if this pass deletes the domain's row.
#[deny(clippy::wildcard_enum_match_arm)]
fn step_operation(update: &mut DomainUpdate<'_>, removed: bool) {
    let Some(operation) = &update.operation else { return };
    let kind = operation.kind();
    match kind {
        _ if operation.awaits_stop => domain::restart::step(update),
        _ if operation.awaits_start => start::step(update, kind),
        OperationKind::CreateDomain => create::step(update, removed),
        OperationKind::StartDomain | OperationKind::RescueDomain => start::step(update, kind),
        OperationKind::StopDomain => stop::step(update),
        OperationKind::DeleteDomain => delete::step(update, removed),
        OperationKind::CreateSnapshot => snapshot::step_create(update),
        OperationKind::CaptureImage => snapshot::capture::step_snapshot(update),
        OperationKind::CreateVolume => domain::attachments::step_new_volume(update),
        OperationKind::RestoreSnapshot => snapshot::step_restore(update),
        OperationKind::CreateBackup => backup::create::step(update),
        OperationKind::RestoreBackup => backup::restore::step(update),
        OperationKind::ReinstallDomain => reinstall::step(update),
        OperationKind::ResizeDomain => resize::step(update),
        OperationKind::SaveDomain => save::step(update),
        OperationKind::AttachVolume if !operation.staged.is_empty() => match operation.cd_drive {
            0 => domain::volume_move::step(update),
            _ => media::step(update),
        },
        OperationKind::AttachVolume | OperationKind::DetachVolume => hotplug::step(update, kind),
        // `migration::step` ends this operation.
        OperationKind::MigrateDomain => {}
        // These hold no domain: see `drain::step` and `backup::jobs`.
        OperationKind::DrainNode
        | OperationKind::BalanceCluster
        | OperationKind::PrepareMaintenance
        | OperationKind::EndMaintenance
        | OperationKind::VerifyBackup
        | OperationKind::UpdateResource => {}
        // Without a restart, this ends in the transaction that accepts it.
        OperationKind::EndRescue => {}
        OperationKind::Unspecified => {}
    }
}
