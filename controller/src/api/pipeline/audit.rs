//! The audit log.
//!
//! A change is recorded in the transaction that makes it. Rejected calls, and calls that change no
//! row (consoles, guest passwords, backups), are buffered and written about once a second, so a
//! leader crash can lose the last second of them. Reads are not audited: a write for each would
//! dominate the store's load. Neither are anonymous calls in a cluster that allows them.
//!
//! An entry names the resource. That of an update also has the old and new values, without secrets.

use std::collections::BTreeSet;
use std::time::{Duration, SystemTime};

use drover_proto::v1::AuditEntry;
use drover_types::{DomainId, TenantId, TokenId};
use prost_types::Timestamp;
use tokio::time::{Instant, sleep};
use tonic::body::Body;
use tonic::codegen::http::Response;
use tonic::{Code, Status};
use tonic_types::StatusExt;

use crate::api::access::audit_buffer::{Actor, PendingWrites};
use crate::api::access::caller::{Caller, Identity, current};
use crate::api::access::rights::is_read;
use crate::api::errors::code_name;
use crate::api::pipeline::changes::Changes;
use crate::api::pipeline::service::{CALL_WAIT, Service};
use crate::model::{
    AuditRecord, CLOCK_KEY, CLUSTER_KEY, ClockRecord, ConsoleRecord, OperationRecord, TokenRecord,
};
use crate::store::{Table, Txn, View, Write};
use crate::workflows::{Context, Ids, RandomIds, millis, timestamp};

/// How long entries are buffered before they are written.
const FLUSH_DELAY: Duration = Duration::from_secs(1);
/// Maximum number of entries per transaction.
const BATCH_MAX: usize = 256;
/// Attempts to write one transaction.
const TRIES_MAX: usize = 3;
/// Maximum number of last-use updates per batch. Other tokens are updated on their next call.
const USED_MAX: usize = 32;
/// Minimum interval between updates of a token's last use.
const USE_EVERY_MS: i64 = 3_600_000;

fn entry(caller: &Caller, time: Timestamp, target: String, outcome: String) -> AuditEntry {
    let (token, tenant, person) = match &caller.identity {
        Identity::Token(token) => (token.name(), token.tenant.clone(), token.person.clone()),
        Identity::Console(link) => {
            ("a console link".to_owned(), link.tenant.clone(), String::new())
        }
        Identity::Anonymous | Identity::Configured => Default::default(),
    };
    AuditEntry {
        time: Some(time),
        token,
        role: caller.identity.role().unwrap_or_default().into(),
        tenant,
        method: caller.method.name().to_owned(),
        target,
        outcome,
        address: caller.address.clone(),
        count: 1,
        person,
        changes: Vec::new(),
    }
}

fn refusal_entry(caller: &Caller, status: &Status) -> AuditEntry {
    let details = status.get_error_details();
    let info = details.error_info();
    let reason = info.map(|info| info.reason.as_str()).unwrap_or_default();
    let outcome = format!("{} {reason}", code_name(status.code()));
    let target = details.resource_info().map(|info| info.resource_name.clone());
    let violations = details.precondition_failure().map(|failure| &failure.violations);
    let subject = violations.and_then(|found| found.first()).map(|found| found.subject.clone());
    let target = target.or(subject).unwrap_or_default();
    let mut entry = entry(caller, wall_time(), target, outcome.trim_end().to_owned());
    // A revoked or expired token.
    if let Some(token) = info.and_then(|info| info.metadata.get("token")) {
        entry.token = TokenId::name_of(token);
    }
    entry
}

fn wall_time() -> Timestamp {
    SystemTime::now().into()
}

/// Whether the token's last use must be stored again.
pub(in crate::api) fn is_use_due(token: &TokenRecord) -> bool {
    let last = token.last_use_time.as_ref().map_or(0, millis);
    millis(&wall_time()).saturating_sub(last) >= USE_EVERY_MS
}

/// Keys sort by age.
fn record_id(clock_ms: i64, ids: &dyn Ids) -> String {
    format!("{clock_ms:015}-{}", ids.uuid())
}

/// Adds an audit entry for the current caller to a transaction, and an update's changes to its events.
pub(in crate::api) fn audited(cx: &Context<'_>, view: &View, txn: Txn) -> Txn {
    let Some(caller) = current().filter(|_| !txn.is_empty()) else { return txn };
    let name_of = |write: &Write| target(&Txn::new().write(write.clone()));
    let changes = Changes::of(caller.method, view, &txn, name_of);
    let txn = changes.add_to_events(txn);
    if matches!(caller.identity, Identity::Anonymous) {
        return txn;
    }
    let target = caller.held.get().map_or_else(|| target(&txn), |stored| stored.id.name());
    let changes = changes.for_audit(&target);
    let entry = entry(&caller, timestamp(cx.now.wall_ms), target, "OK".to_owned());
    let entry = Some(AuditEntry { changes, ..entry });
    txn.put(&AuditRecord { id: record_id(cx.clock_ms(), cx.ids), entry })
}

