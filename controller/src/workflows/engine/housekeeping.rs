//! Retention limits for events, finished operations, request ids, the audit log, the address history
//! and invalid tokens.

use crate::model::{
    AddressRecord, AuditRecord, CLUSTER_KEY, ClusterRecord, ConsoleRecord, EventRecord, History,
    OperationRecord, RequestRecord, TokenRecord, is_active,
};
use crate::store::{Record, Txn, Versioned, View};
use crate::workflows::base::context::Now;
use crate::workflows::{network, tokens};

/// The maximum number of stored events.
pub const EVENTS_MAX: usize = 10_000;
/// The retention period of finished operations. Their number is not limited.
pub const OPERATION_MS: i64 = 30 * 24 * 3_600_000;
/// How long a request id is remembered.
pub const REQUEST_ID_MS: i64 = 24 * 3_600_000;
/// The number of request ids scanned per run.
const REQUEST_SCAN_LIMIT: usize = 2048;
/// The maximum number of audit log entries.
pub const AUDIT_MAX: usize = 50_000;
/// The retention period of audit log entries.
pub const AUDIT_MS: i64 = 90 * 24 * 3_600_000;
/// The maximum number of rows per table that one transaction removes, since it delays API calls.
pub const BATCH_MAX: usize = 256;

/// One batch of deletions of rows that exceed the retention limits.
#[derive(Clone, Debug)]
pub struct Cleanup {
    /// Deletes the rows, oldest first.
    pub txn: Txn,
    /// Whether rows remain for another batch.
    pub more: bool,
}

/// Whether the limits are exceeded enough to clean up immediately.
#[must_use]
pub fn is_urgent(view: &View) -> bool {
    view.count::<EventRecord>() >= EVENTS_MAX + BATCH_MAX
        || view.count::<AuditRecord>() >= AUDIT_MAX + BATCH_MAX
}

/// Removes expired and excess rows, if any. Request ids are scanned incrementally, with `request`
/// as the cursor.
#[must_use]
pub fn tidy(
    view: &View,
    history: &History,
    request: &mut String,
    term: u64,
    now: Now,
) -> Option<Cleanup> {
    let mut tidy = Cleanup { txn: Txn::new().term_is(term), more: false };
    events(view, &mut tidy);
    requests(view, request, now, &mut tidy);
    operations(view, history, now, &mut tidy);
    consoles(view, now, &mut tidy);
    expire::<AuditRecord>(view, AUDIT_MAX, now.clock_ms - AUDIT_MS, &mut tidy);
    let kept_ms = i64::from(address_history_days(view)) * 24 * 3_600_000;
    expire::<AddressRecord>(view, network::history::ROWS_MAX, now.clock_ms - kept_ms, &mut tidy);
    ended_tokens(view, now, &mut tidy);
    (!tidy.txn.is_empty()).then_some(tidy)
}

impl Cleanup {
    /// The number of excess rows to remove in this transaction.
    fn batch(&mut self, over: usize) -> usize {
        self.more |= over > BATCH_MAX;
        over.min(BATCH_MAX)
    }

    fn delete<T: Record>(&mut self, row: &Versioned<T>) {
        self.txn = std::mem::take(&mut self.txn).delete::<T>(row.value.key());
    }
}

fn events(view: &View, tidy: &mut Cleanup) {
    let over = tidy.batch(view.count::<EventRecord>().saturating_sub(EVENTS_MAX));
    if over == 0 {
        return;
    }
    let stored = view.get::<ClusterRecord>(CLUSTER_KEY);
    let mut cluster = stored.as_ref().map(|row| row.value.clone()).unwrap_or_default();
    let txn = std::mem::take(&mut tidy.txn);
    tidy.txn = match &stored {
        Some(row) => txn.unchanged(row),
        None => txn.absent::<ClusterRecord>(CLUSTER_KEY),
    };
    for row in
        view.created_after::<EventRecord>(0)[..over].iter().filter_map(|(_, key)| view.get(key))
    {
        cluster.events_dropped_revision = row.create_revision;
        tidy.delete::<EventRecord>(&row);
    }
    tidy.txn = std::mem::take(&mut tidy.txn).put(&cluster);
}

