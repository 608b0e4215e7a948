//! Migrates domains off overcommitted nodes that are running out of memory, before the OOM killer
//! stops a guest. The migrations run as a balance operation, whatever the balance policy is.

use drover_proto::v1::{EventSeverity, MigrationLimits};
use drover_types::Reason;

use super::balance;
use crate::model::{CLUSTER_KEY, DomainRecord, OvercommittedMemory};
use crate::scheduler::{BalanceProposal, SOURCES_MAX, plan_relief};
use crate::store::Txn;
use crate::workflows::base::context::{Context, Step};

/// For this long after its last migration began, other domains are preferred to a domain.
const RETRY_AFTER_MS: i64 = 30 * 60_000;

/// Starts the migrations for the nodes with the least available memory.
pub(crate) fn step(cx: &Context<'_>) -> Option<Step> {
    let cluster = cx.world.cluster.as_ref();
    if !balance::is_due(cx) || cluster.is_some_and(|row| !row.value.balance_operation.is_empty()) {
        return None;
    }
    let nodes = cx.observed.nodes.iter().filter_map(|(id, seen)| {
        // A drain already empties the node.
        let node = cx.node(id.as_str()).filter(|row| row.value.drain_operation.is_empty())?;
        let memory = OvercommittedMemory::of(&node.value, seen).filter(|_| seen.connected)?;
        Some((memory.available_bytes, memory.shortfall_bytes()?, id))
    });
    let mut nodes: Vec<_> = nodes.collect();
    if nodes.is_empty() {
        return None;
    }
    nodes.sort_unstable();
    nodes.truncate(SOURCES_MAX);
    let mut view = cx.cluster_view_with(nodes.iter().flat_map(|node| cx.world.owned(node.2)));
    let (mut moves, mut events) = (Vec::new(), Txn::new());
    for (available_bytes, shortfall_bytes, id) in nodes {
        let resident = cx.world.owned(id).filter_map(|row| {
            let usage = cx.observed.domain(id.as_str(), &row.value.uid)?.usage?;
            Some((row.value.id(), usage.memory_resident_bytes))
        });
        let tried = cx.world.owned(id).map(|row| &row.value).filter(|domain| {
            domain.moved_clock_ms != 0 && cx.clock_ms() - domain.moved_clock_ms < RETRY_AFTER_MS
        });
        let tried = tried.map(DomainRecord::id).collect();
        let planned = plan_relief(&mut view, id, &resident.collect(), &tried, shortfall_bytes);
        if !planned.is_empty() {
            let message = format!(
                "only {} available: migrating domains",
                drover_types::format_size(available_bytes)
            );
            events = events.put(&cx.event(
                EventSeverity::Warning,
                id.name(),
                Reason::MemoryPressure,
                message,
            ));
        }
        moves.extend(planned);
    }
    if moves.is_empty() {
        return None;
    }
    let proposal = BalanceProposal { moves, before: 0.0, after: 0.0 };
    let accepted = balance::begin(cx, &proposal, &MigrationLimits::default(), |cluster| cluster);
    Some(Step { subject: CLUSTER_KEY.into(), txn: accepted.txn.and(events) })
}
