//! Collects one reconcile pass's changes to a domain, its operation, volumes and snapshots into a
//! single transaction.

use std::collections::BTreeSet;

use drover_proto::v1::{
    DomainState, EventSeverity, OperationError, OperationKind, OperationState, VolumeState,
};
use drover_types::{OperationId, Reason};

use crate::model::{
    DomainRecord, EventRecord, MigrationStage, OperationRecord, VolumeRecord, garbage, on_node,
};
use crate::store::{Txn, Versioned};
use crate::workflows::base::context::{Context, Step};
use crate::workflows::base::operation::{end, is_overdue};
use crate::workflows::base::time::timestamp;
use crate::workflows::network::history;
use crate::workflows::storage::content::discard;
use crate::workflows::storage::garbage::{discard_snapshot, gone_volume};
use crate::workflows::storage::stranded;

/// A domain's stored row and the pending changes of one reconcile pass.
pub(crate) struct DomainUpdate<'a> {
    pub(crate) cx: Context<'a>,
    /// The stored row.
    pub(crate) row: &'a Versioned<DomainRecord>,
    /// The row to be written.
    pub(crate) domain: DomainRecord,
    operation_row: Option<&'a Versioned<OperationRecord>>,
    /// The updated record of the domain's operation. `None` if there is none or it has ended.
    pub(crate) operation: Option<OperationRecord>,
    ended: Option<OperationRecord>,
    removed: bool,
    /// Nodes that have to remove their copies of the domain's volumes.
    discards: BTreeSet<String>,
    /// Volumes to delete without deleting the domain.
    drops: Vec<&'a Versioned<VolumeRecord>>,
    /// Guards and writes of other rows.
    rows: Txn,
    events: Vec<EventRecord>,
}

impl<'a> DomainUpdate<'a> {
    pub(crate) fn new(cx: Context<'a>, row: &'a Versioned<DomainRecord>) -> Self {
        let id = &row.value.operation;
        let operation_row =
            (!id.is_empty()).then(|| cx.world.operations.get(&OperationId::trusted(id))).flatten();
        let mut domain = row.value.clone();
        if operation_row.is_none() {
            domain.operation.clear();
        }
        Self {
            cx,
            row,
            domain,
            operation_row,
            operation: operation_row.map(|row| row.value.clone()),
            ended: None,
            removed: false,
            discards: BTreeSet::new(),
            drops: Vec::new(),
            rows: Txn::new(),
            events: Vec::new(),
        }
    }

    pub(crate) fn name(&self) -> String {
        self.domain.name()
    }

    pub(crate) fn event(&mut self, severity: EventSeverity, reason: Reason, message: String) {
        let event = self.cx.event(severity, self.name(), reason, message);
        self.events.push(event);
    }

    pub(crate) fn set_state(&mut self, state: DomainState, reason: impl Into<String>) {
        self.domain.set_state(state);
        self.domain.state_reason = reason.into();
    }

    pub(crate) fn status(&mut self, message: impl Into<String>) {
        if let Some(operation) = &mut self.operation {
            operation.status_message = message.into();
        }
    }

    /// Ends the domain's operation, if any, and unlocks the domain.
    pub(crate) fn end(&mut self, state: OperationState, error: Option<OperationError>) {
        if let Some(mut operation) = self.operation.take() {
            end(&mut operation, state, error, self.cx.now);
            self.ended = Some(operation);
        }
        self.domain.operation.clear();
    }

    /// Adds guards and writes of other rows to the transaction.
    pub(crate) fn write(&mut self, write: impl FnOnce(Txn) -> Txn) {
        self.rows = write(std::mem::take(&mut self.rows));
    }

    /// Deletes the domain's row, with its volumes and snapshots.
    pub(super) fn remove(&mut self) {
        self.removed = true;
        self.event(EventSeverity::Info, Reason::DomainDeleted, self.domain.state_reason.clone());
        let migration = self.row.value.migration.iter();
        let ends = migration.flat_map(|m| [m.from.clone(), m.to.clone()]);
        let left_on = self.row.value.left_on.iter().cloned();
        self.discards.extend(ends.chain([self.row.value.node.clone()]).chain(left_on));
    }

    /// Schedules removal of the domain's volume copies from a node that does not own the domain.
    pub(crate) fn discard_volumes(&mut self, node: &str) {
        self.discards.insert(node.to_owned());
    }

    /// Deletes the volume that the domain's memory was saved to.
    pub(crate) fn drop_memory(&mut self) {
        self.drops.extend(self.cx.world.memory_of(&self.row.value));
        self.domain.memory_volume.clear();
    }

    /// Deletes the rescue disk: the next start is from the domain's own disks.
    pub(super) fn drop_rescue(&mut self) {
        self.drops.extend(self.cx.world.rescue_of(&self.row.value));
        self.domain.rescue_image.clear();
    }

    pub(crate) fn is_removed(&self) -> bool {
        self.removed
    }

    /// Whether the operation's deadline passed more than `grace_ms` ago.
    pub(crate) fn is_overdue(&self, grace_ms: i64) -> bool {
        self.operation.as_ref().is_some_and(|op| is_overdue(op, self.cx.now, grace_ms))
    }

