//! Audit entries that wait to be written, merged so that no caller can push others' entries out of
//! the audit log.
//!
//! | calls | entries in an hour |
//! | --- | --- |
//! | successful, by staff | one for each kind and second |
//! | successful, by a tenant | the same up to [`TENANT_USES_MAX`], then one for each token, method and target |
//! | refused | one for each kind up to a limit for each caller, then one for all the rest |
//!
//! Every call is counted in some entry. The buffer is bounded by the number of tokens and domains,
//! and by call rates.

use std::collections::{BTreeMap, BTreeSet};

use drover_proto::v1::AuditEntry;
use parking_lot::{Mutex, MutexGuard};

use crate::model::AuditRecord;

const WINDOW_MS: u64 = 3_600_000;
/// Shared by all unauthenticated callers. Over the 90-day retention period, their entries can fill
/// about a fifth of the audit log.
const ANONYMOUS_REFUSALS_MAX: usize = 4;
/// Shared by all people whom the identity provider has authenticated, but who have no role. With a
/// public provider, that can be anybody.
const SIGN_IN_REFUSALS_MAX: usize = 4;
const REFUSALS_MAX: usize = 16;
const TENANT_USES_MAX: usize = 32;

/// The allowance of audit entries that a call counts against.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::api) enum Actor {
    Anonymous,
    WithoutRole,
    Staff(String),
    Tenant(String),
}

#[derive(Default)]
pub(in crate::api) struct AuditBuffer {
    rows: BTreeMap<(Actor, [String; 6]), Row>,
    /// Entries made in this window, by actor and by whether the call succeeded.
    made: BTreeMap<(Actor, bool), usize>,
    window: u64,
    /// Unwritten rows of earlier windows.
    closed: Vec<Row>,
}

struct Row {
    /// Assigned at the first write; later writes update the count.
    id: Option<String>,
    entry: AuditEntry,
    is_dirty: bool,
    /// Whether later calls in this window are merged into this row.
    stays_open: bool,
}

impl AuditBuffer {
    pub(in crate::api) fn add(&mut self, actor: &Actor, mut entry: AuditEntry, now_ms: u64) {
        if self.window != now_ms / WINDOW_MS {
            self.window = now_ms / WINDOW_MS;
            self.made.clear();
            self.closed
                .extend(std::mem::take(&mut self.rows).into_values().filter(|row| row.is_dirty));
        }
        let key = |entry: &AuditEntry| {
            let AuditEntry { token, method, target, outcome, address, person, .. } = entry.clone();
            (actor.clone(), [token, method, target, outcome, address, person])
        };
        let succeeded = entry.outcome == "OK";
        let max = match (actor, succeeded) {
            (Actor::Anonymous, _) => ANONYMOUS_REFUSALS_MAX,
            (Actor::WithoutRole, _) => SIGN_IN_REFUSALS_MAX,
            (_, false) => REFUSALS_MAX,
            (Actor::Tenant(_), true) => TENANT_USES_MAX,
            (Actor::Staff(_), true) => usize::MAX,
        };
        let made = self.made.entry((actor.clone(), succeeded)).or_default();
        let is_summary = *made >= max && !self.rows.contains_key(&key(&entry));
        if is_summary {
            entry.address.clear();
        }
        if is_summary && *actor == Actor::WithoutRole {
            entry.person.clear();
        }
        if is_summary && !succeeded {
            (entry.method, entry.target, entry.outcome) =
                ("*".into(), String::new(), "REFUSED".into());
        }
        let row = self.rows.entry(key(&entry)).or_insert_with(|| {
            *made += 1;
            let entry = AuditEntry { count: 0, ..entry };
            Row { id: None, entry, is_dirty: true, stays_open: is_summary || !succeeded }
        });
        row.entry.count = row.entry.count.saturating_add(1);
        row.is_dirty = true;
    }

    /// The rows that have changed since the last call.
    pub(in crate::api) fn take(&mut self, mut new_id: impl FnMut() -> String) -> Vec<AuditRecord> {
        let mut records = Vec::new();
        for row in self.closed.iter_mut().chain(self.rows.values_mut()) {
            if std::mem::take(&mut row.is_dirty) {
                let id = row.id.get_or_insert_with(&mut new_id).clone();
                records.push(AuditRecord { id, entry: Some(row.entry.clone()) });
            }
        }
        self.closed.clear();
        self.rows.retain(|_, row| row.stays_open);
        records
    }
}

/// Audit entries and token usage waiting to be written.
#[derive(Default)]
pub(in crate::api) struct Audit(Mutex<PendingWrites>);

#[derive(Default)]
pub(in crate::api) struct PendingWrites {
    pub(in crate::api) entries: AuditBuffer,
    /// Hashes of tokens that were used.
    pub(in crate::api) used: BTreeSet<String>,
    /// Whether a flush task is already scheduled.
    pub(in crate::api) is_scheduled: bool,
}

impl Audit {
    pub(in crate::api) fn lock(&self) -> MutexGuard<'_, PendingWrites> {
        self.0.lock()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn two_hours_of_calls_are_all_counted_in_a_bounded_number_of_rows() {
        for (actor, outcome, rows) in [
            (Actor::Anonymous, "UNAUTHENTICATED", 2 * (ANONYMOUS_REFUSALS_MAX + 1)),
            (Actor::Tenant("acme".into()), "NOT_FOUND", 2 * (REFUSALS_MAX + 1)),
            (Actor::Tenant("acme".into()), "OK", 2 * (TENANT_USES_MAX + 1)),
            (Actor::Staff("support".into()), "OK", 7200),
        ] {
            let (mut buffer, mut log, mut ids) = (AuditBuffer::default(), BTreeMap::new(), 0..);
            for second in 0..7200 {
                let (outcome, address) = (outcome.into(), format!("2001:db8::{second}"));
                buffer.add(
                    &actor,
                    AuditEntry { outcome, address, ..Default::default() },
                    second * 1000,
                );
                if second % 96 == 95 {
                    let records = buffer.take(|| ids.next().unwrap().to_string());
                    log.extend(records.into_iter().map(|row| (row.id, row.entry.unwrap().count)));
                }
            }
            assert_eq!((log.len(), log.values().sum::<u32>()), (rows, 7200), "{outcome}");
        }
    }
}
