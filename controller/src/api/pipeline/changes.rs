//! The old and new values that an update records in its audit entry and its events.

use std::collections::BTreeMap;

use drover_proto::Method;
use drover_proto::v1::{FieldChange, Plan};
use drover_types::DomainId;
use prost::Message;

use crate::model::{EventRecord, PlanRecord, difference};
use crate::store::{ROW_TYPES, Table, Txn, View, Write};

/// Controllers keep 50,000 audit entries in memory, and tenants can cause them.
const BYTES_MAX: usize = 2048;

/// The tables that hold settings, as opposed to work in progress, usage and credentials.
const COMPARED: [Table; 22] = [
    Table::Nodes,
    Table::Domains,
    Table::Cluster,
    Table::Volumes,
    Table::Images,
    Table::Networks,
    Table::Snapshots,
    Table::Tenants,
    Table::Plans,
    Table::Webhooks,
    Table::BackupTargets,
    Table::Backups,
    Table::FloatingAddresses,
    Table::CatalogEntries,
    Table::Catalog,
    Table::Locations,
    Table::Oidc,
    Table::Settings,
    Table::SshKeys,
    Table::SharedFirewalls,
    Table::PlacementGroups,
    Table::PriceList,
];

/// The changes of a call, by the name of the changed resource.
#[derive(Default)]
pub(super) struct Changes(BTreeMap<String, Vec<FieldChange>>);

impl Changes {
    /// Compares the rows that an update writes with the stored ones. Other calls, such as creates,
    /// compare nothing.
    pub(super) fn of(
        method: Method,
        view: &View,
        txn: &Txn,
        name_of: impl Fn(&Write) -> String,
    ) -> Self {
        if method == Method::ChangePlan {
            // The row names only the plan, whereas the event compares the terms.
            let events = txn.records::<EventRecord>().filter(|event| !event.changes.is_empty());
            return Self(events.map(|event| (event.subject, event.changes)).collect());
        }
        if !["Update", "Set", "Resize"].iter().any(|verb| method.name().starts_with(verb)) {
            return Self::default();
        }
        // The last write of a row wins.
        let rows = txn.writes().iter().filter_map(|write| Some((write, of_row(view, write)?)));
        Self(rows.map(|(write, changes)| (name_of(write), changes)).collect())
    }

    /// Adds each domain's changes to its events. Not every role that reads events may read the
    /// other resources.
    pub(super) fn add_to_events(&self, txn: Txn) -> Txn {
        if self.0.is_empty() {
            return txn;
        }
        txn.amend(|event: &mut EventRecord| {
            if let Some(changes) = self.0.get(&event.subject)
                && event.changes.is_empty()
                && DomainId::in_name(&event.subject).is_some()
            {
                event.changes = bounded(changes.iter().cloned());
            }
        })
    }

    /// The changes for an audit entry, with those of its target first.
    pub(super) fn for_audit(mut self, target: &str) -> Vec<FieldChange> {
        let own = self.0.remove(target).unwrap_or_default();
        let others = self.0.into_iter().flat_map(|(name, changes)| {
            changes
                .into_iter()
                .map(move |it| FieldChange { field: format!("{name}: {}", it.field), ..it })
        });
        bounded(own.into_iter().chain(others))
    }
}

fn of_row(view: &View, write: &Write) -> Option<Vec<FieldChange>> {
    let Write::Put { table, key, value } = write else { return None };
    let (kind, type_name) = ROW_TYPES.iter().find(|(kind, _)| kind.number() == *table)?;
    if !COMPARED.contains(kind) {
        return None;
    }
    let stored = view.encoded(*table, key);
    let old: &[u8] = stored.as_ref().map(|row| &row.value[..]).unwrap_or_default();
    Some(match kind {
        Table::Plans => difference::between("drover.v1.Plan", &latest(old), &latest(value)),
        _ => difference::between_encoded(type_name, old, value),
    })
}

/// A plan's row holds all its versions.
fn latest(row: &[u8]) -> Plan {
    let PlanRecord { mut versions, external_id, .. } = PlanRecord::decode(row).unwrap_or_default();
    Plan { external_id, ..versions.pop().unwrap_or_default() }
}

fn bounded(changes: impl Iterator<Item = FieldChange>) -> Vec<FieldChange> {
    let (mut kept, mut bytes) = (Vec::new(), 0);
    for change in changes {
        bytes += change.encoded_len();
        if bytes > BYTES_MAX {
            kept.push(FieldChange { field: "*".into(), ..FieldChange::default() });
            break;
        }
        kept.push(change);
    }
    kept
}