/// The resource that a transaction changes: that of its operation, or else of its first row with a
/// name.
fn target(txn: &Txn) -> String {
    let mut named = String::new();
    for write in txn.writes() {
        let (Write::Put { table, key, .. } | Write::Delete { table, key }) = write;
        let is = |other: Table| *table == other.number();
        if let Write::Put { value, .. } = write {
            if is(Table::Operations)
                && let Ok(operation) = <OperationRecord as prost::Message>::decode(value.clone())
            {
                return operation.target;
            }
            if is(Table::Consoles)
                && let Ok(link) = <ConsoleRecord as prost::Message>::decode(value.clone())
            {
                return match link.domain.as_str() {
                    "" => TenantId::name_of(&link.tenant),
                    domain => DomainId::name_of(domain),
                };
            }
            if is(Table::Tokens)
                && named.is_empty()
                && let Ok(token) = <TokenRecord as prost::Message>::decode(value.clone())
            {
                return token.name();
            }
        }
        let collections = [
            (Table::Nodes, "nodes"),
            (Table::Domains, "domains"),
            (Table::Volumes, "volumes"),
            (Table::Snapshots, "snapshots"),
            (Table::Images, "images"),
            (Table::CatalogEntries, "catalogEntries"),
            (Table::Networks, "networks"),
            (Table::FloatingAddresses, "floatingAddresses"),
            (Table::SharedFirewalls, "sharedFirewalls"),
            (Table::PlacementGroups, "placementGroups"),
            (Table::Tenants, "tenants"),
            (Table::Plans, "plans"),
            (Table::Locations, "locations"),
            (Table::Webhooks, "webhooks"),
            (Table::Backups, "backups"),
            (Table::BackupTargets, "backupTargets"),
        ];
        let collection = collections.iter().find(|(other, _)| is(*other));
        match collection {
            Some((_, collection)) if named.is_empty() => named = format!("{collection}/{key}"),
            None if named.is_empty() && is(Table::SshKeys) => {
                named = format!("sshKeys/{}", key.rsplit('/').next().unwrap_or_default());
            }
            None if is(Table::PriceList) => return "priceList".to_owned(),
            None if is(Table::Oidc) => return "oidcProvider".to_owned(),
            None if is(Table::Settings) => return "settings".to_owned(),
            // Keys in this table have the form `members/{id}`.
            None if named.is_empty() && is(Table::Meta) => named.clone_from(key),
            _ => {}
        }
    }
    if named.is_empty() { CLUSTER_KEY.to_owned() } else { named }
}

impl Service {
    /// Records an access by the current caller that changes no row.
    pub(in crate::api) fn audit_use(&self, target: &str) {
        let caller = current().filter(|caller| !matches!(caller.identity, Identity::Anonymous));
        if let Some(caller) = caller {
            self.collect(&caller, entry(&caller, wall_time(), target.to_owned(), "OK".to_owned()));
        }
    }

    /// Records the use of the token, and the failure of a mutating call.
    pub(in crate::api) fn audit_answer(&self, caller: &Caller, answer: &Response<Body>) {
        if let Identity::Token(token) = &caller.identity {
            self.note_use(token);
        }
        if is_read(caller.method) || matches!(caller.identity, Identity::Anonymous) {
            return;
        }
        // An error has no body: its status is in the headers.
        if let Some(status) = Status::from_header_map(answer.headers())
            && !matches!(status.code(), Code::Ok | Code::InvalidArgument | Code::Unavailable)
        {
            self.audit_refusal(caller, &status);
        }
    }

    pub(in crate::api) fn audit_refusal(&self, caller: &Caller, status: &Status) {
        self.collect(caller, refusal_entry(caller, status));
    }

    /// Records that the current caller could not sign in. `person` is known if the identity provider
    /// has authenticated the caller.
    pub(in crate::api) fn audit_refused_sign_in(&self, person: Option<&str>, status: &Status) {
        let Some(caller) = current() else { return };
        let entry = refusal_entry(&caller, status);
        match person {
            Some(person) => {
                self.buffer(&Actor::WithoutRole, AuditEntry { person: person.into(), ..entry });
            }
            None => self.buffer(&Actor::Anonymous, entry),
        }
    }