fn requests(view: &View, last: &mut String, now: Now, tidy: &mut Cleanup) {
    // Under load, events trigger cleanup many times a second, so scan fewer request ids.
    let limit = if is_urgent(view) { BATCH_MAX } else { REQUEST_SCAN_LIMIT };
    let rows = view.list::<RequestRecord>("", last, limit);
    let mut written = 0;
    for row in &rows {
        if written == BATCH_MAX {
            tidy.more = true;
            return;
        }
        last.clone_from(&row.value.id);
        if row.value.clock_ms == 0 {
            // Written by 0.1.0, without the cluster clock, so count its age from now.
            let counted = RequestRecord { clock_ms: now.clock_ms.max(1), ..row.value.clone() };
            tidy.txn = std::mem::take(&mut tidy.txn).unchanged(row).put(&counted);
            written += 1;
        } else if now.clock_ms - row.value.clock_ms > REQUEST_ID_MS {
            tidy.delete(row);
            written += 1;
        }
    }
    if rows.len() < limit {
        last.clear();
    }
}

/// Removes expired operations in creation order, up to the first one that has not expired.
fn operations(view: &View, history: &History, now: Now, tidy: &mut Cleanup) {
    let is_due = |row: &Versioned<OperationRecord>| {
        // Earlier releases stored only the deadline.
        let ended = row.value.finish_clock_ms.max(row.value.deadline_clock_ms);
        !is_active(&row.value) && now.clock_ms - ended > OPERATION_MS
    };
    let rows = history.oldest().filter_map(|id| view.get(id.as_str()));
    let due: Vec<_> = rows.take_while(is_due).take(BATCH_MAX + 1).collect();
    let batch = tidy.batch(due.len());
    due.iter().take(batch).for_each(|row| tidy.delete(row));
}

fn consoles(view: &View, now: Now, tidy: &mut Cleanup) {
    let rows = view.all::<ConsoleRecord>().filter(|row| row.value.expire_clock_ms < now.clock_ms);
    let due: Vec<_> = rows.take(BATCH_MAX + 1).collect();
    let batch = tidy.batch(due.len());
    due.iter().take(batch).for_each(|row| tidy.delete(row));
}

fn address_history_days(view: &View) -> u32 {
    let policy = view.get::<ClusterRecord>(CLUSTER_KEY).and_then(|row| row.value.policy);
    let days = policy.map(|policy| policy.address_history_days).filter(|days| *days != 0);
    days.unwrap_or(network::history::DAYS_DEFAULT)
}

/// For a table whose keys begin with the cluster's clock: the first rows are the oldest.
fn expire<T: Record>(view: &View, rows_max: usize, oldest_kept_ms: i64, tidy: &mut Cleanup) {
    let over = view.count::<T>().saturating_sub(rows_max);
    let oldest_kept = format!("{:015}", oldest_kept_ms.max(0));
    let is_old = |row: &Versioned<T>| row.value.key() < oldest_kept;
    if over == 0 && !view.list("", "", 1).iter().any(is_old) {
        return;
    }
    let rows = view.list::<T>("", "", BATCH_MAX + 1);
    let due = |(index, row): &(usize, Versioned<T>)| *index < over || is_old(row);
    let due: Vec<_> = rows.into_iter().enumerate().take_while(due).collect();
    let batch = tidy.batch(due.len());
    due.iter().take(batch).for_each(|(_, row)| tidy.delete(row));
}

fn ended_tokens(view: &View, now: Now, tidy: &mut Cleanup) {
    let is_due = |row: &Versioned<TokenRecord>| tokens::is_obsolete(&row.value, now.clock_ms);
    let due: Vec<_> = view.all::<TokenRecord>().filter(is_due).collect();
    let batch = tidy.batch(due.len());
    due.iter().take(batch).for_each(|row| tidy.delete(row));
}