    pub(crate) fn is_cancelled(&self) -> bool {
        self.operation.as_ref().is_some_and(|op| op.cancel_requested)
    }

    /// Whether the volume is in a pool that the node shares with the domain's owner. Such a volume
    /// is not a copy, and only the owner may remove it.
    fn is_shared_with_owner(&self, volume: &VolumeRecord, node: &str) -> bool {
        let owner = if self.removed { &self.row.value.node } else { &self.domain.node };
        let mut stays = self.row.value.migration.iter().flat_map(|m| &m.shared_volumes);
        node != owner
            && (stays.any(|uid| *uid == volume.uid)
                || self.cx.world.is_shared(&volume.pool, node, owner))
    }

    /// A tenant's volume after its domain is deleted: detached, on the node with its newest data.
    fn left_behind(&self, volume: &VolumeRecord) -> VolumeRecord {
        let (domain, migration) = (&self.row.value, self.row.value.migration.as_deref());
        let handed_over = migration
            .filter(|m| matches!(m.stage(), MigrationStage::HandedOver | MigrationStage::Granted));
        let node = handed_over.map_or(&domain.node, |m| &m.to);
        let node = stranded::holder(&self.cx, domain, volume).unwrap_or(node);
        // After a restore of the cluster, the row may predate a migration.
        let has_data = |node: &&str| {
            self.cx
                .observed
                .volume(node, &volume.uid)
                .is_some_and(|seen| seen.state() == VolumeState::Ready)
        };
        let is_missing =
            volume.state() == VolumeState::Failed && domain.left_on.is_empty() && !has_data(&node);
        let mut others = self.cx.world.nodes.keys().map(|id| id.as_str()).filter(|_| is_missing);
        let node = others.find(has_data).unwrap_or(node);
        let there = on_node(migration, volume, node).into_owned();
        VolumeRecord {
            domain: String::new(),
            node: node.to_owned(),
            slot: 0,
            detaching: false,
            ..there
        }
    }

    /// The transaction; None when nothing changed.
    pub(crate) fn finish(self) -> Option<Step> {
        let subject = self.name();
        let mut txn = Txn::new().term_is(self.cx.term);
        let mut changed = !self.events.is_empty() || !self.rows.is_empty();
        if self.removed {
            txn = txn.unchanged(self.row).delete::<DomainRecord>(self.domain.id.clone());
            txn = history::note_deletion(&self.cx, txn, &self.row.value);
            changed = true;
        } else if self.domain != self.row.value {
            txn = txn.unchanged(self.row).put(&self.domain);
            changed = true;
        } else {
            txn = txn.unchanged(self.row);
        }
        if let Some(row) = self.operation_row
            && let Some(mut operation) = self.ended.as_ref().or(self.operation.as_ref()).cloned()
            && operation != row.value
        {
            operation.update_time = Some(timestamp(self.cx.now.wall_ms));
            txn = txn.unchanged(row).put(&operation);
            changed = true;
        }
        // A restore as a new domain has created all its volumes, so its rollback leaves none.
        let is_recreation = self.operation_row.is_some_and(|row| {
            row.value.kind() == OperationKind::CreateDomain && !row.value.backup.is_empty()
        });
        for volume in self.cx.world.volumes_of(&self.row.value) {
            if self.removed && volume.value.owner.is_some() && !is_recreation {
                txn = txn.unchanged(volume).put(&self.left_behind(&volume.value));
                continue;
            }
            let (pool, world) = (&volume.value.pool, self.cx.world);
            for node in self.discards.iter().filter(|node| self.cx.node(node).is_some()) {
                let migration = self.row.value.migration.as_deref();
                if migration.is_some_and(|m| m.new_uids.contains_key(&volume.value.uid)) {
                    // Each end has a volume of its own, whose uid is never used again.
                    txn = txn.put(&gone_volume(
                        &self.cx,
                        node,
                        &on_node(migration, &volume.value, node),
                    ));
                    continue;
                }
                if self.is_shared_with_owner(&volume.value, node) {
                    continue;
                }
                txn = txn.put(&match self.removed {
                    true => gone_volume(&self.cx, node, &volume.value),
                    // The volume still exists elsewhere, and may migrate back once this copy is
                    // removed.
                    false => {
                        let pool = (pool.as_str(), world.shared_uid(node, pool));
                        garbage(node, pool, &volume.value.uid, "")
                    }
                });
            }
            if self.removed {
                txn = txn.delete::<VolumeRecord>(volume.value.id.clone());
            }
        }
        for volume in self.drops.iter().filter(|_| !self.removed) {
            txn = discard(&self.cx, txn, &self.row.value.node, volume);
        }
        for row in self.cx.world.snapshots_of(&self.row.value).filter(|_| self.removed) {
            txn = discard_snapshot(&self.cx, txn, row);
        }
        txn = txn.and(self.rows);
        for event in &self.events {
            txn = txn.put(event);
        }
        changed.then_some(Step { subject, txn })
    }
}
