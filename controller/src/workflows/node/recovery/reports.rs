//! Collects the domains that nodes report after a restore, and picks one report for each.

use std::collections::BTreeMap;

use drover_proto::agent::v1::{ObservedDomain, ObservedState};
use drover_proto::v1::{EventSeverity, VolumeState};
use drover_types::{NodeId, Reason};

use crate::model::{DomainRecord, EventRecord, VolumeRecord};
use crate::workflows::base::context::{Context, event_data};

/// A domain on an awaited node.
pub(super) struct ReportedDomain<'a> {
    pub(super) node: &'a NodeId,
    pub(super) report: &'a ObservedDomain,
    /// The greatest epoch that any node has reported.
    pub(super) greatest: u64,
}

impl ReportedDomain<'_> {
    /// An agent that has just started may report only the uid and the assignment.
    pub(super) fn name(&self) -> &str {
        self.report.assignment.as_ref().map_or(&self.report.name, |assignment| &assignment.name)
    }

    pub(super) fn epoch(&self) -> u64 {
        self.report
            .assignment
            .as_ref()
            .map_or(0, |assignment| assignment.epoch)
            .max(self.report.epoch)
    }

    pub(super) fn runs(&self) -> bool {
        use ObservedState::{Paused, Running, Starting, Stopping};
        matches!(self.report.state(), Running | Paused | Starting | Stopping)
    }

    /// The report with the higher rank wins. A copy in the middle of a migration ranks last.
    pub(super) fn rank(&self) -> (bool, bool, u64) {
        let rests = matches!(self.report.state(), ObservedState::Stopped | ObservedState::Failed);
        (self.runs(), rests, self.epoch())
    }
}

/// By uid.
pub(super) type ReportedDomains<'a> = BTreeMap<&'a str, ReportedDomain<'a>>;

pub(super) fn found<'a>(cx: &Context<'a>) -> ReportedDomains<'a> {
    let mut all = ReportedDomains::new();
    for (node, seen) in cx.observed.nodes.iter() {
        if cx.node(node.as_str()).is_none() || cx.is_dead(node.as_str()) {
            continue;
        }
        for report in seen.domains.values() {
            let outgoing =
                report.assignment.as_ref().and_then(|assignment| assignment.outgoing.as_ref());
            let mut found = ReportedDomain { node, report, greatest: 0 };
            found.greatest = found.epoch().max(outgoing.map_or(0, |outgoing| outgoing.to_epoch));
            if let Some(stored) = all.remove(report.uid.as_str()) {
                let greatest = stored.greatest.max(found.greatest);
                let best = if stored.rank() >= found.rank() { stored } else { found };
                found = ReportedDomain { greatest, ..best };
            }
            all.insert(&report.uid, found);
        }
    }
    // The rows of the other nodes' domains are newer than any report.
    all.retain(|_, found| cx.node(found.node.as_str()).is_some_and(|row| row.value.awaited));
    all
}

/// Whether the row may still be the backup's: its node has not completed the recovery.
pub(super) fn is_unconfirmed(cx: &Context<'_>, domain: &DomainRecord) -> bool {
    cx.is_dead(&domain.node) || cx.node(&domain.node).is_none_or(|row| row.value.awaited)
}

/// Whether the node lacks the volume. Agents do not list the whole of a shared pool.
pub(super) fn is_absent(cx: &Context<'_>, node: &str, volume: &VolumeRecord) -> bool {
    let report = cx.observed.volume(node, &volume.uid);
    cx.world.shared_uid(node, &volume.pool).is_empty()
        && report.is_none_or(|report| report.state() != VolumeState::Ready)
}

/// Marks an unreported volume as FAILED. If it stayed READY, its data on another node would be
/// removed as a stray copy.
pub(super) fn mark_absent(mut volume: VolumeRecord) -> VolumeRecord {
    if !matches!(volume.state(), VolumeState::Creating | VolumeState::Failed) {
        volume.set_state(VolumeState::Failed);
        volume.state_reason = "its node has not reported it since the cluster was restored".into();
    }
    volume
}

/// A warning event with the tenant and external id of the updated row instead of the backup's.
pub(super) fn warning(
    cx: &Context<'_>,
    domain: &DomainRecord,
    reason: Reason,
    message: String,
) -> EventRecord {
    let event = cx.event(EventSeverity::Warning, domain.id().name(), reason, message);
    EventRecord { data: event_data(domain), ..event }
}
