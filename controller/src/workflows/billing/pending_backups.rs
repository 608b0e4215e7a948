//! Counts a tenant's backup as usage only once it has succeeded.
//!
//! The records of a closed hour never change, so a backup cannot be counted first and given back
//! later. It is pending in its domain's meter instead, where it uses the month's limit. Each reader of
//! the meter looks up the outcome of the operation, so the backup workflow does not depend on usage.

use std::collections::BTreeMap;

use drover_proto::agent::v1::UsageEntry;
use drover_proto::v1::{Consumed, OperationState};

use super::ledger::{self, hour_of, month_of};
use crate::model::{DomainRecord, MeterRecord, OperationRecord};
use crate::store::{Txn, View};
use crate::workflows::base::context::{Context, Now};
use crate::workflows::base::refusal::Refusal;

/// A backup whose outcome is unknown counts after this time, in which a download can be resumed.
const UNKNOWN_HOURS: i64 = 24;

/// Records a new backup. `id` is that of its operation, or one that is later passed to [`end`].
///
/// # Errors
/// See [`ledger::add`].
pub fn begin(
    cx: &Context<'_>,
    view: &View,
    domain: &DomainRecord,
    id: &str,
) -> Result<Txn, Refusal> {
    let hour = hour_of(cx.now);
    // An empty entry creates the meter, and brings it to the current month.
    let (domain_uid, domain) = (domain.uid.clone(), domain.id().name());
    let txn = ledger::add(cx, view, &[UsageEntry { domain, domain_uid, hour, consumed: None }])?;
    Ok(txn.amend(|meter: &mut MeterRecord| {
        meter.pending_backups.insert(id.to_owned(), hour);
    }))
}

/// Counts a backup without an operation, or gives it back. Returns whether it was pending.
pub fn end(meter: &mut MeterRecord, id: &str, counts: bool) -> bool {
    let hour = meter.pending_backups.remove(id);
    if let Some(hour) = hour.filter(|_| counts) {
        count(meter, None, hour);
    }
    hour.is_some()
}

/// Counts the backups that have succeeded, and forgets those that have failed.
pub(super) fn settle(view: &View, meter: &mut MeterRecord, now: Now) {
    for hour in take_ended(view, &mut meter.pending_backups, now) {
        count(meter, None, hour);
    }
    for owner in 0..meter.previous_owners.len() {
        for hour in take_ended(view, &mut meter.previous_owners[owner].pending_backups, now) {
            count(meter, Some(owner), hour);
        }
    }
}

/// The current tenant's pending backups that began this month.
pub(super) fn of_month(meter: &MeterRecord, now: Now) -> u64 {
    let month = month_of(hour_of(now));
    meter.pending_backups.values().filter(|hour| month_of(**hour) >= month).count() as u64
}

/// Removes the backups that have ended, and returns the hours of those that count.
fn take_ended(view: &View, pending: &mut BTreeMap<String, i64>, now: Now) -> Vec<i64> {
    let mut counted = Vec::new();
    pending.retain(|id, hour| {
        let counts = match view.get::<OperationRecord>(id).map(|row| row.value.state()) {
            Some(OperationState::Failed | OperationState::Cancelled) => return false,
            Some(state) => state == OperationState::Succeeded,
            None => *hour + UNKNOWN_HOURS < hour_of(now),
        };
        counted.extend(counts.then_some(*hour));
        !counts
    });
    counted
}

fn count(meter: &mut MeterRecord, previous_owner: Option<usize>, hour: i64) {
    ledger::credit(meter, previous_owner, hour, Consumed { backups: 1, ..Consumed::default() });
}