#[cfg(test)]
mod tests {
    use drover_proto::v1::OperationState;

    use super::*;
    use crate::store::State;

    /// Events are limited by count; request ids and operations only by age.
    #[test]
    fn excess_rows_are_removed_oldest_first() {
        let mut state = State::default();
        let count = EVENTS_MAX + BATCH_MAX + 1;
        // Older ids sort after newer ones, to check that removal does not use key order.
        for n in (0..count).rev() {
            let id = format!("{n:06}");
            let request =
                RequestRecord { id: id.clone(), clock_ms: 1_000, ..RequestRecord::default() };
            let event = EventRecord { id: id.clone(), ..EventRecord::default() };
            let mut operation =
                OperationRecord { id, finish_clock_ms: 1_000, ..OperationRecord::default() };
            operation.set_state(OperationState::Succeeded);
            state.apply(1, &Txn::new().put(&request).put(&event).put(&operation), |_, _| {});
        }
        let history = crate::model::World::load(&state.clone().into()).history;
        let mut run = |clock_ms| {
            let (now, mut last) = (Now { clock_ms, ..Now::default() }, String::new());
            while let Some(tidy) = tidy(&state.clone().into(), &history, &mut last, 1, now) {
                state.apply(1, &tidy.txn, |_, _| {});
                if !tidy.more {
                    break;
                }
            }
            let view = View::from(state.clone());
            assert_eq!(
                view.list_back::<EventRecord>("", 1)[0].value.id,
                format!("{:06}", EVENTS_MAX - 1)
            );
            (view.count::<RequestRecord>(), view.count::<OperationRecord>())
        };
        assert_eq!(run(1_000 + REQUEST_ID_MS), (count, count));
        assert_eq!(run(1_001 + REQUEST_ID_MS), (0, count));
        assert_eq!(run(1_000 + OPERATION_MS), (0, count));
        assert_eq!(run(1_001 + OPERATION_MS), (0, 0));
    }

    /// The audit log is limited by count and age. Invalid tokens remain listed for a retention
    /// period.
    #[test]
    fn old_audit_entries_and_invalid_tokens_are_removed() {
        let mut state = State::default();
        let entry = |clock_ms: i64| AuditRecord {
            id: format!("{clock_ms:015}-{clock_ms}"),
            ..AuditRecord::default()
        };
        let count = i64::try_from(AUDIT_MAX + BATCH_MAX + 5).unwrap();
        let rows = (0..count).fold(Txn::new(), |txn, n| txn.put(&entry(n)));
        let token = |id: &str, expire_clock_ms| TokenRecord {
            id: id.into(),
            hash: id.into(),
            expire_clock_ms,
            ..TokenRecord::default()
        };
        let rows = rows.put(&token("ends", count)).put(&token("stays", 0));
        state.apply(1, &rows, |_, _| {});
        let mut run = |clock_ms| {
            let mut more = Vec::new();
            let now = Now { clock_ms, ..Now::default() };
            while let Some(tidy) =
                tidy(&View::from(state.clone()), &History::default(), &mut String::new(), 1, now)
            {
                more.push(tidy.more);
                state.apply(1, &tidy.txn, |_, _| {});
            }
            (more, View::from(state.clone()))
        };
        let (more, view) = run(count);
        assert_eq!(more, [true, false]);
        assert_eq!(view.count::<AuditRecord>(), AUDIT_MAX);
        assert_eq!(view.list::<AuditRecord>("", "", 1)[0].value, entry(count - AUDIT_MAX as i64));
        assert_eq!(view.count::<TokenRecord>(), 2);

        let (_, view) = run(count + AUDIT_MS - 10);
        assert_eq!(view.count::<AuditRecord>(), 10);
        let left: Vec<_> = view.all::<TokenRecord>().map(|row| row.value.id).collect();
        assert_eq!(left, ["stays"]);
    }
}
