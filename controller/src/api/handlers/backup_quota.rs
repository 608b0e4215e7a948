//! Counts a tenant's backups against its plan, in the transaction that admits each.
//!
//! One backup reads each disk of one snapshot to its end once. A receipt lists the finished disks,
//! so that a broken stream resumes without counting again, also at a new leader. It is stored like
//! a request id, and so expires after a day. A backup is given back if the cluster fails to deliver its
//! first disk. One that the client breaks off counts, because the client may have nearly all the data.

use std::time::Duration;

use drover_proto::agent::v1::UsageEntry;
use drover_proto::v1::Consumed;
use drover_types::{DomainId, NodeId};
use tonic::{Code, Status};
use tonic_types::{ErrorDetails, StatusExt};

use crate::api::access::tenancy;
use crate::model::{MeterRecord, RequestRecord, SnapshotRecord};
use crate::store::{Txn, View};
use crate::workflows::billing::{ledger, pending_backups};
use crate::workflows::{Context, Refusal, timestamp};

/// The way in which the read of a disk ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ReadEnd {
    Complete,
    /// The client left, stalled or sent an invalid message.
    Abandoned,
    /// The node failed, stalled or became unreachable.
    Failed,
}

impl ReadEnd {
    pub(super) fn of(result: &Result<(), Status>, has_client_left: bool) -> Self {
        match result {
            _ if has_client_left => Self::Abandoned,
            Ok(()) => Self::Complete,
            Err(status) if status.get_details_resource_info().is_some() => Self::Failed,
            Err(status) => match status.code() {
                Code::InvalidArgument | Code::DeadlineExceeded | Code::Cancelled => Self::Abandoned,
                _ => Self::Failed,
            },
        }
    }
}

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
            domain: snapshot.domain_id(),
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
        Ok(pending_backups::begin(cx, view, domain, &self.receipt)?.put(&receipt))
    }

    /// Records the bytes sent, counts the backup or gives it back, and marks a complete disk as
    /// finished.
    pub(super) fn end(
        &self,
        cx: &Context<'_>,
        view: &View,
        backup_bytes: u64,
        how: ReadEnd,
    ) -> Result<Txn, Refusal> {
        let entry = UsageEntry {
            domain: self.domain.name(),
            domain_uid: self.domain_uid.clone(),
            hour: ledger::hour_of(cx.now),
            consumed: Some(Consumed { backup_bytes, ..Consumed::default() }),
        };
        let mut was_pending = false;
        let txn = ledger::add(cx, view, &[entry])?.amend(|meter: &mut MeterRecord| {
            was_pending = pending_backups::end(meter, &self.receipt, how != ReadEnd::Failed);
        });
        Ok(match (view.get::<RequestRecord>(&self.receipt), how) {
            (Some(row), ReadEnd::Complete) => {
                let answer = [&row.value.answer[..], &[self.disk]].concat().into();
                txn.unchanged(&row).put(&RequestRecord { answer, ..row.value })
            }
            // The next attempt is admitted and counted as a new backup.
            (Some(row), ReadEnd::Failed) if was_pending => {
                txn.unchanged(&row).delete::<RequestRecord>(&self.receipt)
            }
            _ => txn,
        })
    }
}

/// The error of a stalled node. [`ReadEnd::of`] recognises it by its resource.
pub(super) fn node_timeout(node: &NodeId, waited: Duration) -> Status {
    let seconds = waited.as_secs();
    let message = format!("{}: the read made no progress for {seconds} s", node.name());
    let details = ErrorDetails::with_resource_info("drover.v1.Node", node.name(), "", "");
    Status::with_error_details(Code::DeadlineExceeded, message, details)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_clusters_failures_give_a_download_back() {
        for (result, has_client_left, expected) in [
            (Ok(()), false, ReadEnd::Complete),
            (Ok(()), true, ReadEnd::Abandoned),
            (
                Err(Status::deadline_exceeded("the client stopped reading")),
                false,
                ReadEnd::Abandoned,
            ),
            (Err(Status::invalid_argument("message")), false, ReadEnd::Abandoned),
            (Err(node_timeout(&NodeId::trusted("a"), Duration::ZERO)), false, ReadEnd::Failed),
            (Err(Status::unavailable("connection reset")), false, ReadEnd::Failed),
        ] {
            assert_eq!(ReadEnd::of(&result, has_client_left), expected, "{result:?}");
        }
    }
}
