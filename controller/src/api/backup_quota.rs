//! Counts a tenant's backups against its plan, in the transaction that admits each.
//!
//! One backup reads each disk of one snapshot to its end once. A receipt lists the finished disks,
//! so that a broken stream resumes without counting again, also at a new leader. It is stored like
//! a request id, and so expires after a day.

use drover_proto::agent::v1::UsageEntry;
use drover_proto::v1::Consumed;
use drover_types::DomainId;

use super::access::tenancy;
use crate::model::{RequestRecord, SnapshotRecord};
use crate::store::{Txn, View};
use crate::workflows::billing::ledger;
use crate::workflows::{Context, Refusal, timestamp};

/// A tenant's read of one disk of a snapshot.
#[derive(Clone)]
pub(super) struct DiskRead {
    pub(super) domain: DomainId,
    pub(super) domain_uid: String,
    receipt: String,
    disk: u8,
}

impl DiskRead {
    pub(super) fn new(snapshot: &SnapshotRecord, disk: u32) -> Self {
        Self {
            domain: DomainId::trusted(&snapshot.domain),
            domain_uid: snapshot.domain_uid.clone(),
            // No request id contains a space.
            receipt: format!("backup {}", snapshot.uid),
            disk: u8::try_from(disk).unwrap_or(u8::MAX),
        }
    }

    /// Admits the read, and counts a backup unless the read continues one.
    pub(super) fn start(&self, cx: &Context<'_>, view: &View) -> Result<Txn, Refusal> {
        let row = cx.world.domains.get(&self.domain);
        let domain = &row.ok_or_else(|| Refusal::NotFound { name: self.domain.name() })?.value;
        tenancy::check_in_service(domain)?;
        let receipt = view.get::<RequestRecord>(&self.receipt);
        if receipt.is_some_and(|row| !row.value.answer.contains(&self.disk)) {
            return Ok(Txn::new());
        }
        let made = ledger::month_so_far(view, domain, cx.now).backups;
        tenancy::check_plan(cx.world, domain, "backups per month", |plan| plan.backups, made)?;
        let receipt = RequestRecord {
            id: self.receipt.clone(),
            time: Some(timestamp(cx.now.wall_ms)),
            clock_ms: cx.clock_ms(),
            ..RequestRecord::default()
        };
        Ok(self
            .record_usage(cx, view, Consumed { backups: 1, ..Consumed::default() })?
            .put(&receipt))
    }

    /// Records the bytes sent and, if the read is complete, marks the disk as finished.
    pub(super) fn end(
        &self,
        cx: &Context<'_>,
        view: &View,
        backup_bytes: u64,
        is_complete: bool,
    ) -> Result<Txn, Refusal> {
        let txn = self.record_usage(cx, view, Consumed { backup_bytes, ..Consumed::default() })?;
        let Some(row) = view.get::<RequestRecord>(&self.receipt).filter(|_| is_complete) else {
            return Ok(txn);
        };
        let answer = [&row.value.answer[..], &[self.disk]].concat().into();
        Ok(txn.unchanged(&row).put(&RequestRecord { answer, ..row.value }))
    }

    fn record_usage(
        &self,
        cx: &Context<'_>,
        view: &View,
        consumed: Consumed,
    ) -> Result<Txn, Refusal> {
        let entry = UsageEntry {
            domain: self.domain.name(),
            domain_uid: self.domain_uid.clone(),
            hour: ledger::hour_of(cx.now),
            consumed: Some(consumed),
        };
        ledger::add(cx, view, &[entry])
    }
}