    fn note_use(&self, token: &TokenRecord) {
        if !is_use_due(token) {
            return;
        }
        let mut pending = self.audit.lock();
        if pending.used.len() < USED_MAX {
            pending.used.insert(token.hash.clone());
            self.schedule(&mut pending);
        }
    }

    fn collect(&self, caller: &Caller, entry: AuditEntry) {
        let actor = match (&caller.identity, caller.identity.customer()) {
            (Identity::Anonymous, _) => Actor::Anonymous,
            (_, Some(tenant)) => Actor::Tenant(tenant),
            (staff, None) => Actor::Staff(staff.id().to_owned()),
        };
        self.buffer(&actor, entry);
    }

    fn buffer(&self, actor: &Actor, entry: AuditEntry) {
        let now_ms = self.hub.now().mono_ms;
        let mut pending = self.audit.lock();
        pending.entries.add(actor, entry, now_ms);
        self.schedule(&mut pending);
    }

    fn schedule(&self, pending: &mut PendingWrites) {
        if !std::mem::replace(&mut pending.is_scheduled, true) {
            let service = self.clone();
            tokio::spawn(async move {
                sleep(FLUSH_DELAY).await;
                service.write_collected().await;
            });
        }
    }

    async fn write_collected(&self) {
        let stored = self.store.view().get::<ClockRecord>(CLOCK_KEY);
        let clock_ms = self.hub.now().clock_ms.max(stored.map_or(0, |row| row.value.clock_ms));
        let (rows, used) = {
            let mut pending = self.audit.lock();
            pending.is_scheduled = false;
            (
                pending.entries.take(|| record_id(clock_ms, &RandomIds)),
                std::mem::take(&mut pending.used),
            )
        };
        for entry in rows.iter().flat_map(|row| &row.entry).filter(|entry| entry.outcome != "OK") {
            let AuditEntry { token, person, method, target, outcome, address, count, .. } = entry;
            let person = Some(person.as_str()).filter(|person| !person.is_empty());
            tracing::info!(
                token,
                person,
                method,
                target,
                outcome,
                address,
                count,
                "API call rejected"
            );
        }
        let mut batches = rows.chunks(BATCH_MAX);
        self.write_batch(batches.next().unwrap_or_default(), &used).await;
        for batch in batches {
            self.write_batch(batch, &BTreeSet::new()).await;
        }
    }

    /// Writes entries and tokens' last use. Successful calls that cannot be stored go to the
    /// controller's log.
    async fn write_batch(&self, rows: &[AuditRecord], used: &BTreeSet<String>) {
        for _ in 0..TRIES_MAX {
            // Only the leader can write.
            if !self.leads() {
                break;
            }
            let written = self.decide_always(Instant::now() + CALL_WAIT, |cx, view| {
                let mut txn = rows.iter().fold(Txn::new().term_is(cx.term), Txn::put);
                for row in used.iter().filter_map(|hash| view.get::<TokenRecord>(hash)) {
                    let last_use_time = Some(timestamp(cx.now.wall_ms));
                    let used = TokenRecord { last_use_time, ..row.value.clone() };
                    txn = txn.unchanged(&row).put(&used);
                }
                Ok((txn, ()))
            });
            let Err(error) = written.await else { return };
            tracing::warn!(%error, entries = rows.len(), "writing audit entries failed");
            sleep(FLUSH_DELAY).await;
        }
        for entry in rows.iter().flat_map(|row| &row.entry).filter(|entry| entry.outcome == "OK") {
            let AuditEntry { token, method, target, address, count, .. } = entry;
            tracing::warn!(
                token,
                method,
                target,
                address,
                count,
                "cannot record a call in the audit log"
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::{DomainRecord, VolumeRecord};

    #[test]
    fn the_target_is_what_the_transaction_changes() {
        let volume = VolumeRecord { id: "web-0".into(), ..VolumeRecord::default() };
        let domain = DomainRecord { id: "web".into(), ..DomainRecord::default() };
        let operation =
            OperationRecord { target: "domains/web".into(), ..OperationRecord::default() };
        assert_eq!(target(&Txn::new().put(&volume).put(&operation)), "domains/web");
        assert_eq!(target(&Txn::new().put(&domain).put(&volume)), "domains/web");
        assert_eq!(target(&Txn::new().delete::<VolumeRecord>("web-0")), "volumes/web-0");
        let token = TokenRecord { id: "ci".into(), hash: "abc".into(), ..TokenRecord::default() };
        assert_eq!(target(&Txn::new().delete::<TokenRecord>("old").put(&token)), "tokens/ci");
        assert_eq!(target(&Txn::new()), "cluster");
        assert_eq!(code_name(Code::PermissionDenied), "PERMISSION_DENIED");
    }
}
