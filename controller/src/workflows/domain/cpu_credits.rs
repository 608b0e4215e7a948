//! Stores the state of a domain's CPU credits, for its next VMM. The agent limits how often it changes.

use super::changes::DomainUpdate;

pub(crate) fn step(update: &mut DomainUpdate<'_>) {
    let before = &update.row.value;
    if before.spec.iter().all(|spec| spec.cpu_credits.is_none()) {
        return;
    }
    // A migration's source may report its final value after the destination has become the owner.
    let nodes = before.migration.iter().map(|migration| &migration.from).chain([&before.node]);
    let reports = nodes.filter_map(|node| update.cx.observed.domain(node, &before.uid));
    let reported = reports.map(|report| report.cpu_credits_full_seconds).max();
    if let Some(seconds) = reported.filter(|seconds| *seconds != 0) {
        update.domain.cpu_credits_full_seconds = seconds;
    }
}
