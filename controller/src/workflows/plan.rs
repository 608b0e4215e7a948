//! One pass: which transactions do the rows and reports call for?

use std::collections::BTreeSet;

use drover_proto::v1::{OperationKind, OperationState};
use prost::Message;

use super::agenda::Agenda;
use super::billing::contract;
use super::context::{Context, Step, timestamp};
use super::domain_update::DomainUpdate;
use super::operation::end;
use super::{
    balance, clock, dead, drain, garbage, image, migration, nodes, operation, pool, power,
    recovery, snapshot, volume_state, volumes,
};
use crate::model::{DomainRecord, OperationRecord};
use crate::store::{TXN_BYTES_ENOUGH, Txn, Versioned};
use drover_types::DomainId;

/// Most operations that a new leader takes over in one transaction.
const TAKE_OVER_MAX: usize = 200;

/// What one pass has found.
#[derive(Clone, Debug, Default)]
pub struct Pass {
    /// Each is guarded by the rows that it rests on, and no two write the same row, so they can be
    /// committed in any order or at the same time. A step whose guard fails is decided again.
    pub steps: Vec<Step>,
    /// What the next pass has to look at, whatever else has changed by then.
    pub rest: Agenda,
}

/// All that can be done now about what is on the agenda. Where a step is not committed, the whole agenda
/// is looked at again.
#[must_use]
pub fn plan(cx: &Context<'_>, mut agenda: Agenda) -> Pass {
    if let Some(steps) = recovery::steps(cx) {
        return Pass { steps, rest: Agenda::everything() };
    }
    if let Some(step) = take_over(cx).filter(|_| agenda.time) {
        return Pass { steps: vec![step], rest: agenda };
    }
    if agenda.time {
        agenda.nodes.extend(cx.world.nodes.keys().cloned());
        agenda.domains.extend(cx.world.unsettled().cloned());
        agenda.domains.extend(cx.world.sales.due(cx.clock_ms()).cloned());
        agenda.garbage.extend(cx.world.garbage.keys().cloned());
    }
    let node = |(id, row)| nodes::step(cx, id, row).or_else(|| pool::step(cx, id, row));
    let nodes: Vec<Step> = agenda.rows(&agenda.nodes, &cx.world.nodes).filter_map(node).collect();
    if !nodes.is_empty() {
        // Nearly everything else depends on whether nodes are lost.
        return Pass { steps: nodes, rest: agenda };
    }
    let mut steps: Vec<Step> = clock::step(cx).into_iter().collect();
    let mut rest = Agenda::default();
    if agenda.time || agenda.drains {
        rest.domains = drains(cx, &mut steps);
    }
    // A domain's step may write rows of its volumes and snapshots, too.
    let mut busy = BTreeSet::new();
    let domains = agenda.rows(&agenda.domains, &cx.world.domains);
    for (id, row) in domains.filter(|(id, _)| !rest.domains.contains(id)) {
        if let Some(step) = domain(cx, row) {
            busy.insert(id);
            steps.push(step);
        }
    }
    steps.extend(volume_state::steps(cx, &agenda, &busy));
    steps.extend(garbage::steps(cx, &agenda, &mut rest));
    steps.extend(image::steps(cx, &agenda));
    steps.extend(snapshot::steps(cx, &agenda, &busy));
    if agenda.time || agenda.makers {
        steps.extend(volumes::steps(cx));
    }
    if agenda.time {
        steps.extend(balance::step(cx));
        let lost = cx.world.operations.values().filter(|row| is_orphan(cx, &row.value));
        steps.extend(lost.map(|row| end_orphan(cx, row)));
    }
    rest.domains.extend(busy.into_iter().cloned());
    Pass { steps, rest }
}

/// Steps of drains and balances. Returns the domains whose rows they write.
///
/// Only one of them begins migrations in a pass, as two may want the same room: the one that has
/// waited longest. The others write only their own rows.
fn drains(cx: &Context<'_>, steps: &mut Vec<Step>) -> BTreeSet<DomainId> {
    let mut rows: Vec<_> =
        cx.world.operations.values().filter(|row| moves_many(&row.value)).collect();
    rows.sort_by_key(|row| row.mod_revision);
    let mut claimed = BTreeSet::new();
    // Domains of a dead node come first: they run nowhere.
    if let Some(taken) = dead::step(cx) {
        claimed = taken.claimed;
        steps.push(taken.step);
    }
    for pass in rows.into_iter().filter_map(|row| drain::step(cx, row)) {
        if pass.claimed.is_empty() {
            steps.push(pass.step);
        } else if claimed.is_empty() {
            claimed = pass.claimed;
            steps.push(pass.step);
        }
    }
    claimed
}

fn domain(cx: &Context<'_>, row: &Versioned<DomainRecord>) -> Option<Step> {
    let mut update = DomainUpdate::new(*cx, row);
    let deleting = row.value.state() == drover_proto::v1::DomainState::Deleting;
    if row.value.migration.is_some() && !deleting {
        migration::step(&mut update);
    } else {
        power::step(&mut update);
        dead::forget_copies(&mut update);
    }
    let removed = update.is_removed();
    operation::step(&mut update, removed);
    contract::step(&mut update);
    update.finish()
}

/// A new leader takes over the operations of the one before, and counts that in their rows.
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

pub(super) fn moves_many(operation: &OperationRecord) -> bool {
    use OperationKind::{BalanceCluster, DrainNode, EndMaintenance};
    matches!(operation.kind(), DrainNode | BalanceCluster | EndMaintenance)
}

/// Whether the operation's resource is not held by it. Such an operation would never end.
fn is_orphan(cx: &Context<'_>, operation: &OperationRecord) -> bool {
    if moves_many(operation) {
        return false;
    }
    if operation.kind() == OperationKind::CreateVolume {
        return volumes::made_by(cx, operation).is_none();
    }
    let domain =
        DomainId::from_name(&operation.target).ok().and_then(|id| cx.world.domains.get(&id));
    domain.is_none_or(|row| row.value.operation != operation.id)
}

fn end_orphan(cx: &Context<'_>, row: &Versioned<OperationRecord>) -> Step {
    let mut operation = row.value.clone();
    end(&mut operation, OperationState::Failed, Some(operation::resource_is_gone()), cx.now);
    let subject = format!("operations/{}", operation.id);
    Step { subject, txn: Txn::new().term_is(cx.term).unchanged(row).put(&operation) }
}
