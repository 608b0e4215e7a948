//! Enforces a plan's traffic thresholds, which emit events, limit bandwidth or suspend the domain
//! until its [period](super::periods) ends.

use drover_proto::v1::{
    Consumed, Contract, EventSeverity, Plan, SuspensionCause, TrafficAction, TrafficThreshold,
};
use drover_types::{DomainId, Reason, format_size};

use super::suspension;
use crate::model::DomainRecord;
use crate::store::{Txn, Versioned};
use crate::workflows::base::context::Context;

/// The bytes that count as traffic.
#[must_use]
pub fn counted(plan: Option<&Plan>, period: Consumed) -> u64 {
    sum(plan.is_some_and(|plan| plan.incoming_is_free), period)
}

/// Like [`counted`], for a period whose plan is no longer known.
pub(super) fn sum(incoming_is_free: bool, period: Consumed) -> u64 {
    period.net_out_bytes.saturating_add(if incoming_is_free { 0 } else { period.net_in_bytes })
}

/// The lower of two limits, where 0 means unlimited.
pub(crate) fn lower_limit(a: u64, b: u64) -> u64 {
    if a == 0 || b == 0 { a.max(b) } else { a.min(b) }
}

/// Writes the domain's row if the period's traffic changes its contract.
pub(super) fn enforce(
    cx: &Context<'_>,
    txn: Txn,
    row: &Versioned<DomainRecord>,
    period: Consumed,
) -> Txn {
    let (Some(plan), Some(stored)) = (cx.world.sales.plan_of(&row.value), &row.value.contract)
    else {
        return txn;
    };
    let mut contract = stored.clone();
    let txn = apply(cx, txn, &row.value.id(), &mut contract, (plan, plan), period);
    if contract == *stored {
        return txn;
    }
    txn.unchanged(row).put(&DomainRecord { contract: Some(contract), ..row.value.clone() })
}

/// Makes a contract agree with the period's traffic, and adds the events to the transaction. A
/// threshold suspends only when it is crossed, so that billing can overrule it. One that was crossed
/// under the `old` plan stays crossed if both plans have it and the same allowance.
pub(super) fn apply(
    cx: &Context<'_>,
    mut txn: Txn,
    id: &DomainId,
    contract: &mut Contract,
    (old, plan): (&Plan, &Plan),
    period: Consumed,
) -> Txn {
    let bytes = counted(Some(plan), period);
    let is_reached = |at: &&TrafficThreshold| {
        u128::from(bytes) * 100 >= u128::from(plan.traffic_bytes) * u128::from(at.percent)
    };
    let reached = || plan.thresholds.iter().filter(is_reached);
    let percent =
        if old.traffic_bytes == plan.traffic_bytes { contract.traffic_percent } else { 0 };
    let is_new = |at: &&TrafficThreshold| {
        let is_same = |own: &TrafficThreshold| (own.percent, own.action) == (at.percent, at.action);
        at.percent > percent || !old.thresholds.iter().any(is_same)
    };
    for crossed in reached().filter(is_new) {
        let message = format!(
            "this period's traffic has reached {} % of {}",
            crossed.percent,
            format_size(plan.traffic_bytes)
        );
        let mut event =
            cx.event(EventSeverity::Warning, id.name(), Reason::TrafficThreshold, message.clone());
        event.data.insert("percent".into(), crossed.percent.to_string());
        event.data.insert("traffic_bytes".into(), bytes.to_string());
        txn = txn.put(&event);
        if crossed.action() == TrafficAction::Suspend
            && !suspension::has(contract, SuspensionCause::Traffic)
        {
            suspension::impose(contract, SuspensionCause::Traffic, &message, cx.now);
            let reason = Reason::DomainSuspended;
            txn = txn.put(&cx.event(EventSeverity::Warning, id.name(), reason, message));
        }
    }
    if !reached().any(|at| at.action() == TrafficAction::Suspend)
        && let Some((reason, message)) = suspension::lift(contract, SuspensionCause::Traffic)
    {
        txn = txn.put(&cx.event(EventSeverity::Info, id.name(), reason, message));
    }
    contract.traffic_percent = reached().map(|at| at.percent).max().unwrap_or(0);
    contract.bits_per_second =
        reached().map(|at| at.bits_per_second).fold(plan.bits_per_second, lower_limit);
    txn
}
